//! Puts several nodes on each machine, and adds the failures of whole machines.

use super::changes;
use crate::plan::{Action, Fault, Plan, PlanEvent};
use crate::streams::{Purpose, Stream};

/// Groups the nodes of one plan in 32 into machines. Returns whether it did.
pub(super) fn group(plan: &mut Plan) -> bool {
    let mut own = Stream::new(plan.seed, Purpose::Topology, 206);
    if own.below(32) > 0 {
        return false;
    }
    let (nodes, machines) = own.pick(&[(12, 3), (12, 3), (8, 4), (7, 2), (7, 3), (7, 3), (7, 5)]);
    let before = std::mem::replace(&mut plan.topology.nodes, nodes);
    for event in &mut plan.events {
        let node = own.below(nodes.into()) as u16;
        if node >= before {
            event.action.aim(node);
        }
    }
    // A node that is alone on its machine does not name it.
    let machine =
        |node: u16| (node % machines + machines < nodes).then_some((node % machines) as u8);
    plan.machines = (0..nodes).map(machine).collect();
    for _ in 0..own.between(1, 3) {
        fail_machine(&mut own, plan, machines);
    }
    plan.events.sort_by_key(|event| event.at_us);
    if nodes <= changes::MOST_NODES {
        changes::operate(plan);
    }
    true
}

/// Some owners of a key go down, and then all nodes of a machine crash or lose their disks.
fn fail_machine(own: &mut Stream, plan: &mut Plan, machines: u16) {
    let (at_us, down_us) = (own.below(plan.heal_at_us / 2), plan.heal_at_us / own.pick(&[2, 4, 8]));
    let (key, owners) = (own.below(plan.topology.keys.into()) as u16, own.between(1, 3) as u8);
    let action = Action::Fault(Fault::OwnersAway { key, owners, down_us });
    plan.events.push(PlanEvent { at_us, action });
    let (at_us, is_wiped) = (at_us + own.below(down_us), own.below(2) == 0);
    for node in (own.below(machines.into()) as u16..plan.topology.nodes).step_by(machines.into()) {
        let fault =
            if is_wiped { Fault::Wipe { node, down_us } } else { Fault::restart(node, down_us) };
        plan.events.push(PlanEvent { at_us, action: Action::Fault(fault) });
    }
}
