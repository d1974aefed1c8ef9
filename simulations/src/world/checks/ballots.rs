//! Checks the Paxos messages of a `consensus` bucket when they are sent, and its proposals when a store applies them (P27).
//!
//! `votes` follows the records through the stores, and checks the answers to clients.

use std::collections::BTreeMap;

use kvorum_node::epoch::Epoch;
use kvorum_node::peer_message::{PeerFrame, PeerMessage, ReplicateOutcome};
use kvorum_protocol::VersionSet;

use super::votes::position_of;
use crate::checkers::acceptors::{self, Acceptor, OperationMemory};
use crate::checkers::p27_votes::{Ballot, Position};
use crate::plan::Rule;
use crate::reached::Rare;
use crate::violation::Property;
use crate::world::World;

/// A forced recovery adds this to the number of the next epoch.
const GENERATION: u64 = 1 << 32;

/// What the rules for single steps depend on.
#[derive(Debug, Default)]
pub(crate) struct Ballots {
    /// By node and key.
    acceptors: BTreeMap<(u16, u16), Acceptor>,
    /// The key and the record of each request for a vote, by voter, coordinator, token and round.
    offers: BTreeMap<(u16, u16, u64, u32), (u16, Position)>,
    /// By key and rank.
    memories: BTreeMap<(u16, (Ballot, u64)), OperationMemory>,
}

impl Ballots {
    pub(crate) fn acceptor(&mut self, node: u16, key: u16) -> &mut Acceptor {
        self.acceptors.entry((node, key)).or_default()
    }

    /// Records the end of a node's rebuild.
    pub(crate) fn note_rebuilt(&mut self, node: u16) {
        let of_node = self.acceptors.range_mut((node, 0)..=(node, u16::MAX));
        of_node.for_each(|(_, acceptor)| acceptor.reset());
    }
}

fn memory_of(set: &VersionSet) -> OperationMemory {
    let Some(agreement) = set.agreement() else { return OperationMemory::default() };
    let operations = agreement.operations().map(|(id, _)| (id.0, id.time_us())).collect();
    OperationMemory { horizon_us: agreement.horizon_us, operations }
}

impl World {
    /// Whether a node must not vote with the record `at`, because it has lost data.
    pub(crate) fn must_abstain(&mut self, node: u16, key: u16, at: Position) -> bool {
        let is_rebuilding = self.process(node).is_some_and(|process| process.rebuild.is_some());
        is_rebuilding || self.ballots.acceptor(node, key).has_forgotten(at)
    }

    /// Checks an outgoing request for a vote, vote, or request for a digest that will count as one.
    pub(crate) fn check_ballot_message(&mut self, from: u16, to: u16, frame: &PeerFrame) {
        if self.plan.rule != Rule::Consensus {
            return;
        }
        match &frame.message {
            PeerMessage::Accept { round, key, set, .. } => {
                let Ok(key) = Self::number_of_key(&key.key) else { return };
                let offer = (to, from, frame.token, *round);
                self.ballots.offers.insert(offer, (key, position_of(set)));
                let own = self.acceptors.position_on(from, key);
                let checked = Property::P27.check(!self.must_abstain(from, key, own), || {
                    format!("an owner coordinates with {own:?}, although it has lost data")
                });
                self.report(checked, Some(from), Some(key));
                self.check_listed(from, key, frame.epoch);
                if !self.is_listed(to, frame.epoch) {
                    self.reached.mark(Rare::UnlistedOwnerAsked);
                }
            }
            PeerMessage::Accepted { round, outcome: ReplicateOutcome::Durable, held } => {
                let (key, offered) = self.ballots.offers[&(from, to, frame.token, *round)];
                let at = held.as_ref().map_or(offered, |held| position_of(held));
                let checked = self.ballots.acceptor(from, key).check_reply(at);
                self.report(checked, Some(from), Some(key));
                self.check_listed(from, key, frame.epoch);
            }
            PeerMessage::Fetch { key, digest_only: true, .. } => {
                let Ok(key) = Self::number_of_key(&key.key) else { return };
                self.check_listed(to, key, frame.epoch);
            }
            _ => {}
        }
    }

    /// A member that the epoch lists no store for would not notice that its directory was replaced.
    fn is_listed(&self, node: u16, epoch: u64) -> bool {
        let (epoch, id) = (&self.epochs.chosen[&epoch], self.nodes[usize::from(node)].id);
        epoch.number == 0 || epoch.layout.member(id).is_none() || epoch.stores.contains_key(&id)
    }

    fn check_listed(&mut self, voter: u16, key: u16, epoch: u64) {
        let checked = Property::P27.check(self.is_listed(voter, epoch), || {
            format!("a member votes, although epoch {epoch} lists no store for it")
        });
        self.report(checked, Some(voter), Some(key));
    }

    /// Checks a record that a store has applied, if no store has had its state before. `epoch` is the one in which it was requested.
    pub(crate) fn check_new_state(&mut self, node: u16, key: u16, set: &VersionSet, epoch: u64) {
        let rank = position_of(set).rank;
        if rank.0 == Ballot::default() || self.ballots.memories.contains_key(&(key, rank)) {
            return;
        }
        let mut of_ballot = self.ballots.memories.range((key, (rank.0, 0))..(key, rank));
        if of_ballot.next().is_none() {
            self.check_prepared(node, key, rank.0);
        }
        let (memory, settled) = (memory_of(set), self.acceptors.settled(key));
        let earlier = self.ballots.memories.get(&(key, settled)).filter(|_| rank > settled);
        let checked = earlier.map_or(Ok(()), |earlier| memory.check_continues(earlier));
        self.report(checked, Some(node), Some(key));
        self.ballots.memories.insert((key, rank), memory);
        // A state with a lower revision is an earlier one that a new ballot has adopted.
        let is_first = |other: &(u16, (Ballot, u64))| other.1 == rank || other.1.1 != rank.1;
        let mut states = self.ballots.memories.keys().filter(|other| other.0 == key);
        if set.revision() == rank.1 && rank.1 > 0 && states.all(is_first) {
            let losses = self.majority_losses(epoch, key);
            if losses > 0 {
                self.reached.mark(Rare::WrittenAfterMajorityLoss);
            }
            self.report(acceptors::check_revision(rank.1, losses), Some(node), Some(key));
        }
    }

    /// Checks that a majority has synced its promise for a ballot under which a state is proposed.
    fn check_prepared(&mut self, node: u16, key: u16, ballot: Ballot) {
        let agrees = |set: &Vec<u16>| {
            let promised = set.iter().filter(|it| self.acceptors.has_promised(**it, key, ballot));
            2 * promised.count() > set.len()
        };
        let mut epochs = self.epochs.chosen.values();
        let is_won = epochs.any(|epoch| self.replica_sets(epoch, key).iter().all(agrees));
        let checked = Property::P27.check(is_won, || {
            format!("a state is proposed under {ballot:?}, which no majority has promised")
        });
        self.report(checked, Some(node), Some(key));
    }

    /// How many of the epochs that led to this one forced a recovery, or left half of the key's owners lost.
    fn majority_losses(&self, number: u64, key: u16) -> u64 {
        let before = |epoch: &&Epoch| {
            let number = epoch.number.checked_sub(1)?;
            let forced = || self.epochs.chosen.get(&number.checked_sub(GENERATION)?);
            self.epochs.chosen.get(&number).or_else(forced).map(|epoch| &**epoch)
        };
        let epochs = std::iter::successors(Some(&*self.epochs.chosen[&number]), before);
        let is_loss = |epoch: &&Epoch| {
            let Some(before) = before(epoch) else { return false };
            let owners = self.preference_list(&epoch.layout, key).0.len();
            let left = |it: &Epoch| self.remaining_owners(it, &epoch.layout, key).len();
            epoch.lineage() > before.lineage()
                || left(epoch) < left(before) && 2 * left(epoch) <= owners
        };
        epochs.filter(is_loss).count() as u64
    }
}
