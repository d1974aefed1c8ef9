//! Membership changes through `kv cluster`: growing, shrinking and replacing nodes, with and without failures.
//!
//! Tests hold a change in its copying phase by pausing rebalancing on a new node.

use std::fs;
use std::time::Duration;

use kvorum_client::Client;
use kvorum_protocol::message::{KeptCopy, Testimony};
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::dev::{Dev, directory};
use crate::kv::Run;
use crate::site::Site;
use crate::until::{repeat_during, until};
use crate::values::random_bytes;

/// Exit codes.
const USAGE: i32 = 2;
const UNAVAILABLE: i32 = 3;
const REFUSED: i32 = 5;

/// The number of keys written before a change: several per partition.
const KEYS: usize = 100;

/// The pause between two writes of the load.
const PAUSE: Duration = Duration::from_millis(50);

/// An application with the Rust client. It writes the keys 0, 1, 2, .., each with its name as its value.
struct Application {
    runtime: Runtime,
    client: Client,
}

fn key(number: usize) -> String {
    format!("key/{number}")
}

impl Application {
    /// Connects with `n1` as the only endpoint, and writes the initial keys to all their owners.
    fn start(site: &Site) -> Application {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.expect("a runtime");
        let client = runtime.block_on(Client::connect(site.client_config())).expect("n1 answers");
        let bucket = client.bucket("default").expect("a name");
        runtime.block_on(async {
            let puts = (0..KEYS).map(|number| bucket.put(key(number), key(number)).w(3).send());
            for put in puts.collect::<tokio::task::JoinSet<_>>().join_all().await {
                put.expect("all owners are up");
            }
        });
        Application { runtime, client }
    }

    /// Keeps writing and reading back while `operate` runs. No request may fail. Returns the number of keys.
    fn works_during(&self, operate: impl FnOnce()) -> usize {
        let bucket = self.client.bucket("default").expect("a name");
        let mut keys = KEYS;
        let work = || {
            let put = self.runtime.block_on(bucket.put(key(keys), key(keys)).send());
            put.unwrap_or_else(|error| panic!("put {}: {error}", key(keys)));
            self.finds(keys * 7 % KEYS);
            keys += 1;
            std::thread::park_timeout(PAUSE);
        };
        repeat_during(work, operate);
        keys
    }

    fn finds(&self, number: usize) {
        let bucket = self.client.bucket("default").expect("a name");
        let found = self.runtime.block_on(bucket.get(key(number)).send());
        let found = found.unwrap_or_else(|error| panic!("get {}: {error}", key(number)));
        let values: Vec<&[u8]> = found.values.iter().map(|value| &value.value[..]).collect();
        assert_eq!(values, [key(number).as_bytes()]);
    }

    /// Checks that every key is on all its owners and on no other member. In a cluster this small, all other members are fallbacks.
    ///
    /// The nodes' key counts cannot show this, because they include dropped keys until compaction.
    fn finds_all_on_their_owners(&self, site: &Site, keys: usize) {
        let members = partitions(&status(site)).len();
        let bucket = self.client.bucket("default").expect("a name");
        for number in 0..keys {
            self.finds(number);
            until(&format!("{} is on its owners alone", key(number)), || {
                let why = self.runtime.block_on(bucket.why(key(number))).ok()?.answer;
                let is_nothing =
                    |copy: &KeptCopy| matches!(copy, KeptCopy::Absent | KeptCopy::Removed { .. });
                let is_right = |told: &Testimony| match why.owners.contains(&told.node) {
                    true => matches!(told.owned, KeptCopy::Record(_)),
                    false => is_nothing(&told.owned) && is_nothing(&told.hinted),
                };
                (why.testimonies.len() == members && why.testimonies.iter().all(is_right))
                    .then_some(())
            });
        }
    }
}

/// Runs `kv cluster` with these arguments, and a timeout long enough for a busy machine.
fn cluster(site: &Site, words: &str) -> Run {
    let words = ["cluster"].into_iter().chain(words.split(' '));
    site.kv(&words.chain(["--timeout", "20s"]).collect::<Vec<_>>())
}

fn status(site: &Site) -> Value {
    site.patiently(&["cluster", "status", "--json"]).json()
}

fn node<'a>(document: &'a Value, name: &str) -> &'a Value {
    let nodes = document["nodes"].as_array().expect("nodes");
    nodes.iter().find(|node| node["name"] == name).unwrap_or(&Value::Null)
}

/// The partition count of each node that owns any.
fn partitions(status: &Value) -> Vec<(&str, u64)> {
    let nodes = status["nodes"].as_array().expect("nodes").iter();
    let owned = nodes
        .filter_map(|node| Some((node["name"].as_str()?, node["partitions"]["after"].as_u64()?)));
    owned.filter(|(_, count)| *count > 0).collect()
}

/// Adds a node and pauses its rebalancing, until the task is resumed or the node restarts.
fn add_paused(site: &mut Site, name: &str) {
    site.add(name);
    site.patiently(&["tasks", "pause", "moves", "--node", name]);
}

fn is_advised(site: &Site, words: &str) {
    until(words, || status(site)["advice"].to_string().contains(words).then_some(()));
}

#[test]
fn three_nodes_become_five_and_then_four_and_a_dead_one_is_replaced_while_no_request_fails() {
    let mut site = Site::start(3);
    let (application, film) = (Application::start(&site), random_bytes(5, 3 << 20));
    fs::write(site.home().join("film"), &film).expect("written");
    site.patiently(&["put", "film", "--file", "film"]);
    let keys = application.works_during(|| {
        ["n4", "n5", "n6"].into_iter().for_each(|name| site.add(name));
        let grown = cluster(&site, "join n4 n5 --yes --wait --json").expect(0).json();
        site.kv(&["status"]).expect(0);
        let five = partitions(&grown["status"]);
        assert!(
            five.len() == 5 && five.iter().all(|(_, count)| (19..=20).contains(count)),
            "{five:?}"
        );

        // The change did not wait for n6, which is a gateway node.
        site.has_one_epoch();
        site.kill("n2");
        site.kv(&["cluster", "join", "n6", "--yes", "--timeout", "2s"]).expect(UNAVAILABLE);
        let replaced = cluster(&site, "replace n2 n6 --lost --yes --wait --json").expect(0).json();
        let inherited = &node(&replaced, "n6")["partitions"]["after"];
        assert_eq!(*inherited, node(&replaced, "n2")["partitions"]["before"]);
        assert_eq!(replaced["copies"][0]["lowest"], 2);

        let shrunk = cluster(&site, "leave n1 --yes --wait").expect(0).text();
        assert!(shrunk.contains("may be switched off: n1, n2"), "{shrunk}");
        assert!(shrunk.contains("config.toml still names n1, n2"), "{shrunk}");
        site.kv(&["status"]).expect(0);
        assert_eq!(site.ended("n1"), Some(0));
    });
    assert_eq!(partitions(&status(&site)), ["n3", "n4", "n5", "n6"].map(|name| (name, 24)));
    application.finds_all_on_their_owners(&site, keys);
    site.kill("n4");
    assert!(site.patiently(&["get", "film"]).stdout == film);
}

#[test]
fn nothing_moves_without_consent_and_of_two_operators_one_wins_and_can_cancel() {
    let mut site = Site::start(3);
    let application = Application::start(&site);
    ["n4", "n5"].into_iter().for_each(|name| add_paused(&mut site, name));
    let before = status(&site);
    let printed = cluster(&site, "join n4").expect(USAGE).text();
    assert!(printed.contains("0 -> 24") && printed.contains("3 copies throughout"), "{printed}");
    cluster(&site, "cancel --yes").expect(REFUSED);
    cluster(&site, "lost n2 --yes").expect(REFUSED);
    cluster(&site, "commit --join n4 --plan 00000000").expect(REFUSED);
    assert_eq!(status(&site)["epoch"], before["epoch"]);

    let commits = ["n4", "n5"].map(|name| {
        let plan = cluster(&site, &format!("plan --join {name} --json")).expect(0).json();
        format!("commit --join {name} --plan {}", plan["plan"].as_str().expect("an id"))
    });
    let keys = application.works_during(|| {
        let codes = std::thread::scope(|scope| {
            let running =
                commits.each_ref().map(|commit| scope.spawn(|| cluster(&site, commit).code));
            running.map(|operator| operator.join().expect("it ends"))
        });
        assert!(codes.contains(&Some(0)) && codes.contains(&Some(REFUSED)), "{codes:?}");
        let won = usize::from(codes[1] == Some(0));
        is_advised(&site, &format!("kv tasks resume --node n{}", 4 + won));
        cluster(&site, &commits[won]).expect(0);
        until("kv status tells of the change", || {
            site.patiently(&["status"]).text().contains("a change is under way").then_some(())
        });

        site.has_one_epoch();
        cluster(&site, "cancel --yes").expect(0);
        site.patiently(&["tasks", "resume"]);
        cluster(&site, "status --wait").expect(0);
    });
    assert_eq!(status(&site)["layout"], before["layout"]);
    commits.iter().for_each(|commit| drop(cluster(&site, commit).expect(REFUSED)));
    application.finds_all_on_their_owners(&site, keys);
}

#[test]
fn a_forced_recovery_finishes_a_change_whose_old_members_are_all_lost() {
    let mut site = Site::start(1);
    site.patiently(&["put", "kept", "value"]);
    site.add("n2");
    add_paused(&mut site, "n3");
    cluster(&site, "commit --replace n1=n2 --join n3 --yes").expect(0);
    site.has_one_epoch();
    until("n2 has copied", || (node(&status(&site), "n2")["duty"]["done"] == true).then_some(()));
    site.kill("n1");
    site.kill("n3");
    let refused = cluster(&site, "lost n1 n3 --yes").expect(REFUSED);
    assert!(refused.stderr.contains("--force-recovery"), "{}", refused.stderr);
    cluster(&site, "lost n1 n3 --force-recovery --yes --wait").expect(0);
    assert_eq!(site.patiently(&["get", "kept"]).text(), "value");
    site.is_healthy();
}

#[test]
fn rebalancing_continues_when_disks_are_wiped_midway() {
    let mut site = Site::start(3);
    let application = Application::start(&site);
    site.add("n4");
    add_paused(&mut site, "n5");
    cluster(&site, "join n4 n5 --yes").expect(0);
    // In the previous epoch, n4 has nothing to copy and so looks done, and n2 has no `epoch` file to remove.
    site.has_one_epoch();
    until("n4 has copied", || (node(&status(&site), "n4")["duty"]["done"] == true).then_some(()));
    for name in ["n4", "n2"] {
        site.kill(name);
        if name == "n2" {
            fs::remove_file(site.directory(name).join("epoch")).expect("removed");
        }
        for part in ["log", "index"] {
            fs::remove_dir_all(site.directory(name).join(part)).expect("removed");
        }
        site.start_node(name);
    }
    site.patiently(&["tasks", "resume"]);
    assert_eq!(partitions(&cluster(&site, "status --wait --json").expect(0).json()).len(), 5);
    application.finds_all_on_their_owners(&site, KEYS);
}

#[test]
fn a_change_whose_new_node_dies_waits_and_can_be_taken_back() {
    let mut site = Site::start(3);
    let application = Application::start(&site);
    add_paused(&mut site, "n4");
    let keys = application.works_during(|| {
        cluster(&site, "replace n1 n4 --yes").expect(0);
        site.kill("n4");
        is_advised(&site, "waiting for n4, which is down");
        site.has_one_epoch();
        cluster(&site, "cancel --yes").expect(0);
        site.has_one_epoch();
        cluster(&site, "lost n4 --yes --wait").expect(0);
    });
    assert_eq!(partitions(&status(&site)), ["n1", "n2", "n3"].map(|name| (name, 32)));
    application.finds_all_on_their_owners(&site, keys);
}

#[test]
fn the_last_node_of_three_recovers_by_force_and_a_lost_one_that_returns_is_refused() {
    let mut site = Site::start(3);
    let application = Application::start(&site);
    ["n2", "n3"].into_iter().for_each(|name| site.kill(name));
    let refused = cluster(&site, "lost n2 n3 --yes").expect(REFUSED);
    assert!(
        refused.stderr.contains("kv cluster lost n2 n3 --force-recovery"),
        "{}",
        refused.stderr
    );
    let lost = cluster(&site, "lost n2 n3 --force-recovery --yes --json").expect(0).json();
    assert_eq!(lost["buckets"][0]["partitions_in_doubt"], 32);
    assert_eq!(status(&site)["lineage"], 1);

    for name in ["n4", "n5"] {
        let invitation = site.invite(name, &[]);
        site.join(name, &invitation);
    }
    cluster(&site, "replace n2 n4 --yes").expect(0);
    cluster(&site, "status --wait").expect(0);
    site.has_one_epoch();
    cluster(&site, "join n5 --yes --wait").expect(0);
    site.start_node("n2");
    assert_eq!(site.ended("n2"), Some(REFUSED));
    application.finds_all_on_their_owners(&site, KEYS);
}

#[test]
fn a_cluster_of_kv_dev_shrinks_and_is_opened_again_without_the_node_that_has_left() {
    let home = directory();
    let dev = Dev::start(home.path(), 4);
    dev.kv(&["put", "greeting", "hello", "--timeout", "60s"]).expect(0);
    dev.kv(&["cluster", "leave", "n1", "--yes", "--wait", "--timeout", "20s"]).expect(0);
    assert_eq!(dev.next_remark()["event"], "node_left");
    dev.stop();
    let dev = Dev::reopen(home.path(), None);
    assert_eq!(dev.node_names(), ["n2", "n3", "n4"]);
    assert_eq!(dev.kv(&["get", "greeting", "--timeout", "60s"]).expect(0).text(), "hello");
}
