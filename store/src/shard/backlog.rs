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
        Region(space | u64::from(class.0) << 32 | u64::from(partition.0))
    }

    pub(crate) fn of(key: &RecordKey) -> Region {
        Region::new(key.space, key.class, key.partition)
    }
}

/// Adjacent regions that share an entry of [`Regions`].
const GROUPED: u64 = 32;

/// The keys of each region. Regions gain their first key and lose their last all the time, which neither allocates nor changes the map.
#[derive(Clone, Debug, Default)]
struct Regions(BTreeMap<u64, Box<[Keys; GROUPED as usize]>>);

type Keys = SmallVec<[Slot; 4]>;

impl Regions {
    fn get(&self, Region(number): Region) -> &[Slot] {
        self.0.get(&(number / GROUPED)).map_or(&[], |group| &group[(number % GROUPED) as usize])
    }

    fn get_mut(&mut self, Region(number): Region) -> &mut Keys {
        &mut self.0.entry(number / GROUPED).or_default()[(number % GROUPED) as usize]
    }

    /// The regions that have keys, in order, after the given one.
    fn after(&self, region: Option<Region>) -> impl Iterator<Item = (Region, &Keys)> {
        let groups = self.0.range(region.map_or(0, |it| it.0 / GROUPED)..);
        let all = groups.flat_map(|(index, group)| (index * GROUPED..).map(Region).zip(&**group));
        all.filter(move |(other, keys)| Some(*other) > region && !keys.is_empty())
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
        debug_assert_eq!(of_slots().filter_map(|it| it.1).count(), places.clone().count());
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
        self.fed(&entry.key, true, entry.indexed.is_some());
    }

    /// Removes a key once its newest version is indexed or its index entry is deleted.
    pub(crate) fn settle(&mut self, table: &mut Table, slot: Slot) {
        let entry = table.entry_mut(slot);
        let Some(place) = entry.noted.take() else { return };
        self.fed(&entry.key, entry.indexed.is_some(), true);
        let region = Region::of(&entry.key);
        if self.cursor == Some(region) {
            self.rest.retain(|other| *other != slot);
        }
        let slots = self.regions.get_mut(region);
        slots.swap_remove(place as usize);
        if let Some(moved) = slots.get(place as usize) {
            table.entry_mut(*moved).noted = Some(place);
        }
        if slots.is_empty() {
            slots.shrink_to_fit();
        }
        self.len -= 1;
    }

    /// Updates `unknown` when a key gains or loses its index entry. It can lose the entry even though it was rewritten meanwhile.
    pub(crate) fn fed(&mut self, key: &RecordKey, knew: bool, knows: bool) {
        let bytes = limits::KEY_BYTES.max(key.key.as_bytes().len() as u64);
        match (knew, knows) {
            (false, true) => {
                (self.unknown, self.unknown_bytes) = (self.unknown - 1, self.unknown_bytes - bytes)
            }
            (true, false) => {
                (self.unknown, self.unknown_bytes) = (self.unknown + 1, self.unknown_bytes + bytes)
            }
            (false, false) | (true, true) => {}
        }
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
