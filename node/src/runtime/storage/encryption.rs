//! Checks the setting `encryption = "dm-crypt"`: all files of the node must be on devices that dm-crypt encrypts.
//!
//! sysfs shows how block devices are stacked. A device counts if it is a dm-crypt mapping, or if everything beneath it counts, as with LVM
//! or RAID over LUKS. The cipher is not checked.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use kvorum_protocol::message::DiskEncryption;
use rustix::fs::{major, minor};

use crate::config::Config;
use crate::runtime::error::RunError;
use crate::runtime::storage::fragments_path::FragmentsPath;

/// How cryptsetup begins the ids of mappings that encrypt. Those of dm-verity and dm-integrity also begin with `CRYPT-`.
const ENCRYPTING: [&str; 6] = [
    "CRYPT-LUKS1-",
    "CRYPT-LUKS2-",
    "CRYPT-PLAIN-",
    "CRYPT-TCRYPT-",
    "CRYPT-BITLK-",
    "CRYPT-LOOPAES-",
];

/// Refuses a node whose setting claims dm-crypt, unless sysfs confirms that. `root` is the node's directory.
pub(crate) fn check(root: &Path, config: &Config) -> Result<(), RunError> {
    check_with(Path::new("/sys/dev/block"), root, config)
}

fn check_with(devices: &Path, root: &Path, config: &Config) -> Result<(), RunError> {
    if config.store.encryption != Some(DiskEncryption::DmCrypt) {
        return Ok(());
    }
    let paths = &config.paths;
    let certificates = root.join(&paths.certificates);
    let all = [
        root.to_owned(),
        root.join(&paths.log),
        root.join(&paths.index),
        FragmentsPath::of(root, config).path,
        root.join(&paths.context_keys),
        // It may be a link to another disk.
        certificates.join("node.key"),
        certificates,
    ];
    match all.into_iter().find(|path| !device_of(devices, path).is_some_and(|it| is_encrypted(&it)))
    {
        Some(path) => Err(RunError::NotOnDmCrypt { path }),
        None => Ok(()),
    }
}

/// The directory in sysfs of the device that has a path, or will have it once it is created.
fn device_of(devices: &Path, path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let device = path.ancestors().find_map(|it| it.metadata().ok())?.dev();
    devices.join(format!("{}:{}", major(device), minor(device))).canonicalize().ok()
}

fn is_encrypted(device: &Path) -> bool {
    let id = fs::read_to_string(device.join("dm/uuid")).unwrap_or_default();
    if ENCRYPTING.iter().any(|start| id.starts_with(start)) {
        return true;
    }
    if device.join("partition").exists() {
        return device.parent().is_some_and(is_encrypted);
    }
    let Ok(beneath) = fs::read_dir(device.join("slaves")) else { return false };
    let beneath =
        Vec::from_iter(beneath.map(|entry| entry.and_then(|it| it.path().canonicalize())));
    !beneath.is_empty()
        && beneath.iter().all(|device| device.as_ref().is_ok_and(|it| is_encrypted(it)))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, symlink};
    use std::path::{Path, PathBuf};

    use kvorum_protocol::message::DiskEncryption;
    use rustix::fs::{major, minor};

    use super::{check_with, is_encrypted};
    use crate::runtime::cluster::tests::config;
    use crate::runtime::error::RunError;

    /// Makes a device's directory as sysfs has it.
    fn device(sysfs: &Path, name: &str, id: &str, beneath: &[&PathBuf]) -> PathBuf {
        let device = sysfs.join(name);
        fs::create_dir_all(device.join("slaves")).unwrap();
        if !id.is_empty() {
            fs::create_dir(device.join("dm")).unwrap();
            fs::write(device.join("dm/uuid"), format!("{id}\n")).unwrap();
        }
        for other in beneath {
            symlink(other, device.join("slaves").join(other.file_name().unwrap())).unwrap();
        }
        device
    }

    #[test]
    fn a_device_counts_only_if_everything_beneath_it_is_encrypted() {
        let sysfs = tempfile::tempdir().unwrap();
        let device = |name, id, beneath: &[&PathBuf]| device(sysfs.path(), name, id, beneath);
        let (one, other) = (device("sda", "", &[]), device("sdb", "", &[]));
        let luks = device("dm-0", "CRYPT-LUKS2-5e1f-data", &[&one]);
        let volume = device("dm-1", "LVM-abc", &[&luks]);
        let raid = device("md0", "", &[&luks]);
        let partition = raid.join("md0p1");
        fs::create_dir(&partition).unwrap();
        fs::write(partition.join("partition"), "1\n").unwrap();
        assert_eq!([&luks, &volume, &raid, &partition].map(|it| is_encrypted(it)), [true; 4]);

        let half = device("dm-2", "LVM-def", &[&luks, &other]);
        let verity = device("dm-3", "CRYPT-VERITY-77aa-root", &[&other]);
        assert_eq!([&one, &half, &verity].map(|it| is_encrypted(it)), [false; 3]);
    }

    #[test]
    fn every_path_of_the_node_is_checked() {
        let (sysfs, root) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let number = root.path().metadata().unwrap().dev();
        let name = format!("{}:{}", major(number), minor(number));
        device(sysfs.path(), &name, "CRYPT-LUKS2-5e1f-data", &[]);
        let mut config = config(1);
        config.store.encryption = Some(DiskEncryption::DmCrypt);
        assert!(check_with(sysfs.path(), root.path(), &config).is_ok());

        let elsewhere = PathBuf::from("/dev/not-created-yet");
        for change in 0..5 {
            let mut config = config.clone();
            let paths = &mut config.paths;
            match change {
                0 => paths.log = elsewhere.clone(),
                1 => paths.index = elsewhere.clone(),
                2 => paths.fragments = Some(elsewhere.clone()),
                3 => paths.context_keys = elsewhere.clone(),
                _ => paths.certificates = elsewhere.clone(),
            }
            let refused = check_with(sysfs.path(), root.path(), &config);
            assert!(
                matches!(refused, Err(RunError::NotOnDmCrypt { path }) if path.starts_with(&elsewhere))
            );
        }
    }
}
