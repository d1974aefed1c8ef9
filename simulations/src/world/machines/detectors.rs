//! Failure detection: which peers each node considers up.
//!
//! Most plans model only the effect of a detector. Each node learns after a delay that a peer has failed or returned, and sometimes
//! suspects a healthy peer. As in production, a broken connection is reported as down and then up, even if the peer is already back,
//! because the requests in flight on it are lost.
//!
//! Plans with `gossip` run the production membership protocol over the same faulty links. A peer is then up while it is reachable and
//! gossip considers it alive. After healing, one node crashes or is cut off and then returns, and all others must detect both in bounded
//! time. Gossip is then stopped, so that the run can end.

use std::net::{Ipv4Addr, SocketAddr};

use bytes::Bytes;
use kvorum_gossip::facts::FactSummary;
use kvorum_gossip::{Membership, MembershipOptions, MembershipOutput, Seed};
use kvorum_node::bulk::BulkInput;
use kvorum_node::engine::Input;
use kvorum_ring::NodeId;

use super::node::Death;
use crate::checkers::p19_liveness;
use crate::limits;
use crate::network::Network;
use crate::plan::{DetectorPlan, GossipPlan, IndexDamage};
use crate::reached::Rare;
use crate::streams::{Purpose, Stream};
use crate::violation::{Property, Violation};
use crate::world::{Event, World};

/// One node's view of one peer.
#[derive(Debug)]
struct PeerView {
    up: bool,
    /// Whether the node is connected to the peer.
    linked: bool,
    /// The connection number at the last check.
    connection: u32,
    suspected_until_ns: u64,
    delay: Stream,
}

/// Every node's view of every peer.
#[derive(Debug)]
pub(crate) struct PeerViews {
    nodes: u16,
    minimum_ns: u64,
    mean_ns: u64,
    peer_views: Vec<PeerView>,
}

impl PeerViews {
    pub(crate) fn new(seed: u64, nodes: u16, plan: &DetectorPlan) -> Self {
        let peer_views = (0..u64::from(nodes) * u64::from(nodes))
            .map(|pair| PeerView {
                up: false,
                linked: false,
                connection: 0,
                suspected_until_ns: 0,
                delay: Stream::new(seed, Purpose::Detector, pair),
            })
            .collect();
        Self {
            nodes,
            minimum_ns: plan.minimum_us * 1_000,
            mean_ns: plan.mean_us * 1_000,
            peer_views,
        }
    }

    fn pair(&mut self, observer: u16, target: u16) -> &mut PeerView {
        &mut self.peer_views[usize::from(observer) * usize::from(self.nodes) + usize::from(target)]
    }

    fn delay_ns(&mut self, observer: u16, target: u16) -> u64 {
        let (minimum, mean) = (self.minimum_ns, self.mean_ns);
        self.pair(observer, target).delay.exponential(minimum, mean)
    }

    /// Resets a node's detector at its start.
    pub(crate) fn forget(&mut self, observer: u16) {
        for target in 0..self.nodes {
            let pair = self.pair(observer, target);
            (pair.up, pair.linked) = (false, false);
        }
    }

    /// Whether `observer` has yet to notice that its connection to `target` broke.
    pub(crate) fn is_behind(&self, network: &Network, observer: u16, target: u16) -> bool {
        let pair = usize::from(observer) * usize::from(self.nodes) + usize::from(target);
        let view = &self.peer_views[pair];
        view.up && view.connection != network.connection(observer, target)
    }

    /// Ends all wrong suspicions.
    pub(crate) fn trust(&mut self) {
        self.peer_views.iter_mut().for_each(|view| view.suspected_until_ns = 0);
    }
}

/// A membership machine, and when its next tick is scheduled.
pub(crate) struct Detector {
    machine: Membership,
    tick_ns: Option<u64>,
}

/// The steps of the phase in which a node fails and returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Absence {
    /// All nodes must see each other; then the node fails.
    Before,
    /// The other nodes must have detected the failure; then the node returns.
    Gone,
    /// All nodes must see all others again.
    Back,
}

impl World {
    /// Reports every node to every other at once: a run begins with a formed cluster.
    pub(crate) fn introduce_all(&mut self) {
        for observer in 0..self.plan.topology.nodes {
            for target in (0..self.plan.topology.nodes).filter(|target| *target != observer) {
                self.check_peer(observer, target);
            }
        }
    }

    /// Schedules detector checks between `node` and all its peers after it has stopped, started, paused or resumed.
    pub(crate) fn notice(&mut self, node: u16) {
        for other in (0..self.plan.topology.nodes).filter(|other| *other != node) {
            self.notice_pair(node, other);
        }
    }

    /// The link between two nodes changed: the detectors of both check after a delay.
    pub(crate) fn notice_pair(&mut self, left: u16, right: u16) {
        for (observer, target) in [(left, right), (right, left)] {
            let delay = self.notice_ns(observer, target);
            let delay = delay.unwrap_or_else(|| self.peer_views.delay_ns(observer, target));
            self.after(delay, Event::CheckPeer { observer, target });
        }
    }

    /// All detectors check all peers after a delay.
    pub(crate) fn check_all_peers(&mut self) {
        for left in 0..self.plan.topology.nodes {
            for right in left + 1..self.plan.topology.nodes {
                self.notice_pair(left, right);
            }
        }
    }

    /// `observer` considers the healthy `target` down for some time.
    pub(crate) fn suspect(&mut self, observer: u16, target: u16, for_ns: u64) {
        self.peer_views.pair(observer, target).suspected_until_ns = self.schedule.now_ns() + for_ns;
        self.check_peer(observer, target);
        self.after(for_ns, Event::CheckPeer { observer, target });
    }

    /// Whether `observer` could have a connection to `target` now.
    pub(crate) fn reaches(&mut self, observer: u16, target: u16) -> bool {
        let now_ns = self.schedule.now_ns();
        self.nodes[usize::from(target)].is_awake()
            && !self.network.is_cut(now_ns, observer, target)
            && !self.network.is_cut(now_ns, target, observer)
    }

    /// `observer` checks whether it reaches `target`, and reports a change to its engine.
    pub(crate) fn check_peer(&mut self, observer: u16, target: u16) {
        if observer == target || !self.nodes[usize::from(observer)].is_up() {
            return;
        }
        let now_ns = self.schedule.now_ns();
        let reaches = self.reaches(observer, target);
        let connection = self.network.connection(observer, target);
        let alive = self.is_thought_alive(observer, target);
        let view = self.peer_views.pair(observer, target);
        let suspected = now_ns < view.suspected_until_ns;
        let up = reaches && alive && !suspected;
        let was_up = view.up;
        let broke = was_up && view.connection != connection;
        let is_new = reaches && (!view.linked || view.connection != connection);
        (view.up, view.linked, view.connection) = (up, reaches, connection);
        if reaches && suspected && was_up {
            self.reached.mark(Rare::WrongSuspicion);
        }
        let node = self.nodes[usize::from(target)].id;
        if was_up && (!up || broke) {
            self.feed(observer, Input::PeerDown { node });
            self.feed_bulk(observer, BulkInput::PeerDown(node));
            self.step_metadata(observer, |facts| facts.peer_down(node));
            self.check_ready_quorum(observer);
            self.check_ready_vote(observer);
        }
        if up && (!was_up || broke) {
            self.feed(observer, Input::PeerUp { node });
            self.feed_bulk(observer, BulkInput::PeerUp(node));
            self.step_metadata(observer, |facts| facts.peer_up(node));
        }
        if is_new {
            self.connected(observer, target);
        }
    }

    /// The peers that a node considers up.
    pub(crate) fn peers_of(&mut self, observer: u16) -> Vec<NodeId> {
        let others = (0..self.plan.topology.nodes).filter(|other| *other != observer);
        let up = others.filter(|target| self.peer_views.pair(observer, *target).up);
        up.map(|target| self.nodes[usize::from(target)].id).collect()
    }

    /// Creates the membership machine of a starting node, if the plan uses gossip.
    pub(crate) fn detector(&self, number: u16) -> Option<Box<Detector>> {
        self.plan.gossip.as_ref().filter(|_| !self.detectors_stopped)?;
        let node = &self.nodes[usize::from(number)];
        let seed = |number: u16| Seed {
            node: self.nodes[usize::from(number)].id,
            address: SocketAddr::from((Ipv4Addr::new(10, 0, (number >> 8) as u8, number as u8), 1)),
        };
        let options = MembershipOptions {
            me: node.id,
            address: seed(number).address,
            renewal: node.starts,
            seeds: (0..self.plan.topology.nodes).map(seed).collect(),
        };
        let mut machine = Membership::new(options, node.draw(Purpose::Gossip));
        if let Some(planted) = self.plan.planted.as_deref().and_then(kvorum_gossip::Planted::named)
        {
            machine.arm(planted);
        }
        Some(Box::new(Detector { machine, tick_ns: None }))
    }

    fn detector_mut(&mut self, number: u16) -> Option<&mut Detector> {
        self.nodes[usize::from(number)].process.as_mut()?.detector.as_deref_mut()
    }

    /// Whether gossip at `observer` considers `target` alive. Always true without gossip.
    fn is_thought_alive(&self, observer: u16, target: u16) -> bool {
        let process = self.nodes[usize::from(observer)].process.as_ref();
        let detector = process.and_then(|process| process.detector.as_ref());
        let target = self.nodes[usize::from(target)].id;
        detector.is_none_or(|detector| detector.machine.alive().contains_key(&target))
    }

    /// Reports a new connection to the observer's membership machine.
    fn connected(&mut self, observer: u16, target: u16) {
        let (now_ns, peer) = (self.schedule.now_ns(), self.nodes[usize::from(target)].id);
        if let Some(detector) = self.detector_mut(observer) {
            detector.machine.reachable(now_ns, peer);
            self.pump_detector(observer);
        }
    }

    /// Spreads the news of a metadata entry with a node's next datagrams.
    pub(crate) fn announce(&mut self, number: u16, summary: &FactSummary) {
        if let Some(detector) = self.detector_mut(number) {
            detector.machine.announce_fact(summary);
        }
    }

    /// A datagram arrives, if its receiver is still up.
    pub(crate) fn receive_datagram(
        &mut self,
        from: u16,
        to: u16,
        connection: u32,
        datagram: Bytes,
    ) {
        let now_ns = self.schedule.now_ns();
        let run = self.nodes[usize::from(to)].run;
        if !self.network.delivers(now_ns, from, to, connection) {
            return;
        }
        let again = Event::Datagram { from, to, connection, datagram: datagram.clone() };
        if self.is_deferred(to, run, again) {
            return;
        }
        let peer = self.nodes[usize::from(from)].id;
        let Some(detector) = self.detector_mut(to) else { return };
        let handled = detector.machine.datagram(now_ns, peer, &datagram);
        let handled = handled.map_err(|error| Violation::new(Property::P13, error.to_string()));
        self.report(handled, Some(to), None);
        self.pump_detector(to);
    }

    /// Ticks a membership machine, unless an earlier tick has replaced this one.
    pub(crate) fn tick_detector(&mut self, number: u16, run: u32) {
        if self.is_deferred(number, run, Event::DetectorTick { node: number, run }) {
            return;
        }
        let now_ns = self.schedule.now_ns();
        let Some(detector) = self.detector_mut(number) else { return };
        if detector.tick_ns.is_none_or(|tick_ns| tick_ns > now_ns) {
            return;
        }
        detector.tick_ns = None;
        detector.machine.tick(now_ns);
        self.tick_metadata(number);
        self.pump_detector(number);
    }

    /// Executes a machine's outputs and schedules a tick at its next deadline.
    pub(crate) fn pump_detector(&mut self, number: u16) {
        while let Some(output) = self.detector_mut(number).and_then(|one| one.machine.poll_output())
        {
            self.carry_detector(number, output);
        }
        let now_ns = self.schedule.now_ns();
        let run = self.nodes[usize::from(number)].run;
        let Some(detector) = self.detector_mut(number) else { return };
        let Some(next_ns) = detector.machine.next_deadline() else { return };
        if detector.tick_ns.is_none_or(|tick_ns| next_ns < tick_ns) {
            detector.tick_ns = Some(next_ns);
            let event = Event::DetectorTick { node: number, run };
            self.after(next_ns.saturating_sub(now_ns), event);
        }
    }

    fn carry_detector(&mut self, number: u16, output: MembershipOutput) {
        match output {
            MembershipOutput::Send { to, datagram } => {
                let (now_ns, to) = (self.schedule.now_ns(), self.number_of(to));
                self.trace.hash.word(u64::from(number) << 16 | u64::from(to));
                self.trace.hash.bytes(&datagram);
                let Some(sent_ns) = self.datagram_sent_ns(number, to) else { return };
                for arrival in self.network.send_datagram(sent_ns, number, to).into_iter().flatten()
                {
                    let (connection, datagram) = (arrival.connection, datagram.clone());
                    let event = Event::Datagram { from: number, to, connection, datagram };
                    self.after(arrival.at_ns.saturating_sub(now_ns), event);
                }
            }
            MembershipOutput::Up(seed) => {
                let target = self.number_of(seed.node);
                self.log(Some(number), None, || format!("learns that node {target} is alive"));
                self.check_peer(number, target);
            }
            MembershipOutput::Down(node) => {
                let target = self.number_of(node);
                self.log(Some(number), None, || format!("declares node {target} down"));
                self.reached.mark(match self.nodes[usize::from(target)].is_awake() {
                    true => Rare::FalselyDown,
                    false => Rare::DeclaredDown,
                });
                self.check_peer(number, target);
            }
            MembershipOutput::Renewed(_) => self.reached.mark(Rare::Renewed),
            MembershipOutput::News { from, summary } => {
                self.hear_announcement(number, from, summary)
            }
        }
    }

    /// Begins the phase in which a node fails and returns. Returns false in plans without gossip.
    pub(crate) fn begin_absence(&mut self) -> bool {
        if let Some(gossip) = self.plan.gossip.filter(|it| self.epochs.off.contains(&it.node)) {
            // The planned node has stopped permanently, so use another.
            let node = self.present()[0];
            self.plan.gossip = Some(GossipPlan { node, ..gossip });
        }
        let watched = self.plan.gossip.is_some() && !self.detectors_stopped;
        if watched {
            let bound_ns = limits::NOTICE_WITHIN_MS * 1_000_000;
            self.after(bound_ns, Event::Absence(Absence::Before));
        }
        watched
    }

    /// Checks every node's membership view when the detection time limit has passed, and takes the next step.
    pub(crate) fn continue_absence(&mut self, absence: Absence) {
        let Some(GossipPlan { node, dies }) = self.plan.gossip else { return };
        let bound_ns = limits::NOTICE_WITHIN_MS * 1_000_000;
        let now_ns = self.schedule.now_ns();
        self.check_views((absence == Absence::Gone).then_some(node));
        match absence {
            Absence::Before if dies => {
                let index = IndexDamage::Whole;
                self.end_process(node, Death { within_io: false, index, power: true });
                self.after(bound_ns, Event::Absence(Absence::Gone));
            }
            Absence::Before => {
                for other in (0..self.plan.topology.nodes).filter(|other| *other != node) {
                    self.network.cut(node, other, now_ns + bound_ns);
                    self.network.cut(other, node, now_ns + bound_ns);
                }
                self.check_all_peers();
                self.after(bound_ns, Event::Absence(Absence::Gone));
            }
            Absence::Gone => {
                self.start(node);
                self.check_all_peers();
                self.after(bound_ns, Event::Absence(Absence::Back));
            }
            Absence::Back => {
                self.check_metadata();
                self.stop_detectors();
            }
        }
    }

    /// Checks which peers every machine considers alive, while `gone` is dead or cut off.
    fn check_views(&mut self, gone: Option<u16>) {
        for observer in 0..self.plan.topology.nodes {
            if !self.nodes[usize::from(observer)].is_up() {
                continue;
            }
            let others = (0..self.plan.topology.nodes).filter(|other| *other != observer);
            let (seen, expected) =
                others.clone().fold((Vec::new(), Vec::new()), |(mut seen, mut expected), other| {
                    if self.is_thought_alive(observer, other) {
                        seen.push(other);
                    }
                    if gone.is_none_or(|gone| gone != other && gone != observer)
                        && !self.epochs.off.contains(&other)
                    {
                        expected.push(other);
                    }
                    (seen, expected)
                });
            let checked = p19_liveness::check_members(&seen, &expected, limits::NOTICE_WITHIN_MS);
            self.report(checked, Some(observer), None);
        }
    }

    /// Stops gossip. From now on every reachable peer counts as up.
    fn stop_detectors(&mut self) {
        self.detectors_stopped = true;
        for node in &mut self.nodes {
            if let Some(process) = &mut node.process {
                process.detector = None;
            }
        }
        self.introduce_all();
    }
}
