//! Ambushes: actions of the plan that wait for a moment of a change.

use crate::plan::{Action, Moment};
use crate::world::{Happening, World};

impl World {
    /// Does what an event of the plan says.
    pub(crate) fn act(&mut self, action: Action) {
        match action {
            Action::Operation(operation) => self.invoke(operation),
            Action::Fault(fault) => self.begin_fault(&fault),
            Action::Operator(operator) => self.begin_errand(operator),
            Action::Ambush(ambush) => self.ambushes.push(ambush),
        }
    }

    /// A moment has come at a node. What has waited for it happens in events of its own, unless faults have ended by then.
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
