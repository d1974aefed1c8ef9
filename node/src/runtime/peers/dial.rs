//! Dials peers: one task for each purpose and each peer with a higher id, until that peer is removed.
//!
//! A peer with a lower id should dial this node, but cannot if this node has moved. While such a peer is disconnected, this node announces
//! itself by dialling it. The peer refuses the connection, but learns the address. The first announcement is immediate, because it is also
//! how a returning node learns that it was removed.
//!
//! Retries use capped exponential backoff with jitter.

use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use kvorum_protocol::message::Features;
use kvorum_ring::NodeId;
use quinn::{Connection, Endpoint};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use crate::runtime::clock::Clock;
use crate::runtime::limits;
use crate::runtime::net::transport;
use crate::runtime::peers::accept::Accepted;
use crate::runtime::peers::addresses::{AddressBook, first_of};
use crate::runtime::peers::link::PeerHello;
use crate::runtime::peers::link::{BulkHandle, CloseCode, bulk_connection_id};
use crate::runtime::peers::link::{Duplex, Greeted, LinkNumbers, carry};
use crate::runtime::peers::link::{PeerEvent, Purpose};
use crate::runtime::tls::Current;
use crate::runtime::tls::rejections::{PortKind, Rejections, Who};

/// State shared by the tasks that dial peers.
pub(crate) struct Dialler {
    pub(crate) me: NodeId,
    pub(crate) endpoint: Endpoint,
    pub(crate) security: Current,
    pub(crate) rejections: Rc<Rejections>,
    pub(crate) cluster: String,
    pub(crate) process: u64,
    /// The features that this node announces.
    pub(crate) features: Features,
    pub(crate) clock: Clock,
    pub(crate) address_book: Rc<AddressBook>,
    pub(crate) accepted: Rc<Accepted>,
    pub(crate) numbers: Rc<LinkNumbers>,
    pub(crate) events: mpsc::Sender<PeerEvent>,
    pub(crate) bulk: BulkHandle,
}

/// How one attempt ended.
enum Attempt {
    /// The connection was established, and has since closed.
    Carried,
    /// The connection or its greeting failed.
    Failed,
    /// The peer says that another process has this node's id.
    Duplicate,
    /// The peer says that the cluster requires encrypted disks.
    NotEncrypted,
}

/// Tracks how long a peer has refused every attempt because another process has this node's id.
#[derive(Default)]
struct ToldDuplicate(Option<Instant>);

impl ToldDuplicate {
    /// Records an attempt. Returns whether the refusals have lasted too long to be caused by this node's dead previous process.
    fn for_long(&mut self, is_duplicate: bool) -> bool {
        self.0 = is_duplicate.then(|| self.0.unwrap_or_else(Instant::now));
        self.0.is_some_and(|since| since.elapsed() >= limits::DUPLICATE_FOR)
    }
}

impl Dialler {
    /// Maintains the three connections to a member, or announces this node to it if the member should dial. `seed` seeds the jitter.
    pub(crate) fn keep_connected(self: &Rc<Dialler>, peer: NodeId, seed: u64) {
        if peer < self.me {
            spawn_local(self.clone().keep_announcing(peer, StdRng::seed_from_u64(seed)));
            return;
        }
        for (number, purpose) in (0..).zip(Purpose::ALL) {
            let backoff = Backoff::new(StdRng::seed_from_u64(seed.wrapping_add(number)));
            spawn_local(self.clone().keep(peer, purpose, backoff));
        }
    }

    /// Announces this node's address whenever the peer that should dial is disconnected.
    async fn keep_announcing(self: Rc<Dialler>, peer: NodeId, mut jitter: StdRng) {
        let mut told = ToldDuplicate::default();
        while self.wants(peer) {
            let mut is_duplicate = false;
            if !self.accepted.has(peer)
                && let Some((connection, _)) = self.connect(peer, Purpose::Requests).await
            {
                // The peer closes the connection once it has identified this node.
                let closed = timeout(limits::GREETING_WITHIN, connection.closed()).await;
                is_duplicate =
                    closed.is_ok_and(|reason| CloseCode::Duplicate.is_reason_of(&reason));
                self.report_if_removed(peer, &connection).await;
            }
            if told.for_long(is_duplicate) {
                let _ = self.events.send(PeerEvent::Duplicate).await;
                return;
            }
            sleep(limits::COME_BY_EVERY.mul_f64(jitter.random_range(0.5..=1.0))).await;
        }
    }

    fn wants(&self, peer: NodeId) -> bool {
        !self.events.is_closed() && !self.address_book.is_gone(peer)
    }

    /// Tells the driver if the peer closed the connection because this node was removed.
    async fn report_if_removed(&self, peer: NodeId, connection: &Connection) {
        if connection.close_reason().is_some_and(|reason| CloseCode::Gone.is_reason_of(&reason)) {
            let _ = self.events.send(PeerEvent::Gone { by: peer }).await;
        }
    }

    async fn keep(self: Rc<Dialler>, peer: NodeId, purpose: Purpose, mut backoff: Backoff) {
        let mut told = ToldDuplicate::default();
        while self.wants(peer) {
            let attempt = self.attempt(peer, purpose).await;
            if matches!(attempt, Attempt::Carried) {
                backoff.reset();
            }
            if matches!(attempt, Attempt::NotEncrypted) {
                let _ = self.events.send(PeerEvent::NotEncrypted { by: peer }).await;
            }
            if told.for_long(matches!(attempt, Attempt::Duplicate)) {
                let _ = self.events.send(PeerEvent::Duplicate).await;
                return;
            }
            sleep(backoff.next()).await;
        }
    }

    /// Tries all of a peer's addresses, and returns the first connection that succeeds.
    async fn connect(
        self: &Rc<Dialler>,
        peer: NodeId,
        purpose: Purpose,
    ) -> Option<(Connection, SocketAddr)> {
        let at_place = |place: String| {
            let dialler = self.clone();
            async move {
                let mut addresses = dialler.address_book.look_up(place).await;
                let all = addresses.len();
                addresses.retain(|address| transport::reaches(&dialler.endpoint, *address));
                if addresses.is_empty() && all > 0 {
                    tracing::warn!(
                        %peer, "the peer has an IPv6 address only, and listen.peers is an IPv4 address: listen on [::] to use both"
                    );
                }
                first_of(
                    addresses
                        .into_iter()
                        .map(|address| dialler.clone().connect_to(peer, purpose, address)),
                )
                .await
            }
        };
        first_of(self.address_book.of(peer).into_iter().map(at_place)).await
    }

    async fn connect_to(
        self: Rc<Dialler>,
        peer: NodeId,
        purpose: Purpose,
        address: SocketAddr,
    ) -> Option<(Connection, SocketAddr)> {
        let mut tls = self.security.borrow().dial.clone();
        let dialled = {
            // A connection is driven by the thread on which it was dialled.
            let _bulk = (purpose == Purpose::Bulk).then(|| {
                tls.initial_dst_cid_provider(Arc::new(bulk_connection_id));
                tls.transport_config(transport::bulk_transport());
                self.bulk.runtime.enter()
            });
            self.endpoint.connect_with(tls, address, &peer.dns_name())
        };
        let connecting = match dialled {
            Ok(connecting) => connecting,
            Err(quinn::ConnectError::EndpointStopping) => return None,
            Err(error) => {
                tracing::warn!(%peer, %address, %error, "cannot dial");
                return None;
            }
        };
        match timeout(limits::CONNECT_WITHIN, connecting).await {
            Ok(Ok(connection)) => return Some((connection, address)),
            Ok(Err(error)) => {
                if !self.rejections.in_quic(PortKind::Dialled, Who::Node(peer, address), &error) {
                    tracing::debug!(%peer, %address, %error, "no connection");
                }
            }
            Err(_) => tracing::debug!(%peer, %address, "no answer"),
        }
        None
    }

    async fn attempt(self: &Rc<Dialler>, peer: NodeId, purpose: Purpose) -> Attempt {
        let Some((connection, address)) = self.connect(peer, purpose).await else {
            return Attempt::Failed;
        };
        let who = Who::Node(peer, address);
        let greeted =
            timeout(limits::GREETING_WITHIN, self.greet(peer, &connection, purpose)).await;
        self.report_if_removed(peer, &connection).await;
        match greeted {
            Ok(Ok(greeted)) => {
                self.address_book.found(peer, connection.clone());
                let (security, events) = (self.security.clone(), self.events.clone());
                carry(greeted, security, self.clock, events, self.bulk.clone()).await;
                Attempt::Carried
            }
            // The peer rejected the certificate after this side had completed its handshake.
            Ok(Err(_))
                if connection.close_reason().is_some_and(|reason| {
                    self.rejections.in_quic(PortKind::Dialled, who, &reason)
                }) =>
            {
                Attempt::Failed
            }
            Ok(Err(code)) => refused(peer, purpose, &connection, code),
            Err(_) => refused(peer, purpose, &connection, CloseCode::Protocol),
        }
    }

    async fn greet(
        &self,
        peer: NodeId,
        connection: &Connection,
        purpose: Purpose,
    ) -> Result<Greeted, CloseCode> {
        let hello = PeerHello::new(&self.cluster, (self.process, self.features), purpose);
        let main = open(connection, &hello).await?;
        let facts = match purpose {
            Purpose::Requests => Some(open(connection, &hello).await?),
            Purpose::Membership | Purpose::Bulk => None,
        };
        let (id, features, process) = (self.numbers.next(), Features::NONE, 0);
        let mut greeted = Greeted {
            peer,
            purpose,
            id,
            features,
            process,
            connection: connection.clone(),
            main,
            facts,
        };
        for stream in [Some(&mut greeted.main), greeted.facts.as_mut()].into_iter().flatten() {
            let answer = PeerHello::receive(&mut stream.receive).await?;
            answer.check(&self.cluster)?;
            self.address_book.check_features(peer, answer.features)?;
            (greeted.features, greeted.process) = (answer.features, answer.process);
        }
        Ok(greeted)
    }
}

/// Opens a stream and sends the greeting. QUIC reveals a stream to the peer only with its first data.
async fn open(connection: &Connection, hello: &PeerHello) -> Result<Duplex, CloseCode> {
    let (mut send, receive) = connection.open_bi().await.map_err(|_| CloseCode::Protocol)?;
    hello.send(&mut send).await?;
    Ok(Duplex { send, receive })
}

/// Classifies a failed greeting by the peer's close code. If the peer has not closed the connection, closes it with `code`.
fn refused(peer: NodeId, purpose: Purpose, connection: &Connection, code: CloseCode) -> Attempt {
    match connection.close_reason() {
        Some(reason) if CloseCode::Duplicate.is_reason_of(&reason) => Attempt::Duplicate,
        Some(reason) if CloseCode::Gone.is_reason_of(&reason) => Attempt::Failed,
        Some(reason) if CloseCode::NotEncrypted.is_reason_of(&reason) => Attempt::NotEncrypted,
        Some(reason) => {
            tracing::warn!(%peer, ?purpose, %reason, "the peer refused this node");
            Attempt::Failed
        }
        None => {
            tracing::warn!(%peer, ?purpose, ?code, "the greeting failed");
            code.close(connection);
            Attempt::Failed
        }
    }
}

/// Exponential backoff from [`limits::RECONNECT_MIN`] to [`limits::RECONNECT_MAX`]. Each wait is 50 to 100 % of the current ceiling, so
/// that nodes that were disconnected together do not reconnect together.
pub(crate) struct Backoff {
    ceiling: Duration,
    jitter: StdRng,
}

impl Backoff {
    pub(crate) fn new(jitter: StdRng) -> Backoff {
        Backoff { ceiling: limits::RECONNECT_MIN, jitter }
    }

    pub(crate) fn next(&mut self) -> Duration {
        let wait = self.ceiling.mul_f64(self.jitter.random_range(0.5..=1.0));
        self.ceiling = (self.ceiling * 2).min(limits::RECONNECT_MAX);
        wait
    }

    /// Call after a successful connection.
    pub(crate) fn reset(&mut self) {
        self.ceiling = limits::RECONNECT_MIN;
    }
}

#[cfg(test)]
mod backoff_tests {
    use super::Backoff;
    use crate::runtime::limits;
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    #[test]
    fn waits_grow_to_their_bound_and_begin_again_after_a_success() {
        let mut backoff = Backoff::new(StdRng::seed_from_u64(1));
        let waits: Vec<_> = (0..10).map(|_| backoff.next()).collect();
        assert!(waits[0] <= limits::RECONNECT_MIN);
        assert!(waits.iter().all(|wait| *wait <= limits::RECONNECT_MAX));
        assert!(waits[9] >= limits::RECONNECT_MAX / 2);
        backoff.reset();
        assert!(backoff.next() <= limits::RECONNECT_MIN);
    }
}
