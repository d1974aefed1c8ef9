//! `kv bench`: benchmarks an existing cluster, or a temporary one ([`site`]).
//!
//! A run loads the [`dataset`], runs workloads on it, and reads all keys back. Each [`worker`] draws an operation and a key from the
//! [`workload`], and passes the result to the [`recorder`]. The [`report`] adds CPU time and disk syncs from the nodes' metrics. Each
//! subcommand has a module of its name; [`sizes`] is `kv bench run` with several data sizes, and [`movement`] is `kv bench move`.
//!
//! **Invariant:** every measured put uses a context that replaces exactly the last known version.
//!
//! One thread generates all load, so that many requests share a packet. The report warns if that thread was the bottleneck.

mod arguments;
mod beside;
mod dataset;
mod failover;
mod large;
mod movement;
mod overload;
mod plain_copy;
mod read_back;
mod recorder;
mod report;
mod run;
mod site;
mod sizes;
mod threads;
mod worker;
mod workload;

use clap::Subcommand;

use crate::lab::bench::arguments::RunArguments;
use crate::lab::bench::beside::BesideArguments;
use crate::lab::bench::failover::FailoverArguments;
use crate::lab::bench::large::LargeArguments;
use crate::lab::bench::movement::MoveArguments;
use crate::lab::bench::overload::OverloadArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::Output;

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum BenchVerb {
    /// Measure throughput, latency and resource use under a workload
    #[command(after_help = run::EXAMPLES)]
    Run(RunArguments),
    /// Offer twice the peak load and check that the nodes shed it and recover
    #[command(after_help = overload::EXAMPLES)]
    Overload(OverloadArguments),
    /// Measure the throughput of large values and compare it with a plain file copy
    #[command(after_help = large::EXAMPLES)]
    Large(LargeArguments),
    /// Measure how much a large upload slows down small requests
    #[command(after_help = beside::EXAMPLES)]
    Beside(BesideArguments),
    /// Kill a node under load and measure the effect on clients and the recovery time
    #[command(after_help = failover::EXAMPLES)]
    Failover(FailoverArguments),
    /// Measure how fast data moves in a replacement, join, rebuild or catch-up
    #[command(after_help = movement::EXAMPLES)]
    Move(MoveArguments),
}

pub(crate) async fn run(verb: &BenchVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        BenchVerb::Run(options) if options.keys.is_list() => sizes::run(options, output).await,
        BenchVerb::Run(options) => run::run(options, output).await,
        BenchVerb::Overload(options) => overload::run(options, output).await,
        BenchVerb::Large(options) => large::run(options, output).await,
        BenchVerb::Beside(options) => beside::run(options, output).await,
        BenchVerb::Failover(options) => failover::run(options, output).await,
        BenchVerb::Move(options) => movement::run(options, output).await,
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches, Subcommand};

    use super::BenchVerb;
    use super::arguments::{RunArguments, key_count};
    use super::sizes::nodes_of_each;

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
