//! The command tree and entry point: parses the command line, runs the command and reports its failure.

use std::path::{Path, PathBuf};

use clap::builder::styling::{AnsiColor, Styles};
use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::{Shell, generate};

use crate::admin::{auth, bucket, cert, encryption, init, invite, node, rebalance, s3};
use crate::copy::{backup, mirror};
use crate::copy::{export, import};
use crate::inspect::{diag, hints, repair, ring, stats, status, tasks, tombstones, top, why};
use crate::keys::{
    conflicts, crdt, delete, delete_prefix, get, lock, ls, put, stat, uploads, versions, watch,
};
use crate::lab::{bench, chaos, demo, dev, sim};
use crate::terminal::encoding::inert;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome, without_secrets};
use crate::terminal::output::{ColorChoice, Format, Output};
use crate::terminal::wait;
use crate::version;

mod help;
mod missing_value;

pub(crate) fn main() -> ExitCode {
    let words: Vec<String> =
        std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()).collect();
    let arguments = match parse(&words) {
        Ok(arguments) => arguments,
        Err(answer) => return explain(&answer, &words),
    };
    let output = arguments.global.output();
    match run(arguments.verb, output) {
        Ok(code) => code,
        Err(failure) => {
            let failure = failure.at_exit();
            output.failure(&failure);
            failure.code()
        }
    }
}

/// Parses the command line, of which `words` are the arguments as text.
fn parse(words: &[String]) -> Result<Arguments, clap::Error> {
    let mut command = help::grouped(Arguments::command());
    let matches = command.try_get_matches_from_mut(std::env::args_os())?;
    missing_value::check(&command, &matches, words)?;
    Arguments::from_arg_matches(&matches)
}

/// Prints a clap error, which is the help, the version or a usage error, and returns the exit code.
fn explain(answer: &clap::Error, words: &[String]) -> ExitCode {
    if !answer.use_stderr() {
        // Standard output may be a closed pipe.
        let _ = answer.print();
        return ExitCode::Success;
    }
    let said = answer.render().to_string();
    let output = |format| Output::new(format, ColorChoice::Never, false);
    let advice = help::advice(words).filter(|_| answer.kind() == ErrorKind::InvalidSubcommand);
    if words.iter().any(|word| word == "--json") {
        let failure = Failure::usage(said.trim_end()).advise_all(advice);
        output(Format::Json).failure(&failure);
    } else if let Some(advice) = advice {
        let first = said.lines().next().unwrap_or_default().trim_start_matches("error: ");
        output(Format::Text).failure(&Failure::usage(first).advise(advice));
    } else if without_secrets(said.clone()) != said || words.iter().any(|word| inert(word) != *word)
    {
        output(Format::Text).remark(without_secrets(said).trim_end());
    } else {
        let _ = answer.print();
    }
    ExitCode::Usage
}

const STYLES: Styles = Styles::styled()
    .header(AnsiColor::Yellow.on_default().bold())
    .usage(AnsiColor::Yellow.on_default().bold())
    .literal(AnsiColor::Cyan.on_default())
    .placeholder(AnsiColor::Green.on_default());

const EXAMPLES: &str = "\
Examples:
  kv demo                            store real files on five nodes, and kill one node
  kv dev                             run a cluster on this machine, until Ctrl-C
  echo hello | kv put greeting -     store a value in it, from another shell
  kv get greeting                    read it back
  kv status                          check that the cluster is healthy
";

/// A leaderless key-value cluster: node, client and simulator in one binary.
#[derive(Debug, Parser)]
#[command(name = "kv", version, max_term_width = 100, styles = STYLES, disable_help_subcommand = true)]
#[command(after_help = EXAMPLES, after_long_help = format!("{EXAMPLES}\n{}", ExitCode::table()))]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) global: GlobalArguments,
    #[command(subcommand)]
    pub(crate) verb: Verb,
}

/// Options that every command accepts.
#[derive(Debug, Clone, Args)]
pub(crate) struct GlobalArguments {
    /// Print one JSON document instead of text
    #[arg(long, global = true, help_heading = "Output")]
    json: bool,
    /// Print details on standard error: the context, the coordinator, how many replicas answered
    #[arg(long, short, global = true, help_heading = "Output")]
    verbose: bool,
    /// When to use colour
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "WHEN",
        help_heading = "Output"
    )]
    color: ColorChoice,
}

impl GlobalArguments {
    pub(crate) fn output(&self) -> Output {
        let format = if self.json { Format::Json } else { Format::Text };
        Output::new(format, self.color, self.verbose)
    }
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Store some of your files on a temporary cluster, and kill a node
    #[command(after_help = demo::DEMO_EXAMPLES)]
    Demo(demo::DemoArguments),
    /// Run a cluster on this machine until Ctrl-C
    #[command(after_help = dev::DEV_EXAMPLES)]
    Dev(dev::DevArguments),
    /// Create a cluster, and add, remove and replace its nodes
    #[command(subcommand)]
    Cluster(init::ClusterVerb),
    /// Run a node
    #[command(subcommand)]
    Node(node::NodeVerb),
    /// Run an S3 gateway
    #[command(after_help = s3::EXAMPLES)]
    S3(s3::S3Arguments),
    /// Store a value
    #[command(after_help = put::PUT_EXAMPLES)]
    Put(put::PutArguments),
    /// Write a value to standard output or a file, byte for byte
    #[command(after_help = get::GET_EXAMPLES)]
    Get(get::GetArguments),
    /// Show the metadata of values: size, time, content type, tags
    #[command(after_help = stat::STAT_EXAMPLES)]
    Stat(stat::StatArguments),
    /// Delete keys (also: rm, del)
    #[command(aliases = ["rm", "del", "remove"], after_help = delete::DELETE_EXAMPLES)]
    Delete(delete::DeleteVerb),
    /// List keys in order (also: list)
    #[command(alias = "list", after_help = ls::LIST_EXAMPLES)]
    Ls(ls::ListArguments),
    /// List, lock and remove the versions of keys (in a bucket with --versioning)
    #[command(subcommand)]
    Versions(versions::VersionsVerb),
    /// Run a command while holding a lock
    #[command(after_help = lock::LOCK_EXAMPLES)]
    Lock(lock::LockArguments),
    /// List and abort interrupted uploads of large values
    #[command(subcommand)]
    Uploads(uploads::UploadsVerb),
    /// Print keys whenever they change
    #[command(after_help = watch::EXAMPLES)]
    Watch(watch::WatchArguments),
    /// Create, list, verify and prune backups in a directory or an S3 store
    #[command(subcommand, after_help = backup::EXAMPLES)]
    Backup(backup::BackupVerb),
    /// Write a backup to a cluster
    #[command(after_help = backup::restore::EXAMPLES)]
    Restore(backup::restore::RestoreArguments),
    /// Copy all changes to another cluster, continuously
    #[command(after_help = mirror::EXAMPLES)]
    Mirror(mirror::MirrorArguments),
    /// Export keys and their values as lines of JSON
    #[command(after_help = export::EXPORT_EXAMPLES)]
    Export(export::ExportArguments),
    /// Import keys from an export file or CSV
    #[command(after_help = import::IMPORT_EXAMPLES)]
    Import(import::ImportArguments),
    /// Read and add to counters (in a bucket with --rule counter)
    #[command(subcommand)]
    Counter(crdt::CounterVerb),
    /// Read and change sets (in a bucket with --rule set)
    #[command(subcommand)]
    Set(crdt::SetVerb),
    /// Read and assign registers (in a bucket with --rule register)
    #[command(subcommand)]
    Register(crdt::RegisterVerb),
    /// Read and change maps of counters, sets and registers (--rule map)
    #[command(subcommand)]
    Map(crdt::MapVerb),
    /// Show the health of the nodes, and whether every partition has a quorum
    #[command(after_help = status::STATUS_EXAMPLES)]
    Status(status::StatusArguments),
    /// Show metrics: rates, latencies, queues, storage, syncs, network
    #[command(after_help = stats::STATS_EXAMPLES)]
    Stats(stats::StatsArguments),
    /// Show a live view of the nodes' metrics
    #[command(after_help = top::TOP_EXAMPLES)]
    Top(top::TopArguments),
    /// Show which nodes own which partitions
    #[command(subcommand)]
    Ring(ring::RingVerb),
    /// Inspect the replicas of one key, and explain why they differ
    #[command(subcommand)]
    Key(why::KeyVerb),
    /// List, show and resolve siblings
    #[command(subcommand)]
    Conflicts(conflicts::ConflictsVerb),
    /// Show, drain and pause hinted handoff
    #[command(subcommand)]
    Hints(hints::HintsVerb),
    /// Show, pause and resume background tasks, and set their minimum rate
    #[command(after_help = tasks::LIST_EXAMPLES)]
    Tasks(tasks::TasksArguments),
    /// List tombstones and what blocks their removal
    #[command(after_help = tombstones::TOMBSTONES_EXAMPLES)]
    Tombstones(tombstones::TombstonesArguments),
    /// Synchronise the replicas of a key, partition or node
    #[command(subcommand)]
    Repair(repair::RepairVerb),
    /// Create, change, show and delete buckets, and limit their usage
    #[command(subcommand)]
    Bucket(bucket::BucketVerb),
    /// Create, list and revoke access tokens and S3 keys
    #[command(subcommand)]
    Auth(auth::AuthVerb),
    /// Show, create, renew and revoke certificates
    #[command(subcommand)]
    Cert(cert::CertVerb),
    /// Collect diagnostics for a bug report, without secrets
    #[command(after_help = diag::DIAG_EXAMPLES)]
    Diag(diag::DiagArguments),
    /// Benchmark a cluster
    #[command(subcommand)]
    Bench(bench::BenchVerb),
    /// Simulate a cluster under faults and membership changes
    #[command(subcommand)]
    Sim(sim::SimVerb),
    /// Inject faults and membership changes into a temporary cluster of real processes
    #[command(subcommand)]
    Chaos(chaos::ChaosVerb),
    /// Print a completion script for a shell
    #[command(after_help = COMPLETIONS_EXAMPLES)]
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Write the manual pages of all commands to a directory
    #[command(after_help = MAN_EXAMPLES)]
    Man {
        /// The directory, which is created if necessary
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Print the version, commit and build details
    #[command(after_help = VERSION_EXAMPLES)]
    Version,
}

const COMPLETIONS_EXAMPLES: &str = "\
Examples:
  kv completions bash > ~/.local/share/bash-completion/completions/kv
  kv completions zsh > \"${fpath[1]}/_kv\"
  kv completions fish > ~/.config/fish/completions/kv.fish
";

const MAN_EXAMPLES: &str = "\
Examples:
  kv man ~/.local/share/man/man1     afterwards, man kv-put explains kv put
";

const VERSION_EXAMPLES: &str = "\
Examples:
  kv version
  kv version --json
";

fn run(verb: Verb, output: Output) -> Outcome<ExitCode> {
    match verb {
        Verb::Completions { shell } => completions(shell, output),
        Verb::Man { directory } => manual_pages(&directory, output),
        Verb::Version => version::run(output),
        Verb::Cluster(init::ClusterVerb::Init(options)) => init::run(&options, output),
        Verb::Cluster(init::ClusterVerb::Change(verb)) => wait(rebalance::run(verb, output)),
        Verb::Cluster(init::ClusterVerb::Invite(options)) => wait(invite::run(&options, output)),
        Verb::Cluster(init::ClusterVerb::RequireEncryption(options)) => {
            wait(encryption::require(&options, output))
        }
        Verb::Node(verb) => node::run_verb(&verb, output),
        Verb::S3(options) => s3::run(&options, output),
        Verb::Versions(verb) => wait(versions::run(verb, output)),
        Verb::Sim(verb) => sim::run(verb, output),
        Verb::Chaos(chaos::ChaosVerb::Run(options)) => wait(chaos::run(&options, output)),
        Verb::Demo(options) => wait(demo::run(&options, output)),
        Verb::Dev(options) => wait(dev::run(&options, output)),
        Verb::Put(options) => wait(put::run(&options, output)),
        Verb::Get(options) => wait(get::run(&options, output)),
        Verb::Stat(options) => wait(stat::run(&options, output)),
        Verb::Delete(delete::DeleteVerb::Keys(options)) => wait(delete::run(&options, output)),
        Verb::Delete(delete::DeleteVerb::Prefix(options)) => {
            wait(delete_prefix::run(&options, output))
        }
        Verb::Lock(options) => wait(lock::run(&options, output)),
        Verb::Ls(options) => wait(ls::run(&options, output)),
        Verb::Uploads(verb) => wait(uploads::run(verb, output)),
        Verb::Watch(options) => watch::run(&options, output),
        Verb::Backup(verb) => wait(backup::run(verb, output)),
        Verb::Restore(options) => wait(backup::restore::run(&options, output)),
        Verb::Mirror(options) => wait(mirror::run(&options, output)),
        Verb::Export(options) => wait(export::run(&options, output)),
        Verb::Import(options) => wait(import::run(&options, output)),
        Verb::Counter(verb) => wait(crdt::run(verb.resolve(), output)),
        Verb::Set(verb) => wait(crdt::run(verb.resolve(), output)),
        Verb::Register(verb) => wait(crdt::run(verb.resolve(), output)),
        Verb::Map(verb) => wait(crdt::run(verb.resolve(), output)),
        Verb::Status(options) => wait(status::run(&options.connection, output)),
        Verb::Stats(options) => wait(stats::run(&options, output)),
        Verb::Top(options) => wait(top::run(&options, output)),
        Verb::Ring(ring::RingVerb::Show { connection }) => wait(ring::show(&connection, output)),
        Verb::Ring(ring::RingVerb::Where { key, connection }) => {
            wait(ring::locate(&key, &connection, output))
        }
        Verb::Key(why::KeyVerb::Why { key, connection }) => {
            wait(why::run(&key, &connection, output))
        }
        Verb::Conflicts(verb) => wait(conflicts::run(verb, output)),
        Verb::Hints(verb) => wait(hints::run(verb, output)),
        Verb::Tasks(arguments) => wait(tasks::run(arguments, output)),
        Verb::Tombstones(options) => wait(tombstones::run(&options, output)),
        Verb::Repair(verb) => wait(repair::run(verb, output)),
        Verb::Bucket(verb) => wait(bucket::run(verb, output)),
        Verb::Cert(verb) => wait(cert::run(&verb, output)),
        Verb::Auth(verb) => wait(auth::run(verb, output)),
        Verb::Bench(verb) => wait(bench::run(&verb, output)),
        Verb::Diag(options) => wait(diag::run(&options, output)),
    }
}

fn completions(shell: Shell, output: Output) -> Outcome<ExitCode> {
    output.raw(&script(shell))?;
    Ok(ExitCode::Success)
}

fn manual_pages(directory: &Path, output: Output) -> Outcome<ExitCode> {
    let unwritable = |error| Failure::file("write to", directory, &error);
    std::fs::create_dir_all(directory).map_err(unwritable)?;
    clap_mangen::generate_to(Arguments::command(), directory).map_err(unwritable)?;
    if output.is_json() {
        output.json(&serde_json::json!({ "directory": directory.to_string_lossy() }))?;
    }
    Ok(ExitCode::Success)
}

fn script(shell: Shell) -> Vec<u8> {
    let mut script = Vec::new();
    generate(shell, &mut Arguments::command(), "kv", &mut script);
    script
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use clap_complete::Shell;
    use kvorum_protocol::Context;

    use super::{Arguments, Verb, script};
    use crate::keys::delete::DeleteVerb;
    use crate::keys::get::{GetArguments, Selection};
    use crate::keys::put::{PutArguments, Replacing, Source};
    use crate::terminal::exit_code::ExitCode;

    fn parse(words: &[&str]) -> Result<Verb, clap::Error> {
        Arguments::try_parse_from(std::iter::once("kv").chain(words.iter().copied()))
            .map(|parsed| parsed.verb)
    }

    fn put(words: &[&str]) -> PutArguments {
        match parse(&[&["put"], words].concat()).expect("a good command") {
            Verb::Put(arguments) => arguments,
            other => panic!("{other:?}"),
        }
    }

    fn get(words: &[&str]) -> GetArguments {
        match parse(&[&["get"], words].concat()).expect("a good command") {
            Verb::Get(arguments) => arguments,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_value_comes_from_the_argument_a_file_or_standard_input() {
        assert_eq!(put(&["k", "v"]).source(), Source::Argument("v".into()));
        assert_eq!(put(&["k", "-5"]).source(), Source::Argument("-5".into()));
        assert_eq!(put(&["k", "-"]).source(), Source::Stdin);
        assert_eq!(put(&["k"]).source(), Source::Stdin);
        assert_eq!(put(&["k", "--file", "f"]).source(), Source::File("f".into()));
        assert!(parse(&["put", "k", "v", "--file", "f"]).is_err());
    }

    #[test]
    fn a_put_replaces_the_latest_unless_told_otherwise_and_only_one_thing() {
        assert_eq!(put(&["k", "v"]).replacing(), Replacing::Latest);
        assert_eq!(put(&["k", "v", "--sibling"]).replacing(), Replacing::Nothing);
        assert_eq!(put(&["k", "v", "--resolve"]).replacing(), Replacing::WhatIsRead);
        let context = "00ff".parse().expect("hex digits");
        assert_eq!(put(&["k", "v", "--context", "00ff"]).replacing(), Replacing::Context(context));
        let saved = put(&["k", "v", "--context", "\"none\"\r\n"]).replacing();
        assert_eq!(saved, Replacing::Context(Context::EMPTY), "from a file");
        for both in [
            &["--sibling", "--resolve"][..],
            &["--context", "00", "--sibling"],
            &["--context", "00", "--resolve"],
        ] {
            assert!(parse(&[&["put", "k", "v"], both].concat()).is_err(), "{both:?}");
        }
    }

    #[test]
    fn siblings_are_counted_from_one_and_all_of_them_need_json() {
        assert_eq!(get(&["k"]).selection(false), Ok(Selection::Only));
        assert_eq!(get(&["k", "--sibling", "2"]).selection(false), Ok(Selection::Sibling(1)));
        assert_eq!(get(&["k", "--all"]).selection(true), Ok(Selection::All));
        for wrong in [&["k", "--all"][..], &["k", "l", "--sibling", "1"]] {
            let failure = get(wrong).selection(false).expect_err("it cannot be shown");
            assert_eq!(failure.code(), ExitCode::Usage);
        }
        assert!(parse(&["get", "k", "--sibling", "0"]).is_err());
    }

    #[test]
    fn keys_are_any_bytes_and_in_base64_those_that_no_argument_can_hold() {
        let keys = |words: &[&str]| {
            let keys = get(words).keys.keys;
            keys.iter().map(|key| key.as_bytes().to_vec()).collect::<Vec<_>>()
        };
        assert_eq!(keys(&["YQBi", "-"]), [b"YQBi", &b"-"[..]]);
        assert_eq!(keys(&["YQBi", "LQ==", "--base64-key"]), [b"a\0b", &b"-"[..]]);
        assert!(parse(&["get", "a b", "--base64-key"]).is_err());
        assert!(parse(&["get", "a", ""]).is_err());
        assert!(parse(&["get", &"k".repeat(4_097)]).is_err());
    }

    #[test]
    fn a_listing_begins_behind_any_key() {
        let after = |words: &[&str]| match parse(&[&["ls", "--after"], words].concat()) {
            Ok(Verb::Ls(arguments)) => arguments.after().map(|key| key.map(|key| key.to_bytes())),
            other => panic!("{other:?}"),
        };
        assert_eq!(after(&["--limit"]), Ok(Some("--limit".into())));
        assert_eq!(after(&["YQBi", "--base64-key"]), Ok(Some("a\0b".into())));
        assert!(after(&[""]).is_err());
    }

    #[test]
    fn a_context_is_for_one_key() {
        let context = |words: &[&str]| match parse(&[&["delete"], words].concat()) {
            Ok(Verb::Delete(DeleteVerb::Keys(keys))) => {
                keys.context().map(|context| context.cloned())
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(context(&["a", "b"]), Ok(None));
        assert_eq!(context(&["a", "--context", "none"]), Ok(Some(Context::EMPTY)));
        assert!(context(&["a", "b", "--context", "none"]).is_err());
    }

    #[test]
    fn the_parser_rejects_invalid_arguments() {
        for words in
            [&["get", ""][..], &["get", "k", "-r", "0"], &["put", "k", "v", "--operation", "xyz"]]
        {
            assert!(parse(words).is_err(), "{words:?}");
        }
        assert!(
            parse(&["put", "k", "v", "--context", ""]).is_err(),
            "a read that failed prints nothing"
        );
        assert!(parse(&["put", "k", "v", "--retry"]).is_err(), "a retry names its operation");
        assert!(parse(&["get", "k", "--bucket", "No Such"]).is_err());
    }

    #[test]
    fn every_shell_learns_the_verbs() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish, Shell::PowerShell, Shell::Elvish] {
            let script = String::from_utf8(script(shell)).expect("text");
            for verb in ["demo", "put", "status", "bucket"] {
                assert!(script.contains(verb), "{shell}: {verb}");
            }
        }
    }
}
