//! The end of a catalog run.
//!
//! After healing, the cluster must come to rest by itself, and drop the records of removed buckets. Every bucket must then accept a change,
//! and every key is read once more. A forced recovery ends the run earlier, because it may lose data, and so does the loss of the catalog.

use std::collections::BTreeSet;

use kvorum_node::catalog::Catalog;
use kvorum_protocol::RecordKey;
use kvorum_protocol::message::ChangeStep;
use kvorum_store::{StoreEvent, StoreRequest, Token};

use super::admin::{AdminRequest, SettingsChange, bucket_number, change_request};
use super::adoptions::has_closed_bucket;
use super::keys::{KeyAction, key_name};
use super::node::Node;
use super::{Asked, CatalogRun, Event};
use crate::reached::Rare;
use crate::violation::{Property, Violation};

/// The interval between looks at a healed cluster, and how many of them it may take to come to rest.
const SETTLE_EVERY_US: u64 = 500_000;
const SETTLE_ROUNDS: u32 = 300;

/// How many looks a cluster without its catalog gets.
const LOST_ROUNDS: u32 = 6;

/// The token of the simulator's own reads. An engine's tokens are far lower.
const OWN_READ: Token = Token(u64::MAX);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Faults,
    /// All nodes but this one are lost.
    Recovering(u16),
    /// No node has the catalog any more.
    CatalogLost,
    Settling,
    /// The last requests were sent at this time.
    LastRequests(u64),
    Over,
}

#[derive(Debug, Default)]
pub(super) struct Ending {
    stage: Stage,
    rounds: u32,
    /// When the cluster first came to rest.
    rested_ns: Option<u64>,
    /// The simulator's own reads that have found a record, and those that have found a value.
    found: (usize, usize),
}

impl Ending {
    pub(super) fn is_healed(&self) -> bool {
        self.stage != Stage::Faults
    }

    /// Whether the cluster had come to rest by this time, so that no write was in flight any more.
    pub(super) fn was_at_rest(&self, at_ns: u64) -> bool {
        self.rested_ns.is_some_and(|rested_ns| rested_ns <= at_ns)
    }

    pub(super) fn is_over(&self) -> bool {
        self.stage == Stage::Over
    }

    /// Ends the run if it waits for a forced recovery, and returns whether it did.
    pub(super) const fn end_recovery(&mut self) -> bool {
        let is_recovering = matches!(self.stage, Stage::Recovering(_));
        if is_recovering {
            self.stage = Stage::Over;
        }
        is_recovering
    }

    /// Takes the result of one of the simulator's own reads. Returns false for other events.
    pub(super) fn takes(&mut self, event: &StoreEvent) -> bool {
        let StoreEvent::Read { token: OWN_READ, result, .. } = event else { return false };
        self.found.0 += usize::from(!matches!(result, Ok(None)));
        self.found.1 += usize::from(matches!(result, Ok(Some(set)) if set.live() > 0));
        true
    }
}

impl CatalogRun<'_> {
    /// Loses all nodes but the survivor, if it is a voter in the newest epoch.
    pub(super) fn lose_majority(&mut self, survivor: u16) {
        let id = self.node(survivor).id;
        let can_recover = self.view_of(survivor).is_some_and(|view| {
            view.catalog.is_some() && view.epoch == self.epoch && view.epoch.is_resting()
        });
        let voters = self.epoch.voters();
        if !can_recover || voters.len() < 2 || !voters.contains(&id) || !self.is_whole(survivor) {
            return;
        }
        self.reached.mark(Rare::CatalogRecovered);
        self.ending.stage = Stage::Recovering(survivor);
        for node in (0..self.plan.nodes()).filter(|node| *node != survivor) {
            self.node(node).is_off = true;
            self.crash(node);
        }
        // The survivor may lack acknowledged writes, so what it answers from now on proves nothing.
        self.check_histories();
        self.after_us(SETTLE_EVERY_US, Event::Settle);
    }

    /// Loses the catalog on all nodes. Their logs remain, so they must neither deny a bucket nor start another catalog.
    pub(super) fn lose_directories(&mut self) {
        let has_catalog = |node: &Node| node.kept.as_ref().is_some_and(|it| it.catalog.is_some());
        if self.epoch.since > 0 || !self.nodes.iter().all(has_catalog) {
            return;
        }
        self.ending.stage = Stage::CatalogLost;
        for node in 0..self.plan.nodes() {
            self.crash(node);
            self.node(node).lose_directory();
            self.after_us(SETTLE_EVERY_US, Event::Start(node));
        }
        self.check_histories();
        self.after_us(SETTLE_EVERY_US, Event::Settle);
    }

    pub(super) fn heal(&mut self) {
        if self.ending.is_healed() {
            return;
        }
        self.log(None, || "all faults end".to_owned());
        self.ending.stage = Stage::Settling;
        self.network.heal();
        for node in 0..self.plan.nodes() {
            self.start(node);
            self.pause_hints(node, false);
            self.notice(node);
        }
        self.after_us(SETTLE_EVERY_US, Event::Settle);
    }

    /// Looks at the healed cluster, and ends the run once nothing is left to do.
    pub(super) fn settle(&mut self) {
        let unfinished = match self.ending.stage {
            Stage::Recovering(survivor) => {
                let others = self.nodes.iter().filter(|node| node.is_off).map(|node| node.id);
                let nodes = others.filter(|id| !self.epoch.gone.contains(id)).collect();
                let request = change_request(ChangeStep::Lose { nodes, anew: true });
                self.ask(survivor, request, Asked::Admin(AdminRequest::Other));
                Violation::new(Property::P19, "the forced recovery does not succeed".to_owned())
            }
            Stage::CatalogLost => return self.use_lost_catalog(),
            Stage::Settling => match self.check_at_rest() {
                Ok(()) => return self.send_last_requests(),
                Err(violation) => violation,
            },
            Stage::LastRequests(since_ns) if self.requests.is_empty() => {
                self.ending.stage = Stage::Over;
                self.check_histories();
                return self.report(self.check_last_changes(since_ns), None);
            }
            _ => Violation::new(Property::P19, "a request does not end".to_owned()),
        };
        self.ending.rounds += 1;
        if self.ending.rounds > SETTLE_ROUNDS {
            self.report(Err(unfinished), None);
        }
        self.after_us(SETTLE_EVERY_US, Event::Settle);
    }

    fn use_lost_catalog(&mut self) {
        self.ending.rounds += 1;
        if self.ending.rounds > LOST_ROUNDS {
            self.ending.stage = Stage::Over;
        }
        let node = self.wrapped(self.ending.rounds as u16);
        self.list_buckets(node);
        self.create_bucket(node, 0, 3);
        self.after_us(SETTLE_EVERY_US, Event::Settle);
    }

    /// The nodes that have not left the cluster.
    fn remaining(&self) -> Vec<u16> {
        let remains = |node: &u16| !self.epoch.gone.contains(&self.nodes[usize::from(*node)].id);
        (0..self.plan.nodes()).filter(remains).collect()
    }

    fn check_at_rest(&mut self) -> Result<(), Violation> {
        let nodes = self.remaining();
        Property::P19.check(self.requests.is_empty(), || "a request does not end".to_owned())?;
        let Some(newest) = self.catalogs.values().next_back().cloned() else {
            if self.plan.upgraded {
                // The node that first had a bucket may be gone. Gossip passes entries on from any node.
                for node in &nodes {
                    self.spread_from(*node);
                }
                self.finish_upgrade(nodes[0]);
            } else if nodes.len() == 1 {
                // A sole member starts its catalog only when it needs one.
                self.create_bucket(nodes[0], 0, 3);
            }
            return Err(Violation::new(Property::P19, "the cluster gets no catalog".to_owned()));
        };
        for node in &nodes {
            let view = self.view_of(*node).expect("all nodes run after healing");
            let is_current = view.position() == newest.position && view.epoch == self.epoch;
            if !is_current {
                // An idle node learns what it has missed only with its next message.
                self.list_buckets(*node);
            }
            Property::P19.check(is_current, || format!("node {node} lags"))?;
            Property::P19
                .check(self.is_whole(*node), || format!("node {node} does not recover"))?;
            if !self.serves(*node) {
                // In production every node sends its digest periodically, and only a peer's digest shows its layout.
                for any in &nodes {
                    self.tick_startup(*any);
                }
            }
            Property::P19.check(self.serves(*node), || format!("node {node} does not serve"))?;
            let is_confirmed =
                self.node(*node).kept.as_ref().is_some_and(|it| !it.is_catalog_unconfirmed);
            Property::P19.check(is_confirmed, || format!("node {node} refuses all tokens"))?;
            let Node { metadata, stalled_until_ns, .. } = &self.nodes[usize::from(*node)];
            let is_busy = !metadata.revocations.is_empty() || self.now_ns() < *stalled_until_ns;
            if is_busy {
                // The node that first had a revocation may be gone.
                self.spread_from(*node);
            }
            Property::P19.check(!is_busy, || format!("node {node} keeps a revocation"))?;
        }
        let has_accepted = |node: &u16| {
            let kept = self.nodes[usize::from(*node)].kept.as_ref();
            kept.is_some_and(|kept| kept.vote.accepted.is_some())
        };
        if nodes.iter().any(has_accepted) {
            // The proposal may still be chosen, and close a bucket. A read barrier makes its node complete it.
            for node in &nodes {
                self.list_buckets(*node);
            }
            return Err(Violation::new(Property::P19, "a proposal stays undecided".to_owned()));
        }
        let is_resting = self.epoch.is_settled();
        Property::P19.check(is_resting && !has_closed_bucket(&newest), || {
            "a layout change or a bucket's deletion does not end".to_owned()
        })?;
        self.check_dropped(&nodes, &newest)?;
        self.ending.rested_ns.get_or_insert(self.schedule.now_ns());
        self.check_usage_at_rest(&nodes)?;
        self.check_archive_at_rest(&nodes)
    }

    /// Checks that no node has a record of a removed bucket.
    fn check_dropped(&mut self, nodes: &[u16], newest: &Catalog) -> Result<(), Violation> {
        let buckets = self.catalogs.values().flat_map(|catalog| catalog.buckets.iter());
        let removed = buckets.filter(|(name, _)| !newest.buckets.contains_key(*name));
        let removed: BTreeSet<_> = removed.map(|(name, it)| (name.clone(), it.class)).collect();
        let partitions = self.epoch.layout.partitions();
        let mut keys = Vec::new();
        for (name, class) in removed {
            for key in
                self.keys.used().into_iter().filter(|key| Some(key.bucket) == bucket_number(&name))
            {
                keys.push(RecordKey::new(class, partitions, name.clone(), key_name(key)));
            }
        }
        let (found, _) = self.count_records(nodes, &keys);
        Property::P18.check(found == 0, || format!("{found} records of removed buckets remain"))
    }

    /// How many records of these keys the nodes have, and how many of those have a value.
    pub(super) fn count_records(&mut self, nodes: &[u16], keys: &[RecordKey]) -> (usize, usize) {
        for key in keys {
            for node in nodes {
                let now = self.now_at(*node);
                let store = &mut self.process(*node).expect("it runs").store;
                store.shard.submit(now, StoreRequest::Read { token: OWN_READ, key: key.clone() });
                self.pump(*node);
            }
        }
        std::mem::take(&mut self.ending.found)
    }

    fn live_buckets(&self) -> Vec<u8> {
        self.history
            .since(self.history.newest())
            .flat_map(|it| it.buckets.keys())
            .copied()
            .collect()
    }

    fn send_last_requests(&mut self) {
        self.ending.stage = Stage::LastRequests(self.now_ns());
        let nodes = self.remaining();
        // The changes come from different nodes at once, so they compete.
        for (bucket, node) in self.live_buckets().into_iter().zip(nodes.iter().cycle()) {
            self.set_bucket(*node, bucket, SettingsChange::default());
        }
        for key in self.keys.used() {
            let node = nodes[usize::from(key.number) % nodes.len()];
            self.ask_for_key(node, key, KeyAction::Get);
            self.ask_for_key(node, key, KeyAction::GetVersions);
        }
        self.after_us(SETTLE_EVERY_US, Event::Settle);
    }

    fn check_last_changes(&self, since_ns: u64) -> Result<(), Violation> {
        for bucket in self.live_buckets() {
            let last = self.admin.acknowledged_changes(bucket).last();
            Property::P19
                .check(last.is_some_and(|(at_ns, _)| *at_ns >= since_ns as i64), || {
                    format!("a healthy cluster does not change bucket {bucket}")
                })?;
        }
        Ok(())
    }

    /// Gives up the open requests, and checks what all clients were told.
    fn check_histories(&mut self) {
        for request_id in self.requests.keys().copied().collect::<Vec<u64>>() {
            self.respond(request_id, None);
        }
        let refused = self.admin.refused().try_for_each(|it| self.history.check_refused(it));
        self.report(refused.and_then(|()| self.check_keys()), None);
    }
}
