//! `kv hints ls|drain|pause|resume`: shows and controls hinted handoff.

use std::time::Duration;

use clap::Subcommand;
use kvorum_client::Client;
use kvorum_protocol::message::HintsDone;
use kvorum_ring::NodeId;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::connect::explain::{ask_each, code_of_replies, wanted};
use crate::connect::{connect, explain};
use crate::terminal::args::{NodeArguments, duration};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Step, Table, units};

/// The subcommands of `kv hints`. They need the operator's certificate, or a cluster of `kv dev`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum HintsVerb {
    /// Show the hints that each node stores for owners that were down
    #[command(alias = "list", after_help = LIST_EXAMPLES)]
    Ls(NodeArguments),
    /// Deliver all hints now, and wait until they are delivered
    #[command(after_help = DRAIN_EXAMPLES)]
    Drain {
        /// How long to wait
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = duration)]
        wait: Duration,
        #[command(flatten)]
        options: NodeArguments,
    },
    /// Pause hinted handoff until it is resumed or the node restarts
    #[command(after_help = PAUSE_EXAMPLES)]
    Pause(NodeArguments),
    /// Resume hinted handoff immediately
    #[command(after_help = RESUME_EXAMPLES)]
    Resume(NodeArguments),
}

const LIST_EXAMPLES: &str = "\
Examples:
  kv hints ls                      a row for each node and each owner that it stores hints for
  kv hints ls --node n3 --json

Quorum hints (bearing in JSON) count as replicas, because too few owners have the write. They are never dropped.
Exit 0: every node answered, 12: some did not.
";

const DRAIN_EXAMPLES: &str = "\
Examples:
  kv hints drain                   also ends a pause
  kv hints drain --wait 10m --node n3

Exit 0: all hints are delivered, 3: some remain, because their owner is down or lost, or did not accept them in time.
";

const PAUSE_EXAMPLES: &str = "\
Examples:
  kv hints pause                   on every node
  kv hints pause --node n3
";

const RESUME_EXAMPLES: &str = "\
Examples:
  kv hints resume
  kv hints resume --node n3
";

/// The polling interval while draining.
const INTERVAL: Duration = Duration::from_millis(200);

type NodeReply = explain::NodeReply<HintsDone>;

pub(crate) async fn run(verb: HintsVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        HintsVerb::Ls(options) => tell(&options, None, output).await,
        HintsVerb::Pause(options) => tell(&options, Some(true), output).await,
        HintsVerb::Resume(options) => tell(&options, Some(false), output).await,
        HintsVerb::Drain { wait, options } => drain(&options, wait, output).await,
    }
}

async fn ask(client: &Client, nodes: &[(NodeId, String)], paused: Option<bool>) -> Vec<NodeReply> {
    ask_each(nodes, |node| {
        let client = client.clone();
        async move { client.hints_of(node, paused).await }
    })
    .await
}

async fn tell(options: &NodeArguments, paused: Option<bool>, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let nodes = wanted(&client, options.node.as_deref()).await?;
    let told = ask(&client, &nodes, paused).await;
    let code = code_of_replies(&told, "ask for hints", &client.topology())?;
    print(&told, output)?;
    Ok(code)
}

/// Delivers all hints, and waits until none is left or the time is over.
async fn drain(options: &NodeArguments, wait: Duration, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let nodes = wanted(&client, options.node.as_deref()).await?;
    let end = Instant::now() + wait;
    let mut told = ask(&client, &nodes, Some(false)).await;
    match code_of_replies(&told, "deliver hints", &client.topology()) {
        // Waiting does not help against a refusal.
        Err(failure) if failure.code() == ExitCode::Refused => return Err(failure),
        _ => {}
    }
    let first = keys(&told);
    let step = Step::begin(output, "deliver hints", first);
    let mut done = 0;
    while !is_drained(&told) && Instant::now() < end {
        sleep(INTERVAL).await;
        told = ask(&client, &nodes, Some(false)).await;
        let now_done = first.saturating_sub(keys(&told));
        step.advance(now_done.saturating_sub(done));
        done = done.max(now_done);
    }
    step.end(&format!("{} left", units::plural(keys(&told), "key")));
    if output.is_json() {
        print(&told, output)?;
    }
    if is_drained(&told) {
        return Ok(ExitCode::Success);
    }
    if !output.is_json() {
        print(&told, output)?;
    }
    Ok(ExitCode::Unavailable)
}

fn keys(told: &[NodeReply]) -> u64 {
    told.iter().filter_map(|told| told.answer.as_ref().ok()).map(|hints| hints.keys).sum()
}

fn is_drained(told: &[NodeReply]) -> bool {
    told.iter().all(|told| told.answer.as_ref().is_ok_and(|hints| hints.keys == 0))
}

fn print(told: &[NodeReply], output: Output) -> Outcome<()> {
    if output.is_json() {
        let nodes: Vec<Value> = told.iter().map(reply_json).collect();
        return output.json(&json!({ "keys": keys(told), "nodes": nodes }));
    }
    let style = output.style();
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("for", Align::Left),
        ("keys", Align::Right),
        ("quorum", Align::Right),
        ("oldest", Align::Right),
        ("remarks", Align::Left),
    ]);
    for NodeReply { name, answer: hints, .. } in told {
        let mut row = |target: &str, cells: [String; 3], remarks: String| {
            let [keys, bearing, oldest] = cells;
            table.row(vec![style.name(name), target.to_owned(), keys, bearing, oldest, remarks]);
        };
        let none = || ["-".to_owned(), "-".to_owned(), "-".to_owned()];
        match hints {
            Err(_) => row("-", none(), style.bad("does not answer")),
            Ok(hints) => {
                let paused = if hints.paused { "paused" } else { "" };
                if hints.unreadable > 0 {
                    let remark = style.bad("unreadable for now, but kept");
                    row(
                        "-",
                        [units::count(hints.unreadable), "-".to_owned(), "-".to_owned()],
                        remark,
                    );
                }
                for target in &hints.targets {
                    let state = if target.up { "" } else { "owner is down" };
                    let remarks: Vec<&str> =
                        [paused, state].into_iter().filter(|one| !one.is_empty()).collect();
                    let oldest = units::duration(Duration::from_millis(target.oldest_ms));
                    let cells = [units::count(target.keys), units::count(target.bearing), oldest];
                    row(&target.name, cells, remarks.join(", "));
                }
                if hints.targets.is_empty() && hints.unreadable == 0 {
                    let left = if hints.unread > 0 { "loading its hints" } else { "nothing" };
                    row(
                        "-",
                        none(),
                        if hints.paused { "paused".to_owned() } else { left.to_owned() },
                    );
                }
            }
        }
    }
    output.table(&table)
}

fn reply_json(told: &NodeReply) -> Value {
    let hints = told.answer.as_ref().ok().map(|hints| {
        let targets: Vec<Value> = hints
            .targets
            .iter()
            .map(|target| {
                json!({
                    "name": target.name,
                    "id": target.node.to_string(),
                    "up": target.up,
                    "keys": target.keys,
                    "bytes": target.bytes,
                    "bearing": target.bearing,
                    "oldest_ms": target.oldest_ms,
                })
            })
            .collect();
        json!({
            "paused": hints.paused,
            "keys": hints.keys,
            "unread": hints.unread,
            "bearing": hints.bearing,
            "bearing_bytes": hints.bearing_bytes,
            "spare_bytes": hints.spare_bytes,
            "delivered": hints.delivered,
            "dropped": hints.dropped,
            "refused": hints.refused,
            "damaged": hints.damaged,
            "for": targets,
            "unreadable": hints.unreadable,
            "unread_bytes": hints.unread_bytes,
            "spare_refused": hints.spare_refused,
        })
    });
    let error = told.answer.as_ref().err().map(ToString::to_string);
    json!({ "name": told.name, "id": told.id.to_string(), "error": error, "hints": hints })
}
