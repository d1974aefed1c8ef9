//! Simulated clients: operations, retries and sessions.
//!
//! A client keeps each context that it receives, together with the versions returned with it. Those versions become the shadow past of a
//! write that uses the context. The load is open-loop: operations begin at their planned times, even if earlier ones are pending. Like the
//! real client, it retries at the next node under the same operation id until it runs out of time or attempts. It reaches every running
//! node, unless the plan restricts it. Network faults affect only the links between nodes.
//!
//! In a session, each operation carries the token that the previous one returned. A session runs one operation at a time; operations that
//! its client begins meanwhile are outside the session.

use std::collections::VecDeque;

use bytes::Bytes;
use kvorum_node::engine::ClientId;
use kvorum_protocol::message::{
    BatchGet, BatchPut, Delete, Get, GetOutcome, List, Put, PutItem, PutOutcome, Request,
    RequestOptions, Response, Update,
};
use kvorum_protocol::{Actor, Context, Dot, Replaces, Session, SessionToken};
use kvorum_ring::KeyHash;

use crate::bits::Bits;
use crate::checkers::p13_integrity::{about_of, value_of};
use crate::checkers::{p7_sessions, p14_honest_results, p19_liveness};
use crate::history::{Outcome, Row};
use crate::limits;
use crate::oracle::WriteId;
use crate::plan::{ContextChoice, Operation, OperationKind, Rule};
use crate::reached::Rare;
use crate::streams::{Purpose, Stream};
use crate::violation::Violation;
use crate::world::checks::responses::Arrival;
use crate::world::checks::store::operation_of;
use crate::world::{Attempt, Event, World};

/// How long after its deadline a response may still reach the client.
pub(crate) const GRACE_NS: u64 = 100_000_000;

/// The delay between a client and a node: its minimum, and the mean of the random part.
pub(crate) const CLIENT_DELAY_NS: (u64, u64) = (50_000, 300_000);

/// A context that a client was given.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) context: Context,
    /// The versions that came with it.
    pub(crate) shown: Bits,
    pub(crate) clock: Vec<(u64, u64)>,
}

/// A client with its contexts and its session.
#[derive(Debug)]
pub(crate) struct Client {
    choice: Stream,
    /// For each key, the contexts that it was given, the newest last.
    held: Vec<VecDeque<Held>>,
    /// Unused in plans without sessions.
    pub(crate) session_state: SessionState,
}

impl Client {
    pub(crate) fn new(seed: u64, number: u16, keys: usize, room: Option<u8>) -> Self {
        Self {
            choice: Stream::new(seed, Purpose::ClientChoice, number.into()),
            held: vec![VecDeque::new(); keys],
            session_state: SessionState::new(room.unwrap_or(0), keys),
        }
    }

    pub(crate) fn hold(&mut self, key: u16, held: Held) {
        let kept = &mut self.held[usize::from(key)];
        if kept.len() == limits::CONTEXTS_KEPT {
            kept.pop_front();
        }
        kept.push_back(held);
    }

    fn choose(&mut self, key: u16, choice: ContextChoice) -> Choice {
        let drawn = self.choice.word();
        let own = &self.held[usize::from(key)];
        let nothing = || Choice {
            replaces: Replaces::Nothing,
            shown: Some(Bits::new()),
            clock: vec![],
            bad: false,
        };
        let latest =
            || Choice { replaces: Replaces::Latest, shown: None, clock: vec![], bad: false };
        let with = |held: &Held| Choice {
            replaces: Replaces::Context { context: held.context.clone() },
            shown: Some(held.shown.clone()),
            clock: held.clock.clone(),
            bad: false,
        };
        match choice {
            ContextChoice::Latest => latest(),
            ContextChoice::Nothing => nothing(),
            ContextChoice::Held => own.back().map_or_else(nothing, with),
            ContextChoice::Stale => match own.len() {
                0 => nothing(),
                count => with(&own[(drawn % count as u64) as usize]),
            },
            ContextChoice::Foreign => {
                let others =
                    self.held.iter().enumerate().filter(|(other, _)| *other != usize::from(key));
                match others.filter_map(|(_, held)| held.back()).next() {
                    Some(held) => Choice { bad: true, ..with(held) },
                    None => latest(),
                }
            }
            ContextChoice::Forged => match own.back() {
                Some(held) => {
                    let mut bytes = held.context.to_vec();
                    let place = (drawn % bytes.len() as u64) as usize;
                    bytes[place] ^= 1 << (drawn >> 61);
                    let replaces = Replaces::Context { context: Context::from_bytes(bytes) };
                    Choice { replaces, bad: true, ..with(held) }
                }
                None => latest(),
            },
        }
    }
}

/// An operation, with the state of its attempts.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) operation: Operation,
    replaces: Replaces<Context>,
    /// The latest attempt.
    pub(crate) attempt: u8,
    /// Earlier attempts that were hedged and are still awaited. The operation ends if one of them succeeds.
    pub(super) overtaken: Vec<u8>,
    pub(crate) node: u16,
    /// When the latest attempt reached its node.
    pub(super) arrived_ns: Option<u64>,
    pub(super) deadline_ns: u64,
    /// Whether some attempt may have taken effect.
    pub(crate) uncertain: bool,
    pub(crate) done: bool,
    /// Whether it belongs to its client's session.
    pub(crate) in_session: bool,
    /// The replicas' durable versions when each attempt reached its node.
    pub(crate) arrivals: Vec<Arrival>,
    /// For a listing: the versions of each key that all its owners held when it was requested.
    pub(crate) held: Vec<Bits>,
    /// The subset of `held` that the new owners of a running layout change also held.
    pub(crate) held_by_new_owners: Vec<Bits>,
    /// The newest adopted epoch when the operation began.
    pub(crate) asked_in: u64,
}

/// The context chosen for a write, and the versions that the oracle expects it to replace.
struct Choice {
    replaces: Replaces<Context>,
    shown: Option<Bits>,
    clock: Vec<(u64, u64)>,
    bad: bool,
}

/// The state of a client's session.
#[derive(Debug)]
pub(crate) struct SessionState {
    token: SessionToken,
    /// For each key, the writes that the session has written or read.
    seen: Vec<Bits>,
    /// Whether an operation of the session is under way.
    pub(crate) is_busy: bool,
}

impl SessionState {
    /// A session whose token has room for `room` versions. Versions of a key that does not exist fill the rest.
    pub(crate) fn new(room: u8, keys: usize) -> Self {
        let taken = kvorum_protocol::limits::SESSION_VERSIONS as u64 - u64::from(room);
        let dots: Vec<Dot> = (0..taken).map(|actor| Dot::new(Actor(actor), 1)).collect();
        let mut session = Session::default();
        session.add(KeyHash(u128::MAX), &dots);
        Self { token: session.token(), seen: vec![Bits::new(); keys], is_busy: false }
    }
}

impl World {
    /// Begins an operation.
    pub(crate) fn invoke(&mut self, operation: Operation) {
        let now_ns = self.schedule.now_ns();
        let deadline_ns = now_ns + operation.timeout_us * 1_000;
        let choice = self.choose(&operation);
        let write = operation.is_write();
        let deletes_latest = matches!(operation.kind, OperationKind::Delete { .. })
            && choice.replaces == Replaces::Latest;
        let expiry = self.expiry_of(operation.id, &operation.kind);
        let earliest_ms = self.wall_clocks().0;
        for (key, id) in operation.keys().iter().zip(operation.id..) {
            self.history.invoke(Row {
                operation: id,
                client: operation.client,
                key: *key,
                coordinator: operation.node,
                strict: operation.strict,
                quorum: operation.quorum,
                write,
                invoked_ns: now_ns,
                ended_ns: 0,
                deadline_ns: deadline_ns + GRACE_NS,
                outcome: Outcome::Pending,
                owed: match operation.strict && (!write || deletes_latest) {
                    true => self.acked_by_owners[usize::from(*key)].clone(),
                    false => Bits::new(),
                },
                told: match operation.strict && !write {
                    true => self.told_to_strict_reads(*key, operation.quorum),
                    false => Bits::new(),
                },
                shown: choice.shown.clone(),
                context_clock: choice.clock.clone(),
                expires_at_ms: expiry.at_ms,
                ttl_ms: expiry.ttl_ms,
                earliest_ms,
                bad_context: choice.bad,
            });
        }
        let key = operation.keys().first().copied();
        self.log(None, key, || {
            format!("client {} asks node {}: {:?}", operation.client, operation.node, operation)
        });
        if self.plan.rule == Rule::Consensus {
            self.begin_calls(&operation);
        } else if operation.is_large() {
            return self.begin_transfer(operation, choice.replaces);
        }
        let (slot, held) = (self.running.len() as u32, self.owed_by(&operation.kind));
        let in_session = self.enter_session(operation.client, &operation.kind);
        let node = self.chosen_node(&operation, 0);
        let node = node.unwrap_or_else(|| self.reachable_from(operation.client, operation.node));
        self.serving += 1;
        self.running.push(Running {
            node,
            held_by_new_owners: self.held_by_new_owners(&held),
            held,
            asked_in: self.view.epoch.number,
            operation,
            replaces: choice.replaces,
            attempt: 0,
            arrivals: Vec::new(),
            overtaken: Vec::new(),
            arrived_ns: None,
            deadline_ns,
            uncertain: false,
            done: false,
            in_session,
        });
        self.send_attempt(slot, 0);
        let give_up = Event::GiveUp { attempt: Attempt { slot, number: 0 } };
        self.after(deadline_ns + GRACE_NS - now_ns, give_up);
    }

    /// Chooses the context of a write that begins now.
    fn choose(&mut self, operation: &Operation) -> Choice {
        let names_reads = self.plan.rule == Rule::Siblings;
        match &operation.kind {
            OperationKind::Put { key, replaces, .. }
            | OperationKind::Delete { key, replaces }
            | OperationKind::Upload { key, replaces, .. }
                if names_reads =>
            {
                self.clients[usize::from(operation.client)].choose(*key, *replaces)
            }
            _ => Choice { replaces: Replaces::Latest, shown: None, clock: vec![], bad: false },
        }
    }

    /// For each key, the versions that a listing which begins now must account for.
    fn owed_by(&self, kind: &OperationKind) -> Vec<Bits> {
        match kind {
            OperationKind::List { quorum: true, .. } => self.held_by_most(),
            OperationKind::List { .. } => self.held_everywhere(),
            _ => Vec::new(),
        }
    }

    /// The first node that the client can reach, starting at `node` and wrapping around.
    fn reachable_from(&mut self, client: u16, node: u16) -> u16 {
        // Clients know which members were removed.
        let nodes = self.plan.topology.nodes;
        let is_known =
            |node: &u16| !self.epochs.off.contains(node) || !self.is_gone(&self.view.epoch, *node);
        let node = (node..node + nodes).map(|node| node % nodes).find(is_known).unwrap_or(node);
        let reach = self.plan.reach.get(usize::from(client)).filter(|reach| !reach.is_empty());
        let Some(reach) = reach.filter(|_| !self.healed) else { return node };
        if reach.contains(&node) {
            return node;
        }
        self.reached.mark(Rare::OutOfReach);
        (node..node + nodes)
            .map(|node| node % nodes)
            .find(|node| reach.contains(node))
            .unwrap_or(node)
    }

    /// The delay of an attempt's request (leg 0) or response (leg 1).
    pub(crate) fn client_delay_ns(&self, attempt: Attempt, leg: u64) -> u64 {
        let id = self.running[attempt.slot as usize].operation.id;
        let entity = u64::from(id) << 8 | u64::from(attempt.number);
        let mut stream = Stream::new(self.plan.seed, Purpose::ClientDelay, entity << 1 | leg);
        stream.exponential(CLIENT_DELAY_NS.0, CLIENT_DELAY_NS.1)
    }

    pub(super) fn send_attempt(&mut self, slot: u32, extra_ns: u64) {
        let running = &self.running[slot as usize];
        let attempt = Attempt { slot, number: running.attempt };
        let left_ns = running.deadline_ns.saturating_sub(self.schedule.now_ns() + extra_ns);
        let mut request = self.request(running, (left_ns / 1_000_000).max(1) as u32);
        if self.plan.rule == Rule::Consensus {
            request = self.with_condition(&running.operation, request);
        }
        let request = self.in_session(running, request);
        let node = running.node;
        let delay_ns = extra_ns + self.client_delay_ns(attempt, 0);
        self.after(delay_ns, Event::Request { node, attempt, request });
        if self.plan.patience_us > 0 {
            let patience_ns = extra_ns + self.plan.patience_us * 1_000;
            self.after(patience_ns, Event::Hedge { attempt });
        }
    }

    /// Hedges a slow operation: sends it to the next node as well, if attempts remain.
    pub(crate) fn hedge(&mut self, attempt: Attempt) {
        let now_ns = self.schedule.now_ns();
        let running = &self.running[attempt.slot as usize];
        let may_ask = running.attempt < running.operation.retries && now_ns < running.deadline_ns;
        if running.done || running.attempt != attempt.number || !may_ask {
            return;
        }
        if !self.may_hedge(attempt) {
            return self.after(self.plan.patience_us * 1_000, Event::Hedge { attempt });
        }
        let running = &mut self.running[attempt.slot as usize];
        running.overtaken.push(attempt.number);
        running.uncertain = true;
        if matches!(running.operation.kind, OperationKind::Put { .. }) {
            self.reached.mark(Rare::WrittenTwiceAtOnce);
        }
        self.retry_or_end(attempt.slot, 0);
    }

    /// The quorum to request. Layout changes can leave fewer than N owners, so plans with them use the bucket's default for a majority.
    fn asked_quorum(&self, operation: &Operation) -> Option<u8> {
        let is_majority = usize::from(operation.quorum) == self.copies() / 2 + 1;
        // The bucket's default quorum is a majority only for up to three replicas.
        let is_left = self.epochs.may_change && is_majority && self.copies() <= 3;
        (!is_left).then_some(operation.quorum)
    }

    fn request(&self, running: &Running, deadline_ms: u32) -> Request {
        let operation = &running.operation;
        let writes =
            !matches!(operation.kind, OperationKind::Get { .. } | OperationKind::BatchGet { .. });
        let quorum = self.asked_quorum(operation);
        let options = RequestOptions {
            r: if writes { None } else { quorum },
            w: if writes { quorum } else { None },
            strict: operation.strict,
            deadline_ms,
            retry: running.attempt > 0,
            ..RequestOptions::new(operation_of(operation.id))
        };
        let bucket = self.bucket.clone();
        let key = |number: &u16| self.keys[usize::from(*number)].clone();
        let value = |id: WriteId, size: u32| Bytes::from(value_of(id, self.value_length(id, size)));
        if let Some((number, change)) = self.change_of(operation) {
            return Request::Update(Update::new(bucket, key(&number), change, options));
        }
        match &operation.kind {
            OperationKind::Get { key: number } | OperationKind::Read { key: number, .. } => {
                let about_only = self.asks_only_for_metadata(operation.id);
                Request::Get(Get { about_only, ..Get::new(bucket, key(number), options) })
            }
            OperationKind::Put { key: number, size, .. }
            | OperationKind::Upload { key: number, size, .. } => Request::Put(Put {
                expires_at_ms: self.history.row(operation.id).and_then(|row| row.expires_at_ms),
                ttl_ms: self.history.row(operation.id).and_then(|row| row.ttl_ms),
                bucket,
                key: key(number),
                value: value(operation.id, *size),
                replaces: running.replaces.clone(),
                options,
                about: about_of(operation.id),
            }),
            OperationKind::Delete { key: number, .. } => Request::Delete(Delete {
                bucket,
                key: key(number),
                replaces: running.replaces.clone(),
                options,
            }),
            OperationKind::List { limit, after, partial, rolls_up, quorum } => {
                Request::List(List {
                    bucket,
                    prefix: Bytes::from_static(b"k"),
                    after: after.as_ref().map(key),
                    limit: u32::from(*limit),
                    partial: *partial,
                    delimiter: Bytes::from_static(if *rolls_up { b"1" } else { b"" }),
                    quorum: *quorum,
                    options: RequestOptions { w: None, ..options },
                })
            }
            OperationKind::BatchPut { keys, size } => {
                let items = keys.iter().zip(operation.id..).map(|(number, id)| PutItem {
                    key: key(number),
                    value: value(id, *size),
                    replaces: Replaces::Latest,
                    operation: operation_of(id),
                    expires_at_ms: None,
                    ttl_ms: None,
                });
                let about = (operation.id..).take(keys.len()).map(about_of).collect();
                let batch = BatchPut::new(bucket, items.collect(), options);
                Request::BatchPut(BatchPut { about, ..batch })
            }
            OperationKind::BatchGet { keys } => {
                Request::BatchGet(BatchGet::new(bucket, keys.iter().map(key).collect(), options))
            }
        }
    }

    /// A request reaches its node.
    pub(crate) fn arrive(&mut self, number: u16, attempt: Attempt, request: Request) {
        let now_ns = self.schedule.now_ns();
        let is_too_late = self.outlives_its_id(attempt);
        let node = &mut self.nodes[usize::from(number)];
        if !node.is_up() || is_too_late {
            let delay_ns = self.client_delay_ns(attempt, 1);
            self.after(delay_ns, Event::Disconnected { attempt, was_sent: false });
            return;
        }
        let running = &mut self.running[attempt.slot as usize];
        if running.attempt == attempt.number {
            running.arrived_ns.get_or_insert(now_ns);
        }
        if node.paused {
            node.deferred.push(Event::Request { node: number, attempt, request });
            return;
        }
        let client = ClientId(running.operation.client.into());
        let request_id = attempt.request_id();
        self.note_arrival(number, attempt);
        self.ask_node(number, client, request_id, request);
        self.arriving = None;
    }

    /// Whether tombstone GC has made a counter forget this increment's id. In production the grace period outlasts the retry window, so a
    /// plan that shortens the grace period must also cut retries short.
    fn outlives_its_id(&self, attempt: Attempt) -> bool {
        let id = self.running[attempt.slot as usize].operation.id;
        let pace = self.plan.gc.filter(|_| matches!(self.plan.rule, Rule::Counter | Rule::Map));
        pace.zip(self.history.row(id)).is_some_and(|(pace, row)| {
            let oracle = &self.oracle[usize::from(row.key)];
            self.schedule.now_ns() - row.invoked_ns > pace.rest_ms * 1_000_000
                && oracle.write_is_in(id, oracle.collected())
        })
    }

    /// Breaks the connections of the clients that wait for a node with an affected operation.
    pub(crate) fn disconnect_clients(&mut self, number: u16, is_affected: fn(&Operation) -> bool) {
        for slot in 0..self.running.len() {
            let running = &self.running[slot];
            let waits = !running.done && running.node == number && running.arrived_ns.is_some();
            if waits && is_affected(&running.operation) {
                let attempt = Attempt { slot: slot as u32, number: running.attempt };
                let delay_ns = self.client_delay_ns(attempt, 1);
                self.after(delay_ns, Event::Disconnected { attempt, was_sent: true });
            }
        }
    }

    /// Whether this is the latest attempt of an unfinished operation.
    pub(crate) fn is_current(&self, attempt: Attempt) -> bool {
        let running = &self.running[attempt.slot as usize];
        !running.done && running.attempt == attempt.number
    }

    /// Whether an attempt is an earlier one that its client still waits for.
    pub(crate) fn is_awaited(&self, attempt: Attempt) -> bool {
        let running = &self.running[attempt.slot as usize];
        !running.done && running.overtaken.contains(&attempt.number)
    }

    /// The connection of an attempt broke, or could not be opened.
    pub(crate) fn lose_attempt(&mut self, attempt: Attempt, was_sent: bool) {
        if self.is_current(attempt) {
            self.running[attempt.slot as usize].uncertain |= was_sent;
            self.avoid(attempt);
            // After a failed connect, the client tries the next node without backoff, as long as one is left.
            let pauses = was_sent || self.avoids_all();
            let pause_ns = if pauses { self.backoff_ns(attempt) } else { 0 };
            self.retry_or_end(attempt.slot, pause_ns);
        }
    }

    /// Retries at the next node, or ends the operation without a response.
    pub(crate) fn retry_or_end(&mut self, slot: u32, wait_ns: u64) {
        let nodes = self.plan.topology.nodes;
        let now_ns = self.schedule.now_ns();
        let running = &mut self.running[slot as usize];
        if running.attempt < running.operation.retries && now_ns + wait_ns < running.deadline_ns {
            running.attempt += 1;
            running.arrived_ns = None;
            let (operation, next) = (running.operation.clone(), (running.node + 1) % nodes);
            let attempt = running.attempt;
            let node = self.chosen_node(&operation, attempt);
            self.running[slot as usize].node =
                node.unwrap_or_else(|| self.reachable_from(operation.client, next));
            self.send_attempt(slot, wait_ns);
            return;
        }
        let outcome = if running.uncertain { Outcome::Indeterminate } else { Outcome::Failed };
        self.end(slot, outcome);
    }

    /// The deadline and its grace period have passed. A coordinator that was up all the time should have responded.
    pub(crate) fn give_up(&mut self, attempt: Attempt) {
        let running = &self.running[attempt.slot as usize];
        if running.done {
            return;
        }
        let node = &self.nodes[usize::from(running.node)];
        let owed = running
            .arrived_ns
            .is_some_and(|arrived_ns| node.is_awake() && node.disturbed_ns < arrived_ns);
        if owed && let Some(row) = self.history.row(running.operation.id) {
            let checked = p19_liveness::check_ended(row);
            self.report(checked, Some(self.running[attempt.slot as usize].node), None);
        }
        self.running[attempt.slot as usize].uncertain = true;
        self.end(attempt.slot, Outcome::Indeterminate);
    }

    /// Ends an operation, and gives `outcome` to its pending history entries.
    pub(crate) fn end(&mut self, slot: u32, outcome: Outcome) {
        let running = &mut self.running[slot as usize];
        self.serving -= usize::from(!std::mem::replace(&mut running.done, true));
        let session_state = &mut self.clients[usize::from(running.operation.client)].session_state;
        session_state.is_busy &= !running.in_session;
        let ids =
            running.operation.id..running.operation.id + running.operation.keys().len() as u32;
        for id in ids {
            self.end_row(id, outcome);
        }
    }

    /// Ends one history entry if it is still pending.
    pub(crate) fn end_row(&mut self, id: WriteId, outcome: Outcome) {
        let now_ns = self.schedule.now_ns();
        let Some(row) = self.history.row_mut(id) else { return };
        if row.outcome != Outcome::Pending {
            return;
        }
        (row.outcome, row.ended_ns) = (outcome, now_ns);
        let (key, write) = (row.key, row.write);
        self.log(None, Some(key), || format!("operation {id} ended: {outcome:?}"));
        if write && outcome == Outcome::Ok {
            self.watch_write(id, key);
        }
        if write && outcome == Outcome::Failed {
            let checked = p14_honest_results::check_failure(&self.oracle[usize::from(key)], id);
            self.oracle[usize::from(key)].fail(id);
            self.report(checked, None, Some(key));
        }
    }

    /// Starts an operation in its client's session if possible, and returns whether it did. The session is busy until the operation ends.
    fn enter_session(&mut self, client: u16, kind: &OperationKind) -> bool {
        let session_state = &mut self.clients[usize::from(client)].session_state;
        // Reads after healing use no session, because a session could make them ask more than r owners.
        let is_next = self.plan.sessions.is_some()
            && !self.healed
            && !session_state.is_busy
            && !matches!(kind, OperationKind::List { .. });
        session_state.is_busy |= is_next;
        is_next
    }

    /// The request, with the session's token if it belongs to one.
    pub(crate) fn in_session(&self, running: &Running, request: Request) -> Request {
        if !running.in_session {
            return request;
        }
        let session =
            self.clients[usize::from(running.operation.client)].session_state.token.clone();
        Request::InSession { session, request: Box::new(request) }
    }

    /// Stores the token of a response, and checks the response against the writes that the session has seen.
    pub(crate) fn receive_session(
        &mut self,
        attempt: Attempt,
        token: &SessionToken,
        answer: &Response,
    ) {
        let operation = &self.running[attempt.slot as usize].operation;
        let (id, client) = (operation.id, operation.client);
        let room = self.plan.sessions.map_or(0, usize::from);
        match Session::open(token) {
            Ok(session) if session.is_strict() => self.reached.mark(Rare::SessionStrict),
            Ok(session) if !session.has_room(room) => self.reached.mark(Rare::SessionRemembers),
            Ok(_) => {}
            Err(error) => return self.report_unexpected(id, &error),
        }
        self.clients[usize::from(client)].session_state.token = token.clone();
        match answer {
            Response::Get(done) => self.session_read(id, done.context.as_ref()),
            Response::Merged(done) => self.session_read(id, done.context.as_ref()),
            Response::Put(_) | Response::Update(_) => {
                self.check_session_delete(attempt);
                self.session_wrote(id);
            }
            Response::BatchPut(batch) => {
                let done = |outcome: &PutOutcome| matches!(outcome, PutOutcome::Done(_));
                let ids = batch.outcomes.iter().zip(id..).filter(|(outcome, _)| done(outcome));
                ids.for_each(|(_, id)| self.session_wrote(id));
            }
            Response::BatchGet(batch) => {
                for (outcome, id) in batch.outcomes.iter().zip(id..) {
                    match outcome {
                        GetOutcome::Done(done) => self.session_read(id, done.context.as_ref()),
                        GetOutcome::Merged(done) => self.session_read(id, done.context.as_ref()),
                        GetOutcome::Failed { .. } => {}
                    }
                }
            }
            other => self.report_unexpected(id, other),
        }
        for key in self.running[attempt.slot as usize].operation.keys().to_vec() {
            self.report(self.check_token(client, key, token), None, Some(key));
        }
    }

    /// Checks that a token makes later reads find the writes that its session has seen. Only sibling buckets have an exact shadow past.
    fn check_token(&self, client: u16, key: u16, token: &SessionToken) -> Result<(), Violation> {
        let oracle = &self.oracle[usize::from(key)];
        let is_exact = self.plan.rule == Rule::Siblings && !oracle.has_expiries();
        let session = Session::open(token).ok().filter(|_| is_exact && !self.epochs.may_change);
        let Some(session) = session else { return Ok(()) };
        let hash = self.record_of(self.keys[usize::from(key)].clone()).key_hash();
        let listed: Vec<_> = session.of(hash).map(|dot| (dot.actor.0, dot.counter)).collect();
        let owners = &self.owners[usize::from(key)];
        let synced = |owner: &u16| oracle.closure(self.holders.synced(*owner..=*owner, key).iter());
        let synced: Vec<Bits> = owners.iter().map(synced).collect();
        let needed = match (session.is_strict(), session.needs_owner()) {
            (true, _) => owners.len() / 2 + 1,
            (false, true) => owners.len(),
            (false, false) => usize::MAX,
        };
        let is_spread = |write: &usize| {
            synced.iter().filter(|it| oracle.write_is_in(*write as WriteId, it)).count() >= needed
        };
        let seen = &self.clients[usize::from(client)].session_state.seen[usize::from(key)];
        let to_list = self.holders.left(key, seen).iter().filter(|it| !is_spread(it)).collect();
        p7_sessions::check_token(oracle, &to_list, &listed)
    }

    /// Checks that an acknowledged delete without a context covers the writes that its session has seen.
    fn check_session_delete(&mut self, attempt: Attempt) {
        let Running { operation, replaces, .. } = &self.running[attempt.slot as usize];
        let (OperationKind::Delete { key, .. }, Replaces::Latest) = (&operation.kind, replaces)
        else {
            return;
        };
        let key = *key;
        let seen = &self.clients[usize::from(operation.client)].session_state.seen;
        let checked = self.check_delete_covers(operation.id, &seen[usize::from(key)]);
        self.report(checked, None, Some(key));
    }

    fn session_wrote(&mut self, write: WriteId) {
        let Some(row) = self.history.row(write) else { return };
        let session_state = &mut self.clients[usize::from(row.client)].session_state;
        session_state.seen[usize::from(row.key)].insert(write as usize);
    }

    fn session_read(&mut self, read: WriteId, context: Option<&Context>) {
        let Some(row) = self.history.row(read) else { return };
        let (client, key) = (row.client, row.key);
        match self.check_session(client, key, context) {
            Ok(seen) => {
                self.clients[usize::from(client)].session_state.seen[usize::from(key)]
                    .union_with(&seen);
            }
            Err(violation) => self.report(Err(violation), None, Some(key)),
        }
    }

    /// Checks a session's read, and returns the writes that the reply accounts for.
    fn check_session(
        &self,
        client: u16,
        key: u16,
        context: Option<&Context>,
    ) -> Result<Bits, Violation> {
        let clock = context.map(|context| self.open(key, context)).transpose()?.unwrap_or_default();
        let oracle = &self.oracle[usize::from(key)];
        let seen = &self.clients[usize::from(client)].session_state.seen[usize::from(key)];
        p7_sessions::check_read(oracle, &self.holders.left(key, seen), &clock)?;
        let versions = p7_sessions::seen(oracle, &clock);
        Ok(versions.iter().map(|version| oracle.versions()[version].write as usize).collect())
    }
}
