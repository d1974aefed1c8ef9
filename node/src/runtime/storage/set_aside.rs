//! Checks who owns a log, and sets unreadable logs aside.
//!
//! An unreadable log is never deleted. Its directory is renamed, with the reason in the name, or its files move to a subdirectory if it is
//! a mount point. The node starts with an empty log, and its missing keys count for no quorum until it has rebuilt them. An I/O error stops
//! the node instead, because the disk may recover.
//!
//! A file in the log's directory names its owner. A node never opens or sets aside another node's log, so swapping two disks by mistake
//! loses no data.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use kvorum_ring::NodeId;

use crate::config::Config;
use crate::runtime::error::RunError;
use crate::runtime::limits;
use crate::runtime::storage::directory::{replace, sync_directory};

/// The file that says whose log it is.
pub(super) const OWNER_FILE: &str = "owner";

/// Present if the directory is the root of a file system.
const LOST_AND_FOUND: &str = "lost+found";

/// The subdirectory of the log's directory that holds fragments. It stays in use when the log is set aside.
pub(crate) const FRAGMENTS: &str = "fragments";

/// The suffix of a log that was set aside.
const ASIDE: &str = ".set-aside-";

fn owner_of(config: &Config) -> (NodeId, &str) {
    (config.node.id, &config.cluster.name)
}

/// The first line of an owner file.
pub(super) fn owner_line(config: &Config) -> String {
    let (node, cluster) = owner_of(config);
    format!("{node} of {cluster}")
}

/// Checks that a log belongs to this node or is unclaimed.
///
/// # Errors
/// [`RunError::OtherOwner`] names the log's owner.
pub(crate) fn check_owner(log: &Path, config: &Config) -> Result<(), RunError> {
    let path = log.join(OWNER_FILE);
    let text = match fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(RunError::file(path)(error)),
    };
    // A damaged file identifies no owner. It is rewritten once the log is open.
    let text = String::from_utf8_lossy(&text);
    let named = text.lines().next().and_then(|line| line.split_once(" of "));
    let owner = named.and_then(|(node, cluster)| Some((node.parse().ok()?, cluster)));
    match owner {
        Some(owner) if owner != owner_of(config) => {
            let (node, cluster) = (owner.0, owner.1.to_owned());
            Err(RunError::OtherOwner { path: log.to_owned(), node, cluster })
        }
        _ => Ok(()),
    }
}

/// Records this node as the log's owner.
pub(crate) fn note_owner(log: &Path, config: &Config) -> Result<(), RunError> {
    let path = log.join(OWNER_FILE);
    let text = format!("{}\n", owner_line(config));
    match fs::read(&path) {
        Ok(noted) if noted == text.as_bytes() => Ok(()),
        _ => replace(&path, text.as_bytes()).map_err(RunError::file(path)),
    }
}

/// The log's directory with symbolic links resolved.
pub(super) fn place_of(log: &Path) -> PathBuf {
    fs::canonicalize(log).unwrap_or_else(|_| log.to_owned())
}

/// The sorted names of the set-aside logs next to or inside the log's directory.
pub(crate) fn found(log: &Path) -> Result<Vec<String>, RunError> {
    let log = place_of(log);
    let (Some(parent), Some(name)) = (log.parent(), log.file_name()) else {
        return Ok(Vec::new());
    };
    let prefix = format!("{}{ASIDE}", name.to_string_lossy());
    let mut names = Vec::new();
    for place in [parent, &log] {
        let entries = match fs::read_dir(place) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(RunError::file(place)(error)),
        };
        for entry in entries {
            let name = entry.map_err(RunError::file(place))?.file_name();
            names.extend(name.to_str().filter(|name| name.starts_with(&prefix)).map(str::to_owned));
        }
    }
    names.sort();
    Ok(names)
}

/// Moves a log aside, leaving only its fragments in place. Returns the new location.
///
/// # Errors
/// [`RunError::TooManySetAside`] at the limit, so that an operator investigates before set-aside logs fill the disk.
pub(crate) fn set_aside(log: &Path, reason: &str) -> Result<PathBuf, RunError> {
    let earlier = found(log)?;
    if earlier.len() >= limits::SET_ASIDE {
        return Err(RunError::TooManySetAside { path: log.to_owned(), count: earlier.len() });
    }
    let log = &place_of(log);
    let name = log.file_name().unwrap_or_default().to_string_lossy();
    let free = (1..).find(|number| {
        let taken = format!("{name}{ASIDE}{number}-");
        !earlier.iter().any(|name| name.starts_with(&taken))
    });
    let number = free.unwrap_or(earlier.len() + 1);
    let aside = format!("{name}{ASIDE}{number}-{reason}");
    let beside = log.with_file_name(&aside);
    match fs::rename(log, &beside) {
        Ok(()) => {
            let replaced = fs::create_dir(log).and_then(|()| keep_fragments(&beside, log));
            replaced.map_err(RunError::file(log)).map(|()| beside)
        }
        Err(_) => move_within(log, &aside).map_err(RunError::file(log)),
    }
}

/// Moves the fragments from the set-aside log back into the new log's directory.
fn keep_fragments(aside: &Path, log: &Path) -> io::Result<()> {
    match fs::rename(aside.join(FRAGMENTS), log.join(FRAGMENTS)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    sync_directory(Some(aside))?;
    sync_directory(Some(log))?;
    sync_directory(log.parent())
}

/// Moves a log into a new subdirectory, except for logs set aside earlier, fragments and `lost+found`.
fn move_within(log: &Path, aside: &str) -> io::Result<PathBuf> {
    let within = log.join(aside);
    fs::create_dir(&within)?;
    for entry in fs::read_dir(log)? {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name()))?;
        let stays = [LOST_AND_FOUND, FRAGMENTS].iter().any(|kept| name == *kept)
            || name.to_string_lossy().contains(ASIDE);
        if !stays {
            fs::rename(path, within.join(name))?;
        }
    }
    sync_directory(Some(&within))?;
    sync_directory(Some(log))?;
    Ok(within)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{FRAGMENTS, found, move_within, set_aside};
    use crate::runtime::RunError;
    use crate::runtime::limits;

    #[test]
    fn what_is_set_aside_stays_beside_with_its_reason_and_only_a_few_times() {
        let root = tempfile::tempdir().unwrap();
        let log = root.path().join("log");
        fs::create_dir(&log).unwrap();
        for number in 1..=limits::SET_ASIDE {
            fs::write(log.join("0.main"), b"kept").unwrap();
            fs::create_dir_all(log.join(FRAGMENTS)).unwrap();
            let aside = set_aside(&log, "unreadable").unwrap();
            assert_eq!(aside, root.path().join(format!("log.set-aside-{number}-unreadable")));
            assert_eq!(fs::read(aside.join("0.main")).unwrap(), b"kept");
            let left = fs::read_dir(&log).unwrap().map(|entry| entry.unwrap().file_name());
            assert!(left.eq([FRAGMENTS]), "an empty one takes its place, with the large values");
            assert_eq!(found(&log).unwrap().len(), number);
        }
        let refused = set_aside(&log, "unreadable");
        assert!(
            matches!(refused, Err(RunError::TooManySetAside { count, .. }) if count == limits::SET_ASIDE)
        );
        assert!(log.exists(), "and nothing was touched");
    }

    #[test]
    fn a_mount_point_keeps_what_is_set_aside_within_it() {
        let root = tempfile::tempdir().unwrap();
        let log = root.path().join("log");
        fs::create_dir_all(log.join("lost+found")).unwrap();
        fs::create_dir_all(log.join(FRAGMENTS)).unwrap();
        for number in 1..=2 {
            fs::write(log.join("0.main"), b"kept").unwrap();
            let name = format!("log.set-aside-{number}-unreadable");
            let within = move_within(&log, &name).unwrap();
            assert_eq!(fs::read(within.join("0.main")).unwrap(), b"kept");
            assert!(log.join("lost+found").exists() && !log.join("0.main").exists());
            assert!(log.join(FRAGMENTS).exists());
            assert_eq!(found(&log).unwrap().len(), number);
        }
    }

    #[test]
    fn a_log_behind_a_link_is_set_aside_on_its_own_disk() {
        let root = tempfile::tempdir().unwrap();
        let (disk, link) = (root.path().join("disk"), root.path().join("log"));
        fs::create_dir_all(disk.join("data")).unwrap();
        std::os::unix::fs::symlink(disk.join("data"), &link).unwrap();
        fs::write(link.join("0.main"), b"kept").unwrap();
        let aside = set_aside(&link, "unreadable").unwrap();
        assert!(aside.starts_with(fs::canonicalize(&disk).unwrap()), "{}", aside.display());
        assert_eq!(fs::read_dir(&link).unwrap().count(), 0);
        assert_eq!(found(&link).unwrap().len(), 1);
    }
}
