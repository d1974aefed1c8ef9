//! `kv export`: prints keys with all their siblings, as lines of JSON.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Client, OperationError};
use kvorum_protocol::message::{Bucket, GetValue, RequestError};
use kvorum_protocol::{BucketName, Key, MergeRule};
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::sync::mpsc;

use crate::args::ConnectionArguments;
use crate::cluster::connect::connect;
use crate::encoding::key_text;
use crate::exit_code::ExitCode;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, units};
use crate::transfer::fingerprint::Fingerprint;
use crate::transfer::line::{self, Held};
use crate::transfer::partial::Target;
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
        values: 0,
        deadline: deadline(&options.connection),
        course: Course::begin(output, "Exporting", total),
    };
    let written = export.write(&buckets, options).await;
    let Export { sink, values, keys, course, .. } = export;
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
        let counts = json!({ "file": path, "keys": keys, "values": values, "bytes": bytes });
        output.json(&counts)?;
    }
    Ok(ExitCode::Success)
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
    values: u64,
    deadline: Duration,
    course: Course,
}

/// A key with what it holds.
type Read = (Key, Outcome<Vec<GetValue>>);

impl Export {
    async fn write(&mut self, buckets: &[Bucket], options: &ExportArguments) -> Outcome<()> {
        self.sink.line(line::head(buckets)).await?;
        for bucket in buckets {
            self.write_bucket(bucket, &options.prefix()).await?;
        }
        self.sink.line(line::end(self.lines)).await
    }

    async fn write_bucket(&mut self, described: &Bucket, prefix: &Bytes) -> Outcome<()> {
        let bucket = self.client.bucket_named(described.name.clone());
        let mut pages = Pages::new(&bucket, prefix, self.deadline);
        let mut reads: UnderWay<Read> = UnderWay::new();
        loop {
            let page = pages.next().await;
            let page = page.map_err(|error| failed("list keys", &error, &self.client))?;
            let Some(page) = page else { break };
            for item in page {
                let read = self.read(&bucket, item.key);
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

    fn read(&self, bucket: &kvorum_client::Bucket, key: Key) -> impl Future<Output = Read> + use<> {
        let client = self.client.clone();
        let request = bucket.get_stored(key.to_bytes()).any_size().deadline(self.deadline);
        async move {
            let values = request.send().await.map(|read| read.answer.values);
            let values = values.map_err(|error| unread(&key, &error, &client));
            (key, values)
        }
    }

    /// Writes the lines of a key. One that was deleted since it was listed, or has expired, has none.
    async fn write_key(&mut self, described: &Bucket, (key, values): Read) -> Outcome<()> {
        let bucket = self.client.bucket_named(described.name.clone());
        let mut values = values?;
        // The keys before it may have taken long, and the bytes of a value do not outlast it.
        if values.iter().any(|value| value.large.is_some()) {
            values = self.read(&bucket, key.clone()).await.1?;
        }
        let mut siblings = Vec::new();
        for value in values {
            let large = match value.large.is_some() && value.size() > 0 {
                true => Some(Fingerprint::of_value(&bucket, &key, &value).await),
                false => None,
            };
            let held = Held {
                stored: value.value.clone(),
                large: large.transpose().map_err(|error| unread(&key, &error, &self.client))?,
                expires_at_ms: value.expires_at_ms,
                plain: described.settings.rule == MergeRule::Siblings,
                about: value.about.clone(),
            };
            siblings.push((held, value));
        }
        // Their dots differ from cluster to cluster.
        siblings.sort_by(|one, other| one.0.cmp(&other.0));
        for (held, _) in &siblings {
            let line = line::holds(described, &key, held, merged::shown);
            let line = line.map_err(|cause| {
                Failure::new(ExitCode::Damaged, format!("{}: {cause}", key_text(&key)))
            })?;
            self.line(line).await?;
        }
        for (_, value) in siblings.iter().filter(|(held, _)| held.large.is_some()) {
            self.write_pieces(&bucket, &key, value).await?;
        }
        self.keys += u64::from(!siblings.is_empty());
        self.values += siblings.len() as u64;
        self.course.advance();
        Ok(())
    }

    async fn write_pieces(
        &mut self,
        bucket: &kvorum_client::Bucket,
        key: &Key,
        value: &GetValue,
    ) -> Outcome<()> {
        let client = self.client.clone();
        let unread = |error| unread(key, &error, &client);
        let open = bucket.open(key.to_bytes(), value).deadline(self.deadline);
        let mut reader = open.send().await.map_err(unread)?;
        if reader.value().dot != value.dot {
            let what = format!("cannot read {}: {}", key_text(key), RequestError::Replaced);
            return Err(Failure::new(ExitCode::Conflict, what));
        }
        while let Some(bytes) = reader.next().await.map_err(unread)? {
            for piece in bytes.chunks(line::PIECE_BYTES) {
                self.line(line::piece(piece)).await?;
                self.course.carry(piece.len());
            }
        }
        Ok(())
    }

    async fn line(&mut self, line: String) -> Outcome<()> {
        self.lines += 1;
        self.sink.line(line).await
    }
}

fn unread(key: &Key, error: &OperationError, client: &Client) -> Failure {
    failed(&format!("read {}", key_text(key)), error, client)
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
        let path = match Target::of(path)? {
            Target::Stream(file) => return Ok(Destination::Stream(file)),
            Target::File(path) => path,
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
