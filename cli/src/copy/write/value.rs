//! A sibling or version of a key, whether it comes from a file, a backup or a cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use futures_util::TryStreamExt;
use kvorum_client::{Client, Source};
use kvorum_protocol::codec::encode;
use kvorum_protocol::message::{GetValue, KeyVersion};
use kvorum_protocol::{
    About, BucketName, ContentHash, Dot, INCOMPLETE_TAG, Key, Manifest, MergeRule,
};
use tokio::sync::OnceCell;

use crate::copy::line::Held;
use crate::copy::write::fingerprint::{Fingerprint, Hasher};
use crate::copy::write::pieces::{self, Incoming, Pieces};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;

/// The most fingerprints to remember.
const FINGERPRINTS: usize = 100_000;

type Open = Box<dyn Fn(&Key, &GetValue) -> Pieces + Send + Sync>;

/// Reads the large values of one bucket of a cluster or a backup.
pub(crate) struct LargeValues {
    open: Open,
    /// The fingerprints that took a read of the whole value, by the hash of its manifest.
    fingerprints: Mutex<BTreeMap<[u8; 16], Fingerprint>>,
}

impl LargeValues {
    pub(crate) fn new(
        open: impl Fn(&Key, &GetValue) -> Pieces + Send + Sync + 'static,
    ) -> Arc<LargeValues> {
        Arc::new(LargeValues { open: Box::new(open), fingerprints: Mutex::default() })
    }

    pub(crate) fn of_cluster(client: Client, bucket: BucketName) -> Arc<LargeValues> {
        LargeValues::new(move |key, value| pieces::of_value(&client, (&bucket, key), value, ..))
    }

    /// A manifest does not suffice after an S3 multipart upload, whose parts have other sizes.
    fn known_fingerprint(&self, manifest: &Manifest) -> Option<Fingerprint> {
        Fingerprint::of_manifest(manifest)
            .or_else(|| lock(&self.fingerprints).get(&id_of(manifest)).copied())
    }

    /// Reads a value to its end. `None` if it is lost.
    async fn read(&self, key: &Key, value: &GetValue) -> Outcome<Option<Fingerprint>> {
        let mut pieces = (self.open)(key, value);
        let mut hasher = Hasher::default();
        loop {
            match pieces.try_next().await {
                Ok(Some(piece)) => hasher.add(&piece),
                Ok(None) => break,
                Err(failure) if failure.code() == ExitCode::Damaged => return Ok(None),
                Err(failure) => return Err(failure),
            }
        }
        let fingerprint = hasher.end();
        let mut known = lock(&self.fingerprints);
        if known.len() >= FINGERPRINTS {
            known.pop_first();
        }
        known.extend(value.large.as_ref().map(|manifest| (id_of(manifest), fingerprint)));
        Ok(Some(fingerprint))
    }
}

/// The tag describes the history in one cluster, so it is neither exported nor copied.
pub(crate) fn without_incomplete_tag(about: About) -> About {
    if about.tag(INCOMPLETE_TAG).is_some() { about.retagged(INCOMPLETE_TAG, &[]) } else { about }
}

fn id_of(manifest: &Manifest) -> [u8; 16] {
    ContentHash::of_piece(&encode(manifest)).0
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) struct Value {
    /// A plain value, a timestamped value or a CRDT state. Empty for a large value.
    pub(super) stored: Bytes,
    large: Option<Box<Large>>,
    /// Whether `stored` is a plain value, without the timestamp that the bucket may add.
    pub(super) is_plain: bool,
    pub(super) expires_at_ms: Option<u64>,
    pub(super) about: About,
    pub(super) is_null: bool,
    pub(super) is_marker: bool,
    /// It has the [`INCOMPLETE_TAG`], which `about` omits.
    pub(super) is_incomplete: bool,
    /// That tag's value: the write time of the last version that was copied beneath this one.
    pub(super) copied_ms: Option<u64>,
    /// Its name in the cluster that it was read from. A file has none.
    pub(super) dot: Option<Dot>,
}

/// Where the bytes of a large value are.
enum Large {
    /// They follow in an import's input, once, and in the order of the key's values.
    Streamed { fingerprint: Fingerprint, pieces: Mutex<Option<Incoming>> },
    Stored {
        values: Arc<LargeValues>,
        key: Key,
        value: GetValue,
        /// The result of reading it in full.
        read: OnceCell<Option<Fingerprint>>,
    },
}

impl Value {
    /// A line of an import. `pieces` has the bytes of a large value.
    pub(crate) fn of_line(held: Held, pieces: Option<Incoming>) -> Value {
        let Held { stored, large, expires_at_ms, plain, about } = held;
        let large = large.map(|fingerprint| {
            Box::new(Large::Streamed { fingerprint, pieces: Mutex::new(pieces) })
        });
        Value {
            stored,
            large,
            is_plain: plain,
            expires_at_ms,
            about,
            is_null: true,
            is_marker: false,
            is_incomplete: false,
            copied_ms: None,
            dot: None,
        }
    }

    /// A version that was read in its stored form.
    pub(super) fn of_version(
        key: &Key,
        version: &KeyVersion,
        rule: MergeRule,
        values: &Arc<LargeValues>,
    ) -> Value {
        let value = &version.value;
        let incomplete = value.about.tag(INCOMPLETE_TAG);
        let large = value.large.is_some().then(|| {
            let values = Arc::clone(values);
            let key = key.clone();
            let value = value.clone();
            Box::new(Large::Stored { values, key, value, read: OnceCell::new() })
        });
        Value {
            stored: value.value.clone(),
            large,
            is_plain: rule.is_plain(),
            expires_at_ms: value.expires_at_ms,
            about: without_incomplete_tag(value.about.clone()),
            is_null: version.is_null,
            is_marker: version.is_marker,
            is_incomplete: incomplete.is_some(),
            copied_ms: incomplete.and_then(|it| it.parse().ok()),
            dot: Some(value.dot),
        }
    }

    /// This CRDT or timestamped value with other contents.
    pub(super) fn with_stored(&self, stored: Bytes) -> Value {
        Value { stored, large: None, about: self.about.clone(), ..*self }
    }

    pub(super) fn is_large(&self) -> bool {
        self.large.is_some()
    }

    pub(super) fn size(&self) -> u64 {
        match self.large.as_deref() {
            None => self.stored.len() as u64,
            Some(Large::Streamed { fingerprint, .. }) => fingerprint.bytes,
            Some(Large::Stored { value, .. }) => value.size(),
        }
    }

    pub(super) fn is_live(&self, now_ms: u64) -> bool {
        self.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms)
    }

    /// `None` if it takes a read of the value, and the value is lost.
    pub(super) async fn fingerprint(&self) -> Outcome<Option<Fingerprint>> {
        if let Some(Large::Stored { values, value, .. }) = self.large.as_deref()
            && let Some(known) = value.large.as_ref().and_then(|it| values.known_fingerprint(it))
        {
            return Ok(Some(known));
        }
        self.fingerprint_by_reading().await
    }

    /// Reads a large value in full, the first time that it is asked.
    pub(super) async fn is_lost(&self) -> Outcome<bool> {
        Ok(self.is_large() && self.fingerprint_by_reading().await?.is_none())
    }

    /// Whether an earlier read has found it lost.
    pub(super) fn is_known_lost(&self) -> bool {
        matches!(self.large.as_deref(), Some(Large::Stored { read, .. }) if read.get() == Some(&None))
    }

    async fn fingerprint_by_reading(&self) -> Outcome<Option<Fingerprint>> {
        match self.large.as_deref() {
            None => Ok(Some(Fingerprint::of(&self.stored))),
            Some(Large::Streamed { fingerprint, .. }) => Ok(Some(*fingerprint)),
            Some(Large::Stored { values, key, value, read }) => {
                read.get_or_try_init(|| values.read(key, value)).await.copied()
            }
        }
    }

    /// Its bytes for a put. `None` if they were streamed, and have passed.
    pub(super) fn source(&self) -> Option<Source> {
        Some(match self.large.as_deref() {
            None => self.stored.clone().into(),
            Some(Large::Streamed { pieces, .. }) => Source::stream(lock(pieces).take()?),
            Some(Large::Stored { values, key, value, .. }) => {
                Source::stream(Incoming::new(value.size(), (values.open)(key, value)))
            }
        })
    }

    /// Lets streamed bytes pass unread, so that those of the next value can follow.
    pub(super) fn skip(&self) {
        if let Some(Large::Streamed { pieces, .. }) = self.large.as_deref() {
            lock(pieces).take();
        }
    }
}
