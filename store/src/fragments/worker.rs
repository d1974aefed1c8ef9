//! The worker that writes, seals, reads and removes fragment files.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::message::UnverifiedRange;
use kvorum_protocol::{Actor, Coding};

use super::format::is_storable;
use super::sealed::Sealed;
use super::unsealed::{Piece, Unsealed};
use super::{
    FragmentDirectory, FragmentDone, FragmentError, FragmentHead, FragmentJob, FragmentName,
    FragmentOptions, SealedFragment,
};
use crate::files::{FileError, FileErrorKind, Files};
use crate::limits;

/// Writes, reads and checks fragments, one job at a time.
pub struct FragmentWorker<F: Files> {
    directory: Arc<FragmentDirectory<F>>,
    options: FragmentOptions,
    /// An LRU cache of open unsealed fragments. Others are reopened on demand.
    open: BTreeMap<FragmentName, Unsealed<F>>,
    /// Counts accesses to `open`, to order them for eviction.
    used: u64,
    /// Failed files that could not be removed. They block all writes, because their next sync would succeed without saving anything.
    failed_files: Vec<String>,
    syncs_at_once: bool,
}

impl<F: Files> FragmentWorker<F> {
    /// A worker on a directory without subdirectories, which [`open_fragments`](super::open_fragments) has tidied up.
    pub fn new(files: Arc<F>, options: FragmentOptions) -> FragmentWorker<F> {
        FragmentWorker::sharing(Arc::new(FragmentDirectory::flat(files)), options)
    }

    /// One of the workers of a directory.
    pub fn sharing(
        directory: Arc<FragmentDirectory<F>>,
        options: FragmentOptions,
    ) -> FragmentWorker<F> {
        let (open, failed_files) = (BTreeMap::new(), Vec::new());
        FragmentWorker { directory, options, open, used: 0, failed_files, syncs_at_once: false }
    }

    /// Sets whether each piece is synced immediately. That is slower, but log syncs never queue behind megabytes of fragments.
    pub fn sync_at_once(&mut self, at_once: bool) {
        self.syncs_at_once = at_once;
    }

    /// Runs one job.
    pub fn run(&mut self, job: FragmentJob) -> FragmentDone {
        let done = match job {
            FragmentJob::Write { head, piece, piece_length, piece_hash, bytes, starts_over } => {
                let piece = Piece { number: piece, length: piece_length, hash: piece_hash };
                self.write(&head, (piece, &bytes), starts_over).map(|()| FragmentDone::Written)
            }
            FragmentJob::Seal { name, length } => {
                self.seal(&name, length).map(FragmentDone::Sealed)
            }
            FragmentJob::Read { name, piece, offset, length, unverified: false } => {
                let read = |sealed: Sealed<F>| sealed.read(piece, offset, length);
                self.of_sealed(&name, read).map(FragmentDone::Read)
            }
            FragmentJob::Read { name, piece, offset, length, unverified: true } => {
                let read = |sealed: Sealed<F>| {
                    let bytes = sealed.read_unverified(piece, offset, length)?;
                    Ok(UnverifiedRange { piece_hashes: sealed.pieces, bytes })
                };
                self.of_sealed(&name, read).map(FragmentDone::ReadUnverified)
            }
            FragmentJob::Export { name, piece } => {
                self.of_sealed(&name, |sealed| sealed.export(piece))
            }
            FragmentJob::Describe { names } => {
                let describe = |name| (name, self.describe(&name));
                Ok(FragmentDone::Described(names.into_iter().map(describe).collect()))
            }
            FragmentJob::Share { names, upload } => {
                self.share(&names, upload).map(FragmentDone::Shared)
            }
            FragmentJob::Remove { names } => self.remove(&names).map(|()| FragmentDone::Removed),
            FragmentJob::Scrub { name } => {
                let scrubbed = self.of_sealed(&name, |sealed| sealed.scrub());
                scrubbed.map(|bytes| FragmentDone::Sound { bytes })
            }
            FragmentJob::List => Ok(FragmentDone::Listed(self.directory.list_changed())),
        };
        done.unwrap_or_else(FragmentDone::Failed)
    }

    fn describe(&self, name: &FragmentName) -> Result<SealedFragment, FragmentError> {
        let fragment = self.of_sealed(name, |sealed| Ok(sealed.fragment))?;
        // After a failure the file stays where it is, and the next description tries again.
        let _ = self.directory.move_down(name);
        Ok(fragment)
    }

    /// Reads from a sealed fragment. Corrupt fragments are discarded, so a bad read is retried first.
    fn of_sealed<T>(
        &self,
        name: &FragmentName,
        read: impl Fn(Sealed<F>) -> Result<T, FragmentError>,
    ) -> Result<T, FragmentError> {
        let read = || read(Sealed::open(&self.directory, name)?);
        let retried = read().or_else(|first| {
            read().map_err(|second| if second == FragmentError::Damaged { first } else { second })
        });
        retried.map_err(|error| match error {
            FragmentError::Missing => self.directory_error().map_or(error, FragmentError::Disk),
            error => error,
        })
    }

    /// The error for a missing or unmounted directory. It may return with all its files, so they count as unreadable and not as missing.
    fn directory_error(&self) -> Option<FileError> {
        self.directory
            .top
            .files
            .free_bytes()
            .err()
            .filter(|error| error.kind == FileErrorKind::NotFound)
            .or_else(|| self.directory.check_presence().err())
    }

    fn write(
        &mut self,
        head: &Arc<FragmentHead>,
        (piece, bytes): (Piece, &Bytes),
        starts_over: bool,
    ) -> Result<(), FragmentError> {
        if !is_storable(head) || !piece.fits(&head.coding, bytes) {
            return Err(FragmentError::Mismatch);
        }
        if starts_over && !matches!(self.unsealed(&head.name()), Ok(None)) {
            self.lose(&head.name());
        }
        self.remove_spoilt()?;
        let written = self.write_piece(head, piece, bytes);
        if written.is_err_and(is_fatal) {
            self.lose(&head.name());
        }
        written
    }

    fn write_piece(
        &mut self,
        head: &Arc<FragmentHead>,
        piece: Piece,
        bytes: &Bytes,
    ) -> Result<(), FragmentError> {
        let (name, options) = (head.name(), self.options);
        let files = Arc::clone(&self.directory.top.files);
        let unsynced_bytes = if self.syncs_at_once { 0 } else { options.unsynced_bytes };
        if self.unsealed(&name)?.is_none() {
            let Piece { number, length, hash } = piece;
            match self.of_sealed(&name, |sealed| Ok(sealed.has(number, length, hash))) {
                // A duplicate of a piece that is already written.
                Ok(true) => return Ok(()),
                Ok(false) => return Err(FragmentError::Mismatch),
                Err(FragmentError::Missing) => {}
                Err(error) => return Err(error),
            }
            self.keep_open(Unsealed::create(&self.directory, Arc::clone(head))?);
        }
        let unsealed = self.unsealed(&name)?.ok_or(FragmentError::Missing)?;
        if !unsealed.head.is_same_fragment(head) {
            return Err(FragmentError::Mismatch);
        }
        if unsealed.has(piece)? {
            return Ok(());
        }
        options.check_room(&*files, bytes.len() as u64)?;
        Ok(unsealed.write(piece, bytes, unsynced_bytes)?)
    }

    fn seal(&mut self, name: &FragmentName, length: u32) -> Result<SealedFragment, FragmentError> {
        self.remove_spoilt()?;
        let directory = Arc::clone(&self.directory);
        let Some(unsealed) = self.unsealed(name)? else {
            let sealed = self.of_sealed(name, |sealed| Ok(sealed.fragment))?;
            return if sealed.length == length { Ok(sealed) } else { Err(FragmentError::Mismatch) };
        };
        let sealed = unsealed.seal(length).and_then(|sealed| {
            unsealed.place.rename(&name.unsealed(), &name.to_string())?;
            directory.sync_new_name(&unsealed.place)?;
            Ok(sealed)
        });
        match &sealed {
            Ok(_) => drop(self.open.remove(name)),
            Err(error) if is_fatal(*error) => {
                self.lose(name);
                self.remove_or_spoil(name.to_string());
            }
            Err(_) => {}
        }
        sealed
    }

    /// The fragment of this name that is being written, if there is one.
    fn unsealed(&mut self, name: &FragmentName) -> Result<Option<&mut Unsealed<F>>, FragmentError> {
        if !self.open.contains_key(name)
            && let Some(unsealed) = Unsealed::open(&self.directory, name)?
        {
            self.keep_open(unsealed);
        }
        let Some(unsealed) = self.open.get_mut(name) else { return Ok(None) };
        self.used += 1;
        unsealed.used = self.used;
        Ok(Some(unsealed))
    }

    /// Closes the least recently used file if too many are open. Syncs it first, because write errors are reported only to open
    /// descriptors.
    fn keep_open(&mut self, unsealed: Unsealed<F>) {
        while self.open.len() >= self.options.open_files.max(1) {
            let oldest = self.open.iter().min_by_key(|(_, unsealed)| unsealed.used);
            let Some(name) = oldest.map(|(name, _)| *name) else { break };
            let closed = self.open.remove(&name);
            if closed.is_some_and(|mut unsealed| unsealed.sync().is_err()) {
                self.lose(&name);
            }
        }
        self.open.insert(unsealed.head.name(), unsealed);
    }

    /// Gives up a fragment that is being written.
    fn lose(&mut self, name: &FragmentName) {
        self.open.remove(name);
        self.remove_or_spoil(name.unsealed());
    }

    fn remove_or_spoil(&mut self, file: String) {
        if self.directory.remove(&file).is_err() {
            self.failed_files.push(file);
        }
    }

    fn remove_spoilt(&mut self) -> Result<(), FileError> {
        while let Some(file) = self.failed_files.last() {
            self.directory.remove(file)?;
            self.failed_files.pop();
        }
        Ok(())
    }

    /// Hard-links fragments into `upload`. On failure it removes the new links, because the holder would never learn of them.
    fn share(
        &self,
        names: &[FragmentName],
        upload: Actor,
    ) -> Result<Vec<FragmentName>, FragmentError> {
        let (mut shared, mut made) = (Vec::new(), Vec::new());
        let linked = names.iter().try_for_each(|name| {
            let other = FragmentName { upload, ..*name };
            let (from, to) = (name.to_string(), other.to_string());
            match self.directory.find(&from, |place| place.link(&from, &to)) {
                Ok(()) => made.push(other),
                Err(error) if error.kind == FileErrorKind::AlreadyExists => {}
                Err(error) if error.is_not_found() => return Ok(()),
                Err(error) => return Err(error),
            }
            shared.push(other);
            Ok(())
        });
        if let Err(error) = linked.and_then(|()| self.sync_names(names)) {
            // A link that cannot be removed names a complete fragment, which the next startup finds.
            for link in made {
                let _ = self.directory.remove(&link.to_string());
            }
            return Err(error.into());
        }
        Ok(shared)
    }

    /// Syncs the directories that may have these fragments.
    fn sync_names(&self, names: &[FragmentName]) -> Result<(), FileError> {
        for same_key in names.chunk_by(|left, right| left.key == right.key) {
            for place in self.directory.places(&same_key[0].to_string()) {
                place.files.sync_dir()?;
            }
        }
        Ok(())
    }

    /// Continues after a failure, and returns the first error.
    fn remove(&mut self, names: &[FragmentName]) -> Result<(), FragmentError> {
        let mut removed = Ok(());
        for name in names {
            self.open.remove(name);
            for file in [name.to_string(), name.unsealed()] {
                removed = removed.and(self.directory.remove(&file));
            }
        }
        Ok(removed?)
    }
}

impl Piece {
    /// Whether the piece and the length of its fragment `bytes` are valid for the coding.
    fn fits(&self, coding: &Coding, bytes: &Bytes) -> bool {
        self.number < limits::FRAGMENT_PIECES
            && (1..=coding.piece_bytes).contains(&self.length)
            && coding.fragment_length(self.length) as usize == bytes.len()
    }
}

/// Whether the error loses the fragment being written. Other errors concern the caller or another fragment.
fn is_fatal(error: FragmentError) -> bool {
    matches!(error, FragmentError::Full | FragmentError::Disk(_))
}
