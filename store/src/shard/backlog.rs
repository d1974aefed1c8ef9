//! The backlog: the keys whose newest version is not indexed yet.
//!
//! Keys are grouped by *region* (space, class and partition). A region is unordered, because insertion is on the write path. The indexer
//! does the sorting.

use std::collections::BTreeMap;

use kvorum_protocol::{RecordKey, Space};
use kvorum_ring::{ClassId, PartitionId};
use smallvec::SmallVec;

use super::table::{Slot, Table};
use crate::limits;
use crate::log::Location;

/// Space, class and partition of a key, as a number in index order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Region(u64);

impl Region {
    pub(crate) fn new(space: Space, class: ClassId, partition: PartitionId) -> Region {
        let space = match space {
            Space::Owned => 0,
            Space::Hinted => 1 << 40,
        };
        Region(space | (u64::from(class.0) << 32) | u64::from(partition.0))
    }

    pub(crate) fn of(key: &RecordKey) -> Region {
        Region::new(key.space, key.class, key.partition)
    }
}

/// The number of adjacent regions that share an entry of [`Regions`].
const GROUP_SIZE: u64 = 32;

/// The keys of each region. Regions often gain their first key or lose their last. They are stored in groups, so that this usually neither
/// allocates nor changes the map.
#[derive(Clone, Debug, Default)]
struct Regions(BTreeMap<u64, Box<[Keys; GROUP_SIZE as usize]>>);

type Keys = SmallVec<Slot, 4>;

impl Regions {
    fn get(&self, Region(number): Region) -> &[Slot] {
        match self.0.get(&(number / GROUP_SIZE)) {
            Some(group) => &group[(number % GROUP_SIZE) as usize],
            None => &[],
        }
    }

    fn get_mut(&mut self, Region(number): Region) -> &mut Keys {
        let group = self.0.entry(number / GROUP_SIZE).or_default();
        &mut group[(number % GROUP_SIZE) as usize]
    }

    /// The regions that have keys, in order, after the given one.
    fn after(&self, region: Option<Region>) -> impl Iterator<Item = (Region, &Keys)> {
        let first_group = region.map_or(0, |Region(number)| number / GROUP_SIZE);
        let all = self.0.range(first_group..).flat_map(|(index, group)| {
            let regions = (index * GROUP_SIZE..).map(Region);
            regions.zip(group.iter())
        });
        all.filter(move |(other, keys)| {
            region.is_none_or(|start| *other > start) && !keys.is_empty()
        })
    }
}

/// Keys whose newest version is not indexed, and the position of the sweep over them. An entry knows its position in its region, so it can
/// be removed at once.
#[derive(Clone, Debug, Default)]
pub(crate) struct Backlog {
    regions: Regions,
    len: usize,
    /// A copy of each entry's `unindexed_place`, by slot. Visiting the entries instead would cost a checkpoint a cache miss for each key.
    places: Vec<Option<Location>>,
    /// Backlog keys that have no index entry at all.
    unknown: usize,
    /// The estimated index memory of those keys.
    unknown_bytes: u64,
    /// The sweep's current region; `None` before the first one.
    cursor: Option<Region>,
    /// Keys of that region that the sweep has yet to look at.
    rest: Vec<Slot>,
}

impl Backlog {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn unknown(&self) -> usize {
        self.unknown
    }

    pub(crate) fn unknown_bytes(&self) -> u64 {
        self.unknown_bytes
    }

    /// Must follow each change of an entry's synced or indexed version.
    pub(crate) fn update_place(&mut self, table: &Table, slot: Slot) {
        if self.places.len() <= slot.index() {
            self.places.resize(slot.index() + 1, None);
        }
        self.places[slot.index()] = table.entry(slot).unindexed_place();
    }

    /// The locations of all synced versions that the index does not reference.
    pub(crate) fn places(&self, table: &Table) -> impl Iterator<Item = Location> {
        let of_slots = || self.slots().map(|slot| (slot, table.entry(slot).unindexed_place()));
        let places = self.places.iter().flatten().copied();
        debug_assert!(of_slots().all(|(slot, place)| self.places[slot.index()] == place));
        debug_assert_eq!(of_slots().filter_map(|(_, place)| place).count(), places.clone().count());
        places
    }

    /// Adds a key whose entry has changed, unless it is there already.
    pub(crate) fn note(&mut self, table: &mut Table, slot: Slot) {
        self.update_place(table, slot);
        let entry = table.entry_mut(slot);
        if entry.noted.is_some() {
            return;
        }
        let region = self.regions.get_mut(Region::of(&entry.key));
        entry.noted = Some(region.len() as u32);
        region.push(slot);
        self.len += 1;
        if entry.indexed.is_none() {
            self.add_unknown(&entry.key);
        }
    }

    /// Removes a key once its newest version is indexed or its index entry is deleted.
    pub(crate) fn settle(&mut self, table: &mut Table, slot: Slot) {
        let entry = table.entry_mut(slot);
        let Some(position) = entry.noted.take() else { return };
        if entry.indexed.is_none() {
            self.remove_unknown(&entry.key);
        }
        let region = Region::of(&entry.key);
        if self.cursor == Some(region) {
            self.rest.retain(|other| *other != slot);
        }
        let slots = self.regions.get_mut(region);
        slots.swap_remove(position as usize);
        if let Some(moved) = slots.get(position as usize) {
            table.entry_mut(*moved).noted = Some(position);
        }
        if slots.is_empty() {
            slots.shrink_to_fit();
        }
        self.len -= 1;
    }

    /// Updates `unknown` when a key gains or loses its index entry. It can lose the entry even though it was rewritten meanwhile.
    pub(crate) fn fed(&mut self, key: &RecordKey, had_entry: bool, has_entry: bool) {
        match (had_entry, has_entry) {
            (false, true) => self.remove_unknown(key),
            (true, false) => self.add_unknown(key),
            (false, false) | (true, true) => {}
        }
    }

    fn add_unknown(&mut self, key: &RecordKey) {
        self.unknown += 1;
        self.unknown_bytes += index_bytes(key);
    }

    fn remove_unknown(&mut self, key: &RecordKey) {
        self.unknown -= 1;
        self.unknown_bytes -= index_bytes(key);
    }

    /// Moves the sweep to the first key.
    pub(crate) fn restart(&mut self) {
        self.cursor = None;
        self.rest.clear();
    }

    /// The next key of the sweep. `None` at the end, after which it begins again.
    pub(crate) fn next(&mut self) -> Option<Slot> {
        loop {
            if let Some(slot) = self.rest.pop() {
                return Some(slot);
            }

            let Some((region, slots)) = self.regions.after(self.cursor).next() else {
                self.restart();
                return None;
            };
            self.rest.extend_from_slice(slots);
            self.cursor = Some(region);
        }
    }

    /// All keys, region by region.
    pub(crate) fn slots(&self) -> impl Iterator<Item = Slot> + '_ {
        self.regions.after(None).flat_map(|(_, slots)| slots).copied()
    }

    /// One key of each region.
    pub(crate) fn region_heads(&self) -> impl Iterator<Item = Slot> + '_ {
        self.regions.after(None).map(|(_, slots)| slots[0])
    }

    /// The keys of a region, in no order.
    pub(crate) fn region(&self, region: Region) -> &[Slot] {
        self.regions.get(region)
    }

    /// Removes all keys: the index references everything.
    pub(crate) fn clear(&mut self) {
        *self = Backlog::default();
    }
}

/// The estimated index memory of a key.
fn index_bytes(key: &RecordKey) -> u64 {
    limits::KEY_BYTES.max(key.key.as_bytes().len() as u64)
}
