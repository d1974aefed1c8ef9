//! `kv backup prune`: removes the oldest backups, but never the last copy of a value that the cluster has lost.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use clap::Args;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvorum_protocol::message::{KeyVersion, KeyVersions};
use kvorum_protocol::{BucketName, Key};
use serde_json::json;

use crate::copy::backup::chain::{Chain, Manifest};
use crate::copy::backup::location::Location;
use crate::copy::backup::maintain::check;
use crate::copy::backup::repository::{Repository, backup_of, is_half_written};
use crate::copy::backup::tokens;
use crate::copy::disks::OwnerDisks;
use crate::copy::planted::Planted;
use crate::copy::write::target::{may_be_archived, needs_versioning};
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};

/// The files that are removed at the same time.
const REMOVALS: usize = 16;

const AFTER_LOSS_ADVICE: &str = "kv backup verify names the intact backups. Restore what was lost, or delete what kv repair ls names, and the old versions that a full backup leaves out. Then make a backup, and prune again. After a possible loss, add --accept-loss.";

#[derive(Debug, Clone, Args)]
pub(crate) struct PruneArguments {
    #[command(flatten)]
    location: Location,
    /// Keep this many full backups, each with its incremental ones
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep_full: u32,
    /// Only show what would be removed
    #[arg(long)]
    dry_run: bool,
    /// Remove old backups without first reading the newest one, and those with the last copies of lost values
    #[arg(long)]
    no_verify: bool,
    /// Also remove a backup after which the cluster may have lost writes with its disks
    #[arg(long)]
    accept_loss: bool,
    /// Also remove the files of an unfinished backup; no backup may be running
    #[arg(long)]
    unfinished: bool,
}

#[derive(Default)]
struct Pruned {
    /// The numbers of the backups that are removed.
    pruned: Vec<u64>,
    kept: Vec<u64>,
    /// The removed files, with their sizes.
    files: BTreeMap<String, u64>,
}

pub(super) async fn run(options: &PruneArguments, output: Output) -> Outcome<()> {
    let repository = &options.location.open(output).await?;
    let numbers = repository.numbers().await?;
    let next = numbers.last().map_or(1, |newest| newest + 1);
    let unfinished = unfinished_files(repository, next, options, output).await?;
    if numbers.is_empty() && unfinished.is_empty() {
        return Err(repository.without_backup());
    }
    let mut pruned = Pruned::default();
    if !numbers.is_empty() {
        pruned = prune_old(repository, numbers, options, output).await?;
    }
    if options.accept_loss {
        warn_of_remaining_loss(repository, &pruned.kept, output).await;
    }
    if !unfinished.is_empty() {
        remove_unfinished(repository, next, &unfinished, options.dry_run, output).await?;
    }
    if output.is_json() {
        let Pruned { pruned, kept, mut files } = pruned;
        files.extend(unfinished);
        let bytes: u64 = files.values().sum();
        output.json(&json!({ "pruned": pruned, "kept": kept, "files": files.len(), "bytes": bytes, "dry_run": options.dry_run }))?;
    }
    Ok(())
}

async fn prune_old(
    repository: &Repository,
    numbers: Vec<u64>,
    options: &PruneArguments,
    output: Output,
) -> Outcome<Pruned> {
    let &PruneArguments { keep_full, dry_run, no_verify, .. } = options;
    let mut pruned = numbers;
    let newest = pruned[pruned.len() - 1];
    if !dry_run {
        repository.warn_of_other_owner(newest, output);
    }
    let last_copies = staying_for_losses(repository, &pruned, options, output).await?;
    let mut files = repository.list_backups().await?;
    let mut needed = BTreeSet::new();
    let mut kept = Vec::new();
    let mut chains = 0;
    while let Some(&last) = pruned.last() {
        let stays_for_loss = last_copies.iter().any(|number| *number <= last);
        if chains >= keep_full && !stays_for_loss {
            break;
        }
        let will_be_read = last == newest && !no_verify;
        let checked = check_chain(repository, last, &files, will_be_read).await;
        let backups = match repository.unless_pruned(last, checked).await {
            Ok((backups, its_files)) => {
                chains += 1;
                needed.extend(its_files);
                backups
            }
            Err(failure) => {
                pass_over_damaged(failure, last, chains, stays_for_loss, output)?;
                // The parts that it has reused stay with the backup before it. The oldest one may need any earlier file.
                let folders = if pruned.len() == 1 { 1..=last } else { last..=last };
                let is_its =
                    |file: &&String| backup_of(file).is_some_and(|it| folders.contains(&it));
                needed.extend(files.keys().filter(is_its).cloned());
                1
            }
        };
        kept = [pruned.split_off(pruned.len().saturating_sub(backups)), kept].concat();
    }
    if !pruned.is_empty() && !dry_run && !no_verify {
        verify(repository, newest, &last_copies, output).await?;
    }
    tokens::warn_if_last_are_pruned(repository, &pruned, &kept, output).await;
    // A higher number belongs to a run that may still be writing.
    let is_unneeded =
        |file: &String| backup_of(file).is_some_and(|it| it <= newest) && !needed.contains(file);
    files.retain(|file, _| is_unneeded(file));
    let step =
        Step::begin(output, if dry_run { "Would prune" } else { "Pruning" }, files.len() as u64);
    if !dry_run {
        if let Some(&last) = pruned.last() {
            repository.mark_pruned(last, files.keys()).await?;
        }
        remove_all(repository, &mut files, is_unneeded, &step).await.map_err(partly_applied)?;
        for number in 1..=newest {
            repository.remove_leftovers(number);
        }
    }
    let bytes = files.values().sum();
    step.end(&format!(
        "{}, {}; backup {} is the oldest that stays",
        units::plural(pruned.len() as u64, "backup"),
        units::bytes(bytes),
        kept[0]
    ));
    Ok(Pruned { pruned, kept, files })
}

/// The number of backups in the chain that ends with `last`, and the files that they need. `present` is a listing. The files' sizes are
/// checked, unless they `will_be_read` before any backup is removed.
async fn check_chain(
    repository: &Repository,
    last: u64,
    present: &BTreeMap<String, u64>,
    will_be_read: bool,
) -> Outcome<(usize, Vec<String>)> {
    let chain = Chain::read(repository, last).await?;
    let (files, bytes) = chain.check_files(present).await?;
    if chain.has_shrunk(bytes) && !will_be_read {
        return Err(
            repository.damaged(&format!("manifests/{last}"), "needs a file that was cut short")
        );
    }
    Ok((chain.manifests.len(), files))
}

/// The files to remove of the backup that has no manifest yet. That needs `--unfinished`, because a prune cannot tell a failed run from a
/// running one.
async fn unfinished_files(
    repository: &Repository,
    number: u64,
    options: &PruneArguments,
    output: Output,
) -> Outcome<BTreeMap<String, u64>> {
    let mut files = repository.list(&number.to_string()).await?;
    // A mistyped path may lead to a folder with that name that has other contents, such as a whole repository.
    files.retain(|file, _| backup_of(file).is_some());
    files.append(&mut repository.half_written(number));
    if options.unfinished || files.is_empty() {
        return Ok(files);
    }
    output.warn(&format!(
        "{}/{number} has {} of an unfinished backup, which the next run reuses. To free that space instead, make sure that no backup is running, and add --unfinished.",
        repository.name,
        units::bytes(files.values().sum())
    ));
    Ok(BTreeMap::new())
}

/// If the backup is running after all, it notices the removal: it checks its files before and after it writes its manifest.
async fn remove_unfinished(
    repository: &Repository,
    number: u64,
    files: &BTreeMap<String, u64>,
    dry_run: bool,
    output: Output,
) -> Outcome<()> {
    let check_is_unfinished = async |advice: &str| {
        if !repository.has_manifest(number).await? {
            return Ok(());
        }
        let message = format!("backup {number} was running, and has ended meanwhile");
        Err(Failure::new(ExitCode::Unknown, message).advise(advice))
    };
    let step =
        Step::begin(output, if dry_run { "Would remove" } else { "Removing" }, files.len() as u64);
    if !dry_run {
        check_is_unfinished("None of its files was removed.").await?;
        remove(repository, files.keys().filter(|file| !is_half_written(file)), &step).await?;
        repository.remove_leftovers(number);
        check_is_unfinished("It may lack files. Run kv backup create --full --no-reuse.").await?;
        repository.check_removed(files, &repository.list(&number.to_string()).await?).await?;
    }
    step.end(&format!("{} of the unfinished backup {number}", units::bytes(files.values().sum())));
    Ok(())
}

/// The pruned backups are gone before their files are.
fn partly_applied(failure: Failure) -> Failure {
    failure.after_change("The old backups are pruned, but some of their files are left. Allow their listing and removal, and run this again.")
}

/// Handles the failure to check a backup that stays. A damaged one does not count, unless it is the newest or cannot be replaced.
fn pass_over_damaged(
    failure: Failure,
    number: u64,
    newer_chains: u32,
    stays_for_loss: bool,
    output: Output,
) -> Outcome<()> {
    if newer_chains == 0 || failure.code() != ExitCode::Damaged {
        return Err(failure);
    }
    if stays_for_loss {
        return Err(failure
            .advise_only(
                "Nothing was removed: that backup must stay because of what the cluster has lost.",
            )
            .advise(AFTER_LOSS_ADVICE));
    }
    output.warn(&format!(
        "backup {number} stays, but does not count for --keep-full: {}.",
        failure.message()
    ));
    Ok(())
}

/// Reads the backups that replace the pruned ones: the newest, and those that have what it lacks.
async fn verify(
    repository: &Repository,
    newest: u64,
    last_copies: &BTreeSet<u64>,
    output: Output,
) -> Outcome<()> {
    let report = check(repository, Some(newest), output).await?;
    report.verdict().map_err(|it| it.advise("Nothing was removed."))?;
    for number in last_copies {
        let report = check(repository, Some(*number), output).await?;
        report.verdict().map_err(|failure| {
            failure
                .advise_only(format!("Nothing was removed: only a backup before {number} may have an intact copy of what the cluster has lost."))
                .advise(AFTER_LOSS_ADVICE)
        })?;
    }
    Ok(())
}

/// Removes the `files`, and adds the unneeded ones that appear as these go. A store without ListObjectsV2 shows only the first page of a
/// listing.
async fn remove_all(
    repository: &Repository,
    files: &mut BTreeMap<String, u64>,
    is_unneeded: impl Fn(&String) -> bool,
    step: &Step,
) -> Outcome<()> {
    let mut listed = files.clone();
    while !listed.is_empty() {
        remove(repository, listed.keys(), step).await?;
        listed = repository.list_backups().await?;
        repository.check_removed(files, &listed).await?;
        listed.retain(|file, _| is_unneeded(file) && !files.contains_key(file));
        files.extend(listed.clone());
    }
    Ok(())
}

async fn remove(
    repository: &Repository,
    files: impl Iterator<Item = &String>,
    step: &Step,
) -> Outcome<()> {
    let mut removals =
        stream::iter(files).map(|file| repository.remove(file)).buffer_unordered(REMOVALS);
    while removals.try_next().await?.is_some() {
        step.advance(1);
    }
    Ok(())
}

/// The backups that may have the last copy of what the cluster has lost.
async fn staying_for_losses(
    repository: &Repository,
    numbers: &[u64],
    options: &PruneArguments,
    output: Output,
) -> Outcome<BTreeSet<u64>> {
    let mut staying = with_left_out(repository, numbers, output).await?;
    if options.accept_loss {
        return Ok(staying);
    }
    let Some(oldest) = oldest_before_loss(repository, numbers, output).await? else {
        return Ok(staying);
    };
    staying.insert(oldest);
    // The loss may have taken the keys whose values that backup has left out. Later backups then do not name them.
    let has_left_out = match Manifest::read(repository, oldest).await {
        // The prune fails at a damaged backup that stays.
        Err(failure) if failure.code() == ExitCode::Damaged => false,
        manifest => manifest?.left_out() > 0,
    };
    if has_left_out {
        let up_to_oldest = &numbers[..numbers.partition_point(|number| *number <= oldest)];
        staying.extend(with_left_out(repository, up_to_oldest, output).await?);
    }
    Ok(staying)
}

/// The backups that have what the last of these has left out.
async fn with_left_out(
    repository: &Repository,
    numbers: &[u64],
    output: Output,
) -> Outcome<BTreeSet<u64>> {
    let mut staying = with_last_copies(repository, numbers, output).await?;
    staying.extend(with_last_configurations(repository, numbers, output).await?);
    Ok(staying)
}

/// A prune does not record `--accept-loss`, so a later one needs it again if the backup before the loss is among the `kept` ones.
async fn warn_of_remaining_loss(repository: &Repository, kept: &[u64], output: Output) {
    for pair in kept.windows(2).rev() {
        if Manifest::read(repository, pair[1]).await.is_ok_and(|it| it.follows_loss) {
            return output.warn(&format!(
                "backup {} precedes a possible loss, but stays for now. The prune that removes it needs --accept-loss again.",
                pair[0]
            ));
        }
    }
}

/// The oldest backup that must stay, because the cluster may have lost writes before the next one.
async fn oldest_before_loss(
    repository: &Repository,
    numbers: &[u64],
    output: Output,
) -> Outcome<Option<u64>> {
    let advice = "Check the data, and then prune with --accept-loss.";
    let stays = |number| {
        output.warn(&format!(
            "backup {number} stays: the cluster may have lost writes after it. {advice}"
        ));
        Ok(Some(number))
    };
    let mut previous: Option<Manifest> = None;
    // A backup by an earlier release has no disks, and has not looked for a loss. So the disks on both sides of it must be the same.
    let mut last_with_disks: Option<(u64, OwnerDisks)> = None;
    let mut damage = None;
    for number in numbers {
        let manifest = match Manifest::read(repository, *number).await {
            // A prune is the way to remove damaged backups.
            Err(failure) if failure.code() == ExitCode::Damaged => {
                damage = Some(failure);
                continue;
            }
            manifest => manifest?,
        };
        let earlier = previous.as_ref().map_or(numbers[0], |it| it.number);
        // A damaged manifest in between may have recorded a loss.
        let may_hide_loss = match previous {
            Some(previous) => previous.disks != manifest.disks,
            None => earlier + 1 < *number,
        };
        if let Some(failure) = damage.take()
            && (may_hide_loss || manifest.follows_loss)
        {
            return Err(failure.advise_only(format!(
                "Nothing was removed: the cluster may have lost writes after backup {earlier}. {advice}"
            )));
        }
        if let Some((last, disks)) = &last_with_disks
            && *last != earlier
            && (manifest.follows_loss || !manifest.disks.is_empty() && *disks != manifest.disks)
        {
            return stays(*last);
        }
        if manifest.follows_loss && earlier < *number {
            return stays(earlier);
        }
        if !manifest.disks.is_empty() {
            last_with_disks = Some((*number, manifest.disks.clone()));
        }
        previous = Some(manifest);
    }
    if let Some(failure) = damage {
        return Err(failure.advise("Nothing was removed."));
    }
    match last_with_disks {
        Some((last, _)) if Some(&last) != numbers.last() => stays(last),
        _ => Ok(None),
    }
}

/// The backups that must stay, because each has a value of a key that the newest one could not read in full.
async fn with_last_copies(
    repository: &Repository,
    numbers: &[u64],
    output: Output,
) -> Outcome<BTreeSet<u64>> {
    let (last, older) = numbers.split_last().expect("there is a backup");
    let newest = Chain::read(repository, *last).await?;
    let mut staying = BTreeSet::new();
    for saved in newest.manifests[0].buckets.iter().filter(|it| !it.left_out.is_empty()) {
        let name = &saved.bucket.name;
        let mut open = entries(&newest, name, &saved.left_out).await?;
        for number in older.iter().rev() {
            let keys = Vec::from_iter(open.iter().map(|it| it.key.clone()));
            let read = async {
                let chain = Chain::read(repository, *number).await?;
                Outcome::Ok((entries(&chain, name, &keys).await?, chain))
            };
            let (earlier, chain) = match read.await {
                Err(failure) if failure.code() == ExitCode::Damaged => {
                    let advice = format!(
                        "Nothing was removed, because backup {number} may have the last copy of a value of bucket {name}."
                    );
                    return Err(failure.advise_only(advice).advise(
                        "If it stays unreadable, replace or delete the values that kv repair ls names or a full backup leaves out, and make a backup.",
                    ));
                }
                read => read?,
            };
            let left_out = chain.manifests[0]
                .buckets
                .iter()
                .find(|it| it.bucket.name == *name)
                .map(|it| &it.left_out[..]);
            for (now, then) in std::mem::take(&mut open).into_iter().zip(earlier) {
                if has_lost_value(&then, &now) {
                    let key = key_text(&now.key);
                    output.warn(&format!("backup {number} stays: it has a value of {key} of bucket {name} that backup {last} could not read."));
                    staying.insert(*number);
                }
                // This backup lacks a value of the key too, which an older one may have.
                if left_out.is_some_and(|keys| keys.binary_search(&now.key).is_ok()) {
                    open.push(now);
                }
            }
            if open.is_empty() {
                break;
            }
        }
    }
    if Planted::LastCopyPruned.is_armed() {
        staying.clear();
    }
    Ok(staying)
}

/// The backups that must stay, because each has the last whole S3 configuration of a bucket.
async fn with_last_configurations(
    repository: &Repository,
    numbers: &[u64],
    output: Output,
) -> Outcome<BTreeSet<u64>> {
    let (last, older) = numbers.split_last().expect("there is a backup");
    let newest = Manifest::read(repository, *last).await?;
    let mut staying = BTreeSet::new();
    for saved in newest.buckets.iter().filter(|it| it.is_configuration_left_out) {
        let name = &saved.bucket.name;
        for number in older.iter().rev() {
            let buckets = Manifest::read(repository, *number).await?.buckets;
            if buckets.iter().any(|it| it.bucket.name == *name && !it.is_configuration_left_out) {
                output.warn(&format!("backup {number} stays: it has the S3 configuration of bucket {name}, which backup {last} could not read."));
                staying.insert(*number);
                break;
            }
        }
    }
    Ok(staying)
}

/// What a backup has for these keys, which are in order.
async fn entries(chain: &Chain, bucket: &BucketName, keys: &[Key]) -> Outcome<Vec<KeyVersions>> {
    let mut cursor = chain.cursor(bucket, &Bytes::new());
    let mut entries = Vec::new();
    for key in keys {
        entries.push(cursor.seek_entry(key.clone()).await?.1);
    }
    Ok(entries)
}

/// Only a large value or an archived version can be lost alone. Another value that is gone beside others was replaced.
fn has_lost_value(then: &KeyVersions, now: &KeyVersions) -> bool {
    let is_gone =
        |version: &&KeyVersion| now.versions.iter().all(|it| it.value.dot != version.value.dot);
    let has_history = needs_versioning(then) || needs_versioning(now);
    let can_be_lost = |version: &KeyVersion| {
        version.value.large.is_some() || has_history && may_be_archived(version.value.size())
    };
    then.versions.iter().filter(is_gone).any(|it| can_be_lost(it) || now.versions.is_empty())
}
