//! Uploads the parts of a large value in order, then finishes the upload.
//!
//! The pieces of a part are sent a few at a time. A part that fails is placed and sent again as a whole. Its holders may only have been
//! slow, so the rest of the upload has a longer deadline.

use std::collections::BTreeMap;

use kvorum_protocol::limits::PARTS;
use kvorum_protocol::message::{ErrorClass, FinishUpload, PutDone, Request, RequestError};
use kvorum_protocol::{Actor, Key, Part};

use super::part::OpenPart;
use super::store::{Progress, PutFromRequest};
use crate::bucket::{Reply, accept_put, wire_replaces};
use crate::call::extended;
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
        // Its parts would keep the bucket full for everyone.
        let exceeds_quota = matches!(&sent, Err(PutError::Operation(it)) if matches!(it.refusal(), Some(RequestError::QuotaExceeded { .. })));
        if is_spare
            || has_lost
            || (exceeds_quota || !self.put.resumes) && has_certainly_failed(&sent)
        {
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
            let (bucket, deadline) = (&self.put.bucket, self.put.settings.deadline);
            let placed = OpenPart::place(bucket, self.key, (self.upload, number), deadline).await?;
            match self.fill(placed, self.begin_of(number)).await {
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

    async fn fill(&mut self, mut part: OpenPart, begin: u64) -> Result<Part, PutError> {
        let mut is_read = false;
        while !is_read && part.room() > 0 {
            let permit = part.admit().await?;
            if part.stored > 0 {
                self.report_progress(part.stored.into());
            }
            let bytes = self.put.source.read(begin, part.length.into(), part.room()).await?;
            is_read = bytes.len() < part.room();
            if !bytes.is_empty() {
                part.send(bytes, permit);
            }
        }
        while part.await_piece().await? {
            self.report_progress(part.stored.into());
        }
        Ok(part.seal().await?)
    }

    /// Makes the value visible. Resends any parts that were lost in the meantime.
    pub(super) async fn finish(&mut self, parts: &mut [Part]) -> Result<Reply<PutDone>, PutError> {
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
            let mut missing = match error.refusal() {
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

pub(super) async fn pause_after(attempt: u32) {
    tokio::time::sleep(limits::UPLOAD_PAUSE * 4_u32.pow(attempt - 1)).await;
}

/// Whether a new placement might succeed.
pub(super) fn may_go_elsewhere(error: &OperationError) -> bool {
    let is_full = error.refusal() == Some(&RequestError::DiskFull);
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
