//! Writing a fragment: its pieces in any order, then its trailer.
//!
//! Only the file records which pieces were written, so any number of fragments can be in progress.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::ContentHash;

use super::format::{
    BLOCK_BYTES, Checked, HEAD_BYTES, PieceHead, Trailer, is_storable, piece_place, trailer_place,
};
use super::place::Place;
use super::{FragmentDirectory, FragmentError, FragmentHead, FragmentName, SealedFragment};
use crate::files::{File, FileError, Files};
use crate::limits;

/// One piece, of which a fragment is written.
#[derive(Clone, Copy, Debug)]
pub(super) struct Piece {
    /// The piece's position in its part.
    pub(super) number: u32,
    pub(super) length: u32,
    pub(super) hash: ContentHash,
}

/// A fragment that is being written.
pub(super) struct Unsealed<F: Files> {
    file: Checked<F::File>,
    /// The file's directory.
    pub(super) place: Arc<Place<F>>,
    pub(super) head: Arc<FragmentHead>,
    unsynced_bytes: u64,
    /// The worker's use counter at the last access, for LRU eviction.
    pub(super) used: u64,
}

impl<F: Files> Unsealed<F> {
    pub(super) fn create(
        directory: &FragmentDirectory<F>,
        head: Arc<FragmentHead>,
    ) -> Result<Unsealed<F>, FileError> {
        let name = head.name();
        let (file, place) = directory.create(&name.unsealed())?;
        let file = Checked::new(file, &name);
        file.write_block(0, HEAD_BYTES, &*head)?;
        Ok(Unsealed { file, place, head, unsynced_bytes: 0, used: 0 })
    }

    /// Reopens an unsealed fragment; `None` if its file does not exist.
    pub(super) fn open(
        directory: &FragmentDirectory<F>,
        name: &FragmentName,
    ) -> Result<Option<Unsealed<F>>, FragmentError> {
        let file = name.unsealed();
        let open = |place: &Arc<Place<F>>| Ok((place.files.open(&file)?, Arc::clone(place)));
        let (file, place) = match directory.find(&file, open) {
            Err(error) if error.is_not_found() => return Ok(None),
            opened => opened?,
        };
        let file = Checked::new(file, name);
        let head =
            file.read_block(0, HEAD_BYTES)?.filter(is_storable).ok_or(FragmentError::Damaged)?;
        Ok(Some(Unsealed { file, place, head: Arc::new(head), unsynced_bytes: 0, used: 0 }))
    }

    /// Whether this piece was written before.
    ///
    /// # Errors
    /// `Mismatch` if a different piece was written at its position.
    pub(super) fn has(&self, piece: Piece) -> Result<bool, FragmentError> {
        match self.file.read_piece_head(&self.head.coding, piece.number)? {
            None => Ok(false),
            Some(PieceHead { length, hash, .. })
                if (length, hash) == (piece.length, piece.hash) =>
            {
                Ok(true)
            }
            Some(_) => Err(FragmentError::Mismatch),
        }
    }

    /// Writes the fragment of a piece, then syncs if more than `unsynced_bytes` are unsynced.
    pub(super) fn write(
        &mut self,
        Piece { number, length, hash }: Piece,
        bytes: &Bytes,
        unsynced_bytes: u64,
    ) -> Result<(), FileError> {
        let place = piece_place(&self.head.coding, number);
        let head = PieceHead { length, hash, cells: self.file.checksums(place, bytes) };
        self.file.file.write_at(place, bytes)?;
        self.file.write_block(place - BLOCK_BYTES, BLOCK_BYTES, &head)?;
        self.unsynced_bytes += bytes.len() as u64;
        if self.unsynced_bytes > unsynced_bytes { self.sync() } else { Ok(()) }
    }

    pub(super) fn sync(&mut self) -> Result<(), FileError> {
        self.file.file.sync_data()?;
        self.unsynced_bytes = 0;
        Ok(())
    }

    /// Writes the trailer of a part of this length and makes everything durable but the name.
    pub(super) fn seal(&mut self, length: u32) -> Result<SealedFragment, FragmentError> {
        let trailer = self.trailer(length)?;
        let place = trailer_place(&self.head.coding, length);
        self.file.write_block(place, BLOCK_BYTES, &trailer)?;
        self.sync()?;
        Ok(SealedFragment { head: (*self.head).clone(), length, hash: trailer.hash })
    }

    fn trailer(&self, length: u32) -> Result<Trailer, FragmentError> {
        let coding = &self.head.coding;
        let count = coding.pieces(length);
        let end = trailer_place(coding, length);
        if !(1..=limits::FRAGMENT_PIECES).contains(&count) || self.file.file.len()? > end {
            return Err(FragmentError::Mismatch);
        }
        let hash_of = |piece| match self.file.read_piece_head(coding, piece)? {
            None => Err(FragmentError::Incomplete),
            Some(head) if head.length == coding.piece_length(length, piece) => Ok(head.hash),
            Some(_) => Err(FragmentError::Mismatch),
        };
        let pieces = (0..count).map(hash_of).collect::<Result<Vec<_>, _>>()?;
        Ok(Trailer { length, hash: ContentHash::of_part(&pieces), pieces })
    }
}
