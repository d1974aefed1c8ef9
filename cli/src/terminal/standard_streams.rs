//! Notices that the process was started without a standard input or output, as with `>&-`, or with one that is open in the wrong direction.
//!
//! Rust's runtime opens `/dev/null` in place of a closed one before `main`, and ignores the errors of the other kind. So every print would
//! succeed, and the input would be empty.

use std::io::{self, Stdin};
use std::sync::atomic::{AtomicI32, Ordering};

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// In place of an access mode: the descriptor was not open.
const CLOSED: i32 = -1;

static INPUT_MODE: AtomicI32 = AtomicI32::new(libc::O_RDONLY);
static OUTPUT_MODE: AtomicI32 = AtomicI32::new(libc::O_WRONLY);

/// The loader calls the functions of this section before Rust's runtime starts.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)] // The section has pointers to such functions, and `F_GETFL` only reads a descriptor's flags.
#[unsafe(link_section = ".init_array")]
#[used]
static BEFORE_MAIN: extern "C" fn() = {
    extern "C" fn note() {
        let mode_of = |descriptor| match unsafe { libc::fcntl(descriptor, libc::F_GETFL) } {
            -1 => CLOSED,
            flags => flags & libc::O_ACCMODE,
        };
        INPUT_MODE.store(mode_of(libc::STDIN_FILENO), Ordering::Relaxed);
        OUTPUT_MODE.store(mode_of(libc::STDOUT_FILENO), Ordering::Relaxed);
    }
    note
};

/// The standard input, for commands that read their data from it.
pub(crate) fn input() -> io::Result<Stdin> {
    match INPUT_MODE.load(Ordering::Relaxed) {
        CLOSED => Err(io::Error::other("it is closed")),
        libc::O_WRONLY => Err(io::Error::other("it is open only for writing")),
        _ => Ok(io::stdin()),
    }
}

pub(crate) fn was_output_closed() -> bool {
    OUTPUT_MODE.load(Ordering::Relaxed) == CLOSED
}

/// For commands whose output is their work.
pub(crate) fn check_output() -> Outcome<()> {
    if was_output_closed() {
        return Err(Failure::new(ExitCode::Unknown, "cannot write the output: it is closed"));
    }
    check_output_is_writable()
}

/// For all output. Scripts close it to discard it, but one that is open only for reading is a mistake.
pub(crate) fn check_output_is_writable() -> Outcome<()> {
    if OUTPUT_MODE.load(Ordering::Relaxed) == libc::O_RDONLY {
        let message = "cannot write the output: it is open only for reading";
        return Err(Failure::new(ExitCode::Unknown, message));
    }
    Ok(())
}
