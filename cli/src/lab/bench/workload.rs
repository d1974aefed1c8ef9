//! Workloads: the mix of operations, the key distribution and the value size.
//!
//! `ycsb-a` to `ycsb-f` are the core workloads of the Yahoo! Cloud Serving Benchmark (Cooper et al., SoCC 2010), with the same mixes and
//! distributions. A record's ten fields of 100 bytes are stored as one value.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use clap::ValueEnum;
use kvorum_protocol::{Context, Key};
use rand::RngExt;
use rand::distr::Distribution as Draw;
use rand::rngs::SmallRng;
use rand_distr::Zipf;
use serde::Serialize;

/// A workload by name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Workload {
    /// Overwrites
    Put,
    /// Reads
    Get,
    /// Half reads, half overwrites
    Mixed,
    /// Inserts of new keys
    NewKeys,
    /// Half reads, half overwrites, with a Zipfian key distribution
    YcsbA,
    /// 95 % reads, 5 % overwrites
    YcsbB,
    /// Reads with a Zipfian key distribution
    YcsbC,
    /// 95 % reads that favour recent keys, 5 % new keys
    YcsbD,
    /// 95 % scans of up to 100 keys with their values, 5 % new keys
    YcsbE,
    /// Half reads, half read-modify-writes
    YcsbF,
}

/// One kind of operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    /// Get a key.
    Read,
    /// Overwrite a key, using the context of its last reply.
    Update,
    /// Put a new key.
    Insert,
    /// List keys from a random starting key, and get their values.
    Scan,
    /// Read-modify-write: get a key, then overwrite it using the returned context.
    Modify,
}

impl Operation {
    /// Every operation, in the order of reports.
    pub(crate) const ALL: [Operation; 5] =
        [Operation::Read, Operation::Update, Operation::Insert, Operation::Scan, Operation::Modify];

    pub(crate) fn writes(self) -> bool {
        matches!(self, Operation::Update | Operation::Insert | Operation::Modify)
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Operation::Read => "get",
            Operation::Update => "put (overwrite)",
            Operation::Insert => "put (new key)",
            Operation::Scan => "scan",
            Operation::Modify => "get, then put",
        }
    }
}

/// Shares of operations, in percent, in the order of [`Operation::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mix([u8; 5]);

impl Mix {
    /// Whether the mix overwrites existing keys.
    pub(crate) fn overwrites(self) -> bool {
        self.0[1] + self.0[4] > 0
    }

    /// Draws the next operation.
    pub(crate) fn draw(self, random: &mut SmallRng) -> Operation {
        let mut left = random.random_range(0..100_u8);
        for (operation, share) in Operation::ALL.into_iter().zip(self.0) {
            if left < share {
                return operation;
            }
            left -= share;
        }
        unreachable!("shares add up to 100")
    }
}

impl Workload {
    pub(crate) fn mix(self) -> Mix {
        Mix(match self {
            Workload::Put => [0, 100, 0, 0, 0],
            Workload::Get | Workload::YcsbC => [100, 0, 0, 0, 0],
            Workload::Mixed | Workload::YcsbA => [50, 50, 0, 0, 0],
            Workload::NewKeys => [0, 0, 100, 0, 0],
            Workload::YcsbB => [95, 5, 0, 0, 0],
            Workload::YcsbD => [95, 0, 5, 0, 0],
            Workload::YcsbE => [0, 0, 5, 95, 0],
            Workload::YcsbF => [50, 0, 0, 0, 50],
        })
    }

    fn is_ycsb(self) -> bool {
        !matches!(self, Workload::Put | Workload::Get | Workload::Mixed | Workload::NewKeys)
    }

    /// The default key distribution.
    pub(crate) fn distribution(self) -> Distribution {
        match self {
            Workload::YcsbD => Distribution::Latest,
            workload if workload.is_ycsb() => Distribution::Zipfian,
            _ => Distribution::Uniform,
        }
    }

    /// The default value size.
    pub(crate) fn value_bytes(self) -> usize {
        if self.is_ycsb() { 1_000 } else { 256 }
    }

    /// Its name on the command line.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// The generator's knowledge of a key's context.
#[derive(Debug, Clone, Default)]
pub(crate) enum Known {
    /// The context is unknown, so the key must be read before it is written.
    #[default]
    Nothing,
    /// The last write was indeterminate, so the key must be read from all owners before it is written.
    Doubt,
    /// This context covers all the key's versions.
    Context(Context),
}

impl Known {
    /// Copies a reply's context. The original is a slice of a large buffer, which it would keep alive.
    pub(crate) fn of(context: Option<&Context>) -> Known {
        match context {
            Some(context) if !context.is_empty() => {
                Known::Context(Context::from_bytes(Bytes::copy_from_slice(context.as_ref())))
            }
            _ => Known::Nothing,
        }
    }
}

/// At most one in this many keys cools down at a time. Half of the keys may have a write in flight, and some must remain writable.
const COOLING_SHARE: usize = 4;

#[derive(Debug, Default)]
struct State {
    /// Indexed by key number. Empty if no workload overwrites keys.
    known: Vec<Known>,
    /// Keys that have a write in flight or are cooling down.
    busy: BTreeSet<u64>,
    /// Keys that cool down after an indeterminate write, ordered by the end of the cooldown.
    cooling: VecDeque<(Instant, u64)>,
    /// The number of keys allocated, including the initial ones.
    given: u64,
    /// New keys that are not acknowledged yet.
    pending: BTreeSet<u64>,
    /// New keys whose put failed, so they may or may not exist.
    doubtful: BTreeSet<u64>,
    redrawn: u64,
}

/// The keys of a run.
#[derive(Debug)]
pub(crate) struct Keys {
    /// The initial number of keys.
    loaded: u64,
    /// A random suffix that distinguishes this run's new keys from those of other runs.
    run: u32,
    state: Mutex<State>,
}

impl Keys {
    /// `count` keys that exist or will be loaded. Their contexts are kept if keys will be overwritten.
    pub(crate) fn new(count: u64, overwritten: bool) -> Keys {
        let known = if overwritten { vec![Known::Nothing; count as usize] } else { Vec::new() };
        let state = Mutex::new(State { known, given: count, ..State::default() });
        Keys { loaded: count, run: rand::random(), state }
    }

    /// Key names sort in the order of their numbers.
    pub(crate) fn name(&self, number: u64) -> String {
        if number < self.loaded {
            format!("bench/{number:012}")
        } else {
            format!("bench/{number:012}-{:08x}", self.run)
        }
    }

    pub(crate) fn key(&self, number: u64) -> Key {
        Key::new(self.name(number).into_bytes()).expect("the name is short and not empty")
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A key to read.
    pub(crate) fn draw(&self, distribution: Distribution, random: &mut SmallRng) -> u64 {
        let readable = self.state().readable();
        distribution.draw(readable.max(1), random)
    }

    /// Reserves a key for an overwrite, until [`Keys::written`] or [`Keys::cooldown`] releases it. If no key is free, which can happen
    /// while two phases overlap, the oldest cooldown ends early.
    pub(crate) fn take(
        &self,
        distribution: Distribution,
        random: &mut SmallRng,
        now: Instant,
    ) -> (u64, Known) {
        let mut state = self.state();
        state.wake(now);
        if state.busy.len() == state.known.len() {
            let (_, key) = state.cooling.pop_front().expect("there are no more writers than keys");
            return (key, std::mem::take(&mut state.known[key as usize]));
        }
        let overwritable = state.known.len() as u64;
        loop {
            let key = distribution.draw(overwritable, random);
            if state.busy.insert(key) {
                return (key, std::mem::take(&mut state.known[key as usize]));
            }
            state.redrawn += 1;
        }
    }

    /// Releases a reserved key and stores its context, if known.
    pub(crate) fn written(&self, key: u64, known: Known) {
        let mut state = self.state();
        state.busy.remove(&key);
        state.known[key as usize] = known;
    }

    /// Blocks writes to a key until `until`, because an indeterminate write may still be in flight. If too many keys are blocked, the
    /// oldest is released early, at the risk of a sibling.
    pub(crate) fn cooldown(&self, key: u64, until: Instant) {
        let mut state = self.state();
        state.known[key as usize] = Known::Doubt;
        state.cooling.push_back((until, key));
        if state.cooling.len() > state.known.len() / COOLING_SHARE
            && let Some((_, early)) = state.cooling.pop_front()
        {
            state.busy.remove(&early);
        }
    }

    /// Stores the context from a key's initial write.
    pub(crate) fn loaded(&self, key: u64, known: Known) {
        if let Some(place) = self.state().known.get_mut(key as usize) {
            *place = known;
        }
    }

    /// Allocates the number of a new key.
    pub(crate) fn insert(&self) -> u64 {
        let mut state = self.state();
        let key = state.given;
        state.given += 1;
        state.pending.insert(key);
        key
    }

    /// Records the result of a new key's put. `is_certain` means that the put was acknowledged.
    pub(crate) fn inserted(&self, key: u64, is_certain: bool) {
        let mut state = self.state();
        state.pending.remove(&key);
        if !is_certain {
            state.doubtful.insert(key);
        }
    }

    /// How often a key had to be redrawn because the chosen one had a write in flight or was cooling down.
    pub(crate) fn redrawn(&self) -> u64 {
        self.state().redrawn
    }

    /// The number of keys allocated.
    pub(crate) fn given(&self) -> u64 {
        self.state().given
    }

    /// Whether the key must exist: its first put is not pending and has not failed.
    pub(crate) fn is_certain(&self, key: u64) -> bool {
        let state = self.state();
        !state.doubtful.contains(&key) && !state.pending.contains(&key)
    }
}

impl State {
    /// Releases the keys whose cooldown is over.
    fn wake(&mut self, now: Instant) {
        while let Some((until, key)) = self.cooling.front().copied()
            && until <= now
        {
            self.cooling.pop_front();
            self.busy.remove(&key);
        }
    }

    /// The lowest key number whose first put has not finished. Reads use only the keys below it.
    fn readable(&self) -> u64 {
        self.pending.first().copied().unwrap_or(self.given)
    }
}

/// The exponent of YCSB's Zipfian distribution.
const EXPONENT: f64 = 0.99;

/// How keys are drawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Distribution {
    /// All keys are equally likely
    Uniform,
    /// A few hot keys get most requests
    Zipfian,
    /// The newest keys get most requests
    Latest,
}

impl Distribution {
    /// Draws a key number below `keys`. Newer keys have higher numbers.
    pub(crate) fn draw(self, keys: u64, random: &mut SmallRng) -> u64 {
        assert!(keys > 0, "there is at least one key");
        match self {
            Distribution::Uniform => random.random_range(0..keys),
            Distribution::Zipfian => scattered(rank(keys, random), keys),
            Distribution::Latest => keys - 1 - rank(keys, random),
        }
    }
}

/// Draws a zero-based Zipfian rank; lower ranks are more likely.
fn rank(keys: u64, random: &mut SmallRng) -> u64 {
    let zipf = Zipf::new(keys as f64, EXPONENT).expect("there are keys, and the exponent is fixed");
    (zipf.sample(random) as u64).clamp(1, keys) - 1
}

/// A prime above every possible number of keys.
const PRIME: u64 = 2_654_435_761;

/// Spreads neighbouring ranks over the keys. The multiplier shares no factor with `keys`, so every rank gets its own key.
fn scattered(rank: u64, keys: u64) -> u64 {
    (u128::from(rank) * u128::from(PRIME) % u128::from(keys)) as u64
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::time::{Duration, Instant};

    use clap::ValueEnum;
    use rand::SeedableRng;
    use rand::rngs::SmallRng;

    use super::{Distribution, Keys, Known, Mix, Operation, Workload, scattered};

    #[test]
    fn the_shares_of_every_workload_add_up() {
        for workload in Workload::value_variants() {
            let Mix(shares) = workload.mix();
            assert_eq!(shares.iter().map(|share| u32::from(*share)).sum::<u32>(), 100);
        }
    }

    #[test]
    fn operations_are_drawn_by_their_shares() {
        let mut random = SmallRng::seed_from_u64(7);
        let draws = 100_000;
        let mix = Workload::YcsbB.mix();
        let updates =
            (0..draws).filter(|_| mix.draw(&mut random) == Operation::Update).count() as f64;
        let share = updates / f64::from(draws);
        assert!((0.045..0.055).contains(&share), "{share}");
    }

    #[test]
    fn a_key_is_written_by_one_at_a_time_and_keeps_its_context() {
        let keys = Keys::new(8, true);
        let mut random = SmallRng::seed_from_u64(3);
        let now = Instant::now();
        let taken: Vec<u64> =
            (0..8).map(|_| keys.take(Distribution::Zipfian, &mut random, now).0).collect();
        assert_eq!(taken.iter().collect::<BTreeSet<_>>().len(), 8, "{taken:?}");
        assert!(keys.redrawn() > 0);
        let context = kvorum_protocol::Context::from_bytes(vec![5]);
        keys.written(taken[2], Known::of(Some(&context)));
        let (key, known) = keys.take(Distribution::Uniform, &mut random, now);
        assert_eq!(key, taken[2]);
        assert!(matches!(known, Known::Context(held) if held == context));
    }

    #[test]
    fn an_indeterminate_write_blocks_its_key_until_the_cooldown_ends() {
        let keys = Keys::new(8, true);
        let mut random = SmallRng::seed_from_u64(3);
        let now = Instant::now();
        let after = |ms| now + Duration::from_millis(ms);
        let mut take = |at| keys.take(Distribution::Uniform, &mut random, at);
        let first = take(now).0;
        keys.cooldown(first, after(10));
        let others: BTreeSet<u64> = (0..7).map(|_| take(after(9)).0).collect();
        assert!(!others.contains(&first), "{others:?}");
        let (key, known) = take(after(10));
        assert_eq!(key, first);
        assert!(matches!(known, Known::Doubt));
        for key in 0..3 {
            keys.cooldown(key, after(20));
        }
        let (key, known) = take(after(11));
        assert_eq!(key, 0, "the first of too many");
        assert!(matches!(known, Known::Doubt));
    }

    #[test]
    fn a_writer_gets_a_key_when_all_others_are_reserved_or_cooling_down() {
        let (sender, taken) = std::sync::mpsc::sync_channel(1);
        std::thread::spawn(move || {
            let (keys, now) = (Keys::new(8, true), Instant::now());
            let mut random = SmallRng::seed_from_u64(3);
            let mut take = || keys.take(Distribution::Uniform, &mut random, now);
            (0..8).for_each(|_| drop(take()));
            keys.cooldown(5, now + Duration::from_secs(1));
            sender.send(take())
        });
        assert!(matches!(taken.recv_timeout(Duration::from_secs(20)), Ok((5, Known::Doubt))));
    }

    #[test]
    fn a_new_key_is_read_only_when_it_and_all_before_it_were_acknowledged() {
        let keys = Keys::new(1, false);
        let mut random = SmallRng::seed_from_u64(3);
        let (second, third) = (keys.insert(), keys.insert());
        keys.inserted(third, true);
        for _ in 0..100 {
            assert_eq!(keys.draw(Distribution::Latest, &mut random), 0);
        }
        keys.inserted(second, false);
        let seen: BTreeSet<u64> =
            (0..100).map(|_| keys.draw(Distribution::Uniform, &mut random)).collect();
        assert_eq!(seen, BTreeSet::from([0, 1, 2]));
        assert!(keys.is_certain(third) && !keys.is_certain(second));
    }

    const DRAWS: u64 = 200_000;

    /// How often each key was drawn, most often first.
    fn counts(distribution: Distribution, keys: u64) -> Vec<(u64, u64)> {
        let mut random = SmallRng::seed_from_u64(1);
        let mut counts = BTreeMap::new();
        for _ in 0..DRAWS {
            *counts.entry(distribution.draw(keys, &mut random)).or_insert(0) += 1;
        }
        let mut counts: Vec<(u64, u64)> = counts.into_iter().collect();
        counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        assert!(counts.iter().all(|(key, _)| *key < keys));
        counts
    }

    #[test]
    fn uniform_draws_every_key_about_as_often() {
        let counts = counts(Distribution::Uniform, 100);
        assert_eq!(counts.len(), 100);
        assert!(counts[0].1 < DRAWS / 100 * 6 / 5, "{:?}", counts[0]);
    }

    #[test]
    fn zipfian_draws_the_first_rank_as_often_as_its_law_says() {
        let keys = 1_000;
        let norm: f64 = (1..=keys).map(|rank| f64::from(rank as u32).powf(-0.99)).sum();
        let counts = counts(Distribution::Zipfian, keys);
        let share = counts[0].1 as f64 / DRAWS as f64 * norm;
        assert!((0.95..1.15).contains(&share), "{share}");
        let neighbours = counts[0].0.abs_diff(counts[1].0);
        assert!(neighbours > 1, "hot keys are not neighbours: {counts:?}");
    }

    #[test]
    fn every_key_has_a_rank() {
        for keys in [1, 2, 8, 1_000, 65_537] {
            let scattered: BTreeSet<u64> = (0..keys).map(|rank| scattered(rank, keys)).collect();
            assert_eq!(scattered.len() as u64, keys);
        }
    }

    #[test]
    fn latest_draws_the_youngest_key_most_often() {
        let counts = counts(Distribution::Latest, 1_000);
        assert_eq!((counts[0].0, counts[1].0), (999, 998));
    }
}
