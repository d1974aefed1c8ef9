//! The startup check: does this node lack fragments?
//!
//! A node cannot tell by itself, because its disk may be new and no record lists its fragments. It therefore tells every member that it has
//! started. Each member checks all values of which it holds fragments, and reports how many are unchecked or under repair. The node polls
//! until both counts are 0. Lost values and those that wait for a third node do not count, because this node cannot help them.
//!
//! A node that has lost its cluster metadata knows only the initial members, and not their features, until a peer has sent it the rest.
//!
//! After its first seconds, a node that has become ready stays ready. Otherwise, a returning node would take all nodes that started in its
//! absence out of the load balancer.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::Features;
use kvorum_ring::NodeId;
use kvorum_store::Now;
use kvorum_store::clock::NS_PER_MS;

use crate::bulk::message::Backlog;
use crate::bulk::task::Holders;
use crate::engine::ClusterView;
use crate::engine::planted::Planted;
use crate::limits;

#[derive(Clone, Debug)]
pub(crate) struct Startup {
    me: NodeId,
    /// Identifies this run of the node. Used as the task number of its `Check` requests.
    pub(crate) run: u64,
    /// The node has started with fragments, so its disk is not new.
    had_fragments: bool,
    began_ns: Option<u64>,
    /// When the first peer came up, in milliseconds since the start.
    connected_ms: Option<u64>,
    next_ns: u64,
    /// The last report of each member.
    reports: BTreeMap<NodeId, Backlog>,
    /// Members that have reported an empty backlog.
    done: BTreeSet<NodeId>,
    /// Reachable members that have not reported an empty backlog.
    awaited: Vec<NodeId>,
    is_ready: bool,
    /// The `run` of each peer's last `Check` request.
    runs: BTreeMap<NodeId, u64>,
}

impl Startup {
    pub(crate) fn new(me: NodeId, run: u64, had_fragments: bool) -> Startup {
        Startup {
            me,
            run,
            had_fragments,
            began_ns: None,
            connected_ms: None,
            next_ns: 0,
            reports: BTreeMap::new(),
            done: BTreeSet::new(),
            awaited: Vec::new(),
            is_ready: false,
            runs: BTreeMap::new(),
        }
    }

    /// Whether the node is ready for clients, so that a rolling restart may proceed to the next node.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// Whether a member has yet to confirm that nothing is missing.
    pub(crate) fn is_open(&self) -> bool {
        !self.is_ready || !self.awaited.is_empty()
    }

    /// When the members are to be asked again, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.is_open().then_some(self.next_ns)
    }

    /// Records a peer's run, and returns whether the peer has started since its last request.
    pub(crate) fn is_new_run(&mut self, peer: NodeId, run: u64, planted: Option<Planted>) -> bool {
        let known = self.runs.insert(peer, run);
        known != Some(run) && !(known.is_some() && Planted::RestartUnnoticed.is_armed(planted))
    }

    pub(crate) fn handle_report(&mut self, member: NodeId, backlog: Backlog) {
        self.reports.insert(member, backlog);
        if backlog == Backlog::default() {
            self.done.insert(member);
        }
    }

    /// Updates readiness from the reports so far, and returns the peers to poll now.
    pub(crate) fn advance(&mut self, now: Now, view: &ClusterView, peers: &Holders) -> Vec<NodeId> {
        let passed_ms =
            now.mono_ns.saturating_sub(*self.began_ns.get_or_insert(now.mono_ns)) / NS_PER_MS;
        // Older releases do not understand `Check`.
        let members = view.members.iter().filter(|it| it.features.contains(Features::REDUNDANCY));
        let open = members.map(|member| member.id).filter(|node| !self.done.contains(node));
        let (awaited, away): (Vec<NodeId>, Vec<NodeId>) =
            open.partition(|node| *node == self.me || peers.up.contains(node));
        let has_more = awaited.iter().any(|node| !self.awaited.contains(node));
        self.awaited = awaited;
        // Checking millions of values is slow. If the disk is not new and the first values lack nothing, assume that it is complete.
        let trusts_sample = self.had_fragments && passed_ms >= limits::STARTUP_SAMPLE_MS;
        let is_clear = |node: &NodeId| {
            trusts_sample && self.reports.get(node).is_some_and(|report| report.repairing == 0)
        };
        let has_waited = passed_ms >= limits::STARTUP_CONNECT_MS && !peers.up.is_empty();
        // Features that have not arrived look like those of the first release, so the wait for them is limited.
        self.connected_ms = self.connected_ms.or((!peers.up.is_empty()).then_some(passed_ms));
        let knows_members = view.members.iter().all(|it| it.features != Features::NONE)
            || self.connected_ms.is_some_and(|ms| passed_ms >= ms + limits::STARTUP_CONNECT_MS);
        let is_final = self.is_ready && passed_ms >= limits::STARTUP_CONNECT_MS;
        self.is_ready = is_final
            || knows_members
                && self.awaited.iter().all(is_clear)
                && (away.is_empty() || has_waited);
        if now.mono_ns < self.next_ns && !has_more {
            return Vec::new();
        }
        let pause_ms = (passed_ms / 16).clamp(limits::STARTUP_ASK_MS, limits::HURRY_MS);
        self.next_ns = now.after_ms(pause_ms);
        self.awaited.iter().copied().filter(|node| *node != self.me).collect()
    }
}
