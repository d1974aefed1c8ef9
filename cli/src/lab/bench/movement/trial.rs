//! One measurement of `kv bench move`: load the keys, cause the event, wait for the data, verify it, and time a plain copy.
//!
//! **Invariant:** a receiver is verified while no other node runs, so read repair cannot supply a key that did not arrive.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_client::{Bucket, Client};
use kvorum_protocol::message::GetDone;
use kvorum_ring::{NodeId, Weight, Zone};
use serde::Serialize;
use serde_json::Value;
use tokio::time::sleep;

use crate::lab::bench::arguments::RunArguments;
use crate::lab::bench::dataset::{Bench, Loading, load};
use crate::lab::bench::failover::{WARMUP, wipe};
use crate::lab::bench::large;
use crate::lab::bench::movement::watch::{Counter, MoveMonitor, PARTS, Times, fragments_of};
use crate::lab::bench::movement::{Event, MoveArguments};
use crate::lab::bench::read_back::{MAX_KEYS, id_of, owned, read, shown};
use crate::lab::bench::site::Site;
use crate::lab::bench::worker::{KEY_MISSING, Load, Phase, Running, alone};
use crate::lab::local::invite::invite;
use crate::lab::local::ready::{end_of, wait_until_ready};
use crate::lab::local::{LocalCluster, process};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};

/// The position of the node that is replaced or killed.
const VICTIM: usize = 1;

/// The maximum number of missed keys that are watched during a catch-up.
const KEYS_WATCHED: u64 = 1_000;

/// How often CPU time is sampled. A replaced node exits, and its time after the last sample is not counted.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// The size of a file of the plain copy, which is that of a log segment.
const FILE_BYTES: u64 = 64 << 20;

/// The size of each value of `--large`.
const LARGE_MIB: u64 = 64;

/// The results of a trial.
#[derive(Serialize)]
pub(super) struct Measured {
    /// The records that the receivers lacked; for a catch-up, the writes that the node missed.
    pub(super) records: u64,
    /// The size of their keys and values, and of the fragments that were lost.
    bytes: u64,
    #[serde(flatten)]
    pub(super) times: Times,
    pub(super) planned_seconds: Option<f64>,
    pub(super) plain_copy_seconds: Option<f64>,
    /// Includes the CPU time for the load.
    pub(super) nodes_cpu_seconds: f64,
    pub(super) before: Option<Phase>,
    pub(super) during: Option<Phase>,
    /// Records that were read from a receiver alone.
    pub(super) verified: u64,
}

impl Measured {
    pub(super) fn mb_per_s(&self, seconds: f64) -> Option<f64> {
        (self.bytes > 0).then(|| self.bytes as f64 / 1e6 / seconds)
    }
}

/// Runs a trial on a new cluster. With `--part`, the first trial sets `rate` for all others.
///
/// # Errors
/// Damaged if a key is missing. Unavailable if a node exits or the data does not move in time.
pub(super) async fn measure(
    cluster: &mut LocalCluster,
    options: &MoveArguments,
    arguments: &RunArguments,
    rate: &mut Option<u64>,
    output: Output,
) -> Outcome<Measured> {
    let bench =
        Bench::prepare(&Site::of(cluster, arguments.place(), output), arguments, output).await?;
    // Wait for all owners, so that no repair is left to do.
    load(&bench, 0..options.keys.count(), Loading::Batches { w: bench.owners() }, output).await?;
    let mut trial = Trial { cluster, bench, options, fragments: 0, output };
    trial.put_large().await?;
    let receivers = trial.receivers().await?;
    let before = trial.measure_baseline(rate).await?;
    let client = trial.connect(0).await?;
    let change = trial.change_options(&receivers);
    let (planned_seconds, missed) = match &change {
        Some(change) => {
            let plan = trial.run_cluster_command(&format!("plan {change}")).await?;
            (plan["seconds"].as_f64(), 0)
        }
        None => (None, trial.outage(&client, *rate).await?),
    };

    let mut cpu = Counter::begin("process_cpu_seconds_total", &client, &trial.running()?).await?;
    let running = trial.begin_load(*rate);
    let begun = Instant::now();
    let client = if let Some(change) = &change {
        trial.run_cluster_command(&format!("commit {change} --yes")).await?;
        client
    } else {
        trial.start(VICTIM).await?;
        trial.connect(VICTIM).await?
    };
    let times = trial.wait(&client, receivers.start, begun, &mut cpu).await?;
    let nodes = trial.running()?;
    let (during, nodes_cpu_seconds) = tokio::join!(stop_load(running), cpu.sample(&client, &nodes));

    trial.verify_large().await?;
    let during = during?;
    let verified = trial.verify(receivers).await?;
    let records = match options.event {
        Event::CatchUp => missed,
        _ => extrapolate(verified, options.keys.count()),
    };
    let bytes = trial.moved_bytes(records);
    let plain_copy_seconds = trial.plain_copy(bytes).await?;
    Ok(Measured {
        records,
        bytes,
        times,
        planned_seconds,
        plain_copy_seconds,
        nodes_cpu_seconds,
        before,
        during,
        verified,
    })
}

/// Scales the number of records verified in a sample of at most [`MAX_KEYS`] keys up to all `keys`.
fn extrapolate(verified: u64, keys: u64) -> u64 {
    let sampled = keys.clamp(1, MAX_KEYS);
    verified * keys / sampled
}

/// Up to `most` evenly spaced numbers of a range.
fn spread(numbers: Range<u64>, most: u64) -> impl Iterator<Item = u64> {
    let all = numbers.end - numbers.start;
    let count = all.min(most);
    (0..count).map(move |position| numbers.start + position * all / count)
}

/// Ends the load, if there is one. Fails if it was told that an existing key does not exist.
async fn stop_load(running: Option<Running>) -> Outcome<Option<Phase>> {
    let Some(mut running) = running else { return Ok(None) };
    running.cut_short();
    let phase = running.finish().await;
    if phase.failures.contains_key(KEY_MISSING) {
        let message = "a read returned a definite not-found for an existing key";
        return Err(Failure::new(ExitCode::Damaged, message));
    }
    Ok(Some(phase))
}

struct Trial<'a> {
    cluster: &'a mut LocalCluster,
    bench: Arc<Bench>,
    options: &'a MoveArguments,
    /// The fragments of the node that is to be wiped.
    fragments: u64,
    output: Output,
}

impl Trial<'_> {
    fn site(&self) -> Site<'_> {
        Site::of(self.cluster, self.bench.options.place(), self.output)
    }

    /// A new client, which knows the current layout and has no connection to a killed process.
    async fn connect(&self, node: usize) -> Outcome<Client> {
        self.site().connect_to(&[node]).await
    }

    fn name(&self, node: usize) -> &str {
        &self.cluster.nodes()[node].name
    }

    fn running(&self) -> Outcome<Vec<NodeId>> {
        let nodes =
            (0..self.cluster.nodes().len()).filter(|node| self.cluster.pid(*node).is_some());
        nodes.map(|node| id_of(self.cluster, node)).collect()
    }

    /// The size of this many records, plus that of one node's fragments.
    fn moved_bytes(&self, records: u64) -> u64 {
        let record_bytes = (self.bench.keys.name(0).len() + self.bench.value.len()) as u64;
        // Each of three nodes holds two of a value's six fragments, and a fragment is a quarter of the value's size.
        let fragment_bytes = self.options.large * (LARGE_MIB << 20) / 2;
        records * record_bytes + fragment_bytes
    }

    async fn start(&mut self, node: usize) -> Outcome<()> {
        self.cluster.start(node)?;
        wait_until_ready(self.cluster, &[node]).await
    }

    /// Returns the positions of the nodes that will receive data. New ones are started as gateway nodes.
    async fn receivers(&mut self) -> Outcome<Range<usize>> {
        let first = self.cluster.nodes().len();
        let count = match self.options.event {
            Event::Rebuild | Event::CatchUp => return Ok(VICTIM..VICTIM + 1),
            Event::Replace => 1,
            Event::Join => usize::from(self.options.add),
        };
        for node in first..first + count {
            let member = (format!("n{}", node + 1), Zone::default(), Weight::default());
            let port_base = process::free(1)?[0];
            invite(self.cluster, member, port_base, None)?;
            self.cluster.start(node)?;
            wait_until_ready(self.cluster, &self.cluster.present()).await?;
        }
        Ok(first..first + count)
    }

    async fn put_large(&self) -> Outcome<()> {
        if self.options.large == 0 {
            return Ok(());
        }
        self.for_each_large("storing large values", 0, large::put).await
    }

    /// Reads the large values without one of the two other nodes, which needs every reconstructed fragment.
    async fn verify_large(&mut self) -> Outcome<()> {
        if self.options.large == 0 {
            return Ok(());
        }
        self.cluster.kill(0).await?;
        self.for_each_large("reading large values", VICTIM, large::get).await
    }

    async fn for_each_large<F: Future<Output = Outcome<()>>>(
        &self,
        title: &str,
        node: usize,
        request: fn(Bucket, u64, Bytes) -> F,
    ) -> Outcome<()> {
        let bucket = self.connect(node).await?.bucket_named(self.bench.bucket.clone());
        let step = Step::begin(self.output, title, self.options.large);
        let value = large::random_value(LARGE_MIB);
        for number in 0..self.options.large {
            request(bucket.clone(), number, value.clone()).await?;
            step.advance(1);
        }
        step.end("");
        Ok(())
    }

    fn load(&self, rate: Option<u64>) -> Load {
        Load { rate, in_flight: self.options.in_flight.into(), within: self.bench.deadline }
    }

    /// Measures the load before the event. If `--part` has yet to set `rate`, first measures the peak throughput. Without load, only waits,
    /// so that the nodes finish indexing.
    async fn measure_baseline(&self, rate: &mut Option<u64>) -> Outcome<Option<Phase>> {
        let time = self.options.calm;
        let phase = |name, rate| {
            alone(name, &self.bench, self.load(rate), WARMUP.min(time / 2), time, self.output)
        };
        if let (None, Some(part)) = (*rate, self.options.part) {
            let peak = phase("peak", None).await?.good_per_second();
            *rate = Some((peak as u64 * u64::from(part) / 100).max(1));
        }
        if rate.is_some() {
            return phase("normal load", *rate).await.map(Some);
        }
        self.pause("idle", time).await;
        Ok(None)
    }

    async fn pause(&self, title: &str, time: Duration) {
        let step = Step::measured(self.output, title, 1);
        sleep(time).await;
        step.end("");
    }

    /// Starts the load, if there is one. It runs until [`stop_load`].
    fn begin_load(&self, rate: Option<u64>) -> Option<Running> {
        let load = self.load(Some(rate?));
        let longest = self.options.away + self.options.patience;
        Some(Running::begin(&self.bench, load, load.earliest(), Duration::ZERO, longest))
    }

    /// The options of `kv cluster plan` and `commit`, if the event changes the layout.
    fn change_options(&self, receivers: &Range<usize>) -> Option<String> {
        let mut options = Vec::new();
        for node in receivers.clone() {
            options.push(match self.options.event {
                Event::Replace => format!("--replace {}={}", self.name(VICTIM), self.name(node)),
                Event::Join => format!("--join {}", self.name(node)),
                Event::Rebuild | Event::CatchUp => return None,
            });
        }
        Some(options.join(" "))
    }

    /// Runs `kv cluster WORDS` with the nodes' binary, so that each release makes its own plan.
    async fn run_cluster_command(&self, words: &str) -> Outcome<Value> {
        let failed =
            |why: String| Failure::unavailable(format!("kv cluster {words} failed: {why}"));
        let timeout_ms = self.options.timeout.as_millis();
        let mut command =
            self.cluster.command(&format!("{words} --json --timeout {timeout_ms}ms"))?;
        let ended = command.output().await.map_err(|error| failed(error.to_string()))?;
        if ended.status.success()
            && let Ok(document) = serde_json::from_slice::<Value>(&ended.stdout)
        {
            return Ok(document);
        }
        let printed = [ended.stdout, ended.stderr].concat();
        Err(failed(String::from_utf8_lossy(&printed).trim().to_owned()))
    }

    /// The numbers of the watched keys of a catch-up. The load never reads them, so only background work can deliver them.
    fn watched(&self) -> impl Iterator<Item = u64> + use<> {
        spread(self.missed(), KEYS_WATCHED)
    }

    /// The numbers of the keys that are written while the node is down. Empty unless the event is a catch-up.
    fn missed(&self) -> Range<u64> {
        let first = self.options.keys.count();
        let count = if self.options.event == Event::CatchUp { self.options.missed } else { 0 };
        first..first + count
    }

    /// Kills the node, and returns the number of writes that it has missed by the end of the outage.
    async fn outage(&mut self, client: &Client, rate: Option<u64>) -> Outcome<u64> {
        self.fragments = fragments_of(client, id_of(self.cluster, VICTIM)?).await?;
        self.cluster.kill(VICTIM).await?;
        let others = self.running()?;
        let mut missed = Counter::begin("kvorum_writes_left_behind_total", client, &others).await?;
        let running = self.begin_load(rate);
        self.pause(&format!("{} is down", self.name(VICTIM)), self.options.away).await;
        let mut writes = missed.sample(client, &others).await as u64;
        if self.options.event == Event::Rebuild {
            wipe(&self.cluster.directory().join(self.name(VICTIM)))?;
        } else {
            load(&self.bench, self.missed(), Loading::Batches { w: None }, self.output).await?;
            let victim = id_of(self.cluster, VICTIM)?;
            writes += owned(&self.bench, client, victim, self.missed()).len() as u64;
        }
        stop_load(running).await?;
        Ok(writes)
    }

    /// Waits until the data has moved, and samples `cpu` meanwhile.
    async fn wait(
        &mut self,
        client: &Client,
        receiver: usize,
        begun: Instant,
        cpu: &mut Counter,
    ) -> Outcome<Times> {
        let step = Step::measured(self.output, "moving the data", PARTS);
        let node = id_of(self.cluster, receiver)?;
        let nodes = self.running()?;
        let watched = owned(&self.bench, client, node, self.watched());
        let watch = MoveMonitor { client, node, begun, step: &step };
        let moved = async {
            match self.options.event {
                Event::Replace | Event::Join => watch.change().await,
                Event::Rebuild => watch.rebuild(self.options.keys.count(), self.fragments).await,
                Event::CatchUp => watch.catch_up(&self.bench.bucket, &watched).await,
            }
        };
        let sampling = async {
            while begun.elapsed() < self.options.patience {
                sleep(SAMPLE_INTERVAL).await;
                cpu.sample(client, &nodes).await;
            }
        };
        let times = tokio::select! {
            times = moved => times,
            () = sampling => return Err(Failure::unavailable("the data did not move within --patience")),
            failure = wait_for_crash(self.cluster) => return Err(failure),
        };
        step.end(&format!("copied after {:.1} s", times.copy_seconds));
        Ok(times)
    }

    /// Reads each receiver alone, and returns the number of records read. No node runs afterwards.
    async fn verify(&mut self, receivers: Range<usize>) -> Outcome<u64> {
        for other in (0..self.cluster.nodes().len()).filter(|node| *node != receivers.start) {
            self.cluster.kill(other).await?;
        }
        let mut verified = 0;
        for node in receivers {
            if self.cluster.pid(node).is_none() {
                self.start(node).await?;
            }
            let client = self.connect(node).await?;
            let bench = &self.bench;
            let name = self.name(node);
            let numbers = spread(0..self.options.keys.count(), MAX_KEYS).chain(self.watched());
            let keys = owned(bench, &client, id_of(self.cluster, node)?, numbers);
            let step =
                Step::begin(self.output, &format!("reading {name} alone"), keys.len() as u64);
            let is_right = |done: &GetDone| done.values.iter().any(|it| it.value == bench.value);
            let found =
                read(&client.bucket_named(bench.bucket.clone()), &keys, 1, &step, is_right).await?;
            let mut lacking = keys.iter().filter(|key| found.get(*key) != Some(&true));
            if let Some(first) = lacking.next().map(shown) {
                let count = units::plural(1 + lacking.count() as u64, "key");
                let message = format!("{name} lacks {count} that it should hold, such as {first}");
                return Err(Failure::new(ExitCode::Damaged, message));
            }
            step.end(&units::plural(keys.len() as u64, "key"));
            verified += keys.len() as u64;
            self.cluster.kill(node).await?;
        }
        Ok(verified)
    }

    /// The time to send this many bytes into synced files on the nodes' disk, in seconds.
    async fn plain_copy(&self, bytes: u64) -> Outcome<Option<f64>> {
        let Some(plain) = self.site().plain_copy().await? else { return Ok(None) };
        if bytes == 0 {
            return Ok(None);
        }
        let mut file = vec![0_u8; bytes.min(FILE_BYTES) as usize];
        rand::fill(&mut file[..]);
        let file = Bytes::from(file);
        let files = bytes.div_ceil(FILE_BYTES);
        let step = Step::begin(self.output, "storing a plain copy", files);
        let begun = Instant::now();
        for number in 0..files {
            let length = FILE_BYTES.min(bytes - number * FILE_BYTES) as usize;
            plain.clone().put(number, file.slice(..length)).await?;
            step.advance(1);
        }
        step.end(&units::bytes(bytes));
        Ok(Some(begun.elapsed().as_secs_f64()))
    }
}

/// Waits until a node exits without having left the cluster.
async fn wait_for_crash(cluster: &mut LocalCluster) -> Failure {
    loop {
        let (node, _) = cluster.next_exit().await;
        if !cluster.is_gone(node) {
            let failure =
                Failure::unavailable(format!("{} has exited", cluster.nodes()[node].name));
            return failure.advise_all(end_of(&cluster.log(node)));
        }
    }
}
