//! Aborts uploads that have been open for weeks.
//!
//! Once a day, the reachable node with the lowest id lists the open uploads of every bucket and aborts the old ones. It uses ordinary
//! client requests, so the usual guarantees hold: a completed upload wins over a concurrent abort, and fragment GC frees the space. If two
//! nodes do this at once, they only duplicate work.
//!
//! An upload's age is measured by wall clocks, so a wrong clock can abort it early. Its client then gets "no such upload". No stored value
//! is lost.

use kvorum_protocol::message::{
    List, OpenUpload, Request, RequestOptions, Response, TaskKind, UploadRequest, Uploads,
};
use kvorum_protocol::{BucketName, OperationId, limits as bounds};
use kvorum_store::{Now, Token};

use crate::engine::Engine;
use crate::engine::kernel::machine::{Machine, Progress, SubRequest, Turn};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::limits;

/// Schedules the searches for abandoned uploads.
#[derive(Clone, Debug)]
pub(crate) struct Abandoned {
    /// The interval between searches. 0 disables them.
    every_ms: u64,
    /// When the next search is due, in monotonic nanoseconds. `None` before the engine's first input.
    next_ns: Option<u64>,
    /// The last search, which may have ended.
    search: Option<Token>,
}

impl Abandoned {
    pub(crate) fn new(every_ms: u64) -> Abandoned {
        Abandoned { every_ms, next_ns: None, search: None }
    }

    /// When the next search is due, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.next_ns
    }
}

impl Engine {
    /// Starts a search if one is due and this node has the lowest reachable id. Every node sweeps its archives at the same interval.
    pub(crate) fn start_upload_cleanup(&mut self, now: Now) {
        let every_ms = self.abandoned.every_ms;
        if every_ms == 0 {
            return;
        }
        let first_ns = now.after_ms(limits::ABANDONED_FIRST_MS);
        let due_ns = *self.abandoned.next_ns.get_or_insert(first_ns);
        if now.mono_ns < due_ns {
            return;
        }
        self.abandoned.next_ns = Some(now.after_ms(every_ms));
        self.begin_archive_sweep(now);
        let is_lowest = self.peers.all_up().iter().all(|peer| *peer > self.me);
        if is_lowest {
            self.begin_search(now, limits::UPLOAD_AGE_MS);
        }
    }

    /// Starts a search now, for the uploads that are at least `age_ms` old. The simulator uses this, because its runs last only seconds.
    pub fn abort_old_uploads(&mut self, now: Now, age_ms: u64) {
        self.begin_search(self.time(now), age_ms);
    }

    fn begin_search(&mut self, now: Now, age_ms: u64) {
        // The previous search may still exist, because this kind of work can be paused.
        if self.abandoned.search.is_some_and(|search| self.machines.has(search)) {
            return;
        }
        let search = Search::new(self.view.buckets.keys().rev(), age_ms);
        self.abandoned.search = Some(self.start(now, Box::new(search), None, Kind::Background));
    }
}

/// One search for abandoned uploads. It runs one request at a time.
#[derive(Clone)]
struct Search {
    /// A stack of pending requests: one listing per bucket, and the aborts for the last page.
    requests: Vec<Request>,
    /// The listing request in flight.
    listing: Option<List>,
    /// Uploads of at least this age are aborted.
    age_ms: u64,
}

impl Search {
    fn new<'a>(buckets: impl Iterator<Item = &'a BucketName>, age_ms: u64) -> Search {
        let page = |bucket: &BucketName| {
            let list = List::new(bucket.clone(), RequestOptions::new(OperationId(0)));
            Request::Uploads(List { partial: true, ..list })
        };
        Search { requests: buckets.map(page).collect(), listing: None, age_ms }
    }

    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.requests.is_empty() {
            return Progress::Done;
        }
        if let Err(at_ns) = turn.begin_step(TaskKind::Collections, None) {
            turn.wake_at(at_ns);
            return Progress::Waiting;
        }
        if let Some(request) = self.requests.pop() {
            self.listing = match &request {
                Request::Uploads(list) => Some(list.clone()),
                _ => None,
            };
            let deadline_ns = turn.now.after_ms(bounds::DEADLINE_DEFAULT_MS.into());
            turn.begin(SubRequest { index: 0, request, deadline_ns });
        }
        Progress::Waiting
    }

    /// Queues the aborts for a page's old uploads, ahead of the request for the next page.
    fn queue_aborts(&mut self, turn: &Turn<'_>, list: List, page: Uploads) {
        let ignores_age = Planted::SearchIgnoresAge.is_armed(turn.planted);
        let cutoff_ms =
            if ignores_age { u64::MAX } else { turn.now.wall_ms.saturating_sub(self.age_ms) };
        let bucket = list.bucket.clone();
        if let Some(after) = page.next {
            self.requests.push(Request::Uploads(List { after: Some(after), ..list }));
        }
        let old = page.uploads.into_iter().filter(|open| open.begun_ms <= cutoff_ms);
        self.requests.extend(old.map(|open| abort(turn, &bucket, open)));
    }
}

/// A request to abort an upload, with an operation id that no client uses.
pub(super) fn abort(
    turn: &Turn<'_>,
    bucket: &BucketName,
    OpenUpload { key, upload, .. }: OpenUpload,
) -> Request {
    let high_bits = turn.token.0 ^ upload.0;
    let now_us = turn.now.wall_ms.saturating_mul(1_000);
    let id = OperationId(u128::from(high_bits) << 64).at(now_us);
    let options = RequestOptions::new(id);
    Request::AbortUpload(UploadRequest { bucket: bucket.clone(), key, upload, options })
}

impl Machine for Search {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.wake_at(turn.now.mono_ns);
        Progress::Waiting
    }

    /// A listing or abort that fails is left to the next search.
    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        if let (Some(list), Response::Uploads(page)) = (self.listing.take(), response) {
            self.queue_aborts(turn, list, page);
        }
        self.proceed(turn)
    }

    /// Its sub-requests are separate machines, and are tracked separately.
    fn carries_records(&self) -> bool {
        false
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.enter_current_epoch()
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.proceed(turn)
    }
}
