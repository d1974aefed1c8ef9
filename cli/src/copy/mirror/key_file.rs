//! A list of keys in a temporary file, because a scan may find more than fit into memory.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::path::Path;

use kvorum_protocol::Key;

use crate::copy::mirror::state::{read_pair, write_pair};
use crate::copy::scan::Batch;

pub(super) struct KeyFile {
    file: BufWriter<File>,
    len: usize,
}

impl KeyFile {
    pub(super) fn in_directory(directory: &Path) -> io::Result<KeyFile> {
        Ok(KeyFile { file: BufWriter::new(tempfile::tempfile_in(directory)?), len: 0 })
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, key: Key) -> io::Result<()> {
        self.push_sized(key, 0)
    }

    pub(super) fn push_sized(&mut self, key: Key, value_bytes: u64) -> io::Result<()> {
        self.len += 1;
        write_pair(&mut self.file, &(key, [value_bytes.into(), 0]))
    }

    /// Reads all keys. No further one may be added afterwards.
    pub(super) fn batches(&mut self) -> io::Result<impl Iterator<Item = io::Result<Vec<Key>>>> {
        Ok(self.sized_batches()?.map(|batch| Ok(batch?.items)))
    }

    /// Like [`KeyFile::batches`], with the size of each batch's values.
    pub(super) fn sized_batches(
        &mut self,
    ) -> io::Result<impl Iterator<Item = io::Result<Batch<Key>>>> {
        self.file.flush()?;
        let mut input = BufReader::new(self.file.get_ref());
        input.rewind()?;
        let mut left = self.len;
        Ok(std::iter::from_fn(move || {
            let mut batch = Batch::new();
            while left > 0 && batch.has_room() {
                left -= 1;
                match read_pair(&mut input) {
                    Ok((key, [value_bytes, _])) => batch.push(key, value_bytes as u64),
                    Err(error) => return Some(Err(error)),
                }
            }
            (!batch.items.is_empty()).then_some(Ok(batch))
        }))
    }
}
