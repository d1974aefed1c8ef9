//! `kv lock`: runs a command under a [`Lease`], as `flock` does under a file lock.
//!
//! The process that the user starts is only the [`caller`]. It starts itself again as the *guard*, which holds the lease and is the parent
//! of the command's [`job`]. The guard has a process group of its own. So Ctrl-Z stops the caller and the command, and the lock stays held.
//! If one of the two processes is killed, the other kills the command.

mod caller;
mod job;
mod processes;
mod relay;
mod suspension;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use kvorum_client::lease::{Lease, LeaseError, LeaseRequest};
use kvorum_client::limits::LEASE_POLL;
use kvorum_client::{Client, ErrorKind};
use kvorum_protocol::{BucketName, Key, RequestError};
use rustix::process::{Pid, Signal, getpid, getppid};
use tokio::time::sleep;

use self::job::{Job, Start};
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

/// The share of the time to live after which the command gets SIGKILL. It gets SIGTERM at [`Lease::LOST_AT`]. The rest is a margin for the
/// nodes' clocks.
const KILL_AT: f64 = 0.85;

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
    let key = args::key(options.name.clone(), false)?;
    let (mut lease, relay) = tokio::select! {
        taken = take_lease(&key, options, caller, output) => taken?,
        () = end_of(caller) => return Ok(ExitCode::Unknown),
    };
    let name = key_text(&key);
    output.detail(|| format!("holding the lock {name} with token {}", lease.token()));
    let ran = supervise(&lease, &key, relay, options, caller, output).await;
    let cannot_have_expired = |lease: &Lease| lease.age() < options.ttl.mul_f64(KILL_AT);
    let has_ended_in_time = cannot_have_expired(&lease);
    let released = lease.release().await;
    let Ended { code, has_ended_leftovers } = ran.map_err(|it| with_renewal_error(it, &lease))?;
    if has_ended_leftovers {
        output.warn("the command's background processes were stopped, because they would have run without the lock. Make it wait for them.");
    }
    match released {
        Ok(true) => {}
        // The cluster has answered so late that the key may have expired after the command's end.
        Ok(false) if has_ended_in_time && !cannot_have_expired(&lease) => {}
        Ok(false) => {
            return Err(lost(&key, "its key had expired or changed when the command ended"));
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
        sleep(LEASE_POLL / 4).await;
    }
}

/// Also returns the signals that have arrived since the lease was taken.
async fn take_lease(
    key: &Key,
    options: &LockArguments,
    caller: Pid,
    output: Output,
) -> Outcome<(Lease, Relay)> {
    let client = connect(&options.connection, output).await?;
    check_consensus(&client, &options.bucket)?;
    let mut request = lease_request(&client, key, options, caller, output);
    let mut relay = Relay::watch()?;
    let interrupted_or_failed = tokio::select! {
        signal = relay.next_fatal() => Ok(signal),
        acquired = request.acquire() => match acquired {
            Ok(lease) => return Ok((lease, relay)),
            Err(error) => Err(not_taken(&client, key, &options.bucket, error)),
        },
    };
    if !request.abandon(RELEASE_PATIENCE).await {
        let name = key_text(key);
        output.warn(&format!(
            "the lock {name} may have been taken, and then stays held until it expires."
        ));
    }
    die_of(interrupted_or_failed?.as_raw())
}

fn lease_request(
    client: &Client,
    key: &Key,
    options: &LockArguments,
    caller: Pid,
    output: Output,
) -> LeaseRequest {
    let system = rustix::system::uname();
    let holder =
        format!("process {} on {}", caller.as_raw_pid(), system.nodename().to_string_lossy());
    let name = key_text(key);
    let announce = move |holder: &[u8]| {
        if !output.is_json() {
            output.remark(&format!(
                "kv: waiting: the lock {name} is held by {}",
                holder_text(holder)
            ));
        }
    };
    let request = client.bucket_named(options.bucket.clone()).lease(key.to_bytes());
    let request = request.ttl(options.ttl).holder(&holder).on_wait(announce);
    match options.wait {
        Some(wait) => request.wait(wait),
        None if options.no_wait => request.wait(Duration::ZERO),
        None => request,
    }
}

fn holder_text(holder: &[u8]) -> String {
    bytes_text(&holder[..holder.len().min(200)])
}

fn not_taken(client: &Client, key: &Key, bucket: &BucketName, error: LeaseError) -> Failure {
    let name = key_text(key);
    let doing = format!("take the lock {name}");
    match error {
        LeaseError::Held(holder) => {
            let holder = holder_text(&holder);
            let message = format!("the lock {name} is held by {holder}");
            Failure::new(ExitCode::Conflict, message).detail("holder", holder)
        }
        // The rule was checked before.
        LeaseError::Bucket => {
            let message = format!(
                "{bucket} has versioning, so a lock would soon reach the limit of versions"
            );
            Failure::usage(message).advise("Use another bucket for locks.")
        }
        LeaseError::Operation(error) => match error.kind {
            ErrorKind::Answered { error: RequestError::NoSuchBucket, .. } => Failure::new(
                ExitCode::NotFound,
                format!("cannot {doing}: there is no bucket {bucket}"),
            )
            .advise(format!("Create it with: kv bucket create {bucket} --rule consensus")),
            _ if error.is_not_applied() => explain::read(&doing, &error, &client.topology()),
            _ => Failure::unavailable(format!(
                "cannot {doing}: too few of its owners answered in time"
            )),
        },
        error => Failure::usage(format!("cannot {doing}: {error}")),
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
    lease: &Lease,
    key: &Key,
    relay: Relay,
    options: &LockArguments,
    caller: Pid,
    output: Output,
) -> Outcome<Ended> {
    if lease.loss().is_some() {
        return Err(lost(key, "this process was held up, so the command was not started"));
    }
    caller::continue_at_exit(caller);
    let interruption = async |relay: &mut Relay| {
        tokio::select! {
            reason = lease.lost() => {
                Err(lost(key, &format!("{reason}; the command was stopped while it started")))
            }
            code = end_of_slow_start(caller, relay) => Ok(Ended { code, has_ended_leftovers: false }),
        }
    };
    let mut job = match Job::start(&options.command, lease.token(), relay, interruption).await? {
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
    let mut last_seen = Vec::new();
    let reason = tokio::select! {
        biased;
        reason = lease.lost() => reason,
        never = follow_processes(lease, options.ttl, &mut last_seen) => never,
        ended = ended => return Ok(ended),
    };
    let until_kill = options.ttl.mul_f64(KILL_AT).saturating_sub(lease.age());
    let grace = until_kill.min(options.ttl.mul_f64(KILL_AT - Lease::LOST_AT));
    let survivors = job.stop(grace, last_seen).await;
    if survivors.is_empty() {
        return Err(lost(key, &format!("{reason}; the command was stopped")));
    }
    let ids = ids_text(&survivors);
    Err(lost(key, &format!("{reason}; the command could NOT be stopped"))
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

/// A scan for the command's processes may take longer than the lease's last moments. So `last_seen` follows them while a renewal is late.
async fn follow_processes(lease: &Lease, ttl: Duration, last_seen: &mut Vec<Pid>) -> ! {
    let late = ttl.mul_f64(Lease::RENEW_AT) + LEASE_POLL;
    loop {
        match late.checked_sub(lease.age()) {
            Some(left) => {
                last_seen.clear();
                sleep(left.min(LEASE_POLL)).await;
            }
            None => {
                *last_seen = processes::descendants(&BTreeSet::new()).await;
                sleep(LEASE_POLL).await;
            }
        }
    }
}

fn with_renewal_error(failure: Failure, lease: &Lease) -> Failure {
    let Some(error) = lease.renewal_error() else { return failure };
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
