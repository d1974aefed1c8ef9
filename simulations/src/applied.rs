//! Counts the faults that seeds schedule and those that take effect, for each merge rule.
//!
//! The fault budget skips some faults, and others find nothing to act on. If that always happens to one kind of fault under one rule,
//! the swarm tests less than its plans suggest.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::plan::{Action, Fault, Operator, Plan, Step};
use crate::reached::{Rare, Reached};

/// How many seeds with one merge rule had one kind of fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FaultCount {
    /// The kind of fault, as plans spell it.
    pub fault: String,
    /// The merge rule, as plans spell it.
    pub rule: String,
    /// The seeds that scheduled such a fault.
    pub scheduled: u64,
    /// Those of them in which it took effect.
    pub applied: u64,
}

/// The numbers of seeds that scheduled and that applied a fault, by kind and rule.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultCounts(BTreeMap<(String, String), (u64, u64)>);

impl FaultCounts {
    /// Adds a run of `plan` that has reached these states.
    pub(crate) fn add(&mut self, plan: &Plan, reached: &Reached) {
        let mut kinds: BTreeMap<String, bool> = BTreeMap::new();
        for event in &plan.events {
            let (kind, evidence) = match event.action.bare() {
                Action::Fault(fault) => (spelling(fault, Some("fault")), evidence_of(fault)),
                Action::Operator(Operator { step: Step::Lose { anew, .. }, .. }) => match anew {
                    true => ("forced_recovery".to_owned(), Some(Rare::NewLineage)),
                    false => ("lose".to_owned(), Some(Rare::NamedLost)),
                },
                _ => continue,
            };
            // A trigger may never fire.
            let has_begun = event.at_us < plan.heal_at_us && event.action == *event.action.bare();
            *kinds.entry(kind).or_default() |=
                evidence.map_or(has_begun, |state| reached.count(state) > 0);
        }
        for (kind, is_applied) in kinds {
            let counts = self.0.entry((kind, spelling(&plan.rule, None))).or_default();
            *counts = (counts.0 + 1, counts.1 + u64::from(is_applied));
        }
    }

    /// The counts, sorted by kind and then by rule.
    pub(crate) fn list(&self) -> Vec<FaultCount> {
        let counts = self.0.clone().into_iter();
        counts
            .map(|((fault, rule), (scheduled, applied))| FaultCount {
                fault,
                rule,
                scheduled,
                applied,
            })
            .collect()
    }
}

/// The state that shows the effect of a fault; `None` if it has one whenever it begins.
const fn evidence_of(fault: &Fault) -> Option<Rare> {
    Some(match fault {
        Fault::Wipe { .. } => Rare::Wiped,
        Fault::Rot { .. } => Rare::Rotted,
        Fault::RotFragment { .. } => Rare::FragmentRotted,
        Fault::LoseMetadata { .. } => Rare::MetadataLost,
        Fault::ReplaceDisks { .. } => Rare::DiskReplacedByStatus,
        Fault::CrashAfterMint { .. } => Rare::CrashedAfterMint,
        Fault::FallbacksRestart { .. } => Rare::FallbackRestarted,
        Fault::DiskError { .. } => Rare::Poisoned,
        Fault::Unreadable { .. } => Rare::Unreadable,
        Fault::FullDisk { .. } => Rare::FragmentRefused,
        Fault::Pause { .. } => Rare::WokeLate,
        Fault::Late { .. } => Rare::CameLate,
        Fault::Suspect { .. } => Rare::WrongSuspicion,
        _ => return None,
    })
}

/// The name of an enum's variant in a saved plan. `tag` is the field that holds the name, if the variant has fields.
fn spelling(variant: &impl Serialize, tag: Option<&str>) -> String {
    let json = serde_json::to_value(variant).expect("a plan has only string keys");
    let name = tag.map_or(&json, |tag| &json[tag]);
    name.as_str().expect("a variant's name is a string").to_owned()
}

#[cfg(test)]
mod tests {
    use super::{FaultCount, FaultCounts};
    use crate::expand::expand;
    use crate::plan::{Action, Fault, Plan, PlanEvent, Rule};
    use crate::reached::{Rare, Reached};

    #[test]
    fn a_skipped_fault_counts_as_scheduled_but_not_as_applied() {
        let action = Action::Fault(Fault::Rot { node: 0, key: 0, bit: 0 });
        let events = vec![PlanEvent { at_us: 1, action }];
        let plan = Plan { rule: Rule::LossyLww, events, ..expand(1) };
        let (mut counts, mut reached) = (FaultCounts::default(), Reached::default());
        counts.add(&plan, &reached);
        reached.mark(Rare::Rotted);
        counts.add(&plan, &reached);
        let (fault, rule) = ("rot".to_owned(), "lossy_lww".to_owned());
        assert_eq!(counts.list(), [FaultCount { fault, rule, scheduled: 2, applied: 1 }]);
    }
}
