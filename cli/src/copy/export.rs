//! `kv export`: writes keys with all their siblings as JSON Lines.
//!
//! An unreadable value is reported and skipped. None of its lines may remain in the output, or the import would fail. A file is therefore
//! truncated to where the key began. A stream cannot be truncated, so each large value is read once in advance to verify it.

mod listing;

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures_util::StreamExt;
use kvorum_client::{Client, OperationError, pinned_names};
use kvorum_protocol::message::{Bucket, GetValue};
use kvorum_protocol::{BucketName, Key, MergeRule};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::sync::mpsc;

use self::listing::Listing;
use crate::connect::{explain, find_and_connect};
use crate::copy::followed_nodes::FollowedNodes;
use crate::copy::line::{self, Held};
use crate::copy::write::fingerprint::Fingerprint;
use crate::copy::write::pieces;
use crate::keys::in_flight::InFlight;
use crate::keys::transfer::{deadline, read_quorum};
use crate::keys::{crdt, get};
use crate::terminal::args::ConnectionArguments;
use crate::terminal::encoding::{key_text, quoted};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{
    PartlyOverwritten, Target, beside, inherit, inherit_access, is_forbidden, metadata_if_present,
    replace, sync_parent,
};
use crate::terminal::output::{Output, units};
use crate::terminal::progress::KeyProgress;
use crate::terminal::signals::{RemovalOnSignal, cannot_watch};
use crate::terminal::standard_streams;

pub(crate) const EXPORT_EXAMPLES: &str = "\
Examples:
  kv export all.jsonl                              every bucket, a line of JSON for each value
  kv export --bucket shop --prefix cart/ | gzip > carts.gz
  kv export --bucket visits | jq -r .shows.value   the counters' values
";

/// Arguments of `kv export`.
#[derive(Debug, Clone, Args)]
pub(crate) struct ExportArguments {
    /// The file to write; - for standard output, which is the default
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

    pub(crate) fn prefix(&self) -> Bytes {
        self.prefix.clone().into_vec().into()
    }
}

/// The capacity of the output queue, in lines.
const LINES_WAITING: usize = 64;

const STANDARD_OUTPUT: [&str; 3] = ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];

pub(crate) async fn run(options: &ExportArguments, output: Output) -> Outcome<ExitCode> {
    match export(options, output).await {
        // The reader knows that it has stopped, so there is no message. But the export is incomplete.
        Err(failure) if failure.is_closed_pipe() => Ok(ExitCode::Unknown),
        result => result,
    }
}

async fn export(options: &ExportArguments, output: Output) -> Outcome<ExitCode> {
    let (found, client) = find_and_connect(&options.connection, output, |config| {
        config.deadline(deadline(&options.connection))
    })
    .await?;
    let buckets = chosen(&client, &options.buckets).await?;
    for bucket in
        buckets.iter().filter(|it| it.settings.versioning() != kvorum_protocol::Versioning::Off)
    {
        output.remark(&format!(
            "warning: bucket {} has versioning, and only its current values are exported",
            bucket.name
        ));
    }
    if options.buckets.is_empty() && !output.is_json() && found.token.is_some() {
        let names: Vec<&str> = buckets.iter().map(|bucket| bucket.name.as_str()).collect();
        output.remark(&format!(
            "kv: exporting only the buckets that the access token shows: {}",
            names.join(", ")
        ));
    }
    let nodes = FollowedNodes::follow(&client, super::STATUS_PATIENCE).await;
    nodes.warn_of_unseen_writes("Writes that it has not passed on may be missing.", output);
    let total = match output.is_watched() {
        true => Some(count(&client, &buckets, options).await?),
        false => None,
    };
    let file = options.file();
    let sink = Sink::open(file.as_deref())?;
    let mut export = Export {
        client,
        sink,
        output,
        keys: 0,
        values: 0,
        left_out: Vec::new(),
        code: ExitCode::Success,
        deadline: deadline(&options.connection),
        progress: KeyProgress::begin(output, "Exporting", total),
    };
    let written = export.write(&buckets, options, &nodes).await;
    let Export { sink, values, keys, progress, left_out, code, .. } = export;
    let bytes = sink.position.bytes;
    // If the writer thread failed, its error takes precedence.
    let destination = sink.close(file.as_deref())?;
    written?;
    // An export with hardly any keys may be that of a cluster that has lost its data.
    let is_emptied = destination.replaces_much_more(keys, bytes)?;
    let older = destination.persist(is_emptied || !left_out.is_empty())?;
    progress.end(&format!("{}, {}", units::plural(keys, "key"), units::bytes(bytes)));
    if keys == 0 && left_out.is_empty() && !options.prefix.is_empty() {
        let prefix = quoted(options.prefix());
        output.warn(&format!("no key begins with {prefix}, so the export is empty."));
    }
    if output.is_json()
        && let Some(path) = file
    {
        let counts = json!({ "file": path.to_string_lossy(), "keys": keys, "values": values, "bytes": bytes, "left_out": left_out });
        output.report(&counts)?;
    }
    conclude(left_out, code, older, output)
}

/// Reports the values that were left out with the exit `code`, and the `older` file if it was kept.
fn conclude(
    left_out: Vec<Value>,
    code: ExitCode,
    older: Option<PathBuf>,
    output: Output,
) -> Outcome<ExitCode> {
    if left_out.is_empty() {
        if let Some(older) = older {
            output.warn(&format!(
                "the export has no keys, or is much smaller than the older file, so that is kept as {}.",
                older.display()
            ));
        }
        return Ok(ExitCode::Success);
    }
    let count = units::plural(left_out.len() as u64, "value");
    let what = format!("The export lacks {count} that could not be read. It has everything else.");
    let failure = Failure::new(code, what).detail("left_out", left_out);
    Err(match older.as_deref().map(Path::to_string_lossy) {
        Some(older) => failure
            .advise(format!(
                "The older file may still have the missing values. It is kept as {older}."
            ))
            .detail("older_file", older),
        None => failure,
    })
}

/// Converts a read error into a failure. `doing` completes "cannot ..".
fn failed(doing: &str, error: &OperationError, client: &Client) -> Failure {
    explain::read(doing, error, &client.topology())
}

/// The named buckets in ascending order, or all buckets if none is named.
pub(crate) async fn chosen(client: &Client, names: &[BucketName]) -> Outcome<Vec<Bucket>> {
    let mut buckets = listed(client).await?;
    if let Some(missing) =
        names.iter().find(|name| !buckets.iter().any(|known| known.name == **name))
    {
        return Err(Failure::new(ExitCode::NotFound, format!("there is no bucket {missing}"))
            .advise("kv bucket ls shows the buckets."));
    }
    buckets.retain(|bucket| is_chosen(bucket, names));
    Ok(buckets)
}

/// All buckets in ascending order.
pub(super) async fn listed(client: &Client) -> Outcome<Vec<Bucket>> {
    let list = client.list_buckets().await;
    let mut buckets =
        list.map_err(|error| failed("list the buckets", &error, client))?.answer.buckets;
    buckets.sort_by(|one, other| one.name.as_str().cmp(other.name.as_str()));
    Ok(buckets)
}

pub(super) fn is_chosen(bucket: &Bucket, names: &[BucketName]) -> bool {
    // An import of the S3 gateways' state would revive ended uploads and deleted lifecycle rules.
    names.is_empty() && !is_s3_state(bucket) || names.contains(&bucket.name)
}

/// Whether a bucket holds the S3 gateways' own records. Their keys are valid only in that cluster.
pub(super) fn is_s3_state(bucket: &Bucket) -> bool {
    bucket.name.is_s3_state() && bucket.settings.rule == MergeRule::Consensus
}

/// The number of keys, for the progress bar.
async fn count(client: &Client, buckets: &[Bucket], options: &ExportArguments) -> Outcome<u64> {
    let mut keys = 0;
    for bucket in buckets {
        let mut listing =
            Listing::new(client, bucket, &options.prefix(), deadline(&options.connection));
        while let Some(page) = listing.next_page().await? {
            keys += page.len() as u64;
        }
    }
    Ok(keys)
}

struct Export {
    client: Client,
    sink: Sink,
    output: Output,
    keys: u64,
    values: u64,
    /// A JSON document for each value that could not be read.
    left_out: Vec<Value>,
    /// The worst exit code among the values that could not be read.
    code: ExitCode,
    deadline: Duration,
    progress: KeyProgress,
}

/// A key and its values.
type Read = (Key, Outcome<Vec<GetValue>>);

impl Export {
    async fn write(
        &mut self,
        buckets: &[Bucket],
        options: &ExportArguments,
        nodes: &FollowedNodes,
    ) -> Outcome<()> {
        self.sink.line(line::head(buckets)).await?;
        // A name with its generation never reaches a later bucket of that name, which may have another rule.
        for (name, bucket) in pinned_names(buckets).into_iter().zip(buckets) {
            self.write_bucket(&Bucket { name, ..bucket.clone() }, &options.prefix()).await?;
        }
        // The last line says that the export is complete.
        nodes.check_no_loss(buckets, self.output).await.map_err(|failure| {
            failure.advise_only("An older export may have the last copy of those keys. Wait until kv status is healthy, and export to a new file.")
        })?;
        self.sink.line(line::end(self.sink.position.lines - 1, self.left_out.len() as u64)).await
    }

    async fn write_bucket(&mut self, described: &Bucket, prefix: &Bytes) -> Outcome<()> {
        let mut listing = Listing::new(&self.client, described, prefix, self.deadline);
        let mut reads: InFlight<Read> = InFlight::new();
        while let Some(page) = listing.next_page().await? {
            for (key, value_bytes) in page {
                let read = self.read(described, key);
                for read in reads.begin(value_bytes, read).await {
                    self.write_key(described, read).await?;
                }
            }
        }
        while let Some(read) = reads.next().await {
            self.write_key(described, read).await?;
        }
        Ok(())
    }

    fn read(&self, described: &Bucket, key: Key) -> impl Future<Output = Read> + use<> {
        let client = self.client.clone();
        let request = client.bucket_named(described.name.clone()).get_stored(key.to_bytes());
        let request = request.strict().r(read_quorum(&client, &described.settings));
        let request = request.any_size().deadline(self.deadline);
        async move {
            let values = request.send().await.map(|read| read.answer.values);
            let values = values.map_err(|error| unread(&key, &error, &client));
            (key, values)
        }
    }

    /// Writes the lines of a key. Writes nothing if the key was deleted or expired after it was listed.
    async fn write_key(&mut self, described: &Bucket, (key, mut values): Read) -> Outcome<()> {
        let bucket = self.client.bucket_named(described.name.clone());
        // Read it again: earlier keys may have taken long, and the fragments of a value that was replaced meanwhile may be gone.
        if values.iter().flatten().any(|value| value.large.is_some()) {
            values = self.read(described, key.clone()).await.1;
        }
        let values = match values {
            Err(failure) if failure.code() == ExitCode::Damaged => {
                self.leave_out(described, &key, &failure);
                Vec::new()
            }
            values => values?,
        };
        let mut siblings = Vec::new();
        for value in values {
            match self.fingerprint(&bucket, &key, &value).await {
                Ok(large) => {
                    siblings.push((Held::of(&value, large, described.settings.rule), value))
                }
                Err(failure) => self.leave_out(described, &key, &failure),
            }
        }
        // Sort by content, because dots differ between clusters.
        siblings.sort_by(|one, other| one.0.cmp(&other.0));
        let start = self.sink.position;
        while let Some((place, failure)) = self.write_siblings(described, &key, &siblings).await? {
            if !self.sink.can_truncate {
                let place = format!("The export failed at {}. ", key_text(&key));
                return Err(failure.prefix(&place).advise("Run the export again."));
            }
            self.sink.truncate(start).await?;
            siblings.remove(place);
            self.leave_out(described, &key, &failure);
        }
        if !siblings.is_empty() {
            self.keys += 1;
        }
        self.values += siblings.len() as u64;
        self.progress.advance();
        Ok(())
    }

    /// The fingerprint of a large value. If the output is a stream, the value is first read in full to verify it.
    async fn fingerprint(
        &self,
        bucket: &kvorum_client::Bucket,
        key: &Key,
        value: &GetValue,
    ) -> Outcome<Option<Fingerprint>> {
        if value.large.is_none() || value.size() == 0 {
            return Ok(None);
        }
        if !self.sink.can_truncate {
            let mut reader = pieces::of_value(&self.client, (bucket.name(), key), value, ..);
            while reader.next().await.transpose()?.is_some() {}
        }
        let fingerprint = Fingerprint::of_value(bucket, key, value).await;
        fingerprint.map(Some).map_err(|error| self.unreadable(&error))
    }

    /// Writes the lines of all siblings, then their pieces. Stops at a value that cannot be read, and returns its index and the cause.
    async fn write_siblings(
        &mut self,
        described: &Bucket,
        key: &Key,
        siblings: &[(Held, GetValue)],
    ) -> Outcome<Option<(usize, Failure)>> {
        for (held, _) in siblings {
            let line = line::holds(described, key, held, crdt::shown);
            let line = line.map_err(|cause| {
                Failure::new(ExitCode::Damaged, format!("{}: {cause}", key_text(key)))
            })?;
            self.sink.line(line).await?;
        }
        let large = siblings.iter().enumerate().filter(|(_, (held, _))| held.large.is_some());
        for (place, (_, value)) in large {
            let mut reader = pieces::of_value(&self.client, (&described.name, key), value, ..);
            // The size of a read depends on how the value is stored, but equal values must give equal files.
            let mut unwritten = Vec::new();
            while let Some(read) = reader.next().await {
                let Ok(bytes) = read else { return Ok(read.err().map(|failure| (place, failure))) };
                unwritten.extend_from_slice(&bytes);
                let whole = unwritten.len() - unwritten.len() % line::PIECE_BYTES;
                self.write_pieces(&unwritten[..whole]).await?;
                unwritten.drain(..whole);
            }
            self.write_pieces(&unwritten).await?;
        }
        Ok(None)
    }

    async fn write_pieces(&mut self, bytes: &[u8]) -> Outcome<()> {
        for piece in bytes.chunks(line::PIECE_BYTES) {
            self.sink.line(line::piece(piece)).await?;
            self.progress.carry(piece.len());
        }
        Ok(())
    }

    fn unreadable(&self, error: &OperationError) -> Failure {
        explain::large_read(error, &self.client.topology())
    }

    /// Records that a value of this key is not in the export.
    fn leave_out(&mut self, described: &Bucket, key: &Key, failure: &Failure) {
        let bucket = described.name.plain().to_string();
        let mut document = get::failed(key, failure);
        if !self.output.is_json() {
            self.output
                .remark(&format!("kv: left out {} of bucket {bucket}. {failure}", key_text(key)));
        }
        document["bucket"] = bucket.into();
        self.left_out.push(document);
        self.code = get::worse(self.code, failure.code());
    }
}

fn unread(key: &Key, error: &OperationError, client: &Client) -> Failure {
    explain::read_for_copy(&format!("read {}", key_text(key)), error, &client.topology())
}

/// Writes the lines in a separate thread, so that a slow consumer of the output does not block the requests in flight.
struct Sink {
    edits: mpsc::Sender<Edit>,
    writer: JoinHandle<io::Result<Destination>>,
    can_truncate: bool,
    uses_temporary_directory: bool,
    position: Position,
    /// It ends with the sink, because the file may then become the only whole copy.
    _removal: Option<RemovalOnSignal>,
}

/// How much has been written.
#[derive(Clone, Copy, Default)]
struct Position {
    lines: u64,
    bytes: u64,
}

/// A job for the writing thread.
enum Edit {
    Append(String),
    /// Truncate the output to this length.
    Truncate(u64),
}

enum Destination {
    Stdout,
    /// A device or pipe.
    Stream(File),
    /// A new file, which replaces the one at `path` when the export ends.
    File {
        file: NamedTempFile,
        path: PathBuf,
        /// Otherwise it is in the temporary directory, and stays private: the old file's permissions may rely on its directory's.
        is_beside: bool,
    },
}

impl Sink {
    fn open(path: Option<&Path>) -> Outcome<Sink> {
        if path.is_none_or(|path| STANDARD_OUTPUT.iter().any(|name| path == Path::new(name))) {
            standard_streams::check_output()?;
        }
        let destination = match path {
            None => Destination::Stdout,
            Some(path) => {
                Destination::open(path).map_err(|error| Failure::file("write", path, &error))?
            }
        };
        let can_truncate = matches!(destination, Destination::File { .. });
        let uses_temporary_directory =
            matches!(destination, Destination::File { is_beside: false, .. });
        let removal = match &destination {
            Destination::File { file, .. } => {
                Some(RemovalOnSignal::of(file.path()).map_err(cannot_watch)?)
            }
            _ => None,
        };
        let (edits, mut taken) = mpsc::channel(LINES_WAITING);
        let writer = std::thread::spawn(move || {
            let mut out = BufWriter::new(destination);
            while let Some(edit) = taken.blocking_recv() {
                match edit {
                    Edit::Append(line) => out.write_all(line.as_bytes())?,
                    Edit::Truncate(bytes) => {
                        out.flush()?;
                        out.get_mut().truncate(bytes)?;
                    }
                }
            }
            out.flush()?;
            Ok(out.into_parts().0)
        });
        Ok(Sink {
            edits,
            writer,
            can_truncate,
            uses_temporary_directory,
            position: Position::default(),
            _removal: removal,
        })
    }

    async fn line(&mut self, mut line: String) -> Outcome<()> {
        line.push('\n');
        self.position.lines += 1;
        self.position.bytes += line.len() as u64;
        self.edit(Edit::Append(line)).await
    }

    /// Removes the lines written since an earlier position.
    async fn truncate(&mut self, position: Position) -> Outcome<()> {
        self.position = position;
        self.edit(Edit::Truncate(position.bytes)).await
    }

    async fn edit(&self, edit: Edit) -> Outcome<()> {
        let sent = self.edits.send(edit).await;
        sent.map_err(|_| Failure::unavailable("the export cannot be written"))
    }

    /// Waits until all is written. `path` is the one that it was opened with.
    fn close(self, path: Option<&Path>) -> Outcome<Destination> {
        drop(self.edits);
        let written = self.writer.join().expect("writing does not panic");
        written.map_err(|error| match path {
            Some(path) if self.uses_temporary_directory => {
                Failure::file("write to", &std::env::temp_dir(), &error).advise(format!(
                    "The export goes there first, because the directory of {} is not writable. TMPDIR chooses another place.",
                    path.display()
                ))
            }
            Some(path) => Failure::file("write", path, &error),
            None => error.into(),
        })
    }
}

impl Destination {
    fn open(path: &Path) -> io::Result<Destination> {
        let path = match Target::of(path)? {
            Target::Stream(file) => return Ok(Destination::Stream(file)),
            Target::File(path) => path,
        };
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let folder = folder.unwrap_or(Path::new("."));
        // Check the directory first: an error from creating the temporary file would name a path that the user has never seen.
        fs::metadata(folder)?;
        let (file, is_beside) = match temporary_file(folder, &path) {
            // The file is writable, but its directory is not.
            Err(error) if is_forbidden(&error) && path.exists() => (NamedTempFile::new()?, false),
            file => (file.map_err(|error| error.kind())?, true),
        };
        Ok(Destination::File { file, path, is_beside })
    }

    fn truncate(&mut self, bytes: u64) -> io::Result<()> {
        let Destination::File { file, .. } = self else {
            return Err(io::ErrorKind::NotSeekable.into());
        };
        file.as_file().set_len(bytes)?;
        file.seek(SeekFrom::Start(bytes)).map(drop)
    }

    /// Whether the older file has over ten times the new export's size, or has keys while that has none.
    fn replaces_much_more(&self, keys: u64, bytes: u64) -> Outcome<bool> {
        let Destination::File { path, .. } = self else { return Ok(false) };
        let older =
            metadata_if_present(path).map_err(|error| Failure::file("write", path, &error))?;
        let Some(older) = older else { return Ok(false) };
        if keys > 0 {
            return Ok(older.len() > bytes.saturating_mul(10));
        }
        // Even a smaller file may have keys between its first and last line, because the first one lists the buckets.
        let has_keys = |text: Vec<u8>| text.split_inclusive(|byte| *byte == b'\n').count() > 2;
        Ok(older.len() > bytes || fs::read(path).map_or(true, has_keys))
    }

    /// Moves the finished export to its path. If it `lacks_values`, an existing file at that path may hold their last copy, so that file is
    /// kept under another name, which is returned.
    fn persist(self, lacks_values: bool) -> Outcome<Option<PathBuf>> {
        let Destination::File { mut file, path, is_beside } = self else { return Ok(None) };
        let unwritable = |error| Failure::file("write", &path, &error);
        let mut older = None;
        if lacks_values && path.try_exists().map_err(unwritable)? {
            file.as_file().sync_all().map_err(unwritable)?;
            older = keep_older(&path, file.as_file()).map_err(|error| {
                Failure::file("keep the older export", &path, &error).advise(
                    "It may have values that this export lacks, so it is unchanged. Export to a new file.",
                )
            })?;
        }
        let error = match replace(file.as_file(), is_beside.then(|| file.path()), &path) {
            Ok(is_renamed) => {
                file.disable_cleanup(is_renamed);
                return Ok(older);
            }
            Err(error) => error,
        };
        let mut advice = Vec::new();
        if PartlyOverwritten::is(&error) {
            file.disable_cleanup(true);
            let whole = file.path().display();
            advice.push(format!(
                "The whole export is in {whole}. Move it, or the next export removes it."
            ));
        }
        if let Some(older) = older {
            let is_moved_back =
                matches!(path.try_exists(), Ok(false)) && fs::rename(&older, &path).is_ok();
            if !is_moved_back {
                advice.push(format!("The older export is in {}.", older.display()));
            }
        }
        Err(unwritable(error).advise_all(advice))
    }
}

/// Keeps the file at `path` as the first free `NAME.older-N`, before the `new` one replaces it. Returns `None` if another export has just
/// moved it.
fn keep_older(path: &Path, new: &File) -> io::Result<Option<PathBuf>> {
    let (older, mut copy) = reserve_older_name(path)?;
    let kept = if inherit(new, path).is_ok() {
        fs::rename(path, &older)
    } else {
        // Only root may give the new file another owner. So the old one stays, and is overwritten in place.
        copy_older(path, &mut copy).and_then(|()| sync_parent(&older))
    };
    let Err(error) = kept else { return Ok(Some(older)) };
    // Best effort: the file is empty, or an incomplete copy.
    let _ = fs::remove_file(&older);
    if error.kind() == io::ErrorKind::NotFound { Ok(None) } else { Err(error) }
}

fn copy_older(path: &Path, copy: &mut File) -> io::Result<()> {
    io::copy(&mut File::open(path)?, copy)?;
    // Best effort: the copy stays private if this user is not in the file's group.
    let _ = inherit_access(copy, path);
    copy.sync_all()
}

/// Creates the first free `NAME.older-N`. A rename replaces its destination, so the empty file reserves the name against other exports.
fn reserve_older_name(path: &Path) -> io::Result<(PathBuf, File)> {
    let mut number = 1_u64;
    loop {
        let mut name = path.as_os_str().to_owned();
        name.push(format!(".older-{number}"));
        match File::options().write(true).create_new(true).mode(0o600).open(&name) {
            Ok(file) => return Ok((PathBuf::from(name), file)),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(error),
        }
    }
}

/// Creates the locked file `.NAME.export-RANDOM` for an export to `path`. Removes those that killed exports have left, which are unlocked.
fn temporary_file(folder: &Path, path: &Path) -> io::Result<NamedTempFile> {
    let prefix = beside(path, "export-");
    let prefix = prefix.file_name().unwrap_or_default();
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_name().as_bytes().starts_with(prefix.as_bytes())
            && entry.file_type().is_ok_and(|kind| kind.is_file())
            && let Ok(file) = File::options().write(true).open(entry.path())
            && file.try_lock().is_ok()
        {
            let _ = fs::remove_file(entry.path());
        }
    }
    loop {
        let file = tempfile::Builder::new().prefix(prefix).tempfile_in(folder)?;
        // On a file system without locks, no other export removes the file either.
        let _ = file.as_file().lock();
        // Another export may have removed the file before it was locked.
        if file.path().try_exists()? {
            return Ok(file);
        }
    }
}

impl Write for Destination {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Destination::Stdout => io::stdout().write(bytes),
            Destination::Stream(file) => file.write(bytes),
            // The temporary file's own `write` would hide the error's number behind its path.
            Destination::File { file, .. } => file.as_file().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Destination::Stdout => io::stdout().flush(),
            Destination::Stream(file) => file.flush(),
            Destination::File { file, .. } => file.flush(),
        }
    }
}
