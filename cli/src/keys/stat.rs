//! `kv stat`: shows the metadata of values without reading their bytes.

use clap::Args;
use kvorum_protocol::message::{GetOutcome, GetValue, MergedDone};
use kvorum_protocol::{About, Description, Key};
use serde_json::{Map, Value, json};

use crate::connect::request::Read;
use crate::connect::session_file::SessionFile;
use crate::connect::{connect, explain};
use crate::keys::crdt;
use crate::keys::get::{failed, not_found, worse};
use crate::terminal::args::{KeysArguments, ReadArguments};
use crate::terminal::encoding::{bytes_text, key_json, key_text, merge};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};
use crate::terminal::retention::lock_json;

pub(crate) const STAT_EXAMPLES: &str = "\
Examples:
  kv stat photo                    its size, when it was written, its type and its tags
  kv stat photo film --json | jq '.[].values[0].bytes'

Prints one line per sibling, and the revision in a consensus bucket. Exit 0: all keys exist, 1: some do not.
";

/// Arguments of `kv stat`.
#[derive(Debug, Clone, Args)]
pub(crate) struct StatArguments {
    #[command(flatten)]
    pub(crate) keys: KeysArguments,
    #[command(flatten)]
    pub(crate) read: ReadArguments,
}

/// The maximum number of keys in one batch request.
const AT_ONCE: usize = 256;

/// The revision follows the key, as in `kv versions ls`.
const REVISION_COLUMN: usize = 1;

pub(crate) async fn run(options: &StatArguments, output: Output) -> Outcome<ExitCode> {
    let mut session = SessionFile::open(&options.read.session)?;
    let client = connect(&options.read.connection, output).await?;
    let bucket = client.bucket_named(options.keys.bucket.clone());
    let has_revisions = client.topology().is_consensus(&options.keys.bucket);
    let (mut known, mut code) = (MetadataTable::new(has_revisions), ExitCode::Success);
    for keys in options.keys.keys.chunks(AT_ONCE) {
        let request = bucket.stat_batch(keys.to_vec()).with(&options.read);
        let outcomes = session
            .send(request)
            .await
            .map_err(|error| explain::read("read the metadata", &error, &client.topology()))?;
        for (key, outcome) in keys.iter().zip(outcomes.answer.outcomes) {
            if let Some(failure) = known.add(key, &outcome) {
                output.failure(&failure);
                code = worse(code, failure.code());
            }
        }
    }
    session.save()?;
    match &known.documents[..] {
        [document] if output.is_json() => output.json(document)?,
        documents if output.is_json() => output.json(&documents)?,
        _ => known.print(output)?,
    }
    Ok(code)
}

/// The metadata of some keys' values.
#[derive(Default)]
pub(super) struct MetadataTable {
    /// A line for each value.
    pub(super) rows: Vec<Vec<String>>,
    /// A document for each key.
    documents: Vec<Value>,
    /// The keys are in a `consensus` bucket.
    pub(super) has_revisions: bool,
}

impl MetadataTable {
    pub(super) fn new(has_revisions: bool) -> MetadataTable {
        MetadataTable { has_revisions, ..MetadataTable::default() }
    }

    /// Adds the result of a read. Returns a failure if the read failed or found no value.
    fn add(&mut self, key: &Key, outcome: &GetOutcome) -> Option<Failure> {
        let (values, complete) = match self.add_values(key, outcome) {
            Ok(told) => told,
            Err(failure) => {
                self.documents.push(failed(key, &failure));
                return Some(failure);
            }
        };
        let mut document = key_json(key);
        merge(&mut document, json!({ "values": values, "complete": complete }));
        self.documents.push(document);
        values.is_empty().then(|| not_found(&key_text(key), complete))
    }

    /// Adds a line with nothing but a name.
    pub(super) fn add_name(&mut self, name: &Key) {
        self.rows.push(vec![key_text(name)]);
    }

    /// Adds a row for each value. Returns the values as JSON, and whether the read was complete.
    ///
    /// # Errors
    /// The read failed.
    pub(super) fn add_values(
        &mut self,
        key: &Key,
        outcome: &GetOutcome,
    ) -> Outcome<(Vec<Value>, bool)> {
        let name = key_text(key);
        Ok(match outcome {
            GetOutcome::Done(done) => {
                let mut documents = Vec::new();
                for value in &done.values {
                    let (mut cells, mut document) = (row(&name, value), known_json(value));
                    if self.has_revisions {
                        cells.insert(REVISION_COLUMN, value.dot.counter.to_string());
                        document["revision"] = value.dot.counter.into();
                    }
                    self.rows.push(cells);
                    documents.push(document);
                }
                (documents, done.complete)
            }
            GetOutcome::Merged(MergedDone { value, written_ms, complete, .. }) => {
                let kind = value.as_ref().map(|value| crdt::shown(value)["kind"].clone());
                let text = |kind: &Value| kind.as_str().unwrap_or("?").to_owned();
                let cells = |kind| vec![name.clone(), String::new(), date(*written_ms), text(kind)];
                self.rows.extend(kind.as_ref().map(cells));
                let document = |kind| json!({ "kind": kind, "written_ms": written_ms });
                (kind.map(document).into_iter().collect::<Vec<Value>>(), *complete)
            }
            GetOutcome::Failed { error } => {
                let code = explain::code_of(error.class());
                return Err(Failure::new(code, format!("cannot read {name}: {error}")));
            }
        })
    }

    /// Prints the table, unless it is empty.
    pub(super) fn print(self, output: Output) -> Outcome<()> {
        let left = |name| (name, Align::Left);
        let size = ("size", Align::Right);
        let mut columns =
            vec![left("key"), size, left("written (UTC)"), left("type"), left("tags")];
        if self.has_revisions {
            columns.insert(REVISION_COLUMN, ("revision", Align::Right));
        }
        let mut table = Table::new(&columns);
        if self.rows.is_empty() {
            return Ok(());
        }
        self.rows.into_iter().for_each(|row| table.row(row));
        output.table(&table)
    }
}

fn date(written_ms: Option<u64>) -> String {
    written_ms.map(units::date).unwrap_or_default()
}

fn row(key: &str, value: &GetValue) -> Vec<String> {
    let Description { content_type, tags } =
        value.about.description.as_deref().cloned().unwrap_or_default();
    let shown = |text: String| bytes_text(text.as_bytes());
    let tags: Vec<String> =
        tags.iter().map(|tag| shown(format!("{}={}", tag.name, tag.value))).collect();
    vec![
        key.to_owned(),
        units::bytes(value.size()),
        date(value.about.written_ms),
        content_type.map(shown).unwrap_or_default(),
        tags.join(" "),
    ]
}

/// A value without its bytes, as JSON.
pub(super) fn known_json(value: &GetValue) -> Value {
    let mut document = json!({
        "bytes": value.size(),
        "dot": value.dot.to_string(),
        "expires_at_ms": value.expires_at_ms,
    });
    merge(&mut document, about_json(&value.about));
    document
}

/// A value's metadata as JSON.
pub(super) fn about_json(about: &About) -> Value {
    let description = about.description.as_deref().cloned().unwrap_or_default();
    let tags = description.tags.into_iter().map(|tag| (tag.name, Value::String(tag.value)));
    let mut document = json!({
        "written_ms": about.written_ms,
        "content_type": description.content_type,
        "tags": tags.collect::<Map<String, Value>>(),
    });
    if about.lock.is_some() {
        document["lock"] = lock_json(about.lock());
    }
    document
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvorum_protocol::message::{GetDone, GetOutcome, GetValue};
    use kvorum_protocol::{About, Actor, Description, Dot, Key};

    use super::MetadataTable;
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn each_sibling_has_a_line_and_a_missing_key_a_failure() {
        let tags = [("year".to_owned(), "2024".to_owned())];
        let description = Some(Box::new(Description::of_tags(tags)));
        let about = About { written_ms: Some(0), description, lock: None };
        let value = |text| GetValue::new(Dot::new(Actor(7), 1), Bytes::from_static(text));
        let values = vec![GetValue { about, ..value(b"four") }, value(b"")];
        let done = |values| GetDone {
            values,
            context: None,
            complete: true,
            owners: 3,
            fallbacks: 0,
            needed: 2,
        };
        let (key, mut known) = (Key::new("k").expect("a key"), MetadataTable::default());
        assert_eq!(known.add(&key, &GetOutcome::Done(done(values))), None);
        let missing = known.add(&key, &GetOutcome::Done(done(Vec::new())));
        assert_eq!(missing.map(|failure| failure.code()), Some(ExitCode::NotFound));
        assert_eq!(known.rows[0], ["k", "4 B", "1970-01-01 00:00", "", "year=2024"]);
        assert_eq!(known.rows[1], ["k", "0 B", "", "", ""]);
        assert_eq!(known.documents[0]["values"][0]["tags"]["year"], "2024");
        assert_eq!(known.documents[1]["values"], serde_json::json!([]));
    }
}
