//! Carries out the events of a catalog run, and models its failure detectors.

use kvorum_node::engine::Input;
use kvorum_protocol::Versioning;
use kvorum_protocol::message::TaskKind;

use super::admin::SettingsChange;
use super::keys::{KeyAction, Quorum};
use super::node::Node;
use super::{CatalogRun, Event};
use crate::plan::{CatalogMoment, CatalogStep};
use crate::reached::Rare;

/// The mean time to make a connection, unless failures are detected even faster.
const CONNECT_US: u32 = 5_000;

impl CatalogRun<'_> {
    /// An event's time has come.
    pub(super) fn arm(&mut self, index: usize) {
        let event = &self.plan.events[index];
        match event.trigger {
            Some(_) => self.armed.push(index),
            None => self.take_step(index, event.node, 0),
        }
    }

    /// Schedules the events that wait for this moment.
    pub(super) fn fire_triggers(&mut self, moment: CatalogMoment, node: u16) {
        for index in std::mem::take(&mut self.armed) {
            let event = &self.plan.events[index];
            match event.trigger.filter(|trigger| trigger.moment == moment) {
                Some(trigger) => {
                    let node = Some(event.node.unwrap_or(node));
                    self.after_us(
                        trigger.delay_us.into(),
                        Event::Step { index, node, repetition: 0 },
                    );
                }
                None => self.armed.push(index),
            }
        }
    }

    /// Takes an event's step at `node`, or else at a random node, and schedules the next repetition.
    pub(super) fn take_step(&mut self, index: usize, node: Option<u16>, repetition: u8) {
        if self.ending.is_healed() {
            return;
        }
        let event = &self.plan.events[index];
        let mut stream = self.stream(event.every_us.into());
        if repetition < event.repeats {
            let pause_us = stream.between(1, 2 * u64::from(event.every_us));
            self.after_us(pause_us, Event::Step { index, node, repetition: repetition + 1 });
        }
        let node = self.wrapped(node.unwrap_or_else(|| stream.word() as u16));
        match event.step {
            CatalogStep::Put { key, deadline_ms, sloppy } => {
                let quorum = if sloppy { Quorum::One } else { Quorum::Strict };
                self.ask_for_key(node, key, KeyAction::Put { deadline_ms, quorum });
            }
            CatalogStep::DefaultPut { key } => {
                let put = KeyAction::Put { deadline_ms: 1_000, quorum: Quorum::Sloppy };
                self.ask_for_key(node, key, put);
            }
            CatalogStep::History { key, action } => self.use_history(node, key, action),
            CatalogStep::Lock { key, action } => self.use_locks(node, key, action),
            CatalogStep::Usage { action } => self.use_usage(node, action),
            CatalogStep::PutToAllOwners => self.ask_default_bucket(node, true),
            CatalogStep::GetFromOneOwner => self.ask_default_bucket(node, false),
            CatalogStep::GetVersions { key } => self.ask_for_key(node, key, KeyAction::GetVersions),
            CatalogStep::Get { key } => self.ask_for_key(node, key, KeyAction::Get),
            CatalogStep::Delete { key } => self.ask_for_key(node, key, KeyAction::Delete),
            CatalogStep::CreateBucket { bucket, copies } => {
                self.create_bucket(node, bucket, copies)
            }
            CatalogStep::SetBucket { bucket, hedge_us } => {
                self.set_bucket(node, bucket, SettingsChange { hedge_us, ..Default::default() });
            }
            CatalogStep::SetVersioning { bucket, enabled } => {
                let versioning =
                    Some(if enabled { Versioning::Enabled } else { Versioning::Suspended });
                self.set_bucket(node, bucket, SettingsChange { versioning, ..Default::default() });
            }
            CatalogStep::SetWriteQuorum { bucket, w } => {
                self.set_bucket(node, bucket, SettingsChange { w: Some(w), ..Default::default() });
            }
            CatalogStep::GossipBucket { versioning } => self.gossip_bucket(node, versioning),
            CatalogStep::DeleteBucket { bucket } => self.delete_bucket(node, bucket),
            CatalogStep::CreateTwice => self.create_twice(node),
            CatalogStep::ListBuckets => self.list_buckets(node),
            CatalogStep::RotateToken => self.create_token(node),
            CatalogStep::ReplayToken => self.replay_token(node),
            CatalogStep::FinishUpgrade => self.finish_upgrade(node),
            CatalogStep::Move { ref join, ref leave } => self.move_members(node, join, leave),
            ref fault => self.inject(node, fault),
        }
    }

    pub(super) const fn wrapped(&self, node: u16) -> u16 {
        node % self.plan.nodes()
    }

    fn inject(&mut self, node: u16, fault: &CatalogStep) {
        self.log(Some(node), || format!("fault: {fault:?}"));
        match *fault {
            CatalogStep::Partition { ref with, for_us } => {
                let side: Vec<u16> =
                    with.iter().map(|it| self.wrapped(*it)).chain([node]).collect();
                for other in (0..self.plan.nodes()).filter(|other| !side.contains(other)) {
                    side.iter().for_each(|one| self.cut(*one, other, for_us));
                }
            }
            CatalogStep::Cut { peer, for_us } => self.cut(node, self.wrapped(peer), for_us),
            CatalogStep::Clog { for_us } => {
                let until_ns = self.now_ns() + u64::from(for_us) * 1_000;
                for peer in (0..self.plan.nodes()).filter(|peer| *peer != node) {
                    self.network.clog(node, peer, until_ns);
                }
            }
            CatalogStep::StallSaves { for_us } => {
                self.node(node).stalled_until_ns = self.now_ns() + u64::from(for_us) * 1_000;
            }
            CatalogStep::PauseHints { paused } => self.pause_hints(node, paused),
            CatalogStep::SetClock { ahead_s } => {
                self.node(node).clock_ahead_ms = i64::from(ahead_s) * 1_000;
            }
            CatalogStep::Crash { down_us } => {
                self.crash(node);
                self.after_us(down_us.into(), Event::Start(node));
            }
            CatalogStep::Wipe { down_us } => self.destroy(node, Node::wipe, down_us),
            CatalogStep::LoseLog { down_us } => self.destroy(node, Node::lose_log, down_us),
            CatalogStep::LoseEpochFile { down_us } => {
                self.destroy(node, Node::lose_epoch_file, down_us);
            }
            CatalogStep::LoseMajority => self.lose_majority(node),
            CatalogStep::LoseDirectories => self.lose_directories(),
            _ => {}
        }
    }

    pub(super) fn pause_hints(&mut self, node: u16, paused: bool) {
        self.feed(node, Input::TaskPaused { kind: TaskKind::Hints, paused });
    }

    /// Restarts a node without some of its files, if the fault budget allows it.
    fn destroy(&mut self, node: u16, lose_files: fn(&mut Node), down_us: u32) {
        if !self.may_wipe() {
            return;
        }
        self.reached.mark(Rare::CatalogWiped);
        self.crash(node);
        lose_files(self.node(node));
        self.deletions.note_wipe(self.schedule.now_ns());
        self.after_us(down_us.into(), Event::Start(node));
    }

    /// The fault budget: one lost disk at a time, and only while there are three copies of everything.
    fn may_wipe(&self) -> bool {
        let mut layouts = std::iter::once(&self.epoch.layout).chain(self.epoch.other());
        !self.catalogs.is_empty()
            && layouts.all(|layout| layout.members().len() >= 3)
            && (0..self.plan.nodes()).all(|node| self.is_whole(node))
    }

    /// Whether a node has recovered from any loss of its disk.
    pub(super) fn is_whole(&self, number: u16) -> bool {
        let node = &self.nodes[usize::from(number)];
        if !self.epoch.people().contains(&node.id) {
            return true;
        }
        let is_rebuilt = node.process.as_ref().is_some_and(|it| !it.store.shard.is_rebuilding());
        let is_named = |store| self.epoch.names_store(node.id, store);
        let lacks_nothing = |lacks: bool| !lacks || !self.epoch.has_owner(node.id);
        is_rebuilt
            && node.voided_id.is_none()
            && node.kept.as_ref().is_some_and(|it| lacks_nothing(it.lacks) && is_named(it.store))
    }

    fn cut(&mut self, one: u16, other: u16, for_us: u32) {
        if one == other {
            return;
        }
        let until_ns = self.now_ns() + u64::from(for_us) * 1_000;
        for (observer, target) in [(one, other), (other, one)] {
            self.network.cut(observer, target, until_ns);
            self.schedule_detection(observer, target, 0);
            self.schedule_detection(observer, target, for_us.into());
        }
    }

    /// Whether both nodes are up, and the link between them is not cut.
    pub(super) fn is_linked(&mut self, one: u16, other: u16) -> bool {
        let are_up = self.process(one).is_some() && self.process(other).is_some();
        are_up && !self.network.is_cut(self.schedule.now_ns(), one, other)
    }

    /// Schedules checks between a node and all its peers.
    pub(super) fn notice(&mut self, node: u16) {
        for peer in (0..self.plan.nodes()).filter(|peer| *peer != node) {
            self.schedule_detection(node, peer, 0);
            self.schedule_detection(peer, node, 0);
        }
    }

    fn schedule_detection(&mut self, observer: u16, target: u16, after_us: u64) {
        let is_back = after_us > 0 || self.is_linked(observer, target);
        let mean_us =
            if is_back { self.plan.detect_us.min(CONNECT_US) } else { self.plan.detect_us };
        let delay_us = self
            .stream(u64::from(observer) << 12 | u64::from(target))
            .exponential(100, mean_us.into());
        self.after_us(after_us + delay_us, Event::Detect { observer, target });
    }

    /// Tells a node whether a peer is up. A broken connection is reported even if the peer is already back.
    pub(super) fn detect(&mut self, observer: u16, target: u16) {
        let connection = self.network.connection(observer, target);
        let actual = self.is_linked(observer, target).then_some(connection);
        let node = self.node(target).id;
        let Some(process) = self.process(observer) else { return };
        let believed = std::mem::replace(&mut process.peers[usize::from(target)], actual);
        if believed == actual {
            return;
        }
        process.startup.facts.peer_down(node);
        if actual.is_some() {
            process.startup.facts.peer_up(node);
        }
        self.log(Some(observer), || format!("node {target} is up: {}", actual.is_some()));
        if believed.is_some() {
            self.feed(observer, Input::PeerDown { node });
        }
        if actual.is_some() {
            self.feed(observer, Input::PeerUp { node });
        }
    }
}
