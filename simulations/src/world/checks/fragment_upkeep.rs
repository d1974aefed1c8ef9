//! The final phase for large values: live values must regain full redundancy, and all other fragments must be removed.
//!
//! Earlier phases abort the open uploads, as an operator would, and remove tombstones. This phase lets the nodes' maintenance rounds run.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::{Actor, Manifest, Part, PartId, VersionSet};

use super::finish::{Phase, Records};
use crate::checkers::p16_reconstruction::{self, Spread};
use crate::checkers::p18_garbage_collection;
use crate::fragments::Fragment;
use crate::violation::Violation;
use crate::world::machines::bulk::HEALED_ROUND_MS;
use crate::world::{Event, World};

/// The base time between two checks: several maintenance rounds of every node.
const INTERVAL_NS: u64 = 4 * HEALED_ROUND_MS * 1_000_000;

/// The number of checks within which maintenance must finish.
const LOOKS: u32 = 15;

/// Parts of live versions, by upload and part.
pub(crate) type Live = BTreeMap<(Actor, PartId), Part>;

/// The progress of the phase.
#[derive(Debug)]
pub(crate) struct Maintenance {
    pub(crate) found: Records,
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
        self.phase = Phase::Maintenance(Maintenance { found, looks: 0, collects: false });
        self.restart_bulk(true);
        self.after(INTERVAL_NS, Event::Maintained);
        true
    }

    /// Checks all disks, and schedules another check if maintenance is not finished.
    pub(crate) fn continue_maintenance(&mut self) {
        let checked = self.check_fragments();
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
        self.report(checked, None, None);
        self.restart_bulk(false);
    }

    fn check_fragments(&self) -> Result<(), Violation> {
        let nodes = 0..self.plan.topology.nodes;
        for node in nodes.clone() {
            let is_live =
                |one: &Fragment| self.live.contains_key(&(Actor(one.upload), PartId(one.part)));
            let left = self.fragments.of(node).find(|fragment| !is_live(fragment));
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
