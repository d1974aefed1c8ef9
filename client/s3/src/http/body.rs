//! Reads a request's body for `s3s`: with a timeout, in bounded chunks, and with the check of its SHA-256 that `s3s` omits.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hyper::body::Body as _;
use hyper::{HeaderMap, Method};
use s3s::crypto::{Checksum as _, Sha256};
use s3s::dto::StreamingBlob;
use s3s::{Body, HttpRequest, S3Result, s3_error};
use tokio::time::{Instant, timeout};

use super::chunks::Chunks;
use super::{Tracked, chunk_signing, form, header, screen};
use crate::error::{require, sha256_mismatch};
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

/// The hash in `x-amz-content-sha256`.
struct AnnouncedSha256 {
    hex: String,
    /// It is part of a V4 signature in the `Authorization` header. Only then does `s3s` check it, but not correctly for an empty body.
    is_signed: bool,
    hasher: Sha256,
}

impl AnnouncedSha256 {
    fn of(request: &HttpRequest) -> S3Result<Option<AnnouncedSha256>> {
        let headers = request.headers();
        let is_signed = header(headers, "authorization").is_some_and(|it| it.starts_with("AWS4-"));
        let value = header(headers, "x-amz-content-sha256").filter(|_| !request.method().is_safe());
        let Some(value) = value else { return Ok(None) };
        if value.len() == 64 && value.bytes().all(|it| it.is_ascii_hexdigit()) {
            let hex = value.to_ascii_lowercase();
            return Ok(Some(AnnouncedSha256 { hex, is_signed, hasher: Sha256::new() }));
        }
        // `s3s` refuses other signed values itself, except for a hash in base64.
        require!(
            is_signed && !value.ends_with('=')
                || value == "UNSIGNED-PAYLOAD"
                || value.starts_with("STREAMING-"),
            InvalidArgument,
            "x-amz-content-sha256 must be 64 hex digits, or UNSIGNED-PAYLOAD."
        );
        Ok(None)
    }

    fn check(self) -> S3Result<()> {
        let found = self.hasher.finalize().map(|byte| format!("{byte:02x}")).concat();
        if self.is_signed && found != self.hex {
            return Err(sha256_mismatch());
        }
        require!(found == self.hex, BadDigest, "The body does not match x-amz-content-sha256.");
        Ok(())
    }
}

pub(super) fn guard(
    gateway: &Arc<Gateway>,
    request: &mut HttpRequest,
    tracked: &Tracked,
) -> S3Result<()> {
    let announced = AnnouncedSha256::of(request)?;
    if tracked.lock().length == Some(0) {
        let decoded_length = header(request.headers(), "x-amz-decoded-content-length");
        require!(
            chunk_signing(request.headers()).is_none() || decoded_length.is_none_or(|it| it == "0"),
            IncompleteBody,
            "The announced body is missing."
        );
        return announced.map_or(Ok(()), AnnouncedSha256::check);
    }
    let announced = announced.filter(|it| !it.is_signed);
    let streaming = chunk_signing(request.headers()).filter(|_| !form::is_form(request));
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

/// `s3s` ignores the body of a copy or a delete. If no header says whether there is one, this reads its start.
pub(super) async fn check_unmeasured(request: &mut HttpRequest) -> S3Result<()> {
    let headers = request.headers();
    let is_copy = request.method() == Method::PUT && headers.contains_key("x-amz-copy-source");
    let is_unmeasured =
        headers.contains_key("transfer-encoding") && chunk_signing(headers).is_none();
    if is_unmeasured && (is_copy || request.method() == Method::DELETE) {
        let start = std::mem::take(request.body_mut()).next().await;
        require!(start.is_none(), InvalidRequest, "A copy or a delete takes no body.");
    }
    Ok(())
}

/// The next bytes of a body. The stream of `s3s` would skip its trailers.
async fn next_data(body: &mut Body) -> S3Result<Option<Bytes>> {
    while let Some(frame) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
        let frame =
            frame.map_err(|_| s3_error!(IncompleteBody, "The body is shorter than announced."))?;
        for name in frame.trailers_ref().into_iter().flat_map(HeaderMap::keys) {
            screen::check_http_trailer(name.as_str())?;
        }
        if let Ok(bytes) = frame.into_data() {
            return Ok(Some(bytes));
        }
    }
    Ok(None)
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
        let next = timeout(self.patience, next_data(&mut self.body))
            .await
            .map_err(|_| s3_error!(RequestTimeout, "The body arrives too slowly."))??;
        let length = next.as_ref().map_or(0, Bytes::len) as u64;
        let earned = Duration::from_secs(length) / limits::SLOWEST_BYTES_PER_S;
        self.patience = (self.patience.saturating_sub(began.elapsed()) + earned)
            .min(self.gateway.options.idle_timeout);
        self.tracked.lock().received += length;
        self.gateway.metrics.received_bytes.fetch_add(length, Ordering::Relaxed);
        Ok(next)
    }
}
