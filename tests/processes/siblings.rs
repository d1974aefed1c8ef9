//! Concurrent writes are kept as siblings until a write's context covers them all.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use crate::dev::{Dev, directory};
use crate::kv;
use crate::until::until;

/// Reads `key` and returns its context.
fn context(dev: &Dev, key: &str) -> String {
    let read = dev.kv(&["get", key, "--all", "--json"]).expect(0).json();
    read["context"].as_str().expect("a context").to_owned()
}

#[test]
fn two_puts_with_one_old_context_leave_two_siblings_and_one_with_both_leaves_one() {
    let home = directory();
    let dev = Dev::start(home.path(), 5);

    dev.kv(&["put", "cart", "empty"]).expect(0);
    let old = context(&dev, "cart");
    dev.kv(&["put", "cart", "milk", "--context", &old]).expect(0);
    dev.kv(&["put", "cart", "eggs", "--context", &old]).expect(0);

    let conflict = dev.kv(&["get", "cart"]).expect(4);
    assert!(conflict.stdout.is_empty(), "siblings do not mix with values");
    let both = dev.kv(&["get", "cart", "--all", "--json"]).expect(0).json();
    assert_eq!(both["siblings"].as_array().map(Vec::len), Some(2), "{both}");
    let mut values: Vec<String> =
        ["1", "2"].map(|i| dev.kv(&["get", "cart", "--sibling", i]).expect(0).text()).into();
    values.sort();
    assert_eq!(values, ["eggs", "milk"]);

    let new = context(&dev, "cart");
    dev.kv(&["put", "cart", "milk,eggs", "--context", &new]).expect(0);
    assert_eq!(dev.kv(&["get", "cart"]).expect(0).text(), "milk,eggs");
    dev.stop();
}

#[test]
fn a_sibling_is_made_on_purpose_and_resolved_by_one_verb() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["put", "list", "a"]).expect(0);
    dev.kv(&["put", "list", "b", "--sibling"]).expect(0);
    dev.kv(&["get", "list"]).expect(4);
    dev.kv(&["put", "list", "a,b", "--resolve"]).expect(0);
    assert_eq!(dev.kv(&["get", "list"]).expect(0).text(), "a,b");
    dev.stop();
}

#[test]
fn a_context_of_another_key_or_a_forged_one_applies_nothing() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["put", "a", "1"]).expect(0);
    dev.kv(&["put", "b", "1"]).expect(0);
    let of_a = context(&dev, "a");
    dev.kv(&["put", "b", "2", "--context", &of_a]).expect(4);

    // Change one digit in the middle, which invalidates the authentication tag.
    let middle = of_a.len() / 2;
    let other = if of_a.as_bytes()[middle] == b'0' { "1" } else { "0" };
    let forged = format!("{}{other}{}", &of_a[..middle], &of_a[middle + 1..]);
    dev.kv(&["put", "a", "2", "--context", &forged]).expect(4);
    for key in ["a", "b"] {
        assert_eq!(dev.kv(&["get", key]).expect(0).text(), "1", "nothing was applied to {key}");
    }
    dev.stop();
}

/// Runs `kv get --json`, which prints a document even if its exit code is not zero.
fn read(dev: &Dev, key: &str, code: i32) -> serde_json::Value {
    dev.kv(&["get", key, "--json"]).expect(code).json()
}

#[test]
fn a_context_says_what_was_read_also_that_nothing_was_there() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["put", "deleted", "old"]).expect(0);
    dev.kv(&["delete", "deleted"]).expect(0);
    dev.kv(&["put", "expired", "old", "--ttl", "1s"]).expect(0);
    until("it has expired", || (dev.kv(&["get", "expired"]).code == Some(1)).then_some(()));
    for key in ["new", "deleted", "expired"] {
        let nothing = read(&dev, key, 1);
        assert_eq!(nothing["siblings"], serde_json::json!([]), "{nothing}");
        let context = nothing["context"].as_str().expect("a context");
        for value in ["milk", "eggs"] {
            dev.kv(&["put", key, value, "--context", context]).expect(0);
        }
        let both = read(&dev, key, 4);
        assert_eq!(both["siblings"].as_array().map(Vec::len), Some(2), "{key}: {both}");
        let context = both["context"].as_str().expect("a context");
        dev.kv(&["put", key, "milk, eggs", "--context", context]).expect(0);
        assert_eq!(read(&dev, key, 0)["value"], "milk, eggs");
    }
    dev.kv(&["delete", "new", "--context", "none"]).expect(1);
    assert_eq!(read(&dev, "new", 0)["value"], "milk, eggs", "a context of nothing deletes nothing");
    dev.stop();
}

#[test]
fn the_example_of_the_help_replaces_what_was_read() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    let tools = home.path().join("tools");
    fs::create_dir(&tools).expect("a directory");
    std::os::unix::fs::symlink(kv::binary(), tools.join("kv")).expect("a link");
    // jq may not be installed, so substitute a script that extracts the context.
    let jq = tools.join("jq");
    fs::write(&jq, "#!/bin/sh\nsed 's/.*\"context\":\"\\([^\"]*\\)\".*/\\1/'\n").expect("written");
    fs::set_permissions(&jq, fs::Permissions::from_mode(0o755)).expect("a program");
    let path = format!("{}:{}", tools.display(), std::env::var("PATH").expect("a path"));
    let example = |verb: &str| {
        let help = dev.kv(&[verb, "--help"]).expect(0).text();
        let line = help.lines().find(|line| line.contains("| jq")).expect("an example").to_owned();
        let mut shell = Command::new("sh");
        shell.args(["-c", &line]).env("PATH", &path).stdout(Stdio::piped()).stderr(Stdio::piped());
        shell.env("HOME", home.path()).env("KVORUM_ENDPOINTS", dev.endpoints().join(","));
        kv::run(shell, b"")
    };
    example("put").expect(0);
    assert_eq!(dev.kv(&["get", "cart"]).expect(0).text(), "milk", "a new key");
    dev.kv(&["put", "cart", "eggs", "--sibling"]).expect(0);
    example("put").expect(0);
    assert_eq!(dev.kv(&["get", "cart"]).expect(0).text(), "milk", "in the place of siblings");
    example("delete").expect(0);
    dev.kv(&["get", "cart"]).expect(1);
    dev.stop();
}
