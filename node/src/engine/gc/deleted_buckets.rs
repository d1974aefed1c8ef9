//! Checks that a deleted bucket is *vacant*: every member knows of the deletion, and has no record of the bucket, not even a tombstone.
//!
//! Only then may the name be used with another merge rule, which would misread the old records. Open uploads are aborted first.
//!
//! A record must not escape by moving from a member that is asked later to one that was asked earlier. Hints move only to owners, so all
//! hints are scanned before any owned records. Records also move in a layout change, so the check fails during one. Requests that are still
//! in flight are the caller's concern (`runtime/cluster/bucket_removal.rs`).

use std::collections::BTreeSet;

use bytes::Bytes;
use kvorum_protocol::message::{
    Features, List, Nothing, Request, RequestError, RequestOptions, Response,
};
use kvorum_protocol::{BucketName, Space};
use kvorum_ring::NodeId;
use kvorum_store::{ScanRange, StoreEvent, StoreRequest, Wanted};

use super::abandoned_uploads::abort;
use crate::engine::cluster::view::ClusterView;
use crate::engine::kernel::machine::{Machine, Progress, SubRequest, Turn, remaining_ms};
use crate::engine::replica::scan_outcome;
use crate::limits;
use crate::peer_message::{PeerMessage, ScanOutcome};

/// A scan for any one record of a bucket. `None` unless this node knows the bucket as deleted.
pub(crate) fn leftovers(
    view: &ClusterView,
    bucket: &BucketName,
    space: Space,
) -> Option<ScanRange> {
    Some(ScanRange {
        space,
        class: view.buckets.get(bucket).filter(|it| it.is_deleted())?.class,
        partitions: view.layout().partitions().partitions().collect(),
        bucket: bucket.clone(),
        prefix: Bytes::new(),
        after: None,
        limit: 1,
        wanted: Wanted::Keys,
        unexpired_only: false,
        delimiter: Bytes::new(),
        digests: false,
    })
}

/// One check. Any doubt ends it with `BucketNotEmpty`.
#[derive(Clone)]
pub(crate) struct Vacancy {
    bucket: BucketName,
    options: RequestOptions,
    deadline_ns: u64,
    /// The listing of uploads and their aborts that are in flight.
    requests: usize,
    space: Space,
    awaited: BTreeSet<NodeId>,
}

impl Vacancy {
    pub(crate) fn new(bucket: BucketName, options: RequestOptions, deadline_ns: u64) -> Vacancy {
        Vacancy {
            bucket,
            options,
            deadline_ns,
            requests: 0,
            space: Space::Hinted,
            awaited: BTreeSet::new(),
        }
    }

    fn begin(&mut self, turn: &mut Turn<'_>, request: Request) {
        turn.begin(SubRequest { index: self.requests, request, deadline_ns: self.deadline_ns });
        self.requests += 1;
    }

    fn scan(&mut self, turn: &mut Turn<'_>, space: Space) -> Progress {
        (self.space, self.awaited) = (space, turn.view.members.iter().map(|it| it.id).collect());
        let is_possible = turn.view.epoch.is_resting()
            && turn.view.knows(Features::OBJECTS).is_ok()
            && self.awaited.iter().all(|node| turn.reaches(*node));
        let Some(range) = leftovers(turn.view, &self.bucket, space).filter(|_| is_possible) else {
            return fail(turn);
        };
        turn.store(StoreRequest::Scan { token: turn.token, range });
        let (me, deadline_ms) = (turn.me, remaining_ms(turn.now, self.deadline_ns));
        for node in self.awaited.iter().filter(|node| **node != me) {
            turn.send(
                *node,
                PeerMessage::ScanDeleted { bucket: self.bucket.clone(), space, deadline_ms },
            );
        }
        turn.wake_at(self.deadline_ns);
        Progress::Waiting
    }

    fn receive(&mut self, turn: &mut Turn<'_>, node: NodeId, outcome: &ScanOutcome) -> Progress {
        if !self.awaited.remove(&node) {
            return Progress::Waiting;
        }
        match self.space {
            _ if !matches!(outcome, ScanOutcome::Page(it) if it.entries.is_empty() && !it.more) => {
                fail(turn)
            }
            _ if !self.awaited.is_empty() => Progress::Waiting,
            Space::Hinted => self.scan(turn, Space::Owned),
            Space::Owned => {
                turn.answer(Response::Done(Nothing {}));
                Progress::Done
            }
        }
    }
}

fn fail(turn: &mut Turn<'_>) -> Progress {
    turn.answer(Response::Error { error: RequestError::BucketNotEmpty });
    Progress::Done
}

impl Machine for Vacancy {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let list = List::new(self.bucket.clone(), self.options.clone());
        self.begin(
            turn,
            Request::Uploads(List { limit: limits::LIST_GETS as u32, partial: true, ..list }),
        );
        Progress::Waiting
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, _index: usize, response: Response) -> Progress {
        if let Response::Uploads(page) = response
            && turn.view.is_deleted(&self.bucket)
        {
            for open in page.uploads.into_iter().take(limits::LIST_GETS) {
                self.begin(turn, abort(turn, &self.bucket, open));
            }
        }
        self.requests -= 1;
        if self.requests == 0 { self.scan(turn, Space::Hinted) } else { Progress::Waiting }
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Scanned { result, refilling, .. } => {
                self.receive(turn, turn.me, &scan_outcome(result, refilling))
            }
            _ => fail(turn),
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match message {
            PeerMessage::Scanned { scan, outcome } if scan == self.space as u32 => {
                self.receive(turn, from, &outcome)
            }
            _ => Progress::Waiting,
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        fail(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        fail(turn)
    }
}
