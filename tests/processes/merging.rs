//! CRDT and last-write-wins buckets through the command line.

use serde_json::json;

use crate::dev::{Dev, directory};
use crate::until::until;

/// Makes a bucket and waits until every node knows of it.
pub(crate) fn bucket(dev: &Dev, name: &str, rule: &str) {
    let made = dev.kv(&["bucket", "create", name, "--rule", rule, "--json"]).expect(0).json();
    assert_eq!(made["rule"], rule);
    await_bucket(dev, name);
}

/// Waits until every node knows a bucket. Uses `kv ring where`, which relies on the given endpoint; `kv bucket show` may ask any node.
pub(crate) fn await_bucket(dev: &Dev, name: &str) {
    for endpoint in dev.endpoints() {
        until("every node knows of the bucket", || {
            let shown = dev.kv(&["ring", "where", "k", "--bucket", name, "--endpoint", &endpoint]);
            (shown.code == Some(0)).then_some(())
        });
    }
}

#[test]
fn a_counter_keeps_every_increment_while_one_owner_after_the_other_is_away() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    bucket(&dev, "visits", "counter");
    dev.kv(&["counter", "get", "page", "--bucket", "visits"]).expect(1);
    let (mut sum, mut restarted) = (0, Vec::new());
    for (away, name) in dev.node_names().iter().enumerate() {
        dev.kill_node(away);
        for by in ["1", "10", "-3"] {
            sum += by.parse::<i64>().expect("a number");
            dev.kv(&["counter", "add", "page", by, "--bucket", "visits"]).expect(0);
        }
        restarted.push(Dev::reopen(home.path(), Some(name)));
        let read = ["counter", "get", "page", "--bucket", "visits", "-r", "3", "--json"];
        let shown = until("all three owners answer", || {
            let read = dev.kv(&read);
            (read.code == Some(0)).then(|| read.json())
        });
        assert_eq!(shown["value"], json!(sum), "after {name} was away: {shown}");
    }
}

#[test]
fn an_operation_repeated_by_hand_under_its_id_counts_once() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    bucket(&dev, "visits", "counter");
    let id = "000102030405060708090a0b0c0d0e0f";
    let first = ["counter", "add", "page", "5", "--bucket", "visits", "--operation", id];
    assert_eq!(dev.kv(&first).expect(0).text(), "5");
    assert_eq!(dev.kv(&["counter", "add", "page", "--bucket", "visits"]).expect(0).text(), "6");
    let again = [&first[..], &["--retry"]].concat();
    assert_eq!(dev.kv(&again).expect(0).text(), "6");
    dev.stop();
}

#[test]
fn sets_maps_and_registers_are_changed_and_shown() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    bucket(&dev, "tags", "set");
    dev.kv(&["set", "add", "photo", "sea", "sunset", "dog", "--bucket", "tags"]).expect(0);
    dev.kv(&["set", "remove", "photo", "sunset", "--bucket", "tags"]).expect(0);
    assert_eq!(dev.kv(&["set", "get", "photo", "--bucket", "tags"]).expect(0).text(), "dog\nsea");

    bucket(&dev, "users", "map");
    dev.kv(&["map", "set", "ada", "name", "Ada", "--bucket", "users"]).expect(0);
    dev.kv(&["map", "count", "ada", "logins", "2", "--bucket", "users"]).expect(0);
    dev.kv(&["map", "add", "ada", "roles", "admin", "--bucket", "users"]).expect(0);
    dev.kv(&["map", "clear", "ada", "roles", "--bucket", "users"]).expect(0);
    let wrong = dev.kv(&["map", "count", "ada", "name", "--bucket", "users"]).expect(2);
    assert!(wrong.stderr.contains("another kind"), "{}", wrong.stderr);
    let shown = dev.kv(&["map", "get", "ada", "--bucket", "users", "--json"]).expect(0).json();
    assert_eq!(shown["fields"].as_array().map(Vec::len), Some(2), "{shown}");
    assert_eq!(shown["fields"][0]["value"], json!(2), "{shown}");
    assert_eq!(shown["fields"][1]["values"][0]["text"], json!("Ada"), "{shown}");

    bucket(&dev, "mottos", "register");
    dev.kv(&["register", "set", "m", "first", "--bucket", "mottos"]).expect(0);
    dev.kv(&["register", "set", "m", "second", "--bucket", "mottos"]).expect(0);
    assert_eq!(dev.kv(&["register", "get", "m", "--bucket", "mottos"]).expect(0).text(), "second");
    // Merging in another key's state gives the register two concurrent values.
    dev.kv(&["register", "set", "n", "other", "--bucket", "mottos"]).expect(0);
    let export = dev.kv(&["export", "--bucket", "mottos"]).expect(0).text();
    let renamed = export.replace(r#""key":"n""#, r#""key":"m""#);
    dev.kv_with_input(&["import"], renamed.as_bytes()).expect(0);
    dev.kv(&["register", "get", "m", "--bucket", "mottos"]).expect(4);
    let shown = dev.kv(&["register", "get", "m", "--bucket", "mottos", "--json"]).expect(4).json();
    assert_eq!(shown["values"].as_array().map(Vec::len), Some(2), "{shown}");
    dev.stop();
}

#[test]
fn a_verb_for_another_merge_rule_is_wrong_usage_and_the_right_one_is_named() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    let rules = [
        ("siblings", "kv get", "kv put"),
        ("lossy-lww", "kv get", "kv put"),
        ("counter", "kv counter get", "kv counter add"),
        ("set", "kv set get", "kv set add"),
        ("map", "kv map get", "kv map set"),
        ("register", "kv register get", "kv register set"),
    ];
    let run = |verb: &str, key: &[&str], bucket: &str| {
        let words = verb.split(' ').skip(1).chain(key.iter().copied()).chain(["--bucket", bucket]);
        dev.kv(&words.collect::<Vec<&str>>())
    };
    for (rule, read, write) in rules {
        bucket(&dev, rule, rule);
        for (_, other, _) in rules.iter().skip(1).filter(|(_, other, _)| *other != read) {
            let refused = run(other, &["k"], rule).expect(2);
            let named = refused.stderr.contains("merge rule") && refused.stderr.contains(read);
            assert!(named, "{other} of {rule}: {}", refused.stderr);
        }
        let other = if write == "kv put" { "kv set add" } else { "kv put" };
        let refused = run(other, &["k", "v"], rule).expect(2);
        assert!(refused.stderr.contains(write), "{other} of {rule}: {}", refused.stderr);
        run(read, &["k"], rule).expect(1);
    }
    run("kv conflicts show", &["k"], "counter").expect(2);
    dev.kv(&["bucket", "create", "other", "--rule", "vector"]).expect(2);

    let least = i64::MIN.to_string();
    let added = dev.kv(&["counter", "add", "k", &least, "--bucket", "counter"]).expect(0);
    assert_eq!(added.text(), least);
    let shown = dev.kv(&["counter", "get", "k", "--bucket", "counter", "--json"]).expect(0).json();
    assert_eq!((&shown["value"], &shown["text"]), (&json!(i64::MIN), &json!(least)));
    dev.kv(&["counter", "add", "k", "-1", "--bucket", "counter"]).expect(2);
    dev.kv(&["map", "count", "k", "f", &least, "--bucket", "map"]).expect(0);
    dev.kv(&["map", "clear", "k", "f", "--bucket", "map"]).expect(0);
    dev.stop();
}

#[test]
fn where_the_last_write_wins_a_key_has_one_value() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    bucket(&dev, "seen", "lossy-lww");
    dev.kv(&["put", "k", "first", "--bucket", "seen"]).expect(0);
    dev.kv(&["put", "k", "second", "--sibling", "--bucket", "seen"]).expect(0);
    assert_eq!(dev.kv(&["get", "k", "--bucket", "seen"]).expect(0).text(), "second");
    dev.kv(&["delete", "k", "--bucket", "seen"]).expect(0);
    dev.kv(&["get", "k", "--bucket", "seen"]).expect(1);
    dev.stop();
}
