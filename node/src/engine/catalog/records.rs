//! Walks over this node's records of one bucket: to find the highest revision or any value of a closed bucket, or to drop a removed one.
//!
//! The removed buckets that a node has yet to drop are saved together with the catalog, so a restart resumes the work. Their records need
//! no tombstones. Hints are delivered as usual, and discarded by the owner.
//!
//! That list is complete because a node stores only records of the buckets in its catalog. A peer's record of a later bucket waits for the
//! catalog (`epochs/catch_up.rs`), and one of a removed bucket is not stored. If a node has lost its epoch file, its rebuild or anti-entropy
//! finds the records that are left, and that starts another walk.

use kvorum_protocol::message::{MergeRule, TaskKind};
use kvorum_protocol::{BucketName, EncodedSet, Key, RecordKey, VersionSet};
use kvorum_ring::{ClassId, NodeId};
use kvorum_store::{Now, ScanPage, ScanRange, StoreEvent, StoreRequest, StoreWrite};

use crate::engine::Engine;
use crate::engine::catalog::hints::HintCheck;
use crate::engine::epochs::Epochs;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::limits;
use crate::peer_message::PeerMessage;

impl Engine {
    /// Answers [`PeerMessage::AskFloor`]. A peer asks again until it has the answer, so one walk at a time is enough for it.
    ///
    /// Only a stalled node is asked at a `revision` that it has not adopted. It can check its hints, but its floor may still rise.
    pub(in crate::engine) fn report_floor(
        &mut self,
        now: Now,
        (node, token): (NodeId, u64),
        bucket: &BucketName,
        absent: Option<NodeId>,
        revision: u64,
    ) {
        if self.catalog.floor_walks.get(&node).is_some_and(|walk| self.machines.has(*walk)) {
            return;
        }
        let adopted = self.view.position().revision;
        let Some(settings) = self.view.buckets.get(bucket).filter(|_| !self.stopped) else {
            // A node stores no records of a bucket that it has yet to adopt.
            let is_later = bucket.generation() > Some(adopted) && self.view.catalog.is_some();
            let count = (is_later && !self.stopped).then_some(0);
            return self.send_to_any(
                now,
                node,
                token,
                PeerMessage::Floor { count, revision: adopted },
            );
        };
        if settings.rule == MergeRule::Consensus
            && adopted < revision
            && !Planted::FencedBeforeAdoption.is_armed(self.options.planted)
        {
            return self.send_to_any(now, node, token, PeerMessage::Stalled);
        }
        let bucket = bucket.detached();
        let walk: Box<dyn Machine> = if settings.rule == MergeRule::Consensus {
            Box::new(Walk::new(bucket, settings.class, Purpose::Floor { node, token, count: 0 }))
        } else {
            Box::new(HintCheck { bucket, class: settings.class, absent, asker: (node, token) })
        };
        let walk = self.start(now, walk, None, Kind::Background);
        self.catalog.floor_walks.insert(node, walk);
    }

    /// Starts to drop the next removed bucket, unless a walk is running. Returns whether it did.
    pub(super) fn start_dropping(&mut self, now: Now) -> bool {
        if self.catalog.leftovers.is_empty() && self.epochs.kept().dropping.is_empty()
            || self.catalog.dropping.is_some_and(|walk| self.machines.has(walk))
        {
            return false;
        }
        for bucket in std::mem::take(&mut self.catalog.leftovers) {
            self.epochs.start_dropping(bucket);
        }
        // The removal itself may not be on disk yet.
        let mut dropping = self.epochs.kept().dropping.iter();
        let Some((bucket, class)) = dropping.find(|(name, _)| self.view.is_removed(name)) else {
            return false;
        };
        let walk = Box::new(Walk::new(bucket.clone(), *class, Purpose::Drop));
        self.catalog.dropping = Some(self.start(now, walk, None, Kind::Background));
        true
    }
}

/// Turns the merge of a peer's record into one that changes nothing, and returns whether it was a merge. The store still acknowledges it.
pub(crate) fn discard_merge(request: &mut StoreRequest) -> bool {
    let StoreRequest::Write { write, .. } = request else { return false };
    let is_merge = matches!(
        write,
        StoreWrite::Merge { .. }
            | StoreWrite::Copy { .. }
            | StoreWrite::Rewrite { .. }
            | StoreWrite::Supersede { .. }
    );
    if is_merge {
        *write = StoreWrite::Merge { set: EncodedSet::new(&VersionSet::empty()) };
    }
    is_merge
}

#[derive(Clone)]
enum Purpose {
    /// Reports the highest count of the records to a node's machine.
    Floor {
        node: NodeId,
        token: u64,
        count: u64,
    },
    /// Reports to a node's machine whether there is no value.
    Values {
        node: NodeId,
        token: u64,
    },
    Drop,
}

#[derive(Clone)]
pub(super) struct Walk {
    bucket: BucketName,
    class: ClassId,
    purpose: Purpose,
    /// The current page starts after this key.
    after: Option<Key>,
    /// Where the next page starts; `None` if this one is the last.
    next: Option<Key>,
    /// Store requests in flight.
    pending: usize,
    /// The store has refused one of them, so the page is repeated.
    must_repeat: bool,
}

impl Walk {
    fn new(bucket: BucketName, class: ClassId, purpose: Purpose) -> Walk {
        Walk { bucket, class, purpose, after: None, next: None, pending: 0, must_repeat: false }
    }

    pub(super) fn for_values(
        bucket: BucketName,
        class: ClassId,
        (node, token): (NodeId, u64),
    ) -> Walk {
        Walk::new(bucket, class, Purpose::Values { node, token })
    }

    fn scan(&mut self, turn: &mut Turn<'_>) -> Progress {
        if let Purpose::Drop = self.purpose
            && let Err(at_ns) = turn.begin_step(TaskKind::Reclaims, None)
        {
            turn.wake_at(at_ns);
            return Progress::Waiting;
        }
        let range = ScanRange::of_bucket(
            self.class,
            turn.view.layout().partitions().partitions().collect(),
            self.bucket.clone(),
            self.after.clone(),
            turn.shrink.size(limits::BUCKET_WALK_KEYS) as u32,
        );
        turn.store(StoreRequest::Scan { token: turn.token, range });
        (self.pending, self.must_repeat) = (1, false);
        Progress::Waiting
    }

    fn visit(&mut self, turn: &mut Turn<'_>, page: ScanPage) {
        let last = page.through.or_else(|| Some(page.keys.last()?.key.clone()));
        self.next =
            last.filter(|_| page.more && !Planted::WalkEndsAfterPage.is_armed(turn.planted));
        let (token, partitions) = (turn.token, turn.view.layout().partitions());
        for scanned in page.keys {
            let key = RecordKey::new(self.class, partitions, self.bucket.clone(), scanned.key);
            turn.store(match self.purpose {
                Purpose::Floor { .. } => StoreRequest::Read { token, key },
                Purpose::Values { .. } => continue,
                Purpose::Drop => StoreRequest::Remove { token, key },
            });
            self.pending += 1;
        }
    }

    fn end_page(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.must_repeat {
            turn.wake_at(turn.now.after_ms(limits::RETRY_AFTER_MS.into()));
            return Progress::Waiting;
        }
        if let Some(next) = self.next.take() {
            self.after = Some(next);
            return self.scan(turn);
        }
        match self.purpose {
            // Tombstone GC raises the floor before it removes a record, so the floor is read last.
            Purpose::Floor { count, .. } => {
                self.report(turn, Some(count.max(turn.epochs.floor().count)))
            }
            Purpose::Values { .. } => self.report(turn, Some(0)),
            Purpose::Drop => {
                turn.epochs.write(self).end_dropping(&self.bucket);
                Progress::Done
            }
        }
    }

    fn report(&self, turn: &mut Turn<'_>, count: Option<u64>) -> Progress {
        if let Purpose::Floor { node, token, .. } | Purpose::Values { node, token } = self.purpose {
            let revision = turn.view.position().revision;
            turn.send_to_any(node, token, PeerMessage::Floor { count, revision });
        }
        Progress::Done
    }
}

impl Writes<Epochs> for Walk {}

impl Machine for Walk {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.scan(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match (&mut self.purpose, event) {
            (_, StoreEvent::Poisoned { .. }) => return Progress::Done,
            (
                Purpose::Floor { .. },
                StoreEvent::Scanned { rebuilding: true, .. }
                | StoreEvent::Scanned { result: Err(_), .. }
                | StoreEvent::Read { rebuilding: true, .. }
                | StoreEvent::Read { result: Err(_), .. },
            ) => return self.report(turn, None),
            (Purpose::Floor { count, .. }, StoreEvent::Read { result: Ok(set), .. }) => {
                *count = set.map_or(0, |set| set.floor().count).max(*count);
            }
            (Purpose::Values { .. }, StoreEvent::Scanned { result: Ok(page), .. })
                if page.keys.iter().any(|key| key.values > 0) =>
            {
                return self.report(turn, None);
            }
            (Purpose::Values { .. }, StoreEvent::Scanned { result: Err(_), .. }) => {
                return self.report(turn, None);
            }
            (_, StoreEvent::Scanned { result: Ok(page), .. }) => self.visit(turn, page),
            (_, StoreEvent::Scanned { .. } | StoreEvent::Refused { .. }) => self.must_repeat = true,
            (_, StoreEvent::Durable { .. }) => {}
            _ => return Progress::Waiting,
        }
        self.pending -= 1;
        if self.pending == 0 { self.end_page(turn) } else { Progress::Waiting }
    }

    /// The records of a closed bucket may move meanwhile, so the question is asked again in the new epoch.
    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.purpose {
            Purpose::Floor { .. } | Purpose::Values { .. } => Progress::Done,
            Purpose::Drop => turn.enter_current_epoch(),
        }
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.scan(turn)
    }
}
