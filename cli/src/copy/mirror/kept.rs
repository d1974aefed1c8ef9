//! Remembers the keys that the target keeps because of an [earlier loss](super::earlier_loss).
//!
//! The next write to such a key in the source would hide the loss: a counter that starts again from zero looks newer than its copy. So a
//! key stays kept until both clusters have the same, or the operator accepts the source.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kvorum_protocol::Key;

use crate::copy::mirror::key_hashes::{self, KeyHash, hash_of};
use crate::copy::mirror::state::remove_if_present;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::write_state;

pub(super) struct KeptKeys {
    /// It also has the keys that have become equal since the last scan.
    path: PathBuf,
    /// The lock also orders the uses of the file.
    hashes: Mutex<BTreeSet<KeyHash>>,
}

impl KeptKeys {
    pub(super) fn open(path: PathBuf) -> Outcome<KeptKeys> {
        let saved =
            key_hashes::read(&path, 0).map_err(|error| Failure::file("read", &path, &error))?;
        Ok(KeptKeys { path, hashes: Mutex::new(BTreeSet::from_iter(saved)) })
    }

    fn hashes(&self) -> MutexGuard<'_, BTreeSet<KeyHash>> {
        self.hashes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.hashes().contains(&hash_of(key))
    }

    /// Call this before the keys are reported as kept.
    pub(super) fn add<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> Outcome<()> {
        let mut hashes = self.hashes();
        let new = Vec::from_iter(keys.map(hash_of).filter(|hash| !hashes.contains(hash)));
        if !new.is_empty() {
            key_hashes::append(&self.path, &new)?;
            hashes.extend(new);
        }
        Ok(())
    }

    /// Call this when both clusters have the same for a key.
    pub(super) fn remove(&self, key: &Key) {
        let mut hashes = self.hashes();
        // This spares the hash of every copied key.
        if !hashes.is_empty() {
            hashes.remove(&hash_of(key));
        }
    }

    /// Call this after a complete scan. A key that has expired in both clusters was not removed, so the scan's result counts too.
    pub(super) fn save(&self, has_kept_keys: bool) -> Outcome<()> {
        let mut hashes = self.hashes();
        if !has_kept_keys {
            hashes.clear();
        }
        if hashes.is_empty() {
            return remove_if_present(&self.path);
        }
        write_state(&self.path, Vec::from_iter(hashes.iter().copied()).as_flattened())
    }
}
