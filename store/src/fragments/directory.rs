//! Where fragment files are: in the top directory, or in one of 4,096 subdirectories by key hash.
//!
//! File systems limit the size of a directory. But earlier releases see only the top one, so it is used until the caller
//! [splits](FragmentDirectory::split) it. Files move only from there to their subdirectory. Every lookup tries both in the same order, so it
//! cannot miss a file that is being moved.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use kvorum_ring::KeyHash;

use super::place::{NameSum, Place};
use super::saved::SavedListing;
use super::{FragmentError, FragmentListing, FragmentName, FragmentOptions};
use crate::files::{FileError, FileErrorKind, FileOperation, Files};
use crate::limits;
use crate::planted::Planted;

/// A subdirectory is named by this many hexadecimal digits, with which the names of its files begin.
const DIGITS: usize = 3;

/// The subdirectory for a fragment's file.
pub fn subdirectory_of(file: &str) -> &str {
    &file[..DIGITS]
}

/// Whether a directory of this name is one of the 4,096 subdirectories.
pub fn is_subdirectory(name: &str) -> bool {
    keys_of(name).is_some()
}

/// The subdirectory for a fragment.
fn subdirectory_for(name: &FragmentName) -> String {
    subdirectory_of(&name.to_string()).to_owned()
}

/// The key hashes of a subdirectory; `None` if the name is not that of one.
fn keys_of(subdirectory: &str) -> Option<RangeInclusive<KeyHash>> {
    let prefix = u128::from_str_radix(subdirectory, 16).ok()?;
    if format!("{prefix:0DIGITS$x}") != subdirectory || subdirectory.len() != DIGITS {
        return None;
    }
    let prefix_bits = 4 * DIGITS as u32;
    let first = prefix << (u128::BITS - prefix_bits);
    Some(KeyHash(first)..=KeyHash(first | u128::MAX >> prefix_bits))
}

/// The directories of a node's fragments. All its workers share it.
pub struct FragmentDirectory<F> {
    pub(super) top: Arc<Place<F>>,
    /// By name. Each is durable.
    subdirectories: RwLock<BTreeMap<String, Arc<Place<F>>>>,
    is_split: AtomicBool,
    /// See [`FragmentDirectory::requiring`].
    required_file: Option<&'static str>,
}

impl<F: Files> FragmentDirectory<F> {
    /// Knows no subdirectory, and does no I/O.
    pub(super) fn flat(files: Arc<F>) -> FragmentDirectory<F> {
        FragmentDirectory {
            top: Place::unlisted(files),
            subdirectories: RwLock::default(),
            is_split: AtomicBool::new(false),
            required_file: None,
        }
    }

    /// Removes the unsealed fragments, and returns the sealed ones in ascending order. A directory that has subdirectories is split.
    ///
    /// # Errors
    /// The I/O error. Nothing that was sealed is lost, and it can be called again.
    pub fn open(files: Arc<F>) -> Result<(FragmentDirectory<F>, Vec<FragmentName>), FileError> {
        FragmentDirectory::open_saved(files, [], None)
    }

    /// Like [`FragmentDirectory::open`], but does not list a subdirectory that has not changed since its listing was
    /// [saved](FragmentDirectory::save_listings).
    ///
    /// # Errors
    /// The I/O error. Nothing that was sealed is lost, and it can be called again.
    pub fn open_saved(
        files: Arc<F>,
        saved: impl IntoIterator<Item = Bytes>,
        planted: Option<Planted>,
    ) -> Result<(FragmentDirectory<F>, Vec<FragmentName>), FileError> {
        let saved = saved.into_iter().filter_map(|bytes| SavedListing::decode(&bytes));
        let mut saved = BTreeMap::from_iter(saved.map(|it| (subdirectory_for(&it.names[0]), it)));
        let (top, mut sealed) = Place::open(files)?;
        let mut subdirectories = BTreeMap::new();
        for name in top.files.subdirectories()? {
            let Some(keys) = keys_of(&name) else { continue };
            let files = Arc::new(top.files.subdirectory(&name)?);
            let is_current = |listing: &SavedListing| {
                files.stamp() == Some(listing.stamp)
                    || Planted::OutdatedListingRestored.is_armed(planted)
            };
            let (place, names) = match saved.remove(&name).filter(is_current) {
                Some(listing) => (Place::restored(files, &listing), listing.names),
                None => Place::open(files)?,
            };
            sealed.extend(names.into_iter().filter(|it| keys.contains(&it.key)));
            subdirectories.insert(name, place);
        }
        // This merges two runs, because the subdirectories' names are in order.
        sealed.sort();
        // An interrupted move leaves a file in both places.
        sealed.dedup();
        let is_split = AtomicBool::new(!subdirectories.is_empty());
        let subdirectories = RwLock::new(subdirectories);
        Ok((FragmentDirectory { top, subdirectories, is_split, required_file: None }, sealed))
    }

    /// The listings for the next start. Call it when no worker runs any more.
    ///
    /// `held` are the sealed fragments as far as the caller knows, ascending. A subdirectory that has other files gets no listing.
    pub fn save_listings(
        &self,
        held: impl Iterator<Item = FragmentName>,
    ) -> impl Iterator<Item = Bytes> {
        // After an error, the checksums fail of the subdirectories that these fragments belong to.
        let in_top = if self.is_split() { self.top.files.list() } else { Ok(Vec::new()) };
        let in_top = in_top.unwrap_or_default().into_iter();
        let in_top = BTreeSet::from_iter(in_top.filter_map(|file| FragmentName::parse(&file)));
        let mut held = held.filter(move |name| !in_top.contains(name)).peekable();
        self.subdirectories_where(|_| true).into_iter().filter_map(move |(name, place)| {
            let keys = keys_of(&name)?;
            let up_to_last = std::iter::from_fn(|| held.next_if(|it| it.key <= *keys.end()));
            let names = Vec::from_iter(up_to_last.filter(|it| keys.contains(&it.key)));
            let sum = NameSum::of(&names);
            let stamp = place.stamp_with(sum).filter(|_| !names.is_empty())?;
            Some(SavedListing { stamp, sum, names }.encode())
        })
    }

    /// The number of subdirectories that have not been listed since their saved listing was restored.
    pub fn restored_subdirectories(&self) -> usize {
        self.subdirectories_where(|place| place.restored_names() > 0).len()
    }

    /// Creates no fragments while the top directory lacks this file. Without it, the directory may be the mount point of an absent disk.
    #[must_use]
    pub fn requiring(self, file: Option<&'static str>) -> FragmentDirectory<F> {
        FragmentDirectory { required_file: file, ..self }
    }

    /// Checks that the [required](FragmentDirectory::requiring) file exists.
    ///
    /// # Errors
    /// The error of a creation in a missing directory.
    pub fn check_presence(&self) -> Result<(), FileError> {
        let Some(file) = self.required_file else { return Ok(()) };
        match self.top.files.open(file) {
            Ok(_) => Ok(()),
            Err(error) => Err(FileError::new(FileOperation::Create, error.kind)),
        }
    }

    /// Puts new files into subdirectories from now on. An older file moves there when it is next [described](super::FragmentJob::Describe).
    pub fn split(&self) {
        self.is_split.store(true, Ordering::Relaxed);
    }

    /// Whether new files go to subdirectories.
    pub fn is_split(&self) -> bool {
        self.is_split.load(Ordering::Relaxed)
    }

    /// Runs [`probe_fragments`](super::probe_fragments), without causing a listing. Also tests the subdirectories in which a change
    /// has failed.
    ///
    /// # Errors
    /// The error that a fragment would get.
    pub fn probe(&self, options: FragmentOptions) -> Result<(), FragmentError> {
        self.check_presence()?;
        self.top.change_others(|files| super::probe_fragments(files, options))?;
        for subdirectory in self.subdirectories_where(Place::has_failed).values() {
            subdirectory.probe()?;
        }
        Ok(())
    }

    fn subdirectories_where(
        &self,
        condition: fn(&Place<F>) -> bool,
    ) -> BTreeMap<String, Arc<Place<F>>> {
        let subdirectories = self.subdirectories.read().unwrap_or_else(PoisonError::into_inner);
        let chosen = subdirectories.iter().filter(|(_, place)| condition(place));
        chosen.map(|(name, place)| (name.clone(), Arc::clone(place))).collect()
    }

    fn subdirectory(&self, file: &str) -> Option<Arc<Place<F>>> {
        let subdirectories = self.subdirectories.read().unwrap_or_else(PoisonError::into_inner);
        subdirectories.get(subdirectory_of(file)).cloned()
    }

    /// Creates the subdirectory for a file, unless it exists.
    fn make_subdirectory(&self, file: &str) -> Result<Arc<Place<F>>, FileError> {
        let name = subdirectory_of(file);
        let files = self.top.change_others(|top| top.subdirectory(name))?;
        self.top.files.sync_dir()?;
        let mut known = self.subdirectories.write().unwrap_or_else(PoisonError::into_inner);
        let place = known.entry(name.to_owned()).or_insert_with(|| Place::empty(Arc::new(files)));
        Ok(Arc::clone(place))
    }

    /// The directories that may have a file. The subdirectory is looked up late, because a move may create it.
    pub(super) fn places(&self, file: &str) -> impl Iterator<Item = Arc<Place<F>>> {
        let subdirectory = std::iter::once_with(move || self.subdirectory(file)).flatten();
        std::iter::once(Arc::clone(&self.top)).chain(subdirectory)
    }

    /// Runs an operation on an existing file, in the first directory that has it.
    pub(super) fn find<T>(
        &self,
        file: &str,
        operation: impl Fn(&Arc<Place<F>>) -> Result<T, FileError>,
    ) -> Result<T, FileError> {
        match operation(&self.top) {
            Err(error) if error.is_not_found() => match self.subdirectory(file) {
                Some(subdirectory) => operation(&subdirectory),
                None => Err(error),
            },
            result => result,
        }
    }

    /// Creates a file, and returns it with its directory.
    pub(super) fn create(&self, file: &str) -> Result<(F::File, Arc<Place<F>>), FileError> {
        self.check_presence()?;
        let create = |place: Arc<Place<F>>| Ok((place.create(file)?, place));
        if !self.is_split() {
            return create(Arc::clone(&self.top));
        }
        match self.subdirectory(file).map(create) {
            None => create(self.make_subdirectory(file)?),
            // Another process has removed the subdirectory.
            Some(Err(error)) if FileError::is_not_found(&error) => {
                create(self.make_subdirectory(file)?)
            }
            Some(created) => created,
        }
    }

    /// Makes a new name in `place` durable. A file of that name may have been removed from the top directory because it was corrupt. If a
    /// power cut brought it back, it would hide the new one.
    pub(super) fn sync_new_name(&self, place: &Place<F>) -> Result<(), FileError> {
        place.files.sync_dir()?;
        if self.is_split() {
            self.top.sync_removals()?;
        }
        Ok(())
    }

    /// Removes a file wherever it is. Continues after a failure, and returns the first error.
    pub(super) fn remove(&self, file: &str) -> Result<(), FileError> {
        let mut removed = Ok(());
        for place in self.places(file) {
            removed = removed.and(place.remove(file));
        }
        removed
    }

    /// Moves a sealed fragment from the top directory to its subdirectory. Its old name is removed only when the new one is durable.
    pub(super) fn move_down(&self, name: &FragmentName) -> Result<(), FileError> {
        let file = name.to_string();
        if !self.is_split() || self.top.files.open_to_read(&file).is_err() {
            return Ok(());
        }
        let subdirectory = match self.subdirectory(&file) {
            Some(subdirectory) => subdirectory,
            None => self.make_subdirectory(&file)?,
        };
        let path = format!("{}/{file}", subdirectory_of(&file));
        match subdirectory.link_from(&self.top.files, &file, &path) {
            Err(error) if error.kind != FileErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        subdirectory.files.sync_dir()?;
        self.top.remove(&file)
    }

    /// Lists the fragments of the keys whose directories another process has changed. A directory that cannot be read has none.
    ///
    /// It also lists some of the restored subdirectories. A stamp misses a file system repair, and a removal during this node's own change.
    pub(super) fn list_changed(&self) -> FragmentListing {
        let all = self.subdirectories_where(|_| true);
        let has_top_changed = self.top.has_changed();
        let mut files_left = limits::VERIFIED_FILES;
        let mut to_verify = BTreeSet::new();
        for (name, place) in &all {
            if files_left > 0 && place.restored_names() > 0 {
                files_left = files_left.saturating_sub(place.restored_names());
                to_verify.insert(name);
            }
        }
        let changed = all.iter().filter(|(name, place)| {
            has_top_changed || place.has_changed() || to_verify.contains(name)
        });
        let (subdirectories, places): (Vec<&String>, Vec<&Arc<Place<F>>>) = changed.unzip();
        let keys = match has_top_changed {
            true => vec![KeyHash(0)..=KeyHash(u128::MAX)],
            false => Vec::from_iter(subdirectories.iter().filter_map(|name| keys_of(name))),
        };
        if keys.is_empty() {
            return FragmentListing::default();
        }
        // Listing the top directory must not renew its stamp, unless all keys are covered.
        let in_top = if has_top_changed { self.top.list() } else { self.top.files.list() };
        let lists = std::iter::once(in_top).chain(places.into_iter().map(|place| place.list()));
        let files = lists.flat_map(Result::unwrap_or_default);
        let mut names = Vec::from_iter(files.filter_map(|file| FragmentName::parse(&file)));
        names.sort_unstable();
        FragmentListing { keys, names }
    }
}
