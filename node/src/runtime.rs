//! The async runtime around the engine: sockets, threads, files and clocks. [`run`] runs a node from start to shutdown.
//!
//! One tokio thread does everything except disk I/O and large values. Connection tasks turn bytes into events, and a single driver feeds
//! the events to the pure state machines. Each store worker has its own thread.
//!
//! - `start`, `resume`: startup. `driver`: the event loop. `bulk`: the threads for large values.
//! - `listener`: client connections. `peers`: node connections. `http`: the admin port. `net`, `tls`: their shared parts.
//! - `admission`: load shedding.
//! - `cluster`: gossiped metadata, such as members, buckets and access tokens.
//! - `storage`: the node's directory and the store's threads.
//! - `metrics`, `telemetry`, `recent`: observability. `handicap`: fault injection for `kv chaos`.
//!
//! **Not here:** decisions about data. The engine interprets requests, and the store decides what is durable.

// The only place in this crate with clocks, tasks and timers: it turns them into arguments and inputs of pure machines.
#![allow(clippy::disallowed_methods)]

mod admission;
mod audit;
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

#[cfg(test)]
pub(crate) use cluster::gossiped_tokens;
pub use error::{JoinError, Listener, RunError};
pub use signals::{NonFatalSignals, told_to_stop};
pub use storage::directory::GONE_FILE;

use crate::config::Config;

/// Runs a node until a signal stops it. Shutdown is graceful: the node refuses new requests, answers those in flight, and brings the index
/// up to date. Relative paths in the settings start from `directory`.
///
/// # Errors
/// [`RunError`] says why the node did not start or had to stop. Acknowledged writes are durable in either case.
pub fn run(directory: &Path, config: Config) -> Result<(), RunError> {
    run_until(directory, config, told_to_stop())
}

/// Like [`run`], but stops when `stop` completes or the node's terminal is closed. `stop` is polled on the node's runtime.
///
/// # Errors
/// As for [`run`].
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
        // As PID 1, in a container, the process loses signals for which it has no handler. Polling `stop` once installs the handlers.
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
    // Do not wait for threads blocked on a resolver or a dead disk. They hold nothing important and may hang indefinitely.
    runtime.shutdown_background();
    ended
}
