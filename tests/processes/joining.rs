//! Nodes that join a cluster, leave it, or return after they were removed.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};

use crate::site::Site;
use crate::until::until;

/// Exit codes.
const USAGE: i32 = 2;
const REFUSED: i32 = 5;
const DEGRADED: i32 = 10;

pub(crate) fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.expect("cp runs").success());
}

fn edit(path: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(path).expect("readable");
    assert!(text.contains(from), "{text}");
    fs::write(path, text.replace(from, to)).expect("written");
}

/// Lists a bucket's keys with this node as the coordinator.
fn listed_by(site: &Site, name: &str, bucket: &str) -> String {
    site.patiently(&["ls", "--bucket", bucket, "--endpoint", &site.endpoint(name)]).text()
}

#[test]
fn an_invited_node_gets_keys_and_buckets_from_a_member_and_serves_without_data() {
    let mut site = Site::start(3);
    site.kv(&["bucket", "create", "early", "--timeout", "60s"]).expect(0);
    site.patiently(&["put", "greeting", "hello", "--bucket", "early", "-w", "3"]);
    site.add("n4");
    assert_eq!(listed_by(&site, "n4", "early"), "greeting");
    let keys = |name| fs::read(site.directory(name).join("context.keys")).expect("readable");
    assert!(keys("n4") == keys("n1"));
    assert!(!site.kv(&["ring", "where", "greeting"]).expect(0).text().contains("n4"));

    // It is still a member after a full restart, although no settings list it, and also after it loses its cluster metadata.
    for name in ["n1", "n2", "n3", "n4"] {
        site.kill(name);
    }
    fs::remove_file(site.directory("n4").join("facts")).expect("removed");
    ["n1", "n2", "n3", "n4"].into_iter().for_each(|name| site.start_node(name));
    site.is_member("n4");
    assert_eq!(listed_by(&site, "n4", "early"), "greeting");
}

#[test]
fn a_key_that_was_requested_stays_on_its_machine_and_what_does_not_fit_is_refused() {
    let mut site = Site::start(3);
    let invite = |name, ca| site.kv(&["cluster", "invite", name, "--ca", ca, "--timeout", "60s"]);
    invite("n2", "cluster/authority").expect(REFUSED);
    site.kv(&["cluster", "init", "--node", "x=127.0.0.1:1", "--out", "other"]).expect(0);
    invite("n4", "other/authority").expect(REFUSED);

    let request = site.kv(&["node", "request", "cluster/n4"]).expect(0).stdout;
    assert_eq!(site.kv(&["node", "request", "cluster/n4"]).expect(0).stdout, request);
    fs::write(site.home().join("n4.request"), request).expect("written");
    fs::rename(site.home().join(site.invite("n4", &[])), site.home().join("twin")).expect("moved");
    let invitation = site.invite("n4", &["--request", "n4.request"]);
    let text = fs::read_to_string(site.home().join(&invitation)).expect("readable");
    assert!(!text.contains("PRIVATE KEY"));
    let place = site.place("twin");
    let make = |file, into| site.kv(&["node", "join", file, "--at", &place, into, "--no-start"]);
    make(&invitation, "elsewhere").expect(USAGE);
    make("twin", "cluster/n4").expect(USAGE);
    make("n4.request", "elsewhere").expect(USAGE);
    make("twin", "cluster/n1").expect(REFUSED);
    assert!(!site.home().join("elsewhere").exists());

    site.join("n4", &invitation);
    site.is_logged("n4", "ready");
    site.is_member("n4");
    // The twin was also invited as n4, before that name was taken.
    site.join("twin", "twin");
    assert_eq!(site.ended("twin"), Some(REFUSED));
    assert!(site.log("twin").contains("has a node called n4"));

    // The certificate of n4 can also be renewed without its private key.
    copy(&site.directory("n4").join("kvorum.toml"), &site.directory("twin"));
    let certificates = site.directory("twin").join("certificates");
    copy(&site.directory("n4").join("certificates/node.pem"), &certificates);
    fs::remove_file(certificates.join("node.key")).expect("removed");
    site.kv(&["cert", "renew", "--dir", "cluster/twin", "--ca", "cluster/authority"]).expect(0);
    site.stop("n4");
    for file in ["node.pem", "metrics.pem"] {
        copy(&certificates.join(file), &site.directory("n4").join("certificates"));
    }
    site.start_node("n4");
    site.is_healthy();
}

#[test]
fn a_node_whose_invitation_was_revoked_exits_for_good() {
    let mut site = Site::start(1);
    let invitation = site.invite("n2", &[]);
    site.cert(&format!("revoke ../{invitation} --ca authority --require-all --timeout 60s"))
        .expect(0);
    site.join("n2", &invitation);
    assert_eq!(site.ended("n2"), Some(REFUSED));
    assert!(site.log("n2").contains("certificate is revoked"), "{}", site.log("n2"));
}

#[test]
fn an_initial_member_with_other_settings_stops_and_leaves_no_trace_of_them() {
    let mut site = Site::make(3);
    ["n1", "n2"].into_iter().for_each(|name| site.start_node(name));
    site.patiently(&["put", "greeting", "hello"]);
    let layout = site.kv(&["ring", "show", "--json"]).expect(0).json()["layout"].clone();
    assert!(!layout.is_null());
    let settings = site.directory("n3").join("kvorum.toml");
    edit(&settings, "partitions = 32", "partitions = 64");
    site.start_node("n3");
    assert_eq!(site.ended("n3"), Some(USAGE));
    edit(&settings, "partitions = 64", "partitions = 32");
    // On a busy machine it may have timed out first and saved the metadata derived from its settings.
    let _ = fs::remove_file(site.directory("n3").join("facts"));
    site.start_node("n3");
    site.is_healthy();
    assert_eq!(site.kv(&["ring", "show", "--json"]).expect(0).json()["layout"], layout);
}

#[test]
fn a_copy_of_a_joined_nodes_directory_stops_while_the_node_runs() {
    let mut site = Site::start(3);
    site.add("n4");
    site.stop("n4");
    copy(&site.directory("n4"), &site.directory("clone"));
    site.start_node("n4");
    site.is_healthy();
    let place = site.place("clone");
    let (_, port) = place.split_once(':').expect("a port");
    site.spawn("clone", &["node", "start", "cluster/clone", "--port-base", port]);
    assert_eq!(site.ended("clone"), Some(REFUSED));
    assert!(site.log("clone").contains("another process runs as node"));
    site.is_healthy();
}

/// Commits a change and waits for it to finish.
#[track_caller]
fn change(site: &Site, words: &[&str]) {
    site.kv(&[&["cluster"], words, &["--yes", "--wait", "--timeout", "60s"]].concat()).expect(0);
}

#[test]
fn a_lost_node_that_comes_back_stops_and_what_was_deleted_meanwhile_stays_deleted() {
    let mut site = Site::start(3);
    for key in ["deleted", "kept"] {
        site.patiently(&["put", key, "value", "-w", "3"]);
    }
    site.add("n4");
    site.stop("n3");
    copy(&site.directory("n3"), &site.directory("disk"));
    site.patiently(&["cluster", "lost", "n3", "--yes"]);
    until("it is counted no more, and its copies are missed", || {
        let status = site.kv(&["status"]);
        (status.code == Some(DEGRADED) && status.text().contains("3 of 3 nodes up")).then_some(())
    });
    let silent = &site.kv(&["repair", "ls", "--json", "--timeout", "60s"]).json()["silent"];
    assert_eq!(*silent, json!([]));
    change(&site, &["replace", "n3", "n4"]);
    site.kv(&["delete", "deleted", "-w", "3", "--timeout", "60s"]).expect(0);
    assert!(!site.patiently(&["status"]).text().contains("n3"));

    site.start_node("n3");
    assert_eq!(site.ended("n3"), Some(REFUSED));
    assert!(site.log("n3").contains("no longer a member of the cluster"));
    // It is refused both with its old disk and with the directory from `kv cluster init`.
    site.spawn("n3", &["node", "start", "cluster/disk"]);
    assert_eq!(site.ended("n3"), Some(REFUSED));
    wipe(&site.directory("disk"));
    site.spawn("n3", &["node", "start", "cluster/disk"]);
    assert_eq!(site.ended("n3"), Some(REFUSED));
    assert_eq!(listed_by(&site, "n4", "default"), "kept");

    // It remembers its removal without asking another node.
    ["n1", "n2", "n4"].into_iter().for_each(|name| site.kill(name));
    let refused = site.kv(&["node", "start", "cluster/n3"]).expect(REFUSED);
    assert!(refused.stderr.contains("kv cluster invite"), "{refused:?}");
}

/// Resets a node's directory to its state before the first start.
pub(crate) fn wipe(directory: &Path) {
    for entry in fs::read_dir(directory).expect("readable").flatten() {
        if !["kvorum.toml", "certificates", "context.keys"]
            .iter()
            .any(|it| entry.file_name() == *it)
        {
            let removed = fs::remove_dir_all(entry.path());
            removed.or_else(|_| fs::remove_file(entry.path())).expect("removed");
        }
    }
}

#[test]
fn a_cluster_outlives_its_initial_members_and_a_node_relearns_a_lost_epoch() {
    let mut site = Site::start(3);
    site.patiently(&["put", "greeting", "hello", "-w", "3"]);
    site.stop("n1");
    copy(&site.directory("n1"), &site.directory("n1").with_extension("old"));
    site.start_node("n1");
    site.is_healthy();
    ["n4", "n5"].into_iter().for_each(|name| site.add(name));
    change(&site, &["join", "n4", "n5"]);
    change(&site, &["leave", "n2", "n3"]);
    for name in ["n2", "n3"] {
        assert_eq!(site.ended(name), Some(0));
        assert!(site.log(name).contains("has left the cluster"));
        site.kv(&["node", "start", &format!("cluster/{name}")]).expect(REFUSED);
    }

    site.patiently(&["put", "greeting", "again", "-w", "3"]);

    // The settings of n1 list none of the remaining peers, so it must learn the epoch when they connect.
    let tear = |directory: &Path| {
        for copy in ["epoch", "log/epoch-copy"] {
            assert!(directory.join(copy).exists(), "a changed layout has a second copy");
            fs::write(directory.join(copy), "torn").expect("written");
        }
    };
    let put_back = |directory: &Path| {
        fs::remove_dir_all(directory).expect("removed");
        fs::rename(directory.with_extension("old"), directory).expect("moved");
    };
    let faults: [fn(&Path); 4] = [|_| (), tear, wipe, put_back];
    for (number, fault) in faults.into_iter().enumerate() {
        // The first round checks that the epoch survives a crash. The others destroy it anyway.
        if number == 0 {
            site.kill("n1");
        } else {
            site.stop("n1");
        }
        // Once its peers consider n1 down, they dial it as soon as it restarts. It then learns the epoch before it serves any request.
        until("n1 is missed by both", || {
            let status = site.kv(&["status", "--json", "--endpoint", &site.endpoint("n4")]);
            let status: Value = serde_json::from_slice(&status.stdout).ok()?;
            let n1 = status["nodes"].as_array()?.iter().find(|node| node["name"] == "n1")?;
            (n1["believed_down_by"] == json!(["n4", "n5"])).then_some(())
        });
        fault(&site.directory("n1"));
        site.start_node("n1");
        site.is_healthy();
        assert_eq!(site.log("n1").contains("lost its votes"), number == 1);
        assert_eq!(site.patiently(&["get", "greeting", "-r", "3"]).text(), "again");
    }

    site.add("n6");
    change(&site, &["replace", "n1", "n6"]);
    assert_eq!(site.ended("n1"), Some(0));
    // The name n2 can be reused. `--endpoint` is given because the operator's config lists only nodes that have left.
    let endpoint = site.endpoint("n4");
    let invitation = site.invite("n2", &["--endpoint", &endpoint]);
    fs::remove_dir_all(site.directory("n2")).expect("removed");
    site.join("n2", &invitation);
    site.is_logged("n2", "ready");
    assert_eq!(listed_by(&site, "n2", "default"), "greeting");
}
