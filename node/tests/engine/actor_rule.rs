//! Exhaustive check that no dot is minted twice, with three nodes and two writes in every order, on the real engine and store.
//!
//! The key starts with one version that is durable on all owners, and that the first owner minted before a restart. Then these events occur
//! in any order: two puts at any nodes, each replacing all versions or none; the arrival or loss of each message; and the syncs of one
//! node, the victim, which crashes and loses its unsynced data, or loses its record.
//!
//! There are two scopes. In the first, all nodes are owners. In the second, one is a fallback. All three are disconnected, so the fallback
//! coordinates. The owners reconnect to it and receive its hint. They may disconnect again, so that it coordinates a key whose hint it has
//! deleted. In this scope each put replaces all versions that it finds.
//!
//! In every reachable state:
//!
//! - no dot belongs to two writes (P5);
//! - a vector clock covers a write only if its set holds that write or a successor (P4);
//! - every acknowledged write, or a successor, is in the merge of the durable records (P1). The exception is a write with W = 1 whose only
//!   copy is lost. The second scope uses W = 1, because a lone fallback can provide no more.
//!
//! Three reductions keep the search small without hiding failures. Acknowledgements arrive at once, which is the hardest case for the last
//! property. Nodes that cannot crash sync at once. Of two symmetric owners, only one is the victim or receives the first write.

use std::collections::BTreeMap;

use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::message::Request;
use kvorum_protocol::{Dot, OperationId, Replaces, VersionSet};

use crate::cluster::{Cluster, Settings, key};
use crate::orders::{Act, Answer, Orders, Scope, Seen, World, visit};

const WRITES: usize = 2;

/// A fault that occurs once, at any moment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Fault {
    /// The victim crashes, and restarts with only its synced data.
    Crash,
    /// The victim loses its record.
    Loss,
}

/// A possible next event. A `place` is an index into the preference list: the owners, then the fallback.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Put {
        place: usize,
        replaces_all: bool,
    },
    SyncVictim,
    Fail(Fault),
    /// The owners reach each other again.
    OwnersMeet,
    /// The fallback reaches the owners again.
    OwnersReturn,
    /// The fallback disconnects from the owners again.
    OwnersLeave,
}

/// The checker's model of a write.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Shadow {
    /// The request number. It encodes the place, whether this is the second write there, and the replace mode.
    request: usize,
    dot: Dot,
    /// The writes that this one replaced, transitively, as a bitset of request numbers.
    past: u16,
}

/// The request number that stands for the initial version. No client sends it.
const OLD: usize = 3 * WRITES * 2;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Course {
    /// The writes and the initial version, sorted by request number so that the order of concurrent writes does not affect the state.
    shadows: Vec<Shadow>,
    /// The fault, until it has occurred.
    fault: Option<Fault>,
    /// How often the fallback has connected to or disconnected from the owners.
    returns: u8,
}

/// The cache key of a verdict: the nodes' version sets, the writes, and the acknowledged requests.
type Situation = (Vec<(usize, usize)>, Vec<Shadow>, Vec<usize>);

struct Minting {
    nodes: Vec<usize>,
    owners: usize,
    operations: Vec<OperationId>,
    victim: usize,
    /// The lost record may be a write's only copy, so durability is not checked.
    spares_copies: bool,
    evaluated: BTreeMap<Situation, Option<String>>,
}

impl Minting {
    fn has_fallback(&self) -> bool {
        self.owners < self.nodes.len()
    }

    /// The writes that a set contains or has replaced, as a bitset.
    fn known(&self, shadows: &[Shadow], set: &VersionSet) -> u16 {
        let holds = |shadow: &&Shadow| {
            let operation = self.operations[shadow.request];
            set.versions().iter().any(|(_, version)| version.operation == operation)
        };
        shadows.iter().filter(holds).fold(0, |known, it| known | 1 << it.request | it.past)
    }

    fn put(&self, orders: &mut Orders, world: &mut World<Course>, place: usize, all: bool) {
        let shadows = &world.notes.shadows;
        let earlier = writes_at(shadows, place);
        let (node, request) =
            (self.nodes[place], (place * WRITES + earlier) * 2 + usize::from(all));
        let past = if all { self.known(shadows, orders.held(world, node)) } else { 0 };
        orders.happen(world, node, Act::Ask(request));
        let operation = self.operations[request];
        let held = orders.held(world, node).versions();
        let live = held.iter().find(|(_, version)| version.operation == operation);
        let dot = live.expect("the write is live where it was minted").0;
        world.notes.shadows.push(Shadow { request, dot, past });
        world.notes.shadows.sort();
    }

    /// Whether an earlier, symmetric owner has had no write yet. A write at `place` would then only mirror a write there.
    fn has_idle_twin(&self, shadows: &[Shadow], place: usize) -> bool {
        let is_twin = |twin: usize| twin != self.victim && writes_at(shadows, twin) == 0;
        place != self.victim && place < self.owners && (0..place).any(is_twin)
    }

    /// Connects the fallback to both owners, or disconnects it.
    fn turn(&self, orders: &mut Orders, world: &mut World<Course>, act: fn(usize) -> Act) {
        let fallback = self.nodes[self.owners];
        for owner in &self.nodes[..self.owners] {
            orders.happen(world, fallback, act(*owner));
            orders.happen(world, *owner, act(fallback));
        }
    }

    fn evaluate(&self, orders: &Orders, world: &World<Course>, acked: &[usize]) -> Option<String> {
        let shadows = &world.notes.shadows;
        let mut durable = VersionSet::empty();
        for node in &self.nodes {
            durable.merge_into(orders.durable(world, *node));
            let held = orders.held(world, *node);
            let known = self.known(shadows, held);
            let is_missed = |shadow: &Shadow| {
                held.clock().covers(shadow.dot) && known & 1 << shadow.request == 0
            };
            if shadows.iter().any(is_missed) {
                return Some("P4: a clock covers a write that was never seen here".to_owned());
            }
        }
        let known = self.known(shadows, &durable);
        let lost = !self.spares_copies && acked.iter().any(|request| known & 1 << request == 0);
        lost.then(|| "P1: an acknowledged write is lost".to_owned())
    }
}

/// Every connection is re-established once.
fn rise(other: usize) -> Act {
    Act::PeerUp { other, time: 0 }
}

/// The number of writes sent to a place.
fn writes_at(shadows: &[Shadow], place: usize) -> usize {
    shadows.iter().filter(|shadow| shadow.request / (2 * WRITES) == place).count()
}

impl Scope for Minting {
    type Notes = Course;
    type Step = Step;

    fn steps(&self, orders: &Orders, world: &World<Course>) -> Vec<Step> {
        let mut steps = Vec::new();
        let Course { shadows, fault, returns } = &world.notes;
        if shadows.len() <= WRITES {
            // A fallback that can reach an owner would forward the write.
            let coordinates = |place: &usize| {
                (*place < self.owners || returns % 2 == 0) && !self.has_idle_twin(shadows, *place)
            };
            for place in (0..self.nodes.len()).filter(coordinates) {
                steps.push(Step::Put { place, replaces_all: true });
                if !self.has_fallback() {
                    steps.push(Step::Put { place, replaces_all: false });
                }
            }
        }
        let has_unsynced = orders.has_unsynced(world, self.nodes[self.victim]);
        if has_unsynced {
            steps.push(Step::SyncVictim);
        }
        if *fault == Some(Fault::Loss) || (*fault == Some(Fault::Crash) && has_unsynced) {
            steps.extend(fault.map(Step::Fail));
        }
        if self.has_fallback() {
            if !orders.reaches(world, self.nodes[0], self.nodes[1]) {
                steps.push(Step::OwnersMeet);
            }
            match returns {
                0 => steps.push(Step::OwnersReturn),
                1 => steps.push(Step::OwnersLeave),
                _ => {}
            }
        }
        steps
    }

    fn take(&self, orders: &mut Orders, world: &mut World<Course>, step: Step) {
        let victim = self.nodes[self.victim];
        match step {
            Step::Put { place, replaces_all } => self.put(orders, world, place, replaces_all),
            Step::SyncVictim => orders.happen(world, victim, Act::Sync { for_good: false }),
            Step::Fail(fault) => {
                world.notes.fault = None;
                match fault {
                    Fault::Crash => orders.crash(world, victim),
                    Fault::Loss => orders.happen(world, victim, Act::Forget),
                }
            }
            Step::OwnersMeet => {
                orders.happen(world, self.nodes[0], rise(self.nodes[1]));
                orders.happen(world, self.nodes[1], rise(self.nodes[0]));
            }
            Step::OwnersReturn | Step::OwnersLeave => {
                let act = if world.notes.returns == 0 { rise } else { Act::PeerDown };
                world.notes.returns += 1;
                self.turn(orders, world, act);
            }
        }
    }

    fn is_prompt(&self, message: &PeerMessage) -> bool {
        matches!(message, PeerMessage::Replicated { .. })
    }

    fn violation(&mut self, orders: &Orders, world: &World<Course>) -> Option<String> {
        let shadows = &world.notes.shadows;
        let is_twice = |(place, shadow): (usize, &Shadow)| {
            shadows[..place].iter().any(|earlier| earlier.dot == shadow.dot)
        };
        if shadows.iter().enumerate().any(is_twice) {
            return Some("P5: a dot was minted twice".to_owned());
        }
        let is_acked = |request: &usize| world.answer(*request) == Some(Answer::Applied);
        let acked: Vec<usize> = (0..OLD).filter(is_acked).collect();
        let place = (orders.all_held(world), shadows.clone(), acked);
        if !self.evaluated.contains_key(&place) {
            let verdict = self.evaluate(orders, world, &place.2);
            self.evaluated.insert(place.clone(), verdict);
        }
        self.evaluated[&place].clone()
    }
}

/// The roles of the three nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Nodes {
    /// Three owners.
    Owners,
    /// Two owners and a fallback.
    WithFallback,
}

/// Visits every state that is reachable with one fault on any node. Returns the search statistics, or the trace of the first violation.
pub(crate) fn explore(nodes: Nodes, fault: Fault, settings: &Settings) -> Result<Seen, String> {
    let mut all = Seen::default();
    // Symmetric owners need only one victim. Without a fallback, the first owner is tested too, because it minted the initial version.
    let victims = if nodes == Nodes::Owners { [0, 1] } else { [0, 2] };
    for victim in victims {
        let seen = explore_victim(nodes, fault, victim, settings);
        all += seen.map_err(|found| format!("{found}, {fault:?} of node {victim}"))?;
    }
    Ok(all)
}

fn explore_victim(
    nodes: Nodes,
    fault: Fault,
    victim: usize,
    settings: &Settings,
) -> Result<Seen, String> {
    let has_fallback = nodes == Nodes::WithFallback;
    let owners = if has_fallback { 2 } else { 3 };
    let settings = Settings { owners: owners as u8, ..settings.clone() };
    let mut cluster = Cluster::with(3, settings);
    let key = key("k");
    let places = [cluster.owners(&key), cluster.fallbacks(&key)].concat();
    let dot = cluster.put(places[0], &key, "old", Replaces::Latest).dot;
    for node in 0..3 {
        cluster.kill(node);
        cluster.restart(node);
        cluster.settle();
    }
    cluster.nodes[places[victim]].holds_syncs = fault == Fault::Crash;
    let held = cluster.holdings(&key)[0].clone().expect("the old version");
    let mut operations = Vec::new();
    let put = |request: usize| {
        let replaces = if request.is_multiple_of(2) { Replaces::Nothing } else { Replaces::Latest };
        let mut put = cluster.put_request(&key, "new", replaces);
        put.options.w = has_fallback.then_some(1);
        operations.push(put.options.operation);
        Request::Put(put)
    };
    let requests = (0..OLD).map(put).collect();
    operations.push(held.versions()[0].1.operation);
    let mut orders = Orders::new(cluster, &key, requests);
    let shadows = vec![Shadow { request: OLD, dot, past: 0 }];
    let mut world = orders.first(Course { shadows, fault: Some(fault), returns: 0 });
    if has_fallback {
        for (node, other) in [(0, 1), (0, 2), (1, 2)].map(|(one, two)| (places[one], places[two])) {
            orders.happen(&mut world, node, Act::PeerDown(other));
            orders.happen(&mut world, other, Act::PeerDown(node));
        }
    }
    let spares_copies = has_fallback && fault == Fault::Loss;
    let evaluated = BTreeMap::new();
    let mut minting =
        Minting { nodes: places, owners, operations, victim, spares_copies, evaluated };
    visit(&mut minting, &mut orders, world)
}

/// Runs the search, prints its statistics, and asserts that it visited more than `least` states.
fn check(nodes: Nodes, fault: Fault, least: usize) {
    let seen = explore(nodes, fault, &Settings::default()).unwrap();
    println!("{nodes:?}, {fault:?}: {seen:?}");
    assert!(seen.states > least, "only {seen:?}: the search has lost its way");
}

#[test]
fn two_writes_and_a_crash_break_nothing_in_any_order() {
    check(Nodes::Owners, Fault::Crash, 3_000);
}

#[test]
fn two_writes_and_a_lost_record_break_nothing_in_any_order() {
    check(Nodes::Owners, Fault::Loss, 2_000);
}

#[test]
fn two_writes_with_a_fallback_and_a_crash_break_nothing_in_any_order() {
    check(Nodes::WithFallback, Fault::Crash, 10_000);
}

#[test]
fn two_writes_with_a_fallback_and_a_lost_record_break_nothing_in_any_order() {
    check(Nodes::WithFallback, Fault::Loss, 8_000);
}
