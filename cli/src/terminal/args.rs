//! Arguments that several commands share.
//!
//! Single values are parsed into rich types: keys, endpoints, durations.

use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use kvorum_client::Endpoint;
use kvorum_protocol::{BucketName, Context, Key, OperationId};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::terminal::encoding::{from_base64, quoted};
use crate::terminal::failure::{Failure, Outcome};

/// The bucket used without `--bucket`.
pub(crate) const DEFAULT_BUCKET: &str = "default";

/// A key and its bucket.
#[derive(Debug, Clone)]
pub(crate) struct KeyArguments {
    pub(crate) key: Key,
    pub(crate) bucket: BucketName,
}

/// One key or several, and their bucket.
#[derive(Debug, Clone)]
pub(crate) struct KeysArguments {
    pub(crate) keys: Vec<Key>,
    pub(crate) bucket: BucketName,
}

/// A key as it was typed. Only the other options say whether it is base64.
#[derive(Debug, Args)]
struct TypedKey {
    /// The key: 1 to 4,096 bytes
    key: OsString,
    #[command(flatten)]
    about: AboutKeys,
}

/// Keys as they were typed.
#[derive(Debug, Args)]
struct TypedKeys {
    /// The keys: 1 to 4,096 bytes each
    #[arg(value_name = "KEY", required = true)]
    keys: Vec<OsString>,
    #[command(flatten)]
    about: AboutKeys,
}

#[derive(Debug, Args)]
struct AboutKeys {
    /// The bucket
    #[arg(long, short, default_value = DEFAULT_BUCKET, value_name = "BUCKET")]
    bucket: BucketName,
    /// Keys are given in base64, as --json prints them; needed for keys that contain a zero byte
    #[arg(long, hide_short_help = true)]
    base64_key: bool,
}

impl AboutKeys {
    fn key(&self, typed: OsString) -> Result<Key, clap::Error> {
        key(typed, self.base64_key)
            .map_err(|failure| clap::Error::raw(ErrorKind::ValueValidation, format!("{failure}\n")))
    }
}

/// Parses a key from the command line.
///
/// # Errors
/// The key is empty, too long or not base64.
pub(crate) fn key(typed: OsString, is_base64: bool) -> Outcome<Key> {
    let bytes = typed.into_vec();
    let bytes = match is_base64 {
        true => from_base64(&bytes).ok_or_else(|| {
            Failure::usage(format!("{} is not base64 (RFC 4648)", quoted(&bytes)))
        })?,
        false => bytes,
    };
    Key::new(bytes).map_err(|invalid| Failure::usage(invalid.to_string()))
}

/// Implements clap's traits for `$arguments` by parsing a `$typed` and converting it with `$from`.
macro_rules! typed_as {
    ($arguments:ident, $typed:ident, $from:expr) => {
        impl FromArgMatches for $arguments {
            fn from_arg_matches(matches: &ArgMatches) -> Result<$arguments, clap::Error> {
                $typed::from_arg_matches(matches).and_then($from)
            }

            fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
                *self = $arguments::from_arg_matches(matches)?;
                Ok(())
            }
        }

        impl Args for $arguments {
            fn augment_args(command: Command) -> Command {
                $typed::augment_args(command)
            }

            fn augment_args_for_update(command: Command) -> Command {
                $typed::augment_args_for_update(command)
            }
        }
    };
}

typed_as!(KeyArguments, TypedKey, |TypedKey { key, about }| {
    Ok(KeyArguments { key: about.key(key)?, bucket: about.bucket })
});

typed_as!(KeysArguments, TypedKeys, |TypedKeys { keys, about }| {
    let keys = keys.into_iter().map(|key| about.key(key)).collect::<Result<_, _>>()?;
    Ok(KeysArguments { keys, bucket: about.bucket })
});

/// Which nodes count for a quorum.
#[derive(Debug, Clone, Copy, Args)]
#[command(next_help_heading = "Quorum")]
pub(crate) struct QuorumArguments {
    /// Use a strict quorum, not a sloppy one: count only owners, and finish read repair first. If R + W > N, strict reads see every
    /// completed strict write
    #[arg(long)]
    pub(crate) strict: bool,
}

/// What a write replaces in place of the latest value.
#[derive(Debug, Clone, Args)]
pub(crate) struct ReplacesArguments {
    /// A context from kv get --json. Replaces exactly the values of that read; "none" replaces nothing
    #[arg(long, value_name = "CONTEXT", value_parser = context)]
    pub(crate) context: Option<Context>,
    /// In a consensus bucket: only if the value has this revision, and otherwise exit 4; 0 stands for no value
    #[arg(long, value_name = "REVISION", conflicts_with = "context")]
    pub(crate) if_revision: Option<u64>,
}

pub(crate) fn context(text: &str) -> Result<Context, &'static str> {
    text.parse().map_err(|_| "not a context: use the one printed by a successful kv get KEY --json")
}

/// Options of every read.
#[derive(Debug, Clone, Args)]
pub(crate) struct ReadArguments {
    /// Read quorum: how many nodes must answer [default: from the bucket]
    #[arg(short, long, value_name = "COUNT", help_heading = "Quorum", value_parser = clap::value_parser!(u8).range(1..=7))]
    pub(crate) r: Option<u8>,
    #[command(flatten)]
    pub(crate) quorum: QuorumArguments,
    #[command(flatten)]
    pub(crate) session: SessionArguments,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// Options of every write.
#[derive(Debug, Clone, Args)]
pub(crate) struct WriteArguments {
    /// Write quorum: how many nodes must store the write durably [default: from the bucket]
    #[arg(short, long, value_name = "COUNT", help_heading = "Quorum", value_parser = clap::value_parser!(u8).range(1..=7))]
    pub(crate) w: Option<u8>,
    #[command(flatten)]
    pub(crate) quorum: QuorumArguments,
    /// The write's operation id: 32 hex digits [default: random]
    #[arg(long, value_name = "ID", help_heading = "Retry")]
    pub(crate) operation: Option<OperationId>,
    /// Retry an earlier write: look its operation id up first, so that it takes effect only once
    #[arg(long, requires = "operation", help_heading = "Retry")]
    pub(crate) retry: bool,
    #[command(flatten)]
    pub(crate) session: SessionArguments,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// Options of every command that talks to a cluster.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct ConnectionArguments {
    /// A node to connect to; may be given several times [default: KVORUM_ENDPOINTS, then the config file, then the ports of kv dev]
    ///
    /// The form is [quic://|tls://|plain://][ID@]HOST:PORT; quic:// and tls:// need the id.
    /// With an id, only that node is accepted. Without one, any node certified by the
    /// config file's authority is accepted. The other nodes are discovered automatically.
    #[arg(long = "endpoint", value_name = "ENDPOINT", value_delimiter = ',')]
    pub(crate) endpoints: Vec<Endpoint>,
    /// The client's config file [default: ~/.config/kvorum/config.toml]
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// A file that contains the access token [default: KVORUM_TOKEN, then token_file in the config file]
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// How long the whole request may take, retries included
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = duration)]
    pub(crate) timeout: Duration,
}

/// How large values are transferred.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct RouteArguments {
    /// Let one node do the erasure coding of a large value. A put then sends the value's size, not 1.5 times that
    #[arg(long, help_heading = "Large values")]
    pub(crate) through_node: bool,
}

/// The nodes to ask, and how to reach them.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeArguments {
    /// Only this node, by its name or id
    #[arg(long, value_name = "NODE")]
    pub(crate) node: Option<String>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// Options of every command that reads or writes one key.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Session")]
pub(crate) struct SessionArguments {
    /// A session file, for read-your-writes and monotonic reads across commands; created if it does not exist
    ///
    /// A read never returns anything older than the session has written or read, whichever node serves it. If no such version is reachable,
    /// the command fails with exit code 8. Do not share a session file between concurrent commands. A new file starts a new session.
    #[arg(long, value_name = "FILE")]
    pub(crate) session: Option<PathBuf>,
}

const DAY_MS: u64 = 86_400_000;

/// The units of a duration with their milliseconds, the largest first.
pub(crate) const TIME_UNITS: [(u64, &str); 5] =
    [(DAY_MS, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];

/// Parses a duration within `range_ms`, which `in_words` describes. A number without a unit is refused, because it is ambiguous.
pub(crate) fn duration_in(
    text: &str,
    range_ms: RangeInclusive<u64>,
    in_words: &str,
) -> Result<Duration, String> {
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    let unit = TIME_UNITS.iter().find(|(_, name)| *name == unit);
    let ms =
        unit.zip(number.parse::<u64>().ok()).and_then(|((ms, _), count)| count.checked_mul(*ms));
    ms.filter(|ms| range_ms.contains(ms))
        .map(Duration::from_millis)
        .ok_or_else(|| format!("write a whole number and a unit (ms, s, m, h or d), {in_words}"))
}

/// Parses a time in UTC into milliseconds since 1970. A day, a minute or a second includes its end.
pub(crate) fn end_of_time(text: &str) -> Option<u64> {
    let text = text.replacen(' ', "T", 1);
    // The parser takes any character after the day for a `T`, even the sign of an offset.
    if text.as_bytes().get(10).is_some_and(|it| !it.eq_ignore_ascii_case(&b'T')) {
        return None;
    }
    let completed = ["", "Z", ":59Z", "T23:59:59Z"].map(|end| format!("{text}{end}"));
    let time = completed.iter().find_map(|it| OffsetDateTime::parse(it, &Rfc3339).ok())?;
    Some(u64::try_from(time.unix_timestamp()).ok()? * 1_000 + 999)
}

/// A value, or the word `none`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OrNone<T>(pub(crate) Option<T>);

pub(crate) fn or_none<T>(
    parse: fn(&str) -> Result<T, String>,
) -> impl Fn(&str) -> Result<OrNone<T>, String> + Clone {
    move |text| match text {
        "none" => Ok(OrNone(None)),
        _ => parse(text)
            .map(|value| OrNone(Some(value)))
            .map_err(|advice| format!("{advice}; or none")),
    }
}

/// Parses a timeout or the length of a run: `250ms`, `1h`.
///
/// # Errors
/// The number or its unit is missing, or the duration is zero or over a day.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    duration_in(text, 1..=DAY_MS, "from 1ms to 1d")
}

/// Parses how long to wait for a lock. `0s` means not at all, as for `flock`.
///
/// # Errors
/// As for [`duration`].
pub(crate) fn wait(text: &str) -> Result<Duration, String> {
    duration_in(text, 0..=DAY_MS, "from 0s to 1d")
}

/// Parses the lifetime of a token or certificate: `90s`, `30d`.
///
/// # Errors
/// As for [`duration`], but the valid range is from a minute to ten years.
pub(crate) fn long_duration(text: &str) -> Result<Duration, String> {
    duration_in(text, 60_000..=3_650 * DAY_MS, "from 1m to 3650d")
}

/// Parses a time to live: `90s`, `12h`, `30d`, or `never`, which is zero.
///
/// # Errors
/// As for [`duration`], but the valid range is from a millisecond to ten years.
pub(crate) fn ttl(text: &str) -> Result<Duration, String> {
    match text {
        "never" => Ok(Duration::ZERO),
        _ => duration_in(text, 1..=3_650 * DAY_MS, "from 1ms to 3650d; or never"),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::{CommandFactory, Parser};

    use super::{duration, long_duration, ttl};
    use crate::command::Arguments;

    #[test]
    fn the_command_tree_is_consistent() {
        Arguments::command().debug_assert();
    }

    fn leaves(command: &clap::Command, path: &str, found: &mut Vec<(String, clap::Command)>) {
        let verbs: Vec<&clap::Command> =
            command.get_subcommands().filter(|verb| !verb.is_hide_set()).collect();
        if verbs.is_empty() {
            found.push((path.to_owned(), command.clone()));
        }
        for verb in verbs {
            leaves(verb, &format!("{path} {}", verb.get_name()), found);
        }
    }

    #[test]
    fn every_verb_has_a_line_of_help_and_an_example_that_starts_with_its_own_name() {
        let mut verbs = Vec::new();
        leaves(&Arguments::command(), "kv", &mut verbs);
        assert!(verbs.len() >= 20, "{verbs:?}");
        for (path, verb) in verbs {
            assert!(verb.get_about().is_some(), "{path} has no help");
            let help = verb.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains(&path), "{path} has no example: {help:?}");
        }
    }

    /// Keeps the examples in step with the arguments.
    #[test]
    fn every_example_of_the_help_parses() {
        let mut verbs = Vec::new();
        leaves(&Arguments::command(), "kv", &mut verbs);
        for (path, verb) in verbs {
            let help = verb
                .get_after_help()
                .map(ToString::to_string)
                .unwrap_or_default()
                .replace("\\\n", " ");
            for line in help.lines() {
                // Every command substitution in the examples yields a context, so replace it with arbitrary hex digits.
                let line = match (line.find("\"$("), line.rfind(")\"")) {
                    (Some(from), Some(to)) => format!("{}00{}", &line[..from], &line[to + 2..]),
                    _ => line.to_owned(),
                };
                let Some((_, command)) = line.split_once("kv ") else { continue };
                let command = command.split("  ").next().unwrap_or_default();
                // Every second part was in double quotes, so it is a single argument.
                let words = command.split('"').enumerate().flat_map(|(place, part)| {
                    if place % 2 == 1 { vec![part] } else { part.split_whitespace().collect() }
                });
                let words = words.take_while(|word| !matches!(*word, ">" | "|" | "<"));
                let words = words.map(|word| word.trim_matches('\''));
                let parsed = Arguments::try_parse_from(std::iter::once("kv").chain(words));
                assert!(parsed.is_ok(), "{path}: {command:?}: {}", parsed.expect_err("checked"));
            }
        }
    }

    #[test]
    fn the_service_and_the_image_start_a_node_by_commands_that_parse() {
        let unit = include_str!("../../../docs/deploy/kvorum.service");
        let start = unit.lines().find_map(|line| line.strip_prefix("ExecStart=/usr/local/bin/"));
        let image = include_str!("../../../docs/deploy/Dockerfile");
        let command = image.lines().find_map(|line| line.strip_prefix("CMD "));
        let words: Vec<String> = serde_json::from_str(command.expect("a command")).expect("a list");
        let start: Vec<&str> = start.expect("a command").split_whitespace().collect();
        assert_eq!(start[1..], words);
        Arguments::try_parse_from(start).expect("a verb with its arguments");
    }

    #[test]
    fn output_options_stand_before_or_after_the_verb() {
        for line in [["kv", "--json", "version"], ["kv", "version", "--json"]] {
            let arguments = Arguments::try_parse_from(line).expect("both orders");
            assert!(arguments.global.output().is_json());
        }
    }

    #[test]
    fn a_time_to_live_may_be_short_or_long_or_none() {
        for (text, seconds) in [("90s", 90), ("12h", 43_200), ("30d", 2_592_000), ("never", 0)] {
            assert_eq!(ttl(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["", "0s", "5", "1y", "3651d"] {
            assert!(ttl(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_lifetime_is_from_a_minute_to_ten_years_in_any_unit() {
        assert_eq!(long_duration("90s"), Ok(Duration::from_secs(90)));
        assert_eq!(long_duration("30d"), Ok(Duration::from_secs(30 * 86_400)));
        assert_eq!(long_duration("12h"), Ok(Duration::from_secs(12 * 3_600)));
        for text in ["", "30", "30s", "0d", "3651d", "18446744073709551615d"] {
            assert!(long_duration(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_duration_needs_a_number_and_a_unit() {
        assert_eq!(duration("250ms"), Ok(Duration::from_millis(250)));
        assert_eq!(duration("5s"), Ok(Duration::from_secs(5)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        assert_eq!(duration("1h"), Ok(Duration::from_secs(3_600)));
        for text in [
            "",
            "5",
            "ms",
            "-1s",
            "25h",
            "0s",
            "1.5s",
            "99999999999999999999s",
            "18446744073709551615m",
        ] {
            assert!(duration(text).is_err(), "{text:?}");
        }
    }
}
