//! The event loop of a scale run.

use bytes::Bytes;
use kvorum_node::engine::{ClientId, Input, Now};
use kvorum_protocol::message::{ChangeAsk, ChangeStep, RequestOptions};
use kvorum_protocol::{OperationId, Request, Response};

use super::bootstrap::{Bootstrap, id_of, node_of};
use super::network::{Channel, Network};
use super::node::{Node, Output};
use super::{NS_PER_MS, ScaleOptions};
use crate::schedule::Schedule;
use crate::streams::{Purpose, Stream};

/// Wall-clock time at the start, in milliseconds since 1970.
const WALL_START_MS: u64 = 1_750_000_000_000;

/// The time to write an epoch durably, which syncs a file and its directory.
const KEEP_NS: u64 = 5 * NS_PER_MS;

/// Node starts are spread over this time, so that their timers do not fire together.
const SPREAD_NS: u64 = 1_000 * NS_PER_MS;

enum Event {
    Start,
    Serve,
    Tick,
    Datagram {
        from: usize,
        bytes: Bytes,
    },
    Frame {
        from: usize,
        channel: Channel,
        bytes: Bytes,
    },
    Kept,
    /// The operator submits the layout change, and retries if it fails.
    Order,
}

pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    pub(super) network: Network,
    /// How often a node has declared a peer down.
    pub(super) downs: u64,
    schedule: Schedule<(usize, Event)>,
    /// When each node's next tick is scheduled.
    ticks_ns: Vec<Option<u64>>,
    grown: Bytes,
    spread: Stream,
}

impl Cluster {
    /// Creates the nodes and schedules the start of their gossip.
    pub(super) fn new(options: &ScaleOptions) -> Cluster {
        let (nodes, seed) = (usize::from(options.nodes), options.seed);
        let bootstrap = Bootstrap::new(nodes);
        let mut cluster = Cluster {
            nodes: (0..nodes).map(|node| Node::new(&bootstrap, node, seed)).collect(),
            network: Network::new(nodes, u32::from(options.loss_percent) * 10_000, seed),
            downs: 0,
            schedule: Schedule::default(),
            ticks_ns: vec![None; nodes],
            grown: bootstrap.grown,
            spread: Stream::new(seed, Purpose::Topology, 0),
        };
        cluster.spread_over_all(|| Event::Start);
        cluster
    }

    pub(super) fn now_ns(&self) -> u64 {
        self.schedule.now_ns()
    }

    /// Starts all engines.
    pub(super) fn serve(&mut self) {
        self.spread_over_all(|| Event::Serve);
    }

    /// Submits the change to a node in the middle, because the first node is already busy during a change.
    pub(super) fn order(&mut self) {
        self.schedule.push(self.now_ns(), 0, ((self.nodes.len() - 1) / 2, Event::Order));
    }

    fn spread_over_all(&mut self, event: impl Fn() -> Event) {
        for node in 0..self.nodes.len() {
            let at_ns = self.now_ns() + self.spread.below(SPREAD_NS);
            self.schedule.push(at_ns, 0, (node, event()));
        }
    }

    pub(super) fn run_for(&mut self, ms: u64) {
        let end_ns = self.now_ns() + ms * NS_PER_MS;
        while self.now_ns() < end_ns {
            self.step();
        }
    }

    /// Runs until `holds` is true for all nodes at once. Returns false after `within_ms`.
    pub(super) fn run_until(&mut self, within_ms: u64, holds: impl Fn(&Node) -> bool) -> bool {
        let end_ns = self.now_ns() + within_ms * NS_PER_MS;
        let mut held: Vec<bool> = self.nodes.iter().map(&holds).collect();
        let mut missing = held.iter().filter(|held| !**held).count();
        while missing > 0 && self.now_ns() < end_ns {
            let node = self.step();
            missing += usize::from(held[node]);
            held[node] = holds(&self.nodes[node]);
            missing -= usize::from(held[node]);
        }
        missing == 0
    }

    /// Handles the next event and returns its node.
    fn step(&mut self) -> usize {
        let fired = self.schedule.pop().expect("membership always has a timer");
        let (at, event) = fired.event;
        let now = Now { mono_ns: fired.at_ns, wall_ms: WALL_START_MS + fired.at_ns / NS_PER_MS };
        let (count, node) = (self.nodes.len(), &mut self.nodes[at]);
        match event {
            Event::Start => {
                (0..count).for_each(|peer| node.membership.reachable(now.mono_ns, id_of(peer)))
            }
            Event::Serve => node.serve(now),
            Event::Tick if self.ticks_ns[at] != Some(now.mono_ns) => return at,
            Event::Tick => {
                self.ticks_ns[at] = None;
                node.tick(now);
            }
            Event::Datagram { from, bytes } => {
                // The runtime also ignores rejected datagrams.
                let _ = node.membership.datagram(now.mono_ns, id_of(from), &bytes);
            }
            Event::Frame { from, channel, bytes } => {
                node.handle_frame(now, id_of(from), channel, bytes)
            }
            Event::Kept => node.engine.handle(now, Input::Kept),
            Event::Order => {
                let step = ChangeStep::Move { layout: self.grown.clone() };
                let options = RequestOptions::new(OperationId(1));
                let request = Request::Change(ChangeAsk { step, options });
                node.engine
                    .handle(now, Input::Client { client: ClientId(1), request_id: 1, request });
            }
        }
        self.settle(now, at);
        at
    }

    /// Executes a node's outputs and schedules its next tick.
    fn settle(&mut self, now: Now, from: usize) {
        let now_ns = now.mono_ns;
        while let Some(output) = self.nodes[from].poll(now) {
            match output {
                Output::Datagram { to, bytes } => {
                    let to = node_of(to);
                    if let Some(at_ns) = self.network.datagram(now_ns, (from, to), bytes.len()) {
                        self.schedule.push(at_ns, 0, (to, Event::Datagram { from, bytes }));
                    }
                }
                Output::Frame { to, channel, topic, bytes } => {
                    let to = node_of(to);
                    let at_ns =
                        self.network.frame(now_ns, (from, to, channel), (topic, bytes.len()));
                    self.schedule.push(at_ns, 0, (to, Event::Frame { from, channel, bytes }));
                }
                Output::Keep => self.schedule.push(now_ns + KEEP_NS, 0, (from, Event::Kept)),
                Output::Down => self.downs += 1,
                Output::Reply(response) if matches!(*response, Response::Done(_)) => {}
                Output::Reply(_) => self.schedule.push(now_ns + SPREAD_NS, 0, (from, Event::Order)),
            }
        }
        if let Some(due_ns) = self.nodes[from].next_deadline().map(|due_ns| due_ns.max(now_ns))
            && self.ticks_ns[from].is_none_or(|tick_ns| due_ns < tick_ns)
        {
            self.ticks_ns[from] = Some(due_ns);
            self.schedule.push(due_ns, 0, (from, Event::Tick));
        }
    }
}
