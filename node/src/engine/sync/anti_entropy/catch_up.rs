//! Catch-up: sends an owner the writes that it has missed, without comparing Merkle trees.
//!
//! If an owner is away and no fallback can store a hint, the write's coordinator remembers the key. When the owner is back, the coordinator
//! sends its current record of each such key. So the cost depends on the missed writes, not on the size of the store.
//!
//! The keys are kept in memory only. A restart, a new epoch, the memory limit or a failed repair drops them, and exchanges then find the
//! differences. No guarantee depends on catch-up.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_antientropy::KeyRepair;
use kvorum_protocol::message::TaskKind;
use kvorum_protocol::{EncodedSet, RecordKey};
use kvorum_ring::NodeId;

use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::sync::anti_entropy::AntiEntropy;
use crate::engine::sync::anti_entropy::pair_repair::PairRepair;
use crate::limits;

/// The last write of a key that an owner has missed.
#[derive(Clone, Copy, Debug)]
struct Missed {
    bytes: usize,
    is_delete: bool,
}

/// The keys that other owners have missed.
#[derive(Clone, Debug, Default)]
pub(crate) struct MissedKeys {
    /// No inner map is empty.
    keys: BTreeMap<NodeId, BTreeMap<RecordKey, Missed>>,
    /// The peers for which a [`CatchUp`] is running.
    running: BTreeSet<NodeId>,
    used_bytes: usize,
    limit_bytes: usize,
}

/// The memory that a key takes, in a tree whose nodes are half full.
fn memory_of(key: &RecordKey) -> usize {
    2 * size_of::<(RecordKey, Missed)>() + key.bucket.as_bytes().len() + key.key.as_bytes().len()
}

impl MissedKeys {
    pub(super) fn new(limit_bytes: usize) -> MissedKeys {
        MissedKeys { limit_bytes, ..MissedKeys::default() }
    }

    pub(super) fn add(&mut self, owner: NodeId, key: &RecordKey, set: &EncodedSet) {
        let missed = Missed { bytes: set.encoded().len(), is_delete: set.is_tombstone() };
        if self.used_bytes + memory_of(key) <= self.limit_bytes
            && self.keys.entry(owner).or_default().insert(key.detached(), missed).is_none()
        {
            self.used_bytes += memory_of(key);
        }
    }

    pub(super) fn clear(&mut self) {
        self.keys.clear();
        self.used_bytes = 0;
    }

    /// Returns the machine for a peer that is up and has missed keys, unless it is running.
    pub(super) fn take_due(&mut self, is_up: impl Fn(NodeId) -> bool) -> Option<CatchUp> {
        let peer = self.keys.keys().copied().find(|it| is_up(*it) && self.running.insert(*it))?;
        Some(CatchUp { peer, in_flight: 0, owed: 0, paused_until_ns: 0 })
    }

    fn peek(&self, peer: NodeId) -> Option<Missed> {
        self.keys.get(&peer)?.values().next().copied()
    }

    fn pop(&mut self, peer: NodeId) -> Option<RecordKey> {
        let (key, _) = self.keys.get_mut(&peer)?.pop_first()?;
        self.keys.retain(|_, keys| !keys.is_empty());
        self.used_bytes -= memory_of(&key);
        Some(key)
    }
}

/// Repairs the keys that one peer has missed, until none is left or the peer is down again.
#[derive(Clone)]
pub(super) struct CatchUp {
    peer: NodeId,
    in_flight: usize,
    /// Bytes of work that have not been paid to the scheduler yet.
    owed: usize,
    /// A failure pauses the work, so that a peer that is still starting does not lose its whole list.
    paused_until_ns: u64,
}

impl CatchUp {
    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        let (peer, step_bytes) = (self.peer, limits::STEP_BYTES as usize);
        while let Some(missed) = turn.anti_entropy.missed.peek(peer).filter(|_| turn.reaches(peer))
        {
            // Several small records share a step. The repair of a larger record pays for its further steps.
            let cost = step_bytes.min(limits::MESSAGE_COST_BYTES + missed.bytes);
            if self.in_flight * cost >= turn.peers.credit(peer) * step_bytes {
                return Progress::Waiting;
            }
            let paid = match turn.now.mono_ns < self.paused_until_ns {
                true => Err(self.paused_until_ns),
                false => turn.pay((TaskKind::Exchanges, Some(peer)), &mut self.owed),
            };
            if let Err(at_ns) = paid {
                turn.wake_at(at_ns);
                return Progress::Waiting;
            }
            let Some(key) = turn.anti_entropy.write(self).missed.pop(peer) else { break };
            // A tombstone is offered first, because only a peer that has a record may get it.
            let repair = KeyRepair { key, is_lacking: !missed.is_delete };
            (self.in_flight, self.owed) = (self.in_flight + 1, self.owed + cost);
            turn.start(0, Kind::Background, Box::new(PairRepair::new(peer, repair)));
        }
        if self.in_flight > 0 {
            return Progress::Waiting;
        }
        turn.anti_entropy.write(self).missed.running.remove(&peer);
        Progress::Done
    }
}

impl Writes<AntiEntropy> for CatchUp {}

impl Machine for CatchUp {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.proceed(turn)
    }

    fn on_child(&mut self, turn: &mut Turn<'_>, _index: usize, outcome: ChildOutcome) -> Progress {
        self.in_flight -= 1;
        if outcome == ChildOutcome::Failed {
            self.paused_until_ns = turn.now.after_ms(limits::REBUILD_REST_MS);
        }
        self.proceed(turn)
    }

    fn carries_records(&self) -> bool {
        // Only its child machines hold records.
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.proceed(turn)
    }
}
