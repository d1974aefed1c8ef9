//! Creates, changes and deletes buckets.
//!
//! A bucket is a metadata entry that names a replication class. The first bucket of a class adds that class to the layout: the engine
//! proposes an epoch, and the bucket is written only afterwards. No bucket therefore exists without owners. The request is validated first,
//! because a class is never removed. The first `consensus` bucket takes an epoch in the same way, which shuts out older releases.

use kvorum_gossip::facts::{FactKey, FactSummary};
use kvorum_protocol::message::{
    ArgumentKind, Bucket, Buckets, ChangeAsk, ChangeStep, Features, LimitKind, List, ListVersions,
    MergeRule, Nothing, RequestOptions,
};
use kvorum_protocol::{
    BucketName, BucketSettings, Key, OperationId, Request, RequestError, Response, Versioning,
    limits,
};

use crate::limits::RETRY_AFTER_MS;
use crate::runtime::cluster::{Cluster, ClusterOutput};
use crate::runtime::limits::{ADD_CLASS_WITHIN_MS, BUCKETS_AWAITING_CLASS};
use crate::runtime::listener::ClientNumber;

/// A client and its request id.
type Asker = (ClientNumber, u64);

/// Work that waits for an answer of the engine.
pub(super) enum Pending {
    /// For an epoch that the new bucket needs.
    Create(Asker, Bucket),
    /// For a page of the bucket's keys.
    Delete(Asker, BucketName),
    /// For the check that a deleted bucket is vacant.
    Remove(FactSummary),
}

impl Cluster {
    /// Creates a bucket, first adding its class to the layout if necessary.
    pub(super) fn create_bucket(&mut self, asker: Asker, bucket: Bucket) {
        match self.check_create(&bucket).map(|n| self.missing_step(&bucket.settings, n)) {
            Ok(None) => self.write_bucket(asker, bucket),
            Ok(Some(step)) => self.propose(asker, bucket, step),
            Err(error) => self.refuse(asker, error),
        }
    }

    /// Changes a bucket's settings. Its class and merge rule are fixed.
    pub(super) fn set_bucket(&mut self, asker: Asker, bucket: Bucket) {
        match self.check_set(bucket) {
            Ok(bucket) => self.write_bucket(asker, bucket),
            Err(error) => self.refuse(asker, error),
        }
    }

    /// Deletes a bucket if it has no keys after `after`. This only hides the bucket, so a write that races with it is not destroyed.
    pub(super) fn delete_bucket(&mut self, asker: Asker, name: BucketName, after: Option<Key>) {
        if let Err(error) = self.check_delete(&name).and(self.check_load()) {
            return self.refuse(asker, error);
        }
        self.ask(Pending::Delete(asker, name.detached()), |options| {
            let list = List { after, ..List::new(name, options) };
            Request::ListVersions(ListVersions { list, history: true })
        });
    }

    /// The engine has answered a [`ClusterOutput::Ask`].
    pub(crate) fn answered(&mut self, number: u64, response: Response) {
        let Some(pending) = self.pending.remove(&number) else { return };
        match (pending, response) {
            (Pending::Remove(fact), response) => {
                self.continue_removal(matches!(response, Response::Done(_)).then_some(fact))
            }
            (Pending::Create(asker, bucket), Response::Done(_)) => {
                self.create_bucket(asker, bucket)
            }
            (Pending::Delete(asker, name), Response::VersionPage(page)) => match self
                .check_delete(&name)
            {
                Err(error) => self.refuse(asker, error),
                Ok(_) if !page.items.is_empty() => self.refuse(asker, RequestError::BucketNotEmpty),
                Ok(_) if page.next.is_some() => self.delete_bucket(asker, name, page.next),
                Ok(mut settings) => {
                    tracing::info!(bucket = %name, "bucket deleted");
                    settings.state.get_or_insert_default().is_deleted = true;
                    self.write_bucket(asker, Bucket { name, settings });
                }
            },
            (Pending::Create(asker, _) | Pending::Delete(asker, _), response) => match response {
                Response::Error { error } if error.is_not_applied() => self.refuse(asker, error),
                // The class may still be added, but the bucket will not be, so the client can safely retry.
                _ => self.refuse(asker, RequestError::DeadlineExceeded),
            },
        }
    }

    /// The next epoch that a bucket with these settings needs, if any.
    fn missing_step(&self, settings: &BucketSettings, n: u8) -> Option<ChangeStep> {
        if !self.view.layout().classes().any(|class| class.id() == settings.class) {
            return Some(ChangeStep::AddClass { n });
        }
        let is_first = settings.rule == MergeRule::Consensus && self.view.epoch.consensus.is_none();
        is_first.then_some(ChangeStep::AllowConsensus)
    }

    fn propose(&mut self, asker: Asker, bucket: Bucket, step: ChangeStep) {
        if let Err(error) = self.check_load() {
            return self.refuse(asker, error);
        }
        tracing::info!(bucket = %bucket.name, ?step, "preparing the cluster for a new bucket");
        let bucket = Bucket { name: bucket.name.detached(), ..bucket };
        self.ask(Pending::Create(asker, bucket), |options| {
            Request::Change(ChangeAsk { step, options })
        });
    }

    pub(super) fn ask(
        &mut self,
        pending: Pending,
        request: impl FnOnce(RequestOptions) -> Request,
    ) {
        // The engine answers each request exactly once, so the number of an answered request can be reused.
        let number = self.pending.last_key_value().map_or(0, |(last, _)| last + 1);
        self.pending.insert(number, pending);
        let options = RequestOptions {
            deadline_ms: ADD_CLASS_WITHIN_MS,
            ..RequestOptions::new(OperationId(number.into()))
        };
        self.outputs.push_back(ClusterOutput::Ask { number, request: Box::new(request(options)) });
    }

    fn check_load(&self) -> Result<(), RequestError> {
        let has_room = self.pending.len() < BUCKETS_AWAITING_CLASS;
        has_room.then_some(()).ok_or(RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS })
    }

    /// The settings of a bucket that is not deleted.
    pub(super) fn settings_of(&self, name: &BucketName) -> Result<&BucketSettings, RequestError> {
        self.view.buckets.get(name).filter(|it| !it.is_deleted()).ok_or(RequestError::NoSuchBucket)
    }

    fn check_delete(&self, name: &BucketName) -> Result<BucketSettings, RequestError> {
        // Every node derives this bucket at each start.
        if name.as_str() == "default" {
            return Err(RequestError::InvalidArgument { argument: ArgumentKind::DefaultBucket });
        }
        self.view.knows(Features::OBJECTS)?;
        self.settings_of(name).cloned()
    }

    fn write_bucket(&mut self, (client, request_id): Asker, bucket: Bucket) {
        let key = FactKey::bucket(bucket.name.as_str());
        if self.facts.write(key, bucket.settings.to_bytes()).is_none() {
            return self.refuse((client, request_id), too_many_buckets(self.view.buckets.len()));
        }
        self.settle();
        let response = match bucket.settings.is_deleted() {
            true => Response::Done(Nothing {}),
            false => Response::Buckets(Buckets {
                buckets: vec![Bucket { name: bucket.name.detached(), ..bucket }],
            }),
        };
        self.reply_when_saved(client, request_id, response);
    }

    fn refuse(&mut self, (client, request_id): Asker, error: RequestError) {
        self.reply(client, request_id, Response::Error { error });
    }

    /// Validates a new bucket and returns its replication factor.
    fn check_create(&self, bucket: &Bucket) -> Result<u8, RequestError> {
        let live = self.view.live_buckets().count();
        match self.view.buckets.get(&bucket.name) {
            Some(held) if !held.is_deleted() => return Err(RequestError::BucketExists),
            Some(held)
                if (held.class, held.rule) != (bucket.settings.class, bucket.settings.rule) =>
            {
                return Err(RequestError::BucketBeingRemoved {
                    rule: held.rule,
                    n: held.n().unwrap_or(0),
                });
            }
            _ if live >= limits::BUCKETS => return Err(too_many_buckets(live)),
            // Deleted buckets must leave room for tokens and members in the cluster metadata.
            None if self.view.buckets.len() >= 2 * limits::BUCKETS => {
                return Err(too_many_buckets(self.view.buckets.len()));
            }
            _ => self.check_versioning(Versioning::Off, &bucket.settings)?,
        }
        if bucket.settings.rule == MergeRule::Consensus {
            self.view.knows(Features::CONSENSUS)?;
        }
        check_settings(&bucket.settings)
    }

    fn check_versioning(
        &self,
        before: Versioning,
        settings: &BucketSettings,
    ) -> Result<(), RequestError> {
        match (settings.versioning(), settings.rule) {
            (after, _) if after == before => Ok(()),
            (Versioning::Enabled | Versioning::Suspended, MergeRule::Consensus) => {
                self.view.knows(Features::OBJECTS)
            }
            _ => Err(RequestError::InvalidArgument { argument: ArgumentKind::Versioning }),
        }
    }

    fn check_set(&self, mut bucket: Bucket) -> Result<Bucket, RequestError> {
        let held = self.settings_of(&bucket.name)?;
        if (held.class, held.rule) != (bucket.settings.class, bucket.settings.rule) {
            return Err(RequestError::InvalidArgument { argument: ArgumentKind::FixedSetting });
        }
        check_settings(&bucket.settings)?;
        let wanted = std::mem::replace(&mut bucket.settings.state, held.state);
        if let Some(wanted) = wanted.filter(|it| it.versioning != held.versioning()) {
            bucket.settings = bucket.settings.with_versioning(wanted.versioning);
            self.check_versioning(held.versioning(), &bucket.settings)?;
        }
        if bucket.settings.surplus.is_empty() {
            // Keep the settings that an older client does not know about.
            bucket.settings.surplus = held.surplus.clone();
        }
        Ok(bucket)
    }
}

/// Returns the replication factor. Quorums are validated against it and not against the member count, because the cluster may grow.
fn check_settings(settings: &BucketSettings) -> Result<u8, RequestError> {
    let invalid = |argument| RequestError::InvalidArgument { argument };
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
    // CRDT operations carry no expiry, so a CRDT bucket cannot have a TTL.
    if settings.ttl_ms.is_some() && settings.rule.is_mergeable() {
        return Err(invalid(ArgumentKind::Rule));
    }
    Ok(n)
}

fn too_many_buckets(held: usize) -> RequestError {
    let limit = limits::BUCKETS as u64;
    RequestError::TooLarge { what: LimitKind::Buckets, size: held as u64 + 1, limit }
}
