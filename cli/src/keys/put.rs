//! `kv put`: stores a value of any size.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use kvorum_client::bucket::Reply;
use kvorum_client::large::{Progress, PutFromRequest};
use kvorum_client::{Bucket, Client, Config, ErrorKind, OperationError, PutError};
use kvorum_protocol::limits::PART_BYTES;
use kvorum_protocol::message::{ArgumentKind, GetDone, PutDone, RequestError};
use kvorum_protocol::{About, BucketName, Context, Key, Lock};
use serde_json::{Value, json};

use crate::connect::request::{Access, Write, check_consensus, check_rule};
use crate::connect::session_file::SessionFile;
use crate::connect::{connect_with, explain};
use crate::terminal::args::{KeyArguments, ReplacesArguments, RouteArguments, WriteArguments, ttl};
use crate::terminal::encoding::{key_text, quoted};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::is_standard;
use crate::terminal::output::{Output, units};
use crate::terminal::progress::ByteProgress;
use crate::terminal::retention::GivenRetention;
use crate::terminal::standard_streams;

pub(crate) const PUT_EXAMPLES: &str = "\
Examples:
  kv put greeting hello                          replaces the current value
  kv put film --file film.mkv                    any size; repeat the command to resume an interrupted upload
  tar c . | kv put backup - --bucket big
  kv put cart milk --context \"$(kv get cart --json | jq -r .context)\"
                                                 replaces the values that were read; a concurrent write remains as a sibling
  kv put cart eggs --sibling                     adds a sibling and replaces nothing
  kv put cart milk,eggs --resolve                reads the siblings and replaces exactly those
  kv put greeting hello --operation 000102030405060708090a0b0c0d0e0f --retry
  kv put job/7 me --bucket locks --if-absent     prints the revision; needs a bucket with --rule consensus
  kv put code 4711 --ttl 10m                     expires after ten minutes
  kv put photo --file cat.jpg --content-type image/jpeg --tag year=2024 --tag place=Lisbon
  kv put greeting hello --session mine           kv get --session mine returns this value or a newer one
";

/// Arguments of `kv put`.
#[derive(Debug, Clone, Args)]
pub(crate) struct PutArguments {
    #[command(flatten)]
    pub(crate) key: KeyArguments,
    /// The value; - for standard input, which is the default
    #[arg(allow_hyphen_values = true, conflicts_with = "file")]
    value: Option<OsString>,
    /// Read the value from a file; - is standard input
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    replaces: ReplacesArguments,
    /// In a consensus bucket: only if the key has no value, and otherwise exit 4
    #[arg(long, conflicts_with_all = ["context", "resolve", "sibling", "if_revision"])]
    if_absent: bool,
    /// Add the value as a sibling instead of replacing the current values
    #[arg(long, conflicts_with_all = ["context", "resolve", "if_revision"])]
    sibling: bool,
    /// Read the key first, and replace all siblings that the read returns
    #[arg(long, conflicts_with_all = ["context", "if_revision"])]
    resolve: bool,
    /// Time to live: 90s, 12h, 30d or never [default: from the bucket]
    #[arg(long, value_name = "DURATION", value_parser = ttl)]
    ttl: Option<Duration>,
    /// With Object Lock: protect the version, as in compliance:30d or governance:2030-01-31 [default: from the bucket]
    #[arg(long, value_name = "MODE:UNTIL", value_parser = GivenRetention::parse)]
    retain: Option<GivenRetention>,
    /// With Object Lock: protect the version until the hold is lifted
    #[arg(long)]
    legal_hold: bool,
    #[command(flatten)]
    about: AboutArguments,
    #[command(flatten)]
    route: RouteArguments,
    #[command(flatten)]
    write: WriteArguments,
}

/// The value's metadata.
#[derive(Debug, Clone, Args)]
struct AboutArguments {
    /// The media type, such as image/png; kv stat shows it
    #[arg(long, value_name = "TYPE", help_heading = "Value metadata")]
    content_type: Option<String>,
    /// A user-defined tag; may be given several times
    #[arg(long = "tag", value_name = "NAME=VALUE", value_parser = tag, help_heading = "Value metadata")]
    tags: Vec<(String, String)>,
}

fn tag(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

impl AboutArguments {
    /// Validates the metadata and converts it for the request.
    fn about(&self) -> Outcome<About> {
        let AboutArguments { content_type, tags } = self.clone();
        let mut names = BTreeSet::new();
        if let Some((name, _)) = tags.iter().find(|(name, _)| !names.insert(name)) {
            let failure = Failure::usage(format!("the tag {} is given twice", quoted(name)));
            return Err(failure.advise("A tag has one value: join the values, or use two names."));
        }
        let about = About::described(content_type, tags);
        match about.is_valid() {
            true => Ok(about),
            false => Err(Failure::usage(ArgumentKind::About.to_string())),
        }
    }
}

/// The source of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    /// The command line.
    Argument(OsString),
    /// Standard input, to its end.
    Stdin,
    File(PathBuf),
}

/// What a put replaces.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Replacing {
    /// The versions that the coordinator stores.
    Latest,
    /// The versions that this context covers.
    Context(Context),
    Nothing,
    /// The versions returned by a read just before the write.
    WhatIsRead,
    /// The value with this revision.
    Revision(u64),
}

impl PutArguments {
    pub(crate) fn source(&self) -> Source {
        match (&self.file, &self.value) {
            (Some(file), _) => Source::of_file(file),
            (None, Some(value)) if value != "-" => Source::Argument(value.clone()),
            (None, _) => Source::Stdin,
        }
    }

    /// What the value replaces. The parser accepts at most one of these options.
    pub(crate) fn replacing(&self) -> Replacing {
        match &self.replaces.context {
            Some(context) => Replacing::Context(context.clone()),
            None if self.sibling => Replacing::Nothing,
            None if self.resolve => Replacing::WhatIsRead,
            None if self.if_absent => Replacing::Revision(0),
            None => self.replaces.if_revision.map_or(Replacing::Latest, Replacing::Revision),
        }
    }
}

pub(crate) async fn run(options: &PutArguments, output: Output) -> Outcome<ExitCode> {
    let about = options.about.about()?;
    let source = options.source();
    let content = source.open()?;
    let mut session = SessionFile::open(&options.write.session)?;
    let route = |config: Config| config.direct(!options.route.through_node);
    let client = connect_with(&options.write.connection, output, route).await?;
    let KeyArguments { key, bucket } = &options.key;
    check_rule(&client, bucket, Access::Write, |rule| !rule.is_mergeable()).await?;
    if let Replacing::Revision(_) = options.replacing() {
        check_consensus(&client, bucket)?;
    }
    let retention = options.retain.map(|it| it.at(client.time_ms())).transpose()?;
    let about = about.with_lock(Lock { retention, hold: options.legal_hold });
    let bucket = client.bucket_named(bucket.clone());
    let request = store(&bucket, key, content, source.bytes(), output).about(about);
    let mut request = request.with(&options.write);
    if let Some(ttl) = options.ttl {
        request = request.ttl(ttl);
    }
    let request = match options.replacing() {
        Replacing::Latest => request,
        Replacing::Revision(revision) => request.if_revision(revision),
        Replacing::Nothing => request.sibling(),
        Replacing::Context(context) => request.context(context),
        Replacing::WhatIsRead => {
            let get =
                bucket.get(key.to_bytes()).any_size().deadline(options.write.connection.timeout);
            request.context(context_of(&client, key, session.send(get).await, output)?)
        }
    };
    let reply = session.send(request).await;
    let reply = reply.map_err(|error| {
        failed(&format!("put {}", key_text(key)), &error, Some(&source), &client)
    })?;
    session.save()?;
    if !client.topology().buckets.contains_key(&bucket.name().plain()) {
        // The node has learnt of a new bucket only through this put. Its rule decides whether there is a revision to print.
        let _ = client.refresh_topology().await;
    }
    if client.topology().is_consensus(bucket.name()) && !output.is_json() {
        output.line(&reply.revision().to_string())?;
    }
    report(&client, bucket.name(), &reply, "put", output)
}

/// The context of all siblings that a read returned. A write with it replaces exactly those.
fn context_of(
    client: &Client,
    key: &Key,
    read: Result<Reply<GetDone>, OperationError>,
    output: Output,
) -> Outcome<Context> {
    let read = read.map_err(|error| {
        let doing = format!("read {} to resolve it", key_text(key));
        explain::read(&doing, &error, &client.topology())
    })?;
    if !read.complete && read.values.is_empty() {
        return Err(Failure::unavailable(
            "the read before the write was not complete; nothing was applied",
        ).advise("It found no value, but a node that is down may have one. Try again later, or write with --sibling, which replaces nothing."));
    }
    output.detail(|| format!("replaces {}", units::plural(read.values.len() as u64, "sibling")));
    Ok(read.answer.context.unwrap_or(Context::EMPTY))
}

/// Prints that a write is durable, and what it replaced.
pub(super) fn report(
    client: &Client,
    bucket: &BucketName,
    reply: &Reply<PutDone>,
    verb: &str,
    output: Output,
) -> Outcome<ExitCode> {
    remark(client, reply, verb, output);
    if output.is_json() {
        output.json(&report_json(client, bucket, reply))?;
    }
    Ok(ExitCode::Success)
}

pub(super) fn report_json(client: &Client, bucket: &BucketName, reply: &Reply<PutDone>) -> Value {
    let replaced: Vec<String> = reply.replaced.iter().map(ToString::to_string).collect();
    json!({
        "operation": reply.operation.to_string(),
        "context": reply.context.as_ref().map(ToString::to_string),
        "dot": reply.dot.to_string(),
        "replaced": replaced,
        "acknowledged": {
            "owners": reply.acked_owners,
            "fallbacks": reply.acked_fallbacks,
            "needed": reply.needed,
        },
        "coordinator": client.topology().name_of(reply.node),
        "attempts": reply.attempts,
        "retry_checked": reply.retry_checked,
        "revision": client.topology().is_consensus(bucket).then(|| reply.revision()),
    })
}

/// Prints the remarks on a write to standard error.
pub(super) fn remark(client: &Client, reply: &Reply<PutDone>, verb: &str, output: Output) {
    if !reply.retry_checked {
        output.remark("kv: could not check whether this operation was already applied");
    }
    if output.is_json() {
        return;
    }
    output.detail(|| {
        format!(
            "{verb} durable on {} and {} ({} needed), coordinator {}, {}",
            units::plural(u64::from(reply.acked_owners), "owner"),
            units::plural(u64::from(reply.acked_fallbacks), "fallback"),
            reply.needed,
            client.topology().name_of(reply.node),
            units::plural(u64::from(reply.attempts), "attempt"),
        )
    });
    output.detail(|| {
        format!(
            "dot {}, replaced {}",
            reply.dot,
            units::plural(reply.replaced.len() as u64, "version")
        )
    });
    output.detail(|| format!("operation {}", reply.operation));
    if let Some(context) = &reply.context {
        output.detail(|| format!("context {context}"));
    }
}

impl Source {
    /// The source for `--file`, where `-` means standard input.
    pub(super) fn of_file(path: &Path) -> Source {
        if is_standard(path) { Source::Stdin } else { Source::File(path.to_owned()) }
    }

    /// Opens the source for the client library.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub(super) fn open(&self) -> Outcome<kvorum_client::Source> {
        Ok(match self {
            Source::Argument(bytes) => bytes.clone().into_vec().into(),
            Source::Stdin => {
                let unread = |error| Failure::usage(format!("cannot read standard input: {error}"));
                standard_streams::input().map_err(unread)?;
                kvorum_client::Source::stream(tokio::io::stdin())
            }
            Source::File(path) => {
                File::open(path).map_err(|error| Failure::file("read", path, &error))?.into()
            }
        })
    }

    /// The value's length, if the source is a regular file.
    pub(super) fn bytes(&self) -> Option<u64> {
        let Source::File(path) = self else { return None };
        fs::metadata(path).ok().filter(fs::Metadata::is_file).map(|file| file.len())
    }
}

/// A put of any size that resumes an interrupted upload and shows progress. `bytes` is the value's length, if known.
pub(super) fn store(
    bucket: &Bucket,
    key: &Key,
    content: kvorum_client::Source,
    bytes: Option<u64>,
    output: Output,
) -> PutFromRequest {
    let mut flow = ByteProgress::new(output, "Comparing", bytes);
    bucket.put_from(key.to_bytes(), content).resume().watch(move |progress| match progress {
        Progress::Compared { bytes } => flow.reach(bytes),
        Progress::Resumed { parts } => {
            flow = ByteProgress::new(output, "Storing", bytes);
            if !output.is_json() {
                let of = bytes.unwrap_or(0).div_ceil(PART_BYTES.into());
                output.remark(&format!("kv: resuming: {parts} of {of} parts are already stored"));
            }
        }
        Progress::Stored { bytes: stored } => {
            if stored == 0 {
                flow = ByteProgress::new(output, "Storing", bytes);
            }
            flow.reach(stored);
        }
    })
}

/// Converts a put error into a failure. `doing` completes "cannot ..". `source` is `None` if the value was streamed from the cluster.
pub(super) fn failed(
    doing: &str,
    error: &PutError,
    source: Option<&Source>,
    client: &Client,
) -> Failure {
    let error = match (error, source) {
        (PutError::Operation(error), _) => error,
        (PutError::Source(error), Some(Source::File(path))) => {
            return Failure::file("read", path, error);
        }
        (PutError::Source(error), Some(_)) => {
            return Failure::usage(format!("cannot read standard input: {error}"));
        }
        (PutError::Source(cause), None) => {
            return match cause.get_ref().and_then(|cause| cause.downcast_ref()) {
                Some(read) => explain::large_read(read, &client.topology()),
                None => {
                    Failure::unavailable(format!("cannot {doing}: {error}; nothing was applied"))
                }
            };
        }
        (PutError::TooLarge, _) => return Failure::usage(format!("cannot {doing}: {error}")),
    };
    if let ErrorKind::Answered { error: RequestError::NoSuchUpload, .. } = error.kind
        && error.is_not_applied()
    {
        let what = format!(
            "cannot {doing}: its upload was aborted or taken over, so this put has not changed the key"
        );
        return Failure::new(ExitCode::Conflict, what)
            .detail("operation", error.operation.to_string())
            .detail("attempts", error.attempts)
            .advise("Another put of the same value takes an upload over. kv uploads abort and the deletion of the bucket abort it.")
            .advise("kv stat shows what the key has now. If that is not your value, put it again.");
    }
    let failure = explain::write(doing, error, &client.topology());
    let bytes = source.and_then(Source::bytes);
    match (failure.code(), source) {
        (ExitCode::Unknown, Some(Source::Stdin)) => {
            failure.advise("Pass the same value on standard input when you retry.")
        }
        (ExitCode::Unavailable, _) if bytes.is_some_and(|bytes| bytes > PART_BYTES.into()) => {
            failure.advise("Repeat the command to resume the upload.")
        }
        _ => failure,
    }
}
