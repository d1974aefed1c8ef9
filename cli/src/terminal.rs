//! What all commands share: common arguments, output, errors, exit codes, signals and the async runtime.

pub(crate) mod args;
pub(crate) mod encoding;
pub(crate) mod exit_code;
pub(crate) mod failure;
pub(crate) mod files;
pub(crate) mod output;
pub(crate) mod signals;

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// Runs a command on one thread. That is enough to wait for the network, and it keeps batches of frames together.
pub(crate) fn wait(verb: impl Future<Output = Outcome<ExitCode>>) -> Outcome<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| {
        Failure::unavailable(format!("cannot start the async runtime: {error}"))
    })?;
    let ended = runtime.block_on(verb);
    runtime.block_on(close_connections());
    // Does not wait for threads that block, such as a resolver's.
    runtime.shutdown_background();
    ended
}

/// Lets the tasks of QUIC connections tell the nodes that these are closed. Otherwise the nodes would keep them until a timeout.
async fn close_connections() {
    // Three turns are needed: the connection's tasks end, the connection notices it, and the packet is sent.
    for _ in 0..8 {
        tokio::task::yield_now().await;
    }
}
