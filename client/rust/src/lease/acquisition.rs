//! Waits for a lease and takes it. An acquisition that fails or is cancelled releases what an unanswered write may have taken.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::{ErrorClass, MergeRule, Versioning};
use tokio::time::{Instant, sleep, timeout};

use super::Lease;
use super::claim::{Claim, Writing, Written, since_boot};
use crate::bucket::Bucket;
use crate::error::OperationError;
use crate::limits::{LEASE_POLL, LEASE_TTL, LEASE_TTL_RANGE};

/// Why a lease was not acquired.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseError {
    /// The wait has ended, and this holder still has the lease.
    #[error("the lease is held by {}", .0.get(..200).unwrap_or(.0).escape_ascii())]
    Held(Bytes),
    /// The bucket has another rule, or has versioning, whose limit the renewals would soon reach.
    #[error("a lease needs a bucket with the rule consensus and without versioning")]
    Bucket,
    /// The time to live is outside [`LEASE_TTL_RANGE`]. Nothing was sent.
    #[error(
        "a lease's time to live must be from a second to a day; it is renewed while it is held"
    )]
    Ttl,
    /// A request has failed.
    #[error(transparent)]
    Operation(#[from] OperationError),
}

type Observer = Box<dyn FnMut(&[u8]) + Send + Sync>;

/// A lease that is not acquired yet. Dropping it starts a task that releases what it may have taken.
#[must_use = "a request does nothing until it is acquired"]
pub struct LeaseRequest {
    claim: Claim,
    description: String,
    wait: Option<Duration>,
    on_wait: Option<Observer>,
    /// A write may have been applied since the key was last seen with another holder.
    may_be_taken: bool,
    writing: Option<Writing>,
}

impl Bucket {
    /// Prepares to take the [lease](crate::lease) on a key. The bucket needs the rule `consensus`, and no versioning.
    pub fn lease(&self, key: impl Into<Bytes>) -> LeaseRequest {
        let description = format!("process {}", std::process::id());
        let holder = holder_text(&description);
        let claim = Claim { bucket: self.clone(), key: key.into(), holder, ttl: LEASE_TTL };
        LeaseRequest {
            claim,
            description,
            wait: None,
            on_wait: None,
            may_be_taken: false,
            writing: None,
        }
    }
}

fn holder_text(description: &str) -> Bytes {
    format!("{description} ({:016x})", rand::random::<u64>()).into()
}

impl LeaseRequest {
    /// How long the lease outlasts a holder that has died. The default is [`LEASE_TTL`].
    pub fn ttl(mut self, ttl: Duration) -> LeaseRequest {
        self.claim.ttl = ttl;
        self
    }

    /// How long to wait while the lease is held; zero for a single try. By default there is no limit.
    pub fn wait(mut self, wait: Duration) -> LeaseRequest {
        self.wait = Some(wait);
        self
    }

    /// Describes this holder to others. The key's value is this text and a random number.
    pub fn holder(mut self, description: &str) -> LeaseRequest {
        self.claim.holder = holder_text(description);
        self.description = description.to_owned();
        self
    }

    /// Calls `observer` with the other holder when the wait begins.
    pub fn on_wait(mut self, observer: impl FnMut(&[u8]) + Send + Sync + 'static) -> LeaseRequest {
        self.on_wait = Some(Box::new(observer));
        self
    }

    /// Waits for the lease. An outage ends the wait only if the cluster was unavailable from the start. The future is cancel safe.
    ///
    /// # Errors
    /// [`LeaseError`].
    pub async fn acquire(&mut self) -> Result<Lease, LeaseError> {
        self.check().await?;
        let (begun, mut is_waiting) = (Instant::now(), false);
        loop {
            let error = match self.take().await {
                Ok(written) => return Ok(self.start(&written)),
                Err(error) => error,
            };
            let may_pass = match &error {
                LeaseError::Held(_) => true,
                LeaseError::Operation(error) if !error.is_permanent() => match error.class() {
                    ErrorClass::Unknown => true,
                    ErrorClass::Unavailable => is_waiting,
                    _ => false,
                },
                _ => false,
            };
            if !may_pass || self.wait.is_some_and(|wait| begun.elapsed() >= wait) {
                return Err(error);
            }
            if let LeaseError::Held(holder) = &error
                && !std::mem::replace(&mut is_waiting, true)
                && let Some(observer) = &mut self.on_wait
            {
                observer(holder);
            }
            sleep(LEASE_POLL.mul_f64(0.5 + rand::random::<f64>())).await;
        }
    }

    /// After [`acquire`](Self::acquire) has failed or was cancelled: releases what it may have taken, for a program that is about to
    /// exit. Waits up to `patience` for a write in flight, and again for the release. Returns false if the key may stay until it expires.
    pub async fn abandon(mut self, patience: Duration) -> bool {
        if !std::mem::take(&mut self.may_be_taken) {
            return true;
        }
        // The release must not overtake the write that takes the lease.
        let is_write_pending = match self.writing.take() {
            Some(writing) => timeout(patience, writing).await.is_err(),
            None => false,
        };
        match timeout(patience, self.claim.release()).await {
            Ok(Ok(was_held)) => was_held || !is_write_pending,
            _ => false,
        }
    }

    async fn check(&self) -> Result<(), LeaseError> {
        if !LEASE_TTL_RANGE.contains(&self.claim.ttl) {
            return Err(LeaseError::Ttl);
        }
        let Bucket { client, name } = &self.claim.bucket;
        // If the bucket does not exist, the first request says so.
        let is_suitable = || {
            let topology = client.topology();
            let settings = topology.buckets.get(name)?;
            Some(
                settings.rule == MergeRule::Consensus
                    && settings.versioning() != Versioning::Enabled,
            )
        };
        if is_suitable() != Some(true) {
            // The bucket may be new, or have changed.
            let _ = client.refresh_topology().await;
        }
        if is_suitable() == Some(false) { Err(LeaseError::Bucket) } else { Ok(()) }
    }

    /// Tries to take the lease.
    async fn take(&mut self) -> Result<Written, LeaseError> {
        loop {
            let (holder, revision) = self.claim.read().await?;
            if let Some(other) = holder.filter(|holder| *holder != self.claim.holder) {
                self.may_be_taken = false;
                return Err(LeaseError::Held(other));
            }
            let was_in_doubt = std::mem::replace(&mut self.may_be_taken, true);
            match self.write(revision).await {
                // The bucket may have got versioning during the wait.
                Ok(written) if written.versioning == Some(Versioning::Enabled) => {
                    return Err(LeaseError::Bucket);
                }
                Ok(written)
                    if since_boot() < written.sent + self.claim.ttl.mul_f64(Lease::LOST_AT) =>
                {
                    return Ok(written);
                }
                Err(error) if error.failed_at_revision().is_none() => {
                    self.may_be_taken = was_in_doubt || !error.is_not_applied();
                    return Err(error.into());
                }
                // The answer has come too late, or another write came first.
                _ => {}
            }
        }
    }

    async fn write(&mut self, revision: u64) -> Result<Written, OperationError> {
        let claim = self.claim.clone();
        let writing = self.writing.insert(tokio::spawn(async move { claim.write(revision).await }));
        let result = writing.await.expect("the task neither panics nor is aborted");
        self.writing = None;
        result
    }

    /// Hands the claim to a lease. A later acquisition is another holder, so it waits for this one.
    fn start(&mut self, written: &Written) -> Lease {
        let lease = Lease::start(self.claim.clone(), written);
        self.claim.holder = holder_text(&self.description);
        self.may_be_taken = false;
        lease
    }
}

impl Drop for LeaseRequest {
    fn drop(&mut self) {
        if self.may_be_taken {
            self.claim.release_in_background(self.writing.take());
        }
    }
}

impl fmt::Debug for LeaseRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LeaseRequest").field("claim", &self.claim).finish_non_exhaustive()
    }
}
