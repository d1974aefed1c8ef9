//! Notices that the process was started without a standard output, as with `>&-`, or with one that is open only for reading.
//!
//! Rust's runtime opens `/dev/null` in its place before `main`, and ignores the error of a write to the other, so every print would succeed.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

static WAS_CLOSED: AtomicBool = AtomicBool::new(false);
static IS_READ_ONLY: AtomicBool = AtomicBool::new(false);

/// The loader calls the functions of this section before Rust's runtime starts.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)] // The section has pointers to such functions, and `F_GETFL` only reads a descriptor's flags.
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = {
    extern "C" fn note() {
        let flags = unsafe { libc::fcntl(libc::STDOUT_FILENO, libc::F_GETFL) };
        WAS_CLOSED.store(flags == -1, Ordering::Relaxed);
        IS_READ_ONLY.store(flags & libc::O_ACCMODE == libc::O_RDONLY, Ordering::Relaxed);
    }
    note
};

pub(crate) fn was_closed() -> bool {
    WAS_CLOSED.load(Ordering::Relaxed)
}

/// For commands whose output is their work.
pub(crate) fn check() -> Outcome<()> {
    if was_closed() {
        return Err(Failure::new(ExitCode::Unknown, "cannot write the output: it is closed"));
    }
    check_not_read_only()
}

/// For all output. Scripts close it to discard it, but one that is open only for reading is a mistake.
pub(crate) fn check_not_read_only() -> Outcome<()> {
    if IS_READ_ONLY.load(Ordering::Relaxed) {
        let message = "cannot write the output: it is open only for reading";
        return Err(Failure::new(ExitCode::Unknown, message));
    }
    Ok(())
}
