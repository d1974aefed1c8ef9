//! A page of keys as owners have told them, and what a client gets of it: live keys, and prefixes in the place of their witnesses.

use kvorum_protocol::message::{
    GetValue, ListDone, ListItem, MergeRule, OpenUpload, RequestError, Response, Uploads,
};
use kvorum_protocol::{Key, Rollup, Upload};
use kvorum_ring::PartitionId;

use crate::engine::kernel::machine::error_of;
use crate::peer_message::PeerEntry;

/// A key that some owner has live.
#[derive(Clone)]
pub(super) struct Found {
    pub(super) entry: PeerEntry,
    /// Owners that hold exactly this.
    pub(super) agreeing: usize,
}

impl Found {
    /// Takes what a get of the key has answered for what it holds.
    ///
    /// # Errors
    /// That of the get. Nothing has changed.
    pub(super) fn correct(&mut self, response: Response) -> Result<(), RequestError> {
        match response {
            Response::Get(done) => {
                self.entry.siblings = done.values.len() as u32;
                self.entry.value_bytes = done.values.iter().map(GetValue::size).sum();
            }
            Response::Merged(done) => self.entry.siblings = done.value.is_some().into(),
            other => return Err(error_of(other)),
        }
        Ok(())
    }
}

/// Keys in order, with none missing between them but those behind a witness.
#[derive(Clone)]
pub(super) struct Page {
    pub(super) entries: Vec<Found>,
    /// The key behind which the next page begins.
    pub(super) next: Option<Key>,
    pub(super) rollup: Rollup,
}

/// A page shows nothing, and ends at this deleted key, which reads like a prefix. Handed back by a client, it would skip that prefix.
pub(super) struct NoCursor(pub(super) Key);

impl Page {
    /// Its keys and prefixes.
    ///
    /// # Errors
    /// The listing has to go on before a client can be answered.
    pub(super) fn keys(
        self,
        rule: MergeRule,
        uncovered: Vec<PartitionId>,
    ) -> Result<ListDone, NoCursor> {
        let Page { entries, mut next, rollup } = self;
        let (mut items, mut prefixes) = (Vec::new(), Vec::new());
        for PeerEntry { key, siblings, value_bytes, .. } in
            entries.into_iter().map(|found| found.entry)
        {
            if siblings > 0 {
                // Elsewhere versions that live side by side are one value to whoever reads it.
                let siblings = if rule == MergeRule::Siblings { siblings } else { 1 };
                match rollup.prefix_of(&key) {
                    Some(prefix) => prefixes.push(prefix),
                    None => items.push(ListItem { key, siblings, value_bytes }),
                }
            } else if rollup.witnessed_by(&key).is_some() {
                // Nobody has looked at the rest of its prefix.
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

    /// The open uploads of its keys.
    pub(super) fn uploads(self, uncovered: Vec<PartitionId>) -> Uploads {
        let open = |found: Found| {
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
