//! Resumable downloads: data goes to a temporary file beside the target, which it replaces once complete.

use std::fs::{self, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use kvorum_protocol::message::GetValue;
use kvorum_protocol::{ContentHash, Part};
use rustix::fs::OFlags;

use crate::terminal::files::{Target, beside, is_forbidden, metadata_if_present, replace};
use crate::terminal::signals::protect_overwrites;

/// An incomplete download.
pub(crate) struct Partial {
    file: File,
    written: u64,
    /// The target; `None` for a device or pipe, which is written directly.
    path: Option<PathBuf>,
    /// The temporary file; `None` if it has no name.
    part: Option<PathBuf>,
}

impl Partial {
    /// Opens `.NAME.part` beside the file. An existing file stays until the new one is complete, and keeps its owner and permissions.
    ///
    /// # Errors
    /// The file cannot be written, or another command is writing it.
    pub(crate) fn open(path: &Path) -> io::Result<Partial> {
        let path = match Target::of(path)? {
            Target::Stream(file) => {
                return Ok(Partial { file, written: 0, path: None, part: None });
            }
            Target::File(path) => path,
        };
        let (old, part) = (metadata_if_present(&path)?, beside(&path, "part"));
        let (file, part) = match lock(&part) {
            // The file is writable, but its directory is not.
            Err(error) if old.is_some() && is_forbidden(&error) => (tempfile::tempfile()?, None),
            locked => (locked?, Some(part)),
        };
        if old.is_some() {
            // The existing file may be private, so restrict the download until it inherits that file's permissions.
            file.set_permissions(Permissions::from_mode(0o600))?;
        }
        Ok(Partial { file, written: 0, path: Some(path), part })
    }

    /// Keeps the leading parts that match the value's hashes, and returns their length.
    ///
    /// # Errors
    /// The file cannot be read.
    pub(crate) fn keep(&mut self, value: &GetValue) -> io::Result<u64> {
        self.written = 0;
        if self.path.is_none() {
            return Ok(0);
        }
        for part in value.large.iter().flat_map(|manifest| &manifest.parts) {
            if !self.has(part)? {
                break;
            }
            self.written += u64::from(part.length);
        }
        self.file.set_len(self.written)?;
        Ok(self.written)
    }

    /// Whether the bytes at offset `written` match this part's hash.
    fn has(&self, part: &Part) -> io::Result<bool> {
        let mut hashes = Vec::new();
        let mut bytes = Vec::new();
        let mut at = self.written;
        if !part.coding.is_valid() || self.file.metadata()?.len() < at + u64::from(part.length) {
            return Ok(false);
        }
        for piece in 0..part.coding.pieces(part.length) {
            bytes.resize(part.coding.piece_length(part.length, piece) as usize, 0);
            self.file.read_exact_at(&mut bytes, at)?;
            hashes.push(ContentHash::of_piece(&bytes));
            at += bytes.len() as u64;
        }
        Ok(ContentHash::of_part(&hashes) == part.hash)
    }

    pub(crate) fn written(&self) -> u64 {
        self.written
    }

    /// Appends to the file.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self.path {
            Some(_) => self.file.write_all_at(bytes, self.written)?,
            None => io::Write::write_all(&mut self.file, bytes)?,
        }
        self.written += bytes.len() as u64;
        Ok(())
    }

    /// Moves the complete file to its target.
    pub(crate) fn end(mut self) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        protect_overwrites()?;
        let is_renamed = replace(&self.file, self.part.as_deref(), path)?;
        self.part.take().filter(|_| !is_renamed).map_or(Ok(()), fs::remove_file)
    }
}

/// Removes the temporary file if it is empty. Otherwise it is kept, so that the download can resume.
impl Drop for Partial {
    fn drop(&mut self) {
        if let Some(part) = &self.part
            && self.file.metadata().is_ok_and(|file| file.len() == 0)
        {
            let _ = fs::remove_file(part);
        }
    }
}

/// Opens or creates the temporary file and locks it. A symbolic link is refused, because the file's owner is changed at the end.
fn lock(part: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.custom_flags(OFlags::NOFOLLOW.bits() as i32);
    loop {
        let file = options.open(part)?;
        file.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => io::Error::other("another command is writing it"),
            TryLockError::Error(error) => error,
        })?;
        // Another command may have renamed the file just before it was locked here.
        let inode = file.metadata()?.ino();
        if fs::metadata(part).is_ok_and(|there| there.ino() == inode) {
            return Ok(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;
    use kvorum_protocol::message::GetValue;
    use kvorum_protocol::{Actor, Coding, ContentHash, Dot, Manifest, Part, PartId};
    use kvorum_ring::PartitionId;

    use super::Partial;

    /// A value of parts with one piece each.
    fn value(parts: &[&[u8]]) -> GetValue {
        let part = |bytes: &&[u8]| Part {
            id: PartId(1),
            partition: PartitionId(0),
            coding: Coding { data: 4, parity: 2, piece_bytes: 16 },
            length: bytes.len() as u32,
            hash: ContentHash::of_part(&[ContentHash::of_piece(bytes)]),
        };
        let large = Some(Manifest { parts: parts.iter().map(part).collect() });
        GetValue { large, ..GetValue::new(Dot::new(Actor(7), 2), Bytes::new()) }
    }

    #[test]
    fn an_interrupted_download_resumes_after_the_verified_parts() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("film");
        fs::write(&path, "old").expect("written");
        let mut partial = Partial::open(&path).expect("opened");
        assert!(Partial::open(&path).is_err(), "two would write a mixture");
        assert_eq!(partial.keep(&value(&[b"abcd"])).expect("read"), 0);
        partial.write(b"abcdefg").expect("written");
        drop(partial);

        let mut partial = Partial::open(&path).expect("opened");
        assert_eq!(partial.keep(&value(&[b"abcd", b"xfg"])).expect("read"), 4);
        partial.write(b"xfg").expect("written");
        drop(partial);
        let mut partial = Partial::open(&path).expect("opened");
        assert_eq!(partial.keep(&value(&[b"abcd", b"xfg", b"h"])).expect("read"), 7);
        assert_eq!(partial.keep(&value(&[b"abcd", b"y"])).expect("read"), 4);
        assert_eq!(fs::read(&path).expect("there"), b"old", "until the new one is whole");
        partial.write(b"y").expect("written");
        partial.end().expect("moved");
        assert_eq!(fs::read(&path).expect("there"), b"abcdy");
        assert_eq!(fs::read_dir(directory.path()).expect("readable").count(), 1);
    }

    #[test]
    fn a_part_with_an_invalid_coding_is_not_kept() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut partial = Partial::open(&directory.path().join("film")).expect("opened");
        for piece_bytes in [0, u32::MAX] {
            partial.write(b"abcd").expect("written");
            let mut value = value(&[b"abcd"]);
            value.large.as_mut().expect("large").parts[0].coding.piece_bytes = piece_bytes;
            assert_eq!(partial.keep(&value).expect("read"), 0);
        }
    }
}
