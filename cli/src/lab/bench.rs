//! `kv bench`: benchmarks an existing cluster, or a temporary one ([`site`]).
//!
//! A run loads the [`dataset`], runs workloads on it, and reads all keys back. Each [`worker`] draws an operation and a key from the
//! [`workload`], and passes the result to the [`recorder`]. The [`report`] adds CPU time and disk syncs from the nodes' metrics. Each
//! subcommand has a module of its name; [`sizes`] is `kv bench run` with several data sizes.
//!
//! **Invariant:** every measured put uses a context that replaces exactly the last known version.
//!
//! One thread generates all load, so that many requests share a packet. The report warns if that thread was the bottleneck.

use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use bytes::Bytes;
use kvorum_client::{Bucket, Client, ErrorKind, OperationError};
use kvorum_protocol::message::GetOutcome;
use kvorum_protocol::{BucketName, Key, RequestError};
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use serde::Serialize;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinSet;
use tokio::time::{sleep_until, timeout};

use crate::lab::bench::command::RunArguments;
use crate::lab::bench::recorder::{OVERLOADED, Recorder};
use crate::lab::bench::report::{Costs, Report, Settings, follow};
use crate::lab::bench::worker::{Bound, FINE, Load, Pace, Phase, Running, Work, put_request};
use crate::lab::bench::workload::{Keys, Known, Workload};
use crate::state::metrics::Moment;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};

pub(crate) mod beside;
pub(crate) mod command;
pub(crate) mod failover;
pub(crate) mod large;
pub(crate) mod overload;
mod plain_copy;
pub(crate) mod recorder;
pub(crate) mod report;
pub(crate) mod site;
pub(crate) mod sizes;
pub(crate) mod worker;
pub(crate) mod workload;

/// The connections, keys and options shared by all workloads of a run.
pub(crate) struct Bench {
    /// One client for each connection to a node.
    pub(crate) clients: Vec<Client>,
    pub(crate) bucket: BucketName,
    pub(crate) keys: Arc<Keys>,
    pub(crate) value: Bytes,
    pub(crate) options: RunArguments,
    /// How long an operation may take.
    pub(crate) deadline: Duration,
}

impl Bench {
    /// Fails if the bucket name is invalid.
    pub(crate) fn new(clients: Vec<Client>, options: &RunArguments) -> Outcome<Bench> {
        let bucket = options.keys.bucket.parse::<BucketName>();
        let bucket = bucket.map_err(|error| Failure::usage(format!("--bucket: {error}")))?;
        let overwritten = options.workloads.iter().any(|workload| workload.mix().overwrites());
        let mut value = vec![0; options.value_bytes()];
        // Random, so that nothing can compress it.
        SmallRng::seed_from_u64(options.load.seed).fill_bytes(&mut value);
        Ok(Bench {
            clients,
            bucket,
            keys: Arc::new(Keys::new(options.keys.count(), overwritten)),
            value: value.into(),
            options: options.clone(),
            deadline: options.connection.timeout,
        })
    }

    /// The same run on the same keys, over other connections and with another deadline.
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

    /// How many owners a key has, if that is known.
    pub(crate) fn owners(&self) -> Option<u8> {
        let key = Key::new(self.keys.name(0).into_bytes()).ok()?;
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

/// Time allowed for operations to finish after the measurement; longer than any deadline. An open loop still starts overdue ones.
const DRAIN: Duration = Duration::from_secs(15);

/// The timeout for a node's metrics.
const PATIENCE: Duration = Duration::from_secs(5);

/// Runs one workload.
///
/// # Errors
/// Unavailable when nothing succeeded.
pub(crate) async fn run(bench: &Bench, workload: Workload, output: Output) -> Outcome<Report> {
    let load = &bench.options.load;
    let begin = Instant::now();
    let from = begin + load.warmup;
    let (bound, until) = match load.count {
        None => (Bound::Until(from + load.time), Some(from + load.time)),
        Some(count) => (Bound::Count { from, count }, None),
    };
    let pace = match load.rate {
        None => Pace::closed(begin, bound),
        Some(rate) => Pace::open(begin, bound, rate, FINE),
    };
    let work = Arc::new(Work::new(bench, workload, pace, Recorder::new(from, until)));
    let redrawn = bench.keys.redrawn();
    let mut workers = JoinSet::new();
    for worker in 0..load.in_flight {
        let bucket = bench.bucket(worker as usize);
        let seed = load.seed.wrapping_mul(1_000_003).wrapping_add(u64::from(worker));
        workers.spawn(Arc::clone(&work).run(bucket, seed));
    }
    let client = &bench.clients[0];
    sleep_until(from.into()).await;
    let (before, own) = (Moment::ask(client, None, PATIENCE).await, own_cpu());
    let (mut looks, name) = (Vec::new(), workload.name());
    tokio::select! {
        () = wait(&mut workers, &work, until, &name, output) => {}
        () = follow(client, from, &before, &mut looks) => {}
    }
    let (after, own) = (Moment::ask(client, None, PATIENCE).await, own_cpu() - own);
    let unbegun = drain(&mut workers, &work).await;

    let settings = Settings::of(&bench.options, workload, &work, bench.value.len());
    let read_again = work.read_again.load(Ordering::Relaxed);
    let siblings = work.siblings.load(Ordering::Relaxed);
    let work = Arc::into_inner(work).expect("all workers have ended");
    let (measured, tallies, seconds) = work.recorder.finish();
    let mut report = Report::new(settings, measured, tallies, seconds);
    report.unbegun = unbegun;
    report.read_again = read_again;
    report.siblings_seen = siblings;
    report.redrawn = bench.keys.redrawn() - redrawn;
    report.generator_cores = own / (after.at - before.at).as_secs_f64();
    report.servers_over_time = looks;
    report.servers = Costs::between(&before, &after, report.answered_per_second());
    if report.succeeded() == 0 {
        let kinds = report.failures().into_keys().collect::<Vec<_>>().join(", ");
        let message = format!("{name}: nothing succeeded ({kinds})");
        return Err(Failure::unavailable(message));
    }
    Ok(report)
}

/// Waits for operations in flight. Returns how many were due and never begun.
async fn drain(workers: &mut JoinSet<()>, work: &Work) -> u64 {
    let all = async { while workers.join_next().await.is_some() {} };
    if timeout(DRAIN, all).await.is_ok() {
        return 0;
    }
    let unbegun = work.pace.stop();
    // The others end by their deadlines.
    while workers.join_next().await.is_some() {}
    unbegun
}

/// Runs one phase from its warm-up to its end. Fails if no operation succeeds.
pub(crate) async fn alone(
    name: &str,
    bench: &Bench,
    load: Load,
    warmup: Duration,
    time: Duration,
    output: Output,
) -> Outcome<Phase> {
    let step = Step::begin(output, name, (warmup + time).as_secs());
    let running = Running::begin(bench, load, load.earliest(), warmup, time);
    running.wait(&step, Duration::ZERO).await;
    let phase = running.finish().await;
    step.end(&format!("{}/s", units::count(phase.good_per_second() as u64)));
    phase.with_successes(name)
}

/// Starts a thread for tasks that must not delay the load. It ends with the process.
fn own_thread(name: &str) -> io::Result<Handle> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();
    let thread = thread::Builder::new().name(name.to_owned());
    thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
}

/// CPU seconds used by this process.
pub(crate) fn own_cpu() -> f64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

/// Puts in flight while loading: enough for the group commit of every node.
const IN_FLIGHT: usize = 256;

/// Attempts of a put while loading: the load may be more than a node can sustain.
const TRIES: u32 = 10;

/// Writes all keys.
///
/// # Errors
/// Unavailable when a key could not be written, with the reason of the first one.
pub(crate) async fn load(bench: &Arc<Bench>, output: Output) -> Outcome<()> {
    let count = bench.options.keys.count();
    let step = Arc::new(Step::begin(output, "loading keys", count));
    let next = Arc::new(AtomicU64::new(0));
    let mut workers = JoinSet::new();
    for worker in 0..IN_FLIGHT.min(count as usize) {
        let (bench, step, next) = (Arc::clone(bench), Arc::clone(&step), Arc::clone(&next));
        workers.spawn(async move {
            loop {
                let key = next.fetch_add(1, Ordering::Relaxed);
                if key >= count {
                    return Ok(());
                }
                write(&bench, worker, key).await?;
                step.advance(1);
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
        // All attempts have one operation id. With two ids they could become siblings.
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

/// The refresh interval of the progress bar.
const INTERVAL: Duration = Duration::from_millis(100);

/// The displayed rate is averaged over this many refreshes.
const SPAN: usize = 10;

/// A moving average of operations per second.
#[derive(Debug, Default)]
struct Speed {
    seen: VecDeque<(Instant, u64)>,
}

impl Speed {
    /// Adds a sample of the total count, and returns the rate.
    fn at(&mut self, now: Instant, done: u64) -> u64 {
        if self.seen.len() > SPAN {
            self.seen.pop_front();
        }
        self.seen.push_back((now, done));
        let (since, before) = self.seen.front().copied().unwrap_or((now, done));
        let seconds = now.saturating_duration_since(since).as_secs_f64();
        if seconds > 0.0 {
            (done.saturating_sub(before) as f64 / seconds).round() as u64
        } else {
            0
        }
    }
}

/// Waits until the measured time is over or, when operations are counted, until all have ended.
pub(crate) async fn wait(
    workers: &mut JoinSet<()>,
    work: &Work,
    until: Option<Instant>,
    name: &str,
    output: Output,
) {
    let begun = Instant::now();
    let time = until.map(|until| until.saturating_duration_since(begun));
    let whole = time.map_or_else(|| work.pace.count(), |time| time.as_millis() as u64);
    let step = Step::measured(output, name, whole);
    let mut speed = Speed::default();
    let mut drawn = begun;
    loop {
        let left = until.map_or(INTERVAL, |until| until.saturating_duration_since(Instant::now()));
        if left.is_zero() {
            return;
        }
        if let Ok(None) = timeout(left.min(INTERVAL), workers.join_next()).await {
            return;
        }
        let now = Instant::now();
        if now - drawn < INTERVAL {
            continue;
        }
        drawn = now;
        let rate = units::count(speed.at(now, work.recorder.done()));
        let elapsed = now - begun;
        let (reached, said) = match time {
            Some(time) => {
                let so_far = format!("{} of {}", units::duration(elapsed), units::duration(time));
                (elapsed.as_millis() as u64, so_far)
            }
            None => {
                let counted = work.pace.counted();
                (counted, format!("{} of {}", units::count(counted), units::count(whole)))
            }
        };
        step.reach_saying(reached, format!("{said}  {rate}/s"));
    }
}

/// Keys in one batch.
const BATCH: usize = 100;

/// Batches in flight.
const CHECKS_IN_FLIGHT: usize = 8;

/// The maximum number of keys read back. Larger data sets are sampled at random.
const MOST: u64 = 1_000_000;

/// Attempts of a batch, and of a key in it.
const CHECK_TRIES: u32 = 10;

/// The result of reading the keys back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub(crate) struct Check {
    /// Keys that should exist.
    pub(crate) keys: u64,
    /// Keys that were read.
    pub(crate) read: u64,
    /// Values beyond the first one, over all keys.
    pub(crate) siblings: u64,
    /// Keys without a value although their write was acknowledged.
    pub(crate) missing: u64,
}

impl Check {
    /// Fails if keys are missing or have siblings.
    pub(crate) fn judge(&self) -> Outcome<()> {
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
///
/// # Errors
/// Unavailable when keys cannot be read.
pub(crate) async fn check(bench: &Arc<Bench>, output: Output) -> Outcome<Check> {
    let given = bench.keys.given();
    let wanted: Vec<u64> = if given <= MOST {
        (0..given).collect()
    } else {
        let mut random = SmallRng::seed_from_u64(bench.options.load.seed);
        let mut drawn = BTreeSet::new();
        while (drawn.len() as u64) < MOST {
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
        let names = left.iter().map(|number| Key::new(bench.keys.name(*number).into_bytes()));
        let names = names.collect::<Result<Vec<Key>, _>>().map_err(|error| error.to_string())?;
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
    use std::time::{Duration, Instant};

    use super::{Check, Speed};
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn the_rate_is_of_the_last_second() {
        let begun = Instant::now();
        let mut speed = Speed::default();
        let at = |tenths: u32| begun + Duration::from_millis(100) * tenths;
        assert_eq!(speed.at(at(0), 5_000), 0);
        assert_eq!(speed.at(at(1), 5_100), 1_000);
        for tenths in 2..=20 {
            speed.at(at(tenths), 5_100);
        }
        assert_eq!(speed.at(at(21), 5_300), 200);
    }

    #[test]
    fn siblings_and_missing_keys_fail_a_run() {
        let check = Check { keys: 3, read: 3, siblings: 0, missing: 0 };
        assert!(check.judge().is_ok());
        let code = |check: Check| check.judge().expect_err("it fails").code();
        assert_eq!(code(Check { siblings: 1, ..check }), ExitCode::Conflict);
        assert_eq!(code(Check { siblings: 1, missing: 1, ..check }), ExitCode::Damaged);
    }
}
