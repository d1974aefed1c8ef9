//! Loads the repository's files for the rules, both verbatim and with comments and strings removed.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// The extensions or names of the files that the rules check. All other files count as data.
const TEXTS: [&str; 13] =
    ["rs", "toml", "md", "yml", "yaml", "sh", "json", "txt", "py", "go", "ts", "justfile", "run"];

/// The folders that tools fill.
const NOT_OURS: [&str; 4] = ["target", ".git", "node_modules", "dist"];

/// One text file of the repository.
pub(crate) struct Source {
    /// Path from the repository's root.
    pub(crate) path: String,
    /// The unmodified contents.
    pub(crate) text: String,
    /// For Rust files, the code outside tests.
    pub(crate) production: String,
    /// For Rust files, the test code.
    pub(crate) tests: String,
}

impl Source {
    pub(crate) fn new(path: &str, text: &str) -> Source {
        let all_tests = path.starts_with("tests/") || path.contains("/tests");
        let code = if path.ends_with(".rs") { code_of(text) } else { String::new() };
        let tests = match code.find("#[cfg(test)]\nmod ").filter(|_| !all_tests) {
            Some(at) if code[at..].lines().nth(1).is_some_and(|line| line.ends_with('{')) => at,
            _ if all_tests => 0,
            _ => code.len(),
        };
        let (production, tests) = code.split_at(tests);
        let (production, tests) = (production.to_owned(), tests.to_owned());
        Source { path: path.to_owned(), text: text.to_owned(), production, tests }
    }
}

/// The repository's root.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("cli/ lies in the repository").to_owned()
}

pub(crate) fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Every text file of the repository, in the order of their paths.
pub(crate) fn repository() -> &'static [Source] {
    static SOURCES: LazyLock<Vec<Source>> = LazyLock::new(walk);
    &SOURCES
}

fn walk() -> Vec<Source> {
    let root = root();
    let mut folders = vec![root.clone()];
    let mut sources = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("a readable folder") {
            let path = entry.expect("a readable entry").path();
            let name = path.file_name().expect("a name").to_string_lossy().into_owned();
            if path.is_dir() && !path.is_symlink() && !NOT_OURS.contains(&&*name) {
                folders.push(path);
            } else if path.is_file() && TEXTS.contains(&name.rsplit('.').next().unwrap_or_default())
            {
                let text = fs::read_to_string(&path).expect("readable UTF-8");
                let path = path.strip_prefix(&root).expect("below the root");
                sources.push(Source::new(&path.to_string_lossy(), &text));
            }
        }
    }
    sources.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(sources.len() > 20, "the walk found {} files", sources.len());
    sources
}

/// Removes comments and string literals, and keeps the line breaks.
fn code_of(text: &str) -> String {
    let mut code = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find(['/', '"', '\'']) {
        let (before, after) = rest.split_at(at);
        let unhashed = before.trim_end_matches('#');
        let length = match after.as_bytes()[0] {
            b'/' if after.starts_with("//") => after.find('\n').unwrap_or(after.len()),
            b'"' if unhashed.ends_with('r') => {
                let close = format!("\"{}", &before[unhashed.len()..]);
                after[1..].find(&close).map_or(after.len(), |end| 1 + end + close.len())
            }
            b'"' => quoted(after),
            _ if after.starts_with("'\"'") => 3,
            _ => 0,
        };
        code.push_str(if length > 0 { before } else { &rest[..=at] });
        code.extend(after[..length].matches('\n'));
        rest = &after[length.max(1)..];
    }
    code + rest
}

/// The length of the string literal at the start of `text`, including its quotes. Handles backslash escapes.
fn quoted(text: &str) -> usize {
    let mut letters = text.char_indices().skip(1);
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\\' => drop(letters.next()),
            '"' => return at + 1,
            _ => {}
        }
    }
    text.len()
}

#[test]
fn comments_strings_and_tests_are_no_production_code() {
    let text = "fn a() {} // b\nf(\"c\\\"\n\", r#\"d\"#, '\"', 'e');\n#[cfg(test)]\nmod tests {\n    g();\n}\n";
    let source = Source::new("x.rs", text);
    assert_eq!(source.production, "fn a() {} \nf(\n, r#, , 'e');\n");
    assert!(source.tests.contains("g()"));
    assert_eq!(Source::new("a/tests/x.rs", text).production, "");
}
