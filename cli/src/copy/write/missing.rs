//! Adds the missing values of an import or a restore to a key, and removes none.
//!
//! The key is read first, and only missing values are written. The node merges CRDT states and `lossy-lww` values, so concurrent writes are
//! safe. In buckets with siblings a missing value becomes a sibling, under an operation id derived from key and value. Nodes deduplicate by
//! that id, so concurrent imports write the value once, and a repeated import does not resurrect a value that was overwritten since. A
//! deleted key is written with new ids. A key of a `consensus` bucket has no siblings, so it is written only if it has no value.
//!
//! A large value counts as present only if it can be read: its manifest outlives the loss of its fragments.

use kvorum_protocol::codec::encode;
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::{Context, MergeRule, OperationId, Versioning};
use kvorum_ring::KeyHash;

use crate::copy::write::compare::{Comparison, Difference, Expiry, Metadata, has_seen};
use crate::copy::write::value::Value;
use crate::copy::write::{Done, Existing, KeyWrite, Put, TargetValues};
use crate::terminal::failure::Outcome;

impl KeyWrite<'_> {
    /// After a failure, some of the values may have been written.
    pub(super) async fn add_missing(&mut self, wanted: &[Value]) -> Outcome<Done> {
        let existing = self.policy().existing;
        let found = self.read(existing).await?;
        if wanted.iter().any(|value| !value.is_plain) {
            return self.join_missing(wanted, &found).await;
        }
        let deleted =
            found.context.as_ref().filter(|context| found.values.is_empty() && !context.is_empty());
        let Some(context) = deleted else {
            return self.put_missing(wanted, &found, existing, &[]).await;
        };
        // Streamed pieces cannot be read twice, so use fresh operation ids at once.
        if wanted.iter().any(Value::is_large) {
            return self.put_missing(wanted, &found, existing, context).await;
        }
        let done = self.put_missing(wanted, &found, existing, &[]).await?;
        // If an import wrote this key before its deletion, the nodes ignored the write above as a retry. Check, and repeat it with new ids.
        if done != Done::Expired {
            let again = self.read(existing).await?;
            self.put_missing(wanted, &again, Existing::Beside, context).await?;
        }
        Ok(done)
    }

    /// Merges in the CRDT states or timestamped values that the stored value does not already cover.
    async fn join_missing(&mut self, wanted: &[Value], found: &TargetValues) -> Outcome<Done> {
        let mut expired = 0;
        for value in wanted {
            let is_known = found
                .values
                .iter()
                .any(|there| has_seen(self.rule(), &there.stored, &value.stored));
            if !is_known && !self.join(value).await? {
                expired += 1;
            }
        }
        Ok(if expired == wanted.len() { Done::Expired } else { self.done() })
    }

    /// `salt` makes the operation ids differ from those of other writes of the same values.
    async fn put_missing(
        &mut self,
        wanted: &[Value],
        found: &TargetValues,
        existing: Existing,
        salt: &[u8],
    ) -> Outcome<Done> {
        let exact = Comparison {
            times: false,
            verifies: self.doubts.target_may_be_damaged,
            ..Comparison::EXACT
        };
        let expiry =
            if self.policy().bucket_ttl { Expiry::NoEarlierIfGiven } else { Expiry::NoEarlier };
        let comparisons = [exact, Comparison { expiry, metadata: Metadata::EqualIfGiven, ..exact }];
        let difference = Difference::between(
            wanted.iter().collect(),
            found.values.iter().collect(),
            &comparisons,
        );
        let Difference { present, missing, extra } =
            difference.await.map_err(|it| self.unread(it))?;
        for (value, _) in &present {
            value.skip();
        }

        // The comparison has read the large values that have the bytes of a wanted one.
        let lost = extra.iter().filter(|it| it.is_known_lost()).count();
        let is_consensus = self.rule() == MergeRule::Consensus;
        if !missing.is_empty() && extra.len() > lost && (existing == Existing::Keep || is_consensus)
        {
            self.keeps_lost_version = lost > 0;
            return Ok(Done::Kept);
        }
        // A context replaces all siblings, so use it to overwrite lost large values only if no readable value exists.
        let context: Option<Context> = found.context.clone().filter(|_| lost == found.values.len());
        // A lost value may come from an earlier import. Use new operation ids, or the nodes would ignore the write as a retry.
        let is_new_write = lost > 0 || self.policy().adds_again;
        let salt = found.context.as_deref().filter(|_| is_new_write).unwrap_or(salt);
        let spares_null = self.has_hidden_null_version(found).await?;
        let mut done = Done::Unchanged;
        let mut expired = 0;
        for value in missing {
            let operation =
                if is_consensus { None } else { Some(self.operation(wanted, value, salt).await?) };
            // Nodes look for an earlier upload with the same id only if the request is a retry.
            let is_upload = value.is_large() || value.stored.len() > INLINE_VALUE_BYTES;
            let put = self.put(value, None, |put| {
                let put = match &context {
                    _ if spares_null => put.version(false, false),
                    Some(context) => put.context(context.clone()),
                    None => put.sibling(),
                };
                match operation {
                    Some(operation) if is_upload => put.operation(operation).retry(),
                    Some(operation) => put.operation(operation),
                    None => put,
                }
            });
            match put.await? {
                // A node that recognises the operation id writes nothing, and returns the dot of the earlier write.
                Put::Stored(dot) if found.values.iter().any(|it| it.dot == Some(dot)) => {}
                Put::Stored(_) => done = Done::Written,
                Put::Overtaken => return Ok(Done::Kept),
                Put::Expired => expired += 1,
                Put::Lost => {}
                Put::NoRoom(failure) => return Err(failure),
            }
        }
        Ok(if expired == wanted.len() { Done::Expired } else { done })
    }

    /// Whether an ordinary put would replace a value beneath a delete marker, as it does while versioning is suspended.
    async fn has_hidden_null_version(&self, found: &TargetValues) -> Outcome<bool> {
        if self.policy().settings.versioning() != Versioning::Suspended || !found.values.is_empty()
        {
            return Ok(false);
        }
        let state = self.target.range.read_one(self.key).await?;
        Ok(state.versions.iter().any(|it| it.is_null && !it.is_marker))
    }

    /// Derives an operation id from the key, the value and the salt. Released imports have used the same bytes.
    async fn operation(
        &self,
        wanted: &[Value],
        value: &Value,
        salt: &[u8],
    ) -> Outcome<OperationId> {
        let hash = large_hash(value).await?;
        // Identical siblings are numbered, to keep their ids distinct.
        let mut twins = 0;
        for earlier in wanted.iter().take_while(|it| !std::ptr::eq(*it, value)) {
            let is_alike = (&earlier.stored, earlier.expires_at_ms, &earlier.about.description)
                == (&value.stored, value.expires_at_ms, &value.about.description);
            if is_alike && large_hash(earlier).await? == hash {
                twins += 1;
            }
        }
        let numbers = [value.expires_at_ms.unwrap_or(0), twins].map(u64::to_be_bytes).concat();
        let mut text = Vec::new();
        for part in [
            self.bucket.name().plain().as_bytes(),
            self.key.as_bytes(),
            &value.stored,
            salt,
            &numbers,
        ] {
            text.extend_from_slice(&(part.len() as u64).to_be_bytes());
            text.extend_from_slice(part);
        }
        if value.is_large() || value.about.description.is_some() {
            text.extend_from_slice(&hash.unwrap_or(0).to_be_bytes());
            text.extend_from_slice(&encode(&value.about.description));
        }
        Ok(OperationId(KeyHash::of(b"import", &text).0))
    }
}

async fn large_hash(value: &Value) -> Outcome<Option<u128>> {
    match value.is_large() {
        true => Ok(value.fingerprint().await?.map(|it| it.hash)),
        false => Ok(None),
    }
}
