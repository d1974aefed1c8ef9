//! `kv mirror`: keeps another cluster equal to this one.
//!
//! This module follows the source's buckets, applies the guards, and decides when to stop. Each [`bucket`] is copied by its own task.
//!
//! A task uses one generation of the source's bucket and one of the target's. When the source's is created again, so is the target's. New
//! keys thus never fall under the old ACL or versioning, nor old keys under the new ones.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use futures_util::future::try_join_all;
use kvorum_client::{Client, Config, pinned_names};
use kvorum_protocol::message::Bucket;
use kvorum_protocol::{BucketName, BucketSettings};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::connect::find::Environment;
use crate::connect::{connect_in, connect_with};
use crate::copy::export;
use crate::copy::scan::{KeyRange, retry_after};
use crate::copy::{GUARDED_DELETES, buckets};
use crate::keys::transfer::deadline;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};
use crate::terminal::signals::Signals;

mod bucket;
mod losses;
mod metrics;
mod nodes;
mod scan;
mod state;
mod status;

use bucket::BucketMirror;
use nodes::Nodes;
use state::State;
use status::Status;

pub(crate) const EXAMPLES: &str = "\
Examples:
  kv mirror --to west.toml --to-token-file west.token --state mirror --admin 127.0.0.1:7380
  kv mirror --to west.toml --to-token-file west.token --state mirror --bucket shop --once
";

/// Arguments of `kv mirror`.
#[derive(Debug, Clone, Args)]
pub(crate) struct MirrorArguments {
    /// The client config file of the target. The connection options name the source
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
    /// A file with the access token for the target [default: token_file in the file of --to]
    #[arg(long, value_name = "FILE")]
    to_token_file: Option<PathBuf>,
    /// A directory in which the mirror remembers both clusters, and which keys are equal
    #[arg(long, value_name = "DIR")]
    state: PathBuf,
    /// Only this bucket; may be given several times
    #[arg(long = "bucket", short, value_name = "BUCKET")]
    buckets: Vec<BucketName>,
    /// Exit once the target has everything that was written before the start
    #[arg(long)]
    once: bool,
    /// Allow a target that has other data, and deleting keys that the source may have lost
    #[arg(long)]
    overwrite: bool,
    /// Serve /metrics at this address, over plain HTTP
    #[arg(long, value_name = "IP:PORT")]
    admin: Option<SocketAddr>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

/// The interval for comparing the buckets and their settings.
const BUCKETS_EVERY: Duration = Duration::from_secs(2);

/// The interval for showing progress, and for checking whether the mirror may stop.
const CHECK_EVERY: Duration = Duration::from_millis(200);

pub(crate) async fn run(options: &MirrorArguments, output: Output) -> Outcome<ExitCode> {
    let patience = deadline(&options.connection);
    let (source, target) = connect_both(options, output).await?;
    let state = State::open(&options.state, [&source, &target], options.overwrite)?;
    let status = Arc::new(Status::new(output));
    let admin = match options.admin {
        Some(address) => Some(metrics::serve(status.clone(), address).await?),
        None => None,
    };
    let (stop, mut stopped) = mpsc::channel(1);
    let mirror = Mirror {
        options,
        nodes: Arc::new(Nodes::new(source.clone(), target.clone())),
        source,
        target,
        state,
        status: status.clone(),
        stop,
        tasks: Default::default(),
    };
    mirror.copy_buckets_within(patience).await?;
    mirror.warn_of_extra_buckets(output).await;
    let mut signals = Signals::watch()?;
    let [from, to] = [&mirror.source, &mirror.target].map(|it| it.topology().cluster.clone());
    match output.is_json() {
        true if options.once => {}
        true => output.report(&json!({ "source": from, "target": to, "admin": admin }))?,
        false => output.remark(&format!(
            "Mirroring cluster {from} to cluster {to} of {}.",
            options.to.display()
        )),
    }
    let step = Step::measured(output, "Mirroring", 0);
    tokio::select! {
        ended = mirror.follow(&step, &mut signals) => ended?,
        Some(failure) = stopped.recv() => return Err(failure),
    }
    step.end(&status.summary());
    if output.is_json() {
        output.report(&status.counts())?;
    }
    status.check_complete()?;
    Ok(ExitCode::Success)
}

async fn connect_both(options: &MirrorArguments, output: Output) -> Outcome<(Client, Client)> {
    let adjust = |config: Config| config.deadline(deadline(&options.connection));
    let to = ConnectionArguments {
        endpoints: Vec::new(),
        config: Some(options.to.clone()),
        token_file: options.to_token_file.clone(),
        ..options.connection
    };
    // The environment variables name the source.
    let connected = connect_in(Environment::default(), &to, output, adjust).await;
    let (found, target) =
        connected.map_err(|failure| failure.advise("This concerns the target (--to)."))?;
    if found.token.is_none() {
        return Err(Failure::usage("the mirror needs an access token for the target, so that revoking it can stop the mirror at a fail-over")
            .advise("Create one there with kv auth create mirror --bucket '*:read,write,admin', and give it as --to-token-file."));
    }
    Ok((connect_with(&options.connection, output, adjust).await?, target))
}

/// The task of a bucket, with the settings of source and target that it was started for.
type Task = ([BucketSettings; 2], JoinSet<()>);

/// The target's bucket of a name.
enum InTarget {
    Nothing,
    Copy(Bucket),
    /// The copy of an earlier bucket of that name.
    Outdated(Bucket),
}

fn pinned_name(bucket: &Bucket) -> BucketName {
    pinned_names(std::slice::from_ref(bucket)).remove(0)
}

struct Mirror<'a> {
    options: &'a MirrorArguments,
    source: Client,
    target: Client,
    nodes: Arc<Nodes>,
    state: State,
    status: Arc<Status>,
    /// Takes a failure that ends the mirror.
    stop: mpsc::Sender<Failure>,
    tasks: RefCell<BTreeMap<BucketName, Task>>,
}

impl Mirror<'_> {
    /// Mirrors until `--once` is satisfied, or until a signal. After a signal, it first copies the changes that were made before it.
    async fn follow(&self, step: &Step, signals: &mut Signals) -> Outcome<()> {
        tokio::select! {
            copied = self.watch_progress(step) => return copied,
            failure = self.follow_buckets() => return Err(failure),
            () = signals.first() => {}
        }
        let asked = Instant::now();
        tokio::select! {
            drained = self.drain(asked) => return drained,
            () = sleep(deadline(&self.options.connection)) => {}
            () = signals.first() => {}
        }
        let behind =
            self.status.behind(asked).unwrap_or_else(|| "the buckets could not be compared".into());
        let message = format!("The mirror stopped before the target had every change: {behind}.");
        Err(Failure::new(ExitCode::Unknown, message)
            .advise("Start it again before you move applications to the target."))
    }

    /// Ends only with `--once`.
    async fn watch_progress(&self, step: &Step) -> Outcome<()> {
        while !(self.options.once && self.status.has_caught_up()) {
            step.reach_saying(
                0,
                format!("{}, lag {}", self.status.summary(), units::duration(self.status.lag())),
            );
            if self.options.once
                && let Some(failure) = self.status.stuck_for(deadline(&self.options.connection))
            {
                return Err(Failure::new(
                    ExitCode::Unknown,
                    format!("The copy is incomplete: {failure}"),
                ));
            }
            sleep(CHECK_EVERY).await;
        }
        Ok(())
    }

    /// Waits until the target has every change from before this time.
    async fn drain(&self, asked: Instant) -> Outcome<()> {
        self.copy_buckets_within(Duration::MAX).await?;
        while self.status.behind(asked).is_some() {
            sleep(CHECK_EVERY).await;
        }
        Ok(())
    }

    /// Repeats [`Mirror::copy_buckets`] until it succeeds.
    ///
    /// A creation that has timed out, or that a signal has interrupted, may still be applied. It then conflicts with the next attempt, and
    /// the one after that finds the bucket.
    async fn copy_buckets_within(&self, patience: Duration) -> Outcome<()> {
        let temporary = [ExitCode::Unavailable, ExitCode::Unknown, ExitCode::Conflict];
        retry_after(&temporary, patience, || self.copy_buckets()).await
    }

    /// With `--overwrite`, the target is expected to become equal to the source. But a bucket that the source lacks is never deleted.
    async fn warn_of_extra_buckets(&self, output: Output) {
        if !self.options.overwrite || !self.options.buckets.is_empty() {
            return;
        }
        let Ok(found) = buckets::remaining(&self.target, &[]).await else { return };
        for Bucket { name, .. } in found {
            if !self.tasks.borrow().contains_key(&name) {
                output.warn(&format!(
                    "the source has no bucket {name}, so the target's stays as it is. Delete it there, or a mirror in the other direction copies it back."
                ));
            }
        }
    }

    async fn follow_buckets(&self) -> Failure {
        loop {
            sleep(BUCKETS_EVERY).await;
            match self.copy_buckets().await {
                Err(failure) if matches!(failure.code(), ExitCode::Usage | ExitCode::Refused) => {
                    return failure;
                }
                Err(failure) => self.status.note_failure(failure),
                Ok(()) => {}
            }
        }
    }

    fn range(client: &Client, bucket: &BucketName) -> KeyRange {
        // A key that fails is queued again, so it needs no retries of its own.
        KeyRange {
            client: client.clone(),
            bucket: bucket.clone(),
            prefix: Default::default(),
            patience: Duration::ZERO,
        }
    }

    /// Creates and changes the target's buckets, and keeps a task running for each. It checks all buckets before it changes any.
    async fn copy_buckets(&self) -> Outcome<()> {
        let began = Instant::now();
        let wanted = self.chosen_buckets().await?;
        let pinned = pinned_names(&wanted);
        let checks = wanted.iter().zip(&pinned).map(|(it, pinned)| self.check_bucket(it, pinned));
        let found = try_join_all(checks).await?;
        self.state.save_members([&self.source, &self.target])?;
        let is_gone = |name: &BucketName, _: &mut Task| wanted.iter().all(|it| it.name != *name);
        for (name, _) in self.tasks.borrow_mut().extract_if(.., is_gone) {
            self.status.remove(&name);
        }
        for ((source, pinned), found) in wanted.iter().zip(&pinned).zip(found) {
            let mut target = match found {
                InTarget::Copy(found) => found,
                InTarget::Nothing => buckets::create(&self.target, source).await?,
                InTarget::Outdated(outdated) => {
                    self.tasks.borrow_mut().remove(&source.name);
                    buckets::delete(&self.target, pinned_name(&outdated)).await?;
                    buckets::create(&self.target, source).await?
                }
            };
            self.state.save_generations(pinned, &pinned_name(&target))?;
            buckets::update(&self.target, &mut target, &source.settings).await?;
            buckets::copy_s3_configuration((&self.source, source), (&self.target, &target)).await?;
            self.start_bucket(source, pinned, target)?;
        }
        self.status.note_buckets(began);
        Ok(())
    }

    /// An unknown name is a mistake, unless that bucket was mirrored before. Its deletion must not stop the others.
    async fn chosen_buckets(&self) -> Outcome<Vec<Bucket>> {
        let remaining = buckets::remaining(&self.source, &self.options.buckets).await?;
        let is_known = |name: &BucketName| {
            self.state.knows(name) || remaining.iter().any(|it| it.name == *name)
        };
        let may_continue = !remaining.is_empty() || !self.tasks.borrow().is_empty();
        match may_continue && self.options.buckets.iter().all(is_known) {
            true => Ok(remaining),
            false => export::chosen(&self.source, &self.options.buckets).await,
        }
    }

    async fn check_bucket(&self, wanted: &Bucket, pinned: &BucketName) -> Outcome<InTarget> {
        let is_replaced = self.state.is_replaced(pinned)?;
        let found = match is_replaced {
            true => buckets::show(&self.target, &wanted.name).await?,
            false => buckets::find(&self.target, wanted).await?,
        };
        let Some(found) = found else { return Ok(InTarget::Nothing) };
        if !self.options.overwrite
            && !self.state.is_copy(&pinned_name(&found))?
            && !Mirror::range(&self.target, &wanted.name).is_empty().await?
        {
            let what = format!(
                "the target's bucket {} has keys, and {} has no record of mirroring to it",
                wanted.name,
                self.options.state.display()
            );
            return Err(Failure::new(ExitCode::Refused, what).advise("Check that source and target are not swapped. --overwrite replaces and deletes the target's keys."));
        }
        if is_replaced { self.check_outdated(found).await } else { Ok(InTarget::Copy(found)) }
    }

    /// Applies a scan's guard to the copy of a bucket that the source has deleted and created again.
    async fn check_outdated(&self, outdated: Bucket) -> Outcome<InTarget> {
        let name = &outdated.name;
        if self.options.overwrite {
            return Ok(InTarget::Outdated(outdated));
        }
        let keys = Mirror::range(&self.target, name).count_up_to(GUARDED_DELETES).await?;
        let source = Mirror::range(&self.source, name);
        if keys == GUARDED_DELETES || (keys > 0 && source.cluster_looks_empty().await) {
            let what = format!(
                "the source's bucket {name} was deleted and created again, and the target still has keys of the old one, so the mirror stopped instead of deleting them"
            );
            return Err(Failure::new(ExitCode::Refused, what).advise(format!("If the source has lost data, the target still has it. If the deletion is intended, run the mirror with --once --overwrite --bucket {name}.")));
        }
        Ok(InTarget::Outdated(outdated))
    }

    fn start_bucket(&self, source: &Bucket, pinned: &BucketName, target: Bucket) -> Outcome<()> {
        let ranges = [
            Mirror::range(&self.source, pinned),
            Mirror::range(&self.target, &pinned_name(&target)),
        ];
        let mut tasks = self.tasks.borrow_mut();
        let settings = [source.settings.clone(), target.settings];
        if tasks.get(&source.name).is_none_or(|(running, _)| *running != settings) {
            let bucket = BucketMirror::new(
                ranges,
                settings.each_ref(),
                self.options,
                self.state.pairs(&source.name)?,
                self.nodes.clone(),
                self.status.clone(),
            )?;
            let stop = self.stop.clone();
            let task = async move {
                let failure = Arc::new(bucket).run().await;
                // The receiver is gone if the mirror is ending already.
                let _ = stop.send(failure).await;
            };
            tasks.insert(source.name.clone(), (settings, JoinSet::from_iter([task])));
        }
        Ok(())
    }
}
