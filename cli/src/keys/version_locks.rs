//! `kv versions retain` and `kv versions hold`: change the lock of a version in a bucket with Object Lock.

use clap::Args;
use kvorum_protocol::VersionEdit;
use serde_json::json;

use crate::connect::{connect, explain};
use crate::terminal::args::{ConnectionArguments, KeyArguments, OrNone, or_none};
use crate::terminal::encoding::key_text;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;
use crate::terminal::retention::{GivenRetention, lock_json, lock_text};

pub(super) const RETAIN_EXAMPLES: &str = "\
Examples:
  kv versions retain report compliance:7y --bucket ledger       nobody can remove it for seven years
  kv versions retain report governance:2030-01-31 --revision 3 --bucket ledger
  kv versions retain report none --bypass-governance --bucket ledger

A running retention can only be extended, unless it is in governance mode and is bypassed.
";

pub(super) const HOLD_EXAMPLES: &str = "\
Examples:
  kv versions hold report --bucket ledger
  kv versions hold report --off --revision 3 --bucket ledger    needs the right unlock
";

/// Names one version.
#[derive(Debug, Clone, Args)]
struct VersionArguments {
    #[command(flatten)]
    key: KeyArguments,
    /// The version's revision [default: that of the current value]
    #[arg(long, value_name = "NUMBER")]
    revision: Option<u64>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

/// Arguments of `kv versions retain`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RetainArguments {
    #[command(flatten)]
    version: VersionArguments,
    /// governance or compliance, a colon, and a duration or a time in UTC; or none
    #[arg(value_name = "MODE:UNTIL", value_parser = or_none(GivenRetention::parse))]
    retention: OrNone<GivenRetention>,
    /// Shorten, remove or change a retention in governance mode; needs the right unlock
    #[arg(long)]
    bypass_governance: bool,
}

/// Arguments of `kv versions hold`.
#[derive(Debug, Clone, Args)]
pub(crate) struct HoldArguments {
    #[command(flatten)]
    version: VersionArguments,
    /// Lift the legal hold; needs the right unlock
    #[arg(long)]
    off: bool,
}

pub(super) async fn retain(options: &RetainArguments, output: Output) -> Outcome<ExitCode> {
    let edit = |now_ms| {
        let retention = options.retention.0.map(|it| it.at(now_ms)).transpose()?;
        Ok(VersionEdit::Retain { retention, bypass: options.bypass_governance })
    };
    change(&options.version, edit, output).await
}

pub(super) async fn hold(options: &HoldArguments, output: Output) -> Outcome<ExitCode> {
    change(&options.version, |_| Ok(VersionEdit::Hold { hold: !options.off }), output).await
}

/// `edit` gets the cluster's time.
async fn change(
    VersionArguments { key: KeyArguments { key, bucket }, revision, connection }: &VersionArguments,
    edit: impl FnOnce(u64) -> Outcome<VersionEdit>,
    output: Output,
) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let edit = edit(client.time_ms())?;
    let bucket = client.bucket_named(bucket.clone());
    let failed = |error| {
        explain::operation(
            &format!("change the lock of {}", key_text(key)),
            &error,
            &client.topology(),
        )
    };
    let revision = match *revision {
        Some(revision) => revision,
        None => match bucket.versions(key.to_bytes(), None).await.map_err(failed)?.versions.first()
        {
            Some(current) if !current.is_marker => current.revision(),
            _ => {
                let failure = Failure::new(
                    ExitCode::NotFound,
                    format!("{} has no current value", key_text(key)),
                );
                return Err(failure
                    .advise("Name an older version with --revision. kv versions ls lists them."));
            }
        },
    };
    bucket.edit_version(key.to_bytes(), revision, edit, None).await.map_err(failed)?;
    // The edit is applied, even if the caller may not read the result.
    let lock = match bucket.versions(key.to_bytes(), None).await {
        Ok(read) => read
            .versions
            .iter()
            .find(|it| it.revision() == revision)
            .map(|it| it.value.about.lock()),
        Err(_) => None,
    };
    if output.is_json() {
        output.json(&json!({ "revision": revision, "lock": lock.map(lock_json) }))?;
    } else if let Some(text) = lock.map(lock_text) {
        output.line(&format!(
            "revision {revision}: {}",
            if text.is_empty() { "no lock" } else { &text }
        ))?;
    }
    Ok(ExitCode::Success)
}
