//! The files of a backup repository, in a directory or an S3 store.
//!
//! ```text
//! manifests/17            JSON: scope, buckets, and the names and hashes of the next four kinds of files
//! 17/ATTEMPT/keys-N       msgpack: sorted keys with their digests; 0 for a deleted key
//! 17/ATTEMPT/data-N       msgpack: the values of those keys
//! 17/ATTEMPT/parts-N      msgpack: for each part of a bucket's large values, the backup that stores it
//! 17/ATTEMPT/tokens-N     msgpack: the access tokens and S3 keys, only if the repository is encrypted
//! 17/parts/BUCKET/HASH    one part; if the repository is encrypted, HMACs stand for the bucket and the hash
//! completed/17            empty; written after the manifest, so that the loss of the newest one is noticed
//! keys/NAME               JSON: the master key of an encrypted repository, once for each passphrase
//! pruned/12               empty; written before the backups up to 12 are removed
//! ```
//!
//! A file appears whole or not at all. [`packing`](super::packing) describes its bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::future::ready;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use object_store::{Error, ObjectStore, ObjectStoreExt, PutMode};
use rustix::fs::getxattr;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::copy::backup::credentials::{
    CheckedCredentials, cause_without_secrets, is_of_credentials,
};
use crate::copy::backup::encryption::MasterKey;
use crate::copy::backup::packing::{
    FILE_BYTES, UnpackError, has_right_checksum, pack, split_checksum, unpack,
};
use crate::copy::backup::s3::{authority_advice, credentials_advice};
use crate::copy::backup::store_error::{
    causes, element_text, is_archived, is_bad_sector, is_damage, is_empty_404, is_full, is_missing,
    is_page_of_proxy, may_pass, of_listing, root_cause, status_of,
};
use crate::copy::directory::warn_of_other_owner;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{is_forbidden, is_unsupported};
use crate::terminal::output::Output;

/// The longest gap in the numbers of backups. Commands try each missing number, so a foreign file named by a date would stall them.
const MOST_MISSING_BACKUPS: u64 = 100_000;

/// How long a request to an S3 store is repeated after its first failure. This outlasts a restart of the store.
const REPEATS_FOR: Duration = Duration::from_secs(360);

/// A request that stalls until its timeout is tried this often.
const LEAST_ATTEMPTS: u32 = 3;

/// A file is unreadable if a store that answers listings fails to read it this many times in a row, which takes about 16 seconds.
const FAILED_READS: u32 = 7;

/// A request is repeated for this long before the user is told why the command waits.
const SILENT_FOR: Duration = Duration::from_secs(10);

/// The pause between two attempts doubles within this range.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// How long the first conditional put may fail. Some stores refuse it with a status that would be repeated for minutes.
const PROBE_PATIENCE: Duration = Duration::from_secs(45);

/// The result of a read that need not be repeated.
enum Fetched {
    Packed(Bytes),
    Missing,
    /// With the cause.
    Unreadable(String),
}

struct Unpacked {
    content: Bytes,
    stored_bytes: u64,
}

#[derive(Clone)]
pub(super) struct Repository {
    store: Arc<dyn ObjectStore>,
    pub(super) name: Arc<str>,
    directory: Option<PathBuf>,
    credentials: Option<Arc<CheckedCredentials>>,
    /// With it, all files are written encrypted, and only encrypted ones are read.
    key: Option<Arc<MasterKey>>,
    /// The directory's device and inode when it was opened.
    identity: Option<(u64, u64)>,
    /// The files that this process has written, with their sizes.
    written: Arc<Mutex<BTreeMap<String, u64>>>,
    /// Takes one warning about a request that keeps failing.
    delay_output: Arc<Mutex<Option<Output>>>,
}

impl Repository {
    pub(super) fn new(
        store: Arc<dyn ObjectStore>,
        name: &str,
        directory: Option<PathBuf>,
    ) -> Repository {
        let identity = directory.as_deref().and_then(identity_of);
        Repository {
            store,
            name: name.into(),
            directory,
            credentials: None,
            key: None,
            identity,
            written: Arc::default(),
            delay_output: Arc::default(),
        }
    }

    /// Renews these credentials when the store says that they have expired.
    pub(super) fn renewing(self, credentials: Arc<CheckedCredentials>) -> Repository {
        Repository { credentials: Some(credentials), ..self }
    }

    pub(super) fn with_key(&self, key: Option<Arc<MasterKey>>) -> Repository {
        Repository { key, ..self.clone() }
    }

    pub(super) fn key(&self) -> Option<&MasterKey> {
        self.key.as_deref()
    }

    pub(super) fn is_directory(&self) -> bool {
        self.directory.is_some()
    }

    pub(super) fn needs_passphrase(&self) -> Failure {
        Failure::usage(format!("the repository {} is encrypted", self.name))
            .advise("Give its passphrase with --passphrase-file.")
    }

    pub(super) fn warning_on(self, output: Output) -> Repository {
        Repository { delay_output: Arc::new(Mutex::new(Some(output))), ..self }
    }

    fn warn_of_delay(&self, error: &Error) {
        let Some(output) = self.delay_output.lock().expect("it is not poisoned").take() else {
            return;
        };
        let failure = self.failure("use", "", error);
        let minutes = REPEATS_FOR.as_secs() / 60;
        output.warn(&format!("{}. Trying again for {minutes} minutes.", failure.message()));
    }

    pub(super) fn damaged(&self, file: &str, fault: &str) -> Failure {
        Failure::new(ExitCode::Damaged, format!("the repository {} is damaged or incomplete: {file} {fault}", self.name))
            .detail("file", file)
            .advise("kv backup verify shows which backups are intact. kv backup create --full --no-reuse makes a new one that needs no old file.")
    }

    /// Whether [`Repository::damaged`] has made this failure. The cluster's damage has the same exit code.
    pub(super) fn is_damaged(failure: &Failure) -> bool {
        failure.code() == ExitCode::Damaged && failure.has_detail("file")
    }

    fn failure(&self, doing: &str, file: &str, error: &Error) -> Failure {
        let code = match error {
            Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => ExitCode::Refused,
            _ if matches!(status_of(error), Some(401 | 403)) => ExitCode::Refused,
            _ if error.to_string().contains("NoSuchBucket") => ExitCode::Usage,
            _ if self.directory.is_some() => causes(error)
                .find_map(|it| it.downcast_ref())
                .map_or(ExitCode::Unavailable, code_of),
            _ => ExitCode::Unavailable,
        };
        if is_of_credentials(error) {
            let cause = cause_without_secrets(error);
            let message = format!("cannot get credentials for {}: {}", self.name, cause.trim_end());
            return Failure::new(code, message).advise(credentials_advice());
        }
        let cause = root_cause(error);
        let cause = match element_text(&cause, "Code") {
            Some(code) => format!("{code} {}", element_text(&cause, "Message").unwrap_or("")),
            None => cause.clone(),
        };
        let failure = Failure::new(
            code,
            format!("cannot {doing} {}/{file}: {}", self.name, cause.trim_end()),
        );
        if cause.contains("UnknownIssuer") {
            failure.advise(authority_advice())
                .advise("If AWS_ENDPOINT_URL begins with http://, give the HTTPS address that it redirects to.")
        } else if matches!(status_of(error), Some(300..400)) {
            failure.advise("The store redirects this request. Give its final address in AWS_ENDPOINT_URL, and check AWS_REGION.")
        } else if cause.contains("x-amz-checksum") {
            failure.advise("The store requires checksums. Set AWS_CHECKSUM_ALGORITHM=sha256.")
        } else if is_full(error) && self.directory.is_none() {
            failure.advise("Free space with kv backup prune. If the store counts it late, repeat that after some minutes.")
        } else if matches!(error, Error::InvalidPath { .. }) {
            failure.advise("That object is no part of a backup. Move it out of the repository.")
        } else if cause.contains("CaUsedAsEndEntity") {
            failure.advise("The store's certificate is marked as an authority. Make one with basicConstraints=CA:FALSE.")
        } else {
            failure
        }
    }

    /// Repeats a request to an S3 store while its failure may pass.
    async fn request<T, F: Future<Output = Result<T, Error>>>(
        &self,
        send: impl Fn() -> F,
    ) -> Result<T, Error> {
        let began = Instant::now();
        let mut failed_at = None;
        let mut pause = FIRST_PAUSE;
        let mut attempts = 0;
        let mut has_reached_store = false;
        loop {
            let error = match send().await {
                // This is the store's own answer only if it comes again after a successful listing.
                Err(error) if is_empty_404(&error) && !has_reached_store => {
                    match self.probe().await {
                        Ok(()) => {
                            has_reached_store = true;
                            continue;
                        }
                        Err(error) => error,
                    }
                }
                Err(error) if self.directory.is_none() && may_pass(&error) => error,
                Err(error)
                    if self
                        .credentials
                        .as_ref()
                        .is_some_and(|it| it.discard_if_expired(&error)) =>
                {
                    error
                }
                result => return result,
            };
            attempts += 1;
            has_reached_store = false;
            let failing_for = failed_at.get_or_insert_with(Instant::now).elapsed();
            if failing_for >= REPEATS_FOR && attempts >= LEAST_ATTEMPTS {
                return Err(error);
            }
            if began.elapsed() >= SILENT_FOR {
                self.warn_of_delay(&error);
            }
            sleep(pause).await;
            pause = LONGEST_PAUSE.min(pause * 2);
        }
    }

    async fn put(&self, file: &str, bytes: Bytes, mode: PutMode) -> Result<(), Error> {
        let path = file.into();
        let send = || self.store.put_opts(&path, bytes.clone().into(), mode.clone().into());
        self.request(send).await.map(drop)
    }

    /// Asks the store for a short listing.
    async fn probe(&self) -> Result<(), Error> {
        let first = self.store.list(Some(&"pruned".into())).next().await;
        first.transpose().map(drop).map_err(of_listing)
    }

    /// Fails unless the store answers a listing, or reports a failure of its own.
    pub(super) async fn check_answers(&self) -> Outcome<()> {
        self.check_first_answer(self.probe().await)
    }

    /// Fails with an error that waiting is unlikely to end, such as that of a mistyped address.
    pub(super) fn check_first_answer<T>(&self, answer: Result<T, Error>) -> Outcome<()> {
        let Err(error) = answer else { return Ok(()) };
        match status_of(&error) {
            Some(408 | 429 | 500..) => Ok(()),
            // Amazon's credential services throttle with this status.
            Some(400) if may_pass(&error) => Ok(()),
            _ => Err(self.failure("list", "", &error)),
        }
    }

    /// Fails if an S3 store refuses the conditional put with which a backup ends. Warns if it ignores the condition.
    pub(super) async fn check_can_commit(&self, output: Output) -> Outcome<()> {
        if self.directory.is_some() {
            return Ok(());
        }
        let file = "completed/0";
        let create = || timeout(PROBE_PATIENCE, self.put(file, Bytes::new(), PutMode::Create));
        let mut created = create().await;
        if created.is_err() {
            // An ordinary put waits for the end of an outage.
            self.mark_completed(0).await?;
            created = create().await;
        }
        if matches!(created, Ok(Ok(()))) && matches!(create().await, Ok(Ok(()))) {
            output.warn("the store ignores If-None-Match, so never run two backups to this repository at once.");
        }
        let failure = match created {
            Ok(Ok(()) | Err(Error::AlreadyExists { .. })) => return Ok(()),
            Ok(Err(error)) => self.failure("write", file, &error),
            Err(_) => Failure::unavailable(format!(
                "cannot write {}/{file}: the store keeps failing",
                self.name
            )),
        };
        Err(failure.advise("The store must allow puts, also with If-None-Match."))
    }

    /// Stores a file unless it exists.
    pub(super) async fn create(&self, file: &str, content: Bytes) -> Outcome<()> {
        let packed = pack(&content, file, self.key());
        let Some(directory) = &self.directory else {
            let put = self.put(file, packed.into(), PutMode::Create).await;
            // A retried request finds the file that its first attempt has written. And a proxy's login page can pass for a success.
            return match (put, self.read(file).await) {
                (_, Ok(stored)) if stored == content => Ok(()),
                (Err(error), _) => Err(self.failure("write", file, &error)),
                (Ok(()), Err(failure)) if failure.code() != ExitCode::Damaged => {
                    Err(unconfirmed(failure))
                }
                (Ok(()), _) => Err(self.not_kept(file)),
            };
        };
        let created = create_file(&directory.join(file), &packed);
        created.map_err(|error| {
            Failure::new(code_of(&error), format!("cannot write {}/{file}: {error}", self.name))
        })
    }

    /// Compresses and stores a file, and returns its size.
    pub(super) async fn write(&self, file: &str, content: Bytes) -> Outcome<u64> {
        let (path, key) = (file.to_owned(), self.key.clone());
        let packed = spawn_blocking(move || pack(&content, &path, key.as_deref()));
        let packed = packed.await.expect("compressing does not panic");
        let bytes = packed.len() as u64;
        let put = self.put(file, packed.into(), PutMode::Overwrite).await;
        put.map_err(|error| self.failure("write", file, &error))?;
        self.written.lock().expect("it is not poisoned").insert(file.to_owned(), bytes);
        Ok(bytes)
    }

    /// Checks that the repository has the files that this process has written to a backup. A proxy may have answered in an S3 store's
    /// place. And a write creates a directory again that was moved, or whose disk was detached.
    pub(super) async fn check_written(&self, number: u64) -> Outcome<()> {
        if self.directory.as_deref().and_then(identity_of) != self.identity {
            return Err(self.replaced());
        }
        let listed = self.list(&number.to_string()).await?;
        let written = self.written.lock().expect("it is not poisoned").clone();
        for (file, bytes) in written {
            // A listing may be incomplete.
            if listed.get(&file) == Some(&bytes) {
                continue;
            }
            if self.directory.is_some() {
                return Err(self.replaced());
            }
            match self.read(&file).await {
                Err(failure) if failure.code() == ExitCode::Damaged => {
                    return Err(self.not_kept(&file));
                }
                read => read?,
            };
        }
        self.sync_folders(listed.keys())
    }

    /// Makes the names of these files durable. An interrupted run, whose parts a backup reuses, may not have done so.
    pub(super) fn sync_folders<'a>(&self, files: impl Iterator<Item = &'a String>) -> Outcome<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let folders = files.flat_map(|file| Path::new(file).ancestors().skip(1));
        for folder in BTreeSet::from_iter(folders) {
            let path = directory.join(folder);
            File::open(&path).and_then(|it| it.sync_all()).map_err(|error| {
                Failure::unavailable(format!("cannot sync {}: {error}", path.display()))
            })?;
        }
        Ok(())
    }

    fn replaced(&self) -> Failure {
        Failure::unavailable(format!(
            "no backup was made: {} was moved or changed meanwhile",
            self.name
        ))
        .advise("Check that its disk is mounted, and run this again.")
    }

    fn not_kept(&self, file: &str) -> Failure {
        Failure::unavailable(format!(
            "cannot write {}/{file}: the store has accepted it, but returns something else",
            self.name
        ))
        .advise("Check that AWS_ENDPOINT_URL names the store itself, and no proxy that asks for a login.")
    }

    /// Warns root in a directory that another user backs up to.
    pub(super) fn warn_of_other_owner(&self, newest: u64, output: Output) {
        if let Some(directory) = &self.directory {
            warn_of_other_owner(directory, &format!("manifests/{newest}"), output);
        }
    }

    /// Creates the folders of a backup closed to others, if the directory is open to them and has a default ACL. The umask does not apply there.
    pub(super) fn close_folders(&self, number: u64) -> Outcome<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let is_open = fs::metadata(directory).is_ok_and(|it| it.mode() & 0o001 != 0);
        let no_room: &mut [u8] = &mut [];
        if !is_open || getxattr(directory, "system.posix_acl_default", no_room).is_err() {
            return Ok(());
        }
        for name in ["manifests".to_owned(), number.to_string()] {
            let folder = directory.join(name);
            let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder);
            created.map_err(|error| Failure::file("create", &folder, &error))?;
        }
        File::open(directory)
            .and_then(|it| it.sync_all())
            .map_err(|error| Failure::file("sync", directory, &error))
    }

    /// The content of a file whose checksum is right.
    pub(super) async fn read(&self, file: &str) -> Outcome<Bytes> {
        Ok(self.read_checked(file).await?.content)
    }

    /// Whether `stored` is an intact file of a repository, but has other contents than this one's `file`.
    pub(super) async fn differs_from(&self, file: &str, stored: &[u8]) -> Outcome<bool> {
        match unpack(stored.to_vec(), file, self.key()) {
            Ok(content) => Ok(self.read(file).await? != content),
            Err(UnpackError::WrongChecksum) => Ok(false),
            Err(_) => Ok(true),
        }
    }

    /// The size of an intact file, as a listing would show it.
    pub(super) async fn read_size(&self, file: &str) -> Outcome<u64> {
        Ok(self.read_checked(file).await?.stored_bytes)
    }

    async fn read_checked(&self, file: &str) -> Outcome<Unpacked> {
        let mut read = self.read_once(file).await?;
        if read.is_none() && self.directory.is_none() {
            // A proxy may have replaced the answer or cut it off. A successful listing shows that the store itself answers again.
            self.request(|| self.probe())
                .await
                .map_err(|error| self.failure("read", file, &error))?;
            read = self.read_once(file).await?;
        }
        read.ok_or_else(|| self.damaged(file, "has a wrong checksum"))
    }

    /// `None` if the checksum is wrong.
    async fn read_once(&self, file: &str) -> Outcome<Option<Unpacked>> {
        let failed_reads = AtomicU32::new(0);
        let fetched = match self.request(|| self.fetch(file, &failed_reads)).await {
            Err(error) if self.is_absent(file, &error).await => Fetched::Missing,
            fetched => fetched.map_err(|error| self.failure("read", file, &error))?,
        };
        let packed = match fetched {
            Fetched::Packed(packed) => packed,
            Fetched::Missing => return Err(self.damaged(file, "is missing")),
            Fetched::Unreadable(cause) => {
                return Err(self.damaged(file, &format!("is unreadable: {cause}")));
            }
        };
        let stored_bytes = packed.len() as u64;
        let (path, key) = (file.to_owned(), self.key.clone());
        let content = spawn_blocking(move || unpack(packed.into(), &path, key.as_deref()));
        match content.await.expect("decompressing does not panic") {
            Ok(content) => Ok(Some(Unpacked { content: content.into(), stored_bytes })),
            Err(UnpackError::WrongChecksum) => Ok(None),
            Err(UnpackError::NeedsKey) => Err(self.needs_passphrase()),
            Err(UnpackError::NotEncrypted) => Err(self.damaged(file, "is not encrypted")),
            Err(UnpackError::NotAuthentic) => {
                Err(self.damaged(file, "was changed, or replaced by another file"))
            }
        }
    }

    /// One attempt to read a file. A listing tells the damage of this file from an outage of the store.
    async fn fetch(&self, file: &str, failed_reads: &AtomicU32) -> Result<Fetched, Error> {
        let error = match self.get_whole(file).await {
            Ok(packed) => return Ok(Fetched::Packed(packed)),
            Err(error) => error,
        };
        if self.directory.is_some() && is_bad_sector(&error) {
            return Ok(Fetched::Unreadable(root_cause(&error)));
        }
        if is_archived(&error) {
            let cause = "the store has archived it. Retrieve it, and exempt the repository from the store's lifecycle rules";
            return Ok(Fetched::Unreadable(cause.to_owned()));
        }
        if is_page_of_proxy(&error) && matches!(self.is_listed(file).await, Ok(false)) {
            return Ok(Fetched::Missing);
        }
        if is_empty_404(&error) && matches!(self.is_listed(file).await, Ok(true)) {
            // The answer may be a proxy's, so it counts only if it keeps coming.
            if failed_reads.fetch_add(1, Ordering::Relaxed) + 1 >= FAILED_READS {
                return Ok(Fetched::Missing);
            }
            return Err(Error::Generic {
                store: "S3",
                source: "a listed file is not found".into(),
            });
        }
        // A store answers 500 for a file whose bytes it has lost.
        if status_of(&error) != Some(500) || self.probe().await.is_err() {
            failed_reads.store(0, Ordering::Relaxed);
        } else if failed_reads.fetch_add(1, Ordering::Relaxed) + 1 >= FAILED_READS {
            return Ok(Fetched::Unreadable(root_cause(&error)));
        }
        Err(error)
    }

    /// One attempt to get a file's bytes. An answer without a length can be cut off unnoticed, so a file that lacks its end is compared
    /// with its size in the listing.
    async fn get_whole(&self, file: &str) -> Result<Bytes, Error> {
        let answer = self.store.get(&file.into()).await?;
        // The library allocates the announced length at once. If no file can have that length, the answer counts as empty.
        let is_too_long = answer.meta.size > 2 * FILE_BYTES as u64;
        let packed = if is_too_long { Bytes::new() } else { answer.bytes().await? };
        if self.directory.is_none()
            && split_checksum(&packed).is_none()
            && self.listed_size(file).await?.is_some_and(|size| size > packed.len() as u64)
        {
            return Err(Error::Generic { store: "S3", source: "the answer is cut off".into() });
        }
        Ok(packed)
    }

    /// One attempt to find a file in the listing of its folder.
    async fn listed_size(&self, file: &str) -> Result<Option<u64>, Error> {
        let listed = self.store.list(Some(&folder_of(file).into()));
        let found = listed.try_filter(|it| ready(it.location.as_ref() == file)).try_next().await;
        Ok(found.map_err(of_listing)?.map(|it| it.size))
    }

    async fn is_listed(&self, file: &str) -> Result<bool, Error> {
        Ok(self.listed_size(file).await?.is_some())
    }

    /// Whether a read has failed because the file does not exist.
    async fn is_absent(&self, file: &str, error: &Error) -> bool {
        // With the right to list only a prefix, some stores answer 403 for a missing file.
        if self.directory.is_none() && matches!(error, Error::PermissionDenied { .. }) {
            return matches!(self.request(|| self.is_listed(file)).await, Ok(false));
        }
        is_missing(error)
    }

    /// Whether an intact manifest has appeared. None is expected, so any answer with the status 404 means no.
    pub(super) async fn has_manifest(&self, number: u64) -> Outcome<bool> {
        self.has_intact(&format!("manifests/{number}")).await
    }

    pub(super) async fn has_intact(&self, file: &str) -> Outcome<bool> {
        match self.is_intact(file).await {
            Err(error) if self.is_absent(file, &error).await => Ok(false),
            found => found.map_err(|error| self.failure("read", file, &error)),
        }
    }

    /// Whether the first backup is there. A store that refuses the file's name cannot have it.
    pub(super) async fn has_first_backup(&self) -> Outcome<bool> {
        let file = "manifests/1";
        let find = async {
            if self.is_intact(file).await? {
                return Ok(true);
            }
            // As in `read`, that answer may have been a proxy's.
            self.request(|| self.probe()).await?;
            self.is_intact(file).await
        };
        match find.await {
            Err(error) if !may_pass(&error) => Ok(false),
            found => found.map_err(|error| self.failure("read", file, &error)),
        }
    }

    async fn is_intact(&self, file: &str) -> Result<bool, Error> {
        let get = || async {
            match self.get_whole(file).await {
                Err(Error::NotFound { .. }) => Ok(false),
                found => Ok(has_right_checksum(&found?)),
            }
        };
        self.request(get).await
    }

    /// The files below a folder, with their sizes.
    pub(super) async fn list(&self, folder: &str) -> Outcome<BTreeMap<String, u64>> {
        if let Some(directory) = self.directory.clone() {
            let start = folder.to_owned();
            let walk = spawn_blocking(move || {
                let mut files = BTreeMap::new();
                list_directory(&directory, &start, &mut files).map(|()| files)
            });
            return walk.await.expect("listing does not panic").map_err(|error| {
                Failure::new(
                    code_of(&error),
                    format!("cannot list {}/{folder}: {error}", self.name),
                )
            });
        }
        let list = || {
            let files = self.store.list(Some(&folder.into()));
            files.map_ok(|it| (it.location.to_string(), it.size)).try_collect()
        };
        self.request(list).await.map_err(|error| self.failure("list", folder, &error))
    }

    /// The highest number that names a file in this folder, or 0.
    async fn highest(&self, folder: &str) -> Outcome<u64> {
        Ok(self.numbers_in(folder).await?.last().copied().unwrap_or(0))
    }

    async fn numbers_in(&self, folder: &str) -> Outcome<BTreeSet<u64>> {
        let files = self.list(folder).await?;
        let numbers = files.keys().filter_map(|it| it.split_once('/')?.1.parse::<u32>().ok());
        Ok(numbers.map(u64::from).collect())
    }

    /// The number of the newest backup that has a manifest or a mark of its completion, and at least `pruned`.
    async fn newest_listed(&self, pruned: u64) -> Outcome<u64> {
        let mut files = BTreeMap::new();
        for folder in ["completed", "manifests"] {
            files.extend(self.numbers_in(folder).await?.into_iter().map(|number| (number, folder)));
        }
        let far_above = |file: String| {
            let message = format!(
                "{} has the file {file}, whose number is far above those of its backups",
                self.name
            );
            Failure::new(ExitCode::Damaged, message)
                .advise("If another program has put it there, move it away. If the repository is a copy, complete that.")
        };
        if pruned > files.keys().last().unwrap_or(&0) + MOST_MISSING_BACKUPS {
            return Err(far_above(format!("pruned/{pruned}")));
        }
        let mut newest = pruned;
        for (&number, folder) in files.range(pruned..) {
            if number - newest > MOST_MISSING_BACKUPS {
                return Err(far_above(format!("{folder}/{number}")));
            }
            newest = number;
        }
        Ok(newest)
    }

    /// The files below all numbered folders. Other folders, such as `lost+found`, may be unreadable.
    pub(super) async fn list_backups(&self) -> Outcome<BTreeMap<String, u64>> {
        let names = match &self.directory {
            Some(directory) => {
                let entries =
                    fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
                let entries = entries.map_err(|error| Failure::file("list", directory, &error))?;
                Vec::from_iter(
                    entries
                        .iter()
                        .filter(|it| it.path().is_dir())
                        .map(|it| it.file_name().display().to_string()),
                )
            }
            None => {
                let top = self
                    .request(|| self.store.list_with_delimiter(None))
                    .await
                    .map_err(|error| self.failure("list", "", &error))?;
                let paths = top
                    .common_prefixes
                    .into_iter()
                    .chain(top.objects.into_iter().map(|it| it.location));
                paths.filter_map(|it| Some(it.parts().next()?.as_ref().to_owned())).collect()
            }
        };
        let mut files = BTreeMap::new();
        for number in BTreeSet::from_iter(names.iter().filter_map(|it| it.parse::<u32>().ok())) {
            files.append(&mut self.list(&number.to_string()).await?);
        }
        Ok(files)
    }

    /// The numbers of the backups that are not pruned, including those whose manifests are missing.
    pub(super) async fn numbers(&self) -> Outcome<Vec<u64>> {
        let pruned = self.highest("pruned").await?;
        let mut newest = self.newest_listed(pruned).await?;
        // The library takes the first page of a listing in the old form for the whole.
        while self.directory.is_none() && self.has_manifest(newest + 1).await? {
            newest += 1;
        }
        // A prune always keeps a backup.
        if pruned > 0 {
            newest = newest.max(pruned + 1);
        }
        Ok((pruned + 1..=newest).collect())
    }

    /// Like [`Repository::numbers`], for commands that need a backup.
    pub(super) async fn existing(&self) -> Outcome<Vec<u64>> {
        let numbers = self.numbers().await?;
        if numbers.is_empty() {
            return Err(self.without_backup());
        }
        Ok(numbers)
    }

    pub(super) fn without_backup(&self) -> Failure {
        Failure::new(ExitCode::NotFound, format!("{} has no backup", self.name))
            .advise("kv backup ls lists the backups that are complete and not pruned.")
    }

    /// Whether a prune has removed this backup, perhaps while it was being read.
    pub(super) async fn is_pruned(&self, number: u64) -> bool {
        self.numbers()
            .await
            .is_ok_and(|numbers| numbers.first().is_some_and(|oldest| number < *oldest))
    }

    /// Replaces a report of damage if a prune has caused it.
    pub(super) async fn unless_pruned<T>(&self, number: u64, result: Outcome<T>) -> Outcome<T> {
        match result {
            Err(failure) if failure.code() == ExitCode::Damaged && self.is_pruned(number).await => {
                Err(self.pruned(number))
            }
            result => result,
        }
    }

    pub(super) fn pruned(&self, number: u64) -> Failure {
        Failure::new(
            ExitCode::NotFound,
            format!("backup {number} of {} was pruned meanwhile", self.name),
        )
    }

    /// Records that the manifest of this backup has been written.
    pub(super) async fn mark_completed(&self, number: u64) -> Outcome<()> {
        let file = format!("completed/{number}");
        let put = self.put(&file, Bytes::new(), PutMode::Overwrite).await;
        put.map_err(|error| self.failure("write", &file, &error))
    }

    /// Marks all backups up to this one as removed, in one step. If the disk has no room for that, it first removes some `unneeded` files.
    pub(super) async fn mark_pruned(
        &self,
        number: u64,
        unneeded: impl IntoIterator<Item = &String>,
    ) -> Outcome<()> {
        let file = format!("pruned/{number}");
        let mut unneeded = unneeded.into_iter();
        loop {
            let Err(error) = self.put(&file, Bytes::new(), PutMode::Overwrite).await else {
                // A proxy may have answered in the store's place.
                let is_kept = self.highest("pruned").await.map_err(unconfirmed)? >= number;
                return if is_kept { Ok(()) } else { Err(self.not_kept(&file)) };
            };
            match unneeded.next() {
                Some(other) if is_full(&error) => self.remove(other).await?,
                _ => return Err(self.failure("write", &file, &error)),
            }
        }
    }

    pub(super) async fn remove(&self, file: &str) -> Outcome<()> {
        let path = file.into();
        match self.request(|| self.store.delete(&path)).await {
            Err(error) if !is_missing(&error) => Err(self.failure("remove", file, &error)),
            _ => Ok(()),
        }
    }

    /// Checks that the `removed` files are gone, given a later listing. A proxy may have answered a delete, or redirected it.
    pub(super) async fn check_removed(
        &self,
        removed: &BTreeMap<String, u64>,
        listed: &BTreeMap<String, u64>,
    ) -> Outcome<()> {
        // A listing may be stale, so a read decides.
        match listed.keys().find(|file| removed.contains_key(*file)) {
            Some(file) if self.has_intact(file).await? => Err(Failure::unavailable(format!(
                "cannot remove {}/{file}: the store has accepted the delete, but still has the file",
                self.name
            ))
            .advise("Check that AWS_ENDPOINT_URL names the store itself, and no proxy.")),
            _ => Ok(()),
        }
    }

    /// In a directory, the half-written files of a backup's killed runs, with their sizes. No listing shows them.
    pub(super) fn half_written(&self, number: u64) -> BTreeMap<String, u64> {
        let mut files = BTreeMap::new();
        if let Some(root) = &self.directory {
            walk(root, &number.to_string(), &mut |name| {
                if is_half_written(name) {
                    files.insert(
                        name.to_owned(),
                        fs::metadata(root.join(name)).map_or(0, |it| it.len()),
                    );
                }
            });
        }
        files
    }

    /// In a directory, removes a backup's half-written files and empty folders.
    pub(super) fn remove_leftovers(&self, number: u64) {
        let Some(root) = &self.directory else { return };
        walk(root, &number.to_string(), &mut |name| {
            let _ = match is_half_written(name) {
                true => fs::remove_file(root.join(name)),
                // This fails unless it is an empty folder.
                false => fs::remove_dir(root.join(name)),
            };
        });
    }
}

pub(super) fn is_half_written(file: &str) -> bool {
    file.split_once('#').is_some_and(|(name, _)| backup_of(name).is_some())
}

/// Visits everything in a folder that can be listed, and then the folder.
fn walk(root: &Path, folder: &str, visit: &mut dyn FnMut(&str)) {
    for entry in fs::read_dir(root.join(folder)).into_iter().flatten().flatten() {
        let name = format!("{folder}/{}", entry.file_name().display());
        if entry.file_type().is_ok_and(|it| it.is_dir()) {
            walk(root, &name, visit);
        } else {
            visit(&name);
        }
    }
    visit(folder);
}

/// The failure to read back a file that the store has accepted.
fn unconfirmed(failure: Failure) -> Failure {
    failure.after_change("The store has accepted the command's last write. Allow reading, and check with kv backup ls.")
}

/// A missing right needs an operator. Other errors of a directory may pass.
fn code_of(error: &io::Error) -> ExitCode {
    if is_forbidden(error) { ExitCode::Refused } else { ExitCode::Unavailable }
}

fn folder_of(file: &str) -> &str {
    file.rsplit_once('/').map_or("", |(folder, _)| folder)
}

fn identity_of(directory: &Path) -> Option<(u64, u64)> {
    fs::metadata(directory).ok().map(|it| (it.dev(), it.ino()))
}

/// Adds the files below a folder of a directory, with their sizes. Skips half-written files, which have a `#`, and what other programs
/// have left under names that no backup uses. The library would fail a whole listing at one name with a control character.
fn list_directory(root: &Path, folder: &str, files: &mut BTreeMap<String, u64>) -> io::Result<()> {
    // A prune may remove anything meanwhile.
    let is_gone = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
    let entries = match fs::read_dir(root.join(folder)) {
        Err(error) if is_gone(&error) => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let Ok(name) = entry?.file_name().into_string() else { continue };
        if name.contains(|it: char| it.is_control() || matches!(it, '#' | '@')) {
            continue;
        }
        let file = format!("{folder}/{name}");
        let metadata = match fs::metadata(root.join(&file)) {
            Err(error) if is_gone(&error) => continue,
            // It counts as damaged, like an empty file, and the other files stay usable.
            Err(error) if is_damage(&error) => {
                files.insert(file, 0);
                continue;
            }
            metadata => metadata?,
        };
        if metadata.is_dir() {
            list_directory(root, &file, files)?;
        } else {
            files.insert(file, metadata.len());
        }
    }
    Ok(())
}

/// Writes a file durably unless it exists. The library would need hard links for that, which FAT and exFAT lack.
fn create_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let folder = path.parent().expect("it is in the repository");
    fs::create_dir_all(folder)?;
    // These are a new file's usual permissions, which the umask narrows.
    let permissions = std::os::unix::fs::PermissionsExt::from_mode(0o666);
    let mut file = tempfile::Builder::new().permissions(permissions).tempfile_in(folder)?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    match file.persist_noclobber(path) {
        Ok(_) => {}
        Err(refused) if !is_unsupported(&refused.error) => return Err(refused.error),
        // Some file systems have neither links nor an exclusive rename. An empty file then takes the name first.
        Err(refused) => {
            File::create_new(path)?;
            if let Err(failed) = refused.file.persist(path) {
                // The empty file would count as a damaged backup.
                let _ = fs::remove_file(path);
                return Err(failed.error);
            }
        }
    }
    // The folder may be new too, so its parent is synced as well.
    for directory in folder.ancestors().take(2) {
        File::open(directory)?.sync_all()?;
    }
    Ok(())
}

/// The backup under whose number a file is stored; `None` for manifests, markers and the files of other programs.
pub(super) fn backup_of(file: &str) -> Option<u64> {
    let is_hex =
        |text: &str, digits| text.len() == digits && text.bytes().all(|it| it.is_ascii_hexdigit());
    match Vec::from_iter(file.split('/'))[..] {
        [number, "parts", _, hash] if is_hex(hash, 32) => number.parse().ok(),
        [number, attempt, name] if is_hex(attempt, 16) => {
            let (kind, index) = name.split_once('-')?;
            let is_ours = matches!(kind, "keys" | "data" | "parts" | "tokens")
                && index.parse::<u64>().is_ok();
            number.parse().ok().filter(|_| is_ours)
        }
        _ => None,
    }
}
