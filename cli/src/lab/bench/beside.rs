//! `kv bench beside`: measures how a large upload affects the latency of small requests.
//!
//! First each load is measured alone. Then a fraction of the small requests' peak is offered in an open loop, alternately without and with
//! an upload at full speed. Several short turns expose both cases to the same variations in machine speed.
//!
//! The upload has its own thread and connections, as a separate program would.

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

const WARMUP: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Serialize)]
pub(crate) struct BesideReport {
    pub(crate) format: u32,
    pub(crate) cluster: String,
    pub(crate) nodes: usize,
    pub(crate) transport: String,
    /// Small requests a second in a closed loop.
    pub(crate) peak_per_s: f64,
    /// Small requests a second offered in each turn.
    pub(crate) offered_per_s: u64,
    /// Upload throughput without small requests.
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
    /// Uploads started. Each has its own key, so that the nodes do not collect overwritten values during the measurement.
    values: Arc<AtomicU64>,
}

impl Uploader {
    /// Uploads while `other` runs, then finishes the current value. Also returns the MB/s reached while `other` ran.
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

    /// Uploads until `is_over`, counting the bytes in `stored`.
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
