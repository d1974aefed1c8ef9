//! Offsets and checksums of a fragment file.

use bytes::Bytes;
use kvorum_protocol::codec::{Reader, Wire, Writer};
use kvorum_protocol::limits::{CELL_BYTES, PART_BYTES};
use kvorum_protocol::{Coding, ContentHash, wire_struct};

use super::{FragmentHead, FragmentName};
use crate::files::{File, FileError};
use crate::limits;

/// The first bytes of every block. The last two are the version of the format.
const MAGIC: &[u8; 8] = b"kvfrag\0\x01";
/// The magic and the checksum.
const BLOCK_HEAD_BYTES: usize = 8 + 16;

/// The size of a piece header and of the trailer.
pub(super) const BLOCK_BYTES: u64 = 4 * 1024;
/// Bytes of the block at the start: room for the longest key.
pub(super) const HEAD_BYTES: u64 = 2 * BLOCK_BYTES;

wire_struct! {
    /// The header before each piece's fragment.
    pub(super) struct PieceHead {
        /// Bytes of the piece.
        pub(super) length: u32,
        pub(super) hash: ContentHash,
        /// The checksum of each cell of its fragment.
        pub(super) cells: Vec<[u8; 16]>,
    }
}

wire_struct! {
    /// The block after the last piece.
    pub(super) struct Trailer {
        /// Bytes of the part.
        pub(super) length: u32,
        pub(super) hash: ContentHash,
        pub(super) pieces: Vec<ContentHash>,
    }
}

/// Whether the fragment's index is valid for its coding, and its checksums fit their blocks.
pub(super) fn is_storable(head: &FragmentHead) -> bool {
    let Coding { data, piece_bytes, .. } = head.coding;
    data > 0
        && usize::from(head.index) < head.coding.fragments()
        && (1..=PART_BYTES).contains(&piece_bytes)
        && head.coding.fragment_length(piece_bytes) as usize <= limits::FRAGMENT_CELLS * CELL_BYTES
}

/// The offset of a piece's fragment, just after its [`PieceHead`].
pub(super) fn piece_place(coding: &Coding, piece: u32) -> u64 {
    let whole = BLOCK_BYTES + u64::from(coding.fragment_length(coding.piece_bytes));
    HEAD_BYTES + u64::from(piece) * whole + BLOCK_BYTES
}

/// The offset of the trailer for a part of this length.
pub(super) fn trailer_place(coding: &Coding, part_length: u32) -> u64 {
    let last = coding.pieces(part_length).saturating_sub(1);
    let fragment = coding.fragment_length(coding.piece_length(part_length, last));
    piece_place(coding, last) + u64::from(fragment)
}

/// An open fragment file, in which everything has a checksum.
pub(super) struct Checked<F> {
    pub(super) file: F,
    key: [u8; 32],
}

impl<F: File> Checked<F> {
    pub(super) fn new(file: F, name: &FragmentName) -> Checked<F> {
        let FragmentName { key, part, index, .. } = name;
        let mut material = [0; 25];
        material[..16].copy_from_slice(&key.to_bytes());
        material[16..24].copy_from_slice(&part.0.to_be_bytes());
        material[24] = *index;
        Checked { file, key: blake3::derive_key("kvorum store 1: fragments", &material) }
    }

    /// The checksum of `bytes` at file offset `place`.
    fn checksum(&self, place: u64, bytes: &[u8]) -> [u8; 16] {
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        let hash = hasher.update(bytes).update(&place.to_le_bytes()).finalize();
        *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
    }

    /// Writes a block: magic, checksum, the value, zeros.
    pub(super) fn write_block(
        &self,
        place: u64,
        size: u64,
        value: &impl Wire,
    ) -> Result<(), FileError> {
        let mut block = vec![0; BLOCK_HEAD_BYTES];
        value.write(&mut Writer::new(&mut block));
        assert!(block.len() as u64 <= size, "what is storable has room in its block");
        block.resize(size as usize, 0);
        let checksum = self.checksum(place, &block[BLOCK_HEAD_BYTES..]);
        block[..8].copy_from_slice(MAGIC);
        block[8..BLOCK_HEAD_BYTES].copy_from_slice(&checksum);
        self.file.write_at(place, &block)
    }

    /// The value of a block; `None` when there is no valid one.
    pub(super) fn read_block<T: Wire>(
        &self,
        place: u64,
        size: u64,
    ) -> Result<Option<T>, FileError> {
        let block = self.read(place, size as usize)?;
        let Some((head, rest)) = block.split_first_chunk::<BLOCK_HEAD_BYTES>() else {
            return Ok(None);
        };
        let is_valid = head[..8] == *MAGIC && head[8..] == self.checksum(place, rest);
        let value = is_valid.then(|| T::read(&mut Reader::new(block.slice(BLOCK_HEAD_BYTES..))));
        Ok(value.and_then(Result::ok))
    }

    /// Reads a piece header; `None` if it is unwritten or corrupt.
    pub(super) fn read_piece_head(
        &self,
        coding: &Coding,
        piece: u32,
    ) -> Result<Option<PieceHead>, FileError> {
        self.read_block(piece_place(coding, piece) - BLOCK_BYTES, BLOCK_BYTES)
    }

    /// The checksums of consecutive cells, starting at offset `place`.
    pub(super) fn checksums(&self, place: u64, bytes: &[u8]) -> Vec<[u8; 16]> {
        let places = (place..).step_by(CELL_BYTES);
        places
            .zip(bytes.chunks(CELL_BYTES))
            .map(|(place, cell)| self.checksum(place, cell))
            .collect()
    }

    /// Reads `length` bytes at offset `place`, or fewer at the end of the file.
    pub(super) fn read(&self, place: u64, length: usize) -> Result<Bytes, FileError> {
        self.file.read_to_vec(place, length).map(Bytes::from)
    }
}
