//! `kv bench large`: stores, reads and verifies large values, and compares the throughput with a plain file copy.

use std::error::Error;
use std::time::Instant;

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Bucket, Client, OperationError};
use kvorum_protocol::BucketName;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::lab::bench::arguments::{ClusterArguments, Place};
use crate::lab::bench::plain_copy::PlainCopy;
use crate::lab::bench::report::{Costs, Header, TIMEOUT, number};
use crate::lab::bench::site::{Site, at_site};
use crate::lab::bench::threads::own_cpu;
use crate::state::metrics::Moment;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Step, Table, units};

pub(super) const EXAMPLES: &str = "\
Examples:
  kv bench large --nodes 3                       sixteen values of 64 MiB, four at a time
  kv bench large --nodes 6 --value-mib 1000 --count 2 --in-flight 1
  kv bench large --endpoint 127.0.0.1:7401 --json

Values are transferred first through a node, then directly to and from the fragment holders. The default is TCP, which
clients prefer for large values. With --nodes and an encrypted transport, the same bytes are also copied to and from
plain files on the same disk, as a baseline without replication. Every byte read is verified.
Keys start with bench/large/ and are deleted at the end.
";

/// Arguments of `kv bench large`.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("transport", |transport| transport.default_value("tls")))]
pub(crate) struct LargeArguments {
    #[command(flatten)]
    work: WorkArguments,
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Values")]
struct WorkArguments {
    /// Size of each value, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 64, value_parser = clap::value_parser!(u64).range(2..=100_000))]
    value_mib: u64,
    /// How many values are stored, and then read
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    count: u64,
    /// Number of concurrent transfers
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=100))]
    in_flight: u64,
    /// Bucket to use
    #[arg(long, value_name = "NAME", default_value = "default")]
    bucket: String,
}

/// Writes and reads the values, and reports the throughput.
pub(crate) async fn run(options: &LargeArguments, output: Output) -> Outcome<ExitCode> {
    let place = Place { cluster: &options.cluster, connection: &options.connection };
    let report = at_site(place, output, async |site| measure(&site, &options.work, output).await);
    print(&report.await?, output)?;
    Ok(ExitCode::Success)
}

const MIB: u64 = 1 << 20;

#[derive(Debug, Clone, Serialize)]
struct LargeReport {
    #[serde(flatten)]
    header: Header,
    value_bytes: u64,
    values: u64,
    /// `put` and `get` transfer the values through a node.
    put: Speed,
    get: Speed,
    /// `direct_put` and `direct_get` contact the fragment holders directly.
    direct_put: Speed,
    direct_get: Speed,
}

/// The throughput and CPU cost of one kind of transfer.
#[derive(Debug, Clone, Serialize)]
struct Speed {
    /// Millions of bytes a second.
    mb_per_s: f64,
    /// The throughput of a plain file copy on the same disk.
    plain_copy_mb_per_s: Option<f64>,
    /// Summed over all nodes.
    nodes_cpu_s_per_gb: Option<f64>,
    client_cpu_s_per_gb: f64,
}

/// Stores and reads the values.
///
/// # Errors
/// Unavailable if a value cannot be stored or read; damaged if it reads back differently.
async fn measure(site: &Site<'_>, work: &WorkArguments, output: Output) -> Outcome<LargeReport> {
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
    // Use new keys, so that overwrites do not cause fragment GC during the measurement.
    let (direct_put, direct_get) = run.put_and_get(&bucket, work.count, "directly").await?;
    let get_plain = run.copy(plain.as_ref(), "reading a plain copy", PlainCopy::get).await?;
    for number in 0..2 * work.count {
        let deleted = bucket.delete(key(number)).send().await;
        deleted.map_err(|error| failed("delete", number, &error))?;
    }

    Ok(LargeReport {
        header: Header::of(site, &client),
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
    /// Stores values with key numbers starting at `first`, then reads them back.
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
        let (before, own) = (Moment::ask(self.client, None, TIMEOUT).await, own_cpu());
        let mb_per_s = self.all(title, operation).await?;
        let (after, own) = (Moment::ask(self.client, None, TIMEOUT).await, own_cpu() - own);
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

pub(super) async fn put(bucket: Bucket, number: u64, value: Bytes) -> Outcome<()> {
    let stored = bucket.put_from(key(number), value).send().await;
    stored.map(drop).map_err(|error| failed("put", number, &error))
}

pub(super) async fn get(bucket: Bucket, number: u64, value: Bytes) -> Outcome<()> {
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

fn print(report: &LargeReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }

    output.line(&format!(
        "{}: {} of {}",
        report.header.text(output),
        units::plural(report.values, "value"),
        units::bytes(report.value_bytes)
    ))?;
    output.table(&speeds(report))
}

fn speeds(report: &LargeReport) -> Table {
    let mut table = Table::new(&[
        ("operation", Align::Left),
        ("MB/s", Align::Right),
        ("plain copy", Align::Right),
        ("ratio", Align::Right),
        ("nodes' CPU s/GB", Align::Right),
        ("client's", Align::Right),
    ]);
    for (name, speed) in [
        ("put through a node", &report.put),
        ("get through a node", &report.get),
        ("put directly", &report.direct_put),
        ("get directly", &report.direct_get),
    ] {
        let Speed { mb_per_s, plain_copy_mb_per_s, nodes_cpu_s_per_gb, client_cpu_s_per_gb } =
            speed;
        let share = plain_copy_mb_per_s.map(|plain| units::percent(mb_per_s / plain));
        table.row(vec![
            name.to_owned(),
            number(Some(*mb_per_s), 0),
            number(*plain_copy_mb_per_s, 0),
            share.unwrap_or_default(),
            number(*nodes_cpu_s_per_gb, 2),
            number(Some(*client_cpu_s_per_gb), 2),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::{Header, LargeReport, Speed, speeds};
    use crate::terminal::output::Style;

    #[test]
    fn throughput_is_compared_with_the_plain_copy_if_there_is_one() {
        let speed = |plain_copy_mb_per_s| Speed {
            mb_per_s: 150.0,
            plain_copy_mb_per_s,
            nodes_cpu_s_per_gb: None,
            client_cpu_s_per_gb: 2.0,
        };
        let report = LargeReport {
            header: Header::default(),
            value_bytes: 1,
            values: 1,
            put: speed(Some(300.0)),
            get: speed(None),
            direct_put: speed(None),
            direct_get: speed(None),
        };
        let lines = speeds(&report).lines(Style::plain());
        assert!(lines[1].starts_with("put") && lines[1].contains("50"), "{lines:?}");
        assert!(lines[2].starts_with("get") && lines[2].contains("not known"), "{lines:?}");
    }
}
