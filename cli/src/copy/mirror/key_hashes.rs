//! A file with eight bytes of each key's hash, for sets of keys that must outlast the process.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use kvorum_protocol::{ContentHash, Key};

use crate::terminal::failure::{Failure, Outcome};

pub(super) type KeyHash = [u8; 8];

pub(super) fn hash_of(key: &Key) -> KeyHash {
    *ContentHash::of_piece(key.as_bytes()).0.first_chunk().expect("a hash has 16 bytes")
}

/// Adds hashes to a file, and syncs it.
pub(super) fn append(path: &Path, hashes: &[KeyHash]) -> Outcome<()> {
    try_append(path, hashes).map_err(|error| Failure::file("write", path, &error))
}

fn try_append(path: &Path, hashes: &[KeyHash]) -> io::Result<()> {
    let mut file = File::options().append(true).create(true).mode(0o660).open(path)?;
    let length = file.metadata()?.len();
    // A full disk may have cut the last hash short.
    file.set_len(length - length % size_of::<KeyHash>() as u64)?;
    file.write_all(hashes.as_flattened())?;
    file.sync_data()?;
    if length == 0 {
        File::open(path.with_file_name("."))?.sync_all()?;
    }
    Ok(())
}

/// The hashes that follow the first `skipped` ones. A missing file has none.
pub(super) fn read(path: &Path, skipped: usize) -> io::Result<Vec<KeyHash>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        opened => opened?,
    };
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start((skipped * size_of::<KeyHash>()) as u64))?;
    file.read_to_end(&mut bytes)?;
    let (hashes, _) = bytes.as_chunks();
    Ok(hashes.to_vec())
}
