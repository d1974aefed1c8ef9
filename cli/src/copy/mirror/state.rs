//! The mirror's directory. Losing it costs time, and needs `--overwrite`.
//!
//! `members.json` identifies source and target by their nodes. `BUCKET.pairs` lists keys in order, each with a digest of the source and one
//! of the target that were read as equal. A damaged pair matches nothing, so it only causes a read. `BUCKET.generation` has the generation of the
//! source's bucket that the target's is a copy of, and `BUCKET.target` that of the copy. `BUCKET.disks` has the ids of the source's disks
//! that have the bucket's keys, and `BUCKET.catalog-disks` of those that have its settings. `BUCKET.target-disks` has the target's.
//! `BUCKET.created` has the keys that were [created](super::created) in the target before a scan had counted its deletes, and
//! `BUCKET.kept` those that it [keeps](super::kept) after an upgrade. `BUCKET.missing` exists if the source has lacked the whole bucket.
//! `BUCKET.absent` exists once the operator has accepted that the source may have lost the bucket, and `BUCKET.doubt` while it may have lost an
//! S3 configuration that the mirror could not read.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kvorum_client::Client;
use kvorum_protocol::{BucketName, Key};
use serde::de::DeserializeOwned;

use crate::copy::directory::{create_private, warn_of_other_owner};
use crate::copy::mirror::MirrorArguments;
use crate::copy::mirror::losses::Complete;
use crate::copy::{is_same_cluster, members};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{open_state, read_state, write_state};
use crate::terminal::output::Output;

const MEMBERS: &str = "members.json";

pub(super) struct State {
    directory: PathBuf,
    _lock: File,
}

impl State {
    /// Refuses a directory that belongs to other clusters, or to the opposite direction.
    pub(super) async fn open(
        clients: [&Client; 2],
        options: &MirrorArguments,
        output: Output,
    ) -> Outcome<State> {
        let directory = options.state.as_path();
        let [source, target] = clients;
        if !members(source).is_disjoint(&members(target)) {
            return Err(Failure::usage("source and target are the same cluster")
                .advise("--to names the target, and --config or --endpoint the source."));
        }
        let unusable = |error| Failure::file("use", directory, &error);
        let lock =
            create_private(directory).and_then(|()| File::open(directory)).map_err(unusable)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => Failure::new(
                ExitCode::Refused,
                format!("another mirror is using {}", directory.display()),
            ),
            TryLockError::Error(error) => Failure::file("lock", directory, &error),
        })?;
        warn_of_other_owner(directory, MEMBERS, output);
        let saved = read_state(&directory.join(MEMBERS))?;
        let known = saved.as_ref().and_then(|it| serde_json::from_slice(it).ok());
        // A damaged file of the mirror's own is no JSON at all.
        let is_json = |it: &Vec<u8>| serde_json::from_slice::<serde_json::Value>(it).is_ok();
        if known.is_none() && saved.as_ref().is_some_and(is_json) {
            let message = format!("{} is not a mirror's file", directory.join(MEMBERS).display());
            return Err(Failure::usage(message).advise("Give --state a directory of its own."));
        }
        let is_damaged = saved.is_some() && known.is_none();
        let [from, to]: [BTreeSet<String>; 2] = known.unwrap_or_default();
        if !is_same_cluster(source, &from).await || !is_same_cluster(target, &to).await {
            // The other files are removed with it, so a loss that they show would be copied.
            if is_damaged && !options.accepts_losses() {
                let message = format!("{} is damaged", directory.join(MEMBERS).display());
                return Err(Failure::new(ExitCode::Refused, message)
                    .advise("Check that source and target are not swapped, and back up the target. --once --overwrite then makes it equal to the source again, even if that has lost data."));
            }
            if saved.is_some() && !options.overwrite {
                return Err(Failure::new(ExitCode::Refused, format!("{} belongs to a mirror with another source or target", directory.display()))
                    .advise("Check that source and target are not swapped. For a new mirror, give --state a new directory."));
            }
            let files = bucket_files(directory).map_err(unusable)?;
            if let (None, Some(foreign)) = (&saved, files.first()) {
                let message =
                    format!("the mirror would take {} for one of its own files", foreign.display());
                return Err(Failure::usage(message).advise("Give --state a directory of its own."));
            }
            for file in files {
                fs::remove_file(&file).map_err(unusable)?;
            }
        }
        Ok(State { directory: directory.into(), _lock: lock })
    }

    pub(super) fn save_members(&self, clients: [&Client; 2]) -> Outcome<()> {
        let bytes = serde_json::to_vec(&clients.map(members)).expect("they are text");
        write_if_changed(&self.directory.join(MEMBERS), &bytes)
    }

    fn path(&self, bucket: &BucketName) -> PathBuf {
        self.directory.join(format!("{bucket}.pairs"))
    }

    /// Whether this bucket has been mirrored before.
    pub(super) fn knows(&self, bucket: &BucketName) -> bool {
        self.path(bucket).exists()
    }

    /// The buckets that have been mirrored before.
    pub(super) fn known_buckets(&self) -> Outcome<Vec<BucketName>> {
        let files = bucket_files(&self.directory)
            .map_err(|error| Failure::file("read", &self.directory, &error))?;
        let mut buckets = Vec::new();
        for file in files {
            let name = file.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
            buckets.extend(name.filter(|name| self.path(name) == file));
        }
        Ok(buckets)
    }

    pub(super) fn knows_any_bucket(&self) -> Outcome<bool> {
        Ok(!self.known_buckets()?.is_empty())
    }

    fn generation_path(&self, bucket: &BucketName) -> PathBuf {
        self.directory.join(format!("{}.generation", bucket.plain()))
    }

    /// Whether the target has a copy of another generation of this bucket. The name is a pinned one.
    pub(super) fn is_replaced(&self, bucket: &BucketName) -> Outcome<bool> {
        let saved = read_json::<u64>(&self.generation_path(bucket))?;
        Ok(saved.is_some_and(|saved| saved != generation(bucket)))
    }

    /// Whether this bucket of the target is the one that was mirrored to, and no later one of its name. The name is a pinned one.
    pub(super) fn is_copy(&self, target: &BucketName) -> Outcome<bool> {
        let copy = self.generation_of_copy(target)?;
        Ok(self.knows(&target.plain()) && copy.is_none_or(|copy| copy == generation(target)))
    }

    /// Whether this bucket of the target is older than the one that was mirrored to. A loss of disks can bring back a deleted bucket.
    pub(super) fn precedes_copy(&self, target: &BucketName) -> Outcome<bool> {
        Ok(self.generation_of_copy(target)?.is_some_and(|copy| generation(target) < copy))
    }

    fn generation_of_copy(&self, target: &BucketName) -> Outcome<Option<u64>> {
        read_json(&self.generation_path(target).with_extension("target"))
    }

    /// Records the generations of two pinned names as those of a bucket and its copy.
    pub(super) fn save_generations(&self, source: &BucketName, target: &BucketName) -> Outcome<()> {
        let path = self.generation_path(source);
        write_if_changed(
            &path.with_extension("target"),
            generation(target).to_string().as_bytes(),
        )?;
        write_if_changed(&path, generation(source).to_string().as_bytes())
    }

    /// The file of the source's disks that have a bucket's keys. It is missing if an earlier release has written the pairs, or if the
    /// operator has deleted a damaged one. A loss may then have gone unnoticed.
    pub(super) fn disks(&self, bucket: &BucketName) -> Outcome<PathBuf> {
        let file = self.path(bucket).with_extension("disks");
        if self.knows(bucket) && open_state(&file)?.is_none() {
            Complete::unrecorded().save(&file)?;
        }
        Ok(file)
    }

    /// The file of the source's disks that have a bucket's settings.
    pub(super) fn catalog_disks(&self, bucket: &BucketName) -> PathBuf {
        self.path(bucket).with_extension("catalog-disks")
    }

    /// Call this once the source is known to have deleted a bucket, which then has no settings to lose.
    pub(super) fn forget_catalog_disks(&self, bucket: &BucketName) -> Outcome<()> {
        remove_if_present(&self.path(bucket).with_extension("absent"))?;
        Complete::deleted().save(&self.catalog_disks(bucket))
    }

    /// Records that the source may have lost this bucket. A new one of its name may look like the old one.
    pub(super) fn note_missing(&self, bucket: &BucketName) -> Outcome<()> {
        write_if_changed(&self.path(bucket).with_extension("missing"), b"missing")
    }

    /// Records that the operator has accepted a source that may have lost this bucket.
    pub(super) fn accept_absence(&self, bucket: &BucketName) -> Outcome<()> {
        remove_if_present(&self.path(bucket).with_extension("missing"))?;
        write_if_changed(&self.path(bucket).with_extension("absent"), b"accepted")
    }

    pub(super) fn is_absence_accepted(&self, bucket: &BucketName) -> Outcome<bool> {
        Ok(read_state(&self.path(bucket).with_extension("absent"))?.is_some())
    }

    pub(super) fn is_configuration_in_doubt(&self, bucket: &BucketName) -> Outcome<bool> {
        Ok(read_state(&self.path(bucket).with_extension("doubt"))?.is_some())
    }

    pub(super) fn set_configuration_in_doubt(
        &self,
        bucket: &BucketName,
        is_in_doubt: bool,
    ) -> Outcome<()> {
        let file = self.path(bucket).with_extension("doubt");
        if is_in_doubt {
            write_if_changed(&file, b"S3 configuration")
        } else {
            remove_if_present(&file)
        }
    }

    /// Call this before a bucket is created in the target. An empty bucket needs no protection from the source's losses.
    pub(super) fn forget_disks(&self, bucket: &BucketName) -> Outcome<()> {
        if self.knows(bucket) {
            Complete::default().save(&self.disks(bucket)?)?;
        }
        for extension in ["target-disks", "kept", "missing", "absent", "doubt", "catalog-disks"] {
            remove_if_present(&self.path(bucket).with_extension(extension))?;
        }
        Ok(())
    }

    /// The file of a bucket's pairs. It is created before the first write to the target, after the file of the source's disks.
    pub(super) fn pairs(&self, bucket: &BucketName) -> Outcome<PathBuf> {
        if open_state(&self.path(bucket))?.is_none() {
            Complete::default().save(&self.disks(bucket)?)?;
            write_state(&self.path(bucket), &[])?;
        }
        Ok(self.path(bucket))
    }
}

/// Reads a file that protects the target's keys. A damaged one must not pass for a first run, or for a new bucket.
pub(super) fn read_json<T: DeserializeOwned>(file: &Path) -> Outcome<Option<T>> {
    let Some(bytes) = read_state(file)? else { return Ok(None) };
    let content = serde_json::from_slice(&bytes).map_err(|_| {
        Failure::new(ExitCode::Refused, format!("{} is damaged", file.display()))
            .advise("Without it, the mirror may copy what the source has lost. Back up the target, and compare the bucket's settings and keys in both clusters.")
            .advise("Then delete this file, and run the mirror again.")
    })?;
    Ok(Some(content))
}

/// Makes the `new` file a bucket's `pairs`, dated by the start of the scan that has found them.
pub(super) fn replace_pairs(
    pairs: &Path,
    (new, file): (&Path, File),
    scan_began: SystemTime,
) -> io::Result<()> {
    // Best effort: only its owner may date a file. Its creation then stands for the start.
    let _ = file.set_modified(scan_began);
    fs::rename(new, pairs)
}

/// The time since the scan began that has found these `pairs`. Release 2c35ca4 created the file then, and modified it later.
pub(super) fn age_ms(pairs: &Path) -> Outcome<u64> {
    let unreadable = |error| Failure::file("read", pairs, &error);
    let metadata = fs::metadata(pairs).map_err(unreadable)?;
    let modified = metadata.modified().map_err(unreadable)?;
    let began = metadata.created().map_or(modified, |created| created.min(modified));
    Ok(began.elapsed().map_or(0, |age| age.as_millis() as u64))
}

/// The files that have the extension of a bucket's state.
fn bucket_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    const EXTENSIONS: [&str; 12] = [
        "pairs",
        "new",
        "generation",
        "target",
        "disks",
        "catalog-disks",
        "target-disks",
        "created",
        "kept",
        "missing",
        "absent",
        "doubt",
    ];
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let file = entry?.path();
        // A killed mirror may leave `.members.json.new`.
        let is_hidden =
            file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        if !is_hidden
            && file.extension().is_some_and(|found| EXTENSIONS.iter().any(|it| found == *it))
        {
            files.push(file);
        }
    }
    Ok(files)
}

/// A bucket from before the catalog keeps the generation 0 when the upgrade is finished.
fn generation(bucket: &BucketName) -> u64 {
    bucket.generation().unwrap_or(0)
}

pub(super) fn remove_if_present(file: &Path) -> Outcome<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Failure::file("remove", file, &error))
        }
        _ => Ok(()),
    }
}

fn write_if_changed(path: &Path, bytes: &[u8]) -> Outcome<()> {
    if read_state(path)?.as_deref() == Some(bytes) {
        return Ok(());
    }
    write_state(path, bytes)
}

/// A key with its digests in source and target.
pub(super) type Pair = (Key, [u128; 2]);

pub(super) fn write_pair(out: &mut impl Write, (key, digests): &Pair) -> io::Result<()> {
    out.write_all(&(key.as_bytes().len() as u16).to_be_bytes())?;
    out.write_all(key.as_bytes())?;
    out.write_all(digests.map(u128::to_be_bytes).as_flattened())
}

pub(super) fn read_pair(input: &mut impl Read) -> io::Result<Pair> {
    let mut length = [0; 2];
    let mut digests = [[0; 16]; 2];
    input.read_exact(&mut length)?;
    let mut key = vec![0; u16::from_be_bytes(length).into()];
    input.read_exact(&mut key)?;
    input.read_exact(digests.as_flattened_mut())?;
    Ok((Key::new(key).map_err(io::Error::other)?, digests.map(u128::from_be_bytes)))
}
