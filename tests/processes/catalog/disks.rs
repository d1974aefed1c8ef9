//! The catalog on bad disks: a node that cannot save it, and logs that outlive their directories.

use std::fs;

use super::{UNAVAILABLE, copy, is_unavailable, run};
use crate::metrics::readiness;
use crate::site::{NODES, Site};
use crate::until::until;

/// Waits until `kv status` reports this kind of trouble.
#[track_caller]
pub(super) fn reports(site: &Site, kind: &str) {
    until(kind, || {
        let status = site.kv(&["status", "--json"]);
        (status.code != Some(0) && status.text().contains(&format!("\"{kind}\""))).then_some(())
    });
}

#[test]
#[cfg(target_os = "linux")]
fn a_node_that_cannot_save_the_catalog_uses_no_old_settings_and_blocks_no_change() {
    let site = Site::start(3);
    run(&site, "bucket create carts --ttl 1d").expect(0);
    run(&site, "bucket create empty").expect(0);
    run(&site, "bucket create later").expect(0);
    let on = |node: &str, words: &str| format!("{words} --endpoint {}", site.endpoint(node));
    let leaked = run(&site, "auth create leaked --bucket default:read,write").expect(0).text();
    run(&site, &on("n1", "auth ls")).expect(0);
    // Every write of the epoch file now finds a full disk.
    let next = site.directory("n1").join("epoch.next");
    until("n1 is saving nothing", || std::os::unix::fs::symlink("/dev/full", &next).ok());

    run(&site, &on("n1", "bucket set carts --ttl never")).expect(0);
    reports(&site, "stalled");
    for number in 0..8 {
        run(&site, &on("n1", &format!("put k{number} v --bucket carts"))).expect(0);
        let read = run(&site, &format!("get k{number} --bucket carts --all --json")).expect(0);
        assert!(read.json().to_string().contains("\"expires_at_ms\":null"), "{read:?}");
    }
    run(&site, &on("n2", "auth revoke leaked")).expect(0);
    until("no node accepts the token", || {
        (super::run_with(&site, &leaked, &on("n1", "put k v")).code != Some(0)).then_some(())
    });
    run(&site, &on("n1", "bucket create new")).expect(0);
    for bucket in ["empty", "new"] {
        run(&site, &on("n1", &format!("bucket delete {bucket}"))).expect(0);
    }

    // The first `consensus` bucket takes an epoch. A node in an earlier one cannot check its hints.
    run(&site, &on("n1", "bucket create jobs --rule consensus")).expect(0);
    run(&site, &on("n1", "put lock ann --bucket jobs")).expect(0);
    until("the deletion names the node", || {
        let refused = site.kv(&["bucket", "delete", "later"]);
        (refused.code == Some(UNAVAILABLE) && refused.stderr.contains("cannot save")).then_some(())
    });
    run(&site, "put k v --bucket later").expect(0);
    let epoch =
        |node| run(&site, &on(node, "cluster status --json")).expect(0).json()["epoch"].clone();
    assert_eq!(epoch("n1"), epoch("n2"));

    fs::remove_file(next).expect("removed");
    site.is_healthy();
}

#[test]
#[cfg(target_os = "linux")]
fn a_node_that_cannot_save_the_catalog_places_no_part_by_the_settings_of_a_deleted_bucket() {
    let site = Site::start(5);
    // The first bucket with another N takes an epoch, which n1 must still be able to save.
    run(&site, "bucket create other -n 5").expect(0);
    run(&site, "bucket create scans").expect(0);
    run(&site, &format!("bucket show scans --endpoint {}", site.endpoint("n1"))).expect(0);
    let next = site.directory("n1").join("epoch.next");
    until("n1 is saving nothing", || std::os::unix::fs::symlink("/dev/full", &next).ok());
    site.patiently(&["bucket", "delete", "scans"]);
    site.patiently(&["bucket", "create", "scans", "-n", "5"]);
    reports(&site, "stalled");
    let large = site.directory("large");
    fs::write(&large, vec![7; (1 << 20) + 1]).expect("written");
    // Any node may be asked to place a part.
    for number in 0..16 {
        run(&site, &format!("put k{number} --file {} --bucket scans", large.display())).expect(0);
    }
}

#[test]
fn once_a_new_disk_is_ready_the_catalog_survives_the_outage_of_another_node() {
    let mut site = Site::start(3);
    run(&site, "bucket create jobs --rule consensus").expect(0);
    site.is_healthy();
    site.stop("n1");
    for folder in ["log", "index"] {
        fs::remove_dir_all(site.directory("n1").join(folder)).expect("removed");
    }
    site.start_node("n1");
    site.is_logged("n1", "ready");
    until("n1 is ready", || readiness(&site, "n1").starts_with("ready").then_some(()));
    site.kill("n2");
    site.patiently(&["bucket", "ls"]);
    site.patiently(&["put", "lock", "ann", "--bucket", "jobs"]);
}

/// Starts three nodes with logs at this path, which is relative to a node's directory, and stores a value. Then gives all nodes new
/// directories with their old logs.
fn lose_directories(log: &str) -> Site {
    let mut site = Site::make(3);
    for name in NODES {
        let path = site.directory(name).join("kvorum.toml");
        let settings = fs::read_to_string(&path).expect("read");
        let log = format!("log = \"{}\"", log.replace("NAME", name));
        fs::write(path, settings.replace("log = \"log\"", &log)).expect("written");
        copy(&site, name, &format!("{name}.new"));
        site.start_node(name);
    }
    site.is_healthy();
    run(&site, "bucket create orders").expect(0);
    run(&site, "put first paid --bucket orders -w 3").expect(0);
    let large = site.directory("large");
    fs::write(&large, vec![7; 2 << 20]).expect("written");
    run(&site, &format!("put scan --file {} --bucket orders", large.display())).expect(0);
    NODES.iter().for_each(|name| site.stop(name));
    for name in NODES {
        let (old, new) = (site.directory(&format!("{name}.old")), site.directory(name));
        fs::rename(&new, &old).expect("moved");
        copy(&site, &format!("{name}.new"), name);
        if old.join("log").exists() {
            fs::rename(old.join("log"), new.join("log")).expect("moved");
        }
        site.start_node(name);
    }
    site
}

#[test]
fn logs_on_other_disks_keep_the_catalog_when_all_directories_are_lost() {
    let site = lose_directories("../NAME.log");
    site.is_healthy();
    assert_eq!(run(&site, "get first --bucket orders").expect(0).text(), "paid");
}

#[test]
fn only_the_operator_starts_a_new_catalog_over_the_records_of_a_lost_one() {
    let mut site = lose_directories("log");
    reports(&site, "catalog_lost");
    assert!(readiness(&site, "n1").starts_with("catalog lost"));
    is_unavailable(&site, "get first --bucket orders");
    is_unavailable(&site, "bucket create orders");
    site.patiently(&["cluster", "upgrade", "finish"]);
    site.patiently(&["bucket", "create", "orders"]);
    site.is_healthy();
    run(&site, "get first --bucket orders").expect(super::NOT_FOUND);

    // A new disk does not wait for the fragments of the old bucket's large value.
    site.stop("n1");
    fs::remove_dir_all(site.directory("n1")).expect("removed");
    copy(&site, "n1.new", "n1");
    site.start_node("n1");
    site.is_healthy();
    until("n1 is ready", || readiness(&site, "n1").starts_with("ready").then_some(()));
}

#[test]
fn one_restored_directory_brings_a_lost_catalog_back() {
    let mut site = lose_directories("log");
    reports(&site, "catalog_lost");
    site.stop("n1");
    fs::rename(site.directory("n1/log"), site.directory("n1.old/log")).expect("moved");
    fs::remove_dir_all(site.directory("n1")).expect("removed");
    fs::rename(site.directory("n1.old"), site.directory("n1")).expect("moved");
    site.start_node("n1");
    assert_eq!(site.patiently(&["get", "first", "--bucket", "orders"]).text(), "paid");
}

#[test]
fn nodes_that_have_all_lost_their_epoch_files_say_so_and_serve_after_the_documented_steps() {
    let mut site = Site::start(3);
    run(&site, "bucket create orders").expect(0);
    run(&site, "put first paid -w 3").expect(0);
    let restart_without = |site: &mut Site, file: &str| {
        NODES.iter().for_each(|name| site.stop(name));
        for name in NODES {
            fs::remove_file(site.directory(name).join(file)).expect("removed");
            site.start_node(name);
        }
    };
    restart_without(&mut site, "epoch");
    site.is_logged("n1", "lost its epoch file");
    restart_without(&mut site, "facts");
    reports(&site, "catalog_lost");
    assert_eq!(site.patiently(&["get", "first"]).text(), "paid");
}

#[test]
fn a_node_without_its_epoch_file_says_why_it_refuses_a_token() {
    let mut site = Site::start(3);
    let token = run(&site, "auth create app --bucket default:read").expect(0).text();
    run(&site, &format!("auth ls --endpoint {}", site.endpoint("n3"))).expect(0);
    ["n1", "n2"].into_iter().for_each(|name| site.stop(name));
    fs::remove_file(site.directory("n1").join("epoch")).expect("removed");
    site.start_node("n1");
    let get = format!("get k -r 1 --endpoint {}", site.endpoint("n1"));
    until("the node names the cause", || {
        let told = super::run_with(&site, &token, &get).expect(UNAVAILABLE).stderr;
        (told.contains("token") && told.contains("majority")).then_some(())
    });
}

#[test]
fn a_stale_node_and_a_new_disk_acknowledge_no_write_to_a_deleted_bucket() {
    let mut site = Site::make(3);
    copy(&site, "n2", "n2.new");
    NODES.iter().for_each(|name| site.start_node(name));
    site.is_healthy();
    run(&site, "bucket create orders").expect(0);
    site.patiently(&["put", "first", "old", "--bucket", "orders", "-w", "3"]);
    site.stop("n3");
    run(&site, "bucket delete orders --force").expect(0);
    run(&site, "bucket create orders").expect(0);
    ["n1", "n2"].into_iter().for_each(|name| site.stop(name));
    fs::remove_dir_all(site.directory("n2")).expect("removed");
    copy(&site, "n2.new", "n2");
    ["n3", "n2"].into_iter().for_each(|name| site.start_node(name));

    for name in ["n2", "n3"] {
        let endpoint = site.endpoint(name);
        site.patiently(&["put", name, "v", "--endpoint", &endpoint]);
        let put =
            run(&site, &format!("put k lost --bucket orders --timeout 1s --endpoint {endpoint}"));
        assert_ne!(put.code, Some(0), "{put:?}");
    }
    site.start_node("n1");
    site.is_healthy();
    site.patiently(&["put", "k", "kept", "--bucket", "orders", "-w", "3"]);
    assert_eq!(run(&site, "get k --bucket orders").expect(0).text(), "kept");
}

#[test]
fn a_new_disk_is_not_ready_while_a_lost_node_leaves_a_bucket_with_one_owner() {
    let mut site = Site::start(3);
    site.add("n4");
    run(&site, "cluster join n4 --yes --wait").expect(0);
    run(&site, "bucket create pairs --n 2").expect(0);
    // The status of an empty cluster names only the node that is down.
    run(&site, "put k v -w 3").expect(0);
    site.kill("n4");
    site.patiently(&["cluster", "lost", "n4", "--yes"]);
    site.stop("n1");
    for folder in ["log", "index"] {
        fs::remove_dir_all(site.directory("n1").join(folder)).expect("the node has it");
    }
    site.start_node("n1");
    reports(&site, "new_disk");
    until("n1 names the lost nodes", || {
        readiness(&site, "n1").contains("lost nodes").then_some(())
    });
    site.patiently(&["bucket", "delete", "pairs"]);
    until("n1 is ready", || readiness(&site, "n1").starts_with("ready").then_some(()));
}
