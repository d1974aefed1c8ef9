//! Leases: a key with a time to live in a `consensus` bucket, which its holder keeps renewing. `kv lock` takes one.
//!
//! ```no_run
//! # async fn write_report(token: u64) {}
//! # async fn example(locks: kvorum_client::Bucket) -> Result<(), Box<dyn std::error::Error>> {
//! let mut lease = locks.lease("report").acquire().await?;
//! tokio::select! {
//!     () = write_report(lease.token()) => {}
//!     loss = lease.lost() => return Err(loss.into()),
//! }
//! lease.release().await?;
//! # Ok(())
//! # }
//! ```
//!
//! A lease is timed on this machine from before its write was sent, so it ends here before it ends in the cluster. It cannot stop a paused
//! process from acting late. Pass its [token](Lease::token) to the resource that it protects, and have that reject lower tokens.

mod acquisition;
mod claim;

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub use self::acquisition::{LeaseError, LeaseRequest};
use self::claim::{Claim, Written, since_boot};
use crate::error::OperationError;
use crate::limits::LEASE_POLL;

/// Why a lease is no longer held.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Loss {
    /// No renewal has succeeded within [`Lease::LOST_AT`] of the time to live. The rest of that time remains to stop working.
    #[error("it could not be renewed in time")]
    Late,
    /// Another holder may be working already.
    #[error("its key has expired, or was changed by another client")]
    Changed,
    /// [`Lease::release`] was called.
    #[error("it was released")]
    Released,
}

/// What the renewals have achieved.
#[derive(Debug)]
struct Renewals {
    /// When the last acknowledged write was sent.
    sent: Duration,
    loss: Option<Loss>,
    error: Option<OperationError>,
}

impl Renewals {
    /// The time until a share of the time to live has passed.
    fn left(&self, ttl: Duration, share: f64) -> Duration {
        (self.sent + ttl.mul_f64(share)).saturating_sub(since_boot())
    }

    fn loss(&self, ttl: Duration) -> Option<Loss> {
        self.loss.or_else(|| self.left(ttl, Lease::LOST_AT).is_zero().then_some(Loss::Late))
    }
}

/// A lease that a task renews until it is released or lost. Dropping it starts a task that releases it.
#[derive(Debug)]
pub struct Lease {
    claim: Claim,
    token: u64,
    renewals: watch::Sender<Renewals>,
    /// `None` once the release has begun.
    renewer: Option<JoinHandle<()>>,
}

impl Lease {
    /// The share of the time to live after which a lease is renewed.
    pub const RENEW_AT: f64 = 0.25;
    /// The share of the time to live after which a lease counts as lost, unless it was renewed.
    pub const LOST_AT: f64 = 0.7;

    fn start(claim: Claim, written: &Written) -> Lease {
        let renewals = watch::Sender::new(Renewals { sent: written.sent, loss: None, error: None });
        let renewer = tokio::spawn(keep(claim.clone(), written.revision, renewals.clone()));
        Lease { claim, token: written.revision, renewals, renewer: Some(renewer) }
    }

    /// The fencing token, which is higher for each new holder of the key.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Why the lease is no longer held, or `None` while it is.
    pub fn loss(&self) -> Option<Loss> {
        self.renewals.borrow().loss(self.claim.ttl)
    }

    /// Waits until the lease is lost. The future is cancel safe, and does not borrow the lease.
    pub fn lost(&self) -> impl Future<Output = Loss> + use<> {
        await_loss(self.renewals.subscribe(), self.claim.ttl)
    }

    /// The time since the last acknowledged write was sent. The key does not expire before this reaches the time to live, apart from the
    /// error of the nodes' clocks.
    pub fn age(&self) -> Duration {
        since_boot().saturating_sub(self.renewals.borrow().sent)
    }

    /// Why the last attempt to renew the lease has failed, if it has.
    pub fn renewal_error(&self) -> Option<OperationError> {
        self.renewals.borrow().error.clone()
    }

    /// Stops the renewals, and deletes the key if it is still this lease's. Returns whether it was.
    ///
    /// # Errors
    /// [`OperationError`] if the cluster does not answer. The lease then expires.
    pub async fn release(&mut self) -> Result<bool, OperationError> {
        self.stop_renewing();
        self.claim.release().await
    }

    fn stop_renewing(&mut self) {
        if let Some(renewer) = self.renewer.take() {
            renewer.abort();
        }
        let ttl = self.claim.ttl;
        self.renewals.send_modify(|it| it.loss = it.loss(ttl).or(Some(Loss::Released)));
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if self.renewer.is_some() {
            self.stop_renewing();
            self.claim.release_in_background(None);
        }
    }
}

/// Reads the clock itself, because the renewing task may not have run since the process was stopped. Timers stand still while the machine
/// is suspended, so it wakes up often.
async fn await_loss(mut renewals: watch::Receiver<Renewals>, ttl: Duration) -> Loss {
    loop {
        let left = {
            let now = renewals.borrow_and_update();
            if let Some(loss) = now.loss(ttl) {
                return loss;
            }
            now.left(ttl, Lease::LOST_AT)
        };
        let _ = tokio::time::timeout(left.min(LEASE_POLL), renewals.changed()).await;
    }
}

/// Renews a lease until it is lost.
async fn keep(claim: Claim, mut revision: u64, renewals: watch::Sender<Renewals>) {
    let renew_forever = async {
        loop {
            let pause = renewals.borrow().left(claim.ttl, Lease::RENEW_AT);
            match pause.is_zero() {
                true => revision = renew(&claim, revision, &renewals).await,
                false => sleep(pause.min(LEASE_POLL)).await,
            }
        }
    };
    tokio::select! {
        biased;
        _ = await_loss(renewals.subscribe(), claim.ttl) => {}
        never = renew_forever => never,
    }
}

/// Tries to renew a lease, and returns the revision for the next try.
async fn renew(claim: &Claim, mut revision: u64, renewals: &watch::Sender<Renewals>) -> u64 {
    let error = match claim.write(revision).await {
        Err(error) => error,
        Ok(written) => {
            renewals.send_modify(|it| {
                // An answer that comes too late must not revive the lease.
                if it.loss(claim.ttl).is_none() {
                    (it.sent, it.error) = (written.sent, None);
                }
            });
            return written.revision;
        }
    };
    // A failed condition is no error to report: the read below tells whether the lease is lost.
    let is_failed_condition = error.failed_at_revision().is_some();
    renewals.send_modify(|it| it.error = if is_failed_condition { None } else { Some(error) });
    // A write with an unknown outcome may have changed the revision.
    match claim.read().await {
        Ok((Some(holder), current)) if holder == claim.holder => revision = current,
        Ok(_) => renewals.send_modify(|it| it.loss = it.loss(claim.ttl).or(Some(Loss::Changed))),
        Err(_) => {}
    }
    sleep(LEASE_POLL.min(claim.ttl / 20)).await;
    revision
}
