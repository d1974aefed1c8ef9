//! `kv counter`, `kv set`, `kv register` and `kv map`: CRDTs, whose concurrent updates merge automatically.
//!
//! Standard output carries only the result, so that scripts can use it.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use bytes::Bytes;
use clap::{Args, Subcommand};
use kvorum_client::Client;
use kvorum_client::bucket::Reply;
use kvorum_protocol::mergeable::{FieldChange, Joined, JoinedField, Operation};
use kvorum_protocol::message::{MergedDone, UpdateDone};
use kvorum_protocol::{Key, MergeRule};
use serde_json::{Map, Value, json};

use crate::connect::request::{Access, Read, Write, check_rule};
use crate::connect::session_file::SessionFile;
use crate::connect::{connect, explain};
use crate::keys::get;
use crate::terminal::args::{KeyArguments, ReadArguments, WriteArguments};
use crate::terminal::encoding::{base64, bytes_text, key_json, key_text, merge};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Table, units};

/// Arguments of every read of a counter, set, register or map.
#[derive(Debug, Clone, Args)]
pub(crate) struct KeyReadArguments {
    #[command(flatten)]
    pub(crate) key: KeyArguments,
    #[command(flatten)]
    pub(crate) read: ReadArguments,
}

/// A request of any of these commands.
#[derive(Debug, Clone)]
pub(crate) enum Merged {
    /// Print a value from a bucket with this merge rule.
    Read(MergeRule, KeyReadArguments),
    /// Change a value.
    Update { key: KeyArguments, change: Operation, write: WriteArguments },
}

const COUNTER_GET_EXAMPLES: &str = "\
Examples:
  kv counter get visits --bucket counters           the number; exit 1 if the counter does not exist
  kv counter get visits --bucket counters --strict
";

const COUNTER_ADD_EXAMPLES: &str = "\
Examples:
  kv counter add visits --bucket counters           adds 1
  kv counter add stock -3 --bucket counters
  kv counter add visits 5 --bucket counters --operation 000102030405060708090a0b0c0d0e0f --retry
";

/// The subcommands of `kv counter`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum CounterVerb {
    /// Print a counter
    #[command(after_help = COUNTER_GET_EXAMPLES)]
    Get(KeyReadArguments),
    /// Add to a counter, and print the new value as its coordinator sees it
    #[command(after_help = COUNTER_ADD_EXAMPLES)]
    Add {
        #[command(flatten)]
        key: KeyArguments,
        /// The amount; negative to subtract
        #[arg(default_value_t = 1, allow_negative_numbers = true, value_parser = whole_number)]
        by: i64,
        #[command(flatten)]
        write: WriteArguments,
    },
}

impl CounterVerb {
    pub(crate) fn resolve(self) -> Merged {
        match self {
            CounterVerb::Get(read) => Merged::Read(MergeRule::Counter, read),
            CounterVerb::Add { key, by, write } => {
                Merged::Update { key, change: adding(by), write }
            }
        }
    }
}

const SET_GET_EXAMPLES: &str = "\
Examples:
  kv set get tags --bucket sets                     one element per line; exit 1 if the set does not exist
  kv set get tags --bucket sets --json              with binary elements in base64
";

const SET_ADD_EXAMPLES: &str = "\
Examples:
  kv set add tags new paid --bucket sets
";

const SET_REMOVE_EXAMPLES: &str = "\
Examples:
  kv set remove tags offer --bucket sets            a concurrent add wins
";

/// The subcommands of `kv set`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum SetVerb {
    /// Print the elements of a set
    #[command(after_help = SET_GET_EXAMPLES)]
    Get(KeyReadArguments),
    /// Add elements to a set
    #[command(after_help = SET_ADD_EXAMPLES)]
    Add(ElementArguments),
    /// Remove elements from a set
    #[command(after_help = SET_REMOVE_EXAMPLES)]
    Remove(ElementArguments),
}

/// Elements of a set.
#[derive(Debug, Clone, Args)]
pub(crate) struct ElementArguments {
    #[command(flatten)]
    key: KeyArguments,
    /// The elements, 4,096 bytes each at most
    #[arg(required = true)]
    elements: Vec<OsString>,
    #[command(flatten)]
    write: WriteArguments,
}

impl SetVerb {
    pub(crate) fn resolve(self) -> Merged {
        let (arguments, adds) = match self {
            SetVerb::Get(read) => return Merged::Read(MergeRule::Set, read),
            SetVerb::Add(arguments) => (arguments, true),
            SetVerb::Remove(arguments) => (arguments, false),
        };
        let ElementArguments { key, elements, write } = arguments;
        let elements = bytes_of(elements);
        let change = match adds {
            true => Operation::Add { elements },
            false => Operation::Remove { elements },
        };
        Merged::Update { key, change, write }
    }
}

const REGISTER_GET_EXAMPLES: &str = "\
Examples:
  kv register get motto --bucket registers          exit 4: assigned concurrently
";

const REGISTER_SET_EXAMPLES: &str = "\
Examples:
  kv register set motto always-writable --bucket registers
";

/// The subcommands of `kv register`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum RegisterVerb {
    /// Write a register's value to standard output, byte for byte
    #[command(after_help = REGISTER_GET_EXAMPLES)]
    Get(KeyReadArguments),
    /// Assign a register's value
    #[command(after_help = REGISTER_SET_EXAMPLES)]
    Set {
        #[command(flatten)]
        key: KeyArguments,
        /// The value
        #[arg(allow_hyphen_values = true)]
        value: OsString,
        #[command(flatten)]
        write: WriteArguments,
    },
}

impl RegisterVerb {
    pub(crate) fn resolve(self) -> Merged {
        match self {
            RegisterVerb::Get(read) => Merged::Read(MergeRule::Register, read),
            RegisterVerb::Set { key, value, write } => {
                let change = Operation::Assign { value: value.into_vec().into() };
                Merged::Update { key, change, write }
            }
        }
    }
}

const MAP_GET_EXAMPLES: &str = "\
Examples:
  kv map get ada --bucket users
  kv map get ada --bucket users --json
";

const MAP_SET_EXAMPLES: &str = "\
Examples:
  kv map set ada name Ada --bucket users
";

const MAP_COUNT_EXAMPLES: &str = "\
Examples:
  kv map count ada logins --bucket users
  kv map count ada credit -25 --bucket users
";

const MAP_ADD_EXAMPLES: &str = "\
Examples:
  kv map add ada tags new paid --bucket users
";

const MAP_REMOVE_EXAMPLES: &str = "\
Examples:
  kv map remove ada tags new --bucket users
";

const MAP_CLEAR_EXAMPLES: &str = "\
Examples:
  kv map clear ada mail phone --bucket users        a concurrent change survives
";

/// The subcommands of `kv map`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum MapVerb {
    /// Print the fields of a map
    #[command(after_help = MAP_GET_EXAMPLES)]
    Get(KeyReadArguments),
    /// Assign a field that is a register
    #[command(after_help = MAP_SET_EXAMPLES)]
    Set {
        #[command(flatten)]
        field: FieldArguments,
        /// The value
        #[arg(allow_hyphen_values = true)]
        value: OsString,
        #[command(flatten)]
        write: WriteArguments,
    },
    /// Add to a field that is a counter
    #[command(after_help = MAP_COUNT_EXAMPLES)]
    Count {
        #[command(flatten)]
        field: FieldArguments,
        /// The amount; negative to subtract
        #[arg(default_value_t = 1, allow_negative_numbers = true, value_parser = whole_number)]
        by: i64,
        #[command(flatten)]
        write: WriteArguments,
    },
    /// Add elements to a field that is a set
    #[command(after_help = MAP_ADD_EXAMPLES)]
    Add(FieldElementArguments),
    /// Remove elements from a field that is a set
    #[command(after_help = MAP_REMOVE_EXAMPLES)]
    Remove(FieldElementArguments),
    /// Remove fields of any kind
    #[command(after_help = MAP_CLEAR_EXAMPLES)]
    Clear {
        #[command(flatten)]
        key: KeyArguments,
        /// The fields
        #[arg(required = true)]
        fields: Vec<OsString>,
        #[command(flatten)]
        write: WriteArguments,
    },
}

/// A field of a map.
#[derive(Debug, Clone, Args)]
pub(crate) struct FieldArguments {
    #[command(flatten)]
    key: KeyArguments,
    /// The field: 1 to 256 bytes
    field: OsString,
}

/// Elements of a field that is a set.
#[derive(Debug, Clone, Args)]
pub(crate) struct FieldElementArguments {
    #[command(flatten)]
    field: FieldArguments,
    /// The elements, 4,096 bytes each at most
    #[arg(required = true)]
    elements: Vec<OsString>,
    #[command(flatten)]
    write: WriteArguments,
}

impl MapVerb {
    pub(crate) fn resolve(self) -> Merged {
        match self {
            MapVerb::Get(read) => Merged::Read(MergeRule::Map, read),
            MapVerb::Set { field, value, write } => {
                field.changed(Operation::Assign { value: value.into_vec().into() }, write)
            }
            MapVerb::Count { field, by, write } => field.changed(adding(by), write),
            MapVerb::Add(FieldElementArguments { field, elements, write }) => {
                field.changed(Operation::Add { elements: bytes_of(elements) }, write)
            }
            MapVerb::Remove(FieldElementArguments { field, elements, write }) => {
                field.changed(Operation::Remove { elements: bytes_of(elements) }, write)
            }
            MapVerb::Clear { key, fields, write } => {
                let clear = |name| FieldChange { name, change: Operation::Clear };
                let changes = bytes_of(fields).into_iter().map(clear).collect();
                Merged::Update { key, change: Operation::Fields { changes }, write }
            }
        }
    }
}

impl FieldArguments {
    fn changed(self, change: Operation, write: WriteArguments) -> Merged {
        let changes = vec![FieldChange { name: self.field.into_vec().into(), change }];
        Merged::Update { key: self.key, change: Operation::Fields { changes }, write }
    }
}

fn whole_number(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| format!("expected a whole number from {} to {}", i64::MIN, i64::MAX))
}

fn adding(by: i64) -> Operation {
    match by < 0 {
        true => Operation::Decrement { by: by.unsigned_abs() },
        false => Operation::Increment { by: by.unsigned_abs() },
    }
}

fn bytes_of(words: Vec<OsString>) -> Vec<Bytes> {
    words.into_iter().map(|word| word.into_vec().into()).collect()
}

pub(crate) async fn run(merged: Merged, output: Output) -> Outcome<ExitCode> {
    match merged {
        Merged::Read(rule, options) => read(rule, &options, output).await,
        Merged::Update { key: KeyArguments { key, bucket }, change, write } => {
            let mut session = SessionFile::open(&write.session)?;
            let client = connect(&write.connection, output).await?;
            check_rule(&client, &bucket, Access::Write, |rule| rule.takes(&change)).await?;
            let request = client.bucket_named(bucket).update(key.to_bytes(), change).with(&write);
            let reply = session.send(request).await.map_err(|error| {
                explain::write(&format!("change {}", key_text(&key)), &error, &client.topology())
            })?;
            session.save()?;
            report(&client, &reply, output)
        }
    }
}

async fn read(rule: MergeRule, options: &KeyReadArguments, output: Output) -> Outcome<ExitCode> {
    let mut session = SessionFile::open(&options.read.session)?;
    let client = connect(&options.read.connection, output).await?;
    let KeyArguments { key, bucket } = &options.key;
    check_rule(&client, bucket, Access::Read, |other| other == rule).await?;
    let request = client.bucket_named(bucket.clone()).read(key.to_bytes()).with(&options.read);
    let name = key_text(key);
    let read = session.send(request).await;
    let read =
        read.map_err(|error| explain::read(&format!("read {name}"), &error, &client.topology()))?;
    session.save()?;
    output.detail(|| {
        format!(
            "{} and {} answered ({} needed), coordinator {}",
            units::plural(u64::from(read.owners), "owner"),
            units::plural(u64::from(read.fallbacks), "fallback"),
            read.needed,
            client.topology().name_of(read.node),
        )
    });
    if output.is_json() {
        output.json(&document(key, &read))?;
    }
    match &read.value {
        None => Err(get::not_found(&name, read.complete)),
        Some(Joined::Register { values }) if values.is_empty() => {
            Err(Failure::new(ExitCode::NotFound, format!("{name} has no value")))
        }
        Some(Joined::Register { values }) if values.len() > 1 => {
            let message =
                format!("{name} has {} values that were assigned concurrently", values.len());
            Err(Failure::new(ExitCode::Conflict, message)
                .advise("--json shows them; kv register set replaces them all."))
        }
        Some(_) if output.is_json() => Ok(ExitCode::Success),
        Some(value) => print(value, output),
    }
}

/// The result of a read as JSON. The kind and value are omitted if the key has no value.
fn document(key: &Key, read: &Reply<MergedDone>) -> Value {
    let mut document = key_json(key);
    let value = read.value.as_ref().map(shown).unwrap_or_default();
    let (owners, fallbacks, needed) = (read.owners, read.fallbacks, read.needed);
    let about = json!({
        "context": read.context.as_ref().map(ToString::to_string),
        "complete": read.complete,
        "answered": { "owners": owners, "fallbacks": fallbacks, "needed": needed },
    });
    merge(&mut document, about);
    merge(&mut document, Value::Object(value));
    document
}

fn print(value: &Joined, output: Output) -> Outcome<ExitCode> {
    match value {
        Joined::Counter { negative, magnitude } => output.line(&number(*negative, *magnitude))?,
        Joined::Set { elements } => {
            for element in elements {
                output.line(&bytes_text(element))?;
            }
        }
        Joined::Register { values } => output.raw(&values.concat())?,
        Joined::Map { fields } => output.table(&table(fields))?,
        Joined::Other(kind) => {
            return Err(Failure::usage(format!(
                "this kv does not know values of kind {kind}: upgrade it"
            )));
        }
    }
    Ok(ExitCode::Success)
}

fn table(fields: &[JoinedField]) -> Table {
    let mut table =
        Table::new(&[("field", Align::Left), ("kind", Align::Left), ("value", Align::Left)]);
    for JoinedField { name, value } in fields {
        let (kind, text) = match value {
            Joined::Counter { negative, magnitude } => ("counter", number(*negative, *magnitude)),
            Joined::Set { elements } => ("set", listed(elements)),
            Joined::Register { values } => ("register", listed(values)),
            Joined::Map { .. } | Joined::Other(_) => ("?", String::new()),
        };
        table.row(vec![bytes_text(name), kind.to_owned(), text]);
    }
    table
}

fn listed(values: &[Bytes]) -> String {
    values.iter().map(|value| bytes_text(value)).collect::<Vec<String>>().join(", ")
}

fn number(negative: bool, magnitude: u64) -> String {
    format!("{}{magnitude}", if negative { "-" } else { "" })
}

/// A counter as a JSON number; null if it is below `i64::MIN`.
fn number_json(negative: bool, magnitude: u64) -> Value {
    match negative {
        true => json!(0i64.checked_sub_unsigned(magnitude)),
        false => json!(magnitude),
    }
}

/// A value as JSON, with its kind. A number is also given as text, because many programs read JSON numbers as floating point.
pub(crate) fn shown(value: &Joined) -> Map<String, Value> {
    let document = match value {
        Joined::Counter { negative, magnitude } => {
            let text = number(*negative, *magnitude);
            json!({ "kind": "counter", "value": number_json(*negative, *magnitude), "text": text })
        }
        Joined::Set { elements } => {
            json!({ "kind": "set", "elements": elements.iter().map(bytes_json).collect::<Vec<_>>() })
        }
        Joined::Register { values } => {
            json!({ "kind": "register", "values": values.iter().map(bytes_json).collect::<Vec<_>>() })
        }
        Joined::Map { fields } => {
            let field = |field: &JoinedField| {
                let mut document = shown(&field.value);
                document.insert("field".to_owned(), bytes_json(&field.name));
                Value::Object(document)
            };
            json!({ "kind": "map", "fields": fields.iter().map(field).collect::<Vec<_>>() })
        }
        Joined::Other(kind) => json!({ "kind": kind }),
    };
    match document {
        Value::Object(fields) => fields,
        _ => Map::new(),
    }
}

/// Bytes as JSON: always in base64, and also as text if they are UTF-8.
fn bytes_json(bytes: &Bytes) -> Value {
    json!({ "text": std::str::from_utf8(bytes).ok(), "base64": base64(bytes) })
}

/// Prints that a change is durable, and the new value of a counter.
fn report(client: &Client, reply: &Reply<UpdateDone>, output: Output) -> Outcome<ExitCode> {
    let coordinator = client.topology().name_of(reply.node);
    if !reply.retry_checked {
        output.remark("kv: could not check whether this operation was already applied");
    }
    if output.is_json() {
        let mut document = reply.value.as_ref().map(shown).unwrap_or_default();
        document.insert("operation".to_owned(), json!(reply.operation.to_string()));
        document.insert("dot".to_owned(), json!(reply.dot.to_string()));
        document.insert(
            "acknowledged".to_owned(),
            json!({
                "owners": reply.acked_owners,
                "fallbacks": reply.acked_fallbacks,
                "needed": reply.needed,
            }),
        );
        document.insert("coordinator".to_owned(), json!(coordinator));
        document.insert("attempts".to_owned(), json!(reply.attempts));
        document.insert("retry_checked".to_owned(), json!(reply.retry_checked));
        output.json(&document)?;
        return Ok(ExitCode::Success);
    }
    output.detail(|| {
        format!(
            "durable on {} and {} ({} needed), coordinator {coordinator}, {}",
            units::plural(u64::from(reply.acked_owners), "owner"),
            units::plural(u64::from(reply.acked_fallbacks), "fallback"),
            reply.needed,
            units::plural(u64::from(reply.attempts), "attempt"),
        )
    });
    output.detail(|| format!("operation {}", reply.operation));
    if let Some(Joined::Counter { negative, magnitude }) = &reply.value {
        output.line(&number(*negative, *magnitude))?;
    }
    Ok(ExitCode::Success)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use clap::Parser;
    use kvorum_protocol::mergeable::{FieldChange, Joined, JoinedField, Operation};
    use serde_json::json;

    use super::{Merged, listed, shown};
    use crate::command::{Arguments, Verb};

    fn change(words: &[&str]) -> Operation {
        let words = ["kv"].iter().chain(words).copied();
        let merged = match Arguments::try_parse_from(words).expect("a good command").verb {
            Verb::Counter(verb) => verb.resolve(),
            Verb::Set(verb) => verb.resolve(),
            Verb::Register(verb) => verb.resolve(),
            Verb::Map(verb) => verb.resolve(),
            other => panic!("{other:?}"),
        };
        match merged {
            Merged::Update { change, .. } => change,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_counter_is_added_to_in_both_directions_and_by_one_if_nothing_is_said() {
        assert_eq!(change(&["counter", "add", "k"]), Operation::Increment { by: 1 });
        assert_eq!(change(&["counter", "add", "k", "-3"]), Operation::Decrement { by: 3 });
        let least = i64::MIN.to_string();
        assert_eq!(change(&["counter", "add", "k", &least]), Operation::Decrement { by: 1 << 63 });
    }

    #[test]
    fn a_field_is_changed_by_what_its_verb_says() {
        let field =
            |change| Operation::Fields { changes: vec![FieldChange { name: "f".into(), change }] };
        let value = Operation::Assign { value: "-5".into() };
        assert_eq!(change(&["map", "set", "k", "f", "-5"]), field(value));
        let elements = vec!["a".into(), "b".into()];
        assert_eq!(change(&["map", "add", "k", "f", "a", "b"]), field(Operation::Add { elements }));
        assert_eq!(change(&["map", "clear", "k", "f"]), field(Operation::Clear));
        assert_eq!(change(&["map", "count", "k", "f"]), field(Operation::Increment { by: 1 }));
    }

    #[test]
    fn a_number_that_json_cannot_hold_is_told_as_text() {
        let most = Joined::Counter { negative: true, magnitude: u64::MAX };
        let document = shown(&most);
        assert_eq!(document["value"], json!(null));
        assert_eq!(document["text"], json!("-18446744073709551615"));
        for (negative, magnitude, number) in [
            (true, 5, json!(-5)),
            (true, 1 << 63, json!(i64::MIN)),
            (false, u64::MAX, json!(u64::MAX)),
            (false, 0, json!(0)),
        ] {
            let document = shown(&Joined::Counter { negative, magnitude });
            assert_eq!(document["value"], number);
            assert_eq!(document["text"], number.to_string());
        }
    }

    #[test]
    fn what_is_no_text_is_escaped_in_tables_and_base64_in_json() {
        assert_eq!(listed(&["it's".into(), "b\nc".into()]), r"it's, $'b\nc'");
        let value = Joined::Set { elements: vec![Bytes::from_static(&[0xff, 0])] };
        let fields = vec![JoinedField { name: "f".into(), value }];
        let document = shown(&Joined::Map { fields });
        assert_eq!(document["fields"][0]["field"]["text"], "f");
        assert_eq!(document["fields"][0]["elements"][0], json!({ "text": null, "base64": "/wA=" }));
    }
}
