//! One node of a scale run: gossip, cluster metadata and the engine, wired as in the runtime. Its store is real, empty and instantaneous.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_gossip::{Facts, FactsOutput, Membership, MembershipOptions, MembershipOutput};
use kvorum_node::engine::{Effect, Engine, EngineOptions, Input, Now};
use kvorum_node::epoch::Kept;
use kvorum_node::limits;
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_protocol::Response;
use kvorum_protocol::codec::{decode, encode};
use kvorum_ring::NodeId;
use kvorum_store::memory_index::{MemoryDisk, MemoryIndex};
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{Job, Opened, ShardOptions};

use super::bootstrap::{Bootstrap, store_of};
use super::network::{Channel, Topic};
use crate::streams::{Purpose, Stream};

/// An effect for the event loop to execute.
pub(super) enum Output {
    Datagram {
        to: NodeId,
        bytes: Bytes,
    },
    Frame {
        to: NodeId,
        channel: Channel,
        topic: Topic,
        bytes: Bytes,
    },
    /// The epoch file must be written, followed by [`Input::Kept`].
    Keep,
    /// The node has declared a peer down.
    Down,
    /// The node's response to the operator.
    Reply(Box<Response>),
}

pub(super) struct Node {
    pub(super) engine: Engine,
    pub(super) membership: Membership,
    facts: Facts,
    store: Opened<SimFiles, MemoryIndex>,
    /// While false, only gossip runs.
    serves: bool,
}

impl Node {
    pub(super) fn new(bootstrap: &Bootstrap, node: usize, seed: u64) -> Node {
        let draw = |purpose| Stream::at(seed, purpose, node as u64, 0);
        let (me, address) = (bootstrap.seeds[node].node, bootstrap.seeds[node].address);
        let options = EngineOptions {
            exchange_every_ms: limits::EXCHANGE_EVERY_MS,
            gc_every_ms: limits::GC_EVERY_MS,
            abandoned_every_ms: limits::ABANDONED_EVERY_MS,
            ask_clock_every_ms: limits::ASK_CLOCK_EVERY_MS,
            ..EngineOptions::default()
        };
        let view = &bootstrap.view;
        let engine = Engine::new(me, options, draw(Purpose::EngineSeed), view.clone());
        let membership =
            MembershipOptions { me, address, renewal: 1, seeds: bootstrap.seeds.clone() };
        let (files, index) = (Arc::new(SimFiles::new()), MemoryDisk::new());
        let store =
            kvorum_store::open(files, index, ShardOptions::small(), draw(Purpose::ShardSeed));
        Node {
            engine: engine.resume(Kept::new(store_of(me), view.epoch.clone())),
            membership: Membership::new(membership, draw(Purpose::Gossip)),
            facts: Facts::new(me, bootstrap.facts.clone()),
            store: store.expect("an empty disk opens"),
            serves: false,
        }
    }

    /// Starts the engine and metadata synchronisation with the peers that gossip has found.
    pub(super) fn serve(&mut self, now: Now) {
        self.serves = true;
        for node in self.membership.alive().keys() {
            self.facts.peer_up(*node);
            self.engine.handle(now, Input::PeerUp { node: *node });
        }
    }

    pub(super) fn handle_frame(&mut self, now: Now, from: NodeId, channel: Channel, bytes: Bytes) {
        match channel {
            Channel::Facts => self.facts.handle(from, decode(bytes).expect("what a node wrote")),
            Channel::Requests | Channel::Bulk => {
                let frame = decode(bytes).expect("what a node wrote");
                self.engine.handle(now, Input::Peer { from, frame });
            }
        }
    }

    pub(super) fn tick(&mut self, now: Now) {
        let is_due = |deadline: Option<u64>| deadline.is_some_and(|due_ns| due_ns <= now.mono_ns);
        if is_due(self.membership.next_deadline()) {
            self.membership.tick(now.mono_ns);
        }
        if !self.serves {
            return;
        }
        if is_due(self.engine.next_deadline()) {
            self.engine.handle(now, Input::Tick);
        }
        if is_due(self.store.shard.next_deadline()) {
            self.store.shard.tick(now);
        }
        self.facts.tick(now.mono_ns);
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        let facts = Some(self.facts.next_deadline());
        let serving = [self.engine.next_deadline(), self.store.shard.next_deadline(), facts];
        let serving = serving.into_iter().flatten().filter(|_| self.serves);
        serving.chain(self.membership.next_deadline()).min()
    }

    /// Runs the node's state machines until one has an external effect or all are idle.
    pub(super) fn poll(&mut self, now: Now) -> Option<Output> {
        loop {
            let output = if let Some(output) = self.membership.poll_output() {
                self.carry_membership(now, output)
            } else if let Some(output) = self.facts.poll_output() {
                self.apply_metadata_output(output)
            } else if let Some(effect) = self.engine.poll_effect() {
                self.carry_engine(now, effect)
            } else if let Some(event) = self.store.shard.poll_event() {
                self.engine.handle(now, Input::Store(event));
                None
            } else {
                let done = match self.store.shard.poll_job()? {
                    Job::Commit(job) => self.store.committer.run(job),
                    Job::Read(job) => self.store.reader.run(job),
                    Job::Index(job) => self.store.indexer.run(job),
                    Job::Compact(job) => self.store.compactor.run(job),
                };
                self.store.shard.complete(now, done);
                None
            };
            if output.is_some() {
                return output;
            }
        }
    }

    fn carry_membership(&mut self, now: Now, output: MembershipOutput) -> Option<Output> {
        match output {
            MembershipOutput::Send { to, datagram } => {
                return Some(Output::Datagram { to, bytes: datagram });
            }
            MembershipOutput::Up(peer) if self.serves => {
                self.facts.peer_up(peer.node);
                self.engine.handle(now, Input::PeerUp { node: peer.node });
            }
            MembershipOutput::Down(node) if self.serves => {
                self.engine.handle(now, Input::PeerDown { node });
                return Some(Output::Down);
            }
            MembershipOutput::News { from, summary } => self.facts.heard(from, &summary),
            _ => {}
        }
        None
    }

    fn apply_metadata_output(&mut self, output: FactsOutput) -> Option<Output> {
        match output {
            FactsOutput::Send { to, message } => {
                let (channel, topic) = (Channel::Facts, Topic::Facts);
                return Some(Output::Frame { to, channel, topic, bytes: encode(&message) });
            }
            FactsOutput::Announce(summary) => self.membership.announce_fact(&summary),
            FactsOutput::Changed { .. } | FactsOutput::Full => {}
        }
        None
    }

    fn carry_engine(&mut self, now: Now, effect: Effect) -> Option<Output> {
        match effect {
            Effect::Send { to, frame } => {
                let channel =
                    if frame.message.is_heavy() { Channel::Bulk } else { Channel::Requests };
                return Some(Output::Frame {
                    to,
                    channel,
                    topic: topic(&frame),
                    bytes: encode(&frame),
                });
            }
            Effect::Reply { response, .. } => return Some(Output::Reply(Box::new(response))),
            Effect::Keep(_) => return Some(Output::Keep),
            Effect::Store(request) => self.store.shard.submit(now, request),
            Effect::KeepUp(upkeep) => self.store.shard.keep_up(now, upkeep),
            Effect::Adopted(_)
            | Effect::Catalog(_)
            | Effect::FullySynced(_)
            | Effect::UploadVerdict { .. } => {}
        }
        None
    }
}

fn topic(frame: &PeerFrame) -> Topic {
    match &frame.message {
        PeerMessage::AskClock | PeerMessage::Clock { .. } => Topic::Clocks,
        message @ (PeerMessage::Ask { .. } | PeerMessage::Answered { .. })
            if !message.is_heavy() =>
        {
            Topic::Exchanges
        }
        _ => Topic::Changes,
    }
}
