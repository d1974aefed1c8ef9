//! A test cluster that is deployed with an operator's commands: it has certificates and no plaintext port. Each named node has a directory
//! and a log.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use kvorum_client::{Config, Identity};
use kvorum_ring::NodeId;
use serde_json::Value;
use tempfile::TempDir;

use crate::dev::directory;
use crate::kv::{self, Run};
use crate::until::until;

/// The names of the initial members.
pub(crate) const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// The ports of the tests. They lie below the default ports, those that `kv dev` picks by itself, and the ephemeral ones. So nothing takes
/// the ports of a node that is starting or stopped.
const PORTS: Range<u16> = 1_100..7_000;

/// The first of three free ports.
pub(crate) fn free_base() -> u16 {
    free_bases(1)
}

/// Like [`free_base`], for this many nodes with consecutive ports.
pub(crate) fn free_bases(nodes: u16) -> u16 {
    free_ports(3 * nodes)
}

/// The first of `count` consecutive free ports. They are handed out in turn, from a random start.
pub(crate) fn free_ports(count: u16) -> u16 {
    static NEXT: LazyLock<Mutex<u16>> = LazyLock::new(|| Mutex::new(rand::random_range(PORTS)));
    let is_free = |port| {
        TcpListener::bind(("127.0.0.1", port)).is_ok()
            && UdpSocket::bind(("127.0.0.1", port)).is_ok()
    };
    until("free ports in a row", || {
        let mut next = NEXT.lock().expect("no holder panicked");
        let first = if *next + count > PORTS.end { PORTS.start } else { *next };
        *next = first + count;
        (first..first + count).all(is_free).then_some(first)
    })
}

fn names(nodes: usize) -> impl Iterator<Item = String> {
    (1..=nodes).map(|number| format!("n{number}"))
}

/// A cluster of named nodes. Dropping it kills their processes and removes their files.
pub(crate) struct Site {
    home: TempDir,
    bases: BTreeMap<String, u16>,
    running: BTreeMap<String, Child>,
}

impl Drop for Site {
    fn drop(&mut self) {
        for child in self.running.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            self.bases.keys().for_each(|name| eprintln!("== {name}\n{}", self.log(name)));
        }
    }
}

impl Site {
    /// Runs `kv cluster init` with `options` for the nodes n1, n2 and so on, and makes `cluster/client` the default config. Starts no node.
    pub(crate) fn init(nodes: usize, options: &[&str]) -> Site {
        let mut site = Site { home: directory(), bases: BTreeMap::new(), running: BTreeMap::new() };
        let mut init = site.command(&["cluster", "init", "--out", "cluster"]);
        let nodes = names(nodes).map(|name| format!("--node={name}={}", site.place(&name)));
        init.args(nodes).args(options);
        kv::run(init, b"").expect(0);
        fs::create_dir(site.home().join(".config")).expect("created");
        symlink(site.directory("client"), site.home().join(".config/kvorum")).expect("linked");
        site
    }

    /// Like [`Site::init`], with few partitions to save CPU time.
    pub(crate) fn make(nodes: usize) -> Site {
        Site::init(nodes, &["--partitions", "32"])
    }

    /// Creates and starts the nodes, and waits until they see each other.
    pub(crate) fn start(nodes: usize) -> Site {
        let mut site = Site::make(nodes);
        names(nodes).for_each(|name| site.start_node(&name));
        site.is_healthy();
        site
    }

    /// The operator's home directory.
    pub(crate) fn home(&self) -> &Path {
        self.home.path()
    }

    /// A `kv` command of the operator, in the home directory. `cluster/NAME` is a node's directory.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = kv::command(self.home());
        command.args(arguments).current_dir(self.home());
        command
    }

    /// Runs [`Site::command`].
    pub(crate) fn kv(&self, arguments: &[&str]) -> Run {
        kv::run(self.command(arguments), b"")
    }

    /// Runs `kv cert` with these space-separated arguments. Paths are relative to `cluster`.
    pub(crate) fn cert(&self, words: &str) -> Run {
        let mut command = self.command(&["cert"]);
        command.args(words.split(' ')).current_dir(self.directory(""));
        kv::run(command, b"")
    }

    /// Runs `kv` until it succeeds.
    #[track_caller]
    pub(crate) fn patiently(&self, arguments: &[&str]) -> Run {
        until(&arguments.join(" "), || Some(self.kv(arguments)).filter(|run| run.code == Some(0)))
    }

    /// Waits until `kv status` reports a healthy cluster.
    #[track_caller]
    pub(crate) fn is_healthy(&self) {
        self.patiently(&["status"]);
    }

    /// Invites and starts a node, and waits until every member sees it. The node owns no partitions yet.
    pub(crate) fn add(&mut self, name: &str) {
        let invitation = self.invite(name, &[]);
        self.join(name, &invitation);
        self.is_member(name);
    }

    /// Waits until the cluster is healthy, and every member knows of this one.
    pub(crate) fn is_member(&mut self, name: &str) {
        until("the node is a member", || {
            assert!(self.runs(name), "{name} has ended");
            let status = Some(self.kv(&["status", "--json"])).filter(|run| run.code == Some(0));
            let status = status?.json();
            let nodes = status["nodes"].as_array()?;
            let peers = |node: &Value| node["figures"]["peers"].as_array().map(Vec::len);
            let its_own = peers(nodes.iter().find(|node| node["name"] == name)?);
            nodes.iter().all(|node| peers(node) == its_own).then_some(())
        });
    }

    /// Waits until all running nodes are in the same epoch, because the next command may ask any of them. The status shows a node's
    /// migration progress (`duty`) only if that node is in the status's epoch.
    pub(crate) fn has_one_epoch(&self) {
        until("all nodes have the same epoch", || {
            let status = self.patiently(&["cluster", "status", "--json"]).json();
            let runs = |node: &&Value| {
                node["name"].as_str().is_some_and(|name| self.running.contains_key(name))
            };
            let nodes = status["nodes"].as_array()?.iter().filter(runs);
            let told = nodes.filter(|node| !node["duty"].is_null()).count();
            (told == self.running.len()).then_some(())
        });
    }

    /// Runs `kv cluster invite` with extra `options`, and returns the name of the invitation file.
    pub(crate) fn invite(&self, name: &str, options: &[&str]) -> String {
        let file = format!("{name}.join");
        let invite = ["cluster", "invite", name, "--ca", "cluster/authority", "--timeout", "60s"];
        let run = self.kv(&[&invite, options].concat()).expect(0);
        fs::write(self.home().join(&file), run.stdout).expect("written");
        file
    }

    /// Spawns `kv node join` with the directory `cluster/NAME`.
    pub(crate) fn join(&mut self, name: &str, invitation: &str) {
        let (place, directory) = (self.place(name), format!("cluster/{name}"));
        self.spawn(name, &["node", "join", invitation, "--at", &place, &directory]);
    }

    /// Spawns `kv node start`.
    pub(crate) fn start_node(&mut self, name: &str) {
        self.spawn(name, &["node", "start", &format!("cluster/{name}")]);
    }

    /// Spawns `kv` as the process of node `name`, and truncates that node's log.
    pub(crate) fn spawn(&mut self, name: &str, arguments: &[&str]) {
        self.adopt(name, self.command(arguments));
    }

    /// Like [`Site::spawn`], for any command.
    pub(crate) fn adopt(&mut self, name: &str, mut command: Command) {
        let log = File::create(self.home().join(format!("{name}.log"))).expect("created");
        command.stdout(Stdio::null()).stderr(log);
        let earlier = self.running.insert(name.to_owned(), command.spawn().expect("kv starts"));
        assert!(earlier.is_none(), "{name} was not seen to end");
    }

    pub(crate) fn pid(&self, name: &str) -> u32 {
        self.running[name].id()
    }

    /// Stops a node gracefully. Its peers notice at once, whereas they need seconds to detect a kill.
    pub(crate) fn stop(&mut self, name: &str) {
        kv::signal(self.pid(name), "TERM");
        self.ended(name);
    }

    /// SIGKILLs a node and waits for it to exit.
    pub(crate) fn kill(&mut self, name: &str) {
        let mut child = self.running.remove(name).expect("it was started");
        child.kill().and_then(|()| child.wait()).expect("it ends");
    }

    /// Waits for a node to exit on its own, and returns its exit code.
    #[track_caller]
    pub(crate) fn ended(&mut self, name: &str) -> Option<i32> {
        until("the node ends", || (!self.runs(name)).then_some(()));
        self.running.remove(name).expect("it was started").wait().expect("it has ended").code()
    }

    fn runs(&mut self, name: &str) -> bool {
        let child = self.running.get_mut(name).expect("it was started");
        child.try_wait().expect("it can be waited for").is_none()
    }

    /// What a node has written to standard error since it was last started.
    pub(crate) fn log(&self, name: &str) -> String {
        fs::read_to_string(self.home().join(format!("{name}.log"))).unwrap_or_default()
    }

    /// Waits until a node's log contains `words`.
    #[track_caller]
    pub(crate) fn is_logged(&self, name: &str, words: &str) {
        until(words, || self.log(name).contains(words).then_some(()));
    }

    /// The directory of a node, client or authority.
    pub(crate) fn directory(&self, name: &str) -> PathBuf {
        self.home().join("cluster").join(name)
    }

    /// A node's `HOST:PORT`. The first call for a name picks a free port.
    pub(crate) fn place(&mut self, name: &str) -> String {
        format!("127.0.0.1:{}", self.bases.entry(name.to_owned()).or_insert_with(free_base))
    }

    /// The first of a node's ports: for peers, clients and HTTP.
    pub(crate) fn base(&self, name: &str) -> u16 {
        self.bases[name]
    }

    pub(crate) fn id(&self, name: &str) -> NodeId {
        kvorum_node::config::Config::load(&self.directory(name)).expect("valid settings").node.id
    }

    /// The settings of a Rust client with the operator's certificate, and `n1` as its only endpoint.
    pub(crate) fn client_config(&self) -> Config {
        let pem = |name| fs::read(self.directory("client").join(name)).expect("readable");
        let identity =
            Identity::from_pem(&pem("authority.pem"), &pem("client.pem"), &pem("client.key"));
        let config = Config::new([self.endpoint("n1").parse().expect("an endpoint")]);
        config.identity(identity.expect("an identity")).deadline(Duration::from_secs(60))
    }

    /// A node's client endpoint: `ID@HOST:PORT`.
    pub(crate) fn endpoint(&self, name: &str) -> String {
        format!("{}@127.0.0.1:{}", self.id(name), self.base(name) + 1)
    }
}
