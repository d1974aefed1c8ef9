//! `kv bench` on temporary clusters: its JSON reports, its verification of the keys, and its cleanup.

use serde_json::Value;

use crate::kv::{command, run};

/// Counts a workload's finished operations. Failures count too, because a busy machine may cause some.
fn ended(workload: &Value) -> u64 {
    let operations = workload["operations"].as_array().expect("a list");
    let of_one = |operation: &Value| {
        let failures = operation["failures"].as_object().expect("failures by kind");
        let failed: u64 = failures.values().filter_map(Value::as_u64).sum();
        operation["count"].as_u64().unwrap_or_default() + failed
    };
    operations.iter().map(of_one).sum()
}

#[test]
fn a_run_counts_operations_cost_and_siblings_and_writes_a_page() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let page = home.path().join("report.html");
    let mut kv = command(home.path());
    kv.args(["bench", "run", "put", "ycsb-a", "ycsb-e", "ycsb-f", "new-keys", "--nodes", "3"]);
    kv.args(["--keys", "300", "--in-flight", "16", "--count", "200", "--warmup", "100ms"]);
    kv.args(["--timeout", "30s", "--json", "--html"]).arg(&page).env("TMPDIR", home.path());
    let run = run(kv, b"");
    assert_eq!(run.code, Some(0), "{run:?}");
    let report: Value = serde_json::from_slice(&run.stdout).expect("one JSON document");
    assert_eq!(report["check"]["siblings"], 0);
    assert_eq!(report["check"]["missing"], 0);
    assert_eq!(report["check"]["read"], report["check"]["keys"]);
    assert_eq!(report["transport"], "QUIC with mutual TLS");
    let workloads = report["workloads"].as_array().expect("a list");
    assert_eq!(workloads.len(), 5);
    for workload in workloads {
        assert_eq!(ended(workload), 200, "{workload}");
        let cpu = &workload["servers"]["cpu_us_per_operation"];
        assert!(cpu.as_f64().is_some_and(|us| us > 0.0), "{workload}");
        assert_eq!(workload["siblings_seen"], 0);
    }
    let syncs = &workloads[0]["servers"]["all"];
    assert!(syncs["syncs_per_second"].as_f64().is_some_and(|rate| rate > 0.0), "{syncs}");
    assert!(syncs["sync_p99_ms"].as_f64().is_some_and(|ms| ms > 0.0), "{syncs}");
    let text = std::fs::read_to_string(&page).expect("the page");
    assert!(text.starts_with("<!doctype html>") && text.ends_with("</html>\n"));
    let left: Vec<_> = std::fs::read_dir(home.path()).expect("listed").flatten().collect();
    assert_eq!(left.len(), 1, "only the page is left: {left:?}");
}

#[test]
fn an_open_loop_begins_as_many_as_are_due() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut kv = command(home.path());
    kv.args([
        "bench",
        "run",
        "mixed",
        "--nodes",
        "1",
        "--w",
        "1",
        "--r",
        "1",
        "--transport",
        "tls",
    ]);
    kv.args(["--keys", "300", "--rate", "100", "--count", "150", "--warmup", "100ms"]);
    kv.args(["--timeout", "30s", "--json"]);
    let run = run(kv, b"");
    assert_eq!(run.code, Some(0), "{run:?}");
    let report: Value = serde_json::from_slice(&run.stdout).expect("one JSON document");
    let workload = &report["workloads"][0];
    assert_eq!(workload["settings"]["rate"], 100);
    // 150 operations at 100 a second last beyond the first metrics sample.
    let looks = workload["servers_over_time"].as_array().expect("a list");
    assert!(
        looks.first().is_some_and(|look| look["nodes"]["n1"]["index_backlog"].is_u64()),
        "{workload}"
    );
    assert_eq!(
        ended(workload) + workload["unbegun"].as_u64().unwrap_or_default(),
        150,
        "{workload}"
    );
}

#[test]
fn sizes_are_compared_in_turns_each_on_a_cluster_of_its_own() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut kv = command(home.path());
    kv.env("TMPDIR", home.path());
    kv.args(["bench", "run", "mixed", "--nodes", "1", "--w", "1", "--r", "1", "--keys", "200,1k"]);
    kv.args(["--in-flight", "8", "--count", "100", "--warmup", "100ms"]);
    kv.args(["--timeout", "30s", "--json"]);
    let run = run(kv, b"");
    assert_eq!(run.code, Some(0), "{run:?}");
    let report: Value = serde_json::from_slice(&run.stdout).expect("one JSON document");
    for (position, keys) in [200, 1_000].into_iter().enumerate() {
        let (row, size) = (&report["comparison"][position], &report["sizes"][position]);
        assert_eq!(row["keys"], keys);
        assert!(row["ratio"].as_f64() > Some(0.0), "{row}");
        assert_eq!(size["reports"].as_array().expect("a list").len(), 3);
        assert_eq!(size["check"]["read"], keys);
    }
    assert_eq!(report["comparison"][0]["ratio"], 1.0);
    let left: Vec<_> = std::fs::read_dir(home.path()).expect("listed").flatten().collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn too_few_keys_are_refused_before_anything_starts() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut kv = command(home.path());
    kv.args(["bench", "run", "put", "--nodes", "3", "--keys", "10"]);
    let run = run(kv, b"");
    assert_eq!(run.code, Some(2), "{run:?}");
    assert!(run.stderr.contains("--keys 128"), "{run:?}");
}

/// The runs are concurrent, because both spend most of their time waiting for anti-entropy rounds.
#[test]
fn a_killed_node_recovers_with_and_without_its_disk() {
    std::thread::scope(|scope| {
        scope.spawn(a_failover_reports_the_effect_on_clients_and_the_recovery);
        a_wiped_node_is_rebuilt_under_load();
    });
}

fn a_failover_reports_the_effect_on_clients_and_the_recovery() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut kv = command(home.path());
    kv.env("TMPDIR", home.path());
    kv.args(["bench", "failover", "--keys", "300", "--in-flight", "8", "--calm", "1s"]);
    kv.args(["--away", "2s", "--back", "1s", "--timeout", "20s", "--json"]);
    let run = run(kv, b"");
    assert_eq!(run.code, Some(0), "{run:?}");
    let report: Value = serde_json::from_slice(&run.stdout).expect("one JSON document");
    assert_eq!((&report["killed"], &report["nodes"]), (&"n2".into(), &3.into()));
    assert_eq!(
        report["alone"],
        serde_json::json!({ "keys": 300, "lacking": 0, "first_lacking": [] })
    );
    assert!(report["together"]["complete_seconds"].as_f64().is_some_and(|at| at > 0.0), "{report}");
    assert!(report["away"]["write_gap_ms"].as_f64() > Some(0.0), "{report}");
}

fn a_wiped_node_is_rebuilt_under_load() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut kv = command(home.path());
    kv.env("TMPDIR", home.path());
    kv.args(["bench", "failover", "--keys", "500", "--in-flight", "8", "--calm", "1s", "--wipe"]);
    kv.args(["--part", "40", "--away", "1s", "--back", "1s", "--timeout", "20s", "--json"]);
    let run = run(kv, b"");
    assert_eq!(run.code, Some(0), "{run:?}");
    let report: Value = serde_json::from_slice(&run.stdout).expect("one JSON document");
    assert!(report["together"]["given"].as_u64().is_some_and(|given| given > 0), "{report}");
    assert!(
        report["before"]["load"]["rate"].as_u64() < report["peak"]["seconds"][0]["done"].as_u64()
    );
    assert_eq!(report["alone"]["lacking"], 0, "{report}");
}

#[test]
fn large_values_are_measured_beside_a_plain_copy_and_removed() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut kv = command(home.path());
    kv.env("TMPDIR", home.path());
    kv.args(["bench", "large", "--nodes", "3", "--value-mib", "5", "--count", "3"]);
    kv.args(["--timeout", "60s", "--json"]);
    let run = run(kv, b"");
    assert_eq!(run.code, Some(0), "{run:?}");
    let report: Value = serde_json::from_slice(&run.stdout).expect("one JSON document");
    for operation in ["put", "get", "direct_put", "direct_get"] {
        for speed in ["mb_per_s", "plain_copy_mb_per_s", "nodes_cpu_s_per_gb"] {
            assert!(report[operation][speed].as_f64() > Some(0.0), "{operation} {speed}: {report}");
        }
    }
}

#[test]
fn small_requests_are_measured_without_and_with_an_upload() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut kv = command(home.path());
    kv.env("TMPDIR", home.path());
    kv.args(["bench", "beside", "--nodes", "3", "--keys", "200", "--in-flight", "8", "--json"]);
    kv.args(["--time", "3s", "--turns", "1", "--value-mib", "2", "--timeout", "30s"]);
    let run = run(kv, b"");
    assert_eq!(run.code, Some(0), "{run:?}");
    let report: Value = serde_json::from_slice(&run.stdout).expect("one JSON document");
    let [turn] = &report["turns"].as_array().expect("a list")[..] else { panic!("{report}") };
    for phase in [&turn["alone"], &turn["beside"]] {
        assert_eq!(phase["load"]["rate"], report["offered_per_s"]);
        assert!(phase["p99_ms"].as_f64() > Some(0.0), "{report}");
    }
    assert!(turn["upload_mb_per_s"].is_f64() && report["check"]["missing"] == 0, "{report}");
}

/// Runs `kv bench move` on a small cluster, and returns the results of each binary.
fn moved(words: &str, more: &[&str]) -> Value {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut kv = command(home.path());
    kv.env("TMPDIR", home.path()).args(["bench", "move"]).args(words.split(' ')).args(more);
    kv.args(["--partitions", "64", "--calm", "1s", "--away", "1s", "--patience", "3m"]);
    kv.args(["--timeout", "20s", "--json"]);
    let run = run(kv, b"");
    assert_eq!(run.code, Some(0), "{run:?}");
    serde_json::from_slice::<Value>(&run.stdout).expect("one JSON document")["binaries"].take()
}

#[test]
fn every_way_of_moving_data_is_timed_and_verified() {
    let cases = [
        ("replace --rate 50 --in-flight 4", 200..=200, "p99_during_ms"),
        ("join --add 2", 150..=350, "total_seconds"),
        ("rebuild --large 1", 200..=200, "plain_copy_mb_per_s"),
        ("catch-up --missed 50", 250..=250, "records"),
    ];
    std::thread::scope(|scope| {
        for (words, verified, result) in cases {
            scope.spawn(move || {
                let own = &moved(words, &["--keys", "200"])[0];
                let count = own["turns"][0]["verified"].as_u64().expect("a count");
                assert!(verified.contains(&count), "{words}: {own}");
                for name in ["mb_per_s", "share_of_plain_copy", "nodes_cpu_seconds", result] {
                    assert!(own["medians"][name].as_f64() > Some(0.0), "{words}, {name}: {own}");
                }
            });
        }
    });
}

#[test]
fn an_empty_join_is_compared_with_its_plan_and_with_a_baseline() {
    let binaries = moved("join --keys 0 --baseline", &[env!("CARGO_BIN_EXE_kv")]);
    for medians in [&binaries[0]["medians"], &binaries[1]["medians"]] {
        assert!(
            medians["planned_seconds"].is_f64() && medians["handover_seconds"].is_f64(),
            "{medians}"
        );
        assert!(medians["records"] == 0.0 && medians["mb_per_s"].is_null(), "{medians}");
    }
}
