//! `kv conflicts ls|show|resolve`: lists keys with siblings, shows the siblings of a key, and replaces them by one value.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, Subcommand};
use kvorum_client::Client;
use kvorum_client::bucket::Reply;
use kvorum_client::pages::Pages;
use kvorum_protocol::explain::{Explanation, Sibling, explain};
use kvorum_protocol::limits::LIST_PAGE_ITEMS;
use kvorum_protocol::message::{GetDone, GetValue, ListItem, WriteMode};
use kvorum_protocol::{About, BucketName, Context, MergeRule};
use serde_json::{Value, json};

use crate::connect::request::{Access, Write, check_rule};
use crate::connect::session_file::SessionFile;
use crate::connect::{connect, explain};
use crate::keys::ls::item_json;
use crate::keys::put::Source;
use crate::keys::{get, put};
use crate::terminal::args::{ConnectionArguments, KeyArguments, WriteArguments};
use crate::terminal::encoding::{key_arguments, key_json, key_text, merge};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

const LIST_EXAMPLES: &str = "\
Examples:
  kv conflicts ls                        in every bucket that keeps siblings
  kv conflicts ls shop --prefix cart/ --json

Expired values do not count. Exit 0, also without conflicts; 12: some partitions were unreachable, and --partial was given.
";

const SHOW_EXAMPLES: &str = "\
Examples:
  kv conflicts show cart/17              side by side: dot, size, time, writer and the start of the value
  kv conflicts show cart/17 --json       with whole values, and the context to resolve exactly these

Exit 0: one version or several are shown, 1: the key has no value.
";

const RESOLVE_EXAMPLES: &str = "\
Examples:
  kv conflicts resolve cart/17 --pick 2                       keeps the second sibling in the list
  kv conflicts resolve cart/17 --pick 00c0ffee00c0ffee:3      by its dot
  kv conflicts resolve cart/17 --value milk,eggs
  merge-carts cart/17 | kv conflicts resolve cart/17 --stdin
  kv conflicts resolve cart/17 --newest                       by the writers' clocks; refused unless all write times are known

The new value replaces only the current siblings, or those of --context. A concurrent write remains as a sibling.
Exit 0: resolved, or there was nothing to resolve; 1: the key has no value, 4: no such sibling, or the newest is unknown.
";

/// The subcommands of `kv conflicts`. Reading needs the right to read the bucket, resolving the right to write it.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ConflictsVerb {
    /// List the keys that hold siblings
    #[command(alias = "list", after_help = LIST_EXAMPLES)]
    Ls(ConflictsArguments),
    /// Show the siblings of a key side by side
    #[command(after_help = SHOW_EXAMPLES)]
    Show {
        #[command(flatten)]
        key: KeyArguments,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Replace the siblings of a key by one value
    #[command(after_help = RESOLVE_EXAMPLES)]
    Resolve(ResolveArguments),
}

/// Which conflicts are listed.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConflictsArguments {
    /// The bucket [default: every bucket that keeps siblings]
    pub(crate) bucket: Option<BucketName>,
    /// Only keys that begin with this
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(crate) prefix: OsString,
    /// The maximum number of keys to list
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) limit: u32,
    /// List the reachable partitions even if others are unreachable
    #[arg(long)]
    pub(crate) partial: bool,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// What replaces the siblings.
#[derive(Debug, Clone, Args)]
#[command(group = clap::ArgGroup::new("by").required(true))]
pub(crate) struct ResolveArguments {
    #[command(flatten)]
    pub(crate) key: KeyArguments,
    /// Keep this sibling: its dot, or its number in the list
    #[arg(long, value_name = "DOT", group = "by")]
    pick: Option<String>,
    /// Write this value
    #[arg(long, value_name = "VALUE", group = "by", allow_hyphen_values = true)]
    value: Option<OsString>,
    /// Read the new value from standard input
    #[arg(long, group = "by")]
    stdin: bool,
    /// Read the new value from a file
    #[arg(long, value_name = "FILE", group = "by")]
    file: Option<PathBuf>,
    /// Keep the most recent sibling, by the clocks of the nodes that wrote them
    #[arg(long, group = "by")]
    newest: bool,
    /// Replace exactly the siblings that this context covers; kv conflicts show --json prints it
    #[arg(long, value_name = "CONTEXT")]
    pub(crate) context: Option<Context>,
    #[command(flatten)]
    pub(crate) write: WriteArguments,
}

/// The value that replaces the siblings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Resolution {
    /// The sibling with this dot or list number.
    Pick(String),
    /// The most recently written sibling.
    Newest,
    Value(Source),
}

impl ResolveArguments {
    /// What replaces the siblings. The parser accepts exactly one of these options.
    pub(crate) fn resolution(&self) -> Resolution {
        match (&self.pick, &self.value, &self.file) {
            (Some(pick), ..) => Resolution::Pick(pick.clone()),
            (None, Some(value), _) => Resolution::Value(Source::Argument(value.clone())),
            (None, None, Some(file)) => Resolution::Value(Source::of_file(file)),
            (None, None, None) if self.newest => Resolution::Newest,
            (None, None, None) => Resolution::Value(Source::Stdin),
        }
    }
}

pub(crate) async fn run(verb: ConflictsVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        ConflictsVerb::Ls(options) => list(&options, output).await,
        ConflictsVerb::Show { key, connection } => show(&key, &connection, output).await,
        ConflictsVerb::Resolve(options) => resolve(&options, output).await,
    }
}

/// The conflicts found, and whether the list is incomplete.
#[derive(Default)]
struct ConflictList {
    keys: Vec<(BucketName, ListItem)>,
    uncovered: usize,
    more: bool,
}

async fn list(options: &ConflictsArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let buckets = match &options.bucket {
        Some(bucket) => vec![bucket.clone()],
        None => keeping_siblings(&client).await?,
    };
    let mut found = ConflictList::default();
    for bucket in buckets {
        gather(&client, &bucket, options, &mut found).await?;
    }
    print(&found, output)?;
    Ok(if found.uncovered > 0 { ExitCode::SomeSilent } else { ExitCode::Success })
}

/// The buckets with the rule `siblings` that the caller may see.
async fn keeping_siblings(client: &Client) -> Outcome<Vec<BucketName>> {
    let told = client.list_buckets().await;
    let told = told.map_err(|error| explain::read("list buckets", &error, &client.topology()))?;
    let keeps = told.answer.buckets.into_iter();
    let keeps = keeps.filter(|bucket| bucket.settings.rule == MergeRule::Siblings);
    Ok(keeps.map(|bucket| bucket.name).collect())
}

async fn gather(
    client: &Client,
    name: &BucketName,
    options: &ConflictsArguments,
    found: &mut ConflictList,
) -> Outcome<()> {
    let bucket = client.bucket_named(name.clone());
    let prefix: Bytes = options.prefix.clone().into_vec().into();
    let failed =
        |error| explain::read(&format!("list conflicts of {name}"), &error, &client.topology());
    let mut pages = Pages::new();
    while pages.has_more() {
        let left = (options.limit as usize).saturating_sub(found.keys.len());
        if left == 0 {
            found.more = true;
            break;
        }
        let limit = left.min(LIST_PAGE_ITEMS) as u32;
        let fetch = |after| bucket.conflicts(prefix.clone(), after, limit, options.partial);
        let Some(page) = pages.next(fetch).await.map_err(failed)? else { break };
        found.uncovered = found.uncovered.max(page.uncovered.len());
        found.keys.extend(page.answer.items.into_iter().map(|item| (name.clone(), item)));
    }
    Ok(())
}

fn print(found: &ConflictList, output: Output) -> Outcome<()> {
    if output.is_json() {
        let keys: Vec<Value> = found.keys.iter().map(conflict_json).collect();
        return output.json(&json!({
            "conflicts": keys,
            "more": found.more,
            "uncovered_partitions": found.uncovered,
        }));
    }
    let style = output.style();
    let mut table = Table::new(&[
        ("bucket", Align::Left),
        ("key", Align::Left),
        ("siblings", Align::Right),
        ("bytes", Align::Right),
    ]);
    for (bucket, item) in &found.keys {
        table.row(vec![
            bucket.to_string(),
            style.name(&key_text(&item.key)),
            item.siblings.to_string(),
            units::count(item.value_bytes),
        ]);
    }
    match found.keys.is_empty() {
        true => output.remark("kv: no key holds siblings"),
        false => output.table(&table)?,
    }
    if found.uncovered > 0 {
        let partitions = units::plural(found.uncovered as u64, "partition");
        output.remark(&format!("kv: {partitions} could not be reached: conflicts may be missing"));
    }
    if found.more {
        output.remark("kv: there may be more: raise --limit");
    }
    Ok(())
}

fn conflict_json((bucket, item): &(BucketName, ListItem)) -> Value {
    let mut document = item_json(item);
    merge(&mut document, json!({ "bucket": bucket.to_string() }));
    document
}

/// A key's siblings and their history.
struct Shown {
    pub(super) read: Reply<GetDone>,
    /// `None` if the request for the history failed.
    explanation: Option<Explanation>,
}

impl Shown {
    /// The history of one sibling.
    pub(super) fn of(&self, value: &GetValue) -> Option<&Sibling> {
        let siblings = &self.explanation.as_ref()?.siblings.0;
        siblings.iter().find(|sibling| sibling.version.dot == value.dot)
    }
}

/// Reads the key, and asks for the history of its siblings.
async fn look(client: &Client, key: &KeyArguments, access: Access) -> Outcome<Shown> {
    check_rule(client, &key.bucket, access, |rule| !rule.is_mergeable()).await?;
    let bucket = client.bucket_named(key.bucket.clone());
    let name = key_text(&key.key);
    let read = bucket.get(key.key.to_bytes()).any_size().send().await;
    let read =
        read.map_err(|error| explain::read(&format!("read {name}"), &error, &client.topology()))?;
    if read.values.is_empty() && !read.complete {
        return Err(super::get::not_found(&name, false));
    }
    if read.values.is_empty() {
        return Err(Failure::new(ExitCode::NotFound, format!("{name} has no value")));
    }
    // Ignore a failure: the siblings can be shown without their history.
    let why = bucket.why(key.key.to_bytes()).await;
    Ok(Shown { read, explanation: why.ok().map(|why| explain(&why.answer)) })
}

pub(super) async fn show(
    key: &KeyArguments,
    connection: &ConnectionArguments,
    output: Output,
) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let shown = look(&client, key, Access::Read).await?;
    if output.is_json() {
        let siblings: Vec<Value> =
            shown.read.values.iter().map(|value| sibling_json(&client, &shown, value)).collect();
        let mut document = key_json(&key.key);
        let more = json!({
            "bucket": key.bucket.to_string(),
            "siblings": siblings,
            "context": shown.read.context.as_ref().map(ToString::to_string),
        });
        merge(&mut document, more);
        output.json(&document)?;
        return Ok(ExitCode::Success);
    }
    let style = output.style();
    let mut table = Table::new(&[
        ("#", Align::Right),
        ("dot", Align::Left),
        ("bytes", Align::Right),
        ("written", Align::Left),
        ("by", Align::Left),
        ("replacing", Align::Left),
        ("value", Align::Left),
    ]);
    for (number, value) in shown.read.values.iter().enumerate() {
        let (written, by, mode) = wrote(&client, shown.of(value));
        table.row(vec![
            (number + 1).to_string(),
            style.dim(&value.dot.to_string()),
            units::count(value.size()),
            written,
            by,
            mode,
            get::preview(value),
        ]);
    }
    output.table(&table)?;
    if shown.read.values.len() > 1 {
        let name = key_arguments(&key.key, &key.bucket);
        output.remark(&format!("kv: kv conflicts resolve {name} --pick 1 keeps one of them"));
    }
    Ok(ExitCode::Success)
}

/// A sibling's write time, writer and write mode.
fn wrote(client: &Client, sibling: Option<&Sibling>) -> (String, String, String) {
    let unknown = || "unknown".to_owned();
    let written = sibling.and_then(|sibling| sibling.written_at_ms);
    let by = sibling.and_then(|sibling| sibling.writer);
    let mode = sibling.and_then(|sibling| sibling.mode);
    (
        written.map_or_else(unknown, units::time_of_day),
        by.map_or_else(unknown, |node| client.topology().name_of(node)),
        mode.map_or("unknown", mode_text).to_owned(),
    )
}

fn mode_text(mode: WriteMode) -> &'static str {
    match mode {
        WriteMode::Latest => "the latest",
        WriteMode::Beside => "nothing",
        WriteMode::Context => "what was read",
        WriteMode::Other(_) => "unknown",
    }
}

fn sibling_json(client: &Client, shown: &Shown, value: &GetValue) -> Value {
    let sibling = shown.of(value);
    let mut document = get::value_json(value);
    let known = json!({
        "operation": sibling.map(|sibling| sibling.version.operation.to_string()),
        "written_at_ms": sibling.and_then(|sibling| sibling.written_at_ms),
        "writer": sibling
            .and_then(|sibling| sibling.writer)
            .map(|node| client.topology().name_of(node)),
    });
    merge(&mut document, known);
    document
}

async fn resolve(options: &ResolveArguments, output: Output) -> Outcome<ExitCode> {
    let resolution = options.resolution();
    let given = match &resolution {
        Resolution::Value(source) => Some((source.open()?, source.bytes())),
        Resolution::Pick(_) | Resolution::Newest => None,
    };
    let mut session = SessionFile::open(&options.write.session)?;
    let client = connect(&options.write.connection, output).await?;
    let shown = look(&client, &options.key, Access::Write).await?;
    let name = key_text(&options.key.key);
    if let ([_], None) = (&shown.read.values[..], &options.context) {
        if output.is_json() {
            let mut document = key_json(&options.key.key);
            merge(&mut document, json!({ "resolved": false, "siblings": 1 }));
            output.json(&document)?;
        } else {
            output.remark(&format!("kv: {name} holds one version: there is nothing to resolve"));
        }
        return Ok(ExitCode::Success);
    }
    let chosen = match &resolution {
        Resolution::Pick(pick) => Some(picked(&shown.read.values, pick)?),
        Resolution::Newest => Some(newest(&shown)?),
        Resolution::Value(_) => None,
    };
    let bucket = client.bucket_named(options.key.bucket.clone());
    let (content, bytes) = match (given, chosen) {
        (Some(given), _) => given,
        (None, Some(chosen)) => {
            let opened = bucket.open(options.key.key.to_bytes(), chosen).send().await;
            let opened = opened.map_err(|error| explain::large_read(&error, &client.topology()))?;
            (kvorum_client::Source::stream(opened), Some(chosen.size()))
        }
        (None, None) => unreachable!("the parser wants one of them"),
    };
    let context = options.context.clone().or_else(|| shown.read.context.clone());
    let context = context.unwrap_or(Context::EMPTY);
    let key = &options.key.key;
    let description = chosen.and_then(|chosen| chosen.about.description.clone());
    let request = put::store(&bucket, key, content, bytes, output).context(context);
    let request = request.about(About { description, ..About::default() });
    let request = match chosen.map(|chosen| chosen.expires_at_ms) {
        Some(Some(at_ms)) => request.expires_at_ms(at_ms),
        // A value that never expires must not get the bucket's time to live.
        Some(None) => request.ttl(Duration::ZERO),
        None => request,
    };
    let reply = session.send(request.with(&options.write)).await;
    let source = match &resolution {
        Resolution::Value(source) => Some(source),
        Resolution::Pick(_) | Resolution::Newest => None,
    };
    let reply =
        reply.map_err(|error| put::failed(&format!("resolve {name}"), &error, source, &client))?;
    session.save()?;
    output.detail(|| {
        format!("{} replaced by one", units::plural(reply.replaced.len() as u64, "sibling"))
    });
    put::report(&client, &options.key.bucket, &reply, "resolution", output)
}

/// Finds a sibling by its dot, or by its 1-based number in the list.
fn picked<'a>(values: &'a [GetValue], pick: &str) -> Outcome<&'a GetValue> {
    let by_dot = values.iter().find(|value| value.dot.to_string() == pick);
    let number = pick.parse::<usize>().ok().and_then(|number| number.checked_sub(1));
    let found = by_dot.or_else(|| values.get(number?));
    found.ok_or_else(|| {
        let there = units::plural(values.len() as u64, "sibling");
        Failure::new(ExitCode::Conflict, format!("no sibling {pick} among {there}"))
            .advise("kv conflicts show lists them: by number and by dot.")
    })
}

/// The most recent sibling. Fails unless all write times are known.
fn newest(shown: &Shown) -> Outcome<&GetValue> {
    let written = |value: &GetValue| shown.of(value).and_then(|sibling| sibling.written_at_ms);
    if let Some(unknown) = shown.read.values.iter().find(|value| written(value).is_none()) {
        let what = format!("the write time of sibling {} is unknown", unknown.dot);
        return Err(Failure::new(ExitCode::Conflict, what).advise(
            "Pick one: kv conflicts resolve KEY --pick DOT. Nodes remember only recent writes.",
        ));
    }
    let newest = shown.read.values.iter().max_by_key(|value| written(value));
    newest.ok_or_else(|| Failure::new(ExitCode::NotFound, "the key has no value".to_owned()))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use clap::Parser;
    use kvorum_protocol::message::GetValue;
    use kvorum_protocol::{Actor, Dot};

    use super::{ConflictsVerb, Resolution, picked};
    use crate::command::{Arguments, Verb};
    use crate::keys::put::Source;
    use crate::terminal::exit_code::ExitCode;

    fn resolution(words: &[&str]) -> Option<Resolution> {
        let line = ["kv", "conflicts", "resolve", "k"].into_iter().chain(words.iter().copied());
        match Arguments::try_parse_from(line).ok()?.verb {
            Verb::Conflicts(ConflictsVerb::Resolve(options)) => Some(options.resolution()),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn resolve_needs_exactly_one_choice_of_value() {
        assert_eq!(resolution(&["--pick", "2"]), Some(Resolution::Pick("2".to_owned())));
        assert_eq!(resolution(&["--newest"]), Some(Resolution::Newest));
        assert_eq!(resolution(&["--stdin"]), Some(Resolution::Value(Source::Stdin)));
        let value = Some(Resolution::Value(Source::Argument("-5".into())));
        assert_eq!(resolution(&["--value", "-5"]), value);
        assert_eq!(resolution(&[]), None, "nothing is picked for anybody");
        assert_eq!(resolution(&["--newest", "--pick", "1"]), None);
    }

    #[test]
    fn a_sibling_is_picked_by_its_dot_or_its_number_from_one() {
        let value = |counter| GetValue::new(Dot::new(Actor(7), counter), Bytes::new());
        let values = [value(1), value(2)];
        assert_eq!(picked(&values, "2"), Ok(&values[1]));
        assert_eq!(picked(&values, &values[0].dot.to_string()), Ok(&values[0]));
        for wrong in ["0", "3", "x", "0000000000000007:9"] {
            assert_eq!(picked(&values, wrong).unwrap_err().code(), ExitCode::Conflict, "{wrong}");
        }
    }
}
