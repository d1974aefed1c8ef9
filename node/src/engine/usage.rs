//! The usage of buckets, and their quotas.
//!
//! Each store counts what it holds. The reachable member with the lowest id *collects* these counters (`usage/collect.rs`): every second
//! for the buckets that have a quota, and rarely for all, as metrics. It sends the totals to all members. A member that gets none for
//! three seconds collects itself.
//!
//! The node that receives a write from a client adds three numbers: the last total, the writes that it has admitted since that total was
//! counted, and the write itself. It refuses the write if they exceed the quota. So no write waits for another node, and a bucket can
//! overshoot its quota by what the other nodes admit until the next totals arrive.
//!
//! Deletes, aborts, finishes, edits of versions and replication are never refused.

mod collect;
mod report;

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_protocol::message::{Features, QuotaKind, Usage};
use kvorum_protocol::{BucketName, Request, RequestError};
use kvorum_ring::{LayoutName, NodeId};
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{Now, Token, UsageShare};

pub(crate) use self::collect::Collect;
use crate::catalog::Position;
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::{ClusterView, Engine};
use crate::limits;
use crate::peer_message::PeerMessage;

/// Usage by the names under which the buckets' records are stored.
pub type UsageTable = BTreeMap<BucketName, Usage>;

/// What a node knows about usage.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usages {
    /// The interval between collections for quotas. 0 disables all collections that no client asks for.
    every_ms: u64,
    /// The last totals of the buckets that have a quota.
    totals: UsageTable,
    /// The writes that this node has admitted since those totals were counted, and since it last reported its own counters.
    admitted: UsageTable,
    admitted_since_report: UsageTable,
    /// When the totals arrived, in monotonic nanoseconds.
    totals_ns: Option<u64>,
    /// The totals of all buckets, while this node is the collector.
    all_totals: Option<Arc<UsageTable>>,
    /// This node's share of the bytes of open uploads.
    upload_bytes: BTreeMap<BucketName, u64>,
    /// The members in the order in which they report partitions.
    reporters: Vec<NodeId>,
    /// The partitions that this node has reported last, with the layout and the order that have given them.
    share: Option<(LayoutName, Vec<NodeId>, UsageShare)>,
    /// Since when this node has reached a majority of the members.
    connected_since_ns: Option<u64>,
    /// Whether any bucket has a quota, as of this position of the catalog.
    has_quotas: (Position, bool),
    /// The last collection that no client has asked for, which may have ended, and when it began.
    collection: Option<(Token, u64)>,
    /// When the totals of all buckets are due.
    all_due_ns: u64,
    /// When the next collection is due.
    next_ns: Option<u64>,
}

impl Usages {
    pub(crate) fn new(every_ms: u64) -> Usages {
        Usages { every_ms, ..Usages::default() }
    }

    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.next_ns
    }

    pub(crate) fn set_upload_bytes(&mut self, bytes: BTreeMap<BucketName, u64>) {
        self.upload_bytes = bytes;
    }

    /// Takes the totals of a collection. They include what this node had admitted when it was asked for its counters.
    pub(crate) fn set_totals(&mut self, now: Now, totals: UsageTable) {
        self.totals = totals;
        self.admitted = self.admitted_since_report.clone();
        self.totals_ns = Some(now.mono_ns);
    }

    /// Fails if a bucket has no room for `growth` under its quota.
    pub(crate) fn check_room(
        &self,
        view: &ClusterView,
        bucket: &BucketName,
        growth: Usage,
    ) -> Result<(), RequestError> {
        let Some(quota) = view.buckets.get(bucket).and_then(|settings| settings.quota) else {
            return Ok(());
        };
        let of = |table: &UsageTable| table.get(bucket).copied().unwrap_or_default();
        let after = of(&self.totals).plus(of(&self.admitted)).plus(growth);
        if let Some(limit) = quota.bytes.filter(|limit| after.quota_bytes() > *limit) {
            return Err(RequestError::QuotaExceeded { what: QuotaKind::Bytes, limit });
        }
        // The pieces of an upload add no version, so an upload that has begun can be completed.
        match quota.versions.filter(|limit| growth.versions > 0 && after.versions > *limit) {
            Some(limit) => Err(RequestError::QuotaExceeded { what: QuotaKind::Versions, limit }),
            None => Ok(()),
        }
    }

    /// Whether a bucket has no room for even an empty version.
    pub(crate) fn is_full(&self, view: &ClusterView, bucket: &BucketName) -> bool {
        self.check_room(view, bucket, versions(1, 0)).is_err()
    }

    fn connected_ms(&self, now: Now) -> u64 {
        self.connected_since_ns.map_or(0, |since_ns| (now.mono_ns - since_ns) / NS_PER_MS)
    }
}

fn versions(count: usize, bytes: usize) -> Usage {
    Usage { versions: count as u64, bytes: bytes as u64, ..Usage::default() }
}

/// The most that a request adds to its bucket; `None` if it is never refused. A put may replace a value, but that is not known here.
fn growth(request: &Request, planted: Option<Planted>) -> Option<Usage> {
    Some(match request.bare() {
        Request::Put(put) => versions(1, put.value.len()),
        Request::BatchPut(batch) => {
            versions(batch.items.len(), batch.items.iter().map(|item| item.value.len()).sum())
        }
        Request::Update(update) if !update.change.removes() => versions(1, 0),
        Request::BeginUpload(_) => versions(1, 0),
        Request::PutPiece(piece) => versions(0, piece.bytes.len()),
        Request::PutFragment(fragment) => {
            versions(0, fragment.piece_length as usize / fragment.place.coding.fragments().max(1))
        }
        Request::Delete(_) if Planted::QuotaRefusesDeletes.is_armed(planted) => versions(1, 0),
        _ => return None,
    })
}

impl Engine {
    /// Counts a client's request towards the quota of its bucket. The engine does that for its own requests; call this for the others.
    ///
    /// # Errors
    /// [`RequestError::QuotaExceeded`].
    pub fn admit_to_quota(&mut self, request: &Request) -> Result<(), RequestError> {
        let (_, has_quotas) = self.usages.has_quotas;
        let Some(bucket) = request.bucket().filter(|_| has_quotas) else { return Ok(()) };
        let has_quota = self.view.buckets.get(bucket).is_some_and(|it| it.quota.is_some());
        let Some(growth) = growth(request, self.options.planted).filter(|_| has_quota) else {
            return Ok(());
        };
        self.usages.check_room(&self.view, bucket, growth)?;
        if Planted::QuotaIgnoresAdmitted.is_armed(self.options.planted) {
            return Ok(());
        }
        for table in [&mut self.usages.admitted, &mut self.usages.admitted_since_report] {
            let admitted = table.entry(bucket.detached()).or_default();
            *admitted = admitted.plus(growth);
        }
        Ok(())
    }

    /// The usage of all buckets, if this node is the one that collects it.
    pub fn collected_usage(&self) -> Option<Arc<UsageTable>> {
        self.usages.all_totals.clone()
    }

    pub(super) fn handle_usage_message(
        &mut self,
        now: Now,
        from: (NodeId, u64),
        message: PeerMessage,
    ) {
        match message {
            PeerMessage::AskUsage { round, reporters, of_all } => {
                self.report_usage(now, from, (round, of_all), reporters);
            }
            PeerMessage::UsageTotals { totals } => {
                let totals = totals.into_iter().map(|(name, usage)| (name.detached(), usage));
                self.usages.set_totals(now, totals.collect());
            }
            _ => {}
        }
    }

    /// Call this when a peer has come or gone.
    pub(super) fn note_connections(&mut self, now: Now) {
        let has_majority = 2 * (self.peers.all_up().len() + 1) > self.view.members.len();
        let since_ns = self.usages.connected_since_ns.unwrap_or(now.mono_ns);
        self.usages.connected_since_ns = has_majority.then_some(since_ns);
        self.usages.next_ns = None;
    }

    /// Starts a collection if one is due.
    pub(super) fn start_usage_collection(&mut self, now: Now) {
        let position = self.view.position();
        if self.usages.has_quotas.0 != position {
            let has_quotas = self.view.buckets.values().any(|settings| settings.quota.is_some());
            self.usages.has_quotas = (position, has_quotas);
            self.usages.next_ns = None;
        }
        let every_ms = self.usages.every_ms;
        if every_ms == 0 || self.usages.next_ns.is_some_and(|next_ns| now.mono_ns < next_ns) {
            return;
        }
        let is_collector = self.peers.all_up().iter().all(|peer| *peer > self.me);
        if !is_collector {
            (self.usages.all_totals, self.usages.all_due_ns) = (None, 0);
        }
        let is_running = self.usages.collection.is_some_and(|(token, _)| self.machines.has(token));
        let due_ns = self.usage_due_ns(is_collector);
        if due_ns > now.mono_ns {
            self.usages.next_ns =
                Some(due_ns.min(now.after_ms(limits::ALL_USAGE_EVERY * every_ms)));
            return;
        }
        self.usages.next_ns = Some(now.after_ms(every_ms));
        if is_running || self.view.knows(Features::PROTECT).is_err() {
            return;
        }
        let of_all = is_collector && self.usages.all_due_ns <= now.mono_ns;
        if of_all {
            self.usages.all_due_ns = now.after_ms(limits::ALL_USAGE_EVERY * every_ms);
        }
        let collect = Collect::for_members(of_all, now.after_ms(limits::USAGE_DEADLINE_MS));
        let token = self.start(now, Box::new(collect), None, Kind::Background);
        self.usages.collection = Some((token, now.mono_ns));
    }

    /// When this node has to collect next, in monotonic nanoseconds.
    fn usage_due_ns(&self, is_collector: bool) -> u64 {
        let Usages { every_ms, totals_ns, collection, all_due_ns, has_quotas, .. } = self.usages;
        let after = |at_ns: Option<u64>, intervals: u64| {
            at_ns.map_or(0, |at_ns| at_ns + intervals * every_ms * NS_PER_MS)
        };
        let again_ns = after(collection.map(|(_, began_ns)| began_ns), 1);
        match (is_collector, has_quotas.1) {
            (true, true) => again_ns,
            (true, false) => all_due_ns,
            (false, true) => again_ns.max(after(totals_ns, limits::MISSED_USAGE_TOTALS)),
            (false, false) => u64::MAX,
        }
    }
}
