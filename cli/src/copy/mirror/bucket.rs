//! Mirrors one bucket: copies the keys that the source's nodes report, and starts a [`scan`](super::scan) after a gap and once a day.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join;
use kvorum_client::changes::Changes;
use kvorum_protocol::message::{Bucket, KeyState, KeyVersion, KeyVersions};
use kvorum_protocol::watch::ChangeQueue;
use kvorum_protocol::{BucketSettings, Dot, Key, Versioning};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::connect::explain;
use crate::copy::buckets::s3_configuration;
use crate::copy::disks::{Disks, Loss};
use crate::copy::mirror::Mirror;
use crate::copy::mirror::configuration::TargetConfiguration;
use crate::copy::mirror::created::CreatedKeys;
use crate::copy::mirror::kept::KeptKeys;
use crate::copy::mirror::losses::LossGuard;
use crate::copy::mirror::nodes::Nodes;
use crate::copy::mirror::state::Pair;
use crate::copy::mirror::status::{Lost, Status};
use crate::copy::planted::Planted;
use crate::copy::scan::{ABSENT, BATCH_KEYS, KeyRange, RETRY_PAUSE, has_value, is_lasting};
use crate::copy::write::target::{Copier, Wanted, Written, needs_versioning};
use crate::copy::write::value::LargeValues;
use crate::copy::write::{Done, Doubts, Existing};
use crate::keys::transfer::{deadline, has_large};
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// The batches of reported keys in flight. Each takes two round trips to the other region.
const BATCHES: usize = 16;

/// The large values that are copied at once. They have their own queue, so that they delay no small ones.
const LARGE_COPIES: usize = 4;

const SCAN_EVERY: Duration = Duration::from_secs(24 * 3_600);

/// The interval for asking the target's nodes about lost values.
const LOST_COPIES_EVERY: Duration = Duration::from_secs(60);

/// How long the target may keep reporting the same corrupt records after they were replaced.
const REPAIR_PATIENCE: Duration = Duration::from_secs(3);

pub(super) struct BucketMirror {
    pub(super) source: KeyRange,
    pub(super) copier: Copier,
    pub(super) changes: Arc<Changes>,
    pub(super) pairs: PathBuf,
    pub(super) overwrite: bool,
    /// The source may have lost the bucket's settings. The keys that differ are named, but not copied under other settings.
    pub(super) only_compares: bool,
    pub(super) guard: LossGuard,
    pub(super) nodes: Arc<Nodes>,
    pub(super) status: Arc<Status>,
    /// Remembers the target's disks that have all that was copied.
    pub(super) target_guard: LossGuard,
    pub(super) configuration: Arc<TargetConfiguration>,
    pub(super) source_bucket: Bucket,
    pub(super) created: CreatedKeys,
    pub(super) kept: KeptKeys,
    large_copies: Semaphore,
    marks: Mutex<Marks>,
    /// When a scan was last repeated, by the clock of `changes`.
    repeated_at_ms: AtomicU64,
    /// `None` once the first scan has passed its guard.
    start: Mutex<Option<Start>>,
}

/// What tells the deletes from before the mirror's start from later ones.
#[derive(Clone, Copy)]
struct Start {
    /// The source's time.
    at_ms: u64,
    /// The number of nodes that had not answered then, or when the first scan began.
    absent: usize,
}

/// What is known about keys in the queue, until they are finished.
#[derive(Default)]
pub(super) struct Marks {
    /// A scan has found them.
    pub(super) scanned: BTreeSet<Key>,
    /// The target may have lost one of their large values.
    pub(super) damaged: BTreeSet<Key>,
    /// They may show an [earlier loss](super::earlier_loss).
    pub(super) suspects_earlier_loss: bool,
    /// The source has lacked the whole bucket since the last scan, so any key that differs may be lost.
    pub(super) was_missing: bool,
    /// When the last scan began that has compared the keys that both clusters have, in this run or an earlier one.
    pub(super) compared_ms: u64,
    /// A scan of this run is complete, so it has found every key that must be kept.
    pub(super) knows_kept_keys: bool,
}

#[derive(Default)]
pub(super) struct Copied {
    pub(super) equal: Vec<Pair>,
    /// What was written, each with its digest in the source.
    pub(super) written: Vec<(KeyVersions, u128)>,
    /// The keys that are still taken, because they have large values.
    pub(super) large: Vec<Key>,
}

/// The next step for a key that has been read in both clusters.
enum Step {
    /// It is equal, with these digests.
    Skip([u128; 2]),
    /// The target stays as it is.
    Keep(Lost),
    /// It waits for its turn among the large values.
    Wait,
    /// It is deleted in the source, and another scan decides on that.
    LeaveToScan,
    Write(Box<Wanted>, u128),
}

impl BucketMirror {
    pub(super) fn new(
        [source, target]: [KeyRange; 2],
        settings: [&BucketSettings; 2],
        only_compares: bool,
        mirror: &Mirror<'_>,
    ) -> Outcome<BucketMirror> {
        let Mirror { options, nodes, status, .. } = mirror;
        let name = source.bucket.plain().into_owned();
        let pairs = mirror.state.pairs(&name)?;
        let guard = LossGuard::open(mirror.state.disks(&name)?, settings[0].clone())?;
        let target_guard =
            LossGuard::open(pairs.with_extension("target-disks"), settings[1].clone())?;
        let large_values = LargeValues::of_cluster(source.client.clone(), source.bucket.clone());
        let copier = Copier::new(
            target,
            settings,
            (Existing::Replace, deadline(&options.connection)),
            large_values,
        );
        let changes = Arc::new(source.keys().changes(""));
        status.add(name.clone(), changes.clone());
        let start = Start { at_ms: source.client.time_ms(), absent: mirror.absent_at_start.get() };
        Ok(BucketMirror {
            source,
            copier,
            changes,
            created: CreatedKeys::new(pairs.with_extension("created")),
            kept: KeptKeys::open(pairs.with_extension("kept"))?,
            pairs,
            overwrite: options.overwrite,
            only_compares,
            guard,
            nodes: nodes.clone(),
            status: status.clone(),
            target_guard,
            configuration: mirror.configuration_of(&name),
            source_bucket: Bucket { name, settings: settings[0].clone() },
            large_copies: Semaphore::new(LARGE_COPIES),
            marks: Mutex::default(),
            repeated_at_ms: AtomicU64::new(0),
            start: Mutex::new(Some(start)),
        })
    }

    pub(super) fn marks(&self) -> MutexGuard<'_, Marks> {
        self.marks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start(&self) -> MutexGuard<'_, Option<Start>> {
        self.start.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets all reported deletes be copied from now on, and all of the target's keys count in the next scan.
    pub(super) fn note_passed_guard(&self) -> Outcome<()> {
        *self.start() = None;
        if self.only_compares {
            return Ok(());
        }
        let is_scan_due = self.changes.queue().is_scan_due();
        self.created.note_passed_guard(is_scan_due)
    }

    /// Remembers the keys among these writes that have no lasting value in the target yet.
    fn note_created(&self, writes: &[Wanted]) -> Outcome<()> {
        if self.overwrite {
            return Ok(());
        }
        let now_ms = self.copier.target.range.client.time_ms();
        let mut keys = Vec::new();
        for Wanted { entry, found, .. } in writes {
            let is_new = found.as_ref().is_some_and(|it| !is_lasting(&it.versions, now_ms));
            if is_new && is_lasting(&entry.versions, now_ms) {
                keys.push(&entry.key);
            }
        }
        let is_scan_due = self.changes.queue().is_scan_due();
        self.created.add(&keys, is_scan_due)
    }

    /// Runs until a failure that needs an operator.
    pub(super) async fn run(self: Arc<Self>) -> Failure {
        let mut batches = JoinSet::new();
        let mut retries = JoinSet::new();
        let mut large = JoinSet::new();
        let mut scan = JoinSet::new();
        let mut waiting = VecDeque::new();
        let mut scan_due = Instant::now() + SCAN_EVERY;
        let mut is_first_scan = true;
        // Dropping a set ends its tasks.
        let _lost_copies = JoinSet::from_iter([self.clone().follow_lost_copies()]);
        loop {
            // The daily scan follows no gap, so it does not count as lag.
            if scan.is_empty()
                && self.changes.has_positions()
                && (self.changes.queue().begin_scan() || Instant::now() >= scan_due)
            {
                if std::mem::take(&mut is_first_scan) {
                    let absent = self.count_absent();
                    if let Some(start) = &mut *self.start() {
                        start.absent = start.absent.max(absent);
                    }
                }
                self.created.begin_scan();
                scan.spawn(self.clone().scan());
            }
            self.begin_batches(&mut batches, ChangeQueue::take_new);
            self.begin_batches(&mut retries, ChangeQueue::take_failed);
            while large.len() < LARGE_COPIES
                && let Some(key) = waiting.pop_front()
            {
                large.spawn(self.clone().copy_large(key));
            }
            tokio::select! {
                Some(keys) = batches.join_next() => waiting.extend(keys.expect("a copy does not panic")),
                Some(keys) = retries.join_next() => waiting.extend(keys.expect("a copy does not panic")),
                Some(copied) = large.join_next() => drop(copied.expect("a copy does not panic")),
                Some(scanned) = scan.join_next() => match scanned.expect("a scan does not panic") {
                    Ok(()) => scan_due = Instant::now() + SCAN_EVERY,
                    Err(failure) => return failure,
                },
                () = self.changes.polled() => if let Err(failure) = self.check_polls() {
                    return failure;
                },
            }
        }
    }

    /// Each batch returns its keys that have large values.
    fn begin_batches(
        self: &Arc<Self>,
        batches: &mut JoinSet<Vec<Key>>,
        take: fn(&mut ChangeQueue, usize) -> Vec<Key>,
    ) {
        while batches.len() < BATCHES {
            let keys = take(&mut self.changes.queue(), BATCH_KEYS);
            if keys.is_empty() {
                break;
            }
            let this = self.clone();
            batches.spawn(async move { this.copy(keys, false).await.large });
        }
    }

    /// Reports why changes may not arrive. Fails if the source refuses the mirror for good.
    fn check_polls(&self) -> Outcome<()> {
        let topology = self.source.client.topology();
        if let Some(error) = self.changes.error() {
            let failure = explain::read("poll the source", &error, &topology);
            if self.changes.is_ended_by(&error) && failure.code() != ExitCode::NotFound {
                return Err(failure);
            }
            self.status.note_failure(failure);
        } else if let Some(silent) = self.changes.silent_owners() {
            let warning = explain::silent_owners(&silent.nodes, &topology);
            self.status.note_delay(&format!("in the source: {warning}"));
        }
        Ok(())
    }

    /// The source's nodes that have never answered a poll.
    fn count_absent(&self) -> usize {
        self.changes.queue().unheard(0).count()
    }

    /// Whether a reported delete may be one from before the mirror's start, which the first scan has yet to count.
    ///
    /// A node that catches up reports the deletes that it had missed. A key with an old delete marker is reported when a version beneath
    /// that is removed, which the scan's own read does to an expired one.
    fn may_be_old_delete(&self, key: &Key, markers: &[KeyVersion]) -> bool {
        let Some(start) = *self.start() else { return false };
        let has_old_marker = markers.first().is_some_and(|it| it.added_ms < start.at_ms);
        let has_node_returned = self.count_absent() < start.absent;
        !self.overwrite
            && (has_old_marker || has_node_returned)
            && !self.marks().scanned.contains(key)
    }

    /// Starts another scan, because the earlier ones may have missed differences that they should have found.
    pub(super) fn repeat_scan(&self) {
        self.repeated_at_ms.store(self.changes.now_ms(), Ordering::Relaxed);
        self.changes.queue().request_scan();
    }

    /// Whether that scan, or a key that it has found, is unfinished.
    pub(super) fn is_repeating_scan(&self) -> bool {
        self.changes.queue().complete_ms() <= self.repeated_at_ms.load(Ordering::Relaxed)
    }

    /// Starts a scan once a cluster that may have lost writes is rebuilt. No node reports the keys that it has lost.
    pub(super) fn observe_disks(&self, source: &Disks, target: &Disks) -> Outcome<()> {
        if self.guard.observe(source)? && !self.changes.queue().needs_scan() {
            self.repeat_scan();
        }
        if self.target_guard.loss(target) == Loss::Possible && !target.is_settled {
            return Err(Failure::unavailable(
                "the target may have lost writes with its disks, and is not rebuilt yet",
            ));
        }
        if self.target_guard.observe(target)? && !self.changes.queue().needs_scan() {
            self.repeat_scan();
        }
        Ok(())
    }

    /// Whether the target may have lost writes that no scan has looked for. Starts that scan if it can.
    pub(super) fn unscanned_loss(&self, target: &Disks) -> Loss {
        let loss = self.target_guard.loss(target);
        if loss != Loss::Possible {
            return loss;
        }
        if self.target_guard.has_scanned(target) {
            return Loss::Impossible;
        }
        if target.is_settled && !self.changes.queue().needs_scan() {
            self.repeat_scan();
        }
        loss
    }

    async fn follow_lost_copies(self: Arc<Self>) {
        loop {
            let since = Instant::now();
            sleep(LOST_COPIES_EVERY).await;
            self.clone().replace_lost_copies(since).await;
        }
    }

    /// Copies the keys again whose values the target has lost. Their digests do not show that.
    pub(super) async fn replace_lost_copies(self: Arc<Self>, mut since: Instant) {
        if Planted::LostCopyNotReplaced.is_armed() {
            return;
        }
        let mut previous = None;
        let unchecked = loop {
            let lost = match self.nodes.lost_in_target(since).await {
                Ok(lost) if previous.as_ref() != Some(&lost) => lost,
                Ok(_) => {
                    let failure =
                        Failure::new(ExitCode::Damaged, "cannot list all its corrupt records");
                    break Some(failure.advise(
                        "Run kv repair ls against the target, and then the mirror again.",
                    ));
                }
                Err(failure) => {
                    break Some(failure.advise_only("Give its token the right *:read, and upgrade the target's nodes. The mirror then copies those values again."));
                }
            };
            for keys in lost.of(&self.source.bucket).chunks(BATCH_KEYS) {
                self.marks().damaged.extend(keys.iter().cloned());
                self.clone().copy_listed(keys.to_vec(), Vec::new()).await;
            }
            if !lost.has_more {
                break None;
            }
            // The tasks of other buckets replace their keys meanwhile, and the target confirms the repairs.
            sleep(REPAIR_PATIENCE).await;
            (previous, since) = (Some(lost), Instant::now());
        };
        self.status.note_unchecked(unchecked);
    }

    /// Copies keys that were taken from the queue, and finishes them there. Those with large values wait, unless `with_large` is set.
    pub(super) async fn copy(&self, keys: Vec<Key>, with_large: bool) -> Copied {
        let (ours, theirs) =
            join(self.read_source(&keys), self.copier.target.range.read(&keys)).await;
        let mut copied = Copied::default();
        let mut writes = Vec::new();
        let mut digests = Vec::new();
        let mut suspected = Vec::new();
        let mut failed = Vec::new();
        let read_at = Instant::now();
        for (key, states) in keys.into_iter().zip(ours.into_iter().zip(theirs)) {
            match self.next_step(&key, states, with_large, read_at).await {
                Ok(Step::Skip(digests)) => {
                    self.status.count(|it| &mut it.unchanged);
                    self.finish(&key, None);
                    copied.equal.push((key, digests));
                }
                Ok(Step::Keep(lost @ Lost::Earlier(_))) => suspected.push((key, lost)),
                Ok(Step::Keep(lost)) => self.finish(&key, Some(lost)),
                Ok(Step::LeaveToScan) => {
                    // The running scan may have passed the key before its deletion.
                    self.repeat_scan();
                    self.changes.queue().finish(&key, true);
                }
                Ok(Step::Wait) => copied.large.push(key),
                Ok(Step::Write(wanted, digest)) => {
                    writes.push(*wanted);
                    digests.push(digest);
                }
                Err(failure) => failed.push((key, failure)),
            }
        }
        failed.extend(self.keep_suspected(suspected));
        if let Err(failure) = self.note_created(&writes) {
            failed.extend(writes.drain(..).map(|it| (it.entry.key, failure.clone())));
        }
        let written = self.copier.write(&writes).await;
        for ((written, Wanted { entry, found, .. }), digest) in
            written.into_iter().zip(writes).zip(digests)
        {
            let Written { done, lost, keeps_protected, .. } = match written {
                Ok(written) => written,
                // A corrupt key of a `consensus` bucket cannot be written either.
                Err(failure) if found.is_none() && failure.code() == ExitCode::Damaged => {
                    self.finish(&entry.key, Some(Lost::Unwritable(self.name_of(&entry.key))));
                    continue;
                }
                Err(failure) => {
                    let failure = self.unless_awaiting_versioning(&entry, failure);
                    failed.push((entry.key, failure));
                    continue;
                }
            };
            if keeps_protected {
                self.status.note_protected(&self.name_of(&entry.key));
            }
            self.count_write(done, digest);
            self.finish(&entry.key, self.name_lost(&entry, &lost));
            if lost.is_empty() {
                copied.written.push((entry, digest));
            }
        }
        if let Some((_, failure)) = failed.first() {
            self.pause_after(failure.clone()).await;
            for (key, _) in &failed {
                self.changes.queue().finish(key, false);
            }
        }
        copied
    }

    /// Finishes the keys that may show an earlier loss, once they are saved as kept. Returns them if that fails.
    fn keep_suspected(&self, suspected: Vec<(Key, Lost)>) -> Vec<(Key, Failure)> {
        if let Err(failure) = self.kept.add(suspected.iter().map(|(key, _)| key)) {
            return Vec::from_iter(suspected.into_iter().map(|(key, _)| (key, failure.clone())));
        }
        for (key, lost) in suspected {
            self.finish(&key, Some(lost));
        }
        Vec::new()
    }

    /// `digest` is the key's in the source.
    fn count_write(&self, done: Done, digest: u128) {
        match done {
            Done::Written if digest == ABSENT => self.status.count(|it| &mut it.deleted),
            Done::Written => self.status.count(|it| &mut it.written),
            Done::Unchanged | Done::Expired => self.status.count(|it| &mut it.unchanged),
            Done::Kept => {}
        }
    }

    /// Replaces the nodes' refusal of a version. A key may be read before the mirror has seen that its bucket has got versioning.
    fn unless_awaiting_versioning(&self, entry: &KeyVersions, failure: Failure) -> Failure {
        let has_versioning = self.copier.target.settings().versioning() != Versioning::Off;
        if failure.code() != ExitCode::Usage || has_versioning || !needs_versioning(entry) {
            return failure;
        }
        let bucket = self.source.bucket.plain();
        Failure::unavailable(format!(
            "the versions in bucket {bucket} wait until its versioning is enabled in the target"
        ))
    }

    /// The keys fail while the target has an S3 configuration under which they must not be written. Deletes are safe under any.
    async fn read_source(&self, keys: &[Key]) -> Vec<Outcome<KeyState>> {
        let mut states = self.source.read(keys).await;
        let exists = |state: &Outcome<KeyState>| state.as_ref().is_ok_and(|it| it.digest != ABSENT);
        if !self.only_compares
            && states.iter().any(exists)
            && let Err(failure) = self.check_configuration().await
        {
            for state in states.iter_mut().filter(|state| exists(state)) {
                *state = Err(failure.clone());
            }
        }
        states
    }

    async fn check_configuration(&self) -> Outcome<()> {
        let began = Instant::now();
        let target = &self.copier.target;
        let bucket =
            Bucket { name: self.source_bucket.name.clone(), settings: target.settings().clone() };
        let found = match s3_configuration(&target.range.client, &bucket).await {
            Ok(found) => found.unwrap_or_default(),
            Err(failure) => {
                // A bucket may outlive more failed nodes than its configuration. Without a loss, that is as the mirror last saw it.
                let disks = self.nodes.target_disks_quickly(began).await;
                if self.target_guard.loss(&disks) != Loss::Impossible {
                    return Err(Failure::unavailable(failure.message()));
                }
                Bytes::new()
            }
        };
        self.configuration.check(&self.source.client, &self.source_bucket, &found).await
    }

    async fn next_step(
        &self,
        key: &Key,
        states: (Outcome<KeyState>, Outcome<KeyState>),
        with_large: bool,
        read_at: Instant,
    ) -> Outcome<Step> {
        let (ours, theirs) = match states {
            // Retrying would not help, so the key waits for its next change or the next scan.
            (Err(failure), _) if failure.code() == ExitCode::Damaged => {
                return Ok(Step::Keep(Lost::Values(vec![self.name_of(key)])));
            }
            // The target's record is corrupt, so it is replaced.
            (ours, Err(failure)) if failure.code() == ExitCode::Damaged => (ours?, None),
            (ours, theirs) => (ours?, Some(theirs.map_err(|it| it.prefix("in the target: "))?)),
        };
        if !with_large && has_large(&ours.versions) {
            return Ok(Step::Wait);
        }
        if !has_value(&ours.versions) && self.may_be_old_delete(key, &ours.versions) {
            return Ok(Step::LeaveToScan);
        }
        let is_damaged = self.marks().damaged.contains(key);
        let entry = KeyVersions { key: key.clone(), versions: ours.versions };
        let mut is_equal = false;
        if let Some(theirs) = &theirs {
            is_equal = self.copier.is_equal(&entry, theirs).await == Ok(true);
            if is_equal && !is_damaged {
                return Ok(Step::Skip([ours.digest, theirs.digest]));
            }
        }
        if !is_equal
            && let Some(lost) = self.possible_loss(&entry, theirs.as_ref(), read_at).await?
        {
            // If the source may have lost its versioning, it may have had the target's further versions too.
            let may_lack_versions =
                |copy: &KeyState| self.only_compares && copy.versions.len() > entry.versions.len();
            if !is_damaged
                && let Some(theirs) = &theirs
                && !may_lack_versions(theirs)
                && self.copier.differs_only_in_own_history(&entry, theirs).await == Ok(true)
            {
                return Ok(Step::Skip([ours.digest, theirs.digest]));
            }
            return Ok(Step::Keep(lost));
        }
        let doubts = Doubts { target_may_be_damaged: is_damaged, source_lacks_before_ms: None };
        Ok(Step::Write(Box::new(Wanted { entry, found: theirs, doubts }), ours.digest))
    }

    /// Why the target must keep its `copy` of a key that differs, if it must.
    async fn possible_loss(
        &self,
        entry: &KeyVersions,
        copy: Option<&KeyState>,
        read_at: Instant,
    ) -> Outcome<Option<Lost>> {
        let name = || self.name_of(&entry.key);
        if !self.only_compares && self.may_have_lost_writes(read_at).await? {
            return Ok(Some(Lost::Key(name())));
        }
        // Such a key must stay kept after the bucket's settings are corrected.
        if copy.is_some_and(|copy| self.may_have_gone_back(entry, copy)) {
            return Ok(Some(Lost::Earlier(name())));
        }
        Ok(self.only_compares.then(|| Lost::Key(name())))
    }

    async fn may_have_lost_writes(&self, read_at: Instant) -> Outcome<bool> {
        match self.guard.may_have_lost_writes(&self.nodes.source_disks_quickly(read_at).await) {
            Ok(may_have) => Ok(may_have),
            Err(_) => self.guard.may_have_lost_writes(&self.nodes.source_disks(read_at).await),
        }
    }

    pub(super) fn name_of(&self, key: &Key) -> String {
        format!("{} of bucket {}", key_text(key), self.source.bucket.plain())
    }

    fn name_lost(&self, entry: &KeyVersions, lost: &[Dot]) -> Option<Lost> {
        let versions = entry.versions.iter().filter(|it| lost.contains(&it.value.dot));
        let names = Vec::from_iter(
            versions.map(|it| self.source.name_version(&entry.key, it, entry.versions.len())),
        );
        (!names.is_empty()).then_some(Lost::Values(names))
    }

    fn finish(&self, key: &Key, lost: Option<Lost>) {
        let is_complete = lost.is_none();
        match lost {
            Some(lost) => self.status.note_lost(&self.source.bucket, key, lost),
            None => self.status.note_complete(&self.source.bucket, key),
        }
        let mut marks = self.marks();
        marks.scanned.remove(key);
        // A copy that could not be replaced still compares as equal, so the next read must know of its damage too.
        if is_complete {
            marks.damaged.remove(key);
            self.kept.remove(key);
        }
        self.changes.queue().finish(key, true);
    }

    pub(super) async fn copy_large(self: Arc<Self>, key: Key) -> Copied {
        let _permit = self.large_copies.acquire().await;
        self.copy(vec![key], true).await
    }

    pub(super) async fn pause_after(&self, failure: Failure) {
        self.status.note_failure(failure);
        sleep(RETRY_PAUSE).await;
    }
}
