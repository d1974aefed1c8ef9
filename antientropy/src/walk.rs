//! The ordered walk that rebuilds a replica by streaming a peer's records.
//!
//! Merkle trees cover only live versions. A replica that has lost an unknown set of records needs all of the peer's records, including
//! tombstones, before its "not found" can count towards a quorum again. It therefore pages through all shared partitions in index order.
//! For each page it sends the digests of its own records and receives all other records.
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
    places: Arc<[(ClassId, PartitionId)]>,
    /// How many of them are done.
    done: usize,
    /// Where the current page begins, and where it ends as far as is known.
    after: Option<Named>,
    through: Option<Named>,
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
    pub fn new(scope: u64, places: Arc<[(ClassId, PartitionId)]>) -> Walk {
        Walk { scope, places, done: 0, after: None, through: None }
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

    /// Handles a page of local records, which ends at `through` or at the partition's end. `sync_first` is passed on in the question.
    pub fn on_own(&mut self, held: Held, through: Option<Named>, sync_first: bool) -> WalkStep {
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
        self.done += usize::from(self.after.is_none());
        self.go_on()
    }
}
