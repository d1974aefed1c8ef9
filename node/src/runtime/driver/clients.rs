//! The driver's table of clients: their reply buffers, requests in flight and tracing spans.
//!
//! The engine finishes the requests of a client that disconnects. They count towards admission control until then, so reconnecting does not
//! bypass the limits.

use std::collections::BTreeMap;
use std::rc::Rc;

use kvorum_protocol::message::{
    BatchPutDone, ChangeRefusal, Features, GetDone, GetOutcome, MergeRule, PutOutcome, RequestKind,
    UpdateDone,
};
use kvorum_protocol::{Request, RequestError, Response};
use kvorum_ring::PartitionCount;
use tracing::Span;

use crate::access::{AccessTokens, Caller};
use crate::engine::Now;
use crate::runtime::admission::{Pace, Ticket};
use crate::runtime::audit::{Entry, Origin};
use crate::runtime::listener::{Account, ClientNumber, push_answer};
use crate::runtime::metrics::Meters;
use crate::runtime::net::outgoing::Outgoing;
use crate::runtime::telemetry;

struct Connected {
    caller: Caller,
    origin: Rc<Origin>,
    outgoing: Rc<Outgoing>,
    account: Rc<Account>,
    /// Its requests in flight, which the listener limits.
    active: ByRequest<ActiveRequest>,
    /// It does not know the catalog, and has asked for the topology since it last listed the buckets.
    has_asked_topology: bool,
}

/// One client's requests by id. Concurrent requests with the same id count separately, so reusing ids does not bypass admission control.
struct ByRequest<T> {
    /// The latest request with each id.
    latest: BTreeMap<u64, T>,
    /// The earlier ones, oldest first. Empty for a client that does not reuse ids.
    earlier: BTreeMap<u64, Vec<T>>,
    /// Two requests have had the same id at once, so a response may be taken for that of the other.
    has_reused_id: bool,
}

impl<T> ByRequest<T> {
    fn new() -> ByRequest<T> {
        ByRequest { latest: BTreeMap::new(), earlier: BTreeMap::new(), has_reused_id: false }
    }

    fn is_empty(&self) -> bool {
        self.latest.is_empty()
    }

    fn insert(&mut self, request_id: u64, request: T) {
        if let Some(earlier) = self.latest.insert(request_id, request) {
            self.earlier.entry(request_id).or_default().push(earlier);
            self.has_reused_id = true;
        }
    }

    /// Removes the latest request with this id.
    fn remove(&mut self, request_id: u64) -> Option<T> {
        let Some(earlier) = self.earlier.get_mut(&request_id) else {
            return self.latest.remove(&request_id);
        };
        let previous = earlier.pop().expect("empty lists are removed");
        if earlier.is_empty() {
            self.earlier.remove(&request_id);
        }
        self.latest.insert(request_id, previous)
    }

    /// All requests with their ids. Those with the same id keep their order.
    fn into_requests(self) -> impl Iterator<Item = (u64, T)> {
        let with_id = |(id, all): (u64, Vec<T>)| all.into_iter().map(move |request| (id, request));
        self.earlier.into_iter().flat_map(with_id).chain(self.latest)
    }
}

struct ActiveRequest {
    operation: RequestKind,
    arrival: Arrival,
    /// The response must omit the counter's value.
    hides_value: bool,
    audit: Option<Box<Entry>>,
}

pub(crate) struct Arrival {
    /// When the request was read, in monotonic nanoseconds.
    pub(crate) at_ns: u64,
    /// Only data requests have a ticket.
    pub(crate) ticket: Option<Ticket>,
}

impl Arrival {
    /// Reports the latency to admission control, and returns it in nanoseconds.
    fn answered(self, now: Now, response: &Response) -> u64 {
        let took_ns = now.mono_ns.saturating_sub(self.at_ns);
        if let (Some(ticket), Some(pace)) = (self.ticket, pace(took_ns, response)) {
            ticket.ended(now.mono_ns, pace);
        }
        took_ns
    }
}

pub(crate) struct Clients {
    connected: BTreeMap<ClientNumber, Connected>,
    /// Unfinished data requests of disconnected clients, bounded by admission control.
    left_behind: BTreeMap<ClientNumber, ByRequest<Arrival>>,
    meters: Rc<Meters>,
    /// Filled only at log level `debug`, because a span often costs more than its request.
    spans: BTreeMap<(ClientNumber, u64), Span>,
    answered: u64,
}

impl Clients {
    pub(crate) fn new(meters: Rc<Meters>) -> Clients {
        Clients {
            connected: BTreeMap::new(),
            left_behind: BTreeMap::new(),
            meters,
            spans: BTreeMap::new(),
            answered: 0,
        }
    }

    pub(crate) fn opened(
        &mut self,
        client: ClientNumber,
        (caller, origin): (Caller, Origin),
        outgoing: Rc<Outgoing>,
        account: Rc<Account>,
    ) {
        let (origin, active) = (Rc::new(origin), ByRequest::new());
        let connected =
            Connected { caller, origin, outgoing, account, active, has_asked_topology: false };
        self.connected.insert(client, connected);
    }

    /// The identity of a connected client.
    pub(crate) fn caller(&self, client: ClientNumber) -> Option<Caller> {
        self.connected.get(&client).map(|connected| connected.caller)
    }

    /// Whether a connected client did not ask for these features.
    pub(crate) fn lacks(&self, client: ClientNumber, features: Features) -> bool {
        self.connected.get(&client).is_some_and(|connected| !connected.account.knows(features))
    }

    /// Whether a client's list of buckets is the one with which a client without the catalog follows its request for the topology.
    pub(crate) fn take_topology_asked(&mut self, client: ClientNumber) -> bool {
        let connected = self.connected.get_mut(&client);
        connected.is_some_and(|connected| std::mem::take(&mut connected.has_asked_topology))
    }

    pub(crate) fn gone(&mut self, client: ClientNumber) {
        let active = self.connected.remove(&client).map(|connected| connected.active);
        let mut left = ByRequest::new();
        for (id, request) in active.into_iter().flat_map(ByRequest::into_requests) {
            if let Some(entry) = request.audit {
                entry.end_unknown("the client has disconnected");
            }
            if request.arrival.ticket.is_some() {
                left.insert(id, request.arrival);
            }
        }
        if !left.is_empty() {
            self.left_behind.insert(client, left);
        }
        self.spans.retain(|(of, _), _| *of != client);
    }

    /// Registers a request and opens its span.
    pub(crate) fn began(
        &mut self,
        client: ClientNumber,
        id: u64,
        request: &Request,
        arrival: Arrival,
        partitions: PartitionCount,
        access: &AccessTokens,
    ) {
        if let Some(connected) = self.connected.get_mut(&client) {
            let hides_value = access.hides_value(connected.caller, request);
            connected.has_asked_topology |= matches!(request, Request::Topology(_))
                && !connected.account.knows(Features::CATALOG);
            let operation = request.kind();
            connected
                .active
                .insert(id, ActiveRequest { operation, arrival, hides_value, audit: None });
        }
        if !tracing::enabled!(tracing::Level::DEBUG) {
            return;
        }
        let span = telemetry::request_span(client, id, request, partitions);
        span.in_scope(|| tracing::debug!("request"));
        self.spans.insert((client, id), span);
    }

    /// Tells the audit log of a registered request, and of the check of its rights.
    pub(crate) fn audit(
        &mut self,
        (client, id): (ClientNumber, u64),
        request: &Request,
        access: &AccessTokens,
        checked: &Result<(), RequestError>,
    ) {
        let Some(Connected { caller, origin, active, .. }) = self.connected.get_mut(&client) else {
            return;
        };
        match checked {
            Ok(()) => {
                if let Some(entry) = Entry::start(origin, *caller, access, request) {
                    active.latest.get_mut(&id).expect("it is registered").audit = Some(entry);
                }
            }
            Err(
                error @ (RequestError::Unauthenticated { .. } | RequestError::Forbidden { .. }),
            ) => {
                Entry::log_refused(origin, *caller, access, request, error);
            }
            // This node cannot check the token now.
            Err(_) => {}
        }
    }

    /// Sends a reply, if the client is still connected, and closes the span. An older client gets an error instead of each large value.
    pub(crate) fn answer(
        &mut self,
        now: Now,
        client: ClientNumber,
        request_id: u64,
        response: &Response,
    ) {
        self.answered += 1;
        let without = without_large_values(response)
            .filter(|_| self.lacks(client, Features::LARGE_VALUES))
            .or_else(|| match response {
                Response::Buckets(done) if self.lacks(client, Features::CONSENSUS) => {
                    Some(without_consensus(done.clone()))
                }
                // An unknown error would not tell such a client that nothing was applied.
                Response::Error { error: RequestError::BucketChanged }
                    if self.lacks(client, Features::CATALOG) =>
                {
                    let reason = ChangeRefusal::Outdated;
                    Some(Response::Error { error: RequestError::ChangeRefused { reason } })
                }
                _ if self.lacks(client, Features::PROTECT) => with_earlier_errors(response),
                _ => None,
            });
        let response = without.as_ref().unwrap_or(response);
        if let Some(span) = self.spans.remove(&(client, request_id)) {
            telemetry::answered(&span, response);
        }
        if let Some(connected) = self.connected.get_mut(&client) {
            let mut censored = None;
            if let Some(ActiveRequest { operation, arrival, hides_value, audit }) =
                connected.active.remove(request_id)
            {
                match audit {
                    Some(entry) if connected.active.has_reused_id => {
                        entry.end_unknown("the client reuses request ids")
                    }
                    Some(entry) => entry.end(response),
                    None => {}
                }
                censored = hides_value.then(|| without_counter_value(response));
                let took_ns = arrival.answered(now, response);
                self.meters.requests.answered(operation, took_ns, response);
            }
            let response = censored.as_ref().unwrap_or(response);
            connected.account.answered(request_id);
            push_answer(&connected.outgoing, &connected.account, request_id, response);
        } else if let Some(left) = self.left_behind.get_mut(&client) {
            if let Some(arrival) = left.remove(request_id) {
                arrival.answered(now, response);
            }
            if left.is_empty() {
                self.left_behind.remove(&client);
            }
        }
    }

    /// Requests answered since the start.
    pub(crate) fn answered(&self) -> u64 {
        self.answered
    }

    /// Clients connected now.
    pub(crate) fn count(&self) -> usize {
        self.connected.len()
    }

    /// The send buffers of all connected clients.
    pub(crate) fn all(&self) -> impl Iterator<Item = &Rc<Outgoing>> {
        self.connected.values().map(|connected| &connected.outgoing)
    }
}

fn without_counter_value(response: &Response) -> Response {
    match response {
        Response::Update(done) => Response::Update(UpdateDone { value: None, ..done.clone() }),
        Response::InSession { session, response } => {
            let response = Box::new(without_counter_value(response));
            Response::InSession { session: session.clone(), response }
        }
        other => other.clone(),
    }
}

/// Replaces the errors of Object Lock and quotas, which an earlier client would take for an unknown outcome. `None` if there are none.
fn with_earlier_errors(response: &Response) -> Option<Response> {
    match response {
        Response::Error { error } => Some(Response::Error { error: earlier_error(error)? }),
        Response::BatchPut(done) => {
            let earlier = |outcome: &PutOutcome| match outcome {
                PutOutcome::Failed { error } => {
                    Some(PutOutcome::Failed { error: earlier_error(error)? })
                }
                PutOutcome::Done(_) => None,
            };
            done.outcomes.iter().find_map(earlier)?;
            let outcomes = done.outcomes.iter().map(|it| earlier(it).unwrap_or_else(|| it.clone()));
            Some(Response::BatchPut(BatchPutDone { outcomes: outcomes.collect() }))
        }
        _ => None,
    }
}

fn earlier_error(error: &RequestError) -> Option<RequestError> {
    match error {
        RequestError::Locked => Some(RequestError::NotAllowed),
        RequestError::QuotaExceeded { .. } => Some(RequestError::DiskFull),
        RequestError::EarlierAttemptUnknown { operation, refusal } => {
            Some(earlier_error(refusal)?.of_retry(*operation))
        }
        _ => None,
    }
}

/// Reports `consensus` buckets as `siblings` buckets, because released clients fail to connect if a rule is unknown.
fn without_consensus(mut done: kvorum_protocol::message::Buckets) -> Response {
    for bucket in done.buckets.iter_mut().filter(|it| it.settings.rule == MergeRule::Consensus) {
        bucket.settings.rule = MergeRule::Siblings;
    }
    Response::Buckets(done)
}

/// Replaces each large value in a reply with an error. `None` if there is none.
fn without_large_values(response: &Response) -> Option<Response> {
    let shows_one = |done: &GetDone| done.values.iter().any(|value| value.large.is_some());
    let is_large =
        |outcome: &GetOutcome| matches!(outcome, GetOutcome::Done(done) if shows_one(done));
    let error = RequestError::LargeValue;
    match response {
        Response::Get(done) | Response::Stored(done) if shows_one(done) => {
            Some(Response::Error { error })
        }
        Response::BatchGet(done) if done.outcomes.iter().any(is_large) => {
            let mut done = done.clone();
            for outcome in done.outcomes.iter_mut().filter(|outcome| is_large(outcome)) {
                *outcome = GetOutcome::Failed { error: error.clone() };
            }
            Some(Response::BatchGet(done))
        }
        Response::InSession { session, response } => Some(match without_large_values(response)? {
            // An error leaves the session unchanged.
            error @ Response::Error { .. } => error,
            response => {
                Response::InSession { session: session.clone(), response: Box::new(response) }
            }
        }),
        _ => None,
    }
}

/// The latency sample for admission control, taken from completed single-key requests and all timeouts. Successful listings and batches are
/// inherently slow, and refusals take no work.
fn pace(took_ns: u64, response: &Response) -> Option<Pace> {
    match response.bare() {
        Response::Put(_)
        | Response::Get(_)
        | Response::Update(_)
        | Response::Merged(_)
        | Response::Error {
            error: RequestError::Unavailable { .. } | RequestError::ConditionFailed { .. },
        } => Some(Pace::Took(took_ns)),
        Response::Error { error } if is_late(error) => Some(Pace::Late(took_ns)),
        _ => None,
    }
}

fn is_late(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::DeadlineExceeded
            | RequestError::OutcomeUnknown { .. }
            | RequestError::AppliedBelowW { .. }
    )
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::rc::Rc;

    use bytes::Bytes;
    use kvorum_protocol::message::{
        BatchGetDone, Features, Get, GetDone, GetOutcome, GetValue, Nothing, RequestOptions,
    };
    use kvorum_protocol::{
        Actor, Dot, Key, Manifest, OperationId, Request, RequestError, Response, Session,
    };
    use kvorum_ring::PartitionCount;

    use super::{Arrival, Clients, without_large_values};
    use crate::access::{AccessTokens, Caller, Shown};
    use crate::engine::Now;
    use crate::runtime::admission::Admission;
    use crate::runtime::audit::Origin;
    use crate::runtime::listener::{Account, ClientNumber};
    use crate::runtime::net::outgoing::Outgoing;
    use crate::runtime::net::quota::Quota;
    use crate::runtime::net::quota::Source;

    const CLIENT: ClientNumber = ClientNumber(1);

    fn get() -> Request {
        let (bucket, key) = ("default".parse().unwrap(), Key::new(vec![1]).unwrap());
        Request::Get(Get::new(bucket, key, RequestOptions::new(OperationId(1))))
    }

    fn opened(clients: &mut Clients) {
        let source = Source::of(Ipv4Addr::LOCALHOST.into());
        let features = Features::LARGE_VALUES;
        let account = Account::new((source, features), Quota::new(1), Quota::new(1));
        let account = Rc::new(account);
        let origin = Origin::new((Ipv4Addr::LOCALHOST, 1).into(), Shown::Development, &[]);
        clients.opened(CLIENT, (Caller::Operator, origin), Rc::new(Outgoing::new(1_000)), account);
    }

    #[test]
    fn requests_under_one_id_count_singly_until_each_is_answered() {
        for stays in [true, false] {
            let (admission, mut clients) = (Admission::of(3), Clients::new(Rc::default()));
            opened(&mut clients);
            for _ in 0..3 {
                let arrival = Arrival { at_ns: 0, ticket: admission.enter_alone() };
                let partitions = PartitionCount::new(16).unwrap();
                clients.began(CLIENT, 7, &get(), arrival, partitions, &AccessTokens::default());
            }
            if !stays {
                clients.gone(CLIENT);
            }
            let now = Now { mono_ns: 1, wall_ms: 0 };
            for inside in [2, 1, 0] {
                let error = RequestError::DeadlineExceeded;
                clients.answer(now, CLIENT, 7, &Response::Error { error });
                assert_eq!(admission.stats().inside, inside);
            }
        }
    }

    #[test]
    fn an_old_client_is_told_an_error_in_the_place_of_each_large_value() {
        let done = |large: Option<Manifest>| GetDone {
            values: vec![GetValue { large, ..GetValue::new(Dot::new(Actor(1), 2), Bytes::new()) }],
            context: None,
            complete: true,
            owners: 2,
            fallbacks: 0,
            needed: 2,
        };
        let (small, large) = (done(None), done(Some(Manifest { parts: Vec::new() })));
        let error = RequestError::LargeValue;
        let refused = Some(Response::Error { error: error.clone() });
        let in_session = |response| {
            let session = Session::default().token();
            Response::InSession { session, response: Box::new(response) }
        };
        for response in [Response::Get(large.clone()), Response::Stored(large.clone())] {
            assert_eq!(without_large_values(&response), refused);
            assert_eq!(without_large_values(&in_session(response)), refused);
        }
        assert_eq!(without_large_values(&Response::Get(small.clone())), None);
        let batch = |second| {
            let outcomes = vec![GetOutcome::Done(small.clone()), second];
            Response::BatchGet(BatchGetDone { outcomes })
        };
        let (asked, told) = (batch(GetOutcome::Done(large)), batch(GetOutcome::Failed { error }));
        assert_eq!(without_large_values(&asked), Some(told.clone()));
        assert_eq!(without_large_values(&in_session(asked)), Some(in_session(told)));
    }

    #[test]
    fn requests_of_a_disconnected_client_count_for_admission_until_answered() {
        let (admission, mut clients) = (Admission::of(2), Clients::new(Rc::default()));
        let partitions = PartitionCount::new(16).unwrap();
        opened(&mut clients);
        for id in [1, 2] {
            let arrival = Arrival { at_ns: 0, ticket: admission.enter_alone() };
            clients.began(CLIENT, id, &get(), arrival, partitions, &AccessTokens::default());
        }
        let arrival = Arrival { at_ns: 0, ticket: None };
        clients.began(
            CLIENT,
            3,
            &Request::Status(Nothing {}),
            arrival,
            partitions,
            &AccessTokens::default(),
        );
        clients.gone(CLIENT);
        assert!(admission.enter_alone().is_none(), "the engine works on both");
        let now = Now { mono_ns: 1, wall_ms: 0 };
        for (id, inside) in [(1, 1), (1, 1), (2, 0)] {
            let error = RequestError::DeadlineExceeded;
            clients.answer(now, CLIENT, id, &Response::Error { error });
            assert_eq!(admission.stats().inside, inside);
        }
        assert!(clients.left_behind.is_empty());
    }
}
