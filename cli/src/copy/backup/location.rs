//! Where a backup repository is: a directory, or a path in an S3 store.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use kvorum_client::Client;
use kvorum_protocol::BucketName;
use object_store::local::LocalFileSystem;

use crate::copy::backup::repository::Repository;
use crate::copy::backup::s3;
use crate::copy::directory;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::is_unsupported;

#[derive(Debug, Clone, Args)]
pub(crate) struct Location {
    /// A directory, or s3://BUCKET/PATH; AWS_ENDPOINT_URL selects another store than Amazon's
    repository: PathBuf,
}

impl Location {
    fn url(&self) -> Option<(&str, &str)> {
        let text = self.repository.to_str()?;
        // A mistyped URL must not become a local directory.
        text.split_once("://").or(text.starts_with("s3:").then_some(("", "")))
    }

    /// The bucket and the key of one of the repository's files, if this cluster has them. It is then probably the repository's store.
    pub(super) async fn find_in(
        &self,
        client: &Client,
        file: &str,
    ) -> Option<(BucketName, String)> {
        let (_, rest) = self.url()?;
        let (bucket, path) = bucket_and_path(rest);
        let key = match path.trim_matches('/') {
            "" => file.to_owned(),
            path => format!("{path}/{file}"),
        };
        let bucket: BucketName = bucket.parse().ok()?;
        let found =
            client.bucket_named(bucket.clone()).get(key.clone()).any_size().send().await.ok()?;
        (!found.values.is_empty()).then_some((bucket, key))
    }

    /// Opens the repository for a new backup, and creates its directory if necessary.
    pub(super) async fn create(&self) -> Outcome<Repository> {
        let path = &self.repository;
        if self.url().is_none() {
            check_is_local(path)?;
            directory::create_private(path)
                .map_err(|error| Failure::file("create", path, &error))?;
            check_syncs(path)?;
        }
        self.open().await
    }

    pub(super) async fn open(&self) -> Outcome<Repository> {
        let path = &self.repository;
        let name = self.repository.display().to_string();
        match self.url() {
            None => {
                if let Err(error) = fs::read_dir(path) {
                    check_is_local(path)?;
                    return Err(Failure::file("open", path, &error));
                }
                let files = LocalFileSystem::new_with_prefix(path);
                let files = files
                    .map_err(|error| Failure::usage(format!("cannot open {name}: {error}")))?;
                Ok(Repository::new(Arc::new(files.with_fsync(true)), &name, Some(path.clone())))
            }
            Some(("s3", rest)) if rest.starts_with(|it: char| it.is_ascii_alphanumeric()) => {
                s3::open(&name, bucket_and_path(rest)).await
            }
            Some(_) => {
                Err(Failure::usage(format!("{name} is neither a directory nor s3://BUCKET/PATH")))
            }
        }
    }
}

/// Splits what follows `s3://`.
fn bucket_and_path(rest: &str) -> (&str, &str) {
    rest.split_once('/').unwrap_or((rest, ""))
}

/// Refuses a name that was meant for another machine, or for a shell to expand. Its backups would be on the machine that they protect.
fn check_is_local(path: &Path) -> Outcome<()> {
    let first = path.as_os_str().as_bytes().split(|byte| *byte == b'/').next().unwrap_or_default();
    let advice = match first.iter().position(|byte| *byte == b':') {
        Some(at) if !is_in_time_of_day(first, at) => {
            "kv writes only to a directory or to s3://BUCKET/PATH. Mount the other machine's directory."
        }
        _ if first.starts_with(br"\\") => "Mount that share, and name its directory.",
        _ if matches!(first.first(), Some(b'~' | b'$')) => {
            "No shell has expanded it. Write the whole path."
        }
        _ if matches!(first.first(), Some(b'"' | b'\'')) => {
            "No shell has removed its quotes. Leave them out."
        }
        _ if path.as_os_str().as_bytes().starts_with(b"s3//") => "Write s3://BUCKET/PATH.",
        _ => return Ok(()),
    };
    let name = path.display();
    Err(Failure::usage(format!("{name} does not look like a local directory"))
        .advise(advice)
        .advise(format!("If it is one, write ./{name}")))
}

/// Whether a colon stands between hours and minutes, as in `kv-2030-01-31T10:00`, and not between a host and a port.
fn is_in_time_of_day(name: &[u8], colon: usize) -> bool {
    let (before, after) = (&name[..colon], &name[colon + 1..]);
    let digits_before = before.iter().rev().take_while(|it| it.is_ascii_digit()).count();
    let digits_after = after.iter().take_while(|it| it.is_ascii_digit()).count();
    let is_minute = digits_after == 2 && after[0] < b'6';
    let is_address = str::from_utf8(before).is_ok_and(|it| it.parse::<Ipv4Addr>().is_ok());
    // The digits in `nas01:22` continue a word.
    let continues_word = before[..colon - digits_before].last().is_some_and(u8::is_ascii_lowercase);
    let is_hour = digits_before > 0 && !continues_word;
    is_hour && is_minute && !is_address && !before.contains(&b'@')
}

/// Without a sync of its directory, a power cut could undo a backup after a prune has removed the older ones.
fn check_syncs(path: &Path) -> Outcome<()> {
    match File::open(path).map(|directory| directory.sync_all()) {
        Ok(Err(error)) if is_unsupported(&error) => Err(Failure::unavailable(format!(
            "cannot back up to {}: its file system cannot sync directories",
            path.display()
        ))
        .advise("Back up to a local disk, and copy the repository with a sync tool.")),
        // The first write reports any other error.
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::check_is_local;

    #[test]
    fn a_name_for_another_machine_or_for_a_shell_is_no_directory() {
        for name in [
            "sftp:me@nas:/backups",
            "me@nas:/backups",
            "10.0.0.1:/kv",
            "10.0.0.1:9000/backups",
            "10.0.0.10:22/kv",
            "minio1:9000/kv",
            "nas01:22/kv",
            "s3//files",
            "\"/srv/kv\"",
            "b2:bucket:kv",
            "~/kv",
            "$HOME/kv",
            r"\\nas\kv",
        ] {
            assert!(check_is_local(name.as_ref()).is_err(), "{name}");
        }
        for name in [
            "backups",
            "/srv/a:b",
            "./me@nas:/backups",
            "kv-2030-01-31T10:00",
            "kv-9:30",
            "old/~kv",
        ] {
            assert!(check_is_local(name.as_ref()).is_ok(), "{name}");
        }
    }
}
