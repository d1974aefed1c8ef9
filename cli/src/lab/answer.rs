//! The report of a simulated or real scenario run, as text, JSON or HTML.
//!
//! - `sentences` describes the results, and `caveats` their limitations.
//! - `story` describes a violation and the history of its key. `grids` builds the comparison tables.

mod caveats;
mod grids;
pub(super) mod run;
mod sentences;
mod story;
pub(super) mod variation;

use std::fs::{self, OpenOptions};
use std::path::Path;

use kvorum_simulations::scenario::{Figures, Look, Moment, Scenario, moments};
use serde::Serialize;
use serde_json::json;

use crate::lab::answer::grids::{ALL, Agreement, Grid, what_agrees};
use crate::lab::answer::run::{Named, Run, Span, Stage, spans, time};
use crate::lab::answer::story::ViolationReport;
use crate::lab::answer::variation::Variation;
use crate::terminal::encoding::inert;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{is_standard, write_text};
use crate::terminal::output::{Align, Output, Table};

/// The version of the JSON document. Increase it when a field changes its meaning, not when one is added.
const FORMAT: u32 = 1;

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
    violation: Option<ViolationReport>,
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
            violation: ViolationReport::of(scenario, &run.record),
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

    /// Adds the comparison with a simulation, unless this run violated a property or the simulation skipped part of the script.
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
    pub(crate) fn print(&self, output: Output) -> Outcome<()> {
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
            ("What happened", &sentences::timeline(&self.incidents)),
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
    let overview = (answers.len() > 1).then(|| overview(answers));
    let document = json!({
        "format": FORMAT,
        "result": code.name(),
        "findings": findings,
        "overview": overview,
        "answers": answers,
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

fn overview(answers: &[Answer]) -> Grid {
    let changes = answers.iter().all(|answer| answer.figures.changing_us.is_some());
    let is_compared = answers.iter().any(|answer| !answer.simulated.is_empty());
    let row = |answer: &Answer| {
        let mut row = vec![answer.name.clone()];
        row.extend(answer.figures.changing_us.filter(|_| changes).map(time));
        row.extend(ALL.iter().map(|shown| {
            let simulated = answer.simulated.iter().find(|it| it.figure == shown.key);
            let simulated = simulated.map(|it| {
                format!(" ({}{})", shown.cell(it.simulated), if it.agrees { "" } else { " !" })
            });
            shown.cell((shown.of)(&answer.figures)) + &simulated.unwrap_or_default()
        }));
        row.push(answer.verdict());
        row
    };
    let columns = std::iter::once("").chain(changes.then_some("change"));
    let key = "Simulated results are in parentheses; ! marks a disagreement.".to_owned();
    Grid {
        title: "Overview".to_owned(),
        columns: columns.chain(ALL.map(|shown| shown.name)).chain([""]).collect(),
        rows: answers.iter().map(row).collect(),
        is_of_words: false,
        notes: if is_compared { [vec![key], what_agrees()].concat() } else { Vec::new() },
    }
}
