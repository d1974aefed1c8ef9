//! Corrupted data directories: how a node recovers at startup, and what it restores from other replicas.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::access::{anonymous, bearer};
use crate::dev::{Dev, directory};
use crate::kv;
use crate::metrics::readiness;
use crate::site::Site;
use crate::until::until;

const KEYS: usize = 30;

fn key(number: usize) -> String {
    format!("key-{number}")
}

/// Starts a cluster, writes `KEYS` keys to all owners, and stops it. Returns the node names.
fn stopped(home: &Path, nodes: u16) -> Vec<String> {
    let dev = Dev::start(home, nodes);
    for number in 0..KEYS {
        dev.kv(&["put", &key(number), &format!("value {number}"), "-w", &nodes.to_string()])
            .expect(0);
    }
    let names = dev.node_names();
    dev.stop();
    names
}

fn place(home: &Path, name: &str, part: &str) -> PathBuf {
    home.join("cluster").join(name).join(part)
}

fn all_are_read(dev: &Dev, what: &str) {
    let mut get = dev.command(&["get"]);
    get.args((0..KEYS).map(key));
    let values: Vec<String> = (0..KEYS).map(|number| format!("value {number}")).collect();
    let read = kv::run(get, b"");
    assert_eq!((read.code, read.text()), (Some(0), values.join("\n")), "{what}: {}", read.stderr);
}

/// The files of a log's segments.
fn segments(log: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(log).expect("a log").map(|entry| entry.expect("an entry").path());
    let is_segment = |path: &PathBuf| {
        path.extension().is_some_and(|ending| ending == "main" || ending == "bulk")
    };
    files.filter(is_segment).collect()
}

/// Changes the bytes of a file.
fn spoil(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("a file");
    change(&mut bytes);
    fs::write(path, bytes).expect("written");
}

/// The sum of a metric over all nodes.
fn figure(dev: &Dev, name: &str) -> f64 {
    let stats = dev.kv(&["stats", "--match", name, "--json"]).expect(0).json();
    find(&stats, name).and_then(|series| series["sum"].as_f64()).expect("the figure is told")
}

/// Finds a JSON member by name at any depth.
fn find<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    match value {
        Value::Object(members) => {
            members.get(name).or_else(|| members.values().find_map(|member| find(member, name)))
        }
        Value::Array(elements) => elements.iter().find_map(|element| find(element, name)),
        _ => None,
    }
}

#[test]
fn bug_41_a_store_opens_whatever_happened_to_its_index() {
    let home = directory();
    let names = stopped(home.path(), 1);
    let index = place(home.path(), &names[0], "index");
    type Damage = fn(&mut Vec<u8>);
    let damages: [(&str, Damage); 4] = [
        ("emptied", Vec::clear),
        ("cut in half", |bytes| bytes.truncate(bytes.len() / 2)),
        ("zeroed", |bytes| bytes.fill(0)),
        ("zeroed behind its head", |bytes| bytes.iter_mut().skip(600).for_each(|byte| *byte = 0)),
    ];
    for (what, damage) in damages {
        for which in ["db", "snap", "conf"] {
            let files = fs::read_dir(&index).expect("an index").map(|entry| entry.unwrap().path());
            let is_meant = |path: &PathBuf| {
                path.is_file() && path.file_name().unwrap().to_str().unwrap().starts_with(which)
            };
            files.filter(is_meant).for_each(|path| spoil(&path, damage));
            let dev = Dev::reopen(home.path(), None);
            all_are_read(&dev, &format!("{which} was {what}"));
            // The node must also start again after a crash.
            dev.crash();
            let dev = Dev::reopen(home.path(), None);
            all_are_read(&dev, &format!("killed after {which} was {what}"));
            dev.stop();
        }
    }
    fs::remove_dir_all(&index).expect("removed");
    let dev = Dev::reopen(home.path(), None);
    all_are_read(&dev, "the index is gone");
    dev.stop();
}

#[test]
fn a_log_that_cannot_be_read_is_set_aside_and_its_node_gets_everything_again() {
    let home = directory();
    let names = stopped(home.path(), 3);
    let log = place(home.path(), &names[0], "log");
    for slot in ["manifest-a", "manifest-b"] {
        let slot = log.join(slot);
        if slot.exists() {
            spoil(&slot, |bytes| bytes.fill(0));
        }
    }
    let spoiled = segments(&log);
    assert!(!spoiled.is_empty());
    spoiled.iter().for_each(|path| spoil(path, |bytes| bytes[..512].fill(0)));

    let dev = Dev::reopen(home.path(), None);
    all_are_read(&dev, "one of three has nothing");
    let aside = log.with_file_name("log.set-aside-1-unreadable");
    for path in &spoiled {
        let kept = aside.join(path.file_name().expect("a name"));
        assert!(kept.exists(), "{} is kept", kept.display());
    }
    let log_of_node = home.path().join("cluster").join(format!("{}.log", names[0]));
    let said = || fs::read_to_string(&log_of_node).expect("the node's log");
    let opened = said();
    assert!(opened.contains("CANNOT BE READ") && opened.contains("log.set-aside-1"), "{opened}");
    assert!(opened.contains("rebuild started"), "{opened}");
    let report = dev.kv(&["diag"]).expect(0).text();
    assert!(report.contains("log.set-aside-1-unreadable"), "{report}");
    until("it has all keys again", || {
        let status = dev.kv(&["status", "--json"]).json();
        let nodes = status["nodes"].as_array().expect("nodes");
        let has_all =
            |node: &Value| find(node, "keys").and_then(Value::as_u64) >= Some(KEYS as u64);
        let is_refilling = status.to_string().contains("\"refilling\":true");
        let is_over = !is_refilling && said().contains("rebuild finished");
        (nodes.iter().all(has_all) && is_over).then_some(())
    });
    dev.stop();
}

#[test]
fn a_node_does_not_open_the_log_of_another_one() {
    let home = directory();
    let names = stopped(home.path(), 3);
    let [one, other] = [&names[0], &names[1]].map(|name| place(home.path(), name, "log"));
    let between = one.with_file_name("between");
    fs::rename(&one, &between).expect("moved");
    fs::rename(&other, &one).expect("moved");
    fs::rename(&between, &other).expect("moved");
    let before: Vec<PathBuf> = segments(&one);
    let directory = one.parent().expect("the node's directory").to_string_lossy().into_owned();
    let mut start = kv::command(home.path());
    start.args(["node", "start", &directory]);
    let run = kv::run(start, b"").expect(5);
    assert!(run.stderr.contains("is the log of node"), "{}", run.stderr);
    assert_eq!(segments(&one), before, "nothing was touched");
    assert!(!one.with_file_name("log.set-aside-1-unreadable").exists());
    fs::rename(&one, &between).expect("moved");
    fs::rename(&other, &one).expect("moved");
    fs::rename(&between, &other).expect("moved");
    let dev = Dev::reopen(home.path(), None);
    all_are_read(&dev, "the disks are where they belong");
    dev.stop();
}

#[test]
fn bug_38_a_byte_that_flips_on_one_of_three_disks_costs_nothing() {
    let home = directory();
    let names = stopped(home.path(), 3);
    let log = place(home.path(), &names[0], "log");
    // Flip a bit in the first record of each segment, if it has one.
    for path in segments(&log).iter().filter(|path| path.extension().is_some_and(|it| it == "main"))
    {
        spoil(path, |bytes| bytes[512 + 60 + 60] ^= 4);
    }
    let dev = Dev::reopen(home.path(), None);
    for number in 0..KEYS {
        let read = dev.kv(&["get", &key(number), "-r", "3"]);
        assert!([Some(0), Some(3)].contains(&read.code), "{read:?}");
    }
    // Only the coordinator of a get reads the record, so use a repair to make every owner read it.
    until("every owner has read it", || {
        let repaired = dev.kv(&["repair", "key", &key(0)]).code == Some(0);
        (repaired && figure(&dev, "kvorum_records_damaged_total") >= 1.0).then_some(())
    });
    until("the damaged record is healed", || {
        let [damaged, healed, doubted] = [
            "kvorum_records_damaged_total",
            "kvorum_records_healed_total",
            "kvorum_records_in_doubt",
        ]
        .map(|name| figure(&dev, name));
        (damaged >= 1.0 && healed >= damaged && doubted == 0.0).then_some(())
    });
    all_are_read(&dev, "healed");
    dev.stop();
}

/// Flips a bit in every copy of a value in a node's log.
fn corrupt(site: &Site, name: &str, value: &str) {
    for path in segments(&site.directory(name).join("log")) {
        let bytes = fs::read(&path).expect("a segment");
        let file = fs::OpenOptions::new().write(true).open(&path).expect("a segment");
        let copies =
            bytes.windows(value.len()).enumerate().filter(|(_, it)| *it == value.as_bytes());
        for (offset, copy) in copies {
            file.write_all_at(&[copy[0] ^ 4], offset as u64).expect("written");
        }
    }
}

#[test]
fn a_repair_rewrites_a_cached_record_and_a_corrupt_one_degrades_the_status() {
    let mut site = Site::start(1);
    let values = [("repaired", "the first value"), ("neglected", "the second value")];
    for (key, value) in values {
        site.kv(&["put", key, value]).expect(0);
        corrupt(&site, "n1", value);
    }
    site.kv(&["repair", "key", "repaired"]).expect(0);
    site.stop("n1");
    site.start_node("n1");
    assert_eq!(site.patiently(&["get", "repaired"]).text(), "the first value");

    assert_ne!(site.kv(&["get", "neglected"]).code, Some(0));
    assert!(site.kv(&["status"]).expect(10).text().contains("1 corrupt or unreadable record"));
    let listed = site.kv(&["repair", "ls", "--json"]).expect(14).json();
    let keys = json!([{ "bucket": "default", "key": "neglected", "key_base64": "bmVnbGVjdGVk", "nodes": ["n1"], "old_version": false }]);
    assert_eq!(listed["corrupt_records"]["keys"], keys);
    let repair = site.kv(&["repair", "node", "n1"]).expect(14).stderr;
    assert!(repair.contains("could not be repaired: kv repair key neglected"), "{repair}");

    let token = site.kv(&["auth", "create", "app", "--bucket", "default:write"]).expect(0).text();
    let seen = bearer(&site, &anonymous(&site), Some(&token), &["repair", "ls", "--json"]);
    assert!(!seen.text().contains("neglected"), "{}", seen.text());

    site.kv(&["put", "neglected", "again"]).expect(0);
    site.is_healthy();
}

#[test]
fn a_corrupt_old_version_is_listed_with_advice_that_helps() {
    let mut site = Site::start(1);
    site.patiently(&["bucket", "create", "docs", "--rule", "consensus", "--versioning", "enabled"]);
    // Only old contents of more than 8 KiB get a record of their own.
    let old = format!("a value that rots{}", ".".repeat(9_000));
    let printed = site.patiently(&["put", "plan", &old, "--bucket", "docs"]).text();
    let revision = printed.trim();
    site.patiently(&["put", "plan", "the current value", "--bucket", "docs"]);
    site.stop("n1");
    corrupt(&site, "n1", "a value that rots");
    site.start_node("n1");
    assert_eq!(site.patiently(&["get", "plan", "--bucket", "docs"]).text(), "the current value");

    let repair = site.kv(&["repair", "key", "plan", "--bucket", "docs"]).expect(7).text();
    assert!(repair.contains(&format!("kv versions delete --revision {revision} plan")), "{repair}");
    let listed = site.kv(&["repair", "ls", "--json"]).expect(14).json();
    assert_eq!(listed["corrupt_records"]["keys"][0]["old_version"], true, "{listed}");
    let advice = site.kv(&["repair", "ls"]).expect(14).text();
    assert!(advice.contains("Remove or restore that version"), "{advice}");
    assert!(!advice.contains("replace their disks"), "{advice}");

    site.kv(&["versions", "delete", "plan", "--bucket", "docs", "--revision", revision]).expect(0);
    site.is_healthy();
}

#[test]
fn corrupt_keys_stay_listed_after_an_index_rebuild_unless_the_key_itself_is_corrupt() {
    let mut site = Site::start(1);
    site.patiently(&["bucket", "create", "jobs", "--rule", "consensus"]);
    site.patiently(&["put", "job", "a value that rots", "--bucket", "jobs"]);
    for key in ["once", "twice", "twice"] {
        site.kv(&["put", key, "a value that rots"]).expect(0);
    }
    site.kv(&["put", "a key that rots", "value"]).expect(0);
    site.stop("n1");
    corrupt(&site, "n1", "a value that rots");
    // A single wrong bit would be corrected.
    corrupt(&site, "n1", "a key that rots");
    corrupt(&site, "n1", "key that rots");
    fs::remove_dir_all(site.directory("n1").join("index")).expect("removed");
    site.start_node("n1");

    until("the status names the corrupt records, although nothing has read them", || {
        site.kv(&["status"]).text().contains("3 corrupt or unreadable records").then_some(())
    });
    until("only the intact keys are listed", || {
        let listed = site.kv(&["ls", "--quorum"]);
        let mut keys: Vec<String> = listed.text().lines().map(str::to_owned).collect();
        keys.sort();
        (keys == ["once", "twice"]).then_some(())
    });
    site.kv(&["get", "once"]).expect(7);
    site.kv(&["export", "--bucket", "default"]).expect(7);
    assert_ne!(site.kv(&["bucket", "delete", "jobs"]).code, Some(0));
    let advice = site.kv(&["repair", "ls"]).expect(14).text();
    assert!(advice.contains("put the key again") && advice.contains("replace their disks"));
    assert!(!advice.contains("that rots"), "{advice}");
}

#[test]
fn a_failed_write_does_not_make_a_corrupt_consensus_key_absent() {
    let mut site = Site::start(3);
    site.patiently(&["bucket", "create", "names", "--rule", "consensus"]);
    site.is_healthy();
    site.stop("n3");
    site.patiently(&["put", "ada", "a value that rots", "--if-absent", "--bucket", "names"]);
    for name in ["n1", "n2"] {
        site.stop(name);
        corrupt(&site, name, "a value that rots");
    }
    ["n1", "n2", "n3"].into_iter().for_each(|name| site.start_node(name));
    let is_corrupt_on_both = || {
        site.kv(&["repair", "key", "ada", "--bucket", "names"]);
        site.kv(&["repair", "ls"]).text().contains("n1, n2").then_some(())
    };
    until("both owners have found the corruption", is_corrupt_on_both);
    for _ in 0..3 {
        let put = ["put", "ada", "other", "--if-absent", "--bucket", "names", "--timeout", "2s"];
        assert_ne!(site.kv(&put).code, Some(0));
        until("the key is still corrupt", is_corrupt_on_both);
    }
}

#[test]
fn new_disks_become_ready_beside_the_corrupt_record_of_a_large_value() {
    let mut site = Site::start(3);
    site.patiently(&["bucket", "create", "agreed", "--rule", "consensus"]);
    site.is_healthy();
    fs::write(site.home().join("film"), vec![7; 1_200_000]).expect("written");
    for bucket in ["default", "agreed"] {
        let tag = "note=a tag that rots";
        site.patiently(&["put", "film", "--file", "film", "--tag", tag, "--bucket", bucket]);
        site.patiently(&["repair", "key", "film", "--bucket", bucket]);
    }
    let names = ["n1", "n2", "n3"];
    for name in names {
        site.stop(name);
        corrupt(&site, name, "a tag that rots");
    }
    names.into_iter().for_each(|name| site.start_node(name));
    names.into_iter().for_each(|name| site.is_logged(name, "ready"));
    for name in names {
        site.stop(name);
        for part in ["log", "index"] {
            fs::remove_dir_all(site.directory(name).join(part)).expect("removed");
        }
        site.start_node(name);
        site.is_logged(name, "ready");
        let is_ready = |name: &&str| readiness(&site, name).starts_with("ready");
        until("all nodes are ready", || names.iter().all(is_ready).then_some(()));
    }
    site.patiently(&["put", "film", "restored", "--bucket", "agreed"]);
}

#[test]
fn a_repair_does_not_succeed_beside_more_corrupt_records_than_a_status_names() {
    let mut site = Site::start(1);
    let keys = Vec::from_iter((0..101).map(|number| format!("key-{number}")));
    for key in &keys {
        site.kv(&["put", key, "a value that rots"]).expect(0);
    }
    site.stop("n1");
    corrupt(&site, "n1", "a value that rots");
    site.start_node("n1");
    let listed = until("the node has found all records corrupt", || {
        let listed = site.kv(&["repair", "ls", "--json"]);
        if listed.code == Some(14) && listed.json()["corrupt_records"]["unnamed"] == 1 {
            return Some(listed.json());
        }
        keys.iter().for_each(|key| _ = site.kv(&["get", key]));
        None
    });
    let named = listed["corrupt_records"]["keys"].as_array().expect("keys");
    let unnamed = keys.iter().find(|key| named.iter().all(|it| it["key"] != **key)).expect("a key");
    let partition =
        site.kv(&["ring", "where", unnamed, "--json"]).expect(0).json()["partition"].to_string();
    let repair = site.kv(&["repair", "partition", &partition]).expect(14).stderr;
    assert!(repair.contains("1 further corrupt record could not be checked"), "{repair}");
}

#[test]
fn a_corrupt_quorum_hint_degrades_the_status() {
    let mut site = Site::start(3);
    site.patiently(&["bucket", "create", "two", "--n", "2"]);
    site.is_healthy();
    site.stop("n2");
    // The third node is the fallback for about a third of the keys.
    for number in 0..40 {
        site.patiently(&["put", &format!("key-{number}"), "a value that rots", "--bucket", "two"]);
    }
    site.stop("n3");
    corrupt(&site, "n3", "a value that rots");
    site.start_node("n3");
    site.start_node("n2");
    until("the hints are reported", || {
        let listed = site.kv(&["repair", "ls"]);
        (listed.code == Some(14) && listed.text().contains("unreadable hints")).then_some(())
    });
    assert!(site.kv(&["status"]).text().contains("corrupt or unreadable record"));
}
