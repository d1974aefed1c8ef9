//! Stores a value of any size.
//!
//! A small value uses an ordinary put. A large one uses a multipart *upload* and becomes visible once all parts are durable.
//! [`PutFromRequest::resume`] reuses the parts of an interrupted upload.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::message::{PutDone, RequestError};
use kvorum_protocol::{About, Actor, Context, OperationId, Part, Replaces, SessionToken};

use super::sending::Sending;
use super::source::Source;
use crate::bucket::{Bucket, PutRequest, Reply, Settings, settings};
use crate::error::{OperationError, PutError};

/// The progress of an upload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Progress {
    /// The source is being compared with interrupted uploads.
    Compared {
        /// Total bytes compared.
        bytes: u64,
    },
    /// An interrupted upload is being resumed.
    Resumed {
        /// The number of parts reused.
        parts: u32,
    },
    /// Data has been stored. The total decreases if a part must be resent.
    Stored {
        /// Total bytes stored, including reused parts.
        bytes: u64,
    },
}

/// A progress callback.
type Watcher = Box<dyn FnMut(Progress) + Send>;

/// A put of a value of any size that has not been sent.
#[must_use = "nothing is sent before `send`"]
pub struct PutFromRequest {
    pub(super) bucket: Bucket,
    pub(super) key: Bytes,
    pub(super) source: Source,
    pub(super) replaces: Replaces<Context>,
    pub(super) expires_at_ms: Option<u64>,
    pub(super) ttl_ms: Option<u64>,
    pub(super) about: About,
    pub(super) settings: Settings,
    pub(super) resumes: bool,
    pub(super) watcher: Watcher,
}

settings! {
    PutFromRequest: context if_revision if_absent sibling expiry about w strict deadline operation retry;
}

impl fmt::Debug for PutFromRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PutFromRequest { key, source, .. } = self;
        formatter.debug_struct("PutFromRequest").field("key", key).field("source", source).finish()
    }
}

impl Bucket {
    /// Streams a value of any size from a file, a reader or bytes, in bounded memory. By default it replaces the versions that the
    /// coordinator held when the upload began. A deadline applies to each request, not to the whole upload.
    pub fn put_from(&self, key: impl Into<Bytes>, source: impl Into<Source>) -> PutFromRequest {
        PutFromRequest::new(self.put(key, Bytes::new()), source.into())
    }
}

impl PutRequest {
    /// Finishes an upload with the parts from its [`PartsWriter`](super::PartsWriter)s, which replace this request's value. After a failed
    /// condition the upload stays open.
    ///
    /// # Errors
    /// [`OperationError`]; [`RequestError::NoSuchUpload`] if it has ended.
    pub async fn finish(
        self,
        upload: Actor,
        mut parts: Vec<Part>,
    ) -> Result<Reply<PutDone>, OperationError> {
        let key = self.settings.key(&self.key)?;
        let mut put = PutFromRequest::new(self, Source::consumed());
        Sending::new(&mut put, &key, upload).finish(&mut parts).await.map_err(without_source)
    }

    pub(crate) async fn run(
        mut self,
        mut session: Option<&mut SessionToken>,
    ) -> Result<Reply<PutDone>, OperationError> {
        let first = self.settings.options.operation;
        if !self.is_large() {
            let sent = match &mut session {
                Some(session) => self.clone().ready()?.send_in(session).await,
                None => self.clone().ready()?.send().await,
            };
            if !matches!(&sent, Err(it) if it.refusal() == Some(&RequestError::NeedsUpload)) {
                return sent;
            }
            // The key may remember the refusal under the first id.
            self.settings.options.operation.0 ^= 1 << 64;
        }
        let (value, operation) = (std::mem::take(&mut self.value), self.settings.options.operation);
        // Box the future, so that its size does not burden every small put.
        let sent = Box::pin(PutFromRequest::new(self, value.into()).upload(session)).await;
        sent.map_err(without_source).map_err(|error| match error.operation.is_same(operation) {
            true => OperationError { operation: first.at(error.operation.time_us()), ..error },
            false => error,
        })
    }
}

fn without_source(error: PutError) -> OperationError {
    match error {
        PutError::Operation(error) => error,
        PutError::Source(_) | PutError::TooLarge => unreachable!("bytes in memory can be read"),
    }
}

impl PutFromRequest {
    /// Adds the value to the key's [history](crate::versions) in this role, whether versioning is enabled or suspended. For copying.
    pub fn version(self, is_null: bool, is_marker: bool) -> PutFromRequest {
        PutFromRequest { replaces: Replaces::Version { is_null, is_marker }, ..self }
    }

    /// The same, but beneath the newest version, which must have the revision `beneath`. That version stays the newest, and gets the
    /// revision after that of the new one.
    pub fn old_version(self, is_null: bool, is_marker: bool, beneath: u64) -> PutFromRequest {
        PutFromRequest { replaces: Replaces::OldVersion { is_null, is_marker, beneath }, ..self }
    }

    fn new(put: PutRequest, source: Source) -> PutFromRequest {
        let PutRequest { bucket, key, replaces, expires_at_ms, ttl_ms, about, settings, .. } = put;
        let (resumes, watcher): (_, Watcher) = (false, Box::new(|_| {}));
        PutFromRequest {
            bucket,
            key,
            source,
            replaces,
            expires_at_ms,
            ttl_ms,
            about,
            settings,
            resumes,
            watcher,
        }
    }

    /// Reuses matching parts of the key's interrupted uploads, and keeps the stored parts for a later attempt if this one fails. Has no
    /// effect on a stream, which cannot be read twice.
    pub fn resume(mut self) -> PutFromRequest {
        self.resumes = self.source.is_repeatable();
        self
    }

    /// Reports progress to `watcher` after each piece of a large value is compared or stored.
    pub fn watch(mut self, watcher: impl FnMut(Progress) + Send + 'static) -> PutFromRequest {
        self.watcher = Box::new(watcher);
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    /// [`PutError`].
    pub async fn send(self) -> Result<Reply<PutDone>, PutError> {
        self.run(None).await
    }

    /// Sends the request in a session and updates the token. On failure the token is unchanged.
    ///
    /// # Errors
    /// [`PutError`].
    pub async fn send_in(self, session: &mut SessionToken) -> Result<Reply<PutDone>, PutError> {
        self.run(Some(session)).await
    }

    async fn run(mut self, session: Option<&mut SessionToken>) -> Result<Reply<PutDone>, PutError> {
        let cut = &self.bucket.client.shared.cut;
        if self.source.exceeds(kvorum_protocol::limits::PARTS as u64 * u64::from(cut.part_bytes)) {
            return Err(PutError::TooLarge);
        }
        let inline_bytes = self.bucket.inline_bytes();
        let head = self.source.head(inline_bytes + 1).await?;
        if head.len() <= inline_bytes {
            return Ok(self.small(head).run(session).await?);
        }
        drop(head);
        self.upload(session).await
    }

    async fn upload(
        mut self,
        session: Option<&mut SessionToken>,
    ) -> Result<Reply<PutDone>, PutError> {
        let reply = self.large().await?;
        let Some(session) = session else { return Ok(reply) };
        // An upload cannot be part of a session, so read the key to add the new version to it.
        let get = self.bucket.get(self.key).any_size().deadline(self.settings.deadline);
        match get.send_in(session).await {
            Ok(_) => Ok(reply),
            // The value is stored, so the error must not say "not applied".
            Err(error) => {
                let operation = reply.operation;
                Err(OperationError { operation, retried: true, ..error }.into())
            }
        }
    }

    async fn large(&mut self) -> Result<Reply<PutDone>, PutError> {
        let key = self.settings.key(&self.key)?;
        let found = if self.resumes { self.interrupted(&key).await? } else { None };
        let mut begin = self.fresh();
        begin.options.w = self.settings.options.w;
        begin.options.strict = self.settings.options.strict;
        let upload = self.bucket.begin_upload(&key, &begin, None).await?;
        let parts = match found {
            Some(interrupted) => self.take_over(&key, upload, interrupted).await,
            None => BTreeMap::new(),
        };
        Sending::new(self, &key, upload).value(parts).await
    }

    fn small(self, value: Bytes) -> PutRequest {
        let PutFromRequest {
            bucket, key, replaces, expires_at_ms, ttl_ms, about, settings, ..
        } = self;
        PutRequest { bucket, key, value, replaces, expires_at_ms, ttl_ms, about, settings }
    }

    /// The settings with a new operation id.
    pub(super) fn fresh(&self) -> Settings {
        Settings { deadline: self.settings.deadline, ..Settings::new(&self.bucket.client) }
    }
}
