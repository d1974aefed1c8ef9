//! Operator commands and status queries for the test cluster.

use std::sync::Arc;

use kvorum_node::epoch::Epoch;
use kvorum_protocol::message::{
    ChangeAsk, ChangeRefusal, ChangeStep, ClusterAsk, ClusterDone, Request, RequestError,
    RequestOptions, Response,
};
use kvorum_protocol::{Key, Space};
use kvorum_ring::{Layout, LayoutInput, Member};

use crate::cluster::{Cluster, error, node_id};

impl Cluster {
    /// The epoch that a node has adopted.
    pub(crate) fn epoch(&self, node: usize) -> Arc<Epoch> {
        self.nodes[node].engine.epoch().clone()
    }

    /// The command that changes to a layout of `members`, planned from the epoch of node `at`.
    pub(crate) fn moving(&self, at: usize, members: &[usize]) -> ChangeStep {
        let epoch = self.epoch(at);
        let input = LayoutInput {
            lineage: epoch.lineage(),
            version: epoch.last_version + 1,
            partitions: epoch.layout.partitions(),
            classes: epoch.layout.classes().collect(),
            members: members.iter().map(|node| Member::new(node_id(*node))).collect(),
        };
        let layout = Layout::plan(input, Some(&epoch.layout)).unwrap();
        ChangeStep::Move { layout: rmp_serde::to_vec(&layout).unwrap().into() }
    }

    pub(crate) fn order_request(&mut self, step: ChangeStep) -> Request {
        let options = RequestOptions::new(self.new_operation());
        Request::Change(ChangeAsk { step, options })
    }

    /// Sends a command and asserts that it succeeds.
    pub(crate) fn order(&mut self, at: usize, step: ChangeStep) {
        let request = self.order_request(step);
        let response = self.await_reply(at, request);
        assert!(matches!(response, Response::Done(_)), "{response:?}");
    }

    /// Sends a command that must be refused, and returns the reason.
    pub(crate) fn refusal(&mut self, at: usize, step: ChangeStep) -> ChangeRefusal {
        let request = self.order_request(step);
        match error(self.await_reply(at, request)) {
            RequestError::ChangeRefused { reason } => reason,
            other => panic!("{other:?}"),
        }
    }

    /// Begins the move to a layout of these nodes.
    pub(crate) fn move_to(&mut self, at: usize, members: &[usize]) {
        let step = self.moving(at, members);
        self.order(at, step);
    }

    pub(crate) fn status(&mut self, at: usize) -> ClusterDone {
        let options = RequestOptions::new(self.new_operation());
        match self.await_reply(at, Request::Cluster(ClusterAsk { options })) {
            Response::Cluster(done) => done,
            other => panic!("{other:?}"),
        }
    }

    /// Asks, and lets time pass until there is an answer.
    pub(crate) fn await_reply(&mut self, at: usize, request: Request) -> Response {
        let request = self.ask(at, request);
        self.pass_until(|cluster| cluster.reply(request).is_some());
        self.reply(request).unwrap().clone()
    }

    /// Advances time until the condition holds. Panics after a minute.
    pub(crate) fn pass_until(&mut self, holds: impl Fn(&Cluster) -> bool) {
        self.settle();
        for _ in 0..600 {
            if holds(self) {
                return;
            }
            self.pass_ms(100);
        }
        let epochs: Vec<_> = (0..self.nodes.len()).map(|node| self.epoch(node)).collect();
        panic!("it does not come to that: {epochs:#?}");
    }

    /// Whether all nodes that run and are not gone agree that no change is under way.
    pub(crate) fn rests(&self) -> bool {
        let up = || (0..self.nodes.len()).filter(|node| self.nodes[*node].up);
        let newest = up().map(|node| self.epoch(node)).max_by_key(|epoch| epoch.number).unwrap();
        let agrees = |node: usize| {
            let is_whole = !self.nodes[node].disk.stats().rebuilding;
            newest.gone.contains(&node_id(node)) || self.epoch(node) == newest && is_whole
        };
        newest.is_settled() && up().all(agrees)
    }

    /// The owners of a key under the active layout of node `at`, ascending.
    pub(crate) fn owners_at(&self, at: usize, key: &Key) -> Vec<usize> {
        let (record, epoch) = (self.record(key), self.epoch(at));
        let row = epoch.layout.preference(record.class, record.partition).unwrap();
        let mut owners: Vec<usize> = row.owners().map(|id| self.index_of(id)).collect();
        owners.sort_unstable();
        owners
    }

    /// The running nodes that store a record or hint of the key, ascending.
    pub(crate) fn holders(&mut self, key: &Key) -> Vec<usize> {
        let records = [Space::Owned, Space::Hinted].map(|space| self.record(key).in_space(space));
        let holds = |node: &usize| {
            let node = &mut self.nodes[*node];
            node.up && records.iter().any(|record| node.disk.peek(record).is_some())
        };
        (0..self.view.members.len()).filter(holds).collect()
    }
}

/// The command that declares these nodes lost.
pub(crate) fn losing(nodes: &[usize], anew: bool) -> ChangeStep {
    ChangeStep::Lose { nodes: nodes.iter().copied().map(node_id).collect(), anew }
}
