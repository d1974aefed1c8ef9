//! Adds the missing values of an import to a key, and removes none.
//!
//! The key is read first, and only missing values are written. The node merges CRDT states and `lossy-lww` values, so concurrent writes are
//! safe. In buckets with siblings a missing value becomes a sibling, under an operation id derived from key and value. Nodes deduplicate by
//! that id, so concurrent imports write the value once, and a repeated import does not resurrect a value that was overwritten since. A
//! deleted key is written with new ids. A key of a `consensus` bucket has no siblings, so it is written only if it has no value.
//!
//! A large value counts as present only if it can be read: its manifest outlives the loss of its fragments.

use std::time::Duration;

use bytes::Bytes;
use kvorum_client::{Bucket, ErrorKind, OperationError, PutError, Source};
use kvorum_protocol::codec::encode;
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::mergeable::{Operation, Stamped, State};
use kvorum_protocol::message::{ArgumentKind, GetDone, GetValue};
use kvorum_protocol::{
    About, BucketSettings, Context, Description, Dot, Key, MergeRule, OperationId, RequestError,
};
use kvorum_ring::KeyHash;

use crate::connect::explain::code_of;
use crate::copy::line::Held;
use crate::copy::write::fingerprint::Fingerprint;
use crate::copy::write::pieces::Incoming;
use crate::terminal::exit_code::ExitCode;

/// What to do with a key that has other values than the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Existing {
    /// Keep both: as siblings, or merged by the bucket's rule; in a consensus bucket, the same as keep
    Beside,
    /// Leave the key as it is; CRDTs and lossy-lww values of an export are still merged
    Keep,
    /// Replace the key's values with those in the file
    Replace,
}

/// The result for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Done {
    /// The key already had all values.
    Unchanged,
    /// Missing values were written.
    Written,
    /// The key has different values, which were kept.
    Kept,
}

/// How keys are written.
#[derive(Debug, Clone)]
pub(crate) struct WritePolicy {
    /// The bucket's settings in the cluster.
    pub(crate) settings: BucketSettings,
    /// The read quorum that overlaps every acknowledged write.
    pub(crate) read_quorum: u8,
    pub(crate) existing: Existing,
    /// Whether values without an expiry get the bucket's default TTL, as in a normal put. If not, they never expire.
    pub(crate) bucket_ttl: bool,
    /// Whether `replace` also restores the time of a plain value that is otherwise equal.
    pub(crate) compares_times: bool,
    pub(crate) deadline: Duration,
}

impl WritePolicy {
    /// Reads a key. `beside` only adds values, so a stale read is harmless. The other modes need a strict quorum, but `keep` falls back to
    /// the bucket's R if that read fails.
    pub(super) async fn read(&self, bucket: &Bucket, key: &Key) -> Result<GetDone, OperationError> {
        let request = || bucket.get_stored(key.to_bytes()).any_size().deadline(self.deadline);
        if self.existing != Existing::Beside {
            match request().strict().r(self.read_quorum).send().await {
                Err(_) if self.existing == Existing::Keep => {}
                read => return Ok(read?.answer),
            }
        }
        Ok(request().send().await?.answer)
    }

    /// Merges a CRDT state or a timestamped value into the key.
    pub(super) async fn join(
        &self,
        bucket: &Bucket,
        key: &Key,
        held: &Held,
    ) -> Result<(), OperationError> {
        let (stored, expires_at_ms) = (held.stored.clone(), held.expires_at_ms);
        let change = match self.settings.rule {
            MergeRule::LossyLww => Operation::Restore { stamped: stored, expires_at_ms },
            _ => Operation::Join { state: stored },
        };
        let update = bucket.update(key.to_bytes(), change).about(held.about.clone());
        update.deadline(self.deadline).send().await.map(drop)
    }

    /// Puts a plain value. Without a context it replaces nothing, and without an operation id it gets a random one.
    pub(super) async fn put(
        &self,
        bucket: &Bucket,
        key: &Key,
        held: &Held,
        pieces: Option<Incoming>,
        context: Option<&Context>,
        operation: Option<OperationId>,
    ) -> Result<Dot, PutError> {
        let source = pieces.map_or_else(|| held.stored.clone().into(), Source::stream);
        let request = bucket.put_from(key.to_bytes(), source).about(held.about.clone());
        let request = match context {
            Some(context) => request.context(context.clone()),
            None => request.sibling(),
        };
        let request = match held.expires_at_ms {
            Some(at_ms) => request.expires_at_ms(at_ms),
            None if self.bucket_ttl => request,
            None => request.ttl(Duration::ZERO),
        };
        // Nodes look for an earlier upload with the same id only if the request is a retry.
        let is_upload = held.large.is_some() || held.stored.len() > INLINE_VALUE_BYTES;
        let request = match operation {
            Some(operation) if is_upload => request.operation(operation).retry(),
            Some(operation) => request.operation(operation),
            None => request,
        };
        Ok(request.deadline(self.deadline).send().await?.dot)
    }
}

/// Whether the value expired before it reached the node.
pub(crate) fn has_expired(error: &OperationError) -> bool {
    let expired = RequestError::InvalidArgument { argument: ArgumentKind::Expired };
    matches!(&error.kind, ErrorKind::Answered { error, .. } if *error.of_attempt() == expired)
}

/// Adds the `wanted` values that a key lacks. `incoming[i]` streams the bytes of `wanted[i]` if that value is large.
///
/// # Errors
/// All values [have expired](has_expired), or a request failed. Then only some of the values may have been written.
pub(crate) async fn add_missing(
    bucket: &Bucket,
    key: &Key,
    wanted: &[Held],
    incoming: &mut [Option<Incoming>],
    policy: &WritePolicy,
) -> Result<Done, PutError> {
    let found = policy.read(bucket, key).await?;
    if wanted.iter().any(|held| !held.plain) {
        return Ok(join(bucket, key, &found, wanted, policy).await?);
    }
    let deleted =
        found.context.as_ref().filter(|context| found.values.is_empty() && !context.is_empty());
    let write = Write { bucket, key, policy, found: &found, salt: &[] };
    let Some(context) = deleted else { return write.missing(wanted, incoming).await };
    // Streamed pieces cannot be read twice, so use fresh operation ids at once.
    if incoming.iter().any(Option::is_some) {
        return Write { salt: context, ..write }.missing(wanted, incoming).await;
    }
    let done = write.missing(wanted, incoming).await?;
    // If an import wrote this key before its deletion, the nodes ignored the write above as a retry. Check, and repeat it with new ids.
    let again = policy.read(bucket, key).await?;
    let policy = &WritePolicy { existing: Existing::Beside, ..policy.clone() };
    Write { bucket, key, policy, found: &again, salt: context }.missing(wanted, incoming).await?;
    Ok(done)
}

/// Merges in the CRDT states or timestamped values that the stored value does not already cover.
async fn join(
    bucket: &Bucket,
    key: &Key,
    found: &GetDone,
    wanted: &[Held],
    policy: &WritePolicy,
) -> Result<Done, OperationError> {
    let mut done = Done::Unchanged;
    for held in wanted {
        let knows = |value: &GetValue| has_seen(policy.settings.rule, &value.value, &held.stored);
        if found.values.iter().any(knows) {
            continue;
        }
        policy.join(bucket, key, held).await?;
        done = Done::Written;
    }
    Ok(done)
}

/// Whether `there` already covers `other`: it includes that CRDT state, or its `lossy-lww` timestamp is at least as recent.
pub(super) fn has_seen(rule: MergeRule, there: &Bytes, other: &Bytes) -> bool {
    if rule == MergeRule::LossyLww {
        let at_ms = |stored: &Bytes| Stamped::decode(stored.clone()).map(|stamped| stamped.at_ms);
        return matches!((at_ms(there), at_ms(other)), (Ok(there), Ok(other)) if there >= other);
    }
    let state = |stored: &Bytes| State::decode(stored.clone()).ok();
    let joined = state(there).zip(state(other)).map(|(there, other)| there.taking_in(&other));
    joined.and_then(Result::ok).is_some_and(|joined| joined.encode() == *there)
}

/// A write of plain values.
struct Write<'a> {
    bucket: &'a Bucket,
    key: &'a Key,
    policy: &'a WritePolicy,
    found: &'a GetDone,
    /// Makes the operation ids differ from those of other writes of the same values.
    salt: &'a [u8],
}

impl Write<'_> {
    /// Writes the `wanted` values that the key lacks.
    async fn missing(
        self,
        wanted: &[Held],
        incoming: &mut [Option<Incoming>],
    ) -> Result<Done, PutError> {
        let has_stamp = self.policy.settings.rule == MergeRule::LossyLww;
        let mut there = Vec::new();
        for value in &self.found.values {
            there.extend(Content::read(self.bucket, self.key, value, has_stamp, wanted).await?);
        }
        // A context replaces all siblings, so use it to overwrite lost large values only if no readable value exists.
        let context = self.found.context.as_ref().filter(|_| there.is_empty());
        // A lost value may come from an earlier import. Use new operation ids, or the nodes would ignore the write as a retry.
        let salt: &[u8] = match &self.found.context {
            Some(context) if there.len() < self.found.values.len() => context,
            _ => self.salt,
        };
        let Compared { missing, others } = compare(there, wanted, self.policy.bucket_ttl);
        let is_consensus = self.policy.settings.rule == MergeRule::Consensus;
        if !missing.is_empty() && others && (self.policy.existing == Existing::Keep || is_consensus)
        {
            return Ok(Done::Kept);
        }
        let (mut done, mut live) = (Done::Unchanged, wanted.len());
        for place in missing {
            // Dropping the readers of earlier values skips their pieces.
            incoming[..place].fill_with(|| None);
            let (held, pieces) = (&wanted[place], incoming[place].take());
            let content = |held: &Held| Held {
                about: About { written_ms: None, ..held.about.clone() },
                ..held.clone()
            };
            let twins = wanted[..place].iter().filter(|other| content(other) == content(held));
            let id = Some(operation(self.bucket, self.key, held, twins.count(), salt))
                .filter(|_| !is_consensus);
            let dot = match self.policy.put(self.bucket, self.key, held, pieces, context, id).await
            {
                Err(PutError::Operation(error)) if error.failed_at_revision().is_some() => {
                    return Ok(Done::Kept);
                }
                Err(PutError::Operation(error)) if has_expired(&error) && live > 1 => {
                    live -= 1;
                    continue;
                }
                dot => dot?,
            };
            // A node that recognises the operation id writes nothing, and returns the dot of the earlier write.
            if !self.found.values.iter().any(|value| value.dot == dot) {
                done = Done::Written;
            }
        }
        Ok(done)
    }
}

/// Derives a deterministic operation id from the key, value and salt. `twins` counts earlier identical siblings, to keep ids distinct.
fn operation(bucket: &Bucket, key: &Key, held: &Held, twins: usize, salt: &[u8]) -> OperationId {
    let numbers = [held.expires_at_ms.unwrap_or(0), twins as u64].map(u64::to_be_bytes).concat();
    let mut text = Vec::new();
    for part in [bucket.name().as_bytes(), key.as_bytes(), &held.stored, salt, &numbers] {
        text.extend_from_slice(&(part.len() as u64).to_be_bytes());
        text.extend_from_slice(part);
    }
    if held.large.is_some() || held.about.description.is_some() {
        text.extend_from_slice(&held.large.map_or(0, |large| large.hash).to_be_bytes());
        text.extend_from_slice(&encode(&held.about.description));
    }
    OperationId(KeyHash::of(b"import", &text).0)
}

/// The properties by which values are compared. The write time is not among them.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Content {
    pub(super) bytes: Fingerprint,
    pub(super) expires_at_ms: Option<u64>,
    pub(super) description: Option<Box<Description>>,
}

impl Content {
    /// Describes a stored value, optionally without its `lossy-lww` timestamp. A large value whose bytes match an entry of `verify` is
    /// read in full, and yields `None` if it is lost.
    pub(super) async fn read(
        bucket: &Bucket,
        key: &Key,
        value: &GetValue,
        without_stamp: bool,
        verify: &[Held],
    ) -> Result<Option<Content>, OperationError> {
        let bytes = match without_stamp.then(|| Stamped::decode(value.value.clone())) {
            Some(Ok(stamped)) => Fingerprint::of(&stamped.value),
            _ => Fingerprint::of_value(bucket, key, value).await?,
        };
        if value.large.is_some() && verify.iter().any(|held| held.fingerprint() == bytes) {
            match Fingerprint::by_reading(bucket, key, value).await {
                Err(error) if code_of(error.class()) == ExitCode::Damaged => return Ok(None),
                read => read?,
            };
        }
        let description = value.about.description.clone();
        Ok(Some(Content { bytes, expires_at_ms: value.expires_at_ms, description }))
    }

    /// Describes a value in the file.
    pub(super) fn of(held: &Held) -> Content {
        let description = held.about.description.clone();
        Content { bytes: held.fingerprint(), expires_at_ms: held.expires_at_ms, description }
    }
}

/// The present values of a key, compared with those of the file.
#[derive(Debug, PartialEq)]
struct Compared {
    /// The indexes of the file's values that the key lacks.
    missing: Vec<usize>,
    /// Whether the key has values that are not in the file.
    others: bool,
}

/// Matches each value in the file with a stored one that has the same bytes, expires no earlier, and has the same metadata if the file
/// gives any. With `any_expiry`, a value without an expiry in the file matches any expiry.
fn compare(mut there: Vec<Content>, wanted: &[Held], any_expiry: bool) -> Compared {
    let will_do = |there: &Content, wanted: &Content| {
        let lasts = match (there.expires_at_ms, wanted.expires_at_ms) {
            (None, _) => true,
            (Some(there), Some(wanted)) => there >= wanted,
            (Some(_), None) => any_expiry,
        };
        let is_described = wanted.description.is_none() || there.description == wanted.description;
        there.bytes == wanted.bytes && lasts && is_described
    };
    let mut missing: Vec<(usize, Content)> = wanted.iter().map(Content::of).enumerate().collect();
    // Exact matches go first, so that a looser match cannot take their stored value.
    for exactly in [true, false] {
        missing.retain(|(_, wanted)| {
            let is_it = |there| if exactly { there == wanted } else { will_do(there, wanted) };
            let found = there.iter().position(is_it);
            found.map(|found| there.remove(found)).is_none()
        });
    }
    Compared {
        missing: missing.into_iter().map(|(place, _)| place).collect(),
        others: !there.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::About;

    use super::{Compared, Content, compare};
    use crate::copy::line::Held;

    #[test]
    fn a_description_counts_where_the_file_has_one() {
        let about = About::described(Some("text/plain".to_owned()), []);
        let wanted = [Held::plain("a"), Held { about, ..Held::plain("a") }];
        let missing = |there: &[usize], file| {
            compare(there.iter().map(|at| Content::of(&wanted[*at])).collect(), file, false).missing
        };
        assert!(missing(&[1, 0], &wanted).is_empty() && missing(&[1], &wanted[..1]).is_empty());
        assert_eq!(missing(&[0], &wanted[1..]), [0]);
    }

    #[test]
    fn what_is_there_as_often_and_as_long_is_not_missing() {
        let held =
            |value: &'static str, expires_at_ms| Held { expires_at_ms, ..Held::plain(value) };
        let there = |values: &[(&'static str, Option<u64>)]| {
            values
                .iter()
                .map(|(value, expiry)| Content::of(&held(value, *expiry)))
                .collect::<Vec<_>>()
        };
        let wanted = [held("a", None), held("a", None), held("b", Some(5))];
        let all = there(&[("b", Some(5)), ("a", None), ("a", None)]);
        assert_eq!(compare(all, &wanted, false), Compared { missing: vec![], others: false });
        let some = there(&[("a", None), ("c", None), ("b", Some(4))]);
        assert_eq!(compare(some, &wanted, false), Compared { missing: vec![1, 2], others: true });
        let expiring = || there(&[("a", Some(5))]);
        let missing = |any_expiry| compare(expiring(), &wanted[..1], any_expiry).missing;
        assert_eq!((missing(false), missing(true)), (vec![0], vec![]));
    }
}
