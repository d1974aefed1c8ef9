//! Tracks which node durably holds which versions.
//!
//! A disk may be wiped only if every write on it is also durable on another disk. This is computed from the actual copies, not from n: an
//! acknowledgement promises only w copies, and some may already be lost. A version is durable once its shard has reported the sync.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::bits::Bits;
use crate::oracle::{KeyOracle, Seen, WriteId};
use crate::violation::{Property, Violation};

/// A node's versions of one key. After a layout change it may have both a record and a hint.
#[derive(Clone, Debug, Default)]
struct Copies {
    owned: Bits,
    hinted: Bits,
    /// The union of `owned` and `hinted`.
    all: Bits,
}

impl Copies {
    fn add(&mut self, shelf: Shelf, versions: &Bits) {
        self.all.union_with(versions);
        match shelf {
            Shelf::Owned => self.owned.union_with(versions),
            Shelf::Hinted => self.hinted.union_with(versions),
        }
    }

    fn clear(&mut self, shelf: Shelf) {
        match shelf {
            Shelf::Owned => (self.owned, self.all) = (Bits::new(), self.hinted.clone()),
            Shelf::Hinted => (self.hinted, self.all) = (Bits::new(), self.owned.clone()),
        }
    }

    const fn on(&self, shelf: Shelf) -> &Bits {
        match shelf {
            Shelf::Owned => &self.owned,
            Shelf::Hinted => &self.hinted,
        }
    }
}

/// The role in which a node holds a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shelf {
    /// As an owner, or a former one.
    Owned,
    /// As a hint for another node.
    Hinted,
}

/// The versions that each node holds durably, for each key.
#[derive(Clone, Debug, Default)]
pub struct Holders {
    durable: BTreeMap<(u16, u16), Copies>,
    /// The versions that each node has ever held durably, including those that it has since lost or handed over.
    ever: BTreeMap<(u16, u16), Copies>,
    /// The versions in each node's hint since it last removed that hint, or was wiped.
    undelivered: BTreeMap<(u16, u16), Bits>,
    /// The versions in the hints that each node has removed after delivery, even if an owner was lost.
    handed_off: BTreeMap<(u16, u16), Bits>,
    /// The versions in the undelivered hints that wipes have destroyed.
    wiped_hints: BTreeMap<(u16, u16), Bits>,
    /// Copies that were corrupted. They do not count until they are rewritten, whatever their node reports.
    rotten: BTreeSet<(u16, u16)>,
    /// Records written over corrupted ones and not yet repaired. Reads report them as in doubt, even after a restart.
    in_doubt: BTreeSet<(u16, u16)>,
    /// For each key, the writes whose last durable copy a plan has destroyed.
    lost: BTreeMap<u16, Bits>,
    /// The unsynced versions of each node when it crashed. They may have survived.
    perhaps: BTreeMap<(u16, u16), Bits>,
    /// By key and node, the versions that it has synced, or had applied to a record or hint when it died.
    synced: BTreeMap<(u16, u16), Bits>,
    /// For each node, the writes that it held as hints when they were acknowledged. Its other hinted writes arrived with a later write.
    counted: BTreeMap<u16, Bits>,
    /// Lost or removed nodes, whose copies do not count.
    written_off: BTreeSet<u16>,
}

impl Holders {
    /// Records that `node` has `versions` of `key` on its disk.
    pub fn hold(&mut self, node: u16, key: u16, shelf: Shelf, versions: &Bits) {
        let is_rotten = shelf == Shelf::Owned && self.rotten.contains(&(node, key));
        if !is_rotten && !self.written_off.contains(&node) {
            self.durable.entry((node, key)).or_default().add(shelf, versions);
        }
        self.ever.entry((node, key)).or_default().add(shelf, versions);
        if shelf == Shelf::Hinted {
            self.undelivered.entry((node, key)).or_default().union_with(versions);
        }
        self.note_synced(node, key, versions);
    }

    /// Records that `node` is removing its hint of `key`, because the remaining owners have stored it.
    pub(crate) fn hand_off(&mut self, node: u16, key: u16) {
        let held = self.now_on(node, key, Shelf::Hinted);
        self.handed_off.entry((node, key)).or_default().union_with(&held);
    }

    pub(crate) fn handed_off(&self, node: u16, key: u16) -> Bits {
        self.handed_off.get(&(node, key)).cloned().unwrap_or_default()
    }

    /// Records that `node` has delivered its hint of `key` to all its owners, and removed it.
    pub(crate) fn end_hint(&mut self, node: u16, key: u16) {
        self.undelivered.remove(&(node, key));
    }

    /// The versions that the hint of `key` on `node` may contain. Those that a wipe has destroyed are not among them.
    pub(crate) fn undelivered(&self, node: u16, key: u16) -> Bits {
        self.undelivered.get(&(node, key)).cloned().unwrap_or_default()
    }

    /// The versions of `key` that `node` was given as an owner, or would still hold as a hint if no disk had failed.
    pub(crate) fn without_faults(&self, node: u16, key: u16) -> Bits {
        let mut held = self.ever_on(node, key, Shelf::Owned);
        self.wiped_hints.get(&(node, key)).inspect(|hinted| held.union_with(hinted));
        self.undelivered.get(&(node, key)).inspect(|hinted| held.union_with(hinted));
        held
    }

    /// Records that `versions` of `key` have reached the disk of `node`, or may have.
    pub fn note_synced(&mut self, node: u16, key: u16, versions: &Bits) {
        self.synced.entry((key, node)).or_default().union_with(versions);
    }

    /// The versions of `key` that have ever reached the disk of one of these nodes, or may have.
    pub fn synced(&self, nodes: RangeInclusive<u16>, key: u16) -> Bits {
        let (first, last) = nodes.into_inner();
        let mut all = Bits::new();
        self.synced.range((key, first)..=(key, last)).for_each(|(_, its)| all.union_with(its));
        all
    }

    /// Records that `node` has removed its hint or record of `key`.
    pub fn let_go(&mut self, node: u16, key: u16, shelf: Shelf) {
        if let Some(copies) = self.durable.get_mut(&(node, key)) {
            copies.clear(shelf);
        }
    }

    /// The versions of `key` that `node` holds durably.
    pub fn now(&self, node: u16, key: u16) -> Bits {
        self.held(node, key).cloned().unwrap_or_default()
    }

    /// Like [`Self::now`], for the record or the hint alone.
    pub fn now_on(&self, node: u16, key: u16, shelf: Shelf) -> Bits {
        self.durable.get(&(node, key)).map(|copies| copies.on(shelf).clone()).unwrap_or_default()
    }

    fn held(&self, node: u16, key: u16) -> Option<&Bits> {
        self.durable.get(&(node, key)).map(|copies| &copies.all).filter(|all| !all.is_empty())
    }

    /// Records that the record of `key` on `node` is corrupted.
    pub fn rot(&mut self, node: u16, key: u16) {
        self.let_go(node, key, Shelf::Owned);
        self.rotten.insert((node, key));
    }

    /// Whether the record of `key` on `node` is corrupted.
    pub fn is_rotten(&self, node: u16, key: u16) -> bool {
        self.rotten.contains(&(node, key))
    }

    /// Records that `node` has rewritten its record of `key`.
    pub fn write_anew(&mut self, node: u16, key: u16) {
        if self.rotten.remove(&(node, key)) {
            self.in_doubt.insert((node, key));
        }
    }

    /// Records that the record of `key` at `node` was repaired or removed.
    pub fn end_doubt(&mut self, node: u16, key: u16) {
        self.in_doubt.remove(&(node, key));
    }

    /// Whether the record of `key` at `node` has replaced a corrupted one, and is not repaired yet.
    pub fn is_in_doubt(&self, node: u16, key: u16) -> bool {
        self.in_doubt.contains(&(node, key))
    }

    /// Whether the fault budget allows corrupting the record of `key` on `node`: all its durable writes must be durable elsewhere too.
    /// Garbage-collected versions need no copy.
    pub fn may_rot(&self, node: u16, nodes: u16, key: u16, oracle: &KeyOracle) -> bool {
        let Some(held) = self.held(node, key) else { return false };
        held.iter().filter(|version| !oracle.collected().contains(*version)).all(|version| {
            let write = oracle.versions()[version].write;
            self.copies(key, oracle, write, nodes, Some(node)) > 0
        })
    }

    /// The versions of `key` that `node` ever held durably.
    pub fn ever(&self, node: u16, key: u16) -> Bits {
        self.ever.get(&(node, key)).map(|copies| copies.all.clone()).unwrap_or_default()
    }

    /// Like [`Self::ever`], for the record or the hint alone.
    pub fn ever_on(&self, node: u16, key: u16, shelf: Shelf) -> Bits {
        self.ever.get(&(node, key)).map(|copies| copies.on(shelf).clone()).unwrap_or_default()
    }

    /// Records that `node` crashed with `versions` of `key` applied but not yet reported durable.
    pub fn hold_perhaps(&mut self, node: u16, key: u16, versions: &Bits) {
        self.perhaps.entry((node, key)).or_default().union_with(versions);
    }

    /// The unsynced versions of `key` that `node` may have recovered after a crash.
    pub fn perhaps(&self, node: u16, key: u16) -> Bits {
        self.perhaps.get(&(node, key)).cloned().unwrap_or_default()
    }

    /// The versions of `key` that `node` ever held durably as an owner, or may have recovered after a crash.
    pub fn given(&self, node: u16, key: u16) -> Bits {
        let mut given = self.ever_on(node, key, Shelf::Owned);
        given.union_with(&self.perhaps(node, key));
        given
    }

    /// An upper bound on the versions in the record of `key` on `node`. `None` if it is corrupted, which a read would detect.
    pub fn at_most(&self, node: u16, key: u16) -> Option<Bits> {
        let mut held = self.now_on(node, key, Shelf::Owned);
        self.perhaps.get(&(node, key)).inspect(|perhaps| held.union_with(perhaps));
        (!self.rotten.contains(&(node, key))).then_some(held)
    }

    /// How many nodes ever held `write` durably.
    pub fn ever_copies(&self, key: u16, oracle: &KeyOracle, write: WriteId, nodes: u16) -> usize {
        let held = |node: &u16| self.ever.get(&(*node, key)).map(|copies| &copies.all);
        (0..nodes)
            .filter(|node| held(node).is_some_and(|held| oracle.write_is_in(write, held)))
            .count()
    }

    /// Records an acknowledgement. Every hint that has contained `write` so far may have counted towards its quorum.
    pub fn acknowledge(&mut self, key: u16, oracle: &KeyOracle, write: WriteId, nodes: u16) {
        for node in 0..nodes {
            if oracle.write_is_in(write, &self.ever_on(node, key, Shelf::Hinted)) {
                self.counted.entry(node).or_default().insert(write as usize);
            }
        }
    }

    /// Whether `write` is acknowledged, and the hint on `node` may have counted towards its quorum.
    pub fn has_counted(&self, node: u16, write: WriteId) -> bool {
        self.counted.get(&node).is_some_and(|writes| writes.contains(write as usize))
    }

    /// The versions of `key` that all of `owners` hold durably.
    pub fn held_by_all(&self, owners: &[u16], key: u16) -> Bits {
        let mut held = owners.iter().map(|owner| self.now_on(*owner, key, Shelf::Owned));
        let mut common = held.next().unwrap_or_default();
        held.for_each(|held| common.intersect_with(&held));
        common
    }

    /// The versions of `key` that more than half of `owners` hold durably.
    pub fn held_by_most(&self, owners: &[u16], key: u16) -> Bits {
        let held =
            || owners.iter().filter_map(|owner| Some(&self.durable.get(&(*owner, key))?.owned));
        let copies = |version| held().filter(|held| held.contains(version)).count();
        held().flat_map(Bits::iter).filter(|version| copies(*version) > owners.len() / 2).collect()
    }

    /// Marks as lost the writes whose last durable copy is on `node`.
    pub fn lose(&mut self, node: u16, nodes: u16, keys: &[KeyOracle]) {
        for (oracle, key) in keys.iter().zip(0..) {
            self.lose_key(node, nodes, key, oracle);
        }
    }

    /// Records which writes to `key` lose their last durable copy at `node`. A dropped hint may be the last copy if the disks of the owners
    /// that had the write were wiped.
    pub fn lose_key(&mut self, node: u16, nodes: u16, key: u16, oracle: &KeyOracle) {
        let here = self.held(node, key).into_iter().flat_map(Bits::iter);
        let here = here.map(|version| oracle.versions()[version].write);
        let last = |write: &WriteId| self.copies(key, oracle, *write, nodes, Some(node)) == 0;
        let lost: Bits = here.filter(last).map(|write| write as usize).collect();
        self.lost.entry(key).or_default().union_with(&lost);
    }

    /// The subset of `writes` to `key` whose last copy the plan has not destroyed.
    pub fn left(&self, key: u16, writes: &Bits) -> Bits {
        let lost = self.lost.get(&key);
        writes.iter().filter(|write| !lost.is_some_and(|lost| lost.contains(*write))).collect()
    }

    /// Records that `node` has lost all its copies.
    pub fn wipe(&mut self, node: u16) {
        for (place, hinted) in self.undelivered.range_mut((node, 0)..=(node, u16::MAX)) {
            self.wiped_hints.entry(*place).or_default().union_with(&std::mem::take(hinted));
        }
        self.durable.retain(|(holder, _), _| *holder != node);
        // The node may have recovered these versions after a crash, and reported them to peers as durable.
        for (place, perhaps) in self.perhaps.range_mut((node, 0)..=(node, u16::MAX)) {
            self.ever.entry(*place).or_default().add(Shelf::Owned, &std::mem::take(perhaps));
        }
        self.rotten.retain(|(holder, _)| *holder != node);
        self.in_doubt.retain(|(holder, _)| *holder != node);
    }

    /// Stops counting the current and future copies of `node`.
    pub fn write_off(&mut self, node: u16) {
        self.wipe(node);
        self.written_off.insert(node);
    }

    /// Whether the records of `node` have stopped counting as copies.
    pub fn is_written_off(&self, node: u16) -> bool {
        self.written_off.contains(&node)
    }

    /// How many nodes hold `write` durably, not counting `without`.
    pub fn copies(
        &self,
        key: u16,
        oracle: &KeyOracle,
        write: WriteId,
        nodes: u16,
        without: Option<u16>,
    ) -> usize {
        (0..nodes)
            .filter(|node| Some(*node) != without)
            .filter(|node| {
                self.held(*node, key).is_some_and(|held| oracle.write_is_in(write, held))
            })
            .count()
    }

    /// Checks that a node's record or hint still accounts for every version that was durable there, except wiped or garbage-collected ones.
    pub fn check_kept(
        &self,
        (node, key, shelf): (u16, u16, Shelf),
        oracle: &KeyOracle,
        seen: &Seen,
    ) -> Result<(), Violation> {
        let Some(durable) = self.durable.get(&(node, key)) else { return Ok(()) };
        let known = oracle.with_collected(oracle.recorded(seen));
        match durable.on(shelf).first_missing_from(&known) {
            None => Ok(()),
            Some(version) => Err(Violation::new(
                Property::P1,
                format!(
                    "node {node} reported write {} as durable, but lost it",
                    oracle.versions()[version].write
                ),
            )),
        }
    }

    /// Whether the disk of `node` may be lost without destroying the last durable copy of a write that is, or may yet be, acknowledged. A
    /// copy counts towards a quorum as soon as it is durable, even if it is wiped before the other owners reply. Garbage-collected versions
    /// need no copy.
    pub fn may_lose(&self, node: u16, nodes: u16, keys: &[KeyOracle]) -> bool {
        keys.iter().zip(0..).all(|(oracle, key)| {
            let held = self.held(node, key);
            let here = held.into_iter().flat_map(Bits::iter);
            let here = here.filter(|version| !oracle.collected().contains(*version));
            let here = here.map(|version| oracle.versions()[version].write);
            let acknowledged = oracle.acknowledged().iter().map(|write| write as WriteId);
            let acknowledged =
                acknowledged.filter(|write| !oracle.write_is_in(*write, oracle.collected()));
            acknowledged.chain(here).all(|write| {
                oracle.failed().contains(write as usize)
                    || self.copies(key, oracle, write, nodes, Some(node)) > 0
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Holders, Shelf};
    use crate::bits::Bits;
    use crate::oracle::{KeyOracle, Seen, ShadowDot};

    #[test]
    fn a_disk_with_the_last_copy_of_a_write_may_not_be_lost() {
        let mut key = KeyOracle::default();
        let version = key.register(1, ShadowDot { actor: 9, counter: 1 }, false, Bits::new());
        let mut holders = Holders::default();
        holders.hold(0, 0, Shelf::Owned, &[version].into_iter().collect());
        assert!(!holders.may_lose(0, 3, std::slice::from_ref(&key)), "it may count already");
        assert!(holders.may_lose(1, 3, std::slice::from_ref(&key)), "nothing is there");
        key.acknowledge(1);
        assert!(!holders.may_lose(0, 3, std::slice::from_ref(&key)));
        assert!(holders.may_lose(1, 3, std::slice::from_ref(&key)));
        holders.hold(2, 0, Shelf::Owned, &[version].into_iter().collect());
        assert!(holders.may_lose(0, 3, std::slice::from_ref(&key)));
        holders.wipe(0);
        assert!(!holders.may_lose(2, 3, std::slice::from_ref(&key)));
    }

    #[test]
    fn a_write_that_was_collected_keeps_no_disk_from_being_lost() {
        let mut key = KeyOracle::default();
        let version = key.register(1, ShadowDot { actor: 9, counter: 1 }, true, Bits::new());
        let copy: Bits = [version].into_iter().collect();
        let mut holders = Holders::default();
        holders.hold(0, 0, Shelf::Owned, &copy);
        key.acknowledge(1);
        key.note_collected(&copy);
        assert!(holders.may_lose(0, 3, std::slice::from_ref(&key)), "the others have removed it");
        holders.let_go(0, 0, Shelf::Owned);
        assert!(holders.may_lose(0, 3, std::slice::from_ref(&key)), "all have");
        let twin = key.register(1, ShadowDot { actor: 8, counter: 1 }, true, Bits::new());
        holders.hold(0, 0, Shelf::Owned, &[twin].into_iter().collect());
        assert!(!holders.may_lose(0, 3, std::slice::from_ref(&key)), "a late retry may count");
    }

    #[test]
    fn a_record_outlasts_the_hint_beside_it_and_nothing_counts_on_a_node_that_is_gone() {
        let [first, second]: [Bits; 2] = [0, 1].map(|version| [version].into_iter().collect());
        let mut holders = Holders::default();
        holders.hold(0, 0, Shelf::Hinted, &first);
        holders.hold(0, 0, Shelf::Owned, &second);
        holders.let_go(0, 0, Shelf::Hinted);
        assert_eq!(holders.now(0, 0), second);
        holders.write_off(0);
        holders.hold(0, 0, Shelf::Owned, &first);
        assert!(holders.now(0, 0).is_empty());
        assert_eq!(holders.ever_on(0, 0, Shelf::Hinted), first);
    }

    #[test]
    fn a_corrupted_copy_does_not_count_until_it_is_rewritten() {
        let mut key = KeyOracle::default();
        let version = key.register(1, ShadowDot { actor: 9, counter: 1 }, false, Bits::new());
        let copy: Bits = [version].into_iter().collect();
        let mut holders = Holders::default();
        holders.hold(0, 0, Shelf::Owned, &copy);
        assert!(!holders.may_rot(0, 3, 0, &key), "it is the only one");
        holders.hold(1, 0, Shelf::Owned, &copy);
        assert!(holders.may_rot(0, 3, 0, &key));
        holders.rot(0, 0);
        holders.hold(0, 0, Shelf::Owned, &copy);
        assert!(!holders.may_rot(1, 3, 0, &key), "what node 0 says of it is not so");
        holders.write_anew(0, 0);
        holders.hold(0, 0, Shelf::Owned, &copy);
        assert!(holders.may_rot(1, 3, 0, &key));
    }

    #[test]
    fn over_budget_a_write_is_excused_only_when_its_last_copy_is_destroyed() {
        let mut key = KeyOracle::default();
        let version = key.register(1, ShadowDot { actor: 9, counter: 1 }, false, Bits::new());
        let keys = std::slice::from_ref(&key);
        let [owed, copy]: [Bits; 2] = [[1].into_iter().collect(), [version].into_iter().collect()];
        let mut holders = Holders::default();
        holders.hold(0, 0, Shelf::Owned, &copy);
        holders.hold(1, 0, Shelf::Owned, &copy);
        assert_eq!(holders.held_by_all(&[0, 1], 0), copy);
        assert!(holders.held_by_all(&[0, 1, 2], 0).is_empty());
        holders.lose(0, 3, keys);
        holders.wipe(0);
        assert_eq!(holders.left(0, &owed), owed, "node 1 has it");
        holders.lose(1, 3, keys);
        holders.wipe(1);
        assert!(holders.left(0, &owed).is_empty());
    }

    #[test]
    fn a_node_that_lost_what_it_called_durable_is_caught() {
        let dot = ShadowDot { actor: 9, counter: 1 };
        let mut key = KeyOracle::default();
        let version = key.register(1, dot, false, Bits::new());
        let mut holders = Holders::default();
        holders.hold(0, 0, Shelf::Owned, &[version].into_iter().collect());
        let kept = Seen { clock: vec![(9, 1)], live: vec![dot] };
        assert_eq!(holders.check_kept((0, 0, Shelf::Owned), &key, &kept), Ok(()));
        assert!(holders.check_kept((0, 0, Shelf::Owned), &key, &Seen::default()).is_err());
        assert_eq!(holders.check_kept((1, 0, Shelf::Owned), &key, &Seen::default()), Ok(()));
    }
}
