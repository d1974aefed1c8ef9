//! Fencing: after a change of a bucket, no coordinator with the earlier settings finds a majority of any partition's owners.
//!
//! The change waits until a majority of the owners of every partition has synced it. Each of them then refuses such coordinators. While
//! data is copied, only the old layout counts: requests need a majority there, and later epochs include the change. Lost owners never count.
//! If too few remain, all must answer. The fence is never weakened after a timeout; the outcome of the change is then unknown.
//!
//! Outside `consensus` buckets, any two nodes that hold records can acknowledge a write with a sloppy quorum. The deletion of such a bucket
//! therefore needs all of them but one. Otherwise they would take writes for the deleted bucket, which clients mean for its successor.
//! It needs all of them if the bucket has ever had W = 1, because the missing node may not know of a later change.
//! A coordinator that learns of the deletion during a request refuses that request itself, because its later frames look current.
//!
//! The change also waits briefly for the other responsive members, so that the next request usually meets no stale node.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{OwnerCause, OwnerFailure, Way};
use kvorum_protocol::{BucketName, RequestError};
use kvorum_ring::{ClassId, NodeId};

use crate::engine::Engine;
use crate::engine::cluster::quorum::Owners;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, small};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::replica::voted_bucket;
use crate::limits;
use crate::peer_message::{PeerMessage, ReplicaRefusal};

/// The owner's side.
impl Engine {
    /// Whether to refuse a request from a coordinator at this revision. In `consensus` buckets any change counts, and otherwise only a
    /// deletion.
    pub(in crate::engine) fn is_outdated(&self, message: &PeerMessage, revision: u64) -> bool {
        let view = &self.view;
        if revision >= view.position().revision
            || Planted::NoAcceptorCheck.is_armed(self.options.planted)
        {
            return false;
        }
        let bucket = match message {
            PeerMessage::Replicate { key, .. } | PeerMessage::Fetch { key, .. }
                if view.is_ending(&key.bucket) =>
            {
                Some(&key.bucket)
            }
            PeerMessage::Hold { held, .. } if view.is_ending(&held.key.bucket) => {
                Some(&held.key.bucket)
            }
            message => voted_bucket(view, message),
        };
        bucket.is_some_and(|bucket| view.has_changed_since(bucket, revision))
    }

    /// Whether the message may ask for a part in a client's quorum, in a bucket whose deletion this node may have forgotten. A read does
    /// not say whom it serves, so those of background tasks count too. These tasks retry.
    pub(in crate::engine) fn may_serve_deleted(&self, message: &PeerMessage) -> bool {
        let planted = self.options.planted;
        let bucket = match message {
            PeerMessage::Replicate { key, way: Way::Write, .. } => &key.bucket,
            PeerMessage::Hold { held, .. } => &held.key.bucket,
            _ if Planted::ReadsForgottenBucket.is_armed(planted) => return false,
            PeerMessage::Fetch { key, .. } => &key.bucket,
            PeerMessage::Scan { range, .. } => &range.bucket,
            _ => return false,
        };
        self.epochs.may_have_forgotten_deletion(self.me, &self.view.epoch, bucket)
            && !Planted::ForgottenDeletionIgnored.is_armed(planted)
    }

    /// Answers [`PeerMessage::Confirm`].
    pub(in crate::engine) fn confirm(
        &mut self,
        (to, token): (NodeId, u64),
        bucket: &BucketName,
        revision: u64,
    ) {
        let planted = self.options.planted;
        let is_outdated = self.view.has_changed_since(bucket, revision);
        let refusal = if is_outdated && !Planted::NoAcceptorCheck.is_armed(planted) {
            Some(ReplicaRefusal::Outdated)
        } else if !self.epochs.may_vote(self.me, &self.view.epoch, planted) {
            Some(ReplicaRefusal::Rebuilding)
        } else {
            None
        };
        self.send(to, token, PeerMessage::Confirmed { refusal });
    }
}

/// The owners of the first partition in which the nodes that `counts` selects are too few for a fence.
fn unfenced_owners(
    turn: &Turn<'_>,
    class: ClassId,
    counts: impl Fn(NodeId) -> bool,
) -> Option<Owners> {
    let epoch = &turn.view.epoch;
    let is_enough = |owners: &Owners| {
        let remaining = owners.iter().filter(|node| !epoch.gone.contains(node));
        let counted = remaining.clone().filter(|node| counts(**node)).count();
        2 * counted > owners.len() || counted == remaining.count()
    };
    if Planted::FenceByVoters.is_armed(turn.planted) {
        return Some(epoch.voters().into_iter().collect()).filter(|voters| !is_enough(voters));
    }
    if Planted::NoFence.is_armed(turn.planted) || epoch.people().into_iter().all(&counts) {
        return None;
    }
    let target = epoch.target().filter(|_| Planted::FenceByTarget.is_armed(turn.planted));
    let layout = target.unwrap_or(&epoch.layout);
    let lists = layout.partitions().partitions().filter_map(|it| layout.preference(class, it));
    lists.map(|list| list.owners().collect()).find(|owners| !is_enough(owners))
}

/// Fails if too few owners are reachable for a fence. A change that is refused here has not been applied.
pub(super) fn check_reachable(turn: &Turn<'_>, class: ClassId) -> Result<(), RequestError> {
    let Some(owners) = unfenced_owners(turn, class, |node| turn.reaches(node)) else {
        return Ok(());
    };
    Err(too_few_reachable(&owners, owners.len() / 2 + 1, |node| turn.reaches(node)))
}

/// Whether a bucket has or once had W = 1.
pub(super) fn is_single_copy(turn: &Turn<'_>, bucket: &BucketName) -> bool {
    turn.view.catalog.as_ref().is_some_and(|catalog| catalog.single_copy_buckets.contains(bucket))
        && !Planted::DeletionForgetsSingleCopy.is_armed(turn.planted)
}

/// How many nodes may miss the deletion of a bucket, because they are too few to acknowledge its writes.
fn tolerated_absences(turn: &Turn<'_>, bucket: &BucketName) -> usize {
    if is_single_copy(turn, bucket) { 0 } else { 1 }
}

/// Whether the nodes that hold records, and that `counts` does not select, may be enough for a sloppy quorum in this bucket.
fn leaves_sloppy_quorum(
    turn: &Turn<'_>,
    bucket: &BucketName,
    counts: impl Fn(NodeId) -> bool,
) -> bool {
    let others = turn.view.epoch.people().into_iter().filter(|node| !counts(*node));
    others.count() > tolerated_absences(turn, bucket)
        && !Planted::DeletionLeavesSloppyQuorum.is_armed(turn.planted)
}

/// Fails if too few nodes are reachable for a fence [with hints](Fence::with_hints_of).
pub(super) fn check_no_sloppy_quorum(
    turn: &Turn<'_>,
    bucket: &BucketName,
) -> Result<(), RequestError> {
    if !leaves_sloppy_quorum(turn, bucket, |node| turn.reaches(node)) {
        return Ok(());
    }
    let nodes = Vec::from_iter(turn.view.epoch.people());
    Err(too_few_reachable(&nodes, nodes.len() - tolerated_absences(turn, bucket), |node| {
        turn.reaches(node)
    }))
}

/// The refusal of a request that needs more of `nodes` than this node `reaches`.
pub(super) fn too_few_reachable(
    nodes: &[NodeId],
    needed: usize,
    reaches: impl Fn(NodeId) -> bool,
) -> RequestError {
    let unreachable = nodes.iter().filter(|node| !reaches(**node));
    let causes: Vec<OwnerFailure> = unreachable
        .map(|node| OwnerFailure { node: *node, cause: OwnerCause::Unreachable })
        .collect();
    let (needed, got) = (small(needed), small(nodes.len() - causes.len()));
    RequestError::Unavailable { needed, got, causes }
}

/// Waits until the members have adopted a revision. It ends with [`ChildOutcome::Fenced`], [`ChildOutcome::Blocked`] or
/// [`ChildOutcome::Failed`].
#[derive(Clone)]
pub(super) struct Fence {
    revision: u64,
    /// The class whose owners are needed. With `None`, no node is.
    class: Option<ClassId>,
    /// A closed bucket for which the owners also report the highest revision of its keys.
    floor_of: Option<BucketName>,
    floor: u64,
    /// Every reachable member must confirm, because any of them may hold hints of that bucket. At most one may be unreachable.
    needs_all: bool,
    /// Hints for this node do not count.
    absent: Option<NodeId>,
    confirmed: BTreeSet<NodeId>,
    /// Nodes that could not read that bucket, or hold hints of it.
    failed: BTreeSet<NodeId>,
    /// Nodes that have answered without adopting the revision, each with whether it could check its hints.
    stalled: BTreeMap<NodeId, bool>,
    /// When to stop waiting for the nodes that are not needed.
    patience_ns: u64,
    deadline_ns: u64,
}

impl Fence {
    /// This node must have adopted the revision.
    pub(super) fn new(revision: u64, class: Option<ClassId>, deadline_ns: u64) -> Fence {
        Fence {
            revision,
            class,
            floor_of: None,
            floor: 0,
            needs_all: false,
            absent: None,
            confirmed: BTreeSet::new(),
            failed: BTreeSet::new(),
            stalled: BTreeMap::new(),
            patience_ns: 0,
            deadline_ns,
        }
    }

    /// Also collects the floor of a closed bucket. Every acknowledged revision of a key is on one of the owners that the fence needs.
    pub(super) fn with_floor_of(self, bucket: BucketName) -> Fence {
        Fence { floor_of: Some(bucket), ..self }
    }

    /// Also has every reachable member check its hints of a closed bucket, except those for the `absent` node.
    pub(super) fn with_hints_of(self, bucket: BucketName, absent: Option<NodeId>) -> Fence {
        Fence { needs_all: true, absent, ..self.with_floor_of(bucket) }
    }

    pub(super) fn begin(self, turn: &mut Turn<'_>) {
        turn.start(0, Kind::Background, Box::new(self));
    }

    fn is_awaited(&self, turn: &Turn<'_>, node: NodeId) -> bool {
        turn.reaches(node)
            && !self.confirmed.contains(&node)
            && !self.failed.contains(&node)
            && !self.stalled.contains_key(&node)
    }

    fn ask(&mut self, turn: &mut Turn<'_>) -> Progress {
        let message = match self.floor_of.clone() {
            Some(bucket) => PeerMessage::AskFloor { bucket, absent: self.absent },
            None => PeerMessage::AskPosition,
        };
        for member in &turn.view.members {
            if self.is_awaited(turn, member.id) {
                turn.send_to_any(member.id, turn.token.0, message.clone());
            }
        }
        let again_ns = match turn.now.mono_ns < self.patience_ns {
            true => self.patience_ns,
            false => turn.now.after_ms(turn.shrink.interval_ms(limits::ASK_AGAIN_MS)),
        };
        turn.wake_at(again_ns.min(self.deadline_ns));
        self.advance(turn)
    }

    fn advance(&self, turn: &mut Turn<'_>) -> Progress {
        let members = turn.view.members.iter().map(|member| member.id);
        let awaited: Vec<NodeId> = members.filter(|node| self.is_awaited(turn, *node)).collect();
        let is_late = turn.now.mono_ns >= self.deadline_ns;
        if self.needs_all {
            if let Some(node) = self.failed.first()
                && !Planted::FenceIgnoresFailure.is_armed(turn.planted)
            {
                return blocked(turn, *node, OwnerCause::Undelivered);
            }
            if is_late && !awaited.is_empty() {
                return turn.finish(ChildOutcome::Failed);
            }
            if let Some((node, _)) = self.stalled.iter().find(|(_, is_checked)| !**is_checked) {
                return blocked(turn, *node, OwnerCause::Stalled);
            }
        }
        let is_patient = turn.now.mono_ns < self.patience_ns;
        if awaited.iter().any(|node| self.needs_all || is_patient && turn.prefers(*node)) {
            return Progress::Waiting;
        }
        let sloppy_bucket = self.floor_of.as_ref().filter(|_| self.needs_all);
        let suffice = |counts: &dyn Fn(NodeId) -> bool| {
            self.class.is_none_or(|class| unfenced_owners(turn, class, counts).is_none())
                && !sloppy_bucket.is_some_and(|bucket| leaves_sloppy_quorum(turn, bucket, counts))
        };
        if suffice(&|node| self.confirmed.contains(&node)) {
            return turn.finish(ChildOutcome::Fenced { floor: self.floor });
        }
        let can_confirm = |node| self.confirmed.contains(&node) || self.is_awaited(turn, node);
        if !is_late && suffice(&can_confirm) {
            return Progress::Waiting;
        }
        match self.stalled.keys().find(|node| !self.confirmed.contains(node)) {
            Some(node) => blocked(turn, *node, OwnerCause::Stalled),
            None => turn.finish(ChildOutcome::Failed),
        }
    }
}

fn blocked(turn: &mut Turn<'_>, node: NodeId, cause: OwnerCause) -> Progress {
    turn.finish(ChildOutcome::Blocked { node, cause })
}

impl Machine for Fence {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let patience_ms = turn.shrink.interval_ms(limits::FENCE_PATIENCE_MS);
        self.patience_ns = turn.now.after_ms(patience_ms).min(self.deadline_ns);
        self.ask(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match message {
            PeerMessage::Position { report } if report.revision >= self.revision => {
                self.confirmed.insert(from);
            }
            PeerMessage::Floor { count: Some(_), revision }
                if revision < self.revision
                    && !Planted::FencedBeforeAdoption.is_armed(turn.planted) =>
            {
                self.stalled.insert(from, true);
            }
            PeerMessage::Stalled => _ = self.stalled.insert(from, false),
            PeerMessage::Floor { count: Some(count), .. } => {
                self.floor = self.floor.max(count);
                self.confirmed.insert(from);
            }
            PeerMessage::Floor { count: None, .. } => _ = self.failed.insert(from),
            _ => {}
        }
        self.advance(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, _node: NodeId) -> Progress {
        self.advance(turn)
    }

    /// A floor covers only what its node had when it answered, which may be less than it owns in the new epoch.
    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch();
        self.confirmed.clear();
        self.failed.clear();
        self.stalled.clear();
        self.ask(turn)
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.ask(turn)
    }
}
