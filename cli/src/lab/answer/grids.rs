//! Tables for both the terminal and the HTML report. They compare seeds, scenarios, or a simulation with real processes.

use kvorum_simulations::limits::{CLIENT_PATIENCE_US, LOOK_EVERY_US};
use kvorum_simulations::scenario::Figures;
use serde::Serialize;

use crate::lab::answer::run::time;
use crate::lab::answer::variation::Variation;
use crate::terminal::output::units::{count, plural};

/// A simulation agrees with real processes when their times differ by this factor at most.
pub(super) const FACTOR: u64 = 3;

/// The smallest gap in writes that is compared. Shorter gaps are scheduling noise, and are rounded up to this.
const LEAST_GAP_US: u64 = CLIENT_PATIENCE_US / 3;

/// Shorter recovery times are rounded up to two polling intervals.
const LEAST_COMPLETE_US: u64 = 2 * LOOK_EVERY_US;

/// The maximum number of failing seeds listed.
const SEEDS_NAMED: usize = 10;

/// A table with a title and footnotes.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Grid {
    pub(super) title: String,
    pub(super) columns: Vec<&'static str>,
    pub(super) rows: Vec<Vec<String>>,
    /// The cells are text, and are aligned left.
    pub(super) is_of_words: bool,
    pub(super) notes: Vec<String>,
}

/// Compares one metric between a simulation and real processes.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Agreement {
    pub(super) figure: &'static str,
    pub(super) simulated: Option<u64>,
    pub(super) real: Option<u64>,
    /// The larger value divided by the smaller one, if both are known.
    pub(super) factor: Option<f64>,
    pub(super) agrees: bool,
}

pub(super) struct Metric {
    pub(super) key: &'static str,
    pub(super) name: &'static str,
    pub(super) of: fn(&Figures) -> Option<u64>,
    pub(super) format: fn(u64) -> String,
}

const FAILED: Metric =
    Metric { key: "failed", name: "failed", of: |it| Some(it.refused + it.unknown), format: count };
const LATE: Metric = Metric { key: "late", name: "late", of: |it| Some(it.late), format: count };
const STALE: Metric =
    Metric { key: "stale", name: "stale", of: |it| Some(it.stale), format: count };
const LOST: Metric = Metric { key: "lost", name: "lost", of: |it| Some(it.lost), format: count };
const GAP: Metric =
    Metric { key: "gap_us", name: "gap in writes", of: |it| Some(it.gap_us), format: time };
const COPIES: Metric =
    Metric { key: "copies", name: "fewest copies", of: |it| Some(it.copies.into()), format: count };
const COMPLETE: Metric = Metric {
    key: "complete_us",
    name: "until complete",
    of: |it| it.complete_us,
    format: |us| if us == 0 { "0 s".to_owned() } else { time(us) },
};
pub(super) const ALL: [Metric; 6] = [FAILED, LATE, STALE, GAP, COPIES, COMPLETE];

/// The compared metrics, as (metric, floor for its values, largest ratio that counts as agreement).
const COMPARED: [(Metric, u64, u64); 3] =
    [(GAP, LEAST_GAP_US, FACTOR), (COMPLETE, LEAST_COMPLETE_US, FACTOR), (COPIES, 0, 1)];

impl Metric {
    pub(super) fn cell(&self, figure: Option<u64>) -> String {
        figure.map_or_else(|| "-".to_owned(), self.format)
    }
}

pub(super) fn agreements(simulated: &Figures, real: &Figures) -> Vec<Agreement> {
    let compare = |(shown, least, most): &(Metric, u64, u64)| {
        let (simulated, real) = ((shown.of)(simulated), (shown.of)(real));
        let both = simulated
            .zip(real)
            .map(|(one, other)| (one.max(other).max(*least), one.min(other).max(*least)));
        let factor =
            both.map(|(high, low)| if high == low { 1.0 } else { high as f64 / low as f64 });
        let agrees = both.is_some_and(|(high, low)| high <= low * most);
        Agreement {
            figure: shown.key,
            simulated,
            real,
            factor: factor.filter(|it| it.is_finite()),
            agrees,
        }
    };
    COMPARED.iter().map(compare).collect()
}

pub(super) fn side_by_side(agreements: &[Agreement], both: [&Figures; 2]) -> Grid {
    let unevaluated = [FAILED, LATE, STALE, LOST].map(|shown| {
        let [simulated, real] = both.map(|figures| shown.cell((shown.of)(figures)));
        vec![shown.name.to_owned(), simulated, real, String::new(), String::new()]
    });
    let row = |((shown, least, _), it): (&(Metric, u64, u64), &Agreement)| {
        let mark = if it.simulated.min(it.real) < Some(*least) { "*" } else { "" };
        let factor =
            it.factor.map_or_else(|| "-".to_owned(), |factor| format!("{mark}{factor:.1}"));
        let agrees = if it.agrees { "yes" } else { "NO" }.to_owned();
        vec![shown.name.to_owned(), shown.cell(it.simulated), shown.cell(it.real), factor, agrees]
    };
    Grid {
        title: "Comparison with the simulation".to_owned(),
        columns: vec!["", "simulated", "real", "factor", "agrees"],
        rows: COMPARED.iter().zip(agreements).map(row).chain(unevaluated).collect(),
        is_of_words: false,
        notes: [what_agrees(), vec!["* marks a factor of rounded values.".to_owned()]].concat(),
    }
}

pub(super) fn what_agrees() -> Vec<String> {
    vec![
        format!(
            "Copies agree if they are equal, and times if they are within a factor of {FACTOR}. Both runs use the same timeouts, but reconnections, anti-entropy and retries happen at random times, and a real machine adds pauses."
        ),
        format!(
            "To ignore noise, gaps are rounded up to at least {}, and times until complete to at least {} (two polling intervals).",
            time(LEAST_GAP_US),
            time(LEAST_COMPLETE_US)
        ),
    ]
}

pub(super) fn spread(variations: &[Variation], worst: u64) -> Grid {
    let row = |shown: &Metric| {
        let figures = variations.iter().map(|it| ((shown.of)(&it.figures), it.seed));
        let mut figures: Vec<(Option<u64>, u64)> = figures.collect();
        figures.sort_by_key(|(figure, _)| figure.unwrap_or(u64::MAX));
        if shown.key == COPIES.key {
            figures.reverse();
        }
        let [best, middle, worst] = [0, figures.len() / 2, figures.len() - 1].map(|at| figures[at]);
        let seed = if best.0 == worst.0 { "any".to_owned() } else { worst.1.to_string() };
        vec![
            shown.name.to_owned(),
            shown.cell(best.0),
            shown.cell(middle.0),
            shown.cell(worst.0),
            seed,
        ]
    };
    let failing = |what: &str, is_one: fn(&&Variation) -> bool| {
        let seeds: Vec<String> =
            variations.iter().filter(is_one).map(|it| it.seed.to_string()).collect();
        let more = if seeds.len() > SEEDS_NAMED { ", ..." } else { "" };
        let named = seeds[..seeds.len().min(SEEDS_NAMED)].join(", ");
        (!seeds.is_empty())
            .then(|| format!("{} {what}: {named}{more}", plural(seeds.len() as u64, "seed")))
    };
    let notes = [
        failing("violated a property", |it| it.violated.is_some()),
        failing("missed an expectation", |it| !it.unmet.is_empty()),
    ];
    Grid {
        title: format!(
            "Results of {}; the rest of this report shows the worst, seed {worst}",
            plural(variations.len() as u64, "seed")
        ),
        columns: vec!["", "best", "median", "worst", "worst seed"],
        rows: ALL.iter().map(row).collect(),
        is_of_words: false,
        notes: notes.into_iter().flatten().collect(),
    }
}
