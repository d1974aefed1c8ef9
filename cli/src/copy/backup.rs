//! `kv backup` and `kv restore`.
//!
//! A [`repository`] holds numbered backups. A full one and the incremental ones that follow it form a [`chain`].
//!
//! There are no locks. A backup exists once its manifest does, which is written last, only if it is absent, and is never deleted. So of two
//! overlapping runs only one succeeds, and its parent is still the newest backup. A run relies only on the files of that backup's chain and
//! of its own number, and a prune removes neither.

use clap::Subcommand;

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::Output;

mod chain;
mod choice;
mod create;
mod credentials;
mod encryption;
mod key_files;
mod location;
mod loss_check;
mod maintain;
mod packing;
mod passphrase;
mod passphrase_file;
mod proxy_pages;
mod prune;
mod repository;
pub(crate) mod restore;
mod s3;
mod source;
mod store_error;
mod tokens;

use choice::Choice;
use location::Location;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kv backup create backups                 full the first time, then incremental
  kv backup create s3://acme/kv --full     needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
  kv backup create vault --passphrase-file secret.txt --with-tokens
  kv backup ls backups
  kv backup verify backups                 reads every file
  kv backup prune backups --keep-full 4
";

/// The subcommands of `kv backup`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum BackupVerb {
    /// Store what has changed since the last backup, or everything
    #[command(after_help = EXAMPLES)]
    Create(create::CreateArguments),
    /// List the backups
    #[command(after_help = EXAMPLES)]
    Ls(Location),
    /// Check that all files of the backups are present and intact
    #[command(after_help = EXAMPLES)]
    Verify {
        #[command(flatten)]
        location: Location,
        /// Only the files that this backup needs: a number, latest, or the newest that began by a time in UTC
        #[arg(long, value_name = "WHICH")]
        backup: Option<Choice>,
    },
    /// Remove old backups, and the files of runs that were interrupted before the newest backup
    #[command(after_help = EXAMPLES)]
    Prune(prune::PruneArguments),
    /// Add or remove a passphrase of an encrypted repository
    #[command(subcommand)]
    Passphrase(passphrase::PassphraseVerb),
}

pub(crate) async fn run(verb: BackupVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        BackupVerb::Create(options) => create::run(&options, output).await,
        BackupVerb::Ls(location) => maintain::list(&location.open(output).await?, output).await,
        BackupVerb::Verify { location, backup } => {
            maintain::verify(&location.open(output).await?, backup, output).await
        }
        BackupVerb::Prune(options) => prune::run(&options, output).await,
        BackupVerb::Passphrase(verb) => passphrase::run(&verb, output).await,
    }?;
    Ok(ExitCode::Success)
}
