//! Rebuild and streaming: a node fetches whole partitions from other nodes. Task kinds, metrics and the store call a rebuild a *refill*.
//!
//! - **Rebuild.** The node has lost records and cannot tell which. Until it has read the other owners, its "no record" counts for no
//!   quorum, because it could hide acknowledged writes. The store reports the loss at every start until the rebuild is complete.
//! - **Streaming.** A new layout assigns partitions to the node. Reading their old owners is its part of the copying phase.
//!
//! ```text
//!   RebuildWalk     scans one source (rebuild/sources.rs), driven by kvorum_antientropy::Walk
//!     ├─ RebuildPage     on the source: reads a page, and returns the records that the requester lacks
//!     └─ RebuildRecord   merges one of them here
//!   RebuildEnd      after the last walk: syncs, and tells the store that "no record" counts again
//! ```
//!
//! *Every* source is read, tombstones included, each at its own speed. If a source goes down, its walk later resumes at the same position.
//! Each data loss starts a new run of the store and restarts all walks; the end of an earlier run is ignored. A process restart also
//! restarts a rebuild, but only missing records are transferred. Streaming resumes from a checkpoint that is a few seconds old.
//!
//! During a rebuild, anti-entropy with a source waits until its walk has ended, because it would transfer the same records.
//!
//! # When a source loses data, all sources are read again
//! Sources are read at different times. A record can reach a source that was read already, and then disappear from one that was not. So all
//! walks start over when this node learns that a source may have lost records which it has not read yet:
//!
//! - **The source is declared lost** before its walk has ended.
//! - **The source is being rebuilt**, and its page is the first one to report that rebuild.
//! - **The source answers a rebuild for the first time.** It may have coordinated a write that this node acknowledged before its own loss,
//!   and dropped its unsynced copy in a crash. It syncs before this answer, so later crashes drop no such write. Streaming does not need
//!   this, because the new epoch has ended all earlier writes.
//!
//! No node waits for another's rebuild, so two owners can rebuild from each other. A repeated walk transfers only missing records.

pub(crate) mod page;
mod sources;
mod walk;

use std::collections::BTreeMap;

use kvorum_antientropy::Walk;
use kvorum_protocol::Run;
use kvorum_protocol::message::TaskKind;
use kvorum_ring::NodeId;
use kvorum_store::Now;

use crate::engine::Engine;
use crate::engine::cluster::view::ClassPartition;
use crate::engine::kernel::registry::Kind;
use crate::engine::options::Shrink;
use crate::engine::planted::Planted;
use crate::engine::sync::anti_entropy::scope;
use crate::engine::sync::rebuild::sources::{Reason, sources};
use crate::engine::sync::rebuild::walk::{Checkpoint, RebuildEnd, RebuildWalk};
use crate::epoch::Walked;
use crate::limits;

impl Engine {
    /// Starts a rebuild, because the store has lost an unknown set of records.
    pub(crate) fn begin_rebuild(&mut self, now: Now, run: Run) {
        self.rebuild.run = Some(run);
        self.epochs.lose(self.view.epoch.has_owner(self.me));
        self.plan_walks(now);
        if self.view.epoch.number > 0 {
            self.rebalancing.schedule(now);
        }
    }

    /// Restarts the walks if their [`Purpose`] has changed.
    pub(crate) fn plan_walks(&mut self, now: Now) {
        let (epoch, run) = (&self.view.epoch, self.rebuild.run);
        let has_to_copy = epoch.target().is_some() && !self.epochs.kept().is_done();
        let purpose = (run.is_some() || has_to_copy).then(|| Purpose {
            run,
            scope: scope(&self.view),
            since: epoch.since,
            is_resting: epoch.is_resting(),
        });
        self.rebuild.is_outdated = false;
        if purpose == self.rebuild.purpose {
            let is_planted = Planted::CountsIncompleteSource.is_armed(self.options.planted);
            let mut lost = self.rebuild.others.iter().filter(|(node, _)| epoch.gone.contains(node));
            if lost.any(|(_, owner)| owner.state != WalkState::Done) && !is_planted {
                self.rebuild.start_over();
            }
            return self.rebuild.others.retain(|node, _| !epoch.gone.contains(node));
        }
        let skips_former = Planted::RefillsOwnRow.is_armed(self.options.planted);
        let reason = purpose.map(|_| match run {
            None => Reason::Copying,
            Some(_) if epoch.former().is_some() && !skips_former => Reason::LostFromFormer,
            Some(_) => Reason::Lost,
        });
        self.rebuild.purpose = purpose;
        self.begin_walks(now, reason);
    }

    fn begin_walks(&mut self, now: Now, reason: Option<Reason>) {
        let of = |reason| sources(&self.view, self.me, reason, self.options.planted);
        let (kept, sources) = (self.epochs.kept(), reason.map(of).unwrap_or_default());
        let is_same_copy =
            reason == Some(Reason::Copying) && kept.epoch.since == self.view.epoch.since;
        // A checkpoint is void if one of its sources was declared lost since.
        let has_sources = kept.walked.iter().all(|walked| sources.contains_key(&walked.node))
            || Planted::CountsIncompleteSource.is_armed(self.options.planted);
        let walked = if is_same_copy && has_sources { &kept.walked[..] } else { &[] };
        self.rebuild.answers.clear();
        self.rebuild.begin(now, reason, (sources, walked), &self.peers.all_up());
    }

    /// Reads all sources again from the start, but remembers the rebuilds that they have reported.
    fn repeat_walks(&mut self, now: Now, reason: Reason) {
        let sources = sources(&self.view, self.me, reason, self.options.planted);
        self.rebuild.begin(now, Some(reason), (sources, &[]), &self.peers.all_up());
    }

    /// Starts the walks that are due, a checkpoint, or the final sync.
    pub(crate) fn start_rebuild_walks(&mut self, now: Now) {
        if self.rebuild.is_outdated {
            self.plan_walks(now);
        }
        if let Some(reason) = self.rebuild.reason.filter(|_| self.rebuild.must_start_over) {
            self.repeat_walks(now, reason);
        }
        let is_early = Planted::RefilledByOne.is_armed(self.options.planted);
        if self.rebuild.reason == Some(Reason::LostFromFormer) && self.rebuild.take_end(is_early) {
            self.begin_walks(now, Some(Reason::Lost));
        }
        while let Some(due) = self.rebuild.take_due(now) {
            self.start(
                now,
                Box::new(RebuildWalk::new(due, self.rebuild.kind())),
                None,
                Kind::Background,
            );
        }
        if let Some(walked) = self.rebuild.take_checkpoint(now) {
            let checkpoint = Checkpoint { attempt: self.rebuild.attempt, walked };
            self.start(now, Box::new(checkpoint), None, Kind::Background);
        }
        if self.rebuild.take_end(is_early) {
            let end = RebuildEnd { attempt: self.rebuild.attempt, run: self.rebuild.run };
            self.start(now, Box::new(end), None, Kind::Background);
        }
    }
}

/// The conditions under which the walks were planned. Any change restarts them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Purpose {
    run: Option<Run>,
    /// Identifies the layout that assigned the partitions.
    scope: u64,
    /// The epoch at which the current phase began.
    since: u64,
    is_resting: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WalkState {
    /// The source is down.
    Away,
    /// The walk starts or resumes at this time, in monotonic nanoseconds.
    Due(u64),
    Running,
    /// All of the source's records have been merged here.
    Done,
}

/// The progress with one source.
#[derive(Clone, Debug)]
struct SourceProgress {
    state: WalkState,
    /// The position at which an interrupted walk resumes. Earlier pages are already merged, and new writes arrive by normal replication.
    walk: Walk,
    /// The index of the partition at which the walk started.
    first: u32,
    /// The number of completed partitions when the walk first postponed one. A checkpoint cannot go beyond this.
    in_order: Option<usize>,
}

impl SourceProgress {
    /// The number of partitions read.
    fn done(&self) -> usize {
        if self.state == WalkState::Done { self.walk.total() } else { self.walk.done() }
    }
}

#[derive(Clone, Debug)]
struct DueWalk {
    attempt: u64,
    peer: NodeId,
    walk: Walk,
}

/// The state of this node's rebuild or streaming.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rebuild {
    shrink: Shrink,
    /// Incremented whenever the walks restart. Walks of earlier attempts then stop.
    attempt: u64,
    /// The store run that began with the data loss. `None` if no rebuild is needed.
    run: Option<Run>,
    purpose: Option<Purpose>,
    reason: Option<Reason>,
    others: BTreeMap<NodeId, SourceProgress>,
    /// The sources that have answered, each with the last rebuild that it has reported.
    answers: BTreeMap<NodeId, Option<u64>>,
    /// A source may have lost records. The walks start over at the end of the engine's turn.
    must_start_over: bool,
    /// All walks are complete, and the final sync has started.
    is_ending: bool,
    /// The walks have ended, so the plan must be checked again.
    is_outdated: bool,
    /// When the next streaming checkpoint is due, in monotonic nanoseconds.
    checkpoint_ns: u64,
}

impl Rebuild {
    pub(crate) fn new(shrink: Shrink) -> Rebuild {
        Rebuild { shrink, ..Rebuild::default() }
    }

    fn begin(
        &mut self,
        now: Now,
        reason: Option<Reason>,
        (sources, walked): (BTreeMap<NodeId, Vec<ClassPartition>>, &[Walked]),
        up: &[NodeId],
    ) {
        let (count, scope) = (sources.len(), self.purpose.map_or(0, |purpose| purpose.scope));
        let others = sources.into_iter().enumerate().map(|(number, (node, mut places))| {
            // Each walk starts at a different partition, so that sources rarely send the same records.
            let anew = Walked { node, first: (places.len() * number / count) as u32, count: 0 };
            let fits = |it: &&Walked| it.node == node && (it.first as usize) < places.len();
            let Walked { first, count, .. } = *walked.iter().find(fits).unwrap_or(&anew);
            places.rotate_left(first as usize);
            let walk = Walk::new(scope, places.into()).behind(count as usize);
            let state =
                if up.contains(&node) { WalkState::Due(now.mono_ns) } else { WalkState::Away };
            (node, SourceProgress { state, walk, first, in_order: None })
        });
        self.others = others.collect();
        self.checkpoint_ns = now.after_ms(self.shrink.interval_ms(limits::BOOKMARK_MS));
        (self.attempt, self.reason, self.is_ending) = (self.attempt + 1, reason, false);
        self.must_start_over = false;
    }

    /// Invalidates the running walks and their progress. Records that they have merged are kept.
    fn start_over(&mut self) {
        (self.attempt, self.must_start_over) = (self.attempt + 1, true);
    }

    /// Whether a source has answered this rebuild at least once. Always true for streaming.
    fn has_answered(&self, source: NodeId) -> bool {
        !self.is_rebuilding() || self.answers.contains_key(&source)
    }

    /// Records a source's page, and restarts the walks if the source may have lost data. `rebuild` identifies the source's own rebuild.
    fn note_answer(&mut self, source: NodeId, rebuild: Option<u64>) {
        let is_first = !self.has_answered(source);
        let known = self.answers.entry(source).or_default();
        let is_new_rebuild = rebuild.is_some() && std::mem::replace(known, rebuild) != rebuild;
        // While a source has not answered, the walks have to start over later anyway.
        if (is_first || is_new_rebuild) && self.others.keys().all(|node| self.has_answered(*node)) {
            self.start_over();
        }
    }

    /// False if the walks have restarted since `attempt`, so that its walks must stop.
    fn is_current(&self, attempt: u64) -> bool {
        self.attempt == attempt
    }

    /// Whether the store has lost records and the rebuild is not complete.
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.run.is_some()
    }

    /// Whether a rebuild is running and has not reached its final sync.
    pub(crate) fn will_rebuild(&self) -> bool {
        self.is_rebuilding() && !self.is_ending
    }

    /// The task kind under which the walks are scheduled.
    pub(crate) fn kind(&self) -> TaskKind {
        if self.is_rebuilding() { TaskKind::Refills } else { TaskKind::Moves }
    }

    /// Whether a rebuild has yet to finish reading this source.
    pub(crate) fn awaits(&self, node: NodeId) -> bool {
        let owner = self.others.get(&node).filter(|_| self.is_rebuilding());
        owner.is_some_and(|owner| owner.state != WalkState::Done)
    }

    pub(crate) fn on_peer_up(&mut self, now: Now, node: NodeId) {
        if let Some(SourceProgress { state: state @ WalkState::Away, .. }) =
            self.others.get_mut(&node)
        {
            *state = WalkState::Due(now.mono_ns);
        }
    }

    /// Suspends the scheduled walk of a source that is down. A running walk ends by itself.
    pub(crate) fn on_peer_down(&mut self, node: NodeId) {
        if let Some(SourceProgress { state: state @ WalkState::Due(_), .. }) =
            self.others.get_mut(&node)
        {
            *state = WalkState::Away;
        }
    }

    /// When the next walk is due, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        let due = self.others.values().filter_map(|owner| match owner.state {
            WalkState::Due(at_ns) => Some(at_ns),
            _ => None,
        });
        due.min()
    }

    /// Returns a walk that is due, and marks it as running.
    fn take_due(&mut self, now: Now) -> Option<DueWalk> {
        let is_due =
            |state: WalkState| matches!(state, WalkState::Due(at_ns) if at_ns <= now.mono_ns);
        let (peer, owner) = self.others.iter_mut().find(|(_, owner)| is_due(owner.state))?;
        owner.state = WalkState::Running;
        Some(DueWalk { attempt: self.attempt, peer: *peer, walk: owner.walk.clone() })
    }

    /// Saves the position at which a walk resumes.
    fn save(&mut self, peer: NodeId, walk: &Walk) {
        if let Some(owner) = self.others.get_mut(&peer) {
            owner.walk = walk.clone();
        }
    }

    /// Records that a walk has postponed a partition.
    fn postpone(&mut self, peer: NodeId) {
        if let Some(owner) = self.others.get_mut(&peer) {
            owner.in_order.get_or_insert(owner.walk.done());
        }
    }

    /// The streaming progress, if a checkpoint is due.
    fn take_checkpoint(&mut self, now: Now) -> Option<Vec<Walked>> {
        if self.reason != Some(Reason::Copying) || now.mono_ns < self.checkpoint_ns {
            return None;
        }
        self.checkpoint_ns = now.after_ms(self.shrink.interval_ms(limits::BOOKMARK_MS));
        let walked = |(node, owner): (&NodeId, &SourceProgress)| {
            let count = owner.in_order.unwrap_or(owner.done()) as u32;
            Walked { node: *node, first: owner.first, count }
        };
        Some(self.others.iter().map(walked).collect())
    }

    fn end_walk(&mut self, peer: NodeId) {
        if let Some(owner) = self.others.get_mut(&peer) {
            owner.state = WalkState::Done;
        }
    }

    /// Schedules an interrupted walk to resume after a pause, or when its source is up again.
    fn break_off(&mut self, now: Now, peer: NodeId, is_up: bool) {
        if let Some(owner) = self.others.get_mut(&peer) {
            owner.state = match is_up {
                true => {
                    WalkState::Due(now.after_ms(self.shrink.interval_ms(limits::REFILL_REST_MS)))
                }
                false => WalkState::Away,
            };
        }
    }

    /// Returns true once, when all walks are complete. With `is_early` (a planted bug), one complete walk is enough.
    fn take_end(&mut self, is_early: bool) -> bool {
        if self.reason.is_none() || self.is_ending {
            return false;
        }
        let are_done = || self.others.values().map(|owner| owner.state == WalkState::Done);
        self.is_ending = are_done().all(|it| it) || is_early && are_done().any(|it| it);
        self.is_ending
    }

    /// Records that the store has synced, and has ended the rebuild of this run.
    fn end(&mut self, run: Option<Run>) {
        self.run.take_if(|own| Some(*own) == run);
        self.is_outdated = true;
    }

    /// The unfinished sources that are down, each with its completed and total partitions.
    pub(crate) fn away(&self) -> impl Iterator<Item = (NodeId, usize, usize)> {
        let away = self.others.iter().filter(|(_, owner)| owner.state == WalkState::Away);
        away.map(|(node, owner)| (*node, owner.walk.done(), owner.walk.total()))
    }

    /// Completed and total partitions, counted once per source.
    pub(crate) fn progress(&self) -> (u64, u64) {
        self.others.values().fold((0, 0), |(done, all), owner| {
            (done + owner.done() as u64, all + owner.walk.total() as u64)
        })
    }

    /// The partitions that a rebuild has yet to read.
    pub(crate) fn left(&self) -> usize {
        let (done, all) = self.progress();
        if self.is_rebuilding() { (all - done) as usize } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_antientropy::{Walk, WalkStep};
    use kvorum_protocol::Run;
    use kvorum_ring::{ClassId, NodeId, PartitionId};
    use kvorum_store::Now;

    use super::{Reason, Rebuild, SourceProgress, WalkState};
    use crate::limits;

    const RUN: Run = Run(7);
    const ONE: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    /// A rebuild from two owners, the first of which can be reached.
    fn rebuild() -> Rebuild {
        let places = (0..4).map(|number| (ClassId(0), PartitionId(number)));
        let walk = Walk::new(7, places.collect());
        let owner = |state| SourceProgress { state, walk: walk.clone(), first: 0, in_order: None };
        let others = [(ONE, owner(WalkState::Due(0))), (OTHER, owner(WalkState::Away))];
        let (run, reason) = (Some(RUN), Some(Reason::Lost));
        Rebuild { attempt: 1, run, reason, others: others.into(), ..Rebuild::default() }
    }

    #[test]
    fn it_is_over_when_every_other_owner_was_gone_through() {
        let (mut rebuild, now) = (rebuild(), Now::default());
        let due = rebuild.take_due(now).unwrap();
        assert_eq!((due.peer, due.walk.done(), rebuild.next_ns()), (ONE, 0, None));
        rebuild.end_walk(ONE);
        assert_eq!((rebuild.awaits(ONE), rebuild.awaits(OTHER), rebuild.left()), (false, true, 4));
        assert!(!rebuild.take_end(false));
        assert_eq!(rebuild.away().collect::<Vec<_>>(), [(OTHER, 0, 4)]);
        rebuild.on_peer_up(now, OTHER);
        assert_eq!(rebuild.take_due(now).unwrap().peer, OTHER);
        rebuild.end_walk(OTHER);
        assert_eq!((rebuild.take_end(false), rebuild.take_end(false)), (true, false), "once");
        rebuild.end(Some(Run(8)));
        assert!(rebuild.is_rebuilding(), "that was another loss");
        rebuild.end(Some(RUN));
        assert!(!rebuild.is_rebuilding() && !rebuild.awaits(OTHER));
    }

    #[test]
    fn a_walk_that_was_broken_off_continues_where_it_was() {
        let (mut rebuild, mut now) = (rebuild(), Now::default());
        let mut walk = rebuild.take_due(now).unwrap().walk;
        assert!(matches!(walk.taken(), WalkStep::Own(_, PartitionId(1), None)));
        rebuild.save(ONE, &walk);
        rebuild.break_off(now, ONE, true);
        assert_eq!(rebuild.take_due(now).map(|due| due.peer), None, "it rests");
        now.mono_ns = now.after_ms(limits::REFILL_REST_MS);
        assert_eq!(rebuild.take_due(now).unwrap().walk.done(), 1);
        rebuild.break_off(now, ONE, false);
        assert_eq!(rebuild.next_ns(), None, "it is away");
        rebuild.on_peer_up(now, ONE);
        rebuild.on_peer_down(ONE);
        assert_eq!(rebuild.next_ns(), None);
        rebuild.on_peer_up(now, ONE);
        assert_eq!(rebuild.take_due(now).unwrap().walk.done(), 1);
    }
}
