//! `kv tasks [pause|resume|floor]`: shows, pauses and resumes the background work of nodes, and sets its minimum rate.

use std::time::Duration;

use clap::{Args, Subcommand};
use kvorum_client::{ErrorKind, OperationError};
use kvorum_node::limits::STEP_BYTES;
use kvorum_protocol::limits::FLOOR_MIB_PER_S;
use kvorum_protocol::message::{
    ArgumentKind, RequestError, Task, TaskKind, TaskState, TasksAsk, TasksDone,
};
use serde_json::{Value, json};

use crate::connect::connect;
use crate::connect::explain::{NodeReply, ask_each, code_of_replies, wanted, why_silent};
use crate::terminal::args::NodeArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Align, Output, Style, Table, units};

/// `kv tasks` alone lists. All of it needs the operator's certificate, or a cluster of `kv dev`.
#[derive(Debug, Clone, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct TasksArguments {
    #[command(subcommand)]
    verb: Option<TasksVerb>,
    #[command(flatten)]
    pub(crate) which: NodeArguments,
}

#[derive(Debug, Clone, Subcommand)]
enum TasksVerb {
    /// List each node's background tasks (the default)
    #[command(alias = "list", after_help = LIST_EXAMPLES)]
    Ls(NodeArguments),
    /// Pause background tasks until they are resumed or the node restarts
    #[command(after_help = PAUSE_EXAMPLES)]
    Pause(KindArguments),
    /// Resume paused background tasks
    #[command(after_help = RESUME_EXAMPLES)]
    Resume(KindArguments),
    /// Show or set the rate below which background tasks are never throttled
    #[command(after_help = FLOOR_EXAMPLES)]
    Floor(FloorArguments),
}

#[derive(Debug, Clone, Args)]
struct FloorArguments {
    /// The new floor of each node in MiB per second, 1 to 1024 [default: only show it]
    #[arg(value_name = "MIB_PER_S", value_parser = floor)]
    bytes_per_s: Option<u64>,
    #[command(flatten)]
    which: NodeArguments,
}

/// Parses MiB per second, with or without the unit, into bytes per second.
fn floor(text: &str) -> Result<u64, String> {
    let number = text.strip_suffix("MiB/s").or_else(|| text.strip_suffix("MiB")).unwrap_or(text);
    let mib = number.trim().parse::<u64>().ok().filter(|mib| FLOOR_MIB_PER_S.contains(mib));
    let (least, most) = FLOOR_MIB_PER_S.into_inner();
    mib.map(|mib| mib << 20)
        .ok_or_else(|| format!("expected a whole number of MiB per second, from {least} to {most}"))
}

/// Which kinds of work, and at which nodes.
#[derive(Debug, Clone, Args)]
struct KindArguments {
    /// Only these kinds: hints, anti-entropy, repairs, tombstone-gc, node-rebuilds, scrubs, compactions, corruption-repair, fragment-gc,
    /// reconstruction, rebalancing [default: all]
    ///
    /// The names in JSON and metrics work, too: exchanges (anti-entropy), reclaims (tombstone-gc), refills (node-rebuilds), healings
    /// (corruption-repair), collections (fragment-gc), mendings (reconstruction), moves (rebalancing).
    #[arg(value_name = "KIND", value_parser = kind)]
    pub(crate) kinds: Vec<TaskKind>,
    #[command(flatten)]
    pub(crate) which: NodeArguments,
}

/// The name of a kind in text output and help. JSON and metrics use [`TaskKind::name`].
pub(crate) fn label(kind: TaskKind) -> &'static str {
    match kind {
        TaskKind::Exchanges => "anti-entropy",
        TaskKind::Reclaims => "tombstone-gc",
        TaskKind::Refills => "node-rebuilds",
        TaskKind::Healings => "corruption-repair",
        TaskKind::Rebuilds => "index-rebuilds",
        TaskKind::Collections => "fragment-gc",
        TaskKind::Mendings => "reconstruction",
        TaskKind::Moves => "rebalancing",
        _ => kind.name(),
    }
}

fn kind(name: &str) -> Result<TaskKind, String> {
    let kinds = || TaskKind::ALL.into_iter().filter(|kind| kind.can_wait());
    let known = || kinds().map(label).collect::<Vec<_>>().join(", ");
    match TaskKind::ALL.into_iter().find(|kind| name == label(*kind) || name == kind.name()) {
        Some(kind) if kind.can_wait() => Ok(kind),
        Some(_) => Err(format!(
            "an index rebuild cannot be paused, because the node serves no requests until it ends; choose from {}",
            known()
        )),
        None => Err(format!("unknown task kind; choose from {}", known())),
    }
}

pub(crate) const LIST_EXAMPLES: &str = "\
Examples:
  kv tasks                         a row for each background task of each node
  kv tasks ls --node n3 --json
  kv tasks pause anti-entropy      on every node, until kv tasks resume
  kv tasks floor 64                at least 64 MiB/s on every node

A node's background tasks share one rate limit. It is lowered while client requests are slower than usual (throttled),
but never below the floor. Exit 0: every node answered, 12: some did not.
";

const PAUSE_EXAMPLES: &str = "\
Examples:
  kv tasks pause                   all tasks, on every node
  kv tasks pause anti-entropy repairs --node n3

While tasks are paused, hints are not delivered and replicas do not catch up. While compactions are paused, the log
grows until the disk is full. A restart ends the pause.
";

const RESUME_EXAMPLES: &str = "\
Examples:
  kv tasks resume
  kv tasks resume hints --node n3
";

const FLOOR_EXAMPLES: &str = "\
Examples:
  kv tasks floor                   each node's floor and current rate limit
  kv tasks floor 64                finish a rebuild sooner, even if clients become slower
  kv tasks floor 2 --node n3

A floor lasts until the node restarts. To keep it, set background_floor_mib_per_s under [store] in kvorum.toml
(default: 8). Exit 12: some nodes did not answer, or are too old to set a floor.
";

pub(crate) async fn run(arguments: TasksArguments, output: Output) -> Outcome<ExitCode> {
    let of =
        |KindArguments { kinds, which }, paused| (which, TasksAsk { kinds, paused: Some(paused) });
    let all = || TasksAsk { kinds: Vec::new(), paused: None };
    let (which, ask) = match arguments.verb {
        None => (arguments.which, all()),
        Some(TasksVerb::Ls(which)) => (which, all()),
        Some(TasksVerb::Pause(kinds)) => of(kinds, true),
        Some(TasksVerb::Resume(kinds)) => of(kinds, false),
        Some(TasksVerb::Floor(FloorArguments { bytes_per_s, which })) => {
            return tell(&which, &all(), bytes_per_s, floor_table, output).await;
        }
    };
    tell(&which, &ask, None, table, output).await
}

/// Sends each node the new floor if there is one, or else `ask`, and prints the replies.
async fn tell(
    which: &NodeArguments,
    ask: &TasksAsk,
    floor: Option<u64>,
    table: fn(&[NodeReply<TasksDone>], Style) -> Table,
    output: Output,
) -> Outcome<ExitCode> {
    let client = connect(&which.connection, output).await?;
    let nodes = wanted(&client, which.node.as_deref()).await?;
    let told = ask_each(&nodes, |node| {
        let (client, ask) = (client.clone(), ask.clone());
        async move {
            match floor {
                Some(bytes_per_s) => client.set_floor_of(node, bytes_per_s).await,
                None => client.tasks_of(node, ask).await,
            }
        }
    })
    .await;
    let doing = if floor.is_some() { "set the floor" } else { "ask for background tasks" };
    let code = code_of_replies(&told, doing, &client.topology())?;
    if output.is_json() {
        let nodes: Vec<Value> = told.iter().map(reply_json).collect();
        output.json(&json!({ "nodes": nodes }))?;
    } else {
        output.table(&table(&told, output.style()))?;
        if floor.is_some() {
            output.remark("A restart resets the floor. To keep it, set store.background_floor_mib_per_s in kvorum.toml.");
        }
    }
    Ok(code)
}

fn floor_table(told: &[NodeReply<TasksDone>], style: Style) -> Table {
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("current limit", Align::Right),
        ("floor", Align::Left),
    ]);
    let rate = |bytes| format!("{}/s", units::bytes(bytes));
    let too_old = || style.bad("cannot be set: upgrade this node");
    let unknown = RequestError::InvalidArgument { argument: ArgumentKind::UnknownRequest };
    for NodeReply { name, answer, .. } in told {
        let limit = answer.as_ref().map(|done| done.pace_per_s.saturating_mul(STEP_BYTES));
        let floor = match answer {
            Ok(done) => done.floor_bytes_per_s.map_or_else(too_old, rate),
            Err(OperationError { kind: ErrorKind::Answered { error, .. }, .. })
                if *error == unknown =>
            {
                too_old()
            }
            Err(error) => style.bad(&why_silent(error)),
        };
        table.row(vec![style.name(name), limit.map_or_else(|_| "-".to_owned(), rate), floor]);
    }
    table
}

fn table(told: &[NodeReply<TasksDone>], style: Style) -> Table {
    let mut table = Table::new(&[
        ("node", Align::Left),
        ("task", Align::Left),
        ("with", Align::Left),
        ("state", Align::Left),
        ("done", Align::Right),
        ("rate", Align::Right),
        ("left", Align::Right),
    ]);
    for NodeReply { name, answer, .. } in told {
        let mut row = |cells: [String; 6]| {
            table.row([style.name(name)].into_iter().chain(cells).collect());
        };
        let none = || "-".to_owned();
        match answer {
            Err(error) => {
                row([none(), none(), style.bad(&why_silent(error)), none(), none(), none()]);
            }
            Ok(done) => done.tasks.iter().for_each(|task| row(cells(task))),
        }
    }
    table
}

fn counts_partitions(kind: TaskKind) -> bool {
    matches!(kind, TaskKind::Exchanges | TaskKind::Refills | TaskKind::Moves)
}

/// The cells of a task's row after the node's name.
fn cells(task: &Task) -> [String; 6] {
    let none = || "-".to_owned();
    let with = if task.peer_name.is_empty() { none() } else { task.peer_name.clone() };
    let is_at_work = matches!(task.state, TaskState::Running | TaskState::Yielding);
    // A node lists a task for a few seconds after its last step.
    let is_done =
        is_at_work && counts_partitions(task.kind) && (1..=task.done).contains(&task.total);
    let is_at_work = is_at_work && !is_done;
    let done = match (task.total, task.kind) {
        (0, _) if task.steps == 0 => none(),
        (0, _) => units::plural(task.steps, "step"),
        (total, kind) if counts_partitions(kind) => {
            format!("{} of {} partitions", units::count(task.done), units::count(total))
        }
        (total, kind) if kind.is_upkeep() => {
            format!("{} of {}", units::bytes(task.done), units::bytes(total))
        }
        (total, _) => format!("{} of {}", units::count(task.done), units::count(total)),
    };
    let per_s = match task.kind {
        kind if kind.is_upkeep() => units::bytes(task.per_s),
        kind if counts_partitions(kind) => units::plural(task.per_s, "step"),
        _ => units::count(task.per_s),
    };
    let rate = if is_at_work { format!("{per_s}/s") } else { none() };
    let left = task.left_ms.filter(|_| is_at_work).map(Duration::from_millis);
    let left = left.map_or_else(none, units::duration);
    let state = match task.state {
        _ if is_done => "done",
        TaskState::Yielding => "throttled",
        other => state(other),
    };
    [label(task.kind).to_owned(), with, state.to_owned(), done, rate, left]
}

fn state(state: TaskState) -> &'static str {
    match state {
        TaskState::Idle => "idle",
        TaskState::Running => "running",
        TaskState::Yielding => "yielding",
        TaskState::Paused => "paused",
        TaskState::Waiting => "waiting",
        TaskState::Other(_) => "other",
    }
}

fn reply_json(told: &NodeReply<TasksDone>) -> Value {
    let task = |task: &Task| {
        json!({
            "task": task.kind.name(),
            "with": task.peer.map(|peer| peer.to_string()),
            "with_name": task.peer_name,
            "state": state(task.state),
            "done": task.done,
            "total": task.total,
            "steps": task.steps,
            "per_s": task.per_s,
            "left_ms": task.left_ms,
        })
    };
    let done = told.answer.as_ref().ok();
    let tasks = done.map(|done| done.tasks.iter().map(task).collect::<Vec<Value>>());
    let error = told.answer.as_ref().err().map(ToString::to_string);
    json!({
        "name": told.name,
        "id": told.id.to_string(),
        "error": error,
        "tasks": tasks,
        "pace_per_s": done.map(|done| done.pace_per_s),
        "yields": done.map(|done| done.yields),
        "floor_bytes_per_s": done.and_then(|done| done.floor_bytes_per_s),
    })
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command};
    use kvorum_client::{ErrorKind, OperationError};
    use kvorum_protocol::OperationId;
    use kvorum_protocol::message::{Task, TaskKind, TaskState, TasksDone};
    use kvorum_ring::NodeId;

    use super::{KindArguments, floor, floor_table, kind, label, table};
    use crate::connect::explain::NodeReply;
    use crate::terminal::output::Style;

    #[test]
    fn each_task_says_how_far_it_is_and_a_silent_node_says_why() {
        let task = |kind, state, total, peer_name: &str| Task {
            kind,
            peer: None,
            peer_name: peer_name.to_owned(),
            state,
            done: total / 4,
            total,
            steps: total,
            per_s: 1_500,
            left_ms: Some(90_000),
        };
        let tasks = vec![
            task(TaskKind::Hints, TaskState::Running, 4_000, "n3"),
            task(TaskKind::Exchanges, TaskState::Yielding, 400, "n2"),
            task(TaskKind::Repairs, TaskState::Paused, 0, ""),
            task(TaskKind::Refills, TaskState::Waiting, 4_096, "n3"),
            task(TaskKind::Scrubs, TaskState::Running, 4 << 20, ""),
        ];
        let done = TasksDone { tasks, pace_per_s: 2_000, yields: 1, floor_bytes_per_s: None };
        let error = OperationError {
            operation: OperationId(1),
            attempts: 0,
            retried: false,
            kind: ErrorKind::NoNode(Vec::new()),
        };
        let told = [
            NodeReply { name: "n1".to_owned(), id: NodeId(1), answer: Ok(done) },
            NodeReply { name: "n2".to_owned(), id: NodeId(2), answer: Err(error) },
        ];
        let lines = table(&told, Style::plain()).lines(Style::plain());
        let says = |line: usize, text: &str| {
            let words: Vec<&str> = lines[line].split_whitespace().collect();
            assert!(words.join(" ").contains(text), "{text}: {lines:?}");
        };
        let finished = Task { done: 8, ..task(TaskKind::Moves, TaskState::Running, 8, "n3") };
        assert_eq!(super::cells(&finished)[2..], ["done", "8 of 8 partitions", "-", "-"]);
        says(1, "n1 hints n3 running 1,000 of 4,000 1,500/s 90.0 s");
        says(2, "n1 anti-entropy n2 throttled 100 of 400 partitions 1,500 steps/s");
        says(3, "n1 repairs - paused - - -");
        says(4, "n1 node-rebuilds n3 waiting 1,024 of 4,096 partitions - -");
        says(5, "n1 scrubs - running 1.0 MiB of 4.0 MiB 1.5 KiB/s");
        says(6, "cannot be reached");
        let floors = floor_table(&told, Style::plain()).lines(Style::plain());
        assert!(floors[1].contains("15.6 MiB/s") && floors[1].contains("upgrade"), "{floors:?}");
        assert!(floors[2].contains("cannot be reached"), "{floors:?}");
    }

    #[test]
    fn a_floor_is_a_whole_number_of_mib_within_the_limits() {
        for text in ["64", "64MiB", "64 MiB/s"] {
            assert_eq!(floor(text), Ok(64 << 20), "{text}");
        }
        for text in ["", "0", "1025", "-1", "1.5", "64KiB", "8388608", "fast"] {
            assert!(floor(text).is_err_and(|error| error.contains("1 to 1024")), "{text}");
        }
    }

    #[test]
    fn a_kind_is_accepted_by_both_names_and_the_help_shows_its_label() {
        let command = KindArguments::augment_args(Command::new("pause"));
        let kinds = command.get_positionals().next().expect("an argument");
        let help = kinds.get_help().expect("help").to_string();
        for task in TaskKind::ALL {
            for name in [label(task), task.name()] {
                assert_eq!(kind(name).ok(), task.can_wait().then_some(task), "{name}");
            }
            assert_eq!(help.contains(label(task)), task.can_wait(), "{task:?}: {help}");
        }
        assert!(kind("nonsense").is_err_and(|error| error.contains("anti-entropy")));
    }
}
