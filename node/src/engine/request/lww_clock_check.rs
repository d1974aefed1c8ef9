//! Checks the timestamp of a last-write-wins (`lossy-lww`) put against the owners' clocks.
//!
//! The highest timestamp wins. If a coordinator's clock were an hour ahead, writes through other nodes would be acknowledged and lost for
//! an hour. So the timestamp comes from cluster time (`cluster/clocks.rs`). Because that estimate may be stale, the put also polls the
//! owners. It is refused unless the timestamp is within [`limits::CLOCK_SKEW_MS`] of a majority of their clocks, this node's included.
//!
//! - **A majority** tolerates one wrong clock. Any two majorities overlap, so their timestamps cannot be far apart.
//! - **Fallbacks** are polled too if a majority of the owners is unreachable, or if a fallback coordinates. Then a majority of all polled
//!   nodes is needed. Otherwise an owner and a fallback with the same error could outvote the owners across a network partition. There are
//!   no more fallbacks than owners, so the check fails if all owners are down.
//! - **A reply** was sampled at some point of its round trip, so it may exceed the timestamp by that duration as well. It is ignored if the
//!   round trip exceeded the skew limit.
//! - **The error** is "clock skew" only if the disagreeing clocks alone rule out a majority. Otherwise it is "unavailable".

use kvorum_protocol::limits;
use kvorum_protocol::message::{OwnerCause, OwnerFailure, RequestError};
use kvorum_ring::NodeId;

use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::{Turn, small};
use crate::peer_message::PeerMessage;

/// The state of one check.
#[derive(Clone)]
pub(crate) struct ClockCheck {
    /// Nodes that have not answered.
    awaited: Owners,
    /// The timestamp to check, in milliseconds since 1970.
    stamp_ms: u64,
    /// When the clocks were polled, in monotonic nanoseconds.
    asked_ns: u64,
    agreeing: usize,
    /// The number of clocks that must agree.
    needed: usize,
    /// How many may disagree without ruling out a majority.
    spare: usize,
    differing: usize,
    /// The smallest skew among the disagreeing clocks.
    nearest_ms: Option<u64>,
    failures: Vec<OwnerFailure>,
}

impl ClockCheck {
    /// Asks the owners, and fallbacks if needed.
    pub(crate) fn start(
        turn: &mut Turn<'_>,
        stamp_ms: u64,
        place: &Place,
        sloppy: bool,
        deadline_ns: u64,
    ) -> ClockCheck {
        let mut asked = place.owners.clone();
        let reached = asked.iter().filter(|node| turn.reaches(**node)).count();
        if sloppy && (reached < majority(asked.len()) || !asked.contains(&turn.me)) {
            asked.extend(turn.view.fallbacks(place.key.class, place.key.partition));
        }
        let needed = majority(asked.len());
        let mut check = ClockCheck {
            awaited: asked.clone(),
            stamp_ms,
            asked_ns: turn.now.mono_ns,
            agreeing: 0,
            needed,
            spare: asked.len().saturating_sub(needed),
            differing: 0,
            nearest_ms: None,
            failures: Vec::new(),
        };
        // A later reply would be ignored.
        let useless_ns = turn.now.after_ms(limits::CLOCK_SKEW_MS);
        turn.wake_at(deadline_ns.min(useless_ns));
        for node in asked {
            if node == turn.me {
                check.receive(node, turn.clocks.own_wall_ms(turn.now), turn.now.mono_ns);
            } else if turn.reaches(node) {
                turn.send(node, PeerMessage::AskClock);
            } else {
                check.lose(node, OwnerCause::Unreachable);
            }
        }
        check
    }

    /// Compares a node's time with the timestamp.
    pub(crate) fn receive(&mut self, node: NodeId, theirs_ms: u64, now_ns: u64) {
        let took_ms = now_ns.saturating_sub(self.asked_ns).div_ceil(1_000_000);
        if took_ms > limits::CLOCK_SKEW_MS {
            return self.lose(node, OwnerCause::TimedOut);
        }
        if !self.take(node) {
            return;
        }
        let latest_ms = self.stamp_ms.saturating_add(took_ms);
        let ahead_ms = theirs_ms.saturating_sub(latest_ms);
        let skew_ms = ahead_ms.max(self.stamp_ms.saturating_sub(theirs_ms));
        if skew_ms <= limits::CLOCK_SKEW_MS {
            self.agreeing += 1;
        } else {
            self.differing += 1;
            self.nearest_ms = Some(self.nearest_ms.map_or(skew_ms, |ms| ms.min(skew_ms)));
        }
    }

    /// Stops waiting for a node.
    pub(crate) fn lose(&mut self, node: NodeId, cause: OwnerCause) {
        if self.take(node) {
            self.failures.push(OwnerFailure { node, cause });
        }
    }

    /// Marks all awaited nodes as timed out.
    pub(crate) fn expire(&mut self) {
        for node in self.awaited.clone() {
            self.lose(node, OwnerCause::TimedOut);
        }
    }

    /// Removes a node from `awaited`. Returns false if it was not awaited.
    fn take(&mut self, node: NodeId) -> bool {
        let place = self.awaited.iter().position(|awaited| *awaited == node);
        place.map(|place| self.awaited.remove(place)).is_some()
    }

    /// Whether the timestamp is accepted. `None` while undecided.
    pub(crate) fn verdict(&mut self, turn: &mut Turn<'_>) -> Option<Result<(), RequestError>> {
        if self.agreeing >= self.needed {
            return Some(Ok(()));
        }
        if self.agreeing + self.awaited.len() >= self.needed {
            return None;
        }
        Some(Err(match self.nearest_ms {
            Some(skew_ms) if self.differing > self.spare => {
                turn.stats.clocks_refused += 1;
                RequestError::ClockSkew { skew_ms }
            }
            _ => RequestError::Unavailable {
                needed: small(self.needed),
                got: small(self.agreeing),
                causes: std::mem::take(&mut self.failures),
            },
        }))
    }
}

const fn majority(of: usize) -> usize {
    of / 2 + 1
}
