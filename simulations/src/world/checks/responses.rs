//! Checks client responses, once when a node sends them and again when the client receives them.
//!
//! An acknowledgement counts as soon as it is sent: the copies that it claims must exist even if it never arrives.
//!
//! A "not found" can claim to be complete, and a retried write can claim that earlier attempts were looked up. Both claims require a reply
//! from every owner and fallback. They are false if one of those nodes durably held a contradicting version from the arrival of the request
//! until the response.
//!
//! A strict read responds only when its result is durable on enough owners to overlap any later strict read with the same r. So each strict
//! read must account for the results of all earlier ones, from any client.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_node::engine::ClientId;
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_protocol::message::error::Retry;
use kvorum_protocol::message::{
    GetDone, GetOutcome, ListDone, MergedDone, PutDone, PutOutcome, Response, UpdateDone,
};
use kvorum_protocol::{Context, Dot, RequestError};
use kvorum_ring::KeyHash;
use kvorum_store::StoreRequest;

use super::crdts::Reading;
use super::explanations::EXPLAINER;
use super::replies::Reply;
use super::store::{describe, shadow};
use crate::bits::Bits;
use crate::checkers::p1_acknowledged_writes::Page;
use crate::checkers::p11_transitions::ReplicaSet;
use crate::checkers::{
    p1_acknowledged_writes, p3_siblings, p6_contexts, p7_sessions, p13_integrity,
    p14_honest_results, p23_one_effect,
};
use crate::history::Outcome;
use crate::oracle::{Seen, WriteId};
use crate::plan::{OperationKind, Rule};
use crate::reached::Rare;
use crate::violation::{Property, Violation};
use crate::world::actors::clients::Held;
use crate::world::actors::metadata_reads::restore_values;
use crate::world::actors::operators::OPERATORS;
use crate::world::actors::repairs::REPAIRERS;
use crate::world::actors::transfers::TRANSFERS;
use crate::world::actors::watcher::WATCHER;
use crate::world::{Attempt, Event, World};

/// The state of the replicas when an attempt reached its coordinator.
#[derive(Debug)]
pub(crate) struct Arrival {
    attempt: u8,
    /// The number of the coordinator's epoch.
    epoch: u64,
    /// For each key of the request, the durable versions of its owners, fallbacks and former owners.
    held: Vec<Vec<(u16, Bits)>>,
    /// The coordinator's machines that began to read, by key and token.
    machines: Vec<(u16, u64)>,
    /// The keys that the coordinator forwarded. Its local reads of them belong to other work.
    forwarded: Vec<u16>,
}

/// What a response claims about one key.
#[derive(Clone, Copy)]
enum Claim<'a> {
    Read(&'a GetDone),
    /// The write has this dot, and all replicas were asked for an earlier attempt.
    Checked(Dot),
}

/// The writes to one key that strict reads returned, grouped by the number of owners on which the read guaranteed them to be durable.
pub(crate) type Told = BTreeMap<usize, Bits>;

impl World {
    /// Checks a node's response and sends it to the client.
    pub(crate) fn respond(
        &mut self,
        number: u16,
        client: ClientId,
        request_id: u64,
        mut response: Response,
    ) {
        self.digest_wire(&response);
        self.trace.hash.word(client.0 << 32 | request_id);
        if client == EXPLAINER {
            return self.check_why(number, request_id, &response);
        }
        if client == TRANSFERS {
            return self.answer_transfer(number, request_id, response);
        }
        if client == WATCHER {
            return self.answer_watcher(request_id, response);
        }
        if client == REPAIRERS {
            return self.answer_repair(request_id, &response);
        }
        if client == OPERATORS {
            return self.answer_operator(number, request_id, response);
        }
        restore_values(&mut response);
        let attempt = Attempt { slot: (request_id >> 8) as u32, number: request_id as u8 };
        let id = self.running[attempt.slot as usize].operation.id;
        let is_consensus = self.plan.rule == Rule::Consensus;
        match is_consensus {
            true => self.check_chosen(attempt, &response),
            false => self.check_claims(number, attempt, response.bare()),
        }
        self.hardware.note_answer(number, self.schedule.now_ns());
        if !matches!(response, Response::Error { .. }) {
            self.watch_answer(id, number);
        }
        match response.bare() {
            _ if is_consensus => {}
            Response::Put(done) => {
                self.note_acknowledged(number, id, done.acked_owners, done.acked_fallbacks);
            }
            Response::Update(done) => {
                self.note_acknowledged(number, id, done.acked_owners, done.acked_fallbacks);
            }
            Response::BatchPut(batch) => {
                for (outcome, id) in batch.outcomes.iter().zip(id..) {
                    if let PutOutcome::Done(done) = outcome {
                        self.note_acknowledged(number, id, done.acked_owners, done.acked_fallbacks);
                    }
                }
            }
            Response::Error { error } => {
                let began_in = self.arrival(attempt).map_or(0, |arrival| arrival.epoch);
                self.check_refusal(id, began_in, error);
            }
            _ => {}
        }
        let delay_ns = self.client_delay_ns(attempt, 1);
        self.after(delay_ns, Event::Response { attempt, response });
    }

    /// Records an acknowledgement, and checks that the copies it claims exist.
    pub(crate) fn note_acknowledged(
        &mut self,
        number: u16,
        write: WriteId,
        owners: u8,
        fallbacks: u8,
    ) {
        let Some(row) = self.history.row(write) else { return };
        let (key, bad_context, quorum) = (row.key, row.bad_context, row.quorum);
        let nodes = self.plan.topology.nodes;
        let is_of_owners = self.is_quorum_of_owners(write, quorum, (owners, fallbacks));
        let oracle = &mut self.oracle[usize::from(key)];
        oracle.acknowledge(write);
        self.holders.acknowledge(key, oracle, write, nodes);
        if is_of_owners {
            self.acked_by_owners[usize::from(key)].insert(write as usize);
        }
        if fallbacks > 0 {
            self.reached.mark(Rare::FallbackCounted);
        }
        // A late retry may be answered after the clock entry of its write was pruned.
        let is_collected = oracle.write_is_in(write, oracle.collected());
        let checked = if bad_context {
            p6_contexts::check_bad_context(false, false)
        } else if is_collected {
            return;
        } else {
            let copies = self.holders.ever_copies(key, oracle, write, nodes);
            let claimed = usize::from(owners) + usize::from(fallbacks);
            if copies < claimed {
                let what = format!(
                    "write {write} is acknowledged with {claimed} durable copies, but only {copies} exist"
                );
                Err(Violation::new(Property::P1, what))
            } else {
                Ok(())
            }
        };
        self.report(checked, Some(number), Some(key));
        self.check_replica_sets(number, write);
        self.check_machines(number, key);
        self.report(self.check_quorum(write, (owners, fallbacks)), Some(number), Some(key));
    }

    /// Checks the owner and fallback counts of a success. In plans with layout changes, `check_replica_sets` checks writes instead.
    fn check_quorum(&self, operation: WriteId, named: (u8, u8)) -> Result<(), Violation> {
        let row = self.history.row(operation).filter(|_| !self.epochs.may_change);
        row.map_or(Ok(()), |row| p14_honest_results::check_quorum(named, row.quorum, row.strict))
    }

    /// A response reaches its client.
    pub(crate) fn receive_response(&mut self, attempt: Attempt, response: Response) {
        let is_error = matches!(response, Response::Error { .. });
        let counts = self.is_current(attempt) || !is_error && self.is_awaited(attempt);
        if !counts {
            return;
        }
        if self.plan.rule == Rule::Consensus {
            return self.end_calls(attempt, response.bare());
        }
        let id = self.running[attempt.slot as usize].operation.id;
        let response = match response {
            Response::InSession { session, response } => {
                self.receive_session(attempt, &session, &response);
                *response
            }
            response => response,
        };
        match response {
            Response::Error { error } => return self.receive_error(attempt, &error),
            Response::Get(done) => self.receive_read(id, &done),
            Response::Put(done) => self.receive_write(id, &done),
            Response::Update(done) => self.receive_update(id, &done),
            Response::Merged(done) => self.receive_merged(id, &done),
            Response::List(done) => self.receive_list(attempt, &done),
            Response::BatchPut(batch) => {
                for (outcome, id) in batch.outcomes.iter().zip(id..) {
                    match outcome {
                        PutOutcome::Done(done) => self.receive_write(id, done),
                        PutOutcome::Failed { error } => self.receive_item_error(attempt, id, error),
                    }
                }
            }
            Response::BatchGet(batch) => {
                for (outcome, id) in batch.outcomes.iter().zip(id..) {
                    match outcome {
                        GetOutcome::Done(done) => self.receive_read(id, done),
                        GetOutcome::Failed { error } => self.receive_item_error(attempt, id, error),
                        GetOutcome::Merged(done) => self.receive_merged(id, done),
                    }
                }
            }
            other => self.report_unexpected(id, &other),
        }
        self.end(attempt.slot, Outcome::Ok);
    }

    /// Reports a response that does not match its request.
    pub(crate) fn report_unexpected(&mut self, id: WriteId, answer: &impl std::fmt::Debug) {
        let what = format!("operation {id} was answered with {answer:?}");
        self.report(Err(Violation::new(Property::P19, what)), None, None);
    }

    fn receive_item_error(&mut self, attempt: Attempt, id: WriteId, error: &RequestError) {
        let error = error.of_attempt();
        self.note_error(error);
        let uncertain = self.running[attempt.slot as usize].uncertain || !error.is_not_applied();
        self.end_row(id, if uncertain { Outcome::Indeterminate } else { Outcome::Failed });
    }

    fn receive_error(&mut self, attempt: Attempt, error: &RequestError) {
        // Use only this attempt's error. The client itself tracks whether an earlier attempt may have been applied.
        let error = error.of_attempt();
        self.note_error(error);
        let running = &mut self.running[attempt.slot as usize];
        running.uncertain |= !error.is_not_applied();
        let uncertain = running.uncertain;
        let key = running.operation.keys().first().copied();
        self.log(None, key, || format!("the client receives an error: {error}: {error:?}"));
        match error.retry() {
            Retry::After { ms } => {
                let pause_ns = u64::from(ms) * 1_000_000 + self.backoff_ns(attempt);
                self.retry_or_end(attempt.slot, pause_ns);
            }
            Retry::AfterTopology => self.retry_or_end(attempt.slot, 0),
            Retry::No => {
                let outcome = if uncertain { Outcome::Indeterminate } else { Outcome::Failed };
                self.end(attempt.slot, outcome);
            }
        }
    }

    fn note_error(&mut self, error: &RequestError) {
        self.reached.mark(match error {
            RequestError::AppliedBelowW { .. } => Rare::PartlyApplied,
            RequestError::OutcomeUnknown { .. } => Rare::OutcomeUnknown,
            RequestError::Overloaded { .. } => Rare::Overloaded,
            RequestError::BadContext { .. } => Rare::BadContextRefused,
            RequestError::SessionUnmet { .. } => Rare::SessionUnmet,
            _ => Rare::DefiniteFailure,
        });
    }

    /// The clock in a key's context.
    pub(crate) fn open(&self, key: u16, context: &Context) -> Result<Vec<(u64, u64)>, Violation> {
        let key = &self.keys[usize::from(key)];
        let hash = KeyHash::of(self.bucket.as_bytes(), key.as_bytes());
        match self.view.context_keys.open(hash, context) {
            Ok(clock) => Ok(clock.iter().map(|(actor, counter)| (actor.0, counter)).collect()),
            Err(error) => Err(Violation::new(
                Property::P6,
                format!("a node returned an invalid context: {error}"),
            )),
        }
    }

    pub(crate) fn receive_write(&mut self, write: WriteId, done: &PutDone) {
        let Some(row) = self.history.row(write) else { return };
        let (client, key) = (row.client, row.key);
        let checked = self.check_strict_delete(write).and_then(|()| self.check_write(write, done));
        match checked {
            Ok(Some(held)) => self.clients[usize::from(client)].hold(key, held),
            Ok(None) => {}
            Err(violation) => self.report(Err(violation), None, Some(key)),
        }
        self.end_row(write, Outcome::Ok);
    }

    /// Checks the response to a write, and returns the context that came with it.
    fn check_write(&mut self, write: WriteId, done: &PutDone) -> Result<Option<Held>, Violation> {
        let Some(row) = self.history.row(write) else { return Ok(None) };
        let oracle = &self.oracle[usize::from(row.key)];
        let dot = shadow(done.dot);
        let Some(version) = oracle.version_of(dot) else {
            return Err(Violation::new(
                Property::P5,
                format!("write {write} was answered with {dot:?}, which was never minted"),
            ));
        };
        if oracle.versions()[version].write != write {
            // The write was superseded before its retry arrived, so the response has the superseding version's dot.
            self.reached.mark(Rare::RetryRecognised);
            return Ok(None);
        }
        let Some(context) = &done.context else { return Ok(None) };
        let clock = self.open(row.key, context)?;
        let mut allowed = row.shown.clone().unwrap_or_default();
        allowed.union_with(&oracle.known(&Seen { clock: clock.clone(), live: vec![dot] }));
        let covered = oracle.covered(&clock);
        if let Some(version) = covered.first_missing_from(&oracle.with_collected(allowed.clone())) {
            let other = oracle.versions()[version].write;
            let what = format!(
                "the context after write {write} covers write {other}, which its client was not shown"
            );
            return Err(Violation::new(Property::P6, what));
        }
        let mut shown = allowed;
        shown.intersect_with(&oracle.with_collected(covered));
        Ok(Some(Held { context: context.clone(), shown, clock }))
    }

    pub(crate) fn receive_read(&mut self, read: WriteId, done: &GetDone) {
        let Some(row) = self.history.row(read) else { return };
        let (client, key) = (row.client, row.key);
        match self.check_read(read, done) {
            Ok(Some(held)) => self.clients[usize::from(client)].hold(key, held),
            Ok(None) => {}
            Err(violation) => self.report(Err(violation), None, Some(key)),
        }
        self.end_row(read, Outcome::Ok);
    }

    /// Checks the response to a read, and returns the context that came with it.
    fn check_read(&mut self, read: WriteId, done: &GetDone) -> Result<Option<Held>, Violation> {
        let Some(row) = self.history.row(read) else { return Ok(None) };
        let (key, strict, quorum) = (row.key, row.strict, row.quorum);
        let clock = done.context.as_ref().map(|context| self.open(key, context)).transpose()?;
        let live = done.values.iter().map(|value| shadow(value.dot)).collect();
        let seen = Seen { clock: clock.clone().unwrap_or_default(), live };
        self.log(None, Some(key), || format!("operation {read} reads {}", describe(&seen)));
        self.watch_read(read, &seen);
        let oracle = &self.oracle[usize::from(key)];
        for value in &done.values {
            let write = match value.value.is_empty() {
                true => self.check_large(key, value.dot, value.large.as_ref())?,
                false => p13_integrity::check(&value.value)?,
            };
            p13_integrity::check_about(write, &value.about)?;
            let version = oracle.version_of(shadow(value.dot));
            if version.is_none_or(|version| oracle.versions()[version].write != write) {
                let what =
                    format!("{} was returned with the value of another write, {write}", value.dot);
                return Err(Violation::new(Property::P13, what));
            }
        }
        p3_siblings::check(oracle, &seen)?;
        self.check_expiry(read, done)?;
        self.check_strict_read(read, clock.as_deref().unwrap_or_default())?;
        if self.plan.rule == Rule::LossyLww {
            p3_siblings::check_winner(&seen)?;
        }
        let seen = self.with_expired(read, key, seen)?;
        let oracle = &self.oracle[usize::from(key)];
        p6_contexts::check_reply(oracle, &seen)?;
        p14_honest_results::check_seen(oracle, &seen)?;
        if strict {
            let owed = self.holders.left(key, &self.owed(read, quorum));
            if !owed.is_empty() {
                self.reached.mark(Rare::StrictReadOwed);
            }
            p1_acknowledged_writes::check_strict_read(
                &self.oracle[usize::from(key)],
                &owed,
                &seen,
            )?;
        }
        if done.fallbacks > 0 {
            self.reached.mark(Rare::FallbackRead);
        }
        match done.values.len() {
            0 if clock.is_some() => self.reached.mark(Rare::TombstoneRead),
            2 => self.reached.mark(Rare::Siblings),
            3.. => self.reached.mark(Rare::ThreeSiblings),
            _ => {}
        }
        let shown = self.oracle[usize::from(key)].known(&seen);
        // Writes to a `lossy-lww` bucket take no context.
        let context = done.context.clone().filter(|_| self.plan.rule != Rule::LossyLww);
        Ok(context.zip(clock).map(|(context, clock)| Held { context, shown, clock }))
    }

    /// The writes that a strict read of quorum `r` must account for: those acknowledged before it began with a quorum
    /// that overlaps its own.
    pub(crate) fn owed(&self, read: WriteId, r: u8) -> Bits {
        let Some(row) = self.history.row(read) else { return Bits::new() };
        let n = self.copies();
        let meets = |write: &usize| {
            let w = self.history.row(*write as WriteId).map_or(0, |row| row.quorum);
            usize::from(w) + usize::from(r) > n
        };
        row.owed.iter().filter(meets).collect()
    }

    /// Records the replicas' durable versions when a request reaches its coordinator.
    pub(crate) fn note_arrival(&mut self, number: u16, attempt: Attempt) {
        let keys = self.running[attempt.slot as usize].operation.keys().to_vec();
        let held = keys.into_iter().map(|key| {
            let nodes = self.known_by(number, key).into_iter();
            nodes.map(|node| (node, self.holders.now(node, key))).collect()
        });
        let held = held.collect();
        let epoch = self.epoch_of(number).number;
        let (machines, forwarded) = Default::default();
        let arrival = Arrival { attempt: attempt.number, epoch, held, machines, forwarded };
        self.running[attempt.slot as usize].arrivals.push(arrival);
        self.arriving = Some(attempt.slot);
    }

    /// The owners, fallbacks and former owners of a key in a node's epoch.
    pub(crate) fn known_by(&self, number: u16, key: u16) -> Vec<u16> {
        let epoch = self.epoch_of(number);
        [self.owners_in(epoch, key), self.others_in(epoch, key)].concat()
    }

    /// Whether the node has adopted an epoch since the attempt arrived. The request then restarts in a new machine, which is not tracked.
    fn is_begun_again(&self, number: u16, attempt: Attempt) -> bool {
        self.arrival(attempt).is_some_and(|arrival| arrival.epoch != self.epoch_of(number).number)
    }

    /// Identifies the coordinator's machine for a key by the token of the first store read that the arriving request causes.
    pub(crate) fn note_machine(&mut self, request: &StoreRequest) {
        let Some(slot) = self.arriving else { return };
        let (StoreRequest::Read { token, key } | StoreRequest::ReadHead { token, key }) = request
        else {
            return;
        };
        if let (Some(arrival), Ok(key)) =
            (self.running[slot as usize].arrivals.last_mut(), Self::number_of_key(&key.key))
        {
            arrival.machines.push((key, token.0));
        }
    }

    /// Records a key that a node forwards while it handles the request.
    pub(crate) fn note_forward(&mut self, frame: &PeerFrame) {
        let (Some(slot), PeerMessage::Forward { request, .. }) = (self.arriving, &frame.message)
        else {
            return;
        };
        let key = request.key().and_then(|(_, key)| Self::number_of_key(key).ok());
        if let Some(arrival) = self.running[slot as usize].arrivals.last_mut() {
            arrival.forwarded.extend(key);
        }
    }

    /// Checks what a response claims about its keys.
    fn check_claims(&mut self, number: u16, attempt: Attempt, response: &Response) {
        let mut claims = Vec::new();
        match response {
            Response::Get(done) => claims.push((0, Claim::Read(done))),
            Response::Put(done) if done.retry_checked => claims.push((0, Claim::Checked(done.dot))),
            Response::Update(done) if done.retry_checked => {
                claims.push((0, Claim::Checked(done.dot)));
            }
            Response::BatchGet(batch) => {
                claims.extend(batch.outcomes.iter().enumerate().filter_map(|(index, outcome)| {
                    match outcome {
                        GetOutcome::Done(done) => Some((index, Claim::Read(done))),
                        _ => None,
                    }
                }));
            }
            Response::BatchPut(batch) => {
                claims.extend(batch.outcomes.iter().enumerate().filter_map(|(index, outcome)| {
                    match outcome {
                        PutOutcome::Done(done) if done.retry_checked => {
                            Some((index, Claim::Checked(done.dot)))
                        }
                        _ => None,
                    }
                }));
            }
            _ => {}
        }
        let id = self.running[attempt.slot as usize].operation.id;
        for (index, claim) in claims {
            let key = self.running[attempt.slot as usize].operation.keys()[index];
            let checked = match claim {
                Claim::Read(done) => self
                    .check_read_claim(number, attempt, index, done)
                    .and_then(|()| {
                        self.check_quorum(id + index as u32, (done.owners, done.fallbacks))
                    })
                    .and_then(|()| self.check_lasting(attempt, id + index as u32, done))
                    .and_then(|()| self.check_synced(attempt, key, done)),
                Claim::Checked(dot) => self.check_checked(number, attempt, index, dot),
            };
            self.report(checked, Some(number), Some(key));
        }
    }

    fn arrival(&self, attempt: Attempt) -> Option<&Arrival> {
        let arrivals = &self.running[attempt.slot as usize].arrivals;
        arrivals.iter().find(|arrival| arrival.attempt == attempt.number)
    }

    /// The versions of a key that each replica held when the request arrived and still holds.
    fn held_since(&self, attempt: Attempt, index: usize) -> Vec<(u16, Bits)> {
        let key = self.running[attempt.slot as usize].operation.keys()[index];
        let arrival = self.arrival(attempt).into_iter();
        let held = arrival.flat_map(|arrival| &arrival.held[index]).map(|(node, held)| {
            let mut held = held.clone();
            held.intersect_with(&self.holders.now(*node, key));
            (*node, held)
        });
        held.collect()
    }

    fn check_read_claim(
        &mut self,
        number: u16,
        attempt: Attempt,
        index: usize,
        done: &GetDone,
    ) -> Result<(), Violation> {
        let running = &self.running[attempt.slot as usize];
        let key = running.operation.keys()[index];
        // A session may make a read strict.
        let strict = running.operation.strict || running.in_session;
        let arrival = self.arrival(attempt).filter(|arrival| !arrival.forwarded.contains(&key));
        let machines = arrival.map_or(&[][..], |arrival| &arrival.machines);
        let Some((_, token)) = machines.iter().find(|(of, _)| *of == key) else { return Ok(()) };
        if self.is_begun_again(number, attempt) {
            let is_denied = !strict && !done.is_found() && done.complete;
            return if is_denied { self.check_complete(attempt, index) } else { Ok(()) };
        }
        let needed = if strict { Reply::Complete } else { Reply::Usable };
        let silent = self.silent((number, *token), &self.known_by(number, key), needed);
        let owners = self.owners_in(self.epoch_of(number), key);
        let replies = owners.iter().filter(|owner| !silent.contains(owner)).count();
        // During a layout change, a response scales its owner count to the size of the old replica set.
        if self.epoch_of(number).target().is_none() {
            p14_honest_results::check_replies(replies, done.owners.into())?;
        }
        if done.is_found() || !done.complete {
            return Ok(());
        }
        self.reached.mark(Rare::NothingForCertain);
        if strict {
            // Replies from half of the owners, rounded up, overlap every majority that acknowledged a write.
            let rows = self.replica_sets_in(self.epoch_of(number), key, u8::MAX);
            return rows.iter().try_for_each(|row| {
                let replies = row.owners.iter().filter(|owner| !silent.contains(owner)).count();
                p14_honest_results::check_replies(replies, row.owners.len().div_ceil(2))
            });
        }
        p14_honest_results::check_all_replied(&silent)?;
        self.check_complete(attempt, index)
    }

    /// Checks a "not found" that claims to be complete.
    fn check_complete(&self, attempt: Attempt, index: usize) -> Result<(), Violation> {
        let key = self.running[attempt.slot as usize].operation.keys()[index];
        let oracle = &self.oracle[usize::from(key)];
        match oracle.has_expiries() {
            true => Ok(()),
            false => p14_honest_results::check_complete(oracle, &self.held_since(attempt, index)),
        }
    }

    fn check_checked(
        &mut self,
        number: u16,
        attempt: Attempt,
        index: usize,
        dot: Dot,
    ) -> Result<(), Violation> {
        let key = self.running[attempt.slot as usize].operation.keys()[index];
        let Some(token) = self.explanations.minted_by(key, shadow(dot)) else { return Ok(()) };
        let is_own = |arrival: &Arrival| arrival.machines.contains(&(key, token));
        if attempt.number == 0 || !self.arrival(attempt).is_some_and(is_own) {
            return Ok(());
        }
        self.reached.mark(Rare::RepeatedForCertain);
        if !self.is_begun_again(number, attempt) {
            let silent = self.silent((number, token), &self.known_by(number, key), Reply::Complete);
            p14_honest_results::check_all_replied(&silent)?;
        }
        let oracle = &self.oracle[usize::from(key)];
        let Some(version) = oracle.version_of(shadow(dot)) else { return Ok(()) };
        p23_one_effect::check_repeated(oracle, version, &self.held_since(attempt, index))
    }

    /// The writes that a new strict read with quorum `r` must account for, because earlier strict reads returned them.
    pub(crate) fn told_to_strict_reads(&self, key: u16, r: u8) -> Bits {
        let owners = self.copies();
        let mut owed = Bits::new();
        for (copies, writes) in &self.told[usize::from(key)] {
            if copies + usize::from(r) > owners {
                owed.union_with(writes);
            }
        }
        owed
    }

    /// Checks that the versions which a strict read returns are durable on enough owners.
    fn check_lasting(
        &self,
        attempt: Attempt,
        read: WriteId,
        done: &GetDone,
    ) -> Result<(), Violation> {
        let Some(row) = self.history.row(read).filter(|row| row.strict) else { return Ok(()) };
        let oracle = &self.oracle[usize::from(row.key)];
        let began_in = self.arrival(attempt).map_or(0, |arrival| arrival.epoch);
        for value in &done.values {
            let Some(version) = oracle.version_of(shadow(value.dot)) else { continue };
            // Recovery syncs the writes that it finds, although they were never reported durable.
            let has_it = |owner: &&u16| {
                let recovered = self.recovered.get(&(**owner, row.key));
                self.holders.ever(**owner, row.key).contains(version)
                    || recovered.is_some_and(|versions| versions.contains(version))
            };
            let checks = self.epochs_since(began_in).map(|epoch| {
                self.replica_sets_in(epoch, row.key, u8::MAX).iter().try_for_each(
                    |ReplicaSet { owners, .. }| {
                        let (copies, needed) = (
                            owners.iter().filter(has_it).count(),
                            lasting(owners.len(), row.quorum),
                        );
                        p7_sessions::check_lasting(oracle.versions()[version].write, copies, needed)
                    },
                )
            });
            checks.reduce(Result::or).unwrap_or(Ok(()))?;
        }
        Ok(())
    }

    /// Checks that each version which a session's read returns is synced on at least one node.
    fn check_synced(&self, attempt: Attempt, key: u16, done: &GetDone) -> Result<(), Violation> {
        if !self.running[attempt.slot as usize].in_session {
            return Ok(());
        }
        let (oracle, synced) =
            (&self.oracle[usize::from(key)], self.holders.synced(0..=u16::MAX, key));
        let mut versions = done.values.iter().filter_map(|it| oracle.version_of(shadow(it.dot)));
        versions.try_for_each(|version| p7_sessions::check_synced(oracle, version, &synced))
    }

    /// Checks a strict read by the clock of its context, and records its result for later strict reads.
    fn check_strict_read(&mut self, read: WriteId, clock: &[(u64, u64)]) -> Result<(), Violation> {
        let Some(row) = self.history.row(read).filter(|row| row.strict) else { return Ok(()) };
        let key = row.key;
        let owed = self.holders.left(key, &row.told);
        let (oracle, owners) = (&self.oracle[usize::from(key)], self.copies());
        p7_sessions::check_strict_read(oracle, &owed, clock)?;
        let seen = p7_sessions::seen(oracle, clock);
        let writes = seen.iter().map(|version| oracle.versions()[version].write as usize).collect();
        let copies = lasting(owners, row.quorum);
        self.told[usize::from(key)].entry(copies).or_default().union_with(&writes);
        Ok(())
    }

    fn receive_update(&mut self, write: WriteId, done: &UpdateDone) {
        let Some(row) = self.history.row(write) else { return };
        let key = row.key;
        let checked =
            self.check_strict_delete(write).and_then(|()| self.check_update(key, write, done));
        self.report(checked, None, Some(key));
        self.end_row(write, Outcome::Ok);
    }

    fn check_update(
        &mut self,
        key: u16,
        write: WriteId,
        done: &UpdateDone,
    ) -> Result<(), Violation> {
        let oracle = &self.oracle[usize::from(key)];
        let Some(version) = oracle.version_of(shadow(done.dot)) else {
            let what =
                format!("write {write} was answered with {:?}, which was never minted", done.dot);
            return Err(Violation::new(Property::P5, what));
        };
        if oracle.versions()[version].write != write {
            self.reached.mark(Rare::RetryRecognised);
        }
        match &done.value {
            // The returned value includes at least the operation itself.
            Some(value) => {
                let reading = Reading { key, must: &BTreeSet::from([write]), clock: &[] };
                self.check_value(Rule::Counter, Some(value), &reading)
            }
            None => Ok(()),
        }
    }

    fn receive_merged(&mut self, read: WriteId, done: &MergedDone) {
        let Some(row) = self.history.row(read) else { return };
        let (key, strict, quorum) = (row.key, row.strict, row.quorum);
        let owed = match strict {
            true => self.holders.left(key, &self.owed(read, quorum)),
            false => Bits::new(),
        };
        let must: BTreeSet<WriteId> = owed.iter().map(|write| write as WriteId).collect();
        if !must.is_empty() {
            self.reached.mark(Rare::MergedOwed);
        }
        self.log(None, Some(key), || format!("operation {read} reads {:?}", done.value));
        let clock = done.context.as_ref().map(|context| self.open(key, context)).transpose();
        let checked = clock
            .map(|clock| Seen { clock: clock.unwrap_or_default(), live: Vec::new() })
            .inspect(|seen| self.watch_read(read, seen))
            .and_then(|Seen { clock, .. }| {
                self.check_strict_read(read, &clock)?;
                let reading = Reading { key, must: &must, clock: &clock };
                self.check_value(self.plan.rule, done.value.as_ref(), &reading)
            });
        self.report(checked, None, Some(key));
        self.end_row(read, Outcome::Ok);
    }

    /// For each key, the versions that all its owners hold durably, in every epoch still in use.
    pub(crate) fn held_everywhere(&self) -> Vec<Bits> {
        let oldest = self.present().into_iter().map(|node| self.epoch_of(node).number).min();
        let held = |key| {
            let epochs = self.epochs_since(oldest.unwrap_or(0));
            let owners: Vec<u16> =
                epochs.flat_map(|it| self.remaining_owners(it, &it.layout, key)).collect();
            self.holders.held_by_all(&owners, key)
        };
        (0..self.plan.topology.keys).map(held).collect()
    }

    /// For each key, the subset of `versions` that is also durable on all new owners of a running layout change.
    pub(crate) fn held_by_new_owners(&self, versions: &[Bits]) -> Vec<Bits> {
        let epoch = &self.view.epoch;
        let held = |(versions, key): (&Bits, u16)| {
            let mut held = self.holders.held_by_all(&self.owners_in(epoch, key), key);
            held.intersect_with(versions);
            held
        };
        versions.iter().zip(0..).map(held).collect()
    }

    /// For each key, the versions that a majority of its owners holds durably.
    pub(crate) fn held_by_most(&self) -> Vec<Bits> {
        let held =
            |key| self.holders.held_by_most(&self.preference_list(self.view.layout(), key).0, key);
        (0..self.plan.topology.keys).map(held).collect()
    }

    /// Whether one of these versions is certainly live: it was not deleted, cannot expire, and was not garbage-collected.
    fn is_certain(&self, key: usize, held: &Bits) -> bool {
        let oracle = &self.oracle[key];
        let is_live =
            |version| oracle.is_undeleted(version) && !oracle.collected().contains(version);
        !oracle.has_expiries() && held.iter().any(is_live)
    }

    /// Checks a listing: it is sorted, within its limit, has only keys that were written, and omits no key that is certainly live.
    fn receive_list(&mut self, attempt: Attempt, done: &ListDone) {
        let running = &self.running[attempt.slot as usize];
        let OperationKind::List { limit, after, rolls_up, quorum, .. } = running.operation.kind
        else {
            return;
        };
        let after = after.map(|key| &self.keys[usize::from(key)]);
        let keys: Vec<&[u8]> = done.items.iter().map(|item| item.key.as_bytes()).collect();
        let page = Page {
            after: after.map(|key| key.as_bytes()),
            limit: usize::from(limit).saturating_sub(done.prefixes.len()),
            keys: &keys,
            next: done.next.as_ref().map(|key| key.as_bytes()),
        };
        let is_covered = |key: usize| {
            let partition = self.record_of(self.keys[key].clone()).partition;
            !done.uncovered.contains(&partition)
        };
        let mut held = running.held.clone();
        if quorum {
            // A copy may have been lost since the request, leaving less than a majority.
            held.iter_mut()
                .zip(self.held_by_most())
                .for_each(|(held, now)| held.intersect_with(&now));
        }
        // A node that became an owner after the request may answer alone, and may have missed writes while it was streaming.
        let has_new_owner = |key: usize| {
            let mut rows = self
                .epochs_since(running.asked_in)
                .map(|it| self.preference_list(&it.layout, key as u16).0);
            let first = rows.next().unwrap_or_default();
            rows.flatten().any(|owner| !first.contains(&owner))
        };
        // A rolled-up key is covered by a prefix on the page, or by the prefix after which the page begins.
        let is_rolled_up = |key: &[u8]| {
            let end = key.iter().position(|byte| rolls_up && *byte == b'1');
            let mut prefixes = done.prefixes.iter().chain(after);
            end.is_some_and(|end| prefixes.any(|prefix| prefix.as_bytes() == &key[..=end]))
        };
        let held = held.iter().enumerate().map(|(key, held)| match !quorum && has_new_owner(key) {
            true => (key, &running.held_by_new_owners[key]),
            false => (key, held),
        });
        let certain: Vec<&[u8]> = held
            .filter(|(key, held)| is_covered(*key) && self.is_certain(*key, held))
            .map(|(key, _)| self.keys[key].as_bytes())
            .filter(|key| !is_rolled_up(key))
            .collect();
        let mut checked = p1_acknowledged_writes::check_page(&page)
            .and_then(|()| p1_acknowledged_writes::check_listed(&page, &certain));
        let was_written = |key| {
            Self::number_of_key(key)
                .is_ok_and(|key| !self.oracle[usize::from(key)].versions().is_empty())
        };
        if let Some(item) = done.items.iter().find(|item| !was_written(&item.key)) {
            let what = format!("a listing contains {}, which was never written", item.key);
            checked = Err(Violation::new(Property::P13, what));
        }
        let (owed, partial) = (!certain.is_empty(), !done.uncovered.is_empty());
        if owed {
            self.reached.mark(Rare::ListingOwed);
        }
        if partial {
            self.reached.mark(Rare::ListingPartial);
        }
        self.report(checked, None, None);
    }
}

/// How many owners must durably hold the result of a strict read with quorum `r`, so that any later one overlaps them. In a session a
/// majority is enough for any `r`.
fn lasting(owners: usize, r: u8) -> usize {
    (owners + 1).saturating_sub(r.into()).min(owners / 2 + 1)
}
