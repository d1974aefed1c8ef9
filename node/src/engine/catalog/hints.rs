//! Checks that this node holds no quorum hint of a closed bucket.
//!
//! Such a hint may be an acknowledged write that no owner has yet, so a listing would call the bucket empty. Hints for lost nodes and for
//! the deletion's absent node do not count: they would block every deletion during an outage. `deletion.rs` says why that is safe.
//!
//! During a layout change, such a write may also have become a record of a node that listings do not ask: a future or a former owner. So
//! the node then checks next that it holds no value of the bucket at all.

use kvorum_protocol::{BucketName, RecordKey};
use kvorum_ring::{ClassId, NodeId};
use kvorum_store::{StoreEvent, StoreRequest};

use crate::engine::catalog::records::Walk;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::planted::Planted;
use crate::limits;
use crate::peer_message::PeerMessage;

#[derive(Clone)]
pub(super) struct HintCheck {
    pub(super) bucket: BucketName,
    pub(super) class: ClassId,
    /// The node that the deletion's coordinator cannot reach.
    pub(super) absent: Option<NodeId>,
    /// The node that has asked, and its machine.
    pub(super) asker: (NodeId, u64),
}

impl HintCheck {
    fn list(turn: &mut Turn<'_>, after: Option<RecordKey>) -> Progress {
        let (token, limit) = (turn.token, turn.shrink.size(limits::HINT_PAGE));
        turn.store(StoreRequest::AllHints { token, after, limit });
        Progress::Waiting
    }

    /// Whether a hint for this owner must be delivered before the bucket is listed.
    fn must_deliver_to(&self, turn: &Turn<'_>, owner: NodeId) -> bool {
        if Planted::HintCheckByOwnLinks.is_armed(turn.planted) {
            return turn.reaches(owner);
        }
        Some(owner) != self.absent && !turn.view.epoch.gone.contains(&owner)
    }

    fn report(&self, turn: &mut Turn<'_>, is_clear: bool) -> Progress {
        let (node, token) = self.asker;
        let (count, revision) = (is_clear.then_some(0), turn.view.position().revision);
        turn.send_to_any(node, token, PeerMessage::Floor { count, revision });
        Progress::Done
    }
}

impl Machine for HintCheck {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        HintCheck::list(turn, None)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        let StoreEvent::AllHints { mut hints, best_effort, more, .. } = event else {
            return self.report(turn, false);
        };
        let is_due = |(key, targets): &(RecordKey, Vec<NodeId>)| {
            // A hint lists no targets until the store has read it.
            let may_be_due =
                targets.is_empty() || targets.iter().any(|it| self.must_deliver_to(turn, *it));
            key.bucket == self.bucket && !best_effort.contains(key) && may_be_due
        };
        if hints.iter().any(is_due) && !Planted::DeletionIgnoresHints.is_armed(turn.planted) {
            return self.report(turn, false);
        }
        match hints
            .pop()
            .filter(|_| more && !Planted::HintCheckEndsAfterPage.is_armed(turn.planted))
        {
            Some((last, _)) => HintCheck::list(turn, Some(last)),
            None if turn.view.epoch.is_resting()
                || Planted::DeletionIgnoresMoves.is_armed(turn.planted) =>
            {
                self.report(turn, true)
            }
            None => {
                let walk = Walk::for_values(self.bucket.clone(), self.class, self.asker);
                turn.replace_with(Box::new(walk))
            }
        }
    }

    /// The question is asked again in the new epoch.
    fn on_epoch(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Done
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}
