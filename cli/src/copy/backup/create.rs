//! `kv backup create`: compares a scan with the previous backup, and stores the keys that differ.
//!
//! It saves the digest of each read, not that of the listing. Otherwise an old value could stay under a new digest.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use clap::Args;
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use kvorum_client::Client;
use kvorum_protocol::codec::{Wire, Writer, encode};
use kvorum_protocol::message::{Bucket, GetValue, KeyState, KeyVersions};
use kvorum_protocol::{BucketName, ContentHash, ErrorClass, Key};
use object_store::PutMode;

use crate::connect::find_and_connect;
use crate::copy::backup::chain::{
    Chain, Chunk, Counts, Cursor, FORMAT, File, Manifest, Parts, SavedBucket, Scope, hex, is_part,
    parts_of,
};
use crate::copy::backup::repository::{Location, Repository};
use crate::copy::buckets::s3_configuration;
use crate::copy::export;
use crate::copy::members;
use crate::copy::scan::{Batch, KeyRange, lower, retry};
use crate::copy::write::pieces;
use crate::keys::transfer::{InFlight, KeyProgress, deadline, has_large};
use crate::terminal::args::ConnectionArguments;
use crate::terminal::encoding::{key_text, quoted};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, units};

/// A data file ends once it has this size, before compression.
const CHUNK_BYTES: usize = 4 << 20;

/// After a chain of this length, the next backup is a full one. Reading a chain takes memory for one chunk of each backup.
const CHAIN_BACKUPS: usize = 32;

/// How often a key is read whose large value is replaced during the copy.
const KEY_ATTEMPTS: usize = 3;

/// The backup fails if more keys of a bucket cannot be read.
const LEFT_OUT_KEYS: usize = 10_000;

#[derive(Debug, Clone, Args)]
pub(crate) struct CreateArguments {
    #[command(flatten)]
    location: Location,
    /// Store all keys, so that older backups can be pruned
    #[arg(long)]
    full: bool,
    /// Rely on no earlier backup, and store unchanged large values again: after damage, or for a new cluster
    #[arg(long, requires = "full")]
    no_reuse: bool,
    /// Only this bucket; may be given several times
    #[arg(long = "bucket", short, value_name = "BUCKET")]
    buckets: Vec<BucketName>,
    /// Only keys that begin with this
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    prefix: OsString,
    #[command(flatten)]
    connection: ConnectionArguments,
}

pub(super) async fn run(options: &CreateArguments, output: Output) -> Outcome<()> {
    let (began_ms, patience) = (units::now_ms(), deadline(&options.connection));
    let (found, client) =
        find_and_connect(&options.connection, output, |it| it.deadline(patience)).await?;
    let buckets = export::chosen(&client, &options.buckets).await?;
    let named = BTreeSet::from_iter(options.buckets.iter().map(ToString::to_string));
    let scope = Scope {
        cluster: client.topology().cluster.clone(),
        buckets: Vec::from_iter(named),
        prefix: options.prefix.clone().into_vec().into(),
    };
    let repository = options.location.create()?;
    let (number, chain) = previous(&repository, &scope, options.no_reuse).await?;
    if let Some(previous) = chain.manifests.first() {
        check_source(&client, &buckets, previous, output).await?;
    }
    let is_full = options.full || !(1..CHAIN_BACKUPS).contains(&chain.manifests.len());
    warn_of_nodes(&client, options, output).await;
    if options.buckets.is_empty() && found.token.is_some() && !output.is_json() {
        let names = Vec::from_iter(buckets.iter().map(|it| it.name.as_str()));
        output.remark(&format!(
            "kv: backing up the buckets that the access token shows: {}",
            names.join(", ")
        ));
    }

    let progress = KeyProgress::begin(
        output,
        &format!("Backup {number}"),
        chain.manifests.first().map(|it| it.counts.keys),
    );
    let folder = format!("{number}/{:016x}", rand::random::<u64>());
    let mut backup = Backup {
        chain,
        number,
        is_full,
        folder,
        files: 0,
        counts: Counts::default(),
        worst: None,
        progress,
        output,
    };
    let mut saved = Vec::new();
    for bucket in buckets {
        let range = KeyRange {
            client: client.clone(),
            bucket: bucket.name.clone(),
            prefix: scope.prefix.clone(),
            patience,
        };
        let result = backup.save(bucket, range, !options.no_reuse).await;
        saved.push(unless_overtaken(&repository, number, result).await?);
    }
    let Backup { counts, progress, worst, .. } = backup;
    let manifest = Manifest {
        format: FORMAT,
        number,
        is_full,
        scope,
        began_ms,
        ended_ms: units::now_ms(),
        members: members(&client),
        counts,
        buckets: saved,
    };
    commit(&repository, &manifest).await?;
    report(&manifest, worst, progress, output)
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
    if output.is_json() {
        output.json(&manifest.document())?;
    }
    let count = units::plural(manifest.left_out() as u64, "key");
    worst.map_or(Ok(()), |code| {
        Err(Failure::new(
            code,
            format!("Backup {number} is complete except for {count} that could not be read in full."),
        )
        .advise("Such a key has its intact versions and siblings. If there are none, it has its state from the previous backup."))
    })
}

/// The number of the new backup, and the chain that it may use.
async fn previous(repository: &Repository, scope: &Scope, no_reuse: bool) -> Outcome<(u64, Chain)> {
    let numbers = repository.numbers().await?;
    for number in numbers.iter().rev() {
        let theirs = match Manifest::read(repository, *number).await {
            Err(failure) if failure.code() == ExitCode::Damaged => continue,
            manifest => manifest?.scope,
        };
        if theirs == *scope {
            break;
        }
        let prefix = Some(&theirs.prefix)
            .filter(|it| !it.is_empty())
            .map(|it| format!(" --prefix {}", quoted(it)));
        let flags = String::from_iter(
            theirs.buckets.iter().map(|it| format!(" --bucket {it}")).chain(prefix),
        );
        let flags = if flags.is_empty() { " all buckets and keys" } else { &flags };
        return Err(Failure::usage(format!(
            "{} holds backups of cluster {}, with{flags}",
            repository.name, theirs.cluster
        ))
        .advise("Use the same cluster and options, or another repository."));
    }
    let newest = numbers.last().copied().unwrap_or(0);
    let chain = async {
        let chain = Chain::read(repository, if no_reuse { 0 } else { newest }).await?;
        chain.check_files(&repository.list("").await?).await.map(|_| chain)
    };
    Ok((newest + 1, unless_overtaken(repository, newest + 1, chain.await).await?))
}

/// Once another run has taken this number, a prune may remove the files that this run reads. That is not damage.
async fn unless_overtaken<T>(
    repository: &Repository,
    number: u64,
    result: Outcome<T>,
) -> Outcome<T> {
    if result.is_err() && Manifest::read(repository, number).await.is_ok() {
        return Err(Failure::unavailable(format!(
            "another run has created backup {number} meanwhile"
        ))
        .advise("Run this again if you need a newer backup."));
    }
    result
}

/// Refuses another cluster of the same name, and a token that hides buckets. Their backup would become the default for a restore.
async fn check_source(
    client: &Client,
    buckets: &[Bucket],
    previous: &Manifest,
    output: Output,
) -> Outcome<()> {
    let refuse = |what| {
        Err(Failure::new(ExitCode::Refused, format!("backup {} {what}", previous.number))
            .advise("If that is intended, continue with --full --no-reuse."))
    };
    if previous.members.is_disjoint(&members(client)) {
        return refuse("is of a cluster with other nodes".to_owned());
    }
    for name in previous
        .buckets
        .iter()
        .map(|it| &it.bucket.name)
        .filter(|name| buckets.iter().all(|it| it.name != **name))
    {
        match client.show_bucket(name.clone()).await {
            Err(error) if error.class() == ErrorClass::Refused => {
                return refuse(format!("has bucket {name}, which this access token cannot read"));
            }
            _ => output.warn(&format!(
                "bucket {name} no longer exists. Backup {} is the last that has it.",
                previous.number
            )),
        }
    }
    Ok(())
}

/// A write that was acknowledged with the help of a fallback may be on too few owners for a scan to find it.
async fn warn_of_nodes(client: &Client, options: &CreateArguments, output: Output) {
    let topology = client.topology();
    let asked = topology
        .nodes
        .iter()
        .map(|node| tokio::time::timeout(options.connection.timeout, client.status_of(node.id)));
    for (node, status) in topology.nodes.iter().zip(join_all(asked).await) {
        let fault = match status {
            Ok(Ok(status)) if status.node.hinted_keys == 0 => continue,
            Ok(Ok(_)) => "holds hints",
            _ => "does not answer",
        };
        output.warn(&format!("node {} {fault}. Writes that depend on undelivered hints may be only in the next backup.", node.name));
    }
}

async fn commit(repository: &Repository, manifest: &Manifest) -> Outcome<()> {
    let (file, content) = (
        format!("manifests/{}", manifest.number),
        Bytes::from(serde_json::to_vec(manifest).expect("its keys are text")),
    );
    match repository.write(&file, content.clone(), PutMode::Create).await {
        // A retried request finds the file that its first attempt has written.
        Err(_) if repository.read(&file).await == Ok(content) => Ok(()),
        written => unless_overtaken(repository, manifest.number, written.map(drop)).await,
    }
}

/// A key, its digest in the previous backup, and its state now.
type Read = (Key, u128, Outcome<Stored>);

/// The versions of a key whose parts are all in the repository.
struct Stored {
    state: KeyState,
    /// The name of each other version, and why it could not be read.
    lost: Vec<(String, Failure)>,
}

/// Reads keys, and stores the parts of their large values.
struct Source {
    range: KeyRange,
    repository: Repository,
    number: u64,
    parts: Mutex<KnownParts>,
}

struct KnownParts {
    stored_by: BTreeMap<[u8; 16], u64>,
    /// The size of the files that this run has written.
    bytes: u64,
}

impl Source {
    fn parts(&self) -> MutexGuard<'_, KnownParts> {
        self.parts.lock().expect("it is not poisoned")
    }

    /// Fails unless every error concerns only its key.
    async fn read(self: Arc<Self>, batch: Vec<(Key, u128)>) -> Outcome<Vec<Read>> {
        let keys = Vec::from_iter(batch.iter().map(|(key, _)| key.clone()));
        let mut reads = Vec::new();
        for ((key, before), state) in batch.into_iter().zip(self.range.read(&keys).await) {
            let stored = match state {
                Ok(state) if !has_large(&state.versions) => Ok(Stored { state, lost: Vec::new() }),
                state => Box::pin(self.complete(&key, state.ok())).await,
            };
            match stored {
                Err(failure)
                    if !matches!(failure.code(), ExitCode::Conflict | ExitCode::Damaged) =>
                {
                    return Err(failure);
                }
                stored => reads.push((key, before, stored)),
            }
        }
        Ok(reads)
    }

    /// Reads a key unless its state is known, and stores its parts. A lost value counts as stored if an earlier backup has its parts.
    async fn complete(&self, key: &Key, mut known: Option<KeyState>) -> Outcome<Stored> {
        'attempts: for _ in 0..KEY_ATTEMPTS {
            let state = match known.take() {
                Some(state) => state,
                None => self.range.read_one(key).await?,
            };
            let (count, mut versions, mut lost) = (state.versions.len(), Vec::new(), Vec::new());
            for version in state.versions {
                match retry(self.range.patience, || self.store_parts(key, &version.value)).await {
                    Err(failure) if failure.code() == ExitCode::Conflict => continue 'attempts,
                    Err(failure) if failure.code() == ExitCode::Damaged => {
                        lost.push((self.range.name_version(key, &version, count), failure));
                    }
                    Err(failure) => return Err(failure),
                    Ok(()) => versions.push(version),
                }
            }
            return Ok(Stored { state: KeyState { versions, ..state }, lost });
        }
        Err(Failure::new(
            ExitCode::Conflict,
            format!("Its value was replaced {KEY_ATTEMPTS} times during the copy."),
        ))
    }

    async fn store_parts(&self, key: &Key, value: &GetValue) -> Outcome<()> {
        let (Some(manifest), mut end) = (&value.large, 0) else { return Ok(()) };
        for part in &manifest.parts {
            let range = end..end + u64::from(part.length);
            end = range.end;
            if self.parts().stored_by.contains_key(&part.hash.0) {
                continue;
            }
            let mut pieces =
                pieces::of_value(&self.range.client, (&self.range.bucket, key), value, range);
            let mut bytes = Vec::with_capacity(part.length as usize);
            while let Some(piece) = pieces.try_next().await? {
                bytes.extend_from_slice(&piece);
            }
            if !is_part(&bytes, part) {
                return Err(Failure::new(
                    ExitCode::Damaged,
                    "A part of its value has a wrong hash.",
                ));
            }
            let file =
                format!("{}/{}", Parts::folder(&self.range.bucket, self.number), hex(part.hash));
            let written = self.repository.write(&file, bytes.into(), PutMode::Overwrite).await?;
            let mut parts = self.parts();
            if parts.stored_by.insert(part.hash.0, self.number).is_none() {
                parts.bytes += written;
            }
        }
        Ok(())
    }
}

/// The backup that is being written.
struct Backup {
    chain: Chain,
    number: u64,
    is_full: bool,
    /// This attempt's folder, so that overlapping runs do not overwrite each other's files.
    folder: String,
    files: u64,
    counts: Counts,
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
    async fn save(
        &mut self,
        bucket: Bucket,
        range: KeyRange,
        reuses: bool,
    ) -> Outcome<SavedBucket> {
        let [mut before, previous] =
            [(); 2].map(|()| self.chain.cursor(&range.bucket, &range.prefix));
        let s3_configuration =
            retry(range.patience, || s3_configuration(&range.client, &bucket)).await?;
        let saved = SavedBucket {
            bucket,
            s3_configuration,
            chunks: Vec::new(),
            parts: None,
            left_out: Vec::new(),
        };
        let mut draft =
            Draft { saved, keys: Vec::new(), data: Vec::new(), parts: BTreeSet::new(), previous };
        let (mut scan, mut reads) = (range.scan(), InFlight::new());
        let source = Arc::new(self.source(range, reuses).await?);
        loop {
            let mut batch = Batch::new();
            while batch.has_room()
                && let Some(key) = lower(scan.peek().await?, before.peek().await?)
            {
                let (listed, digest) = (scan.take(&key), before.take(&key));
                if !self.is_full && listed.as_ref().is_some_and(|it| it.digest == Some(digest)) {
                    self.counts.keys += 1;
                    self.progress.advance();
                } else {
                    // A copy, so that the key does not keep its page in memory.
                    batch.push((key.detached(), digest), listed.map_or(0, |it| it.value_bytes));
                }
            }
            if batch.items.is_empty() {
                break;
            }
            for read in reads.begin(batch.weight(), source.clone().read(batch.items)).await {
                self.add(&mut draft, read?).await?;
            }
        }
        while let Some(read) = reads.next().await {
            self.add(&mut draft, read?).await?;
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

    async fn source(&self, range: KeyRange, reuses: bool) -> Outcome<Source> {
        let (repository, number) = (self.chain.repository.clone(), self.number);
        let mut stored_by = self.chain.parts(&range.bucket).await?.stored_by;
        if reuses {
            // The parts that an interrupted run has stored.
            let files = repository.list(&Parts::folder(&range.bucket, number)).await?;
            let hashes =
                files.keys().filter_map(|it| u128::from_str_radix(it.rsplit_once('/')?.1, 16).ok());
            stored_by.extend(hashes.map(|hash| (hash.to_be_bytes(), number)));
        }
        Ok(Source {
            range,
            repository,
            number,
            parts: Mutex::new(KnownParts { stored_by, bytes: 0 }),
        })
    }

    async fn add(&mut self, draft: &mut Draft, reads: Vec<Read>) -> Outcome<()> {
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
            self.counts.keys += u64::from(digest != 0);
            self.progress.advance();
            if digest == if self.is_full { 0 } else { before } {
                continue;
            }
            *(if digest == 0 { &mut self.counts.deleted } else { &mut self.counts.changed }) += 1;
            for part in parts_of(&entry) {
                draft.parts.insert(part.hash.0);
                self.progress.carry(part.length as usize);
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
            if draft.saved.left_out.len() >= LEFT_OUT_KEYS {
                return Err(failure);
            }
            self.output.warn(&format!("left out {name}. {failure}"));
            self.worst = self.worst.filter(|it| *it == ExitCode::Damaged).or(Some(failure.code()));
        }
        let key = intact.key.clone();
        draft.saved.left_out.push(key.clone());
        if !intact.versions.is_empty() {
            // Under the cluster's digest, the next backup would take the key as complete. A digest of 0 would mean a deletion.
            let digest = u128::from_be_bytes(ContentHash::of_piece(&encode(&intact)).0).max(1);
            return Ok((digest, intact));
        }
        while let Some(earlier) = draft.previous.peek().await?.filter(|it| *it < key) {
            draft.previous.take(&earlier);
        }
        draft.previous.take_entry(key).await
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
        self.counts.bytes +=
            self.chain.repository.write(&file.name, content.into(), PutMode::Overwrite).await?;
        Ok(file)
    }
}
