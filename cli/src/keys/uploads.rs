//! `kv uploads ls|abort`: lists and aborts unfinished uploads of large values.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use kvorum_client::pages::Pages;
use kvorum_client::{Bucket, Client, OperationError};
use kvorum_protocol::limits::LIST_PAGE_ITEMS;
use kvorum_protocol::message::{OpenUpload, UploadedParts};
use kvorum_protocol::{Actor, BucketName};
use serde_json::{Value, json};

use crate::connect::request::together;
use crate::connect::{connect, explain};
use crate::terminal::args::{ConnectionArguments, DEFAULT_BUCKET, KeyArguments};
use crate::terminal::encoding::{key_json, key_text, merge};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

const LIST_EXAMPLES: &str = "\
Examples:
  kv uploads ls                        the open uploads of the bucket: key, id, age and stored parts
  kv uploads ls films/ --bucket media --json

The list includes uploads in progress. To resume an interrupted put of a file, repeat its command.
The cluster aborts an upload after 30 days.
";

const ABORT_EXAMPLES: &str = "\
Examples:
  kv uploads abort film                every open upload of the key; a command that is storing it now fails
  kv uploads abort film 00c0ffee00c0ffee

Exit 0: the stored parts are being deleted, 1: there is no such upload.
";

/// The subcommands of `kv uploads`. They need the rights to read and write the bucket.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum UploadsVerb {
    /// List open uploads
    #[command(alias = "list", after_help = LIST_EXAMPLES)]
    Ls(UploadsArguments),
    /// Abort the open uploads of a key, and discard their parts
    #[command(after_help = ABORT_EXAMPLES)]
    Abort {
        #[command(flatten)]
        key: KeyArguments,
        /// Only the upload with this id
        #[arg(value_parser = upload)]
        id: Option<Actor>,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
}

/// Which uploads are listed.
#[derive(Debug, Clone, Args)]
pub(crate) struct UploadsArguments {
    /// Only for keys that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// The bucket
    #[arg(long, short, default_value = DEFAULT_BUCKET, value_name = "BUCKET")]
    bucket: BucketName,
    /// The approximate maximum number of keys to list
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    limit: u32,
    /// List the reachable partitions even if others are unreachable
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

/// Parses the id of an upload, as `kv uploads ls` prints it.
fn upload(text: &str) -> Result<Actor, &'static str> {
    let is_id = text.len() == 16 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    let id = u64::from_str_radix(text, 16).ok().filter(|_| is_id);
    id.map(Actor).ok_or("an id has 16 hex digits, as kv uploads ls prints it")
}

pub(crate) async fn run(verb: UploadsVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        UploadsVerb::Ls(options) => list(&options, output).await,
        UploadsVerb::Abort { key, id, connection } => abort(&key, id, &connection, output).await,
    }
}

/// The maximum number of concurrent requests for part lists.
const CONCURRENCY: usize = 16;

/// The uploads found, and whether the list is incomplete.
#[derive(Default)]
struct UploadList {
    uploads: Vec<(OpenUpload, Option<UploadedParts>)>,
    uncovered: usize,
    more: bool,
}

async fn list(options: &UploadsArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let bucket = client.bucket_named(options.bucket.clone());
    let prefix: Bytes = options.prefix.clone().into_vec().into();
    let (mut found, mut pages) = (UploadList::default(), Pages::new());
    while pages.has_more() {
        let left = (options.limit as usize).saturating_sub(found.uploads.len());
        if left == 0 {
            found.more = true;
            break;
        }
        let limit = left.min(LIST_PAGE_ITEMS) as u32;
        let fetch = |after| bucket.uploads(prefix.clone(), after, limit, options.partial);
        let page = pages.next(fetch).await;
        let Some(page) = page.map_err(|error| failed("list uploads", &error, &client))? else {
            break;
        };
        found.uncovered = found.uncovered.max(page.uncovered.len());
        for uploads in page.uploads.chunks(CONCURRENCY) {
            let parts = together(uploads.iter().cloned().map(|open| parts(bucket.clone(), open)));
            found.uploads.extend(parts.await);
        }
    }
    print(options, &found, output)?;
    Ok(if found.uncovered > 0 { ExitCode::SomeSilent } else { ExitCode::Success })
}

/// Fetches an upload's parts. They are `None` if the request fails, for example because the upload has just finished.
async fn parts(bucket: Bucket, open: OpenUpload) -> (OpenUpload, Option<UploadedParts>) {
    let reply = bucket.uploaded_parts(open.key.to_bytes(), open.upload).await;
    let mut parts = reply.ok().map(|reply| reply.answer);
    if let Some(UploadedParts { parts }) = &mut parts {
        // A part that was sent twice is listed twice.
        parts.dedup_by_key(|part| part.number);
    }
    (open, parts)
}

fn failed(doing: &str, error: &OperationError, client: &Client) -> Failure {
    explain::operation(doing, error, &client.topology())
}

fn bytes_of(parts: &UploadedParts) -> u64 {
    parts.parts.iter().map(|part| u64::from(part.part.length)).sum()
}

fn print(options: &UploadsArguments, found: &UploadList, output: Output) -> Outcome<()> {
    let UploadList { uploads, uncovered, more } = found;
    if output.is_json() {
        let uploads: Vec<Value> = uploads.iter().map(upload_json).collect();
        return output.json(&json!({
            "bucket": options.bucket.to_string(),
            "uploads": uploads,
            "more": more,
            "uncovered_partitions": uncovered,
        }));
    }
    let style = output.style();
    let mut table = Table::new(&[
        ("key", Align::Left),
        ("upload", Align::Left),
        ("age", Align::Right),
        ("parts", Align::Right),
        ("stored", Align::Right),
    ]);
    for (open, parts) in uploads {
        let age = Duration::from_millis(units::now_ms().saturating_sub(open.begun_ms));
        let cell = |text: fn(&UploadedParts) -> String| {
            parts.as_ref().map_or_else(|| "unknown".to_owned(), text)
        };
        table.row(vec![
            style.name(&key_text(&open.key)),
            open.upload.to_string(),
            units::duration(age),
            cell(|parts| units::count(parts.parts.len() as u64)),
            cell(|parts| units::bytes(bytes_of(parts))),
        ]);
    }
    match uploads.is_empty() {
        true => output.remark("kv: no upload is open"),
        false => output.table(&table)?,
    }
    if *uncovered > 0 {
        let partitions = units::plural(*uncovered as u64, "partition");
        output.remark(&format!("kv: {partitions} could not be reached: uploads may be missing"));
    }
    if *more {
        output.remark("kv: there may be more: raise --limit");
    }
    Ok(())
}

fn upload_json((open, parts): &(OpenUpload, Option<UploadedParts>)) -> Value {
    let mut document = key_json(&open.key);
    let about = json!({
        "upload": open.upload.to_string(),
        "begun_ms": open.begun_ms,
        "parts": parts.as_ref().map(|parts| parts.parts.len()),
        "bytes": parts.as_ref().map(bytes_of),
    });
    merge(&mut document, about);
    document
}

async fn abort(
    key: &KeyArguments,
    id: Option<Actor>,
    connection: &ConnectionArguments,
    output: Output,
) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let (bucket, name) = (client.bucket_named(key.bucket.clone()), key_text(&key.key));
    let ids = match id {
        Some(id) => vec![id],
        None => {
            let open = bucket.uploads(key.key.to_bytes(), None, 1, false).await;
            let open = open.map_err(|error| failed("list uploads", &error, &client))?;
            let of_key = open.answer.uploads.into_iter().filter(|open| open.key == key.key);
            of_key.map(|open| open.upload).collect()
        }
    };
    if ids.is_empty() {
        return Err(Failure::new(ExitCode::NotFound, format!("{name} has no open upload")));
    }
    for id in &ids {
        let aborted = bucket.abort_upload(key.key.to_bytes(), *id).await;
        aborted
            .map_err(|error| failed(&format!("abort upload {id} of {name}"), &error, &client))?;
    }
    if output.is_json() {
        let mut document = key_json(&key.key);
        let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
        merge(&mut document, json!({ "aborted": ids }));
        output.json(&document)?;
    } else {
        output.remark(&format!("kv: {} aborted", units::plural(ids.len() as u64, "upload")));
    }
    Ok(ExitCode::Success)
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::Actor;

    use super::upload;

    #[test]
    fn an_id_is_taken_as_it_is_printed() {
        assert_eq!(upload(&Actor(0xc0ffee).to_string()), Ok(Actor(0xc0ffee)));
        for wrong in ["", "c0ffee", "+0c0ffee00c0ffee", "00c0ffee00c0ffee:1"] {
            assert!(upload(wrong).is_err(), "{wrong:?}");
        }
    }
}
