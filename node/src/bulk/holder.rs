//! What this node holds, and its answers to who asks.
//!
//! A node that leaves begins no fragment any more, and vouches for none. It ends those that are being written, so a part that is under way does
//! not have to be sent again. So once it holds nothing, it never holds anything again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use kvorum_protocol::PartId;
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{FragmentDone, FragmentError, FragmentJob, FragmentName, Now, SealedFragment};

use super::BulkOptions;
use super::message::{BulkMessage, FragmentWrite, HeldFragment, HeldPart, Refusal, UploadName};
use super::scrub::Scrub;
use super::unsettled::Unsettled;
use crate::limits;

/// Whom an answer goes to.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asker {
    pub(super) node: NodeId,
    pub(super) task: u64,
    pub(super) number: u32,
}

/// What follows from a question.
pub(super) enum Reaction {
    Answer(BulkMessage),
    /// The disk's result answers it.
    Disk(FragmentJob),
}

/// Why the disk has a job.
#[derive(Clone, Copy, Debug, Default)]
struct Reason {
    /// Nobody, if this node looks after what it holds.
    asker: Option<Asker>,
    /// The one fragment that is written, read or checked.
    name: Option<FragmentName>,
    /// It gives fragments more names.
    is_sharing: bool,
}

/// The fragments on this node's disk.
#[derive(Clone, Debug, Default)]
pub(super) struct Holder {
    /// Those that are sealed.
    held: BTreeSet<FragmentName>,
    /// The others, and when each was written to last, in monotonic nanoseconds.
    unsealed: BTreeMap<FragmentName, u64>,
    /// Those that this node asks others to vouch for, so as to drop them.
    offered: BTreeSet<FragmentName>,
    unsettled: Unsettled,
    is_leaving: bool,
    /// Those whose files are to go.
    dropped: Vec<FragmentName>,
    /// By the numbers of the jobs.
    reasons: BTreeMap<u64, Reason>,
    last_job: u64,
    scrub: Scrub,
    /// Fragments that were found damaged or gone since the start.
    damaged: u64,
}

impl Holder {
    /// A holder of these.
    pub(super) fn new(held: Vec<FragmentName>, first_scrubbed: KeyHash) -> Holder {
        let (held, scrub) = (held.into_iter().collect(), Scrub::from(first_scrubbed));
        Holder { held, scrub, ..Holder::default() }
    }

    /// How many fragments there are.
    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    /// Everything that somebody may rely on, or will when the disk has done its jobs.
    pub(super) fn relied_on(&self) -> u64 {
        let sharing = self.reasons.values().filter(|reason| reason.is_sharing).count();
        (self.held.len() + self.unsealed.len() + sharing) as u64
    }

    /// Whether this node leaves the cluster from now on.
    pub(super) fn set_leaving(&mut self, is_leaving: bool) {
        self.is_leaving = is_leaving;
    }

    /// What is not known to be as it should.
    pub(super) fn unsettled(&self) -> &Unsettled {
        &self.unsettled
    }

    /// Nothing is known to be as it should.
    pub(super) fn doubt_all(&mut self) {
        self.unsettled = Unsettled::default();
        self.held.iter().for_each(|name| self.unsettled.add(UploadName::of(name)));
    }

    /// A fragment that has come may have to go on.
    pub(super) fn doubt(&mut self, name: &FragmentName) {
        if self.held.contains(name) {
            self.unsettled.add(UploadName::of(name));
        }
    }

    /// So many fragments of an upload are to be handed over or mended.
    pub(super) fn note_left(&mut self, upload: UploadName, fragments: u64) {
        let holds_any = self.of(upload).next().is_some();
        self.unsettled.set(upload, if holds_any { fragments } else { 0 });
    }

    /// So many of them are done. Only a look can tell that nothing is left.
    pub(super) fn note_done(&mut self, upload: UploadName, fragments: u64) {
        self.note_left(upload, self.unsettled.of(upload).saturating_sub(fragments).max(1));
    }

    /// Stops vouching for a fragment until [`Holder::take_back`]. False if it is not held, or was offered already.
    pub(super) fn offer(&mut self, name: FragmentName) -> bool {
        self.held.contains(&name) && self.offered.insert(name)
    }

    /// An offer has ended, with the fragment or without.
    pub(super) fn take_back(&mut self, name: FragmentName) {
        self.offered.remove(&name);
    }

    /// Why this node does not vouch for a fragment.
    fn reservation(&self, name: &FragmentName) -> Option<Refusal> {
        match self.held.contains(name) {
            true => (self.is_leaving || self.offered.contains(name)).then_some(Refusal::Leaving),
            false => Some(Refusal::Missing),
        }
    }

    /// How many are held of the part of a fragment.
    pub(super) fn load(&self, name: &FragmentName) -> usize {
        let at = |index| FragmentName { index, ..*name };
        self.held.range(at(0)..=at(u8::MAX)).count()
    }

    /// Whether a fragment is sealed or being written.
    fn knows(&self, name: &FragmentName) -> bool {
        self.held.contains(name) || self.unsealed.contains_key(name)
    }

    /// How many were found damaged or gone since the start.
    pub(super) fn damaged(&self) -> u64 {
        self.damaged
    }

    /// The fragments of an upload, by part.
    fn of(&self, upload: UploadName) -> impl Iterator<Item = &FragmentName> {
        let UploadName { key, upload } = upload;
        let name = |part, index| FragmentName { key, upload, part: PartId(part), index };
        self.held.range(name(0, 0)..=name(u64::MAX, u8::MAX))
    }

    pub(super) fn hear(&mut self, now: Now, question: BulkMessage) -> Reaction {
        let refuse = |reason| Reaction::Answer(BulkMessage::Refused { reason });
        match question {
            _ if self.reasons.len() >= limits::FRAGMENT_JOBS => refuse(Refusal::Overloaded),
            BulkMessage::Write(write) if self.is_leaving && !self.knows(&write.head.name()) => {
                refuse(Refusal::Leaving)
            }
            BulkMessage::Write(write) => {
                let FragmentWrite { head, piece, piece_length, piece_hash, bytes } = write;
                // A piece may come once more after its part was sealed.
                if !self.held.contains(&head.name()) {
                    self.unsealed.insert(head.name(), now.mono_ns);
                }
                let head = head.into();
                Reaction::Disk(FragmentJob::Write { head, piece, piece_length, piece_hash, bytes })
            }
            BulkMessage::Seal { name, length } if self.knows(&name) => {
                Reaction::Disk(FragmentJob::Seal { name, length })
            }
            BulkMessage::Read { name, piece, offset, length } if self.held.contains(&name) => {
                Reaction::Disk(FragmentJob::Read { name, piece, offset, length })
            }
            BulkMessage::Export { name, piece } if self.held.contains(&name) => {
                Reaction::Disk(FragmentJob::Export { name, piece })
            }
            BulkMessage::Seal { .. } | BulkMessage::Read { .. } | BulkMessage::Export { .. } => {
                refuse(Refusal::Missing)
            }
            BulkMessage::Vouch { name, most } => match self.reservation(&name) {
                Some(reason) => refuse(reason),
                None if self.load(&name) > most.into() => refuse(Refusal::Mismatch),
                None => Reaction::Disk(FragmentJob::Scrub { name }),
            },
            BulkMessage::Find(upload) | BulkMessage::Tend(upload) => {
                let held =
                    |name: &FragmentName| HeldFragment { part: name.part, index: name.index };
                let fragments = self.of(upload).map(held).collect();
                Reaction::Answer(BulkMessage::Found { fragments })
            }
            BulkMessage::Describe(upload) => {
                let names: Vec<FragmentName> = self.of(upload).copied().collect();
                match names.is_empty() {
                    true => {
                        Reaction::Answer(BulkMessage::Described { key: None, parts: Vec::new() })
                    }
                    false => Reaction::Disk(FragmentJob::Describe { names }),
                }
            }
            BulkMessage::Share { from, upload } => {
                let names: Vec<FragmentName> = self.of(from).copied().collect();
                match names.is_empty() {
                    true => Reaction::Answer(BulkMessage::Shared),
                    false => Reaction::Disk(FragmentJob::Share { names, upload }),
                }
            }
            _ => refuse(Refusal::Other(0)),
        }
    }

    /// Drops those fragments of an upload for which `goes` holds. Their files go a moment later.
    pub(super) fn drop_fragments(
        &mut self,
        upload: UploadName,
        goes: impl Fn(&FragmentName) -> bool,
    ) {
        let names: Vec<FragmentName> = self.of(upload).filter(|name| goes(name)).copied().collect();
        names.into_iter().for_each(|name| self.lose(name));
    }

    /// Gives a fragment up, sealed or not.
    fn lose(&mut self, name: FragmentName) {
        self.held.remove(&name);
        self.unsealed.remove(&name);
        self.dropped.push(name);
        let upload = UploadName::of(&name);
        self.note_left(upload, self.unsettled.of(upload));
    }

    /// How long a fragment stays that nobody goes on writing, in nanoseconds.
    fn unsealed_ns(&self, options: &BulkOptions) -> u64 {
        let most_ms = if self.is_leaving { limits::LEAVING_UNSEALED_MS } else { u64::MAX };
        options.unsealed_ms.min(most_ms) * NS_PER_MS
    }

    /// When something is due that nobody has asked for, in monotonic nanoseconds.
    pub(super) fn next_ns(&self, options: &BulkOptions) -> Option<u64> {
        let oldest_ns = self.unsealed.values().min();
        let idle_ns = oldest_ns.map(|at_ns| at_ns.saturating_add(self.unsealed_ns(options)));
        let scrub_ns = self.scrub.next_ns().filter(|_| !self.held.is_empty());
        idle_ns.into_iter().chain(scrub_ns).min()
    }

    /// Gives up what nobody goes on writing, and checks the next fragment if it is time to.
    pub(super) fn look_after(
        &mut self,
        now: Now,
        options: &BulkOptions,
    ) -> Option<(u64, FragmentJob)> {
        let is_idle = |at_ns: u64| at_ns + self.unsealed_ns(options) <= now.mono_ns;
        let idle = self.unsealed.iter().filter(|(_, at_ns)| is_idle(**at_ns));
        let idle: Vec<FragmentName> = idle.map(|(name, _)| *name).collect();
        idle.into_iter().for_each(|name| self.lose(name));
        let name = self.scrub.next(now, options, &self.held)?;
        let job = self.next_job(Reason { name: Some(name), ..Reason::default() });
        Some((job, FragmentJob::Scrub { name }))
    }

    /// The first upload behind another one, of all that this node holds something of.
    pub(super) fn next_upload(&self, after: Option<UploadName>) -> Option<UploadName> {
        let last = after.map(|UploadName { key, upload }| FragmentName {
            key,
            upload,
            part: PartId(u64::MAX),
            index: u8::MAX,
        });
        let from = last.map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.held.range((from, Bound::Unbounded)).next();
        next.map(UploadName::of)
    }

    /// The number of a job for the disk.
    pub(super) fn wait_for(&mut self, asker: Asker, job: &FragmentJob) -> u64 {
        let name = match job {
            FragmentJob::Write { head, .. } => Some(head.name()),
            FragmentJob::Seal { name, .. }
            | FragmentJob::Read { name, .. }
            | FragmentJob::Export { name, .. }
            | FragmentJob::Scrub { name } => Some(*name),
            _ => None,
        };
        let is_sharing = matches!(job, FragmentJob::Share { .. });
        self.next_job(Reason { asker: Some(asker), name, is_sharing })
    }

    fn next_job(&mut self, reason: Reason) -> u64 {
        self.last_job += 1;
        self.reasons.insert(self.last_job, reason);
        self.last_job
    }

    /// A job that removes what is to go, if there is anything.
    pub(super) fn remove_dropped(&mut self) -> Option<(u64, FragmentJob)> {
        let names = std::mem::take(&mut self.dropped);
        let job = (!names.is_empty()).then(|| self.next_job(Reason::default()))?;
        Some((job, FragmentJob::Remove { names }))
    }

    /// The disk has done a job: the answer, and whom it is for.
    pub(super) fn done(
        &mut self,
        now: Now,
        job: u64,
        done: FragmentDone,
        options: &BulkOptions,
    ) -> Option<(Asker, BulkMessage)> {
        let Reason { asker, name, .. } = self.reasons.remove(&job)?;
        let answer = match done {
            FragmentDone::Written => BulkMessage::Written,
            // It was given up meanwhile, and its file is about to go.
            FragmentDone::Sealed(fragment) if !self.knows(&fragment.head.name()) => {
                BulkMessage::Refused { reason: Refusal::Missing }
            }
            FragmentDone::Sealed(fragment) => {
                let name = fragment.head.name();
                self.unsealed.remove(&name);
                self.held.insert(name);
                BulkMessage::Sealed(fragment)
            }
            FragmentDone::Read(bytes) => BulkMessage::Range { bytes },
            FragmentDone::Exported { head, piece, piece_length, piece_hash, bytes } => {
                BulkMessage::Exported(FragmentWrite {
                    head,
                    piece,
                    piece_length,
                    piece_hash,
                    bytes,
                })
            }
            FragmentDone::Described(described) => self.described(&described),
            FragmentDone::Shared(names) => {
                self.held.extend(names);
                self.unsealed.retain(|name, _| !self.held.contains(name));
                BulkMessage::Shared
            }
            FragmentDone::Failed(error) => {
                self.note_failure(name, error);
                if asker.is_none() {
                    self.scrub.go_on(now, 0, options);
                }
                BulkMessage::Refused { reason: Refusal::from(error) }
            }
            FragmentDone::Sound { .. } if asker.is_some() => match self.reservation(&name?) {
                Some(reason) => BulkMessage::Refused { reason },
                None => BulkMessage::Vouched,
            },
            FragmentDone::Sound { bytes } => {
                self.scrub.go_on(now, bytes, options);
                return None;
            }
            FragmentDone::Removed => return None,
        };
        asker.map(|asker| (asker, answer))
    }

    /// What is damaged or gone is no longer held, so others find it missing and compute it anew.
    fn note_failure(&mut self, name: Option<FragmentName>, error: FragmentError) {
        let is_lost = matches!(error, FragmentError::Damaged | FragmentError::Missing);
        if let Some(name) = name.filter(|name| is_lost && self.held.contains(name)) {
            self.damaged += 1;
            self.lose(name);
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
        // The fragments of one part say the same of it.
        parts.dedup_by_key(|part| part.id);
        BulkMessage::Described { key, parts }
    }

    fn part(&self, found: &SealedFragment) -> HeldPart {
        let SealedFragment { head, length, hash } = found;
        let upload = UploadName { key: head.key.key_hash(), upload: head.upload };
        let fragments = self.of(upload).filter(|name| name.part == head.part);
        HeldPart {
            id: head.part,
            number: head.number,
            partition: head.partition,
            coding: head.coding,
            length: *length,
            hash: *hash,
            fragments: fragments.map(|name| name.index).collect(),
        }
    }
}
