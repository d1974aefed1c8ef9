//! The results of a run. They depend only on its record, so they mean the same in the simulator and on real processes.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{Look, Record, Scenario, Script, Sighting, StepAction, Work};
use crate::history::Outcome;
use crate::limits::{LOOK_EVERY_US, MOMENTS};

/// The results of a run, excluding the initial loading of the keys.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Figures {
    /// Requests that ended.
    pub requests: u64,
    /// The writes among them.
    pub writes: u64,
    /// The reads that were answered.
    pub reads: u64,
    /// Failed reads, and writes that were definitely not applied.
    pub refused: u64,
    /// Writes whose outcome is not known.
    pub unknown: u64,
    /// Successful requests that exceeded the workload's `late` threshold.
    pub late: u64,
    /// Reads that lacked a write which was acknowledged before they began.
    pub stale: u64,
    /// Reads that showed siblings.
    pub with_siblings: u64,
    /// The median time of the requests that succeeded.
    pub p50_us: u64,
    /// Their 99th percentile.
    pub p99_us: u64,
    /// The longest time for which any key accepted no write: the latency of one write, or a series of failed writes.
    pub gap_us: u64,
    /// The fewest copies of a key on running nodes.
    pub copies: u8,
    /// How long the copy count stayed at that minimum.
    pub copies_for_us: u64,
    /// The largest share of keys that some owner lacked.
    pub most_behind: f64,
    /// The peak number of hinted keys.
    pub most_hints: u64,
    /// The time from the end of the last incident, or the request of the last change, until the cluster had fully recovered. `None` if it
    /// never did, or if a property was violated.
    pub complete_us: Option<u64>,
    /// The total duration of layout changes; `None` if there were none.
    pub changing_us: Option<u64>,
    /// Keys that lost an acknowledged write to destroyed disks.
    pub lost: u64,
    /// The nodes' background work.
    pub work: Work,
}

/// Statistics of the requests in one short interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Moment {
    /// The middle of the interval.
    pub at_us: u64,
    /// The median latency, including failed requests.
    pub p50_us: u64,
    /// The maximum latency.
    pub longest_us: u64,
    /// The share that succeeded.
    pub done: f64,
    /// The share that succeeded and was not late.
    pub in_time: f64,
}

fn measured(record: &Record) -> impl Iterator<Item = &Sighting> + Clone {
    record.sightings.iter().filter(|one| one.begun_us >= 0 && one.outcome != Outcome::Pending)
}

fn percentile(sorted: &[u64], percent: usize) -> u64 {
    sorted.get(sorted.len() * percent / 100).or(sorted.last()).copied().unwrap_or(0)
}

impl Figures {
    /// The results of a run of this script.
    pub fn of(scenario: &Scenario, script: &Script, record: &Record) -> Self {
        let count = |is_one: &dyn Fn(&Sighting) -> bool| {
            measured(record).filter(|sighting| is_one(sighting)).count() as u64
        };
        let done = measured(record).filter(|sighting| sighting.outcome == Outcome::Ok);
        let mut times: Vec<u64> = done.map(|sighting| sighting.took_us).collect();
        times.sort_unstable();
        let looks = &record.looks;
        let lasted = |is_so: &dyn Fn(&Look) -> bool| -> u64 {
            let spans = looks.windows(2).filter(|pair| is_so(&pair[0]));
            spans.map(|pair| pair[1].at_us - pair[0].at_us).sum()
        };
        let copies = looks.iter().map(|look| look.copies).min().unwrap_or(scenario.n);
        let last_us = script.incidents.iter().map(|incident| incident.until_us).max().unwrap_or(0);
        let complete = looks.iter().rev().take_while(|look| look.is_complete).last();
        let complete = complete.filter(|_| record.violation.is_none());
        let changes =
            script.incidents.iter().any(|it| matches!(it.step_action, StepAction::Change(_)));
        let has_failed = |one: &Sighting| one.outcome != Outcome::Ok;
        let is_unknown = |one: &Sighting| one.is_write && one.outcome == Outcome::Indeterminate;
        Self {
            requests: count(&|_| true),
            writes: count(&|one| one.is_write),
            reads: count(&|one| !one.is_write && !has_failed(one)),
            refused: count(&|one| has_failed(one) && !is_unknown(one)),
            unknown: count(&is_unknown),
            late: count(&|one| !has_failed(one) && one.took_us > scenario.workload.late_us),
            stale: count(&|one| one.is_stale),
            with_siblings: count(&|one| one.shown.len() > 1),
            p50_us: percentile(&times, 50),
            p99_us: percentile(&times, 99),
            gap_us: longest_gap(record),
            copies,
            copies_for_us: lasted(&|look| look.copies == copies),
            most_behind: looks.iter().map(|look| look.behind).fold(0.0, f64::max),
            most_hints: looks.iter().map(|look| look.hints).max().unwrap_or(0),
            complete_us: complete.map(|look| look.at_us.saturating_sub(last_us)),
            changing_us: changes.then(|| lasted(&|look| look.is_changing)),
            lost: record.lost,
            work: record.work,
        }
    }
}

fn longest_gap(record: &Record) -> u64 {
    let mut failing_since: BTreeMap<u16, i64> = BTreeMap::new();
    let gaps = measured(record).filter(|sighting| sighting.is_write).map(|write| {
        if write.outcome == Outcome::Ok {
            failing_since.remove(&write.key);
            return write.took_us;
        }
        let since_us = *failing_since.entry(write.key).or_insert(write.begun_us);
        write.begun_us.abs_diff(since_us) + write.took_us
    });
    gaps.max().unwrap_or(0)
}

/// The requests of a run over time.
pub fn moments(scenario: &Scenario, record: &Record) -> Vec<Moment> {
    let width_us = LOOK_EVERY_US.max(scenario.time_us / MOMENTS);
    let mut spans: BTreeMap<u64, Vec<&Sighting>> = BTreeMap::new();
    for sighting in measured(record) {
        spans.entry(sighting.begun_us.unsigned_abs() / width_us).or_default().push(sighting);
    }
    let moment = |(number, mut all): (u64, Vec<&Sighting>)| {
        all.sort_by_key(|sighting| sighting.took_us);
        let share = |within_us: u64| {
            let done = all.iter().filter(|it| it.outcome == Outcome::Ok && it.took_us <= within_us);
            done.count() as f64 / all.len() as f64
        };
        Moment {
            at_us: number * width_us + width_us / 2,
            p50_us: all[all.len() / 2].took_us,
            longest_us: all[all.len() - 1].took_us,
            done: share(u64::MAX),
            in_time: share(scenario.workload.late_us),
        }
    };
    spans.into_iter().map(moment).collect()
}
