//! Compares all keys of a bucket in both clusters.
//!
//! A scan skips a key only if both digests equal a saved pair. Comparing only the source's would overlook a write to the target that timed
//! out and was applied later. A scan first updates the keys that both clusters have. Then it refuses to delete most of the copy, or else
//! creates and deletes the others. If new keys came earlier, they would make the same deletes look like a minority to a repeated scan.
//!
//! A listed key may have no value: a stale replica lists a deleted key, and delete markers and expired versions look like values. Such keys are read
//! before they count as present.
//!
//! A digest does not show that a large value's fragments are gone, and no node reports a value of which it has none. So a scan reads the
//! target's large values after the target has lost disks. With `--overwrite`, it reads those that have no saved pair.

use std::fs::File;
use std::io::{self, BufReader, BufWriter};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures_util::future::{join, join_all};
use kvorum_protocol::message::{KeyDigest, KeyState};
use kvorum_protocol::{Key, MergeRule};
use tokio::time::sleep;

use crate::copy::GUARDED_DELETES;
use crate::copy::disks::Loss;
use crate::copy::mirror::bucket::{BucketMirror, Copied};
use crate::copy::mirror::created::CreatedSet;
use crate::copy::mirror::key_file::KeyFile;
use crate::copy::mirror::state::{Pair, read_pair, replace_pairs, write_pair};
use crate::copy::scan::{Batch, KeyRange, RETRY_PAUSE, Scan, has_value, is_lasting, lower};
use crate::keys::in_flight::InFlight;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::create_state;
use crate::terminal::output::units;

/// A scan's batch also ends after skipping this many keys, whose pairs it holds.
const SKIPPED_KEYS: usize = 10_000;

/// How often a scan looks whether the source's nodes have answered a further poll.
const POLL_CHECK_EVERY: Duration = Duration::from_millis(20);

/// The keys of both clusters, as a scan has found them.
struct FoundKeys {
    /// Those that may have a value only in the target.
    extra: KeyFile,
    /// Those that may have one in both.
    shared: KeyFile,
    /// Those that have one only in the source, in ascending order.
    missing: KeyFile,
}

impl FoundKeys {
    /// Sorts in the keys of a finished batch, and saves its pairs.
    fn add_batch(&mut self, batch: CopiedBatch, pairs: &mut BufWriter<File>) -> io::Result<()> {
        for key in batch.emptied {
            self.extra.push(key)?;
        }
        for key in batch.shared {
            self.shared.push(key)?;
        }
        for (key, value_bytes) in batch.missing {
            self.missing.push_sized(key, value_bytes)?;
        }
        batch.pairs.iter().try_for_each(|pair| write_pair(pairs, pair))
    }
}

/// A batch of a scan, once it is copied.
#[derive(Default)]
struct CopiedBatch {
    pairs: Vec<Pair>,
    /// Of the keys that had to be read first: those that have a value only in the target, and those with one in both clusters.
    emptied: Vec<Key>,
    shared: Vec<Key>,
    /// The keys that have a value only in the source, with its size. They are not copied yet.
    missing: Vec<(Key, u64)>,
}

/// How many of the target's keys a scan would delete.
#[derive(Clone, Copy, Default)]
struct Deletes {
    keys: usize,
    of: usize,
}

impl Deletes {
    fn are_most(self) -> bool {
        self.keys * 2 > self.of
    }
}

/// The guard's two counts. Either of them can stop the mirror.
#[derive(Default)]
struct Counts {
    all: Deletes,
    /// Without the keys that were [created](super::created) since a scan last passed the guard.
    older: Deletes,
    created: CreatedSet,
}

impl Counts {
    fn add(&mut self, key: &Key, is_deleted: bool) {
        self.all.keys += usize::from(is_deleted);
        self.all.of += 1;
        if !self.created.contains(key) {
            self.older.keys += usize::from(is_deleted);
            self.older.of += 1;
        }
    }
}

impl BucketMirror {
    pub(super) async fn scan(self: Arc<Self>) -> Outcome<()> {
        let bucket = &self.source.bucket;
        self.configuration.await_gateways().await;
        let (began, began_at) = (Instant::now(), SystemTime::now());
        let disks = self.nodes.source_disks(began).await;
        self.guard.observe(&disks)?;
        self.suspect_earlier_loss(&disks)?;
        let mut target_disks = self.nodes.target_disks_quickly(began).await;
        if self.target_guard.loss(&target_disks) == Loss::Unknown {
            target_disks = self.nodes.target_disks(began).await;
        }
        let follows_loss = self.target_guard.loss(&target_disks) != Loss::Impossible;
        self.status.begin_scan(bucket);
        self.clone().replace_lost_copies(began).await;
        let unwritable = |error| Failure::file("write", &self.pairs, &error);
        let mut found = self.compare(follows_loss, began_at).await.map_err(unwritable)?;
        let at_worst = Deletes { keys: found.extra.len(), of: found.extra.len() };
        let is_guarded = !self.overwrite && !self.only_compares;
        if is_guarded && found.extra.len() + found.missing.len() > 0 {
            self.await_poll().await;
        }
        if is_guarded && self.are_too_many(at_worst).await {
            let counts = self.count_deletes(&mut found).await.map_err(unwritable)?;
            for deletes in [counts.all, counts.older] {
                if self.are_too_many(deletes).await {
                    self.keep_refused_deletes(&mut found.extra)?;
                    return Err(self.refusal(deletes, self.guard.loss(&disks)));
                }
            }
        }
        if found.extra.len() > 0 && self.marks().suspects_earlier_loss {
            // Otherwise the scan could take a new delete for a loss.
            self.await_reported_changes().await;
        }
        self.note_passed_guard()?;
        self.copy_missing(&mut found.missing, began_at).await.map_err(unwritable)?;
        let mut deletes = InFlight::new();
        for keys in found.extra.batches().map_err(unwritable)? {
            let delete = self.clone().copy_listed(keys.map_err(unwritable)?, Vec::new());
            deletes.begin(Batch::<Key>::new().weight(), delete).await;
        }
        while deletes.next().await.is_some() {}
        self.status.end_scan(bucket);
        let has_kept_keys = self.status.keeps_keys(bucket) || !self.marks().scanned.is_empty();
        self.guard.end_comparison(&disks, has_kept_keys)?;
        self.judge_earlier_loss(&disks, has_kept_keys)?;
        self.guard.confirm()?;
        if follows_loss {
            let has_unfinished_keys = !self.marks().scanned.is_empty();
            self.target_guard.end_comparison(&target_disks, has_unfinished_keys)?;
        }
        self.changes.queue().end_scan();
        self.status.count(|it| &mut it.scans);
        Ok(())
    }

    /// Waits until a gap during the listing would be known. The source may have been emptied behind the listing.
    async fn await_poll(&self) {
        let listed_ms = self.changes.now_ms();
        while self.changes.queue().polled_ms() <= listed_ms {
            sleep(POLL_CHECK_EVERY).await;
        }
    }

    /// Waits until the changes that the source has had so far are reported and copied.
    async fn await_reported_changes(&self) {
        let listed_ms = self.changes.now_ms();
        while self.changes.queue().read_through_ms() <= listed_ms {
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn are_too_many(&self, deletes: Deletes) -> bool {
        deletes.are_most()
            && (deletes.keys >= GUARDED_DELETES || self.source.cluster_looks_empty().await)
    }

    fn refusal(&self, deletes: Deletes, loss: Loss) -> Failure {
        let bucket = self.source.bucket.plain();
        let keys = units::count(deletes.keys as u64);
        let of = units::plural(deletes.of as u64, "key");
        let message = format!(
            "the source lacks {keys} of the {of} in the target's bucket {bucket}, so the mirror stopped instead of deleting them"
        );
        let mut failure = Failure::new(ExitCode::Refused, message);
        if loss == Loss::Possible {
            failure = failure.advise(format!("Enough of the source's disks were replaced to lose these keys. To bring them back, run kv backup create --bucket {bucket} on the target, and kv restore --existing keep on the source."));
        }
        failure.advise(format!(
            "If the source has lost data, the target still has it. If the deletes are intended, run the mirror with --once --overwrite --bucket {bucket}."
        ))
    }

    /// Copies the keys of both clusters that differ from their saved pairs, and saves the new pairs. No pair counts if the scan `follows_loss` in
    /// the target.
    async fn compare(
        self: &Arc<Self>,
        follows_loss: bool,
        began: SystemTime,
    ) -> io::Result<FoundKeys> {
        let new = self.pairs.with_extension("new");
        let mut saved = self.saved_pairs()?.take_while(|_| !follows_loss).peekable();
        let mut out = BufWriter::new(create_state(&new)?);
        let key_file = || KeyFile::in_directory(&new.with_file_name("."));
        let mut found = FoundKeys { extra: key_file()?, shared: key_file()?, missing: key_file()? };
        let mut ours = self.source.scan();
        let mut theirs = self.copier.target.range.scan();
        let mut copies = InFlight::new();
        loop {
            let mut batch = Batch::new();
            let mut skipped = Vec::new();
            let mut doubted = Vec::new();
            let mut missing = Vec::new();
            while batch.has_room()
                && skipped.len() + missing.len() < SKIPPED_KEYS
                && let Some(key) = lower(self.peek(&mut ours).await, self.peek(&mut theirs).await)
            {
                while saved.next_if(|(saved, _)| *saved < key).is_some() {}
                let target = theirs.take(&key);
                let Some(source) = ours.take(&key) else {
                    found.extra.push(key)?;
                    continue;
                };
                let Some(target) = target else {
                    missing.push((key.detached(), source.value_bytes));
                    continue;
                };
                let listed = [source.digest, target.digest];
                let pair =
                    saved.next_if(|(saved, digests)| *saved == key && digests.map(Some) == listed);
                if pair.is_some() || self.shows_value(&source) && self.shows_value(&target) {
                    found.shared.push(key.clone())?;
                } else {
                    // The copy may change what the target has, so it is read first.
                    doubted.push((key.clone(), source.value_bytes));
                }
                match pair {
                    Some(pair) => {
                        self.status.count(|it| &mut it.unchanged);
                        skipped.push(pair);
                    }
                    None => batch.push(key, source.value_bytes),
                }
            }
            if batch.items.is_empty() && skipped.is_empty() && missing.is_empty() {
                break;
            }
            if follows_loss || self.overwrite {
                self.marks().damaged.extend(batch.items.iter().cloned());
            }
            let weight = batch.weight();
            let sorted = CopiedBatch { pairs: skipped, missing, ..CopiedBatch::default() };
            let copy = self.clone().copy_shared(batch.items, doubted, sorted);
            for ended in copies.begin(weight, copy).await {
                found.add_batch(ended, &mut out)?;
            }
        }
        while let Some(ended) = copies.next().await {
            found.add_batch(ended, &mut out)?;
        }
        replace_pairs(&self.pairs, (&new, out.into_inner()?), began)?;
        Ok(found)
    }

    /// Whether a listed key certainly has a value: its replicas agree, and its rule has no versions that a read would not return.
    fn shows_value(&self, listed: &KeyDigest) -> bool {
        let rule = self.source_bucket.settings.rule;
        listed.digest.is_some() && !matches!(rule, MergeRule::Consensus | MergeRule::LossyLww)
    }

    /// Copies keys, except for the `doubted` ones that have a value in only one cluster. Adds the results to `batch`.
    async fn copy_shared(
        self: Arc<Self>,
        mut keys: Vec<Key>,
        doubted: Vec<(Key, u64)>,
        mut batch: CopiedBatch,
    ) -> CopiedBatch {
        let names = Vec::from_iter(doubted.iter().map(|(key, _)| key.clone()));
        let (ours, theirs) =
            join(self.source.read(&names), self.copier.target.range.read(&names)).await;
        for ((key, value_bytes), (ours, theirs)) in
            doubted.into_iter().zip(ours.into_iter().zip(theirs))
        {
            let is_in_source = ours.is_ok_and(|it| has_value(&it.versions));
            let may_be_in_target = theirs.map_or(true, |it| has_value(&it.versions));
            match (is_in_source, may_be_in_target) {
                (false, true) => batch.emptied.push(key),
                (true, true) => batch.shared.push(key),
                (true, false) => batch.missing.push((key, value_bytes)),
                (false, false) => {}
            }
        }
        batch.missing.sort_unstable();
        keys.retain(|key| {
            let is_missing = batch.missing.binary_search_by(|(other, _)| other.cmp(key)).is_ok();
            !is_missing && batch.emptied.binary_search(key).is_err()
        });
        batch.pairs = self.copy_listed(keys, std::mem::take(&mut batch.pairs)).await;
        batch
    }

    /// Copies the keys that the target lacks, and merges their pairs into the saved ones.
    async fn copy_missing(
        self: &Arc<Self>,
        missing: &mut KeyFile,
        began: SystemTime,
    ) -> io::Result<()> {
        if missing.len() == 0 {
            return Ok(());
        }
        let new = self.pairs.with_extension("new");
        let mut saved = self.saved_pairs()?.peekable();
        let mut out = BufWriter::new(create_state(&new)?);
        let mut merge = |pairs: Vec<Pair>| {
            pairs.iter().try_for_each(|pair| {
                while let Some(earlier) = saved.next_if(|(key, _)| *key < pair.0) {
                    write_pair(&mut out, &earlier)?;
                }
                write_pair(&mut out, pair)
            })
        };
        let mut copies = InFlight::new();
        for batch in missing.sized_batches()? {
            let batch = batch?;
            while !self.changes.queue().has_room_for_scan() {
                sleep(RETRY_PAUSE).await;
            }
            let weight = batch.weight();
            let copy = self.clone().copy_listed(batch.items, Vec::new());
            for pairs in copies.begin(weight, copy).await {
                merge(pairs)?;
            }
        }
        while let Some(pairs) = copies.next().await {
            merge(pairs)?;
        }
        saved.try_for_each(|pair| write_pair(&mut out, &pair))?;
        replace_pairs(&self.pairs, (&new, out.into_inner()?), began)
    }

    fn saved_pairs(&self) -> io::Result<impl Iterator<Item = Pair> + use<>> {
        let mut file = BufReader::new(File::open(&self.pairs)?);
        Ok(std::iter::from_fn(move || read_pair(&mut file).ok()))
    }

    /// The next key of a listing, however long its cluster is unavailable. It waits while many keys have failed.
    async fn peek(&self, scan: &mut Scan) -> Option<Key> {
        loop {
            match scan.peek().await {
                Ok(key) if self.changes.queue().has_room_for_scan() => return key,
                Ok(_) => sleep(RETRY_PAUSE).await,
                Err(failure) => self.pause_after(failure).await,
            }
        }
    }

    /// Retains the keys that a scan may copy itself. The others are in the queue because of a reported change. They are marked too, or
    /// the scan could end without a difference while one of them has yet to show a loss.
    fn claim(&self, keys: &mut Vec<Key>) {
        // No key is finished while the marks are locked.
        let mut marks = self.marks();
        marks.scanned.extend(keys.iter().cloned());
        keys.retain(|key| self.changes.queue().claim(key));
    }

    /// Copies a scan's keys, and adds those that then read as equal to `pairs`.
    pub(super) async fn copy_listed(
        self: Arc<Self>,
        mut keys: Vec<Key>,
        mut pairs: Vec<Pair>,
    ) -> Vec<Pair> {
        self.claim(&mut keys);
        let mut small = self.copy(keys, false).await;
        let large = join_all(small.large.drain(..).map(|key| self.clone().copy_large(key))).await;
        for Copied { equal, written, .. } in large.into_iter().chain([small]) {
            pairs.extend(equal);
            let keys = Vec::from_iter(written.iter().map(|(wanted, _)| wanted.key.clone()));
            for ((wanted, digest), found) in
                written.into_iter().zip(self.copier.target.range.read(&keys).await)
            {
                if let Ok(found) = found
                    && self.copier.is_equal(&wanted, &found).await == Ok(true)
                {
                    pairs.push((wanted.key, [digest, found.digest]));
                }
            }
        }
        pairs.sort_unstable();
        pairs
    }

    /// Counts the keys that have a value only in the target, without those whose deletion the source has reported during the scan. The
    /// totals omit the keys that have only delete markers, or expire soon.
    async fn count_deletes(&self, found: &mut FoundKeys) -> io::Result<Counts> {
        self.await_reported_changes().await;
        let mut counts = Counts::default();
        for keys in found.extra.batches()? {
            self.count(&keys?, true, &mut counts).await?;
        }
        let follows_gap = self.changes.queue().is_scan_due();
        for keys in found.shared.batches()? {
            // Once the deletes are no majority, the exact totals do not matter.
            if !counts.all.are_most() && !counts.older.are_most() {
                break;
            }
            self.count(&keys?, follows_gap, &mut counts).await?;
        }
        Ok(counts)
    }

    /// Adds the target's keys among these to the counts. They are read in the source too if it `may_lack` them.
    async fn count(&self, keys: &[Key], may_lack: bool, counts: &mut Counts) -> io::Result<()> {
        let target = &self.copier.target.range;
        let doubted = if may_lack { keys } else { &[] };
        let (ours, theirs) = join(
            self.read_when_available(&self.source, doubted),
            self.read_when_available(target, keys),
        )
        .await;
        // A key is saved before it is created, so this covers all that were just read.
        self.created.read_into(&mut counts.created)?;
        let now_ms = target.client.time_ms();
        for (index, (key, theirs)) in keys.iter().zip(theirs).enumerate() {
            // A corrupt key counts as a value in the target, and as none in the source, so that the guard errs towards stopping.
            if theirs.is_ok_and(|it| !is_lasting(&it.versions, now_ms)) {
                continue;
            }
            let is_missing =
                |ours: &Outcome<KeyState>| !ours.as_ref().is_ok_and(|it| has_value(&it.versions));
            counts.add(key, ours.get(index).is_some_and(is_missing));
        }
        Ok(())
    }

    /// Reads keys, however long their cluster is unavailable.
    async fn read_when_available(&self, range: &KeyRange, keys: &[Key]) -> Vec<Outcome<KeyState>> {
        loop {
            let states = range.read(keys).await;
            let mut failures = states.iter().filter_map(|state| state.as_ref().err());
            match failures.find(|it| !matches!(it.code(), ExitCode::Damaged | ExitCode::NotFound)) {
                Some(failure) => self.pause_after(failure.clone()).await,
                None => return states,
            }
        }
    }
}
