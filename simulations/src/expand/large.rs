//! Adds large values to some seeds, beside the small ones.
//!
//! Pieces and parts of a few bytes, and very short maintenance intervals, let a short run hit every boundary. These seeds use one or two
//! keys, so that writes conflict. They enable tombstone GC, because holders can detect an aborted upload only after it has run.

mod episodes;

use crate::plan::{
    Action, Fault, GcPlan, Inspection, InspectionKind, LargePlan, Operation, OperationKind, Plan,
    PlanEvent, Rule, UploadEnd,
};
use crate::streams::{Purpose, Stream};

/// The maximum number of operations in such a plan. Each upload takes about ten requests.
const MOST: usize = 40;

/// Earlier seeds have no placements, so that they keep exposing the planted bugs that the tests know them for.
const FIRST_SEED_WITH_PLACEMENTS: u64 = 400;

/// Whether a seed's holders record placements. In the other plans they behave as in a cluster with a member of an earlier release.
pub(super) const fn has_placements(seed: u64) -> bool {
    seed >= FIRST_SEED_WITH_PLACEMENTS && !matches!(seed % 7, 0 | 1 | 4)
}

/// Whether a seed with placements loses all notices of replaced values.
pub(super) const fn loses_notices(seed: u64) -> bool {
    seed.is_multiple_of(5)
}

/// Adds large values to one in six plans. Returns whether the plan has become an episode.
pub(super) fn store(plan: &mut Plan) -> bool {
    let mut own = Stream::new(plan.seed, Purpose::Topology, 63);
    if own.below(6) > 0 {
        return false;
    }
    let large = LargePlan {
        piece_bytes: own.pick(&[7, 40, 100]),
        part_pieces: own.pick(&[1, 2, 3]),
        round_ms: own.pick(&[50, 200, 1_000]),
        away_ms: own.pick(&[100, 1_000, 5_000]),
        zones: Stream::new(plan.seed, Purpose::Topology, 62).pick(&[0, 0, 3, 3, 4]),
    };
    plan.large = Some(large);
    plan.rule = Rule::Siblings;
    plan.topology.keys = own.pick(&[1, 1, 2]);
    plan.gc.get_or_insert(GcPlan { every_ms: 50, rest_ms: 100 });
    (plan.sessions, plan.over_budget, plan.index_loss) = (None, false, false);
    (plan.explain_at_us, plan.patience_us) = (Vec::new(), 0);
    let (keys, mut left) = (plan.topology.keys, MOST);
    plan.events.retain(|event| match &event.action {
        Action::Operation(_) => {
            let stays = left > 0;
            left = left.saturating_sub(1);
            stays
        }
        _ => true,
    });
    let mut next_id = 1;
    for event in &mut plan.events {
        match &mut event.action {
            Action::Operation(operation) => {
                enlarge(&mut own, operation, large, keys);
                operation.id = next_id;
                next_id += operation.keys().len().max(1) as u32;
            }
            Action::Fault(Fault::OwnersAway { key, .. } | Fault::Rot { key, .. }) => *key %= keys,
            _ => {}
        }
    }
    damage_fragments(&mut own, plan);
    let is_episode = episodes::replace_plan(&mut own, plan);
    go_directly(&mut own, plan);
    if !is_episode && has_faults(plan) {
        disturb_holders(&mut own, plan);
    }
    if !is_episode {
        let mut own = Stream::new(plan.seed, Purpose::Topology, 61);
        widen(&mut own, plan);
        interrupt(&mut own, plan);
        replace_disks(&mut own, plan);
        inspect(plan);
    }
    is_episode
}

/// Gives the uploads of one in six `consensus` plans their fragments. Their clients also abort and abandon uploads.
pub(super) fn store_in_register(plan: &mut Plan) -> bool {
    let mut own = Stream::new(plan.seed, Purpose::Topology, 221);
    if own.below(6) > 0 {
        return false;
    }
    let large = LargePlan {
        piece_bytes: own.pick(&[40, 100]),
        part_pieces: 1,
        round_ms: own.pick(&[200, 1_000]),
        away_ms: own.pick(&[100, 1_000, 5_000]),
        zones: 0,
    };
    (plan.large, plan.index_loss) = (Some(large), false);
    let mut operations = 0;
    plan.events.retain(|event| {
        let is_operation = matches!(event.action, Action::Operation(_));
        operations += usize::from(is_operation);
        !is_operation || operations <= MOST
    });
    for event in &mut plan.events {
        let Action::Operation(operation) = &mut event.action else { continue };
        operation.kind = match operation.kind {
            OperationKind::Put { key, replaces, .. }
            | OperationKind::Upload { key, replaces, .. }
                if own.below(4) > 0 =>
            {
                operation.timeout_us = operation.timeout_us.max(1_000_000);
                let (size, direct) = (size(&mut own, large), own.below(2) == 0);
                let end = if own.below(4) == 0 { UploadEnd::Aborted(1) } else { end(&mut own) };
                let (resumes, doubled) = (false, false);
                OperationKind::Upload { key, replaces, size, end, resumes, doubled, direct }
            }
            OperationKind::Get { key } => OperationKind::Read { key, range: None, direct: false },
            _ => continue,
        };
    }
    damage_fragments(&mut own, plan);
    inspect(plan);
    true
}

/// In half of the plans, an operator repairs keys and lists the values at risk, and clients discard the parts of abandoned uploads.
fn inspect(plan: &mut Plan) {
    use InspectionKind::{DiscardParts, ListAtRisk, RepairValues};
    let mut own = Stream::new(plan.seed, Purpose::Topology, 222);
    for _ in 0..own.pick(&[0, 8]) {
        let inspection = Inspection {
            node: own.below(plan.topology.nodes.into()) as u16,
            key: own.below(plan.topology.keys.into()) as u16,
            kind: own.pick(&[RepairValues, RepairValues, ListAtRisk, DiscardParts]),
        };
        let at_us = own.below(plan.heal_at_us);
        plan.events.push(PlanEvent { at_us, action: Action::Inspect(inspection) });
    }
    plan.events.sort_by_key(|event| event.at_us);
}

/// Grows some clusters to four, five or six nodes. Some clusters of five or more get a replication factor of five.
fn widen(own: &mut Stream, plan: &mut Plan) {
    plan.topology.nodes = plan.topology.nodes.max(own.pick(&[0, 0, 0, 4, 5, 6]));
    if plan.topology.nodes < 5 || own.below(4) > 0 {
        return;
    }
    plan.topology.replicas = 5;
    for event in &mut plan.events {
        if let Action::Operation(operation) = &mut event.action {
            operation.quorum += operation.quorum - 1;
        }
    }
}

/// Some uploads are interrupted and resumed. In between, a node may fail.
fn interrupt(own: &mut Stream, plan: &mut Plan) {
    let (mut faults, may_fail) = (Vec::new(), has_faults(plan));
    for event in &mut plan.events {
        if let Action::Operation(Operation { kind: OperationKind::Upload { end, .. }, .. }) =
            &mut event.action
            && *end == UploadEnd::Finished
            && own.below(8) == 0
        {
            let after_us = own.pick(&[1_000, 100_000, 300_000]);
            *end = UploadEnd::Resumed { after_us, careless: own.below(3) == 0 };
            let (node, down_us) = (own.below(plan.topology.nodes.into()) as u16, 2 * after_us);
            let fault = match own.below(2) {
                0 => Fault::restart(node, down_us),
                _ => Fault::Wipe { node, down_us: 1_000 },
            };
            let at_us = event.at_us + after_us * 3 / 4;
            faults.extend((may_fail && own.below(2) == 0).then_some((at_us, fault)));
        }
    }
    add_faults(plan, faults);
}

/// In one plan of three an operator replaces disks one after the other, as fast as the status or the readiness allows.
fn replace_disks(own: &mut Stream, plan: &mut Plan) {
    if own.below(3) > 0 {
        return;
    }
    let (first, count) = (own.below(8) as u16, plan.topology.nodes);
    let nodes = (0..own.pick(&[2, 3])).map(|turn| (first + turn) % count).collect();
    let at_us = own.between(plan.heal_at_us / 4, plan.heal_at_us);
    plan.heal_at_us += 1_000_000;
    let (down_us, for_us) = (own.pick(&[1_000, 100_000]), plan.heal_at_us);
    let fault = match Stream::at(plan.seed, Purpose::Topology, 220, 0) % 3 {
        0 => Fault::ReplaceDisksWhenReady { nodes, down_us, for_us },
        _ => Fault::ReplaceDisks { nodes, down_us, for_us },
    };
    add_faults(plan, vec![(at_us, fault)]);
}

fn add_faults(plan: &mut Plan, faults: Vec<(u64, Fault)>) {
    let event = |(at_us, fault)| PlanEvent { at_us, action: Action::Fault(fault) };
    plan.events.extend(faults.into_iter().map(event));
    plan.events.sort_by_key(|event| event.at_us);
}

/// Sends none, half or all of the transfers over the direct path.
fn go_directly(own: &mut Stream, plan: &mut Plan) {
    let halves = own.below(3);
    for event in &mut plan.events {
        if let Action::Operation(operation) = &mut event.action
            && let OperationKind::Upload { direct, .. } | OperationKind::Read { direct, .. } =
                &mut operation.kind
        {
            *direct = own.below(2) < halves;
        }
    }
}

/// For one in three direct uploads, makes a node fail at about the time of the first pieces. Random faults seldom hit between placing a
/// part and sealing it.
fn disturb_holders(own: &mut Stream, plan: &mut Plan) {
    let begun_us = plan.disk.commit_us + 2 * (plan.network.minimum_us + plan.network.mean_us);
    let is_direct = |event: &&PlanEvent| match &event.action {
        Action::Operation(one) => matches!(one.kind, OperationKind::Upload { direct: true, .. }),
        _ => false,
    };
    let times: Vec<u64> = plan.events.iter().filter(is_direct).map(|event| event.at_us).collect();
    for at_us in times {
        if own.below(3) > 0 {
            continue;
        }
        let node = own.below(plan.topology.nodes.into()) as u16;
        let for_us = own.exponential(1_000, 100_000);
        let fault = match own.below(3) {
            0 => Fault::FullDisk { node, for_us },
            1 => Fault::Pause { node, for_us },
            _ => Fault::restart(node, for_us),
        };
        let at_us = at_us + own.exponential(begun_us, 2_000 + plan.disk.load_us);
        plan.events.push(PlanEvent { at_us, action: Action::Fault(fault) });
    }
    plan.events.sort_by_key(|event| event.at_us);
}

fn has_faults(plan: &Plan) -> bool {
    plan.events.iter().any(|event| matches!(event.action, Action::Fault(_)))
}

/// Turns most operations into uploads and downloads of large values.
fn enlarge(own: &mut Stream, operation: &mut Operation, large: LargePlan, keys: u16) {
    let drawn = own.below(8);
    let key = own.below(keys.into()) as u16;
    operation.kind = match &operation.kind {
        OperationKind::Put { replaces, .. } if drawn < 5 => OperationKind::Upload {
            key,
            replaces: *replaces,
            size: size(own, large),
            end: end(own),
            resumes: own.below(4) == 0,
            doubled: own.below(4) == 0,
            direct: false,
        },
        OperationKind::Get { .. } if drawn < 6 => {
            let (from, to) = (own.below(1_000) as u32, own.below(1_000) as u32);
            let range = (own.below(3) == 0).then_some((from.min(to), from.max(to)));
            OperationKind::Read { key, range, direct: false }
        }
        OperationKind::Put { replaces, size, .. } => {
            OperationKind::Put { key, replaces: *replaces, size: *size, ttl_ms: None }
        }
        OperationKind::Delete { replaces, .. } => {
            OperationKind::Delete { key, replaces: *replaces }
        }
        _ => OperationKind::Get { key },
    };
}

/// A length within one byte of a piece or part boundary.
fn size(own: &mut Stream, large: LargePlan) -> u32 {
    let (piece, part) = (large.piece_bytes, large.part_bytes());
    let boundary = own.pick(&[0, piece, part, part, 2 * part, 3 * part]);
    (boundary + own.below(3) as u32).saturating_sub(1)
}

fn end(own: &mut Stream) -> UploadEnd {
    let after = own.between(1, 8) as u16;
    match own.below(10) {
        0 => UploadEnd::Aborted(after),
        1 | 2 => UploadEnd::Broken(after),
        3 => UploadEnd::Contested,
        _ => UploadEnd::Finished,
    }
}

/// Adds corrupted fragments and full disks to half of these seeds.
fn damage_fragments(own: &mut Stream, plan: &mut Plan) {
    let last_us = plan.events.last().map_or(0, |event| event.at_us);
    if own.below(2) == 0 || !has_faults(plan) {
        return;
    }
    for _ in 0..own.between(1, 4) {
        let node = own.below(plan.topology.nodes.into()) as u16;
        let fault = match own.below(2) {
            0 => Fault::RotFragment { node, place: own.word() as u32 },
            _ => Fault::FullDisk { node, for_us: own.exponential(1_000, 300_000) },
        };
        let event = PlanEvent { at_us: own.below(last_us), action: Action::Fault(fault) };
        plan.events.push(event);
    }
    plan.events.sort_by_key(|event| event.at_us);
}
