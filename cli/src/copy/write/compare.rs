//! Decides whether a value in the target stands for a wanted one.

use bytes::Bytes;
use kvorum_protocol::MergeRule;
use kvorum_protocol::mergeable::{Stamped, State};

use crate::copy::write::value::Value;
use crate::terminal::failure::Outcome;

/// What must agree besides the bytes.
#[derive(Clone, Copy)]
pub(super) struct Comparison {
    /// The write time, if the wanted value is plain and has one.
    pub(super) times: bool,
    pub(super) expiry: Expiry,
    pub(super) metadata: Metadata,
    /// Being the null version, and being a delete marker.
    pub(super) roles: bool,
    /// A large value in the target counts only if it can be read in full.
    pub(super) verifies: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Expiry {
    Equal,
    /// The target's value lives at least as long.
    NoEarlier,
    /// The same, but a wanted value without an expiry matches any.
    NoEarlierIfGiven,
}

#[derive(Clone, Copy)]
pub(super) enum Metadata {
    /// The content type and the tags.
    Equal,
    /// The same, unless the wanted value has neither.
    EqualIfGiven,
    /// Only the content type, because a version's tags can be changed in place.
    ContentType,
}

impl Comparison {
    /// For `replace`, if nothing else is known.
    pub(super) const EXACT: Comparison = Comparison {
        times: true,
        expiry: Expiry::Equal,
        metadata: Metadata::Equal,
        roles: false,
        verifies: false,
    };

    /// Large values are read only once everything else agrees.
    pub(super) async fn holds(self, wanted: &Value, found: &Value) -> Outcome<bool> {
        if !self.are_alike(wanted, found) {
            return Ok(false);
        }
        if !wanted.is_large() && !found.is_large() {
            return Ok(wanted.stored == comparable_bytes(wanted, found));
        }
        if wanted.size() != found.size() {
            return Ok(false);
        }
        let has_same_bytes = match wanted.fingerprint().await? {
            Some(fingerprint) => found.fingerprint().await? == Some(fingerprint),
            // The source has lost the bytes, so their size and write time must identify the copy.
            None => {
                wanted.about.written_ms.is_some()
                    && wanted.about.written_ms == found.about.written_ms
            }
        };
        Ok(has_same_bytes && !(self.verifies && found.is_lost().await?))
    }

    /// The index of the first value that stands for `wanted`.
    pub(super) async fn find(self, wanted: &Value, found: &[&Value]) -> Outcome<Option<usize>> {
        for (index, there) in found.iter().enumerate() {
            if self.holds(wanted, there).await? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    /// The index of the first wanted value that `found` stands for.
    pub(super) async fn position(self, wanted: &[&Value], found: &Value) -> Outcome<Option<usize>> {
        for (index, value) in wanted.iter().enumerate() {
            if self.holds(value, found).await? {
                return Ok(Some(index));
            }
        }
        Ok(None)
    }

    fn are_alike(self, wanted: &Value, found: &Value) -> bool {
        let has_time = self.times && wanted.is_plain && wanted.about.written_ms.is_some();
        let is_on_time = !has_time || wanted.about.written_ms == found.about.written_ms;
        let has_role =
            !self.roles || (wanted.is_null, wanted.is_marker) == (found.is_null, found.is_marker);
        let lasts = match (self.expiry, wanted.expires_at_ms, found.expires_at_ms) {
            (Expiry::Equal, wanted, found) => wanted == found,
            (_, _, None) | (Expiry::NoEarlierIfGiven, None, _) => true,
            (_, Some(wanted), Some(found)) => found >= wanted,
            (Expiry::NoEarlier, None, Some(_)) => false,
        };
        let ours = &wanted.about.description;
        let theirs = &found.about.description;
        let is_described = match self.metadata {
            Metadata::Equal => ours == theirs,
            Metadata::EqualIfGiven => ours.is_none() || ours == theirs,
            Metadata::ContentType => content_type(wanted) == content_type(found),
        };
        is_on_time && has_role && lasts && is_described
    }
}

fn content_type(value: &Value) -> Option<&str> {
    value.about.description.as_ref()?.content_type.as_deref()
}

/// A table's value has no timestamp, although a `lossy-lww` bucket stores one.
fn comparable_bytes(wanted: &Value, found: &Value) -> Bytes {
    let stamped =
        (wanted.is_plain && !found.is_plain).then(|| Stamped::decode(found.stored.clone()));
    match stamped {
        Some(Ok(stamped)) => stamped.value,
        _ => found.stored.clone(),
    }
}

/// Two lists of siblings, in any order.
pub(super) struct Difference<'a> {
    /// Each wanted value that the target has, with its copy there.
    pub(super) present: Vec<(&'a Value, &'a Value)>,
    /// The other wanted values, in their order.
    pub(super) missing: Vec<&'a Value>,
    /// The other values in the target.
    pub(super) extra: Vec<&'a Value>,
}

impl<'a> Difference<'a> {
    /// Pairs the values by each comparison in turn. The strictest goes first, so that a looser match cannot take its value.
    pub(super) async fn between(
        wanted: Vec<&'a Value>,
        found: Vec<&'a Value>,
        comparisons: &[Comparison],
    ) -> Outcome<Difference<'a>> {
        let mut difference = Difference { present: Vec::new(), missing: wanted, extra: found };
        for comparison in comparisons {
            for value in std::mem::take(&mut difference.missing) {
                match comparison.find(value, &difference.extra).await? {
                    Some(index) => difference.present.push((value, difference.extra.remove(index))),
                    None => difference.missing.push(value),
                }
            }
        }
        Ok(difference)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.missing.is_empty() && self.extra.is_empty()
    }
}

/// Whether `there` already covers `other`: it includes that CRDT state, or its `lossy-lww` timestamp is at least as recent.
pub(super) fn has_seen(rule: MergeRule, there: &Bytes, other: &Bytes) -> bool {
    if rule == MergeRule::LossyLww {
        let at_ms = |stored: &Bytes| Stamped::decode(stored.clone()).map(|stamped| stamped.at_ms);
        return matches!((at_ms(there), at_ms(other)), (Ok(there), Ok(other)) if there >= other);
    }
    joined(there, other).is_some_and(|joined| joined == *there)
}

/// Merges two CRDT states; `None` if they cannot be decoded or merged.
pub(super) fn joined(there: &Bytes, other: &Bytes) -> Option<Bytes> {
    let [there, other] = [there, other].map(|stored| State::decode(stored.clone()).ok());
    Some(there?.taking_in(&other?).ok()?.encode())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use kvorum_protocol::About;

    use super::{Comparison, Difference, Expiry, Metadata, Value};
    use crate::copy::line::Held;

    const LOOSE: Comparison = Comparison {
        expiry: Expiry::NoEarlier,
        metadata: Metadata::EqualIfGiven,
        ..Comparison::EXACT
    };

    /// The indexes of the missing values, and the number of extra ones.
    fn differ(wanted: &[Value], found: &[Value], loose: Comparison) -> (Vec<usize>, usize) {
        let comparisons = [Comparison::EXACT, loose];
        let difference =
            Difference::between(wanted.iter().collect(), found.iter().collect(), &comparisons);
        let Difference { missing, extra, .. } = difference.now_or_never().unwrap().unwrap();
        let index = |value: &&Value| wanted.iter().position(|it| std::ptr::eq(it, *value)).unwrap();
        (missing.iter().map(index).collect(), extra.len())
    }

    fn values(list: &[(&'static str, Option<u64>)]) -> Vec<Value> {
        let held = |&(value, expires_at_ms)| Held { expires_at_ms, ..Held::plain(value) };
        list.iter().map(|it| Value::of_line(held(it), None)).collect()
    }

    #[test]
    fn a_description_counts_where_the_source_has_one() {
        let plain = || Value::of_line(Held::plain("a"), None);
        let described = || {
            Value::of_line(
                Held {
                    about: About::described(Some("text/plain".to_owned()), []),
                    ..Held::plain("a")
                },
                None,
            )
        };
        assert_eq!(differ(&[plain(), described()], &[described(), plain()], LOOSE), (vec![], 0));
        assert_eq!(differ(&[plain()], &[described()], LOOSE), (vec![], 0));
        assert_eq!(differ(&[described()], &[plain()], LOOSE), (vec![0], 1));
        assert_eq!(differ(&[plain()], &[described()], Comparison::EXACT), (vec![0], 1));
    }

    #[test]
    fn what_is_there_as_often_and_as_long_is_not_missing() {
        let wanted = values(&[("a", None), ("a", None), ("b", Some(5))]);
        assert_eq!(
            differ(&wanted, &values(&[("b", Some(5)), ("a", None), ("a", None)]), LOOSE),
            (vec![], 0)
        );
        assert_eq!(
            differ(&wanted, &values(&[("a", None), ("c", None), ("b", Some(4))]), LOOSE),
            (vec![1, 2], 2)
        );
        let (expiring, any) =
            (values(&[("a", Some(5))]), Comparison { expiry: Expiry::NoEarlierIfGiven, ..LOOSE });
        assert_eq!(differ(&wanted[..1], &expiring, LOOSE), (vec![0], 1));
        assert_eq!(differ(&wanted[..1], &expiring, any), (vec![], 0));
    }
}
