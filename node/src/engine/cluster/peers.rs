//! The state of each peer: reachability, latency, circuit breaker and flow control. Also the budgets for hedged requests.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use crate::engine::cluster::breaker::Breaker;
use crate::engine::kernel::stats::PeerStats;
use crate::engine::random_number;
use crate::engine::request::replay_guard::NO_STAMP;
use crate::limits;

/// The kind of request sent to a peer. Latencies are tracked separately, because only a coordinated read waits for a quorum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Asking {
    /// A read of the peer's own replica.
    Fetch,
    /// A forwarded read, which the peer coordinates.
    Read,
}

/// A token bucket that limits extra requests to a percentage of the normal ones.
#[derive(Clone, Copy, Debug, Default)]
struct Budget {
    /// In hundredths of a request.
    saved: u32,
}

impl Budget {
    fn earn(&mut self, percent: u32, most: u32) {
        self.saved = most.min(self.saved + percent);
    }

    fn spend(&mut self) -> bool {
        let can = self.saved >= 100;
        self.saved -= if can { 100 } else { 0 };
        can
    }
}

/// A peer's handover counter, and when this value was first seen.
#[derive(Clone, Copy, Debug)]
struct Handovers {
    number: u64,
    since_ns: u64,
}

/// The state of all peers. The maps are bounded, because requests go only to members.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    up: BTreeSet<NodeId>,
    latencies: BTreeMap<(NodeId, Asking), Latency>,
    /// A breaker is created when a request forwarded to its peer first fails.
    breakers: BTreeMap<NodeId, Breaker>,
    /// For the jitter of breakers.
    seed: u64,
    hedges: Budget,
    stand_ins: Budget,
    /// The interval between the gets that ask all owners; 0 if every get does.
    read_all_every_ms: u64,
    /// When the next such get is due.
    read_all_at_ns: u64,
    /// How many more gets must ask all owners, because earlier ones were delayed by asking only R.
    read_all_owed: u32,
    /// For each peer with unanswered requests: when the first and the last of them were sent.
    owing: BTreeMap<NodeId, (u64, u64)>,
    /// How many concurrent deliveries each peer has allowed.
    credits: BTreeMap<NodeId, u32>,
    /// The latest stamp from each peer that requests were forwarded to (`request/replay_guard.rs`).
    stamps: BTreeMap<NodeId, u64>,
    /// When each peer last acknowledged a write.
    acknowledged: BTreeMap<NodeId, u64>,
    /// The handover counters of the peers whose hints were read.
    handovers: BTreeMap<NodeId, Handovers>,
    /// This node's handover counter. It starts at a random value, so that a restart changes it.
    own_handovers: u64,
    /// Since this process started, a member of the layout has sent a frame in this node's epoch. Until then, this node may have been
    /// declared lost while it was down.
    pub(crate) has_confirmed_epoch: bool,
    /// The store had records when this process started.
    pub(crate) has_started_with_records: bool,
}

impl Peers {
    /// All peers start as down. `seed` drives the breakers' jitter, so it should differ between nodes.
    pub(crate) fn new(seed: u64, read_all_every_ms: u64) -> Peers {
        Peers {
            up: BTreeSet::new(),
            latencies: BTreeMap::new(),
            breakers: BTreeMap::new(),
            seed,
            hedges: Budget::default(),
            stand_ins: Budget::default(),
            read_all_every_ms,
            read_all_at_ns: 0,
            read_all_owed: 0,
            owing: BTreeMap::new(),
            credits: BTreeMap::new(),
            stamps: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            handovers: BTreeMap::new(),
            own_handovers: random_number(seed, "handovers"),
            has_confirmed_epoch: false,
            has_started_with_records: false,
        }
    }

    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.up.contains(&node)
    }

    /// The peers that can be reached, ascending.
    pub(crate) fn all_up(&self) -> Vec<NodeId> {
        self.up.iter().copied().collect()
    }

    pub(crate) fn on_peer_up(&mut self, node: NodeId) {
        self.up.insert(node);
        self.owing.remove(&node);
        self.breakers.entry(node).and_modify(Breaker::reconnect);
    }

    pub(crate) fn on_peer_down(&mut self, node: NodeId) {
        self.up.remove(&node);
        self.credits.remove(&node);
        self.stamps.remove(&node);
    }

    /// Records that a peer was sent a message that needs a reply.
    pub(crate) fn question(&mut self, node: NodeId, now_ns: u64) {
        let (first_ns, last_ns) = self.owing.entry(node).or_insert((now_ns, now_ns));
        if now_ns.saturating_sub(*last_ns) >= limits::SILENCE_MEMORY_MS * NS_PER_MS {
            *first_ns = now_ns;
        }
        *last_ns = now_ns;
    }

    /// Stores the stamp to attach to requests that are forwarded to this peer. It must come from an awaited reply, because any other
    /// may be from a process that was already reported down.
    pub(crate) fn take_stamp(&mut self, node: NodeId, stamp: u64) {
        self.stamps.insert(node, stamp);
    }

    /// The latest stamp received from a peer since it came up, or [`NO_STAMP`].
    pub(crate) fn stamp(&self, node: NodeId) -> u64 {
        self.stamps.get(&node).copied().unwrap_or(NO_STAMP)
    }

    /// Records that a peer has sent any message, which ends its silence.
    pub(crate) fn note_message(&mut self, node: NodeId) {
        self.owing.remove(&node);
    }

    /// Whether a peer has sent nothing since a request, for much longer than its usual latency. This detects a dead or partitioned peer
    /// long before it is declared down. The state expires after a while without requests, so that the peer gets another chance to reply.
    pub(crate) fn is_silent(&self, node: NodeId, now_ns: u64) -> bool {
        let Some((first_ns, last_ns)) = self.owing.get(&node) else { return false };
        let (still_ns, asked_ns) =
            (now_ns.saturating_sub(*first_ns), now_ns.saturating_sub(*last_ns));
        let is_out_of_the_ordinary = || {
            let usual_us = self.p95_us(node, Asking::Fetch).unwrap_or(0);
            still_ns / 1_000 >= 3 * usual_us
        };
        still_ns >= limits::SILENCE_MS * NS_PER_MS
            && asked_ns < limits::SILENCE_MEMORY_MS * NS_PER_MS
            && is_out_of_the_ordinary()
    }

    /// Whether a peer is up and not silent.
    pub(crate) fn is_responsive(&self, node: NodeId, now_ns: u64) -> bool {
        self.is_up(node) && !self.is_silent(node, now_ns)
    }

    /// Sets how many concurrent deliveries a peer allows.
    pub(crate) fn grant(&mut self, node: NodeId, credit: u32) {
        self.credits.insert(node, credit);
    }

    /// How many concurrent deliveries a peer allows: one until it grants more.
    pub(crate) fn credit(&self, node: NodeId) -> usize {
        self.credits
            .get(&node)
            .map_or(1, |credit| (*credit).clamp(1, limits::DELIVERY_CREDIT) as usize)
    }

    /// Records a latency. Timeouts must be recorded too, or a slow peer would look fast.
    pub(crate) fn note(&mut self, node: NodeId, asking: Asking, took_ns: u64) {
        self.latencies.entry((node, asking)).or_default().note(took_ns);
    }

    /// A peer's p95 latency in microseconds. `None` until there are enough samples.
    pub(crate) fn p95_us(&self, node: NodeId, asking: Asking) -> Option<u64> {
        self.latencies.get(&(node, asking))?.p95_us()
    }

    /// The mean latency of a peer's last few fetches in nanoseconds; 0 before the first.
    pub(crate) fn recent_fetch_ns(&self, node: NodeId) -> u64 {
        self.latencies.get(&(node, Asking::Fetch)).map_or(0, |latency| latency.recent_ns)
    }

    /// Whether gets leave out the messages that their quorums do not need.
    pub(crate) fn spares_owners(&self) -> bool {
        self.read_all_every_ms > 0
    }

    /// Whether the get that starts now must ask all owners: as a sample, or because of earlier delays.
    pub(crate) fn take_read_all(&mut self, now_ns: u64) -> bool {
        let is_due = self.read_all_owed > 0 || now_ns >= self.read_all_at_ns;
        if is_due {
            self.read_all_owed = self.read_all_owed.saturating_sub(1);
            let every_ns = self.read_all_every_ms.saturating_mul(NS_PER_MS);
            self.read_all_at_ns = now_ns.saturating_add(every_ns);
        }
        is_due
    }

    /// Records that a get would have been faster if it had asked all owners at once.
    pub(crate) fn note_delayed_get(&mut self) {
        self.read_all_owed =
            limits::READ_ALL_OWED.min(self.read_all_owed + limits::READ_ALL_PER_DELAY);
    }

    pub(crate) fn stats(&self, node: NodeId) -> PeerStats {
        let breaker = self.breakers.get(&node);
        PeerStats {
            p95_us: self.p95_us(node, Asking::Fetch),
            breaker_open: breaker.is_some_and(|breaker| !breaker.is_closed()),
            breaker_opened: breaker.map_or(0, Breaker::opened),
            clock_off_ms: 0,
            uncompared: false,
            is_ahead: false,
        }
    }

    /// Whether the peer's breaker admits a forwarded request. If not, the peer is tried last.
    pub(crate) fn lets_pass(&self, node: NodeId, now_ns: u64) -> bool {
        self.breakers.get(&node).is_none_or(|breaker| breaker.lets_pass(now_ns))
    }

    /// Tells the breaker that a request is being forwarded.
    pub(crate) fn ask(&mut self, node: NodeId, now_ns: u64, deadline_ns: u64) {
        self.breakers.entry(node).and_modify(|breaker| breaker.ask(now_ns, deadline_ns));
    }

    /// Tells the breaker that a forwarded request succeeded.
    pub(crate) fn serve(&mut self, node: NodeId) {
        self.breakers.entry(node).and_modify(Breaker::serve);
    }

    /// Tells the breaker that the request forwarded at `asked_ns` failed.
    pub(crate) fn fail(&mut self, node: NodeId, asked_ns: u64, now_ns: u64) {
        let random = random_number(self.seed.wrapping_add(now_ns), "breaker");
        self.breakers.entry(node).or_default().fail(asked_ns, now_ns, random);
    }

    /// Adds to the hedging budget. Called for each forwarded read.
    pub(crate) fn earn_hedge(&mut self) {
        self.hedges.earn(limits::HEDGE_PERCENT, limits::HEDGES_SAVED);
    }

    /// Takes one hedged read from the budget. Returns false if it is exhausted.
    pub(crate) fn spend_hedge(&mut self) -> bool {
        self.hedges.spend()
    }

    /// Adds to the budget for replacing slow owners with fallbacks. Called for each replicated write.
    pub(crate) fn earn_stand_in(&mut self) {
        self.stand_ins.earn(limits::SLOW_OWNER_PERCENT, limits::SLOW_OWNERS_SAVED);
    }

    /// Takes one replacement of a slow owner from the budget. Returns false if it is exhausted.
    pub(crate) fn spend_stand_in(&mut self) -> bool {
        self.stand_ins.spend()
    }

    /// Records that a peer has acknowledged a write.
    pub(crate) fn acknowledge(&mut self, node: NodeId, now_ns: u64) {
        self.acknowledged.insert(node, now_ns);
    }

    /// Whether a peer has acknowledged any write after `at_ns`.
    pub(crate) fn has_acknowledged_after(&self, node: NodeId, at_ns: u64) -> bool {
        self.acknowledged.get(&node).is_some_and(|last_ns| *last_ns > at_ns)
    }

    /// Counts the handover of a hint or record. Called before the local copy is removed.
    pub(crate) fn hand_over(&mut self) {
        self.own_handovers = self.own_handovers.wrapping_add(1);
    }

    /// A number that changes with every handover, and is never 0.
    pub(crate) fn own_handovers(&self) -> u64 {
        self.own_handovers.max(1)
    }

    /// Records the handover counter from a peer's reply.
    pub(crate) fn note_handovers(&mut self, node: NodeId, number: u64, now_ns: u64) {
        let known = self.handovers.get(&node).is_some_and(|known| known.number == number);
        if number != 0 && !known {
            self.handovers.insert(node, Handovers { number, since_ns: now_ns });
        }
    }

    /// Whether a peer may have handed over a hint or record after `at_ns`, judging by its handover counter.
    pub(crate) fn may_have_handed_over_after(&self, node: NodeId, at_ns: u64) -> bool {
        self.handovers.get(&node).is_none_or(|known| known.since_ns >= at_ns)
    }
}

/// The number of histogram buckets: four per power of two, up to 2^32 microseconds.
const BUCKETS: usize = 4 * 32;

/// A decaying histogram of latencies.
///
/// There are four buckets per power of two, so a percentile is accurate to about 20%. All counts are halved when their total reaches a
/// limit.
#[derive(Clone, Debug)]
pub(crate) struct Latency {
    counts: [u32; BUCKETS],
    total: u32,
    /// A moving average that gives the newest sample a weight of 1/8, like TCP's smoothed round-trip time.
    recent_ns: u64,
}

impl Default for Latency {
    fn default() -> Latency {
        Latency { counts: [0; BUCKETS], total: 0, recent_ns: 0 }
    }
}

impl Latency {
    /// Records the duration of a reply or a timeout.
    pub(crate) fn note(&mut self, took_ns: u64) {
        self.recent_ns = match self.total {
            0 => took_ns,
            _ => self.recent_ns - self.recent_ns / 8 + took_ns / 8,
        };
        if self.total == limits::LATENCY_MEMORY {
            self.counts.iter_mut().for_each(|count| *count /= 2);
            self.total = self.counts.iter().sum();
        }
        self.counts[bucket(took_ns / 1_000)] += 1;
        self.total += 1;
    }

    /// The 95th percentile in microseconds, rounded up to the end of its bucket. `None` until there are enough samples.
    pub(crate) fn p95_us(&self) -> Option<u64> {
        self.p95_us_of(limits::LATENCY_SAMPLES)
    }

    /// Like [`Latency::p95_us`], with `enough` as the minimum number of samples.
    pub(crate) fn p95_us_of(&self, enough: u32) -> Option<u64> {
        if self.total < enough {
            return None;
        }
        let slowest = self.total / 20;
        let mut slower = 0;
        for bucket in (0..BUCKETS).rev() {
            slower += self.counts[bucket];
            if slower > slowest {
                return Some(upper_us(bucket));
            }
        }
        None
    }
}

/// The bucket of a duration. Below 4 µs each value has its own. Above, the two bits after the leading bit select it.
fn bucket(us: u64) -> usize {
    let us = us.min(u64::from(u32::MAX));
    match us.checked_ilog2() {
        None | Some(0 | 1) => us as usize,
        Some(octave) => 4 * (octave as usize - 1) + ((us >> (octave - 2)) & 3) as usize,
    }
}

/// The upper bound of a bucket.
fn upper_us(bucket: usize) -> u64 {
    if bucket < 4 {
        return bucket as u64;
    }
    let octave = bucket / 4 + 1;
    ((5 + (bucket as u64 & 3)) << (octave - 2)) - 1
}

/// Scales a per-peer interval with the number of peers, so that the total rate stays bounded in a large cluster.
pub(crate) fn stretched_ms(every_ms: u64, peers: usize) -> u64 {
    let peers = (peers as u64).max(limits::PEERS_AT_FULL_RATE);
    every_ms.saturating_mul(peers) / limits::PEERS_AT_FULL_RATE
}

#[cfg(test)]
mod latency_tests {
    use super::{BUCKETS, Latency, bucket, upper_us};
    use crate::limits::{LATENCY_MEMORY, LATENCY_SAMPLES};

    #[test]
    fn every_time_has_a_bucket_that_tells_it_to_a_quarter() {
        let mut before = 0;
        for us in (0..100_000).chain((17..32).map(|octave| 1 << octave)).chain([u64::MAX]) {
            let place = bucket(us);
            assert!(place < BUCKETS && place >= before, "{us}");
            let us = us.min(u64::from(u32::MAX));
            assert!(upper_us(place) >= us && upper_us(place) <= us + us / 4, "{us}");
            before = place;
        }
    }

    #[test]
    fn the_p95_is_that_of_the_last_times_and_is_not_guessed_from_few() {
        let mut latency = Latency::default();
        for number in 1..LATENCY_SAMPLES {
            latency.note(u64::from(number) * 1_000);
            assert_eq!(latency.p95_us(), None);
        }
        for number in 0..2_000 {
            latency.note(if number % 10 == 0 { 9_000_000 } else { 100_000 });
        }
        assert!((9_000..11_250).contains(&latency.p95_us().unwrap()), "one of ten is slow");
        for _ in 0..20 * LATENCY_MEMORY {
            latency.note(100_000);
        }
        assert!((100..125).contains(&latency.p95_us().unwrap()), "the slow times have faded");
    }
}
