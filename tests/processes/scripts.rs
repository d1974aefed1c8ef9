//! Behaviour that scripts rely on: exit codes, a single JSON document, and no stray output.

use serde_json::json;

use crate::dev::{Dev, directory};
use crate::kv;
use crate::merging::await_bucket;

#[test]
fn without_a_cluster_the_exit_code_is_3_and_it_says_what_to_do() {
    let home = directory();
    for verb in [&["get", "a"][..], &["put", "a", "1"], &["status"], &["ls"]] {
        let mut command = kv::command(home.path());
        command.args(verb).args(["--endpoint", "127.0.0.1:9", "--timeout", "1s"]);
        let run = kv::run(command, b"").expect(3);
        assert!(run.stdout.is_empty());
        assert!(run.stderr.contains("127.0.0.1:9"), "{}", run.stderr);
    }
}

#[test]
fn wrong_usage_is_exit_code_2_and_sends_nothing() {
    let home = directory();
    for verb in
        [&["frobnicate"][..], &["get"], &["put", "a", "1", "-w", "0"], &["get", "a", "--all"]]
    {
        let mut command = kv::command(home.path());
        command.args(verb);
        let run = kv::run(command, b"").expect(2);
        assert!(run.stdout.is_empty() && !run.stderr.is_empty(), "{run:?}");
    }
}

#[test]
fn with_json_every_verb_prints_one_document() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    for verb in [
        &["put", "a", "1"][..],
        &["get", "a"],
        &["ls"],
        &["status"],
        &["ring", "show"],
        &["ring", "where", "a"],
        &["bucket", "create", "b"],
        &["bucket", "set", "b", "-r", "1"],
        &["bucket", "show", "b"],
        &["bucket", "ls"],
        &["diag"],
        &["stats"],
        &["top"],
        &["version"],
        &["delete", "a"],
    ] {
        let arguments: Vec<&str> = verb.iter().chain(&["--json"]).copied().collect();
        let document = dev.kv(&arguments).expect(0).json();
        assert!(document.is_object() || document.is_array(), "{arguments:?}: {document}");
        if verb.starts_with(&["bucket", "create"]) {
            await_bucket(&dev, "b");
        }
    }
    let absent = dev.kv(&["get", "a", "--json"]).expect(1);
    assert!(absent.stderr.contains("not_found"), "{}", absent.stderr);
    dev.stop();
}

#[test]
fn the_operation_id_of_a_put_makes_its_retry_harmless() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let id = "000102030405060708090a0b0c0d0e0f";
    dev.kv(&["put", "a", "1", "--operation", id]).expect(0);
    dev.kv(&["put", "a", "1", "--operation", id, "--retry"]).expect(0);
    let read = dev.kv(&["get", "a", "--all", "--json"]).expect(0).json();
    assert_eq!(read["siblings"].as_array().map(Vec::len), Some(1), "{read}");
    dev.stop();
}

#[test]
fn several_keys_are_printed_in_order_even_if_one_is_missing() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["put", "host", "db1"]).expect(0);
    dev.kv(&["put", "port", "5432\n"]).expect(0);
    let read = dev.kv(&["get", "host", "user", "port"]).expect(1);
    assert_eq!(read.stdout, b"db1\n\n5432\n", "a line for each");
    assert!(read.stderr.contains("user was not found"), "{}", read.stderr);
    assert_eq!(dev.kv(&["get", "port", "host"]).expect(0).stdout, b"5432\ndb1\n");
    let told = dev.kv(&["get", "host", "user", "port", "--json"]).expect(1).json();
    let member = |name: &str| [0, 1, 2].map(|place| told[place][name].clone());
    assert_eq!(member("key"), ["host", "user", "port"]);
    assert_eq!(member("value"), [json!("db1"), json!(null), json!("5432\n")]);
    assert_eq!(member("context")[1], "none");

    let id = "000102030405060708090a0b0c0d0e0f";
    let delete = ["delete", "host", "user", "port", "--operation", id, "--json"];
    let deleted = dev.kv(&delete).expect(1).json();
    assert_eq!(deleted[1]["error"]["kind"], "not_found", "{deleted}");
    assert_eq!(deleted[2]["replaced"].as_array().map(Vec::len), Some(1), "{deleted}");
    dev.kv(&["get", "host", "port"]).expect(1);
    dev.kv(&["put", "host", "db2"]).expect(0);
    dev.kv(&["delete", "port", "host", "--operation", id, "--retry"]).expect(0);
    assert_eq!(dev.kv(&["get", "host"]).expect(0).stdout, b"db2", "each delete took effect once");
    dev.stop();
}

#[test]
fn completions_and_help_need_no_cluster() {
    let home = directory();
    for shell in ["bash", "zsh", "fish"] {
        let mut command = kv::command(home.path());
        command.args(["completions", shell]);
        assert!(kv::run(command, b"").expect(0).text().contains("put"));
    }
    let mut command = kv::command(home.path());
    command.arg("--help");
    assert!(kv::run(command, b"").expect(0).text().contains("Exit codes"));
}

#[test]
fn every_command_has_a_manual_page() {
    let home = directory();
    let pages = home.path().join("man1");
    let mut command = kv::command(home.path());
    command.arg("man").arg(&pages);
    kv::run(command, b"").expect(0);
    for (page, text) in
        [("kv.1", "Exit codes"), ("kv-put.1", "Store a value"), ("kv-backup-prune.1", "keep")]
    {
        assert!(std::fs::read_to_string(pages.join(page)).expect(page).contains(text), "{page}");
    }
    let mut command = kv::command(home.path());
    command.arg("man").arg(pages.join("kv.1"));
    assert!(kv::run(command, b"").expect(2).stderr.contains("kv.1"));
}
