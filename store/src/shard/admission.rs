//! Admission control: refuses a request for which the queues, the memory or the disk have no room. A refused request has no effect.

use super::{Life, Shard};
use crate::event::StoreRefusal;
use crate::limits;
use crate::planted::Planted;
use crate::request::{ContentsRange, Hint, StoreRequest, StoreWrite, TombstoneRange};

impl Shard {
    /// Refuses a request that cannot be served now.
    pub(super) fn admit(&mut self, request: &StoreRequest) -> Result<(), StoreRefusal> {
        if self.life != Life::Open {
            return Err(StoreRefusal::Closing);
        }
        if let StoreRequest::Scrub { .. }
        | StoreRequest::BeginRebuilding { .. }
        | StoreRequest::EndRebuilding { .. } = request
        {
            // These requests take no space in a queue.
            return Ok(());
        }
        let most = self.options.queued_operations;
        let is_full = self.scans.len() >= most;
        let is_overloaded = match request {
            _ if self.is_reindexing() || self.loads.queued >= most => true,
            StoreRequest::Write { hint, write, .. } => {
                return self.admit_write(hint.as_ref(), write);
            }
            StoreRequest::Remove { .. }
            | StoreRequest::Release { .. }
            | StoreRequest::Collect { .. }
            | StoreRequest::EndHint { .. } => self.lacks_credit(0),
            StoreRequest::Leaves { .. } => !self.takes_questions(),
            StoreRequest::Roots { partitions, .. } => {
                partitions.len() > limits::SCAN_PARTITIONS || !self.takes_questions()
            }
            StoreRequest::Records { .. } | StoreRequest::Log { .. } => is_full,
            StoreRequest::Contents { range: ContentsRange { limit, .. }, .. }
            | StoreRequest::Tombstones { range: TombstoneRange { limit, .. }, .. } => {
                *limit > limits::CONTENTS_KEYS || is_full
            }
            StoreRequest::Scan { range, .. } => {
                range.partitions.len() > limits::SCAN_PARTITIONS
                    || range.limit > limits::SCAN_KEYS
                    || is_full
            }
            StoreRequest::Scrub { .. }
            | StoreRequest::Usage { .. }
            | StoreRequest::EndRebuilding { .. }
            | StoreRequest::Read { .. }
            | StoreRequest::ReadHead { .. }
            | StoreRequest::Digest { .. }
            | StoreRequest::Inspect { .. }
            | StoreRequest::Hints { .. }
            | StoreRequest::AllHints { .. }
            | StoreRequest::Sync { .. }
            | StoreRequest::Recent { .. }
            | StoreRequest::BeginRebuilding { .. }
            | StoreRequest::HintTargets { .. } => false,
        };
        if is_overloaded { Err(OVERLOADED) } else { Ok(()) }
    }

    fn admit_write(&mut self, hint: Option<&Hint>, write: &StoreWrite) -> Result<(), StoreRefusal> {
        let bytes = write.bytes();
        if self.lacks_credit(bytes) {
            // An index without space will not catch up soon.
            return Err(if self.feed.is_full() { StoreRefusal::DiskFull } else { OVERLOADED });
        }
        if matches!(write, StoreWrite::Copy { .. }) && self.is_copy_ahead() {
            return Err(OVERLOADED);
        }
        if let Some(hint) = hint
            && self.has_no_place_for(hint, bytes)
            && !Planted::BearingDropped.is_armed(self.options.planted)
        {
            self.hint_refused(hint);
            return Err(StoreRefusal::HintsFull);
        }
        if self.has_no_room_for(write) { Err(StoreRefusal::DiskFull) } else { Ok(()) }
    }

    /// Whether the index is at its memory limit.
    pub(super) fn refuses_new_keys(&self) -> bool {
        self.index_bytes() >= self.options.index_limit_bytes
    }

    /// Reports the memory of the node's list of fragments, which counts towards the index's limit.
    pub fn note_inventory_bytes(&mut self, bytes: u64) {
        self.inventory_bytes = bytes;
    }

    /// The index's memory, including the inventory and an estimate for keys that are not indexed yet.
    pub(super) fn index_bytes(&self) -> u64 {
        self.index_bytes + self.inventory_bytes + self.unindexed.unknown_bytes()
    }

    /// Whether this write would exceed the limits on unsynced or unindexed data. A single write is always accepted.
    fn lacks_credit(&self, bytes: usize) -> bool {
        let waiting = self.commits.pending_bytes + self.loads.queued_bytes;
        let bytes_full = waiting > 0 && waiting + bytes > self.options.pending_bytes;
        let pinned = !self.unindexed.is_empty() || self.is_pinned();
        bytes_full
            || (pinned && self.table.is_overfull())
            || self.unindexed.len() + self.loads.queued >= self.options.unindexed_records
    }
}

const OVERLOADED: StoreRefusal =
    StoreRefusal::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS };
