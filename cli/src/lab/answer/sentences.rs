//! Describes the results of a scenario run in sentences.

use std::collections::BTreeMap;

use kvorum_simulations::scenario::{Expect, Figures, Incident, Kind, Scenario, StepAction, Work};

use crate::lab::answer::run::{Run, Span, moment, time};
use crate::state::machines::label;
use crate::terminal::output::units::{bytes, count, percent, plural};

/// The maximum number of incidents listed in the timeline.
const LISTED: usize = 12;

pub(super) fn setting(scenario: &Scenario) -> String {
    let Scenario { n, r, w, workload, .. } = scenario;
    let mut zones: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in scenario.nodes.iter().filter(|node| !node.door) {
        node.zone.iter().for_each(|zone| zones.entry(zone).or_default().push(&node.name));
    }
    let zones: Vec<String> =
        zones.iter().map(|(zone, nodes)| format!("{}: {}", label(zone), nodes.join(" "))).collect();
    let zones = if zones.is_empty() { String::new() } else { format!(" ({})", zones.join(", ")) };
    let (keys, size) = (u64::from(workload.keys), bytes(workload.value_bytes.into()));
    let keys = match workload.kind {
        Kind::Register | Kind::Large | Kind::Consensus => {
            format!("{} of {size}", plural(keys, "value"))
        }
        Kind::Set => plural(keys, "set"),
        Kind::Counter => plural(keys, "counter"),
    };
    format!(
        "{}{zones}; n = {n}, r = {r}, w = {w}{}; {} a second for {}, {} % of them reads, on {keys}.",
        plural(scenario.founders() as u64, "node"),
        if scenario.strict { ", strict" } else { "" },
        plural(workload.rate.into(), "request"),
        moment(scenario.time_us),
        workload.read_percent,
    )
}

pub(super) fn timeline(spans: &[Span]) -> Vec<String> {
    let format = |Span { words, at_us, until_us }: &Span| {
        format!("{} to {}: {words}", moment(*at_us), moment(*until_us))
    };
    let more = spans.len().checked_sub(LISTED + 1).map(|more| format!("and {} more", more + 1));
    spans.iter().take(LISTED).map(format).chain(more).collect()
}

/// Formats a count with its percentage, or as "none".
fn some(part: u64, whole: u64) -> String {
    match part {
        0 => "none".to_owned(),
        _ if part * 1_000 < whole => count(part),
        _ => format!("{} ({})", count(part), percent(part as f64 / whole as f64)),
    }
}

fn copies(copies: u8) -> String {
    format!("{copies} {}", if copies == 1 { "copy" } else { "copies" })
}

pub(super) fn clients(scenario: &Scenario, figures: &Figures) -> Vec<String> {
    let Figures { requests, reads, refused, unknown, late, stale, with_siblings, .. } = *figures;
    let failed = format!(
        "Of {}, {} failed.",
        plural(requests, "request"),
        some(refused + unknown, requests)
    );
    let mut lines = vec![match (refused, unknown) {
        (0, 0) => failed,
        (_, 0) => format!("{failed} None of those was applied."),
        _ => {
            format!("{failed} Of those, {} may still have been applied.", plural(unknown, "write"))
        }
    }];
    if refused + unknown < requests {
        lines.push(format!(
            "Median latency was {} and p99 was {}; {} took longer than {}.",
            time(figures.p50_us),
            time(figures.p99_us),
            some(late, requests),
            time(scenario.workload.late_us),
        ));
    }
    if figures.writes > 0 {
        lines.push(format!(
            "The longest time for which a key could not be written was {}.",
            time(figures.gap_us)
        ));
    }
    if reads > 0 {
        let (stale, reads) = (some(stale, reads), plural(reads, "answered read"));
        lines.push(format!("Of {reads}, {stale} missed a previously acknowledged write."));
    }
    if with_siblings > 0 {
        let reads = plural(with_siblings, "read");
        lines.push(format!(
            "{reads} showed siblings: concurrent values, which the application has to merge."
        ));
    }
    lines
}

pub(super) fn cluster(scenario: &Scenario, run: &Run) -> Vec<String> {
    let figures = &run.figures;
    let mut lines = vec![match figures.copies {
        fewest if fewest >= scenario.n => {
            format!("Every key had {} throughout.", copies(scenario.n))
        }
        fewest => format!(
            "Redundancy fell from {} to {} on running nodes, for {} in total.",
            scenario.n,
            copies(fewest),
            time(figures.copies_for_us)
        ),
    }];
    if figures.most_behind > 0.0 {
        let behind = percent(figures.most_behind);
        lines.push(format!(
            "At worst {behind} of the keys had an owner that lacked their latest write."
        ));
    }
    if figures.most_hints > 0 {
        let keys = plural(figures.most_hints, "key");
        lines.push(format!("Fallbacks held hints for up to {keys} at a time."));
    }
    lines.push(work(scenario, figures.work));
    lines.extend(figures.changing_us.map(|us| format!("Layout changes took {}.", time(us))));
    if figures.lost > 0 {
        let keys = plural(figures.lost, "key");
        lines.push(format!(
            "{keys} lost an acknowledged write: the scenario destroyed every disk that had it."
        ));
    }
    let last = run.script.incidents.iter().max_by_key(|incident| incident.until_us);
    let since = match last {
        Some(last) if matches!(last.step_action, StepAction::Change(_)) => {
            format!("`{}` was requested", last.words)
        }
        Some(_) => "the last step ended".to_owned(),
        None => "the run began".to_owned(),
    };
    lines.push(match figures.complete_us {
        _ if run.record.violation.is_some() => "The run ended at the violation.".to_owned(),
        None => "The cluster did not fully recover before the run ended.".to_owned(),
        Some(0) => format!("The cluster was complete when {since}: nothing was left to repair."),
        Some(us) => format!(
            "The cluster was complete {} after {since}: nothing was left to repair.",
            time(us)
        ),
    });
    lines
}

fn work(scenario: &Scenario, work: Work) -> String {
    let kinds = [
        (work.hints_delivered, "by hinted handoff"),
        (work.read_repairs, "by read repair"),
        (work.exchanged, "by anti-entropy"),
        (work.rebuilt, "to rebuild wiped nodes"),
        (work.copied, "streamed to new owners"),
    ];
    let kinds = kinds.iter().filter(|(records, _)| *records > 0);
    let kinds: Vec<String> =
        kinds.map(|(records, how)| format!("{} {how}", count(*records))).collect();
    let sent = format!("Traffic between nodes totalled {}.", bytes(work.peer_bytes));
    let size = match scenario.workload.kind {
        Kind::Register | Kind::Consensus => {
            format!(
                " with {} of values",
                bytes(work.records() * u64::from(scenario.workload.value_bytes))
            )
        }
        _ => String::new(),
    };
    match work.records() {
        0 => format!("No record had to be repaired or moved. {sent}"),
        records => {
            format!("Nodes moved {}{size}: {}. {sent}", plural(records, "record"), kinds.join(", "))
        }
    }
}

/// The scenario's expectations that the run missed.
pub(super) fn unmet(scenario: &Scenario, run: &Run) -> Vec<String> {
    let Expect { failed, late, stale, lost, gap_us, copies: fewest, complete_us } = scenario.expect;
    let figures = &run.figures;
    let over = |name: &str, is: u64, most: Option<u64>, format: fn(u64) -> String| {
        let most = most.filter(|most| is > *most)?;
        Some(format!("{name} is {}, and at most {} is expected", format(is), format(most)))
    };
    let left_out = run.record.left_out.iter().map(|(at_us, node)| {
        let (name, at) = (&scenario.nodes[usize::from(*node)].name, moment(*at_us));
        let replaces = |it: &Incident| it.step_action == StepAction::ReplaceDisks && it.nodes.contains(node);
        if run.script.incidents.iter().any(|it| replaces(it) && it.until_us <= *at_us) {
            return format!("the disk of {name} was not replaced: the cluster was still not healthy at {at}");
        }
        format!(
            "the loss of {name} at {at} was skipped: in a scenario with layout changes or large values, the simulator cannot check the loss of a last copy or of a majority; use `kv chaos run`",
        )
    });
    let unmet = [
        over("`failed`", figures.refused + figures.unknown, failed, count),
        over("`late`", figures.late, late, count),
        over("`stale`", figures.stale, stale, count),
        over("`lost`", figures.lost, Some(lost), count),
        over("`gap`", figures.gap_us, gap_us, time),
        fewest.filter(|fewest| figures.copies < *fewest).map(|fewest| {
            format!("`copies` is {}, and at least {fewest} is expected", figures.copies)
        }),
        match figures.complete_us {
            Some(us) => over("`complete`", us, complete_us, time),
            None if run.record.violation.is_some() => None,
            None => Some("the cluster did not fully recover".to_owned()),
        },
    ];
    let refusal = run
        .record
        .refusal
        .iter()
        .map(|error| format!("too many nodes were destroyed for a change: {error}"));
    left_out.chain(refusal).chain(unmet.into_iter().flatten()).collect()
}
