//! Runs the actions of a plan, including triggers: actions that wait for a given moment of a layout change.

use crate::plan::{Action, Moment};
use crate::world::{Happening, World};

impl World {
    pub(crate) fn act(&mut self, action: Action) {
        match action {
            Action::Operation(operation) => self.invoke(operation),
            Action::Fault(fault) => self.begin_fault(&fault),
            Action::Operator(operator) => self.begin_errand(operator),
            Action::Ambush(ambush) => self.ambushes.push(ambush),
        }
    }

    /// Fires the triggers that wait for `moment` at this node. Each action becomes its own event, unless it would be due after healing.
    pub(crate) fn spring(&mut self, moment: Moment, number: u16) {
        let sprung = self.ambushes.extract_if(.., |ambush| {
            ambush.moment == moment && ambush.at.is_none_or(|node| node == number)
        });
        for mut ambush in sprung.collect::<Vec<_>>() {
            if ambush.aimed {
                ambush.action.aim(number);
            }
            let delay_ns = ambush.delay_us.saturating_mul(1_000);
            if self.schedule.now_ns().saturating_add(delay_ns) < self.plan.heal_at_us * 1_000 {
                self.after(delay_ns, Happening::Sprung(ambush.action));
            }
        }
    }
}
