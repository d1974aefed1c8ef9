//! Requests on the keys of a bucket. Counters, sets, registers and maps have their own: [`crate::merged`].
//!
//! Each request is a builder: what is not set is the bucket's default. Nothing is sent before `send`.
//!
//! Every read returns a context, and for a key that was never written [`Context::EMPTY`]. A write with the context of a read replaces
//! exactly what that read returned. So two clients that both create a key make siblings, and neither overwrites the other. A put returns a
//! context, too; after concurrent writes it is empty, and the next put with it overwrites nothing.

use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::message::{
    BatchGet, BatchGetDone, BatchPut, BatchPutDone, Delete, Get, GetDone, GetOutcome, GetValue,
    List, ListDone, MergedDone, Put, PutDone, PutItem, PutOutcome, Request, RequestError,
    RequestOptions, Response, Why, WhyDone,
};
use kvorum_protocol::{About, BucketName, Context, Key, OperationId, Replaces};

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

    /// Stores a value of any size. By default it replaces what the coordinator holds.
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

    /// Reads a key with all its siblings. One above 1 MiB is an error, [`RequestError::LargeValue`], unless
    /// [`any_size`](GetRequest::any_size) is asked for.
    pub fn get(&self, key: impl Into<Bytes>) -> GetRequest {
        let settings = Settings::new(&self.client);
        let (any_size, about_only) = (false, false);
        GetRequest { bucket: self.clone(), key: key.into(), any_size, about_only, settings }
    }

    /// Reads what is known about the values of a key, whatever their size, without their bytes. [`GetValue::size`] tells how long they are, and
    /// [`GetValue::about`] the rest. Values that merge themselves are read by [`Bucket::read`].
    ///
    /// [`GetValue::size`]: kvorum_protocol::message::GetValue::size
    /// [`GetValue::about`]: kvorum_protocol::message::GetValue::about
    pub fn stat(&self, key: impl Into<Bytes>) -> GetRequest {
        GetRequest { any_size: true, about_only: true, ..self.get(key) }
    }

    /// Deletes the value of a key: by default whatever the coordinator holds.
    pub fn delete(&self, key: impl Into<Bytes>) -> DeleteRequest {
        DeleteRequest {
            bucket: self.clone(),
            key: key.into(),
            replaces: Replaces::Latest,
            settings: Settings::new(&self.client),
        }
    }

    /// Stores several values. Each succeeds or fails by itself; a retry follows only when the whole batch failed. At most
    /// [`BATCH_ITEMS`](kvorum_protocol::limits::BATCH_ITEMS).
    pub fn put_batch(&self, items: Vec<PutItem>) -> BatchPutRequest {
        BatchPutRequest { bucket: self.clone(), items, settings: Settings::new(&self.client) }
    }

    /// Reads several keys. Each succeeds or fails by itself, one above 1 MiB with [`RequestError::LargeValue`]. At most [`BATCH_ITEMS`](kvorum_protocol::limits::BATCH_ITEMS).
    pub fn get_batch(&self, keys: Vec<Key>) -> BatchGetRequest {
        let settings = Settings::new(&self.client);
        BatchGetRequest { bucket: self.clone(), keys, about_only: false, settings }
    }

    /// As [`Bucket::stat`], of several keys. Each succeeds or fails by itself. Of values that merge themselves it is all that a read tells.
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
    /// Of a counter, set, register or map that is what [`Operation::Join`] takes, and of a `lossy-lww` bucket what
    /// [`Operation::Restore`] takes. Of all other buckets it is what [`Bucket::get`] returns.
    ///
    /// [`Operation::Join`]: kvorum_protocol::mergeable::Operation::Join
    /// [`Operation::Restore`]: kvorum_protocol::mergeable::Operation::Restore
    pub fn get_stored(&self, key: impl Into<Bytes>) -> StoredRequest {
        let settings = Settings::new(&self.client);
        StoredRequest { bucket: self.clone(), key: key.into(), any_size: false, settings }
    }

    /// Collects what each owner and fallback of a key knows about it;
    /// [`explain`](kvorum_protocol::explain::explain) draws the conclusion. Needs the right to read the bucket.
    ///
    /// # Errors
    /// [`OperationError`] when no node answers. The answer names the nodes that are down.
    pub async fn why(&self, key: impl Into<Bytes>) -> Result<Reply<WhyDone>, OperationError> {
        let settings = Settings::new(&self.client);
        let (bucket, options) = (self.name.clone(), settings.options.clone());
        let why = Why { bucket, key: settings.key(&key.into())?, options };
        settings.read(self, Request::Why(why), only!(Response::Why)).send().await
    }

    /// Lists the keys that hold siblings, in order, after the key `after`, at most `limit` of them. Expired siblings do not count, and
    /// buckets of counters, sets, registers and maps have none. With `partial` the answer may lack partitions, which it names.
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
            options: RequestOptions::new(Client::draw_operation()),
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

    /// A complete read. `accept` takes the kind of answer that belongs to it.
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

    /// The same for a write.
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

/// Gives a request those of the shared options that it has.
macro_rules! settings {
    ($($request:ident: $($setting:ident)+;)+) => {
        $(impl $request { $(settings!(@$setting);)+ })+
    };
    (@strict) => {
        /// Counts owners only, no fallbacks. A read then repairs before it answers.
        pub fn strict(mut self) -> Self {
            self.settings.options.strict = true;
            self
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
        /// How many nodes must answer for each key.
        pub fn r(mut self, r: u8) -> Self {
            self.settings.options.r = Some(r);
            self
        }
    };
    (@w) => {
        /// How many nodes must hold each write durably.
        pub fn w(mut self, w: u8) -> Self {
            self.settings.options.w = Some(w);
            self
        }
    };
    (@operation) => {
        /// The operation's id; by default a random one.
        pub fn operation(mut self, operation: OperationId) -> Self {
            self.settings.options.operation = operation;
            self
        }
    };
    (@retry) => {
        /// The same operation was sent before, perhaps by another process: the coordinator first checks whether it was applied.
        pub fn retry(mut self) -> Self {
            self.settings.options.retry = true;
            self
        }
    };
    (@context) => {
        /// Replaces exactly what was read together with this context; with the empty one, nothing.
        pub fn context(mut self, context: Context) -> Self {
            self.replaces = Replaces::Context { context };
            self
        }
    };
    (@sibling) => {
        /// Replaces nothing: the value becomes a sibling of what is there.
        pub fn sibling(mut self) -> Self {
            self.replaces = Replaces::Nothing;
            self
        }
    };
    (@expiry) => {
        /// From this moment on, in wall-clock milliseconds since 1970, the value reads as deleted.
        pub fn expires_at_ms(mut self, at_ms: u64) -> Self {
            self.expires_at_ms = Some(at_ms);
            self
        }

        /// The value reads as deleted this long after the write, by the clock of the coordinator. Zero stands for never, whatever the
        /// bucket's default is.
        pub fn ttl(mut self, ttl: Duration) -> Self {
            // Less than a millisecond must not become zero, which is never.
            let ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            self.ttl_ms = Some(if ttl.is_zero() { 0 } else { ms.max(1) });
            self
        }
    };
    (@about) => {
        /// What is said about the value: its type, tags, and of a copy when it was written. Reads tell it:
        /// [`GetValue::about`](kvorum_protocol::message::GetValue::about).
        pub fn about(mut self, about: About) -> Self {
            self.about = about;
            self
        }
    };
}
pub(crate) use settings;

settings! {
    PutRequest: context sibling expiry about w strict deadline operation retry;
    GetRequest: r strict deadline;
    DeleteRequest: context w strict deadline operation retry;
    BatchPutRequest: w strict deadline retry;
    BatchGetRequest: r strict deadline;
    ListRequest: strict deadline;
    StoredRequest: r strict deadline;
}

/// On the wire a write that replaces nothing has no context, not the empty one.
pub(crate) fn exactly(replaces: Replaces<Context>) -> Replaces<Context> {
    match replaces {
        Replaces::Context { context } if context.is_empty() => Replaces::Nothing,
        replaces => replaces,
    }
}

/// On the wire an empty context is left out. Programs get one always.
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
    /// Sends it.
    ///
    /// # Errors
    /// [`OperationError`]; [`is_not_applied`](OperationError::is_not_applied) says whether it is certain that nothing was
    /// applied.
    pub async fn send(self) -> Result<Reply<PutDone>, OperationError> {
        match self.is_large() {
            true => self.send_large(None).await,
            false => self.ready()?.send().await,
        }
    }

    /// Whether it takes more than one request.
    pub(crate) fn is_large(&self) -> bool {
        self.value.len() > self.bucket.client.shared.cut.inline_bytes
    }

    pub(crate) fn ready(self) -> Result<Ready<PutDone>, OperationError> {
        let put = Put {
            bucket: self.bucket.name.clone(),
            key: self.settings.key(&self.key)?,
            value: self.value,
            replaces: exactly(self.replaces),
            options: self.settings.options.clone(),
            expires_at_ms: self.expires_at_ms,
            ttl_ms: self.ttl_ms,
            about: self.about,
        };
        Ok(self.settings.write(&self.bucket, Request::Put(put), accept_put))
    }
}

/// Accepts the answer to a write.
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
    /// Finds large values, too. Such a one has [`large`](kvorum_protocol::message::GetValue::large) and an empty `value`:
    /// [`Bucket::open`] reads it.
    pub fn any_size(mut self) -> GetRequest {
        self.any_size = true;
        self
    }

    /// Sends it. No value is a success: see [`GetDone::is_found`] and [`GetDone::complete`].
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn send(self) -> Result<Reply<GetDone>, OperationError> {
        self.ready()?.send().await
    }

    pub(crate) fn ready(self) -> Result<Ready<GetDone>, OperationError> {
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
    /// Sends it.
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
            replaces: exactly(self.replaces),
            options: self.settings.options.clone(),
        };
        Ok(self.settings.write(&self.bucket, Request::Delete(delete), accept_put))
    }
}

/// Several puts that have not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct BatchPutRequest {
    bucket: Bucket,
    items: Vec<PutItem>,
    settings: Settings,
}

impl BatchPutRequest {
    /// Sends them.
    ///
    /// # Errors
    /// [`OperationError`] when the whole batch failed. Each of its puts may then have been applied, unless the error says that none was.
    pub async fn send(self) -> Result<Reply<BatchPutDone>, OperationError> {
        self.ready()?.send().await
    }

    pub(crate) fn ready(self) -> Result<Ready<BatchPutDone>, OperationError> {
        let (bucket, options) = (self.bucket.name.clone(), self.settings.options.clone());
        let items = self.items.into_iter();
        let items = items.map(|item| PutItem { replaces: exactly(item.replaces), ..item });
        let batch = Request::BatchPut(BatchPut::new(bucket, items.collect(), options));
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
    /// Sends them.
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

/// Whether a value is large, and its bytes were wanted.
fn has_to_be_opened(value: &GetValue) -> bool {
    is_large(value) && value.left_out.is_none()
}

/// A page of keys that has not been asked for.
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

    /// The most keys in the page, up to [`LIST_PAGE_ITEMS`](kvorum_protocol::limits::LIST_PAGE_ITEMS).
    pub fn limit(mut self, limit: u32) -> ListRequest {
        self.limit = limit;
        self
    }

    /// Rolls keys up that have this behind the prefix: what they begin with, up to there, is among the [`prefixes`](ListDone::prefixes) once.
    pub fn delimiter(mut self, delimiter: impl Into<Bytes>) -> ListRequest {
        self.delimiter = delimiter.into();
        self
    }

    /// Asks a quorum of owners, and so shows what was just written, and not what was just deleted.
    pub fn quorum(mut self) -> ListRequest {
        self.quorum = true;
        self
    }

    /// The answer may lack partitions that cannot be read, and names them.
    pub fn partial(mut self) -> ListRequest {
        self.partial = true;
        self
    }

    /// Sends it.
    ///
    /// # Errors
    /// [`OperationError`]; [`Uncovered`](kvorum_protocol::RequestError::Uncovered) when the page would have gaps.
    pub async fn send(self) -> Result<Reply<ListDone>, OperationError> {
        let list = List {
            bucket: self.bucket.name.clone(),
            prefix: self.prefix,
            after: self.after,
            limit: self.limit,
            partial: self.partial,
            options: self.settings.options.clone(),
            delimiter: self.delimiter,
            quorum: self.quorum,
        };
        self.settings.read(&self.bucket, Request::List(list), only!(Response::List)).send().await
    }
}

/// A read of what is stored that has not been sent.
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

    /// Sends it. No value is a success: see [`GetDone::complete`].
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
