//! The holder: tracks the fragments on this node's disk and serves requests for them.
//!
//! A leaving node accepts no new fragments and vouches for none (see `maintenance/migrate.rs`). It completes writes in progress, so a part
//! in flight need not be resent. Once a leaving node is empty, it stays empty.
//!
//! A fragment is written either by a client or by maintenance, never by both. Maintenance would otherwise seal pieces that a client has
//! forged for a finished value. So it starts such a fragment over, and the client's further pieces are refused.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use kvorum_protocol::{BucketName, Part, PartId, RecordKey};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{FragmentDone, FragmentError, FragmentJob, FragmentName, Now, SealedFragment};

use crate::bulk::BulkOptions;
use crate::bulk::inventory::Inventory;
use crate::bulk::maintenance::backlog::{Risk, Unsettled};
use crate::bulk::maintenance::compare::Comparisons;
use crate::bulk::maintenance::scrub::Scrub;
use crate::bulk::maintenance::targets::Move;
use crate::bulk::message::{
    BulkMessage, FragmentWrite, HeldFragment, HeldPart, NamedPlacement, Refusal, UploadName,
};
use crate::bulk::upload_bytes::UploadBytes;
use crate::engine::planted::Planted;
use crate::epoch::Epoch;
use crate::limits;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub(crate) node: NodeId,
    pub(crate) task: u64,
    pub(crate) number: u32,
}

/// How the holder responds to a message.
pub(crate) enum Reaction {
    Answer(BulkMessage),
    /// Run this job and reply with its result.
    Disk(FragmentJob),
    Nothing,
}

/// A fragment that is being written.
#[derive(Clone, Copy, Debug, Default)]
struct Unsealed {
    /// Time of the last write, in monotonic nanoseconds.
    written_ns: u64,
    /// Since the last write, a request for the part has failed or the part was sealed without this fragment.
    is_abandoned: bool,
    /// A node has started since the first write, and may have lost another fragment of this part.
    needs_check: bool,
    /// Maintenance writes it.
    is_repair: bool,
}

type PartName = (UploadName, PartId);

fn part_of(name: &FragmentName) -> PartName {
    (UploadName::of(name), name.part)
}

/// The range of all fragment names of a part.
fn names_of((UploadName { key, upload }, part): PartName) -> RangeInclusive<FragmentName> {
    FragmentName { key, upload, part, index: 0 }..=FragmentName {
        key,
        upload,
        part,
        index: u8::MAX,
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct PendingJob {
    /// `None` for maintenance jobs.
    requester: Option<Requester>,
    /// The one fragment that is written, read or checked.
    name: Option<FragmentName>,
    /// The job links fragments into another upload.
    is_sharing: bool,
    /// The job writes or seals a fragment.
    is_writing: bool,
}

/// The fragments on this node's disk.
#[derive(Clone, Debug)]
pub(crate) struct Holder {
    held: Inventory,
    comparisons: Comparisons,
    unsealed: BTreeMap<FragmentName, Unsealed>,
    /// Parts that cannot be completed here, each with the reason and the time until which further pieces are refused.
    given_up: BTreeMap<PartName, (Refusal, u64)>,
    /// For each locally held part of an open upload: where its fragments are durable, and when this node learned that.
    confirmed: BTreeMap<PartName, (Vec<Move>, u64)>,
    /// Fragments that this node intends to drop once other holders have vouched for theirs.
    offered: BTreeSet<FragmentName>,
    unsettled: Unsettled,
    is_leaving: bool,
    /// See [`Holder::keeps_garbage`].
    keeps_garbage: bool,
    /// Fragments whose files await removal.
    dropped: Vec<FragmentName>,
    /// The fragments of each job that removes files.
    removing: BTreeMap<u64, Vec<FragmentName>>,
    /// Those of the jobs that have failed, and when to try again.
    unremoved: Option<(Vec<FragmentName>, u64)>,
    /// By job number.
    jobs: BTreeMap<u64, PendingJob>,
    last_job: u64,
    scrub: Scrub,
    upload_bytes: UploadBytes,
    /// The number of fragments found corrupt or missing since startup.
    damaged: u64,
    planted: Option<Planted>,
}

impl Holder {
    pub(crate) fn new(
        held: Inventory,
        first_scrubbed: KeyHash,
        planted: Option<Planted>,
    ) -> Holder {
        Holder {
            held,
            comparisons: Comparisons::default(),
            unsealed: BTreeMap::new(),
            given_up: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            offered: BTreeSet::new(),
            unsettled: Unsettled::default(),
            is_leaving: false,
            keeps_garbage: false,
            dropped: Vec::new(),
            removing: BTreeMap::new(),
            unremoved: None,
            jobs: BTreeMap::new(),
            last_job: 0,
            scrub: Scrub::from(first_scrubbed),
            upload_bytes: UploadBytes::default(),
            damaged: 0,
            planted,
        }
    }

    pub(crate) fn inventory(&self) -> &Inventory {
        &self.held
    }

    pub(crate) fn inventory_mut(&mut self) -> &mut Inventory {
        &mut self.held
    }

    pub(crate) fn upload_bytes_mut(&mut self) -> &mut UploadBytes {
        &mut self.upload_bytes
    }

    /// Stops counting the sealed fragments of an upload, because its record has their bytes.
    pub(crate) fn note_finished(&mut self, upload: UploadName) {
        for name in self.upload_bytes.of(upload) {
            if self.held.contains(&name) {
                self.upload_bytes.forget(&name);
            }
        }
    }

    /// Counts the local fragments of a part of an open upload.
    pub(crate) fn note_open(&mut self, upload: UploadName, bucket: &BucketName, part: &Part) {
        for index in self.held.of_part(upload, part.id) {
            let name =
                FragmentName { key: upload.key, upload: upload.upload, part: part.id, index };
            self.upload_bytes.note(name, bucket, part.coding, part.length.into());
        }
    }

    pub(crate) fn comparisons(&self) -> &Comparisons {
        &self.comparisons
    }

    pub(crate) fn comparisons_mut(&mut self) -> &mut Comparisons {
        &mut self.comparisons
    }

    /// Whether there is no upload to maintain.
    pub(crate) fn is_idle(&self) -> bool {
        self.held.is_empty() && self.unsettled.is_empty()
    }

    /// Whether this node holds a fragment of an upload.
    pub(crate) fn holds(&self, upload: UploadName) -> bool {
        self.held.of(upload).next().is_some()
    }

    /// Whether the last read of one of an upload's fragments has failed with an I/O error.
    pub(crate) fn has_unreadable(&self, upload: UploadName) -> bool {
        self.scrub.has_unreadable(upload)
    }

    /// Counts the fragments that other nodes may rely on, now or once the pending disk jobs finish.
    pub(crate) fn relied_on(&self) -> u64 {
        let sharing = self.jobs.values().filter(|reason| reason.is_sharing).count();
        (self.held.fragments() + self.unsealed.len() + sharing) as u64
    }

    pub(crate) fn set_leaving(&mut self, is_leaving: bool) {
        self.is_leaving = is_leaving;
    }

    /// Whether fragment GC has to wait. A node that starts with fragments but with a new log has also lost its catalog. Until all members
    /// have answered its check, it may be in a second catalog, in which the old buckets seem deleted.
    pub(crate) fn keeps_garbage(&self) -> bool {
        self.keeps_garbage
    }

    pub(crate) fn set_keeps_garbage(&mut self, keeps_garbage: bool) {
        self.keeps_garbage = keeps_garbage;
    }

    pub(crate) fn unsettled(&self) -> &Unsettled {
        &self.unsettled
    }

    pub(crate) fn unsettled_mut(&mut self) -> &mut Unsettled {
        &mut self.unsettled
    }

    /// Begins a check. Call it when any value may have lost redundancy.
    ///
    /// A settled upload is marked only if a comparison finds that another of its holders has changed.
    pub(crate) fn begin_check(&mut self) {
        self.unsealed.values_mut().for_each(|unsealed| unsealed.needs_check = true);
        self.comparisons.begin_check(self.held.peers());
        if Planted::UnplacedUnchecked.is_armed(self.planted) {
            return;
        }
        let mut next = self.next_upload(None);
        while let Some(upload) = next {
            self.unsettled.mark(upload);
            next = self.next_upload(next);
        }
    }

    /// Marks an upload of which this node holds fragments as unchecked.
    pub(crate) fn mark_unchecked(&mut self, upload: UploadName) {
        if self.holds(upload) {
            self.held.make_urgent(upload);
            self.unsettled.mark(upload);
        }
    }

    /// Call this before an upload may lose its placement. A check that has skipped the upload could then no longer compare it.
    fn keep_in_check(&mut self, upload: UploadName) {
        if self.comparisons.is_checking() && self.held.placement(upload).is_some() {
            self.unsettled.mark(upload);
        }
    }

    pub(crate) fn begin_visit(&mut self, upload: UploadName) {
        self.keep_in_check(upload);
        // The check covers only the parts that are held now, so a fragment that is sealed later must mark the upload again.
        self.unsettled.begin_check(upload);
        self.held.begin_visit(upload);
    }

    /// Clears the placements that a new epoch has outdated. An unfinished check starts over, because it has relied on them.
    pub(crate) fn follow_epoch(&mut self, epoch: &Epoch) {
        if self.held.follow_epoch(epoch) && self.comparisons.is_checking() {
            self.begin_check();
        }
    }

    /// Handles an owner's notice that a value was replaced.
    pub(crate) fn note_replaced(&mut self, upload: UploadName) {
        if Planted::NoticeRemoves.is_armed(self.planted) {
            self.drop_fragments(upload, |_| true);
        }
        self.keep_in_check(upload);
        // Without its placement, the upload stays due over a restart, even if its visit is postponed.
        self.held.end_survey(upload, None);
        self.held.make_urgent(upload);
    }

    /// Begins the check that a restarted node has requested. The node may have lost the fragments that it has confirmed or vouched for.
    pub(crate) fn on_node_restart(&mut self, node: NodeId) {
        self.offered.clear();
        self.confirmed.values_mut().for_each(|(held, _)| held.retain(|(_, other)| *other != node));
        self.begin_check();
    }

    /// Marks one upload as unchecked. If its key is given, it is checked even if this node holds none of its fragments.
    fn doubt(&mut self, upload: UploadName, key: Option<RecordKey>) {
        let has_room = self.unsettled.count(&[Risk::Lost]).known < limits::LOST_KEYS;
        let key = key.filter(|key| has_room && key.key_hash() == upload.key);
        if self.holds(upload) {
            self.unsettled.mark(upload);
        } else if let Some(key) = key {
            self.unsettled.mark(upload);
            self.unsettled.update(upload, |entry| entry.key = Some(Box::new(key.detached())));
        }
    }

    /// Counts the fragments of every upload that is not settled as possibly misplaced.
    pub(crate) fn expect_moves(&mut self) {
        let mut last = None;
        while let Some(upload) = self.held.next_due(last) {
            let fragments = self.held.of(upload).count() as u64;
            self.unsettled.update(upload, |entry| entry.fragments = fragments);
            last = Some(upload);
        }
    }

    /// Counts a new fragment as possibly misplaced.
    pub(crate) fn expect_move(&mut self, name: &FragmentName) {
        if self.held.contains(name) {
            self.unsettled.update(UploadName::of(name), |entry| entry.fragments += 1);
        }
    }

    /// Subtracts migrated fragments. The count stays above 0, because only a check can confirm that none remain.
    pub(crate) fn note_done(&mut self, upload: UploadName, fragments: u64) {
        if self.holds(upload) && self.unsettled.get(upload).is_some() {
            let less = |left: u64| left.saturating_sub(fragments).max(1);
            self.unsettled.update(upload, |entry| entry.fragments = less(entry.fragments));
        }
    }

    /// Records where a part of an open upload is durable. Replaces earlier entries of the nodes for which `has_answered` is true.
    pub(crate) fn confirm(
        &mut self,
        now: Now,
        part: PartName,
        mut holders: Vec<Move>,
        has_answered: impl Fn(NodeId) -> bool,
    ) {
        if self.held.count_of_part(part.0, part.1) > 0 {
            let earlier = self.confirmed.remove(&part).into_iter().flat_map(|(held, _)| held);
            holders.extend(earlier.filter(|(_, node)| !has_answered(*node)));
            self.confirmed.insert(part, (holders, now.mono_ns));
        }
    }

    /// Drops a finished upload's confirmations after `keep_ms`, so that a retried finish still finds them.
    pub(crate) fn end_upload(&mut self, now: Now, upload: UploadName, keep_ms: u64) {
        let parts = (upload, PartId(0))..=(upload, PartId(u64::MAX));
        let is_old = |at_ns: u64| now.mono_ns.saturating_sub(at_ns) / NS_PER_MS >= keep_ms;
        let old = self.confirmed.range(parts).filter(|(_, (_, at_ns))| is_old(*at_ns));
        let old: Vec<PartName> = old.map(|(part, _)| *part).collect();
        old.iter().for_each(|part| drop(self.confirmed.remove(part)));
    }

    /// Makes the fragments that clients have not sealed expire soon, and stops counting them. A further write undoes both.
    fn abandon_upload(&mut self, upload: UploadName) {
        let unsealed = self.unsealed.range_mut(upload.fragment_names());
        for (name, unsealed) in unsealed.filter(|(_, it)| !it.is_repair) {
            unsealed.is_abandoned = true;
            self.upload_bytes.forget(name);
        }
    }

    /// Makes a part's unsealed fragments expire soon, unless they are written to again.
    fn abandon(&mut self, part: PartName) {
        self.unsealed.range_mut(names_of(part)).for_each(|(_, one)| one.is_abandoned = true);
    }

    /// Removes a part's unsealed fragments, and refuses further pieces of it for a while.
    fn give_up(&mut self, now: Now, part: PartName, reason: Refusal, options: &BulkOptions) {
        let names: Vec<FragmentName> =
            self.unsealed.range(names_of(part)).map(|(name, _)| *name).collect();
        names.into_iter().for_each(|name| self.lose(name));
        self.given_up.retain(|_, (_, until_ns)| *until_ns > now.mono_ns);
        if self.given_up.len() < limits::GIVEN_UP_PARTS {
            self.given_up.entry(part).or_insert((reason, now.after_ms(options.avoid_ms)));
        }
    }

    /// The refusal for an unsealed fragment whose part is in `given_up`.
    fn why_given_up(&self, now: Now, name: &FragmentName) -> Option<Refusal> {
        let (reason, until_ns) = self.given_up.get(&part_of(name))?;
        (*until_ns > now.mono_ns && !self.held.contains(name)).then_some(*reason)
    }

    /// Stops vouching for a fragment until [`Holder::withdraw_offer`]. False if it is not held, or was offered already.
    pub(crate) fn offer(&mut self, name: FragmentName) -> bool {
        self.held.contains(&name) && self.offered.insert(name)
    }

    pub(crate) fn withdraw_offer(&mut self, name: FragmentName) {
        self.offered.remove(&name);
    }

    pub(crate) fn is_offered(&self, name: FragmentName) -> bool {
        self.offered.contains(&name)
    }

    pub(crate) fn has_offers(&self) -> bool {
        !self.offered.is_empty()
    }

    /// Why this node does not vouch for a fragment.
    fn reservation(&self, name: &FragmentName) -> Option<Refusal> {
        let is_offered =
            self.offered.contains(name) && !Planted::VouchesForOffered.is_armed(self.planted);
        match self.held.contains(name) {
            true => (self.is_leaving || is_offered).then_some(Refusal::Leaving),
            false => Some(Refusal::Missing),
        }
    }

    /// The number of local fragments of the same part as `name`.
    pub(crate) fn load(&self, name: &FragmentName) -> usize {
        self.held.count_of_part(UploadName::of(name), name.part)
    }

    /// Whether a fragment is sealed or being written.
    fn knows(&self, name: &FragmentName) -> bool {
        self.held.contains(name) || self.unsealed.contains_key(name)
    }

    pub(crate) fn damaged(&self) -> u64 {
        self.damaged
    }

    /// Handles a request or a notification.
    pub(crate) fn handle_message(
        &mut self,
        now: Now,
        (from, message): (NodeId, BulkMessage),
        options: &BulkOptions,
    ) -> Reaction {
        match message {
            BulkMessage::Confirm { upload, part, holders } => {
                self.confirm(now, (upload, part), holders, |_| true);
                self.abandon((upload, part));
            }
            BulkMessage::Abandon { upload, part, reason: Some(reason) } => {
                let reason =
                    if reason == Refusal::Full { Refusal::GivenUp } else { Refusal::Missing };
                self.give_up(now, (upload, part), reason, options);
            }
            BulkMessage::Abandon { upload, part, reason: None } => self.abandon((upload, part)),
            BulkMessage::Doubt { upload, key } => self.doubt(upload, key),
            BulkMessage::Discard(upload) => {
                self.drop_fragments(upload, |_| true);
                self.unsettled.forget(upload);
            }
            BulkMessage::Replaced(upload) => {
                self.abandon_upload(upload);
                self.note_replaced(upload);
            }
            BulkMessage::Finishing(upload) => self.note_finished(upload),
            BulkMessage::Summarize(range) if range.can_be_split() => {
                return Reaction::Answer(BulkMessage::Summary {
                    sums: self.held.sums(from, range),
                });
            }
            BulkMessage::Compare { placements } => {
                let differs = |it: &NamedPlacement| {
                    if Planted::ComparesNames.is_armed(self.planted) {
                        return !self.holds(it.upload);
                    }
                    self.held.placement(it.upload) != Some(it.placement)
                };
                let uploads = placements.into_iter().filter(differs).map(|it| it.upload).collect();
                return Reaction::Answer(BulkMessage::Differing { uploads });
            }
            question => return self.answer(now, question),
        }
        Reaction::Nothing
    }

    fn answer(&mut self, now: Now, question: BulkMessage) -> Reaction {
        let refuse = |reason| Reaction::Answer(BulkMessage::Refused { reason });
        let given_up = match &question {
            BulkMessage::Write(write) => self.why_given_up(now, &write.head.name()),
            BulkMessage::Seal { name, .. } => self.why_given_up(now, name),
            _ => None,
        };
        if let Some(reason) = given_up {
            return refuse(reason);
        }
        match question {
            _ if self.jobs.len() >= limits::FRAGMENT_JOBS => refuse(Refusal::Overloaded),
            BulkMessage::Write(write) if self.is_leaving && !self.knows(&write.head.name()) => {
                refuse(Refusal::Leaving)
            }
            BulkMessage::Write(write) => self.write(now, write),
            BulkMessage::Seal { name, length } if self.knows(&name) => {
                Reaction::Disk(FragmentJob::Seal { name, length })
            }
            BulkMessage::Read { name, piece, offset, length, unverified }
                if self.held.contains(&name) =>
            {
                Reaction::Disk(FragmentJob::Read { name, piece, offset, length, unverified })
            }
            BulkMessage::Export { name, piece } if self.held.contains(&name) => {
                Reaction::Disk(FragmentJob::Export { name, piece })
            }
            BulkMessage::Seal { .. } | BulkMessage::Read { .. } | BulkMessage::Export { .. } => {
                refuse(Refusal::Missing)
            }
            BulkMessage::Vouch { name, most, unread } => match self.reservation(&name) {
                Some(reason) => refuse(reason),
                None if self.load(&name) > most.into() => refuse(Refusal::Mismatch),
                None if unread => Reaction::Answer(BulkMessage::Vouched),
                None => Reaction::Disk(FragmentJob::Scrub { name }),
            },
            BulkMessage::Find(upload) | BulkMessage::Tend(upload) => {
                let held = |name: FragmentName| HeldFragment { part: name.part, index: name.index };
                let fragments = self.held.of(upload).map(held).collect();
                Reaction::Answer(BulkMessage::Found { fragments })
            }
            BulkMessage::Describe(upload) => {
                let names: Vec<FragmentName> = self.held.of(upload).collect();
                match names.is_empty() {
                    true => Reaction::Answer(self.described(&[])),
                    false => Reaction::Disk(FragmentJob::Describe { names }),
                }
            }
            BulkMessage::Share { from, upload } => {
                let names: Vec<FragmentName> = self.held.of(from).collect();
                match names.is_empty() {
                    true => Reaction::Answer(BulkMessage::Shared),
                    false => Reaction::Disk(FragmentJob::Share { names, upload }),
                }
            }
            _ => refuse(Refusal::Other(0)),
        }
    }

    fn write(&mut self, now: Now, write: FragmentWrite) -> Reaction {
        let FragmentWrite { head, piece, piece_length, piece_hash, bytes, is_repair } = write;
        let is_repair = is_repair && !Planted::RepairKeepsClientPieces.is_armed(self.planted);
        let (name, mut starts_over) = (head.name(), false);
        // A duplicate piece may arrive after its part was sealed.
        if !self.held.contains(&name) {
            let unsealed = self.unsealed.entry(name).or_default();
            if unsealed.is_repair && !is_repair {
                return Reaction::Answer(BulkMessage::Refused { reason: Refusal::Mismatch });
            }
            starts_over = is_repair && !unsealed.is_repair;
            (unsealed.written_ns, unsealed.is_abandoned) = (now.mono_ns, false);
            unsealed.is_repair = is_repair;
            if !is_repair {
                let end =
                    u64::from(piece) * u64::from(head.coding.piece_bytes) + u64::from(piece_length);
                self.upload_bytes.note(name, &head.key.bucket, head.coding, end);
            }
        }
        let head = head.into();
        Reaction::Disk(FragmentJob::Write {
            head,
            piece,
            piece_length,
            piece_hash,
            bytes,
            starts_over,
        })
    }

    /// Drops the fragments of an upload that match `goes`. Their files are removed shortly afterwards.
    pub(crate) fn drop_fragments(
        &mut self,
        upload: UploadName,
        goes: impl Fn(&FragmentName) -> bool,
    ) {
        let names: Vec<FragmentName> = self.held.of(upload).filter(goes).collect();
        names.into_iter().for_each(|name| self.lose(name));
    }

    /// Drops a fragment, sealed or not.
    fn lose(&mut self, name: FragmentName) {
        let (was_held, upload) = (self.held.remove(&name), UploadName::of(&name));
        self.unsealed.remove(&name);
        self.upload_bytes.forget(&name);
        self.scrub.forget_unreadable(&name);
        self.dropped.push(name);
        if self.load(&name) == 0 {
            self.confirmed.remove(&part_of(&name));
        }
        if was_held && !self.holds(upload) {
            let is_at_risk = self.unsettled.get(upload).is_some_and(|it| it.risk != Risk::None);
            match is_at_risk || self.unsettled.is_unchecked(upload) {
                true => self.report_loss(upload),
                false => self.unsettled.forget(upload),
            }
        }
    }

    /// Marks an upload so that the next visit asks the other holders to check it.
    pub(crate) fn report_loss(&mut self, upload: UploadName) {
        self.unsettled.mark(upload);
        self.unsettled.update(upload, |entry| entry.has_unreported_loss = true);
    }

    /// When an unsealed fragment expires unless it is written again, in monotonic nanoseconds.
    fn expiry_ns(&self, unsealed: &Unsealed, options: &BulkOptions) -> u64 {
        let is_short = self.is_leaving || unsealed.is_abandoned;
        let most_ms = if is_short { limits::UNSEALED_SHORT_MS } else { u64::MAX };
        unsealed.written_ns.saturating_add(options.unsealed_ms.min(most_ms) * NS_PER_MS)
    }

    /// When the next expiry, scrub or repeated removal is due, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self, options: &BulkOptions) -> Option<u64> {
        let expiries = self.unsealed.values().map(|unsealed| self.expiry_ns(unsealed, options));
        let scrub_ns = self.scrub.next_ns(options).filter(|_| !self.held.is_empty());
        let removal_ns = self.unremoved.as_ref().map(|(_, at_ns)| *at_ns);
        expiries.chain(scrub_ns).chain(removal_ns).min()
    }

    /// Drops expired unsealed fragments, and returns the next scrub job if one is due.
    pub(crate) fn maintain(
        &mut self,
        now: Now,
        options: &BulkOptions,
    ) -> Option<(u64, FragmentJob)> {
        let is_idle = |unsealed| self.expiry_ns(unsealed, options) <= now.mono_ns;
        let idle = self.unsealed.iter().filter(|(_, unsealed)| is_idle(unsealed));
        let idle: Vec<FragmentName> = idle.map(|(name, _)| *name).collect();
        idle.into_iter().for_each(|name| self.lose(name));
        self.retry_removals(now, options);
        let name = self.scrub.next(now, options, &self.held)?;
        let job = self.next_job(PendingJob { name: Some(name), ..PendingJob::default() });
        Some((job, FragmentJob::Scrub { name }))
    }

    /// Drops the files again that the disk has failed to remove, unless they are in use again. A link that is being made may be one.
    fn retry_removals(&mut self, now: Now, options: &BulkOptions) {
        let Some((mut names, _)) = self.unremoved.take_if(|(_, at_ns)| *at_ns <= now.mono_ns)
        else {
            return;
        };
        if self.jobs.values().any(|job| job.is_sharing) {
            self.unremoved = Some((names, now.after_ms(options.round_ms)));
            return;
        }
        names.retain(|name| !self.knows(name));
        self.dropped.append(&mut names);
    }

    /// The next upload after `after` that is not settled, or is in the backlog.
    pub(crate) fn next_upload(&self, after: Option<UploadName>) -> Option<UploadName> {
        self.held.next_due(after).into_iter().chain(self.unsettled.next(after)).min()
    }

    /// Returns a job that lists the fragment files in the directories that another process has changed.
    pub(crate) fn list_files(&mut self) -> (u64, FragmentJob) {
        (self.next_job(PendingJob::default()), FragmentJob::List)
    }

    /// Registers a disk job and returns its number.
    pub(crate) fn wait_for(&mut self, requester: Requester, job: &FragmentJob) -> u64 {
        let name = match job {
            FragmentJob::Write { head, .. } => Some(head.name()),
            FragmentJob::Seal { name, .. }
            | FragmentJob::Read { name, .. }
            | FragmentJob::Export { name, .. }
            | FragmentJob::Scrub { name } => Some(*name),
            _ => None,
        };
        let is_sharing = matches!(job, FragmentJob::Share { .. });
        let is_writing = matches!(job, FragmentJob::Write { .. } | FragmentJob::Seal { .. });
        let requester = Some(requester);
        self.next_job(PendingJob { requester, name, is_sharing, is_writing })
    }

    /// Whether a job writes or seals a fragment.
    pub(crate) fn is_writing(&self, job: u64) -> bool {
        self.jobs.get(&job).is_some_and(|reason| reason.is_writing)
    }

    /// The pending job that has waited longest to write or seal a fragment.
    pub(crate) fn oldest_write(&self) -> Option<u64> {
        self.jobs.iter().find(|(_, pending)| pending.is_writing).map(|(job, _)| *job)
    }

    fn next_job(&mut self, reason: PendingJob) -> u64 {
        self.last_job += 1;
        self.jobs.insert(self.last_job, reason);
        self.last_job
    }

    /// Returns a job that removes the files of dropped fragments, if there are any.
    pub(crate) fn remove_dropped(&mut self) -> Option<(u64, FragmentJob)> {
        let names = std::mem::take(&mut self.dropped);
        let job = (!names.is_empty()).then(|| self.next_job(PendingJob::default()))?;
        self.removing.insert(job, names.clone());
        Some((job, FragmentJob::Remove { names }))
    }

    /// Whether visits must wait for the disk. A visit does not wait for its own removals, so many visits could fill the queue of jobs.
    pub(crate) fn is_behind_with_removals(&self) -> bool {
        self.removing.len() >= limits::QUEUED_REMOVALS
    }

    /// Handles a finished disk job. Returns the reply and its recipient.
    pub(crate) fn done(
        &mut self,
        now: Now,
        job: u64,
        done: FragmentDone,
        options: &BulkOptions,
    ) -> Option<(Requester, BulkMessage)> {
        let PendingJob { requester, name, is_writing, .. } = self.jobs.remove(&job)?;
        if let Some(mut names) = self.removing.remove(&job) {
            if matches!(done, FragmentDone::Failed(_)) {
                let retry = (Vec::new(), now.after_ms(options.round_ms));
                self.unremoved.get_or_insert(retry).0.append(&mut names);
            }
            return None;
        }
        let answer = match done {
            FragmentDone::Written => BulkMessage::Written,
            // The fragment was dropped meanwhile, and its file is about to be removed.
            FragmentDone::Sealed(fragment) if !self.knows(&fragment.head.name()) => {
                BulkMessage::Refused { reason: Refusal::Missing }
            }
            FragmentDone::Sealed(fragment) => {
                let name = fragment.head.name();
                self.keep_in_check(UploadName::of(&name));
                self.held.insert(name);
                let needs_check = self.unsealed.remove(&name).is_some_and(|it| it.needs_check);
                if needs_check && !Planted::LateSealUnchecked.is_armed(self.planted) {
                    self.unsettled.mark(UploadName::of(&name));
                }
                BulkMessage::Sealed(fragment)
            }
            FragmentDone::Read(bytes) => BulkMessage::Range { bytes },
            FragmentDone::ReadUnverified(range) => BulkMessage::UnverifiedRange(range),
            FragmentDone::Exported { head, piece, piece_length, piece_hash, bytes } => {
                BulkMessage::Exported(FragmentWrite {
                    head,
                    piece,
                    piece_length,
                    piece_hash,
                    bytes,
                    is_repair: true,
                })
            }
            FragmentDone::Described(described) => self.described(&described),
            FragmentDone::Shared(names) => {
                // Other holders may have failed to link their fragments.
                names.iter().for_each(|name| self.unsettled.mark(UploadName::of(name)));
                names.into_iter().for_each(|name| self.held.insert(name));
                self.unsealed.retain(|name, _| !self.held.contains(name));
                BulkMessage::Shared
            }
            FragmentDone::Failed(error) => {
                self.note_failure(name, error);
                if let Some(name) = name.filter(|_| is_writing && is_disk_failure(error)) {
                    self.give_up(now, part_of(&name), error.into(), options);
                }
                if requester.is_none() {
                    // An I/O error counts as a second of reading, so that a failed disk does not flood the log.
                    let bytes = if is_disk_failure(error) { options.scrub_bytes_per_s } else { 0 };
                    self.scrub.finish_read(now, bytes, options);
                }
                BulkMessage::Refused { reason: Refusal::from(error) }
            }
            FragmentDone::Sound { .. } if requester.is_some() => match self.reservation(&name?) {
                Some(reason) => BulkMessage::Refused { reason },
                None => BulkMessage::Vouched,
            },
            FragmentDone::Sound { bytes } => {
                self.scrub.finish_read(now, bytes, options);
                if let Some(name) = name.filter(|name| self.scrub.forget_unreadable(name)) {
                    self.unsettled.mark(UploadName::of(&name));
                }
                return None;
            }
            FragmentDone::Removed | FragmentDone::Listed(_) => return None,
        };
        requester.map(|requester| (requester, answer))
    }

    /// Drops a damaged or missing fragment, so that the other holders notice the gap and reconstruct it. Keeps an unreadable one.
    fn note_failure(&mut self, name: Option<FragmentName>, error: FragmentError) {
        let Some(name) = name.filter(|name| self.held.contains(name)) else { return };
        match error {
            FragmentError::Damaged | FragmentError::Missing => {
                self.damaged += 1;
                self.lose(name);
                if !Planted::DamageUnreported.is_armed(self.planted) {
                    self.report_loss(UploadName::of(&name));
                }
            }
            FragmentError::Disk(_) if !Planted::ReadErrorIgnored.is_armed(self.planted) => {
                let is_news = self.scrub.note_unreadable(name);
                if is_news {
                    self.unsettled.mark(UploadName::of(&name));
                }
            }
            _ => {}
        }
    }

    fn described(
        &mut self,
        described: &[(FragmentName, Result<SealedFragment, FragmentError>)],
    ) -> BulkMessage {
        for (name, found) in described {
            found.as_ref().err().inspect(|error| self.note_failure(Some(*name), **error));
        }
        let found = || described.iter().filter_map(|(_, found)| found.as_ref().ok());
        let key = found().next().map(|found| found.head.key.clone());
        let mut parts: Vec<HeldPart> = found().map(|found| self.part(found)).collect();
        // All fragments of a part describe it identically.
        parts.dedup_by_key(|part| part.id);
        let has_unreadable =
            described.iter().any(|(_, found)| matches!(found, Err(FragmentError::Disk(_))));
        BulkMessage::Described { key, parts, has_unreadable }
    }

    fn part(&self, found: &SealedFragment) -> HeldPart {
        let SealedFragment { head, length, hash } = found;
        let part = part_of(&head.name());
        let confirmed = self.confirmed.get(&part).map(|(held, _)| held.clone());
        HeldPart {
            id: head.part,
            number: head.number,
            partition: head.partition,
            coding: head.coding,
            length: *length,
            hash: *hash,
            fragments: self.held.of_part(part.0, part.1),
            confirmed: confirmed.unwrap_or_default(),
        }
    }
}

/// Whether a write failed because the disk is full or faulty.
pub(crate) fn is_disk_failure(error: FragmentError) -> bool {
    matches!(error, FragmentError::Full | FragmentError::Disk(_))
}
