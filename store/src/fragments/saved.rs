//! Saved listings, which spare the start after a clean stop from reading every subdirectory.
//!
//! A listing names the sealed fragments of one subdirectory. It is saved only if the subdirectory has no other fragment file, and restored
//! only if the subdirectory still has the same stamp. A listing that is lost or corrupt costs time, and nothing else.
//!
//! ```text
//!   listing = stamp: 8 │ checksum of the names: 8 │ names
//!   name    = key: 16 │ upload: 8 │ part: 8 │ index: 1
//! ```

use bytes::{Buf, BufMut, Bytes};
use kvorum_protocol::{Actor, PartId};
use kvorum_ring::KeyHash;

use super::FragmentName;
use super::place::NameSum;

const HEAD_BYTES: usize = 16;
const NAME_BYTES: usize = 33;

pub(super) struct SavedListing {
    pub(super) stamp: u64,
    pub(super) sum: NameSum,
    /// Ascending, and at least one.
    pub(super) names: Vec<FragmentName>,
}

impl SavedListing {
    pub(super) fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(HEAD_BYTES + self.names.len() * NAME_BYTES);
        bytes.put_u64(self.stamp);
        bytes.put_u64(self.sum.0);
        for FragmentName { key, upload, part, index } in &self.names {
            bytes.put_u128(key.0);
            bytes.put_u64(upload.0);
            bytes.put_u64(part.0);
            bytes.put_u8(*index);
        }
        bytes.into()
    }

    /// `None` if the bytes are corrupt. A corrupt stamp is not noticed here, but matches no directory.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<SavedListing> {
        let (stamp, sum) = (bytes.try_get_u64().ok()?, NameSum(bytes.try_get_u64().ok()?));
        let (names, _) = bytes.as_chunks();
        let names = Vec::from_iter(names.iter().map(decode_name));
        let is_intact = !names.is_empty() && NameSum::of(&names) == sum;
        is_intact.then_some(SavedListing { stamp, sum, names })
    }
}

fn decode_name(bytes: &[u8; NAME_BYTES]) -> FragmentName {
    let mut bytes = &bytes[..];
    FragmentName {
        key: KeyHash(bytes.get_u128()),
        upload: Actor(bytes.get_u64()),
        part: PartId(bytes.get_u64()),
        index: bytes.get_u8(),
    }
}
