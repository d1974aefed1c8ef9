//! Snapshots of the catalog, beside the epoch file that names one of them by its hash.
//!
//! The epoch file itself holds the edits since that snapshot. So one atomic write saves an edit together with the vote that it ends, and
//! the cost of an edit does not grow with the catalog. A new snapshot is complete before an epoch file names it, and the old one is removed
//! only afterwards.
//!
//! Format: `KVORUMCATALOG`, a format byte, and the [`Catalog`].

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvorum_protocol::codec;

use crate::catalog::Catalog;
use crate::runtime::storage::directory;

/// The magic bytes and the format.
const HEADER: &[u8] = b"KVORUMCATALOG\x01";

/// The BLAKE3 hash of a snapshot's file.
pub(super) type Hash = [u8; 32];

/// What the names of an epoch file's snapshots begin with.
fn prefix(epoch_file: &Path) -> String {
    format!("{}-catalog-", epoch_file.file_name().unwrap_or_default().display())
}

fn path_of(epoch_file: &Path, hash: Hash) -> PathBuf {
    let digits = blake3::Hash::from_bytes(hash).to_hex();
    epoch_file.with_file_name(prefix(epoch_file) + &digits[..16])
}

/// Writes a snapshot durably.
pub(super) fn save(epoch_file: &Path, catalog: &Catalog) -> io::Result<Hash> {
    let content = [HEADER, &codec::encode(catalog)].concat();
    let hash = blake3::hash(&content).into();
    directory::replace(&path_of(epoch_file, hash), &content).map(|()| hash)
}

/// Reads a snapshot. `None` if it is missing or damaged.
pub(super) fn load(epoch_file: &Path, hash: Hash) -> io::Result<Option<Catalog>> {
    let content = match fs::read(path_of(epoch_file, hash)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => Bytes::from(read?),
    };
    let is_whole = blake3::hash(&content) == hash && content.starts_with(HEADER);
    Ok(is_whole.then(|| codec::decode(content.slice(HEADER.len()..)).ok()).flatten())
}

/// Removes all snapshots of an epoch file except `current`.
pub(super) fn remove_others(epoch_file: &Path, current: Option<Hash>) -> io::Result<()> {
    let (prefix, current) = (prefix(epoch_file), current.map(|hash| path_of(epoch_file, hash)));
    let parent = epoch_file.parent().filter(|parent| !parent.as_os_str().is_empty());
    for entry in fs::read_dir(parent.unwrap_or(Path::new(".")))? {
        let name = entry?.file_name();
        let path = epoch_file.with_file_name(&name);
        if name.to_string_lossy().starts_with(&prefix) && Some(&path) != current.as_ref() {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}
