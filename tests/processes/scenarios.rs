//! Scenarios at the command line: simulated, on real processes, and as the rehearsal of a change.

use std::net::UdpSocket;
use std::path::Path;

use serde_json::Value;

use crate::dev::{Dev, directory};
use crate::kv::{self, Run};

/// Runs `kv` in `home`, with `text` as the file `mine.toml`. Temporary files go there too.
pub(crate) fn with_scenario(home: &Path, text: &str, words: &str) -> Run {
    std::fs::write(home.join("mine.toml"), text).expect("written");
    let mut command = kv::command(home);
    command.args(words.split(' ')).current_dir(home).env("TMPDIR", home);
    kv::run(command, b"")
}

fn files(home: &Path) -> usize {
    std::fs::read_dir(home).expect("readable").count()
}

const KILL: &str = r#"
nodes = 4
time = "3s"
workload = { keys = 20, rate = 40 }
step = [{ at = "1s", do = "kill any", for = "1500ms" }]
"#;

#[test]
fn an_unmet_expectation_has_its_exit_code_its_page_and_a_command_that_repeats_it() {
    let home = directory();
    let text = format!("\u{feff}{KILL}expect = {{ copies = 3 }}\n").replace('\n', "\r\n");
    let run = |words: &str| with_scenario(home.path(), &text, words).expect(25);
    let report = run("sim run mine.toml --seed 4 --seeds 3 --json --html page.html").json();
    let answer = &report["answers"][0];
    assert_eq!(
        (&report["result"], &answer["figures"]["copies"]),
        (&"expectation_unmet".into(), &2.into())
    );
    assert_eq!(answer["variations"].as_array().expect("a list").len(), 3);
    let replay = answer["replay"].as_str().expect("a command").strip_prefix("kv ").expect("of kv");
    assert_eq!(run(&format!("{replay} --json")).json()["answers"][0]["figures"], answer["figures"]);
    let said = run(replay).text();
    assert!(
        said.contains("Redundancy fell from 3 to 2 copies") && said.ends_with(replay),
        "{said}"
    );
    let page = std::fs::read_to_string(home.path().join("page.html")).expect("the page");
    assert!(page.contains("`copies` is 2") && !page.contains("src=") && !page.contains("href="));
}

#[test]
fn invalid_input_is_refused_before_anything_runs() {
    let home = directory();
    for (text, words, told) in [
        ("nodes = 0", "chaos run mine.toml", "mine.toml: nodes: must be from 1 to 64"),
        ("nodes = 17", "chaos run mine.toml", "more than 16 nodes"),
        ("", "chaos run mine.toml --from mine.toml", "no step of mine upgrades"),
        ("", "chaos run mine.toml --endpoint 127.0.0.1:1", "unexpected argument"),
        ("", "sim run zone-lots", "Built-in scenarios: rolling-restart"),
        ("", "sim run mine.toml --html nowhere/page.html", "cannot write"),
        ("fast", "sim consistency --latency mine.toml", "line 1"),
        ("1", "sim consistency --latency mine.toml -r 4", "at most --n"),
    ] {
        let run = with_scenario(home.path(), text, words).expect(2);
        assert!(run.stderr.contains(told) && run.stdout.is_empty(), "{words}: {}", run.stderr);
    }
    assert_eq!(files(home.path()), 1);
}

#[test]
fn a_passing_run_is_not_shrunk_and_saved_plans_are_replayed() {
    let home = directory();
    with_scenario(home.path(), KILL, "sim shrink mine.toml --out small.json").expect(1);
    assert_eq!(files(home.path()), 1);
    let plan = with_scenario(home.path(), "", "sim run --seed 11 --json").expect(0).json();
    std::fs::write(home.path().join("plan.json"), plan["plan"].to_string()).expect("written");
    let said = with_scenario(home.path(), "", "sim replay .").expect(0).text();
    assert_eq!(said, "ok: 1 plan violated no property");
}

fn real(home: &Path, text: &str, code: i32) -> Value {
    let report = with_scenario(home, text, "chaos run mine.toml --json").expect(code).json();
    assert_eq!(files(home), 1, "the cluster is removed");
    report["answers"][0].clone()
}

#[test]
fn real_processes_come_through_every_kind_of_step() {
    let text = r#"
        nodes = 4
        zones = 2
        partitions = 16
        time = "7s"
        workload = { keys = 30, rate = 30, ttl = "1h", timeout = "30s" }
        step = [
            { at = "0s", do = "clock n4 +2h" },
            { at = "0s", do = "drop n1 5%" },
            { at = "0s", do = "slow-disk n2 20ms", for = "2s" },
            { at = "500ms", do = "wipe n1", for = "500ms" },
            { at = "2s", do = "pause n2", for = "500ms" },
            { at = "3s", do = "cut n3", for = "500ms" },
            { at = "4s", do = "upgrade n3" },
            { at = "5s", do = "replace n4 n5" },
        ]"#;
    let answer = real(directory().path(), text, 0);
    let figures = &answer["figures"];
    assert_eq!((&figures["requests"], &figures["lost"]), (&210.into(), &0.into()), "{figures}");
    assert!(
        figures["work"]["copied"].as_u64() > Some(0) && figures["complete_us"].is_u64(),
        "{figures}"
    );
    assert_eq!(answer["simulated"].as_array().expect("a comparison").len(), 3);
}

#[test]
fn a_full_or_slow_disk_affects_real_requests() {
    let text = r#"
        nodes = 1
        time = "3s"
        machines = { disk = "30ms" }
        workload = { keys = 4, rate = 10, read_percent = 0, value_bytes = 200_000, timeout = "30s" }
        step = [{ at = "0s", do = "fill-disk n1" }]"#;
    let figures = &real(directory().path(), text, 0)["figures"];
    assert!(figures["refused"].as_u64() > Some(0), "{figures}");
    assert!(figures["p50_us"].as_u64() > Some(30_000), "a sleep is never shorter: {figures}");
}

#[test]
fn elements_on_a_wiped_only_replica_count_as_lost_and_no_other_cluster_is_contacted() {
    let text = r#"
        nodes = 3
        n = 1
        partitions = 16
        time = "2s"
        workload = { kind = "set", keys = 40, rate = 5, read_percent = 100 }
        step = [{ at = "500ms", do = "wipe n1" }, { at = "1s", do = "weight n2 150" }]"#;
    let (home, other) = (directory(), UdpSocket::bind("127.0.0.1:0").expect("a port"));
    std::fs::write(home.path().join("mine.toml"), text).expect("written");
    let mut command = kv::command(home.path());
    command.args(["chaos", "run", "mine.toml", "--json"]).current_dir(home.path());
    let endpoint = format!("quic://{:032x}@{}", 1, other.local_addr().expect("an address"));
    command.env("KVORUM_ENDPOINTS", endpoint).env("KVORUM_TOKEN", "none");
    let answer = &kv::run(command, b"").expect(25).json()["answers"][0];
    assert!(
        answer["figures"]["lost"].as_u64() > Some(0) && answer["violation"].is_null(),
        "{answer}"
    );
    other.set_nonblocking(true).expect("a socket");
    assert!(other.recv(&mut [0; 1]).is_err(), "the user's cluster was contacted");
}

#[test]
fn a_rehearsal_models_a_cluster_without_changing_it() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let saved = home.path().join("saved.toml").display().to_string();
    let rehearse = |change| {
        dev.kv(&[
            "sim", "rehearse", "--change", change, "--fault", "pause n1", "--save", &saved,
            "--json",
        ])
    };
    assert!(rehearse("replace n9 n6").expect(2).stderr.contains("there are n1, n2, n3"));
    dev.kv(&["put", "k", "v", "--timeout", "30s"]).expect(0);
    let report = rehearse("replace n3 n6").expect(0).json();
    let figure = |run: usize, name: &str| report["answers"][run]["figures"][name].as_u64();
    assert_eq!(figure(0, "copies"), Some(3), "{}", report["findings"]);
    assert!(figure(1, "changing_us") > Some(5_000_000), "it waits for the pause");
    assert_eq!(report["answers"][0]["scenario"]["nodes"][3]["name"], "n6");
    let again = dev.kv(&["sim", "run", &saved, "--json"]).expect(0).json();
    assert_eq!(again["answers"][0]["figures"], report["answers"][1]["figures"]);
    assert!(!dev.kv(&["cluster", "status"]).expect(0).text().contains("n6"));
    dev.stop();
}
