//! Signals either shut a node or `kv dev` down gracefully, or are ignored.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::Value;

use crate::dev::{Dev, directory, gone};
use crate::kv;
use crate::until::until;

#[test]
fn a_node_stops_gracefully_on_termination_signals_and_survives_the_others() {
    let home = directory();
    let dev = Dev::start(home.path(), 4);
    let pids = dev.node_pids();
    for name in ["HUP", "USR1", "USR2", "PIPE"] {
        pids.iter().for_each(|pid| kv::signal(*pid, name));
    }
    dev.kv(&["put", "a", "1", "-w", "3"]).expect(0);
    for (position, name) in ["TERM", "INT", "QUIT"].into_iter().enumerate() {
        kv::signal(pids[position], name);
        // If one of the earlier signals had stopped a node, that exit would be reported here and fail the assertion.
        let remark = dev.next_remark();
        assert_eq!(
            (&remark["node"], &remark["how"]),
            (&dev.node_names()[position].as_str().into(), &"exit code 0".into()),
            "{name}: {remark}"
        );
    }
    assert!(kv::is_running(pids[3]));
    dev.stop();
}

/// SIGHUP, or another termination signal if the tests run under `nohup`, whose children ignore SIGHUP.
fn hang_up() -> &'static str {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let ignored = ignored.and_then(|set| u64::from_str_radix(set.trim(), 16).ok());
    if ignored.is_some_and(|set| set & 1 == 1) { "TERM" } else { "HUP" }
}

/// Simulates a closed terminal, where all output fails.
#[test]
fn a_development_cluster_that_hangs_up_ends_with_its_nodes() {
    let home = directory();
    let mut command = kv::command(home.path());
    command.env("TMPDIR", home.path()).args(["dev", "--json", "--port-base", "0", "--nodes", "3"]);
    let mut child = command.stderr(Stdio::piped()).spawn().expect("kv dev starts");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line).expect("a line");
    let ready: Value = serde_json::from_str(&line).expect("JSON");
    let nodes = ready["nodes"].as_array().expect("nodes").iter();
    let pids: Vec<u32> = nodes.filter_map(|node| node["pid"].as_u64()?.try_into().ok()).collect();
    drop(child.stderr.take());
    kv::signal(child.id(), hang_up());
    let status = until("kv dev ends", || child.try_wait().expect("a child"));
    assert!(status.success() && pids.len() == 3, "{status}");
    gone(&pids);
}
