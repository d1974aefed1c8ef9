//! Reads a request's body for `s3s`: with a timeout, and in bounded chunks.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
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
}

pub(super) fn guard(gateway: &Arc<Gateway>, request: &mut HttpRequest, tracked: &Tracked) {
    if tracked.lock().length == Some(0) {
        return;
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
                return Ok(None);
            };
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
