//! Catches the signals that ask a command to stop.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, Weak};
use std::{fs, io};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::terminal::failure::{Failure, Outcome};

/// Waits for any of SIGINT, SIGTERM, SIGQUIT and SIGHUP.
#[derive(Debug)]
pub(crate) struct Signals {
    /// `None` if Ctrl-C ends the process.
    interrupt: Option<Signal>,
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
        let interrupt = Some(watch(SignalKind::interrupt())?);
        Ok(Signals { interrupt, ..Signals::watch_all_but_interrupt()? })
    }

    /// The same, but Ctrl-C still ends the process at once, and a calling script with it.
    ///
    /// # Errors
    /// A handler cannot be installed.
    pub(crate) fn watch_all_but_interrupt() -> Outcome<Signals> {
        Ok(Signals {
            interrupt: None,
            terminate: watch(SignalKind::terminate())?,
            quit: watch(SignalKind::quit())?,
            hang_up: match is_ignored(SignalKind::hangup()) {
                true => None,
                false => Some(watch(SignalKind::hangup())?),
            },
        })
    }

    /// Leaves SIGHUP to another handler.
    pub(crate) fn without_hang_up(self) -> Signals {
        Signals { hang_up: None, ..self }
    }

    /// Waits until any of the signals arrives.
    pub(crate) async fn first(&mut self) {
        tokio::select! {
            () = receive(self.interrupt.as_mut()) => {}
            _ = self.terminate.recv() => {}
            _ = self.quit.recv() => {}
            () = receive(self.hang_up.as_mut()) => {}
        }
    }
}

/// Waits for a signal, and forever for one that is not watched.
async fn receive(signal: Option<&mut Signal>) {
    match signal {
        Some(signal) => signal.recv().await.unwrap_or_default(),
        None => std::future::pending().await,
    }
}

/// Installs a handler for one signal.
pub(crate) fn watch(kind: SignalKind) -> Outcome<Signal> {
    signal(kind).map_err(cannot_watch)
}

pub(crate) fn cannot_watch(error: io::Error) -> Failure {
    Failure::unavailable(format!("cannot watch signals: {error}"))
}

/// Ends the process by a signal that has a handler here, which only `exec` removes.
pub(crate) fn die_of(signal: i32) -> ! {
    let _ = Command::new("/bin/sh")
        .args(["-c", &format!("ulimit -c 0; kill -{signal} $$; exit {}", 128 + signal)])
        .exec();
    std::process::exit(128 + signal)
}

/// Locked while a file is overwritten in place. After [`protect_overwrites`], a signal is then ignored, because it would leave that file
/// half written.
pub(crate) static OVERWRITING: Mutex<()> = Mutex::new(());

/// From now on, SIGINT, SIGTERM and SIGHUP end the process only while it is not [`OVERWRITING`].
pub(crate) fn protect_overwrites() -> io::Result<()> {
    clean_up_on_signal(Weak::new())
}

/// Until this is dropped, SIGINT, SIGTERM and SIGHUP remove a temporary file before they end the process. It also
/// [protects overwrites](protect_overwrites).
pub(crate) struct RemovalOnSignal {
    _file: Arc<PathBuf>,
}

impl RemovalOnSignal {
    pub(crate) fn of(file: &Path) -> io::Result<RemovalOnSignal> {
        let file = Arc::new(file.to_owned());
        clean_up_on_signal(Arc::downgrade(&file))?;
        Ok(RemovalOnSignal { _file: file })
    }
}

/// A thread of its own waits for the signals, so that they also end a process that is blocked on its disk.
fn clean_up_on_signal(to_remove: Weak<PathBuf>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let mut arrivals = FuturesUnordered::new();
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        if !is_ignored(kind) {
            let _entered = runtime.enter();
            let mut handler = signal(kind)?;
            arrivals.push(async move { handler.recv().await.map(|()| kind) });
        }
    }
    std::thread::spawn(move || {
        while let Some(Some(kind)) = runtime.block_on(arrivals.next()) {
            let Ok(_no_overwrite) = OVERWRITING.try_lock() else { continue };
            if let Some(file) = to_remove.upgrade() {
                let _ = fs::remove_file(&*file);
            }
            die_of(kind.as_raw_value());
        }
    });
    Ok(())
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
