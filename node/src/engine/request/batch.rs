//! Batches: many puts or gets in one request.
//!
//! Each item is a separate request with its own coordinator, quorum and outcome. A batch saves round trips, but is not atomic. Outcomes are
//! returned in the order of the items.
//!
//! In a session, the items run concurrently, so each gets a share of the free space in the session token. The reply merges their tokens.

use kvorum_protocol::message::{
    BatchGet, BatchGetDone, BatchGetState, BatchPut, BatchPutDone, BatchStateDone, Get, GetOutcome,
    GetState, Put, PutItem, PutOutcome, Request, RequestOptions, Response, StateOutcome,
};
use kvorum_protocol::{About, Session};
use kvorum_ring::KeyHash;

use crate::engine::kernel::machine::{Machine, Progress, SubRequest, Turn, error_of};

/// A batch whose items are in progress.
#[derive(Clone)]
pub(crate) struct Batch {
    kind: Kind,
    /// The items, until they are started.
    requests: Vec<Request>,
    deadline_ns: u64,
    answers: Vec<Option<Response>>,
    outstanding: usize,
    session: Option<BatchSession>,
}

#[derive(Clone, Copy)]
enum Kind {
    Put,
    Get,
    State,
}

impl Batch {
    /// A batch of puts; each keeps its own operation id.
    pub(crate) fn of_puts(batch: BatchPut, deadline_ns: u64) -> Batch {
        let BatchPut { bucket, items, options, about } = batch;
        let about = about.into_iter().chain(std::iter::repeat(About::default()));
        let request = |(item, about): (PutItem, About)| {
            Request::Put(Put {
                bucket: bucket.clone(),
                key: item.key,
                value: item.value,
                replaces: item.replaces,
                options: RequestOptions { operation: item.operation, ..options.clone() },
                expires_at_ms: item.expires_at_ms,
                ttl_ms: item.ttl_ms,
                about,
            })
        };
        Batch::new(Kind::Put, items.into_iter().zip(about).map(request).collect(), deadline_ns)
    }

    /// A batch of gets.
    pub(crate) fn of_gets(batch: BatchGet, deadline_ns: u64) -> Batch {
        let BatchGet { bucket, keys, options, about_only } = batch;
        let request = |key| {
            let (bucket, options) = (bucket.clone(), options.clone());
            Request::Get(Get { bucket, key, options, about_only })
        };
        Batch::new(Kind::Get, keys.into_iter().map(request).collect(), deadline_ns)
    }

    /// A batch of reads with digests.
    pub(crate) fn of_states(batch: BatchGetState, deadline_ns: u64) -> Batch {
        let BatchGetState { bucket, keys, stored, options } = batch;
        let request = |key| {
            Request::GetState(GetState {
                bucket: bucket.clone(),
                key,
                stored,
                options: options.clone(),
                manifests_through: None,
            })
        };
        Batch::new(Kind::State, keys.into_iter().map(request).collect(), deadline_ns)
    }

    /// Runs the batch within a session.
    pub(crate) fn in_session(mut self, session: Session) -> Batch {
        self.session = Some(BatchSession::begin(session, &mut self.requests));
        self
    }

    fn new(kind: Kind, requests: Vec<Request>, deadline_ns: u64) -> Batch {
        let outstanding = requests.len();
        let answers = vec![None; outstanding];
        Batch { kind, requests, deadline_ns, answers, outstanding, session: None }
    }

    fn response(&mut self) -> Response {
        let answers = std::mem::take(&mut self.answers).into_iter().flatten();
        match self.kind {
            Kind::Put => {
                Response::BatchPut(BatchPutDone { outcomes: answers.map(put_outcome).collect() })
            }
            Kind::State => Response::BatchState(BatchStateDone {
                outcomes: answers.map(state_outcome).collect(),
            }),
            Kind::Get => {
                Response::BatchGet(BatchGetDone { outcomes: answers.map(get_outcome).collect() })
            }
        }
    }
}

impl Machine for Batch {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let deadline_ns = self.deadline_ns;
        for (index, request) in std::mem::take(&mut self.requests).into_iter().enumerate() {
            turn.begin(SubRequest { index, request, deadline_ns });
        }
        Progress::Waiting
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, index: usize, response: Response) -> Progress {
        let response = match &mut self.session {
            Some(session) => session.take(index, response),
            None => response,
        };
        let earlier = self.answers[index].replace(response);
        assert!(earlier.is_none(), "an item is answered once");
        self.outstanding -= 1;
        if self.outstanding > 0 {
            return Progress::Waiting;
        }
        let response = self.response();
        turn.answer(match &self.session {
            Some(session) => session.answer(response),
            None => response,
        });
        Progress::Done
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch()
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        // It sets no timer: its items share its deadline, and each answers by then.
        Progress::Waiting
    }
}

fn put_outcome(response: Response) -> PutOutcome {
    match response {
        Response::Put(done) => PutOutcome::Done(done),
        other => PutOutcome::Failed { error: error_of(other) },
    }
}

fn state_outcome(response: Response) -> StateOutcome {
    match response {
        Response::State(state) => StateOutcome::Done(state),
        other => StateOutcome::Failed { error: error_of(other) },
    }
}

fn get_outcome(response: Response) -> GetOutcome {
    match response {
        Response::Get(done) => GetOutcome::Done(done),
        Response::Merged(done) => GetOutcome::Merged(done),
        other => GetOutcome::Failed { error: error_of(other) },
    }
}

/// The session of a batch.
#[derive(Clone)]
struct BatchSession {
    /// The session that each item starts with.
    given: Session,
    /// The merge of the sessions that the items have returned so far.
    made: Session,
    /// The key of each item.
    keys: Vec<KeyHash>,
}

impl BatchSession {
    /// Wraps each item in the session.
    fn begin(session: Session, requests: &mut Vec<Request>) -> BatchSession {
        let hash = |request: &Request| {
            let (bucket, key) = request.key().expect("an item has a key");
            KeyHash::of(bucket.as_bytes(), key.as_bytes())
        };
        let keys = requests.iter().map(hash).collect();
        let given = session.share(requests.len());
        let token = given.token();
        let asked =
            |request| Request::InSession { session: token.clone(), request: Box::new(request) };
        *requests = std::mem::take(requests).into_iter().map(asked).collect();
        BatchSession { given, made: session, keys }
    }

    /// Merges an item's session token, and returns the unwrapped response.
    fn take(&mut self, index: usize, response: Response) -> Response {
        let Response::InSession { session, response } = response else { return response };
        if let Ok(made) = Session::open(&session) {
            self.made.take_over(self.keys[index], &self.given, &made);
        }
        *response
    }

    /// Wraps the batch's response in the merged session.
    fn answer(&self, response: Response) -> Response {
        Response::InSession { session: self.made.token(), response: Box::new(response) }
    }
}
