//! Clusters of real processes on this machine, for `kv dev`, `kv demo`, `kv bench` and `kv chaos`.
//!
//! Each node is a `kv node start` process with its own directory, optionally with a plaintext client port on loopback. The cluster's
//! directory holds `cluster.toml`, a directory and a log for each node, the CA, and a client directory.

pub(crate) mod cluster_file;
pub(crate) mod invite;
pub(crate) mod process;
pub(crate) mod ready;

use std::fs;
use std::future::{Future, poll_fn};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::{ExitStatus, Stdio};
use std::task::Poll;
use std::time::Duration;

use kvorum_client::{Config, Endpoint, Transport};
use kvorum_node::config::StoreConfig;
use kvorum_node::runtime::GONE_FILE;
use kvorum_ring::{Weight, Zone};
use tempfile::TempDir;
use tokio::process::Command;
use tokio::time::sleep;

use crate::admin::create::{CLIENT_DIRECTORY, Creation, create};
use crate::admin::init::NodeSpec;
use crate::admin::node::temporary::{keep, mark};
use crate::connect::config_file::ClientConfig;
use crate::lab::local::cluster_file::{ClusterFile, LocalNode};
use crate::lab::local::process::{Access, Launch, NodeProcess, own_binary};
use crate::terminal::encoding::quoted;
use crate::terminal::failure::{Failure, Outcome};

/// The size of each node's store.
#[derive(Debug, Clone)]
pub(crate) struct Sizing {
    pub(crate) partitions: u32,
    pub(crate) store: StoreConfig,
}

impl Sizing {
    /// Small, because many nodes share the machine with other work: few partitions, small segments.
    pub(crate) fn shared_machine() -> Sizing {
        let store = StoreConfig { segment_mib: 4, ..StoreConfig::default() };
        Sizing { partitions: 256, store }
    }

    /// The sizing that `kv cluster init` uses for nodes on separate machines.
    pub(crate) fn own_machines() -> Sizing {
        let partitions = kvorum_ring::limits::DEFAULT_PARTITIONS;
        Sizing { partitions, store: StoreConfig::default() }
    }
}

/// How long the nodes may take to stop before they are killed: a little longer than their own limit.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

const DEFAULT_NODES: u16 = 5;

pub(crate) const DEFAULT_PORT_BASE: u16 = 7400;

/// The cluster to create or reopen.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// The number of nodes. `None` means that of the existing cluster, or else the default.
    pub(crate) nodes: Option<u16>,
    /// The directory; `None` is a temporary one that is removed with the cluster.
    pub(crate) directory: Option<PathBuf>,
    /// The first port; 0 picks free ports. `None` means that of the existing cluster, or else the default.
    pub(crate) port_base: Option<u16>,
    pub(crate) log_level: String,
    pub(crate) access: Access,
    /// The partition count and store settings. Ignored for an existing cluster.
    pub(crate) sizing: Sizing,
}

/// The name, zone and weight of a node of a new cluster.
pub(crate) type InitialMember = (String, Zone, Weight);

/// A cluster on this machine. Its nodes may be running or stopped.
#[derive(Debug)]
pub(crate) struct LocalCluster {
    directory: PathBuf,
    file: ClusterFile,
    processes: Vec<Option<NodeProcess>>,
    log_level: String,
    access: Access,
    temporary: Option<TempDir>,
    /// The `kv` binary for nodes and operator commands, if it is not the running one.
    pub(crate) program: Option<PathBuf>,
}

impl LocalCluster {
    /// Opens the cluster in the plan's directory, or creates one. Starts no node.
    ///
    /// # Errors
    /// A port is in use, or the plan and the directory disagree.
    pub(crate) fn open(plan: &Plan) -> Outcome<LocalCluster> {
        let member = |number| (format!("n{number}"), Zone::default(), Weight::default());
        let members = (1..=plan.nodes.unwrap_or(DEFAULT_NODES)).map(member).collect();
        LocalCluster::open_with(plan, members)
    }

    /// Like [`LocalCluster::open`], with these initial members if the cluster is new.
    pub(crate) fn open_with(plan: &Plan, members: Vec<InitialMember>) -> Outcome<LocalCluster> {
        let (directory, temporary) = match &plan.directory {
            Some(directory) => {
                fs::create_dir_all(directory)
                    .map_err(|error| Failure::file("create", directory, &error))?;
                let absolute = fs::canonicalize(directory);
                (absolute.map_err(|error| Failure::file("open", directory, &error))?, None)
            }
            None => {
                let temporary = tempfile::Builder::new().prefix("kvorum-").tempdir();
                let temporary = temporary
                    .map_err(|error| Failure::file("create", &std::env::temp_dir(), &error))?;
                (temporary.path().to_owned(), Some(temporary))
            }
        };
        let file = match ClusterFile::read(&directory)? {
            Some(file) => reopened(file, plan, &directory)?,
            None => create_new(plan, members, &directory)?,
        };
        if temporary.is_some() {
            mark(&directory)?;
        }
        let processes = file.nodes.iter().map(|_| None).collect();
        Ok(LocalCluster {
            directory,
            file,
            processes,
            log_level: plan.log_level.clone(),
            access: plan.access,
            temporary,
            program: None,
        })
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Whether the directory is removed when the cluster ends.
    pub(crate) fn is_temporary(&self) -> bool {
        self.temporary.is_some()
    }

    pub(crate) fn nodes(&self) -> &[LocalNode] {
        &self.file.nodes
    }

    /// The position of the node called `name`.
    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.file.nodes.iter().position(|node| node.name == name)
    }

    /// Whether a node knows that it has left the cluster or was declared lost. Such a node never starts again.
    pub(crate) fn is_gone(&self, node: usize) -> bool {
        self.directory.join(&self.file.nodes[node].name).join(GONE_FILE).exists()
    }

    /// The positions of the nodes that are not gone.
    pub(crate) fn present(&self) -> Vec<usize> {
        (0..self.file.nodes.len()).filter(|node| !self.is_gone(*node)).collect()
    }

    /// The plaintext client endpoints of the nodes that are still members.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        self.present().into_iter().map(|node| self.file.nodes[node].endpoint()).collect()
    }

    /// The client configuration for these nodes: plaintext if allowed, otherwise the cluster's client certificate (QUIC by default).
    pub(crate) fn client_config(
        &self,
        nodes: &[usize],
        transport: Option<Transport>,
    ) -> Outcome<Config> {
        match self.access {
            Access::Plaintext => {
                let endpoints = nodes.iter().map(|node| self.file.nodes[*node].endpoint());
                Ok(Config::new(endpoints))
            }
            Access::Certificates => {
                let file = self.directory.join(CLIENT_DIRECTORY).join("config.toml");
                let found = ClientConfig::read(&file)?;
                let endpoint = |node: &usize| {
                    let node = &self.file.nodes[*node];
                    Endpoint { transport, node: node.id.parse().ok(), ..node.endpoint() }
                };
                let config = Config::new(nodes.iter().map(endpoint));
                Ok(match found.identity {
                    Some(identity) => config.identity(identity),
                    None => config,
                })
            }
        }
    }

    /// The process id of a running node.
    pub(crate) fn pid(&self, node: usize) -> Option<u32> {
        self.processes[node].as_ref().and_then(NodeProcess::pid)
    }

    /// The path of a node's log file.
    pub(crate) fn log(&self, node: usize) -> PathBuf {
        self.directory.join(format!("{}.log", self.file.nodes[node].name))
    }

    /// The shell command that restarts one node of this cluster.
    pub(crate) fn restart_command(&self, node: usize) -> String {
        let directory = quoted(self.directory.as_os_str().as_encoded_bytes());
        format!("kv dev --dir {directory} --only {}", self.file.nodes[node].name)
    }

    /// Builds `kv cluster WORDS` for this cluster, overriding any cluster in the user's settings.
    pub(crate) fn command(&self, words: &str) -> Outcome<Command> {
        let mut command = Command::new(self.program.clone().map_or_else(own_binary, Ok)?);
        command.arg("cluster").args(words.split(' ')).arg("--config");
        command.arg(self.directory.join(CLIENT_DIRECTORY).join("config.toml"));
        for endpoint in self.endpoints() {
            command.args(["--endpoint", &endpoint.to_string()]);
        }
        command.env_remove("KVORUM_ENDPOINTS").env_remove("KVORUM_TOKEN");
        command.stdin(Stdio::null()).process_group(0).kill_on_drop(true);
        Ok(command)
    }

    pub(crate) fn start(&mut self, node: usize) -> Outcome<()> {
        self.launch(node, &Launch { program: self.program.clone(), ..Launch::default() })
    }

    /// Adds an invited node whose directory is already in the cluster's directory.
    pub(crate) fn adopt(&mut self, node: LocalNode) -> Outcome<()> {
        self.file.nodes.push(node);
        self.processes.push(None);
        self.file.write(&self.directory)
    }

    /// The process of a node, from its start until it is killed.
    pub(crate) fn process(&mut self, node: usize) -> Option<&mut NodeProcess> {
        self.processes[node].as_mut()
    }

    /// Starts a node with another binary or extra options.
    pub(crate) fn launch(&mut self, node: usize, launch: &Launch) -> Outcome<()> {
        let directory = self.directory.join(&self.file.nodes[node].name);
        let occupies = self.temporary.as_ref().map(TempDir::path);
        let (log, level) = (self.log(node), &self.log_level);
        let process = NodeProcess::start(&directory, &log, level, occupies, (self.access, launch))?;
        self.processes[node] = Some(process);
        Ok(())
    }

    /// SIGKILLs one node and waits until it is gone.
    pub(crate) async fn kill(&mut self, node: usize) -> Outcome<()> {
        let Some(mut process) = self.processes[node].take() else { return Ok(()) };
        let killed = process.kill().await;
        killed.map_err(|error| Failure::unavailable(format!("cannot kill a node: {error}")))
    }

    /// Waits until any node's process exits. Never returns if none is running.
    pub(crate) async fn next_exit(&mut self) -> (usize, Option<ExitStatus>) {
        let (node, status) = {
            let running = self.processes.iter_mut().enumerate();
            let mut waits: Vec<_> = running
                .filter_map(|(node, process)| process.as_mut().map(|process| (node, process)))
                .map(|(node, process)| Box::pin(async move { (node, process.ended().await.ok()) }))
                .collect();
            poll_fn(|context| {
                let first = waits.iter_mut().find_map(|wait| match Pin::new(wait).poll(context) {
                    Poll::Ready(death) => Some(death),
                    Poll::Pending => None,
                });
                first.map_or(Poll::Pending, Poll::Ready)
            })
            .await
        };
        self.processes[node] = None;
        (node, status)
    }

    /// The nodes whose processes have exited. Does not block.
    pub(crate) fn dead(&mut self) -> Vec<(usize, ExitStatus)> {
        let processes = self.processes.iter_mut().enumerate();
        processes
            .filter_map(|(node, process)| Some((node, process.as_mut()?.try_ended()?)))
            .collect()
    }

    /// Keeps a temporary directory, and returns its path.
    pub(crate) fn keep(&mut self) -> Option<PathBuf> {
        keep(&self.directory);
        self.temporary.take().map(TempDir::keep)
    }

    /// Stops all nodes and removes a temporary directory. Kills the nodes that still run when `hurry` completes or the timeout expires.
    pub(crate) async fn stop(mut self, hurry: impl Future<Output = ()>) -> Outcome<Stopped> {
        self.processes.iter_mut().flatten().for_each(NodeProcess::ask_to_stop);
        let stopped = tokio::select! {
            all = self.all_ended() => all.map(|()| Stopped::Cleanly)?,
            () = hurry => Stopped::Hurried,
            () = sleep(STOP_TIMEOUT) => Stopped::TooSlow,
        };
        if stopped != Stopped::Cleanly {
            self.kill_all().await?;
        }
        match self.temporary.take() {
            // The last node to exit may already have removed it.
            Some(temporary) if temporary.path().exists() => {
                let path = temporary.path().to_owned();
                temporary.close().map_err(|error| Failure::file("remove", &path, &error))?;
            }
            _ => {}
        }
        Ok(stopped)
    }

    async fn kill_all(&mut self) -> Outcome<()> {
        self.processes.iter_mut().flatten().for_each(NodeProcess::start_kill);
        self.all_ended().await
    }

    async fn all_ended(&mut self) -> Outcome<()> {
        for process in self.processes.iter_mut().flatten() {
            let ended = process.ended().await;
            ended.map_err(|error| Failure::unavailable(format!("cannot stop a node: {error}")))?;
        }
        Ok(())
    }
}

/// How the nodes of a cluster ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stopped {
    /// All shut down without being killed.
    Cleanly,
    /// The remaining nodes were killed because `hurry` completed, for example on a second Ctrl-C.
    Hurried,
    /// The remaining nodes were killed after `STOP_TIMEOUT`.
    TooSlow,
}

/// Checks that an existing cluster fits the plan.
fn reopened(file: ClusterFile, plan: &Plan, directory: &Path) -> Outcome<ClusterFile> {
    let held = file.nodes.len();
    let first = file.nodes[0].peer_port;
    let place = directory.display();
    if plan.nodes.is_some_and(|nodes| usize::from(nodes) != held) {
        let failure = Failure::usage(format!("{place} holds a cluster of {held} nodes"));
        return Err(failure.advise("Leave out --nodes, or choose another --dir."));
    }
    if plan.port_base.is_some_and(|base| base != 0 && base != first) {
        let failure =
            Failure::usage(format!("{place} holds a cluster whose ports begin at {first}"));
        return Err(failure.advise("Leave out --port-base, or choose another --dir."));
    }
    Ok(file)
}

/// Makes a new cluster in an empty directory.
fn create_new(plan: &Plan, members: Vec<InitialMember>, directory: &Path) -> Outcome<ClusterFile> {
    let nodes = members.len() as u16;
    let bases = match plan.port_base.unwrap_or(DEFAULT_PORT_BASE) {
        0 => process::free(nodes)?,
        first => process::fixed(first, nodes)?,
    };
    let specs = bases.iter().zip(members).map(|(base, (name, zone, weight))| NodeSpec {
        name,
        host: "127.0.0.1".to_owned(),
        port_base: *base,
        zone,
        weight,
        nodes: None,
    });
    let creation = Creation {
        name: "dev".to_owned(),
        partitions: plan.sizing.partitions,
        nodes: specs.collect(),
        is_local: true,
        store: plan.sizing.store.clone(),
    };
    let created = create(&creation, directory)?;
    let nodes = created.iter().zip(&bases);
    let nodes =
        nodes.map(|(node, base)| LocalNode::at(node.name.clone(), node.id, *base)).collect();
    let file = ClusterFile::new("dev", nodes);
    file.write(directory)?;
    Ok(file)
}
