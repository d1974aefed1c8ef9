//! The gossip of cluster metadata, in plans in which a node loses its metadata file. It runs beside the membership protocol.
//!
//! At each start, a node writes its member entry, its store's entry, and one entry that all nodes compete for. After the loss of its file,
//! it reuses version numbers with other bodies. The engines do not read this metadata: the simulator gives them their views.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_gossip::facts::{FactSummary, NodeAddresses, decode_file, encode_file};
use kvorum_gossip::{FactKey, FactKind, FactSet, Facts, FactsMessage, FactsOutput, MemberFact};
use kvorum_node::engine::planted::Planted;
use kvorum_protocol::codec::{decode, encode};
use kvorum_ring::{NodeId, Weight, Zone};

use super::node::Death;
use crate::checkers::p31_metadata::{self, Entries};
use crate::plan::{Action, Fault, IndexDamage, Plan};
use crate::reached::Rare;
use crate::violation::{Property, Violation};
use crate::world::{Event, World};

/// The metadata of all nodes.
#[derive(Default)]
pub(crate) struct Metadata {
    is_enabled: bool,
    /// Each node's machine, as of its latest start.
    machines: BTreeMap<u16, Facts>,
    /// Each node's durable file. It is written at every tick of the membership machine, so a crash loses the latest changes.
    files: BTreeMap<u16, Vec<u8>>,
}

impl Metadata {
    pub(crate) fn of(plan: &Plan) -> Self {
        let loses = |action: &Action| matches!(action, Action::Fault(Fault::LoseMetadata { .. }));
        let has_loss = plan.events.iter().any(|event| loses(event.action.bare()));
        Self { is_enabled: has_loss && plan.gossip.is_some(), ..Self::default() }
    }

    /// Deletes a node's file. Returns whether it had one.
    pub(crate) fn lose_file(&mut self, number: u16) -> bool {
        self.files.remove(&number).is_some()
    }
}

fn entries(set: &FactSet) -> Entries {
    let entries = set.iter().map(|fact| {
        let name = (fact.key.kind.0, fact.key.name.to_vec());
        (name, (fact.version.lamport, fact.version.node.0, fact.body.to_vec()))
    });
    entries.collect()
}

/// A member's entry. Its addresses change with every start; run 0 stands for those in the configuration.
fn member(id: NodeId, run: u32) -> Bytes {
    let addresses = NodeAddresses::from_base(([10, 0, 0, 1], 1 + run as u16).into());
    MemberFact::new(id, id.to_string(), addresses, Zone::default(), Weight::default()).encode()
}

impl World {
    /// Loads the metadata of a starting node, and writes its own entries.
    pub(crate) fn start_metadata(&mut self, number: u16) {
        if !self.metadata.is_enabled {
            return;
        }
        let node = &self.nodes[usize::from(number)];
        let (id, run, store) = (node.id, node.run, node.store.unwrap_or(0));
        let file = self.metadata.files.get(&number);
        let set = match file.map_or(Ok(FactSet::default()), |file| decode_file(file)) {
            Ok(set) => set,
            Err(error) => {
                let violation = Violation::new(Property::P31, error.to_string());
                return self.report(Err(violation), Some(number), None);
            }
        };
        let mut facts = Facts::new(id, set);
        for other in &self.nodes {
            facts.derive(FactKey::member(other.id), member(other.id, 0));
        }
        self.metadata.machines.insert(number, facts);
        let shared = FactKey { kind: FactKind::CURRENT_LAYOUT, name: Bytes::new() };
        let own = member(id, run);
        for key in [FactKey::member(id), FactKey::store(id, store), shared] {
            let mut is_written = true;
            self.step_metadata(number, |facts| {
                facts.write(key.clone(), own.clone());
                is_written = facts.set().body(&key) == Some(&own);
            });
            let what = || format!("a node's own write of {key:?} has no effect");
            self.report(Property::P31.check(is_written, what), Some(number), None);
        }
    }

    /// Crashes a node, and deletes its metadata file.
    pub(crate) fn lose_metadata(&mut self, number: u16, down_ns: u64) {
        let death = Death { within_io: false, index: IndexDamage::Whole, power: true };
        self.die(number, death, down_ns);
        if self.metadata.lose_file(number) {
            self.reached.mark(Rare::MetadataLost);
        }
    }

    /// Gives a running node's machine one input, checks the result, and executes the outputs.
    pub(crate) fn step_metadata(&mut self, number: u16, step: impl FnOnce(&mut Facts)) {
        let is_running = self.nodes[usize::from(number)].is_up() && !self.detectors_stopped;
        let Some(facts) = self.metadata.machines.get_mut(&number).filter(|_| is_running) else {
            return;
        };
        let before = entries(facts.set());
        step(facts);
        let checked = p31_metadata::check_step(&before, &entries(facts.set()));
        let outputs = Vec::from_iter(std::iter::from_fn(|| facts.poll_output()));
        self.report(checked, Some(number), None);
        for output in outputs {
            match output {
                FactsOutput::Send { to, message } => self.send_metadata(number, to, &message),
                FactsOutput::Announce(summary) => self.announce(number, &summary),
                FactsOutput::Changed { .. } | FactsOutput::Full => {}
            }
        }
    }

    /// Saves a node's file, and begins its periodic exchange if that is due.
    pub(crate) fn tick_metadata(&mut self, number: u16) {
        let Some(facts) = self.metadata.machines.get(&number) else { return };
        let now_ns = self.schedule.now_ns();
        self.metadata.files.insert(number, encode_file(facts.set()));
        if facts.next_deadline() <= now_ns {
            self.step_metadata(number, |facts| facts.tick(now_ns));
        }
    }

    fn send_metadata(&mut self, from: u16, to: NodeId, message: &FactsMessage) {
        let (now_ns, to, message) = (self.schedule.now_ns(), self.number_of(to), encode(message));
        self.trace.hash.bytes(&message);
        for arrival in self.network.send(now_ns, from, to).into_iter().flatten() {
            let (connection, message) = (arrival.connection, message.clone());
            let event = Event::Metadata { from, to, connection, message };
            self.after(arrival.at_ns.saturating_sub(now_ns), event);
        }
    }

    /// Delivers a message, unless its connection broke or its receiver is down.
    pub(crate) fn receive_metadata(&mut self, from: u16, to: u16, connection: u32, bytes: Bytes) {
        let again = Event::Metadata { from, to, connection, message: bytes.clone() };
        if !self.network.delivers(self.schedule.now_ns(), from, to, connection)
            || self.is_deferred(to, self.nodes[usize::from(to)].run, again)
        {
            return;
        }
        let mut message: FactsMessage = decode(bytes).expect("the message was encoded here");
        if let FactsMessage::Summaries { summaries } = &mut message {
            summaries.iter_mut().for_each(|summary| self.plant_in_summary(to, summary));
        }
        let from = self.nodes[usize::from(from)].id;
        self.step_metadata(to, |facts| facts.handle(from, message));
    }

    /// Handles an announcement that has arrived in a membership datagram.
    pub(crate) fn hear_announcement(&mut self, number: u16, from: NodeId, mut news: FactSummary) {
        self.plant_in_summary(number, &mut news);
        self.step_metadata(number, |facts| facts.heard(from, &news));
    }

    fn plant_in_summary(&self, number: u16, theirs: &mut FactSummary) {
        if self.plan.planted.as_deref() == Some(Planted::MetadataComparesVersions.name())
            && let Some(own) = self.metadata.machines[&number].set().summary(&theirs.key)
            && own.version == theirs.version
        {
            theirs.digest = own.digest;
        }
    }

    /// Checks that all running nodes have the same metadata.
    pub(crate) fn check_metadata(&mut self) {
        let of = |node: u16| Some((node, entries(self.metadata.machines.get(&node)?.set())));
        let all = Vec::from_iter(self.present().into_iter().filter_map(of));
        for pair in all.windows(2) {
            self.report(p31_metadata::check_agreed(&pair[0].1, &pair[1].1), Some(pair[1].0), None);
        }
    }
}
