//! Validates a request, and routes it to the machine that coordinates or forwards it.
//!
//! A request for an unknown bucket first waits for a read barrier (`catalog/lookup.rs`). One for a bucket whose new settings are
//! being saved waits for them (`catalog/stall.rs`).
//!
//! Validation rejects requests that do not fit the bucket's merge rule, quorums out of range, oversized values, and
//! contexts that this cluster did not seal for this key. A request that is refused here has changed nothing and sent no message. For a
//! retried write, that holds for this attempt only.

use std::sync::Arc;

use kvorum_protocol::message::{
    ArgumentKind, BatchGet, BatchPut, BeginUpload, BucketSettings, Delete, EditVersion, Features,
    FinishUpload, Get as GetRequest, GetState, LimitKind, List as ListRequest, ListVersions,
    MergeRule, Put as PutRequest, Repair, RepairTarget, Request, RequestError, RequestOptions,
    Update, UploadRequest,
};
use kvorum_protocol::{
    About, BucketName, Change, Context, Finish, Key, Manifest, Replaces, Session, SessionToken,
    Stamping, Versioning, limits as bounds,
};
use kvorum_ring::{KeyHash, NodeId, PartitionId};
use kvorum_store::{Now, Wanted};

use crate::engine::catalog;
use crate::engine::catalog::stall::AwaitAdoption;
use crate::engine::cluster::clocks::Clocks;
use crate::engine::cluster::peers::Peers;
use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::{ClusterView, Place};
use crate::engine::epochs::Epochs;
use crate::engine::epochs::status::Status;
use crate::engine::kernel::machine::{Machine, small};
use crate::engine::planted::Planted;
use crate::engine::request::archive::read::ReadArchived;
use crate::engine::request::archive::repair::RepairHistory;
use crate::engine::request::batch::Batch;
use crate::engine::request::consensus::Consensus;
use crate::engine::request::forward::{Forward, Relay};
use crate::engine::request::get::{Get, Read, ReadMode};
use crate::engine::request::list::{Detail, List, Listing};
use crate::engine::request::put::{FirstRead, Put, ReadReason, Write};
use crate::engine::request::recent::Recent;
use crate::engine::request::session::KeySession;
use crate::engine::request::why::Why;
use crate::engine::sync::repair::RepairKey;
use crate::engine::sync::repair::partition::{RepairPartition, RepairRange};
use crate::engine::usage::Collect;
use crate::limits;

/// An incoming request with its forwarding state.
pub(crate) struct Arrival {
    pub(crate) request: Request,
    /// How often it has been forwarded.
    pub(crate) hops: u8,
    /// The deadline of the forwarding node or parent machine, if there is one.
    pub(crate) deadline_ns: Option<u64>,
}

/// The read-only engine state that validation and routing need.
pub(crate) struct RequestContext<'a> {
    pub(crate) now: Now,
    pub(crate) me: NodeId,
    pub(crate) view: &'a Arc<ClusterView>,
    pub(crate) peers: &'a Peers,
    pub(crate) clocks: &'a Clocks,
    pub(crate) epochs: &'a Epochs,
    /// This node has lost its disk, and no peer has confirmed its epoch since.
    pub(crate) may_be_outdated: bool,
    /// This node may lack a write that its full disk has refused.
    pub(crate) was_full: bool,
    /// The request comes from a client, and not from a peer or another machine.
    pub(crate) is_from_client: bool,
    pub(crate) planted: Option<Planted>,
}

/// A validated single-key request.
enum Task {
    Write(Write),
    Read(Read),
}

impl RequestContext<'_> {
    /// Whether a node can be asked: this one, or a peer that is believed up.
    pub(crate) fn reaches(&self, node: NodeId) -> bool {
        node == self.me || self.peers.is_up(node)
    }

    /// The nodes that stand in for the owners of a key.
    pub(crate) fn fallbacks(&self, place: &Place) -> Owners {
        self.view.fallbacks(place.key.class, place.key.partition)
    }

    /// Validates a request, and creates the machine that coordinates or forwards it.
    pub(crate) fn admit(&self, arrival: Arrival) -> Result<Box<dyn Machine>, RequestError> {
        if catalog::takes(&arrival.request) {
            return self.admit_to_catalog(arrival.request);
        }
        let deadline_ns = self.deadline_ns(&arrival)?;
        let Arrival { request, hops, .. } = arrival;
        if self.must_await_adoption(&request)? {
            return Ok(Box::new(AwaitAdoption { request, deadline_ns }));
        }
        if !self.knows_bucket(&request)? {
            return self.await_bucket(request, hops, deadline_ns);
        }
        let task = match request {
            Request::Put(ref put) => Task::Write(self.check_put(put)?),
            Request::Delete(ref delete) => Task::Write(self.check_delete(delete)?),
            Request::Update(ref update) => Task::Write(self.check_update(update)?),
            Request::BeginUpload(ref begin) => Task::Write(self.check_begin(begin)?),
            Request::FinishUpload(ref finish) => Task::Write(self.check_finish(finish)?),
            Request::AbortUpload(ref abort) => Task::Write(self.check_abort(abort)?),
            Request::Get(ref get) => Task::Read(self.check_get(get)?),
            Request::GetStored(ref get) => {
                Task::Read(Read { look: ReadMode::Stored, ..self.check_get(get)? })
            }
            Request::GetState(ref get) => Task::Read(self.check_state(get)?),
            Request::BatchGetState(batch) => {
                self.check_watch(&batch.bucket)?;
                check_batch(batch.keys.len())?;
                return Ok(Box::new(Batch::of_states(batch, deadline_ns)));
            }
            Request::ListDigests(list) => return self.list_digests(list, deadline_ns),
            Request::RecentKeys(recent) => {
                self.check_watch(&recent.bucket)?;
                return Ok(Box::new(Recent(recent)));
            }
            Request::EditVersion(ref edit) => Task::Write(self.check_edit(edit)?),
            Request::GetVersions(ref get) => {
                let place = self.versioned_place(&get.bucket, &get.key)?;
                return Ok(Box::new(Consensus::new(place, Relay { request, hops }, deadline_ns)));
            }
            Request::GetRange(range) => {
                return Ok(Box::new(ReadArchived::new(range, deadline_ns)?));
            }
            Request::ListVersions(list) => return self.list_versions(list, deadline_ns),
            Request::InSession { session, request } => {
                return self.in_session(session, *request, hops, deadline_ns);
            }
            Request::List(list) => return self.list(list, Wanted::Keys, deadline_ns),
            Request::Conflicts(list) => return self.list(list, Wanted::Siblings, deadline_ns),
            Request::Uploads(list) => return self.list(list, Wanted::Uploads, deadline_ns),
            Request::BatchPut(batch) => {
                self.check_batch_put(&batch)?;
                return Ok(Box::new(Batch::of_puts(batch, deadline_ns)));
            }
            Request::BatchGet(batch) => {
                self.check_batch_get(&batch)?;
                return Ok(Box::new(Batch::of_gets(batch, deadline_ns)));
            }
            Request::Repair(repair) => return self.repair(repair, hops, deadline_ns),
            other => return self.admit_administrative(other, deadline_ns),
        };
        self.route(task, request, hops, deadline_ns)
    }

    fn admit_administrative(
        &self,
        request: Request,
        deadline_ns: u64,
    ) -> Result<Box<dyn Machine>, RequestError> {
        match request {
            Request::Why(ref why) => {
                let place = self.view.place(&why.bucket, &why.key)?;
                let holders = self.view.holders(place.key.class, place.key.partition);
                Ok(Box::new(Why::new(request, place, holders, deadline_ns)))
            }
            Request::Cluster(ask) => {
                self.check_can_adopt_epoch()?;
                Ok(Box::new(Status::new(ask, deadline_ns)))
            }
            Request::Change(order) => self.order(order, deadline_ns),
            Request::Usage(ask) => {
                Ok(Box::new(Collect::for_client(self.view, ask.bucket, deadline_ns)?))
            }
            // The runtime handles the other administrative requests.
            _ => Err(invalid(ArgumentKind::UnknownRequest)),
        }
    }

    /// Chooses the coordinator. An owner coordinates even if it is not first in the preference list: forwarding would add a hop, and would
    /// hang if the first owner had just died. A fallback coordinates if all owners are down or silent, or at the hop limit. Any other node
    /// forwards the request, and so does a new owner that is still copying.
    fn route(
        &self,
        task: Task,
        request: Request,
        hops: u8,
        deadline_ns: u64,
    ) -> Result<Box<dyn Machine>, RequestError> {
        let task = match task {
            Task::Write(write) if write.rule == MergeRule::Consensus => {
                let versioning = self.view.bucket(&write.place.key.bucket)?.versioning();
                return Ok(Box::new(Consensus::write(
                    write,
                    versioning,
                    Relay { request, hops },
                    deadline_ns,
                )));
            }
            Task::Read(read) if read.rule == MergeRule::Consensus => {
                return Ok(Box::new(Consensus::new(
                    read.place,
                    Relay { request, hops },
                    deadline_ns,
                )));
            }
            task => task,
        };
        let (place, needed, sloppy) = match &task {
            Task::Write(write) => (&write.place, write.w, write.sloppy),
            Task::Read(read) => (&read.place, read.r, read.sloppy),
        };
        let owners = place.coordinators();
        let is_owner = owners.contains(&self.me);
        let fallbacks = || self.view.coordinating_fallbacks(place, &request);
        let is_last_resort = || {
            let speaks = |node: &NodeId| self.peers.is_responsive(*node, self.now.mono_ns);
            let is_alone = hops >= limits::MAX_HOPS || !owners.iter().any(speaks);
            sloppy && is_alone && fallbacks().contains(&self.me)
        };
        if !is_owner && !is_last_resort() {
            let mut fallbacks = if sloppy { fallbacks() } else { Owners::new() };
            fallbacks.retain(|node| *node != self.me);
            return self.forward(request, (owners, fallbacks), hops, deadline_ns, needed);
        }
        Ok(match task {
            Task::Read(read) => Box::new(Get::new(read, deadline_ns, self, request)),
            Task::Write(write) => {
                let relay = Relay { request, hops: hops.saturating_add(1) };
                Box::new(Put::new(write, deadline_ns, self, relay))
            }
        })
    }

    fn forward(
        &self,
        request: Request,
        (owners, fallbacks): (&[NodeId], Owners),
        hops: u8,
        deadline_ns: u64,
        needed: usize,
    ) -> Result<Box<dyn Machine>, RequestError> {
        if hops >= limits::MAX_HOPS {
            return Err(RequestError::WrongLayout);
        }
        let relay = Relay { request, hops: hops + 1 };
        Ok(Box::new(Forward::new(relay, deadline_ns, small(needed), (owners, fallbacks))))
    }

    /// Derives the quorums for a request in a session. In a strict session, reads are strict, and R is raised to intersect the bucket's W.
    /// If the token has no room to list a write, the write needs at least the bucket's W among owners, so that such reads find it.
    fn in_session(
        &self,
        token: SessionToken,
        request: Request,
        hops: u8,
        deadline_ns: u64,
    ) -> Result<Box<dyn Machine>, RequestError> {
        let session = Session::open(&token).map_err(|_| invalid(ArgumentKind::Session))?;
        let mut task = match request {
            Request::Put(ref put) => Task::Write(self.check_put(put)?),
            Request::Delete(ref delete) => Task::Write(self.check_delete(delete)?),
            Request::Update(ref update) => Task::Write(self.check_update(update)?),
            Request::Get(ref get) => Task::Read(self.check_get(get)?),
            Request::BatchPut(batch) => {
                self.check_batch_put(&batch)?;
                return Ok(Box::new(Batch::of_puts(batch, deadline_ns).in_session(session)));
            }
            Request::BatchGet(batch) => {
                self.check_batch_get(&batch)?;
                return Ok(Box::new(Batch::of_gets(batch, deadline_ns).in_session(session)));
            }
            _ => return Err(invalid(ArgumentKind::Session)),
        };
        match &mut task {
            Task::Write(write) => {
                if !session.has_room(1) {
                    (write.w, write.sloppy) = (write.w.max(write.bucket_w), false);
                }
                if self.removes_what_is_seen(&write.change, &write.replaces)
                    && !Planted::SessionDeleteUnread.is_armed(self.planted)
                {
                    write.first_read.get_or_insert(FirstRead { r: 1, reason: ReadReason::Session });
                }
                write.session = Some(KeySession::new(session, write.place.hash));
            }
            Task::Read(read) => {
                if session.is_strict() {
                    let meeting = (read.place.n() + 1).saturating_sub(read.bucket_w);
                    (read.r, read.strict, read.sloppy) = (read.r.max(meeting), true, false);
                }
                read.session = Some(KeySession::new(session, read.place.hash));
            }
        }
        let request = Request::InSession { session: token, request: Box::new(request) };
        self.route(task, request, hops, deadline_ns)
    }

    fn check_put(&self, put: &PutRequest) -> Result<Write, RequestError> {
        let mut place = self.view.place(&put.bucket, &put.key)?;
        if let Some(former) = self.view.epoch.former()
            && Planted::SetsPileUp.is_armed(self.planted)
            && let Some(list) = former.preference(place.key.class, place.key.partition)
        {
            place = place.piled_up(list.owners().collect());
        }
        check_size(LimitKind::Value, put.value.len(), bounds::INLINE_VALUE_BYTES)?;
        let settings = self.view.bucket(&put.bucket)?;
        let expires_at_ms =
            self.expires_at_ms(settings, (put.expires_at_ms, put.ttl_ms), &put.options)?;
        let bytes = put.value.clone();
        let change = match settings.rule {
            MergeRule::Siblings | MergeRule::Consensus => Change::Value { bytes, expires_at_ms },
            MergeRule::LossyLww => {
                let wall_ms = self.clocks.stamp_ms(self.now);
                Change::Stamped(Box::new(Stamping { bytes, wall_ms, expires_at_ms }))
            }
            // A put would overwrite the effects of CRDT operations that it has not seen.
            MergeRule::Counter | MergeRule::Set | MergeRule::Map | MergeRule::Register => {
                return Err(invalid(ArgumentKind::Rule));
            }
        };
        let about =
            self.locked(settings, self.about(&put.about)?, (&put.replaces, expires_at_ms))?;
        let write = self.check_write(place, &put.replaces, change, &put.options)?;
        Ok(Write { about, ..write })
    }

    /// Validates a value's metadata, and sets its write time if there is none.
    fn about(&self, about: &About) -> Result<About, RequestError> {
        if !about.is_valid() {
            return Err(invalid(ArgumentKind::About));
        }
        if !about.is_empty() {
            self.view.knows(Features::ABOUT)?;
        }
        let written_ms = about.written_ms.or_else(|| Some(self.clocks.written_ms(self.now)));
        Ok(About { written_ms, ..about.clone() })
    }

    /// The expiry time of a value that is written now.
    fn expires_at_ms(
        &self,
        settings: &BucketSettings,
        (expires_at_ms, ttl_ms): (Option<u64>, Option<u64>),
        options: &RequestOptions,
    ) -> Result<Option<u64>, RequestError> {
        let (earliest_ms, latest_ms) = self.clocks.bounds_ms(self.now);
        // A retry may arrive after the value from its first attempt has expired.
        let is_expired = expires_at_ms.is_some_and(|at_ms| at_ms <= earliest_ms);
        if is_expired && !options.retry {
            return Err(invalid(ArgumentKind::Expired));
        }
        let ttl_ms = ttl_ms.or(settings.ttl_ms).filter(|ttl_ms| *ttl_ms > 0);
        let start_ms = || match settings.rule {
            // A lease must not end early, even if most of the known clocks are slow.
            MergeRule::Consensus => latest_ms,
            _ => self.clocks.written_ms(self.now),
        };
        let after_ttl = || ttl_ms.map(|ttl_ms| start_ms().saturating_add(ttl_ms));
        Ok(expires_at_ms.or_else(after_ttl))
    }

    /// Uploads need plain values. Under other rules the store computes with the value, so it must be inside the record.
    fn check_begin(&self, begin: &BeginUpload) -> Result<Write, RequestError> {
        let place = self.view.place(&begin.bucket, &begin.key)?;
        let settings = self.view.bucket(&begin.bucket)?;
        if !settings.rule.is_plain() {
            return Err(invalid(ArgumentKind::Rule));
        }
        if settings.n().is_some_and(|n| n < bounds::LARGE_VALUE_COPIES) {
            return Err(invalid(ArgumentKind::Copies));
        }
        self.view.knows(Features::LARGE_VALUES)?;
        let change = Change::Begin { begun_ms: self.clocks.written_ms(self.now) };
        self.check_write(place, &Replaces::Nothing, change, &begin.options)
    }

    /// The gateway node has already checked the parts.
    fn check_finish(&self, finish: &FinishUpload) -> Result<Write, RequestError> {
        let place = self.view.place(&finish.bucket, &finish.key)?;
        let expiry = (finish.expires_at_ms, finish.ttl_ms);
        let settings = self.view.bucket(&finish.bucket)?;
        let expires_at_ms = self.expires_at_ms(settings, expiry, &finish.options)?;
        let (upload, manifest) = (finish.upload, Manifest { parts: finish.parts.clone() });
        let change = Change::Finish(Box::new(Finish { upload, manifest, expires_at_ms }));
        let about = self.about(&finish.about)?;
        let mut about = self.locked(settings, about, (&finish.replaces, expires_at_ms))?;
        if settings.rule != MergeRule::Consensus {
            // By default, the write time is the start of the upload, which the record already has.
            about.written_ms = finish.about.written_ms;
        }
        let write = self.check_write(place, &finish.replaces, change, &finish.options)?;
        Ok(Write { about, ..write })
    }

    fn check_abort(&self, abort: &UploadRequest) -> Result<Write, RequestError> {
        let place = self.view.place(&abort.bucket, &abort.key)?;
        let change = Change::Abort { upload: abort.upload };
        self.check_write(place, &Replaces::Nothing, change, &abort.options)
    }

    fn check_delete(&self, delete: &Delete) -> Result<Write, RequestError> {
        let place = self.view.place(&delete.bucket, &delete.key)?;
        if delete.replaces == Replaces::Nothing {
            return Err(invalid(ArgumentKind::NothingToDelete));
        }
        let mut write =
            self.check_write(place, &delete.replaces, Change::Delete, &delete.options)?;
        if write.rule == MergeRule::Consensus {
            // A delete marker has a time.
            write.about = self.about(&write.about)?;
        }
        Ok(write)
    }

    fn check_edit(&self, edit: &EditVersion) -> Result<Write, RequestError> {
        let place = self.versioned_place(&edit.bucket, &edit.key)?;
        self.check_lock_edit(self.view.bucket(&edit.bucket)?, &edit.edit)?;
        let change = Change::Edit(edit.revision, Box::new(edit.edit.clone()));
        let replaces =
            edit.condition.map_or(Replaces::Latest, |revision| Replaces::Revision { revision });
        self.check_write(place, &replaces, change, &edit.options)
    }

    fn versioned_place(&self, bucket: &BucketName, key: &Key) -> Result<Place, RequestError> {
        let place = self.view.place(bucket, key)?;
        self.view.knows(Features::OBJECTS)?;
        self.view.is_consensus(bucket).then_some(place).ok_or(invalid(ArgumentKind::Versioning))
    }

    fn check_update(&self, update: &Update) -> Result<Write, RequestError> {
        let place = self.view.place(&update.bucket, &update.key)?;
        if !self.view.bucket(&update.bucket)?.rule.takes(&update.change) {
            return Err(invalid(ArgumentKind::Rule));
        }
        let change = Change::Operation(Box::new(update.change.clone()));
        if update.about.lock.is_some() {
            return Err(invalid(ArgumentKind::NoObjectLock));
        }
        let about = self.about(&update.about)?;
        let replaces = match update.replaces.clone() {
            None => Replaces::Latest,
            Some(_) if !update.change.is_import() => return Err(invalid(ArgumentKind::Rule)),
            Some(context) => {
                self.view.knows(Features::STATE_REPLACEMENT)?;
                Replaces::Context { context }
            }
        };
        let write = self.check_write(place, &replaces, change, &update.options)?;
        Ok(Write { about, ..write })
    }

    fn check_write(
        &self,
        place: Place,
        replaces: &Replaces<Context>,
        change: Change,
        options: &RequestOptions,
    ) -> Result<Write, RequestError> {
        let settings = self.view.bucket(&place.key.bucket)?;
        let quorums = quorums(settings, options, &place)?;
        if options.strict && quorums.w < quorums.bucket_w {
            return Err(invalid(ArgumentKind::StrictWriteQuorum));
        }
        check_consensus(settings.rule, replaces, options).map_err(invalid)?;
        if let Replaces::OldVersion { .. } = replaces {
            self.view.knows(Features::OLD_VERSIONS)?;
        }
        if let Replaces::Version { is_marker, .. } | Replaces::OldVersion { is_marker, .. } =
            replaces
        {
            self.view.knows(Features::WATCH)?;
            if settings.versioning() == Versioning::Off
                || *is_marker && !matches!(change, Change::Value { .. })
            {
                return Err(invalid(ArgumentKind::Versioning));
            }
        }
        let replaces = match self.replaces(place.hash, replaces)? {
            _ if change.replaces_latest() => Replaces::Latest,
            replaces => replaces,
        };
        let (operation, retry, rule) = (options.operation, options.retry, settings.rule);
        let (sloppy, session) = (is_sloppy(options), None);
        let Quorums { r, w, bucket_w } = quorums;
        let first_read = if !self.removes_what_is_seen(&change, &replaces) {
            None
        } else if options.strict && r + w > place.n() {
            let is_skipped = Planted::StrictDeleteUnread.is_armed(self.planted);
            (!is_skipped).then_some(FirstRead { r, reason: ReadReason::Strict })
        } else {
            let r = place.n().saturating_sub(bucket_w) + 1;
            (self.was_full && place.owners.contains(&self.me))
                .then_some(FirstRead { r, reason: ReadReason::FullDisk })
        };
        Ok(Write {
            place,
            rule,
            replaces,
            change,
            operation,
            about: About::default(),
            w,
            bucket_w,
            first_read,
            retry,
            sloppy,
            session,
        })
    }

    /// Whether a write removes only what its coordinator has, and so has no effect on a version that the coordinator has missed.
    fn removes_what_is_seen(&self, change: &Change, replaces: &Replaces) -> bool {
        match change {
            Change::Delete => matches!(replaces, Replaces::Latest),
            Change::Operation(operation) => {
                operation.removes() && !Planted::RemovalUnread.is_armed(self.planted)
            }
            _ => false,
        }
    }

    fn replaces(
        &self,
        key: KeyHash,
        replaces: &Replaces<Context>,
    ) -> Result<Replaces, RequestError> {
        Ok(match replaces {
            Replaces::Latest => Replaces::Latest,
            Replaces::Nothing => Replaces::Nothing,
            &Replaces::Version { is_null, is_marker } => Replaces::Version { is_null, is_marker },
            &Replaces::OldVersion { is_null, is_marker, beneath } => {
                Replaces::OldVersion { is_null, is_marker, beneath }
            }
            Replaces::Revision { revision } => Replaces::Revision { revision: *revision },
            Replaces::Context { context } => {
                Replaces::Context { context: self.view.context_keys.open(key, context)? }
            }
        })
    }

    fn check_get(&self, get: &GetRequest) -> Result<Read, RequestError> {
        let place = self.view.place(&get.bucket, &get.key)?;
        let settings = self.view.bucket(&get.bucket)?;
        let Quorums { r, bucket_w, .. } = quorums(settings, &get.options, &place)?;
        let (strict, sloppy) = (get.options.strict, is_sloppy(&get.options));
        let (rule, session) = (settings.rule, None);
        let look = if get.about_only { ReadMode::About } else { ReadMode::Shown };
        Ok(Read { place, rule, look, r, bucket_w, strict, sloppy, session })
    }

    /// A node of an older release could not report its changes.
    fn check_watch(&self, bucket: &BucketName) -> Result<(), RequestError> {
        self.view.bucket(bucket)?;
        self.view.knows(Features::WATCH)
    }

    fn check_state(&self, get: &GetState) -> Result<Read, RequestError> {
        self.check_watch(&get.bucket)?;
        let options = RequestOptions { r: None, strict: true, ..get.options.clone() };
        let read =
            self.check_get(&GetRequest::new(get.bucket.clone(), get.key.clone(), options))?;
        // With less than a majority, the read would need more than a majority to hold its result.
        let r = (read.place.n() + 1).saturating_sub(read.bucket_w).max(read.place.n() / 2 + 1);
        Ok(Read { r, look: ReadMode::State { stored: get.stored }, ..read })
    }

    fn list_digests(
        &self,
        list: ListRequest,
        deadline_ns: u64,
    ) -> Result<Box<dyn Machine>, RequestError> {
        self.check_watch(&list.bucket)?;
        let options = list.options.clone();
        let list = ListRequest { quorum: true, delimiter: Default::default(), ..list };
        Ok(Box::new(List::new(
            self.check_list(list, Wanted::Keys, Detail::Digests)?,
            options,
            deadline_ns,
        )))
    }

    fn list(
        &self,
        list: ListRequest,
        wanted: Wanted,
        deadline_ns: u64,
    ) -> Result<Box<dyn Machine>, RequestError> {
        let options = list.options.clone();
        Ok(Box::new(List::new(self.check_list(list, wanted, Detail::Sizes)?, options, deadline_ns)))
    }

    fn list_versions(
        &self,
        ListVersions { list, history }: ListVersions,
        deadline_ns: u64,
    ) -> Result<Box<dyn Machine>, RequestError> {
        let options = list.options.clone();
        let list = ListRequest { quorum: true, partial: false, ..list };
        let has_history = history && self.view.is_consensus(&list.bucket);
        let detail = if has_history { Detail::History } else { Detail::Metadata };
        Ok(Box::new(List::new(self.check_list(list, Wanted::Keys, detail)?, options, deadline_ns)))
    }

    fn check_list(
        &self,
        list: ListRequest,
        wanted: Wanted,
        detail: Detail,
    ) -> Result<Listing, RequestError> {
        let BucketSettings { class, rule, w, .. } = *self.view.bucket(&list.bucket)?;
        let limit = usize::try_from(list.limit).unwrap_or(usize::MAX);
        if limit == 0 {
            return Err(invalid(ArgumentKind::Empty));
        }
        let most = if detail == Detail::Digests {
            bounds::DIGEST_PAGE_ITEMS
        } else {
            bounds::LIST_PAGE_ITEMS
        };
        check_size(LimitKind::Page, limit, most)?;
        if !list.is_plain() {
            if wanted != Wanted::Keys {
                return Err(invalid(ArgumentKind::Malformed));
            }
            self.view.knows(Features::LISTINGS)?;
        }
        // Only a deletion lists a closed bucket. Other listings ignore `strict`.
        let scans_all_owners = list.options.strict && self.view.is_ending(&list.bucket);
        let ListRequest { bucket, prefix, delimiter, after, partial, quorum, .. } = list;
        let quorum = quorum || rule == MergeRule::Consensus && wanted == Wanted::Keys;
        // Any n - W + 1 owners include one of the W that have a write. A W above a majority may have been raised since that write.
        let replicas = self.view.replica_sets(class, PartitionId(0));
        let n = replicas.serving.len();
        let majority = n / 2 + 1;
        let w = w.map_or(majority, usize::from).clamp(1, majority);
        let mut r = if quorum { n.saturating_sub(w) + 1 } else { 1 };
        // With two owners, that is one. But this node may have been declared lost while it was down, and has then missed later writes.
        let may_be_lost = !self.peers.has_confirmed_epoch && replicas.gone.is_empty();
        if quorum && n == 2 && may_be_lost {
            r = n;
        }
        Ok(Listing {
            class,
            rule,
            bucket,
            prefix,
            delimiter,
            after,
            limit,
            partial,
            wanted,
            is_quorum: quorum,
            r,
            scans_all_owners,
            detail,
        })
    }

    fn check_batch_put(&self, batch: &BatchPut) -> Result<(), RequestError> {
        self.view.bucket(&batch.bucket)?;
        check_batch(batch.items.len())
    }

    fn check_batch_get(&self, batch: &BatchGet) -> Result<(), RequestError> {
        self.view.bucket(&batch.bucket)?;
        check_batch(batch.keys.len())
    }

    /// A key repair is forwarded to an owner. A partition repair must be sent to an owner directly, because its steps belong together.
    fn repair(
        &self,
        repair: Repair,
        hops: u8,
        deadline_ns: u64,
    ) -> Result<Box<dyn Machine>, RequestError> {
        let Repair { target, options } = repair;
        match target {
            RepairTarget::Key { bucket, key } => {
                let place = self.view.place(&bucket, &key)?;
                if !place.owners.contains(&self.me) {
                    let target = RepairTarget::Key { bucket, key };
                    let request = Request::Repair(Repair { target, options });
                    let (owners, needed) = (&place.owners[..], place.owners.len());
                    let nodes = (owners, Owners::new());
                    return self.forward(request, nodes, hops, deadline_ns, needed);
                }
                let fallbacks = self.fallbacks(&place);
                let record_key = place.key.clone();
                let repair = RepairKey::new(place, &fallbacks, options.clone(), deadline_ns);
                if self.view.bucket(&bucket)?.versioning() == Versioning::Off {
                    return Ok(Box::new(repair));
                }
                Ok(Box::new(RepairHistory::new(record_key, repair, options, deadline_ns)))
            }
            RepairTarget::Partition { class, partition, from } => {
                let owners = self.view.owners(class, partition);
                if owners.is_empty() {
                    return Err(invalid(ArgumentKind::Class));
                }
                if !owners.contains(&self.me) {
                    return Err(RequestError::WrongLayout);
                }
                let range = RepairRange { class, partition, from, owners, options };
                Ok(Box::new(RepairPartition::new(self.me, range, deadline_ns)))
            }
        }
    }

    /// The earlier of the request's own deadline and the inherited one.
    fn deadline_ns(&self, arrival: &Arrival) -> Result<u64, RequestError> {
        let options = arrival.request.options().ok_or(invalid(ArgumentKind::UnknownRequest))?;
        if !(1..=bounds::DEADLINE_MAX_MS).contains(&options.deadline_ms) {
            return Err(invalid(ArgumentKind::Deadline));
        }
        let own_ns = self.now.after_ms(options.deadline_ms.into());
        let deadline_ns = arrival.deadline_ns.map_or(own_ns, |given_ns| given_ns.min(own_ns));
        match deadline_ns <= self.now.mono_ns {
            true => Err(RequestError::DeadlineExceeded),
            false => Ok(deadline_ns),
        }
    }
}

/// The resolved quorum sizes of a request.
struct Quorums {
    r: usize,
    w: usize,
    /// The bucket's default W.
    bucket_w: usize,
}

/// Resolves R and W. A request's own values must be within 1..=N. A bucket's defaults may exceed the cluster's size, which makes its
/// requests fail as unavailable.
fn quorums(
    settings: &BucketSettings,
    options: &RequestOptions,
    place: &Place,
) -> Result<Quorums, RequestError> {
    let owners = place.n();
    let majority = small(owners / 2 + 1);
    let range = 1..=small(owners);
    if options.r.is_some_and(|r| !range.contains(&r)) {
        return Err(invalid(ArgumentKind::ReadQuorum));
    }
    if options.w.is_some_and(|w| !range.contains(&w)) {
        return Err(invalid(ArgumentKind::WriteQuorum));
    }
    let bucket_w = settings.w.unwrap_or(majority).max(1);
    let r = options.r.or(settings.r).unwrap_or(majority).max(1);
    let w = options.w.unwrap_or(bucket_w);
    Ok(Quorums { r: r.into(), w: w.into(), bucket_w: bucket_w.into() })
}

/// Refuses a write that has a condition without consensus, or that lacks what consensus needs.
fn check_consensus(
    rule: MergeRule,
    replaces: &Replaces<Context>,
    options: &RequestOptions,
) -> Result<(), ArgumentKind> {
    match (rule, replaces) {
        (MergeRule::Consensus, _) if options.w.is_some() => Err(ArgumentKind::Majority),
        (MergeRule::Consensus, _) if !options.operation.is_timed() => {
            Err(ArgumentKind::OperationTime)
        }
        (MergeRule::Consensus, _) => Ok(()),
        (_, Replaces::Revision { .. }) => Err(ArgumentKind::Condition),
        _ => Ok(()),
    }
}

/// Whether fallbacks may stand in for owners.
fn is_sloppy(options: &RequestOptions) -> bool {
    options.sloppy && !options.strict
}

fn check_batch(items: usize) -> Result<(), RequestError> {
    match items {
        0 => Err(invalid(ArgumentKind::Empty)),
        _ => check_size(LimitKind::Batch, items, bounds::BATCH_ITEMS),
    }
}

fn check_size(what: LimitKind, size: usize, limit: usize) -> Result<(), RequestError> {
    match size > limit {
        true => Err(RequestError::TooLarge { what, size: size as u64, limit: limit as u64 }),
        false => Ok(()),
    }
}

fn invalid(argument: ArgumentKind) -> RequestError {
    RequestError::InvalidArgument { argument }
}
