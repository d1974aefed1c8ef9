//! `kv backup passphrase add|remove`. They change only key files, so no backup is encrypted again.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::json;

use crate::copy::backup::encryption::MasterKey;
use crate::copy::backup::key_files::{self, KeyFiles};
use crate::copy::backup::location::Location;
use crate::copy::backup::passphrase_file::Passphrase;
use crate::copy::backup::repository::Repository;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

const EXAMPLES: &str = "\
Examples:
  kv backup passphrase add backups --passphrase-file old.txt --new-passphrase-file new.txt
  kv backup passphrase remove backups --passphrase-file new.txt --old-passphrase-file old.txt
";

#[derive(Debug, Clone, Subcommand)]
pub(crate) enum PassphraseVerb {
    /// Let one more passphrase open all backups of an encrypted repository
    #[command(after_help = EXAMPLES)]
    Add {
        #[command(flatten)]
        location: Location,
        /// A file that contains the passphrase to add
        #[arg(long, value_name = "FILE")]
        new_passphrase_file: PathBuf,
    },
    /// Remove a passphrase; --passphrase-file gives one that stays
    #[command(after_help = EXAMPLES)]
    Remove {
        #[command(flatten)]
        location: Location,
        /// A file that contains the passphrase to remove
        #[arg(long, value_name = "FILE")]
        old_passphrase_file: PathBuf,
    },
}

pub(super) async fn run(verb: &PassphraseVerb, output: Output) -> Outcome<()> {
    let (PassphraseVerb::Add { location, new_passphrase_file: other_file }
    | PassphraseVerb::Remove { location, old_passphrase_file: other_file }) = verb;
    let Some(current) = location.passphrase()? else {
        return Err(Failure::usage("give a passphrase of the repository with --passphrase-file"));
    };
    let other = Passphrase::read(other_file)?;
    let repository = location.open_with(Some(&current), output).await?;
    let Some(key) = repository.key() else { return Err(repository.without_backup()) };
    if let Some(newest) = repository.numbers().await?.pop() {
        repository.warn_of_other_owner(newest, output);
    }
    let (is_changed, result) = match verb {
        PassphraseVerb::Add { .. } => match add(&repository, key, &other, output).await? {
            true => (true, "added the passphrase"),
            false => (false, "nothing to change: the repository already has that passphrase"),
        },
        PassphraseVerb::Remove { .. } => {
            remove(&repository, key, &current, &other).await?;
            (true, "removed the passphrase")
        }
    };
    if output.is_json() {
        return output.report(&json!({ "changed": is_changed }));
    }
    output.remark(&format!("kv: {result}"));
    Ok(())
}

/// Returns false if the repository already has the passphrase.
async fn add(
    repository: &Repository,
    key: &MasterKey,
    new: &Passphrase,
    output: Output,
) -> Outcome<bool> {
    if !KeyFiles::read(repository).await?.opened_by(new, key).await.is_empty() {
        return Ok(false);
    }
    new.warn_if_short(output);
    key_files::add(repository, new).await?;
    Ok(true)
}

async fn remove(
    repository: &Repository,
    key: &MasterKey,
    staying: &Passphrase,
    old: &Passphrase,
) -> Outcome<()> {
    if old == staying {
        return Err(Failure::usage("both files have the same passphrase")
            .advise("--passphrase-file must give one that stays. Add it first with kv backup passphrase add."));
    }
    let files = KeyFiles::read(repository).await?;
    files.check_readable()?;
    let replaced = files.opened_by(staying, key).await;
    if replaced.is_empty() {
        return Err(Failure::new(
            ExitCode::Refused,
            "the passphrase that is to stay was removed meanwhile",
        ));
    }
    let names = files.opened_by(old, key).await;
    if names.is_empty() {
        let message = format!("{} does not have the passphrase to remove", repository.name);
        return Err(Failure::new(ExitCode::NotFound, message));
    }
    // Another command may be removing the passphrase that stays here. It has not seen this new file, so one key file is always left.
    key_files::add(repository, staying).await?;
    for name in names.iter().chain(&replaced) {
        repository.remove(name).await.map_err(|failure| {
            failure.after_change("The old passphrase may still work. Run this again.")
        })?;
    }
    let left = KeyFiles::read(repository).await?;
    if !left.opened_by(old, key).await.is_empty() {
        let message = "the old passphrase still works: the store has kept its file, or another command has added it";
        return Err(Failure::new(ExitCode::Unknown, message).advise("Run this again."));
    }
    left.sync(repository)
}
