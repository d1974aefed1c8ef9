//! Manual repair of a partition. Each request is one *step*, which covers a page of keys in hash order.
//!
//! ```text
//!   list the local keys with the digests of their live versions
//!     │
//!   send the list to each other owner, which returns the keys that differ
//!     │
//!   repair these keys (../repair.rs), a few at a time
//!     │
//!   reply with the hash at which the next step starts
//! ```
//!
//! A page ends where the shortest reply ends, or at the first key for which no time is left. The node keeps no state between steps.
//!
//! Merkle trees are not used, because a manual repair must work even if they are wrong. An owner that is busy is asked again after a pause.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_antientropy::message::pack_keys;
use kvorum_antientropy::{Answer, Leaves, Listed, Question, Refusal, limits as exchange};
use kvorum_protocol::message::{
    OwnerCause, Repair, RepairDone, RepairTarget, RepairedOwner, Request, RequestError,
    RequestOptions, Response, TaskKind,
};
use kvorum_protocol::{BucketName, Key};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionCount, PartitionId};
use kvorum_store::{ContentsPage, ContentsRange, StoreEvent, StoreRefusal, StoreRequest};

use crate::engine::cluster::quorum::{Owners, Quorum};
use crate::engine::kernel::machine::{Machine, Progress, SubRequest, Turn};
use crate::engine::planted::Planted;
use crate::engine::sync::anti_entropy::{list_live, scope};
use crate::limits;
use crate::peer_message::PeerMessage;

/// The validated request for one step.
#[derive(Clone)]
pub(crate) struct RepairRange {
    pub(crate) class: ClassId,
    pub(crate) partition: PartitionId,
    pub(crate) from: KeyHash,
    pub(crate) owners: Owners,
    pub(crate) options: RequestOptions,
}

#[derive(Clone)]
enum RepairPhase {
    Listing,
    /// The other owners are being asked.
    Comparing(ComparedPage),
    /// The keys that differ are being repaired.
    Repairing {
        /// The keys that any owner listed. Those from `next` on are counted by a later step.
        seen: BTreeSet<KeyHash>,
        /// Where the next step begins.
        next: Option<KeyHash>,
    },
}

/// One step of the repair of a partition, at one of its owners.
#[derive(Clone)]
pub(crate) struct RepairPartition {
    range: RepairRange,
    deadline_ns: u64,
    /// The deadlines for the comparison and for starting key repairs.
    compare_until_ns: u64,
    start_until_ns: u64,
    phase: RepairPhase,
    /// Tracks which of the other owners have been compared.
    compared: Quorum,
    /// The number of each owner's pending question.
    asked: BTreeMap<NodeId, u32>,
    questions: u32,
    differing: BTreeMap<KeyHash, BucketKey>,
    /// The key repairs in flight, by sub-request index.
    in_flight: BTreeMap<usize, (KeyHash, BucketKey)>,
    started: usize,
    /// A repair was refused because this node is overloaded.
    is_pausing: bool,
    /// The reply so far.
    done: RepairDone,
}

impl RepairPartition {
    pub(crate) fn new(me: NodeId, range: RepairRange, deadline_ns: u64) -> RepairPartition {
        let others: Owners = range.owners.iter().copied().filter(|node| *node != me).collect();
        let owner = |node: &NodeId| RepairedOwner {
            node: *node,
            before: None,
            given: 0,
            bytes: 0,
            cause: None,
        };
        RepairPartition {
            deadline_ns,
            compare_until_ns: 0,
            start_until_ns: 0,
            phase: RepairPhase::Listing,
            compared: Quorum::new(0, &others, |_| true),
            asked: BTreeMap::new(),
            questions: 0,
            differing: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            started: 0,
            is_pausing: false,
            done: RepairDone {
                owners: range.owners.iter().map(owner).collect(),
                after: None,
                compared: 0,
                differing: 0,
                left: 0,
                next: None,
                large: None,
            },
            range,
        }
    }

    fn fail(&self, turn: &mut Turn<'_>, error: RequestError) -> Progress {
        turn.answer(Response::Error { error });
        leave(turn)
    }

    /// Sends the page to each awaited owner that has no request pending.
    fn ask(&mut self, turn: &mut Turn<'_>) {
        let RepairPhase::Comparing(page) = &self.phase else { return };
        let RepairRange { class, partition, .. } = self.range;
        for node in self.compared.awaited() {
            if self.asked.contains_key(&node) {
                continue;
            }
            if !turn.reaches(node) {
                self.compared.fail(node, OwnerCause::Unreachable);
                continue;
            }
            self.questions += 1;
            self.asked.insert(node, self.questions);
            let number = self.questions;
            let question = Box::new(page.question(class, partition, scope(turn.view)));
            turn.send(node, PeerMessage::Ask { number, question });
        }
    }

    fn receive(&mut self, turn: &mut Turn<'_>, node: NodeId, mut answer: Answer) -> Progress {
        if let Answer::Contents { extra, .. } = &mut answer
            && Planted::RepairIgnoresExtraKeys.is_armed(turn.planted)
        {
            extra.clear();
        }
        let partitions = turn.view.layout().partitions();
        let RepairPhase::Comparing(page) = &mut self.phase else { return Progress::Waiting };
        match page.take(answer, self.range.partition, partitions) {
            Comparison::Compared => self.compared.count(node),
            Comparison::Failed(cause) => self.compared.fail(node, cause),
            Comparison::Later => {
                let at_ns = turn.now.after_ms(turn.shrink.interval_ms(limits::REPAIR_PAUSE_MS));
                turn.wake_at(at_ns.min(self.compare_until_ns));
            }
        }
        self.compare_on(turn)
    }

    /// Starts repairs when every owner was compared or has failed.
    fn compare_on(&mut self, turn: &mut Turn<'_>) -> Progress {
        let RepairPhase::Comparing(page) = &mut self.phase else { return Progress::Waiting };
        if !self.compared.is_settled() {
            return Progress::Waiting;
        }
        let (seen, differing, next) = page.end();
        let failures = self.compared.failures();
        for owner in &mut self.done.owners {
            let failure = failures.iter().find(|failure| failure.node == owner.node);
            owner.cause = failure.map(|failure| failure.cause);
        }
        self.differing = differing;
        self.phase = RepairPhase::Repairing { seen, next };
        self.repair_on(turn)
    }

    /// Starts repairs up to the concurrency limit. After the last one, ends the step.
    fn repair_on(&mut self, turn: &mut Turn<'_>) -> Progress {
        let RepairPhase::Repairing { seen, next } = &mut self.phase else {
            return Progress::Waiting;
        };
        if turn.now.mono_ns >= self.start_until_ns {
            // No time is left for the other keys. The next step begins with the first of them.
            let first = self.differing.first_key_value().map(|(hash, _)| *hash);
            *next = first.into_iter().chain(*next).min();
            self.differing.clear();
        }
        let next = *next;
        while !self.is_pausing
            && self.in_flight.len() < turn.shrink.size(limits::REPAIR_KEYS)
            && !self.differing.is_empty()
        {
            if let Err(at_ns) = turn.begin_step(TaskKind::Repairs, None) {
                turn.wake_at(at_ns.min(self.deadline_ns));
                return Progress::Waiting;
            }
            let Some((hash, named)) = self.differing.pop_first() else { break };
            let (bucket, key) = named.clone();
            let target = RepairTarget::Key { bucket, key };
            let options = self.range.options.clone();
            let request = Request::Repair(Repair { target, options });
            let (index, deadline_ns) = (self.started, self.deadline_ns);
            turn.begin(SubRequest { index, request, deadline_ns });
            self.in_flight.insert(index, (hash, named));
            self.started += 1;
        }
        if !self.in_flight.is_empty() || !self.differing.is_empty() {
            return Progress::Waiting;
        }
        let compared = next.map_or(seen.len(), |next| seen.range(..next).count()) as u64;
        turn.answer(Response::Repair(RepairDone { compared, next, ..self.done.clone() }));
        leave(turn)
    }

    /// Adds the outcome of one key's repair to the reply.
    fn add(&mut self, response: &Response) {
        self.done.differing += 1;
        let Response::Repair(repaired) = response else {
            self.done.left += 1;
            return;
        };
        self.done.left += repaired.left;
        for of_key in &repaired.owners {
            if let Some(owner) = self.done.owners.iter_mut().find(|one| one.node == of_key.node) {
                owner.given += of_key.given;
                owner.bytes += of_key.bytes;
                owner.cause = owner.cause.or(of_key.cause);
            }
        }
    }
}

fn leave(turn: &mut Turn<'_>) -> Progress {
    turn.stats.ordered_steps -= 1;
    Progress::Done
}

impl Machine for RepairPartition {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.stats.ordered_steps += 1;
        if turn.stats.ordered_steps > limits::REPAIR_STEPS {
            let retry_after_ms = limits::RETRY_AFTER_MS;
            return self.fail(turn, RequestError::Overloaded { retry_after_ms });
        }
        let left_ns = self.deadline_ns.saturating_sub(turn.now.mono_ns);
        self.compare_until_ns = turn.now.mono_ns + left_ns / 2;
        self.start_until_ns = turn.now.mono_ns + left_ns / 4 * 3;
        turn.wake_at(self.compare_until_ns);
        let RepairRange { class, partition, from, .. } = self.range;
        let (leaves, through) = (Leaves::ALL, KeyHash(u128::MAX));
        let limit = turn.shrink.size(exchange::PAGE_KEYS) as u32;
        let range = ContentsRange { class, partition, leaves, from, through, limit };
        turn.store(StoreRequest::Contents { token: turn.token, range });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let is_listing = matches!(self.phase, RepairPhase::Listing);
        match event {
            StoreEvent::Contents { result: Ok(page), .. } if is_listing => {
                self.phase = RepairPhase::Comparing(ComparedPage::new(turn, self.range.from, page));
                self.ask(turn);
                self.compare_on(turn)
            }
            StoreEvent::Contents { result: Err(_), .. } if is_listing => {
                self.fail(turn, RequestError::Damaged)
            }
            StoreEvent::Refused { reason, .. } if is_listing => self.fail(turn, refusal(reason)),
            StoreEvent::Poisoned { .. } if is_listing => self.fail(turn, RequestError::Stopping),
            // The repairs of the keys handle their own errors.
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match message {
            PeerMessage::Answered { number, answer, .. }
                if self.asked.get(&from) == Some(&number) =>
            {
                self.asked.remove(&from);
                self.receive(turn, from, *answer)
            }
            _ => Progress::Waiting,
        }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.compared.fail(node, OwnerCause::Unreachable);
        self.compare_on(turn)
    }

    /// The client repeats the step. A rebuilt node takes an epoch to record its new store, often just when an operator repairs it.
    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.fail(turn, RequestError::WrongLayout)
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, index: usize, response: Response) -> Progress {
        let Some((hash, named)) = self.in_flight.remove(&index) else { return Progress::Waiting };
        match response {
            Response::Error { error: RequestError::Overloaded { retry_after_ms } } => {
                self.differing.insert(hash, named);
                self.is_pausing = true;
                let at_ns = turn.now.after_ms(retry_after_ms.into());
                turn.wake_at(at_ns.min(self.deadline_ns));
            }
            response => self.add(&response),
        }
        self.repair_on(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.is_pausing = false;
        match self.phase {
            RepairPhase::Listing => self.fail(turn, RequestError::DeadlineExceeded),
            RepairPhase::Comparing(_) if turn.now.mono_ns >= self.compare_until_ns => {
                self.compared.expire();
                self.compare_on(turn)
            }
            RepairPhase::Comparing(_) => {
                turn.wake_at(self.compare_until_ns);
                self.ask(turn);
                self.compare_on(turn)
            }
            RepairPhase::Repairing { .. } => self.repair_on(turn),
        }
    }
}

fn refusal(reason: StoreRefusal) -> RequestError {
    match reason {
        StoreRefusal::Closing => RequestError::Stopping,
        StoreRefusal::Overloaded { retry_after_ms } => RequestError::Overloaded { retry_after_ms },
        _ => RequestError::Overloaded { retry_after_ms: limits::RETRY_AFTER_MS },
    }
}

/// A key with its bucket.
type BucketKey = (BucketName, Key);

/// The result of comparing a page with one owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Comparison {
    Compared,
    /// The owner is busy, and is asked again after a pause.
    Later,
    Failed(OwnerCause),
}

/// A page of this node's keys, compared with the other owners.
#[derive(Clone, Debug)]
struct ComparedPage {
    from: KeyHash,
    /// The last hash of the local list.
    listed_through: KeyHash,
    listed: Vec<Listed>,
    /// The last hash up to which all owners were compared.
    through: KeyHash,
    /// The keys on which some owner differs from this node.
    differing: BTreeMap<KeyHash, BucketKey>,
}

impl ComparedPage {
    fn new(turn: &mut Turn<'_>, from: KeyHash, page: ContentsPage) -> ComparedPage {
        let ((listed, through), differing) = (list_live(turn, page), BTreeMap::new());
        ComparedPage { from, listed_through: through, listed, through, differing }
    }

    /// The question to the other owners.
    fn question(&self, class: ClassId, partition: PartitionId, scope: u64) -> Question {
        let keys = pack_keys(self.listed.iter().map(|listed| (listed.hash, listed.tag)));
        let (from, through, leaves) = (self.from, self.listed_through, Leaves::ALL.0);
        Question::Contents { class, partition, scope, leaves, from, through, keys }
    }

    /// Records an owner's reply. Keys that hash to another partition are ignored.
    fn take(
        &mut self,
        answer: Answer,
        partition: PartitionId,
        partitions: PartitionCount,
    ) -> Comparison {
        let (lacking, differing, extra, through) = match answer {
            Answer::Contents { lacking, differing, extra, through } => {
                (lacking, differing, extra, through)
            }
            Answer::Refused { reason } => return refused(reason),
            _ => return Comparison::Failed(OwnerCause::Damaged),
        };
        if through < self.from {
            return Comparison::Failed(OwnerCause::Damaged);
        }
        self.through = self.through.min(through);
        let places = lacking.into_iter().chain(differing);
        for listed in places.filter_map(|place| self.listed.get(place as usize)) {
            let name = (listed.key.bucket.clone(), listed.key.key.clone());
            self.differing.insert(listed.hash, name);
        }
        for (bucket, key) in extra {
            let hash = KeyHash::of(bucket.as_bytes(), key.as_bytes());
            let is_here = partitions.partition_of(hash) == partition;
            if is_here && (self.from..=through).contains(&hash) {
                self.differing.insert(hash, (bucket, key));
            }
        }
        Comparison::Compared
    }

    /// Ends the comparison. Returns the keys that were seen, those that differ, and the hash after the page.
    fn end(&mut self) -> (BTreeSet<KeyHash>, BTreeMap<KeyHash, BucketKey>, Option<KeyHash>) {
        let listed = self.listed.iter().map(|listed| listed.hash);
        let seen = listed.chain(self.differing.keys().copied()).collect();
        let mut differing = std::mem::take(&mut self.differing);
        differing.retain(|hash, _| *hash <= self.through);
        let next = self.through.0.checked_add(1).map(KeyHash);
        (seen, differing, next)
    }
}

fn refused(reason: Refusal) -> Comparison {
    match reason {
        Refusal::Busy | Refusal::Unknown | Refusal::Overloaded => Comparison::Later,
        Refusal::OtherScope | Refusal::NotShared => Comparison::Failed(OwnerCause::WrongLayout),
        Refusal::Stopping => Comparison::Failed(OwnerCause::Stopping),
        Refusal::Damaged => Comparison::Failed(OwnerCause::Damaged),
        Refusal::Other(reason) => Comparison::Failed(OwnerCause::Other(reason)),
    }
}
