//! Older versions and siblings of large values count like current ones, and the advice for a lost one works.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use serde_json::json;

use super::large;
use crate::access::{anonymous, bearer};
use crate::consensus::{self, on};
use crate::kv::Run;
use crate::site::{NODES, Site};
use crate::until::until;

fn fragment_files(site: &Site) -> BTreeSet<PathBuf> {
    let folders = NODES.iter().map(|name| site.directory(name).join("log/fragments"));
    let files = folders.flat_map(|folder| fs::read_dir(folder).expect("listed").flatten());
    files.map(|file| file.path()).collect()
}

/// Runs a put, and then removes all fragment files that it has created.
fn put_and_lose(site: &Site, put: impl FnOnce() -> Run) -> String {
    let before = fragment_files(site);
    let printed = put().expect(0).text();
    let created: Vec<PathBuf> = fragment_files(site).difference(&before).cloned().collect();
    assert_eq!(created.len(), 6, "{created:?}");
    created.iter().for_each(|file| fs::remove_file(file).expect("removed"));
    printed
}

/// Runs the command with which a line of advice ends.
fn follow(site: &Site, advice: &str) {
    let command = advice.lines().find_map(|line| line.split_once(": kv ")).expect("a command").1;
    site.kv(&Vec::from_iter(command.split(' '))).expect(0);
}

/// Restarts a node, so that all holders check their values at once.
fn is_healthy_after_a_check(site: &mut Site) {
    site.stop("n1");
    site.start_node("n1");
    site.is_healthy();
    site.kv(&["repair", "ls"]).expect(0);
}

#[test]
fn a_lost_older_version_is_found_named_and_removed_as_advised() {
    let mut site = consensus::site(3);
    site.patiently(&[
        "bucket",
        "set",
        "locks",
        "--versioning",
        "enabled",
        "--erasure-code-over",
        "128KiB",
    ]);
    site.is_healthy();
    fs::write(site.home().join("film"), large(2)).expect("written");
    fs::write(site.home().join("clip"), &large(1)[..700_000]).expect("written");
    let film = put_and_lose(&site, || on(&site, "put film --file film"));
    let current = on(&site, "put film small").expect(0).text();
    // A clip is stored as fragments although it has less than 1 MiB.
    on(&site, "put clip --file clip").expect(0);
    let clip = put_and_lose(&site, || on(&site, "put clip --file clip"));
    on(&site, "delete clip").expect(0);

    let lost = |key: &str, revision: &str| {
        let revision: u64 = revision.parse().expect("a revision");
        let key_base64 = if key == "clip" { "Y2xpcA==" } else { "ZmlsbQ==" };
        json!({ "bucket": "locks", "key": key, "key_base64": key_base64, "state": "lost", "revision": revision, "current": false })
    };
    let both = json!([lost("clip", &clip), lost("film", &film)]);
    let repaired = site.kv(&["repair", "node", "n1", "--json"]).expect(7).json();
    assert_eq!(repaired["large_values"]["values"], both);
    until("both are listed", || {
        (site.kv(&["repair", "ls", "--json"]).json()["values"] == both).then_some(())
    });
    site.kv(&["status"]).expect(10);

    for command in ["stat film", "ls film --long"] {
        let text = on(&site, command).expect(0).text();
        let second_column = text.lines().filter_map(|line| line.split_whitespace().nth(1));
        assert!(second_column.eq(["revision", current.as_str()]), "{text}");
    }
    for (key, says) in [("film", format!("revision {current}")), ("clip", "delete marker".into())] {
        let why = until("the owners agree", || {
            Some(on(&site, &format!("key why {key}"))).filter(|run| run.code == Some(7))
        });
        assert!(why.text().contains("(noncurrent) is lost"), "{}", why.text());
        assert!(why.text().contains(&says) && !why.text().contains("sibling"), "{}", why.text());
    }

    on(&site, "put film smaller").expect(0);
    assert_eq!(on(&site, "ls film --json").expect(0).json()["keys"][0]["siblings"], 1);

    let advice = format!("kv versions delete --revision {film} film --bucket locks");
    let read = on(&site, &format!("get film --revision {film}")).expect(7).stderr;
    let listed = site.kv(&["repair", "ls"]).expect(7).text();
    assert!(read.contains(&advice) && listed.contains(&advice), "{read}\n{listed}");
    follow(&site, &read);
    follow(&site, &on(&site, "repair key clip").expect(7).text());
    is_healthy_after_a_check(&mut site);
    assert_eq!(on(&site, "get film").expect(0).text(), "smaller");
}

#[test]
fn the_advice_for_a_lost_sibling_keeps_the_other_one() {
    let mut site = Site::start(3);
    site.is_healthy();
    fs::write(site.home().join("film"), large(2)).expect("written");
    put_and_lose(&site, || site.kv(&["put", "film", "--file", "film"]));
    site.kv(&["put", "film", "intact", "--sibling"]).expect(0);
    follow(&site, &site.kv(&["repair", "key", "film"]).expect(7).text());
    is_healthy_after_a_check(&mut site);
    assert_eq!(site.kv(&["get", "film"]).expect(0).text(), "intact");
}

#[test]
fn a_lost_value_stays_listed_when_its_last_fragments_are_gone() {
    let mut site = Site::start(3);
    fs::write(site.home().join("film"), large(2)).expect("written");
    site.kv(&["put", "film", "--file", "film", "--timeout", "60s"]).expect(0);
    site.is_healthy();
    // The node with the lowest id has to list a value without fragments, and it forgets the value in its restart.
    let mut nodes = NODES;
    nodes.sort_by_key(|name| site.id(name));
    let remove_fragments = |site: &Site, name: &str| {
        let files = fragment_files(site).into_iter();
        let files = files.filter(|file| file.starts_with(site.directory(name)));
        files.for_each(|file| fs::remove_file(file).expect("removed"));
    };
    let is_listed = |site: &Site| {
        until("all values are checked, and the lost one is listed", || {
            let listed = site.kv(&["repair", "ls", "--json"]).json();
            (listed["unchecked"] == 0 && listed["values"][0]["state"] == "lost").then_some(())
        });
    };
    nodes[1..].iter().for_each(|name| remove_fragments(&site, name));
    site.kv(&["repair", "key", "film", "--timeout", "60s"]).expect(7);
    is_listed(&site);

    site.stop(nodes[0]);
    remove_fragments(&site, nodes[0]);
    site.start_node(nodes[0]);
    site.patiently(&["ls", "--endpoint", &site.endpoint(nodes[0])]);
    is_listed(&site);
    site.kv(&["status"]).expect(10);
}

#[test]
fn a_check_that_cannot_run_says_why_and_does_not_succeed() {
    let site = Site::start(3);
    fs::write(site.home().join("film"), large(2)).expect("written");
    site.patiently(&["bucket", "create", "five", "--n", "5"]);
    site.is_healthy();
    site.kv(&["put", "film", "--file", "film", "--bucket", "five"]).expect(0);
    until("every node has sealed its fragment", || {
        let repaired = site.kv(&["repair", "key", "film", "--bucket", "five"]);
        repaired.text().contains("has all its fragments").then_some(())
    });

    let config = anonymous(&site);
    let [reader, writer] = ["read", "write"].map(|right| {
        let grant = format!("five:{right}");
        site.kv(&["auth", "create", right, "--bucket", &grant]).expect(0).text()
    });
    let with_token = |token: &str, command: [&str; 2]| {
        let arguments = [&command[..], &["film", "--bucket", "five"]].concat();
        bearer(&site, &config, Some(token), &arguments)
    };
    // A reconstruction that an earlier repair has started may still write a fragment.
    let repair = until("the value is lost", || {
        fragment_files(&site).iter().for_each(|file| _ = fs::remove_file(file));
        Some(with_token(&writer, ["repair", "key"])).filter(|repair| repair.code == Some(7))
    });
    assert!(repair.text().contains("with the right to read"), "{}", repair.text());
    let why = with_token(&reader, ["key", "why"]);
    let why = why.text() + &why.stderr;
    assert!(why.contains("needs the right to write") && !why.contains("kv repair"), "{why}");

    site.kv(&["bucket", "set", "five", "-r", "4"]).expect(0);
    site.kv(&["repair", "key", "film", "--bucket", "five"]).expect(14);
    let deleted = site.kv(&["bucket", "delete", "five", "--force"]).expect(6);
    assert!(deleted.stderr.contains("lower -r or -w"), "{}", deleted.stderr);
}

#[test]
fn a_value_behind_read_errors_is_at_risk_and_not_lost() {
    let site = Site::start(1);
    fs::write(site.home().join("film"), large(2)).expect("written");
    site.kv(&["put", "film", "--file", "film"]).expect(0);
    let (fragments, away) = (site.directory("n1/log/fragments"), site.directory("away"));
    fs::rename(&fragments, &away).expect("moved");
    site.kv(&["get", "film", "--file", "copy"]).expect(3);
    until("the value counts as at risk", || {
        let listed = site.kv(&["repair", "ls", "--json"]);
        (listed.code == Some(14) && listed.json()["unnamed"] == 1).then_some(())
    });
    fs::rename(&away, &fragments).expect("moved");
    site.patiently(&["get", "film", "--file", "copy"]);
}
