//! Tests for the project's conventions that neither the compiler nor clippy can check.
//!
//! `clippy.toml` and `[workspace.lints]` in `Cargo.toml` cover the others: long functions, glob imports, and clocks, threads and randomness
//! in deterministic code.

#[path = "tidy/client_api.rs"]
mod client_api;
#[path = "tidy/crates.rs"]
mod crates;
#[path = "tidy/documents.rs"]
mod documents;
#[path = "tidy/rules.rs"]
mod rules;
#[path = "tidy/source.rs"]
mod source;

#[test]
fn every_file_keeps_the_house_rules() {
    none(source::repository().iter().flat_map(rules::breaches));
}

#[test]
fn crates_depend_only_as_the_design_allows() {
    none(crates::breaches(source::read));
}

#[test]
fn new_types_of_the_client_can_grow() {
    none(source::repository().iter().flat_map(client_api::breaches));
}

#[test]
fn the_documents_are_short_and_true() {
    let pages = source::repository().iter().filter(|source| source.path.ends_with(".md"));
    none(pages.flat_map(|page| documents::breaches(&page.path, &page.text, &source::root())));
    none(documents::readme_breaches(&source::read("README.md")));
    none(documents::term_breaches(&source::read("docs/concepts.md")));
    let codes = source::read("cli/src/terminal/exit_code.rs");
    none(documents::exit_code_breaches(&source::read("docs/reference/exit-codes.md"), &codes));
}

#[track_caller]
fn none(breaches: impl IntoIterator<Item = String>) {
    let breaches: Vec<String> = breaches.into_iter().collect();
    assert!(breaches.is_empty(), "{} breaches:\n{}", breaches.len(), breaches.join("\n"));
}
