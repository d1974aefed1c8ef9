//! `kv bench large`: how fast values of many megabytes are stored and read.

use clap::Args;

use super::{ClusterArguments, number};
use crate::lab::bench::large::{self, LargeReport, Speed};
use crate::lab::bench::site::{Place, at_site};
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Table, units};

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
    pub(crate) work: WorkArguments,
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Values")]
pub(crate) struct WorkArguments {
    /// Size of each value, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 64, value_parser = clap::value_parser!(u64).range(2..=100_000))]
    pub(crate) value_mib: u64,
    /// How many values are stored, and then read
    #[arg(long, value_name = "COUNT", default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    pub(crate) count: u64,
    /// Number of concurrent transfers
    #[arg(long, value_name = "COUNT", default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub(crate) in_flight: u64,
    /// Bucket to use
    #[arg(long, value_name = "NAME", default_value = "default")]
    pub(crate) bucket: String,
}

/// Stores the values, reads them, and says how fast that was.
pub(crate) async fn run(options: &LargeArguments, output: Output) -> Outcome<ExitCode> {
    let place = Place { cluster: &options.cluster, connection: &options.connection };
    let report =
        at_site(place, output, async |site| large::run(&site, &options.work, output).await);
    say(&report.await?, output)?;
    Ok(ExitCode::Success)
}

fn say(report: &LargeReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    let style = output.style();
    output.line(&format!(
        "cluster {} of {}, {}: {} of {}",
        style.name(&report.cluster),
        units::plural(report.nodes as u64, "node"),
        report.transport,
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
    use super::speeds;
    use crate::lab::bench::large::{LargeReport, Speed};
    use crate::terminal::output::Style;

    #[test]
    fn a_speed_is_told_beside_the_plain_copy_where_there_was_one() {
        let speed = |plain_copy_mb_per_s| Speed {
            mb_per_s: 150.0,
            plain_copy_mb_per_s,
            nodes_cpu_s_per_gb: None,
            client_cpu_s_per_gb: 2.0,
        };
        let report = LargeReport {
            format: 1,
            cluster: "c".to_owned(),
            nodes: 3,
            transport: "QUIC".to_owned(),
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
