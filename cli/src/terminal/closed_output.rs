//! Notices that the process was started without a standard output, as with `>&-`.
//!
//! Rust's runtime opens `/dev/null` in its place before `main`, so every print would succeed.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

static WAS_CLOSED: AtomicBool = AtomicBool::new(false);

/// The loader calls the functions of this section before Rust's runtime starts.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)] // The section has pointers to such functions, and `F_GETFD` only reads a descriptor's flags.
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = {
    extern "C" fn note() {
        let flags = unsafe { libc::fcntl(libc::STDOUT_FILENO, libc::F_GETFD) };
        WAS_CLOSED.store(flags == -1, Ordering::Relaxed);
    }
    note
};

/// For commands whose output is their work.
pub(crate) fn check() -> Outcome<()> {
    if WAS_CLOSED.load(Ordering::Relaxed) {
        return Err(Failure::new(ExitCode::Unknown, "cannot write the output: it is closed"));
    }
    Ok(())
}
