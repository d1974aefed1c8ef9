//! Checks `messages.json`, from which clients generate their codecs, against the Rust types, the vectors and the specification.
//!
//! The Rust types are probed from outside: a test builds messages from the description, and sees which of them decode, and to what.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Debug;
use std::fs;

use bytes::Bytes;
use kvorum_protocol::codec::{DecodeError, Wire, Writer, decode, encode};
use kvorum_protocol::message::{Greeting, Request, Response};
use serde::Deserialize;
use serde_json::Value;

use crate::readable::Readable;
use crate::specification::{path, read};

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Field {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    #[serde(default, deserialize_with = "present")]
    default: Option<Value>,
}

/// Tells a default of null from no default.
fn present<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Value>, D::Error> {
    Value::deserialize(from).map(Some)
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Variant {
    tag: u64,
    name: String,
    #[serde(rename = "struct")]
    inlined: Option<String>,
    #[serde(default)]
    fields: Vec<Field>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Type {
    fields: Vec<Field>,
    variants: Vec<Variant>,
    open: bool,
}

/// A struct, or one variant of a choice.
#[derive(Clone)]
struct Shape {
    name: String,
    tag: Option<u64>,
    fields: Vec<Field>,
}

/// The way from a message to a type: each shape on it, with the index of the field that leads on.
#[derive(Clone)]
struct Route {
    root: &'static str,
    steps: Vec<(Shape, usize)>,
}

/// A decoded message: its debug form, and its bytes when it is encoded again.
type Decoded = Result<(String, Bytes), DecodeError>;

#[derive(Deserialize)]
struct Description(BTreeMap<String, Type>);

/// A type without the marks for nil and for lists.
fn bare(kind: &str) -> &str {
    let kind = kind.trim_end_matches('?');
    kind.strip_prefix('[').map_or(kind, |list| bare(&list[..list.len() - 1]))
}

/// A value of the type `kind` that consists of `element`.
fn enclose(kind: &str, element: Readable) -> Readable {
    match kind.trim_end_matches('?').strip_prefix('[') {
        Some(list) => Readable::List(vec![enclose(&list[..list.len() - 1], element)]),
        None => element,
    }
}

fn fixed_length(kind: &str) -> Option<usize> {
    let length = kind.strip_prefix("bytes[").and_then(|rest| rest.strip_suffix(']')?.parse().ok());
    length.or((kind == "node id").then_some(16))
}

fn bytes_of(value: &Readable) -> Bytes {
    let mut bytes = Vec::new();
    value.write(false, &mut Writer::new(&mut bytes));
    bytes.into()
}

fn default_value(default: &Value) -> Readable {
    match default.as_str() {
        Some(text) => Readable::Bytes(text.into()),
        None => Readable::deserialize(default).expect("a default"),
    }
}

impl Shape {
    fn with(&self, fields: Vec<Readable>) -> Readable {
        Readable::List(self.tag.map(Readable::Uint).into_iter().chain(fields).collect())
    }
}

impl Description {
    fn load() -> Description {
        serde_json::from_str(&read("messages.json")).expect("a description")
    }

    fn shapes(&self, name: &str) -> Vec<Shape> {
        let Type { fields, variants, .. } = &self.0[name];
        if variants.is_empty() {
            return vec![Shape { name: name.to_owned(), tag: None, fields: fields.clone() }];
        }
        let shape = |variant: &Variant| Shape {
            name: format!("{name}::{}", variant.name),
            tag: Some(variant.tag),
            fields: variant
                .inlined
                .as_ref()
                .map_or(&variant.fields, |it| &self.0[it].fields)
                .clone(),
        };
        variants.iter().map(shape).collect()
    }

    /// The shortest route to each type.
    fn routes(&self) -> BTreeMap<String, Route> {
        let start = |root| (String::from(root), Route { root, steps: Vec::new() });
        let mut queue = VecDeque::from(["Greeting", "Request", "Response"].map(start));
        let mut routes = BTreeMap::new();
        while let Some((name, route)) = queue.pop_front() {
            if !self.0.contains_key(&name) || routes.contains_key(&name) {
                continue;
            }
            for shape in self.shapes(&name) {
                for (index, field) in shape.fields.iter().enumerate() {
                    let mut longer = route.clone();
                    longer.steps.push((shape.clone(), index));
                    queue.push_back((bare(&field.kind).to_owned(), longer));
                }
            }
            routes.insert(name, route);
        }
        routes
    }

    fn sample(&self, kind: &str) -> Readable {
        let element = match bare(kind) {
            // A vector clock has pairs of numbers.
            "u64" if kind == "[u64]" => return Readable::List(vec![Readable::Uint(2); 2]),
            "u8" | "u16" | "u32" | "u64" => Readable::Uint(2),
            "bool" => Readable::Bool(true),
            "text" => Readable::Text("a".to_owned()),
            "bytes" | "key" | "bucket name" => Readable::Bytes(b"abc".into()),
            other => match fixed_length(other) {
                Some(length) => Readable::Bytes(vec![7; length]),
                None => {
                    let first = &self.shapes(other)[0];
                    first.with(self.samples(first))
                }
            },
        };
        enclose(kind, element)
    }

    fn samples(&self, shape: &Shape) -> Vec<Readable> {
        shape.fields.iter().map(|field| self.sample(&field.kind)).collect()
    }

    /// The message that has `value` at the end of a route.
    fn message(&self, route: &Route, value: Readable) -> Bytes {
        let message = route.steps.iter().rev().fold(value, |value, (shape, index)| {
            let mut fields = self.samples(shape);
            fields[*index] = enclose(&shape.fields[*index].kind, value);
            shape.with(fields)
        });
        bytes_of(&message)
    }

    fn decode(&self, route: &Route, value: Readable) -> Decoded {
        fn through<T: Wire + Debug>(bytes: Bytes) -> Decoded {
            decode::<T>(bytes).map(|message| (format!("{message:?}"), encode(&message)))
        }
        let bytes = self.message(route, value);
        match route.root {
            "Greeting" => through::<Greeting>(bytes),
            "Request" => through::<Request>(bytes),
            _ => through::<Response>(bytes),
        }
    }

    /// Where the Rust types differ from the description.
    fn differences(&self) -> Vec<String> {
        let mut found = Vec::new();
        for (name, route) in self.routes() {
            for shape in self.shapes(&name) {
                let differences = self.differences_of_shape(&route, &shape);
                found.extend(differences.iter().map(|it| format!("{}: {it}", shape.name)));
            }
            let wrong = self.wrong_tags(&route, &self.0[&name]);
            found.extend(wrong.iter().map(|tag| format!("{name}: the tag {tag}")));
        }
        found
    }

    fn differences_of_shape(&self, route: &Route, shape: &Shape) -> Vec<String> {
        let samples = self.samples(shape);
        let decode = |fields: Vec<Readable>| self.decode(route, shape.with(fields));
        let whole = self.message(route, shape.with(samples.clone()));
        if !decode(samples.clone()).is_ok_and(|(_, again)| again == whole) {
            return vec!["the fields".to_owned()];
        }
        let mut found = Vec::new();
        for (index, field) in shape.fields.iter().enumerate() {
            let shorter = decode(samples[..index].to_vec());
            let defaults =
                shape.fields[index..].iter().map(|it| it.default.as_ref().map(default_value));
            let has_default_right = match defaults.collect::<Option<Vec<Readable>>>() {
                Some(defaults) => {
                    shorter.is_ok() && shorter == decode([&samples[..index], &defaults].concat())
                }
                None => shorter.is_err(),
            };
            let accepts = |value: Readable| {
                let mut fields = samples.clone();
                fields[index] = value;
                decode(fields).is_ok()
            };
            let has_type_right = accepts(Readable::Nil) == field.kind.ends_with('?')
                && boundaries(&field.kind)
                    .into_iter()
                    .all(|(value, is_valid)| accepts(value) == is_valid);
            found.extend((!has_default_right).then(|| format!("the default of {}", field.name)));
            found.extend((!has_type_right).then(|| format!("the type of {}", field.name)));
        }
        found
    }

    /// The tags that only one side knows. Open choices name an unknown tag `Other` or `Unknown`, with the number.
    fn wrong_tags(&self, route: &Route, choice: &Type) -> Vec<u64> {
        let is_wrong = |tag: &u64| {
            let decoded = self.decode(route, Readable::List(vec![Readable::Uint(*tag)]));
            let is_unknown = match decoded {
                Ok((text, _)) if choice.open => {
                    ["Other", "Unknown"].iter().any(|name| text.contains(&format!("{name}({tag})")))
                }
                Err(DecodeError::UnknownTag(_)) => !choice.open,
                _ => false,
            };
            is_unknown == choice.variants.iter().any(|variant| variant.tag == *tag)
        };
        (1..128).filter(|_| !choice.variants.is_empty()).filter(is_wrong).collect()
    }

    /// Checks the names in the readable form of a vector. An older vector lacks the newest fields.
    fn check_names(&self, value: &Value, kind: &str, file: &str) {
        let name = bare(kind);
        match value {
            _ if !self.0.contains_key(name) => {}
            Value::Array(all) => all.iter().for_each(|it| self.check_names(it, name, file)),
            Value::Object(named) => {
                let tag = named.get("tag").and_then(Value::as_u64);
                let Some(shape) = self.shapes(name).into_iter().find(|it| it.tag == tag) else {
                    return assert!(self.0[name].open, "{file}: {name} has no tag {tag:?}");
                };
                let count = named.keys().filter(|it| !["tag", "request_id"].contains(&it.as_str()));
                for field in &shape.fields[..count.count()] {
                    let value = named.get(&field.name);
                    let value = value.unwrap_or_else(|| panic!("{file} lacks {}", field.name));
                    self.check_names(value, &field.kind, file);
                }
            }
            other => assert!(other.is_null(), "{file}: {other} is no {name}"),
        }
    }
}

/// Values at the limits of a type, each with whether it is valid.
fn boundaries(kind: &str) -> Vec<(Readable, bool)> {
    let around = |most: u64| vec![(Readable::Uint(most), true), (Readable::Uint(most + 1), false)];
    let bytes = |bytes: &[u8]| Readable::Bytes(bytes.into());
    let boundaries = match bare(kind) {
        "u8" => around(u8::MAX.into()),
        "u16" => around(u16::MAX.into()),
        "u32" => around(u32::MAX.into()),
        "u64" if kind != "[u64]" => vec![(Readable::Uint(1 << 40), true)],
        "bytes" => vec![(bytes(b""), true)],
        "key" => vec![(bytes(b""), false), (bytes(b"\0"), true)],
        "bucket name" => vec![(bytes(b"\0"), false)],
        other => Vec::from_iter(fixed_length(other).map(|it| (bytes(&vec![7; it + 1]), false))),
    };
    boundaries.into_iter().map(|(value, is_valid)| (enclose(kind, value), is_valid)).collect()
}

#[test]
fn the_rust_types_decode_what_is_described_and_nothing_else() {
    let description = Description::load();
    assert_eq!(description.differences(), [""; 0]);
    let variants = description.0.values().flat_map(|it| &it.variants);
    let mut used = BTreeSet::from_iter(description.routes().into_keys());
    used.extend(variants.filter_map(|variant| variant.inlined.clone()));
    assert_eq!(used, description.0.into_keys().collect(), "every type is part of a message");
}

#[test]
fn each_kind_of_mistake_in_the_description_is_found() {
    type Mistake = fn(&mut Type);
    let mistakes: [(&str, Mistake, &str); 7] = [
        ("Options", |it| drop(it.fields.pop()), "Options: the fields"),
        ("Options", |it| it.fields[1].kind = "u16?".into(), "Options: the type of r"),
        ("Options", |it| it.fields[2].kind = "u8".into(), "Options: the type of w"),
        (
            "Options",
            |it| it.fields[4].default = Some(false.into()),
            "Options: the default of sloppy",
        ),
        ("Options", |it| it.fields[6].default = None, "Options: the default of retry"),
        ("Limit", |it| drop(it.variants.remove(1)), "Limit: the tag 2"),
        ("Replaces", |it| it.open = true, "Replaces: the tag 7"),
    ];
    for (name, mistake, expected) in mistakes {
        let mut description = Description::load();
        mistake(description.0.get_mut(name).expect("a type"));
        assert!(description.differences().iter().any(|it| it == expected), "{expected}");
    }
}

#[test]
fn the_vectors_have_the_described_names() {
    let (description, mut count) = (Description::load(), 0);
    for entry in fs::read_dir(path("vectors")).expect("the vectors") {
        let file = format!("vectors/{}", entry.expect("a file").file_name().display());
        let vector: Value = serde_json::from_str(&read(&file)).unwrap_or_default();
        if let Some(root) = vector["message"].as_str() {
            let root = root[..1].to_uppercase() + &root[1..];
            description.check_names(&vector["frame"], &root, &file);
            count += 1;
        }
    }
    assert!(count > 200, "only {count} vectors");
}

/// The cells of each table of fields, without its first two lines, and whether it has a column for the defaults.
fn tables(text: &str) -> Vec<(Vec<Vec<&str>>, bool)> {
    let blocks = text.split("\n\n").filter(|block| block.starts_with("| # | field | type |"));
    let table = |block: &'_ str| block.starts_with("| # | field | type | default |");
    let cells = |block| {
        let rows = str::lines(block).skip(2);
        rows.map(|row| row.split('|').skip(2).map(|it| it.trim_matches([' ', '`'])).collect())
            .collect()
    };
    blocks.map(|block| (cells(block), table(block))).collect()
}

#[test]
fn the_specification_has_the_described_fields() {
    let (description, text) = (Description::load(), read("README.md"));
    let shapes = Vec::from_iter(description.0.keys().flat_map(|name| description.shapes(name)));
    for field in shapes.iter().flat_map(|shape| &shape.fields) {
        let forms =
            ["`{}`", "`{}: ", "[{}: ", ", {}: "].map(|form| form.replace("{}", &field.name));
        assert!(forms.iter().any(|it| text.contains(it)), "the specification lacks {}", field.name);
    }
    // The layout travels as bytes, so it is no message.
    let tables = tables(&text).into_iter().filter(|(rows, _)| rows[0][0] != "format");
    let mut count = 0;
    for (rows, has_defaults) in tables {
        let is_described = |(row, field): (&Vec<&str>, &Field)| {
            row[0] == field.name
                && row[1] == field.kind
                && (!has_defaults || (row[2] == "required") == field.default.is_none())
        };
        let mut same_length = shapes.iter().filter(|shape| shape.fields.len() == rows.len());
        let is_found = same_length.any(|shape| rows.iter().zip(&shape.fields).all(is_described));
        assert!(is_found, "no type has the fields of this table: {rows:?}");
        count += 1;
    }
    assert!(count > 25, "only {count} tables");
}
