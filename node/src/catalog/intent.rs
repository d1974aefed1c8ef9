//! Validates a change of buckets or tokens, and derives the edit that makes it.
//!
//! An edit is valid only for the revision that it was derived from. So if another edit is chosen first, the intent is planned again.

use std::sync::Arc;

use kvorum_protocol::message::{
    ArgumentKind, Bucket, BucketRevision, BucketState, Buckets, LimitKind, MergeRule, Nothing,
    OwnerCause, OwnerFailure, Quota, QuotaSet, TokenCreate, Tokens,
};
use kvorum_protocol::{
    BucketName, BucketSettings, RequestError, Response, Rights, TokenId, Versioning,
    limits as bounds,
};
use kvorum_ring::NodeId;

use crate::catalog::{
    Catalog, Change, DEFAULT_BUCKET, TokenEntry, TokenTable, find_bucket, is_closed, revision_of,
};
use crate::engine::Shrink;
use crate::engine::planted::Planted;
use crate::limits;

/// What a request or a background job wants to change.
#[derive(Clone, Debug)]
pub(crate) enum Intent {
    CreateBucket(Bucket),
    SetBucket(Bucket),
    SetQuota(QuotaSet),
    /// The first step of a deletion.
    CloseBucket(BucketName),
    /// The last step of a deletion: removes the bucket that revision `closed` has closed.
    RemoveBucket {
        name: BucketName,
        closed: u64,
        floor: u64,
    },
    /// Abandons a deletion.
    ReopenBucket {
        name: BucketName,
        closed: u64,
    },
    CreateToken(TokenCreate),
    /// Records gossiped revocations in the catalog.
    RetireTokens,
}

/// The changes that carry out an intent, and the response once they are chosen. There are none if the catalog already satisfies it.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) changes: Vec<Change>,
    pub(crate) response: Response,
}

/// The state that a plan is derived from.
pub(crate) struct Planner<'a> {
    pub(crate) me: NodeId,
    pub(crate) catalog: &'a Catalog,
    pub(crate) tokens: &'a TokenTable,
    /// Cluster time.
    pub(crate) wall_ms: u64,
    /// The latest time that it may be. It differs from `wall_ms` only if the known clocks leave the median open.
    pub(crate) latest_ms: u64,
    pub(crate) shrink: Shrink,
    pub(crate) planted: Option<Planted>,
}

impl Planner<'_> {
    /// Plans the next edit, or says why the intent is refused.
    pub(crate) fn plan(&self, intent: &Intent) -> Result<Plan, RequestError> {
        let changes = match intent {
            Intent::CreateBucket(bucket) => return self.create_bucket(bucket),
            Intent::SetBucket(bucket) => return self.set_bucket(bucket),
            Intent::SetQuota(set) => return self.set_quota(set),
            Intent::CloseBucket(name) => {
                check_deletable(name)?;
                let (name, held) = self.open_bucket(name)?;
                return Ok(self.writing(name, held.clone(), true));
            }
            Intent::CreateToken(create) => return self.create_token(create),
            Intent::RemoveBucket { name, closed, floor } => {
                let removal = Change::RemoveBucket { name: name.clone(), floor: *floor };
                self.closed_by(name, *closed).map(|_| removal).into_iter().collect()
            }
            Intent::ReopenBucket { name, closed } => match self.closed_by(name, *closed) {
                Some(held) => self.writing(name, held.clone(), false).changes,
                None => Vec::new(),
            },
            Intent::RetireTokens => self.retire_tokens(),
        };
        Ok(Plan { changes, response: Response::Done(Nothing {}) })
    }

    fn next_revision(&self) -> u64 {
        self.catalog.position.revision + 1
    }

    fn create_bucket(&self, Bucket { name, settings }: &Bucket) -> Result<Plan, RequestError> {
        if find_bucket(&self.catalog.buckets, &name.plain()).is_some() {
            return Err(RequestError::BucketExists);
        }
        check_count(LimitKind::Buckets, self.catalog.buckets.len() + 1, bounds::BUCKETS)?;
        let created_ms = match Planted::CreatedByOwnClock.is_armed(self.planted) {
            true => self.wall_ms,
            false => self.wall_ms.max(self.catalog.created_ms.saturating_add(1)),
        };
        let quota = self.catalog.former_quotas.get(name).copied();
        let settings = BucketSettings { quota, ..new_settings(name, settings, created_ms)? };
        let stored = match Planted::NoGeneration.is_armed(self.planted) {
            true => name.detached(),
            false => name.with_generation(self.next_revision()),
        };
        Ok(self.writing(&stored, settings, false))
    }

    fn set_bucket(&self, Bucket { name, settings }: &Bucket) -> Result<Plan, RequestError> {
        let (stored, held) = self.open_bucket(name)?;
        let read = settings.revision.filter(|read| read.catalog == self.catalog.position.id);
        if read.is_some_and(|read| read.generation != stored.generation().unwrap_or(0)) {
            return Err(RequestError::BucketChanged);
        }
        let changed = changed_settings(name, held, settings);
        // A retry finds its own change under a later revision.
        if changed.as_ref() == Ok(held) {
            return Ok(Plan { changes: Vec::new(), response: described(stored, held) });
        }
        let is_outdated = read.is_some_and(|read| read.number != revision_of(held));
        if is_outdated && !Planted::BlindSet.is_armed(self.planted) {
            return Err(RequestError::BucketChanged);
        }
        Ok(self.writing(stored, changed?, false))
    }

    fn set_quota(&self, QuotaSet { name, quota }: &QuotaSet) -> Result<Plan, RequestError> {
        let (stored, held) = self.open_bucket(name)?;
        // Gateways must be able to record that an upload has ended, or that a lifecycle rule was removed.
        if name.is_s3_state() {
            return Err(invalid(ArgumentKind::S3State));
        }
        let quota = Some(*quota).filter(|quota| *quota != Quota::default());
        if quota == held.quota {
            return Ok(Plan { changes: Vec::new(), response: described(stored, held) });
        }
        Ok(self.writing(stored, BucketSettings { quota, ..held.clone() }, false))
    }

    fn open_bucket(
        &self,
        name: &BucketName,
    ) -> Result<(&BucketName, &BucketSettings), RequestError> {
        match find_bucket(&self.catalog.buckets, name) {
            None => Err(RequestError::NoSuchBucket),
            Some((_, settings)) if is_closed(settings) => Err(bucket_closed(self.me)),
            Some(found) => Ok(found),
        }
    }

    /// A bucket's settings, unless they have changed since revision `closed`.
    fn closed_by(&self, stored: &BucketName, closed: u64) -> Option<&BucketSettings> {
        let is_blind = Planted::BlindDelete.is_armed(self.planted);
        self.catalog.buckets.get(stored).filter(|held| revision_of(held) == closed || is_blind)
    }

    /// The plan that gives a bucket these settings in the next revision.
    fn writing(&self, stored: &BucketName, mut settings: BucketSettings, is_closed: bool) -> Plan {
        settings.revision = Some(BucketRevision {
            catalog: self.catalog.position.id,
            generation: stored.generation().unwrap_or(0),
            number: self.next_revision(),
            is_closed,
        });
        let response = described(stored, &settings);
        Plan { changes: vec![Change::SetBucket { name: stored.clone(), settings }], response }
    }

    fn create_token(&self, create: &TokenCreate) -> Result<Plan, RequestError> {
        let TokenCreate { id, terms, scope } = create.clone();
        let response =
            |entry| Response::Tokens(Tokens { tokens: vec![self.tokens.listed(id, entry)] });
        if let Some(held) = check_token(create, self.tokens)? {
            return Ok(Plan { changes: Vec::new(), response: response(held) });
        }
        let is_too_old = Some(terms.created_at_ms) <= self.catalog.token_horizon_ms
            && !Planted::NoTokenHorizon.is_armed(self.planted);
        if is_too_old || terms.created_at_ms > self.latest_ms.saturating_add(bounds::TOKEN_AHEAD_MS)
        {
            return Err(invalid(ArgumentKind::TokenTime));
        }
        let revision = self.next_revision();
        let entry = Arc::new(TokenEntry { terms, scope, revision, revoked_at_ms: None });
        let mut changes = self.make_room(&entry)?;
        changes.push(Change::SetToken { id, entry: entry.clone() });
        Ok(Plan { changes, response: response(&entry) })
    }

    /// Checks the limits for one more token, and forgets the oldest retired ones that exceed them.
    fn make_room(&self, new: &TokenEntry) -> Result<Vec<Change>, RequestError> {
        let mut retired: Vec<(u64, TokenId, usize)> = Vec::new();
        let (mut valid, mut bytes) = (1, new.bytes());
        for (id, entry) in self.tokens.entries.iter() {
            bytes += entry.bytes();
            if self.tokens.revoked_at_ms(*id, entry).is_some() || entry.has_expired(self.wall_ms) {
                retired.push((entry.terms.created_at_ms, *id, entry.bytes()));
            } else {
                valid += 1;
            }
        }
        check_count(LimitKind::Tokens, valid, bounds::TOKENS)?;
        let surplus = retired.len().saturating_sub(self.shrink.size(bounds::RETIRED_TOKENS));
        retired.sort_unstable();
        let mut changes = Vec::new();
        for (_, id, size) in retired {
            if changes.len() >= surplus && bytes <= bounds::TOKENS_BYTES {
                break;
            }
            bytes -= size;
            changes.push(Change::ForgetToken { id });
        }
        check_count(LimitKind::TokenBytes, bytes, bounds::TOKENS_BYTES)?;
        Ok(changes)
    }

    fn retire_tokens(&self) -> Vec<Change> {
        let retire = |(id, entry, revoked_at_ms): (TokenId, &TokenEntry, u64)| {
            let entry = TokenEntry { revoked_at_ms: Some(revoked_at_ms), ..entry.clone() };
            Change::SetToken { id, entry: Arc::new(entry) }
        };
        let most = self.shrink.size(limits::TOKENS_RETIRED_AT_ONCE);
        self.tokens.unretired().take(most).map(retire).collect()
    }
}

/// The response that describes one bucket.
pub(crate) fn described(stored: &BucketName, settings: &BucketSettings) -> Response {
    let bucket = Bucket { name: stored.plain().into_owned(), settings: settings.clone() };
    Response::Buckets(Buckets { buckets: vec![bucket] })
}

/// The refusal of a request for a closed bucket. Clients retry it, and the deletion soon ends either way.
pub(crate) fn bucket_closed(node: NodeId) -> RequestError {
    unavailable(node, OwnerCause::BucketClosed)
}

/// A refusal that is due to one node. Clients retry it on another.
pub(crate) fn unavailable(node: NodeId, cause: OwnerCause) -> RequestError {
    let causes = vec![OwnerFailure { node, cause }];
    RequestError::Unavailable { needed: 1, got: 0, causes }
}

/// Refuses to delete the bucket `default`, which a node serves even before it has the catalog.
pub(crate) fn check_deletable(name: &BucketName) -> Result<(), RequestError> {
    match name.plain().as_str() == DEFAULT_BUCKET {
        true => Err(invalid(ArgumentKind::DefaultBucket)),
        false => Ok(()),
    }
}

/// Validates a new bucket, and sets the state that clients cannot choose.
///
/// # Errors
/// The name or a setting is invalid.
pub fn new_settings(
    name: &BucketName,
    wanted: &BucketSettings,
    created_ms: u64,
) -> Result<BucketSettings, RequestError> {
    if name.generation().is_some() {
        return Err(invalid(ArgumentKind::Malformed));
    }
    check_versioning(Versioning::Off, wanted)?;
    check_settings(wanted)?;
    check_s3_state(name, &BucketSettings::default(), wanted)?;
    check_lock(wanted)?;
    let state = BucketState { versioning: wanted.versioning(), created_ms, is_deleted: false };
    let has_state = wanted.state.is_some() || wanted.rule == MergeRule::Consensus;
    Ok(BucketSettings {
        state: has_state.then_some(state),
        revision: None,
        quota: None,
        ..wanted.clone()
    })
}

/// Validates a change of settings, and keeps what the client cannot change or does not know.
pub(crate) fn changed_settings(
    name: &BucketName,
    held: &BucketSettings,
    wanted: &BucketSettings,
) -> Result<BucketSettings, RequestError> {
    if (held.class, held.rule) != (wanted.class, wanted.rule) {
        return Err(invalid(ArgumentKind::FixedSetting));
    }
    check_settings(wanted)?;
    let mut settings = BucketSettings {
        state: held.state,
        revision: held.revision,
        quota: held.quota,
        ..wanted.clone()
    };
    if let Some(state) = wanted.state.filter(|state| state.versioning != held.versioning()) {
        settings = settings.with_versioning(state.versioning);
        check_versioning(held.versioning(), &settings)?;
    }
    settings.inline_bytes = wanted.inline_bytes.or(held.inline_bytes);
    settings.lock = wanted.lock.or(held.lock);
    settings.has_policy |= held.has_policy;
    check_lock(&settings)?;
    if settings.surplus.is_empty() {
        settings.surplus = held.surplus.clone();
    }
    check_s3_state(name, held, &settings)?;
    Ok(settings)
}

/// Refuses settings under which the S3 gateways' records would expire, or pile up as versions and delete markers. What an earlier release
/// has accepted can still be removed or suspended.
fn check_s3_state(
    name: &BucketName,
    before: &BucketSettings,
    after: &BucketSettings,
) -> Result<(), RequestError> {
    if after.rule != MergeRule::Consensus || !name.is_s3_state() {
        return Ok(());
    }
    let sets_ttl = after.ttl_ms.is_some() && after.ttl_ms != before.ttl_ms;
    let adds_versions =
        after.versioning() != before.versioning() && before.versioning() != Versioning::Enabled;
    if sets_ttl || adds_versions {
        return Err(invalid(ArgumentKind::S3State));
    }
    Ok(())
}

/// A suspension or a time to live would not get round a lock, but writes would then be refused.
fn check_lock(settings: &BucketSettings) -> Result<(), RequestError> {
    let Some(lock) = settings.lock else { return Ok(()) };
    if settings.versioning() != Versioning::Enabled || settings.ttl_ms.is_some() {
        return Err(invalid(ArgumentKind::ObjectLock));
    }
    match lock.default_retention {
        Some(it) if !(1..=it.mode.longest_ms()).contains(&it.duration_ms) => {
            Err(invalid(ArgumentKind::Retention))
        }
        _ => Ok(()),
    }
}

fn check_versioning(before: Versioning, settings: &BucketSettings) -> Result<(), RequestError> {
    match (settings.versioning(), settings.rule) {
        (after, _) if after == before => Ok(()),
        (Versioning::Enabled | Versioning::Suspended, MergeRule::Consensus) => Ok(()),
        _ => Err(invalid(ArgumentKind::Versioning)),
    }
}

/// Quorums are validated against the replication factor and not against the member count, because the cluster may grow.
fn check_settings(settings: &BucketSettings) -> Result<(), RequestError> {
    let n = settings.n().ok_or(invalid(ArgumentKind::Class))?;
    if settings.rule == MergeRule::Consensus && (n < 3 || settings.r.or(settings.w).is_some()) {
        return Err(invalid(ArgumentKind::Majority));
    }
    let fits = |quorum: Option<u8>| quorum.is_none_or(|quorum| (1..=n).contains(&quorum));
    if !fits(settings.r) {
        return Err(invalid(ArgumentKind::ReadQuorum));
    }
    if !fits(settings.w) {
        return Err(invalid(ArgumentKind::WriteQuorum));
    }
    // Only in such buckets do all clients read a small value that has fragments like any other.
    if let Some(bytes) = settings.inline_bytes
        && !(settings.rule == MergeRule::Consensus && bounds::BUCKET_INLINE_BYTES.contains(&bytes))
    {
        return Err(invalid(ArgumentKind::InlineBytes));
    }
    // CRDT operations carry no expiry, so a CRDT bucket cannot have a TTL.
    if settings.ttl_ms.is_some() && settings.rule.is_mergeable() {
        return Err(invalid(ArgumentKind::Rule));
    }
    Ok(())
}

/// Validates a new token. Creating an identical token again succeeds, and returns the existing entry.
pub(crate) fn check_token<'a>(
    TokenCreate { id, terms, scope }: &TokenCreate,
    tokens: &'a TokenTable,
) -> Result<Option<&'a TokenEntry>, RequestError> {
    let grants = terms.grants.len() + scope.prefixes.len();
    check_count(LimitKind::Grants, grants, bounds::TOKEN_GRANTS)?;
    let is_for_keys = |rights: Rights| rights.is_known() && !rights.contains(Rights::ADMIN);
    if grants == 0
        || !terms.grants.iter().all(|grant| grant.rights.is_known())
        || !scope.prefixes.iter().all(|grant| is_for_keys(grant.rights))
    {
        return Err(invalid(ArgumentKind::Rights));
    }
    if terms.in_flight == Some(0) || terms.rate == Some(0) {
        return Err(invalid(ArgumentKind::TokenLimit));
    }
    match tokens.entries.get(id) {
        Some(held) if held.terms == *terms => Ok(Some(held)),
        Some(_) => Err(invalid(ArgumentKind::Token)),
        None => Ok(None),
    }
}

/// Refuses a count above its limit.
pub(crate) fn check_count(what: LimitKind, count: usize, limit: usize) -> Result<(), RequestError> {
    match count > limit {
        true => Err(RequestError::TooLarge { what, size: count as u64, limit: limit as u64 }),
        false => Ok(()),
    }
}

fn invalid(argument: ArgumentKind) -> RequestError {
    RequestError::InvalidArgument { argument }
}
