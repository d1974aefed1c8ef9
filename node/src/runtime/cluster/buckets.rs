//! Creates and changes buckets.
//!
//! A bucket is a metadata entry that names a replication class. The first bucket of a class adds that class to the layout: the engine
//! proposes an epoch, and the bucket is written only afterwards. No bucket therefore exists without owners. The request is validated first,
//! because a class is never removed. The first `consensus` bucket takes an epoch in the same way, which shuts out older releases.

use std::collections::BTreeMap;

use kvorum_gossip::FactKey;
use kvorum_protocol::message::{
    ArgumentKind, Bucket, Buckets, ChangeAsk, ChangeStep, Features, LimitKind, MergeRule,
    RequestOptions,
};
use kvorum_protocol::{BucketSettings, OperationId, Request, RequestError, Response, limits};

use crate::limits::RETRY_AFTER_MS;
use crate::runtime::cluster::{Cluster, ClusterOutput};
use crate::runtime::limits::{ADD_CLASS_WITHIN_MS, BUCKETS_AWAITING_CLASS};
use crate::runtime::listener::ClientNumber;

/// A client and its request id.
type Asker = (ClientNumber, u64);

/// Bucket creations that wait for their class to be added to the layout, by the number of the request to the engine.
pub(super) type AwaitingClass = BTreeMap<u64, (Asker, Bucket)>;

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

    /// The engine has answered a [`ClusterOutput::Ask`].
    pub(crate) fn answered(&mut self, number: u64, response: Response) {
        let Some((asker, bucket)) = self.awaiting_class.remove(&number) else {
            return;
        };
        match response {
            Response::Done(_) => self.create_bucket(asker, bucket),
            Response::Error { error } if error.is_not_applied() => self.refuse(asker, error),
            // The class may still be added, but the bucket will not be, so the client can safely retry.
            _ => self.refuse(asker, RequestError::DeadlineExceeded),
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
        if self.awaiting_class.len() >= BUCKETS_AWAITING_CLASS {
            return self.refuse(asker, RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS });
        }
        // The engine answers each request exactly once, so the number of an answered request can be reused.
        let number = self.awaiting_class.last_key_value().map_or(0, |(last, _)| last + 1);
        tracing::info!(bucket = %bucket.name, ?step, "preparing the cluster for a new bucket");
        let bucket = Bucket { name: bucket.name.detached(), ..bucket };
        self.awaiting_class.insert(number, (asker, bucket));
        let options = RequestOptions {
            deadline_ms: ADD_CLASS_WITHIN_MS,
            ..RequestOptions::new(OperationId(number.into()))
        };
        let request = Request::Change(ChangeAsk { step, options });
        self.outputs.push_back(ClusterOutput::Ask { number, request: Box::new(request) });
    }

    fn write_bucket(&mut self, (client, request_id): Asker, bucket: Bucket) {
        let key = FactKey::bucket(bucket.name.as_str());
        if self.facts.write(key, bucket.settings.to_bytes()).is_none() {
            return self.refuse((client, request_id), too_many_buckets(self.view.buckets.len()));
        }
        self.settle();
        let buckets = vec![Bucket { name: bucket.name.detached(), ..bucket }];
        self.reply_when_saved(client, request_id, Response::Buckets(Buckets { buckets }));
    }

    fn refuse(&mut self, (client, request_id): Asker, error: RequestError) {
        self.reply(client, request_id, Response::Error { error });
    }

    /// Validates a new bucket and returns its replication factor.
    fn check_create(&self, bucket: &Bucket) -> Result<u8, RequestError> {
        if self.view.buckets.contains_key(&bucket.name) {
            return Err(RequestError::BucketExists);
        }
        if self.view.buckets.len() >= limits::BUCKETS {
            return Err(too_many_buckets(self.view.buckets.len()));
        }
        if bucket.settings.rule == MergeRule::Consensus {
            self.view.knows(Features::CONSENSUS)?;
        }
        check_settings(&bucket.settings)
    }

    fn check_set(&self, mut bucket: Bucket) -> Result<Bucket, RequestError> {
        let held = self.view.buckets.get(&bucket.name).ok_or(RequestError::NoSuchBucket)?;
        if (held.class, held.rule) != (bucket.settings.class, bucket.settings.rule) {
            return Err(RequestError::InvalidArgument { argument: ArgumentKind::FixedSetting });
        }
        check_settings(&bucket.settings)?;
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
