//! Values written by one process are read back by another, byte for byte.

use std::process::{Command, Stdio};

use crate::dev::{Dev, directory};
use crate::kv;
use crate::merging::await_bucket;
use crate::until::until;

/// Deterministic random bytes (SplitMix64). They are incompressible, and any handling as text would corrupt them.
pub(crate) fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed;
    let words = std::iter::repeat_with(|| {
        state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut word = state;
        word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        word ^ (word >> 31)
    });
    words.flat_map(u64::to_le_bytes).take(length).collect()
}

#[test]
fn values_come_back_byte_for_byte() {
    let home = directory();
    let dev = Dev::start(home.path(), 5);

    let large = random_bytes(1, 200_000);
    dev.kv_with_input(&["put", "large", "-"], &large).expect(0);
    let read = dev.kv(&["get", "large"]).expect(0);
    assert!(read.stdout == large, "200,000 bytes differ after {} came back", read.stdout.len());

    for (key, value) in [("empty", ""), ("line", "one\n"), ("umlaut", "ü"), ("-dash", "--json")] {
        dev.kv(&["put", "--", key, value]).expect(0);
        assert_eq!(dev.kv(&["get", "--", key]).expect(0).stdout, value.as_bytes(), "{key}");
    }

    let file = home.path().join("value.bin");
    std::fs::write(&file, &large[..1000]).expect("written");
    let file = file.to_str().expect("UTF-8");
    dev.kv(&["put", "file", "--file", file]).expect(0);
    assert_eq!(dev.kv(&["get", "file"]).expect(0).stdout, &large[..1000]);
    dev.stop();
}

#[test]
fn a_put_replaces_a_delete_removes_and_a_listing_is_in_order() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);

    dev.kv(&["put", "fruit/pear", "1"]).expect(0);
    dev.kv(&["put", "fruit/pear", "2"]).expect(0);
    assert_eq!(dev.kv(&["get", "fruit/pear"]).expect(0).text(), "2");

    for key in ["fruit/apple", "fruit/zucchini", "stone/basalt"] {
        dev.kv(&["put", key, "x"]).expect(0);
    }
    // A listing reads one replica, which may not have the write yet.
    let listing_of = |count: usize| {
        until(&format!("{count} keys are listed"), || {
            let listed = dev.kv(&["ls", "fruit/"]).expect(0).text();
            (listed.lines().count() == count).then_some(listed)
        })
    };
    let listed = listing_of(3);
    let keys: Vec<&str> =
        listed.lines().map(|line| line.split_whitespace().next().unwrap_or("")).collect();
    assert_eq!(keys, ["fruit/apple", "fruit/pear", "fruit/zucchini"], "{listed}");

    dev.kv(&["delete", "fruit/pear"]).expect(0);
    let absent = dev.kv(&["get", "fruit/pear"]).expect(1);
    assert!(absent.stdout.is_empty());
    dev.kv(&["delete", "fruit/never"]).expect(1);
    listing_of(2);
    dev.stop();
}

/// Includes keys with zero bytes, which are printed with `--base64-key`.
#[test]
fn a_shell_takes_back_every_key_that_is_listed_and_every_cursor() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    // In sort order. The keys include zero bytes, a leading dash, a newline, a space and invalid UTF-8.
    let keys = ["AAAAAQ==", "AAAAAg==", "LXg=", "YQ==", "YQBi", "YQpi", "YSBi", "/zE=", "/zI="];
    for key in keys {
        dev.kv(&["put", key, key, "--base64-key"]).expect(0);
    }
    let listed = dev.kv(&["ls", "--json"]).expect(0).json();
    let listed = listed["keys"].as_array().expect("a list");
    assert_eq!(listed.iter().map(|key| &key["key_base64"]).collect::<Vec<_>>(), keys);

    let shell = |line: &str| {
        let mut shell = Command::new("bash");
        shell.args(["-c", line]).env("KVORUM_ENDPOINTS", dev.endpoints().join(","));
        shell.env("HOME", home.path()).env("KV", kv::binary());
        shell.stdout(Stdio::piped()).stderr(Stdio::piped());
        kv::run(shell, b"").expect(0)
    };
    let (mut found, mut after) = (Vec::new(), String::new());
    for _ in 0..=keys.len() {
        let page = shell(&format!("\"$KV\" ls --limit 1 {after}"));
        found.extend(page.text().lines().map(str::to_owned));
        match page.stderr.split_once("there may be more: ") {
            Some((_, cursor)) => after = cursor.trim_end().to_owned(),
            None => break,
        }
    }
    assert_eq!(found.len(), keys.len(), "{found:?}");
    assert_eq!(found[2..5], ["-x", "a", r"$'a\x00b'"]);
    for (key, value) in found.iter().zip(keys).skip(5) {
        let word = if key.starts_with('$') { key.clone() } else { format!("'{key}'") };
        assert_eq!(shell(&format!("\"$KV\" get {word}")).text(), value);
    }
    dev.stop();
}

#[test]
fn buckets_are_apart_and_must_exist() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["bucket", "create", "shop"]).expect(0);
    await_bucket(&dev, "shop");
    dev.kv(&["put", "a", "in shop", "--bucket", "shop"]).expect(0);
    dev.kv(&["put", "a", "in default"]).expect(0);
    assert_eq!(dev.kv(&["get", "a", "--bucket", "shop"]).expect(0).text(), "in shop");
    assert_eq!(dev.kv(&["get", "a"]).expect(0).text(), "in default");
    let missing = dev.kv(&["get", "a", "--bucket", "nowhere"]).expect(1);
    assert!(missing.stderr.contains("no such bucket"), "{}", missing.stderr);
    let buckets = dev.kv(&["bucket", "ls"]).expect(0).text();
    assert!(buckets.contains("shop") && buckets.contains("default"), "{buckets}");
    dev.stop();
}

#[test]
fn a_tombstone_is_listed_and_its_gc_can_be_paused() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["put", "a", "1"]).expect(0);
    assert!(dev.kv(&["tombstones"]).expect(0).text().contains("no tombstones"));
    dev.kv(&["delete", "a"]).expect(0);
    // Nodes scan their partitions for tombstones every 15 seconds.
    let waiting = until("the tombstone is found", || {
        let told = dev.kv(&["tombstones", "--json"]).expect(0).json();
        (told["tombstones"] == 1).then_some(told)
    });
    assert_eq!(waiting["nodes"][0]["tombstones"]["paused"], false, "{waiting}");
    dev.kv(&["tasks", "pause", "tombstone-gc"]).expect(0);
    let paused = dev.kv(&["tombstones", "--json"]).expect(0).json();
    assert_eq!(paused["nodes"][0]["tombstones"]["paused"], true, "{paused}");
    dev.kv(&["tasks", "resume", "reclaims"]).expect(0);
    dev.stop();
}

#[test]
fn a_value_expires_by_its_own_ttl_or_that_of_its_bucket() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["bucket", "create", "brief", "--ttl", "1s"]).expect(0);
    await_bucket(&dev, "brief");
    assert!(dev.kv(&["bucket", "show", "brief"]).expect(0).text().contains("1s"));
    dev.kv(&["bucket", "create", "counts", "--rule", "counter", "--ttl", "1s"]).expect(2);
    dev.kv(&["put", "kept", "v", "--bucket", "brief", "--ttl", "never"]).expect(0);
    dev.kv(&["put", "gone", "v", "--bucket", "brief"]).expect(0);
    dev.kv(&["put", "gone", "v", "--ttl", "1s"]).expect(0);
    for bucket in ["brief", "default"] {
        until("it has expired", || {
            (dev.kv(&["get", "gone", "--bucket", bucket]).code == Some(1)).then_some(())
        });
    }
    let listed = dev.kv(&["ls", "--bucket", "brief"]).expect(0).text();
    assert!(listed.starts_with("kept") && listed.lines().count() == 1, "{listed}");
    dev.stop();
}
