//! A swarm: one seed after another, on as many threads as the caller has.
//!
//! This crate starts no thread and reads no clock. The caller creates a [`Swarm`], calls [`Swarm::work`] on each of
//! its threads with a closure that says whether time is left, and then [`Swarm::report`]. Every run depends on its
//! seed alone, so it does not matter which thread plays it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::Serialize;

use crate::applied::{FaultCount, FaultCounts};
use crate::checkers::p22_determinism;
use crate::plan::Plan;
use crate::reached::{Rare, Reached, Visits};
use crate::run::{RunError, RunOptions, RunReport, Source, plan_of, play, run};
use crate::violation::{Property, Violation};

/// One in this many seeds is played twice to compare the traces.
const TWIN_EVERY: u64 = 100;

/// The options of a swarm.
#[derive(Clone, Debug, Default)]
pub struct SwarmOptions {
    /// The first seed.
    pub start_seed: u64,
    /// How many seeds; no limit if `None`.
    pub seeds: Option<u64>,
    /// The planted bug to enable in every run, by name.
    pub planted: Option<String>,
    /// Whether to continue after a violation.
    pub keep_going: bool,
}

/// The progress of a swarm.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SwarmProgress {
    /// Seeds played.
    pub seeds: u64,
    /// The total events of all seeds.
    pub events: u64,
    /// Seeds that violated something.
    pub violations: u64,
}

/// What a swarm found.
#[derive(Clone, Debug, Serialize)]
pub struct SwarmReport {
    /// The first seed.
    pub start_seed: u64,
    /// Seeds played.
    pub seeds: u64,
    /// The total events of all seeds.
    pub events: u64,
    /// Events per second over all threads; 0 if no elapsed time was given.
    pub events_per_s: u64,
    /// Runs that were played twice to compare their traces.
    pub twins: u64,
    /// The seeds that violated something, ascending.
    pub violations: Vec<(u64, Violation)>,
    /// The report of the lowest violating seed, replayed to get a readable trace.
    pub first: Option<Box<RunReport>>,
    /// Differences between replicas that were explained correctly during faults.
    pub explained: u64,
    /// Tombstones that tombstone GC rounds removed from owners.
    #[serde(rename = "reclaimed")]
    pub collected: u64,
    /// The rare states that were reached.
    pub reached: Vec<Visits>,
    /// The rare states that no seed reached, by name.
    pub never_reached: Vec<String>,
    /// The unreached states that this many seeds should have reached. Each is a defect of the simulator.
    pub missed: Vec<String>,
    /// For each kind of fault and each merge rule, how many seeds scheduled and applied it.
    pub faults: Vec<FaultCount>,
}

impl SwarmReport {
    /// Runs in which a deleted value came back.
    pub fn resurrections(&self) -> u64 {
        let is_one = |violation: &Violation| violation.property == Property::P8;
        self.violations.iter().filter(|(_, violation)| is_one(violation)).count() as u64
    }
}

/// A swarm under way, shared by the threads that work on it.
#[derive(Debug)]
pub struct Swarm {
    options: SwarmOptions,
    next: AtomicU64,
    stopped: AtomicBool,
    found: Mutex<Totals>,
}

#[derive(Debug, Default)]
struct Totals {
    progress: SwarmProgress,
    twins: u64,
    explained: u64,
    collected: u64,
    reached: Reached,
    faults: FaultCounts,
    violations: Vec<(u64, Violation)>,
}

impl Swarm {
    /// Creates a swarm. Fails if the planted bug does not exist.
    pub fn new(options: SwarmOptions) -> Result<Self, RunError> {
        plan_of(&Source::Seed(options.start_seed), options.planted.as_deref())?;
        Ok(Self {
            options,
            next: AtomicU64::new(0),
            stopped: AtomicBool::new(false),
            found: Mutex::default(),
        })
    }

    fn found(&self) -> MutexGuard<'_, Totals> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Plays seeds until `may_run` returns false, the seeds are used up, or a violation ends the swarm.
    pub fn work(&self, mut may_run: impl FnMut(SwarmProgress) -> bool) -> Result<(), RunError> {
        while !self.stopped.load(Ordering::Relaxed) && may_run(self.progress()) {
            let number = self.next.fetch_add(1, Ordering::Relaxed);
            if self.options.seeds.is_some_and(|seeds| number >= seeds) {
                break;
            }
            let seed = self.options.start_seed.wrapping_add(number);
            let plan = plan_of(&Source::Seed(seed), self.options.planted.as_deref())?;
            self.play_one(seed, &plan)?;
        }
        Ok(())
    }

    fn play_one(&self, seed: u64, plan: &Plan) -> Result<(), RunError> {
        let mut verdict = play(plan, false)?;
        let is_twin = seed.is_multiple_of(TWIN_EVERY);
        if is_twin
            && let Err(violation) =
                p22_determinism::check(verdict.trace_hash, play(plan, false)?.trace_hash)
        {
            verdict.violation = Some(violation);
        }
        let mut found = self.found();
        found.progress.seeds += 1;
        found.progress.events += verdict.events * if is_twin { 2 } else { 1 };
        found.twins += u64::from(is_twin);
        found.explained += verdict.explained;
        found.collected += verdict.collected_ms.len() as u64;
        found.reached.add(&verdict.reached);
        found.faults.add(plan, &verdict.reached);
        if let Some(violation) = verdict.violation {
            found.progress.violations += 1;
            found.violations.push((seed, violation));
            if !self.options.keep_going {
                self.stopped.store(true, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// The progress so far.
    pub fn progress(&self) -> SwarmProgress {
        self.found().progress
    }

    /// The results so far, given the swarm's real running time. Replays the lowest violating seed to get a readable trace.
    pub fn report(&self, elapsed_ms: u64) -> Result<SwarmReport, RunError> {
        let found = self.found();
        let mut violations = found.violations.clone();
        violations.sort_by_key(|(seed, _)| *seed);
        let first = match violations.first() {
            Some((seed, violation)) => {
                let planted = self.options.planted.clone();
                let mut report =
                    run(&RunOptions { source: Source::Seed(*seed), planted, trace: false })?;
                // A single replay cannot show a violation of determinism.
                report.violation.get_or_insert_with(|| violation.clone());
                report.class.get_or_insert(violation.property.class());
                Some(Box::new(report))
            }
            None => None,
        };
        Ok(SwarmReport {
            start_seed: self.options.start_seed,
            seeds: found.progress.seeds,
            events: found.progress.events,
            events_per_s: (found.progress.events * 1_000).checked_div(elapsed_ms).unwrap_or(0),
            twins: found.twins,
            explained: found.explained,
            collected: found.collected,
            violations,
            first,
            reached: found.reached.visits(),
            never_reached: names(found.reached.never()),
            missed: names(found.reached.missed(found.progress.seeds)),
            faults: found.faults.list(),
        })
    }
}

fn names(states: Vec<Rare>) -> Vec<String> {
    states.into_iter().map(Rare::name).collect()
}

/// Plays a swarm on the calling thread.
pub fn swarm(
    options: SwarmOptions,
    may_run: impl FnMut(SwarmProgress) -> bool,
) -> Result<SwarmReport, RunError> {
    let swarm = Swarm::new(options)?;
    swarm.work(may_run)?;
    swarm.report(0)
}
