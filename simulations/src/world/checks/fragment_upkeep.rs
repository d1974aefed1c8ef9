//! The final phase for large values: live values must regain full redundancy, and all other fragments must be removed.
//!
//! Earlier phases abort the open uploads, as an operator would, and remove tombstones. This phase lets the nodes' maintenance rounds run.
//! With placements it has several [`Stage`]s, because no mechanism may rely on a slower one to make up for its errors.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::{Actor, Manifest, Part, PartId, VersionSet};

use super::finish::{Phase, Records};
use crate::checkers::p16_reconstruction::{self, Spread};
use crate::checkers::p18_garbage_collection;
use crate::fragments::Fragment;
use crate::violation::Violation;
use crate::world::machines::bulk::{BackgroundWork, HEALED_ROUND_MS};
use crate::world::{Event, World};

/// The base time between two checks: several maintenance rounds of every node.
const INTERVAL_NS: u64 = 4 * HEALED_ROUND_MS * 1_000_000;

/// The number of checks within which maintenance must finish.
const LOOKS: u32 = 15;

/// Parts of live versions, by upload and part.
pub(crate) type Live = BTreeMap<(Actor, PartId), Part>;

/// A part of the phase. Each begins with a restart of the bulk machines, except [`Stage::RemovedFile`] in half of the plans.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// All work must end without the slow pass. Only the fragments of former values may stay, because their notices may have been lost.
    WithoutSlowPass,
    /// The slow pass removes those. One holder has none, and must learn of that from a comparison.
    WithSlowPass,
    /// The nodes come to rest without the scrub.
    WithoutScrub,
    /// A fragment's file was removed, and must be reconstructed.
    RemovedFile,
}

/// The progress of the phase.
#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(crate) found: Records,
    stage: Stage,
    /// The checks so far in this stage.
    looks: u32,
    /// Tombstone GC is running.
    collects: bool,
}

impl Phase {
    /// Whether tombstone GC runs in this phase after healing.
    pub(crate) fn collects_tombstones(&self) -> bool {
        match self {
            Phase::Collecting(_) => true,
            Phase::Maintenance(state) => state.collects,
            _ => false,
        }
    }
}

/// The parts that a record's manifests refer to.
pub(crate) fn parts_of(set: &VersionSet) -> impl Iterator<Item = ((Actor, PartId), Part)> {
    let manifests = set.versions().iter().filter_map(|(dot, one)| Some((dot, one.manifest()?)));
    let parts = |(dot, manifest): (&kvorum_protocol::Dot, &Manifest)| {
        let upload = dot.actor;
        manifest.parts.iter().map(move |part| ((upload, part.id), *part)).collect::<Vec<_>>()
    };
    manifests.flat_map(parts).collect::<Vec<_>>().into_iter()
}

impl World {
    /// Aborts the next upload, which has no effect if it is finished. Aborts run one at a time because queues may be small.
    pub(crate) fn end_next_upload(&mut self, mut left: Vec<(Actor, u16)>) -> bool {
        let Some((upload, key)) = left.pop() else { return false };
        self.phase = Phase::EndingUploads(left);
        self.abort_upload(upload, key);
        true
    }

    /// All uploads that any store has begun, with their keys. Finished ones are included, because a crash may have lost an unacknowledged
    /// finish.
    pub(crate) fn known_uploads(&self) -> Vec<(Actor, u16)> {
        self.transfers.known.iter().map(|(upload, known)| (*upload, known.key)).collect()
    }

    /// Begins the phase. `found` are the owners' records.
    pub(crate) fn begin_maintenance(&mut self, found: Records) -> bool {
        let stage = Stage::WithoutSlowPass;
        self.phase = Phase::Maintenance(Maintenance { found, stage, looks: 0, collects: false });
        self.restart_bulk(BackgroundWork::Usual);
        self.after(INTERVAL_NS, Event::Maintained);
        true
    }

    /// Checks all disks, and schedules another check if maintenance is not finished.
    pub(crate) fn continue_maintenance(&mut self) {
        let Phase::Maintenance(Maintenance { stage, .. }) = self.phase else { return };
        let checked = self.check_fragments(stage);
        let Phase::Maintenance(state) = &mut self.phase else { return };
        state.looks += 1;
        if checked.is_err() && state.looks < LOOKS {
            // A node pauses for a long time after a round on slow links, so the intervals grow.
            let intervals = u64::from(state.looks);
            // Holders of an aborted upload need a tombstone GC round, which they can request only in this phase.
            if state.looks == LOOKS / 3 {
                state.collects = true;
                self.pause_tombstone_gc(false);
            }
            return self.after(intervals * INTERVAL_NS, Event::Maintained);
        }
        if std::mem::take(&mut state.collects) {
            self.pause_tombstone_gc(true);
        }
        let goes_on = checked.is_ok() && self.plan.placements;
        self.report(checked, None, None);
        let next = if goes_on { self.begin_stage_after(stage) } else { None };
        match (next, &mut self.phase) {
            (Some(next), Phase::Maintenance(state)) => {
                (state.stage, state.looks) = (next, 0);
                self.after(INTERVAL_NS, Event::Maintained);
            }
            _ => self.restart_bulk(BackgroundWork::Off),
        }
    }

    /// Begins the next stage that has something to check.
    fn begin_stage_after(&mut self, ended: Stage) -> Option<Stage> {
        if ended == Stage::RemovedFile {
            return None;
        }
        let mut nodes = 0..self.plan.topology.nodes;
        if let Some(node) = nodes.find(|node| self.garbage_of(*node).next().is_some()) {
            let has_peer = self.view.layout().members().len() > 1;
            self.restart_bulk(BackgroundWork::WithSlowPass { except: has_peer.then_some(node) });
            return Some(Stage::WithSlowPass);
        }
        let (node, fragment) = self.removable_fragment()?;
        if ended == Stage::WithoutScrub {
            self.remove_fragment_file(node, fragment);
            return Some(Stage::RemovedFile);
        }
        let is_removed_while_stopped = self.plan.seed.count_ones().is_multiple_of(2);
        if is_removed_while_stopped {
            self.remove_fragment_file(node, fragment);
        }
        self.restart_bulk(BackgroundWork::WithoutScrub);
        Some(if is_removed_while_stopped { Stage::RemovedFile } else { Stage::WithoutScrub })
    }

    /// A fragment whose loss its part survives. There is none while a fragment is corrupt, which only the scrub would find.
    fn removable_fragment(&self) -> Option<(u16, Fragment)> {
        let mut removable = Vec::new();
        for node in 0..self.plan.topology.nodes {
            for fragment in self.fragments.of(node) {
                if !self.fragments.is_sound(node, &fragment) {
                    return None;
                }
                if self.fragments.coded(fragment.part) > self.fragments.needed(fragment.part) {
                    removable.push((node, fragment));
                }
            }
        }
        removable.get(self.plan.seed as usize % removable.len().max(1)).copied()
    }

    /// The fragments of a node that no live version refers to.
    fn garbage_of(&self, node: u16) -> impl Iterator<Item = Fragment> {
        let is_live =
            |one: &Fragment| self.live.contains_key(&(Actor(one.upload), PartId(one.part)));
        self.fragments.of(node).filter(move |fragment| !is_live(fragment))
    }

    fn check_fragments(&self, stage: Stage) -> Result<(), Violation> {
        let nodes = 0..self.plan.topology.nodes;
        let awaits_slow_pass = |fragment: &Fragment| {
            let is_live = self.live.keys().any(|(upload, _)| upload.0 == fragment.upload);
            self.plan.placements
                && stage == Stage::WithoutSlowPass
                && self.fragments.was_value(fragment.upload)
                && !is_live
        };
        for node in nodes.clone() {
            let left = self.garbage_of(node).find(|fragment| !awaits_slow_pass(fragment));
            p18_garbage_collection::check_left(node, left)?;
            let process = self.nodes[usize::from(node)].process.as_ref();
            let status = process.and_then(|process| Some(process.bulk.as_ref()?.machine.status()));
            p16_reconstruction::check_status(node, status.unwrap_or_default())?;
        }
        for ((upload, id), part) in &self.live {
            let row = self.view.layout().preference(kvorum_ring::ClassId(0), part.partition);
            let row = row.into_iter().flat_map(|row| row.nodes());
            let row: BTreeSet<u16> = row.map(|node| self.number_of(node)).collect();
            let held = |node: u16| {
                let held = self.fragments.of(node);
                let held = held.filter(|one| (one.upload, one.part) == (upload.0, id.0));
                held.map(|one| one.index).collect::<BTreeSet<u8>>()
            };
            let outside = nodes.clone().filter(|it| !row.contains(it) && !held(*it).is_empty());
            let outside = outside.collect();
            let held = row.iter().map(|node| (*node, held(*node))).collect();
            let needed = part.coding.data.into();
            let spread = Spread { fragments: part.coding.fragments() as u8, needed, held, outside };
            p16_reconstruction::check(
                id.0,
                &spread,
                &self.zones_in(self.view.layout()),
                self.copies(),
            )?;
        }
        Ok(())
    }
}
