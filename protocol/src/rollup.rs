//! Listings with a delimiter: keys that are equal up to the delimiter are *rolled up* into a common prefix, as in Amazon S3.
//!
//! Owners and the coordinator exchange only keys. Each prefix has a *representative key*, its lowest live key, and the rest are skipped. If
//! the representative turns out to be deleted, the listing resumes after it and examines every key of that prefix. One stale key usually
//! means many, and fetching a page for each would be too slow.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::key::Key;
use crate::limits;

/// How the keys of one page are rolled up.
#[derive(Clone, Debug)]
pub struct Rollup {
    /// The listing's prefix. A delimiter inside it is ignored.
    listed: Bytes,
    delimiter: Bytes,
    /// The common prefix of the key after which the page starts. Its remaining keys are examined individually.
    entered: Option<Key>,
}

impl Rollup {
    /// Creates the rollup for a page of keys after `after` with the prefix `listed`. An empty delimiter disables grouping.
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

    /// Whether a key equals its own common prefix.
    pub fn is_prefix(&self, key: &Key) -> bool {
        self.prefix_of(key).as_ref() == Some(key)
    }

    /// The prefix that this live key can represent.
    pub fn witnessed_by(&self, key: &Key) -> Option<Key> {
        self.prefix_of(key).filter(|prefix| Some(prefix) != self.entered.as_ref())
    }

    /// The key's common prefix, if `live` has a representative for it at or before `key`. The rest of that prefix can be skipped.
    pub fn skipped<V>(&self, live: &BTreeMap<Key, V>, key: &Key) -> Option<Key> {
        self.witnessed_by(key).filter(|prefix| live.range(prefix..=key).next().is_some())
    }

    /// Whether to add `key` to `live`: false if a lower key represents its prefix. Removes a higher representative.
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
