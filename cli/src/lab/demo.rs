//! `kv demo [PATH]`: a self-checking tour of Kvorum on a local cluster.
//!
//! The demo stores a directory tree and verifies it byte for byte. Two clients write concurrently and create siblings. A node is killed
//! under write load, and every write is verified. The node restarts and catches up. If a check fails, the demo exits with a non-zero code
//! and keeps the nodes' logs.

mod client;
mod crash;
mod tree;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use kvorum_client::OperationError;
use kvorum_protocol::Context;
use serde::Serialize;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::connect::explain;
use crate::lab::demo::client::{Demo, broken};
use crate::lab::demo::crash::{Account, Crash, RepairReport, each};
use crate::lab::demo::tree::{Sample, Skipped, Tree};
use crate::lab::local::process::Access;
use crate::lab::local::ready::wait_until_ready;
use crate::lab::local::{LocalCluster, Plan, Sizing};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};
use crate::terminal::signals::Signals;

pub(crate) const DEMO_EXAMPLES: &str = "\
Examples:
  kv demo                  store a sample of this directory on five nodes, kill one, verify every write
  kv demo ~/photos         the same with another directory
  kv demo --json           the summary as JSON
";

/// Arguments of `kv demo`.
#[derive(Debug, Clone, Args)]
pub(crate) struct DemoArguments {
    /// Directory to read sample files from (at most 5,000 files and 64 MiB); it is not modified
    #[arg(default_value = ".")]
    pub(crate) path: PathBuf,
    /// Number of nodes
    #[arg(long, default_value_t = 5, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(3..=20))]
    pub(crate) nodes: u16,
}

/// How long the demo may take: twice what it should ever need.
const TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) async fn run(options: &DemoArguments, output: Output) -> Outcome<ExitCode> {
    let begun = Instant::now();
    let mut signals = Signals::watch()?;
    let sample = tokio::select! {
        () = signals.first() => return Err(interrupted()),
        sample = take_sample(&options.path, output) => sample?,
    };
    let plan = Plan {
        nodes: Some(options.nodes),
        directory: None,
        port_base: Some(0),
        log_level: "info".to_owned(),
        access: Access::Plaintext,
        sizing: Sizing::shared_machine(),
    };
    let mut cluster = LocalCluster::open(&plan)?;
    let outcome = tokio::select! {
        () = signals.first() => Err(interrupted()),
        ended = timeout(TIMEOUT, run_stages(&mut cluster, sample, options, output)) => match ended {
            Ok(outcome) => outcome,
            Err(_) => Err(Failure::unavailable(format!("the demo did not end within {} s", TIMEOUT.as_secs()))),
        },
    };
    let is_failed_check =
        outcome.as_ref().is_err_and(|failure| failure.code() == ExitCode::Damaged);
    let kept = if is_failed_check { cluster.keep() } else { None };
    cluster.stop(signals.first()).await?;
    match outcome {
        Ok(summary) => {
            summary.print(begun.elapsed(), output)?;
            Ok(ExitCode::Success)
        }
        Err(failure) => Err(match kept {
            Some(path) => {
                failure.advise(format!("The nodes' data and logs are kept in {}", path.display()))
            }
            None => failure,
        }),
    }
}

fn interrupted() -> Failure {
    Failure::unavailable("interrupted; nothing is left behind")
}

/// Reads the files on another thread, so that a slow file system does not hold up a signal.
async fn take_sample(root: &Path, output: Output) -> Outcome<Sample> {
    let shown = std::path::absolute(root).unwrap_or_else(|_| root.to_owned());
    if !output.is_json() {
        output.remark(&format!("Reading a sample of the files in {}", shown.display()));
    }
    let root = root.to_owned();
    match timeout(TIMEOUT, spawn_blocking(move || Tree::walk(&root).map(Tree::read))).await {
        Ok(sample) => sample.expect("reading does not panic"),
        Err(_) => {
            let message =
                format!("{} was not read within {} s", shown.display(), TIMEOUT.as_secs());
            Err(Failure::unavailable(message).advise("Name another directory: kv demo PATH"))
        }
    }
}

async fn run_stages(
    cluster: &mut LocalCluster,
    sample: Sample,
    options: &DemoArguments,
    output: Output,
) -> Outcome<Summary> {
    let count = cluster.nodes().len();
    let step = Step::begin(output, "start the nodes", 1);
    let all: Vec<usize> = (0..count).collect();
    for node in &all {
        cluster.start(*node)?;
    }
    wait_until_ready(cluster, &all).await?;
    step.end(&format!("{count} processes, each sees all others"));

    let demo = Demo::open(cluster, output).await?;
    let files = store_and_compare(&demo, &options.path, sample).await?;
    let siblings = create_and_resolve_siblings(&demo).await?;
    let mut crash = Crash::under_load(&demo, cluster).await?;
    let account = crash.account(&demo).await?;
    let repair = crash::catch_up(&demo, cluster, &crash, &files.keys, siblings.key).await?;
    Ok(Summary {
        nodes: count,
        files: files.report,
        siblings: siblings.report,
        killed: crash.victim_name,
        account,
        repair,
    })
}

/// Formats a size and a throughput: `12.0 MiB, 40.0 MiB/s`.
fn rate(bytes: u64, time: Duration) -> String {
    let per_second = bytes as f64 / time.as_secs_f64().max(1e-6);
    format!("{}, {}/s", units::bytes(bytes), units::bytes(per_second as u64))
}

#[derive(Debug)]
pub(super) struct Files {
    /// The keys that were stored.
    pub(super) keys: Vec<Bytes>,
    report: FilesReport,
}

/// Counts of the stored and skipped files.
#[derive(Debug, Clone, Serialize)]
struct FilesReport {
    pub(super) path: String,
    pub(super) stored: u64,
    pub(super) bytes: u64,
    pub(super) identical: u64,
    pub(super) skipped: Skipped,
}

/// Stores the sample, reads it back and verifies it.
async fn store_and_compare(demo: &Demo, root: &Path, sample: Sample) -> Outcome<Files> {
    let Sample { files, skipped } = sample;
    let bytes = files.iter().map(|(_, value)| value.len() as u64).sum();
    store(demo, &files, bytes).await?;
    demo.print(&skipped.in_words());
    let identical = compare(demo, &files, bytes).await?;
    let stored = files.len() as u64;
    let report =
        FilesReport { path: root.display().to_string(), stored, bytes, identical, skipped };
    Ok(Files { keys: files.into_iter().map(|(key, _)| key).collect(), report })
}

async fn store(demo: &Demo, files: &[(Bytes, Bytes)], bytes: u64) -> Outcome<()> {
    let step = Step::begin(demo.output, "store the files", files.len() as u64);
    let begun = Instant::now();
    let put = |(key, value): (Bytes, Bytes)| {
        let demo = demo.clone();
        async move {
            let put = demo.bucket.put(key, value).send().await;
            put.map_err(|error| explain::operation("store a file", &error, &demo.client.topology()))
        }
    };
    let on_stored = |_| {
        step.advance(1);
        Ok(())
    };
    each(files.to_vec(), put, on_stored).await?;
    let time = begun.elapsed();
    step.end(&format!("{} ({})", units::plural(files.len() as u64, "file"), rate(bytes, time)));
    Ok(())
}

async fn compare(demo: &Demo, files: &[(Bytes, Bytes)], bytes: u64) -> Outcome<u64> {
    let step = Step::begin(demo.output, "read them back", files.len() as u64);
    let begun = Instant::now();
    let get = |(key, expected): (Bytes, Bytes)| {
        let demo = demo.clone();
        async move {
            let read = demo.bucket.get(key.clone()).send().await;
            let read = read.map_err(|error| {
                explain::operation("read a file", &error, &demo.client.topology())
            })?;
            let is_same = matches!(&read.values[..], [value] if value.value == expected);
            Ok((key, is_same))
        }
    };
    let mut identical = 0;
    let mut different: Option<Failure> = None;
    let on_read = |(key, is_same): (Bytes, bool)| {
        step.advance(1);
        if is_same {
            identical += 1;
        } else {
            let key = String::from_utf8_lossy(&key).into_owned();
            different.get_or_insert_with(|| broken(format!("{key} differs from the stored file")));
        }
        Ok(())
    };
    each(files.to_vec(), get, on_read).await?;
    if let Some(failure) = different {
        return Err(failure);
    }
    step.end(&format!("every byte identical ({})", rate(bytes, begun.elapsed())));
    Ok(identical)
}

const CART_KEY: &str = "demo/cart";

#[derive(Debug)]
pub(super) struct Siblings {
    /// The key that was written.
    pub(super) key: &'static str,
    report: SiblingsReport,
}

#[derive(Debug, Clone, Serialize)]
struct SiblingsReport {
    /// The two concurrent values, as one read returned them.
    pub(super) siblings: Vec<String>,
    /// The merged value that replaced them.
    pub(super) resolved: String,
}

/// Creates two siblings by writing twice with the same context, then resolves them with a put whose context covers both.
async fn create_and_resolve_siblings(demo: &Demo) -> Outcome<Siblings> {
    let step = Step::begin(demo.output, "write concurrently", 5);
    let bucket = &demo.bucket;
    let failed = |error: OperationError| {
        explain::operation("write the cart", &error, &demo.client.topology())
    };
    bucket.put(CART_KEY, "milk").send().await.map_err(failed)?;
    let (_, context) = read_cart(demo).await?;
    step.advance(1);
    let eggs = bucket.put(CART_KEY, "milk, eggs").context(context.clone());
    let bread = bucket.put(CART_KEY, "milk, bread").context(context);
    let (eggs, bread) = tokio::join!(eggs.send(), bread.send());
    eggs.map_err(failed)?;
    bread.map_err(failed)?;
    step.advance(2);
    let (mut siblings, both) = read_cart(demo).await?;
    siblings.sort();
    if siblings != ["milk, bread", "milk, eggs"] {
        return Err(broken(format!(
            "two concurrent writes left {siblings:?} instead of two siblings"
        )));
    }
    step.advance(1);
    let merged = "milk, bread, eggs";
    bucket.put(CART_KEY, merged).context(both).send().await.map_err(failed)?;
    let (resolved, _) = read_cart(demo).await?;
    if resolved != [merged] {
        return Err(broken(format!("a write that had read both siblings left {resolved:?}")));
    }
    step.end("two clients wrote with the same context: both values are kept");
    demo.print(&format!("siblings: {:?} and {:?}", siblings[0], siblings[1]));
    demo.print(&format!("a write with the context of both leaves {merged:?}"));
    let report = SiblingsReport { siblings, resolved: merged.to_owned() };
    Ok(Siblings { key: CART_KEY, report })
}

/// The values of the cart, and the context that covers them.
async fn read_cart(demo: &Demo) -> Outcome<(Vec<String>, Context)> {
    let read = demo.bucket.get(CART_KEY).send().await;
    let read =
        read.map_err(|error| explain::operation("read the cart", &error, &demo.client.topology()))?;
    let values = read.values.iter().map(|value| String::from_utf8_lossy(&value.value).into_owned());
    let Some(context) = read.context.clone() else {
        return Err(broken("a read of what was just written has no context"));
    };
    Ok((values.collect(), context))
}

/// The results of all stages. Created only if every check passed.
#[derive(Debug)]
struct Summary {
    pub(super) nodes: usize,
    pub(super) files: FilesReport,
    pub(super) siblings: SiblingsReport,
    pub(super) killed: String,
    pub(super) account: Account,
    pub(super) repair: RepairReport,
}

impl Summary {
    pub(super) fn print(&self, time: Duration, output: Output) -> Outcome<()> {
        let Summary { nodes, files, siblings, killed, account, repair } = self;
        if output.is_json() {
            return output.json(&json!({
                "ok": true,
                "seconds": (time.as_secs_f64() * 10.0).round() / 10.0,
                "nodes": nodes,
                "files": files,
                "concurrent_writes": siblings,
                "killed": killed,
                "account": account,
                "repair": repair,
            }));
        }
        let style = output.style();
        output.line(&format!("\n{}", style.bold("What you saw")))?;
        output.line(&format!(
            "  {} of {} ({}) stored on {nodes} nodes, three copies each, and read back identical",
            units::plural(files.identical, "file"),
            files.path,
            units::bytes(files.bytes),
        ))?;
        output.line(&format!("  {}", files.skipped.in_words()))?;
        output
            .line("  two concurrent writes kept as two siblings, then resolved into one value")?;
        output.line(&format!(
            "  {} while {killed} was killed: {} acknowledged and found, {} not applied, {} uncertain, 0 lost",
            units::plural(account.writes, "write"),
            units::count(account.acknowledged_found),
            units::count(account.not_applied()),
            units::count(account.uncertain()),
        ))?;
        output.line(&format!(
            "  {killed} restarted without {} of its {} keys, and caught up",
            units::count(repair.owns.saturating_sub(repair.held_at_return)),
            units::count(repair.owns),
        ))?;
        output.line(&format!(
            "{} in {}; nothing is left behind",
            style.good("ok"),
            units::duration(time)
        ))?;
        output.line(&style.dim("Next: kv dev, then kv put, kv get, kv status in another shell."))
    }
}
