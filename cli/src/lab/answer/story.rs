//! Describes a violation, with the history of requests and replies for its key.

use kvorum_simulations::history::Outcome;
use kvorum_simulations::scenario::{Kind, Record, Scenario, Sighting};
use kvorum_simulations::violation::Property;
use serde::Serialize;

use crate::lab::answer::grids::Grid;
use crate::lab::answer::run::{moment, time};
use crate::terminal::output::units::plural;

/// How many of the key's last requests are shown.
const SHOWN: usize = 30;

#[derive(Debug, Clone, Serialize)]
pub(super) struct ViolationReport {
    pub(super) property: Property,
    at_us: u64,
    node: Option<String>,
    key: Option<u16>,
    pub(super) sentence: String,
    /// The key's history, if the violation concerns a key.
    pub(super) story: Option<Grid>,
    /// The end of the simulator's trace, or of the node's log.
    pub(super) last_events: Vec<String>,
}

impl ViolationReport {
    pub(super) fn of(scenario: &Scenario, record: &Record) -> Option<ViolationReport> {
        let violation = record.violation.as_ref()?;
        let (property, key, at_us) = (violation.property, violation.key, violation.at_ns / 1_000);
        let node = violation.node.map(|node| name(scenario, node));
        let mut place = format!("at {}", moment(at_us));
        place.extend(node.iter().map(|node| format!(" on {node}")));
        place.extend(key.map(|key| format!(", key k{key}")));
        let what = with_names(scenario, &violation.what);
        Some(ViolationReport {
            property,
            at_us,
            sentence: format!("{property:?} ({}) {place}: {what}", property.promise()),
            story: key.map(|key| story(scenario, record, (key, at_us))),
            last_events: record.last_events.iter().map(|line| with_names(scenario, line)).collect(),
            node,
            key,
        })
    }
}

fn name(scenario: &Scenario, node: u16) -> String {
    scenario.nodes.get(usize::from(node)).map_or_else(|| node.to_string(), |node| node.name.clone())
}

/// Replaces the simulator's node numbers, which start at 0, with names: `node 2` becomes `n3`.
fn with_names(scenario: &Scenario, text: &str) -> String {
    let mut parts = text.split("node ");
    let mut named = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let digits = part.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(part.len());
        match part[..digits].parse() {
            Ok(node) => named.extend([&name(scenario, node), &part[digits..]]),
            Err(_) => named.extend(["node ", part]),
        }
    }
    named
}

fn story(scenario: &Scenario, record: &Record, (key, until_us): (u16, u64)) -> Grid {
    let is_shown = |one: &&Sighting| one.key == key && one.begun_us <= until_us as i64;
    let sightings: Vec<&Sighting> = record.sightings.iter().filter(is_shown).collect();
    let earlier = sightings.len().saturating_sub(SHOWN);
    let row = |one: &&Sighting| {
        let is_timed = one.outcome != Outcome::Pending && one.begun_us >= 0;
        vec![
            u64::try_from(one.begun_us).map_or_else(|_| "before".to_owned(), moment),
            if one.is_write { format!("write {}", one.id) } else { "read".to_owned() },
            outcome(scenario, one),
            one.node.map(|node| name(scenario, node)).unwrap_or_default(),
            if is_timed { time(one.took_us) } else { String::new() },
        ]
    };
    let left_out = format!("Not shown: {} before these.", plural(earlier as u64, "request"));
    Grid {
        title: format!("History of k{key}"),
        columns: vec!["at", "request", "answer", "through", "took"],
        rows: sightings[earlier..].iter().map(row).collect(),
        is_of_words: true,
        notes: (earlier > 0).then_some(left_out).into_iter().collect(),
    }
}

fn outcome(scenario: &Scenario, sighting: &Sighting) -> String {
    let is_merged = matches!(scenario.workload.kind, Kind::Set | Kind::Counter);
    let shown: Vec<String> = sighting.shown.iter().map(|write| format!("write {write}")).collect();
    let stale = if sighting.is_stale { ", stale" } else { "" };
    match (sighting.outcome, sighting.is_write) {
        (Outcome::Pending, _) => "none yet".to_owned(),
        (Outcome::Ok, true) => "acknowledged".to_owned(),
        (Outcome::Ok, false) if is_merged => format!("answered{stale}"),
        (Outcome::Ok, false) if shown.is_empty() => format!("not found{stale}"),
        (Outcome::Ok, false) => format!("returned {}{stale}", shown.join(" and ")),
        (Outcome::Failed, true) => "failed, not applied".to_owned(),
        (Outcome::Indeterminate, true) => "failed, possibly applied".to_owned(),
        (_, false) => "failed".to_owned(),
    }
}
