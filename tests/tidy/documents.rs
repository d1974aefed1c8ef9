//! Rules for documents: length, terms, links, source paths and exit codes. `tests/processes/documents.rs` runs their commands.

use std::path::Path;

/// Word limits for the pages that a newcomer reads from start to end.
const MOST_WORDS: [(&str, usize); 2] =
    [("README.md", 600), ("docs/internals/architecture.md", 2_400)];

/// The first two commands that README.md must show.
const FIRST_COMMANDS: [&str; 2] = ["cargo run -- demo", "cargo test --workspace"];

/// The mechanisms that docs/concepts.md must explain.
const TERMS: &str = "Consistent hashing, Virtual nodes, Vector clocks, Sloppy quorum, Hinted handoff, \
    Read repair, Anti-entropy, Merkle trees, Erasure coding, CRDTs";

/// Private words for which the field has a usual term. The manual may show them only as code, to give a released name.
const PRIVATE_WORDS: &str = "ambush anew bearing chore deed door duties duty errand founder handicap \
    lifelike lineage mend obituary reclaim refill steward testimonies testimony whereabouts witness";

/// The rule violations in the document at `path`, which is relative to `root`.
pub(crate) fn breaches(path: &str, text: &str, root: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let words = text.split_whitespace().filter(|word| word.contains(char::is_alphanumeric)).count();
    if MOST_WORDS.iter().any(|(document, most)| path == *document && words > *most) {
        found.push(format!("{path} is too long: {words} words"));
    }
    let folder = root.join(path).parent().expect("a file's folder").to_owned();
    let prose = prose(text);
    for link in prose.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
        let (file, heading) = link.split_once('#').unwrap_or((link, ""));
        let target = if file.is_empty() { root.join(path) } else { folder.join(file) };
        let is_there = target.exists()
            && (heading.is_empty()
                || std::fs::read_to_string(&target).is_ok_and(|text| has_heading(&text, heading)));
        if !link.contains("://") && !is_there {
            found.push(format!("{path}: the link {link} leads nowhere"));
        }
    }
    for name in prose.split('`').skip(1).step_by(2).filter(|name| is_source_path(name, root)) {
        if !root.join(name).exists() && !folder.join(name).exists() {
            found.push(format!("{path} names `{name}`, which does not exist"));
        }
    }
    // The specification names the released wire types in its prose.
    if path != "protocol/README.md" {
        let outside_code = prose.split('`').step_by(2);
        let words =
            outside_code.flat_map(|part| part.split(|letter: char| !letter.is_alphabetic()));
        for word in words.filter(|word| is_private(&word.to_lowercase())) {
            found
                .push(format!("{path} says \"{word}\": use the usual term (see docs/concepts.md)"));
        }
    }
    found
}

fn is_private(word: &str) -> bool {
    let mut endings = PRIVATE_WORDS.split(' ').filter_map(|stem| word.strip_prefix(stem));
    endings.any(|ending| ["", "s", "es", "ed", "ing"].contains(&ending))
}

/// Reports each of `TERMS` that does not start a paragraph with a link to a Rust file. `breaches` checks that the file exists.
pub(crate) fn term_breaches(text: &str) -> Vec<String> {
    let is_linked = |term: &str| {
        text.lines()
            .any(|line| line.starts_with(&format!("**{term}** ([")) && line.contains(".rs)"))
    };
    let unlinked = TERMS.split(", ").filter(|term| !is_linked(term));
    unlinked.map(|term| format!("docs/concepts.md does not link {term} to its source")).collect()
}

/// The text without its fenced blocks.
fn prose(text: &str) -> String {
    text.split("\n```").step_by(2).collect()
}

/// Whether a heading has the anchor `#name`.
fn has_heading(text: &str, name: &str) -> bool {
    let plain = |heading: &str| -> String {
        let kept =
            heading.chars().filter(|letter| letter.is_alphanumeric() || " -".contains(*letter));
        kept.collect::<String>().trim().to_lowercase().replace(' ', "-")
    };
    text.lines().any(|line| line.starts_with('#') && plain(line.trim_start_matches('#')) == name)
}

/// Whether `name` is a Rust file or starts with a folder of the repository. Keys such as `cart/17` and a node's files are neither.
fn is_source_path(name: &str, root: &Path) -> bool {
    let plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-./".contains(&byte));
    let Some((first, _)) = name.split_once('/') else { return false };
    // `target` and `cluster` appear in a checkout when the README is followed.
    let is_ours =
        !["", ".", "..", "target", "cluster"].contains(&first) && root.join(first).is_dir();
    plain && (is_ours || name.ends_with(".rs"))
}

/// Reports a violation unless the first shell block of README.md starts with `FIRST_COMMANDS`.
pub(crate) fn readme_breaches(text: &str) -> Option<String> {
    let block = text.split("\n```sh\n").nth(1).unwrap_or_default();
    let commands = block.lines().map(|line| line.split("  ").next().unwrap_or_default());
    let first: Vec<&str> = commands.take(2).collect();
    (first != FIRST_COMMANDS).then(|| format!("README.md: the first two commands are {first:?}"))
}

/// Differences between a document's table of exit codes and the source of the `ExitCode` enum.
pub(crate) fn exit_code_breaches(document: &str, enumeration: &str) -> Option<String> {
    let given =
        enumeration.lines().filter_map(|line| line.trim().strip_suffix(',')?.rsplit_once(" = "));
    let mut given: Vec<u8> = given.filter_map(|(_, code)| code.parse().ok()).collect();
    let rows = document.lines().skip_while(|line| !line.starts_with("| code |"));
    let cells =
        rows.take_while(|line| line.starts_with('|')).filter_map(|line| line.split('|').nth(1));
    let codes = cells.flat_map(|cell| cell.split(','));
    let mut told: Vec<u8> = codes.filter_map(|code| code.trim().parse().ok()).collect();
    given.sort_unstable();
    told.sort_unstable();
    (given != told || given.is_empty())
        .then(|| format!("the documents list the exit codes {told:?}, but `kv` has {given:?}"))
}

#[cfg(test)]
mod tests {
    use super::{breaches, exit_code_breaches, readme_breaches, term_breaches};
    use crate::source;

    #[test]
    fn long_pages_broken_links_and_missing_source_files_are_found() {
        let found = |path, text: &str| breaches(path, text, &source::root()).len();
        assert_eq!(found("docs/a.md", "See `cli/Cargo.toml`.\n```\n`a/b`\n```\n"), 0);
        assert_eq!(found("docs/a.md", "See `cli/src/nothing.rs`.\n"), 1);
        assert_eq!(found("docs/a.md", "# Two words\n[b](../README.md#install)\n"), 0);
        assert_eq!(found("docs/a.md", "[a](nothing.md), [b](../README.md#nothing)\n"), 2);
        assert_eq!(found("docs/a.md", "`cli/nothing`, `nothing/put.rs`, `cart/17`, `/metrics`"), 2);
        assert_eq!(found("cli/a.md", "`src/main.rs`"), 0);
        assert_eq!(found("README.md", &"| word\n".repeat(600)), 0);
        assert_eq!(found("README.md", &"word ".repeat(601)), 1);
    }

    #[test]
    fn private_words_and_terms_without_a_source_link_are_found() {
        let found = |text| breaches("docs/a.md", text, &source::root()).len();
        assert_eq!(found("Doors are refilling."), 2);
        assert_eq!(found("We recommend a gateway node (`door`)."), 0);
        assert_eq!(term_breaches("**CRDTs** ([a](a.md)).").len(), 10);
        assert_eq!(term_breaches("**CRDTs** ([a](a.rs)).").len(), 9);
    }

    #[test]
    fn other_first_commands_are_found() {
        let good = "\n```sh\ncargo run -- demo   # a cluster\ncargo test --workspace\n```\n";
        assert_eq!(readme_breaches(good), None);
        assert!(readme_breaches("\n```sh\nmake\n```\n").is_some());
    }

    #[test]
    fn an_undocumented_exit_code_is_found() {
        let document =
            "| code | meaning |\n|---|---|\n| 0 | done |\n| 10, 11 | status |\n\n| 12 | other |\n";
        let codes = "    Success = 0,\n    Degraded = 10,\n    BelowQuorum = 11,\n";
        assert_eq!(exit_code_breaches(document, codes), None);
        assert!(exit_code_breaches(document, "    Success = 0,\n").is_some());
        assert!(exit_code_breaches("", codes).is_some());
    }
}
