//! The arguments of `kv bench run`. The other benchmarks reuse parts of them, and convert their own arguments to them.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, ArgAction, Args, ValueEnum};

use crate::lab::bench::workload::{Distribution, Workload};
use crate::terminal::args::{ConnectionArguments, duration};
use crate::terminal::failure::{Failure, Outcome};

/// The minimum duration of a measurement.
pub(super) const SECONDS_MIN: u64 = 3;

/// How the generator reaches a cluster that it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Carrier {
    /// QUIC with mutual TLS
    Quic,
    /// TCP with mutual TLS
    Tls,
    /// TCP on loopback without TLS, as in kv dev
    Plain,
}

/// Arguments of `kv bench run`.
#[derive(Debug, Clone, Args)]
#[command(mut_arg("keys", as_list))]
pub(crate) struct RunArguments {
    /// Workloads to run in order, on the same keys
    #[arg(required = true, value_enum, value_name = "WORKLOAD")]
    pub(crate) workloads: Vec<Workload>,
    #[command(flatten)]
    pub(crate) load: LoadArguments,
    #[command(flatten)]
    pub(crate) keys: KeyArguments,
    #[command(flatten)]
    pub(crate) cluster: ClusterArguments,
    /// Write an HTML report with plots to this file
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    pub(crate) html: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

impl RunArguments {
    /// Validated arguments for a single workload.
    pub(crate) fn single(
        workload: Workload,
        load: LoadArguments,
        keys: &KeyArguments,
        place: Place<'_>,
    ) -> Outcome<RunArguments> {
        let (workloads, keys) = (vec![workload], keys.clone());
        let (cluster, connection) = (place.cluster.clone(), place.connection.clone());
        let options = RunArguments { workloads, load, keys, cluster, html: None, connection };
        options.check().map(|()| options)
    }

    /// Checks that there are enough keys for the writes in flight.
    pub(crate) fn check(&self) -> Outcome<()> {
        let writes = self.workloads.iter().any(|workload| workload.mix().overwrites());
        if writes && u64::from(self.load.in_flight) * 2 > self.keys.count() {
            let needed = u64::from(self.load.in_flight) * 2;
            return Err(Failure::usage(format!(
                "{} keys are too few for {} in flight: each key takes one write at a time",
                self.keys.count(),
                self.load.in_flight
            ))
            .advise(format!("Use --keys {needed} or more.")));
        }
        Ok(())
    }

    /// The arguments that select the cluster.
    pub(crate) fn place(&self) -> Place<'_> {
        Place { cluster: &self.cluster, connection: &self.connection }
    }

    /// The value size, which is the same for loading and for all workloads.
    pub(crate) fn value_bytes(&self) -> usize {
        let usual = self.workloads.first().map_or(256, |workload| workload.value_bytes());
        self.keys.value_bytes.map_or(usual, |bytes| bytes as usize)
    }
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Load")]
pub(crate) struct LoadArguments {
    /// Maximum number of concurrent operations
    #[arg(long, value_name = "COUNT", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub(crate) in_flight: u32,
    /// Start operations at this fixed rate (open loop); latency counts from each operation's scheduled time
    #[arg(long, value_name = "PER_SECOND", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    pub(crate) rate: Option<u64>,
    /// Connections to each node
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    pub(crate) connections: u16,
    /// How long each workload is measured
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = duration, conflicts_with = "count")]
    pub(crate) time: Duration,
    /// Measure this many operations per workload instead of a fixed time
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// How long each workload runs before it is measured
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = duration)]
    pub(crate) warmup: Duration,
    /// Random seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) seed: u64,
}

impl LoadArguments {
    /// For benchmarks that pace and time their own phases.
    pub(crate) fn phased(in_flight: u32, connections: u16, seed: u64) -> LoadArguments {
        let (time, warmup) = (Duration::ZERO, Duration::ZERO);
        LoadArguments { in_flight, rate: None, connections, time, count: None, warmup, seed }
    }
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Keys and values")]
pub(crate) struct KeyArguments {
    /// Initial number of keys, such as 5000, 100k or 1m
    #[arg(id = "keys", long = "keys", value_name = "COUNT", default_value = "100000", action = ArgAction::Set, value_parser = key_count)]
    pub(super) sizes: Vec<u64>,
    /// Skip loading: reuse the keys of an earlier run with the same --keys
    #[arg(long)]
    pub(crate) no_load: bool,
    /// Value size [default: 256; 1000 for YCSB]
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub(crate) value_bytes: Option<u32>,
    /// Key distribution [default: uniform; for YCSB, the workload's own]
    #[arg(long, value_enum, value_name = "NAME")]
    pub(crate) distribution: Option<Distribution>,
    /// Bucket to use
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) bucket: String,
    /// Read quorum [default: the bucket's]
    #[arg(long, value_name = "COUNT")]
    pub(crate) r: Option<u8>,
    /// Write quorum [default: the bucket's]
    #[arg(long, value_name = "COUNT")]
    pub(crate) w: Option<u8>,
    /// Use strict quorums: count only owners, not fallbacks
    #[arg(long)]
    pub(crate) strict: bool,
}

impl KeyArguments {
    /// Whether `kv bench run` compares several sizes.
    pub(crate) fn is_list(&self) -> bool {
        self.sizes.len() > 1
    }

    /// The initial number of keys. If `kv bench run` was given several sizes, the first one.
    pub(crate) fn count(&self) -> u64 {
        self.sizes[0]
    }
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Temporary cluster")]
pub(crate) struct ClusterArguments {
    /// Start this many local nodes for the run, and remove them afterwards
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["endpoints", "config"], value_parser = clap::value_parser!(u16).range(1..=50))]
    pub(crate) nodes: Option<u16>,
    /// Client transport to those nodes
    #[arg(long, value_enum, value_name = "NAME", default_value = "quic", requires = "nodes")]
    pub(crate) transport: Carrier,
    /// Data directory of those nodes [default: a temporary directory, removed at the end]
    #[arg(long, value_name = "DIR", requires = "nodes")]
    pub(crate) dir: Option<PathBuf>,
    /// First port of those nodes; 0 picks free ports
    #[arg(long, value_name = "PORT", default_value_t = 0, requires = "nodes")]
    pub(crate) port_base: u16,
    /// The `kv` binary of those nodes, if it is not the running one.
    #[arg(skip)]
    pub(crate) program: Option<PathBuf>,
    /// Their number of partitions, if it is not the default.
    #[arg(skip)]
    pub(crate) partitions: Option<u32>,
}

/// The arguments that select the cluster under test.
#[derive(Clone, Copy)]
pub(crate) struct Place<'a> {
    /// Describes a temporary cluster. Used with `--nodes`.
    pub(crate) cluster: &'a ClusterArguments,
    /// Describes how to connect to an existing cluster.
    pub(crate) connection: &'a ConnectionArguments,
}

/// Bounds the generator's memory: it keeps a context for each key.
const KEYS_MAX: u64 = 100_000_000;

/// Parses a number of keys, with an optional suffix: `k` for thousands or `m` for millions.
pub(super) fn key_count(text: &str) -> Result<u64, String> {
    let (digits, unit) = match (text.strip_suffix('k'), text.strip_suffix('m')) {
        (Some(digits), _) => (digits, 1_000),
        (_, Some(digits)) => (digits, 1_000_000),
        _ => (text, 1),
    };
    let count = digits.parse::<u64>().ok().and_then(|count| count.checked_mul(unit));
    count.filter(|count| (1..=KEYS_MAX).contains(count)).ok_or_else(|| {
        format!(
            "expected a whole number from 1 to {}m, such as 5000, 100k or 1m",
            KEYS_MAX / 1_000_000
        )
    })
}

/// Makes `--keys` accept a comma-separated list, for `kv bench run`.
pub(super) fn as_list(keys: Arg) -> Arg {
    keys.value_delimiter(',').value_name("COUNT,...").help(
        "Initial number of keys, such as 5000, 100k or 1m; list several sizes in ascending order to compare them",
    )
}
