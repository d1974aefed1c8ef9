//! `kv versions`: lists, locks and removes the versions of keys. `kv get --revision` reads one.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Subcommand;
use kvorum_client::pages::Pages;
use kvorum_client::{Bucket, OperationError};
use kvorum_protocol::message::{KeyVersion, KeyVersions};
use kvorum_protocol::{BucketName, VersionEdit};
use serde_json::{Value, json};

use crate::connect::{connect, explain};
use crate::keys::stat::known_json;
use crate::keys::version_locks::{self, HoldArguments, RetainArguments};
use crate::terminal::args::{ConnectionArguments, KeyArguments};
use crate::terminal::encoding::{key_json, key_text, merge};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};
use crate::terminal::retention::lock_text;

/// The subcommands of `kv versions`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum VersionsVerb {
    /// List the versions and delete markers of keys, the newest first
    #[command(alias = "list", after_help = LIST_EXAMPLES)]
    Ls {
        /// A key, or the beginning of keys [default: all keys]
        prefix: Option<OsString>,
        /// The bucket
        #[arg(long, short, value_name = "NAME")]
        bucket: BucketName,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Remove one version permanently; if it is the newest, the next one becomes current
    #[command(alias = "rm", after_help = DELETE_EXAMPLES)]
    Delete {
        #[command(flatten)]
        key: KeyArguments,
        /// The version's revision
        #[arg(long, value_name = "NUMBER")]
        revision: u64,
        /// Remove it even under a retention in governance mode; needs the right unlock
        #[arg(long)]
        bypass_governance: bool,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Protect a version until a date (in a bucket with --object-lock)
    #[command(after_help = version_locks::RETAIN_EXAMPLES)]
    Retain(RetainArguments),
    /// Protect a version until its legal hold is lifted (in a bucket with --object-lock)
    #[command(after_help = version_locks::HOLD_EXAMPLES)]
    Hold(HoldArguments),
}

const LIST_EXAMPLES: &str = "\
Examples:
  kv versions ls todo --bucket notes
  kv versions ls --bucket notes --json
";

const DELETE_EXAMPLES: &str = "\
Examples:
  kv versions delete todo --revision 3 --bucket notes
  kv versions delete todo --revision 4 --bucket notes --json
";

pub(crate) async fn run(verb: VersionsVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        VersionsVerb::Ls { prefix, bucket, connection } => {
            let client = connect(&connection, output).await?;
            if client.topology().buckets.contains_key(&bucket)
                && !client.topology().is_consensus(&bucket)
            {
                return Err(Failure::usage(format!(
                    "bucket {bucket} has no versions: they need the rule consensus"
                )));
            }
            let failed = |error| explain::read("list the versions", &error, &client.topology());
            list(
                &client.bucket_named(bucket),
                prefix.unwrap_or_default().into_vec(),
                failed,
                output,
            )
            .await?;
        }
        VersionsVerb::Retain(options) => return version_locks::retain(&options, output).await,
        VersionsVerb::Hold(options) => return version_locks::hold(&options, output).await,
        VersionsVerb::Delete {
            key: KeyArguments { key, bucket },
            revision,
            bypass_governance,
            connection,
        } => {
            let edit =
                if bypass_governance { VersionEdit::RemoveBypassing } else { VersionEdit::Remove };
            let client = connect(&connection, output).await?;
            let removed = client
                .bucket_named(bucket)
                .edit_version(key.to_bytes(), revision, edit, None)
                .await;
            removed.map_err(|error| {
                explain::operation(
                    &format!("remove revision {revision} of {}", key_text(&key)),
                    &error,
                    &client.topology(),
                )
            })?;
            if output.is_json() {
                output.json(&json!({ "removed": revision }))?;
            }
        }
    }
    Ok(ExitCode::Success)
}

/// Prints a table for each page, or one document at the end.
async fn list(
    bucket: &Bucket,
    prefix: Vec<u8>,
    failed: impl Fn(OperationError) -> Failure,
    output: Output,
) -> Outcome<()> {
    let fetch = |after| bucket.list(prefix.clone()).resume(after).send_versions(true);
    let (mut pages, mut documents) = (Pages::new(), Vec::new());
    while let Some(page) = pages.next(fetch).await.map_err(&failed)? {
        if output.is_json() {
            documents.extend(page.items.iter().map(document));
        } else if !page.items.is_empty() {
            output.table(&table(&page.items))?;
        }
    }
    if output.is_json() { output.json(&json!({ "keys": documents })) } else { Ok(()) }
}

fn table(items: &[KeyVersions]) -> Table {
    let (left, right) = (|name| (name, Align::Left), |name| (name, Align::Right));
    let mut table = Table::new(&[
        left("key"),
        right("revision"),
        right("size"),
        left("written (UTC)"),
        left("state"),
    ]);
    for KeyVersions { key, versions } in items {
        for (age, version) in versions.iter().enumerate() {
            let state = match (version.is_marker, age) {
                (true, _) => "delete marker",
                (false, 0) => "current",
                (false, _) => "noncurrent",
            };
            let written = version.value.about.written_ms.map(units::date).unwrap_or_default();
            let lock = lock_text(version.value.about.lock());
            table.row(vec![
                key_text(key),
                version.revision().to_string(),
                units::bytes(version.value.size()),
                written,
                if lock.is_empty() { state.into() } else { format!("{state}, {lock}") },
            ]);
        }
    }
    table
}

fn document(item: &KeyVersions) -> Value {
    let version = |it: &KeyVersion| {
        let mut document = known_json(&it.value);
        merge(
            &mut document,
            json!({ "revision": it.revision(), "delete_marker": it.is_marker, "null_version": it.is_null }),
        );
        document
    };
    let mut document = key_json(&item.key);
    document["versions"] = item.versions.iter().map(version).collect();
    document
}
