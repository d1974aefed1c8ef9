//! Resolves a record into the client's result by the bucket's merge rule: siblings, last write wins, or a CRDT.
//!
//! An expired version reads as deleted, but still takes part in merges. Only tombstone GC removes it, once it has expired by every owner's
//! clock. Reads use cluster time (`cluster/clocks.rs`). So one wrong clock hides nothing, and a wrong majority can hide a value but not
//! destroy it.

use kvorum_protocol::limits as bounds;
use kvorum_protocol::mergeable::{Joined, State, remembering, stamped};
use kvorum_protocol::message::{
    GetValue, KeyState, KeyVersion, LimitKind, MergeRule, RequestError,
};
use kvorum_protocol::{About, Context, Dot, EncodedSet, Found, OperationId, Version, VersionSet};

/// The result of a get.
pub(crate) enum Shown {
    /// Plain values: all siblings, or the winner under last-write-wins.
    Values(Vec<GetValue>),
    /// The value of a CRDT.
    Merged(Option<Joined>),
}

impl Shown {
    /// The answer to `GetState`, for the record that was resolved.
    pub(crate) fn state(self, set: Option<&EncodedSet>, context: Option<Context>) -> KeyState {
        let digest = set.filter(|_| self.is_found()).map_or(0, |set| set.live_digest().0);
        let (values, merged) = match self {
            Shown::Values(values) => (values, None),
            Shown::Merged(merged) => (Vec::new(), merged),
        };
        let is_hidden = |(dot, version): &(Dot, Version)| {
            version.expires_at_ms.is_some() && values.iter().all(|it| it.dot != *dot)
        };
        let hides_expiry = !values.is_empty() && set.is_some_and(|set| set.values().any(is_hidden));
        KeyState {
            digest,
            versions: values.into_iter().map(KeyVersion::unversioned).collect(),
            merged,
            context,
            hides_expiry,
        }
    }

    pub(crate) fn is_found(&self) -> bool {
        match self {
            Shown::Values(values) => !values.is_empty(),
            Shown::Merged(value) => value.is_some(),
        }
    }
}

/// Resolves a record for a get.
///
/// # Errors
/// The CRDT state is invalid, or too large for a reply.
pub(crate) fn shown(
    set: Option<&EncodedSet>,
    rule: MergeRule,
    wall_ms: u64,
) -> Result<Shown, RequestError> {
    Ok(match rule {
        MergeRule::Siblings | MergeRule::Consensus => {
            let values = set.into_iter().flat_map(|set| unexpired(set, wall_ms)).map(value);
            Shown::Values(values.collect())
        }
        MergeRule::LossyLww => {
            Shown::Values(set.and_then(|set| winner(set, wall_ms)).into_iter().collect())
        }
        MergeRule::Counter | MergeRule::Set | MergeRule::Map | MergeRule::Register => {
            let state = set.map_or(Ok(None), |set| State::of(set))?;
            let joined = state.map(|state| state.shown());
            joined.as_ref().map_or(Ok(()), check_size)?;
            Shown::Merged(joined)
        }
    })
}

/// A version as a get returns it. Archived contents are left out.
pub(crate) fn value((dot, version): &(Dot, Version)) -> GetValue {
    GetValue {
        expires_at_ms: version.expires_at_ms,
        large: version.manifest().cloned(),
        about: version.about.clone(),
        left_out: version.archived.as_ref().map(|archived| archived.size()),
        ..GetValue::new(*dot, version.value.clone())
    }
}

/// Resolves a record for export: the joined CRDT state, or the last write with its timestamp.
///
/// # Errors
/// The CRDT state is invalid.
pub(crate) fn stored(
    set: Option<&EncodedSet>,
    rule: MergeRule,
    wall_ms: u64,
) -> Result<Shown, RequestError> {
    let Some(set) = set else { return Ok(Shown::Values(Vec::new())) };
    let whole = match rule {
        MergeRule::Siblings | MergeRule::Consensus => return shown(Some(set), rule, wall_ms),
        MergeRule::LossyLww => winner(set, wall_ms).map(|shown| {
            let version = set.version(shown.dot).expect("the winner is live");
            GetValue { value: version.value.clone(), ..shown }
        }),
        _ => State::of(set)?.zip(set.versions().last()).map(|(state, (dot, _))| {
            let value = state.encode();
            let about = About { written_ms: set.written_ms(), ..About::default() };
            GetValue { about, ..GetValue::new(*dot, value) }
        }),
    };
    Ok(Shown::Values(whole.into_iter().collect()))
}

/// Whether a get finds anything.
pub(crate) fn finds(set: &VersionSet, rule: MergeRule, wall_ms: u64) -> bool {
    match rule {
        MergeRule::Siblings | MergeRule::Consensus => unexpired(set, wall_ms).next().is_some(),
        MergeRule::LossyLww => winner(set, wall_ms).is_some(),
        _ => set.values().next().is_some(),
    }
}

/// Finds an operation in a record. A CRDT's state remembers more operation ids than its version does.
pub(crate) fn find_operation(
    set: &VersionSet,
    rule: MergeRule,
    operation: OperationId,
) -> Option<Found> {
    let in_state = || remembering(set, operation).filter(|_| rule.is_mergeable());
    set.find_operation(operation).or_else(|| in_state().map(|by| Found::Superseded { by }))
}

/// A counter's current value, for the reply to an operation. `None` under other rules.
pub(crate) fn counter_value(set: &VersionSet, rule: MergeRule) -> Option<Joined> {
    match rule {
        MergeRule::Counter => Some(State::of(set).ok()??.shown()),
        _ => None,
    }
}

/// The last write. If it has expired, the older writes do not reappear.
fn winner(set: &VersionSet, wall_ms: u64) -> Option<GetValue> {
    let (dot, stamped, version) = stamped::winner(set)?;
    let (expires_at_ms, about) = (version.expires_at_ms, version.about.clone());
    let value = GetValue { expires_at_ms, about, ..GetValue::new(dot, stamped.value) };
    is_unexpired(version, wall_ms).then_some(value)
}

fn unexpired(set: &VersionSet, wall_ms: u64) -> impl Iterator<Item = &(Dot, Version)> {
    set.values().filter(move |(_, version)| is_unexpired(version, wall_ms))
}

fn is_unexpired(version: &Version, wall_ms: u64) -> bool {
    version.expires_at_ms.is_none_or(|at_ms| at_ms > wall_ms)
}

/// Rejects a value with more elements than a reply may contain, which merging concurrent states can produce.
fn check_size(joined: &Joined) -> Result<(), RequestError> {
    let items = match joined {
        Joined::Set { elements } => elements.len(),
        Joined::Map { fields } => fields.len(),
        _ => 0,
    };
    match items > bounds::LIST_ITEMS {
        true => Err(RequestError::TooLarge {
            what: LimitKind::Items,
            size: items as u64,
            limit: bounds::LIST_ITEMS as u64,
        }),
        false => Ok(()),
    }
}
