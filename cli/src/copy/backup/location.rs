//! Opens a backup repository: a directory or a path in an S3 store, with its passphrase if it is encrypted.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use kvorum_client::Client;
use kvorum_protocol::message::GetValue;
use kvorum_protocol::{BucketName, ErrorClass};
use object_store::local::LocalFileSystem;

use crate::connect::explain;
use crate::copy::backup::key_files;
use crate::copy::backup::passphrase_file::Passphrase;
use crate::copy::backup::repository::Repository;
use crate::copy::backup::s3;
use crate::copy::directory;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::is_unsupported;
use crate::terminal::output::Output;

const REMOTE_ADVICE: &str =
    "kv writes only to a directory or to s3://BUCKET/PATH. Mount the other machine's directory.";

#[derive(Debug, Clone, Args)]
pub(crate) struct Location {
    /// A directory, or s3://BUCKET/PATH; AWS_ENDPOINT_URL selects another store than Amazon's
    repository: PathBuf,
    /// A file that contains the passphrase of an encrypted repository; with the first backup, this encrypts the repository
    #[arg(long, value_name = "FILE", env = "KVORUM_PASSPHRASE_FILE", hide_env_values = true)]
    passphrase_file: Option<PathBuf>,
}

impl Location {
    fn url(&self) -> Option<(&str, &str)> {
        let text = self.repository.to_str()?;
        // A mistyped URL must not become a local directory.
        text.split_once("://").or(text.starts_with("s3:").then_some(("", "")))
    }

    /// The bucket and the key of one of the repository's files, if this cluster has that file. It is then probably the repository's store.
    pub(super) async fn find_in(
        &self,
        client: &Client,
        repository: &Repository,
        file: &str,
    ) -> Outcome<Option<(BucketName, String)>> {
        let Some((_, rest)) = self.url() else { return Ok(None) };
        let (bucket, path) = bucket_and_path(rest);
        let key = match path.trim_matches('/') {
            "" => file.to_owned(),
            path => format!("{path}/{file}"),
        };
        let Ok(bucket) = bucket.parse::<BucketName>() else { return Ok(None) };
        // After a virtual host with a last slash, an earlier release has stored the files with a leading one.
        for key in [key.clone(), format!("/{key}")] {
            for value in values_of(client, &bucket, &key).await? {
                // Another repository may have the same path. A large value is not compared, so it counts.
                if value.large.is_some() || !repository.differs_from(file, &value.value).await? {
                    return Ok(Some((bucket, key)));
                }
            }
        }
        Ok(None)
    }

    /// Reads the passphrase. Call it once, because the file may be a pipe.
    pub(super) fn passphrase(&self) -> Outcome<Option<Passphrase>> {
        self.passphrase_file.as_deref().map(Passphrase::read).transpose()
    }

    /// Opens the repository for a new backup, and creates its directory if necessary. An empty one has no key yet.
    pub(super) async fn create(
        &self,
        passphrase: Option<&Passphrase>,
        output: Output,
    ) -> Outcome<Repository> {
        let path = &self.repository;
        if self.url().is_none() {
            directory::check_is_local(path, REMOTE_ADVICE)?;
            directory::create_private(path)
                .map_err(|error| Failure::file("create", path, &error))?;
            check_syncs(path)?;
        }
        self.open_with(passphrase, output).await
    }

    pub(super) async fn open(&self, output: Output) -> Outcome<Repository> {
        self.open_with(self.passphrase()?.as_ref(), output).await
    }

    pub(super) async fn open_with(
        &self,
        passphrase: Option<&Passphrase>,
        output: Output,
    ) -> Outcome<Repository> {
        let repository = self.open_store(output).await?;
        let Some(passphrase) = passphrase else { return Ok(repository) };
        Ok(key_files::unlock(&repository, passphrase, output).await?.unwrap_or(repository))
    }

    async fn open_store(&self, output: Output) -> Outcome<Repository> {
        let path = &self.repository;
        let name = self.repository.display().to_string();
        match self.url() {
            None => {
                // The library needs the absolute path.
                if let Err(error) = fs::canonicalize(path).and_then(fs::read_dir) {
                    directory::check_is_local(path, REMOTE_ADVICE)?;
                    return Err(Failure::file("open", path, &error));
                }
                let files = LocalFileSystem::new_with_prefix(path);
                let files = files
                    .map_err(|error| Failure::usage(format!("cannot open {name}: {error}")))?;
                Ok(Repository::new(Arc::new(files.with_fsync(true)), &name, Some(path.clone())))
            }
            Some(("s3", rest)) if rest.starts_with(|it: char| it.is_ascii_alphanumeric()) => {
                s3::open(&name, bucket_and_path(rest)).await.map(|it| it.warning_on(output))
            }
            Some(_) => {
                Err(Failure::usage(format!("{name} is neither a directory nor s3://BUCKET/PATH")))
            }
        }
    }
}

async fn values_of(client: &Client, bucket: &BucketName, key: &str) -> Outcome<Vec<GetValue>> {
    match client.bucket_named(bucket.clone()).get(key.to_owned()).any_size().send().await {
        Ok(found) => Ok(found.answer.values),
        // The cluster has no such bucket, or the token has no rights to it.
        Err(error)
            if matches!(
                error.class(),
                ErrorClass::NotFound | ErrorClass::Refused | ErrorClass::Usage
            ) =>
        {
            Ok(Vec::new())
        }
        Err(error) => {
            let doing = "check whether the repository is stored in this cluster";
            Err(explain::read(doing, &error, &client.topology()))
        }
    }
}

/// Splits what follows `s3://`.
fn bucket_and_path(rest: &str) -> (&str, &str) {
    rest.split_once('/').unwrap_or((rest, ""))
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
