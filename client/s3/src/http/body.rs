//! Reads a request's body for `s3s`: with a timeout, in bounded chunks, and with the check of its SHA-256 that `s3s` omits.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use s3s::crypto::{Checksum as _, Sha256};
use s3s::dto::StreamingBlob;
use s3s::{Body, HttpRequest, S3Result, s3_error};
use tokio::time::{Instant, timeout};

use super::chunks::Chunks;
use super::{Tracked, form, header};
use crate::error::require;
use crate::memory::too_busy;
use crate::{Gateway, limits};

struct Guard {
    gateway: Arc<Gateway>,
    tracked: Tracked,
    body: Body,
    /// How much longer the client may keep the gateway waiting. Received bytes add to it.
    patience: Duration,
    chunks: Option<Chunks>,
    /// The size of chunk for which memory is reserved.
    reserved: usize,
    ready: VecDeque<Bytes>,
    announced: Option<AnnouncedSha256>,
}

/// The hash in `x-amz-content-sha256`, which `s3s` checks only as part of a V4 signature in the `Authorization` header.
struct AnnouncedSha256 {
    hex: String,
    hasher: Sha256,
}

impl AnnouncedSha256 {
    fn of(request: &HttpRequest) -> Option<AnnouncedSha256> {
        let headers = request.headers();
        let is_v4 = header(headers, "authorization").is_some_and(|it| it.starts_with("AWS4-"));
        let hex = header(headers, "x-amz-content-sha256")?.to_ascii_lowercase();
        let is_hash = hex.len() == 64 && hex.bytes().all(|it| it.is_ascii_hexdigit());
        (is_hash && !is_v4 && !request.method().is_safe())
            .then(|| AnnouncedSha256 { hex, hasher: Sha256::new() })
    }

    fn check(self) -> S3Result<()> {
        let found = self.hasher.finalize().map(|byte| format!("{byte:02x}")).concat();
        require!(found == self.hex, BadDigest, "The body does not match x-amz-content-sha256.");
        Ok(())
    }
}

pub(super) fn guard(
    gateway: &Arc<Gateway>,
    request: &mut HttpRequest,
    tracked: &Tracked,
) -> S3Result<()> {
    let announced = AnnouncedSha256::of(request);
    if tracked.lock().length == Some(0) {
        return announced.map_or(Ok(()), AnnouncedSha256::check);
    }
    let streaming = header(request.headers(), "x-amz-content-sha256")
        .and_then(|it| it.strip_prefix("STREAMING-"))
        .filter(|_| !form::is_form(request));
    let guard = Guard {
        gateway: Arc::clone(gateway),
        tracked: tracked.clone(),
        patience: gateway.options.idle_timeout,
        chunks: streaming.map(|kind| Chunks::new(!kind.starts_with("UNSIGNED"))),
        reserved: limits::TRANSFER_BYTES / 4,
        body: std::mem::take(request.body_mut()),
        ready: VecDeque::new(),
        announced,
    };
    let pieces = stream::try_unfold(guard, |mut guard| async move {
        match guard.next().await {
            Ok(next) => Ok(next.map(|bytes| (bytes, guard))),
            Err(failure) => {
                guard.tracked.lock().failure = Some(failure);
                Err(io::Error::from(io::ErrorKind::InvalidData))
            }
        }
    });
    *request.body_mut() = StreamingBlob::wrap(pieces).into();
    Ok(())
}

impl Guard {
    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        while self.ready.is_empty() {
            let Some(bytes) = self.receive().await? else {
                self.tracked.lock().is_read = true;
                require!(
                    self.chunks.as_ref().is_none_or(Chunks::has_ended),
                    IncompleteBody,
                    "The body ends before its last chunk."
                );
                if let Some(announced) = self.announced.take() {
                    announced.check()?;
                }
                return Ok(None);
            };
            if let Some(announced) = &mut self.announced {
                announced.hasher.update(&bytes);
            }
            let Some(chunks) = &mut self.chunks else { return Ok(Some(bytes)) };
            chunks.feed(bytes, &mut self.ready)?;
            if chunks.largest > self.reserved {
                let mut progress = self.tracked.lock();
                let more = self
                    .gateway
                    .memory
                    .try_reserve(progress.sender(), chunks.largest - self.reserved);
                progress.reserved.add(more.ok_or_else(too_busy)?);
                self.reserved = chunks.largest;
            }
        }
        Ok(self.ready.pop_front())
    }

    async fn receive(&mut self) -> S3Result<Option<Bytes>> {
        let began = Instant::now();
        let next = timeout(self.patience, self.body.next())
            .await
            .map_err(|_| s3_error!(RequestTimeout, "The body arrives too slowly."))?;
        let next = next
            .transpose()
            .map_err(|_| s3_error!(IncompleteBody, "The body is shorter than announced."))?;
        let length = next.as_ref().map_or(0, Bytes::len) as u64;
        let earned = Duration::from_secs(length) / limits::SLOWEST_BYTES_PER_S;
        self.patience = (self.patience.saturating_sub(began.elapsed()) + earned)
            .min(self.gateway.options.idle_timeout);
        self.tracked.lock().received += length;
        self.gateway.metrics.received_bytes.fetch_add(length, Ordering::Relaxed);
        Ok(next)
    }
}
