//! `kv export`: prints keys with all their siblings, as lines of JSON.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

use bytes::Bytes;
use clap::Args;
use kvorum_client::Client;
use kvorum_protocol::message::Bucket;
use kvorum_protocol::{BucketName, Key, MergeRule};
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::sync::mpsc;

use crate::args::ConnectionArguments;
use crate::cluster::connect::connect;
use crate::cluster::explain;
use crate::encoding::key_text;
use crate::exit_code::ExitCode;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, units};
use crate::transfer::line::{self, Held};
use crate::transfer::{Course, Pages, UnderWay, deadline, failed};
use crate::verb::merged;

pub(crate) const EXPORT_EXAMPLES: &str = "\
Examples:
  kv export all.jsonl                              every bucket, a line of JSON for each value
  kv export --bucket shop --prefix cart/ | gzip > carts.gz
  kv export --bucket visits | jq -r .shows.value   what the counters show
";

/// Arguments of `kv export`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArguments {
    /// The file to write; - or nothing is standard output
    file: Option<PathBuf>,
    /// Only this bucket; may be given several times
    #[arg(long = "bucket", short, value_name = "BUCKET")]
    pub(crate) buckets: Vec<BucketName>,
    /// Only keys that begin with this
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    prefix: OsString,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

impl ExportArguments {
    /// The file to write; none for standard output.
    pub(crate) fn file(&self) -> Option<PathBuf> {
        self.file.clone().filter(|path| path.as_os_str() != "-")
    }

    /// What the keys begin with.
    pub(crate) fn prefix(&self) -> Bytes {
        self.prefix.clone().into_vec().into()
    }
}

/// Large keys that are named. All are counted.
const LARGE_NAMED: u64 = 100;

/// Lines that wait for a slow reader.
const LINES_WAITING: usize = 64;

/// Writes the keys.
pub(super) async fn run(options: &ExportArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let buckets = chosen(&client, &options.buckets).await?;
    let total = match output.is_watched() {
        true => Some(count(&client, &buckets, options).await?),
        false => None,
    };
    let file = options.file();
    let sink = Sink::open(file.as_deref())?;
    let mut export = Export {
        client,
        sink,
        lines: 0,
        keys: 0,
        large: 0,
        output,
        course: Course::begin(output, "Exporting", total),
    };
    let written = export.write(&buckets, options).await;
    let Export { sink, lines, keys, large, course, .. } = export;
    // The writer reports why it does not take lines any more.
    let (is_written, closed) = (written.is_ok(), sink.close(written.is_ok()));
    if !is_written && closed.is_ok() {
        written?;
    }
    let bytes = closed.map_err(|error| match &file {
        Some(path) => Failure::file("write", path, &error),
        None => error.into(),
    })?;
    course.end(&format!("{}, {}", units::plural(keys, "key"), units::bytes(bytes)));
    if let Some(path) = file.filter(|_| output.is_json()) {
        let counts = json!({ "file": path, "keys": keys, "values": lines, "bytes": bytes, "large_keys": large });
        output.json(&counts)?;
    }
    match large {
        0 => Ok(ExitCode::Success),
        _ => Err(left_out(large)),
    }
}

/// The failure when keys are not in the export, which has all others.
fn left_out(large: u64) -> Failure {
    let keys = units::plural(large, "key");
    let what = format!("{keys} left out: an export holds values up to 1 MiB");
    Failure::new(ExitCode::LargeLeftOut, what).advise("kv get KEY --file FILE copies a larger one.")
}

/// The buckets of these names, or all, ascending.
async fn chosen(client: &Client, names: &[BucketName]) -> Outcome<Vec<Bucket>> {
    let list = client.list_buckets().await;
    let mut buckets =
        list.map_err(|error| failed("list the buckets", &error, client))?.answer.buckets;
    if let Some(missing) =
        names.iter().find(|name| !buckets.iter().any(|known| known.name == **name))
    {
        return Err(Failure::new(ExitCode::NotFound, format!("there is no bucket {missing}"))
            .advise("kv bucket ls shows the buckets."));
    }
    buckets.retain(|bucket| names.is_empty() || names.contains(&bucket.name));
    buckets.sort_by(|one, other| one.name.as_str().cmp(other.name.as_str()));
    Ok(buckets)
}

/// The number of keys, for the progress bar.
async fn count(client: &Client, buckets: &[Bucket], options: &ExportArguments) -> Outcome<u64> {
    let mut keys = 0;
    for bucket in buckets {
        let bucket = client.bucket_named(bucket.name.clone());
        let mut pages = Pages::new(&bucket, &options.prefix(), deadline(&options.connection));
        while let Some(page) =
            pages.next().await.map_err(|error| failed("list keys", &error, client))?
        {
            keys += page.len() as u64;
        }
    }
    Ok(keys)
}

/// An export under way.
struct Export {
    client: Client,
    sink: Sink,
    /// Written behind the first one.
    lines: u64,
    keys: u64,
    /// Keys with a large value, which no line can hold.
    large: u64,
    output: Output,
    course: Course,
}

/// A key with what it holds; nothing is said of a large value.
type Read = (Key, Outcome<Option<Vec<Held>>>);

impl Export {
    async fn write(&mut self, buckets: &[Bucket], options: &ExportArguments) -> Outcome<()> {
        self.sink.line(line::head(buckets)).await?;
        for bucket in buckets {
            self.write_bucket(bucket, &options.prefix(), options).await?;
        }
        self.sink.line(line::end(self.lines)).await
    }

    async fn write_bucket(
        &mut self,
        described: &Bucket,
        prefix: &Bytes,
        options: &ExportArguments,
    ) -> Outcome<()> {
        let deadline = deadline(&options.connection);
        let bucket = self.client.bucket_named(described.name.clone());
        let mut pages = Pages::new(&bucket, prefix, deadline);
        let mut reads: UnderWay<Read> = UnderWay::new();
        loop {
            let page = pages.next().await;
            let page = page.map_err(|error| failed("list keys", &error, &self.client))?;
            let Some(page) = page else { break };
            for item in page {
                let (client, bucket, rule) =
                    (self.client.clone(), bucket.clone(), described.settings.rule);
                let read = async move {
                    let read =
                        bucket.get_stored(item.key.to_bytes()).deadline(deadline).send().await;
                    let doing = || format!("read {}", key_text(&item.key));
                    if read.as_ref().is_err_and(explain::is_large) {
                        return (item.key, Ok(None));
                    }
                    let read = read.map_err(|error| failed(&doing(), &error, &client));
                    let held = read.map(|read| {
                        let plain = rule == MergeRule::Siblings;
                        let values = read.answer.values.into_iter();
                        let mut held: Vec<Held> = values
                            .map(|value| Held {
                                stored: value.value,
                                expires_at_ms: value.expires_at_ms,
                                plain,
                                about: value.about,
                            })
                            .collect();
                        // Their dots differ from cluster to cluster.
                        held.sort();
                        Some(held)
                    });
                    (item.key, held)
                };
                for read in reads.begin(item.value_bytes, read).await {
                    self.write_key(described, read).await?;
                }
            }
        }
        while let Some(read) = reads.next().await {
            self.write_key(described, read).await?;
        }
        Ok(())
    }

    /// Writes the lines of a key. One that was deleted since it was listed, or has expired, has none.
    async fn write_key(&mut self, bucket: &Bucket, (key, held): Read) -> Outcome<()> {
        let Some(held) = held? else {
            self.large += 1;
            // Many would hide what else is said.
            if self.large <= LARGE_NAMED {
                let (key, bucket) = (key_text(&key), &bucket.name);
                self.output.remark(&format!("kv: {key} in {bucket} is large, and left out"));
            }
            return Ok(());
        };
        self.keys += u64::from(!held.is_empty());
        for held in held {
            let line = line::holds(bucket, &key, &held, merged::shown);
            let line = line.map_err(|cause| {
                Failure::new(ExitCode::Damaged, format!("{}: {cause}", key_text(&key)))
            })?;
            self.sink.line(line).await?;
            self.lines += 1;
        }
        self.course.advance();
        Ok(())
    }
}

/// Writes the lines, in a thread: requests must not wait for a slow reader.
struct Sink {
    lines: mpsc::Sender<String>,
    writer: JoinHandle<io::Result<(Destination, u64)>>,
}

enum Destination {
    Stdout,
    /// A device or pipe.
    Stream(File),
    /// A new file, which replaces the old one when it is complete.
    File(NamedTempFile, PathBuf),
}

impl Sink {
    fn open(path: Option<&Path>) -> Outcome<Sink> {
        let destination = match path {
            None => Destination::Stdout,
            Some(path) => {
                Destination::open(path).map_err(|error| Failure::file("write", path, &error))?
            }
        };
        let (lines, mut taken) = mpsc::channel::<String>(LINES_WAITING);
        let writer = std::thread::spawn(move || {
            let mut written = 0;
            let mut out = BufWriter::new(destination);
            while let Some(mut line) = taken.blocking_recv() {
                line.push('\n');
                out.write_all(line.as_bytes())?;
                written += line.len() as u64;
            }
            out.flush()?;
            let (destination, _) = out.into_parts();
            Ok((destination, written))
        });
        Ok(Sink { lines, writer })
    }

    async fn line(&self, line: String) -> Outcome<()> {
        let sent = self.lines.send(line).await;
        sent.map_err(|_| Failure::unavailable("the export cannot be written"))
    }

    /// Waits until all is written. A new file replaces the old one only if it `is_whole`.
    fn close(self, is_whole: bool) -> io::Result<u64> {
        drop(self.lines);
        let (destination, written) = self.writer.join().expect("writing does not panic")?;
        if let Destination::File(file, path) = destination
            && is_whole
        {
            file.as_file().sync_all()?;
            file.persist(path)?;
        }
        Ok(written)
    }
}

impl Destination {
    fn open(path: &Path) -> io::Result<Destination> {
        let path = match fs::canonicalize(path) {
            Ok(found) if !found.is_file() => {
                return File::options().write(true).open(found).map(Destination::Stream);
            }
            Ok(found) => found,
            Err(_) => path.to_owned(),
        };
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let file = NamedTempFile::new_in(folder.unwrap_or(Path::new(".")))?;
        Ok(Destination::File(file, path))
    }
}

impl Write for Destination {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Destination::Stdout => io::stdout().write(bytes),
            Destination::Stream(file) => file.write(bytes),
            Destination::File(file, _) => file.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Destination::Stdout => io::stdout().flush(),
            Destination::Stream(file) => file.flush(),
            Destination::File(file, _) => file.flush(),
        }
    }
}
