//! Follows the records of a `consensus` bucket through the stores for P27, and keeps that bucket's fault budget.
//!
//! The budget is the manual's promise: fewer than half of a key's owners are lost, or have lost data and not yet recovered it. More may be
//! lost for good if another owner has the newest state. The key then stays linearizable, and its revisions must jump.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_node::engine::Verdict;
use kvorum_node::epoch::Epoch;
use kvorum_protocol::message::Response;
use kvorum_protocol::version::{Ballot, Decision};
use kvorum_protocol::{Dot, VersionSet};
use kvorum_store::{StoreEvent, StoreRequest, StoreWrite, Token};

use crate::checkers::p26_linearizability::Answer;
use crate::checkers::p27_votes::{self, Position, State, Votes};
use crate::oracle::WriteId;
use crate::plan::Rule;
use crate::reached::Rare;
use crate::world::actors::conditions::answers;
use crate::world::{Attempt, World};

/// The accepted ballot and the count of a state.
type Rank = (p27_votes::Ballot, u64);

/// A change that a store has not synced yet.
#[derive(Clone, Copy, Debug)]
struct Step {
    token: Token,
    key: u16,
    kind: Kind,
    /// The write that a coordinator proposes with it.
    write: Option<WriteId>,
    /// The node's epoch at the time of the request.
    epoch: u64,
    /// The resulting record, once the store has applied a write.
    applied: Option<Position>,
    /// Whether the node was allowed to vote with that record.
    is_vote: bool,
    /// Whether tombstone GC has removed that record before its sync.
    is_collected: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Write,
    Repair,
    HandOver,
    Collect,
}

/// The stores as Paxos acceptors.
#[derive(Debug, Default)]
pub(crate) struct Acceptors {
    votes: BTreeMap<u16, Votes>,
    steps: BTreeMap<u16, Vec<Step>>,
    /// By node and key: the last record that was applied.
    records: BTreeMap<(u16, u16), Position>,
    /// By key and rank: the earliest epoch in which a store has applied the state. No earlier epoch can have chosen it.
    first_epochs: BTreeMap<(u16, Rank), u64>,
    /// By write and revision: the ranks of the states with which a store has applied the write, or has recognised its retry.
    applications: BTreeMap<(WriteId, u64), BTreeSet<Rank>>,
    /// The nodes that have lost the record of a key, or with `None` all records, and have not recovered.
    losses: BTreeSet<(u16, Option<u16>)>,
}

impl Acceptors {
    pub(crate) fn lose(&mut self, node: u16, key: Option<u16>) {
        let is_lost = |of: u16, it: Option<u16>| of == node && (key.is_none() || it == key);
        self.records.retain(|(of, it), _| !is_lost(*of, Some(*it)));
        self.losses.retain(|(of, it)| !is_lost(*of, *it));
        self.losses.insert((node, key));
    }

    pub(crate) fn count_on(&self, node: u16, key: u16) -> u64 {
        self.position_on(node, key).rank.1
    }

    pub(crate) fn position_on(&self, node: u16, key: u16) -> Position {
        self.records.get(&(node, key)).copied().unwrap_or_default()
    }

    /// The rank of the newest state that all later ones must continue.
    pub(crate) fn settled(&self, key: u16) -> Rank {
        self.votes.get(&key).map(Votes::settled).unwrap_or_default()
    }

    pub(crate) fn has_promised(&self, node: u16, key: u16, ballot: p27_votes::Ballot) -> bool {
        self.votes.get(&key).is_some_and(|votes| votes.has_promised(node, ballot))
    }

    /// Whether a store has applied a state that follows the begin of an upload, and has neither the upload nor its value.
    pub(crate) fn has_dropped(&self, key: u16, begun: Dot) -> bool {
        self.votes
            .get(&key)
            .is_some_and(|votes| votes.has_applied(|count, it| lacks(begun, count, it)))
    }

    fn sync(&mut self, node: u16, step: Step, epoch: u64) {
        let Some(at) = step.applied else { return };
        let abstains = self.has_lost(node, step.key);
        let votes = self.votes.entry(step.key).or_default();
        votes.promise(node, at.promised, epoch);
        if abstains { votes.sync_uncertain(node, at) } else { votes.sync(node, at) }
    }

    fn has_lost(&self, node: u16, key: u16) -> bool {
        [None, Some(key)].iter().any(|it| self.losses.contains(&(node, *it)))
    }
}

pub(super) fn position_of(set: &VersionSet) -> Position {
    let (ballot, (accepted, count)) = (|it: Ballot| (it.round, it.actor), set.rank());
    Position { rank: (ballot(accepted), count), promised: ballot(set.promised()) }
}

fn state_of(set: &VersionSet) -> State {
    let operations = set.agreement().into_iter().flat_map(|it| it.operations());
    State {
        revision: set.revision(),
        actors: set
            .versions()
            .iter()
            .filter(|it| it.1.size() > 0 || it.1.is_open())
            .map(|(dot, _)| dot.actor.0)
            .collect(),
        operations: operations.map(|(id, _)| (id.0 >> 96) as u32).collect(),
    }
}

/// Whether a state follows the begin of an upload, and has neither the upload nor its value.
fn lacks(begun: Dot, count: u64, state: &State) -> bool {
    count > begun.counter && !state.actors.contains(&begun.actor.0)
}

impl World {
    pub(crate) fn note_step(&mut self, node: u16, key: u16, request: &StoreRequest) {
        let kind = match request {
            StoreRequest::Write { write: StoreWrite::Heal { .. }, .. } => Kind::Repair,
            StoreRequest::Write { .. } => Kind::Write,
            StoreRequest::Release { .. } => Kind::HandOver,
            _ => Kind::Collect,
        };
        let write = match request {
            StoreRequest::Write { write: StoreWrite::Vote { proposal: Some(it), .. }, .. } => {
                it.write.as_ref().map(|write| (write.operation.0 >> 96) as WriteId)
            }
            _ => None,
        };
        let (token, epoch) = (request.token(), self.epoch_of(node).number);
        let (applied, is_vote, is_collected) = (None, false, false);
        let step = Step { token, key, kind, write, epoch, applied, is_vote, is_collected };
        self.acceptors.steps.entry(node).or_default().push(step);
    }

    /// Handles a crash. Unsynced records may have reached the disk.
    pub(crate) fn interrupt_steps(&mut self, node: u16) {
        for step in self.acceptors.steps.remove(&node).unwrap_or_default() {
            if matches!(step.kind, Kind::HandOver | Kind::Collect) {
                self.ballots.acceptor(node, step.key).reset();
            }
            let votes = self.acceptors.votes.entry(step.key).or_default();
            step.applied.inspect(|at| votes.sync_uncertain(node, *at));
        }
    }

    pub(crate) fn check_acceptor(&mut self, node: u16, event: &StoreEvent) {
        if let StoreEvent::Rebuilt { is_over: true, .. } = event {
            self.ballots.note_rebuilt(node);
            if self.epoch_of(node).number == self.epochs.highest().number {
                self.acceptors.losses.remove(&(node, None));
            }
        }
        let Some(steps) = self.acceptors.steps.get_mut(&node) else { return };
        let is_durable = matches!(event, StoreEvent::Durable { .. });
        let is_next =
            |it: &Step| Some(it.token) == event.token() && (is_durable || it.applied.is_none());
        let Some(place) = steps.iter().position(is_next) else { return };
        let step = steps[place];
        match event {
            StoreEvent::Applied { set, .. } | StoreEvent::Voted { set, .. } => {
                let is_vote = self.check_record(node, step, set);
                let applied = Some(position_of(set));
                self.acceptors.steps.entry(node).or_default()[place] =
                    Step { applied, is_vote, ..step };
                if let StoreEvent::Voted { decision: Some(Decision::Applied(revision)), .. } = event
                    && let Some(write) = step.write
                {
                    let at = position_of(set);
                    let ranks = self.acceptors.applications.entry((write, *revision)).or_default();
                    ranks.insert(at.rank);
                    self.acceptors.votes.entry(step.key).or_default().propose(node, at);
                    self.count_mint(node);
                }
            }
            StoreEvent::Collecting { .. } => self.check_collected(node, step),
            StoreEvent::Refused { .. } => drop(steps.remove(place)),
            StoreEvent::Durable { .. } => {
                steps.remove(place);
                self.note_synced_step(node, step);
            }
            _ => {}
        }
    }

    /// Checks the record that a step has left in a store. Returns whether the node may vote with it.
    fn check_record(&mut self, node: u16, step: Step, set: &VersionSet) -> bool {
        let (key, at, state) = (step.key, position_of(set), state_of(set));
        self.log(Some(node), Some(key), || format!("holds {at:x?} {state:?}"));
        self.acceptors.records.insert((node, key), at);
        let epoch = self.epoch_of(node).number;
        let first = self.acceptors.first_epochs.entry((key, at.rank)).or_insert(epoch);
        *first = epoch.min(*first);
        let checked = self.acceptors.votes.entry(key).or_default().apply(at, state);
        self.report(checked, Some(node), Some(key));
        self.check_new_state(node, key, set, step.epoch);
        if step.kind == Kind::Repair {
            self.ballots.acceptor(node, key).reset();
        }
        if !self.is_rebuilding(node) && self.ballots.acceptor(node, key).has_forgotten(at) {
            self.reached.mark(Rare::VoteForgotten);
        }
        !self.must_abstain(node, key, at)
    }

    fn note_synced_step(&mut self, node: u16, step: Step) {
        let key = step.key;
        self.log(Some(node), Some(key), || {
            format!("has synced {:?} {:x?}", step.kind, step.applied)
        });
        self.acceptors.sync(node, step, self.epoch_of(node).number);
        let acceptor = self.ballots.acceptor(node, key);
        if let Some(at) = step.applied {
            acceptor.sync(at, step.is_vote);
        }
        if step.applied.is_none() || step.is_collected {
            acceptor.reset();
        }
        if step.kind != Kind::Write {
            self.acceptors.losses.remove(&(node, Some(key)));
        }
        if step.kind == Kind::HandOver {
            self.acceptors.records.remove(&(node, key));
        }
    }

    /// Checks a removal against the owners of the epoch in which it was requested. A node cannot withdraw a request from its store.
    fn check_collected(&mut self, node: u16, Step { key, epoch, .. }: Step) {
        self.ballots.acceptor(node, key).reset();
        for step in self.acceptors.steps.entry(node).or_default() {
            step.is_collected |= step.key == key && step.applied.is_some();
        }
        let Some(at) = self.acceptors.records.remove(&(node, key)) else { return };
        self.log(Some(node), Some(key), || format!("removes the tombstone {at:x?}"));
        let owners = self.owners_in(&self.epochs.chosen[&epoch], key);
        let checked = self.acceptors.votes.entry(key).or_default().remove(at, &owners);
        self.report(checked, Some(node), Some(key));
        let kept = self.nodes[usize::from(node)].kept.as_ref();
        let floor = kept.map_or(0, |kept| kept.floor.count);
        self.report(p27_votes::check_floor(at, floor), Some(node), Some(key));
    }

    /// Checks a response that a node sends to a client.
    pub(crate) fn check_chosen(&mut self, attempt: Attempt, response: &Response) {
        let operation = self.running[attempt.slot as usize].operation.clone();
        let epoch = self.registers.began[&operation.id].1;
        for ((answer, key), id) in
            answers(response).into_iter().zip(operation.keys()).zip(operation.id..)
        {
            self.log(None, Some(*key), || format!("operation {id} is answered: {answer:?}"));
            let remembers = |state: &State| state.operations.contains(&id);
            match answer {
                Ok(Answer::Applied(revision)) => {
                    // The state itself need not name the write: one with a full list forgets an old operation at once.
                    let ranks = self.acceptors.applications.get(&(id, revision));
                    let ranks = ranks.cloned().unwrap_or_default();
                    self.check_ranks(*key, epoch, |_, _| true, |rank| ranks.contains(&rank));
                    self.report(self.acceptors.votes[key].acknowledge(&ranks), None, Some(*key));
                }
                Ok(Answer::Saw(0)) if !operation.is_write() => {
                    let known = self.registers.known[&id];
                    // A key without any record needs no votes.
                    if !self.acceptors.votes.entry(*key).or_default().has_removed(known) {
                        self.check_state(*key, epoch, |count, it| {
                            count >= known && it.revision == 0
                        });
                    }
                }
                Ok(Answer::Saw(revision) | Answer::Read(revision, _)) => {
                    self.check_state(*key, epoch, |_, it| it.revision == revision || remembers(it));
                }
                _ => {}
            }
        }
    }

    /// Checks that the end of an upload is chosen before its fragments may be removed.
    pub(crate) fn check_lookup(&mut self, task: u64, verdict: &Verdict) {
        let (key, begun) = self.registers.uploads[&(task as u32)];
        let is_collected = self.acceptors.votes[&key].has_removed(begun.counter);
        if matches!(verdict, Verdict::Replaced | Verdict::Unknown) && !is_collected {
            self.check_state(key, 0, |count, it| lacks(begun, count, it));
        }
    }

    /// Checks that a state that `fits` has a majority of each replica set, in the epoch `since` or a later one.
    fn check_state(&mut self, key: u16, since: u64, fits: impl Fn(u64, &State) -> bool) {
        self.check_ranks(key, since, fits, |_| true);
    }

    /// Like [`Self::check_state`], for the states whose rank `counts`.
    fn check_ranks(
        &mut self,
        key: u16,
        since: u64,
        fits: impl Fn(u64, &State) -> bool,
        counts: impl Fn(Rank) -> bool,
    ) {
        let epochs = self.epochs.chosen.range(since..);
        let epochs: Vec<_> =
            epochs.map(|(number, epoch)| (*number, self.replica_sets(epoch, key))).collect();
        let checked =
            self.acceptors.votes.entry(key).or_default().answer(fits, |rank, has_voted| {
                let first = self.acceptors.first_epochs[&(key, rank)];
                let agrees = |epoch: u64, set: &Vec<u16>| {
                    2 * set.iter().filter(|it| has_voted(**it, epoch)).count() > set.len()
                };
                counts(rank)
                    && epochs.iter().any(|(number, sets)| {
                        *number >= first && sets.iter().all(|set| agrees(*number, set))
                    })
            });
        self.report(checked, None, Some(key));
    }

    /// The oldest epoch that a majority of each of a key's replica sets has not left. A node that is down returns in its saved epoch.
    pub(crate) fn oldest_serving_epoch(&self, key: u16) -> u64 {
        for (number, epoch) in &self.epochs.chosen {
            let has_majority = |set: &Vec<u16>| {
                let remaining = set.iter().filter(|node| self.epoch_of(**node).number <= *number);
                2 * remaining.count() > set.len()
            };
            if self.replica_sets(epoch, key).iter().all(has_majority) {
                return *number;
            }
        }
        unreachable!("no node has left the newest epoch")
    }

    pub(super) fn replica_sets(&self, epoch: &Epoch, key: u16) -> Vec<Vec<u16>> {
        let layouts = std::iter::once(&epoch.layout).chain(epoch.target());
        layouts.map(|layout| self.preference_list(layout, key).0).collect()
    }

    /// Whether the budget allows a node to lose all of its records.
    pub(crate) fn keeps_majorities(&self, victim: u16) -> bool {
        self.plan.rule != Rule::Consensus
            || (0..self.plan.topology.keys).all(|key| self.keeps_majority(victim, key))
    }

    /// Whether the budget allows corrupting a record. Before any write is chosen, it may be the only one, and could never be repaired.
    pub(crate) fn may_corrupt_vote(&self, victim: u16, key: u16) -> bool {
        self.keeps_majority(victim, key) && self.registers.was_written(key)
    }

    /// Whether a node may fail for good although half of some key's owners are then lost: the layout is stable, all remaining owners are
    /// intact, and one of them has synced the key's newest state.
    pub(crate) fn keeps_newest_states(&self, victim: u16) -> bool {
        let epoch = self.epochs.highest();
        let is_kept = |key: u16| {
            let mut owners = self.preference_list(&epoch.layout, key).0;
            owners.retain(|owner| *owner != victim && !self.budget.failed.contains(owner));
            let has_newest = |owner: &u16| {
                self.acceptors.votes.get(&key).is_none_or(|votes| votes.has_newest(*owner))
                    && self.acceptors.position_on(*owner, key).rank >= self.acceptors.settled(key)
            };
            !owners.iter().any(|owner| self.acceptors.has_lost(*owner, key))
                && owners.iter().any(has_newest)
        };
        epoch.is_resting()
            && epoch.number == self.view.epoch.number
            && (0..self.plan.topology.keys).all(is_kept)
    }

    fn keeps_majority(&self, victim: u16, key: u16) -> bool {
        let lacks = |node: &&u16| {
            let has_lost = self.acceptors.has_lost(**node, key);
            **node == victim || has_lost || self.budget.failed.contains(node)
        };
        let epochs = [&self.view.epoch, self.epochs.highest()];
        let mut sets = epochs.into_iter().flat_map(|epoch| self.replica_sets(epoch, key));
        sets.all(|set| 2 * set.iter().filter(lacks).count() < set.len())
    }
}
