//! SWIM membership with a virtual clock and a network whose packet loss the test controls.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use bytes::Bytes;
use kvorum_gossip::membership::DatagramError;
use kvorum_gossip::{
    FactKey, FactSet, Facts, FactsOutput, Membership, MembershipOptions, MembershipOutput, Seed,
};
use kvorum_protocol::codec::{Wire, Writer};
use kvorum_ring::NodeId;

use crate::fuzz::Target;

const SECOND: u64 = 1_000_000_000;
const DELAY: u64 = 1_000_000;

fn address(node: u128) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, node as u8], 7400))
}

fn seed_of(node: u128) -> Seed {
    Seed { node: NodeId(node), address: address(node) }
}

/// Nodes 1 to n, each with all others as seeds, and the datagrams under way between them.
struct Network {
    now: u64,
    nodes: BTreeMap<NodeId, Membership>,
    under_way: BTreeMap<(u64, u64), (NodeId, NodeId, Bytes)>,
    sent: u64,
    cut: BTreeSet<(NodeId, NodeId)>,
    /// A paused node, and the datagrams that arrived for it meanwhile.
    paused: Option<NodeId>,
    unread: Vec<(NodeId, NodeId, Bytes)>,
    /// How many of each node's first datagrams are lost.
    lose_first: BTreeMap<NodeId, u32>,
    flaps: BTreeMap<(NodeId, NodeId), u32>,
    news: Vec<(NodeId, FactKey)>,
}

impl Network {
    fn new(count: u128) -> Network {
        let mut network = Network {
            now: 0,
            nodes: BTreeMap::new(),
            under_way: BTreeMap::new(),
            sent: 0,
            cut: BTreeSet::new(),
            paused: None,
            unread: Vec::new(),
            lose_first: BTreeMap::new(),
            flaps: BTreeMap::new(),
            news: Vec::new(),
        };
        for node in 1..=count {
            network.start(node, 1, count);
        }
        network
    }

    fn start(&mut self, node: u128, renewal: u64, count: u128) {
        let options = MembershipOptions {
            me: NodeId(node),
            address: address(node),
            renewal,
            seeds: (1..=count).map(seed_of).collect(),
        };
        self.nodes.insert(NodeId(node), Membership::new(options, node as u64 * 1_000 + renewal));
    }

    fn isolate(&mut self, node: u128) {
        for other in self.nodes.keys() {
            self.cut.insert((NodeId(node), *other));
            self.cut.insert((*other, NodeId(node)));
        }
    }

    fn heal(&mut self) {
        self.cut.clear();
    }

    fn pause(&mut self, node: u128) {
        self.paused = Some(NodeId(node));
    }

    /// Resumes the paused node. Its due timers fire before it reads the queued datagrams.
    fn resume(&mut self) {
        let woken = self.paused.take().expect("it was paused");
        self.nodes.get_mut(&woken).unwrap().tick(self.now);
        self.collect(woken);
        for datagram in std::mem::take(&mut self.unread) {
            self.sent += 1;
            self.under_way.insert((self.now, self.sent), datagram);
        }
    }

    fn collect(&mut self, node: NodeId) {
        let Some(machine) = self.nodes.get_mut(&node) else {
            return;
        };
        while let Some(output) = machine.poll_output() {
            match output {
                MembershipOutput::Send { to, datagram } => {
                    assert!(datagram.len() <= kvorum_gossip::limits::MAX_DATAGRAM_BYTES);
                    let lose = self.lose_first.entry(node).or_default();
                    if *lose > 0 {
                        *lose -= 1;
                        continue;
                    }
                    self.sent += 1;
                    self.under_way.insert((self.now + DELAY, self.sent), (node, to, datagram));
                }
                MembershipOutput::Up(_) => {}
                MembershipOutput::Down(peer) => *self.flaps.entry((node, peer)).or_default() += 1,
                MembershipOutput::News { summary, .. } => self.news.push((node, summary.key)),
                MembershipOutput::Renewed(_) => {}
            }
        }
    }

    /// Runs whatever happens next; false when that would be after `end`.
    fn step(&mut self, end: u64) -> bool {
        let due = self
            .nodes
            .iter()
            .filter(|(node, _)| self.paused != Some(**node))
            .filter_map(|(node, machine)| machine.next_deadline().map(|due| (due, *node)))
            .min();
        let arrival = self.under_way.first_key_value().map(|((at, _), _)| *at);
        match (due, arrival) {
            (due, Some(at)) if at <= end && due.is_none_or(|(due, _)| at <= due) => {
                self.now = at;
                let (_, (from, to, datagram)) = self.under_way.pop_first().unwrap();
                if self.cut.contains(&(from, to)) {
                    return true;
                }
                if self.paused == Some(to) {
                    self.unread.push((from, to, datagram));
                } else if let Some(machine) = self.nodes.get_mut(&to) {
                    // Refusals are normal: a datagram may be addressed to an earlier incarnation.
                    let _ = machine.datagram(self.now, from, &datagram);
                    self.collect(to);
                }
                true
            }
            (Some((at, node)), _) if at <= end => {
                self.now = self.now.max(at);
                self.nodes.get_mut(&node).unwrap().tick(self.now);
                self.collect(node);
                true
            }
            _ => {
                self.now = end;
                false
            }
        }
    }

    fn run(&mut self, seconds: u64) {
        self.run_for(seconds * SECOND);
    }

    fn run_for(&mut self, nanoseconds: u64) {
        let end = self.now + nanoseconds;
        while self.step(end) {}
    }

    /// Runs until the condition holds, at most this long; says how many seconds it took.
    fn run_until(&mut self, seconds: u64, condition: impl Fn(&Network) -> bool) -> u64 {
        let begun = self.now;
        let end = self.now + seconds * SECOND;
        while !condition(self) {
            assert!(self.step(end), "not within {seconds} s: {:?}", self.views());
        }
        (self.now - begun) / SECOND
    }

    fn views(&self) -> BTreeMap<NodeId, Vec<NodeId>> {
        self.nodes
            .iter()
            .map(|(node, machine)| (*node, machine.alive().keys().copied().collect()))
            .collect()
    }

    fn everybody_knows_everybody(&self) -> bool {
        self.nodes.values().all(|machine| machine.alive().len() == self.nodes.len() - 1)
    }
}

#[test]
fn five_nodes_find_each_other_and_stay_together() {
    let mut network = Network::new(5);
    let took = network.run_until(10, Network::everybody_knows_everybody);
    assert!(took <= 5, "{took} s");
    network.flaps.clear();
    network.run(600);
    assert!(network.everybody_knows_everybody());
    assert!(network.flaps.is_empty(), "{:?}", network.flaps);
    assert!(network.nodes.values().all(|machine| machine.irregularities() == 0));
}

#[test]
fn bug_30_a_lost_join_datagram_leaves_nobody_alone() {
    for lost in [1, 2, 3, 10, 30] {
        let mut network = Network::new(5);
        for node in 1..=5 {
            network.lose_first.insert(NodeId(node), lost);
        }
        network.run_until(60, Network::everybody_knows_everybody);
    }
}

#[test]
fn bug_29_a_node_cut_off_until_its_view_is_empty_returns_without_help() {
    let mut network = Network::new(5);
    network.run_until(10, Network::everybody_knows_everybody);
    network.isolate(3);
    network.run_until(120, |network| {
        let views = network.views();
        views[&NodeId(3)].is_empty() && views.iter().all(|(_, view)| !view.contains(&NodeId(3)))
    });
    // Long enough for all gossip about the node to die down.
    network.run(900);
    network.heal();
    let took = network.run_until(60, Network::everybody_knows_everybody);
    assert!(took <= 20, "{took} s");
    network.flaps.clear();
    network.run(120);
    assert!(network.flaps.is_empty(), "{:?}", network.flaps);
}

#[test]
fn a_dead_node_is_declared_down_and_a_restarted_one_comes_back() {
    let mut network = Network::new(5);
    network.run_until(10, Network::everybody_knows_everybody);
    network.nodes.remove(&NodeId(5));
    let took =
        network.run_until(60, |network| network.nodes.values().all(|node| node.alive().len() == 3));
    assert!(took <= 20, "{took} s");
    network.start(5, 2, 5);
    network.run_until(20, Network::everybody_knows_everybody);
}

#[test]
fn bug_30_of_many_seeds_that_are_not_there_the_one_that_is_gets_asked() {
    let mut network = Network::new(0);
    for node in [1, 12] {
        network.start(node, 1, 12);
    }
    let took = network.run_until(60, Network::everybody_knows_everybody);
    assert!(took <= 20, "{took} s");
}

#[test]
fn bug_29_nodes_that_all_lost_sight_of_each_other_find_together_again() {
    let mut network = Network::new(4);
    network.run_until(10, Network::everybody_knows_everybody);
    (1..=4).for_each(|node| network.isolate(node));
    network.run_until(120, |network| network.views().values().all(Vec::is_empty));
    network.run(900);
    network.heal();
    let took = network.run_until(60, Network::everybody_knows_everybody);
    assert!(took <= 20, "{took} s");
}

#[test]
fn a_suspect_that_refutes_in_time_keeps_its_identity() {
    let mut network = Network::new(5);
    network.run_until(10, Network::everybody_knows_everybody);
    network.run(5);
    let suspects = |network: &Network| network.nodes.values().map(Membership::suspects).sum();
    network.isolate(2);
    network.run_until(10, |network| {
        let suspects: usize = suspects(network);
        suspects > 0
    });
    network.heal();
    network.run_until(10, |network| {
        let suspects: usize = suspects(network);
        suspects == 0
    });
    network.run(30);
    assert!(network.flaps.is_empty(), "{:?}", network.flaps);
    let renewed = network.nodes.values().filter(|machine| machine.renewal() > 1).count();
    assert_eq!(renewed, 0, "nobody was declared down, or told so");
}

#[test]
fn a_node_that_is_cut_off_for_less_than_a_suspect_has_is_not_declared_down() {
    for quarters in 4..=13 {
        let mut network = Network::new(5);
        network.run_until(10, Network::everybody_knows_everybody);
        network.run(5);
        network.isolate(2);
        network.run_for(quarters * SECOND / 4);
        network.heal();
        network.run(30);
        assert!(network.flaps.is_empty(), "{quarters} quarters: {:?}", network.flaps);
    }
}

#[test]
fn indirect_probes_bypass_a_broken_link() {
    let mut network = Network::new(5);
    network.run_until(10, Network::everybody_knows_everybody);
    network.cut.extend([(NodeId(1), NodeId(2)), (NodeId(2), NodeId(1))]);
    network.run(300);
    assert!(network.flaps.is_empty(), "{:?}", network.flaps);
}

#[test]
fn a_node_that_was_paused_declares_nobody_down_for_it() {
    let mut suspected = 0;
    for quarter in 4..=14 {
        let mut network = Network::new(3);
        network.run_until(10, Network::everybody_knows_everybody);
        network.run(5);
        network.isolate(2);
        network.run_for(quarter * SECOND / 4);
        if !network.flaps.is_empty() {
            continue;
        }
        network.pause(1);
        network.heal();
        network.run(4);
        network.resume();
        network.run(20);
        suspected += 1;
        let blamed = network.flaps.keys().filter(|(by, _)| *by == NodeId(1)).count();
        assert_eq!(blamed, 0, "after {quarter} quarters of a second: {:?}", network.flaps);
    }
    assert!(suspected > 3, "{suspected}");
}

#[test]
fn a_node_that_was_late_waits_longer_for_a_suspect() {
    let flaps_of = |is_late: bool| {
        let mut network = Network::new(2);
        network.run_until(10, Network::everybody_knows_everybody);
        network.run(5);
        if is_late {
            network.pause(1);
            network.run(3);
            network.resume();
            assert_eq!(network.nodes[&NodeId(1)].lateness(), 3);
        }
        network.isolate(2);
        network.run(6);
        let flaps = network.flaps.get(&(NodeId(1), NodeId(2))).copied().unwrap_or_default();
        network.heal();
        network.run_until(20, Network::everybody_knows_everybody);
        flaps
    };
    assert_eq!(flaps_of(false), 1, "a well node needs less than six seconds");
    assert_eq!(flaps_of(true), 0);
}

#[test]
fn a_wiped_node_catches_up_with_the_renewals_that_others_remember() {
    let mut network = Network::new(3);
    network.nodes.remove(&NodeId(3));
    network.start(3, 200, 3);
    network.run_until(10, Network::everybody_knows_everybody);
    network.nodes.remove(&NodeId(3));
    network.run_until(60, |network| network.nodes.values().all(|node| node.alive().len() == 1));
    network.start(3, 1, 3);
    let took = network.run_until(30, Network::everybody_knows_everybody);
    assert!(took <= 10, "{took} s");
    assert!(network.nodes[&NodeId(3)].renewal() > 200);
}

#[test]
fn a_node_that_leaves_is_known_to_be_gone_at_once() {
    let mut network = Network::new(5);
    network.run_until(10, Network::everybody_knows_everybody);
    let now = network.now;
    network.nodes.get_mut(&NodeId(2)).unwrap().leave(now);
    network.collect(NodeId(2));
    network.run_until(3, |network| {
        network
            .nodes
            .iter()
            .all(|(node, machine)| *node == NodeId(2) || !machine.alive().contains_key(&NodeId(2)))
    });
}

#[test]
fn a_node_that_is_expected_later_is_found_and_one_that_is_gone_is_down_at_once() {
    let mut network = Network::new(3);
    network.run_until(10, Network::everybody_knows_everybody);
    network.start(4, 1, 0);
    network.nodes.remove(&NodeId(3));
    let now = network.now;
    for node in [NodeId(1), NodeId(2)] {
        let machine = network.nodes.get_mut(&node).unwrap();
        machine.expect(now, [1, 2, 4].map(seed_of).into(), |node| node == NodeId(3));
        assert!(!machine.alive().contains_key(&NodeId(3)));
        network.collect(node);
    }
    network.run_until(10, Network::everybody_knows_everybody);
}

#[test]
fn a_datagram_in_the_name_of_another_node_is_refused() {
    let mut network = Network::new(2);
    network.nodes.get_mut(&NodeId(1)).unwrap().tick(0);
    let machine = network.nodes.get_mut(&NodeId(1)).unwrap();
    let Some(MembershipOutput::Send { datagram, .. }) = machine.poll_output() else {
        panic!("it announces itself")
    };
    let receiver = network.nodes.get_mut(&NodeId(2)).unwrap();
    let refused = receiver.datagram(0, NodeId(3), &datagram);
    assert_eq!(refused, Err(DatagramError::Forged { claimed: NodeId(1) }));
    assert!(receiver.alive().is_empty());
    for end in 0..datagram.len() {
        assert!(receiver.datagram(0, NodeId(1), &datagram[..end]).is_err(), "cut at {end}");
    }
}

#[test]
fn a_node_that_is_asked_to_probe_its_earlier_incarnation_sends_nothing_to_itself() {
    const PING_REQUEST: u64 = 2;
    let write_identity = |writer: &mut Writer<'_>, node: u128, renewal: u64| {
        writer.array(4);
        NodeId(node).write(writer);
        writer.bytes(&[10, 0, 0, node as u8]);
        address(node).port().write(writer);
        writer.uint(renewal);
    };
    let mut network = Network::new(3);
    network.run_until(10, Network::everybody_knows_everybody);
    let (now, helper) = (network.now, network.nodes.get_mut(&NodeId(1)).unwrap());
    for (target, renewal, expected) in [(3, 1, vec![NodeId(3)]), (1, 0, vec![])] {
        let mut datagram = Vec::new();
        let writer = &mut Writer::new(&mut datagram);
        writer.array(4);
        write_identity(writer, 2, 1);
        writer.uint(0);
        write_identity(writer, 1, 1);
        writer.array(3);
        writer.uint(PING_REQUEST);
        writer.uint(0);
        write_identity(writer, target, renewal);
        assert_eq!(helper.datagram(now, NodeId(2), &datagram), Ok(()));
        let mut receivers = Vec::new();
        while let Some(output) = helper.poll_output() {
            if let MembershipOutput::Send { to, .. } = output {
                receivers.push(to);
            }
        }
        assert_eq!(receivers, expected);
    }
}

#[test]
fn the_news_of_a_fact_reaches_every_node() {
    let mut network = Network::new(5);
    network.run_until(10, Network::everybody_knows_everybody);
    let mut facts = Facts::new(NodeId(1), FactSet::default());
    facts.write(FactKey::bucket("photos"), "settings").unwrap();
    let Some(FactsOutput::Announce(summary)) = facts.poll_output() else {
        panic!("a write is announced")
    };
    network.nodes.get_mut(&NodeId(1)).unwrap().announce_fact(&summary);
    network.run(5);
    let told: BTreeSet<NodeId> = network.news.iter().map(|(node, _)| *node).collect();
    assert_eq!(told.len(), 4, "{told:?}");
    assert_eq!(network.news.len(), 4, "each hears it once");
}

#[test]
fn the_same_seeds_give_the_same_run() {
    let trace = || {
        let mut network = Network::new(5);
        network.run(30);
        (network.sent, network.views())
    };
    assert_eq!(trace(), trace());
}

/// Node 2 as it starts.
fn second() -> Membership {
    let seeds = (1..=3).map(seed_of).collect();
    Membership::new(MembershipOptions { me: NodeId(2), address: address(2), renewal: 1, seeds }, 2)
}

/// The datagrams from node 1 to node 2 while three nodes join, a fact is announced, and node 3 is isolated.
fn datagrams() -> BTreeSet<Bytes> {
    let (mut network, mut said) = (Network::new(3), BTreeSet::new());
    let mut facts = Facts::new(NodeId(1), FactSet::default());
    facts.write(FactKey::bucket("photos"), "settings").unwrap();
    network.nodes.get_mut(&NodeId(1)).unwrap().announce_fact(&facts.set().summaries()[0]);
    while network.step(10 * SECOND) {
        if network.now > 3 * SECOND {
            network.isolate(3);
        }
        let ours = network.under_way.values().filter(|(from, to, _)| (from.0, to.0) == (1, 2));
        said.extend(ours.map(|(.., datagram)| datagram.clone()));
    }
    said
}

#[test]
fn fuzz_datagrams() {
    let (samples, listener) = (datagrams(), RefCell::new(second()));
    // The memory limit allows for the announcement queue, which each new state machine preallocates.
    Target::new(&samples).rounds(300).memory(1 << 20).run(|input| {
        let mut machine = second();
        machine.datagram(0, NodeId(1), samples.first().unwrap()).unwrap();
        let taken = machine.datagram(0, NodeId(1), input);
        // The state machine must keep working after any datagram that it accepts.
        (1..8).for_each(|seconds| machine.tick(seconds * SECOND));
        assert!(!machine.alive().contains_key(&NodeId(2)), "no node is its own peer");
        while let Some(output) = machine.poll_output() {
            if let MembershipOutput::Send { datagram, .. } = output {
                assert!(datagram.len() <= kvorum_gossip::limits::MAX_DATAGRAM_BYTES);
                let read = listener.borrow_mut().datagram(0, NodeId(3), &datagram);
                assert_eq!(
                    read,
                    Err(DatagramError::Forged { claimed: NodeId(2) }),
                    "its head reads"
                );
            }
        }
        taken.ok()
    });
}
