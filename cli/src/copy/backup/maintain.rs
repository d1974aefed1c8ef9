//! `kv backup ls` and `verify`. They need no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvorum_protocol::Key;
use kvorum_protocol::message::KeyVersions;
use serde_json::{Value, json};

use crate::copy::backup::chain::{Chain, Counts, Manifest, parts_of};
use crate::copy::backup::choice::Choice;
use crate::copy::backup::repository::Repository;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Step, Table, units};

pub(super) async fn list(repository: &Repository, output: Output) -> Outcome<()> {
    let mut table = Table::new(&[
        ("backup", Align::Right),
        ("kind", Align::Left),
        ("began (UTC)", Align::Left),
        ("took", Align::Right),
        ("keys", Align::Right),
        ("changed", Align::Right),
        ("deleted", Align::Right),
        ("left out", Align::Right),
        ("stored", Align::Right),
    ]);
    let mut documents = Vec::new();
    let mut result = Ok(());
    for number in repository.numbers().await? {
        let manifest = match Manifest::read(repository, number).await {
            Ok(manifest) => manifest,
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
        "the cluster may have lost writes before backup {number}. Backup {previous} may have keys and values that all later ones lack."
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
    let (document, verdict) = check(repository, only, output).await?;
    warn_of_losses(repository, only.unwrap_or(u64::MAX), output).await;
    if output.is_json() {
        output.report(&document)?;
    }
    verdict
}

/// Returns the report for `--json`, and a failure if there is damage.
pub(super) async fn check(
    repository: &Repository,
    only: Option<u64>,
    output: Output,
) -> Outcome<(Value, Outcome<()>)> {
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
        is_intact: false,
        previous_began_ms: None,
    };
    let mut intact = Vec::new();
    let mut damaged = Vec::new();
    for number in numbers {
        let faults = check.faults.clone();
        check.backup(number, output).await?;
        if !check.is_intact && repository.is_pruned(number).await {
            if only == Some(number) {
                return Err(repository.pruned(number));
            }
            output.remark(&format!("kv: backup {number} was pruned meanwhile"));
            check.faults = faults;
            continue;
        }
        if check.is_intact {
            intact.push(number);
        } else {
            damaged.push(number);
        }
    }
    let document = json!({ "intact": intact, "damaged": damaged, "faults": check.faults });
    if damaged.is_empty() {
        return Ok((document, Ok(())));
    }
    let others = match only {
        Some(_) => {
            "The others were not all read; kv backup verify without --backup does that.".to_owned()
        }
        None => format!("Intact: {}.", listed(&intact)),
    };
    let failure =
        Failure::new(ExitCode::Damaged, format!("Damaged backups: {}. {others}", listed(&damaged)))
            .advise_all(check.faults)
            .advise(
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
    /// When the last backup that could be read began.
    previous_began_ms: Option<u64>,
}

impl Check<'_> {
    async fn backup(&mut self, number: u64, output: Output) -> Outcome<()> {
        let repository = self.repository;
        let Some(manifest) = self.note(Manifest::read(repository, number).await)? else {
            return Ok(());
        };
        self.is_intact |= manifest.is_full;
        if let Some(began_ms) = self.previous_began_ms.replace(manifest.began_ms)
            && self.is_intact
        {
            self.note(manifest.check_continues(repository, began_ms))?;
        }
        let step = Step::begin(
            output,
            &format!("Backup {number}"),
            manifest.counts.changed + manifest.counts.deleted,
        );
        for saved in &manifest.buckets {
            let Some(parts) = self.note(saved.read_parts(repository).await)? else { continue };
            for chunk in &saved.chunks {
                self.note(chunk.keys.entries::<(Key, u128)>(repository).await)?;
                let entries = self.note(chunk.data.entries::<KeyVersions>(repository).await)?;
                for entry in entries.unwrap_or_default() {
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
