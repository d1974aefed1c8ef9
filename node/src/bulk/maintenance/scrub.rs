//! Scrubbing: reads every fragment periodically, to find corruption while enough other fragments are intact.
//!
//! A fragment that fails with an I/O error is kept, because the error may pass, and may affect several nodes at once. It is read again
//! until that succeeds or its file is gone. Meanwhile its value counts as below full redundancy.

use std::collections::BTreeSet;
use std::ops::Bound;

use kvorum_protocol::{Actor, PartId};
use kvorum_ring::KeyHash;
use kvorum_store::{FragmentName, Now};

use crate::bulk::BulkOptions;
use crate::bulk::inventory::Inventory;
use crate::bulk::message::UploadName;
use crate::limits;

#[derive(Clone, Debug, Default)]
pub(crate) struct Scrub {
    /// The last fragment read. It starts at a random position, so that frequent restarts do not leave the last fragments unread.
    last: Option<FragmentName>,
    is_busy: bool,
    /// When this pass began, and how many fragments it has read.
    began_ns: u64,
    read: usize,
    next_ns: u64,
    /// The fragments whose last read failed with an I/O error.
    unreadable: BTreeSet<FragmentName>,
    /// The last of them that was read again, and when the next one is due.
    last_retried: Option<FragmentName>,
    retry_ns: u64,
}

/// The name after `last`, wrapping around.
fn after(names: &BTreeSet<FragmentName>, last: Option<FragmentName>) -> Option<FragmentName> {
    let from = last.map_or(Bound::Unbounded, Bound::Excluded);
    names.range((from, Bound::Unbounded)).next().or_else(|| names.first()).copied()
}

impl Scrub {
    pub(crate) fn from(key: KeyHash) -> Scrub {
        let last = FragmentName { key, upload: Actor(0), part: PartId(0), index: 0 };
        Scrub { last: Some(last), ..Scrub::default() }
    }

    /// When the next fragment is due, in monotonic nanoseconds, unless one is being read.
    pub(crate) fn next_ns(&self, options: &BulkOptions) -> Option<u64> {
        let scrub_ns = (options.scrub_bytes_per_s > 0).then_some(self.next_ns);
        let retry_ns = (!self.unreadable.is_empty()).then_some(self.retry_ns);
        scrub_ns.into_iter().chain(retry_ns).min().filter(|_| !self.is_busy)
    }

    /// Records a read that failed with an I/O error. Returns whether the fragment was readable before.
    pub(crate) fn note_unreadable(&mut self, name: FragmentName) -> bool {
        self.unreadable.insert(name)
    }

    /// Records that a fragment was read completely, or dropped. Returns whether it was unreadable before.
    pub(crate) fn forget_unreadable(&mut self, name: &FragmentName) -> bool {
        let was_unreadable = self.unreadable.remove(name);
        if was_unreadable {
            // The disk may have recovered, so the other fragments are retried at once.
            self.retry_ns = 0;
        }
        was_unreadable
    }

    pub(crate) fn has_unreadable(&self, upload: UploadName) -> bool {
        self.unreadable.range(upload.fragment_names()).next().is_some()
    }

    /// The fragment to read now.
    pub(crate) fn next(
        &mut self,
        now: Now,
        options: &BulkOptions,
        held: &Inventory,
    ) -> Option<FragmentName> {
        if self.is_busy {
            return None;
        }
        if now.mono_ns >= self.retry_ns && !self.unreadable.is_empty() {
            self.last_retried = after(&self.unreadable, self.last_retried);
            self.retry_ns = now.after_ms(options.round_ms.min(limits::REREAD_MS));
            self.is_busy = true;
            return self.last_retried;
        }
        if now.mono_ns < self.next_ns || options.scrub_bytes_per_s == 0 {
            return None;
        }
        if self.read >= held.fragments() {
            let next_pass_ns = self.began_ns.saturating_add(options.scrub_every_ms * 1_000_000);
            if self.read > 0 && now.mono_ns < next_pass_ns {
                self.next_ns = next_pass_ns;
                return None;
            }
            (self.began_ns, self.read) = (now.mono_ns, 0);
        }
        self.last = held.next_fragment(self.last).or_else(|| held.next_fragment(None));
        self.is_busy = self.last.is_some();
        self.read += 1;
        self.last
    }

    /// Schedules the next read according to the rate limit.
    pub(crate) fn finish_read(&mut self, now: Now, bytes: u64, options: &BulkOptions) {
        self.is_busy = false;
        let rest_ms = bytes.saturating_mul(1_000).checked_div(options.scrub_bytes_per_s);
        self.next_ns = now.after_ms(rest_ms.unwrap_or(0));
    }
}
