//! `kv export` and `kv import` reproduce a cluster's data, however often the import is repeated.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Value, json};

use crate::dev::{Dev, directory};
use crate::merging::await_bucket;
use crate::values::random_bytes;

/// A time in the far future, in milliseconds since 1970.
const LATER: u64 = 4_000_000_000_000;

pub(crate) fn base64(bytes: &[u8]) -> String {
    const LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let bits: Vec<u8> =
        bytes.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1)).collect();
    let letter = |bits: &[u8]| {
        let value = (0..6).fold(0, |value, bit| value << 1 | bits.get(bit).copied().unwrap_or(0));
        char::from(LETTERS[usize::from(value)])
    };
    let mut text: String = bits.chunks(6).map(letter).collect();
    while !text.len().is_multiple_of(4) {
        text.push('=');
    }
    text
}

/// An export file of random keys and values. Every fifth key has two siblings, and every seventh an expiry time.
fn lines() -> String {
    let mut text = json!({
        "format": "kvorum-export", "version": 1, "buckets": [{ "name": "default", "rule": "siblings" }],
    })
    .to_string();
    for number in 0..300 {
        let key = base64(&random_bytes(number, 1 + number as usize % 40));
        for sibling in 0..1 + u64::from(number % 5 == 0) {
            let value = base64(&random_bytes(1_000 + 2 * number + sibling, number as usize));
            let mut line = json!({ "key_base64": key, "value_base64": value });
            if number % 7 == 0 {
                line["expires_at_ms"] = json!(LATER + number);
            }
            text.push_str(&format!("\n{line}"));
        }
    }
    text
}

/// Creates a bucket for each CRDT and one for last-write-wins, and writes a key to each.
fn fill(dev: &Dev) {
    for (bucket, rule) in
        [("n", "counter"), ("s", "set"), ("r", "register"), ("m", "map"), ("l", "lossy-lww")]
    {
        dev.kv(&["bucket", "create", bucket, "--rule", rule]).expect(0);
        await_bucket(dev, bucket);
    }
    for change in [
        &["counter", "add", "k", "7", "-b", "n"][..],
        &["counter", "add", "k", "-9", "-b", "n"],
        &["set", "add", "k", "a", "b", "c", "-b", "s"],
        &["set", "remove", "k", "b", "-b", "s"],
        &["register", "set", "k", "one\ntwo", "-b", "r"],
        &["map", "add", "k", "tags", "x", "y", "-b", "m"],
        &["map", "count", "k", "logins", "-b", "m"],
        &["put", "k", "last", "-b", "l", "--ttl", "30d"],
    ] {
        dev.kv(change).expect(0);
    }
}

fn export(dev: &Dev, path: &Path) -> String {
    dev.kv(&["export", path.to_str().expect("UTF-8")]).expect(0);
    std::fs::read_to_string(path).expect("an export is text")
}

/// Imports a file and returns the JSON report.
fn import(dev: &Dev, path: &Path) -> Value {
    dev.kv(&["import", path.to_str().expect("UTF-8"), "--json"]).expect(0).json()
}

#[test]
fn a_second_export_is_identical_however_often_the_first_was_imported() {
    let (home, other) = (directory(), directory());
    let (source, target) = (Dev::start(home.path(), 3), Dev::start(other.path(), 3));
    let file = home.path().join("first.jsonl");
    std::fs::write(&file, lines()).expect("written");
    assert_eq!(import(&source, &file)["written"], 300);
    fill(&source);
    let first = export(&source, &file);
    assert_eq!(first.lines().count(), 1 + 360 + 5 + 1);
    assert_eq!(import(&source, &file)["written"], 0, "the cluster that it is from holds all of it");

    assert_eq!(import(&target, &file)["written"], 305);
    let second = other.path().join("second.jsonl");
    assert!(export(&target, &second) == first, "the second export differs from the first");
    assert_eq!(import(&target, &file)["written"], 0);
    assert_eq!(target.kv(&["counter", "get", "k", "-b", "n"]).expect(0).text(), "-2");

    // Later writes are kept, and deleted values are restored.
    target.kv(&["counter", "add", "k", "-b", "n"]).expect(0);
    target.kv(&["put", "k", "newer", "-b", "l"]).expect(0);
    target.kv(&["delete", "k", "-b", "s"]).expect(0);
    assert_eq!(import(&target, &file)["written"], 1);
    assert_eq!(target.kv(&["counter", "get", "k", "-b", "n"]).expect(0).text(), "-1");
    assert_eq!(target.kv(&["get", "k", "-b", "l"]).expect(0).text(), "newer");
    assert_eq!(target.kv(&["set", "get", "k", "-b", "s"]).expect(0).text(), "a\nc");
    source.stop();
    target.stop();
}

/// Each key of a bucket, with its values in ascending order.
fn held(dev: &Dev, bucket: &str) -> BTreeMap<String, Vec<String>> {
    let mut held: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in dev.kv(&["export", "--bucket", bucket]).expect(0).text().lines().skip(1) {
        let line: Value = serde_json::from_str(line).expect("JSON");
        if let (Some(key), Some(value)) = (line["key"].as_str(), line["value"].as_str()) {
            held.entry(key.to_owned()).or_default().push(value.to_owned());
        }
    }
    held
}

#[test]
fn an_import_overwrites_nothing_unseen_and_a_prefix_is_deleted_only_on_purpose() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let table = home.path().join("table.csv");
    let path = table.to_str().expect("UTF-8");
    let write = |text: &str| std::fs::write(&table, text).expect("written");
    let expect = |expected: &[(&str, &[&str])]| {
        let own = |values: &[&str]| values.iter().map(|value| (*value).to_owned()).collect();
        let expected = expected.iter().map(|(key, values)| ((*key).to_owned(), own(values)));
        assert_eq!(held(&dev, "default"), expected.collect::<BTreeMap<_, Vec<_>>>());
    };

    write("\u{feff}key;value\r\na/1;one\r\na/2;\"two;\r\nlines\"\r\nb;three\r\nc\r\n");
    let wrong = dev.kv(&["import", path]).expect(2);
    assert!(
        wrong.stderr.contains("line 6") && wrong.stderr.contains("nothing was written"),
        "{wrong:?}"
    );
    expect(&[]);
    write("\u{feff}key;value\r\na/1;one\r\na/2;\"two;\r\nlines\"\r\nb;three\r\n");
    assert_eq!(import(&dev, &table)["written"], 3);
    expect(&[("a/1", &["one"]), ("a/2", &["two;\r\nlines"]), ("b", &["three"])]);

    // An import does not restore an overwritten value. A new value becomes a sibling, unless `--existing` says otherwise.
    dev.kv(&["put", "b", "four"]).expect(0);
    assert_eq!(import(&dev, &table)["written"], 0);
    write("key\tvalue\nb\tfive\n");
    assert_eq!(
        dev.kv(&["import", path, "--existing", "keep", "--json"]).expect(0).json()["kept"],
        1
    );
    assert_eq!(import(&dev, &table)["written"], 1);
    expect(&[("a/1", &["one"]), ("a/2", &["two;\r\nlines"]), ("b", &["five", "four"])]);
    dev.kv(&["import", path, "--existing", "replace"]).expect(0);
    expect(&[("a/1", &["one"]), ("a/2", &["two;\r\nlines"]), ("b", &["five"])]);

    for (refused, code) in [
        (&["--prefix", "a/"][..], 2),
        (&["--prefix", "", "--yes"], 2),
        (&["--prefix", "x", "--yes"], 1),
    ] {
        dev.kv(&[&["delete"], refused].concat()).expect(code);
    }
    let export = home.path().join("export.jsonl");
    dev.kv(&["export", export.to_str().expect("UTF-8")]).expect(0);
    for _ in 0..2 {
        let deleted = dev.kv(&["delete", "--prefix", "a/", "--yes", "--json"]).expect(0).json();
        assert_eq!((&deleted["found"], &deleted["deleted"]), (&json!(2), &json!(2)));
        expect(&[("b", &["five"])]);
        assert_eq!(
            import(&dev, &export)["written"],
            2,
            "what an earlier import wrote comes back, too"
        );
        expect(&[("a/1", &["one"]), ("a/2", &["two;\r\nlines"]), ("b", &["five"])]);
    }

    let other = std::fs::read_to_string(&export).expect("text").replace("siblings", "lossy-lww");
    let refused = dev.kv_with_input(&["import"], other.as_bytes()).expect(2);
    assert!(refused.stderr.contains("merge rule siblings in the cluster"), "{refused:?}");
    dev.stop();
}

/// A key's values, as `kv stat` describes them.
fn stat(dev: &Dev, key: &str) -> Vec<Value> {
    let told = dev.kv(&["stat", key, "--json"]).expect(0).json();
    told["values"].as_array().expect("a list").clone()
}

#[test]
fn large_values_are_copied_with_their_siblings_and_metadata() {
    let (home, other) = (directory(), directory());
    let (source, target) = (Dev::start(home.path(), 1), Dev::start(other.path(), 1));
    let films = [random_bytes(1, (2 << 20) + 1_000), random_bytes(2, (4 << 20) + 1)];
    let put = |dev: &Dev, value: &[u8], more: &[&str]| {
        dev.kv_with_input(&[&["put", "film", "-"], more].concat(), value).expect(0);
    };
    put(&source, &films[0], &[]);
    put(&source, &films[1], &["--sibling", "--ttl", "30d", "--content-type", "video/mp4"]);
    put(&source, b"small", &["--sibling", "--tag", "year=2024"]);
    source.kv(&["put", "next", "v"]).expect(0);
    let file = home.path().join("first.jsonl");
    let first = export(&source, &file);
    assert_eq!(first.matches("{\"piece\"").count(), 9 + 17, "only a last piece is below 256 KiB");
    let piped = |more: &[&str]| {
        target
            .kv_with_input(&[&["import", "--json"], more].concat(), first.as_bytes())
            .expect(0)
            .json()
    };
    assert_eq!(piped(&["--prefix", "next"])["written"], 1);
    assert_eq!(import(&target, &file)["written"], 1);
    assert!(export(&target, &other.path().join("second.jsonl")) == first);
    let before = stat(&target, "film");
    assert_eq!(piped(&[])["unchanged"], 2);
    assert_eq!(stat(&target, "film"), before);

    let typed = before.iter().find(|value| value["content_type"] == "video/mp4").expect("carried");
    assert!(typed["expires_at_ms"].is_u64());
    target
        .kv(&["conflicts", "resolve", "film", "--pick", typed["dot"].as_str().expect("text")])
        .expect(0);
    assert_eq!(stat(&target, "film")[0]["content_type"], "video/mp4");
    assert_eq!(piped(&[])["written"], 0, "what was replaced does not return");
    assert!(target.kv(&["get", "film"]).expect(0).stdout == films[1]);

    target.kv(&["delete", "film"]).expect(0);
    assert_eq!(piped(&[])["written"], 1);
    assert_eq!(stat(&target, "film").len(), 3, "what was deleted does");

    put(&source, &films[0], &[]);
    assert_eq!(import(&source, &file)["written"], 1);
    assert_eq!(stat(&source, "film").len(), 3, "pieces of the one that is there are passed over");
}

#[test]
fn a_large_value_that_is_cut_or_damaged_in_the_input_is_not_shown() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    dev.kv_with_input(&["put", "film", "-"], &vec![0; 2 << 20]).expect(0);
    let file = home.path().join("all.jsonl");
    let whole = export(&dev, &file);
    dev.kv(&["delete", "film"]).expect(0);
    let cut = whole.lines().take(8).collect::<Vec<_>>().join("\n");
    for (input, cause) in
        [(cut, "the file is truncated"), (whole.replacen("AAAA", "AAAB", 1), "hash differs")]
    {
        let refused = dev.kv_with_input(&["import"], input.as_bytes()).expect(2);
        assert!(refused.stderr.contains(cause), "{}", refused.stderr);
        std::fs::write(&file, input).expect("written");
        dev.kv(&["import", file.to_str().expect("UTF-8")]).expect(2);
        dev.kv(&["stat", "film"]).expect(1);
        assert!(!dev.kv(&["uploads", "ls"]).expect(0).text().contains("film"));
    }
}

#[test]
fn an_export_has_the_keys_that_a_node_has_missed() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["tasks", "pause", "exchanges"]).expect(0);
    dev.kv(&["tasks", "pause", "hints"]).expect(0);
    dev.kill_node(0);
    let rows: Vec<String> = (0..1_000).map(|number| format!("k{number},v\n")).collect();
    dev.kv_with_input(&["import"], format!("key,value\n{}", rows.concat()).as_bytes()).expect(0);
    let behind = Dev::reopen(home.path(), Some(&dev.node_names()[0]));
    // Repeat, because each export may list the keys through a different node.
    for _ in 0..4 {
        let exported = behind.kv(&["export"]).expect(0).text();
        assert_eq!(exported.lines().last(), Some(r#"{"end":1000}"#));
    }
}

/// Parses an export and removes the write timestamps, which an import does not compare.
fn contents(export: &str) -> Vec<Value> {
    let lines = export.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let untimed = |mut line: Value| {
        line.as_object_mut().expect("an object").remove("written_ms");
        line
    };
    lines.map(untimed).collect()
}

#[test]
fn after_replace_every_key_holds_exactly_what_the_file_says() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let run = |commands: &[&str]| {
        for command in commands {
            dev.kv(&command.split(' ').collect::<Vec<_>>()).expect(0);
        }
    };
    fill(&dev);
    run(&["put two a", "put two b --sibling", "put ttl v --ttl 30d", "put plain v", "put tag v"]);
    run(&["put same v"]);
    dev.kv_with_input(&["put", "film", "-"], &random_bytes(1, 2 << 20)).expect(0);
    let file = home.path().join("all.jsonl");
    let wanted = contents(&export(&dev, &file));
    let replace = |file: &Path| {
        let path = file.to_str().expect("UTF-8");
        dev.kv(&["import", path, "--existing", "replace", "--json"]).expect(0).json()
    };
    for _ in 0..2 {
        run(&["put two b", "put ttl v", "put plain v --ttl 30d", "put tag v --tag a=b"]);
        run(&["put film small --sibling", "put k newer -b l", "register set k other -b r"]);
        run(&["counter add k 5 -b n", "set remove k a -b s", "set add k b -b s"]);
        run(&["map count k logins -b m"]);
        let done = replace(&file);
        assert_eq!((&done["written"], &done["unchanged"]), (&json!(10), &json!(1)));
        assert!(contents(&export(&dev, &home.path().join("after.jsonl"))) == wanted);
        assert_eq!(replace(&file)["written"], 0);
    }
    run(&["counter add k 5 -b n", "put plain v --ttl 30d"]);
    assert_eq!(dev.kv(&["counter", "get", "k", "-b", "n"]).expect(0).text(), "3");

    let table = home.path().join("table.csv");
    std::fs::write(&table, "key,value\nplain,v\n").expect("written");
    assert_eq!(replace(&table)["written"], 1);
    assert!(stat(&dev, "plain")[0]["expires_at_ms"].is_null());
    assert!(stat(&dev, "ttl")[0]["expires_at_ms"].is_u64());

    run(&["delete k -b n", "counter add k 100 -b n", "put same other"]);
    dev.kv(&["import", file.to_str().expect("UTF-8"), "--existing", "keep"]).expect(0);
    assert_eq!(dev.kv(&["get", "same"]).expect(0).text(), "other");
    assert_eq!(dev.kv(&["counter", "get", "k", "-b", "n"]).expect(0).text(), "98", "merged");
}

#[test]
fn an_export_has_the_latest_values_where_a_bucket_reads_one_replica() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["bucket", "create", "fast", "--r", "1"]).expect(0);
    await_bucket(&dev, "fast");
    let write = |value: &str| {
        let rows: String = (0..60).map(|number| format!("k{number},{value}\n")).collect();
        let import = ["import", "-b", "fast", "--existing", "replace"];
        dev.kv_with_input(&import, format!("key,value\n{rows}").as_bytes()).expect(0);
    };
    write("old");
    dev.kv(&["tasks", "pause", "exchanges"]).expect(0);
    dev.kv(&["tasks", "pause", "hints"]).expect(0);
    dev.kill_node(0);
    write("new");
    let behind = Dev::reopen(home.path(), Some(&dev.node_names()[0]));
    let exported = held(&behind, "fast");
    assert_eq!(exported.into_values().collect::<Vec<_>>(), vec![vec!["new"]; 60]);
}

#[test]
fn an_import_warns_of_what_it_changes_and_refuses_a_value_beyond_the_limit() {
    let home = directory();
    let dev = Dev::start(home.path(), 1);
    let file = home.path().join("table.csv.gz");
    let path = file.to_str().expect("UTF-8");
    let write = |text: &str| {
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        std::io::Write::write_all(&mut gzip, text.as_bytes()).expect("compressed");
        std::fs::write(&file, gzip.finish().expect("compressed")).expect("written");
    };
    write("\u{1b}[2J, key, value\nRome, anna, tea\n");
    let said = dev.kv(&["import", path]).expect(0).stderr;
    assert!(said.contains("blanks are removed") && said.contains(r"\x1b[2J"), "{said}");
    assert_eq!(import(&dev, &file)["warnings"].as_array().map(Vec::len), Some(2));
    assert_eq!(dev.kv(&["get", "anna"]).expect(0).text(), "tea");

    dev.kv(&["bucket", "create", "l", "--rule", "lossy-lww"]).expect(0);
    write(&format!("key,value\na,1\nb,{}\n", "x".repeat(2 << 20)));
    let said = dev.kv(&["import", path, "-b", "l"]).expect(2).stderr;
    assert!(said.contains("line 3") && said.contains("limit of 1.0 MiB"), "{said}");
    assert!(held(&dev, "l").is_empty());
}
