//! Manifests and Reed-Solomon erasure coding of large values.
//!
//! ```text
//!   value      one or more *parts*, 64 MiB each but the last
//!   part       *pieces*, 4 MiB each but the last: what one request carries
//!   piece      k *fragments* of equal length, and m more that are computed from them: any k give the piece back
//! ```
//!
//! A holder stores the same fragment index of all pieces of a part in one file. The code is systematic: the first k fragments are the
//! piece's own bytes. A range read therefore touches only the nodes that store the range, and needs no decoding while they are up.
//!
//! The parts belong to an *upload*, identified by a dedicated actor in the key's record. The actor's first event opens the upload, and its
//! second stores the [`Manifest`]. See [`Large`].

mod decode;

use bytes::{Bytes, BytesMut};
use kvorum_ring::{NodeId, PartitionId};
use reed_solomon_simd::ReedSolomonEncoder;

use crate::large::decode::Decoder;
use crate::limits;

/// The random id of one attempt to store a part. A resent part gets a new id, so no id is ever written twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PartId(pub u64);

/// BLAKE3-128 of a piece's bytes, or of the concatenated piece hashes of a part.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ContentHash(pub [u8; 16]);

crate::wire_newtype!(PartId, ContentHash);

impl ContentHash {
    /// The hash of a piece.
    pub fn of_piece(bytes: &[u8]) -> ContentHash {
        ContentHash::of_slices([bytes])
    }

    /// The hash of the piece formed by concatenating these slices.
    pub fn of_slices<'a>(slices: impl IntoIterator<Item = &'a [u8]>) -> ContentHash {
        let mut hasher = blake3::Hasher::new();
        for slice in slices {
            hasher.update(slice);
        }
        let hash = hasher.finalize();
        let (first, _) = hash.as_bytes().split_first_chunk().expect("a hash has 32 bytes");
        ContentHash(*first)
    }

    /// The hash of a part with these pieces.
    pub fn of_part(pieces: &[ContentHash]) -> ContentHash {
        let hashes: Vec<u8> = pieces.iter().flat_map(|piece| piece.0).collect();
        ContentHash::of_piece(&hashes)
    }
}

crate::wire_struct! {
    /// The erasure coding parameters of a part.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Coding {
        /// Data fragments: k, at least 1.
        pub data: u8,
        /// Parity fragments: m. Any k of the k + m fragments can restore a piece.
        pub parity: u8,
        /// Bytes of each piece but the last.
        pub piece_bytes: u32,
    }
}

crate::wire_struct! {
    /// A stored part of a large value.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Part {
        /// The part's id.
        pub id: PartId,
        /// The partition whose preference list (in replication class 0) supplies the fragment holders.
        pub partition: PartitionId,
        /// Its erasure coding parameters.
        pub coding: Coding,
        /// Its length, up to [`limits::PART_BYTES`].
        pub length: u32,
        /// The hash of its content.
        pub hash: ContentHash,
    }
}

crate::wire_struct! {
    /// The list of parts that make up a large value.
    #[derive(PartialOrd, Ord)]
    pub struct Manifest {
        /// The parts in their order, at most [`limits::PARTS`].
        pub parts: Vec<Part>,
    }
}

impl Manifest {
    /// The value's length in bytes.
    pub fn size(&self) -> u64 {
        self.parts.iter().map(|part| u64::from(part.length)).sum()
    }

    /// Whether both manifests describe the same content, regardless of placement.
    pub fn is_same_value(&self, other: &Manifest) -> bool {
        let content = |part: &Part| (part.length, part.hash);
        self.parts.iter().map(content).eq(other.parts.iter().map(content))
    }

    /// An upper estimate of its encoded size in a record.
    pub fn record_bytes(&self) -> usize {
        const OF_A_PART: usize = limits::INLINE_VALUE_BYTES / limits::PARTS;
        self.parts.len() * OF_A_PART
    }
}

crate::wire_enum! {
    /// The content of a version whose bytes are not stored inline.
    ///
    /// Older releases decode and re-encode records, so this type and its contents must never gain fields. Add new fields to the version.
    #[derive(PartialOrd, Ord)]
    pub enum Large {
        /// An unfinished upload.
        1 = Open {
            /// When it was begun, in milliseconds since 1970 by its coordinator's clock.
            begun_ms: u64,
        },
        /// A large value.
        2 = Whole(manifest: Manifest),
    }
}

crate::wire_struct! {
    /// The placement of a part, sent with each of its pieces.
    pub struct PartPlace {
        /// The part's id.
        pub id: PartId,
        /// Its index in the value, from 0.
        pub number: u32,
        /// As in [`Part::partition`].
        pub partition: PartitionId,
        /// Its erasure coding parameters.
        pub coding: Coding,
        /// The holder of each fragment, in the order of the fragments; one node may hold several.
        pub holders: Vec<NodeId>,
    }
}

/// The portion of a range that falls in one fragment of one piece.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slice {
    /// The piece's index in the part.
    pub piece: u32,
    /// The index of the data fragment, below k.
    pub index: u8,
    /// The start offset in the fragment.
    pub from: u32,
    /// The end offset in the fragment.
    pub to: u32,
    /// Whether the slice reaches the end of the fragment, excluding padding.
    pub is_end: bool,
}

impl Part {
    /// Whether a byte range is exactly one piece. The coding must be [valid](Coding::is_valid).
    pub fn is_piece(&self, offset: u32, length: u32) -> bool {
        let piece = offset / self.coding.piece_bytes;
        offset.is_multiple_of(self.coding.piece_bytes)
            && length == self.coding.piece_length(self.length, piece)
    }

    /// Whether the piece at `offset` has this hash. `piece_hashes` need not be trusted, because the part's hash covers them.
    pub fn has_piece(&self, offset: u32, hash: ContentHash, piece_hashes: &[ContentHash]) -> bool {
        let piece = offset / self.coding.piece_bytes;
        ContentHash::of_part(piece_hashes) == self.hash
            && piece_hashes.get(piece as usize) == Some(&hash)
    }

    /// Splits a byte range of the part into per-fragment slices, in order. The coding must be [valid](Coding::is_valid).
    pub fn slices(&self, offset: u32, length: u32) -> impl Iterator<Item = Slice> + use<> {
        let Part { coding, length: part_length, .. } = *self;
        let end = offset + length;
        let pieces = offset / coding.piece_bytes..end.div_ceil(coding.piece_bytes);
        pieces.flat_map(move |piece| {
            let begin = piece * coding.piece_bytes;
            let piece_length = coding.piece_length(part_length, piece);
            let fragment = coding.fragment_length(piece_length);
            let (low, high) = (offset.max(begin) - begin, end.min(begin + piece_length) - begin);
            (0..coding.data).filter_map(move |index| {
                let first = u32::from(index) * fragment;
                let last = piece_length.min(first + fragment);
                let (from, to) = (low.max(first), high.min(last));
                let slice = || Slice {
                    piece,
                    index,
                    from: from - first,
                    to: to - first,
                    is_end: to == last,
                };
                (from < to).then(slice)
            })
        })
    }
}

impl Coding {
    /// Whether the parameters are within the supported limits.
    pub fn is_valid(&self) -> bool {
        self.data > 0
            && self.fragments() <= limits::FRAGMENTS
            && (1..=limits::PIECE_BYTES).contains(&self.piece_bytes)
    }

    /// How many fragments there are: k + m.
    pub fn fragments(&self) -> usize {
        usize::from(self.data) + usize::from(self.parity)
    }

    /// The number of pieces in a part; 0 if `piece_bytes` is 0. Manifests and peers may supply any coding, so all length calculations must
    /// tolerate invalid ones.
    pub fn pieces(&self, part_length: u32) -> u32 {
        if self.piece_bytes == 0 { 0 } else { part_length.div_ceil(self.piece_bytes) }
    }

    /// The length of piece number `piece` in a part of `part_length` bytes.
    pub fn piece_length(&self, part_length: u32, piece: u32) -> u32 {
        let before = piece.saturating_mul(self.piece_bytes);
        part_length.saturating_sub(before).min(self.piece_bytes)
    }

    /// The fragment length for a piece of `piece_length` bytes; 0 if k is 0. Always even, because the code works on byte pairs.
    pub fn fragment_length(&self, piece_length: u32) -> u32 {
        let length = if self.data == 0 { 0 } else { piece_length.div_ceil(self.data.into()) };
        length.saturating_add(1) & !1
    }

    /// The k data fragments of a piece. They share its memory unless they need padding.
    pub fn split(&self, piece: &Bytes) -> Vec<Bytes> {
        let length = self.fragment_length(piece.len() as u32) as usize;
        let own = |index: usize| {
            let (from, to) = (index * length, (index + 1) * length);
            if to <= piece.len() {
                return piece.slice(from..to);
            }
            let mut padded = BytesMut::zeroed(length);
            let rest = &piece[from.min(piece.len())..];
            padded[..rest.len()].copy_from_slice(rest);
            padded.freeze()
        };
        (0..usize::from(self.data)).map(own).collect()
    }

    /// Erasure-codes a piece: its [data fragments](Coding::split), followed by the parity fragments.
    pub fn encode(&self, piece: &Bytes) -> Vec<Bytes> {
        let (data, parity) = (usize::from(self.data), usize::from(self.parity));
        let length = self.fragment_length(piece.len() as u32) as usize;
        let mut fragments = self.split(piece);
        if parity == 0 {
            return fragments;
        }
        // A clone would not have the capacity.
        let mut computed = Vec::from_iter((0..parity).map(|_| BytesMut::with_capacity(length)));
        let mut encoder: Option<ReedSolomonEncoder> = None;
        for from in (0..length).step_by(limits::CELL_BYTES) {
            let to = length.min(from + limits::CELL_BYTES);
            let encoder = match &mut encoder {
                Some(encoder) => {
                    encoder.reset(data, parity, to - from).expect("a valid code");
                    encoder
                }
                none => none.insert(
                    ReedSolomonEncoder::new(data, parity, to - from).expect("a valid code"),
                ),
            };
            for fragment in &fragments {
                encoder.add_original_shard(&fragment[from..to]).expect("k fragments of one length");
            }
            let encoded = encoder.encode().expect("all k were added");
            for (computed, cell) in computed.iter_mut().zip(encoded.recovery_iter()) {
                computed.extend_from_slice(cell);
            }
        }
        fragments.extend(computed.into_iter().map(BytesMut::freeze));
        fragments
    }

    /// Reconstructs a range of the k data fragments from the same range of any k fragments, given with their indices. The range starts at a
    /// multiple of [`limits::CELL_BYTES`] and ends at one or at the fragment's end. Returns `None` for too few or unequal inputs.
    pub fn restore(&self, found: &[(u8, Bytes)]) -> Option<Vec<Bytes>> {
        let data = usize::from(self.data);
        let length = found.first()?.1.len();
        if found.len() < data || found.iter().any(|(_, bytes)| bytes.len() != length) {
            return None;
        }
        let own = |wanted: u8| {
            found.iter().find(|(index, _)| *index == wanted).map(|(_, bytes)| bytes.clone())
        };
        if let all @ Some(_) = (0..self.data).map(own).collect() {
            return all;
        }
        if length == 0 || length % 2 == 1 || self.fragments() > limits::FRAGMENTS {
            return None;
        }
        let decoder = Decoder::new(*self, &found[..data])?;
        let fragment = |index| own(index).unwrap_or_else(|| decoder.data_fragment(index));
        Some((0..self.data).map(fragment).collect())
    }
}
