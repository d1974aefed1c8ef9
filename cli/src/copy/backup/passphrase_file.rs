//! Reads the passphrase of an encrypted repository.

use std::io::{self, IsTerminal};
use std::path::Path;
use std::sync::Arc;

use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{is_standard, read_text};
use crate::terminal::output::Output;

/// A shorter passphrase causes a warning.
const ADVISED_CHARACTERS: usize = 16;

/// A passphrase. It has no `Debug`, so that it is never printed.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Passphrase(Arc<str>);

impl Passphrase {
    /// Reads a file of one line. How an editor has saved it does not matter: UTF-8 or UTF-16, its line end, or blanks around it.
    pub(super) fn read(path: &Path) -> Outcome<Passphrase> {
        let advice = "It must hold the passphrase as one line of text. For a random one: head -c 24 /dev/urandom | base64";
        if is_standard(path) && io::stdin().is_terminal() {
            return Err(Failure::usage(
                "the terminal would show the passphrase: give it through a pipe or in a file",
            ));
        }
        let text = read_text(path)?;
        let fault = match text.trim() {
            "" => "is empty",
            line if line.contains(['\n', '\r']) => "has several lines",
            // UTF-16 without a byte order mark is valid UTF-8 with NULs.
            line if line.contains('\0') => "is not text",
            line => return Ok(Passphrase(line.into())),
        };
        Err(Failure::usage(format!("the passphrase file {} {fault}", path.display()))
            .advise(advice))
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn warn_if_short(&self, output: Output) {
        if self.0.chars().count() < ADVISED_CHARACTERS {
            output.warn(&format!(
                "the passphrase has fewer than {ADVISED_CHARACTERS} characters. Anyone with a copy of the repository can try to guess it."
            ));
        }
    }
}
