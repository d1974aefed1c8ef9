//! What all commands share: common arguments, output, errors, exit codes, signals and the async runtime.

pub(crate) mod args;
pub(crate) mod encoding;
pub(crate) mod exit_code;
pub(crate) mod failure;
pub(crate) mod files;
pub(crate) mod output;
pub(crate) mod progress;
pub(crate) mod question;
pub(crate) mod remark_queue;
pub(crate) mod retention;
pub(crate) mod signals;
pub(crate) mod standard_streams;

use futures_util::future::LocalBoxFuture;

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// Runs a command on a single-threaded runtime. One thread suffices for network I/O, and lets frames be sent in batches.
pub(crate) fn wait(verb: impl Future<Output = Outcome<ExitCode>>) -> Outcome<ExitCode> {
    wait_on(tokio::runtime::Builder::new_current_thread(), verb)
}

pub(crate) fn wait_on(
    runtime: tokio::runtime::Builder,
    verb: impl Future<Output = Outcome<ExitCode>>,
) -> Outcome<ExitCode> {
    wait_on_boxed(runtime, Box::pin(verb))
}

/// A generic function would compile the runtime's scheduler again for each command, and inline that command several times.
fn wait_on_boxed(
    mut runtime: tokio::runtime::Builder,
    verb: LocalBoxFuture<'_, Outcome<ExitCode>>,
) -> Outcome<ExitCode> {
    let runtime = runtime.enable_all().build();
    let runtime = runtime.map_err(|error| {
        Failure::unavailable(format!("cannot start the async runtime: {error}"))
    })?;
    let ended = runtime.block_on(verb);
    runtime.block_on(close_connections());
    // Does not wait for threads that block, such as a resolver's.
    runtime.shutdown_background();
    ended
}

/// Lets the QUIC tasks send their close packets. Otherwise the nodes would keep the connections open until they time out.
async fn close_connections() {
    // This takes three scheduler rounds: the connection's tasks end, the connection notices that, and the packet is sent.
    for _ in 0..8 {
        tokio::task::yield_now().await;
    }
}
