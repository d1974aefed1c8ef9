//! A list of keys in a temporary file, because a scan may find more than fit into memory.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek, Write};
use std::path::Path;

use kvorum_protocol::Key;

use crate::copy::mirror::state::{read_pair, write_pair};
use crate::copy::scan::BATCH_KEYS;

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
        self.len += 1;
        write_pair(&mut self.file, &(key, [0; 2]))
    }

    /// Reads all keys. No further one may be added afterwards.
    pub(super) fn batches(&mut self) -> io::Result<impl Iterator<Item = io::Result<Vec<Key>>>> {
        self.file.flush()?;
        let mut input = BufReader::new(self.file.get_ref());
        input.rewind()?;
        let len = self.len;
        Ok((0..len).step_by(BATCH_KEYS).map(move |first| {
            (first..len.min(first + BATCH_KEYS)).map(|_| Ok(read_pair(&mut input)?.0)).collect()
        }))
    }
}
