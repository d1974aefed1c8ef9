//! One maintenance visit to an upload: fragment garbage collection, a redundancy check, and the resulting work.
//!
//! ```text
//!   read the key from the fragments' headers
//!     ├─ all unreadable: take the key from another holder, only to name the value and to drop it once it is replaced
//!     │
//!   the engine asks the key's owners for the upload's state
//!     ├─ replaced or unknown: drop all fragments
//!     ├─ a value, but interrupted requests left extra parts: drop those once all owners agree on the value
//!     │
//!   survey the holders (`plan.rs`)
//!     ├─ below full redundancy: record the risk (`backlog.rs`); unreadable twice in a row: the value is lost
//!     ├─ missing fragments: reconstruct them, if the upload is open, is a value or has corrupt records (`reconstruct.rs`)
//!     ├─ misplaced fragments: migrate them, even if the upload's state is undecided (`migrate.rs`)
//!     └─ a value with all fragments in place: record its placement, which settles it (`inventory.rs`)
//! ```
//!
//! A leaving node therefore waits for that decision only if a part lacks fragments. Less urgent parts are deferred (`round.rs`).
//! Remaining work is recorded in the backlog, and a new epoch ends the visit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_protocol::message::{Response, TaskKind};
use kvorum_protocol::{Part, PartId, RecordKey};
use kvorum_ring::NodeId;

use crate::bulk::inventory::Placement;
use crate::bulk::maintenance::backlog::{Entry, Risk};
use crate::bulk::maintenance::migrate::Migrate;
use crate::bulk::maintenance::plan::{Need, Plan};
use crate::bulk::maintenance::reconstruct::Reconstruct;
use crate::bulk::maintenance::round::{Margin, Visit};
use crate::bulk::maintenance::targets::{Holdings, pairs};
use crate::bulk::message::{BulkMessage, HeldPart};
use crate::bulk::task::{Progress, Question, Task, Turn};
use crate::engine::Verdict;
use crate::engine::planted::Planted;
use crate::limits;

/// The fragment locations of each part.
type Locations = BTreeMap<PartId, Holdings>;

enum Phase {
    Describing,
    /// This node has lost its last fragment, and tells the other members.
    Reporting,
    /// No local header can be read, so the other members are asked for the key.
    AskingForKey,
    /// Waiting for the state of an upload whose key came from another member.
    LookingUpUnreadable,
    /// Waiting for the upload's state. A thorough query checks whether all owners agree.
    LookingUp {
        thoroughly: bool,
    },
    /// Asking all members for their fragments.
    Finding(Locations),
    /// Reconstructing and migrating parts, one at a time.
    Working(Vec<Due>),
}

/// Work on one part that can run now.
struct Due {
    margin: Margin,
    task: Box<dyn Task>,
    /// The number of fragments that this work removes from the backlog.
    settles: u64,
}

/// The result of one survey of all holders.
#[derive(Default)]
struct Findings {
    due: Vec<Due>,
    /// Fragments whose migration or reconstruction is outstanding, whether or not it can run now.
    left: u64,
    /// The holders that have to act first.
    awaits: BTreeSet<NodeId>,
    /// The other holders that only have to remove spares.
    others_with_spares: BTreeSet<NodeId>,
    risk: Risk,
    /// The reachable nodes that lack their share of a part at risk.
    lacking: BTreeSet<NodeId>,
    /// The upload is a value, and too few fragments of one of its parts were found.
    is_unreadable: bool,
    /// Some holder has work to do, now or later.
    has_work: bool,
    /// Another holder has to reconstruct fragments.
    has_other_reconstructor: bool,
}

/// A part that has a local fragment or is listed in the value's manifest.
struct Held {
    number: u32,
    part: Part,
    need: Need,
}

pub(crate) struct VisitUpload {
    visit: Visit,
    /// The epoch in which the visit began.
    epoch: u64,
    key: Option<RecordKey>,
    held: BTreeMap<PartId, Held>,
    /// The key's owners have confirmed that the upload is a completed value.
    is_value: bool,
    /// The owners have reported that the value has expired or is being replaced, so its loss would affect no client.
    is_ending: bool,
    /// Corrupt records hide the upload's state.
    is_corrupt: bool,
    phase: Phase,
    /// [`Due::settles`] of the running work.
    settles: u64,
    /// Some work has succeeded since the last survey.
    has_changed: bool,
    /// The number of surveys so far.
    looks: u32,
    /// The nodes in the last survey.
    asked: Vec<NodeId>,
    /// The survey that last found the value unreadable.
    unreadable: Option<Locations>,
    /// Nodes that wait for this node's work, and are then told to visit the upload.
    waiting: BTreeSet<NodeId>,
}

impl VisitUpload {
    pub(crate) fn new(visit: Visit, epoch: u64) -> VisitUpload {
        VisitUpload {
            visit,
            epoch,
            key: None,
            held: BTreeMap::new(),
            is_value: false,
            is_ending: false,
            is_corrupt: false,
            phase: Phase::Describing,
            settles: 0,
            has_changed: false,
            looks: 0,
            asked: Vec::new(),
            unreadable: None,
            waiting: BTreeSet::new(),
        }
    }

    /// Handles the local disk's description of the upload.
    fn described(
        &mut self,
        turn: &mut Turn<'_>,
        key: Option<RecordKey>,
        parts: &[HeldPart],
    ) -> Progress {
        let upload = self.visit.upload;
        let held = |held: &HeldPart| {
            (held.id, Held { number: held.number, part: held.part(), need: Need::Perhaps })
        };
        let entry = turn.holder.unsettled().get(upload).cloned().unwrap_or_default();
        (self.key, self.held) =
            (key.or(entry.key.map(|key| *key)), parts.iter().map(held).collect());
        if entry.has_unreported_loss {
            let others = turn.reachable().into_iter().filter(|node| *node != turn.me);
            for node in others.collect::<Vec<_>>() {
                turn.notify(node, BulkMessage::Doubt { upload, key: None });
            }
        }
        if self.key.is_none() {
            // A saved placement would hide the read errors from the next start.
            turn.holder.inventory_mut().end_survey(upload, None);
        }
        let holds = turn.holder.holds(upload);
        let unsettled = turn.holder.unsettled_mut();
        unsettled.update(upload, |entry| entry.has_unreported_loss = false);
        match self.key {
            None if holds => {
                unsettled.end_check(upload, |entry| {
                    (entry.risk, entry.has_unreadable_headers) = (Risk::Waiting, true);
                });
                return match entry.key_from_peer {
                    Some(key) => self.look_up_unreadable(turn, *key),
                    None => self.ask_for_key(turn),
                };
            }
            None if entry.has_unreported_loss => return self.await_receipts(turn),
            None => unsettled.forget(upload),
            Some(_) if Planted::MendedUnasked.is_armed(turn.options.planted) => {
                self.need_all(Need::Yes);
                return self.find(turn);
            }
            Some(_) => return self.look_up(turn, false),
        }
        Progress::Done
    }

    /// Without its key, the status could not name a value whose local fragments are all unreadable, and they would never be collected.
    fn ask_for_key(&mut self, turn: &mut Turn<'_>) -> Progress {
        let upload = self.visit.upload;
        // A failed disk must not make the other members read the headers of all values.
        let has_room = turn.holder.unsettled().with_unreadable_headers() <= limits::LOST_KEYS;
        let others = Vec::from_iter(turn.reachable().into_iter().filter(|node| *node != turn.me));
        if !turn.holder.has_unreadable(upload) || !has_room || others.is_empty() {
            return Progress::Done;
        }
        self.phase = Phase::AskingForKey;
        for (number, node) in (1..).zip(others) {
            turn.ask(node, number, BulkMessage::Describe(upload));
        }
        *turn.alarm_ns = turn.now.after_ms(limits::UPLOAD_LOOKUP_MS.into());
        Progress::Waiting
    }

    /// Makes this node count and name the value, and asks for its state.
    fn look_up_unreadable(&mut self, turn: &mut Turn<'_>, key: RecordKey) -> Progress {
        let upload = self.visit.upload;
        turn.holder.unsettled_mut().update(upload, |entry| {
            (entry.key_from_peer, entry.is_counted) = (Some(Box::new(key.detached())), true);
        });
        self.phase = Phase::LookingUpUnreadable;
        let work = Some((TaskKind::Collections, 0));
        turn.look_up = Some(Question::for_maintenance(key, upload.upload, work));
        turn.wait_long();
        Progress::Waiting
    }

    /// Drops all local fragments of an upload that is no value.
    fn collect(&self, turn: &mut Turn<'_>) -> Progress {
        turn.drop_fragments(self.visit.upload, |_| true);
        turn.holder.unsettled_mut().forget(self.visit.upload);
        Progress::Done
    }

    /// Keeps an upload unchecked until the other members know that this node has lost its last fragment. They answer in order.
    fn await_receipts(&mut self, turn: &mut Turn<'_>) -> Progress {
        (self.phase, self.asked) = (Phase::Reporting, turn.reachable());
        for (number, node) in (1..).zip(turn.reachable()) {
            turn.ask(node, number, BulkMessage::Find(self.visit.upload));
        }
        *turn.alarm_ns = turn.now.after_ms(limits::UPLOAD_LOOKUP_MS.into());
        Progress::Waiting
    }

    /// A member that is down has yet to be told, so the upload stays at risk until it is back.
    fn end_report(&self, turn: &mut Turn<'_>) -> Progress {
        if turn.reachable() != self.asked {
            return self.abandon(turn);
        }
        let has_unreported_loss = !turn.reaches_all();
        let risk = if has_unreported_loss { Risk::Waiting } else { Risk::None };
        turn.holder.unsettled_mut().end_check(self.visit.upload, |entry| {
            *entry = Entry { key: entry.key.take(), risk, has_unreported_loss, ..Entry::default() };
        });
        Progress::Done
    }

    /// Ends a visit in which a node has not answered. It may hold fragments, and must not count as empty. The next visit retries.
    fn abandon(&self, turn: &mut Turn<'_>) -> Progress {
        if matches!(self.phase, Phase::Reporting) {
            turn.holder.report_loss(self.visit.upload);
        }
        Progress::Done
    }

    fn look_up(&mut self, turn: &mut Turn<'_>, thoroughly: bool) -> Progress {
        let Some(key) = self.key.clone() else { return Progress::Done };
        self.phase = Phase::LookingUp { thoroughly };
        // Readiness waits for checks, so they are neither paced nor paused. A node makes only a few at a time.
        let is_check = turn.holder.unsettled().is_unchecked(self.visit.upload);
        let work = (!is_check).then_some((TaskKind::Collections, 0));
        let upload = self.visit.upload.upload;
        turn.look_up =
            Some(Question { thoroughly, ..Question::for_maintenance(key, upload, work) });
        turn.wait_long();
        Progress::Waiting
    }

    fn count_upload_bytes(&self, turn: &mut Turn<'_>, verdict: &Verdict) {
        match (verdict, &self.key) {
            (Verdict::Value { .. }, _) => turn.holder.note_finished(self.visit.upload),
            (Verdict::Open, Some(key)) if turn.holder.upload_bytes_mut().counts(&key.bucket) => {
                for held in self.held.values() {
                    turn.holder.note_open(self.visit.upload, &key.bucket, &held.part);
                }
            }
            _ => {}
        }
    }

    fn need_all(&mut self, need: Need) {
        self.held.values_mut().for_each(|held| held.need = need);
    }

    fn find(&mut self, turn: &mut Turn<'_>) -> Progress {
        (self.phase, self.has_changed) = (Phase::Finding(BTreeMap::new()), false);
        (self.looks, self.asked) = (self.looks + 1, turn.reachable());
        // A late reply to one survey must not count for the next.
        let first = self.looks << u16::BITS;
        for (number, node) in (first..).zip(turn.reachable()) {
            let ask =
                if self.waiting.remove(&node) { BulkMessage::Tend } else { BulkMessage::Find };
            turn.ask(node, number, ask(self.visit.upload));
        }
        *turn.alarm_ns = turn.now.after_ms(limits::UPLOAD_LOOKUP_MS.into());
        Progress::Waiting
    }

    /// Evaluates the survey once all reachable members have replied.
    fn found(&mut self, turn: &mut Turn<'_>) -> Progress {
        let (Phase::Finding(found), Some(key)) = (&mut self.phase, self.key.clone()) else {
            return Progress::Done;
        };
        let (found, upload) = (std::mem::take(found), self.visit.upload);
        if turn.view.epoch.number != self.epoch || turn.reachable() != self.asked {
            return Progress::Done;
        }
        let lowest = found.values().filter_map(|holdings| holdings.keys().next()).min().copied();
        let findings = self.examine(turn, &key, &found);
        let is_left_to_others = findings.has_other_reconstructor && findings.due.is_empty();
        let prompted = self.holders_to_prompt(&findings);
        let Findings { due, left, mut risk, lacking, is_unreadable, has_work, .. } = findings;
        self.cache_locations(turn, &found, &due);
        let placement = self.placement(turn, &key, &found, has_work);
        let before = turn.holder.unsettled().get(upload).map(|entry| entry.risk);
        let is_undecided = !self.is_value && !self.is_ending;
        let stays_lost = before == Some(Risk::Lost) && (is_unreadable || is_undecided);
        let seems_lost = is_unreadable && turn.reaches_all();
        if lowest.is_some() && !turn.holder.holds(upload) && !seems_lost && !stays_lost {
            // Only other nodes hold fragments of this upload, so they track it.
            turn.holder.unsettled_mut().forget(upload);
            return Progress::Done;
        }
        prompted.into_iter().for_each(|node| turn.notify(node, BulkMessage::Tend(upload)));
        if seems_lost {
            // Survey again: the value may have been replaced since its owners were asked, or its fragments may be migrating.
            let is_same = self.unreadable.as_ref() == Some(&found);
            if !is_same && self.unreadable.replace(found).is_none() {
                return self.look_up(turn, false);
            }
            risk = if is_same { Risk::Lost } else { Risk::Repairing };
        } else if stays_lost {
            risk = Risk::Lost;
        }
        // The parts of an open upload lack fragments while they are being sealed.
        if !self.is_value
            && !turn.holder.unsettled().is_unchecked(upload)
            && before <= Some(Risk::None)
        {
            risk = Risk::None;
        }
        let counter = lowest.or(self.asked.first().copied());
        if risk == Risk::Lost {
            self.announce_loss(turn, &key, before, counter);
        }
        let mut is_counted = counter == Some(turn.me);
        if risk == Risk::None && turn.holder.has_unreadable(upload) {
            // The other holders do not know of the read error, so this node counts the value.
            (risk, is_counted) = (Risk::Waiting, true);
        }
        if Planted::StaleCheckClearsMark.is_armed(turn.options.planted) {
            turn.holder.unsettled_mut().begin_check(upload);
        }
        // This visit may have dropped the last local fragment, and with it the only record of the key.
        let needs_key = risk != Risk::None && !turn.holder.holds(upload);
        turn.holder.unsettled_mut().end_check(upload, |entry| {
            if needs_key {
                entry.key = Some(Box::new(key.detached()));
            }
            // A fragment that is merely misplaced does not enter the backlog, unless the layout has changed.
            let is_awaited = before.is_some() || risk != Risk::None;
            let is_repaired = matches!(risk, Risk::Waiting | Risk::Repairing);
            entry.fragments = if is_awaited { left.max(is_repaired.into()) } else { 0 };
            entry.lacking = if is_repaired { lacking } else { BTreeSet::new() };
            (entry.risk, entry.is_counted) = (risk, is_counted);
            (entry.has_unreadable_headers, entry.is_left_to_others) = (false, is_left_to_others);
            entry.key_from_peer = None;
            entry.needs_absent_nodes = is_unreadable && risk == Risk::Waiting;
        });
        self.conclude(turn, placement, due)
    }

    /// The holders that have work to do, but may see nothing wrong locally.
    fn holders_to_prompt(&self, findings: &Findings) -> BTreeSet<NodeId> {
        if self.visit.is_repeated() {
            // They would otherwise wait for their next round.
            findings.awaits.clone()
        } else if self.visit.is_of_round() && self.is_value {
            // They may have settled the upload before this node got its fragment. Their placements then agree, and do not name this node.
            findings.others_with_spares.clone()
        } else {
            BTreeSet::new()
        }
    }

    /// Spares the reads of this visit's reconstructions a survey of their own.
    fn cache_locations(&self, turn: &mut Turn<'_>, found: &Locations, due: &[Due]) {
        let reconstructs_now =
            |due: &Due| due.margin < Margin::Whole && self.visit.repairs(due.margin);
        if due.iter().any(reconstructs_now) {
            let places = found.iter().map(|(id, holdings)| (*id, pairs(holdings).collect()));
            turn.locations.insert(turn.now, self.visit.upload, Arc::new(places.collect()));
        }
    }

    /// The placement of a value that needs no work, if all members can compare it.
    fn placement(
        &self,
        turn: &Turn<'_>,
        key: &RecordKey,
        found: &Locations,
        has_work: bool,
    ) -> Option<Placement> {
        let planted = turn.options.planted;
        let is_value = self.is_value || Planted::OpenUploadPlaced.is_armed(planted);
        let is_in_place =
            !has_work || Planted::MisplacedSettles.is_armed(planted) || ignores_outage(turn);
        (is_value && is_in_place && turn.records_placements())
            .then(|| Placement::of(self.visit.upload, found, turn.policy(key).full.nodes))
    }

    /// Settles the upload if it has left the backlog. Otherwise starts its work.
    fn conclude(
        &mut self,
        turn: &mut Turn<'_>,
        placement: Option<Placement>,
        due: Vec<Due>,
    ) -> Progress {
        let risk = turn.holder.unsettled().get(self.visit.upload).map(|entry| entry.risk);
        let placement = placement.filter(|_| risk.is_none() || ignores_outage(turn));
        turn.holder.inventory_mut().end_survey(self.visit.upload, placement);
        if risk == Some(Risk::Repairing) {
            turn.round.ensure_retry(turn.now);
        }
        self.begin_work(turn, due)
    }

    /// Makes all members remember a lost value, because the disks with its last fragments may be replaced.
    fn announce_loss(
        &self,
        turn: &mut Turn<'_>,
        key: &RecordKey,
        before: Option<Risk>,
        counter: Option<NodeId>,
    ) {
        let upload = self.visit.upload;
        if turn.holder.holds(upload) {
            if before != Some(Risk::Lost) {
                turn.doubt(upload, Some(key));
            }
        } else if let Some(counter) = counter.filter(|node| *node != turn.me)
            && turn.holder.unsettled().is_unchecked(upload)
        {
            // This check may follow a restart of the node that has to count and list the value.
            turn.notify(counter, BulkMessage::Doubt { upload, key: Some(key.clone()) });
        }
    }

    /// Starts the work that this visit may do, and defers the rest.
    fn begin_work(&mut self, turn: &mut Turn<'_>, mut due: Vec<Due>) -> Progress {
        let upload = self.visit.upload;
        let is_unasked = Planted::MendedUnasked.is_armed(turn.options.planted);
        let is_later = |due: &mut Due| !self.visit.repairs(due.margin) && !is_unasked;
        due.extract_if(.., is_later).for_each(|later| turn.round.defer(upload, later.margin));
        // The list is popped from the end, so the most endangered parts go last.
        due.sort_by_key(|due| std::cmp::Reverse(due.margin));
        self.phase = Phase::Working(due);
        self.work(turn)
    }

    /// Plans the work for each part.
    fn examine(&mut self, turn: &mut Turn<'_>, key: &RecordKey, found: &Locations) -> Findings {
        let (policy, upload, nothing) = (turn.policy(key), self.visit.upload, Holdings::new());
        // These parts arrived during the visit, or their headers could not be read.
        let unknown = found.iter().filter(|(id, _)| !self.held.contains_key(id));
        let left = unknown.filter_map(|(_, holdings)| holdings.get(&turn.me)).flatten().count();
        let has_work = found.keys().any(|id| !self.held.contains_key(id));
        let mut findings = Findings { left: left as u64, has_work, ..Findings::default() };
        for (id, Held { number, part, need }) in &self.held {
            let holdings = found.get(id).unwrap_or(&nothing);
            if !self.is_value && *need != Need::No {
                let has_answered = |node| self.asked.contains(&node);
                turn.holder.confirm(
                    turn.now,
                    (upload, *id),
                    pairs(holdings).collect(),
                    has_answered,
                );
            }
            let plan = Plan::of(turn, &policy, (part, *need), holdings);
            let is_dropped = *need == Need::No && holdings.is_empty();
            findings.has_work |= !is_dropped && (*need != Need::Yes || !plan.is_final);
            findings.is_unreadable |= plan.is_unreadable && self.is_value && *need == Need::Yes;
            // An unreadable part of an open upload is no risk, because the upload cannot finish with it.
            if !plan.is_unreadable || self.is_value || *need == Need::Perhaps {
                findings.risk = findings.risk.max(plan.risk);
                // No node can regain its share of a part that all members together cannot read.
                if !plan.is_unreadable || !turn.reaches_all() {
                    findings.lacking.extend(&plan.lacking);
                }
            }
            if !holdings.contains_key(&turn.me) {
                continue;
            }
            findings.left += plan.left;
            findings.awaits.extend(&plan.awaits);
            findings.others_with_spares.extend(&plan.others_with_spares);
            findings.has_other_reconstructor |= plan.reconstructor.is_some();
            if !self.is_value && *need == Need::Yes {
                // An open upload need not be in that holder's backlog, because its parts also lack fragments while they are being sealed.
                findings.awaits.extend(plan.reconstructor);
            }
            let Plan { mut reconstructs, margin, copies, spares, .. } = plan;
            // A part that has to leave this node holds up a layout change, which must not wait for the next round.
            let must_leave = plan.left > 0 && self.visit.is_repeated();
            if plan.is_retry && !self.visit.retries && !must_leave {
                continue;
            }
            reconstructs.retain(|_| *need == Need::Yes || self.is_corrupt);
            if plan.is_awaited && !(reconstructs.is_empty() && copies.is_empty()) {
                let targets = reconstructs.iter().chain(&copies).map(|(_, node)| node);
                self.waiting.extend(holdings.keys().chain(targets).filter(|it| **it != turn.me));
            }
            if let Some(margin) = margin.filter(|_| !reconstructs.is_empty()) {
                let reconstruct =
                    Reconstruct::new((key.clone(), upload.upload), (*number, *part), reconstructs);
                let (margin, settles) = (Margin::Fragments(margin), 0);
                findings.due.push(Due { margin, task: Box::new(reconstruct), settles });
            }
            if !copies.is_empty() || !spares.keepers.is_empty() {
                let settles = spares.keepers.len() as u64;
                let task = Box::new(Migrate::new((key.clone(), upload), *part, copies, spares));
                findings.due.push(Due { margin: Margin::Whole, task, settles });
            }
        }
        findings
    }

    fn work(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Phase::Working(due) = &mut self.phase else { return Progress::Done };
        match due.pop() {
            _ if turn.view.epoch.number != self.epoch => Progress::Done,
            Some(Due { task, settles, .. }) => {
                (self.settles, turn.start) = (settles, Some(task));
                turn.wait_long();
                Progress::Waiting
            }
            None if Planted::MendedUnasked.is_armed(turn.options.planted) => {
                self.look_up(turn, false)
            }
            None if self.has_changed && self.looks < limits::TEND_LOOKS => self.find(turn),
            None => Progress::Done,
        }
    }

    /// Marks the manifest's parts as needed. Returns whether this node also holds other parts.
    fn compare(&mut self, parts: &[Part]) -> bool {
        self.need_all(Need::No);
        for (number, part) in (0..).zip(parts) {
            self.held.insert(part.id, Held { number, part: *part, need: Need::Yes });
        }
        self.held.values().any(|held| held.need == Need::No)
    }
}

fn ignores_outage(turn: &Turn<'_>) -> bool {
    Planted::PlacedInOutage.is_armed(turn.options.planted) && !turn.reaches_all()
}

impl Task for VisitUpload {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.holder.begin_visit(self.visit.upload);
        turn.ask(turn.me, 0, BulkMessage::Describe(self.visit.upload));
        turn.wait_long();
        Progress::Waiting
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        _number: u32,
        answer: BulkMessage,
    ) -> Progress {
        match (&mut self.phase, answer) {
            (Phase::Describing, BulkMessage::Described { key, parts, .. }) => {
                self.described(turn, key, &parts)
            }
            (Phase::AskingForKey, BulkMessage::Described { key: Some(key), .. })
                if key.key_hash() == self.visit.upload.key =>
            {
                self.look_up_unreadable(turn, key)
            }
            (Phase::AskingForKey, _) if turn.open.is_empty() => Progress::Done,
            (Phase::Finding(found), BulkMessage::Found { fragments }) => {
                for held in fragments {
                    found.entry(held.part).or_default().entry(from).or_default().insert(held.index);
                }
                if turn.open.is_empty() { self.found(turn) } else { Progress::Waiting }
            }
            (Phase::Reporting, BulkMessage::Found { .. }) if turn.open.is_empty() => {
                self.end_report(turn)
            }
            (Phase::Reporting, BulkMessage::Found { .. }) => Progress::Waiting,
            (Phase::Describing | Phase::Reporting | Phase::Finding(_), _) => self.abandon(turn),
            _ => Progress::Waiting,
        }
    }

    fn on_verdict(&mut self, turn: &mut Turn<'_>, verdict: Verdict) -> Progress {
        if matches!(self.phase, Phase::LookingUpUnreadable) {
            let is_garbage = matches!(verdict, Verdict::Replaced | Verdict::Unknown)
                && !turn.holder.keeps_garbage();
            return if is_garbage { self.collect(turn) } else { Progress::Done };
        }
        let Phase::LookingUp { thoroughly } = self.phase else { return Progress::Waiting };
        self.is_value = matches!(verdict, Verdict::Value { .. });
        self.is_ending = matches!(verdict, Verdict::Ending);
        self.is_corrupt = matches!(verdict, Verdict::Corrupt);
        self.count_upload_bytes(turn, &verdict);
        if self.is_ending && Planted::DropsWhileEnding.is_armed(turn.options.planted) {
            return self.on_verdict(turn, Verdict::Replaced);
        }
        match verdict {
            Verdict::Replaced | Verdict::Unknown if turn.holder.keeps_garbage() => {
                let upload = self.visit.upload;
                turn.holder.inventory_mut().end_survey(upload, None);
                let mut kept = Entry::default();
                if turn.holder.has_unreadable(upload) {
                    // The value may still be live.
                    (kept.risk, kept.is_counted, kept.fragments) = (Risk::Waiting, true, 1);
                }
                turn.holder.unsettled_mut().end_check(upload, |entry| *entry = kept);
                return Progress::Done;
            }
            Verdict::Replaced | Verdict::Unknown => return self.collect(turn),
            Verdict::Postponed => return Progress::Done,
            Verdict::Unsure | Verdict::Corrupt => self.need_all(Need::Perhaps),
            // Its parts may lack fragments that are just being sealed.
            Verdict::Open if self.visit.skips_open => {
                turn.round.rest(
                    self.visit.upload,
                    self.held.len(),
                    turn.now,
                    turn.options.round_ms,
                );
                return Progress::Done;
            }
            Verdict::Open => self.need_all(Need::Yes),
            Verdict::Ending => self.need_all(Need::No),
            Verdict::Value { manifest, is_agreed } => {
                turn.holder.end_upload(turn.now, self.visit.upload, turn.options.round_ms);
                let has_more = self.compare(&manifest.parts);
                let trusts_any = Planted::DropsByAnyManifest.is_armed(turn.options.planted);
                if has_more && (is_agreed || trusts_any) {
                    let is_needed =
                        |id| self.held.get(&id).is_none_or(|held| held.need == Need::Yes);
                    turn.drop_fragments(self.visit.upload, |name| !is_needed(name.part));
                } else if has_more && !thoroughly {
                    return self.look_up(turn, true);
                }
            }
        }
        match Planted::MendedUnasked.is_armed(turn.options.planted) {
            true => Progress::Done,
            false => self.find(turn),
        }
    }

    /// A part was reconstructed or migrated, or the work was postponed.
    fn on_response(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        if let Response::Error { .. } = response {
            turn.round.defer(self.visit.upload, Margin::Whole);
            return Progress::Done;
        }
        self.has_changed = true;
        if turn.view.epoch.number == self.epoch {
            turn.holder.note_done(self.visit.upload, self.settles);
        }
        self.work(turn)
    }

    /// The work on a part ended without a change. A later visit retries it.
    fn on_child(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.work(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.give_up();
        self.abandon(turn)
    }
}
