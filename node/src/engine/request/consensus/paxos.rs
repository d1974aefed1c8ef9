//! The coordinator's side of CASPaxos for one request. `kvorum_protocol::version` has the record, and `replica.rs` the acceptor.
//!
//! ```text
//!   a get: read the local record, compare digests ── a majority has it, synced and clean ──> done
//!     │
//!   a write: a majority confirms that the bucket's settings are current
//!     │
//!   step: the local store merges the replies so far; for a write, it also proposes  <──┐
//!     │                                                                                │
//!   round: all owners merge the record, or only its new promise                        │
//!     │   a majority has promised, a higher ballot exists, or a get found newer data ──┘
//!     │
//!   a majority has voted for the state ──> done
//! ```
//!
//! A reply is a *vote* if it is durable, carries the offered promise, and comes from an owner that has lost no data. Holding the state is
//! not enough, because anti-entropy also copies states that were never chosen. A failed condition needs its majority too.
//!
//! **The coordinator votes first, and every majority includes it.** An owner that votes and then loses its disk rebuilds from all other
//! owners. It may read the remaining voters before they vote, but the coordinator already has the record. If the coordinator loses the
//! record as well, by a crash or by corruption, its round ends without a result. So does a round in which only its own vote is late, and
//! another owner takes over.
//!
//! **Settings.** Owners refuse a coordinator whose settings of the bucket are outdated, and it restarts the request once it has caught up.
//! That alone would not do: the coordinator applies a write first, and anti-entropy would spread it. Hence the confirmation. A write from
//! before a change may likewise linger on one owner. So a get that finds a record from other settings takes a ballot, which either
//! completes that write or outranks it for good. It needs none if all owners have the same record.

use kvorum_protocol::message::{Features, OwnerCause, RequestError};
use kvorum_protocol::version::{Agreement, Ballot, ConditionalWrite, Decision};
use kvorum_protocol::{Dot, EncodedSet, SetHead, VersionSet};
use kvorum_ring::NodeId;
use kvorum_store::{Proposal, ReadError, StoreEvent, StoreRefusal, StoreRequest, StoreWrite};

use crate::engine::cluster::quorum::{Owners, Quorum};
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::{Turn, remaining_ms, small};
use crate::engine::planted::Planted;
use crate::engine::random_number;
use crate::engine::replica::{abstention, cause_of};
use crate::engine::request::put::refusal_of;
use crate::epoch::CatalogPhase;
use crate::limits;
use crate::peer_message::{FetchOutcome, PeerMessage, ReplicaRefusal, ReplicateOutcome};

/// How long a request waits for an overloaded store. Only new writes are refused, because giving up later would waste their rounds.
const OVERLOAD_PAUSE_NS: u64 = kvorum_store::limits::RETRY_AFTER_MS as u64 * 1_000_000;

/// How this node's coordination ended.
pub(super) enum Ended {
    Chosen(Chosen),
    /// A get cannot finish without proposing, and was not allowed to.
    NeedsBallot,
    /// The error ignores whether the write [may have been applied](Paxos::may_have_applied).
    Failed(RequestError),
}

/// The state that the answer is based on.
pub(super) struct Chosen {
    /// `None` if the key has no record.
    pub(super) set: Option<EncodedSet>,
    /// As in [`SetHead`], if the get has read only the head.
    pub(super) left_out: Option<(Dot, u32)>,
    pub(super) decision: Option<Decision>,
    pub(super) votes: usize,
}

/// The local record, as a get has read it.
#[derive(Clone)]
enum Own {
    Absent,
    Whole(EncodedSet),
    Head(Box<SetHead>),
}

impl Own {
    fn set(&self) -> Option<&EncodedSet> {
        match self {
            Own::Absent => None,
            Own::Whole(set) => Some(set),
            Own::Head(head) => Some(&head.set),
        }
    }

    /// How long to wait for digests, in milliseconds.
    fn patience_ms(&self) -> u64 {
        let bytes = match self {
            Own::Absent => 0,
            Own::Whole(set) => set.encoded().len(),
            Own::Head(head) => head.set.encoded().len() + head.left_out.1 as usize,
        };
        match bytes > kvorum_store::limits::BULK_RECORD_BYTES {
            true => limits::LONG_DIGEST_PATIENCE_MS,
            false => limits::DIGEST_PATIENCE_MS,
        }
    }

    fn equals(&self, outcome: &FetchOutcome) -> bool {
        match (self, outcome) {
            (Own::Absent, FetchOutcome::Absent) => true,
            (Own::Whole(set), FetchOutcome::Digest { digest }) => set.digest() == *digest,
            (Own::Head(head), FetchOutcome::Digest { digest }) => head.digest == *digest,
            _ => false,
        }
    }
}

#[derive(Clone)]
enum Phase {
    /// This node does not coordinate.
    Idle,
    /// A get reads the local record.
    Reading,
    /// A get compares that record with the digests of a bare majority.
    Comparing { own: Own, asked: Owners },
    /// A majority is asked to confirm the bucket's settings, or that this node is still a member.
    Confirming,
    /// The local store takes a step.
    Stepping,
    /// The owners vote on this record.
    Voting { offered: EncodedSet, decision: Option<Decision> },
    /// A higher ballot has preempted the round, or a store is overloaded.
    BackingOff,
}

#[derive(Clone)]
pub(super) struct Paxos {
    pub(super) place: Place,
    pub(super) deadline_ns: u64,
    /// The revision of the bucket's settings.
    pub(super) revision: u64,
    /// `None` for a get.
    pub(super) write: Option<ConditionalWrite>,
    /// Whether a get needs the bytes of values, and not only their metadata.
    pub(super) needs_values: bool,
    phase: Phase,
    /// Whether steps use a ballot of this node. Otherwise a get only replicates the newest record.
    proposes: bool,
    votes: Quorum,
    round: u32,
    /// When the round began, in monotonic nanoseconds.
    round_ns: u64,
    /// How many rounds were preempted.
    preempted: u32,
    /// The merge of the replies that the local store has yet to see.
    learned: Option<EncodedSet>,
    /// The ballot that those replies have won.
    won: Option<Ballot>,
    /// A get has merged the records of a majority, so its record is at least as new as any write that ended before it began.
    is_current: bool,
    /// Local steps that are not durable yet.
    unsynced: u32,
    /// A step has applied the write, or its result was not awaited.
    has_applied: bool,
}

impl Paxos {
    pub(super) fn new(place: Place, deadline_ns: u64) -> Paxos {
        Paxos {
            votes: Quorum::new(0, &[], |_| true),
            place,
            deadline_ns,
            revision: 0,
            write: None,
            needs_values: true,
            phase: Phase::Idle,
            proposes: false,
            round: 0,
            round_ns: 0,
            preempted: 0,
            learned: None,
            won: None,
            is_current: false,
            unsynced: 0,
            has_applied: false,
        }
    }

    /// The size of a majority.
    pub(super) fn needed(&self) -> u8 {
        small(self.place.n() / 2 + 1)
    }

    /// Whether the local store may have applied the write.
    pub(super) fn may_have_applied(&self) -> bool {
        self.has_applied || self.write.is_some() && matches!(self.phase, Phase::Stepping)
    }

    pub(super) fn start(&mut self, turn: &mut Turn<'_>, proposes: bool) -> Option<Ended> {
        (self.phase, self.proposes) = (Phase::Reading, proposes);
        self.votes = Quorum::new(0, &self.place.owners, |node| turn.reaches(node));
        // The store also abstains during a rebuild. But it may apply a step only afterwards, with the floor from before the rebuild.
        if !turn.may_vote() || proposes && turn.rebuild.is_rebuilding() {
            return self.abstain(turn, false);
        }
        if !self.is_possible(turn) && !Planted::FallbackVotes.is_armed(turn.planted) {
            return self.fail();
        }
        if self.write.is_some()
            && turn.view.epoch.catalog != CatalogPhase::Absent
            && !Planted::NoConfirmation.is_armed(turn.planted)
        {
            return self.confirm(turn);
        }
        // Tombstone GC continues without a lost node. Its floor then gives it too low a ballot, and even a get would offer a state that
        // the other owners have removed. No peer confirms such a node.
        let may_be_outdated = proposes || turn.peers.has_started_with_records;
        if may_be_outdated
            && !turn.peers.has_confirmed_epoch
            && turn.view.knows(Features::CATALOG).is_ok()
        {
            return self.confirm(turn);
        }
        if proposes {
            return self.step(turn);
        }
        turn.wake_at(self.deadline_ns);
        let (token, key) = (turn.token, self.place.key.clone());
        turn.store(match self.needs_values {
            true => StoreRequest::Read { token, key },
            false => StoreRequest::ReadHead { token, key },
        });
        None
    }

    fn confirm(&mut self, turn: &mut Turn<'_>) -> Option<Ended> {
        self.votes.count(turn.me);
        for node in self.votes.awaited() {
            turn.send(node, PeerMessage::Confirm { bucket: self.place.key.bucket.clone() });
        }
        turn.wake_at(self.deadline_ns);
        self.phase = Phase::Confirming;
        self.tally_confirmations(turn)
    }

    fn tally_confirmations(&mut self, turn: &mut Turn<'_>) -> Option<Ended> {
        let confirmed = self.votes.counted();
        if self.place.is_majority(turn.planted, |node| confirmed.contains(&node)) {
            return self.step(turn);
        }
        if self.is_possible(turn) { None } else { self.fail() }
    }

    fn step(&mut self, turn: &mut Turn<'_>) -> Option<Ended> {
        let (won, floor, wall_ms) = (self.won, turn.epochs.floor(), turn.now.wall_ms);
        let (earliest_ms, mut latest_ms) = turn.clocks.bounds_ms(turn.now);
        if let Some(write) = &mut self.write {
            write.passed_ms = match turn.clocks.is_settled() {
                _ if Planted::RetentionByOwnClock.is_armed(turn.planted) => {
                    turn.clocks.own_wall_ms(turn.now)
                }
                false if !Planted::RetentionByKnownClocks.is_armed(turn.planted) => 0,
                _ => earliest_ms,
            };
        }
        let (write, bucket_revision) = (&self.write, self.revision);
        if Planted::SlowClockLimitsOperations.is_armed(turn.planted) {
            latest_ms = wall_ms;
        }
        // Only what has certainly expired is deleted. Until a peer has told it the time, this node's clock may be the one that is fast.
        let wall_ms = if turn.clocks.is_unconfirmed() { 0 } else { wall_ms.min(earliest_ms) };
        let proposal = || {
            Box::new(Proposal {
                won,
                write: write.clone(),
                floor,
                bucket_revision,
                wall_ms,
                latest_ms,
            })
        };
        let proposal = self.proposes.then(proposal);
        let write = StoreWrite::Vote { set: self.learned.clone(), proposal };
        let (token, key) = (turn.token, self.place.key.clone());
        turn.store(StoreRequest::Write { token, key, hint: None, write });
        turn.wake_at(self.deadline_ns);
        self.phase = Phase::Stepping;
        None
    }

    /// Starts a round for the record that a step has left in the local store.
    fn offer(
        &mut self,
        turn: &mut Turn<'_>,
        set: EncodedSet,
        decision: Option<Decision>,
    ) -> Option<Ended> {
        (self.phase, self.learned, self.won) = (Phase::Idle, None, None);
        if let (Some(write), Some(Decision::Applied(_))) = (&mut self.write, decision) {
            (self.has_applied, write.may_be_applied) = (true, true);
        }
        let needs_no_votes = match decision {
            Some(Decision::Stale(_) | Decision::Premature) => true,
            Some(Decision::ConditionFailed(_)) => Planted::FailsUnconfirmed.is_armed(turn.planted),
            Some(Decision::NeedsArchive) => Planted::ArchivesUnchosen.is_armed(turn.planted),
            _ => false,
        };
        if needs_no_votes {
            return self.choose(Some(set), decision);
        }
        // The first round comes before this check, because the local record may merely be stale.
        if !self.proposes && self.round > 0 && !self.is_final(turn, &set) {
            return Some(Ended::NeedsBallot);
        }
        let is_blind = self.write.as_ref().is_some_and(|write| write.condition.is_none());
        if !is_clean(&set) && is_blind && Planted::PutUnprepared.is_armed(turn.planted) {
            self.won = Some(set.promised());
            return self.step(turn);
        }
        let offered = match is_clean(&set) || !self.proposes {
            true => set,
            false => EncodedSet::new(&VersionSet::promise(set.promised())),
        };
        (self.round, self.round_ns) = (self.round + 1, turn.now.mono_ns);
        self.votes = Quorum::new(0, &self.place.owners, |node| turn.reaches(node));
        let (round, deadline_ms) = (self.round, remaining_ms(turn.now, self.deadline_ns));
        for node in self.votes.awaited() {
            if node != turn.me {
                let (key, set) = (self.place.key.clone(), offered.clone());
                turn.send(node, PeerMessage::Accept { round, key, set, deadline_ms });
            }
        }
        self.phase = Phase::Voting { offered, decision };
        self.tally(turn)
    }

    /// Handles an owner's durable reply. `held` is its record, if that differs from the offered one.
    fn receive(
        &mut self,
        turn: &mut Turn<'_>,
        node: NodeId,
        held: Option<EncodedSet>,
    ) -> Option<Ended> {
        let Phase::Voting { offered, .. } = &self.phase else { return None };
        if let Some(held) = held {
            let is_copy =
                Planted::CopyIsVote.is_armed(turn.planted) && held.rank() == offered.rank();
            let is_preempted = held.promised() != offered.promised() && !is_copy;
            let merged = self.learned.as_ref().map(|it| EncodedSet::bounded(&it.merge(&held)));
            match merged.unwrap_or(Ok(held)) {
                Ok(merged) => self.learned = Some(merged),
                Err(_) => return self.lose(turn, node, OwnerCause::Oversized),
            }
            if is_preempted {
                return self.back_off(turn);
            }
        }
        self.votes.count(node);
        self.tally(turn)
    }

    fn tally(&mut self, turn: &mut Turn<'_>) -> Option<Ended> {
        let Phase::Voting { offered, decision } = &self.phase else { return None };
        let mut voters = self.votes.counted();
        if Planted::FallbackVotes.is_armed(turn.planted) {
            let fallbacks = turn.view.fallbacks(self.place.key.class, self.place.key.partition);
            voters.extend(self.votes.failures().iter().map(|it| it.node).take(fallbacks.len()));
        }
        let has_own = voters.contains(&turn.me) || Planted::OwnVoteSkipped.is_armed(turn.planted);
        let is_majority = self.place.is_majority(turn.planted, |node| voters.contains(&node));
        if !(has_own && is_majority) {
            if is_majority {
                // Only the local disk is late. If it hangs, the other owners can decide without this one.
                let patience_ns = turn.now.after_ms(limits::OWN_VOTE_PATIENCE_MS);
                turn.wake_at(patience_ns.min(self.deadline_ns));
            }
            if self.is_possible(turn) {
                return None;
            }
            let is_busy = self.votes.failures().iter().any(|it| it.cause == OwnerCause::Overloaded);
            return if is_busy { self.pause(turn, OVERLOAD_PAUSE_NS) } else { self.fail() };
        }
        if self.proposes && !is_clean(offered) {
            self.won = Some(offered.promised());
            return self.step(turn);
        }
        let is_newest = self.learned.is_none() || self.is_current;
        if self.proposes || is_newest && self.is_final(turn, offered) {
            return self.choose(Some(offered.clone()), *decision);
        }
        if !is_newest && Planted::ReadUnconfirmed.is_armed(turn.planted) {
            return self.choose(self.learned.clone(), None);
        }
        self.is_current = true;
        self.step(turn)
    }

    /// Waits for a random, doubling time, so that the other coordinator can finish. The first preemption is usually by an idle ballot.
    fn back_off(&mut self, turn: &mut Turn<'_>) -> Option<Ended> {
        self.preempted += 1;
        if self.preempted == 1 {
            return self.step(turn);
        }
        let took_ns = turn.now.mono_ns.saturating_sub(self.round_ns).max(1);
        let most_ns = took_ns << self.preempted.min(limits::BALLOT_BACKOFF_DOUBLINGS);
        let draw = random_number(turn.token.0 ^ u64::from(self.round), "ballots");
        self.pause(turn, 1 + draw % most_ns)
    }

    fn pause(&mut self, turn: &mut Turn<'_>, pause_ns: u64) -> Option<Ended> {
        turn.wake_at((turn.now.mono_ns + pause_ns).min(self.deadline_ns));
        self.phase = Phase::BackingOff;
        None
    }

    /// Whether a write with earlier settings may still wait on some owner to replace this record. The first write of a key would have left
    /// its promise on a majority.
    fn is_from_other_settings(&self, turn: &Turn<'_>, set: &VersionSet) -> bool {
        set.rank().0 != Ballot::default()
            && set.bucket_revision() != self.revision
            && !Planted::GetIgnoresRevision.is_armed(turn.planted)
    }

    /// Whether a get may return this record once a majority has voted for it.
    fn is_final(&self, turn: &Turn<'_>, set: &VersionSet) -> bool {
        is_readable(turn, set) && !self.is_from_other_settings(turn, set)
    }

    fn is_possible(&self, turn: &Turn<'_>) -> bool {
        let voters = self.votes.counted();
        self.place
            .is_majority(turn.planted, |node| voters.contains(&node) || self.votes.awaits(node))
    }

    fn choose(&mut self, set: Option<EncodedSet>, decision: Option<Decision>) -> Option<Ended> {
        self.phase = Phase::Idle;
        Some(Ended::Chosen(Chosen { set, left_out: None, decision, votes: self.votes.got() }))
    }

    fn fail(&mut self) -> Option<Ended> {
        (self.has_applied, self.phase) = (self.may_have_applied(), Phase::Idle);
        let (needed, causes) = (self.needed(), self.votes.failures());
        let got = small(self.votes.possible()).min(needed - 1);
        Some(Ended::Failed(RequestError::Unavailable { needed, got, causes }))
    }

    /// Stops coordinating, because the local store may have lost votes: with `in_doubt`, only those in the key's corrupt record.
    pub(super) fn abstain(&mut self, turn: &Turn<'_>, in_doubt: bool) -> Option<Ended> {
        if matches!(self.phase, Phase::Idle) {
            return None;
        }
        self.votes = Quorum::new(0, &self.place.owners, |node| turn.reaches(node));
        self.votes.fail(turn.me, cause_of(abstention(in_doubt)));
        self.fail()
    }

    /// Stops waiting for a peer.
    pub(super) fn lose(
        &mut self,
        turn: &mut Turn<'_>,
        node: NodeId,
        cause: OwnerCause,
    ) -> Option<Ended> {
        self.votes.fail(node, cause);
        match &self.phase {
            Phase::Comparing { asked, .. } if asked.contains(&node) => self.step(turn),
            Phase::Confirming => self.tally_confirmations(turn),
            _ => self.tally(turn),
        }
    }
}

/// The fast path of a get. If anything differs or is late, a round with all owners follows.
impl Paxos {
    fn choose_own(&mut self, own: Own) -> Option<Ended> {
        let (set, left_out) = match own {
            Own::Absent => (None, None),
            Own::Whole(set) => (Some(set), None),
            Own::Head(head) => (Some(head.set), Some(head.left_out)),
        };
        self.phase = Phase::Idle;
        Some(Ended::Chosen(Chosen { set, left_out, decision: None, votes: self.votes.got() }))
    }

    fn receive_own(&mut self, turn: &mut Turn<'_>, own: Own, synced: bool) -> Option<Ended> {
        match synced && own.set().is_none_or(|own| is_readable(turn, own)) {
            true => self.compare(turn, own),
            false => self.step(turn),
        }
    }

    /// Asks as few peers as a majority needs for their digests, or all owners if the record is from other settings.
    fn compare(&mut self, turn: &mut Turn<'_>, own: Own) -> Option<Ended> {
        let (me, epoch, mut asked) = (turn.me, &turn.view.epoch, Owners::new());
        self.votes.count(me);
        let mut peers = self.votes.awaited();
        // Unlike a vote, a digest does not say whether the epoch lists its sender's store.
        peers
            .retain(|it| turn.prefers(*it) && (epoch.number == 0 || epoch.stores.contains_key(it)));
        // The same choice for all keys lets many requests share a packet.
        peers.sort_unstable_by(|left, right| right.cmp(left));
        let needs_all = own.set().is_some_and(|own| self.is_from_other_settings(turn, own));
        // A former owner may still hand over such a write.
        if needs_all
            && epoch.former().is_some()
            && !Planted::GetTrustsHandover.is_armed(turn.planted)
        {
            return self.step(turn);
        }
        let is_majority = |asked: &Owners| {
            self.place.is_majority(turn.planted, |node| node == me || asked.contains(&node))
        };
        while !is_majority(&asked) || needs_all && asked.len() + 1 < self.place.owners.len() {
            let Some(peer) = peers.pop() else { return self.step(turn) };
            asked.push(peer);
        }
        if asked.is_empty() {
            return self.choose_own(own);
        }
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        for node in &asked {
            let key = self.place.key.clone();
            turn.send(*node, PeerMessage::Fetch { key, digest_only: true, deadline_ms });
        }
        let patience_ms = own.patience_ms().min(u64::from(deadline_ms) / 4);
        turn.wake_at(turn.now.after_ms(patience_ms));
        self.phase = Phase::Comparing { own, asked };
        None
    }

    fn receive_digest(
        &mut self,
        turn: &mut Turn<'_>,
        node: NodeId,
        outcome: &FetchOutcome,
        counts: bool,
    ) -> Option<Ended> {
        let Phase::Comparing { own, asked } = &mut self.phase else { return None };
        if !(counts && own.equals(outcome)) {
            return self.step(turn);
        }
        asked.retain(|it| *it != node);
        self.votes.count(node);
        let own = asked.is_empty().then(|| std::mem::replace(own, Own::Absent))?;
        self.choose_own(own)
    }
}

/// Events.
impl Paxos {
    pub(super) fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Option<Ended> {
        self.unsynced += u32::from(matches!(event, StoreEvent::Voted { .. }));
        match (&self.phase, event) {
            (
                Phase::Reading,
                StoreEvent::Read { result: Ok(own), synced, rebuilding: false, .. },
            ) => self.receive_own(turn, own.map_or(Own::Absent, Own::Whole), synced),
            (Phase::Reading, StoreEvent::Head { head, rebuilding: false, .. }) => {
                self.receive_own(turn, Own::Head(head), true)
            }
            (Phase::Reading, StoreEvent::Head { .. }) => self.abstain(turn, false),
            (Phase::Reading, StoreEvent::Read { result, .. }) => {
                self.abstain(turn, matches!(result, Err(ReadError::Damaged)))
            }
            (Phase::Stepping, StoreEvent::Voted { abstains: true, in_doubt, .. }) => {
                // The store has proposed nothing.
                self.phase = Phase::Reading;
                self.abstain(turn, in_doubt)
            }
            (Phase::Stepping, StoreEvent::Voted { set, decision, .. }) => {
                self.offer(turn, set, decision)
            }
            (
                Phase::Stepping,
                StoreEvent::Refused { reason: StoreRefusal::Overloaded { .. }, .. },
            ) if self.round > 0 || self.write.is_none() => self.pause(turn, OVERLOAD_PAUSE_NS),
            (Phase::Reading | Phase::Stepping, StoreEvent::Refused { reason, .. }) => {
                self.phase = Phase::Idle;
                Some(Ended::Failed(refusal_of(reason)))
            }
            (_, StoreEvent::Durable { .. }) => {
                self.unsynced = self.unsynced.saturating_sub(1);
                if self.unsynced == 0 { self.receive(turn, turn.me, None) } else { None }
            }
            _ => None,
        }
    }

    pub(super) fn on_reply(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        message: PeerMessage,
    ) -> Option<Ended> {
        match message {
            _ if !self.votes.awaits(from) => None,
            // The reply's position has started a catch-up, which restarts the request.
            PeerMessage::Confirmed { refusal: Some(ReplicaRefusal::Outdated) }
            | PeerMessage::Accepted {
                outcome: ReplicateOutcome::Refused { reason: ReplicaRefusal::Outdated },
                ..
            } => None,
            PeerMessage::Confirmed { refusal } if matches!(self.phase, Phase::Confirming) => {
                match refusal {
                    None => self.votes.count(from),
                    Some(reason) => self.votes.fail(from, cause_of(reason)),
                };
                self.tally_confirmations(turn)
            }
            PeerMessage::Fetched { outcome, rebuilding, synced, .. } => {
                self.receive_digest(turn, from, &outcome, synced && !rebuilding)
            }
            PeerMessage::Accepted { round, outcome, held } if round == self.round => {
                match outcome {
                    ReplicateOutcome::Durable => self.receive(turn, from, held),
                    ReplicateOutcome::Refused { reason } => self.lose(turn, from, cause_of(reason)),
                }
            }
            _ => None,
        }
    }

    pub(super) fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Option<Ended> {
        let is_in_time = turn.now.mono_ns < self.deadline_ns;
        if is_in_time && !matches!(self.phase, Phase::Voting { .. }) {
            return self.step(turn);
        }
        self.votes.expire();
        if Planted::FailsWhileStepping.is_armed(turn.planted) {
            self.phase = Phase::Idle;
        }
        self.fail()
    }
}

fn is_clean(set: &VersionSet) -> bool {
    set.agreement().is_none_or(Agreement::is_clean)
}

/// Whether a get may return this record once a majority has it. Under a higher promise, the state may never have been chosen.
fn is_readable(turn: &Turn<'_>, set: &VersionSet) -> bool {
    (is_clean(set) || Planted::AlikeIsChosen.is_armed(turn.planted))
        && (!set.has_expired(turn.now.wall_ms) || Planted::ExpiryUnwritten.is_armed(turn.planted))
}
