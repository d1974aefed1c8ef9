//! Get, put, delete and list the keys of a bucket. For CRDTs see [`crate::merged`].
//!
//! Each request is a builder that does nothing until `send`. Unset options use the bucket's defaults.
//!
//! Every read returns a context, which is [`Context::EMPTY`] if the key was never written. A write with that context replaces exactly the
//! versions read, so two clients that create a key concurrently produce siblings. A put also returns a context, for the next put. If there
//! were concurrent writes, that context is empty, so the next put replaces nothing.

use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::message::{
    BatchGet, BatchGetDone, BatchPut, BatchPutDone, Delete, DigestPage, Get, GetDone, GetOutcome,
    GetValue, List, ListDone, ListVersions, MergedDone, Put, PutDone, PutItem, PutOutcome, Request,
    RequestError, RequestOptions, Response, VersionPage, Why, WhyDone,
};
use kvorum_protocol::{About, BucketName, Context, Key, OperationId, Replaces, SessionToken};
use tokio::time::Instant;

pub use crate::call::Reply;
use crate::call::{Call, Ready, is_large, only};
use crate::client::Client;
use crate::error::{ErrorKind, OperationError};

/// A named set of keys.
#[derive(Clone, Debug)]
pub struct Bucket {
    pub(crate) client: Client,
    pub(crate) name: BucketName,
}

impl Bucket {
    /// The bucket's name.
    pub fn name(&self) -> &BucketName {
        &self.name
    }

    /// The largest value that a put stores without erasure coding, by the bucket's settings as the client last read them.
    pub fn inline_bytes(&self) -> usize {
        let most = self.client.shared.cut.inline_bytes;
        let topology = self.client.topology();
        topology.buckets.get(&self.name.plain()).map_or(most, |it| it.inline_limit().min(most))
    }

    /// Whether a put erasure-codes a value of this length. Small values need no look at the settings.
    fn is_large(&self, length: usize) -> bool {
        let least = *kvorum_protocol::limits::BUCKET_INLINE_BYTES.start() as usize;
        length > least.min(self.client.shared.cut.inline_bytes) && length > self.inline_bytes()
    }

    /// Stores a value of any size. Without a context, it replaces the versions that the coordinator holds.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> PutRequest {
        PutRequest {
            bucket: self.clone(),
            key: key.into(),
            value: value.into(),
            replaces: Replaces::Latest,
            expires_at_ms: None,
            ttl_ms: None,
            about: About::default(),
            settings: Settings::new(&self.client),
        }
    }

    /// Reads all siblings of a key. A value over 1 MiB fails with [`RequestError::LargeValue`] unless [`GetRequest::any_size`] is set.
    pub fn get(&self, key: impl Into<Bytes>) -> GetRequest {
        let settings = Settings::new(&self.client);
        let (any_size, about_only) = (false, false);
        GetRequest { bucket: self.clone(), key: key.into(), any_size, about_only, settings }
    }

    /// Reads the metadata of a key's values, of any size, without their bytes: see [`GetValue::size`] and [`GetValue::about`]. For CRDTs
    /// use [`Bucket::read`].
    ///
    /// [`GetValue::size`]: kvorum_protocol::message::GetValue::size
    /// [`GetValue::about`]: kvorum_protocol::message::GetValue::about
    pub fn stat(&self, key: impl Into<Bytes>) -> GetRequest {
        GetRequest { any_size: true, about_only: true, ..self.get(key) }
    }

    /// A majority of a key's owners, if the bucket is known to have a lower R.
    fn majority_above_r(&self) -> Option<u8> {
        let topology = self.client.topology();
        let settings = topology.buckets.get(&self.name.plain())?;
        let members = u8::try_from(topology.layout.members().len()).unwrap_or(u8::MAX);
        let majority = settings.n().map_or(members, |n| n.min(members)) / 2 + 1;
        (settings.r? < majority).then_some(majority)
    }

    /// Deletes a key. Without a context, it deletes the versions that the coordinator holds.
    pub fn delete(&self, key: impl Into<Bytes>) -> DeleteRequest {
        DeleteRequest {
            bucket: self.clone(),
            key: key.into(),
            replaces: Replaces::Latest,
            settings: Settings::new(&self.client),
        }
    }

    /// Stores up to [`BATCH_ITEMS`](kvorum_protocol::limits::BATCH_ITEMS) values. Each succeeds or fails independently. The client retries
    /// only if the whole batch fails.
    pub fn put_batch(&self, items: Vec<PutItem>) -> BatchPutRequest {
        BatchPutRequest {
            bucket: self.clone(),
            items,
            about: Vec::new(),
            settings: Settings::new(&self.client),
        }
    }

    /// Reads up to [`BATCH_ITEMS`](kvorum_protocol::limits::BATCH_ITEMS) keys. Each succeeds or fails independently. A value over 1 MiB
    /// fails with [`RequestError::LargeValue`].
    pub fn get_batch(&self, keys: Vec<Key>) -> BatchGetRequest {
        let settings = Settings::new(&self.client);
        BatchGetRequest { bucket: self.clone(), keys, about_only: false, settings }
    }

    /// Like [`Bucket::stat`] for several keys. Each succeeds or fails independently. CRDTs are returned in full.
    pub fn stat_batch(&self, keys: Vec<Key>) -> BatchGetRequest {
        BatchGetRequest { about_only: true, ..self.get_batch(keys) }
    }

    /// Lists the keys that begin with `prefix`, in order, a page at a time.
    pub fn list(&self, prefix: impl Into<Bytes>) -> ListRequest {
        ListRequest {
            bucket: self.clone(),
            prefix: prefix.into(),
            after: None,
            limit: kvorum_protocol::limits::LIST_PAGE_ITEMS as u32,
            partial: false,
            delimiter: Bytes::new(),
            quorum: false,
            settings: Settings::new(&self.client),
        }
    }

    /// Reads a key as it is stored, to copy it to another cluster.
    ///
    /// A CRDT bucket returns the input for [`Operation::Join`], and a `lossy-lww` bucket the input for [`Operation::Restore`]. Other
    /// buckets return the same as [`Bucket::get`].
    ///
    /// [`Operation::Join`]: kvorum_protocol::mergeable::Operation::Join
    /// [`Operation::Restore`]: kvorum_protocol::mergeable::Operation::Restore
    pub fn get_stored(&self, key: impl Into<Bytes>) -> StoredRequest {
        let settings = Settings::new(&self.client);
        StoredRequest { bucket: self.clone(), key: key.into(), any_size: false, settings }
    }

    /// Replaces the manifest of a small value by its bytes.
    pub(crate) async fn fetch_bytes(
        &self,
        key: Bytes,
        value: &mut GetValue,
        deadline: Duration,
    ) -> Result<(), OperationError> {
        let (mut reader, mut bytes) =
            (self.open(key, value).exact().deadline(deadline).send().await?, Vec::new());
        while let Some(next) = reader.next().await? {
            bytes.extend_from_slice(&next);
        }
        (value.value, value.large) = (bytes.into(), None);
        Ok(())
    }

    /// Collects a report on the key from each owner and fallback, for [`explain`](kvorum_protocol::explain::explain) to interpret. Requires
    /// the read right on the bucket.
    ///
    /// # Errors
    /// [`OperationError`] when no node answers. The answer names the nodes that are down.
    pub async fn why(&self, key: impl Into<Bytes>) -> Result<Reply<WhyDone>, OperationError> {
        let settings = Settings::new(&self.client);
        let (bucket, options) = (self.name.clone(), settings.options.clone());
        let why = Why { bucket, key: settings.key(&key.into())?, options };
        settings.read(self, Request::Why(why), only!(Response::Why)).send().await
    }

    /// Lists up to `limit` keys that have siblings, in order, starting after `after`. Expired siblings do not count, and CRDT buckets have
    /// none. With `partial`, unreachable partitions are skipped and listed in the response.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn conflicts(
        &self,
        prefix: impl Into<Bytes>,
        after: Option<Key>,
        limit: u32,
        partial: bool,
    ) -> Result<Reply<ListDone>, OperationError> {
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
        settings.read(self, Request::Conflicts(list), only!(Response::Conflicts)).send().await
    }
}

/// The options that all requests share.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) options: RequestOptions,
    pub(crate) deadline: Duration,
}

impl Settings {
    pub(crate) fn new(client: &Client) -> Settings {
        Settings {
            options: RequestOptions::new(client.new_operation()),
            deadline: client.shared.deadline,
        }
    }

    /// Checks a key before anything is sent.
    pub(crate) fn key(&self, bytes: &Bytes) -> Result<Key, OperationError> {
        Key::new(bytes.clone()).map_err(|invalid| OperationError {
            operation: self.options.operation,
            attempts: 0,
            retried: false,
            kind: ErrorKind::Invalid(invalid),
        })
    }

    /// Prepares a read. `accept` extracts the expected response type.
    pub(crate) fn read<T>(
        &self,
        bucket: &Bucket,
        request: Request,
        accept: fn(Response) -> Option<T>,
    ) -> Ready<T> {
        let call = Call::new(request, self.options.operation, self.deadline);
        let call = Call { is_retry: self.options.retry, ..call };
        Ready { client: bucket.client.clone(), call, accept }
    }

    pub(crate) fn write<T>(
        &self,
        bucket: &Bucket,
        request: Request,
        accept: fn(Response) -> Option<T>,
    ) -> Ready<T> {
        let ready = self.read(bucket, request, accept);
        Ready { call: Call { is_write: true, ..ready.call }, ..ready }
    }
}

/// Adds builder methods for the listed options to each request type.
macro_rules! settings {
    ($($request:ident: $($setting:ident)+;)+) => {
        $(impl $request { $(settings!(@$setting);)+ })+
    };
    (@strict) => {
        /// Uses a strict quorum: fallbacks do not count, and a read completes read repair before it returns.
        pub fn strict(mut self) -> Self {
            self.settings.options.strict = true;
            self
        }
    };
    (@strict_majority) => {
        /// Like [`Self::strict`], but raises the bucket's R to a majority. A strict read also needs N - R + 1 owners, so with R = 1 it
        /// would fail while any owner is down. An R of this request's own stays.
        pub fn strict_majority(mut self) -> Self {
            let options = &mut self.settings.options;
            options.r = options.r.or_else(|| self.bucket.majority_above_r());
            self.strict()
        }
    };
    (@deadline) => {
        /// How long the request may take, retries included.
        pub fn deadline(mut self, deadline: Duration) -> Self {
            self.settings.deadline = deadline;
            self
        }
    };
    (@r) => {
        /// The read quorum: how many nodes must respond for each key.
        pub fn r(mut self, r: u8) -> Self {
            self.settings.options.r = Some(r);
            self
        }
    };
    (@w) => {
        /// The write quorum: how many nodes must store each write durably.
        pub fn w(mut self, w: u8) -> Self {
            self.settings.options.w = Some(w);
            self
        }
    };
    (@operation) => {
        /// The operation's id; by default one from [`Client::new_operation`](crate::Client::new_operation).
        pub fn operation(mut self, operation: OperationId) -> Self {
            self.settings.options.operation = operation;
            self
        }
    };
    (@retry) => {
        /// Marks a resend of the same operation, perhaps from another process. The coordinator first checks whether it was applied.
        pub fn retry(mut self) -> Self {
            self.settings.options.retry = true;
            self
        }
    };
    (@context) => {
        /// Replaces exactly the versions read with this context. The empty context replaces nothing.
        pub fn context(mut self, context: Context) -> Self {
            self.replaces = Replaces::Context { context };
            self
        }
    };
    (@if_revision) => {
        /// Writes only if the key's value has this revision, or with 0 if it has no value. Needs a [`consensus`](crate::consensus) bucket.
        pub fn if_revision(mut self, revision: u64) -> Self {
            self.replaces = Replaces::Revision { revision };
            self
        }
    };
    (@if_absent) => {
        /// Writes only if the key has no value. Needs a [`consensus`](crate::consensus) bucket.
        pub fn if_absent(self) -> Self {
            self.if_revision(0)
        }
    };
    (@sibling) => {
        /// Replaces nothing: the value becomes a sibling of the existing versions.
        pub fn sibling(mut self) -> Self {
            self.replaces = Replaces::Nothing;
            self
        }
    };
    (@expiry) => {
        /// The expiry time in milliseconds since 1970. An expired value reads as deleted.
        pub fn expires_at_ms(mut self, at_ms: u64) -> Self {
            self.expires_at_ms = Some(at_ms);
            self
        }

        /// Expires the value this long after the write, by cluster time. Zero means never, regardless of the bucket's default.
        pub fn ttl(mut self, ttl: Duration) -> Self {
            // Round up, because zero means "never expires".
            let ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            self.ttl_ms = Some(if ttl.is_zero() { 0 } else { ms.max(1) });
            self
        }
    };
    (@about) => {
        /// Sets the metadata: content type, tags and, for a copied value, the original write time. Reads return it in
        /// [`GetValue::about`](kvorum_protocol::message::GetValue::about).
        pub fn about(mut self, about: About) -> Self {
            self.about = about;
            self
        }
    };
}
pub(crate) use settings;

settings! {
    PutRequest: context if_revision if_absent sibling expiry about w strict deadline operation retry;
    GetRequest: r strict strict_majority deadline;
    DeleteRequest: context if_revision w strict deadline operation retry;
    BatchPutRequest: w strict deadline retry;
    BatchGetRequest: r strict strict_majority deadline;
    ListRequest: strict deadline;
    StoredRequest: r strict strict_majority deadline;
}

/// Converts the empty context, which is invalid on the wire, to [`Replaces::Nothing`].
pub(crate) fn wire_replaces(replaces: Replaces<Context>) -> Replaces<Context> {
    match replaces {
        Replaces::Context { context } if context.is_empty() => Replaces::Nothing,
        replaces => replaces,
    }
}

/// Converts an absent context to the empty one, so that callers always get a context.
pub(crate) fn context(told: Option<Context>) -> Option<Context> {
    told.or(Some(Context::EMPTY))
}

fn put_done(done: PutDone) -> PutDone {
    PutDone { context: context(done.context), ..done }
}

fn get_done(done: GetDone) -> GetDone {
    GetDone { context: context(done.context), ..done }
}

pub(crate) fn merged_done(done: MergedDone) -> MergedDone {
    MergedDone { context: context(done.context), ..done }
}

/// A put that has not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct PutRequest {
    pub(crate) bucket: Bucket,
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) replaces: Replaces<Context>,
    pub(crate) expires_at_ms: Option<u64>,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) about: About,
    pub(crate) settings: Settings,
}

impl PutRequest {
    /// Sends the request.
    ///
    /// # Errors
    /// [`OperationError`]; [`is_not_applied`](OperationError::is_not_applied) says whether it is certain that nothing was
    /// applied.
    pub async fn send(self) -> Result<Reply<PutDone>, OperationError> {
        self.run(None).await
    }

    /// Whether the value needs a multipart upload.
    pub(crate) fn is_large(&self) -> bool {
        self.bucket.is_large(self.value.len())
    }

    pub(crate) fn ready(self) -> Result<Ready<PutDone>, OperationError> {
        let put = Put {
            bucket: self.bucket.name.clone(),
            key: self.settings.key(&self.key)?,
            value: self.value,
            replaces: wire_replaces(self.replaces),
            options: self.settings.options.clone(),
            expires_at_ms: self.expires_at_ms,
            ttl_ms: self.ttl_ms,
            about: self.about,
        };
        Ok(self.settings.write(&self.bucket, Request::Put(put), accept_put))
    }
}

pub(crate) fn accept_put(response: Response) -> Option<PutDone> {
    match response {
        Response::Put(done) => Some(put_done(done)),
        _ => None,
    }
}

/// A get that has not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct GetRequest {
    bucket: Bucket,
    key: Bytes,
    any_size: bool,
    about_only: bool,
    settings: Settings,
}

impl GetRequest {
    /// Also returns large values. These have a manifest in [`large`](kvorum_protocol::message::GetValue::large) and an empty `value`. Read
    /// them with [`Bucket::open`].
    pub fn any_size(mut self) -> GetRequest {
        self.any_size = true;
        self
    }

    /// Sends the request. A missing key is not an error: see [`GetDone::is_found`] and [`GetDone::complete`].
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn send(self) -> Result<Reply<GetDone>, OperationError> {
        self.run(None).await
    }

    /// Sends the request in a session and updates the token. On failure the token is unchanged.
    ///
    /// # Errors
    /// As for `send`, and [`RequestError::SessionUnmet`].
    pub async fn send_in(
        self,
        session: &mut SessionToken,
    ) -> Result<Reply<GetDone>, OperationError> {
        self.run(Some(session)).await
    }

    async fn run(
        self,
        mut session: Option<&mut SessionToken>,
    ) -> Result<Reply<GetDone>, OperationError> {
        let began = Instant::now();
        loop {
            match self.read_once(session.as_deref_mut()).await {
                // The value was replaced before its bytes were fetched.
                Err(error) if error.is_replaced() && began.elapsed() < self.settings.deadline => {}
                read => return read,
            }
        }
    }

    async fn read_once(
        &self,
        session: Option<&mut SessionToken>,
    ) -> Result<Reply<GetDone>, OperationError> {
        let (ready, wants_bytes) = (self.ready()?, !self.about_only);
        let read = match session {
            Some(session) => ready.send_in(session).await,
            None => ready.send().await,
        };
        // With versioning or a lower limit of its bucket, a small value may be stored like a large one. Callers should not have to know that.
        let inline_bytes = self.bucket.client.shared.cut.inline_bytes as u64;
        let is_small = |read: &GetDone| matches!(&read.values[..], [it] if is_large(it) && it.size() <= inline_bytes);
        let is_consensus = || self.bucket.client.topology().is_consensus(&self.bucket.name);
        let read = match read {
            Ok(read) if wants_bytes && is_small(&read) && is_consensus() => read,
            Err(error) if error.refusal() == Some(&RequestError::LargeValue) && is_consensus() => {
                let read = Box::pin(self.clone().any_size().ready()?.send()).await?;
                if read.values.iter().any(|it| it.size() > inline_bytes) {
                    return Err(error);
                }
                read
            }
            other => return other,
        };
        Box::pin(self.with_bytes(read)).await
    }

    async fn with_bytes(&self, mut read: Reply<GetDone>) -> Result<Reply<GetDone>, OperationError> {
        for value in &mut read.answer.values {
            self.bucket.fetch_bytes(self.key.clone(), value, self.settings.deadline).await?;
        }
        Ok(read)
    }

    fn ready(&self) -> Result<Ready<GetDone>, OperationError> {
        let (bucket, options) = (self.bucket.name.clone(), self.settings.options.clone());
        let get = Get::new(bucket, self.settings.key(&self.key)?, options);
        let get = Get { about_only: self.about_only, ..get };
        let accept = |response| match response {
            Response::Get(done) => Some(get_done(done)),
            _ => None,
        };
        let ready = self.settings.read(&self.bucket, Request::Get(get), accept);
        Ok(Ready { call: Call { any_size: self.any_size, ..ready.call }, ..ready })
    }
}

/// A delete that has not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct DeleteRequest {
    bucket: Bucket,
    key: Bytes,
    replaces: Replaces<Context>,
    settings: Settings,
}

impl DeleteRequest {
    /// Sends the request.
    ///
    /// # Errors
    /// [`OperationError`]; of class `NotFound` when there is nothing to delete.
    pub async fn send(self) -> Result<Reply<PutDone>, OperationError> {
        self.ready()?.send().await
    }

    pub(crate) fn ready(self) -> Result<Ready<PutDone>, OperationError> {
        let delete = Delete {
            bucket: self.bucket.name.clone(),
            key: self.settings.key(&self.key)?,
            replaces: wire_replaces(self.replaces),
            options: self.settings.options.clone(),
        };
        Ok(self.settings.write(&self.bucket, Request::Delete(delete), accept_put))
    }
}

/// Several puts that have not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct BatchPutRequest {
    pub(crate) bucket: Bucket,
    pub(crate) items: Vec<PutItem>,
    pub(crate) about: Vec<About>,
    pub(crate) settings: Settings,
}

impl BatchPutRequest {
    /// Sets the metadata of the values, in the order of the items.
    pub fn about(self, about: Vec<About>) -> BatchPutRequest {
        BatchPutRequest { about, ..self }
    }

    /// Sends the batch.
    ///
    /// # Errors
    /// [`OperationError`] when the whole batch failed. Each of its puts may then have been applied, unless the error says that none was.
    pub async fn send(self) -> Result<Reply<BatchPutDone>, OperationError> {
        crate::retiming::send(self).await
    }

    pub(crate) fn ready(self) -> Result<Ready<BatchPutDone>, OperationError> {
        let (bucket, options) = (self.bucket.name.clone(), self.settings.options.clone());
        let items = self.items.into_iter();
        let items = items.map(|item| PutItem { replaces: wire_replaces(item.replaces), ..item });
        let batch = Request::BatchPut(BatchPut {
            bucket,
            items: items.collect(),
            options,
            about: self.about,
        });
        Ok(self.settings.write(&self.bucket, batch, |response| match response {
            Response::BatchPut(done) => {
                let outcomes = done.outcomes.into_iter().map(|outcome| match outcome {
                    PutOutcome::Done(done) => PutOutcome::Done(put_done(done)),
                    failed @ PutOutcome::Failed { .. } => failed,
                });
                Some(BatchPutDone { outcomes: outcomes.collect() })
            }
            _ => None,
        }))
    }
}

/// Several gets that have not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct BatchGetRequest {
    bucket: Bucket,
    keys: Vec<Key>,
    about_only: bool,
    settings: Settings,
}

impl BatchGetRequest {
    /// Sends the batch.
    ///
    /// # Errors
    /// [`OperationError`] when the whole batch failed.
    pub async fn send(self) -> Result<Reply<BatchGetDone>, OperationError> {
        self.ready()?.send().await
    }

    pub(crate) fn ready(self) -> Result<Ready<BatchGetDone>, OperationError> {
        let (bucket, options) = (self.bucket.name.clone(), self.settings.options.clone());
        let (keys, about_only) = (self.keys, self.about_only);
        let batch = Request::BatchGet(BatchGet { bucket, keys, options, about_only });
        Ok(self.settings.read(&self.bucket, batch, |response| match response {
            Response::BatchGet(done) => {
                let outcomes = done.outcomes.into_iter().map(|outcome| match outcome {
                    GetOutcome::Done(done) if done.values.iter().any(has_to_be_opened) => {
                        GetOutcome::Failed { error: RequestError::LargeValue }
                    }
                    GetOutcome::Done(done) => GetOutcome::Done(get_done(done)),
                    GetOutcome::Merged(done) => GetOutcome::Merged(merged_done(done)),
                    failed @ GetOutcome::Failed { .. } => failed,
                });
                Some(BatchGetDone { outcomes: outcomes.collect() })
            }
            _ => None,
        }))
    }
}

/// Whether the caller asked for the bytes of a large value, which only `Bucket::open` can read.
fn has_to_be_opened(value: &GetValue) -> bool {
    is_large(value) && value.left_out.is_none()
}

/// A listing that has not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct ListRequest {
    bucket: Bucket,
    prefix: Bytes,
    after: Option<Key>,
    limit: u32,
    partial: bool,
    delimiter: Bytes,
    quorum: bool,
    settings: Settings,
}

impl ListRequest {
    /// Begins after this key: the [`next`](ListDone::next) of the page before.
    pub fn after(mut self, key: Key) -> ListRequest {
        self.after = Some(key);
        self
    }

    /// Begins at the position that [`Pages`](crate::pages::Pages) gives: after a key, or with `None` at the first one.
    pub fn resume(mut self, after: Option<Key>) -> ListRequest {
        self.after = after;
        self
    }

    /// The maximum number of keys in the page, up to [`LIST_PAGE_ITEMS`](kvorum_protocol::limits::LIST_PAGE_ITEMS).
    pub fn limit(mut self, limit: u32) -> ListRequest {
        self.limit = limit;
        self
    }

    /// Groups keys that contain `delimiter` after the prefix into common [`prefixes`](ListDone::prefixes), as in S3.
    pub fn delimiter(mut self, delimiter: impl Into<Bytes>) -> ListRequest {
        self.delimiter = delimiter.into();
        self
    }

    /// Queries a quorum of owners, so that the listing reflects recent writes and deletes.
    pub fn quorum(mut self) -> ListRequest {
        self.quorum = true;
        self
    }

    /// Skips unreachable partitions instead of failing. The response lists them.
    pub fn partial(mut self) -> ListRequest {
        self.partial = true;
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    /// [`OperationError`]; [`Uncovered`](kvorum_protocol::RequestError::Uncovered) when the page would have gaps.
    pub async fn send(self) -> Result<Reply<ListDone>, OperationError> {
        self.settings
            .read(&self.bucket, Request::List(self.list()), only!(Response::List))
            .send()
            .await
    }

    /// Sends the request as a quorum listing that includes the metadata of each key's value, or with `history` of all its versions and
    /// delete markers.
    ///
    /// # Errors
    /// As for [`ListRequest::send`].
    pub async fn send_versions(self, history: bool) -> Result<Reply<VersionPage>, OperationError> {
        let request = Request::ListVersions(ListVersions { list: self.list(), history });
        self.settings.read(&self.bucket, request, only!(Response::VersionPage)).send().await
    }

    /// Sends the request as a quorum listing with [digests](crate::changes), without a delimiter. The limit may be up to
    /// [`DIGEST_PAGE_ITEMS`](kvorum_protocol::limits::DIGEST_PAGE_ITEMS).
    ///
    /// # Errors
    /// As for [`ListRequest::send`].
    pub async fn send_digests(self) -> Result<Reply<DigestPage>, OperationError> {
        self.settings
            .read(&self.bucket, Request::ListDigests(self.list()), only!(Response::Digests))
            .send()
            .await
    }

    fn list(&self) -> List {
        List {
            bucket: self.bucket.name.clone(),
            prefix: self.prefix.clone(),
            after: self.after.clone(),
            limit: self.limit,
            partial: self.partial,
            options: self.settings.options.clone(),
            delimiter: self.delimiter.clone(),
            quorum: self.quorum,
        }
    }
}

/// A [`Bucket::get_stored`] request that has not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct StoredRequest {
    bucket: Bucket,
    key: Bytes,
    any_size: bool,
    settings: Settings,
}

impl StoredRequest {
    /// As [`GetRequest::any_size`].
    pub fn any_size(mut self) -> StoredRequest {
        self.any_size = true;
        self
    }

    /// Sends the request. A missing key is not an error: see [`GetDone::complete`].
    ///
    /// # Errors
    /// [`OperationError`]; [`UnknownRequest`](kvorum_protocol::message::ArgumentKind::UnknownRequest) from a node of an older
    /// version.
    pub async fn send(self) -> Result<Reply<GetDone>, OperationError> {
        let (bucket, options) = (self.bucket.name.clone(), self.settings.options.clone());
        let get = Get::new(bucket, self.settings.key(&self.key)?, options);
        let accept = |response| match response {
            Response::Stored(done) => Some(get_done(done)),
            _ => None,
        };
        let ready = self.settings.read(&self.bucket, Request::GetStored(get), accept);
        Ready { call: Call { any_size: self.any_size, ..ready.call }, ..ready }.send().await
    }
}
