//! Failure detection: SWIM gossip with suspicion, built on foca.
//!
//! [`Membership`] wraps foca in a pure state machine. Datagrams and time go in; datagrams and up/down events come out. It manages foca's
//! timers, so the caller needs only one deadline.
//!
//! **Joining.** A SWIM node joins with one unacknowledged datagram. If that is lost, or if a network partition empties the node's view, the
//! node would stay isolated. So it retries a few of the seeds that are not known to be alive every [`limits::ANNOUNCE_EVERY_MS`].
//!
//! **Rejoining.** A node's identity includes a *renewal*: an incarnation number, separate from the one with which SWIM refutes suspicions.
//! A node raises its renewal when it restarts or is declared down. If the cluster remembers an even higher renewal, it answers each
//! announcement with a down notice, and the node catches up by one per round trip.
//!
//! **Suspicion** is gossiped for the whole suspicion timeout, so a node that loses contact for less time can always refute it. If one
//! incarnation is suspected several times, the first suspicion sets the deadline. A refuted suspicion ends without a message.
//!
//! **Local health** (Lifeguard: Dadgar, Phillips and Currey, 2018). A paused or starved process reads replies late and would declare
//! healthy peers down. So late timers extend the suspicion timeout, by up to a factor of four. After a pause, the node reads the queued
//! datagrams before it declares any peer down.
//!
//! The engine stops sending requests to a peer that is down; ownership does not change. The only authentication in this module is that a
//! datagram's source must match the peer on whose connection it arrived.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use bytes::Bytes;
use foca::{AccumulatingRuntime, OwnedNotification, Timer};
use kvorum_protocol::codec::{DecodeError, encode};
use kvorum_ring::NodeId;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::facts::FactSummary;
use crate::limits;
use crate::planted::{Armed, Planted};
use codec::{Announcement, MsgpackCodec, NewsHandler, PeerIdentity};

mod codec;

pub use codec::Seed;

const MILLISECOND_NS: u64 = 1_000_000;

/// The initial configuration of a node's membership.
#[derive(Clone, Debug)]
pub struct MembershipOptions {
    /// This node.
    pub me: NodeId,
    /// Where this node's peers reach it.
    pub address: SocketAddr,
    /// The incarnation number of this process. It must exceed that of the previous process.
    pub renewal: u64,
    /// The other expected nodes. This node announces itself to each until that node is known to be alive.
    pub seeds: Vec<Seed>,
}

/// An action or event for the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MembershipOutput {
    /// Send a datagram of at most [`limits::MAX_DATAGRAM_BYTES`]. It may be lost.
    Send {
        /// The peer.
        to: NodeId,
        /// The datagram.
        datagram: Bytes,
    },
    /// A peer is alive. Never twice in a row for one peer.
    Up(Seed),
    /// A peer that was alive is not any more.
    Down(NodeId),
    /// A peer announced a state of a fact.
    News {
        /// The sender, not necessarily the writer.
        from: NodeId,
        /// The state.
        summary: FactSummary,
    },
    /// The cluster had declared this node down; it continues with this renewal.
    Renewed(u64),
}

/// Why a datagram was rejected. Nothing changed, except as noted for `Refused`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DatagramError {
    /// It came over one peer's connection and names another one as its source.
    #[error("the datagram claims to be from {claimed}, but another peer sent it")]
    Forged {
        /// The source that it names.
        claimed: NodeId,
    },
    /// Its header does not decode.
    #[error("the datagram does not decode: {0}")]
    Malformed(#[from] DecodeError),
    /// Its content is too large or does not decode. Member updates before the malformed part were merged.
    #[error("the datagram was refused: it is too large or malformed")]
    Refused,
}

/// Failure detection for one node.
pub struct Membership {
    foca: foca::Foca<PeerIdentity, MsgpackCodec, StdRng, NewsHandler>,
    runtime: AccumulatingRuntime<PeerIdentity>,
    received: Receiver<Announcement>,
    /// Chooses the seeds to ask. foca has its own generator.
    choice: StdRng,
    seeds: Vec<Seed>,
    alive: BTreeMap<NodeId, SocketAddr>,
    /// foca knows an active member and is probing.
    connected: bool,
    left: bool,
    now_ns: u64,
    next_announce_ns: u64,
    timers: BTreeMap<(u64, u64), Timer<PeerIdentity>>,
    timers_begun: u64,
    health: Health,
    irregularities: u64,
    outputs: VecDeque<MembershipOutput>,
    armed: Armed,
}

impl Membership {
    /// Starts with no known peers. The first call of [`Membership::tick`] announces this node to its seeds.
    ///
    /// `seed` initialises both random generators: which peers to probe, and which seeds to ask.
    pub fn new(options: MembershipOptions, seed: u64) -> Membership {
        let MembershipOptions { me, address, renewal, mut seeds } = options;
        seeds.retain(|seed| seed.node != me);
        let identity = PeerIdentity { node: me, address, renewal };
        let (news, received) = sync_channel(limits::MAX_UNREAD_NEWS);
        let mut choice = StdRng::seed_from_u64(seed);
        let probing = StdRng::from_rng(&mut choice);
        let config = local_network(seeds.len() + 1);
        let handler = NewsHandler::new(news);
        Membership {
            foca: foca::Foca::with_custom_broadcast(
                identity,
                config,
                probing,
                MsgpackCodec::default(),
                handler,
            ),
            runtime: AccumulatingRuntime::new(),
            received,
            choice,
            seeds,
            alive: BTreeMap::new(),
            connected: false,
            left: false,
            now_ns: 0,
            next_announce_ns: 0,
            timers: BTreeMap::new(),
            timers_begun: 0,
            health: Health::default(),
            irregularities: 0,
            outputs: VecDeque::new(),
            armed: Armed::default(),
        }
    }

    /// Arms a known bug.
    pub fn arm(&mut self, planted: Planted) {
        self.armed.arm(planted);
        let config = local_network(self.seeds.len() + 1);
        let config = foca::Config { periodic_announce_to_down_members: None, ..config };
        if self.foca.set_config(config).is_err() {
            self.irregularities += 1;
        }
    }

    /// The other nodes that are alive, and their addresses.
    pub fn alive(&self) -> &BTreeMap<NodeId, SocketAddr> {
        &self.alive
    }

    /// The current renewal of this node.
    pub fn renewal(&self) -> u64 {
        self.foca.identity().renewal
    }

    /// How often foca returned an error, for example after a long pause. It recovers by itself.
    pub fn irregularities(&self) -> u64 {
        self.irregularities
    }

    /// The local health score, from 0 (timers on time) to 3. The suspicion timeout is multiplied by one plus this score.
    pub fn lateness(&self) -> u64 {
        self.health.score()
    }

    /// The number of suspected peers, which may still refute the suspicion.
    pub fn suspects(&self) -> usize {
        self.foca.iter_members().filter(|member| member.state() == foca::State::Suspect).count()
    }

    /// The expected nodes have changed. Those that are `gone` count as down at once, so they are probed no more.
    pub fn expect(&mut self, now_ns: u64, mut seeds: Vec<Seed>, gone: impl Fn(NodeId) -> bool) {
        self.now_ns = now_ns;
        seeds.retain(|seed| seed.node != self.foca.identity().node);
        let is_resized = decimal_digits(seeds.len() + 1) != decimal_digits(self.seeds.len() + 1);
        if is_resized && self.foca.set_config(local_network(seeds.len() + 1)).is_err() {
            self.irregularities += 1;
        }
        self.seeds = seeds;
        let gone = self.foca.iter_members().filter(|member| gone(member.id().node));
        let down: Vec<_> = gone
            .map(|member| foca::Member::new(*member.id(), member.incarnation(), foca::State::Down))
            .collect();
        if self.left || down.is_empty() {
            return;
        }
        if self.foca.apply_many(down.into_iter(), false, &mut self.runtime).is_err() {
            self.irregularities += 1;
        }
        self.drain();
    }

    /// A connection to this node is up. Announces this node to it unless it is known to be alive, so that joining does not wait for the
    /// next round.
    pub fn reachable(&mut self, now_ns: u64, node: NodeId) {
        self.now_ns = now_ns;
        if self.left || (self.connected && self.alive.contains_key(&node)) {
            return;
        }
        if let Some(seed) = self.seeds.iter().find(|seed| seed.node == node).copied() {
            self.ask(seed);
            self.drain();
        }
    }

    /// A datagram came over the connection of peer `from`.
    ///
    /// # Errors
    /// [`DatagramError`]. A peer that repeatedly sends such datagrams is faulty.
    pub fn datagram(
        &mut self,
        now_ns: u64,
        from: NodeId,
        datagram: &[u8],
    ) -> Result<(), DatagramError> {
        self.now_ns = now_ns;
        let claimed = codec::source_of(datagram)?;
        if claimed != from {
            return Err(DatagramError::Forged { claimed });
        }
        if self.left {
            return Ok(());
        }
        let result = self.foca.handle_data(datagram, &mut self.runtime);
        self.drain();
        result.map_err(|_| DatagramError::Refused)
    }

    /// Time has passed: runs what is due.
    pub fn tick(&mut self, now_ns: u64) {
        self.now_ns = now_ns;
        if self.left {
            return;
        }
        let oldest_ns = self.timers.first_key_value().map_or(now_ns, |((due_ns, _), _)| *due_ns);
        let spared_until_ns = self.health.ticked(oldest_ns, now_ns);
        // In the order in which they were due, also when a long pause has made many due at once.
        while let Some(entry) = self.timers.first_entry()
            && entry.key().0 <= now_ns
        {
            let timer = entry.remove();
            if let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = &timer {
                if !self.is_suspect(member_id, *incarnation) {
                    continue;
                }
                if let Some(until_ns) = spared_until_ns {
                    self.schedule(until_ns, timer);
                    continue;
                }
            }
            if self.foca.handle_timer(timer, &mut self.runtime).is_err() {
                self.irregularities += 1;
            }
            self.drain();
        }
        if self.next_announce_ns <= now_ns {
            self.announce();
        }
    }

    /// When [`Membership::tick`] must be called next, in monotonic nanoseconds.
    pub fn next_deadline(&self) -> Option<u64> {
        let timer = self.timers.first_key_value().map_or(u64::MAX, |((due, _), _)| *due);
        (!self.left).then_some(timer.min(self.next_announce_ns))
    }

    /// Gossips the announcement of a fact, unless the same or a newer version was already announced.
    pub fn announce_fact(&mut self, summary: &FactSummary) {
        // This fails only for an undecodable item or one larger than a datagram, and a summary is neither.
        let added = self.foca.add_broadcast(&encode(summary));
        debug_assert!(added.is_ok(), "a summary is a valid announcement");
    }

    /// Tells a few peers that this node stops. Later datagrams are ignored.
    pub fn leave(&mut self, now_ns: u64) {
        self.now_ns = now_ns;
        if self.left {
            return;
        }
        if self.foca.leave_cluster(&mut self.runtime).is_err() {
            self.irregularities += 1;
        }
        self.drain();
        self.left = true;
        self.timers.clear();
    }

    /// The next thing to do, oldest first.
    pub fn poll_output(&mut self) -> Option<MembershipOutput> {
        self.outputs.pop_front()
    }

    /// Announces this node to a few seeds that are not known to be alive. While foca is not probing, all seeds are candidates.
    fn announce(&mut self) {
        self.next_announce_ns = self.now_ns + limits::ANNOUNCE_EVERY_MS * MILLISECOND_NS;
        let missing = |seed: &&Seed| !self.connected || !self.alive.contains_key(&seed.node);
        let mut asked: Vec<Seed> = self.seeds.iter().filter(missing).copied().collect();
        asked.shuffle(&mut self.choice);
        for seed in asked.into_iter().take(limits::SEEDS_PER_ROUND) {
            self.ask(seed);
        }
        self.drain();
    }

    fn ask(&mut self, seed: Seed) {
        if self.armed.passes_over(seed.node) {
            return;
        }
        if self.foca.announce(PeerIdentity::of_seed(seed), &mut self.runtime).is_err() {
            self.irregularities += 1;
        }
    }

    /// Whether a suspicion still holds. Without this check, foca would declare a peer down that has refuted it, and the peer would take
    /// a new identity for no reason.
    fn is_suspect(&self, peer: &PeerIdentity, incarnation: foca::Incarnation) -> bool {
        self.foca.iter_members().any(|member| {
            member.id() == peer
                && member.incarnation() == incarnation
                && member.state() == foca::State::Suspect
        })
    }

    fn schedule(&mut self, due_ns: u64, timer: Timer<PeerIdentity>) {
        self.timers_begun += 1;
        self.timers.insert((due_ns, self.timers_begun), timer);
    }

    fn drain(&mut self) {
        let mut reborn = false;
        while let Some((to, datagram)) = self.runtime.to_send() {
            // A peer may ask this node to probe its own earlier incarnation, which foca takes for another member.
            if to.node != self.foca.identity().node {
                self.outputs.push_back(MembershipOutput::Send { to: to.node, datagram });
            }
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            let mut after_ns = u64::try_from(after.as_nanos()).unwrap_or(u64::MAX);
            if matches!(timer, Timer::ChangeSuspectToDown { .. }) {
                // Each unanswered probe of a suspect begins another suspicion; the first counts.
                if self.timers.values().any(|begun| *begun == timer) {
                    continue;
                }
                after_ns = self.health.suspicion_timeout(after_ns);
            }
            self.schedule(self.now_ns.saturating_add(after_ns), timer);
        }
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(peer) => self.up(peer),
                OwnedNotification::MemberDown(peer) => self.down(peer.node),
                // If the new incarnation's liveness differs, another notification follows.
                OwnedNotification::Rename(_, peer) => self.moved(peer),
                OwnedNotification::Active => {
                    self.connected = true;
                    self.armed.joined();
                }
                OwnedNotification::Idle | OwnedNotification::Defunct => self.connected = false,
                OwnedNotification::Rejoin(identity) => {
                    reborn = true;
                    self.connected = false;
                    self.outputs.push_back(MembershipOutput::Renewed(identity.renewal));
                }
            }
        }
        while let Ok(Announcement { from, summary }) = self.received.try_recv() {
            self.outputs.push_back(MembershipOutput::News { from, summary });
        }
        if reborn {
            // Announce immediately, so that a renewal lower than the one the cluster remembers catches up in a few round trips.
            self.announce();
        }
    }

    fn up(&mut self, peer: PeerIdentity) {
        if self.alive.insert(peer.node, peer.address).is_none() {
            self.outputs
                .push_back(MembershipOutput::Up(Seed { node: peer.node, address: peer.address }));
        }
    }

    fn down(&mut self, node: NodeId) {
        if self.alive.remove(&node).is_some() {
            self.outputs.push_back(MembershipOutput::Down(node));
        }
    }

    fn moved(&mut self, peer: PeerIdentity) {
        if let Some(address) = self.alive.get_mut(&peer.node) {
            *address = peer.address;
        }
    }
}

const PROBE_PERIOD: Duration = Duration::from_secs(1);

const GOSSIP_PERIOD: Duration = Duration::from_millis(200);

/// Peers that each round of gossip reaches.
const GOSSIP_TO: usize = 3;

/// The settings for a cluster of about `members` nodes.
fn local_network(members: usize) -> foca::Config {
    let digits = decimal_digits(members);
    // Time for a suspect to hear of the suspicion and refute it: a few probe periods, and more in a larger cluster.
    let suspect_to_down_after = PROBE_PERIOD * u32::from(2 + digits);
    foca::Config {
        probe_period: PROBE_PERIOD,
        // Far longer than a LAN round trip, yet it leaves two thirds of the probe period for indirect probes.
        probe_rtt: Duration::from_millis(300),
        num_indirect_probes: nonzero(indirect_probes(members)),
        max_transmissions: transmissions(suspect_to_down_after),
        suspect_to_down_after,
        // Incarnations of a node replace each other, so remembering dead ones costs one entry per node.
        remove_down_after: Some(Duration::from_secs(24 * 3_600)),
        max_packet_size: nonzero(limits::MAX_DATAGRAM_BYTES),
        // Without it a node that was declared down by mistake would never learn of it.
        notify_down_members: true,
        periodic_announce: every(Duration::from_secs(30), 1),
        periodic_announce_to_down_members: every(Duration::from_secs(15), 2),
        periodic_gossip: every(GOSSIP_PERIOD, GOSSIP_TO),
    }
}

/// The number of indirect probes. Every false suspicion is gossiped to all nodes, so their rate must not grow with the cluster. At 10 %
/// packet loss, each additional probe cuts false suspicions to a third.
fn indirect_probes(members: usize) -> usize {
    (members.max(1).ilog(3) as usize + 1).max(3)
}

/// How often a node retransmits an update. A logarithmic number (SWIM, section 4.1) reaches all connected nodes, but a suspicion must also
/// reach a suspect that reconnects just in time to refute it. So the number covers the whole suspicion timeout, plus 50 % because probes
/// also carry updates.
fn transmissions(suspect_to_down_after: Duration) -> NonZeroU8 {
    let rounds = suspect_to_down_after.as_millis() / GOSSIP_PERIOD.as_millis();
    let told = rounds * GOSSIP_TO as u128 * 3 / 2;
    u8::try_from(told).ok().and_then(NonZeroU8::new).unwrap_or(NonZeroU8::MAX)
}

fn every(frequency: Duration, members: usize) -> Option<foca::PeriodicParams> {
    Some(foca::PeriodicParams { frequency, num_members: nonzero(members) })
}

fn nonzero(number: usize) -> NonZeroUsize {
    NonZeroUsize::new(number).unwrap_or(NonZeroUsize::MIN)
}

/// Digits of the number of members: 1 up to 9, 2 up to 99, at most 20.
fn decimal_digits(members: usize) -> u8 {
    members.max(1).ilog10() as u8 + 1
}

/// A timer delay beyond normal jitter: replies that arrived in time may still be unread.
const LATE_NS: u64 = 300_000_000;

/// A probe period. Each period without lateness lowers the score by one.
const PERIOD_NS: u64 = 1_000_000_000;

/// The worst score. A node that is always late still detects failures, four times as slowly as others.
const WORST: u64 = 3;

#[derive(Clone, Copy, Debug, Default)]
struct Health {
    /// 0 is healthy.
    score: u64,
    /// When the score changed.
    since_ns: u64,
}

impl Health {
    /// Updates the score, given that the oldest timer was due at `due_ns` and runs at `now_ns`. After a long delay, returns a time before
    /// which no suspect may be declared down, because its refutation may still be unread.
    fn ticked(&mut self, due_ns: u64, now_ns: u64) -> Option<u64> {
        let late_ns = now_ns.saturating_sub(due_ns);
        if late_ns >= LATE_NS {
            self.score = (self.score + 1 + late_ns / PERIOD_NS).min(WORST);
            self.since_ns = now_ns;
        } else if self.score > 0 && now_ns.saturating_sub(self.since_ns) >= PERIOD_NS {
            self.score -= 1;
            self.since_ns = now_ns;
        }
        (late_ns >= PERIOD_NS).then_some(now_ns.saturating_add(PERIOD_NS))
    }

    fn score(&self) -> u64 {
        self.score
    }

    /// Scales the suspicion timeout `after_ns` by the local health score.
    fn suspicion_timeout(&self, after_ns: u64) -> u64 {
        after_ns.saturating_mul(1 + self.score)
    }
}

#[cfg(test)]
mod tests {
    use super::{Health, local_network};

    #[test]
    fn a_larger_cluster_repeats_its_news_more_often_and_waits_longer_for_a_suspect() {
        let (small, large) = (local_network(3), local_network(300));
        assert!(small.max_transmissions < large.max_transmissions);
        assert!(small.suspect_to_down_after < large.suspect_to_down_after);
        assert!(small.probe_rtt * 3 < small.probe_period + small.probe_rtt);
    }

    const MS: u64 = 1_000_000;

    #[test]
    fn late_timers_extend_the_suspicion_timeout_until_health_recovers() {
        let mut health = Health::default();
        assert_eq!(health.ticked(5_000 * MS, 5_200 * MS), None, "jitter");
        assert_eq!(health.suspicion_timeout(10), 10);
        assert_eq!(health.ticked(6_000 * MS, 6_400 * MS), None);
        assert_eq!(health.suspicion_timeout(10), 20);
        assert_eq!(health.ticked(7_000 * MS, 9_500 * MS), Some(10_500 * MS));
        assert_eq!(health.suspicion_timeout(10), 40, "never more than that");
        for (now, suspicion_timeout) in
            [(9_600, 40), (10_500, 30), (11_000, 30), (11_500, 20), (13_000, 10)]
        {
            health.ticked(now * MS, now * MS);
            assert_eq!(health.suspicion_timeout(10), suspicion_timeout, "{now}");
        }
    }
}
