//! Makes a key hold exactly the wanted values: for `--existing replace` of an import or a restore, and for a mirror.
//!
//! The key is read from a quorum and compared. Plain values are put with the context of that read, under random operation ids, so that the
//! nodes do not treat them as retries of an earlier import. A CRDT state or timestamped value is merged in if the merge yields exactly that
//! value. Otherwise the key is deleted first, and is briefly absent. Another read confirms the result.

use kvorum_client::{Bucket, OperationError, PutError};
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::mergeable::State;
use kvorum_protocol::message::GetDone;
use kvorum_protocol::{ErrorClass, Key, MergeRule};

use crate::copy::line::Held;
use crate::copy::write::missing::{self, Content, Done, WritePolicy};
use crate::copy::write::pieces::Incoming;
use crate::terminal::output::units;

/// The maximum number of attempts to write a key.
const ATTEMPTS: usize = 3;

/// The replacement of one key.
pub(crate) struct Replacement<'a> {
    pub(crate) bucket: &'a Bucket,
    pub(crate) key: &'a Key,
    pub(crate) policy: &'a WritePolicy,
    /// Whether the key was changed, even if a later step failed.
    pub(crate) has_written: bool,
}

impl Replacement<'_> {
    /// Replaces the key's values. `incoming[i]` streams the bytes of `wanted[i]` if that value is large. Returns `None` if other writes
    /// keep interfering.
    ///
    /// # Errors
    /// All values [have expired](missing::has_expired), or the key cannot be read or written.
    pub(crate) async fn make_equal(
        &mut self,
        wanted: &[Held],
        incoming: &mut [Option<Incoming>],
    ) -> Result<Option<Done>, PutError> {
        let merged = merged(self.policy.settings.rule, wanted);
        let wanted = merged.as_ref().map_or(wanted, std::slice::from_ref);
        // Streamed pieces cannot be read twice.
        let attempts = if incoming.iter().any(Option::is_some) { 1 } else { ATTEMPTS };
        let mut expired_ms = 0;
        for attempt in 0..=attempts {
            let found = self.policy.read(self.bucket, self.key).await?;
            if self.is_equal(&found, wanted, units::now_ms().max(expired_ms)).await? {
                return Ok(Some(if self.has_written { Done::Written } else { Done::Unchanged }));
            }
            match &merged {
                // The key was deleted and restored, and is still absent. So the value has expired by the nodes' clocks.
                Some(held)
                    if attempt > 1 && held.expires_at_ms.is_some() && found.values.is_empty() =>
                {
                    return Ok(Some(Done::Written));
                }
                _ if attempt == attempts => {}
                _ if wanted.is_empty() => self.delete(&found).await?,
                Some(held) => self.restore(&found, held, attempt > 0).await?,
                None => expired_ms = self.put(&found, wanted, incoming).await?,
            }
        }
        Ok(None)
    }

    async fn is_equal(
        &self,
        found: &GetDone,
        wanted: &[Held],
        now_ms: u64,
    ) -> Result<bool, OperationError> {
        let WritePolicy { settings, bucket_ttl, .. } = self.policy;
        // Importing a CSV row restarts the bucket's default TTL, so write it even if the value is unchanged.
        let is_renewed = *bucket_ttl && settings.ttl_ms.is_some_and(|ttl_ms| ttl_ms > 0);
        if is_renewed && !self.has_written {
            return Ok(false);
        }
        let has_stamp_to_ignore =
            wanted.iter().all(|it| it.plain) && settings.rule == MergeRule::LossyLww;
        let lacks_time = |it: &Held| {
            it.plain
                && it.about.written_ms.is_some()
                && found.values.iter().all(|there| there.about.written_ms != it.about.written_ms)
        };
        if self.policy.compares_times && !self.has_written && wanted.iter().any(lacks_time) {
            return Ok(false);
        }
        let verify = if self.has_written { &[] } else { wanted };
        let mut there = Vec::new();
        for value in &found.values {
            let content = Content::read(self.bucket, self.key, value, has_stamp_to_ignore, verify);
            let Some(content) = content.await? else { return Ok(false) };
            let expires_at_ms = content.expires_at_ms.filter(|_| !is_renewed);
            there.push(Content { expires_at_ms, ..content });
        }
        let mut wanted: Vec<Content> = wanted.iter().map(Content::of).collect();
        for values in [&mut there, &mut wanted] {
            values.retain(|value| value.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms));
            values.sort();
        }
        Ok(there == wanted || (is_renewed && there.is_empty()))
    }

    /// Puts all values with the context of `found`, so that they replace the stored values and become siblings of each other. Returns
    /// the latest expiry time that has passed by the nodes' clocks, or 0.
    async fn put(
        &mut self,
        found: &GetDone,
        wanted: &[Held],
        incoming: &mut [Option<Incoming>],
    ) -> Result<u64, PutError> {
        let (mut expired_ms, mut live) = (0, wanted.len());
        for (held, incoming) in wanted.iter().zip(incoming) {
            let (pieces, context) = (incoming.take(), found.context.as_ref());
            match self.policy.put(self.bucket, self.key, held, pieces, context, None).await {
                Ok(_) => self.has_written = true,
                Err(PutError::Operation(error)) if missing::has_expired(&error) && live > 1 => {
                    live -= 1;
                    expired_ms = expired_ms.max(held.expires_at_ms.unwrap_or(0));
                }
                // Another write has intervened, which the next read shows.
                Err(PutError::Operation(error)) if error.failed_at_revision().is_some() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(expired_ms)
    }

    async fn delete(&mut self, found: &GetDone) -> Result<(), OperationError> {
        let Some(context) = found.context.clone().filter(|it| !it.is_empty()) else {
            return Ok(());
        };
        match self
            .bucket
            .delete(self.key.to_bytes())
            .context(context)
            .deadline(self.policy.deadline)
            .send()
            .await
        {
            Ok(_) => self.has_written = true,
            // Another write has intervened, which the next read shows.
            Err(error) if matches!(error.class(), ErrorClass::NotFound | ErrorClass::Conflict) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Writes a CRDT state or timestamped value, deleting the key first if a merge would give another result. It always deletes after a
    /// failed attempt, because an expired value is invisible to reads but its timestamp still wins the merge.
    async fn restore(
        &mut self,
        found: &GetDone,
        held: &Held,
        has_failed: bool,
    ) -> Result<(), OperationError> {
        let rule = self.policy.settings.rule;
        let is_in_the_way = found.values.iter().any(|there| match rule {
            MergeRule::LossyLww => missing::has_seen(rule, &there.value, &held.stored),
            _ => joined(&there.value, held).is_none_or(|joined| joined != held.stored),
        });
        // The cluster rejects an oversized state, so the key must not be deleted for it.
        let fits = !rule.is_mergeable() || held.stored.len() <= INLINE_VALUE_BYTES;
        if fits && (is_in_the_way || has_failed) {
            self.delete(found).await?;
        }
        self.policy.join(self.bucket, self.key, held).await?;
        self.has_written = true;
        Ok(())
    }
}

/// Merges a key's lines into one value, if they are CRDT states or timestamped values.
fn merged(rule: MergeRule, wanted: &[Held]) -> Option<Held> {
    wanted.iter().filter(|held| !held.plain).cloned().reduce(|one, other| match rule {
        MergeRule::LossyLww if missing::has_seen(rule, &one.stored, &other.stored) => one,
        MergeRule::LossyLww => other,
        _ => Held { stored: joined(&one.stored, &other).expect("checked when read"), ..other },
    })
}

/// Merges `held` into the stored CRDT state `there`; `None` if they cannot be decoded or merged.
fn joined(there: &bytes::Bytes, held: &Held) -> Option<bytes::Bytes> {
    let [there, other] = [there, &held.stored].map(|stored| State::decode(stored.clone()).ok());
    Some(there?.taking_in(&other?).ok()?.encode())
}
