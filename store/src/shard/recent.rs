//! A ring buffer of the keys whose replica records have changed, which watches and mirrors poll.
//!
//! It lives in memory and knows nothing about its readers. A reader that falls behind is told of a *gap*, and compares all keys instead.
//! Records that a rebuild or a layout change copies are left out, or readers would fetch them all. The end of such a copy is a gap.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use kvorum_protocol::message::{RecentKeys, RecentPage, RecentPosition};
use kvorum_protocol::{BucketName, Key, RecordKey, Space};

use crate::limits;

/// The memory of an entry besides its bytes.
const ENTRY_BYTES: usize = 32;

#[derive(Clone, Debug, Default)]
pub(super) struct Recent {
    most_bytes: usize,
    /// The position of the oldest entry.
    first: RecentPosition,
    entries: VecDeque<Box<[u8]>>,
    bytes: usize,
    /// Only the buckets that have been polled are recorded, so that the others cost nothing.
    buckets: BTreeSet<BucketName>,
    has_left_out: bool,
}

/// The name of a bucket has no zero byte.
fn entry(bucket: &BucketName, key: &[u8]) -> Box<[u8]> {
    [bucket.as_bytes(), &[0], key].concat().into()
}

impl Recent {
    /// `buffer` must be random, so that a position from before a restart is recognised.
    pub(super) fn new(buffer: u64, most_bytes: usize) -> Recent {
        Recent { most_bytes, first: RecentPosition { buffer, offset: 0 }, ..Recent::default() }
    }

    pub(super) fn note(&mut self, key: &RecordKey) {
        if key.space != Space::Owned || !self.buckets.contains(&key.bucket) {
            return;
        }
        let entry = entry(&key.bucket, key.key.as_bytes());
        self.bytes += entry.len() + ENTRY_BYTES;
        self.entries.push_back(entry);
        while self.bytes > self.most_bytes
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= oldest.len() + ENTRY_BYTES;
            self.first.offset += 1;
        }
    }

    /// Records have changed, or were lost, without an entry.
    pub(super) fn leave_out(&mut self) {
        self.has_left_out = true;
    }

    /// If the bucket replaces a deleted one of the same name, that is a gap for every reader, and not only for the first to poll.
    fn start_recording(&mut self, bucket: &BucketName) {
        let (name, before) = (bucket.plain(), self.buckets.len());
        self.buckets.retain(|known| known.plain() != name);
        if self.buckets.len() < before {
            self.first.buffer = self.first.buffer.wrapping_add(1);
        }
        self.buckets.insert(bucket.detached());
    }

    pub(super) fn page(&mut self, request: &RecentKeys, is_copying: bool) -> RecentPage {
        if !is_copying && std::mem::take(&mut self.has_left_out) {
            self.first.buffer = self.first.buffer.wrapping_add(1);
        }
        let is_new = !self.buckets.contains(&request.bucket);
        if is_new {
            self.start_recording(&request.bucket);
        }
        let known = request.position.filter(|it| it.buffer == self.first.buffer && !is_new);
        let start =
            known.and_then(|it| usize::try_from(it.offset.checked_sub(self.first.offset)?).ok());
        let start = start.filter(|start| *start <= self.entries.len());

        let wanted = entry(&request.bucket, &request.prefix);
        let (mut next, mut keys, mut bytes) = (start.unwrap_or(self.entries.len()), Vec::new(), 0);
        while bytes < limits::RECENT_PAGE_BYTES
            && let Some(entry) = self.entries.get(next)
        {
            (next, bytes) = (next + 1, bytes + entry.len() + ENTRY_BYTES);
            if entry.starts_with(&wanted) {
                keys.extend(Key::new(Bytes::copy_from_slice(
                    &entry[wanted.len() - request.prefix.len()..],
                )));
            }
        }
        let position = RecentPosition { offset: self.first.offset + next as u64, ..self.first };
        RecentPage { keys, position, is_gap: start.is_none(), has_more: next < self.entries.len() }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::{OperationId, RequestOptions};
    use kvorum_ring::{ClassId, PartitionId};

    use super::*;

    fn poll(recent: &mut Recent, bucket: &str, position: Option<RecentPosition>) -> RecentPage {
        recent.page(&request(bucket, position), false)
    }

    fn request(bucket: &str, position: Option<RecentPosition>) -> RecentKeys {
        let (bucket, options) = (bucket.parse().unwrap(), RequestOptions::new(OperationId(1)));
        RecentKeys { bucket, prefix: "cart/".into(), position, options }
    }

    fn note(recent: &mut Recent, bucket: &str, key: &'static str) {
        recent.note(&RecordKey::hashed(
            ClassId(0),
            PartitionId(0),
            bucket.parse().unwrap(),
            Key::new(key).unwrap(),
        ));
    }

    #[test]
    fn pages_have_every_key_of_the_prefix_and_no_other() {
        let mut recent = Recent::new(7, limits::RECENT_BYTES);
        poll(&mut recent, "shops", None);
        let mut page = poll(&mut recent, "shop", None);
        for _ in 0..10_000 {
            note(&mut recent, "shop", "cart/1");
            note(&mut recent, "shop", "user/1");
            note(&mut recent, "shops", "cart/2");
        }
        let (mut keys, mut pages) = (Vec::new(), 0);
        while pages == 0 || page.has_more {
            (page, pages) = (poll(&mut recent, "shop", Some(page.position)), pages + 1);
            keys.append(&mut page.keys);
        }
        assert!(pages > 1 && keys == vec![Key::new("cart/1").unwrap(); 10_000]);
    }

    #[test]
    fn a_bucket_that_was_created_again_is_a_gap_for_every_reader() {
        let mut recent = Recent::new(7, 100);
        let position = poll(&mut recent, "shop", None).position;
        let mut again = request("shop", Some(position));
        again.bucket = again.bucket.with_generation(9);
        assert!(recent.page(&again, false).is_gap && recent.page(&again, false).is_gap);
    }

    #[test]
    fn a_copy_is_one_gap_at_its_end() {
        let mut recent = Recent::new(7, 100);
        let mut position = poll(&mut recent, "shop", None).position;
        recent.leave_out();
        for (is_copying, is_gap) in [(true, false), (false, true), (false, false)] {
            let page = recent.page(&request("shop", Some(position)), is_copying);
            assert_eq!(page.is_gap, is_gap);
            position = page.position;
        }
    }

    #[test]
    fn a_position_that_the_buffer_does_not_have_is_a_gap() {
        let mut recent = Recent::new(7, 100);
        poll(&mut recent, "shop", None);
        (0..3).for_each(|_| note(&mut recent, "shop", "cart/1"));
        for (buffer, offset, is_gap) in [
            (7, 0, true),
            (7, 1, false),
            (7, 3, false),
            (7, 4, true),
            (7, u64::MAX, true),
            (8, 3, true),
        ] {
            assert_eq!(
                poll(&mut recent, "shop", Some(RecentPosition { buffer, offset })).is_gap,
                is_gap
            );
        }
    }
}
