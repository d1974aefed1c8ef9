//! Simulated clients that upload and download large values.
//!
//! A transfer is a sequence of requests, as in the real client. An upload begins, each part is placed, sent in pieces and sealed, and a
//! final request lists the parts. A request that times out is retried at the next node, and a failed part is resent from its start. A
//! reader gets the key, fetches the bytes of each large value, and compares them with the bytes written.
//!
//! A plan can make a client send every request to two nodes, disappear midway, abort its upload, race with another client's abort, or
//! resume an interrupted upload. Some clients talk to the fragment holders directly (see `direct`).
//!
//! In a `consensus` bucket, a transfer moves only the bytes (see `consensus`). The operator's commands for large values are in `inspector`.

mod consensus;
mod direct;
mod inspector;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_node::engine::ClientId;
use kvorum_protocol::message::{
    BeginUpload, FinishUpload, Get, GetDone, GetRange, LocatePart, PlacePart, Put, PutDone,
    PutPiece, Request, RequestOptions, Response, SealPart, TakeParts, UploadRequest, UploadedParts,
};
use kvorum_protocol::{
    Actor, ContentHash, Context, Dot, Manifest, OperationId, Part, PartId, PartPlace, Replaces,
    RequestError,
};

use crate::checkers::p13_integrity::{about_of, value_of};
use crate::checkers::p15_large_values;
use crate::history::Outcome;
use crate::oracle::WriteId;
use crate::plan::{ContextChoice, LargePlan, Operation, OperationKind, Rule, UploadEnd};
use crate::reached::Rare;
use crate::streams::{Purpose, Stream};
use crate::violation::{Property, Violation};
use crate::world::checks::store::{operation_of, shadow};
use crate::world::{Event, World};
use direct::Route;

/// The client id of all transfers.
pub(crate) const TRANSFERS: ClientId = ClientId(u64::MAX - 16);

/// Retries in addition to the operation's own. A retry resends the current part from its start.
const TRIES: u8 = 3;

/// How long a client waits before it tries again.
const REST_NS: u64 = 20_000_000;

/// The request that a transfer is waiting for.
#[derive(Clone, Debug)]
enum Step {
    Begin,
    /// Takes over the parts of an interrupted upload.
    Take(Actor),
    Place,
    Piece(PartPlace, u32),
    Seal(PartPlace),
    Finish,
    Abort,
    /// Reads the key.
    Look,
    /// Looks up the holders of a range's part.
    Locate(Range),
    Range(Range),
    Over,
}

/// A byte range within one part of a value.
#[derive(Clone, Copy, Debug)]
struct Range {
    write: WriteId,
    upload: Actor,
    part: Part,
    /// Where the part begins in the value.
    begin: u32,
    /// Relative to the start of the part.
    offset: u32,
    length: u32,
    /// The client verifies it in place of the holders.
    unverified: bool,
}

#[derive(Debug)]
pub(crate) struct Transfer {
    pub(crate) operation: Operation,
    replaces: Replaces<Context>,
    node: u16,
    step: Step,
    /// The number of the latest request.
    request: u32,
    tries: u8,
    answered: u16,
    /// Whether an attempt to finish the upload may have taken effect.
    uncertain: bool,
    upload: Option<Actor>,
    /// This client's interrupted upload and its parts.
    interrupted: Option<(Actor, Vec<Part>)>,
    /// The value to upload.
    value: Bytes,
    parts: Vec<Part>,
    /// The ranges still to read, in reverse order.
    ranges: Vec<Range>,
    route: Route,
    /// In a `consensus` bucket: the slot of the operation that has begun the upload, and that finishes it.
    call: Option<u32>,
    /// The operation time that a register has demanded, after it refused an earlier one.
    demanded_us: Option<u64>,
}

impl Transfer {
    fn new(operation: Operation, replaces: Replaces<Context>, value: Bytes) -> Self {
        Self {
            node: operation.node,
            tries: TRIES.saturating_add(operation.retries),
            operation,
            replaces,
            step: Step::Over,
            request: 0,
            answered: 0,
            uncertain: false,
            upload: None,
            interrupted: None,
            value,
            parts: Vec::new(),
            ranges: Vec::new(),
            route: Route::default(),
            call: None,
            demanded_us: None,
        }
    }

    /// The options of the current step's request.
    fn options(&self) -> RequestOptions {
        let Operation { id, quorum, strict, timeout_us, .. } = self.operation;
        let is_write = matches!(self.step, Step::Finish);
        let operation = match is_write {
            true => operation_of(id),
            false => OperationId(operation_of(id).0 | u128::from(self.request) << 32),
        };
        RequestOptions {
            deadline_ms: (timeout_us / 1_000).max(1) as u32,
            strict: strict && matches!(self.step, Step::Finish | Step::Look),
            r: matches!(self.step, Step::Look).then_some(quorum),
            w: is_write.then_some(quorum),
            retry: is_write && self.uncertain,
            ..RequestOptions::new(operation)
        }
    }

    /// The outcome if the transfer stops now.
    const fn outcome(&self) -> Outcome {
        if self.uncertain { Outcome::Indeterminate } else { Outcome::Failed }
    }
}

/// An upload that some store has begun.
#[derive(Clone, Debug, Default)]
pub(crate) struct Known {
    pub(crate) key: u16,
    /// Whether its start was acknowledged to a client.
    pub(crate) is_acknowledged: bool,
    /// Whether any client has asked to abort it.
    pub(crate) is_aborted: bool,
    /// Whether its client has asked to discard its parts.
    pub(crate) is_discarded: bool,
    /// The parts of its value. If it was finished twice with different parts, their intersection.
    pub(crate) parts: Option<BTreeSet<PartId>>,
    /// The nodes that durably hold the record of the open upload.
    pub(crate) copies: BTreeSet<u16>,
    /// The latest wall-clock time on any node when a store first began it.
    begun_ms: u64,
    /// In a `consensus` bucket: its write.
    pub(crate) write: Option<WriteId>,
}

/// The client-side state of all transfers.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    all: Vec<Transfer>,
    /// The bytes of each write.
    pub(crate) values: BTreeMap<WriteId, Bytes>,
    pub(crate) known: BTreeMap<Actor, Known>,
    /// For each key, the latest interrupted upload and its write.
    broken: BTreeMap<u16, (Actor, WriteId)>,
    inspections: Vec<inspector::Asked>,
}

/// Splits a value into parts.
fn cut(value: &Bytes, plan: LargePlan) -> Vec<Bytes> {
    let bytes = plan.part_bytes() as usize;
    (0..value.len()).step_by(bytes).map(|at| value.slice(at..value.len().min(at + bytes))).collect()
}

/// Splits a part into pieces.
fn pieces(part: &Bytes, plan: LargePlan) -> Vec<Bytes> {
    let bytes = plan.piece_bytes as usize;
    (0..part.len()).step_by(bytes).map(|at| part.slice(at..part.len().min(at + bytes))).collect()
}

fn hash_of(part: &Bytes, plan: LargePlan) -> ContentHash {
    let hashes: Vec<_> =
        pieces(part, plan).iter().map(|piece| ContentHash::of_piece(piece)).collect();
    ContentHash::of_part(&hashes)
}

impl World {
    /// Begins an upload or download. The operation must already be in the history.
    pub(crate) fn begin_transfer(&mut self, operation: Operation, replaces: Replaces<Context>) {
        let (mut value, mut step) = (Bytes::new(), Step::Look);
        if let OperationKind::Upload { key, size, resumes, .. } = operation.kind {
            let broken = self.transfers.broken.get(&key).filter(|_| resumes);
            value = match broken.and_then(|(_, write)| self.transfers.values.get(write)) {
                Some(value) => value.clone(),
                None => {
                    let mut value = value_of(operation.id, size);
                    value.truncate(size as usize);
                    value.into()
                }
            };
            self.transfers.values.insert(operation.id, value.clone());
            // An empty value is an ordinary put.
            step = if value.is_empty() { Step::Finish } else { Step::Begin };
        }
        let slot = self.transfers.all.len() as u32;
        self.transfers.all.push(Transfer::new(operation, replaces, value));
        self.take_step(slot, step, 0);
    }

    fn transfer(&mut self, slot: u32) -> &mut Transfer {
        &mut self.transfers.all[slot as usize]
    }

    /// Sends the request of a step, unless the plan makes the client disappear, abort or start over at this point.
    fn take_step(&mut self, slot: u32, mut step: Step, mut wait_ns: u64) {
        let transfer = &self.transfers.all[slot as usize];
        let (end, doubled) = match transfer.operation.kind {
            OperationKind::Upload { end, doubled, .. } => (end, doubled),
            _ => (UploadEnd::Finished, false),
        };
        match (end, transfer.upload) {
            (UploadEnd::Broken(after), Some(upload)) if transfer.answered >= after => {
                let (id, key) = (transfer.operation.id, transfer.operation.keys()[0]);
                self.transfers.broken.insert(key, (upload, id));
                self.reached.mark(Rare::UploadBroken);
                let outcome = self.transfer(slot).outcome();
                return self.end_transfer(slot, outcome);
            }
            (UploadEnd::Aborted(after), Some(_)) if transfer.answered >= after => {
                step = Step::Abort;
            }
            (UploadEnd::Late(after_us), _)
                if matches!(step, Step::Finish) && !matches!(transfer.step, Step::Finish) =>
            {
                wait_ns = after_us * 1_000;
            }
            (UploadEnd::Resumed { after_us, .. }, Some(upload))
                if matches!(step, Step::Finish) && transfer.interrupted.is_none() =>
            {
                let transfer = self.transfer(slot);
                transfer.interrupted = Some((upload, std::mem::take(&mut transfer.parts)));
                (step, wait_ns) = (Step::Begin, after_us * 1_000);
            }
            _ => {}
        }
        let is_finish = matches!(step, Step::Finish);
        if is_finish && self.transfer(slot).call.is_some() {
            return self.hand_back(slot, end == UploadEnd::Contested);
        }
        self.transfer(slot).step = step;
        if let Some(legs) = self.legs_of(slot) {
            return legs.into_iter().for_each(|leg| self.send_leg(slot, leg, wait_ns));
        }
        self.send_step(slot, 0, wait_ns);
        if doubled {
            // The duplicate may take effect even if the first request fails.
            self.transfer(slot).uncertain |= is_finish;
            self.send_step(slot, 1, wait_ns);
        }
        if is_finish && end == UploadEnd::Contested && self.transfer(slot).upload.is_some() {
            self.transfer(slot).step = Step::Abort;
            self.send_step(slot, 1, wait_ns);
            self.transfer(slot).step = Step::Finish;
        }
    }

    /// Sends the current step's request to the transfer's node plus `nodes_on`. A nonzero offset is an extra request, which is not awaited.
    fn send_step(&mut self, slot: u32, nodes_on: u16, wait_ns: u64) {
        let nodes = self.plan.topology.nodes;
        let transfer = self.transfer(slot);
        if nodes_on == 0 {
            transfer.request += 1;
        }
        if matches!(transfer.step, Step::Abort)
            && let Some(upload) = transfer.upload
            && let Some(known) = self.transfers.known.get_mut(&upload)
        {
            known.is_aborted = true;
        }
        let request = self.request_of(slot);
        let transfer = self.transfer(slot);
        // A duplicate gets number 0, so that its response is ignored.
        let number = if nodes_on == 0 { transfer.request } else { 0 };
        let is_write = matches!(transfer.step, Step::Finish);
        let request_id = u64::from(slot) << 32 | u64::from(number) << 1 | u64::from(is_write);
        let (node, timeout_us) = (transfer.node + nodes_on, transfer.operation.timeout_us);
        let delay_ns = wait_ns + self.transfer_delay_ns(request_id, u64::from(nodes_on) << 1);
        let node = node % nodes;
        self.after(delay_ns, Event::Ask { node, request_id, request });
        if nodes_on == 0 {
            let late = Event::TransferTimeout { slot, request: number };
            self.after(wait_ns + timeout_us * 1_000, late);
        }
    }

    /// The delay of a request or its answer.
    fn transfer_delay_ns(&self, request_id: u64, leg: u64) -> u64 {
        let entity = request_id << 2 | leg | 1 << 63;
        Stream::new(self.plan.seed, Purpose::ClientDelay, entity).exponential(50_000, 300_000)
    }

    fn request_of(&self, slot: u32) -> Request {
        let transfer = &self.transfers.all[slot as usize];
        let (id, number) = (transfer.operation.id, transfer.operation.keys()[0]);
        let (bucket, key) = (self.bucket.clone(), self.keys[usize::from(number)].clone());
        let mut options = transfer.options();
        if self.plan.rule == Rule::Consensus {
            options = self.in_consensus_bucket(options, transfer.demanded_us);
        }
        let upload = transfer.upload.unwrap_or(Actor(0));
        let (expires_at_ms, ttl_ms, replaces) = (None, None, transfer.replaces.clone());
        match transfer.step.clone() {
            Step::Begin => Request::BeginUpload(BeginUpload { bucket, key, options, ttl_ms: None }),
            Step::Take(from) => {
                Request::TakeParts(TakeParts { bucket, key, upload, from, options })
            }
            Step::Place => {
                let number = transfer.parts.len() as u32;
                Request::PlacePart(PlacePart { bucket, key, upload, number, options })
            }
            Step::Piece(place, piece) => {
                let bytes = self.pieces_of(transfer)[piece as usize].clone();
                Request::PutPiece(PutPiece { bucket, key, upload, place, piece, bytes, options })
            }
            Step::Seal(place) => {
                let length = self.part_of(transfer).len() as u32;
                Request::SealPart(SealPart { bucket, key, upload, place, length, options })
            }
            Step::Finish if transfer.value.is_empty() => {
                let value = Bytes::new();
                Request::Put(Put {
                    bucket,
                    key,
                    value,
                    replaces,
                    options,
                    expires_at_ms,
                    ttl_ms,
                    about: about_of(id),
                })
            }
            Step::Finish => Request::FinishUpload(FinishUpload {
                bucket,
                key,
                upload,
                parts: transfer.parts.clone(),
                replaces,
                options,
                expires_at_ms,
                ttl_ms,
                about: about_of(id),
            }),
            Step::Abort => Request::AbortUpload(UploadRequest { bucket, key, upload, options }),
            Step::Look | Step::Over => Request::Get(Get::new(bucket, key, options)),
            Step::Locate(Range { upload, part, .. }) => {
                Request::LocatePart(LocatePart { bucket, key, upload, part, options })
            }
            Step::Range(Range { upload, part, offset, length, unverified, .. }) => {
                Request::GetRange(GetRange {
                    bucket,
                    key,
                    upload,
                    part,
                    offset,
                    length,
                    options,
                    unverified,
                })
            }
        }
    }

    /// The bytes of the part that an upload is sending.
    fn part_of(&self, transfer: &Transfer) -> Bytes {
        cut(&transfer.value, self.large())[transfer.parts.len()].clone()
    }

    fn pieces_of(&self, transfer: &Transfer) -> Vec<Bytes> {
        pieces(&self.part_of(transfer), self.large())
    }

    fn large(&self) -> LargePlan {
        self.plan.large.expect("plans without large values have no transfers")
    }

    /// A request of a transfer reaches its node.
    pub(crate) fn arrive_transfer(&mut self, node: u16, request_id: u64, request: Request) {
        // The client libraries try the next node at once when a connection is refused.
        if self.plan.lifelike.is_some() && !self.nodes[usize::from(node)].is_up() {
            let (slot, request) = ((request_id >> 32) as u32, request_id as u32 >> 1);
            return self.after(1_000_000, Event::TransferTimeout { slot, request });
        }
        let run = self.nodes[usize::from(node)].run;
        let again = Event::Ask { node, request_id, request: request.clone() };
        if !self.is_deferred(node, run, again) {
            self.ask_node(node, TRANSFERS, request_id, request);
        }
    }

    /// A node answers a request of a transfer.
    pub(crate) fn answer_transfer(&mut self, number: u16, request_id: u64, response: Response) {
        let (slot, is_write) = ((request_id >> 32) as u32, request_id & 1 == 1);
        if slot == inspector::SLOT {
            return self.check_inspection(request_id as u32, &response);
        }
        match &response {
            Response::Put(done) if is_write => {
                let id = self.transfer(slot).operation.id;
                self.note_acknowledged(number, id, done.acked_owners, done.acked_fallbacks);
                self.check_acknowledged_value(done.dot.actor);
            }
            Response::Put(done) => {
                let known = self.transfers.known.get_mut(&done.dot.actor);
                known.into_iter().for_each(|known| known.is_acknowledged = true);
            }
            _ => {}
        }
        let request = (request_id as u32) >> 1;
        let delay_ns = self.transfer_delay_ns(request_id, 1);
        self.after(delay_ns, Event::Answer { slot, request, response });
    }

    /// Handles a request's timeout.
    pub(crate) fn miss_answer(&mut self, slot: u32, request: u32) {
        if self.transfer(slot).route.awaits(request) {
            return self.lose_leg(slot, request, None);
        }
        if self.transfer(slot).request == request && !matches!(self.transfer(slot).step, Step::Over)
        {
            let transfer = self.transfer(slot);
            transfer.uncertain |= matches!(transfer.step, Step::Finish);
            self.try_again(slot);
        }
    }

    /// An answer reaches its client.
    pub(crate) fn receive_answer(&mut self, slot: u32, request: u32, response: Response) {
        if self.transfer(slot).route.awaits(request) {
            return self.receive_leg(slot, request, &response);
        }
        if self.transfer(slot).request != request || matches!(self.transfer(slot).step, Step::Over)
        {
            return;
        }
        if let Response::Error { error } = &response {
            return self.receive_transfer_error(slot, error.of_attempt());
        }
        self.transfer(slot).answered += 1;
        let (step, id) = (self.transfer(slot).step.clone(), self.transfer(slot).operation.id);
        match (step, response) {
            (Step::Begin, Response::Put(done)) => self.begun(slot, &done),
            (Step::Take(_), Response::UploadedParts(taken)) => self.taken(slot, &taken),
            (Step::Place, Response::Placed(placed)) => {
                self.transfer(slot).route = Route::default();
                self.take_step(slot, Step::Piece(placed.place, 0), 0);
            }
            (Step::Piece(place, piece), Response::Piece(done)) => {
                let pieces = self.pieces_of(&self.transfers.all[slot as usize]);
                let sent = ContentHash::of_piece(&pieces[piece as usize]);
                self.report(p15_large_values::check_hash(sent.0, done.hash.0), None, None);
                self.next_piece(slot, place, piece);
            }
            (Step::Seal(_), Response::Sealed(sealed)) => {
                let sent = hash_of(&self.part_of(&self.transfers.all[slot as usize]), self.large());
                self.report(p15_large_values::check_hash(sent.0, sealed.part.hash.0), None, None);
                if self.transfer(slot).route.is_mixed() {
                    self.reached.mark(Rare::FellBackInMidPart);
                }
                self.transfer(slot).parts.push(sealed.part);
                self.next_part(slot);
            }
            (Step::Finish, Response::Put(done)) => {
                self.receive_write(id, &done);
                self.end_transfer(slot, Outcome::Ok);
            }
            (Step::Abort, _) => {
                let outcome = self.transfer(slot).outcome();
                self.end_transfer(slot, outcome);
            }
            (Step::Look, Response::Get(done)) => {
                self.receive_read(id, &done);
                self.open_values(slot, &done);
            }
            (Step::Locate(range), Response::PartHolders(told)) => {
                self.located(slot, range, told.holders);
            }
            (Step::Range(range), Response::Range(done)) => {
                self.check_range(range, &done.bytes);
                self.read_on(slot);
            }
            (Step::Range(range), Response::UnverifiedRange(done)) if range.unverified => {
                let hash = ContentHash::of_piece(&done.bytes);
                if range.part.has_piece(range.offset, hash, &done.piece_hashes) {
                    self.check_range(range, &done.bytes);
                    self.read_on(slot);
                } else {
                    self.take_step(slot, Step::Range(Range { unverified: false, ..range }), 0);
                }
            }
            (_, other) => self.report_unexpected(id, &other),
        }
    }

    fn begun(&mut self, slot: u32, done: &PutDone) {
        let key = self.transfer(slot).operation.keys()[0];
        self.transfer(slot).upload = Some(done.dot.actor);
        let resumes = matches!(
            self.transfer(slot).operation.kind,
            OperationKind::Upload { resumes: true, .. }
        );
        let own = self.transfer(slot).interrupted.as_ref().map(|(upload, _)| *upload);
        match own.or(self.transfers.broken.get(&key).map(|(from, _)| *from).filter(|_| resumes)) {
            Some(from) => self.take_step(slot, Step::Take(from), 0),
            None => self.next_part(slot),
        }
    }

    /// Resumes an interrupted upload from its first missing or different part.
    fn taken(&mut self, slot: u32, taken: &UploadedParts) {
        let (plan, transfer) = (self.large(), self.transfer(slot));
        if let OperationKind::Upload { end: UploadEnd::Resumed { careless: true, .. }, .. } =
            transfer.operation.kind
            && let Some((_, parts)) = &transfer.interrupted
        {
            transfer.parts = parts.clone();
            return self.next_part(slot);
        }
        let own = cut(&transfer.value, plan);
        for (number, bytes) in (0..).zip(&own) {
            let hash = hash_of(bytes, plan);
            let same = taken.parts.iter().find(|one| one.number == number && one.part.hash == hash);
            let Some(same) = same else { break };
            self.transfer(slot).parts.push(same.part);
            self.reached.mark(Rare::PartsTaken);
        }
        self.next_part(slot);
    }

    /// Sends the piece after `piece`, or seals the part.
    fn next_piece(&mut self, slot: u32, place: PartPlace, piece: u32) {
        let pieces = self.pieces_of(&self.transfers.all[slot as usize]).len();
        let next = match piece as usize + 1 < pieces {
            true => Step::Piece(place, piece + 1),
            false => Step::Seal(place),
        };
        self.take_step(slot, next, 0);
    }

    fn next_part(&mut self, slot: u32) {
        let plan = self.large();
        let transfer = self.transfer(slot);
        let is_sent = transfer.parts.len() == cut(&transfer.value, plan).len();
        self.take_step(slot, if is_sent { Step::Finish } else { Step::Place }, 0);
    }

    fn receive_transfer_error(&mut self, slot: u32, error: &RequestError) {
        let key = self.transfer(slot).operation.keys()[0];
        self.log(None, Some(key), || format!("a transfer's client receives {error:?}"));
        let transfer = self.transfer(slot);
        match (&transfer.step, error) {
            (Step::Finish, RequestError::PartsMissing { numbers }) => {
                let first = numbers.first().copied().unwrap_or(0);
                transfer.parts.truncate(first as usize);
            }
            (Step::Abort, RequestError::StaleOperation { time_us }) => {
                transfer.demanded_us = Some(*time_us);
            }
            (Step::Finish, error) => transfer.uncertain |= !error.is_not_applied(),
            (Step::Range(range), error) => {
                let range = *range;
                self.check_refused_range(key, range, error);
            }
            _ => {}
        }
        let transfer = self.transfer(slot);
        match (&transfer.step, error) {
            // A real client reads the new value instead.
            (Step::Range(_), RequestError::Replaced) => self.end_transfer(slot, Outcome::Ok),
            (_, RequestError::NoSuchUpload) => {
                let outcome = transfer.outcome();
                self.end_transfer(slot, outcome);
            }
            _ => self.try_again(slot),
        }
    }

    /// Retries at the next node from the start of the current part, or gives up.
    fn try_again(&mut self, slot: u32) {
        let (nodes, plan) = (self.plan.topology.nodes, self.large());
        let transfer = self.transfer(slot);
        if let Step::Locate(range) = transfer.step {
            return self.located(slot, range, Vec::new());
        }
        if transfer.tries == 0 {
            let outcome = transfer.outcome();
            return self.end_transfer(slot, outcome);
        }
        transfer.tries -= 1;
        transfer.node = (transfer.node + 1) % nodes;
        let lacks_parts = transfer.parts.len() < cut(&transfer.value, plan).len();
        let step = match transfer.step.clone() {
            Step::Piece(..) | Step::Seal(_) => Step::Place,
            Step::Finish if lacks_parts => Step::Place,
            step => step,
        };
        self.take_step(slot, step, REST_NS);
    }

    /// Records that a store has begun or aborted an upload.
    pub(crate) fn note_upload(&mut self, key: u16, upload: Actor) {
        let begun_ms = self.wall_clocks().1;
        self.transfers.known.entry(upload).or_insert(Known { key, begun_ms, ..Known::default() });
    }

    /// Records the parts with which a store has finished an upload.
    pub(crate) fn note_manifest(&mut self, dot: Dot, manifest: &Manifest) {
        let Some(known) = self.transfers.known.get_mut(&dot.actor) else { return };
        let parts: BTreeSet<PartId> = manifest.parts.iter().map(|part| part.id).collect();
        let both = known.parts.as_ref().map(|earlier| earlier & &parts);
        known.parts = Some(both.unwrap_or(parts));
    }

    /// Aborts an upload from another client.
    pub(crate) fn abort_upload(&mut self, upload: Actor, key: u16) {
        let slot = self.transfers.all.len() as u32;
        let (replaces, end) = (ContextChoice::Nothing, UploadEnd::Aborted(0));
        let (size, resumes, doubled, direct) = (0, false, false, false);
        let kind = OperationKind::Upload { key, replaces, size, end, resumes, doubled, direct };
        let node = self.owners[usize::from(key)][0];
        let (client, quorum, strict, timeout_us) = (0, 2, false, 10_000_000);
        // Each retry goes to the next node, and all nodes but one may have been removed.
        let retries = u8::try_from(3 * self.plan.topology.nodes).unwrap_or(u8::MAX);
        // No write has this number.
        let id = u32::MAX - slot;
        let operation = Operation { id, client, node, kind, quorum, strict, timeout_us, retries };
        let transfer = Transfer::new(operation, Replaces::Nothing, Bytes::new());
        self.transfers.all.push(Transfer { upload: Some(upload), ..transfer });
        self.take_step(slot, Step::Abort, 0);
    }

    fn end_transfer(&mut self, slot: u32, outcome: Outcome) {
        let id = self.transfer(slot).operation.id;
        self.transfer(slot).step = Step::Over;
        if let Some(call) = self.transfer(slot).call {
            return self.end(call, outcome);
        }
        self.end_row(id, outcome);
        self.watch_transfer(id, outcome);
    }
}

/// Downloads.
impl World {
    /// Checks the dot and size of a large value, and returns its write. The bytes are checked when they are fetched.
    pub(crate) fn check_large(
        &self,
        key: u16,
        dot: Dot,
        manifest: Option<&Manifest>,
    ) -> Result<WriteId, Violation> {
        let oracle = &self.oracle[usize::from(key)];
        let Some(version) = oracle.version_of(shadow(dot)) else {
            let what = format!("a read returned {dot}, which was never minted");
            return Err(Violation::new(Property::P15, what));
        };
        let write = oracle.versions()[version].write;
        let stored = self.transfers.values.get(&write).map(|value| value.len() as u64);
        p15_large_values::check_size(stored, manifest.map_or(0, Manifest::size))?;
        Ok(write)
    }

    /// Starts fetching the bytes of the large values in a get response.
    fn open_values(&mut self, slot: u32, done: &GetDone) {
        let OperationKind::Read { key, range, .. } = self.transfer(slot).operation.kind else {
            return;
        };
        let mut ranges = Vec::new();
        for value in &done.values {
            let Some(manifest) = &value.large else { continue };
            let write = match self.transfers.known.get(&value.dot.actor).and_then(|it| it.write) {
                Some(write) => Ok(write),
                None => self.check_large(key, value.dot, Some(manifest)),
            };
            let Ok(write) = write else { continue };
            let size = manifest.size();
            let (from, to) = range.unwrap_or((0, 1_000));
            let (from, to) = (size * u64::from(from) / 1_000, size * u64::from(to) / 1_000);
            let (from, to) = (from as u32, to as u32);
            let mut begin = 0;
            for part in &manifest.parts {
                let offset = from.max(begin) - begin;
                let end = to.min(begin + part.length).saturating_sub(begin);
                // A full read fetches one piece per request; a range read sends one request per part.
                let step = if range.is_none() { part.coding.piece_bytes } else { part.length };
                for offset in (offset..end).step_by(step as usize) {
                    let length = step.min(end - offset);
                    let upload = value.dot.actor;
                    let unverified = self.plan.unverified_reads && part.is_piece(offset, length);
                    ranges.push(Range {
                        write,
                        upload,
                        part: *part,
                        begin,
                        offset,
                        length,
                        unverified,
                    });
                }
                begin += part.length;
            }
        }
        ranges.reverse();
        self.transfer(slot).ranges = ranges;
        self.read_on(slot);
    }

    fn read_on(&mut self, slot: u32) {
        match self.transfer(slot).ranges.pop() {
            Some(range) => self.take_step(slot, self.step_for(slot, range), 0),
            None => self.end_transfer(slot, Outcome::Ok),
        }
    }

    fn check_range(&mut self, range: Range, bytes: &Bytes) {
        let Range { write, begin, offset, length, .. } = range;
        let from = (begin + offset) as usize;
        let stored = self.transfers.values.get(&write);
        let stored = stored.and_then(|value| value.get(from..from + length as usize));
        self.reached.mark(Rare::RangeRead);
        self.report(p15_large_values::check_range(write, stored, bytes), None, None);
    }

    /// Checks the error of a range read. `Replaced` is valid only for a replaced value. `Damaged` is invalid for a live value after
    /// healing: no plan destroys more than erasure coding tolerates.
    fn check_refused_range(&mut self, key: u16, range: Range, error: &RequestError) {
        let oracle = &self.oracle[usize::from(key)];
        let version = oracle.versions_of(range.write).first().copied();
        let is_replaced = self.has_left_register(range.upload)
            || version.is_some_and(|it| oracle.is_replaced(it) || !oracle.is_undeleted(it));
        match error {
            RequestError::Replaced => {
                self.reached.mark(Rare::ReplacedWhileRead);
                let checked = p15_large_values::check_replaced(range.write, is_replaced);
                self.report(checked, None, Some(key));
            }
            RequestError::Damaged if self.healed && !is_replaced => {
                let checked = p15_large_values::check_lost(range.write);
                self.report(checked, None, Some(key));
            }
            _ => {}
        }
    }
}
