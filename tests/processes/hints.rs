//! Sloppy quorums and hinted handoff: fallbacks accept writes while owners are down, and deliver them afterwards.

use serde_json::Value;

use crate::dev::{Dev, directory};
use crate::until::until;

/// Keys written while nodes are down: enough to cover every kind of preference list.
const KEYS: usize = 24;

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// The number of hinted keys on all reachable nodes, from `kv hints ls`.
fn held(dev: &Dev) -> u64 {
    let told = dev.kv(&["hints", "ls", "--json"]);
    assert!(matches!(told.code, Some(0 | 12)), "{told:?}");
    told.json()["keys"].as_u64().expect("a number")
}

/// Waits until the remaining nodes have detected the failures, so that no request waits for a dead node.
fn await_down(dev: &Dev, down: usize) {
    until("all see who is gone", || {
        let status = dev.kv(&["status", "--json"]);
        let nodes = status.json()["nodes"].as_array().cloned().unwrap_or_default();
        let is_gone = |node: &&Value| node["up"] == false;
        let doubts = |node: &&Value| node["believed_down_by"].as_array().map_or(0, Vec::len);
        let gone: Vec<&Value> = nodes.iter().filter(is_gone).collect();
        let seen = gone.iter().all(|node| doubts(node) == nodes.len() - down);
        (gone.len() == down && seen).then_some(())
    });
}

#[test]
fn with_two_of_five_nodes_down_every_key_is_written_and_read_and_handed_over() {
    let home = directory();
    let dev = Dev::start(home.path(), 5);
    let names = dev.node_names();
    for number in 0..KEYS {
        dev.kv(&["put", &key(number), "before"]).expect(0);
    }
    dev.kill_node(1);
    dev.kill_node(3);
    await_down(&dev, 2);
    for number in 0..KEYS {
        dev.kv(&["put", &key(number), "meanwhile", "--timeout", "20s"]).expect(0);
        assert_eq!(dev.kv(&["get", &key(number)]).expect(0).text(), "meanwhile", "{number}");
    }
    assert!(held(&dev) > 0, "somebody holds what the two have missed");
    dev.kv(&["hints", "drain", "--wait", "1s"]).expect(3);

    let again =
        [Dev::reopen(home.path(), Some(&names[1])), Dev::reopen(home.path(), Some(&names[3]))];
    until("nothing is held any more", || (held(&dev) == 0).then_some(()));
    dev.kv(&["hints", "drain"]).expect(0);
    // With the others stopped, the two nodes can only answer from delivered hints.
    for position in [0, 2, 4] {
        dev.kill_node(position);
    }
    let mut owned = 0;
    for number in 0..KEYS {
        let read = again[0].kv(&["get", &key(number), "-r", "1", "--timeout", "2s"]);
        if read.code == Some(0) {
            assert_eq!(read.text(), "meanwhile", "{number}");
            owned += 1;
        }
    }
    assert!(owned > 0, "the two own most of the keys");
}

#[test]
fn hints_are_kept_back_while_they_are_paused_and_each_node_has_its_floor() {
    let home = directory();
    let dev = Dev::start(home.path(), 5);
    let names = dev.node_names();
    dev.kv(&["hints", "pause"]).expect(0);
    dev.kill_node(2);
    await_down(&dev, 1);
    for number in 0..KEYS {
        // With w = 2, the fallback's hint could still be in flight when hints are counted.
        dev.kv(&["put", &key(number), "v", "-w", "3", "--timeout", "20s"]).expect(0);
    }
    let left = held(&dev);
    assert!(left > 0);
    dev.kv(&["tasks", "floor", "0"]).expect(2);
    assert!(dev.kv(&["tasks", "floor", "64"]).expect(12).text().contains("64.0 MiB/s"));
    dev.kv(&["tasks", "floor", "2", "--node", &names[0]]).expect(0);
    // `kv tasks` shows the same pause, and an error for the node that is down.
    let told = dev.kv(&["tasks", "--json"]).expect(12).json();
    let nodes = told["nodes"].as_array().expect("a list");
    for node in nodes {
        if node["name"] == names[2].as_str() {
            assert!(node["error"].as_str().is_some_and(|why| !why.is_empty()), "{node}");
            continue;
        }
        let tasks = node["tasks"].as_array().expect("a list");
        let state =
            |kind| tasks.iter().find(|task| task["task"] == kind).map(|task| &task["state"]);
        assert_eq!(state("hints").and_then(Value::as_str), Some("paused"), "{node}");
        assert_ne!(state("exchanges").and_then(Value::as_str), Some("paused"), "{node}");
    }
    let path = home.path().join("cluster").join(&names[2]).join("kvorum.toml");
    let settings = std::fs::read_to_string(&path).expect("the node's settings");
    let settings =
        settings.replace("# background_floor_mib_per_s = 8", "background_floor_mib_per_s = 16");
    std::fs::write(path, settings).expect("written");
    let again = Dev::reopen(home.path(), Some(&names[2]));
    let seen = || {
        let status = again.kv(&["status", "--json"]).json();
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        let is_well = |node: &Value| {
            node["up"] == true && node["believed_down_by"].as_array().is_some_and(Vec::is_empty)
        };
        (nodes.len() == 5 && nodes.iter().all(is_well)).then_some(())
    };
    until("all see the node that is back", seen);
    assert_eq!(held(&dev), left, "it is paused");
    let told = dev.kv(&["tasks", "floor", "--json"]).expect(0).json();
    for (name, mib) in names.iter().zip([2_u64, 64, 16, 64, 64]) {
        let mut nodes = told["nodes"].as_array().expect("a list").iter();
        let node = nodes.find(|node| node["name"] == name.as_str()).expect("listed");
        assert_eq!(node["floor_bytes_per_s"], mib << 20, "{node}");
    }
    dev.kv(&["tasks", "resume", "hints"]).expect(0);
    until("nothing is held any more", || (held(&dev) == 0).then_some(()));
}
