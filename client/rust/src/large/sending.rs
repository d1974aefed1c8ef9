//! Uploads the parts of a large value in order, then finishes the upload.
//!
//! The pieces of a part are sent a few at a time. A part that fails is placed and sent again as a whole. Its holders may only have been
//! slow, so the rest of the upload has a longer deadline.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::limits::{PARTS, PIECE_BYTES};
use kvorum_protocol::message::{
    ErrorClass, FinishUpload, PlacePart, Placed, PutDone, PutPiece, Request, RequestError,
    Response, SealPart, Sealed,
};
use kvorum_protocol::{Actor, ContentHash, Key, Part, PartPlace};
use kvorum_ring::NodeId;
use tokio::task::JoinSet;

use super::piece::{Route, same};
use super::store::{Progress, PutFromRequest, refusal};
use crate::bucket::{Reply, accept_put, wire_replaces};
use crate::call::{Ready, extended, only};
use crate::error::{OperationError, PutError};
use crate::limits;

/// An upload in progress.
pub(super) struct Sending<'a> {
    put: &'a mut PutFromRequest,
    key: &'a Key,
    upload: Actor,
    /// Bytes of the parts that are stored.
    bytes: u64,
}

impl<'a> Sending<'a> {
    pub(super) fn new(put: &'a mut PutFromRequest, key: &'a Key, upload: Actor) -> Sending<'a> {
        Sending { put, key, upload, bytes: 0 }
    }

    /// Sends the parts that are not stored yet and finishes the upload.
    pub(super) async fn value(
        &mut self,
        found: BTreeMap<u32, Part>,
    ) -> Result<Reply<PutDone>, PutError> {
        let parts = self.parts(found).await;
        let has_unused_parts = parts.is_err() && self.bytes > 0;
        let sent = match parts {
            Ok(mut parts) => self.finish(&mut parts).await,
            Err(error) => Err(error),
        };
        // An earlier attempt already stored the value through another upload.
        let is_spare = sent.as_ref().is_ok_and(|done| done.dot.actor != self.upload);
        // Abort an upload that will not be resumed.
        let has_lost =
            matches!(&sent, Err(PutError::Operation(it)) if it.failed_at_revision().is_some());
        if is_spare || has_lost || !self.put.resumes && has_certainly_failed(&sent) {
            if has_unused_parts {
                // Best effort: otherwise the space is freed a few minutes after the abort.
                let _ = self.put.bucket.discard_parts(self.key, self.upload).await;
            }
            let aborted = self.put.bucket.abort_upload(self.key.to_bytes(), self.upload).await;
            if let Err(error) = aborted {
                let upload = self.upload;
                tracing::debug!(%error, %upload, "abort failed; the upload stays until it expires");
            }
        }
        sent
    }

    async fn parts(&mut self, mut found: BTreeMap<u32, Part>) -> Result<Vec<Part>, PutError> {
        if !found.is_empty() {
            (self.put.watcher)(Progress::Resumed { parts: found.len() as u32 });
        }
        self.bytes = found.values().map(|part| u64::from(part.length)).sum();
        self.report_progress(0);
        let mut parts = Vec::new();
        while !self.put.source.ends_at(self.begin_of(parts.len() as u32)).await? {
            if parts.len() == PARTS {
                return Err(PutError::TooLarge);
            }
            let number = parts.len() as u32;
            let part = match found.remove(&number) {
                Some(part) => part,
                None => {
                    let part = self.part(number).await?;
                    self.bytes += u64::from(part.length);
                    part
                }
            };
            parts.push(part);
        }
        self.put.source.check_unchanged().await?;
        Ok(parts)
    }

    /// Where a part begins in the value.
    fn begin_of(&self, number: u32) -> u64 {
        u64::from(number) * u64::from(self.put.bucket.client.shared.cut.part_bytes)
    }

    /// Stores a part, requesting a new placement after a failure.
    async fn part(&mut self, number: u32) -> Result<Part, PutError> {
        let mut attempt = 1;
        loop {
            // This request has its own retries, so its failure is final.
            let placed = self.place(number).send().await?;
            match self.part_at(placed.answer.place, placed.node).await {
                Err(PutError::Operation(error))
                    if attempt < limits::PART_ATTEMPTS && may_go_elsewhere(&error) =>
                {
                    tracing::debug!(%error, number, attempt, "a part is sent again");
                    self.report_progress(0);
                    if error.class() == ErrorClass::Unavailable {
                        pause_after(attempt).await;
                    }
                    self.put.settings.deadline = extended(self.put.settings.deadline);
                    attempt += 1;
                }
                other => return other,
            }
        }
    }

    fn place(&self, number: u32) -> Ready<Placed> {
        let settings = self.put.fresh();
        let request = Request::PlacePart(PlacePart {
            bucket: self.put.bucket.name.clone(),
            key: self.key.clone(),
            upload: self.upload,
            number,
            options: settings.options.clone(),
        });
        settings.read(&self.put.bucket, request, only!(Response::Placed))
    }

    /// Sends the pieces of a part, a few at a time, and seals it. `gateway` placed the part, so it is known to reach the holders.
    async fn part_at(&mut self, place: PartPlace, gateway: NodeId) -> Result<Part, PutError> {
        let part_bytes = self.put.bucket.client.shared.cut.part_bytes;
        let piece_bytes = place.coding.piece_bytes.clamp(1, PIECE_BYTES);
        let begin = self.begin_of(place.number);
        let route = Arc::new(Route::new(&self.put.bucket, self.put.settings.deadline));
        let (mut hashes, mut length, mut stored) = (BTreeMap::new(), 0, 0);
        let (mut under_way, mut is_read) = (JoinSet::new(), false);
        loop {
            while !is_read && under_way.len() < limits::PIECES_UNDER_WAY {
                let most = piece_bytes.min(part_bytes - length);
                let bytes = self.put.source.read(begin, length.into(), most as usize).await?;
                let (sent, number) = (bytes.len() as u32, length / piece_bytes);
                length += sent;
                is_read = sent < most || length == part_bytes;
                if sent > 0 {
                    let (route, piece) = (Arc::clone(&route), self.piece(&place, number, bytes));
                    under_way
                        .spawn(async move { (number, sent, route.store(piece, gateway).await) });
                }
            }
            let Some(ended) = under_way.join_next().await else { break };
            let (number, sent, hash) = ended.expect("a request does not panic");
            hashes.insert(number, hash?);
            stored += u64::from(sent);
            self.report_progress(stored);
        }
        let sealed = self.seal(place, length).at(Some(gateway)).send().await?;
        let hashes: Vec<ContentHash> = hashes.into_values().collect();
        let is_same = sealed.part.hash == ContentHash::of_part(&hashes);
        same(&sealed, is_same && sealed.part.length == length)?;
        Ok(sealed.answer.part)
    }

    fn piece(&self, place: &PartPlace, piece: u32, bytes: Bytes) -> PutPiece {
        PutPiece {
            bucket: self.put.bucket.name.clone(),
            key: self.key.clone(),
            upload: self.upload,
            place: place.clone(),
            piece,
            bytes,
            options: self.put.fresh().options,
        }
    }

    fn seal(&self, place: PartPlace, length: u32) -> Ready<Sealed> {
        let settings = self.put.fresh();
        let request = Request::SealPart(SealPart {
            bucket: self.put.bucket.name.clone(),
            key: self.key.clone(),
            upload: self.upload,
            place,
            length,
            options: settings.options.clone(),
        });
        settings.read(&self.put.bucket, request, only!(Response::Sealed)).bulk().placed()
    }

    /// Makes the value visible. Resends any parts that were lost in the meantime.
    async fn finish(&mut self, parts: &mut [Part]) -> Result<Reply<PutDone>, PutError> {
        let mut settings = self.put.settings.clone();
        let mut attempt = 1;
        loop {
            let request = Request::FinishUpload(FinishUpload {
                bucket: self.put.bucket.name.clone(),
                key: self.key.clone(),
                upload: self.upload,
                parts: parts.to_vec(),
                replaces: wire_replaces(self.put.replaces.clone()),
                options: settings.options.clone(),
                expires_at_ms: self.put.expires_at_ms,
                ttl_ms: self.put.ttl_ms,
                about: self.put.about.clone(),
            });
            let ready = settings.write(&self.put.bucket, request, accept_put);
            let error = match ready.send().await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            let mut missing = match refusal(&error) {
                Some(RequestError::PartsMissing { numbers }) => numbers.clone(),
                // After a lost response, the call reports only "unknown" and hides a later `PartsMissing`. A new call reveals it.
                _ if !error.is_not_applied() && attempt == 1 => Vec::new(),
                _ => return Err(error.into()),
            };
            let can_be_sent = |number: &u32| {
                (*number as usize) < parts.len() && self.put.source.has(self.begin_of(*number))
            };
            let can_resend = missing.iter().all(can_be_sent);
            if attempt == limits::FINISH_ATTEMPTS || !can_resend && attempt > 1 {
                return Err(error.into());
            }
            pause_after(attempt).await;
            // The parts of a slow holder count as missing, too. A longer deadline may find them.
            settings.deadline = extended(settings.deadline);
            missing.retain(|_| can_resend);
            for number in missing {
                // Return the original error: the part's error would claim that nothing was applied.
                let Ok(part) = self.part(number).await else { return Err(error.into()) };
                if self.put.source.check_unchanged().await.is_err() {
                    return Err(error.into());
                }
                parts[number as usize] = part;
            }
            settings.options.retry |= !error.is_not_applied();
            attempt += 1;
        }
    }

    /// Reports progress, including `stored` bytes of the current part.
    fn report_progress(&mut self, stored: u64) {
        (self.put.watcher)(Progress::Stored { bytes: self.bytes + stored });
    }
}

async fn pause_after(attempt: u32) {
    tokio::time::sleep(limits::UPLOAD_PAUSE * 4_u32.pow(attempt - 1)).await;
}

/// Whether a new placement might succeed.
fn may_go_elsewhere(error: &OperationError) -> bool {
    let is_full = refusal(error) == Some(&RequestError::DiskFull);
    is_full || !matches!(error.class(), ErrorClass::NotFound | ErrorClass::Refused)
}

/// Whether the put was certainly not applied, for a reason other than unavailable nodes. The upload can then be aborted.
fn has_certainly_failed(sent: &Result<Reply<PutDone>, PutError>) -> bool {
    match sent {
        Ok(_) => false,
        Err(PutError::Operation(error)) => {
            !matches!(error.class(), ErrorClass::Unknown | ErrorClass::Unavailable)
        }
        Err(PutError::Source(_) | PutError::TooLarge) => true,
    }
}
