//! Rules for single files: banned words and imports, vague names, module style, module headers and machine-specific paths.

use crate::source::Source;

/// The part of a file that a ban applies to.
#[derive(Clone, Copy)]
enum Part {
    /// The whole file, comments included.
    Text,
    /// Code that is compiled without tests.
    Production,
    /// Code of tests.
    Tests,
    /// All code.
    Code,
}

/// Words that are banned in certain folders.
struct Ban {
    folders: &'static [&'static str],
    except: &'static [&'static str],
    part: Part,
    words: &'static [&'static str],
    why: &'static str,
}

const PURE: &[&str] = &[
    "ring/src/",
    "protocol/src/",
    "gossip/src/",
    "antientropy/src/",
    "node/src/access",
    "node/src/catalog",
    "node/src/engine",
    "node/src/bulk",
    "node/src/epoch",
    "node/src/readiness",
    "node/src/lost_stores",
    "node/src/serving",
];

const BANS: &[Ban] = &[
    Ban {
        folders: &[""],
        except: &["tests/tidy"],
        part: Part::Text,
        words: &["TODO", "FIXME", "XXX"],
        why: "finish it, or say it in an issue",
    },
    Ban {
        folders: &[""],
        except: &[],
        part: Part::Code,
        words: &["#[ignore"],
        why: "a test runs or is not there",
    },
    Ban {
        folders: &[""],
        except: &[],
        part: Part::Tests,
        words: &["sleep(", "sleep_ms("],
        why: "a test that sleeps hopes: await the condition with a deadline",
    },
    Ban {
        folders: &[""],
        except: &[],
        part: Part::Code,
        words: &["unbounded_channel(", "unbounded(", "mpsc::channel()"],
        why: "a queue without a bound turns overload into memory",
    },
    Ban {
        folders: PURE,
        except: &[],
        part: Part::Production,
        words: &[
            "tokio",
            "quinn",
            "sled",
            "socket2",
            "TcpStream",
            "TcpListener",
            "UdpSocket",
            "Mutex",
            "RwLock",
            "OsRng",
            "SysRng",
            "println",
            "eprintln",
            "std::fs",
            "std::process",
            "std::io::std",
            "crate::runtime",
        ],
        why: "pure code has no clock, socket, thread, file, lock or output",
    },
    Ban {
        folders: &["store/src/"],
        except: &["store/src/disk_files.rs", "store/src/sled_index/database.rs"],
        part: Part::Production,
        words: &["std::fs", "File::open", "OpenOptions", "sled::"],
        why: "only the disk files and the sled index touch the disk",
    },
    Ban {
        folders: &["cli/src/"],
        except: &["cli/src/lab/", "cli/src/lab.rs", "cli/src/command.rs", "cli/src/main.rs"],
        part: Part::Code,
        words: &["lab", "kvorum_simulations"],
        why: "only the command tree imports the lab: move shared code out of it",
    },
];

/// Words too vague for a type's name.
const EMPTY_WORDS: &[&str] = &["Manager", "Helper", "Helpers", "Service", "Data", "Info", "Inner"];
/// Names of catch-all modules.
const EMPTY_MODULES: &[&str] = &["common", "util", "utils", "misc", "helper", "helpers", "types"];
/// Top-level directories that exist on every system, plus two that examples may use.
const PLACES_EVERYWHERE: &[&str] = &[
    "bin",
    "dev",
    "etc",
    "lib",
    "opt",
    "proc",
    "run",
    "sbin",
    "srv",
    "sys",
    "tmp",
    "usr",
    "var",
    "data",
    "nonexistent",
];

/// All rule violations in a file.
pub(crate) fn breaches(source: &Source) -> Vec<String> {
    let mut found: Vec<String> = BANS.iter().flat_map(|ban| ban.breaches(source)).collect();
    if source.path.ends_with(".rs") {
        let purpose = source.text.lines().take_while(|line| line.starts_with("//!"));
        if purpose.map(str::len).sum::<usize>() < 20 {
            found.push(format!("{}: opens without `//!` saying what it is for", source.path));
        }
        found.extend(empty_names(source));
    }
    if source.path.contains("/src/") && source.path.ends_with("/mod.rs") {
        found.push(format!("{}: write `name.rs` beside `name/`, not `mod.rs`", source.path));
    }
    // The checksums in npm's lock files contain slashes.
    if !source.path.starts_with("tests/tidy") && !source.path.ends_with("package-lock.json") {
        found.extend(places(source));
    }
    found
}

impl Ban {
    fn breaches(&self, source: &Source) -> Vec<String> {
        let within =
            |folders: &[&str]| folders.iter().any(|folder| source.path.starts_with(folder));
        if !within(self.folders) || within(self.except) {
            return Vec::new();
        }
        let parts: &[&str] = match self.part {
            Part::Text => &[&source.text],
            Part::Production => &[&source.production],
            Part::Tests => &[&source.tests],
            Part::Code => &[&source.production, &source.tests],
        };
        let words = self.words.iter().filter(|word| parts.iter().any(|part| part.contains(**word)));
        let lines = words.flat_map(|word| {
            let lines = parts.iter().flat_map(|part| part.lines());
            lines.filter(|line| has_word(line, word)).map(move |line| (word, line))
        });
        let told = |(word, line)| format!("{}: `{word}`: {}: {line}", source.path, self.why);
        lines.map(told).collect()
    }
}

/// Whether `line` contains `word` as a whole word.
fn has_word(line: &str, word: &str) -> bool {
    let is_of_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    line.match_indices(word).any(|(at, _)| {
        let joined = |letter: Option<char>, own: Option<char>| {
            letter.is_some_and(is_of_word) && own.is_some_and(is_of_word)
        };
        let before = line[..at].chars().next_back();
        let after = line[at + word.len()..].chars().next();
        !joined(before, word.chars().next()) && !joined(after, word.chars().next_back())
    })
}

fn empty_names(source: &Source) -> Vec<String> {
    // The library chooses this name in `hyper::body::Body`.
    let code = format!("{}{}", source.production, source.tests).replace("type Data = Bytes;", "");
    let words: Vec<&str> =
        code.split(|letter: char| !letter.is_alphanumeric() && letter != '_').collect();
    let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
    let declared = words.windows(2).filter(|pair| match pair[0] {
        "struct" | "enum" | "trait" | "type" | "union" => EMPTY_WORDS.iter().any(|empty| {
            let rest = pair[1].split_once(empty).map(|(_, rest)| rest);
            rest.is_some_and(|rest| !rest.starts_with(char::is_lowercase))
        }),
        "mod" => EMPTY_MODULES.contains(&pair[1]),
        _ => false,
    });
    let parts = source.path.trim_end_matches(".rs").split('/');
    let names =
        declared.map(|pair| pair[1]).chain(parts.filter(|part| EMPTY_MODULES.contains(part)));
    names
        .map(|name| format!("{}: `{name}` says nothing: use the field's own noun", source.path))
        .collect()
}

/// Absolute paths that exist on one machine only.
fn places(source: &Source) -> Vec<String> {
    let mut found = Vec::new();
    for (at, _) in source.text.match_indices('/') {
        let (before, after) = source.text.split_at(at);
        let of_name = |letter: char| letter.is_alphanumeric() || "_-".contains(letter);
        let name = after[1..].split(|letter| !of_name(letter)).next().unwrap_or_default();
        // Paths such as `${dir}/a/` and `a/b/c` are relative.
        let relative = before
            .ends_with(|letter: char| letter.is_alphanumeric() || "._-})]>*\"'".contains(letter))
            && !before.ends_with(['"', '\'']);
        let is_folder = !name.is_empty() && after[1 + name.len()..].starts_with('/');
        let is_bucket = before.ends_with("s3:/");
        let is_pattern = source.path.ends_with(".ts") && !before.ends_with(['"', '`']);
        if is_folder && !relative && !is_bucket && !is_pattern && !PLACES_EVERYWHERE.contains(&name)
        {
            found.push(format!("{}: `/{name}/` is a place on one machine", source.path));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::{BANS, Part, breaches};
    use crate::source::Source;

    /// Counts the violations in a file that consists of a valid module header and `body`.
    fn found(path: &str, body: &str) -> usize {
        let text = format!("//! What this module is for, in a sentence.\n{body}\n");
        breaches(&Source::new(path, &text)).len()
    }

    #[test]
    fn every_banned_word_is_found_where_it_is_banned_alone() {
        for ban in BANS {
            for word in ban.words {
                let path = format!("{}/x.rs", ban.folders[0].trim_end_matches('/'));
                let tests = format!("#[cfg(test)]\nmod tests {{\n{word}\n}}");
                let tests = if matches!(ban.part, Part::Tests) { &tests } else { *word };
                assert!(found(path.trim_start_matches('/'), tests) > 0, "{word}");
                let comment =
                    if matches!(ban.part, Part::Text) { "//" } else { &format!("// {word}") };
                assert_eq!(found("a/src/b.rs", comment), 0, "{word}");
            }
        }
        assert_eq!(found("node/src/runtime/a.rs", "fn f() { tokio::time::sleep(D); }"), 0);
    }

    #[test]
    fn empty_names_missing_purposes_and_places_on_one_machine_are_found() {
        for body in [
            "struct NodeManager;",
            "pub(crate) enum InfoKind {}",
            "type PutData = u8;",
            "mod common;",
        ] {
            assert_eq!(found("a/src/b.rs", body), 1, "{body}");
        }
        assert_eq!(found("a/src/utils.rs", ""), 1);
        assert_eq!(found("a/src/b.rs", "struct Database; struct Informed; enum Node { Inner }"), 0);
        assert_eq!(breaches(&Source::new("a/src/b.rs", "//! Hm.\n")).len(), 1);
        assert_eq!(found("README.md", "cd /elsewhere/kvorum"), 1);
        assert_eq!(found("README.md", "cp -r out/n1 host:data/out/x /usr/share/x ${dir}/out/x"), 0);
    }

    #[test]
    fn only_the_command_tree_imports_the_lab() {
        for (file, breaches) in [("keys/put", 1), ("command", 0), ("lab/dev", 0)] {
            assert_eq!(found(&format!("cli/src/{file}.rs"), "use crate::lab::local;"), breaches);
        }
    }

    #[test]
    fn mod_rs_is_refused_only_under_src() {
        assert_eq!(found("a/src/b/mod.rs", ""), 1);
        assert_eq!(found("a/tests/b/mod.rs", ""), 0);
    }
}
