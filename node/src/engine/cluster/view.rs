//! An immutable snapshot of the cluster: members, epoch, buckets and tokens. A change creates a new view.
//!
//! This is the only place that derives a partition's owners and fallbacks from the preference lists and the phase of the epoch.

use std::sync::{Arc, LazyLock};

pub(crate) use kvorum_antientropy::walk::ClassPartition;
use kvorum_protocol::message::{
    ArgumentKind, BucketSettings, Features, MergeRule, Request, RequestError,
};
use kvorum_protocol::{BucketName, ContextKeys, Key, RecordKey};
use kvorum_ring::{ClassId, KeyHash, Layout, NodeId, PartitionId, Preference, Weight, Zone};

use crate::catalog::{self, BucketTable, Catalog, Gossiped, Position, TokenTable};
use crate::engine::cluster::quorum::{Owners, Quorum, ReplicaSets};
use crate::engine::kernel::events::EventKey;
use crate::engine::planted::Planted;
use crate::epoch::{CatalogPhase, Epoch};

/// The settings of an archive, for each replication class: plain values that never expire, with majority quorums.
static ARCHIVE_SETTINGS: LazyLock<Vec<BucketSettings>> = LazyLock::new(|| {
    let settings = |class| BucketSettings { class: ClassId(class), ..BucketSettings::default() };
    (0..=u8::MAX).map(settings).collect()
});

/// A member of the cluster as this node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberView {
    /// The node.
    pub id: NodeId,
    /// Its human-readable name.
    pub name: String,
    /// Its failure domain.
    pub zone: Zone,
    /// Its relative share of the data.
    pub weight: Weight,
    /// The optional features that it advertises.
    pub features: Features,
    /// `host:port` at which peers reach it (UDP).
    pub peer_addr: String,
    /// `host:port` at which clients reach it (TCP and UDP).
    pub client_addr: String,
    /// `host:port` of its administration page.
    pub admin_addr: String,
}

/// The cluster at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterView {
    /// The cluster's name.
    pub cluster_name: String,
    /// Its members, ascending by id.
    pub members: Vec<MemberView>,
    /// Former members, which the epoch lists as gone.
    pub gone: Vec<MemberView>,
    /// The layout, and the phase of any layout change.
    pub epoch: Arc<Epoch>,
    /// The catalog, if this node has one.
    pub catalog: Option<Arc<Catalog>>,
    /// Without a catalog: whether the buckets and tokens come from gossip.
    pub gossiped: Gossiped,
    /// The buckets, from the catalog or else from gossip. Gossip also keeps deleted ones.
    pub buckets: Arc<BucketTable>,
    /// The access tokens.
    pub tokens: TokenTable,
    /// The keys that seal and open clients' contexts.
    pub context_keys: ContextKeys,
}

/// The partition and owners of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Place {
    /// The key under which the record is stored.
    pub(crate) key: RecordKey,
    /// The hash of bucket and key, computed once per request. Contexts contain it too.
    pub(crate) hash: KeyHash,
    /// The result of [`ClusterView::owners`] for the key's partition.
    pub(crate) owners: Owners,
    /// Set only if `owners` is not simply one replica set: during a copy, or if an owner is gone.
    replicas: Option<Box<ReplicaSets>>,
}

impl Place {
    /// The key in the event log.
    pub(crate) fn event_key(&self) -> EventKey {
        EventKey::with_hash(&self.key, self.hash)
    }

    /// The number of owners that quorums refer to.
    pub(crate) fn n(&self) -> usize {
        self.replicas.as_ref().map_or(self.owners.len(), |replicas| replicas.serving.len())
    }

    /// The owners that may coordinate requests. New owners are excluded while they copy, unless no old owner is left: a put at an owner
    /// that lacks the latest version would create a sibling.
    pub(crate) fn coordinators(&self) -> &[NodeId] {
        let Some(replicas) = &self.replicas else { return &self.owners };
        match self.owners.iter().take_while(|node| replicas.serving.contains(node)).count() {
            0 => &self.owners,
            old => &self.owners[..old],
        }
    }

    /// A new quorum that needs `needed` owners.
    pub(crate) fn quorum(&self, needed: usize, reachable: impl Fn(NodeId) -> bool) -> Quorum {
        match &self.replicas {
            None => Quorum::new(needed, &self.owners, reachable),
            Some(replicas) => Quorum::of_replica_sets(needed, replicas, reachable),
        }
    }

    /// Whether the nodes that `counts` selects are a majority of every replica set. Owners that are gone do not lower that majority.
    pub(crate) fn is_majority(
        &self,
        planted: Option<Planted>,
        counts: impl Fn(NodeId) -> bool,
    ) -> bool {
        let of =
            |owners: &Owners| 2 * owners.iter().filter(|it| counts(**it)).count() > owners.len();
        match self.replicas.as_deref() {
            None => of(&self.owners),
            Some(ReplicaSets { serving, next, .. }) if next.is_empty() => of(serving),
            Some(ReplicaSets { serving, next, .. }) => {
                (of(serving) || Planted::NewOwnersOnly.is_armed(planted))
                    && (of(next) || Planted::OldOwnersOnly.is_armed(planted))
            }
        }
    }

    /// For a planted bug: also requires a quorum among `next`, as if they were the owners in a new layout.
    pub(crate) fn piled_up(self, next: Owners) -> Place {
        let replicas = ReplicaSets { serving: self.owners, next, gone: Owners::new() };
        Place { owners: replicas.owners(), replicas: Some(Box::new(replicas)), ..self }
    }
}

impl ClusterView {
    /// The active layout. While data is copied for a new layout, this is the old one.
    pub fn layout(&self) -> &Arc<Layout> {
        &self.epoch.layout
    }

    /// The same cluster in another epoch.
    pub fn with_epoch(&self, epoch: Arc<Epoch>) -> ClusterView {
        let mut all: Vec<MemberView> = self.members.iter().chain(&self.gone).cloned().collect();
        all.sort_by_key(|member| member.id);
        let (gone, members) = all.into_iter().partition(|member| epoch.gone.contains(&member.id));
        ClusterView { members, gone, epoch, ..self.clone() }
    }

    /// Takes the buckets and tokens from a catalog, if there is one.
    pub fn with_catalog(mut self, catalog: Option<Arc<Catalog>>) -> ClusterView {
        if let Some(catalog) = &catalog {
            self.buckets = catalog.buckets.clone();
            self.tokens.entries = catalog.tokens.clone();
        }
        ClusterView { catalog, ..self }
    }

    /// The position of the catalog.
    pub fn position(&self) -> Position {
        self.catalog.as_ref().map(|catalog| catalog.position).unwrap_or_default()
    }

    /// Whether buckets and tokens are changed by gossip, as in earlier releases. Nobody can then confirm that this view is current.
    pub fn uses_gossip(&self) -> bool {
        self.epoch.catalog == CatalogPhase::Absent && self.gossiped != Gossiped::No
    }

    /// Whether this node has neither a catalog nor buckets from gossip. Either the cluster is new, or this node and the peers that it
    /// reaches have lost their disks.
    pub(crate) fn may_be_new(&self) -> bool {
        self.epoch.catalog == CatalogPhase::Absent && !self.uses_gossip()
    }

    /// Whether this node has no catalog and knows no other member. Its empty view then counts as current.
    pub(crate) fn is_new_and_alone(&self) -> bool {
        self.may_be_new() && self.members.len() == 1
    }

    /// Gives a client's request the name under which its bucket's records are stored, and returns the bucket's settings. From then on the
    /// request stays with that generation. A name that is unknown here is left to the engine, which asks a majority.
    ///
    /// # Errors
    /// [`RequestError::NoSuchBucket`] if the request names a generation that has been removed, or an archive.
    pub fn resolve(&self, request: &mut Request) -> Result<Option<&BucketSettings>, RequestError> {
        let Some(name) = request.bucket_mut() else { return Ok(None) };
        match catalog::find_bucket(&self.buckets, name) {
            Some((stored, settings)) => {
                if name != stored {
                    *name = stored.clone();
                }
                Ok(Some(settings))
            }
            None if name.is_archive() || name.generation().is_some() && self.is_removed(name) => {
                Err(RequestError::NoSuchBucket)
            }
            None => Ok(None),
        }
    }

    /// Looks up a current member.
    pub fn member(&self, node: NodeId) -> Option<&MemberView> {
        let place = self.members.binary_search_by_key(&node, |member| member.id);
        place.ok().map(|place| &self.members[place])
    }

    /// The name of a current or former member. Falls back to the id for an unknown node.
    pub fn name_of(&self, node: NodeId) -> String {
        let member = self.members.iter().chain(&self.gone).find(|member| member.id == node);
        member.map_or_else(|| node.to_string(), |member| member.name.clone())
    }

    /// The settings for the records under a name, which may be an archive's.
    pub(crate) fn bucket(&self, name: &BucketName) -> Result<&BucketSettings, RequestError> {
        if let Some(settings) = self.buckets.get(name) {
            return Ok(settings);
        }
        let class = self.in_catalog(name).ok_or(RequestError::NoSuchBucket)?.class;
        Ok(&ARCHIVE_SETTINGS[usize::from(class.0)])
    }

    /// The catalog's entry for a bucket or its archive. An archive is closed and removed together with its bucket.
    pub(crate) fn in_catalog(&self, name: &BucketName) -> Option<&BucketSettings> {
        self.buckets.get(name).or_else(|| self.buckets.get(&*name.in_catalog()))
    }

    /// Whether a bucket exists and has the rule `consensus`.
    pub(crate) fn is_consensus(&self, name: &BucketName) -> bool {
        self.buckets.get(name).is_some_and(|settings| settings.rule == MergeRule::Consensus)
    }

    /// Whether the catalog has removed a bucket, so that its records are dropped.
    pub(crate) fn is_removed(&self, name: &BucketName) -> bool {
        self.catalog.as_ref().is_some_and(|catalog| catalog.has_removed(name))
    }

    /// Whether a bucket accepts no more writes: it is closed or removed.
    pub(crate) fn is_ending(&self, name: &BucketName) -> bool {
        self.in_catalog(name).map_or_else(|| self.is_removed(name), catalog::is_closed)
    }

    /// The revision of a bucket's settings, if the bucket is known.
    pub(crate) fn revision_of(&self, name: &BucketName) -> Option<u64> {
        self.in_catalog(name).map(catalog::revision_of)
    }

    /// Whether a bucket was changed or removed after this revision of the catalog.
    pub(crate) fn has_changed_since(&self, name: &BucketName, revision: u64) -> bool {
        self.position().revision > revision
            && self.revision_of(name).map_or_else(|| self.is_removed(name), |own| own > revision)
    }

    /// Whether a bucket was closed or removed after this revision of the catalog.
    pub(crate) fn has_ended_since(&self, name: &BucketName, revision: u64) -> bool {
        self.has_changed_since(name, revision) && self.is_ending(name)
    }

    /// The buckets that clients can use.
    pub(crate) fn live_buckets(&self) -> impl Iterator<Item = (&BucketName, &BucketSettings)> {
        self.buckets.iter().filter(|(_, settings)| !settings.is_deleted())
    }

    /// Fails unless every member supports these features. A node without large values would return an open upload as an empty value, and
    /// its next put would end the upload. A node without value metadata would silently drop it.
    pub(crate) fn knows(&self, features: Features) -> Result<(), RequestError> {
        let is_old = |member: &&MemberView| !member.features.contains(features);
        let old = self.members.iter().find(is_old);
        old.map_or(Ok(()), |old| Err(RequestError::OldNode { node: old.name.clone() }))
    }

    /// Fails unless every member enforces locks, quotas and encryption, and no earlier release can return. The catalog shuts those out.
    pub(crate) fn check_protects(&self) -> Result<(), RequestError> {
        self.knows(Features::PROTECT)?;
        match self.uses_gossip() {
            true => {
                Err(RequestError::InvalidArgument { argument: ArgumentKind::UnfinishedUpgrade })
            }
            false => Ok(()),
        }
    }

    /// The partition and owners of a key. Fails if the bucket does not exist.
    pub(crate) fn place(&self, bucket: &BucketName, key: &Key) -> Result<Place, RequestError> {
        let class = self.bucket(bucket)?.class;
        let hash = KeyHash::of(bucket.as_bytes(), key.as_bytes());
        let partition = self.layout().partitions().partition_of(hash);
        let key = RecordKey::hashed(class, partition, bucket.clone(), key.clone());
        self.place_of(key, hash).ok_or(RequestError::WrongLayout)
    }

    /// The storage key for a client's key. Fails if the bucket does not exist.
    pub(crate) fn record_key(
        &self,
        bucket: &BucketName,
        key: &Key,
    ) -> Result<RecordKey, RequestError> {
        Ok(self.place(bucket, key)?.key)
    }

    /// The placement of a record. `None` if its class or partition does not exist.
    pub(crate) fn place_of(&self, key: RecordKey, hash: KeyHash) -> Option<Place> {
        if self.epoch.target().is_none() && self.epoch.gone.is_empty() {
            let owners = owners_in(self.layout(), key.class, key.partition);
            return (!owners.is_empty()).then_some(Place { key, hash, owners, replicas: None });
        }
        let replicas = self.replica_sets(key.class, key.partition);
        match (replicas.serving.is_empty(), replicas.next.is_empty() && replicas.gone.is_empty()) {
            (true, _) => None,
            (_, true) => Some(Place { key, hash, owners: replicas.serving, replicas: None }),
            _ => Some(Place {
                key,
                hash,
                owners: replicas.owners(),
                replicas: Some(Box::new(replicas)),
            }),
        }
    }

    /// The replica sets of a partition in the active layouts.
    pub(crate) fn replica_sets(&self, class: ClassId, partition: PartitionId) -> ReplicaSets {
        let list = |layout: &Arc<Layout>| owners_in(layout, class, partition);
        let (serving, next) =
            (list(self.layout()), self.epoch.target().map(list).unwrap_or_default());
        let gone = serving.iter().chain(&next).filter(|node| self.epoch.gone.contains(node));
        ReplicaSets { gone: gone.copied().collect(), serving, next }
    }

    /// The owners of a partition in preference order, old before new, without those that are gone. Empty if the class or partition does not
    /// exist.
    pub(crate) fn owners(&self, class: ClassId, partition: PartitionId) -> Owners {
        self.replica_sets(class, partition).owners()
    }

    /// The fallbacks of a partition in preference order. Empty if every node is an owner.
    pub(crate) fn fallbacks(&self, class: ClassId, partition: PartitionId) -> Owners {
        self.others(self.epoch.target(), class, partition)
    }

    /// The fallbacks that may coordinate a request. Those of a new layout must not begin an upload: the whole old preference list could
    /// still be in the previous epoch, find no record of the upload, and let fragment GC remove its fragments.
    pub(crate) fn coordinating_fallbacks(&self, place: &Place, request: &Request) -> Owners {
        let target = self.epoch.target().filter(|_| !matches!(request, Request::BeginUpload(_)));
        self.others(target, place.key.class, place.key.partition)
    }

    /// The non-owners that may hold records of a partition: fallbacks, and nodes that have yet to hand over.
    pub(crate) fn holders(&self, class: ClassId, partition: PartitionId) -> Owners {
        self.others(self.epoch.other(), class, partition)
    }

    /// The nodes in the preference lists of the active layout and of `second` that are neither owners nor gone.
    fn others(
        &self,
        second: Option<&Arc<Layout>>,
        class: ClassId,
        partition: PartitionId,
    ) -> Owners {
        let layouts = std::iter::once(self.layout()).chain(second);
        let replicas = layouts.filter_map(|layout| layout.preference(class, partition));
        let mut others = Owners::new();
        for node in replicas.flat_map(|list| list.nodes()) {
            let is_other = !self.owns(node, class, partition) && !self.epoch.gone.contains(&node);
            if is_other && !others.contains(&node) {
                others.push(node);
            }
        }
        others
    }

    /// Whether a partition has fallbacks in either layout of the epoch.
    pub(crate) fn has_fallbacks(&self, class: ClassId, partition: PartitionId) -> bool {
        let mut layouts = std::iter::once(self.layout()).chain(self.epoch.other());
        let has = |list: Preference<'_>| list.fallbacks().len() > 0;
        layouts.any(|layout| layout.preference(class, partition).is_some_and(has))
    }

    /// Whether a node is a fallback of a partition.
    pub(crate) fn is_fallback(&self, node: NodeId, class: ClassId, partition: PartitionId) -> bool {
        self.fallbacks(class, partition).contains(&node)
    }

    /// Whether a node owns a partition in an active layout, even if the node is gone.
    pub(crate) fn owns(&self, node: NodeId, class: ClassId, partition: PartitionId) -> bool {
        let mut layouts = std::iter::once(self.layout()).chain(self.epoch.target());
        layouts
            .any(|layout| layout.preference(class, partition).is_some_and(|it| it.is_owner(node)))
    }

    /// Whether a node is a former owner of a partition, and so may still have records to hand over.
    pub(crate) fn has_owned(&self, node: NodeId, class: ClassId, partition: PartitionId) -> bool {
        let list = self.epoch.former().and_then(|former| former.preference(class, partition));
        list.is_some_and(|list| list.is_owner(node)) && !self.owns(node, class, partition)
    }

    /// Whether any member may have the last copies of a partition during a copy: all its owners are gone, so the new owners of a cancelled
    /// change could not hand their records back.
    pub(crate) fn is_orphaned(&self, (class, partition): ClassPartition) -> bool {
        let Some(target) = self.epoch.target() else { return false };
        // A cancelled layout uses up its version.
        let follows_cancel = target.name().version > self.layout().name().version + 1;
        let is_gone = |owner: &NodeId| self.epoch.gone.contains(owner);
        follows_cancel && owners_in(self.layout(), class, partition).iter().all(is_gone)
    }

    /// All partitions of all classes.
    pub(crate) fn partitions(&self) -> impl Iterator<Item = ClassPartition> + '_ {
        self.layout().classes().flat_map(|class| {
            self.layout().partitions().partitions().map(move |partition| (class.id(), partition))
        })
    }
}

/// The owners of a partition in one layout. Empty if the class or partition does not exist.
fn owners_in(layout: &Layout, class: ClassId, partition: PartitionId) -> Owners {
    let mut owners = Owners::new();
    for owner in layout.preference(class, partition).iter().flat_map(Preference::owners) {
        owners.push(owner);
    }
    owners
}
