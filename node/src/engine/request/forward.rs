//! Forwards a request to a node that can coordinate it.
//!
//! An owner coordinates every request that it receives. Any other node forwards the request to the first reachable owner, or else to the
//! first fallback, and relays the reply. Clients that know the layout avoid this hop.
//!
//! - **A read** fails over to the next owner if one is down or slow. It is also *hedged*: once an owner exceeds its p95 latency, the next
//!   one is asked too, and the first success wins ("The Tail at Scale", Dean and Barroso 2013). A small budget keeps hedging from doubling
//!   the load on a cluster that is slow as a whole.
//! - **A write** goes to one owner only, because an owner that stops responding may have applied it. The client gets "outcome unknown" and
//!   retries with the same operation id, which the next coordinator looks up first.
//! - **A node-local refusal** (full, stalled or new disk, wrong clock, shutdown) has applied nothing, so even a write fails over. If all
//!   owners refuse, the client gets the refusal: a fallback could never deliver its hint to them. An owner that has to refuse a write as
//!   its coordinator forwards it in the same way.
//! - **An owner that fails repeatedly** is tried last (`cluster/breaker.rs`).

use std::collections::VecDeque;

use kvorum_protocol::OperationId;
use kvorum_protocol::message::{OwnerCause, OwnerFailure, Request, RequestError, Response};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;

use crate::catalog::intent::bucket_closed;
use crate::engine::cluster::breaker;
use crate::engine::cluster::peers::{Asking, Peers};
use crate::engine::cluster::quorum::Owners;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes, remaining_ms};
use crate::engine::request::replay_guard::{NO_STAMP, has_restarted};
use crate::limits;
use crate::peer_message::PeerMessage;

/// A request that may be forwarded.
#[derive(Clone, Debug)]
pub(crate) struct Relay {
    pub(crate) request: Request,
    /// The number of forwarding hops, including the next one.
    pub(crate) hops: u8,
}

/// An owner that has the request and has not answered.
#[derive(Clone, Copy)]
struct Asked {
    node: NodeId,
    /// When it was asked, in monotonic nanoseconds.
    at_ns: u64,
    /// It has used up its share of the time, and its breaker has counted that as a failure.
    is_late: bool,
}

/// Forwards one request and relays the response.
#[derive(Clone)]
pub(crate) struct Forward {
    relay: Relay,
    /// Set for writes only.
    operation: Option<OperationId>,
    deadline_ns: u64,
    /// The request's quorum size, for the error message.
    needed: u8,
    /// Owners still to try.
    untried: VecDeque<NodeId>,
    /// Tried after all owners.
    fallbacks: Owners,
    /// The owners that are working on the request, oldest first. At most one for a write.
    asked: Vec<Asked>,
    /// The stamp with which the request was last sent.
    sent_stamp: u64,
    /// When the next owner is tried regardless of the hedging budget.
    patience_ns: u64,
    failures: Vec<OwnerFailure>,
    /// The latest node-local refusal.
    refusal: Option<RequestError>,
    /// The latest error that was held back because another owner might still succeed.
    error: Option<RequestError>,
    answered: bool,
    /// The revision of the catalog when the first node was asked.
    catalog_revision: u64,
}

impl Forward {
    /// Forwards to the first reachable owner, or else to the first reachable fallback.
    pub(crate) fn new(
        relay: Relay,
        deadline_ns: u64,
        needed: u8,
        (owners, fallbacks): (&[NodeId], Owners),
    ) -> Forward {
        let options = relay.request.options().filter(|_| relay.request.is_write());
        Forward {
            operation: options.map(|options| options.operation),
            relay,
            deadline_ns,
            needed,
            untried: owners.iter().copied().collect(),
            fallbacks,
            asked: Vec::new(),
            sent_stamp: NO_STAMP,
            patience_ns: deadline_ns,
            failures: Vec::new(),
            refusal: None,
            error: None,
            answered: false,
            catalog_revision: 0,
        }
    }

    /// Records that this node has already refused the request for a node-local reason.
    pub(crate) fn after(mut self, me: NodeId, refusal: RequestError) -> Forward {
        self.untried.retain(|node| *node != me);
        self.note_refusal(me, refusal);
        self
    }

    fn note_refusal(&mut self, node: NodeId, refusal: RequestError) {
        let cause = local_cause(&refusal).expect("a refusal for a reason of its own");
        self.failures.push(OwnerFailure { node, cause });
        self.refusal = Some(refusal);
    }

    /// Whether every owner was reached and refused for a persistent node-local reason.
    fn is_refused_by_all(&self) -> bool {
        let lasts = |cause| matches!(cause, OwnerCause::DiskFull | OwnerCause::ClockSkew);
        !self.failures.is_empty() && self.failures.iter().all(|failure| lasts(failure.cause))
    }

    /// Sends the request to the next reachable node. If there is none, waits for pending replies.
    fn try_next(&mut self, turn: &mut Turn<'_>) -> Progress {
        // An owner would take a further read of a closed bucket for one of the deletion's own.
        let bucket = self.relay.request.bucket();
        let has_ended =
            bucket.is_some_and(|it| turn.view.has_ended_since(it, self.catalog_revision));
        if has_ended {
            self.error.get_or_insert(bucket_closed(turn.me));
        }
        if has_ended || turn.now.mono_ns >= self.deadline_ns {
            self.untried.clear();
            self.fallbacks.clear();
        }
        let mut next = self.next(turn);
        if next.is_none() && self.asked.is_empty() && !self.is_refused_by_all() {
            if self.refusal.is_some() {
                // The owner that refused is reachable, so a fallback would forward the request back to it. The hop limit prevents that.
                self.relay.hops = limits::MAX_HOPS;
            }
            self.untried.extend(std::mem::take(&mut self.fallbacks));
            next = self.next(turn);
        }
        if let Some(node) = next {
            self.ask(turn, node);
            return Progress::Waiting;
        }
        if self.asked.is_empty() {
            return self.refuse(turn);
        }
        self.patience_ns = self.deadline_ns;
        turn.wake_at(self.deadline_ns);
        Progress::Waiting
    }

    /// Picks the first healthy owner, or else the first reachable one. Unreachable owners before it are recorded as failed.
    fn next(&mut self, turn: &mut Turn<'_>) -> Option<NodeId> {
        let preferred = self.untried.iter().position(|node| turn.prefers(*node));
        let place = preferred.or_else(|| self.untried.iter().position(|node| turn.reaches(*node)));
        let mut spared = 0;
        for _ in 0..place.unwrap_or(self.untried.len()) {
            if turn.reaches(self.untried[spared]) {
                spared += 1;
            } else if let Some(node) = self.untried.remove(spared) {
                self.failures.push(OwnerFailure { node, cause: OwnerCause::Unreachable });
            }
        }
        turn.stats.passed_over += u64::from(spared > 0);
        self.untried.remove(spared)
    }

    fn ask(&mut self, turn: &mut Turn<'_>, node: NodeId) {
        self.send(turn, node);
        turn.stats.forwarded += 1;
        let now_ns = turn.now.mono_ns;
        turn.peers.write(self).ask(node, now_ns, self.deadline_ns);
        self.asked.push(Asked { node, at_ns: now_ns, is_late: false });
        let mut wake_ns = self.deadline_ns;
        if self.operation.is_none() {
            // Each owner gets an equal share of the remaining time. A hedged read may start earlier.
            turn.peers.write(self).earn_hedge();
            let left_ns = self.deadline_ns.saturating_sub(now_ns);
            self.patience_ns = now_ns + left_ns / (self.untried.len() as u64 + 1);
            let has_hedge = self.untried.iter().any(|node| turn.prefers(*node));
            let usual_us = turn.peers.p95_us(node, Asking::Read).filter(|_| has_hedge);
            let slow_ns = usual_us.map(|us| now_ns.saturating_add(us.saturating_mul(1_000)));
            wake_ns = slow_ns.map_or(self.patience_ns, |slow_ns| slow_ns.min(self.patience_ns));
        }
        turn.wake_at(wake_ns);
    }

    fn send(&mut self, turn: &mut Turn<'_>, node: NodeId) {
        let deadline_ms = remaining_ms(turn.now, self.deadline_ns);
        let Relay { request, hops } = &self.relay;
        let (hops, request) = (*hops, Box::new(request.clone()));
        let stamp = turn.peers.stamp(node);
        self.sent_stamp = stamp;
        turn.send(node, PeerMessage::Forward { hops, request, deadline_ms, stamp });
    }

    /// Resends a write with a fresh stamp, after the owner has rejected the old one.
    fn send_again(&mut self, turn: &mut Turn<'_>, node: NodeId, stamp: u64) -> Progress {
        turn.peers.write(self).take_stamp(node, stamp);
        if has_restarted(self.sent_stamp, stamp) {
            return self.lose(turn, node);
        }
        if !self.answered && turn.now.mono_ns < self.deadline_ns {
            self.send(turn, node);
        }
        Progress::Waiting
    }

    fn awaits(&self, node: NodeId) -> bool {
        self.asked.iter().any(|asked| asked.node == node)
    }

    /// Handles an owner's response. Responses after the first success only update its latency and breaker.
    fn receive(&mut self, turn: &mut Turn<'_>, from: NodeId, response: Response) -> Progress {
        let Some(asked) = self.asked.iter().position(|asked| asked.node == from) else {
            return Progress::Waiting;
        };
        let asked = self.asked.remove(asked);
        self.note_time(turn, asked);
        match breaker::is_failure(&response) {
            _ if asked.is_late => {}
            true => turn.peers.write(self).fail(from, asked.at_ns, turn.now.mono_ns),
            false => turn.peers.write(self).serve(from),
        }
        if self.answered {
            return self.proceed(turn);
        }
        match response {
            Response::Error { error } if local_cause(&error).is_some() => {
                self.note_refusal(from, error.of_attempt().clone());
                self.proceed(turn)
            }
            // Another owner is still working on the request, and may succeed.
            Response::Error { error } if !self.asked.is_empty() => {
                self.error = Some(error);
                Progress::Waiting
            }
            response => {
                turn.answer(response);
                self.answered = true;
                self.untried.clear();
                turn.wake_at(self.deadline_ns);
                self.proceed(turn)
            }
        }
    }

    /// Handles the loss of an owner that was working on the request.
    fn lose(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.asked.retain(|asked| asked.node != node);
        if let Some(operation) = self.operation {
            return self.fail(turn, RequestError::OutcomeUnknown { operation });
        }
        self.failures.push(OwnerFailure { node, cause: OwnerCause::Unreachable });
        self.proceed(turn)
    }

    /// Continues after one attempt has ended.
    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        match (self.asked.is_empty(), self.answered) {
            (true, true) => Progress::Done,
            (true, false) => self.try_next(turn),
            (false, _) => Progress::Waiting,
        }
    }

    /// Fails the request because no node is left to try.
    fn refuse(&mut self, turn: &mut Turn<'_>) -> Progress {
        let refusal = self.refusal.take().filter(|_| self.is_refused_by_all());
        let (needed, causes) = (self.needed, std::mem::take(&mut self.failures));
        let unavailable = RequestError::Unavailable { needed, got: 0, causes };
        let error = self.error.take().or(refusal).unwrap_or(unavailable);
        let error = self.relay.request.refused(error);
        self.fail(turn, error)
    }

    fn fail(&mut self, turn: &mut Turn<'_>, error: RequestError) -> Progress {
        turn.answer(Response::Error { error });
        Progress::Done
    }

    /// Records the latency of a read, or the time until it was abandoned.
    fn note_time(&self, turn: &mut Turn<'_>, asked: Asked) {
        if self.operation.is_none() {
            let took_ns = turn.now.mono_ns.saturating_sub(asked.at_ns);
            turn.peers.write(self).note(asked.node, Asking::Read, took_ns);
        }
    }

    /// Reports each owner that has used up its share of the time to its breaker, once. Very short waits do not count.
    fn blame(&mut self, turn: &mut Turn<'_>) {
        let now_ns = turn.now.mono_ns;
        let peers = turn.peers.write(self);
        for asked in self.asked.iter_mut().filter(|asked| !asked.is_late) {
            let given_ns = now_ns.min(self.deadline_ns).saturating_sub(asked.at_ns);
            if given_ns >= limits::BREAKER_PATIENCE_MS * NS_PER_MS {
                asked.is_late = true;
                peers.fail(asked.node, asked.at_ns, now_ns);
            }
        }
    }

    /// Ends the request at its deadline.
    fn expire(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.blame(turn);
        for asked in std::mem::take(&mut self.asked) {
            self.note_time(turn, asked);
            self.failures.push(OwnerFailure { node: asked.node, cause: OwnerCause::TimedOut });
        }
        match (self.answered, self.operation) {
            (true, _) => Progress::Done,
            (false, None) => self.refuse(turn),
            (false, Some(operation)) => self.fail(turn, RequestError::OutcomeUnknown { operation }),
        }
    }
}

/// The cause of a node-local refusal. Such an attempt has applied nothing, and another owner may succeed.
fn local_cause(error: &RequestError) -> Option<OwnerCause> {
    match error.of_attempt() {
        RequestError::Stopping => Some(OwnerCause::Stopping),
        RequestError::DiskFull => Some(OwnerCause::DiskFull),
        RequestError::ClockSkew { .. } => Some(OwnerCause::ClockSkew),
        RequestError::Unavailable { needed, causes, .. } => match causes[..] {
            [OwnerFailure { cause: OwnerCause::Stalled, .. }] => Some(OwnerCause::Stalled),
            // With a larger quorum, the cause is another owner's.
            [OwnerFailure { cause: OwnerCause::Refilling, .. }] if *needed == 1 => {
                Some(OwnerCause::Refilling)
            }
            _ => None,
        },
        _ => None,
    }
}

/// Whether a coordinator forwards a write that fails with this error. A stopping node does not, because its clients must fail over anyway.
pub(crate) fn may_forward(error: &RequestError) -> bool {
    local_cause(error).is_some_and(|cause| cause != OwnerCause::Stopping)
}

impl Writes<Peers> for Forward {}

impl Machine for Forward {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.catalog_revision = turn.view.position().revision;
        self.try_next(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        if !self.awaits(from) {
            return Progress::Waiting;
        }
        match message {
            PeerMessage::Forwarded { response, stamp } => {
                turn.peers.write(self).take_stamp(from, stamp);
                self.receive(turn, from, *response)
            }
            PeerMessage::Stamped { stamp } => self.send_again(turn, from, stamp),
            _ => Progress::Waiting,
        }
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        match self.awaits(node) {
            true => self.lose(turn, node),
            false => Progress::Waiting,
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch()
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        let now_ns = turn.now.mono_ns;
        if now_ns >= self.deadline_ns {
            return self.expire(turn);
        }
        if now_ns < self.patience_ns && !turn.peers.write(self).spend_hedge() {
            turn.wake_at(self.patience_ns);
            return Progress::Waiting;
        }
        match now_ns < self.patience_ns {
            true => turn.stats.hedged += 1,
            false => self.blame(turn),
        }
        self.try_next(turn)
    }
}
