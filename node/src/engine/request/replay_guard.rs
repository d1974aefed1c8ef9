//! What a node remembers of requests that peers pass on to it: which it has heard, and which are too old to begin.
//!
//! # Second copies
//! A message may arrive twice. Most do no harm; a forwarded write would be coordinated twice, and if its first copy was refused, the client
//! would be told that nothing was applied while the second one applies it. So the last requests are remembered by sender and token, and a
//! second copy has no effect.
//!
//! # Old writes
//! Whoever takes part in a reclaim round says that what it had under way has ended, and what it sent before that is refused. A node that
//! neither owns a key nor stands in for an owner does not take part, and may still pass on a write to that key. If such a message
//! arrives after the round, nobody knows any more that the operation was applied, repeated elsewhere, and deleted: it would bring back
//! what was deleted, or replace what came later.
//!
//! So a forwarded write carries the last stamp that its receiver gave the sender. A stamp is the receiver's own time, which bounds the age
//! of the message whatever the sender's clock says. A write with an old stamp is not begun but answered with a new one, and the sender passes it on
//! again if its client still waits. Tombstones rest for longer than a write with a valid stamp can take.

use std::collections::{BTreeSet, VecDeque};

use kvorum_protocol::message::Request;
use kvorum_ring::NodeId;
use kvorum_store::Now;
use kvorum_store::clock::NS_PER_MS;

use crate::engine::options::EngineOptions;
use crate::engine::planted::Planted;
use crate::engine::random_number;
use crate::limits;

/// The forwarded requests that were heard last.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heard {
    known: BTreeSet<(NodeId, u64)>,
    oldest_first: VecDeque<(NodeId, u64)>,
}

impl Heard {
    /// Notes a request. False if it was heard before.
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

/// The stamps that a node gives.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamps {
    /// A random number of this process: stamps of another one are as good as none.
    first: u64,
    latest: u64,
    valid_ms: u64,
}

impl Stamps {
    /// Without reclaim rounds every stamp is good.
    pub(crate) fn new(seed: u64, options: &EngineOptions) -> Stamps {
        let first = random_number(seed, "stamps");
        let is_asked_for =
            options.reclaim_every_ms > 0 && !Planted::OldStampsTaken.is_armed(options.planted);
        let valid_ms = if is_asked_for { options.stamp_ms } else { u64::MAX };
        Stamps { first, latest: first, valid_ms }
    }

    /// Time passes.
    pub(crate) fn pass(&mut self, now: Now) {
        self.latest = self.first.wrapping_add(now.mono_ns / NS_PER_MS);
    }

    /// The stamp of now.
    pub(crate) fn latest(&self) -> u64 {
        self.latest
    }

    /// Whether a request with this stamp may be begun.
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

    use super::{Heard, Stamps};
    use crate::engine::options::EngineOptions;
    use crate::limits::HEARD_FORWARDS;

    #[test]
    fn a_second_copy_is_known_as_one_and_memory_is_bounded() {
        let mut heard = Heard::default();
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
    fn a_write_needs_a_stamp_of_lately_and_of_this_process() {
        let at = |ms: u64| Now { mono_ns: ms * 1_000_000, wall_ms: 0 };
        let options =
            EngineOptions { reclaim_every_ms: 1, stamp_ms: 100, ..EngineOptions::default() };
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
        stamps.pass(at(50));
        let stamp = stamps.latest();
        for (ms, is_admitted) in [(50, true), (150, true), (151, false)] {
            stamps.pass(at(ms));
            assert_eq!(stamps.admits(&write, stamp), is_admitted, "{ms}");
        }
        assert!(stamps.admits(&read, stamp) && !stamps.admits(&write, 0));
        let mut other = Stamps::new(8, &options);
        other.pass(at(50));
        assert!(!other.admits(&write, stamp));
        assert!(
            Stamps::new(8, &EngineOptions::default()).admits(&write, 0),
            "nothing is reclaimed"
        );
    }
}
