//! Reads a request's body for `s3s`: with a timeout, in bounded chunks, and with the checksums of an XML body verified.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hyper::HeaderMap;
use s3s::dto::StreamingBlob;
use s3s::{Body, HttpRequest, S3Result, s3_error};
use tokio::time::{Instant, timeout};

use super::chunks::Chunks;
use super::{Tracked, header, screen, too_busy};
use crate::checksum::Verifier;
use crate::error::require;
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
    verifier: Option<Verifier>,
    ready: VecDeque<Bytes>,
}

pub(super) fn guard(
    gateway: &Arc<Gateway>,
    request: &mut HttpRequest,
    tracked: &Tracked,
) -> S3Result<()> {
    if tracked.lock().length == Some(0) {
        return Ok(());
    }
    let streaming = header(request.headers(), "x-amz-content-sha256")
        .and_then(|it| it.strip_prefix("STREAMING-"));
    let guard = Guard {
        gateway: Arc::clone(gateway),
        tracked: tracked.clone(),
        patience: gateway.options.idle_timeout,
        chunks: streaming.map(|kind| Chunks::new(!kind.starts_with("UNSIGNED"))),
        reserved: limits::TRANSFER_BYTES / 4,
        verifier: xml_verifier(request)?,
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
    Ok(())
}

/// `api` verifies the bytes of objects, but never sees those of an XML body.
fn xml_verifier(request: &HttpRequest) -> S3Result<Option<Verifier>> {
    let (query, headers) = (screen::query(request.uri())?, request.headers());
    if ["delete", "tagging", "cors", "lifecycle", "versioning", "acl"]
        .iter()
        .any(|it| query.contains_key(*it))
    {
        return Verifier::new(headers, None).map(Some);
    }
    // The checksum headers of CompleteMultipartUpload describe the object.
    let md5 = headers
        .iter()
        .filter(|(name, _)| *name == "content-md5")
        .map(|(name, it)| (name.clone(), it.clone()));
    let is_complete = query.contains_key("uploadId") && !query.contains_key("partNumber");
    is_complete.then(|| Verifier::new(&HeaderMap::from_iter(md5), None)).transpose()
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
                self.verifier.take().map(|it| it.finish(None)).transpose()?;
                return Ok(None);
            };
            self.verifier.iter_mut().for_each(|it| it.update(&bytes));
            let Some(chunks) = &mut self.chunks else { return Ok(Some(bytes)) };
            chunks.feed(bytes, &mut self.ready)?;
            if chunks.largest > self.reserved {
                // Waiting while holding memory could deadlock.
                let more = Arc::clone(&self.gateway.memory.0)
                    .try_acquire_many_owned((chunks.largest - self.reserved) as u32);
                self.tracked.lock().reserved.push(more.map_err(|_| too_busy())?);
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
