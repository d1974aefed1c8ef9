//! A node in its own namespaces, as in a container or under systemd. Where namespaces are unavailable, the tests print a note and pass.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use crate::kv;
use crate::site::Site;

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

#[test]
fn process_1_stops_on_a_signal_that_came_during_its_start() {
    let Some(mut container) = container() else { return };
    let mut site = Site::make(1);
    let node = site.directory("n1");
    // Make `STARTS` a FIFO, so that the node blocks on it during startup.
    let starts = node.join("STARTS");
    assert!(Command::new("mkfifo").arg(&starts).status().expect("mkfifo runs").success());
    container.arg(kv::binary()).args(["node", "start"]).arg(&node);
    site.adopt("n1", container);
    let mut pipe = fs::File::options().write(true).open(&starts).expect("the node reads it");
    let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", site.pid("n1")));
    kv::signal(children.expect("readable").trim().parse().expect("one child"), "TERM");
    pipe.write_all(b"0\n").expect("written");
    drop(pipe);
    assert_eq!(site.ended("n1"), Some(0));
}

#[test]
fn a_log_on_a_read_only_mount_is_named_with_the_setting_of_the_unit() {
    let Some(mut container) = container() else { return };
    let site = Site::make(1);
    let node = site.directory("n1");
    let script =
        r#"mkdir "$1/log" && mount -t tmpfs -o ro none "$1/log" && exec "$0" node start "$1""#;
    container.args(["sh", "-c", script]).arg(kv::binary()).arg(&node);
    let said = kv::run(container, b"").expect(3).stderr;
    assert!(said.contains("n1/log is on a read-only") && said.contains("ReadWritePaths"), "{said}");
}
