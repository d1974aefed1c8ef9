//! The report of a simulated or real scenario run, as text, JSON or HTML.
//!
//! - `sentences` describes the results, and `caveats` their limitations.
//! - `story` describes a violation and the history of its key. `grids` builds the comparison tables.

mod caveats;
mod grids;
mod sentences;
mod story;

use std::fs::{self, OpenOptions};
use std::path::Path;
use std::time::Duration;

use kvorum_simulations::run::{RunError, watch};
use kvorum_simulations::scenario::{
    Change, Deed, Expect, Figures, Look, Moment, Record, Scenario, Script, moments,
};
use kvorum_simulations::violation::Property;
use serde::Serialize;
use serde_json::json;

use crate::terminal::encoding::inert;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{is_standard, write_text};
use crate::terminal::output::{Align, Output, Table, units};
use grids::{Agreement, Grid};
use story::Broken;

/// The version of the JSON document. Increase it when a field changes its meaning, not when one is added.
const FORMAT: u32 = 1;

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

    /// The summary that is kept when many seeds run.
    pub(crate) fn variation(&self, scenario: &Scenario) -> Variation {
        Variation {
            seed: self.script.seed,
            violated: self.record.violation.as_ref().map(|violation| violation.property),
            unmet: sentences::unmet(scenario, self),
            figures: self.figures.clone(),
            excess: self.excess(scenario.expect),
        }
    }

    /// The largest amount by which a result exceeds its expected bound, in thousandths of that bound.
    fn excess(&self, expect: Expect) -> u64 {
        let figures = &self.figures;
        let bounded = [
            (figures.refused + figures.unknown, expect.failed),
            (figures.late, expect.late),
            (figures.stale, expect.stale),
            (figures.lost, Some(expect.lost)),
            (figures.gap_us, expect.gap_us),
            (figures.complete_us.unwrap_or(0), expect.complete_us),
        ];
        let excess =
            |(is, most): (u64, Option<u64>)| Some(is.checked_sub(most?)? * 1_000 / most?.max(1));
        bounded.into_iter().filter_map(excess).max().unwrap_or(0)
    }
}

/// The result of one seed among many.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Variation {
    pub(crate) seed: u64,
    violated: Option<Property>,
    unmet: Vec<String>,
    figures: Figures,
    #[serde(skip)]
    excess: u64,
}

impl Variation {
    /// Orders runs so that the one most worth investigating is the greatest.
    pub(crate) fn badness(&self) -> impl Ord + use<> {
        let Figures { refused, unknown, gap_us, .. } = self.figures;
        (self.violated.is_some(), !self.unmet.is_empty(), self.excess, refused + unknown, gap_us)
    }
}

/// An incident on the timeline.
#[derive(Debug, Clone, Serialize)]
struct Span {
    words: String,
    at_us: u64,
    until_us: u64,
}

/// The report of one scenario.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Answer {
    name: String,
    stage: Stage,
    seed: u64,
    scenario: Scenario,
    /// The cluster and the workload, in a sentence.
    setting: String,
    incidents: Vec<Span>,
    pub(crate) figures: Figures,
    clients: Vec<String>,
    cluster: Vec<String>,
    pub(crate) caveats: Vec<String>,
    violation: Option<Broken>,
    /// The expectations that the run missed.
    pub(crate) unmet: Vec<String>,
    /// The command that repeats the run.
    pub(crate) replay: String,
    /// The result of each seed, with `--seeds`.
    variations: Vec<Variation>,
    /// For real processes: the comparison with a simulation of the same script.
    simulated: Vec<Agreement>,
    /// `variations` and `simulated` as tables.
    grids: Vec<Grid>,
    moments: Vec<Moment>,
    looks: Vec<Look>,
}

/// Formats a duration.
pub(crate) fn time(us: u64) -> String {
    units::duration(Duration::from_micros(us))
}

/// Formats a time since the start of the run.
fn moment(us: u64) -> String {
    format!("{} s", (us as f64 / 1e3).round() / 1e3)
}

impl Answer {
    pub(crate) fn of(named: &Named, stage: Stage, run: &Run) -> Answer {
        let (scenario, seed) = (&named.scenario, run.script.seed);
        let verb = if stage == Stage::Simulator { "sim" } else { "chaos" };
        Answer {
            name: named.name.clone(),
            stage,
            seed,
            scenario: scenario.clone(),
            setting: sentences::setting(scenario),
            incidents: spans(run),
            figures: run.figures.clone(),
            clients: sentences::clients(scenario, &run.figures),
            cluster: sentences::cluster(scenario, run),
            caveats: caveats::of(scenario, stage, &run.script),
            violation: Broken::of(scenario, &run.record),
            unmet: sentences::unmet(scenario, run),
            replay: format!("kv {verb} run {} --seed {seed}", named.argument),
            variations: Vec::new(),
            simulated: Vec::new(),
            grids: Vec::new(),
            moments: moments(scenario, &run.record),
            looks: run.record.looks.clone(),
        }
    }

    /// Adds the results of all seeds, of which this run is the worst.
    pub(crate) fn among(mut self, variations: Vec<Variation>) -> Answer {
        self.grids.push(grids::spread(&variations, self.seed));
        Answer { variations, ..self }
    }

    /// Adds the comparison with a simulation, unless either run left out part of the script.
    pub(crate) fn beside(mut self, Run { record, figures: simulated, .. }: &Run) -> Answer {
        if self.violation.is_some() || !record.left_out.is_empty() {
            return self;
        }
        self.simulated = grids::agreements(simulated, &self.figures);
        self.grids.push(grids::side_by_side(&self.simulated, [simulated, &self.figures]));
        self
    }

    /// Adds the planted bug, if any, to the replay command.
    pub(crate) fn planted(mut self, bug: Option<&str>) -> Answer {
        self.replay.extend(bug.map(|bug| format!(" --planted {bug}")));
        self
    }

    fn code(&self) -> ExitCode {
        match &self.violation {
            Some(broken) => broken.property.class().into(),
            None if self.unmet.is_empty() => ExitCode::Success,
            None => ExitCode::ExpectationUnmet,
        }
    }

    /// Prints the report as text. Does nothing with `--json`.
    pub(crate) fn say(&self, output: Output) -> Outcome<()> {
        if output.is_json() {
            return Ok(());
        }
        let style = output.style();
        let stage = if self.stage == Stage::Simulator { "simulated" } else { "real processes" };
        let mut lines = vec![format!("{}  {stage}, seed {}", style.bold(&self.name), self.seed)];
        lines.extend(
            [&self.scenario.about, &self.setting]
                .into_iter()
                .filter(|it| !it.is_empty())
                .map(|it| inert(it).into_owned()),
        );
        let parts = [
            ("What happened", &sentences::happenings(&self.incidents)),
            ("What clients saw", &self.clients),
            ("What the cluster did", &self.cluster),
            ("Limitations", &self.caveats),
        ];
        for (title, sentences) in parts.into_iter().filter(|(_, it)| !it.is_empty()) {
            lines.extend([String::new(), style.bold(title)]);
            lines.extend(sentences.iter().map(|sentence| format!("  {sentence}")));
        }
        for grid in self.grids.iter().chain(self.violation.iter().flat_map(|it| &it.story)) {
            lines.extend([String::new(), style.bold(&grid.title)]);
            lines.extend(grid.lines(style).iter().map(|line| format!("  {line}")));
        }
        lines.push(String::new());
        let events = self.violation.iter().flat_map(|broken| &broken.last_events);
        lines.extend(events.filter(|_| output.is_verbose()).map(|line| style.dim(line)));
        lines.extend(
            self.unmet.iter().map(|unmet| format!("{}: {unmet}", style.bad("not as expected"))),
        );
        lines.extend(
            self.violation.iter().map(|it| format!("{} {}", style.bad("violated"), it.sentence)),
        );
        lines.push(match self.code() {
            ExitCode::Success => format!("{}: no property was violated", style.good("ok")),
            _ => format!("run it again: {}", style.name(&self.replay)),
        });
        output.line(&lines.join("\n"))
    }

    fn verdict(&self) -> String {
        match &self.violation {
            Some(broken) => format!("violated {:?}", broken.property),
            None if self.unmet.is_empty() => "ok".to_owned(),
            None => "not as expected".to_owned(),
        }
    }
}

/// The incidents that began before the run ended. A layout change lasts until the first poll that finds none in progress.
fn spans(run: &Run) -> Vec<Span> {
    let looks = &run.record.looks;
    let ended_us = run.record.violation.as_ref().map_or(u64::MAX, |it| it.at_ns / 1_000);
    let spans = run.script.incidents.iter().filter(|it| it.at_us <= ended_us).map(|incident| {
        let rest = looks.iter().find(|look| look.at_us > incident.at_us && !look.is_changing);
        let until_us = match incident.deed {
            Deed::Change(_) => {
                rest.or(looks.last()).map_or(0, |look| look.at_us).max(incident.at_us)
            }
            _ => incident.until_us,
        };
        let is_left_out = run.record.left_out.iter().any(|(at_us, _)| *at_us == incident.at_us);
        let loses = matches!(incident.deed, Deed::Wipe | Deed::Change(Change { lost: true, .. }));
        let remark = if is_left_out && loses { " (partly skipped)" } else { "" };
        Span { words: format!("{}{remark}", incident.words), at_us: incident.at_us, until_us }
    });
    spans.collect()
}

/// Checks before a run that its output file can be written, without changing the file.
pub(crate) fn check_writable(path: Option<&Path>) -> Outcome<()> {
    let Some(path) = path.filter(|path| !is_standard(path)) else { return Ok(()) };
    let was_there = path.symlink_metadata().is_ok();
    let opened = OpenOptions::new().append(true).create(true).open(path);
    let tried = opened.and_then(|_| if was_there { Ok(()) } else { fs::remove_file(path) });
    tried.map_err(|error| Failure::file("write", path, &error))
}

/// Writes the HTML report, and prints the JSON document or an overview of several runs. `findings` are conclusions across the runs.
pub(crate) fn conclude(
    (answers, findings): (&[Answer], &[String]),
    html: Option<&Path>,
    output: Output,
) -> Outcome<ExitCode> {
    let failed = answers.iter().filter(|answer| answer.code() != ExitCode::Success);
    let worst = failed.min_by_key(|answer| answer.code().number());
    let code = worst.map_or(ExitCode::Success, Answer::code);
    let overview = (answers.len() > 1).then(|| grids::overview(answers));
    let document = json!({
        "format": FORMAT, "result": code.name(), "findings": findings, "overview": overview, "answers": answers,
    });
    if let Some(path) = html {
        let page = crate::lab::page::page(include_str!("answer/page.js"), &document);
        write_text(path, &page)?;
        output.remark(&format!("the page is in {}", path.display()));
    }
    if output.is_json() {
        output.json(&document)?;
    } else if let Some(overview) = overview {
        let style = output.style();
        let last = match worst {
            None => format!("{}: no property was violated", style.good("ok")),
            Some(answer) => {
                let why = answer.violation.as_ref().map(|broken| &broken.sentence);
                let (verdict, why) = why
                    .map_or(("not as expected:", answer.unmet.first()), |why| {
                        ("violated", Some(why))
                    });
                format!(
                    "{}: {} {}",
                    answer.name,
                    style.bad(verdict),
                    why.map_or("", String::as_str)
                )
            }
        };
        output.line(&[&overview.lines(style), findings, &[last]].concat().join("\n"))?;
    }
    Ok(code)
}

impl Grid {
    fn lines(&self, style: crate::terminal::output::Style) -> Vec<String> {
        let align = |place| if place == 0 || self.is_of_words { Align::Left } else { Align::Right };
        let columns = self.columns.iter().enumerate().map(|(place, name)| (*name, align(place)));
        let mut table = Table::new(&columns.collect::<Vec<_>>());
        self.rows.iter().for_each(|row| table.row(row.clone()));
        [table.lines(style), self.notes.clone()].concat()
    }
}
