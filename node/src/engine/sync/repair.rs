//! Manual repair of a key (`kv repair`). Afterwards all owners that replied durably hold the same record.
//!
//! ```text
//!   start: read the local record, ask the other owners, and ask the fallbacks for their hints
//!     │
//!   all have answered, or half of the time has passed: merge
//!     │
//!   write the merge to every owner that answered
//!     │
//!   it is durable everywhere: read the records again that were damaged at first
//!     │
//!   all have answered, or time is up: report what each owner held, and which has the merge now
//! ```
//!
//! Read repair and anti-entropy fix most differences automatically. An operator runs a repair when in doubt of them, so it takes no
//! shortcuts. It reads every owner instead of comparing Merkle trees. It also writes to owners that returned an equal record, because their
//! copy may not be durable yet, or may be corrupt on disk while it is cached. The reply lists unreachable owners.
//!
//! Every write is a merge, so an interrupted repair does no harm. One that a new epoch interrupts starts over.
//!
//! Tombstone GC runs the same machine as a child to confirm a tombstone. `repair/partition.rs` repairs a whole partition.

pub(crate) mod partition;

use kvorum_protocol::message::{
    Happened, OwnerCause, OwnerFailure, Repair, RepairDone, RepairHolding, RepairTarget,
    RepairedOwner, Request, RequestError, RequestOptions, Response, Way,
};
use kvorum_protocol::{EncodedSet, Space};
use kvorum_ring::NodeId;
use kvorum_store::{StoreEvent, StoreRequest};

use crate::engine::cluster::quorum::Quorum;
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::{
    ChildOutcome, Machine, Progress, Turn, lose_all_peers, remaining_ms, small,
};
use crate::engine::planted::Planted;
use crate::engine::replica::{cause_of, fetch_outcome, refusal_of};
use crate::engine::sync::read_repair::{Expiry, Holding, Holdings, give};
use crate::peer_message::{FetchOutcome, PeerMessage, ReplicateOutcome};

#[derive(Clone)]
enum KeyPhase {
    /// Owners and fallbacks are being asked.
    Asking,
    /// Writing the merged record. The quorum counts durable copies.
    Writing(Quorum),
    /// Reading the owners again whose records were damaged. A read error may be temporary, and hide versions that no other owner has.
    Rereading(Quorum),
}

/// Repairs one key. Runs on one of its owners.
#[derive(Clone)]
pub(crate) struct RepairKey {
    place: Place,
    deadline_ns: u64,
    phase: KeyPhase,
    /// The replies to the reads.
    owners: Quorum,
    fallbacks: Quorum,
    holdings: Holdings,
    /// The options of the request. `None` if the machine is a child of a tombstone GC round.
    options: Option<RequestOptions>,
    /// Set if that round has found the key's values expired.
    expiry: Option<Expiry>,
}

impl RepairKey {
    pub(crate) fn new(
        place: Place,
        fallbacks: &[NodeId],
        options: RequestOptions,
        deadline_ns: u64,
    ) -> RepairKey {
        RepairKey { options: Some(options), ..RepairKey::asking(place, fallbacks, deadline_ns) }
    }

    fn asking(place: Place, fallbacks: &[NodeId], deadline_ns: u64) -> RepairKey {
        RepairKey {
            owners: Quorum::new(place.owners.len(), &place.owners, |_| true),
            fallbacks: Quorum::new(0, fallbacks, |_| true),
            place,
            deadline_ns,
            phase: KeyPhase::Asking,
            holdings: Holdings::default(),
            options: None,
            expiry: None,
        }
    }

    /// A child machine that confirms a tombstone for a GC round.
    pub(crate) fn confirming(place: Place, deadline_ns: u64, expiry: Option<Expiry>) -> RepairKey {
        RepairKey { expiry, ..RepairKey::asking(place, &[], deadline_ns) }
    }

    /// Whether the machine confirms a tombstone. Then even owners without a record get it.
    fn confirms(&self) -> bool {
        self.options.is_none()
    }

    fn way(&self) -> Way {
        if self.confirms() { Way::TombstoneGc } else { Way::Repair }
    }

    /// The node that `kv key why` reports as the source of the local merge: another owner that was up to date, or else any other owner with
    /// a record.
    fn source(&self, me: NodeId) -> NodeId {
        let is_behind = |it: &Holding| self.holdings.merged().is_some_and(|all| it.is_behind(all));
        let others = self.holdings.owners().filter(|(node, _)| *node != me);
        let holders = others.filter(|(_, holding)| matches!(holding, Holding::Set(_)));
        holders.min_by_key(|(_, holding)| is_behind(holding)).map_or(me, |(node, _)| node)
    }

    fn ask(&mut self, turn: &mut Turn<'_>, node: NodeId, space: Space) {
        let (token, key) = (turn.token, self.place.key.clone().in_space(space));
        if node == turn.me {
            turn.store(StoreRequest::Read { token, key });
        } else if turn.reaches(node) {
            let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
            turn.send(node, PeerMessage::Fetch { key, digest_only: false, deadline_ms });
        } else {
            self.fail(node, OwnerCause::Unreachable);
        }
    }

    fn on_record(&mut self, turn: &mut Turn<'_>, node: NodeId, outcome: FetchOutcome) -> Progress {
        match &mut self.phase {
            KeyPhase::Asking => self.receive(node, outcome),
            KeyPhase::Rereading(copies) if copies.awaits(node) => match outcome {
                FetchOutcome::Held { set } if self.holdings.lacks_part_of(&set) => {
                    return self.start_over(turn);
                }
                FetchOutcome::Held { .. } | FetchOutcome::Absent => copies.count(node),
                FetchOutcome::Refused { reason } => copies.fail(node, cause_of(reason)),
                FetchOutcome::Damaged | FetchOutcome::Digest { .. } => {
                    copies.fail(node, OwnerCause::Damaged);
                }
            },
            KeyPhase::Writing(_) | KeyPhase::Rereading(_) => {}
        }
        self.proceed(turn)
    }

    /// Records a reply to the first read.
    fn receive(&mut self, node: NodeId, outcome: FetchOutcome) {
        let taken = match outcome {
            outcome if self.owners.awaits(node) => self.holdings.take(node, outcome),
            _ if !self.fallbacks.awaits(node) => return,
            FetchOutcome::Held { set } => self.holdings.adds(&set),
            FetchOutcome::Refused { reason } => Err(cause_of(reason)),
            FetchOutcome::Absent | FetchOutcome::Damaged | FetchOutcome::Digest { .. } => Ok(()),
        };
        match taken {
            Err(cause) => self.fail(node, cause),
            Ok(()) => {
                self.owners.count(node);
                self.fallbacks.count(node);
            }
        }
    }

    /// Marks a node as failed in the current phase.
    fn fail(&mut self, node: NodeId, cause: OwnerCause) {
        match &mut self.phase {
            KeyPhase::Writing(copies) | KeyPhase::Rereading(copies) => copies.fail(node, cause),
            KeyPhase::Asking => {
                self.owners.fail(node, cause);
                self.fallbacks.fail(node, cause);
            }
        }
    }

    /// Counts a durable copy, unless its owner was already marked as failed.
    fn count(&mut self, node: NodeId) {
        if let KeyPhase::Writing(copies) = &mut self.phase
            && copies.awaits(node)
        {
            copies.count(node);
        }
    }

    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        let is_asked = self.owners.is_settled() && self.fallbacks.is_settled();
        if matches!(self.phase, KeyPhase::Asking) && is_asked {
            self.write(turn);
        }
        if let KeyPhase::Writing(copies) = &self.phase
            && copies.is_settled()
        {
            let failures = copies.failures();
            self.reread_damaged(turn, &failures);
        }
        match &self.phase {
            KeyPhase::Rereading(copies) if copies.is_settled() => {
                let failures = copies.failures();
                self.end(turn, &failures)
            }
            _ => Progress::Waiting,
        }
    }

    /// Writes the merge to the owners that answered.
    fn write(&mut self, turn: &mut Turn<'_>) {
        let mut copies = Quorum::new(0, &self.place.owners, |_| true);
        for failure in self.owners.failures() {
            copies.fail(failure.node, failure.cause);
        }
        if let Some(expiry) = self.expiry {
            self.holdings.expire(expiry);
        }
        let merged = self.holdings.merged();
        let gives_nothing = self.confirms() && Planted::Unconfirmed.is_armed(turn.planted);
        for (node, holding) in self.holdings.owners() {
            // An equal record is written as well, because it may not be durable.
            let needs = |merged| matches!(holding, Holding::Set(_)) || holding.is_behind(merged);
            match merged {
                Some(_) if gives_nothing => copies.count(node),
                Some(_) if !turn.reaches(node) => copies.fail(node, OwnerCause::Unreachable),
                Some(merged) if self.confirms() || needs(merged) => {
                    give(turn, node, &self.place.key, merged, (self.way(), self.deadline_ns));
                }
                None if matches!(holding, Holding::Damaged) => {
                    copies.fail(node, OwnerCause::Damaged);
                }
                _ => copies.count(node),
            }
        }
        turn.wake_at(self.deadline_ns);
        self.phase = KeyPhase::Writing(copies);
    }

    /// Reads the records again that were damaged and have been written since. `failures` are the owners at which the write failed.
    ///
    /// A GC round needs no second read, because an owner removes only the very tombstone that was confirmed.
    fn reread_damaged(&mut self, turn: &mut Turn<'_>, failures: &[OwnerFailure]) {
        let mut copies = Quorum::new(0, &self.place.owners, |_| true);
        for failure in failures {
            copies.fail(failure.node, failure.cause);
        }
        for (node, holding) in self.holdings.owners() {
            let is_in_doubt = matches!(holding, Holding::Damaged) && !self.confirms();
            if copies.awaits(node) && !is_in_doubt {
                copies.count(node);
            }
        }
        if turn.now.mono_ns >= self.deadline_ns {
            copies.expire();
        }
        let damaged = copies.awaited();
        self.phase = KeyPhase::Rereading(copies);
        for node in damaged {
            self.ask(turn, node, Space::Owned);
        }
    }

    /// Runs the request again from its start. For a GC round, all peers count as down instead.
    fn start_over(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some(options) = self.options.clone() else {
            return lose_all_peers(self, turn);
        };
        let (bucket, key) = (self.place.key.bucket.clone(), self.place.key.key.clone());
        let target = RepairTarget::Key { bucket, key };
        turn.restart(Request::Repair(Repair { target, options }), self.deadline_ns)
    }

    /// Reports what each owner held, and which has the merge now. `failures` are the owners that are not known to have it.
    fn end(&self, turn: &mut Turn<'_>, failures: &[OwnerFailure]) -> Progress {
        if self.holdings.owners().next().is_none() {
            if self.confirms() {
                return turn.finish(ChildOutcome::Failed);
            }
            let (needed, causes) = (small(self.place.owners.len()), self.owners.failures());
            let error = RequestError::Unavailable { needed, got: 0, causes };
            turn.answer(Response::Error { error });
            return Progress::Done;
        }
        let merged = self.holdings.merged();
        let lacks = |holding: &Holding| match merged {
            Some(merged) => holding.is_behind(merged),
            None => matches!(holding, Holding::Damaged),
        };
        let owner = |node: &NodeId| {
            let held = self.holdings.owners().find(|(owner, _)| owner == node);
            let held = held.map(|(_, holding)| holding);
            let cause = failures.iter().find(|failure| failure.node == *node);
            let cause = cause.map(|failure| failure.cause);
            let given = merged.filter(|_| cause.is_none() && held.is_some_and(lacks));
            RepairedOwner {
                node: *node,
                before: held.map(summarise),
                given: u64::from(given.is_some()),
                bytes: given.map_or(0, |merged| merged.encoded().len() as u64),
                cause,
            }
        };
        let owners: Vec<RepairedOwner> = self.place.owners.iter().map(owner).collect();
        let after = merged.map_or(RepairHolding::Nothing, summarise_set);
        if self.confirms() {
            let lacking = owners.iter().find(|owner| owner.cause.is_some()).map(|owner| owner.node);
            let floor = merged.map(|merged| merged.floor()).unwrap_or_default();
            return turn.finish(ChildOutcome::Repaired { merged: after, lacking, floor });
        }
        turn.stats.ordered_compared += 1;
        turn.stats.ordered_given += owners.iter().map(|owner| owner.given).sum::<u64>();
        let is_different = self.holdings.owners().any(|(_, holding)| lacks(holding));
        turn.answer(Response::Repair(RepairDone {
            after: Some(after),
            compared: 1,
            differing: u64::from(is_different),
            left: u64::from(owners.iter().any(|owner| owner.cause.is_some())),
            owners,
            next: None,
            large: None,
        }));
        Progress::Done
    }
}

fn summarise(holding: &Holding) -> RepairHolding {
    match holding {
        Holding::Nothing => RepairHolding::Nothing,
        Holding::Damaged => RepairHolding::Damaged,
        Holding::Set(set) => summarise_set(set),
    }
}

fn summarise_set(set: &EncodedSet) -> RepairHolding {
    RepairHolding::Record {
        values: set.live(),
        bytes: set.encoded().len() as u64,
        digest: set.digest(),
    }
}

impl Machine for RepairKey {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let left_ns = self.deadline_ns.saturating_sub(turn.now.mono_ns);
        turn.wake_at(turn.now.mono_ns + left_ns / 2);
        for node in self.owners.awaited() {
            self.ask(turn, node, Space::Owned);
        }
        for node in self.fallbacks.awaited() {
            self.ask(turn, node, Space::Hinted);
        }
        self.proceed(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Read { result, .. } => {
                return self.on_record(turn, turn.me, fetch_outcome(result));
            }
            StoreEvent::Applied { set, changed: true, .. } => {
                let (from, way, live) = (self.source(turn.me), self.way(), set.live());
                turn.note(self.place.event_key(), Happened::Merged { from, way, live });
            }
            StoreEvent::Durable { .. } => self.count(turn.me),
            StoreEvent::Refused { reason, .. } => {
                self.fail(turn.me, cause_of(refusal_of(reason)));
            }
            StoreEvent::Poisoned { .. } => self.fail(turn.me, OwnerCause::Stopping),
            _ => {}
        }
        self.proceed(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match message {
            PeerMessage::Fetched { outcome, .. } => return self.on_record(turn, from, outcome),
            PeerMessage::Replicated { outcome: ReplicateOutcome::Durable, .. } => self.count(from),
            PeerMessage::Replicated { outcome: ReplicateOutcome::Refused { reason }, .. } => {
                self.fail(from, cause_of(reason));
            }
            _ => {}
        }
        self.proceed(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.fail(node, OwnerCause::Unreachable);
        self.proceed(turn)
    }

    /// The owners may have changed, so a request starts over. A rebuilt node takes an epoch to record its new store, often just when an
    /// operator repairs it.
    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.start_over(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match &mut self.phase {
            KeyPhase::Writing(copies) | KeyPhase::Rereading(copies) => copies.expire(),
            KeyPhase::Asking => {
                self.owners.expire();
                self.fallbacks.expire();
            }
        }
        self.proceed(turn)
    }
}
