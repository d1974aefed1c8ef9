//! Creates, changes, empties and deletes buckets, and reports their usage.
//!
//! A majority of the members decides every change, and confirms every list. Only [`Client::local_buckets`] works without one.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::limits::DEADLINE_MAX_MS;
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::message::{
    Bucket as BucketDescription, BucketRequest, BucketSet, BucketSettings, Buckets, CatalogList,
    KeyVersions, Nothing, Quota, QuotaSet, Request, RequestOptions, Response, UsageAsk, UsageDone,
};
use kvorum_protocol::{BucketName, ErrorClass, MergeRule, RequestError, VersionEdit, Versioning};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::bucket::Bucket;
use crate::call::{Call, Reply, only};
use crate::client::Client;
use crate::error::{ErrorKind, OperationError};
use crate::limits;
use crate::pages::Pages;

/// Whether the buckets that a node has listed come from a catalog. All need a revision, because a node of an earlier release may list one
/// that a client has copied from another cluster. An empty list proves nothing.
pub fn has_catalog<'a>(listed: impl IntoIterator<Item = &'a BucketSettings>) -> bool {
    let mut listed = listed.into_iter().peekable();
    listed.peek().is_some() && listed.all(|settings| settings.revision.is_some())
}

/// The names of listed buckets, in order, each with its generation. A request under such a name never reaches a bucket that is created
/// later. Without a [catalog](has_catalog) there are no generations, and the names are unchanged.
pub fn pinned_names(listed: &[BucketDescription]) -> Vec<BucketName> {
    let has_generations = has_catalog(listed.iter().map(|bucket| &bucket.settings));
    let pinned = |bucket: &BucketDescription| match bucket.settings.revision {
        Some(revision) if has_generations => bucket.name.with_generation(revision.generation),
        _ => bucket.name.clone(),
    };
    listed.iter().map(pinned).collect()
}

impl Client {
    /// Creates a bucket. It keeps three copies of each key unless the settings say otherwise: [`BucketSettings::with_n`].
    ///
    /// # Errors
    /// [`OperationError`]; [`BucketExists`](kvorum_protocol::RequestError::BucketExists) when there is one of this name;
    /// [`ChangeRefused`](kvorum_protocol::RequestError::ChangeRefused) if it is the first bucket with this replication factor, and the
    /// cluster cannot change its layout now.
    pub async fn create_bucket(
        &self,
        name: BucketName,
        settings: BucketSettings,
    ) -> Result<Reply<Buckets>, OperationError> {
        // The settings may come from another cluster, and a release without the catalog would store their revision.
        let settings = BucketSettings { revision: None, ..settings };
        let bucket = BucketDescription { name, settings };
        self.buckets(Request::BucketCreate(BucketSet { bucket }), true).await
    }

    /// Replaces a bucket's settings, except the number of copies and the merge rule. Settings that were read from the cluster name their
    /// revision, and apply only if the bucket has not changed since. [`Client::update_bucket`] handles that.
    ///
    /// # Errors
    /// [`OperationError`]; [`BucketChanged`](RequestError::BucketChanged) if another change came first.
    pub async fn set_bucket(
        &self,
        name: BucketName,
        settings: BucketSettings,
    ) -> Result<Reply<Buckets>, OperationError> {
        let bucket = BucketDescription { name, settings };
        self.buckets(Request::BucketSet(BucketSet { bucket }), true).await
    }

    /// Reads a bucket's settings, and replaces them with the result of `change`. If another change comes first, it starts over, so neither
    /// is lost. In a `consensus` bucket, every write that starts afterwards uses the new settings.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn update_bucket(
        &self,
        name: BucketName,
        mut change: impl FnMut(BucketSettings) -> BucketSettings,
    ) -> Result<Reply<Buckets>, OperationError> {
        let change = |held| Ok::<_, Infallible>(change(held));
        let Ok(reply) = self.try_update_bucket(name, change).await?;
        Ok(reply)
    }

    /// Like [`Client::update_bucket`], but `change` may reject the settings that it is given. The inner result then has its error, and the
    /// bucket is unchanged.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn try_update_bucket<E>(
        &self,
        name: BucketName,
        mut change: impl FnMut(BucketSettings) -> Result<BucketSettings, E>,
    ) -> Result<Result<Reply<Buckets>, E>, OperationError> {
        let end = Instant::now() + self.shared.deadline;
        loop {
            let settings = match change(self.settings_of(&name).await?) {
                Ok(settings) => settings,
                Err(rejection) => return Ok(Err(rejection)),
            };
            match self.set_bucket(name.clone(), settings).await {
                Err(error)
                    if error.refusal() == Some(&RequestError::BucketChanged)
                        && Instant::now() < end => {}
                result => return result.map(Ok),
            }
        }
    }

    /// A bucket's settings.
    ///
    /// # Errors
    /// [`OperationError`]; [`NoSuchBucket`](kvorum_protocol::RequestError::NoSuchBucket) when there is none.
    pub async fn show_bucket(&self, name: BucketName) -> Result<Reply<Buckets>, OperationError> {
        self.buckets(Request::BucketShow(BucketRequest { name }), false).await
    }

    /// All buckets.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn list_buckets(&self) -> Result<Reply<Buckets>, OperationError> {
        self.buckets(Request::BucketList(Nothing {}), false).await
    }

    /// All buckets in one node's copy. It needs no majority, and may be stale.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn local_buckets(&self) -> Result<Reply<Buckets>, OperationError> {
        self.local_list(CatalogList::Buckets, only!(Response::Buckets)).await
    }

    /// Enables or suspends [versioning](crate::versions) for all later writes.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn set_versioning(
        &self,
        name: BucketName,
        versioning: Versioning,
    ) -> Result<Reply<Buckets>, OperationError> {
        let reply = self.update_bucket(name.clone(), |it| it.with_versioning(versioning)).await?;
        self.await_bucket(&name, reply.buckets.first().map(|it| &it.settings)).await;
        Ok(reply)
    }

    /// What one bucket holds, or every bucket that the caller can see. It reads the nodes' counters, not keys.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn usage(
        &self,
        bucket: Option<BucketName>,
    ) -> Result<Reply<UsageDone>, OperationError> {
        let request = Request::Usage(UsageAsk {
            bucket,
            options: RequestOptions::new(Client::draw_operation()),
        });
        self.ask_any(request, false, only!(Response::Usage)).await
    }

    /// Replaces a bucket's quota; the default removes it. Operator only.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn set_quota(
        &self,
        name: BucketName,
        quota: Quota,
    ) -> Result<Reply<Buckets>, OperationError> {
        self.buckets(Request::QuotaSet(QuotaSet { name, quota }), true).await
    }

    /// Deletes an empty bucket, and aborts its uploads. [`Bucket::clear`] empties one. The name is free at once, and a new bucket
    /// of that name inherits nothing.
    ///
    /// # Errors
    /// [`OperationError`]; [`BucketNotEmpty`](kvorum_protocol::RequestError::BucketNotEmpty) if it has keys or versions.
    pub async fn delete_bucket(&self, name: BucketName) -> Result<(), OperationError> {
        let request = Request::BucketDelete(BucketRequest { name: name.clone() });
        // The node may have to scan many tombstones.
        let call = Call::new(
            request,
            Client::draw_operation(),
            Duration::from_millis(DEADLINE_MAX_MS.into()),
        );
        self.shared.call(Call { is_write: true, ..call }, only!(Response::Done)).await?;
        self.await_bucket(&name, None).await;
        Ok(())
    }

    /// Waits until every reachable node has these settings for a bucket, or with `None` has no such bucket. Gives up after
    /// [`limits::BUCKET_SPREAD_PATIENCE`]. In a cluster with a catalog the change itself has waited, so this only refreshes the topology.
    pub async fn await_bucket(&self, name: &BucketName, wanted: Option<&BucketSettings>) {
        let _ = timeout(limits::BUCKET_SPREAD_PATIENCE, async {
            let topology = self.topology();
            let uses_gossip = !has_catalog(topology.buckets.values());
            for node in topology.nodes.iter().filter(|node| node.up && uses_gossip) {
                let show = || Request::BucketShow(BucketRequest { name: name.clone() });
                while match self.ask_node(node.id, show(), only!(Response::Buckets)).await {
                    Ok(shown) if has_catalog(shown.buckets.iter().map(|it| &it.settings)) => false,
                    Ok(shown) => shown.buckets.first().map(|it| &it.settings) != wanted,
                    Err(error) => error.class() == ErrorClass::NotFound && wanted.is_some(),
                } {
                    sleep(limits::BACKOFF_FIRST).await;
                }
            }
            // Requests are routed, and retried, by the buckets in the topology.
            self.refresh_topology().await
        })
        .await;
    }

    async fn settings_of(&self, name: &BucketName) -> Result<BucketSettings, OperationError> {
        let accept = |response| match response {
            Response::Buckets(mut shown) => Some(shown.buckets.pop()?.settings),
            _ => None,
        };
        let request = Request::BucketShow(BucketRequest { name: name.clone() });
        Ok(self.ask_any(request, false, accept).await?.answer)
    }

    async fn buckets(
        &self,
        request: Request,
        is_write: bool,
    ) -> Result<Reply<Buckets>, OperationError> {
        self.ask_any(request, is_write, only!(Response::Buckets)).await
    }
}

impl Bucket {
    /// **Permanently deletes all keys with all their versions.** Calls `progress` after each key.
    ///
    /// # Errors
    /// [`OperationError`]. Some keys may be deleted; call it again for the rest. If a version is [protected](Bucket::first_protected) at
    /// the start, the error is [`Locked`](RequestError::Locked), and nothing is deleted.
    pub async fn clear(&self, mut progress: impl FnMut()) -> Result<(), OperationError> {
        let BucketSettings { rule, lock, .. } = self.client.settings_of(&self.name).await?;
        if lock.is_some()
            && let Some(Reply { node, .. }) = self.first_protected().await?
        {
            let kind = ErrorKind::Answered { node, error: RequestError::Locked };
            return Err(OperationError {
                operation: Client::draw_operation(),
                attempts: 1,
                retried: false,
                kind,
            });
        }
        let fetch = |after| self.list(Bytes::new()).resume(after).send_versions(true);
        let mut pages = Pages::new();
        while let Some(page) = pages.next(fetch).await? {
            for items in page.items.chunks(deletes_at_once(&page.items)) {
                let deletes = items.iter().map(|item| self.clone().clear_key(rule, item.clone()));
                let mut outcome = Ok(());
                for result in JoinSet::from_iter(deletes).join_all().await {
                    if result.is_ok() {
                        progress();
                    }
                    outcome = outcome.and(result);
                }
                outcome?;
            }
        }
        Ok(())
    }

    /// The first key that has versions with a legal hold or a running retention, and those versions. It may list the whole bucket.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn first_protected(&self) -> Result<Option<Reply<KeyVersions>>, OperationError> {
        let fetch = |after| self.list(Bytes::new()).resume(after).send_versions(true);
        let mut pages = Pages::new();
        while let Some(mut page) = pages.next(fetch).await? {
            let now_ms = self.client.time_ms();
            for mut item in std::mem::take(&mut page.answer.items) {
                item.versions.retain(|version| version.value.about.lock().protects(now_ms));
                if !item.versions.is_empty() {
                    return Ok(Some(Reply {
                        answer: item,
                        node: page.node,
                        attempts: page.attempts,
                        operation: page.operation,
                    }));
                }
            }
        }
        Ok(None)
    }

    async fn clear_key(self, rule: MergeRule, item: KeyVersions) -> Result<(), OperationError> {
        let key = item.key.to_bytes();
        let unless_gone = |result: Result<_, OperationError>| match result {
            Err(error) if error.class() != ErrorClass::NotFound => Err(error),
            _ => Ok(()),
        };
        if rule != MergeRule::Consensus {
            // The coordinator may lack a version that the listing has found.
            let read = match rule {
                MergeRule::Siblings => self.stat(key.clone()).strict_majority().send().await?,
                _ => self.get_stored(key.clone()).any_size().strict_majority().send().await?,
            };
            let context = read.answer.context.unwrap_or(kvorum_protocol::Context::EMPTY);
            return unless_gone(self.delete(key).context(context).strict().send().await);
        }
        // The oldest goes first, so that no old value becomes current.
        for version in item.versions.iter().rev() {
            unless_gone(
                self.edit_version(key.clone(), version.revision(), VersionEdit::Remove, None).await,
            )?;
        }
        Ok(())
    }
}

/// How many of these keys to delete concurrently.
fn deletes_at_once(items: &[KeyVersions]) -> usize {
    let sizes = items.iter().flat_map(|item| &item.versions).map(|version| version.value.size());
    // A larger value is not in its record.
    let largest = sizes.filter(|size| *size <= INLINE_VALUE_BYTES as u64).max().unwrap_or(0);
    let by_bytes = limits::DELETED_BYTES_AT_ONCE / largest.max(1);
    limits::DELETES_AT_ONCE.min(by_bytes as usize)
}
