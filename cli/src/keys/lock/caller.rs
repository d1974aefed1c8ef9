//! The process that the user has started. It starts the guard, passes signals on to it, and ends as the guard does.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Signal, WaitOptions, getpid, waitpid};

use super::processes;
use super::relay::Relay;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::signals::die_of;

/// Tells a process that it is the guard, and its caller's process id.
pub(super) const CALLER_VARIABLE: &str = "KV_LOCK_CALLER";

/// The guard's process name. It differs from `kv`, so that `pkill kv` leaves the guard to stop the command.
pub(super) const GUARD_NAME: &std::ffi::CStr = c"lock-guard";

/// How a shell reports a command that Ctrl-C has ended.
const INTERRUPTED: i32 = 128 + Signal::INT.as_raw();

pub(super) async fn run() -> Outcome<ExitCode> {
    processes::check_visible()?;
    let (mut relay, mut is_interrupted) = (Relay::watch()?, false);
    // A shell that has replaced itself with `kv` may have had children, which are not the command's.
    let unrelated = BTreeSet::from_iter(
        processes::descendants(&BTreeSet::new()).await.into_iter().map(Pid::as_raw_pid),
    );
    processes::adopt_orphans();
    let failed =
        |error| Failure::unavailable(format!("cannot run the lock's guard process: {error}"));
    let guard = start_guard().map_err(failed)?;
    loop {
        let signal = relay.next().await;
        if signal != Signal::CHILD {
            is_interrupted |= signal == Signal::INT;
            processes::signal(&[guard], signal);
            continue;
        }
        let waited = waitpid(Some(guard), WaitOptions::NOHANG | WaitOptions::UNTRACED);
        let Some((_, status)) = waited.map_err(|error| failed(error.into()))? else { continue };
        match (status.exit_status(), status.terminating_signal()) {
            // A shell stops its script only if the command has died of the signal.
            (Some(INTERRUPTED), _) if is_interrupted => die_of(Signal::INT.as_raw()),
            (Some(code), _) => std::process::exit(code),
            (_, Some(signal)) => {
                processes::kill_all(&unrelated, |_| true).await;
                die_of(signal)
            }
            // A stopped guard would neither renew the lease nor stop the command.
            (None, None) => processes::signal(&[guard], Signal::CONT),
        }
    }
}

fn start_guard() -> io::Result<Pid> {
    let mut program = std::env::current_exe()?;
    let arguments = arguments_of(&program)?;
    if cfg!(target_os = "linux") && !program.exists() {
        // An upgrade has replaced the file.
        program = "/proc/self/exe".into();
    }
    let mut guard = Command::new(program);
    guard.arg0(&*GUARD_NAME.to_string_lossy()).args(arguments.iter().skip(1));
    guard.env(CALLER_VARIABLE, getpid().as_raw_pid().to_string());
    if crate::terminal::standard_streams::was_output_closed() {
        // Writes to this fail like those to a closed output, which the command would have inherited.
        guard.stdout(std::fs::File::open("/dev/null")?);
    }
    start_by_fork(&mut guard);
    Ok(Pid::from_child(&guard.spawn()?))
}

/// The parent of a `vfork` cannot be stopped. If Ctrl-Z stopped the child before its `exec`, the shell would wait for good.
#[allow(unsafe_code)] // The closure does nothing.
fn start_by_fork(command: &mut Command) {
    unsafe { command.pre_exec(|| Ok(())) };
}

/// The arguments with which the program was started. If it is the dynamic loader, `args_os` lacks the loader's own.
fn arguments_of(program: &Path) -> io::Result<Vec<OsString>> {
    let is_loader = program.file_name().is_some_and(|name| name.as_bytes().starts_with(b"ld-"));
    if !is_loader {
        return Ok(std::env::args_os().collect());
    }
    let line = std::fs::read("/proc/self/cmdline")?;
    let words = line.strip_suffix(b"\0").unwrap_or(&line).split(|byte| *byte == 0);
    Ok(words.map(|word| OsStr::from_bytes(word).to_owned()).collect())
}

/// Has the kernel continue the caller when this process ends. After Ctrl-Z, the caller could otherwise not kill the command.
///
/// Both ends of a pipe stay open until then. Whichever is closed first makes the other one send its signal.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)] // These calls of `fcntl` take only integers, and an open descriptor that nothing else uses.
pub(super) fn continue_at_exit(caller: Pid) {
    use std::os::fd::IntoRawFd;

    // `libc` does not define this one.
    const F_SETSIG: libc::c_int = 10;
    let Ok((reader, writer)) = io::pipe() else { return };
    for end in [reader.into_raw_fd(), writer.into_raw_fd()] {
        unsafe {
            if libc::fcntl(end, F_SETSIG, libc::SIGCONT) == 0 {
                libc::fcntl(end, libc::F_SETOWN, caller.as_raw_pid());
                libc::fcntl(end, libc::F_SETFL, libc::O_ASYNC);
            }
        }
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn continue_at_exit(_: Pid) {}
