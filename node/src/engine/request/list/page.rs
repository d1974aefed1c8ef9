//! Converts a merged page into the client's response: drops deleted keys, and replaces representative keys with their prefixes.

use std::collections::BTreeMap;

use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::message::{
    DigestPage, GetValue, KeyDigest, KeyVersion, KeyVersions, ListDone, ListItem, MergeRule,
    OpenUpload, RequestError, Response, Uploads, VersionPage,
};
use kvorum_protocol::{Key, Rollup, Upload};
use kvorum_ring::PartitionId;

use crate::engine::kernel::machine::error_of;
use crate::limits;
use crate::peer_message::PeerEntry;

/// A key that is live on at least one owner.
#[derive(Clone)]
pub(super) struct LiveKey {
    pub(super) entry: PeerEntry,
    /// The number of owners that returned exactly this entry.
    pub(super) agreeing: usize,
    /// The metadata that a get has returned.
    pub(super) versions: Vec<KeyVersion>,
}

impl LiveKey {
    /// An upper estimate of the encoded size of its versions.
    pub(super) fn detail_bytes(&self) -> usize {
        let abouts = self.versions.iter().map(|it| &it.value.about);
        abouts.map(|it| 64 + it.bytes() + 6 * it.tags().len()).sum()
    }

    /// An estimate of the bytes of values in its record. Larger values are erasure-coded, and leave only their manifests there.
    pub(super) fn inline_bytes(&self) -> u64 {
        let PeerEntry { siblings, value_bytes, .. } = self.entry;
        let may_be_inline = value_bytes <= u64::from(siblings) * INLINE_VALUE_BYTES as u64;
        if may_be_inline { value_bytes } else { 0 }
    }

    /// Updates the entry from a get's response.
    ///
    /// # Errors
    /// Returns the get's error, and leaves the entry unchanged.
    pub(super) fn correct(&mut self, response: Response) -> Result<(), RequestError> {
        match response {
            Response::Get(done) => {
                self.entry.siblings = done.values.len() as u32;
                self.entry.value_bytes = done.values.iter().map(GetValue::size).sum();
                let version = |value| KeyVersion::unversioned(value).metadata();
                self.versions = done.values.into_iter().map(version).collect();
            }
            Response::Versions(done) => {
                (self.entry.siblings, self.versions) = (done.versions.len() as u32, done.versions)
            }
            Response::Merged(done) => self.entry.siblings = done.value.is_some().into(),
            other => return Err(error_of(other)),
        }
        Ok(())
    }
}

/// Consecutive keys in order. Only the keys after a prefix's representative key are skipped.
#[derive(Clone)]
pub(super) struct Page {
    pub(super) entries: Vec<LiveKey>,
    /// The next page starts after this key.
    pub(super) next: Option<Key>,
    pub(super) rollup: Rollup,
    /// The size of the metadata received so far.
    pub(super) detail_bytes: usize,
}

/// The page is empty and ends at a deleted key that looks like a prefix. As a client's cursor, that key would skip the whole prefix.
pub(super) struct NoCursor(pub(super) Key);

impl Page {
    /// The page's keys and prefixes.
    ///
    /// # Errors
    /// The page has no usable cursor, so the listing must continue before it replies.
    pub(super) fn keys(
        self,
        rule: MergeRule,
        uncovered: Vec<PartitionId>,
    ) -> Result<ListDone, NoCursor> {
        let Page { entries, mut next, rollup, .. } = self;
        let (mut items, mut prefixes) = (Vec::new(), Vec::new());
        for PeerEntry { key, siblings, value_bytes, .. } in
            entries.into_iter().map(|found| found.entry)
        {
            if siblings > 0 {
                // Under other merge rules, a reader sees concurrent versions as one value.
                let siblings = if rule == MergeRule::Siblings { siblings } else { 1 };
                match rollup.prefix_of(&key) {
                    Some(prefix) => prefixes.push(prefix),
                    None => items.push(ListItem { key, siblings, value_bytes }),
                }
            } else if rollup.witnessed_by(&key).is_some() {
                // The representative key is deleted, and the rest of its prefix has not been scanned.
                next = Some(key);
                break;
            }
        }
        prefixes.dedup();
        if let Some(prefix) = next.as_ref().and_then(|next| rollup.prefix_of(next)) {
            if prefixes.last() == Some(&prefix) {
                next = Some(prefix);
            } else if next.as_ref() == Some(&prefix) {
                let shown = items.last().map(|item| &item.key).max(prefixes.last());
                next = Some(shown.cloned().ok_or(NoCursor(prefix))?);
            }
        }
        Ok(ListDone { items, next, uncovered, prefixes })
    }

    /// The page's keys, with the digests on which `quorum` owners agree.
    pub(super) fn digests(self, quorum: usize, uncovered: Vec<PartitionId>) -> DigestPage {
        let item = |LiveKey { entry, agreeing, .. }| KeyDigest {
            key: entry.key,
            digest: entry.digest.filter(|_| agreeing >= quorum),
            value_bytes: entry.value_bytes,
        };
        let items = self.entries.into_iter().map(item).collect();
        DigestPage { items, next: self.next, uncovered }
    }

    /// Ends the page after `length` keys, at least one.
    pub(super) fn truncate(&mut self, length: usize) {
        if length < self.entries.len() {
            self.entries.truncate(length);
            self.next = self.entries.last().map(|it| it.entry.key.clone());
        }
    }

    /// Like [`Page::keys`], with as many keys as have room for their metadata.
    pub(super) fn versions(mut self, rule: MergeRule) -> Result<VersionPage, NoCursor> {
        let mut bytes = 0;
        let fits = |found: &&LiveKey| {
            bytes += found.detail_bytes();
            bytes <= limits::LIST_DETAIL_BYTES
        };
        self.truncate(self.entries.iter().take_while(fits).count().max(1));
        let taken = self
            .entries
            .iter_mut()
            .map(|it| (it.entry.key.clone(), std::mem::take(&mut it.versions)));
        let mut versions = BTreeMap::from_iter(taken);
        let ListDone { items, next, prefixes, .. } = self.keys(rule, Vec::new())?;
        let item = |ListItem { key, .. }| KeyVersions {
            versions: versions.remove(&key).unwrap_or_default(),
            key,
        };
        Ok(VersionPage { items: items.into_iter().map(item).collect(), next, prefixes })
    }

    /// The open uploads of the page's keys.
    pub(super) fn uploads(self, uncovered: Vec<PartitionId>) -> Uploads {
        let open = |found: LiveKey| {
            let PeerEntry { key, uploads, .. } = found.entry;
            uploads.into_iter().map(move |Upload { id, begun_ms }| OpenUpload {
                key: key.clone(),
                upload: id,
                begun_ms,
            })
        };
        let uploads = self.entries.into_iter().flat_map(open).collect();
        Uploads { uploads, next: self.next, uncovered }
    }
}
