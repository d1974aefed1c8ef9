//! Creates, changes and deletes buckets in gossip, as earlier releases do, until an upgraded cluster has a catalog.
//!
//! One node decides, so concurrent changes overwrite each other. A deleted bucket stays as a hidden entry, and keeps its name in use for
//! other rules and replication factors. An epoch that a new bucket needs is chosen first, so no bucket exists without owners.

use bytes::Bytes;
use kvorum_gossip::facts::FactKey;
use kvorum_protocol::message::{
    Bucket, ChangeAsk, Features, LimitKind, List, ListVersions, MergeRule, Nothing, RequestOptions,
    TokenRevoke,
};
use kvorum_protocol::{
    BucketName, BucketSettings, Key, OperationId, Request, RequestError, Response, Versioning,
};

use crate::catalog::find_bucket;
use crate::catalog::intent::{
    changed_settings, check_count, check_deletable, described, new_settings,
};
use crate::epoch::CatalogPhase;
use crate::limits::RETRY_AFTER_MS;
use crate::runtime::cluster::{Cluster, ClusterOutput};
use crate::runtime::limits::{ADD_CLASS_WITHIN_MS, BUCKETS_AWAITING_CLASS, GOSSIPED_BUCKETS};
use crate::runtime::listener::ClientNumber;

/// A client and its request id.
pub(super) type Asker = (ClientNumber, u64);

/// A request that waits for an answer of the engine.
pub(super) enum Pending {
    /// For an epoch that the new bucket needs.
    Create(Bucket),
    /// For a page of the bucket's keys.
    Delete(BucketName),
    /// For a read barrier, because the token is unknown here.
    Revoke(TokenRevoke),
}

impl Cluster {
    pub(super) fn create_bucket(&mut self, asker: Asker, bucket: &Bucket, wall_ms: u64) {
        match new_settings(&bucket.name, &bucket.settings, wall_ms) {
            Ok(settings) => {
                self.add_bucket(asker, Bucket { name: bucket.name.detached(), settings })
            }
            Err(error) => self.refuse(asker, error),
        }
    }

    /// Writes a validated bucket, or first asks for an epoch that it needs.
    fn add_bucket(&mut self, asker: Asker, bucket: Bucket) {
        if let Err(error) = self.check_create(&bucket) {
            return self.refuse(asker, error);
        }
        let Some(step) = self.view.missing_step(&bucket.settings) else {
            return self.write_bucket(asker, &bucket.name, &bucket.settings);
        };
        tracing::info!(bucket = %bucket.name, ?step, "preparing the cluster for a new bucket");
        self.ask(asker, Pending::Create(bucket), |options| {
            Request::Change(ChangeAsk { step, options })
        });
    }

    fn check_create(&self, Bucket { name, settings }: &Bucket) -> Result<(), RequestError> {
        match self.view.buckets.get(name) {
            Some(held) if !held.is_deleted() => return Err(RequestError::BucketExists),
            Some(held) if (held.class, held.rule) != (settings.class, settings.rule) => {
                let (rule, n) = (held.rule, held.n().unwrap_or(0));
                return Err(RequestError::BucketBeingRemoved { rule, n });
            }
            Some(_) => {}
            None => {
                check_count(LimitKind::Buckets, self.view.buckets.len() + 1, 2 * GOSSIPED_BUCKETS)?
            }
        }
        check_count(LimitKind::Buckets, self.view.live_buckets().count() + 1, GOSSIPED_BUCKETS)?;
        if settings.versioning() != Versioning::Off {
            self.view.knows(Features::OBJECTS)?;
        }
        if settings.rule == MergeRule::Consensus {
            self.view.knows(Features::CONSENSUS)?;
        }
        Ok(())
    }

    pub(super) fn set_bucket(&mut self, asker: Asker, bucket: &Bucket) {
        match self.check_set(bucket) {
            Ok(settings) => self.write_bucket(asker, &bucket.name.plain(), &settings),
            Err(error) => self.refuse(asker, error),
        }
    }

    fn check_set(&self, bucket: &Bucket) -> Result<BucketSettings, RequestError> {
        let held = self.settings_of(&bucket.name)?;
        let settings = changed_settings(&bucket.name, held, &bucket.settings)?;
        if settings.versioning() != held.versioning() {
            self.view.knows(Features::OBJECTS)?;
        }
        Ok(settings)
    }

    /// Deletes a bucket if it has no keys after `after`. This only hides the bucket, so a write that races with it is not destroyed.
    pub(super) fn delete_bucket(&mut self, asker: Asker, name: &BucketName, after: Option<Key>) {
        if let Err(error) = self.check_delete(name) {
            return self.refuse(asker, error);
        }
        let name = name.plain().detached();
        self.ask(asker, Pending::Delete(name.clone()), |options| {
            let list = List { after, ..List::new(name, options) };
            Request::ListVersions(ListVersions { list, history: true })
        });
    }

    fn check_delete(&self, name: &BucketName) -> Result<BucketSettings, RequestError> {
        check_deletable(name)?;
        self.view.knows(Features::OBJECTS)?;
        self.settings_of(name).cloned()
    }

    fn settings_of(&self, name: &BucketName) -> Result<&BucketSettings, RequestError> {
        let (_, settings) =
            find_bucket(&self.view.buckets, name).ok_or(RequestError::NoSuchBucket)?;
        Ok(settings)
    }

    /// Passes a request to the engine. Its response goes to [`Cluster::answered`].
    pub(super) fn ask(
        &mut self,
        asker: Asker,
        pending: Pending,
        request: impl FnOnce(RequestOptions) -> Request,
    ) {
        if self.pending.len() >= BUCKETS_AWAITING_CLASS {
            return self.refuse(asker, RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS });
        }
        // The engine answers each request exactly once, so the number of an answered request can be reused.
        let number = self.pending.last_key_value().map_or(0, |(last, _)| last + 1);
        self.pending.insert(number, (asker, pending));
        let options = RequestOptions {
            deadline_ms: ADD_CLASS_WITHIN_MS,
            ..RequestOptions::new(OperationId(number.into()))
        };
        self.outputs.push_back(ClusterOutput::Ask { number, request: Box::new(request(options)) });
    }

    /// The engine has answered a [`ClusterOutput::Ask`].
    pub(crate) fn answered(&mut self, number: u64, response: Response) {
        let Some((asker, pending)) = self.pending.remove(&number) else { return };
        match (pending, response) {
            (_, Response::Error { error }) if error.is_not_applied() => self.refuse(asker, error),
            (Pending::Revoke(revoke), Response::Buckets(_)) => {
                self.revoke_token(asker, revoke, true)
            }
            (Pending::Create(bucket), Response::Done(_)) => self.add_bucket(asker, bucket),
            (Pending::Delete(name), Response::VersionPage(page)) => {
                match self.check_delete(&name) {
                    Err(error) => self.refuse(asker, error),
                    Ok(_) if !page.items.is_empty() => {
                        self.refuse(asker, RequestError::BucketNotEmpty)
                    }
                    Ok(_) if page.next.is_some() => self.delete_bucket(asker, &name, page.next),
                    Ok(mut settings) => {
                        tracing::info!(bucket = %name, "bucket deleted");
                        settings.state.get_or_insert_default().is_deleted = true;
                        self.write_bucket(asker, &name, &settings);
                    }
                }
            }
            // The class may still be added, but the bucket will not be, so the client can safely retry.
            _ => self.refuse(asker, RequestError::DeadlineExceeded),
        }
    }

    fn write_bucket(&mut self, asker: Asker, name: &BucketName, settings: &BucketSettings) {
        // The buckets were frozen while the request waited. The catalog answers its retry.
        if self.view.epoch.catalog != CatalogPhase::Absent {
            return self.refuse(asker, RequestError::WrongLayout);
        }
        let key = FactKey::bucket(name.as_str());
        if let Err(error) = self.write_entry(key, settings.to_bytes(), LimitKind::Buckets) {
            return self.refuse(asker, error);
        }
        let response = match settings.is_deleted() {
            true => Response::Done(Nothing {}),
            false => described(&name.detached(), settings),
        };
        self.reply_when_saved(asker.0, asker.1, response);
    }

    /// Writes a metadata entry, and updates the view.
    pub(super) fn write_entry(
        &mut self,
        key: FactKey,
        body: Bytes,
        what: LimitKind,
    ) -> Result<(), RequestError> {
        let held = self.facts.set().of_kind(key.kind).count() as u64;
        let written = self.facts.write(key, body);
        self.settle();
        written.map(drop).ok_or(RequestError::TooLarge { what, size: held + 1, limit: held })
    }

    pub(super) fn refuse(&mut self, (client, request_id): Asker, error: RequestError) {
        self.reply(client, request_id, Response::Error { error });
    }
}
