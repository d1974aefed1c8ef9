//! Remembers the keys that were created in the target while a scan had yet to count its deletes.
//!
//! Reported keys are copied at once. An application that fills an emptied source would thereby make the deletes of all old keys look like
//! a minority, to the running scan or to that of a later run. So the guard also counts without these keys.
//!
//! The file has eight bytes of each key's hash. It is synced before the keys are written, and removed when a scan has passed the guard.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kvorum_protocol::{ContentHash, Key};

use crate::copy::mirror::state::remove_if_present;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::open_state;

type KeyHash = [u8; 8];

fn hash_of(key: &Key) -> KeyHash {
    *ContentHash::of_piece(key.as_bytes()).0.first_chunk().expect("a hash has 16 bytes")
}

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
        let hashes = Vec::from_iter(keys.iter().flat_map(|key| hash_of(key)));
        self.append(&hashes).map_err(|error| Failure::file("write", &self.path, &error))
    }

    fn append(&self, hashes: &[u8]) -> io::Result<()> {
        let mut file = File::options().append(true).create(true).mode(0o660).open(&self.path)?;
        let length = file.metadata()?.len();
        // A full disk may have cut the last hash short.
        file.set_len(length - length % size_of::<KeyHash>() as u64)?;
        file.write_all(hashes)?;
        file.sync_data()?;
        if length == 0 {
            File::open(self.path.with_file_name("."))?.sync_all()?;
        }
        Ok(())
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

    /// Returns a function that says whether a key is among them.
    pub(super) fn read(&self) -> Outcome<impl Fn(&Key) -> bool + use<>> {
        let _lock = self.has_passed();
        let mut bytes = Vec::new();
        if let Some(mut file) = open_state(&self.path)? {
            let read = file.read_to_end(&mut bytes);
            read.map_err(|error| Failure::file("read", &self.path, &error))?;
        }
        bytes.as_chunks_mut::<8>().0.sort_unstable();
        Ok(move |key: &Key| bytes.as_chunks().0.binary_search(&hash_of(key)).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_stay_through_a_torn_write_and_a_restart_until_the_guard_is_passed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("docs.created");
        let [first, second, late] = ["first", "second", "late"].map(|it| Key::new(it).unwrap());
        CreatedKeys::new(path.clone()).add(&[&first], false).unwrap();
        File::options().append(true).open(&path).unwrap().write_all(b"cut").unwrap();

        let created = CreatedKeys::new(path);
        let found = || [&first, &second, &late].map(created.read().unwrap());
        created.add(&[&second], false).unwrap();
        created.note_passed_guard(true).unwrap();
        assert_eq!(found(), [true, true, false]);
        created.note_passed_guard(false).unwrap();
        created.add(&[&late], false).unwrap();
        assert_eq!(found(), [false; 3]);
        created.add(&[&late], true).unwrap();
        assert_eq!(found(), [false, false, true]);
    }
}
