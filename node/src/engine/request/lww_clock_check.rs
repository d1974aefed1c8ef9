//! A `lossy-lww` put asks the owners what time it is there before it is stamped.
//!
//! The highest stamp wins. A coordinator that stamps an hour ahead would win against everybody for an hour, and every write through
//! another node would be acknowledged and lost. So the stamp is the time that most nodes share (`clocks.rs`), and because what this node
//! knows of that may be old, the owners are asked. The stamp must be within [`limits::CLOCK_SKEW_MS`] of the clocks of a majority of
//! them, this node included, or the write is refused.
//!
//! - **A majority**, because one wrong clock must not stop the others, and because no two majorities go by clocks that are far apart.
//! - **Fallbacks** are asked as well where a majority of the owners cannot be reached, or where one of them coordinates. Then a majority of
//!   all that are asked is needed: otherwise one owner and one fallback with the same error would outvote the owners behind a cut. There
//!   are no more fallbacks than owners, so with all owners away nothing can be stamped.
//! - **An answer** was true at some moment between question and reply. Any time from the stamp to as long after it as the answer took
//!   agrees. An answer that took longer than the bound says nothing.
//! - **The clocks are blamed** only if those that differ exclude a majority by themselves. Otherwise too few nodes could be asked.

use kvorum_protocol::limits;
use kvorum_protocol::message::{OwnerCause, OwnerFailure, RequestError};
use kvorum_ring::NodeId;

use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::Place;
use crate::engine::kernel::machine::{Turn, small};
use crate::peer_message::PeerMessage;

/// What is known of the clocks of the nodes that were asked.
#[derive(Clone)]
pub(crate) struct ClockCheck {
    /// Nodes that have not answered.
    awaited: Owners,
    /// What their clocks are compared with, in milliseconds since 1970.
    stamp_ms: u64,
    /// When they were asked, in monotonic nanoseconds.
    asked_ns: u64,
    agreeing: usize,
    /// How many have to agree.
    needed: usize,
    /// How many may differ without excluding that.
    spare: usize,
    differing: usize,
    /// How far the nearest clock that differs is off.
    nearest_ms: Option<u64>,
    failures: Vec<OwnerFailure>,
}

impl ClockCheck {
    /// Asks the owners, and fallbacks if need be.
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
        // A later answer says nothing.
        let useless_ns = turn.now.after_ms(limits::CLOCK_SKEW_MS);
        turn.wake_at(deadline_ns.min(useless_ns));
        for node in asked {
            if node == turn.me {
                check.hear(node, turn.clocks.own_wall_ms(turn.now), turn.now.mono_ns);
            } else if turn.reaches(node) {
                turn.send(node, PeerMessage::AskClock);
            } else {
                check.lose(node, OwnerCause::Unreachable);
            }
        }
        check
    }

    /// A node told its time.
    pub(crate) fn hear(&mut self, node: NodeId, theirs_ms: u64, now_ns: u64) {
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

    /// A node will not answer.
    pub(crate) fn lose(&mut self, node: NodeId, cause: OwnerCause) {
        if self.take(node) {
            self.failures.push(OwnerFailure { node, cause });
        }
    }

    /// Time is up for all that have not answered.
    pub(crate) fn expire(&mut self) {
        for node in self.awaited.clone() {
            self.lose(node, OwnerCause::TimedOut);
        }
    }

    /// Removes a node from those that are awaited. False if it was none of them.
    fn take(&mut self, node: NodeId) -> bool {
        let place = self.awaited.iter().position(|awaited| *awaited == node);
        place.map(|place| self.awaited.remove(place)).is_some()
    }

    /// Whether the write may be stamped; `None` while that is open.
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

/// The least number that is more than half.
const fn majority(of: usize) -> usize {
    of / 2 + 1
}
