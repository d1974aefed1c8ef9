//! What this node knows of its peers: which can be reached, how quickly they answer, which are asked last, and the budgets for asking more
//! nodes than a request needs.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use crate::engine::cluster::breaker::Breaker;
use crate::engine::kernel::stats::PeerStats;
use crate::engine::random_number;
use crate::limits;

/// What a peer was asked. Times are kept apart, because only one of them includes a quorum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Asking {
    /// What it holds.
    Fetch,
    /// To coordinate a read.
    Read,
}

/// A budget for asking more nodes than needed: a share of the requests that could do so.
#[derive(Clone, Copy, Debug, Default)]
struct Budget {
    /// In hundredths.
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

/// A peer's count of handovers, and since when it has been that.
#[derive(Clone, Copy, Debug)]
struct Handovers {
    number: u64,
    since_ns: u64,
}

/// See the module's page.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    up: BTreeSet<NodeId>,
    /// Only of members: a peer that is not asked does not answer.
    latencies: BTreeMap<(NodeId, Asking), Latency>,
    /// Only of members that a request was passed on to and that failed once.
    breakers: BTreeMap<NodeId, Breaker>,
    /// For the jitter of breakers.
    seed: u64,
    hedges: Budget,
    stand_ins: Budget,
    /// Of peers that have not answered: when they were asked first and last since they said anything.
    owing: BTreeMap<NodeId, (u64, u64)>,
    /// How many deliveries a peer takes at once, as it said.
    credits: BTreeMap<NodeId, u32>,
    /// The last stamp that a peer gave. Only of members that a request was passed on to.
    stamps: BTreeMap<NodeId, u64>,
    /// When a peer last acknowledged a write. Only of members: others are sent nothing.
    acknowledged: BTreeMap<NodeId, u64>,
    /// Only of members that were asked for hints.
    handovers: BTreeMap<NodeId, Handovers>,
    /// This node's own count of handovers. It begins at random, so that it differs from run to run.
    own_handovers: u64,
}

impl Peers {
    /// None is up. `seed` should differ from node to node: breakers are kept open for different times by it.
    pub(crate) fn new(seed: u64) -> Peers {
        Peers {
            up: BTreeSet::new(),
            latencies: BTreeMap::new(),
            breakers: BTreeMap::new(),
            seed,
            hedges: Budget::default(),
            stand_ins: Budget::default(),
            owing: BTreeMap::new(),
            credits: BTreeMap::new(),
            stamps: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            handovers: BTreeMap::new(),
            own_handovers: random_number(seed, "handovers"),
        }
    }

    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.up.contains(&node)
    }

    /// The peers that can be reached, ascending.
    pub(crate) fn all_up(&self) -> Vec<NodeId> {
        self.up.iter().copied().collect()
    }

    pub(crate) fn rise(&mut self, node: NodeId) {
        self.up.insert(node);
        self.owing.remove(&node);
        self.breakers.entry(node).and_modify(Breaker::reconnect);
    }

    pub(crate) fn fall(&mut self, node: NodeId) {
        self.up.remove(&node);
        self.credits.remove(&node);
    }

    /// A peer is sent a question.
    pub(crate) fn question(&mut self, node: NodeId, now_ns: u64) {
        let (first_ns, last_ns) = self.owing.entry(node).or_insert((now_ns, now_ns));
        if now_ns.saturating_sub(*last_ns) >= limits::SILENCE_MEMORY_MS * NS_PER_MS {
            *first_ns = now_ns;
        }
        *last_ns = now_ns;
    }

    /// A peer gave a stamp for what is passed on to it.
    pub(crate) fn take_stamp(&mut self, node: NodeId, stamp: u64) {
        self.stamps.insert(node, stamp);
    }

    /// The last stamp that a peer gave; 0 for none.
    pub(crate) fn stamp(&self, node: NodeId) -> u64 {
        self.stamps.get(&node).copied().unwrap_or(0)
    }

    /// A peer said something, whatever it was.
    pub(crate) fn hear(&mut self, node: NodeId) {
        self.owing.remove(&node);
    }

    /// Whether a peer was asked something and has said nothing since, for much longer than it usually takes. A peer that was killed or
    /// cut off is silent long before it is declared down, and need not be waited for. After a while without a question it is asked again,
    /// because only an answer ends its silence.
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
    pub(crate) fn speaks(&self, node: NodeId, now_ns: u64) -> bool {
        self.is_up(node) && !self.is_silent(node, now_ns)
    }

    /// A peer said how many deliveries it takes at once.
    pub(crate) fn grant(&mut self, node: NodeId, credit: u32) {
        self.credits.insert(node, credit);
    }

    /// How many deliveries a peer takes at once: one until it has said more.
    pub(crate) fn credit(&self, node: NodeId) -> usize {
        self.credits
            .get(&node)
            .map_or(1, |credit| (*credit).clamp(1, limits::DELIVERY_CREDIT) as usize)
    }

    /// Notes how long a peer took, or was waited for in vain. Without the latter a slow peer would look quick.
    pub(crate) fn note(&mut self, node: NodeId, asking: Asking, took_ns: u64) {
        self.latencies.entry((node, asking)).or_default().note(took_ns);
    }

    /// A peer's 95th percentile in microseconds, once it has answered often enough.
    pub(crate) fn p95_us(&self, node: NodeId, asking: Asking) -> Option<u64> {
        self.latencies.get(&(node, asking))?.p95_us()
    }

    /// What is known of a peer, for those who look at the engine from outside.
    pub(crate) fn stats(&self, node: NodeId) -> PeerStats {
        let breaker = self.breakers.get(&node);
        PeerStats {
            p95_us: self.p95_us(node, Asking::Fetch),
            breaker_open: breaker.is_some_and(|breaker| !breaker.is_closed()),
            breaker_opened: breaker.map_or(0, Breaker::opened),
            clock_off_ms: 0,
            uncompared: false,
        }
    }

    /// Whether a request may be passed on to a peer in its turn, and not only when nobody else is left.
    pub(crate) fn lets_pass(&self, node: NodeId, now_ns: u64) -> bool {
        self.breakers.get(&node).is_none_or(|breaker| breaker.lets_pass(now_ns))
    }

    /// A request is passed on to a peer.
    pub(crate) fn ask(&mut self, node: NodeId, now_ns: u64, deadline_ns: u64) {
        self.breakers.entry(node).and_modify(|breaker| breaker.ask(now_ns, deadline_ns));
    }

    /// A peer served what was passed on to it.
    pub(crate) fn serve(&mut self, node: NodeId) {
        self.breakers.entry(node).and_modify(Breaker::serve);
    }

    /// A peer did not serve what was passed on to it at `asked_ns`.
    pub(crate) fn fail(&mut self, node: NodeId, asked_ns: u64, now_ns: u64) {
        let random = random_number(self.seed.wrapping_add(now_ns), "breaker");
        self.breakers.entry(node).or_default().fail(asked_ns, now_ns, random);
    }

    /// A read was passed on, which earns a share of a hedge.
    pub(crate) fn earn_hedge(&mut self) {
        self.hedges.earn(limits::HEDGE_PERCENT, limits::HEDGES_SAVED);
    }

    /// Whether one more node may be asked what another is asked already. If so, it is paid for.
    pub(crate) fn spend_hedge(&mut self) -> bool {
        self.hedges.spend()
    }

    /// A write was replicated, which earns a share of a fallback for a slow owner.
    pub(crate) fn earn_stand_in(&mut self) {
        self.stand_ins.earn(limits::SLOW_OWNER_PERCENT, limits::SLOW_OWNERS_SAVED);
    }

    /// Whether a fallback may be called in for a slow owner. If so, it is paid for.
    pub(crate) fn spend_stand_in(&mut self) -> bool {
        self.stand_ins.spend()
    }

    /// A peer acknowledged a write.
    pub(crate) fn acknowledge(&mut self, node: NodeId, now_ns: u64) {
        self.acknowledged.insert(node, now_ns);
    }

    /// Whether a peer has acknowledged any write after this moment.
    pub(crate) fn has_acknowledged_after(&self, node: NodeId, at_ns: u64) -> bool {
        self.acknowledged.get(&node).is_some_and(|last_ns| *last_ns > at_ns)
    }

    /// This node has handed a hint over.
    pub(crate) fn hand_over(&mut self) {
        self.own_handovers = self.own_handovers.wrapping_add(1);
    }

    /// A number that changes with every handover, and is never 0.
    pub(crate) fn own_handovers(&self) -> u64 {
        self.own_handovers.max(1)
    }

    /// A peer told its number of handovers.
    pub(crate) fn note_handovers(&mut self, node: NodeId, number: u64, now_ns: u64) {
        let known = self.handovers.get(&node).is_some_and(|known| known.number == number);
        if number != 0 && !known {
            self.handovers.insert(node, Handovers { number, since_ns: now_ns });
        }
    }

    /// Whether a peer may have handed over anything after this moment, as far as its answers tell.
    pub(crate) fn may_have_handed_over_after(&self, node: NodeId, at_ns: u64) -> bool {
        self.handovers.get(&node).is_none_or(|known| known.since_ns >= at_ns)
    }
}

/// Buckets of the histogram: four to each doubling, up to 2^32 microseconds.
const BUCKETS: usize = 4 * 32;

/// The times that one peer took for one kind of question, as a histogram that forgets.
///
/// There are four buckets to each doubling of microseconds, so that a percentile is known to a fifth. When enough has been counted, all counts are
/// halved.
#[derive(Clone, Debug)]
pub(crate) struct Latency {
    counts: [u32; BUCKETS],
    total: u32,
}

impl Default for Latency {
    fn default() -> Latency {
        Latency { counts: [0; BUCKETS], total: 0 }
    }
}

impl Latency {
    /// Notes one answer's time, or how long was waited in vain.
    pub(crate) fn note(&mut self, took_ns: u64) {
        if self.total == limits::LATENCY_MEMORY {
            self.counts.iter_mut().for_each(|count| *count /= 2);
            self.total = self.counts.iter().sum();
        }
        self.counts[bucket(took_ns / 1_000)] += 1;
        self.total += 1;
    }

    /// The time within which 95 of 100 answers came, in microseconds, rounded up by a fifth at most; none until enough have
    /// been counted.
    pub(crate) fn p95_us(&self) -> Option<u64> {
        self.p95_us_of(limits::LATENCY_SAMPLES)
    }

    /// The same; so many are enough.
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

/// The bucket of a time: below four microseconds one for each, above by the two bits behind the leading one.
fn bucket(us: u64) -> usize {
    let us = us.min(u64::from(u32::MAX));
    match us.checked_ilog2() {
        None | Some(0 | 1) => us as usize,
        Some(octave) => 4 * (octave as usize - 1) + ((us >> (octave - 2)) & 3) as usize,
    }
}

/// The longest time in a bucket.
fn upper_us(bucket: usize) -> u64 {
    if bucket < 4 {
        return bucket as u64;
    }
    let octave = bucket / 4 + 1;
    ((5 + (bucket as u64 & 3)) << (octave - 2)) - 1
}

/// The interval of something that is done with each of so many peers.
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
