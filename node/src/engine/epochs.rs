//! Epochs: how a node learns, persists and adopts a new cluster configuration, and fences off peers that use another one.
//!
//! **Persist, then act.** A node adopts an epoch only once it is on disk. So a crash never returns it to an epoch that peers saw it leave.
//!
//! **Fencing.** Every frame carries its sender's epoch number. Nodes exchange records, and requests about them, only within one epoch. A
//! frame from an older epoch is dropped, and its sender is sent the current epoch. A frame from a newer epoch waits until this node has
//! adopted that epoch. The proposer broadcasts a chosen epoch, and a node that misses the broadcast catches up on its next message.
//!
//! **The catalog** is persisted and adopted in the same way. Its edits do not change the epoch (`engine/catalog.rs`).
//!
//! **Machines.** A machine belongs to the epoch in which it started, and cannot talk to peers after that epoch ends. Client requests
//! restart in the new epoch, writes as retries, so clients do not notice the change.
//!
//! `epochs/paxos.rs` chooses the next epoch, on an operator's command (`epochs/steps.rs`) or when a phase is complete
//! (`epochs/coordinator.rs`). Each phase gives a node migration work, whose progress is reported as a [`Duty`]: see `sync/rebalance.rs`.

mod catch_up;
mod coordinator;
pub(crate) mod paxos;
pub(crate) mod status;
pub(crate) mod steps;
pub(crate) mod survey;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use kvorum_protocol::BucketName;
use kvorum_protocol::message::{Duty, FragmentsLeft};
use kvorum_protocol::version::Floor;
use kvorum_ring::{ClassId, NodeId};
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{Now, StoreRequest, Token};

use crate::catalog::intent::check_deletable;
use crate::catalog::{BucketTable, Catalog, Gossiped};
use crate::engine::Engine;
use crate::engine::cluster::view::ClusterView;
use crate::engine::effect::Effect;
use crate::engine::kernel::machine::Progress;
use crate::engine::planted::Planted;
use crate::epoch::{CatalogPhase, Decree, Epoch, Kept, Vote, Walked};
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
    /// When that write began, in monotonic nanoseconds.
    keeping_since_ns: u64,
    /// The node's log has had a catalog, even if `kept` has none.
    has_had_catalog: bool,
    owed: Vec<Owed>,
    /// Requests from a newer epoch or catalog, which wait until it is adopted.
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
    /// See [`Engine::note_last_loss`].
    pub(in crate::engine) last_loss: u64,
}

impl Epochs {
    pub(crate) fn new(kept: Kept) -> Epochs {
        Epochs {
            kept,
            changes: 0,
            durable: 0,
            floor_change: 0,
            keeping: None,
            keeping_since_ns: 0,
            has_had_catalog: false,
            owed: Vec::new(),
            parked: VecDeque::new(),
            told: BTreeMap::new(),
            fragments: None,
            moved: (0, 0),
            coordinator: coordinator::ChangeCoordinator::default(),
            adopted_ns: None,
            last_loss: 0,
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

    /// Records a chosen decree, unless it or a later one is already known. It is adopted once it is on disk. Returns false if earlier edits
    /// are missing. `gossiped` are the buckets that a first catalog replaces.
    pub(crate) fn learn(
        &mut self,
        me: NodeId,
        decree: Decree,
        gossiped: &BucketTable,
        planted: Option<Planted>,
    ) -> bool {
        let known = &self.kept.epoch;
        if decree.epoch.as_ref().is_some_and(|epoch| epoch.number < known.number) {
            return true;
        }
        let epoch = decree.epoch.filter(|epoch| epoch.number > known.number);
        let catalog = decree.catalog.and_then(|it| it.applied_to(self.kept.catalog.as_ref()));
        let needs_catalog = epoch.as_ref().unwrap_or(known).catalog == CatalogPhase::Active;
        if catalog.is_some() != needs_catalog || self.kept.catalog.is_some() && !needs_catalog {
            return false;
        }
        if let Some(catalog) = catalog.filter(|it| it.position != self.kept.position()) {
            self.learn_catalog(catalog, gossiped);
        }
        if let Some(epoch) = epoch {
            self.learn_epoch(me, epoch, planted);
        }
        true
    }

    fn learn_catalog(&mut self, catalog: Arc<Catalog>, gossiped: &BucketTable) {
        let before = self.kept.catalog.as_ref().map_or(gossiped, |held| &held.buckets);
        let removed = catalog.removed_from(before);
        let kept = self.change();
        kept.dropping.extend(removed);
        (kept.catalog, kept.vote) = (Some(catalog), Vote::default());
    }

    fn learn_epoch(&mut self, me: NodeId, epoch: Arc<Epoch>, planted: Option<Planted>) {
        let is_ready =
            self.kept.is_ready_for(&epoch) || Planted::DoneSurvivesWipe.is_armed(planted);
        let kept = self.change();
        // A node with a new directory learns here that it had an earlier store, before it answers any request of this epoch. Epochs keep
        // track of the stores once there is a catalog or a `consensus` bucket.
        let named = |epoch: &Epoch| {
            let has_catalog = epoch.catalog == CatalogPhase::Active
                && !Planted::ReplacedStoreUnnoticed.is_armed(planted);
            epoch.stores.get(&me).copied().filter(|_| has_catalog || epoch.consensus.is_some())
        };
        let is_replaced =
            named(&kept.epoch).is_none() && named(&epoch).is_some_and(|store| store != kept.store);
        kept.lacks |= (!is_ready || is_replaced) && epoch.layout.member(me).is_some();
        if epoch.since != kept.epoch.since && !Planted::BookmarkOutlivesChange.is_armed(planted) {
            kept.walked.clear();
        }
        (kept.epoch, kept.vote) = (epoch, Vote::default());
    }

    /// Remembers that records of a removed bucket have yet to be dropped.
    pub(crate) fn start_dropping(&mut self, bucket: (BucketName, ClassId)) {
        if !self.kept.dropping.contains(&bucket) {
            self.change().dropping.push(bucket);
        }
    }

    pub(crate) fn end_dropping(&mut self, bucket: &BucketName) {
        self.change().dropping.retain(|(name, _)| name != bucket);
    }

    /// Whether this node's earlier store may have confirmed the deletion of a bucket. The epoch that names the new store includes that.
    ///
    /// Until then, this node counts for no write or read of the bucket. It could form a quorum with the one node that a deletion may miss.
    pub(crate) fn may_have_forgotten_deletion(
        &self,
        me: NodeId,
        epoch: &Epoch,
        bucket: &BucketName,
    ) -> bool {
        let is_replaced = || epoch.stores.get(&me).is_some_and(|named| *named != self.kept.store);
        epoch.catalog != CatalogPhase::Absent && is_replaced() && check_deletable(bucket).is_ok()
    }

    /// Whether this node's votes for keys count in an epoch, provided that its store is complete.
    pub(crate) fn may_vote(&self, me: NodeId, epoch: &Epoch, planted: Option<Planted>) -> bool {
        let is_joining = epoch.layout.member(me).is_none();
        let is_trusted = match epoch.catalog {
            // A member that the epoch lists no store for could not tell that its directory was replaced.
            CatalogPhase::Absent => {
                let is_listed = epoch.number == 0 || epoch.stores.contains_key(&me);
                is_listed || is_joining || Planted::UnlistedVotes.is_armed(planted)
            }
            // An earlier store may have confirmed a change of settings. The epoch that names this store includes that change.
            CatalogPhase::Frozen | CatalogPhase::Active => {
                epoch.names_store(me, self.kept.store)
                    || Planted::UnnamedStoreVotes.is_armed(planted)
                    || is_joining && Planted::JoinerVotesUnnamed.is_armed(planted)
            }
        };
        // Tombstone GC has continued without a lost node, so its floor is outdated even before it adopts the epoch that says so.
        let is_gone = self.kept.epoch.gone.contains(&me);
        epoch.consensus.is_some() && is_trusted && !is_gone
    }

    /// Whether this node has accepted or learned a decree that follows the adopted ones.
    pub(crate) fn is_deciding(&self, view: &ClusterView) -> bool {
        self.kept.vote.accepted.is_some() || self.is_ahead_of(view)
    }

    /// Whether a decree is known to be chosen, and is being written.
    pub(crate) fn is_ahead_of(&self, view: &ClusterView) -> bool {
        self.kept.epoch.number > view.epoch.number || self.kept.position() != view.position()
    }

    /// Whether the pending write of the epoch file takes so long that nothing should wait for it.
    pub(crate) fn is_stalled(&self, now: Now) -> bool {
        let pending_ms = now.mono_ns.saturating_sub(self.keeping_since_ns) / NS_PER_MS;
        self.keeping.is_some() && pending_ms >= limits::STALLED_SAVE_MS
    }

    /// Whether this node may have records of buckets that it no longer knows, neither from a catalog nor from gossip.
    pub(crate) fn has_lost_catalog(&self, view: &ClusterView) -> bool {
        self.has_had_catalog && self.kept.catalog.is_none() && view.gossiped == Gossiped::No
    }

    /// Records that a read barrier has passed, so that the catalog is at least as new as one that this node has lost.
    pub(crate) fn confirm_catalog(&mut self) {
        if self.kept.is_catalog_unconfirmed {
            self.change().is_catalog_unconfirmed = false;
        }
    }

    /// A read barrier waits for the outcome of the accepted proposal, so this node completes it soon if its proposer does not.
    pub(crate) fn hurry(&mut self, now: Now) {
        if self.kept.vote.accepted.is_some() {
            self.coordinator.hurry(now);
        }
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
        let removed = self.kept.catalog.as_ref().map_or(0, |catalog| catalog.floor);
        self.kept.floor.join(Floor { count: count.max(removed), ..Floor::default() })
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
            let view = self.view.with_epoch(kept.epoch.clone());
            self.view = Arc::new(view.with_catalog(kept.catalog.clone()));
        }
        self.epochs = Epochs::new(kept);
        self
    }

    /// Says whether the store was opened with records. Call this before the first input.
    pub fn with_records(mut self, has_records: bool) -> Engine {
        self.peers.has_started_with_records = has_records;
        self
    }

    /// Says whether the node's log has had a catalog. Call this after [`Engine::resume`], and before the first input.
    pub fn with_earlier_catalog(mut self, has_had_catalog: bool) -> Engine {
        let is_ignored = Planted::LostCatalogReplaced.is_armed(self.options.planted);
        self.epochs.has_had_catalog = has_had_catalog && !is_ignored;
        self
    }

    /// The epoch that this node has adopted.
    pub fn epoch(&self) -> &Arc<Epoch> {
        &self.view.epoch
    }

    /// The cluster as the engine sees it, with the epoch and the catalog that it has adopted.
    pub fn view(&self) -> &Arc<ClusterView> {
        &self.view
    }

    /// Whether this node is a voter that counts towards no majority until the next epoch names its store.
    ///
    /// Before the cluster's first epoch this is false, because no such epoch is proposed.
    pub fn awaits_vote(&self) -> bool {
        let epoch = &self.view.epoch;
        epoch.number > 0
            && !epoch.names_store(self.me, self.epochs.kept.store)
            && epoch.voters().contains(&self.me)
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

    /// Installs a new view. Its epoch and its catalog are ignored once an epoch has been chosen by Paxos.
    pub(super) fn set_view(&mut self, now: Now, view: Arc<ClusterView>) {
        let before = Arc::clone(&self.view);
        let epoch = &before.epoch;
        self.view = match epoch.number == 0 && view.epoch.number == 0 {
            true => view,
            false => {
                Arc::new(view.with_epoch(epoch.clone()).with_catalog(self.view.catalog.clone()))
            }
        };
        self.catalog.schedule_check(now);
        // Every change of a bucket or a token brings a new view. A node would never catch up if each made it start over.
        let ids = |view: &ClusterView| Vec::from_iter(view.members.iter().map(|member| member.id));
        let may_have_other_peers =
            before.epoch != self.view.epoch || ids(&before) != ids(&self.view);
        self.follow_view(now, may_have_other_peers);
    }

    fn follow_view(&mut self, now: Now, may_have_other_peers: bool) {
        let members = &self.view.members;
        self.clocks.keep(members.len(), |node| members.iter().any(|member| member.id == node));
        self.anti_entropy.forget_shared();
        if may_have_other_peers && self.anti_entropy.is_behind_any() {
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
        self.catalog.schedule_check(now);
    }

    fn rebuild_if_lacking(&mut self) {
        let lacks = self.epochs.kept.lacks && self.view.epoch.has_owner(self.me);
        let is_whole = Planted::DoneSurvivesWipe.is_armed(self.options.planted);
        if lacks && !is_whole && !self.rebuild.will_rebuild() {
            // No machine waits for a reply: the store announces the rebuild with an event.
            self.effects
                .push_back(Effect::Store(StoreRequest::BeginRebuilding { token: Token(0) }));
        }
    }

    /// Persists pending changes, one write at a time.
    pub(super) fn keep(&mut self, now: Now) {
        if Planted::ActsBeforeKeeping.is_armed(self.options.planted) {
            self.adopt(now, &self.epochs.kept.clone());
        }
        let epochs = &mut self.epochs;
        if epochs.changes > epochs.durable && epochs.keeping.is_none() {
            let kept = Arc::new(epochs.kept.clone());
            epochs.keeping = Some((epochs.changes, kept.clone()));
            epochs.keeping_since_ns = now.mono_ns;
            self.effects.push_back(Effect::Keep(kept));
        }
    }

    /// Called when the last [`Effect::Keep`] is on disk. Adopts its epoch and its catalog, and sends the votes that were held back.
    pub(super) fn handle_persisted(&mut self, now: Now) {
        let Some((durable, kept)) = self.epochs.keeping.take() else { return };
        self.epochs.durable = durable;
        self.adopt(now, &kept);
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
        let frame = self.frame(token, message);
        let early = u64::from(Planted::VoteToldBeforeKept.is_armed(self.options.planted));
        match self.epochs.changes {
            change if change > self.epochs.durable + early => {
                self.epochs.owed.push(Owed { change, to, frame });
            }
            _ => self.give(now, to, frame),
        }
    }

    fn give(&mut self, now: Now, to: NodeId, frame: PeerFrame) {
        if frame.epoch == self.view.epoch.number && frame.catalog == self.view.position() {
            self.send_to_any(now, to, frame.token, frame.message);
        }
    }

    /// Switches to the epoch and the catalog that are on disk, both at once.
    fn adopt(&mut self, now: Now, kept: &Kept) {
        let is_new_epoch = kept.epoch.number > self.view.epoch.number;
        let is_new_catalog = kept.position().revision > self.view.position().revision;
        let catalog = kept.catalog.clone().filter(|_| is_new_catalog);
        if !is_new_epoch && catalog.is_none() {
            return;
        }
        self.epochs.told.clear();
        self.epochs.coordinator.restart(is_new_epoch);
        self.catalog.schedule_check(now);
        if catalog.is_some() {
            self.view = Arc::new(ClusterView::clone(&self.view).with_catalog(catalog.clone()));
        }
        // The runtime must learn of a new class before it learns of a bucket in that class, and of a bucket before a reply reveals it.
        if is_new_epoch {
            self.effects.push_back(Effect::Adopted(kept.epoch.clone()));
        }
        self.effects.extend(catalog.map(Effect::Catalog));
        match is_new_epoch {
            true => self.enter_epoch(now, &kept.epoch),
            false => self.turn_all(now, |machine, turn| machine.on_catalog(turn)),
        }
        for (from, frame) in std::mem::take(&mut self.epochs.parked) {
            self.handle_peer(now, from, frame);
        }
    }

    fn enter_epoch(&mut self, now: Now, epoch: &Arc<Epoch>) {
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
        self.stats.epochs += 1;
        self.epochs.adopted_ns = Some(now.mono_ns);
        if !Planted::GcAcrossEpochs.is_armed(self.options.planted) {
            self.tombstone_gc.promises.forget_watches();
        }
        self.rebuild_if_lacking();
        self.follow_view(now, true);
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
    }

    /// Handles an epoch message from a peer or a local machine.
    pub(super) fn handle_epoch_message(
        &mut self,
        now: Now,
        asker: (NodeId, u64),
        message: PeerMessage,
    ) {
        let decree =
            |epoch, catalog: Option<Box<_>>| Decree { epoch, catalog: catalog.map(|it| *it) };
        match message {
            PeerMessage::Epoch { epoch, catalog } => {
                self.learn(now, asker.0, decree(Some(epoch), catalog));
            }
            PeerMessage::Edits { catalog } => self.learn(now, asker.0, decree(None, Some(catalog))),
            PeerMessage::AskDuty => {
                let (store, duty) = (self.epochs.kept.store, Box::new(self.duty()));
                let answer = PeerMessage::Duty { store, duty, disk: self.disk_id() };
                self.send_to_any(now, asker.0, asker.1, answer);
            }
            PeerMessage::Propose { ballot, epoch, catalog } => {
                let is_prepare = epoch.is_none() && catalog.is_none();
                self.vote(now, asker, *ballot, (!is_prepare).then(|| decree(epoch, catalog)));
            }
            _ => {}
        }
    }
}
