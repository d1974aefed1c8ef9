//! A test cluster with changing membership, set up with an operator's commands. Each named node has a directory and a log.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use serde_json::Value;

use crate::kv::{self, Run};
use crate::three_machines::free_base;
use crate::until::until;
use crate::values::random_bytes;

/// A cluster of named nodes. Dropping it kills their processes.
pub(crate) struct Site {
    home: PathBuf,
    draws: std::vec::IntoIter<u8>,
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
    /// Creates the directories of `n1` to `n3` without starting them. Parallel tests need different seeds for their ports.
    pub(crate) fn make(home: &Path, seed: u64) -> Site {
        let draws = random_bytes(u64::from(std::process::id()) << 8 | seed, 4096).into_iter();
        let (bases, running) = (BTreeMap::new(), BTreeMap::new());
        let mut site = Site { home: home.to_owned(), draws, bases, running };
        let nodes = ["n1", "n2", "n3"].map(|name| format!("--node={name}={}", site.place(name)));
        let mut init = vec!["cluster", "init", "--partitions", "32", "--out", "cluster"];
        init.extend(nodes.iter().map(String::as_str));
        site.kv(&init).expect(0);
        fs::create_dir_all(home.join(".config")).expect("created");
        fs::rename(site.directory("client"), home.join(".config/kvorum")).expect("moved");
        site
    }

    /// Creates and starts the three nodes, and waits until they see each other.
    pub(crate) fn start(home: &Path, seed: u64) -> Site {
        let mut site = Site::make(home, seed);
        ["n1", "n2", "n3"].into_iter().for_each(|name| site.start_node(name));
        site.is_healthy();
        site
    }

    /// Runs `kv` as the operator, in the home directory. `cluster/NAME` is a node's directory.
    pub(crate) fn kv(&self, arguments: &[&str]) -> Run {
        let mut command = kv::command(&self.home);
        command.args(arguments).current_dir(&self.home);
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
        fs::write(self.home.join(&file), run.stdout).expect("written");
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
        let log = File::create(self.home.join(format!("{name}.log"))).expect("created");
        let mut command = kv::command(&self.home);
        command.args(arguments).current_dir(&self.home).stdout(Stdio::null()).stderr(log);
        let earlier = self.running.insert(name.to_owned(), command.spawn().expect("kv starts"));
        assert!(earlier.is_none(), "{name} was not seen to end");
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
        fs::read_to_string(self.home.join(format!("{name}.log"))).unwrap_or_default()
    }

    /// A node's directory.
    pub(crate) fn directory(&self, name: &str) -> PathBuf {
        self.home.join("cluster").join(name)
    }

    /// A node's `HOST:PORT`. The first call for a name picks a free port.
    pub(crate) fn place(&mut self, name: &str) -> String {
        while !self.bases.contains_key(name) {
            let base = free_base(&mut self.draws);
            if self.bases.values().all(|other| base.abs_diff(*other) >= 3) {
                self.bases.insert(name.to_owned(), base);
            }
        }
        format!("127.0.0.1:{}", self.bases[name])
    }

    /// A node's client endpoint: `ID@HOST:PORT`.
    pub(crate) fn endpoint(&self, name: &str) -> String {
        let settings = fs::read_to_string(self.directory(name).join("kvorum.toml")).expect("read");
        let (_, id) = settings.split_once("id = \"").expect("its own comes first");
        format!("{}@127.0.0.1:{}", &id[..32], self.bases[name] + 1)
    }
}
