//! The shadow history of one key: what every version really superseded, as recorded by the simulator.
//!
//! The system under test uses vector clocks to decide which version replaces which. The oracle tracks the same relation without them. At
//! each mint, it records the versions that the client had read or, for a `latest` write, those that the coordinator reports as replaced.
//! These versions and all that they superseded form the new version's *shadow past*. The checkers compare the clocks with the shadow pasts.
//!
//! A clock *covers* a version if it includes the version's dot. A stored set *knows* a version that is live in it, in the past of a live
//! one, or in the past of a delete that the clock covers. A version that is covered but not known is lost.
//!
//! One write can have two versions, *twins*, when a retry through another coordinator mints the same operation again. Both have the same
//! value, and a reply contains only one of them under a clock that covers both. So in a reply a version accounts for its covered twins as
//! well. In a record it does not: both versions are there until they are superseded, or one is deleted.

use std::collections::BTreeMap;

use crate::bits::Bits;

/// The number of a write in the plan. Its value contains it.
pub type WriteId = u32;

/// The oracle's form of a dot: an actor and its counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ShadowDot {
    /// The random id that a node drew for this key.
    pub actor: u64,
    /// The actor's counter, from 1.
    pub counter: u64,
}

/// A version set as the oracle sees one: the clock and the dots of the live values. Clock entries are in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Seen {
    /// The counters up to which each actor's dots are covered.
    pub clock: Vec<(u64, u64)>,
    /// The dots of the live values.
    pub live: Vec<ShadowDot>,
}

/// Whether `clock` includes `dot`.
pub fn covers(clock: &[(u64, u64)], dot: ShadowDot) -> bool {
    clock.iter().any(|(actor, counter)| *actor == dot.actor && *counter >= dot.counter)
}

/// One minted version.
#[derive(Clone, Debug)]
pub struct Version {
    /// The write that it came from.
    pub write: WriteId,
    /// Its dot.
    pub dot: ShadowDot,
    /// Whether it deletes.
    pub delete: bool,
    /// All versions that it supersedes, transitively, without itself.
    pub past: Bits,
    /// The part of `past` that it supersedes only on some nodes, because two nodes with different records finished the same upload.
    pub doubted: Bits,
}

impl Version {
    /// Whether it supersedes another version on every node.
    pub fn surely_supersedes(&self, other: usize) -> bool {
        self.past.contains(other) && !self.doubted.contains(other)
    }
}

/// One actor's counters in ascending order. `covered` holds the versions that each counter covers.
#[derive(Clone, Debug, Default)]
struct ActorLine {
    counters: Vec<u64>,
    covered: Vec<Bits>,
}

/// Everything ever minted for one key.
#[derive(Clone, Debug, Default)]
pub struct KeyOracle {
    versions: Vec<Version>,
    by_dot: BTreeMap<ShadowDot, usize>,
    actors: BTreeMap<u64, ActorLine>,
    by_write: BTreeMap<WriteId, Vec<usize>>,
    deletes: Vec<usize>,
    /// Versions that have twins.
    twins: Vec<usize>,
    /// Versions that a finished upload supersedes only on some nodes.
    doubted: Bits,
    acknowledged: Bits,
    failed: Bits,
    /// Versions whose tombstone some owner has removed.
    collected: Bits,
    /// The expiry of versions that have one, in milliseconds of the wall clocks.
    expiries: BTreeMap<usize, u64>,
    /// Versions that have expired by the clocks of all owners. They may count as deleted.
    lapsed: Vec<usize>,
    /// The timestamps of the values in a `lossy-lww` bucket, in milliseconds of the wall clocks.
    stamps: BTreeMap<usize, u64>,
}

impl KeyOracle {
    /// The versions in minting order. Every [`Bits`] of versions of this key holds indexes into this slice.
    pub fn versions(&self) -> &[Version] {
        &self.versions
    }

    /// The version that has `dot`.
    pub fn version_of(&self, dot: ShadowDot) -> Option<usize> {
        self.by_dot.get(&dot).copied()
    }

    /// The versions that were minted for `write`: none, one, or twins.
    pub fn versions_of(&self, write: WriteId) -> &[usize] {
        self.by_write.get(&write).map_or(&[], Vec::as_slice)
    }

    /// The highest counter that `actor` was seen to use.
    pub fn highest_counter(&self, actor: u64) -> Option<u64> {
        self.actors.get(&actor).and_then(|line| line.counters.last().copied())
    }

    /// Registers a mint. The dot must be new and have the actor's highest counter; `checkers::p5_dots` checks that first.
    pub fn register(&mut self, write: WriteId, dot: ShadowDot, delete: bool, past: Bits) -> usize {
        let index = self.versions.len();
        let line = self.actors.entry(dot.actor).or_default();
        let mut covered = line.covered.last().cloned().unwrap_or_default();
        covered.insert(index);
        line.counters.push(dot.counter);
        line.covered.push(covered);
        self.by_dot.insert(dot, index);
        let same_write = self.by_write.entry(write).or_default();
        same_write.push(index);
        if let [first, _] = same_write[..] {
            self.twins.push(first);
        }
        if same_write.len() > 1 {
            self.twins.push(index);
        }
        if delete {
            self.deletes.push(index);
        }
        let mut doubted = Bits::new();
        past.iter().for_each(|older| doubted.union_with(&self.versions[older].doubted));
        self.versions.push(Version { write, dot, delete, past, doubted });
        index
    }

    /// Records that an upload was finished again, with the same dot.
    pub fn mint_again(&mut self, index: usize, past: &Bits) {
        let before = self.versions[index].past.clone();
        let both = || before.iter().chain(past.iter());
        let doubted: Bits =
            both().filter(|older| !(before.contains(*older) && past.contains(*older))).collect();
        self.doubted.union_with(&doubted);
        let later = |(place, version): &(usize, &mut Version)| {
            *place == index || version.past.contains(index)
        };
        for (_, version) in self.versions.iter_mut().enumerate().filter(later) {
            version.past.union_with(past);
            version.doubted.union_with(&doubted);
        }
    }

    /// All versions that `clock` covers.
    pub fn covered(&self, clock: &[(u64, u64)]) -> Bits {
        let mut all = Bits::new();
        for (actor, counter) in clock {
            let Some(line) = self.actors.get(actor) else { continue };
            let upto = line.counters.partition_point(|known| known <= counter);
            if upto > 0 {
                all.union_with(&line.covered[upto - 1]);
            }
        }
        all
    }

    /// The live versions, the covered deletes and expired versions, and their pasts. Live dots that were never minted are skipped;
    /// `checkers::p3_siblings` reports them.
    pub fn history(&self, seen: &Seen) -> Bits {
        let live = seen.live.iter().filter_map(|dot| self.version_of(*dot));
        self.closure(live.chain(self.covered_deletes(seen)))
    }

    fn covered_deletes<'a>(&'a self, seen: &'a Seen) -> impl Iterator<Item = usize> + 'a {
        let deletes = self.deletes.iter().chain(&self.lapsed).copied();
        deletes.filter(|version| covers(&seen.clock, self.versions[*version].dot))
    }

    /// All versions that a record accounts for: its history, and the covered twins of deleted versions, which tombstone GC drops.
    pub fn recorded(&self, seen: &Seen) -> Bits {
        let mut all = self.history(seen);
        if !self.twins.is_empty() {
            let is_covered = |version: &usize| covers(&seen.clock, self.versions[*version].dot);
            all.union_with(&self.with_twins(self.closure(self.covered_deletes(seen)), is_covered));
        }
        all
    }

    /// All versions that a reply accounts for: those of a record, and their covered twins with their pasts.
    pub fn known(&self, seen: &Seen) -> Bits {
        let is_covered = |version: &usize| covers(&seen.clock, self.versions[*version].dot);
        self.with_twins(self.recorded(seen), is_covered)
    }

    /// Extends `all` by the twins of its versions for which `counts` is true, and by their pasts.
    fn with_twins(&self, mut all: Bits, counts: impl Fn(&usize) -> bool) -> Bits {
        // A twin's past can contain another twin, so this repeats until nothing is added. Twins are rare.
        while let Some(twin) = self.twins.iter().copied().find(|twin| {
            !all.contains(*twin)
                && counts(twin)
                && self.write_is_in(self.versions[*twin].write, &all)
        }) {
            self.add_with_past(twin, &mut all);
        }
        all
    }

    /// The given versions with all that they supersede.
    pub fn closure(&self, versions: impl IntoIterator<Item = usize>) -> Bits {
        let mut all = Bits::new();
        for version in versions {
            self.add_with_past(version, &mut all);
        }
        all
    }

    fn add_with_past(&self, version: usize, all: &mut Bits) {
        all.insert(version);
        all.union_with(&self.versions[version].past);
    }

    /// Whether any version of `write` is among `versions`.
    pub fn write_is_in(&self, write: WriteId, versions: &Bits) -> bool {
        self.versions_of(write).iter().any(|version| versions.contains(*version))
    }

    /// Whether `write` is a delete, expired, or in the past of either.
    pub fn is_deleted(&self, write: WriteId) -> bool {
        self.versions_of(write).iter().any(|version| {
            self.deletes
                .iter()
                .chain(&self.lapsed)
                .any(|delete| delete == version || self.versions[*delete].past.contains(*version))
        })
    }

    /// Whether this version is live, or superseded only by values. False for a delete, an expired version, anything in the past of either,
    /// and their twins. Twins have the same value, so deleting one also deletes the versions that the other superseded.
    pub fn is_undeleted(&self, version: usize) -> bool {
        let deleted = self.closure(self.deletes.iter().chain(&self.lapsed).copied());
        !self.with_twins(deleted, |_| true).contains(version)
    }

    /// Whether some later write replaced this version or a twin of it.
    pub fn is_replaced(&self, version: usize) -> bool {
        let twins = self.versions_of(self.versions[version].write);
        let replaces = |later: &Version| twins.iter().any(|twin| later.past.contains(*twin));
        self.versions.iter().any(replaces)
    }

    /// Records that `write` was acknowledged.
    pub fn acknowledge(&mut self, write: WriteId) {
        self.acknowledged.insert(write as usize);
    }

    /// Records that `write` was reported as not applied.
    pub fn fail(&mut self, write: WriteId) {
        self.failed.insert(write as usize);
    }

    /// Records that an owner removed the record that accounted for these versions.
    pub fn note_collected(&mut self, versions: &Bits) {
        self.collected.union_with(versions);
    }

    /// These versions and all garbage-collected ones, which a clock may cover or leave out.
    pub fn with_collected(&self, mut versions: Bits) -> Bits {
        versions.union_with(&self.collected);
        versions
    }

    /// Versions that a record may have superseded or never seen, because two nodes finished the same upload.
    pub const fn doubted(&self) -> &Bits {
        &self.doubted
    }

    /// The versions whose tombstone was removed. No record needs to account for them.
    pub const fn collected(&self) -> &Bits {
        &self.collected
    }

    /// Records that a version expires.
    pub fn expire(&mut self, version: usize, at_ms: u64) {
        self.expiries.insert(version, at_ms);
    }

    /// Records which versions have expired when the clocks of all owners have reached `wall_ms`.
    pub fn lapse(&mut self, wall_ms: u64) {
        let over = self.expiries.iter().filter(|(_, at_ms)| **at_ms <= wall_ms);
        let over: Vec<usize> = over.map(|(version, _)| *version).collect();
        self.lapsed.extend(
            over.into_iter().filter(|version| !self.lapsed.contains(version)).collect::<Vec<_>>(),
        );
    }

    /// When a version expires, if it does.
    pub fn expires_at_ms(&self, version: usize) -> Option<u64> {
        self.expiries.get(&version).copied()
    }

    /// Records the timestamp of a value in a `lossy-lww` bucket.
    pub fn stamp(&mut self, version: usize, at_ms: u64) {
        self.stamps.insert(version, at_ms);
    }

    /// The timestamp of a version, if it is a value in a `lossy-lww` bucket.
    pub fn stamp_ms(&self, version: usize) -> Option<u64> {
        self.stamps.get(&version).copied()
    }

    /// Whether any version expires.
    pub fn has_expiries(&self) -> bool {
        !self.expiries.is_empty()
    }

    /// The acknowledged writes, by their numbers in the plan.
    pub const fn acknowledged(&self) -> &Bits {
        &self.acknowledged
    }

    /// The writes that are definitely not applied, by their numbers in the plan.
    pub const fn failed(&self) -> &Bits {
        &self.failed
    }
}

#[cfg(test)]
mod tests {
    use super::{KeyOracle, Seen, ShadowDot};
    use crate::bits::Bits;

    const fn dot(actor: u64, counter: u64) -> ShadowDot {
        ShadowDot { actor, counter }
    }

    #[test]
    fn a_live_version_accounts_for_its_past_and_nothing_else() {
        let mut key = KeyOracle::default();
        let first = key.register(1, dot(10, 1), false, Bits::new());
        let past = key.closure([first]);
        key.register(2, dot(10, 2), false, past);
        key.register(3, dot(20, 1), false, Bits::new());
        let seen = Seen { clock: vec![(10, 2), (20, 1)], live: vec![dot(10, 2)] };
        assert_eq!(key.covered(&seen.clock).iter().collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(key.known(&seen).iter().collect::<Vec<_>>(), [0, 1]);
    }

    #[test]
    fn a_covered_delete_accounts_for_what_it_deleted() {
        let mut key = KeyOracle::default();
        let first = key.register(1, dot(10, 1), false, Bits::new());
        let past = key.closure([first]);
        key.register(2, dot(20, 2), true, past);
        let tombstone = Seen { clock: vec![(10, 1), (20, 2)], live: vec![] };
        assert_eq!(key.known(&tombstone).len(), 2);
        let without = Seen { clock: vec![(10, 1)], live: vec![] };
        assert!(key.known(&without).is_empty(), "nothing accounts for the first write there");
        assert!(key.is_deleted(1) && key.is_deleted(2));
    }

    #[test]
    fn deleting_one_twin_deletes_what_the_other_superseded() {
        let mut key = KeyOracle::default();
        let twin = key.register(1, dot(10, 1), false, Bits::new());
        let superseded = key.register(2, dot(20, 1), false, Bits::new());
        let sibling = key.register(3, dot(30, 1), false, Bits::new());
        key.register(4, dot(10, 2), true, key.closure([twin]));
        assert!(key.is_undeleted(superseded));
        key.register(1, dot(20, 2), false, key.closure([superseded]));
        assert!(!key.is_undeleted(superseded) && key.is_undeleted(sibling));
    }

    #[test]
    fn a_live_twin_stands_for_the_covered_one() {
        let mut key = KeyOracle::default();
        key.register(1, dot(10, 1), false, Bits::new());
        let other = key.register(5, dot(30, 1), false, Bits::new());
        let past = key.closure([other]);
        key.register(1, dot(20, 1), false, past);
        let merged = Seen { clock: vec![(10, 1), (20, 1), (30, 1)], live: vec![dot(10, 1)] };
        assert_eq!(key.known(&merged).len(), 3, "the twin's past is superseded too");
        let one_sided = Seen { clock: vec![(10, 1)], live: vec![dot(10, 1)] };
        assert_eq!(key.known(&one_sided).len(), 1, "a twin that is not covered claims nothing");
    }
}
