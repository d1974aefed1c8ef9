//! What a large upload costs small requests: their latency alone and beside it.
//!
//! First what each can do alone is measured. Then a part of the small requests' peak is offered in an open loop, in turns without and with an
//! upload that goes as fast as the nodes let it. The turns are short and several, so that both meet the same moods of the machine.
//!
//! The upload has a thread and connections of its own, as another program would.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_client::Bucket;
use kvorum_client::large::Progress;
use serde::Serialize;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::lab::bench::command::RunArguments;
use crate::lab::bench::command::beside::TurnArguments;
use crate::lab::bench::large::{failed, key, random_value};
use crate::lab::bench::site::Site;
use crate::lab::bench::worker::{Load, Phase};
use crate::lab::bench::{Bench, Check, alone, check, load, own_thread};
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};

/// The version of what `--json` prints.
const FORMAT: u32 = 1;

/// How long a load runs before it is measured.
const WARMUP: Duration = Duration::from_secs(1);

/// How it went.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct BesideReport {
    pub(crate) format: u32,
    pub(crate) cluster: String,
    pub(crate) nodes: usize,
    pub(crate) transport: String,
    /// Small requests a second in a closed loop.
    pub(crate) peak_per_s: f64,
    /// Those that were offered in each turn.
    pub(crate) offered_per_s: u64,
    /// Millions of bytes a second of the upload without them.
    pub(crate) upload_alone_mb_per_s: f64,
    pub(crate) turns: Vec<Turn>,
    pub(crate) check: Check,
}

/// The small requests without an upload, and right afterwards with one.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Turn {
    pub(crate) alone: Phase,
    pub(crate) beside: Phase,
    pub(crate) upload_mb_per_s: f64,
}

/// Measures both alone, and then the turns.
///
/// # Errors
/// Unavailable when keys or a large value cannot be written, or no small request succeeds.
pub(crate) async fn run(
    site: &Site<'_>,
    options: &TurnArguments,
    arguments: &RunArguments,
    output: Output,
) -> Outcome<BesideReport> {
    let bench = Arc::new(Bench::new(site.connect(1, |config| config).await?, arguments)?);
    if !arguments.keys.no_load {
        load(&bench, output).await?;
    }
    let client = site.connect(1, |config| config.direct(!options.through_node)).await?.remove(0);
    let uploader = Uploader {
        thread: own_thread("upload").map_err(|error| Failure::unavailable(error.to_string()))?,
        bucket: client.bucket_named(bench.bucket.clone()),
        value: random_value(options.value_mib),
        values: Arc::default(),
    };
    let small = async |name, load| alone(name, &bench, load, WARMUP, options.time, output).await;

    let closed = Load { rate: None, in_flight: options.in_flight, within: bench.deadline };
    let peak_per_s = small("peak of small requests", closed).await?.good_per_second();
    let step = Step::begin(output, "the upload alone", 1);
    let ((), upload_alone_mb_per_s) = uploader.during(sleep(WARMUP + options.time)).await?;
    step.end(&format!("{} MB/s", units::count(upload_alone_mb_per_s as u64)));

    let offered_per_s = ((peak_per_s * f64::from(options.part) / 100.0) as u64).max(1);
    let open = Load { rate: Some(offered_per_s), ..closed };
    let mut turns = Vec::new();
    for _ in 0..options.turns {
        let alone = small("small requests alone", open).await?;
        let (beside, upload_mb_per_s) = uploader.during(small("beside the upload", open)).await?;
        turns.push(Turn { alone, beside: beside?, upload_mb_per_s });
    }
    uploader.delete().await?;
    let topology = client.topology();
    Ok(BesideReport {
        format: FORMAT,
        cluster: topology.cluster.to_string(),
        nodes: topology.nodes.len(),
        transport: site.transport().to_owned(),
        peak_per_s,
        offered_per_s,
        upload_alone_mb_per_s,
        turns,
        check: check(&bench, output).await?,
    })
}

/// Stores one large value after the other.
#[derive(Clone)]
struct Uploader {
    thread: Handle,
    bucket: Bucket,
    value: Bytes,
    /// How many it has begun. Each has a key of its own, or the nodes would drop the earlier ones meanwhile.
    values: Arc<AtomicU64>,
}

impl Uploader {
    /// Uploads for as long as something else takes, and then to the end of the value. Returns the megabytes a second of that time, too.
    async fn during<T>(&self, other: impl Future<Output = T>) -> Outcome<(T, f64)> {
        let (is_over, bytes) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let upload = self.thread.spawn(self.clone().until(is_over.clone(), bytes.clone()));
        let begun = Instant::now();
        let done = other.await;
        let mb_per_s = bytes.load(Ordering::Relaxed) as f64 / begun.elapsed().as_secs_f64() / 1e6;
        is_over.store(true, Ordering::Relaxed);
        upload.await.map_err(|error| Failure::unavailable(error.to_string()))??;
        Ok((done, mb_per_s))
    }

    /// Keeps `stored` at the bytes that it has stored.
    async fn until(self, is_over: Arc<AtomicBool>, stored: Arc<AtomicU64>) -> Outcome<()> {
        while !is_over.load(Ordering::Relaxed) {
            let number = self.values.fetch_add(1, Ordering::Relaxed);
            let (before, stored) = (stored.load(Ordering::Relaxed), stored.clone());
            let put = self.bucket.put_from(key(number), self.value.clone()).watch(move |told| {
                if let Progress::Stored { bytes } = told {
                    stored.store(before + bytes, Ordering::Relaxed);
                }
            });
            put.send().await.map_err(|error| failed("put", number, &error))?;
        }
        Ok(())
    }

    async fn delete(self) -> Outcome<()> {
        for number in 0..self.values.load(Ordering::Relaxed) {
            let deleted = self.bucket.delete(key(number)).send().await;
            deleted.map_err(|error| failed("delete", number, &error))?;
        }
        Ok(())
    }
}
