//! Renewing and revoking certificates in a running cluster. `documents.rs` tests the procedures in the manual.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use serde_json::Value;

use crate::dev::directory;
use crate::kv::{self, Run};
use crate::metrics::{connect, request};
use crate::three_machines::ThreeMachines;
use crate::until::{repeat_during, until};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Renews the certificates of all nodes and the client, and returns the nodes' new expiry dates.
fn renew(machines: &ThreeMachines, home: &Path, more: &[&str]) -> Vec<u64> {
    let authority = machines.out().join("authority");
    let authority = authority.to_str().expect("UTF-8");
    let renewed = |directory: &Path| {
        let directory = directory.to_str().expect("UTF-8");
        let arguments = [&["cert", "renew", "--json", "--dir", directory, "--ca", authority], more];
        let run = machines.kv(&arguments.concat()).expect(0);
        run.json()["certificates"][0]["expires_at_ms"].as_u64().expect("a date")
    };
    renewed(&home.join(".config/kvorum"));
    NODES.iter().map(|name| renewed(&machines.out().join(name))).collect()
}

/// The expiry dates that the nodes report, ordered by node name.
fn told(machines: &ThreeMachines) -> Vec<Option<u64>> {
    let status: Run = machines.kv(&["status", "--json"]);
    let document: Value = serde_json::from_slice(&status.stdout).unwrap_or_default();
    let nodes = document["nodes"].as_array().cloned().unwrap_or_default();
    nodes.iter().map(|node| node["figures"]["certificate_expires_at_ms"].as_u64()).collect()
}

fn all_use(machines: &ThreeMachines, expected: &[u64]) {
    let expected: Vec<Option<u64>> = expected.iter().copied().map(Some).collect();
    until("every node uses its new certificate", || (told(machines) == expected).then_some(()));
}

/// A node's metric from `kv diag`.
pub(crate) fn figure(diagnosis: &Value, node: &str, series: &str) -> Option<f64> {
    let text = diagnosis["nodes"][node]["metrics"].as_str()?;
    text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}

/// Checks that every node accepts a new connection over each transport.
fn all_answer(machines: &ThreeMachines) {
    for place in machines.places() {
        for scheme in ["tls", "quic"] {
            let endpoint = format!("{scheme}://{place}");
            let read = machines.kv(&["get", "renewed", "--endpoint", &endpoint]);
            assert_eq!(read.expect(0).text(), "again and again", "{endpoint}");
        }
    }
}

#[test]
fn certificates_are_renewed_under_load_and_nothing_fails() {
    let home = directory();
    let mut machines = ThreeMachines::start(home.path(), 1);
    machines.kv(&["put", "renewed", "again and again"]).expect(0);
    // The load uses both long-lived connections and a new connection per request.
    let bench = || {
        let line =
            "bench run mixed --keys 300 --in-flight 8 --time 3s --warmup 1ms --timeout 30s --json";
        let report = machines.kv(&line.split(' ').collect::<Vec<_>>()).expect(0).json();
        for operation in report["workloads"][0]["operations"].as_array().expect("a list") {
            assert!(operation["count"].as_u64() > Some(0), "{operation}");
            assert_eq!(operation["failures"], serde_json::json!({}), "{operation}");
        }
    };
    let mut count = 0;
    let requests = || {
        count += 1;
        machines.kv(&["put", "counted", &count.to_string()]).expect(0);
        assert_eq!(machines.kv(&["get", "counted"]).expect(0).text(), count.to_string());
    };
    let mut short_lived = Vec::new();
    let renewals = || {
        short_lived = renew(&machines, home.path(), &["--expires", "1m"]);
        all_use(&machines, &short_lived);
        all_use(&machines, &renew(&machines, home.path(), &[]));
    };
    repeat_during(bench, || repeat_during(requests, renewals));
    let diagnosis = machines.kv(&["diag", "--json"]).expect(0).json();
    for node in NODES {
        let series = |result| format!("kvorum_certificate_renewals_total{{result=\"{result}\"}}");
        assert_eq!(figure(&diagnosis, node, &series("taken")), Some(2.0));
        assert_eq!(figure(&diagnosis, node, &series("refused")), Some(0.0));
    }
    let last = short_lived.into_iter().max().expect("three dates");
    until("the short-lived certificates have expired", || {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970");
        (now.as_millis() > u128::from(last)).then_some(())
    });
    all_answer(&machines);
    // A restarted node can connect to the nodes that kept running, and they to it.
    machines.restart(1);
    machines.are_complete();
    all_answer(&machines);
}

/// Runs `kv cert VERB WHOSE --ca authority`. Both paths are relative to the cluster's directory.
fn cert(machines: &ThreeMachines, verb: &str, whose: &Path, more: &[&str]) -> Run {
    let (whose, ca) = (machines.out().join(whose), machines.out().join("authority"));
    let (whose, ca) = (whose.to_str().expect("UTF-8"), ca.to_str().expect("UTF-8"));
    machines.kv(&[&["cert", verb, whose, "--ca", ca, "--json"], more].concat())
}

#[test]
fn a_revocation_reaches_a_node_that_was_down_survives_restarts_and_is_never_undone() {
    let home = directory();
    let mut machines = ThreeMachines::start(home.path(), 41);
    let (out, places) = (machines.out().to_owned(), machines.places());
    for who in ["alice", "bob", "carol"] {
        cert(&machines, "create", who.as_ref(), &[]).expect(0);
        let config = home.path().join(".config/kvorum/config.toml");
        fs::copy(config, out.join(who).join("config.toml")).expect("copied");
    }
    // Waits until the node answers, and returns whether it rejects the operator's certificate as revoked.
    let is_refused = |who: &str, node: usize| {
        until("the node answers", || {
            let mut ask = kv::command(home.path());
            ask.args(["bucket", "ls", "--endpoint", &places[node], "--config"]);
            ask.arg(out.join(who).join("config.toml"));
            let run = kv::run(ask, b"");
            let is_revoked = run.code == Some(5) && run.stderr.contains("it is revoked");
            (is_revoked || run.code == Some(0)).then_some(is_revoked)
        })
    };
    assert!(!is_refused("alice", 2));
    machines.stop(2);
    until("the two nodes that are up confirm it", || {
        let report = cert(&machines, "revoke", "alice".as_ref(), &["--require-all"]);
        let report = report.expect(10).json();
        let enforces = [0, 1, 2].map(|node| report["nodes"][node]["enforces"] == true);
        (enforces == [true, true, false]).then_some(())
    });
    assert!(is_refused("alice", 0) && is_refused("alice", 1));
    machines.restart(2);
    until("gossip tells the third node", || is_refused("alice", 2).then_some(()));
    machines.are_complete();
    // Imitate restoring the CA's directory from a backup made before the first revocation.
    fs::remove_file(out.join("authority/revoked.pem")).expect("removed");
    cert(&machines, "revoke", "bob".as_ref(), &["--require-all", "--timeout", "60s"]).expect(0);
    (0..3).for_each(|node| machines.stop(node));
    machines.restart(2);
    assert!(is_refused("alice", 2) && is_refused("bob", 2) && !is_refused("carol", 2));
}

#[test]
fn unusable_files_and_a_revoked_certificate_show_in_status_readiness_and_metrics() {
    let home = directory();
    let mut machines = ThreeMachines::start(home.path(), 42);
    // On loopback the admin port speaks plain HTTP.
    let settings = machines.out().join("n1/kvorum.toml");
    let text = fs::read_to_string(&settings).expect("readable");
    fs::write(settings, text.replace("admin = \"0.0.0.0", "admin = \"127.0.0.1")).expect("written");
    machines.restart(0);
    machines.are_complete();
    let page = |path| request(connect(machines.bases()[0] + 2), path).expect("an answer");
    let is_unusable =
        |what| page("/metrics").2.contains(&format!("certificate_unusable{{what=\"{what}\"}} 1"));
    let trouble = |kind: &str| {
        until(kind, || {
            let run = machines.kv(&["status", "--json"]);
            let status: Value = serde_json::from_slice(&run.stdout).ok()?;
            let troubles = status["nodes"][0]["troubles"].as_array()?;
            let found = troubles.iter().find(|it| it["kind"] == kind)?;
            assert_ne!(run.code, Some(0));
            Some(found["says"].to_string())
        })
    };
    let list = machines.out().join("n1/certificates/revoked.pem");
    fs::write(&list, "nonsense").expect("written");
    assert!(trouble("certificate_files").contains("revoked.pem"));
    assert!(is_unusable("files") && !is_unusable("in_use"));
    until("the node is ready, and warns", || {
        let (status, _, body) = page("/readyz");
        (status.contains("200") && body.contains("revoked.pem")).then_some(())
    });
    fs::remove_file(&list).expect("removed");
    machines.are_complete();
    assert!(!is_unusable("files"));
    cert(&machines, "revoke", "n1".as_ref(), &["--require-all", "--timeout", "60s"]).expect(0);
    assert!(trouble("certificate_refused").contains("is revoked"));
    let (status, _, body) = page("/readyz");
    assert!(status.contains("503") && body.contains("is revoked") && is_unusable("in_use"));
}
