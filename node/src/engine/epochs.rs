//! Epochs: how a node learns, persists and adopts a new cluster configuration, and fences off peers that use another one.
//!
//! **Persist, then act.** A node adopts an epoch only once it is on disk. So a crash never returns it to an epoch that peers saw it leave.
//!
//! **Fencing.** Every frame carries its sender's epoch number. Nodes exchange records, and requests about them, only within one epoch. A
//! frame from an older epoch is dropped, and its sender is sent the current epoch. A frame from a newer epoch waits until this node has
//! adopted that epoch. The proposer broadcasts a chosen epoch, and a node that misses the broadcast catches up on its next message.
//!
//! **Machines.** A machine belongs to the epoch in which it started, and cannot talk to peers after that epoch ends. Client requests
//! restart in the new epoch, writes as retries, so clients do not notice the change.
//!
//! `epochs/paxos.rs` chooses the next epoch, on an operator's command (`epochs/steps.rs`) or when a phase is complete
//! (`epochs/coordinator.rs`). Each phase gives a node migration work, whose progress is reported as a [`Duty`]: see `sync/rebalance.rs`.

mod coordinator;
pub(crate) mod paxos;
pub(crate) mod status;
pub(crate) mod steps;
pub(crate) mod survey;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvorum_protocol::message::{Duty, FragmentsLeft};
use kvorum_protocol::version::Floor;
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{Now, StoreRequest, Token};

use crate::engine::Engine;
use crate::engine::cluster::view::ClusterView;
use crate::engine::effect::Effect;
use crate::engine::kernel::machine::Progress;
use crate::engine::planted::Planted;
use crate::epoch::{Epoch, Kept, Vote, Walked};
use crate::limits;
use crate::peer_message::{PeerFrame, PeerMessage};

/// A reply that is held back until a vote or the floor is on disk.
#[derive(Clone, Debug)]
struct Owed {
    /// The value that `Epochs::durable` must reach.
    change: u64,
    to: NodeId,
    frame: PeerFrame,
}

/// This node's epoch, its Paxos vote and its migration progress.
#[derive(Clone, Debug)]
pub(crate) struct Epochs {
    /// The state to persist. Its epoch is ahead of the adopted one while it is being written.
    kept: Kept,
    /// The number of changes to `kept`, and how many of them are durable.
    changes: u64,
    durable: u64,
    /// The change that last raised the floor.
    floor_change: u64,
    /// The snapshot that is being written, with its number of changes.
    keeping: Option<(u64, Arc<Kept>)>,
    owed: Vec<Owed>,
    /// Requests from a newer epoch, which wait until it is adopted.
    parked: VecDeque<(NodeId, PeerFrame)>,
    /// When each peer may next be notified of an epoch mismatch, in monotonic nanoseconds.
    told: BTreeMap<NodeId, u64>,
    /// The latest fragment counts from `bulk`, with the `since` of the phase that they refer to.
    fragments: Option<(u64, FragmentsLeft)>,
    /// Records and bytes that were received or handed over in this phase.
    moved: (u64, u64),
    coordinator: coordinator::ChangeCoordinator,
    /// When the engine last adopted an epoch, or else the time of its first input, in monotonic nanoseconds.
    adopted_ns: Option<u64>,
}

impl Epochs {
    pub(crate) fn new(kept: Kept) -> Epochs {
        Epochs {
            kept,
            changes: 0,
            durable: 0,
            floor_change: 0,
            keeping: None,
            owed: Vec::new(),
            parked: VecDeque::new(),
            told: BTreeMap::new(),
            fragments: None,
            moved: (0, 0),
            coordinator: coordinator::ChangeCoordinator::default(),
            adopted_ns: None,
        }
    }

    pub(crate) fn kept(&self) -> &Kept {
        &self.kept
    }

    /// Gives access to the persistent state. It is written after the current input has been handled.
    fn change(&mut self) -> &mut Kept {
        self.changes += 1;
        &mut self.kept
    }

    /// Records a chosen epoch, unless it or a later one is already known. The epoch is adopted once it is on disk.
    pub(crate) fn learn(&mut self, me: NodeId, epoch: Arc<Epoch>, planted: Option<Planted>) {
        if epoch.number <= self.kept.epoch.number {
            return;
        }
        let is_ready =
            self.kept.is_ready_for(&epoch) || Planted::DoneSurvivesWipe.is_armed(planted);
        let kept = self.change();
        // A node with a new directory learns here that an earlier store may have voted for keys.
        let voter = |epoch: &Epoch| epoch.consensus.and(epoch.stores.get(&me).copied());
        let is_replaced =
            voter(&kept.epoch).is_none() && voter(&epoch).is_some_and(|store| store != kept.store);
        kept.lacks |= (!is_ready || is_replaced) && epoch.layout.member(me).is_some();
        if epoch.since != kept.epoch.since && !Planted::BookmarkOutlivesChange.is_armed(planted) {
            kept.walked.clear();
        }
        (kept.epoch, kept.vote) = (epoch, Vote::default());
    }

    /// Marks this node's migration work as done, for the phase that began at epoch `since`.
    pub(crate) fn finish(&mut self, since: u64) {
        if self.kept.epoch.since == since && !self.kept.is_done() {
            self.change().done = Some(since);
        }
    }

    /// Saves a checkpoint of the copy that began at epoch `since`.
    pub(crate) fn save_checkpoint(&mut self, since: u64, walked: Vec<Walked>) {
        if self.kept.epoch.since == since && self.kept.walked != walked {
            self.change().walked = walked;
        }
    }

    /// Resets migration progress after local data loss. A node that is not an owner now must rebuild when it becomes one.
    pub(crate) fn lose(&mut self, is_owner: bool) {
        if self.kept.done.is_some() || !self.kept.walked.is_empty() {
            let kept = self.change();
            (kept.done, kept.walked) = (None, Vec::new());
        }
        if !is_owner && !self.kept.lacks {
            self.change().lacks = true;
        }
    }

    /// Records the end of a rebuild whose sources came from epoch `by`.
    pub(crate) fn note_rebuilt(&mut self, me: NodeId, by: &Epoch) {
        if self.kept.lacks && self.kept.epoch.number == by.number && by.has_owner(me) {
            self.change().lacks = false;
        }
    }

    /// The floor for keys of `consensus` buckets. After the loss of a majority, it is above every revision that the lost nodes issued.
    pub(crate) fn floor(&self) -> Floor {
        let losses = u64::from(self.kept.epoch.consensus.unwrap_or(0));
        let count = losses.saturating_mul(limits::REVISIONS_SKIPPED);
        self.kept.floor.join(Floor { count, ..Floor::default() })
    }

    pub(crate) fn raise_floor(&mut self, to: Floor) {
        let floor = self.kept.floor.join(to);
        if floor != self.kept.floor {
            self.change().floor = floor;
            self.floor_change = self.changes;
        }
    }

    pub(crate) fn is_floor_durable(&self) -> bool {
        self.floor_change <= self.durable
    }

    /// Counts a record that was received or handed over.
    pub(crate) fn count(&mut self, bytes: usize) {
        self.moved = (self.moved.0 + 1, self.moved.1 + bytes as u64);
    }

    pub(super) fn note_fragments(&mut self, since: u64, left: FragmentsLeft) {
        self.fragments = Some((since, left));
    }

    /// A lower bound on the time since ownership last changed. `None` if it has never changed.
    pub(crate) fn unchanged_ms(&self, now: Now, epoch: &Epoch) -> Option<u64> {
        let since_ns = self.adopted_ns.filter(|_| epoch.is_resting()).unwrap_or(now.mono_ns);
        (epoch.since > 0).then(|| now.mono_ns.saturating_sub(since_ns) / NS_PER_MS)
    }

    /// When the change coordinator's next check is due, in monotonic nanoseconds.
    pub(super) fn next_ns(&self) -> Option<u64> {
        self.coordinator.next_ns()
    }

    /// Rate-limits the messages to a peer about an epoch mismatch.
    fn may_tell(&mut self, now: Now, node: NodeId) -> bool {
        let is_due = self.told.get(&node).is_none_or(|next_ns| *next_ns <= now.mono_ns);
        if is_due {
            self.told.insert(node, now.after_ms(limits::TELL_EPOCH_MS));
        }
        is_due
    }
}

impl Engine {
    /// Restores the state that an earlier process saved. Call this before the first input.
    pub fn resume(mut self, kept: Kept) -> Engine {
        if kept.epoch.number > 0 {
            self.view = Arc::new(self.view.with_epoch(kept.epoch.clone()));
        }
        self.epochs = Epochs::new(kept);
        self
    }

    /// The epoch that this node has adopted.
    pub fn epoch(&self) -> &Arc<Epoch> {
        &self.view.epoch
    }

    /// This node's migration progress in the current phase.
    pub fn duty(&self) -> Duty {
        let (epochs, epoch) = (&self.epochs, &self.view.epoch);
        let (partitions_done, partitions) = match epoch.former() {
            Some(_) => self.rebalancing.progress(),
            None => self.rebuild.progress(),
        };
        let is_whole = !self.rebuild.is_rebuilding();
        Duty {
            done: epochs.kept.epoch.since == epoch.since && epochs.kept.is_done() && is_whole,
            partitions_done,
            partitions,
            records: epochs.moved.0,
            bytes: epochs.moved.1,
            fragments: epochs.fragments.filter(|said| said.0 == epoch.since).map(|said| said.1),
        }
    }

    /// Installs a new view. Its epoch is ignored once an epoch has been chosen by Paxos.
    pub(super) fn set_view(&mut self, now: Now, view: Arc<ClusterView>) {
        let epoch = &self.view.epoch;
        self.view = match epoch.number == 0 && view.epoch.number == 0 {
            true => view,
            false => Arc::new(view.with_epoch(epoch.clone())),
        };
        self.follow_view(now);
    }

    fn follow_view(&mut self, now: Now) {
        let members = &self.view.members;
        self.clocks.keep(|node| members.iter().any(|member| member.id == node));
        self.anti_entropy.forget_shared();
        if self.anti_entropy.is_behind_any() {
            // The peers that share partitions may have changed.
            self.fall_behind(now);
        }
        self.tombstone_gc.forget_owned();
        self.plan_walks(now);
    }

    /// On the first input, resumes the migration work of the restored epoch.
    pub(super) fn resume_migration(&mut self, now: Now) {
        if self.epochs.adopted_ns.is_some() {
            return;
        }
        self.epochs.adopted_ns = Some(now.mono_ns);
        if self.view.epoch.number > 0 {
            self.plan_walks(now);
            self.rebalancing.schedule(now);
        }
        self.rebuild_if_lacking();
    }

    fn rebuild_if_lacking(&mut self) {
        let lacks = self.epochs.kept.lacks && self.view.epoch.has_owner(self.me);
        let is_whole = Planted::DoneSurvivesWipe.is_armed(self.options.planted);
        if lacks && !is_whole && !self.rebuild.will_rebuild() {
            // No machine waits for a reply: the store announces the rebuild with an event.
            self.effects.push_back(Effect::Store(StoreRequest::BeginRefilling { token: Token(0) }));
        }
    }

    /// Persists pending changes, one write at a time.
    pub(super) fn keep(&mut self, now: Now) {
        if Planted::ActsBeforeKeeping.is_armed(self.options.planted) {
            self.adopt(now, self.epochs.kept.epoch.clone());
        }
        let epochs = &mut self.epochs;
        if epochs.changes > epochs.durable && epochs.keeping.is_none() {
            let kept = Arc::new(epochs.kept.clone());
            epochs.keeping = Some((epochs.changes, kept.clone()));
            self.effects.push_back(Effect::Keep(kept));
        }
    }

    /// Called when the last [`Effect::Keep`] is on disk. Adopts its epoch, and sends the votes that were held back.
    pub(super) fn handle_persisted(&mut self, now: Now) {
        let Some((durable, kept)) = self.epochs.keeping.take() else { return };
        self.epochs.durable = durable;
        self.adopt(now, kept.epoch.clone());
        let owed = self.epochs.owed.extract_if(.., |owed| owed.change <= durable);
        for Owed { to, frame, .. } in owed.collect::<Vec<_>>() {
            self.give(now, to, frame);
        }
    }

    /// Replies to a peer or to this node, once all changes so far are durable.
    pub(super) fn answer_durably(
        &mut self,
        now: Now,
        (to, token): (NodeId, u64),
        message: PeerMessage,
    ) {
        let frame = PeerFrame { token, epoch: self.view.epoch.number, message };
        let early = u64::from(Planted::VoteToldBeforeKept.is_armed(self.options.planted));
        match self.epochs.changes {
            change if change > self.epochs.durable + early => {
                self.epochs.owed.push(Owed { change, to, frame });
            }
            _ => self.give(now, to, frame),
        }
    }

    fn give(&mut self, now: Now, to: NodeId, frame: PeerFrame) {
        if frame.epoch == self.view.epoch.number {
            self.send_to_any(now, to, frame.token, frame.message);
        }
    }

    fn adopt(&mut self, now: Now, epoch: Arc<Epoch>) {
        if epoch.number <= self.view.epoch.number {
            return;
        }
        if epoch.since != self.view.epoch.since {
            self.epochs.moved = (0, 0);
        }
        if let Some((_, left)) = &mut self.epochs.fragments
            && epoch.gone != self.view.epoch.gone
        {
            // Any part of a large value may now lack fragments, until `bulk` has checked it.
            left.to_move = left.held;
        }
        self.view = Arc::new(self.view.with_epoch(epoch.clone()));
        self.effects.push_back(Effect::Adopted(epoch.clone()));
        self.stats.epochs += 1;
        self.epochs.told.clear();
        self.epochs.adopted_ns = Some(now.mono_ns);
        self.epochs.coordinator = coordinator::ChangeCoordinator::default();
        if !Planted::ReclaimsAcross.is_armed(self.options.planted) {
            self.tombstone_gc.promises.forget_watches();
        }
        self.rebuild_if_lacking();
        self.follow_view(now);
        let (gone, up): (Vec<NodeId>, Vec<NodeId>) =
            self.peers.all_up().into_iter().partition(|node| epoch.gone.contains(node));
        gone.iter().for_each(|node| self.peers.on_peer_down(*node));
        self.turn_all(now, |machine, turn| match turn.is_behind() {
            true => machine.on_epoch(turn),
            false => Progress::Waiting,
        });
        gone.into_iter().for_each(|node| self.on_peer_down(now, node));
        for node in up {
            self.anti_entropy.on_peer_up(now, self.me, &self.view, node);
        }
        self.damaged.on_peer_up(now);
        self.rebalancing.schedule(now);
        for (from, frame) in std::mem::take(&mut self.epochs.parked) {
            self.handle_peer(now, from, frame);
        }
    }

    /// Sends this node's epoch number to a peer, so that the node with the older epoch catches up.
    pub(super) fn greet(&mut self, node: NodeId) {
        if self.view.epoch.number > 0 {
            self.send(node, 0, PeerMessage::Hello);
        }
    }

    /// Returns the frame if it may be handled now. If the epochs differ, also makes the older node catch up.
    pub(super) fn check_epoch(
        &mut self,
        now: Now,
        from: NodeId,
        frame: PeerFrame,
    ) -> Option<PeerFrame> {
        let epoch = &self.view.epoch;
        let is_gone = epoch.gone.contains(&from);
        if frame.epoch == epoch.number && !is_gone {
            return Some(frame);
        }
        let is_telling = matches!(frame.message, PeerMessage::Epoch { .. });
        let is_ahead = frame.epoch > epoch.number && !is_gone;
        let is_news = !is_ahead || frame.epoch > self.epochs.kept.epoch.number;
        if is_news && !is_telling && self.epochs.may_tell(now, from) {
            let epoch = self.view.epoch.clone();
            let message = if is_ahead { PeerMessage::Hello } else { PeerMessage::Epoch { epoch } };
            self.send(from, 0, message);
        }
        if is_ahead && frame.message.awaits_epoch() {
            if self.epochs.parked.len() < self.options.shrink.size(limits::PARKED_FRAMES) {
                self.epochs.parked.push_back((from, frame));
            }
            return None;
        }
        let is_heard = !frame.message.is_of_epoch()
            || !is_ahead && Planted::ReadsOldEpoch.is_armed(self.options.planted);
        (is_heard && !is_gone).then_some(frame)
    }

    /// Handles an epoch message from a peer or a local machine.
    pub(super) fn handle_epoch_message(
        &mut self,
        now: Now,
        asker: (NodeId, u64),
        message: PeerMessage,
    ) {
        match message {
            PeerMessage::Epoch { epoch } => self.epochs.learn(self.me, epoch, self.options.planted),
            PeerMessage::AskDuty => {
                let (store, duty) = (self.epochs.kept.store, Box::new(self.duty()));
                self.send_to_any(now, asker.0, asker.1, PeerMessage::Duty { store, duty });
            }
            PeerMessage::Propose { ballot, epoch } => self.vote(now, asker, *ballot, epoch),
            _ => {}
        }
    }
}
