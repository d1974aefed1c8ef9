//! Sets `KVORUM_COMMIT` to the checked-out commit, for `kv version`, unless the environment already sets it.
//!
//! It reads the repository's files, so the `git` program is not needed. Without a repository the variable stays unset.
#![allow(clippy::disallowed_methods)] // A build script is configured by its environment.

use std::path::{Path, PathBuf};
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-env-changed=KVORUM_COMMIT");
    if env::var_os("KVORUM_COMMIT").is_none()
        && let Some(commit) = commit().as_ref().and_then(|commit| commit.get(..12))
    {
        println!("cargo::rustc-env=KVORUM_COMMIT={commit}");
    }
}

fn commit() -> Option<String> {
    let mut git = PathBuf::from("../.git");
    // In a linked worktree or a submodule, `.git` is a file that names the directory.
    if let Some(link) = read(&git) {
        git = Path::new("..").join(link.strip_prefix("gitdir: ")?);
    }
    let head = read(&git.join("HEAD"))?;
    let Some(branch) = head.strip_prefix("ref: ") else { return Some(head) };
    let shared = git.join(read(&git.join("commondir")).unwrap_or_default());
    read(&shared.join(branch)).or_else(|| {
        let packed = read(&shared.join("packed-refs"))?;
        // The next commit creates the branch's own file, and leaves the packed one unchanged.
        println!("cargo::rerun-if-changed={}", shared.join("refs/heads").display());
        let mut refs = packed.lines().filter_map(|line| line.split_once(' '));
        refs.find(|(_, name)| *name == branch).map(|(commit, _)| commit.to_owned())
    })
}

/// Reads a file and has Cargo watch it. A missing file is not watched, because Cargo would then rebuild every time.
fn read(path: &Path) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    println!("cargo::rerun-if-changed={}", path.display());
    Some(text.trim().to_owned())
}
