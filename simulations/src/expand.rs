//! Expands a seed into a plan.
//!
//! This is swarm testing: a seed first draws which faults, operations and settings it uses at all, and then uses
//! those often. With every fault in every run, hardly any request would succeed. Most published failures needed three
//! nodes, one or two kinds of fault, and few operations on few keys.
//!
//! Draw each new setting from its own random stream, so that existing seeds keep their other settings.

mod catalog;
mod changes;
mod consensus;
mod episodes;
mod large;
mod machines;
mod upkeep;

use crate::plan::{
    Action, ClockPlan, ContextChoice, DetectorPlan, DiskErrorKind, DiskPlan, Fault, GcPlan,
    GossipPlan, IndexDamage, NetworkPlan, Operation, OperationKind, PLAN_FORMAT, Plan, PlanEvent,
    Rule, Topology, WatcherPlan,
};
use crate::streams::{Purpose, Stream};

/// A kind of fault, which a seed uses often or not at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Switch {
    Cut,
    Isolate,
    Bipartition,
    Clog,
    Degrade,
    SlowNode,
    Reset,
    Crash,
    CrashLoop,
    CrashAfterMint,
    PowerCut,
    Pause,
    Wipe,
    DiskError,
    SlowDisk,
    ClockJump,
    Suspect,
    OwnersAway,
    Unreadable,
    Rot,
    Late,
    FallbacksRestart,
}

const SWITCHES: [Switch; 22] = [
    Switch::Cut,
    Switch::Isolate,
    Switch::Bipartition,
    Switch::Clog,
    Switch::Degrade,
    Switch::SlowNode,
    Switch::Reset,
    Switch::Crash,
    Switch::CrashLoop,
    Switch::CrashAfterMint,
    Switch::PowerCut,
    Switch::Pause,
    Switch::Wipe,
    Switch::DiskError,
    Switch::SlowDisk,
    Switch::ClockJump,
    Switch::Suspect,
    Switch::OwnersAway,
    Switch::Unreadable,
    Switch::Rot,
    Switch::Late,
    Switch::FallbacksRestart,
];

/// The plan of `seed`.
pub fn expand(seed: u64) -> Plan {
    let mut stream = Stream::new(seed, Purpose::Topology, 0);
    let topology = topology(&mut stream);
    let network = network(&mut stream);
    let disk = disk(&mut stream);
    let detector = detector(&mut stream);
    let clocks = clocks(&mut stream, topology.nodes);
    let through_codec = stream.below(4) == 0;
    let buggify = stream.pick(&[0, 1, 2, 3]);
    let final_cut = (stream.below(2) == 0).then(|| damage(&mut stream));
    let mut own = Stream::new(seed, Purpose::Topology, 2);
    let (over_budget, reach) = (own.below(16) == 0, reach(&mut own, &topology));
    let gossip = (own.below(16) == 0).then(|| GossipPlan {
        node: own.below(topology.nodes.into()) as u16,
        dies: own.below(2) == 0,
    });
    let mut events = operations(seed, &topology, buggify);
    let gc = tombstone_gc_pace(seed);
    gc.inspect(|pace| tombstone_gc_amid_faults(seed, *pace, &mut events));
    let last_us = events.last().map_or(0, |event| event.at_us);
    let heal_at_us = last_us + 200_000;
    events.extend(faults(seed, &topology, &disk, last_us));
    events.sort_by_key(|event| event.at_us);
    let mut plan = Plan {
        versioning: false,
        old_versions: false,
        placements: false,
        loses_notices: false,
        unverified_reads: false,
        metadata_reads: false,
        format: PLAN_FORMAT,
        seed,
        planted: None,
        note: None,
        expect: None,
        rule: rule(seed),
        topology,
        spares: 0,
        machines: Vec::new(),
        network,
        disk,
        detector,
        gossip,
        clocks,
        through_codec,
        buggify,
        shrink: shrink(seed),
        watcher: None,
        missed_keys_bytes: Stream::new(seed, Purpose::Topology, 23).pick(&[0, 500, 1 << 20]),
        stream_after_records: 0,
        read_all_every_ms: Stream::new(seed, Purpose::Topology, 16).pick(&[0, 10, 1_000, 60_000]),
        heal_at_us,
        final_cut,
        index_loss: Stream::new(seed, Purpose::Topology, 1).below(12) == 0,
        exchange_every_ms: Stream::new(seed, Purpose::Topology, 4).pick(&[0, 0, 100, 1_000]),
        ask_clock_every_ms: 0,
        gc,
        explain_at_us: explain_at_us(seed, heal_at_us),
        patience_us: Stream::new(seed, Purpose::Topology, 6).pick(&[0, 0, 2_000, 20_000, 200_000]),
        sessions: sessions(seed),
        over_budget,
        reach,
        large: None,
        lifelike: None,
        catalog: None,
        events,
    };
    set_one_clock_wrong(&mut plan);
    specialise(&mut plan);
    with_background_work(plan)
}

fn detector(stream: &mut Stream) -> DetectorPlan {
    DetectorPlan {
        minimum_us: stream.pick(&[100, 1_000, 20_000]),
        mean_us: stream.pick(&[1_000, 50_000, 500_000]),
    }
}

/// Adds what does not depend on the plan's workload.
fn with_background_work(mut plan: Plan) -> Plan {
    let seed = plan.seed;
    let stream_after_records = Stream::new(seed, Purpose::Topology, 302).pick(&[0, 1]);
    (plan.watcher, plan.stream_after_records) = (watcher(seed), stream_after_records);
    plan.placements = plan.large.is_some() && large::has_placements(seed);
    plan.loses_notices = plan.placements && large::loses_notices(seed);
    // Earlier releases have neither.
    plan.unverified_reads = plan.placements;
    upkeep::add(&mut plan);
    upkeep::add_metadata_reads(&mut plan);
    Plan { catalog: catalog::plan(seed), ..plan }
}

/// One plan in four has a watcher. In the others, its reads repair nothing.
fn watcher(seed: u64) -> Option<WatcherPlan> {
    let mut own = Stream::new(seed, Purpose::Topology, 300);
    (own.below(4) == 0).then(|| WatcherPlan {
        buffer_bytes: own.pick(&[100, 60_000, 60_000]),
        queue_keys: own.pick(&[2, 1_000, 1_000]),
        late_turns: own.pick(&[0, 0, 20, 35]),
        restart_turn: own.pick(&[0, 0, 0, 35]),
        slow: own.below(4) as u8,
    })
}

/// Turns some plans into a scripted failure (an *episode*). May also add large values, machines, layout changes and consensus.
fn specialise(plan: &mut Plan) {
    if consensus::is_chosen(plan.seed) {
        return consensus::convert(plan);
    }
    let is_episode = episodes::replace_plan(plan);
    let is_large_episode = large::store(plan);
    if !is_episode && !is_large_episode && !machines::group(plan) {
        changes::operate(plan);
    }
}

fn topology(stream: &mut Stream) -> Topology {
    let nodes = stream.pick(&[3, 3, 3, 3, 4, 5, 5, 7]);
    Topology {
        nodes,
        replicas: 3,
        partitions: stream.pick(&[1, 4, 16]),
        keys: stream.pick(&[1, 1, 2, 3, 5, 8, 16]),
        clients: stream.pick(&[1, 2, 2, 3, 5]),
    }
}

/// What a seed's clients do.
struct Workload {
    /// Weights of get, put, delete, list, batch put, batch get.
    kinds: [u64; 6],
    contexts: Vec<ContextChoice>,
    strict_ppm: u32,
    quorum: u8,
    any_quorum: bool,
    timeout_us: u64,
    gap_us: u64,
    retries: u8,
    /// The time to live of values that expire.
    ttl_ms: u64,
    expiring_ppm: u32,
}

fn workload(stream: &mut Stream, replicas: u8) -> Workload {
    let weight = |stream: &mut Stream, choices: &[u64]| stream.pick(choices);
    let kinds = [
        weight(stream, &[2, 5, 10]),
        weight(stream, &[5, 10]),
        weight(stream, &[0, 0, 1, 3]),
        weight(stream, &[0, 0, 1]),
        weight(stream, &[0, 0, 1]),
        weight(stream, &[0, 0, 1]),
    ];
    let all = [
        ContextChoice::Latest,
        ContextChoice::Nothing,
        ContextChoice::Held,
        ContextChoice::Held,
        ContextChoice::Stale,
    ];
    let mut contexts: Vec<_> = all.into_iter().filter(|_| stream.below(2) == 0).collect();
    if contexts.is_empty() {
        contexts.push(ContextChoice::Latest);
    }
    if stream.below(8) == 0 {
        contexts.extend([ContextChoice::Foreign, ContextChoice::Forged]);
    }
    Workload {
        kinds,
        contexts,
        strict_ppm: stream.pick(&[0, 200_000, 1_000_000]),
        quorum: replicas / 2 + 1,
        any_quorum: stream.below(4) == 0,
        timeout_us: stream.pick(&[50_000, 300_000, 1_000_000, 3_000_000]),
        gap_us: stream.pick(&[300, 3_000, 20_000, 100_000]),
        retries: stream.pick(&[0, 0, 1, 3]),
        ttl_ms: stream.pick(&[50, 1_000, 10_000, 3_600_000]),
        expiring_ppm: stream.pick(&[0, 0, 0, 0, 0, 100_000, 500_000]),
    }
}

fn operations(seed: u64, topology: &Topology, buggify: u8) -> Vec<PlanEvent> {
    let mut stream = Stream::new(seed, Purpose::Workload, 0);
    let workload = workload(&mut stream, topology.replicas);
    let count = stream.pick(&[30, 60, 100, 200]);
    let mut at_us = 1_000;
    let mut next_id = 1;
    let mut events = Vec::with_capacity(count);
    for number in 0..count as u64 {
        // Each operation draws from its own stream, so that removing one leaves the others unchanged.
        let mut own = Stream::new(seed, Purpose::Workload, number + 1);
        let mut operation = operation(&mut own, topology, &workload, next_id);
        if buggify > 0 && own.below(8) == 0 {
            operation.timeout_us = (operation.timeout_us / own.pick(&[10, 100])).max(1_000);
        }
        next_id += operation.keys().len().max(1) as u32;
        at_us += own.exponential(0, workload.gap_us);
        events.push(PlanEvent { at_us, action: Action::Operation(operation) });
    }
    events
}

fn operation(stream: &mut Stream, topology: &Topology, workload: &Workload, id: u32) -> Operation {
    let key = stream.below(topology.keys.into()) as u16;
    let size = stream.pick(&[4, 64, 300, 2_000]);
    let replaces = stream.pick(&workload.contexts);
    let mut several: Vec<u16> = (0..4).map(|_| stream.below(topology.keys.into()) as u16).collect();
    several.sort_unstable();
    several.dedup();
    let [get, put, delete, list, batch_put, batch_get] = workload.kinds;
    let mut left = stream.below(get + put + delete + list + batch_put + batch_get);
    let mut is = |weight: u64| {
        let hit = left < weight;
        left = left.wrapping_sub(weight);
        hit
    };
    let kind = if is(get) {
        OperationKind::Get { key }
    } else if is(put) {
        OperationKind::Put { key, replaces, size, ttl_ms: None }
    } else if is(delete) {
        OperationKind::Delete { key, replaces }
    } else if is(list) {
        let limit = stream.pick(&[1, 3, 10]);
        let after = (stream.below(3) == 0).then_some(key);
        let manner = stream.below(4);
        OperationKind::List {
            limit,
            after,
            partial: manner == 0,
            rolls_up: manner == 1,
            quorum: key % 2 == 1,
        }
    } else if is(batch_put) {
        OperationKind::BatchPut { keys: several, size }
    } else {
        OperationKind::BatchGet { keys: several }
    };
    let any = stream.between(1, topology.replicas.into()) as u8;
    let expires = stream.chance(workload.expiring_ppm);
    let kind = match kind {
        OperationKind::Put { key, replaces, size, .. } if expires => {
            OperationKind::Put { key, replaces, size, ttl_ms: Some(workload.ttl_ms) }
        }
        kind => kind,
    };
    Operation {
        id,
        client: stream.below(topology.clients.into()) as u16,
        node: stream.below(topology.nodes.into()) as u16,
        kind,
        quorum: if workload.any_quorum { any } else { workload.quorum },
        strict: stream.chance(workload.strict_ppm),
        timeout_us: workload.timeout_us,
        retries: workload.retries,
    }
}

fn faults(seed: u64, topology: &Topology, disk: &DiskPlan, last_us: u64) -> Vec<PlanEvent> {
    let mut stream = Stream::new(seed, Purpose::Faults, 0);
    // A tenth of the seeds run without any fault, so that simple bugs show in simple runs.
    let none = stream.below(10) == 0;
    let rate = stream.pick(&[100_000, 250_000, 400_000]);
    let mut events = Vec::new();
    for (number, switch) in SWITCHES.into_iter().enumerate() {
        let drawn = stream.chance(rate);
        let mut own = Stream::new(seed, Purpose::Faults, number as u64 + 1);
        if none || !drawn {
            continue;
        }
        for _ in 0..own.between(1, 4) {
            let at_us = own.below(last_us);
            add_fault(&mut own, switch, topology, disk, at_us, &mut events);
        }
    }
    events
}

/// Adds one fault of the kind, or several if the kind is a series.
fn add_fault(
    stream: &mut Stream,
    switch: Switch,
    topology: &Topology,
    disk: &DiskPlan,
    at_us: u64,
    events: &mut Vec<PlanEvent>,
) {
    let node = stream.below(topology.nodes.into()) as u16;
    let down_us = stream.exponential(500, 100_000);
    let mut add = |at_us, fault| events.push(PlanEvent { at_us, action: Action::Fault(fault) });
    let fault = match switch {
        Switch::CrashLoop => {
            let index = damage(stream);
            for round in 0..stream.between(2, 4) {
                let within_io = stream.below(2) == 0;
                let fault = Fault::Crash { node, down_us: down_us / 20, within_io, index };
                add(at_us + round * (down_us / 10), fault);
            }
            return;
        }
        Switch::Crash => {
            Fault::Crash { node, down_us, within_io: stream.below(2) == 0, index: damage(stream) }
        }
        Switch::CrashAfterMint => Fault::CrashAfterMint {
            node,
            mints: stream.between(1, 6) as u32,
            delay_us: stream.below(disk.commit_us),
            down_us,
            within_io: stream.below(2) == 0,
        },
        Switch::PowerCut => {
            Fault::PowerCut { down_us, index: damage(stream), within_io: stream.below(2) == 0 }
        }
        Switch::OwnersAway => Fault::OwnersAway {
            key: stream.below(topology.keys.into()) as u16,
            owners: stream.pick(&[2, 3, 3]),
            down_us: stream.exponential(20_000, 400_000),
        },
        Switch::FallbacksRestart => Fault::FallbacksRestart {
            down_us,
            factor: stream.pick(&[1, 100, 10_000]),
            slow_us: length(stream),
            unreadable: stream.below(4) == 0,
        },
        Switch::Pause => Fault::Pause { node, for_us: stream.exponential(10_000, 1_000_000) },
        Switch::Wipe => Fault::Wipe { node, down_us },
        Switch::DiskError => disk_error(stream, node, down_us),
        Switch::Rot => {
            (0..stream.below(2)).for_each(|_| add(at_us + down_us, Fault::restart(node, down_us)));
            let key = stream.below(topology.keys.into()) as u16;
            Fault::Rot { node, key, bit: stream.below(1 << 20) as u32 }
        }
        Switch::SlowDisk => {
            Fault::SlowDisk { node, factor: stream.pick(&[10, 100]), for_us: length(stream) }
        }
        Switch::Unreadable => Fault::Unreadable { node, for_us: length(stream) },
        Switch::ClockJump => {
            Fault::ClockJump { node, by_ms: stream.pick(&[-3_600_000, -1_000, 1_000, 3_600_000]) }
        }
        _ => network_fault(stream, switch, topology.nodes, node),
    };
    add(at_us, fault);
}

fn disk_error(stream: &mut Stream, node: u16, down_us: u64) -> Fault {
    let after = stream.between(1, 20) as u32;
    let error = stream.pick(&[
        DiskErrorKind::Io,
        DiskErrorKind::Io,
        DiskErrorKind::Full,
        DiskErrorKind::Short,
        DiskErrorKind::FlippedRead,
    ]);
    Fault::DiskError { node, after, error, down_us }
}

/// A random fault of a link or a failure detector.
fn network_fault(stream: &mut Stream, switch: Switch, nodes: u16, node: u16) -> Fault {
    let other = (node + 1 + stream.below(u64::from(nodes) - 1) as u16) % nodes;
    let for_us = length(stream);
    match switch {
        Switch::Cut => Fault::Cut { from: node, to: other, both: stream.below(2) == 0, for_us },
        Switch::Isolate => {
            let (inbound, outbound) = stream.pick(&[(true, true), (true, false), (false, true)]);
            Fault::Isolate { node, inbound, outbound, for_us }
        }
        Switch::Bipartition => {
            let side = (0..nodes).filter(|_| stream.below(2) == 0).collect();
            Fault::Bipartition { side, for_us }
        }
        Switch::Clog => Fault::Clog { from: node, to: other, for_us },
        Switch::Degrade => Fault::Degrade {
            from: node,
            to: other,
            loss_ppm: stream.pick(&[0, 100_000, 300_000]),
            duplicate_ppm: stream.pick(&[0, 500_000]),
            reorder_ppm: stream.pick(&[0, 500_000]),
            for_us,
        },
        Switch::SlowNode => Fault::SlowNode { node, factor: stream.pick(&[10, 100]), for_us },
        Switch::Late => Fault::Late {
            ppm: stream.pick(&[10_000, 100_000]),
            by_us: stream.pick(&[100_000, 1_000_000, 10_000_000]),
            for_us,
        },
        Switch::Suspect => Fault::Suspect { observer: node, target: other, for_us },
        _ => Fault::Reset { left: node, right: other },
    }
}

/// How long a fault lasts, in microseconds.
fn length(stream: &mut Stream) -> u64 {
    stream.exponential(1_000, 300_000)
}

fn damage(stream: &mut Stream) -> IndexDamage {
    stream.pick(&[
        IndexDamage::Whole,
        IndexDamage::Unflushed,
        IndexDamage::Stale,
        IndexDamage::Empty,
        IndexDamage::Subset,
        IndexDamage::Refuses,
    ])
}

/// Half of the seeds send `why` requests for all keys: twice during faults, and at their end.
fn explain_at_us(seed: u64, heal_at_us: u64) -> Vec<u64> {
    let mut own = Stream::new(seed, Purpose::Topology, 5);
    match own.below(2) {
        0 => Vec::new(),
        _ => vec![own.below(heal_at_us), own.below(heal_at_us), heal_at_us.saturating_sub(1)],
    }
}

/// Half of the seeds reduce page sizes, batch sizes and intervals.
fn shrink(seed: u64) -> u64 {
    let mut own = Stream::new(seed, Purpose::Topology, 9);
    own.below(2) * own.below(u64::MAX)
}

/// In half of the seeds, clients use sessions. Returns how many versions a session token can hold.
fn sessions(seed: u64) -> Option<u8> {
    let mut own = Stream::new(seed, Purpose::Topology, 7);
    own.pick(&[None, None, None, None, Some(32), Some(32), Some(2), Some(0)])
}

/// A quarter of the seeds use another merge rule than siblings.
fn rule(seed: u64) -> Rule {
    let mut own = Stream::new(seed, Purpose::Topology, 3);
    match own.below(16) {
        0 | 1 => Rule::Counter,
        2 => Rule::Set,
        3 => Rule::LossyLww,
        _ => Rule::Siblings,
    }
}

/// In a quarter of the seeds each client reaches only some of the nodes.
fn reach(stream: &mut Stream, topology: &Topology) -> Vec<Vec<u16>> {
    if stream.below(4) > 0 {
        return Vec::new();
    }
    let mut some = |_| {
        let certain = stream.below(topology.nodes.into()) as u16;
        (0..topology.nodes).filter(|node| *node == certain || stream.below(2) == 0).collect()
    };
    (0..topology.clients).map(&mut some).collect()
}

fn network(stream: &mut Stream) -> NetworkPlan {
    // In half of the seeds, links lose, duplicate and reorder nothing outside of faults.
    let noisy = stream.below(2) == 0;
    let (loss_ppm, duplicate_ppm, reorder_ppm) = (
        stream.pick(&[0, 1_000, 20_000, 100_000, 300_000]),
        stream.pick(&[0, 10_000, 100_000, 500_000]),
        stream.pick(&[0, 10_000, 100_000, 500_000]),
    );
    let rate = |ppm| if noisy { ppm } else { 0 };
    NetworkPlan {
        minimum_us: stream.pick(&[20, 100, 1_000]),
        mean_us: stream.pick(&[50, 500, 5_000, 30_000]),
        loss_ppm: rate(loss_ppm),
        duplicate_ppm: rate(duplicate_ppm),
        reorder_ppm: rate(reorder_ppm),
    }
}

fn disk(stream: &mut Stream) -> DiskPlan {
    DiskPlan {
        commit_us: stream.pick(&[100, 1_000, 10_000, 60_000]),
        load_us: stream.pick(&[50, 500, 5_000]),
        index_us: stream.pick(&[500, 20_000]),
        compact_us: stream.pick(&[1_000, 20_000]),
    }
}

fn clocks(stream: &mut Stream, nodes: u16) -> Vec<ClockPlan> {
    let widest_ms = stream.pick(&[0, 1_000, 3_600_000]);
    let offset = |stream: &mut Stream| stream.between(0, 2 * widest_ms) as i64 - widest_ms as i64;
    (0..nodes)
        .map(|_| ClockPlan {
            offset_ms: offset(stream),
            drift_ppm: stream.between(0, 400) as i32 - 200,
        })
        .collect()
}

/// The longest request timeout in plans with tombstone GC. A GC round must wait for all older requests to end.
const TIMEOUT_US: u64 = 300_000;

/// An eighth of the seeds run tombstone GC during faults.
fn tombstone_gc_pace(seed: u64) -> Option<GcPlan> {
    let mut own = Stream::new(seed, Purpose::Topology, 60);
    let pace =
        GcPlan { every_ms: own.pick(&[20, 50, 200]), rest_ms: own.pick(&[20, 100, 400, 1_500]) };
    (own.below(8) == 0).then_some(pace)
}

/// Turns a quarter of the puts into deletes. After half of the deletes, the workload pauses for about one tombstone GC round.
fn tombstone_gc_amid_faults(seed: u64, pace: GcPlan, events: &mut [PlanEvent]) {
    let mut later_us = 0;
    for (event, number) in events.iter_mut().zip(0..) {
        let mut own = Stream::new(seed, Purpose::Workload, 1 << 32 | number);
        event.at_us += later_us;
        let Action::Operation(operation) = &mut event.action else { continue };
        operation.timeout_us = operation.timeout_us.min(TIMEOUT_US);
        if let OperationKind::Put { key, .. } = operation.kind
            && own.below(4) == 0
        {
            operation.kind = OperationKind::Delete { key, replaces: ContextChoice::Latest };
        }
        if matches!(operation.kind, OperationKind::Delete { .. }) && own.below(2) == 0 {
            later_us += own.exponential(0, 1_000 * (pace.every_ms + pace.rest_ms + 200));
        }
    }
}

/// This time to live outlasts a run, but is shorter than the clock error. So only a wrong clock can make a value appear expired.
const TTL_MS: u64 = 600_000;

const HOUR_MS: i64 = 3_600_000;

/// In half of the seeds nodes ask each other for their clocks. In half of these, one clock is wrong, the others are
/// right, and half of the values expire.
fn set_one_clock_wrong(plan: &mut Plan) {
    let mut own = Stream::new(plan.seed, Purpose::Topology, 8);
    plan.ask_clock_every_ms = own.pick(&[0, 0, 1_000, 10_000]);
    if plan.ask_clock_every_ms == 0 || own.below(2) == 0 {
        return;
    }
    let wrong = own.below(plan.topology.nodes.into()) as u16;
    let wrong_ms = own.pick(&[-24 * HOUR_MS, -HOUR_MS, HOUR_MS, 24 * HOUR_MS]);
    let mut clock = |node| ClockPlan {
        offset_ms: if node == wrong { wrong_ms } else { own.between(0, 400) as i64 - 200 },
        drift_ppm: own.between(0, 400) as i32 - 200,
    };
    plan.clocks = (0..plan.topology.nodes).map(&mut clock).collect();
    for event in &mut plan.events {
        if let Action::Operation(operation) = &mut event.action
            && let OperationKind::Put { ttl_ms, .. } = &mut operation.kind
            && own.below(2) == 0
        {
            *ttl_ms = Some(TTL_MS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::expand;
    use crate::plan::{Action, Plan};

    #[test]
    fn a_seed_gives_one_sound_plan_that_survives_being_printed() {
        for seed in 0..300 {
            let plan = expand(seed);
            plan.validate().unwrap_or_else(|error| panic!("seed {seed}: {error}"));
            assert!(plan.events.is_sorted_by_key(|event| event.at_us), "seed {seed}");
            assert_eq!(Plan::from_json(&plan.to_json()).unwrap(), plan, "seed {seed}");
        }
    }

    #[test]
    fn operation_numbers_are_unique() {
        for seed in 0..100 {
            let mut ids = Vec::new();
            for event in expand(seed).events {
                if let Action::Operation(operation) = event.action.bare() {
                    ids.extend(
                        (0..operation.keys().len().max(1) as u32).map(|item| operation.id + item),
                    );
                }
            }
            let count = ids.len();
            ids.sort_unstable();
            ids.dedup();
            assert_eq!(ids.len(), count, "seed {seed}");
        }
    }

    #[test]
    fn some_seeds_have_no_fault_and_some_have_many() {
        let faults = |seed| {
            expand(seed)
                .events
                .iter()
                .filter(|event| matches!(event.action, Action::Fault(_)))
                .count()
        };
        let counts: Vec<usize> = (0..200).map(faults).collect();
        assert!(counts.contains(&0) && counts.iter().any(|count| *count > 10));
    }
}
