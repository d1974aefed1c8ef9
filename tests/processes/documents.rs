//! Runs the shell blocks of README.md, CONTRIBUTING.md and docs/, and compares their output with what the pages show.
//!
//! A page's blocks run in order in one shell, in an empty home directory. `documents/stage.sh` replaces commands that need other machines,
//! root or much time: the machines 10.0.0.1 to 10.0.0.6 become local directories and loopback ports.
//!
//! Every command of an `sh` block must succeed. In a `console` block, each command starts with `$ ` and is followed by its output, in which
//! any long hex number matches any other.

use std::fmt::Write;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::dev::directory;
use crate::kv;
use crate::site::free_base;
use crate::until::until;

/// Pages that need no cluster, or start their own.
const STANDALONE: [&str; 3] = ["README.md", "CONTRIBUTING.md", "docs/quick-start.md"];

/// Pages that run in this order, on the cluster that the first one deploys.
const DEPLOYED: [&str; 6] = [
    "docs/operate/deploy.md",
    "docs/operate/tokens.md",
    "docs/operate/certificates.md",
    "docs/operate/monitoring.md",
    "docs/operate/maintenance.md",
    "docs/operate/upgrade.md",
];

/// The page on membership changes runs on a separate deployment.
const CHANGED: [&str; 2] = ["docs/operate/deploy.md", "docs/operate/cluster.md"];

/// Each of these folders has its own test, so that they run in parallel. One more test covers all other pages.
const FOLDERS: [&str; 3] = ["docs/use/", "docs/operate/", "docs/internals/"];

/// The number of machines that `stage.sh` emulates.
const MACHINES: usize = 6;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the repository")
}

#[test]
fn the_first_pages_work_in_an_empty_home_directory() {
    for page in STANDALONE {
        follow(&[page], "", &[]);
    }
}

#[test]
fn a_cluster_can_be_deployed_and_operated_as_documented() {
    follow(&DEPLOYED, "", &[(); MACHINES].map(|()| free_base()));
}

#[test]
fn a_deployed_cluster_can_be_changed_as_documented() {
    follow(&CHANGED, "", &[(); MACHINES].map(|()| free_base()));
}

#[test]
fn the_pages_for_users_work_with_kv_dev() {
    follow_with_kv_dev(|page| page.starts_with(FOLDERS[0]));
}

#[test]
fn the_pages_for_operators_work_with_kv_dev() {
    follow_with_kv_dev(|page| page.starts_with(FOLDERS[1]));
}

#[test]
fn the_pages_about_internals_work_with_kv_dev() {
    follow_with_kv_dev(|page| page.starts_with(FOLDERS[2]));
}

#[test]
fn all_other_pages_work_with_kv_dev() {
    follow_with_kv_dev(|page| !FOLDERS.iter().any(|folder| page.starts_with(folder)));
}

/// Runs each selected page against a fresh `kv dev` cluster, unless one of the lists above names it.
fn follow_with_kv_dev(is_selected: impl Fn(&str) -> bool) {
    let listed = [&STANDALONE[..], &DEPLOYED, &CHANGED].concat();
    let mut pages = pages_under("docs");
    pages.retain(|page| is_selected(page) && !listed.contains(&page.as_str()));
    pages.retain(|page| !blocks(page).is_empty());
    pages.sort();
    assert!(!pages.is_empty(), "no selected page has a shell block");
    for page in &pages {
        follow(&[page], "kv dev --nodes 3", &[]);
    }
}

/// The Markdown files in a folder and its subfolders, as paths from the repository's root.
fn pages_under(folder: &str) -> Vec<String> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(root().join(folder)).expect("readable") {
        let entry = entry.expect("an entry");
        let path = format!("{folder}/{}", entry.file_name().display());
        if entry.path().is_dir() {
            pages.extend(pages_under(&path));
        } else if path.ends_with(".md") {
            pages.push(path);
        }
    }
    pages
}

/// One command, or the commands of one `sh` block.
struct Block {
    place: String,
    script: String,
    /// The expected output of a `console` command, whose exit code is not checked.
    shown: Option<String>,
}

/// The shell blocks of a page.
fn blocks(page: &str) -> Vec<Block> {
    let text = fs::read_to_string(root().join(page)).expect("readable");
    let mut found: Vec<Block> = Vec::new();
    let mut language = None;
    for (number, line) in text.lines().enumerate() {
        let place = format!("{page}:{}", number + 1);
        let new = |script: &str, shown| Block { place, script: format!("{script}\n"), shown };
        if let Some(after) = line.strip_prefix("```") {
            language = if language.is_none() { Some(after) } else { None };
            if language == Some("sh") {
                found.push(new("", None));
            }
            continue;
        }
        match (language, line.strip_prefix("$ ")) {
            (Some("sh"), _) => {
                let block = found.last_mut().expect("it has begun");
                writeln!(block.script, "{line}").expect("a string");
            }
            (Some("console"), Some(command)) => found.push(new(command, Some(String::new()))),
            (Some("console"), None) => {
                let block = found.last_mut().expect("a command comes first");
                let shown = block.shown.as_mut().expect("of a console");
                writeln!(shown, "{line}").expect("a string");
            }
            _ => {}
        }
    }
    found
}

/// Stops the processes that the commands left running.
struct Stage(PathBuf);

impl Drop for Stage {
    fn drop(&mut self) {
        let pids = fs::read_to_string(self.0.join("pids")).unwrap_or_default();
        let pids: Vec<u32> = pids.lines().filter_map(|line| line.parse().ok()).collect();
        pids.iter().for_each(|pid| kv::signal(*pid, "TERM"));
        until("what the documents started ends", || {
            (!pids.iter().any(|pid| kv::is_running(*pid))).then_some(())
        });
    }
}

/// Runs `setup` and then the pages in one shell, and checks their output. `ports` are the base ports of the machines that they use.
fn follow(pages: &[&str], setup: &str, ports: &[u16]) {
    let place = directory();
    let stage = Stage(place.path().to_owned());
    let (home, printed) = (place.path().join("home"), place.path().join("printed"));
    let checkout = home.join("kvorum");
    fs::create_dir_all(&checkout).expect("created");
    fs::create_dir(&printed).expect("created");
    for part in ["LICENSE", "cli", "client", "docs"] {
        symlink(root().join(part), checkout.join(part)).expect("linked");
    }
    let blocks: Vec<Block> = pages.iter().flat_map(|page| blocks(page)).collect();
    assert!(!blocks.is_empty(), "{pages:?} have no shell block");
    let mut script = format!("set -eo pipefail\n. \"$STAND_INS/stage.sh\"\n{setup}\n");
    for (number, Block { place, script: commands, shown }) in blocks.iter().enumerate() {
        write!(script, "echo '== {place}' >&2\n{{\n{commands}}}").expect("a string");
        script += &match shown {
            Some(_) => format!(" >\"$STAGE/printed/{number}\" 2>&1 || true\n"),
            None => " >&2\n".to_owned(),
        };
    }
    let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
    let mut shell = Command::new("bash");
    shell.args(["-c", &script]).current_dir(&checkout);
    shell.env_clear().env("HOME", &home).env("PATH", std::env::var_os("PATH").expect("a path"));
    shell.env("KV", kv::binary()).env("STAGE", place.path()).env("PORTS", ports.join(" "));
    shell.env("STAND_INS", root().join("tests/processes/documents"));
    shell.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let run = kv::run(shell, b"");
    assert!(run.code == Some(0), "ended with {:?}\n{}", run.code, run.stderr);
    for (number, block) in blocks.iter().enumerate() {
        if let Some(shown) = &block.shown {
            let said = fs::read_to_string(printed.join(number.to_string())).expect("readable");
            let (shown, said) = (unnumbered(shown), unnumbered(&said));
            assert_eq!(shown, said, "{}: {}", block.place, block.script);
        }
    }
    drop(stage);
}

/// `text` with `#` in place of each long hex number, and without trailing whitespace.
fn unnumbered(text: &str) -> String {
    let digit = |letter: char| letter.is_ascii_hexdigit();
    let parts = text.trim_end().split_inclusive(|letter| !digit(letter));
    parts
        .map(|part| match part.trim_start_matches(digit) {
            rest if part.len() >= 16 + rest.len() => format!("#{rest}"),
            _ => part.to_owned(),
        })
        .collect()
}
