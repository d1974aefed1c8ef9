//! Where fragments are stored, and from which size.

use std::fs;
use std::path::Path;

use super::large;
use crate::consensus;
use crate::site::Site;
use crate::until::until;

fn count_files(directory: &Path) -> usize {
    let names = fs::read_dir(directory).into_iter().flatten().flatten();
    names.filter(|entry| entry.file_name() != "owner").count()
}

fn set_fragments_path(site: &Site, path: &str) {
    let file = site.directory("n1/kvorum.toml");
    let settings = fs::read_to_string(&file).expect("read");
    let lines = settings.lines().map(|line| match line.contains("fragments = ") {
        true => format!("fragments = \"{path}\"\n"),
        false => format!("{line}\n"),
    });
    fs::write(file, String::from_iter(lines)).expect("written");
}

/// The error of a start that is refused.
fn refused_start(site: &Site, code: i32) -> String {
    let directory = site.directory("n1").display().to_string();
    let run = site.kv(&["node", "start", &directory]);
    assert_eq!(run.code, Some(code), "{}", run.stderr);
    run.stderr
}

#[test]
fn fragments_move_to_their_own_directory_as_the_manual_says() {
    let mut site = Site::start(1);
    fs::write(site.home().join("film"), large(2)).expect("written");
    site.kv(&["put", "film", "--file", "film"]).expect(0);
    site.stop("n1");

    set_fragments_path(&site, "index/fragments");
    assert!(refused_start(&site, 2).contains("must not be in the directory"));
    set_fragments_path(&site, "../disk");
    assert!(refused_start(&site, 2).contains("still has files"));
    let (old, new) = (site.directory("n1/log/fragments"), site.directory("disk"));
    fs::create_dir(&new).expect("created");
    fs::rename(&old, new.join("fragments")).expect("moved");
    assert!(refused_start(&site, 2).contains("but this node looks for them in"));
    fs::rename(new.join("fragments"), &old).expect("moved");
    fs::rename(&old, &new).expect("moved");
    let foreign = format!("{} of another\n", site.id("n1"));
    fs::write(new.join("owner"), foreign).expect("written");
    assert!(refused_start(&site, 5).contains("of cluster another"));
    fs::remove_file(new.join("owner")).expect("removed");

    fs::create_dir_all(old.join("0a1")).expect("created");
    site.start_node("n1");
    site.is_healthy();
    site.stop("n1");
    let (log, unmounted) = (site.directory("n1/log"), site.directory("unmounted"));
    fs::rename(&log, &unmounted).expect("moved");
    for _ in 0..2 {
        assert!(refused_start(&site, 3).contains("with another log"));
    }
    fs::remove_dir_all(&log).expect("removed");
    fs::rename(&unmounted, &log).expect("moved");
    fs::remove_dir(old.join("0a1")).expect("removed");
    fs::rename(&new, &unmounted).expect("moved");
    assert!(refused_start(&site, 3).contains("has none of this node's files"));
    fs::create_dir(&new).expect("created");
    fs::write(new.join("NOT_MOUNTED"), "").expect("written");
    assert!(refused_start(&site, 3).contains("has none of this node's files"));
    fs::remove_dir_all(&new).expect("removed");
    fs::rename(&unmounted, &new).expect("moved");

    site.start_node("n1");
    site.is_healthy();
    let before = count_files(&new);
    site.kv(&["put", "sequel", "--file", "film"]).expect(0);
    assert_eq!((count_files(&old), count_files(&new)), (0, 2 * before));
    site.kv(&["get", "film", "--file", "copy"]).expect(0);
    assert!(fs::read(site.home().join("copy")).expect("read") == large(2));

    // A disk that is unmounted while the node runs leaves an empty directory.
    fs::rename(&new, &unmounted).expect("moved");
    fs::create_dir(&new).expect("created");
    until("the status names the fault", || {
        site.kv(&["status"]).text().contains("cannot store large values").then_some(())
    });
    assert_ne!(site.kv(&["put", "third", "--file", "film", "--timeout", "3s"]).code, Some(0));
    site.kv(&["get", "film", "--file", "copy", "--timeout", "3s"]);
    fs::remove_dir(&new).expect("nothing was written to the mount point");
    fs::rename(&unmounted, &new).expect("moved");
    site.patiently(&["get", "film", "--file", "copy"]);
    site.patiently(&["put", "third", "--file", "film"]);
}

#[test]
fn fragments_must_move_back_before_their_setting_is_removed() {
    let mut site = Site::start(1);
    site.stop("n1");
    set_fragments_path(&site, "../disk");
    site.start_node("n1");
    site.is_healthy();
    fs::write(site.home().join("film"), large(2)).expect("written");
    site.kv(&["put", "film", "--file", "film"]).expect(0);
    site.stop("n1");

    set_fragments_path(&site, "log/fragments");
    assert!(refused_start(&site, 2).contains("is no longer set"));
    let default = site.directory("n1/log/fragments");
    fs::rename(site.directory("disk"), default.join("disk")).expect("moved");
    assert!(refused_start(&site, 2).contains("but this node looks for them in"));
    fs::rename(default.join("disk"), site.directory("disk")).expect("moved");
    fs::rename(site.directory("disk"), default).expect("moved");
    site.start_node("n1");
    site.patiently(&["get", "film", "--file", "copy"]);
}

#[test]
fn a_bucket_can_erasure_code_smaller_values() {
    let site = consensus::site(3);
    let fragments = site.directory("n1/log/fragments");
    let put = |bytes: usize| {
        fs::write(site.home().join("photo"), &large(1)[..bytes]).expect("written");
        consensus::on(&site, "put photo --file photo").expect(0);
        consensus::on(&site, "get photo --file copy").expect(0);
        assert!(fs::read(site.home().join("copy")).expect("read") == large(1)[..bytes]);
        site.is_healthy();
        count_files(&fragments)
    };
    assert_eq!(put(1 << 20), 0);
    site.kv(&["bucket", "set", "locks", "--erasure-code-over", "64KiB"]).expect(2);
    site.kv(&["bucket", "set", "default", "--erasure-code-over", "256KiB"]).expect(2);
    site.patiently(&["bucket", "set", "locks", "--erasure-code-over", "256KiB"]);
    let changed = site.patiently(&["bucket", "set", "locks", "--ttl", "1h", "--json"]);
    assert_eq!(changed.json()["erasure_code_over_bytes"], 256 << 10);
    assert_eq!((put(256 << 10), put((256 << 10) + 1)), (0, 2));
}
