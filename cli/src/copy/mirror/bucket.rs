//! Mirrors one bucket: copies the keys that the source's nodes report, and scans both clusters after a gap and once a day.
//!
//! A scan skips a key only if both digests equal a saved pair. Comparing only the source's would overlook a write to the target that timed
//! out and was applied later. A scan's deletes come last, so that it can refuse to delete most of the copy.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Seek};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use kvorum_client::changes::Changes;
use kvorum_protocol::message::{KeyState, KeyVersions};
use kvorum_protocol::{BucketSettings, Key};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::connect::explain;
use crate::copy::mirror::MirrorArguments;
use crate::copy::mirror::state::{Pair, read_pair, write_pair};
use crate::copy::mirror::status::Status;
use crate::copy::scan::{BATCH_KEYS, Batch, KeyRange, RETRY_PAUSE, Scan, lower};
use crate::copy::write::missing::{Done, Existing};
use crate::copy::write::pieces;
use crate::copy::write::salvage::{self, Salvaged};
use crate::copy::write::target::{Open, Target};
use crate::keys::transfer::{InFlight, deadline, has_large};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::units;

/// The batches of reported keys in flight. Each takes two round trips to the other region.
const BATCHES: usize = 16;

/// The large values that are copied at once. They have their own queue, so that they delay no small ones.
const LARGE_COPIES: usize = 4;

/// Fewer deletes, as of a released lock, stop a scan only if the whole source is empty.
pub(super) const GUARDED_DELETES: usize = 10;

const SCAN_EVERY: Duration = Duration::from_secs(24 * 3_600);

/// A scan's batch also ends after skipping this many keys, whose pairs it holds.
const SKIPPED_KEYS: usize = 10_000;

pub(super) struct BucketMirror {
    source: KeyRange,
    target: Target,
    changes: Arc<Changes>,
    pairs: PathBuf,
    overwrite: bool,
    large_copies: Semaphore,
    status: Arc<Status>,
}

/// The keys that a scan found only in the target, in a temporary file.
struct Extra {
    file: File,
    keys: usize,
    /// All keys of the target.
    of: usize,
}

impl BucketMirror {
    pub(super) fn new(
        [source, target]: [KeyRange; 2],
        settings: [&BucketSettings; 2],
        options: &MirrorArguments,
        pairs: PathBuf,
        status: Arc<Status>,
    ) -> BucketMirror {
        let KeyRange { client, bucket, .. } = source.clone();
        let open: Open =
            Box::new(move |key, value| pieces::of_value(&client, (&bucket, key), value, ..));
        let target =
            Target::new(target, settings, (Existing::Replace, deadline(&options.connection)), open);
        let changes = Arc::new(source.keys().changes(""));
        status.add(source.bucket.plain().into_owned(), changes.clone());
        BucketMirror {
            source,
            target,
            changes,
            pairs,
            overwrite: options.overwrite,
            large_copies: Semaphore::new(LARGE_COPIES),
            status,
        }
    }

    /// Runs until a failure that needs an operator.
    pub(super) async fn run(self: Arc<Self>) -> Failure {
        let (mut batches, mut large, mut scan) = (JoinSet::new(), JoinSet::new(), JoinSet::new());
        let (mut waiting, mut scanned_at) = (VecDeque::new(), Instant::now());
        loop {
            // The daily scan follows no gap, so it does not count as lag.
            if scan.is_empty()
                && self.changes.has_positions()
                && (self.changes.queue().begin_scan() || scanned_at.elapsed() >= SCAN_EVERY)
            {
                scan.spawn(self.clone().scan());
            }
            while batches.len() < BATCHES {
                let (this, keys) = (self.clone(), self.changes.queue().take(BATCH_KEYS));
                if keys.is_empty() {
                    break;
                }
                batches.spawn(async move { this.copy(keys, false).await.large });
            }
            while large.len() < LARGE_COPIES
                && let Some(key) = waiting.pop_front()
            {
                large.spawn(self.clone().copy_large(key));
            }
            tokio::select! {
                Some(keys) = batches.join_next() => waiting.extend(keys.expect("a copy does not panic")),
                Some(copied) = large.join_next() => drop(copied.expect("a copy does not panic")),
                Some(scanned) = scan.join_next() => match scanned.expect("a scan does not panic") {
                    Ok(()) => scanned_at = Instant::now(),
                    Err(failure) => return failure,
                },
                () = self.changes.polled() => if let Some(error) = self.changes.error() {
                    let failure = explain::read("poll the source", &error, &self.source.client.topology());
                    if error.is_permanent() && failure.code() != ExitCode::NotFound {
                        return failure;
                    }
                    self.status.note_failure(failure);
                },
            }
        }
    }

    /// Copies keys that were taken from the queue, and finishes them there. Those with large values wait, unless `with_large` is set.
    async fn copy(&self, keys: Vec<Key>, with_large: bool) -> Copied {
        let (ours, theirs) = join(self.source.read(&keys), self.target.range.read(&keys)).await;
        let (mut copied, mut writes, mut digests, mut failed) =
            (Copied::default(), Vec::new(), Vec::new(), Vec::new());
        for (key, states) in keys.into_iter().zip(ours.into_iter().zip(theirs)) {
            match states {
                (Err(failure), _) => failed.push((key, failure)),
                (_, Err(failure)) => failed.push((key, of_target(&failure))),
                (Ok(ours), _) if !with_large && has_large(&ours.versions) => copied.large.push(key),
                (Ok(KeyState { digest, versions, .. }), Ok(theirs)) => {
                    let wanted = KeyVersions { key, versions };
                    if self.target.is_equal(&wanted, &theirs).await == Ok(true) {
                        self.status.count(|it| &mut it.unchanged);
                        self.status.note_complete(&self.source.bucket, &wanted.key);
                        self.changes.queue().finish(&wanted.key, true);
                        copied.equal.push((wanted.key, [digest, theirs.digest]));
                    } else {
                        writes.push((wanted, Some(theirs)));
                        digests.push(digest);
                    }
                }
            }
        }
        for ((done, (wanted, _)), digest) in
            self.write(&writes, with_large).await.into_iter().zip(writes).zip(digests)
        {
            match done.and_then(|salvaged| self.note_lost(&wanted, salvaged)) {
                Ok(Done::Written) if digest == 0 => self.status.count(|it| &mut it.deleted),
                Ok(Done::Written) => self.status.count(|it| &mut it.written),
                Ok(Done::Unchanged) => self.status.count(|it| &mut it.unchanged),
                Ok(Done::Kept) => {}
                Err(failure) => {
                    failed.push((wanted.key, failure));
                    continue;
                }
            }
            self.changes.queue().finish(&wanted.key, true);
            copied.written.push((wanted, digest));
        }
        if let Some((_, failure)) = failed.first() {
            self.pause_after(failure.clone()).await;
            failed.iter().for_each(|(key, _)| self.changes.queue().finish(key, false));
        }
        copied
    }

    async fn write(
        &self,
        keys: &[(KeyVersions, Option<KeyState>)],
        with_large: bool,
    ) -> Vec<Outcome<Salvaged>> {
        if with_large {
            let mut written = Vec::new();
            for (wanted, _) in keys {
                written.push(Box::pin(salvage::write(&self.target, wanted)).await);
            }
            return written;
        }
        let written = self.target.write(keys).await;
        written.into_iter().map(|done| done.map(Salvaged::complete)).collect()
    }

    /// Reports the versions that could not be copied. Retrying would not help, so the key waits for its next change or the next scan.
    fn note_lost(&self, wanted: &KeyVersions, salvaged: Salvaged) -> Outcome<Done> {
        let (bucket, key) = (&self.source.bucket, &wanted.key);
        let name = |version| self.source.name_version(key, version, wanted.versions.len());
        match salvaged.lost.is_empty() {
            true => self.status.note_complete(bucket, key),
            false => {
                self.status.note_lost(bucket, key, salvaged.lost.iter().map(name).collect())?
            }
        }
        Ok(salvaged.done)
    }

    async fn copy_large(self: Arc<Self>, key: Key) -> Copied {
        let _permit = self.large_copies.acquire().await;
        self.copy(vec![key], true).await
    }

    async fn pause_after(&self, failure: Failure) {
        self.status.note_failure(failure);
        sleep(RETRY_PAUSE).await;
    }
}

#[derive(Default)]
struct Copied {
    equal: Vec<Pair>,
    /// What was written, each with its digest in the source.
    written: Vec<(KeyVersions, u128)>,
    /// The keys that are still taken, because they have large values.
    large: Vec<Key>,
}

fn of_target(failure: &Failure) -> Failure {
    Failure::new(failure.code(), format!("in the target: {failure}"))
}

/// Scans.
impl BucketMirror {
    async fn scan(self: Arc<Self>) -> Outcome<()> {
        let unwritable = |error| Failure::file("write", &self.pairs, &error);
        let extra = self.compare().await.map_err(unwritable)?;
        if !self.overwrite
            && extra.keys * 2 > extra.of
            && (extra.keys >= GUARDED_DELETES || self.source.cluster_looks_empty().await)
            && self.count_deletes(&extra).await.map_err(unwritable)? * 2 > extra.of
        {
            let (keys, of) =
                (units::count(extra.keys as u64), units::plural(extra.of as u64, "key"));
            return Err(Failure::new(ExitCode::Refused, format!("the source lacks {keys} of the {of} in the target's bucket {}, so the mirror stopped instead of deleting them", self.source.bucket.plain()))
                .advise("If the source has lost data, the target still has it. If the deletes are intended, run the mirror with --once --overwrite."));
        }
        let mut deletes = InFlight::new();
        for keys in extra.batches().map_err(unwritable)? {
            deletes
                .begin(
                    Batch::<Key>::new().weight(),
                    self.clone().copy_listed(keys.map_err(unwritable)?, Vec::new()),
                )
                .await;
        }
        while deletes.next().await.is_some() {}
        self.changes.queue().end_scan();
        self.status.count(|it| &mut it.scans);
        Ok(())
    }

    /// Copies the source's keys that differ from their saved pairs, and saves the new pairs.
    async fn compare(self: &Arc<Self>) -> io::Result<Extra> {
        let (new, mut old) =
            (self.pairs.with_extension("new"), BufReader::new(File::open(&self.pairs)?));
        let mut saved = std::iter::from_fn(move || read_pair(&mut old).ok()).peekable();
        let mut out = BufWriter::new(File::create(&new)?);
        let (mut extra, mut keys, mut of) =
            (BufWriter::new(tempfile::tempfile_in(new.with_file_name("."))?), 0, 0);
        let (mut ours, mut theirs, mut copies) =
            (self.source.scan(), self.target.range.scan(), InFlight::new());
        loop {
            let (mut batch, mut skipped) = (Batch::new(), Vec::new());
            while batch.has_room()
                && skipped.len() < SKIPPED_KEYS
                && let Some(key) = lower(self.peek(&mut ours).await, self.peek(&mut theirs).await)
            {
                while saved.next_if(|it| it.0 < key).is_some() {}
                let (source, target) = (ours.take(&key), theirs.take(&key));
                of += usize::from(target.is_some());
                let Some(source) = source else {
                    keys += 1;
                    write_pair(&mut extra, &(key, [0; 2]))?;
                    continue;
                };
                let listed = [source.digest, target.and_then(|it| it.digest)];
                match saved.next_if(|it| it.0 == key && it.1.map(Some) == listed) {
                    Some(pair) => {
                        self.status.count(|it| &mut it.unchanged);
                        skipped.push(pair);
                    }
                    None => batch.push(key, source.value_bytes),
                }
            }
            if batch.items.is_empty() && skipped.is_empty() {
                break;
            }
            let ended =
                copies.begin(batch.weight(), self.clone().copy_listed(batch.items, skipped)).await;
            ended.iter().flatten().try_for_each(|pair| write_pair(&mut out, pair))?;
        }
        while let Some(pairs) = copies.next().await {
            pairs.iter().try_for_each(|pair| write_pair(&mut out, pair))?;
        }
        out.into_inner()?;
        fs::rename(new, &self.pairs)?;
        Ok(Extra { file: extra.into_inner()?, keys, of })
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

    /// Copies a scan's keys, and adds those that then read as equal to `pairs`.
    async fn copy_listed(self: Arc<Self>, mut keys: Vec<Key>, mut pairs: Vec<Pair>) -> Vec<Pair> {
        keys.retain(|key| self.changes.queue().claim(key));
        let mut small = self.copy(keys, false).await;
        let large = join_all(small.large.drain(..).map(|key| self.clone().copy_large(key))).await;
        for Copied { equal, written, .. } in large.into_iter().chain([small]) {
            pairs.extend(equal);
            let keys = Vec::from_iter(written.iter().map(|(wanted, _)| wanted.key.clone()));
            for ((wanted, digest), found) in
                written.into_iter().zip(self.target.range.read(&keys).await)
            {
                if let Ok(found) = found
                    && self.target.is_equal(&wanted, &found).await == Ok(true)
                {
                    pairs.push((wanted.key, [digest, found.digest]));
                }
            }
        }
        pairs.sort_unstable();
        pairs
    }

    /// Counts the extra keys again, without those whose deletion or creation the source has reported during the scan.
    async fn count_deletes(&self, extra: &Extra) -> io::Result<usize> {
        let listed_ms = self.changes.now_ms();
        while self.changes.queue().read_through_ms() <= listed_ms {
            sleep(RETRY_PAUSE).await;
        }
        let mut deletes = 0;
        for keys in extra.batches()? {
            let keys = keys?;
            let (ours, theirs) = join(self.source.read(&keys), self.target.range.read(&keys)).await;
            let is_delete = |(ours, theirs): &(Outcome<KeyState>, Outcome<KeyState>)| {
                !ours.as_ref().is_ok_and(|it| it.digest != 0)
                    && !theirs.as_ref().is_ok_and(|it| it.digest == 0)
            };
            deletes += ours.into_iter().zip(theirs).filter(is_delete).count();
        }
        Ok(deletes)
    }
}

impl Extra {
    fn batches(&self) -> io::Result<impl Iterator<Item = io::Result<Vec<Key>>>> {
        let mut input = BufReader::new(&self.file);
        input.rewind()?;
        Ok((0..self.keys).step_by(BATCH_KEYS).map(move |first| {
            (first..self.keys.min(first + BATCH_KEYS))
                .map(|_| Ok(read_pair(&mut input)?.0))
                .collect()
        }))
    }
}
