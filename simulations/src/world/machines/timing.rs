//! Performance models for [timed](crate::plan::Timing) plans: CPU, links, failure detection and client behaviour.
//!
//! They stand in for the runtime and the client library, which the simulator does not run. They have no effect in other plans.

use std::collections::BTreeMap;

use kvorum_node::engine::ClientId;
use kvorum_node::limits::{HEDGE_PERCENT, HEDGES_SAVED, RETRY_AFTER_MS};
use kvorum_node::runtime::limits::{ADMITTED_WITHIN, IDLE_TIMEOUT, RECONNECT_MAX, RECONNECT_MIN};
use kvorum_protocol::RequestError;
use kvorum_protocol::message::Response;

use super::node::Death;
use crate::limits;
use crate::plan::{Fault, Operation, Plan};
use crate::streams::{Purpose, Stream};
use crate::world::{Attempt, Event, World};

/// The payload of one packet.
const PACKET_BYTES: u64 = 1_400;

/// The transmission time of a byte at 1 Gbit/s.
const BYTE_NS: u64 = 8;

/// How long beyond a round trip a connection waits for an acknowledgement before it retransmits its last packet.
const PROBE_TIMEOUT_NS: u64 = 10_000_000;

/// About how often a write passes through a node's queue. Admission control accepts only requests that can finish in time.
const TURNS_OF_A_WRITE: u64 = 4;

/// Shedding a request costs the CPU time of a message divided by this.
const REFUSAL_SHARE: u64 = 4;

/// A value that drops to 0 at `until_ns`.
#[derive(Clone, Copy, Debug, Default)]
struct Temporary {
    value: u64,
    until_ns: u64,
}

impl Temporary {
    const fn at(self, now_ns: u64) -> u64 {
        if now_ns < self.until_ns { self.value } else { 0 }
    }
}

/// One direction between two nodes.
#[derive(Debug, Default)]
struct Wire {
    loss_ppm: Temporary,
    delay_ns: Temporary,
    /// When the send queue will be empty, for the request connection and the fragment connection.
    free_ns: [u64; 2],
}

/// The timing state of one node's host.
#[derive(Clone, Debug, Default)]
struct Host {
    /// When its CPU will be idle.
    free_ns: u64,
    sync_ns: Temporary,
    /// Until when none of its files can grow.
    full_until_ns: u64,
    /// Until when clients avoid it.
    avoided_ns: u64,
    /// When it last answered a client.
    answered_ns: u64,
}

/// The state of the performance models.
#[derive(Debug)]
pub(crate) struct Hardware {
    hosts: Vec<Host>,
    wires: BTreeMap<(u16, u16), Wire>,
    stream: Stream,
    /// The clients' remaining hedge budget, in hundredths of a request.
    hedges: u32,
}

impl Hardware {
    pub(crate) fn new(plan: &Plan) -> Self {
        let hosts = vec![Host::default(); plan.topology.nodes.into()];
        Self {
            hedges: HEDGES_SAVED,
            hosts,
            wires: BTreeMap::new(),
            stream: Stream::new(plan.seed, Purpose::Hardware, 0),
        }
    }

    fn host(&mut self, number: u16) -> &mut Host {
        &mut self.hosts[usize::from(number)]
    }

    pub(crate) fn note_answer(&mut self, number: u16, now_ns: u64) {
        self.host(number).answered_ns = now_ns;
    }

    /// How much longer a sync of a node takes now.
    pub(crate) fn sync_ns(&self, number: u16, now_ns: u64) -> u64 {
        self.hosts[usize::from(number)].sync_ns.at(now_ns)
    }

    /// Whether none of a node's files can grow now.
    pub(crate) fn is_full(&self, number: u16, now_ns: u64) -> bool {
        now_ns < self.hosts[usize::from(number)].full_until_ns
    }
}

/// Faults.
impl World {
    /// Begins a fault that ends at `until_ns`.
    pub(crate) fn begin_timed_fault(&mut self, fault: &Fault, until_ns: u64) {
        let temporary = |value| Temporary { value, until_ns };
        let wires = &mut self.hardware.wires;
        match *fault {
            Fault::Lossy { from, to, ppm, .. } => {
                wires.entry((from, to)).or_default().loss_ppm = temporary(ppm.min(900_000).into());
            }
            Fault::Far { from, to, by_us, .. } => {
                wires.entry((from, to)).or_default().delay_ns = temporary(by_us * 1_000);
            }
            Fault::SlowSync { node, by_us, .. } => {
                self.hardware.host(node).sync_ns = temporary(by_us * 1_000);
            }
            Fault::NoRoom { node, .. } => {
                self.hardware.host(node).full_until_ns = until_ns;
                self.limit_disk(node);
                let left_ns = until_ns.saturating_sub(self.schedule.now_ns());
                self.after(left_ns, Event::Room { node });
            }
            _ => {}
        }
    }

    /// Applies or lifts a node's full-disk limit.
    pub(crate) fn limit_disk(&mut self, number: u16) {
        let files = &self.nodes[usize::from(number)].files;
        let is_full = self.hardware.is_full(number, self.schedule.now_ns());
        files.set_capacity(is_full.then(|| files.used()));
    }

    /// Stops a node gracefully, so that its peers notice at once.
    pub(crate) fn stop(&mut self, number: u16, death: Death, down_ns: u64) {
        self.die(number, death, down_ns);
        (0..self.plan.topology.nodes).for_each(|observer| self.check_peer(observer, number));
    }

    /// The delay until a node detects a change in reachability: the idle timeout, or the time to reconnect.
    pub(crate) fn notice_ns(&mut self, observer: u16, target: u16) -> Option<u64> {
        self.plan.lifelike.as_ref()?;
        let ns = |time: std::time::Duration| time.as_nanos() as u64;
        Some(match self.reaches(observer, target) {
            true => self.hardware.stream.between(ns(RECONNECT_MIN), ns(RECONNECT_MAX)),
            false => ns(IDLE_TIMEOUT),
        })
    }
}

/// The CPU model.
impl World {
    fn cpu_ns(&self) -> u64 {
        self.plan.lifelike.as_ref().map_or(0, |timing| timing.cpu_us * 1_000)
    }

    /// Queues CPU work on a node, and returns the time until it completes.
    fn spend(&mut self, number: u16, cost_ns: u64) -> u64 {
        let (now_ns, host) = (self.schedule.now_ns(), self.hardware.host(number));
        host.free_ns = host.free_ns.max(now_ns) + cost_ns;
        host.free_ns - now_ns
    }

    /// Charges the CPU time for storing a record.
    pub(crate) fn spend_on_record(&mut self, number: u16) {
        self.spend(number, 3 * self.cpu_ns());
    }

    /// Returns the event if it can run now. Otherwise queues it for the CPU, or sheds it as admission control would.
    pub(crate) fn take_turn(&mut self, event: Event) -> Option<Event> {
        let cpu_ns = self.cpu_ns();
        let (number, cost_ns) = match event {
            Event::Turn(waited) => return Some(*waited),
            _ if cpu_ns == 0 || self.healed => return Some(event),
            Event::Message { to: node, .. } | Event::Request { node, .. } => (node, cpu_ns),
            Event::Job { node, .. } => (node, 0),
            _ => return Some(event),
        };
        if !self.nodes[usize::from(number)].is_awake() {
            return Some(event);
        }
        let most_ns = ADMITTED_WITHIN.as_nanos() as u64 / TURNS_OF_A_WRITE;
        if let Event::Request { attempt, .. } = event
            && self.spend(number, 0) > most_ns
        {
            self.spend(number, cpu_ns / REFUSAL_SHARE);
            let error = RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS };
            self.respond(number, ClientId(0), attempt.request_id(), Response::Error { error });
            return None;
        }
        let wait_ns = self.spend(number, cost_ns);
        self.after(wait_ns, Event::Turn(Box::new(event)));
        None
    }
}

/// The link model.
impl World {
    /// When a message is fully sent, including retransmissions. The link's usual delay is added later.
    pub(crate) fn sent_ns(&mut self, (from, to): (u16, u16), bytes: usize, is_bulk: bool) -> u64 {
        let (now_ns, bytes) = (self.schedule.now_ns(), bytes as u64);
        let Some(timing) = &self.plan.lifelike else { return now_ns };
        let Hardware { wires, stream, .. } = &mut self.hardware;
        if let Some(probe) = &timing.probe {
            return now_ns + stream.pick(&probe.delays_us) * 1_000;
        }
        self.watch.sent(bytes);
        let wire = wires.entry((from, to)).or_default();
        let (loss_ppm, delay_ns) = (wire.loss_ppm.at(now_ns) as u32, wire.delay_ns.at(now_ns));
        let network = &self.plan.network;
        let round_ns = 2 * (delay_ns + (network.minimum_us + network.mean_us) * 1_000);
        // At loss rate p, the congestion window is 1.22 / sqrt(p) packets (Mathis and others, 1997).
        let window = (1_500_000 / u64::from(loss_ppm.max(1))).isqrt().max(2);
        let rounds = if loss_ppm > 0 { bytes / PACKET_BYTES / window } else { 0 };
        let free_ns = &mut wire.free_ns[usize::from(is_bulk)];
        *free_ns = now_ns.max(*free_ns) + (bytes * BYTE_NS).max(rounds * round_ns);
        let mut again_ns = 0;
        while loss_ppm > 0 && stream.chance(loss_ppm) {
            again_ns = (2 * again_ns + round_ns + PROBE_TIMEOUT_NS).min(1_000_000_000);
        }
        *free_ns + again_ns + delay_ns
    }

    /// Like `sent_ns` for a datagram, which is never retransmitted; `None` if it is lost.
    pub(crate) fn datagram_sent_ns(&mut self, from: u16, to: u16) -> Option<u64> {
        let now_ns = self.schedule.now_ns();
        let Some(wire) = self.hardware.wires.get(&(from, to)) else { return Some(now_ns) };
        let is_lost = self.hardware.stream.chance(wire.loss_ppm.at(now_ns) as u32);
        (!is_lost).then_some(now_ns + wire.delay_ns.at(now_ns))
    }
}

/// The client model.
impl World {
    /// Chooses the node for an attempt: the key's owners in order, then the other nodes. Skips nodes that clients currently avoid.
    pub(crate) fn chosen_node(&mut self, operation: &Operation, attempt: u8) -> Option<u16> {
        let timing = self.plan.lifelike.as_ref().filter(|_| !self.healed)?;
        let owners = &self.owners[usize::from(*operation.keys().first()?)];
        if timing.probe.is_some() && !operation.is_write() {
            return Some(self.hardware.stream.pick(owners));
        }
        let earned = if attempt == 0 { HEDGE_PERCENT } else { 0 };
        self.hardware.hedges = HEDGES_SAVED.min(self.hardware.hedges + earned);
        let others = self.present().into_iter().filter(|node| !owners.contains(node));
        let mut order: Vec<u16> = owners.iter().copied().chain(others).collect();
        let now_ns = self.schedule.now_ns();
        order.retain(|node| self.hardware.hosts[usize::from(*node)].avoided_ns <= now_ns);
        order.get(usize::from(attempt) % order.len().max(1)).copied()
    }

    /// Makes clients avoid the node of a failed or slow attempt briefly, or until it resumes if it is paused.
    pub(crate) fn avoid(&mut self, attempt: Attempt) {
        let number = self.running[attempt.slot as usize].node;
        let rested_ns = self.schedule.now_ns() + limits::CLIENT_REST_US * 1_000;
        let disturbed_ns = self.nodes[usize::from(number)].disturbed_ns;
        self.hardware.host(number).avoided_ns = rested_ns.max(disturbed_ns);
    }

    /// Whether clients currently avoid every node.
    pub(crate) fn avoids_all(&self) -> bool {
        let now_ns = self.schedule.now_ns();
        self.present()
            .iter()
            .all(|node| self.hardware.hosts[usize::from(*node)].avoided_ns > now_ns)
    }

    /// Whether a client hedges a slow request: always if the node has been silent, otherwise within the hedge budget.
    pub(crate) fn may_hedge(&mut self, attempt: Attempt) -> bool {
        let number = self.running[attempt.slot as usize].node;
        let silent_ns = self.schedule.now_ns() - self.hardware.host(number).answered_ns;
        if self.plan.lifelike.is_none() || silent_ns >= self.plan.patience_us * 1_000 {
            self.avoid(attempt);
            return true;
        }
        self.hardware.hedges.checked_sub(100).map(|left| self.hardware.hedges = left).is_some()
    }

    /// Exponential backoff with full jitter after a failed attempt.
    pub(crate) fn backoff_ns(&mut self, attempt: Attempt) -> u64 {
        let bound_us = (limits::CLIENT_BACKOFF_US << attempt.number.min(6)).min(1_000_000);
        self.plan.lifelike.as_ref().map_or(0, |_| self.hardware.stream.below(bound_us * 1_000))
    }
}
