//! Runs all nodes of a machine's directory, each in its own process, so that one service or container serves the machine.
//!
//! A node that fails is restarted alone, by the rules of the systemd unit. Each node stops when its standard input closes, so none outlives
//! this process.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use kvorum_node::config::{CONFIG_FILE, Config, node_directories};
use kvorum_node::runtime::told_to_stop;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{ChildStderr, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::admin::node::{LogFormat, StartArguments};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

const RESTART_PAUSE: Duration = Duration::from_secs(2);

/// The exit codes after which a restart cannot help. A node that has left the cluster exits with success.
const FINAL: [ExitCode; 4] =
    [ExitCode::Success, ExitCode::Usage, ExitCode::Refused, ExitCode::Damaged];

/// The nodes' directories, if this is a machine's directory.
pub(super) fn nodes_in(directory: &Path) -> Outcome<Option<Vec<PathBuf>>> {
    if directory.join(CONFIG_FILE).exists() {
        return Ok(None);
    }
    let nodes = node_directories(directory);
    // A node with invalid settings reports them itself, and the others still run.
    let configs: Vec<Config> = nodes.iter().filter_map(|node| Config::load(node).ok()).collect();
    let Some(first) = configs.iter().find(|it| it.me().zone.machine().is_some()) else {
        return Ok(None);
    };
    match configs.iter().find(|other| !other.me().zone.shares_machine(&first.me().zone)) {
        None => Ok(Some(nodes)),
        Some(other) => Err(Failure::usage(format!(
            "{} and {} in {} belong to different machines: copy each to its own",
            first.node.name,
            other.node.name,
            directory.display()
        ))),
    }
}

/// Runs the nodes until a signal stops them, or all have ended. In the latter case, returns the highest of their exit codes.
pub(super) fn run(
    options: &StartArguments,
    nodes: Vec<PathBuf>,
    output: Output,
) -> Outcome<ExitCode> {
    if options.port_base.is_some() {
        return Err(Failure::usage("--port-base applies to one node: give that node's directory"));
    }
    let failed = |error| Failure::unavailable(format!("cannot start the nodes: {error}"));
    let program = std::env::current_exe().map_err(failed)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(failed)?.block_on(async {
        // As in a node, these signals are not fatal.
        let _ignored =
            [SignalKind::user_defined1(), SignalKind::user_defined2(), SignalKind::hangup()]
                .map(signal);
        let ((stop, stopped), mut tasks) = (watch::channel(()), JoinSet::new());
        for node in nodes {
            let name = node.file_name().unwrap_or_default().display().to_string();
            tasks.spawn(keep_running(
                command(&program, &node, options),
                name,
                stopped.clone(),
                output,
            ));
        }
        let signalled = tokio::spawn(async move {
            told_to_stop().await;
            drop(stop);
        });
        let worst = tasks.join_all().await.into_iter().max_by_key(|code| code.number());
        Ok(worst.filter(|_| !signalled.is_finished()).unwrap_or(ExitCode::Success))
    })
}

fn command(program: &Path, node: &Path, options: &StartArguments) -> Command {
    let mut command = Command::new(program);
    command.args(["node", "start", "--until-stdin-closes"]);
    command.args(options.log_level.iter().map(|level| format!("--log-level={level}")));
    command.args(options.log_format.map(|format| match format {
        LogFormat::Text => "--log-format=text",
        LogFormat::Json => "--log-format=json",
    }));
    command.arg("--").arg(node).stdin(Stdio::piped()).stderr(Stdio::piped());
    command
}

async fn keep_running(
    mut command: Command,
    name: String,
    mut stopped: watch::Receiver<()>,
    output: Output,
) -> ExitCode {
    loop {
        let ended = run_once(&mut command, &name, &mut stopped).await;
        if stopped.has_changed().is_err() {
            return ExitCode::Success;
        }
        let number = ended.as_ref().ok().and_then(ExitStatus::code);
        let cause = ended.map_or_else(|error| error.to_string(), |status| status.to_string());
        if let Some(code) = FINAL.into_iter().find(|code| Some(code.number().into()) == number) {
            output.remark(&format!("kv: {name} has ended ({cause}), and is not restarted"));
            return code;
        }
        output.remark(&format!("kv: {name} has failed ({cause}), and will be restarted"));
        if timeout(RESTART_PAUSE, stopped.changed()).await.is_ok() {
            return ExitCode::Success;
        }
    }
}

async fn run_once(
    command: &mut Command,
    name: &str,
    stopped: &mut watch::Receiver<()>,
) -> io::Result<ExitStatus> {
    let mut child = command.spawn()?;
    // Waiting for the child would close its standard input.
    let (_input, log) = (child.stdin.take(), child.stderr.take().expect("it is piped"));
    let ended = async {
        tokio::select! {
            ended = child.wait() => return ended,
            _ = stopped.changed() => {}
        }
        if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) {
            // The process may have just exited.
            let _ = kill_process(pid, Signal::TERM);
        }
        child.wait().await
    };
    tokio::join!(ended, forward_log(name, log)).0
}

/// Copies a node's log to standard error, and adds the node's name to each line.
async fn forward_log(name: &str, log: ChildStderr) {
    let mut lines = BufReader::new(log).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        let line = match line.strip_prefix('{') {
            Some(fields) => format!("{{\"process\":{},{fields}\n", serde_json::json!(name)),
            None => format!("{name} {line}\n"),
        };
        // A closed log does not stop the nodes.
        let _ = io::stderr().write_all(line.as_bytes());
    }
}
