//! Watches the keys of a prefix.
//!
//! A watch first delivers every existing key, and then each key's latest state at least once, deletes included. It may skip intermediate
//! values and has no order across keys, but never goes back to a replaced value. It continues through node failures and layout changes.
//!
//! ```no_run
//! # async fn example(client: kvorum_client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! let mut watch = client.bucket("default")?.watch("cart/");
//! loop {
//!     let event = watch.next().await?;
//!     println!("{} has {} values", event.key, event.values.len());
//! }
//! # }
//! ```

mod expiries;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kvorum_protocol::limits::DIGEST_PAGE_ITEMS;
use kvorum_protocol::mergeable::Joined;
use kvorum_protocol::message::{DigestPage, GetValue, KeyState, KeyVersion};
use kvorum_protocol::watch::{Delivered, PartialScan};
use kvorum_protocol::{Context, Key, RequestError};
use kvorum_ring::KeyHash;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::expiries::Expiries;
use crate::changes::{Changes, SilentOwners};
use crate::{Bucket, OperationError, limits};

/// The new state of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// The key.
    pub key: Key,
    /// Its values; several are siblings. Read a large one with [`Bucket::open`].
    pub values: Vec<GetValue>,
    /// Its value, if it is a CRDT.
    pub merged: Option<Joined>,
    /// The context for a write that replaces these values.
    pub context: Context,
}

impl Event {
    /// Whether the key was deleted or has expired.
    pub fn is_deleted(&self) -> bool {
        self.values.is_empty() && self.merged.is_none()
    }
}

type Read = (Key, Result<KeyState, OperationError>);

/// A running watch. It keeps each key of its prefix in memory, with a digest. Dropping it ends it.
#[derive(Debug)]
pub struct Watch {
    bucket: Bucket,
    prefix: Bytes,
    changes: Changes,
    delivered: Delivered,
    partial: PartialScan,
    expiries: Expiries,
    page: JoinSet<Result<DigestPage, OperationError>>,
    reads: JoinSet<Vec<Read>>,
    /// The number of keys in `reads`.
    keys_in_reads: usize,
    /// The reads of keys whose last read has failed.
    retries: JoinSet<Vec<Read>>,
    read: VecDeque<Read>,
    /// The latest error, until the read of its key succeeds, or with `None` the scan.
    error: Option<(Option<Key>, OperationError)>,
}

impl Bucket {
    /// Starts to [watch](crate::watch) the keys that begin with `prefix`.
    pub fn watch(&self, prefix: impl Into<Bytes>) -> Watch {
        self.resume_watch(prefix, BTreeMap::new())
    }

    /// Like [`Bucket::watch`], but skips the keys that are unchanged since [`Watch::state`] returned `state`, however long ago.
    pub fn resume_watch(&self, prefix: impl Into<Bytes>, mut state: BTreeMap<Key, u128>) -> Watch {
        let prefix = prefix.into();
        state.retain(|key, _| key.as_bytes().starts_with(&prefix));
        let (expiries, page, reads, read) = Default::default();
        let (changes, delivered) =
            (self.changes(prefix.clone()), Delivered { digests: state, after: None });
        Watch {
            bucket: self.clone(),
            prefix,
            changes,
            delivered,
            partial: PartialScan::default(),
            expiries,
            page,
            reads,
            keys_in_reads: 0,
            retries: JoinSet::new(),
            read,
            error: None,
        }
    }
}

impl Watch {
    /// Waits for the next event. No event is lost if the future is dropped.
    ///
    /// # Errors
    /// Only [permanent](OperationError::is_permanent) ones. Other requests are retried: see [`Watch::error`].
    pub async fn next(&mut self) -> Result<Event, OperationError> {
        loop {
            if let Some(event) = self.step().await? {
                return Ok(event);
            }
        }
    }

    /// Like [`Watch::next`], but returns `None` once all changes from before the start of the watch have been delivered.
    ///
    /// # Errors
    /// As for [`Watch::next`].
    pub async fn catch_up(&mut self) -> Result<Option<Event>, OperationError> {
        while !self.read.is_empty() || self.changes.queue().complete_ms() == 0 {
            if let Some(event) = self.step().await? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// The digests of the events returned so far. Save them only after handling those events.
    pub fn state(&self) -> &BTreeMap<Key, u128> {
        &self.delivered.digests
    }

    /// The error that delays the watch at present, if any.
    pub fn error(&self) -> Option<OperationError> {
        self.changes.error().or_else(|| Some(self.error.clone()?.1))
    }

    /// The key whose read has caused [`Watch::error`], if it concerns only one.
    pub fn failing_key(&self) -> Option<&Key> {
        let (key, _) = self.error.as_ref().filter(|_| self.changes.error().is_none())?;
        key.as_ref()
    }

    /// The nodes whose silence delays the changes of some keys at present, if there are any.
    pub fn silent_owners(&self) -> Option<SilentOwners> {
        self.changes.silent_owners()
    }

    /// Handles the read of one key, or else waits for an answer.
    async fn step(&mut self) -> Result<Option<Event>, OperationError> {
        if let Some((key, state)) = self.read.pop_front() {
            self.changes.queue().finish(&key, state.is_ok());
            let changed = self.unless_permanent(Some(&key), state)?.filter(|state| {
                let digest = self.expiries.note(&key, state, self.bucket.client.time_ms());
                // Release 2c35ca4 saved the digest as it was read, perhaps before a sibling expired.
                let saved = self.delivered.digests.get(&key);
                let is_delivered = saved == Some(&state.digest) && !state.hides_expiry;
                self.delivered.note(&key, digest) && !is_delivered
            });
            return Ok(changed.map(|KeyState { versions, merged, context, .. }| {
                let values = versions.into_iter().map(|it| it.value).collect();
                Event { key, values, merged, context: context.unwrap_or(Context::EMPTY) }
            }));
        }
        self.begin_requests();
        tokio::select! {
            Some(Ok(read)) = self.reads.join_next() => {
                self.keys_in_reads -= read.len();
                self.read.extend(read);
            }
            Some(Ok(read)) = self.retries.join_next() => self.read.extend(read),
            Some(Ok(mut page)) = self.page.join_next() => {
                if let Ok(page) = &mut page {
                    self.expiries.mix_into(page);
                }
                match self.partial.is_running() {
                    true => self.handle_partial_page(page),
                    false => self.handle_page(page)?,
                }
            }
            () = self.changes.polled() => {}
        }
        self.changes.error().filter(|error| self.changes.is_ended_by(error)).map_or(Ok(None), Err)
    }

    fn handle_page(
        &mut self,
        page: Result<DigestPage, OperationError>,
    ) -> Result<(), OperationError> {
        let refusal = page.as_ref().err().and_then(OperationError::refusal);
        if matches!(refusal, Some(RequestError::Uncovered { .. })) {
            self.partial.begin(&self.changes.queue());
        }
        if let Some(page) = self.unless_permanent(None, page)? {
            self.delivered.compare(page, &mut self.changes.queue());
        }
        Ok(())
    }

    /// The scan's error stays meanwhile, and its next page finds a permanent one.
    fn handle_partial_page(&mut self, page: Result<DigestPage, OperationError>) {
        let partitions = self.bucket.client.topology().layout.partitions();
        let bucket = self.bucket.name().plain();
        let partition_of =
            |key: &Key| partitions.partition_of(KeyHash::of(bucket.as_bytes(), key.as_bytes()));
        let mut queue = self.changes.queue();
        match page {
            Ok(page) => self.partial.compare(page, &self.delivered, &mut queue, partition_of),
            Err(_) => self.partial.end(&queue),
        }
    }

    fn unless_permanent<T>(
        &mut self,
        key: Option<&Key>,
        result: Result<T, OperationError>,
    ) -> Result<Option<T>, OperationError> {
        let other = self.error.take().filter(|(of, _)| of.as_ref() != key);
        self.error = result.as_ref().err().map(|error| (key.cloned(), error.clone())).or(other);
        match result {
            Err(error) if self.changes.is_ended_by(&error) => Err(error),
            result => Ok(result.ok()),
        }
    }

    fn begin_requests(&mut self) {
        let now_ms = self.bucket.client.time_ms();
        while let Some(key) = self.expiries.take_due(now_ms) {
            self.changes.queue().read_again(&key);
        }
        if self.page.is_empty()
            && self.changes.has_positions()
            && Delivered::wants_page(&mut self.changes.queue())
        {
            let list = self.bucket.list(self.prefix.clone()).limit(DIGEST_PAGE_ITEMS as u32);
            let list = match self.partial.is_running() {
                true => list.resume(self.partial.after().cloned()).partial(),
                false => list.resume(self.delivered.after.clone()),
            };
            self.page.spawn(async move {
                let page = list.send_digests().await.map(|reply| reply.answer);
                if page.is_err() {
                    sleep(limits::POLL_INTERVAL).await;
                }
                page
            });
        }
        self.begin_reads();
    }

    fn begin_reads(&mut self) {
        let mut queue = self.changes.queue();
        // Keys are counted instead of batches, because a small batch of unavailable keys takes its whole deadline.
        while self.keys_in_reads <= (limits::WATCH_BATCHES - 1) * limits::WATCH_BATCH_KEYS {
            let keys = queue.take_new(limits::WATCH_BATCH_KEYS);
            if keys.is_empty() {
                break;
            }
            self.keys_in_reads += keys.len();
            self.reads.spawn(read(self.bucket.clone(), keys));
        }
        while self.retries.len() < limits::WATCH_BATCHES {
            let keys = queue.take_failed(limits::WATCH_BATCH_KEYS);
            if keys.is_empty() {
                break;
            }
            self.retries.spawn(read(self.bucket.clone(), keys));
        }
    }
}

async fn read(bucket: Bucket, keys: Vec<Key>) -> Vec<Read> {
    let (mut states, shared) = (bucket.states(&keys, false).await, &bucket.client.shared);
    for (key, state) in keys.iter().zip(&mut states) {
        // With versioning, a small value may be stored like a large one.
        if let Ok([KeyVersion { value, .. }]) = state.as_mut().map(|it| &mut it.versions[..])
            && value.large.is_some()
            && value.size() <= shared.cut.inline_bytes as u64
            && let Err(error) = bucket.fetch_bytes(key.to_bytes(), value, shared.deadline).await
        {
            *state = Err(error);
        }
    }
    if states.iter().any(Result::is_err) {
        sleep(limits::POLL_INTERVAL).await;
    }
    keys.into_iter().zip(states).collect()
}
