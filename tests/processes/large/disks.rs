//! Disks that are replaced one after the other.

use std::fs;
use std::net::TcpStream;
use std::ops::Range;

use crate::joining::{copy, wipe};
use crate::metrics::{metrics_of, readiness};
use crate::site::Site;
use crate::until::until;
use crate::values::random_bytes;

const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn value(number: u64) -> Vec<u8> {
    random_bytes(number, super::MIB + 1)
}

fn put(site: &Site, numbers: Range<u64>) {
    for number in numbers {
        fs::write(site.home().join("value"), value(number)).expect("written");
        site.patiently(&["put", &number.to_string(), "--file", "value"]);
    }
}

/// Starts a node, and waits until every node answers `/readyz` with success.
fn start_and_await_readiness(site: &mut Site, name: &str) {
    site.start_node(name);
    until("the node listens", || TcpStream::connect(("127.0.0.1", site.base(name) + 2)).ok());
    let is_ready = |node: &&str| readiness(site, node).starts_with("ready");
    until("all nodes are ready", || NODES.iter().all(is_ready).then_some(()));
}

#[test]
fn a_directory_of_fragments_that_is_created_again_is_filled_before_the_status_is_healthy() {
    let site = Site::start(3);
    put(&site, 0..3);
    let is_settled = |node: &&str| metrics_of(&site, node)["kvorum_large_values_unsettled"] < 1.0;
    until("the values are settled", || NODES.iter().all(is_settled).then_some(()));
    let fragments = site.directory("n2/log/fragments");
    let count_files = || fs::read_dir(&fragments).expect("listed").count();
    let before = count_files();
    fs::remove_dir_all(&fragments).expect("removed");
    until("the status names the fault", || {
        site.kv(&["status"]).text().contains("cannot store large values").then_some(())
    });
    fs::create_dir(&fragments).expect("created");
    site.is_healthy();
    assert!(count_files() >= before);
}

#[test]
fn a_pause_of_fragment_gc_keeps_garbage_and_does_not_stop_reconstruction() {
    let mut site = Site::start(3);
    put(&site, 0..2);
    let is_settled = |node: &&str| metrics_of(&site, node)["kvorum_large_values_unsettled"] < 1.0;
    until("the values are settled", || NODES.iter().all(is_settled).then_some(()));
    site.patiently(&["tasks", "pause", "fragment-gc"]);
    site.patiently(&["delete", "0"]);
    // The urgent pass visits the deleted value before it settles the next one.
    put(&site, 2..3);
    let unsettled = || metrics_of(&site, "n1")["kvorum_large_values_unsettled"];
    until("only the deleted value is unsettled", || (unsettled() < 2.0).then_some(()));
    assert!(metrics_of(&site, "n1")["kvorum_fragments"] >= 6.0);

    site.stop("n3");
    wipe(&site.directory("n3"));
    start_and_await_readiness(&mut site, "n3");
    assert!(metrics_of(&site, "n3")["kvorum_fragments"] >= 4.0);
}

/// On three nodes a value survives the loss of one, so a single readiness that comes too early loses it.
#[test]
fn readiness_alone_guides_the_replacement_of_all_disks() {
    let mut site = Site::start(3);
    put(&site, 0..6);
    site.is_healthy();
    let (disk, image) = (site.directory("n2"), site.home().join("image"));
    site.stop("n2");
    copy(&disk, &image);
    start_and_await_readiness(&mut site, "n2");
    put(&site, 6..12);
    site.patiently(&["delete", "0"]);
    site.is_healthy();

    site.kill("n2");
    fs::remove_dir_all(&disk).expect("removed");
    fs::rename(&image, &disk).expect("moved");
    start_and_await_readiness(&mut site, "n2");

    site.kill("n3");
    wipe(&site.directory("n3"));
    start_and_await_readiness(&mut site, "n3");

    site.stop("n1");
    let files = fs::read_dir(site.directory("n1/log/fragments")).expect("listed").flatten();
    let fragments = files.filter(|file| file.file_name().to_string_lossy().contains('-'));
    let removed = Vec::from_iter(fragments.step_by(2));
    assert!(removed.len() >= 11, "n1 holds two fragments of each value");
    for file in removed {
        fs::remove_file(file.path()).expect("removed");
    }
    start_and_await_readiness(&mut site, "n1");

    for name in ["n2", "n1"] {
        site.kill(name);
        wipe(&site.directory(name));
        start_and_await_readiness(&mut site, name);
    }

    site.kill("n3");
    for number in 1..12 {
        // Exit code 3 lasts until the others have noticed that n3 is down.
        let get = || site.kv(&["get", &number.to_string(), "--strict"]);
        let read = until("the owners answer", || Some(get()).filter(|run| run.code != Some(3)));
        let read = read.expect(0);
        assert!(read.stdout == value(number), "value {number} differs");
    }
    site.kv(&["get", "0", "--strict"]).expect(1);
}
