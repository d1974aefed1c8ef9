//! Error messages: nothing is dropped silently, limits are stated, and untrusted text cannot control the terminal.

use std::fs::{self, File};

use crate::dev::{Dev, directory};
use crate::kv;

#[test]
fn impossible_requests_are_reported_with_their_cause() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    let said = |line: &str, code| dev.kv(&line.split(' ').collect::<Vec<_>>()).expect(code).stderr;
    for line in ["bucket create audit -w 2", "bucket set audit -r 1", "bucket ls"] {
        assert!(said(line, 0).contains("kv bucket set audit -w 1"), "{line}");
    }
    assert!(said("bucket set audit -r 1", 0).contains("nothing to change"));
    assert!(said("put k v --bucket audit", 3).contains("the cluster has 1 node"));
    assert!(said("put k v --tag a=1 --tag a=2", 2).contains("given twice"));
    said("get k", 1);

    said("put k v --tag name=\u{202e}fdp.exe", 0);
    for line in [&["stat", "k"][..], &["stat", "k", "--json"], &["ls", "--long", "--quorum"]] {
        let shown = dev.kv(line).expect(0).text();
        assert!(shown.contains("fdp.exe") && !shown.contains('\u{202e}'), "{shown}");
    }
    assert!(said("delete --prefix k --yes -w 2", 2).contains("w must be from 1"));
    said("get k", 0);
    let session = home.path().join("session");
    said(&format!("delete --prefix k --yes --session {}", session.display()), 0);
    assert!(session.exists());
    said(&format!("get k --session {}", session.display()), 1);

    let huge = home.path().join("huge");
    File::create(&huge).and_then(|file| file.set_len((1 << 40) + 1)).expect("a sparse file");
    let huge = huge.to_str().expect("text");
    assert!(dev.kv(&["put", "huge", "--file", huge]).expect(2).stderr.contains("1 TiB"));
}

#[test]
fn a_wrong_file_or_option_is_refused_and_is_not_repeated_raw() {
    let home = directory();
    fs::write(home.path().join("s.toml"), "\"\\u001b[2J\" = 1").expect("written");
    for (line, expected) in [
        ("sim run /dev/zero", "the limit is 1.0 MiB"),
        ("status --config /dev/zero", "the limit is 16.0 MiB"),
        ("node join /dev/zero n4 --at 127.0.0.1:1", "the limit is 16.0 MiB"),
        ("sim run s.toml --color always", "\\u001b[2J"),
        ("cluster init --out c --node a=127.0.0.1:1,zone=x,zone=y", "zone is given twice"),
        ("set k v", "kv put KEY VALUE"),
    ] {
        let mut command = kv::command(home.path());
        command.args(line.split(' ')).current_dir(home.path());
        let said = kv::run(command, b"").expect(2).stderr;
        assert!(said.contains(expected) && !said.contains("\x1b[2J"), "{line}: {said}");
    }
}
