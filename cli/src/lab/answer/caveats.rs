//! The limitations that a report lists: what the run does not model, and how its results carry over to other machines.

use kvorum_simulations::scenario::{Kind, Scenario, Script, StepAction};

use crate::lab::answer::grids::FACTOR;
use crate::lab::answer::run::{Stage, time};

pub(super) fn of(scenario: &Scenario, stage: Stage, script: &Script) -> Vec<String> {
    let has =
        |is_one: fn(&StepAction) -> bool| script.incidents.iter().any(|it| is_one(&it.step_action));
    let is_large = scenario.workload.kind == Kind::Large;
    let [network, disk, cpu] = scenario.machines.simulated().map(time);
    let (always, sometimes) = match stage {
        Stage::Simulator => (
            vec![
                format!("The simulation assumes {network} of network latency, {disk} per disk sync and {cpu} of CPU time per message. On such machines, expect the same number of copies, and times within a factor of {FACTOR}. `kv chaos run` runs the scenario on real processes."),
                "The nodes run the real engine, store and membership. QUIC, threads, sled and the client library are models.".to_owned(),
            ],
            vec![
                (has(StepAction::ends_process), "Simulated nodes start instantly. A real node first reads its index, which takes longer with more keys."),
                (has(|step_action| *step_action == StepAction::Upgrade), "Only this release is simulated. `kv chaos run --from OLD_KV` mixes two releases."),
                (has(|step_action| matches!(step_action, StepAction::Load { .. })), "A node's capacity depends only on the `cpu` setting, and admission control is a model. `kv bench overload` measures both."),
                (has(|step_action| matches!(step_action, StepAction::Drop { .. })), "A formula gives the delay and bandwidth that a lost packet costs. Congestion control is not simulated."),
            ],
        ),
        Stage::Processes => (
            vec![
                "The nodes, their network relay and the clients shared this machine's CPUs and disk. Expect fewer late replies on separate machines.".to_owned(),
                "The checks see only what clients and operators can see, whereas the simulator inspects every store. Copies are counted on a sample of keys until that sample has recovered. These queries count towards the traffic between nodes.".to_owned(),
            ],
            vec![
                (has(|step_action| matches!(step_action, StepAction::Kill | StepAction::Wipe | StepAction::ReplaceDisks)), "Killing a process is milder than a power cut: its connections are closed, and its unsynced writes survive."),
                (has(|step_action| matches!(step_action, StepAction::SlowDisk { .. } | StepAction::FillDisk | StepAction::Clock { .. })), "Slow disks, full disks and wrong clocks are injected inside the node's process. They affect its log, its fragments and its wall clock."),
            ],
        ),
    };
    let both = [
        (
            has(|step_action| {
                matches!(
                    step_action,
                    StepAction::Wipe | StepAction::ReplaceDisks | StepAction::Change(_)
                )
            }),
            "Rebuilds and layout changes take longer with more keys.",
        ),
        (
            has(|step_action| *step_action == StepAction::FillDisk),
            "A node notices a full disk only after using up its preallocated space: about 2 MiB here, and 128 MiB with the default segment size.",
        ),
        (
            is_large,
            "Large values were sent through a node, so that network faults affected them. The number of copies refers to their records, not their fragments.",
        ),
    ];
    let sometimes = sometimes.into_iter().chain(both).filter(|(is_so, _)| *is_so);
    always.into_iter().chain(sometimes.map(|(_, sentence)| sentence.to_owned())).collect()
}
