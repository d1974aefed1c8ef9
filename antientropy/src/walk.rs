//! The ordered walk that rebuilds a replica by streaming a peer's records.
//!
//! Merkle trees cover only live versions. A replica that has lost an unknown set of records needs all of the peer's records, including
//! tombstones, before its "not found" can count towards a quorum again. It therefore pages through all shared partitions in index order.
//! For each page it sends the digests of its own records and receives all other records.
//!
//! A page can also compare the next partitions by *fingerprints*, which are hashes of all their keys and digests. Equal ones are skipped.
//!
//! The goal is *containment*: after a page, the initiator has merged everything that the peer held at the time of the request. Later writes
//! reach both replicas. Equality would never be reached while clients write.
//!
//! An interrupted walk resumes at the same page, and records already received are not sent again. This is a pure state machine: every call
//! returns the next step.

use std::sync::Arc;

use kvorum_protocol::{BucketName, EncodedSet, Key, RecordKey, SetDigest};
use kvorum_ring::{ClassId, KeyHash, PartitionId};

use crate::message::{Question, pack_keys, unpack_keys};
use crate::tree::Sum;

/// A partition of a replication class.
pub type ClassPartition = (ClassId, PartitionId);

/// A bucket name and a key in that bucket.
pub type Named = (BucketName, Key);

/// The next action for the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WalkStep {
    /// Ask the local store for the digests of a partition after this key; then [`Walk::on_own`].
    Own(ClassId, PartitionId, Option<Named>),
    /// Ask the other owner; then [`Walk::on_records`].
    Ask(Question),
    /// Merge these, durably; then [`Walk::taken`].
    Take(Vec<(RecordKey, EncodedSet)>),
    /// All of the peer's records have been merged locally.
    End,
}

/// The initiator's position in a walk over a peer's records.
#[derive(Clone, Debug)]
pub struct Walk {
    scope: u64,
    /// The partitions that both own.
    places: Arc<[ClassPartition]>,
    /// How many of them are done.
    done: usize,
    /// Where the current page begins, and where it ends as far as is known.
    after: Option<Named>,
    through: Option<Named>,
    /// The partitions that the current page compares, with their local fingerprints.
    ahead: Vec<(ClassPartition, Option<Sum>)>,
    /// The partitions before this index are not compared by fingerprints again.
    compared: usize,
    /// Partitions that need no page.
    equal: Vec<ClassPartition>,
}

/// A fingerprint of a record: the first 8 bytes of its digest.
fn tag(digest: SetDigest) -> u64 {
    (u128::from_be_bytes(digest.0) >> 64) as u64
}

/// The records that the initiator has in the range of a page. The peer does not send them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Held(Vec<(KeyHash, u64)>);

impl Held {
    /// Lists records by key hash and digest.
    pub fn new(records: impl Iterator<Item = (KeyHash, SetDigest)>) -> Held {
        let mut held: Vec<_> = records.map(|(hash, digest)| (hash, tag(digest))).collect();
        held.sort_unstable();
        Held(held)
    }

    /// Decodes the list in a question; `None` if it is malformed.
    pub fn decode(listed: &[u8]) -> Option<Held> {
        unpack_keys(listed).map(Held)
    }

    /// Whether the initiator has exactly this record.
    pub fn contains(&self, key: &RecordKey, digest: SetDigest) -> bool {
        // A first copy lists nothing, and needs no key hashes.
        !self.0.is_empty() && self.0.binary_search(&(key.key_hash(), tag(digest))).is_ok()
    }
}

impl Walk {
    /// A walk over the partitions that both replicas own. `scope` has the same meaning as in an exchange.
    pub fn new(scope: u64, places: Arc<[ClassPartition]>) -> Walk {
        let (ahead, equal) = (Vec::new(), Vec::new());
        Walk { scope, places, done: 0, after: None, through: None, ahead, compared: 0, equal }
    }

    /// Resumes the walk, skipping the partitions that an earlier walk completed.
    pub fn behind(self, done: usize) -> Walk {
        Walk { done: done.min(self.places.len()), ..self }
    }

    /// Partitions that are done.
    pub fn done(&self) -> usize {
        self.done
    }

    /// The total number of partitions.
    pub fn total(&self) -> usize {
        self.places.len()
    }

    /// The partitions that are done, and the others.
    pub fn partitions(&self) -> (&[ClassPartition], &[ClassPartition]) {
        self.places.split_at(self.done.min(self.places.len()))
    }

    /// The partitions, at most `most`, that the next page should compare by fingerprints.
    pub fn ahead(&self, most: usize) -> Vec<ClassPartition> {
        let is_due = self.after.is_none() && self.done + 1 >= self.compared;
        self.places
            .iter()
            .copied()
            .skip(self.done + 1)
            .take(if is_due { most } else { 0 })
            .collect()
    }

    /// Takes the local fingerprints of the first partitions of [`Walk::ahead`]. Call it before [`Walk::on_own`].
    pub fn on_own_fingerprints(&mut self, own: Vec<Option<Sum>>) {
        self.ahead = self.places.iter().copied().skip(self.done + 1).zip(own).collect();
    }

    /// Takes the peer's fingerprints. Call it before [`Walk::on_records`].
    pub fn on_fingerprints(&mut self, theirs: &[Option<Sum>]) {
        if self.ahead.is_empty() {
            return;
        }
        self.compared = self.done + 1 + self.ahead.len().min(theirs.len());
        let pairs = self.ahead.drain(..).zip(theirs);
        let equal = pairs.filter(|((_, own), theirs)| own.is_some() && own == *theirs);
        self.equal = equal.map(|((partition, _), _)| partition).collect();
    }

    /// Compares the partitions that differed again, because records have arrived in another way.
    pub fn compare_again(&mut self) {
        self.compared = 0;
    }

    /// Moves the current partition to the end, because something in it cannot be read now.
    pub fn postpone(&mut self) {
        (self.after, self.through) = (None, None);
        let mut places = self.places.to_vec();
        if let Some(left) = places.get_mut(self.done..).filter(|left| !left.is_empty()) {
            left.rotate_left(1);
        }
        self.places = places.into();
    }

    /// The next page, or the same one again if it was not finished.
    pub fn go_on(&mut self) -> WalkStep {
        match self.places.get(self.done) {
            Some((class, partition)) => WalkStep::Own(*class, *partition, self.after.clone()),
            None => WalkStep::End,
        }
    }

    /// Handles a page of local records, which ends at `through` or at the partition's end. The flags are passed on in the question.
    pub fn on_own(
        &mut self,
        held: Held,
        through: Option<Named>,
        sync_first: bool,
        is_rebuild: bool,
    ) -> WalkStep {
        let Some((class, partition)) = self.places.get(self.done).copied() else {
            return WalkStep::End;
        };
        self.through = through.clone();
        let (scope, after, held) = (self.scope, self.after.clone(), pack_keys(held.0.into_iter()));
        WalkStep::Ask(Question::Records {
            class,
            partition,
            scope,
            after,
            through,
            held,
            sync_first,
            ahead: self.ahead.iter().map(|(partition, _)| *partition).collect(),
            is_rebuild,
        })
    }

    /// Handles the peer's records that are missing or different locally. They extend to `through`, or to the end of the requested range.
    pub fn on_records(
        &mut self,
        records: Vec<(RecordKey, EncodedSet)>,
        through: Option<Named>,
    ) -> WalkStep {
        self.through = through.or(self.through.take());
        WalkStep::Take(records)
    }

    /// Continues once the received records are durable.
    pub fn taken(&mut self) -> WalkStep {
        self.after = self.through.take();
        if self.after.is_none() {
            let next = self.places.iter().skip(self.done + 1);
            self.done += 1 + next.take_while(|partition| self.equal.contains(partition)).count();
        }
        self.go_on()
    }
}
