//! Two or three of five nodes fail at once: no request fails, no write is lost, and all replicas converge and survive a crash.
//!
//! By default one short scenario runs. With `KVORUM_CHAOS_SECONDS=60`, which needs a release build and a quiet machine, five kinds of outage
//! last a minute each, and stale reads and recovery time are bounded too. `KVORUM_CHAOS_SEED` repeats a run's requests.

use crate::dev::{Dev, directory};
use crate::scenarios::with_scenario;
use crate::until::until;

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

/// Injects the faults together for `seconds`. The load then continues for half that time.
fn outage(faults: &[&str], seconds: u64, settings: &str) {
    let (home, seed) = (directory(), setting("KVORUM_CHAOS_SEED").unwrap_or_else(rand::random));
    let mut text = format!("nodes = 5\ntime = '{}ms'\n{settings}\n", 500 + seconds * 1_500);
    for fault in faults {
        text += &format!("[[step]]\nat = '500ms'\ndo = '{fault}'\nfor = '{seconds}s'\n");
    }
    let run = with_scenario(home.path(), &text, &format!("chaos run mine.toml --seed {seed}"));
    println!("KVORUM_CHAOS_SEED={seed}\n{text}\n{}", run.text());
    run.expect(0);
}

#[test]
fn no_request_fails_and_no_write_is_lost_while_two_or_three_of_five_nodes_are_down() {
    let Some(seconds) = setting("KVORUM_CHAOS_SECONDS") else {
        // About a tenth of the keys lose all three owners; the others lose one or two.
        let settings = "workload = { keys = 100, timeout = '60s' }\nexpect = { failed = 0 }";
        return outage(&["kill n1,n2", "cut n3"], 3, settings);
    };
    let settings = "workload = { keys = 2_000, rate = 2_000, timeout = '10s' }\n\
                    [expect]\nfailed = 0\ncomplete = '60s'";
    // If every key keeps a reachable owner, stale reads are limited to 1 % of the reads sent during the outage.
    let fresh = format!("{settings}\nstale = {}", seconds * 10);
    outage(&["kill n1,n2"], seconds, &fresh);
    outage(&["pause n2,n3"], seconds, &fresh);
    outage(&["cut n3", "cut n4"], seconds, &fresh);
    outage(&["cut others to n4", "cut n5 to others"], seconds, &fresh);
    outage(&["kill n1,n3,n5"], seconds, settings);
}

/// Checks that fallbacks and the only surviving owner serve current values. Scenarios allow stale reads, so they cannot check this.
#[test]
fn acknowledged_writes_are_readable_while_three_of_five_nodes_are_down() {
    let home = directory();
    let dev = Dev::start(home.path(), 5);
    let names = dev.node_names();
    let owners = |key: &str| -> Vec<usize> {
        let place = dev.kv(&["ring", "where", key, "--json"]).expect(0).json();
        let owners = place["owners"].as_array().expect("a list");
        (0..5).filter(|node| owners.iter().any(|owner| owner["name"] == names[*node])).collect()
    };
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"].map(|key| (key, owners(key)));
    for (key, _) in &keys {
        dev.kv(&["put", key, "before", "-w", "3", "--strict", "--timeout", "60s"]).expect(0);
    }
    let killed = &keys[0].1;
    assert_eq!(killed.len(), 3);
    killed.iter().for_each(|node| dev.kill_node(*node));
    for (key, owners) in &keys {
        let reads = |value| until(value, || (dev.kv(&["get", key]).text() == value).then_some(()));
        if owners != killed {
            reads("before");
        }
        dev.kv(&["put", key, "meanwhile", "--timeout", "60s"]).expect(0);
        reads("meanwhile");
    }
}
