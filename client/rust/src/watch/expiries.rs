//! The watched keys whose values expire. An expiry is no write, so it causes no notice, and need not change the key's digest.
//!
//! A watch therefore reads such a key again at that time. It also mixes the time into the digest that it saves. That digest changes when
//! one of several siblings expires, and it differs from the listed one, so a resumed watch reads the key and learns the time again.
//! The digests of the other keys are mixed with [`NEVER_MS`]. So those that release 2c35ca4 saved, without any time, differ once too.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::Key;
use kvorum_protocol::message::{DigestPage, KeyState};

/// The pause between reads of a value that has expired only by the client's clock.
const OVERDUE_PAUSE_MS: u64 = 2_000;

/// The expiry time of a key whose values do not expire.
const NEVER_MS: u64 = u64::MAX;

#[derive(Debug, Clone, Copy)]
struct Expiry {
    /// When the first of the key's values expires.
    at_ms: u64,
    read_at_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct Expiries {
    by_key: BTreeMap<Key, Expiry>,
    by_read_time: BTreeSet<(u64, Key)>,
}

impl Expiries {
    /// Takes a read of a key, and returns the digest to save for it.
    pub(super) fn note(&mut self, key: &Key, state: &KeyState, now_ms: u64) -> u128 {
        if let Some(earlier) = self.by_key.remove(key) {
            self.by_read_time.remove(&(earlier.read_at_ms, key.clone()));
        }
        let times_ms = state.versions.iter().filter_map(|it| it.value.expires_at_ms);
        let Some(at_ms) = times_ms.min() else { return mixed(state.digest, NEVER_MS) };
        let read_at_ms = if at_ms > now_ms { at_ms } else { now_ms + OVERDUE_PAUSE_MS };
        self.by_key.insert(key.clone(), Expiry { at_ms, read_at_ms });
        self.by_read_time.insert((read_at_ms, key.clone()));
        mixed(state.digest, at_ms)
    }

    /// Makes listed digests comparable with the saved ones, so that a scan does not read every key that expires.
    pub(super) fn mix_into(&self, page: &mut DigestPage) {
        for item in &mut page.items {
            let at_ms = self.by_key.get(&item.key).map_or(NEVER_MS, |expiry| expiry.at_ms);
            item.digest = item.digest.map(|digest| mixed(digest, at_ms));
        }
    }

    /// A key that must be read now.
    pub(super) fn take_due(&mut self, now_ms: u64) -> Option<Key> {
        let (read_at_ms, _) = self.by_read_time.first()?;
        if *read_at_ms > now_ms {
            return None;
        }
        self.by_read_time.pop_first().map(|(_, key)| key)
    }
}

/// The digest of a key without a value stays 0.
fn mixed(digest: u128, expires_at_ms: u64) -> u128 {
    if digest == 0 { 0 } else { digest ^ u128::from(expires_at_ms) }
}
