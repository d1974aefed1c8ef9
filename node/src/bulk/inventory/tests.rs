//! The inventory against a plain model, and its size.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::{Actor, PartId};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::FragmentName;

use super::{Entry, Inventory, Placement};
use crate::bulk::Draws;
use crate::bulk::message::{KeyRange, UploadName};

const ME: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);

/// Spreads numbers over all slices.
fn name(key: u64, part: u64, index: u8) -> FragmentName {
    let key = KeyHash(u128::from(key.wrapping_mul(0x9e37_79b9_7f4a_7c15)) << 64);
    FragmentName { key, upload: Actor(7), part: PartId(part), index }
}

fn settle(inventory: &mut Inventory, upload: UploadName, other: NodeId) {
    let holdings = BTreeMap::from([(ME, BTreeSet::from([0])), (other, BTreeSet::from([1]))]);
    let found = BTreeMap::from([(PartId(0), holdings)]);
    inventory.begin_visit(upload);
    inventory.end_survey(upload, Some(Placement::of(upload, &found, 1)));
}

fn all<T: Copy>(next: impl Fn(Option<T>) -> Option<T>) -> Vec<T> {
    std::iter::successors(next(None), |last| next(Some(*last))).collect()
}

/// The sums of a range must be those of the placements in its children, at every depth.
fn check_sums(inventory: &Inventory, key: KeyHash) {
    for range in (0..KeyRange::MAX_DEPTH).map(|depth| KeyRange::around(key, depth)) {
        for (child, sum) in range.children().zip(inventory.sums(PEER, range)) {
            let placements = inventory.shared_with(PEER, child).map(|it| it.placement);
            assert_eq!(placements.fold(0, u64::wrapping_add), sum);
        }
    }
}

#[test]
fn random_changes_leave_it_equal_to_a_model() {
    let mut draws = Draws { seed: 1, drawn: 0 };
    let mut inventory = Inventory::new(ME, Vec::new(), None);
    inventory.set_reachable(NodeId(3), true);
    let mut held = BTreeSet::new();
    // Each settled upload, with its other holder.
    let mut settled = BTreeMap::new();
    for _ in 0..3_000 {
        let mut name = name(draws.next() % 8, draws.next() % 2, (draws.next() % 2 * 31) as u8);
        // Neighbouring keys share a slice.
        name.key.0 += u128::from(draws.next() % 3) << 108;
        let upload = UploadName::of(&name);
        match draws.next() % 6 {
            0 | 1 => {
                inventory.insert(name);
                if held.insert(name) {
                    settled.remove(&upload);
                }
            }
            2 | 3 => {
                let was_held = held.remove(&name);
                assert_eq!(inventory.remove(&name), was_held);
                if was_held {
                    settled.remove(&upload);
                }
            }
            4 => {
                inventory.make_urgent(upload);
                settled.remove(&upload);
            }
            _ => {
                let other = NodeId(2 + u128::from(draws.next() % 2));
                settle(&mut inventory, upload, other);
                if held.range(upload.fragment_names()).next().is_some() {
                    settled.insert(upload, other);
                }
            }
        }
        let uploads = BTreeSet::from_iter(held.iter().map(UploadName::of));
        let due = uploads.iter().copied().filter(|it| !settled.contains_key(it));
        let on_peer = settled.iter().filter(|(_, holder)| **holder == PEER);
        let waiting = Vec::from_iter(on_peer.map(|(upload, _)| *upload));
        assert_eq!(all(|last| inventory.next_fragment(last)), Vec::from_iter(held.clone()));
        assert_eq!((inventory.fragments(), inventory.uploads()), (held.len(), uploads.len()));
        assert_eq!(all(|last| inventory.next_due(last)), Vec::from_iter(due));
        assert_eq!(inventory.has_urgent(), inventory.next_urgent(None).is_some());
        assert_eq!(inventory.waiting().known, waiting.len() as u64);
        assert_eq!(all(|last| inventory.next_counted(last)), waiting);
        check_sums(&inventory, name.key);
    }
}

#[test]
fn a_change_during_a_visit_keeps_the_upload_from_being_settled() {
    let upload = UploadName::of(&name(1, 0, 0));
    let mut inventory = Inventory::new(ME, vec![name(1, 0, 0), name(1, 0, 1)], None);
    inventory.begin_visit(upload);
    inventory.remove(&name(1, 0, 1));
    inventory.end_survey(upload, Some(Placement::of(upload, &BTreeMap::new(), 1)));
    assert_eq!((inventory.placement(upload), inventory.next_urgent(None)), (None, Some(upload)));
}

#[test]
fn a_saved_placement_counts_only_with_the_same_fragments_and_layout() {
    let held = vec![name(1, 0, 0), name(1, 0, 1)];
    let mut inventory = Inventory::new(ME, held.clone(), None);
    settle(&mut inventory, UploadName::of(&held[0]), PEER);
    let (_, saved) = inventory.take_unsaved().unwrap();
    assert!(!inventory.has_unsaved());
    let is_restored = |held: &[FragmentName], basis: u64, saved: &[u8]| {
        let mut restored = Inventory { basis, ..Inventory::new(ME, held.to_vec(), None) };
        restored.restore(&saved.to_vec().into());
        restored.has_placements()
    };
    assert!(is_restored(&held, 0, &saved));
    assert!(!is_restored(&held, 1, &saved));
    for other in [&[][..], &held[..1], &[held[0], held[1], name(1, 1, 0)]] {
        assert!(!is_restored(other, 0, &saved));
    }
    for position in 0..saved.len() {
        let mut corrupt = saved.to_vec();
        corrupt[position] ^= 1;
        assert!(!is_restored(&held, 0, &corrupt) && !is_restored(&held, 0, &saved[..position]));
    }
}

fn bytes_per_entry(entries: u64) -> f64 {
    let mut held = Vec::from_iter((0..entries).map(|key| name(key, 0, 0)));
    held.sort_unstable();
    let inventory = Inventory::new(ME, held, None);
    let capacity: usize = inventory.slices.values().map(|slice| slice.entries.capacity()).sum();
    (capacity * size_of::<Entry>()) as f64 / entries as f64
}

/// `ENTRIES=10000000` measures the size that matters, and takes a gigabyte of memory.
#[test]
#[expect(clippy::disallowed_methods, reason = "the size of a measurement is chosen by hand")]
fn an_entry_takes_at_most_64_bytes() {
    let entries = std::env::var("ENTRIES").map_or(100_000, |it| it.parse().unwrap());
    let bytes = bytes_per_entry(entries);
    println!("{entries} entries take {bytes:.1} bytes each");
    // With ten million entries, the slices' counts and sums add less than a byte to each.
    assert!(bytes <= 63.0);
}
