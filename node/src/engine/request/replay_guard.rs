//! Rejects forwarded requests that are duplicates or too old.
//!
//! # Duplicates
//! A message may arrive twice, which is harmless for most messages. But a forwarded write would be coordinated twice: the client could get
//! "not applied" from the first copy while the second applies it. So a node remembers recent requests by sender and token, and ignores
//! duplicates.
//!
//! # Delayed writes
//! Tombstone GC fences off old messages from a key's owners and fallbacks. Other nodes do not take part in GC, but can forward writes to
//! the key. Suppose such a write is delayed, retried elsewhere, deleted, and its tombstone removed. If the original arrived then, it would
//! resurrect the value or overwrite a newer one.
//!
//! So a forwarded write carries the latest *stamp* that the sender got from the receiver. A stamp is a reading of the receiver's clock, so
//! it bounds the message's age regardless of the sender's clock. The receiver answers an expired stamp with a new one, and the sender
//! resends the write if its client is still waiting. The tombstone grace period is longer than a write with a valid stamp can take.
//!
//! # Restarts
//! A stamp is valid only in the process that issued it, so only one process can execute the copies of a write. If another process rejects
//! a copy, the receiver has restarted and may have applied an earlier copy. The sender handles that like a lost connection.

use std::collections::{BTreeSet, VecDeque};

use kvorum_protocol::message::Request;
use kvorum_ring::NodeId;
use kvorum_store::Now;
use kvorum_store::clock::NS_PER_MS;

use crate::engine::options::EngineOptions;
use crate::engine::planted::Planted;
use crate::engine::random_number;
use crate::limits;

/// The most recently received forwarded requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct SeenRequests {
    known: BTreeSet<(NodeId, u64)>,
    oldest_first: VecDeque<(NodeId, u64)>,
}

impl SeenRequests {
    /// Records a request. Returns false for a duplicate.
    pub(crate) fn first_time(&mut self, from: NodeId, token: u64) -> bool {
        if !self.known.insert((from, token)) {
            return false;
        }
        self.oldest_first.push_back((from, token));
        if self.oldest_first.len() > limits::HEARD_FORWARDS
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.known.remove(&oldest);
        }
        true
    }
}

/// The stamp of a sender that has none from the receiver.
pub(crate) const NO_STAMP: u64 = 0;

/// Whether the peer that issued the stamp `sent` has restarted, given the stamp in its reply.
pub(crate) fn has_restarted(sent: u64, received: u64) -> bool {
    // About 35 years. The stamps of two processes differ by a random 64-bit offset.
    const LONGEST_UPTIME_MS: u64 = 1 << 40;
    let distance = received.wrapping_sub(sent).min(sent.wrapping_sub(received));
    sent != NO_STAMP && distance > LONGEST_UPTIME_MS
}

/// Issues and validates this node's stamps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamps {
    /// A random offset per process, which invalidates the stamps of earlier processes.
    first: u64,
    latest: u64,
    valid_ms: u64,
}

impl Stamps {
    /// Without tombstone GC, stamps never expire.
    pub(crate) fn new(seed: u64, options: &EngineOptions) -> Stamps {
        let first = random_number(seed, "stamps");
        let is_asked_for =
            options.gc_every_ms > 0 && !Planted::OldStampsTaken.is_armed(options.planted);
        let valid_ms = if is_asked_for { options.stamp_ms } else { u64::MAX };
        Stamps { first, latest: first, valid_ms }
    }

    pub(crate) fn tick(&mut self, now: Now) {
        self.latest = self.first.wrapping_add(now.mono_ns / NS_PER_MS);
    }

    pub(crate) fn latest(&self) -> u64 {
        self.latest
    }

    /// Whether a request with this stamp may start.
    pub(crate) fn admits(&self, request: &Request, stamp: u64) -> bool {
        !request.is_write() || self.latest.wrapping_sub(stamp) <= self.valid_ms
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::{Delete, Get, RequestOptions};
    use kvorum_protocol::{Key, OperationId, Replaces, Request};
    use kvorum_ring::NodeId;
    use kvorum_store::Now;

    use super::{NO_STAMP, SeenRequests, Stamps, has_restarted};
    use crate::engine::options::EngineOptions;
    use crate::limits::HEARD_FORWARDS;

    #[test]
    fn a_second_copy_is_known_as_one_and_memory_is_bounded() {
        let mut heard = SeenRequests::default();
        assert!(heard.first_time(NodeId(1), 7));
        assert!(!heard.first_time(NodeId(1), 7));
        assert!(heard.first_time(NodeId(2), 7), "tokens are the sender's own");
        for token in 0..HEARD_FORWARDS as u64 {
            heard.first_time(NodeId(3), token);
        }
        assert_eq!(heard.known.len(), HEARD_FORWARDS);
        assert!(heard.first_time(NodeId(1), 7), "the oldest are forgotten");
    }

    #[test]
    fn stamps_show_a_restart() {
        let first_stamp = |seed| Stamps::new(seed, &EngineOptions::default()).latest();
        let (old, new) = (first_stamp(7), first_stamp(8));
        assert!(has_restarted(old, new) && has_restarted(new, old));
        assert!(!has_restarted(old, old + 86_400_000), "a day later");
        assert!(!has_restarted(old + 5, old), "a delayed reply");
        assert!(!has_restarted(u64::MAX, 5), "stamps wrap around");
        assert!(!has_restarted(NO_STAMP, new), "no process has executed the write");
    }

    #[test]
    fn a_write_needs_a_stamp_of_lately_and_of_this_process() {
        let at = |ms: u64| Now { mono_ns: ms * 1_000_000, wall_ms: 0 };
        let options = EngineOptions { gc_every_ms: 1, stamp_ms: 100, ..EngineOptions::default() };
        let (bucket, key) = ("b".parse().unwrap(), Key::new("k").unwrap());
        let replaces = Replaces::Latest;
        let settings = RequestOptions::new(OperationId(1));
        let get = Get::new(bucket, key, settings.clone());
        let Get { bucket, key, .. } = get.clone();
        let (read, write) = (
            Request::Get(get),
            Request::Delete(Delete { bucket, key, replaces, options: settings }),
        );
        let mut stamps = Stamps::new(7, &options);
        stamps.tick(at(50));
        let stamp = stamps.latest();
        for (ms, is_admitted) in [(50, true), (150, true), (151, false)] {
            stamps.tick(at(ms));
            assert_eq!(stamps.admits(&write, stamp), is_admitted, "{ms}");
        }
        assert!(stamps.admits(&read, stamp) && !stamps.admits(&write, 0));
        let mut other = Stamps::new(8, &options);
        other.tick(at(50));
        assert!(!other.admits(&write, stamp));
        assert!(
            Stamps::new(8, &EngineOptions::default()).admits(&write, 0),
            "nothing is reclaimed"
        );
    }
}
