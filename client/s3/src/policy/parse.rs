//! Reads a policy's JSON. Anything that the gateway would not evaluate as Amazon does refuses the whole policy, and the error names it.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value, json};

use super::actions::{self, ACTIONS};
use super::{Condition, Effect, Policy, Statement, Test, TextKey, names_action};
use crate::planted::Planted;

const VERSIONS: [&str; 2] = ["2012-10-17", "2008-10-17"];
const USER_PREFIX: &str = "arn:aws:iam:::user/";
const RESOURCE_PREFIX: &str = "arn:aws:s3:::";

const OPERATORS: &str = "StringEquals, StringNotEquals, StringLike, StringNotLike, IpAddress, NotIpAddress, Bool and Null";
const KEYS: &str = "The string operators and Null take s3:prefix and s3:x-amz-server-side-encryption, the address operators take \
    aws:SourceIp, and Bool takes aws:SecureTransport";

/// The error is a message for the policy's author.
type Parsed<T> = Result<T, String>;

/// Parses a policy. With the name of its `bucket`, resources must name that. A stored policy is read without, because a restore may have
/// given it to a bucket of another name.
pub(crate) fn parse(text: &[u8], bucket: Option<&str>) -> Parsed<Policy> {
    let not_json = |error: serde_json::Error| format!("The policy is not valid JSON: {error}");
    if !Planted::PolicyIgnoresFields.is_armed() {
        serde_json::from_slice::<UniqueFields>(text).map_err(not_json)?;
    }
    let document: Value = serde_json::from_slice(text).map_err(not_json)?;
    let fields = fields_of(&document, "The policy", &["Version", "Id", "Statement"])?;
    if fields.get("Version").is_some_and(|it| !VERSIONS.iter().any(|known| it == known)) {
        return Err(format!("Version must be \"{}\"", VERSIONS[0]));
    }
    check_label(fields, "Id")?;
    let mut statements = Vec::new();
    for (value, number) in one_or_more(fields, "Statement")?.iter().zip(1..) {
        let name = match value.get("Sid").and_then(Value::as_str) {
            Some(id) if !id.is_empty() => format!("{number} ({id})"),
            _ => format!("{number}"),
        };
        let parsed = statement(value, name.clone(), bucket);
        statements.push(parsed.map_err(|error| format!("Statement {name}: {error}"))?);
    }
    Ok(Policy { statements })
}

/// A policy with the Deny statements of these stored ones, each once; empty if there is none.
pub(crate) fn only_denials(policies: [&[u8]; 2]) -> Vec<u8> {
    let mut denials = Vec::new();
    for policy in policies {
        let Ok(Value::Object(fields)) = serde_json::from_slice(policy) else { continue };
        for statement in one_or_more(&fields, "Statement").unwrap_or_default() {
            if statement["Effect"] == "Deny" && !denials.contains(statement) {
                denials.push(statement.clone());
            }
        }
    }
    if denials.is_empty() {
        return Vec::new();
    }
    json!({ "Version": VERSIONS[0], "Statement": denials }).to_string().into_bytes()
}

fn statement(value: &Value, name: String, bucket: Option<&str>) -> Parsed<Statement> {
    let known = ["Sid", "Effect", "Principal", "Action", "Resource", "Condition"];
    let fields = fields_of(value, "A statement", &known)?;
    check_label(fields, "Sid")?;
    let effect = match fields.get("Effect").and_then(Value::as_str) {
        Some("Allow") => Effect::Allow,
        Some("Deny") => Effect::Deny,
        _ => return Err("Effect must be \"Allow\" or \"Deny\"".to_owned()),
    };
    let mut statement = Statement {
        name,
        effect,
        names_everyone: false,
        access_keys: Vec::new(),
        actions: Vec::new(),
        names_bucket: false,
        objects: Vec::new(),
        conditions: Vec::new(),
    };
    for principal in principals(fields)? {
        match principal.strip_prefix(USER_PREFIX) {
            Some(access_key) => statement.access_keys.push(access_key.to_owned()),
            None if principal == "*" => statement.names_everyone = true,
            None => {
                return Err(format!(
                    "Principal {principal} is neither * nor {USER_PREFIX}ACCESS_KEY"
                ));
            }
        }
    }
    for resource in texts(fields, "Resource")? {
        match object_pattern(&resource, bucket)? {
            Some(pattern) => statement.objects.push(pattern.to_owned()),
            None => statement.names_bucket = true,
        }
    }
    for action in texts(fields, "Action")? {
        statement.actions.push(action_pattern(&action, &statement)?);
    }
    if let Some(operators) = fields.get("Condition") {
        statement.conditions = conditions(operators)?;
    }
    Ok(statement)
}

/// A misplaced bracket could put a statement into a label.
fn check_label(fields: &Map<String, Value>, name: &str) -> Parsed<()> {
    match fields.get(name) {
        None | Some(Value::String(_)) => Ok(()),
        Some(_) => Err(format!("{name} must be a string")),
    }
}

fn principals(statement: &Map<String, Value>) -> Parsed<Vec<String>> {
    match statement.get("Principal") {
        Some(everyone) if everyone == "*" => Ok(vec!["*".to_owned()]),
        Some(named @ Value::Object(_)) => texts(fields_of(named, "Principal", &["AWS"])?, "AWS"),
        _ => Err("Principal must be \"*\" or {\"AWS\": ...}".to_owned()),
    }
}

/// The pattern for keys in a resource; `None` if it is the bucket itself.
fn object_pattern<'a>(resource: &'a str, bucket: Option<&str>) -> Parsed<Option<&'a str>> {
    let path = resource.strip_prefix(RESOURCE_PREFIX).unwrap_or_default();
    let (name, pattern) = match path.split_once('/') {
        Some((name, pattern)) => (name, Some(pattern)),
        None => (path, None),
    };
    if name.is_empty() || bucket.is_some_and(|bucket| bucket != name) || pattern == Some("") {
        let own = format!("{RESOURCE_PREFIX}{}", bucket.unwrap_or("BUCKET"));
        return Err(format!("Resource {resource} is neither {own} nor {own}/PATTERN"));
    }
    Ok(pattern)
}

/// Refuses an action that could never have an effect in this statement.
fn action_pattern(action: &str, statement: &Statement) -> Parsed<String> {
    let lowercase = action.to_ascii_lowercase();
    let pattern = match lowercase.strip_prefix("s3:") {
        Some(pattern) => pattern,
        None if action == "*" => action,
        None => return Err(format!("Action {action} does not begin with s3:")),
    };
    let matched = Vec::from_iter(ACTIONS.iter().filter(|it| names_action(pattern, it.name)));
    let has_resource = |action: &&actions::Action| match action.need.object() {
        Some(_) => !statement.objects.is_empty(),
        None => statement.names_bucket,
    };
    let fault = match matched[..] {
        [] if actions::OF_OWNER.iter().any(|name| names_action(pattern, name)) => {
            "is never decided by a policy: it needs a grant of read,write,admin"
        }
        [] => "is not implemented",
        [only] if only.name == actions::BYPASS_GOVERNANCE && statement.effect == Effect::Allow => {
            "cannot be allowed by a policy: it needs a grant of unlock"
        }
        _ if !matched.iter().any(has_resource) => "does not apply to any Resource of the statement",
        _ => return Ok(pattern.to_owned()),
    };
    Err(format!("Action {action} {fault}"))
}

fn conditions(operators: &Value) -> Parsed<Vec<Condition>> {
    let operators = operators.as_object().ok_or("Condition must be an object")?;
    let mut conditions = Vec::new();
    for (operator, keys) in operators {
        let keys = keys.as_object().filter(|keys| !keys.is_empty());
        let keys =
            keys.ok_or_else(|| format!("Condition {operator} must be an object with keys"))?;
        for key in keys.keys() {
            conditions.push(condition(operator, key, texts(keys, key)?)?);
        }
    }
    Ok(conditions)
}

fn condition(operator: &str, key: &str, values: Vec<String>) -> Parsed<Condition> {
    let lowercase = key.to_ascii_lowercase();
    let text_key = match &*lowercase {
        "s3:prefix" => Some(TextKey::Prefix),
        "s3:x-amz-server-side-encryption" => Some(TextKey::Encryption),
        _ => None,
    };
    let test = match operator {
        "StringEquals" | "StringNotEquals" => text_key.map(|key| Test::Equals(key, values)),
        "StringLike" | "StringNotLike" => text_key.map(|key| Test::Like(key, values)),
        "Null" => {
            let is_absent = boolean(key, &values)?;
            text_key.map(|key| Test::IsAbsent(key, is_absent))
        }
        "IpAddress" | "NotIpAddress" if lowercase == "aws:sourceip" => {
            Some(Test::SourceIp(values.iter().map(|it| network(it)).collect::<Parsed<_>>()?))
        }
        "Bool" if lowercase == "aws:securetransport" => {
            Some(Test::SecureTransport(boolean(key, &values)?))
        }
        "IpAddress" | "NotIpAddress" | "Bool" => None,
        _ => return Err(format!("Condition {operator} is not implemented. There are {OPERATORS}")),
    };
    let test = test
        .ok_or_else(|| format!("Condition key {key} is not implemented for {operator}. {KEYS}"))?;
    Ok(Condition { test, is_negated: operator.contains("Not") })
}

fn boolean(key: &str, values: &[String]) -> Parsed<bool> {
    let only = if let [only] = values { only.to_ascii_lowercase().parse().ok() } else { None };
    only.ok_or_else(|| format!("The value of {key} must be true or false"))
}

/// Parses an IP address or a network.
///
/// # Errors
/// A message, also for what is probably a typing error, or could never match.
pub fn network(text: &str) -> Result<IpNet, String> {
    let Ok(network) = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from)) else {
        return Err(format!("{text} is neither an IP address nor a network such as 10.0.0.0/8"));
    };
    if network.addr() != network.addr().to_canonical() {
        return Err(format!("{text} would never match: write it as IPv4"));
    }
    if network != network.trunc() {
        return Err(format!(
            "{text} has bits beyond its prefix: its network is {}",
            network.trunc()
        ));
    }
    Ok(network)
}

fn fields_of<'a>(value: &'a Value, what: &str, known: &[&str]) -> Parsed<&'a Map<String, Value>> {
    let fields = value.as_object().ok_or_else(|| format!("{what} must be an object"))?;
    match fields.keys().find(|name| !known.contains(&name.as_str())) {
        Some(name) if !Planted::PolicyIgnoresFields.is_armed() => {
            Err(format!("{name} is not implemented. {what} can have {}", known.join(", ")))
        }
        _ => Ok(fields),
    }
}

/// A field that is one value or a list of them.
fn one_or_more<'a>(fields: &'a Map<String, Value>, name: &str) -> Parsed<&'a [Value]> {
    match fields.get(name) {
        None => Err(format!("{name} is missing")),
        Some(Value::Array(values)) if values.is_empty() => Err(format!("{name} is an empty list")),
        Some(Value::Array(values)) => Ok(values),
        Some(value) => Ok(std::slice::from_ref(value)),
    }
}

fn texts(fields: &Map<String, Value>, name: &str) -> Parsed<Vec<String>> {
    let text = |value: &Value| match value {
        Value::String(text) if text.contains("${") => {
            Err(format!("{name} has a variable, and those are not implemented: {text}"))
        }
        Value::String(text) => Ok(text.clone()),
        Value::Bool(flag) => Ok(flag.to_string()),
        _ => Err(format!("{name} must be a string or a list of strings")),
    };
    one_or_more(fields, name)?.iter().map(text).collect()
}

/// Any JSON in which no object repeats a field. `serde_json` would keep the last one, and so drop a Deny.
struct UniqueFields;

impl<'de> Deserialize<'de> for UniqueFields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<UniqueFields, D::Error> {
        deserializer.deserialize_any(UniqueFields)
    }
}

impl<'de> Visitor<'de> for UniqueFields {
    type Value = UniqueFields;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object, a list, a string, true or false")
    }

    fn visit_bool<E>(self, _: bool) -> Result<UniqueFields, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<UniqueFields, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<UniqueFields, A::Error> {
        while list.next_element::<UniqueFields>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<UniqueFields, A::Error> {
        let mut names = BTreeSet::new();
        while let Some((name, UniqueFields)) = object.next_entry::<String, _>()? {
            if let Some(name) = names.replace(name) {
                return Err(de::Error::custom(format!("the field {name} appears twice")));
            }
        }
        Ok(self)
    }
}
