//! The keys that a watch has printed since it last saved its state.
//!
//! The state is saved after its events. If the watch is killed in between, the state lacks a change that the reader has seen. Without this
//! journal, the next run would not report that it was undone. It is not synced, because a sync for each key would be slow.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

use kvorum_protocol::Key;

use crate::terminal::encoding::{base64, from_base64};
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{Target, beside, create_state, inherit, open_state};

/// A file beside the state, with one key in base64 on each line. It exists only while it has keys.
pub(super) struct Journal {
    path: PathBuf,
    state: PathBuf,
    file: Option<File>,
}

impl Journal {
    /// `None` if the state is no regular file, such as `/dev/null`.
    pub(super) fn of(state: &Path) -> Outcome<Option<Journal>> {
        match Target::of(state).map_err(|error| Failure::file("write", state, &error))? {
            Target::File(state) => {
                Ok(Some(Journal { path: beside(&state, "printed"), state, file: None }))
            }
            Target::Stream(_) => Ok(None),
        }
    }

    /// The keys that an earlier run has left.
    pub(super) fn read(&self) -> Outcome<Vec<Key>> {
        let Some(file) = open_state(&self.path)? else { return Ok(Vec::new()) };
        keys_in(BufReader::new(file)).map_err(|error| Failure::file("read", &self.path, &error))
    }

    /// Records a key before it is printed.
    pub(super) fn add(&mut self, key: &Key) -> Outcome<()> {
        let unwritable = |error| Failure::file("write", &self.path, &error);
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let file = create_state(&self.path).map_err(unwritable)?;
                // It names keys, like the state. Best effort: a new watch has no state yet, and only root may change an owner.
                let _ = inherit(&file, &self.state);
                self.file.insert(file)
            }
        };
        let line = base64(key.as_bytes()) + "\n";
        file.write_all(line.as_bytes()).map_err(unwritable)
    }

    /// Forgets the keys, once the saved state has them.
    pub(super) fn clear(&mut self) -> Outcome<()> {
        self.file = None;
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(Failure::file("remove", &self.path, &error))
            }
            _ => Ok(()),
        }
    }
}

fn keys_in(mut journal: impl BufRead) -> io::Result<Vec<Key>> {
    let mut keys = Vec::new();
    let mut line = Vec::new();
    while journal.read_until(b'\n', &mut line)? > 0 {
        // The key of a torn line was never printed, and what is left of it may decode to another key.
        if let Some(bytes) = line.strip_suffix(b"\n").and_then(from_base64) {
            keys.extend(Key::new(bytes).ok());
        }
        line.clear();
    }
    Ok(keys)
}

#[cfg(test)]
mod tests {
    use super::{Key, base64, keys_in};

    #[test]
    fn a_torn_line_names_no_key() {
        let journal = format!("{}\n{}\n", base64(b"first"), base64(b"cart/17"));
        let first = Key::new(b"first".to_vec()).expect("a key");
        for length in journal.find('\n').expect("a line") + 1..journal.len() {
            let keys = keys_in(&journal.as_bytes()[..length]).expect("it is in memory");
            assert_eq!(keys, std::slice::from_ref(&first), "{length} bytes");
        }
    }
}
