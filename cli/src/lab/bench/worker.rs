//! The load generator: workers that run operations and record the results, paced as an open or a closed loop.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_client::bucket::{Bucket, GetRequest, PutRequest};
use kvorum_client::{ErrorKind, OperationError};
use kvorum_protocol::message::{ErrorClass, GetOutcome};
use kvorum_protocol::{Context, Key, RequestError};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use crate::lab::bench::arguments::KeyArguments;
use crate::lab::bench::dataset::{Bench, kind, put_request};
use crate::lab::bench::recorder::{Recorder, Second, histogram, ms};
use crate::lab::bench::threads::own_cpu;
use crate::lab::bench::workload::{Distribution, Keys, Known, Mix, Operation, Workload};
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};

/// How often the progress bar moves.
const INTERVAL: Duration = Duration::from_secs(1);

/// The time to start one worker on a busy machine.
const WORKER_STARTUP: Duration = Duration::from_micros(20);

/// The amount of load.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Load {
    /// Operations per second of an open loop, or `None` for a closed loop.
    pub(crate) rate: Option<u64>,
    /// The maximum number of concurrent operations.
    pub(crate) in_flight: u32,
    /// The latency limit for counting towards goodput, measured from an operation's scheduled time.
    #[serde(skip)]
    pub(crate) within: Duration,
}

impl Load {
    /// The time needed to start an open loop's workers. Without this lead, the first operations would wait for the last worker.
    pub(crate) fn lead(&self) -> Duration {
        self.rate.map_or(Duration::ZERO, |_| WORKER_STARTUP * self.in_flight)
    }

    /// The earliest possible start.
    pub(crate) fn earliest(&self) -> Instant {
        Instant::now() + self.lead()
    }
}

/// The results of a load.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Phase {
    pub(crate) load: Load,
    /// The results of each full second, in order.
    pub(crate) seconds: Vec<Second>,
    /// Failures by kind, including those after the measured time.
    pub(crate) failures: BTreeMap<String, u64>,
    /// The p99 latency of requests that were rejected because of overload.
    pub(crate) refused_p99_ms: f64,
    /// The longest time without a write that succeeded, in milliseconds.
    pub(crate) write_gap_ms: f64,
    /// The duration of each worker's slowest operation, in milliseconds, sorted in ascending order.
    #[serde(skip)]
    pub(crate) waits_ms: Vec<f64>,
    /// The p99 latency of successes.
    pub(crate) p99_ms: f64,
    pub(crate) max_ms: f64,
    /// Operations that were due and never sent.
    pub(crate) unbegun: u64,
    /// CPU cores used by the generator.
    pub(crate) generator_cores: f64,
}

impl Phase {
    /// Goodput: operations per second that succeeded within the latency limit.
    pub(crate) fn good_per_second(&self) -> f64 {
        self.per_second(Second::good)
    }

    pub(crate) fn failed(&self) -> u64 {
        self.failures.values().sum()
    }

    /// Operations that ended in the measured time.
    pub(crate) fn operations(&self) -> u64 {
        self.seconds.iter().map(|second| second.done + second.failed).sum()
    }

    /// How many workers waited longer than this for an operation.
    pub(crate) fn waited_longer(&self, ms: f64) -> usize {
        self.waits_ms.iter().filter(|wait_ms| **wait_ms > ms).count()
    }

    /// The mean of a per-second count.
    pub(crate) fn per_second(&self, number: impl Fn(&Second) -> u64) -> f64 {
        let sum: u64 = self.seconds.iter().map(number).sum();
        sum as f64 / self.seconds.len().max(1) as f64
    }

    /// The number of operations scheduled in the measured time; 0 for a closed loop, which has no schedule.
    pub(crate) fn offered(&self) -> u64 {
        self.load.rate.unwrap_or(0) * self.seconds.len() as u64
    }

    /// Whether an operation succeeded in the measured time.
    fn has_successes(&self) -> bool {
        self.seconds.iter().any(|second| second.done > 0)
    }
}

/// A running load.
pub(crate) struct Running {
    load: Load,
    work: Arc<Work>,
    workers: JoinSet<()>,
    begun: Instant,
    /// The end of the warm-up.
    from: Instant,
    until: Instant,
    cpu: f64,
}

impl Running {
    /// Starts the load at `begun`. The measured `time` follows the `warmup`.
    pub(crate) fn begin(
        bench: &Bench,
        load: Load,
        begun: Instant,
        warmup: Duration,
        time: Duration,
    ) -> Running {
        let from = begun + warmup;
        let until = from + time;
        let bound = Bound::Until(until);
        let pace = match load.rate {
            None => Pace::closed(begun, bound),
            Some(rate) => Pace::open(begun, bound, rate, COARSE),
        };
        let workload = bench.options.workloads[0];
        let recorder = Recorder::new(from, Some(until)).within(load.within);
        let work = Arc::new(Work::new(bench, workload, pace, recorder));
        let mut workers = JoinSet::new();
        for worker in 0..load.in_flight {
            let seed = bench.options.load.seed.wrapping_mul(1_000_003) + u64::from(worker);
            workers.spawn(Arc::clone(&work).run(bench.bucket(worker as usize), seed));
        }
        Running { load, work, workers, begun, from, until, cpu: own_cpu() }
    }

    /// The end of the measured time.
    pub(crate) fn until(&self) -> Instant {
        self.until
    }

    /// Waits until `lead` before the end of the measured time.
    pub(crate) async fn wait(&self, step: &Step, lead: Duration) {
        let end = self.until - lead;
        while end > Instant::now() + INTERVAL {
            sleep(INTERVAL).await;
            step.advance(1);
        }
        sleep_until(end.into()).await;
    }

    /// Ends the measured time now.
    pub(crate) fn cut_short(&mut self) {
        self.until = self.until.min(Instant::now());
    }

    /// Waits for the end of the measured time, and then for the operations in flight.
    pub(crate) async fn finish(mut self) -> Phase {
        sleep_until(self.until.into()).await;
        let unbegun = self.work.pace.stop();
        let generator_cores = (own_cpu() - self.cpu) / (self.until - self.begun).as_secs_f64();
        while self.workers.join_next().await.is_some() {}
        let work = Arc::into_inner(self.work).expect("all workers have ended");
        let mut waits_ms = work.waits.into_inner().unwrap_or_else(PoisonError::into_inner);
        waits_ms.sort_by(f64::total_cmp);
        let write_gap_ms = work.recorder.write_gap(self.until).as_secs_f64() * 1e3;
        let (_, tallies, mut seconds) = work.recorder.finish();
        seconds.resize((self.until - self.from).as_secs() as usize, Second::default());
        let mut failures = BTreeMap::new();
        let (mut refusals, mut latencies) = (histogram(), histogram());
        for tally in tallies.values() {
            for (kind, count) in &tally.failures {
                *failures.entry(kind.clone()).or_insert(0) += count;
            }
            let same = "all histograms have the same bounds";
            refusals.add(&tally.refusals).expect(same);
            latencies.add(&tally.latencies).expect(same);
        }
        Phase {
            load: self.load,
            seconds,
            failures,
            refused_p99_ms: ms(refusals.value_at_quantile(0.99)),
            write_gap_ms,
            waits_ms,
            p99_ms: ms(latencies.value_at_quantile(0.99)),
            max_ms: ms(latencies.max()),
            unbegun,
            generator_cores,
        }
    }
}

/// The maximum number of keys per scan, as in YCSB's workload E.
const SCAN_KEYS: u32 = 100;

/// A write counts as in flight for this long after its deadline, because overloaded machines may be slow to send and receive it.
const IN_FLIGHT_MARGIN: Duration = Duration::from_secs(1);

/// The failure kind of a definite not-found for an acknowledged key.
pub(crate) const KEY_MISSING: &str = "KeyMissing";

/// The failure kind of an uncertain not-found for such a key.
pub(crate) const NOT_CERTAIN: &str = "NotCertain";

/// State shared by the workers of a workload.
pub(crate) struct Work {
    mix: Mix,
    pub(crate) distribution: Distribution,
    keys: Arc<Keys>,
    value: Bytes,
    options: KeyArguments,
    /// The bucket's replication factor, if known.
    owners: Option<u8>,
    /// How long a key is not written after a write with unknown outcome.
    cooldown: Duration,
    pub(crate) pace: Pace,
    pub(crate) recorder: Recorder,
    /// Extra reads before a write, needed because the key's context was unknown.
    pub(crate) read_again: AtomicU64,
    /// Reads that found siblings.
    pub(crate) siblings: AtomicU64,
    /// The duration of each worker's slowest operation, in milliseconds.
    pub(crate) waits: Mutex<Vec<f64>>,
}

/// The result of an operation.
type Done = Result<(), Cow<'static, str>>;

impl Work {
    /// A workload on the keys of a run.
    pub(crate) fn new(bench: &Bench, workload: Workload, pace: Pace, recorder: Recorder) -> Work {
        Work {
            mix: workload.mix(),
            distribution: bench.options.keys.distribution.unwrap_or(workload.distribution()),
            keys: Arc::clone(&bench.keys),
            value: bench.value.clone(),
            options: bench.options.keys.clone(),
            owners: bench.owners(),
            cooldown: bench.deadline + IN_FLIGHT_MARGIN,
            pace,
            recorder,
            read_again: AtomicU64::new(0),
            siblings: AtomicU64::new(0),
            waits: Mutex::default(),
        }
    }

    /// Runs operations until the schedule ends.
    pub(crate) async fn run(self: Arc<Work>, bucket: Bucket, seed: u64) {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut longest = Duration::ZERO;
        while let Some(due) = self.pace.next().await {
            let operation = self.mix.draw(&mut random);
            let begun = Instant::now();
            let done = self.perform(operation, &bucket, &mut random).await;
            let ended = Instant::now();
            longest = longest.max(ended - begun);
            self.recorder.record(operation, due, ended, done);
        }
        let mut waits = self.waits.lock().unwrap_or_else(PoisonError::into_inner);
        waits.push(longest.as_secs_f64() * 1e3);
    }

    async fn perform(&self, operation: Operation, bucket: &Bucket, random: &mut SmallRng) -> Done {
        match operation {
            Operation::Read => self.read(bucket, random).await,
            Operation::Update => self.update(bucket, random).await,
            Operation::Insert => self.insert(bucket).await,
            Operation::Scan => self.scan(bucket, random).await,
            Operation::Modify => self.modify(bucket, random).await,
        }
    }

    async fn read(&self, bucket: &Bucket, random: &mut SmallRng) -> Done {
        let key = self.keys.draw(self.distribution, random);
        let get = self.get_request(bucket, key);
        self.get(get, key).await.map(drop).map_err(|error| error.kind)
    }

    /// Reads a key that must exist.
    async fn get(&self, get: GetRequest, key: u64) -> Result<Known, ReadError> {
        let found = get.send().await.map_err(|error| ReadError::of(&error))?;
        match found.values.len() {
            0 if self.keys.is_certain(key) => {
                let kind = if found.complete { KEY_MISSING } else { NOT_CERTAIN };
                return Err(ReadError { kind: kind.into(), no_quorum: false });
            }
            0 | 1 => {}
            _ => {
                self.siblings.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(Known::of(found.context.as_ref()))
    }

    fn get_request(&self, bucket: &Bucket, key: u64) -> GetRequest {
        let get = bucket.get(self.keys.name(key));
        let get = if self.options.strict { get.strict() } else { get };
        self.options.r.into_iter().fold(get, GetRequest::r)
    }

    fn put_request(&self, bucket: &Bucket, key: u64) -> PutRequest {
        put_request(bucket, self.keys.name(key), self.value.clone(), &self.options)
    }

    async fn update(&self, bucket: &Bucket, random: &mut SmallRng) -> Done {
        match self.keys.take(self.distribution, random, Instant::now()) {
            (key, Known::Context(context)) => self.replace(bucket, key, context).await,
            (key, known) => {
                self.read_again.fetch_add(1, Ordering::Relaxed);
                self.read_and_replace(bucket, key, known).await
            }
        }
    }

    async fn modify(&self, bucket: &Bucket, random: &mut SmallRng) -> Done {
        let (key, known) = self.keys.take(self.distribution, random, Instant::now());
        self.read_and_replace(bucket, key, known).await
    }

    /// Reads a reserved key, overwrites it, and releases it.
    async fn read_and_replace(&self, bucket: &Bucket, key: u64, known: Known) -> Done {
        let read = match known {
            Known::Doubt => self.get_from_all(bucket, key).await,
            _ => self.get(self.get_request(bucket, key), key).await,
        };
        let failure = match read {
            Ok(Known::Context(context)) => return self.replace(bucket, key, context).await,
            Ok(_) => "NoContext".into(),
            Err(error) => error.kind,
        };
        self.keys.written(key, known);
        Err(failure)
    }

    /// Reads from all owners, because the key's replicas may differ. Falls back to the normal quorum if some are unreachable.
    async fn get_from_all(&self, bucket: &Bucket, key: u64) -> Result<Known, ReadError> {
        let get = self.owners.into_iter().fold(self.get_request(bucket, key), GetRequest::r);
        match self.get(get, key).await {
            Err(ReadError { no_quorum: true, .. }) => {
                self.get(self.get_request(bucket, key), key).await
            }
            read => read,
        }
    }

    /// Overwrites a reserved key and releases it.
    async fn replace(&self, bucket: &Bucket, key: u64, context: Context) -> Done {
        let put = self.put_request(bucket, key).context(context.clone());
        let error = match put.send().await {
            Ok(done) => {
                self.keys.written(key, Known::of(done.context.as_ref()));
                return Ok(());
            }
            Err(error) => error,
        };
        match error.class() {
            ErrorClass::Unavailable => self.keys.written(key, Known::Context(context)),
            _ if error.is_not_applied() => self.keys.written(key, Known::Nothing),
            _ => self.keys.cooldown(key, Instant::now() + self.cooldown),
        }
        Err(kind(&error))
    }

    async fn insert(&self, bucket: &Bucket) -> Done {
        let key = self.keys.insert();
        let done = self.put_request(bucket, key).sibling().send().await;
        self.keys.inserted(key, done.is_ok());
        done.map(drop).map_err(|error| kind(&error))
    }

    /// Lists keys from a random start, then gets their values, which a listing does not include.
    async fn scan(&self, bucket: &Bucket, random: &mut SmallRng) -> Done {
        let from = self.keys.key(self.keys.draw(self.distribution, random));
        let count = random.random_range(1..=SCAN_KEYS);
        let page = bucket.list("bench/").after(from).limit(count).send().await;
        let page = page.map_err(|error| kind(&error))?;
        let names: Vec<Key> = page.items.iter().map(|item| item.key.clone()).collect();
        if names.is_empty() {
            return Ok(());
        }
        let values = bucket.get_batch(names).send().await.map_err(|error| kind(&error))?;
        let failed = |outcome: &GetOutcome| matches!(outcome, GetOutcome::Failed { .. });
        if values.outcomes.iter().any(failed) { Err("ScanIncomplete".into()) } else { Ok(()) }
    }
}

/// Why a key could not be read.
struct ReadError {
    kind: Cow<'static, str>,
    /// Whether the read missed its quorum.
    no_quorum: bool,
}

impl ReadError {
    fn of(error: &OperationError) -> ReadError {
        let no_quorum = matches!(
            error.kind,
            ErrorKind::Answered { error: RequestError::Unavailable { .. }, .. }
        );
        ReadError { kind: kind(error), no_quorum }
    }
}

/// The tick of an open loop when latencies are measured.
pub(crate) const FINE: Duration = Duration::from_micros(100);

/// The tick for high rates. Each tick costs a wake-up, and operations of one tick share packets.
const COARSE: Duration = Duration::from_millis(1);

/// When to stop.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Bound {
    Until(Instant),
    /// After `count` operations, counted from `from`.
    Count {
        from: Instant,
        count: u64,
    },
}

/// Decides when each worker starts its next operation.
#[derive(Debug)]
pub(crate) struct Pace {
    begin: Instant,
    bound: Bound,
    /// Started operations that count towards the bound.
    counted: AtomicU64,
    is_stopped: Arc<AtomicBool>,
    open: Option<OpenLoop>,
}

#[derive(Debug)]
struct OpenLoop {
    rate: u64,
    /// The total number of operations, including the warm-up.
    last: u64,
    /// A permit for each operation that is due, and at the end one for each waiting worker.
    due: Arc<Semaphore>,
    begun: AtomicU64,
    clock: Option<JoinHandle<()>>,
}

impl Pace {
    /// A closed loop.
    pub(crate) fn closed(begin: Instant, bound: Bound) -> Pace {
        Pace { begin, bound, counted: AtomicU64::new(0), is_stopped: Arc::default(), open: None }
    }

    /// An open loop of `rate` operations a second, released every `tick`.
    pub(crate) fn open(begin: Instant, bound: Bound, rate: u64, tick: Duration) -> Pace {
        let last = match bound {
            Bound::Until(end) => due_before(end.saturating_duration_since(begin), rate),
            Bound::Count { from, count } => {
                due_before(from.saturating_duration_since(begin), rate) + count
            }
        };
        let due = Arc::new(Semaphore::new(0));
        let is_stopped = Arc::new(AtomicBool::new(false));
        let clock = {
            let (due, is_stopped) = (Arc::clone(&due), Arc::clone(&is_stopped));
            thread::spawn(move || {
                let now_due = || due_before(begin.elapsed(), rate).min(last);
                run_clock(last, now_due, tick, &due, &is_stopped);
            })
        };
        let begun = AtomicU64::new(0);
        let open = Some(OpenLoop { rate, last, due, begun, clock: Some(clock) });
        Pace { begin, bound, counted: AtomicU64::new(0), is_stopped, open }
    }

    /// Waits until the next operation is due and returns its scheduled time, or `None` at the end.
    pub(crate) async fn next(&self) -> Option<Instant> {
        if let Some(open) = &self.open {
            open.due.acquire().await.ok()?.forget();
        }
        if self.is_stopped.load(Ordering::Relaxed) {
            return None;
        }
        let due = match &self.open {
            None => Instant::now(),
            Some(open) => {
                let number = open.begun.fetch_add(1, Ordering::Relaxed);
                (number < open.last).then(|| self.begin + due_time(number, open.rate))?
            }
        };
        match self.bound {
            Bound::Until(end) => (due < end).then_some(due),
            Bound::Count { from, count } => {
                let counts = due >= from;
                let fits = !counts || self.counted.fetch_add(1, Ordering::Relaxed) < count;
                fits.then_some(due)
            }
        }
    }

    /// The number of operations to measure; 0 if the run is limited by time.
    pub(crate) fn count(&self) -> u64 {
        match self.bound {
            Bound::Until(_) => 0,
            Bound::Count { count, .. } => count,
        }
    }

    /// How many of the measured operations have started.
    pub(crate) fn counted(&self) -> u64 {
        self.counted.load(Ordering::Relaxed).min(self.count())
    }

    /// Stops the loop and returns how many operations were due but never started.
    pub(crate) fn stop(&self) -> u64 {
        self.is_stopped.store(true, Ordering::Relaxed);
        let Some(open) = &self.open else { return 0 };
        let due = due_before(self.begin.elapsed(), open.rate).min(open.last);
        due.saturating_sub(open.begun.load(Ordering::Relaxed))
    }
}

impl Drop for Pace {
    fn drop(&mut self) {
        self.stop();
        if let Some(clock) = self.open.as_mut().and_then(|open| open.clock.take()) {
            // A panic has already been printed.
            let _ = clock.join();
        }
    }
}

/// The scheduled time of operation `number`, relative to the start.
fn due_time(number: u64, rate: u64) -> Duration {
    let ns = u128::from(number) * 1_000_000_000 / u128::from(rate);
    Duration::from_nanos(u64::try_from(ns).unwrap_or(u64::MAX))
}

/// Enough permits to wake every waiting worker.
const WAKE_ALL: usize = 1 << 20;

/// Adds a permit whenever an operation is due. At the end it adds permits for all waiting workers, because closing the semaphore would
/// revoke permits that were granted but not yet taken.
fn run_clock(
    last: u64,
    now_due: impl Fn() -> u64,
    tick: Duration,
    due: &Semaphore,
    is_stopped: &AtomicBool,
) {
    let mut given = 0;
    while given < last && !is_stopped.load(Ordering::Relaxed) {
        let now = now_due();
        if now > given {
            due.add_permits((now - given) as usize);
            given = now;
        }
        thread::sleep(tick);
    }
    due.add_permits(WAKE_ALL);
}

/// How many operations are due before `time` has elapsed. The first is due at zero.
fn due_before(time: Duration, rate: u64) -> u64 {
    let number = (time.as_nanos() * u128::from(rate)).div_ceil(1_000_000_000);
    u64::try_from(number).unwrap_or(u64::MAX)
}

/// How often a phase is run in which no operation ends, as when the disk stalls for longer than the phase lasts.
const PHASE_ATTEMPTS: u32 = 5;

/// Runs one phase from its warm-up to its end. Fails if no operation succeeds.
pub(crate) async fn alone(
    name: &str,
    bench: &Bench,
    load: Load,
    warmup: Duration,
    time: Duration,
    output: Output,
) -> Outcome<Phase> {
    for _ in 0..PHASE_ATTEMPTS {
        let step = Step::begin(output, name, (warmup + time).as_secs());
        let running = Running::begin(bench, load, load.earliest(), warmup, time);
        running.wait(&step, Duration::ZERO).await;
        let phase = running.finish().await;
        step.end(&format!("{}/s", units::count(phase.good_per_second() as u64)));
        if phase.has_successes() {
            return Ok(phase);
        }
        if !phase.failures.is_empty() {
            let kinds = phase.failures.into_keys().collect::<Vec<_>>().join(", ");
            return Err(Failure::unavailable(format!("{name}: nothing succeeded ({kinds})")));
        }
    }
    Err(Failure::unavailable(format!("{name}: no operation ended within the measured time"))
        .advise("Measure for longer, or check whether the disk is overloaded."))
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{Bound, COARSE, FINE, Pace, due_before, due_time};

    #[tokio::test]
    async fn an_open_loop_gives_every_turn_and_says_when_it_was_due() {
        let begin = Instant::now();
        let bound = Bound::Until(begin + Duration::from_millis(50));
        let pace = Pace::open(begin, bound, 10_000, FINE);
        let mut dues = Vec::new();
        while let Some(due) = pace.next().await {
            dues.push(due - begin);
        }
        assert_eq!(dues.len(), 500);
        assert_eq!((dues[0], dues[499]), (Duration::ZERO, Duration::from_micros(49_900)));
    }

    #[tokio::test]
    async fn operations_that_never_started_are_counted() {
        let begin = Instant::now() - Duration::from_secs(1);
        let bound = Bound::Count { from: begin, count: 100 };
        let pace = Pace::open(begin, bound, 1_000, COARSE);
        assert!(pace.next().await.is_some());
        assert_eq!(pace.stop(), 99);
        let closed = Pace::closed(begin, bound);
        assert_eq!((closed.stop(), closed.next().await), (0, None));
        assert!(pace.next().await.is_none());
    }

    #[test]
    fn a_loop_that_stops_early_does_not_count_operations_that_were_not_due() {
        let begin = Instant::now() + Duration::from_secs(3_600);
        let pace = Pace::open(begin, Bound::Count { from: begin, count: 100 }, 1_000, COARSE);
        assert_eq!(pace.stop(), 0);
    }

    #[tokio::test]
    async fn a_closed_loop_counts_from_the_end_of_the_warm_up() {
        let begin = Instant::now();
        let pace = Pace::closed(begin, Bound::Count { from: begin, count: 2 });
        assert!(pace.next().await.is_some() && pace.next().await.is_some());
        assert!(pace.next().await.is_none());
        let later = begin + Duration::from_secs(3_600);
        let pace = Pace::closed(begin, Bound::Count { from: later, count: 1 });
        for _ in 0..10 {
            assert!(pace.next().await.is_some(), "warm-up does not count");
        }
    }

    #[test]
    fn numbers_and_times_agree() {
        for rate in [1, 3, 999, 1_000_000] {
            for number in [0, 1, 7, 12_345] {
                let at = due_time(number, rate);
                assert!(due_before(at, rate) <= number);
                assert!(due_before(at + Duration::from_nanos(1), rate) > number);
            }
        }
    }
}
