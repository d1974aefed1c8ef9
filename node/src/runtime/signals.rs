//! What signals mean to a node.
//!
//! SIGTERM, SIGINT and SIGQUIT stop it in good order. SIGHUP has two senders. Service managers mean "reload": certificates and
//! tokens are read again by themselves, so there is nothing to do. A terminal that closes takes the programs with it that were
//! started from it: such a node stops in good order. SIGUSR1 and SIGUSR2 end a process that does not expect them; they change
//! nothing here. SIGPIPE is ignored by every Rust program: a log that nobody reads any more is no reason to stop.

use std::future::pending;
use std::io::{self, IsTerminal};

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Completes when a signal tells the node to stop. Until it is polled first, these signals end the process by themselves: a
/// start can take long, and there is nothing to put in order yet.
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

/// The signals that a node outlives.
pub(super) struct NonFatalSignals {
    hang_up: Signal,
    users: [Signal; 2],
    /// It was started from a terminal.
    has_terminal: bool,
}

impl NonFatalSignals {
    /// From now on none of them ends the process.
    pub(super) fn watch() -> io::Result<NonFatalSignals> {
        let users = [signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?];
        let hang_up = signal(SignalKind::hangup())?;
        Ok(NonFatalSignals { hang_up, users, has_terminal: is_on_terminal() })
    }

    /// Completes when the terminal is closed from which the node was started.
    pub(super) async fn terminal_closed(mut self) {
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

/// A closed terminal is none any more.
fn is_on_terminal() -> bool {
    io::stdin().is_terminal() || io::stdout().is_terminal() || io::stderr().is_terminal()
}
