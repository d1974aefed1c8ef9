//! The anti-entropy exchange: two replicas compare Merkle trees and repair the keys that differ.
//!
//! The initiator ([`Exchange`]) sends questions. The peer answers each one statelessly ([`answer_range`], [`answer_leaves`],
//! [`answer_contents`]).
//!
//! 1. The initiator compares the sum of all shared partitions, and splits the ranges whose sums differ or are unknown to either side. It
//!    reads its own sum just before each question, so that a concurrent write rarely makes equal replicas look different.
//! 2. A differing partition is only a *suspect*, because a write in flight makes replicas differ briefly. After a pause, the initiator
//!    compares the suspect's leaves.
//! 3. It lists the keys of the leaves that still differ and repairs the differing keys, one partition at a time.
//!
//! One question is outstanding at a time. Only the repairs for one page of keys run concurrently, throttled by the engine. No state is kept
//! between exchanges: an interrupted exchange starts over and finds the repaired keys equal.
//!
//! This is a pure state machine: every call returns the next step.

use std::cmp::Ordering;
use std::collections::VecDeque;

use kvorum_protocol::{BucketName, Clock, Key, RecordKey, VersionSet};
use kvorum_ring::{ClassId, KeyHash, PartitionId};

use crate::limits;
use crate::message::{
    Answer, Question, Refusal, pack_keys, pack_leaves, unpack_keys, unpack_leaves,
};
use crate::tree::{LEAVES, Leaves, Sum, Tree};

/// The next action for the caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Ask the local store for the roots of these partitions; then [`Exchange::on_roots`].
    OwnRoots(Vec<PartitionId>),
    /// Ask the other owner; then [`Exchange::on_answer`].
    Ask(Question),
    /// Wait for writes in flight to arrive; then [`Exchange::settled`].
    Settle,
    /// Ask the local store for the leaves of this partition; then [`Exchange::on_leaves`].
    OwnLeaves(PartitionId),
    /// List the local keys in these leaves, starting at this hash; then [`Exchange::on_contents`].
    OwnContents(PartitionId, Leaves, KeyHash),
    /// Repair these keys; then [`Exchange::repaired`].
    Repair(Vec<KeyRepair>),
    /// The exchange is over.
    End(End),
}

/// A key to be repaired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyRepair {
    /// The record.
    pub key: RecordKey,
    /// The key is live locally and the peer has no record of it.
    pub is_lacking: bool,
}

/// How an exchange ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// All comparable partitions were compared.
    Compared,
    /// The replicas could not be compared.
    Refused(Refusal),
}

/// A key with a local live version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    /// Its hash.
    pub hash: KeyHash,
    /// A keyed fingerprint of its live versions.
    pub tag: u64,
    /// The record's key.
    pub key: RecordKey,
}

#[derive(Clone, Debug)]
enum Stage {
    Roots { first: u32, count: u32 },
    Range { first: u32, count: u32 },
    Settling,
    Leaves,
    AskedLeaves,
    Contents { leaves: Leaves, from: KeyHash },
    AskedContents { leaves: Leaves, listed: Vec<Listed> },
    Repairing { leaves: Leaves, through: KeyHash },
}

/// The initiator's state in an anti-entropy exchange.
#[derive(Clone, Debug)]
pub struct Exchange {
    class: ClassId,
    scope: u64,
    /// The partitions that both own, ascending.
    shared: Vec<PartitionId>,
    /// The local roots of the range being compared.
    roots: Vec<Sum>,
    /// Consecutive single partitions whose root was unknown to either side.
    unknown: usize,
    /// Ranges still to be compared, the next one last.
    ranges: Vec<(u32, u32)>,
    suspects: VecDeque<PartitionId>,
    /// Suspects to collect before their leaves are compared.
    most_suspects: usize,
    stage: Stage,
    passed_over: Vec<PartitionId>,
    differing: u64,
}

impl Exchange {
    /// Creates an exchange over the `shared` partitions of a class, which must be ascending. `scope` identifies the trees' secret and the
    /// assignment of partitions.
    pub fn new(class: ClassId, scope: u64, shared: Vec<PartitionId>) -> Exchange {
        Exchange {
            class,
            scope,
            ranges: vec![(0, shared.len() as u32)],
            shared,
            roots: Vec::new(),
            unknown: 0,
            suspects: VecDeque::new(),
            most_suspects: limits::SUSPECTS,
            stage: Stage::Settling,
            passed_over: Vec::new(),
            differing: 0,
        }
    }

    /// Overrides [`limits::SUSPECTS`], the number of differing partitions collected at a time.
    pub fn limit_suspects(&mut self, most: usize) {
        self.most_suspects = most;
    }

    /// The first step.
    pub fn start(&mut self) -> Step {
        self.descend()
    }

    /// The partitions that both own.
    pub fn shared(&self) -> &[PartitionId] {
        &self.shared
    }

    /// The partition whose leaves or keys are being compared.
    pub fn partition(&self) -> Option<PartitionId> {
        let is_close =
            !matches!(self.stage, Stage::Roots { .. } | Stage::Range { .. } | Stage::Settling);
        self.suspects.front().copied().filter(|_| is_close)
    }

    /// Partitions that were skipped. If there are any, the next exchange should start soon.
    pub fn passed_over(&self) -> &[PartitionId] {
        &self.passed_over
    }

    /// Keys that were found to differ.
    pub fn differing(&self) -> u64 {
        self.differing
    }

    /// Handles the local roots of the current range; `None` if they are unknown.
    pub fn on_roots(&mut self, roots: Option<Vec<Sum>>) -> Step {
        let Stage::Roots { first, count } = self.stage else { return self.descend() };
        match roots {
            Some(roots) if roots.len() == count as usize => {
                let sum = roots.iter().copied().sum();
                self.roots = roots;
                self.stage = Stage::Range { first, count };
                let (class, scope) = (self.class, self.scope);
                Step::Ask(Question::Range { class, scope, first, count, sum })
            }
            _ => self.split_unknown(first, count),
        }
    }

    /// Continues with the next range. If none is left or there are enough suspects, turns to the suspects or ends.
    fn descend(&mut self) -> Step {
        let enough = self.suspects.len() >= self.most_suspects;
        if let Some((first, count)) = if enough { None } else { self.ranges.pop() } {
            self.stage = Stage::Roots { first, count };
            return Step::OwnRoots(self.shared[first as usize..][..count as usize].to_vec());
        }
        if self.suspects.is_empty() {
            return Step::End(End::Compared);
        }
        self.stage = Stage::Settling;
        Step::Settle
    }

    /// Splits a range whose sum is unknown to either side. If many partitions are unknown, their trees are still being computed, and they
    /// are left to the next exchange.
    fn split_unknown(&mut self, first: u32, count: u32) -> Step {
        if count > 1 {
            let inner = parts(0, count).map(|(offset, length)| (first + offset, length));
            self.ranges.extend(inner.collect::<Vec<_>>().into_iter().rev());
            return self.descend();
        }
        self.passed_over.push(self.shared[first as usize]);
        self.unknown += 1;
        match self.unknown < limits::UNKNOWN {
            true => self.descend(),
            false => Step::End(End::Refused(Refusal::Unknown)),
        }
    }

    /// Continues after the pause of [`Step::Settle`].
    pub fn settled(&mut self) -> Step {
        self.next_suspect()
    }

    fn next_suspect(&mut self) -> Step {
        match self.suspects.front() {
            Some(partition) => {
                self.stage = Stage::Leaves;
                Step::OwnLeaves(*partition)
            }
            None => self.descend(),
        }
    }

    /// Skips the current partition, which cannot be compared now.
    pub fn pass_over(&mut self) -> Step {
        self.passed_over.extend(self.suspects.pop_front());
        self.next_suspect()
    }

    /// Handles the local leaves of the current partition; `None` if they are unknown.
    pub fn on_leaves(&mut self, leaves: Option<[Sum; LEAVES]>) -> Step {
        let (Some(leaves), Some(partition)) = (leaves, self.partition()) else {
            return self.pass_over();
        };
        self.stage = Stage::AskedLeaves;
        let (class, scope, leaves) = (self.class, self.scope, pack_leaves(&leaves));
        Step::Ask(Question::Leaves { class, partition, scope, leaves })
    }

    /// Handles the local live keys, ascending by hash, up to a hash.
    pub fn on_contents(&mut self, listed: Vec<Listed>, through: KeyHash) -> Step {
        let (Stage::Contents { leaves, from }, Some(partition)) =
            (self.stage.clone(), self.partition())
        else {
            return self.pass_over();
        };
        let keys = pack_keys(listed.iter().map(|listed| (listed.hash, listed.tag)));
        self.stage = Stage::AskedContents { leaves, listed };
        let (class, scope, leaves) = (self.class, self.scope, leaves.0);
        Step::Ask(Question::Contents { class, partition, scope, leaves, from, through, keys })
    }

    /// Handles the other owner's answer to the last request.
    pub fn on_answer(&mut self, answer: Answer) -> Step {
        match (self.stage.clone(), answer) {
            (Stage::Range { .. }, Answer::Equal) => {
                self.unknown = 0;
                self.descend()
            }
            (Stage::Range { first, count }, Answer::Parts { sums }) => {
                self.unknown = 0;
                self.take_parts(first, count, &sums)
            }
            (Stage::Range { first, count }, Answer::Refused { reason: Refusal::Unknown }) => {
                self.split_unknown(first, count)
            }
            (Stage::Range { .. }, Answer::Refused { reason }) => Step::End(End::Refused(reason)),
            (Stage::AskedLeaves, Answer::Leaves { leaves: 0 }) => {
                self.suspects.pop_front();
                self.next_suspect()
            }
            (Stage::AskedLeaves, Answer::Leaves { leaves }) => {
                self.list(Leaves(leaves), KeyHash(0))
            }
            (
                Stage::AskedContents { leaves, listed },
                Answer::Contents { lacking, differing, extra, through },
            ) => self.take_differences(leaves, &listed, (&lacking, &differing, extra), through),
            _ => self.pass_over(),
        }
    }

    fn take_parts(&mut self, first: u32, count: u32, theirs: &[Sum]) -> Step {
        let mut differing = Vec::new();
        for ((offset, count), theirs) in parts(0, count).zip(theirs) {
            let ours: Sum = self.roots[offset as usize..][..count as usize].iter().copied().sum();
            if ours != *theirs {
                differing.push((first + offset, count));
            }
        }
        // Single partitions become suspects. Larger ranges are compared in ascending order.
        for (first, count) in differing.into_iter().rev() {
            if count == 1 {
                self.suspects.push_front(self.shared[first as usize]);
            } else {
                self.ranges.push((first, count));
            }
        }
        self.descend()
    }

    fn list(&mut self, leaves: Leaves, from: KeyHash) -> Step {
        match self.partition() {
            Some(partition) => {
                self.stage = Stage::Contents { leaves, from };
                Step::OwnContents(partition, leaves, from)
            }
            None => self.next_suspect(),
        }
    }

    fn take_differences(
        &mut self,
        leaves: Leaves,
        listed: &[Listed],
        (lacking, differing, extra): (&[u32], &[u32], Vec<(BucketName, Key)>),
        through: KeyHash,
    ) -> Step {
        let Some(partition) = self.partition() else { return self.next_suspect() };
        let at = |place: &u32| listed.get(*place as usize).map(|listed| listed.key.clone());
        let lacking = lacking.iter().filter_map(at).map(|key| KeyRepair { key, is_lacking: true });
        let named = extra
            .into_iter()
            .map(|(bucket, key)| RecordKey::hashed(self.class, partition, bucket, key));
        let others = differing.iter().filter_map(at).chain(named);
        let others = others.map(|key| KeyRepair { key, is_lacking: false });
        let repairs: Vec<KeyRepair> = lacking.chain(others).collect();
        self.differing += repairs.len() as u64;
        self.stage = Stage::Repairing { leaves, through };
        if repairs.is_empty() { self.repaired() } else { Step::Repair(repairs) }
    }

    /// Continues after all repairs have ended, successfully or not.
    pub fn repaired(&mut self) -> Step {
        match self.stage {
            Stage::Repairing { leaves, through } if through.0 < u128::MAX => {
                self.list(leaves, KeyHash(through.0 + 1))
            }
            _ => {
                self.suspects.pop_front();
                self.next_suspect()
            }
        }
    }
}

/// A local record: the hash of its key, the tag of its live versions (if any), and the key.
pub type Held = (KeyHash, Option<u64>, RecordKey);

fn refused(reason: Refusal) -> Answer {
    Answer::Refused { reason }
}

/// Answers a range question from the local roots, which are `None` while unknown.
pub fn answer_range(roots: Option<&[Sum]>, theirs: Sum) -> Answer {
    match roots {
        None => refused(Refusal::Unknown),
        Some(roots) if roots.iter().copied().sum::<Sum>() == theirs => Answer::Equal,
        Some(roots) => Answer::Parts { sums: sums_of_parts(roots) },
    }
}

/// Answers a leaves question from the local leaves.
pub fn answer_leaves(leaves: Option<[Sum; LEAVES]>, theirs: &[u8]) -> Answer {
    match (leaves, unpack_leaves(theirs)) {
        (Some(leaves), Some(theirs)) => {
            Answer::Leaves { leaves: Tree::of(leaves).differing(&theirs).0 }
        }
        _ => refused(Refusal::Unknown),
    }
}

/// Answers a contents question. `held` lists the local records in the same hash range, and `more` means that this list is truncated. The
/// answer names at most `most_extra` keys that the initiator did not list, usually [`limits::EXTRA_KEYS`].
pub fn answer_contents(
    held: &[Held],
    more: bool,
    theirs: &[u8],
    through: KeyHash,
    most_extra: usize,
) -> Answer {
    let Some(listed) = unpack_keys(theirs) else { return refused(Refusal::Damaged) };
    // A truncated list covers the range only up to its last key.
    let last = held.last().map_or(through, |held| held.0);
    let mut through = if more { last } else { through };
    let tags: Vec<(KeyHash, Option<u64>)> = held.iter().map(|held| (held.0, held.1)).collect();
    let Differences { mut lacking, mut differing, extra } = compare(&tags, &listed);
    if let Some(cut) = extra.get(most_extra) {
        through = through.min(KeyHash(held[*cut].0.0.saturating_sub(1)));
    }
    let is_within = |place: &u32| listed[*place as usize].0 <= through;
    lacking.retain(is_within);
    differing.retain(is_within);
    let named = extra.into_iter().map(|place| &held[place]).filter(|held| held.0 <= through);
    let names = named.map(|(_, _, key)| (key.bucket.clone(), key.key.clone()));
    let extra: Vec<(BucketName, Key)> = names.collect();
    Answer::Contents { lacking, differing, extra, through }
}

/// The parts of a range of partitions: at most [`limits::PARTS`], all of one length except the last.
pub fn parts(first: u32, count: u32) -> impl Iterator<Item = (u32, u32)> {
    let length = count.div_ceil(limits::PARTS as u32).max(1);
    let starts = (0..count).step_by(length as usize);
    starts.map(move |start| (first + start, length.min(count - start)))
}

/// Sums the roots in each part of a range.
pub fn sums_of_parts(roots: &[Sum]) -> Vec<Sum> {
    let part = |(first, count): (u32, u32)| {
        roots[first as usize..][..count as usize].iter().copied().sum()
    };
    parts(0, roots.len() as u32).map(part).collect()
}

/// The differences between a list of keys and the local records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Differences {
    /// Positions in the list of the keys that have no local record.
    pub lacking: Vec<u32>,
    /// Positions in the list of the keys whose local record differs.
    pub differing: Vec<u32>,
    /// Positions among the local records of the live keys that the list lacks.
    pub extra: Vec<usize>,
}

/// Compares the local records, each with a tag if it is live, with the peer's list of live keys. Both must ascend by hash.
pub fn compare(held: &[(KeyHash, Option<u64>)], listed: &[(KeyHash, u64)]) -> Differences {
    let mut differences = Differences::default();
    let (mut here, mut there) = (0, 0);
    loop {
        let order = match (held.get(here), listed.get(there)) {
            (Some(held), Some(listed)) => held.0.cmp(&listed.0),
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (None, None) => return differences,
        };
        match order {
            Ordering::Less => {
                if held[here].1.is_some() {
                    differences.extra.push(here);
                }
                here += 1;
            }
            Ordering::Greater => {
                differences.lacking.push(there as u32);
                there += 1;
            }
            Ordering::Equal => {
                if held[here].1 != Some(listed[there].1) {
                    differences.differing.push(there as u32);
                }
                (here, there) = (here + 1, there + 1);
            }
        }
    }
}

/// The directions in which a key's record must be sent, from the responder's point of view.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    /// The initiator lacks writes that the responder has.
    pub gives: bool,
    /// The responder lacks writes that the initiator has.
    pub wants: bool,
}

impl Transfer {
    /// No transfer in either direction.
    pub const NOTHING: Transfer = Transfer { gives: false, wants: false };

    /// Compares the local record with the initiator's vector clock and digest.
    ///
    /// A replica whose clock descends from the other's lacks nothing: the versions it does not hold were replaced. A bare tombstone is sent
    /// only to a replica that has a record. Otherwise every exchange would restore a tombstone that GC has just removed there.
    pub fn of(held: Option<&VersionSet>, clock: &Clock, digest: Sum) -> Transfer {
        let is_live = digest != Sum::default();
        let Some(set) = held.filter(|set| !set.is_empty()) else {
            return Transfer { gives: false, wants: is_live };
        };
        if set.agreement().is_some() {
            // Only the ballots tell which record is newer.
            let differs = set.live_digest().0 != digest.0;
            return Transfer { gives: differs, wants: differs };
        }
        if clock.is_empty() {
            return Transfer { gives: !set.is_tombstone(), wants: false };
        }
        if set.live_digest().0 == digest.0 {
            return Transfer::NOTHING;
        }
        let (wants, gives) = (!set.clock().descends(clock), !clock.descends(set.clock()));
        match wants || gives {
            true => Transfer { gives, wants },
            // Equal clocks and different versions: merging both ways makes the records equal.
            false => Transfer { gives: true, wants: true },
        }
    }

    /// Like [`Transfer::of`], for a corrupt record. It counts as missing, except that the responder also wants a tombstone.
    pub fn of_damaged(clock: &Clock) -> Transfer {
        Transfer { gives: false, wants: !clock.is_empty() }
    }
}
