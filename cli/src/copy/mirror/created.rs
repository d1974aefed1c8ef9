//! Remembers the keys that were created in the target while a scan had yet to count its deletes.
//!
//! Reported keys are copied at once. An application that fills an emptied source would thereby make the deletes of all old keys look like
//! a minority, to the running scan or to that of a later run. So the guard also counts without these keys.
//!
//! The file has the keys' [hashes](super::key_hashes). It is synced before the keys are written, and removed when a scan has passed the guard.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kvorum_protocol::Key;

use crate::copy::mirror::key_hashes::{self, KeyHash, hash_of};
use crate::copy::mirror::state::remove_if_present;
use crate::terminal::failure::Outcome;

pub(super) struct CreatedKeys {
    path: PathBuf,
    /// Whether a running scan has passed the guard. The lock also orders the uses of the file.
    has_passed: Mutex<bool>,
}

impl CreatedKeys {
    pub(super) fn new(path: PathBuf) -> CreatedKeys {
        CreatedKeys { path, has_passed: Mutex::new(false) }
    }

    fn has_passed(&self) -> MutexGuard<'_, bool> {
        self.has_passed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call this before keys are created in the target. Nothing is saved if the guard was passed and no further scan is due.
    pub(super) fn add(&self, keys: &[&Key], is_scan_due: bool) -> Outcome<()> {
        let has_passed = self.has_passed();
        if keys.is_empty() || *has_passed && !is_scan_due {
            return Ok(());
        }
        key_hashes::append(&self.path, &Vec::from_iter(keys.iter().copied().map(hash_of)))
    }

    pub(super) fn begin_scan(&self) {
        *self.has_passed() = false;
    }

    /// The keys now count like all others, unless another gap has occurred during the scan.
    pub(super) fn note_passed_guard(&self, is_scan_due: bool) -> Outcome<()> {
        let mut has_passed = self.has_passed();
        *has_passed = true;
        if is_scan_due { Ok(()) } else { remove_if_present(&self.path) }
    }

    /// Adds the keys that were saved since the previous call.
    pub(super) fn read_into(&self, set: &mut CreatedSet) -> io::Result<()> {
        let _lock = self.has_passed();
        let hashes = key_hashes::read(&self.path, set.read)?;
        set.read += hashes.len();
        set.hashes.extend(hashes);
        Ok(())
    }
}

/// The created keys, as far as they were read.
#[derive(Default)]
pub(super) struct CreatedSet {
    hashes: BTreeSet<KeyHash>,
    /// The number of hashes that were read from the file.
    read: usize,
}

impl CreatedSet {
    pub(super) fn contains(&self, key: &Key) -> bool {
        self.hashes.contains(&hash_of(key))
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write;

    use super::*;

    #[test]
    fn keys_stay_through_a_torn_write_and_a_restart_until_the_guard_is_passed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("docs.created");
        let [first, second, late] = ["first", "second", "late"].map(|it| Key::new(it).unwrap());
        CreatedKeys::new(path.clone()).add(&[&first], false).unwrap();
        File::options().append(true).open(&path).unwrap().write_all(b"cut").unwrap();

        let created = CreatedKeys::new(path);
        let found_after = |mut set: CreatedSet| {
            created.read_into(&mut set).unwrap();
            [&first, &second, &late].map(|key| set.contains(key))
        };
        let found = || found_after(CreatedSet::default());
        let mut earlier = CreatedSet::default();
        created.read_into(&mut earlier).unwrap();
        created.add(&[&second], false).unwrap();
        assert_eq!(found_after(earlier), [true, true, false]);
        created.note_passed_guard(true).unwrap();
        assert_eq!(found(), [true, true, false]);
        created.note_passed_guard(false).unwrap();
        created.add(&[&late], false).unwrap();
        assert_eq!(found(), [false; 3]);
        created.add(&[&late], true).unwrap();
        assert_eq!(found(), [false, false, true]);
    }
}
