//! The saved placements of large values: one file for each slice, in a directory beside the fragments.
//!
//! They only spare a restart its visits, and the bulk machine validates them. So nothing is synced, and no error stops the node.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::{self, JoinHandle};

use bytes::Bytes;

use crate::runtime::limits;

/// The subdirectory of the log's directory.
pub(crate) const PLACEMENTS: &str = "placements";

/// Reads the files one at a time, and skips those that cannot be read.
pub(crate) fn read_placements(directory: &Path) -> impl Iterator<Item = Bytes> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten();
    entries.filter_map(|entry| fs::read(entry.ok()?.path()).ok().map(Bytes::from))
}

/// A thread that writes the files.
pub(crate) struct PlacementWriter {
    slices: SyncSender<(u16, Bytes)>,
    thread: JoinHandle<()>,
}

impl PlacementWriter {
    /// # Errors
    /// If the thread cannot be spawned.
    pub(crate) fn start(directory: PathBuf) -> io::Result<PlacementWriter> {
        let (slices, queue) = sync_channel::<(u16, Bytes)>(limits::QUEUED_PLACEMENT_FILES);
        let thread = thread::Builder::new().name("kv-placements".to_owned()).spawn(move || {
            for (slice, bytes) in queue {
                if let Err(error) = write(&directory, slice, &bytes) {
                    tracing::debug!(%error, "cannot save the placements of large values");
                }
            }
        })?;
        Ok(PlacementWriter { slices, thread })
    }

    /// Drops the slice if the disk is too far behind.
    pub(crate) fn save(&self, slice: u16, bytes: Bytes) {
        let _ = self.slices.try_send((slice, bytes));
    }

    /// Writes the last slices, and waits for the thread.
    pub(crate) fn stop(self, last: impl Iterator<Item = (u16, Bytes)>) {
        let PlacementWriter { slices, thread } = self;
        for slice in last {
            // This fails only after a panic of the thread.
            let _ = slices.send(slice);
        }
        drop(slices);
        let _ = thread.join();
    }
}

fn write(directory: &Path, slice: u16, bytes: &[u8]) -> io::Result<()> {
    let path = directory.join(format!("{slice:03x}"));
    // ext4 would write a file to the disk at once if it was first truncated to nothing.
    let open = || fs::File::options().write(true).create(true).truncate(false).open(&path);
    let mut file = match open() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::create_dir(directory)?;
            open()?
        }
        opened => opened?,
    };
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::{read_placements, write};

    #[test]
    fn a_shorter_slice_replaces_all_of_a_longer_one() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("placements");
        write(&directory, 7, b"the longer one").unwrap();
        write(&directory, 7, b"short").unwrap();
        assert_eq!(Vec::from_iter(read_placements(&directory)), ["short"]);
    }
}
