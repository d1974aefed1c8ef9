//! Measures redundancy and convergence by polling the running nodes, with the requests behind `kv status` and `kv key why`.
//!
//! A node that is down is assumed to hold what it last reported, unless its disk was wiped.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use kvorum_client::Client;
use kvorum_protocol::message::{KeptCopy, KeptRecord, LeafSum, StatusDone, Testimony};
use kvorum_protocol::{BucketName, Clock};
use kvorum_ring::NodeId;
use kvorum_simulations::limits::{KEYS_WATCHED, LOOK_EVERY_US, SETTLED_US};
use kvorum_simulations::scenario::{Look, Record, Work};
use kvorum_simulations::violation::{Property, Violation};
use tokio::time::{Instant, sleep_until, timeout};

use crate::connect::request::together;
use crate::lab::chaos::state::{NodeState, RunState, key};
use crate::lab::poll;
use crate::state::metrics::{Metrics, Moment};
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Step;

/// The polling interval.
pub(super) const INTERVAL: Duration = Duration::from_micros(LOOK_EVERY_US);

/// Time allowed for recovery after the last fault. It usually takes seconds, but a failed hint delivery backs off for up to 30 s.
pub(super) const COMPLETE_WITHIN: Duration = Duration::from_secs(90);

/// Keys queried concurrently, and the size of a normal sample. Each key costs a message to every owner and fallback.
const KEYS_SAMPLED: usize = 32;

/// The timeout of a poll while the script runs.
const TIMEOUT: Duration = Duration::from_millis(150);

/// The timeout before and after the script, when no fault is active but the machine may be busy.
pub(super) const FINAL_TIMEOUT: Duration = Duration::from_secs(5);

/// One owner's durable record of a key.
pub(super) struct Replica {
    pub(super) node: NodeId,
    pub(super) key: u16,
    pub(super) digest: LeafSum,
    pub(super) clock: Clock,
}

/// The reports of a key's owners and fallbacks.
#[derive(Debug, Default)]
struct KeyReport {
    owners: Vec<NodeId>,
    testimonies: Vec<Testimony>,
    /// A running node that may hold the key has not answered.
    has_gaps: bool,
}

impl KeyReport {
    /// Queries one running node, and then directly each node that it could not reach.
    async fn of(
        client: Client,
        about: (BucketName, u16),
        running: Vec<NodeId>,
        patience: Duration,
    ) -> KeyReport {
        let ask = |node: NodeId| {
            let (client, about) = (client.clone(), (about.0.clone(), key(about.1)));
            async move { timeout(patience, client.why_of(node, about, patience / 2)).await.ok()?.ok() }
        };
        let Some(first) = running.get(usize::from(about.1) % running.len().max(1)) else {
            return KeyReport::default();
        };
        let Some(reply) = ask(*first).await else {
            return KeyReport { has_gaps: true, ..KeyReport::default() };
        };
        let silent: Vec<NodeId> =
            reply.silent.iter().map(|it| it.node).filter(|it| running.contains(it)).collect();
        let mut report =
            KeyReport { owners: reply.owners, testimonies: reply.testimonies, has_gaps: false };
        for (node, reply) in silent.iter().zip(together(silent.iter().copied().map(ask)).await) {
            let own =
                reply.and_then(|reply| reply.testimonies.into_iter().find(|it| it.node == *node));
            report.has_gaps |= own.is_none();
            report.testimonies.extend(own);
        }
        report.has_gaps |=
            report.testimonies.iter().any(|it| matches!(it.owned, KeptCopy::Unread { .. }));
        report
    }

    fn owners_records(&self) -> impl Iterator<Item = (NodeId, &KeptRecord)> {
        self.testimonies.iter().filter_map(|it| match &it.owned {
            KeptCopy::Record(record) if self.owners.contains(&it.node) => Some((it.node, record)),
            _ => None,
        })
    }

    fn has_converged(&self) -> bool {
        self.is_unanimous() && self.owners_records().all(|(_, record)| record.synced)
    }

    /// Whether all owners have answered with the same digest.
    fn is_unanimous(&self) -> bool {
        let digest =
            |owner: &NodeId| match &self.testimonies.iter().find(|it| it.node == *owner)?.owned {
                KeptCopy::Record(record) => Some(record.digest),
                KeptCopy::Absent | KeptCopy::Removed { .. } => Some(LeafSum::default()),
                _ => None,
            };
        let first = self.owners.first().and_then(digest);
        first.is_some() && self.owners.iter().all(|owner| digest(owner) == first)
    }
}

/// The merged vector clock of a node's replica and hint for a key.
fn clock_of(replica: &Testimony) -> Clock {
    [&replica.owned, &replica.hinted].into_iter().fold(Clock::default(), |all, copy| match copy {
        KeptCopy::Record(KeptRecord { ballots: Some(ballots), .. }) => {
            let dot = super::ledger::by_revision(ballots.count);
            Clock::of([(dot.actor, dot.counter)])
        }
        KeptCopy::Record(record) => all.merge(&record.clock),
        _ => all,
    })
}

fn work_of(metrics: &Metrics) -> Work {
    let sum = |name: &str| metrics.sum(&format!("kvorum_{name}_total"), &[]).unwrap_or(0.0) as u64;
    Work {
        hints_delivered: sum("hints_delivered"),
        read_repairs: sum("read_repairs"),
        exchanged: sum("exchange_given") + sum("exchange_taken"),
        rebuilt: sum("refilled_records"),
        copied: sum("copied_records"),
        peer_bytes: sum("peer_sent_bytes"),
    }
}

pub(super) struct ReplicaMonitor {
    client: Client,
    state: Rc<RunState>,
    ids: Vec<NodeId>,
    /// The last vector clock of each sampled key on each node, with the node's wipe count at that time.
    held: BTreeMap<(NodeId, u16), (Clock, u32)>,
    /// Each node's start count and counters at the last poll.
    counted: BTreeMap<NodeId, (u64, Work)>,
    /// Why the cluster has not recovered yet.
    trouble: Option<Violation>,
    record: Record,
}

impl ReplicaMonitor {
    pub(super) fn new(client: Client, state: &Rc<RunState>, ids: Vec<NodeId>) -> ReplicaMonitor {
        let (held, counted, record) = Default::default();
        ReplicaMonitor {
            client,
            state: Rc::clone(state),
            ids,
            held,
            counted,
            trouble: None,
            record,
        }
    }

    pub(super) fn into_record(self) -> Record {
        self.record
    }

    fn nodes_where(&self, is_one: impl Fn(NodeState) -> bool) -> Vec<NodeId> {
        let node_states = self.state.node_states.borrow();
        self.ids
            .iter()
            .zip(node_states.iter())
            .filter(|(_, it)| is_one(**it))
            .map(|(id, _)| *id)
            .collect()
    }

    fn position(&self, node: NodeId) -> usize {
        self.ids.iter().position(|id| *id == node).unwrap_or(0)
    }

    /// Waits until the sampled keys are fully replicated after the initial load, then discards the measurements so far.
    pub(super) async fn settle(&mut self) -> Outcome<()> {
        let is_stable = async || {
            let look = self.look(KEYS_SAMPLED, FINAL_TIMEOUT).await;
            if look.is_some_and(|look| look.is_complete) {
                return Ok(());
            }
            let cause = self.trouble.as_ref().map_or("no key could be sampled", |it| &it.what);
            Err(Failure::unavailable(format!("the new cluster did not become stable: {cause}")))
        };
        poll::until(COMPLETE_WITHIN, INTERVAL, is_stable).await?;
        self.count_work(FINAL_TIMEOUT).await;
        self.record = Record::default();
        Ok(())
    }

    /// Polls until `is_over`.
    pub(super) async fn keep(&mut self, is_over: impl Fn() -> bool, step: &Step) {
        while !is_over() && !self.state.has_failed() {
            let now_us = self.state.now_us();
            step.reach_saying(now_us, format!("{} s", now_us / 1_000_000));
            self.poll(TIMEOUT).await;
        }
    }

    /// Polls until the cluster has recovered and replicated the last writes. A timeout is a violation.
    pub(super) async fn until_complete(&mut self, step: &Step) {
        let time_us = self.state.scenario.time_us;
        step.reach_saying(time_us, "waiting for repairs".to_owned());
        let (is_fresh_us, end) =
            (self.state.now_us() + SETTLED_US, Instant::now() + COMPLETE_WITHIN);
        while !self.record.looks.last().is_some_and(|it| it.is_complete && it.at_us > is_fresh_us) {
            if let Some(trouble) = self.trouble.clone().filter(|_| Instant::now() > end) {
                let what = format!(
                    "{} {} s after the last fault",
                    trouble.what,
                    COMPLETE_WITHIN.as_secs()
                );
                return self.state.report(Violation { what, ..trouble });
            }
            self.poll(FINAL_TIMEOUT).await;
        }
        self.count_work(FINAL_TIMEOUT).await;
    }

    /// Waits until the replicas of every key are equal and synced, and returns them. A timeout violates convergence (P2).
    pub(super) async fn compare_owners(&self) -> Vec<Replica> {
        let keys: Vec<u16> = (0..self.state.scenario.workload.keys).collect();
        let (end, mut replicas) = (Instant::now() + COMPLETE_WITHIN, Vec::new());
        for keys in keys.chunks(KEYS_SAMPLED).take_while(|_| !self.state.has_failed()) {
            let converged = async || {
                let reports = self.query(keys, FINAL_TIMEOUT).await;
                match reports.iter().position(|report| !report.has_converged()) {
                    Some(position) => Err(keys[position]),
                    None => Ok(reports),
                }
            };
            let time_left = end.saturating_duration_since(Instant::now());
            let reports = match poll::until(time_left, INTERVAL, converged).await {
                Ok(reports) => reports,
                Err(key) => {
                    let what = "the replicas did not converge".to_owned();
                    self.state.report(Violation::new(Property::P2, what).on_key(key));
                    return replicas;
                }
            };
            for (&key, report) in keys.iter().zip(&reports) {
                let clocks = report.testimonies.iter().map(clock_of);
                let all = clocks.fold(Clock::default(), |all, clock| all.merge(&clock));
                self.state.ledger.borrow_mut().note_clock(key, &all);
                for (node, KeptRecord { digest, clock, .. }) in report.owners_records() {
                    replicas.push(Replica { node, key, digest: *digest, clock: clock.clone() });
                }
            }
        }
        replicas
    }

    async fn poll(&mut self, patience: Duration) {
        let next = self.state.instant((self.state.now_us() / LOOK_EVERY_US + 1) * LOOK_EVERY_US);
        let mut look = self.look(KEYS_SAMPLED, patience).await;
        // Confirm recovery with a larger sample: the normal one would usually miss the last few keys that need repair.
        let was_repairing = self.record.looks.last().is_some_and(|it| !it.is_complete);
        if was_repairing && look.as_ref().is_some_and(|it| it.is_complete) {
            look = self.look(KEYS_WATCHED, patience).await;
        }
        self.record.looks.extend(look);
        if self.record.looks.len().is_multiple_of(2) {
            self.count_work(patience).await;
        }
        sleep_until(next).await;
    }

    async fn query(&self, keys: &[u16], patience: Duration) -> Vec<KeyReport> {
        let running = self.nodes_where(|it| it == NodeState::Running);
        let about = |key: &u16| (self.state.bucket.clone(), *key);
        let query = |key| KeyReport::of(self.client.clone(), about(key), running.clone(), patience);
        let mut reports = Vec::new();
        for keys in keys.chunks(KEYS_SAMPLED) {
            reports.extend(together(keys.iter().map(query)).await);
        }
        reports
    }

    /// Samples up to `most` keys. Returns `None` if a node stopped or started meanwhile, or no key could be queried.
    async fn look(&mut self, most: usize, patience: Duration) -> Option<Look> {
        let (at_us, running) =
            (self.state.now_us(), self.nodes_where(|it| it == NodeState::Running));
        let keys = self.state.scenario.workload.keys;
        let keys: Vec<u16> = (0..keys).step_by(usize::from(keys).div_ceil(most)).collect();
        let statuses = together(running.iter().map(|node| {
            let (client, node) = (self.client.clone(), *node);
            async move { timeout(patience, client.status_of(node)).await.ok()?.ok() }
        }));
        let (statuses, reports) = tokio::join!(statuses, self.query(&keys, patience));
        if running != self.nodes_where(|it| it == NodeState::Running) {
            return None;
        }
        let settled_us = (at_us as i64 - SETTLED_US as i64).max(0);
        let sampled =
            keys.iter().zip(&reports).filter_map(|(key, it)| self.copies(*key, it, settled_us));
        let sampled: Vec<(u16, u8, bool)> = sampled.collect();
        let behind: Vec<u16> =
            sampled.iter().filter(|(.., is_behind)| *is_behind).map(|(key, ..)| *key).collect();
        self.trouble = self.find_trouble(&running, &statuses, &behind);
        let is_silent = statuses.contains(&None)
            && running.len() == self.nodes_where(|it| it != NodeState::Gone).len();
        let was_complete = self.record.looks.last().is_some_and(|look| look.is_complete);
        // Discard the sample if a node of a healthy cluster merely missed the short timeout: it has lost no data.
        let is_hiccup = is_silent && was_complete && patience < FINAL_TIMEOUT;
        Some(Look {
            at_us,
            copies: sampled.iter().map(|(_, copies, _)| *copies).min().filter(|_| !is_hiccup)?,
            behind: behind.len() as f64 / sampled.len() as f64,
            hints: statuses.iter().flatten().map(|status| status.node.hinted_keys).sum(),
            is_changing: self.state.changes.get() > 0,
            is_complete: self.trouble.is_none(),
        })
    }

    /// Counts the copies of a key's latest write as of `settled_us`. Returns the key, the number of running nodes that hold the write, and
    /// whether an owner still needs repair.
    fn copies(&mut self, key: u16, report: &KeyReport, settled_us: i64) -> Option<(u16, u8, bool)> {
        let wipes = self.state.wipes.borrow().clone();
        for replica in report.testimonies.iter().filter(|_| !report.has_gaps) {
            let held = (clock_of(replica), wipes[self.position(replica.node)]);
            self.held.insert((replica.node, key), held);
        }
        let dot =
            self.state.ledger.borrow().latest(key, settled_us).filter(|_| !report.has_gaps)?;
        let holds = |node: &NodeId| {
            let held = self.held.get(&(*node, key));
            held.is_some_and(|(clock, wiped)| {
                clock.covers(dot) && *wiped == wipes[self.position(*node)]
            })
        };
        let gone = self.nodes_where(|it| it == NodeState::Gone);
        let lacks = report.owners.iter().any(|owner| !holds(owner) && !gone.contains(owner));
        let copies = report.testimonies.iter().filter(|replica| holds(&replica.node)).count();
        Some((key, copies as u8, lacks && !report.is_unanimous()))
    }

    fn find_trouble(
        &self,
        running: &[NodeId],
        statuses: &[Option<StatusDone>],
        behind: &[u16],
    ) -> Option<Violation> {
        let present = self.nodes_where(|it| it != NodeState::Gone);
        let of_node = |node: &NodeId| {
            let status = running
                .iter()
                .zip(statuses)
                .find(|(id, _)| *id == node)
                .and_then(|it| it.1.as_ref());
            let sees = |status: &StatusDone, other: &NodeId| {
                status.peers.iter().any(|it| it.node == *other && it.up)
            };
            let what = match status {
                None => "the node does not answer".to_owned(),
                Some(it) if it.node.refilling => "the node is still rebuilding".to_owned(),
                Some(it) if it.node.hinted_keys > 0 => {
                    format!("the node still holds hints for {} keys", it.node.hinted_keys)
                }
                Some(it) if present.iter().any(|other| other != node && !sees(it, other)) => {
                    "the node does not see all its peers".to_owned()
                }
                Some(it) if it.large.is_some_and(|large| !large.is_safe()) => {
                    "the node has unchecked or at-risk large values".to_owned()
                }
                Some(_) => return None,
            };
            Some(Violation {
                node: Some(self.position(*node) as u16),
                ..Violation::new(Property::P19, what)
            })
        };
        let changing = (self.state.changes.get() > 0)
            .then(|| Violation::new(Property::P10, "a layout change is unfinished".to_owned()));
        let lacking = behind.first().map(|key| {
            Violation::new(Property::P2, "an owner still lacks its latest write".to_owned())
                .on_key(*key)
        });
        changing.or_else(|| present.iter().find_map(of_node)).or(lacking)
    }

    /// Accumulates the increase of the nodes' counters. If a process is killed, its work since the previous call is not counted.
    async fn count_work(&mut self, patience: Duration) {
        let asked =
            together(self.nodes_where(|it| it == NodeState::Running).into_iter().map(|node| {
                let client = self.client.clone();
                async move { Moment::ask(&client, Some(node), patience).await }
            }));
        for reply in asked.await.iter().flat_map(|moment| &moment.nodes) {
            let Ok(metrics) = &reply.metrics else { continue };
            let (starts, now) =
                (metrics.sum("kvorum_starts_total", &[]).unwrap_or(0.0) as u64, work_of(metrics));
            let before =
                self.counted.insert(reply.node, (starts, now)).filter(|(then, _)| *then == starts);
            let gained = now.with(before.unwrap_or_default().1, u64::saturating_sub);
            self.record.work = self.record.work.with(gained, u64::saturating_add);
        }
    }
}
