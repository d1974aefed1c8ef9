//! The messages about changes of the cluster.

use bytes::Bytes;
use kvorum_protocol::message::{
    ChangeAsk, ChangePhase, ChangeStep, ClusterAsk, ClusterDone, ClusterMember, Duty,
    FragmentsLeft, MemberState, Request,
};
use kvorum_ring::NodeId;

use super::{NODE, options};

/// A `Cluster` request, and a `Change` request for each kind of step.
pub(crate) fn requests() -> Vec<Request> {
    let steps = [
        ChangeStep::Move { layout: Bytes::from_static(b"new") },
        ChangeStep::Cancel,
        ChangeStep::Lose { nodes: vec![NODE], anew: true },
        ChangeStep::AddClass { n: 5 },
        ChangeStep::AllowConsensus,
        ChangeStep::StartCatalog,
    ];
    let changes = steps.map(|step| Request::Change(ChangeAsk { step, options: options() }));
    [Request::Cluster(ClusterAsk { options: options() })].into_iter().chain(changes).collect()
}

/// A cluster in which one member is copying data and another is lost.
pub(crate) fn cluster_done() -> ClusterDone {
    let duty = Duty {
        done: false,
        partitions_done: 300,
        partitions: 9_216,
        records: 70_000,
        bytes: 5_000_000_000,
        fragments: Some(FragmentsLeft { held: 12, to_move: 3 }),
    };
    let member = |id, name: &str, state, duty: Option<Duty>| ClusterMember {
        id,
        name: name.to_owned(),
        zone: "rack1".to_owned(),
        weight: 100,
        client_address: format!("{name}:7401"),
        state,
        up: duty.is_some(),
        can_change: true,
        duty,
        is_unlisted: duty.is_some(),
    };
    ClusterDone {
        epoch: 1 << 32 | 7,
        lineage: 1,
        next_version: 4,
        phase: ChangePhase::Copying,
        layout: Bytes::from_static(b"old"),
        other: Some(Bytes::from_static(b"new")),
        is_stuck: false,
        members: vec![
            member(NodeId(5), "n2", MemberState::Gone, None),
            member(NODE, "n4", MemberState::Member, Some(duty)),
        ],
    }
}
