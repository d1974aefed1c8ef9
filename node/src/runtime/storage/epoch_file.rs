//! The file `epoch`, which holds the engine's epoch state, including its Paxos promises.
//!
//! Format: `KVORUMEPOCH`, a format byte, the store's id (16 bytes), the engine's [`Kept`], and a BLAKE3 hash of all that. The file is
//! replaced atomically. It does not exist before the cluster's first vote. In format 4 the catalog is taken out of [`Kept`]: the file names
//! a snapshot (`catalog_file.rs`), and lists the edits since then.
//!
//! The file counts as [lost](EpochFileState::Lost) if it or its snapshot is damaged, or if it is missing although the facts file records one.
//!
//! Records are useless without their catalog and their layout. A node therefore keeps a second copy beside its log if it is the sole voter,
//! if the log may outlive its directory, or if the settings no longer give the layout. Every log also gets a marker, so that no new catalog
//! silently takes the place of a lost one.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::codec;

use crate::catalog::{Position, Update};
use crate::epoch::{CatalogPhase, EpochFileState, Kept};
use crate::runtime::error::RunError;
use crate::runtime::storage::{catalog_file, directory};

const SPARE_FILE: &str = "epoch-copy";
const MARKER_FILE: &str = "HAD_CATALOG";
const MARKER_TEXT: &[u8] =
    b"The records of this log belong to the buckets in the node's file `epoch` or `facts`.\n";
const MAGIC: &[u8; 11] = b"KVORUMEPOCH";
const FORMAT: u8 = 1;
/// The same encoding, for an epoch with machines. A release that would take them for zones refuses to start.
const FORMAT_WITH_MACHINES: u8 = 2;
/// The same encoding, for an epoch that allows `consensus` buckets. A release that would merge their records by dots refuses to start.
const FORMAT_WITH_CONSENSUS: u8 = 3;
/// A [`Content`], from the first accepted step towards the catalog. A release that would ignore the catalog refuses to start.
const FORMAT_WITH_CATALOG: u8 = 4;

kvorum_protocol::wire_struct! {
    /// What the file holds.
    struct Content {
        /// The state without its catalog.
        kept: Kept,
        /// The catalog's snapshot, and the edits since then.
        catalog: Option<(catalog_file::Hash, Update)>,
    }
}

fn encode(store: u128, content: &Content) -> Vec<u8> {
    let Kept { epoch, vote, .. } = &content.kept;
    let accepted = vote.accepted.as_ref().and_then(|accepted| accepted.epoch.as_ref());
    let mut epochs = accepted.into_iter().chain([epoch]);
    let (format, body) = if epochs.any(|epoch| epoch.catalog != CatalogPhase::Absent) {
        (FORMAT_WITH_CATALOG, codec::encode(content))
    } else if epoch.consensus.is_some() {
        (FORMAT_WITH_CONSENSUS, codec::encode(&content.kept))
    } else if epoch.has_machines() {
        (FORMAT_WITH_MACHINES, codec::encode(&content.kept))
    } else {
        (FORMAT, codec::encode(&content.kept))
    };
    let mut out = [&MAGIC[..], &[format], &store.to_be_bytes(), &body].concat();
    out.extend_from_slice(blake3::hash(&out).as_bytes());
    out
}

/// Writes the epoch state of one store.
pub(crate) struct EpochFile {
    store: u128,
    main: Writer,
    /// The second copy, beside the log.
    spare: Writer,
    /// The log is outside the node's directory, or on another file system.
    is_log_apart: bool,
    log: PathBuf,
}

impl EpochFile {
    /// `log` is the directory of the store's log.
    pub(crate) fn new(path: PathBuf, log: &Path, store: u128) -> EpochFile {
        let spare = Writer { path: log.join(SPARE_FILE), snapshot: None };
        let is_log_apart = !path.parent().is_some_and(|directory| contains(directory, log));
        let main = Writer { path, snapshot: None };
        EpochFile { store, main, spare, is_log_apart, log: log.to_owned() }
    }

    /// Replaces the state durably. The second copy goes first, so it is never older than what the node has acted on.
    pub(crate) fn save(&mut self, kept: &Kept) -> io::Result<()> {
        let has_changed_layout = kept.epoch.since > 0;
        let is_sole_voter = kept.epoch.voters().len() == 1;
        if kept.catalog.is_some() && (self.is_log_apart || is_sole_voter || has_changed_layout) {
            self.spare.save(self.store, kept)?;
        } else if self.spare.path.exists() {
            fs::remove_file(&self.spare.path)?;
            self.spare.snapshot = None;
            catalog_file::remove_others(&self.spare.path, None)?;
        }
        self.main.save(self.store, kept)?;
        if kept.catalog.is_some() {
            mark_log(&self.log)?;
        }
        Ok(())
    }
}

/// Whether `log` is known to be inside `directory`, and on its file system.
fn contains(directory: &Path, log: &Path) -> bool {
    let locate = |path: &Path| Some((path.canonicalize().ok()?, path.metadata().ok()?.dev()));
    match (locate(directory), locate(log)) {
        (Some((outer, outer_device)), Some((inner, inner_device))) => {
            inner.starts_with(outer) && inner_device == outer_device
        }
        _ => false,
    }
}

/// Marks a log directory whose records belong to the buckets of a catalog, or of an unfinished upgrade.
pub(crate) fn mark_log(log: &Path) -> io::Result<()> {
    if has_had_catalog(log) {
        return Ok(());
    }
    directory::replace(&log.join(MARKER_FILE), MARKER_TEXT)
}

/// Whether a log directory is [marked](mark_log).
pub(crate) fn has_had_catalog(log: &Path) -> bool {
    log.join(MARKER_FILE).exists()
}

/// Writes one copy of the state.
struct Writer {
    path: PathBuf,
    /// The snapshot that this process has written last.
    snapshot: Option<(Position, catalog_file::Hash)>,
}

impl Writer {
    fn save(&mut self, store: u128, kept: &Kept) -> io::Result<()> {
        let mut content = Content { kept: Kept { catalog: None, ..kept.clone() }, catalog: None };
        let mut written = None;
        if let Some(catalog) = &kept.catalog {
            let since = self.snapshot.map(|(position, hash)| (hash, catalog.update_from(position)));
            content.catalog = since.filter(|(_, update)| matches!(update, Update::Edits { .. }));
            if content.catalog.is_none() {
                let hash = catalog_file::save(&self.path, catalog)?;
                content.catalog = Some((hash, catalog.update_from(catalog.position)));
                written = Some((catalog.position, hash));
            }
        }
        directory::replace(&self.path, &encode(store, &content))?;
        if let Some((_, hash)) = written {
            self.snapshot = written;
            catalog_file::remove_others(&self.path, Some(hash))?;
        }
        Ok(())
    }
}

/// Reads the file. `has_been` says whether there may have been one. A damaged file stays until the next write replaces it.
///
/// # Errors
/// [`RunError::File`] if the file cannot be read, or was written by a later release.
pub(crate) fn load(path: &Path, log: &Path, has_been: bool) -> Result<EpochFileState, RunError> {
    let (trouble, is_lost) = match load_copy(path).map_err(RunError::file(path))? {
        EpochFileState::Nothing => ("missing", has_been),
        EpochFileState::Lost => ("damaged", true),
        found @ EpochFileState::Kept { .. } => return Ok(found),
    };
    let spare = log.join(SPARE_FILE);
    // An unreadable log directory is reported, or set aside, when the store opens.
    if let Ok(found @ EpochFileState::Kept { .. }) = load_copy(&spare) {
        tracing::warn!(path = %path.display(), "the epoch file is {trouble}: using its second copy");
        return Ok(found);
    }
    if !is_lost {
        return Ok(EpochFileState::Nothing);
    }
    tracing::error!(
        path = %path.display(),
        "the epoch file is {trouble}: this node has lost its votes and its catalog. It recovers as after a lost disk: it fetches \
         the epoch and the catalog from another member, votes under a new store id, and rebuilds its records"
    );
    Ok(EpochFileState::Lost)
}

fn load_copy(path: &Path) -> io::Result<EpochFileState> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(EpochFileState::Nothing);
        }
        read => read?,
    };
    let Some((store, Content { mut kept, catalog })) = decode(&bytes)? else {
        return Ok(EpochFileState::Lost);
    };
    if let Some((hash, edits)) = catalog {
        let snapshot = catalog_file::load(path, hash)?.map(Arc::new);
        let Some(catalog) = edits.applied_to(snapshot.as_ref()) else {
            return Ok(EpochFileState::Lost);
        };
        kept.catalog = Some(catalog);
    }
    Ok(EpochFileState::Kept { store, kept: Box::new(kept) })
}

/// The store id and the content. `None` if the file is corrupt.
fn decode(bytes: &[u8]) -> io::Result<Option<(u128, Content)>> {
    let whole = bytes.split_last_chunk().filter(|(content, sum)| blake3::hash(content) == **sum);
    let Some(content) = whole.and_then(|(content, _)| content.strip_prefix(MAGIC)) else {
        return Ok(None);
    };
    let read = content.split_first().and_then(|(format, content)| {
        let (store, body) = content.split_first_chunk()?;
        let body = Bytes::copy_from_slice(body);
        let content = match *format {
            FORMAT..=FORMAT_WITH_CONSENSUS => {
                Content { kept: codec::decode(body).ok()?, catalog: None }
            }
            FORMAT_WITH_CATALOG => codec::decode(body).ok()?,
            _ => return None,
        };
        Some((u128::from_be_bytes(*store), content))
    });
    let later = "written by a later release: start the node with that one";
    read.map(Some).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, later))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Arc;

    use kvorum_ring::{Layout, LayoutInput, Member, NodeId, PartitionCount, ReplicationClass};

    use super::{Content, EpochFile, EpochFileState, MAGIC, decode, load};
    use crate::catalog::{Catalog, Change, Edit, Update};
    use crate::epoch::{CatalogPhase, Epoch, Kept, StoreIds};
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

    fn encode(store: u128, kept: &Kept) -> Vec<u8> {
        super::encode(store, &Content { kept: kept.clone(), catalog: None })
    }

    /// The state of a sole voter after this many edits.
    fn edited(mut kept: Kept, edits: u64) -> Kept {
        Arc::make_mut(&mut kept.epoch).catalog = CatalogPhase::Active;
        for _ in 0..edits {
            let held = kept.catalog.get_or_insert_with(|| Arc::new(Catalog::new(7, 1)));
            let after = held.position.revision;
            let (name, settings) = (format!("b{after}").parse().unwrap(), Default::default());
            let changes = vec![Change::SetBucket { name, settings }];
            let edits = vec![Arc::new(Edit { revision: after + 1, proposer: 1, changes })];
            kept.catalog = Update::Edits { after, edits }.applied_to(Some(held));
        }
        kept
    }

    fn loaded(path: &std::path::Path) -> Option<Kept> {
        match load(path, path.parent().unwrap(), true).unwrap() {
            EpochFileState::Kept { kept, .. } => Some(*kept),
            _ => None,
        }
    }

    #[test]
    fn edits_are_saved_without_rewriting_the_catalog_and_old_snapshots_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("epoch");
        let (mut file, mut kept) = (EpochFile::new(path.clone(), directory.path(), 7), kept());
        let mut snapshots = std::collections::BTreeSet::new();
        for _ in 0..8 {
            kept = edited(kept, 50);
            file.save(&kept).unwrap();
            assert_eq!(loaded(&path).as_ref(), Some(&kept));
            assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 5);
            snapshots.insert(file.main.snapshot.unwrap().1);
        }
        assert_eq!(snapshots.len(), 3);
    }

    #[test]
    fn a_sole_voter_keeps_its_catalog_when_any_one_file_is_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let (path, kept) = (directory.path().join("epoch"), edited(kept(), 3));
        EpochFile::new(path.clone(), directory.path(), 7).save(&kept).unwrap();
        let files: Vec<_> =
            fs::read_dir(directory.path()).unwrap().map(|it| it.unwrap().path()).collect();
        for file in &files {
            let whole = fs::read(file).unwrap();
            fs::write(file, &whole[1..]).unwrap();
            assert_eq!(loaded(&path).as_ref(), Some(&kept), "{file:?}");
            fs::write(file, whole).unwrap();
        }
        for snapshot in files.iter().filter(|file| file.to_str().unwrap().contains("-catalog-")) {
            fs::remove_file(snapshot).unwrap();
        }
        assert_eq!(loaded(&path), None);
    }

    #[test]
    fn a_log_that_outlives_its_directory_has_the_catalog_or_shows_that_it_is_lost() {
        let mut kept = edited(kept(), 3);
        let members = [1, 2].map(|id| Member::new(NodeId(id))).into();
        let (partitions, classes) =
            (PartitionCount::new(1).unwrap(), vec![ReplicationClass::default()]);
        let input = LayoutInput { lineage: 0, version: 1, partitions, classes, members };
        Arc::make_mut(&mut kept.epoch).layout = Arc::new(Layout::plan(input, None).unwrap());
        for (log, is_apart) in [("node/log", false), ("node/../log", true)] {
            let root = tempfile::tempdir().unwrap();
            let (path, log) = (root.path().join("node/epoch"), root.path().join(log));
            fs::create_dir(root.path().join("node")).unwrap();
            fs::create_dir(&log).unwrap();
            EpochFile::new(path.clone(), &log, 7).save(&kept).unwrap();
            fs::remove_file(&path).unwrap();
            match load(&path, &log, super::has_had_catalog(&log)).unwrap() {
                EpochFileState::Kept { kept: found, .. } => assert!(is_apart && *found == kept),
                found => assert!(!is_apart && matches!(found, EpochFileState::Lost), "{found:?}"),
            }
        }
    }

    #[test]
    fn promises_hold_with_the_same_store_and_a_node_that_may_have_lost_any_gets_a_new_id() {
        let directory = tempfile::tempdir().unwrap();
        let (path, kept) = (directory.path().join("epoch"), kept());
        let resumed = |has_been, store| {
            let found = load(&path, directory.path(), has_been).unwrap();
            found.resume(StoreIds { in_use: store, unused: 9 }, kept.epoch.clone(), None, None)
        };
        let is_reset =
            |resumed: Kept| resumed.store == 9 && resumed.lacks && resumed.done.is_none();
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
        let Ok(Some((store, Content { kept, .. }))) = decode(&file) else { panic!("read") };
        assert_eq!((kept.store, kept.epoch.number, kept.epoch.gone.len()), (store, 7, 1));
        assert!(kept.is_done() && kept.epoch.is_resting());
    }

    #[test]
    fn a_file_of_a_later_release_is_not_taken_for_a_damaged_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("epoch");
        let mut file = [&MAGIC[..], &[5]].concat();
        file.extend_from_slice(blake3::hash(&file).as_bytes());
        fs::write(&path, file).unwrap();
        assert!(
            load(&path, directory.path(), true).unwrap_err().to_string().contains("later release")
        );
    }

    #[test]
    fn fuzz_epoch_files() {
        let edited = edited(kept(), 2);
        let catalog = edited.catalog.as_ref().unwrap();
        let edits =
            catalog.update_from(crate::catalog::Position { revision: 1, ..catalog.position });
        let with_catalog = Content { kept: edited.clone(), catalog: Some(([1; 32], edits)) };
        let files = [encode(7, &kept()), super::encode(7, &with_catalog)];
        let seal = |body: &[u8]| [body, blake3::hash(body).as_bytes()].concat();
        let bodies = files.iter().map(|file| &file[..file.len() - blake3::OUT_LEN]);
        Target::new(bodies).sealed(seal).memory(LAYOUT_MEMORY_BYTES).run(|input| {
            let (store, content) = decode(input).ok()??;
            let (again_store, again) = decode(&super::encode(store, &content)).unwrap().unwrap();
            assert_eq!((again_store, again.kept), (store, content.kept));
            Some(())
        });
    }
}
