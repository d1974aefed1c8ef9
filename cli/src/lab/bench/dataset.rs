//! The keys of a benchmark: loading them before the workloads, and verifying them afterwards.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum_client::bucket::{BatchPutRequest, PutRequest};
use kvorum_client::{Bucket, Client, Config, ErrorKind, OperationError};
use kvorum_protocol::message::{GetOutcome, PutItem, PutOutcome};
use kvorum_protocol::{BucketName, Replaces, RequestError};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::lab::bench::arguments::{KeyArguments, RunArguments};
use crate::lab::bench::recorder::OVERLOADED;
use crate::lab::bench::site::Site;
use crate::lab::bench::workload::{Keys, Known};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};

/// The connections, keys and options shared by all workloads of a run.
pub(crate) struct Bench {
    /// `--connections` clients, each with its own connections to the nodes.
    pub(crate) clients: Vec<Client>,
    pub(crate) bucket: BucketName,
    pub(crate) keys: Arc<Keys>,
    pub(crate) value: Bytes,
    pub(crate) options: RunArguments,
    /// How long an operation may take.
    pub(crate) deadline: Duration,
}

impl Bench {
    /// Connects to the cluster and, unless `--no-load` is given, loads the keys.
    pub(crate) async fn prepare(
        site: &Site<'_>,
        options: &RunArguments,
        output: Output,
    ) -> Outcome<Arc<Bench>> {
        // All clients of a benchmark use the same W, so grouped gets miss nothing.
        let grouped = |config: Config| config.group_gets(true);
        let clients = site.connect(options.load.connections.into(), grouped).await?;
        let bucket = options.keys.bucket.parse::<BucketName>();
        let bucket = bucket.map_err(|error| Failure::usage(format!("--bucket: {error}")))?;
        let overwritten = options.workloads.iter().any(|workload| workload.mix().overwrites());
        let mut value = vec![0; options.value_bytes()];
        // Random, so that nothing can compress it.
        SmallRng::seed_from_u64(options.load.seed).fill_bytes(&mut value);
        let bench = Arc::new(Bench {
            clients,
            bucket,
            keys: Arc::new(Keys::new(options.keys.count(), overwritten)),
            value: value.into(),
            options: options.clone(),
            deadline: options.connection.timeout,
        });
        if !options.keys.no_load {
            load(&bench, 0..options.keys.count(), Loading::Puts, output).await?;
        }
        Ok(bench)
    }

    /// A copy that shares the keys, but uses other clients and another deadline.
    pub(crate) fn over(&self, clients: Vec<Client>, deadline: Duration) -> Bench {
        let Bench { bucket, keys, value, options, .. } = self;
        Bench {
            clients,
            bucket: bucket.clone(),
            keys: Arc::clone(keys),
            value: value.clone(),
            options: options.clone(),
            deadline,
        }
    }

    /// The bucket's replication factor, if known.
    pub(crate) fn owners(&self) -> Option<u8> {
        let key = self.keys.key(0);
        let place = self.clients.first()?.topology().place_of(&self.bucket, &key)?;
        u8::try_from(place.owners.len()).ok()
    }

    /// The bucket, on this worker's connection.
    pub(crate) fn bucket(&self, worker: usize) -> Bucket {
        self.clients[worker % self.clients.len()].bucket_named(self.bucket.clone())
    }
}

/// The error's name, under which failures are counted. Does not allocate for `Overloaded`, the most frequent one.
pub(crate) fn kind(error: &OperationError) -> Cow<'static, str> {
    let text = match &error.kind {
        ErrorKind::Answered { error: RequestError::Overloaded { .. }, .. } => {
            return OVERLOADED.into();
        }
        ErrorKind::Answered { error, .. } => format!("{error:?}"),
        other => format!("{other:?}"),
    };
    let name = text.split(|character: char| !character.is_ascii_alphanumeric()).next();
    name.unwrap_or("").to_owned().into()
}

/// Builds a put with the run's quorum options.
pub(crate) fn put_request(
    bucket: &Bucket,
    key: String,
    value: Bytes,
    options: &KeyArguments,
) -> PutRequest {
    let put = bucket.put(key, value);
    let put = if options.strict { put.strict() } else { put };
    options.w.into_iter().fold(put, PutRequest::w)
}

/// Concurrent puts while loading: enough to keep every node's group commit busy.
const IN_FLIGHT: usize = 256;

/// Retries per put while loading, which may overload the nodes.
const TRIES: u32 = 10;

/// The limits of a batch of puts, and the number of such batches in flight.
const PUT_BATCH_KEYS: usize = 128;
const PUT_BATCH_BYTES: usize = 256 << 10;
const PUT_BATCHES_IN_FLIGHT: usize = 8;

/// The pause before a batch is retried. It grows by this much with each attempt.
const BACKOFF: Duration = Duration::from_millis(200);

/// How keys are loaded.
#[derive(Clone, Copy)]
pub(super) enum Loading {
    /// One put for each key. It replaces an existing value, and has the same coordinator as the measured puts.
    Puts,
    /// Batches with this write quorum. They cost less CPU time, but the keys must be new.
    Batches { w: Option<u8> },
}

/// Writes the keys with these numbers.
///
/// # Errors
/// Unavailable, with the first error, if a key cannot be written.
pub(super) async fn load(
    bench: &Arc<Bench>,
    keys: Range<u64>,
    loading: Loading,
    output: Output,
) -> Outcome<()> {
    let count = keys.end - keys.start;
    let (in_flight, at_once) = match loading {
        Loading::Puts => (IN_FLIGHT, 1),
        Loading::Batches { .. } => {
            let fitting = PUT_BATCH_BYTES / bench.value.len().max(1);
            (PUT_BATCHES_IN_FLIGHT, fitting.clamp(1, PUT_BATCH_KEYS) as u64)
        }
    };
    let step = Arc::new(Step::begin(output, "loading keys", count));
    let next = Arc::new(AtomicU64::new(keys.start));
    let mut workers = JoinSet::new();
    for worker in 0..in_flight {
        let (bench, step, next) = (Arc::clone(bench), Arc::clone(&step), Arc::clone(&next));
        workers.spawn(async move {
            loop {
                let first = next.fetch_add(at_once, Ordering::Relaxed);
                if first >= keys.end {
                    return Ok(());
                }
                let end = keys.end.min(first + at_once);
                match loading {
                    Loading::Puts => write(&bench, worker, first).await?,
                    Loading::Batches { w } => write_batch(&bench, first..end, w).await?,
                }
                step.advance(end - first);
            }
        });
    }
    while let Some(ended) = workers.join_next().await {
        let loaded: Result<(), String> = ended.unwrap_or_else(|error| Err(error.to_string()));
        loaded.map_err(|reason| {
            Failure::unavailable(format!("a key could not be written: {reason}"))
        })?;
    }
    if let Some(step) = Arc::into_inner(step) {
        step.end(&units::plural(count, "key"));
    }
    Ok(())
}

async fn write(bench: &Bench, worker: usize, key: u64) -> Result<(), String> {
    let bucket = bench.bucket(worker);
    let operation = Client::draw_operation();
    let mut tries = 0;
    loop {
        let name = bench.keys.name(key);
        let put = put_request(&bucket, name, bench.value.clone(), &bench.options.keys);
        // All attempts share one operation id; otherwise a retry could create a sibling.
        let put = put.operation(operation);
        let put = if tries > 0 { put.retry() } else { put };
        match put.send().await {
            Ok(done) => {
                bench.keys.loaded(key, Known::of(done.context.as_ref()));
                return Ok(());
            }
            Err(error) if tries >= TRIES => return Err(format!("{}: {error}", kind(&error))),
            Err(_) => tries += 1,
        }
    }
}

async fn write_batch(bench: &Bench, keys: Range<u64>, w: Option<u8>) -> Result<(), String> {
    let item = |key| PutItem {
        key: bench.keys.key(key),
        value: bench.value.clone(),
        replaces: Replaces::Nothing,
        operation: Client::draw_operation(),
        expires_at_ms: None,
        ttl_ms: None,
    };
    let mut left: Vec<(u64, PutItem)> = keys.map(|key| (key, item(key))).collect();
    let mut reason = String::new();
    for tries in 0..=TRIES {
        let put = bench.bucket(0).put_batch(left.iter().map(|(_, item)| item.clone()).collect());
        let put = w.into_iter().fold(put, BatchPutRequest::w);
        let put = if tries > 0 { put.retry() } else { put };
        match put.send().await {
            Ok(answer) => {
                for ((key, item), outcome) in
                    std::mem::take(&mut left).into_iter().zip(&answer.outcomes)
                {
                    match outcome {
                        PutOutcome::Done(done) => {
                            bench.keys.loaded(key, Known::of(done.context.as_ref()))
                        }
                        PutOutcome::Failed { error } => {
                            reason = error.to_string();
                            left.push((key, item));
                        }
                    }
                }
            }
            Err(error) => reason = error.to_string(),
        }
        if left.is_empty() {
            return Ok(());
        }
        sleep(BACKOFF * tries).await;
    }
    Err(reason)
}

/// Keys in one batch.
const BATCH: usize = 100;

/// Batches in flight.
const CHECKS_IN_FLIGHT: usize = 8;

/// The maximum number of keys read back. Larger data sets are sampled at random.
const MAX_KEYS: u64 = 1_000_000;

/// Attempts per batch. A retry includes only the keys that failed.
const CHECK_TRIES: u32 = 10;

/// The result of reading the keys back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub(crate) struct Check {
    /// Keys that should exist.
    pub(crate) keys: u64,
    /// Keys that were read.
    pub(crate) read: u64,
    /// The number of values beyond each key's first, summed over all keys.
    pub(crate) siblings: u64,
    /// Keys without a value although their write was acknowledged.
    pub(crate) missing: u64,
}

impl Check {
    /// Fails if keys are missing or have siblings.
    pub(crate) fn verify(&self) -> Outcome<()> {
        if self.missing > 0 {
            let missing = units::plural(self.missing, "acknowledged key");
            return Err(Failure::new(ExitCode::Damaged, format!("{missing} cannot be found")));
        }
        if self.siblings > 0 {
            let siblings = units::plural(self.siblings, "sibling");
            let message =
                format!("{siblings} found: some writes did not replace the previous value");
            let advice = "Check that no other client wrote keys under bench/ during the run.";
            return Err(Failure::new(ExitCode::Conflict, message).advise(advice));
        }
        Ok(())
    }
}

/// Reads the keys back, counting siblings and missing keys.
pub(crate) async fn check(bench: &Arc<Bench>, output: Output) -> Outcome<Check> {
    let given = bench.keys.given();
    let wanted: Vec<u64> = if given <= MAX_KEYS {
        (0..given).collect()
    } else {
        let mut random = SmallRng::seed_from_u64(bench.options.load.seed);
        let mut drawn = BTreeSet::new();
        while (drawn.len() as u64) < MAX_KEYS {
            drawn.insert(random.random_range(0..given));
        }
        drawn.into_iter().collect()
    };
    let step = Arc::new(Step::begin(output, "reading the keys back", wanted.len() as u64));
    let next = Arc::new(AtomicU64::new(0));
    let wanted = Arc::new(wanted);
    let mut workers = JoinSet::new();
    for worker in 0..CHECKS_IN_FLIGHT {
        let (bench, step) = (Arc::clone(bench), Arc::clone(&step));
        let (next, wanted) = (Arc::clone(&next), Arc::clone(&wanted));
        workers.spawn(async move {
            let mut sum = Check::default();
            loop {
                let batch = next.fetch_add(1, Ordering::Relaxed) as usize;
                let Some(numbers) = wanted.chunks(BATCH).nth(batch) else { return Ok(sum) };
                read(&bench, worker, numbers, &mut sum).await?;
                step.advance(numbers.len() as u64);
            }
        });
    }
    let mut all = Check { keys: given, ..Check::default() };
    while let Some(ended) = workers.join_next().await {
        let part: Result<Check, String> = ended.unwrap_or_else(|error| Err(error.to_string()));
        let part =
            part.map_err(|reason| Failure::unavailable(format!("cannot read a key: {reason}")))?;
        all.read += part.read;
        all.siblings += part.siblings;
        all.missing += part.missing;
    }
    if let Some(step) = Arc::into_inner(step) {
        let siblings = units::plural(all.siblings, "sibling");
        step.end(&format!("{siblings}, {} missing", units::count(all.missing)));
    }
    Ok(all)
}

async fn read(
    bench: &Bench,
    worker: usize,
    numbers: &[u64],
    sum: &mut Check,
) -> Result<(), String> {
    let bucket = bench.bucket(worker);
    let mut left: Vec<u64> = numbers.to_vec();
    let mut reason = String::new();
    for _ in 0..CHECK_TRIES {
        let names = left.iter().map(|number| bench.keys.key(*number)).collect();
        let answer = match bucket.get_batch(names).send().await {
            Ok(answer) => answer,
            Err(error) => {
                reason = kind(&error).into_owned();
                continue;
            }
        };
        let mut again = Vec::new();
        for (number, outcome) in left.iter().zip(&answer.outcomes) {
            match outcome {
                GetOutcome::Done(done) => {
                    sum.read += 1;
                    sum.siblings += done.values.len().saturating_sub(1) as u64;
                    let is_lost = done.values.is_empty() && bench.keys.is_certain(*number);
                    sum.missing += u64::from(is_lost);
                }
                other => {
                    reason = format!("{other:?}");
                    again.push(*number);
                }
            }
        }
        left = again;
        if left.is_empty() {
            return Ok(());
        }
    }
    Err(reason)
}

#[cfg(test)]
mod tests {
    use super::Check;
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn siblings_and_missing_keys_fail_a_run() {
        let check = Check { keys: 3, read: 3, siblings: 0, missing: 0 };
        assert!(check.verify().is_ok());
        let code = |check: Check| check.verify().expect_err("it fails").code();
        assert_eq!(code(Check { siblings: 1, ..check }), ExitCode::Conflict);
        assert_eq!(code(Check { siblings: 1, missing: 1, ..check }), ExitCode::Damaged);
    }
}
