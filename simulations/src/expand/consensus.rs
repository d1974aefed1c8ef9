//! Turns a plan into one for a `consensus` bucket, with few keys and with faults that make coordinators compete.

use super::{Switch, add_fault, changes, large, tombstone_gc_amid_faults};
use crate::plan::{
    Action, ContextChoice, Fault, GcPlan, Operation, OperationKind, Plan, PlanEvent, Rule,
    UploadEnd,
};
use crate::streams::{Purpose, Stream};

/// The seeds below this one have no `consensus` bucket. Tests name many of them for what they find in other buckets.
const FIRST_SEED: u64 = 1_000;

/// The same for versioning, which half of the later ones have.
const FIRST_VERSIONED_SEED: u64 = 1_600;

/// Whether a seed has a `consensus` bucket. One in four does.
pub(super) fn is_chosen(seed: u64) -> bool {
    seed >= FIRST_SEED && seed % 4 == 3
}

pub(super) fn convert(plan: &mut Plan) {
    let mut own = Stream::new(plan.seed, Purpose::Topology, 300);
    plan.topology.keys = own.pick(&[1, 1, 2, 4]);
    if plan.topology.nodes >= 5 {
        plan.topology.replicas = own.pick(&[3, 3, 4, 5]);
    }
    if own.below(2) == 0 {
        // Most requests would otherwise time out before they have their two rounds.
        plan.network.mean_us = plan.network.mean_us.min(5_000);
        plan.network.loss_ppm = plan.network.loss_ppm.min(20_000);
        plan.disk.commit_us = plan.disk.commit_us.min(10_000);
    }
    if plan.gc.is_none() && own.below(4) == 0 {
        let pace = *plan.gc.insert(GcPlan { every_ms: 20, rest_ms: 20 });
        tombstone_gc_amid_faults(plan.seed, pace, &mut plan.events);
        plan.heal_at_us = plan.events.last().map_or(0, |event| event.at_us) + 200_000;
    }
    plan.versioning = plan.seed >= FIRST_VERSIONED_SEED && plan.seed % 8 == 7;
    plan.old_versions = plan.versioning && plan.seed % 32 == 7;
    vary_operations(&mut own, plan);
    for switch in [
        Switch::Suspect,
        Switch::Clog,
        Switch::Isolate,
        Switch::Wipe,
        Switch::CrashAfterMint,
        Switch::Late,
    ] {
        for _ in 0..own.pick(&[0, 0, 0, 2, 8]) {
            let at_us = own.below(plan.heal_at_us);
            add_fault(&mut own, switch, &plan.topology, &plan.disk, at_us, &mut plan.events);
        }
    }
    plan.events.sort_by_key(|event| event.at_us);
    let has_fragments = large::store_in_register(plan);
    changes::operate(plan);
    (plan.rule, plan.over_budget, plan.explain_at_us) = (Rule::Consensus, false, Vec::new());
    if !has_fragments && plan.spares == 0 && own.below(10) < 2 {
        fail_over_slowly(&mut own, plan);
    }
}

/// Episodes in which a coordinator's messages are delayed until a write has failed over. Each node takes a turn, so that one is the key's
/// first owner.
fn fail_over_slowly(own: &mut Stream, plan: &mut Plan) {
    let put = |replaces| OperationKind::Put { key: 0, replaces, size: 64, ttl_ms: None };
    let (latest, get) = (ContextChoice::Latest, OperationKind::Get { key: 0 });
    (plan.network.mean_us, plan.network.loss_ppm, plan.disk.commit_us) = (200, 0, 500);
    let (mut id, nodes, episode) = (0, plan.topology.nodes, own.below(4));
    let timeout_us = if episode == 3 { 300_000 } else { 3_000_000 };
    let mut ask = |node, kind| {
        id += 1;
        let (client, quorum, strict, retries) = (0, 2, false, 0);
        Action::Operation(Operation { id, client, node, kind, quorum, strict, timeout_us, retries })
    };
    plan.events.clear();
    for from in 0..nodes {
        let (to, for_us) = ((from + 1) % nodes, 500_000 + own.below(1_000_000));
        let clog = |to| (200, Action::Fault(Fault::Clog { from, to, for_us }));
        let slow = |node| (250, Action::Fault(Fault::SlowSync { node, by_us: 400_000, for_us }));
        let mut steps = vec![(1, ask(to, upload(0, latest, 64)))];
        match episode {
            // The key forgets the write before its retry arrives.
            0 => {
                steps.extend([
                    clog(to),
                    (201, ask(to, put(latest))),
                    (215, ask(from, get.clone())),
                ]);
                steps.extend((0..18).map(|it| (230 + 3 * it, ask(from, put(latest)))));
            }
            // The condition fails at first, and holds for the retry.
            1 => {
                steps.extend([clog(to), (201, ask(to, put(ContextChoice::Nothing)))]);
                steps.push((230, ask(from, OperationKind::Delete { key: 0, replaces: latest })));
                steps.extend((0..nodes).map(slow));
            }
            // The condition fails for the retry, and holds when the first attempt arrives.
            2 => steps.extend([
                (200, Action::Fault(Fault::Clog { from: to, to: from, for_us })),
                (201, ask(to, put(ContextChoice::Nothing))),
                (600, ask(from, OperationKind::Delete { key: 0, replaces: latest })),
            ]),
            // The write reaches all owners, but after a higher promise, so it is not chosen.
            _ => {
                steps.extend((0..nodes).filter(|it| *it != from).map(clog));
                steps.push((201, ask(to, put(latest))));
                steps.extend((0..nodes).map(slow));
            }
        }
        steps.push((3_500, ask(from, get.clone())));
        plan.events.extend(steps.into_iter().map(|(at_ms, action)| PlanEvent {
            at_us: (4_000 * u64::from(from) + at_ms) * 1_000,
            action,
        }));
    }
    plan.heal_at_us = 4_000_000 * u64::from(nodes);
}

fn upload(key: u16, replaces: ContextChoice, size: u32) -> OperationKind {
    let (end, resumes, doubled, direct) = (UploadEnd::Finished, false, false, false);
    OperationKind::Upload { key, replaces, size, end, resumes, doubled, direct }
}

fn vary_operations(own: &mut Stream, plan: &mut Plan) {
    use ContextChoice::{Held, Latest, Nothing, Stale};
    let (keys, has_uploads, deletes) = (
        plan.topology.keys,
        own.below(4) == 0 || plan.versioning && own.below(2) == 0,
        own.pick(&[0, 1, 2]),
    );
    let conditions =
        own.pick(&[&[Latest][..], &[Nothing], &[Held], &[Latest, Nothing, Held, Stale]]);
    for event in &mut plan.events {
        crate::shrink::merge_event_keys(event, keys);
        let Action::Operation(operation) = &mut event.action else { continue };
        let replaces = own.pick(conditions);
        operation.kind = match operation.kind {
            OperationKind::Put { key, .. } if own.below(5) < deletes => {
                OperationKind::Delete { key, replaces }
            }
            OperationKind::Put { key, size, .. } if has_uploads && own.below(2) == 0 => {
                upload(key, replaces, size)
            }
            OperationKind::Put { key, size, ttl_ms, .. } => {
                OperationKind::Put { key, replaces, size, ttl_ms }
            }
            OperationKind::Get { key } if has_uploads => {
                OperationKind::Read { key, range: None, direct: false }
            }
            _ => continue,
        };
    }
}
