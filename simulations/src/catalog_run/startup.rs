//! Runs the decisions that a node makes outside its engine: when to serve clients, and whether its store has replaced another.
//!
//! Both use the production code, and so does the exchange of the metadata entries about stores. That exchange has its own delays, as it has
//! its own stream in a real node. All nodes have the same initial layout.

use kvorum_gossip::{FactSet, Facts, FactsMessage, FactsOutput};
use kvorum_node::engine::planted::Planted;
use kvorum_node::lost_stores::LostStores;
use kvorum_node::serving::{ConfigCheck, Decision, OwnState};
use kvorum_ring::NodeId;

use super::{CatalogRun, Event};
use crate::plan::CatalogMoment;

/// How long a starting node waits for its peers. Safety must not depend on that, so it is shorter than in production.
pub(super) const WAIT_NS: u64 = 300_000_000;

/// The mean delay of a message about metadata.
const MESSAGE_US: u64 = 2_000;

/// One run of a node.
pub(super) struct Startup {
    pub(super) config_check: ConfigCheck,
    lost_stores: LostStores,
    pub(super) facts: Facts,
}

impl Startup {
    /// `saved` is the node's metadata file, if it has one.
    pub(super) fn new(me: NodeId, saved: Option<FactSet>, planted: Option<Planted>) -> Self {
        Self {
            config_check: ConfigCheck::new(me, saved.is_none(), WAIT_NS, planted),
            lost_stores: LostStores::new(me),
            facts: Facts::new(me, saved.unwrap_or_default()),
        }
    }
}

/// A message about metadata, with the epoch and the revision that its sender has announced before it.
pub(super) struct StampedFacts {
    epoch: u64,
    revision: u64,
    message: FactsMessage,
}

impl CatalogRun<'_> {
    pub(super) fn serves(&mut self, number: u16) -> bool {
        self.process(number).is_some_and(|process| process.startup.config_check.serves())
    }

    /// Tells a node's startup of the time.
    pub(super) fn tick_startup(&mut self, number: u16) {
        let now_ns = self.now_ns();
        let Some(process) = self.process(number) else { return };
        process.startup.config_check.tick(now_ns);
        process.startup.facts.tick(now_ns);
        self.pump(number);
    }

    pub(super) fn deliver_facts(&mut self, from: u16, to: u16, stamped: StampedFacts) {
        if !self.is_linked(from, to) {
            return;
        }
        let from = self.node(from).id;
        let Startup { config_check, facts, .. } = &mut self.process(to).expect("linked").startup;
        config_check.note_stamp(stamped.epoch, stamped.revision);
        let reveals_layout = match &stamped.message {
            FactsMessage::Digest { digest } => *digest == facts.set().digest(),
            message => matches!(message, FactsMessage::Summaries { .. }),
        };
        if reveals_layout {
            config_check.note_peer(from, true);
        }
        facts.peer_up(from);
        facts.handle(from, stamped.message);
        self.pump(to);
    }

    /// Makes the decisions that are due, after a node has handled an input. Returns whether it has begun a rebuild.
    pub(super) fn advance_startup(&mut self, number: u16) -> bool {
        let Some(view) = self.view_of(number) else { return false };
        let mut is_changed = self.send_facts(number);
        let (now, has_had_epoch) = (self.now_at(number), self.node(number).has_had_epoch);
        let process = self.process(number).expect("it has a view");
        let (startup, shard) = (&mut process.startup, &mut process.store.shard);
        if is_changed {
            startup.lost_stores.on_metadata_change();
        }
        let finding =
            startup.lost_stores.check(&mut startup.facts, shard.store_id(), shard.is_rebuilding());
        let must_rebuild = finding.is_some_and(|finding| finding.must_rebuild);
        if must_rebuild {
            shard.begin_rebuilding(now);
        }
        let facts = startup.facts.set();
        let own = OwnState { view: &view, facts, has_had_epoch, knows_all_members: false };
        if startup.config_check.decide(own) == Some(Decision::Serve) {
            self.log(Some(number), || "serves clients".to_owned());
            self.fire_triggers(CatalogMoment::Serving, number);
        }
        is_changed |= self.send_facts(number);
        let node = self.node(number);
        let startup = &node.process.as_ref().expect("it has a view").startup;
        let saved = &mut node.metadata.saved_stores;
        if (is_changed || saved.is_none()) && startup.config_check.may_save(node.kept.is_some()) {
            *saved = Some(startup.facts.set().clone());
        }
        must_rebuild
    }

    /// Sends a node's pending messages about metadata. Returns whether an entry has changed.
    fn send_facts(&mut self, from: u16) -> bool {
        let mut is_changed = false;
        while let Some(output) = self.process(from).and_then(|it| it.startup.facts.poll_output()) {
            is_changed |= matches!(output, FactsOutput::Changed { .. });
            let FactsOutput::Send { to, message } = output else { continue };
            let (to, view) = (self.number_of(to), self.view_of(from).expect("it runs"));
            let (epoch, revision) = (view.epoch.number, view.position().revision);
            let stamped = Box::new(StampedFacts { epoch, revision, message });
            let link = 1 << 24 | u64::from(from) << 12 | u64::from(to);
            let delay_us = self.stream(link).exponential(0, MESSAGE_US);
            self.after_us(delay_us, Event::Facts { from, to, stamped });
        }
        is_changed
    }
}
