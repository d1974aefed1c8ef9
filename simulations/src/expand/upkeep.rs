//! Adds the rarer parts of a cluster's life to one seed in four: manual repairs, lost metadata, maps and registers.
//!
//! A third of these seeds becomes an episode instead, in which the cluster is idle between faults (`upkeep/episodes.rs`).

mod episodes;

use crate::plan::{Action, Fault, GossipPlan, ManualRepair, Plan, PlanEvent, Rule};
use crate::streams::{Purpose, Stream};

/// The seeds below this one are left alone. Tests name many of them for what they find.
const FIRST_SEED: u64 = 1_000;

/// The same for gets of metadata.
const FIRST_METADATA_SEED: u64 = 1_700;

pub(super) fn add(plan: &mut Plan) {
    if plan.seed < FIRST_SEED || plan.seed % 4 != 2 || plan.large.is_some() {
        return;
    }
    let mut own = Stream::new(plan.seed, Purpose::Topology, 400);
    if own.below(3) == 0 {
        return episodes::replace_plan(own, plan);
    }
    plan.rule = match plan.rule {
        Rule::Counter => Rule::Map,
        Rule::Set => Rule::Register,
        other => other,
    };
    let mut actions = Vec::from_iter((0..own.pick(&[0, 2, 6])).map(|_| repair(&mut own, plan)));
    if own.below(8) == 0 {
        let node = own.below(plan.topology.nodes.into()) as u16;
        plan.gossip.get_or_insert(GossipPlan { node, dies: true });
        for _ in 0..own.between(1, 3) {
            let node = own.below(plan.topology.nodes.into()) as u16;
            let down_us = own.exponential(500, 100_000);
            actions.push(Action::Fault(Fault::LoseMetadata { node, down_us }));
        }
    }
    for action in actions {
        plan.events.push(PlanEvent { at_us: own.below(plan.heal_at_us), action });
    }
    plan.events.sort_by_key(|event| event.at_us);
}

/// In one of eight plans whose records can have a head, most gets ask only for metadata. Some of these plans become an episode.
pub(super) fn add_metadata_reads(plan: &mut Plan) {
    let has_heads = matches!(plan.rule, Rule::Siblings | Rule::Consensus) && plan.large.is_none();
    let mut own = Stream::new(plan.seed, Purpose::Topology, 401);
    if plan.seed < FIRST_METADATA_SEED || !has_heads || own.below(8) > 0 {
        return;
    }
    if plan.rule == Rule::Siblings && own.below(4) == 0 {
        episodes::read_metadata_on_stale_owners(own, plan);
    }
    plan.metadata_reads = true;
}

fn repair(own: &mut Stream, plan: &Plan) -> Action {
    Action::Repair(ManualRepair {
        key: own.below(plan.topology.keys.into()) as u16,
        owner: own.below(plan.topology.replicas.into()) as u8,
        whole_partition: own.below(4) > 0,
    })
}
