//! Asks for confirmation on the terminal.

use std::io::{self, BufRead, IsTerminal, Write};

use crate::terminal::failure::Outcome;
use crate::terminal::output::Output;

/// Whether a person can see a question and answer it.
pub(crate) fn is_on_terminal() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal()
}

/// The same for a command that refuses to act unasked. With `--json`, it needs `--yes` instead.
pub(crate) fn can_ask(output: Output) -> bool {
    is_on_terminal() && !output.is_json()
}

/// Whether the answer is yes.
pub(crate) fn ask(question: &str) -> Outcome<bool> {
    let mut stderr = io::stderr().lock();
    write!(stderr, "{question} [y/N] ")?;
    stderr.flush()?;
    let mut answer = Vec::new();
    io::stdin().lock().read_until(b'\n', &mut answer)?;
    Ok(matches!(&answer.trim_ascii().to_ascii_lowercase()[..], b"y" | b"yes"))
}
