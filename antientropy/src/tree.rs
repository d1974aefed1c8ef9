//! The Merkle tree of one partition and replication class: sixteen leaves and their sum.
//!
//! **Leaves.** The low four bits of a key's hash select its leaf (the top bits select the partition). A leaf is the sum mod 2^128 of one
//! term per key with a live version. Addition is commutative and reversible, so incremental updates in any order give the same leaf as
//! recomputing it.
//!
//! **Terms** are keyed hashes. Without a secret, a client could search for keys and values whose terms have the same sum (Wagner's
//! generalised birthday attack), and so hide a difference between replicas permanently. Replicas compare trees only if they share the
//! secret.
//!
//! **Inner nodes** are also sums, not hashes. This is equally safe: two replicas differ by a sum of terms that is unpredictable without the
//! secret, and so is zero with probability 2^-128. Sums need no hashing, work for any range of partitions, and let two trees be added.
//!
//! **Why sixteen leaves.** The number trades memory against the cost of locating a difference. The default 4,096 partitions have 65,536
//! leaves of 16 bytes: 1 MiB on a node that owns them all. Empty partitions take no memory. With 1,000,000 keys, a leaf has 15 keys, whose
//! hashes and tags take 366 bytes. With 20,000,000 (more than one node's index holds) it has 305 keys and 7 KiB. Finding one differing key
//! in a million therefore transfers about 1.5 KiB: three steps of 256 bytes over the partitions' roots, 256 bytes of leaves, and one leaf's
//! keys. With 256 leaves, those keys would take 24 bytes, but the trees 16 MiB.

use std::fmt;
use std::num::NonZeroU128;

use kvorum_ring::{ClassId, KeyHash};

/// Leaves per tree. All replicas must agree on it, and it is part of the format of saved trees.
pub const LEAVES: usize = 16;

/// A sum of terms mod 2^128. Zero where there is no key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Sum(pub u128);

impl Sum {
    /// The sum of both.
    #[must_use]
    pub fn plus(self, other: Sum) -> Sum {
        Sum(self.0.wrapping_add(other.0))
    }

    fn add(&mut self, term: Term) {
        self.0 = self.0.wrapping_add(term.0);
    }

    fn subtract(&mut self, term: Term) {
        self.0 = self.0.wrapping_sub(term.0);
    }
}

impl std::iter::Sum for Sum {
    fn sum<I: Iterator<Item = Sum>>(sums: I) -> Sum {
        sums.fold(Sum::default(), Sum::plus)
    }
}

/// A set of leaves: bit `n` stands for leaf `n`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Leaves(pub u16);

impl Leaves {
    /// All leaves.
    pub const ALL: Leaves = Leaves(u16::MAX);

    /// Whether the key's leaf is among them.
    pub fn contain(self, key: KeyHash) -> bool {
        self.0 & (1 << leaf_of(key)) != 0
    }

    /// Whether the set is empty.
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }
}

/// The leaf of a key, below [`LEAVES`].
pub fn leaf_of(key: KeyHash) -> usize {
    key.0 as usize % LEAVES
}

/// The Merkle tree of one partition and replication class.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tree {
    leaves: [Sum; LEAVES],
}

impl Tree {
    /// A tree of these leaves.
    pub fn of(leaves: [Sum; LEAVES]) -> Tree {
        Tree { leaves }
    }

    /// The leaves.
    pub fn leaves(&self) -> &[Sum; LEAVES] {
        &self.leaves
    }

    /// Changes a key's live content from `old` to `new`; `None` is no live content. `old` must be the `new` of the key's previous change,
    /// or the leaf is wrong by a term until the tree is recomputed.
    pub fn change(
        &mut self,
        by: &LeafKey,
        class: ClassId,
        key: KeyHash,
        (old, new): (Option<Digest>, Option<Digest>),
    ) {
        if old == new {
            return;
        }
        let leaf = &mut self.leaves[leaf_of(key)];
        if let Some(old) = old {
            leaf.subtract(by.term(key, old, class));
        }
        if let Some(new) = new {
            leaf.add(by.term(key, new, class));
        }
    }

    /// Adds another tree leaf by leaf. That tree covers other keys, or changes that this one lacks.
    pub fn add(&mut self, other: &Tree) {
        for (leaf, more) in self.leaves.iter_mut().zip(&other.leaves) {
            *leaf = leaf.plus(*more);
        }
    }

    /// The sum of all leaves. Two trees with the same class and secret have equal roots exactly when their contents are equal.
    pub fn root(&self) -> Sum {
        self.leaves.iter().copied().sum()
    }

    /// The leaves in which two trees differ.
    pub fn differing(&self, other: &[Sum; LEAVES]) -> Leaves {
        let pairs = self.leaves.iter().zip(other).enumerate();
        let bits = pairs.filter(|(_, (ours, theirs))| ours != theirs).map(|(leaf, _)| 1 << leaf);
        Leaves(bits.sum())
    }
}

/// The digest of a key's live versions, as the store computes it. A key without a live version has no digest and adds no term, so replicas
/// do not differ when tombstone GC reaches them at different times.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Digest(NonZeroU128);

impl Digest {
    /// Wraps a digest; `None` for zero, which means that no version is live.
    pub fn new(digest: u128) -> Option<Digest> {
        NonZeroU128::new(digest).map(Digest)
    }

    /// The number; never zero.
    pub fn get(self) -> u128 {
        self.0.get()
    }
}

/// The secret that all owners share and clients do not know.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct LeafKey([u8; blake3::KEY_LEN]);

/// Separates the key from other keys that are derived from the same secret. Part of the format.
const PURPOSE: &str = "kvorum 2026 hash trees of anti-entropy";

/// The length of a term's hash input.
const TERM_BYTES: usize = 1 + 16 + 16 + 1;

impl LeafKey {
    /// The key of these 32 bytes.
    pub fn new(bytes: [u8; blake3::KEY_LEN]) -> LeafKey {
        LeafKey(bytes)
    }

    /// The key derived from another secret of the cluster, which it does not reveal.
    pub fn derived_from(secret: &[u8; 32]) -> LeafKey {
        LeafKey(blake3::derive_key(PURPOSE, secret))
    }

    /// Identifies the key, to compare it with that of another owner or of a saved tree.
    pub fn id(&self) -> u64 {
        (self.hash(&[Kind::Name as u8]) >> 64) as u64
    }

    fn hash(&self, bytes: &[u8]) -> u128 {
        let hash = blake3::keyed_hash(&self.0, bytes);
        let (first, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
        u128::from_be_bytes(*first)
    }

    /// The term that a key with this digest adds to its leaf. A tree update computes up to two, so the input is hashed in one call.
    pub fn term(&self, key: KeyHash, digest: Digest, class: ClassId) -> Term {
        let mut bytes = [0u8; TERM_BYTES];
        bytes[0] = Kind::Term as u8;
        bytes[1..17].copy_from_slice(&key.to_bytes());
        bytes[17..33].copy_from_slice(&digest.0.get().to_be_bytes());
        bytes[33] = class.0;
        Term(self.hash(&bytes))
    }
}

/// The key is secret and never printed.
impl fmt::Debug for LeafKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("LeafKey")
    }
}

/// Domain separation for the keyed hash. The numbers are part of the format.
#[derive(Clone, Copy)]
enum Kind {
    Term = 1,
    Name = 3,
}

/// One key's contribution to its leaf.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Term(pub u128);

impl Term {
    /// Its upper half: enough to distinguish two contents of one key when the keys of a leaf are compared.
    pub fn tag(self) -> u64 {
        (self.0 >> 64) as u64
    }
}
