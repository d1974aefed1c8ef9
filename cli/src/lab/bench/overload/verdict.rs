//! The four pass criteria of `kv bench overload`, and its report.
//!
//! A run that did not overload the nodes proves nothing, so it fails with a [`flaw`].
//!
//! The criteria are pure functions of the measurements, so that tests can violate each one.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;

use crate::lab::bench::dataset::Check;
use crate::lab::bench::overload::memory::NodeMemory;
use crate::lab::bench::recorder::{Second, median};
use crate::lab::bench::report::Header;
use crate::lab::bench::worker::Phase;
use crate::lab::bench::workload::Workload;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

/// Minimum goodput under overload, as a fraction of the peak.
const GOODPUT: f64 = 0.8;

/// Of the operations that did not succeed in time, at least this fraction must be rejected as overloaded instead of timing out.
const REJECTED: f64 = 0.9;

/// Maximum p99 latency of those rejections. Later ones are useless to a client.
const AT_ONCE_MS: f64 = 100.0;

/// Goodput above this multiple of the peak means that the peak was measured too low.
const BEYOND: f64 = 1.2;

/// In a real overload, at least this fraction of the load beyond the peak fails or is late.
const SURPLUS: f64 = 0.5;

/// The share of the load that the generator may fail to send.
const UNBEGUN: f64 = 0.01;

/// During the overload, a node must report its memory on average once in this many seconds.
const REPORTS_EVERY: u64 = 3;

/// Allowed memory growth per node: half the sum of its limits for large requests and unread replies.
const MORE_BYTES: u64 = 256 << 20;

/// Time allowed for recovery after the overload.
pub(crate) const BACK_WITHIN: Duration = Duration::from_secs(5);

/// Recovery requires this many consecutive good seconds, as defined by the constants below.
const IN_A_ROW: usize = 3;

/// A good second's p99 is at most `SLOWER` times the median p99 before the overload, or `SLOWER_MS` if that is more. On a busy machine, the
/// p99 of a steady load varies that much from second to second.
const SLOWER: f64 = 3.0;
const SLOWER_MS: f64 = 10.0;

/// In a good second, at least this fraction of the offered load succeeds in time.
const SERVED: f64 = 0.9;

/// A good second's failure rate may exceed the median before the overload by this much.
const FAILING: f64 = 0.001;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Measurements {
    /// Peak goodput, in operations a second.
    pub(crate) peak: f64,
    pub(crate) before: Phase,
    pub(crate) during: Phase,
    pub(crate) after: Phase,
    /// Each node's memory use, if known.
    pub(crate) memory: BTreeMap<String, Option<NodeMemory>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Criterion {
    pub(crate) name: &'static str,
    pub(crate) holds: bool,
    /// The measurement and its bound, as text.
    pub(crate) found: String,
}

/// Evaluates all criteria, in the order in which the report lists them.
pub(crate) fn verify(course: &Measurements) -> [Criterion; 4] {
    [refusals(&course.during), memory(course), goodput(course), recovery(course)]
}

/// Why the run is inconclusive, if it is.
pub(crate) fn flaw(course: &Measurements) -> Option<String> {
    let Measurements { peak, during, .. } = course;
    let (offered, unbegun) = (during.offered(), during.unbegun);
    if unbegun as f64 > offered as f64 * UNBEGUN {
        return Some(format!(
            "invalid: the generator never sent {} of the {} operations that were due; give it more --keys or a processor of \
             its own",
            units::count(unbegun),
            units::count(offered)
        ));
    }
    let good = during.good_per_second();
    let surplus = during.per_second(|second| second.failed + second.late);
    let due = SURPLUS * (during.load.rate.unwrap_or(0) as f64 - peak);
    if good <= peak * BEYOND && surplus >= due {
        return None;
    }
    Some(format!(
        "not overloaded: the run is inconclusive: goodput was {}/s with a peak of {}/s, and {}/s failed or were late",
        units::count(good as u64),
        units::count(*peak as u64),
        units::count(surplus as u64)
    ))
}

fn refusals(during: &Phase) -> Criterion {
    let refused = during.per_second(|second| second.refused);
    let lost = during.per_second(|second| second.failed + second.late);
    let share = if lost > 0.0 { refused / lost } else { 0.0 };
    let found = format!(
        "{}/s rejected as overloaded, p99 {:.0} ms (limit {AT_ONCE_MS}); that is {} of the failed or late operations (minimum {})",
        units::count(refused as u64),
        during.refused_p99_ms,
        units::percent(share),
        units::percent(REJECTED)
    );
    let holds = refused > 0.0 && share >= REJECTED && during.refused_p99_ms <= AT_ONCE_MS;
    Criterion { name: "overloaded", holds, found }
}

fn memory(course: &Measurements) -> Criterion {
    let seconds = course.during.seconds.len() as u64;
    let reported =
        |held: &NodeMemory| held.answers.is_none_or(|answers| answers * REPORTS_EVERY >= seconds);
    let more = |held: &NodeMemory| held.most.saturating_sub(held.before);
    let one = |(node, held): (&String, &Option<NodeMemory>)| match held {
        None => format!("{node} did not report its memory"),
        Some(held) if !reported(held) => {
            format!("{node} reported in only {} of {seconds} s", held.answers.unwrap_or(0))
        }
        Some(held) => {
            format!("{node} {} (before: {})", units::bytes(held.most), units::bytes(held.before))
        }
    };
    let all: Vec<String> = course.memory.iter().map(one).collect();
    let found = format!("{}; growth limit {}", all.join(", "), units::bytes(MORE_BYTES));
    let small = |held: &Option<NodeMemory>| {
        held.is_some_and(|held| reported(&held) && more(&held) <= MORE_BYTES)
    };
    let holds = !course.memory.is_empty() && course.memory.values().all(small);
    Criterion { name: "memory", holds, found }
}

fn goodput(course: &Measurements) -> Criterion {
    let good = course.during.good_per_second();
    let share = good / course.peak;
    let found = format!(
        "{}/s in time, {} of the peak of {}/s (minimum {})",
        units::count(good as u64),
        units::percent(share),
        units::count(course.peak as u64),
        units::percent(GOODPUT)
    );
    Criterion { name: "goodput", holds: share >= GOODPUT, found }
}

fn recovery(course: &Measurements) -> Criterion {
    let usual = Usual::of(course);
    let seconds = &course.after.seconds;
    let back = seconds.windows(IN_A_ROW).position(|row| row.iter().all(|s| usual.holds(s)));
    let within = BACK_WITHIN.as_secs() as usize;
    let found = match back {
        Some(back) => format!("recovered after {back} s, limit {within} s"),
        None => format!("not recovered within {} s", seconds.len()),
    };
    let bound = format!("p99 below {:.1} ms, good {:.0}/s", usual.p99_ms, usual.good);
    Criterion {
        name: "recovery",
        holds: back.is_some_and(|back| back <= within),
        found: format!("{found} ({bound})"),
    }
}

/// The bounds that a second must meet to count as recovered.
struct Usual {
    p99_ms: f64,
    lost: f64,
    good: f64,
}

impl Usual {
    fn of(course: &Measurements) -> Usual {
        let before =
            |of: fn(&Second) -> f64| median(course.before.seconds.iter().map(of).collect());
        Usual {
            p99_ms: (before(|second| second.p99_ms) * SLOWER).max(SLOWER_MS),
            lost: before(Second::lost) + FAILING,
            good: course.after.load.rate.unwrap_or(0) as f64 * SERVED,
        }
    }

    fn holds(&self, second: &Second) -> bool {
        second.good() > 0
            && second.good() as f64 >= self.good
            && second.p99_ms <= self.p99_ms
            && second.lost() <= self.lost
    }
}

/// The maximum number of table rows for the overload phase. `--json` lists every second.
const ROWS: usize = 30;

/// The `--json` document.
#[derive(Debug, Serialize)]
pub(crate) struct OverloadReport {
    #[serde(flatten)]
    pub(crate) header: Header,
    pub(crate) workload: Workload,
    /// The offered load as a multiple of the peak.
    pub(crate) factor: u32,
    /// The maximum latency of a good operation.
    pub(crate) deadline_seconds: f64,
    /// One per concurrency level. The best is `course.peak`.
    pub(crate) peaks: Vec<Phase>,
    pub(crate) course: Measurements,
    /// Why the run is inconclusive, if it is.
    pub(crate) flaw: Option<String>,
    pub(crate) criteria: [Criterion; 4],
    pub(crate) check: Check,
}

impl OverloadReport {
    /// Fails if keys are missing or have siblings, the run is inconclusive, or a criterion is not met.
    pub(crate) fn verify(&self) -> Outcome<()> {
        self.check.verify()?;
        if let Some(flaw) = &self.flaw {
            return Err(Failure::new(ExitCode::OverloadFailed, flaw.clone()));
        }
        let broken: Vec<&str> = self
            .criteria
            .iter()
            .filter(|criterion| !criterion.holds)
            .map(|criterion| criterion.name)
            .collect();
        if broken.is_empty() {
            return Ok(());
        }
        let message = format!("the cluster failed these overload criteria: {}", broken.join(", "));
        Err(Failure::new(ExitCode::OverloadFailed, message))
    }
}

pub(crate) fn print(report: &OverloadReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    let style = output.style();
    output.line(&format!(
        "{}: {} at {} times its peak",
        report.header.text(output),
        report.workload.name(),
        report.factor
    ))?;
    output.table(&over_time(report))?;
    let during = &report.course.during;
    for (kind, count) in &during.failures {
        output.line(&format!("{} failed: {kind}", units::count(*count)))?;
    }
    if during.unbegun > 0 {
        let behind = format!(
            "the generator fell behind: {} scheduled operations were never sent",
            units::count(during.unbegun)
        );
        output.line(&style.warn(&behind))?;
    }
    for Criterion { name, holds, found } in &report.criteria {
        let mark = if *holds { style.good("ok") } else { style.bad("FAILED") };
        output.line(&format!("{} {mark}: {found}", style.bold(name)))?;
    }
    let verdict = match &report.flaw {
        Some(flaw) => flaw,
        None if report.criteria.iter().all(|criterion| criterion.holds) => "passed",
        None => "failed",
    };
    output.line(&format!("verdict: {verdict}"))
}

fn over_time(report: &OverloadReport) -> Table {
    let mut table = Table::new(&[
        ("phase", Align::Left),
        ("second", Align::Right),
        ("offered/s", Align::Right),
        ("good/s", Align::Right),
        ("overloaded/s", Align::Right),
        ("late/s", Align::Right),
        ("failed/s", Align::Right),
        ("p50 ms", Align::Right),
        ("p99 ms", Align::Right),
    ]);
    let course = &report.course;
    let whole = |phase: &Phase| phase.seconds.len().max(1);
    for peak in &report.peaks {
        rows(&mut table, &format!("peak of {}", peak.load.in_flight), peak, whole(peak));
    }
    rows(&mut table, "before", &course.before, whole(&course.before));
    rows(&mut table, "overload", &course.during, whole(&course.during).div_ceil(ROWS));
    rows(&mut table, "after", &course.after, 1);
    table
}

/// Adds one row per `each` seconds.
fn rows(table: &mut Table, name: &str, phase: &Phase, each: usize) {
    for (number, seconds) in phase.seconds.chunks(each).enumerate() {
        let mean = |of: fn(&Second) -> u64| {
            let sum: u64 = seconds.iter().map(of).sum();
            units::count(sum / seconds.len() as u64)
        };
        let worst =
            |of: fn(&Second) -> f64| format!("{:.2}", seconds.iter().map(of).fold(0.0, f64::max));
        table.row(vec![
            name.to_owned(),
            (number * each).to_string(),
            phase.load.rate.map_or_else(String::new, units::count),
            mean(Second::good),
            mean(|second| second.refused),
            mean(|second| second.late),
            mean(|second| second.failed - second.refused),
            worst(|second| second.p50_ms),
            worst(|second| second.p99_ms),
        ]);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::{Measurements, flaw, verify};
    use crate::lab::bench::overload::memory::NodeMemory;
    use crate::lab::bench::recorder::Second;
    use crate::lab::bench::worker::{Load, Phase};

    fn phase(rate: u64, seconds: Vec<Second>) -> Phase {
        Phase {
            load: Load { rate: Some(rate), in_flight: 1, within: Duration::from_secs(1) },
            seconds,
            failures: BTreeMap::new(),
            refused_p99_ms: 5.0,
            write_gap_ms: 1.0,
            waits_ms: Vec::new(),
            p99_ms: 4.0,
            max_ms: 5.0,
            unbegun: 0,
            generator_cores: 0.0,
        }
    }

    fn usual() -> Second {
        Second { done: 400, p99_ms: 4.0, ..Second::default() }
    }

    fn good() -> Measurements {
        let over = Second { done: 850, refused: 1_100, failed: 1_150, late: 0, ..usual() };
        let slow = Second { p99_ms: 90.0, ..usual() };
        let held = NodeMemory { before: 1 << 28, most: 1 << 29, answers: Some(20) };
        Measurements {
            peak: 1_000.0,
            before: phase(400, vec![usual(); 10]),
            during: phase(2_000, vec![over; 30]),
            after: phase(400, [vec![slow; 2], vec![usual(); 8]].concat()),
            memory: BTreeMap::from([("n1".to_owned(), Some(held))]),
        }
    }

    fn holds(course: &Measurements) -> Vec<bool> {
        verify(course).iter().map(|criterion| criterion.holds).collect()
    }

    #[test]
    fn a_cluster_that_refuses_the_surplus_and_comes_back_passes() {
        assert_eq!(holds(&good()), [true; 4], "{:#?}", verify(&good()));
        assert_eq!(flaw(&good()), None);
    }

    #[test]
    fn a_load_that_the_nodes_can_serve_is_inconclusive() {
        let mut course = good();
        course.peak = 700.0;
        assert!(flaw(&course).is_some_and(|flaw| flaw.starts_with("not overloaded")), "1.21 peaks");
        course = good();
        let fewer = Second { done: 850, refused: 499, failed: 499, ..usual() };
        course.during.seconds = vec![fewer; 30];
        assert!(
            flaw(&course).is_some_and(|flaw| flaw.starts_with("not overloaded")),
            "who lost it?"
        );
        course.during.seconds.iter_mut().for_each(|second| second.late = 1);
        assert_eq!(flaw(&course), None, "what is late is lost, too");
    }

    #[test]
    fn a_generator_that_falls_behind_shows_nothing_about_the_nodes() {
        let mut course = good();
        course.during.unbegun = 600;
        assert_eq!(flaw(&course), None, "1 % of 60,000");
        course.during.unbegun = 601;
        assert!(flaw(&course).is_some_and(|flaw| flaw.starts_with("invalid")));
    }

    #[test]
    fn slow_rejections_fail() {
        let mut course = good();
        course.during.refused_p99_ms = 101.0;
        assert_eq!(holds(&course), [false, true, true, true]);
    }

    #[test]
    fn timeouts_do_not_count_as_rejections() {
        let mut course = good();
        course.during.seconds.iter_mut().for_each(|second| second.refused = 500);
        assert_eq!(holds(&course), [false, true, true, true]);
        course.during.seconds = vec![usual(); 30];
        assert!(!holds(&course)[0], "nothing was refused, so it was no overload");
    }

    #[test]
    fn one_growing_or_unknown_node_fails_the_memory_criterion() {
        let mut course = good();
        let grown = NodeMemory { before: 1 << 28, most: 1 << 30, answers: Some(20) };
        course.memory.insert("n2".to_owned(), Some(grown));
        assert_eq!(holds(&course), [true, false, true, true]);
        course.memory.insert("n2".to_owned(), None);
        assert_eq!(holds(&course), [true, false, true, true]);
        course.memory.clear();
        assert!(!holds(&course)[1]);
    }

    #[test]
    fn too_few_samples_fail_the_memory_criterion() {
        let mut course = good();
        for (answers, holds) in [(Some(10), true), (Some(9), false), (Some(0), false), (None, true)]
        {
            let held = NodeMemory { before: 1 << 28, most: 1 << 28, answers };
            course.memory.insert("n1".to_owned(), Some(held));
            assert_eq!(verify(&course)[1].holds, holds, "{answers:?}");
        }
    }

    #[test]
    fn late_successes_are_not_goodput() {
        let mut course = good();
        course.during.seconds.iter_mut().for_each(|second| second.late = 100);
        assert!(!holds(&course)[2]);
    }

    #[test]
    fn a_cluster_that_stays_slow_or_keeps_failing_has_not_come_back() {
        let slow = Second { p99_ms: 90.0, ..usual() };
        let failing = Second { failed: 10, ..usual() };
        let silent = Second::default();
        let fewer = Second { done: 350, ..usual() };
        for bad in [slow, failing, silent, fewer] {
            let mut course = good();
            course.after = phase(400, [vec![bad; 6], vec![usual(); 4]].concat());
            assert_eq!(holds(&course), [true, true, true, false], "{bad:?}");
            course.after = phase(400, vec![bad; 10]);
            assert!(!holds(&course)[3], "{bad:?}");
        }
    }

    #[test]
    fn one_bad_second_before_does_not_excuse_those_after() {
        let mut course = good();
        course.before.seconds[3] = Second { p99_ms: 900.0, failed: 200, ..usual() };
        let slow = Second { p99_ms: 12.1, ..usual() };
        course.after = phase(400, vec![slow; 10]);
        assert!(!holds(&course)[3], "3 times the median is 12 ms");
        let slower = Second { p99_ms: 11.9, ..usual() };
        course.after = phase(400, vec![slower; 10]);
        assert!(holds(&course)[3]);
    }
}
