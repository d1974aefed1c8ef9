//! `kv lock`: runs a command under a [`lease`], as `flock` does under a file lock.
//!
//! The process that the user starts is only the [`caller`]. It starts itself again as the *guard*, which holds the lease and is the parent
//! of the command's [`job`]. The guard has a process group of its own. So Ctrl-Z stops the caller and the command, and the lock stays held.
//! If one of the two processes is killed, the other kills the command.

mod caller;
mod job;
mod lease;
mod processes;
mod relay;
mod suspension;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use clap::Args;
use kvorum_client::{Client, ErrorKind, OperationError};
use kvorum_protocol::{BucketName, ErrorClass, Key, RequestError, Versioning};
use rustix::process::{Pid, Signal, getpid, getppid};
use tokio::time::{Instant, sleep, timeout};

use self::job::{Job, Start};
use self::lease::{Lease, POLL};
use self::relay::Relay;
use crate::connect::request::check_consensus;
use crate::connect::{connect, explain};
use crate::terminal::args::{self, ConnectionArguments, duration_in};
use crate::terminal::encoding::{bytes_text, key_text};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;
use crate::terminal::signals::die_of;

pub(crate) const LOCK_EXAMPLES: &str = "\
Examples:
  kv bucket create locks --rule consensus      once for the cluster
  kv lock report -- ./report.sh                waits for the lock, and releases it when the command ends
  kv lock report --no-wait -- ./report.sh      exit 4 if the lock is held
  kv get report --bucket locks                 shows the holder

The command finds a fencing token in KV_LOCK_TOKEN: a number that is higher for each new holder. It can use the terminal.
Signals are passed on to it, and its exit code is passed back. If the lease cannot be renewed, all its processes get SIGTERM and
then SIGKILL before the lease ends, and the exit code is 9.
";

/// How long a signal that ends the wait for the lock is delayed by a write in flight, and then by the release.
const RELEASE_PATIENCE: Duration = Duration::from_secs(1);

/// Arguments of `kv lock`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LockArguments {
    /// The lock's key
    name: OsString,
    /// The command and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    /// A bucket with the rule consensus
    #[arg(long, short, value_name = "BUCKET", default_value = "locks")]
    bucket: BucketName,
    /// How long the lock outlasts a holder that has died; at least 1s
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = lease_time)]
    ttl: Duration,
    /// How long to wait while the lock is held [default: without limit]
    #[arg(long, value_name = "DURATION", value_parser = args::wait)]
    wait: Option<Duration>,
    /// Exit with 4 at once if the lock is held
    #[arg(long, conflicts_with = "wait")]
    no_wait: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

fn lease_time(text: &str) -> Result<Duration, String> {
    duration_in(
        text,
        1_000..=86_400_000,
        "from 1s to 24h; the lease is renewed while the command runs",
    )
}

pub(crate) async fn run(options: &LockArguments, output: Output) -> Outcome<ExitCode> {
    let caller =
        std::env::var(caller::CALLER_VARIABLE).ok().and_then(|it| Pid::from_raw(it.parse().ok()?));
    let Some(caller) = caller else { return caller::run().await };
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_name(caller::GUARD_NAME);
    die_on_panic();
    let (mut lease, relay) = tokio::select! {
        taken = take_lease(options, caller, output) => taken?,
        () = end_of(caller) => return Ok(ExitCode::Unknown),
    };
    let name = key_text(&lease.key);
    output.detail(|| format!("holding the lock {name} with token {}", lease.revision));
    let ran = supervise(&mut lease, relay, &options.command, caller, output).await;
    let has_ended_in_time = lease.cannot_have_expired();
    let released = lease.release().await;
    let Ended { code, has_ended_leftovers } = ran.map_err(|it| with_renewal_error(it, &lease))?;
    if has_ended_leftovers {
        output.warn("the command's background processes were stopped, because they would have run without the lock. Make it wait for them.");
    }
    match released {
        Ok(true) => {}
        // The cluster has answered so late that the key may have expired after the command's end.
        Ok(false) if has_ended_in_time && !lease.cannot_have_expired() => {}
        Ok(false) => {
            return Err(lost(&lease.key, "its key had expired or changed when the command ended"));
        }
        Err(error) => output
            .remark(&format!("kv: cannot release the lock {name}, so it will expire: {error}")),
    }
    // The command's exit code need not be one of kv's.
    std::process::exit(code)
}

/// The caller would take a panic's exit code for the command's, and leave the command's processes running.
fn die_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        processes::signal(&[getpid()], Signal::KILL);
    }));
}

/// Returns when the caller has been killed.
async fn end_of(caller: Pid) {
    while getppid() == Some(caller) {
        sleep(POLL / 4).await;
    }
}

/// Also returns the signals that have arrived since the lease was taken.
async fn take_lease(
    options: &LockArguments,
    caller: Pid,
    output: Output,
) -> Outcome<(Lease, Relay)> {
    let key = args::key(options.name.clone(), false)?;
    let client = connect(&options.connection, output).await?;
    check_consensus(&client, &options.bucket)?;
    let versioning = client.topology().buckets.get(&options.bucket).map(|it| it.versioning());
    check_versioning(&options.bucket, versioning)?;
    let (system, unique) = (rustix::system::uname(), rand::random::<u64>());
    let holder = format!(
        "process {} on {} ({unique:016x})",
        caller.as_raw_pid(),
        system.nodename().to_string_lossy()
    );
    let bucket = client.bucket_named(options.bucket.clone());
    let mut lease = Lease::new(bucket, key, holder.into(), options.ttl, options.connection.timeout);
    let mut relay = Relay::watch()?;
    let mut fatal_signal = None;
    let writing = Arc::clone(&lease.writing);
    let interruption = async {
        fatal_signal = Some(relay.next_fatal().await);
        // The release must not overtake the write that takes the lease.
        timeout(RELEASE_PATIENCE, writing.lock()).await.is_err()
    };
    let (acquired, is_write_pending) = tokio::select! {
        acquired = acquire(&mut lease, &client, options, output) => (acquired, false),
        is_write_pending = interruption => (Ok(()), is_write_pending),
    };
    if fatal_signal.is_some() || acquired.is_err() {
        abandon(&lease, is_write_pending, output).await;
    }
    match fatal_signal {
        Some(signal) => die_of(signal.as_raw()),
        None => acquired.map(|()| (lease, relay)),
    }
}

fn check_versioning(bucket: &BucketName, versioning: Option<Versioning>) -> Outcome<()> {
    if versioning != Some(Versioning::Enabled) {
        return Ok(());
    }
    let message =
        format!("{bucket} has versioning, so a lock would soon reach the limit of versions");
    Err(Failure::usage(message).advise("Use another bucket for locks."))
}

/// Releases a lease that an unanswered write may have taken.
async fn abandon(lease: &Lease, is_write_pending: bool, output: Output) {
    if !lease.may_be_taken {
        return;
    }
    let is_released = match timeout(RELEASE_PATIENCE, lease.release()).await {
        Ok(Ok(was_held)) => was_held || !is_write_pending,
        _ => false,
    };
    if !is_released {
        let name = key_text(&lease.key);
        output.warn(&format!(
            "the lock {name} may have been taken, and then stays held until it expires."
        ));
    }
}

/// Waits for the lease. An outage ends the wait only if the cluster was unavailable from the start.
async fn acquire(
    lease: &mut Lease,
    client: &Client,
    options: &LockArguments,
    output: Output,
) -> Outcome<()> {
    let (begun, name, mut is_waiting) = (Instant::now(), key_text(&lease.key), false);
    loop {
        let taken = lease.take().await;
        let is_over = options.no_wait || options.wait.is_some_and(|wait| begun.elapsed() >= wait);
        match taken {
            // The bucket may have got versioning during the wait.
            Ok(None) => return check_versioning(&options.bucket, lease.versioning),
            Ok(Some(holder)) => {
                let holder = bytes_text(&holder[..holder.len().min(200)]);
                let held = format!("the lock {name} is held by {holder}");
                if is_over {
                    return Err(Failure::new(ExitCode::Conflict, held).detail("holder", holder));
                }
                if !std::mem::replace(&mut is_waiting, true) && !output.is_json() {
                    output.remark(&format!("kv: waiting: {held}"));
                }
            }
            Err(error) if error.is_permanent() => return Err(not_taken(lease, client, &error)),
            Err(error) => match error.class() {
                ErrorClass::Unknown if !is_over => {}
                ErrorClass::Unavailable if !is_over && is_waiting => {}
                _ => return Err(not_taken(lease, client, &error)),
            },
        }
        sleep(POLL.mul_f64(0.5 + rand::random::<f64>())).await;
    }
}

fn not_taken(lease: &Lease, client: &Client, error: &OperationError) -> Failure {
    let (doing, bucket) = (format!("take the lock {}", key_text(&lease.key)), lease.bucket.name());
    match error.kind {
        ErrorKind::Answered { error: RequestError::NoSuchBucket, .. } => {
            Failure::new(ExitCode::NotFound, format!("cannot {doing}: there is no bucket {bucket}"))
                .advise(format!("Create it with: kv bucket create {bucket} --rule consensus"))
        }
        _ if error.is_not_applied() => explain::read(&doing, error, &client.topology()),
        _ => {
            Failure::unavailable(format!("cannot {doing}: too few of its owners answered in time"))
        }
    }
}

/// How the command has ended.
struct Ended {
    code: i32,
    /// See [`Job::has_ended_leftovers`].
    has_ended_leftovers: bool,
}

/// Runs the command while the lease lasts.
async fn supervise(
    lease: &mut Lease,
    relay: Relay,
    command: &[OsString],
    caller: Pid,
    output: Output,
) -> Outcome<Ended> {
    if !lease.has_time_left() {
        return Err(lost(&lease.key, "this process was held up, so the command was not started"));
    }
    caller::continue_at_exit(caller);
    let (key, token) = (lease.key.clone(), lease.revision);
    let mut last_seen = Vec::new();
    let mut renewals = Box::pin(keep_lease(lease, &mut last_seen));
    let interruption = async |relay: &mut Relay| {
        tokio::select! {
            reason = renewals.as_mut() => {
                Err(lost(&key, &format!("{reason}; the command was stopped while it started")))
            }
            code = end_of_slow_start(caller, relay) => Ok(Ended { code, has_ended_leftovers: false }),
        }
    };
    let mut job = match Job::start(command, token, relay, interruption).await? {
        Start::Running(job) => job,
        Start::Interrupted(ended) => return ended,
    };
    let ended = async {
        let (code, survivors) = tokio::select! {
            biased;
            result = job.run() => result,
            () = end_of(caller) => (ExitCode::Unknown as i32, job.kill().await),
        };
        if !survivors.is_empty() {
            let ids = ids_text(&survivors);
            let warning = format!(
                "the lock stays held until these processes end, which cannot be stopped: {ids}"
            );
            // Standard error may be a full pipe, which must not hold up the renewals.
            let _ = std::thread::Builder::new().spawn(move || output.warn(&warning));
            job.await_end().await;
        }
        Ended { code, has_ended_leftovers: job.has_ended_leftovers && survivors.is_empty() }
    };
    let reason = tokio::select! {
        biased;
        reason = renewals => reason,
        ended = ended => return Ok(ended),
    };
    let survivors = job.stop(lease.grace(), last_seen).await;
    if survivors.is_empty() {
        return Err(lost(&lease.key, &format!("{reason}; the command was stopped")));
    }
    let ids = ids_text(&survivors);
    Err(lost(&lease.key, &format!("{reason}; the command could NOT be stopped"))
        .advise(format!("These processes still run, perhaps as another user: {ids}. Stop them.")))
}

/// Returns the exit code if `kv` is told to end while the command does not start. A command that starts in time gets the signals itself.
async fn end_of_slow_start(caller: Pid, relay: &mut Relay) -> i32 {
    const USUAL_START: Duration = Duration::from_secs(2);
    sleep(USUAL_START).await;
    tokio::select! {
        signal = relay.next_fatal() => 128 + signal.as_raw(),
        () = end_of(caller) => ExitCode::Unknown as i32,
    }
}

/// Renews the lease for as long as that works. Returns why it is lost.
///
/// A scan for the command's processes may take longer than the lease's last moments. So `last_seen` follows them while a renewal is late.
async fn keep_lease(lease: &mut Lease, last_seen: &mut Vec<Pid>) -> &'static str {
    loop {
        lease.await_renewal_time().await;
        let follow = async {
            loop {
                sleep(POLL).await;
                *last_seen = processes::descendants(&BTreeSet::new()).await;
            }
        };
        let renewed = tokio::select! {
            biased;
            renewed = lease.renew_in_time() => renewed,
            never = follow => never,
        };
        if let Err(reason) = renewed {
            return reason;
        }
        last_seen.clear();
    }
}

fn with_renewal_error(failure: Failure, lease: &Lease) -> Failure {
    let Some(error) = &lease.renewal_error else { return failure };
    let failure = failure.advise(format!("The last renewal failed: {error}"));
    match &error.kind {
        ErrorKind::NoNode(causes) => failure.advise_all(explain::unreached(causes)),
        _ => failure,
    }
}

fn ids_text(processes: &[Pid]) -> String {
    Vec::from_iter(processes.iter().map(|it| it.as_raw_pid().to_string())).join(", ")
}

fn lost(key: &Key, reason: &str) -> Failure {
    Failure::new(ExitCode::LockLost, format!("lost the lock {}: {reason}", key_text(key)))
}
