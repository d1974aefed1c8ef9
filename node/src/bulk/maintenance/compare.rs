//! Compares this node's placements with those of a peer, to find the uploads that need a visit.
//!
//! The peer reports the sums of its placements for the 64 children of a range. Where a sum differs, the range is split again, until this
//! node's placements in it are few enough to send. An upload differs if the peer has another placement or none. So the cost follows the
//! number of differences. A wiped disk, an old disk image and a removed file all appear as differences.
//!
//! A *check* needs a comparison with every peer that began after the check did. It marks the differences as unchecked, so status and
//! readiness wait for their visits. The periodic comparisons only schedule visits.

use std::collections::BTreeSet;

use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::bulk::message::{BulkMessage, KeyRange, NamedPlacement, UploadName};
use crate::bulk::task::{Holders, Progress, Task, Turn};
use crate::limits;

/// The comparisons that are outstanding.
#[derive(Clone, Debug, Default)]
pub(crate) struct Comparisons {
    /// The number of the latest check.
    check: u64,
    /// The peers that this check has yet to compare with.
    unchecked: BTreeSet<NodeId>,
    /// The peers whose periodic comparison is due.
    due: BTreeSet<NodeId>,
    running: BTreeSet<NodeId>,
    /// When failed comparisons are repeated, in monotonic nanoseconds.
    retry_ns: u64,
}

impl Comparisons {
    pub(crate) fn begin_check(&mut self, peers: BTreeSet<NodeId>) {
        self.check += 1;
        self.unchecked = peers;
    }

    pub(crate) fn schedule(&mut self, peers: BTreeSet<NodeId>) {
        self.due = peers;
    }

    /// Whether the latest check has yet to compare with a peer, reachable or not.
    pub(crate) fn is_checking(&self) -> bool {
        !self.unchecked.is_empty()
    }

    /// The number of reachable peers that the check waits for. The values of the others count as at risk until they return.
    pub(crate) fn awaited(&self, peers: &Holders) -> u64 {
        self.unchecked.intersection(&peers.up).count() as u64
    }

    fn next_peer(&self, peers: &Holders) -> Option<NodeId> {
        let mut wanted = self.unchecked.iter().chain(&self.due).copied();
        wanted.find(|peer| peers.up.contains(peer) && !self.running.contains(peer))
    }

    pub(crate) fn next_ns(&self, peers: &Holders) -> Option<u64> {
        self.next_peer(peers).map(|_| self.retry_ns)
    }

    /// The comparison to start now.
    pub(crate) fn next(&mut self, now: Now, peers: &Holders) -> Option<Compare> {
        let peer = self.next_peer(peers).filter(|_| now.mono_ns >= self.retry_ns)?;
        self.due.remove(&peer);
        self.running.insert(peer);
        Some(Compare {
            peer,
            check: self.check,
            is_of_check: self.unchecked.contains(&peer),
            ranges: vec![KeyRange::ALL],
            range: KeyRange::ALL,
            asked: 0,
        })
    }
}

pub(crate) struct Compare {
    peer: NodeId,
    /// The latest check when this began, and whether that check waits for the result.
    check: u64,
    is_of_check: bool,
    /// The ranges that are still to compare, and the one of the open request.
    ranges: Vec<KeyRange>,
    range: KeyRange,
    /// Requests sent so far. Each has its own number, so a duplicate reply is not mistaken for the next one.
    asked: u32,
}

impl Compare {
    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        let comparisons = turn.holder.comparisons_mut();
        // The peer's answers may be older than the event that has caused the new check.
        if comparisons.check != self.check {
            comparisons.running.remove(&self.peer);
            return Progress::Done;
        }
        let Some(range) = self.ranges.pop() else {
            comparisons.running.remove(&self.peer);
            comparisons.unchecked.remove(&self.peer);
            return Progress::Done;
        };
        let shared = || turn.holder.inventory().shared_with(self.peer, range);
        let is_long = shared().nth(turn.options.listed_placements).is_some();
        let question = if is_long && range.depth < KeyRange::MAX_DEPTH {
            BulkMessage::Summarize(range)
        } else {
            BulkMessage::Compare { placements: shared().collect() }
        };
        (self.range, self.asked) = (range, self.asked + 1);
        turn.ask(self.peer, self.asked, question);
        *turn.alarm_ns = turn.now.after_ms(limits::UPLOAD_LOOKUP_MS.into());
        Progress::Waiting
    }

    fn note_differences(&self, turn: &mut Turn<'_>, uploads: Vec<UploadName>) {
        for upload in uploads {
            if self.is_of_check {
                turn.holder.mark_unchecked(upload);
            } else {
                turn.holder.inventory_mut().make_urgent(upload);
            }
        }
    }

    /// The peer has no placement in this range.
    fn note_empty(&self, turn: &mut Turn<'_>, range: KeyRange) {
        let shared = turn.holder.inventory().shared_with(self.peer, range);
        let uploads = shared.map(|NamedPlacement { upload, .. }| upload).collect();
        self.note_differences(turn, uploads);
    }

    fn compare_sums(&mut self, turn: &mut Turn<'_>, theirs: &[u64]) {
        let ours = turn.holder.inventory().sums(self.peer, self.range);
        for ((child, ours), theirs) in self.range.children().zip(ours).zip(theirs) {
            if ours == *theirs || ours == 0 {
                continue;
            }
            if *theirs == 0 {
                self.note_empty(turn, child);
            } else {
                self.ranges.push(child);
            }
        }
    }

    fn fail(&self, turn: &mut Turn<'_>) -> Progress {
        let retry_ns = turn.now.after_ms(limits::AGAIN_MS);
        let comparisons = turn.holder.comparisons_mut();
        comparisons.running.remove(&self.peer);
        comparisons.retry_ns = retry_ns;
        Progress::Done
    }
}

impl Task for Compare {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !turn.peers.knows_placements(turn.view, self.peer) {
            self.note_empty(turn, KeyRange::ALL);
            self.ranges.clear();
        }
        self.advance(turn)
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        _from: NodeId,
        _number: u32,
        answer: BulkMessage,
    ) -> Progress {
        match answer {
            BulkMessage::Summary { sums }
                if sums.len() == KeyRange::CHILDREN && self.range.can_be_split() =>
            {
                self.compare_sums(turn, &sums);
            }
            BulkMessage::Differing { uploads } => self.note_differences(turn, uploads),
            _ => return self.fail(turn),
        }
        self.advance(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.fail(turn)
    }
}
