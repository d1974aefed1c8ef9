//! `kv bench large`: stores, reads and verifies large values, and compares the throughput with a plain file copy.

use std::error::Error;
use std::time::Instant;

use bytes::Bytes;
use kvorum_client::{Bucket, Client, OperationError};
use kvorum_protocol::BucketName;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::lab::bench::command::large::WorkArguments;
use crate::lab::bench::plain_copy::PlainCopy;
use crate::lab::bench::report::Costs;
use crate::lab::bench::site::Site;
use crate::lab::bench::{PATIENCE, own_cpu};
use crate::state::metrics::Moment;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};

/// The version of what `--json` prints.
const FORMAT: u32 = 1;

const MIB: u64 = 1 << 20;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct LargeReport {
    pub(crate) format: u32,
    pub(crate) cluster: String,
    pub(crate) nodes: usize,
    pub(crate) transport: String,
    pub(crate) value_bytes: u64,
    pub(crate) values: u64,
    /// Through a node.
    pub(crate) put: Speed,
    pub(crate) get: Speed,
    /// Directly to and from the fragment holders.
    pub(crate) direct_put: Speed,
    pub(crate) direct_get: Speed,
}

/// The throughput and CPU cost of one kind of transfer.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Speed {
    /// Millions of bytes a second.
    pub(crate) mb_per_s: f64,
    /// The throughput of a plain file copy on the same disk.
    pub(crate) plain_copy_mb_per_s: Option<f64>,
    /// Summed over all nodes.
    pub(crate) nodes_cpu_s_per_gb: Option<f64>,
    pub(crate) client_cpu_s_per_gb: f64,
}

/// Stores and reads the values.
///
/// # Errors
/// Unavailable if a value cannot be stored or read; damaged if it reads back differently.
pub(crate) async fn run(
    site: &Site<'_>,
    work: &WorkArguments,
    output: Output,
) -> Outcome<LargeReport> {
    let client = site.connect(1, |config| config).await?.remove(0);
    let through_node = site.connect(1, |config| config.direct(false)).await?.remove(0);
    let plain = site.plain_copy().await?;
    let name = work.bucket.parse::<BucketName>();
    let name = name.map_err(|error| Failure::usage(format!("--bucket: {error}")))?;
    let (bucket, through_node) =
        (client.bucket_named(name.clone()), through_node.bucket_named(name));
    let run = Run { client: &client, work, value: random_value(work.value_mib), output };

    let put_plain = run.copy(plain.as_ref(), "storing a plain copy", PlainCopy::put).await?;
    let (put, get) = run.put_and_get(&through_node, 0, "through a node").await?;
    // New keys, so that the nodes do not collect overwritten values during the measurement.
    let (direct_put, direct_get) = run.put_and_get(&bucket, work.count, "directly").await?;
    let get_plain = run.copy(plain.as_ref(), "reading a plain copy", PlainCopy::get).await?;
    for number in 0..2 * work.count {
        let deleted = bucket.delete(key(number)).send().await;
        deleted.map_err(|error| failed("delete", number, &error))?;
    }
    let topology = client.topology();
    Ok(LargeReport {
        format: FORMAT,
        cluster: topology.cluster.to_string(),
        nodes: topology.nodes.len(),
        transport: site.transport().to_owned(),
        value_bytes: work.value_mib * MIB,
        values: work.count,
        put: Speed { plain_copy_mb_per_s: put_plain, ..put },
        get: Speed { plain_copy_mb_per_s: get_plain, ..get },
        direct_put: Speed { plain_copy_mb_per_s: put_plain, ..direct_put },
        direct_get: Speed { plain_copy_mb_per_s: get_plain, ..direct_get },
    })
}

struct Run<'a> {
    client: &'a Client,
    work: &'a WorkArguments,
    value: Bytes,
    output: Output,
}

impl Run<'_> {
    /// Stores values, numbered from `first` on, and reads them.
    async fn put_and_get(&self, bucket: &Bucket, first: u64, how: &str) -> Outcome<(Speed, Speed)> {
        let put = |number, value| put(bucket.clone(), first + number, value);
        let get = |number, value| get(bucket.clone(), first + number, value);
        let put = self.measure(&format!("storing {how}"), put).await?;
        Ok((put, self.measure(&format!("reading {how}"), get).await?))
    }

    /// Measures an operation on all values. The caller fills in the plain copy's throughput.
    async fn measure<F>(&self, title: &str, operation: impl Fn(u64, Bytes) -> F) -> Outcome<Speed>
    where
        F: Future<Output = Outcome<()>> + Send + 'static,
    {
        let (before, own) = (Moment::ask(self.client, None, PATIENCE).await, own_cpu());
        let mb_per_s = self.all(title, operation).await?;
        let (after, own) = (Moment::ask(self.client, None, PATIENCE).await, own_cpu() - own);
        let costs = Costs::between(&before, &after, mb_per_s);
        let gigabytes = (self.work.count * self.work.value_mib * MIB) as f64 / 1e9;
        Ok(Speed {
            mb_per_s,
            plain_copy_mb_per_s: None,
            // µs per MB equals ms per GB.
            nodes_cpu_s_per_gb: costs.cpu_us_per_operation.map(|ms| ms / 1e3),
            client_cpu_s_per_gb: own / gigabytes,
        })
    }

    /// The speed of the plain copy, if there is one.
    async fn copy<F>(
        &self,
        plain: Option<&PlainCopy>,
        title: &str,
        operation: impl Fn(PlainCopy, u64, Bytes) -> F,
    ) -> Outcome<Option<f64>>
    where
        F: Future<Output = Outcome<()>> + Send + 'static,
    {
        let Some(plain) = plain else { return Ok(None) };
        let copy = |number, value| operation(plain.clone(), number, value);
        self.all(title, copy).await.map(Some)
    }

    /// Runs an operation on all values, several at a time, and returns the MB/s.
    async fn all<F>(&self, title: &str, operation: impl Fn(u64, Bytes) -> F) -> Outcome<f64>
    where
        F: Future<Output = Outcome<()>> + Send + 'static,
    {
        let WorkArguments { count, in_flight, .. } = *self.work;
        let step = Step::begin(self.output, title, count);
        let begun = Instant::now();
        let mut waiting = (0..count).map(|number| operation(number, self.value.clone()));
        let mut busy = JoinSet::new();
        for next in waiting.by_ref().take(usize::try_from(in_flight).unwrap_or(usize::MAX)) {
            busy.spawn(next);
        }
        while let Some(ended) = busy.join_next().await {
            ended.map_err(|error| Failure::unavailable(error.to_string()))??;
            step.advance(1);
            waiting.next().map(|next| busy.spawn(next));
        }
        let bytes = self.value.len() as f64 * count as f64;
        let mb_per_s = bytes / begun.elapsed().as_secs_f64() / 1e6;
        step.end(&format!("{} MB/s", units::count(mb_per_s.round() as u64)));
        Ok(mb_per_s)
    }
}

/// An incompressible value.
pub(super) fn random_value(mib: u64) -> Bytes {
    let mut value = vec![0; usize::try_from(mib * MIB).unwrap_or(usize::MAX)];
    SmallRng::seed_from_u64(1).fill_bytes(&mut value);
    value.into()
}

pub(super) fn key(number: u64) -> String {
    format!("bench/large/{number}")
}

async fn put(bucket: Bucket, number: u64, value: Bytes) -> Outcome<()> {
    let stored = bucket.put_from(key(number), value).send().await;
    stored.map(drop).map_err(|error| failed("put", number, &error))
}

async fn get(bucket: Bucket, number: u64, value: Bytes) -> Outcome<()> {
    let failed = |error: OperationError| failed("get", number, &error);
    let found = bucket.get(key(number)).any_size().send().await.map_err(failed)?;
    let [version] = &found.values[..] else {
        let message = format!("{} has {} values", key(number), found.values.len());
        return Err(Failure::new(ExitCode::Conflict, message));
    };
    let mut reader = bucket.open(key(number), version).send().await.map_err(failed)?;
    let mut left = &value[..];
    while let Some(bytes) = reader.next().await.map_err(failed)? {
        left = left.strip_prefix(&bytes[..]).ok_or_else(|| another(number))?;
    }
    if left.is_empty() { Ok(()) } else { Err(another(number)) }
}

pub(super) fn failed(verb: &str, number: u64, error: &dyn Error) -> Failure {
    Failure::unavailable(format!("cannot {verb} {}: {error}", key(number)))
}

fn another(number: u64) -> Failure {
    Failure::new(
        ExitCode::Damaged,
        format!("{} differs from the value that was stored", key(number)),
    )
}
