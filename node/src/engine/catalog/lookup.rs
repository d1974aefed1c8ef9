//! Reads of the catalog: lists, settings, and requests for a bucket that is unknown here.
//!
//! Each waits for a read barrier. Only a node that knows itself to be current says "no such bucket".

use kvorum_protocol::message::{
    Bucket, Buckets, CatalogList, Features, MergeRule, Nothing, Tokens,
};
use kvorum_protocol::{Request, RequestError, Response};

use crate::bulk::Bulk;
use crate::catalog::intent::{bucket_closed, described};
use crate::catalog::{find_bucket, is_closed};
use crate::engine::ClusterView;
use crate::engine::catalog::fail;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::planted::Planted;
use crate::engine::request::route::RequestContext;

impl ClusterView {
    /// A list from this view, which may be stale.
    pub(crate) fn list(&self, list: CatalogList) -> Response {
        match list {
            CatalogList::Buckets => {
                let buckets = self.live_buckets().map(|(stored, settings)| Bucket {
                    name: stored.plain().into_owned(),
                    settings: settings.clone(),
                });
                Response::Buckets(Buckets { buckets: buckets.collect() })
            }
            CatalogList::Tokens => Response::Tokens(Tokens { tokens: self.tokens.list() }),
            CatalogList::GatewayTokens => {
                Response::Tokens(Tokens { tokens: self.tokens.for_gateways() })
            }
        }
    }

    /// Answers a request for a list or for settings from this view. `None` for other requests.
    pub(crate) fn look_up(&self, request: &Request) -> Option<Response> {
        let refusal = |error| Response::Error { error };
        Some(match request {
            Request::LocalList { list } => self.list(*list),
            Request::BucketList(_) => self.list(CatalogList::Buckets),
            Request::TokenList(_) => self.list(CatalogList::Tokens),
            Request::TokenExport(_) => match self.knows(Features::TOKEN_EXPORT) {
                Ok(()) => Response::ExportedTokens(self.tokens.export()),
                Err(error) => refusal(error),
            },
            Request::GatewayTokens(_) => self.list(CatalogList::GatewayTokens),
            Request::BucketShow(bucket) => match find_bucket(&self.buckets, &bucket.name) {
                Some((stored, settings)) => described(stored, settings),
                None => refusal(RequestError::NoSuchBucket),
            },
            // The catalog frees a name at once. Gossip keeps the name of a deleted bucket in use.
            Request::BucketVacancy { name, .. } => {
                match self.buckets.contains_key(name) || find_bucket(&self.buckets, name).is_some()
                {
                    true => refusal(RequestError::BucketNotEmpty),
                    false => Response::Done(Nothing {}),
                }
            }
            _ => return None,
        })
    }
}

/// Answers a request for a list or for settings.
#[derive(Clone)]
pub(super) struct Lookup(pub(super) Request);

impl Lookup {
    fn answer(&self, turn: &mut Turn<'_>) -> Progress {
        turn.answer(turn.view.look_up(&self.0).expect("the catalog takes no other request"));
        Progress::Done
    }
}

impl Machine for Lookup {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.view.uses_gossip() {
            return self.answer(turn);
        }
        turn.await_barrier();
        Progress::Waiting
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        match response {
            Response::Error { error } => fail(turn, error),
            _ => self.answer(turn),
        }
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}

impl RequestContext<'_> {
    /// Whether this node knows the request's bucket, if it has one. Fails if the bucket is closed.
    pub(crate) fn knows_bucket(&self, request: &Request) -> Result<bool, RequestError> {
        let Some(name) = request.bucket() else { return Ok(true) };
        match self.view.in_catalog(name) {
            Some(settings) if is_closed(settings) && !self.may_use_closed(request) => {
                Err(bucket_closed(self.me))
            }
            Some(settings) => Ok(!(settings.is_deleted() && self.is_from_client)),
            None => Ok(false),
        }
    }

    /// Only the deletion's own listing may use a closed bucket. Another get of a `consensus` bucket could complete an unfinished write, and
    /// return a value that the listing has missed.
    fn may_use_closed(&self, request: &Request) -> bool {
        let is_listing = match request {
            Request::ListVersions(_) | Request::GetVersions(_) => true,
            Request::Get(get) => !self.view.is_consensus(&get.bucket),
            _ => false,
        };
        is_listing && !self.is_from_client || Planted::NoClosing.is_armed(self.planted)
    }

    /// Creates the machine for a request whose bucket is unknown here.
    pub(crate) fn await_bucket(
        &self,
        request: Request,
        hops: u8,
        deadline_ns: u64,
    ) -> Result<Box<dyn Machine>, RequestError> {
        if self.view.uses_gossip() {
            return Err(RequestError::NoSuchBucket);
        }
        let name = request.bucket().expect("a request without a bucket waits for none");
        // A request that has already been given a generation must not move to a later one.
        let is_unresolved = hops == 0 && find_bucket(&self.view.buckets, &name.plain()).is_none();
        Ok(Box::new(AwaitBucket { request, is_unresolved, deadline_ns }))
    }
}

/// Restarts a request once its bucket is known, or refuses it once a read barrier has shown that there is none.
#[derive(Clone)]
struct AwaitBucket {
    request: Request,
    is_unresolved: bool,
    deadline_ns: u64,
}

impl AwaitBucket {
    /// Continues the request if the view has a bucket of its name.
    fn resume(&mut self, turn: &mut Turn<'_>) -> Option<Progress> {
        let name = self.request.bucket()?;
        let (stored, settings) = find_bucket(&turn.view.buckets, &name.plain())?;
        let is_meant = match name.generation() {
            Some(generation) => generation == stored.generation().unwrap_or(0),
            None => self.is_unresolved || stored == name,
        };
        // This node has yet to learn that the bucket was replaced.
        if name.generation() > Some(turn.view.position().revision) {
            return None;
        }
        // The client retries at once. Its request then gets the current generation, and reaches `bulk` if it is for a large value. The
        // runtime also checks then that the client may write to a `consensus` bucket.
        let is_unchecked =
            self.is_unresolved && settings.rule == MergeRule::Consensus && self.request.is_write();
        if !is_meant || is_unchecked || Bulk::takes(&self.request) {
            return Some(self.refuse(turn, RequestError::WrongLayout));
        }
        let mut request = self.request.clone();
        *request.bucket_mut()? = stored.clone();
        Some(turn.restart(request, self.deadline_ns))
    }

    fn refuse(&self, turn: &mut Turn<'_>, error: RequestError) -> Progress {
        turn.stats.refused += 1;
        fail(turn, self.request.refused(error))
    }
}

impl Machine for AwaitBucket {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.resume(turn).unwrap_or_else(|| {
            turn.await_barrier();
            turn.wake_at(self.deadline_ns);
            Progress::Waiting
        })
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        self.resume(turn).unwrap_or_else(|| match response {
            Response::Error { error } => self.refuse(turn, error),
            _ => self.refuse(turn, RequestError::NoSuchBucket),
        })
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch();
        self.on_catalog(turn)
    }

    fn on_catalog(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.resume(turn).unwrap_or(Progress::Waiting)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.refuse(turn, RequestError::DeadlineExceeded)
    }
}
