//! Runs the actions of a plan, including triggers: actions that wait for a given moment of a layout change.

use crate::plan::{Action, Moment};
use crate::world::{Event, World};

impl World {
    pub(crate) fn act(&mut self, action: Action) {
        match action {
            Action::Operation(operation) => self.invoke(operation),
            Action::Fault(fault) => self.begin_fault(&fault),
            Action::Operator(operator) => self.begin_operator_task(operator),
            Action::Ambush(trigger) => self.triggers.push(trigger),
            Action::Repair(order) => self.begin_repair(order),
            Action::Inspect(inspection) => self.inspect(inspection),
        }
    }

    /// Fires the triggers that wait for `moment` at this node. Each action becomes its own event, unless it would be due after healing.
    pub(crate) fn fire_triggers(&mut self, moment: Moment, number: u16) {
        let fired = self.triggers.extract_if(.., |trigger| {
            trigger.moment == moment && trigger.at.is_none_or(|node| node == number)
        });
        for mut trigger in fired.collect::<Vec<_>>() {
            if trigger.aimed {
                trigger.action.aim(number);
            }
            let delay_ns = trigger.delay_us.saturating_mul(1_000);
            if self.schedule.now_ns().saturating_add(delay_ns) < self.plan.heal_at_us * 1_000 {
                self.after(delay_ns, Event::Triggered(trigger.action));
            }
        }
    }
}
