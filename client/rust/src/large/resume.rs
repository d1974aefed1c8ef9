//! Resumes an interrupted upload by reusing the parts that still match the source.
//!
//! Parts are compared by hash, so a changed file is never stored as a mix of old and new content. A new upload adopts the matching parts.
//! Continuing the old upload would be unsafe: if two clients finished it with different files, the key could hold only one.

use std::collections::BTreeMap;

use kvorum_protocol::limits::PIECE_BYTES;
use kvorum_protocol::message::{OpenUpload, UploadedPart};
use kvorum_protocol::{Actor, ContentHash, Key, Part};

use super::store::{Progress, PutFromRequest};
use crate::error::PutError;
use crate::limits;

/// An open upload and its parts that match the source, by part number.
pub(super) type Interrupted = (Actor, BTreeMap<u32, Part>);

impl PutFromRequest {
    /// Finds the key's open upload with the most matching parts.
    pub(super) async fn interrupted(&mut self, key: &Key) -> Result<Option<Interrupted>, PutError> {
        // If the listing is forbidden or fails, start from scratch.
        let open = self.bucket.uploads(key.to_bytes(), None, 1, true).await;
        let open = open.map(|listed| listed.answer.uploads).unwrap_or_default();
        let open = open.into_iter().filter(|open| open.key == *key);
        let mut known = Known::default();
        let mut best: Option<Interrupted> = None;
        for OpenUpload { upload, .. } in open.take(limits::UPLOADS_COMPARED) {
            let parts = self.bucket.uploaded_parts(key.to_bytes(), upload).await;
            // It may have ended a moment ago.
            let parts = parts.map(|listed| listed.answer.parts).unwrap_or_default();
            let mut same = BTreeMap::new();
            for UploadedPart { number, part } in parts {
                if self.has(number, &part, &mut known).await? {
                    same.insert(number, part);
                }
            }
            if same.len() > best.as_ref().map_or(0, |(_, parts)| parts.len()) {
                best = Some((upload, same));
            }
        }
        Ok(best)
    }

    /// Adopts the parts of an interrupted upload and aborts it. Returns the parts that the new upload now has.
    pub(super) async fn take_over(
        &mut self,
        key: &Key,
        upload: Actor,
        (from, mut same): Interrupted,
    ) -> BTreeMap<u32, Part> {
        let taken = self.bucket.take_parts(key, &self.fresh(), upload, from).await;
        // Parts that cannot be adopted are sent again.
        let taken = taken.map(|listed| listed.answer.parts).unwrap_or_default();
        same.retain(|_, part| taken.iter().any(|taken| taken.part == *part));
        if let Err(error) = self.bucket.abort_upload(key.to_bytes(), from).await {
            tracing::debug!(%error, upload = %from, "the interrupted upload stays open");
        }
        same
    }

    /// Whether a stored part matches the same part of the source.
    async fn has(&mut self, number: u32, part: &Part, known: &mut Known) -> Result<bool, PutError> {
        let part_bytes = self.bucket.client.shared.cut.part_bytes;
        let begin = u64::from(number) * u64::from(part_bytes);
        let end = begin + u64::from(part.length);
        let is_whole = part.length == part_bytes || self.source.ends_at(end).await?;
        let piece_bytes = part.coding.piece_bytes;
        if !is_whole || !(1..=PIECE_BYTES).contains(&piece_bytes) {
            return Ok(false);
        }
        let cut = (number, piece_bytes, part.length);
        if let Some(hash) = known.hashes.get(&cut) {
            return Ok(*hash == part.hash);
        }
        let mut pieces = Vec::new();
        for piece in 0..part.coding.pieces(part.length) {
            let length = part.coding.piece_length(part.length, piece);
            let offset = u64::from(piece) * u64::from(piece_bytes);
            let bytes = self.source.read(begin, offset, length as usize).await?;
            pieces.push(ContentHash::of_piece(&bytes));
            known.bytes += bytes.len() as u64;
            (self.watcher)(Progress::Compared { bytes: known.bytes });
        }
        let hash = ContentHash::of_part(&pieces);
        known.hashes.insert(cut, hash);
        Ok(hash == part.hash)
    }
}

/// Cached hashes of the source's parts, since several uploads may contain the same part.
#[derive(Default)]
struct Known {
    /// Keyed by part number, piece size and part length.
    hashes: BTreeMap<(u32, u32, u32), ContentHash>,
    /// Total bytes hashed.
    bytes: u64,
}
