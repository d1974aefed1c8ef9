//! `kv backup ls` and `verify`. They need no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvorum_protocol::message::{ExportedToken, KeyVersions};
use kvorum_protocol::{BucketName, Key};
use serde::Serialize;
use serde_json::json;

use crate::copy::backup::chain::{Chain, Chunk, Counts, Manifest, Parts, parts_of};
use crate::copy::backup::choice::Choice;
use crate::copy::backup::key_files::KeyFiles;
use crate::copy::backup::repository::Repository;
use crate::copy::scan::ABSENT;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Step, Table, units};

pub(super) async fn list(repository: &Repository, output: Output) -> Outcome<()> {
    let mut columns = vec![
        ("backup", Align::Right),
        ("kind", Align::Left),
        ("began (UTC)", Align::Left),
        ("took", Align::Right),
        ("keys", Align::Right),
        ("changed", Align::Right),
        ("deleted", Align::Right),
        ("left out", Align::Right),
        ("stored", Align::Right),
    ];
    let is_encrypted = repository.key().is_some();
    if is_encrypted {
        columns.push(("tokens", Align::Left));
    }
    let mut table = Table::new(&columns);
    let mut documents = Vec::new();
    let mut result = Ok(());
    for number in repository.numbers().await? {
        let manifest = match Manifest::read(repository, number).await {
            Ok(manifest) => manifest,
            Err(failure) if failure == repository.needs_passphrase() => return Err(failure),
            Err(failure) => {
                // The other backups are still listed.
                result = Err(failure);
                continue;
            }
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
        if is_encrypted {
            row.push(if manifest.tokens.is_some() { "yes" } else { "no" }.to_owned());
        }
        table.row(row);
        if manifest.follows_loss && !documents.is_empty() {
            warn_of_loss(number, output);
        }
        documents.push(manifest.document());
    }
    let printed = match output.is_json() {
        true => output.report(&json!({ "backups": documents })),
        false => output.table(&table),
    };
    // A closed pipe must not hide the damage.
    result.and(printed)
}

/// Warns of the possible losses before the backup with this number, if the repository still has a backup from before them.
///
/// The caller does not need these manifests, so an unreadable one is skipped.
pub(super) async fn warn_of_losses(repository: &Repository, up_to: u64, output: Output) {
    let numbers = repository.numbers().await.unwrap_or_default();
    for number in numbers.into_iter().skip(1).take_while(|number| *number <= up_to) {
        if Manifest::read(repository, number).await.is_ok_and(|it| it.follows_loss) {
            warn_of_loss(number, output);
        }
    }
}

fn warn_of_loss(number: u64, output: Output) {
    let previous = number - 1;
    output.warn(&format!(
        "the cluster may have lost writes before backup {number}. Backup {previous} or an earlier one may have keys and values that all later ones lack."
    ));
}

pub(super) async fn verify(
    repository: &Repository,
    only: Option<Choice>,
    output: Output,
) -> Outcome<()> {
    let only = match only {
        Some(choice) => Some(choice.resolve(repository).await?),
        None => None,
    };
    let mut report = check(repository, only, output).await?;
    let are_backups_intact = report.damaged.is_empty() && report.faults.is_empty();
    if let Some(key) = repository.key().filter(|_| only.is_none()) {
        report.faults.extend(KeyFiles::read(repository).await?.faults(key));
    }
    warn_of_losses(repository, only.unwrap_or(u64::MAX), output).await;
    if output.is_json() {
        output.report(&json!(report))?;
    }
    if let Some(number) = only
        && report.intact.contains(&number)
    {
        for fault in &report.faults {
            output.warn(&format!("{fault}. Backup {number} does not need that file."));
        }
        return Ok(());
    }
    if are_backups_intact && !report.faults.is_empty() {
        let message = "The backups are intact, but not all key files.";
        return Err(Failure::new(ExitCode::Damaged, message).advise_all(report.faults));
    }
    report.verdict()
}

/// What a check has found, as `--json` prints it.
#[derive(Serialize)]
pub(super) struct Report {
    intact: Vec<u64>,
    damaged: Vec<u64>,
    faults: BTreeSet<String>,
    /// Only one chain was read.
    #[serde(skip)]
    is_partial: bool,
}

impl Report {
    /// Fails if any file is damaged, even one that no restore reads.
    pub(super) fn verdict(self) -> Outcome<()> {
        if self.damaged.is_empty() && self.faults.is_empty() {
            return Ok(());
        }
        let others = if self.is_partial {
            "The others were not all read; kv backup verify without --backup does that.".to_owned()
        } else {
            format!("Intact: {}.", listed(&self.intact))
        };
        let message = format!("Damaged backups: {}. {others}", listed(&self.damaged));
        Err(Failure::new(ExitCode::Damaged, message).advise_all(self.faults).advise(
            "kv backup create --full --no-reuse makes a new backup that needs no old file.",
        ))
    }
}

/// Reads all backups, or `only` one and those that it builds on.
pub(super) async fn check(
    repository: &Repository,
    only: Option<u64>,
    output: Output,
) -> Outcome<Report> {
    let mut numbers = repository.existing().await?;
    if let Some(number) = only {
        numbers = Chain::read(repository, number)
            .await?
            .manifests
            .iter()
            .rev()
            .map(|it| it.number)
            .collect();
    }
    let mut check = Check {
        repository,
        parts: BTreeMap::new(),
        faults: BTreeSet::new(),
        has_manifests: false,
        damage: BTreeMap::new(),
        previous_began_ms: None,
    };
    let mut intact = Vec::new();
    let mut damaged = Vec::new();
    for number in numbers {
        let faults = check.faults.clone();
        let is_intact = check.backup(number, output).await?;
        // A prune may also have removed a file that no restore reads.
        let has_faults = !is_intact || check.faults != faults;
        if has_faults && repository.is_pruned(number).await {
            if only == Some(number) {
                return Err(repository.pruned(number));
            }
            output.remark(&format!("kv: backup {number} was pruned meanwhile"));
            check.faults = faults;
        } else if is_intact {
            intact.push(number);
        } else {
            damaged.push(number);
        }
    }
    Ok(Report { intact, damaged, faults: check.faults, is_partial: only.is_some() })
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
    /// Whether the current chain's manifests are intact so far.
    has_manifests: bool,
    damage: BTreeMap<BucketName, BucketDamage>,
    /// When the last backup that could be read began.
    previous_began_ms: Option<u64>,
}

/// What a restore of a bucket from the current chain would miss.
#[derive(Default)]
struct BucketDamage {
    /// A list of keys or parts is damaged. Every later backup of the chain needs it.
    lacks_list: bool,
    /// The keys whose latest values are damaged. A later backup may change or delete them.
    keys: BTreeSet<Key>,
}

impl Check<'_> {
    /// Returns whether a restore of the backup finds all that it reads.
    async fn backup(&mut self, number: u64, output: Output) -> Outcome<bool> {
        let repository = self.repository;
        let Some(manifest) = self.note(Manifest::read(repository, number).await)? else {
            self.has_manifests = false;
            return Ok(false);
        };
        if manifest.is_full {
            self.has_manifests = true;
            self.damage.clear();
        }
        if let Some(began_ms) = self.previous_began_ms.replace(manifest.began_ms)
            && self.has_manifests
        {
            self.has_manifests =
                self.note(manifest.check_continues(repository, began_ms))?.is_some();
        }
        let step = Step::begin(
            output,
            &format!("Backup {number}"),
            manifest.counts.changed + manifest.counts.deleted,
        );
        let mut is_intact = self.has_manifests;
        for saved in &manifest.buckets {
            let mut damage = self.damage.remove(&saved.bucket.name).unwrap_or_default();
            match self.note(saved.read_parts(repository).await)? {
                Some(parts) => {
                    for chunk in &saved.chunks {
                        self.chunk(chunk, &parts, &mut damage, &step).await?;
                    }
                }
                None => damage.lacks_list = true,
            }
            is_intact &= !damage.lacks_list && damage.keys.is_empty();
            self.damage.insert(saved.bucket.name.clone(), damage);
        }
        if let Some(file) = &manifest.tokens {
            is_intact &= self.note(file.entries::<ExportedToken>(repository).await)?.is_some();
        }
        if is_intact {
            step.end("intact");
        }
        Ok(is_intact)
    }

    /// Reads a chunk with its large values, and updates the `damage` of its bucket.
    async fn chunk(
        &mut self,
        chunk: &Chunk,
        parts: &Parts,
        damage: &mut BucketDamage,
        step: &Step,
    ) -> Outcome<()> {
        let repository = self.repository;
        let keys = self.note(chunk.keys.entries::<(Key, u128)>(repository).await)?;
        let entries = self.note(chunk.data.entries::<KeyVersions>(repository).await)?;
        damage.lacks_list |= keys.is_none();
        for (key, digest) in keys.unwrap_or_default() {
            if entries.is_some() || digest == ABSENT {
                damage.keys.remove(&key);
            } else {
                damage.keys.insert(key.detached());
            }
        }
        for entry in entries.unwrap_or_default() {
            for part in parts_of(&entry) {
                let file = parts.file(repository, part.hash);
                if !self.parts.contains_key(&file) {
                    let is_intact = self.note(parts.read(repository, part).await)?.is_some();
                    self.parts.insert(file.clone(), is_intact);
                }
                if !self.parts[&file] {
                    damage.keys.insert(entry.key.detached());
                }
            }
            step.advance(1);
        }
        Ok(())
    }

    /// Records damage. Any other error ends the check.
    fn note<T>(&mut self, read: Outcome<T>) -> Outcome<Option<T>> {
        match read {
            Err(failure) if failure.code() == ExitCode::Damaged => {
                self.faults.insert(failure.to_string());
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}
