//! One directory of fragment files, and what is known of its names without listing it.
//!
//! Its [stamp](Files::stamp) is followed through this node's own changes, so it is listed again only after another process has changed it.
//! A checksum of its names is followed in the same way. That proves at a stop whether a list of names is complete (`saved.rs`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::saved::SavedListing;
use super::{FragmentName, PROBE, UNSEALED, open_fragments, remove_probe};
use crate::files::{FileError, FileErrorKind, Files};
use crate::random::mix;

/// A checksum of a set of fragment files. It guards against mistakes, not against an adversary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct NameSum(pub(super) u64);

impl NameSum {
    pub(super) fn of(sealed: &[FragmentName]) -> NameSum {
        NameSum(sealed.iter().map(term_of).fold(0, u64::wrapping_add))
    }

    fn add(self, file: &str) -> NameSum {
        NameSum(self.0.wrapping_add(term_of_file(file)))
    }

    fn subtract(self, file: &str) -> NameSum {
        NameSum(self.0.wrapping_sub(term_of_file(file)))
    }
}

fn term_of(name: &FragmentName) -> u64 {
    let FragmentName { key, upload, part, index } = *name;
    let mut term = 1;
    for word in [(key.0 >> 64) as u64, key.0 as u64, upload.0, part.0, index.into()] {
        term = mix(term ^ word);
    }
    term
}

/// An unsealed fragment has another term than its sealed file. Other files have none.
fn term_of_file(file: &str) -> u64 {
    match file.strip_suffix(UNSEALED) {
        Some(name) => FragmentName::parse(name).map_or(0, |name| mix(term_of(&name))),
        None => FragmentName::parse(file).map_or(0, |name| term_of(&name)),
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Known {
    /// The stamp that the directory has unless another process has changed it since its last listing. `None` if it must be listed.
    stamp: Option<u64>,
    /// `None` once another process has changed the directory, or a change has failed.
    sum: Option<NameSum>,
    /// The number of names that were restored; 0 once it has been listed.
    restored_names: usize,
}

/// The top directory, or a subdirectory.
pub(super) struct Place<F> {
    pub(super) files: Arc<F>,
    known: Mutex<Known>,
    /// Whether a power cut could bring back a removed file. Locked during the sync that ends this.
    has_unsynced_removal: Mutex<bool>,
    /// A change has failed, and no probe has succeeded since.
    has_failed: AtomicBool,
}

/// Opening.
impl<F: Files> Place<F> {
    fn new(files: Arc<F>, known: Known) -> Arc<Place<F>> {
        let (has_unsynced_removal, has_failed) = (Mutex::new(false), AtomicBool::new(false));
        Arc::new(Place { files, known: Mutex::new(known), has_unsynced_removal, has_failed })
    }

    /// A directory of which nothing is known. Does no I/O.
    pub(super) fn unlisted(files: Arc<F>) -> Arc<Place<F>> {
        Place::new(files, Known::default())
    }

    /// A directory that was just created.
    pub(super) fn empty(files: Arc<F>) -> Arc<Place<F>> {
        let known = Known { stamp: files.stamp(), sum: Some(NameSum(0)), restored_names: 0 };
        Place::new(files, known)
    }

    /// A directory whose names were saved, and which still has the stamp that it had then.
    pub(super) fn restored(files: Arc<F>, listing: &SavedListing) -> Arc<Place<F>> {
        let (stamp, sum) = (Some(listing.stamp), Some(listing.sum));
        Place::new(files, Known { stamp, sum, restored_names: listing.names.len() })
    }

    /// Lists the sealed fragments, and removes what an earlier run has left unfinished. No other thread uses the directory yet.
    pub(super) fn open(files: Arc<F>) -> Result<(Arc<Place<F>>, Vec<FragmentName>), FileError> {
        let sealed = open_fragments(&*files)?;
        let (stamp, sum) = (files.stamp(), Some(NameSum::of(&sealed)));
        Ok((Place::new(files, Known { stamp, sum, restored_names: 0 }), sealed))
    }
}

/// Changes.
impl<F: Files> Place<F> {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn has_unsynced_removal(&self) -> MutexGuard<'_, bool> {
        self.has_unsynced_removal.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs a change, and follows the stamp through it.
    fn follow<T>(&self, known: &mut Known, change: impl FnOnce(&F) -> T) -> T {
        let was_current = known.stamp.is_some() && known.stamp == self.files.stamp();
        let result = change(&self.files);
        if was_current {
            known.stamp = self.files.stamp();
        } else {
            (known.stamp, known.sum) = (None, None);
        }
        result
    }

    /// Adds or removes names other than those of fragments.
    pub(super) fn change_others<T>(&self, change: impl FnOnce(&F) -> T) -> T {
        self.follow(&mut self.known(), change)
    }

    /// Adds or removes names of fragments. `next_sum` says which.
    fn change<T>(
        &self,
        change: impl FnOnce(&F) -> Result<T, FileError>,
        next_sum: impl FnOnce(NameSum) -> NameSum,
    ) -> Result<T, FileError> {
        let mut known = self.known();
        let result = self.follow(&mut known, change);
        match &result {
            Ok(_) => known.sum = known.sum.map(next_sum),
            Err(error) if error.is_not_found() || error.kind == FileErrorKind::AlreadyExists => {}
            Err(_) => {
                known.sum = None;
                self.has_failed.store(true, Ordering::Relaxed);
            }
        }
        result
    }

    pub(super) fn create(&self, file: &str) -> Result<F::File, FileError> {
        self.change(|files| files.create(file), |sum| sum.add(file))
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> Result<(), FileError> {
        self.change(|files| files.rename(from, to), |sum| sum.subtract(from).add(to))
    }

    /// Gives a file of this directory a second name.
    pub(super) fn link(&self, from: &str, to: &str) -> Result<(), FileError> {
        self.change(|files| files.link(from, to), |sum| sum.add(to))
    }

    /// Gives a file of the parent directory the same name here. `path` is that name, relative to the parent.
    pub(super) fn link_from(&self, parent: &F, file: &str, path: &str) -> Result<(), FileError> {
        self.change(|_| parent.link(file, path), |sum| sum.add(file))
    }

    /// Removes a file, which may be gone already.
    pub(super) fn remove(&self, file: &str) -> Result<(), FileError> {
        let mut has_unsynced_removal = self.has_unsynced_removal();
        match self.change(|files| files.remove(file), |sum| sum.subtract(file)) {
            Err(error) if error.is_not_found() => Ok(()),
            removed => {
                *has_unsynced_removal = true;
                removed
            }
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Tests whether a file can be created and removed again.
    pub(super) fn probe(&self) -> Result<(), FileError> {
        let probe = |files: &F| {
            remove_probe(files)?;
            files.create(PROBE)?;
            remove_probe(files)
        };
        match self.change_others(probe) {
            // A directory that is gone is created again for the next fragment.
            Err(error) if !error.is_not_found() => Err(error),
            _ => {
                self.has_failed.store(false, Ordering::Relaxed);
                Ok(())
            }
        }
    }

    pub(super) fn sync_removals(&self) -> Result<(), FileError> {
        let mut has_unsynced_removal = self.has_unsynced_removal();
        if *has_unsynced_removal {
            self.files.sync_dir()?;
            *has_unsynced_removal = false;
        }
        Ok(())
    }
}

/// Listings.
impl<F: Files> Place<F> {
    /// Whether another process may have changed the directory since its last listing.
    pub(super) fn has_changed(&self) -> bool {
        let known = self.known();
        known.stamp.is_none() || known.stamp != self.files.stamp()
    }

    pub(super) fn restored_names(&self) -> usize {
        self.known().restored_names
    }

    pub(super) fn list(&self) -> Result<Vec<String>, FileError> {
        {
            // The stamp is taken first, so that a change during the listing causes another one.
            let (mut known, stamp) = (self.known(), self.files.stamp());
            let sum = known.sum.filter(|_| known.stamp == stamp);
            *known = Known { stamp, sum, restored_names: 0 };
        }
        self.files.list().inspect_err(|_| *self.known() = Known::default())
    }

    /// The stamp under which the directory has exactly the files with this checksum, if that is known.
    pub(super) fn stamp_with(&self, sum: NameSum) -> Option<u64> {
        let known = self.known();
        known.stamp.filter(|_| known.sum == Some(sum))
    }
}
