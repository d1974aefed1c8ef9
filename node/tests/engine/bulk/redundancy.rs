//! The failures that an acknowledged value survives, and the redundancy that nodes report.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvorum_node::bulk::BulkInput;
use kvorum_node::engine::{ClientId, ClusterView, Verdict};
use kvorum_node::epoch::Epoch;
use kvorum_protocol::message::{
    Features, LargeValueStatus, ListAtRisk, Request, RequestError, Response, TakeParts,
    UploadRequest,
};
use kvorum_protocol::{Actor, Part};
use kvorum_ring::{ClassId, Layout, LayoutInput, Member, ReplicationClass};
use kvorum_store::Files;
use kvorum_store::sim_files::SimFiles;

use super::{Flight, MINUTES, Nodes, PIECE, remove_files, repair, request_options, twos, value};
use crate::cluster::{bucket, key, node_id};

const SOON: u64 = 5_000;

impl Nodes {
    /// Adopts a layout with one zone letter per node, and `copies` as the replication factor.
    fn arrange(&mut self, zones: &str, copies: u8) {
        let member = |(node, zone): (usize, char)| Member {
            zone: zone.to_string().parse().unwrap(),
            ..Member::new(node_id(node))
        };
        let input = LayoutInput {
            lineage: 1,
            version: self.view.layout().name().version + 1,
            partitions: self.view.layout().partitions(),
            classes: vec![ReplicationClass::new(ClassId(0), copies).unwrap()],
            members: zones.chars().enumerate().map(member).collect(),
        };
        let layout = Arc::new(Layout::plan(input, None).unwrap());
        self.adopt(Epoch { number: self.view.epoch.number + 1, ..Epoch::first(layout) });
    }

    fn is_readable_without(&self, part: &Part, lost: &[usize]) -> bool {
        let mut left = self.lying(part);
        lost.iter().for_each(|node| left[*node].clear());
        let left: BTreeSet<u8> = left.into_iter().flatten().collect();
        left.len() >= part.coding.data.into()
    }

    fn statuses(&self) -> Vec<LargeValueStatus> {
        self.nodes.iter().filter(|node| node.is_up).map(|node| node.machine.status()).collect()
    }

    pub(super) fn is_safe(&self) -> bool {
        self.statuses().iter().all(LargeValueStatus::is_safe)
    }

    /// The numbers of at-risk and lost values.
    pub(super) fn counted(&self) -> (u64, u64) {
        let sum = |count: fn(&LargeValueStatus) -> u64| self.statuses().iter().map(count).sum();
        (sum(|status| status.at_risk.counted), sum(|status| status.lost.counted))
    }

    /// For each value in any node's at-risk listing: whether it is lost.
    pub(super) fn listed(&mut self) -> Vec<bool> {
        let up: Vec<usize> = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_up).collect();
        let list = Request::AtRisk(ListAtRisk { after: None, options: request_options() });
        let page = |node| match self.ask(node, list.clone()) {
            Ok(Response::AtRisk(page)) => page.values,
            other => panic!("{other:?}"),
        };
        let values = up.into_iter().flat_map(page);
        values.inspect(|value| assert_eq!(value.key, key("k"))).map(|value| value.is_lost).collect()
    }

    fn take(&mut self, upload: Actor) -> Vec<Part> {
        let (bucket, key, options) = (bucket(), key("k"), request_options());
        let take = TakeParts { bucket, key, upload, from: self.upload, options };
        self.upload = upload;
        match self.ask(0, Request::TakeParts(take)) {
            Ok(Response::UploadedParts(taken)) => taken.parts.iter().map(|it| it.part).collect(),
            other => panic!("{other:?}"),
        }
    }

    fn unsealed_files(&self) -> usize {
        let files = self.nodes.iter().flat_map(|node| node.files.list().unwrap());
        files.filter(|file| file.ends_with("unsealed")).count()
    }
}

fn is_missing(ended: &Result<(), RequestError>) -> bool {
    matches!(ended, Err(RequestError::PartsMissing { .. }))
}

#[test]
fn a_resumed_upload_counts_no_fragment_of_a_holder_that_made_no_link() {
    for (count, down, is_taken) in [(3, 2..3, false), (6, 5..6, true), (6, 4..6, false)] {
        let mut nodes = Nodes::new(count);
        let part = nodes.store(0, &value(PIECE)).unwrap();
        down.for_each(|node| nodes.kill(node));
        assert_eq!(nodes.take(Actor(8)) == [part], is_taken, "{count} nodes");
        assert_eq!(is_missing(&nodes.finish(0, &[part])), !is_taken, "{count} nodes");
    }
}

#[test]
fn an_upload_ends_while_a_holder_is_down_only_if_that_is_known_to_have_sealed() {
    let mut nodes = Nodes::new(3);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    nodes.kill(2);
    nodes.finish(0, &[part]).unwrap();
    assert!(!nodes.is_safe());

    // Node 5 has never had its fragment, and node 4 has lost its own.
    let mut nodes = Nodes::new(6);
    let place = nodes.place(0, 0).unwrap();
    nodes.kill(5);
    nodes.put_piece(0, &place, 0, value(PIECE)).unwrap();
    let part = nodes.seal(0, &place, PIECE).unwrap();
    nodes.wipe(4);
    assert!(is_missing(&nodes.finish(0, &[part])));
}

#[test]
fn a_finish_that_has_waited_for_a_holder_keeps_its_deadline() {
    let mut nodes = Nodes::new(6);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    nodes.nodes[5].is_silent = true;
    nodes.finish(0, &[part]).unwrap();
    let left_ms = nodes.passed[0].options().unwrap().deadline_ms;
    assert!((1_000..request_options().deadline_ms).contains(&left_ms), "{left_ms}");
}

#[test]
fn a_wiped_node_is_ready_only_when_every_value_has_its_full_redundancy_again() {
    for count in [2, 3, 6] {
        let mut nodes = Nodes::new(count);
        let parts = nodes.store_value(3);
        for wiped in 0..count {
            assert!(nodes.is_safe() && nodes.nodes.iter().all(|node| node.machine.is_ready()));
            nodes.wipe(wiped);
            let until_ns = nodes.now.after_ms(SOON);
            while !nodes.nodes[wiped].machine.is_ready() {
                assert!(!nodes.is_safe() && nodes.now.mono_ns < until_ns, "{count} nodes");
                if !nodes.step(1, |_| false) {
                    nodes.tick(10);
                }
            }
            assert!(parts.iter().all(|part| nodes.bears(part) == 1 + count / 6), "{count} nodes");
            nodes.pass(SOON, None);
        }
    }
}

#[test]
fn a_node_that_has_also_lost_its_metadata_is_not_ready_without_its_share() {
    for is_sole_initial_member in [false, true] {
        let mut nodes = Nodes::new(3);
        let part = nodes.store_value(1)[0];
        let mut derived = ClusterView::clone(&nodes.view);
        derived.members[1..].iter_mut().for_each(|member| member.features = Features::NONE);
        derived.members.truncate(if is_sole_initial_member { 1 } else { 3 });
        let current = std::mem::replace(&mut nodes.view, Arc::new(derived));
        nodes.wipe(0);
        nodes.tick(MINUTES);
        assert_eq!(nodes.nodes[0].machine.is_ready(), is_sole_initial_member);
        nodes.view = Arc::clone(&current);
        nodes.tell(0, BulkInput::View(current));
        assert!(!nodes.nodes[0].machine.is_ready());
        nodes.pass(SOON, None);
        assert!(nodes.nodes[0].machine.is_ready() && nodes.bears(&part) == 1);
    }
}

#[test]
fn a_node_that_was_down_during_a_put_is_not_ready_without_its_share() {
    let mut nodes = Nodes::new(6);
    nodes.kill(5);
    let part = nodes.store_value(1)[0];
    nodes.is_paused = true;
    nodes.start(5);
    nodes.pass(SOON, None);
    assert!(!nodes.nodes[5].machine.is_ready() && nodes.bears(&part) == 1);
    nodes.is_paused = false;
    for (node, task) in std::mem::take(&mut nodes.postponed) {
        nodes.tell(node, BulkInput::UploadVerdict { task, verdict: Verdict::Postponed });
    }
    nodes.pass(SOON, None);
    assert!(nodes.nodes[5].machine.is_ready() && nodes.is_safe() && nodes.bears(&part) == 2);
}

#[test]
fn a_node_becomes_ready_while_another_is_down_and_stays_so_when_that_returns() {
    let mut nodes = Nodes::new(3);
    nodes.store_value(1);
    nodes.kill(2);
    nodes.kill(1);
    nodes.start(1);
    nodes.pass(2 * SOON, None);
    assert!(nodes.nodes[1].machine.is_ready());
    assert_eq!((nodes.counted(), nodes.listed()), ((1, 0), vec![false]));
    nodes.wipe(2);
    assert!(nodes.nodes[1].machine.is_ready() && !nodes.nodes[2].machine.is_ready());
    nodes.pass(SOON, None);
    assert!(nodes.is_safe() && nodes.listed().is_empty());
}

#[test]
fn a_node_without_its_fragments_is_not_ready_while_another_is_away() {
    for (count, is_wiped) in [(3, true), (3, false), (6, true), (6, false)] {
        let mut nodes = Nodes::new(count);
        let part = nodes.store_value(1)[0];
        nodes.kill(2);
        match is_wiped {
            true => nodes.wipe(0),
            false => nodes.nodes[0].files = Arc::new(SimFiles::new()),
        }
        // Of six nodes, the four others could otherwise reconstruct its fragment.
        let second = (count == 6).then_some(3);
        second.inspect(|node| nodes.kill(*node));
        for _ in 0..2 {
            nodes.kill(0);
            nodes.start(0);
            nodes.pass(2 * MINUTES, None);
            assert!(!nodes.nodes[0].machine.is_ready(), "{count} nodes, wiped: {is_wiped}");
        }
        second.inspect(|node| nodes.start(*node));
        nodes.start(2);
        let until_ns = nodes.now.after_ms(4 * SOON);
        while !nodes.nodes[0].machine.is_ready() {
            assert!(nodes.now.mono_ns < until_ns, "{count} nodes, wiped: {is_wiped}");
            if !nodes.step(1, |_| false) {
                nodes.tick(10);
            }
        }
        assert_eq!(nodes.bears(&part), 1 + count / 6);
    }
}

#[test]
fn a_new_disk_waits_for_an_absent_member_that_alone_knows_of_a_value() {
    let mut nodes = Nodes::new(3);
    nodes.kill(1);
    let part = nodes.store_value(1)[0];
    nodes.start(1);
    nodes.pass(2 * SOON, None);
    assert_eq!(nodes.loads(&part), [1, 0, 1]);
    nodes.kill(2);
    nodes.wipe(0);
    nodes.pass(20 * MINUTES, None);
    assert!(!nodes.nodes[0].machine.is_ready());
    nodes.start(2);
    nodes.pass(4 * SOON, None);
    assert!(nodes.nodes[0].machine.is_ready() && nodes.bears(&part) == 1);
}

#[test]
fn only_a_greeting_shows_that_a_member_without_features_runs_the_first_release() {
    let mut nodes = Nodes::new(2);
    let mut derived = ClusterView::clone(&nodes.view);
    derived.members[1].features = Features::NONE;
    nodes.view = Arc::new(derived);
    nodes.wipe(0);
    for (features, is_ready) in [(Features::KNOWN, false), (Features::NONE, true)] {
        nodes.tell(0, BulkInput::Greeted { peer: node_id(1), features });
        nodes.pass(MINUTES, None);
        assert_eq!(nodes.nodes[0].machine.is_ready(), is_ready);
    }
}

#[test]
fn a_part_that_is_being_sealed_is_not_at_risk() {
    let mut nodes = Nodes::new(4);
    nodes.pass(SOON, None);
    let place = nodes.place(0, 0).unwrap();
    nodes.put_piece(0, &place, 0, value(PIECE)).unwrap();
    let seal = nodes.seal_of(&place, PIECE);
    nodes.tell(0, BulkInput::Client { client: ClientId(1), request_id: 0, request: seal });
    let is_late = |flight: &Flight| matches!(flight, Flight::Disk { node: 3, .. });
    for _ in 0..20 {
        nodes.step(usize::MAX, is_late);
        nodes.tick(100);
        assert!(nodes.is_safe() && nodes.to_move() == 0);
    }
    assert!(nodes.statuses()[0].fragments > 0 && nodes.statuses()[3].fragments == 0);
}

#[test]
fn values_survive_any_zone_whether_they_were_put_before_or_after_the_zones() {
    for zones in ["aabc", "aabbc", "aaabc", "aabbcc", "aaaabc", "aaabcd", "aaabbcc"] {
        let mut nodes = Nodes::new(zones.len());
        let mut parts = nodes.store_value(4);
        nodes.arrange(zones, 3);
        assert!(!nodes.is_safe(), "{zones}");
        parts.extend((4..8).map(|number| nodes.store(number, &value(PIECE)).unwrap()));
        let check = |nodes: &Nodes, parts: &[Part]| {
            for (part, zone) in
                parts.iter().flat_map(|part| zones.chars().map(move |it| (part, it)))
            {
                let lost: Vec<usize> = zones.match_indices(zone).map(|(node, _)| node).collect();
                assert!(nodes.is_readable_without(part, &lost), "{zones}: {:?}", nodes.lying(part));
                assert!(nodes.bears(part) > zones.len() / 6, "{zones}: {:?}", nodes.lying(part));
            }
        };
        check(&nodes, &parts[4..]);
        nodes.hold(&parts);
        nodes.pass(2 * SOON, None);
        check(&nodes, &parts);
        assert!(nodes.is_safe() && nodes.to_move() == 0, "{zones}");
    }
}

#[test]
fn with_five_copies_values_survive_any_two_of_five_nodes() {
    let mut nodes = Nodes::new(5);
    let mut parts = nodes.store_value(2);
    nodes.arrange("aaaaa", 5);
    parts.push(nodes.store(2, &value(PIECE)).unwrap());
    assert_eq!((nodes.bears(&parts[2]), nodes.loads(&parts[2])), (2, vec![1; 5]));
    nodes.hold(&parts);
    nodes.pass(SOON, None);
    assert!(twos(5).all(|lost| parts.iter().all(|part| nodes.is_readable_without(part, &lost))));
    (2..5).for_each(|node| nodes.kill(node));
    assert!(matches!(nodes.place(0, 3), Err(RequestError::Unavailable { needed: 3, got: 2, .. })));
}

#[test]
fn while_a_member_runs_an_older_release_its_rules_apply_and_it_is_not_waited_for() {
    let mut nodes = Nodes::new(5);
    nodes.arrange("aabbc", 5);
    let mut old = ClusterView::clone(&nodes.view);
    old.members[4].features.0 &= !Features::REDUNDANCY.0;
    let current = std::mem::replace(&mut nodes.view, Arc::new(old));
    nodes.adopt(Epoch::clone(&current.epoch));
    let part = nodes.store_value(1)[0];
    assert!(nodes.is_safe() && nodes.bears(&part) == 1);
    nodes.view = Arc::clone(&current);
    nodes.adopt(Epoch::clone(&current.epoch));
    nodes.pass(SOON, None);
    assert!(nodes.is_safe() && nodes.bears(&part) == 2);
}

#[test]
fn a_holder_that_cannot_write_is_passed_over_by_puts_and_by_repairs() {
    let mut nodes = Nodes::new(3);
    let earlier = nodes.store_value(1)[0];
    nodes.wipe(0);
    nodes.nodes[0].files.set_capacity(Some(0));
    nodes.pass(SOON, None);
    assert!(nodes.is_safe() && nodes.bears(&earlier) == 1, "{:?}", nodes.lying(&earlier));
    nodes.pass(MINUTES / 2, None);
    let place = nodes.place(1, 1).unwrap();
    assert_eq!(nodes.put_piece(1, &place, 0, value(PIECE)), Err(RequestError::DiskFull));
    assert!(!nodes.place(2, 1).unwrap().holders.contains(&node_id(0)), "every node has heard");
    nodes.nodes[0].files.set_capacity(None);
    nodes.pass(2 * MINUTES, None);
    assert_eq!(nodes.loads(&earlier), [2, 2, 2]);
}

#[test]
fn a_part_that_is_refused_leaves_no_file() {
    let mut nodes = Nodes::new(3);
    let place = nodes.place(0, 0).unwrap();
    nodes.put_piece(0, &place, 0, value(PIECE)).unwrap();
    let used = nodes.nodes[2].files.used();
    nodes.nodes[2].files.set_capacity(Some(used));
    for piece in 1..3 {
        assert_eq!(nodes.put_piece(0, &place, piece, value(PIECE)), Err(RequestError::DiskFull));
        nodes.pass(1, None);
        assert_eq!(nodes.unsealed_files(), 0);
    }
    // After an outage a retry may still succeed.
    nodes.nodes[2].files.set_capacity(None);
    nodes.pass(MINUTES, None);
    let place = nodes.place(0, 0).unwrap();
    nodes.kill(2);
    assert!(nodes.put_piece(0, &place, 0, value(PIECE)).is_err());
    nodes.pass(4 * SOON, None);
    assert_eq!(nodes.unsealed_files(), 0);
}

#[test]
fn a_late_piece_of_a_refused_part_does_not_make_sound_holders_look_full() {
    let mut nodes = Nodes::new(3);
    let place = nodes.place(0, 0).unwrap();
    nodes.nodes[2].files.set_capacity(Some(0));
    for piece in 0..2 {
        assert_eq!(nodes.put_piece(0, &place, piece, value(PIECE)), Err(RequestError::DiskFull));
    }
    nodes.store(0, &value(PIECE)).unwrap();
}

#[test]
fn the_parts_of_an_open_upload_can_be_discarded_and_those_of_a_value_cannot() {
    for is_open in [true, false] {
        let mut nodes = Nodes::new(3);
        let part = nodes.store_value(1)[0];
        if is_open {
            (nodes.held, nodes.verdict) = (Vec::new(), Verdict::Open);
        }
        let (upload, options) = (nodes.upload, request_options());
        let discard = UploadRequest { bucket: bucket(), key: key("k"), upload, options };
        assert_eq!(nodes.ask(0, Request::DiscardParts(discard)).is_ok(), is_open);
        nodes.pass(1, None);
        assert_eq!(nodes.lying(&part).iter().all(BTreeSet::is_empty), is_open);
        assert!(nodes.is_safe() && nodes.counted() == (0, 0));
    }
}

#[test]
fn a_lost_value_is_counted_once_and_listed_until_it_is_deleted_or_expires() {
    let ends = |lost| [(lost, Verdict::Replaced), (lost, Verdict::Ending)];
    for (lost, end) in [&[0, 1][..], &[0, 1, 2]].into_iter().flat_map(ends) {
        let mut nodes = Nodes::new(3);
        nodes.store_value(2);
        remove_files(&mut nodes, lost);
        if lost.len() == 3 {
            // With no fragment left, no holder knows of the value. Only a manual repair detects the loss.
            repair(&mut nodes, 1);
        }
        nodes.pass(2 * MINUTES, None);
        assert_eq!((nodes.counted(), nodes.listed()), ((0, 1), vec![true]), "{lost:?}");
        assert!(nodes.is_safe() && nodes.to_move() == 0, "nothing waits for it");
        (nodes.held, nodes.verdict) = (Vec::new(), end);
        nodes.pass(2 * MINUTES, None);
        assert_eq!((nodes.counted(), nodes.listed()), ((0, 0), vec![]));
    }
}
