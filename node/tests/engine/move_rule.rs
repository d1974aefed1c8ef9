//! Exhaustive fault injection into the smallest layout change, on the real engine and store.
//!
//! Node 3 replaces node 2 in a cluster of three, which exercises the whole protocol. An acknowledged value is stored on only two of the old
//! owners. Majorities of the old and new replica sets nearly always intersect, which hides bugs, so the test also runs with a single
//! replica.
//!
//! A *moment* is a point in the fault-free run at which a node's epoch, vote, migration progress or record has just changed. Every
//! [`Fault`] is injected at every moment. After some faults, a client also writes through every node at every later moment, and reads
//! through every node as soon as the write is acknowledged. Set `KVORUM_WHOLE_SCOPE` to do that after all faults, which takes minutes.
//!
//! The checks: each epoch number has one epoch, no strict read misses an acknowledged write, and the change finishes. Then the owners hold
//! the last write, and no other node holds a record. One exception is allowed: a wiped node may keep a write that it started under the
//! initial layout before it learned that it is gone. If that write was acknowledged, the owners must still have it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_node::engine::EngineOptions;
use kvorum_node::engine::planted::Planted;
use kvorum_node::epoch::Epoch;
use kvorum_protocol::message::{ChangeStep, Request, Response};
use kvorum_protocol::{Key, Replaces};

use crate::cluster::{Cluster, Flight, Settings, key, values};
use crate::operator::losing;

const NODES: usize = 4;

/// Delayed messages arrive after the cluster has been otherwise idle for this long.
const DELAY_MS: u64 = 1_500;

/// The state of the node that is replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Replaced {
    Alive,
    Dead,
    /// Alive, and the only owner.
    Alone,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    /// All messages to this node are delayed.
    Deafness(usize),
    /// Messages from the first voter to this node are delayed, so it learns of epochs late or from other nodes.
    Lag(usize),
    Crash(usize),
    Wipe(usize),
    /// All messages in flight are lost.
    Loss,
    /// An operator cancels the change through this node.
    Cancel(usize),
}

impl Fault {
    /// All faults that leave a copy of the value and a majority of the voters.
    fn all(replaced: Replaced) -> Vec<Fault> {
        let is_alive = replaced == Replaced::Alive;
        let mut all = vec![Fault::Loss, Fault::Cancel(1), Fault::Cancel(3)];
        for node in (0..NODES).filter(|node| *node != 2 || replaced != Replaced::Dead) {
            all.extend([Fault::Deafness(node), Fault::Crash(node)]);
            all.extend((node > 0).then_some(Fault::Lag(node)));
            all.extend((node == 3 || is_alive).then_some(Fault::Wipe(node)));
        }
        all
    }
}

/// Explores other continuations of a run.
type Branch<'a> = &'a mut dyn FnMut(&Course) -> Result<(), String>;

/// One run of the layout change.
#[derive(Clone)]
struct Course {
    cluster: Cluster,
    key: Key,
    /// The fault that delays messages, and the idle milliseconds since it began.
    delay: Option<(Fault, u64)>,
    chosen: BTreeMap<u64, Arc<Epoch>>,
    /// The write, until it is answered.
    write: Option<u64>,
    reads: Vec<u64>,
    /// The value that a strict read must return.
    acknowledged: &'static str,
    /// The node that started the write under the initial layout, although it knew of the switch before it was wiped.
    forgetful: Option<usize>,
    /// The nodes that have ever adopted an epoch after the copy phase.
    switched: BTreeSet<usize>,
}

impl Course {
    fn new(replaced: Replaced, planted: Option<Planted>) -> Course {
        let engine = EngineOptions { planted, ..Settings::default().engine };
        let (owners, partitions) = if replaced == Replaced::Alone { (1, 4) } else { (3, 1) };
        let settings = Settings { engine, owners, partitions, doors: 1, ..Settings::default() };
        let mut cluster = Cluster::with(NODES, settings);
        let mut keys = (0..).map(|number| key(&format!("k{number}")));
        let key = keys.find(|key| cluster.owners(key).contains(&2)).unwrap();
        cluster.kill(0);
        cluster.put(1, &key, "old", Replaces::Latest);
        cluster.restart(0);
        if replaced == Replaced::Dead {
            cluster.kill(2);
            cluster.order(0, losing(&[2], false));
        }
        cluster.take_replies();
        let step = cluster.moving(0, &[0, 1, 3]);
        let order = cluster.order_request(step);
        cluster.ask(0, order);
        let (delay, chosen, write, reads, forgetful, switched) = Default::default();
        let acknowledged = "old";
        Course { cluster, key, delay, chosen, write, reads, acknowledged, forgetful, switched }
    }

    fn strike(&mut self, fault: Fault) {
        let cluster = &mut self.cluster;
        match fault {
            Fault::Deafness(_) | Fault::Lag(_) => self.delay = Some((fault, 0)),
            Fault::Crash(node) => {
                cluster.kill(node);
                cluster.restart(node);
            }
            Fault::Wipe(node) => cluster.wipe(node),
            Fault::Loss => cluster.in_flight.clear(),
            Fault::Cancel(node) => {
                let order = cluster.order_request(ChangeStep::Cancel);
                cluster.ask(node, order);
            }
        }
        self.read();
    }

    /// Whether no system could survive this fault. With a single replica, a wipe is allowed only while the old owner still serves.
    fn is_too_much(&self, fault: Fault, replaced: Replaced) -> bool {
        let has_switched = (0..NODES).any(|node| self.cluster.epoch(node).since > 1);
        replaced == Replaced::Alone && matches!(fault, Fault::Wipe(_)) && has_switched
    }

    fn write(&mut self, node: usize) {
        let mut put = self.cluster.put_request(&self.key, "new", Replaces::Latest);
        put.options.strict = true;
        // Reads that are already running may return either value.
        self.reads.clear();
        let has_forgotten = self.switched.contains(&node) && self.cluster.epoch(node).since <= 1;
        self.forgetful = has_forgotten.then_some(node);
        self.write = Some(self.cluster.ask(node, Request::Put(put)));
    }

    fn running(&self) -> Vec<usize> {
        (0..NODES).filter(|node| self.cluster.nodes[*node].up).collect()
    }

    fn read(&mut self) {
        for node in self.running() {
            let mut get = self.cluster.get_request(&self.key);
            get.options.strict = true;
            self.reads.push(self.cluster.ask(node, Request::Get(get)));
        }
    }

    fn is_delayed(&self, flight: &Flight) -> bool {
        match self.delay {
            Some((Fault::Deafness(node), _)) => flight.to == node,
            Some((Fault::Lag(node), _)) => (flight.from, flight.to) == (0, node),
            _ => false,
        }
    }

    /// Delivers one message. If there is none, syncs one disk. If there is none either, advances time.
    fn step(&mut self) -> Result<(), String> {
        let flight = self.cluster.in_flight.iter().position(|flight| !self.is_delayed(flight));
        let unsynced = self.running().into_iter().find(|node| {
            let node = &self.cluster.nodes[*node];
            node.keeping.is_some() || node.disk.has_unsynced()
        });
        match (flight, unsynced) {
            (Some(flight), _) => self.cluster.deliver(flight),
            (None, Some(node)) => self.cluster.sync(node),
            (None, None) => {
                self.cluster.wait_ms(250);
                let delay = self.delay.map(|(fault, ms)| (fault, ms + 250));
                self.delay = delay.filter(|(_, ms)| *ms < DELAY_MS);
            }
        }
        self.evaluate()
    }

    fn evaluate(&mut self) -> Result<(), String> {
        for (index, node) in self.cluster.nodes.iter().enumerate() {
            let epoch = node.engine.epoch();
            self.switched.extend((epoch.since > 1).then_some(index));
            let first = self.chosen.entry(epoch.number).or_insert_with(|| epoch.clone());
            if !Arc::ptr_eq(first, epoch) && first != epoch {
                return Err(format!("P10: two epochs under number {}", epoch.number));
            }
        }
        for (request, response) in self.cluster.take_replies() {
            let was_read = self.reads.contains(&request);
            self.reads.retain(|read| *read != request);
            match response {
                Response::Get(done) if was_read => {
                    let shown = values(&done);
                    if !shown.iter().any(|value| value == self.acknowledged) {
                        return Err(format!("P11: a strict read shows {shown:?}"));
                    }
                }
                Response::Put(_) => {
                    self.acknowledged = "new";
                    self.read();
                }
                _ => {}
            }
            self.write = self.write.filter(|write| *write != request);
        }
        Ok(())
    }

    fn is_over(&self) -> bool {
        let is_quiet = self.cluster.in_flight.is_empty() && self.delay.is_none();
        let is_voting =
            self.cluster.nodes.iter().any(|it| it.up && it.kept.vote.accepted.is_some());
        let is_asked =
            self.running().iter().any(|node| self.cluster.nodes[*node].engine.stats().requests > 0);
        is_quiet && !is_voting && !is_asked && self.cluster.rests()
    }

    /// The per-node state whose changes define the moments.
    fn state(&mut self) -> Vec<(u64, bool, bool, bool, bool)> {
        let holders = self.cluster.holders(&self.key);
        let state = |node: usize| {
            let (epoch, kept) = (self.cluster.epoch(node), &self.cluster.nodes[node].kept);
            let (promised, accepted) = (kept.vote.promised.is_some(), kept.vote.accepted.is_some());
            (epoch.number, promised, accepted, kept.is_done(), holders.contains(&node))
        };
        (0..NODES).map(state).collect()
    }

    /// Runs to the end, and passes a copy to `branch` at each moment.
    fn finish(mut self, mut branch: Option<Branch<'_>>) -> Result<(), String> {
        let (mut last, until_ns) = (Vec::new(), self.cluster.now.after_ms(60_000));
        while !self.is_over() {
            if self.cluster.now.mono_ns > until_ns {
                return Err("P19: the change does not end".to_owned());
            }
            if let Some(branch) = &mut branch
                && std::mem::replace(&mut last, self.state()) != last
            {
                self.cluster.freeze();
                branch(&self)?;
                self.cluster.thaw();
            }
            self.step()?;
        }
        self.evaluate_end()
    }

    fn evaluate_end(mut self) -> Result<(), String> {
        let gone = self.cluster.epoch(0).gone.clone();
        let mut owners = self.cluster.owners_at(0, &self.key);
        owners.retain(|node| !gone.contains(&self.cluster.nodes[*node].id));
        let holders = self.cluster.holders(&self.key);
        let excused = self.forgetful.filter(|node| gone.contains(&self.cluster.nodes[*node].id));
        if !holders.iter().all(|node| owners.contains(node) || excused == Some(*node)) {
            return Err(format!("P10: {holders:?} hold what {owners:?} own"));
        }
        let shown = values(&self.cluster.strict_get(0, &self.key));
        match shown.iter().any(|value| value == self.acknowledged || value == "new") {
            true => Ok(()),
            false => Err(format!("P1: {shown:?} is left")),
        }
    }

    fn copy(&self) -> Course {
        self.cluster.thaw();
        self.clone()
    }
}

/// Returns the number of runs explored, or a description of the first violation.
pub(crate) fn explore(replaced: Replaced, planted: Option<Planted>) -> Result<usize, String> {
    #[expect(clippy::disallowed_methods, reason = "a test is given no arguments")]
    let is_whole = std::env::var_os("KVORUM_WHOLE_SCOPE").is_some();
    let (mut courses, mut moment) = (0, 0);
    Course::new(replaced, planted).finish(Some(&mut |at| {
        moment += 1;
        for fault in Fault::all(replaced).into_iter().filter(|it| !at.is_too_much(*it, replaced)) {
            let mut struck = at.copy();
            struck.strike(fault);
            let mut write = |later: &Course| {
                later.running().into_iter().try_for_each(|node| {
                    courses += 1;
                    let mut course = later.copy();
                    course.write(node);
                    course.finish(None).map_err(|found| format!("{found}, writing at {node}"))
                })
            };
            let writes = is_whole || fault == Fault::Deafness(2) && moment % 3 == 0;
            let found = struck.finish(if writes { Some(&mut write) } else { None });
            found.map_err(|found| format!("{found}, after {fault:?} at moment {moment}"))?;
            courses += 1;
        }
        Ok(())
    }))?;
    Ok(courses)
}

#[test]
fn faults_at_any_moment_break_no_move() {
    for replaced in [Replaced::Alive, Replaced::Dead, Replaced::Alone] {
        let courses = explore(replaced, None).unwrap();
        println!("{replaced:?}: {courses} courses");
        assert!(courses > 200, "{courses}");
    }
}
