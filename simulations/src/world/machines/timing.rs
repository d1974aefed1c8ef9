//! What takes time in a [lifelike](crate::plan::Lifelike) plan: processors, wires, the noticing of failures, and the ways of clients.
//!
//! These are models of the runtime and the client library, which the simulator does not run. In other plans each does nothing.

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
use crate::world::{Attempt, Happening, World};

/// Bytes of a message in one packet.
const PACKET_BYTES: u64 = 1_400;

/// What a byte takes on a link of 1 Gbit/s.
const BYTE_NS: u64 = 8;

/// How long a connection waits for an acknowledgement, beyond a round trip, before it sends a last packet again.
const PROBE_TIMEOUT_NS: u64 = 10_000_000;

/// A write passes through a node's queue about so often. The gate admits what is answered in time.
const TURNS_OF_A_WRITE: u64 = 4;

/// A refusal at the gate takes one part in so many of the time of a message.
const REFUSAL_SHARE: u64 = 4;

/// A figure that holds until some time, and is 0 then.
#[derive(Clone, Copy, Debug, Default)]
struct Passing {
    figure: u64,
    until_ns: u64,
}

impl Passing {
    const fn at(self, now_ns: u64) -> u64 {
        if now_ns < self.until_ns { self.figure } else { 0 }
    }
}

/// One direction between two nodes.
#[derive(Debug, Default)]
struct Wire {
    loss_ppm: Passing,
    delay_ns: Passing,
    /// When all will have been sent that waits, on the connection for requests and on that for fragments.
    free_ns: [u64; 2],
}

/// One node's machine.
#[derive(Clone, Debug, Default)]
struct Host {
    /// When its processor will have done all that waits.
    free_ns: u64,
    sync_ns: Passing,
    /// Until when none of its files can grow.
    full_until_ns: u64,
    /// Until when clients pass it over.
    avoided_ns: u64,
    /// When it last answered a client.
    answered_ns: u64,
}

/// See the page.
#[derive(Debug)]
pub(crate) struct Hardware {
    hosts: Vec<Host>,
    wires: BTreeMap<(u16, u16), Wire>,
    stream: Stream,
    /// Hundredths of a hedge that clients may still spend.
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

    /// A node answers a client.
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
    pub(crate) fn begin_lifelike_fault(&mut self, fault: &Fault, until_ns: u64) {
        let passing = |figure| Passing { figure, until_ns };
        let wires = &mut self.hardware.wires;
        match *fault {
            Fault::Lossy { from, to, ppm, .. } => {
                wires.entry((from, to)).or_default().loss_ppm = passing(ppm.min(900_000).into());
            }
            Fault::Far { from, to, by_us, .. } => {
                wires.entry((from, to)).or_default().delay_ns = passing(by_us * 1_000);
            }
            Fault::SlowSync { node, by_us, .. } => {
                self.hardware.host(node).sync_ns = passing(by_us * 1_000);
            }
            Fault::NoRoom { node, .. } => {
                self.hardware.host(node).full_until_ns = until_ns;
                self.limit_disk(node);
                let left_ns = until_ns.saturating_sub(self.schedule.now_ns());
                self.after(left_ns, Happening::Room { node });
            }
            _ => {}
        }
    }

    /// Keeps a node's files from growing, or lets them again.
    pub(crate) fn limit_disk(&mut self, number: u16) {
        let files = &self.nodes[usize::from(number)].files;
        let is_full = self.hardware.is_full(number, self.schedule.now_ns());
        files.set_capacity(is_full.then(|| files.used()));
    }

    /// A node is stopped in good order: its peers hear of it at once.
    pub(crate) fn stop(&mut self, number: u16, death: Death, down_ns: u64) {
        self.die(number, death, down_ns);
        (0..self.plan.topology.nodes).for_each(|observer| self.check_peer(observer, number));
    }

    /// After how long a node finds out how its connection to a peer stands: a silent one times out, and a new one is dialled.
    pub(crate) fn notice_ns(&mut self, observer: u16, target: u16) -> Option<u64> {
        self.plan.lifelike.as_ref()?;
        let ns = |time: std::time::Duration| time.as_nanos() as u64;
        Some(match self.reaches(observer, target) {
            true => self.hardware.stream.between(ns(RECONNECT_MIN), ns(RECONNECT_MAX)),
            false => ns(IDLE_TIMEOUT),
        })
    }
}

/// Processors.
impl World {
    fn cpu_ns(&self) -> u64 {
        self.plan.lifelike.as_ref().map_or(0, |lifelike| lifelike.cpu_us * 1_000)
    }

    /// Has a node's processor spend time after all that waits, and says in how long that is over.
    fn spend(&mut self, number: u16, cost_ns: u64) -> u64 {
        let (now_ns, host) = (self.schedule.now_ns(), self.hardware.host(number));
        host.free_ns = host.free_ns.max(now_ns) + cost_ns;
        host.free_ns - now_ns
    }

    /// A node stores a record.
    pub(crate) fn spend_on_record(&mut self, number: u16) {
        self.spend(number, 3 * self.cpu_ns());
    }

    /// What happens now, unless it has to wait for a processor, or is refused at the gate.
    pub(crate) fn take_turn(&mut self, happening: Happening) -> Option<Happening> {
        let cpu_ns = self.cpu_ns();
        let (number, cost_ns) = match happening {
            Happening::Turn(waited) => return Some(*waited),
            _ if cpu_ns == 0 || self.healed => return Some(happening),
            Happening::Message { to: node, .. } | Happening::Request { node, .. } => (node, cpu_ns),
            Happening::Job { node, .. } => (node, 0),
            _ => return Some(happening),
        };
        if !self.nodes[usize::from(number)].is_awake() {
            return Some(happening);
        }
        let most_ns = ADMITTED_WITHIN.as_nanos() as u64 / TURNS_OF_A_WRITE;
        if let Happening::Request { attempt, .. } = happening
            && self.spend(number, 0) > most_ns
        {
            self.spend(number, cpu_ns / REFUSAL_SHARE);
            let error = RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS };
            self.respond(number, ClientId(0), attempt.request_id(), Response::Error { error });
            return None;
        }
        let wait_ns = self.spend(number, cost_ns);
        self.after(wait_ns, Happening::Turn(Box::new(happening)));
        None
    }
}

/// Wires.
impl World {
    /// When a message has left for good, with all packets that had to be sent again. The link's usual delay comes on top.
    pub(crate) fn sent_ns(&mut self, (from, to): (u16, u16), bytes: usize, is_bulk: bool) -> u64 {
        let (now_ns, bytes) = (self.schedule.now_ns(), bytes as u64);
        let Some(lifelike) = &self.plan.lifelike else { return now_ns };
        let Hardware { wires, stream, .. } = &mut self.hardware;
        if let Some(probe) = &lifelike.probe {
            return now_ns + stream.pick(&probe.delays_us) * 1_000;
        }
        self.watch.sent(bytes);
        let wire = wires.entry((from, to)).or_default();
        let (loss_ppm, delay_ns) = (wire.loss_ppm.at(now_ns) as u32, wire.delay_ns.at(now_ns));
        let network = &self.plan.network;
        let round_ns = 2 * (delay_ns + (network.minimum_us + network.mean_us) * 1_000);
        // Under loss a connection keeps 1.22 / sqrt(p) packets under way (Mathis and others, 1997).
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

    /// The same of a datagram, which is not sent again; none if it is lost.
    pub(crate) fn datagram_sent_ns(&mut self, from: u16, to: u16) -> Option<u64> {
        let now_ns = self.schedule.now_ns();
        let Some(wire) = self.hardware.wires.get(&(from, to)) else { return Some(now_ns) };
        let is_lost = self.hardware.stream.chance(wire.loss_ppm.at(now_ns) as u32);
        (!is_lost).then_some(now_ns + wire.delay_ns.at(now_ns))
    }
}

/// Clients.
impl World {
    /// The node for an attempt: the key's owners in their order and then the others, without those that have just failed a client.
    pub(crate) fn chosen_node(&mut self, operation: &Operation, attempt: u8) -> Option<u16> {
        let lifelike = self.plan.lifelike.as_ref().filter(|_| !self.healed)?;
        let owners = &self.owners[usize::from(*operation.keys().first()?)];
        if lifelike.probe.is_some() && !operation.is_write() {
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

    /// The node of an attempt is down or silent. It is tried again soon; if it stands still, when it goes on.
    pub(crate) fn avoid(&mut self, attempt: Attempt) {
        let number = self.running[attempt.slot as usize].node;
        let rested_ns = self.schedule.now_ns() + limits::CLIENT_REST_US * 1_000;
        let disturbed_ns = self.nodes[usize::from(number)].disturbed_ns;
        self.hardware.host(number).avoided_ns = rested_ns.max(disturbed_ns);
    }

    /// Whether all nodes have just failed a client.
    pub(crate) fn avoids_all(&self) -> bool {
        let now_ns = self.schedule.now_ns();
        self.present()
            .iter()
            .all(|node| self.hardware.hosts[usize::from(*node)].avoided_ns > now_ns)
    }

    /// Whether a client whose patience is over asks another node as well: always if this one has been silent, else for a few requests of
    /// a hundred.
    pub(crate) fn may_hedge(&mut self, attempt: Attempt) -> bool {
        let number = self.running[attempt.slot as usize].node;
        let silent_ns = self.schedule.now_ns() - self.hardware.host(number).answered_ns;
        if self.plan.lifelike.is_none() || silent_ns >= self.plan.patience_us * 1_000 {
            self.avoid(attempt);
            return true;
        }
        self.hardware.hedges.checked_sub(100).map(|left| self.hardware.hedges = left).is_some()
    }

    /// The pause after the attempt of this number has failed: up to twice as long as the one before.
    pub(crate) fn backoff_ns(&mut self, attempt: Attempt) -> u64 {
        let bound_us = (limits::CLIENT_BACKOFF_US << attempt.number.min(6)).min(1_000_000);
        self.plan.lifelike.as_ref().map_or(0, |_| self.hardware.stream.below(bound_us * 1_000))
    }
}
