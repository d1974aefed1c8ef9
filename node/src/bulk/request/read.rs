//! Reads a range of a part.
//!
//! The code is systematic: the first k fragments of a piece are its plain bytes. A read therefore contacts only the holders whose fragments
//! overlap the range. If one is slow or fails, the same cells of other fragments are read, and the missing bytes are decoded from any k.
//!
//! A holder reads its own fragments without asking anyone. Other reads ask the part's preferred holders, and all members only if those lack
//! a fragment or are slow.
//!
//! Too few fragments do not prove data loss. The value may have been replaced and collected, so the key is read again from a majority of
//! its owners. A migrating fragment may also have been missed at both holders, so the survey is repeated until two results agree.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_protocol::RecordKey;
use kvorum_protocol::large::Slice;
use kvorum_protocol::limits::CELL_BYTES;
use kvorum_protocol::message::{
    GetRange, OwnerCause, OwnerFailure, RangeDone, RequestError, RequestOptions, Response,
    UnverifiedRange,
};
use kvorum_protocol::{Coding, ContentHash, Part};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::FragmentName;

use crate::bulk::message::{BulkMessage, Refusal, UploadName};
use crate::bulk::request::location_cache::{Places, count_located, of_whole_part};
use crate::bulk::task::{Progress, Task, Turn};
use crate::engine::Verdict;

/// A cell-aligned byte range, which is the same in every fragment of one piece.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Cells {
    piece: u32,
    /// Byte offsets within a fragment.
    from: u32,
    to: u32,
}

/// The progress of reading one range of cells.
#[derive(Default, Debug)]
struct Gathering {
    /// The fragments whose bytes are wanted.
    wanted: BTreeSet<u8>,
    found: Vec<(u8, Bytes)>,
    /// Holders that were asked.
    tried: BTreeSet<(u8, NodeId)>,
}

/// Maps a byte range of the part to cells of fragments.
fn cells_of(part: &Part, offset: u32, length: u32) -> BTreeMap<Cells, Gathering> {
    let Part { coding, length: part_length, .. } = *part;
    let cell = CELL_BYTES as u32;
    let mut gathered: BTreeMap<Cells, Gathering> = BTreeMap::new();
    for Slice { piece, index, from, to, is_end } in part.slices(offset, length) {
        let whole = coding.fragment_length(coding.piece_length(part_length, piece));
        // Read the last fragment's padding too, so that a whole piece covers the same cells in all fragments.
        let to = if is_end { whole } else { to.next_multiple_of(cell).min(whole) };
        let cells = Cells { piece, from: from / cell * cell, to };
        gathered.entry(cells).or_default().wanted.insert(index);
    }
    gathered
}

enum Phase {
    /// Asking members for their fragments.
    Finding(Places),
    Reading(Arc<Places>),
    /// Too few fragments were found. Asking the key's owners whether the value is still live.
    Asking,
}

pub(crate) struct ReadRange {
    key: RecordKey,
    hash: KeyHash,
    range: GetRange,
    phase: Phase,
    gathered: BTreeMap<Cells, Gathering>,
    /// The cells and fragment index of each open request.
    asked: BTreeMap<u32, (Cells, u8)>,
    next: u32,
    deadline_ns: u64,
    /// The holders asked so far are slow, so the read is hedged to others.
    is_slow: bool,
    /// The locations come from a survey, not from the cache.
    is_fresh: bool,
    /// Only this node or the preferred holders were considered so far.
    is_narrow: bool,
    /// A possible holder was unreachable or did not reply in time.
    lacks_replies: bool,
    /// Too few fragments were found without the slow members, so the survey waits for all.
    is_patient: bool,
    /// The part's fragment locations in the last two surveys, newest first.
    findings: [Option<BTreeSet<(u8, NodeId)>>; 2],
    refused: Vec<(NodeId, Refusal)>,
    /// Fragments that their holders failed to read since the last survey.
    unreadable: BTreeSet<(u8, NodeId)>,
    /// The hashes of the part's pieces, once a holder has left the verification to the client.
    piece_hashes: Option<Vec<ContentHash>>,
}

impl ReadRange {
    pub(crate) fn new(key: RecordKey, range: GetRange) -> ReadRange {
        ReadRange {
            hash: key.key_hash(),
            key,
            gathered: cells_of(&range.part, range.offset, range.length),
            range,
            phase: Phase::Finding(Places::new()),
            asked: BTreeMap::new(),
            next: 0,
            deadline_ns: 0,
            is_slow: false,
            is_fresh: false,
            is_narrow: false,
            lacks_replies: false,
            is_patient: false,
            findings: [None, None],
            refused: Vec::new(),
            unreadable: BTreeSet::new(),
            piece_hashes: None,
        }
    }

    fn upload(&self) -> UploadName {
        UploadName { key: self.hash, upload: self.range.upload }
    }

    fn ask(&mut self, turn: &mut Turn<'_>, node: NodeId, question: BulkMessage) -> u32 {
        self.next += 1;
        turn.ask(node, self.next, question);
        self.next
    }

    /// This node's fragments of the part, if the range needs no other.
    fn own_places(&self, turn: &Turn<'_>) -> Option<Places> {
        let own = turn.holder.inventory().of_part(self.upload(), self.range.part.id);
        let mut wanted = self.gathered.values().flat_map(|gathering| &gathering.wanted);
        let is_enough = turn.options.trusts_placements && wanted.all(|index| own.contains(index));
        let held = own.into_iter().map(|index| (index, turn.me));
        is_enough.then(|| Places::from([(self.range.part.id, held.collect())]))
    }

    /// Surveys all members.
    fn find(&mut self, turn: &mut Turn<'_>) -> Progress {
        (self.is_fresh, self.is_narrow) = (true, false);
        self.unreadable.clear();
        self.lacks_replies = !turn.reaches_all();
        self.gathered.values_mut().for_each(|gathering| gathering.tried.clear());
        self.phase = Phase::Finding(Places::new());
        let question = BulkMessage::Find(self.upload());
        for node in turn.reachable() {
            self.ask(turn, node, question.clone());
        }
        Progress::Waiting
    }

    /// Whether the members that have replied hold enough fragments.
    fn knows_enough(&self) -> bool {
        let Phase::Finding(places) = &self.phase else { return true };
        count_located(places, &self.range.part) >= usize::from(self.range.part.coding.data)
    }

    /// Evaluates the survey once all members have replied or timed out.
    fn found(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Phase::Finding(places) = &mut self.phase else { return Progress::Waiting };
        if std::mem::take(&mut self.is_narrow) {
            let Some(places) = of_whole_part(std::mem::take(places), &self.range.part) else {
                return self.find(turn);
            };
            turn.locations.insert(turn.now, self.upload(), Arc::clone(&places));
            self.phase = Phase::Reading(places);
            return self.read(turn);
        }
        let places = Arc::new(std::mem::take(places));
        let held = places.get(&self.range.part.id).into_iter().flatten().copied().collect();
        self.findings = [Some(held), self.findings[0].take()];
        // Do not cache an incomplete survey, or later reads would ignore the members that did not reply.
        if !self.refused.iter().any(is_away) {
            turn.locations.insert(turn.now, self.upload(), Arc::clone(&places));
        }
        self.phase = Phase::Reading(places);
        self.read(turn)
    }

    /// Reads from the preferred holders that have replied. Their answers are not cached, because they are incomplete.
    fn read_found(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Phase::Finding(places) = &mut self.phase else { return Progress::Waiting };
        turn.give_up();
        self.is_narrow = false;
        self.phase = Phase::Reading(Arc::new(std::mem::take(places)));
        self.read(turn)
    }

    /// Requests the missing cells, or replies if none is missing.
    fn read(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Phase::Reading(places) = &self.phase else { return Progress::Waiting };
        let places = Arc::clone(places);
        let holders = places.get(&self.range.part.id).map_or(&[][..], Vec::as_slice);
        let data = usize::from(self.range.part.coding.data);
        let mut questions = Vec::new();
        let mut is_whole = true;
        for (cells, gathering) in &mut self.gathered {
            if gathering.is_complete(data) {
                continue;
            }
            is_whole = false;
            let open = self.asked.values().filter(|(asked, _)| asked == cells);
            let open: BTreeSet<u8> = open.map(|(_, index)| *index).collect();
            let expected = if self.is_slow { BTreeSet::new() } else { open.clone() };
            let more = gathering.more(data, &expected, holders, |node| turn.reaches(node));
            let Some(more) = more else {
                if self.is_slow && !open.is_empty() {
                    continue;
                }
                return self.lack(turn);
            };
            questions.extend(more.into_iter().map(|(index, node)| (*cells, index, node)));
        }
        for (cells, index, node) in questions {
            let Cells { piece, from, to } = cells;
            let (key, part) = (self.hash, self.range.part.id);
            let name = FragmentName { key, upload: self.range.upload, part, index };
            let question = BulkMessage::Read {
                name,
                piece,
                offset: from,
                length: to - from,
                unverified: self.range.unverified,
            };
            let number = self.ask(turn, node, question);
            self.asked.insert(number, (cells, index));
        }
        self.is_slow = false;
        if is_whole { self.succeed(turn) } else { Progress::Waiting }
    }

    fn succeed(&mut self, turn: &mut Turn<'_>) -> Progress {
        let GetRange { part, offset, length, .. } = &self.range;
        if !self.gathered.values_mut().all(|gathering| gathering.compute(part.coding)) {
            return turn.fail(RequestError::Damaged);
        }
        let mut slices = Vec::new();
        for slice in part.slices(*offset, *length) {
            let holds = |cells: &Cells| {
                cells.piece == slice.piece && cells.from <= slice.from && slice.to <= cells.to
            };
            let (cells, gathering) = self
                .gathered
                .iter()
                .find(|(cells, gathering)| holds(cells) && gathering.wanted.contains(&slice.index))
                .expect("every slice lies in cells that were read");
            let found = gathering.bytes_of(slice.index).expect("it was found or computed");
            let (from, to) = ((slice.from - cells.from) as usize, (slice.to - cells.from) as usize);
            slices.push(found.slice(from..to));
        }
        let bytes = match &slices[..] {
            [only] => only.clone(),
            several => several.concat().into(),
        };
        turn.answer(match self.piece_hashes.take() {
            Some(piece_hashes) => {
                Response::UnverifiedRange(UnverifiedRange { piece_hashes, bytes })
            }
            None => Response::Range(RangeDone { bytes }),
        })
    }

    /// Handles a shortage of fragments: bypasses the cache first, then checks whether the value is still live.
    fn lack(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.locations.forget(self.upload());
        turn.open.clear();
        self.asked.clear();
        if !self.is_fresh {
            return self.find(turn);
        }
        self.phase = Phase::Asking;
        turn.read_values(&self.key, RequestOptions::new(self.range.options.operation));
        Progress::Waiting
    }

    /// Whether enough fragments are stored, but a holder has read errors. It would have dropped a corrupt fragment before the last survey.
    fn awaits_failing_disk(&self) -> bool {
        let stored = self.findings[0].iter().flatten();
        let indices: BTreeSet<u8> = stored.clone().map(|(index, _)| *index).collect();
        let has_failed = |fragment: &(u8, NodeId)| {
            self.unreadable.contains(fragment)
                && self.refused.contains(&(fragment.1, Refusal::Damaged))
        };
        indices.len() >= self.range.part.coding.data.into() && stored.into_iter().any(has_failed)
    }

    /// The error when too few fragments are reachable. It counts fragments, and names the nodes that are down or did not deliver.
    fn unavailable(&self, turn: &Turn<'_>) -> RequestError {
        let needed = self.range.part.coding.data;
        let readable = self.findings[0].iter().flat_map(|held| held.difference(&self.unreadable));
        let reachable: BTreeSet<u8> =
            readable.filter(|(_, node)| turn.reaches(*node)).map(|(index, _)| *index).collect();
        let cause = |node: NodeId| {
            if !turn.reaches(node) {
                return Some(OwnerCause::Unreachable);
            }
            match self.refused.iter().rfind(|(refuser, _)| *refuser == node)?.1 {
                Refusal::Unreachable => Some(OwnerCause::TimedOut),
                refusal => Some(refusal.cause()),
            }
        };
        let members = turn.view.members.iter().map(|member| member.id);
        let causes = members
            .filter(|node| !turn.view.epoch.gone.contains(node))
            .filter_map(|node| Some(OwnerFailure { node, cause: cause(node)? }));
        let got = reachable.len().min(usize::from(needed) - 1) as u8;
        RequestError::Unavailable { needed, got, causes: causes.collect() }
    }
}

fn is_away((_, refusal): &(NodeId, Refusal)) -> bool {
    *refusal == Refusal::Unreachable
}

impl Gathering {
    fn bytes_of(&self, index: u8) -> Option<&Bytes> {
        self.found.iter().find(|(found, _)| *found == index).map(|(_, bytes)| bytes)
    }

    fn has_wanted(&self) -> bool {
        self.wanted.iter().all(|index| self.bytes_of(*index).is_some())
    }

    fn is_complete(&self, data: usize) -> bool {
        self.found.len() >= data || self.has_wanted()
    }

    /// Decodes the wanted fragments that were not read. Returns false if that fails.
    fn compute(&mut self, coding: Coding) -> bool {
        if !self.has_wanted() {
            self.found = (0..).zip(coding.restore(&self.found).unwrap_or_default()).collect();
        }
        self.has_wanted()
    }

    /// Selects more holders to read from, in addition to the `expected` replies: those of the wanted fragments, or else enough others to
    /// decode them. `None` if too few are left.
    fn more(
        &mut self,
        data: usize,
        expected: &BTreeSet<u8>,
        holders: &[(u8, NodeId)],
        reaches: impl Fn(NodeId) -> bool,
    ) -> Option<Vec<(u8, NodeId)>> {
        let mut more = Vec::new();
        let mut known: BTreeSet<u8> = self.found.iter().map(|(index, _)| *index).collect();
        known.extend(expected);
        let mut ask = |tried: &mut BTreeSet<(u8, NodeId)>, index: u8| {
            let untried =
                |one: &&(u8, NodeId)| one.0 == index && reaches(one.1) && !tried.contains(*one);
            let next = holders.iter().find(untried).copied();
            next.inspect(|next| {
                tried.insert(*next);
                more.push(*next);
            })
        };
        let missing: Vec<u8> = self.wanted.difference(&known).copied().collect();
        let mut lacks = false;
        for index in missing {
            match ask(&mut self.tried, index) {
                Some(_) => drop(known.insert(index)),
                None => lacks = true,
            }
        }
        if lacks {
            for (index, _) in holders {
                if known.len() < data
                    && !known.contains(index)
                    && ask(&mut self.tried, *index).is_some()
                {
                    known.insert(*index);
                }
            }
            if known.len() < data {
                return None;
            }
        }
        Some(more)
    }
}

impl Task for ReadRange {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.deadline_ns = *turn.alarm_ns;
        *turn.alarm_ns = turn.now.after_ms(turn.options.patience_ms).min(self.deadline_ns);
        if let Some(places) = turn.cached_places(self.upload(), &self.range.part) {
            self.phase = Phase::Reading(places);
            return self.read(turn);
        }
        self.is_narrow = true;
        if let Some(places) = self.own_places(turn) {
            self.phase = Phase::Reading(Arc::new(places));
            return self.read(turn);
        }
        let Some(preferred) = turn.preferred_holders(&self.range.part) else {
            return self.find(turn);
        };
        for node in preferred {
            self.ask(turn, node, BulkMessage::Find(self.upload()));
        }
        Progress::Waiting
    }

    fn on_answer(
        &mut self,
        turn: &mut Turn<'_>,
        from: NodeId,
        number: u32,
        answer: BulkMessage,
    ) -> Progress {
        let asked = self.asked.remove(&number);
        let answer = match answer {
            BulkMessage::UnverifiedRange(UnverifiedRange { piece_hashes, bytes }) => {
                self.piece_hashes = Some(piece_hashes);
                BulkMessage::Range { bytes }
            }
            answer => answer,
        };
        match (&mut self.phase, answer, asked) {
            (Phase::Finding(places), BulkMessage::Found { fragments }, _) => {
                for held in fragments {
                    places.entry(held.part).or_default().push((held.index, from));
                }
            }
            (Phase::Reading(_), BulkMessage::Range { bytes }, Some((cells, index))) => {
                let gathering = self.gathered.get_mut(&cells).expect("it was asked for");
                let is_new = gathering.bytes_of(index).is_none();
                if is_new && bytes.len() == (cells.to - cells.from) as usize {
                    gathering.found.push((index, bytes));
                }
            }
            (_, answer, asked) => {
                self.unreadable.extend(asked.map(|(_, index)| (index, from)));
                let refusal = answer.refusal();
                self.lacks_replies |= matches!(refusal, Refusal::Unreachable | Refusal::Overloaded);
                self.refused.push((from, refusal));
                if refusal == Refusal::Missing {
                    turn.locations.forget(self.upload());
                }
            }
        }
        match self.phase {
            Phase::Finding(_) if turn.open.is_empty() => self.found(turn),
            Phase::Reading(_) => self.read(turn),
            _ => Progress::Waiting,
        }
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, response: Response) -> Progress {
        let upload = self.range.upload;
        let error = match response {
            Response::Get(done) | Response::Stored(done) => {
                // An open upload has no size.
                let holds = done.values.iter().any(|it| it.dot.actor == upload && it.size() > 0);
                let is_everybody_here = turn.reaches_all();
                match holds {
                    // The value was replaced, or this majority has not received it yet.
                    false => return turn.look_up_upload(self.key.clone(), self.range.upload),
                    true if self.findings[0] != self.findings[1] => return self.find(turn),
                    true if self.awaits_failing_disk() => self.unavailable(turn),
                    true if is_everybody_here && !self.lacks_replies => RequestError::Damaged,
                    true if is_everybody_here && !self.is_patient => {
                        self.is_patient = true;
                        return self.find(turn);
                    }
                    true => self.unavailable(turn),
                }
            }
            // Report fragment counts. The quorum counts of this internal read would mislead the client.
            Response::Error { error: RequestError::Unavailable { .. } } => self.unavailable(turn),
            Response::Error { error } => error,
            _ => RequestError::Damaged,
        };
        // Report the loss explicitly: if no fragment is left, no holder would notice it.
        if error == RequestError::Damaged {
            turn.doubt(self.upload(), Some(&self.key));
        }
        turn.fail(error)
    }

    fn on_verdict(&mut self, turn: &mut Turn<'_>, verdict: Verdict) -> Progress {
        let is_gone = matches!(verdict, Verdict::Replaced | Verdict::Unknown);
        let error = if is_gone { RequestError::Replaced } else { self.unavailable(turn) };
        turn.fail(error)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.now.mono_ns >= self.deadline_ns {
            return turn.fail(RequestError::DeadlineExceeded);
        }
        *turn.alarm_ns = turn.now.after_ms(turn.options.patience_ms).min(self.deadline_ns);
        match self.phase {
            Phase::Finding(_) if self.is_narrow && self.knows_enough() => self.read_found(turn),
            _ if self.is_narrow => self.lack(turn),
            // Keep waiting for slow members only if they may be needed.
            Phase::Finding(_) if self.is_patient || !self.knows_enough() => Progress::Waiting,
            Phase::Finding(_) => {
                self.lacks_replies = true;
                let silent = turn.give_up().into_values();
                self.refused.extend(silent.map(|node| (node, Refusal::Unreachable)));
                self.found(turn)
            }
            Phase::Reading(_) => {
                self.is_slow = true;
                self.read(turn)
            }
            Phase::Asking => Progress::Waiting,
        }
    }
}
