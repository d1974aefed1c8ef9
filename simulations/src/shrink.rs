//! Shrinking: the smallest plan that still violates the same property.
//!
//! This is delta debugging (Zeller and Hildebrandt, 2002) over the plan's events, followed by fewer nodes, fewer keys
//! and simpler settings, repeated until nothing more can be removed. Random streams are named by their purpose, so a
//! run without one event is otherwise the same run.

use crate::plan::{
    Action, Fault, Inspection, ManualRepair, Move, NetworkPlan, OperationKind, Plan, PlanEvent,
    Step,
};
use crate::violation::Property;

/// A smaller plan, and the runs that it took.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The smallest plan that was found.
    pub plan: Plan,
    /// Runs that were spent.
    pub runs: u32,
}

/// Searches for the smallest plan for which `violates` returns `property`, in at most `runs` runs. [`crate::limits::SHRINK_RUNS`] is
/// usually enough.
pub fn shrink_with(
    plan: &Plan,
    property: Property,
    runs: u32,
    violates: &mut dyn FnMut(&Plan) -> Option<Property>,
) -> Shrunk {
    let mut search = Search { best: plan.clone(), property, violates, runs: 0, most_runs: runs };
    loop {
        let before = search.best.clone();
        search.accepts(Plan { catalog: None, ..search.best.clone() });
        search.drop_events(|plan| Some(&mut plan.events));
        search.drop_events(|plan| Some(&mut plan.catalog.as_mut()?.events));
        search.drop_nodes();
        search.merge_keys();
        search.quieten();
        if search.best == before || search.is_spent() {
            return Shrunk { plan: search.best, runs: search.runs };
        }
    }
}

struct Search<'a> {
    best: Plan,
    property: Property,
    violates: &'a mut dyn FnMut(&Plan) -> Option<Property>,
    runs: u32,
    most_runs: u32,
}

impl Search<'_> {
    const fn is_spent(&self) -> bool {
        self.runs >= self.most_runs
    }

    /// Keeps `candidate` if it violates the same property.
    fn accepts(&mut self, candidate: Plan) -> bool {
        if self.is_spent() || candidate == self.best {
            return false;
        }
        self.runs += 1;
        let fails = (self.violates)(&candidate) == Some(self.property);
        if fails {
            self.best = candidate;
        }
        fails
    }

    /// Removes ever smaller groups of consecutive events from one list of the plan, from halves down to single ones.
    fn drop_events<Event>(&mut self, list: fn(&mut Plan) -> Option<&mut Vec<Event>>) {
        let length = |plan: &mut Plan| list(plan).map_or(0, |events| events.len());
        let mut size = length(&mut self.best).div_ceil(2);
        while size > 0 {
            let mut start = 0;
            while start < length(&mut self.best) {
                let mut candidate = self.best.clone();
                let Some(events) = list(&mut candidate) else { return };
                events.drain(start..(start + size).min(events.len()));
                if !self.accepts(candidate) {
                    start += size;
                }
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
    }

    /// Removes the last node as long as that is possible. Its operations go to the remaining nodes.
    fn drop_nodes(&mut self) {
        while self.best.topology.nodes > 1 {
            let mut candidate = self.best.clone();
            let nodes = candidate.topology.nodes - 1;
            candidate.topology.nodes = nodes;
            candidate.spares = candidate.spares.saturating_sub(1);
            candidate.clocks.truncate(nodes.into());
            candidate.reach.iter_mut().for_each(|reach| reach.retain(|node| *node < nodes));
            candidate.events.retain_mut(|event| keep_within(&mut event.action, nodes));
            if !self.accepts(candidate) {
                return;
            }
        }
    }

    /// Reduces the number of keys.
    fn merge_keys(&mut self) {
        for keys in [1, 2, self.best.topology.keys / 2, self.best.topology.keys.saturating_sub(1)] {
            if keys == 0 || keys >= self.best.topology.keys {
                continue;
            }
            let mut candidate = self.best.clone();
            candidate.topology.keys = keys;
            for event in &mut candidate.events {
                merge_event_keys(event, keys);
            }
            if self.accepts(candidate) {
                return;
            }
        }
    }

    /// Removes settings that the failure does not need.
    fn quieten(&mut self) {
        let changes: [fn(&mut Plan); _] = [
            |plan| {
                (plan.network.loss_ppm, plan.network.duplicate_ppm, plan.network.reorder_ppm) =
                    (0, 0, 0)
            },
            |plan| plan.network.loss_ppm = 0,
            |plan| plan.network.duplicate_ppm = 0,
            |plan| plan.network.reorder_ppm = 0,
            |plan| plan.clocks.clear(),
            |plan| plan.reach.clear(),
            |plan| plan.through_codec = false,
            |plan| plan.sessions = None,
            |plan| plan.buggify = 0,
            |plan| plan.shrink = 0,
            |plan| plan.read_all_every_ms = 0,
            |plan| plan.missed_keys_bytes = 0,
            |plan| plan.stream_after_records = 0,
            |plan| plan.loses_notices = false,
            |plan| plan.watcher = None,
            |plan| plan.gossip = None,
            |plan| plan.explain_at_us.clear(),
            |plan| plan.exchange_every_ms = 0,
            |plan| plan.ask_clock_every_ms = 0,
            |plan| plan.patience_us = 0,
            |plan| plan.topology.partitions = 1,
            |plan| {
                plan.network = NetworkPlan { minimum_us: 20, mean_us: 50, ..plan.network.clone() }
            },
        ];
        for change in changes {
            let mut candidate = self.best.clone();
            change(&mut candidate);
            self.accepts(candidate);
        }
    }
}

/// Restricts an action to the first `nodes` nodes. Returns false if it needs another node.
fn keep_within(action: &mut Action, nodes: u16) -> bool {
    match action {
        Action::Operation(operation) => {
            operation.node %= nodes;
            true
        }
        Action::Fault(Fault::Bipartition { side, .. }) => {
            side.retain(|node| *node < nodes);
            !side.is_empty()
        }
        Action::Fault(fault) => fault.nodes().iter().all(|node| *node < nodes),
        Action::Operator(operator) => {
            operator.node %= nodes;
            if let Step::Move(Move { join, leave, weights, zones }) = &mut operator.step {
                join.retain(|node| *node < nodes);
                leave.retain(|node| *node < nodes);
                weights.retain(|(node, _)| *node < nodes);
                zones.retain(|(node, _)| *node < nodes);
            }
            operator.nodes().iter().all(|node| *node < nodes)
        }
        Action::Ambush(trigger) => keep_within(&mut trigger.action, nodes),
        Action::Repair(_) => true,
        Action::Inspect(inspection) => inspection.node < nodes,
    }
}

/// Maps the keys of an event onto the first `keys` keys.
pub(crate) fn merge_event_keys(event: &mut PlanEvent, keys: u16) {
    if let Action::Fault(Fault::OwnersAway { key, .. } | Fault::Rot { key, .. })
    | Action::Repair(ManualRepair { key, .. })
    | Action::Inspect(Inspection { key, .. }) = event.action.bare_mut()
    {
        *key %= keys;
    }
    let Action::Operation(operation) = event.action.bare_mut() else { return };
    match &mut operation.kind {
        OperationKind::Get { key }
        | OperationKind::Put { key, .. }
        | OperationKind::Delete { key, .. }
        | OperationKind::Upload { key, .. }
        | OperationKind::Read { key, .. } => *key %= keys,
        OperationKind::List { after, .. } => {
            after.iter_mut().for_each(|key| *key %= keys);
        }
        OperationKind::BatchPut { keys: several, .. }
        | OperationKind::BatchGet { keys: several } => {
            several.iter_mut().for_each(|key| *key %= keys);
            several.dedup();
            let mut seen = Vec::new();
            several.retain(|key| {
                let fresh = !seen.contains(key);
                seen.push(*key);
                fresh
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::shrink_with;
    use crate::expand::expand;
    use crate::limits::SHRINK_RUNS;
    use crate::plan::{Action, Fault, OperationKind, Plan};
    use crate::violation::Property;

    /// Fails wherever a crash comes before a put.
    fn crash_then_put(plan: &Plan) -> Option<Property> {
        let crash = plan
            .events
            .iter()
            .position(|event| matches!(event.action, Action::Fault(Fault::Crash { .. })))?;
        plan.events[crash..]
            .iter()
            .any(|event| match &event.action {
                Action::Operation(operation) => matches!(operation.kind, OperationKind::Put { .. }),
                _ => false,
            })
            .then_some(Property::P1)
    }

    #[test]
    fn a_failing_plan_shrinks_to_what_matters() {
        let seed = (0..).find(|seed| {
            crash_then_put(&expand(*seed)).is_some() && expand(*seed).events.len() > 50
        });
        let plan = expand(seed.expect("some seed crashes a node"));
        let shrunk =
            shrink_with(&plan, Property::P1, SHRINK_RUNS, &mut |plan| crash_then_put(plan));
        assert_eq!(shrunk.plan.events.len(), 2, "seed {}: {}", plan.seed, shrunk.plan.to_json());
        assert_eq!(shrunk.plan.topology.keys, 1);
        assert_eq!(shrunk.plan.network.loss_ppm, 0);
        shrunk.plan.validate().unwrap();
    }

    #[test]
    fn another_property_does_not_count() {
        let plan = expand(3);
        let events = plan.events.len();
        let shrunk = shrink_with(&plan, Property::P1, SHRINK_RUNS, &mut |_| Some(Property::P4));
        assert_eq!(shrunk.plan.events.len(), events);
    }
}
