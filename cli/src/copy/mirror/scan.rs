//! Compares all keys of a bucket in both clusters.
//!
//! A scan skips a key only if both digests equal a saved pair. Comparing only the source's would overlook a write to the target that timed
//! out and was applied later. A scan's deletes come last, so that it can refuse to delete most of the copy.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Seek};
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{join, join_all};
use kvorum_protocol::Key;
use kvorum_protocol::message::KeyState;
use tokio::time::sleep;

use crate::copy::GUARDED_DELETES;
use crate::copy::mirror::bucket::{BucketMirror, Copied};
use crate::copy::mirror::state::{Pair, read_pair, write_pair};
use crate::copy::scan::{BATCH_KEYS, Batch, RETRY_PAUSE, Scan, lower};
use crate::keys::in_flight::InFlight;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{read_state, write_state};
use crate::terminal::output::units;

/// A scan's batch also ends after skipping this many keys, whose pairs it holds.
const SKIPPED_KEYS: usize = 10_000;

/// The keys that a scan found only in the target, in a temporary file.
struct Extra {
    file: File,
    keys: usize,
    /// All keys of the target.
    of: usize,
}

impl BucketMirror {
    pub(super) async fn scan(self: Arc<Self>) -> Outcome<()> {
        let (bucket, began) = (&self.source.bucket, Instant::now());
        let disks = self.nodes.source_disks(began).await;
        self.guard.observe(&disks)?;
        self.status.forget_losses(bucket);
        self.clone().replace_lost_copies(began).await;
        let unwritable = |error| Failure::file("write", &self.pairs, &error);
        let mut extra = self.compare().await.map_err(unwritable)?;
        // A refused scan has copied the source's new keys. They must not make the same deletes look like a minority.
        let refusal = self.pairs.with_extension("refused");
        let earlier = read_state(&refusal)?.and_then(|it| String::from_utf8(it).ok()?.parse().ok());
        extra.of = extra.of.min(earlier.unwrap_or(usize::MAX)).max(extra.keys);
        if !self.overwrite
            && extra.keys * 2 > extra.of
            && (extra.keys >= GUARDED_DELETES || self.source.cluster_looks_empty().await)
            && self.count_deletes(&extra).await.map_err(unwritable)? * 2 > extra.of
        {
            write_state(&refusal, extra.of.to_string().as_bytes())?;
            let (keys, of) =
                (units::count(extra.keys as u64), units::plural(extra.of as u64, "key"));
            return Err(Failure::new(ExitCode::Refused, format!("the source lacks {keys} of the {of} in the target's bucket {}, so the mirror stopped instead of deleting them", self.source.bucket.plain()))
                .advise(format!("If the source has lost data, the target still has it. If the deletes are intended, run the mirror with --once --overwrite --bucket {}.", self.source.bucket.plain())));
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
        if earlier.is_some() {
            fs::remove_file(&refusal).map_err(unwritable)?;
        }
        match self.overwrite {
            true => self.guard.accept(&disks)?,
            false => self.guard.end_scan(
                &disks,
                self.status.keeps_keys(bucket) || !self.marks().unreported.is_empty(),
            )?,
        }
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
            (self.source.scan(), self.copier.target.range.scan(), InFlight::new());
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
    pub(super) async fn copy_listed(
        self: Arc<Self>,
        mut keys: Vec<Key>,
        mut pairs: Vec<Pair>,
    ) -> Vec<Pair> {
        keys.retain(|key| self.changes.queue().claim(key));
        self.marks().unreported.extend(keys.iter().cloned());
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

    /// Counts the extra keys again, without those whose deletion or creation the source has reported during the scan.
    async fn count_deletes(&self, extra: &Extra) -> io::Result<usize> {
        let listed_ms = self.changes.now_ms();
        while self.changes.queue().read_through_ms() <= listed_ms {
            sleep(RETRY_PAUSE).await;
        }
        let mut deletes = 0;
        for keys in extra.batches()? {
            let keys = keys?;
            let (ours, theirs) =
                join(self.source.read(&keys), self.copier.target.range.read(&keys)).await;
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
