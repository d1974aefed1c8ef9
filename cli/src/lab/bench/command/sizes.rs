//! `kv bench run` with several sizes in `--keys`: what more keys cost.

use clap::Arg;

use super::{RunArguments, number, read_again};
use crate::lab::bench::site::with_several;
use crate::lab::bench::sizes::{self, Medians, SizesReport, TURNS};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

/// Bounds the generator's memory: it keeps a context for each key.
const KEYS_MAX: u64 = 100_000_000;

/// Reads a number of keys, in which `k` stands for thousands and `m` for millions.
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

/// `--keys` as `kv bench run` takes it.
pub(super) fn as_list(keys: Arg) -> Arg {
    keys.value_delimiter(',').value_name("COUNT,...").help(
        "Initial number of keys, such as 5000, 100k or 1m; list several sizes in ascending order to compare them",
    )
}

pub(super) async fn run(options: &RunArguments, output: Output) -> Outcome<ExitCode> {
    let nodes = nodes_of_each(options)?;
    let each: Vec<_> = options.keys.sizes.iter().map(|keys| of_size(options, *keys)).collect();
    let places: Vec<_> = each.iter().map(RunArguments::place).collect();
    let report =
        with_several(&places, nodes, async |clusters| sizes::run(clusters, &each, output).await);
    let report = report.await?;
    say(&report, output)?;
    // Missing keys take precedence over siblings, across all sizes.
    let checks = report.sizes.iter().map(|size| size.check);
    let worst = checks.max_by_key(|check| (check.missing, check.siblings));
    worst.unwrap_or_default().judge().map(|()| ExitCode::Success)
}

/// Checks that the arguments allow a comparison, and returns the number of nodes per cluster.
fn nodes_of_each(options: &RunArguments) -> Outcome<u16> {
    let refuse = |message: &str, advice: &str| Err(Failure::usage(message).advise(advice));
    if !options.keys.sizes.is_sorted_by(|smaller, larger| smaller < larger) {
        let advice = "List each size once, smallest first: --keys 100k,1m.";
        return refuse("the sizes in --keys are not in ascending order", advice);
    }
    let Some(nodes) = options.cluster.nodes else {
        let advice = "Add --nodes 3, or give one size in --keys.";
        return refuse("several sizes need --nodes: each has a cluster of its own", advice);
    };
    for (is_given, option, reason) in [
        (options.keys.no_load, "--no-load", "each is loaded into a cluster of its own"),
        (options.cluster.port_base != 0, "--port-base", "their clusters take free ports"),
        (options.html.is_some(), "--html", "the page shows one size"),
    ] {
        if is_given {
            let message = format!("{option} cannot be used with several sizes: {reason}");
            return refuse(&message, &format!("Leave out {option}, or give one size in --keys."));
        }
    }
    options.check().map(|()| nodes)
}

/// The arguments of one of the sizes.
fn of_size(options: &RunArguments, keys: u64) -> RunArguments {
    let mut options = options.clone();
    options.keys.sizes = vec![keys];
    if let Some(directory) = &mut options.cluster.dir {
        directory.push(format!("keys-{keys}"));
    }
    options
}

fn say(report: &SizesReport, output: Output) -> Outcome<()> {
    if output.is_json() {
        return output.json(report);
    }
    output.line(&format!(
        "{} of {}, {}: medians of {TURNS} turns",
        units::plural(report.sizes.len() as u64, "cluster"),
        units::plural(report.nodes as u64, "node"),
        report.transport
    ))?;
    output.table(&table(&report.comparison))?;
    for size in &report.sizes {
        let keys = units::plural(size.keys, "key");
        for (position, turn) in size.reports.iter().enumerate() {
            let (name, nth) = (turn.settings.workload.name(), position % TURNS + 1);
            for remark in turn.remarks() {
                let line = format!("{name} on {keys}, turn {nth}: {remark}");
                output.line(&output.style().warn(&line))?;
            }
        }
    }
    report.sizes.iter().try_for_each(|size| output.line(&read_again(&size.check)))
}

fn table(comparison: &[Medians]) -> Table {
    let mut table = Table::new(&[
        ("workload", Align::Left),
        ("keys", Align::Right),
        ("per second", Align::Right),
        ("p99 ms", Align::Right),
        ("CPU/op µs", Align::Right),
        ("memory/node", Align::Right),
        ("ratio", Align::Right),
    ]);
    for medians in comparison {
        let memory = medians.resident_bytes_per_node.map(|bytes| units::bytes(bytes as u64));
        table.row(vec![
            medians.workload.name(),
            units::count(medians.keys),
            units::count(medians.per_second.round() as u64),
            number(Some(medians.p99_ms), 2),
            number(medians.cpu_us_per_operation, 1),
            memory.unwrap_or_else(|| "not known".to_owned()),
            number(Some(medians.ratio), 2),
        ]);
    }
    table
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches, Subcommand};

    use super::{key_count, nodes_of_each};
    use crate::lab::bench::command::{BenchVerb, RunArguments};

    fn parse(words: &str) -> Result<BenchVerb, clap::Error> {
        let command = BenchVerb::augment_subcommands(Command::new("bench").no_binary_name(true));
        BenchVerb::from_arg_matches(&command.try_get_matches_from(words.split(' '))?)
    }

    fn run(words: &str) -> RunArguments {
        match parse(&format!("run get {words}")) {
            Ok(BenchVerb::Run(options)) => options,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn keys_are_counted_plainly_or_in_thousands_or_millions() {
        for (text, count) in [("1", 1), ("5000", 5_000), ("100k", 100_000), ("100m", 100_000_000)] {
            assert_eq!(key_count(text), Ok(count));
        }
        for text in ["", "k", "0", "0k", "101m", "1.5m", "1km", "1g", "18446744073709551615k"] {
            assert!(key_count(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_a_run_takes_several_sizes() {
        assert_eq!(run("--nodes 3").keys.sizes, [100_000]);
        assert_eq!(run("--keys 100k,1m put").keys.sizes, [100_000, 1_000_000]);
        for verb in ["overload", "beside", "failover"] {
            assert!(parse(&format!("{verb} --keys 1k")).is_ok(), "{verb}");
            assert!(parse(&format!("{verb} --keys 1k,2k")).is_err(), "{verb}");
        }
    }

    #[test]
    fn several_sizes_ascend_and_have_clusters_of_their_own() {
        assert_eq!(nodes_of_each(&run("--keys 1k,2k --nodes 3")).ok(), Some(3));
        for words in [
            "--keys 1k,2k",
            "--keys 2k,1k --nodes 3",
            "--keys 1k,1000 --nodes 3",
            "--keys 1k,2k --nodes 3 --no-load",
            "--keys 1k,2k --nodes 3 --port-base 7400",
            "--keys 1k,2k --nodes 3 --html page.html",
        ] {
            assert!(nodes_of_each(&run(words)).is_err(), "{words}");
        }
    }
}
