//! The startup check: proves that this node lacks no fragments, and that its new disk leaves no write short of a copy.
//!
//! A node cannot tell by itself, because no record lists its fragments. It therefore requests a check from every member, including itself.
//! Each member compares its placements with its peers, visits the values that differ or have none, and reports its [`Backlog`]. The node
//! polls until every member is done.
//!
//! **The check is requested twice.** Until a holder receives the first request, it may drop a fragment that this node has vouched for
//! before it lost its disk. Members that have reported by then do not notice that. The second check begins when no holder can do so any
//! more.
//!
//! | this node's disk | members that must be done | a member is done when no value is |
//! |---|---|---|
//! | new | all | unchecked, under repair, short of this node's share, or waiting for an absent node or a readable header |
//! | has passed a check before | the reachable ones | unchecked, under repair, or short of this node's share |
//!
//! A new disk waits for absent members, because they may be the only ones that know of a value. So may a member that cannot read a value's
//! fragment headers. Other nodes must be able to restart during an outage. Lost values never count, because this node cannot help them.
//!
//! **An owner with a new disk then requests a full sync, also twice** (`engine/sync/full_sync.rs`). A node that joins has lost nothing.
//! A running node whose store loses records starts over as a new disk.
//!
//! A member that returns later is still asked to check. This node stays ready meanwhile, unless that member finds its share missing.
//! Otherwise, a returning node would take all nodes that started in its absence out of the load balancer.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::Features;
use kvorum_ring::{Member, NodeId};
use kvorum_store::Now;
use kvorum_store::clock::NS_PER_MS;

use crate::bulk::message::Backlog;
use crate::bulk::task::{Holders, is_current};
use crate::engine::planted::Planted;
use crate::engine::{ClusterView, MemberView};
use crate::limits;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    FirstCheck,
    SecondCheck,
    FirstSync,
    SecondSync,
    Passed,
}

/// What the caller of [`Startup::advance`] has to do.
pub(crate) enum Step {
    /// A new check has begun. Start this node's part of it, and advance again.
    CheckAgain,
    /// Send a `Check` request to these peers.
    Poll(Vec<NodeId>),
}

#[derive(Clone, Debug)]
pub(crate) struct Startup {
    me: NodeId,
    /// Identifies the current check. Used as the task number of its `Check` requests, so that answers to earlier ones are ignored.
    pub(crate) check: u64,
    stage: Stage,
    /// The disk had never passed a check when this process started, or the store has lost records since.
    began_with_new_disk: bool,
    began_ns: Option<u64>,
    /// When the awaited members last gained one, in milliseconds since the start. Polling slows down from then on.
    polled_since_ms: u64,
    next_ns: u64,
    /// The last report of each member in the current check.
    reports: BTreeMap<NodeId, Backlog>,
    /// Members that are done with the current check.
    done: BTreeSet<NodeId>,
    /// Reachable members that are not done.
    awaited: Vec<NodeId>,
    /// The last check that each peer has requested.
    requested: BTreeMap<NodeId, u64>,
    /// The number of the last full sync that this node has begun, and the unfinished one that each node waits for.
    last_sync: u64,
    syncing: BTreeMap<NodeId, u64>,
    planted: Option<Planted>,
}

impl Startup {
    /// Later checks count down from `check`, so task numbers must count up from it.
    pub(crate) fn new(me: NodeId, check: u64, planted: Option<Planted>) -> Startup {
        Startup {
            me,
            check,
            stage: Stage::FirstCheck,
            began_with_new_disk: true,
            began_ns: None,
            polled_since_ms: 0,
            next_ns: 0,
            reports: BTreeMap::new(),
            done: BTreeSet::new(),
            awaited: Vec::new(),
            requested: BTreeMap::new(),
            last_sync: 0,
            syncing: BTreeMap::new(),
            planted,
        }
    }

    pub(crate) fn set_new_disk(&mut self, is_new: bool) {
        self.began_with_new_disk = is_new;
    }

    /// Whether the disk has never passed a check.
    pub(crate) fn has_new_disk(&self) -> bool {
        self.began_with_new_disk && self.stage != Stage::Passed
    }

    /// Treats the disk as new from now on. Returns whether the check starts over, which it need not if all full syncs are still to come.
    pub(crate) fn require_full_sync(&mut self) -> bool {
        let is_to_come = self.has_new_disk() && !self.is_in_full_sync();
        if is_to_come || Planted::ReadyAfterLostRecords.is_armed(self.planted) {
            return false;
        }
        self.began_with_new_disk = true;
        self.begin(Stage::FirstCheck);
        true
    }

    /// Whether this node is an owner whose disk has never passed a check.
    pub(crate) fn needs_full_sync(&self, view: &ClusterView) -> bool {
        self.has_new_disk() && (self.is_in_full_sync() || view.layout().member(self.me).is_some())
    }

    /// Whether the current check is a full sync.
    pub(crate) fn is_in_full_sync(&self) -> bool {
        matches!(self.stage, Stage::FirstSync | Stage::SecondSync)
    }

    /// Whether the node is known to have its fragments.
    pub(crate) fn has_its_fragments(&self) -> bool {
        let misses_share = |node| self.reports.get(node).is_some_and(|report| report.lacking > 0);
        self.is_in_full_sync()
            || self.stage == Stage::Passed && !self.awaited.iter().any(misses_share)
    }

    /// Records a node's request for a full sync, and returns the number for the engine.
    pub(crate) fn begin_full_sync(&mut self, requester: NodeId) -> u64 {
        self.last_sync += 1;
        self.syncing.insert(requester, self.last_sync);
        self.last_sync
    }

    /// A full sync also serves the earlier requests.
    pub(crate) fn end_full_sync(&mut self, number: u64) {
        self.syncing.retain(|_, awaited| *awaited > number);
    }

    pub(crate) fn is_syncing_for(&self, requester: NodeId) -> bool {
        self.syncing.contains_key(&requester)
    }

    /// Whether a member has yet to confirm that nothing is missing.
    pub(crate) fn is_open(&self) -> bool {
        self.stage != Stage::Passed || !self.awaited.is_empty()
    }

    /// When the members are to be asked again, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.is_open().then_some(self.next_ns)
    }

    /// Records a peer's request, and returns whether it begins a new check.
    pub(crate) fn is_new_check(&mut self, peer: NodeId, check: u64) -> bool {
        let known = self.requested.insert(peer, check);
        known != Some(check)
            && !(known.is_some() && Planted::RestartUnnoticed.is_armed(self.planted))
    }

    pub(crate) fn handle_report(&mut self, member: NodeId, backlog: Backlog) {
        self.reports.insert(member, backlog);
        let Backlog { unchecked, repairing, lacking, waiting, is_syncing } = backlog;
        let is_checked = unchecked == 0 || Planted::ReadyAfterSample.is_armed(self.planted);
        let has_share = lacking == 0 && (waiting == 0 || !self.has_new_disk())
            || Planted::WaitingCountsAsDone.is_armed(self.planted);
        let is_done = match self.is_in_full_sync() {
            true => !is_syncing,
            false => is_checked && repairing == 0 && has_share,
        };
        if is_done {
            self.done.insert(member);
        }
    }

    /// Starts over if a new view shows that this node has checked with only a part of the cluster. Returns whether it did.
    ///
    /// A node that has lost its whole directory knows only the initial members, until a peer sends it the rest. A node that joins in the
    /// normal way is first a member, then in the target layout, and only then an owner.
    pub(crate) fn follow_view(&mut self, before: &ClusterView, view: &ClusterView) -> bool {
        let has_skipped_epochs = view.epoch.number > before.epoch.number + 1;
        let is_surprise = |owner: &Member| {
            let mut layouts = std::iter::once(before.layout()).chain(before.epoch.target());
            let was_planned = layouts.any(|layout| layout.member(owner.id).is_some());
            let was_unknown = before.member(owner.id).is_none() && view.member(owner.id).is_some();
            was_unknown || has_skipped_epochs && !was_planned
        };
        let was_behind =
            self.began_with_new_disk && view.layout().members().iter().any(is_surprise);
        if was_behind {
            self.begin(Stage::FirstCheck);
        }
        was_behind
    }

    fn begin(&mut self, stage: Stage) {
        self.stage = stage;
        self.check = self.check.wrapping_sub(1);
        self.reports.clear();
        self.done.clear();
        self.awaited.clear();
    }

    /// The stage after the current one.
    fn next_stage(&self, view: &ClusterView) -> Stage {
        match self.stage {
            Stage::FirstCheck if !Planted::OneCheck.is_armed(self.planted) => Stage::SecondCheck,
            Stage::FirstCheck | Stage::SecondCheck if self.needs_full_sync(view) => {
                Stage::FirstSync
            }
            Stage::FirstSync if !Planted::OneFullSync.is_armed(self.planted) => Stage::SecondSync,
            _ => Stage::Passed,
        }
    }

    /// Whether a member is known to run a release that does not understand `Check`.
    ///
    /// Features that have not arrived yet look like those of the first release. Only the member's greeting tells the two apart.
    fn is_too_old(member: &MemberView, peers: &Holders) -> bool {
        let listed = Some(member.features).filter(|features| *features != Features::NONE);
        let known = listed.or(peers.greeting(member.id));
        known.is_some_and(|features| !features.contains(Features::REDUNDANCY))
    }

    /// Evaluates the reports so far.
    pub(crate) fn advance(&mut self, now: Now, view: &ClusterView, peers: &Holders) -> Step {
        let passed_ms =
            now.mono_ns.saturating_sub(*self.began_ns.get_or_insert(now.mono_ns)) / NS_PER_MS;
        let members = view.members.iter().filter(|member| !Startup::is_too_old(member, peers));
        let open = members.map(|member| member.id).filter(|node| !self.done.contains(node));
        let (awaited, absent): (Vec<NodeId>, Vec<NodeId>) =
            open.partition(|node| *node == self.me || peers.up.contains(node));
        let has_more = awaited.iter().any(|node| !self.awaited.contains(node));
        self.awaited = awaited;

        let has_waited = passed_ms >= limits::STARTUP_CONNECT_MS && !peers.up.is_empty();
        let needs_all = self.has_new_disk() && !Planted::WaitingCountsAsDone.is_armed(self.planted);
        let is_complete =
            self.awaited.is_empty() && (absent.is_empty() || has_waited && !needs_all);
        if is_complete {
            let next = self.next_stage(view);
            if next != Stage::Passed {
                self.begin(next);
                return Step::CheckAgain;
            }
            self.stage = Stage::Passed;
        }

        if now.mono_ns < self.next_ns && !has_more {
            return Step::Poll(Vec::new());
        }
        if has_more {
            self.polled_since_ms = passed_ms;
        }
        let polled_ms = passed_ms.saturating_sub(self.polled_since_ms);
        let pause_ms = (polled_ms / 16).clamp(limits::STARTUP_ASK_MS, limits::HURRY_MS);
        self.next_ns = now.after_ms(pause_ms);
        // A member is asked only once its features have arrived, because the other members arrive with them.
        let can_be_asked = |node: &NodeId| *node != self.me && is_current(view, *node);
        Step::Poll(self.awaited.iter().copied().filter(can_be_asked).collect())
    }
}
