//! Keeps a mirror from copying keys under a public ACL or lifecycle rules that the source has ended.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kvorum_client::Client;
use kvorum_protocol::message::Bucket;
use kvorum_s3::ends_rules_or_acl;
use tokio::time::{Instant, sleep_until};

use crate::copy::buckets::{GATEWAY_DELAY, s3_configuration};
use crate::terminal::failure::{Failure, Outcome};

/// What the mirror knows about the S3 configuration of one bucket in the target.
#[derive(Default)]
pub(super) struct TargetConfiguration {
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    stored: Bytes,
    /// Until then, the gateways may apply an ACL or rules that have ended.
    cached_until: Option<Instant>,
}

impl TargetConfiguration {
    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the stored configuration. Returns whether it ends an ACL or rules.
    pub(super) fn observe(&self, stored: Bytes) -> bool {
        let mut known = self.known();
        let has_ended = ends_rules_or_acl(&known.stored, &stored);
        if has_ended {
            known.cached_until = Some(Instant::now() + GATEWAY_DELAY);
        }
        known.stored = stored;
        has_ended
    }

    /// Waits until the gateways no longer apply what has ended.
    pub(super) async fn await_gateways(&self) {
        let cached_until = self.known().cached_until;
        if let Some(until) = cached_until.filter(|until| *until > Instant::now()) {
            sleep_until(until).await;
        }
    }

    /// Succeeds once keys may be written. Call it after reading them, so that it sees every change of the source's configuration that has
    /// preceded them. `found` is the target's as it was just read: a loss of disks can bring an earlier one back.
    pub(super) async fn check(
        &self,
        source: &Client,
        bucket: &Bucket,
        found: &[u8],
    ) -> Outcome<()> {
        let stored = self.known().stored.clone();
        let ends_any =
            |wanted: &[u8]| ends_rules_or_acl(&stored, wanted) || ends_rules_or_acl(found, wanted);
        let has_rules_or_acl = ends_any(&[]);
        if has_rules_or_acl {
            // A corrupt configuration must not count as a corrupt key.
            let wanted = s3_configuration(source, bucket).await;
            let wanted = wanted.map_err(|failure| Failure::unavailable(failure.message()))?;
            if wanted.is_some_and(|wanted| ends_any(&wanted)) {
                return Err(Failure::unavailable(format!(
                    "the keys of bucket {} wait until its old ACL or lifecycle rules are removed in the target",
                    bucket.name
                )));
            }
        }
        self.await_gateways().await;
        Ok(())
    }
}
