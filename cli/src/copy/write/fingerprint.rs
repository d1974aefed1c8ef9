//! Identifies a value by its length and hash, so that values can be compared without their bytes.
//!
//! The hash is a tree, as in a manifest: pieces are hashed, then parts, then the whole. A large value's fingerprint therefore follows from
//! its manifest, unless its writer used other piece or part sizes.

use kvorum_client::{Bucket, OperationError};
use kvorum_protocol::message::GetValue;
use kvorum_protocol::{ContentHash, Key, Manifest};

/// The piece and part sizes for hashing. Exports contain these hashes, so the sizes must stay fixed even if clients change theirs.
const PIECE_BYTES: u32 = 4 * 1024 * 1024;
const PART_PIECES: u32 = 16;

/// The length and hash of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fingerprint {
    pub(crate) bytes: u64,
    pub(crate) hash: u128,
}

impl Fingerprint {
    pub(crate) fn of(bytes: &[u8]) -> Fingerprint {
        let mut hasher = Hasher::default();
        hasher.add(bytes);
        hasher.end()
    }

    /// The fingerprint of a value that a get returned.
    ///
    /// # Errors
    /// The value had to be read, and the read failed.
    pub(crate) async fn of_value(
        bucket: &Bucket,
        key: &Key,
        value: &GetValue,
    ) -> Result<Fingerprint, OperationError> {
        let Some(manifest) = &value.large else { return Ok(Fingerprint::of(&value.value)) };
        if let Some(known) = Fingerprint::of_manifest(manifest) {
            return Ok(known);
        }
        let mut reader = bucket.open(key.to_bytes(), value).send().await?;
        let mut hasher = Hasher::default();
        while let Some(bytes) = reader.next().await? {
            hasher.add(&bytes);
        }
        Ok(hasher.end())
    }

    /// `None` if the value was written with other piece or part sizes.
    pub(crate) fn of_manifest(manifest: &Manifest) -> Option<Fingerprint> {
        let (last, others) = manifest.parts.split_last()?;
        let is_our_cut = (1..=PIECE_BYTES * PART_PIECES).contains(&last.length)
            && others.iter().all(|part| part.length == PIECE_BYTES * PART_PIECES)
            && manifest.parts.iter().all(|part| part.coding.piece_bytes == PIECE_BYTES);
        let parts = manifest.parts.iter().map(|part| part.hash);
        is_our_cut.then(|| Fingerprint::of_parts(manifest.size(), parts))
    }

    fn of_parts(bytes: u64, parts: impl Iterator<Item = ContentHash>) -> Fingerprint {
        let hash = ContentHash::of_part(&parts.collect::<Vec<_>>());
        Fingerprint { bytes, hash: u128::from_be_bytes(hash.0) }
    }
}

/// Computes a fingerprint incrementally.
#[derive(Default)]
pub(crate) struct Hasher {
    /// The current piece, and the hashes of the earlier ones.
    piece: Vec<u8>,
    pieces: Vec<ContentHash>,
}

impl Hasher {
    pub(crate) fn add(&mut self, mut bytes: &[u8]) {
        while let Some((first, rest)) =
            bytes.split_at_checked(PIECE_BYTES as usize - self.piece.len())
        {
            self.piece.extend_from_slice(first);
            self.pieces.push(ContentHash::of_piece(&self.piece));
            self.piece.clear();
            bytes = rest;
        }
        self.piece.extend_from_slice(bytes);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.pieces.len() as u64 * u64::from(PIECE_BYTES) + self.piece.len() as u64
    }

    pub(crate) fn end(mut self) -> Fingerprint {
        let bytes = self.bytes();
        if !self.piece.is_empty() {
            self.pieces.push(ContentHash::of_piece(&self.piece));
        }
        Fingerprint::of_parts(
            bytes,
            self.pieces.chunks(PART_PIECES as usize).map(ContentHash::of_part),
        )
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::limits::{PART_BYTES, PIECE_BYTES};
    use kvorum_protocol::{Coding, ContentHash, Manifest, Part, PartId};
    use kvorum_ring::PartitionId;

    use super::{Fingerprint, Hasher};

    fn manifest(value: &[u8], part_bytes: usize) -> Manifest {
        let part = |bytes: &[u8]| {
            let pieces: Vec<_> =
                bytes.chunks(PIECE_BYTES as usize).map(ContentHash::of_piece).collect();
            let coding = Coding { data: 4, parity: 2, piece_bytes: PIECE_BYTES };
            let (length, hash) = (bytes.len() as u32, ContentHash::of_part(&pieces));
            Part { id: PartId(1), partition: PartitionId(0), coding, length, hash }
        };
        Manifest { parts: value.chunks(part_bytes).map(part).collect() }
    }

    #[test]
    fn a_fingerprint_from_a_manifest_equals_that_of_the_bytes() {
        let part = PART_BYTES as usize;
        let value = b"seven b".repeat(part / 7 + 1);
        for length in [1, part - 1, part, part + 1] {
            let (value, mut hasher) = (&value[..length], Hasher::default());
            value.chunks(999_999).for_each(|bytes| hasher.add(bytes));
            assert_eq!(Fingerprint::of_manifest(&manifest(value, part)), Some(hasher.end()));
        }
        assert_eq!(Fingerprint::of_manifest(&manifest(&value[..9], 5)), None);
    }
}
