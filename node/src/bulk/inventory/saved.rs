//! The saved form of a slice's placements, which spares a restart its visits.
//!
//! A placement is restored only if the layout is the same, and the disk has exactly the fragments that it had then. A saved slice of any
//! age is therefore safe, and needs no sync. It begins with a checksum, and is ignored if that is wrong.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use bytes::Bytes;
use kvorum_protocol::{codec, wire_struct};

use super::{Entry, HolderSet, Inventory, Placement, first_word};
use crate::bulk::message::UploadName;
use crate::engine::planted::Planted;

/// Names the format, so that a later one fails the checksum.
const CHECKSUM_CONTEXT: &str = "kvorum placements 1";

wire_struct! {
    struct SavedSlice {
        basis: u64,
        sets: Vec<HolderSet>,
        placements: Vec<SavedPlacement>,
    }
}

wire_struct! {
    struct SavedPlacement {
        upload: UploadName,
        placement: u64,
        /// The position of its holders in `sets`.
        holders: u32,
        /// A hash of this node's fragments.
        fragments: u64,
    }
}

fn checksum(content: &[u8]) -> [u8; 8] {
    first_word(blake3::Hasher::new_derive_key(CHECKSUM_CONTEXT).update(content)).to_le_bytes()
}

fn hash_of_fragments(entries: &[Entry]) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for entry in entries {
        hasher.update(&entry.part.0.to_le_bytes()).update(&entry.indexes.to_le_bytes());
    }
    first_word(&hasher)
}

fn decode(saved: &Bytes) -> Option<SavedSlice> {
    let (found, content) = saved.split_first_chunk()?;
    if *found != checksum(content) {
        return None;
    }
    codec::decode(saved.slice_ref(content)).ok()
}

impl Inventory {
    pub(crate) fn has_unsaved(&self) -> bool {
        !self.unsaved.is_empty()
    }

    /// The number and the saved form of the next slice that has changed. The slices take turns.
    pub(crate) fn take_unsaved(&mut self) -> Option<(u16, Bytes)> {
        let next = self.unsaved.range(self.last_saved + 1..).next();
        self.last_saved = *next.or(self.unsaved.first())?;
        self.unsaved.remove(&self.last_saved);
        Some((self.last_saved, self.encode(self.last_saved)))
    }

    fn encode(&self, number: u16) -> Bytes {
        let mut saved = SavedSlice { basis: self.basis, sets: Vec::new(), placements: Vec::new() };
        let mut positions = BTreeMap::new();
        for entries in self.slices.get(&number).into_iter().flat_map(|slice| slice.uploads(0)) {
            let status = entries[0].status;
            let Some(placement) = status.saved_placement() else { continue };
            let holders = *positions.entry(status.holders).or_insert_with(|| {
                saved.sets.push(self.sets.get(status.holders).clone());
                saved.sets.len() as u32 - 1
            });
            saved.placements.push(SavedPlacement {
                upload: entries[0].upload(),
                placement: placement.get(),
                holders,
                fragments: hash_of_fragments(entries),
            });
        }
        let content = codec::encode(&saved);
        [&checksum(&content)[..], &content].concat().into()
    }

    /// Settles the uploads whose saved placements still apply. Call it after [`Inventory::follow_epoch`], and before any other change.
    pub(crate) fn restore(&mut self, saved: &Bytes) {
        let Some(saved) = decode(saved).filter(|saved| saved.basis == self.basis) else { return };
        for SavedPlacement { upload, placement, holders, fragments } in saved.placements {
            if let Some(hash) = NonZeroU64::new(placement)
                && let Some(holders) = saved.sets.get(holders as usize)
                && (fragments == hash_of_fragments(self.entries(upload))
                    || Planted::PlacementOutlivesFragment.is_armed(self.planted))
            {
                self.end_survey(upload, Some(Placement { hash, holders: holders.clone() }));
            }
        }
        self.unsaved.clear();
    }
}
