//! `kv import`: writes the keys of an export or a table to a cluster.
//!
//! A file is validated in a first pass, so nothing is written if a line is invalid. Standard input can be read only once, so the lines
//! before an invalid one are imported. An import can always be repeated.
//!
//! It decodes its [`input`], splits it into [`lines`], parses them as an export ([`source`]) or a [`table`], and groups them by key ([`keys`]).

mod csv;
pub(crate) mod input;
pub(crate) mod keys;
pub(crate) mod lines;
mod seen;
pub(crate) mod source;
pub(crate) mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, ValueEnum};
use kvorum_client::Client;
use kvorum_node::catalog::new_settings;
use kvorum_protocol::BucketName;
use kvorum_protocol::limits::{INLINE_VALUE_BYTES, LARGE_VALUE_COPIES, PART_BYTES, PIECE_BYTES};
use kvorum_protocol::message::Bucket;
use serde_json::json;
use tokio::sync::mpsc;

use crate::connect::connect;
use crate::copy::buckets::creation_failed;
use crate::copy::followed_nodes::{FollowedNodes, UNCOMPARED_WRITES};
use crate::copy::import::input::InputFile;
use crate::copy::import::keys::{Keys, Wanted};
use crate::copy::import::lines::Wrong;
use crate::copy::import::source::{Item, Source};
use crate::copy::import::table::{Blanks, TableOptions};
use crate::copy::line::Held;
use crate::copy::scan::KeyRange;
use crate::copy::write::pieces::Feed;
use crate::copy::write::target::Target;
use crate::copy::write::value::Value;
use crate::copy::write::{Done, Doubts, Existing, KeyWrite, WritePolicy};
use crate::keys::crdt;
use crate::keys::in_flight::InFlight;
use crate::keys::transfer::{deadline, failed};
use crate::terminal::args::ConnectionArguments;
use crate::terminal::encoding::{bytes_text, key_text, quoted};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::open_standard_input;
use crate::terminal::output::{Output, units};
use crate::terminal::progress::KeyProgress;

pub(crate) const IMPORT_EXAMPLES: &str = "\
Examples:
  kv import all.jsonl                              safe to repeat: existing values are kept
  kv import carts.gz                               gzip, zstd, xz and bzip2 are recognised
  kv import prices.csv --bucket shop               a table with the columns key and value
  kv import products.csv --bucket shop --key-column sku --value-column name --existing replace
";

/// Arguments of `kv import`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ImportArguments {
    /// An export, or a CSV table with a header; - for standard input, which is the default
    file: Option<PathBuf>,
    /// For an export: import only this bucket; may be repeated. For a table: the target bucket [default: default]
    #[arg(long = "bucket", short, value_name = "BUCKET")]
    pub(crate) buckets: Vec<BucketName>,
    /// Only keys that begin with this
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    prefix: OsString,
    /// What to do with a key that already has a different value
    #[arg(long, value_enum, default_value_t = Existing::Beside, value_name = "WHAT")]
    pub(crate) existing: Existing,
    /// The column of the keys [default: key or id]
    #[arg(long, value_name = "NAME", help_heading = "Tables")]
    key_column: Option<String>,
    /// The column of the values [default: value]
    #[arg(long, value_name = "NAME", help_heading = "Tables")]
    value_column: Option<String>,
    /// The column separator [default: detected from the header]
    #[arg(long, value_enum, value_name = "WHAT", help_heading = "Tables")]
    separator: Option<Separator>,
    /// What to do with blanks around unquoted cells [default: trim if the header has blanks after its separators]
    #[arg(long, value_enum, value_name = "WHAT", help_heading = "Tables")]
    blanks: Option<Blanks>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Separator {
    Comma,
    Semicolon,
    Tab,
    Pipe,
}

impl ImportArguments {
    /// The file to read; none for standard input.
    pub(crate) fn file(&self) -> Option<PathBuf> {
        self.file.clone().filter(|path| path.as_os_str() != "-")
    }

    pub(crate) fn prefix(&self) -> Bytes {
        self.prefix.clone().into_vec().into()
    }

    /// The options that apply if the input is a CSV table.
    pub(crate) fn table(&self) -> TableOptions {
        let separator = self.separator.map(|separator| match separator {
            Separator::Comma => ',',
            Separator::Semicolon => ';',
            Separator::Tab => '\t',
            Separator::Pipe => '|',
        });
        let default = || "default".parse().expect("a name");
        let bucket = self.buckets.first().cloned().unwrap_or_else(default);
        let key = self.key_column.clone();
        let value = self.value_column.clone();
        TableOptions { bucket, key, value, separator, blanks: self.blanks }
    }

    fn target(&self, client: &Client, bucket: &Bucket, is_table: bool) -> Target {
        let policy = WritePolicy {
            settings: bucket.settings.clone(),
            existing: self.existing,
            compares_times: false,
            adds_again: false,
            undeletes: true,
            bucket_ttl: is_table,
            deadline: deadline(&self.connection),
        };
        let range = KeyRange {
            client: client.clone(),
            bucket: super::buckets::pinned_name(bucket),
            prefix: Bytes::new(),
            patience: Duration::ZERO,
        };
        Target::new(range, policy)
    }

    /// Checks that the options fit the kind of file.
    ///
    /// # Errors
    /// Table options were given for an export, or several buckets for a table.
    pub(crate) fn check(&self, is_table: bool) -> Outcome<()> {
        let is_about_tables = self.key_column.is_some()
            || self.value_column.is_some()
            || self.separator.is_some()
            || self.blanks.is_some();
        match is_table {
            true if self.buckets.len() > 1 => {
                Err(Failure::usage("a table goes into one bucket: give --bucket once"))
            }
            false if is_about_tables => Err(Failure::usage(
                "this is an export, not a table: it has no columns and no separator",
            )),
            _ => Ok(()),
        }
    }
}

/// The capacity of the write queue, in keys or pieces.
const KEYS_WAITING: usize = 16;

/// The import stops after this many keys have failed.
const FAULTS: usize = 10;

pub(crate) async fn run(options: &ImportArguments, output: Output) -> Outcome<ExitCode> {
    let path = options.file();
    let name = path
        .as_ref()
        .map_or("standard input".to_owned(), |path| bytes_text(path.as_os_str().as_bytes()));
    let unread = |error: io::Error| Failure::usage(format!("cannot read {name}: {error}"));
    let mut file = match &path {
        Some(path) => File::open(path),
        None => open_standard_input(),
    }
    .map_err(unread)?;
    let output = output.beside_input(&file);
    let metadata = file.metadata().map_err(unread)?;
    let length = metadata.is_file().then_some(metadata.len());
    let begins = match metadata.is_file() {
        true => Some(file.stream_position().map_err(unread)?),
        false => None,
    };
    let open = |file: &File| {
        let file = InputFile { file: file.try_clone().map_err(unread)?, length };
        let text = input::text(file).map_err(unread)?;
        let source = Source::open(text.input, &options.table(), crdt::shown);
        let source = source.map_err(|wrong| Failure::usage(format!("{name}: {wrong}")))?;
        options.check(source.is_table())?;
        let keys = Keys::new(source, options.buckets.clone(), options.prefix(), options.existing);
        Outcome::Ok((keys, text.is_compressed))
    };
    let (mut keys, is_compressed) = open(&file)?;
    let mut checked = None;
    if let Some(begins) = begins {
        checked = Some(keys.check(&name)?);
        file.seek(SeekFrom::Start(begins)).map_err(unread)?;
        keys = open(&file)?.0.checked();
    }
    let mut tally = Tally { is_unverified: is_compressed && checked.is_none(), ..Tally::default() };
    for warning in checked.iter().flat_map(|checked| &checked.warnings) {
        tally.warn(warning, output);
    }
    let client = connect(&options.connection, output).await?;
    let buckets = prepare(&client, &keys, options, output).await?;
    if let Some(line) = checked.as_ref().and_then(|checked| checked.large)
        && keys.source.is_table()
    {
        takes_large_values(&buckets[0], &name, line)?;
    }
    // Cluster time decides which values have expired.
    client.confirm_time().await;
    let nodes = FollowedNodes::follow(&client, super::STATUS_PATIENCE).await;
    nodes.warn_of_unseen_writes(UNCOMPARED_WRITES, output);
    let target = |bucket: &Bucket| {
        let target = options.target(&client, bucket, keys.source.is_table());
        (bucket.name.clone(), Arc::new(target))
    };
    let targets = buckets.iter().map(target).collect();
    let progress = KeyProgress::begin(output, "Importing", checked.map(|checked| checked.keys));
    let mut import = Import { client, buckets: targets, progress, output, tally };
    let wrong = import.write(keys).await;
    let Import { progress, mut tally, .. } = import;
    if wrong.is_none() && tally.is_empty() && !options.prefix.is_empty() {
        let prefix = quoted(options.prefix());
        tally.warn(&format!("no key begins with {prefix}, so nothing was imported"), output);
    }
    if !tally.is_empty() && tally.failures.is_empty() {
        nodes.check_no_loss(&buckets, output).await?;
    }
    tally.told(wrong, &name, progress, output)
}

/// Checks that a bucket can store the large value in this line of a table.
fn takes_large_values(bucket: &Bucket, name: &str, line: u64) -> Outcome<()> {
    let has_copies = bucket.settings.n().is_none_or(|n| n >= LARGE_VALUE_COPIES);
    if bucket.settings.rule.is_plain() && has_copies {
        return Ok(());
    }
    let limit = units::bytes(INLINE_VALUE_BYTES as u64);
    let bucket = &bucket.name;
    Err(Failure::usage(format!(
        "{name}: line {line}: the value exceeds the limit of {limit} in bucket {bucket}; nothing was written"
    ))
    .advise(format!("Larger values need a siblings bucket with at least {LARGE_VALUE_COPIES} replicas.")))
}

/// Returns the import's buckets with their settings in the cluster. Creates an export's missing buckets with the exported settings.
async fn prepare(
    client: &Client,
    keys: &Keys,
    options: &ImportArguments,
    output: Output,
) -> Outcome<Vec<Bucket>> {
    let list = client.list_buckets().await;
    let known = list.map_err(|error| failed("list the buckets", &error, client))?.answer.buckets;
    let find = |name: &BucketName| known.iter().find(|bucket| bucket.name == *name);
    if keys.source.is_table() {
        return table_bucket(find, &options.table().bucket);
    }
    let told = keys.source.buckets();
    if let Some(missing) =
        options.buckets.iter().find(|name| !told.iter().any(|bucket| bucket.name == **name))
    {
        return Err(Failure::usage(format!("the export has no bucket {missing}")));
    }
    let is_chosen =
        |bucket: &&Bucket| options.buckets.is_empty() || options.buckets.contains(&bucket.name);
    let chosen: Vec<&Bucket> = told.iter().filter(is_chosen).collect();
    for bucket in &chosen {
        let name = &bucket.name;
        let rule = bucket.settings.rule;
        if let Some(known) = find(name).filter(|known| known.settings.rule != rule) {
            let theirs = known.settings.rule.name();
            let message = format!(
                "bucket {name} has the merge rule {theirs} in the cluster, but {} in the export; nothing was written",
                rule.name()
            );
            return Err(Failure::usage(message));
        }
        if find(name).is_none()
            && let Err(error) = new_settings(name, &bucket.settings, 0)
        {
            return Err(Failure::usage(format!(
                "cannot create bucket {name}: {error}; nothing was written"
            ))
            .advise(
                "Correct its settings in the export's first line, or create it before the import.",
            ));
        }
    }
    let mut targets = Vec::new();
    for bucket in chosen {
        if let Some(found) = find(&bucket.name) {
            targets.push(found.clone());
            continue;
        }
        let made = client.create_bucket(bucket.name.clone(), bucket.settings.clone()).await;
        let mut made = made.map_err(|error| creation_failed(&bucket.name, &error, client))?;
        output.detail(|| format!("bucket {} was created", bucket.name));
        // The answer has the generation that the bucket has in this cluster.
        targets.push(made.answer.buckets.pop().unwrap_or_else(|| bucket.clone()));
    }
    Ok(targets)
}

fn table_bucket<'a>(
    find: impl Fn(&BucketName) -> Option<&'a Bucket>,
    name: &BucketName,
) -> Outcome<Vec<Bucket>> {
    let Some(bucket) = find(name) else {
        return Err(Failure::new(ExitCode::NotFound, format!("there is no bucket {name}"))
            .advise(format!("kv bucket create {name} creates it.")));
    };
    match bucket.settings.rule.is_mergeable() {
        true => Err(Failure::usage(format!(
            "bucket {name} has the merge rule {}: a table holds plain values",
            bucket.settings.rule.name()
        ))),
        false => Ok(vec![bucket.clone()]),
    }
}

struct Import {
    client: Client,
    buckets: BTreeMap<BucketName, Arc<Target>>,
    progress: KeyProgress,
    output: Output,
    tally: Tally,
}

impl Import {
    /// Writes the keys. Stops at the first invalid line and returns it.
    async fn write(&mut self, keys: Keys) -> Option<Wrong> {
        let (read, mut wanted) = mpsc::channel(KEYS_WAITING);
        // Read in a separate thread, so that blocking input does not stall the requests in flight.
        let reader = std::thread::spawn(move || {
            for key in keys {
                let is_wrong = key.is_err();
                if read.blocking_send(key).is_err() || is_wrong {
                    break;
                }
            }
        });
        let mut writes: InFlight<Outcome<Done>> = InFlight::new();
        let mut wrong = None;
        let mut feed = Feed::default();
        while let Some(next) = wanted.recv().await {
            match next {
                Err(line) => wrong = Some(line),
                Ok(Item::Warning(warning)) => self.tally.warn(&warning, self.output),
                Ok(Item::Piece(piece)) => {
                    self.progress.carry(piece.len());
                    feed.give(piece).await;
                }
                Ok(Item::Holds(wanted)) => {
                    let bytes = wanted.held.iter().map(memory).sum();
                    let write = self.key(wanted, &mut feed);
                    for ended in writes.begin(bytes, write).await {
                        self.note(ended);
                    }
                }
            }
            if self.tally.failures.len() >= FAULTS {
                break;
            }
        }
        if wanted.is_closed() {
            // A decoder's panic must not pass for the end of the input.
            reader.join().expect("reading does not panic");
        }
        drop(feed);
        while let Some(ended) = writes.next().await {
            self.note(ended);
        }
        wrong
    }

    fn key(
        &self,
        wanted: Wanted,
        feed: &mut Feed,
    ) -> impl Future<Output = Outcome<Done>> + Send + use<> {
        let Wanted { line, bucket, key, held } = wanted;
        let target = Arc::clone(&self.buckets[&bucket]);
        let now_ms = self.client.earliest_time_ms();
        let mut values = Vec::new();
        for held in held {
            // The pieces of an expired value pass unread.
            let pieces = held.large.map(|large| feed.open(large.bytes));
            if held.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms) {
                values.push(Value::of_line(held, pieces));
            }
        }
        async move {
            if values.is_empty() {
                return Ok(Done::Expired);
            }
            let doing = format!("import {} (line {line})", key_text(&key));
            let doubts = Doubts { target_may_be_damaged: true, source_lacks_before_ms: None };
            let mut write = KeyWrite::new(&target, &key, doing, doubts);
            match write.write_values(&values).await {
                Err(failure) if write.has_written => {
                    Err(Failure::new(ExitCode::Unknown, failure.message()).advise(
                        "The key was changed, and may lack values until the import is repeated.",
                    ))
                }
                done => done,
            }
        }
    }

    fn note(&mut self, ended: Outcome<Done>) {
        self.progress.advance();
        let tally = &mut self.tally;
        match ended {
            Ok(Done::Expired) => tally.expired += 1,
            Ok(Done::Unchanged) => tally.unchanged += 1,
            Ok(Done::Written) => tally.written += 1,
            Ok(Done::Kept) => tally.kept += 1,
            Err(failure) => tally.failures.push(failure),
        }
    }
}

/// The approximate memory needed to write a value, in bytes.
fn memory(held: &Held) -> u64 {
    held.large.map_or(held.stored.len() as u64, |large| {
        large.bytes.clamp(PIECE_BYTES.into(), PART_BYTES.into())
    })
}

/// The results of an import.
#[derive(Debug, Default)]
struct Tally {
    written: u64,
    unchanged: u64,
    kept: u64,
    expired: u64,
    failures: Vec<Failure>,
    warnings: Vec<String>,
    /// The input is a compressed pipe, so keys are written before their checksum is verified.
    is_unverified: bool,
}

impl Tally {
    fn is_empty(&self) -> bool {
        self.written + self.unchanged + self.kept + self.expired == 0 && self.failures.is_empty()
    }

    /// Reports a warning, unless the validation pass has already done so.
    fn warn(&mut self, warning: &str, output: Output) {
        if self.warnings.iter().all(|known| known != warning) {
            if !output.is_json() {
                output.remark(&format!("kv: {warning}"));
            }
            self.warnings.push(warning.to_owned());
        }
    }

    /// Prints the counts, and the reason if the import is incomplete.
    fn told(
        self,
        wrong: Option<Wrong>,
        name: &str,
        progress: KeyProgress,
        output: Output,
    ) -> Outcome<ExitCode> {
        let Tally { written, unchanged, kept, expired, failures, warnings, is_unverified } = self;
        let counts = json!({ "written": written, "unchanged": unchanged, "kept": kept, "expired": expired, "warnings": warnings });
        let mut words = vec![
            format!("{} written", units::plural(written, "key")),
            format!("{} unchanged", units::count(unchanged)),
        ];
        if kept > 0 {
            words.push(format!("{} kept with a different value", units::count(kept)));
        }
        if expired > 0 {
            words.push(format!("{} had expired", units::count(expired)));
        }
        let done = words.join(", ");
        let Some(first) = failures.first() else {
            let Some(wrong) = wrong else {
                progress.end(&done);
                if output.is_json() {
                    output.report(&counts)?;
                }
                return Ok(ExitCode::Success);
            };
            let code = if written > 0 { ExitCode::Unknown } else { ExitCode::Usage };
            let advice = match is_unverified && written > 0 {
                true => {
                    "If the compressed data is damaged, so may those keys be. Import an intact copy with --existing replace."
                }
                false => "Fix it and run this again: imported keys are kept.",
            };
            return Err(Failure::new(code, format!("{name}: {wrong}"))
                .detail("done", counts)
                .advise(format!("Before that line: {done}. {advice}")));
        };
        let is_untouched =
            written == 0 && failures.iter().all(|other| other.code() != ExitCode::Unknown);
        let code = if is_untouched { first.code() } else { ExitCode::Unknown };
        let count = units::plural(failures.len() as u64, "key");
        let effect = if failures.len() >= FAULTS { ", so the import stopped" } else { "" };
        let failure = Failure::new(code, format!("{count} could not be imported{effect}"));
        let failure = failure.detail("done", counts);
        let failure = failure.advise_all(wrong.iter().map(|wrong| format!("{name}: {wrong}")));
        // Print each cause only once. The cause is the part of the message after the line number.
        let mut causes = BTreeSet::new();
        let distinct = failures.iter().filter(|one| {
            causes.insert(one.message().split_once("): ").map_or(one.message(), |(_, cause)| cause))
        });
        let failure = distinct.fold(failure, |failure, one| {
            one.advice().iter().fold(failure.advise(one.message()), |failure, advice| {
                failure.advise(format!("  {advice}"))
            })
        });
        if failures.iter().any(|one| one.code() == ExitCode::Damaged) {
            return Err(failure.advise(format!(
                "Done: {done}. To overwrite a corrupt key, add --existing replace --bucket BUCKET --prefix KEY, which also replaces the other keys with this prefix. For a consensus bucket, see docs/operate/disks.md#corruption."
            )));
        }
        let next =
            if wrong.is_some() || code == ExitCode::Refused { "Fix it and run" } else { "Run" };
        Err(failure.advise(format!("Done: {done}. {next} this again: imported keys are kept.")))
    }
}
