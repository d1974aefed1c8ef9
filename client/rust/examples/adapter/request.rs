//! The driver's requests, and their conversion to the client's types.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use kvorum_protocol::mergeable::{FieldChange, Operation};
use kvorum_protocol::{Context, Replaces};
use serde::Deserialize;
use serde_json::Value;

/// Bytes, written in hex.
#[derive(Clone, Default, Deserialize)]
#[serde(from = "String")]
pub(crate) struct Hex(pub(crate) Bytes);

impl From<String> for Hex {
    fn from(text: String) -> Hex {
        let byte = |at: usize| u8::from_str_radix(&text[at..at + 2], 16).expect("hex digits");
        Hex((0..text.len()).step_by(2).map(byte).collect())
    }
}

/// A number of 64 bits, written as a string.
#[derive(Clone, Copy, Deserialize)]
#[serde(from = "String")]
pub(crate) struct Decimal(pub(crate) u64);

impl From<String> for Decimal {
    fn from(text: String) -> Decimal {
        Decimal(text.parse().expect("a decimal number"))
    }
}

/// The fields that a write shares with the items of a batch.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Item {
    /// In hex, except in `connect`, where it is the path of the private key.
    pub(crate) key: String,
    pub(crate) value: Hex,
    context: Option<Hex>,
    sibling: bool,
    if_revision: Option<Decimal>,
}

impl Item {
    pub(crate) fn key(&self) -> Bytes {
        Hex::from(self.key.clone()).0
    }

    pub(crate) fn replaces(&self) -> Replaces<Context> {
        match (&self.context, self.if_revision) {
            (Some(context), _) => {
                Replaces::Context { context: Context::from_bytes(context.0.clone()) }
            }
            (None, Some(revision)) => Replaces::Revision { revision: revision.0 },
            (None, None) if self.sibling => Replaces::Nothing,
            (None, None) => Replaces::Latest,
        }
    }
}

/// The fields of all kinds of requests.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct Request {
    pub(crate) id: u64,
    pub(crate) op: String,
    pub(crate) client: String,
    pub(crate) bucket: String,
    #[serde(flatten)]
    pub(crate) item: Item,

    pub(crate) endpoints: Vec<String>,
    pub(crate) ca: Option<PathBuf>,
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) revoked: Option<PathBuf>,
    pub(crate) token: Option<String>,

    pub(crate) r: Option<u8>,
    pub(crate) w: Option<u8>,
    pub(crate) strict: bool,
    pub(crate) deadline_ms: Option<u64>,
    pub(crate) operation: Option<Hex>,
    pub(crate) retry: bool,
    pub(crate) session: Option<String>,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) content_type: Option<String>,
    pub(crate) tags: BTreeMap<String, String>,

    pub(crate) rule: u8,
    pub(crate) n: u8,
    pub(crate) versioning: bool,
    pub(crate) items: Vec<Item>,
    /// The keys of a batch, or the number of keys of a load.
    pub(crate) keys: Value,
    pub(crate) prefix: Hex,
    pub(crate) delimiter: Hex,
    pub(crate) limit: u32,
    pub(crate) quorum: bool,
    pub(crate) change: Value,
    pub(crate) revision: Option<Decimal>,
    pub(crate) size: usize,
    pub(crate) start: u64,
    pub(crate) end: Option<u64>,
    pub(crate) events: usize,
    pub(crate) state: Vec<(Hex, String)>,
    pub(crate) wait: bool,

    pub(crate) kind: String,
    pub(crate) requests: u64,
    pub(crate) in_flight: usize,
    pub(crate) value_bytes: usize,
}

pub(crate) fn parse<T: for<'de> Deserialize<'de>>(value: &Value) -> T {
    T::deserialize(value).expect("a value of the documented form")
}

/// The operation on a CRDT.
pub(crate) fn operation(change: &Value) -> Operation {
    let argument = &change[1];
    let elements = || parse::<Vec<Hex>>(argument).into_iter().map(|element| element.0).collect();
    match parse(&change[0]) {
        1 => Operation::Increment { by: parse::<Decimal>(argument).0 },
        2 => Operation::Decrement { by: parse::<Decimal>(argument).0 },
        3 => Operation::Add { elements: elements() },
        4 => Operation::Remove { elements: elements() },
        5 => Operation::Assign { value: parse::<Hex>(argument).0 },
        6_u8 => {
            let fields = parse::<Vec<(Hex, Value)>>(argument).into_iter();
            let changes =
                fields.map(|(name, it)| FieldChange { name: name.0, change: operation(&it) });
            Operation::Fields { changes: changes.collect() }
        }
        _ => Operation::Clear,
    }
}
