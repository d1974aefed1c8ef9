//! Measures a [timed](crate::plan::Timing) plan: records the clients' results, and samples the copies of each key a few times a second.
//!
//! Nothing here reports a violation. The final phases speed up repair, so healing is delayed until the cluster has recovered by itself.

use std::collections::BTreeMap;

use kvorum_node::engine::EngineStats;

use crate::history::{Outcome, Row};
use crate::limits;
use crate::oracle::{Seen, WriteId};
use crate::plan::{Action, Operation, OperationKind};
use crate::scenario::{Look, Record, Sighting, Work};
use crate::world::{Event, World};

/// A read is checked for staleness against this many of its key's latest writes. Earlier ones are superseded by these, or missed with them.
const WRITES_COMPARED: usize = 8;

/// The measurements so far.
#[derive(Debug, Default)]
pub(crate) struct WatchChecks {
    record: Record,
    /// For each key, the acknowledged writes and when their clients received the acknowledgement.
    acknowledged: BTreeMap<u16, Vec<(u64, WriteId)>>,
    /// Details of operations that the history does not record.
    notes: BTreeMap<WriteId, Note>,
    /// The work of processes that have ended, and the bytes that were sent.
    past: Work,
    /// The work before the measurement began.
    before: Option<Work>,
}

#[derive(Clone, Debug, Default)]
struct Note {
    node: Option<u16>,
    is_stale: bool,
    shown: Vec<WriteId>,
    /// When the transfer of a large value ended.
    ended_ns: u64,
    /// That transfer failed.
    has_failed: bool,
}

impl WatchChecks {
    pub(crate) const fn sent(&mut self, bytes: u64) {
        self.past.peer_bytes += bytes;
    }

    /// Adds the counters of a process that has ended.
    pub(crate) fn ended(&mut self, stats: &EngineStats) {
        self.past = self.past.with(work_of(stats), u64::saturating_add);
    }

    /// The writes of a key that were acknowledged before a time, the latest first.
    fn before(&self, key: u16, at_ns: u64) -> impl Iterator<Item = WriteId> {
        let writes = self.acknowledged.get(&key).into_iter().flatten().rev();
        writes.filter(move |(acked_ns, _)| *acked_ns <= at_ns).map(|(_, write)| *write)
    }
}

const fn work_of(stats: &EngineStats) -> Work {
    Work {
        hints_delivered: stats.hints_delivered,
        read_repairs: stats.repairs,
        exchanged: stats.exchange_given + stats.exchange_taken,
        rebuilt: stats.rebuilt,
        copied: stats.copied,
        peer_bytes: 0,
    }
}

impl World {
    fn begins_at_ns(&self) -> Option<u64> {
        Some(self.plan.lifelike.as_ref()?.begins_at_us * 1_000)
    }

    fn note(&mut self, id: WriteId) -> Option<&mut Note> {
        self.begins_at_ns().filter(|_| !self.healed)?;
        Some(self.watch.notes.entry(id).or_default())
    }

    /// Schedules the first sample, if the plan is measured.
    pub(crate) fn begin_watch(&mut self) {
        if let Some(timing) = self.plan.lifelike.as_ref().filter(|it| it.probe.is_none()) {
            self.schedule.push(timing.begins_at_us * 1_000, 0, Event::Look);
        }
    }

    /// Records which node answered an operation.
    pub(crate) fn watch_answer(&mut self, id: WriteId, number: u16) {
        self.note(id).into_iter().for_each(|note| note.node = Some(number));
    }

    /// Records the end of a transfer. A download ends later than its history entry, which covers only the get.
    pub(crate) fn watch_transfer(&mut self, id: WriteId, outcome: Outcome) {
        let now_ns = self.schedule.now_ns();
        if let Some(note) = self.note(id) {
            (note.ended_ns, note.has_failed) = (now_ns, outcome != Outcome::Ok);
        }
    }

    /// Records an acknowledged write, and schedules the staleness probe if there is one.
    pub(crate) fn watch_write(&mut self, id: WriteId, key: u16) {
        let Some(timing) = &self.plan.lifelike else { return };
        self.watch.acknowledged.entry(key).or_default().push((self.schedule.now_ns(), id));
        if let Some(probe) = &timing.probe {
            let (kind, timeout_us) = (OperationKind::Get { key }, limits::PROBE_TIMEOUT_US);
            let (id, quorum, strict) = (id + 1, probe.r, false);
            let read =
                Operation { id, client: 0, node: 0, kind, quorum, strict, timeout_us, retries: 0 };
            let read = Event::Triggered(Box::new(Action::Operation(read)));
            self.after(probe.after_us * 1_000, read);
        }
    }

    /// Records a read's result, and whether it is stale.
    pub(crate) fn watch_read(&mut self, id: WriteId, seen: &Seen) {
        let Some(row) = self.history.row(id).filter(|_| self.plan.lifelike.is_some()) else {
            return;
        };
        let oracle = &self.oracle[usize::from(row.key)];
        let covered = oracle.with_collected(oracle.covered(&seen.clock));
        let versions = seen.live.iter().filter_map(|dot| oracle.version_of(*dot));
        let shown = versions.map(|version| oracle.versions()[version].write).collect();
        let owed = self.watch.before(row.key, row.invoked_ns).take(WRITES_COMPARED);
        let is_stale = { owed }.any(|write| !oracle.write_is_in(write, &covered));
        if let Some(note) = self.note(id) {
            (note.is_stale, note.shown) = (is_stale, shown);
        }
    }

    /// Records that the loss of a node's disk was skipped.
    pub(crate) fn watch_left_out(&mut self, number: u16) {
        if let Some(begins_at_ns) = self.begins_at_ns() {
            let at_us = self.schedule.now_ns().saturating_sub(begins_at_ns) / 1_000;
            self.watch.record.left_out.push((at_us, number));
        }
    }

    /// Whether healing has to wait for the measurement.
    pub(crate) fn is_watching(&self) -> bool {
        let Some(look) = self.watch.record.looks.last() else { return false };
        let waited_us = (self.schedule.now_ns() / 1_000).saturating_sub(self.plan.heal_at_us);
        let is_fresh = waited_us >= limits::SETTLED_US + limits::LOOK_EVERY_US;
        waited_us < limits::COMPLETE_WITHIN_US
            && !(is_fresh && look.is_complete && self.serving == 0)
    }

    /// Samples the cluster and schedules the next sample.
    pub(crate) fn look(&mut self) {
        let Some(begins_at_ns) = self.begins_at_ns().filter(|_| !self.healed) else { return };
        let keys = self.plan.topology.keys;
        let watched = (0..keys).step_by(usize::from(keys).div_ceil(limits::KEYS_WATCHED));
        let held: Vec<(u8, bool)> = watched.filter_map(|key| self.copies_of(key)).collect();
        let behind = held.iter().filter(|(_, is_behind)| *is_behind).count();
        let present = self.present();
        let hints = self.nodes.iter().map(|node| node.hints() as u64).sum();
        let is_changing = self.is_changing();
        let is_well = present.iter().all(|node| {
            self.nodes[usize::from(*node)].is_awake()
                && !self.is_rebuilding(*node)
                && self.has_safe_values(*node)
                && self.peers_of(*node).len() + 1 >= present.len()
        });
        let processes = self.nodes.iter().filter_map(|node| node.process.as_ref());
        let work = processes.map(|process| work_of(&process.engine.stats()));
        let work = work.fold(self.watch.past, |all, one| all.with(one, u64::saturating_add));
        let before = *self.watch.before.get_or_insert(work);
        self.watch.record.work = work.with(before, u64::saturating_sub);
        self.watch.record.looks.push(Look {
            at_us: (self.schedule.now_ns() - begins_at_ns) / 1_000,
            copies: held
                .iter()
                .map(|(copies, _)| *copies)
                .min()
                .unwrap_or(self.plan.topology.replicas),
            behind: behind as f64 / held.len().max(1) as f64,
            hints,
            is_changing,
            is_complete: is_well && behind == 0 && hints == 0 && !is_changing,
        });
        self.after(limits::LOOK_EVERY_US * 1_000, Event::Look);
    }

    /// How many running nodes hold a key's latest write older than `SETTLED_US`, and whether an owner lacks it while a copy still exists.
    fn copies_of(&self, key: u16) -> Option<(u8, bool)> {
        let settled_ns = self.schedule.now_ns().saturating_sub(limits::SETTLED_US * 1_000);
        let holders = self.holders_of(key, self.watch.before(key, settled_ns).next()?);
        let running = holders.iter().filter(|node| self.nodes[usize::from(**node)].is_awake());
        let lacks = self.owners[usize::from(key)].iter().any(|owner| !holders.contains(owner));
        Some((running.count() as u8, lacks && !holders.is_empty()))
    }

    fn holders_of(&self, key: u16, write: WriteId) -> Vec<u16> {
        let oracle = &self.oracle[usize::from(key)];
        let holds = |node: &u16| match self.registers.revision_of(write) {
            Some(revision) => self.acceptors.count_on(*node, key) >= revision,
            None => oracle.write_is_in(write, &self.holders.now(*node, key)),
        };
        (0..self.plan.topology.nodes).filter(holds).collect()
    }

    /// Ends the measurement, at healing or at a violation.
    pub(crate) fn end_watch(&mut self) {
        let Some(begins_at_ns) = self.begins_at_ns().filter(|_| !self.healed) else { return };
        let is_lost = |key: &u16| {
            let oracle = &self.oracle[usize::from(*key)];
            self.watch.before(*key, u64::MAX).any(|write| {
                !oracle.write_is_in(write, oracle.collected())
                    && self.holders_of(*key, write).is_empty()
            })
        };
        let keys = (0..self.plan.topology.keys).filter(|_| self.violation.is_none());
        self.watch.record.lost = keys.filter(is_lost).count() as u64;
        let sighting = |row: &Row| {
            let note = self.watch.notes.remove(&row.operation).unwrap_or_default();
            let outcome = if note.has_failed && !row.write { Outcome::Failed } else { row.outcome };
            Sighting {
                id: row.operation,
                key: row.key,
                is_write: row.write,
                begun_us: (row.invoked_ns as i64 - begins_at_ns as i64) / 1_000,
                took_us: row.ended_ns.max(note.ended_ns).saturating_sub(row.invoked_ns) / 1_000,
                outcome,
                node: note.node.filter(|_| outcome == Outcome::Ok),
                is_stale: note.is_stale,
                shown: note.shown,
            }
        };
        self.watch.record.sightings = self.history.rows().iter().map(sighting).collect();
    }

    pub(crate) fn take_record(&mut self) -> Record {
        self.end_watch();
        std::mem::take(&mut self.watch.record)
    }
}
