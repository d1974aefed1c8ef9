//! How often a read is stale, and for how long: probabilistically bounded staleness (Bailis and others, VLDB 2012).
//!
//! Their model draws four delays for each replica: the write, its acknowledgement, the read, and its response. A read is stale if it
//! arrives before the write at each of the first r replicas to respond. This model adds four properties of Kvorum:
//!
//! - Both coordinators are owners, and reach their own replica without delay. The first owner coordinates the write; any owner, the read.
//! - A write is visible at a replica when it arrives, and is acknowledged after a sync.
//! - Other owners respond with digests. A mismatch takes another round trip, during which stale owners may complete the quorum.
//! - Messages between two nodes stay in order: nothing from the write's coordinator overtakes the write.
//!
//! [`Question::simulated`] measures the same quantity with the real engine. Neither method injects faults.

use serde::Serialize;

use crate::history::Outcome;
use crate::limits;
use crate::plan::{
    Action, ContextChoice, Operation, OperationKind, Plan, PlanEvent, Probe, Timing, Topology,
};
use crate::run::{RunError, watch};
use crate::scenario::{Record, parse_time};
use crate::streams::{Purpose, Stream};
use crate::world::CLIENT_DELAY_NS;

/// The number of keys that the writes cycle through.
const KEYS: u16 = 32;

/// One-way delays between nodes: half of each measured round trip. Sorted and not empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Latencies(Vec<u64>);

/// Why a list of round-trip times cannot be parsed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum LatencyError {
    /// A line is not a duration, or the duration is too long.
    #[error(
        "line {0}: write one round trip of up to 2 s on each line, such as 0.4 (milliseconds) or 400us"
    )]
    Line(usize),
    /// The list is empty.
    #[error("it contains no round-trip times")]
    Empty,
}

impl Latencies {
    /// Parses `ping` output, or one round-trip time per line, in milliseconds or with a unit. `#` begins a comment.
    ///
    /// # Errors
    /// [`LatencyError`] names the line.
    pub fn parse(text: &str) -> Result<Self, LatencyError> {
        let is_of_ping = text.contains("time=");
        let mut delays_us = Vec::new();
        for (line, number) in text.lines().zip(1..) {
            let time = match is_of_ping {
                true => line.split_once("time=").map_or("", |(_, time)| time),
                false => line,
            };
            let time = time.split(['#', '(']).next().unwrap_or_default().trim();
            // In some locales ping prints a decimal comma.
            let time = &if is_of_ping { time.replace(',', ".") } else { time.to_owned() };
            if !time.is_empty() {
                let us = parse_time(time).or_else(|_| parse_time(&format!("{time}ms"))).ok();
                let us = us.filter(|us| *us <= limits::MAX_ROUND_TRIP_US);
                delays_us.push(us.ok_or(LatencyError::Line(number))? / 2);
            }
        }
        delays_us.sort_unstable();
        (!delays_us.is_empty()).then_some(Self(delays_us)).ok_or(LatencyError::Empty)
    }

    /// The number of samples.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// A percentile of the one-way delay, in microseconds.
    pub fn percentile_us(&self, percent: usize) -> u64 {
        self.0[(self.0.len() * percent).div_ceil(100).clamp(1, self.0.len()) - 1]
    }
}

/// The quorums and latencies for which staleness is estimated.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Question<'a> {
    /// The replication factor, from 1 to 5.
    pub n: u8,
    /// Answers that a read waits for, from 1 to n.
    pub r: u8,
    /// Durable copies that a write waits for, from 1 to n.
    pub w: u8,
    /// The mean time of a sync, in microseconds.
    #[serde(skip)]
    pub disk_us: u64,
    /// The measured network delays.
    #[serde(skip)]
    pub latencies: &'a Latencies,
}

impl Question<'_> {
    /// The modelled share of stale reads among those that begin `after_us` after the write is acknowledged.
    pub fn modelled(&self, after_us: u64) -> f64 {
        let mut stream = Stream::new(0, Purpose::Staleness, 0);
        let stale = (0..limits::MODEL_TRIALS).filter(|_| self.is_stale(&mut stream, after_us));
        stale.count() as f64 / f64::from(limits::MODEL_TRIALS)
    }

    /// How long after the acknowledgement the modelled fraction of stale reads falls to `share`.
    pub fn fresh_after_us(&self, share: f64) -> u64 {
        let (mut low, mut high) = (0, self.latencies.percentile_us(100));
        while high - low > high / 100 {
            let middle = low.midpoint(high);
            (low, high) =
                if self.modelled(middle) > share { (middle + 1, high) } else { (low, middle) };
        }
        high
    }

    /// One trial. Times are nanoseconds from when the write reaches owner 0.
    fn is_stale(&self, stream: &mut Stream, after_us: u64) -> bool {
        let way = |stream: &mut Stream| stream.pick(&self.latencies.0) * 1_000;
        let owners = 0..usize::from(self.n);
        let mut has_it = [0; 5];
        let mut durable = [u64::MAX; 5];
        for owner in owners.clone() {
            let (there, back) = if owner == 0 { (0, 0) } else { (way(stream), way(stream)) };
            has_it[owner] = there;
            durable[owner] = there + stream.exponential(5_000, self.disk_us * 1_000) + back;
        }
        durable.sort_unstable();
        let (least_ns, mean_ns) = CLIENT_DELAY_NS;
        let by_clients = [(); 2].map(|()| stream.exponential(least_ns, mean_ns));
        let asked =
            durable[usize::from(self.w) - 1] + by_clients[0] + after_us * 1_000 + by_clients[1];
        let reader = stream.below(self.n.into()) as usize;
        if has_it[reader] <= asked {
            return false;
        }
        let mut stale = [u64::MAX; 5];
        let mut first_fresh = u64::MAX;
        for owner in owners.filter(|owner| *owner != reader) {
            let there = asked + way(stream);
            let back = (there + way(stream)).max(if owner == 0 { has_it[reader] } else { 0 });
            match has_it[owner] <= there {
                true => first_fresh = first_fresh.min(back + way(stream) + way(stream)),
                false => stale[owner] = back,
            }
        }
        stale[reader] = asked;
        stale.sort_unstable();
        stale[usize::from(self.r) - 1] < first_fresh
    }

    /// The same share as [`Question::modelled`], measured over `reads` reads with the real engine.
    ///
    /// # Errors
    /// The plan is invalid, or its run violates a property.
    pub fn simulated(&self, after_us: u64, reads: u32) -> Result<f64, RunError> {
        let (mut stale, mut done) = (0, 0);
        for run in 0..reads.div_ceil(limits::PROBES_PER_RUN) {
            let writes = (reads - run * limits::PROBES_PER_RUN).min(limits::PROBES_PER_RUN);
            let Record { sightings, violation, .. } =
                watch(self.plan(after_us << 20 | u64::from(run), after_us, writes), None)?;
            violation.map_or(Ok(()), |violation| Err(RunError::Violated(violation)))?;
            let is_counted = |id| id > 2 * u32::from(KEYS);
            for read in sightings.iter().filter(|one| !one.is_write && is_counted(one.id)) {
                (stale, done) = (
                    stale + u32::from(read.is_stale),
                    done + u32::from(read.outcome == Outcome::Ok),
                );
            }
        }
        Ok(f64::from(stale) / f64::from(done.max(1)))
    }

    /// A plan whose writes are far enough apart to find the cluster idle. The first write of each key replaces nothing and is not counted.
    fn plan(&self, seed: u64, after_us: u64, writes: u32) -> Plan {
        let apart_us =
            after_us + 10 * self.latencies.percentile_us(100) + 30 * self.disk_us + 20_000;
        let write = |number: u32| {
            let (key, replaces) = ((number % u32::from(KEYS)) as u16, ContextChoice::Latest);
            let action = Action::Operation(Operation {
                id: 2 * number + 1,
                client: 0,
                node: 0,
                kind: OperationKind::Put { key, replaces, size: 16, ttl_ms: None },
                quorum: self.w,
                strict: false,
                timeout_us: limits::PROBE_TIMEOUT_US,
                retries: 0,
            });
            PlanEvent { at_us: u64::from(number + 1) * apart_us, action }
        };
        let events: Vec<PlanEvent> = (0..writes + u32::from(KEYS)).map(write).collect();
        let topology = Topology {
            nodes: self.n.into(),
            replicas: self.n,
            partitions: 4,
            keys: KEYS,
            clients: 1,
        };
        let probe = Some(Probe { after_us, r: self.r, delays_us: self.latencies.0.clone() });
        let timing = Timing { probe, ..Timing::default() };
        let heal_at_us = (events.len() as u64 + 1) * apart_us;
        Plan { heal_at_us, events, ..Plan::lifelike(seed, topology, (0, self.disk_us), timing) }
    }
}
