//! Fuzz targets for the inputs of `kv`: arguments, config files, imports and node metrics. `tests/fuzz/driver.rs` explains how they run.
//!
//! No command is run and no connection is opened.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::{CommandFactory, FromArgMatches};
use kvorum_protocol::mergeable::{Event, Joined, Operation, Stamped, State};
use kvorum_protocol::message::Bucket;
use kvorum_protocol::{About, Actor, BucketSettings, Dot, Key, MergeRule, OperationId};
use serde_json::{Map, Value};

use crate::command::Arguments;
use crate::connect::config_file::ClientConfig;
use crate::copy::import::source::{Item, Source};
use crate::copy::import::table::TableOptions;
use crate::copy::line::{self, Body, Held};
use crate::copy::write::fingerprint::Fingerprint;
use crate::state::metrics::{Interval, Metrics};
use crate::terminal::args::{duration, long_duration, ttl};
use crate::terminal::encoding::{base64, from_base64};

#[path = "../../tests/fuzz/driver.rs"]
mod driver;

use driver::Target;

#[test]
fn fuzz_durations() {
    Target::new(["250ms", "5s", "2m", "12h", "30d", "never"]).run_on_text(|text| {
        let time = ttl(text).ok()?;
        assert!(time <= Duration::from_secs(3_650 * 86_400));
        assert_eq!(time.is_zero(), text == "never");
        assert!([duration(text), long_duration(text)].iter().flatten().all(|read| *read == time));
        Some(())
    });
}

/// Fuzzes the parsers of option values. Only the last argument is mutated: the earlier ones select the parser.
#[test]
fn fuzz_option_values() {
    let commands = [
        "get k --range=10-999",
        "get k --endpoint=10.0.0.1:7401,[::1]:7401",
        "get --base64-key YWJj",
        "put k v --tag=year=2024",
        "put k v --context=01ab",
        "bench run put --keys=5000,100k,1m",
        "cluster init --out=o --node=n1=10.0.0.1:7400,zone=a,weight=50",
        "cluster plan --weight=n1=50",
        "cluster plan --zone=n1=rack-1",
        "cluster commit --plan=00c0ffee",
        "node join i d --at=10.0.0.1:7400",
        "uploads abort k 00c0ffee00c0ffee",
        "stats --watch=2s",
    ];
    let split = commands.map(|command| command.rsplit_once(' ').expect("several words"));
    let samples = (0..).zip(split).map(|(number, (_, last))| [&[number], last.as_bytes()].concat());
    let command = RefCell::new(Arguments::command().no_binary_name(true));
    Target::new(samples).textual().rounds(300).run(|input| {
        let (number, last) = input.split_first()?;
        let words = split.get(usize::from(*number))?.0.split(' ').map(OsStr::new);
        let words = words.chain([OsStr::from_bytes(last)]);
        let matches = command.borrow_mut().try_get_matches_from_mut(words);
        let parsed = matches.and_then(|matches| Arguments::from_arg_matches(&matches));
        parsed.map(drop).inspect_err(|error| assert!(!error.to_string().is_empty())).ok()
    });
}

#[test]
fn fuzz_base64() {
    Target::new(["Zm9vYmFy", "Zm9vYg==", "+/8"]).textual().run(|input| {
        let text = base64(&from_base64(input)?);
        assert!([&text, text.trim_end_matches('=')].map(str::as_bytes).contains(&input));
        Some(())
    });
}

#[test]
fn fuzz_client_configs() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("config.toml");
    let sample = "# Ours.\ncluster = \"prod\"\nendpoints = [\"10.0.0.1:7401\", \"[::1]:7401\"]\n";
    Target::new([sample]).textual().rounds(500).run(|input| {
        std::fs::write(&path, input).expect("written");
        let config = ClientConfig::read(&path).ok()?;
        assert!(config.endpoints.iter().all(|one| config.lists(&one.to_string().parse().unwrap())));
        Some(())
    });
}

fn shows(joined: &Joined) -> Map<String, Value> {
    Map::from_iter([("value".to_owned(), format!("{joined:?}").into())])
}

/// Parses an input into its buckets and items; `None` on any error. Like an import's validation, it continues after an invalid line.
fn imported(input: &[u8]) -> Option<(Vec<Bucket>, Vec<Item>)> {
    let bucket = "shop".parse().expect("a name");
    let options = TableOptions { bucket, key: None, value: None, separator: None, blanks: None };
    let source = Source::open(input, &options, shows).ok()?;
    let (buckets, most) = (source.buckets().to_vec(), input.len() + 2);
    let items: Vec<_> = source.take(most + 1).collect();
    assert!(items.len() <= most, "it comes to an end");
    Some((buckets, items.into_iter().collect::<Result<_, _>>().ok()?))
}

/// An export of one value in a bucket with this rule.
fn export(rule: MergeRule, held: Held) -> String {
    let settings = BucketSettings { rule, ..BucketSettings::default() };
    let bucket = Bucket { name: "shop".parse().expect("a name"), settings };
    let mut lines = vec![line::holds(&bucket, &Key::new("k").unwrap(), &held, shows).unwrap()];
    lines.extend(held.large.map(|_| line::piece(b"abcdef")));
    [line::head(&[bucket]), lines.join("\n"), line::end(lines.len() as u64, 0)].join("\n")
}

#[test]
fn fuzz_exports() {
    let about = About::described(Some("text".to_owned()), [("a".to_owned(), "b".to_owned())]);
    let (by, dot) = (Operation::Increment { by: 3 }, Dot::new(Actor(1), 1));
    let counter =
        State::before(&by).unwrap().applied(Event { dot, operation: OperationId(2) }, &by);
    let large = Some(Fingerprint::of(b"abcdef"));
    let samples = [
        export(MergeRule::Siblings, Held { about, expires_at_ms: Some(9), ..Held::plain("a\nü") }),
        export(MergeRule::Siblings, Held::plain(vec![0, 255])),
        export(MergeRule::Siblings, Held { large, ..Held::plain("") }),
        export(MergeRule::LossyLww, Held::plain(Stamped { at_ms: 7, value: "v".into() }.encode())),
        export(MergeRule::Counter, Held::plain(counter.unwrap().encode())),
    ];
    Target::new(samples).textual().rounds(1_000).run(|input| {
        let (buckets, items) = imported(input)?;
        assert_eq!(line::read_head(&line::head(&buckets)), Ok((buckets.clone(), true)));
        for item in items {
            let Item::Holds(entry) = item else { continue };
            let bucket = buckets.iter().find(|bucket| bucket.name == entry.bucket);
            // Skip what an export never contains: CSV rows, and `lossy-lww` values without a timestamp.
            let Some(bucket) = bucket else { continue };
            if entry.held.plain && bucket.settings.rule == MergeRule::LossyLww {
                continue;
            }
            let again = line::holds(bucket, &entry.key, &entry.held, shows).expect("exported");
            let said = Body::Holds(entry.bucket, entry.key, entry.held);
            assert_eq!(line::read(&again, &buckets, shows), Ok(said));
        }
        Some(())
    });
}

#[test]
fn fuzz_tables() {
    let rows = |input: &[u8]| {
        let (_, items) = imported(input).filter(|(buckets, _)| buckets.is_empty())?;
        let row = |item: Item| match item {
            Item::Holds(entry) => Some([entry.key.to_bytes(), entry.held.stored]),
            Item::Warning(_) => None,
            Item::Piece(_) => panic!("a table has no pieces"),
        };
        Some(items.into_iter().filter_map(row).collect::<Vec<_>>())
    };
    let samples = [
        "key,value\na,1\nb,\"two,\nlines\"\nc,\"\"\"ü\"\"\"\n",
        "sep=;\r\nValue;note;ID\r\n1,5;;a\r\n;;\r\n",
        "id\tvalue\ra\t1",
    ];
    Target::new(samples).textual().rounds(1_000).run(|input| {
        let read = rows(input)?;
        let quoted = |cell: &[u8]| str::from_utf8(cell).expect("text").replace('"', "\"\"");
        let lines =
            read.iter().map(|[key, value]| format!("\"{}\",\"{}\"\n", quoted(key), quoted(value)));
        let again = format!("key,value\n{}", lines.collect::<String>());
        assert_eq!(rows(again.as_bytes()), Some(read));
        Some(())
    });
}

/// The parser skips invalid lines and never fails, so an input counts as rejected if it yields no histogram.
#[test]
fn fuzz_metrics() {
    let sample = "# TYPE a counter\nkvorum_uptime_seconds 9\na{x=\"1\",y=\"p \\\"q\\\"\"} 2\n\
        h_bucket{le=\"0.1\"} 1\nh_bucket{le=\"+Inf\"} 4\n";
    let before = Metrics::parse(&sample.replace('9', "1").replace('4', "2"));
    Target::new([sample]).run_on_text(|text| {
        let metrics = Metrics::parse(text);
        assert!(metrics.series("").count() <= text.lines().count());
        let interval = Interval::of(Some(&before), &metrics);
        assert!(
            interval.rate("a", &[("x", "1")]).partial_cmp(&0.0) != Some(std::cmp::Ordering::Less)
        );
        interval.times("h", &[]).percentile(0.99);
        metrics.histogram("h", &[]).percentile(0.5).map(drop)
    });
}
