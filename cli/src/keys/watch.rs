//! `kv watch`: prints the keys of a prefix, and then each change.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{BufRead, BufReader};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use kvorum_client::watch::{Event, Watch};
use kvorum_client::{OperationError, Topology};
use kvorum_protocol::{BucketName, ErrorClass, Key, RequestError};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use crate::connect::{connect, explain};
use crate::keys::{crdt, get};
use crate::terminal::args::{ConnectionArguments, DEFAULT_BUCKET};
use crate::terminal::encoding::{base64, from_base64, inert, key_json, key_text};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::{open_state, write_state};
use crate::terminal::output::Output;
use crate::terminal::signals::Signals;
use crate::terminal::standard_streams;
use crate::terminal::wait_on;

mod journal;
mod lock;

use journal::Journal;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kv watch cart/                              the keys that begin with cart/, then each change
  kv watch --bucket shop --json               one JSON document for each event
  kv watch cart/ --state cart.state --once    only what has changed since the last run
";

/// Arguments of `kv watch`.
#[derive(Debug, Clone, Args)]
pub(crate) struct WatchArguments {
    /// Only keys that begin with this
    #[arg(default_value = "", hide_default_value = true)]
    prefix: OsString,
    /// The bucket
    #[arg(long, short, default_value = DEFAULT_BUCKET, value_name = "BUCKET")]
    bucket: BucketName,
    /// Remember what was printed in this file, and resume from it
    #[arg(long, value_name = "FILE")]
    state: Option<PathBuf>,
    /// Accept a state file from another cluster, such as after a failover to a mirror
    #[arg(long, requires = "state")]
    other_cluster: bool,
    /// Exit once all changes so far are printed
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

/// The shortest interval for saving the state, and for checking that the cluster answers.
const SAVE_EVERY: Duration = Duration::from_secs(1);

/// How long the watch may take to stop after a signal.
const STOP_PATIENCE: Duration = Duration::from_secs(5);

/// The state file. The prefix and the keys are base64.
#[derive(Serialize, Deserialize)]
struct Saved {
    bucket: String,
    prefix: String,
    digests: BTreeMap<String, u128>,
    /// Missing in the files of earlier releases.
    origin: Option<Origin>,
}

/// The cluster that was watched. Two clusters may share a name, but never a node.
#[derive(Serialize, Deserialize)]
struct Origin {
    cluster: String,
    members: BTreeSet<String>,
}

impl Origin {
    fn of(topology: &Topology) -> Origin {
        let members = topology.nodes.iter().map(|node| node.id.to_string()).collect();
        Origin { cluster: topology.cluster.clone(), members }
    }
}

/// Printing blocks while the reader is busy. A second thread lets the client follow the cluster's members meanwhile.
pub(crate) fn run(options: &WatchArguments, output: Output) -> Outcome<ExitCode> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    runtime.worker_threads(1);
    match wait_on(runtime, follow(options, output)) {
        // The reader knows that it has stopped, so there is no message. But the watch has not caught up.
        Err(failure) if failure.is_closed_pipe() && options.once => Ok(ExitCode::Unknown),
        result => result,
    }
}

async fn follow(options: &WatchArguments, output: Output) -> Outcome<ExitCode> {
    standard_streams::check_output()?;
    let _lock = options.state.as_deref().map(lock::StateLock::take).transpose()?;
    let (mut state, origin) = options.load()?;
    let mut journal = options.open_journal(&mut state)?;
    let client = connect(&options.connection, output).await?;
    options.check_origin(origin, &client.topology())?;
    let save = |watch: &Watch, journal: &mut _| options.save(watch, &client.topology(), journal);
    let failed = |error, watch: &Watch| {
        cannot_watch(&options.bucket, watch.failing_key(), &error, &client.topology())
    };
    let mut watch = client
        .bucket_named(options.bucket.clone())
        .resume_watch(options.prefix.as_bytes().to_vec(), state);
    save(&watch, &mut journal)?;
    let (mut signals, mut due) = (Signals::watch()?, Instant::now() + SAVE_EVERY);
    let (mut is_saved, mut failing_since) = (true, None::<Instant>);
    let (mut is_interrupted, mut has_warned_of_silence) = (false, false);
    tokio::spawn(exit_if_blocked(Signals::watch()?, output));
    let ended = loop {
        let next = async {
            if options.once { watch.catch_up().await } else { watch.next().await.map(Some) }
        };
        tokio::select! {
            biased;
            () = signals.first() => {
                is_interrupted = true;
                break Ok(());
            }
            () = sleep_until(due) => {}
            event = next => {
                let Ok(Some(event)) = event else { break event.map(drop) };
                if let Some(journal) = &mut journal {
                    journal.add(&event.key)?;
                }
                // If this fails, the state includes an event that was not printed, and must not be saved.
                print(&event, client.topology().is_consensus(&options.bucket), output)?;
                is_saved = false;
                continue;
            }
        }
        if is_output_closed() {
            is_interrupted = true;
            break Ok(());
        }
        let began = Instant::now();
        if !std::mem::replace(&mut is_saved, true) {
            options.save_changes(&watch, &client.topology(), &mut journal)?;
        }
        // Saving many keys takes at most a tenth of the time.
        due = began + SAVE_EVERY.max(began.elapsed() * 10);
        warn_of_silence(&watch, &client.topology(), &mut has_warned_of_silence, output);
        failing_since = match (watch.error(), failing_since) {
            (Some(error), Some(since))
                if options.once && since.elapsed() > options.connection.timeout =>
            {
                break Err(error);
            }
            (Some(error), None) => {
                output.warn(&format!("{}. Retrying.", failed(error, &watch)));
                Some(began)
            }
            (error, since) => error.and(since),
        };
    };
    save(&watch, &mut journal)?;
    ended.map_err(|error| failed(error, &watch))?;
    if options.once && is_interrupted {
        return Err(Failure::new(ExitCode::Unknown, "interrupted before the watch had caught up"));
    }
    Ok(ExitCode::Success)
}

/// Warns once each time that too many owners fall silent.
fn warn_of_silence(watch: &Watch, topology: &Topology, has_warned: &mut bool, output: Output) {
    let silent = watch.silent_owners();
    if let Some(silent) = silent.as_ref().filter(|_| !*has_warned) {
        output.warn(&explain::silent_owners(&silent.nodes, topology));
    }
    *has_warned = silent.is_some();
}

fn cannot_watch(
    bucket: &BucketName,
    key: Option<&Key>,
    error: &OperationError,
    topology: &Topology,
) -> Failure {
    match error.refusal() {
        Some(RequestError::OldNode { node }) if topology.is_down(node) => {
            Failure::unavailable(format!(
                "cannot watch bucket {bucket}: {node} is down, and may run a release without watches"
            ))
        }
        _ => {
            let doing = match key.filter(|_| error.class() == ErrorClass::Damaged) {
                Some(key) => format!("watch {} of bucket {bucket}", key_text(key)),
                None => format!("watch bucket {bucket}"),
            };
            explain::read(&doing, error, topology)
        }
    }
}

/// A print into a full pipe keeps the watch from noticing a signal. The saved state is then older, which only repeats events.
async fn exit_if_blocked(mut signals: Signals, output: Output) {
    signals.first().await;
    sleep_until(Instant::now() + STOP_PATIENCE).await;
    // Standard error may be the same full pipe.
    std::thread::spawn(move || {
        output.warn("the output is not being read, so the watch ends without saving its state.");
    });
    sleep_until(Instant::now() + Duration::from_millis(200)).await;
    std::process::exit(ExitCode::Unknown as i32);
}

impl WatchArguments {
    fn load(&self) -> Outcome<(BTreeMap<Key, u128>, Option<Origin>)> {
        let Some(path) = &self.state else { return Ok(Default::default()) };
        let Some(file) = open_state(path)? else { return Ok(Default::default()) };
        // A state can be large, so it has no size limit. Another file is refused at its first bytes.
        let mut input = BufReader::new(file);
        match input
            .fill_buf()
            .map_err(|error| Failure::file("read", path, &error))?
            .trim_ascii_start()
            .first()
        {
            None => return Ok(Default::default()),
            Some(b'{') => {}
            Some(_) => return Err(not_a_state(path)),
        }
        let fits = |it: &Saved| {
            it.bucket == self.bucket.as_str() && it.prefix == base64(self.prefix.as_bytes())
        };
        let pair = |(key, digest): (String, u128)| {
            Some((Key::new(from_base64(key.as_bytes())?).ok()?, digest))
        };
        let saved = match serde_json::from_reader(input) {
            Err(error) if error.is_io() => return Err(Failure::file("read", path, &error.into())),
            saved => saved.ok().filter(fits),
        };
        let decoded =
            |it: Saved| Some((it.digests.into_iter().map(pair).collect::<Option<_>>()?, it.origin));
        saved.and_then(decoded).ok_or_else(|| not_a_state(path))
    }

    /// Adds to `state` what a killed run has printed since it last wrote the state file.
    fn open_journal(&self, state: &mut BTreeMap<Key, u128>) -> Outcome<Option<Journal>> {
        let Some(path) = &self.state else { return Ok(None) };
        let Some(journal) = Journal::of(path)? else { return Ok(None) };
        // Removing the state file starts a new watch.
        if path.exists() {
            journal.replay(state)?;
        }
        Ok(Some(journal))
    }

    /// Refuses the state of another cluster. Its keys would be reported as deleted.
    fn check_origin(&self, saved: Option<Origin>, topology: &Topology) -> Outcome<()> {
        let (Some(saved), Some(path), false) = (saved, &self.state, self.other_cluster) else {
            return Ok(());
        };
        let current = Origin::of(topology);
        let other = if saved.cluster != current.cluster {
            format!("cluster {}", inert(&saved.cluster))
        } else if saved.members.is_disjoint(&current.members) {
            "a cluster with other nodes".to_owned()
        } else {
            return Ok(());
        };
        Err(Failure::usage(format!("{} is the state of a watch of {other}", path.display()))
            .advise("Give --state a new file, to start with all keys.")
            .advise("After a failover, or if all nodes were replaced, add --other-cluster once."))
    }

    /// Like [`WatchArguments::save`], but leaves a few changes of a large state in the journal.
    fn save_changes(
        &self,
        watch: &Watch,
        topology: &Topology,
        journal: &mut Option<Journal>,
    ) -> Outcome<()> {
        match journal.as_mut().filter(|it| it.is_short_for(watch.state().len())) {
            Some(journal) => journal.save_digests(watch.state()),
            None => self.save(watch, topology, journal),
        }
    }

    fn save(
        &self,
        watch: &Watch,
        topology: &Topology,
        journal: &mut Option<Journal>,
    ) -> Outcome<()> {
        let Some(path) = &self.state else { return Ok(()) };
        let digests =
            watch.state().iter().map(|(key, digest)| (base64(key.as_bytes()), *digest)).collect();
        let saved = Saved {
            bucket: self.bucket.to_string(),
            prefix: base64(self.prefix.as_bytes()),
            digests,
            origin: Some(Origin::of(topology)),
        };
        write_state(path, &serde_json::to_vec(&saved).expect("its keys are text"))?;
        journal.as_mut().map_or(Ok(()), Journal::clear)
    }
}

fn not_a_state(path: &Path) -> Failure {
    Failure::usage(format!(
        "{} is damaged, or is not the state of a watch of this bucket and prefix",
        path.display()
    ))
    .advise("Give --state a new file, to start with all keys.")
}

/// Whether standard output is a pipe whose reader has ended, as `head` does.
fn is_output_closed() -> bool {
    let stdout = std::io::stdout();
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).is_ok()
        && polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP)
}

fn print(event: &Event, has_revisions: bool, output: Output) -> Outcome<()> {
    let merged = event.merged.as_ref().map(crdt::shown).map(Value::Object);
    if output.is_json() {
        let mut document = key_json(&event.key);
        document["deleted"] = event.is_deleted().into();
        document["values"] = event.values.iter().map(get::value_json).collect();
        document["merged"] = json!(merged);
        document["context"] = event.context.to_string().into();
        document["revision"] =
            json!(event.values.first().filter(|_| has_revisions).map(|it| it.dot.counter));
        return output.json(&document);
    }
    let (style, key) = (output.style(), key_text(&event.key));
    let values = Vec::from_iter(
        event
            .values
            .iter()
            .map(get::preview)
            .chain(merged.map(|it| inert(&it.to_string()).into_owned())),
    );
    output.line(&match event.is_deleted() {
        true => format!("{}  {key}", style.bad("delete")),
        false => format!("{}     {key}  {}", style.good("put"), values.join(" | ")),
    })
}
