//! Layouts with several nodes on a machine.

use std::collections::BTreeSet;

use kvorum_ring::{ClassId, Layout, Member, NodeId};
use proptest::collection::vec;
use proptest::prelude::proptest;

use crate::model::{input, member};

fn on(number: u128, zone: u8, machine: u8, weight: u16) -> Member {
    member(number, &format!("z{zone}._machine.m{machine}"), weight)
}

/// Owners span as many machines and zones as possible, and fallbacks add as many machines as possible.
fn check(layout: &Layout) {
    let all: Vec<NodeId> = layout.members().iter().map(|member| member.id).collect();
    let machines = |nodes: &[NodeId]| layout.count_machines(|node| nodes.contains(&node));
    let zones = |nodes: &[NodeId]| {
        nodes
            .iter()
            .map(|node| layout.member(*node).unwrap().zone.name())
            .collect::<BTreeSet<_>>()
            .len()
    };
    let (all_machines, all_zones) = (machines(&all), zones(&all));
    for partition in layout.partitions().partitions() {
        let list = layout.preference(ClassId(0), partition).unwrap();
        let (owners, nodes) = (Vec::from_iter(list.owners()), Vec::from_iter(list.nodes()));
        assert_eq!(machines(&owners), owners.len().min(all_machines));
        assert_eq!(zones(&owners), owners.len().min(all_zones));
        assert_eq!(machines(&nodes), nodes.len().min(all_machines));
    }
    assert!(layout.is_spread());
}

#[test]
fn each_of_three_machines_has_one_owner_and_one_fallback_and_its_nodes_own_equal_shares() {
    let members = (0..12).map(|number| on(number, 0, number as u8 % 3, 100)).collect();
    let layout = Layout::plan(input(256, 3, members), None).unwrap();
    check(&layout);
    for partition in layout.partitions().partitions() {
        let list = layout.preference(ClassId(0), partition).unwrap();
        assert_eq!(layout.count_machines(|node| list.fallbacks().any(|it| it == node)), 3);
    }
    assert!(layout.members().iter().all(|it| layout.owned_by(it.id, ClassId(0)).count() == 64));
}

proptest! {
    #[test]
    fn copies_are_kept_apart_before_and_after_any_change(
        nodes in vec((0u8..60, 1u16..=1_000, 0u8..6), 1..24), machines in 1u8..9, zones in (1u8..5, 1u8..5),
        n in 1u8..=5, bits in 0u32..=6,
    ) {
        let mut previous = None;
        for (step, zones) in [(0, zones.0), (1, zones.1), (2, zones.1)] {
            let present = nodes.iter().zip(0..).filter(|((.., absent), number)| *absent != step || *number == 0);
            let members = present.map(|((draw, weight, _), number)| match draw {
                0..4 => member(number, "z0", *weight),
                _ => on(number, draw % machines % zones, draw % machines, *weight),
            });
            let layout = Layout::plan(input(1 << bits, n, members.collect()), previous.as_ref()).unwrap();
            check(&layout);
            previous = Some(layout);
        }
    }
}
