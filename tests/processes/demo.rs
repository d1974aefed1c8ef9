//! `kv demo` on a small directory tree: it succeeds, stops on a signal, and cleans up.

use std::io::{BufRead, BufReader};

use crate::dev::directory;
use crate::kv;
use crate::until::until;
use crate::values::random_bytes;

#[test]
fn the_demo_ends_by_itself_with_everything_accounted_for() {
    let home = directory();
    let (tree, temporary) = (home.path().join("tree"), home.path().join("tmp"));
    std::fs::create_dir_all(tree.join("sub/.git")).expect("created");
    std::fs::create_dir(&temporary).expect("created");
    for (number, name) in ["a.bin", "b.txt", "sub/c.bin", "sub/empty"].iter().enumerate() {
        let length = [70_000, 12, 4096, 0][number];
        std::fs::write(tree.join(name), random_bytes(number as u64, length)).expect("written");
    }
    std::fs::write(tree.join("sub/.git/skipped"), b"x").expect("written");

    let mut command = kv::command(home.path());
    command.env("TMPDIR", &temporary).args(["demo", "--json"]).arg(&tree);
    let run = kv::run(command, b"").expect(0);
    let summary = run.json();
    assert_eq!(summary["files"]["stored"], 4, "{summary}");
    assert_eq!(std::fs::read_dir(&temporary).expect("readable").count(), 0, "nothing is left");
}

#[test]
fn the_demo_names_its_directory_and_stops_on_a_signal() {
    let (home, tree, temporary) = (directory(), directory(), directory());
    std::fs::write(tree.path().join("a"), b"a").expect("written");
    let mut command = kv::command(home.path());
    command.env("TMPDIR", temporary.path()).arg("demo").current_dir(tree.path());
    let mut child = command.spawn().expect("kv starts");
    let mut lines = BufReader::new(child.stderr.take().expect("a pipe")).lines();
    let first = lines.next().expect("a line").expect("text");
    kv::signal(child.id(), "TERM");
    let status = until("the demo ends", || child.try_wait().expect("a child"));
    let name = tree.path().file_name().expect("a name").to_string_lossy();
    assert!(first.contains(&*name), "{first}");
    assert_eq!(status.code(), Some(3));
    assert_eq!(std::fs::read_dir(temporary.path()).expect("readable").count(), 0);
}
