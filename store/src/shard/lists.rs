//! Schedules the readers' jobs, and queues the scans that wait for a reader.

use kvorum_antientropy::stream::PartitionSet;
use kvorum_antientropy::walk::ClassPartition;

use super::Shard;
use super::backlog::Region;
use super::feed::LogReader;
use crate::job::{Fingerprinting, LogRead, Overlay, ReadJob, Reading};
use crate::limits;
use crate::planted::Planted;
use crate::request::{ContentsRange, Fetch, RecordsRange, ScanRange, TombstoneRange};

/// A listing request that waits for a reader.
#[derive(Clone, Debug)]
pub(super) enum Listing {
    Scan(ScanRange),
    Contents(ContentsRange),
    Records(RecordsRange, Fetch, Vec<ClassPartition>),
    Log(LogRead, PartitionSet),
    Tombstones(TombstoneRange),
}

impl Shard {
    /// The keys of a scan whose newest version is not indexed.
    fn overlays(&self, range: &ScanRange) -> Vec<Overlay> {
        let (mut overlay, wall_ms) = (Vec::new(), self.now.wall_ms);
        for partition in &range.partitions {
            let region = Region::new(range.space, range.class, *partition);
            let entries = self.unindexed.region(region).iter().map(|slot| self.table.entry(*slot));
            let wanted = entries.filter(|entry| {
                let (bucket, key) = (&entry.key.bucket, &entry.key.key);
                let is_after = range.after.as_ref().is_none_or(|after| key > after);
                is_after && *bucket == range.bucket && key.as_bytes().starts_with(&range.prefix)
            });
            overlay.extend(wanted.map(|entry| Overlay {
                key: entry.key.to_index_bytes().into(),
                values: entry.body.record().map(|record| range.summary(&record.set, wall_ms)),
                undigested: entry.body.record().filter(|_| range.digests).cloned(),
                uploads:
                    entry.body.record().map_or(Vec::new(), |record| record.set.uploads().collect()),
            }));
        }
        overlay.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        overlay
    }

    /// The sequence up to which the index does not prove that a record is intact.
    fn verify_through(&self, range: &RecordsRange, fetch: &Fetch) -> u64 {
        let mut doubted = self.doubts.keys.iter().map(|key| (key.class, key.partition));
        match fetch {
            Fetch::Verified => u64::MAX,
            Fetch::Digests if doubted.any(|of| of == (range.class, range.partition)) => u64::MAX,
            Fetch::Digests if self.rebuilding => self.before_run,
            Fetch::Digests | Fetch::Lacking(_) => 0,
        }
    }

    /// The first of these partitions, until their unindexed keys fill a page.
    fn fingerprinting(
        &self,
        partitions: Vec<ClassPartition>,
        fetch: &Fetch,
    ) -> Vec<Fingerprinting> {
        let (mut ahead, mut unindexed) = (Vec::new(), 0);
        for (class, partition) in partitions {
            if unindexed > limits::RECORDS_KEYS {
                break;
            }
            let range = RecordsRange { class, partition, after: None, through: None };
            let mut overlay = self.contents_overlays(class, partition);
            unindexed += overlay.len();
            if Planted::FingerprintOfIndex.is_armed(self.options.planted) {
                overlay.clear();
            }
            ahead.push(Fingerprinting {
                verify_through: self.verify_through(&range, fetch),
                range,
                overlay,
            });
        }
        ahead
    }

    pub(super) fn readers_are_busy(&self) -> bool {
        self.loads.jobs.len() + self.scans_out >= limits::READ_JOBS
    }

    /// The next job for a reader: loads and digests, then lists, then the scrub.
    pub(super) fn read_job(&mut self) -> Option<ReadJob> {
        if self.readers_are_busy() {
            return None;
        }
        if let Some(job) = self.loads.job(&self.doubts.keys).or_else(|| self.digest_job()) {
            return Some(job);
        }
        // Lists take long, so only some readers serve them.
        if self.scans_out >= limits::LIST_JOBS {
            return self.scrub_job();
        }
        let Some((token, listing)) = self.scans.pop_front() else { return self.scrub_job() };
        self.scans_out += 1;
        // Overlays are made only now: they may be large, and many lists may wait.
        Some(ReadJob(match listing {
            Listing::Scan(range) => {
                let (overlay, wall_ms) = (self.overlays(&range), self.now.wall_ms);
                self.note_scanned_backlog(overlay.len());
                let examined_keys = self.options.scan_examined_keys;
                Reading::Scan { token, range, overlay, examined_keys, wall_ms }
            }
            Listing::Contents(range) => {
                let overlay = self.contents_overlays(range.class, range.partition);
                Reading::Contents { token, range, by: self.options.leaf_key, overlay }
            }
            Listing::Log(read, partitions) => {
                self.feed.pin(LogReader::Stream(token));
                Reading::Log { read, partitions }
            }
            Listing::Records(range, fetch, ahead) => {
                let overlay = self.contents_overlays(range.class, range.partition);
                let verify_through = self.verify_through(&range, &fetch);
                let ahead = self.fingerprinting(ahead, &fetch);
                Reading::Records { token, range, fetch, verify_through, overlay, ahead }
            }
            Listing::Tombstones(range) => {
                let overlay = self.tombstone_overlays(&range);
                Reading::Tombstones { token, range, overlay, expired: self.expired(&range) }
            }
        }))
    }
}
