//! The documents, followed literally: every shell block of README.md and docs/ runs as it is printed, and prints what it shows.
//!
//! The blocks of a page run in their order in one shell, in an empty home directory, with `kv` on the path. What needs another machine, root
//! or much time has a stand-in in `documents/` (see `stage.sh`): the machines 10.0.0.1 to 10.0.0.6 are directories and loopback ports.
//!
//! An `sh` block holds commands, each of which has to succeed. A `console` block has `$ ` in front of each command and shows what it prints,
//! where a long hex number stands for any other.

use std::fmt::Write;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::dev::directory;
use crate::kv;
use crate::three_machines::free_bases;
use crate::until::until;

/// Pages that go on where the one before them ends, with the cluster that it made.
const DEPLOYED: [&str; 5] = [
    "docs/deploy.md",
    "docs/certificates.md",
    "docs/monitoring.md",
    "docs/operate.md",
    "docs/upgrade.md",
];

/// The same for the page that changes the members of that cluster.
const CHANGED: [&str; 2] = ["docs/deploy.md", "docs/cluster.md"];

/// The machines that `stage.sh` stands in for.
const MACHINES: usize = 6;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize().expect("the repository")
}

#[test]
fn the_readme_can_be_followed_from_an_empty_home_directory() {
    follow(&["README.md"], false);
}

#[test]
fn the_pages_about_several_machines_can_be_followed_one_after_the_other() {
    follow(&DEPLOYED, false);
}

#[test]
fn a_deployed_cluster_can_be_changed_as_its_page_says() {
    follow(&CHANGED, false);
}

#[test]
fn every_other_page_can_be_followed_beside_a_cluster_of_kv_dev() {
    let mut pages: Vec<String> = fs::read_dir(root().join("docs"))
        .expect("readable")
        .map(|entry| format!("docs/{}", entry.expect("an entry").file_name().display()))
        .filter(|page| page.ends_with(".md"))
        .filter(|page| !DEPLOYED.iter().chain(&CHANGED).any(|other| page == other))
        .filter(|page| !blocks(page).is_empty())
        .collect();
    pages.sort();
    assert!(pages.len() > 5, "{pages:?}");
    for page in &pages {
        follow(&[page], true);
    }
}

/// One command, or the commands of one `sh` block.
struct Block {
    place: String,
    script: String,
    /// What a `console` block shows; its command may fail if it says so.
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

/// Ends what the commands have left running.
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

/// Runs the pages in one shell and compares what their commands print with what they show.
fn follow(pages: &[&str], beside_a_cluster: bool) {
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
    let mut script = "set -eo pipefail\n. \"$STAND_INS/stage.sh\"\n".to_owned();
    if beside_a_cluster {
        script += "kv dev --nodes 3\n";
    }
    for (number, Block { place, script: commands, shown }) in blocks.iter().enumerate() {
        write!(script, "echo '== {place}' >&2\n{{\n{commands}}}").expect("a string");
        script += &match shown {
            Some(_) => format!(" >\"$STAGE/printed/{number}\" 2>&1 || true\n"),
            None => " >&2\n".to_owned(),
        };
    }
    let seed = if pages == CHANGED { 98 } else { 99 };
    let ports: Vec<String> = free_bases(seed, MACHINES).iter().map(u16::to_string).collect();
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

/// `text` with `#` in place of each long hex number, and without the line ends at its end.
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
