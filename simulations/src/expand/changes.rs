//! Adds layout changes to some seeds: operators add, remove, replace and reweight nodes during the workload and the faults.
//!
//! The critical moments of a change are short, so faults at random times seldom hit them. These seeds therefore add triggers: when a node
//! reaches such a moment, a fault hits it, and clients and other operators send requests.

mod episodes;

use crate::plan::{
    Action, Fault, IndexDamage, Moment, Move, Operation, Operator, Plan, PlanEvent, Step, Trigger,
};
use crate::streams::{Purpose, Stream};

/// The minimum run time per change: about as long as a change takes during faults.
const CHANGE_US: u64 = 1_200_000;

/// The maximum number of nodes in a plan with changes.
pub(super) const MOST_NODES: u16 = 7;

/// Enough operator retries to outlast the previous change.
const RETRIES: u8 = 12;

/// Adds layout changes to two in five plans. Without large values, such a plan may become an episode instead: about epochs (1 in 8), else
/// about streaming (1 in 12), else about competing Paxos proposals (1 in 32).
pub(super) fn operate(plan: &mut Plan) {
    let mut own = Stream::new(plan.seed, Purpose::Operators, 0);
    if own.below(5) >= 2 {
        return;
    }
    if plan.large.is_none() && Stream::at(plan.seed, Purpose::Operators, 1, 0).is_multiple_of(8) {
        return episodes::replace_plan(own, plan);
    }
    if plan.large.is_none() && Stream::at(plan.seed, Purpose::Operators, 2, 0).is_multiple_of(12) {
        return episodes::disturb_copy(own, plan);
    }
    if plan.large.is_none() && Stream::at(plan.seed, Purpose::Operators, 3, 0).is_multiple_of(32) {
        return episodes::contest_vote(own, plan);
    }
    // Every acknowledged write must survive.
    plan.over_budget = false;
    add_spares(&mut own, plan);
    let changes = own.pick(&[1, 1, 2, 2, 3, 4]);
    stretch(plan, changes * CHANGE_US);
    let initial_members = plan.topology.nodes - plan.spares;
    let operations = plan.events.iter().filter_map(|event| match &event.action {
        Action::Operation(operation) => Some(operation.clone()),
        _ => None,
    });
    let operations: Vec<Operation> = operations.collect();
    let mut generator = ChangeGenerator {
        own,
        nodes: plan.topology.nodes,
        members: (0..initial_members).collect(),
        spares: (initial_members..plan.topology.nodes).collect(),
        next_id: operations.last().map_or(1, |last| last.id + last.keys().len() as u32 + 1),
        operations,
        at_us: 0,
        events: Vec::new(),
    };
    let each_us = plan.heal_at_us / changes;
    for change in 0..changes {
        generator.at_us = change * each_us + generator.own.below(each_us / 2);
        generator.add_triggers();
        generator.change();
    }
    if generator.own.below(8) == 0 {
        let step = Step::AddClass { copies: generator.own.pick(&[2, 5]) };
        generator.at_us = generator.own.below(plan.heal_at_us);
        let operator = generator.operator(step);
        generator.add(0, operator);
    }
    plan.events.extend(generator.events);
    plan.events.sort_by_key(|event| event.at_us);
}

/// Adds spare nodes, which are in no layout yet, and redirects a share of the requests and faults to them. Some clusters begin with fewer
/// members than the replication factor.
fn add_spares(own: &mut Stream, plan: &mut Plan) {
    let before = plan.topology.nodes;
    let nodes = (before + own.pick(&[1, 1, 2, 3])).min(MOST_NODES);
    let initial_members =
        own.pick(&[1, 2, 3, before, before, before, before, before]).min(nodes - 1);
    (plan.topology.nodes, plan.spares) = (nodes, nodes - initial_members);
    for event in &mut plan.events {
        let node = own.below(nodes.into()) as u16;
        if node >= before {
            event.action.aim(node);
        }
    }
}

/// Extends a plan to `least_us` by inserting pauses between groups of events. Neighbouring events mostly stay close.
fn stretch(plan: &mut Plan, least_us: u64) {
    const RUN: usize = 4;
    let pauses = plan.events.len().div_ceil(RUN).max(1) as u64;
    let pause_us = least_us.saturating_sub(plan.heal_at_us) / pauses;
    for (number, event) in plan.events.iter_mut().enumerate() {
        event.at_us += (number / RUN) as u64 * pause_us;
    }
    let heal_at_us = plan.heal_at_us + pauses * pause_us;
    for at_us in &mut plan.explain_at_us {
        *at_us = *at_us * heal_at_us / plan.heal_at_us;
    }
    plan.heal_at_us = heal_at_us;
}

/// Generates operator events, and tracks the membership that would result if all of them succeeded.
struct ChangeGenerator {
    own: Stream,
    nodes: u16,
    members: Vec<u16>,
    spares: Vec<u16>,
    /// The plan's operations, which triggers copy.
    operations: Vec<Operation>,
    next_id: u32,
    /// When the current change is requested.
    at_us: u64,
    events: Vec<PlanEvent>,
}

impl ChangeGenerator {
    fn add(&mut self, later_us: u64, action: Action) {
        self.events.push(PlanEvent { at_us: self.at_us + later_us, action });
    }

    fn any_node(&mut self) -> u16 {
        self.own.below(self.nodes.into()) as u16
    }

    fn operator(&mut self, step: Step) -> Action {
        let retries = self.own.pick(&[0, RETRIES, RETRIES, RETRIES]);
        Action::Operator(Operator { node: self.any_node(), step, retries })
    }

    /// Adds one layout change. Sometimes a node is lost first, or a second operator requests a competing change.
    fn change(&mut self) {
        if self.members.len() > 1 && self.own.below(5) == 0 {
            let lost = self.members.remove(self.own.below(self.members.len() as u64) as usize);
            let anew = self.members.len() == 1 || self.own.below(8) == 0;
            let lose = self.lose(lost, anew);
            self.add(0, lose);
            self.at_us += self.own.exponential(0, 100_000);
        }
        for rival in 0..self.own.pick(&[1, 1, 2]) {
            let step = Step::Move(self.next_layout());
            let (later_us, operator) = (rival * self.own.below(3_000), self.operator(step));
            self.add(later_us, operator);
        }
    }

    fn lose(&mut self, lost: u16, anew: bool) -> Action {
        let back_us = (self.own.below(2) == 0).then(|| self.own.exponential(1_000, 500_000));
        self.operator(Step::Lose { lost, anew, back_us })
    }

    fn next_layout(&mut self) -> Move {
        // How many nodes join and leave: up to a whole replica set.
        let counts = [(1, 0), (1, 0), (3, 0), (0, 1), (0, 2), (1, 1), (2, 2), (3, 3), (0, 0)];
        let (joining, leaving) = self.own.pick(&counts);
        let join: Vec<u16> = self.spares.drain(..self.spares.len().min(joining)).collect();
        let leaving = leaving.min(self.members.len() + join.len() - 1).min(self.members.len());
        let mut leaver =
            |_| self.members.remove(self.own.below(self.members.len() as u64) as usize);
        let leave: Vec<u16> = (0..leaving).map(&mut leaver).collect();
        self.members.extend(&join);
        let mut wanted = Move { join, leave, ..Move::default() };
        if wanted == Move::default() || self.own.below(4) == 0 {
            let has_zones = self.own.below(2) == 0;
            for node in self.members.clone() {
                wanted.weights.push((node, self.own.pick(&[1, 50, 100, 400])));
                wanted.zones.extend(has_zones.then(|| (node, self.own.below(3) as u8)));
            }
        }
        wanted
    }

    /// Adds triggers for the next change.
    fn add_triggers(&mut self) {
        let moments = [
            Moment::Promised,
            Moment::Accepted,
            Moment::Copying,
            Moment::Copying,
            Moment::Copied,
            Moment::Switched,
            Moment::Displaced,
            Moment::Rested,
        ];
        for _ in 0..self.own.pick(&[0, 1, 2, 3]) {
            let moment = self.own.pick(&moments);
            let at = (self.own.below(3) == 0).then(|| self.any_node());
            let lay = |generator: &mut Self, mean_us, aimed, action| {
                let (delay_us, action) = (generator.own.exponential(0, mean_us), Box::new(action));
                generator.add(0, Action::Ambush(Trigger { moment, at, delay_us, aimed, action }));
            };
            for _ in 0..self.own.pick(&[1, 1, 2]) {
                let (strike, aimed) = (self.strike(), self.own.below(4) > 0);
                let mean_us = self.own.pick(&[0, 0, 1_000, 30_000]);
                lay(self, mean_us, aimed, strike);
            }
            let mean_us = self.own.pick(&[1_000, 20_000, 200_000]);
            for _ in 0..self.own.pick(&[0, 3, 8]) {
                let Some(operation) = self.operation() else { break };
                lay(self, mean_us, false, operation);
            }
        }
    }

    /// A copy of a random operation of the plan, with a new id.
    fn operation(&mut self) -> Option<Action> {
        let like = self.operations.get(self.own.below(self.operations.len() as u64) as usize)?;
        let operation = Operation { id: self.next_id, ..like.clone() };
        self.next_id += operation.keys().len().max(1) as u32;
        Some(Action::Operation(operation))
    }

    /// A random fault or operator step for a trigger.
    fn strike(&mut self) -> Action {
        let (node, for_us) = (self.any_node(), self.own.exponential(1_000, 300_000));
        Action::Fault(match self.own.below(12) {
            0 | 1 => return self.operator(Step::Cancel),
            2 => return self.lose(node, false),
            3 | 4 => {
                let within_io = self.own.below(2) == 0;
                Fault::Crash { node, down_us: for_us, within_io, index: IndexDamage::Whole }
            }
            5..8 => Fault::Wipe { node, down_us: for_us / self.own.pick(&[1, 100]) },
            8 => Fault::Pause { node, for_us: 3 * for_us },
            9 => Fault::SlowDisk { node, factor: 100, for_us },
            _ => {
                let (inbound, outbound) =
                    self.own.pick(&[(true, true), (true, true), (true, false), (false, true)]);
                Fault::Isolate { node, inbound, outbound, for_us: 2 * for_us }
            }
        })
    }
}
