//! Adds the missing values of an import to a key, and removes none.
//!
//! The key is read first, and only missing values are written. States are joined, and in `lossy-lww` buckets the latest stamp wins; both are
//! decided by the node, so concurrent writes are safe. In buckets with siblings a missing value becomes a sibling, under an operation id made from
//! key and value. So two concurrent imports write it once, and a value that was replaced since an earlier import does not return: the key
//! remembers the id. After a delete the values are written under other ids.

use std::time::Duration;

use bytes::Bytes;
use kvorum_client::{Bucket, OperationError, PutError, Source};
use kvorum_protocol::codec::encode;
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::mergeable::{Operation, Stamped, State};
use kvorum_protocol::message::{GetDone, GetValue};
use kvorum_protocol::{About, Context, Description, Dot, Key, MergeRule, OperationId};
use kvorum_ring::KeyHash;

use crate::transfer::fingerprint::Fingerprint;
use crate::transfer::line::Held;
use crate::transfer::pieces::Incoming;

/// What to do with a key that has other values than the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Existing {
    /// Both stay, as siblings
    Beside,
    /// What is there stays
    Keep,
    /// What is there is replaced
    Replace,
}

/// The result for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Done {
    /// It had all values.
    Unchanged,
    /// Missing values were written.
    Written,
    /// It has other values, which were to stay.
    Kept,
}

/// How keys are written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Manner {
    pub(crate) rule: MergeRule,
    pub(crate) existing: Existing,
    /// Values without an expiry get the bucket's default time to live, as those of any put. Otherwise they never expire.
    pub(crate) bucket_ttl: bool,
    pub(crate) deadline: Duration,
}

/// Adds these values to a key. `incoming` has the bytes of each large one at its place.
///
/// # Errors
/// Some of them may be missing.
pub(crate) async fn make_hold(
    bucket: &Bucket,
    key: &Key,
    wanted: &[Held],
    incoming: &mut [Option<Incoming>],
    manner: Manner,
) -> Result<Done, PutError> {
    let read = async || {
        let request = bucket.get_stored(key.to_bytes()).any_size().deadline(manner.deadline);
        request.send().await.map(|reply| reply.answer)
    };
    let found = read().await?;
    if wanted.iter().any(|held| !held.plain) {
        return Ok(join(bucket, key, &found, wanted, manner).await?);
    }
    let deleted =
        found.context.as_ref().filter(|context| found.values.is_empty() && !context.is_empty());
    let write = Write { bucket, key, manner, found: &found, salt: &[] };
    let Some(context) = deleted else { return write.missing(wanted, incoming).await };
    // Pieces come once, so there is no trying whether the key remembers the ids.
    if incoming.iter().any(Option::is_some) {
        return Write { salt: context, ..write }.missing(wanted, incoming).await;
    }
    let done = write.missing(wanted, incoming).await?;
    // The key was deleted. If an earlier import had written it, the key remembers the ids, and took this write for a retry.
    let manner = Manner { existing: Existing::Beside, ..manner };
    let again = read().await?;
    Write { bucket, key, manner, found: &again, salt: context }.missing(wanted, incoming).await?;
    Ok(done)
}

/// Joins a state, or a value with a stamp.
async fn join(
    bucket: &Bucket,
    key: &Key,
    found: &GetDone,
    wanted: &[Held],
    manner: Manner,
) -> Result<Done, OperationError> {
    let mut done = Done::Unchanged;
    for held in wanted {
        let knows = |value: &GetValue| has_seen(manner.rule, &value.value, &held.stored);
        if found.values.iter().any(knows) {
            continue;
        }
        let (stored, expires_at_ms) = (held.stored.clone(), held.expires_at_ms);
        let change = match manner.rule {
            MergeRule::LossyLww => Operation::Restore { stamped: stored, expires_at_ms },
            _ => Operation::Join { state: stored },
        };
        let update = bucket.update(key.to_bytes(), change).about(held.about.clone());
        update.deadline(manner.deadline).send().await?;
        done = Done::Written;
    }
    Ok(done)
}

/// Whether the present state includes another one.
fn has_seen(rule: MergeRule, there: &Bytes, other: &Bytes) -> bool {
    if rule == MergeRule::LossyLww {
        let at_ms = |stored: &Bytes| Stamped::decode(stored.clone()).map(|stamped| stamped.at_ms);
        return matches!((at_ms(there), at_ms(other)), (Ok(there), Ok(other)) if there >= other);
    }
    let state = |stored: &Bytes| State::decode(stored.clone()).ok();
    let joined = state(there).zip(state(other)).map(|(there, other)| there.taking_in(&other));
    joined.and_then(Result::ok).is_some_and(|joined| joined.encode() == *there)
}

/// A write of clients' own values.
struct Write<'a> {
    bucket: &'a Bucket,
    key: &'a Key,
    manner: Manner,
    found: &'a GetDone,
    /// Makes the operation ids differ from those of other writes of the same values.
    salt: &'a [u8],
}

impl Write<'_> {
    /// Writes what is missing.
    async fn missing(
        mut self,
        wanted: &[Held],
        incoming: &mut [Option<Incoming>],
    ) -> Result<Done, PutError> {
        let is_lossy = self.manner.rule == MergeRule::LossyLww;
        // Such a key has one value only.
        let wanted = if is_lossy { &wanted[wanted.len() - 1..] } else { wanted };
        let mut there = Vec::new();
        for value in &self.found.values {
            there.push(self.plain(value).await?);
        }
        let Compared { mut missing, others } = compare(there, wanted, self.manner.bucket_ttl);
        let is_replaced = others && self.manner.existing == Existing::Replace;
        if missing.is_empty() && !is_replaced {
            return Ok(Done::Unchanged);
        }
        if others && self.manner.existing == Existing::Keep {
            return Ok(Done::Kept);
        }
        let context = self.found.context.as_ref();
        // Each replaces what was read, and none replaces the others.
        let context = context.filter(|_| is_replaced || self.found.values.is_empty());
        if let Some(context) = context.filter(|_| is_replaced) {
            missing = (0..wanted.len()).collect();
            self.salt = context;
        }
        let mut done = Done::Unchanged;
        for place in missing {
            // Pieces of the values before it have to be passed over.
            incoming[..place].fill_with(|| None);
            let source = incoming[place]
                .take()
                .map_or_else(|| wanted[place].stored.clone().into(), Source::stream);
            let dot = self.put(wanted, place, source, context).await?;
            // A node that knows the id returns the earlier write, and makes no new one.
            if !self.found.values.iter().any(|value| value.dot == dot) {
                done = Done::Written;
            }
        }
        Ok(done)
    }

    /// A value as its client wrote it.
    async fn plain(&self, value: &GetValue) -> Result<Content, OperationError> {
        let stamped = match self.manner.rule {
            MergeRule::LossyLww => Stamped::decode(value.value.clone()).ok(),
            _ => None,
        };
        let bytes = match stamped {
            Some(stamped) => Fingerprint::of(&stamped.value),
            None => Fingerprint::of_value(self.bucket, self.key, value).await?,
        };
        Ok(Content {
            bytes,
            expires_at_ms: value.expires_at_ms,
            description: value.about.description.clone(),
        })
    }

    async fn put(
        &self,
        wanted: &[Held],
        place: usize,
        source: Source,
        context: Option<&Context>,
    ) -> Result<Dot, PutError> {
        let held = &wanted[place];
        let request = self.bucket.put_from(self.key.to_bytes(), source);
        let request = request.about(held.about.clone());
        let request = match context {
            Some(context) => request.context(context.clone()),
            None => request.sibling(),
        };
        let request = match held.expires_at_ms {
            Some(at_ms) => request.expires_at_ms(at_ms),
            None if self.manner.bucket_ttl => request,
            None => request.ttl(Duration::ZERO),
        };
        let content = |held: &Held| Held {
            about: About { written_ms: None, ..held.about.clone() },
            ..held.clone()
        };
        let twins = wanted[..place].iter().filter(|other| content(other) == content(held)).count();
        let operation = operation(self.bucket, self.key, held, twins, self.salt);
        let request = request.operation(operation).deadline(self.manner.deadline);
        // Only of a retry nodes look whether another upload has had the same id.
        let is_upload = held.large.is_some() || held.stored.len() > INLINE_VALUE_BYTES;
        let request = if is_upload { request.retry() } else { request };
        Ok(request.send().await?.dot)
    }
}

/// The operation id of an imported value: always the same for the same key and value.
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

/// What makes two values the same. When they were written does not.
#[derive(Debug, PartialEq)]
struct Content {
    bytes: Fingerprint,
    expires_at_ms: Option<u64>,
    description: Option<Box<Description>>,
}

impl Content {
    fn of(held: &Held) -> Content {
        let description = held.about.description.clone();
        Content { bytes: held.fingerprint(), expires_at_ms: held.expires_at_ms, description }
    }
}

/// The present values of a key, compared with those of the file.
#[derive(Debug, PartialEq)]
struct Compared {
    /// The positions of missing values.
    missing: Vec<usize>,
    /// Whether there are other values.
    others: bool,
}

/// Matches each value from the file with a present one that has the same bytes, lasts as long, and is described alike if the file describes it. With
/// `any_expiry` one that the file gives no expiry may have any.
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
    // Equal ones first, or one that will do could be taken from its equal.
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
    use crate::transfer::line::Held;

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
