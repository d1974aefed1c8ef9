//! Scrubbing: reads every fragment periodically, to find corruption while enough other fragments are intact.

use std::collections::BTreeSet;
use std::ops::Bound;

use kvorum_protocol::{Actor, PartId};
use kvorum_ring::KeyHash;
use kvorum_store::{FragmentName, Now};

use crate::bulk::BulkOptions;

#[derive(Clone, Debug, Default)]
pub(crate) struct Scrub {
    /// The last fragment read. It starts at a random position, so that frequent restarts do not leave the last fragments unread.
    last: Option<FragmentName>,
    is_busy: bool,
    /// When this pass began, and how many fragments it has read.
    began_ns: u64,
    read: usize,
    next_ns: u64,
}

impl Scrub {
    pub(crate) fn from(key: KeyHash) -> Scrub {
        let last = FragmentName { key, upload: Actor(0), part: PartId(0), index: 0 };
        Scrub { last: Some(last), ..Scrub::default() }
    }

    /// When the next fragment is due, in monotonic nanoseconds, unless one is being read.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        (!self.is_busy).then_some(self.next_ns)
    }

    /// The fragment to read now.
    pub(crate) fn next(
        &mut self,
        now: Now,
        options: &BulkOptions,
        held: &BTreeSet<FragmentName>,
    ) -> Option<FragmentName> {
        if self.is_busy || now.mono_ns < self.next_ns || options.scrub_bytes_per_s == 0 {
            return None;
        }
        if self.read >= held.len() {
            let next_pass_ns = self.began_ns.saturating_add(options.scrub_every_ms * 1_000_000);
            if self.read > 0 && now.mono_ns < next_pass_ns {
                self.next_ns = next_pass_ns;
                return None;
            }
            (self.began_ns, self.read) = (now.mono_ns, 0);
        }
        let from = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let next = held.range((from, Bound::Unbounded)).next().or_else(|| held.first());
        self.last = next.copied();
        self.is_busy = next.is_some();
        self.read += 1;
        self.last.filter(|_| self.is_busy)
    }

    /// Schedules the next read according to the rate limit.
    pub(crate) fn finish_read(&mut self, now: Now, bytes: u64, options: &BulkOptions) {
        self.is_busy = false;
        let rest_ms = bytes.saturating_mul(1_000).checked_div(options.scrub_bytes_per_s);
        self.next_ns = now.after_ms(rest_ms.unwrap_or(0));
    }
}
