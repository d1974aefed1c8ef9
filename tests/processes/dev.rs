//! Test fixture: a `kv dev` cluster on free ports.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use crate::kv::{self, Run};
use crate::until::{HANGS, until};

/// A running `kv dev` process and its cluster.
pub(crate) struct Dev {
    child: Child,
    ready: Value,
    /// Lines from standard error. The mutex only lets a test's threads share `Dev`; a single thread reads.
    remarks: Mutex<Receiver<String>>,
    home: PathBuf,
}

/// A temporary directory for a test's cluster.
pub(crate) fn directory() -> TempDir {
    tempfile::Builder::new().prefix("kvorum-test-").tempdir().expect("a temporary directory")
}

impl Dev {
    /// A cluster of `nodes` nodes whose data is kept below `home`.
    pub(crate) fn start(home: &Path, nodes: u16) -> Dev {
        let first_port = crate::site::free_ports(10 * nodes).to_string();
        Dev::launch(home, &["--port-base", &first_port, "--nodes", &nodes.to_string()])
    }

    /// Restarts the cluster in `home`, or only one of its nodes.
    pub(crate) fn reopen(home: &Path, only: Option<&str>) -> Dev {
        let only: Vec<&str> = only.into_iter().flat_map(|name| ["--only", name]).collect();
        Dev::launch(home, &only)
    }

    fn launch(home: &Path, options: &[&str]) -> Dev {
        let mut command = kv::command(home);
        command.args(["dev", "--json", "--dir"]).arg(home.join("cluster")).args(options);
        Dev::adopt(home, command)
    }

    /// Spawns `command`, which must run `kv dev --json` under `home`, and waits until the cluster is ready.
    pub(crate) fn adopt(home: &Path, mut command: Command) -> Dev {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("kv dev starts");
        let stdout = lines(child.stdout.take().expect("a pipe"));
        let remarks = lines(child.stderr.take().expect("a pipe"));
        let line = stdout.recv_timeout(HANGS).unwrap_or_else(|error| {
            let _ = child.kill();
            let said: Vec<String> = remarks.iter().collect();
            panic!("kv dev was not ready: {error}\n{}{}", said.join("\n"), logs(home));
        });
        let ready: Value = serde_json::from_str(&line).expect("one line of JSON");
        assert_eq!(ready["ready"], true, "{line}");
        Dev { child, ready, remarks: Mutex::new(remarks), home: home.to_owned() }
    }

    /// The next event that `kv dev` prints on standard error.
    pub(crate) fn next_remark(&self) -> Value {
        let remarks = self.remarks.lock().expect("no reader panicked");
        let line = remarks.recv_timeout(HANGS).expect("a line on standard error");
        serde_json::from_str(&line).expect("JSON, as asked for")
    }

    /// The process id of `kv dev` itself.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// The process ids of its nodes, in order.
    pub(crate) fn node_pids(&self) -> Vec<u32> {
        let nodes = self.ready["nodes"].as_array().expect("a list of nodes");
        let pids = nodes.iter().map(|node| node["pid"].as_u64().expect("a process id"));
        pids.map(|pid| u32::try_from(pid).expect("a process id")).collect()
    }

    /// The names of its nodes, in order.
    pub(crate) fn node_names(&self) -> Vec<String> {
        let nodes = self.ready["nodes"].as_array().expect("a list of nodes");
        nodes.iter().map(|node| node["name"].as_str().expect("a name").to_owned()).collect()
    }

    /// The id and the first port of each node, in order.
    #[cfg(target_os = "linux")]
    pub(crate) fn places(&self) -> Vec<(String, u16)> {
        let nodes = self.ready["nodes"].as_array().expect("a list of nodes");
        let id = |node: &Value| node["id"].as_str().expect("an id").to_owned();
        nodes.iter().map(id).zip(self.ports("peer_port")).collect()
    }

    /// The admin port of each node, in order.
    pub(crate) fn admin_ports(&self) -> Vec<u16> {
        self.ports("admin_port")
    }

    fn ports(&self, name: &str) -> Vec<u16> {
        let nodes = self.ready["nodes"].as_array().expect("a list of nodes");
        let port = |node: &Value| node[name].as_u64().expect("a port");
        nodes.iter().map(|node| u16::try_from(port(node)).expect("a port")).collect()
    }

    /// The client endpoint of each node, in order.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        let endpoints = self.ready["endpoints"].as_array().expect("a list of endpoints");
        endpoints.iter().map(|text| text.as_str().expect("an endpoint").to_owned()).collect()
    }

    /// A `kv` command that finds this cluster through the environment.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = kv::command(&self.home);
        command.env("KVORUM_ENDPOINTS", self.endpoints().join(",")).args(arguments);
        command
    }

    /// Runs `kv` against this cluster.
    pub(crate) fn kv(&self, arguments: &[&str]) -> Run {
        kv::run(self.command(arguments), b"")
    }

    /// Runs `kv` against this cluster with `input` as standard input.
    pub(crate) fn kv_with_input(&self, arguments: &[&str], input: &[u8]) -> Run {
        kv::run(self.command(arguments), input)
    }

    /// SIGKILLs the node at `position` and waits until it is gone.
    pub(crate) fn kill_node(&self, position: usize) {
        let pid = self.node_pids()[position];
        kv::kill(pid);
        until("a killed node is gone", || (!kv::is_running(pid)).then_some(()));
    }

    /// Sends SIGINT, as Ctrl-C does, and waits for `kv dev` to exit.
    pub(crate) fn stop(self) {
        kv::signal(self.pid(), "INT");
        self.ended();
    }

    /// Waits for `kv dev` to exit, and asserts that it succeeded.
    pub(crate) fn ended(mut self) {
        let status = until("kv dev ends", || self.child.try_wait().expect("a child"));
        assert!(status.success(), "kv dev ended with {status}");
    }

    /// SIGKILLs every node, and then `kv dev`.
    pub(crate) fn crash(self) {
        (0..self.node_pids().len()).for_each(|position| self.kill_node(position));
        self.kill();
    }

    /// SIGKILLs `kv dev` and waits for the nodes to exit. They are not killed: they stop because their standard input closes.
    pub(crate) fn kill(mut self) {
        let nodes = self.node_pids();
        self.child.kill().expect("a running child");
        self.child.wait().expect("a child");
        gone(&nodes);
    }
}

/// Leaves no process behind after a failed test: the nodes exit when their parent is killed.
impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", logs(&self.home));
        }
        // A running node would prevent the removal of its directory. The test may already be panicking, so give up silently.
        let deadline = Instant::now() + Duration::from_secs(5);
        let nodes = self.node_pids();
        while nodes.iter().any(|pid| kv::is_running(*pid)) && Instant::now() < deadline {
            std::thread::park_timeout(Duration::from_millis(5));
        }
    }
}

/// Waits until none of these processes runs.
pub(crate) fn gone(pids: &[u32]) {
    until("the nodes end with their parent", || {
        (!pids.iter().any(|pid| kv::is_running(*pid))).then_some(())
    });
}

/// Reads lines on a separate thread, so that the writer does not block on a full pipe.
fn lines(stream: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = sync_channel(1024);
    std::thread::spawn(move || {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

/// The end of each node's log, for the message of a test that fails.
fn logs(home: &Path) -> String {
    let mut text = String::new();
    for entry in std::fs::read_dir(home.join("cluster")).into_iter().flatten().flatten() {
        if entry.path().extension().is_some_and(|ending| ending == "log") {
            let log = std::fs::read_to_string(entry.path()).unwrap_or_default();
            let tail: Vec<&str> = log.lines().rev().take(15).collect();
            let tail: Vec<&str> = tail.into_iter().rev().collect();
            text += &format!("\n== {}\n{}", entry.path().display(), tail.join("\n"));
        }
    }
    text
}
