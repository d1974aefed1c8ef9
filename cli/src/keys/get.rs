//! `kv get`: writes a value of any size byte for byte, or one line per key for several keys.
//!
//! `kv` never chooses among siblings: it leaves standard output empty, lists them on standard error and exits with 4. With `--json`,
//! standard output has the whole result whatever the exit code, because a later write needs the context.

use std::io;
use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_client::bucket::Reply;
use kvorum_client::{Bucket, Client, Config, OperationError, Reader};
use kvorum_protocol::message::{GetDone, GetValue};
use kvorum_protocol::{BucketName, Key};
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use crate::connect::request::{Access, Read, Request, check_rule};
use crate::connect::session_file::SessionFile;
use crate::connect::{connect_with, explain};
use crate::keys::lost::KeyValues;
use crate::keys::partial::Partial;
use crate::keys::stat::about_json;
use crate::terminal::args::{KeysArguments, ReadArguments, RouteArguments};
use crate::terminal::encoding::{base64, key_arguments, key_json, key_text, merge};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::is_standard;
use crate::terminal::output::{Align, Output, Style, Table, units};
use crate::terminal::progress::ByteProgress;

pub(crate) const GET_EXAMPLES: &str = "\
Examples:
  kv get greeting                 the value and nothing else; exit 1: not found, 4: siblings
  kv get photo > cat.jpg
  kv get film --file film.mkv     replaces the file when complete; repeat the command to resume
  kv get film --range 0-999       the first thousand bytes; 1000- is the rest, -100 the last hundred
  kv get host port                one line per key; a missing key gives an empty line and exit 1
  kv get host port --json         an array with one document per key
  kv get cart --sibling 2         one of several siblings
  kv get cart --all --json        every sibling, and the context that covers them
";

/// Arguments of `kv get`.
#[derive(Debug, Clone, Args)]
pub(crate) struct GetArguments {
    #[command(flatten)]
    pub(crate) keys: KeysArguments,
    /// The sibling to print, numbered from 1 as in the list on standard error
    #[arg(long, value_name = "I", conflicts_with = "all", value_parser = clap::value_parser!(u32).range(1..))]
    sibling: Option<u32>,
    /// Every sibling; needs --json
    #[arg(long)]
    all: bool,
    /// Read this version, in a bucket with versioning
    #[arg(long, value_name = "NUMBER", conflicts_with_all = ["sibling", "all"], value_parser = clap::value_parser!(u64).range(1..))]
    revision: Option<u64>,
    /// Write the value to a file; - is standard output
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// A byte range, as in HTTP: 0-999 (inclusive), 1000- (to the end) or -100 (the last 100)
    #[arg(long, value_name = "FROM-TO", value_parser = range, allow_hyphen_values = true, conflicts_with = "file")]
    range: Option<ByteRange>,
    #[command(flatten)]
    route: RouteArguments,
    #[command(flatten)]
    pub(crate) read: ReadArguments,
}

/// A part of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ByteRange {
    /// An inclusive range. Without `last`, it extends to the end of the value.
    Span { first: u64, last: Option<u64> },
    /// This many bytes at the end.
    Suffix(u64),
}

impl ByteRange {
    const ALL: ByteRange = ByteRange::Span { first: 0, last: None };
}

/// Parses a range as `curl --range` does.
fn range(text: &str) -> Result<ByteRange, &'static str> {
    const FORM: &str = "write FROM-TO, FROM- or -COUNT: 0-999, 1000-, -100";
    let number = |text: &str| text.parse::<u64>().map_err(|_| FORM);
    match text.split_once('-').ok_or(FORM)? {
        ("", count) => match number(count)? {
            0 => Err("the range is empty: COUNT must be at least 1"),
            count => Ok(ByteRange::Suffix(count)),
        },
        (first, "") => Ok(ByteRange::Span { first: number(first)?, last: None }),
        (first, last) => match (number(first)?, number(last)?) {
            (first, last) if last < first => Err("the last byte comes before the first"),
            (first, last) => Ok(ByteRange::Span { first, last: Some(last) }),
        },
    }
}

/// The siblings to print.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Selection {
    /// The key's only value. Siblings are reported as a conflict.
    Only,
    /// The sibling with this 0-based index.
    Sibling(usize),
    /// All siblings.
    All,
}

impl GetArguments {
    /// Which siblings are wanted.
    ///
    /// # Errors
    /// `--all` without `--json`, because concatenated raw values cannot be told apart; `--sibling`, `--file` or `--range` with several
    /// keys.
    pub(crate) fn selection(&self, is_json: bool) -> Outcome<Selection> {
        let is_one = self.file.is_some() || self.range.is_some();
        match (self.sibling, self.all) {
            _ if self.revision.is_some() && self.keys.keys.len() > 1 => {
                Err(Failure::usage("--revision works with only one key"))
            }
            _ if is_one && (self.keys.keys.len() > 1 || self.all) => {
                Err(Failure::usage("--file and --range work with only one value"))
            }
            _ if self.range.is_some() && is_json => {
                Err(Failure::usage("--range writes bytes: leave out --json"))
            }
            _ if self.file.as_deref().is_some_and(is_standard) && is_json => {
                Err(Failure::usage("--file - writes bytes to standard output: leave out --json"))
            }
            (Some(_), _) if self.keys.keys.len() > 1 => {
                Err(Failure::usage("--sibling works with only one key"))
            }
            (Some(number), _) => Ok(Selection::Sibling(number as usize - 1)),
            (None, true) if !is_json => {
                Err(Failure::usage("--all needs --json: raw values could not be told apart"))
            }
            (None, true) => Ok(Selection::All),
            (None, false) => Ok(Selection::Only),
        }
    }
}

/// The width of a value in the list of siblings.
const PREVIEW_CHARACTERS: usize = 48;

/// Reads the keys and writes their values.
pub(crate) async fn run(options: &GetArguments, output: Output) -> Outcome<ExitCode> {
    let selection = options.selection(output.is_json())?;
    let mut session = SessionFile::open(&options.read.session)?;
    let route = |config: Config| config.direct(!options.route.through_node);
    let client = connect_with(&options.read.connection, output, route).await?;
    let KeysArguments { keys, bucket: name } = &options.keys;
    check_rule(&client, name, Access::Read, |rule| !rule.is_mergeable()).await?;
    let bucket = client.bucket_named(name.clone());
    let request = |key: &Key| bucket.get(key.to_bytes()).any_size().with(&options.read);
    let found = |key, read: Result<Reply<GetDone>, OperationError>| {
        let read = read.map_err(|error| {
            explain::read(&format!("get {}", key_text(key)), &error, &client.topology())
        })?;
        remark(&client, &read, output);
        let revision = client.topology().is_consensus(name).then(|| read.revision());
        revision.inspect(|revision| output.detail(|| format!("revision {revision}")));
        Ok(KeyReply { key, bucket: name, read, revision })
    };
    if let [key] = &keys[..] {
        let read = match options.revision {
            Some(revision) => get_version(&bucket, key, revision).await,
            None => session.send(request(key)).await,
        };
        let found = found(key, read)?;
        session.save()?;
        if let Chosen::One(value) = choose(&found.read.values, selection) {
            let delivery = Delivery {
                client: &client,
                bucket: &bucket,
                key,
                is_exact: options.revision.is_some(),
                output,
            };
            let delivered = match options.file.as_deref().filter(|path| !is_standard(path)) {
                Some(path) => delivery.to_file(value, path).await,
                None if output.is_json() => Ok(()),
                None => delivery.to_stdout(value, options.range).await,
            };
            if let Err(failure) = delivered {
                return Err(delivery.advise(failure, value).await);
            }
        }
        if output.is_json() {
            output.json(&found.document(selection))?;
        }
        return found.complaint(selection, output).map_or(Ok(ExitCode::Success), Err);
    }
    each_key(keys, session, output, request, |key, read| {
        let found = found(key, read);
        if !output.is_json() {
            let values = found.as_ref().map_or(&[][..], |found| &found.read.values);
            output.raw(&line(choose(values, selection)))?;
        }
        Ok(match found {
            Ok(found) => {
                let large = if output.is_json() { None } else { found.too_large(selection) };
                let complaint = found.complaint(selection, output).or(large);
                (found.document(selection), complaint)
            }
            Err(failure) => (failed(key, &failure), Some(failure)),
        })
    })
    .await
}

/// One version, in the form of a get's reply. A delete marker is "not found".
async fn get_version(
    bucket: &Bucket,
    key: &Key,
    revision: u64,
) -> Result<Reply<GetDone>, OperationError> {
    let versions =
        bucket.versions(key.to_bytes(), Some(revision)).await?.answer.versions.into_iter();
    // The stat supplies the counts of owners that `--verbose` and `--json` report.
    let mut read = bucket.stat(key.to_bytes()).send().await?;
    read.answer.values = versions
        .filter(|it| it.revision() == revision && !it.is_marker)
        .map(|it| it.value)
        .collect();
    read.answer.context = None;
    Ok(read)
}

/// The maximum number of concurrent requests. It is low because each reply may contain several megabytes of siblings.
const AT_ONCE: usize = 16;

/// Sends one request per key. `report` is called in key order, and returns the key's JSON document and its failure, if any. The exit code
/// is the worst among the keys.
pub(super) async fn each_key<'a, R: Request<Error = OperationError>>(
    keys: &'a [Key],
    mut session: SessionFile,
    output: Output,
    request: impl Fn(&Key) -> R,
    report: impl Fn(
        &'a Key,
        Result<Reply<R::Done>, OperationError>,
    ) -> Outcome<(Value, Option<Failure>)>,
) -> Outcome<ExitCode> {
    let (mut documents, mut code) = (Vec::new(), ExitCode::Success);
    for keys in keys.chunks(AT_ONCE) {
        let replies = session.send_all(keys.iter().map(&request)).await;
        for (key, reply) in keys.iter().zip(replies) {
            let (document, failure) = report(key, reply)?;
            documents.push(document);
            if let Some(failure) = failure {
                output.failure(&failure);
                code = worse(code, failure.code());
            }
        }
    }
    session.save()?;
    if output.is_json() {
        output.json(&documents)?;
    }
    Ok(code)
}

/// The worse of two exit codes: an unknown outcome, then other failures, then a missing key.
pub(crate) fn worse(one: ExitCode, other: ExitCode) -> ExitCode {
    let order = [ExitCode::Success, ExitCode::NotFound, ExitCode::Conflict, ExitCode::Unavailable];
    let rank = |code: ExitCode| match code {
        ExitCode::Unknown => usize::MAX,
        code => order.iter().position(|known| *known == code).unwrap_or(order.len()),
    };
    if rank(other) > rank(one) { other } else { one }
}

/// Writes a value to standard output or to a file.
struct Delivery<'a> {
    client: &'a Client,
    bucket: &'a Bucket,
    key: &'a Key,
    /// Fail if the version is removed, instead of reading the current value.
    is_exact: bool,
    output: Output,
}

impl Delivery<'_> {
    fn failed(&self, error: &OperationError) -> Failure {
        explain::large_read(error, &self.client.topology())
    }

    /// If the value is lost, replaces the general advice with that for this sibling or version.
    async fn advise(&self, failure: Failure, value: &GetValue) -> Failure {
        if failure.code() != ExitCode::Damaged {
            return failure;
        }
        let values = KeyValues::read(self.client, self.bucket.name(), self.key).await;
        failure
            .advise_only(KeyValues::BEFORE_REMOVAL)
            .advise(values.advice(value.dot.actor, &[value.dot.actor]))
    }

    async fn open(&self, value: &GetValue, range: ByteRange) -> Outcome<Reader> {
        let mut value = value.clone();
        loop {
            let open = self.bucket.open(self.key.to_bytes(), &value);
            let open = if self.is_exact { open.exact() } else { open };
            let open = match range {
                ByteRange::Span { first, last: Some(last) } => open.range(first..=last),
                ByteRange::Span { first, last: None } => open.range(first..),
                ByteRange::Suffix(count) => open.range(value.size().saturating_sub(count)..),
            };
            let reader = open.send().await.map_err(|error| self.failed(&error))?;
            // If the value was replaced meanwhile, its size and thus the start of the suffix may have changed.
            if matches!(range, ByteRange::Span { .. }) || reader.value().size() == value.size() {
                return Ok(reader);
            }
            value = reader.value().clone();
        }
    }

    async fn to_stdout(&self, value: &GetValue, range: Option<ByteRange>) -> Outcome<()> {
        let mut reader = self.open(value, range.unwrap_or(ByteRange::ALL)).await?;
        let total = range.is_none().then(|| reader.value().size());
        let mut flow = ByteProgress::new(self.output.beside_bytes(), "Reading", total);
        let (mut written, is_large) = (0, reader.value().large.is_some());
        while let Some(bytes) = reader.next().await.map_err(|error| self.failed(&error))? {
            written += bytes.len() as u64;
            let output = self.output;
            // Write on another thread, so that a slow consumer does not block the runtime that serves the connections.
            let writing = spawn_blocking(move || output.raw(&bytes));
            writing.await.expect("writing does not panic")?;
            if is_large {
                flow.reach(written);
            }
        }
        Ok(())
    }

    /// Writes the value to a file, resuming an interrupted download.
    async fn to_file(&self, value: &GetValue, path: &Path) -> Outcome<()> {
        let unwritable = |error: io::Error| Failure::file("write", path, &error);
        let mut partial = Partial::open(path).map_err(unwritable)?;
        let mut value = value.clone();
        let mut reader = loop {
            let first = partial.keep(&value).map_err(unwritable)?;
            let reader = self.open(&value, ByteRange::Span { first, last: None }).await?;
            if reader.value().dot == value.dot {
                break reader;
            }
            // The value was replaced meanwhile.
            value = reader.value().clone();
        };
        let mut flow = ByteProgress::new(self.output, "Reading", Some(value.size()));
        flow.reach(partial.written());
        let broken_off = |error: OperationError| {
            let failure = self.failed(&error);
            match failure.code() {
                ExitCode::Unavailable => {
                    failure.advise("Repeat the command to resume the download.")
                }
                _ => failure,
            }
        };
        while let Some(bytes) = reader.next().await.map_err(broken_off)? {
            partial.write(&bytes).map_err(unwritable)?;
            flow.reach(partial.written());
        }
        partial.end().map_err(unwritable)
    }
}

/// A key and the reply to its read.
struct KeyReply<'a> {
    key: &'a Key,
    bucket: &'a BucketName,
    read: Reply<GetDone>,
    /// Set in a `consensus` bucket.
    revision: Option<u64>,
}

/// The JSON document of a key that could not be read or written.
pub(crate) fn failed(key: &Key, failure: &Failure) -> Value {
    let mut document = key_json(key);
    merge(&mut document, failure.to_json());
    document
}

/// One key's output line in a get of several keys. The line is blank unless a single inline value was selected.
fn line(chosen: Chosen<'_>) -> Vec<u8> {
    let mut line = match chosen {
        Chosen::One(value) => value.value.to_vec(),
        _ => Vec::new(),
    };
    if !line.ends_with(b"\n") {
        line.push(b'\n');
    }
    line
}

#[derive(Debug, PartialEq)]
enum Chosen<'a> {
    Nothing,
    OutOfRange,
    One(&'a GetValue),
    All,
    Conflict,
}

fn choose(values: &[GetValue], selection: Selection) -> Chosen<'_> {
    match (values, selection) {
        ([], _) => Chosen::Nothing,
        (_, Selection::All) => Chosen::All,
        (values, Selection::Sibling(number)) => {
            values.get(number).map_or(Chosen::OutOfRange, Chosen::One)
        }
        ([value], Selection::Only) => Chosen::One(value),
        (_, Selection::Only) => Chosen::Conflict,
    }
}

impl KeyReply<'_> {
    /// The reply as JSON: the selected value, or all siblings if no single one is selected.
    fn document(&self, selection: Selection) -> Value {
        let KeyReply { key, read, .. } = self;
        let mut document = key_json(key);
        let context = read.context.as_ref().map(ToString::to_string);
        let answered =
            json!({ "owners": read.owners, "fallbacks": read.fallbacks, "needed": read.needed });
        let about = json!({ "context": context, "complete": read.complete, "answered": answered });
        merge(&mut document, about);
        merge(&mut document, json!({ "revision": self.revision }));
        let values = match choose(&read.values, selection) {
            Chosen::One(value) => value_json(value),
            _ => {
                let siblings: Vec<Value> = read.values.iter().map(value_json).collect();
                json!({ "siblings": siblings })
            }
        };
        merge(&mut document, values);
        document
    }

    /// Why the selected value cannot be printed, if it cannot.
    fn complaint(&self, selection: Selection, output: Output) -> Option<Failure> {
        let key = key_text(self.key);
        match choose(&self.read.values, selection) {
            Chosen::One(_) | Chosen::All => None,
            Chosen::Nothing => Some(not_found(&key, self.read.complete)),
            Chosen::OutOfRange => {
                let there = units::plural(self.read.values.len() as u64, "sibling");
                Some(Failure::new(ExitCode::NotFound, format!("{key} has only {there}")))
            }
            Chosen::Conflict => Some(self.conflict(&key, output)),
        }
    }

    /// The failure for a large value in a get of several keys.
    fn too_large(&self, selection: Selection) -> Option<Failure> {
        let Chosen::One(value) = choose(&self.read.values, selection) else { return None };
        value.large.as_ref()?;
        let (text, size) = (key_text(self.key), units::bytes(value.size()));
        let key = key_arguments(self.key, self.bucket);
        let failure = Failure::new(
            ExitCode::Refused,
            format!("{text} is too large ({size}) to print with other keys: get it alone"),
        );
        Some(failure.advise(format!("kv get {key} --file FILE")))
    }

    /// The failure when there are siblings and one value was asked for.
    fn conflict(&self, key: &str, output: Output) -> Failure {
        let siblings = units::plural(self.read.values.len() as u64, "sibling");
        let what = format!("{key} has {siblings} that were written concurrently");
        let failure = Failure::new(ExitCode::Conflict, what);
        if output.is_json() {
            let Value::Object(fields) = self.document(Selection::All) else { return failure };
            return fields
                .into_iter()
                .fold(failure, |failure, (name, value)| failure.detail(&name, value));
        }
        let style = output.remark_style();
        let lines = siblings_table(&self.read.values, style).lines(style);
        let key = key_arguments(self.key, self.bucket);
        failure
            .advise_all(lines)
            .advise(format!("kv get {key} --sibling 1             reads one of them"))
            .advise(format!("kv put {key} VALUE --resolve         replaces them all"))
    }
}

/// The failure when a key has no value.
pub(super) fn not_found(key: &str, complete: bool) -> Failure {
    if complete {
        return Failure::new(ExitCode::NotFound, format!("{key} was not found"))
            .detail("complete", true);
    }
    Failure::new(
        ExitCode::NotFound,
        format!("{key} was not found, but some nodes that might have it did not answer"),
    )
    .advise("It may exist. kv status shows which nodes are down or have corrupt records. Without --strict, fallbacks must answer too.")
    .detail("complete", false)
}

fn remark(client: &Client, read: &Reply<GetDone>, output: Output) {
    output.detail(|| {
        format!(
            "{} and {} answered ({} needed), coordinator {}, {}",
            units::plural(u64::from(read.owners), "owner"),
            units::plural(u64::from(read.fallbacks), "fallback"),
            read.needed,
            client.topology().name_of(read.node),
            units::plural(u64::from(read.attempts), "attempt"),
        )
    });
    if let Some(context) = &read.context {
        output.detail(|| format!("context {context}"));
    }
}

/// The siblings as a table: number, size, dot, a preview.
fn siblings_table(values: &[GetValue], style: Style) -> Table {
    let mut table = Table::new(&[
        ("#", Align::Right),
        ("bytes", Align::Right),
        ("dot", Align::Left),
        ("value", Align::Left),
    ]);
    for (number, value) in values.iter().enumerate() {
        table.row(vec![
            (number + 1).to_string(),
            units::count(value.size()),
            style.dim(&value.dot.to_string()),
            preview(value),
        ]);
    }
    table
}

/// The beginning of a value on one line: text with escaped control characters, "(binary)" or "(large)".
pub(super) fn preview(value: &GetValue) -> String {
    if value.large.is_some() { "(large)".to_owned() } else { beginning(&value.value) }
}

fn beginning(value: &[u8]) -> String {
    let head = &value[..value.len().min(4 * PREVIEW_CHARACTERS)];
    let text = match std::str::from_utf8(head) {
        Ok(text) => text,
        // The cut may have split the last character.
        Err(error) if error.error_len().is_none() => {
            std::str::from_utf8(&head[..error.valid_up_to()]).unwrap_or_default()
        }
        Err(_) => return "(binary)".to_owned(),
    };
    let mut shown = String::new();
    for character in text.chars().take(PREVIEW_CHARACTERS) {
        match character {
            '\'' | '"' => shown.push(character),
            other => shown.extend(other.escape_debug()),
        }
    }
    if text.chars().count() > PREVIEW_CHARACTERS || head.len() < value.len() {
        shown.push('…');
    }
    shown
}

/// A value as base64, and as text if it is UTF-8. Both are null for a large value.
pub(super) fn value_json(value: &GetValue) -> Value {
    let bytes = value.large.is_none().then_some(&value.value);
    let mut document = json!({
        "value": bytes.and_then(|bytes| std::str::from_utf8(bytes).ok()),
        "value_base64": bytes.map(|bytes| base64(bytes)),
        "bytes": value.size(),
        "dot": value.dot.to_string(),
        "expires_at_ms": value.expires_at_ms,
    });
    merge(&mut document, about_json(&value.about));
    document
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvorum_protocol::message::GetValue;
    use kvorum_protocol::{Actor, Dot};

    use super::{ByteRange, Chosen, Selection, beginning, choose, line, range, value_json, worse};
    use crate::terminal::exit_code::ExitCode;

    fn value(text: &'static [u8]) -> GetValue {
        GetValue::new(Dot::new(Actor(7), 1), Bytes::from_static(text))
    }

    #[test]
    fn siblings_are_a_conflict_unless_one_or_all_are_asked_for() {
        let two = [value(b"a"), value(b"b")];
        assert_eq!(choose(&two, Selection::Only), Chosen::Conflict);
        assert_eq!(choose(&two, Selection::All), Chosen::All);
        assert_eq!(choose(&two, Selection::Sibling(1)), Chosen::One(&two[1]));
        assert_eq!(choose(&two, Selection::Sibling(2)), Chosen::OutOfRange);
        assert_eq!(choose(&two[..1], Selection::Only), Chosen::One(&two[0]));
        assert_eq!(choose(&[], Selection::All), Chosen::Nothing);
    }

    #[test]
    fn of_several_keys_each_has_one_line_unless_its_value_has_more() {
        let values = [value(b"1"), value(b"1\n"), value(b"")];
        let lines = values.iter().map(|value| line(Chosen::One(value)));
        assert_eq!(lines.collect::<Vec<_>>(), [&b"1\n"[..], b"1\n", b"\n"]);
        assert_eq!(line(Chosen::Nothing), b"\n");
    }

    #[test]
    fn a_preview_stays_on_one_line_and_says_when_it_is_cut() {
        assert_eq!(beginning(b"a\nb"), r"a\nb");
        assert_eq!(beginning(br#"{"it's": 1}"#), r#"{"it's": 1}"#);
        assert_eq!(beginning(&[0xff, 0xfe]), "(binary)");
        assert_eq!(beginning("ä".repeat(300).as_bytes()), format!("{}…", "ä".repeat(48)));
        assert_eq!(beginning(b""), "");
    }

    #[test]
    fn a_range_is_that_of_curl() {
        assert_eq!(range("0-999"), Ok(ByteRange::Span { first: 0, last: Some(999) }));
        assert_eq!(range("1000-"), Ok(ByteRange::Span { first: 1000, last: None }));
        assert_eq!(range("-100"), Ok(ByteRange::Suffix(100)));
        for wrong in ["", "5", "-", "-0", "--5", "5-4", "a-b", "0-9-"] {
            assert!(range(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn bytes_that_are_not_text_are_in_json_as_base64() {
        let document = value_json(&value(&[0xff, 0]));
        assert_eq!(
            (document["value"].as_str(), document["value_base64"].as_str()),
            (None, Some("/wA="))
        );
        assert_eq!(value_json(&value(b"hi"))["value"], "hi");
    }

    #[test]
    fn a_missing_key_is_no_reason_to_hide_a_failure() {
        let codes = [ExitCode::Success, ExitCode::Unknown, ExitCode::NotFound, ExitCode::Refused];
        assert_eq!(codes.into_iter().reduce(worse), Some(ExitCode::Unknown));
        assert_eq!(worse(ExitCode::NotFound, ExitCode::Success), ExitCode::NotFound);
    }
}
