//! Metadata in `kv stat` and `kv ls`, and listings with a delimiter.

use serde_json::json;

use crate::dev::{Dev, directory};

#[test]
fn a_long_listing_tells_what_stat_does_with_prefixes_between_the_keys() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    dev.kv(&["put", "a", "four", "--content-type", "text/plain", "--tag", "year=2024"]).expect(0);
    dev.kv(&["put", "a", "other", "--tag", "=nameless"]).expect(2);
    dev.kv_with_input(&["put", "d", "-", "--content-type", "video/mp4"], &vec![7; 2 << 20])
        .expect(0);
    for key in ["b/1", "b/2", "c/1"] {
        dev.kv(&["put", key, "v"]).expect(0);
    }
    dev.kv(&["delete", "c/1"]).expect(0);
    let ls =
        |more: &[&str]| dev.kv(&[&["ls", "--delimiter", "/", "--quorum"], more].concat()).expect(0);

    let stat = dev.kv(&["stat", "a", "d", "--json"]).expect(0).json();
    assert_eq!(stat[0]["values"][0]["tags"], json!({ "year": "2024" }));
    assert!(stat[0]["values"][0]["written_ms"].is_u64());
    assert_eq!(stat[1]["values"][0]["bytes"], 2 << 20);
    dev.kv(&["stat", "c/1"]).expect(1);
    let long = ls(&["--long", "--json"]).json();
    (0..2).for_each(|at| assert_eq!(long["keys"][at]["values"], stat[at]["values"]));
    assert_eq!(long["prefixes"], json!([{ "key": "b/", "key_base64": "Yi8=" }]));
    let table = ls(&["--long"]).text();
    let [_, small, "b/", large] = table.lines().collect::<Vec<_>>()[..] else { panic!("{table}") };
    assert!(
        small.contains("4 B") && small.contains("text/plain") && large.contains("2.0 MiB"),
        "{table}"
    );

    dev.kill_node(2);
    let first = ls(&["--limit", "2"]);
    assert_eq!(first.text(), "a\nb/");
    assert!(first.stderr.contains("--after b/"), "{}", first.stderr);
    assert_eq!(ls(&["--after", "b/"]).text(), "d");
}
