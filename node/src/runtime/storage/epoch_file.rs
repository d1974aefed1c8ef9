//! The file `epoch`, which holds the engine's epoch state, including its Paxos promises.
//!
//! Format: `KVORUMEPOCH`, a format byte, the store's id (16 bytes), the engine's [`Kept`], and a BLAKE3 hash of all that. The file is
//! replaced atomically. It does not exist before the cluster's first change.
//!
//! A voter that has forgotten its promises must not vote under the same store id. If the file is damaged, or missing although the facts
//! file records one, the node therefore takes a random id and rebuilds, as after a lost disk.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::codec;

use crate::epoch::{Epoch, Kept};
use crate::runtime::error::RunError;

const MAGIC: &[u8; 11] = b"KVORUMEPOCH";
const FORMAT: u8 = 1;
/// The same encoding, for an epoch with machines. A release that would take them for zones refuses to start.
const FORMAT_WITH_MACHINES: u8 = 2;
/// The same encoding, for an epoch that allows `consensus` buckets. A release that would merge their records by dots refuses to start.
const FORMAT_WITH_CONSENSUS: u8 = 3;

/// The state of the epoch file at startup.
#[derive(Debug)]
pub(crate) enum Found {
    /// There has never been a file.
    Nothing,
    /// The file existed, but is missing or damaged.
    Lost,
    /// The file is intact.
    Kept {
        /// The id of the store at the time of writing.
        store: u128,
        kept: Box<Kept>,
    },
}

pub(crate) fn encode(store: u128, kept: &Kept) -> Vec<u8> {
    let format = match kept.epoch.consensus {
        Some(_) => FORMAT_WITH_CONSENSUS,
        None if kept.epoch.has_machines() => FORMAT_WITH_MACHINES,
        None => FORMAT,
    };
    let mut out = [&MAGIC[..], &[format], &store.to_be_bytes(), &codec::encode(kept)].concat();
    out.extend_from_slice(blake3::hash(&out).as_bytes());
    out
}

/// Reads the file. `has_been` says whether the facts file records one. A damaged file stays until the next write replaces it.
///
/// # Errors
/// [`RunError::File`] if the file cannot be read, or was written by a later release.
pub(crate) fn load(path: &Path, has_been: bool) -> Result<Found, RunError> {
    let trouble = match fs::read(path) {
        Ok(bytes) => match decode(&bytes).map_err(RunError::file(path))? {
            Some(found) => return Ok(found),
            None => "damaged",
        },
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(RunError::file(path)(error));
        }
        Err(_) if has_been => "missing",
        Err(_) => return Ok(Found::Nothing),
    };
    tracing::error!(
        path = %path.display(),
        "the epoch file is {trouble}: this node has lost its votes on layout changes. It recovers as after a lost disk: it fetches \
         the epoch from another member, votes under a new store id, and rebuilds its records"
    );
    Ok(Found::Lost)
}

/// `None` if the file is corrupt.
fn decode(bytes: &[u8]) -> io::Result<Option<Found>> {
    let whole = bytes.split_last_chunk().filter(|(content, sum)| blake3::hash(content) == **sum);
    let Some(content) = whole.and_then(|(content, _)| content.strip_prefix(MAGIC)) else {
        return Ok(None);
    };
    let known = (FORMAT..=FORMAT_WITH_CONSENSUS).find_map(|format| content.strip_prefix(&[format]));
    let read = known.and_then(|content| {
        let (store, kept) = content.split_first_chunk()?;
        let kept = Box::new(codec::decode(Bytes::copy_from_slice(kept)).ok()?);
        Some(Found::Kept { store: u128::from_be_bytes(*store), kept })
    });
    let later = "written by a later release: start the node with that one";
    read.map(Some).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, later))
}

impl Found {
    /// The saved epoch.
    pub(crate) fn epoch(&self) -> Option<&Arc<Epoch>> {
        match self {
            Found::Kept { kept, .. } => Some(&kept.epoch),
            Found::Nothing | Found::Lost => None,
        }
    }

    /// The engine's initial state for the store `in_use`. It starts from `epoch` unless there is saved state for that store.
    pub(crate) fn resume(self, in_use: u128, epoch: Arc<Epoch>) -> Kept {
        match self {
            Found::Nothing => Kept::new(in_use, epoch),
            Found::Kept { store, kept } if store == in_use => *kept,
            // A restored store may have voted before, so its own id is not safe either.
            Found::Kept { .. } | Found::Lost => {
                Kept { lacks: true, ..Kept::new(rand::random(), epoch) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use kvorum_ring::{Layout, LayoutInput, Member, NodeId, PartitionCount, ReplicationClass};

    use super::{Found, MAGIC, decode, encode, load};
    use crate::epoch::{Epoch, Kept};
    use crate::fuzz::{LAYOUT_MEMORY_BYTES, Target};

    fn kept() -> Kept {
        let member = Member { id: NodeId(1), zone: Default::default(), weight: Default::default() };
        let (partitions, classes) =
            (PartitionCount::new(1).unwrap(), vec![ReplicationClass::default()]);
        let input =
            LayoutInput { lineage: 0, version: 1, partitions, classes, members: vec![member] };
        let epoch = Epoch::first(Arc::new(Layout::plan(input, None).unwrap())).next();
        Kept { done: Some(1), ..Kept::new(5, Arc::new(epoch)) }
    }

    #[test]
    fn promises_hold_with_the_same_store_and_a_node_that_may_have_lost_any_gets_a_new_id() {
        let directory = tempfile::tempdir().unwrap();
        let (path, kept) = (directory.path().join("epoch"), kept());
        let resumed =
            |has_been, store| load(&path, has_been).unwrap().resume(store, kept.epoch.clone());
        let is_reset = |resumed: Kept| resumed.store > 8 && resumed.lacks && resumed.done.is_none();
        assert_eq!(resumed(false, 7), Kept::new(7, kept.epoch.clone()));
        assert!(is_reset(resumed(true, 7)));
        let file = encode(7, &kept);
        fs::write(&path, &file).unwrap();
        assert_eq!(resumed(true, 7), kept);
        assert!(is_reset(resumed(true, 8)));
        for at in 0..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            for damaged in [&flipped, &file[..at]] {
                fs::write(&path, damaged).unwrap();
                assert!(is_reset(resumed(false, 7)), "{at}");
            }
        }
    }

    #[test]
    fn a_file_of_format_1_is_read() {
        let digits: String = include_str!("epoch_file/format-1.txt").split_whitespace().collect();
        let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap();
        let file: Vec<u8> = (0..digits.len()).step_by(2).map(byte).collect();
        let Ok(Some(Found::Kept { store, kept })) = decode(&file) else { panic!("read") };
        assert_eq!((kept.store, kept.epoch.number, kept.epoch.gone.len()), (store, 7, 1));
        assert!(kept.is_done() && kept.epoch.is_resting());
    }

    #[test]
    fn a_file_of_a_later_release_is_not_taken_for_a_damaged_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("epoch");
        let mut file = [&MAGIC[..], &[4]].concat();
        file.extend_from_slice(blake3::hash(&file).as_bytes());
        fs::write(&path, file).unwrap();
        assert!(load(&path, true).unwrap_err().to_string().contains("later release"));
    }

    #[test]
    fn fuzz_epoch_files() {
        let file = encode(7, &kept());
        let seal = |body: &[u8]| [body, blake3::hash(body).as_bytes()].concat();
        let read = |bytes: &[u8]| match decode(bytes) {
            Ok(Some(Found::Kept { store, kept })) => Some((store, kept)),
            _ => None,
        };
        let body = &file[..file.len() - blake3::OUT_LEN];
        Target::new([body]).sealed(seal).memory(LAYOUT_MEMORY_BYTES).run(|input| {
            let (store, kept) = read(input)?;
            assert_eq!(read(&encode(store, &kept)), Some((store, kept)));
            Some(())
        });
    }
}
