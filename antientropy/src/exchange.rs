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

/// What is to be done next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Ask the own store for the roots of these partitions; then [`Exchange::on_roots`].
    OwnRoots(Vec<PartitionId>),
    /// Ask the other owner; then [`Exchange::on_answer`].
    Ask(Question),
    /// Let writes arrive that are under way; then [`Exchange::settled`].
    Settle,
    /// Ask the own store for the leaves of this partition; then [`Exchange::on_leaves`].
    OwnLeaves(PartitionId),
    /// Ask the own store what it holds of these leaves, from this hash on; then [`Exchange::on_contents`].
    OwnContents(PartitionId, Leaves, KeyHash),
    /// Repair these keys; then [`Exchange::repaired`].
    Repair(Vec<KeyRepair>),
    /// The end.
    End(End),
}

/// A key to be repaired.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyRepair {
    /// The record.
    pub key: RecordKey,
    /// The other owner has no record of it, and there is a live version here.
    pub is_lacking: bool,
}

/// How an exchange ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    /// All that could be compared was.
    Compared,
    /// The two could not be compared.
    Refused(Refusal),
}

/// A key with a live version here.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Listed {
    /// Its hash.
    pub hash: KeyHash,
    /// Its tag.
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

/// See the module's page.
#[derive(Clone, Debug)]
pub struct Exchange {
    class: ClassId,
    scope: u64,
    /// The partitions that both own, ascending.
    shared: Vec<PartitionId>,
    /// Their roots, as far as they are in the range that is being compared.
    roots: Vec<Sum>,
    /// Single partitions in a row of which one side did not know the root.
    unknown: usize,
    /// Ranges still to be compared, the next one last.
    ranges: Vec<(u32, u32)>,
    suspects: VecDeque<PartitionId>,
    /// How many of them are collected before their leaves are compared.
    most_suspects: usize,
    stage: Stage,
    /// Partitions that could not be looked at.
    passed_over: Vec<PartitionId>,
    /// Keys that were found to differ.
    differing: u64,
}

impl Exchange {
    /// An exchange about the partitions of a class that both own, ascending. `scope` identifies the key of the trees and the assignment of
    /// partitions.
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

    /// Collects at most so many differing partitions at a time, instead of [`limits::SUSPECTS`].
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

    /// The partition that is being looked at closely.
    pub fn partition(&self) -> Option<PartitionId> {
        let is_close =
            !matches!(self.stage, Stage::Roots { .. } | Stage::Range { .. } | Stage::Settling);
        self.suspects.front().copied().filter(|_| is_close)
    }

    /// Partitions that could not be looked at: the next exchange should not be long in coming.
    pub fn passed_over(&self) -> &[PartitionId] {
        &self.passed_over
    }

    /// Keys that were found to differ.
    pub fn differing(&self) -> u64 {
        self.differing
    }

    /// The own roots of the range; none while they are not known.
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
            _ => self.cut_up(first, count),
        }
    }

    /// The next range, or the suspects, or the end.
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

    /// One side does not know the sum of a range. Where that is so of many partitions they are being counted, and the next
    /// exchange is early enough.
    fn cut_up(&mut self, first: u32, count: u32) -> Step {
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

    /// The pause is over.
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

    /// The partition that is looked at cannot be, for now.
    pub fn pass_over(&mut self) -> Step {
        self.passed_over.extend(self.suspects.pop_front());
        self.next_suspect()
    }

    /// The own leaves of the partition; none while they are not known.
    pub fn on_leaves(&mut self, leaves: Option<[Sum; LEAVES]>) -> Step {
        let (Some(leaves), Some(partition)) = (leaves, self.partition()) else {
            return self.pass_over();
        };
        self.stage = Stage::AskedLeaves;
        let (class, scope, leaves) = (self.class, self.scope, pack_leaves(&leaves));
        Step::Ask(Question::Leaves { class, partition, scope, leaves })
    }

    /// What the own store holds live, ascending by hash, up to a hash.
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

    /// The other owner's answer to what was asked last.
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
                self.cut_up(first, count)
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
        // Those of one partition are named, and the others looked into in ascending order.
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

    /// The repairs have ended, each in its way.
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

/// A record that is held here: the hash of its key, the tag of its live versions, and the key.
pub type Held = (KeyHash, Option<u64>, RecordKey);

fn refused(reason: Refusal) -> Answer {
    Answer::Refused { reason }
}

/// The answer about a range of partitions with these roots here; `None` while they are not known.
pub fn answer_range(roots: Option<&[Sum]>, theirs: Sum) -> Answer {
    match roots {
        None => refused(Refusal::Unknown),
        Some(roots) if roots.iter().copied().sum::<Sum>() == theirs => Answer::Equal,
        Some(roots) => Answer::Parts { sums: sums_of_parts(roots) },
    }
}

/// The answer about a partition with these leaves here.
pub fn answer_leaves(leaves: Option<[Sum; LEAVES]>, theirs: &[u8]) -> Answer {
    match (leaves, unpack_leaves(theirs)) {
        (Some(leaves), Some(theirs)) => {
            Answer::Leaves { leaves: Tree::of(leaves).differing(&theirs).0 }
        }
        _ => refused(Refusal::Unknown),
    }
}

/// The answer to a list of keys. `held` are the records here between the same hashes; `more` says that there are further ones. The
/// answer names at most `most_extra` unlisted keys, usually [`limits::EXTRA_KEYS`].
pub fn answer_contents(
    held: &[Held],
    more: bool,
    theirs: &[u8],
    through: KeyHash,
    most_extra: usize,
) -> Answer {
    let Some(listed) = unpack_keys(theirs) else { return refused(Refusal::Damaged) };
    // An incomplete list is complete up to its last key.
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

/// The sum of each part of a range whose partitions' roots these are.
pub fn sums_of_parts(roots: &[Sum]) -> Vec<Sum> {
    let part = |(first, count): (u32, u32)| {
        roots[first as usize..][..count as usize].iter().copied().sum()
    };
    parts(0, roots.len() as u32).map(part).collect()
}

/// How a list of keys differs from what is held here.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Differences {
    /// Places in the list of keys of which there is no record here.
    pub lacking: Vec<u32>,
    /// Places in the list of keys of which there is another record here.
    pub differing: Vec<u32>,
    /// Places in what is held here of live keys that are not listed.
    pub extra: Vec<usize>,
}

/// Compares the records here, each with a tag if it has a live version, with the other owner's list of live keys. Both ascend by hash.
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

/// Which owner has to give the other something of one key, seen from the owner that is asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Transfer {
    /// The asker lacks something that is held here.
    pub gives: bool,
    /// Something is lacking here that the asker holds.
    pub wants: bool,
}

impl Transfer {
    /// Nothing.
    pub const NOTHING: Transfer = Transfer { gives: false, wants: false };

    /// Compares a record with the clock and digest of the asker's.
    ///
    /// An owner whose clock descends the other's lacks nothing: versions that it does not hold were replaced. A bare tombstone is given
    /// only to an owner that has a record. One without may just have reclaimed this tombstone, and every exchange would bring it back.
    pub fn of(held: Option<&VersionSet>, clock: &Clock, digest: Sum) -> Transfer {
        let is_live = digest != Sum::default();
        let Some(set) = held.filter(|set| !set.is_empty()) else {
            return Transfer { gives: false, wants: is_live };
        };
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

    /// As [`Transfer::of`] for a record that cannot be read. It counts as missing, but a tombstone is wanted, too.
    pub fn of_damaged(clock: &Clock) -> Transfer {
        Transfer { gives: false, wants: !clock.is_empty() }
    }
}
