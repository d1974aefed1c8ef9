//! How far the figures of a run carry over to other machines, and what the run does not know.

use kvorum_simulations::scenario::{Deed, Kind, Scenario, Script};

use super::grids::FACTOR;
use super::{Stage, time};

pub(super) fn of(scenario: &Scenario, stage: Stage, script: &Script) -> Vec<String> {
    let has = |is_one: fn(&Deed) -> bool| script.incidents.iter().any(|it| is_one(&it.deed));
    let is_large = scenario.workload.kind == Kind::Large;
    let [network, disk, cpu] = scenario.machines.simulated().map(time);
    let (always, sometimes) = match stage {
        Stage::Simulator => (
            vec![
                format!("On real machines expect the same copies, and gaps and times within a factor of {FACTOR} if a message takes {network}, a sync {disk}, and the processor {cpu} for each message. `kv chaos run` plays the same on real processes."),
                "The nodes run the real engine, store and membership. QUIC, threads, sled and the client library are models.".to_owned(),
            ],
            vec![
                (has(Deed::ends_process), "A start takes no time here. A real one reads its index first, which takes longer with more keys."),
                (has(|deed| *deed == Deed::Upgrade), "Only this release is simulated. `kv chaos run --from OLD_KV` mixes two."),
                (has(|deed| matches!(deed, Deed::Load { .. })), "How much a node can do follows from `cpu` alone, and admission is a model. `kv bench overload` measures both."),
                (has(|deed| matches!(deed, Deed::Drop { .. })), "A lost packet costs a wait and bandwidth by a formula. There is no congestion control."),
            ],
        ),
        Stage::Processes => (
            vec![
                "All nodes, the relay between them and the clients shared this machine's processors and disk. On machines of their own expect fewer late answers.".to_owned(),
                "Properties were judged by what clients and operators can see, and copies by a sample of the keys until that is complete; those questions are among the bytes that nodes sent. The simulator sees every store.".to_owned(),
            ],
            vec![
                (has(|deed| matches!(deed, Deed::Kill | Deed::Wipe | Deed::ReplaceDisks)), "A killed process closes its connections, and what it has not synced survives. A machine without power does neither."),
                (has(|deed| matches!(deed, Deed::SlowDisk { .. } | Deed::FillDisk | Deed::Clock { .. })), "Slow disks, full disks and wrong clocks are imposed within the node's process, on its log, its fragments and its time of day."),
            ],
        ),
    };
    let both = [
        (
            has(|deed| matches!(deed, Deed::Wipe | Deed::ReplaceDisks | Deed::Change(_))),
            "Refills and changes take longer with more keys.",
        ),
        (
            has(|deed| *deed == Deed::FillDisk),
            "A node notices a full disk only when it has used up what it had preallocated: about 2 MiB here, and 128 MiB with the usual segments.",
        ),
        (
            is_large,
            "Large values went through a node, so that they met the disturbed links. Copies are those of their records, not of their fragments.",
        ),
    ];
    let sometimes = sometimes.into_iter().chain(both).filter(|(is_so, _)| *is_so);
    always.into_iter().chain(sometimes.map(|(_, sentence)| sentence.to_owned())).collect()
}
