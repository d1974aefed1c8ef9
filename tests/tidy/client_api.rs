//! The Rust client's new types can grow without breaking a program: they are `#[non_exhaustive]`, or have a private field.
//!
//! `.ci/nightly semver` checks that the released API stays compatible.

use crate::source::Source;

/// These types were released without the attribute, and adding it would break programs.
const RELEASED_EXHAUSTIVE: &[&str] = &[
    "Cluster",
    "ConnectError",
    "Cut",
    "Endpoint",
    "EndpointError",
    "ErrorKind",
    "IdentityError",
    "OpenError",
    "OperationError",
    "Place",
    "Progress",
    "PutError",
    "Reply",
    "Topology",
    "TopologyError",
    "Transport",
];

/// The public types of a client's file that a program could match or construct exhaustively.
pub(crate) fn breaches(source: &Source) -> Vec<String> {
    if !source.path.starts_with("client/rust/src/") {
        return Vec::new();
    }
    let lines: Vec<&str> = source.production.lines().collect();
    let mut found = Vec::new();
    for (position, line) in lines.iter().enumerate() {
        let Some(name) = exhaustive_type(line, &lines[position + 1..]) else { continue };
        let above = lines[..position].iter().rev();
        let mut attributes = above.take_while(|line| line.starts_with("#["));
        let can_grow = attributes.any(|line| *line == "#[non_exhaustive]");
        if !can_grow && !RELEASED_EXHAUSTIVE.contains(&name) {
            found.push(format!("{}: add #[non_exhaustive] to `{name}`", source.path));
        }
    }
    found
}

/// The type's name, if `line` begins a public enum, or a public struct whose named fields are all public.
fn exhaustive_type<'a>(line: &'a str, below: &[&str]) -> Option<&'a str> {
    let name_in = |rest: &'a str| rest.split(|letter: char| !letter.is_alphanumeric()).next();
    if let Some(rest) = line.strip_prefix("pub enum ") {
        return name_in(rest);
    }
    let rest = line.strip_prefix("pub struct ").filter(|rest| rest.ends_with('{'))?;
    let body = below.iter().take_while(|line| **line != "}").map(|line| line.trim());
    let mut fields = body.filter(|line| line.contains(": ") && !line.starts_with("//"));
    if fields.all(|field| field.starts_with("pub ")) { name_in(rest) } else { None }
}

#[test]
fn a_new_exhaustive_type_is_found() {
    let found = |code: &str| breaches(&Source::new("client/rust/src/new.rs", code)).len();
    assert_eq!(found("#[derive(Debug)]\npub enum Mode {\n    On,\n}\n"), 1);
    assert_eq!(found("#[non_exhaustive]\n#[derive(Debug)]\npub enum Mode {\n    On,\n}\n"), 0);
    assert_eq!(found("pub struct Size<T> {\n    pub bytes: T,\n}\n"), 1);
    assert_eq!(found("pub struct Size {\n    pub bytes: u64,\n    pub(crate) keys: u64,\n}\n"), 0);
}
