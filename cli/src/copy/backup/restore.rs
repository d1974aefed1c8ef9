//! `kv restore`: checks the target and every file that it needs, and only then writes.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::stream::{self, StreamExt};
use kvorum_client::Client;
use kvorum_protocol::limits::LARGE_VALUE_COPIES;
use kvorum_protocol::message::{Bucket, KeyState, KeyVersion, KeyVersions};
use kvorum_protocol::{ACL_TAG, BucketName, Key, MergeRule, Versioning};
use serde::Serialize;

use crate::connect::connect_with;
use crate::copy::STATUS_PATIENCE;
use crate::copy::backup::chain::{Chain, Manifest, SavedBucket, parts_of};
use crate::copy::backup::choice::Choice;
use crate::copy::backup::location::Location;
use crate::copy::backup::maintain::warn_of_losses;
use crate::copy::backup::tokens::{RestoredTokens, SavedTokens};
use crate::copy::followed_nodes::{FollowedNodes, UNCOMPARED_WRITES};
use crate::copy::planted::Planted;
use crate::copy::scan::{ABSENT, Batch, KeyRange, lower};
use crate::copy::write::target::{Copier, Wanted, Written, drop_expired, needs_versioning};
use crate::copy::write::value::LargeValues;
use crate::copy::write::{Done, Doubts, Existing};
use crate::copy::{buckets, export};
use crate::keys::in_flight::InFlight;
use crate::keys::transfer::{deadline, has_large};
use crate::terminal::args::ConnectionArguments;
use crate::terminal::encoding::{key_text, quoted};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, units};
use crate::terminal::progress::KeyProgress;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kv restore backups                                     the newest backup, into an empty cluster
  kv restore backups --bucket shop --existing keep       only the keys that are missing
  kv restore backups --backup 17 --bucket shop --into old
  kv restore backups --backup 2030-01-31                 the last backup of that day, or before it
  kv restore vault --passphrase-file secret.txt --with-tokens
  kv restore s3://acme/kv --existing replace --delete    exactly the state of the backup
";

/// The restore stops once this many keys have failed for reasons of their own.
const FAILED_KEYS: usize = 100;

/// Arguments of `kv restore`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RestoreArguments {
    #[command(flatten)]
    location: Location,
    /// The backup: a number, latest, or the newest that began by a time in UTC, such as 2030-01-31
    #[arg(long, value_name = "WHICH", default_value = "latest")]
    backup: Choice,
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
    /// Leave out Object Lock and all locks, so that the copy can be deleted after a rehearsal
    #[arg(long)]
    without_locks: bool,
    /// Also restore the quotas, and the access tokens and S3 keys from the newest backup that has them; needs the operator's certificate
    #[arg(long, requires = "passphrase_file")]
    with_tokens: bool,
    /// Take the tokens from this backup instead; those that were revoked since become valid again
    #[arg(long, value_name = "WHICH", requires = "with_tokens")]
    tokens_from: Option<Choice>,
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
    /// The keys that the backup could not read in full.
    left_out: u64,
    /// The S3 configurations among them.
    #[serde(skip)]
    left_out_configurations: u64,
    /// The keys whose history an interrupted copy has left incomplete, and `keep` could not complete.
    #[serde(skip)]
    with_gap: u64,
    /// The keys that keep a protected version which differs from the backup.
    #[serde(skip)]
    protected: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    tokens: Option<RestoredTokens>,
    #[serde(skip)]
    failures: Vec<Failure>,
}

pub(crate) async fn run(options: &RestoreArguments, output: Output) -> Outcome<ExitCode> {
    let repository = options.location.open(output).await?;
    let backup = options.backup.resolve(&repository).await?;
    let mut chain = Chain::read(&repository, backup).await?;
    repository.unless_pruned(backup, add_missed_versioning(&mut chain, options).await).await?;
    if options.without_locks {
        chain.manifests[0].buckets.iter_mut().for_each(|it| it.bucket.settings.lock = None);
    }
    let (chosen, prefix) = options.select(&chain.manifests[0])?;
    let client =
        connect_with(&options.connection, output, |it| it.deadline(deadline(&options.connection)))
            .await?;
    let restore = Restore { options, chain: &chain, client, prefix, output };
    let tokens = restore.check_tokens().await?;
    let mut found = Vec::new();
    for saved in &chosen {
        found.push(restore.check_target(saved).await?);
    }
    // That has waited for a majority of the nodes. Their time decides which values have expired.
    restore.client.confirm_time().await;
    restore.check_spares_repository(&chosen, backup).await?;
    let total =
        repository.unless_pruned(backup, restore.check_files(&chosen, &found).await).await?;
    if total == 0 && !options.prefix.is_empty() && !options.delete {
        return Err(Failure::new(
            ExitCode::NotFound,
            format!("backup {backup} has no key that begins with {}", quoted(&restore.prefix)),
        ));
    }
    warn_of_losses(&repository, backup, output).await;
    let nodes = FollowedNodes::follow(&restore.client, STATUS_PATIENCE).await;
    if options.existing.is_some() || options.delete {
        nodes.warn_of_unseen_writes(UNCOMPARED_WRITES, output);
    }
    let mut tally = Tally { backup, ..Tally::default() };
    let targets = restore.prepare_all(&chosen, found, &mut tally).await?;

    let mut progress =
        KeyProgress::begin(output, &format!("Restoring backup {backup}"), Some(total));
    let target_buckets = Vec::from_iter(targets.iter().map(|(_, (target, _))| target.clone()));
    for (saved, (target, postponed)) in targets {
        tally.left_out += restore.left_out(saved).count() as u64;
        let earlier_failures = tally.failures.len();
        let mut written = restore.write(saved, &target, &mut progress, &mut tally).await;
        if written.is_ok() {
            written = restore.check_versioning(&target).await;
        }
        let is_complete = written.is_ok() && tally.failures.len() == earlier_failures;
        if is_complete && let Some(configuration) = postponed {
            written = restore.finish_s3_configuration(saved, &target, configuration).await;
        }
        if let Err(failure) = repository.unless_pruned(backup, written).await {
            tally.failures.push(failure);
            break;
        }
    }
    if tally.failures.is_empty() {
        tally.failures.extend(nodes.check_no_loss(&target_buckets, output).await.err());
    }
    let is_pruned = tally.failures.last() == Some(&repository.pruned(backup));
    tally.end_keys(options, is_pruned, progress)?;
    // The tokens come last, so that no application gets access to a half-restored bucket.
    if let Some(tokens) = tokens {
        restore.restore_quotas(&chosen).await?;
        tally.tokens = Some(tokens.restore(&restore.client, output).await?);
    }
    tally.report(output)
}

/// An earlier release has saved a bucket as unversioned, with histories, if versioning was enabled during the backup.
async fn add_missed_versioning(chain: &mut Chain, options: &RestoreArguments) -> Outcome<()> {
    if !chain.manifests[0].is_of_earlier_release() {
        return Ok(());
    }
    let (chosen, prefix) = options.select(&chain.manifests[0])?;
    let mut versioned = Vec::new();
    for SavedBucket { bucket, .. } in chosen {
        let settings = &bucket.settings;
        if settings.rule != MergeRule::Consensus || settings.versioning() != Versioning::Off {
            continue;
        }
        let mut cursor = chain.cursor(&bucket.name, &prefix);
        while let Some(key) = cursor.peek().await? {
            if needs_versioning(&cursor.take_entry(key).await?.1) {
                versioned.push(bucket.name.clone());
                break;
            }
        }
    }
    for SavedBucket { bucket, .. } in &mut chain.manifests[0].buckets {
        if versioned.contains(&bucket.name) {
            bucket.settings = bucket.settings.clone().with_versioning(Versioning::Enabled);
        }
    }
    Ok(())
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
        let mut chosen = Vec::from_iter(
            manifest
                .buckets
                .iter()
                .filter(|it| self.buckets.is_empty() || self.buckets.contains(&it.bucket.name)),
        );
        if self.into.is_some() && chosen.len() != 1 {
            return Err(Failure::usage("--into takes the keys of one bucket: give --bucket once"));
        }
        if self.into.as_ref().is_some_and(BucketName::is_s3_state) {
            return Err(Failure::usage(
                "that bucket holds the configurations or open uploads of S3: give --into another bucket",
            ));
        }
        if self.into.is_none() {
            let states =
                Vec::from_iter(chosen.extract_if(.., |it| export::is_s3_state(&it.bucket)));
            // An earlier release may have saved such a bucket without being asked to.
            let is_asked_for = !self.buckets.is_empty() || chosen.is_empty();
            if let Some(state) = states.first().filter(|_| is_asked_for) {
                return Err(buckets::refusal_of_s3_state(&state.bucket));
            }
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
    output: Output,
}

impl Restore<'_> {
    /// Reads the tokens if they are to be restored, and checks the right to do that.
    async fn check_tokens(&self) -> Outcome<Option<SavedTokens>> {
        if !self.options.with_tokens {
            return Ok(None);
        }
        SavedTokens::check_rights(&self.client).await?;
        SavedTokens::find(&self.chain.repository, self.options.tokens_from).await.map(Some)
    }

    /// They come after the keys, which may exceed them. A bucket keeps a quota that the backup lacks.
    async fn restore_quotas(&self, chosen: &[&SavedBucket]) -> Outcome<()> {
        for Bucket { name, settings } in chosen.iter().map(|saved| self.wanted(saved)) {
            let Some(quota) = settings.quota else { continue };
            let set = self.client.set_quota(name.clone(), quota).await;
            set.map_err(|error| {
                let message = format!("The keys are restored, but not the quota of bucket {name} and the tokens: {error}");
                Failure::new(ExitCode::Unknown, message).advise("Run it again with --existing keep.")
            })?;
        }
        Ok(())
    }

    /// Creates or changes the buckets. `found` has those that the target had before.
    async fn prepare_all<'a>(
        &self,
        chosen: &[&'a SavedBucket],
        found: Vec<Option<Bucket>>,
        tally: &mut Tally,
    ) -> Outcome<Vec<(&'a SavedBucket, (Bucket, Option<Bytes>))>> {
        let mut targets = Vec::new();
        for (saved, found) in chosen.iter().zip(found) {
            if saved.is_configuration_left_out && self.takes_configuration(found.is_none()) {
                tally.left_out += 1;
                tally.left_out_configurations += 1;
                self.output.warn(&format!(
                "this backup could not read the S3 configuration of bucket {}. Check its ACL and lifecycle rules.",
                saved.bucket.name
            ));
            }
            match self.prepare(saved, found).await {
                // The target's S3 configuration is corrupt, which concerns only this bucket.
                Err(failure) if failure.code() == ExitCode::Damaged => tally.failures.push(failure),
                prepared => targets.push((*saved, prepared?)),
            }
        }
        Ok(targets)
    }

    fn wanted(&self, saved: &SavedBucket) -> Bucket {
        Bucket {
            name: self.options.into.as_ref().unwrap_or(&saved.bucket.name).clone(),
            ..saved.bucket.clone()
        }
    }

    fn range(&self, bucket: &Bucket) -> KeyRange {
        KeyRange {
            client: self.client.clone(),
            bucket: buckets::pinned_name(bucket),
            prefix: self.prefix.clone(),
            patience: deadline(&self.options.connection),
        }
    }

    /// The chosen keys that the backup could not read in full.
    fn left_out<'a>(&'a self, saved: &'a SavedBucket) -> impl Iterator<Item = &'a Key> {
        saved.left_out.iter().filter(|key| key.as_bytes().starts_with(&self.prefix))
    }

    /// Without the option, the bucket was empty, so a key that appears meanwhile is another client's. But a `lossy-lww` value must replace
    /// an expired one, whose later timestamp would hide it.
    fn existing(&self, bucket: &Bucket) -> Existing {
        let is_lww = bucket.settings.rule == MergeRule::LossyLww;
        self.options.existing.unwrap_or(if is_lww { Existing::Replace } else { Existing::Keep })
    }

    /// Whether the bucket's settings are restored too.
    fn replaces_bucket(&self) -> bool {
        self.prefix.is_empty() && matches!(self.options.existing, None | Some(Existing::Replace))
    }

    /// Whether its S3 configuration is. A copy with `--into` must not become public, or expire its objects.
    fn takes_configuration(&self, is_new: bool) -> bool {
        (is_new || self.replaces_bucket()) && self.options.into.is_none()
    }

    async fn check_target(&self, saved: &SavedBucket) -> Outcome<Option<Bucket>> {
        let wanted = self.wanted(saved);
        let Some(found) = buckets::show(&self.client, &wanted.name).await? else { return Ok(None) };
        buckets::check_rule(&found, &wanted).map_err(|failure| {
            failure.advise("The target is the cluster that you restore to. --into restores a bucket under another name.")
        })?;
        let has_versions = saved.bucket.settings.versioning() != Versioning::Off;
        let has_versioning = found.settings.versioning() != Versioning::Off;
        if has_versions && !has_versioning && !self.replaces_bucket() {
            return Err(Failure::usage(format!(
                "the backup has versions, but bucket {} has no versioning; nothing was written",
                found.name
            ))
            .advise("Enable it with kv bucket set, or restore --into another bucket."));
        }
        if saved.bucket.settings.lock.is_some()
            && found.settings.lock.is_none()
            && !self.replaces_bucket()
        {
            return Err(Failure::usage(format!(
                "the backup has Object Lock, but bucket {} does not; nothing was written",
                found.name
            ))
            .advise("Enable it with kv bucket set --object-lock, or add --without-locks."));
        }
        // This also shows that the target is available, and that all its nodes support a restore.
        if !self.range(&found).is_empty().await? && self.options.existing.is_none() {
            return Err(Failure::new(ExitCode::Refused, format!("bucket {} already has keys; nothing was written", found.name))
                .advise("--existing keep adds the missing keys. --existing replace overwrites keys, and completes an interrupted restore.")
                .advise("--bucket NAME --into OTHER restores into a new bucket."));
        }
        Ok(Some(found))
    }

    /// Refuses to delete or replace the repository's own files, if its store is a gateway of the target.
    async fn check_spares_repository(&self, chosen: &[&SavedBucket], backup: u64) -> Outcome<()> {
        if !self.options.delete && self.options.existing != Some(Existing::Replace) {
            return Ok(());
        }
        let manifest = format!("manifests/{backup}");
        let found = self.options.location.find_in(&self.client, &self.chain.repository, &manifest);
        let Some((bucket, key)) = found.await? else { return Ok(()) };
        let folder = key.strip_suffix(&manifest).unwrap_or_default().as_bytes();
        let overlaps = folder.starts_with(&self.prefix) || self.prefix.starts_with(folder);
        if !overlaps || chosen.iter().all(|saved| self.wanted(saved).name != bucket) {
            return Ok(());
        }
        let message = format!(
            "the restore could replace or delete the repository's own files in bucket {bucket}; nothing was written"
        );
        Err(Failure::new(ExitCode::Refused, message)
            .advise("Name the other buckets with --bucket."))
    }

    /// Reads all files that the restore needs, and counts its keys. `found` are the target's buckets.
    async fn check_files(&self, chosen: &[&SavedBucket], found: &[Option<Bucket>]) -> Outcome<u64> {
        let output = self.output;
        let mut progress = KeyProgress::begin(
            output,
            "Checking the backup",
            Some(self.chain.manifests[0].counts.keys),
        );
        let mut keys = 0;
        for (saved, target) in chosen.iter().zip(found) {
            let name = &saved.bucket.name;
            for key in self.left_out(saved) {
                output.warn(&format!("{} of bucket {name} could not be read in full for this backup. It lacks a version or sibling, or has an older state or none.", key_text(key)));
            }
            let parts = self.chain.parts(name).await?;
            let mut cursor = self.chain.cursor(name, &self.prefix);
            let mut checked = BTreeSet::new();
            while let Some(key) = cursor.peek().await? {
                let (_, mut entry) = cursor.take_entry(key).await?;
                drop_expired(&mut entry.versions, self.client.earliest_time_ms());
                if let Some(target) = target
                    && has_large(&entry.versions)
                {
                    check_takes_large_value(target, &entry.key)?;
                }
                for part in parts_of(&entry) {
                    if checked.insert(part.hash.0) {
                        let bytes = parts.read(&self.chain.repository, part).await?;
                        progress.carry(bytes.len());
                    }
                }
                keys += 1;
                progress.advance();
            }
        }
        progress.end(&units::plural(keys, "key"));
        Ok(keys)
    }

    /// Also returns the S3 configuration to set once the keys are restored.
    async fn prepare(
        &self,
        saved: &SavedBucket,
        found: Option<Bucket>,
    ) -> Outcome<(Bucket, Option<Bytes>)> {
        let is_new = found.is_none();
        let mut bucket = match found {
            Some(found) => found,
            None => buckets::create(&self.client, &self.wanted(saved)).await?,
        };
        if is_new || self.replaces_bucket() {
            if let Some(ttl_ms) = saved
                .bucket
                .settings
                .ttl_ms
                .filter(|ttl_ms| bucket.settings.ttl_ms != Some(*ttl_ms))
            {
                let ttl = units::duration(Duration::from_millis(ttl_ms));
                self.output.warn(&format!(
                    "bucket {} gets the backup's time to live, so new values expire after {ttl}.",
                    bucket.name
                ));
            }
            buckets::update(&self.client, &mut bucket, &saved.bucket.settings).await?;
        }
        let postponed = self.restore_s3_configuration(saved, &bucket, is_new).await?;
        if is_new && let Some(configuration) = postponed {
            // A repeated restore with `--existing keep` would not set it.
            buckets::set_s3_configuration(&self.client, &bucket, configuration).await?;
            return Ok((bucket, None));
        }
        Ok((bucket, postponed))
    }

    async fn restore_s3_configuration(
        &self,
        saved: &SavedBucket,
        bucket: &Bucket,
        is_new: bool,
    ) -> Outcome<Option<Bytes>> {
        let Some(found) = buckets::s3_configuration(&self.client, bucket).await? else {
            if saved.s3_configuration.as_ref().is_some_and(|it| !it.is_empty()) {
                self.output.warn(&format!(
                    "bucket {} does not get its S3 configuration, because the access token does not cover s3_state.",
                    bucket.name
                ));
            }
            if !is_new {
                self.output.warn(&format!(
                    "the access token does not cover s3_state, so check that bucket {} has no S3 ACL or lifecycle rule that would publish or expire the restored keys.",
                    bucket.name
                ));
            }
            return Ok(None);
        };
        // What the backup has instead of a left-out configuration must not replace a whole one.
        let takes_configuration = self.takes_configuration(is_new)
            && (found.is_empty() || !saved.is_configuration_left_out);
        let wanted = if takes_configuration { saved.s3_configuration.clone() } else { None };
        if saved
            .s3_configuration
            .as_ref()
            .is_some_and(|it| kvorum_s3::keeps_lifecycle_rules(&found, it))
        {
            self.output.warn(&format!(
                "bucket {} still has the backup's lifecycle rules. Objects keep their age, so those that are due expire again. To undo a rule, remove it and restore with --into.",
                bucket.name
            ));
        }
        match wanted {
            Some(wanted) if wanted.is_empty() && Planted::AbsenceNotRestored.is_armed() => {}
            Some(wanted) if wanted == found => {}
            // The backup's ACL could make those keys public, and its lifecycle rules could expire them.
            Some(wanted) if !wanted.is_empty() && self.keeps_other_keys(saved, bucket).await? => {
                self.output.warn(&format!(
                    "bucket {} keeps its S3 configuration, because it has keys that the backup lacks. Check its ACL and lifecycle rules, or add --delete.",
                    bucket.name
                ));
            }
            Some(wanted) => {
                if kvorum_s3::brings_lifecycle_rules(&found, &wanted) {
                    self.output.warn(&format!(
                        "bucket {} gets the backup's lifecycle rules. Objects keep their age, so those that are due expire again. --into restores a copy without rules.",
                        bucket.name
                    ));
                }
                let interim =
                    buckets::begin_s3_configuration(&self.client, bucket, &found, &wanted).await?;
                if !found.is_empty() {
                    tokio::time::sleep(buckets::GATEWAY_DELAY).await;
                }
                return Ok((interim != wanted).then_some(wanted));
            }
            None => self.warn_of_kept_configuration(saved, bucket, &found),
        }
        Ok(None)
    }

    /// Fails if the bucket's versioning has changed during the writes. It decides whether a conditional put makes a null version.
    async fn check_versioning(&self, bucket: &Bucket) -> Outcome<()> {
        if bucket.settings.rule != MergeRule::Consensus {
            return Ok(());
        }
        let versioning = bucket.settings.versioning();
        match buckets::show(&self.client, &bucket.name).await? {
            Some(now) if now.settings.versioning() != versioning => {
                let message = format!(
                    "the versioning of bucket {} was changed during the restore, so its null versions may differ from the backup's",
                    bucket.name
                );
                Err(Failure::new(ExitCode::Unknown, message)
                    .advise("Only --existing replace corrects that. It removes newer versions."))
            }
            _ => Ok(()),
        }
    }

    /// Sets the ACL and lifecycle rules that have waited for the keys, unless another client has added keys meanwhile.
    async fn finish_s3_configuration(
        &self,
        saved: &SavedBucket,
        bucket: &Bucket,
        configuration: Bytes,
    ) -> Outcome<()> {
        // `--delete` leaves delete markers, and the keys that the backup could not read.
        let is_foreign = |key: &Key, state: &KeyState| {
            state.versions.first().is_some_and(|it| !it.is_marker) && !saved.left_out.contains(key)
        };
        if !self.has_other_key(saved, bucket, is_foreign).await? {
            return buckets::set_s3_configuration(&self.client, bucket, configuration).await;
        }
        self.output.warn(&format!(
            "bucket {} does not get the backup's ACL and lifecycle rules, because another client has added keys. Set them if they suit those keys too.",
            bucket.name
        ));
        Ok(())
    }

    fn warn_of_kept_configuration(&self, saved: &SavedBucket, bucket: &Bucket, found: &Bytes) {
        let name = &bucket.name;
        let has_saved_one = saved
            .s3_configuration
            .as_ref()
            .is_some_and(|it| !kvorum_s3::is_default_configuration(it));
        if found.is_empty() && has_saved_one && self.options.into.is_none() {
            self.output.warn(&format!(
                "bucket {name} does not get the backup's S3 configuration, and has no policy, ACL, CORS rules, lifecycle rules or tags. Set them again, or restore with --existing replace and without --prefix."
            ));
        }
        if found.is_empty() || saved.s3_configuration.as_ref() == Some(found) {
            return;
        }
        self.output.warn(&format!(
            "bucket {name} keeps its S3 configuration, which is not the backup's. Check that no lifecycle rule expires the restored objects."
        ));
        if kvorum_s3::has_other_public_acl(
            found,
            saved.s3_configuration.as_deref().unwrap_or_default(),
        ) {
            self.output.warn(&format!(
                "bucket {name} has a public ACL or a policy that the backup lacks, and the restored keys come under it. Remove it if they are private."
            ));
        }
    }

    /// Whether the bucket will have keys that are not from the backup.
    async fn keeps_other_keys(&self, saved: &SavedBucket, bucket: &Bucket) -> Outcome<bool> {
        if self.options.delete {
            return Ok(false);
        }
        self.has_other_key(saved, bucket, |_, state| state.digest != ABSENT).await
    }

    /// Whether the bucket has a key that the backup lacks, and that `counts`. A corrupt one always does.
    async fn has_other_key(
        &self,
        saved: &SavedBucket,
        bucket: &Bucket,
        counts: impl Fn(&Key, &KeyState) -> bool,
    ) -> Outcome<bool> {
        let range = self.range(bucket);
        let mut scan = range.scan();
        let mut cursor = self.chain.cursor(&saved.bucket.name, &self.prefix);
        while let Some(key) = scan.peek().await? {
            scan.take(&key);
            let (digest, _) = cursor.seek_entry(key.clone()).await?;
            if digest != ABSENT {
                continue;
            }
            let is_other = match range.read_one(&key).await {
                Err(failure) if failure.code() == ExitCode::Damaged => true,
                state => counts(&key, &state?),
            };
            if is_other {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn copier(&self, saved: &SavedBucket, bucket: &Bucket) -> Outcome<Copier> {
        let files = Arc::new(self.chain.parts(&saved.bucket.name).await?);
        let repository = self.chain.repository.clone();
        let large_values = LargeValues::new(move |_, value| {
            let parts = value.large.clone().map_or(Vec::new(), |it| it.parts);
            let files = files.clone();
            let repository = repository.clone();
            let read = move |part| {
                let files = files.clone();
                let repository = repository.clone();
                async move { files.read(&repository, &part).await }
            };
            stream::iter(parts).then(read).boxed()
        });
        let mut copier = Copier::new(
            self.range(bucket),
            [&saved.bucket.settings, &bucket.settings],
            (self.existing(bucket), deadline(&self.options.connection)),
            large_values,
        );
        // Without the option, the bucket was empty, so a delete marker is another client's.
        if self.options.existing.is_none() {
            copier.target.keep_delete_markers();
        }
        Ok(copier)
    }

    async fn write(
        &self,
        saved: &SavedBucket,
        bucket: &Bucket,
        progress: &mut KeyProgress,
        tally: &mut Tally,
    ) -> Outcome<()> {
        let copier = Arc::new(self.copier(saved, bucket).await?);
        let mut cursor = self.chain.cursor(&saved.bucket.name, &self.prefix);
        let mut scan = copier.target.range.scan();
        let mut writes = InFlight::new();
        loop {
            let mut batch = Batch::new();
            while batch.has_room()
                && let Some(key) = lower(cursor.peek().await?, scan.peek().await?)
            {
                let is_listed = scan.take(&key).is_some();
                let (digest, mut entry) = cursor.take_entry(key).await?;
                drop_expired(&mut entry.versions, self.client.earliest_time_ms());
                if digest != ABSENT && entry.versions.is_empty() {
                    tally.expired += 1;
                }
                if self.options.into.is_some() {
                    make_private(&mut entry);
                }
                if self.options.without_locks {
                    entry.versions.iter_mut().for_each(|it| it.value.about.lock = None);
                }
                let is_left_out = saved.left_out.binary_search(&entry.key).is_ok();
                let deletes = self.options.delete && is_listed && !is_left_out;
                if deletes || !entry.versions.is_empty() {
                    let bytes = entry.versions.iter().map(|it| it.value.size()).sum();
                    let source_lacks_before_ms =
                        is_left_out.then_some(self.chain.manifests[0].ended_ms);
                    let doubts = Doubts { target_may_be_damaged: true, source_lacks_before_ms };
                    batch.push(Wanted { entry, found: None, doubts }, bytes);
                }
            }
            if batch.items.is_empty() {
                break;
            }
            let weight = batch.weight();
            let target_is_empty = self.options.existing.is_none();
            let write = write_batch(copier.clone(), batch.items, target_is_empty);
            for done in writes.begin(weight, write).await {
                tally.add(done, progress, self.output)?;
            }
        }
        while let Some(done) = writes.next().await {
            tally.add(done, progress, self.output)?;
        }
        Ok(())
    }
}

fn check_takes_large_value(target: &Bucket, key: &Key) -> Outcome<()> {
    let Some(n) = target.settings.n().filter(|n| *n < LARGE_VALUE_COPIES) else { return Ok(()) };
    let message = format!(
        "{} has a large value, which bucket {} cannot store with N = {n}; nothing was written",
        key_text(key),
        target.name
    );
    Err(Failure::usage(message)
        .advise("Restore --into another bucket, or choose other keys with --prefix."))
}

/// A copy with `--into` must not publish objects that have been deleted or made private since the backup.
fn make_private(entry: &mut KeyVersions) {
    for KeyVersion { value, .. } in &mut entry.versions {
        if value.about.tag(ACL_TAG).is_some() {
            value.about = value.about.retagged(ACL_TAG, &[]);
        }
    }
}

/// The keys of a target that `is_empty` need not be read first.
async fn write_batch(
    copier: Arc<Copier>,
    mut keys: Vec<Wanted>,
    is_empty: bool,
) -> Vec<(Wanted, Outcome<Written>)> {
    let found = if is_empty {
        vec![Ok(KeyState::default()); keys.len()]
    } else {
        let names = Vec::from_iter(keys.iter().map(|it| it.entry.key.clone()));
        copier.target.range.read(&names).await
    };
    for (wanted, found) in keys.iter_mut().zip(found) {
        wanted.found = found.ok();
    }
    let written = copier.write(&keys).await;
    let is_new = |written: &Outcome<Written>| matches!(written, Ok(it) if it.done == Done::Written);
    let new = keys.iter().zip(&written).filter(|(_, written)| is_new(written));
    copier.replace_duplicates(new.map(|(wanted, _)| &wanted.entry).collect()).await;
    keys.into_iter().zip(written).collect()
}

impl Tally {
    /// A failure that concerns only its key does not stop the others.
    fn add(
        &mut self,
        batch: Vec<(Wanted, Outcome<Written>)>,
        progress: &mut KeyProgress,
        output: Output,
    ) -> Outcome<()> {
        for (Wanted { entry, .. }, written) in batch {
            if written.as_ref().is_ok_and(|it| it.keeps_lost_version) {
                output.warn(&format!(
                    "{} still has a lost version, which the backup has. --existing replace restores it, but removes newer versions. --into restores a copy.",
                    key_text(&entry.key)
                ));
            }
            if written.as_ref().is_ok_and(|it| it.keeps_gap) {
                output.warn(&format!(
                    "the history of {} stays incomplete: it has changed during a copy, or since one was interrupted. --existing replace completes it, but removes newer versions. --into restores a copy.",
                    key_text(&entry.key)
                ));
                self.with_gap += 1;
            }
            if written.as_ref().is_ok_and(|it| it.keeps_protected) {
                output.warn(&format!(
                    "{} keeps a protected version or a lock that differs from the backup.",
                    key_text(&entry.key)
                ));
                self.protected += 1;
            }
            let done = written.and_then(|Written { done, lost, .. }| match lost.is_empty() {
                true => Ok(done),
                false => {
                    let message = format!(
                        "cannot write {}: a file of its value was pruned or damaged meanwhile",
                        key_text(&entry.key)
                    );
                    Err(Failure::new(ExitCode::Damaged, message))
                }
            });
            match done {
                Ok(Done::Written) if entry.versions.is_empty() => self.deleted += 1,
                Ok(Done::Written) => self.written += 1,
                Ok(Done::Unchanged) => self.unchanged += 1,
                Ok(Done::Kept) => self.kept += 1,
                Ok(Done::Expired) => self.expired += 1,
                Err(failure) => {
                    let is_of_key = matches!(
                        failure.code(),
                        ExitCode::Damaged | ExitCode::Conflict | ExitCode::Usage
                    );
                    if !is_of_key || self.failures.len() >= FAILED_KEYS {
                        return Err(failure);
                    }
                    self.failures.push(failure);
                }
            }
            progress.advance();
            for part in parts_of(&entry) {
                progress.carry(part.length as usize);
            }
        }
        Ok(())
    }

    /// Fails if the restore of the keys has stopped or skipped any. Otherwise prints their summary.
    fn end_keys(
        &self,
        options: &RestoreArguments,
        is_pruned: bool,
        progress: KeyProgress,
    ) -> Outcome<()> {
        if let Some(last) = self.failures.last() {
            let has_damage = self.failures.iter().any(|it| it.code() == ExitCode::Damaged);
            let next = match options.existing {
                _ if is_pruned => {
                    "Restore a backup that kv backup ls still lists, with --existing replace."
                }
                None => "Run it again with --existing replace.",
                Some(Existing::Keep | Existing::Beside) if !has_damage => {
                    "If a key has no room for the backup's values beside its own, restore it with --into. Or use --existing replace --prefix KEY, which also replaces all other keys that begin with KEY."
                }
                Some(_) => "Run it again.",
            };
            let stopped =
                Failure::new(ExitCode::Unknown, format!("The restore is incomplete. {next}"));
            let on_damage =
                "If the cluster has corrupt keys, first follow the advice of kv repair ls.";
            return Err(stopped
                .advise_all(has_damage.then_some(on_damage))
                .advise_all(self.failures.iter().map(Failure::message))
                .advise_all(last.advice())
                .detail("done", serde_json::json!(self)));
        }
        let others = [
            (self.unchanged, "unchanged"),
            (self.kept, "kept with a different value"),
            (self.deleted, "deleted"),
            (self.expired, "had expired"),
        ];
        let mut summary = format!("{} written", units::plural(self.written, "key"));
        for (count, what) in others {
            if count > 0 {
                summary += &format!(", {} {what}", units::count(count));
            }
        }
        progress.end(&summary);
        Ok(())
    }

    fn report(&self, output: Output) -> Outcome<ExitCode> {
        if output.is_json() {
            output.report(self)?;
        }
        if self.with_gap > 0 {
            let count = units::plural(self.with_gap, "key");
            let message = format!("The restore is complete except for the history of {count}.");
            return Err(Failure::new(ExitCode::Unknown, message)
                .advise("Restore each key that is named above with --prefix KEY, and with --into OTHER or --existing replace.")
                .advise("--prefix also selects all other keys that begin with KEY, and --existing replace removes their newer versions too."));
        }
        if self.left_out == 0 && self.protected > 0 {
            let count = units::plural(self.protected, "key");
            let message = format!(
                "The backup's values are restored, but Object Lock keeps other versions or locks in {count}."
            );
            return Err(Failure::new(ExitCode::Conflict, message)
                .advise("kv versions ls shows until when they are protected."));
        }
        if self.left_out == 0 {
            return Ok(ExitCode::Success);
        }
        if self.left_out == self.left_out_configurations {
            let count = units::plural(self.left_out, "S3 configuration");
            return Err(Failure::new(ExitCode::Damaged, format!("The restore is complete except for {count} that the backup could not read."))
                .advise("A bucket that had one has kept it. Otherwise, set its ACL and lifecycle rules again."));
        }
        let count = units::plural(self.left_out, "key");
        Err(Failure::new(ExitCode::Damaged, format!("The restore is complete except for {count} that the backup could not read in full."))
            .advise("An older backup may have the missing values. To get at them, restore it with --bucket BUCKET --prefix KEY --into OTHER."))
    }
}
