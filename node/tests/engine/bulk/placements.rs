//! Settled values: what does not cause a visit to them, and what does.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::bulk::{Bulk, BulkInput, BulkMessage, BulkOptions, row};
use kvorum_node::engine::{ClientId, ClusterView, Verdict};
use kvorum_node::epoch::Epoch;
use kvorum_node::limits::FRAGMENT_JOBS;
use kvorum_protocol::Actor;
use kvorum_protocol::message::{Features, GetRange, LocatePart, Request, Response};
use kvorum_ring::ReplicationClass;
use kvorum_store::{Files, FragmentJob, open_fragments};

use super::reconstruction::store_values;
use super::{Flight, MINUTES, Nodes, PIECE, UPLOAD, options, request_options, value};
use crate::cluster::{bucket, key, node_id};

const SOON: u64 = 5_000;
const VALUES: u64 = 20;

/// Nodes without a slow pass, whose comparisons split every range.
fn nodes_of(count: usize) -> Nodes {
    let mut nodes = Nodes::new(count);
    nodes.options =
        BulkOptions { slow_pass_ms: u64::MAX / 2_000_000, listed_placements: 1, ..options() };
    for node in 0..count {
        nodes.kill(node);
        nodes.start(node);
    }
    nodes.pass(SOON, None);
    nodes
}

fn with_settled_values(count: usize) -> Nodes {
    let mut nodes = nodes_of(count);
    store_values(&mut nodes, VALUES);
    // The first round has found one upload open, and left it to the next.
    nodes.pass(MINUTES + SOON, None);
    assert_eq!(nodes.settled(), count as u64 * VALUES);
    nodes.looked_up.clear();
    nodes
}

impl Nodes {
    fn settled(&self) -> u64 {
        self.nodes.iter().map(|node| node.machine.settled_uploads().count() as u64).sum()
    }

    fn fragments(&self) -> u64 {
        let files = self.nodes.iter().map(|node| open_fragments(&*node.files).unwrap().len());
        files.sum::<usize>() as u64
    }

    /// The uploads that were visited since the last call.
    fn take_visited(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.looked_up).into_iter().map(|upload| upload.0).collect()
    }

    fn remove_file(&mut self, node: usize, upload: u64) {
        let names = open_fragments(&*self.nodes[node].files).unwrap();
        let name = names.iter().find(|name| name.upload.0 == upload).unwrap();
        self.nodes[node].files.remove(&name.to_string()).unwrap();
        self.nodes[node].files.sync_dir().unwrap();
    }

    /// Removes a value from the mock engine, and gives one node's notice of that.
    fn replace(&mut self, upload: u64, owner: usize) {
        let position = self.held.iter().position(|value| value.dot.actor.0 == upload).unwrap();
        let manifest = self.held.remove(position).large.unwrap();
        self.verdict = Verdict::Replaced;
        self.notify(Actor(upload), vec![manifest.parts[0].partition], owner);
    }

    fn notify(&mut self, upload: Actor, partitions: Vec<kvorum_ring::PartitionId>, owner: usize) {
        let key = open_fragments(&*self.nodes[owner].files).unwrap()[0].key;
        self.tell(owner, BulkInput::Replaced { key, upload, partitions });
    }

    /// Answers a request, and returns how many peers were asked for their fragments meanwhile.
    fn count_surveyed(&mut self, node: usize, request: Request) -> usize {
        self.next += 1;
        let (request_id, mut surveyed) = (self.next, 0);
        self.tell(node, BulkInput::Client { client: ClientId(1), request_id, request });
        while let Some(flight) = self.in_flight.pop_front() {
            if let Flight::Frame { frame, .. } = &flight {
                surveyed += usize::from(matches!(frame.message, BulkMessage::Find(_)));
            }
            self.arrive(flight);
        }
        let response = self.replies.remove(&request_id);
        assert!(matches!(response, Some(Response::Range(_) | Response::PartHolders(_))));
        surveyed
    }
}

#[test]
fn neither_time_nor_a_restart_causes_a_visit() {
    for count in [1, 3, 6] {
        let mut nodes = with_settled_values(count);
        nodes.pass(5 * MINUTES, None);
        for node in 0..count {
            nodes.kill(node);
            nodes.pass(MINUTES, None);
            nodes.start(node);
            nodes.pass(SOON, None);
            assert!(nodes.is_safe() && nodes.nodes[node].machine.is_ready());
        }
        assert_eq!(nodes.take_visited(), [0; 0], "{count} nodes");
    }
}

#[test]
fn an_outage_puts_each_value_at_risk_without_a_visit() {
    let mut nodes = with_settled_values(3);
    nodes.kill(0);
    assert_eq!((nodes.counted(), nodes.listed().len() as u64), ((VALUES, 0), VALUES));
    nodes.pass(MINUTES, None);
    assert_eq!((nodes.counted(), nodes.take_visited()), ((VALUES, 0), vec![]));
    nodes.kill(1);
    nodes.pass(4 * SOON, None);
    let status = nodes.nodes[2].machine.status();
    assert_eq!((status.at_risk.counted, status.unreadable), (VALUES, VALUES));
}

#[test]
fn a_restart_visits_only_the_value_whose_file_was_removed_meanwhile() {
    let mut nodes = with_settled_values(3);
    nodes.kill(1);
    nodes.remove_file(1, 7);
    nodes.start(1);
    let until_ns = nodes.now.after_ms(SOON);
    while !nodes.nodes[1].machine.is_ready() {
        assert!(nodes.now.mono_ns < until_ns);
        if !nodes.step(1, |_| false) {
            nodes.tick(10);
        }
    }
    assert_eq!((nodes.fragments(), nodes.take_visited()), (6 * VALUES, vec![7]));
}

#[test]
fn an_old_disk_image_gets_what_it_lacks_and_loses_what_was_deleted() {
    let mut nodes = with_settled_values(3);
    let image = (Arc::clone(&nodes.nodes[1].files), nodes.nodes[1].placements.clone());
    nodes.kill(1);
    nodes.start(1);
    nodes.pass(SOON, None);
    nodes.replace(3, 0);
    nodes.upload = Actor(VALUES);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    let mut added = nodes.held[0].clone();
    added.dot.actor = nodes.upload;
    added.large.as_mut().unwrap().parts = vec![part];
    nodes.held.push(added);
    nodes.pass(SOON, None);
    nodes.kill(1);
    (nodes.nodes[1].files, nodes.nodes[1].placements) = image;
    nodes.start(1);
    nodes.pass(SOON, None);
    assert!(nodes.is_safe() && nodes.spread(&part) == [2, 2, 2]);
    assert_eq!((nodes.fragments(), nodes.take_visited()), (6 * VALUES, vec![3, VALUES]));
}

#[test]
fn a_file_that_is_removed_under_a_running_node_is_reconstructed() {
    let mut nodes = with_settled_values(6);
    nodes.remove_file(4, 7);
    nodes.pass(MINUTES + SOON, None);
    assert_eq!((nodes.fragments(), nodes.take_visited()), (6 * VALUES, vec![7]));
}

#[test]
fn a_notice_frees_a_replaced_value_and_no_other() {
    let mut nodes = with_settled_values(6);
    let partition = nodes.held[5].large.as_ref().unwrap().parts[0].partition;
    nodes.notify(Actor(5), vec![partition], 0);
    nodes.replace(7, 0);
    nodes.pass(SOON, None);
    assert_eq!((nodes.fragments(), nodes.take_visited()), (6 * (VALUES - 1), vec![5, 7]));
}

#[test]
fn a_holder_that_has_missed_the_notice_learns_from_a_comparison() {
    let mut nodes = with_settled_values(3);
    nodes.replace(7, 0);
    nodes.in_flight.retain(|flight| !matches!(flight, Flight::Frame { .. }));
    nodes.pass(MINUTES + SOON, None);
    assert_eq!((nodes.fragments(), nodes.take_visited()), (6 * (VALUES - 1), vec![7]));
}

#[test]
fn a_new_replication_factor_causes_no_visit() {
    let mut nodes = with_settled_values(3);
    let (epoch, name) = (&nodes.view.epoch, nodes.view.layout().name());
    let class = ReplicationClass::with_copies(2).unwrap();
    let layout =
        Arc::new(epoch.layout.with_class(class, (name.lineage, name.version + 1)).unwrap());
    let number = epoch.number + 1;
    nodes.adopt(Epoch { number, since: number, layout, ..Epoch::clone(epoch) });
    nodes.pass(MINUTES + SOON, None);
    assert_eq!((nodes.settled(), nodes.take_visited()), (3 * VALUES, vec![]));
}

#[test]
fn a_failed_removal_is_repeated() {
    let mut nodes = with_settled_values(3);
    nodes.replace(7, 0);
    nodes.nodes[1].fails_removals = true;
    nodes.pass(3 * MINUTES, None);
    assert_eq!(nodes.fragments(), 6 * (VALUES - 1) + 2);
    nodes.nodes[1].fails_removals = false;
    nodes.pass(MINUTES + SOON, None);
    assert_eq!(nodes.fragments(), 6 * (VALUES - 1));
}

#[test]
fn a_node_with_a_new_log_keeps_its_fragments_until_all_members_have_answered() {
    let mut nodes = with_settled_values(3);
    (0..3).for_each(|node| nodes.kill(node));
    // In a second catalog, every value seems deleted.
    (nodes.held, nodes.verdict) = (Vec::new(), Verdict::Replaced);
    for node in 0..2 {
        let view = Arc::clone(&nodes.view);
        let new_disk = Bulk::new(node_id(node), options(), 1, view, Vec::new()).with_new_disk(true);
        nodes.nodes[node].machine = new_disk;
        nodes.nodes[node].placements.clear();
        nodes.start(node);
    }
    nodes.pass(5 * MINUTES, None);
    assert_eq!(nodes.fragments(), 6 * VALUES);
    nodes.start(2);
    nodes.pass(3 * MINUTES, None);
    assert_eq!(nodes.fragments(), 0);
}

#[test]
fn the_slow_pass_skips_values_whose_holder_is_down() {
    let mut nodes = Nodes::new(3);
    store_values(&mut nodes, 3);
    nodes.pass(2 * MINUTES + SOON, None);
    nodes.kill(2);
    nodes.take_visited();
    nodes.pass(4 * MINUTES, None);
    assert_eq!(nodes.take_visited(), Vec::<u64>::new());
}

#[test]
fn the_slow_pass_frees_a_value_without_any_notice() {
    let mut nodes = Nodes::new(3);
    store_values(&mut nodes, 3);
    nodes.pass(SOON, None);
    (nodes.held, nodes.verdict) = (Vec::new(), Verdict::Replaced);
    nodes.pass(4 * MINUTES, None);
    assert_eq!(nodes.fragments(), 0);
}

#[test]
fn a_member_that_goes_back_to_an_earlier_release_ends_the_placements() {
    let mut nodes = with_settled_values(3);
    let features = Features(Features::KNOWN.0 & !Features::PLACEMENTS.0);
    let mut view = ClusterView::clone(&nodes.view);
    view.members[2].features = features;
    let earlier = BulkOptions { trusts_placements: false, ..nodes.options };
    let held = open_fragments(&*nodes.nodes[2].files).unwrap();
    nodes.nodes[2].machine = Bulk::new(node_id(2), earlier, 9, Arc::new(view), held);
    for other in 0..2 {
        nodes.tell(other, BulkInput::Greeted { peer: node_id(2), features });
        nodes.tell(2, BulkInput::PeerUp(node_id(other)));
    }
    nodes.pass(SOON, None);
    assert!(nodes.is_safe() && nodes.settled() == 0);
}

#[test]
fn a_read_asks_only_the_preferred_holders_and_a_holder_asks_nobody() {
    let mut nodes = nodes_of(12);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    let preferred = row(&nodes.view, part.partition);
    let others = Vec::from_iter((0..12).filter(|node| !preferred.contains(&node_id(*node))));
    let (upload, options) = (UPLOAD, request_options());
    let range = |length| {
        let (bucket, key) = (bucket(), key("k"));
        Request::GetRange(GetRange {
            unverified: false,
            bucket,
            key,
            upload,
            part,
            offset: 0,
            length,
            options: request_options(),
        })
    };
    let locate = LocatePart { bucket: bucket(), key: key("k"), upload, part, options };
    assert_eq!(nodes.count_surveyed(others[0], Request::LocatePart(locate)), 6);
    assert_eq!(nodes.count_surveyed(others[1], range(PIECE)), 6);
    let first_holder = nodes.lying(&part).iter().position(|held| held.contains(&0)).unwrap();
    assert_eq!(nodes.count_surveyed(first_holder, range(10)), 0);

    nodes.remove_file(first_holder, UPLOAD.0);
    let read: Bytes = nodes.range(first_holder, &part, 0, 10).unwrap();
    assert_eq!(read, value(PIECE)[..10]);
}

#[test]
fn a_restart_does_not_hide_a_fragment_that_was_found_unreadable() {
    let mut nodes = Nodes::new(6);
    store_values(&mut nodes, 1);
    nodes.pass(2 * MINUTES, None);
    assert_eq!(nodes.settled(), 6);
    nodes.nodes[2].files.set_unreadable(true);
    nodes.pass(2 * MINUTES, None);
    nodes.kill(2);
    nodes.nodes[2].files.set_unreadable(false);
    nodes.start(2);
    assert_eq!(nodes.nodes[2].machine.settled_uploads().count(), 0);
}

#[test]
fn a_silent_preferred_holder_delays_a_read_only_once() {
    let mut nodes = nodes_of(12);
    let part = nodes.store(0, &value(PIECE)).unwrap();
    let lying = nodes.lying(&part);
    nodes.nodes[lying.iter().position(|held| held.contains(&5)).unwrap()].is_silent = true;
    let reader = lying.iter().position(|held| held.is_empty()).unwrap();
    let until_ns = nodes.now.after_ms(nodes.options.patience_ms);
    assert_eq!(nodes.range(reader, &part, 0, PIECE).unwrap(), value(PIECE));
    assert!(nodes.now.mono_ns <= until_ns);
}

#[test]
fn many_deletes_on_a_slow_disk_neither_refuse_reads_nor_wait_for_a_round() {
    let deleted = 2 * FRAGMENT_JOBS as u64;
    let mut nodes = nodes_of(3);
    let parts = store_values(&mut nodes, deleted + 1);
    nodes.pass(MINUTES + SOON, None);
    for upload in (0..=deleted).filter(|upload| Actor(*upload) != UPLOAD) {
        nodes.replace(upload, 0);
    }
    let mut removals = Vec::new();
    for _ in 0..SOON / 100 {
        while let Some(flight) = nodes.in_flight.pop_front() {
            match flight {
                Flight::Disk { what: FragmentJob::Remove { .. }, .. } => removals.push(flight),
                flight => nodes.arrive(flight),
            }
        }
        nodes.tick(100);
    }
    assert!(!removals.is_empty());
    assert_eq!(nodes.range(0, &parts[UPLOAD.0 as usize], 0, PIECE), Ok(value(PIECE)));
    nodes.in_flight.extend(removals);
    nodes.pass(SOON, None);
    assert_eq!(nodes.fragments(), 6);
}
