//! Rebuild and streaming: a node fetches whole partitions from other nodes. Task kinds, metrics and the store call a rebuild a *refill*.
//!
//! - **Rebuild.** The node has lost records and cannot tell which. Until it has read the other owners, its "no record" counts for no
//!   quorum, because it could hide acknowledged writes. The store reports the loss at every start until the rebuild is complete.
//! - **Streaming.** A new layout assigns partitions to the node. Reading their old owners is its part of the copying phase.
//!
//! ```text
//!   RebuildWalk     scans some partitions of one source (rebuild/sources.rs), driven by kvorum_antientropy::Walk
//!     ├─ RebuildPage     on the source: compares a page by the digests in its index, and reads the records that the requester lacks
//!     └─ MergeBatch      merges some of them here
//!   RebuildEnd      after the last walk: syncs, and tells the store that "no record" counts again
//! ```
//!
//! The walks of a first copy begin by reading their sources in log order (`rebuild/stream.rs`).
//!
//! *Every* source is read, tombstones included, each at its own speed. If a source goes down, its walks later resume where they were.
//! Each data loss starts a new run of the store and restarts all walks; the end of an earlier run is ignored. A process restart also
//! restarts the walks of a rebuild. Those of a layout change resume from a checkpoint that is a few seconds old.
//!
//! During a rebuild, anti-entropy with a source waits until its walks have ended, because it would transfer the same records.
//!
//! # When a source loses data, all sources are read again
//! Sources are read at different times. A record can reach a source that was read already, and then disappear from one that was not. So all
//! walks start over when this node learns that a source may have lost records which it has not read yet:
//!
//! - **The source is declared lost** before its walks have ended.
//! - **The source is being rebuilt**, and its page is the first one to report that rebuild.
//! - **The source answers a rebuild for the first time.** It may have coordinated a write that this node acknowledged before its own loss,
//!   and dropped its unsynced copy in a crash. It syncs before this answer, so later crashes drop no such write. Streaming does not need
//!   this, because the new epoch has ended all earlier writes.
//!
//! No node waits for another's rebuild, so two owners can rebuild from each other. A repeated walk transfers only missing records.

mod merge;
pub(crate) mod page;
mod sources;
mod stream;
mod walk;

use std::collections::BTreeMap;

use kvorum_antientropy::Walk;
use kvorum_antientropy::limits::PARTITIONS_AHEAD;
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
use crate::engine::sync::rebuild::stream::{Advance, Streams};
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
            if lost.any(|(_, source)| !source.is_done()) && !is_planted {
                self.rebuild.start_over();
            }
            return self.rebuild.others.retain(|node, _| !epoch.gone.contains(node));
        }
        let skips_former = Planted::RebuildSkipsFormerOwners.is_armed(self.options.planted);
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
        let resumes = is_same_copy && has_sources && self.has_fixed_sources();
        let walked = if resumes { &kept.walked[..] } else { &[] };
        self.rebuild.answers.clear();
        self.rebuild.streams.reset();
        self.rebuild.begin(now, reason, (sources, walked), &self.peers.all_up());
    }

    /// Whether each source's list of partitions is the same after a restart. A checkpoint is a position in that list, which each orphaned
    /// partition extends.
    fn has_fixed_sources(&self) -> bool {
        !self.view.partitions().any(|partition| self.view.is_orphaned(partition))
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
        let Some(reason) = self.rebuild.reason else { return };
        if self.rebuild.must_start_over {
            self.repeat_walks(now, reason);
        }
        loop {
            // A walk can end as soon as it starts. The last one from a former owner must not end the whole rebuild.
            if self.rebuild.reason == Some(Reason::LostFromFormer)
                && self.rebuild.take_end(self.options.planted)
            {
                self.begin_walks(now, Some(Reason::Lost));
            }
            let Some(due) = self.rebuild.take_due(now) else { break };
            self.start(
                now,
                Box::new(RebuildWalk::new(due, self.rebuild.kind())),
                None,
                Kind::Background,
            );
        }
        if let Some(walked) = self.rebuild.take_checkpoint(now, self.options.planted)
            && self.has_fixed_sources()
        {
            let checkpoint = Checkpoint { attempt: self.rebuild.attempt, walked };
            self.start(now, Box::new(checkpoint), None, Kind::Background);
        }
        if self.rebuild.take_end(self.options.planted) {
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
    /// Other walks are still streaming the source's log.
    Waiting,
    /// All of the source's records have been merged here.
    Done,
}

/// Identifies a walk: its source, and its number among the walks of that source.
type WalkId = (NodeId, usize);

#[derive(Clone, Debug)]
struct WalkProgress {
    state: WalkState,
    /// The position at which an interrupted walk resumes. Earlier pages are already merged, and new writes arrive by normal replication.
    walk: Walk,
    /// The number of completed partitions when the walk first postponed one. A checkpoint cannot go beyond this.
    in_order: Option<usize>,
}

/// The progress with one source. Its partitions are assigned to concurrent walks round-robin.
#[derive(Clone, Debug)]
struct SourceProgress {
    walks: Vec<WalkProgress>,
    /// The index of the partition at which the first walk started.
    first: u32,
}

impl SourceProgress {
    /// Divides `places` among at most `most` walks, which skip the partitions that `from` claims.
    fn new(
        scope: u64,
        mut places: Vec<ClassPartition>,
        from: Walked,
        most: usize,
        state: WalkState,
    ) -> SourceProgress {
        places.rotate_left(from.first as usize);
        let count = most.min(places.len());
        let walks = (0..count).map(|index| {
            let share = places.iter().copied().skip(index).step_by(count).collect();
            let done = (from.count as usize).saturating_sub(index).div_ceil(count);
            WalkProgress { state, walk: Walk::new(scope, share).behind(done), in_order: None }
        });
        SourceProgress { walks: walks.collect(), first: from.first }
    }

    fn is_done(&self) -> bool {
        self.walks.iter().all(|it| it.state == WalkState::Done)
    }

    fn is_away(&self) -> bool {
        self.walks.iter().any(|it| it.state == WalkState::Away)
    }

    /// Completed and total partitions.
    fn progress(&self) -> (usize, usize) {
        self.walks
            .iter()
            .fold((0, 0), |(done, all), it| (done + it.walk.done(), all + it.walk.total()))
    }

    /// The number of partitions before the first one that is not complete.
    fn in_order(&self) -> usize {
        let next = |(index, it): (usize, &WalkProgress)| {
            it.in_order.unwrap_or(it.walk.done()) * self.walks.len() + index
        };
        self.walks.iter().enumerate().map(next).min().unwrap_or(0)
    }
}

#[derive(Clone, Debug)]
struct DueWalk {
    attempt: u64,
    id: WalkId,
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
    streams: Streams,
    /// Records have arrived in log order since the process started, so those of a partition are not adjacent here.
    has_streamed: bool,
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
    pub(crate) fn new(shrink: Shrink, stream_after_records: usize) -> Rebuild {
        Rebuild { shrink, streams: Streams::new(stream_after_records), ..Rebuild::default() }
    }

    fn begin(
        &mut self,
        now: Now,
        reason: Option<Reason>,
        (sources, walked): (BTreeMap<NodeId, Vec<ClassPartition>>, &[Walked]),
        up: &[NodeId],
    ) {
        let (count, scope) = (sources.len(), self.purpose.map_or(0, |purpose| purpose.scope));
        let most = self.shrink.size(limits::PARTITIONS_AT_ONCE.div_ceil(count.max(1)));
        let others = sources.into_iter().enumerate().map(|(number, (node, places))| {
            // Each source is read from a different partition on, so that sources rarely send the same records.
            let start = Walked { node, first: (places.len() * number / count) as u32, count: 0 };
            let fits = |it: &&Walked| it.node == node && (it.first as usize) < places.len();
            let from = walked.iter().find(fits).map_or(start, Walked::clone);
            let state =
                if up.contains(&node) { WalkState::Due(now.mono_ns) } else { WalkState::Away };
            (node, SourceProgress::new(scope, places, from, most, state))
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

    /// Whether a rebuild is running, and no source has answered it yet.
    pub(crate) fn awaits_first_answer(&self) -> bool {
        self.is_rebuilding() && self.answers.is_empty()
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

    /// Counts the held and missing records of a page in key order, and starts the streams if they are due.
    fn note_page(&mut self, source: NodeId, can_stream: bool, records: (usize, usize)) {
        self.streams.note_page(source, can_stream, records);
        self.streams.plan(&self.others);
    }

    fn is_streaming(&self, source: NodeId) -> bool {
        self.others.get(&source).is_some_and(|it| self.streams.is_running(source, it.walks.len()))
    }

    fn advance_stream(&mut self, id: WalkId, page: Advance) {
        self.has_streamed |= page.next.is_some();
        self.streams.advance(id, page);
        self.resume_waiting();
    }

    fn cancel_stream(&mut self, source: NodeId) {
        self.streams.cancel(source);
        self.resume_waiting();
    }

    fn await_stream(&mut self, id: WalkId) {
        if let Some(walk) = self.walk(id) {
            walk.state = WalkState::Waiting;
        }
    }

    /// Schedules the waiting walks of each source whose stream has ended.
    fn resume_waiting(&mut self) {
        for (node, SourceProgress { walks, .. }) in &mut self.others {
            if !self.streams.is_running(*node, walks.len()) {
                let waiting = walks.iter_mut().filter(|it| it.state == WalkState::Waiting);
                waiting.for_each(|it| it.state = WalkState::Due(0));
            }
        }
    }

    /// How many further partitions a page compares by fingerprints.
    pub(crate) fn partitions_ahead(&self) -> usize {
        if self.streams.is_enabled() { self.shrink.size(PARTITIONS_AHEAD) } else { 0 }
    }

    pub(crate) fn has_streamed(&self) -> bool {
        self.has_streamed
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

    /// Whether records are being copied to this node, for a rebuild or a layout change.
    pub(crate) fn is_copying(&self) -> bool {
        self.purpose.is_some()
    }

    /// The task kind under which the walks are scheduled.
    pub(crate) fn kind(&self) -> TaskKind {
        if self.is_rebuilding() { TaskKind::Refills } else { TaskKind::Moves }
    }

    /// Whether a rebuild has yet to finish reading this source.
    pub(crate) fn awaits(&self, node: NodeId) -> bool {
        let owner = self.others.get(&node).filter(|_| self.is_rebuilding());
        owner.is_some_and(|owner| !owner.is_done())
    }

    fn walks_of(&mut self, node: NodeId) -> impl Iterator<Item = &mut WalkProgress> {
        self.others.get_mut(&node).into_iter().flat_map(|source| &mut source.walks)
    }

    fn walk(&mut self, (node, index): WalkId) -> Option<&mut WalkProgress> {
        self.walks_of(node).nth(index)
    }

    pub(crate) fn on_peer_up(&mut self, now: Now, node: NodeId) {
        self.streams.exclude_copied(&self.others);
        self.resume_waiting();
        for walk in self.walks_of(node).filter(|it| it.state == WalkState::Away) {
            walk.state = WalkState::Due(now.mono_ns);
        }
    }

    /// Suspends the scheduled walks of a source that is down. Running walks end by themselves.
    pub(crate) fn on_peer_down(&mut self, node: NodeId) {
        for walk in self
            .walks_of(node)
            .filter(|it| matches!(it.state, WalkState::Due(_) | WalkState::Waiting))
        {
            walk.state = WalkState::Away;
        }
    }

    /// The scheduled walks, each with its time in monotonic nanoseconds.
    fn scheduled(&self) -> impl Iterator<Item = (WalkId, u64)> {
        self.others.iter().flat_map(|(node, source)| {
            source.walks.iter().enumerate().filter_map(|(index, walk)| match walk.state {
                WalkState::Due(at_ns) => Some(((*node, index), at_ns)),
                _ => None,
            })
        })
    }

    /// When the next walk is due, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.scheduled().map(|(_, at_ns)| at_ns).min()
    }

    /// Returns a walk that is due, and marks it as running.
    fn take_due(&mut self, now: Now) -> Option<DueWalk> {
        let (id, _) = self.scheduled().find(|(_, at_ns)| *at_ns <= now.mono_ns)?;
        let (attempt, due) = (self.attempt, self.walk(id)?);
        due.state = WalkState::Running;
        Some(DueWalk { attempt, id, walk: due.walk.clone() })
    }

    /// Saves the position at which a walk resumes. Returns the completed and total partitions of its source.
    fn save(&mut self, id: WalkId, walk: &Walk) -> (usize, usize) {
        if let Some(saved) = self.walk(id) {
            saved.walk = walk.clone();
        }
        self.progress_with(id.0)
    }

    fn progress_with(&self, source: NodeId) -> (usize, usize) {
        self.others.get(&source).map_or((0, 0), |it| self.streams.progress(source, it.progress()))
    }

    /// Records that a walk has postponed a partition.
    fn postpone(&mut self, id: WalkId) {
        if let Some(saved) = self.walk(id) {
            saved.in_order.get_or_insert(saved.walk.done());
        }
    }

    /// The streaming progress, if a checkpoint is due.
    fn take_checkpoint(&mut self, now: Now, planted: Option<Planted>) -> Option<Vec<Walked>> {
        if self.reason != Some(Reason::Copying) || now.mono_ns < self.checkpoint_ns {
            return None;
        }
        self.checkpoint_ns = now.after_ms(self.shrink.interval_ms(limits::BOOKMARK_MS));
        let walked = |(node, source): (&NodeId, &SourceProgress)| {
            let is_planted = Planted::CheckpointSkipsSlowWalk.is_armed(planted);
            let count = if is_planted { source.progress().0 } else { source.in_order() };
            Walked { node: *node, first: source.first, count: count as u32 }
        };
        Some(self.others.iter().map(walked).collect())
    }

    fn end_walk(&mut self, id: WalkId) {
        if let Some(walk) = self.walk(id) {
            walk.state = WalkState::Done;
        }
        self.streams.exclude_copied(&self.others);
        self.resume_waiting();
    }

    /// Schedules an interrupted walk to resume after a pause, or when its source is up again.
    fn break_off(&mut self, now: Now, id: WalkId, is_up: bool) {
        let at_ns = now.after_ms(self.shrink.interval_ms(limits::REBUILD_REST_MS));
        if let Some(walk) = self.walk(id) {
            walk.state = if is_up { WalkState::Due(at_ns) } else { WalkState::Away };
        }
    }

    /// Returns true once, when all walks are complete.
    fn take_end(&mut self, planted: Option<Planted>) -> bool {
        if self.reason.is_none() || self.is_ending {
            return false;
        }
        let are_done = || self.others.values().map(SourceProgress::is_done);
        let ends_early = Planted::RebuiltByOne.is_armed(planted) && are_done().any(|it| it);
        self.is_ending = are_done().all(|it| it) || ends_early;
        self.is_ending
    }

    /// Records that the store has synced, and has ended the rebuild of this run.
    fn end(&mut self, run: Option<Run>) {
        self.run.take_if(|own| Some(*own) == run);
        self.is_outdated = true;
    }

    /// The unfinished sources that are down, each with its completed and total partitions.
    pub(crate) fn away(&self) -> impl Iterator<Item = (NodeId, usize, usize)> {
        self.others.iter().filter_map(|(node, source)| {
            let (done, total) = self.progress_with(*node);
            source.is_away().then_some((*node, done, total))
        })
    }

    /// Completed and total partitions, counted once per source.
    pub(crate) fn progress(&self) -> (u64, u64) {
        let each = self.others.keys().map(|node| self.progress_with(*node));
        each.fold((0, 0), |sum, (done, total)| (sum.0 + done as u64, sum.1 + total as u64))
    }

    /// The partitions that a rebuild has yet to read.
    pub(crate) fn left(&self) -> usize {
        let (done, all) = self.progress();
        if self.is_rebuilding() { (all - done) as usize } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_antientropy::WalkStep;
    use kvorum_protocol::Run;
    use kvorum_ring::{ClassId, NodeId, PartitionId};
    use kvorum_store::Now;

    use super::{Reason, Rebuild, SourceProgress, WalkState};
    use crate::epoch::Walked;
    use crate::limits;

    const RUN: Run = Run(7);
    const ONE: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    /// A source with seven partitions, of which a checkpoint claims `count`.
    fn source(count: u32, walks: usize, state: WalkState) -> SourceProgress {
        let places = (0..7).map(|number| (ClassId(0), PartitionId(number))).collect();
        SourceProgress::new(7, places, Walked { node: ONE, first: 0, count }, walks, state)
    }

    /// A rebuild from two owners, the first of which can be reached.
    fn rebuild(walks: usize) -> Rebuild {
        let others = [(ONE, WalkState::Due(0)), (OTHER, WalkState::Away)];
        let others = others.map(|(node, state)| (node, source(0, walks, state))).into();
        let (run, reason) = (Some(RUN), Some(Reason::Lost));
        Rebuild { attempt: 1, run, reason, others, ..Rebuild::default() }
    }

    /// Runs the next walk to its end.
    fn finish(rebuild: &mut Rebuild) {
        let mut due = rebuild.take_due(Now::default()).unwrap();
        while due.walk.taken() != WalkStep::End {}
        rebuild.save(due.id, &due.walk);
        rebuild.end_walk(due.id);
    }

    #[test]
    fn a_rebuild_ends_after_the_last_walk_of_the_last_source() {
        let mut rebuild = rebuild(2);
        (0..2).for_each(|_| finish(&mut rebuild));
        assert_eq!((rebuild.awaits(ONE), rebuild.awaits(OTHER), rebuild.left()), (false, true, 7));
        assert_eq!(rebuild.away().collect::<Vec<_>>(), [(OTHER, 0, 7)]);
        rebuild.on_peer_up(Now::default(), OTHER);
        finish(&mut rebuild);
        assert!(!rebuild.take_end(None));
        finish(&mut rebuild);
        assert_eq!((rebuild.take_end(None), rebuild.take_end(None)), (true, false), "once");
        rebuild.end(Some(Run(8)));
        assert!(rebuild.is_rebuilding(), "that was another loss");
        rebuild.end(Some(RUN));
        assert!(!rebuild.is_rebuilding() && !rebuild.awaits(OTHER));
    }

    #[test]
    fn a_checkpoint_ends_at_the_slowest_walk_and_resumes_with_any_number_of_walks() {
        for (count, walks) in (0..=7).flat_map(|count| (1..9).map(move |walks| (count, walks))) {
            let resumed = source(count as u32, walks, WalkState::Away);
            assert_eq!((resumed.in_order(), resumed.progress()), (count, (count, 7)));
        }
        let mut rebuild = rebuild(3);
        finish(&mut rebuild);
        assert_eq!(rebuild.others[&ONE].in_order(), 1, "partitions 0, 3 and 6 are complete");
    }

    #[test]
    fn a_walk_that_was_broken_off_continues_where_it_was() {
        let (mut rebuild, mut now) = (rebuild(1), Now::default());
        let mut walk = rebuild.take_due(now).unwrap().walk;
        assert!(matches!(walk.taken(), WalkStep::Own(_, PartitionId(1), None)));
        rebuild.save((ONE, 0), &walk);
        rebuild.break_off(now, (ONE, 0), true);
        assert_eq!(rebuild.take_due(now).map(|due| due.id), None, "it rests");
        now.mono_ns = now.after_ms(limits::REBUILD_REST_MS);
        assert_eq!(rebuild.take_due(now).unwrap().walk.done(), 1);
        rebuild.break_off(now, (ONE, 0), false);
        assert_eq!(rebuild.next_ns(), None, "it is away");
        rebuild.on_peer_up(now, ONE);
        rebuild.on_peer_down(ONE);
        assert_eq!(rebuild.next_ns(), None);
        rebuild.on_peer_up(now, ONE);
        assert_eq!(rebuild.take_due(now).unwrap().walk.done(), 1);
    }
}
