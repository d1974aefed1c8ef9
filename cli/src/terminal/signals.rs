//! Catches the signals that ask a command to stop.

use std::fs;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::terminal::failure::{Failure, Outcome};

/// Waits for any of SIGINT, SIGTERM, SIGQUIT and SIGHUP.
#[derive(Debug)]
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    quit: Signal,
    /// `None` under `nohup`, where the process outlives the terminal.
    hang_up: Option<Signal>,
}

impl Signals {
    /// Installs the handlers. From then on, these signals no longer terminate the process.
    ///
    /// # Errors
    /// A handler cannot be installed.
    pub(crate) fn watch() -> Outcome<Signals> {
        Ok(Signals {
            interrupt: watch(SignalKind::interrupt())?,
            terminate: watch(SignalKind::terminate())?,
            quit: watch(SignalKind::quit())?,
            hang_up: match is_ignored(SignalKind::hangup()) {
                true => None,
                false => Some(watch(SignalKind::hangup())?),
            },
        })
    }

    /// Waits until any of the signals arrives.
    pub(crate) async fn first(&mut self) {
        let hung_up = async {
            match &mut self.hang_up {
                Some(signal) => signal.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = self.quit.recv() => {}
            _ = hung_up => {}
        }
    }
}

/// Installs a handler for one signal.
pub(crate) fn watch(kind: SignalKind) -> Outcome<Signal> {
    signal(kind).map_err(|error| Failure::unavailable(format!("cannot watch signals: {error}")))
}

/// Whether the process has inherited that a signal is ignored, as SIGHUP is under `nohup`.
pub(crate) fn is_ignored(kind: SignalKind) -> bool {
    is_ignored_in(&fs::read_to_string("/proc/self/status").unwrap_or_default(), kind)
}

/// Whether `/proc/PID/status` says that the process ignores a signal. False if the status is empty.
fn is_ignored_in(status: &str, kind: SignalKind) -> bool {
    let line = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = line.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok()).unwrap_or(0);
    ignored >> (kind.as_raw_value() - 1) & 1 == 1
}

#[cfg(test)]
mod tests {
    use tokio::signal::unix::SignalKind;

    use super::is_ignored_in;

    #[test]
    fn a_signal_ignored_by_nohup_is_detected() {
        let status = |mask: &str| format!("Name:\tkv\nSigBlk:\tffffffff\nSigIgn:\t{mask}\n");
        let ignored = |mask| is_ignored_in(&status(mask), SignalKind::hangup());
        assert!(ignored("0000000000001001"), "SIGHUP and SIGPIPE");
        assert!(!ignored("0000000000001000") && !is_ignored_in("", SignalKind::hangup()));
    }
}
