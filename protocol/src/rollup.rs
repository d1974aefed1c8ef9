//! Listings with a delimiter: keys that go on alike up to a delimiter are *rolled up* into that prefix, as in Amazon S3.
//!
//! Owners and the coordinator deal in keys alone. A prefix is represented by its *witness*, the lowest live key in it, and the others are skipped.
//! A witness may turn out to be deleted. The listing then goes on behind it, inside the prefix, and there it looks at every key: where one was out
//! of date many are, and one page for each would take too long.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::key::Key;
use crate::limits;

/// How the keys of one page are rolled up.
#[derive(Clone, Debug)]
pub struct Rollup {
    /// What all listed keys begin with. A delimiter in it does not count.
    listed: Bytes,
    delimiter: Bytes,
    /// The prefix inside which the page begins.
    entered: Option<Key>,
}

impl Rollup {
    /// Of the keys behind `after` that begin with `listed`. An empty delimiter rolls nothing up.
    pub fn new(listed: &Bytes, delimiter: &Bytes, after: Option<&Key>) -> Rollup {
        let rollup = Rollup { listed: listed.clone(), delimiter: delimiter.clone(), entered: None };
        Rollup { entered: after.and_then(|after| rollup.prefix_of(after)), ..rollup }
    }

    /// The prefix into which a key is rolled up, with the delimiter at its end.
    pub fn prefix_of(&self, key: &Key) -> Option<Key> {
        if self.delimiter.is_empty() {
            return None;
        }
        let rest = key.as_bytes().strip_prefix(&self.listed[..])?;
        let at = rest.windows(self.delimiter.len()).position(|bytes| bytes == self.delimiter)?;
        Key::new(key.to_bytes().slice(..self.listed.len() + at + self.delimiter.len())).ok()
    }

    /// Whether a key reads like the prefix that it is rolled up into.
    pub fn is_prefix(&self, key: &Key) -> bool {
        self.prefix_of(key).as_ref() == Some(key)
    }

    /// The prefix of which a live key can be the witness.
    pub fn witnessed_by(&self, key: &Key) -> Option<Key> {
        self.prefix_of(key).filter(|prefix| Some(prefix) != self.entered.as_ref())
    }

    /// The prefix of a key, if one of the `live` keys up to this one is its witness: the rest of it can be skipped.
    pub fn skipped<V>(&self, live: &BTreeMap<Key, V>, key: &Key) -> Option<Key> {
        self.witnessed_by(key).filter(|prefix| live.range(prefix..=key).next().is_some())
    }

    /// Whether a live key belongs among these: not behind a lower witness of its prefix. A higher one is removed.
    pub fn make_room<V>(&self, live: &mut BTreeMap<Key, V>, key: &Key) -> bool {
        let Some(prefix) = self.witnessed_by(key) else { return true };
        let Some(next) = live.range(&prefix..).next().map(|(next, _)| next.clone()) else {
            return true;
        };
        if next > *key && next.as_bytes().starts_with(prefix.as_bytes()) {
            live.remove(&next);
        }
        next >= *key
    }

    /// The highest key that can begin with a prefix.
    pub fn end_of(prefix: &Key) -> Key {
        let mut bytes = prefix.as_bytes().to_vec();
        bytes.resize(limits::KEY_BYTES, u8::MAX);
        Key::new(bytes).expect("as long as a key may be")
    }
}
