//! Fragment migration after a layout change: values stay readable, redundancy never drops, and the engine learns the progress.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use kvorum_node::bulk::{BulkInput, BulkMessage, FragmentCount, row};
use kvorum_node::engine::{ClientId, Verdict};
use kvorum_node::epoch::{Epoch, Phase};
use kvorum_protocol::Part;
use kvorum_protocol::message::{GetRange, LocatePart, Request, RequestError, Response};
use kvorum_ring::{Layout, LayoutInput, Member};
use kvorum_store::Files;

use super::{Flight, MINUTES, Nodes, PIECE, UPLOAD, request_options, twos, value};
use crate::cluster::{bucket, key, node_id};

const LENGTH: u32 = 2 * PIECE + 5;

/// Shorter than the interval between rounds.
const SOON: u64 = 5_000;

impl Nodes {
    /// Creates `count` nodes, of which `members` are in the layout.
    fn of(count: usize, members: Range<usize>) -> Nodes {
        let mut nodes = Nodes::new(count);
        let layout = nodes.plan(members);
        nodes.adopt(Epoch::first(layout));
        nodes
    }

    fn plan(&self, members: impl IntoIterator<Item = usize>) -> Arc<Layout> {
        let layout = self.view.layout();
        let input = LayoutInput {
            lineage: 1,
            version: layout.name().version + 1,
            partitions: layout.partitions(),
            classes: layout.classes().collect(),
            members: members.into_iter().map(|node| Member::new(node_id(node))).collect(),
        };
        Arc::new(Layout::plan(input, Some(layout)).unwrap())
    }

    pub(super) fn adopt(&mut self, epoch: Epoch) {
        self.adopt_at(epoch, 0..self.nodes.len());
    }

    fn adopt_at(&mut self, epoch: Epoch, nodes: impl IntoIterator<Item = usize>) {
        self.view = Arc::new(self.view.with_epoch(Arc::new(epoch)));
        for node in nodes {
            if self.nodes[node].is_up {
                self.tell(node, BulkInput::View(Arc::clone(&self.view)));
            }
        }
    }

    fn entering(&self, phase: Phase) -> Epoch {
        let number = self.view.epoch.number + 1;
        Epoch { number, since: number, phase, ..Epoch::clone(&self.view.epoch) }
    }

    /// The epoch that switches to a layout of `members` and starts the handover phase.
    fn switched(&self, members: impl IntoIterator<Item = usize>) -> Epoch {
        let (former, layout) = (Arc::clone(&self.view.epoch.layout), self.plan(members));
        let mut epoch = self.entering(Phase::HandingOver { former: Arc::clone(&former) });
        let left = former.members().iter().map(|member| member.id);
        let left = left.filter(|id| layout.member(*id).is_none() && !epoch.gone.contains(id));
        epoch.leaving.extend(left.collect::<Vec<_>>());
        Epoch { layout, ..epoch }
    }

    fn switch(&mut self, members: impl IntoIterator<Item = usize>) {
        self.adopt(self.switched(members));
    }

    /// Stops a node and declares it lost.
    fn bury(&mut self, node: usize) {
        self.kill(node);
        let mut epoch = Epoch::clone(&self.view.epoch);
        epoch.number += 1;
        epoch.leaving.remove(&node_id(node));
        epoch.gone.insert(node_id(node));
        self.adopt(epoch);
    }

    /// Stores a value with this number of parts, and lets the first maintenance round finish.
    pub(super) fn store_value(&mut self, parts: u32) -> Vec<Part> {
        let store = |number| self.store(number, &value(LENGTH)).unwrap();
        let parts: Vec<Part> = (0..parts).map(store).collect();
        self.hold(&parts);
        self.pass(SOON, None);
        self.sealed = 0;
        parts
    }

    /// The sealed fragments of a part on the disks of the nodes that are up.
    pub(super) fn lying(&self, part: &Part) -> Vec<BTreeSet<u8>> {
        let infix = format!("-{:016x}-", part.id.0);
        let index = |file: &String| u8::from_str_radix(file.split_once(&infix)?.1, 16).ok();
        let files = self.nodes.iter().map(|node| (node.is_up, node.files.list().unwrap()));
        files
            .map(|(is_up, files)| files.iter().filter(|_| is_up).filter_map(index).collect())
            .collect()
    }

    pub(super) fn loads(&self, part: &Part) -> Vec<usize> {
        self.lying(part).iter().map(BTreeSet::len).collect()
    }

    /// How many arbitrary node losses the part survives, capped at two.
    pub(super) fn bears(&self, part: &Part) -> usize {
        let lying = self.lying(part);
        let is_left = |lost: [usize; 2]| {
            let left = lying.iter().enumerate().filter(|(node, _)| !lost.contains(node));
            let left: BTreeSet<&u8> = left.flat_map(|(_, held)| held).collect();
            left.len() >= part.coding.data.into()
        };
        let one = (0..lying.len()).all(|node| is_left([node, node]));
        usize::from(one) + usize::from(twos(lying.len()).all(is_left))
    }

    fn count(&self, node: usize) -> FragmentCount {
        self.nodes[node].count.expect("it has said what it holds")
    }

    pub(super) fn to_move(&self) -> u64 {
        let up = (0..self.nodes.len()).filter(|node| self.nodes[*node].is_up);
        up.map(|node| self.count(node).to_move).sum()
    }

    /// Delivers events one at a time until migration is complete, and checks the disks after each.
    fn follow(&mut self, parts: &[Part], bears: usize) {
        let until_ns = self.now.after_ms(SOON);
        while self.to_move() > 0 || !self.in_flight.is_empty() {
            match self.in_flight.pop_front() {
                Some(flight) => {
                    let is_disk = matches!(flight, Flight::Disk { .. });
                    self.arrive(flight);
                    for part in parts.iter().filter(|_| is_disk) {
                        assert!(self.bears(part) >= bears, "{:?}", self.lying(part));
                    }
                }
                None => self.tick(50),
            }
            assert!(self.now.mono_ns < until_ns, "{} are left", self.to_move());
        }
    }

    pub(super) fn tick(&mut self, ms: u64) {
        self.now.mono_ns = self.now.after_ms(ms);
        for node in 0..self.nodes.len() {
            if self.nodes[node].is_up {
                self.tell(node, BulkInput::Tick);
            }
        }
    }

    /// Delivers up to `most` messages, except those that match `waits`. False when no others are in flight.
    pub(super) fn step(&mut self, most: usize, waits: impl Fn(&Flight) -> bool) -> bool {
        (0..most).all(|_| {
            let next = self.in_flight.iter().position(|flight| !waits(flight));
            let flight = next.and_then(|next| self.in_flight.remove(next));
            flight.map(|flight| self.arrive(flight)).is_some()
        })
    }

    /// Asserts that every part is readable and evenly spread over its preference list.
    fn check_spread(&mut self, parts: &[Part]) {
        for part in parts {
            let (row, loads) = (row(&self.view, part.partition), self.loads(part));
            let (inside, outside): (Vec<usize>, Vec<usize>) =
                (0..loads.len()).partition(|node| row.contains(&node_id(*node)));
            let held = || inside.iter().map(|node| loads[*node]);
            assert!(held().max().unwrap() <= held().min().unwrap() + 1, "{loads:?}");
            assert!(outside.iter().all(|node| loads[*node] == 0), "{loads:?}");
            assert!(self.bears(part) >= [0, 0, 1, 1, 1, 1, 2][row.len()], "{loads:?}");
            assert_eq!(self.range(inside[0], part, 0, LENGTH).unwrap(), value(LENGTH));
        }
    }
}

#[test]
fn fragments_follow_at_once_with_the_fewest_moves_and_no_loss_of_redundancy() {
    for (from, to, bears, moves) in [
        (0..3, 0..4, 1, 1),
        (0..3, 0..6, 1, 3),
        (0..6, 0..3, 1, 3),
        (0..3, 1..4, 1, 2),
        (0..3, 3..6, 1, 6),
        (0..6, 1..7, 2, 1),
        (0..3, 0..2, 1, 4),
        (0..3, 3..5, 1, 8),
        (0..3, 0..1, 0, 4),
        (0..2, 0..6, 1, 1),
        (0..1, 0..3, 0, 1),
        (0..1, 1..7, 0, 3),
    ] {
        let mut nodes = Nodes::of(7, from.clone());
        let parts = nodes.store_value(3);
        assert_eq!(nodes.to_move(), 0);
        nodes.switch(to.clone());
        assert!(nodes.to_move() > 0, "nothing is known yet");
        nodes.follow(&parts, bears);
        nodes.check_spread(&parts);
        assert_eq!(nodes.sealed, 3 * moves, "{from:?} to {to:?}");
        for node in 0..7 {
            let held = parts.iter().map(|part| nodes.loads(part)[node] as u64).sum();
            assert_eq!(nodes.count(node), FragmentCount { since: 1, to_move: 0, held });
        }
    }
}

#[test]
fn in_a_large_cluster_each_part_moves_to_its_own_preference_list() {
    let mut nodes = Nodes::of(10, 0..7);
    let parts = nodes.store_value(8);
    nodes.switch(2..10);
    nodes.follow(&parts, 2);
    nodes.check_spread(&parts);
}

#[test]
fn placement_does_not_change_while_records_are_copied_or_after_a_cancel() {
    let mut nodes = Nodes::of(6, 0..3);
    let target = nodes.plan(1..6);
    nodes.adopt(nodes.entering(Phase::Copying { target: Arc::clone(&target) }));
    let parts = nodes.store_value(3);
    nodes.pass(2 * MINUTES, None);
    nodes.adopt(nodes.entering(Phase::HandingOver { former: target }));
    nodes.pass(2 * MINUTES, None);
    parts.iter().for_each(|part| assert_eq!(nodes.loads(part), [2, 2, 2, 0, 0, 0]));
    assert_eq!(
        (nodes.sealed, nodes.count(5)),
        (0, FragmentCount { since: 2, to_move: 0, held: 0 })
    );
}

#[test]
fn changes_in_a_row_and_restarts_overtake_the_moves() {
    for steps in (0..400).step_by(23) {
        let mut nodes = Nodes::of(7, 0..3);
        let parts = nodes.store_value(2);
        for members in [0..6, 2..7, 4..7] {
            nodes.switch(members);
            nodes.step(steps, |_| false);
            nodes.kill(2);
            nodes.in_flight.retain(|flight| !matches!(flight, Flight::Disk { node: 2, .. }));
            nodes.start(2);
            parts.iter().for_each(|part| assert!(nodes.bears(part) >= 1, "{steps}"));
        }
        nodes.pass(MINUTES, None);
        nodes.check_spread(&parts);
        assert!((0..4).all(|node| nodes.count(node).held == 0) && nodes.to_move() == 0, "{steps}");
    }
}

/// The new holders answer the reader before the fragments move, and the old holders afterwards.
#[test]
fn a_reader_finds_fragments_while_they_migrate() {
    for is_finish in [false, true] {
        let mut nodes = Nodes::of(7, 0..3);
        let part = nodes.store_value(1)[0];
        let (bucket, key, options) = (bucket(), key("k"), request_options());
        let range = GetRange {
            bucket,
            key,
            upload: UPLOAD,
            part,
            offset: 0,
            length: 9,
            options,
            unverified: false,
        };
        let request = if is_finish { nodes.end_of(&[part]) } else { Request::GetRange(range) };
        nodes.switch(3..6);
        nodes.tell(6, BulkInput::Client { client: ClientId(1), request_id: 0, request });
        let waits = |flight: &Flight| match flight {
            Flight::Frame { from: 6, to: 0..3, frame } => {
                !matches!(frame.message, BulkMessage::Found { .. })
            }
            _ => false,
        };
        for _ in 0..5 {
            nodes.step(usize::MAX, waits);
            nodes.tick(1);
        }
        assert_eq!(nodes.loads(&part)[..3], [0; 3]);
        nodes.pass(1_000, Some(0));
        match nodes.replies.remove(&0) {
            Some(Response::Range(read)) => assert_eq!(read.bytes, value(9)),
            reply => assert_eq!((reply, nodes.passed.len()), (None, 1)),
        }
    }
}

#[test]
fn direct_readers_are_told_the_new_holders_and_served_by_the_old_ones() {
    let mut nodes = Nodes::of(6, 0..3);
    let part = nodes.store_value(1)[0];
    let locate = |nodes: &mut Nodes| {
        let (bucket, key, options) = (bucket(), key("k"), request_options());
        let locate = LocatePart { bucket, key, upload: UPLOAD, part, options };
        match nodes.ask(4, Request::LocatePart(locate)) {
            Ok(Response::PartHolders(told)) => BTreeSet::from_iter(told.holders),
            other => panic!("{other:?}"),
        }
    };
    nodes.switch(3..6);
    assert_eq!(locate(&mut nodes).len(), 3);
    nodes.pass(MINUTES, None);
    assert_eq!(nodes.range(0, &part, 0, LENGTH).unwrap(), value(LENGTH));
    assert_eq!(locate(&mut nodes), (3..6).map(|node| Some(node_id(node))).collect());
}

/// Under the new layout node 3 keeps the shared fragments and node 0 removes them. Under the old layout it is the reverse.
#[test]
fn two_holders_that_go_by_different_layouts_do_not_both_give_a_fragment_up() {
    let mut nodes = Nodes::of(4, 0..3);
    let part = nodes.store_value(1)[0];
    let is_vouch = |flight: &Flight| matches!(flight, Flight::Frame { frame, .. } if matches!(frame.message, BulkMessage::Vouch { .. }));
    nodes.adopt_at(Epoch { leaving: BTreeSet::new(), ..nodes.switched(1..4) }, [0]);
    for _ in 0..3 {
        nodes.tick(1);
        nodes.step(usize::MAX, is_vouch);
    }
    assert_eq!(nodes.loads(&part), [2; 4]);
    for _ in 0..3 {
        nodes.tick(1_000);
        nodes.step(usize::MAX, is_vouch);
    }
    assert_eq!(nodes.in_flight.len(), 2 * 6, "each asks for all six fragments");
    while nodes.step(1, |_| false) {
        assert_eq!(nodes.bears(&part), 1, "{:?}", nodes.lying(&part));
    }
}

#[test]
fn a_fragment_is_not_given_up_for_a_copy_that_has_rotted() {
    let mut nodes = Nodes::of(4, 0..3);
    let part = nodes.store_value(1)[0];
    nodes.switch(0..4);
    while nodes.loads(&part)[3] == 0 {
        assert!(nodes.step(1, |_| false));
    }
    let files = &nodes.nodes[3].files;
    assert!(files.flip(&files.list().unwrap()[0], 12_400, 1));
    nodes.follow(&[part], 1);
    assert_eq!((nodes.sealed, nodes.reconstructed.len()), (2, 0), "it is copied once more");
}

#[test]
fn the_share_of_a_lost_node_is_reconstructed_at_once_and_counts_until_then() {
    for (count, after) in [(3, 1..4), (6, 1..7), (7, 1..7)] {
        let mut nodes = Nodes::of(7, 0..count);
        let parts = nodes.store_value(4);
        nodes.kill(0);
        nodes.pass(2 * MINUTES, None);
        assert!(nodes.sealed == 0 && !nodes.is_safe(), "it may come back");
        nodes.bury(0);
        assert!(nodes.to_move() > 0);
        assert_eq!(nodes.range(1, &parts[0], 0, LENGTH).unwrap(), value(LENGTH));
        nodes.follow(&parts, 0);
        nodes.check_spread(&parts);
        nodes.switch(after);
        nodes.follow(&parts, 1);
        nodes.check_spread(&parts);
    }
}

#[test]
fn what_is_missing_counts_while_nobody_can_say_whether_it_is_needed() {
    let mut nodes = Nodes::of(6, 0..6);
    let part = nodes.store(0, &value(LENGTH)).unwrap();
    nodes.verdict = Verdict::Unsure;
    nodes.bury(0);
    nodes.pass(SOON, None);
    assert_eq!(nodes.to_move(), 5);
    nodes.verdict = Verdict::Ending;
    nodes.pass(2 * SOON, None);
    assert_eq!((nodes.to_move(), nodes.loads(&part).iter().sum::<usize>()), (0, 5));
}

#[test]
fn a_node_leaves_whatever_became_of_the_uploads_that_it_holds() {
    for verdict in [Verdict::Open, Verdict::Ending, Verdict::Unsure, Verdict::Replaced] {
        let mut nodes = Nodes::of(4, 0..4);
        let part = nodes.store(0, &value(LENGTH)).unwrap();
        let abandoned = nodes.place(0, 1).unwrap();
        nodes.put_piece(0, &abandoned, 0, value(PIECE)).unwrap();
        nodes.verdict = verdict.clone();
        nodes.switch(1..4);
        nodes.pass(SOON, None);
        assert!(nodes.count(0).held > 0, "somebody may go on writing");
        nodes.pass(3 * SOON, None);
        assert_eq!((nodes.count(0).held, nodes.nodes[0].files.used()), (0, 0), "{verdict:?}");
        let each = if verdict == Verdict::Replaced { 0 } else { 2 };
        assert_eq!(nodes.loads(&part), [0, each, each, each], "{verdict:?}");
    }
}

#[test]
fn a_node_that_leaves_ends_what_is_being_written_and_begins_nothing() {
    let mut nodes = Nodes::of(4, 0..3);
    let first = nodes.store(0, &value(PIECE)).unwrap();
    let [begun, unbegun] = [1, 2].map(|number| nodes.place(0, number).unwrap());
    nodes.put_piece(0, &begun, 0, value(PIECE)).unwrap();
    nodes.switch(1..4);
    nodes.pass(SOON, None);
    assert_eq!(nodes.count(0).held, 2);
    nodes.put_piece(1, &begun, 1, value(7)).unwrap();
    let second = nodes.seal(0, &begun, PIECE + 7).unwrap();
    nodes.pass(1_000, None);
    assert_eq!(nodes.count(0).held, 0);
    let refused = nodes.put_piece(0, &unbegun, 0, value(PIECE));
    assert!(matches!(refused, Err(RequestError::Unavailable { .. })), "{refused:?}");
    assert_eq!(nodes.count(0).held, 0);
    nodes.bury(0);
    let refused = nodes.put_piece(1, &unbegun, 0, value(PIECE));
    assert!(matches!(refused, Err(RequestError::Unavailable { .. })), "another place will do");
    let third = nodes.store(2, &value(PIECE)).unwrap();
    nodes.finish(1, &[first, second, third]).unwrap();
}

#[test]
fn an_upload_that_was_open_when_a_node_was_lost_can_be_ended() {
    let mut nodes = Nodes::of(3, 0..3);
    let part = nodes.store(0, &value(LENGTH)).unwrap();
    nodes.bury(0);
    nodes.follow(&[part], 0);
    nodes.finish(1, &[part]).unwrap();
}

#[test]
fn a_node_does_not_leave_while_one_of_those_that_stay_is_down_or_full() {
    let mut nodes = Nodes::of(4, 0..4);
    let parts = nodes.store_value(3);
    let held = nodes.count(0).held;
    nodes.kill(3);
    nodes.switch(1..4);
    nodes.pass(20 * MINUTES, None);
    assert_eq!(nodes.count(0), FragmentCount { since: 1, to_move: held, held });
    nodes.start(3);
    nodes.nodes[3].files.set_capacity(Some(0));
    nodes.pass(MINUTES, None);
    assert!(nodes.to_move() > 0);
    nodes.nodes[3].files.set_capacity(None);
    nodes.pass(2 * MINUTES, None);
    nodes.check_spread(&parts);
    assert_eq!((nodes.to_move(), nodes.count(0).held), (0, 0));
}

#[test]
fn paused_migration_does_not_block_reconstruction() {
    let mut nodes = Nodes::of(7, 0..6);
    let parts = nodes.store_value(6);
    let give_up = |nodes: &mut Nodes| {
        nodes.pass(SOON, None);
        for (node, task) in std::mem::take(&mut nodes.postponed) {
            nodes.tell(node, BulkInput::UploadVerdict { task, verdict: Verdict::Postponed });
        }
    };
    nodes.is_paused = true;
    nodes.switch(1..7);
    give_up(&mut nodes);
    assert_eq!((nodes.sealed, nodes.count(0).to_move), (0, 6));
    nodes.wipe(1);
    (0..2).for_each(|_| give_up(&mut nodes));
    assert_eq!(nodes.sealed, 6);
    nodes.is_paused = false;
    give_up(&mut nodes);
    nodes.pass(SOON, None);
    nodes.check_spread(&parts);
}

#[test]
fn a_wiped_node_is_not_ready_while_a_holder_may_act_on_its_earlier_promise() {
    // Node 0 moves its fragment to node 6, and waits for the promise of node 1. Node 6 has promised already, and then loses its disk.
    let is_promise = |flight: &Flight| matches!(flight, Flight::Frame { from: 1, to: 0, frame } if frame.message == BulkMessage::Vouched);
    let is_check = |flight: &Flight| matches!(flight, Flight::Frame { from: 6, to: 0, frame } if matches!(frame.message, BulkMessage::Check { .. }));
    for is_promise_first in [true, false] {
        let mut nodes = Nodes::of(7, 0..6);
        let part = nodes.store_value(1)[0];
        nodes.switch(1..7);
        let run = |nodes: &mut Nodes, waits: &dyn Fn(&Flight) -> bool| {
            for _ in 0..20 {
                nodes.step(usize::MAX, waits);
                nodes.tick(50);
            }
        };
        run(&mut nodes, &is_promise);
        assert_eq!(nodes.loads(&part), [1; 7]);
        nodes.wipe(6);
        run(&mut nodes, &|flight| is_promise(flight) || is_check(flight));
        nodes.step(usize::MAX, |it| if is_promise_first { is_check(it) } else { is_promise(it) });
        let until_ns = nodes.now.after_ms(SOON);
        while !nodes.nodes[6].machine.is_ready() {
            assert!(nodes.now.mono_ns < until_ns);
            assert!(is_promise_first || nodes.bears(&part) == 2, "the check cancels the move");
            if !nodes.step(1, |_| false) {
                nodes.tick(10);
            }
        }
        assert_eq!(nodes.bears(&part), 2, "{:?}", nodes.lying(&part));
    }
}
