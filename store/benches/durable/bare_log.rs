//! The baseline: a plain file that receives the same bytes, with one record per writer in each batch and one fdatasync per batch. No shard
//! can be faster on this disk.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

const SEGMENT_BYTES: usize = 64 << 20;
/// A record of 256 bytes with its key, version and frame.
const RECORD_BYTES: usize = 360;

/// A log without a store.
pub(crate) struct BareLog {
    file: File,
    batch: Vec<u8>,
    offset: usize,
}

impl BareLog {
    /// Creates a log with `records` records per batch.
    pub(crate) fn new(path: &Path, records: usize) -> BareLog {
        let file =
            OpenOptions::new().write(true).create_new(true).open(path).expect("a file can be made");
        file.write_all_at(&vec![0; SEGMENT_BYTES], 0).expect("the disk has room");
        file.sync_data().expect("the disk syncs");
        BareLog { file, batch: vec![7; RECORD_BYTES * records], offset: 0 }
    }

    /// Appends and syncs a batch, and says how long that took.
    pub(crate) fn append(&mut self) -> Duration {
        if self.offset + self.batch.len() > SEGMENT_BYTES {
            self.offset = 0;
        }
        let begin = Instant::now();
        self.file.write_all_at(&self.batch, self.offset as u64).expect("the disk has room");
        self.file.sync_data().expect("the disk syncs");
        self.offset += self.batch.len();
        begin.elapsed()
    }
}

/// Measures for three seconds and prints a line.
pub(crate) fn measure(root: &Path, writers: usize) {
    let mut log = BareLog::new(&root.join("bare.log"), writers);
    let (begin, mut syncs) = (Instant::now(), 0u64);
    while begin.elapsed() < Duration::from_secs(3) {
        log.append();
        syncs += 1;
    }
    let seconds = begin.elapsed().as_secs_f64();
    let name = format!("bare log, {writers} records a sync");
    println!(
        "{name:<41} {:>9.0} {:>7} {:>7} {:>7.0}",
        syncs as f64 * writers as f64 / seconds,
        "",
        "",
        syncs as f64 / seconds
    );
}
