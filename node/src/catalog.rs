//! The catalog: the cluster's buckets and access tokens. All members agree on one catalog for each *revision*.
//!
//! The Paxos that chooses epochs also chooses the catalog's *edits*, in one sequence. An edit does not change the epoch, so it interrupts
//! no request for another bucket. A node adopts an epoch only together with all earlier edits. Cassandra and ScyllaDB also keep schema and
//! topology in one log.
//!
//! **Generations.** A bucket's generation is the revision that created it. Its records are stored under its name and generation, such as
//! `photos#17`, so a new bucket inherits nothing from a deleted one. `default` and imported buckets have generation 0 and no suffix.
//!
//! **Ids.** A catalog has a random id. If most members lose their disks, they may start a second catalog. Nodes with different catalogs
//! treat each other as down, so that neither drops the other's records.
//!
//! This module defines the values. `catalog/intent.rs` validates changes, and the engine chooses edits (`engine/catalog/`).

pub(crate) mod intent;
mod tokens;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use kvorum_protocol::codec::{DecodeError, Reader, Wire, Writer};
use kvorum_protocol::message::{BucketRevision, Quota};
use kvorum_protocol::{BucketName, BucketSettings, MergeRule, TokenId, wire_enum, wire_struct};
use kvorum_ring::ClassId;

use crate::limits;

pub use intent::new_settings;
pub use tokens::{TokenEntry, TokenRevocation, TokenTable};

/// Buckets by the names under which their records are stored.
pub type BucketTable = BTreeMap<BucketName, BucketSettings>;

/// The bucket that every cluster has.
pub const DEFAULT_BUCKET: &str = "default";

/// A forced recovery continues at the next multiple of this, above every revision that the lost nodes may have chosen.
const RECOVERY_STEP: u64 = 1 << 32;

/// Which catalog a node has adopted, and how far. The default stands for no catalog.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Position {
    /// The catalog's id.
    pub id: u32,
    /// Its revision, from 1.
    pub revision: u64,
}

impl Position {
    /// Whether the catalog began with the buckets and tokens of an earlier release. The lowest bit of the id says so.
    pub(crate) fn is_imported(self) -> bool {
        self.id & 1 == 1
    }
}

/// Whether a node's buckets and tokens come from gossip, where earlier releases kept them. It has no meaning once there is a catalog.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Gossiped {
    /// No earlier release is known to have run in this cluster.
    No,
    /// They do, and they can be changed.
    Changing,
    /// They do, and this node has stopped changing them, so that they can be imported.
    Frozen,
}

/// One agreed state of the buckets and tokens.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Catalog {
    /// Its id and revision.
    pub position: Position,
    /// The lowest generation that this catalog accounts for. Records of earlier ones are never dropped.
    first_generation: u64,
    /// The buckets, each with its [`BucketRevision`].
    pub buckets: Arc<BucketTable>,
    /// The valid tokens, and the latest revoked or expired ones.
    pub tokens: Arc<BTreeMap<TokenId, Arc<TokenEntry>>>,
    /// The latest creation time of a bucket. The next one is later, because S3 configurations are stored under that time.
    created_ms: u64,
    /// The highest revision of any key in a removed `consensus` bucket. New keys start above it, so fencing tokens keep increasing.
    pub floor: u64,
    /// The latest creation time of a forgotten token. Earlier creations are refused, so a late retry revives no token.
    token_horizon_ms: Option<u64>,
    /// A token for S3 has been forgotten. Gateways of earlier releases would keep honouring it if they had missed its revocation.
    pub has_forgotten_s3_key: bool,
    /// The buckets that have or once had W = 1. A node that is cut off may still acknowledge their writes alone.
    pub(crate) single_copy_buckets: Arc<BTreeSet<BucketName>>,
    /// The quotas of deleted buckets, by their plain names. Otherwise a team could shed its quota by creating its bucket again.
    former_quotas: Arc<BTreeMap<BucketName, Quota>>,
    recent: RecentEdits,
}

/// The latest edits, for peers that lag. They are not part of the catalog's value: they are neither compared nor encoded.
#[derive(Clone, Debug, Default)]
struct RecentEdits(VecDeque<Arc<Edit>>);

impl PartialEq for RecentEdits {
    fn eq(&self, _other: &RecentEdits) -> bool {
        true
    }
}

impl Eq for RecentEdits {}

wire_struct! {
    /// The step from one revision of the catalog to the next.
    pub struct Edit {
        /// The new revision.
        pub revision: u64,
        /// The token of the proposing machine, by which it tells its own edit from an equal one.
        pub proposer: u64,
        /// What changes.
        pub changes: Vec<Change>,
    }
}

wire_enum! {
    /// A change of one entry.
    pub enum Change {
        /// Creates or replaces a bucket.
        1 = SetBucket {
            /// The name under which its records are stored.
            name: BucketName,
            /// All of its settings, with their revision.
            settings: BucketSettings,
        },
        /// Removes a bucket. Its records are then dropped.
        2 = RemoveBucket {
            /// The name under which its records are stored.
            name: BucketName,
            /// The highest revision of its keys.
            floor: u64,
        },
        /// Creates a token, or records its revocation.
        3 = SetToken {
            /// The token.
            id: TokenId,
            /// Its entry.
            entry: Arc<TokenEntry>,
        },
        /// Forgets a revoked or expired token.
        4 = ForgetToken {
            /// The token.
            id: TokenId,
        },
    }
}

wire_enum! {
    /// Brings a copy of the catalog up to date.
    pub enum Update {
        /// Consecutive edits.
        1 = Edits {
            /// The revision before the first edit.
            after: u64,
            /// The edits. Without any, the update only states a revision.
            edits: Vec<Arc<Edit>>,
        },
        /// The whole catalog.
        2 = Snapshot {
            /// The catalog.
            catalog: Arc<Catalog>,
        },
    }
}

impl Update {
    /// The catalog after this update. `None` if `held` is another catalog, or lacks earlier edits.
    pub fn applied_to(&self, held: Option<&Arc<Catalog>>) -> Option<Arc<Catalog>> {
        match (self, held) {
            (Update::Snapshot { catalog }, None) => Some(catalog.clone()),
            (Update::Snapshot { catalog }, Some(held)) => {
                let is_newer = catalog.position.revision > held.position.revision;
                let newest = if is_newer { catalog } else { held };
                (catalog.position.id == held.position.id).then(|| newest.clone())
            }
            (Update::Edits { after, edits }, Some(held)) if *after <= held.position.revision => {
                let mut catalog = held.clone();
                for edit in edits {
                    if edit.revision == catalog.position.revision + 1 {
                        Arc::make_mut(&mut catalog).apply(edit);
                    }
                }
                Some(catalog)
            }
            (Update::Edits { .. }, _) => None,
        }
    }
}

impl Catalog {
    /// The catalog of a new cluster. Its buckets get generations above `first_revision`.
    pub fn new(random: u32, first_revision: u64) -> Catalog {
        let default = (DEFAULT_BUCKET.parse().expect("a bucket name"), BucketSettings::default());
        let position = Position { id: random & !1 | 2, revision: first_revision };
        Catalog::with(position, first_revision, &[default].into(), Arc::default())
    }

    /// The first catalog of an upgraded cluster, with the buckets and tokens that gossip has kept.
    pub fn imported(random: u32, buckets: &BucketTable, tokens: &TokenTable) -> Catalog {
        Catalog::with(Position { id: random | 1, revision: 1 }, 0, buckets, tokens.entries.clone())
    }

    fn with(
        position: Position,
        first_generation: u64,
        buckets: &BucketTable,
        tokens: Arc<BTreeMap<TokenId, Arc<TokenEntry>>>,
    ) -> Catalog {
        let revision =
            BucketRevision { catalog: position.id, generation: 0, number: 0, is_closed: false };
        let mut buckets = buckets.clone();
        buckets.retain(|_, settings| !settings.is_deleted());
        buckets.values_mut().for_each(|settings| settings.revision = Some(revision));
        let states = buckets.values().filter_map(|settings| settings.state);
        let single_copy = buckets.iter().filter(|(_, settings)| writes_single_copy(settings));
        Catalog {
            single_copy_buckets: Arc::new(single_copy.map(|(name, _)| name.clone()).collect()),
            position,
            first_generation,
            created_ms: states.map(|state| state.created_ms).max().unwrap_or(0),
            buckets: Arc::new(buckets),
            tokens,
            floor: 0,
            token_horizon_ms: None,
            has_forgotten_s3_key: false,
            former_quotas: Arc::default(),
            recent: RecentEdits::default(),
        }
    }

    fn apply(&mut self, edit: &Arc<Edit>) {
        for change in &edit.changes {
            match change {
                Change::SetBucket { name, settings } => {
                    let created_ms = settings.state.unwrap_or_default().created_ms;
                    self.created_ms = self.created_ms.max(created_ms);
                    Arc::make_mut(&mut self.buckets).insert(name.clone(), settings.clone());
                    if self.former_quotas.contains_key(&*name.plain()) {
                        Arc::make_mut(&mut self.former_quotas).remove(&*name.plain());
                    }
                    if writes_single_copy(settings) {
                        Arc::make_mut(&mut self.single_copy_buckets).insert(name.clone());
                    }
                }
                Change::RemoveBucket { name, floor } => {
                    self.floor = self.floor.max(*floor);
                    let removed = Arc::make_mut(&mut self.buckets).remove(name);
                    if let Some(quota) = removed.and_then(|settings| settings.quota) {
                        Arc::make_mut(&mut self.former_quotas)
                            .insert(name.plain().detached(), quota);
                    }
                    Arc::make_mut(&mut self.single_copy_buckets).remove(name);
                }
                Change::SetToken { id, entry } => {
                    Arc::make_mut(&mut self.tokens).insert(*id, entry.clone());
                }
                Change::ForgetToken { id } => self.forget_token(*id),
            }
        }
        self.position.revision = edit.revision;
        if self.recent.0.len() == limits::RECENT_EDITS {
            self.recent.0.pop_front();
        }
        self.recent.0.push_back(edit.clone());
    }

    fn forget_token(&mut self, id: TokenId) {
        if let Some(entry) = Arc::make_mut(&mut self.tokens).remove(&id) {
            self.token_horizon_ms = self.token_horizon_ms.max(Some(entry.terms.created_at_ms));
            self.has_forgotten_s3_key |= entry.scope.s3.is_some();
        }
    }

    /// The same entries after a forced recovery.
    pub(crate) fn recovered(&self) -> Catalog {
        let revision = (self.position.revision / RECOVERY_STEP + 1) * RECOVERY_STEP;
        let position = Position { revision, ..self.position };
        Catalog { position, recent: RecentEdits::default(), ..self.clone() }
    }

    /// The edit that made a revision, if it is recent.
    pub(crate) fn edit(&self, revision: u64) -> Option<&Arc<Edit>> {
        self.recent.0.iter().rev().find(|edit| edit.revision == revision)
    }

    /// What a copy at `position` lacks: the edits since then if they are recent, and otherwise everything.
    pub fn update_from(self: &Arc<Catalog>, position: Position) -> Update {
        let after = position.revision.min(self.position.revision);
        let missing = self.position.revision - after;
        if position.id != self.position.id || missing > self.recent.0.len() as u64 {
            return Update::Snapshot { catalog: self.clone() };
        }
        let edits = self.recent.0.iter().filter(|edit| edit.revision > after);
        Update::Edits { after, edits: edits.cloned().collect() }
    }

    /// The buckets of an earlier state that this catalog has removed.
    pub(crate) fn removed_from(&self, before: &BucketTable) -> Vec<(BucketName, ClassId)> {
        // Both tables are sorted, so one pass finds the difference.
        let mut names = self.buckets.keys().peekable();
        let mut removed = Vec::new();
        for (name, settings) in before {
            while names.next_if(|held| *held < name).is_some() {}
            if names.peek() != Some(&name) && self.has_removed(name) {
                removed.push((name.clone(), settings.class));
                if settings.rule == MergeRule::Consensus {
                    removed.push((name.archive(), settings.class));
                }
            }
        }
        removed
    }

    /// Whether records under this name belong to a bucket that has been removed. That is final. A later generation is merely unknown.
    pub fn has_removed(&self, stored: &BucketName) -> bool {
        let stored = &*stored.in_catalog();
        let known = self.first_generation..=self.position.revision;
        !self.buckets.contains_key(stored) && known.contains(&stored.generation().unwrap_or(0))
    }

    /// Whether records under this name belong to a lost catalog, which the operator has replaced with this one.
    pub fn is_of_lost_catalog(&self, stored: &BucketName) -> bool {
        let stored = &*stored.in_catalog();
        let has_replaced_one = self.first_generation > 1;
        has_replaced_one
            && !self.buckets.contains_key(stored)
            && stored.generation().unwrap_or(0) < self.first_generation
    }
}

/// Looks up a bucket by a client's name for it, with or without a generation. Returns the name under which its records are stored.
pub(crate) fn find_bucket<'a>(
    buckets: &'a BucketTable,
    name: &BucketName,
) -> Option<(&'a BucketName, &'a BucketSettings)> {
    // The mark of a generation sorts below every character of a name, so no other bucket comes in between.
    let (stored, settings) = buckets.range::<BucketName, _>(&*name.plain()..).next()?;
    let is_meant = stored.has_same_plain_name(name)
        && name.generation().is_none_or(|it| it == stored.generation().unwrap_or(0));
    (is_meant && !settings.is_deleted()).then_some((stored, settings))
}

/// The revision of a bucket's settings; 0 without a catalog.
pub(crate) fn revision_of(settings: &BucketSettings) -> u64 {
    settings.revision.map_or(0, |revision| revision.number)
}

/// Whether one copy is a write quorum under these settings.
fn writes_single_copy(settings: &BucketSettings) -> bool {
    settings.w == Some(1) || settings.n() == Some(1)
}

/// Whether a deletion has closed a bucket.
pub(crate) fn is_closed(settings: &BucketSettings) -> bool {
    settings.revision.is_some_and(|revision| revision.is_closed)
}

wire_struct! {
    /// A catalog on the wire and on disk.
    struct Encoded {
        id: u32,
        revision: u64,
        first_generation: u64,
        buckets: Vec<(BucketName, BucketSettings)>,
        tokens: Vec<(TokenId, Arc<TokenEntry>)>,
        created_ms: u64,
        floor: u64,
        token_horizon_ms: Option<u64>,
        has_forgotten_s3_key: bool,
        single_copy_buckets: Vec<BucketName> = Vec::new(),
        former_quotas: Vec<(BucketName, Quota)> = Vec::new(),
    }
}

impl Wire for Catalog {
    fn write(&self, writer: &mut Writer<'_>) {
        let encoded = Encoded {
            id: self.position.id,
            revision: self.position.revision,
            first_generation: self.first_generation,
            buckets: BucketTable::clone(&self.buckets).into_iter().collect(),
            tokens: self.tokens.iter().map(|(id, entry)| (*id, entry.clone())).collect(),
            created_ms: self.created_ms,
            floor: self.floor,
            token_horizon_ms: self.token_horizon_ms,
            has_forgotten_s3_key: self.has_forgotten_s3_key,
            single_copy_buckets: self.single_copy_buckets.iter().cloned().collect(),
            former_quotas: BTreeMap::clone(&self.former_quotas).into_iter().collect(),
        };
        encoded.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Catalog, DecodeError> {
        let encoded = Encoded::read(reader)?;
        // Later increments must not overflow.
        if encoded.id == 0 || !(1..=u64::MAX / 2).contains(&encoded.revision) {
            return Err(DecodeError::OutOfRange);
        }
        let buckets = encoded.buckets.into_iter();
        Ok(Catalog {
            position: Position { id: encoded.id, revision: encoded.revision },
            first_generation: encoded.first_generation,
            buckets: Arc::new(
                buckets.map(|(name, settings)| (name.detached(), settings)).collect(),
            ),
            tokens: Arc::new(encoded.tokens.into_iter().collect()),
            created_ms: encoded.created_ms,
            floor: encoded.floor,
            token_horizon_ms: encoded.token_horizon_ms,
            has_forgotten_s3_key: encoded.has_forgotten_s3_key,
            single_copy_buckets: Arc::new(
                encoded.single_copy_buckets.iter().map(BucketName::detached).collect(),
            ),
            former_quotas: Arc::new(
                encoded.former_quotas.iter().map(|(name, it)| (name.detached(), *it)).collect(),
            ),
            recent: RecentEdits::default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{Catalog, Edit};
    use crate::limits::RECENT_EDITS;

    #[test]
    fn one_update_brings_a_copy_up_to_date_however_far_it_lags() {
        let mut copies = vec![Arc::new(Catalog::new(7, 1))];
        for revision in 2..RECENT_EDITS as u64 + 5 {
            let mut next = Catalog::clone(copies.last().unwrap());
            next.apply(&Arc::new(Edit { revision, proposer: 1, changes: Vec::new() }));
            copies.push(Arc::new(next));
        }
        let newest = copies.last().unwrap();
        for copy in &copies {
            let updated = newest.update_from(copy.position).applied_to(Some(copy));
            assert_eq!(updated.as_ref(), Some(newest), "from {:?}", copy.position);
        }
    }
}
