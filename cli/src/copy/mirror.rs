//! `kv mirror`: keeps another cluster equal to this one.
//!
//! This module starts the mirror and decides when it stops. [`catalog`] copies the buckets, and each [`bucket`] has a task for its keys.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use kvorum_client::{Client, Config};
use kvorum_protocol::message::Bucket;
use kvorum_protocol::{BucketName, MergeRule};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::connect::explain::CREDENTIALS_ADVICE;
use crate::connect::find::Environment;
use crate::connect::{connect_in, connect_with};
use crate::copy::disks::Disks;
use crate::copy::scan::retry_after;
use crate::copy::{buckets, directory};
use crate::keys::transfer::deadline;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step, units};
use crate::terminal::signals::Signals;

mod bucket;
mod catalog;
mod configuration;
mod created;
mod earlier_loss;
mod kept;
mod key_file;
mod key_hashes;
mod losses;
mod lost_buckets;
mod metrics;
mod nodes;
mod scan;
mod state;
mod status;

use catalog::Task;
use configuration::TargetConfiguration;
use nodes::{Nodes, Purpose};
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
    /// Allow a target that has other data. With --once, also accept a possible loss in the source
    #[arg(long)]
    overwrite: bool,
    /// Serve /metrics at this address, over plain HTTP
    #[arg(long, value_name = "IP:PORT")]
    admin: Option<SocketAddr>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

impl MirrorArguments {
    /// A service restarts a continuous mirror with the same options, so only a single run may accept a loss.
    fn accepts_losses(&self) -> bool {
        self.overwrite && self.once
    }
}

/// The interval for comparing the buckets and their settings.
const BUCKETS_EVERY: Duration = Duration::from_secs(2);

/// The interval for showing progress, and for checking whether the mirror may stop.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// The failures of a change of buckets that may pass.
const TEMPORARY: [ExitCode; 3] = [ExitCode::Unavailable, ExitCode::Unknown, ExitCode::Conflict];

/// Nobody presses Ctrl-C twice within this time.
const REPEATED_SIGNAL_WITHIN: Duration = Duration::from_millis(100);

pub(crate) async fn run(options: &MirrorArguments, output: Output) -> Outcome<ExitCode> {
    // The scan of each bucket keeps a few files open.
    crate::terminal::files::raise_open_files();
    let status = Arc::new(Status::new(output));
    let ended = run_until_stopped(options, &status, output).await;
    status.remarks.flush();
    ended.map_err(advise_on_both_tokens)
}

/// The usual advice after a refused token names only the options for the source.
fn advise_on_both_tokens(failure: Failure) -> Failure {
    let advice = failure.advice().to_vec();
    if !advice.iter().any(|line| line == CREDENTIALS_ADVICE) {
        return failure;
    }
    failure
        .advise_only("The target's token is that of --to-token-file. The source's is given as for any other command.")
        .advise("If the target's token was revoked for a fail-over, do not start this mirror again: it would undo the target's writes.")
        .advise_all(advice.into_iter().filter(|line| line != CREDENTIALS_ADVICE))
}

async fn run_until_stopped(
    options: &MirrorArguments,
    status: &Arc<Status>,
    output: Output,
) -> Outcome<ExitCode> {
    let patience = deadline(&options.connection);
    // A released mirror may have created a directory of such a name.
    if !options.state.is_dir() {
        directory::check_is_local(&options.state, "--state must be a directory of this machine.")?;
    }
    let (source, target) = connect_both(options, output).await?;
    let state = State::open([&source, &target], options, output).await?;
    let admin = match options.admin {
        Some(address) => Some(metrics::serve(status.clone(), address).await?),
        None => None,
    };
    let (stop, mut stopped) = mpsc::channel(1);
    let nodes = Arc::new(Nodes::new(source.clone(), target.clone()));
    let mirror = Mirror {
        options,
        first_disks: first_disks(&nodes, options).await,
        has_compared_buckets: Cell::new(false),
        nodes,
        source,
        target,
        state,
        status: status.clone(),
        stop,
        tasks: Default::default(),
        configurations: Default::default(),
        accepted: Default::default(),
        awaits_target: Cell::new(options.overwrite),
        absent_at_start: Cell::new(0),
    };
    // Dropping the set ends its task.
    let _following = JoinSet::from_iter([mirror.nodes.clone().follow_source()]);
    let handoff = if options.once { mirror.await_handoff(patience).await } else { Ok(()) };
    if !options.once && !options.overwrite && mirror.state.knows_any_bucket()? {
        mirror.await_stale_nodes(patience).await;
    }
    mirror.absent_at_start.set(mirror.nodes.unchecked_in_source());
    mirror.warn_of_target().await;
    mirror.warn_of_unknown_disks()?;
    let left_out = mirror.start_buckets(patience).await?;
    if left_out.is_none() {
        mirror.absent_at_start.set(0);
    }
    mirror.warn_of_extra_buckets().await;
    mirror.warn_of_hidden_configurations().await;
    // After a signal the mirror completes the copy. For a single run, Ctrl-C must mean the opposite.
    let mut signals =
        if options.once { Signals::watch_all_but_interrupt()? } else { Signals::watch()? };
    mirror.announce(admin.as_deref(), output)?;
    let step = Step::measured(output, "Mirroring", 0);
    tokio::select! {
        ended = mirror.follow(&step, &mut signals, output) => ended?,
        Some(failure) = stopped.recv() => return Err(failure),
    }
    status.remarks.flush();
    step.end(&status.summary());
    if output.is_json() {
        output.report(&status.counts())?;
    }
    if !options.once {
        status.check_no_change_held_back()?;
    }
    status.check_complete()?;
    handoff?;
    // Without `--once`, the mirror has compared the buckets again before it stopped.
    if let Some(failure) = left_out.filter(|_| options.once) {
        return Err(incomplete(&failure));
    }
    Ok(ExitCode::Success)
}

/// Only `--overwrite` needs them, and a node that hangs would delay every other start.
async fn first_disks(nodes: &Nodes, options: &MirrorArguments) -> Disks {
    if options.overwrite { nodes.source_disks(Instant::now()).await } else { Disks::default() }
}

fn incomplete(cause: &Failure) -> Failure {
    Failure::new(ExitCode::Unknown, format!("The copy is incomplete: {cause}"))
}

/// Waits until there is no obstacle. Returns the one that remains after `patience`.
async fn lasting<F: Future<Output = Option<String>>>(
    patience: Duration,
    find_obstacle: impl Fn() -> F,
) -> Option<String> {
    let began = Instant::now();
    loop {
        let obstacle = find_obstacle().await?;
        if began.elapsed() >= patience {
            return Some(obstacle);
        }
        sleep(CHECK_EVERY).await;
    }
}

/// Waits for a further signal. `timeout` signals a process and then its group, which counts as one.
async fn second_signal(signals: &mut Signals) {
    let _ = timeout(REPEATED_SIGNAL_WITHIN, signals.first()).await;
    signals.first().await;
}

async fn connect_both(options: &MirrorArguments, output: Output) -> Outcome<(Client, Client)> {
    // The mirror neither polls a new node nor knows its disk until the topology lists it.
    let adjust =
        |config: Config| config.deadline(deadline(&options.connection)).topology_age(BUCKETS_EVERY);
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

struct Mirror<'a> {
    options: &'a MirrorArguments,
    source: Client,
    target: Client,
    nodes: Arc<Nodes>,
    /// With `--overwrite`, the source's disks at the start. The mirror may wait long before its first scan, and accepts no loss in that
    /// time.
    first_disks: Disks,
    /// All buckets that the source had at the start have their tasks.
    has_compared_buckets: Cell<bool>,
    state: State,
    status: Arc<Status>,
    /// Takes a failure that ends the mirror.
    stop: mpsc::Sender<Failure>,
    tasks: RefCell<BTreeMap<BucketName, Task>>,
    /// They outlast the tasks, which start again when a setting changes.
    configurations: RefCell<BTreeMap<BucketName, Arc<TargetConfiguration>>>,
    /// The buckets that `--once --overwrite` has scanned. A later loss stops their copy, as it does without these options.
    accepted: RefCell<BTreeSet<BucketName>>,
    /// The target may have writes that a scan misses, until all its nodes have been seen in sync. With `--overwrite` these are its own.
    /// A node that was away may also have the first attempt of a write that the mirror has repeated elsewhere, and replaced since.
    awaits_target: Cell<bool>,
    /// Until all buckets have started: the number of the source's nodes that were not seen in sync.
    absent_at_start: Cell<usize>,
}

impl Mirror<'_> {
    /// Says that the mirror has started, and where it serves its metrics.
    fn announce(&self, admin: Option<&str>, output: Output) -> Outcome<()> {
        let [from, to] = [&self.source, &self.target].map(|it| it.topology().cluster.clone());
        if !output.is_json() {
            let config = self.options.to.display();
            self.status
                .remarks
                .remark(&format!("Mirroring cluster {from} to cluster {to} of {config}."));
        } else if !self.options.once {
            output.report(&json!({ "source": from, "target": to, "admin": admin }))?;
        }
        Ok(())
    }

    /// Mirrors until `--once` is satisfied, or until a signal. After a signal, it first copies the changes that were made before it.
    async fn follow(&self, step: &Step, signals: &mut Signals, output: Output) -> Outcome<()> {
        tokio::select! {
            copied = self.watch_progress(step) => return copied,
            failure = self.follow_buckets() => return Err(failure),
            never = self.follow_target() => match never {},
            () = signals.first() => {}
        }
        if output.is_watched() {
            self.status
                .remarks
                .remark("Copying the remaining changes. Press Ctrl-C to stop at once.");
        }
        let mut asked = Instant::now();
        let mut obstacle = None;
        tokio::select! {
            drained = self.drain(&mut asked, &mut obstacle) => return drained,
            () = sleep(deadline(&self.options.connection)) => {}
            () = second_signal(signals) => {}
        }
        let behind = match obstacle {
            Some(obstacle) => obstacle,
            None => self.status.behind(asked).unwrap_or("the buckets could not be compared".into()),
        };
        let message = format!("The mirror stopped before the target had every change: {behind}.");
        let mut failure = Failure::new(ExitCode::Unknown, message);
        if let Err(loss) = self.status.check_complete() {
            failure = failure.advise(loss.message()).advise_all(loss.advice());
        }
        Err(failure.advise(
            "Start it again with the same options before you move applications to the target.",
        ))
    }

    /// Why a read of either cluster could miss a write.
    async fn obstacle(&self, purpose: Purpose) -> Option<String> {
        match self.target_obstacle(purpose).await {
            Some(obstacle) => Some(obstacle),
            None => self.nodes.source_obstacle(purpose).await,
        }
    }

    /// Once all its nodes are in sync, the scans that have begun earlier are repeated.
    async fn target_obstacle(&self, purpose: Purpose) -> Option<String> {
        if purpose == Purpose::Scan && !self.awaits_target.get() {
            return None;
        }
        let survey = self.nodes.survey_target().await;
        if purpose == Purpose::Drain && nodes::down_node(&survey.statuses).is_some() {
            self.awaits_target.set(true);
        }
        if !self.awaits_target.get() {
            return None;
        }
        let obstacle = nodes::target_obstacle(&survey, purpose);
        if obstacle.is_none() && purpose == Purpose::Drain {
            self.awaits_target.set(false);
            self.tasks.borrow().values().for_each(Task::repeat_scan);
        }
        obstacle
    }

    /// Begins that repetition early, so that stopping does not have to wait for it.
    async fn follow_target(&self) -> Infallible {
        loop {
            sleep(BUCKETS_EVERY).await;
            self.target_obstacle(Purpose::Drain).await;
        }
    }

    async fn warn_of_target(&self) {
        if self.options.overwrite
            && let Some(obstacle) = self.target_obstacle(Purpose::Drain).await
        {
            self.status
                .remarks
                .warn(&format!("{obstacle}, so writes of the target may escape --overwrite."));
        }
    }

    /// A new state cannot tell whether a node returns with the disk that it had.
    fn warn_of_unknown_disks(&self) -> Outcome<()> {
        if !self.options.overwrite || self.options.once || self.state.knows_any_bucket()? {
            return Ok(());
        }
        if self.first_disks.has_absent_node() {
            self.status.remarks.warn(
                "a node of the source does not answer, so its disk counts as replaced when it returns. If the mirror then reports a possible loss, \
                 but no disk was replaced, wait until kv status is healthy there, and start again with a new --state.",
            );
        }
        Ok(())
    }

    /// Waits until a scan can find the writes that are only in hints or on one owner. After a failure, the others are still worth copying.
    async fn await_handoff(&self, patience: Duration) -> Outcome<()> {
        let Some(obstacle) = lasting(patience, || self.obstacle(Purpose::Scan)).await else {
            if self.nodes.unchecked_in_source() > 0 {
                self.status.remarks.warn(
                    "a node of the source does not answer. Writes that it has not passed on are not copied.",
                );
            }
            return Ok(());
        };
        let message = format!("The copy may be incomplete: {obstacle}.");
        Err(Failure::new(ExitCode::Unknown, message)
            .advise("Run kv hints drain against that cluster, and wait until kv status is healthy. Then run the mirror again."))
    }

    /// A node that catches up reports the deletes that it had missed as new ones. They would be copied before a scan could count them.
    async fn await_stale_nodes(&self, patience: Duration) {
        let obstacle = lasting(patience, || self.nodes.source_obstacle(Purpose::Scan)).await;
        if let Some(obstacle) = obstacle {
            self.status.remarks.warn(&format!(
                "{obstacle}. The mirror starts anyway, but may not notice if a bucket was emptied since its last run."
            ));
        }
    }

    /// Ends only with `--once`.
    async fn watch_progress(&self, step: &Step) -> Outcome<()> {
        loop {
            self.await_complete(step).await?;
            // The scan that a possible loss has started ends the wait, however long it takes.
            let doubt = lasting(deadline(&self.options.connection), || async {
                self.doubt_about_target().await.filter(|_| !self.is_repeating_scan())
            });
            if let Some(doubt) = doubt.await {
                return Err(incomplete(&Failure::unavailable(doubt)));
            }
            if !self.is_repeating_scan() {
                return Ok(());
            }
        }
    }

    async fn await_complete(&self, step: &Step) -> Outcome<()> {
        let is_complete = || {
            self.status.has_caught_up()
                && !self.is_repeating_scan()
                && !self.has_postponed_configuration()
        };
        while !(self.options.once && is_complete()) {
            step.reach_saying(
                0,
                format!("{}, lag {}", self.status.summary(), units::duration(self.status.lag())),
            );
            if self.options.once
                && let Some(failure) = self.status.stuck_for(deadline(&self.options.connection))
            {
                return Err(incomplete(&failure));
            }
            sleep(CHECK_EVERY).await;
        }
        Ok(())
    }

    /// Waits until the target has every change from before the time `asked`.
    ///
    /// A write that is stored as a hint can be read only after its delivery. So this first waits while there is an `obstacle`, and moves
    /// `asked` forward.
    async fn drain(&self, asked: &mut Instant, obstacle: &mut Option<String>) -> Outcome<()> {
        // A node that has just joined may be the only owner of a write.
        while self.source.refresh_topology().await.is_err() {
            sleep(CHECK_EVERY).await;
        }
        loop {
            *obstacle = self.obstacle(Purpose::Drain).await;
            *asked = Instant::now();
            if obstacle.is_none() {
                break;
            }
            sleep(CHECK_EVERY).await;
        }
        self.copy_buckets_within(Duration::MAX).await?;
        loop {
            while self.status.behind(*asked).is_some() {
                sleep(CHECK_EVERY).await;
            }
            *obstacle = self.doubt_about_target().await;
            if obstacle.is_none() && self.status.behind(*asked).is_none() {
                break;
            }
            sleep(CHECK_EVERY).await;
        }
        while self.has_postponed_configuration() {
            sleep(CHECK_EVERY).await;
            self.copy_buckets_within(Duration::MAX).await?;
        }
        Ok(())
    }

    /// Starts the buckets' tasks. If only some have started, it returns why the others have not.
    async fn start_buckets(&self, patience: Duration) -> Outcome<Option<Failure>> {
        let Err(failure) = self.copy_buckets_within(patience).await else { return Ok(None) };
        let may_continue = TEMPORARY.contains(&failure.code()) && !self.tasks.borrow().is_empty();
        if !may_continue {
            return Err(failure);
        }
        self.status.note_failure(failure.clone());
        Ok(Some(failure))
    }

    /// Repeats [`Mirror::copy_buckets`] until it succeeds.
    ///
    /// A creation or deletion that has timed out, or that a signal has interrupted, may still be applied. It then conflicts with the next
    /// attempt, and the one after that finds its result.
    async fn copy_buckets_within(&self, patience: Duration) -> Outcome<()> {
        retry_after(&TEMPORARY, patience, || self.copy_buckets()).await
    }

    /// With `--overwrite`, the target is expected to become equal to the source. But a bucket that the source lacks is never deleted.
    async fn warn_of_extra_buckets(&self) {
        if !self.options.overwrite || !self.options.buckets.is_empty() {
            return;
        }
        let Ok(found) = buckets::remaining(&self.target, &[]).await else { return };
        for Bucket { name, .. } in found {
            if !self.tasks.borrow().contains_key(&name) && !self.status.has_skipped(&name) {
                self.status.remarks.warn(&format!(
                    "the source has no bucket {name}, or its access token hides it, so the target's stays as it is. If the source has lost it, that may be the last copy. \
                     If it was deleted on purpose, delete it in the target too, or a mirror in the other direction copies it back."
                ));
            }
        }
    }

    /// Without the S3 configurations, a bucket could stay public in the target, or keep lifecycle rules.
    async fn warn_of_hidden_configurations(&self) {
        let Ok(chosen) = buckets::remaining(&self.source, &self.options.buckets).await else {
            return;
        };
        let Some(bucket) = chosen.iter().find(|it| it.settings.rule == MergeRule::Consensus) else {
            return;
        };
        for (side, client) in [("source", &self.source), ("target", &self.target)] {
            if buckets::s3_configuration(client, bucket).await == Ok(None) {
                self.status.remarks.warn(&format!(
                    "the {side}'s access token does not cover s3_state, so policies, ACLs, lifecycle rules, CORS rules and tags of buckets are not copied."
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
}
