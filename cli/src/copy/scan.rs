//! Lists the keys of a bucket with their digests, and groups keys into batches.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_client::{Client, OperationError};
use kvorum_protocol::message::{Bucket, DigestPage, KeyDigest, KeyState, KeyVersion};
use kvorum_protocol::{BucketName, Key, Versioning};

use crate::connect::explain;
use crate::keys::in_flight::BYTES_IN_FLIGHT;
use crate::keys::read_ahead::ReadAhead;
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

pub(crate) const BATCH_KEYS: usize = 256;

/// A batch ends at this size, and counts as at least this size, so that at most eight are in flight.
const BATCH_BYTES: u64 = BYTES_IN_FLIGHT / 8;

/// The digest of a key that does not exist.
pub(crate) const ABSENT: u128 = 0;

/// A key that expires this soon, such as a lock's lease, is not worth stopping a mirror for.
const EXPIRES_SOON_MS: u64 = 10 * 60 * 1_000;

/// The pause before failed work is repeated.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The codes of the failures that [`retry`] waits out.
pub(crate) const OUTAGE_CODES: [ExitCode; 2] = [ExitCode::Unavailable, ExitCode::Unknown];

/// Repeats idempotent work while the cluster is unavailable, so that a brief outage does not end a run of hours.
pub(crate) async fn retry<T, F: Future<Output = Outcome<T>>>(
    patience: Duration,
    work: impl Fn() -> F,
) -> Outcome<T> {
    retry_after(&OUTAGE_CODES, patience, work).await
}

/// Repeats idempotent work while it fails with one of these codes.
pub(crate) async fn retry_after<T, F: Future<Output = Outcome<T>>>(
    codes: &[ExitCode],
    patience: Duration,
    work: impl Fn() -> F,
) -> Outcome<T> {
    let mut failed_at = None;
    loop {
        match work().await {
            Err(failure)
                if codes.contains(&failure.code())
                    && failed_at.get_or_insert_with(Instant::now).elapsed() < patience =>
            {
                tokio::time::sleep(RETRY_PAUSE).await
            }
            result => return result,
        }
    }
}

/// The keys of a bucket that begin with a prefix.
#[derive(Clone)]
pub(crate) struct KeyRange {
    pub(crate) client: Client,
    /// It may name a generation.
    pub(crate) bucket: BucketName,
    pub(crate) prefix: Bytes,
    /// How long to [`retry`].
    pub(crate) patience: Duration,
}

impl KeyRange {
    pub(crate) fn keys(&self) -> kvorum_client::Bucket {
        self.client.bucket_named(self.bucket.clone())
    }

    /// Reads keys completely: siblings, versions and CRDT states, but only the manifests of large values.
    pub(crate) async fn read(&self, keys: &[Key]) -> Vec<Outcome<KeyState>> {
        let states = self.keys().states(keys, true).await;
        keys.iter().zip(states).map(|(key, state)| self.explained(key, state)).collect()
    }

    /// Like [`KeyRange::read`], with retries.
    pub(crate) async fn read_one(&self, key: &Key) -> Outcome<KeyState> {
        retry(self.patience, || async {
            self.explained(key, self.keys().state(key.clone(), true).await)
        })
        .await
    }

    /// Confirms a listed key, whose deletion a replica may have missed. A corrupt record counts as a value.
    pub(crate) async fn exists(&self, key: &Key) -> Outcome<bool> {
        match self.read_one(key).await {
            Err(failure) if failure.code() == ExitCode::Damaged => Ok(true),
            state => Ok(state?.digest != ABSENT),
        }
    }

    fn explained(&self, key: &Key, state: Result<KeyState, OperationError>) -> Outcome<KeyState> {
        state.map_err(|error| {
            let doing = format!("read {} of bucket {}", key_text(key), self.bucket.plain());
            explain::read_for_copy(&doing, &error, &self.client.topology())
        })
    }

    /// Names one of a key's `count` versions or siblings, as in `revision 7 of report of bucket docs`.
    pub(crate) fn name_version(&self, key: &Key, version: &KeyVersion, count: usize) -> String {
        let bucket = self.bucket.plain();
        let key = format!("{} of bucket {bucket}", key_text(key));
        match count {
            _ if self.client.topology().is_consensus(&bucket) => {
                format!("revision {} of {key}", version.revision())
            }
            1 => key,
            _ => format!("sibling {} of {key}", version.value.dot),
        }
    }

    pub(crate) async fn is_empty(&self) -> Outcome<bool> {
        Ok(self.count_up_to(1).await? == 0)
    }

    /// Counts the keys, and stops at `limit`.
    pub(crate) async fn count_up_to(&self, limit: usize) -> Outcome<usize> {
        let mut scan = self.scan();
        let mut count = 0;
        while count < limit
            && let Some(key) = scan.peek().await?
        {
            if self.exists(&key).await? {
                count += 1;
            }
            scan.take(&key);
        }
        Ok(count)
    }

    /// Whether any key has more than delete markers, and does not expire soon. A corrupt record counts as a value.
    async fn has_lasting_value(&self) -> Outcome<bool> {
        let mut scan = self.scan();
        while let Some(key) = scan.peek().await? {
            let versions = match self.read_one(&key).await {
                Err(failure) if failure.code() == ExitCode::Damaged => return Ok(true),
                state => state?.versions,
            };
            if has_value(&versions) && !expires_soon(&versions, self.client.time_ms()) {
                return Ok(true);
            }
            scan.take(&key);
        }
        Ok(false)
    }

    /// Whether no bucket of this range's cluster is known to have a lasting value with the prefix. The gateways' own records are no data.
    pub(crate) async fn cluster_looks_empty(&self) -> bool {
        let topology = self.client.topology();
        for bucket in topology.buckets.keys().filter(|name| !name.is_s3_state()).cloned() {
            if (KeyRange { bucket, ..self.clone() }).has_lasting_value().await == Ok(true) {
                return false;
            }
        }
        true
    }

    pub(crate) fn scan(&self) -> Scan {
        let range = self.clone();
        let pages = ReadAhead::new(move |after| range.clone().page(after));
        Scan { pages, items: VecDeque::new() }
    }

    async fn page(self, after: Option<Key>) -> Outcome<DigestPage> {
        retry(self.patience, || async {
            let page = self.keys().digests(self.prefix.clone(), after.clone()).await;
            page.map_err(|error| self.unlisted(&error))
        })
        .await
    }

    /// The failure of a listing.
    pub(crate) fn unlisted(&self, error: &OperationError) -> Failure {
        let doing = format!("list keys of bucket {}", self.bucket.plain());
        explain::read(&doing, error, &self.client.topology())
    }
}

/// A quorum listing in key order, which fetches one page ahead.
pub(crate) struct Scan {
    pages: ReadAhead<DigestPage, Failure>,
    items: VecDeque<KeyDigest>,
}

impl Scan {
    /// The next key. After an error, another call resumes the listing.
    pub(crate) async fn peek(&mut self) -> Outcome<Option<Key>> {
        while self.items.is_empty()
            && let Some(page) = self.pages.next().await?
        {
            self.items = page.items.into();
        }
        Ok(self.items.front().map(|it| it.key.clone()))
    }

    /// Takes the rest of the current page, or else the next one.
    pub(crate) async fn next_page(&mut self) -> Outcome<Option<VecDeque<KeyDigest>>> {
        let has_more = self.peek().await?.is_some();
        Ok(has_more.then(|| std::mem::take(&mut self.items)))
    }

    /// Takes the next key if it is this one.
    pub(crate) fn take(&mut self, key: &Key) -> Option<KeyDigest> {
        if self.items.front()?.key != *key {
            return None;
        }
        self.items.pop_front()
    }
}

/// Whether a key has more than delete markers. While versioning is suspended, a delete destroys the value and leaves only its marker.
pub(crate) fn has_value(versions: &[KeyVersion]) -> bool {
    versions.iter().any(|version| !version.is_marker)
}

pub(crate) fn expires_soon(versions: &[KeyVersion], now_ms: u64) -> bool {
    let soon_ms = now_ms + EXPIRES_SOON_MS;
    versions.iter().all(|it| it.value.expires_at_ms.is_some_and(|at_ms| at_ms <= soon_ms))
}

/// Whether a key has a value that does not expire soon. Only such keys count in the guards against losses.
pub(crate) fn is_lasting(versions: &[KeyVersion], now_ms: u64) -> bool {
    has_value(versions) && !expires_soon(versions, now_ms)
}

/// Whether a key may have no [value](has_value), if its versions have this size. A listing cannot tell markers from empty values.
pub(crate) fn may_be_only_markers(bucket: &Bucket, value_bytes: u64) -> bool {
    value_bytes == 0 && bucket.settings.versioning() != Versioning::Off
}

/// The lower of two next keys, for merging two sorted lists.
pub(crate) fn lower(one: Option<Key>, other: Option<Key>) -> Option<Key> {
    one.into_iter().chain(other).min()
}

/// Keys that are read or written with one request.
pub(crate) struct Batch<T> {
    pub(crate) items: Vec<T>,
    bytes: u64,
}

impl<T> Batch<T> {
    pub(crate) fn new() -> Batch<T> {
        Batch { items: Vec::new(), bytes: 0 }
    }

    pub(crate) fn push(&mut self, item: T, value_bytes: u64) {
        self.items.push(item);
        self.bytes += value_bytes;
    }

    pub(crate) fn has_room(&self) -> bool {
        self.items.len() < BATCH_KEYS && self.bytes < BATCH_BYTES
    }

    /// Its share of the bytes in flight.
    pub(crate) fn weight(&self) -> u64 {
        self.bytes.max(BATCH_BYTES)
    }
}
