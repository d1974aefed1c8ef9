//! Maintains the Merkle trees for anti-entropy over the records that the shard owns.
//!
//! Each table entry remembers the digest that it last contributed to its tree. A tree is always the sum of these contributions, so it may
//! lag behind the table but stays consistent. A write only marks its entry dirty. The tree is updated together with the index, using the
//! digest that the indexer computes anyway. The shard's thread never hashes a value.
//!
//! An entry is evicted only when both tree and index have its newest version. Index entries store the digest, so a reloaded key knows which
//! contribution to subtract.
//!
//! Log replay does not update trees. Partitions written after the trees were saved are *unknown*, and are recomputed (*counted*) on demand
//! from the index and the backlog. Concurrent changes go to a second tree, which is added at the end. A scrub recomputes known trees in the
//! same way to verify them. A corrupt record stays in its tree, and reading it triggers its repair.
//!
//! **Requests** for trees are served in order. Readers first digest the dirty entries of the requested partitions, in batches. This
//! includes only the entries that are in the backlog when the request reaches their partition, so writers cannot starve it. Under write
//! load, digesting is throttled, and a request that covers too many dirty records gets the answer "unknown". Most sums would differ anyway,
//! and the initiator retries with fewer partitions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use kvorum_antientropy::{Digest, LeafKey, Tree};
use kvorum_protocol::{Record, RecordKey, Space};
use kvorum_ring::{ClassId, PartitionId};

use super::backlog::Region;
use super::table::{Body, Entry, Slot};
use super::{Life, Shard};
use crate::event::{DamageNotice, StoreEvent};
use crate::index::{IndexError, IndexKey};
use crate::job::{ContentsOverlay, CountedTree, Digested, Indexing, ReadJob, Reading, Undigested};
use crate::limits;
use crate::manifest::{Partition, SavedTree, SavedTrees, StoreId};
use crate::options::ShardOptions;
use crate::planted::Planted;
use crate::request::Token;

/// What is known of a partition's tree.
#[derive(Clone, Debug)]
enum Knowledge {
    /// Not computed yet.
    Unknown,
    /// Being computed. This tree holds the unindexed keys and the changes since the computation began.
    Counting(Tree),
    /// The sum of all entries' contributions.
    Known(Tree),
}

/// The trees of all partitions.
#[derive(Clone, Debug)]
pub(crate) struct Trees {
    key: LeafKey,
    partitions: BTreeMap<Partition, Knowledge>,
    /// Whether unlisted partitions are empty. If false, their trees are unknown.
    others_are_empty: bool,
    /// Requests for roots and leaves.
    pub(super) questions: Questions,
    /// Partitions to be computed.
    wanted: BTreeSet<Partition>,
    /// Partitions that the indexer is computing.
    counting: Vec<Partition>,
    /// A known tree that a scrub is recomputing, with the changes since it began.
    checking: Option<(Partition, Tree)>,
    /// Whether computing trees has priority over index updates. The two alternate, so that neither starves.
    is_next: bool,
    /// The version of the trees that were saved last.
    version: u64,
    /// Partitions computed since the shard was opened.
    pub(super) counted: u64,
    planted: Option<Planted>,
}

/// The partition whose tree a key belongs to. Hints belong to none.
fn tree_of(key: &RecordKey) -> Option<Partition> {
    let RecordKey { space, class, partition, .. } = *key;
    (space == Space::Owned).then_some(Partition { class, partition })
}

impl Trees {
    /// The trees of an empty store.
    pub(crate) fn empty(options: &ShardOptions) -> Trees {
        Trees {
            key: options.leaf_key,
            planted: options.planted,
            partitions: BTreeMap::new(),
            others_are_empty: true,
            questions: Questions::default(),
            wanted: BTreeSet::new(),
            counting: Vec::new(),
            checking: None,
            is_next: false,
            version: 0,
            counted: 0,
        }
    }

    /// Marks all trees as unknown. The next save gets a version above `version`.
    pub(crate) fn unknown(options: &ShardOptions, version: u64) -> Trees {
        Trees { version, others_are_empty: false, ..Trees::empty(options) }
    }

    /// The saved trees, without the partitions that the log has touched since.
    pub(crate) fn saved(
        options: &ShardOptions,
        saved: &SavedTrees,
        touched: &BTreeSet<Partition>,
    ) -> Trees {
        let touched = if Planted::TreeMissesCrash.is_armed(options.planted) {
            &BTreeSet::new()
        } else {
            touched
        };
        let SavedTrees { version, others_are_empty, .. } = *saved;
        let mut trees = Trees { version, others_are_empty, ..Trees::empty(options) };
        for saved in &saved.trees {
            let knowledge = saved.tree().map_or(Knowledge::Unknown, Knowledge::Known);
            trees.partitions.insert(saved.of, knowledge);
        }
        for of in saved.unknown.iter().chain(touched) {
            trees.partitions.insert(*of, Knowledge::Unknown);
        }
        trees
    }

    /// The index was rebuilt and the table emptied: all partitions are unknown.
    fn forget(&mut self, options: &ShardOptions) {
        let Trees { version, counted, .. } = *self;
        let questions = std::mem::take(&mut self.questions);
        *self = Trees { counted, questions, ..Trees::unknown(options, version) };
    }

    /// Applies `wanted` to a partition's tree; `None` while the tree is unknown.
    fn of_tree<T: Default>(&self, of: Partition, wanted: impl FnOnce(&Tree) -> T) -> Option<T> {
        match self.partitions.get(&of) {
            Some(Knowledge::Known(tree)) => Some(wanted(tree)),
            Some(Knowledge::Unknown | Knowledge::Counting(_)) => None,
            // An empty tree has the default root and leaves.
            None => self.others_are_empty.then(T::default),
        }
    }

    fn is_known(&self, of: Partition) -> bool {
        self.of_tree(of, |_| ()).is_some()
    }

    /// Replaces the digest of a key in its tree.
    fn change(&mut self, key: &RecordKey, old: Option<Digest>, new: Option<Digest>) {
        let Some(of) = tree_of(key).filter(|_| old != new) else { return };
        if self.others_are_empty {
            self.partitions.entry(of).or_insert_with(|| Knowledge::Known(Tree::default()));
        }
        if let Some(Knowledge::Known(tree) | Knowledge::Counting(tree)) =
            self.partitions.get_mut(&of)
        {
            tree.change(&self.key, of.class, key.key_hash(), (old, new));
        }
        if let Some((checked, tree)) = &mut self.checking
            && *checked == of
        {
            tree.change(&self.key, of.class, key.key_hash(), (old, new));
        }
    }

    /// Updates an entry's tree with the digest of version `sequence` (0 if nothing is live). The entry stays dirty unless that is its
    /// newest version.
    fn update(&mut self, entry: &mut Entry, sequence: u64, digest: u128) {
        if !entry.has_changed {
            // The tree has this version or a newer one already.
            return;
        }
        entry.has_changed = entry.sequence != sequence;
        let old = Digest::new(entry.tree_digest);
        let mut new = Digest::new(digest);
        if Planted::TreeNotCanonical.is_armed(self.planted)
            && let Body::Record(record) = &entry.body
        {
            new = new.and(Digest::new(u128::from_be_bytes(record.set.digest().0)));
        }
        if Planted::TreeKeepsDeleted.is_armed(self.planted) {
            new = new.or(old);
        }
        entry.tree_digest = new.map_or(0, Digest::get);
        self.change(&entry.key, old, new);
    }
}

impl Shard {
    /// Updates a key's tree with a digest that the indexer computed.
    pub(super) fn update_tree(&mut self, slot: Slot, sequence: u64, digest: u128) {
        self.trees.update(self.table.entry_mut(slot), sequence, digest);
    }

    /// The keys of a partition whose newest version is not indexed.
    pub(super) fn contents_overlays(
        &self,
        class: ClassId,
        partition: PartitionId,
    ) -> Vec<ContentsOverlay> {
        let region = Region::new(Space::Owned, class, partition);
        let entries = self.unindexed.region(region).iter().map(|slot| self.table.entry(*slot));
        let known = entries.map(|entry| ContentsOverlay {
            key: entry.key.to_index_bytes().into(),
            record: entry.body.record().cloned(),
            placed: entry.placed().filter(|_| entry.is_synced()),
            digest: entry.known_digest(),
        });
        let mut overlay: Vec<ContentsOverlay> = known.collect();
        overlay.sort_unstable_by(|left, right| left.key.cmp(&right.key));
        overlay
    }

    /// A job that computes some of the requested trees. Backlog keys are added here, and the indexer skips them. The index cannot change in
    /// between, because the indexer is its only writer.
    pub(super) fn count_job(&mut self) -> Option<Indexing> {
        self.trees.is_next = false;
        if self.life != Life::Open || self.trees.wanted.is_empty() {
            return None;
        }
        let mut waiting: Vec<IndexKey> = Vec::new();
        let mut partitions = Vec::new();
        while partitions.len() < limits::COUNTED_AT_ONCE {
            let Some(of) = self.trees.wanted.pop_first() else { break };
            if self.trees.is_known(of) {
                continue;
            }
            let tree = self.count_waiting(of, &mut waiting);
            self.trees.partitions.insert(of, Knowledge::Counting(tree));
            partitions.push(of);
        }
        if partitions.is_empty() {
            return None;
        }
        waiting.sort_unstable();
        self.trees.counting = partitions.clone();
        Some(Indexing::Count { by: self.trees.key, partitions, waiting })
    }

    /// Returns the tree of a partition's backlog keys, and appends their index keys to `waiting`.
    fn count_waiting(&self, of: Partition, waiting: &mut Vec<IndexKey>) -> Tree {
        let region = Region::new(Space::Owned, of.class, of.partition);
        let mut tree = Tree::default();
        for slot in self.unindexed.region(region) {
            let entry = self.table.entry(*slot);
            let hash = entry.key.key_hash();
            tree.change(&self.trees.key, of.class, hash, (None, Digest::new(entry.tree_digest)));
            waiting.push(entry.key.to_index_bytes().into());
        }
        tree
    }

    /// Whether requested trees are computed before the next index update.
    pub(super) fn counts_next(&self) -> bool {
        self.trees.is_next
    }

    /// Gives tree computation the next turn, after an index update.
    pub(super) fn count_may_follow(&mut self) {
        self.trees.is_next = true;
    }

    pub(super) fn trees_counted(&mut self, result: Result<Vec<CountedTree>, IndexError>) {
        self.feed.busy = false;
        if let Some((of, changes)) = self.trees.checking.take() {
            return self.tree_checked(of, changes, result);
        }
        let counting = std::mem::take(&mut self.trees.counting);
        match result {
            Ok(trees) => {
                self.trees.counted += counting.len() as u64;
                for CountedTree { of, tree } in trees {
                    if let Some(Knowledge::Counting(changes)) = self.trees.partitions.get(&of) {
                        let mut whole = tree;
                        whole.add(changes);
                        self.trees.partitions.insert(of, Knowledge::Known(whole));
                    }
                }
            }
            Err(_) => {
                for of in counting {
                    self.trees.partitions.insert(of, Knowledge::Unknown);
                }
                self.index_is_damaged();
            }
        }
    }

    /// Invalidates all trees after an index rebuild.
    pub(super) fn forget_trees(&mut self) {
        self.trees.forget(&self.options);
    }

    /// The trees that are saved with the checkpoint of a batch. Partitions with keys in the backlog are left out: those may not be
    /// in their trees yet, or may be lost in a crash.
    pub(super) fn trees_to_save(&mut self, batch: u64) -> Box<SavedTrees> {
        debug_assert!(!self.is_reindexing(), "a rebuild comes before a checkpoint");
        let waiting = self.unindexed.region_heads().map(|slot| &self.table.entry(slot).key);
        let waiting: BTreeSet<Partition> = waiting.filter_map(tree_of).collect();
        let mut unknown = waiting.clone();
        let mut trees = Vec::with_capacity(self.trees.partitions.len());
        for (of, knowledge) in &self.trees.partitions {
            match knowledge {
                Knowledge::Known(tree) if !waiting.contains(of) => {
                    // Omit empty trees if unlisted partitions count as empty.
                    if !self.trees.others_are_empty || *tree != Tree::default() {
                        trees.push(SavedTree::new(*of, tree));
                    }
                }
                _ => drop(unknown.insert(*of)),
            }
        }
        self.trees.version += 1;
        let version = self.trees.version;
        let (store_id, key) = (StoreId(self.store_id), self.trees.key.id());
        let others_are_empty = self.trees.others_are_empty;
        let unknown = if others_are_empty { unknown.into_iter().collect() } else { Vec::new() };
        let saved = SavedTrees { version, store_id, key, batch, others_are_empty, trees, unknown };
        Box::new(saved)
    }

    /// The number of tracked partitions whose trees are unknown or being computed.
    pub(super) fn trees_unknown(&self) -> usize {
        let is_unknown = |knowledge: &&Knowledge| !matches!(knowledge, Knowledge::Known(_));
        self.trees.partitions.values().filter(is_unknown).count()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wants {
    Roots,
    Leaves,
}

/// A request for roots or leaves.
#[derive(Clone, Debug)]
struct Question {
    token: Token,
    wants: Wants,
    class: ClassId,
    partitions: Vec<PartitionId>,
    /// How many of `partitions` were checked for dirty entries so far.
    looked_at: usize,
}

/// The requests, in order.
#[derive(Clone, Debug, Default)]
pub(super) struct Questions {
    waiting: VecDeque<Question>,
    /// Entries of the current partition that are yet to be looked at.
    rest: Vec<Slot>,
    /// Whether a reader is computing digests.
    is_out: bool,
    /// While there are writes, the next digests are not computed before this.
    due_ns: u64,
    /// Digests computed for requests.
    pub(super) digested: u64,
}

impl Shard {
    /// Answers with the roots of partitions. Unknown ones are computed for the next request.
    pub(in crate::shard) fn answer_roots(
        &mut self,
        token: Token,
        class: ClassId,
        partitions: Vec<PartitionId>,
    ) {
        let wants = Wants::Roots;
        self.ask(Question { token, wants, class, partitions, looked_at: 0 });
    }

    /// Answers with the leaves of a partition.
    pub(in crate::shard) fn answer_leaves(
        &mut self,
        token: Token,
        class: ClassId,
        partition: PartitionId,
    ) {
        let (wants, partitions) = (Wants::Leaves, vec![partition]);
        self.ask(Question { token, wants, class, partitions, looked_at: 0 });
    }

    fn ask(&mut self, question: Question) {
        if self.want_unknown(&question) || self.are_too_many(&question) {
            return self.answer_unknown(&question);
        }
        self.trees.questions.waiting.push_back(question);
        self.advance_questions();
    }

    /// Schedules unknown trees for computation, and returns whether there are any.
    fn want_unknown(&mut self, question: &Question) -> bool {
        let mut is_any = false;
        for partition in &question.partitions {
            let of = Partition { class: question.class, partition: *partition };
            if !self.trees.is_known(of) {
                self.trees.wanted.insert(of);
                is_any = true;
            }
        }
        is_any
    }

    /// Whether the request may need so many digests that it would delay other requests.
    fn are_too_many(&self, question: &Question) -> bool {
        let most = self.options.digests_for_an_answer;
        // A request for a single partition is always answered, however long that takes.
        let is_one = question.partitions.len() == 1;
        if is_one || self.unindexed.len() <= most || self.commits.is_idle() {
            return false;
        }
        let mut waiting = 0;
        question.partitions.iter().any(|partition| {
            let region = Region::new(Space::Owned, question.class, *partition);
            waiting += self.unindexed.region(region).len();
            waiting > most
        })
    }

    fn answer_unknown(&mut self, question: &Question) {
        let token = question.token;
        self.events.push_back(match question.wants {
            Wants::Roots => StoreEvent::Roots { token, roots: None },
            Wants::Leaves => StoreEvent::Leaves { token, leaves: None },
        });
    }

    fn answer(&mut self, question: &Question) {
        if self.want_unknown(question) {
            // The index was rebuilt meanwhile.
            return self.answer_unknown(question);
        }
        let (token, class) = (question.token, question.class);
        let of = |partition: &PartitionId| Partition { class, partition: *partition };
        let mut partitions = question.partitions.iter().map(of);
        self.events.push_back(match question.wants {
            Wants::Roots => {
                let roots = partitions.map(|of| self.trees.of_tree(of, Tree::root)).collect();
                StoreEvent::Roots { token, roots }
            }
            Wants::Leaves => {
                let leaves = |of| self.trees.of_tree(of, |tree| Box::new(*tree.leaves()));
                StoreEvent::Leaves { token, leaves: partitions.next().and_then(leaves) }
            }
        });
    }

    /// Answers all requests whose entries are up to date.
    pub(in crate::shard) fn advance_questions(&mut self) {
        while !self.trees.questions.is_out && !self.has_stale_entry() {
            let Some(question) = self.trees.questions.waiting.pop_front() else { return };
            self.answer(&question);
        }
    }

    /// Moves on to the next entry that needs a digest for the first request, and returns whether there is one. Entries without a
    /// record are updated on the way.
    fn has_stale_entry(&mut self) -> bool {
        loop {
            while let Some(slot) = self.trees.questions.rest.last() {
                // The slot may hold another key by now, which may be dirty as well.
                match self.table.get_mut(*slot).filter(|entry| entry.has_changed) {
                    Some(entry) if entry.body.record().is_some() => return true,
                    Some(entry) => {
                        let is_damaged = matches!(entry.body, Body::Damaged);
                        let (sequence, digest) = (entry.sequence, entry.tree_digest);
                        self.trees.update(entry, sequence, if is_damaged { digest } else { 0 });
                    }
                    None => {}
                }
                self.trees.questions.rest.pop();
            }
            let Some(question) = self.trees.questions.waiting.front_mut() else { return false };
            let Some(partition) = question.partitions.get(question.looked_at) else { return false };
            question.looked_at += 1;
            let region = Region::new(Space::Owned, question.class, *partition);
            self.trees.questions.rest.extend_from_slice(self.unindexed.region(region));
            let slots = self.trees.questions.rest.iter().rev();
            self.table.prefetch_slots(slots.filter(|slot| self.table.entry(**slot).has_changed));
        }
    }

    /// A job that computes digests for the first request.
    pub(in crate::shard) fn digest_job(&mut self) -> Option<ReadJob> {
        if self.trees.questions.is_out || self.questions_deadline().is_some() {
            return None;
        }
        let mut records = Vec::new();
        let mut bytes = 0;
        while records.len() < self.options.digests_at_once
            && bytes < limits::DIGESTED_BYTES_AT_ONCE
            && self.has_stale_entry()
        {
            let Some(slot) = self.trees.questions.rest.pop() else { break };
            let entry = self.table.entry(slot);
            if let Body::Record(record) = &entry.body {
                bytes += record.set.encoded().len();
                let (sequence, record) = (entry.sequence, Arc::clone(record));
                records.push(Undigested { slot, sequence, record });
            }
        }
        if records.is_empty() {
            return None;
        }
        let cost_ns =
            records.len() as u64 * limits::DIGEST_RECORD_NS + bytes as u64 * limits::DIGEST_BYTE_NS;
        self.trees.questions.due_ns = self.now.mono_ns.saturating_add(cost_ns);
        self.trees.questions.is_out = true;
        Some(ReadJob(Reading::Digest { records }))
    }

    /// A reader has computed digests.
    pub(in crate::shard) fn digested(&mut self, digests: Vec<Digested>) {
        self.trees.questions.is_out = false;
        self.trees.questions.digested += digests.len() as u64;
        for Digested { slot, sequence, record, digest } in digests {
            let is_of = |key: &RecordKey, record: &Record| *key == record.key;
            // The key may have been evicted, but only after its tree was updated.
            if let Some(entry) = self.table.get_mut(slot).filter(|entry| is_of(&entry.key, &record))
            {
                self.trees.update(entry, sequence, digest);
            }
        }
        self.advance_questions();
    }

    /// When the next digests may be computed, if they wait because of writes.
    pub(in crate::shard) fn questions_deadline(&self) -> Option<u64> {
        let questions = &self.trees.questions;
        let waits = !questions.waiting.is_empty() && !questions.is_out;
        let yields = self.life == Life::Open && !self.commits.is_idle();
        (waits && yields && questions.due_ns > self.now.mono_ns).then_some(questions.due_ns)
    }

    /// Whether no request waits.
    pub(in crate::shard) fn has_no_questions(&self) -> bool {
        self.trees.questions.waiting.is_empty() && !self.trees.questions.is_out
    }

    /// Whether there is room for another request.
    pub(in crate::shard) fn takes_questions(&self) -> bool {
        self.trees.questions.waiting.len() < limits::TREE_QUESTIONS
    }
}

impl Trees {
    /// Partitions whose trees are known.
    pub(in crate::shard) fn known(&self) -> Vec<Partition> {
        let is_known =
            |(_, knowledge): &(&Partition, &Knowledge)| matches!(knowledge, Knowledge::Known(_));
        self.partitions.iter().filter(is_known).map(|(of, _)| *of).collect()
    }
}

impl Shard {
    /// Recomputes a known tree; `None` if it is no longer known.
    pub(in crate::shard) fn check_job(&mut self, of: Partition) -> Option<Indexing> {
        let is_known = matches!(self.trees.partitions.get(&of), Some(Knowledge::Known(_)));
        if !is_known {
            return None;
        }
        let mut waiting = Vec::new();
        let tree = self.count_waiting(of, &mut waiting);
        waiting.sort_unstable();
        self.trees.checking = Some((of, tree));
        Some(Indexing::Count { by: self.trees.key, partitions: vec![of], waiting })
    }

    pub(super) fn tree_checked(
        &mut self,
        of: Partition,
        changes: Tree,
        result: Result<Vec<CountedTree>, IndexError>,
    ) {
        let Ok(counted) = result else {
            self.tree_was_checked(false);
            return self.index_is_damaged();
        };
        let mut whole = changes;
        counted.iter().for_each(|counted| whole.add(&counted.tree));
        let kept = self.trees.partitions.get_mut(&of);
        let is_right = !matches!(&kept, Some(Knowledge::Known(kept)) if *kept != whole);
        if !is_right {
            self.trees.partitions.insert(of, Knowledge::Known(whole));
            let Partition { class, partition } = of;
            self.events.push_back(StoreEvent::Damage(DamageNotice::Tree { class, partition }));
        }
        self.tree_was_checked(is_right);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use kvorum_antientropy::{Digest, Tree};
    use kvorum_protocol::{Change, Key, OperationId, RecordKey, Replaces};
    use kvorum_ring::{ClassId, PartitionCount};

    use super::Knowledge;
    use crate::clock::Now;
    use crate::event::{DamageNotice, StoreEvent};
    use crate::manifest::Partition;
    use crate::memory_index::{MemoryDisk, MemoryIndex};
    use crate::options::ShardOptions;
    use crate::recovery::{Opened, open};
    use crate::request::{StoreRequest, StoreWrite, Token};
    use crate::sim_files::SimFiles;

    struct Store {
        opened: Opened<SimFiles, MemoryIndex>,
        now: Now,
        operation: u128,
        notices: Vec<DamageNotice>,
    }

    impl Store {
        fn new() -> Store {
            let (options, now) = (ShardOptions::small(), Now::default());
            let opened = open(Arc::new(SimFiles::new()), MemoryDisk::new(), options, 1).unwrap();
            Store { opened, now, operation: 0, notices: Vec::new() }
        }

        fn put(&mut self, name: &str) {
            self.operation += 1;
            let key = Key::new(Bytes::copy_from_slice(name.as_bytes())).unwrap();
            let count = PartitionCount::new(4).unwrap();
            let key = RecordKey::new(ClassId(0), count, "b".parse().unwrap(), key);
            let bytes = Bytes::copy_from_slice(&self.operation.to_be_bytes());
            let change = Change::Value { bytes, expires_at_ms: None };
            let operation = OperationId(self.operation);
            let write = StoreWrite::update(Replaces::Latest, change, operation);
            let token = Token(self.operation as u64);
            self.opened
                .shard
                .submit(self.now, StoreRequest::Write { token, key, hint: None, write });
        }

        fn step(&mut self) -> bool {
            let Some(job) = self.opened.shard.poll_job() else { return false };
            let done = self.opened.run(job);
            self.opened.shard.complete(self.now, done);
            true
        }

        /// Runs a full scrub, with concurrent writes if `writes` is set.
        fn scrub(&mut self, writes: bool) {
            let passes = self.opened.shard.scrub_progress().passes;
            let token = Token(1 << 40);
            self.opened.shard.submit(self.now, StoreRequest::Scrub { token });
            for round in 0.. {
                assert!(round < 10_000, "{:?}", self.opened.shard.scrub_progress());
                if self.opened.shard.scrub_progress().passes > passes {
                    break;
                }
                if writes && round % 3 == 0 {
                    self.put(&format!("k{}", round % 50));
                }
                self.now = Now { mono_ns: self.now.after_ms(7), wall_ms: self.now.wall_ms + 7 };
                self.opened.shard.tick(self.now);
                while self.step() {}
            }
            while let Some(event) = self.opened.shard.poll_event() {
                if let StoreEvent::Damage(notice) = event {
                    self.notices.push(notice);
                }
            }
        }
    }

    #[test]
    fn a_damaged_leaf_is_found_and_replaced_and_right_ones_are_left_alone() {
        let mut store = Store::new();
        (0..50).for_each(|key| store.put(&format!("k{key}")));
        while store.step() {}
        store.scrub(true);
        assert_eq!(store.notices, [], "all are right, also while they change");
        let (of, kept) = store
            .opened
            .shard
            .trees
            .partitions
            .iter()
            .find_map(|(of, knowledge)| match knowledge {
                Knowledge::Known(tree) => Some((*of, tree.clone())),
                _ => None,
            })
            .expect("a partition holds something");
        let mut off = kept.clone();
        let key = store.opened.shard.trees.key;
        off.change(&key, of.class, kvorum_ring::KeyHash(77), (None, Digest::new(9)));
        assert_ne!(off, Tree::default());
        store.opened.shard.trees.partitions.insert(of, Knowledge::Known(off));
        store.scrub(false);
        let Partition { class, partition } = of;
        assert_eq!(store.notices, [DamageNotice::Tree { class, partition }]);
        let found = store.opened.shard.trees.partitions.get(&of);
        assert!(matches!(found, Some(Knowledge::Known(tree)) if *tree == kept), "repaired");
        store.notices.clear();
        store.scrub(true);
        assert_eq!(store.notices, []);
        assert_eq!(store.opened.shard.scrub_progress().found, 1);
    }
}
