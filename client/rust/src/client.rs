//! The client handle, its configuration, and routing by the cluster topology.
//!
//! The configured endpoints are needed only to connect. The client then tracks the membership, even when idle, so it survives the
//! replacement of every node. A removed node may report a stale member list, so the members of the newest layout seen are asked first.
//! The topology of a node that reaches no majority is provisional: the client asks the other endpoints and members for a better one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use kvorum_protocol::codec::Invalid;
use kvorum_protocol::limits::DEADLINE_DEFAULT_MS;
use kvorum_protocol::message::{
    Bucket as BucketDescription, BucketSettings, CatalogList, Features, Nothing, Request,
    RequestError, Response, TopologyDone, TopologyNode,
};
use kvorum_protocol::{AccessToken, Actor, BucketName, Key, OperationId};
use kvorum_ring::{ClassId, KeyHash, Layout, NodeId, PartitionId};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::bucket::Bucket;
use crate::clock::{self, ClusterClock, Reading};
use crate::connection::{Connection, NoAnswer};
use crate::endpoint::{Endpoint, Transport};
use crate::error::{ConnectError, OpenError, TopologyError};
use crate::grouping::Grouping;
use crate::identity::Identity;
use crate::large::Cut;
use crate::limits;
use crate::nodes::{Destination, Nodes};
use crate::transport::{Dialler, Purpose};

/// The endpoints, credentials and timeouts of a client.
///
/// ```
/// use std::time::Duration;
/// use kvorum_client::{Config, Endpoint};
///
/// let config = Config::new([Endpoint::loopback(7401), Endpoint::loopback(7411)])
///     .cluster("dev")
///     .deadline(Duration::from_secs(2));
/// # let _ = config;
/// ```
#[derive(Clone, Debug)]
pub struct Config {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) identity: Option<Identity>,
    pub(crate) token: Option<AccessToken>,
    pub(crate) cluster: Option<Arc<str>>,
    pub(crate) deadline: Duration,
    pub(crate) attempts: u32,
    pub(crate) in_flight: usize,
    pub(crate) cut: Cut,
    pub(crate) is_direct: bool,
    pub(crate) topology_age: Duration,
    spare_pieces: usize,
    preferred: Option<NodeId>,
    groups_gets: bool,
}

impl Config {
    /// Sets the seed nodes. One reachable node is enough to discover the others.
    pub fn new(endpoints: impl IntoIterator<Item = Endpoint>) -> Config {
        let deadline = Duration::from_millis(u64::from(DEADLINE_DEFAULT_MS));
        Config {
            endpoints: endpoints.into_iter().collect(),
            identity: None,
            token: None,
            cluster: None,
            deadline,
            attempts: limits::ATTEMPTS,
            in_flight: limits::IN_FLIGHT,
            cut: Cut::default(),
            is_direct: true,
            preferred: None,
            groups_gets: false,
            spare_pieces: Semaphore::MAX_PERMITS,
            topology_age: limits::TOPOLOGY_AGE,
        }
    }

    /// The TLS identity: the CA and, unless a token is used, a client certificate. Required for all addresses except loopback.
    #[must_use]
    pub fn identity(mut self, identity: Identity) -> Config {
        self.identity = Some(identity);
        self
    }

    /// The access token, whose rights override those of any certificate. It is sent to other machines only over TLS or QUIC.
    #[must_use]
    pub fn token(mut self, token: AccessToken) -> Config {
        self.token = Some(token);
        self
    }

    /// The cluster's name. Nodes of other clusters are then refused.
    #[must_use]
    pub fn cluster(mut self, name: impl Into<Arc<str>>) -> Config {
        self.cluster = Some(name.into());
        self
    }

    /// The default deadline of a request, retries included. At most a minute
    /// ([`DEADLINE_MAX_MS`](kvorum_protocol::limits::DEADLINE_MAX_MS)).
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Config {
        self.deadline = deadline;
        self
    }

    /// The maximum attempts per request, from 1 to the default [`limits::ATTEMPTS`](crate::limits::ATTEMPTS). With one attempt, the caller
    /// sees every rejection and timeout.
    #[must_use]
    pub fn attempts(mut self, attempts: u32) -> Config {
        self.attempts = attempts.clamp(1, limits::ATTEMPTS);
        self
    }

    /// The maximum requests in flight per node, at least 1. Further requests wait, within their deadlines. The default,
    /// [`limits::IN_FLIGHT`](crate::limits::IN_FLIGHT), is the node's own limit: it rejects any excess as overloaded.
    #[must_use]
    pub fn in_flight(mut self, requests: usize) -> Config {
        self.in_flight = requests.clamp(1, limits::IN_FLIGHT_MAX);
        self
    }

    /// Sends each request to this node first, such as one on the same machine, instead of to the key's first owner.
    #[must_use]
    pub fn prefer(mut self, node: NodeId) -> Config {
        self.preferred = Some(node);
        self
    }

    /// Whether a busy client sends its gets to one owner instead of each key's first owner, so that they share packets. Off by default.
    ///
    /// This saves CPU time on both sides. Enable it only if no other client lowers W for a request: a grouped get is a plain quorum read,
    /// and can miss such a write.
    #[must_use]
    pub fn group_gets(mut self, groups_gets: bool) -> Config {
        self.groups_gets = groups_gets;
        self
    }

    /// Whether to transfer large values directly to and from the fragment holders (the default). This saves a hop, but the client sends
    /// parity too, 1.5 times the value's size in total. Disable it on a slow link.
    #[must_use]
    pub fn direct(mut self, is_direct: bool) -> Config {
        self.is_direct = is_direct;
        self
    }

    /// Bounds the memory of many concurrent large transfers. Each may always have one piece of up to 4 MiB in flight, and all together
    /// this many more. By default there is no such bound.
    #[must_use]
    pub fn spare_pieces(mut self, pieces: u16) -> Config {
        self.spare_pieces = pieces.into();
        self
    }

    /// The age at which the topology is fetched again, whether or not requests are made:
    /// [`limits::TOPOLOGY_AGE`](crate::limits::TOPOLOGY_AGE) by default, and at least
    /// [`limits::TOPOLOGY_PAUSE`](crate::limits::TOPOLOGY_PAUSE). If all known members are replaced and shut down within this time, the
    /// client can no longer find the cluster.
    #[must_use]
    pub fn topology_age(mut self, age: Duration) -> Config {
        self.topology_age = age.max(limits::TOPOLOGY_PAUSE);
        self
    }

    /// Overrides the size thresholds for large values. For tests only: nodes expect the defaults.
    #[doc(hidden)]
    #[must_use]
    pub fn cut(mut self, cut: Cut) -> Config {
        self.cut = cut;
        self
    }
}

/// A handle to a cluster. Cheap to clone; all clones share their connections.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
}

#[derive(Debug)]
pub(crate) struct Shared {
    nodes: Nodes,
    /// Connections for the bytes of large values.
    bulk: Nodes,
    pub(crate) deadline: Duration,
    pub(crate) attempts: u32,
    pub(crate) cut: Cut,
    pub(crate) is_direct: bool,
    pub(crate) preferred: Option<NodeId>,
    pub(crate) spare_pieces: Arc<Semaphore>,
    seeds: Vec<Endpoint>,
    known: Mutex<Known>,
    clock: ClusterClock,
    topology_age: Duration,
    refreshing: Arc<AsyncMutex<()>>,
    /// Round-robin counter for requests that any node can serve.
    spread: AtomicUsize,
    /// Set if gets may be grouped.
    pub(crate) grouping: Option<Grouping>,
    /// The topology may be stale: since it was fetched, a node was unreachable or could not reach its peers.
    doubted: AtomicBool,
    /// Set by [`Client::close`] and cleared by the next request. Suspends background refreshes.
    is_closed: AtomicBool,
}

/// The topology, and how it was fetched.
#[derive(Debug, Clone)]
struct Known {
    topology: Arc<Topology>,
    /// The topology with the newest layout seen so far.
    newest: Arc<Topology>,
    /// The last topology fetched had no majority, or an outdated layout.
    is_provisional: bool,
    since: Instant,
    reading: Reading,
    /// Whether the node's release has the catalog. Cluster time came with the same release.
    can_report_time: bool,
    /// The transport for all nodes: plaintext if the seed was reached that way, otherwise the seed's explicit scheme, if any.
    transport: Option<Transport>,
}

impl Known {
    /// Whether to use this topology instead of one that is in doubt.
    fn is_preferred_to(&self, doubted: &Known) -> bool {
        let (own, other) = (&self.topology, &doubted.topology);
        if other.is_behind(own) {
            let is_removed = own.node(other.told_by).is_none();
            return own.reaches_majority() || other.has_first_layout() || is_removed;
        }
        let is_upgraded = self.can_report_time && !doubted.can_report_time;
        let knows_more = !other.reaches_majority() || is_upgraded;
        !own.is_behind(other) && own.reaches_majority() && knows_more
    }

    /// Whether this is a restarted `kv dev`: a new cluster in plaintext, at the addresses of `earlier`.
    fn is_new_dev_cluster(&self, earlier: &Topology) -> bool {
        self.transport == Some(Transport::Plain)
            && self.topology.reaches_majority()
            && self.topology.nodes.iter().all(|node| earlier.node(node.id).is_none())
    }
}

impl Client {
    /// Connects to the cluster, and fetches the topology from the first endpoint that responds.
    ///
    /// # Errors
    /// [`OpenError`] says why no endpoint can be used.
    pub async fn connect(config: Config) -> Result<Client, OpenError> {
        let dialler =
            |purpose| Dialler::new(purpose, config.identity.clone(), config.token.clone());
        let nodes = Nodes::new(dialler(Purpose::Requests), config.cluster, config.in_flight);
        let known = fetch_from(&nodes, &config.endpoints, config.deadline).await?;
        let cluster = Some(known.topology.cluster.as_str().into());
        let clock = ClusterClock::new();
        clock.set(known.reading);
        let shared = Shared {
            nodes,
            bulk: Nodes::new(dialler(Purpose::Bulk), cluster, config.in_flight),
            deadline: config.deadline,
            attempts: config.attempts,
            cut: config.cut,
            is_direct: config.is_direct,
            preferred: config.preferred,
            spare_pieces: Arc::new(Semaphore::new(config.spare_pieces)),
            seeds: config.endpoints,
            known: Mutex::new(known.clone()),
            clock,
            topology_age: config.topology_age,
            refreshing: Arc::default(),
            spread: AtomicUsize::new(rand::random_range(0..limits::NODES)),
            grouping: config.groups_gets.then(|| Grouping::new(rand::random(), config.in_flight)),
            doubted: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
        };
        let shared = Arc::new(shared);
        // The search for a better topology must leave time to use this one.
        let patience = limits::TOPOLOGY_PATIENCE.min(config.deadline / 4);
        let unknown_seeds = known.topology.unknown_seeds(&shared.seeds);
        let known = shared.search(known, unknown_seeds, patience).await;
        shared.remember(shared.prefer_majority(known, patience).await);
        tokio::spawn(follow_members(Arc::downgrade(&shared), config.topology_age));
        Ok(Client { shared })
    }

    /// A handle to a bucket. Does not check that the bucket exists.
    ///
    /// # Errors
    /// [`Invalid`] when the name is malformed.
    pub fn bucket(&self, name: &str) -> Result<Bucket, Invalid> {
        Ok(self.bucket_named(name.parse()?))
    }

    /// Like [`Client::bucket`], with an already parsed name.
    pub fn bucket_named(&self, name: BucketName) -> Bucket {
        Bucket { client: self.clone(), name }
    }

    /// The cached topology. By default it is at most about 30 seconds old, provided that a node is reachable.
    pub fn topology(&self) -> Arc<Topology> {
        self.shared.known().topology
    }

    /// The members of the newest known topology, as endpoints with which a later client can connect.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        let Known { newest, transport, .. } = self.shared.known();
        newest.nodes.iter().filter_map(|node| endpoint_of(node, transport)).collect()
    }

    /// Fetches the topology now.
    ///
    /// # Errors
    /// [`OpenError`] if no node returns it. The cached topology is then kept.
    pub async fn refresh_topology(&self) -> Result<Arc<Topology>, OpenError> {
        self.shared.refetch().await?;
        Ok(self.topology())
    }

    /// Closes the QUIC connections of this handle and its clones, failing their requests in flight. Await it before exiting, or the nodes
    /// keep them open for half a minute. Later requests reconnect. TCP connections close when the last handle is dropped.
    pub async fn close(&self) {
        self.shared.is_closed.store(true, Ordering::Relaxed);
        tokio::join!(self.shared.nodes.close(), self.shared.bulk.close());
    }

    /// How long an operation may take by default, as [`Config::deadline`] has set it.
    pub fn deadline(&self) -> Duration {
        self.shared.deadline
    }

    /// Cluster time, in milliseconds since 1970. It is this machine's time if that is right, or until a node has reported it.
    pub fn time_ms(&self) -> u64 {
        self.shared.clock.now_us() / 1_000
    }

    /// A time that has certainly passed, to decide what has expired. It is [`Client::time_ms`], or 0 while [`Client::confirm_time`] would
    /// return false.
    pub fn earliest_time_ms(&self) -> u64 {
        if self.is_time_confirmed() { self.time_ms() } else { 0 }
    }

    fn is_time_confirmed(&self) -> bool {
        self.shared.clock.is_known() || !self.shared.known().can_report_time
    }

    /// Asks for cluster time, unless it is known. Returns false while too few nodes have met since they started, so that a later call may
    /// correct [`Client::time_ms`]. Nodes of earlier releases never report the time, so with them this machine's time is final.
    pub async fn confirm_time(&self) -> bool {
        if !self.shared.clock.is_known()
            && let Err(error) = self.shared.refetch().await
        {
            tracing::debug!(%error, "the topology refresh failed");
        }
        self.is_time_confirmed()
    }

    /// A fresh operation id, with cluster time.
    pub fn new_operation(&self) -> OperationId {
        OperationId(rand::random()).at(self.shared.clock.now_us())
    }

    /// A fresh operation id, with this machine's time. `consensus` buckets refuse it if that is over a minute ahead, so prefer
    /// [`Client::new_operation`].
    pub fn draw_operation() -> OperationId {
        OperationId(rand::random()).at(clock::local_us())
    }
}

impl Shared {
    fn known(&self) -> Known {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The topology for routing a request. A stale or suspect one is still used, and refreshed in the background. With `refresh`, waits
    /// until `end` for a new one, unless the current one was just fetched.
    pub(crate) async fn topology(self: &Arc<Self>, refresh: bool, end: Instant) -> Arc<Topology> {
        if self.is_closed.load(Ordering::Relaxed) {
            self.is_closed.store(false, Ordering::Relaxed);
        }
        let known = self.known();
        let age = known.since.elapsed();
        let may_refresh = age >= limits::TOPOLOGY_PAUSE;
        if refresh && may_refresh {
            if timeout_at(end, self.refetch()).await.is_err() {
                tracing::debug!("the topology refresh timed out");
            }
            return self.known().topology;
        }
        let is_doubted = may_refresh && self.doubted.load(Ordering::Relaxed);
        let is_due =
            age >= self.topology_age || (known.is_provisional && age >= limits::PROVISIONAL_AGE);
        if (is_doubted || is_due)
            && let Ok(guard) = Arc::clone(&self.refreshing).try_lock_owned()
        {
            let shared = Arc::clone(self);
            tokio::spawn(async move {
                if let Err(error) = shared.fetch_locked(guard).await {
                    tracing::debug!(%error, "the topology refresh failed");
                }
            });
        }
        known.topology
    }

    /// Replaces the node id in an `OldNode` error with the node's name, which the connection does not know.
    pub(crate) fn named(&self, id: NodeId, error: RequestError) -> RequestError {
        match error {
            RequestError::OldNode { node } if node == id.to_string() => {
                RequestError::OldNode { node: self.known().topology.name_of(id) }
            }
            error => error,
        }
    }

    pub(crate) fn next_spread(&self) -> usize {
        self.spread.fetch_add(1, Ordering::Relaxed)
    }

    /// Makes the next request refresh the topology. Called when a node is unreachable, cannot reach its peers or has another time.
    pub(crate) fn doubt_topology(&self) {
        self.doubted.store(true, Ordering::Relaxed);
    }

    pub(crate) fn nodes(&self, purpose: Purpose) -> &Nodes {
        match purpose {
            Purpose::Requests => &self.nodes,
            Purpose::Bulk => &self.bulk,
        }
    }

    /// The connection to a member, opened if there is none.
    pub(crate) async fn reach(
        &self,
        node: &TopologyNode,
        purpose: Purpose,
        destination: Destination,
    ) -> Result<Arc<Connection>, (Endpoint, ConnectError)> {
        if let Some(connection) = self.nodes(purpose).open_connection(node.id) {
            return Ok(connection);
        }
        let endpoint = endpoint_of(node, self.known().transport);
        let endpoint = endpoint.ok_or_else(|| (Endpoint::unknown(), ConnectError::NoAddress))?;
        // The node's first connection may lead through a tunnel, which is then the only way. Or through a load balancer, which may
        // choose another node this time.
        let seed = self.nodes.seed_of(node.id);
        let seed =
            seed.map(|Endpoint { host, port, .. }| Endpoint { host, port, ..endpoint.clone() });
        let mut endpoints = Vec::from_iter(seed.filter(|seed| *seed != endpoint));
        endpoints.push(endpoint.clone());
        let connecting = self.nodes(purpose).connection(node.id, endpoints, destination);
        let connection = timeout(self.deadline, connecting).await;
        connection.unwrap_or(Err(ConnectError::TimedOut)).map_err(|error| (endpoint, error))
    }

    /// Whether a node may serve requests. It must not if it has forgotten owners with its disk.
    pub(crate) async fn knows_owners(
        &self,
        connection: &Arc<Connection>,
        purpose: Purpose,
    ) -> bool {
        if connection.knows_owners() {
            return true;
        }
        let is_forgotten = self.known().topology.is_forgotten_by(connection).await;
        if is_forgotten == Err(NoAnswer::Silent) {
            self.nodes(purpose).abandon(connection);
        }
        is_forgotten == Ok(false)
    }

    /// Fetches the topology. Concurrent callers share one fetch.
    async fn refetch(self: &Arc<Self>) -> Result<(), OpenError> {
        let begun = Instant::now();
        let guard = Arc::clone(&self.refreshing).lock_owned().await;
        match self.known().since > begun {
            true => Ok(()),
            false => self.fetch_locked(guard).await,
        }
    }

    /// Fetches the topology from any reachable member, or else from the seeds. Accepts an outdated layout only if no member has a current
    /// one. The guard excludes concurrent fetches.
    async fn fetch_locked(self: &Arc<Self>, _guard: OwnedMutexGuard<()>) -> Result<(), OpenError> {
        self.doubted.store(false, Ordering::Relaxed);
        let known = self.known();
        let mut members: Vec<&TopologyNode> = known.newest.nodes.iter().collect();
        let shift = self.next_spread() % members.len().max(1);
        members.rotate_left(shift);
        members.sort_by_key(|node| !node.up);
        let is_other = |node: &&TopologyNode| known.newest.node(node.id).is_none();
        members.extend(known.topology.nodes.iter().filter(is_other));
        let mut told = None;
        for node in members {
            let Ok(connection) = self.reach(node, Purpose::Requests, Destination::AnyNode).await
            else {
                continue;
            };
            let seed = Endpoint { transport: known.transport, ..Endpoint::unknown() };
            match fetch(&connection, &seed, limits::TOPOLOGY_PATIENCE).await {
                Ok(fresh) if fresh.topology.is_behind(&known.newest) => told = Some(fresh),
                Ok(fresh) => {
                    told = Some(fresh);
                    break;
                }
                Err(NotFetched { is_silent: true, .. }) => self.nodes.abandon(&connection),
                Err(_) => {}
            }
        }
        let told = match told {
            Some(told) => told,
            None => fetch_from(&self.nodes, &self.seeds, limits::CONNECT_PATIENCE).await?,
        };
        self.remember(self.prefer_majority(told, limits::TOPOLOGY_PATIENCE).await);
        Ok(())
    }

    /// A node that is cut off from the majority may have outdated members, addresses and buckets. So this asks the members and seeds that
    /// it does not reach.
    ///
    /// A node from before the catalog does not notice that upgraded members have shut it out. So this then asks those that it reaches.
    async fn prefer_majority(self: &Arc<Self>, told: Known, patience: Duration) -> Known {
        let (topology, newest) = (&told.topology, self.known().newest);
        let endpoint = |node| endpoint_of(node, told.transport);
        let mut others = Vec::new();
        if !topology.reaches_majority() {
            let is_reached = |id| topology.node(id).is_some_and(|node| node.up);
            let members = topology.nodes.iter().chain(&newest.nodes).filter_map(endpoint);
            for other in members.chain(self.seeds.iter().cloned()) {
                if !other.node.is_some_and(is_reached) && !others.contains(&other) {
                    others.push(other);
                }
            }
        } else if !told.can_report_time {
            let peers = topology.nodes.iter().filter(|node| node.up && node.id != topology.told_by);
            others.extend(peers.filter_map(endpoint));
        }
        self.search(told, others, patience).await
    }

    /// A better topology from one of `others`, or else `told`. After `patience` the search continues in the background.
    async fn search(
        self: &Arc<Self>,
        told: Known,
        others: Vec<Endpoint>,
        patience: Duration,
    ) -> Known {
        let mut finding = Box::pin(Arc::clone(self).find_preferred(told.clone(), others));
        if let Ok(found) = timeout(patience, &mut finding).await {
            return found.unwrap_or(told);
        }
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            if let Some(found) = finding.await {
                shared.remember(found);
            }
        });
        told
    }

    /// Asks all of `others` at once, and returns the first topology that is better than `told`.
    async fn find_preferred(self: Arc<Self>, told: Known, others: Vec<Endpoint>) -> Option<Known> {
        let mut fetches = JoinSet::new();
        for other in others {
            let shared = Arc::clone(&self);
            fetches.spawn(async move {
                fetch_from(&shared.nodes, &[other], limits::CUT_OFF_PATIENCE).await
            });
        }
        while let Some(fetched) = fetches.join_next().await {
            if let Ok(Ok(found)) = fetched
                && found.is_preferred_to(&told)
            {
                return Some(found);
            }
        }
        None
    }

    /// Switches to this topology, unless the newest one rules it out, and drops the connections to former members.
    fn remember(&self, mut fresh: Known) {
        self.clock.set(fresh.reading);
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if !fresh.is_new_dev_cluster(&known.newest) {
            fresh.is_provisional |= fresh.topology.is_behind(&known.newest);
            if known.newest.rules_out(&fresh.topology) {
                fresh.topology = Arc::clone(&known.newest);
                fresh.newest = Arc::clone(&known.newest);
            } else if fresh.topology.is_behind(&known.newest) {
                fresh.newest = Arc::clone(&known.newest);
            }
        }
        let listed = fresh.topology.nodes.iter().chain(&fresh.newest.nodes);
        let members: BTreeSet<NodeId> = listed.map(|node| node.id).collect();
        *known = fresh;
        self.nodes.keep(&members);
        self.bulk.keep(&members);
    }
}

/// Refreshes the topology whenever it reaches `age`, until the client is dropped.
async fn follow_members(shared: Weak<Shared>, age: Duration) {
    let mut pause = age;
    loop {
        sleep(pause).await;
        let Some(shared) = shared.upgrade() else { return };
        pause = age.saturating_sub(shared.known().since.elapsed());
        if !pause.is_zero() {
            continue;
        }
        pause = age;
        if !shared.is_closed.load(Ordering::Relaxed)
            && let Err(error) = shared.refetch().await
        {
            tracing::debug!(%error, "the topology refresh failed");
        }
    }
}

struct NotFetched {
    error: TopologyError,
    /// The connection received no bytes during the wait.
    is_silent: bool,
}

impl From<TopologyError> for NotFetched {
    fn from(error: TopologyError) -> NotFetched {
        NotFetched { error, is_silent: false }
    }
}

/// Fetches the topology from the first seed that returns it. A stopping or hung node may accept a connection and then not respond, so only
/// the last seed gets the full `patience`.
async fn fetch_from(
    nodes: &Nodes,
    seeds: &[Endpoint],
    patience: Duration,
) -> Result<Known, OpenError> {
    let (mut left, mut refused) = (seeds.to_vec(), None);
    loop {
        let (connection, seed) = match nodes.first_of(&left, patience).await {
            Ok(found) => found,
            Err(causes) => return Err(refused.unwrap_or(OpenError::NoNode(causes))),
        };
        left.retain(|other| *other != seed);
        let patience = if left.is_empty() { patience } else { limits::TOPOLOGY_PATIENCE };
        let error = match fetch(&connection, &seed, patience).await {
            Ok(known) => return Ok(known),
            Err(not) => OpenError::Topology { node: connection.node(), error: not.error },
        };
        if left.is_empty() {
            return Err(error);
        }
        refused = Some(error);
    }
}

/// Fetches the topology and the buckets from one node.
async fn fetch(
    connection: &Connection,
    seed: &Endpoint,
    patience: Duration,
) -> Result<Known, NotFetched> {
    let patience = patience + connection.round_trip();
    let asked = std::time::Instant::now();
    let told = match connection.ask(&Request::Topology(Nothing {}), patience).await {
        Ok(Response::Topology(told)) => told,
        other => return Err(not_fetched(other)),
    };
    let reading = Reading { time_ms: told.time_ms, asked, answered: std::time::Instant::now() };
    // Routing needs no majority, because a stale list costs only a hop.
    let list = match connection.knows(Features::CATALOG) {
        true => Request::LocalList { list: CatalogList::Buckets },
        false => Request::BucketList(Nothing {}),
    };
    let buckets: Vec<BucketDescription> = match connection.ask(&list, patience).await {
        Ok(Response::Buckets(list)) => list.buckets,
        other => return Err(not_fetched(other)),
    };
    let transport = match connection.transport() {
        Transport::Plain => Some(Transport::Plain),
        _ => seed.transport,
    };
    let topology = Arc::new(Topology::from_wire(told, buckets)?);
    let can_report_time = connection.knows(Features::CATALOG);
    let newest = Arc::clone(&topology);
    let (is_provisional, since) = (!topology.reaches_majority(), Instant::now());
    Ok(Known { topology, newest, is_provisional, since, reading, can_report_time, transport })
}

fn not_fetched(answer: Result<Response, NoAnswer>) -> NotFetched {
    let is_silent = matches!(answer, Err(NoAnswer::Silent));
    let error = match answer {
        Err(_) => TopologyError::NoAnswer,
        Ok(Response::Error { error }) => TopologyError::Answered(error),
        Ok(_) => TopologyError::UnexpectedAnswer,
    };
    NotFetched { error, is_silent }
}

/// The client endpoint of a member.
fn endpoint_of(node: &TopologyNode, transport: Option<Transport>) -> Option<Endpoint> {
    let address: Endpoint = node.client_address.parse().ok()?;
    Some(Endpoint { node: Some(node.id), transport, ..address })
}

/// One node's recent view of the cluster.
///
/// Used only for routing. Nodes forward misrouted requests, so a stale topology costs a hop but never causes a wrong result.
#[derive(Clone, Debug)]
pub struct Topology {
    /// The cluster's name.
    pub cluster: String,
    /// The responding node.
    pub told_by: NodeId,
    /// All members, ascending by id.
    pub nodes: Vec<TopologyNode>,
    /// The owners of each partition.
    pub layout: Layout,
    /// Settings by bucket.
    pub buckets: BTreeMap<BucketName, BucketSettings>,
}

/// Where one key is stored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Place {
    /// The hash of bucket and key.
    pub hash: KeyHash,
    /// The partition that the hash falls into.
    pub partition: PartitionId,
    /// The replication class of the bucket.
    pub class: ClassId,
    /// The replicas, in preference list order.
    pub owners: Vec<NodeId>,
    /// The rest of the preference list, used by sloppy quorums.
    pub fallbacks: Vec<NodeId>,
}

impl Topology {
    pub(crate) fn from_wire(
        told: TopologyDone,
        buckets: Vec<BucketDescription>,
    ) -> Result<Topology, TopologyError> {
        let layout: Layout =
            rmp_serde::from_slice(&told.layout).map_err(|_| TopologyError::Layout)?;
        let buckets = buckets.into_iter().map(|bucket| (bucket.name.detached(), bucket.settings));
        Ok(Topology {
            cluster: told.cluster_name,
            told_by: told.node,
            nodes: told.nodes,
            layout,
            buckets: buckets.collect(),
        })
    }

    /// Whether the responding node reaches most members.
    pub fn reaches_majority(&self) -> bool {
        self.nodes.iter().filter(|node| node.up).count() * 2 > self.nodes.len()
    }

    /// Whether this topology's layout is older than the other's.
    fn is_behind(&self, other: &Topology) -> bool {
        let (own, other) = (self.layout.name(), other.layout.name());
        (own.lineage, own.version) < (other.lineage, other.version)
    }

    fn has_first_layout(&self) -> bool {
        self.layout.name().version == 1
    }

    /// Whether this is the first layout of a cluster that was created with one node.
    fn has_only_first_owner(&self) -> bool {
        self.has_first_layout() && self.layout.members().len() == 1
    }

    /// Initial members forget the later ones with their disks. So with the first layout, these are the seeds that may know more.
    fn unknown_seeds(&self, seeds: &[Endpoint]) -> Vec<Endpoint> {
        let may_be_unknown = |seed: &&Endpoint| match seed.node {
            _ if !self.has_first_layout() => false,
            // If it has started a second catalog meanwhile, it lists the others but never learns their layout.
            Some(node) if self.has_only_first_owner() => node != self.told_by,
            Some(node) => self.node(node).is_none(),
            None => seeds.len() > self.nodes.len(),
        };
        seeds.iter().filter(may_be_unknown).cloned().collect()
    }

    /// Whether `other` must not take the place of this topology: its node was removed, or has forgotten owners.
    fn rules_out(&self, other: &Topology) -> bool {
        // A node that is declared lost leaves the members before the layout changes. A new member reaches a majority.
        let is_stale =
            other.is_behind(self) || (!self.is_behind(other) && !other.reaches_majority());
        let is_removed = self.node(other.told_by).is_none();
        is_stale && (is_removed || self.is_forgotten_in(other.layout.name().version, &other.nodes))
    }

    fn has_owner_outside(&self, members: &[NodeId]) -> bool {
        self.layout.members().iter().any(|owner| !members.contains(&owner.id))
    }

    /// Whether a node with this layout version and these members is an initial member that has forgotten later owners with its disk.
    /// It would answer as an empty cluster.
    fn is_forgotten_in(&self, version: u64, nodes: &[TopologyNode]) -> bool {
        let members = Vec::from_iter(nodes.iter().map(|node| node.id));
        version == 1 && !self.has_first_layout() && self.has_owner_outside(&members)
    }

    /// The same for the node of a connection. It is asked only if its greeting has lacked an owner.
    async fn is_forgotten_by(&self, connection: &Connection) -> Result<bool, NoAnswer> {
        if self.has_first_layout() {
            return Ok(false);
        }
        if self.has_owner_outside(connection.members()) {
            let answer =
                connection.ask(&Request::Topology(Nothing {}), limits::CUT_OFF_PATIENCE).await?;
            let Response::Topology(told) = answer else { return Ok(true) };
            if self.is_forgotten_in(told.layout_name.version, &told.nodes) {
                return Ok(true);
            }
        }
        connection.note_knows_owners();
        Ok(false)
    }

    /// A member by its id.
    pub fn node(&self, id: NodeId) -> Option<&TopologyNode> {
        self.nodes.iter().find(|node| node.id == id)
    }

    /// The name of a node; its id when it is unknown.
    pub fn name_of(&self, id: NodeId) -> String {
        self.node(id).map_or_else(|| id.to_string(), |node| node.name.clone())
    }

    /// Whether a bucket has the rule `consensus`, so that its values have revisions.
    pub fn is_consensus(&self, bucket: &BucketName) -> bool {
        self.buckets
            .get(&bucket.plain())
            .is_some_and(|it| it.rule == kvorum_protocol::MergeRule::Consensus)
    }

    /// Whether the node with this name is a member, and is down.
    pub fn is_down(&self, name: &str) -> bool {
        self.nodes.iter().any(|node| node.name == name && !node.up)
    }

    /// Where a key of a bucket is stored; `None` when the bucket is unknown.
    pub fn place_of(&self, bucket: &BucketName, key: &Key) -> Option<Place> {
        let bucket = bucket.plain();
        let class = self.buckets.get(&bucket)?.class;
        let hash = KeyHash::of(bucket.as_bytes(), key.as_bytes());
        let preference = self.layout.preference_of(class, hash)?;
        Some(Place {
            hash,
            partition: self.layout.partitions().partition_of(hash),
            class,
            owners: preference.owners().collect(),
            fallbacks: preference.fallbacks().collect(),
        })
    }
    /// All nodes, in the order in which a request should try them.
    ///
    /// A request for a key follows the key's preference list, which avoids forwarding. Other requests rotate over all nodes by `spread`. A
    /// retry of a write in doubt starts at `first`, the coordinator that may know the operation. All requests for one part of a large value
    /// go to the same node, and different parts to different nodes.
    pub(crate) fn order(
        &self,
        request: &Request,
        first: Option<NodeId>,
        spread: usize,
    ) -> Vec<NodeId> {
        let is_up = |id: &NodeId| self.node(*id).is_some_and(|node| node.up);
        let part = part_of(request);
        let key = request.key().filter(|_| part.is_none());
        let place = key.and_then(|(bucket, key)| self.place_of(bucket, key));
        let mut order: Vec<NodeId> = first.into_iter().collect();
        if let Some(place) = place {
            let preferred = place.owners.iter().chain(&place.fallbacks);
            // Nodes that are believed down come last in the preference list.
            order.extend(preferred.clone().filter(|node| is_up(node)));
            order.extend(preferred);
        }
        let count = self.nodes.len();
        let spread = part.map_or(spread, |part| (part % count.max(1) as u64) as usize);
        let shifted = (0..count).map(|position| &self.nodes[(position + spread) % count]);
        order.extend(shifted.clone().filter(|node| node.up).map(|node| node.id));
        order.extend(shifted.map(|node| node.id));
        let mut seen = BTreeSet::new();
        order.retain(|node| seen.insert(*node));
        order
    }
}

/// A routing number shared by all requests for the same part of a large value.
fn part_of(request: &Request) -> Option<u64> {
    let stored = |upload: Actor, number: u32| upload.0.wrapping_add(u64::from(number));
    match request {
        Request::PlacePart(place) => Some(stored(place.upload, place.number)),
        Request::PutPiece(piece) => Some(stored(piece.upload, piece.place.number)),
        Request::PutFragment(fragment) => Some(stored(fragment.upload, fragment.place.number)),
        Request::SealPart(seal) => Some(stored(seal.upload, seal.place.number)),
        Request::GetRange(range) => Some(range.part.id.0),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use kvorum_protocol::message::{
        BucketSettings, Delete, Get, Nothing, Request, RequestOptions, TopologyNode,
    };
    use kvorum_protocol::{Key, OperationId, Replaces};
    use kvorum_ring::{
        ClassId, Layout, LayoutInput, Member, NodeId, PartitionCount, ReplicationClass,
    };

    use super::Topology;
    use crate::grouping::Grouping;
    use crate::limits::{GROUP_GETS_FROM, IN_FLIGHT};

    fn topology(nodes: u128) -> Topology {
        let member = |id| Member::new(NodeId(id));
        let input = LayoutInput {
            lineage: 1,
            version: 1,
            partitions: PartitionCount::new(16).expect("a power of two"),
            classes: vec![ReplicationClass::new(ClassId(0), 3).expect("three copies")],
            members: (1..=nodes).map(member).collect(),
        };
        let node = |id| TopologyNode {
            id: NodeId(id),
            name: format!("n{id}"),
            zone: "default".to_owned(),
            weight: 100,
            peer_address: String::new(),
            client_address: String::new(),
            admin_address: String::new(),
            up: true,
        };
        let bucket = "default".parse().expect("a name");
        Topology {
            cluster: "test".to_owned(),
            told_by: NodeId(1),
            nodes: (1..=nodes).map(node).collect(),
            layout: Layout::plan(input, None).expect("a layout"),
            buckets: BTreeMap::from([(bucket, BucketSettings::default())]),
        }
    }

    fn get(key: &'static str) -> Request {
        let options = RequestOptions::new(OperationId(1));
        let key = Key::new(key.as_bytes()).expect("a key");
        Request::Get(Get::new("default".parse().expect("a name"), key, options))
    }

    fn preferred(topology: &Topology, request: &Request) -> Vec<NodeId> {
        let (bucket, key) = request.key().expect("a request for a key");
        let place = topology.place_of(bucket, key).expect("a known bucket");
        place.owners.into_iter().chain(place.fallbacks).collect()
    }

    #[test]
    fn a_request_for_a_key_follows_its_preference_list_and_every_node_comes_once() {
        let topology = topology(7);
        for key in ["a", "b", "c", "d", "e"] {
            let request = get(key);
            let order = topology.order(&request, None, 3);
            let preferred = preferred(&topology, &request);
            assert_eq!(order[..preferred.len()], preferred[..]);
            let mut all: Vec<NodeId> = order.clone();
            all.sort_unstable();
            assert_eq!(all, topology.nodes.iter().map(|node| node.id).collect::<Vec<_>>());
        }
    }

    #[test]
    fn a_node_believed_down_comes_behind_the_others_of_the_list() {
        let mut topology = topology(7);
        let request = get("a");
        let preferred = preferred(&topology, &request);
        for node in &mut topology.nodes {
            node.up = node.id != preferred[0];
        }
        let order = topology.order(&request, None, 0);
        assert_eq!(order[0], preferred[1]);
        assert_eq!(order[preferred.len() - 1], preferred[0]);
    }

    #[test]
    fn a_retry_begins_with_its_first_coordinator() {
        let topology = topology(7);
        let request = get("a");
        let last = preferred(&topology, &request)[2];
        assert_eq!(topology.order(&request, Some(last), 0)[0], last);
    }

    /// The owner that a client chooses with this many operations in progress.
    fn grouped(
        client: &Grouping,
        calls: usize,
        topology: &Topology,
        get: &Request,
    ) -> Option<NodeId> {
        let _calls: Vec<_> = (0..calls).map(|_| client.begin(get)).collect();
        client.owner(topology, get)
    }

    #[test]
    fn a_busy_client_sends_its_gets_to_one_owner_and_clients_choose_differently() {
        let (topology, mut chosen) = (topology(3), BTreeSet::new());
        for seed in 0..64 {
            let client = Grouping::new(seed, IN_FLIGHT);
            let owners = ["a", "b", "c", "d"]
                .map(|key| grouped(&client, GROUP_GETS_FROM, &topology, &get(key)));
            assert_eq!(owners, [owners[0]; 4]);
            chosen.extend(owners[0]);
            for calls in [GROUP_GETS_FROM - 1, IN_FLIGHT + 1] {
                assert_eq!(grouped(&client, calls, &topology, &get("a")), None);
            }
        }
        assert_eq!(chosen.len(), 3);
    }

    #[test]
    fn gets_are_not_grouped_where_another_owner_could_miss_a_write() {
        let client = Grouping::new(1, IN_FLIGHT);
        let is_grouped = |topology: &Topology, r| {
            let mut get = get("a");
            get.options_mut().expect("options").r = Some(r);
            grouped(&client, GROUP_GETS_FROM, topology, &get).is_some()
        };
        let [healthy, mut degraded, mut weak] = [3; 3].map(topology);
        degraded.nodes[0].up = false;
        weak.buckets.values_mut().for_each(|bucket| bucket.w = Some(1));
        assert!(is_grouped(&healthy, 2) && is_grouped(&weak, 3));
        assert!(!is_grouped(&healthy, 1) && !is_grouped(&weak, 2) && !is_grouped(&degraded, 2));
        assert!(!is_grouped(&topology(4), 2), "a fallback may have counted towards W");

        let Request::Get(Get { bucket, key, mut options, .. }) = get("a") else { unreachable!() };
        options.w = Some(1);
        let write = Request::Delete(Delete { bucket, key, replaces: Replaces::Latest, options });
        assert_eq!(grouped(&client, GROUP_GETS_FROM, &healthy, &write), None);
        assert!(!is_grouped(&healthy, 2), "the client has lowered W");
    }

    #[test]
    fn requests_without_a_key_are_spread() {
        let topology = topology(3);
        let request = Request::Status(Nothing {});
        let firsts: Vec<NodeId> =
            (0..3).map(|spread| topology.order(&request, None, spread)[0]).collect();
        assert_eq!(firsts, [NodeId(1), NodeId(2), NodeId(3)]);
    }
}
