//! Cluster time: a wall clock that tolerates wrong clocks on a minority of nodes.
//!
//! Values expire by wall time. A node with a wrong clock would hide values that others still return, or write values that others consider
//! expired. So each node polls its peers' clocks. It uses its own clock while that is within [`limits::CLOCK_SKEW_MS`] of the median of all
//! known clocks, its own included. Otherwise it uses the median.
//!
//! - **Between two polls** a peer's clock is extrapolated with the local monotonic clock. So an unreachable peer still counts, and setting
//!   the local wall clock changes only one of the samples.
//! - **A reply** is taken as the time at the middle of its round trip. It is ignored if the round trip exceeded the skew limit.
//! - **An even number** of clocks has two medians. They are far apart only if half of the clocks are wrong, and it is unknown which half.
//!   Then the later one sets the expiry of new values, and the earlier one decides whether a value has expired. So a value may stay visible
//!   for too long, but is not lost.
//! - **A client's clock** is too fast only if it is ahead of the later of [`Clocks::bounds_ms`], so slow nodes refuse no correct client.
//!
//! # Guarantee
//! While fewer than half of the known clocks are wrong, by any amount, cluster time is within 1.5 times the skew limit of the true time. A
//! value expires early or late by at most twice that error.
//!
//! # Limits
//! - After its start, a node knows only its own clock until a peer replies.
//! - Suspending the host stops the monotonic clock, which looks like a jump of the wall clock. The node polls its peers at once, but uses
//!   the time from before the suspension until they reply.
//!
//! Neither case destroys data: an expired value is removed only after it has expired by every owner's own clock. A `consensus` bucket
//! removes it at the next read, and a copy would lack a value that is hidden from it. So these, and listings, use [`Clocks::bounds_ms`]
//! instead of the median.

use std::collections::BTreeMap;

use kvorum_protocol::limits as protocol;
use kvorum_ring::NodeId;
use kvorum_store::Now;
use kvorum_store::clock::NS_PER_MS;

use crate::engine::cluster::peers::stretched_ms;
use crate::engine::planted::Planted;
use crate::limits;

/// The largest skew at which two clocks still agree.
const BOUND_MS: u64 = protocol::CLOCK_SKEW_MS;

/// All known wall clocks, each stored as its offset from the local monotonic clock in milliseconds.
#[derive(Clone, Debug)]
pub(crate) struct Clocks {
    /// The polling interval for each peer in a small cluster. 0 disables polling.
    every_ms: u64,
    own_ms: i64,
    /// The number of clocks in the cluster, known or not.
    members: usize,
    peers: BTreeMap<NodeId, PeerClock>,
    /// No poll is due before this time, in monotonic nanoseconds. It spares every input a pass over the peers.
    none_due_until_ns: u64,
    /// The peers' offsets, ascending.
    others_ms: Vec<i64>,
    planted: Option<Planted>,
}

#[derive(Clone, Debug, Default)]
struct PeerClock {
    /// When the next poll is due, in monotonic nanoseconds. `None` while the peer is down.
    due_ns: Option<u64>,
    /// When the pending poll was sent. This is also its token.
    asked_ns: Option<u64>,
    ahead_ms: Option<i64>,
}

impl Clocks {
    pub(crate) fn new(every_ms: u64, members: usize, planted: Option<Planted>) -> Clocks {
        let (peers, others_ms) = (BTreeMap::new(), Vec::new());
        Clocks { every_ms, own_ms: 0, members, peers, none_due_until_ns: 0, others_ms, planted }
    }

    /// Samples the local wall clock. If it has jumped, all peers are polled again.
    pub(crate) fn tick(&mut self, now: Now) {
        let own_ms = ahead_ms(now);
        if own_ms.abs_diff(self.own_ms) > BOUND_MS {
            let due = self.peers.values_mut().filter_map(|peer| peer.due_ns.as_mut());
            due.for_each(|due_ns| *due_ns = now.mono_ns);
            self.none_due_until_ns = 0;
        }
        self.own_ms = own_ms;
    }

    pub(crate) fn on_peer_up(&mut self, now: Now, node: NodeId) {
        if self.every_ms > 0 {
            let peer = self.peers.entry(node).or_default();
            (peer.due_ns, peer.asked_ns) = (Some(now.mono_ns), None);
            self.none_due_until_ns = 0;
        }
    }

    pub(crate) fn on_peer_down(&mut self, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node) {
            (peer.due_ns, peer.asked_ns) = (None, None);
        }
    }

    /// The peers to poll now, each with the poll's token. Polls need no timer: this runs on every input, and an idle node does not use the
    /// time.
    pub(crate) fn take_due(&mut self, now: Now) -> Vec<(NodeId, u64)> {
        if now.mono_ns < self.none_due_until_ns {
            return Vec::new();
        }
        let again_ns = now.after_ms(self.every_ms.min(limits::ASK_CLOCK_AGAIN_MS));
        let is_due = |peer: &PeerClock| peer.due_ns.is_some_and(|due_ns| due_ns <= now.mono_ns);
        let due = self.peers.iter_mut().filter(|(_, peer)| is_due(peer));
        let asked = due.map(|(node, peer)| {
            (peer.due_ns, peer.asked_ns) = (Some(again_ns), Some(now.mono_ns));
            (*node, now.mono_ns)
        });
        let asked = asked.collect();
        let next_ns = self.peers.values().filter_map(|peer| peer.due_ns).min();
        self.none_due_until_ns = next_ns.unwrap_or(u64::MAX);
        asked
    }

    /// Records a peer's time. Returns false if the token belongs to no pending poll.
    pub(crate) fn receive(&mut self, now: Now, from: NodeId, token: u64, wall_ms: u64) -> bool {
        // Scaling by the number of clocks known so far staggers the polls of peers that came up together.
        let every_ms = stretched_ms(self.every_ms, self.known());
        let Some(peer) = self.peers.get_mut(&from) else { return false };
        let Some(asked_ns) = peer.asked_ns.filter(|asked_ns| *asked_ns == token) else {
            return false;
        };
        let took_ns = now.mono_ns.saturating_sub(asked_ns);
        peer.asked_ns = None;
        if took_ns <= BOUND_MS * NS_PER_MS {
            let then = Now { mono_ns: asked_ns + took_ns / 2, wall_ms };
            peer.ahead_ms = Some(ahead_ms(then));
            peer.due_ns = Some(now.after_ms(every_ms));
            self.none_due_until_ns = 0;
            self.sort();
        }
        true
    }

    /// Notes the number of members, and forgets the clocks of nodes that have left the cluster.
    pub(crate) fn keep(&mut self, members: usize, is_member: impl Fn(NodeId) -> bool) {
        self.members = members;
        self.peers.retain(|node, _| is_member(*node));
        self.sort();
    }

    fn sort(&mut self) {
        self.others_ms = self.peers.values().filter_map(|peer| peer.ahead_ms).collect();
        self.others_ms.sort_unstable();
    }

    pub(crate) fn known(&self) -> usize {
        self.others_ms.len()
    }

    /// Whether this node has peers, but none has told it the time yet.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        !self.peers.is_empty() && self.others_ms.is_empty()
    }

    /// Whether the clocks of further members could not move cluster time far. That takes a majority of all clocks, whose bounds agree.
    pub(crate) fn is_settled(&self) -> bool {
        let clocks = self.known() + 1;
        let (low_ms, high_ms) = self.bounds(self.own_ms);
        let is_majority = clocks > self.members / 2;
        clocks >= self.members || is_majority && low_ms.abs_diff(high_ms) <= 2 * BOUND_MS
    }

    /// Converts the local time `now` to the cluster time that decides whether a value has expired.
    pub(crate) fn time(&self, now: Now) -> Now {
        let own_ms = ahead_ms(now);
        Now { wall_ms: wall_ms(now, unless_near(own_ms, self.middle(own_ms).0)), ..now }
    }

    /// Converts the local time `now` to the lower of [`Clocks::bounds_ms`].
    pub(crate) fn earliest(&self, now: Now) -> Now {
        let own_ms = ahead_ms(now);
        Now { wall_ms: wall_ms(now, unless_near(own_ms, self.bounds(own_ms).0)), ..now }
    }

    /// The later median. A new value's TTL starts then.
    pub(crate) fn written_ms(&self, now: Now) -> u64 {
        wall_ms(now, unless_near(self.own_ms, self.middle(self.own_ms).1))
    }

    /// The earliest and the latest time that it may be, if fewer than half of the clocks of all members are wrong.
    ///
    /// The wrong ones may be most of those that are known, as when a machine with several nodes starts while another is down. Each unknown
    /// clock therefore widens the range by one known clock. With all clocks known, these are [`Clocks::time`] and [`Clocks::written_ms`].
    pub(crate) fn bounds_ms(&self, now: Now) -> (u64, u64) {
        let (low_ms, high_ms) = self.bounds(self.own_ms);
        let time = |clock_ms| wall_ms(now, unless_near(self.own_ms, clock_ms));
        (time(low_ms), time(high_ms))
    }

    /// The timestamp for a last-write-wins write: the plausible time that is closest to the local clock.
    pub(crate) fn stamp_ms(&self, now: Now) -> u64 {
        wall_ms(now, self.own_ms - self.off_ms())
    }

    /// The local wall clock, uncorrected.
    pub(crate) fn own_wall_ms(&self, now: Now) -> u64 {
        wall_ms(now, self.own_ms)
    }

    /// How far the local clock is ahead of cluster time; negative if behind. 0 if it agrees, or if it is unknown which clocks are wrong.
    pub(crate) fn off_ms(&self) -> i64 {
        self.beyond_middle(self.own_ms)
    }

    /// Like [`Clocks::off_ms`], for a peer's clock.
    pub(crate) fn peer_off_ms(&self, node: NodeId) -> i64 {
        let known = self.peers.get(&node).and_then(|peer| peer.ahead_ms);
        known.map_or(0, |clock_ms| self.beyond_middle(clock_ms))
    }

    fn beyond_middle(&self, clock_ms: i64) -> i64 {
        let (low_ms, high_ms) = self.middle(self.own_ms);
        clock_ms.saturating_sub(unless_near(clock_ms, clock_ms.clamp(low_ms, high_ms)))
    }

    /// The lower and upper median of all clocks, including `own_ms`. They are equal for an odd number of clocks.
    fn middle(&self, own_ms: i64) -> (i64, i64) {
        let others = self.others_ms.len();
        (self.at(others / 2, own_ms), self.at(others.div_ceil(2), own_ms))
    }

    /// The known clocks between which the median of all members' clocks lies, if a majority of them is known.
    fn bounds(&self, own_ms: i64) -> (i64, i64) {
        let last = self.known();
        let half = self.members.max(last + 1) / 2;
        (self.at(last.saturating_sub(half), own_ms), self.at(last.min(half), own_ms))
    }

    /// The clock at `place` if `own_ms` were inserted into the sorted list of the others.
    fn at(&self, place: usize, own_ms: i64) -> i64 {
        if Planted::OwnClockTrusted.is_armed(self.planted) {
            return own_ms;
        }
        let below = place.checked_sub(1).and_then(|place| self.others_ms.get(place));
        let above = self.others_ms.get(place);
        own_ms.clamp(*below.unwrap_or(&i64::MIN), *above.unwrap_or(&i64::MAX))
    }
}

/// Returns `own_ms` if it is within the skew limit of `other_ms`, and `other_ms` otherwise.
const fn unless_near(own_ms: i64, other_ms: i64) -> i64 {
    if own_ms.abs_diff(other_ms) <= BOUND_MS { own_ms } else { other_ms }
}

/// The offset of the wall clock from the monotonic clock.
fn ahead_ms(now: Now) -> i64 {
    let ms = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
    ms(now.wall_ms) - ms(now.mono_ns / NS_PER_MS)
}

fn wall_ms(now: Now, ahead_ms: i64) -> u64 {
    (now.mono_ns / NS_PER_MS).saturating_add_signed(ahead_ms)
}

#[cfg(test)]
mod tests {
    use kvorum_ring::NodeId;
    use kvorum_store::Now;

    use super::{BOUND_MS, Clocks};

    const EVERY_MS: u64 = 10_000;
    const WALL_MS: u64 = 1_700_000_000_000;

    fn at(ms: u64, wrong_ms: i64) -> Now {
        Now { mono_ns: ms * 1_000_000, wall_ms: (WALL_MS + ms).saturating_add_signed(wrong_ms) }
    }

    /// A node's clock state after it has polled its peers. The arguments are the errors of the clocks.
    fn clocks(members: usize, own_ms: i64, others_ms: &[i64]) -> Clocks {
        let mut clocks = Clocks::new(EVERY_MS, members, None);
        clocks.tick(at(0, own_ms));
        (1..).zip(others_ms).for_each(|(node, _)| clocks.on_peer_up(at(0, own_ms), NodeId(node)));
        for ((node, token), other_ms) in clocks.take_due(at(0, own_ms)).into_iter().zip(others_ms) {
            assert!(clocks.receive(at(0, own_ms), node, token, at(0, *other_ms).wall_ms));
        }
        clocks
    }

    #[test]
    fn the_bounds_contain_the_true_time_whichever_majority_is_known() {
        for members in 3..8 {
            let most_wrong = (members - 1) / 2;
            for known in members / 2 + 1..=members {
                for (wrong, wrong_ms) in (0..=most_wrong).flat_map(|it| [(it, 9_000), (it, -9_000)])
                {
                    let mut all = vec![0; known];
                    all[..wrong].fill(wrong_ms);
                    let now = at(0, all[0]);
                    let (earliest, latest) = clocks(members, all[0], &all[1..]).bounds_ms(now);
                    assert!((earliest..=latest).contains(&WALL_MS), "{all:?} of {members}");
                    assert!(known < members || earliest == latest, "{all:?} of {members}");
                }
            }
        }
    }

    #[test]
    fn fewer_than_half_of_the_clocks_decide_nothing() {
        for nodes in 3..8 {
            let wrong = (nodes - 1) / 2;
            for wrong_ms in [i64::MIN / 4, -5_000, 5_000, i64::MAX / 4] {
                for first in 0..nodes {
                    let is_wrong = |node: usize| (node + nodes - first) % nodes < wrong;
                    let all: Vec<i64> =
                        (0..nodes).map(|node| if is_wrong(node) { wrong_ms } else { 0 }).collect();
                    let clocks = clocks(nodes, all[0], &all[1..]);
                    let now = at(0, all[0]);
                    let told =
                        [clocks.time(now).wall_ms, clocks.written_ms(now), clocks.stamp_ms(now)];
                    assert_eq!(told, [WALL_MS; 3], "{all:?}");
                }
            }
        }
    }

    #[test]
    fn the_time_is_settled_once_a_majority_of_the_members_agrees() {
        const WRONG_MS: i64 = 3_600_000;
        assert!(clocks(1, WRONG_MS, &[]).is_settled());
        assert!(!clocks(3, WRONG_MS, &[]).is_settled());
        assert!(!clocks(3, WRONG_MS, &[0]).is_settled());
        assert!(clocks(3, 0, &[0]).is_settled() && !clocks(4, 0, &[0]).is_settled());
        assert!(clocks(2, WRONG_MS, &[0]).is_settled(), "no further clock will come");
        assert!(!clocks(5, WRONG_MS, &[WRONG_MS, 0]).is_settled(), "two more may be right");
        assert!(clocks(5, WRONG_MS, &[0, 0, 0]).is_settled());
    }

    #[test]
    fn an_answer_counts_for_its_question_alone_and_only_if_it_came_soon() {
        let (mut clocks, peer) = (Clocks::new(EVERY_MS, 2, None), NodeId(1));
        clocks.on_peer_up(at(0, 0), peer);
        let asked = clocks.take_due(at(0, 0));
        assert_eq!(asked, [(peer, 0)]);
        assert!(
            !clocks.receive(at(1, 0), peer, 7, WALL_MS)
                && !clocks.receive(at(1, 0), NodeId(2), 0, 1)
        );
        assert!(clocks.receive(at(BOUND_MS + 1, 0), peer, 0, WALL_MS), "it was the answer");
        assert_eq!(clocks.known(), 0, "and came too late");
        let asked = clocks.take_due(at(BOUND_MS + 1, 0));
        assert!(clocks.receive(at(BOUND_MS + 401, 0), peer, asked[0].1, WALL_MS));
        assert!(!clocks.receive(at(BOUND_MS + 402, 0), peer, asked[0].1, 1), "a second copy");
        assert_eq!(clocks.known(), 1);
        assert_eq!(clocks.take_due(at(BOUND_MS + 400 + EVERY_MS, 0)), []);
        assert_eq!(clocks.take_due(at(BOUND_MS + 401 + EVERY_MS, 0)).len(), 1);
    }
}
