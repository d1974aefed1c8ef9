//! `kv backup create`: compares a scan with the previous backup, and stores the keys that differ.
//!
//! It saves the digest of each read, not that of the listing. Otherwise an old value could stay under a new digest.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Client, pinned_names};
use kvorum_protocol::codec::{Wire, Writer, encode};
use kvorum_protocol::message::{Bucket, KeyVersions};
use kvorum_protocol::{
    BucketLock, BucketName, BucketSettings, ContentHash, ErrorClass, Versioning,
};

use crate::connect::find_and_connect;
use crate::copy::backup::chain::{
    Chain, Chunk, Counts, Cursor, FORMAT, File, Manifest, SavedBucket, Scope, hex, parts_of,
};
use crate::copy::backup::key_files;
use crate::copy::backup::location::Location;
use crate::copy::backup::loss_check::{LossCheck, Survivors};
use crate::copy::backup::passphrase_file::Passphrase;
use crate::copy::backup::repository::Repository;
use crate::copy::backup::source::{Read, Reuse, Source, Stored};
use crate::copy::backup::tokens;
use crate::copy::followed_nodes::FollowedNodes;
use crate::copy::planted::Planted;
use crate::copy::scan::{ABSENT, Batch, KeyRange, lower, retry};
use crate::copy::write::target::needs_versioning;
use crate::copy::{buckets, export, is_same_cluster, members};
use crate::keys::in_flight::InFlight;
use crate::keys::transfer::deadline;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::encoding::{key_text, quoted};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, units};
use crate::terminal::progress::KeyProgress;

/// A data file ends once it has this size, before compression.
const CHUNK_BYTES: usize = 4 << 20;

/// After a chain of this length, the next backup is a full one. Reading a chain takes memory for one chunk of each backup.
const CHAIN_BACKUPS: usize = 32;

/// How long a failed run tries to remove its files.
const CLEAN_UP_PATIENCE: Duration = Duration::from_secs(10);

/// The backup fails if more keys of a bucket cannot be read.
const LEFT_OUT_KEYS: usize = 10_000;

#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArguments {
    #[command(flatten)]
    location: Location,
    /// Store all keys, so that older backups can be pruned
    #[arg(long)]
    full: bool,
    /// Rely on no earlier backup, and store unchanged large values again: after damage, or for a new or emptied cluster
    #[arg(long, requires = "full")]
    no_reuse: bool,
    /// In a full backup, rely on the stored parts of large values without reading them
    #[arg(long, conflicts_with = "no_reuse")]
    no_verify: bool,
    /// Only this bucket; may be given several times
    #[arg(long = "bucket", short, value_name = "BUCKET")]
    buckets: Vec<BucketName>,
    /// Only keys that begin with this
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    prefix: OsString,
    /// Also save the access tokens and S3 keys; needs a passphrase and the operator's certificate
    #[arg(long, requires = "passphrase_file")]
    with_tokens: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

impl CreateArguments {
    fn scope(&self, client: &Client) -> Scope {
        let named = BTreeSet::from_iter(self.buckets.iter().map(ToString::to_string));
        Scope {
            cluster: client.topology().cluster.clone(),
            buckets: Vec::from_iter(named),
            prefix: self.prefix.clone().into_vec().into(),
        }
    }
}

/// How a run reaches the cluster and opens the repository.
struct Access {
    client: Client,
    has_token: bool,
    passphrase: Option<Passphrase>,
}

pub(super) async fn run(options: &CreateArguments, output: Output) -> Outcome<()> {
    let passphrase = options.location.passphrase()?;
    let patience = deadline(&options.connection);
    let (found, client) =
        find_and_connect(&options.connection, output, |it| it.deadline(patience)).await?;
    if options.with_tokens {
        // A missing right must fail the command before it changes the repository.
        tokens::export(&client).await?;
    }
    let access = Access { client, has_token: found.token.is_some(), passphrase };
    match attempt(&access, options, None, output).await {
        Err(damage) if Repository::is_damaged(&damage) && !options.no_reuse => {
            output.warn(&format!(
                "{}. Trying a full backup that needs no earlier file. Run kv backup verify.",
                damage.message()
            ));
            attempt(&access, options, Some(&damage), output).await
        }
        result => result,
    }
}

/// What a run has found and checked before it writes the backup's files.
struct Start {
    /// The earlier backups that this one may use, in the repository with its key.
    chain: Chain,
    is_shortened: bool,
    number: u64,
    /// The newest manifest that is readable.
    last_readable: Option<Manifest>,
    buckets: Vec<Bucket>,
    began_ms: u64,
}

/// Refuses a repository or a cluster that does not fit. Only then does it give an empty repository its key.
async fn start(
    Access { client, passphrase, .. }: &Access,
    options: &CreateArguments,
    uses_chain: bool,
    output: Output,
) -> Outcome<Start> {
    let repository = options.location.create(passphrase.as_ref(), output).await?;
    let numbers = repository.numbers().await?;
    let number = numbers.last().map_or(1, |newest| newest + 1);
    if passphrase.is_none() {
        key_files::check_fits(&repository).await?;
    }
    let last_readable =
        check_scope(&repository, &numbers, &options.scope(client), uses_chain).await;
    let last_readable = unless_overtaken(&repository, number, last_readable).await?;
    let previous = previous(&repository, if uses_chain { number - 1 } else { 0 }, output).await;
    let (mut chain, is_shortened) = unless_overtaken(&repository, number, previous).await?;
    repository.warn_of_other_owner(number - 1, output);
    repository.close_folders(number)?;
    let buckets = chosen_buckets(client, options, number).await?;
    // That has waited for a majority of the nodes, which know the time.
    client.confirm_time().await;
    let began_ms = client.time_ms();
    match last_readable.as_ref().filter(|_| !options.no_reuse) {
        Some(previous) => check_source(client, &buckets, previous, output).await?,
        None => repository.check_can_commit(output).await?,
    }
    if let Some(passphrase) = passphrase.as_ref().filter(|_| repository.key().is_none()) {
        chain.repository = key_files::create_first(&repository, number, passphrase, output).await?;
    }
    if !options.with_tokens && last_readable.as_ref().is_some_and(|it| it.tokens.is_some()) {
        output
            .warn("the previous backup has the tokens, but this one will not. Add --with-tokens.");
    }
    Ok(Start { chain, is_shortened, number, last_readable, buckets, began_ms })
}

/// After `damage` in the repository, this uses nothing of the earlier backups but the newest manifest that is readable.
async fn attempt(
    access: &Access,
    options: &CreateArguments,
    damage: Option<&Failure>,
    output: Output,
) -> Outcome<()> {
    let uses_chain = !options.no_reuse && damage.is_none();
    let Start { chain, is_shortened, number, last_readable, buckets, began_ms } =
        start(access, options, uses_chain, output).await?;
    let (client, repository) = (&access.client, chain.repository.clone());
    let scope = options.scope(client);
    let nodes = FollowedNodes::follow(client, options.connection.timeout).await;
    nodes.warn_of_unseen_writes(
        "Writes that it has not passed on may be only in the next backup.",
        output,
    );
    if options.buckets.is_empty() && access.has_token && !output.is_json() {
        name_buckets(&buckets, output);
    }

    let mut backup = Backup::new(chain, number, is_shortened, options, output);
    let saving = async {
        let saved = backup.save_all(client, buckets, &scope.prefix, options).await?;
        let (disks, seen) = nodes.first_and_last_disks().await;
        let follows_loss = match &last_readable {
            Some(previous) => {
                backup.loss_check(client, options, damage).run(previous, &seen).await?
            }
            None => warn_if_uncompared(number, output),
        };
        let tokens = backup.save_tokens(client, options).await?;
        repository.check_written(number).await?;
        key_files::check_fits(&repository).await?;
        Ok((saved, tokens, disks, follows_loss))
    };
    let (saved, tokens, disks, follows_loss) =
        match unless_overtaken(&repository, number, saving.await).await {
            Ok(saved) => saved,
            Err(failure) => {
                backup.remove_files().await;
                return Err(failure);
            }
        };
    let Backup { chain, is_full, counts, progress, worst, .. } = backup;
    let base = if is_full { None } else { chain.manifests.first() };
    let manifest = Manifest {
        has_locks: true,
        format: FORMAT,
        number,
        is_full,
        scope,
        base_began_ms: base.map(|it| it.began_ms),
        began_ms,
        ended_ms: client.time_ms(),
        members: members(client),
        disks,
        follows_loss,
        counts,
        chain_bytes: 0,
        buckets: saved,
        tokens,
    };
    let manifest = unless_overtaken(&repository, number, measured(manifest, chain).await).await?;
    let manifest = commit(&repository, manifest, output).await?;
    warn_of_same_cluster(client, &options.location, &repository, number, output).await;
    report(&manifest, worst, progress, output)
}

/// For a backup without a readable predecessor. Returns whether there are earlier ones, which may have what the cluster has lost since.
fn warn_if_uncompared(number: u64, output: Output) -> bool {
    if number > 1 {
        output.warn(
            "no earlier manifest is readable, so a loss in the cluster would not be noticed. \
             kv backup prune removes the earlier backups only with --accept-loss.",
        );
    }
    number > 1
}

async fn warn_of_same_cluster(
    client: &Client,
    location: &Location,
    repository: &Repository,
    number: u64,
    output: Output,
) {
    let manifest = format!("manifests/{number}");
    if let Ok(Some((bucket, _))) = location.find_in(client, repository, &manifest).await {
        output.warn(&format!("the repository is in bucket {bucket} of the same cluster, and would be lost with it. Use another store."));
    }
}

/// Adds the size of its chain to a new manifest. `chain` is that of the previous backup.
async fn measured(manifest: Manifest, mut chain: Chain) -> Outcome<Manifest> {
    if manifest.is_full {
        chain.manifests.clear();
    }
    chain.manifests.insert(0, manifest);
    let chain_bytes = chain.stored_bytes().await?;
    Ok(Manifest { chain_bytes, ..chain.manifests.swap_remove(0) })
}

/// An access token may hide buckets, which the backup then silently lacks.
fn name_buckets(buckets: &[Bucket], output: Output) {
    let names = Vec::from_iter(buckets.iter().map(|it| it.name.as_str())).join(", ");
    output.remark(&format!("kv: backing up the buckets that the access token shows: {names}"));
}

/// An unknown name is a mistake in the first backup. Later, that bucket has been deleted, which must not end the backups of the others.
async fn chosen_buckets(
    client: &Client,
    options: &CreateArguments,
    number: u64,
) -> Outcome<Vec<Bucket>> {
    match buckets::remaining(client, &options.buckets).await? {
        remaining if number > 1 && !remaining.is_empty() => Ok(remaining),
        _ => export::chosen(client, &options.buckets).await,
    }
}

fn report(
    manifest: &Manifest,
    worst: Option<ExitCode>,
    progress: KeyProgress,
    output: Output,
) -> Outcome<()> {
    let &Manifest { number, is_full, counts, .. } = manifest;
    let changes = if is_full {
        String::new()
    } else {
        format!(
            " ({} changed, {} deleted)",
            units::count(counts.changed),
            units::count(counts.deleted)
        )
    };
    progress.end(&format!(
        "{}, {}{changes}, {}",
        manifest.kind(),
        units::plural(counts.keys, "key"),
        units::bytes(counts.bytes)
    ));
    if counts.keys == 0 && !manifest.scope.prefix.is_empty() {
        output.warn(&format!(
            "no key begins with {}, so the backup is empty.",
            quoted(&manifest.scope.prefix)
        ));
    }
    if output.is_json() {
        output.report(&manifest.document())?;
    }
    let Some(code) = worst else { return Ok(()) };
    if manifest.buckets.iter().all(|it| it.left_out.is_empty()) {
        let count = units::plural(manifest.left_out() as u64, "S3 configuration");
        let message =
            format!("Backup {number} is complete except for {count} that could not be read.");
        return Err(Failure::new(code, message)
            .advise("A restore of it sets no ACL or lifecycle rule for such a bucket. Make another backup when kv status is healthy."));
    }
    let count = units::plural(manifest.left_out() as u64, "key");
    let message =
        format!("Backup {number} is complete except for {count} that could not be read in full.");
    Err(Failure::new(code, message)
        .advise("Such a key has its intact versions and siblings. If there are none, it has its state from the previous backup, unless that is damaged or --no-reuse was given.")
        .advise("kv repair ls names lost values, and kv repair key KEY the lost old versions of a key. kv backup prune keeps an older backup that has one."))
}

/// An earlier release records no disks, even between two backups of this one. A loss is then judged by the last disks that were recorded.
async fn with_last_disks(
    repository: &Repository,
    numbers: &[u64],
    mut manifest: Manifest,
) -> Outcome<Manifest> {
    for number in numbers.iter().rev().filter(|number| **number < manifest.number) {
        if !manifest.disks.is_empty() {
            break;
        }
        match Manifest::read(repository, *number).await {
            // A prune may have removed it meanwhile.
            Err(failure) if matches!(failure.code(), ExitCode::Damaged | ExitCode::NotFound) => {}
            earlier => manifest.disks = earlier?.disks,
        }
    }
    Ok(manifest)
}

/// Refuses a repository with another scope. Returns the newest manifest that is readable.
async fn check_scope(
    repository: &Repository,
    numbers: &[u64],
    scope: &Scope,
    uses_chain: bool,
) -> Outcome<Option<Manifest>> {
    for number in numbers.iter().rev() {
        let manifest = match Manifest::read(repository, *number).await {
            // Any other backup needs the newest manifest, and must not skip its checks if a second read succeeds.
            Err(failure) if failure.code() == ExitCode::Damaged && !uses_chain => continue,
            manifest => manifest?,
        };
        if manifest.scope == *scope {
            return with_last_disks(repository, numbers, manifest).await.map(Some);
        }
        let theirs = manifest.scope;
        let mut flags = String::new();
        for bucket in &theirs.buckets {
            flags += &format!(" --bucket {bucket}");
        }
        if !theirs.prefix.is_empty() {
            flags += &format!(" --prefix {}", quoted(&theirs.prefix));
        }
        if flags.is_empty() {
            flags += " all buckets and keys";
        }
        return Err(Failure::usage(format!(
            "{} holds backups of cluster {}, with{flags}",
            repository.name, theirs.cluster
        ))
        .advise("Use the same cluster and options, or another repository."));
    }
    Ok(None)
}

/// The chain that the backup after `newest` may use, and whether its files have become shorter.
async fn previous(repository: &Repository, newest: u64, output: Output) -> Outcome<(Chain, bool)> {
    let chain = Chain::read(repository, newest).await?;
    let is_shortened = match chain.stored_bytes().await {
        Ok(bytes) => chain.has_shrunk(bytes),
        // A full backup stores a missing or empty part again.
        Err(failure) if failure.code() == ExitCode::Damaged => true,
        Err(failure) => return Err(failure),
    };
    if is_shortened {
        output.warn(&format!(
            "the files that backup {newest} needs are missing or shorter than they were, so this backup is a full one. Run kv backup verify."
        ));
    }
    Ok((chain, is_shortened))
}

/// Once another run has taken this number, a prune may remove the files that this run reads. That is not damage.
async fn unless_overtaken<T>(
    repository: &Repository,
    number: u64,
    result: Outcome<T>,
) -> Outcome<T> {
    if result.is_err() && repository.has_manifest(number).await == Ok(true) {
        return Err(overtaken(number));
    }
    result
}

fn overtaken(number: u64) -> Failure {
    Failure::unavailable(format!("another run has created backup {number} meanwhile"))
        .advise("Run this again if you need a newer backup.")
}

/// Refuses another cluster of the same name, and a token that hides buckets. Their backup would become the default for a restore.
async fn check_source(
    client: &Client,
    buckets: &[Bucket],
    previous: &Manifest,
    output: Output,
) -> Outcome<()> {
    let refusal = |what: &str| {
        Failure::new(ExitCode::Refused, format!("backup {} {what}", previous.number))
            .advise("If that is intended, continue with --full --no-reuse.")
    };
    if !is_same_cluster(client, &previous.members).await {
        return Err(refusal("is of a cluster with other nodes")
            .advise("If those nodes were lost with their data, run kv restore first."));
    }
    for saved in &previous.buckets {
        let name = &saved.bucket.name;
        if buckets.iter().any(|it| it.name == *name) {
            continue;
        }
        match client.show_bucket(name.clone()).await {
            Err(error) if error.class() == ErrorClass::Refused => {
                let what = format!("has bucket {name}, which this access token cannot read");
                return Err(refusal(&what));
            }
            _ => output.warn(&format!(
                "bucket {name} no longer exists. Backup {} is the last that has it.",
                previous.number
            )),
        }
    }
    Ok(())
}

/// Writes the manifest, and returns it.
async fn commit(repository: &Repository, manifest: Manifest, output: Output) -> Outcome<Manifest> {
    let number = manifest.number;
    let content = Bytes::from(serde_json::to_vec(&manifest).expect("its keys are text"));
    let file = format!("manifests/{number}");
    // A store that ignores the put's condition would replace the other run's manifest.
    if repository.has_manifest(number).await == Ok(true) {
        return Err(overtaken(number));
    }
    match repository.create(&file, content.clone()).await {
        // The file is this run's own, but could not be synced.
        Err(failure) if repository.read(&file).await == Ok(content) => return Err(failure),
        created => unless_overtaken(repository, number, created).await?,
    }
    if let Err(failure) = repository.mark_completed(number).await {
        output.warn(&format!(
            "{failure}. The backup is complete, but the loss of its manifest would not be noticed."
        ));
    }
    check_committed(repository, manifest).await
}

/// A `prune --unfinished` removes files until it sees the manifest. It looks for that once more at its end, and this looks for the files
/// once more. So at least one of the two commands notices the other.
async fn check_committed(repository: &Repository, manifest: Manifest) -> Outcome<Manifest> {
    let number = manifest.number;
    let mut alone = Chain { repository: repository.clone(), manifests: vec![manifest] };
    repository.unless_pruned(number, alone.check_files_in(number).await).await?;
    Ok(alone.manifests.swap_remove(0))
}

/// The backup that is being written.
struct Backup {
    chain: Chain,
    number: u64,
    is_full: bool,
    reuse: Reuse,
    /// This attempt's folder, so that overlapping runs do not overwrite each other's files.
    folder: String,
    files: u64,
    counts: Counts,
    survivors: Survivors,
    /// The exit code for the keys that were left out.
    worst: Option<ExitCode>,
    progress: KeyProgress,
    output: Output,
}

/// The bucket that is being written.
struct Draft {
    saved: SavedBucket,
    /// The contents of the next chunk.
    keys: Vec<u8>,
    data: Vec<u8>,
    parts: BTreeSet<[u8; 16]>,
    /// For the keys that cannot be read.
    previous: Cursor,
}

impl Backup {
    fn new(
        chain: Chain,
        number: u64,
        is_shortened: bool,
        options: &CreateArguments,
        output: Output,
    ) -> Backup {
        let keys = chain.manifests.first().map(|it| it.counts.keys);
        let is_full = options.full
            || is_shortened
            || chain.manifests.iter().any(Manifest::lacks_locks)
            || !(1..CHAIN_BACKUPS).contains(&chain.manifests.len());
        let reuse = if options.no_reuse {
            Reuse::Never
        } else if is_shortened || is_full && !options.no_verify {
            Reuse::IfIntact
        } else {
            Reuse::Unread
        };
        Backup {
            is_full,
            reuse,
            chain,
            number,
            folder: format!("{number}/{:016x}", rand::random::<u64>()),
            files: 0,
            counts: Counts::default(),
            survivors: Survivors::default(),
            worst: None,
            progress: KeyProgress::begin(output, &format!("Backup {number}"), keys),
            output,
        }
    }

    /// Leaves out a bucket that is deleted meanwhile, as if that had happened before the start.
    async fn save_all(
        &mut self,
        client: &Client,
        buckets: Vec<Bucket>,
        prefix: &Bytes,
        options: &CreateArguments,
    ) -> Outcome<Vec<SavedBucket>> {
        let mut saved = Vec::new();
        // A name with its generation never reaches a later bucket of that name.
        for (pinned, bucket) in pinned_names(&buckets).into_iter().zip(buckets) {
            let name = bucket.name.clone();
            let before = (self.counts, self.survivors, self.worst);
            let patience = deadline(&options.connection);
            let range = KeyRange {
                client: client.clone(),
                bucket: pinned.clone(),
                prefix: prefix.clone(),
                patience,
            };
            match self.save(bucket, range).await {
                Ok(bucket) => saved.push(bucket),
                Err(failure) if failure.code() == ExitCode::NotFound => {
                    if pinned_names(&export::listed(client).await?).contains(&pinned) {
                        return Err(failure);
                    }
                    (self.counts, self.survivors, self.worst) = before;
                    self.output.warn(&format!(
                        "bucket {name} was deleted during the backup, which does not contain it."
                    ));
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(saved)
    }

    /// Call it last, so that the backup has the latest revocations.
    async fn save_tokens(
        &mut self,
        client: &Client,
        options: &CreateArguments,
    ) -> Outcome<Option<File>> {
        if !options.with_tokens {
            return Ok(None);
        }
        let content = retry(deadline(&options.connection), || tokens::export(client)).await?;
        self.write("tokens", content).await.map(Some)
    }

    fn loss_check<'a>(
        &'a self,
        client: &'a Client,
        options: &CreateArguments,
        damage: Option<&'a Failure>,
    ) -> LossCheck<'a> {
        LossCheck {
            client,
            chain: &self.chain,
            damage,
            keys: self.counts.keys,
            survivors: self.survivors,
            allows_new_cluster: options.no_reuse,
            timeout: options.connection.timeout,
            patience: deadline(&options.connection),
            output: self.output,
        }
    }

    /// Frees the space of a failed run, which may have filled the disk. The parts of large values stay for the next run.
    async fn remove_files(&self) {
        let repository = &self.chain.repository;
        let removal = async {
            for file in repository.list(&self.folder).await?.keys() {
                repository.remove(file).await?;
            }
            Outcome::Ok(())
        };
        // The store may be what has failed. A prune after the next backup removes the rest.
        let _ = tokio::time::timeout(CLEAN_UP_PATIENCE, removal).await;
    }

    /// Returns the bucket with its S3 configuration, and without keys.
    async fn save_settings(&mut self, bucket: Bucket, range: &KeyRange) -> Outcome<SavedBucket> {
        let name = &bucket.name;
        let previous = self.chain.same_bucket(&bucket).and_then(|it| it.s3_configuration.clone());
        let read =
            retry(range.patience, || buckets::s3_configuration(&range.client, &bucket)).await;
        let is_configuration_left_out = read.is_err();
        // A token that never covers it causes one warning, and not one for every backup.
        let is_first = self.chain.same_bucket(&bucket).is_none();
        let s3_configuration = match read {
            Ok(None) if is_first || previous.as_ref().is_some_and(|it| !it.is_empty()) => {
                self.output.warn(&format!("this backup lacks any S3 configuration of bucket {name}, because the access token does not cover s3_state."));
                None
            }
            // It has three replicas, so a bucket with more can be readable without it.
            Err(failure) if matches!(failure.code(), ExitCode::Damaged | ExitCode::Unavailable) => {
                self.output.warn(&format!("left out an S3 configuration. {failure}"));
                // A service repeats the command after the exit codes of an outage, and would make a backup each time.
                self.worst = Some(ExitCode::Damaged);
                // Its ACL and lifecycle rules may have been removed since, and would then publish or expire newer keys.
                previous.map(|previous| kvorum_s3::interim_configuration(&[], &previous))
            }
            read => read?,
        };
        Ok(SavedBucket {
            bucket,
            s3_configuration,
            is_configuration_left_out,
            chunks: Vec::new(),
            parts: None,
            left_out: Vec::new(),
        })
    }

    async fn save(&mut self, bucket: Bucket, range: KeyRange) -> Outcome<SavedBucket> {
        let client = range.client.clone();
        let mut before = self.chain.cursor(&bucket.name, &range.prefix);
        let previous = self.chain.cursor(&bucket.name, &range.prefix);
        let earlier_bucket =
            self.chain.same_bucket(&bucket).map_or(&bucket, |it| &it.bucket).clone();
        let saved = self.save_settings(bucket, &range).await?;
        let mut draft =
            Draft { saved, keys: Vec::new(), data: Vec::new(), parts: BTreeSet::new(), previous };
        let mut scan = range.scan();
        let mut reads = InFlight::new();
        let source = Arc::new(Source::new(range, &self.chain, self.number, self.reuse).await?);
        loop {
            let mut batch = Batch::new();
            while batch.has_room()
                && let Some(key) = lower(scan.peek().await?, before.peek().await?)
            {
                let listed = scan.take(&key);
                let digest = before.take(&key);
                let bytes = listed.as_ref().map_or(0, |it| it.value_bytes);
                if !self.is_full && listed.is_some_and(|it| it.digest == Some(digest)) {
                    self.counts.keys += 1;
                    self.survivors.add_unchanged(&earlier_bucket, bytes);
                    self.progress.advance();
                } else {
                    // A copy, so that the key does not keep its page in memory.
                    batch.push((key.detached(), digest), bytes);
                }
            }
            if batch.items.is_empty() {
                break;
            }
            for read in reads.begin(batch.weight(), source.clone().read(batch.items)).await {
                self.add(&mut draft, read?, client.time_ms()).await?;
            }
        }
        while let Some(read) = reads.next().await {
            self.add(&mut draft, read?, client.time_ms()).await?;
        }
        self.end_chunk(&mut draft).await?;
        let mut parts = Vec::new();
        for hash in draft.parts {
            (hash, source.parts().stored_by[&hash]).write(&mut Writer::new(&mut parts));
        }
        if !parts.is_empty() {
            draft.saved.parts = Some(self.write("parts", parts).await?);
        }
        self.counts.bytes += source.parts().bytes;
        Ok(draft.saved)
    }

    async fn add(&mut self, draft: &mut Draft, reads: Vec<Read>, now_ms: u64) -> Outcome<()> {
        for (key, before, stored) in reads {
            let (digest, entry) = match stored {
                Ok(Stored { state, lost }) => {
                    let entry = KeyVersions { key, versions: state.versions };
                    match lost.is_empty() {
                        true => (state.digest, entry),
                        false => self.leave_out(draft, entry, lost).await?,
                    }
                }
                Err(failure) => {
                    let name = format!("{} of bucket {}", key_text(&key), draft.saved.bucket.name);
                    let nothing = KeyVersions { key, versions: Vec::new() };
                    self.leave_out(draft, nothing, vec![(name, failure)]).await?
                }
            };
            if digest != ABSENT {
                self.counts.keys += 1;
                self.survivors.add_read(&entry, digest, before, now_ms);
            }
            self.progress.advance();
            let saved = if self.is_full { ABSENT } else { before };
            if digest == saved {
                continue;
            }
            match digest {
                ABSENT => self.counts.deleted += 1,
                _ => self.counts.changed += 1,
            }
            for part in parts_of(&entry) {
                draft.parts.insert(part.hash.0);
                self.progress.carry(part.length as usize);
            }
            let settings = &mut draft.saved.bucket.settings;
            if needs_versioning(&entry) && settings.versioning() == Versioning::Off {
                // It was enabled after the backup began. A restore needs it for this key.
                *settings = settings.clone().with_versioning(Versioning::Enabled);
            }
            if settings.lock.is_none()
                && entry.versions.iter().any(|it| it.value.about.lock.is_some())
            {
                *settings = buckets::updated(
                    settings.clone(),
                    &BucketSettings { lock: Some(BucketLock::default()), ..settings.clone() },
                );
            }
            entry.write(&mut Writer::new(&mut draft.data));
            (entry.key, digest).write(&mut Writer::new(&mut draft.keys));
            if draft.data.len() >= CHUNK_BYTES {
                self.end_chunk(draft).await?;
            }
        }
        Ok(())
    }

    /// Returns the entry for a key that could not be read in full: its intact versions, or else its previous entry. One busy or damaged key
    /// must not block all backups.
    async fn leave_out(
        &mut self,
        draft: &mut Draft,
        intact: KeyVersions,
        unread: Vec<(String, Failure)>,
    ) -> Outcome<(u128, KeyVersions)> {
        for (name, failure) in unread {
            if draft.saved.left_out.len() >= LEFT_OUT_KEYS
                || Planted::LostValueEndsBackup.is_armed()
            {
                return Err(failure);
            }
            self.output.warn(&format!("left out {name}. {failure}"));
            if self.worst != Some(ExitCode::Damaged) {
                self.worst = Some(failure.code());
            }
        }
        let key = intact.key.clone();
        draft.saved.left_out.push(key.clone());
        if !intact.versions.is_empty() {
            // Under the cluster's digest, the next backup would take the key as complete. A digest of 0 would mean a deletion.
            let digest = u128::from_be_bytes(ContentHash::of_piece(&encode(&intact)).0).max(1);
            return Ok((digest, intact));
        }
        if self.chain.same_bucket(&draft.saved.bucket).is_none() {
            return Ok((ABSENT, intact));
        }
        draft.previous.seek_entry(key).await
    }

    async fn end_chunk(&mut self, draft: &mut Draft) -> Outcome<()> {
        if !draft.keys.is_empty() {
            let keys = self.write("keys", std::mem::take(&mut draft.keys)).await?;
            let data = self.write("data", std::mem::take(&mut draft.data)).await?;
            draft.saved.chunks.push(Chunk { keys, data });
        }
        Ok(())
    }

    async fn write(&mut self, kind: &str, content: Vec<u8>) -> Outcome<File> {
        self.files += 1;
        let file = File {
            name: format!("{}/{kind}-{}", self.folder, self.files),
            hash: hex(ContentHash::of_piece(&content)),
        };
        self.counts.bytes += self.chain.repository.write(&file.name, content.into()).await?;
        Ok(file)
    }
}
