//! Remembers the keys that are near the limit of their versions, for `kv status`.
//!
//! They are noted when they are written, so a key that no longer grows is forgotten at a restart.

use kvorum_protocol::{Record, RecordKey};

use super::Shard;
use crate::limits;

impl Shard {
    pub(super) fn note_history(&mut self, record: &Record) {
        let keys = &mut self.long_histories;
        if !record.set.is_nearly_full() {
            if !keys.is_empty() {
                keys.remove(&record.key);
            }
        } else if keys.len() < limits::LONG_HISTORIES || keys.contains_key(&record.key) {
            keys.insert(record.key.clone(), record.set.live());
        }
    }

    /// Some of the keys that are near a limit, each with the number of its versions.
    pub fn long_histories(&self) -> impl Iterator<Item = (&RecordKey, u32)> {
        self.long_histories.iter().map(|(key, versions)| (key, *versions))
    }
}
