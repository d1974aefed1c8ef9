//! Finds and reads changed keys: the parts of a [`Watch`](crate::watch::Watch), for programs that keep their own state.
//!
//! A key's *digest* changes with every write. A program saves the digests of its [reads](Bucket::states), and compares them with a
//! [listing](Bucket::digests) to find what has changed since. [`Changes`] finds changed keys sooner. See [`kvorum_protocol::watch`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use kvorum_protocol::limits::DIGEST_PAGE_ITEMS;
use kvorum_protocol::message::{
    BatchGetState, DigestPage, GetState, KeyState, RecentKeys, RecentPage, StateOutcome,
};
use kvorum_protocol::watch::ChangeQueue;
use kvorum_protocol::{BucketName, Key, Request, RequestError, Response};
use kvorum_ring::NodeId;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::bucket::{Reply, Settings, context};
use crate::call::only;
use crate::{Bucket, ErrorKind, OperationError, Topology, limits};

impl Bucket {
    /// A full page of the keys that begin with `prefix`, with their digests.
    ///
    /// # Errors
    /// As for [`ListRequest::send`](crate::bucket::ListRequest::send).
    pub async fn digests(
        &self,
        prefix: Bytes,
        after: Option<Key>,
    ) -> Result<DigestPage, OperationError> {
        let list = self.list(prefix).resume(after);
        Ok(list.limit(DIGEST_PAGE_ITEMS as u32).send_digests().await?.answer)
    }

    /// Reads a key with its digest, from enough replicas to find every acknowledged write. `stored` is as in [`GetState::stored`].
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn state(&self, key: Key, stored: bool) -> Result<KeyState, OperationError> {
        let mut state = self.state_page(key.clone(), stored, u64::MAX).await?;
        // The manifests of a long history take several answers.
        while let Some(next) = state.versions.iter().position(|it| it.value.left_out.is_some()) {
            let page =
                self.state_page(key.clone(), stored, state.versions[next].revision()).await?;
            if page.digest != state.digest {
                state = page;
                continue;
            }
            let versions = state.versions.iter_mut().zip(page.versions).skip(next);
            for (known, read) in versions.filter(|(known, _)| known.value.left_out.is_some()) {
                *known = read;
            }
        }
        Ok(with_context(state))
    }

    async fn state_page(
        &self,
        key: Key,
        stored: bool,
        revision: u64,
    ) -> Result<KeyState, OperationError> {
        let settings = Settings::new(&self.client);
        let (bucket, options) = (self.name.clone(), settings.options.clone());
        let get = GetState { bucket, key, stored, options, manifests_through: Some(revision) };
        let read = settings.read(self, Request::GetState(get), only!(Response::State));
        Ok(read.send().await?.answer)
    }

    /// [`Bucket::state`] for each of up to [`BATCH_ITEMS`](kvorum_protocol::limits::BATCH_ITEMS) keys. A key that fails is not retried.
    pub async fn states(
        &self,
        keys: &[Key],
        stored: bool,
    ) -> Vec<Result<KeyState, OperationError>> {
        if keys.is_empty() {
            return Vec::new();
        }
        let settings = Settings::new(&self.client);
        let batch = BatchGetState {
            bucket: self.name.clone(),
            keys: keys.to_vec(),
            stored,
            options: settings.options.clone(),
        };
        let done = settings
            .read(self, Request::BatchGetState(batch), only!(Response::BatchState))
            .send()
            .await;
        match done {
            Ok(Reply { answer, node, attempts, operation })
                if answer.outcomes.len() == keys.len()
                    && !answer.outcomes.iter().any(is_too_large) =>
            {
                Vec::from_iter(answer.outcomes.into_iter().map(|outcome| match outcome {
                    StateOutcome::Done(state) => Ok(with_context(state)),
                    StateOutcome::Failed { error } => Err(OperationError {
                        operation,
                        attempts,
                        retried: false,
                        kind: ErrorKind::Answered { node, error },
                    }),
                }))
            }
            Err(error) if !matches!(error.refusal(), Some(RequestError::TooLarge { .. })) => {
                vec![Err(error); keys.len()]
            }
            _ => self.single_states(keys, stored).await,
        }
    }

    /// For a batch that exceeds a frame, or a token's limits.
    async fn single_states(
        &self,
        keys: &[Key],
        stored: bool,
    ) -> Vec<Result<KeyState, OperationError>> {
        let mut states = BTreeMap::new();
        for keys in keys.chunks(limits::SINGLE_READS) {
            let reads = keys.iter().zip(states.len()..).map(|(key, index)| {
                let (bucket, key) = (self.clone(), key.clone());
                async move { (index, bucket.state(key, stored).await) }
            });
            states.extend(JoinSet::from_iter(reads).join_all().await);
        }
        states.into_values().collect()
    }

    /// Starts to poll all nodes for changed keys that begin with `prefix`.
    pub fn changes(&self, prefix: impl Into<Bytes>) -> Changes {
        let shared = Arc::new(Shared {
            bucket: self.clone(),
            prefix: prefix.into(),
            queue: Mutex::new(ChangeQueue::new(limits::CHANGED_KEYS)),
            errors: Mutex::default(),
            silent_owners: Mutex::default(),
            is_supported: AtomicBool::new(false),
            polled: Notify::new(),
            began: Instant::now(),
        });
        Changes { _polling: JoinSet::from_iter([shared.clone().poll_members()]), shared }
    }
}

fn is_too_large(outcome: &StateOutcome) -> bool {
    matches!(outcome, StateOutcome::Failed { error: RequestError::TooLarge { .. } })
}

fn with_context(state: KeyState) -> KeyState {
    KeyState { context: context(state.context), ..state }
}

/// A queue of changed keys that fills in the background, until it is dropped.
#[derive(Debug)]
pub struct Changes {
    shared: Arc<Shared>,
    _polling: JoinSet<()>,
}

/// Nodes that do not answer polls, and leave some keys with too few owners that do. The nodes may be up, and out of reach only for this
/// client. Changes of those keys may then be reported only when the nodes answer again.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SilentOwners {
    /// All nodes that have been silent for [`limits::POLL_SILENCE`].
    pub nodes: Vec<NodeId>,
    /// Since when too many have been silent, on the queue's clock.
    pub since_ms: u64,
}

#[derive(Debug)]
struct Shared {
    bucket: Bucket,
    prefix: Bytes,
    queue: Mutex<ChangeQueue>,
    /// For each member that has been polled, the error of its last poll.
    errors: Mutex<BTreeMap<NodeId, Option<OperationError>>>,
    silent_owners: Mutex<Option<SilentOwners>>,
    /// A poll has succeeded.
    is_supported: AtomicBool,
    polled: Notify,
    began: Instant,
}

impl Changes {
    /// The queue. Do not hold it while waiting.
    pub fn queue(&self) -> MutexGuard<'_, ChangeQueue> {
        lock(&self.shared.queue)
    }

    /// The time on the queue's clock.
    pub fn now_ms(&self) -> u64 {
        self.shared.now_ms()
    }

    /// Waits until a round of polls has ended.
    pub async fn polled(&self) {
        self.shared.polled.notified().await;
    }

    /// Whether all nodes have had time for their first answers. An earlier scan would have to be repeated.
    pub fn has_positions(&self) -> bool {
        lock(&self.shared.errors).len() >= self.shared.bucket.client.topology().nodes.len()
            || self.shared.began.elapsed() > limits::CUT_OFF_PATIENCE
    }

    /// Why no node can be polled, or why the polls are refused for good.
    ///
    /// A node that is cut off still serves a deleted bucket, and one with a new disk denies a bucket or a token. So a refusal needs a
    /// majority, except that of revoked or expired credentials.
    pub fn error(&self) -> Option<OperationError> {
        if !self.has_positions() {
            return None;
        }
        let members = self.shared.bucket.client.topology().nodes.len();
        let polls = lock(&self.shared.errors);
        let (refusals, others): (Vec<_>, Vec<_>) =
            polls.values().flatten().partition(|error| self.is_ended_by(error));
        let revoked = refusals.iter().find(|error| error.is_revoked());
        let refusal = refusals.first().filter(|_| refusals.len() * 2 > members);
        let outage = others.first().filter(|_| polls.values().all(Option::is_some));
        revoked.or(refusal).or(outage).copied().cloned()
    }

    /// The nodes whose silence may hide changes, if there are any.
    pub fn silent_owners(&self) -> Option<SilentOwners> {
        lock(&self.shared.silent_owners).clone()
    }

    /// Whether to give up after this error of a poll or a read.
    ///
    /// A node with a new disk reports the members that it has not met yet as old. So that error is permanent only for a member that
    /// is up, and only until a poll succeeds.
    pub fn is_ended_by(&self, error: &OperationError) -> bool {
        match error.refusal() {
            Some(RequestError::OldNode { node }) => {
                !self.shared.is_supported.load(Ordering::Relaxed)
                    && !self.shared.bucket.client.topology().is_down(node)
            }
            _ => error.is_permanent(),
        }
    }
}

impl Shared {
    /// Never 0, which is the time of the queue's first gap.
    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64 + 1
    }

    /// Polls all members in rounds. Their answers enter the queue together, so that the notices of one write usually cause one read.
    /// A late answer counts for a later round, so a node that hangs blocks no other.
    async fn poll_members(self: Arc<Self>) {
        let (mut asked, mut polls) = (BTreeSet::new(), JoinSet::new());
        let mut checked_silence = None;
        loop {
            let began = Instant::now();
            let topology = self.bucket.client.shared.topology(false, began).await;
            let members = Vec::from_iter(topology.nodes.iter().map(|it| it.id));
            lock(&self.queue).set_members(&members);
            for node in members.iter().filter(|node| asked.insert(**node)) {
                polls.spawn(self.clone().poll(*node));
            }
            let (mut answers, mut has_more) = (Vec::new(), false);
            while let Ok(Some(Ok(answer))) =
                timeout_at(began + limits::POLL_INTERVAL, polls.join_next()).await
            {
                answers.push(answer);
            }
            for (node, asked_ms, page) in answers {
                asked.remove(&node);
                has_more |= page.as_ref().is_ok_and(|page| page.has_more);
                let error = page.map(|page| lock(&self.queue).receive(node, asked_ms, page)).err();
                self.is_supported.fetch_or(error.is_none(), Ordering::Relaxed);
                lock(&self.errors).insert(node, error);
            }
            lock(&self.errors).retain(|node, _| members.contains(node));
            self.update_silent_owners(&mut checked_silence);
            self.polled.notify_one();
            if !has_more {
                sleep_until(began + limits::POLL_INTERVAL).await;
            }
        }
    }

    /// The check reads the whole layout, so it runs only if the silent nodes or the topology differ from those last `checked`.
    fn update_silent_owners(&self, checked: &mut Option<(Vec<NodeId>, Arc<Topology>)>) {
        let silence_ms = limits::POLL_SILENCE.as_millis() as u64;
        let Some(silent_since_ms) = self.now_ms().checked_sub(silence_ms) else { return };
        let nodes = Vec::from_iter(lock(&self.queue).unheard(silent_since_ms));
        let topology = self.bucket.client.topology();
        if checked.as_ref().is_some_and(|it| it.0 == nodes && Arc::ptr_eq(&it.1, &topology)) {
            return;
        }
        let hides_changes =
            !nodes.is_empty() && lacks_write_quorum(&topology, &self.bucket.name, &nodes);
        let mut known = lock(&self.silent_owners);
        let since_ms = known.as_ref().map_or(silent_since_ms, |it| it.since_ms);
        *known = hides_changes.then(|| SilentOwners { nodes: nodes.clone(), since_ms });
        *checked = Some((nodes, topology));
    }

    async fn poll(
        self: Arc<Self>,
        node: NodeId,
    ) -> (NodeId, u64, Result<RecentPage, OperationError>) {
        let Bucket { client, name } = &self.bucket;
        let (position, asked_ms) = (lock(&self.queue).position(node), self.now_ms());
        let request = RecentKeys {
            bucket: name.clone(),
            prefix: self.prefix.clone(),
            position,
            options: Settings::new(client).options,
        };
        (
            node,
            asked_ms,
            client.ask_node(node, Request::RecentKeys(request), only!(Response::Recent)).await,
        )
    }
}

/// Whether a partition of the bucket has fewer than W owners besides the `silent` ones. A read after the last notice may then miss the write.
/// A majority is enough too, because every read asks one.
fn lacks_write_quorum(topology: &Topology, bucket: &BucketName, silent: &[NodeId]) -> bool {
    let Some(settings) = topology.buckets.get(&bucket.plain()) else { return false };
    topology.layout.partitions().partitions().any(|partition| {
        let Some(preference) = topology.layout.preference(settings.class, partition) else {
            return false;
        };
        let majority = preference.owners().len() / 2 + 1;
        let needed = settings.w.map_or(majority, |w| majority.min(w.into()));
        preference.owners().filter(|owner| !silent.contains(owner)).count() < needed
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
