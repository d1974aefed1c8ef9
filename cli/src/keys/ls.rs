//! `kv ls`: lists keys in order, page by page.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use clap::Args;
use kvorum_client::pages::Pages;
use kvorum_client::{Bucket, Client, OperationError};
use kvorum_protocol::limits::{INLINE_VALUE_BYTES, LIST_PAGE_ITEMS};
use kvorum_protocol::message::{GetOutcome, ListDone, ListItem};
use kvorum_protocol::{BucketName, Key};
use serde_json::{Value, json};

use crate::connect::{connect, explain};
use crate::keys::in_flight::InFlight;
use crate::keys::stat::MetadataTable;
use crate::keys::transfer::deadline;
use crate::terminal::args::{ConnectionArguments, DEFAULT_BUCKET, key};
use crate::terminal::encoding::{base64, key_argument, key_json, key_text, merge};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;
use crate::terminal::output::{Output, units};

pub(crate) const LIST_EXAMPLES: &str = "\
Examples:
  kv ls                                every key of the bucket, in order
  kv ls cart/ --bucket shop            the keys that begin with cart/
  kv ls --limit 100 --after cart/17    the next hundred
  kv ls photos/ --delimiter / --long   like a folder: with sizes, times and types, and deeper keys grouped by prefix
  kv ls --quorum                       includes the most recent writes
";

/// Arguments of `kv ls`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListArguments {
    /// Only keys that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// The bucket
    #[arg(long, short, default_value = DEFAULT_BUCKET, value_name = "BUCKET")]
    pub(crate) bucket: BucketName,
    /// The maximum number of keys to list
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) limit: u32,
    /// Start after this key, usually the last one of the previous page
    #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
    after: Option<OsString>,
    /// The key of --after is given in base64, as --json prints it
    #[arg(long, hide_short_help = true, requires = "after")]
    base64_key: bool,
    /// List the reachable partitions even if others are unreachable
    #[arg(long)]
    pub(crate) partial: bool,
    /// Group keys like folders: list each common prefix up to this delimiter once
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    delimiter: Option<OsString>,
    /// Read from a quorum of replicas, so that the list reflects recent writes and deletes
    #[arg(long)]
    quorum: bool,
    /// Also show each value's size, write time, content type and tags, and its revision in a consensus bucket
    #[arg(long, short)]
    long: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

impl ListArguments {
    pub(crate) fn prefix(&self) -> Bytes {
        self.prefix.clone().into_vec().into()
    }

    /// The key after which the list begins.
    ///
    /// # Errors
    /// It is not a valid key.
    pub(crate) fn after(&self) -> Outcome<Option<Key>> {
        self.after.clone().map(|typed| key(typed, self.base64_key)).transpose()
    }
}

pub(crate) async fn run(options: &ListArguments, output: Output) -> Outcome<ExitCode> {
    let after = options.after()?;
    let client = connect(&options.connection, output).await?;
    let known = MetadataTable::new(client.topology().is_consensus(&options.bucket));
    let mut listed = Listed { after, known, ..Listed::default() };
    let gone_wrong = list(&client, options, &mut listed, output).await.err();
    // Even after a failure, finish the output of the keys listed so far, with the cursor at which to resume.
    if gone_wrong.is_none() || listed.keys > 0 {
        end(options, listed, output)?;
    }
    gone_wrong.map_or(Ok(ExitCode::Success), Err)
}

/// The progress of a listing.
#[derive(Default)]
struct Listed {
    /// The number of keys and prefixes listed so far.
    keys: usize,
    /// The keys for `--json`, printed at the end.
    documents: Vec<Value>,
    prefixes: Vec<Value>,
    /// The table of `--long`, printed at the end.
    known: MetadataTable,
    /// The cursor for the next page; `None` after the last key.
    after: Option<Key>,
    uncovered: usize,
}

impl Listed {
    /// Adds a page with the metadata of its keys. Keys that were deleted meanwhile are skipped.
    ///
    /// # Errors
    /// A key could not be read and `partial` is not set. Nothing was added.
    fn add_long(
        &mut self,
        page: &ListDone,
        outcomes: Vec<GetOutcome>,
        partial: bool,
        output: Output,
    ) -> Outcome<()> {
        let (mut known, mut documents) = (MetadataTable::new(self.known.has_revisions), Vec::new());
        let mut outcomes = outcomes.into_iter();
        for (name, item) in in_order(page) {
            let Some((item, outcome)) = item.and_then(|item| Some((item, outcomes.next()?))) else {
                known.add_name(name);
                continue;
            };
            let mut document = item_json(item);
            match known.add_values(name, &outcome) {
                Ok((values, _)) if values.is_empty() => continue,
                Ok((values, _)) => document["values"] = values.into(),
                Err(_) if partial => known.add_name(name),
                Err(failure) => return Err(failure),
            }
            documents.push(document);
        }
        match output.is_json() {
            true => self.documents.extend(documents),
            false => self.known.rows.extend(known.rows),
        }
        Ok(())
    }
}

/// Reads the metadata of the listed keys.
async fn stat(
    bucket: &Bucket,
    items: &[ListItem],
    options: &ListArguments,
) -> Result<Vec<GetOutcome>, OperationError> {
    let (mut reads, mut replies) = (InFlight::new(), Vec::new());
    for item in items {
        // A batch request works with any merge rule. Each key gets its own, because CRDT values are returned in full.
        let read =
            bucket.stat_batch(vec![item.key.clone()]).deadline(deadline(&options.connection));
        let read = if options.quorum { read.strict_majority() } else { read };
        replies.extend(
            reads.begin(item.value_bytes.min(INLINE_VALUE_BYTES as u64), read.send()).await,
        );
    }
    while let Some(reply) = reads.next().await {
        replies.push(reply);
    }
    let replies = replies.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(replies.into_iter().flat_map(|reply| reply.answer.outcomes).collect())
}

/// Merges a page's keys and common prefixes in sorted order. Prefixes map to `None`.
fn in_order(page: &ListDone) -> BTreeMap<&Key, Option<&ListItem>> {
    let keys = page.items.iter().map(|item| (&item.key, Some(item)));
    keys.chain(page.prefixes.iter().map(|prefix| (prefix, None))).collect()
}

async fn list(
    client: &Client,
    options: &ListArguments,
    listed: &mut Listed,
    output: Output,
) -> Outcome<()> {
    let bucket = client.bucket_named(options.bucket.clone());
    let limit = options.limit as usize;
    let mut pages = Pages::resume(listed.after.clone());
    while listed.keys < limit {
        let mut request = bucket
            .list(options.prefix())
            .delimiter(options.delimiter.clone().unwrap_or_default().into_vec())
            .limit((limit - listed.keys).min(LIST_PAGE_ITEMS) as u32)
            .deadline(options.connection.timeout);
        if options.partial {
            request = request.partial();
        }
        if options.quorum {
            request = request.quorum();
        }
        let failed = |error| explain::listing(&error, &client.topology());
        let fetch = |after| request.resume(after).send();
        let Some(page) = pages.next(fetch).await.map_err(failed)? else { break };
        if options.long {
            let outcomes = stat(&bucket, &page.items, options).await.map_err(failed)?;
            listed.add_long(&page, outcomes, options.partial, output)?;
        } else if output.is_json() {
            listed.documents.extend(page.items.iter().map(item_json));
        } else {
            print(&page, output)?;
        }
        if output.is_json() {
            listed.prefixes.extend(page.prefixes.iter().map(key_json));
        }
        listed.keys += page.items.len() + page.prefixes.len();
        listed.uncovered = listed.uncovered.max(page.uncovered.len());
        listed.after = page.answer.next;
    }
    Ok(())
}

/// Prints the buffered output, and warns if the list is incomplete.
fn end(options: &ListArguments, listed: Listed, output: Output) -> Outcome<()> {
    let Listed { documents, prefixes, known, after, uncovered, .. } = listed;
    if output.is_json() {
        // A cursor that is not UTF-8 is quoted for a shell. Null would mean the end of the list.
        let next = after.as_ref().map(|key| match std::str::from_utf8(key.as_bytes()) {
            Ok(text) => text.to_owned(),
            Err(_) => key_text(key),
        });
        let mut document = json!({
            "bucket": options.bucket.to_string(),
            "keys": documents,
            "uncovered_partitions": uncovered,
            "next": next,
            "next_base64": after.as_ref().map(|key| base64(key.as_bytes())),
        });
        if options.delimiter.is_some() {
            document["prefixes"] = prefixes.into();
        }
        return output.json(&document);
    }
    known.print(output)?;
    if uncovered > 0 {
        let partitions = units::plural(uncovered as u64, "partition");
        output.remark(&format!("kv: {partitions} could not be reached: keys may be missing"));
    }
    if let Some(next) = &after {
        output.remark(&format!("kv: there may be more: --after {}", key_argument(next)));
    }
    Ok(())
}

fn print(page: &ListDone, output: Output) -> Outcome<()> {
    let names = in_order(page);
    if names.is_empty() {
        return Ok(());
    }
    let style = output.style();
    let lines = names.into_iter().map(|(name, item)| {
        let mut line = key_text(name);
        // Without -v each line is just a key, for other programs.
        if let Some(item) = item.filter(|_| output.is_verbose()) {
            line.push_str(&style.dim(&format!("  {}", units::bytes(item.value_bytes))));
            if item.siblings > 1 {
                line.push_str(&style.warn(&format!("  {} siblings", item.siblings)));
            }
        }
        line
    });
    output.line(&lines.collect::<Vec<String>>().join("\n"))
}

/// A listed key as JSON.
pub(super) fn item_json(item: &ListItem) -> Value {
    let mut document = key_json(&item.key);
    merge(&mut document, json!({ "siblings": item.siblings, "bytes": item.value_bytes }));
    document
}
