//! Writes keys to a bucket of a restore's or a mirror's target.
//!
//! Keys with one small, plain value are put in batches. All others take the steps of an import, or have their [`history`] copied.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use kvorum_client::PutError;
use kvorum_protocol::codec::encode;
use kvorum_protocol::message::{GetValue, KeyState, KeyVersion, KeyVersions, PutItem, PutOutcome};
use kvorum_protocol::{
    About, BucketSettings, ContentHash, Context, ErrorClass, Key, Replaces, Versioning,
};
use tokio::sync::Semaphore;

use crate::copy::line::Held;
use crate::copy::scan::{KeyRange, RETRY_PAUSE, retry};
use crate::copy::write::equal::Replacement;
use crate::copy::write::fingerprint::{Fingerprint, Hasher};
use crate::copy::write::history;
use crate::copy::write::missing::{Done, Existing, WritePolicy, add_missing, has_expired};
use crate::copy::write::pieces::{self, Incoming, Pieces};
use crate::keys::transfer::{failed, has_large, read_quorum};
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::units;

/// The largest value in a batch of puts, which must fit into one frame.
const BATCHED_VALUE_BYTES: usize = 32 * 1024;

/// How often a batch's puts are sent with the same operation ids. A put under a new id could become a sibling of a late attempt.
const BATCH_ATTEMPTS: usize = 4;

/// The keys that are written one by one at the same time.
const SINGLE_WRITES: usize = 256;

/// The most fingerprints to remember.
const FINGERPRINTS: usize = 100_000;

/// Opens a large value of the source.
pub(crate) type Open = Box<dyn Fn(&Key, &GetValue) -> Pieces + Send + Sync>;

pub(crate) struct Target {
    pub(crate) range: KeyRange,
    pub(crate) policy: WritePolicy,
    /// Whether the source's bucket has versioning. If not, the target keeps any history of its own.
    has_history: bool,
    /// Whether large versions that the target already has are read, to check their fragments.
    pub(crate) verifies_versions: bool,
    open: Open,
    single_writes: Semaphore,
    /// The fingerprints that took a read of the whole value, by the hash of its manifest.
    fingerprints: Mutex<BTreeMap<[u8; 16], Fingerprint>>,
}

impl Target {
    pub(crate) fn new(
        range: KeyRange,
        [source, settings]: [&BucketSettings; 2],
        (existing, deadline): (Existing, Duration),
        open: Open,
    ) -> Target {
        let read_quorum = read_quorum(&range.client, settings);
        let policy = WritePolicy {
            settings: settings.clone(),
            read_quorum,
            existing,
            bucket_ttl: false,
            compares_times: true,
            deadline,
        };
        let has_history = source.versioning() != Versioning::Off;
        Target {
            range,
            policy,
            has_history,
            verifies_versions: false,
            open,
            single_writes: Semaphore::new(SINGLE_WRITES),
            fingerprints: Mutex::default(),
        }
    }

    /// Writes keys, given their states in the target where these are known. A key without versions is deleted.
    pub(crate) async fn write(
        &self,
        keys: &[(KeyVersions, Option<KeyState>)],
    ) -> Vec<Outcome<Done>> {
        let (mut done, mut puts) = (vec![None; keys.len()], Vec::new());
        for (index, (wanted, found)) in keys.iter().enumerate() {
            let Some(found) = found else { continue };
            if !has_large(&wanted.versions) && self.is_equal(wanted, found).await == Ok(true) {
                done[index] = Some(Done::Unchanged);
            } else {
                puts.extend(self.batched(wanted, found).map(|put| (index, put)));
            }
        }
        for index in self.put_batch(puts).await {
            done[index] = Some(Done::Written);
        }
        join_all(keys.iter().zip(done).map(|((wanted, _), done)| async move {
            match done {
                Some(done) => Ok(done),
                None => Box::pin(retry(self.range.patience, || self.write_one(wanted))).await,
            }
        }))
        .await
    }

    fn batched(&self, wanted: &KeyVersions, found: &KeyState) -> Option<(PutItem, About)> {
        let [KeyVersion { value, is_null, is_marker: false, .. }] = &wanted.versions[..] else {
            return None;
        };
        let replaces = match self.copies_history(wanted) {
            true if found.versions.is_empty() => {
                Replaces::Version { is_null: *is_null, is_marker: false }
            }
            false
                if found.versions.is_empty()
                    || self.policy.existing == Existing::Replace
                        && self.policy.settings.versioning() == Versioning::Off =>
            {
                Replaces::Context { context: found.context.clone().unwrap_or(Context::EMPTY) }
            }
            _ => return None,
        };
        let is_small = value.large.is_none() && value.value.len() <= BATCHED_VALUE_BYTES;
        let item = PutItem {
            key: wanted.key.clone(),
            value: value.value.clone(),
            replaces,
            operation: self.range.client.new_operation(),
            expires_at_ms: value.expires_at_ms,
            ttl_ms: Some(0),
        };
        (is_small && self.policy.settings.rule.is_plain()).then(|| (item, value.about.clone()))
    }

    /// Returns the indexes of the puts that succeeded.
    async fn put_batch(&self, mut puts: Vec<(usize, (PutItem, About))>) -> Vec<usize> {
        let mut written = Vec::new();
        for attempt in 0..BATCH_ATTEMPTS {
            if puts.is_empty() {
                break;
            }
            let (items, about) = puts.iter().map(|(_, put)| put.clone()).unzip();
            let mut request = self.range.keys().put_batch(items).about(about).strict();
            if attempt > 0 {
                tokio::time::sleep(RETRY_PAUSE).await;
                request = request.retry();
            }
            let mut outcomes = match request.send().await {
                Err(error) if error.is_not_applied() => break,
                sent => sent.map_or(Vec::new(), |it| it.answer.outcomes).into_iter(),
            };
            puts.retain(|(index, _)| match outcomes.next() {
                Some(PutOutcome::Done(_)) => {
                    written.push(*index);
                    false
                }
                Some(PutOutcome::Failed { error }) => error.class() == ErrorClass::Unknown,
                None => true,
            });
        }
        written
    }

    /// A mirror may read a key's first versions before it learns that the bucket has versioning.
    pub(crate) fn copies_history(&self, wanted: &KeyVersions) -> bool {
        self.has_history || wanted.versions.iter().any(|it| !it.is_null || it.is_marker)
    }

    pub(crate) async fn write_one(&self, wanted: &KeyVersions) -> Outcome<Done> {
        let _permit = self.single_writes.acquire().await;
        if self.copies_history(wanted) {
            return history::write(self, wanted).await;
        }
        self.write_values(wanted, &self.policy).await
    }

    /// Writes the values of a key that has no history.
    pub(crate) async fn write_values(
        &self,
        wanted: &KeyVersions,
        policy: &WritePolicy,
    ) -> Outcome<Done> {
        let (bucket, key) = (&self.range.keys(), &wanted.key);
        let (mut held, mut incoming) = (Vec::new(), Vec::new());
        for KeyVersion { value, .. } in &wanted.versions {
            held.push(Held::of(
                value,
                self.fingerprint(value, || (self.open)(key, value)).await?,
                policy.settings.rule,
            ));
            incoming.push(self.incoming(key, value));
        }
        let done = match policy.existing == Existing::Replace || held.is_empty() {
            true => {
                let mut replacement = Replacement { bucket, key, policy, has_written: false };
                match replacement.make_equal(&held, &mut incoming).await {
                    // The target's older values must not outlive those that replaced them.
                    Err(PutError::Operation(error)) if has_expired(&error) => {
                        replacement.make_equal(&[], &mut []).await
                    }
                    done => done,
                }
            }
            false => add_missing(bucket, key, &held, &mut incoming, policy).await.map(Some),
        };
        match done {
            Ok(Some(done)) => Ok(done),
            Ok(None) => Err(Failure::new(
                ExitCode::Unknown,
                format!("cannot write {}: another client is writing the key", key_text(key)),
            )),
            Err(PutError::Operation(error)) if has_expired(&error) => Ok(Done::Unchanged),
            Err(error) => Err(self.failure(key, error)),
        }
    }

    pub(crate) fn failure(&self, key: &Key, error: PutError) -> Failure {
        let doing = format!("write {} of bucket {}", key_text(key), self.range.bucket.plain());
        let other = Failure::usage(format!("cannot {doing}: {error}"));
        match error {
            PutError::Operation(error) => failed(&doing, &error, &self.range.client),
            PutError::Source(error) => match error.downcast::<Failure>() {
                Ok(unread) => unread.prefix(&format!("cannot {doing}. ")),
                Err(_) => other,
            },
            PutError::TooLarge => other,
        }
    }

    /// The bytes of a value of the source, if it is large.
    pub(crate) fn incoming(&self, key: &Key, value: &GetValue) -> Option<Incoming> {
        value.large.is_some().then(|| Incoming::new(value.size(), (self.open)(key, value)))
    }

    /// Whether a version is large, and the source can no longer read it. This reads the whole value.
    pub(crate) async fn is_lost_in_source(&self, key: &Key, version: &KeyVersion) -> Outcome<bool> {
        Ok(version.value.large.is_some() && is_lost((self.open)(key, &version.value)).await?)
    }

    /// The fingerprint of a large value. It is read only if its manifest does not suffice, as after an S3 multipart upload.
    async fn fingerprint(
        &self,
        value: &GetValue,
        open: impl FnOnce() -> Pieces,
    ) -> Outcome<Option<Fingerprint>> {
        let Some(manifest) = &value.large else { return Ok(None) };
        let id = ContentHash::of_piece(&encode(manifest)).0;
        let known = || self.fingerprints.lock().expect("it is not poisoned");
        if let Some(fingerprint) =
            Fingerprint::of_manifest(manifest).or_else(|| known().get(&id).copied())
        {
            return Ok(Some(fingerprint));
        }
        let (mut pieces, mut hasher) = (open(), Hasher::default());
        while let Some(piece) = pieces.try_next().await? {
            hasher.add(&piece);
        }
        if known().len() >= FINGERPRINTS {
            known().pop_first();
        }
        Ok(Some(*known().entry(id).or_insert(hasher.end())))
    }

    /// Whether the target's version is a copy of the source's, apart from its tags.
    pub(crate) async fn is_copy(
        &self,
        key: &Key,
        wanted: &KeyVersion,
        found: &KeyVersion,
    ) -> Outcome<bool> {
        let summary = |it: &KeyVersion| {
            (
                it.is_null,
                it.is_marker,
                it.value.size(),
                it.value.expires_at_ms,
                it.value.about.description.as_ref().and_then(|it| it.content_type.clone()),
            )
        };
        let (ours, theirs) = (&wanted.value, &found.value);
        let has_time = ours.about.written_ms.is_some() && self.policy.settings.rule.is_plain();
        if summary(wanted) != summary(found)
            || has_time && ours.about.written_ms != theirs.about.written_ms
        {
            return Ok(false);
        }
        if ours.large.is_none() && theirs.large.is_none() {
            return Ok(ours.value == theirs.value);
        }
        let source = match self.fingerprint(ours, || (self.open)(key, ours)).await {
            // The bytes are lost, so their size and write time must identify the copy.
            Err(failure) if failure.code() == ExitCode::Damaged => return Ok(has_time),
            source => source?,
        };
        let target = match self.fingerprint(theirs, || self.pieces(key, theirs)).await {
            Err(failure) if failure.code() == ExitCode::Damaged => return Ok(false),
            target => target?,
        };
        Ok(source.unwrap_or_else(|| Fingerprint::of(&ours.value))
            == target.unwrap_or_else(|| Fingerprint::of(&theirs.value)))
    }

    /// The bytes of a value of the target.
    pub(crate) fn pieces(&self, key: &Key, value: &GetValue) -> Pieces {
        pieces::of_value(&self.range.client, (&self.range.bucket, key), value, ..)
    }

    /// Whether the target has exactly the wanted versions. Siblings may be in any order. It does not check that fragments are intact.
    pub(crate) async fn is_equal(&self, wanted: &KeyVersions, found: &KeyState) -> Outcome<bool> {
        let mut left = Vec::from_iter(&found.versions);
        let candidates = if self.copies_history(wanted) { 1 } else { usize::MAX };
        'wanted: for version in &wanted.versions {
            for index in 0..left.len().min(candidates) {
                if version.value.about.tags() == left[index].value.about.tags()
                    && self.is_copy(&wanted.key, version, left[index]).await?
                {
                    left.remove(index);
                    continue 'wanted;
                }
            }
            return Ok(false);
        }
        Ok(left.is_empty())
    }
}

/// Reads a value to its end. A manifest outlives the loss of its fragments, so only that shows whether the value is lost.
pub(crate) async fn is_lost(pieces: Pieces) -> Outcome<bool> {
    match pieces.try_for_each(|_| async { Ok(()) }).await {
        Err(failure) if failure.code() == ExitCode::Damaged => Ok(true),
        read => read.map(|()| false),
    }
}

/// Drops what has expired. As in a cluster, an expired current version becomes a delete marker, so that no older value takes its place.
pub(crate) fn drop_expired(versions: &mut Vec<KeyVersion>) {
    let is_live =
        |it: &KeyVersion| it.value.expires_at_ms.is_none_or(|at_ms| at_ms > units::now_ms());
    let has_history = versions.iter().any(|it| !it.is_null) && versions.iter().any(is_live);
    if let Some(newest) = versions.first_mut().filter(|it| has_history && !is_live(it)) {
        let about = About { written_ms: newest.value.expires_at_ms, description: None };
        (newest.value, newest.is_marker) =
            (GetValue { about, ..GetValue::new(newest.value.dot, Default::default()) }, true);
    }
    versions.retain(is_live);
}
