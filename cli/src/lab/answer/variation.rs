//! Summarises and ranks the runs of one scenario with many seeds.

use kvorum_simulations::scenario::{Expect, Figures, Scenario};
use kvorum_simulations::violation::Property;
use serde::Serialize;

use crate::lab::answer::run::Run;
use crate::lab::answer::sentences;

/// The result of one seed among many.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Variation {
    pub(crate) seed: u64,
    pub(super) violated: Option<Property>,
    pub(super) unmet: Vec<String>,
    pub(super) figures: Figures,
    #[serde(skip)]
    pub(super) excess: u64,
}

impl Variation {
    /// A sort key: the greater it is, the more the run deserves investigation.
    pub(crate) fn badness(&self) -> impl Ord + use<> {
        let Figures { refused, unknown, gap_us, .. } = self.figures;
        (self.violated.is_some(), !self.unmet.is_empty(), self.excess, refused + unknown, gap_us)
    }
}

impl Run {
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
