//! The network model: whether and when a peer message arrives.
//!
//! A link is one direction of one connection, and carries whole messages. They stay in order unless they are randomly reordered, as can
//! happen across streams or reconnections. A broken connection loses the last messages in flight. For a limited time a link can be cut
//! (messages are lost), clogged (they all arrive when the clog ends), degraded or slow. Another fault, on all links, delivers some messages
//! or duplicates long after their sender has stopped waiting.
//!
//! Fragments of large values use a separate connection, so they delay no other message. Every fault affects both connections.
//!
//! The model is harsher than QUIC, where a live stream never loses a message in the middle. The engine assumes nothing about delivery.

use crate::plan::NetworkPlan;
use crate::streams::{Purpose, Stream};

/// The arrival of a message, decided when it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// When it arrives, in virtual nanoseconds.
    pub at_ns: u64,
    /// The connection on which it was sent.
    pub connection: u32,
}

/// What a link carries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lane {
    /// Everything but fragments.
    Requests,
    Fragments,
}

const LANES: [Lane; 2] = [Lane::Requests, Lane::Fragments];

/// The copies of a message that will arrive: none, one or two.
pub type Arrivals = [Option<Arrival>; 2];

/// A link's fault rates, per million messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    /// Lost.
    pub loss_ppm: u32,
    /// Delivered twice.
    pub duplicate_ppm: u32,
    /// Allowed to overtake and be overtaken.
    pub reorder_ppm: u32,
}

#[derive(Debug)]
struct Link {
    delay: Stream,
    fault: Stream,
    late: Stream,
    last_arrival_ns: u64,
    connection: u32,
    /// Messages sent on the previous connection are still delivered until this time.
    old_until_ns: u64,
    cut_until_ns: u64,
    clogged_until_ns: u64,
    degraded: Rates,
    degraded_until_ns: u64,
}

/// The late-message fault: its rate per million messages, its maximum delay, and its end.
#[derive(Clone, Copy, Debug, Default)]
struct Late {
    ppm: u32,
    by_ns: u64,
    until_ns: u64,
}

/// All links of a cluster.
#[derive(Debug)]
pub struct Network {
    nodes: u16,
    usual: Rates,
    minimum_ns: u64,
    mean_ns: u64,
    links: Vec<Link>,
    /// For each node: how many times slower its links are, and until when.
    slow: Vec<(u64, u64)>,
    late: Late,
    overtakes: u64,
    delayed: u64,
}

impl Network {
    /// The links of `nodes` nodes, without faults.
    pub fn new(seed: u64, nodes: u16, plan: &NetworkPlan) -> Self {
        let links = (0..LANES.len() as u64 * u64::from(nodes) * u64::from(nodes))
            .map(|link| Link {
                delay: Stream::new(seed, Purpose::LinkDelay, link),
                fault: Stream::new(seed, Purpose::LinkFault, link),
                late: Stream::new(seed, Purpose::LateMessage, link),
                last_arrival_ns: 0,
                connection: 0,
                old_until_ns: 0,
                cut_until_ns: 0,
                clogged_until_ns: 0,
                degraded: Rates::default(),
                degraded_until_ns: 0,
            })
            .collect();
        Self {
            nodes,
            usual: Rates {
                loss_ppm: plan.loss_ppm,
                duplicate_ppm: plan.duplicate_ppm,
                reorder_ppm: plan.reorder_ppm,
            },
            minimum_ns: plan.minimum_us * 1_000,
            mean_ns: plan.mean_us * 1_000,
            links,
            slow: vec![(1, 0); usize::from(nodes)],
            late: Late::default(),
            overtakes: 0,
            delayed: 0,
        }
    }

    fn index(&self, lane: Lane, from: u16, to: u16) -> usize {
        let nodes = usize::from(self.nodes);
        (lane as usize * nodes + usize::from(from)) * nodes + usize::from(to)
    }

    fn link(&mut self, lane: Lane, from: u16, to: u16) -> &mut Link {
        let index = self.index(lane, from, to);
        &mut self.links[index]
    }

    /// Applies `change` to both lanes from `from` to `to`.
    fn change(&mut self, from: u16, to: u16, change: impl Fn(&mut Link)) {
        LANES.into_iter().for_each(|lane| change(self.link(lane, from, to)));
    }

    fn slowness(&self, node: u16, now_ns: u64) -> u64 {
        let (factor, until_ns) = self.slow[usize::from(node)];
        if now_ns < until_ns { factor } else { 1 }
    }

    /// Sends a message and returns when its copies arrive.
    pub fn send(&mut self, now_ns: u64, from: u16, to: u16) -> Arrivals {
        self.journey(now_ns, (Lane::Requests, from, to), true)
    }

    /// Sends a fragment message and returns when its copies arrive.
    pub fn send_fragment(&mut self, now_ns: u64, from: u16, to: u16) -> Arrivals {
        self.journey(now_ns, (Lane::Fragments, from, to), true)
    }

    /// Sends a datagram, which is not kept in order, and returns when its copies arrive.
    pub fn send_datagram(&mut self, now_ns: u64, from: u16, to: u16) -> Arrivals {
        self.journey(now_ns, (Lane::Requests, from, to), false)
    }

    fn journey(
        &mut self,
        now_ns: u64,
        (lane, from, to): (Lane, u16, u16),
        in_stream: bool,
    ) -> Arrivals {
        let factor = self.slowness(from, now_ns) * self.slowness(to, now_ns);
        let (minimum, mean, usual) = (self.minimum_ns * factor, self.mean_ns * factor, self.usual);
        let late = self.late;
        let link = self.link(lane, from, to);
        let rates = if now_ns < link.degraded_until_ns { link.degraded } else { usual };
        // Every message takes the same draws, so that the outcome of one does not change the next one's.
        let lost = link.fault.chance(rates.loss_ppm);
        let doubled = link.fault.chance(rates.duplicate_ppm);
        let reordered = link.fault.chance(rates.reorder_ppm);
        let delays = [link.delay.exponential(minimum, mean), link.delay.exponential(minimum, mean)];
        if now_ns < link.cut_until_ns {
            return [None, None];
        }
        let connection = link.connection;
        let comes_late = in_stream && now_ns < late.until_ns && link.late.chance(late.ppm);
        let late = comes_late.then(|| {
            let at_ns = now_ns + delays[0] + link.late.below(late.by_ns);
            Arrival { at_ns, connection }
        });
        if lost {
            self.delayed += u64::from(comes_late);
            return [None, late];
        }
        let mut at_ns = (now_ns + delays[0]).max(link.clogged_until_ns);
        let overtakes = in_stream && reordered && at_ns < link.last_arrival_ns;
        if in_stream && !reordered {
            at_ns = at_ns.max(link.last_arrival_ns);
            link.last_arrival_ns = at_ns;
        }
        self.overtakes += u64::from(overtakes);
        self.delayed += u64::from(comes_late);
        let second = doubled.then(|| Arrival { at_ns: at_ns + delays[1], connection });
        [Some(Arrival { at_ns, connection }), late.or(second)]
    }

    /// How many messages overtook an earlier one.
    pub const fn overtakes(&self) -> u64 {
        self.overtakes
    }

    /// How many messages the late-message fault has affected.
    pub const fn delayed(&self) -> u64 {
        self.delayed
    }

    /// Whether a message that travelled on `connection` is delivered at the moment of its arrival.
    pub fn delivers(&mut self, now_ns: u64, from: u16, to: u16, connection: u32) -> bool {
        self.still_delivers(now_ns, (Lane::Requests, from, to), connection)
    }

    /// Like [`Self::delivers`], for a fragment message.
    pub fn delivers_fragment(&mut self, now_ns: u64, from: u16, to: u16, connection: u32) -> bool {
        self.still_delivers(now_ns, (Lane::Fragments, from, to), connection)
    }

    fn still_delivers(
        &mut self,
        now_ns: u64,
        (lane, from, to): (Lane, u16, u16),
        connection: u32,
    ) -> bool {
        let link = self.link(lane, from, to);
        let alive = link.connection == connection
            || (link.connection == connection + 1 && now_ns < link.old_until_ns);
        alive && now_ns >= link.cut_until_ns
    }

    /// The connection that messages from `from` to `to` travel on now.
    pub fn connection(&self, from: u16, to: u16) -> u32 {
        self.links[self.index(Lane::Requests, from, to)].connection
    }

    /// Whether the link from `from` to `to` is cut.
    pub fn is_cut(&mut self, now_ns: u64, from: u16, to: u16) -> bool {
        now_ns < self.link(Lane::Requests, from, to).cut_until_ns
    }

    /// Loses everything from `from` to `to` until `until_ns`.
    pub fn cut(&mut self, from: u16, to: u16, until_ns: u64) {
        self.change(from, to, |link| link.cut_until_ns = link.cut_until_ns.max(until_ns));
    }

    /// Delays everything from `from` to `to` until `until_ns`.
    pub fn clog(&mut self, from: u16, to: u16, until_ns: u64) {
        self.change(from, to, |link| link.clogged_until_ns = link.clogged_until_ns.max(until_ns));
    }

    /// Gives the link from `from` to `to` other rates until `until_ns`.
    pub fn degrade(&mut self, from: u16, to: u16, rates: Rates, until_ns: u64) {
        self.change(from, to, |link| (link.degraded, link.degraded_until_ns) = (rates, until_ns));
    }

    /// Until `until_ns`, delivers an extra copy of `ppm` per million messages, up to `by_ns` late.
    pub fn delay_some(&mut self, ppm: u32, by_ns: u64, until_ns: u64) {
        self.late = Late { ppm, by_ns, until_ns };
    }

    /// Makes all links of `node` `factor` times slower until `until_ns`.
    pub fn slow_node(&mut self, node: u16, factor: u32, until_ns: u64) {
        self.slow[usize::from(node)] = (u64::from(factor.max(1)), until_ns);
    }

    /// Breaks the connection between two nodes. Each direction loses a suffix of its messages in flight.
    pub fn reset(&mut self, now_ns: u64, left: u16, right: u16) {
        for (from, to) in [(left, right), (right, left)] {
            let window = 2 * (self.minimum_ns + self.mean_ns);
            self.change(from, to, |link| {
                link.old_until_ns = now_ns + link.fault.below(window);
                link.connection += 1;
            });
        }
    }

    /// Breaks all connections of a dead process. All messages in flight to it are lost, as are the last ones that it sent.
    pub fn process_died(&mut self, now_ns: u64, node: u16) {
        for peer in (0..self.nodes).filter(|peer| *peer != node) {
            self.reset(now_ns, node, peer);
            self.change(peer, node, |link| link.old_until_ns = 0);
        }
    }

    /// Ends all faults, including the baseline rates. From now on every message arrives once and in order.
    pub fn heal(&mut self) {
        self.usual = Rates::default();
        for link in &mut self.links {
            (link.cut_until_ns, link.clogged_until_ns, link.degraded_until_ns) = (0, 0, 0);
        }
        self.slow.fill((1, 0));
        self.late = Late::default();
    }

    /// When the last in-order message on any link arrives. Between two slow nodes that can be minutes after healing.
    pub fn free_ns(&self) -> u64 {
        self.links.iter().map(|link| link.last_arrival_ns).max().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::{Arrival, Network, Rates};
    use crate::plan::NetworkPlan;

    fn network(loss_ppm: u32, duplicate_ppm: u32, reorder_ppm: u32) -> Network {
        let plan =
            NetworkPlan { minimum_us: 100, mean_us: 1_000, loss_ppm, duplicate_ppm, reorder_ppm };
        Network::new(5, 3, &plan)
    }

    fn arrivals(network: &mut Network, messages: u64) -> Vec<u64> {
        (0..messages)
            .filter_map(|n| network.send(n * 1_000, 0, 1)[0])
            .map(|arrival| arrival.at_ns)
            .collect()
    }

    #[test]
    fn a_sound_link_delivers_everything_in_order() {
        let times = arrivals(&mut network(0, 0, 0), 1_000);
        assert_eq!(times.len(), 1_000);
        assert!(times.is_sorted());
    }

    #[test]
    fn a_datagram_delays_nothing() {
        let mut network = network(0, 0, 0);
        network.slow_node(0, 1_000, 10);
        assert!(network.send_datagram(0, 0, 1)[0].is_some_and(|late| late.at_ns >= 100_000_000));
        assert!(network.send(10, 0, 1)[0].is_some_and(|soon| soon.at_ns < 100_000_000));
    }

    #[test]
    fn rates_lose_double_and_reorder() {
        assert!((600..800).contains(&arrivals(&mut network(300_000, 0, 0), 1_000).len()));
        assert!(!arrivals(&mut network(0, 0, 500_000), 1_000).is_sorted());
        let mut doubling = network(0, 500_000, 0);
        let doubled = (0..1_000).filter(|n| doubling.send(*n, 0, 1)[1].is_some()).count();
        assert!((400..600).contains(&doubled));
    }

    #[test]
    fn a_late_copy_delays_nothing_and_is_the_only_one_of_a_lost_message() {
        for (loss_ppm, arrives) in [(0, true), (1_000_000, false)] {
            let mut network = network(loss_ppm, 0, 0);
            network.delay_some(1_000_000, 60_000_000_000, 5_000);
            let copies = [0, 1_000].map(|now_ns| network.send(now_ns, 0, 1));
            assert!(copies.iter().all(|[first, _]| first.is_some() == arrives));
            assert!(copies.iter().any(|[_, late]| late.unwrap().at_ns > 1_000_000_000));
            assert_eq!(network.send(5_000, 0, 1)[1], None, "the rule has ended");
            assert_eq!(network.delayed(), 2);
        }
    }

    #[test]
    fn a_cut_is_one_way_and_ends() {
        let mut network = network(0, 0, 0);
        network.cut(0, 1, 5_000);
        assert_eq!(network.send(0, 0, 1), [None, None]);
        assert!(network.send(0, 1, 0)[0].is_some());
        assert!(network.send(5_000, 0, 1)[0].is_some());
        network.cut(1, 0, 9_000);
        assert!(!network.delivers(8_000, 1, 0, 0) && network.delivers(9_000, 1, 0, 0));
    }

    #[test]
    fn a_clog_delivers_in_one_burst_and_in_order() {
        let mut network = network(0, 0, 0);
        network.clog(0, 1, 1_000_000_000);
        let times = arrivals(&mut network, 10);
        assert!(times.iter().all(|at| *at == 1_000_000_000));
    }

    #[test]
    fn a_broken_connection_loses_a_suffix_and_a_dead_process_receives_nothing() {
        let mut network = network(0, 0, 0);
        let Some(Arrival { connection, .. }) = network.send(0, 0, 1)[0] else {
            panic!("lost on a sound link")
        };
        network.reset(100, 0, 1);
        let window = 2 * 1_100_000;
        assert!(!network.delivers(100 + window, 0, 1, connection));
        assert_eq!(network.connection(0, 1), connection + 1);
        network.process_died(200, 1);
        let current = network.connection(0, 1);
        assert!(
            !network.delivers(200, 0, 1, current - 1),
            "the message was for the process that died"
        );
    }

    #[test]
    fn healing_ends_every_rule() {
        let mut network = network(1_000_000, 0, 0);
        network.cut(0, 1, u64::MAX);
        network.degrade(0, 2, Rates { loss_ppm: 1_000_000, ..Rates::default() }, u64::MAX);
        network.slow_node(0, 100, u64::MAX);
        network.heal();
        assert!(network.send(0, 0, 1)[0].is_some() && network.send(0, 0, 2)[0].is_some());
    }
}
