//! Epochs: what each node keeps and acts by, and what the world knows to have been chosen.
//!
//! What a node keeps is one small file, replaced as a whole. A death while it is written leaves the old one or the new one, and a wipe
//! neither: the node then starts in epoch 0, with another store.
//!
//! The world's own `view` and `owners` follow the newest epoch that any node has acted by. Whatever is judged of one node is judged by
//! that node's epoch. A node that learns that it is gone stops, and does not start again with that disk.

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
use crate::world::{Happening, World};

/// By voter, the proposal that it had accepted.
type Promises = BTreeMap<u16, Option<Accepted>>;

/// See the module's page.
#[derive(Debug)]
pub(crate) struct Epochs {
    /// Every epoch that some node has taken for chosen. Epoch 0 names the stores of those who have had only one.
    pub(crate) chosen: BTreeMap<u64, Arc<Epoch>>,
    /// Whether the plan has operators.
    pub(crate) may_change: bool,
    /// Nodes that are switched off for good.
    pub(crate) off: BTreeSet<u16>,
    /// Every proposal that has been on a voter's disk, with those voters.
    accepted: Vec<(Accepted, BTreeSet<u16>)>,
    /// The promises that have reached a proposer, by epoch and ballot. None once the ballot has proposed something.
    promises: BTreeMap<(u64, Ballot), Option<Promises>>,
    /// The nodes that have done the work of a change phase, each with the epoch that began it.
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

    /// Notes a vote that is on a node's disk.
    fn note_vote(&mut self, node: u16, vote: &Vote) {
        let Some(accepted) = &vote.accepted else { return };
        match self.accepted.iter_mut().find(|(known, _)| known == accepted) {
            Some((_, voters)) => _ = voters.insert(node),
            None => self.accepted.push((accepted.clone(), BTreeSet::from([node]))),
        }
    }

    /// The highest epoch that was chosen, though nobody may act by it yet.
    pub(crate) fn highest(&self) -> &Arc<Epoch> {
        self.chosen.values().next_back().expect("there is epoch 0")
    }

    /// Says in epoch 0 which store a node has, or that it has had several.
    pub(crate) fn name_store(&mut self, node: kvorum_ring::NodeId, store: Option<u128>) {
        let Some(first) = self.chosen.get_mut(&0).map(Arc::make_mut) else { return };
        match store {
            Some(store) => first.stores.insert(node, store),
            None => first.stores.remove(&node),
        };
    }
}

impl World {
    /// The epoch that a node acts by, or would if it started now.
    pub(crate) fn epoch_of(&self, number: u16) -> &Arc<Epoch> {
        &self.epochs.chosen[&self.nodes[usize::from(number)].acts_by]
    }

    /// The cluster as a node sees it.
    pub(crate) fn view_of(&self, number: u16) -> Arc<ClusterView> {
        Arc::new(self.view.with_epoch(self.epoch_of(number).clone()))
    }

    /// The nodes that are not switched off for good.
    pub(crate) fn present(&self) -> Vec<u16> {
        (0..self.plan.topology.nodes).filter(|node| !self.epochs.off.contains(node)).collect()
    }

    /// Whether a node is gone by an epoch.
    pub(crate) fn is_gone(&self, epoch: &Epoch, number: u16) -> bool {
        epoch.gone.contains(&self.nodes[usize::from(number)].id)
    }

    /// The owners of a key by a layout, gone or not, and its fallbacks.
    pub(crate) fn row(&self, layout: &Layout, key: u16) -> (Vec<u16>, Vec<u16>) {
        let partition = self.record_of(self.keys[usize::from(key)].clone()).partition;
        let Some(row) = layout.preference(ClassId::default(), partition) else {
            return Default::default();
        };
        let number = |node| self.number_of(node);
        (row.owners().map(number).collect(), row.fallbacks().map(number).collect())
    }

    /// The owners of a key by a layout of an epoch that are not gone.
    pub(crate) fn left_of(&self, epoch: &Epoch, layout: &Layout, key: u16) -> Vec<u16> {
        let (mut owners, _) = self.row(layout, key);
        owners.retain(|node| !self.is_gone(epoch, *node));
        owners
    }

    /// The owners of a key by the layouts that serve in an epoch, the new ones behind the old ones, without those that are gone.
    pub(crate) fn owners_in(&self, epoch: &Epoch, key: u16) -> Vec<u16> {
        let mut owners = self.left_of(epoch, &epoch.layout, key);
        let new = epoch.target().map(|target| self.left_of(epoch, target, key));
        let new: Vec<u16> = new.into_iter().flatten().filter(|it| !owners.contains(it)).collect();
        owners.extend(new);
        owners
    }

    /// The others in the key's rows of both layouts of an epoch: fallbacks, and former owners.
    pub(crate) fn others_in(&self, epoch: &Epoch, key: u16) -> Vec<u16> {
        let rows = std::iter::once(&epoch.layout).chain(epoch.other()).map(|it| self.row(it, key));
        let all: BTreeSet<u16> = rows.flat_map(|row| row.0.into_iter().chain(row.1)).collect();
        let owners = self.owners_in(epoch, key);
        all.into_iter().filter(|it| !owners.contains(it) && !self.is_gone(epoch, *it)).collect()
    }

    /// Tells all nodes each other's stores, as their facts would have in a cluster that has formed.
    pub(crate) fn introduce_stores(&mut self) {
        for node in &self.nodes {
            self.epochs.name_store(node.id, node.life.as_ref().map(|life| life.shard.store_id()));
        }
        for number in self.present() {
            self.feed(number, Input::View(self.view_of(number)));
        }
    }

    /// Takes up what a node that starts has kept. False if that says that it is gone.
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

    /// A node begins to write what it keeps.
    pub(crate) fn begin_keeping(&mut self, number: u16, kept: Arc<Kept>) {
        self.digest_place(number, 38);
        self.digest_wire(&*kept);
        self.note_chosen(number, &kept.epoch);
        self.judge_copy(number, &kept);
        let (now_ns, mean_ns) = (self.schedule.now_ns(), self.plan.disk.commit_us * 1_000);
        let node = &mut self.nodes[usize::from(number)];
        let on_disk = node.kept.as_ref().map_or(0, |kept| kept.epoch.number);
        let earlier = node.kept.as_ref().filter(|_| on_disk == kept.epoch.number);
        let judgement = p10_epochs::check_kept(on_disk, kept.epoch.number)
            .and(earlier.map_or(Ok(()), |it| p10_epochs::check_next_vote(&it.vote, &kept.vote)));
        let usual_ns = node.keep_latency.exponential(5_000, mean_ns);
        let (took_ns, run) = (node.slowed(usual_ns, now_ns, node.slow_disk.1), node.run);
        let earlier = node.life.as_mut().and_then(|life| life.keeping.replace(kept));
        assert!(earlier.is_none(), "an engine has one thing kept at a time");
        self.report(judgement, Some(number), None);
        self.after(took_ns, Happening::Kept { node: number, run });
    }

    /// What a node keeps is on its disk.
    pub(crate) fn end_keeping(&mut self, number: u16, run: u32) {
        if self.is_deferred(number, run, Happening::Kept { node: number, run }) {
            return;
        }
        let node = &mut self.nodes[usize::from(number)];
        let Some(kept) = node.life.as_mut().and_then(|life| life.keeping.take()) else { return };
        let before = node.kept.replace(kept.clone());
        self.epochs.note_vote(number, &kept.vote);
        self.log(Some(number), None, || {
            let Kept { epoch, vote, done, lacks, .. } = &*kept;
            let promised = vote.promised.map(|ballot| (ballot.round, ballot.node.0 >> 64));
            let (epoch, accepted) = (epoch.number, vote.accepted.is_some());
            format!("has kept epoch {epoch}, promised {promised:?}, accepted {accepted}, done {done:?}, lacks {lacks}")
        });
        self.feed(number, Input::Kept);
        self.note_kept(number, before.as_deref(), &kept);
        (0..self.plan.topology.keys).for_each(|key| self.judge_findable(key));
    }

    /// Judges a message that is sent, if it is a vote. A later epoch on the disk replaces all votes.
    pub(crate) fn judge_vote(&mut self, number: u16, frame: &PeerFrame) {
        let PeerMessage::Voted { vote, has_taken, .. } = &frame.message else { return };
        let kept = self.nodes[usize::from(number)].kept.as_ref();
        if kept.is_none_or(|kept| kept.epoch.number <= frame.epoch) {
            let on_disk = kept.map(|kept| kept.vote.clone()).unwrap_or_default();
            self.report(p10_epochs::check_vote(&on_disk, vote, *has_taken), Some(number), None);
        }
    }

    /// Notes a message that arrives, if it is a promise.
    pub(crate) fn note_promise(&mut self, from: u16, frame: &PeerFrame) {
        if let PeerMessage::Voted { vote, has_taken: false, .. } = &frame.message
            && let Some(ballot) = vote.promised
            && frame.token == ballot.token
            && let Some(promises) =
                self.epochs.promises.entry((frame.epoch, ballot)).or_insert(Some(Promises::new()))
        {
            promises.insert(from, vote.accepted.clone());
        }
    }

    /// Judges a message that is sent, if it is the first with a ballot's proposal. A proposer's own promise is no message, and is assumed.
    pub(crate) fn judge_proposal(&mut self, number: u16, frame: &PeerFrame) {
        let PeerMessage::Propose { ballot, epoch: Some(proposed) } = &frame.message else { return };
        let promises = self.epochs.promises.insert((frame.epoch, **ballot), None);
        let present = self.epoch_of(number);
        // A new lineage has other voters, and passes over what was accepted.
        let is_anew = proposed.lineage() > present.lineage();
        let Some(promises) = promises.unwrap_or(Some(Promises::new())).filter(|_| !is_anew) else {
            return;
        };
        let voters: Vec<u16> = present.voters().into_iter().map(|id| self.number_of(id)).collect();
        let has_promised = |node: &&u16| **node == number || promises.contains_key(node);
        let promised = voters.iter().filter(has_promised).count();
        let highest = promises.values().flatten().max_by_key(|it| it.ballot);
        let is_adopted = highest.is_none_or(|highest| {
            let own = self.epochs.accepted.iter().filter(|(_, voters)| voters.contains(&number));
            let mut allowed = own.map(|it| &it.0).filter(|it| it.ballot > highest.ballot);
            highest.epoch == *proposed || allowed.any(|it| it.epoch == *proposed)
        });
        let judgement = p10_epochs::check_proposal((promised, voters.len()), is_adopted);
        self.report(judgement, Some(number), None);
    }

    /// Judges a node that would now report its part of a change as done.
    pub(crate) fn judge_duty(&mut self, number: u16) {
        if !self.epochs.may_change {
            return;
        }
        let since = self.epoch_of(number).since;
        let Some(life) = self.life(number).filter(|life| life.done != since) else { return };
        if life.engine.duty().done {
            life.done = since;
            self.epochs.done.insert((since, number));
            let epoch = self.epoch_of(number).clone();
            self.judge_copy(number, &Kept { done: Some(since), ..Kept::new(0, epoch) });
        }
    }

    /// Says which moments have come with what a node has kept.
    fn note_kept(&mut self, number: u16, before: Option<&Kept>, kept: &Kept) {
        let vote = before.map(|before| before.vote.clone()).unwrap_or_default();
        if kept.vote.accepted.is_some() && kept.vote.accepted != vote.accepted {
            self.spring(Moment::Accepted, number);
        } else if kept.vote.promised.is_some() && kept.vote.promised != vote.promised {
            self.spring(Moment::Promised, number);
        }
        let epoch = &kept.epoch;
        let is_newly_done = kept.is_done() && before.is_none_or(|before| before.done != kept.done);
        let gains = |target: &Arc<Layout>| self.owns_more(number, target, &epoch.layout);
        if is_newly_done && epoch.target().is_some_and(gains) {
            self.spring(Moment::Copied, number);
        }
    }

    /// Whether a node owns some key by one layout and not by the other.
    fn owns_more(&self, number: u16, one: &Layout, other: &Layout) -> bool {
        let owns = |layout, key| self.row(layout, key).0.contains(&number);
        (0..self.plan.topology.keys).any(|key| owns(one, key) && !owns(other, key))
    }

    /// A node has died while it wrote what it keeps.
    pub(crate) fn interrupt_keeping(&mut self, number: u16, kept: Arc<Kept>) {
        let node = &mut self.nodes[usize::from(number)];
        match node.draw(Purpose::KeepRemains) % 4 {
            0 => self.epochs.note_vote(number, &node.kept.insert(kept).vote),
            _ => self.reached.mark(Rare::KeepLost),
        }
    }

    /// A node acts by an epoch from now on.
    pub(crate) fn adopt(&mut self, number: u16, epoch: &Arc<Epoch>) {
        self.digest_place(number, 39);
        self.note_chosen(number, epoch);
        let before = self.epoch_of(number).clone();
        self.nodes[usize::from(number)].acts_by = epoch.number;
        self.log(Some(number), None, || format!("acts by epoch {}", epoch.number));
        self.note_in_force(epoch);
        self.report_fragments(number);
        self.hand_bulk(number, BulkInput::View(self.view_of(number)));
        if self.is_gone(epoch, number) {
            return self.after(0, Happening::SwitchOff { node: number });
        }
        if epoch.is_resting() && !before.is_resting() {
            self.spring(Moment::Rested, number);
        } else if epoch.since != before.since && epoch.target().is_some() {
            self.spring(Moment::Copying, number);
        } else if let Some(former) = epoch.former().filter(|_| epoch.since != before.since) {
            self.spring(Moment::Switched, number);
            if self.owns_more(number, former, &epoch.layout) {
                self.spring(Moment::Displaced, number);
            }
        }
    }

    /// Tells an engine beside which no machine of large values runs that there are no fragments.
    pub(crate) fn report_fragments(&mut self, number: u16) {
        let epoch = self.epoch_of(number);
        if self.plan.large.is_none() && epoch.number > 0 {
            self.hand(number, Input::Fragments { since: epoch.since, to_move: 0, held: 0 });
        }
    }

    /// Stops a node for good.
    pub(crate) fn switch_off(&mut self, number: u16) {
        self.epochs.off.insert(number);
        self.end_life(number, Death { within_io: false, index: IndexDamage::Whole, power: true });
    }

    /// A node takes an epoch for chosen.
    fn note_chosen(&mut self, number: u16, epoch: &Arc<Epoch>) {
        if epoch.number == 0 {
            // It is not chosen, and each node names the stores that it has heard of.
            return;
        }
        if let Some(first) = self.epochs.chosen.get(&epoch.number) {
            let judgement = p10_epochs::check_chosen(epoch.number, first, epoch);
            return self.report(judgement, Some(number), None);
        }
        let before = self.epochs.highest().clone();
        self.epochs.chosen.insert(epoch.number, epoch.clone());
        if self.trace.wants_text() {
            let text = self.describe_epoch(epoch);
            self.log(Some(number), None, || text);
        }
        self.mark_epoch(&before, epoch);
        self.begin_copies(epoch);
        // A new lineage passes over what the lost may have chosen.
        if before.number + 1 == epoch.number {
            self.report(self.judge_successor(&before, epoch), Some(number), None);
        }
    }

    fn judge_successor(&self, before: &Epoch, epoch: &Epoch) -> Result<(), Violation> {
        let ballots = self.epochs.accepted.iter().filter(|(accepted, _)| *accepted.epoch == *epoch);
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
            let (owners, left) = (self.row(layout, key).0, self.left_of(epoch, layout, key));
            p10_epochs::check_row(&owners, self.copies(), layout.members().len())?;
            p10_epochs::check_switch(owners.len(), left.len())?;
        }
        Ok(())
    }

    /// Some node acts by an epoch.
    fn note_in_force(&mut self, epoch: &Arc<Epoch>) {
        if epoch.number <= self.view.epoch.number {
            return;
        }
        self.follow(epoch);
        for node in &epoch.gone {
            self.judge_leave(self.number_of(*node));
            self.write_off(self.number_of(*node));
        }
    }

    /// Has the world's view and owners go by an epoch.
    pub(crate) fn follow(&mut self, epoch: &Arc<Epoch>) {
        self.view = Arc::new(self.view.with_epoch(epoch.clone()));
        let keys = 0..self.plan.topology.keys;
        self.owners = keys.map(|key| self.left_of(epoch, &epoch.layout, key)).collect();
    }

    /// The copies that the bucket wants of each key.
    pub(crate) fn copies(&self) -> usize {
        usize::from(self.plan.topology.replicas).min(self.plan.topology.nodes.into())
    }

    fn mark_epoch(&mut self, before: &Epoch, epoch: &Epoch) {
        let is_new_duty = epoch.since != before.since;
        let ends_copying = is_new_duty && epoch.former().is_some();
        let mut newly_gone = epoch.gone.difference(&before.gone);
        let has_left = newly_gone.clone().any(|node| before.leaving.contains(node));
        let is_lost = newly_gone.any(|node| before.people().contains(node));
        let is_same =
            Epoch { number: before.number, stores: before.stores.clone(), ..epoch.clone() };
        let found = [
            (is_new_duty && epoch.target().is_some(), Rare::CopyingBegan),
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
        let layout = |it| format!("{:?}, first key at {:?}", members(it), self.row(it, 0).0);
        let gone: Vec<u16> = epoch.gone.iter().map(|node| self.number_of(*node)).collect();
        let (number, phase) = (epoch.number, epoch.told_phase());
        let other = epoch.other().map_or("none".to_owned(), layout);
        format!(
            "learns epoch {number}: {phase:?}; {}; other {other}; gone {gone:?}",
            layout(&epoch.layout)
        )
    }
}
