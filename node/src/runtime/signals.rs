//! Signal handling.
//!
//! - SIGTERM, SIGINT and SIGQUIT shut the node down gracefully.
//! - SIGHUP does so only if the node's terminal was closed. From a service manager it means "reload", which needs no action, because
//!   certificates and tokens are reloaded automatically.
//! - SIGUSR1 and SIGUSR2, which would otherwise kill the process, are ignored.
//! - SIGPIPE is ignored, as in every Rust program, so a closed log does not stop the node.

use std::future::pending;
use std::io::{self, IsTerminal};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Completes when a signal tells the node to stop. Before the first poll these signals kill the process, which is safe and lets them
/// interrupt a slow start.
pub async fn told_to_stop() {
    let watched =
        [SignalKind::terminate(), SignalKind::interrupt(), SignalKind::quit()].map(signal);
    let [Ok(mut terminate), Ok(mut interrupt), Ok(mut quit)] = watched else {
        tracing::error!(
            "signals cannot be handled: stop this process with SIGKILL, which loses nothing"
        );
        return pending().await;
    };
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        _ = quit.recv() => {}
    }
}

/// Handlers for SIGHUP, SIGUSR1 and SIGUSR2.
#[derive(Debug)]
pub struct NonFatalSignals {
    hang_up: Signal,
    users: [Signal; 2],
    /// The process was started from a terminal.
    has_terminal: bool,
}

impl NonFatalSignals {
    /// Installs the handlers, so that these signals no longer kill the process.
    ///
    /// # Errors
    /// A handler cannot be installed.
    pub fn watch() -> io::Result<NonFatalSignals> {
        let users = [signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?];
        let hang_up = signal(SignalKind::hangup())?;
        Ok(NonFatalSignals { hang_up, users, has_terminal: is_on_terminal() })
    }

    /// Completes when the process's terminal is closed.
    pub async fn terminal_closed(mut self) {
        let [user1, user2] = &mut self.users;
        loop {
            let name = tokio::select! {
                _ = self.hang_up.recv() => "SIGHUP",
                _ = user1.recv() => "SIGUSR1",
                _ = user2.recv() => "SIGUSR2",
            };
            if name == "SIGHUP" && self.has_terminal && !is_on_terminal() {
                tracing::info!("the terminal was closed");
                return;
            }
            tracing::info!(
                signal = name,
                "signal ignored: certificates and tokens are reloaded automatically, and other settings need a restart"
            );
        }
    }
}

/// Becomes false when the terminal is closed.
fn is_on_terminal() -> bool {
    io::stdin().is_terminal() || io::stdout().is_terminal() || io::stderr().is_terminal()
}
