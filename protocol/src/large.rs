//! Large values: what their manifest says, and how their bytes are cut.
//!
//! ```text
//!   value      one or more *parts*, 64 MiB each but the last
//!   part       *pieces*, 4 MiB each but the last: what one request carries
//!   piece      k *fragments* of equal length, and m more that are computed from them: any k give the piece back
//! ```
//!
//! A node that holds a fragment of a part holds that fragment of each of its pieces, in one file. The first k fragments of a piece are its
//! own bytes in order, so a range is read from as few nodes as it lies on, and nothing is decoded while they answer.
//!
//! A value's parts belong to its *upload*: an actor of its key's record that nobody else uses. Its first event is "open", its second the
//! [`Manifest`]. See [`Large`].

use bytes::{Bytes, BytesMut};
use kvorum_ring::{NodeId, PartitionId};
use reed_solomon_simd::{ReedSolomonDecoder, ReedSolomonEncoder};

use crate::limits;

/// The random name of one attempt to store one part. A part that is sent again has another name, so nothing is ever written twice under one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PartId(pub u64);

/// BLAKE3-128 of a piece; and of a part the same of the hashes of its pieces, in order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ContentHash(pub [u8; 16]);

crate::wire_newtype!(PartId, ContentHash);

impl ContentHash {
    /// The hash of a piece.
    pub fn of_piece(bytes: &[u8]) -> ContentHash {
        ContentHash::of_slices([bytes])
    }

    /// The hash of a piece that consists of these bytes, one behind the other.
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
    /// How the pieces of a part are cut.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Coding {
        /// Fragments that hold the bytes themselves: k, at least 1.
        pub data: u8,
        /// Fragments that are computed: m. Any k of all k + m give a piece back.
        pub parity: u8,
        /// Bytes of each piece but the last.
        pub piece_bytes: u32,
    }
}

crate::wire_struct! {
    /// A stored part of a large value.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Part {
        /// Its name.
        pub id: PartId,
        /// The partition whose owners and fallbacks in class 0 hold its fragments.
        pub partition: PartitionId,
        /// How it is cut.
        pub coding: Coding,
        /// Its bytes, up to [`limits::PART_BYTES`].
        pub length: u32,
        /// The hash of its content.
        pub hash: ContentHash,
    }
}

crate::wire_struct! {
    /// Where the bytes of a large value are.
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

    /// Whether another one stands for the same bytes, wherever these are stored.
    pub fn is_same_value(&self, other: &Manifest) -> bool {
        let content = |part: &Part| (part.length, part.hash);
        self.parts.iter().map(content).eq(other.parts.iter().map(content))
    }

    /// About how many bytes it takes in a record, rounded up.
    pub fn record_bytes(&self) -> usize {
        const OF_A_PART: usize = limits::INLINE_VALUE_BYTES / limits::PARTS;
        self.parts.len() * OF_A_PART
    }
}

crate::wire_enum! {
    /// What a version holds in place of a value's bytes.
    ///
    /// Part of a record, which older releases read and write again: neither it nor anything in it ever grows a field. What comes later is a
    /// field of the version.
    #[derive(PartialOrd, Ord)]
    pub enum Large {
        /// An upload that has not ended, and no value yet.
        1 = Open {
            /// When it was begun, in milliseconds since 1970 by its coordinator's clock.
            begun_ms: u64,
        },
        /// A large value.
        2 = Whole(manifest: Manifest),
    }
}

crate::wire_struct! {
    /// Where a part is being stored. Every piece of it is sent with this.
    pub struct PartPlace {
        /// Its name.
        pub id: PartId,
        /// Its place in the value, from 0.
        pub number: u32,
        /// As in [`Part::partition`].
        pub partition: PartitionId,
        /// How it is cut.
        pub coding: Coding,
        /// The holder of each fragment, in the order of the fragments; one node may hold several.
        pub holders: Vec<NodeId>,
    }
}

/// The bytes of a range that lie in one fragment of one piece.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slice {
    /// The piece's place in the part.
    pub piece: u32,
    /// The fragment: one of the first k.
    pub index: u8,
    /// Where they begin in the fragment.
    pub from: u32,
    /// Where they end in it.
    pub to: u32,
    /// They reach to the fragment's last byte that belongs to the piece.
    pub is_end: bool,
}

impl Part {
    /// The slices of a range within the part, in its order. The coding is [valid](Coding::is_valid).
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
    /// Whether pieces can be cut like that.
    pub fn is_valid(&self) -> bool {
        self.data > 0
            && self.fragments() <= limits::FRAGMENTS
            && (1..=limits::PIECE_BYTES).contains(&self.piece_bytes)
    }

    /// How many fragments there are: k + m.
    pub fn fragments(&self) -> usize {
        usize::from(self.data) + usize::from(self.parity)
    }

    /// How many pieces a part of this length has; none if pieces have no bytes. Manifests and peers may name any coding, so no length
    /// that is computed here needs a valid one.
    pub fn pieces(&self, part_length: u32) -> u32 {
        if self.piece_bytes == 0 { 0 } else { part_length.div_ceil(self.piece_bytes) }
    }

    /// The length of a piece of a part of this length.
    pub fn piece_length(&self, part_length: u32, piece: u32) -> u32 {
        let before = piece.saturating_mul(self.piece_bytes);
        part_length.saturating_sub(before).min(self.piece_bytes)
    }

    /// The length of each fragment of a piece of this length. Even, because the code works on pairs of bytes. 0 if no fragment holds data.
    pub fn fragment_length(&self, piece_length: u32) -> u32 {
        let length = if self.data == 0 { 0 } else { piece_length.div_ceil(self.data.into()) };
        length.saturating_add(1) & !1
    }

    /// The fragments of a piece. Those that hold its own bytes share its memory, but for the end of the last one.
    pub fn encode(&self, piece: &Bytes) -> Vec<Bytes> {
        let (data, parity) = (usize::from(self.data), usize::from(self.parity));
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
        let mut fragments: Vec<Bytes> = (0..data).map(own).collect();
        if parity == 0 {
            return fragments;
        }
        let mut computed = vec![BytesMut::with_capacity(length); parity];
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

    /// The bytes that the first k fragments have where `found` have theirs: the same range of at least k, by their indices. The range begins at
    /// a multiple of [`limits::CELL_BYTES`], and ends at one or at the fragment's end. `None` if fewer than k were found or their lengths differ.
    ///
    /// To set up a decoding takes longer than to decode a cell. The code works on each 64 bytes by themselves, so one serves all cells.
    pub fn restore(&self, found: &[(u8, Bytes)]) -> Option<Vec<Bytes>> {
        let (data, parity) = (usize::from(self.data), usize::from(self.parity));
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
        let mut decoder = ReedSolomonDecoder::new(data, parity, length).ok()?;
        for (index, bytes) in found {
            match usize::from(*index) {
                index if index < data => decoder.add_original_shard(index, bytes).ok()?,
                index => decoder.add_recovery_shard(index - data, bytes).ok()?,
            }
        }
        let decoded = decoder.decode().ok()?;
        let computed =
            |index: u8| decoded.restored_original(index.into()).map(Bytes::copy_from_slice);
        (0..self.data).map(|index| own(index).or_else(|| computed(index))).collect()
    }
}
