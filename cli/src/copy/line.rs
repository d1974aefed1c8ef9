//! The lines of an export.
//!
//! ```text
//! {"format":"kvorum-export","version":2,"ends":true,"buckets":[{"name":"default","rule":"siblings"}]}
//! {"bucket":"default","key":"greeting","value":"hello","written_ms":1700000000000,"content_type":"text/plain","tags":{"year":"2024"}}
//! {"bucket":"default","key_base64":"/w==","value_base64":"AP8=","expires_at_ms":1800000000000}
//! {"bucket":"default","key":"film","large":{"bytes":3,"hash":"..."}}
//! {"piece":"AAEC"}
//! {"end":4}
//! ```
//!
//! Keys and values are any bytes, as text or as base64. Siblings are consecutive lines of one key. A CRDT is exported as its `state`, which
//! an import merges with the stored state. Its readable value, `shows`, is for people and other programs. The bytes of large values follow
//! the last line of their key, in pieces, so that an import knows all siblings before it writes one. The last line counts the others, so
//! that an incomplete export is noticed. Other programs may omit both it and `ends`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_protocol::limits::{BUCKETS, INLINE_VALUE_BYTES, KEY_BYTES};
use kvorum_protocol::mergeable::{Joined, Operation, Stamped, State};
use kvorum_protocol::message::{ArgumentKind, Bucket, BucketSettings, GetValue};
use kvorum_protocol::{About, BucketName, Key, MergeRule, Versioning};
use kvorum_ring::ClassId;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

use crate::copy::import::lines::excerpt;
use crate::copy::write::fingerprint::Fingerprint;
use crate::copy::write::value::without_incomplete_tag;
use crate::terminal::encoding::{base64, from_base64};
use crate::terminal::output::units;

/// The value of `format` in the header line.
pub(crate) const FORMAT: &str = "kvorum-export";

/// The format version. Newer files are refused. Version 2 has metadata and large values.
const VERSION: u32 = 2;

/// The maximum bytes of a large value per line. It is small because dozens of lines are queued in memory.
pub(crate) const PIECE_BYTES: usize = 256 * 1024;

/// Renders the readable value of a CRDT, for the `shows` field.
pub(crate) type Shows = fn(&Joined) -> Map<String, Value>;

/// The header, which is the first line of an export.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Head {
    format: String,
    version: u32,
    /// Whether the export must end with a trailer that counts its lines.
    #[serde(default)]
    ends: bool,
    buckets: Vec<Described>,
}

/// A bucket's name and settings in the header.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Described {
    name: String,
    rule: String,
    #[serde(default)]
    class: u8,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    r: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    w: Option<u8>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ttl_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    versioning: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    erasure_code_over_bytes: Option<u32>,
}

/// Any line after the header: a value, a piece or the trailer.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Line {
    #[serde(skip_serializing_if = "Option::is_none")]
    bucket: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    large: Option<Large>,
    #[serde(skip_serializing_if = "Option::is_none")]
    piece: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stamp_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    written_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty", deserialize_with = "distinct_tags")]
    tags: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    shows: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    end: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    left_out: Option<u64>,
}

/// Reads tags. A plain map would silently drop one of two tags of the same name.
fn distinct_tags<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    struct Tags;
    impl<'de> Visitor<'de> for Tags {
        type Value = BTreeMap<String, String>;

        fn expecting(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            formatter.write_str("an object of tags")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut tags = BTreeMap::new();
            while let Some((name, value)) = map.next_entry()? {
                if tags.insert(name, value).is_some() {
                    return Err(A::Error::custom("the line has a tag twice"));
                }
            }
            Ok(tags)
        }
    }
    input.deserialize_map(Tags)
}

/// The JSON fields that identify the header line in every format version.
#[derive(Deserialize)]
struct Signature {
    format: Option<Value>,
    version: Option<Value>,
}

/// The placeholder for a large value in its line.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Large {
    bytes: u64,
    hash: String,
}

impl Large {
    /// Returns the fingerprint, after checking that the line has no inline value and that the merge rule supports large values.
    fn checked(&self, line: &Line, rule: MergeRule) -> Result<Fingerprint, &'static str> {
        if !rule.is_plain() {
            return Err("only siblings and consensus buckets have large values");
        }
        if line.value.is_some() || line.value_base64.is_some() || self.bytes == 0 {
            return Err("a large value has at least one byte, and all of them in pieces");
        }
        let hash =
            u128::from_str_radix(&self.hash, 16).map_err(|_| "its hash is not 32 hex digits")?;
        Ok(Fingerprint { bytes: self.bytes, hash })
    }
}

/// One value of a key.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Held {
    /// The stored bytes: a plain value, a timestamped value or a CRDT state.
    pub(crate) stored: Bytes,
    /// Set for a large value, whose bytes follow in pieces. `stored` is then empty.
    pub(crate) large: Option<Fingerprint>,
    /// The expiry time, in milliseconds since 1970.
    pub(crate) expires_at_ms: Option<u64>,
    /// Whether `stored` is a plain value, without the timestamp that the bucket may add.
    pub(crate) plain: bool,
    /// The value's metadata.
    pub(crate) about: About,
}

impl Held {
    /// A value that was read in its stored form.
    pub(crate) fn of(value: &GetValue, large: Option<Fingerprint>, rule: MergeRule) -> Held {
        let stored = value.value.clone();
        let about = without_incomplete_tag(value.about.clone()).without_lock();
        Held { stored, large, expires_at_ms: value.expires_at_ms, plain: rule.is_plain(), about }
    }

    /// Drops the ETag of an S3 object whose bytes were edited. Those of a large value are checked by its hash.
    fn without_outdated_digests(mut self) -> Held {
        if self.large.is_none() {
            self.about = kvorum_s3::without_outdated_digests(self.about, &self.stored);
        }
        self
    }

    /// A plain value without metadata.
    pub(crate) fn plain(bytes: impl Into<Bytes>) -> Held {
        Held {
            stored: bytes.into(),
            large: None,
            expires_at_ms: None,
            plain: true,
            about: About::default(),
        }
    }
}

/// A parsed line.
#[derive(Debug, PartialEq)]
pub(crate) enum Body {
    /// A value of a key.
    Holds(BucketName, Key, Held),
    /// The next bytes of a large value.
    Piece(Bytes),
    /// The trailer, which counts the preceding lines and the values that the export could not read.
    End { lines: u64, left_out: u64 },
}

/// The first line of an export of these buckets.
pub(crate) fn head(buckets: &[Bucket]) -> String {
    let described = |bucket: &Bucket| Described {
        name: bucket.name.as_str().to_owned(),
        rule: bucket.settings.rule.name().to_owned(),
        class: bucket.settings.class.0,
        r: bucket.settings.r,
        w: bucket.settings.w,
        ttl_ms: bucket.settings.ttl_ms,
        erasure_code_over_bytes: bucket.settings.inline_bytes,
        versioning: Some(bucket.settings.versioning())
            .filter(|it| *it != Versioning::Off)
            .map(|it| it.name().into()),
    };
    let buckets = buckets.iter().map(described).collect();
    text(&Head { format: FORMAT.to_owned(), version: VERSION, ends: true, buckets })
}

/// Parses the first line. Returns the buckets, and whether the export must have an end line.
///
/// # Errors
/// The line is not a valid header, or its format version is too new.
pub(crate) fn read_head(text: &str) -> Result<(Vec<Bucket>, bool), String> {
    let signature: Signature = serde_json::from_str(text).map_err(|error| not_json(&error))?;
    if signature.format.is_none_or(|format| format != FORMAT) {
        return Err(format!(
            "this is JSON, but not an export. An export has one object per value, after this first line: {{\"format\":\"{FORMAT}\",\"version\":{VERSION},\"buckets\":[{{\"name\":\"default\",\"rule\":\"siblings\"}}]}}"
        ));
    }
    let Some(version) = signature.version.as_ref().and_then(Value::as_u64) else {
        return Err(format!(
            "the export's version must be a whole number without quotation marks: \"version\":{VERSION}"
        ));
    };
    if version > VERSION.into() {
        return Err(
            "the export has a newer format: import it with the kv that created it".to_owned()
        );
    }
    let head: Head = serde_json::from_str(text).map_err(|error| not_json(&error))?;
    if head.buckets.len() > BUCKETS {
        return Err(format!("the export has more than the limit of {BUCKETS} buckets"));
    }
    let buckets: Vec<Bucket> = head.buckets.into_iter().map(bucket).collect::<Result<_, _>>()?;
    let mut names = BTreeSet::new();
    if let Some(twice) = buckets.iter().find(|bucket| !names.insert(&bucket.name)) {
        return Err(format!("bucket {} is listed twice. Remove one", twice.name));
    }
    Ok((buckets, head.ends))
}

fn bucket(described: Described) -> Result<Bucket, String> {
    let name = described
        .name
        .parse()
        .map_err(|invalid| format!("{}: {invalid}", excerpt(&described.name)))?;
    let rule = MergeRule::ALL.into_iter().find(|rule| rule.name() == described.rule);
    let rule =
        rule.ok_or_else(|| format!("no merge rule is called {}", excerpt(&described.rule)))?;
    let Described { class, r, w, ttl_ms, erasure_code_over_bytes: inline_bytes, .. } = described;
    let class = ClassId(class);
    let versioning = described.versioning.map(|it| {
        Versioning::named(&it).ok_or_else(|| format!("versioning cannot be {}", excerpt(&it)))
    });
    let settings = BucketSettings { class, rule, r, w, ttl_ms, inline_bytes, ..Default::default() };
    Ok(Bucket {
        name,
        settings: versioning
            .transpose()?
            .into_iter()
            .fold(settings, BucketSettings::with_versioning),
    })
}

/// Formats one value of a key as a line. `shows` renders the readable value of a CRDT state.
pub(crate) fn holds(
    bucket: &Bucket,
    key: &Key,
    held: &Held,
    shows: Shows,
) -> Result<String, String> {
    let (key, key_base64) = text_or_base64(key.as_bytes());
    let description = held.about.description.as_deref().cloned().unwrap_or_default();
    let mut line = Line {
        bucket: Some(bucket.name.plain().to_string()),
        key,
        key_base64,
        large: held
            .large
            .map(|Fingerprint { bytes, hash }| Large { bytes, hash: format!("{hash:032x}") }),
        expires_at_ms: held.expires_at_ms,
        written_ms: held.about.written_ms,
        tags: description.tags.into_iter().map(|tag| (tag.name, tag.value)).collect(),
        content_type: description.content_type,
        ..Line::default()
    };
    match bucket.settings.rule {
        MergeRule::Siblings | MergeRule::Consensus if held.large.is_some() => {}
        MergeRule::Siblings | MergeRule::Consensus => {
            (line.value, line.value_base64) = text_or_base64(&held.stored)
        }
        MergeRule::LossyLww => {
            let stamped = Stamped::decode(held.stored.clone()).map_err(|bad| bad.to_string())?;
            line.stamp_ms = Some(stamped.at_ms);
            (line.value, line.value_base64) = text_or_base64(&stamped.value);
        }
        _ => {
            let state = State::decode(held.stored.clone()).map_err(|bad| bad.to_string())?;
            line.shows = Some(shows(&state.shown()));
            line.state = Some(base64(&held.stored));
        }
    }
    Ok(text(&line))
}

/// Formats a piece of a large value as a line.
pub(crate) fn piece(bytes: &[u8]) -> String {
    text(&Line { piece: Some(base64(bytes)), ..Line::default() })
}

/// The trailer, which counts the preceding lines.
pub(crate) fn end(lines: u64, left_out: u64) -> String {
    text(&Line {
        end: Some(lines),
        left_out: (left_out > 0).then_some(left_out),
        ..Line::default()
    })
}

/// Parses a line after the header, which listed `buckets`. `shows` renders a CRDT state, to check it against the line's `shows` field.
///
/// # Errors
/// The line is invalid.
pub(crate) fn read(text: &str, buckets: &[Bucket], shows: Shows) -> Result<Body, String> {
    let mut line: Line = serde_json::from_str(text).map_err(|error| match read_head(text) {
        Ok(_) => "a second export begins here. Import one export at a time".to_owned(),
        Err(_) => not_json(&error),
    })?;
    if let Some(lines) = line.end.take() {
        let end = Body::End { lines, left_out: line.left_out.take().unwrap_or(0) };
        let is_alone = line == Line::default();
        return is_alone.then_some(end).ok_or("end must be alone in its line".into());
    }
    if let Some(piece) = line.piece.take() {
        let piece = from_base64(piece.as_bytes()).filter(|_| line == Line::default());
        return Ok(Body::Piece(piece.ok_or("a piece is base64, and alone in its line")?.into()));
    }
    let name = line.bucket.as_deref();
    let bucket = match (name, buckets) {
        (None, [only]) => only,
        (None, _) => {
            return Err(
                "the line has no bucket, and the first line does not list exactly one".to_owned()
            );
        }
        (Some(name), _) => buckets
            .iter()
            .find(|bucket| bucket.name.as_str() == name)
            .ok_or_else(|| format!("the first line does not list bucket {}", excerpt(name)))?,
    };
    let rule = bucket.settings.rule;
    let large = line.large.as_ref().map(|large| large.checked(&line, rule)).transpose()?;
    let key = bytes("key", line.key, line.key_base64)?;
    let key = self::key(key.ok_or("the line has no key. Add key or key_base64")?)?;
    let value = bytes("value", line.value, line.value_base64)?.or(large.map(|_| Vec::new()));
    let expires_at_ms = line.expires_at_ms;
    let about = without_incomplete_tag(about(line.written_ms, line.content_type, line.tags)?);
    let held = match (value, line.state) {
        (Some(value), None) if rule == MergeRule::LossyLww && value.len() > INLINE_VALUE_BYTES => {
            let limit = units::bytes(INLINE_VALUE_BYTES as u64);
            return Err(format!("the value exceeds the limit of {limit} in a lossy-lww bucket"));
        }
        (Some(value), None) if line.shows.is_none() && !rule.is_mergeable() => {
            match line.stamp_ms {
                Some(at_ms) if rule == MergeRule::LossyLww => {
                    let stored = Stamped { at_ms, value: value.into() }.encode();
                    Held { stored, large, expires_at_ms, plain: false, about }
                }
                Some(_) => return Err("only values of a lossy-lww bucket have a stamp".to_owned()),
                None => Held { large, expires_at_ms, about, ..Held::plain(value) }
                    .without_outdated_digests(),
            }
        }
        (None, Some(state)) if rule.is_mergeable() => {
            if expires_at_ms.is_some() || line.stamp_ms.is_some() || about.description.is_some() {
                return Err(format!(
                    "a {} has no expiry, stamp, content type or tags",
                    rule.name()
                ));
            }
            let stored = state_of(rule, &state, line.shows.as_ref(), shows)?;
            Held { stored, large, expires_at_ms: None, plain: false, about }
        }
        (None, None) if !rule.is_mergeable() => {
            return Err("the line has no value. Add value or value_base64".to_owned());
        }
        _ => {
            return Err(wrong_members(bucket));
        }
    };
    Ok(Body::Holds(bucket.name.clone(), key, held))
}

/// Says which members the lines of a bucket must have.
fn wrong_members(bucket: &Bucket) -> String {
    let rule = bucket.settings.rule;
    let members = match rule.is_mergeable() {
        true => "need state, and cannot have value",
        false => "need value, and cannot have state or shows",
    };
    format!("lines of the {} bucket {} {members}", rule.name(), bucket.name)
}

/// The key of a line or row.
///
/// # Errors
/// It is empty or too long.
pub(crate) fn key(bytes: Vec<u8>) -> Result<Key, String> {
    let length = bytes.len();
    Key::new(bytes).map_err(|_| match length {
        0 => "the key is empty".to_owned(),
        _ => format!("the key exceeds the limit of {}", units::bytes(KEY_BYTES as u64)),
    })
}

/// Validates a line's metadata.
fn about(
    written_ms: Option<u64>,
    content_type: Option<String>,
    tags: BTreeMap<String, String>,
) -> Result<About, String> {
    let about = About { written_ms, ..About::described(content_type, tags) };
    match about.is_valid() {
        true => Ok(about),
        false => Err(ArgumentKind::About.to_string()),
    }
}

/// Decodes a CRDT state, and checks that it matches the merge rule and `said`, the line's `shows` field.
fn state_of(
    rule: MergeRule,
    text: &str,
    said: Option<&Map<String, Value>>,
    shows: Shows,
) -> Result<Bytes, String> {
    let stored = Bytes::from(from_base64(text.as_bytes()).ok_or("its state is not base64")?);
    let state =
        State::decode(stored.clone()).map_err(|bad| format!("its state is damaged: {bad}"))?;
    if !rule.takes(&Operation::Join { state: stored.clone() }) {
        return Err(format!("its state is not that of a {}", rule.name()));
    }
    match said {
        Some(said) if *said != shows(&state.shown()) => Err(
            "\"shows\" does not match \"state\", and only the state is imported. Remove \"shows\", and change the value in the cluster instead".to_owned(),
        ),
        _ => Ok(state.encode()),
    }
}

fn text(line: &impl Serialize) -> String {
    serde_json::to_string(line).expect("text, numbers and lists")
}

fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text.to_owned()), None),
        Err(_) => (None, Some(base64(bytes))),
    }
}

fn bytes(
    name: &str,
    text: Option<String>,
    encoded: Option<String>,
) -> Result<Option<Vec<u8>>, String> {
    match (text, encoded) {
        (Some(_), Some(_)) => Err(format!("it has both {name} and {name}_base64")),
        (Some(text), None) => Ok(Some(text.into_bytes())),
        (None, Some(encoded)) => match from_base64(encoded.as_bytes()) {
            Some(bytes) => Ok(Some(bytes)),
            None => Err(format!("its {name}_base64 is not base64 (RFC 4648)")),
        },
        (None, None) => Ok(None),
    }
}

/// Rewords a serde error, whose position is relative to the start of the JSON object and not of the file.
fn not_json(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let cause = excerpt(message.rsplit_once(" at line ").map_or(&message[..], |(cause, _)| cause));
    match (error.line(), error.column()) {
        (_, 0) => cause,
        (1, column) => format!("{cause}, at character {column}"),
        (line, column) => format!("{cause}, at character {column} of the object's line {line}"),
    }
}
