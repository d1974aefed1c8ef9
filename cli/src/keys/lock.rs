//! `kv lock`: runs a command under a lease, which is a key with a time to live in a `consensus` bucket.
//!
//! The lease is timed on this machine's monotonic clock from before its write was sent, so it ends here before it ends in the cluster.
//! `lock/group.rs` stops the command.

mod group;

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use kvorum_client::{Bucket, Client, ErrorKind, OperationError};
use kvorum_protocol::{BucketName, ErrorClass, Key, RequestError, Versioning};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use self::group::Group;
use crate::connect::{check_consensus, connect, explain};
use crate::terminal::args::{self, ConnectionArguments, duration, duration_in};
use crate::terminal::encoding::{bytes_text, key_text};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;
use crate::terminal::signals::Signals;

pub(crate) const LOCK_EXAMPLES: &str = "\
Examples:
  kv bucket create locks --rule consensus      once for the cluster
  kv lock report -- ./report.sh                waits for the lock, and releases it when the command ends
  kv lock report --no-wait -- ./report.sh      exit 4 if the lock is held
  kv get report --bucket locks                 shows the holder

The command finds a fencing token in KV_LOCK_TOKEN: a number that is higher for each new holder. It runs in its own process
group, so it cannot read from a terminal. Its exit code is passed on. If the lease cannot be renewed, the group
gets SIGTERM and then SIGKILL before the lease ends, and the exit code is 9.
";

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
    #[arg(long, value_name = "DURATION", value_parser = duration)]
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

/// The mean pause between attempts to take or renew a lease.
const POLL: Duration = Duration::from_millis(200);
/// The shares of the time to live after which the lease is renewed, the command gets SIGTERM, and it gets SIGKILL. The rest is a margin
/// for the nodes' clocks.
const RENEW_AT: f64 = 0.25;
const TERMINATE_AT: f64 = 0.7;
const KILL_AT: f64 = 0.85;

struct Lease {
    bucket: Bucket,
    key: Key,
    /// The key's value, which is unique to this process.
    holder: Bytes,
    ttl: Duration,
    timeout: Duration,
    /// The revision of the last acknowledged write, and when that write was sent.
    revision: u64,
    sent: Instant,
}

impl Lease {
    fn at(&self, share: f64) -> Instant {
        self.sent + self.ttl.mul_f64(share)
    }

    /// The key's value and revision. A write with an unknown outcome may have changed the revision of this process's own lease.
    async fn read(&self) -> Result<(Option<Bytes>, u64), OperationError> {
        let read = self.bucket.get(self.key.to_bytes()).deadline(self.timeout).send().await?;
        Ok((read.values.first().map(|it| it.value.clone()), read.revision()))
    }

    async fn write(&mut self, revision: u64) -> Result<(), OperationError> {
        let (sent, put) =
            (Instant::now(), self.bucket.put(self.key.to_bytes(), self.holder.clone()));
        let done = put.if_revision(revision).ttl(self.ttl).deadline(self.timeout).send().await?;
        (self.revision, self.sent) = (done.revision(), sent);
        Ok(())
    }

    /// Tries to take the lease. Returns the other holder if there is one.
    async fn take(&mut self) -> Result<Option<Bytes>, OperationError> {
        loop {
            let (holder, revision) = self.read().await?;
            if holder.as_ref().is_some_and(|holder| *holder != self.holder) {
                return Ok(holder);
            }
            match self.write(revision).await {
                Ok(()) if Instant::now() < self.at(TERMINATE_AT) => return Ok(None),
                Err(error) if error.failed_at_revision().is_none() => return Err(error),
                _ => {}
            }
        }
    }

    /// Renews the lease for as long as that works. Returns why it is lost.
    async fn keep(&mut self) -> &'static str {
        loop {
            sleep_until(self.at(RENEW_AT)).await;
            match timeout_at(self.at(TERMINATE_AT), self.renew()).await {
                Ok(true) => {}
                Ok(false) => return "its key has expired, or was changed by another client",
                Err(_) => return "it could not be renewed in time",
            }
        }
    }

    /// Retries until the lease is renewed. Returns false if it has ended.
    async fn renew(&mut self) -> bool {
        let mut revision = self.revision;
        while self.write(revision).await.is_err() {
            match self.read().await {
                Ok((Some(holder), current)) if holder == self.holder => revision = current,
                Ok(_) => return false,
                Err(_) => {}
            }
            sleep(POLL.min(self.ttl / 20)).await;
        }
        true
    }

    /// Deletes the key if it is still this process's. Returns whether it was.
    async fn release(&self) -> Result<bool, OperationError> {
        loop {
            let (holder, revision) = self.read().await?;
            if holder.as_ref() != Some(&self.holder) {
                return Ok(false);
            }
            let delete = self.bucket.delete(self.key.to_bytes()).if_revision(revision);
            match delete.deadline(self.timeout).send().await {
                // An interrupted renewal has arrived meanwhile.
                Err(error) if error.failed_at_revision().is_some() => {}
                result => return result.map(|_| true),
            }
        }
    }
}

pub(crate) async fn run(options: &LockArguments, output: Output) -> Outcome<ExitCode> {
    let key = args::key(options.name.clone(), false)?;
    let client = connect(&options.connection, output).await?;
    check_consensus(&client, &options.bucket)?;
    if client
        .topology()
        .buckets
        .get(&options.bucket)
        .is_some_and(|it| it.versioning() == Versioning::Enabled)
    {
        return Err(Failure::usage(format!(
            "{} has versioning, so a lock would soon reach the limit of versions",
            options.bucket
        ))
        .advise("Use another bucket for locks."));
    }
    let (system, process, unique) =
        (rustix::system::uname(), std::process::id(), rand::random::<u64>());
    let mut lease = Lease {
        bucket: client.bucket_named(options.bucket.clone()),
        key,
        holder: format!(
            "process {process} on {} ({unique:016x})",
            system.nodename().to_string_lossy()
        )
        .into(),
        ttl: options.ttl,
        timeout: options.connection.timeout.min(options.ttl / 2),
        revision: 0,
        sent: Instant::now(),
    };
    acquire(&mut lease, &client, options, output).await?;
    let name = key_text(&lease.key);
    output.detail(|| format!("holding the lock {name} with token {}", lease.revision));
    let ran = supervise(&mut lease, &options.command).await;
    let released = lease.release().await;
    let code = ran?;
    match released {
        Ok(true) => {}
        Ok(false) => {
            return Err(lost(&lease, "its key had expired or changed when the command ended"));
        }
        Err(error) => output
            .remark(&format!("kv: cannot release the lock {name}, so it will expire: {error}")),
    }
    // The command's exit code need not be one of kv's.
    std::process::exit(code)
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
            Ok(None) => return Ok(()),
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

/// Runs the command while the lease lasts, and returns its exit code. No process of its group is left afterwards.
async fn supervise(lease: &mut Lease, command: &[OsString]) -> Outcome<i32> {
    let mut signals = Signals::watch()?;
    let mut group = Group::start(command, lease.revision)?;
    let reason = {
        let mut keeping = std::pin::pin!(lease.keep());
        loop {
            tokio::select! {
                code = group.wait() => return code,
                reason = &mut keeping => break reason,
                () = signals.first() => group.terminate(),
            }
        }
    };
    group.terminate();
    let grace = Instant::now() + lease.ttl.mul_f64(KILL_AT - TERMINATE_AT);
    let _ = timeout_at(grace.min(lease.at(KILL_AT)), group.wait()).await;
    Err(lost(lease, &format!("{reason}; the command was stopped")))
}

fn lost(lease: &Lease, reason: &str) -> Failure {
    Failure::new(ExitCode::LockLost, format!("lost the lock {}: {reason}", key_text(&lease.key)))
}
