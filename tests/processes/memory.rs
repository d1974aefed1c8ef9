//! A node whose index has reached its memory limit refuses new keys, reports that, and serves all other requests.

use std::fs;

use crate::dev::{Dev, directory};
use crate::until::until;

const REFUSED: i32 = 5;
const IN_PART: i32 = 6;
const DEGRADED: i32 = 10;

/// A 2 KiB key. Adjacent keys differ in their first bytes, so prefix compression saves almost no index memory.
fn key(number: usize) -> String {
    format!("{number:04}{}", "k".repeat(2_044))
}

#[test]
fn a_node_without_memory_for_its_index_refuses_new_keys_and_serves_those_that_it_has() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    let (name, table) = (dev.node_names().remove(0), home.path().join("table.csv"));
    for number in [1, 2] {
        dev.kv(&["put", &key(number), "old"]).expect(0);
    }
    dev.stop();
    let settings = home.path().join("cluster").join(&name).join("kvorum.toml");
    let text = fs::read_to_string(&settings).expect("readable");
    assert!(text.contains("# index_mib = 0"), "{text}");
    fs::write(&settings, text.replace("# index_mib = 0", "index_mib = 1")).expect("written");

    let dev = Dev::reopen(home.path(), None);
    let rows: Vec<String> = (3..1_000).map(|number| format!("{};old\n", key(number))).collect();
    fs::write(&table, format!("key;value\n{}", rows.concat())).expect("written");
    dev.kv(&["import", table.to_str().expect("UTF-8")]).expect(IN_PART);
    let figures = until("the memory is full", || {
        let node = dev.kv(&["status", "--json"]).json()["nodes"][0].clone();
        let is_full = node["troubles"].as_array()?.iter().any(|one| one["kind"] == "memory_full");
        is_full.then(|| node["figures"].clone())
    });
    assert_eq!(figures["index_limit_bytes"], 1 << 20);
    assert!(figures["index_bytes"].as_u64() >= Some(1 << 20), "{figures}");
    assert!(figures["keys"].as_u64() <= Some(512), "no more than fit: {figures}");
    let status = dev.kv(&["status"]).expect(DEGRADED).text();
    for said in ["MEMORY FULL", &format!("index memory: {name} "), " of 1.0 MiB"] {
        assert!(status.contains(said), "{status}");
    }

    let refused = dev.kv(&["put", "new", "value"]).expect(REFUSED);
    for said in ["there is no memory for another key", "store.index_mib"] {
        assert!(refused.stderr.contains(said), "{refused:?}");
    }
    dev.kv(&["get", "new"]).expect(1);
    dev.kv(&["put", &key(1), "newer"]).expect(0);
    assert_eq!(dev.kv(&["get", &key(1)]).expect(0).text(), "newer");
    dev.kv(&["delete", &key(2)]).expect(0);
    dev.kv(&["get", &key(2)]).expect(1);
    dev.stop();
}
