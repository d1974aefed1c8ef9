//! A bucket that is written to, and the keys of a restore or a mirror on their way into it.
//!
//! Keys with one small, plain value are put in batches. All others are written one by one.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_protocol::message::{GetValue, KeyState, KeyVersion, KeyVersions, PutItem, PutOutcome};
use kvorum_protocol::{
    About, BucketSettings, Context, Dot, ErrorClass, Key, MergeRule, OperationId, Replaces,
    Versioning,
};
use kvorum_ring::KeyHash;
use tokio::sync::Semaphore;

use crate::copy::scan::{KeyRange, OUTAGE_CODES, RETRY_PAUSE, retry};
use crate::copy::write::compare::{Comparison, Difference};
use crate::copy::write::protected::covers;
use crate::copy::write::value::{LargeValues, Value, without_incomplete_tag};
use crate::copy::write::{Done, Doubts, Existing, KeyWrite, WritePolicy};
use crate::keys::transfer::{has_large, read_quorum};
use crate::terminal::encoding::key_text;
use crate::terminal::failure::{Failure, Outcome};

/// The largest value in a batch of puts, which must fit into one frame.
const BATCHED_VALUE_BYTES: usize = 32 * 1024;

/// How often a batch's puts are sent with the same operation ids. A put under a new id could become a sibling of a late attempt.
const BATCH_ATTEMPTS: usize = 4;

/// The keys that are written one by one at the same time.
const SINGLE_WRITES: usize = 256;

pub(crate) struct Target {
    pub(crate) range: KeyRange,
    pub(super) policy: WritePolicy,
    /// The read quorum that overlaps every acknowledged write.
    pub(super) read_quorum: u8,
    /// The cluster is known to be able to add a version beneath the newest one.
    pub(super) can_insert: AtomicBool,
    large_values: Arc<LargeValues>,
}

impl Target {
    pub(crate) fn new(range: KeyRange, policy: WritePolicy) -> Target {
        let read_quorum = read_quorum(&range.client, &policy.settings);
        let large_values = LargeValues::of_cluster(range.client.clone(), range.bucket.clone());
        Target { range, policy, read_quorum, can_insert: AtomicBool::new(false), large_values }
    }

    /// Makes `keep` leave a key alone whose newest version is a delete marker.
    pub(crate) fn keep_delete_markers(&mut self) {
        self.policy.undeletes = false;
    }

    pub(crate) fn settings(&self) -> &BucketSettings {
        &self.policy.settings
    }

    /// Whether a version must be added by a conditional put, so that it does not replace another client's write.
    ///
    /// Only an ordinary put can have a condition. It makes the null version unless versioning is enabled. A version of the other kind needs
    /// an unconditional put, which is undone if it hides such a write. So does one without a retention, which would get the default one.
    pub(super) fn needs_condition(&self, is_null: bool, is_marker: bool, about: &About) -> bool {
        let has_default =
            self.policy.settings.lock.is_some_and(|it| it.default_retention.is_some());
        if has_default && about.lock().retention.is_none() {
            return false;
        }
        let puts_null = self.policy.settings.versioning() != Versioning::Enabled;
        self.policy.existing != Existing::Replace && !is_marker && is_null == puts_null
    }

    /// Whether writes must reach the owners. `replace` repeats a write that its next read does not find, as it would one on a fallback.
    /// A larger W than that read's quorum is left to the fallbacks too, so that writes are as available as reads.
    pub(super) fn writes_strictly(&self) -> bool {
        self.policy.existing == Existing::Replace
            && self.policy.settings.w.is_none_or(|w| w <= self.read_quorum)
    }

    /// The versions that a read has found in this bucket.
    pub(super) fn found(&self, key: &Key, versions: &[KeyVersion]) -> Vec<Value> {
        let rule = self.policy.settings.rule;
        versions.iter().map(|it| Value::of_version(key, it, rule, &self.large_values)).collect()
    }
}

/// A key as its source has it. Without versions, it is to be deleted.
pub(crate) struct Wanted {
    pub(crate) entry: KeyVersions,
    /// Its state in the target, if that is known.
    pub(crate) found: Option<KeyState>,
    pub(crate) doubts: Doubts,
}

#[derive(Clone)]
pub(crate) struct Written {
    pub(crate) done: Done,
    /// The versions that the target lacks, and the source has lost.
    pub(crate) lost: Vec<Dot>,
    /// The target has lost a sibling or an old version that the source has, and only `--existing replace` could put it back.
    pub(crate) keeps_lost_version: bool,
    /// An interrupted copy has left a gap in the key's history, which could not be filled without changing other versions.
    pub(crate) keeps_gap: bool,
    /// Object Lock keeps a version in the target from being removed or changed.
    pub(crate) keeps_protected: bool,
}

/// Copies keys from a bucket of a backup or of another cluster.
pub(crate) struct Copier {
    pub(crate) target: Target,
    source: Arc<LargeValues>,
    /// Whether the source's bucket has versioning. If not, the target keeps any history of its own.
    has_history: bool,
    single_writes: Semaphore,
    /// A failure that has outlasted the retries of one key. The waiting keys get it too, because each would take as long again.
    outage: OnceLock<Failure>,
}

impl Copier {
    pub(crate) fn new(
        range: KeyRange,
        [theirs, ours]: [&BucketSettings; 2],
        (existing, deadline): (Existing, Duration),
        source: Arc<LargeValues>,
    ) -> Copier {
        let policy = WritePolicy {
            settings: ours.clone(),
            existing,
            bucket_ttl: false,
            compares_times: true,
            adds_again: true,
            undeletes: true,
            deadline,
        };
        Copier {
            target: Target::new(range, policy),
            source,
            has_history: theirs.versioning() != Versioning::Off,
            single_writes: Semaphore::new(SINGLE_WRITES),
            outage: OnceLock::new(),
        }
    }

    pub(crate) async fn write(&self, keys: &[Wanted]) -> Vec<Outcome<Written>> {
        let mut done = vec![None; keys.len()];
        let mut puts = Vec::new();
        for (index, Wanted { entry, found, doubts }) in keys.iter().enumerate() {
            let Some(found) = found else { continue };
            let has_doubts =
                doubts.target_may_be_damaged || doubts.source_lacks_before_ms.is_some();
            if has_large(&entry.versions) || has_doubts && has_large(&found.versions) {
                continue;
            }
            if self.is_equal(entry, found).await == Ok(true) {
                done[index] = Some(Done::Unchanged);
            } else {
                puts.extend(self.batched(entry, found).map(|put| (index, put)));
            }
        }
        for index in self.put_batch(puts).await {
            done[index] = Some(Done::Written);
        }
        join_all(keys.iter().zip(done).map(|(wanted, done)| async move {
            match done {
                Some(done) => Ok(Written {
                    done,
                    lost: Vec::new(),
                    keeps_lost_version: false,
                    keeps_gap: false,
                    keeps_protected: false,
                }),
                None => Box::pin(self.write_with_retries(wanted)).await,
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
                if self.target.needs_condition(*is_null, false, &value.about) {
                    Replaces::Revision { revision: 0 }
                } else if self.target.policy.existing == Existing::Replace {
                    Replaces::Version { is_null: *is_null, is_marker: false }
                } else {
                    // The put must be checked for another client's version beneath it.
                    return None;
                }
            }
            false
                if found.versions.is_empty()
                    || self.target.policy.existing == Existing::Replace
                        && self.target.policy.settings.versioning() == Versioning::Off =>
            {
                Replaces::Context { context: found.context.clone().unwrap_or(Context::EMPTY) }
            }
            _ => return None,
        };
        let operation = self.target.range.client.new_operation();
        (fits_batch(value) && self.target.policy.settings.rule.is_plain())
            .then(|| put_item(&wanted.key, value, replaces, operation))
    }

    /// Reads keys that were written in a batch, and leaves one value where a restore at the same time has stored it too.
    ///
    /// The first puts cannot share an operation id: a tombstone may remember it from an earlier restore. An id that is derived from the
    /// context of the duplicates is new, and the same for both restores. The value is stored in any case, so a failure here is ignored.
    pub(crate) async fn replace_duplicates(&self, mut keys: Vec<&KeyVersions>) {
        if self.target.settings().rule != MergeRule::Siblings {
            return;
        }
        keys.retain(|it| matches!(&it.versions[..], [only] if fits_batch(&only.value)));
        let names = Vec::from_iter(keys.iter().map(|it| it.key.clone()));
        let mut puts = Vec::new();
        for (wanted, found) in keys.iter().zip(self.target.range.read(&names).await) {
            let Ok(KeyState { versions, context: Some(context), .. }) = found else { continue };
            let ours = &wanted.versions[0].value;
            let is_duplicate = |KeyVersion { value, .. }: &KeyVersion| {
                value.large.is_none()
                    && (&value.value, value.expires_at_ms, &value.about)
                        == (&ours.value, ours.expires_at_ms, &ours.about)
            };
            if versions.len() > 1 && versions.iter().all(is_duplicate) {
                let operation = OperationId(KeyHash::of(b"duplicates", &context).0);
                let put = put_item(&wanted.key, ours, Replaces::Context { context }, operation);
                puts.push((puts.len(), put));
            }
        }
        self.put_batch(puts).await;
    }

    /// Returns the indexes of the puts that succeeded.
    async fn put_batch(&self, mut puts: Vec<(usize, (PutItem, About))>) -> Vec<usize> {
        let mut written = Vec::new();
        for attempt in 0..BATCH_ATTEMPTS {
            if puts.is_empty() {
                break;
            }
            let (items, about) = puts.iter().map(|(_, put)| put.clone()).unzip();
            let mut request = self.target.range.keys().put_batch(items).about(about).strict();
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
    fn copies_history(&self, wanted: &KeyVersions) -> bool {
        self.has_history || needs_versioning(wanted)
    }

    fn values(&self, wanted: &KeyVersions) -> Vec<Value> {
        let rule = self.target.policy.settings.rule;
        wanted
            .versions
            .iter()
            .map(|it| Value::of_version(&wanted.key, it, rule, &self.source))
            .collect()
    }

    async fn write_with_retries(&self, wanted: &Wanted) -> Outcome<Written> {
        let _permit = self.single_writes.acquire().await;
        if let Some(failure) = self.outage.get() {
            return Err(failure.clone());
        }
        let patience = self.target.range.patience;
        let added_newest = Mutex::new(None);
        let written = retry(patience, || self.write_one(wanted, &added_newest)).await;
        // A caller without patience repeats its writes itself.
        if let Err(failure) = &written
            && OUTAGE_CODES.contains(&failure.code())
            && !patience.is_zero()
        {
            self.outage.get_or_init(|| failure.clone());
        }
        written
    }

    /// One attempt. `added_newest` carries [`KeyWrite::added_newest`] to the next.
    async fn write_one(
        &self,
        Wanted { entry, doubts, .. }: &Wanted,
        added_newest: &Mutex<Option<Dot>>,
    ) -> Outcome<Written> {
        let doing = format!(
            "write {} of bucket {}",
            key_text(&entry.key),
            self.target.range.bucket.plain()
        );
        let mut write = KeyWrite::new(&self.target, &entry.key, doing, *doubts);
        let mut done = match self.copies_history(entry) {
            true => {
                let mut live = entry.clone();
                drop_expired(&mut live.versions, self.target.range.client.earliest_time_ms());
                let has_expired = live.versions.is_empty() && !entry.versions.is_empty();
                // An empty history deletes the key.
                if has_expired && self.target.policy.existing != Existing::Replace {
                    Done::Expired
                } else {
                    write.added_newest = *added_newest.lock().expect("it is not poisoned");
                    let done = write.write_history(&self.values(&live)).await;
                    *added_newest.lock().expect("it is not poisoned") = write.added_newest;
                    done?
                }
            }
            false => write.write_values(&self.values(entry)).await?,
        };
        // The target's older values must not outlive those that replaced them.
        if done == Done::Expired
            && self.target.policy.existing == Existing::Replace
            && write.write_values(&[]).await? == Done::Written
        {
            done = Done::Written;
        }
        let KeyWrite { lost, keeps_lost_version, keeps_gap, keeps_protected, .. } = write;
        Ok(Written { done, lost, keeps_lost_version, keeps_gap, keeps_protected })
    }

    /// Whether the target has the wanted value, apart from a history that only its own bucket keeps.
    pub(crate) async fn differs_only_in_own_history(
        &self,
        wanted: &KeyVersions,
        found: &KeyState,
    ) -> Outcome<bool> {
        if self.copies_history(wanted)
            || self.target.policy.settings.versioning() == Versioning::Off
        {
            return Ok(false);
        }
        let current = found.versions.first().filter(|it| !it.is_marker).cloned();
        let theirs = self.target.found(&wanted.key, current.as_slice());
        match (&self.values(wanted)[..], &theirs[..]) {
            ([], []) => Ok(true),
            ([ours], [theirs]) => Comparison::EXACT.holds(ours, theirs).await,
            _ => Ok(false),
        }
    }

    /// Whether the target has exactly the wanted versions. Siblings may be in any order. It does not check that fragments are intact.
    pub(crate) async fn is_equal(&self, wanted: &KeyVersions, found: &KeyState) -> Outcome<bool> {
        if wanted.versions.len() != found.versions.len() {
            return Ok(false);
        }
        let comparison = Comparison { roles: true, ..Comparison::EXACT };
        let ours = self.values(wanted);
        let theirs = self.target.found(&wanted.key, &found.versions);
        if !self.copies_history(wanted) {
            return Ok(Difference::between(
                ours.iter().collect(),
                theirs.iter().collect(),
                &[comparison],
            )
            .await?
            .is_empty());
        }
        if theirs.first().is_some_and(|newest| newest.is_incomplete) {
            return Ok(false);
        }
        let now_ms = self.target.range.client.time_ms();
        for (ours, theirs) in ours.iter().zip(&theirs) {
            if !covers(theirs.about.lock(), ours.about.lock(), now_ms)
                || !comparison.holds(ours, theirs).await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn fits_batch(value: &GetValue) -> bool {
    value.large.is_none() && value.value.len() <= BATCHED_VALUE_BYTES
}

fn put_item(
    key: &Key,
    value: &GetValue,
    replaces: Replaces<Context>,
    operation: OperationId,
) -> (PutItem, About) {
    let item = PutItem {
        key: key.clone(),
        value: value.value.clone(),
        replaces,
        operation,
        expires_at_ms: value.expires_at_ms,
        ttl_ms: Some(0),
    };
    (item, without_incomplete_tag(value.about.clone()))
}

/// Whether a key has a version or a delete marker that only a bucket with versioning can hold.
pub(crate) fn needs_versioning(entry: &KeyVersions) -> bool {
    entry.versions.iter().any(|version| !version.is_null || version.is_marker)
}

/// Whether an old version of this size may be stored apart from its key's record, and so be lost while the others are intact.
pub(crate) fn may_be_archived(size: u64) -> bool {
    size > kvorum_protocol::limits::ALWAYS_KEPT_BYTES as u64
}

/// Drops what has expired. As in a cluster, an expired current version becomes a delete marker, so that no older value takes its place.
pub(crate) fn drop_expired(versions: &mut Vec<KeyVersion>, now_ms: u64) {
    let is_live = |it: &KeyVersion| it.value.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms);
    let has_history = versions.iter().any(|it| !it.is_null) && versions.iter().any(is_live);
    if let Some(newest) = versions.first_mut().filter(|it| has_history && !is_live(it)) {
        let about = About { written_ms: newest.value.expires_at_ms, ..About::default() };
        newest.value = GetValue { about, ..GetValue::new(newest.value.dot, Default::default()) };
        newest.is_marker = true;
    }
    versions.retain(is_live);
}
