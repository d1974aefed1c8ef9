//! Merges a batch of a source's records into the local store.

use kvorum_protocol::message::{Happened, Way};
use kvorum_protocol::{EncodedSet, RecordKey, Space};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::{StoreEvent, StoreRefusal, StoreRequest, StoreWrite};

use crate::engine::epochs::Epochs;
use crate::engine::kernel::events::EventKey;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::item_token;
use crate::engine::planted::Planted;
use crate::engine::replica::misplaced;
use crate::limits;

/// Ends when all its records are durable.
#[derive(Clone)]
pub(super) struct MergeBatch {
    from: NodeId,
    records: Vec<(KeyHash, RecordKey, EncodedSet)>,
    /// Indices of the records to submit: at first all, and later the refused ones.
    unsent: Vec<usize>,
    in_flight: usize,
}

impl MergeBatch {
    pub(super) fn new(
        turn: &Turn<'_>,
        from: NodeId,
        records: impl Iterator<Item = (RecordKey, EncodedSet)>,
    ) -> MergeBatch {
        let mut records: Vec<_> = records.map(|(key, set)| (key.key_hash(), key, set)).collect();
        // The source may have listed a key under a partition that it does not belong to.
        records.retain(|(hash, key, _)| {
            misplaced(turn.me, turn.view, (key, Some(*hash)), &[Space::Owned]).is_none()
        });
        MergeBatch { from, unsent: (0..records.len()).collect(), records, in_flight: 0 }
    }

    /// The cost of the batch, in bytes to pay to the scheduler.
    pub(super) fn effort(&self) -> usize {
        self.records.iter().map(|(.., set)| set.encoded().len() + limits::LOOKUP_BYTES).sum()
    }

    fn advance(&self, turn: &mut Turn<'_>) -> Progress {
        match self.in_flight == 0 && self.unsent.is_empty() {
            true => turn.finish(ChildOutcome::Done),
            false => Progress::Waiting,
        }
    }

    fn count(&self, turn: &mut Turn<'_>, index: usize, set: &EncodedSet) {
        let (hash, key, _) = &self.records[index];
        let (counter, way) = match turn.rebuild.is_rebuilding() {
            true => (&mut turn.stats.rebuilt, Way::Rebuild),
            false => (&mut turn.stats.copied, Way::Streaming),
        };
        *counter += 1;
        turn.epochs.write(self).count(set.encoded().len());
        turn.note(
            EventKey::with_hash(key, *hash),
            Happened::Merged { from: self.from, way, live: set.live() },
        );
    }
}

impl Writes<Epochs> for MergeBatch {}

impl Machine for MergeBatch {
    fn items(&self) -> usize {
        self.records.len()
    }

    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.in_flight += self.unsent.len();
        for index in self.unsent.drain(..) {
            let (_, key, set) = self.records[index].clone();
            let (token, write) = (item_token(turn.token, index), StoreWrite::Copy { set });
            turn.store(StoreRequest::Write { token, key, hint: None, write });
        }
        self.advance(turn)
    }

    fn on_item(&mut self, turn: &mut Turn<'_>, index: usize, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Applied { set, changed: true, .. } => self.count(turn, index, &set),
            StoreEvent::Durable { .. } => self.in_flight -= 1,
            StoreEvent::Refused { reason, .. } => {
                self.in_flight -= 1;
                // If the merge would be too large, there is a record here, so the key does not count as absent.
                if reason != StoreRefusal::Oversized
                    && !Planted::RebuildSkipsRefused.is_armed(turn.planted)
                {
                    self.unsent.push(index);
                    turn.alarm_ns.get_or_insert(turn.now.after_ms(limits::REBUILD_PAUSE_MS));
                }
            }
            _ => {}
        }
        self.advance(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Poisoned { .. } => turn.finish(ChildOutcome::Done),
            _ => Progress::Waiting,
        }
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.is_behind() {
            self.unsent.clear();
        }
        self.start(turn)
    }
}
