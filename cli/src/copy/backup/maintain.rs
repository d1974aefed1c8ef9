//! `kv backup ls`, `verify` and `prune`. They need no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Args;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvorum_protocol::Key;
use kvorum_protocol::message::KeyVersions;
use serde_json::{Value, json};

use crate::copy::backup::chain::{Chain, Counts, Manifest, parts_of};
use crate::copy::backup::repository::{Location, Repository, backup_of};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Step, Table, units};

/// The files that a prune removes at the same time.
const REMOVALS: usize = 16;

pub(super) async fn list(repository: &Repository, output: Output) -> Outcome<()> {
    let columns = [
        "backup",
        "kind",
        "began (UTC)",
        "took",
        "keys",
        "changed",
        "deleted",
        "left out",
        "stored",
    ];
    let mut table = Table::new(
        &columns
            .map(|it| (it, if columns[1..3].contains(&it) { Align::Left } else { Align::Right })),
    );
    let (mut documents, mut result) = (Vec::new(), Ok(()));
    for number in repository.numbers().await? {
        let read = Manifest::read(repository, number).await;
        let Ok(manifest) = read else {
            result = read.map(drop);
            continue;
        };
        let Manifest {
            began_ms, ended_ms, counts: Counts { keys, changed, deleted, bytes }, ..
        } = manifest;
        let began = units::date(began_ms);
        let mut row = vec![
            number.to_string(),
            manifest.kind().into(),
            began,
            units::duration(Duration::from_millis(ended_ms.saturating_sub(began_ms))),
        ];
        row.extend([keys, changed, deleted, manifest.left_out() as u64].map(units::count));
        row.push(units::bytes(bytes));
        table.row(row);
        documents.push(manifest.document());
    }
    match output.is_json() {
        true => output.json(&json!({ "backups": documents }))?,
        false => output.table(&table)?,
    }
    result
}

pub(super) async fn verify(
    repository: &Repository,
    only: Option<u64>,
    output: Output,
) -> Outcome<()> {
    let (document, verdict) = check(repository, only, output).await?;
    if output.is_json() {
        output.json(&document)?;
    }
    verdict
}

/// Returns the report for `--json`, and a failure if there is damage.
async fn check(
    repository: &Repository,
    only: Option<u64>,
    output: Output,
) -> Outcome<(Value, Outcome<()>)> {
    let mut numbers = repository.chosen(only).await?;
    if let Some(number) = only {
        numbers = Chain::read(repository, number)
            .await?
            .manifests
            .iter()
            .rev()
            .map(|it| it.number)
            .collect();
    }
    let mut check =
        Check { repository, parts: BTreeMap::new(), faults: BTreeSet::new(), is_intact: false };
    let (mut intact, mut damaged) = (Vec::new(), Vec::new());
    for number in numbers {
        check.backup(number, output).await?;
        if check.is_intact { &mut intact } else { &mut damaged }.push(number);
    }
    let document = json!({ "intact": intact, "damaged": damaged, "faults": check.faults });
    if damaged.is_empty() {
        return Ok((document, Ok(())));
    }
    let failure = Failure::new(
        ExitCode::Damaged,
        format!("Damaged backups: {}. Intact: {}.", listed(&damaged), listed(&intact)),
    );
    let failure =
        check.faults.into_iter().fold(failure, Failure::advise).advise(
            "kv backup create --full --no-reuse makes a new backup that needs no old file.",
        );
    Ok((document, Err(failure)))
}

fn listed(numbers: &[u64]) -> String {
    if numbers.is_empty() {
        "none".into()
    } else {
        Vec::from_iter(numbers.iter().map(u64::to_string)).join(", ")
    }
}

/// Reads backups in ascending order, and each shared part once.
struct Check<'a> {
    repository: &'a Repository,
    /// Whether each part's file is intact.
    parts: BTreeMap<String, bool>,
    faults: BTreeSet<String>,
    /// Whether the current chain is intact so far.
    is_intact: bool,
}

impl Check<'_> {
    async fn backup(&mut self, number: u64, output: Output) -> Outcome<()> {
        let repository = self.repository;
        let Some(manifest) = self.note(Manifest::read(repository, number).await)? else {
            return Ok(());
        };
        self.is_intact |= manifest.is_full;
        let step = Step::begin(
            output,
            &format!("Backup {number}"),
            manifest.counts.changed + manifest.counts.deleted,
        );
        for saved in &manifest.buckets {
            let Some(parts) = self.note(saved.read_parts(repository).await)? else { continue };
            for chunk in &saved.chunks {
                self.note(chunk.keys.entries::<(Key, u128)>(repository).await)?;
                for entry in self
                    .note(chunk.data.entries::<KeyVersions>(repository).await)?
                    .unwrap_or_default()
                {
                    for part in parts_of(&entry) {
                        let file = parts.file(part.hash);
                        if !self.parts.contains_key(&file) {
                            let is_intact =
                                self.note(parts.read(repository, part).await)?.is_some();
                            self.parts.insert(file.clone(), is_intact);
                        }
                        self.is_intact &= self.parts[&file];
                    }
                    step.advance(1);
                }
            }
        }
        if self.is_intact {
            step.end("intact");
        }
        Ok(())
    }

    /// Records damage. Any other error ends the check.
    fn note<T>(&mut self, read: Outcome<T>) -> Outcome<Option<T>> {
        match read {
            Err(failure) if failure.code() == ExitCode::Damaged => {
                self.faults.insert(failure.to_string());
                self.is_intact = false;
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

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
    /// Remove old backups without reading all files of the newest one first
    #[arg(long)]
    no_verify: bool,
}

pub(super) async fn prune(options: &PruneArguments, output: Output) -> Outcome<()> {
    let (repository, &PruneArguments { keep_full, dry_run, no_verify, .. }) =
        (&options.location.open()?, options);
    let mut pruned = repository.chosen(None).await?;
    let newest = pruned[pruned.len() - 1];
    let (mut files, mut needed, mut kept) =
        (repository.list("").await?, BTreeSet::new(), Vec::new());
    for _ in 0..keep_full {
        let Some(&last) = pruned.last() else { break };
        // Nothing is removed unless the backups that stay have all their files.
        let chain = Chain::read(repository, last).await?;
        needed.extend(chain.check_files(&files).await?);
        kept.splice(..0, pruned.drain(pruned.len().saturating_sub(chain.manifests.len())..));
    }
    if !(pruned.is_empty() || dry_run || no_verify) {
        check(repository, Some(newest), output)
            .await?
            .1
            .map_err(|it| it.advise("Nothing was removed."))?;
    }
    // A higher number belongs to a run that may still be writing.
    files
        .retain(|file, _| backup_of(file).is_some_and(|it| it <= newest) && !needed.contains(file));
    let step =
        Step::begin(output, if dry_run { "Would prune" } else { "Pruning" }, files.len() as u64);
    if !dry_run {
        if let Some(&last) = pruned.last() {
            repository.mark_pruned(last).await?;
        }
        let removals = stream::iter(files.keys())
            .map(|file| repository.remove(file))
            .buffer_unordered(REMOVALS);
        removals.map_ok(|()| step.advance(1)).try_collect::<()>().await?;
        (1..=newest).for_each(|number| repository.remove_leftovers(number));
    }
    let bytes = files.values().sum();
    step.end(&format!(
        "{}, {}; backup {} is the oldest that stays",
        units::plural(pruned.len() as u64, "backup"),
        units::bytes(bytes),
        kept[0]
    ));
    match output.is_json() {
        true => output.json(&json!({ "pruned": pruned, "kept": kept, "files": files.len(), "bytes": bytes, "dry_run": dry_run })),
        false => Ok(()),
    }
}
