//! Reads a sealed fragment, and verifies its checksums.

use bytes::Bytes;
use kvorum_protocol::ContentHash;
use kvorum_protocol::limits::CELL_BYTES;

use super::format::{
    BLOCK_BYTES, Checked, HEAD_BYTES, PieceHead, Trailer, is_storable, piece_place,
};
use super::{
    FragmentDirectory, FragmentDone, FragmentError, FragmentHead, FragmentName, SealedFragment,
};
use crate::files::{File, Files};

/// A sealed fragment whose head and trailer are sound.
pub(super) struct Sealed<F: Files> {
    file: Checked<F::File>,
    pub(super) fragment: SealedFragment,
    pub(super) pieces: Vec<ContentHash>,
}

impl<F: Files> Sealed<F> {
    pub(super) fn open(
        directory: &FragmentDirectory<F>,
        name: &FragmentName,
    ) -> Result<Sealed<F>, FragmentError> {
        let file = name.to_string();
        let file = directory.find(&file, |place| place.files.open_to_read(&file))?;
        let file = Checked::new(file, name);
        // Read-ahead would only fetch another piece, and ranges are large enough without it.
        file.file.read_no_further();
        let end = file.file.len()?;
        let head: Option<FragmentHead> = file.read_block(0, HEAD_BYTES)?;
        let head = head.filter(is_storable).ok_or(FragmentError::Damaged)?;
        let place = end.saturating_sub(BLOCK_BYTES);
        let trailer: Option<Trailer> = file.read_block(place, BLOCK_BYTES)?;
        let Trailer { length, hash, pieces } = trailer.ok_or(FragmentError::Damaged)?;
        // The key must not keep the whole block in memory.
        let head = FragmentHead { key: head.key.detached(), upload: name.upload, ..head };
        Ok(Sealed { file, fragment: SealedFragment { head, length, hash }, pieces })
    }

    /// Whether it has a piece with this length and hash.
    pub(super) fn has(&self, piece: u32, length: u32, hash: ContentHash) -> bool {
        let SealedFragment { head, length: part_length, .. } = &self.fragment;
        self.pieces.get(piece as usize) == Some(&hash)
            && head.coding.piece_length(*part_length, piece) == length
    }

    /// Reads a range of the fragment of one piece, whole cells only.
    pub(super) fn read_unverified(
        &self,
        piece: u32,
        offset: u32,
        length: u32,
    ) -> Result<Bytes, FragmentError> {
        let whole = self.fragment_length(piece).ok_or(FragmentError::Mismatch)?;
        let end = offset.checked_add(length).filter(|end| *end <= whole);
        let is_cut = |at: u32| at == whole || (at as usize).is_multiple_of(CELL_BYTES);
        if !is_cut(offset) || !end.is_some_and(is_cut) {
            return Err(FragmentError::Mismatch);
        }
        let place = piece_place(&self.fragment.head.coding, piece) + u64::from(offset);
        let bytes = self.file.read(place, length as usize)?;
        if bytes.len() == length as usize { Ok(bytes) } else { Err(FragmentError::Damaged) }
    }

    /// The same, and verifies the checksums of the cells.
    pub(super) fn read(
        &self,
        piece: u32,
        offset: u32,
        length: u32,
    ) -> Result<Bytes, FragmentError> {
        let bytes = self.read_unverified(piece, offset, length)?;
        let coding = &self.fragment.head.coding;
        let head = self.file.read_piece_head(coding, piece)?;
        let PieceHead { cells, .. } = head.ok_or(FragmentError::Damaged)?;
        let found = self.file.checksums(piece_place(coding, piece) + u64::from(offset), &bytes);
        let first = (offset as usize).div_ceil(CELL_BYTES);
        let is_sound = cells.get(first..).is_some_and(|cells| cells.starts_with(&found));
        is_sound.then_some(bytes).ok_or(FragmentError::Damaged)
    }

    /// Reads the fragment of one piece, with the metadata needed to write it elsewhere.
    pub(super) fn export(self, piece: u32) -> Result<FragmentDone, FragmentError> {
        let bytes = self.read(piece, 0, self.fragment_length(piece).unwrap_or_default())?;
        let piece_hash = *self.pieces.get(piece as usize).ok_or(FragmentError::Damaged)?;
        let SealedFragment { head, length, .. } = self.fragment;
        let piece_length = head.coding.piece_length(length, piece);
        Ok(FragmentDone::Exported { head, piece, piece_length, piece_hash, bytes })
    }

    /// Verifies the whole fragment and returns the bytes read.
    pub(super) fn scrub(&self) -> Result<u64, FragmentError> {
        for piece in 0..self.pieces.len() as u32 {
            self.read(piece, 0, self.fragment_length(piece).unwrap_or_default())?;
        }
        Ok(self.file.file.len()?)
    }

    /// The length of the fragment of a piece; `None` when the part has no such piece.
    fn fragment_length(&self, piece: u32) -> Option<u32> {
        let SealedFragment { head, length, .. } = &self.fragment;
        let is_there = piece < head.coding.pieces(*length);
        is_there.then(|| head.coding.fragment_length(head.coding.piece_length(*length, piece)))
    }
}
