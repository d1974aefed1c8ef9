//! Caches the cluster's S3 keys and buckets, and each bucket's S3 configuration.
//!
//! Every second, the gateway compares its keys and buckets with one node's copy. That needs no majority, and applies revocations. Anything
//! else that differs, and every miss, is read again with a majority's confirmation. So a stale node never brings back a key or a bucket, and
//! a gateway without a majority keeps serving those that it knows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kvorum_client::{Bucket, Client, ErrorKind, OperationError, has_catalog, pinned_names};
use kvorum_protocol::access::S3Role;
use kvorum_protocol::message::{Bucket as BucketDescription, ListedToken, PutDone, StatusDone};
use kvorum_protocol::{
    BucketLock, BucketName, BucketSettings, MergeRule, RequestError, S3_STATE_BUCKETS, TokenId,
    Versioning, codec,
};
use s3s::{S3Error, S3ErrorCode, S3Result, s3_error};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::configuration::{
    Configuration, Stored, configuration_key, decode, is_default_configuration,
};
use crate::error::{StartError, require, translate};
use crate::limits;

/// The bucket for the gateways' own records. S3 cannot name it, because of the underscore.
pub const STATE_BUCKET: &str = S3_STATE_BUCKETS[0];

/// The replication factor of the second state bucket, which has the multipart uploads of buckets with that factor. Only such a bucket
/// outlives two nodes, and so must its uploads.
const WIDE_N: u8 = 5;

pub(crate) struct Catalog {
    pub(crate) client: Client,
    pub(crate) state: Bucket,
    /// It exists once a bucket has needed it.
    pub(crate) wide_state: Bucket,
    /// Why the last poll has failed.
    poll_error: Mutex<Option<String>>,
    known: Mutex<Arc<Known>>,
    /// When the last answered request began.
    answered: Mutex<Option<Instant>>,
    /// Held during a refresh. It has the last one that failed, with the time at which it began.
    refreshing: tokio::sync::Mutex<Option<(Instant, OperationError)>>,
    /// Signals that a node's copy differs from what a majority has confirmed.
    is_doubted: Notify,
    configurations: Mutex<BTreeMap<BucketName, (Instant, Arc<Configuration>)>>,
    /// A node has reported that the cluster requires encrypted disks. That never ends.
    is_encrypted: AtomicBool,
}

/// The keys and buckets as the cluster has listed them.
#[derive(Clone, Default, PartialEq, Eq)]
struct Lists {
    tokens: Vec<ListedToken>,
    buckets: Vec<BucketDescription>,
}

/// The result of one refresh.
#[derive(Default)]
pub(crate) struct Known {
    /// When the last request that a majority has confirmed began.
    confirmed: Option<Instant>,
    lists: Lists,
    /// By access key.
    pub(crate) tokens: BTreeMap<String, Arc<ListedToken>>,
    pub(crate) anonymous: Vec<Arc<ListedToken>>,
    /// The buckets that S3 can name and use.
    pub(crate) buckets: BTreeMap<String, S3Bucket>,
}

/// A bucket with its settings.
#[derive(Clone)]
pub(crate) struct S3Bucket {
    pub(crate) name: BucketName,
    /// The handle names the bucket's generation. So a call that was authorised for this bucket never reaches a later one of the same name.
    pub(crate) keys: Bucket,
    pub(crate) settings: BucketSettings,
}

impl S3Bucket {
    /// The versioning under which a write was stored. The cached setting may be outdated, so it serves only for nodes of older releases.
    pub(crate) fn versioning_of(&self, done: &PutDone) -> Versioning {
        done.versioning.unwrap_or(self.settings.versioning())
    }

    pub(crate) fn is_consensus(&self) -> bool {
        self.settings.rule == MergeRule::Consensus
    }

    pub(crate) fn has_five_replicas(&self) -> bool {
        self.settings.n() == Some(WIDE_N)
    }

    pub(crate) fn require_consensus(&self, what: &str) -> S3Result<()> {
        require!(
            self.is_consensus(),
            NotImplemented,
            "{what} needs a bucket with the rule `consensus`, as CreateBucket makes."
        );
        Ok(())
    }

    pub(crate) fn created_ms(&self) -> u64 {
        self.settings.state.unwrap_or_default().created_ms
    }

    pub(crate) fn state_key(&self) -> String {
        configuration_key(&self.name, &self.settings)
    }
}

/// Adds why the first node could not be reached, such as a refused certificate.
fn with_cause(error: &OperationError) -> String {
    if let ErrorKind::NoNode(causes) = &error.kind
        && let Some((_, cause)) = causes.first()
    {
        return format!("{error}: {cause}");
    }
    error.to_string()
}

impl Catalog {
    /// A catalog that knows nothing yet.
    pub(crate) fn new(client: Client) -> Catalog {
        let state = client.bucket(STATE_BUCKET).expect("a bucket name");
        let wide_state = client.bucket(S3_STATE_BUCKETS[1]).expect("a bucket name");
        Catalog {
            client,
            state,
            wide_state,
            poll_error: Mutex::default(),
            known: Mutex::default(),
            answered: Mutex::default(),
            refreshing: tokio::sync::Mutex::default(),
            is_doubted: Notify::new(),
            configurations: Mutex::default(),
            is_encrypted: AtomicBool::new(false),
        }
    }

    pub(crate) async fn open(client: Client) -> Result<Catalog, StartError> {
        let catalog = Catalog::new(client);
        catalog.poll().await?;
        catalog.confirm().await;
        // If this fails, the gateway learns it from the next member that it asks.
        let _ = catalog.confirm_encryption().await;
        let name = catalog.state.name();
        if !catalog.client.topology().is_consensus(name)
            && let Err(error) = catalog.create(name, false).await
            && error.refusal() != Some(&RequestError::BucketExists)
        {
            return Err(error.into());
        }
        let rule = catalog.client.topology().buckets.get(name).map(|settings| settings.rule);
        if rule.is_some_and(|rule| rule != MergeRule::Consensus) {
            return Err(StartError::StateBucket);
        }
        Ok(catalog)
    }

    pub(crate) async fn create(
        &self,
        name: &BucketName,
        has_object_lock: bool,
    ) -> Result<(), OperationError> {
        // Nodes with new disks would start a second catalog for this bucket. They confirm no list until the first one is back.
        if has_catalog(lock(&self.known).lists.buckets.iter().map(|bucket| &bucket.settings)) {
            self.refresh().await?;
        }
        let mut settings =
            BucketSettings { rule: MergeRule::Consensus, ..BucketSettings::default() };
        if name == self.wide_state.name() {
            settings = settings.with_n(WIDE_N).expect("a replication factor");
        }
        if has_object_lock {
            settings = settings.with_versioning(Versioning::Enabled);
            settings.lock = Some(BucketLock::default());
        }
        let made = self.client.create_bucket(name.clone(), settings).await?;
        self.client.await_bucket(name, made.buckets.first().map(|it| &it.settings)).await;
        self.refresh().await
    }

    /// Whether the records of this bucket's new uploads belong into [`Catalog::wide_state`].
    pub(crate) fn is_wide(&self, bucket: &S3Bucket) -> bool {
        bucket.has_five_replicas() && self.has_state(&self.wide_state)
    }

    /// The buckets that may have records of this bucket's uploads.
    pub(crate) fn upload_states(&self, bucket: &S3Bucket) -> Vec<&Bucket> {
        if self.is_wide(bucket) { vec![&self.state, &self.wide_state] } else { vec![&self.state] }
    }

    pub(crate) fn has_state(&self, state: &Bucket) -> bool {
        let is_it = |it: &BucketDescription| {
            it.name == *state.name() && it.settings.rule == MergeRule::Consensus
        };
        lock(&self.known).lists.buckets.iter().any(is_it)
    }

    /// Creates the state buckets that are needed and missing, also after an operator has deleted one.
    async fn create_states(&self) {
        let needs_wide = lock(&self.known).buckets.values().any(S3Bucket::has_five_replicas);
        for (state, is_needed) in [(&self.state, true), (&self.wide_state, needs_wide)] {
            let exists = lock(&self.known).lists.buckets.iter().any(|it| it.name == *state.name());
            if is_needed
                && !exists
                && let Err(error) = self.create(state.name(), false).await
            {
                tracing::debug!(%error, bucket = %state.name(), "cannot create the bucket yet");
            }
        }
    }

    /// Refreshes for ever. Without a majority a refresh takes long to fail, so polls do not wait for it.
    pub(crate) async fn follow(&self) {
        let polls = async {
            loop {
                sleep(limits::REFRESH).await;
                let polled = self.poll().await;
                *lock(&self.poll_error) = polled.as_ref().err().map(with_cause);
                match polled {
                    Ok(true) => {}
                    Ok(false) => self.is_doubted.notify_one(),
                    Err(error) => {
                        tracing::warn!(
                            error = with_cause(&error),
                            "cannot read the S3 keys and buckets from the cluster"
                        );
                    }
                }
            }
        };
        let confirmations = async {
            loop {
                self.is_doubted.notified().await;
                self.confirm().await;
            }
        };
        let creations = async {
            loop {
                self.create_states().await;
                sleep(limits::REFRESH).await;
            }
        };
        tokio::join!(polls, confirmations, creations, self.ask_members());
    }

    /// Asks one member after the other for its revocations and the state of its catalog. The polls may keep going to a node that is cut
    /// off, and would then miss a bucket's first policy.
    async fn ask_members(&self) {
        let mut seen_revision = 0;
        loop {
            let topology = self.client.topology();
            for node in &topology.nodes {
                let tokens = timeout(limits::REFRESH, self.client.gateway_tokens_of(node.id));
                let status = timeout(limits::REFRESH, self.client.status_of(node.id));
                let (tokens, status, ()) = tokio::join!(tokens, status, sleep(limits::REFRESH));
                if let Ok(Ok(listed)) = tokens {
                    self.apply_revocations(&listed.tokens);
                }
                let Ok(Ok(StatusDone { catalog: Some(catalog), .. })) = status else { continue };
                self.is_encrypted.fetch_or(catalog.requires_encryption, Ordering::Relaxed);
                if catalog.revision > seen_revision
                    && let Ok(Ok(())) = timeout(limits::REFRESH, self.refresh()).await
                {
                    seen_revision = catalog.revision;
                }
            }
        }
    }

    /// Whether the cluster is known to require encrypted disks.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.is_encrypted.load(Ordering::Relaxed)
    }

    /// Like [`Catalog::is_encrypted`], but asks a node before it says no.
    pub(crate) async fn confirm_encryption(&self) -> S3Result<bool> {
        if !self.is_encrypted() {
            // This request finds a node that is up.
            let node = self.client.local_buckets().await.map_err(translate)?.node;
            let status = self.client.status_of(node).await.map_err(translate)?;
            self.is_encrypted.fetch_or(
                status.catalog.is_some_and(|it| it.requires_encryption),
                Ordering::Relaxed,
            );
        }
        Ok(self.is_encrypted())
    }

    fn apply_revocations(&self, listed: &[ListedToken]) {
        let mut known = lock(&self.known);
        let tokens = with_revocations(&known.lists.tokens, listed);
        if tokens != known.lists.tokens {
            let lists = Lists { tokens, buckets: known.lists.buckets.clone() };
            *known = Arc::new(self.index(lists, known.confirmed));
        }
    }

    /// Compares the keys and buckets with one node's copy, and applies its revocations. Returns whether they are equal and confirmed.
    async fn poll(&self) -> Result<bool, OperationError> {
        let began = Instant::now();
        let (tokens, buckets) =
            tokio::try_join!(self.client.local_gateway_tokens(), self.client.local_buckets())?;
        let local = Lists { tokens: tokens.answer.tokens, buckets: buckets.answer.buckets };
        let is_first = self.note_answer(began);
        let before = Arc::clone(&lock(&self.known));
        if !is_first && before.lists == local {
            return Ok(before.confirmed.is_some());
        }
        if is_first {
            *lock(&self.known) = Arc::new(self.index(local.clone(), None));
        }
        self.apply_revocations(&local.tokens);
        let known = lock(&self.known);
        Ok(known.confirmed.is_some() && known.lists == local)
    }

    /// Records that a node has answered a request that began then. Returns whether it is the first.
    fn note_answer(&self, began: Instant) -> bool {
        let mut answered = lock(&self.answered);
        let before = *answered;
        *answered = before.max(Some(began));
        before.is_none()
    }

    async fn confirm(&self) {
        if let Err(error) = self.refresh().await {
            tracing::debug!(%error, "no majority confirms the S3 keys and buckets");
        }
    }

    /// Reads the keys and buckets as a majority confirms them. Concurrent callers share one read and its failure, so a flood of misses costs
    /// the nodes little.
    pub(crate) async fn refresh(&self) -> Result<(), OperationError> {
        let asked = Instant::now();
        let mut failure = self.refreshing.lock().await;
        if lock(&self.known).confirmed > Some(asked) {
            return Ok(());
        }
        if let Some((_, error)) = failure.as_ref().filter(|(began, _)| *began > asked) {
            return Err(error.clone());
        }
        let began = Instant::now();
        let (tokens, buckets) =
            tokio::try_join!(self.client.gateway_tokens(), self.client.list_buckets())
                .inspect_err(|error| *failure = Some((began, error.clone())))?;
        self.note_answer(began);
        let mut tokens = tokens.answer.tokens;
        let buckets = buckets.answer.buckets;
        let mut known = lock(&self.known);
        // Without a catalog, tokens are never removed, and a node that does not list one merely lags.
        if !has_catalog(buckets.iter().map(|bucket| &bucket.settings)) {
            let listed: BTreeSet<TokenId> = tokens.iter().map(|token| token.id).collect();
            tokens.extend(known.lists.tokens.iter().filter(|it| !listed.contains(&it.id)).cloned());
            tokens.sort_by_key(|token| token.id);
        }
        let lists = Lists { tokens: with_revocations(&tokens, &known.lists.tokens), buckets };
        *known = Arc::new(self.index(lists, Some(began)));
        lock(&self.configurations).retain(|name, _| known.buckets.contains_key(name.as_str()));
        Ok(())
    }

    fn index(&self, lists: Lists, confirmed: Option<Instant>) -> Known {
        let tokens: BTreeMap<String, Arc<ListedToken>> = lists
            .tokens
            .iter()
            .map(|token| (token.id.to_string(), Arc::new(token.clone())))
            .collect();
        let anonymous =
            tokens.values().filter(|it| it.scope.s3 == Some(S3Role::Anonymous)).cloned().collect();
        let listed = lists.buckets.iter().cloned().zip(pinned_names(&lists.buckets));
        let mut buckets = BTreeMap::new();
        for (BucketDescription { name, settings }, pinned) in listed {
            if !settings.rule.is_plain() || !s3s::path::check_bucket_name(name.as_str()) {
                continue;
            }
            let keys = self.client.bucket_named(pinned);
            buckets.insert(name.to_string(), S3Bucket { name, keys, settings });
        }
        Known { confirmed, lists, tokens, anonymous, buckets }
    }

    /// Corrects the error of a call that began with `before`. If its bucket is gone because another one has the name now, the client must
    /// retry, and not conclude that there is none.
    pub(crate) async fn correct(&self, before: &Known, error: S3Error) -> S3Error {
        if *error.code() != S3ErrorCode::NoSuchBucket || self.refresh().await.is_err() {
            return error;
        }
        let now = Arc::clone(&lock(&self.known));
        let is_replaced = |(name, old): (&String, &S3Bucket)| {
            now.buckets.get(name).is_some_and(|new| new.keys.name() != old.keys.name())
        };
        match before.buckets.iter().any(is_replaced) {
            true => s3_error!(ServiceUnavailable, "The bucket has just been created again."),
            false => error,
        }
    }

    pub(crate) fn known(&self) -> S3Result<Arc<Known>> {
        let answered = *lock(&self.answered);
        require!(
            answered.is_some_and(|it| it.elapsed() < limits::STALE),
            ServiceUnavailable,
            "The gateway cannot read its keys from the cluster: {}.",
            lock(&self.poll_error).as_deref().unwrap_or("no node answers")
        );
        Ok(Arc::clone(&lock(&self.known)))
    }

    /// Looks something up, and again after a refresh if it is missing.
    pub(crate) async fn find<T>(&self, find: impl Fn(&Known) -> Option<T>) -> S3Result<Option<T>> {
        if let found @ Some(_) = find(&*self.known()?) {
            return Ok(found);
        }
        self.refresh().await.map_err(translate)?;
        Ok(find(&*self.known()?))
    }

    pub(crate) async fn bucket(&self, name: &str) -> S3Result<S3Bucket> {
        let found = self.find(|known| known.buckets.get(name).cloned()).await?;
        found.ok_or_else(|| s3_error!(NoSuchBucket, "The bucket does not exist."))
    }

    /// Refreshes unless a majority confirms that the known bucket of this name still exists.
    pub(crate) async fn confirm_bucket(&self, name: &str) -> S3Result<()> {
        let Some(known) = self.known()?.buckets.get(name).cloned() else { return Ok(()) };
        let is_known =
            |it: &BucketDescription| configuration_key(&it.name, &it.settings) == known.state_key();
        match self.client.show_bucket(known.name.clone()).await {
            Ok(shown) if shown.buckets.iter().any(is_known) => Ok(()),
            Err(error) if error.refusal() != Some(&RequestError::NoSuchBucket) => {
                Err(translate(error))
            }
            _ => self.refresh().await.map_err(translate),
        }
    }

    /// A configuration that is at most a second old.
    pub(crate) async fn configuration(&self, bucket: &S3Bucket) -> S3Result<Arc<Configuration>> {
        match self.cached(bucket).filter(|(at, _)| at.elapsed() < limits::REFRESH) {
            Some((_, configuration)) => Ok(configuration),
            None => self.read_configuration(bucket).await,
        }
    }

    /// Like [`Catalog::configuration`], for a header that is not worth a delay or an error.
    pub(crate) async fn configuration_if_quick(
        &self,
        bucket: &S3Bucket,
    ) -> Option<Arc<Configuration>> {
        match timeout(limits::REFRESH / 4, self.configuration(bucket)).await {
            Ok(Ok(configuration)) => Some(configuration),
            _ => Some(self.cached(bucket)?.1),
        }
    }

    fn cached(&self, bucket: &S3Bucket) -> Option<(Instant, Arc<Configuration>)> {
        let cached = lock(&self.configurations).get(&bucket.name).cloned();
        cached.filter(|(_, it)| it.created_ms == bucket.created_ms())
    }

    pub(crate) async fn read_configuration(
        &self,
        bucket: &S3Bucket,
    ) -> S3Result<Arc<Configuration>> {
        let began = Instant::now();
        let read = Box::pin(self.state.get(bucket.state_key()).send()).await.map_err(translate)?;
        let stored = read.values.first().map(|it| &it.value[..]);
        let configuration = Arc::new(Configuration::of(stored, bucket.created_ms()));
        let mut cached = lock(&self.configurations);
        if cached.get(&bucket.name).is_none_or(|(at, _)| *at < began) {
            cached.insert(bucket.name.clone(), (began, Arc::clone(&configuration)));
        }
        Ok(configuration)
    }

    pub(crate) async fn configure(
        &self,
        bucket: &S3Bucket,
        change: impl Fn(&mut Stored) + Sync,
    ) -> S3Result<()> {
        bucket.require_consensus("This configuration")?;
        let changed = |old: Option<&[u8]>| {
            let mut stored = decode(old);
            change(&mut stored);
            codec::encode(&stored)
        };
        let mut alone = Stored::default();
        change(&mut alone);
        let is_lifecycle = !alone.lifecycle.is_empty();
        let most = if is_lifecycle { limits::LIFECYCLE_BYTES } else { limits::CONFIGURATION_BYTES };
        require!(
            codec::encode(&alone).len() <= most,
            MaxMessageLengthExceeded,
            "A configuration has at most {most} bytes."
        );
        if let Err(error) = self.state.update_with(bucket.state_key(), &changed).await {
            let is_full = error.refusal() == Some(&RequestError::DiskFull);
            if !is_full || !self.delete_if_emptied(bucket, changed).await.map_err(translate)? {
                return Err(translate(error));
            }
        }
        self.read_after_write(bucket).await.map(drop)
    }

    /// Deletes a configuration that would be the default after a change, and returns whether it has. Full disks refuse puts but take
    /// deletes, so a wrong lifecycle rule could otherwise not be stopped.
    async fn delete_if_emptied(
        &self,
        bucket: &S3Bucket,
        changed: impl Fn(Option<&[u8]>) -> Bytes,
    ) -> Result<bool, OperationError> {
        let read = self.state.get(bucket.state_key()).send().await?;
        let old = read.values.first().map(|it| &it.value[..]);
        if !is_default_configuration(&changed(old)) {
            return Ok(false);
        }
        if old.is_some() {
            self.state.delete(bucket.state_key()).if_revision(read.revision()).send().await?;
        }
        Ok(true)
    }

    /// Stores an encoded configuration unless the bucket has one, and returns the configuration that applies. No bytes mean the default.
    pub(crate) async fn configure_if_absent(
        &self,
        bucket: &S3Bucket,
        stored: Bytes,
    ) -> S3Result<Arc<Configuration>> {
        match self.state.put(bucket.state_key(), stored).if_absent().send().await {
            Err(error) if error.failed_at_revision().is_none() => Err(translate(error)),
            _ => self.read_after_write(bucket).await,
        }
    }

    async fn read_after_write(&self, bucket: &S3Bucket) -> S3Result<Arc<Configuration>> {
        // The configuration belongs to one generation, and this gateway may not have noticed a later one yet.
        self.refresh().await.map_err(translate)?;
        require!(
            self.bucket(bucket.name.as_str()).await?.created_ms() == bucket.created_ms(),
            ServiceUnavailable,
            "The bucket has just been created again."
        );
        self.read_configuration(bucket).await
    }
}

/// Copies the revocations that `others` know of. One node acknowledges a revocation, so even a current list may lack it.
fn with_revocations(tokens: &[ListedToken], others: &[ListedToken]) -> Vec<ListedToken> {
    let revoked: BTreeMap<TokenId, u64> =
        others.iter().filter_map(|token| Some((token.id, token.revoked_at_ms?))).collect();
    let merged = tokens.iter().map(|token| ListedToken {
        revoked_at_ms: revoked.get(&token.id).copied().or(token.revoked_at_ms),
        ..token.clone()
    });
    merged.collect()
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
