//! The gossip protocol that makes cluster metadata converge.
//!
//! - *Announcements* of writes are piggybacked on membership datagrams. A node that lacks the new state pulls it from the sender. The
//!   writer also pushes a small fact to all peers immediately.
//! - *Push-pull anti-entropy*: every few seconds, and whenever a peer comes up, a node sends one peer the digest of all its facts. If the
//!   digests differ, the peer replies with its summaries. The first node then pulls what it lacks and pushes what the peer lacks. Unless a
//!   message is lost, both end up with the same facts.
//!
//! Any message may be lost or duplicated. This is a pure state machine: messages and time go in, [`FactsOutput`]s come out. It keeps no
//! state for an exchange in progress, so it needs no timeouts.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use kvorum_ring::NodeId;

use super::fact::{Fact, FactDigest, FactKey, FactSummary, FactVersion};
use super::set::{FactSet, Merged};
use crate::limits;

const MILLISECOND_NS: u64 = 1_000_000;

/// An action or event for the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FactsOutput {
    /// Send this to a peer. It may be lost.
    Send {
        /// The peer.
        to: NodeId,
        /// The message.
        message: FactsMessage,
    },
    /// A fact has changed. The caller must save all facts and apply the change.
    Changed {
        /// The fact.
        key: FactKey,
    },
    /// Spread this through [`crate::membership::Membership::announce_fact`].
    Announce(FactSummary),
    /// A new fact was rejected because the node already has [`limits::MAX_FACTS`]. Nothing changed.
    Full,
}

/// All facts of one node and its exchanges with others.
pub struct Facts {
    me: NodeId,
    set: FactSet,
    peers: BTreeSet<NodeId>,
    /// The peer of the last periodic exchange; the next one follows it in order.
    last: NodeId,
    next_exchange_ns: u64,
    outputs: VecDeque<FactsOutput>,
}

impl Facts {
    /// Begins with the saved facts. No peer is up yet.
    pub fn new(me: NodeId, set: FactSet) -> Facts {
        Facts {
            me,
            set,
            peers: BTreeSet::new(),
            last: me,
            next_exchange_ns: 0,
            outputs: VecDeque::new(),
        }
    }

    /// The facts that this node holds.
    pub fn set(&self) -> &FactSet {
        &self.set
    }

    /// Writes a fact in the name of this node, replacing its state. A small fact is sent to every peer that is up, so that all have it
    /// within a round trip; a large one is announced.
    ///
    /// Returns its version, or `None` when there is no room for another fact.
    pub fn write(&mut self, key: FactKey, body: impl Into<Bytes>) -> Option<FactVersion> {
        let version = self.set.next_version(self.me);
        let fact = Fact::new(key, version, body);
        if !self.take(fact.clone()) {
            return None;
        }
        if fact.weight() <= limits::PUSHED_FACT_BYTES {
            for peer in self.peers.clone() {
                self.send(peer, FactsMessage::Bodies { facts: vec![fact.clone()] });
            }
        }
        Some(version)
    }

    /// Adds a fact that every node derives by itself; any written state replaces it.
    pub fn derive(&mut self, key: FactKey, body: impl Into<Bytes>) {
        self.take(Fact::new(key, FactVersion::DERIVED, body));
    }

    /// Removes the facts that `keeps` rejects, and returns whether there were any. The caller must also keep them out of later messages.
    pub fn retain(&mut self, keeps: impl Fn(&Fact) -> bool) -> bool {
        self.set.retain(keeps)
    }

    /// A peer became reachable: begins an exchange with it.
    pub fn peer_up(&mut self, peer: NodeId) {
        if self.peers.insert(peer) {
            self.send(peer, FactsMessage::Digest { digest: self.set.digest() });
        }
    }

    /// A peer became unreachable.
    pub fn peer_down(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
    }

    /// Handles a peer's announcement, and pulls the fact if this node lacks that state.
    pub fn heard(&mut self, from: NodeId, news: &FactSummary) {
        if self.peers.contains(&from) && self.set.lacks(news) {
            self.send(from, FactsMessage::Pull { keys: vec![news.key.clone()] });
        }
    }

    /// Handles a peer's message.
    pub fn handle(&mut self, from: NodeId, message: FactsMessage) {
        match message {
            FactsMessage::Digest { digest: theirs } => {
                if theirs != self.set.digest() {
                    self.send(from, FactsMessage::Summaries { summaries: self.set.summaries() });
                }
            }
            FactsMessage::Summaries { summaries: theirs } => self.compare(from, &theirs),
            FactsMessage::Pull { keys } => {
                let facts: Vec<Fact> =
                    keys.iter().filter_map(|key| self.set.get(key).cloned()).collect();
                self.send_bodies(from, facts);
            }
            FactsMessage::Bodies { facts } => {
                for fact in facts {
                    self.take(fact);
                }
            }
        }
    }

    /// Time has passed: begins the periodic exchange when it is due.
    pub fn tick(&mut self, now_ns: u64) {
        if now_ns < self.next_exchange_ns {
            return;
        }
        self.next_exchange_ns = now_ns + limits::RECONCILE_EVERY_MS * MILLISECOND_NS;
        let following = self
            .peers
            .range((std::ops::Bound::Excluded(self.last), std::ops::Bound::Unbounded))
            .next();
        if let Some(peer) = following.or(self.peers.first()).copied() {
            self.last = peer;
            self.send(peer, FactsMessage::Digest { digest: self.set.digest() });
        }
    }

    /// When [`Facts::tick`] must be called next, in monotonic nanoseconds.
    pub fn next_deadline(&self) -> u64 {
        self.next_exchange_ns
    }

    /// The next thing to do, oldest first.
    pub fn poll_output(&mut self) -> Option<FactsOutput> {
        self.outputs.pop_front()
    }

    fn compare(&mut self, from: NodeId, theirs: &[FactSummary]) {
        let pull: Vec<FactKey> = theirs
            .iter()
            .filter(|summary| self.set.lacks(summary))
            .map(|summary| summary.key.clone())
            .collect();
        let push: Vec<Fact> = self.set.lacked_by(theirs).into_iter().cloned().collect();
        if !pull.is_empty() {
            self.send(from, FactsMessage::Pull { keys: pull });
        }
        self.send_bodies(from, push);
    }

    /// Merges one fact. Returns whether the local state changed.
    fn take(&mut self, fact: Fact) -> bool {
        let key = fact.key.clone();
        // Facts that every node derives by itself need no announcement.
        let is_news = fact.version != FactVersion::DERIVED;
        match self.set.merge(fact) {
            Merged::Changed => {
                self.outputs
                    .extend(self.set.summary(&key).filter(|_| is_news).map(FactsOutput::Announce));
                self.outputs.push_back(FactsOutput::Changed { key });
                true
            }
            Merged::Unchanged => false,
            Merged::Full => {
                self.outputs.push_back(FactsOutput::Full);
                false
            }
        }
    }

    fn send_bodies(&mut self, to: NodeId, facts: Vec<Fact>) {
        let mut batch = Vec::new();
        let mut weight = 0;
        for fact in facts {
            weight += fact.weight();
            if weight > limits::BODIES_BATCH_BYTES && !batch.is_empty() {
                self.send(to, FactsMessage::Bodies { facts: std::mem::take(&mut batch) });
                weight = fact.weight();
            }
            batch.push(fact);
        }
        if !batch.is_empty() {
            self.send(to, FactsMessage::Bodies { facts: batch });
        }
    }

    fn send(&mut self, to: NodeId, message: FactsMessage) {
        self.outputs.push_back(FactsOutput::Send { to, message });
    }
}

kvorum_protocol::wire_enum! {
    /// A message of the metadata exchange. Any of them may be lost, because the next exchange starts over.
    pub enum FactsMessage {
        /// The digest of all facts that the sender holds. A receiver that differs answers with its summaries.
        1 = Digest {
            /// See [`FactSet::digest`].
            digest: FactDigest,
        },
        /// All states that the sender holds. The receiver pulls what it lacks and pushes what the sender lacks.
        2 = Summaries {
            /// One for each fact.
            summaries: Vec<FactSummary>,
        },
        /// Asks for whole facts. Unknown ones are skipped.
        3 = Pull {
            /// Their names.
            keys: Vec<FactKey>,
        },
        /// Whole facts.
        4 = Bodies {
            /// As many as fit into [`limits::BODIES_BATCH_BYTES`], or one larger fact.
            facts: Vec<Fact>,
        },
    }
}
