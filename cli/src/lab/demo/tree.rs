//! Selects the files that the demo stores.
//!
//! The walk skips `.git`, `target`, links, other file systems, unreadable files and files over the inline limit, and counts each kind. It
//! stops at the demo's limits, however large the tree is.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rustix::fs::OFlags;
use serde::Serialize;

use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::units;

/// Keeps the demo under a minute.
const MAX_FILES: usize = 5_000;

/// The maximum total size. Three copies are written and read back.
const MAX_BYTES: u64 = 64 << 20;

/// The maximum number of directory entries examined, including skipped ones.
const MAX_ENTRIES: usize = 20_000;

/// The key prefix of all stored files.
const PREFIX: &str = "files/";

/// One file to store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TreeFile {
    pub(crate) path: PathBuf,
    /// Its key: the path relative to the root, with slashes.
    pub(crate) key: String,
    /// Its length at the time of the directory walk.
    pub(crate) length: u64,
}

impl TreeFile {
    /// Reads at most `length` bytes without blocking: some kernel files look empty but never end.
    fn read(&self) -> io::Result<Vec<u8>> {
        let file = File::options()
            .read(true)
            .custom_flags(OFlags::NONBLOCK.bits() as i32)
            .open(&self.path)?;
        let mut value = Vec::new();
        file.take(self.length).read_to_end(&mut value)?;
        Ok(value)
    }
}

/// The files that the demo stores, read into memory.
#[derive(Debug)]
pub(crate) struct Sample {
    /// Keys and values.
    pub(crate) files: Vec<(Bytes, Bytes)>,
    pub(crate) skipped: Skipped,
}

/// Counts of skipped files and directories, by reason.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Skipped {
    /// Directories called `.git` or `target`.
    pub(crate) ignored_directories: u64,
    /// Symbolic links, sockets, pipes, devices.
    pub(crate) links_and_special: u64,
    /// Files over the inline limit.
    pub(crate) too_large: u64,
    /// Files and directories that could not be read, or whose path is not UTF-8 or too long for a key.
    pub(crate) unreadable: u64,
    /// Files that would exceed `MAX_FILES` or `MAX_BYTES`.
    pub(crate) over_limit: u64,
    /// Directories on another file system, such as `/proc` below `/`.
    pub(crate) mount_points: u64,
    /// Directories that were not fully listed, because the walk had reached a limit.
    pub(crate) unvisited_directories: u64,
}

impl Skipped {
    /// Formats the non-zero counts.
    pub(crate) fn in_words(&self) -> String {
        let too_large =
            format!("over {}", units::bytes(kvorum_protocol::limits::INLINE_VALUE_BYTES as u64));
        let counts = [
            (self.ignored_directories, ".git or target directories"),
            (self.links_and_special, "links and special files"),
            (self.too_large, too_large.as_str()),
            (self.unreadable, "unreadable"),
            (self.over_limit, "beyond the demo's limit of 5,000 files and 64 MiB"),
            (self.mount_points, "mount points"),
            (self.unvisited_directories, "directories beyond the sample"),
        ];
        let said = counts.iter().filter(|(count, _)| *count > 0);
        let said: Vec<String> =
            said.map(|(count, reason)| format!("{} {reason}", units::count(*count))).collect();
        if said.is_empty() {
            "nothing skipped".to_owned()
        } else {
            format!("skipped: {}", said.join(", "))
        }
    }
}

/// The files below a root, sorted by name. A directory's files come before those of its subdirectories.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tree {
    pub(crate) files: Vec<TreeFile>,
    /// The total size of `files`.
    pub(crate) bytes: u64,
    pub(crate) skipped: Skipped,
}

impl Tree {
    /// Walks the tree below `root`, a directory or a single file.
    ///
    /// # Errors
    /// A usage failure when `root` itself cannot be read.
    pub(crate) fn walk(root: &Path) -> Outcome<Tree> {
        Tree::walk_within(root, MAX_ENTRIES)
    }

    fn walk_within(root: &Path, mut entries_left: usize) -> Outcome<Tree> {
        let kind = fs::metadata(root).map_err(|error| Failure::file("read", root, &error))?;
        let mut tree = Tree::default();
        if kind.is_file() {
            let name =
                root.file_name().map_or_else(Default::default, |name| name.to_string_lossy());
            tree.take(root.to_owned(), name.into_owned(), kind.len());
            return Ok(tree);
        }
        fs::read_dir(root).map_err(|error| Failure::file("read", root, &error))?;
        let mut pending = vec![(root.to_owned(), String::new())];
        while let Some((directory, prefix)) = pending.pop() {
            if entries_left == 0 || tree.skipped.over_limit > 0 {
                tree.skipped.unvisited_directories += 1 + pending.len() as u64;
                break;
            }
            if fs::metadata(&directory).is_ok_and(|found| found.dev() != kind.dev()) {
                tree.skipped.mount_points += 1;
                continue;
            }
            let Ok(mut listing) = fs::read_dir(&directory) else {
                tree.skipped.unreadable += 1;
                continue;
            };
            let mut entries: Vec<fs::DirEntry> =
                listing.by_ref().take(entries_left).flatten().collect();
            entries_left -= entries.len();
            tree.skipped.unvisited_directories += u64::from(listing.next().is_some());
            entries.sort_by_key(fs::DirEntry::file_name);
            let mut below = Vec::new();
            for entry in entries {
                tree.enter(&entry, &prefix, &mut below);
            }
            // The stack is popped from its end: the first directory must be pushed last.
            pending.extend(below.into_iter().rev());
        }
        Ok(tree)
    }

    /// Reads the files, and returns their keys and contents. A file that can no longer be read is counted as skipped.
    pub(crate) fn read(self) -> Sample {
        let mut sample = Sample { files: Vec::new(), skipped: self.skipped };
        for file in self.files {
            match file.read() {
                Ok(value) => {
                    sample.files.push((format!("{PREFIX}{}", file.key).into(), value.into()))
                }
                Err(_) => sample.skipped.unreadable += 1,
            }
        }
        sample
    }

    fn enter(&mut self, entry: &fs::DirEntry, prefix: &str, below: &mut Vec<(PathBuf, String)>) {
        let name = entry.file_name();
        let (Some(name), Ok(kind)) = (name.to_str(), entry.file_type()) else {
            self.skipped.unreadable += 1;
            return;
        };
        let key = format!("{prefix}{name}");
        if kind.is_dir() {
            if matches!(name, ".git" | "target") {
                self.skipped.ignored_directories += 1;
            } else {
                below.push((entry.path(), format!("{key}/")));
            }
        } else if kind.is_file() {
            match entry.metadata() {
                Ok(metadata) => self.take(entry.path(), key, metadata.len()),
                Err(_) => self.skipped.unreadable += 1,
            }
        } else {
            self.skipped.links_and_special += 1;
        }
    }

    fn take(&mut self, path: PathBuf, key: String, length: u64) {
        if length > kvorum_protocol::limits::INLINE_VALUE_BYTES as u64 {
            self.skipped.too_large += 1;
        } else if PREFIX.len() + key.len() > kvorum_protocol::limits::KEY_BYTES {
            self.skipped.unreadable += 1;
        } else if self.files.len() == MAX_FILES || self.bytes + length > MAX_BYTES {
            self.skipped.over_limit += 1;
        } else {
            self.bytes += length;
            self.files.push(TreeFile { path, key, length });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::{Skipped, Tree};

    #[test]
    fn every_file_is_either_taken_or_counted_as_skipped() {
        let root = tempfile::tempdir().expect("a temporary directory");
        let at = |path: &str| root.path().join(path);
        for directory in [".git", "target", "src/deep"] {
            fs::create_dir_all(at(directory)).expect("created");
        }
        fs::write(at(".git/HEAD"), "ref").expect("written");
        fs::write(at("a.txt"), "a").expect("written");
        fs::write(at("src/deep/b.txt"), "bb").expect("written");
        fs::write(at("empty"), "").expect("written");
        fs::write(at("large"), vec![0; kvorum_protocol::limits::INLINE_VALUE_BYTES + 1])
            .expect("written");
        symlink(at("a.txt"), at("link")).expect("linked");

        let tree = Tree::walk(root.path()).expect("walked");
        let keys: Vec<&str> = tree.files.iter().map(|file| file.key.as_str()).collect();
        assert_eq!(keys, ["a.txt", "empty", "src/deep/b.txt"]);
        assert_eq!(tree.bytes, 3);
        let skipped = Skipped {
            ignored_directories: 2,
            links_and_special: 1,
            too_large: 1,
            ..Skipped::default()
        };
        assert_eq!(tree.skipped, skipped);
        assert!(skipped.in_words().contains("1 over 1.0 MiB"), "{}", skipped.in_words());
    }

    #[test]
    fn the_limits_hold_and_what_is_beyond_them_is_counted() {
        let mut tree = Tree::default();
        for number in 0..5_003 {
            tree.take(format!("{number}").into(), format!("{number}"), 1);
        }
        assert_eq!((tree.files.len(), tree.skipped.over_limit), (5_000, 3));
        let mut heavy = Tree::default();
        for number in 0..70 {
            heavy.take(format!("{number}").into(), format!("{number}"), 1 << 20);
        }
        assert_eq!((heavy.files.len(), heavy.skipped.over_limit), (64, 6));
    }

    #[test]
    fn a_missing_root_is_an_error() {
        assert!(Tree::walk("/nonexistent/kvorum".as_ref()).is_err());
    }

    #[test]
    fn the_walk_ends_at_its_limit_and_a_file_is_read_no_further_than_it_was_long() {
        let root = tempfile::tempdir().expect("a temporary directory");
        for directory in ["a", "b", "c"] {
            fs::create_dir(root.path().join(directory)).expect("created");
            for file in 0..10 {
                fs::write(root.path().join(format!("{directory}/{file}")), "x").expect("written");
            }
        }
        let tree = Tree::walk_within(root.path(), 18).expect("walked");
        assert_eq!((tree.files.len(), tree.skipped.unvisited_directories), (15, 2));
        fs::write(root.path().join("a/0"), "grown").expect("written");
        fs::remove_file(root.path().join("a/1")).expect("removed");
        let sample = tree.read();
        assert_eq!(sample.files[0], ("files/a/0".into(), "g".into()));
        assert_eq!((sample.files.len(), sample.skipped.unreadable), (14, 1));
    }
}
