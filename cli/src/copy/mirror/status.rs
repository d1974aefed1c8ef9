//! How far the mirror is: its lag, counts and failures.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kvorum_client::changes::Changes;
use kvorum_protocol::{BucketName, Key};
use serde::Serialize;

use crate::connect::explain::CREDENTIALS_ADVICE;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, units};
use crate::terminal::remark_queue::RemarkQueue;

/// At most one failure is printed in this time.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// Once the buckets have not been compared for this long, that counts as lag: a new one may be missing.
const BUCKETS_LATE: Duration = Duration::from_secs(10);

/// The most keys of a bucket with lost values to remember, and to warn of. Further ones are only counted.
const INCOMPLETE_KEYS: usize = 10_000;
const WARNED_KEYS: usize = 100;

#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Counts {
    pub(super) written: u64,
    pub(super) deleted: u64,
    pub(super) unchanged: u64,
    pub(super) scans: u64,
    pub(super) errors: u64,
}

pub(super) struct Status {
    pub(super) remarks: RemarkQueue,
    progress: Mutex<Progress>,
}

struct Progress {
    buckets: BTreeMap<BucketName, Arc<Changes>>,
    started_at: Instant,
    compared_at: Instant,
    /// A bucket was created again since then.
    awaits_successor: bool,
    counts: Counts,
    failing: Option<Failing>,
    warned_at: Option<Instant>,
    lost: BTreeMap<BucketName, Losses>,
    /// Why the target's own lost values are unknown.
    unchecked: Option<Failure>,
}

/// The failures since the last success.
struct Failing {
    first_at: Instant,
    latest_at: Instant,
    latest: Failure,
}

/// How a key of the target differs from the source for good.
#[derive(PartialEq)]
pub(super) enum Lost {
    /// The target lacks the values with these names, and the source can no longer read them.
    Values(Vec<String>),
    /// The target keeps its state of the key with this name, because the source may have lost writes with its disks.
    Key(String),
    /// The target keeps the key with this name, because the source may have lost a write before the mirror knew its disks.
    Earlier(String),
    /// The key with this name is corrupt in the target, and cannot be written there.
    Unwritable(String),
}

impl Lost {
    /// Whether the target keeps the key because the source may have lost writes.
    fn is_kept(&self) -> bool {
        matches!(self, Lost::Key(_) | Lost::Earlier(_))
    }
}

/// Why a whole bucket is not copied after a possible loss in the source.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Stopped {
    /// Its keys are still compared.
    OtherSettings,
    Recreated,
    Missing,
}

/// The losses of a bucket.
#[derive(Default)]
struct Losses {
    keys: BTreeMap<Key, Lost>,
    further_keys: usize,
    has_corrupt_configuration: bool,
    /// The keys that the running scan has not found lost again yet.
    unconfirmed: BTreeSet<Key>,
    /// The mirror does not copy the bucket at all.
    is_stopped: bool,
}

impl Losses {
    /// Whether keys differ, and are not copied because the source may have lost writes.
    fn keeps_keys(&self) -> bool {
        self.further_keys > 0 || self.keys.values().any(Lost::is_kept)
    }

    /// Whether the bucket is not copied at all.
    fn is_skipped(&self) -> bool {
        self.is_stopped || self.has_corrupt_configuration
    }

    /// Whether the target lacks changes that the source can still read.
    fn holds_back_changes(&self) -> bool {
        let is_unwritable = |lost: &Lost| matches!(lost, Lost::Unwritable(_));
        self.is_skipped() || self.keeps_keys() || self.keys.values().any(is_unwritable)
    }
}

impl Progress {
    /// Returns true at most once in [`WARN_EVERY`].
    fn take_turn_to_warn(&mut self) -> bool {
        let is_due = self.warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY);
        if is_due {
            self.warned_at = Some(Instant::now());
        }
        is_due
    }
}

impl Status {
    pub(super) fn new(output: Output) -> Status {
        let progress = Progress {
            buckets: BTreeMap::new(),
            started_at: Instant::now(),
            compared_at: Instant::now(),
            awaits_successor: false,
            counts: Counts::default(),
            failing: None,
            warned_at: None,
            lost: BTreeMap::new(),
            unchecked: None,
        };
        Status { remarks: RemarkQueue::start(output), progress: Mutex::new(progress) }
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("it is not poisoned")
    }

    pub(super) fn add(&self, bucket: BucketName, changes: Arc<Changes>) {
        let mut progress = self.progress();
        let losses = progress.lost.entry(bucket.clone()).or_default();
        losses.is_stopped = false;
        losses.has_corrupt_configuration = false;
        progress.buckets.insert(bucket, changes);
    }

    /// Records that a bucket is not copied, because its S3 configuration cannot be read, and warns of it.
    pub(super) fn note_corrupt_configuration(&self, bucket: &BucketName) {
        let mut progress = self.progress();
        progress.buckets.remove(bucket);
        let losses = progress.lost.entry(bucket.clone()).or_default();
        if !std::mem::replace(&mut losses.has_corrupt_configuration, true) {
            self.remarks.warn(&format!(
                "bucket {bucket} is not copied: its S3 configuration is corrupt in one of the clusters. Run kv repair ls in both."
            ));
        }
    }

    /// Records that a bucket is no longer copied, because the source may have lost its settings, and warns of it.
    pub(super) fn note_stopped(&self, bucket: &BucketName, stopped: Stopped) {
        let mut progress = self.progress();
        if stopped != Stopped::OtherSettings {
            progress.buckets.remove(bucket);
        }
        let difference = match stopped {
            Stopped::OtherSettings => "its TTL, versioning or S3 configuration differs",
            Stopped::Recreated => "all its keys are of an earlier bucket of that name",
            Stopped::Missing => "it is missing in the source",
        };
        let losses = progress.lost.entry(bucket.clone()).or_default();
        if !std::mem::replace(&mut losses.is_stopped, true) {
            self.remarks.warn(&format!(
                "the target keeps bucket {bucket} as it is: {difference}, and the mirror cannot rule out a loss in the source"
            ));
        }
    }

    /// Forgets the changes of a bucket whose successor has no task yet.
    pub(super) fn await_successor(&self, bucket: &BucketName) {
        let mut progress = self.progress();
        progress.buckets.remove(bucket);
        progress.awaits_successor = true;
    }

    pub(super) fn remove(&self, bucket: &BucketName) {
        self.progress().buckets.remove(bucket);
        self.progress().lost.remove(bucket);
        self.remarks.warn(&format!(
            "the source no longer has bucket {bucket}. The target's bucket stays, but lacks the keys whose deletes were copied before."
        ));
    }

    pub(super) fn note_buckets(&self, compared_at: Instant) {
        let mut progress = self.progress();
        progress.compared_at = compared_at;
        progress.awaits_successor = false;
    }

    /// Increments a count after a success.
    pub(super) fn count(&self, which: fn(&mut Counts) -> &mut u64) {
        let mut progress = self.progress();
        *which(&mut progress.counts) += 1;
        progress.failing = None;
    }

    pub(super) fn note_failure(&self, failure: Failure) {
        let mut progress = self.progress();
        let now = Instant::now();
        progress.counts.errors += 1;
        if progress.take_turn_to_warn() {
            let message = failure.message().trim_end_matches('.');
            // The first line of advice names a cause, such as a refused certificate. That on tokens names only the source's options.
            self.remarks.warn(
                &match failure.advice().first().filter(|it| *it != CREDENTIALS_ADVICE) {
                    Some(cause) => {
                        format!("{message} ({}). Retrying.", cause.trim_end_matches('.'))
                    }
                    None => format!("{message}. Retrying."),
                },
            );
        }
        let first_at = progress.failing.as_ref().map_or(now, |it| it.first_at);
        progress.failing = Some(Failing { first_at, latest_at: now, latest: failure });
    }

    /// Warns of something that delays changes, although no request for them has failed.
    pub(super) fn note_delay(&self, warning: &str) {
        if self.progress().take_turn_to_warn() {
            self.remarks.warn(warning);
        }
    }

    /// A scan finds the losses again. They count until it ends, because the mirror may stop before that.
    pub(super) fn begin_scan(&self, bucket: &BucketName) {
        if let Some(losses) = self.progress().lost.get_mut(&bucket.plain()) {
            losses.unconfirmed = losses.keys.keys().cloned().collect();
            losses.further_keys = 0;
        }
    }

    pub(super) fn end_scan(&self, bucket: &BucketName) {
        if let Some(losses) = self.progress().lost.get_mut(&bucket.plain()) {
            for key in std::mem::take(&mut losses.unconfirmed) {
                losses.keys.remove(&key);
            }
        }
    }

    /// Records what the source has lost of a key, and warns of it.
    pub(super) fn note_lost(&self, bucket: &BucketName, key: &Key, lost: Lost) {
        let mut progress = self.progress();
        let losses = progress.lost.entry(bucket.plain().detached()).or_default();
        losses.unconfirmed.remove(key);
        let known = losses.keys.remove(key);
        if known.as_ref() != Some(&lost) {
            match losses.keys.len().cmp(&WARNED_KEYS) {
                Ordering::Less => self.warn_of(&lost),
                Ordering::Equal => self.remarks.warn(&format!(
                    "further keys of bucket {} cannot be copied. With --once --json, the field error.lost names up to {}.",
                    bucket.plain(),
                    units::count(INCOMPLETE_KEYS as u64)
                )),
                Ordering::Greater => {}
            }
        }
        if losses.keys.len() < INCOMPLETE_KEYS {
            losses.keys.insert(key.detached(), lost);
        } else {
            losses.further_keys += 1;
        }
    }

    fn warn_of(&self, lost: &Lost) {
        match lost {
            Lost::Values(names) => {
                for name in names {
                    self.remarks.warn(&format!("cannot copy {name}: it is lost in the source"));
                }
            }
            Lost::Unwritable(name) => self.remarks.warn(&format!(
                "cannot copy {name}: it is corrupt in the target. kv repair ls, run against the target, says how to recover."
            )),
            Lost::Earlier(name) => self.remarks.warn(&format!(
                "the target keeps {name}: the source lacks a write of it, and may have lost that before the mirror knew its disks"
            )),
            Lost::Key(name) => self.remarks.warn(&format!(
                "the target keeps its state of {name}: the source may have lost writes with its replaced disks"
            )),
        }
    }

    pub(super) fn note_protected(&self, name: &str) {
        self.remarks.warn(&format!(
            "the target keeps a protected version of {name} that differs from the source, or whose lock does. It has all of the source's versions too."
        ));
    }

    /// Records that the target has a key as the source has it.
    pub(super) fn note_complete(&self, bucket: &BucketName, key: &Key) {
        if let Some(losses) = self.progress().lost.get_mut(&bucket.plain()) {
            losses.keys.remove(key);
        }
    }

    /// Whether keys of this bucket differ, and are not copied because the source may have lost writes.
    pub(super) fn keeps_keys(&self, bucket: &BucketName) -> bool {
        self.progress().lost.get(&bucket.plain()).is_some_and(Losses::keeps_keys)
    }

    /// Whether the mirror has warned that it does not copy this bucket.
    pub(super) fn has_skipped(&self, bucket: &BucketName) -> bool {
        self.progress().lost.get(bucket).is_some_and(Losses::is_skipped)
    }

    /// For a mirror that a signal has stopped. A fail-back continues after exit code 7, so that must mean that only lost values are
    /// missing.
    pub(super) fn check_no_change_held_back(&self) -> Outcome<()> {
        if !self.progress().lost.values().any(Losses::holds_back_changes) {
            return Ok(());
        }
        self.check_complete().map_err(|loss| {
            loss.with_code(ExitCode::Unknown).advise(
                "Until then the target lacks changes of the source. Do not move applications to it, and do not mirror in the other direction.",
            )
        })
    }

    /// Records why the target's lost values cannot be listed, if they cannot.
    pub(super) fn note_unchecked(&self, failure: Option<Failure>) {
        let before = std::mem::replace(&mut self.progress().unchecked, failure.clone());
        if let (None, Some(failure)) = (before, failure) {
            self.remarks.warn(&format!("the target has lost values, but the mirror {failure}"));
        }
    }

    /// Fails if a loss keeps the target from being equal to the source.
    pub(super) fn check_complete(&self) -> Outcome<()> {
        let progress = self.progress();
        let mut values = Vec::new();
        let mut keys = Vec::new();
        let mut earlier = Vec::new();
        let mut uncopied = Vec::new();
        for lost in progress.lost.values().flat_map(|it| it.keys.values()) {
            match lost {
                Lost::Values(names) => values.extend(names.iter().cloned()),
                Lost::Key(name) => keys.push(name.clone()),
                Lost::Earlier(name) => earlier.push(name.clone()),
                Lost::Unwritable(name) => uncopied.push(name.clone()),
            }
        }
        for (bucket, losses) in &progress.lost {
            if losses.is_stopped {
                keys.push(format!("bucket {bucket}"));
            }
            if losses.has_corrupt_configuration {
                uncopied.push(format!("bucket {bucket}"));
            }
        }
        let unnamed: usize = progress.lost.values().map(|it| it.further_keys).sum();
        let count = values.len() + keys.len() + earlier.len() + uncopied.len() + unnamed;
        if count == 0 {
            let Some(failure) = &progress.unchecked else { return Ok(()) };
            return Err(Failure::new(
                ExitCode::Damaged,
                format!("The target has lost values, but the mirror {failure}"),
            )
            .advise_all(failure.advice()));
        }
        let message = match keys.is_empty() {
            true if !earlier.is_empty() => "The target keeps keys that are missing, older or without a version in the source. The mirror did not know the source's disks when that happened, so it cannot rule out a loss.".into(),
            true if !uncopied.is_empty() => "The copy is incomplete because of corrupt records. Run kv repair ls against both clusters.".into(),
            true => format!(
                "The copy is complete except for {} that the source has lost.",
                units::plural(count as u64, "value")
            ),
            false => "The copy is incomplete: the source may have lost writes, so the target keeps what differs. Too many of its disks or nodes have changed, or the mirror has no record of them.".into(),
        };
        let mut failure = Failure::new(ExitCode::Damaged, message);
        if !values.is_empty() {
            failure = failure
                .advise("kv repair ls, run against the source, says how to remove a lost value. For an old version, run kv repair key KEY there.");
        }
        if unnamed > 0 {
            let unnamed = units::plural(unnamed as u64, "key");
            failure = failure.advise(format!(
                "Even --json omits {unnamed}. Compare exports of both clusters to find them."
            ));
        }
        if !keys.is_empty() {
            failure = failure
                .advise("The named keys include ordinary newer writes and deletes. Back up both clusters, and compare those keys.")
                .advise("Bring back only what was lost from the target's backup, with all versions: kv restore --bucket B --prefix P --existing replace.")
                .advise("That replaces every key that the backup has with the prefix. --existing keep adds only what the source lacks, deleted keys too.")
                .advise("If a deleted key is back in the source, remove it there with kv delete.");
            if progress.lost.values().any(|it| it.is_stopped) {
                failure = failure.advise("A restore with --prefix leaves a bucket's settings. Compare those of a named bucket in both clusters, and correct the source's with kv bucket set or through S3.");
            }
        } else if !earlier.is_empty() {
            failure = failure.advise("They can be lost only if a disk of the source was replaced since the last complete run. In that case, run kv backup create on the target, and restore the named keys with kv restore --bucket B --prefix P --existing replace.");
        }
        if !keys.is_empty() || !earlier.is_empty() {
            failure = failure
                .advise("Then accept the source as it is: run the mirror with --once --overwrite.");
        }
        Err(failure.detail("lost", [values, keys, earlier, uncopied].concat()))
    }

    /// The latest failure, if there has been nothing but failures for this long.
    pub(super) fn stuck_for(&self, time: Duration) -> Option<Failure> {
        let progress = self.progress();
        let failing = progress.failing.as_ref()?;
        (failing.latest_at >= failing.first_at + time).then(|| failing.latest.clone())
    }

    pub(super) fn counts(&self) -> Counts {
        self.progress().counts
    }

    pub(super) fn summary(&self) -> String {
        let Counts { written, deleted, unchanged, .. } = self.counts();
        format!(
            "{} written, {} deleted, {} unchanged",
            units::plural(written, "key"),
            units::count(deleted),
            units::count(unchanged)
        )
    }

    /// An upper bound for the age of the oldest change that the target lacks.
    pub(super) fn lag(&self) -> Duration {
        let progress = self.progress();
        let since_compared = progress.compared_at.elapsed();
        let lag_ms = |changes: &Arc<Changes>| {
            let heard_ms = changes.silent_owners().map_or(u64::MAX, |it| it.since_ms);
            changes.now_ms().saturating_sub(changes.queue().complete_ms().min(heard_ms))
        };
        let Some(longest_ms) = progress.buckets.values().map(lag_ms).max() else {
            return since_compared;
        };
        if progress.buckets.values().all(|it| it.queue().complete_ms() == 0) {
            // This includes the wait for the source's nodes.
            return progress.started_at.elapsed();
        }
        let longest = Duration::from_millis(longest_ms);
        if since_compared > BUCKETS_LATE { longest.max(since_compared) } else { longest }
    }

    /// Whether the first scan of each bucket is over, and all its keys are copied.
    pub(super) fn has_caught_up(&self) -> bool {
        let progress = self.progress();
        !progress.awaits_successor
            && progress.buckets.values().all(|it| it.queue().complete_ms() > 0)
    }

    /// Why the target may lack a change from before this time, if it may.
    pub(super) fn behind(&self, time: Instant) -> Option<String> {
        for (name, changes) in &self.progress().buckets {
            let at_ms = changes.now_ms().saturating_sub(time.elapsed().as_millis() as u64);
            let queue = changes.queue();
            let silent = queue.unheard(at_ms).count() as u64;
            if silent > 0 {
                return Some(format!(
                    "{} of the source did not answer",
                    units::plural(silent, "node")
                ));
            }
            if queue.needs_scan() {
                return Some(format!("the scan of bucket {name} has not finished"));
            }
            if queue.complete_ms() <= at_ms {
                let keys = units::plural(queue.len() as u64, "key");
                return Some(format!("{keys} of bucket {name} still to copy"));
            }
        }
        None
    }

    /// The keys that wait to be copied.
    pub(super) fn pending_keys(&self) -> usize {
        self.progress().buckets.values().map(|it| it.queue().len()).sum()
    }

    /// The keys that differ because of a loss in the source. A bucket that is not copied counts as one.
    pub(super) fn incomplete_keys(&self) -> usize {
        let count = |it: &Losses| it.keys.len() + it.further_keys + usize::from(it.is_skipped());
        self.progress().lost.values().map(count).sum()
    }
}
