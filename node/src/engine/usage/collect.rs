//! Collects the members' counters, and adds them up.
//!
//! Each partition must count once. The collector names the members in an order, and each reports the partitions of which it is the first
//! owner in that order. A node that has been away may lack writes, so those that have been connected longest come first. One that is being
//! rebuilt, or does not answer, is left out.
//!
//! The answers tell how long the members have been connected. If they show that the order was wrong, the round is repeated with a better
//! one. So is a round that a new epoch interrupts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_protocol::message::{BucketUsage, Features, Usage, UsageDone};
use kvorum_protocol::{BucketName, RequestError, Response};
use kvorum_ring::{ClassId, NodeId};

use super::{UsageTable, Usages};
use crate::catalog::find_bucket;
use crate::engine::ClusterView;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes};
use crate::engine::planted::Planted;
use crate::limits;
use crate::peer_message::{PeerMessage, UsageReport};

/// Who gets the result.
#[derive(Clone)]
enum Purpose {
    /// The members get the totals of the buckets with a quota.
    Members { of_all: bool },
    /// A client has asked for one bucket, or for all.
    Client { bucket: Option<BucketName> },
}

#[derive(Clone)]
pub(crate) struct Collect {
    purpose: Purpose,
    deadline_ns: u64,
    round: u32,
    /// The order of this round.
    reporters: Vec<NodeId>,
    awaited: BTreeSet<NodeId>,
    reports: BTreeMap<NodeId, UsageReport>,
    /// The members that have failed to answer a round.
    silent: BTreeSet<NodeId>,
}

impl Collect {
    pub(super) fn for_members(of_all: bool, deadline_ns: u64) -> Collect {
        Collect::new(Purpose::Members { of_all }, deadline_ns)
    }

    /// Answers a request for the usage of a bucket, or of all.
    pub(crate) fn for_client(
        view: &ClusterView,
        bucket: Option<BucketName>,
        deadline_ns: u64,
    ) -> Result<Collect, RequestError> {
        view.knows(Features::PROTECT)?;
        Ok(Collect::new(Purpose::Client { bucket }, deadline_ns))
    }

    fn new(purpose: Purpose, deadline_ns: u64) -> Collect {
        Collect {
            purpose,
            deadline_ns,
            round: 0,
            reporters: Vec::new(),
            awaited: BTreeSet::new(),
            reports: BTreeMap::new(),
            silent: BTreeSet::new(),
        }
    }

    fn ask(&mut self, turn: &mut Turn<'_>) -> Progress {
        let members = turn.view.members.iter().map(|member| member.id);
        self.awaited =
            members.filter(|it| turn.reaches(*it) && !self.silent.contains(it)).collect();
        self.reporters = turn.usages.reporters.clone();
        self.reporters.retain(|node| self.awaited.contains(node));
        self.round += 1;
        self.reports.clear();
        let of_all = !matches!(self.purpose, Purpose::Members { of_all: false });
        for node in self.awaited.clone() {
            let (round, reporters) = (self.round, self.reporters.clone());
            turn.send_to_any(
                node,
                turn.token.0,
                PeerMessage::AskUsage { round, reporters, of_all },
            );
        }
        turn.wake_at(turn.now.after_ms(limits::USAGE_PATIENCE_MS).min(self.deadline_ns));
        Progress::Waiting
    }

    /// The order that the reports call for. It stays as it is unless it is clearly wrong, because a new share costs the stores some work.
    fn better_order(&self, planted: Option<Planted>) -> Vec<NodeId> {
        let counts = |report: &UsageReport| {
            report.is_whole || Planted::UsageFromRebuildingOwner.is_armed(planted)
        };
        let connected_ms = |node: &NodeId| self.reports[node].connected_ms;
        let whole = self.reports.iter().filter(|(_, report)| counts(report));
        let mut order = Vec::from_iter(whole.map(|(node, _)| *node));
        let has_same_members = order.len() == self.reporters.len()
            && order.iter().all(|it| self.reporters.contains(it));
        let is_in_order = |[first, second]: &[NodeId; 2]| {
            connected_ms(first) + limits::USAGE_ORDER_SLACK_MS >= connected_ms(second)
        };
        if has_same_members && self.reporters.array_windows().all(is_in_order) {
            return self.reporters.clone();
        }
        order.sort_by_key(|node| Reverse(connected_ms(node)));
        order
    }

    /// Ends the round once no report is pending.
    fn conclude(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !self.awaited.is_empty() {
            return Progress::Waiting;
        }
        let order = self.better_order(turn.planted);
        let is_valid = order == self.reporters;
        turn.usages.write(self).reporters = order;
        match (is_valid, &self.purpose) {
            (false, _) if turn.now.mono_ns < self.deadline_ns => return self.ask(turn),
            (false, Purpose::Members { .. }) => {}
            (false, Purpose::Client { .. }) => {
                turn.answer(Response::Error { error: RequestError::DeadlineExceeded });
            }
            (true, Purpose::Members { of_all }) => self.tell_members(turn, *of_all),
            (true, Purpose::Client { bucket }) => turn.answer(self.response(turn.view, bucket)),
        }
        Progress::Done
    }

    /// For each class, how many of its partitions the reporters cover.
    fn covered(&self, view: &ClusterView) -> BTreeMap<ClassId, u64> {
        let mut covered = BTreeMap::from_iter(view.layout().classes().map(|it| (it.id(), 0)));
        for (class, partitions) in self.reports.values().flat_map(|report| &report.partitions) {
            covered.entry(*class).and_modify(|sum| *sum += u64::from(*partitions));
        }
        covered
    }

    /// The totals of all reported buckets. Partitions without a reporter are taken to hold as much as the others.
    fn totals(&self, view: &ClusterView) -> UsageTable {
        let mut totals = UsageTable::new();
        for (name, usage) in self.reports.values().flat_map(|report| &report.buckets) {
            let total = totals.entry(name.detached()).or_default();
            *total = total.plus(*usage);
        }
        let (covered, all) = (self.covered(view), view.layout().partitions().get());
        totals.retain(|name, total| {
            let Some(settings) = view.buckets.get(name) else { return false };
            let covered = covered.get(&settings.class).map_or(1, |covered| (*covered).max(1));
            for number in [&mut total.keys, &mut total.versions, &mut total.bytes] {
                let scaled = u128::from(*number) * u128::from(all) / u128::from(covered);
                *number = u64::try_from(scaled).unwrap_or(u64::MAX);
            }
            true
        });
        totals
    }

    fn tell_members(&self, turn: &mut Turn<'_>, of_all: bool) {
        let view = turn.view;
        let totals = self.totals(view);
        let has_quota = |name: &BucketName| view.buckets[name].quota.is_some();
        let mut limited = totals.clone();
        limited.retain(|name, _| has_quota(name));
        let usages = turn.usages.write(self);
        if of_all {
            usages.all_totals = Some(Arc::new(totals));
        }
        if !usages.has_quotas.1 {
            return;
        }
        let me = turn.me;
        for node in self.reports.keys().filter(|node| **node != me) {
            let totals = limited.clone().into_iter().collect();
            turn.reply(*node, 0, PeerMessage::UsageTotals { totals });
        }
        turn.usages.write(self).set_totals(turn.now, limited);
    }

    fn response(&self, view: &ClusterView, wanted: &Option<BucketName>) -> Response {
        let buckets = match wanted.as_ref().map(|name| find_bucket(&view.buckets, name)) {
            None => Vec::from_iter(view.live_buckets()),
            Some(Some(found)) => vec![found],
            Some(None) => return Response::Error { error: RequestError::NoSuchBucket },
        };
        let (totals, covered) = (self.totals(view), self.covered(view));
        let all = u64::from(view.layout().partitions().get());
        let is_complete = buckets.iter().all(|(_, it)| covered.get(&it.class) == Some(&all));
        let mut buckets =
            Vec::from_iter(buckets.into_iter().map(|(stored, settings)| BucketUsage {
                name: stored.plain().into_owned(),
                usage: totals.get(stored).copied().unwrap_or(Usage::default()),
                quota: settings.quota.unwrap_or_default(),
            }));
        buckets.sort_by(|left, right| left.name.cmp(&right.name));
        Response::Usage(UsageDone { buckets, is_complete })
    }

    fn give_up_on(&mut self, turn: &mut Turn<'_>, nodes: BTreeSet<NodeId>) -> Progress {
        self.awaited.retain(|node| !nodes.contains(node));
        self.silent.extend(nodes);
        self.conclude(turn)
    }
}

impl Writes<Usages> for Collect {}

impl Machine for Collect {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        match &self.purpose {
            // Only a node that knows itself to be current says "no such bucket".
            Purpose::Client { bucket: Some(name) }
                if find_bucket(&turn.view.buckets, name).is_none() && !turn.view.uses_gossip() =>
            {
                turn.await_barrier();
                Progress::Waiting
            }
            _ => self.ask(turn),
        }
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        if let Response::Error { .. } = response {
            turn.answer(response);
            return Progress::Done;
        }
        self.ask(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match message {
            PeerMessage::Usage { round, report }
                if round == self.round && self.awaited.remove(&from) =>
            {
                self.reports.insert(from, *report);
                self.conclude(turn)
            }
            _ => Progress::Waiting,
        }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        match self.awaited.contains(&node) {
            true => self.give_up_on(turn, BTreeSet::from([node])),
            false => Progress::Waiting,
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch();
        // Before the first round, the machine waits for a barrier.
        if self.round > 0 { self.ask(turn) } else { Progress::Waiting }
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.give_up_on(turn, self.awaited.clone())
    }
}
