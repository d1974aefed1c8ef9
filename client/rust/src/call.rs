//! Runs one operation with retries, backoff and hedging.
//!
//! The caller's deadline covers connecting, waiting, backoff and retries. Each attempt gets half of the remaining time, so that another
//! node can be tried if one hangs. The last attempt gets all of it, and so does one whose bytes are still moving.
//!
//! An unusually slow attempt is hedged: the operation is also sent to another node with the same id, and the first success wins ("The Tail
//! at Scale", Dean and Barroso 2013). There is no hedge while a large frame is making progress, because it would share the slow link.
//!
//! In a large transfer, `Overloaded` does not count as an attempt, and a timeout extends the deadline. A busy cluster therefore slows a
//! transfer down instead of failing it.
//!
//! [`Shared::call`] is the main loop. [`CallState`] chooses nodes and timeouts, [`Attempts`] decides whether to retry and tracks whether a
//! write may have been applied, [`Hedging`] decides when to hedge, and [`InFlight`] holds the pending attempts.

use std::future::poll_fn;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use kvorum_protocol::OperationId;
use kvorum_protocol::limits::DEADLINE_MAX_MS;
use kvorum_protocol::message::error::Retry;
use kvorum_protocol::message::{
    ArgumentKind, ErrorClass, GetOutcome, GetValue, OwnerCause, PutOutcome, Request, RequestError,
    Response, StateOutcome,
};
use kvorum_ring::NodeId;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::client::{Client, Shared, Topology};
use crate::connection::{Connection, NoAnswer};
use crate::endpoint::Endpoint;
use crate::error::{ConnectError, ErrorKind, OperationError, is_revoked_token};
use crate::limits;
use crate::nodes::Destination;
use crate::retiming::retimed;
use crate::transport::Purpose;

/// With less time left than this, an attempt gets all of it.
const WHOLE_BELOW: Duration = Duration::from_millis(500);

/// The next step when no known node is reachable: a fresh topology may list others.
const WITH_FRESH_TOPOLOGY: Next =
    Next::Again { at_least: Duration::ZERO, refresh: true, elsewhere: false };

/// Retry at another node.
const ELSEWHERE: Next = Next::Again { at_least: Duration::ZERO, refresh: false, elsewhere: true };

/// The error for a request that does not match its bucket's merge rule.
const WRONG_RULE: RequestError = RequestError::InvalidArgument { argument: ArgumentKind::Rule };

/// A response, with the node and the attempts that produced it. Dereferences to the response.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reply<T> {
    /// The response.
    pub answer: T,
    /// The node that responded. For a request on a key, this is the coordinator unless the node forwarded the request.
    pub node: NodeId,
    /// The number of attempts.
    pub attempts: u32,
    /// The operation's id.
    pub operation: OperationId,
}

impl<T> Deref for Reply<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.answer
    }
}

/// A request with its deadline and its routing and retry options.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) request: Request,
    pub(crate) operation: OperationId,
    pub(crate) deadline: Duration,
    pub(crate) is_write: bool,
    /// An earlier call sent the same operation.
    pub(crate) is_retry: bool,
    /// The caller accepts large values. Other callers get an error, because they would mistake a large value for an empty one.
    pub(crate) any_size: bool,
    /// Selects the connection pool.
    pub(crate) purpose: Purpose,
    /// The node to try first: a fragment's holder, or the node that placed a part.
    pub(crate) first: Option<NodeId>,
    /// The request targets specific fragment holders. If they are unreachable, the part should be placed again instead of retrying.
    pub(crate) is_placed: bool,
}

impl Call {
    /// A call with the defaults: a read of small values that is not a retry.
    pub(crate) fn new(request: Request, operation: OperationId, deadline: Duration) -> Call {
        Call {
            request,
            operation,
            deadline,
            is_write: false,
            is_retry: false,
            any_size: false,
            purpose: Purpose::Requests,
            first: None,
            is_placed: false,
        }
    }
}

/// A prepared call and the function that extracts its response.
pub(crate) struct Ready<T> {
    pub(crate) client: Client,
    pub(crate) call: Call,
    pub(crate) accept: fn(Response) -> Option<T>,
}

impl<T> Ready<T> {
    /// Uses the bulk connection pool and allows extra transmission time. The deadline still limits the node's work on each attempt.
    pub(crate) fn bulk(mut self) -> Ready<T> {
        self.call.purpose = Purpose::Bulk;
        self
    }

    /// Tries this node first.
    pub(crate) fn at(mut self, node: Option<NodeId>) -> Ready<T> {
        self.call.first = node;
        self
    }

    pub(crate) fn placed(mut self) -> Ready<T> {
        self.call.is_placed = true;
        self
    }

    pub(crate) async fn send(self) -> Result<Reply<T>, OperationError> {
        self.client.shared.call(self.call, self.accept).await
    }
}

/// Builds an `accept` function for one `Response` variant.
macro_rules! only {
    ($kind:path) => {
        |response| match response {
            $kind(done) => Some(done),
            _ => None,
        }
    };
}
pub(crate) use only;

/// Whether a `consensus` bucket refused an attempt for a reason that may no longer hold when its hedge arrives.
fn hedge_may_succeed(outcome: &Outcome) -> bool {
    let Outcome::Answered(_, error) = outcome else { return false };
    error.settles_retry() || matches!(error, RequestError::StaleOperation { .. })
}

/// Whether the operation id's time was refused. A client may have connected before the nodes agreed on the time.
fn is_ahead_of_cluster(outcome: &Outcome) -> bool {
    let refusal = RequestError::InvalidArgument { argument: ArgumentKind::OperationTime };
    matches!(outcome, Outcome::Answered(_, error) if *error.of_attempt() == refusal)
}

impl Shared {
    /// Runs a call to completion. `accept` extracts the expected response type.
    pub(crate) async fn call<T>(
        self: &Arc<Self>,
        call: Call,
        accept: impl Fn(Response) -> Option<T>,
    ) -> Result<Reply<T>, OperationError> {
        let begun = Instant::now();
        let nodes = self.nodes(call.purpose);
        let _in_progress = self.grouping.as_ref().map(|it| it.begin(&call.request));
        let mut state = CallState::new(call, begun, self.attempts);
        let mut in_flight = InFlight::default();
        // When the next attempt begins, if there is to be one.
        let mut next = Some(begun);
        // The caller gets this reply if no other node does better. With it, the error of all its items.
        let mut failed_batch = None;
        loop {
            let ended = tokio::select! {
                biased;
                ended = in_flight.next(), if !in_flight.is_empty() => ended,
                connection = self.next_connection(&mut state, next), if next.is_some() => {
                    next = self.attempt(&mut state, &mut in_flight, connection);
                    continue;
                }
                else => break,
            };
            let node = ended.connection.node();
            let outcome = match ended.answer {
                Ok(Response::Error { error }) if error.settles_retry() && ended.is_retry => {
                    return Err(state.settled(node, error));
                }
                Ok(Response::Error { error }) => Outcome::Answered(node, self.named(node, error)),
                Ok(response) if !state.call.any_size && holds_large(&response) => {
                    Outcome::Answered(node, RequestError::LargeValue)
                }
                Ok(response) => {
                    let is_read = is_read(&response);
                    let failure = batch_failure(&response).or(state.batch_refusal(&response));
                    match (accept(response), failure) {
                        (Some(answer), Some(error)) => {
                            failed_batch = Some((state.reply(node, answer), error.clone()));
                            Outcome::Answered(node, error)
                        }
                        (Some(answer), None) => {
                            nodes.hedging().note(ended.took);
                            in_flight.silent().for_each(|silent| nodes.abandon(silent));
                            return Ok(state.reply(node, answer));
                        }
                        // This type of read does not match the bucket's merge rule.
                        (None, _) if is_read && !state.call.is_write => {
                            Outcome::Answered(node, WRONG_RULE)
                        }
                        (None, _) => Outcome::Unexpected(node),
                    }
                }
                Err(no_answer) => {
                    if no_answer == NoAnswer::Silent {
                        nodes.abandon(&ended.connection);
                    }
                    Outcome::Silent(node, no_answer)
                }
            };
            self.learn_from_failure(&state.call, &outcome, &in_flight);
            if state.retime(&outcome, ended.took) {
                next = Some(Instant::now());
                continue;
            }
            let is_early = hedge_may_succeed(&outcome);
            match state.fail(outcome) {
                Next::GiveUp if is_early && !in_flight.is_empty() => {}
                Next::GiveUp => break,
                again => next = state.pause(again),
            }
        }
        state.give_up(failed_batch)
    }

    /// Draws the conclusions from a failed attempt that concern other calls too.
    fn learn_from_failure(self: &Arc<Self>, call: &Call, outcome: &Outcome, in_flight: &InFlight) {
        if may_be_removed(outcome) || is_ahead_of_cluster(outcome) {
            self.doubt_topology();
        }
        if call.is_placed && lacks_holders(outcome) {
            // No hedge for a silent holder can succeed, but its other requests must not keep waiting.
            in_flight.silent().for_each(|silent| self.nodes(call.purpose).abandon(silent));
        }
    }

    /// Waits until `at`, then connects to the best node that can be reached; `None` when there is none, or the token is revoked.
    async fn next_connection(
        self: &Arc<Self>,
        state: &mut CallState,
        at: Option<Instant>,
    ) -> Option<Arc<Connection>> {
        if let Some(at) = at.filter(|at| *at > Instant::now()) {
            sleep_until(at).await;
        }
        let mut topology = self.topology(state.refresh, state.end).await;
        if !is_known(&state.call.request, &topology) {
            topology = self.topology(true, state.end).await;
        }
        state.is_bucket_known = is_known(&state.call.request, &topology);
        state.can_be_hedged = can_be_hedged(&state.call.request, &topology);
        state.unreachable.clear();
        state.majority = topology.nodes.len() / 2 + 1;
        let grouped = self
            .preferred
            .or_else(|| self.grouping.as_ref()?.owner(&topology, &state.call.request));
        // Used only if no other node can be reached.
        let mut suspect = None;
        for node in state.order(&topology, grouped, self.next_spread()) {
            let Some(node) = topology.node(node) else { continue };
            let reaching = self.reach(node, state.call.purpose, Destination::AnyNode);
            match timeout_at(state.end, reaching).await.ok()? {
                Ok(connection) => {
                    let checking = self.knows_owners(&connection, state.call.purpose);
                    if !timeout_at(state.end, checking).await.ok()? {
                        continue;
                    }
                    if !connection.is_suspect() {
                        return Some(connection);
                    }
                    suspect.get_or_insert(connection);
                }
                Err((endpoint, cause)) => {
                    self.doubt_topology();
                    let is_final =
                        matches!(&cause, ConnectError::Refused(error) if is_revoked_token(error));
                    state.unreachable.push((endpoint, cause));
                    if is_final {
                        return None;
                    }
                }
            }
        }
        suspect
    }

    /// Sends an attempt, if there is a connection and time left. Returns when to start the next attempt (a hedge or a retry), if at all.
    fn attempt(
        &self,
        state: &mut CallState,
        in_flight: &mut InFlight,
        connection: Option<Arc<Connection>>,
    ) -> Option<Instant> {
        let now = Instant::now();
        let left = state.end.saturating_duration_since(now);
        if left.is_zero() || (connection.is_none() && !in_flight.is_empty()) {
            return None;
        }
        let nodes = self.nodes(state.call.purpose);
        let delay = nodes.hedging().delay();
        let hedge_at = now + delay;
        if in_flight.link_may_delay(delay) {
            return Some(hedge_at);
        }
        if !in_flight.is_empty() {
            let mut hedging = nodes.hedging();
            hedging.renew(now);
            if !hedging.spend() {
                return Some(hedge_at);
            }
        }
        state.rounds += 1;
        let Some(connection) = connection else {
            let refusal = state.refusal();
            let next =
                refusal.map_or(WITH_FRESH_TOPOLOGY, |refused| state.attempts.failed(refused));
            return state.pause(next);
        };
        let is_last = state.rounds >= state.attempts.most;
        let window = window(left, is_last);
        let request = state.request(window);
        state.attempts.begin(connection.node());
        let allowance =
            if is_streamed_read(&request) { limits::SLOW_READ_LONGEST } else { Duration::ZERO };
        in_flight.send(connection, request, window, left + allowance);
        (!is_last && state.can_be_hedged).then_some(hedge_at)
    }
}

/// The state of an operation in progress.
struct CallState {
    call: Call,
    begun: Instant,
    end: Instant,
    attempts: Attempts,
    /// Attempts so far, including those for which no node could be reached.
    rounds: u32,
    /// Nodes to try last, the one that failed most recently at the end.
    avoided: Vec<NodeId>,
    /// Fetch the topology before the next attempt.
    refresh: bool,
    /// The topology lists the bucket.
    is_bucket_known: bool,
    /// A node has refused the request because of its bucket's rule.
    has_met_other_rule: bool,
    can_be_hedged: bool,
    unreachable: Vec<(Endpoint, ConnectError)>,
    /// The size of a majority of the members.
    majority: usize,
}

impl CallState {
    fn new(call: Call, begun: Instant, attempts: u32) -> CallState {
        let longest = Duration::from_millis(u64::from(DEADLINE_MAX_MS));
        let on_the_way = match call.purpose {
            Purpose::Requests => Duration::ZERO,
            Purpose::Bulk => limits::PIECE_ON_THE_WAY,
        };
        CallState {
            end: begun + call.deadline.min(longest) + on_the_way,
            attempts: Attempts::new(call.is_write, attempts),
            call,
            begun,
            rounds: 0,
            avoided: Vec::new(),
            refresh: false,
            is_bucket_known: false,
            has_met_other_rule: false,
            can_be_hedged: false,
            unreachable: Vec::new(),
            majority: 1,
        }
    }

    fn reply<T>(&self, node: NodeId, answer: T) -> Reply<T> {
        Reply { answer, node, attempts: self.attempts.made(), operation: self.call.operation }
    }

    /// The candidates for the next attempt, best first.
    fn order(&self, topology: &Topology, grouped: Option<NodeId>, spread: usize) -> Vec<NodeId> {
        let first = self.attempts.first_coordinator().or(self.call.first).or(grouped);
        let mut order = topology.order(&self.call.request, first, spread);
        order.retain(|node| !self.attempts.are_in_flight_at(*node));
        order.sort_by_key(|node| self.avoided.iter().position(|avoided| avoided == node));
        order
    }

    /// A copy of the request with the deadline and retry flag for an attempt that may take `window`.
    fn request(&self, window: Duration) -> Request {
        let mut request = self.call.request.clone();
        if let Some(options) = request.options_mut() {
            let window = window.min(self.call.deadline);
            let ms = u32::try_from(window.as_millis()).unwrap_or(DEADLINE_MAX_MS);
            options.deadline_ms = ms.max(1);
            options.retry = self.call.is_retry || self.attempts.are_in_doubt();
        }
        request
    }

    /// Gives a stale operation a later time, if no attempt can have been applied. Returns whether to send it again.
    fn retime(&mut self, outcome: &Outcome, took: Duration) -> bool {
        let Outcome::Answered(node, RequestError::StaleOperation { time_us }) = outcome else {
            return false;
        };
        if self.attempts.in_flight != [*node] || self.attempts.uncertain.is_some() {
            return false;
        }
        self.attempts.most += 1;
        self.attempts.failed(outcome.clone());
        self.call.operation = retimed(self.call.operation, *time_us, took);
        self.call
            .request
            .options_mut()
            .into_iter()
            .for_each(|it| it.operation = self.call.operation);
        true
    }

    /// The error for a refusal that covers all attempts, including those of earlier calls.
    fn settled(self, node: NodeId, error: RequestError) -> OperationError {
        OperationError {
            retried: false,
            kind: ErrorKind::Answered { node, error },
            ..self.verdict()
        }
    }

    /// Whether a refusal may come from a node that is cut off, and knows only a deleted bucket of this name. A fresh topology puts that node
    /// last, so one retry is enough.
    fn may_be_stale(&self, error: &RequestError) -> bool {
        !self.has_met_other_rule && self.rounds < self.attempts.most && needs_other_rule(error)
    }

    /// The error of a batch whose puts all have such a refusal, so that it is retried too.
    fn batch_refusal(&self, response: &Response) -> Option<RequestError> {
        let Response::BatchPut(done) = response.bare() else { return None };
        let is_refused = |it: &PutOutcome| matches!(it, PutOutcome::Failed { error } if self.may_be_stale(error));
        match done.outcomes.first()? {
            PutOutcome::Failed { error } if done.outcomes.iter().all(is_refused) => {
                Some(error.clone())
            }
            _ => None,
        }
    }

    /// The result if no attempt has succeeded. The error of a batch's items holds only if the retries have ended with one of its class,
    /// so not if an attempt may have been applied, or another node has refused the batch for good.
    fn give_up<T>(
        self,
        failed_batch: Option<(Reply<T>, RequestError)>,
    ) -> Result<Reply<T>, OperationError> {
        let verdict = self.verdict();
        match failed_batch {
            Some((reply, error))
                if error.of_attempt().class() == class_of(&verdict.kind)
                    && !verdict.is_revoked() =>
            {
                Ok(reply)
            }
            _ => Err(verdict),
        }
    }

    fn fail(&mut self, outcome: Outcome) -> Next {
        let node = outcome.node();
        // Only a catalog has generations, and it denies a bucket only if that is certain.
        let names_generation =
            self.call.request.bucket().is_some_and(|it| it.generation().is_some());
        let is_behind = self.is_bucket_known && !names_generation && lacks_bucket(&outcome);
        let is_misplaced = self.call.is_placed && lacks_holders(&outcome);
        let may_be_stale = matches!(&outcome, Outcome::Answered(_, error) if self.may_be_stale(error.of_attempt()));
        self.has_met_other_rule |= may_be_stale;
        self.allow_for_load(&outcome);
        let failed = self.attempts.failed(outcome);
        let next = match failed {
            _ if is_behind => ELSEWHERE,
            _ if may_be_stale => WITH_FRESH_TOPOLOGY,
            _ if is_misplaced => Next::GiveUp,
            next => next,
        };
        self.avoided.retain(|avoided| *avoided != node);
        if matches!(next, Next::Again { elsewhere: true, .. }) {
            self.avoided.push(node);
        }
        next
    }

    /// Gives a request of a large transfer more attempts or more time when a node is busy, unless the caller wants no retries.
    fn allow_for_load(&mut self, outcome: &Outcome) {
        let Outcome::Answered(_, error) = outcome else { return };
        if !is_transfer(&self.call.request) || self.attempts.most == 1 {
            return;
        }
        match error.of_attempt() {
            RequestError::Overloaded { .. } => {
                let latest = self.begun + limits::TRANSFER_THROTTLED_LONGEST;
                self.end = self.end.max(latest.min(Instant::now() + limits::PIECE_ON_THE_WAY));
                self.attempts.most += 1;
            }
            RequestError::DeadlineExceeded => self.call.deadline = extended(self.call.deadline),
            _ => {}
        }
    }

    /// When the next attempt begins, if the deadline and the number of attempts allow one.
    fn pause(&mut self, next: Next) -> Option<Instant> {
        let Next::Again { at_least, refresh, .. } = next else { return None };
        self.refresh = refresh;
        let at = Instant::now() + backoff(self.rounds, rand::random(), at_least);
        (self.rounds < self.attempts.most && at < self.end).then_some(at)
    }

    /// A final refusal of the credentials among the connection errors. A node with a new disk calls a valid token wrong, so that needs a
    /// majority.
    fn refusal(&self) -> Option<Outcome> {
        let refusals = self.unreachable.iter().filter_map(|(endpoint, cause)| match cause {
            ConnectError::Refused(error @ RequestError::Unauthenticated { .. }) => {
                Some((endpoint.node?, error))
            }
            _ => None,
        });
        let refusals = Vec::from_iter(refusals);
        let revoked = refusals.iter().find(|(_, error)| is_revoked_token(error));
        let (node, error) = *revoked.or(refusals.get(self.majority - 1))?;
        Some(Outcome::Answered(node, error.clone()))
    }

    /// Reports a minority's "wrong token" as what it proves: no majority has checked the token. That error is not permanent.
    fn soften_refusals(&mut self) {
        if self.refusal().is_some() {
            return;
        }
        let needed = u8::try_from(self.majority).unwrap_or(u8::MAX);
        for (_, cause) in &mut self.unreachable {
            if let ConnectError::Refused(error @ RequestError::Unauthenticated { .. }) = cause {
                *error = RequestError::Unavailable { needed, got: 1, causes: Vec::new() };
            }
        }
    }

    fn verdict(mut self) -> OperationError {
        self.soften_refusals();
        let attempts = self.attempts.made();
        let is_revoked = self.unreachable.iter().any(|(_, cause)| cause.is_revoked_certificate());
        let kind = match self.attempts.verdict(ErrorKind::NoNode(Vec::new())) {
            ErrorKind::NoNode(_) => ErrorKind::NoNode(self.unreachable),
            // A node closes the connections of a certificate when it is revoked.
            ErrorKind::NoAnswer if is_revoked => ErrorKind::NoNode(self.unreachable),
            // A node that is cut off may have missed the revocation, and reports only that it reaches no others.
            ErrorKind::Answered { error: RequestError::Unavailable { .. }, .. } if is_revoked => {
                ErrorKind::NoNode(self.unreachable)
            }
            kind => kind,
        };
        let retried = self.call.is_retry && self.call.is_write;
        OperationError { operation: self.call.operation, attempts, retried, kind }
    }
}

/// The longer deadline that a transfer uses after a timeout.
pub(crate) fn extended(deadline: Duration) -> Duration {
    let longest = Duration::from_millis(DEADLINE_MAX_MS.into());
    deadline.saturating_mul(limits::TRANSFER_DEADLINE_GROWTH).min(longest)
}

/// Whether a request is a step of a large put or get.
fn is_transfer(request: &Request) -> bool {
    matches!(
        request,
        Request::PlacePart(_)
            | Request::PutPiece(_)
            | Request::PutFragment(_)
            | Request::SealPart(_)
            | Request::FinishUpload(_)
            | Request::GetRange(_)
    )
}

/// Whether a request is a read of a download or a watch. Many run at once, so their answers may queue on a slow link.
fn is_streamed_read(request: &Request) -> bool {
    matches!(request, Request::GetRange(_) | Request::GetState(_) | Request::BatchGetState(_))
}

/// The share of the remaining time that an attempt gets.
fn window(left: Duration, is_last: bool) -> Duration {
    if is_last || left <= WHOLE_BELOW { left } else { left / 2 }
}

/// Exponential backoff with full jitter, which best spreads out clients that failed together ("Exponential Backoff and Jitter", AWS
/// Architecture Blog, 2015). `attempt` is 1 for the first retry, and `draw` is uniform in 0..1. The result is added to `at_least`, the
/// delay that the node requested.
fn backoff(attempt: u32, draw: f64, at_least: Duration) -> Duration {
    let doublings = attempt.saturating_sub(1).min(16);
    let bound = limits::BACKOFF_FIRST.saturating_mul(1 << doublings).min(limits::BACKOFF_LONGEST);
    at_least + bound.mul_f64(draw.clamp(0.0, 1.0))
}

/// Whether this answers a read, under any merge rule.
fn is_read(response: &Response) -> bool {
    match response {
        Response::InSession { response, .. } => is_read(response),
        response => matches!(response, Response::Get(_) | Response::Merged(_)),
    }
}

/// The error of a batch in which every key was unavailable. Its node may be cut off, so the batch is retried like a single request.
fn batch_failure(response: &Response) -> Option<RequestError> {
    fn shared<'a>(errors: impl Iterator<Item = Option<&'a RequestError>>) -> Option<RequestError> {
        let mut last = None;
        for error in errors {
            last = Some(
                error.filter(|it| matches!(it.of_attempt(), RequestError::Unavailable { .. }))?,
            );
        }
        last.cloned()
    }
    match response.bare() {
        Response::BatchGet(done) => shared(done.outcomes.iter().map(|outcome| match outcome {
            GetOutcome::Failed { error } => Some(error),
            GetOutcome::Done(_) | GetOutcome::Merged(_) => None,
        })),
        Response::BatchPut(done) => shared(done.outcomes.iter().map(|outcome| match outcome {
            PutOutcome::Failed { error } => Some(error),
            PutOutcome::Done(_) => None,
        })),
        Response::BatchState(done) => shared(done.outcomes.iter().map(|outcome| match outcome {
            StateOutcome::Failed { error } => Some(error),
            StateOutcome::Done(_) => None,
        })),
        _ => None,
    }
}

/// Whether both coordinators lacked nodes, and the first has reached more. One that is cut off would blame the healthy nodes.
///
/// The number of missing nodes comes first, because the two may have failed at steps with different quorums.
fn has_reached_more(first: &ErrorKind, second: &ErrorKind) -> bool {
    let reached = |kind: &ErrorKind| match kind {
        ErrorKind::Answered { error: RequestError::Unavailable { got, causes, .. }, .. } => {
            Some((std::cmp::Reverse(causes.len()), *got))
        }
        _ => None,
    };
    match (reached(first), reached(second)) {
        (Some(first), Some(second)) => first > second,
        _ => false,
    }
}

/// Whether a read found a large value.
fn holds_large(response: &Response) -> bool {
    matches!(response.bare(), Response::Get(done) | Response::Stored(done) if done.values.iter().any(is_large))
}

pub(crate) fn is_large(value: &GetValue) -> bool {
    value.large.is_some()
}

/// Whether a request is idempotent and cheap enough to hedge. A duplicate `BeginUpload` would leave an orphaned upload, and duplicate
/// proposals of a change would compete.
fn can_be_hedged(request: &Request, topology: &Topology) -> bool {
    let is_expensive = matches!(
        request,
        Request::Repair(_)
            | Request::Why(_)
            | Request::Conflicts(_)
            | Request::ListVersions(_)
            | Request::ListDigests(_)
    );
    let is_for_one =
        is_expensive || matches!(request, Request::BeginUpload(_) | Request::Change(_));
    // The refusal of an item would not cover the hedge.
    let has_conditions = matches!(request.bare(), Request::BatchPut(batch)
        if topology.is_consensus(&batch.bucket) || !is_known(request, topology));
    // A gateway polls with this list, and must not wait long for a node that has crashed.
    let is_repeatable = request.options().is_some() || matches!(request, Request::LocalList { .. });
    is_repeatable && !is_for_one && !has_conditions
}

/// Whether the topology lists the request's bucket, if it has one. An unlisted bucket may have been created since the last refresh.
fn is_known(request: &Request, topology: &Topology) -> bool {
    let bucket = match request {
        Request::BucketShow(it) | Request::BucketDelete(it) => Some(&it.name),
        Request::BucketSet(it) => Some(&it.bucket.name),
        _ => request.bucket(),
    };
    bucket.is_none_or(|bucket| topology.buckets.contains_key(&bucket.plain()))
}

/// Whether the node does not know the bucket. If the topology lists it, a node without the catalog may not have heard of it yet.
fn lacks_bucket(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Answered(_, error) if *error.of_attempt() == RequestError::NoSuchBucket)
}

/// Whether the error suggests that the node was removed from the cluster: such a node cannot reach any peer.
fn may_be_removed(outcome: &Outcome) -> bool {
    let Outcome::Answered(_, error) = outcome else { return false };
    matches!(error.of_attempt(), RequestError::Unavailable { .. } | RequestError::Stopping)
}

/// Whether the request needs another node that cannot save the catalog. Like a full disk, that is unlikely to end soon.
fn needs_stalled_node(outcome: &Outcome) -> bool {
    let Outcome::Answered(asked, RequestError::Unavailable { causes, .. }) = outcome else {
        return false;
    };
    matches!(causes[..], [only] if only.cause == OwnerCause::Stalled && only.node != *asked)
}

/// Whether a bucket with another merge rule or N might take the request.
fn needs_other_rule(error: &RequestError) -> bool {
    let RequestError::InvalidArgument { argument } = error else { return false };
    matches!(
        argument,
        ArgumentKind::Rule
            | ArgumentKind::Condition
            | ArgumentKind::Majority
            | ArgumentKind::Versioning
            | ArgumentKind::Copies
    )
}

/// Whether too few fragment holders are available. Holders that are merely overloaded are retried.
fn lacks_holders(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Answered(_, RequestError::Unavailable { causes, .. }) => {
            causes.is_empty() || causes.iter().any(|holder| holder.cause != OwnerCause::Overloaded)
        }
        outcome => matches!(outcome, Outcome::Answered(_, RequestError::DiskFull)),
    }
}

/// How an attempt failed.
#[derive(Debug, Clone)]
pub(crate) enum Outcome {
    /// The node answered with an error.
    Answered(NodeId, RequestError),
    /// The response has the wrong type for the request.
    Unexpected(NodeId),
    /// There was no answer.
    Silent(NodeId, NoAnswer),
}

impl Outcome {
    fn node(&self) -> NodeId {
        match self {
            Outcome::Answered(node, _) | Outcome::Unexpected(node) | Outcome::Silent(node, _) => {
                *node
            }
        }
    }
}

/// What to do after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Another attempt would fail the same way.
    GiveUp,
    /// Try again.
    Again {
        /// The minimum delay before the retry.
        at_least: Duration,
        /// Fetch the topology first.
        refresh: bool,
        /// Prefer any other node.
        elsewhere: bool,
    },
}

/// Tracks the attempts of one operation, decides whether to retry, and determines the final error. Does no I/O.
///
/// Once a write *may* have been applied, it is *in doubt* until an attempt succeeds: "not applied" from a second coordinator covers only
/// the second attempt. The first uncertain outcome is therefore kept. Later attempts are marked as retries, which makes the coordinator
/// look up the operation id on the owners first.
///
/// Several attempts may be in flight, each to a different node. Each is in doubt until its own response arrives.
#[derive(Clone, Debug)]
pub(crate) struct Attempts {
    is_write: bool,
    made: u32,
    /// The maximum number of attempts allowed.
    most: u32,
    /// Nodes that have not answered yet.
    in_flight: Vec<NodeId>,
    /// Refusals because of a full disk.
    full: u32,
    /// The coordinator of the first attempt that may have been applied, and its outcome.
    uncertain: Option<(NodeId, ErrorKind)>,
    last: Option<ErrorKind>,
}

impl Attempts {
    pub(crate) fn new(is_write: bool, most: u32) -> Attempts {
        let in_flight = Vec::new();
        Attempts { is_write, made: 0, most, in_flight, full: 0, uncertain: None, last: None }
    }

    pub(crate) fn made(&self) -> u32 {
        self.made
    }

    /// Records the start of an attempt. The node must have no other attempt in flight.
    pub(crate) fn begin(&mut self, node: NodeId) {
        self.made += 1;
        self.in_flight.push(node);
    }

    /// Whether an attempt may have been applied. The next one is then a retry.
    fn are_in_doubt(&self) -> bool {
        self.is_write && (self.uncertain.is_some() || !self.in_flight.is_empty())
    }

    fn are_in_flight_at(&self, node: NodeId) -> bool {
        self.in_flight.contains(&node)
    }

    /// The coordinator that may have applied an earlier attempt. A retry goes there first, because it may know the operation.
    fn first_coordinator(&self) -> Option<NodeId> {
        self.uncertain.as_ref().map(|(node, _)| *node)
    }

    /// Records a failed attempt and returns the next step.
    pub(crate) fn failed(&mut self, outcome: Outcome) -> Next {
        self.in_flight.retain(|node| *node != outcome.node());
        let next = next_after(&outcome);
        // The client tracks earlier attempts itself, so use only the error of this attempt.
        let outcome = match outcome {
            Outcome::Answered(node, error) => Outcome::Answered(node, error.of_attempt().clone()),
            other => other,
        };
        let is_full = matches!(&outcome, Outcome::Answered(_, RequestError::DiskFull))
            || needs_stalled_node(&outcome);
        self.full += u32::from(is_full);
        let (node, kind) = self.kind(outcome);
        if self.is_write && class_of(&kind) == ErrorClass::Unknown {
            self.remember_doubt(node, kind.clone());
        }
        if !self.last.as_ref().is_some_and(|last| has_reached_more(last, &kind)) {
            self.last = Some(kind);
        }
        let is_enough = self.made >= self.most || (is_full && self.full >= limits::FULL_NODES);
        // Attempts in flight may still succeed.
        let is_over = is_enough && self.in_flight.is_empty();
        if is_over { Next::GiveUp } else { next }
    }

    /// Keeps the first uncertain outcome, except that the more informative `AppliedBelowW` replaces "unknown".
    fn remember_doubt(&mut self, node: NodeId, kind: ErrorKind) {
        let says_more =
            matches!(&kind, ErrorKind::Answered { error: RequestError::AppliedBelowW { .. }, .. });
        match &mut self.uncertain {
            None => self.uncertain = Some((node, kind)),
            Some((_, known)) if says_more => *known = kind,
            Some(_) => {}
        }
    }

    /// The operation's final error; `otherwise` if no attempt was made.
    pub(crate) fn verdict(self, otherwise: ErrorKind) -> ErrorKind {
        let in_doubt = self.are_in_doubt().then_some(ErrorKind::OutcomeUnknown);
        let uncertain = self.uncertain.map(|(_, kind)| kind).or(in_doubt);
        uncertain.or(self.last).unwrap_or(otherwise)
    }

    fn kind(&self, outcome: Outcome) -> (NodeId, ErrorKind) {
        match outcome {
            Outcome::Answered(node, error) => (node, ErrorKind::Answered { node, error }),
            Outcome::Unexpected(node) => (node, ErrorKind::UnexpectedAnswer { node }),
            Outcome::Silent(node, NoAnswer::TooLong(error)) => (node, ErrorKind::TooLong(error)),
            Outcome::Silent(node, NoAnswer::NotSent) => (node, ErrorKind::NoNode(Vec::new())),
            Outcome::Silent(node, _) if self.is_write => (node, ErrorKind::OutcomeUnknown),
            Outcome::Silent(node, _) => (node, ErrorKind::NoAnswer),
        }
    }
}

fn next_after(outcome: &Outcome) -> Next {
    let again = |ms, refresh, elsewhere| Next::Again {
        at_least: Duration::from_millis(ms),
        refresh,
        elsewhere,
    };
    match outcome {
        Outcome::Answered(_, error) => match error.retry() {
            Retry::No => Next::GiveUp,
            Retry::After { ms } => again(u64::from(ms), false, is_of_one_node(error)),
            // If a fresh topology still prefers this node, then the node's own layout is stale.
            Retry::AfterTopology => again(0, true, true),
        },
        Outcome::Unexpected(_) | Outcome::Silent(_, NoAnswer::TooLong(_)) => Next::GiveUp,
        // After a lost connection, the same node may be retried. After a timeout, prefer another node. Do not refresh the topology first,
        // since that could waste time on another node that is down.
        Outcome::Silent(_, why) => {
            again(0, false, matches!(why, NoAnswer::TimedOut | NoAnswer::Silent))
        }
    }
}

/// Whether another node may succeed where this one failed. A coordinator that applied a write below W may be cut off from the other owners.
fn is_of_one_node(error: &RequestError) -> bool {
    matches!(
        error.of_attempt(),
        RequestError::Unavailable { .. }
            | RequestError::AppliedBelowW { .. }
            | RequestError::OutcomeUnknown { .. }
            | RequestError::Stopping
            | RequestError::DiskFull
            | RequestError::ClockSkew { .. }
            | RequestError::Uncovered { .. }
            | RequestError::SessionUnmet { .. }
            | RequestError::Overloaded { .. }
    )
}

fn class_of(kind: &ErrorKind) -> ErrorClass {
    match kind {
        ErrorKind::Answered { error, .. } => error.class(),
        ErrorKind::OutcomeUnknown | ErrorKind::UnexpectedAnswer { .. } => ErrorClass::Unknown,
        _ => ErrorClass::Unavailable,
    }
}

/// Decides when to hedge, for all operations of one connection pool. Reads no clock.
///
/// In an overloaded cluster all answers are slow, and hedging everything would double the load. So the delay grows with the slowest
/// recent answers, up to a bound, and a budget allows a few hedges in a hundred operations.
#[derive(Debug)]
pub(crate) struct Hedging {
    /// A decaying maximum of recent response times.
    slowest: Duration,
    longest_delay: Duration,
    /// Hedges that may be sent, in hundredths.
    budget: u32,
    /// When an empty budget last got a hedge.
    renewed_at: Option<Instant>,
}

impl Hedging {
    /// The delay is this many times the slowest recent answer.
    const TIMES: u32 = 3;

    /// Each response reduces the slowest time by 1/`MEMORY`.
    const MEMORY: u32 = 64;

    pub(crate) fn new(purpose: Purpose) -> Hedging {
        let (slowest, longest_delay) = match purpose {
            Purpose::Requests => (Duration::ZERO, limits::PATIENCE_LONGEST),
            Purpose::Bulk => (limits::BULK_TIME_ASSUMED, limits::SLOW_LINK_PATIENCE),
        };
        Hedging { slowest, longest_delay, budget: limits::HEDGES_SAVED * 100, renewed_at: None }
    }

    /// How long an attempt may take before another node is asked as well.
    fn delay(&self) -> Duration {
        (self.slowest * Hedging::TIMES).clamp(limits::SILENCE, self.longest_delay)
    }

    /// Records the latency of a successful attempt.
    fn note(&mut self, took: Duration) {
        self.slowest = took.max(self.slowest - self.slowest / Hedging::MEMORY);
        self.budget = (self.budget + limits::HEDGE_PERCENT).min(limits::HEDGES_SAVED * 100);
    }

    /// Gives an empty budget one hedge now and then. If all operations wait for a silent node, no answer would earn one.
    fn renew(&mut self, now: Instant) {
        let is_due = self.renewed_at.is_none_or(|at| now >= at + limits::PATIENCE_LONGEST);
        if self.budget < 100 && is_due {
            self.budget = 100;
            self.renewed_at = Some(now);
        }
    }

    /// Takes one hedge from the budget, if it allows one.
    fn spend(&mut self) -> bool {
        let is_allowed = self.budget >= 100;
        self.budget -= if is_allowed { 100 } else { 0 };
        is_allowed
    }
}

type Answer = Result<Response, NoAnswer>;

/// The pending attempts of one operation, each to a different node. Dropping it cancels them.
#[derive(Default)]
struct InFlight(Vec<Attempt>);

struct Attempt {
    connection: Arc<Connection>,
    begun: Instant,
    /// [`Connection::reads`] when it began.
    reads_before: u64,
    is_retry: bool,
    answer: Pin<Box<dyn Future<Output = Answer> + Send>>,
}

/// An attempt that got a response, failed or timed out.
struct Ended {
    connection: Arc<Connection>,
    took: Duration,
    is_retry: bool,
    answer: Answer,
}

impl InFlight {
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn link_may_delay(&self, tolerated: Duration) -> bool {
        self.0.iter().any(|attempt| attempt.connection.link_may_delay(attempt.begun, tolerated))
    }

    /// Starts an attempt that may take `window`, or all the time that is `left` if a slow link needs it.
    fn send(
        &mut self,
        connection: Arc<Connection>,
        request: Request,
        window: Duration,
        left: Duration,
    ) {
        let (patience, longest) = (window + limits::ANSWER_GRACE, left + limits::ANSWER_GRACE);
        let (begun, reads_before) = (Instant::now(), connection.reads());
        let (asked, is_retry) = (Arc::clone(&connection), request.retried().is_some());
        let answer =
            Box::pin(async move { asked.ask_while_moving(&request, patience, longest).await });
        self.0.push(Attempt { connection, begun, reads_before, is_retry, answer });
    }

    /// Waits for the next attempt to end. Never completes if there is none.
    async fn next(&mut self) -> Ended {
        poll_fn(|context| {
            for place in 0..self.0.len() {
                if let Poll::Ready(answer) = self.0[place].answer.as_mut().poll(context) {
                    let Attempt { connection, begun, is_retry, .. } = self.0.swap_remove(place);
                    return Poll::Ready(Ended {
                        connection,
                        took: begun.elapsed(),
                        is_retry,
                        answer,
                    });
                }
            }
            Poll::Pending
        })
        .await
    }

    /// The connections that have received nothing since their attempt started, at least [`limits::SILENCE`] ago.
    fn silent(&self) -> impl Iterator<Item = &Arc<Connection>> {
        let is_silent = |attempt: &&Attempt| {
            attempt.begun.elapsed() >= limits::SILENCE
                && attempt.connection.reads() == attempt.reads_before
                && !attempt.connection.is_moving(limits::SILENCE)
        };
        self.0.iter().filter(is_silent).map(|attempt| &attempt.connection)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kvorum_protocol::OperationId;
    use kvorum_protocol::message::{ErrorClass, RequestError};
    use kvorum_ring::NodeId;

    use super::{Attempts, Hedging, Next, Outcome, Purpose, backoff, class_of, window};
    use crate::connection::NoAnswer;
    use crate::error::ErrorKind;
    use crate::limits::{
        ATTEMPTS, BACKOFF_FIRST, BACKOFF_LONGEST, HEDGE_PERCENT, HEDGES_SAVED, PATIENCE_LONGEST,
        SILENCE,
    };

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn unavailable() -> RequestError {
        RequestError::Unavailable { needed: 2, got: 1, causes: Vec::new() }
    }

    fn verdict(is_write: bool, outcomes: Vec<Outcome>) -> ErrorKind {
        let mut attempts = Attempts::new(is_write, ATTEMPTS);
        for outcome in outcomes {
            attempts.begin(outcome.node());
            attempts.failed(outcome);
        }
        attempts.verdict(ErrorKind::NoNode(Vec::new()))
    }

    #[test]
    fn the_error_is_that_of_the_node_that_has_reached_most_others() {
        let error = |got| RequestError::Unavailable { needed: 4, got, causes: Vec::new() };
        let outcomes =
            vec![Outcome::Answered(NodeId(1), error(3)), Outcome::Answered(NodeId(2), error(1))];
        assert!(matches!(verdict(true, outcomes), ErrorKind::Answered { node: NodeId(1), .. }));
    }

    #[test]
    fn a_node_that_misses_one_peer_is_believed_before_one_that_misses_all() {
        let error = |got, missing: &[u128]| {
            let cause = kvorum_protocol::OwnerCause::Unreachable;
            let failure =
                |node: &u128| kvorum_protocol::OwnerFailure { node: NodeId(*node), cause };
            RequestError::Unavailable {
                needed: got + 1,
                got,
                causes: missing.iter().map(failure).collect(),
            }
        };
        let outcomes = vec![
            Outcome::Answered(NodeId(2), error(0, &[1])),
            Outcome::Answered(NodeId(1), error(1, &[2, 3])),
        ];
        assert!(matches!(verdict(true, outcomes), ErrorKind::Answered { node: NodeId(2), .. }));
    }

    #[test]
    fn once_a_write_may_be_applied_no_later_refusal_makes_it_not_applied() {
        for later in [unavailable(), RequestError::DeadlineExceeded, RequestError::TooManySiblings]
        {
            let outcomes = vec![Outcome::Silent(A, NoAnswer::Lost), Outcome::Answered(B, later)];
            assert!(matches!(verdict(true, outcomes), ErrorKind::OutcomeUnknown));
        }
    }

    #[test]
    fn applied_below_w_says_more_than_unknown_and_stays() {
        let below = RequestError::AppliedBelowW {
            needed: 3,
            got: 2,
            operation: OperationId(1),
            causes: Vec::new(),
        };
        let outcomes = vec![
            Outcome::Silent(A, NoAnswer::TimedOut),
            Outcome::Answered(A, below.clone()),
            Outcome::Answered(B, unavailable()),
        ];
        assert!(
            matches!(verdict(true, outcomes), ErrorKind::Answered { error, .. } if error == below)
        );
    }

    #[test]
    fn a_write_that_never_left_is_not_applied_and_a_read_is_never_in_doubt() {
        let unsent = vec![Outcome::Silent(A, NoAnswer::NotSent)];
        assert!(matches!(verdict(true, unsent), ErrorKind::NoNode(_)));
        let lost = vec![Outcome::Silent(A, NoAnswer::Lost)];
        assert!(matches!(verdict(false, lost), ErrorKind::NoAnswer));
    }

    #[test]
    fn a_retry_goes_to_the_first_coordinator_only_when_that_may_have_applied_it() {
        let mut attempts = Attempts::new(true, ATTEMPTS);
        attempts.begin(A);
        attempts.failed(Outcome::Answered(A, unavailable()));
        assert_eq!(attempts.first_coordinator(), None);
        attempts.begin(B);
        attempts.failed(Outcome::Silent(B, NoAnswer::Lost));
        attempts.begin(A);
        attempts.failed(Outcome::Silent(A, NoAnswer::Lost));
        assert_eq!(attempts.first_coordinator(), Some(B));
    }

    #[test]
    fn a_node_that_refused_a_retry_is_not_the_one_that_may_have_applied_it() {
        let mut attempts = Attempts::new(true, ATTEMPTS);
        attempts.begin(A);
        let refused = unavailable().of_retry(OperationId(1));
        let next = attempts.failed(Outcome::Answered(A, refused));
        assert!(matches!(next, Next::Again { elsewhere: true, .. }));
        assert_eq!(attempts.first_coordinator(), None);
        attempts.begin(B);
        attempts.failed(Outcome::Silent(B, NoAnswer::Lost));
        assert_eq!(attempts.first_coordinator(), Some(B));
    }

    #[test]
    fn only_retryable_errors_are_retried_and_attempts_are_bounded() {
        let mut attempts = Attempts::new(true, ATTEMPTS);
        attempts.begin(A);
        let pause = |ms| Duration::from_millis(ms);
        let overloaded = RequestError::Overloaded { retry_after_ms: 70 };
        let next = attempts.failed(Outcome::Answered(A, overloaded));
        assert_eq!(next, Next::Again { at_least: pause(70), refresh: false, elsewhere: true });
        let next = attempts.failed(Outcome::Answered(A, RequestError::WrongLayout));
        assert_eq!(next, Next::Again { at_least: pause(0), refresh: true, elsewhere: true });
        assert_eq!(attempts.failed(Outcome::Answered(A, RequestError::NoSuchBucket)), Next::GiveUp);
        for _ in 0..ATTEMPTS {
            attempts.begin(A);
        }
        assert_eq!(attempts.failed(Outcome::Silent(A, NoAnswer::Lost)), Next::GiveUp);
    }

    #[test]
    fn node_local_errors_move_to_the_next_node_until_all_disks_are_full() {
        let elsewhere = Next::Again { at_least: Duration::ZERO, refresh: false, elsewhere: true };
        let mut attempts = Attempts::new(true, ATTEMPTS);
        for refusal in [RequestError::DiskFull, RequestError::ClockSkew { skew_ms: 5_000 }] {
            attempts.begin(A);
            assert_eq!(attempts.failed(Outcome::Answered(A, refusal)), elsewhere);
            assert!(!attempts.are_in_doubt(), "it applied nothing");
        }
        attempts.begin(B);
        assert_eq!(attempts.failed(Outcome::Answered(B, RequestError::DiskFull)), elsewhere);
        attempts.begin(A);
        let refused = RequestError::DiskFull.of_retry(OperationId(1));
        assert_eq!(attempts.failed(Outcome::Answered(A, refused)), Next::GiveUp);
        let verdict = attempts.verdict(ErrorKind::NoAnswer);
        assert_eq!(class_of(&verdict), ErrorClass::Refused);
    }

    #[test]
    fn a_coordinator_that_is_cut_off_from_the_others_is_left_for_another_one() {
        let (needed, got, operation) = (2, 1, OperationId(1));
        let below = RequestError::AppliedBelowW { needed, got, operation, causes: Vec::new() };
        for error in [below, RequestError::OutcomeUnknown { operation }] {
            let mut attempts = Attempts::new(true, ATTEMPTS);
            attempts.begin(A);
            let next = attempts.failed(Outcome::Answered(A, error));
            assert!(matches!(next, Next::Again { elsewhere: true, .. }));
            assert!(attempts.are_in_doubt());
        }
    }

    /// How an attempt can end, and whether it may then have been applied.
    fn ends(node: NodeId) -> [(Outcome, bool); 5] {
        let unknown = RequestError::OutcomeUnknown { operation: OperationId(1) };
        [
            (Outcome::Answered(node, unavailable()), false),
            (Outcome::Silent(node, NoAnswer::NotSent), false),
            (Outcome::Answered(node, unavailable().of_retry(OperationId(1))), false),
            (Outcome::Answered(node, unknown), true),
            (Outcome::Silent(node, NoAnswer::Lost), true),
        ]
    }

    /// Begins and ends attempts at two nodes in every order, and checks doubt and verdict after each step.
    fn play(attempts: &Attempts, in_flight: &[NodeId], was_applied: bool, steps: u32) -> u32 {
        let in_doubt = was_applied || !in_flight.is_empty();
        assert_eq!(attempts.are_in_doubt(), in_doubt, "{attempts:?}");
        let verdict = attempts.clone().verdict(ErrorKind::NoNode(Vec::new()));
        assert_eq!(class_of(&verdict) == ErrorClass::Unknown, in_doubt, "{attempts:?}");
        let mut played = 1;
        for node in [A, B].into_iter().filter(|_| steps > 0) {
            let mut next = attempts.clone();
            if !in_flight.contains(&node) {
                next.begin(node);
                played += play(&next, &[in_flight, &[node]].concat(), was_applied, steps - 1);
                continue;
            }
            let others: Vec<NodeId> =
                in_flight.iter().copied().filter(|other| *other != node).collect();
            for (outcome, may_be_applied) in ends(node) {
                let mut next = attempts.clone();
                next.failed(outcome);
                played += play(&next, &others, was_applied || may_be_applied, steps - 1);
            }
        }
        played
    }

    #[test]
    fn in_whatever_order_attempts_begin_and_end_only_their_own_answers_clear_them_of_doubt() {
        let played = play(&Attempts::new(true, ATTEMPTS), &[], false, 7);
        assert!(played > 10_000, "{played}");
    }

    #[test]
    fn an_attempt_leaves_half_of_the_time_for_another_one_unless_it_is_the_last() {
        let [short, long] = [500, 1_000].map(Duration::from_millis);
        assert_eq!(window(long, false), long / 2);
        assert_eq!(window(long, true), long, "no other attempt needs the rest");
        assert_eq!(window(short, false), short, "half of it would be too short");
    }

    #[test]
    fn the_bound_doubles_up_to_the_longest_pause_and_jitter_stays_below_it() {
        assert_eq!(backoff(1, 1.0, Duration::ZERO), BACKOFF_FIRST);
        assert_eq!(backoff(2, 1.0, Duration::ZERO), BACKOFF_FIRST * 2);
        assert_eq!(backoff(3, 0.5, Duration::ZERO), BACKOFF_FIRST * 2);
        assert_eq!(backoff(1_000, 1.0, Duration::ZERO), BACKOFF_LONGEST);
        assert_eq!(backoff(1, 0.0, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn jitter_never_shortens_the_requested_delay() {
        let asked = Duration::from_millis(300);
        assert!(backoff(1, 0.0, asked) >= asked);
    }

    #[test]
    fn the_delay_grows_with_the_slowest_answers_and_forgets_them() {
        let mut hedging = Hedging::new(Purpose::Requests);
        assert_eq!(hedging.delay(), SILENCE);
        hedging.note(Duration::from_secs(1));
        assert_eq!(hedging.delay(), PATIENCE_LONGEST);
        for _ in 0..200 {
            hedging.note(Duration::from_millis(2));
        }
        assert_eq!(hedging.delay(), SILENCE);
    }

    #[test]
    fn bulk_data_is_hedged_late_until_the_link_has_proved_fast() {
        let mut hedging = Hedging::new(Purpose::Bulk);
        assert!(hedging.delay() > Duration::from_secs(4));
        (0..200).for_each(|_| hedging.note(Duration::from_millis(10)));
        assert_eq!(hedging.delay(), crate::limits::SILENCE);
        hedging.note(Duration::from_secs(20));
        assert_eq!(hedging.delay(), crate::limits::SLOW_LINK_PATIENCE);
    }

    #[test]
    fn an_empty_budget_allows_one_hedge_a_second() {
        let mut hedging = Hedging::new(Purpose::Requests);
        while hedging.spend() {}
        let began = tokio::time::Instant::now();
        let mut hedges = 0;
        for tenth in 0..50 {
            hedging.renew(began + Duration::from_millis(100 * tenth));
            hedges += u32::from(hedging.spend());
        }
        assert_eq!(hedges, 5);
    }

    #[test]
    fn only_a_small_part_of_all_operations_is_hedged() {
        let mut hedging = Hedging::new(Purpose::Requests);
        let mut hedges = 0;
        for _ in 0..10_000 {
            hedging.note(Duration::from_secs(1));
            hedges += u32::from(hedging.spend());
        }
        let earned = 10_000 * HEDGE_PERCENT / 100;
        assert!((earned..=earned + HEDGES_SAVED).contains(&hedges), "{hedges}");
    }
}
