//! The requests on a lease's key, and the clock by which a lease is timed.

use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::Versioning;
use tokio::task::JoinHandle;

use crate::bucket::Bucket;
use crate::error::OperationError;

/// One holder's claim on a key.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    pub(super) bucket: Bucket,
    pub(super) key: Bytes,
    /// The key's value, which is unique to this claim.
    pub(super) holder: Bytes,
    pub(super) ttl: Duration,
}

/// An acknowledged write of a claim.
#[derive(Debug)]
pub(super) struct Written {
    pub(super) revision: u64,
    /// When it was sent, by [`since_boot`].
    pub(super) sent: Duration,
    pub(super) versioning: Option<Versioning>,
}

/// A write that continues if its caller is cancelled.
pub(super) type Writing = JoinHandle<Result<Written, OperationError>>;

impl Claim {
    /// A request must leave time for another before the lease is lost.
    fn deadline(&self) -> Duration {
        self.bucket.client.deadline().min(self.ttl / 2)
    }

    /// The key's holder and revision.
    pub(super) async fn read(&self) -> Result<(Option<Bytes>, u64), OperationError> {
        let read = self.bucket.get(self.key.clone()).deadline(self.deadline()).send().await?;
        Ok((read.values.first().map(|it| it.value.clone()), read.revision()))
    }

    /// Writes the holder, if the key still has this revision.
    pub(super) async fn write(&self, revision: u64) -> Result<Written, OperationError> {
        let sent = since_boot();
        let put = self.bucket.put(self.key.clone(), self.holder.clone()).if_revision(revision);
        let done = put.ttl(self.ttl).deadline(self.deadline()).send().await?;
        Ok(Written { revision: done.revision(), sent, versioning: done.versioning })
    }

    /// Deletes the key if it has this holder. Returns whether it had.
    pub(super) async fn release(&self) -> Result<bool, OperationError> {
        loop {
            let (holder, revision) = self.read().await?;
            if holder.as_ref() != Some(&self.holder) {
                return Ok(false);
            }
            let delete = self.bucket.delete(self.key.clone()).if_revision(revision);
            match delete.deadline(self.deadline()).send().await {
                // An interrupted renewal has arrived meanwhile.
                Err(error) if error.failed_at_revision().is_some() => {}
                result => return result.map(|_| true),
            }
        }
    }

    /// Releases the key in a task, after a write that is in flight. If that fails, or there is no runtime any more, the key expires.
    pub(super) fn release_in_background(&self, writing: Option<Writing>) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let claim = self.clone();
        runtime.spawn(async move {
            if let Some(writing) = writing {
                let _ = writing.await;
            }
            let _ = claim.release().await;
        });
    }
}

/// A clock that also counts the time during which the machine is suspended, as the cluster's does.
#[cfg(unix)]
pub(super) fn since_boot() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    #[cfg(target_os = "linux")]
    let time = clock_gettime(ClockId::Boottime);
    #[cfg(not(target_os = "linux"))]
    let time = clock_gettime(ClockId::Monotonic);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[cfg(not(unix))]
pub(super) fn since_boot() -> Duration {
    static FIRST_USE: std::sync::LazyLock<std::time::Instant> =
        std::sync::LazyLock::new(std::time::Instant::now);
    FIRST_USE.elapsed()
}
