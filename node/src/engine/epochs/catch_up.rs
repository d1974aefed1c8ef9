//! Compares the epoch and the catalog of each incoming frame with this node's, and makes the node that lags catch up.
//!
//! A different epoch stops all exchange of records. A different revision of the catalog stops only what depends on it: Paxos, the votes of
//! `consensus` buckets, and the requests and records of a bucket that is unknown here. Requests for other buckets never wait for an edit.

use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::catalog::{DEFAULT_BUCKET, Position, Update};
use crate::engine::Engine;
use crate::engine::planted::Planted;
use crate::epoch::Decree;
use crate::limits;
use crate::peer_message::{PeerFrame, PeerMessage};

impl Engine {
    /// Sends this node's epoch number and position to a peer, so that the node that lags catches up.
    pub(in crate::engine) fn greet(&mut self, node: NodeId) {
        if self.view.epoch.number > 0 {
            self.send(node, 0, PeerMessage::Hello);
        }
    }

    /// Returns the frame if it may be handled now.
    pub(in crate::engine) fn check_frame(
        &mut self,
        now: Now,
        from: NodeId,
        frame: PeerFrame,
    ) -> Option<PeerFrame> {
        let epoch = &self.view.epoch;
        let is_same_epoch = frame.epoch == epoch.number && !epoch.gone.contains(&from);
        if is_same_epoch && !self.peers.has_confirmed_epoch {
            self.peers.has_confirmed_epoch = epoch.layout.member(from).is_some();
        }
        if is_same_epoch && frame.catalog == self.view.position() {
            return Some(frame);
        }
        // A node of this cluster that has no catalog is in an earlier epoch.
        let should_have_catalog = self.view.catalog.is_some() && frame.epoch >= epoch.number;
        let has_conflict = match frame.catalog.id {
            0 => should_have_catalog,
            _ => self.is_foreign(frame.catalog),
        };
        if has_conflict {
            self.note_conflict(now, from);
            return None;
        }
        match is_same_epoch {
            true => self.check_position(now, from, frame),
            false => self.check_epoch(now, from, frame),
        }
    }

    fn check_epoch(&mut self, now: Now, from: NodeId, frame: PeerFrame) -> Option<PeerFrame> {
        let epoch = self.view.epoch.clone();
        let is_gone = epoch.gone.contains(&from);
        let is_telling = matches!(frame.message, PeerMessage::Epoch { .. });
        let is_ahead = frame.epoch > epoch.number && !is_gone;
        let is_stalled = is_ahead && self.epochs.is_stalled(now);
        let has_edits = is_stalled && frame.catalog.revision > self.epochs.kept.position().revision;
        let is_news = !is_ahead || frame.epoch > self.epochs.kept.epoch.number || has_edits;
        if is_news && !is_telling && self.epochs.may_tell(now, from) {
            let message = match is_ahead {
                true => PeerMessage::Hello,
                false => PeerMessage::Epoch { epoch, catalog: self.update_from(frame.catalog) },
            };
            self.send(from, 0, message);
        }
        match &frame.message {
            PeerMessage::AskFloor { .. } if is_stalled => {
                self.send(from, frame.token, PeerMessage::Stalled);
                return None;
            }
            // It is refused, so that its sender can try another owner.
            PeerMessage::Forward { request, .. }
                if is_stalled
                    && request.bucket().is_some()
                    && self.epochs.kept.epoch.number > self.view.epoch.number =>
            {
                return Some(frame);
            }
            // This node may have asked the wrong owners. It must not answer with the report, unless it cannot adopt the newer epoch.
            PeerMessage::Explained { .. } if is_ahead && !is_stalled => {
                return self.park(from, frame);
            }
            _ => {}
        }
        if is_ahead && frame.message.awaits_epoch() {
            return self.park(from, frame);
        }
        let is_heard = !frame.message.is_of_epoch()
            || !is_ahead && Planted::ReadsOldEpoch.is_armed(self.options.planted);
        (is_heard && !is_gone).then_some(frame)
    }

    fn check_position(&mut self, now: Now, from: NodeId, frame: PeerFrame) -> Option<PeerFrame> {
        if frame.catalog.revision > self.view.position().revision {
            let is_telling =
                matches!(frame.message, PeerMessage::Edits { .. } | PeerMessage::Epoch { .. });
            let is_news = frame.catalog.revision > self.epochs.kept.position().revision;
            if is_news && !is_telling && self.epochs.may_tell(now, from) {
                self.send(from, 0, PeerMessage::Hello);
            }
            return match self.awaits_catalog(now, &frame.message) {
                true => self.park(from, frame),
                false => Some(frame),
            };
        }
        // Other requests are answered, and the answer's position makes their sender ask.
        let is_proposal = matches!(frame.message, PeerMessage::Propose { .. });
        if (is_proposal || frame.message == PeerMessage::Hello)
            && self.epochs.may_tell(now, from)
            && let Some(catalog) = self.update_from(frame.catalog)
        {
            self.send(from, 0, PeerMessage::Edits { catalog });
        }
        (!is_proposal).then_some(frame)
    }

    /// Whether this node must adopt the sender's catalog before it handles a message.
    fn awaits_catalog(&self, now: Now, message: &PeerMessage) -> bool {
        let is_unknown = |bucket| self.view.in_catalog(bucket).is_none();
        match message {
            // Their senders would wait until their deadlines. Both handlers allow for a catalog that lags.
            PeerMessage::AskFloor { .. } | PeerMessage::Forward { .. }
                if self.epochs.is_stalled(now) =>
            {
                false
            }
            PeerMessage::Propose { .. }
            | PeerMessage::AskPosition
            | PeerMessage::AskFloor { .. }
            | PeerMessage::Confirm { .. }
            | PeerMessage::Accept { .. } => true,
            PeerMessage::Fetch { key, digest_only: true, .. } => {
                is_unknown(&key.bucket) || self.view.is_consensus(&key.bucket)
            }
            PeerMessage::Forward { request, .. } => request.bucket().is_some_and(is_unknown),
            _ if Planted::StoresUnknownBucket.is_armed(self.options.planted) => false,
            // A node drops only the records of buckets that it has known, and its next catalog may already lack this one.
            PeerMessage::Replicate { key, .. } | PeerMessage::Deliver { key, .. } => {
                is_unknown(&key.bucket)
            }
            PeerMessage::Hold { held, .. } => is_unknown(&held.key.bucket),
            // The answers of anti-entropy and rebuilds may have records of any bucket.
            PeerMessage::Answered { .. } => true,
            _ => false,
        }
    }

    fn park(&mut self, from: NodeId, frame: PeerFrame) -> Option<PeerFrame> {
        if self.epochs.parked.len() < self.options.shrink.size(limits::PARKED_FRAMES) {
            self.epochs.parked.push_back((from, frame));
        }
        None
    }

    fn update_from(&self, position: Position) -> Option<Box<Update>> {
        let catalog = self.view.catalog.as_ref()?;
        let update = catalog.update_from(position);
        if Planted::NoSnapshotAtEdge.is_armed(self.options.planted)
            && matches!(update, Update::Snapshot { .. })
        {
            let revision = position.revision + 1;
            return Some(Box::new(catalog.update_from(Position { revision, ..position })));
        }
        Some(Box::new(update))
    }

    /// Records a chosen decree, or asks its sender for the edits that precede it.
    pub(super) fn learn(&mut self, now: Now, from: NodeId, decree: Decree) {
        if let Some(Update::Snapshot { catalog }) = &decree.catalog
            && self.is_foreign(catalog.position)
        {
            return self.note_conflict(now, from);
        }
        let is_learned =
            self.epochs.learn(self.me, decree, &self.view.buckets, self.options.planted);
        if !is_learned && from != self.me && self.epochs.may_tell(now, from) {
            self.send(from, 0, PeerMessage::Hello);
        }
    }

    /// Whether a catalog was started without this node's buckets and tokens. Adopting it would drop their records.
    fn is_foreign(&self, other: Position) -> bool {
        if let Some(own) = &self.epochs.kept.catalog {
            return own.position.id != other.id;
        }
        let has_buckets = self.view.buckets.keys().any(|name| name.as_str() != DEFAULT_BUCKET);
        !other.is_imported() && (has_buckets || !self.view.tokens.entries.is_empty())
    }

    fn note_conflict(&mut self, now: Now, node: NodeId) {
        if node != self.me && self.catalog.conflicts.insert(node) && self.peers.is_up(node) {
            // The peer may not have noticed yet.
            self.greet(node);
            self.on_peer_down(now, node);
        }
    }
}
