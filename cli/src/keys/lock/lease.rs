//! A lease: a key with a time to live in a `consensus` bucket, which its holder keeps renewing.
//!
//! The lease is timed on this machine from before its write was sent, so it ends here before it ends in the cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum_client::{Bucket, OperationError};
use kvorum_protocol::{Key, Versioning};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::Mutex;
use tokio::time::sleep;

/// The mean pause between attempts to take or renew a lease.
pub(super) const POLL: Duration = Duration::from_millis(200);
/// The shares of the time to live after which the lease is renewed, the command gets SIGTERM, and it gets SIGKILL. The rest is a margin
/// for the nodes' clocks.
const RENEW_AT: f64 = 0.25;
const TERMINATE_AT: f64 = 0.7;
const KILL_AT: f64 = 0.85;

pub(super) struct Lease {
    pub(super) bucket: Bucket,
    pub(super) key: Key,
    /// The key's value, which is unique to this process.
    holder: Bytes,
    ttl: Duration,
    timeout: Duration,
    /// The revision of the last acknowledged write, and when that write was sent.
    pub(super) revision: u64,
    sent: Duration,
    /// The bucket's versioning at that write.
    pub(super) versioning: Option<Versioning>,
    /// Why the last attempt to renew the lease has failed, if it has.
    pub(super) renewal_error: Option<OperationError>,
    /// A write may have been applied since the key was last seen with another holder.
    pub(super) may_be_taken: bool,
    /// Locked while a write is in flight.
    pub(super) writing: Arc<Mutex<()>>,
}

impl Lease {
    pub(super) fn new(
        bucket: Bucket,
        key: Key,
        holder: Bytes,
        ttl: Duration,
        timeout: Duration,
    ) -> Lease {
        Lease {
            bucket,
            key,
            holder,
            ttl,
            timeout: timeout.min(ttl / 2),
            revision: 0,
            sent: since_boot(),
            versioning: None,
            renewal_error: None,
            may_be_taken: false,
            writing: Arc::default(),
        }
    }

    /// How long the command may take to end, once the lease is lost.
    pub(super) fn grace(&self) -> Duration {
        let left = self.at(KILL_AT).saturating_sub(since_boot());
        left.min(self.ttl.mul_f64(KILL_AT - TERMINATE_AT))
    }

    /// Whether a command may be started.
    pub(super) fn has_time_left(&self) -> bool {
        since_boot() < self.at(TERMINATE_AT)
    }

    pub(super) fn cannot_have_expired(&self) -> bool {
        since_boot() < self.at(KILL_AT)
    }

    fn at(&self, share: f64) -> Duration {
        self.sent + self.ttl.mul_f64(share)
    }

    /// The key's value and revision. A write with an unknown outcome may have changed the revision of this process's own lease.
    async fn read(&self) -> Result<(Option<Bytes>, u64), OperationError> {
        let read = self.bucket.get(self.key.to_bytes()).deadline(self.timeout).send().await?;
        Ok((read.values.first().map(|it| it.value.clone()), read.revision()))
    }

    async fn write(&mut self, revision: u64) -> Result<(), OperationError> {
        let _writing = self.writing.lock().await;
        let (sent, put) = (since_boot(), self.bucket.put(self.key.to_bytes(), self.holder.clone()));
        let done = put.if_revision(revision).ttl(self.ttl).deadline(self.timeout).send().await?;
        (self.revision, self.sent) = (done.revision(), sent);
        self.versioning = done.versioning;
        Ok(())
    }

    /// Tries to take the lease. Returns the other holder if there is one.
    pub(super) async fn take(&mut self) -> Result<Option<Bytes>, OperationError> {
        loop {
            let (holder, revision) = self.read().await?;
            if holder.as_ref().is_some_and(|holder| *holder != self.holder) {
                self.may_be_taken = false;
                return Ok(holder);
            }
            let was_in_doubt = std::mem::replace(&mut self.may_be_taken, true);
            match self.write(revision).await {
                Ok(()) if self.has_time_left() => return Ok(None),
                Err(error) if error.failed_at_revision().is_none() => {
                    self.may_be_taken = was_in_doubt || !error.is_not_applied();
                    return Err(error);
                }
                _ => {}
            }
        }
    }

    pub(super) async fn await_renewal_time(&self) {
        sleep_until(self.at(RENEW_AT)).await;
    }

    /// Renews the lease, or says why it is lost.
    pub(super) async fn renew_in_time(&mut self) -> Result<(), &'static str> {
        let is_renewed = tokio::select! {
            biased;
            () = sleep_until(self.at(TERMINATE_AT)) => return Err("it could not be renewed in time"),
            is_renewed = self.renew() => is_renewed,
        };
        if is_renewed {
            Ok(())
        } else {
            Err("its key has expired, or was changed by another client")
        }
    }

    /// Retries until the lease is renewed. Returns false if it has ended.
    async fn renew(&mut self) -> bool {
        let mut revision = self.revision;
        while let Err(error) = self.write(revision).await {
            self.renewal_error = Some(error).filter(|it| it.failed_at_revision().is_none());
            match self.read().await {
                Ok((Some(holder), current)) if holder == self.holder => revision = current,
                Ok(_) => return false,
                Err(_) => {}
            }
            sleep(POLL.min(self.ttl / 20)).await;
        }
        self.renewal_error = None;
        true
    }

    /// Deletes the key if it is still this process's. Returns whether it was.
    pub(super) async fn release(&self) -> Result<bool, OperationError> {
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

/// A clock that also counts the time during which the machine is suspended, as the cluster's does.
fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let time = clock_gettime(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let time = clock_gettime(ClockId::Monotonic);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Timers stand still during a suspend, so this wakes up often.
async fn sleep_until(time: Duration) {
    while let Some(left) = time.checked_sub(since_boot()) {
        sleep(left.min(POLL)).await;
    }
}
