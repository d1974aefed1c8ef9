//! An operator's commands for large values, and the checks of their answers.
//!
//! Each command goes straight to one node, and is not retried. What its answer has to contain is recorded when it is sent.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_node::engine::Input;
use kvorum_protocol::message::{
    AtRiskPage, List, ListAtRisk, Repair, RepairDone, RepairTarget, RepairedValue, Request,
    RequestOptions, Response, UploadRequest,
};
use kvorum_protocol::{Actor, OperationId};

use super::TRANSFERS;
use crate::checkers::p14_honest_results::large_values::{self, PartCount};
use crate::checkers::p17_fragment_gc::Need;
use crate::fragments::Count;
use crate::plan::{Inspection, InspectionKind};
use crate::reached::Rare;
use crate::world::World;

/// The slot in the request ids of inspections. No transfer has it.
pub(super) const SLOT: u32 = u32::MAX;

/// An inspection that was sent.
#[derive(Clone, Debug)]
pub(super) enum Asked {
    Repair {
        /// The values that the repair must report, unless they are replaced meanwhile.
        expected: Vec<Actor>,
        /// The state of each upload of the key when the repair was sent.
        stored: BTreeMap<Actor, StoredBefore>,
    },
    AtRisk {
        node: u16,
        /// The node's count of status changes and failed disk jobs when the request was sent.
        disturbances: u64,
    },
    Uploads,
    Discard {
        is_value: bool,
    },
}

/// The fragments of an upload before a repair.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredBefore {
    /// A counter that changes whenever a node gains a fragment of the upload.
    gains: u64,
    /// The part that lacks the most fragments.
    weakest_part: PartCount,
}

impl World {
    pub(crate) fn inspect(&mut self, inspection: Inspection) {
        let Inspection { node, key, kind } = inspection;
        if !self.nodes[usize::from(node)].is_awake() || self.plan.large.is_none() {
            return;
        }
        self.log(Some(node), Some(key), || format!("an operator runs {kind:?}"));
        let bucket = self.bucket.clone();
        let name = self.keys[usize::from(key)].clone();
        let options = RequestOptions::new(OperationId(0));
        match kind {
            InspectionKind::RepairValues => {
                let target = RepairTarget::Key { bucket, key: name };
                let asked = self.before_repair(key);
                self.send_inspection(node, Request::Repair(Repair { target, options }), asked);
            }
            InspectionKind::ListAtRisk => {
                let bulk = self.process(node).and_then(|process| process.bulk.as_ref());
                let disturbances = bulk.map_or(0, |bulk| bulk.disturbances);
                let request = Request::AtRisk(ListAtRisk { after: None, options });
                self.send_inspection(node, request, Asked::AtRisk { node, disturbances });
            }
            InspectionKind::ListUploads => {
                let request = Request::Uploads(List::new(bucket, options));
                self.send_inspection(node, request, Asked::Uploads);
            }
            InspectionKind::DiscardParts => {
                for (upload, is_value) in self.discardable(key) {
                    let request = Request::DiscardParts(UploadRequest {
                        bucket: bucket.clone(),
                        key: name.clone(),
                        upload,
                        options: options.clone(),
                    });
                    self.send_inspection(node, request, Asked::Discard { is_value });
                }
            }
            InspectionKind::AbortOldUploads { age_ms } => self.search_uploads(node, age_ms),
        }
    }

    fn send_inspection(&mut self, node: u16, request: Request, asked: Asked) {
        let number = self.transfers.inspections.len() as u64;
        let request_id = (u64::from(SLOT) << 32) | number;
        self.transfers.inspections.push(asked);
        self.ask_node(node, TRANSFERS, request_id, request);
    }

    fn uploads_of(&self, key: u16) -> Vec<Actor> {
        let of_key = self.transfers.known.iter().filter(|(_, known)| known.key == key);
        of_key.map(|(upload, _)| *upload).collect()
    }

    /// Whether an upload is a live value, sibling or older version.
    fn is_live_value(&self, upload: Actor) -> bool {
        let parts = self.transfers.known.get(&upload).and_then(|known| known.parts.as_ref());
        let first = parts.and_then(|parts| parts.first());
        first.is_some_and(|part| self.need_of_part((upload.0, part.0)) == Need::Value)
    }

    /// The part of a value that lacks the most fragments.
    fn fewest_fragments(&self, upload: Actor, count: Count) -> Option<PartCount> {
        let parts = self.transfers.known.get(&upload)?.parts.as_ref()?;
        let counts = parts.iter().map(|part| {
            let held = self.fragments.holdings((upload.0, part.0), count);
            let stored = held.into_values().flatten().collect::<BTreeSet<u8>>().len();
            PartCount { stored, coded: self.fragments.coded(part.0) }
        });
        counts.max_by_key(|count| count.coded.saturating_sub(count.stored))
    }

    fn before_repair(&self, key: u16) -> Asked {
        let is_expected = |upload: &Actor| match self.value_of_upload(upload.0) {
            Some((_, version)) => {
                let write = self.oracle[usize::from(key)].versions()[version].write;
                self.acked_by_owners[usize::from(key)].contains(write as usize)
            }
            // In a `consensus` bucket, an upload counts as a value only once it is acknowledged.
            None => self.is_live_value(*upload),
        };
        let stored = |upload: Actor| {
            let weakest_part = self.fewest_fragments(upload, Count::Believed)?;
            let gains = self.fragments.gains(upload.0);
            Some((upload, StoredBefore { gains, weakest_part }))
        };
        Asked::Repair {
            expected: self.uploads_of(key).into_iter().filter(is_expected).collect(),
            stored: self.uploads_of(key).into_iter().filter_map(stored).collect(),
        }
    }

    /// The uploads of a key whose parts a client may try to discard, each with whether it is a value. These are the last upload that its
    /// client has abandoned before finishing it, and the values that all owners have.
    fn discardable(&mut self, key: u16) -> Vec<(Actor, bool)> {
        let is_everywhere = |upload: &Actor| {
            let Some((_, version)) = self.value_of_upload(upload.0) else { return false };
            let mut owners = self.owners[usize::from(key)].iter();
            owners.all(|owner| self.holders.now(*owner, key).contains(version))
        };
        let values = self.uploads_of(key).into_iter().filter(is_everywhere);
        let mut uploads: Vec<(Actor, bool)> = values.map(|upload| (upload, true)).collect();
        if let Some((upload, _)) = self.transfers.broken.remove(&key) {
            let mut of_upload = self.transfers.all.iter().filter(|it| it.upload == Some(upload));
            let may_finish = of_upload.any(|transfer| transfer.uncertain);
            if !may_finish && let Some(known) = self.transfers.known.get_mut(&upload) {
                known.is_discarded = true;
                uploads.push((upload, false));
            }
        }
        uploads
    }

    /// Lets a node search for abandoned uploads. The plan's clocks must be right, and no upload may be close to this age.
    fn search_uploads(&mut self, number: u16, age_ms: u64) {
        let now = self.nodes[usize::from(number)].now(self.schedule.now_ns());
        for known in self.transfers.known.values_mut() {
            known.is_aborted |= known.begun_ms + age_ms <= now.wall_ms;
        }
        if let Some(process) = self.process(number) {
            process.engine.abort_old_uploads(now, age_ms);
        }
        self.feed(number, Input::Tick);
    }

    /// Checks the answer to an inspection. An error claims nothing.
    pub(super) fn check_inspection(&mut self, number: u32, response: &Response) {
        self.log(None, None, || format!("an operator receives {response:?}"));
        match (self.transfers.inspections[number as usize].clone(), response) {
            (Asked::Repair { mut expected, stored }, Response::Repair(done)) => {
                expected.retain(|upload| !self.is_only_on_failed_owners(*upload, done));
                if let Some(values) = &done.large {
                    self.check_repaired_values(values, &expected, &stored);
                }
            }
            (Asked::AtRisk { node, disturbances }, Response::AtRisk(page)) => {
                self.check_at_risk(node, disturbances, page);
            }
            (Asked::Uploads, Response::Uploads(page)) => {
                let listed = page.uploads.iter().map(|open| open.upload.0).collect();
                let is_open = |(upload, known): &(&Actor, &super::Known)| {
                    !known.is_aborted && self.value_of_upload(upload.0).is_none()
                };
                let open = self.transfers.known.iter().filter(is_open);
                let open = open.map(|(upload, _)| upload.0).collect();
                self.reached.mark(Rare::UploadsListed);
                let checked = large_values::check_open_uploads(&listed, &open, page.next.is_none());
                self.report(checked, None, None);
            }
            (Asked::Discard { is_value }, Response::Done(_)) => {
                self.reached.mark(Rare::PartsDiscarded);
                self.report(large_values::check_discarded(is_value), None, None);
            }
            _ => {}
        }
    }

    /// Whether a value was written with a W below a majority, and the repair names every node that has it as failed.
    fn is_only_on_failed_owners(&self, upload: Actor, done: &RepairDone) -> bool {
        let Some((key, version)) = self.value_of_upload(upload.0) else { return false };
        let write = self.oracle[usize::from(key)].versions()[version].write;
        let row = self.history.row(write);
        let is_of_minority = row.is_some_and(|row| 2 * usize::from(row.quorum) <= self.copies());
        let has_failed = |node: u16| {
            let id = self.nodes[usize::from(node)].id;
            done.owners.iter().any(|owner| owner.node == id && owner.cause.is_some())
        };
        let nodes = 0..self.plan.topology.nodes;
        let holders: Vec<u16> =
            nodes.filter(|node| self.holders.now(*node, key).contains(version)).collect();
        is_of_minority && !holders.is_empty() && holders.into_iter().all(has_failed)
    }

    fn check_repaired_values(
        &mut self,
        values: &[RepairedValue],
        expected: &[Actor],
        stored: &BTreeMap<Actor, StoredBefore>,
    ) {
        for upload in expected.iter().filter(|it| self.is_live_value(**it)).collect::<Vec<_>>() {
            let is_reported = values.iter().any(|value| value.dot.actor == *upload);
            self.report(large_values::check_repaired(upload.0, is_reported), None, None);
        }
        for RepairedValue { dot, lacking, unreadable, silent, .. } in values {
            let upload = dot.actor;
            if *lacking > 0 {
                self.reached.mark(Rare::RepairFoundGap);
            }
            let is_lost = *unreadable > 0 && silent.is_empty();
            let checked = large_values::check_lost(upload.0, is_lost, self.is_live_value(upload));
            self.report(checked, None, None);
            if let Some(before) = stored.get(&upload)
                && before.gains == self.fragments.gains(upload.0)
                && *lacking == 0
            {
                let checked = large_values::check_complete(upload.0, before.weakest_part);
                self.report(checked, None, None);
            }
        }
    }

    fn check_at_risk(&mut self, node: u16, disturbances: u64, page: &AtRiskPage) {
        for value in &page.values {
            self.reached.mark(Rare::ValueAtRiskListed);
            let key = self.transfers.known.get(&value.upload).map(|known| known.key);
            let has_key = key.is_some_and(|key| self.keys[usize::from(key)] == value.key);
            self.report(large_values::check_listed(value.upload.0, has_key), Some(node), None);
        }
        let Some(bulk) = self.process(node).and_then(|process| process.bulk.as_ref()) else {
            return;
        };
        let status = bulk.machine.status();
        if bulk.disturbances == disturbances && status.unchecked == 0 && page.next.is_none() {
            let counted = status.at_risk.counted + status.lost.counted;
            let checked = large_values::check_all_listed(page.values.len() as u64, counted);
            self.report(checked, Some(node), None);
        }
    }
}
