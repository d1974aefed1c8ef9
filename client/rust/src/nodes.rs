//! The connection pool: one connection per node, opened on demand and reopened after a failure.
//!
//! Concurrent requests share one connection attempt. A request that another node could serve waits only briefly, while the attempt
//! continues in the background. After a failure the pool backs off, and such requests skip the node until it is reachable again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kvorum_ring::NodeId;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::call::Hedging;
use crate::connection::{Connection, Expected};
use crate::endpoint::{Endpoint, Transport};
use crate::error::ConnectError;
use crate::limits;
use crate::transport::Dialler;

/// The pause before the next seed is tried while others have not answered.
const SEED_STAGGER: Duration = Duration::from_millis(250);

/// The pause before trying the next address of a host name. It is shorter because all addresses lead to the same node, and the first ones
/// may be in an address family that the node or the client does not support.
const ADDRESS_STAGGER: Duration = Duration::from_millis(100);

/// The connection to one node, or the last attempt to open it.
#[derive(Debug, Default)]
struct Link {
    state: Arc<AsyncMutex<LinkState>>,
    /// Why the last attempt to connect failed.
    failure: Mutex<Option<ConnectError>>,
}

#[derive(Debug, Default)]
struct LinkState {
    connection: Option<Arc<Connection>>,
    /// The seed at which the connection was opened, if it was.
    seed: Option<Endpoint>,
    backoff_until: Option<Instant>,
}

/// Whether another node could serve the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    /// Any node will do, so a node in backoff is skipped.
    AnyNode,
    /// The request is for this node.
    ThisNode,
}

/// Connections by node.
#[derive(Debug)]
pub(crate) struct Nodes {
    dialler: Arc<Dialler>,
    cluster: Mutex<Option<Arc<str>>>,
    links: Mutex<BTreeMap<NodeId, Arc<Link>>>,
    /// The maximum number of requests in flight on one connection.
    in_flight: usize,
    hedging: Mutex<Hedging>,
}

impl Nodes {
    pub(crate) fn new(dialler: Dialler, cluster: Option<Arc<str>>, in_flight: usize) -> Nodes {
        let hedging = Mutex::new(Hedging::new(dialler.purpose));
        let (dialler, cluster) = (Arc::new(dialler), Mutex::new(cluster));
        Nodes { dialler, cluster, links: Mutex::default(), in_flight, hedging }
    }

    pub(crate) fn hedging(&self) -> MutexGuard<'_, Hedging> {
        self.hedging.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn link(&self, node: NodeId) -> Arc<Link> {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(links.entry(node).or_default())
    }

    fn cluster(&self) -> Option<Arc<str>> {
        self.cluster.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Drops all nodes except `members`. Their connections close once the requests in flight have finished.
    pub(crate) fn keep(&self, members: &BTreeSet<NodeId>) {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        links.retain(|node, _| members.contains(node));
    }

    /// Closes all connections over QUIC.
    pub(crate) async fn close(&self) {
        self.dialler.close().await;
    }

    /// The fast path: the connection to `node`, if it is open and not being replaced.
    pub(crate) fn open_connection(&self, node: NodeId) -> Option<Arc<Connection>> {
        let link = self.link(node);
        let state = link.state.try_lock().ok()?;
        state.connection.as_ref().filter(|connection| connection.is_open()).map(Arc::clone)
    }

    /// The seed through which the open connection to `node` leads.
    pub(crate) fn seed_of(&self, node: NodeId) -> Option<Endpoint> {
        let link = self.link(node);
        let state = link.state.try_lock().ok()?;
        state.seed.clone().filter(|_| state.connection.as_ref().is_some_and(|it| it.is_open()))
    }

    /// The connection to `node`. If there is none, it is opened at the first of `endpoints` that works.
    pub(crate) async fn connection(
        &self,
        node: NodeId,
        endpoints: Vec<Endpoint>,
        destination: Destination,
    ) -> Result<Arc<Connection>, ConnectError> {
        let link = self.link(node);
        let expected = Expected { node: Some(node), cluster: self.cluster() };
        let (dialler, in_flight) = (Arc::clone(&self.dialler), self.in_flight);
        let dialling = async move {
            let mut dialled = Err(ConnectError::NoAddress);
            for endpoint in endpoints {
                dialled = dial(Arc::clone(&dialler), endpoint, expected.clone(), in_flight).await;
                if dialled.is_ok() {
                    break;
                }
            }
            dialled
        };
        let failure = link.failure();
        let patience = match (destination, &failure) {
            (Destination::ThisNode, _) => return link.connect(dialling, destination).await,
            (Destination::AnyNode, None) => limits::SILENCE,
            (Destination::AnyNode, Some(_)) => limits::SECOND_LOOK,
        };
        let connected = timeout(patience, link.connect(dialling, destination)).await;
        connected.unwrap_or_else(|_| {
            let failure = failure.unwrap_or(ConnectError::Resting);
            link.set_failure(Some(failure.clone()));
            Err(failure)
        })
    }

    /// Closes a silent connection, fails its pending requests and starts the node's backoff. A newer connection to the node is left alone.
    pub(crate) fn abandon(&self, silent: &Arc<Connection>) {
        let link = self.link(silent.node());
        // The lock is held only while a new connection is being opened.
        let Ok(mut state) = link.state.try_lock() else { return };
        if state.connection.as_ref().is_some_and(|current| Arc::ptr_eq(current, silent)) {
            let backoff_until = Some(Instant::now() + limits::UNREACHABLE_REST);
            *state = LinkState { backoff_until, ..LinkState::default() };
            link.set_failure(Some(ConnectError::Resting));
            silent.give_up();
        }
    }

    /// Connects to the first of these endpoints that answers. From then on only nodes of the same cluster are accepted.
    ///
    /// All attempts begin within the first half of `patience`.
    pub(crate) async fn first_of(
        &self,
        seeds: &[Endpoint],
        patience: Duration,
    ) -> Result<(Arc<Connection>, Endpoint), Vec<(Endpoint, ConnectError)>> {
        let attempt = |seed: &Endpoint| {
            let (dialler, seed, in_flight) =
                (Arc::clone(&self.dialler), seed.clone(), self.in_flight);
            let expected = Expected { node: seed.node, cluster: self.cluster() };
            async move {
                match dial(dialler, seed.clone(), expected, in_flight).await {
                    Ok(connection) => Ok((connection, seed)),
                    Err(error) => Err((seed, error)),
                }
            }
        };
        let stagger = SEED_STAGGER.min(patience / 2 / seeds.len().max(1) as u32);
        let (connection, seed) = race(seeds.iter().map(attempt), stagger).await?;
        Ok((self.adopt(connection, &seed).await, seed))
    }

    /// Adds a connection to the pool under the id from its greeting.
    async fn adopt(&self, connection: Connection, seed: &Endpoint) -> Arc<Connection> {
        let connection = Arc::new(connection);
        self.cluster
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get_or_insert_with(|| Arc::clone(connection.cluster()));
        let link = self.link(connection.node());
        let mut state = link.state.lock().await;
        state.backoff_until = None;
        // Keep an open connection, since requests may be pending on it.
        if !state.connection.as_ref().is_some_and(|current| current.is_open()) {
            state.connection = Some(Arc::clone(&connection));
            state.seed = Some(seed.clone());
        }
        link.set_failure(None);
        connection
    }
}

impl Link {
    fn failure(&self) -> Option<ConnectError> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_failure(&self, failure: Option<ConnectError>) {
        *self.failure.lock().unwrap_or_else(PoisonError::into_inner) = failure;
    }

    /// The open connection, or the result of `dialling`, which continues in the background when this future is dropped.
    async fn connect(
        self: &Arc<Link>,
        dialling: impl Future<Output = Result<Connection, ConnectError>> + Send + 'static,
        destination: Destination,
    ) -> Result<Arc<Connection>, ConnectError> {
        let failure = self.failure().filter(|_| destination == Destination::AnyNode);
        let state = match (Arc::clone(&self.state).try_lock_owned(), &failure) {
            (Ok(state), _) => state,
            // Another request is already reconnecting after a failure. Do not wait for it to fail again.
            (Err(_), Some(failure)) => return Err(failure.clone()),
            (Err(_), None) => Arc::clone(&self.state).lock_owned().await,
        };
        match (&state.connection, failure) {
            (Some(connection), _) if connection.is_open() => return Ok(Arc::clone(connection)),
            (_, Some(failure))
                if state.backoff_until.is_some_and(|until| Instant::now() < until) =>
            {
                return Err(failure);
            }
            _ => {}
        }
        let opening = tokio::spawn(Arc::clone(self).open(state, dialling));
        // The task is lost only when the runtime shuts down.
        opening.await.unwrap_or(Err(ConnectError::Resting))
    }

    /// Connects and stores the result. The guard excludes concurrent attempts.
    async fn open(
        self: Arc<Link>,
        mut state: OwnedMutexGuard<LinkState>,
        dialling: impl Future<Output = Result<Connection, ConnectError>>,
    ) -> Result<Arc<Connection>, ConnectError> {
        let opened = dialling.await.map(Arc::new);
        self.set_failure(opened.as_ref().err().cloned());
        *state = match &opened {
            Ok(connection) => {
                LinkState { connection: Some(Arc::clone(connection)), ..LinkState::default() }
            }
            Err(_) => {
                let backoff_until = Some(Instant::now() + limits::UNREACHABLE_REST);
                LinkState { backoff_until, ..LinkState::default() }
            }
        };
        opened
    }
}

/// Opens a connection over the first transport that works, to the first address at which the node answers.
async fn dial(
    dialler: Arc<Dialler>,
    endpoint: Endpoint,
    expected: Expected,
    in_flight: usize,
) -> Result<Connection, ConnectError> {
    let found = timeout(limits::LOOKUP_PATIENCE, dialler.addresses(&endpoint)).await;
    let addresses = found.unwrap_or(Err(ConnectError::Resolve(io::ErrorKind::TimedOut)))?;
    let mut last = ConnectError::NoAddress;
    let transports = dialler.transports(&endpoint);
    for (position, transport) in transports.iter().copied().enumerate() {
        // A plaintext timeout is final: a port that does not respond would not respond to TLS either.
        let is_last = position + 1 == transports.len() || transport == Transport::Plain;
        let patience = if is_last { limits::CONNECT_PATIENCE } else { limits::OTHERWISE_PATIENCE };
        let open = |address: &SocketAddr| {
            let (dialler, endpoint, address) = (Arc::clone(&dialler), endpoint.clone(), *address);
            let expected = expected.clone();
            async move {
                let stream = dialler.open(&endpoint, transport, address).await?;
                Connection::open(stream, transport, dialler.hello(), &expected, in_flight).await
            }
        };
        let opening = race(addresses.iter().map(open), ADDRESS_STAGGER);
        match timeout(patience, opening).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(errors)) => match errors.into_iter().max_by_key(is_final) {
                // The node would answer the same over another transport.
                Some(error) if is_final(&error) => return Err(error),
                error => last = error.unwrap_or(last),
            },
            Err(_) if is_last => return Err(ConnectError::TimedOut),
            Err(_) => last = ConnectError::TimedOut,
        }
    }
    Err(last)
}

/// Whether the error comes from the node's greeting or a certificate check, so that another transport would not help.
fn is_final(error: &ConnectError) -> bool {
    matches!(
        error,
        ConnectError::Refused(_)
            | ConnectError::WrongCluster(_)
            | ConnectError::NodeCertificate { .. }
            | ConnectError::OwnCertificate { .. }
    )
}

/// Runs staggered attempts: the next starts when one fails, or after `stagger`. Returns the first success and cancels the rest, or returns
/// all errors in the order in which they occurred.
async fn race<T, E, A>(
    attempts: impl IntoIterator<Item = A, IntoIter: ExactSizeIterator>,
    stagger: Duration,
) -> Result<T, Vec<E>>
where
    A: Future<Output = Result<T, E>> + Send + 'static,
    T: Send + 'static,
    E: Send + 'static,
{
    let mut waiting = attempts.into_iter();
    let mut trying = JoinSet::new();
    let mut failed = Vec::new();
    loop {
        match waiting.next() {
            Some(attempt) => drop(trying.spawn(attempt)),
            None if trying.is_empty() => return Err(failed),
            None => {}
        }
        let ended = tokio::select! {
            ended = trying.join_next() => ended,
            () = sleep(stagger), if waiting.len() > 0 => continue,
        };
        match ended {
            Some(Ok(Ok(found))) => return Ok(found),
            Some(Ok(Err(error))) => failed.push(error),
            // It was cancelled or panicked.
            Some(Err(_)) | None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::sync::Arc;

    use kvorum_ring::NodeId;
    use tokio::net::TcpListener;

    use super::{Destination, Nodes};
    use crate::connection::tests::Node;
    use crate::endpoint::Endpoint;
    use crate::limits::IN_FLIGHT;
    use crate::transport::Dialler;

    #[tokio::test]
    async fn a_node_is_reached_at_whichever_address_of_its_name_it_answers() {
        let (silent, right) = (Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::LOCALHOST);
        let listener = TcpListener::bind((right, 0)).await.expect("a port");
        let port = listener.local_addr().expect("its address").port();
        // Another program accepts connections there and answers nothing.
        let _other = TcpListener::bind((silent, port)).await.expect("the same port beside it");
        let addresses = vec![IpAddr::from([127, 0, 0, 3]), silent.into(), right.into()];
        let dialler = Dialler::with_names(Arc::new(move |_| Ok(addresses.clone())));
        let nodes = Nodes::new(dialler, None, IN_FLIGHT);
        let endpoint: Endpoint = format!("plain://n1.example:{port}").parse().expect("an endpoint");
        let accepting = async { Node::greet(listener.accept().await.expect("a client").0).await };
        let connecting = nodes.connection(NodeId(1), vec![endpoint], Destination::ThisNode);
        let (connection, _node) = tokio::join!(connecting, accepting);
        assert_eq!(connection.expect("it answers").node(), NodeId(1));
    }
}
