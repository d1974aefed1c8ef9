//! Buckets and tokens, which a majority of the members decides: concurrent changes, stale and wiped nodes, deletion and upgrades.

mod disks;
mod upgrade;

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::kv::{self, Run};
use crate::site::{NODES, Site};
use crate::until::until;

const NOT_FOUND: i32 = 1;
const UNAVAILABLE: i32 = 3;
const CONFLICT: i32 = 4;
const REFUSED: i32 = 5;
const UNKNOWN: i32 = 6;
const DEGRADED: i32 = 10;
const BELOW_QUORUM: i32 = 11;

/// Runs `kv` with these space-separated arguments, and enough time for a busy machine.
pub(crate) fn run(site: &Site, words: &str) -> Run {
    site.kv(&Vec::from_iter(words.split(' ').chain(["--timeout", "60s"])))
}

/// Runs a command that is expected to find no majority.
#[track_caller]
fn is_unavailable(site: &Site, words: &str) {
    site.kv(&Vec::from_iter(words.split(' ').chain(["--timeout", "1s"]))).expect(UNAVAILABLE);
}

/// Runs `kv` with the rights of a token.
fn run_with(site: &Site, token: &str, words: &str) -> Run {
    let mut command = site.command(&Vec::from_iter(words.split(' ')));
    command.env("KVORUM_TOKEN", token);
    kv::run(command, b"")
}

/// Waits until a node says why it neither accepts nor refuses a token. On a busy machine, the client may time out first.
#[track_caller]
fn cannot_check(site: &Site, token: &str) {
    until("a node says that it cannot check the token", || {
        let told = run_with(site, token, "get greeting").expect(UNAVAILABLE).stderr;
        (told.contains("cannot check the access token") && told.contains("no majority"))
            .then_some(())
    });
}

fn settings(site: &Site, bucket: &str) -> Value {
    run(site, &format!("bucket show {bucket} --json")).expect(0).json()
}

#[test]
fn simultaneous_changes_of_a_bucket_both_hold() {
    let site = Site::start(3);
    for number in 0..4 {
        let bucket = format!("b{number}");
        run(&site, &format!("bucket create {bucket} --rule consensus")).expect(0);
        std::thread::scope(|scope| {
            for (change, node) in [("--ttl 1d", "n1"), ("--versioning enabled", "n2")] {
                let words =
                    format!("bucket set {bucket} {change} --endpoint {}", site.endpoint(node));
                let site = &site;
                scope.spawn(move || run(site, &words).expect(0));
            }
        });
        let held = settings(&site, &bucket);
        assert!(held["ttl_ms"] == 86_400_000 && held["versioning"] == "enabled", "{held}");
    }
}

#[test]
fn a_deleted_name_is_free_at_once_for_another_rule_and_n_and_revisions_keep_increasing() {
    let site = Site::start(3);
    let put = |words: &str| run(&site, words).expect(0).text().parse::<u64>().expect("a revision");
    run(&site, "bucket create jobs --rule consensus").expect(0);
    let before = put("put lock ann --bucket jobs");
    run(&site, "bucket delete jobs").expect(CONFLICT);
    assert_eq!(run(&site, "get lock --bucket jobs").expect(0).text(), "ann");
    run(&site, "bucket delete jobs --force").expect(0);
    run(&site, "bucket show jobs").expect(NOT_FOUND);

    run(&site, "bucket create jobs --rule counter --n 2").expect(0);
    run(&site, "counter add lock 5 --bucket jobs").expect(0);
    assert_eq!(run(&site, "counter get lock --bucket jobs").expect(0).text(), "5");
    run(&site, "bucket delete jobs --force").expect(0);

    run(&site, "bucket create jobs --rule consensus").expect(0);
    assert!(put("put lock bob --bucket jobs --if-absent") > before);
}

#[test]
fn a_forced_deletion_that_is_overtaken_leaves_the_next_bucket_alone() {
    let mut site = Site::start(1);
    let lines = String::from_iter((0..2_000).map(|key| format!("k{key},v\n")));
    fs::write(site.home().join("keys.csv"), format!("key,value\n{lines}")).expect("written");
    let fill = |site: &Site| {
        run(site, "bucket create jobs").expect(0);
        run(site, "import keys.csv --bucket jobs").expect(0);
    };
    let count =
        |site: &Site| run(site, "ls --bucket jobs --limit 5000").expect(0).text().lines().count();
    fill(&site);
    site.spawn("slow", &["bucket", "delete", "jobs", "--force", "--timeout", "60s"]);
    until("the deletion has begun", || {
        (run(&site, "get k0 --bucket jobs").code != Some(0)).then_some(())
    });
    kv::signal(site.pid("slow"), "STOP");
    run(&site, "bucket delete jobs --force");
    fill(&site);
    kv::signal(site.pid("slow"), "CONT");
    site.ended("slow");
    assert_eq!(count(&site), 2_000);
}

#[test]
fn a_node_that_has_missed_changes_neither_undoes_nor_denies_them() {
    let mut site = Site::start(3);
    run(&site, "bucket create docs --rule consensus").expect(0);
    run(&site, "bucket create site --rule consensus --ttl 1d").expect(0);
    let leaked = run(&site, "auth create leaked --bucket default:read").expect(0).text();
    let on_n1 = format!("auth ls --endpoint {}", site.endpoint("n1"));
    assert!(run(&site, &on_n1).expect(0).text().contains("leaked"));
    site.stop("n1");
    run(&site, "bucket set docs --versioning enabled").expect(0);
    run(&site, "bucket delete site").expect(0);
    run(&site, "bucket create site --rule consensus").expect(0);
    run(&site, "bucket create orders").expect(0);
    run(&site, "put order/1 paid --bucket orders").expect(0);
    let new = run(&site, "auth create new --bucket orders:read").expect(0).text();
    site.stop("n2");
    site.stop("n3");
    site.start_node("n1");

    // Alone, it serves the buckets that it knows, shows its copy, and revokes tokens.
    site.patiently(&["put", "greeting", "hello", "-w", "1"]);
    let listed = run(&site, "bucket ls").expect(0);
    assert!(
        listed.stderr.contains("may be stale") && !listed.text().contains("orders"),
        "{listed:?}"
    );
    let revoked = run(&site, "auth revoke leaked --json").expect(UNKNOWN).json();
    let id = revoked["tokens"][0]["id"].as_str().expect("an id");
    let warning = run(&site, &format!("auth revoke {id}")).expect(0).stderr;
    let missed = warning.lines().find(|line| line.contains("did not confirm")).expect(&warning);
    assert!(missed.contains("n2") && missed.contains("n3") && !missed.contains("n1"), "{missed}");
    run_with(&site, &leaked, "get greeting -r 1").expect(REFUSED);
    cannot_check(&site, &new);
    for words in [
        "bucket set docs --ttl 3650d",
        "bucket set site --versioning enabled",
        "bucket create orders --rule counter",
        "bucket delete docs",
        "get order/1 --bucket orders -r 1",
        "backup create backups",
    ] {
        is_unavailable(&site, words);
    }

    site.start_node("n2");
    site.start_node("n3");
    site.is_healthy();
    let first = run(&site, "put report precious --bucket docs").expect(0).text();
    run(&site, "put report oops --bucket docs").expect(0);
    let kept = run(&site, &format!("get report --bucket docs --revision {first}"));
    assert_eq!(kept.expect(0).text(), "precious");
    let recreated = settings(&site, "site");
    assert!(recreated["ttl_ms"].is_null() && recreated["versioning"] == "off", "{recreated}");
    run_with(&site, &new, "get order/1 --bucket orders --timeout 60s").expect(0);
    let on_n3 = format!("get greeting --endpoint {}", site.endpoint("n3"));
    until("n3 has the revocation", || {
        (run_with(&site, &leaked, &on_n3).code == Some(REFUSED)).then_some(())
    });
}

#[test]
fn a_node_whose_peers_are_silent_says_that_it_cannot_check_a_token() {
    let site = Site::start(3);
    let unknown = format!("kvorum_{}_{}", "1".repeat(16), "2".repeat(64));
    until("a majority calls the token wrong", || {
        (run_with(&site, &unknown, "get greeting").code == Some(REFUSED)).then_some(())
    });
    for name in ["n2", "n3"] {
        kv::signal(site.pid(name), "STOP");
    }
    cannot_check(&site, &unknown);
}

#[test]
fn a_key_has_none_of_the_history_that_it_had_in_a_deleted_bucket() {
    let site = Site::start(1);
    let events = || {
        let told = run(&site, "key why cart --bucket shop --json").json();
        told["testimonies"][0]["events"].as_array().expect("a list").len()
    };
    run(&site, "bucket create shop").expect(0);
    run(&site, "put cart milk --bucket shop").expect(0);
    assert_eq!(events(), 1);
    run(&site, "bucket delete shop --force").expect(0);
    run(&site, "bucket create shop").expect(0);
    assert_eq!(events(), 0);
    run(&site, "put cart eggs --bucket shop").expect(0);
    assert_eq!(events(), 1);
}

/// Copies a directory with its permissions. Both paths are relative to `cluster`.
fn copy(site: &Site, from: &str, to: &str) {
    let paths = [from, to].map(|name| site.directory(name));
    assert!(Command::new("cp").arg("-rp").args(paths).status().expect("cp runs").success());
}

/// Restarts n1 and n2 in the directories that `kv cluster init` has made.
fn replace_two_disks(site: &mut Site) {
    for name in ["n1", "n2"] {
        site.stop(name);
    }
    for name in ["n1", "n2"] {
        fs::remove_dir_all(site.directory(name)).expect("removed");
        copy(site, &format!("{name}.new"), name);
        site.start_node(name);
    }
}

#[test]
fn nodes_with_new_disks_deny_nothing_and_a_second_catalog_destroys_nothing() {
    let mut site = Site::make(3);
    copy(&site, "n1", "n1.new");
    copy(&site, "n2", "n2.new");
    NODES.iter().for_each(|name| site.start_node(name));
    site.is_healthy();
    run(&site, "bucket create flags").expect(0);
    let reader = run(&site, "auth create reader --bucket flags:read").expect(0).text();
    let on_n3 = format!("auth ls --endpoint {}", site.endpoint("n3"));
    assert!(run(&site, &on_n3).expect(0).text().contains("reader"));
    run(&site, "put dark on --bucket flags -w 3").expect(0);
    run(&site, "put precious v --strict -w 3").expect(0);
    site.stop("n3");
    replace_two_disks(&mut site);

    // A mirror or a watch would end for good after "no such bucket" or "wrong token".
    site.patiently(&["put", "greeting", "hello"]);
    is_unavailable(&site, "get dark --bucket flags");
    run_with(&site, &reader, "get dark --bucket flags --timeout 1s").expect(UNAVAILABLE);

    // Two owners are a strict quorum, but these two may both have lost the key.
    let missed = run(&site, "get precious --strict").expect(1);
    assert!(missed.stderr.contains("did not answer"), "{missed:?}");
    is_unavailable(&site, "delete precious --strict");

    let refused = run(&site, "cluster upgrade finish").expect(UNAVAILABLE);
    assert!(refused.stderr.contains("Every member is needed"), "{refused:?}");
    assert!(site.kv(&["status"]).text().contains("create no bucket or token"));

    // They cannot tell this from a new cluster, so a new bucket starts a second catalog.
    site.patiently(&["bucket", "create", "other"]);
    site.start_node("n3");
    until("every node reports the conflict", || {
        let status = site.kv(&["status", "--json"]).json();
        let mut nodes = status["nodes"].as_array()?.iter();
        nodes.all(|node| node.to_string().contains("other_catalog")).then_some(())
    });

    // n3 must get no fragments: it would remove them, because it does not know their bucket.
    let film = vec![7; 2 << 20];
    fs::write(site.home().join("film"), &film).expect("written");
    let n1 = site.endpoint("n1");
    site.patiently(&["put", "film", "--file", "film", "--bucket", "other", "--endpoint", &n1]);
    let fragments =
        |name| fs::read_dir(site.directory(name).join("log/fragments")).map_or(0, Iterator::count);
    assert_eq!(NODES.map(|name| fragments(name) > 0), [true, true, false]);

    replace_two_disks(&mut site);
    site.is_healthy();
    let read = run_with(&site, &reader, "get dark --bucket flags --timeout 60s");
    assert_eq!(read.expect(0).text(), "on");
}

#[test]
fn the_only_initial_member_starts_no_second_catalog_after_losing_its_disk() {
    let mut site = Site::make(1);
    copy(&site, "n1", "n1.new");
    site.start_node("n1");
    site.patiently(&["bucket", "create", "flags"]);
    site.add("n2");
    site.stop("n2");
    site.stop("n1");
    fs::remove_dir_all(site.directory("n1")).expect("removed");
    copy(&site, "n1.new", "n1");
    site.start_node("n1");
    site.patiently(&["bucket", "ls"]);
    run(&site, "cluster upgrade finish").expect(0);

    site.start_node("n2");
    let on_n1 = ["bucket", "show", "flags", "--endpoint", &site.endpoint("n1")];
    until("n1 has the catalog again", || (site.kv(&on_n1).code == Some(0)).then_some(()));
}

#[test]
fn the_first_node_of_a_grown_cluster_is_not_taken_for_an_empty_cluster() {
    let mut site = Site::make(1);
    copy(&site, "n1", "n1.new");
    site.start_node("n1");
    site.patiently(&["bucket", "create", "flags"]);
    site.add("n2");
    site.patiently(&["cluster", "commit", "--join", "n2", "--yes", "--wait"]);
    site.patiently(&["put", "order", "paid"]);
    site.stop("n2");
    site.stop("n1");
    fs::remove_dir_all(site.directory("n1")).expect("removed");
    copy(&site, "n1.new", "n1");
    site.start_node("n1");
    let refusal = until("kv names the loss", || {
        Some(run(&site, "get order").expect(3).stderr).filter(|it| it.contains("lost its data"))
    });

    // An operator who gives n2 up too early starts a second catalog.
    let cache = refusal.split_whitespace().find(|word| word.ends_with(".members"));
    fs::remove_file(cache.expect("the advice names the cache")).expect("removed");
    site.patiently(&["bucket", "create", "second"]);
    site.start_node("n2");
    until("n1 no longer denies the key", || {
        (run(&site, "get order").code == Some(3)).then_some(())
    });
}

#[test]
fn the_only_node_finds_its_buckets_beside_its_log_in_a_new_directory() {
    let mut site = Site::make(1);
    copy(&site, "n1", "n1.new");
    site.start_node("n1");
    site.patiently(&["bucket", "create", "orders"]);
    run(&site, "put first paid --bucket orders").expect(0);
    site.stop("n1");
    copy(&site, "n1/log", "n1.new/log");
    fs::remove_dir_all(site.directory("n1")).expect("removed");
    copy(&site, "n1.new", "n1");
    site.start_node("n1");
    assert_eq!(site.patiently(&["get", "first", "--bucket", "orders"]).text(), "paid");
}

#[test]
fn a_bucket_whose_only_key_is_in_hints_is_not_empty() {
    let mut site = Site::start(3);
    run(&site, "bucket create carts --n 1").expect(0);
    run(&site, "hints pause").expect(0);
    let place = run(&site, "ring where ann --bucket carts").expect(0).text();
    let mut rows = place.lines().map(|line| Vec::from_iter(line.split_whitespace()));
    let owner = rows.find(|row| row.get(1) == Some(&"owner")).expect("an owner")[2];
    site.stop(owner);
    site.patiently(&["put", "ann", "milk", "--bucket", "carts"]);
    site.start_node(owner);
    site.patiently(&["ls", "--bucket", "carts", "--quorum"]);
    until("the deletion names the node with the hint", || {
        let refused = run(&site, "bucket delete carts");
        assert_ne!(refused.code, Some(0));
        refused.stderr.contains("kv hints drain").then_some(())
    });
    run(&site, "hints resume").expect(0);
    until("the hints are delivered", || {
        (run(&site, "get ann --bucket carts").text() == "milk").then_some(())
    });
}

#[test]
fn the_replication_factor_of_a_deleted_bucket_no_longer_affects_the_status() {
    let mut site = Site::start(3);
    run(&site, "bucket create scratch --n 1").expect(0);
    site.is_healthy();
    site.stop("n3");
    until("the only owner of some partitions is down", || {
        (site.kv(&["status"]).code == Some(BELOW_QUORUM)).then_some(())
    });
    site.start_node("n3");
    site.is_healthy();
    run(&site, "bucket delete scratch").expect(0);
    site.stop("n3");
    until("the cluster is only degraded", || {
        (site.kv(&["status"]).code == Some(DEGRADED)).then_some(())
    });
}

#[test]
fn a_bucket_that_needs_more_nodes_than_the_cluster_has_degrades_the_status() {
    let site = Site::start(1);
    site.patiently(&["bucket", "create", "strict", "-w", "2"]);
    let unmet =
        serde_json::json!([{ "bucket": "strict", "requests": "writes", "needed": 2, "nodes": 1 }]);
    assert_eq!(site.kv(&["status", "--json"]).expect(10).json()["unmet_quorums"], unmet);
    let status = site.kv(&["status"]).expect(10).text();
    assert!(status.contains("kv bucket set strict -w 1"), "{status}");
    assert!(status.ends_with("too few nodes for bucket: strict"), "{status}");
    site.kv(&["bucket", "set", "strict", "-w", "1"]).expect(0);
    site.is_healthy();
}
