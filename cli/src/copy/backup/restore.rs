//! `kv restore`: checks the target and every file that it needs, and only then writes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;

use bytes::Bytes;
use clap::Args;
use futures_util::stream::{self, StreamExt};
use kvorum_client::Client;
use kvorum_protocol::message::{Bucket, KeyState, KeyVersions};
use kvorum_protocol::{BucketName, Versioning};
use serde::Serialize;

use crate::connect::connect_with;
use crate::copy::backup::chain::{Chain, Manifest, SavedBucket, parts_of};
use crate::copy::backup::repository::Location;
use crate::copy::buckets;
use crate::copy::scan::{Batch, KeyRange, lower};
use crate::copy::write::missing::{Done, Existing};
use crate::copy::write::target::{Open, Target, drop_expired};
use crate::keys::transfer::{InFlight, KeyProgress, deadline};
use crate::terminal::args::ConnectionArguments;
use crate::terminal::encoding::{key_text, quoted};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, units};

pub(crate) const EXAMPLES: &str = "\
Examples:
  kv restore backups                                     the newest backup, into an empty cluster
  kv restore backups --bucket shop --existing keep       only the keys that are missing
  kv restore backups --backup 17 --bucket shop --into old
  kv restore s3://acme/kv --existing replace --delete    exactly the state of the backup
";

/// Arguments of `kv restore`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArguments {
    #[command(flatten)]
    location: Location,
    /// The backup [default: the newest]
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    /// Only this bucket; may be given several times
    #[arg(long = "bucket", short, value_name = "BUCKET")]
    buckets: Vec<BucketName>,
    /// Only keys that begin with this
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    prefix: OsString,
    /// Write the keys of one bucket to this bucket instead
    #[arg(long, value_name = "BUCKET")]
    into: Option<BucketName>,
    /// What to do with a key that already has a different value; needed unless the target is empty
    #[arg(long, value_enum, value_name = "WHAT")]
    existing: Option<Existing>,
    /// Also delete the keys of these buckets and this prefix that the backup lacks
    #[arg(long, requires = "existing")]
    delete: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

#[derive(Default, Serialize)]
struct Tally {
    backup: u64,
    written: u64,
    unchanged: u64,
    kept: u64,
    deleted: u64,
    expired: u64,
}

pub(crate) async fn run(options: &RestoreArguments, output: Output) -> Outcome<ExitCode> {
    let repository = options.location.open()?;
    let backup = repository.chosen(options.backup).await?.pop().expect("one is chosen");
    let chain = Chain::read(&repository, backup).await?;
    let (chosen, prefix) = options.select(&chain.manifests[0])?;
    let client =
        connect_with(&options.connection, output, |it| it.deadline(deadline(&options.connection)))
            .await?;
    let restore = Restore { options, chain: &chain, client, prefix };
    let mut found = Vec::new();
    for saved in &chosen {
        found.push(restore.check_target(saved).await?);
    }
    let total = restore.check_files(&chosen, output).await?;
    if total == 0 && !options.prefix.is_empty() && !options.delete {
        return Err(Failure::new(
            ExitCode::NotFound,
            format!("backup {backup} has no key that begins with {}", quoted(&restore.prefix)),
        ));
    }
    let mut targets = Vec::new();
    for (saved, found) in chosen.iter().zip(found) {
        targets.push(restore.prepare(saved, found).await?);
    }

    let (mut progress, mut tally) = (
        KeyProgress::begin(output, &format!("Restoring backup {backup}"), Some(total)),
        Tally { backup, ..Tally::default() },
    );
    for (saved, target) in chosen.iter().zip(targets) {
        if let Err(failure) = restore.write(saved, &target, (&mut progress, &mut tally)).await {
            let again = if options.existing.is_some() { "" } else { " with --existing replace" };
            let stopped = Failure::new(
                ExitCode::Unknown,
                format!("The restore is incomplete. Run it again{again}."),
            );
            return Err(failure
                .advice()
                .iter()
                .fold(stopped.advise(failure.message()), Failure::advise)
                .detail("done", serde_json::json!(tally)));
        }
    }
    let others = [
        (tally.unchanged, "unchanged"),
        (tally.kept, "kept with a different value"),
        (tally.deleted, "deleted"),
        (tally.expired, "had expired"),
    ];
    let others = others
        .iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, what)| format!(", {} {what}", units::count(*count)));
    progress.end(&format!(
        "{} written{}",
        units::plural(tally.written, "key"),
        String::from_iter(others)
    ));
    if output.is_json() {
        output.json(&tally)?;
    }
    Ok(ExitCode::Success)
}

impl RestoreArguments {
    /// The buckets and the prefix to restore. They stay within the backup's scope, so that `--delete` spares what it never covered.
    fn select<'a>(&self, manifest: &'a Manifest) -> Outcome<(Vec<&'a SavedBucket>, Bytes)> {
        let lacks = |what| {
            Err(Failure::new(ExitCode::NotFound, format!("backup {} has {what}", manifest.number)))
        };
        let names = Vec::from_iter(manifest.buckets.iter().map(|it| it.bucket.name.as_str()));
        if let Some(name) = self.buckets.iter().find(|it| !names.contains(&it.as_str())) {
            return lacks(format!("no bucket {name}, only {}", names.join(", ")));
        }
        let chosen = Vec::from_iter(
            manifest
                .buckets
                .iter()
                .filter(|it| self.buckets.is_empty() || self.buckets.contains(&it.bucket.name)),
        );
        if self.into.is_some() && chosen.len() != 1 {
            return Err(Failure::usage("--into takes the keys of one bucket: give --bucket once"));
        }
        match (Bytes::from(self.prefix.clone().into_vec()), &manifest.scope.prefix) {
            (given, scope) if given.starts_with(scope) => Ok((chosen, given)),
            (given, scope) if scope.starts_with(&given) => Ok((chosen, scope.clone())),
            (_, scope) => lacks(format!("only keys that begin with {}", quoted(scope))),
        }
    }
}

struct Restore<'a> {
    options: &'a RestoreArguments,
    chain: &'a Chain,
    client: Client,
    prefix: Bytes,
}

impl Restore<'_> {
    fn wanted(&self, saved: &SavedBucket) -> Bucket {
        Bucket {
            name: self.options.into.as_ref().unwrap_or(&saved.bucket.name).clone(),
            ..saved.bucket.clone()
        }
    }

    fn range(&self, bucket: &Bucket) -> KeyRange {
        KeyRange {
            client: self.client.clone(),
            bucket: bucket.name.clone(),
            prefix: self.prefix.clone(),
            patience: deadline(&self.options.connection),
        }
    }

    fn existing(&self) -> Existing {
        self.options.existing.unwrap_or(Existing::Replace)
    }

    /// Whether the bucket's settings are restored too.
    fn replaces_bucket(&self) -> bool {
        self.prefix.is_empty() && self.existing() == Existing::Replace
    }

    async fn check_target(&self, saved: &SavedBucket) -> Outcome<Option<Bucket>> {
        let Some(found) = buckets::find(&self.client, &self.wanted(saved)).await? else {
            return Ok(None);
        };
        let [ours, theirs] =
            [&saved.bucket, &found].map(|it| it.settings.versioning() != Versioning::Off);
        if ours && !theirs && !self.replaces_bucket() {
            return Err(Failure::usage(format!(
                "the backup has versions, but bucket {} has no versioning; nothing was written",
                found.name
            ))
            .advise("Enable it with kv bucket set, or restore --into another bucket."));
        }
        // This also shows that the target is available, and that all its nodes support a restore.
        if !self.range(&found).is_empty().await? && self.options.existing.is_none() {
            return Err(Failure::new(ExitCode::Refused, format!("bucket {} already has keys; nothing was written", found.name))
                .advise("--existing keep adds the missing keys. --existing replace overwrites keys, and completes an interrupted restore.")
                .advise("--bucket NAME --into OTHER restores into a new bucket."));
        }
        Ok(Some(found))
    }

    /// Reads all files that the restore needs, and counts its keys.
    async fn check_files(&self, chosen: &[&SavedBucket], output: Output) -> Outcome<u64> {
        let (mut progress, mut keys) = (
            KeyProgress::begin(
                output,
                "Checking the backup",
                Some(self.chain.manifests[0].counts.keys),
            ),
            0,
        );
        for SavedBucket { bucket: Bucket { name, .. }, left_out, .. } in chosen {
            for key in left_out.iter().filter(|it| it.as_bytes().starts_with(&self.prefix)) {
                output.warn(&format!("{} of bucket {name} could not be read in full for this backup. It lacks a version or sibling, or has an older state or none.", key_text(key)));
            }
            let (parts, mut cursor, mut checked) = (
                self.chain.parts(name).await?,
                self.chain.cursor(name, &self.prefix),
                BTreeSet::new(),
            );
            while let Some(key) = cursor.peek().await? {
                for part in parts_of(&cursor.take_entry(key).await?.1)
                    .filter(|it| checked.insert(it.hash.0))
                {
                    progress.carry(parts.read(&self.chain.repository, part).await?.len());
                }
                keys += 1;
                progress.advance();
            }
        }
        progress.end(&units::plural(keys, "key"));
        Ok(keys)
    }

    async fn prepare(&self, saved: &SavedBucket, found: Option<Bucket>) -> Outcome<Bucket> {
        let is_new = found.is_none();
        let mut bucket = match found {
            Some(found) => found,
            None => buckets::create(&self.client, &self.wanted(saved)).await?,
        };
        if is_new || self.replaces_bucket() {
            buckets::update(&self.client, &mut bucket, &saved.bucket.settings).await?;
            // A copy under another name must not become public, or expire its objects.
            if let Some(configuration) =
                saved.s3_configuration.clone().filter(|_| bucket.name == saved.bucket.name)
            {
                buckets::set_s3_configuration(&self.client, &bucket, configuration).await?;
            }
        }
        Ok(bucket)
    }

    async fn target(&self, saved: &SavedBucket, bucket: &Bucket) -> Outcome<Target> {
        let source =
            Arc::new((self.chain.parts(&saved.bucket.name).await?, self.chain.repository.clone()));
        let open: Open = Box::new(move |_, value| {
            let (source, parts) =
                (source.clone(), value.large.clone().map_or(Vec::new(), |it| it.parts));
            stream::iter(parts)
                .then(move |part| {
                    let source = source.clone();
                    async move { source.0.read(&source.1, &part).await }
                })
                .boxed()
        });
        let mut target = Target::new(
            self.range(bucket),
            [&saved.bucket.settings, &bucket.settings],
            (self.existing(), deadline(&self.options.connection)),
            open,
        );
        target.verifies_versions = true;
        Ok(target)
    }

    async fn write(
        &self,
        saved: &SavedBucket,
        bucket: &Bucket,
        (progress, tally): (&mut KeyProgress, &mut Tally),
    ) -> Outcome<()> {
        let target = Arc::new(self.target(saved, bucket).await?);
        let (mut cursor, mut scan, mut writes) = (
            self.chain.cursor(&saved.bucket.name, &self.prefix),
            target.range.scan(),
            InFlight::new(),
        );
        loop {
            let mut batch = Batch::new();
            while batch.has_room()
                && let Some(key) = lower(cursor.peek().await?, scan.peek().await?)
            {
                let is_listed = scan.take(&key).is_some();
                let (digest, mut entry) = cursor.take_entry(key).await?;
                drop_expired(&mut entry.versions);
                tally.expired += u64::from(digest != 0 && entry.versions.is_empty());
                let deletes = self.options.delete
                    && is_listed
                    && saved.left_out.binary_search(&entry.key).is_err();
                if deletes || !entry.versions.is_empty() {
                    let bytes = entry.versions.iter().map(|it| it.value.size()).sum();
                    batch.push(entry, bytes);
                }
            }
            if batch.items.is_empty() {
                break;
            }
            for done in writes
                .begin(
                    batch.weight(),
                    write_batch(target.clone(), batch.items, self.options.existing.is_none()),
                )
                .await
            {
                tally.add(done, progress)?;
            }
        }
        while let Some(done) = writes.next().await {
            tally.add(done, progress)?;
        }
        Ok(())
    }
}

/// The keys of a target that `is_empty` need not be read first.
async fn write_batch(
    target: Arc<Target>,
    entries: Vec<KeyVersions>,
    is_empty: bool,
) -> Vec<(KeyVersions, Outcome<Done>)> {
    let found = match is_empty {
        true => vec![Ok(KeyState::default()); entries.len()],
        false => target.range.read(&Vec::from_iter(entries.iter().map(|it| it.key.clone()))).await,
    };
    let keys = Vec::from_iter(entries.into_iter().zip(found.into_iter().map(Result::ok)));
    let done = target.write(&keys).await;
    keys.into_iter().map(|(entry, _)| entry).zip(done).collect()
}

impl Tally {
    fn add(
        &mut self,
        done: Vec<(KeyVersions, Outcome<Done>)>,
        progress: &mut KeyProgress,
    ) -> Outcome<()> {
        for (entry, done) in done {
            *match done? {
                Done::Written if entry.versions.is_empty() => &mut self.deleted,
                Done::Written => &mut self.written,
                Done::Unchanged => &mut self.unchanged,
                Done::Kept => &mut self.kept,
            } += 1;
            progress.advance();
            parts_of(&entry).for_each(|part| progress.carry(part.length as usize));
        }
        Ok(())
    }
}
