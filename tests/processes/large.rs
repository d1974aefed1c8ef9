//! Large values: files, pipes and ranges, node failures, and interrupted commands.

mod disks;
mod settings;
mod versions;

use std::fs::{self, Permissions};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use kvorum_ring::KeyHash;

use crate::dev::{Dev, directory};
use crate::kv;
use crate::merging::bucket;
use crate::site::Site;
use crate::transfer::base64;
use crate::until::until;
use crate::values::random_bytes;

const MIB: usize = 1024 * 1024;

/// The size of one part of a large value.
const PART: usize = 64 * MIB;

/// A value of `mib` MiB, in which every 1 MiB block is different.
fn large(mib: usize) -> Vec<u8> {
    let mut bytes = random_bytes(7, MIB).repeat(mib);
    for (number, block) in bytes.chunks_mut(MIB).enumerate() {
        block[..8].copy_from_slice(&number.to_le_bytes());
    }
    bytes
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[test]
fn files_pipes_and_ranges_give_back_what_was_stored_also_when_a_node_dies() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let value = large(70);
    let (film, copy) = (home.path().join("film"), home.path().join("copy"));
    fs::write(&film, &value).expect("written");
    dev.kv(&["put", "film", "--file", text(&film)]).expect(0);
    dev.kv_with_input(&["put", "pipe", "-"], &value[..3 * MIB]).expect(0);
    dev.kill_node(0);

    assert!(dev.kv(&["get", "film"]).expect(0).stdout == value);
    dev.kv(&["get", "film", "--file", text(&copy)]).expect(0);
    assert!(fs::read(&copy).expect("there") == value);
    let range = format!("{}-{}", PART - 3, PART + 3);
    assert_eq!(
        dev.kv(&["get", "film", "--range", &range]).expect(0).stdout,
        value[PART - 3..PART + 4]
    );
    assert!(dev.kv(&["get", "pipe"]).expect(0).stdout == value[..3 * MIB]);

    dev.kv_with_input(&["put", "later", "-"], &value[..3 * MIB]).expect(0);
    assert!(dev.kv(&["get", "later"]).expect(0).stdout == value[..3 * MIB]);
    let document = dev.kv(&["get", "film", "--json"]).expect(0).json();
    assert_eq!(
        (document["bytes"].as_u64(), &document["value"]),
        (Some(value.len() as u64), &().into())
    );
}

#[test]
fn a_killed_put_resumes_when_it_is_run_again() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let value = large(260);
    let film = home.path().join("film");
    fs::write(&film, &value).expect("written");
    let put = ["put", "film", "--file", text(&film)];
    let parts = || {
        let listed = dev.kv(&["uploads", "ls", "film", "--json"]).expect(0).json();
        listed["uploads"][0]["parts"].as_u64().unwrap_or(0)
    };
    until("a put that is killed in the middle", || {
        let mut child = dev.command(&put).spawn().expect("kv starts");
        until("a part", || {
            (parts() > 0 || child.try_wait().expect("known").is_some()).then_some(())
        });
        child.kill().expect("it was started");
        child.wait().expect("it ends");
        (parts() > 0).then_some(())
    });
    let said = dev.kv(&put).expect(0).stderr;
    assert!(
        said.contains("resuming: ") && said.contains(" of 5 parts are already stored"),
        "{said}"
    );
    assert!(dev.kv(&["get", "film"]).expect(0).stdout == value);
    until("nothing is left over", || (parts() == 0).then_some(()));
}

/// A node's fragment files for a key, whether sealed or not.
fn fragments(home: &Path, node: &str, key: &str) -> Vec<PathBuf> {
    let prefix = format!("{:032x}-", KeyHash::of(b"default", key.as_bytes()).0);
    let files = fs::read_dir(home.join("cluster").join(node).join("log/fragments"));
    let files = files.into_iter().flatten().flatten();
    let of_key = files.filter(|file| file.file_name().to_string_lossy().starts_with(&prefix));
    of_key.map(|file| file.path()).collect()
}

/// Whether a node of three has its share of a value, and no unsealed fragment of it.
fn has_two_fragments(home: &Path, node: &str, key: &str) -> bool {
    let files = fragments(home, node, key);
    files.len() == 2 && files.iter().all(|file| file.extension().is_none())
}

#[test]
fn an_ordered_repair_brings_back_the_files_that_a_node_has_lost() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let (names, value) = (dev.node_names(), large(5));
    let has_two = |node: &str, key: &str| has_two_fragments(home.path(), node, key);
    let lacking = |key: &str| {
        let told = dev.kv(&["repair", "key", key, "--json", "--timeout", "60s"]).expect(0).json();
        told["large"][0]["lacking"].as_u64()
    };
    // Each attempt uses a new value, for two reasons. A value stored before a node is reachable stays mirrored on the other two. And the
    // maintenance round triggered by a node's first fragment may reconstruct it before the repair does.
    let mut keys = (0..100).map(|number| format!("film{number}"));
    let key = until("a value of which a node has lost its two fragments", || {
        let key = keys.next().expect("one of a hundred values is spread, and found lacking");
        dev.kv_with_input(&["put", &key, "-"], &value).expect(0);
        if !names.iter().all(|node| has_two(node, &key)) {
            return None;
        }
        for file in fragments(home.path(), &names[1], &key) {
            fs::remove_file(file).expect("removed");
        }
        (lacking(&key) == Some(1)).then_some(key)
    });
    assert!(has_two(&names[1], &key), "the repair has waited for the reconstruction");
    assert_eq!(lacking(&key), Some(0));

    bucket(&dev, "visits", "counter");
    dev.kv(&["counter", "add", "film", "--bucket", "visits"]).expect(0);
    let other = dev.kv(&["repair", "key", "film", "--bucket", "visits", "--json"]).expect(0).json();
    assert_eq!(other["large"], serde_json::json!([]));
}

#[test]
fn an_interrupted_upload_can_be_aborted() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let mut command = dev.command(&["put", "film", "-"]);
    let mut child = command.stdin(Stdio::piped()).spawn().expect("kv starts");
    let mut stdin = child.stdin.take().expect("a pipe");
    stdin.write_all(&large(66)).expect("it reads");
    let open = || {
        let listed = dev.kv(&["uploads", "ls", "--json"]).expect(0).json();
        listed["uploads"][0]["upload"].as_str().map(str::to_owned)
    };
    let id = until("an open upload", open);
    dev.kv(&["get", "film"]).expect(1);
    dev.kv(&["uploads", "abort", "other"]).expect(1);
    dev.kv(&["uploads", "abort", "film", &id]).expect(0);
    // A listing reads one replica, which may be behind.
    until("it is listed no more", || open().is_none().then_some(()));
    drop(stdin);
    assert_eq!(child.wait().expect("it ends").code(), Some(4), "its upload is gone");
    dev.kv(&["get", "film"]).expect(1);
}

#[test]
fn the_status_names_the_node_that_blocks_fragment_gc() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let mut command = dev.command(&["put", "film", "-"]);
    let mut child = command.stdin(Stdio::piped()).spawn().expect("kv starts");
    child.stdin.as_mut().expect("a pipe").write_all(&large(70)).expect("it reads");
    until("a part is stored", || {
        let listed = dev.kv(&["uploads", "ls", "--json"]).expect(0).json();
        listed["uploads"][0]["bytes"].as_u64().filter(|bytes| *bytes > 0)
    });
    child.kill().and_then(|()| child.wait()).expect("it ends");
    dev.kv(&["uploads", "abort", "film"]).expect(0);
    let names = dev.node_names();
    // Nodes check their fragments at startup.
    dev.stop();
    let dev = Dev::reopen(home.path(), Some(&names[0]));
    let task = until("a task waits", || {
        let status = dev.kv(&["status", "--json"]).json();
        let nodes = status["nodes"].as_array()?.iter();
        let mut tasks = nodes.filter_map(|node| node["figures"]["tasks"].as_array()).flatten();
        tasks.find(|task| task["waits_for"] == *names[2]).cloned()
    });
    assert_eq!((task["name"].as_str(), task["total"].as_u64()), (Some("collections"), Some(1)));
    let said = String::from_utf8(dev.kv(&["status"]).stdout).expect("UTF-8");
    let remark = format!("fragment GC of 1 large value waits for {}", names[2]);
    assert!(said.contains(&remark), "{said}");
}

#[test]
fn siblings_may_be_large_and_a_large_one_can_be_kept() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let value = large(2);
    dev.kv(&["put", "k", "small"]).expect(0);
    dev.kv_with_input(&["put", "k", "-", "--sibling"], &value).expect(0);
    let conflict = dev.kv(&["get", "k"]).expect(4);
    assert!(
        conflict.stdout.is_empty() && conflict.stderr.contains("(large)"),
        "{}",
        conflict.stderr
    );
    let siblings =
        ["1", "2"].map(|number| dev.kv(&["get", "k", "--sibling", number]).expect(0).stdout);
    let number = if siblings[0] == value { "1" } else { "2" };
    assert!(siblings.contains(&value) && siblings.contains(&b"small".to_vec()));
    dev.kv(&["conflicts", "resolve", "k", "--pick", number]).expect(0);
    assert!(dev.kv(&["get", "k"]).expect(0).stdout == value);
}

#[test]
fn a_get_of_several_keys_leaves_a_large_value_out() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["put", "small", "s"]).expect(0);
    dev.kv_with_input(&["put", "film", "-"], &large(2)).expect(0);
    let several = dev.kv(&["get", "small", "film"]).expect(5);
    assert_eq!(several.stdout, b"s\n\n");
}

/// Standard input stays open, so that the process is still running when its peak memory is read.
#[cfg(target_os = "linux")]
#[test]
fn a_put_takes_little_memory_whatever_the_size() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let mut command = dev.command(&["put", "film", "-"]);
    let mut child = command.stdin(Stdio::piped()).spawn().expect("kv starts");
    let mut stdin = child.stdin.take().expect("a pipe");
    let block = large(64);
    for _ in 0..4 {
        stdin.write_all(&block).expect("it reads");
    }
    let status = fs::read_to_string(format!("/proc/{}/status", child.id())).expect("it runs");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a figure");
    let peak: usize = peak.trim().trim_end_matches(" kB").parse().expect("a number");
    drop(stdin);
    assert_eq!(child.wait().expect("it ends").code(), Some(0));
    assert!(peak < 128 * 1024, "{peak} KiB for 256 MiB");
    assert!(kv::is_running(dev.pid()));
}

#[test]
fn a_link_to_a_pipe_is_written_through_and_a_private_file_stays_private() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    dev.kv(&["put", "k", "secret"]).expect(0);
    let (link, private) = (home.path().join("link"), home.path().join("private"));
    symlink("/dev/fd/1", &link).expect("linked");
    assert_eq!(dev.kv(&["get", "k", "--file", text(&link)]).expect(0).stdout, b"secret");
    assert!(dev.kv(&["export", text(&link)]).expect(0).text().contains("secret"));
    assert!(link.is_symlink());

    fs::write(&private, "old").expect("written");
    fs::set_permissions(&private, Permissions::from_mode(0o600)).expect("set");
    dev.kv(&["get", "k", "--file", text(&private)]).expect(0);
    assert_eq!(fs::metadata(&private).expect("there").permissions().mode() & 0o777, 0o600);
}

#[test]
fn an_export_leaves_out_what_is_lost_and_all_the_rest_can_be_imported() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let (value, file) = (large(9), home.path().join("all.jsonl"));
    for key in ["a-lost", "b-torn", "c-whole"] {
        dev.kv_with_input(&["put", key, "-"], &value).expect(0);
    }
    dev.kv(&["put", "b-torn", "its sibling", "--sibling"]).expect(0);
    dev.kv(&["put", "d-small", "small"]).expect(0);
    dev.kv(&["export", text(&file)]).expect(0);
    let complete = fs::read(&file).expect("written");
    for node in dev.node_names() {
        for path in fragments(home.path(), &node, "a-lost") {
            fs::remove_file(path).expect("removed");
        }
        // Damage only the last piece, so that the read fails after part of the value has been exported.
        for path in fragments(home.path(), &node, "b-torn") {
            let mut bytes = fs::read(&path).expect("read");
            let place = bytes.len() - 10_000;
            bytes[place] ^= 1;
            fs::write(path, bytes).expect("written");
        }
    }

    let report = dev.kv(&["export", text(&file), "--json"]).expect(7).json();
    let left_out = report["left_out"].as_array().expect("a list").iter();
    let left_out: Vec<_> = left_out.map(|value| (&value["key"], &value["error"]["kind"])).collect();
    assert_eq!(
        serde_json::json!(left_out),
        serde_json::json!([["a-lost", "damaged"], ["b-torn", "damaged"]])
    );
    assert_eq!(report["values"], 3);
    assert!(fs::read(home.path().join("all.jsonl.older-1")).expect("kept") == complete);
    let piped = dev.kv(&["export"]).expect(7);
    assert!(piped.stderr.contains("left out a-lost of bucket default"), "{}", piped.stderr);
    assert!(piped.stdout == fs::read(&file).expect("written"));
    let said = dev.kv(&["get", "a-lost"]).expect(7).stderr;
    assert!(said.contains("too many of its fragments are lost or damaged"), "{said}");

    let other_home = directory();
    let other = Dev::start(other_home.path(), 1);
    // The warning precedes all writes, so even an import that never starts prints it.
    let unstarted = other.kv(&["import", text(&file), "--existing", "replace", "-b", "absent"]);
    assert!(unstarted.expect(2).stderr.contains("--existing replace removes"));
    let said = other.kv(&["import", text(&file)]).expect(0).stderr;
    assert_eq!(said.matches("the export is incomplete: it lacks 2 values").count(), 1, "{said}");
    other.kv(&["get", "a-lost"]).expect(1);
    assert_eq!(other.kv(&["get", "b-torn", "d-small"]).expect(0).text(), "its sibling\nsmall");
    assert!(other.kv(&["get", "c-whole"]).expect(0).stdout == value);
}

#[test]
fn an_import_restores_a_lost_value_and_keeps_its_siblings() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    let (value, file) = (large(2), home.path().join("all.jsonl"));
    dev.kv_with_input(&["put", "film", "-"], &value).expect(0);
    dev.kv(&["export", text(&file)]).expect(0);
    let lose_and_import = |existing| {
        for path in fragments(home.path(), &dev.node_names()[0], "film") {
            // If the file belongs to a replaced value, fragment GC may already have removed it.
            let _ = fs::remove_file(path);
        }
        let import =
            || dev.kv(&["import", text(&file), "--existing", existing, "--json"]).expect(0).json();
        assert_eq!(import()["written"], 1, "{existing}");
        assert_eq!(import()["written"], 0, "{existing}");
    };
    for existing in ["beside", "beside", "keep", "replace"] {
        lose_and_import(existing);
        assert!(dev.kv(&["get", "film"]).expect(0).stdout == value, "{existing}");
    }
    dev.kv(&["put", "film", "newer", "--sibling"]).expect(0);
    lose_and_import("beside");
    let report = dev.kv(&["export", text(&file), "--json"]).expect(7).json();
    assert_eq!(report["values"], 2, "the restored value and the newer sibling");
}

#[test]
fn a_get_that_lacks_fragments_counts_them_and_names_the_nodes_that_are_down() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let names = dev.node_names();
    let key = until("a value with two fragments on each node", || {
        let key = format!("film{}", rand::random::<u32>());
        dev.kv_with_input(&["put", &key, "-"], &large(2)).expect(0);
        names.iter().all(|node| fragments(home.path(), node, &key).len() == 2).then_some(key)
    });
    dev.stop();
    let dev = Dev::reopen(home.path(), Some(&names[1]));
    let said = dev.kv(&["get", &key, "--r", "1"]).expect(3).stderr;
    let expected = format!(
        "Cannot read the value: 2 of the 4 fragments needed are reachable. Nodes {} and {} are down.",
        names[0], names[2]
    );
    assert!(said.contains(&expected) && !said.contains("applied"), "{said}");
}

#[test]
fn the_status_names_a_disk_on_which_fragment_writes_fail_until_they_work_again() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    let folder = home.path().join("cluster").join(&dev.node_names()[0]).join("log/fragments");
    let trouble =
        || dev.kv(&["status", "--json"]).json()["nodes"][0]["troubles"][0]["kind"].clone();
    // Replace the directory with a file, because permissions do not restrict root. The path looks writable until a write is tried.
    fs::remove_dir(&folder).and_then(|()| fs::write(&folder, "")).expect("replaced");
    assert_ne!(dev.kv_with_input(&["put", "film", "-"], &large(2)).code, Some(0));
    until("the status names the disk", || (trouble() == "disk_failing").then_some(()));
    assert!(dev.kv(&["status"]).expect(10).text().contains("cannot store large values"));
    dev.kv(&["put", "small", "still works"]).expect(0);

    fs::remove_file(&folder).and_then(|()| fs::create_dir(&folder)).expect("restored");
    until("the status recovers", || trouble().is_null().then_some(()));
    assert_eq!(fs::read_dir(&folder).expect("listed").count(), 0);
    dev.kv_with_input(&["put", "film", "-"], &large(2)).expect(0);
}

#[test]
fn a_healthy_status_means_that_a_node_has_its_fragments_back_and_a_lost_value_is_listed() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let (names, value) = (dev.node_names(), large(2));
    let healthy =
        |dev: &Dev| until("healthy", || (dev.kv(&["status"]).code == Some(0)).then_some(()));
    let remove = |node: &str, key: &str| {
        fragments(home.path(), node, key).iter().for_each(|it| fs::remove_file(it).expect("gone"));
    };
    healthy(&dev);
    for key in ["kept", "lost"] {
        dev.kv_with_input(&["put", key, "-"], &value).expect(0);
    }
    let mut dev = dev;
    for node in &names {
        dev.stop();
        remove(node, "kept");
        remove(node, "lost");
        dev = Dev::reopen(home.path(), None);
        healthy(&dev);
    }
    assert!(dev.kv(&["get", "kept"]).expect(0).stdout == value);
    dev.kv(&["repair", "ls"]).expect(0);

    names.iter().for_each(|node| remove(node, "lost"));
    dev.kv(&["get", "lost"]).expect(7);
    let count = || dev.kv(&["status", "--json"]).json()["large_values"]["lost"].as_u64();
    until("the loss is counted", || (count() == Some(1)).then_some(()));
    dev.kv(&["status"]).expect(10);
    let listed = dev.kv(&["repair", "ls", "--json"]).expect(7).json();
    let lost = serde_json::json!([{ "bucket": "default", "key": "lost", "key_base64": "bG9zdA==", "state": "lost" }]);
    assert_eq!(listed["values"], lost);
}

#[test]
fn with_a_node_down_the_status_promises_no_tolerance_and_a_deleted_value_is_marked() {
    let mut site = Site::start(3);
    fs::write(site.home().join("film"), vec![7; 2 << 20]).expect("written");
    site.patiently(&["put", "film", "--file", "film"]);
    until("all values have full redundancy", || {
        site.kv(&["status"]).text().contains("\nlarge values survive").then_some(())
    });
    site.stop("n3");
    let status = site.kv(&["status"]).text();
    assert!(status.contains("\nat full redundancy, large values survive"), "{status}");

    until("the value is listed", || {
        site.kv(&["repair", "ls"]).text().contains("film").then_some(())
    });
    site.patiently(&["delete", "film"]);
    let listed = site.kv(&["repair", "ls"]).text();
    assert!(!listed.contains("film") || listed.contains("no longer stored"), "{listed}");
}

/// Stores a value of which each of three nodes has two fragments, and returns its key.
fn put_spread(dev: &Dev, home: &Path, value: &[u8]) -> String {
    // A value stays mirrored on two nodes if the third one is slow during the put. So each attempt uses a new value.
    let mut keys = (0..100).map(|number| format!("film{number}"));
    until("a value of which each node has two fragments", || {
        let key = keys.next().expect("one of a hundred values is spread");
        dev.kv_with_input(&["put", &key, "-"], value).expect(0);
        dev.node_names().iter().all(|node| has_two_fragments(home, node, &key)).then_some(key)
    })
}

/// Replaces a file by a link to itself, which cannot be opened, even by root.
fn make_unreadable(file: &Path) {
    let link = file.with_extension("link");
    symlink(file, &link).and_then(|()| fs::rename(&link, file)).expect("replaced");
}

#[test]
fn a_value_with_only_unreadable_fragments_on_a_node_is_named_and_can_be_deleted() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let node = dev.node_names()[1].clone();
    let is_healthy = || (dev.kv(&["status"]).code == Some(0)).then_some(());
    until("healthy", is_healthy);
    let key = put_spread(&dev, home.path(), &large(2));
    for file in fragments(home.path(), &node, &key) {
        make_unreadable(&file);
    }
    dev.kv(&["repair", "key", &key, "--timeout", "60s"]).expect(14);
    until("the value is listed", || {
        let listed = dev.kv(&["repair", "ls", "--json"]).json();
        (listed["values"][0]["key"] == key.as_str()).then_some(())
    });

    dev.kv(&["delete", &key]).expect(0);
    until("its files are gone", || fragments(home.path(), &node, &key).is_empty().then_some(()));
    until("healthy again", is_healthy);
}

#[test]
fn a_fragment_with_read_errors_is_reported_and_is_reconstructed_once_its_file_is_deleted() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let (node, value) = (dev.node_names()[1].clone(), large(2));
    let has_status = |code: i32| (dev.kv(&["status"]).code == Some(code)).then_some(());
    until("healthy", || has_status(0));
    let key = put_spread(&dev, home.path(), &value);
    let file = fragments(home.path(), &node, &key).pop().expect("a fragment");
    make_unreadable(&file);
    let repaired = dev.kv(&["repair", "key", &key, "--json", "--timeout", "60s"]).expect(14).json();
    assert_eq!(repaired["large"][0]["silent"], serde_json::json!([node]));
    let at_risk = serde_json::json!([{ "bucket": "default", "key": key, "key_base64": base64(key.as_bytes()), "state": "at_risk" }]);
    until("the value is listed", || {
        (dev.kv(&["repair", "ls", "--json"]).json()["values"] == at_risk).then_some(())
    });
    dev.kv(&["status"]).expect(10);

    fs::remove_file(&file).expect("removed");
    // If its disk stalls, another node takes the fragment, and may later hand over a different one.
    until("the node has two fragments again", || {
        has_two_fragments(home.path(), &node, &key).then_some(())
    });
    until("healthy again", || has_status(0));
    assert!(dev.kv(&["get", &key]).expect(0).stdout == value);
}
