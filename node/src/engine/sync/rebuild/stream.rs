//! Plans a first copy in log order, and tracks its progress.
//!
//! A page in key order costs its source a random read for each record. So once the first pages have shown that most records are missing,
//! each remaining partition is assigned to one source. That source's walks divide its log among them and stream it sequentially. Then they
//! continue in key order, where most partitions are now equal.
//!
//! A stream promises nothing, so it may skip records or end at any time. Only the walks in key order complete a copy. For the same
//! reason a stream has no checkpoint: after a restart it begins again only if most records are still missing.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_antientropy::stream::{LogPosition, LogRange, PartitionSet};
use kvorum_antientropy::walk::ClassPartition;
use kvorum_ring::NodeId;

use crate::engine::sync::rebuild::{SourceProgress, WalkId, WalkState};

/// The stream from one source.
#[derive(Clone, Debug, Default)]
struct Stream {
    partitions: Vec<ClassPartition>,
    /// What each walk has yet to read, by its number.
    ranges: BTreeMap<usize, LogRange>,
    read_bytes: u64,
    /// The size of the source's log at its first page.
    log_bytes: Option<u64>,
}

/// How far a page advances its stream.
#[derive(Clone, Copy)]
pub(super) struct Advance {
    pub(super) next: Option<LogPosition>,
    pub(super) read_bytes: u64,
    pub(super) log_bytes: u64,
}

/// The streams of one rebuild or layout change. They continue when its walks start over.
#[derive(Clone, Debug, Default)]
pub(super) struct Streams {
    /// [`crate::engine::EngineOptions::stream_after_records`].
    after_records: usize,
    /// The records of all pages in key order that were here already, and those that the sources sent.
    held: usize,
    missing: usize,
    /// The sources that have answered, and whether each can stream.
    can_stream: BTreeMap<NodeId, bool>,
    is_planned: bool,
    streams: BTreeMap<NodeId, Stream>,
}

impl Streams {
    pub(super) fn new(after_records: usize) -> Streams {
        Streams { after_records, ..Streams::default() }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.after_records > 0
    }

    pub(super) fn reset(&mut self) {
        *self = Streams::new(self.after_records);
    }

    /// Counts a page in key order.
    pub(super) fn note_page(
        &mut self,
        source: NodeId,
        can_stream: bool,
        (held, missing): (usize, usize),
    ) {
        self.can_stream.insert(source, can_stream);
        (self.held, self.missing) = (self.held + held, self.missing + missing);
    }

    /// Starts the streams, if this is a first copy and all reachable sources have answered.
    pub(super) fn plan(&mut self, sources: &BTreeMap<NodeId, SourceProgress>) {
        let is_first_copy = self.missing >= self.after_records && self.missing > self.held;
        if self.is_planned || !self.is_enabled() || !is_first_copy {
            return;
        }
        let active = || sources.iter().filter(|(_, it)| !it.is_away() && !it.is_done());
        if !active().all(|(node, _)| self.can_stream.contains_key(node)) {
            return;
        }
        self.is_planned = true;
        let mut holders: BTreeMap<ClassPartition, Vec<NodeId>> = BTreeMap::new();
        for (node, source) in active().filter(|(node, _)| self.can_stream[node]) {
            for partition in source.walks.iter().flat_map(|it| it.walk.partitions().1) {
                holders.entry(*partition).or_default().push(*node);
            }
        }
        for (partition, nodes) in holders {
            let load = |node: &NodeId| self.streams.get(node).map_or(0, |it| it.partitions.len());
            if let Some(node) = nodes.into_iter().min_by_key(load) {
                self.streams.entry(node).or_default().partitions.push(partition);
            }
        }
        for (node, stream) in &mut self.streams {
            let walks = sources[node].walks.iter().enumerate();
            let walks = walks.filter(|(_, it)| it.state != WalkState::Done);
            let shares = walks.clone().count() as u32;
            let partitions = PartitionSet::new(&stream.partitions);
            let range =
                |share| LogRange { partitions: partitions.clone(), share, shares, from: None };
            stream.ranges = walks.map(|(index, _)| index).zip((0..).map(range)).collect();
        }
        self.exclude_copied(sources);
    }

    /// Stops streaming the partitions that a walk has completed, for example while their stream's source was down.
    pub(super) fn exclude_copied(&mut self, sources: &BTreeMap<NodeId, SourceProgress>) {
        if self.streams.values().all(|it| it.ranges.is_empty()) {
            return;
        }
        // A source that cannot stream may be incomplete itself.
        let complete = sources.iter().filter(|(node, _)| self.can_stream.get(node) != Some(&false));
        let walks = complete.flat_map(|(_, source)| &source.walks);
        let copied: BTreeSet<_> = walks.flat_map(|it| it.walk.partitions().0).collect();
        for Stream { partitions, ranges, .. } in self.streams.values_mut() {
            partitions.retain(|it| !copied.contains(it));
            let left = PartitionSet::new(partitions);
            ranges.retain(|_, _| !left.is_empty());
            ranges.values_mut().for_each(|range| range.partitions = left.clone());
        }
    }

    /// The part of its source's log that a walk has yet to read.
    pub(super) fn range(&self, (node, index): WalkId) -> Option<&LogRange> {
        self.streams.get(&node)?.ranges.get(&index)
    }

    /// Whether one of the first `walks` walks of a source is still streaming.
    pub(super) fn is_running(&self, node: NodeId, walks: usize) -> bool {
        self.streams.get(&node).is_some_and(|it| it.ranges.keys().any(|index| *index < walks))
    }

    /// Records that a walk has merged a page.
    pub(super) fn advance(&mut self, (node, index): WalkId, page: Advance) {
        let Some(stream) = self.streams.get_mut(&node) else { return };
        stream.read_bytes = stream.read_bytes.saturating_add(page.read_bytes);
        stream.log_bytes.get_or_insert(page.log_bytes);
        match stream.ranges.get_mut(&index).filter(|_| page.next.is_some()) {
            Some(range) => range.from = page.next,
            None => drop(stream.ranges.remove(&index)),
        }
    }

    /// Ends a source's stream early.
    pub(super) fn cancel(&mut self, node: NodeId) {
        self.streams.entry(node).and_modify(|it| it.ranges.clear());
    }

    /// Adds a source's stream to its completed partitions. A whole stream counts as nine tenths of the work.
    pub(super) fn progress(&self, node: NodeId, (done, total): (usize, usize)) -> (usize, usize) {
        let streamed = self.streams.get(&node).and_then(|it| {
            let (read, all) = (u128::from(it.read_bytes), u128::from(it.log_bytes?));
            ((total - done) as u128 * 9 * read.min(all)).checked_div(10 * all)
        });
        (done + streamed.unwrap_or(0) as usize, total)
    }
}
