//! The keys that a watch has printed since it last saved its state.
//!
//! The state is saved after its events. If the watch is killed in between, the state lacks a change that the reader has seen. Without this
//! journal, the next run would not report that it was undone. A key is added without a sync, which would be slow.
//!
//! Rewriting a large state for a few changes would be slow too. So the journal also takes the digests of those changes, until it is long.
//!
//! ```text
//!   KEY           is about to be printed
//!   KEY DIGEST    was printed, and has this digest in the state
//!   KEY -         was printed, and is not in the state
//!   #STAMP        the following digests belong to the state file with this stamp
//! ```
//!
//! A user may put back a copy of the state file, to have the later changes printed again. That file has another stamp.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kvorum_protocol::Key;

use crate::terminal::encoding::{base64, from_base64};
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{Target, beside, create_state, inherit, open_state, sync_parent};

/// The digest of a key that was printed, but not saved. It differs from that of a deleted key, and from those of values.
const UNSAVED_DIGEST: u128 = 1;

/// A state of fewer keys is as quick to rewrite as the journal is to extend.
const LARGE_STATE_KEYS: usize = 1_000;

/// A file beside the state, whose keys are in base64. It exists only while it has keys.
pub(super) struct Journal {
    path: PathBuf,
    state: PathBuf,
    file: Option<File>,
    /// The number of keys that were added since it was last cleared.
    added: usize,
    /// Those whose digests it lacks.
    unsaved: BTreeSet<Key>,
}

impl Journal {
    /// `None` if the state is no regular file, such as `/dev/null`.
    pub(super) fn of(state: &Path) -> Outcome<Option<Journal>> {
        match Target::of(state).map_err(|error| Failure::file("write", state, &error))? {
            Target::File(state) => {
                let path = beside(&state, "printed");
                Ok(Some(Journal { path, state, file: None, added: 0, unsaved: BTreeSet::new() }))
            }
            Target::Stream(_) => Ok(None),
        }
    }

    /// Applies what an earlier run has left to its saved state.
    pub(super) fn replay(&self, state: &mut BTreeMap<Key, u128>) -> Outcome<()> {
        let Some(file) = open_state(&self.path)? else { return Ok(()) };
        self.stamp_line()
            .and_then(|stamp_line| replay(BufReader::new(file), stamp_line.as_bytes(), state))
            .map_err(|error| Failure::file("read", &self.path, &error))
    }

    fn stamp_line(&self) -> io::Result<String> {
        let state = fs::metadata(&self.state)?;
        Ok(format!("#{}.{}.{}\n", state.ino(), state.ctime(), state.ctime_nsec()))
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
        file.write_all(line.as_bytes()).map_err(unwritable)?;
        self.added += 1;
        self.unsaved.insert(key.clone());
        Ok(())
    }

    /// Whether saving the digests here costs much less than rewriting a state of this many keys.
    pub(super) fn is_short_for(&self, state_keys: usize) -> bool {
        state_keys >= LARGE_STATE_KEYS && self.added < state_keys / 4
    }

    /// Durably records the digests of the keys that were printed since the last call.
    pub(super) fn save_digests(&mut self, state: &BTreeMap<Key, u128>) -> Outcome<()> {
        // Without a state file, no digest counts.
        let mut lines = self.stamp_line().unwrap_or_else(|_| "#\n".to_owned());
        let Some(file) = &mut self.file else { return Ok(()) };
        for key in std::mem::take(&mut self.unsaved) {
            let digest = state.get(&key).map_or_else(|| "-".to_owned(), u128::to_string);
            lines += &format!("{} {digest}\n", base64(key.as_bytes()));
        }
        file.write_all(lines.as_bytes())
            .and_then(|()| file.sync_data())
            .and_then(|()| sync_parent(&self.path))
            .map_err(|error| Failure::file("write", &self.path, &error))
    }

    /// Forgets the keys, once the saved state has them.
    pub(super) fn clear(&mut self) -> Outcome<()> {
        (self.file, self.added) = (None, 0);
        self.unsaved.clear();
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(Failure::file("remove", &self.path, &error))
            }
            _ => Ok(()),
        }
    }
}

fn replay(
    mut journal: impl BufRead,
    stamp_line: &[u8],
    state: &mut BTreeMap<Key, u128>,
) -> io::Result<()> {
    let (mut line, mut has_same_state) = (Vec::new(), false);
    while journal.read_until(b'\n', &mut line)? > 0 {
        if line.starts_with(b"#") {
            has_same_state = line == stamp_line;
        }
        // The key of a torn line was never printed, or has an earlier line. What is left of it may decode to another key or digest.
        match line.strip_suffix(b"\n").and_then(parse) {
            Some((key, _)) if !has_same_state => drop(state.insert(key, UNSAVED_DIGEST)),
            Some((key, Some(digest))) => drop(state.insert(key, digest)),
            Some((key, None)) => drop(state.remove(&key)),
            None => {}
        }
        line.clear();
    }
    Ok(())
}

/// A line's key, and its digest in the state.
fn parse(line: &[u8]) -> Option<(Key, Option<u128>)> {
    let line = str::from_utf8(line).ok()?;
    let (key, digest) = match line.split_once(' ') {
        None => (line, Some(UNSAVED_DIGEST)),
        Some((key, "-")) => (key, None),
        Some((key, digest)) => (key, Some(digest.parse().ok()?)),
    };
    Some((Key::new(from_base64(key.as_bytes())?).ok()?, digest))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{Journal, Key, UNSAVED_DIGEST, base64, replay};

    fn key(name: &str) -> Key {
        Key::new(name.as_bytes().to_vec()).expect("a key")
    }

    #[test]
    fn a_torn_line_names_no_key() {
        let journal = format!("{}\n{} 123\n", base64(b"first"), base64(b"cart/17"));
        for length in journal.find('\n').expect("a line") + 1..journal.len() {
            let mut state = BTreeMap::new();
            replay(&journal.as_bytes()[..length], b"#\n", &mut state).expect("it is in memory");
            assert_eq!(state, [(key("first"), UNSAVED_DIGEST)].into(), "{length} bytes");
        }
    }

    #[test]
    fn only_a_key_that_was_printed_after_the_last_digests_is_unsaved() {
        let directory = tempfile::tempdir().expect("created");
        let (path, copy) = (directory.path().join("state"), directory.path().join("copy"));
        std::fs::write(&path, "").and_then(|()| std::fs::copy(&path, &copy)).expect("written");
        let mut journal = Journal::of(&path).ok().flatten().expect("a file");
        for name in ["changed", "changed again", "deleted"] {
            assert!(journal.add(&key(name)).is_ok());
        }
        let now = [(key("changed"), 20), (key("changed again"), 20), (key("same"), 10)].into();
        assert!(journal.save_digests(&now).is_ok() && journal.add(&key("changed again")).is_ok());

        let mut state = BTreeMap::from(["changed", "deleted", "same"].map(|it| (key(it), 10)));
        assert!(journal.replay(&mut state).is_ok());
        let expected = [("changed", 20), ("changed again", UNSAVED_DIGEST), ("same", 10)];
        assert_eq!(state, expected.map(|(name, digest)| (key(name), digest)).into());

        std::fs::rename(copy, path).expect("renamed");
        assert!(journal.replay(&mut state).is_ok());
        state.retain(|_, digest| *digest != UNSAVED_DIGEST);
        assert_eq!(state, [(key("same"), 10)].into(), "no digest counts for a restored copy");
    }
}
