//! Starts, lists and aborts multipart uploads. The cluster aborts an unfinished upload after 30 days.

use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::message::{
    BeginUpload, List, Nothing, PutDone, Request, RequestError, Response, TakeParts, UploadRequest,
    UploadedParts, Uploads,
};
use kvorum_protocol::{Actor, Key};

use crate::bucket::{Bucket, Reply, Settings, accept_put};
use crate::call::only;
use crate::error::{ErrorKind, OperationError};

impl Bucket {
    /// Lists the open uploads of up to `limit` keys in key order, starting after `after`. With `partial`, unreachable partitions are
    /// skipped and listed in the response.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn uploads(
        &self,
        prefix: impl Into<Bytes>,
        after: Option<Key>,
        limit: u32,
        partial: bool,
    ) -> Result<Reply<Uploads>, OperationError> {
        let settings = Settings::new(&self.client);
        let (bucket, options) = (self.name.clone(), settings.options.clone());
        let list = List {
            bucket,
            prefix: prefix.into(),
            after,
            limit,
            partial,
            options,
            delimiter: Bytes::new(),
            quorum: false,
        };
        settings.read(self, Request::Uploads(list), only!(Response::Uploads)).send().await
    }

    /// Lists the readable parts of an upload. The node does not check that the upload is still open.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn uploaded_parts(
        &self,
        key: impl Into<Bytes>,
        upload: Actor,
    ) -> Result<Reply<UploadedParts>, OperationError> {
        let settings = Settings::new(&self.client);
        let request = Request::UploadedParts(self.named(&settings, &key.into(), upload)?);
        settings.read(self, request, only!(Response::UploadedParts)).send().await
    }

    /// Aborts an open upload. Fragment GC deletes its parts.
    ///
    /// # Errors
    /// [`OperationError`]; [`NoSuchUpload`](kvorum_protocol::RequestError::NoSuchUpload) when it has ended.
    pub async fn abort_upload(
        &self,
        key: impl Into<Bytes>,
        upload: Actor,
    ) -> Result<Reply<PutDone>, OperationError> {
        let settings = Settings::new(&self.client);
        let request = Request::AbortUpload(self.named(&settings, &key.into(), upload)?);
        settings.write(self, request, accept_put).send().await
    }

    /// Starts an upload for [`Bucket::write_parts`]. A `consensus` bucket aborts it after `ttl`, unless it is finished.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn start_upload(
        &self,
        key: &Key,
        ttl: Option<Duration>,
    ) -> Result<Actor, OperationError> {
        let mut settings = Settings::new(&self.client);
        settings.options.strict = true;
        self.begin_upload(key, &settings, ttl.map(|ttl| ttl.as_millis() as u64)).await
    }

    /// Removes an upload's parts immediately. **Safe only if no client has ever tried to finish it, or will.** In a `consensus`
    /// bucket, nodes of this release only check a moment later whether the upload was aborted.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn discard_parts(
        &self,
        key: &Key,
        upload: Actor,
    ) -> Result<Reply<Nothing>, OperationError> {
        let settings = Settings::new(&self.client);
        let request = Request::DiscardParts(self.named(&settings, &key.to_bytes(), upload)?);
        settings.read(self, request, only!(Response::Done)).send().await
    }

    /// Begins an upload. Readers do not see an open upload, so after any failure the key's value is certainly unchanged.
    pub(super) async fn begin_upload(
        &self,
        key: &Key,
        settings: &Settings,
        ttl_ms: Option<u64>,
    ) -> Result<Actor, OperationError> {
        let (bucket, key, options) = (self.name.clone(), key.clone(), settings.options.clone());
        let request = Request::BeginUpload(BeginUpload { bucket, key, options, ttl_ms });
        let begun = settings.write(self, request, accept_put).send().await;
        begun.map(|done| done.dot.actor).map_err(|error| {
            let is_certain = error.is_not_applied();
            let kind = match error.kind {
                ErrorKind::Answered {
                    node,
                    error: RequestError::AppliedBelowW { needed, got, causes, .. },
                } => ErrorKind::Answered {
                    node,
                    error: RequestError::Unavailable { needed, got, causes },
                },
                kind if is_certain => kind,
                _ => ErrorKind::NoAnswer,
            };
            OperationError { kind, ..error }
        })
    }

    /// Adds the parts of the upload `from` to `upload`. Both must be for the same key.
    pub(super) async fn take_parts(
        &self,
        key: &Key,
        settings: &Settings,
        upload: Actor,
        from: Actor,
    ) -> Result<Reply<UploadedParts>, OperationError> {
        let (bucket, key, options) = (self.name.clone(), key.clone(), settings.options.clone());
        let request = Request::TakeParts(TakeParts { bucket, key, upload, from, options });
        settings.read(self, request, only!(Response::UploadedParts)).send().await
    }

    fn named(
        &self,
        settings: &Settings,
        key: &Bytes,
        upload: Actor,
    ) -> Result<UploadRequest, OperationError> {
        let (bucket, key) = (self.name.clone(), settings.key(key)?);
        Ok(UploadRequest { bucket, key, upload, options: settings.options.clone() })
    }
}
