//! P33: all nodes agree on each revision of the catalog, and its changes and reads are linearizable.
//!
//! Every creation and change of a bucket writes settings that no other one does. The sequence of revisions therefore shows which change
//! replaced which. A node proposes an edit only after it has adopted the previous one, so that sequence has no gaps.

use std::collections::{BTreeMap, BTreeSet};

use crate::violation::{Property, Violation};

/// Identifies the settings that one creation or change writes.
pub type SettingsId = u32;

/// The content of one revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The buckets by number.
    pub buckets: BTreeMap<u8, SettingsId>,
    /// The tokens that are not revoked.
    pub tokens: BTreeSet<u64>,
}

/// Where some settings stand in the history of their bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    /// The revision that created the bucket.
    pub generation: u64,
    /// The revision that wrote the settings.
    pub revision: u64,
}

/// The revisions that any node has adopted.
#[derive(Debug, Default)]
pub struct History {
    states: BTreeMap<u64, State>,
    /// For each change, the settings that its client had read.
    read_before: BTreeMap<SettingsId, SettingsId>,
    origins: BTreeMap<SettingsId, Origin>,
    acknowledged_creations: BTreeSet<SettingsId>,
    retired_tokens: BTreeSet<u64>,
}

impl History {
    /// The highest adopted revision; 0 before the first.
    pub fn newest(&self) -> u64 {
        self.states.keys().next_back().copied().unwrap_or(0)
    }

    /// The states from a revision on.
    pub fn since(&self, revision: u64) -> impl Iterator<Item = &State> {
        self.states.range(revision..).map(|(_, state)| state)
    }

    /// Where these settings stand, if they were ever chosen.
    pub fn origin(&self, settings: SettingsId) -> Option<Origin> {
        self.origins.get(&settings).copied()
    }

    /// Whether the bucket that had these settings has been removed.
    pub fn is_removed(&self, bucket: u8, settings: SettingsId) -> bool {
        let lacks_bucket = |state: &State| !state.buckets.contains_key(&bucket);
        self.origin(settings).is_some_and(|origin| self.since(origin.revision).any(lacks_bucket))
    }

    /// Records that a client has read the settings `read`, and replaces them with `new`.
    pub fn note_change(&mut self, read: SettingsId, new: SettingsId) {
        self.read_before.insert(new, read);
    }

    /// Records that a node has adopted a revision. If it is the first, returns the buckets that the revision has removed.
    pub fn adopt(&mut self, revision: u64, state: State) -> Result<Vec<u8>, Violation> {
        if let Some(known) = self.states.get(&revision) {
            let what = || format!("revision {revision} is both {known:?} and {state:?}");
            return Property::P33.check(*known == state, what).map(|()| Vec::new());
        }
        let before = self.states.values().next_back().cloned().unwrap_or_default();
        for (bucket, new) in &state.buckets {
            let replaced = before.buckets.get(bucket);
            if replaced == Some(new) {
                continue;
            }
            let read = self.read_before.get(new);
            Property::P33.check(replaced == read && !self.origins.contains_key(new), || {
                format!("in revision {revision}, settings {new} replace {replaced:?}, but their client had read {read:?}")
            })?;
            let generation = replaced.map_or(revision, |old| self.origins[old].generation);
            self.origins.insert(*new, Origin { generation, revision });
        }
        self.retired_tokens.extend(before.tokens.difference(&state.tokens));
        check_revoked(&self.retired_tokens, &state.tokens)?;
        let removed = before.buckets.into_keys().filter(|it| !state.buckets.contains_key(it));
        let removed = removed.collect();
        self.states.insert(revision, state);
        Ok(removed)
    }

    /// Checks an answer to a request that began when `newest` was the highest adopted revision. It must be true of that or a later one.
    pub fn check_answer(
        &self,
        newest: u64,
        answer: &str,
        mut is_true_of: impl FnMut(&State) -> bool,
    ) -> Result<(), Violation> {
        let was_true_at_first = newest == 0 && is_true_of(&State::default());
        Property::P33.check(was_true_at_first || self.since(newest).any(is_true_of), || {
            format!("the answer {answer} is true of no revision from {newest} on")
        })
    }

    /// Checks that only one of the clients that ask for the same creation is told that it has created the bucket.
    pub fn acknowledge_creation(&mut self, settings: SettingsId) -> Result<(), Violation> {
        let is_first = self.acknowledged_creations.insert(settings);
        Property::P33.check(is_first, || format!("two creations with settings {settings} succeed"))
    }

    /// Checks that a change which was certainly refused has not been chosen.
    pub fn check_refused(&self, settings: SettingsId) -> Result<(), Violation> {
        let origin = self.origin(settings);
        Property::P33.check(origin.is_none(), || {
            format!("refused settings {settings} were chosen: {origin:?}")
        })
    }
}

/// Checks that none of the revoked tokens is among the valid ones.
pub fn check_revoked(revoked: &BTreeSet<u64>, valid: &BTreeSet<u64>) -> Result<(), Violation> {
    let revived = revoked.intersection(valid).next();
    Property::P33.check(revived.is_none(), || format!("the revoked token {revived:?} is valid"))
}

#[cfg(test)]
mod tests {
    use super::{History, State};

    fn state(settings: &[u32], tokens: &[u64]) -> State {
        State {
            buckets: (0..).zip(settings.iter().copied()).collect(),
            tokens: tokens.iter().copied().collect(),
        }
    }

    #[test]
    fn a_change_replaces_only_what_its_client_has_read() {
        let mut history = History::default();
        history.adopt(1, state(&[1], &[])).unwrap();
        history.note_change(1, 2);
        history.note_change(1, 3);
        history.adopt(2, state(&[2], &[])).unwrap();
        assert!(history.adopt(2, state(&[3], &[])).is_err());
        assert!(history.adopt(3, state(&[3], &[])).is_err());
        assert!(history.check_refused(2).is_err() && history.check_refused(3).is_ok());
        assert!(history.check_answer(2, "1", |state| state.buckets[&0] == 1).is_err());
        assert_eq!(history.adopt(3, state(&[], &[])), Ok(vec![0]));
    }

    #[test]
    fn a_token_is_not_valid_twice() {
        let mut history = History::default();
        history.adopt(1, state(&[], &[7])).unwrap();
        history.adopt(2, state(&[], &[])).unwrap();
        assert!(history.adopt(3, state(&[], &[7])).is_err());
    }
}
