//! The input of a report: a scenario, and the record of one run of it.

use std::time::Duration;

use kvorum_simulations::run::{RunError, watch};
use kvorum_simulations::scenario::{Change, Figures, Record, Scenario, Script, StepAction};
use serde::Serialize;

use crate::terminal::output::units;

#[derive(Debug, Clone)]
pub(crate) struct Named {
    /// The name shown in reports.
    pub(crate) name: String,
    /// The built-in name or the file name, quoted for a shell.
    pub(crate) argument: String,
    pub(crate) scenario: Scenario,
}

/// Where a scenario ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    Simulator,
    Processes,
}

#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(crate) script: Script,
    pub(crate) record: Record,
    pub(crate) figures: Figures,
}

impl Run {
    pub(crate) fn of(scenario: &Scenario, script: Script, record: Record) -> Run {
        Run { figures: Figures::of(scenario, &script, &record), script, record }
    }

    /// Runs a scenario in the simulator.
    pub(crate) fn simulated(
        scenario: &Scenario,
        seed: u64,
        planted: Option<&str>,
    ) -> Result<Run, RunError> {
        let script = Script::of(scenario, seed);
        let record = watch(scenario.plan(&script), planted)?;
        Ok(Run::of(scenario, script, record))
    }
}

/// An incident on the timeline.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Span {
    pub(super) words: String,
    pub(super) at_us: u64,
    pub(super) until_us: u64,
}

/// The incidents that began before the run ended. A layout change lasts until the first poll that finds none in progress.
pub(super) fn spans(run: &Run) -> Vec<Span> {
    let looks = &run.record.looks;
    let ended_us = run.record.violation.as_ref().map_or(u64::MAX, |it| it.at_ns / 1_000);
    let spans = run.script.incidents.iter().filter(|it| it.at_us <= ended_us).map(|incident| {
        let rest = looks.iter().find(|look| look.at_us > incident.at_us && !look.is_changing);
        let until_us = match incident.step_action {
            StepAction::Change(_) => {
                rest.or(looks.last()).map_or(0, |look| look.at_us).max(incident.at_us)
            }
            _ => incident.until_us,
        };
        let is_left_out = run.record.left_out.iter().any(|(at_us, _)| *at_us == incident.at_us);
        let loses = matches!(
            incident.step_action,
            StepAction::Wipe | StepAction::Change(Change { lost: true, .. })
        );
        let remark = if is_left_out && loses { " (partly skipped)" } else { "" };
        Span { words: format!("{}{remark}", incident.words), at_us: incident.at_us, until_us }
    });
    spans.collect()
}

/// Formats a duration.
pub(crate) fn time(us: u64) -> String {
    units::duration(Duration::from_micros(us))
}

/// Formats a time since the start of the run.
pub(super) fn moment(us: u64) -> String {
    format!("{} s", (us as f64 / 1e3).round() / 1e3)
}
