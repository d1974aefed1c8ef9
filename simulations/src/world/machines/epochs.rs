//! Epochs: each node's epoch file and current epoch, and the simulator's record of the epochs that Paxos has chosen.
//!
//! The epoch file (`Kept`) is replaced atomically, so a crash during a write leaves the old or the new file. After a wipe there is none,
//! and the node starts in epoch 0 with a new store id.
//!
//! `World::view` and `World::owners` follow the newest epoch that any node has adopted. Checks of a single node use that node's epoch. A
//! node that learns of its own removal stops, and never restarts with that disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_node::bulk::BulkInput;
use kvorum_node::engine::{ClusterView, Input};
use kvorum_node::epoch::{Accepted, Ballot, Epoch, Kept, Vote};
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_ring::{ClassId, Layout};

use super::node::Death;
use crate::checkers::p10_epochs;
use crate::plan::{IndexDamage, Moment};
use crate::reached::Rare;
use crate::streams::Purpose;
use crate::violation::Violation;
use crate::world::{Event, World};

/// The promises that a proposer has received for one ballot.
#[derive(Debug, Default)]
struct Promises {
    /// The voters that promised, each with the proposal that it had previously accepted, if any.
    accepted: BTreeMap<u16, Option<Accepted>>,
    /// Those whose stores the epoch lists, so that they count towards a majority.
    counted: BTreeSet<u16>,
    /// Those that followed a majority. A proposer chooses its proposal without them, but sends it only when it reaches a voter.
    late: BTreeSet<u16>,
}

/// The global record of epochs and Paxos votes.
#[derive(Debug)]
pub(crate) struct Epochs {
    /// Every epoch that any node considers chosen. Epoch 0 lists the store ids of the nodes that were never wiped.
    pub(crate) chosen: BTreeMap<u64, Arc<Epoch>>,
    /// Whether the plan has operators.
    pub(crate) may_change: bool,
    /// Nodes that are switched off permanently.
    pub(crate) off: BTreeSet<u16>,
    /// Every durably accepted proposal, with the voters that accepted it.
    accepted: Vec<(Accepted, BTreeSet<u16>)>,
    /// The promises that a proposer has received, by epoch and ballot. `None` once it has sent its proposal.
    promises: BTreeMap<(u64, Ballot), Option<Promises>>,
    /// The nodes that have finished a phase of a layout change, as `(first epoch of the phase, node)`.
    done: BTreeSet<(u64, u16)>,
}

impl Epochs {
    pub(crate) fn new(first: Arc<Epoch>, may_change: bool) -> Self {
        Self {
            chosen: BTreeMap::from([(0, first)]),
            may_change,
            off: BTreeSet::new(),
            accepted: Vec::new(),
            promises: BTreeMap::new(),
            done: BTreeSet::new(),
        }
    }

    /// Records a vote that is on a node's disk.
    fn note_vote(&mut self, node: u16, vote: &Vote) {
        let Some(accepted) = &vote.accepted else { return };
        match self.accepted.iter_mut().find(|(known, _)| known == accepted) {
            Some((_, voters)) => _ = voters.insert(node),
            None => self.accepted.push((accepted.clone(), BTreeSet::from([node]))),
        }
    }

    /// The highest chosen epoch, even if no node has adopted it yet.
    pub(crate) fn highest(&self) -> &Arc<Epoch> {
        self.chosen.values().next_back().expect("there is epoch 0")
    }

    /// Sets a node's store id in epoch 0; `None` after a wipe.
    pub(crate) fn name_store(&mut self, node: kvorum_ring::NodeId, store: Option<u128>) {
        let Some(first) = self.chosen.get_mut(&0).map(Arc::make_mut) else { return };
        match store {
            Some(store) => first.stores.insert(node, store),
            None => first.stores.remove(&node),
        };
    }
}

impl World {
    /// A node's current epoch, or the one in which it would start.
    pub(crate) fn epoch_of(&self, number: u16) -> &Arc<Epoch> {
        &self.epochs.chosen[&self.nodes[usize::from(number)].acts_by]
    }

    /// The cluster as a node sees it.
    pub(crate) fn view_of(&self, number: u16) -> Arc<ClusterView> {
        Arc::new(self.view.with_epoch(self.epoch_of(number).clone()))
    }

    /// The nodes that are not switched off permanently.
    pub(crate) fn present(&self) -> Vec<u16> {
        (0..self.plan.topology.nodes).filter(|node| !self.epochs.off.contains(node)).collect()
    }

    /// Whether `epoch` lists the node as removed.
    pub(crate) fn is_gone(&self, epoch: &Epoch, number: u16) -> bool {
        epoch.gone.contains(&self.nodes[usize::from(number)].id)
    }

    /// The owners and the fallbacks of a key in a layout, including removed nodes.
    pub(crate) fn preference_list(&self, layout: &Layout, key: u16) -> (Vec<u16>, Vec<u16>) {
        let partition = self.record_of(self.keys[usize::from(key)].clone()).partition;
        let Some(row) = layout.preference(ClassId::default(), partition) else {
            return Default::default();
        };
        let number = |node| self.number_of(node);
        (row.owners().map(number).collect(), row.fallbacks().map(number).collect())
    }

    /// The owners of a key in `layout`, without the nodes that `epoch` lists as removed.
    pub(crate) fn remaining_owners(&self, epoch: &Epoch, layout: &Layout, key: u16) -> Vec<u16> {
        let (mut owners, _) = self.preference_list(layout, key);
        owners.retain(|node| !self.is_gone(epoch, *node));
        owners
    }

    /// The owners of a key in the serving layouts of an epoch, old before new, without removed nodes.
    pub(crate) fn owners_in(&self, epoch: &Epoch, key: u16) -> Vec<u16> {
        let mut owners = self.remaining_owners(epoch, &epoch.layout, key);
        let new = epoch.target().map(|target| self.remaining_owners(epoch, target, key));
        let new: Vec<u16> = new.into_iter().flatten().filter(|it| !owners.contains(it)).collect();
        owners.extend(new);
        owners
    }

    /// The fallbacks and former owners of a key in both layouts of an epoch.
    pub(crate) fn others_in(&self, epoch: &Epoch, key: u16) -> Vec<u16> {
        let rows = std::iter::once(&epoch.layout)
            .chain(epoch.other())
            .map(|it| self.preference_list(it, key));
        let all: BTreeSet<u16> = rows.flat_map(|row| row.0.into_iter().chain(row.1)).collect();
        let owners = self.owners_in(epoch, key);
        all.into_iter().filter(|it| !owners.contains(it) && !self.is_gone(epoch, *it)).collect()
    }

    /// Gives all nodes each other's store ids, as cluster metadata does in a real cluster.
    pub(crate) fn introduce_stores(&mut self) {
        for node in &self.nodes {
            self.epochs
                .name_store(node.id, node.process.as_ref().map(|process| process.shard.store_id()));
        }
        for number in self.present() {
            self.feed(number, Input::View(self.view_of(number)));
        }
    }

    /// Loads the epoch file of a starting node. Returns false if the node has been removed.
    pub(crate) fn resume_epoch(&mut self, number: u16) -> bool {
        let node = &mut self.nodes[usize::from(number)];
        let kept = node.kept.as_ref().map(|kept| kept.epoch.clone());
        if node.kept.as_ref().is_some_and(|kept| !kept.walked.is_empty() && !kept.is_done()) {
            self.reached.mark(Rare::CopyingResumed);
        }
        let resumed = kept.as_ref().map_or(0, |epoch| epoch.number);
        let acted_by = std::mem::replace(&mut node.acts_by, resumed);
        self.report(p10_epochs::check_resumed(acted_by, resumed), Some(number), None);
        let Some(epoch) = kept else { return true };
        self.note_in_force(&epoch);
        if self.is_gone(&epoch, number) {
            self.epochs.off.insert(number);
        }
        !self.epochs.off.contains(&number)
    }

    /// Starts writing a node's epoch file.
    pub(crate) fn begin_epoch_write(&mut self, number: u16, kept: Arc<Kept>) {
        self.digest_place(number, 38);
        self.digest_wire(&*kept);
        self.note_chosen(number, &kept.epoch);
        self.check_copy(number, &kept);
        let (now_ns, mean_ns) = (self.schedule.now_ns(), self.plan.disk.commit_us * 1_000);
        let node = &mut self.nodes[usize::from(number)];
        let on_disk = node.kept.as_ref().map_or(0, |kept| kept.epoch.number);
        let earlier = node.kept.as_ref().filter(|_| on_disk == kept.epoch.number);
        let checked = p10_epochs::check_kept(on_disk, kept.epoch.number)
            .and(earlier.map_or(Ok(()), |it| p10_epochs::check_next_vote(&it.vote, &kept.vote)));
        let usual_ns = node.keep_latency.exponential(5_000, mean_ns);
        let (took_ns, run) = (node.slowed(usual_ns, now_ns, node.slow_disk.1), node.run);
        let earlier = node.process.as_mut().and_then(|process| process.epoch_write.replace(kept));
        assert!(earlier.is_none(), "an engine writes one epoch file at a time");
        self.report(checked, Some(number), None);
        self.after(took_ns, Event::Kept { node: number, run });
    }

    /// Completes the write of a node's epoch file.
    pub(crate) fn finish_epoch_write(&mut self, number: u16, run: u32) {
        if self.is_deferred(number, run, Event::Kept { node: number, run }) {
            return;
        }
        let node = &mut self.nodes[usize::from(number)];
        let Some(kept) = node.process.as_mut().and_then(|process| process.epoch_write.take())
        else {
            return;
        };
        let before = node.kept.replace(kept.clone());
        self.epochs.note_vote(number, &kept.vote);
        self.log(Some(number), None, || {
            let Kept { epoch, vote, done, lacks, .. } = &*kept;
            let promised = vote.promised.map(|ballot| (ballot.round, ballot.node.0 >> 64));
            let (epoch, accepted) = (epoch.number, vote.accepted.is_some());
            format!("has saved epoch {epoch}, promised {promised:?}, accepted {accepted}, done {done:?}, lacks {lacks}")
        });
        self.feed(number, Input::Kept);
        self.note_kept(number, before.as_deref(), &kept);
        (0..self.plan.topology.keys).for_each(|key| self.check_findable(key));
    }

    /// Checks an outgoing vote against the disk. A later epoch on disk supersedes all votes.
    pub(crate) fn check_vote(&mut self, number: u16, frame: &PeerFrame) {
        let PeerMessage::Voted { vote, has_taken, .. } = &frame.message else { return };
        let kept = self.nodes[usize::from(number)].kept.as_ref();
        if kept.is_none_or(|kept| kept.epoch.number <= frame.epoch) {
            let on_disk = kept.map(|kept| kept.vote.clone()).unwrap_or_default();
            self.report(p10_epochs::check_vote(&on_disk, vote, *has_taken), Some(number), None);
        }
    }

    /// Records an incoming Paxos promise.
    pub(crate) fn note_promise(&mut self, proposer: u16, from: u16, frame: &PeerFrame) {
        let PeerMessage::Voted { store, vote, has_taken: false } = &frame.message else { return };
        let Some(ballot) = vote.promised.filter(|it| it.token == frame.token) else { return };
        let present = self.epoch_of(proposer).clone();
        let entry = self.epochs.promises.entry((frame.epoch, ballot));
        let Some(promises) = entry.or_insert(Some(Promises::default())) else { return };
        let is_new = promises.accepted.insert(from, vote.accepted.clone()).is_none();
        if is_new && 2 * promises.counted.len() > present.voters().len() {
            promises.late.insert(from);
        }
        let voter = self.nodes[usize::from(from)].id;
        if present.voters().contains(&voter) && present.names_store(voter, *store) {
            promises.counted.insert(from);
        }
    }

    /// Checks the first outgoing proposal of a ballot. The proposer sends no promise to itself, so that one is assumed.
    pub(crate) fn check_proposal(&mut self, number: u16, frame: &PeerFrame) {
        let PeerMessage::Propose { ballot, epoch: Some(proposed), .. } = &frame.message else {
            return;
        };
        let promises = self.epochs.promises.insert((frame.epoch, **ballot), None);
        let present = self.epoch_of(number);
        // A forced recovery has different voters and ignores accepted proposals.
        let is_forced = proposed.lineage() > present.lineage();
        let Some(promises) = promises.unwrap_or(Some(Promises::default())).filter(|_| !is_forced)
        else {
            return;
        };
        let voters: Vec<u16> = present.voters().into_iter().map(|id| self.number_of(id)).collect();
        let has_promised = |node: &&u16| **node == number || promises.accepted.contains_key(node);
        let promised = voters.iter().filter(has_promised).count();
        let in_time = promises.accepted.iter().filter(|(node, _)| !promises.late.contains(node));
        let highest = in_time.filter_map(|(_, it)| it.as_ref()).max_by_key(|it| it.ballot);
        let is_adopted = highest.is_none_or(|highest| {
            let is_proposed = |it: &Accepted| it.epoch.as_ref() == Some(proposed);
            // The proposer may know a higher ballot from its own vote, or from a late promise.
            let is_proposed_above = |it: &Accepted| it.ballot > highest.ballot && is_proposed(it);
            let mut own =
                self.epochs.accepted.iter().filter(|(_, voters)| voters.contains(&number));
            let follows_own_vote = own.any(|(accepted, _)| is_proposed_above(accepted));
            let follows_late_promise = promises.accepted.values().flatten().any(is_proposed_above);
            is_proposed(highest) || follows_own_vote || follows_late_promise
        });
        let checked = p10_epochs::check_proposal((promised, voters.len()), is_adopted);
        self.report(checked, Some(number), None);
    }

    /// Checks a node that would now report its part of a change as done.
    pub(crate) fn check_migration_done(&mut self, number: u16) {
        if !self.epochs.may_change {
            return;
        }
        let since = self.epoch_of(number).since;
        let Some(process) = self.process(number).filter(|process| process.done != since) else {
            return;
        };
        if process.engine.duty().done {
            process.done = since;
            self.epochs.done.insert((since, number));
            let epoch = self.epoch_of(number).clone();
            self.check_copy(number, &Kept { done: Some(since), ..Kept::new(0, epoch) });
        }
    }

    /// Fires the triggers that wait for this change to the epoch file.
    fn note_kept(&mut self, number: u16, before: Option<&Kept>, kept: &Kept) {
        let vote = before.map(|before| before.vote.clone()).unwrap_or_default();
        if kept.vote.accepted.is_some() && kept.vote.accepted != vote.accepted {
            self.fire_triggers(Moment::Accepted, number);
        } else if kept.vote.promised.is_some() && kept.vote.promised != vote.promised {
            self.fire_triggers(Moment::Promised, number);
        }
        let epoch = &kept.epoch;
        let is_newly_done = kept.is_done() && before.is_none_or(|before| before.done != kept.done);
        let gains = |target: &Arc<Layout>| self.owns_more(number, target, &epoch.layout);
        if is_newly_done && epoch.target().is_some_and(gains) {
            self.fire_triggers(Moment::Copied, number);
        }
    }

    /// Whether a node owns a key in layout `one` that it does not own in `other`.
    fn owns_more(&self, number: u16, one: &Layout, other: &Layout) -> bool {
        let owns = |layout, key| self.preference_list(layout, key).0.contains(&number);
        (0..self.plan.topology.keys).any(|key| owns(one, key) && !owns(other, key))
    }

    /// Decides whether an epoch file survives a crash during its write.
    pub(crate) fn interrupt_epoch_write(&mut self, number: u16, kept: Arc<Kept>) {
        let node = &mut self.nodes[usize::from(number)];
        match node.draw(Purpose::KeepRemains) % 4 {
            0 => self.epochs.note_vote(number, &node.kept.insert(kept).vote),
            _ => self.reached.mark(Rare::KeepLost),
        }
    }

    /// Handles a node's adoption of an epoch.
    pub(crate) fn adopt(&mut self, number: u16, epoch: &Arc<Epoch>) {
        self.digest_place(number, 39);
        self.note_chosen(number, epoch);
        let before = self.epoch_of(number).clone();
        self.nodes[usize::from(number)].acts_by = epoch.number;
        self.log(Some(number), None, || format!("adopts epoch {}", epoch.number));
        self.note_in_force(epoch);
        self.report_fragments(number);
        self.give_bulk_input(number, BulkInput::View(self.view_of(number)));
        if self.is_gone(epoch, number) {
            return self.after(0, Event::SwitchOff { node: number });
        }
        if epoch.is_resting() && !before.is_resting() {
            self.fire_triggers(Moment::Rested, number);
        } else if epoch.since != before.since && epoch.target().is_some() {
            self.fire_triggers(Moment::Copying, number);
        } else if let Some(former) = epoch.former().filter(|_| epoch.since != before.since) {
            self.fire_triggers(Moment::Switched, number);
            if self.owns_more(number, former, &epoch.layout) {
                self.fire_triggers(Moment::Displaced, number);
            }
        }
    }

    /// In plans without bulk machines, tells the engine that there are no fragments to move.
    pub(crate) fn report_fragments(&mut self, number: u16) {
        let epoch = self.epoch_of(number);
        if self.plan.large.is_none() && epoch.number > 0 {
            self.give_input(number, Input::Fragments { since: epoch.since, to_move: 0, held: 0 });
        }
    }

    /// Stops a node permanently.
    pub(crate) fn switch_off(&mut self, number: u16) {
        self.epochs.off.insert(number);
        self.end_process(
            number,
            Death { within_io: false, index: IndexDamage::Whole, power: true },
        );
    }

    /// Records and checks an epoch that a node considers chosen.
    fn note_chosen(&mut self, number: u16, epoch: &Arc<Epoch>) {
        if epoch.number == 0 {
            // Epoch 0 is not chosen by Paxos: each node fills in the store ids that it knows.
            return;
        }
        if let Some(first) = self.epochs.chosen.get(&epoch.number) {
            let checked = p10_epochs::check_chosen(epoch.number, first, epoch);
            return self.report(checked, Some(number), None);
        }
        let before = self.epochs.highest().clone();
        self.epochs.chosen.insert(epoch.number, epoch.clone());
        if self.trace.wants_text() {
            let text = self.describe_epoch(epoch);
            self.log(Some(number), None, || text);
        }
        self.mark_epoch(&before, epoch);
        self.begin_copies(epoch);
        // A forced recovery skips the epochs that the lost nodes may have chosen.
        if before.number + 1 == epoch.number {
            self.report(self.check_successor(&before, epoch), Some(number), None);
        }
    }

    fn check_successor(&self, before: &Epoch, epoch: &Epoch) -> Result<(), Violation> {
        let ballots = self
            .epochs
            .accepted
            .iter()
            .filter(|(accepted, _)| accepted.epoch.as_deref() == Some(epoch));
        let accepted = ballots.map(|(_, voters)| voters.len()).max().unwrap_or(0);
        p10_epochs::check_majority(epoch.number, accepted, before.voters().len())?;
        let layout = &epoch.layout;
        if before.target() == Some(layout) || before.former().is_some() && epoch.is_resting() {
            let mut people = before.people().into_iter().map(|id| self.number_of(id));
            let busy = people.find(|node| !self.epochs.done.contains(&(before.since, *node)));
            p10_epochs::check_phase_ended(epoch.number, busy)?;
        }
        p10_epochs::check_version(before.layout.name().version, layout.name().version)?;
        for key in (0..self.plan.topology.keys).filter(|_| *layout != before.layout) {
            let (owners, left) =
                (self.preference_list(layout, key).0, self.remaining_owners(epoch, layout, key));
            p10_epochs::check_row(&owners, self.copies(), layout.members().len())?;
            p10_epochs::check_switch(owners.len(), left.len())?;
        }
        Ok(())
    }

    /// Advances the world to an epoch when the first node adopts it.
    fn note_in_force(&mut self, epoch: &Arc<Epoch>) {
        if epoch.number <= self.view.epoch.number {
            return;
        }
        self.follow(epoch);
        for node in &epoch.gone {
            self.check_leave(self.number_of(*node));
            self.write_off(self.number_of(*node));
        }
    }

    /// Sets `view` and `owners` from an epoch.
    pub(crate) fn follow(&mut self, epoch: &Arc<Epoch>) {
        self.view = Arc::new(self.view.with_epoch(epoch.clone()));
        let keys = 0..self.plan.topology.keys;
        self.owners = keys.map(|key| self.remaining_owners(epoch, &epoch.layout, key)).collect();
    }

    /// The bucket's replication factor.
    pub(crate) fn copies(&self) -> usize {
        usize::from(self.plan.topology.replicas).min(self.plan.topology.nodes.into())
    }

    fn mark_epoch(&mut self, before: &Epoch, epoch: &Epoch) {
        let is_new_phase = epoch.since != before.since;
        let ends_copying = is_new_phase && epoch.former().is_some();
        let mut newly_gone = epoch.gone.difference(&before.gone);
        let has_left = newly_gone.clone().any(|node| before.leaving.contains(node));
        let is_lost = newly_gone.any(|node| before.people().contains(node));
        let is_same =
            Epoch { number: before.number, stores: before.stores.clone(), ..epoch.clone() };
        let found = [
            (is_new_phase && epoch.target().is_some(), Rare::CopyingBegan),
            (ends_copying && epoch.layout != before.layout, Rare::Switched),
            (ends_copying && epoch.layout == before.layout, Rare::ChangeCancelled),
            (epoch.is_resting() && !before.is_resting() && !self.healed, Rare::ChangeEnded),
            (has_left, Rare::NodeLeft),
            (epoch.layout.classes().len() > before.layout.classes().len(), Rare::ClassAdded),
            (is_lost, Rare::NamedLost),
            (is_lost && epoch.target().is_some(), Rare::LostWhileCopying),
            (epoch.lineage() > before.lineage(), Rare::NewLineage),
            (
                ends_copying && epoch.layout.members().len() < self.copies(),
                Rare::FewerMembersThanCopies,
            ),
            (is_same == *before, Rare::StoreNamedAnew),
        ];
        for (_, state) in found.into_iter().filter(|(is_so, _)| *is_so) {
            self.reached.mark(state);
        }
    }

    fn describe_epoch(&self, epoch: &Epoch) -> String {
        let members = |layout: &Arc<Layout>| -> Vec<u16> {
            layout.members().iter().map(|member| self.number_of(member.id)).collect()
        };
        let layout =
            |it| format!("{:?}, first key at {:?}", members(it), self.preference_list(it, 0).0);
        let gone: Vec<u16> = epoch.gone.iter().map(|node| self.number_of(*node)).collect();
        let (number, phase) = (epoch.number, epoch.told_phase());
        let other = epoch.other().map_or("none".to_owned(), layout);
        format!(
            "learns epoch {number}: {phase:?}; {}; other {other}; gone {gone:?}",
            layout(&epoch.layout)
        )
    }
}
