//! A client that may write a key cannot damage its finished value. Each attack succeeds with its planted bug.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::bulk::BulkOptions;
use kvorum_node::engine::planted::Planted;
use kvorum_protocol::message::{GetValue, Request, UploadRequest};
use kvorum_protocol::{Dot, Manifest, MergeRule, Part, PartPlace};

use super::{MINUTES, Nodes, PIECE, UPLOAD, fragments, options, request_options, value};
use crate::cluster::{bucket, key, node_id};

fn six_nodes(rule: MergeRule, planted: Option<Planted>) -> Nodes {
    let mut nodes = Nodes::new(6);
    let buckets = Arc::make_mut(&mut Arc::make_mut(&mut nodes.view).buckets);
    buckets.get_mut(&bucket()).unwrap().rule = rule;
    nodes.options = BulkOptions { planted, ..options() };
    for node in 0..6 {
        nodes.kill(node);
        nodes.start(node);
    }
    nodes
}

fn store(nodes: &mut Nodes) -> (PartPlace, Part) {
    let place = nodes.place(0, 0).unwrap();
    nodes.put_piece(0, &place, 0, value(PIECE)).unwrap();
    let part = nodes.seal(0, &place, PIECE).unwrap();
    (place, part)
}

fn note_finished(nodes: &mut Nodes, part: Part) {
    let large = Some(Manifest { parts: vec![part] });
    nodes.held.push(GetValue { large, ..GetValue::new(Dot::new(UPLOAD, 2), Bytes::new()) });
}

fn forged() -> Bytes {
    vec![0xee; PIECE as usize].into()
}

fn check_attack(rule: MergeRule, planted: Planted, does_damage: fn(&mut Nodes) -> bool) {
    assert!(!does_damage(&mut six_nodes(rule, None)), "{rule:?}");
    if cfg!(feature = "planted") {
        assert!(does_damage(&mut six_nodes(rule, Some(planted))), "{planted:?} is not found");
    }
}

#[test]
fn forged_fragments_of_a_finished_value_are_not_sealed() {
    for rule in [MergeRule::Siblings, MergeRule::Consensus] {
        check_attack(rule, Planted::SealsFinishedValue, |nodes| {
            let (mut place, part) = store(nodes);
            note_finished(nodes, part);
            place.holders.rotate_left(1);
            let sealed = nodes.sealed;
            let _ = nodes.put_piece(0, &place, 0, forged());
            let _ = nodes.seal(0, &place, PIECE);
            nodes.sealed > sealed
        });
    }
}

#[test]
fn a_reconstruction_does_not_continue_a_forged_fragment() {
    check_attack(MergeRule::Consensus, Planted::RepairKeepsClientPieces, |nodes| {
        let (place, part) = store(nodes);
        note_finished(nodes, part);
        nodes.pass(MINUTES / 10, None);
        let emptied = (0..6).find(|node| node_id(*node) == place.holders[0]).unwrap();
        nodes.wipe(emptied);
        let forgery = fragments(&place, &forged()).swap_remove(0);
        let (client, request) = (kvorum_node::engine::ClientId(1), Request::PutFragment(forgery));
        nodes.tell(
            emptied,
            kvorum_node::bulk::BulkInput::Client { client, request_id: u64::MAX, request },
        );
        nodes.pass(MINUTES / 4, None);
        nodes.spread(&part) != [1; 6] || nodes.range(emptied, &part, 0, PIECE) != Ok(value(PIECE))
    });
}

#[test]
fn a_discard_does_not_empty_a_value_that_is_being_finished() {
    check_attack(MergeRule::Consensus, Planted::DiscardsDuringFinish, |nodes| {
        let (_, part) = store(nodes);
        nodes.finish(0, &[part]).unwrap();
        let discard = UploadRequest {
            bucket: bucket(),
            key: key("k"),
            upload: UPLOAD,
            options: request_options(),
        };
        nodes.ask(1, Request::DiscardParts(discard)).unwrap();
        note_finished(nodes, part);
        nodes.pass(MINUTES / 10, None);
        nodes.range(2, &part, 0, PIECE) != Ok(value(PIECE))
    });
}
