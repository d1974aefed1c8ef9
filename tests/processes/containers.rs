//! A node in its own namespaces, as in a container or under systemd. Where namespaces are unavailable, the tests print a note and pass.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::dev::directory;
use crate::kv;
use crate::three_machines::{Node, free_bases};
use crate::until::until;

/// A command that runs its arguments as PID 1 in new PID and mount namespaces, or `None` if that is not permitted.
fn container() -> Option<Command> {
    let unshare = || {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "--pid", "--kill-child"]);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    };
    let is_allowed = unshare().arg("true").output().is_ok_and(|it| it.status.success());
    if !is_allowed {
        eprintln!("skipped: needs the right to make namespaces");
    }
    is_allowed.then(unshare)
}

/// Creates a single-node cluster and returns the node's directory.
fn node(home: &Path, seed: u64) -> PathBuf {
    let mut init = kv::command(home);
    let node = format!("n1=127.0.0.1:{}", free_bases(seed, 1)[0]);
    init.args(["cluster", "init", "--partitions", "64", "--node", &node, "--out"]);
    init.arg(home.join("cluster"));
    kv::run(init, b"").expect(0);
    home.join("cluster/n1")
}

#[test]
fn process_1_stops_on_a_signal_that_came_during_its_start() {
    let Some(mut container) = container() else { return };
    let home = directory();
    let node = node(home.path(), 43);
    // Make `STARTS` a FIFO, so that the node blocks on it during startup.
    let starts = node.join("STARTS");
    assert!(Command::new("mkfifo").arg(&starts).status().expect("mkfifo runs").success());
    container.arg(kv::binary()).args(["node", "start"]).arg(&node);
    let mut outer = Node(container.spawn().expect("unshare starts"));
    let mut pipe = fs::File::options().write(true).open(&starts).expect("the node reads it");
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", outer.0.id()));
    kv::signal(children.expect("readable").trim().parse().expect("one child"), "TERM");
    pipe.write_all(b"0\n").expect("written");
    drop(pipe);
    assert!(until("the node ends", || outer.0.try_wait().expect("a child")).success());
}

#[test]
fn a_log_on_a_read_only_mount_is_named_with_the_setting_of_the_unit() {
    let Some(mut container) = container() else { return };
    let home = directory();
    let node = node(home.path(), 44);
    let script =
        r#"mkdir "$1/log" && mount -t tmpfs -o ro none "$1/log" && exec "$0" node start "$1""#;
    container.args(["sh", "-c", script]).arg(kv::binary()).arg(&node);
    let said = kv::run(container, b"").expect(3).stderr;
    assert!(said.contains("n1/log is on a read-only") && said.contains("ReadWritePaths"), "{said}");
}
