//! Clusters for tests: nodes n1, n2, .. with the ids 1, 2, .., and 64 partitions.

use kvorum_client::admin::Cluster;
use kvorum_protocol::message::{
    BucketSettings, ChangePhase, ClusterMember, Duty, FragmentsLeft, MemberState,
};
use kvorum_ring::{Layout, LayoutInput, Member, NodeId, PartitionCount, ReplicationClass};

use crate::state::survey::{Load, Survey};

pub(crate) const GIB: u64 = 1 << 30;

/// A stable cluster. Each owner stores a million records, 40 GiB in total. The gateway nodes are numbered after the owners.
pub(crate) fn survey(owners: u128, gateways: u128) -> Survey {
    with_zones(owners, gateways, &["default"])
}

/// Like [`survey`], with the owners assigned to these zones round-robin.
pub(crate) fn with_zones(owners: u128, gateways: u128, zones: &[&str]) -> Survey {
    let placed = (1..=owners).zip(zones.iter().cycle());
    let placed = placed.map(|(id, zone)| Member {
        zone: zone.parse().expect("a zone"),
        ..Member::new(NodeId(id))
    });
    let layout = Layout::plan(input(1, placed.collect()), None).expect("a layout");
    let duty = Duty {
        done: true,
        partitions_done: 0,
        partitions: 0,
        records: 0,
        bytes: 0,
        fragments: Some(FragmentsLeft { held: 0, to_move: 0 }),
    };
    let member = |id: u128| ClusterMember {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: layout
            .member(NodeId(id))
            .map_or("default".to_owned(), |member| member.zone.to_string()),
        weight: 100,
        client_address: format!("10.0.0.{id}:7401"),
        state: MemberState::Member,
        up: true,
        can_change: true,
        duty: Some(duty),
        is_unlisted: false,
    };
    let load = |id: u128| {
        let empty = Load { free_bytes: Some(400 * GIB), ..Load::default() };
        let full = Load { records: 1_000_000, record_bytes: 40 * GIB, ..empty };
        (NodeId(id), if id <= owners { full } else { empty })
    };
    let cluster = Cluster {
        told_by: NodeId(1),
        epoch: 1,
        lineage: 0,
        next_version: 2,
        phase: ChangePhase::Resting,
        members: (1..=owners + gateways).map(member).collect(),
        other: None,
        is_stuck: false,
        layout,
    };
    let buckets = [("default".parse().expect("a name"), BucketSettings::default())].into();
    Survey { cluster, buckets, loads: (1..=owners + gateways).map(load).collect() }
}

fn input(version: u64, members: Vec<Member>) -> LayoutInput {
    let partitions = PartitionCount::new(64).expect("a power of two");
    LayoutInput {
        lineage: 0,
        version,
        partitions,
        classes: vec![ReplicationClass::default()],
        members,
    }
}

/// Plans the next layout with exactly these nodes as members.
pub(crate) fn layout_of(survey: &Survey, nodes: &[u128]) -> Layout {
    let members = nodes.iter().map(|node| Member::new(NodeId(*node))).collect();
    Layout::plan(input(2, members), Some(&survey.cluster.layout)).expect("a layout")
}

pub(crate) fn member(survey: &mut Survey, node: u128) -> &mut ClusterMember {
    survey.cluster.members.iter_mut().find(|member| member.id == NodeId(node)).expect("a member")
}

pub(crate) fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}
