//! Rules for crates: allowed dependencies, dependencies banned from pure crates, and where planted bugs may be enabled.
//!
//! Cargo only rejects cycles. A new dependency between crates is a design decision, recorded here and in `docs/internals/architecture.md`.

use toml::{Table, Value};

const EVERYTHING: &[&str] =
    &["ring", "protocol", "gossip", "antientropy", "store", "client", "s3", "node", "simulations"];

/// Each crate's folder, its allowed workspace dependencies, and whether it is pure (does no I/O). Leaves come first.
const GRAPH: &[(&str, &[&str], bool)] = &[
    ("ring", &[], true),
    ("protocol", &["ring"], true),
    ("gossip", &["ring", "protocol"], true),
    ("antientropy", &["ring", "protocol"], true),
    ("store", &["ring", "protocol", "antientropy"], false),
    ("client/rust", &["ring", "protocol"], false),
    ("client/s3", &["protocol", "client"], false),
    ("node", &["ring", "protocol", "gossip", "antientropy", "store"], false),
    ("simulations", &["ring", "protocol", "gossip", "antientropy", "store", "node"], false),
    ("cli", EVERYTHING, false),
];

/// Crates that a pure crate must not depend on.
const IMPURE: &[&str] =
    &["tokio", "quinn", "sled", "socket2", "rustls", "tokio-rustls", "tempfile", "clap"];

/// Checks all manifests and returns the violations. `read` loads a file by its path.
pub(crate) fn breaches(read: impl Fn(&str) -> String) -> Vec<String> {
    let root: Table = read("Cargo.toml").parse().expect("a manifest is TOML");
    let members = root["workspace"]["members"].as_array().expect("a list of members");
    let mut members: Vec<&str> = members.iter().filter_map(Value::as_str).collect();
    let mut known: Vec<&str> = GRAPH.iter().map(|(folder, ..)| *folder).collect();
    let manifests = known.iter().map(|folder| (*folder, read(&format!("{folder}/Cargo.toml"))));
    let mut found: Vec<String> =
        manifests.flat_map(|(folder, manifest)| breaches_of(folder, &manifest)).collect();
    members.sort_unstable();
    known.sort_unstable();
    if members != known {
        found.push(format!("the workspace has {members:?}, the graph {known:?}"));
    }
    found
}

fn breaches_of(folder: &str, manifest: &str) -> Vec<String> {
    let (_, allowed, pure) = GRAPH.iter().find(|(name, ..)| *name == folder).expect("in the graph");
    let manifest: Table = manifest.parse().expect("a manifest is TOML");
    let platforms =
        manifest.get("target").and_then(Value::as_table).into_iter().flat_map(Table::values);
    let parts = platforms.filter_map(Value::as_table).chain([&manifest]);
    let mut found = Vec::new();
    for part in parts {
        for table in ["dependencies", "dev-dependencies", "build-dependencies"] {
            for (name, value) in part.get(table).and_then(Value::as_table).into_iter().flatten() {
                let ours = name.strip_prefix("kvorum-");
                if ours.is_some_and(|name| !allowed.contains(&name))
                    || (*pure && table == "dependencies" && IMPURE.contains(&name.as_str()))
                {
                    found.push(format!("{folder}: [{table}] may not name `{name}`"));
                }
                // Cargo unifies features, so this would enable planted bugs in the whole workspace.
                if value.to_string().contains("planted") {
                    found.push(format!("{folder}: [{table}] arms planted bugs through `{name}`"));
                }
            }
        }
    }
    if manifest.get("features").and_then(|features| features.get("default")).is_some() {
        found.push(format!("{folder}: no feature is on by default, planted bugs least of all"));
    }
    found
}

#[test]
fn edges_against_the_graph_and_armed_bugs_are_found() {
    let found = |folder, manifest| breaches_of(folder, manifest).len();
    let upward = "[dependencies]\nkvorum-node.workspace = true\n";
    assert_eq!((found("store", upward), found("cli", upward)), (1, 0));
    assert_eq!(
        found("node", "[target.'cfg(unix)'.dependencies]\nkvorum-cli.workspace = true\n"),
        1
    );
    assert_eq!(found("gossip", "[dependencies]\ntokio.workspace = true\n"), 1);
    assert_eq!(found("gossip", "[dev-dependencies]\ntempfile = \"3\"\n"), 0);
    assert_eq!(found("node", "[features]\ndefault = [\"planted\"]\n"), 1);
    assert_eq!(found("cli", "[dependencies]\nkvorum-store = { features = [\"planted\"] }\n"), 1);
    assert_eq!(found("cli", "[features]\nplanted = [\"kvorum-node/planted\"]\n"), 0);
}
