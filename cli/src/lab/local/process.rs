//! The node processes of a local cluster: allocating their ports, starting them and stopping them.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::io;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use kvorum_node::runtime::handicap::Handicap;
use rustix::process::{Pid, kill_process};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, Command};

use crate::lab::local::cluster_file::LocalNode;
use crate::lab::poll;
use crate::terminal::failure::{Failure, Outcome};

/// How clients connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// With the certificate in the client directory over QUIC, or in plaintext over TCP on loopback.
    Plaintext,
    /// Only with the certificate, over QUIC and TLS, as on separate machines.
    Certificates,
}

impl Access {
    /// The corresponding option of `kv node start`.
    fn node_option(self) -> Option<&'static str> {
        (self == Access::Plaintext).then_some("--plaintext-loopback")
    }
}

/// Overrides for starting a node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Launch {
    /// A different `kv` binary.
    pub(crate) program: Option<PathBuf>,
    /// More options of `kv node start`.
    pub(crate) options: Vec<String>,
}

/// A running node.
#[derive(Debug)]
pub(crate) struct NodeProcess {
    child: Child,
    lifeline: Option<ChildStdin>,
}

impl NodeProcess {
    /// Starts the node in `directory` and appends its output to `log`. The last node to exit removes the temporary directory `occupies`.
    ///
    /// # Errors
    /// The log or this binary cannot be opened.
    pub(crate) fn start(
        directory: &Path,
        log: &Path,
        level: &str,
        occupies: Option<&Path>,
        (access, launch): (Access, &Launch),
    ) -> Outcome<NodeProcess> {
        let file = OpenOptions::new().create(true).append(true).open(log);
        let file = file.map_err(|error| Failure::file("open", log, &error))?;
        let errors = file.try_clone().map_err(|error| Failure::file("open", log, &error))?;
        let program = launch.program.clone().map_or_else(own_binary, Ok)?;
        let mut child = Command::new(&program)
            .args(["node", "start"])
            .arg(directory)
            .args(occupies.iter().flat_map(|home| [OsStr::new("--occupies"), home.as_os_str()]))
            .args(["--until-stdin-closes", "--log-level", level])
            .args(access.node_option())
            .args(&launch.options)
            .stdin(Stdio::piped())
            .stdout(file)
            .stderr(errors)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| Failure::file("start", &program, &error))?;
        let lifeline = child.stdin.take();
        Ok(NodeProcess { child, lifeline })
    }

    /// The process id, or `None` once the process has been reaped.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Waits for the process to exit. Cancel-safe.
    pub(crate) async fn ended(&mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }

    /// The exit status, if the process has exited.
    pub(crate) fn try_ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    pub(crate) async fn kill(&mut self) -> io::Result<()> {
        self.child.kill().await
    }

    /// Sends a signal, unless the process has ended.
    pub(crate) fn signal(&self, signal: rustix::process::Signal) {
        if let Some(pid) = self.pid().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) {
            // The process may have just exited.
            let _ = kill_process(pid, signal);
        }
    }

    /// Replaces the node's injected disk and clock faults.
    pub(crate) async fn inject(&mut self, fault: Handicap) {
        if let Some(lifeline) = &mut self.lifeline {
            // The write fails if the process has exited, which `LocalCluster::next_exit` reports.
            let _ = lifeline.write_all(format!("{}\n", json!(fault)).as_bytes()).await;
        }
    }

    /// Asks the node to stop by closing its standard input. Does not wait.
    pub(crate) fn ask_to_stop(&mut self) {
        self.lifeline = None;
    }

    /// Sends SIGKILL without waiting for the process to exit.
    pub(crate) fn start_kill(&mut self) {
        // It may have ended already.
        let _ = self.child.start_kill();
    }
}

/// The path of the running `kv` binary, which the nodes run too.
pub(crate) fn own_binary() -> Outcome<PathBuf> {
    std::env::current_exe()
        .map_err(|error| Failure::unavailable(format!("cannot find the running binary: {error}")))
}

/// How a process ended, in words.
pub(crate) fn how_it_ended(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(9)) => "killed by SIGKILL".to_owned(),
        (None, Some(signal)) => format!("killed by signal {signal}"),
        (None, None) => "ended for no known reason".to_owned(),
    }
}

/// The distance between the base ports of consecutive nodes.
const STEP: u16 = 10;

/// Attempts to find free ports. Each fails only if one of three random neighbouring ports is in use.
const MAX_ATTEMPTS: usize = 200;

/// The range for free ports. It is below the ephemeral ports (from 32,768 on Linux, 49,152 elsewhere), which outgoing connections could
/// take while the cluster is stopped.
const FREE_PORTS: std::ops::Range<u16> = 10_000..32_000;

/// How long a killed process may take to release its ports.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// The pause before a port in use is tried again.
const PORT_INTERVAL: Duration = Duration::from_millis(50);

/// Consecutive ports per node.
pub(crate) const PORTS: u16 = 3;

/// Bound sockets that reserve one node's ports.
struct Held {
    base: u16,
    _udp: [UdpSocket; 2],
    _tcp: [TcpListener; 2],
}

fn hold(base: u16) -> Result<Held, u16> {
    let udp = |port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).map_err(|_| port);
    let tcp = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|_| port);
    Ok(Held { base, _udp: [udp(base)?, udp(base + 1)?], _tcp: [tcp(base + 1)?, tcp(base + 2)?] })
}

/// The base ports of `nodes` nodes, starting at `first`. Checks that all their ports are free.
///
/// # Errors
/// A port is in use or out of range. The failure names the port.
pub(crate) fn fixed(first: u16, nodes: u16) -> Outcome<Vec<u16>> {
    let last = u32::from(first) + u32::from(STEP) * u32::from(nodes.saturating_sub(1)) + 2;
    if first == 0 || last > u32::from(u16::MAX) {
        return Err(Failure::usage(format!(
            "{nodes} nodes starting at port {first} need ports up to {last}; use a lower --port-base"
        )));
    }
    let bases: Vec<u16> = (0..nodes).map(|node| first + STEP * node).collect();
    check_free(&bases)?;
    Ok(bases)
}

/// Waits briefly until all ports of these nodes are free: a killed process may not have ended yet.
///
/// # Errors
/// A failure that names the taken port and the node that needs it.
pub(crate) async fn await_free<'a>(nodes: impl Iterator<Item = &'a LocalNode>) -> Outcome<()> {
    let nodes: Vec<&LocalNode> = nodes.collect();
    let all_are_free = async || {
        for node in &nodes {
            hold(node.peer_port).map_err(|port| taken(port, &node.name))?;
        }
        Ok(())
    };
    poll::until(RELEASE_TIMEOUT, PORT_INTERVAL, all_are_free).await
}

fn check_free(bases: &[u16]) -> Outcome<()> {
    for (position, base) in bases.iter().enumerate() {
        hold(*base).map_err(|port| taken(port, &format!("n{}", position + 1)))?;
    }
    Ok(())
}

fn taken(port: u16, node: &str) -> Failure {
    Failure::unavailable(format!("port {port} is taken (node {node} needs it)"))
        .advise("Stop the program that uses it, or choose other ports with --port-base PORT (0 picks free ports).")
        .detail("port", port)
}

/// Picks random base ports for `nodes` nodes, among the ports that are currently free.
///
/// # Errors
/// Too few runs of three free ports were found within `MAX_ATTEMPTS`.
pub(crate) fn free(nodes: u16) -> Outcome<Vec<u16>> {
    let mut held: Vec<Held> = Vec::new();
    for _ in 0..MAX_ATTEMPTS {
        if held.len() == usize::from(nodes) {
            break;
        }
        let base: u16 = rand::random_range(FREE_PORTS);
        // Binding does not detect every overlap, because UDP and TCP ports are separate. A cluster gives each port number to one node.
        if held.iter().all(|other| other.base.abs_diff(base) >= PORTS) {
            held.extend(hold(base).ok());
        }
    }
    if held.len() < usize::from(nodes) {
        return Err(Failure::unavailable("this machine has no free ports left on 127.0.0.1"));
    }
    Ok(held.iter().map(|held| held.base).collect())
}

#[cfg(test)]
mod tests {

    use std::net::{Ipv4Addr, TcpListener};
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use kvorum_ring::NodeId;

    use super::{await_free, check_free, fixed, free, how_it_ended};
    use crate::lab::local::cluster_file::LocalNode;
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn the_end_of_a_process_is_said_in_words() {
        assert_eq!(how_it_ended(ExitStatus::from_raw(9)), "killed by SIGKILL");
        assert_eq!(how_it_ended(ExitStatus::from_raw(3 << 8)), "exit code 3");
    }

    #[test]
    fn no_two_nodes_are_given_the_same_free_port() {
        // Enough nodes and repetitions to draw overlapping port ranges.
        for _ in 0..20 {
            let mut bases = free(60).expect("free ports");
            bases.sort_unstable();
            assert!(bases.windows(2).all(|pair| pair[1] - pair[0] >= 3), "{bases:?}");
        }
    }

    #[test]
    fn a_taken_port_is_an_error_that_names_it() {
        let holder = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
        let port = holder.local_addr().expect("its address").port();
        let failure = check_free(&[port - 1]).expect_err("the client port is taken");
        assert_eq!(failure.code(), ExitCode::Unavailable);
        assert!(failure.message().contains(&format!("port {port} ")), "{failure}");
    }

    #[tokio::test]
    async fn a_port_that_is_given_back_in_time_is_waited_for() {
        let base = free(1).expect("free ports")[0];
        let node = LocalNode::at("n1".to_owned(), NodeId(1), base);
        let holder = TcpListener::bind((Ipv4Addr::LOCALHOST, base + 1)).expect("it is free");
        let (waited, ()) = tokio::join!(await_free(std::iter::once(&node)), async { drop(holder) });
        waited.expect("the holder left");
    }

    #[test]
    fn bases_beyond_the_last_port_are_refused() {
        assert_eq!(fixed(65_530, 2).expect_err("too high").code(), ExitCode::Usage);
    }
}
