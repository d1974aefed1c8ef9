//! The order and timing of fragment reconstruction.

use bytes::Bytes;
use kvorum_node::limits::CONCURRENT_REPAIRS;
use kvorum_protocol::message::GetValue;
use kvorum_protocol::{Actor, Dot, Manifest, Part};
use kvorum_store::{Files, FragmentDone, FragmentJob, open_fragments};

use super::{MINUTES, Nodes, PIECE, value};

/// Stores `count` single-part values. Their uploads are numbered from 0.
pub(super) fn store_values(nodes: &mut Nodes, count: u64) -> Vec<Part> {
    let store = |number| {
        nodes.upload = Actor(number);
        let part = nodes.store(0, &value(PIECE)).unwrap();
        let (dot, large) = (Dot::new(nodes.upload, 2), Some(Manifest { parts: vec![part] }));
        nodes.held.push(GetValue { large, ..GetValue::new(dot, Bytes::new()) });
        part
    };
    (0..count).map(store).collect()
}

/// Restarts a node without its fragments of the matching uploads.
fn lose(nodes: &mut Nodes, node: usize, is_lost: impl Fn(Actor) -> bool) {
    nodes.kill(node);
    let mut names = open_fragments(&*nodes.nodes[node].files).unwrap();
    names.retain(|name| is_lost(name.upload));
    nodes.nodes[node].worker.run(FragmentJob::Remove { names });
    nodes.nodes[node].files.sync_dir().unwrap();
    nodes.start(node);
}

#[test]
fn of_all_values_those_with_the_fewest_fragments_left_are_reconstructed_first() {
    let mut nodes = Nodes::new(6);
    let parts = store_values(&mut nodes, 300);
    nodes.pass(MINUTES / 10, None);
    let lost = |upload: Actor| upload.0 % 3;
    lose(&mut nodes, 4, |upload| lost(upload) >= 1);
    lose(&mut nodes, 5, |upload| lost(upload) == 2);
    nodes.pass(MINUTES / 10, None);
    assert!(parts.iter().all(|part| nodes.spread(part) == [1; 6]));
    assert_eq!(nodes.reconstructed.len(), 200, "each once");
    for node in 0..6 {
        let own = nodes.reconstructed.iter().filter(|(worker, _)| *worker == node);
        let order: Vec<u64> = own.map(|(_, upload)| lost(*upload)).collect();
        // Repairs run side by side, so a few may overtake.
        let last_urgent = order.iter().rposition(|lost| *lost == 2).unwrap_or(0);
        let overtaking = order[..last_urgent].iter().filter(|lost| **lost == 1).count();
        assert!(overtaking <= CONCURRENT_REPAIRS, "node {node}: {order:?}");
    }
}

#[test]
fn a_new_disk_gets_its_share_while_another_node_keeps_its_own_during_an_outage() {
    for (absent, wiped) in [(1, 4), (4, 1)] {
        let mut nodes = Nodes::new(6);
        let parts = store_values(&mut nodes, 20);
        nodes.pass(MINUTES / 10, None);
        nodes.kill(absent);
        nodes.wipe(wiped);
        nodes.pass(MINUTES / 2, None);
        parts.iter().for_each(|part| assert_eq!(nodes.spread(part), [1; 6]));
        nodes.start(absent);
        nodes.pass(MINUTES / 2, None);
        parts.iter().for_each(|part| assert_eq!(nodes.bears(part), 2));
        assert_eq!(nodes.reconstructed.len(), parts.len(), "none was stored twice");
    }
}

#[test]
fn a_fragment_that_has_moved_leaves_its_old_place_at_once() {
    let mut nodes = Nodes::new(6);
    nodes.kill(5);
    let parts = store_values(&mut nodes, 10);
    nodes.pass(MINUTES / 10, None);
    nodes.start(5);
    nodes.pass(MINUTES / 10, None);
    parts.iter().for_each(|part| assert_eq!(nodes.spread(part), [1; 6]));
}

#[test]
fn what_cannot_be_reconstructed_is_tried_once_in_a_round() {
    let mut nodes = Nodes::new(6);
    nodes.kill(5);
    store_values(&mut nodes, 10);
    nodes.pass(MINUTES / 10, None);
    nodes.start(5);
    nodes.nodes[5].files.set_capacity(Some(0));
    nodes.pass(MINUTES / 2, None);
    // Each is tried after the check of its start, and in the round that follows. Visits that end late may repeat a few.
    assert!((20..30).contains(&nodes.moved), "{}", nodes.moved);
}

#[test]
fn a_reconstruction_finds_a_corrupt_source_without_waiting_for_the_scrub() {
    for (corrupt, lost) in [(0, 5), (3, 1)] {
        let mut nodes = Nodes::new(6);
        let part = store_values(&mut nodes, 1)[0];
        nodes.pass(MINUTES / 10, None);
        let name_at =
            |nodes: &Nodes, node: usize| open_fragments(&*nodes.nodes[node].files).unwrap()[0];
        let holder_of = |index| (0..6).find(|node| name_at(&nodes, *node).index == index).unwrap();
        let (corrupt, lost) = (holder_of(corrupt), holder_of(lost));
        assert!(nodes.nodes[corrupt].files.flip(&name_at(&nodes, corrupt).to_string(), 12_400, 1));
        lose(&mut nodes, lost, |_| true);
        nodes.pass(MINUTES / 10, None);
        assert_eq!(nodes.spread(&part), [1; 6]);
        let expected = part.coding.encode(&value(PIECE));
        for node in 0..6 {
            let name = name_at(&nodes, node);
            let exported = nodes.nodes[node].worker.run(FragmentJob::Export { name, piece: 0 });
            let FragmentDone::Exported { bytes, .. } = exported else { panic!("{exported:?}") };
            assert_eq!(bytes, expected[usize::from(name.index)]);
        }
    }
}
