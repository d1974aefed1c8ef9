//! `kv bench overload` runs all four phases, loses no write, bounds memory, and exits with the code of its verdict.
//!
//! The criteria that depend on timing (fast rejection, goodput and recovery) need a release build and a quiet machine. They are enforced by
//! `.ci/nightly`, not here.

use serde_json::Value;

use crate::kv::{command, run};

#[test]
fn an_overload_loses_no_write_and_the_exit_code_matches_the_verdict() {
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut kv = command(home.path());
    kv.args(["bench", "overload", "--nodes", "3", "--keys", "8000", "--factor", "4", "--json"]);
    kv.args(["--time", "3s", "--calm", "3s", "--timeout", "30s"]).env("TMPDIR", home.path());
    // On a busy machine, every reply might miss the default deadline of one second.
    kv.args(["--deadline", "20s", "--in-flight", "64,1024"]);
    let run = run(kv, b"");
    let report: Value = serde_json::from_slice(&run.stdout).expect("one JSON document");
    assert_eq!((&report["check"]["siblings"], &report["check"]["missing"]), (&0.into(), &0.into()));
    let criteria = report["criteria"].as_array().expect("a list");
    let holds = |name: &str| {
        let found = criteria.iter().find(|criterion| criterion["name"] == name);
        found.and_then(|criterion| criterion["holds"].as_bool()).expect("a verdict")
    };
    let all = ["overloaded", "memory", "goodput", "recovery"].map(holds);
    let passed = report["flaw"].is_null() && all == [true; 4];
    assert_eq!(run.code, Some(if passed { 0 } else { 13 }), "{} {criteria:#?}", report["flaw"]);
    let in_flight = |peak: &Value| peak["load"]["in_flight"].as_u64();
    let peaks = report["peaks"].as_array().expect("a list").iter();
    assert_eq!(peaks.map(in_flight).collect::<Vec<_>>(), [64, 1_024].map(Some));
    assert!(holds("memory"), "{criteria:#?}");
    let course = &report["course"];
    let (before, during) = (&course["before"]["load"]["rate"], &course["during"]["load"]["rate"]);
    assert!(during.as_u64() >= before.as_u64().map(|rate| rate * 9), "{before} and {during}");
    let seconds = course["during"]["seconds"].as_array().expect("a list");
    assert_eq!(seconds.len(), 3);
    let slowest_success = course["during"]["max_ms"].as_f64();
    assert!(slowest_success > Some(0.0), "nothing that was due was served: {}", course["during"]);
    let left: Vec<_> = std::fs::read_dir(home.path()).expect("listed").flatten().collect();
    assert!(left.is_empty(), "nothing is left: {left:?}");
}
