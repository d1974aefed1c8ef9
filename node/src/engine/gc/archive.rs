//! Deletes the archived contents of removed versions.
//!
//! Each owner's store gives notice when a record loses an archived version, and the first reachable owner acts on it. That one gets no
//! notice if it has missed the version's archiving. So each owner *rechecks* a few seconds later, and acts if the contents are still there.
//! A version may also be removed while a write stores its contents, which only that write's coordinator notices.
//!
//! Notices are kept only in memory. So once a day, a *sweep* takes all archived contents as notices.
//!
//! A notice proves nothing, because the removal may never be chosen. Contents are deleted only if a linearizable read lacks their version.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use kvorum_protocol::message::{
    Delete, Get, GetVersions, KeyVersion, OwnerCause, Put, Request, RequestError, RequestOptions,
    Response, TaskKind,
};
use kvorum_protocol::version::ArchiveId;
use kvorum_protocol::{
    BucketName, Key, OperationId, RecordKey, Replaces, VersionSet, Versioning, limits as bounds,
};
use kvorum_ring::{ClassId, PartitionId};
use kvorum_store::{Now, ScanPage, ScanRange, StoreEvent, StoreRequest, Token};

use crate::engine::Engine;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::request::archive::RequestQueue;
use crate::limits;

type Notices = BTreeMap<RecordKey, Notice>;

/// The versions of a key that may have been removed.
#[derive(Clone, Debug, Default)]
struct Notice {
    ids: BTreeSet<ArchiveId>,
    /// The other owners do not know of them all.
    is_only_here: bool,
}

/// Contents that another owner should have deleted by a certain time.
#[derive(Clone, Debug)]
struct Recheck {
    due_ns: u64,
    key: RecordKey,
    id: ArchiveId,
}

/// The notices that wait, and the machines that work on the earlier ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct ArchiveGc {
    notices: Notices,
    count: usize,
    /// The earliest first.
    rechecks: VecDeque<Recheck>,
    /// When the notices are next looked at, in monotonic nanoseconds.
    due_ns: Option<u64>,
    /// Either may have ended.
    collection: Option<Token>,
    sweep: Option<Token>,
}

impl ArchiveGc {
    pub(crate) fn note(&mut self, now: Now, key: RecordKey, id: ArchiveId) {
        if self.rechecks.len() < limits::ARCHIVE_NOTICES {
            let due_ns = now.after_ms(limits::ARCHIVE_RECHECK_MS);
            self.rechecks.push_back(Recheck { due_ns, key: key.clone(), id });
        }
        if self.count < limits::ARCHIVE_NOTICES {
            self.count += usize::from(self.notices.entry(key).or_default().ids.insert(id));
        }
        let soon_ns = now.after_ms(limits::ARCHIVE_NOTICE_MS);
        self.due_ns = Some(self.due_ns.map_or(soon_ns, |due_ns| due_ns.min(soon_ns)));
    }

    /// Takes the notices, and the rechecks that are due.
    fn take_work(&mut self, now: Now) -> Collection {
        let due = self.rechecks.partition_point(|it| it.due_ns <= now.mono_ns);
        let rechecks = self.rechecks.drain(..due).collect();
        let soon_ns = now.after_ms(limits::ARCHIVE_NOTICE_MS);
        self.due_ns = self.rechecks.front().map(|next| next.due_ns.max(soon_ns));
        self.count = 0;
        Collection { notices: std::mem::take(&mut self.notices), rechecks, ..Collection::default() }
    }

    /// Takes the contents that a write has stored, and the state that it has then found or made.
    pub(crate) fn note_stored(
        &mut self,
        now: Now,
        key: &RecordKey,
        stored: &[ArchiveId],
        set: &VersionSet,
    ) {
        for id in stored {
            if set.versions().iter().any(|version| ArchiveId::of(version) == *id) {
                continue;
            }
            self.note(now, key.detached(), *id);
            if let Some(notice) = self.notices.get_mut(key) {
                notice.is_only_here = true;
            }
        }
    }

    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.due_ns
    }
}

impl Engine {
    /// Starts to work on the notices if they are due, and the earlier ones are done.
    pub(crate) fn start_archive_gc(&mut self, now: Now) {
        let gc = &mut self.archive_gc;
        if gc.due_ns.is_none_or(|due_ns| now.mono_ns < due_ns) {
            return;
        }
        if gc.collection.is_some_and(|token| self.machines.has(token)) {
            gc.due_ns = Some(now.after_ms(limits::ARCHIVE_NOTICE_MS));
            return;
        }
        let collection = gc.take_work(now);
        self.archive_gc.collection =
            Some(self.start(now, Box::new(collection), None, Kind::Background));
    }

    /// Starts a sweep now. The simulator uses this, because its runs last only seconds.
    pub fn sweep_archives(&mut self, now: Now) {
        self.begin_archive_sweep(self.time(now));
    }

    pub(super) fn begin_archive_sweep(&mut self, now: Now) {
        let versioned =
            self.view.live_buckets().filter(|(_, it)| it.versioning() != Versioning::Off);
        let unswept = Vec::from_iter(versioned.map(|(name, it)| (name.clone(), it.class)));
        if unswept.is_empty()
            || self.archive_gc.sweep.is_some_and(|token| self.machines.has(token))
            || Planted::ArchiveNotSwept.is_armed(self.options.planted)
        {
            return;
        }
        let sweep = Collection { unswept, ..Collection::default() };
        self.archive_gc.sweep = Some(self.start(now, Box::new(sweep), None, Kind::Background));
    }
}

/// Works on notices, a few keys at a time. A request that fails is left to a recheck, or to the next sweep.
#[derive(Clone, Default)]
struct Collection {
    notices: Notices,
    rechecks: Vec<Recheck>,
    /// The buckets whose archives have yet to be scanned for further notices. The last one is scanned from `after` on.
    unswept: Vec<(BucketName, ClassId)>,
    after: Option<Key>,
    requests: RequestQueue,
    /// What each request is for, by its index.
    purposes: Vec<Purpose>,
    writes: u64,
}

#[derive(Clone)]
enum Purpose {
    /// Finds out which of these versions the key still has.
    Read(RecordKey, BTreeSet<ArchiveId>),
    /// Finds out whether the contents of this version are still stored.
    Recheck(RecordKey, ArchiveId),
    /// Deletes this key of an archive.
    Delete(BucketName, Key),
    Overwrite,
}

/// Whether this node is the first reachable owner of a partition.
fn is_responsible(turn: &Turn<'_>, class: ClassId, partition: PartitionId) -> bool {
    turn.view.owners(class, partition).into_iter().find(|node| turn.reaches(*node)) == Some(turn.me)
}

fn is_of_corruption(error: &RequestError) -> bool {
    match error {
        RequestError::Unavailable { causes, .. } | RequestError::AppliedBelowW { causes, .. } => {
            causes.iter().any(|failure| failure.cause == OwnerCause::Damaged)
        }
        error => *error == RequestError::Damaged,
    }
}

impl Collection {
    /// Takes the next step once the requests of the previous one are answered.
    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !self.requests.is_idle() {
            return Progress::Waiting;
        }
        if self.requests.is_done() {
            self.queue_reads(turn);
        }
        if self.requests.is_done() && self.unswept.is_empty() {
            return Progress::Done;
        }
        if let Err(at_ns) = turn.begin_step(TaskKind::Collections, None) {
            turn.wake_at(at_ns);
        } else if self.requests.is_done() {
            self.scan(turn);
        } else {
            self.requests.send(turn, turn.now.after_ms(bounds::DEADLINE_DEFAULT_MS.into()));
        }
        Progress::Waiting
    }

    fn queue(&mut self, request: Request, purpose: Purpose) {
        self.requests.push(self.purposes.len(), request);
        self.purposes.push(purpose);
    }

    fn queue_reads(&mut self, turn: &Turn<'_>) {
        self.purposes.clear();
        while self.purposes.len() < limits::ARCHIVE_REQUESTS
            && let Some((key, Notice { ids, is_only_here })) = self.notices.pop_first()
        {
            if Planted::ArchiveCollectedUnread.is_armed(turn.planted) {
                self.queue_deletes(turn, (key, ids), &[]);
            } else if is_only_here || is_responsible(turn, key.class, key.partition) {
                let (bucket, options) = (key.bucket.clone(), RequestOptions::new(OperationId(0)));
                let get = GetVersions { bucket, key: key.key.clone(), revision: None, options };
                self.queue(Request::GetVersions(get), Purpose::Read(key, ids));
            }
        }
        while self.purposes.len() < limits::ARCHIVE_REQUESTS
            && let Some(Recheck { key, id, .. }) = self.rechecks.pop()
        {
            let Some(archive_key) = id.key(&key.key) else { continue };
            let options = RequestOptions { r: Some(1), ..RequestOptions::new(OperationId(0)) };
            let get =
                Get { about_only: true, ..Get::new(key.bucket.archive(), archive_key, options) };
            self.queue(Request::Get(get), Purpose::Recheck(key, id));
        }
    }

    /// `versions` is the result of a read that began after the notices were taken.
    fn queue_deletes(
        &mut self,
        turn: &Turn<'_>,
        (key, mut ids): (RecordKey, BTreeSet<ArchiveId>),
        versions: &[KeyVersion],
    ) {
        ids.retain(|id| !versions.iter().any(|version| id.may_belong_to(version)));
        for archive_key in ids.into_iter().filter_map(|id| id.key(&key.key)) {
            let (bucket, options) = (key.bucket.archive(), self.write_options(turn));
            let purpose = Purpose::Delete(bucket.clone(), archive_key.clone());
            let delete = Delete { bucket, key: archive_key, replaces: Replaces::Latest, options };
            self.queue(Request::Delete(delete), purpose);
        }
    }

    /// A record that is corrupt on all owners cannot be deleted. A put repairs it, and tombstone GC removes the expired value.
    fn queue_overwrite(&mut self, turn: &Turn<'_>, bucket: BucketName, key: Key) {
        let put = Put::new(bucket, key, Bytes::new(), Replaces::Latest, self.write_options(turn));
        self.queue(Request::Put(Put { ttl_ms: Some(1), ..put }), Purpose::Overwrite);
    }

    fn write_options(&mut self, turn: &Turn<'_>) -> RequestOptions {
        self.writes += 1;
        let operation = OperationId(u128::from(turn.token.0) << 64 | u128::from(self.writes));
        RequestOptions { strict: true, ..RequestOptions::new(operation) }
    }

    fn scan(&self, turn: &mut Turn<'_>) {
        let (bucket, class) = self.unswept.last().expect("a bucket is left");
        let partitions = turn.view.layout().partitions().partitions();
        let mut range = ScanRange::of_bucket(
            *class,
            partitions.filter(|it| is_responsible(turn, *class, *it)).collect(),
            bucket.archive(),
            self.after.clone(),
            turn.shrink.size(limits::BUCKET_WALK_KEYS) as u32,
        );
        range.live_only = true;
        turn.store(StoreRequest::Scan { token: turn.token, range });
    }

    fn take_page(&mut self, turn: &Turn<'_>, page: ScanPage) {
        let (bucket, class) = self.unswept.last().expect("it was scanned");
        for (key, id) in page.keys.iter().filter_map(|scanned| ArchiveId::split(&scanned.key)) {
            let key = RecordKey::new(*class, turn.view.layout().partitions(), bucket.clone(), key);
            self.notices.entry(key).or_default().ids.insert(id);
        }
        let last = page.through.or_else(|| Some(page.keys.last()?.key.clone()));
        self.after = last.filter(|_| page.more);
        if self.after.is_none() {
            self.unswept.pop();
        }
    }
}

impl Machine for Collection {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.proceed(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Scanned { result: Ok(page), .. } => {
                self.take_page(turn, page);
                self.proceed(turn)
            }
            StoreEvent::Refused { .. } => {
                turn.wake_at(turn.now.after_ms(limits::RETRY_AFTER_MS.into()));
                Progress::Waiting
            }
            _ => Progress::Done,
        }
    }

    fn on_response(&mut self, turn: &mut Turn<'_>, index: usize, response: Response) -> Progress {
        self.requests.note_response();
        match (self.purposes[index].clone(), response) {
            (Purpose::Read(key, ids), Response::Versions(done)) => {
                self.queue_deletes(turn, (key, ids), &done.versions);
            }
            (Purpose::Recheck(key, id), Response::Get(done)) if !done.values.is_empty() => {
                let notice = self.notices.entry(key).or_default();
                notice.ids.insert(id);
                notice.is_only_here = true;
            }
            (Purpose::Delete(bucket, key), Response::Error { error })
                if is_of_corruption(&error) =>
            {
                self.queue_overwrite(turn, bucket, key);
            }
            _ => {}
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
