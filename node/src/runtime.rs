//! The async shell around the engine: sockets, threads, files, clocks.
//!
//! One thread runs everything that is neither a disk nor a large value: a tokio runtime on which connections' tasks turn bytes into events and a
//! single driver turns events into inputs of the pure machines. Each worker of the store has a thread of its own.
//! [`run`] is the whole life of a node's process.
//!
//! - `driver`: the loop. `bulk`: the thread of large values. `fragment_lanes`: those of their files. `making_way`: how both yield.
//! - `peers`: connections to other nodes. `listener`: clients. `workers`: the store's threads.
//! - `access`: who may do what. `cluster`: members, buckets, layout and access tokens as facts. `directory`: the node's directory and its lock.
//! - `resume`: what a start finds there, or is given by a member. `epoch_file`: what the engine keeps.
//! - `security`: certificates as the doors use them. `renewal`: takes renewed ones.
//! - `handicap`: the slow disks, full disks and wrong clocks of `kv chaos`.
//!
//! **Not here:** any decision about data. What a request means is the engine's business, what is durable the store's.

// The only place in this crate with clocks, tasks and timers: it turns them into arguments and inputs of pure machines.
#![allow(clippy::disallowed_methods)]

mod access;
mod admission;
mod bulk;
mod clock;
mod cluster;
mod driver;
mod error;
pub mod handicap;
mod http;
pub mod limits;
mod listener;
mod metrics;
mod net;
mod peers;
pub mod recent;
mod resume;
mod signals;
mod start;
mod storage;
mod telemetry;
mod tls;

use std::future::{Future, poll_fn};
use std::path::Path;
use std::task::Poll;

use tokio::runtime::{Builder, LocalOptions};

pub use error::{JoinError, Listener, RunError};
pub use signals::told_to_stop;
pub use storage::directory::GONE_FILE;

use crate::config::Config;
use crate::runtime::signals::NonFatalSignals;

/// Runs a node until a signal tells it to stop, then stops it in good order: no new requests, those under way are answered, the
/// index is brought up to the log. `directory` is the node's directory, from which the settings' paths start.
///
/// # Errors
/// [`RunError`] says why the node did not start or had to stop. What it had acknowledged is on its disk either way.
pub fn run(directory: &Path, config: Config) -> Result<(), RunError> {
    run_until(directory, config, told_to_stop())
}

/// Runs a node until `stop` completes, as [`run`] does until a signal, or until the terminal is closed from which it was started.
/// `stop` is polled on the node's own runtime.
///
/// # Errors
/// As of [`run`].
pub fn run_until(
    directory: &Path,
    config: Config,
    stop: impl Future<Output = ()> + 'static,
) -> Result<(), RunError> {
    let runtime = Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .map_err(RunError::Runtime)?;
    let ended = runtime.block_on(async {
        let non_fatal = NonFatalSignals::watch().map_err(RunError::Runtime)?;
        let mut stop = Box::pin(stop);
        // The kernel drops a signal for which process 1, as in a container, has no handler. The first poll installs the handlers.
        if std::process::id() == 1
            && poll_fn(|context| Poll::Ready(stop.as_mut().poll(context))).await.is_ready()
        {
            return Ok(());
        }
        let stop = async {
            tokio::select! {
                () = stop => {}
                () = non_fatal.terminal_closed() => {}
            }
        };
        start::serve(directory, config, stop).await
    });
    // A thread that waits for a resolver or a dead disk holds nothing that matters any more, and can hang for as long as they do.
    runtime.shutdown_background();
    ended
}
