//! The files of a backup repository, in a directory or an S3 store.
//!
//! ```text
//! manifests/17            JSON: scope, buckets, and the names and hashes of the next three kinds of files
//! 17/ATTEMPT/keys-N       msgpack: sorted keys with their digests; 0 for a deleted key
//! 17/ATTEMPT/data-N       msgpack: the values of those keys
//! 17/ATTEMPT/parts-N      msgpack: for each part of a bucket's large values, the backup that stores it
//! 17/parts/BUCKET/HASH    one part
//! pruned/12               empty; written before the backups up to 12 are removed
//! ```
//!
//! A file is a zstd frame, followed by a skippable frame with the first 16 bytes of its BLAKE3 hash. It appears whole or not at all.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::TryStreamExt;
use kvorum_protocol::ContentHash;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, Error, ObjectStore, ObjectStoreExt, PutMode};
use tokio::task::spawn_blocking;

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// The header of a skippable zstd frame of 16 bytes.
const CHECKSUM_HEADER: [u8; 8] = [0x50, 0x2a, 0x4d, 0x18, 16, 0, 0, 0];

/// No file is larger when it is decompressed.
const FILE_BYTES: usize = 1 << 30;

/// The default time for one S3 request: enough for a part of 64 MiB at 1 Mbit/s.
const S3_TIMEOUT: Duration = Duration::from_secs(600);

/// One of these must be set. The library would otherwise ask the cloud's metadata service, and hang on other machines.
const CREDENTIALS: [&str; 5] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_WEB_IDENTITY_TOKEN_FILE",
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_METADATA_ENDPOINT",
];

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

    pub(super) fn create(&self) -> Outcome<Repository> {
        if self.url().is_none() {
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.repository);
            made.map_err(|error| Failure::file("create", &self.repository, &error))?;
        }
        self.open()
    }

    pub(super) fn open(&self) -> Outcome<Repository> {
        let (path, name) = (&self.repository, self.repository.display().to_string());
        let store = match self.url() {
            None => {
                fs::read_dir(path).map_err(|error| Failure::file("open", path, &error))?;
                let files = LocalFileSystem::new_with_prefix(path);
                files.map(|it| Arc::new(it.with_fsync(true)) as _)
            }
            Some(("s3", _))
                if CREDENTIALS
                    .iter()
                    .all(|it| std::env::var_os(it).is_none_or(|it| it.is_empty())) =>
            {
                return Err(Failure::usage(format!("there are no credentials for {name}"))
                    .advise("Set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."));
            }
            Some(("s3", rest)) if rest.starts_with(|it: char| it.is_ascii_alphanumeric()) => {
                s3(rest.split_once('/').unwrap_or((rest, "")))
            }
            Some(_) => {
                return Err(Failure::usage(format!(
                    "{name} is neither a directory nor s3://BUCKET/PATH"
                )));
            }
        };
        let store =
            store.map_err(|error| Failure::usage(format!("cannot open {name}: {error}")))?;
        Ok(Repository {
            store,
            name: name.into(),
            directory: self.url().is_none().then(|| path.clone()),
        })
    }
}

fn s3((bucket, path): (&str, &str)) -> Result<Arc<dyn ObjectStore>, Error> {
    // This fails only if a provider is installed already.
    let _ = rustls::crypto::ring::default_provider().install_default();
    // Plain HTTP is used only if the endpoint's URL says so.
    let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_allow_http(true);
    if std::env::var_os("AWS_TIMEOUT").is_none() {
        builder = builder.with_config(
            AmazonS3ConfigKey::Client(ClientConfigKey::Timeout),
            format!("{}s", S3_TIMEOUT.as_secs()),
        );
    }
    // The library panics on an invalid URL.
    let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
    let url = format!("{}/{bucket}", endpoint.as_deref().unwrap_or("https://s3.amazonaws.com"));
    if !url.parse::<hyper::Uri>().is_ok_and(|it| matches!(it.scheme_str(), Some("http" | "https")))
        || reqwest::Url::parse(&url).is_err()
    {
        return Err(Error::Generic {
            store: "S3",
            source: format!("{url} is not an HTTP URL. Check AWS_ENDPOINT_URL").into(),
        });
    }
    Ok(Arc::new(PrefixStore::new(builder.build()?, Path::parse(path)?)))
}

#[derive(Clone)]
pub(super) struct Repository {
    store: Arc<dyn ObjectStore>,
    pub(super) name: Arc<str>,
    directory: Option<PathBuf>,
}

impl Repository {
    pub(super) fn damaged(&self, file: &str, fault: &str) -> Failure {
        Failure::new(ExitCode::Damaged, format!("the repository {} is damaged or incomplete: {file} {fault}", self.name))
            .detail("file", file)
            .advise("kv backup verify shows which backups are intact. kv backup create --full --no-reuse makes a new one that needs no old file.")
    }

    fn failure(&self, doing: &str, file: &str, error: &Error) -> Failure {
        // The errors of listings have their status only in their text.
        let text = error.to_string();
        let code = match error {
            Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => ExitCode::Refused,
            _ if text.contains("403 Forbidden") || text.contains("401 Unauthorized") => {
                ExitCode::Refused
            }
            _ if text.contains("NoSuchBucket") => ExitCode::Usage,
            _ => ExitCode::Unavailable,
        };
        let root =
            std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source()).last();
        let cause = root.map_or(text, |it| it.to_string()).replace('\n', " ");
        let element = |name| Some(cause.split_once(name)?.1.split_once('<')?.0);
        let cause = element("<Code>")
            .map_or(cause.clone(), |code| format!("{code} {}", element("<Message>").unwrap_or("")));
        Failure::new(code, format!("cannot {doing} {}/{file}: {}", self.name, cause.trim_end()))
    }

    /// Compresses and stores a file, and returns its size.
    pub(super) async fn write(&self, file: &str, content: Bytes, mode: PutMode) -> Outcome<u64> {
        let packed =
            spawn_blocking(move || pack(&content)).await.expect("compressing does not panic");
        let bytes = packed.len() as u64;
        let put = self.store.put_opts(&file.into(), packed.into(), mode.into()).await;
        put.map(|_| bytes).map_err(|error| self.failure("write", file, &error))
    }

    /// The content of a file whose checksum is right.
    pub(super) async fn read(&self, file: &str) -> Outcome<Bytes> {
        let packed = match async { self.store.get(&file.into()).await?.bytes().await }.await {
            Err(Error::NotFound { .. }) => return Err(self.damaged(file, "is missing")),
            read => read.map_err(|error| self.failure("read", file, &error))?,
        };
        let content =
            spawn_blocking(move || unpack(&packed)).await.expect("decompressing does not panic");
        content.map(Bytes::from).ok_or_else(|| self.damaged(file, "has a wrong checksum"))
    }

    /// The files below a folder, with their sizes.
    pub(super) async fn list(&self, folder: &str) -> Outcome<BTreeMap<String, u64>> {
        let files =
            self.store.list(Some(&folder.into())).map_ok(|it| (it.location.to_string(), it.size));
        files.try_collect().await.map_err(|error| self.failure("list", "", &error))
    }

    /// The numbers of the backups that are not pruned, including those whose manifests are missing.
    pub(super) async fn numbers(&self) -> Outcome<Vec<u64>> {
        let numbers = |files: BTreeMap<String, u64>| -> BTreeSet<u64> {
            files
                .keys()
                .filter_map(|it| it.split_once('/')?.1.parse::<u32>().ok().map(u64::from))
                .collect()
        };
        let pruned = numbers(self.list("pruned").await?).last().copied().unwrap_or(0);
        let newest = numbers(self.list("manifests").await?).last().copied().unwrap_or(0);
        // A prune always keeps a backup.
        Ok((pruned + 1..=newest.max(pruned + u64::from(pruned > 0))).collect())
    }

    /// Like [`Repository::numbers`], for commands that need a backup. With `only`, just that one.
    pub(super) async fn chosen(&self, only: Option<u64>) -> Outcome<Vec<u64>> {
        let mut numbers = self.numbers().await?;
        numbers.retain(|it| only.is_none_or(|only| only == *it));
        let which = only.map_or(String::new(), |it| format!(" {it}"));
        match numbers.is_empty() {
            true => {
                Err(Failure::new(ExitCode::NotFound, format!("{} has no backup{which}", self.name))
                    .advise("kv backup ls lists the backups that are complete and not pruned."))
            }
            false => Ok(numbers),
        }
    }

    /// Marks all backups up to this one as removed, in one step.
    pub(super) async fn mark_pruned(&self, number: u64) -> Outcome<()> {
        let file = format!("pruned/{number}");
        let put = self.store.put(&file.as_str().into(), Bytes::new().into()).await;
        put.map(drop).map_err(|error| self.failure("write", &file, &error))
    }

    pub(super) async fn remove(&self, file: &str) -> Outcome<()> {
        match self.store.delete(&file.into()).await {
            Ok(()) | Err(Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.failure("remove", file, &error)),
        }
    }

    /// In a directory, removes a finished backup's empty folders, and the half-written files of killed runs, which no listing shows.
    pub(super) fn remove_leftovers(&self, number: u64) {
        fn clean(root: &std::path::Path, folder: &str) {
            for entry in fs::read_dir(root.join(folder)).into_iter().flatten().flatten() {
                let file = format!("{folder}/{}", entry.file_name().display());
                if entry.file_type().is_ok_and(|it| it.is_dir()) {
                    clean(root, &file);
                } else if file.split_once('#').is_some_and(|(name, _)| backup_of(name).is_some()) {
                    let _ = fs::remove_file(entry.path());
                }
            }
            // This fails unless it is empty.
            let _ = fs::remove_dir(root.join(folder));
        }
        self.directory.iter().for_each(|root| clean(root, &number.to_string()));
    }
}

/// The backup under whose number a file is stored; `None` for manifests, markers and the files of other programs.
pub(super) fn backup_of(file: &str) -> Option<u64> {
    let is_hex =
        |text: &str, digits| text.len() == digits && text.bytes().all(|it| it.is_ascii_hexdigit());
    match Vec::from_iter(file.split('/'))[..] {
        [number, "parts", _, hash] if is_hex(hash, 32) => number.parse().ok(),
        [number, attempt, name]
            if is_hex(attempt, 16)
                && matches!(name.split_once('-'), Some(("keys" | "data" | "parts", _))) =>
        {
            number.parse().ok()
        }
        _ => None,
    }
}

fn pack(content: &[u8]) -> Vec<u8> {
    let mut packed = zstd::bulk::compress(content, 1).expect("the buffer is large enough");
    let hash = ContentHash::of_piece(&packed);
    packed.extend(CHECKSUM_HEADER.into_iter().chain(hash.0));
    packed
}

fn unpack(packed: &[u8]) -> Option<Vec<u8>> {
    let (rest, hash) = packed.split_last_chunk()?;
    let frame =
        rest.strip_suffix(&CHECKSUM_HEADER).filter(|it| ContentHash::of_piece(it).0 == *hash)?;
    let bytes = zstd::zstd_safe::get_frame_content_size(frame).ok()??;
    zstd::bulk::decompress(frame, FILE_BYTES.min(bytes as usize)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_and_every_truncation_is_noticed() {
        let content = b"a value, a value, a value";
        let packed = pack(content);
        assert_eq!(unpack(&packed).unwrap(), content);
        assert_eq!(zstd::decode_all(&packed[..]).unwrap(), content, "other tools can read it");
        for bit in 0..packed.len() * 8 {
            let mut flipped = packed.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!((unpack(&flipped), unpack(&packed[..bit / 8])), (None, None));
        }
    }
}
