//! Acting by an epoch: how a node learns of one, keeps it, adopts it, and holds its peers to it.
//!
//! **Keep, then act.** An epoch is adopted when it is on disk, so that no crash takes a node back behind what others have seen it do.
//!
//! **Stamps.** Every frame carries the number of its sender's epoch. Records, and questions about them, count only between nodes of the
//! same epoch. What comes from an earlier one is dropped, and its sender is told the present epoch. What comes from a later one waits
//! until that is adopted here. That is how epochs spread, too: whoever has chosen one tells everybody, and who has missed it learns it
//! with the next message.
//!
//! **Machines.** A machine belongs to the epoch in which it began. After that it is heard by no peer, and reaches none. Clients' requests
//! are begun again under the new epoch, a write as a retry of itself, so clients notice nothing.
//!
//! The next epoch is chosen in `paxos.rs`, on an operator's order (`steps.rs`) or when a phase is over (`steward.rs`). The duties of the
//! phases are in `../refill/` and `../strays/`.

mod coordinator;
pub(crate) mod paxos;
pub(crate) mod status;
pub(crate) mod steps;
pub(crate) mod survey;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvorum_protocol::message::{Duty, FragmentsLeft};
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

/// An answer that may be given when the vote behind it is on disk.
#[derive(Clone, Debug)]
struct Owed {
    /// The count of changes that has to be durable.
    change: u64,
    to: NodeId,
    frame: PeerFrame,
}

/// See the module's page.
#[derive(Clone, Debug)]
pub(crate) struct Epochs {
    /// What is to be on disk. Its epoch is ahead of the adopted one while it is being written.
    kept: Kept,
    /// Changes of it: all, and those that are durable.
    changes: u64,
    durable: u64,
    /// What is being written, and the count of changes in it.
    keeping: Option<(u64, Arc<Kept>)>,
    owed: Vec<Owed>,
    /// Questions of a later epoch.
    parked: VecDeque<(NodeId, PeerFrame)>,
    /// When each peer of another epoch was last spoken to about that, in monotonic nanoseconds.
    told: BTreeMap<NodeId, u64>,
    /// What the machine of large values said last, and in which duty.
    fragments: Option<(u64, FragmentsLeft)>,
    /// Records and bytes that were taken or given up in this duty.
    moved: (u64, u64),
    steward: coordinator::Steward,
    /// When the engine had its first input, or adopted an epoch last, in monotonic nanoseconds.
    adopted_ns: Option<u64>,
}

impl Epochs {
    pub(crate) fn new(kept: Kept) -> Epochs {
        Epochs {
            kept,
            changes: 0,
            durable: 0,
            keeping: None,
            owed: Vec::new(),
            parked: VecDeque::new(),
            told: BTreeMap::new(),
            fragments: None,
            moved: (0, 0),
            steward: coordinator::Steward::default(),
            adopted_ns: None,
        }
    }

    pub(crate) fn kept(&self) -> &Kept {
        &self.kept
    }

    /// Changes what is kept. It is written at the end of the engine's turn.
    fn change(&mut self) -> &mut Kept {
        self.changes += 1;
        &mut self.kept
    }

    /// An epoch was chosen. It is adopted when it is on disk, unless a later one is known.
    pub(crate) fn learn(&mut self, me: NodeId, epoch: Arc<Epoch>, planted: Option<Planted>) {
        if epoch.number <= self.kept.epoch.number {
            return;
        }
        let is_ready =
            self.kept.is_ready_for(&epoch) || Planted::DoneSurvivesWipe.is_armed(planted);
        let kept = self.change();
        kept.lacks |= !is_ready && epoch.layout.member(me).is_some();
        if epoch.since != kept.epoch.since && !Planted::BookmarkOutlivesChange.is_armed(planted) {
            kept.walked.clear();
        }
        (kept.epoch, kept.vote) = (epoch, Vote::default());
    }

    /// The duty that began with this number is done.
    pub(crate) fn finish(&mut self, since: u64) {
        if self.kept.epoch.since == since && !self.kept.is_done() {
            self.change().done = Some(since);
        }
    }

    /// So much of the copying that began with this number is durable.
    pub(crate) fn note_walked(&mut self, since: u64, walked: Vec<Walked>) {
        if self.kept.epoch.since == since && self.kept.walked != walked {
            self.change().walked = walked;
        }
    }

    /// Records were lost here. A node that is no owner now has to be refilled when it becomes one.
    pub(crate) fn lose(&mut self, is_owner: bool) {
        if self.kept.done.is_some() || !self.kept.walked.is_empty() {
            let kept = self.change();
            (kept.done, kept.walked) = (None, Vec::new());
        }
        if !is_owner && !self.kept.lacks {
            self.change().lacks = true;
        }
    }

    /// A refill has ended that went by this epoch.
    pub(crate) fn refilled(&mut self, me: NodeId, by: &Epoch) {
        if self.kept.lacks && self.kept.epoch.number == by.number && by.has_owner(me) {
            self.change().lacks = false;
        }
    }

    /// A record of so many bytes was taken or given up.
    pub(crate) fn count(&mut self, bytes: usize) {
        self.moved = (self.moved.0 + 1, self.moved.1 + bytes as u64);
    }

    pub(super) fn note_fragments(&mut self, since: u64, left: FragmentsLeft) {
        self.fragments = Some((since, left));
    }

    /// For how long owners have stayed the same, at least; nothing if they have never changed.
    pub(crate) fn unchanged_ms(&self, now: Now, epoch: &Epoch) -> Option<u64> {
        let since_ns = self.adopted_ns.filter(|_| epoch.is_resting()).unwrap_or(now.mono_ns);
        (epoch.since > 0).then(|| now.mono_ns.saturating_sub(since_ns) / NS_PER_MS)
    }

    /// When the engine has something to do for epochs, in monotonic nanoseconds.
    pub(super) fn next_ns(&self) -> Option<u64> {
        self.steward.next_ns()
    }

    /// Whether it is time to speak to a peer again about its epoch.
    fn may_tell(&mut self, now: Now, node: NodeId) -> bool {
        let is_due = self.told.get(&node).is_none_or(|next_ns| *next_ns <= now.mono_ns);
        if is_due {
            self.told.insert(node, now.after_ms(limits::TELL_EPOCH_MS));
        }
        is_due
    }
}

impl Engine {
    /// Goes on from what an earlier process has kept. To be called before the first input.
    pub fn resume(mut self, kept: Kept) -> Engine {
        if kept.epoch.number > 0 {
            self.view = Arc::new(self.view.with_epoch(kept.epoch.clone()));
        }
        self.epochs = Epochs::new(kept);
        self
    }

    /// The epoch that this node acts by.
    pub fn epoch(&self) -> &Arc<Epoch> {
        &self.view.epoch
    }

    /// How far this node is with its duty.
    pub fn duty(&self) -> Duty {
        let (epochs, epoch) = (&self.epochs, &self.view.epoch);
        let (partitions_done, partitions) = match epoch.former() {
            Some(_) => self.strays.progress(),
            None => self.refill.progress(),
        };
        let is_whole = !self.refill.is_refilling();
        Duty {
            done: epochs.kept.epoch.since == epoch.since && epochs.kept.is_done() && is_whole,
            partitions_done,
            partitions,
            records: epochs.moved.0,
            bytes: epochs.moved.1,
            fragments: epochs.fragments.filter(|said| said.0 == epoch.since).map(|said| said.1),
        }
    }

    /// Takes a new view. Its epoch counts only while none was chosen.
    pub(super) fn see(&mut self, now: Now, view: Arc<ClusterView>) {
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
        self.exchanges.forget_shared();
        self.reclaims.forget_owned();
        self.plan_walks(now);
    }

    /// Takes up the duties of the epoch that the process began with.
    pub(super) fn begin_duties(&mut self, now: Now) {
        if self.epochs.adopted_ns.is_some() {
            return;
        }
        self.epochs.adopted_ns = Some(now.mono_ns);
        if self.view.epoch.number > 0 {
            self.plan_walks(now);
            self.strays.look(now);
        }
        self.refill_if_lacking();
    }

    fn refill_if_lacking(&mut self) {
        let lacks = self.epochs.kept.lacks && self.view.epoch.has_owner(self.me);
        let is_whole = Planted::DoneSurvivesWipe.is_armed(self.options.planted);
        if lacks && !is_whole && !self.refill.will_refill() {
            // Nobody waits for an answer: the store says that it refills.
            self.effects.push_back(Effect::Store(StoreRequest::BeginRefilling { token: Token(0) }));
        }
    }

    /// Has the changes of what is kept written, one write at a time.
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

    /// The last [`Effect::Keep`] is on disk.
    pub(super) fn hear_kept(&mut self, now: Now) {
        let Some((durable, kept)) = self.epochs.keeping.take() else { return };
        self.epochs.durable = durable;
        self.adopt(now, kept.epoch.clone());
        let owed = self.epochs.owed.extract_if(.., |owed| owed.change <= durable);
        for Owed { to, frame, .. } in owed.collect::<Vec<_>>() {
            self.give(now, to, frame);
        }
    }

    /// Answers a proposer, which may be this node, as soon as everything is durable that is kept now.
    fn answer_durably(&mut self, now: Now, (to, token): (NodeId, u64), message: PeerMessage) {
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
            // Any part may lack something now, until the machine of large values has looked.
            left.to_move = left.held;
        }
        self.view = Arc::new(self.view.with_epoch(epoch.clone()));
        self.effects.push_back(Effect::Adopted(epoch.clone()));
        self.stats.epochs += 1;
        self.epochs.told.clear();
        self.epochs.adopted_ns = Some(now.mono_ns);
        self.epochs.steward = coordinator::Steward::default();
        if !Planted::ReclaimsAcross.is_armed(self.options.planted) {
            self.reclaims.promises.forget_watches();
        }
        self.refill_if_lacking();
        self.follow_view(now);
        let (gone, up): (Vec<NodeId>, Vec<NodeId>) =
            self.peers.all_up().into_iter().partition(|node| epoch.gone.contains(node));
        gone.iter().for_each(|node| self.peers.fall(*node));
        self.turn_all(now, |machine, turn| match turn.is_behind() {
            true => machine.on_epoch(turn),
            false => Progress::Waiting,
        });
        gone.into_iter().for_each(|node| self.fall(now, node));
        for node in up {
            self.exchanges.rise(now, self.me, &self.view, node);
        }
        self.damaged.rise(now);
        self.strays.look(now);
        for (from, frame) in std::mem::take(&mut self.epochs.parked) {
            self.hear_peer(now, from, frame);
        }
    }

    /// A peer can be reached: whichever of the two is behind learns it from the stamp.
    pub(super) fn greet(&mut self, node: NodeId) {
        if self.view.epoch.number > 0 {
            self.send(node, 0, PeerMessage::Hello);
        }
    }

    /// Gives a frame back if it is to be heard now. Sees to it that its sender and this node come to the same epoch.
    pub(super) fn screen(&mut self, now: Now, from: NodeId, frame: PeerFrame) -> Option<PeerFrame> {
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

    /// Does what a peer, or a machine of this node, asks about epochs.
    pub(super) fn hear_of_epochs(&mut self, now: Now, asker: (NodeId, u64), message: PeerMessage) {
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
