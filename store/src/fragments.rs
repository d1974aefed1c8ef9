//! Storage for the erasure-coded fragments of large values, one file per fragment.
//!
//! Each part of a large value is split into pieces, and each piece is encoded into fragments ([`kvorum_protocol::large`]). One file holds
//! the fragment with a given index for all pieces of a part. Fragments bypass the log, because compaction would rewrite them repeatedly and
//! the log takes up to twice its live size.
//!
//! File format 1:
//!
//! | section | bytes |
//! |---|---|
//! | head: the fragment's identity and the part's coding | 8 KiB |
//! | for each piece: its length and hash, and the checksum of each 64 KiB cell | 4 KiB |
//! | ... followed by the piece's fragment | depends on the coding |
//! | trailer: length and hash of the part, hashes of its pieces | 4 KiB |
//!
//! Each piece has a fixed offset, so pieces may arrive in any order. Checksums are keyed by key, part and index, and cover the offset, so
//! misplaced bytes are detected. Only the file name identifies the upload, so that a resumed upload can hard-link existing parts.
//!
//! **A fragment exists only once it is sealed.** It is written under a temporary name. Sealing appends the trailer, syncs the file, renames
//! it and syncs the directory. A final name therefore implies a complete fragment, and startup needs only the names.
//!
//! **Losing a fragment does not stop the node.** Unlike in the log, a failed write or sync affects only that fragment. It is removed and
//! reported, and can be reconstructed from other nodes.
//!
//! Any number of workers can run in parallel, but all writes and the seal of one part must go to the same worker.

mod directory;
mod format;
#[cfg(test)]
mod fuzzed;
mod place;
mod saved;
mod sealed;
mod unsealed;
mod worker;

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::limits::PIECE_BYTES;
use kvorum_protocol::message::UnverifiedRange;
use kvorum_protocol::{Actor, Coding, ContentHash, PartId, RecordKey, wire_struct};
use kvorum_ring::{KeyHash, PartitionId};

use crate::files::{FileError, FileErrorKind, FileOperation, Files, preallocate};
use crate::limits;

pub use directory::{FragmentDirectory, is_subdirectory, subdirectory_of};
pub use worker::FragmentWorker;

wire_struct! {
    /// Identifies a fragment of a part. Its text form is the file name.
    #[derive(Copy, PartialOrd, Ord, Hash)]
    pub struct FragmentName {
        /// The hash of the value's bucket and key.
        pub key: KeyHash,
        /// The upload that the part belongs to.
        pub upload: Actor,
        /// The part.
        pub part: PartId,
        /// The fragment's position among those of a piece, from 0.
        pub index: u8,
    }
}

impl fmt::Display for FragmentName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FragmentName { key, upload, part, index } = self;
        write!(formatter, "{:032x}-{upload}-{:016x}-{index:02x}", key.0, part.0)
    }
}

impl FragmentName {
    /// Parses a file's name; `None` for files that are not sealed fragments.
    pub fn parse(file: &str) -> Option<FragmentName> {
        let mut fields = file.split('-');
        let key = KeyHash(parse_hex(fields.next()?, 32)?);
        let upload = Actor(parse_hex(fields.next()?, 16)? as u64);
        let part = PartId(parse_hex(fields.next()?, 16)? as u64);
        let index = parse_hex(fields.next()?, 2)? as u8;
        fields.next().is_none().then_some(FragmentName { key, upload, part, index })
    }

    /// The name of its file until it is sealed.
    fn unsealed(&self) -> String {
        format!("{self}{UNSEALED}")
    }
}

/// Parses exactly this many lower-case hexadecimal digits, so that each fragment has only one file name.
fn parse_hex(text: &str, digits: usize) -> Option<u128> {
    // A start parses the names of all files. A table is several times faster than a branch for each random digit.
    const INVALID: u8 = 0xff;
    const VALUES: [u8; 256] = {
        let (mut values, mut value) = ([INVALID; 256], 0);
        while value < 16 {
            values[b"0123456789abcdef"[value] as usize] = value as u8;
            value += 1;
        }
        values
    };
    if text.len() != digits {
        return None;
    }
    text.bytes().try_fold(0, |number, digit| {
        let value = VALUES[usize::from(digit)];
        (value != INVALID).then(|| number << 4 | u128::from(value))
    })
}

/// The suffix of unsealed files.
const UNSEALED: &str = ".unsealed";

wire_struct! {
    /// A fragment's identity and the erasure coding of its part.
    pub struct FragmentHead {
        /// The key of the value's record on its owners.
        pub key: RecordKey,
        /// The upload that the part belongs to.
        pub upload: Actor,
        /// The part.
        pub part: PartId,
        /// The part's position in the value, from 0.
        pub number: u32,
        /// The partition whose nodes hold the part.
        pub partition: PartitionId,
        /// The part's erasure coding.
        pub coding: Coding,
        /// The fragment's position among those of a piece, from 0.
        pub index: u8,
    }
}

impl FragmentHead {
    /// The fragment's name.
    pub fn name(&self) -> FragmentName {
        let FragmentHead { upload, part, index, .. } = *self;
        FragmentName { key: self.key.key_hash(), upload, part, index }
    }

    /// Whether both heads describe the same fragment. The part's number may differ: a copy keeps the number under which the part was
    /// uploaded, a reconstruction uses its position in the value, and one may have to finish what the other has begun.
    pub(crate) fn is_same_fragment(&self, other: &FragmentHead) -> bool {
        let FragmentHead { key, upload, part, number: _, partition, coding, index } = self;
        (key, upload, part) == (&other.key, &other.upload, &other.part)
            && (partition, coding, index) == (&other.partition, &other.coding, &other.index)
    }
}

wire_struct! {
    /// A fragment that is whole and durable.
    pub struct SealedFragment {
        /// The fragment's identity and coding.
        pub head: FragmentHead,
        /// Bytes of the part.
        pub length: u32,
        /// The hash of the part.
        pub hash: ContentHash,
    }
}

/// A job for a [`FragmentWorker`].
#[derive(Clone, Debug)]
pub enum FragmentJob {
    /// Write the fragment of one piece, without guaranteeing durability. Pieces may come in any order, and duplicates are ignored.
    Write {
        /// The fragment's identity and coding, equal for all pieces.
        head: Arc<FragmentHead>,
        /// The piece's position in its part, from 0.
        piece: u32,
        /// Bytes of the piece.
        piece_length: u32,
        /// The hash of the piece.
        piece_hash: ContentHash,
        /// The fragment of the piece.
        bytes: Bytes,
        /// Discard the pieces that were written before, unless the fragment is sealed.
        starts_over: bool,
    },
    /// Make a fragment durable once all its pieces are written. This is idempotent.
    Seal {
        /// The fragment.
        name: FragmentName,
        /// Bytes of the part.
        length: u32,
    },
    /// Read a range of the fragment of one piece.
    Read {
        /// The fragment.
        name: FragmentName,
        /// The piece's position in its part, from 0.
        piece: u32,
        /// A multiple of [`CELL_BYTES`](kvorum_protocol::limits::CELL_BYTES).
        offset: u32,
        /// The range must end at a cell boundary or at the end of the piece's fragment.
        length: u32,
        /// The reader verifies the bytes against the piece's hash, so their checksums are not checked.
        unverified: bool,
    },
    /// Read the fragment of one piece, with the metadata that another worker needs to write it.
    Export {
        /// The fragment.
        name: FragmentName,
        /// The piece's position in its part, from 0.
        piece: u32,
    },
    /// Read the metadata of sealed fragments. If the directory is split, also move them to their subdirectory.
    Describe {
        /// The fragments.
        names: Vec<FragmentName>,
    },
    /// Hard-link sealed fragments into another upload of the same key. They take no extra space, and exist until both uploads remove them.
    Share {
        /// The fragments.
        names: Vec<FragmentName>,
        /// The other upload.
        upload: Actor,
    },
    /// Remove fragments, sealed or not; missing ones count as removed. A power cut may bring a sealed fragment back. A later write under
    /// the same name starts a new fragment.
    Remove {
        /// The fragments.
        names: Vec<FragmentName>,
    },
    /// Verify all checksums of one sealed fragment.
    Scrub {
        /// The fragment.
        name: FragmentName,
    },
    /// List the sealed fragments in the directories that another process has changed since their last listing.
    List,
}

/// The result of a [`FragmentJob`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FragmentDone {
    /// The piece is written, and lost if the power fails before the fragment is sealed.
    Written,
    /// The fragment is whole and durable.
    Sealed(SealedFragment),
    /// The bytes, with verified checksums.
    Read(Bytes),
    /// The bytes as the disk has returned them.
    ReadUnverified(UnverifiedRange),
    /// The verified fragment of a piece, with the fields of [`FragmentJob::Write`].
    Exported {
        /// The fragment's identity and coding.
        head: FragmentHead,
        /// The piece's position in its part, from 0.
        piece: u32,
        /// Bytes of the piece.
        piece_length: u32,
        /// The hash of the piece.
        piece_hash: ContentHash,
        /// The fragment of the piece.
        bytes: Bytes,
    },
    /// The metadata of each fragment.
    Described(Vec<(FragmentName, Result<SealedFragment, FragmentError>)>),
    /// The fragments' new names, which are durable.
    Shared(Vec<FragmentName>),
    /// The fragments are gone.
    Removed,
    /// The whole fragment is intact.
    Sound {
        /// Bytes that were read for it.
        bytes: u64,
    },
    /// The result of [`FragmentJob::List`].
    Listed(FragmentListing),
    /// The job failed.
    Failed(FragmentError),
}

/// The sealed fragments of some keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FragmentListing {
    /// The keys that were listed.
    pub keys: Vec<RangeInclusive<KeyHash>>,
    /// Their fragments, and possibly others, in ascending order.
    pub names: Vec<FragmentName>,
}

/// Why a [`FragmentJob`] was not done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FragmentError {
    /// The disk is out of space, quota or inodes, or its free space is reserved for the log. Nothing is left of the fragment that was being
    /// written; another node may take it.
    #[error("the disk has no room for fragments")]
    Full,
    /// There is no such fragment. It was never written, was removed, or was lost when something else failed: write it again.
    #[error("no such fragment")]
    Missing,
    /// Some pieces are missing. The written ones are kept: write the rest and seal again.
    #[error("pieces of the fragment are missing")]
    Incomplete,
    /// The file is corrupt, and no bytes were returned. Remove it and reconstruct it from other nodes' fragments.
    #[error("the fragment is damaged")]
    Damaged,
    /// The job contradicts the coding, or what was written before under this name. Nothing was changed, and repeating it will not help.
    #[error("the request does not match the fragment's coding or its stored pieces")]
    Mismatch,
    /// The disk failed. A fragment that was being written or sealed is given up: write it again, here or elsewhere. A sealed one may be
    /// readable later.
    #[error(transparent)]
    Disk(FileError),
}

impl From<FileError> for FragmentError {
    fn from(error: FileError) -> FragmentError {
        match error.kind {
            FileErrorKind::NoSpace => FragmentError::Full,
            // The directory is missing, not a fragment.
            FileErrorKind::NotFound if error.operation == FileOperation::Create => {
                FragmentError::Disk(error)
            }
            FileErrorKind::NotFound => FragmentError::Missing,
            FileErrorKind::AlreadyExists | FileErrorKind::Io(_) => FragmentError::Disk(error),
        }
    }
}

/// How fragments are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FragmentOptions {
    /// Free disk space reserved for the log, in bytes.
    pub kept_free_bytes: u64,
    /// Maximum unsynced bytes of a fragment.
    pub unsynced_bytes: u64,
    /// Unsealed fragments that a worker keeps open, at least 1.
    pub open_files: usize,
}

impl Default for FragmentOptions {
    fn default() -> FragmentOptions {
        FragmentOptions {
            kept_free_bytes: limits::KEPT_FOR_LOG_BYTES,
            unsynced_bytes: limits::UNSYNCED_FRAGMENT_BYTES,
            open_files: limits::OPEN_FRAGMENTS,
        }
    }
}

impl FragmentOptions {
    /// Reduces the log's reserve on a small disk.
    pub fn fit_to_disk(&mut self, disk_bytes: u64) {
        let share = disk_bytes / limits::KEPT_FOR_LOG_SHARE;
        let kept = share.max(limits::KEPT_FOR_LOG_BYTES_SMALL);
        self.kept_free_bytes = self.kept_free_bytes.min(kept);
    }

    /// Checks that a write of `bytes` leaves the log its reserve.
    fn check_room<F: Files>(&self, files: &F, bytes: u64) -> Result<(), FragmentError> {
        let has_room = files.free_bytes()? >= self.kept_free_bytes.saturating_add(bytes);
        if has_room { Ok(()) } else { Err(FragmentError::Full) }
    }
}

/// The file of [`probe_fragments`].
const PROBE: &str = "probe";

/// Tests whether the disk accepts fragments: writes a file as large as a piece, syncs it and removes it.
///
/// # Errors
/// The error that a fragment would get: `Full` or `Disk`.
pub fn probe_fragments<F: Files>(files: &F, options: FragmentOptions) -> Result<(), FragmentError> {
    // An earlier probe may have failed to remove its file.
    remove_probe(files)?;
    let file = files.create(PROBE)?;
    let written = options
        .check_room(files, PIECE_BYTES.into())
        .and_then(|()| Ok(preallocate(&file, PIECE_BYTES.into())?));
    written.and(remove_probe(files).map_err(FragmentError::from))
}

/// Removes the probe's file, which may be gone already.
fn remove_probe<F: Files>(files: &F) -> Result<(), FileError> {
    match files.remove(PROBE) {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// Lists one directory's sealed fragments in name order, and removes unsealed ones. [`FragmentDirectory::open`] does that for all.
///
/// # Errors
/// The I/O error. Nothing that was sealed is lost, and it can be called again.
pub fn open_fragments<F: Files>(files: &F) -> Result<Vec<FragmentName>, FileError> {
    let mut sealed = Vec::new();
    for file in files.list()? {
        match file.strip_suffix(UNSEALED) {
            Some(name) if FragmentName::parse(name).is_some() => files.remove(&file)?,
            // It is only wasted space, so a failure does not stop the start.
            _ if file == PROBE => drop(files.remove(&file)),
            _ => sealed.extend(FragmentName::parse(&file)),
        }
    }
    // A killed process may have left renames that are not durable yet.
    files.sync_dir()?;
    Ok(sealed)
}
