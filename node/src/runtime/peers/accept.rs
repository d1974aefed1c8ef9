//! Accepts and authenticates connections from peers.

use std::cell::RefCell;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use kvorum_protocol::message::Features;
use kvorum_ring::NodeId;
use quinn::{Connection, Endpoint, Incoming};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::identity::PeerName;
use crate::runtime::clock::Clock;
use crate::runtime::limits;
use crate::runtime::net::handshakes::{HandshakeSlot, Handshakes};
use crate::runtime::net::transport;
use crate::runtime::peers::addresses::AddressBook;
use crate::runtime::peers::join::{self, is_join_request};
use crate::runtime::peers::link::PeerHello;
use crate::runtime::peers::link::{BulkHandle, CloseCode, is_bulk};
use crate::runtime::peers::link::{Duplex, Greeted, LinkNumbers, carry, verified_chain};
use crate::runtime::peers::link::{Members, PeerEvent, Purpose};
use crate::runtime::tls::Current;
use crate::runtime::tls::rejections::{PortKind, Rejections, Who};

/// State shared by the tasks that accept peers.
pub(crate) struct Acceptor {
    pub(crate) me: NodeId,
    pub(crate) cluster: String,
    pub(crate) process: u64,
    /// The features that this node announces.
    pub(crate) features: Features,
    pub(crate) clock: Clock,
    pub(crate) security: Current,
    pub(crate) members: watch::Receiver<Members>,
    pub(crate) numbers: Rc<LinkNumbers>,
    pub(crate) events: mpsc::Sender<PeerEvent>,
    /// Connections that have not been greeted.
    pub(crate) handshakes: Rc<Handshakes>,
    pub(crate) rejections: Rc<Rejections>,
    pub(crate) accepted: Rc<Accepted>,
    pub(crate) address_book: Rc<AddressBook>,
    pub(crate) bulk: BulkHandle,
}

/// The inbound peer connections, each with the id of the process that dialled it.
#[derive(Default)]
pub(crate) struct Accepted(RefCell<BTreeMap<(NodeId, Purpose), (u64, Connection)>>);

impl Accepted {
    /// Whether a peer is connected for requests.
    pub(crate) fn has(&self, peer: NodeId) -> bool {
        self.0.borrow().contains_key(&(peer, Purpose::Requests))
    }
}

/// The accept loop of the peer port. The endpoint closes on the first socket error, which is reported to the driver.
pub(crate) async fn accept(endpoint: Endpoint, acceptor: Rc<Acceptor>) {
    while let Some((incoming, slot)) = acceptor.handshakes.accept_quic(&endpoint).await {
        spawn_local(serve(acceptor.clone(), incoming, slot));
    }
    // The driver may have ended, too.
    let _ = acceptor.events.send(PeerEvent::Deaf).await;
}

async fn serve(acceptor: Rc<Acceptor>, incoming: Incoming, mut slot: HandshakeSlot) {
    let address = transport::unmapped(incoming.remote_address());
    let is_join_request = is_join_request(&incoming);
    let accepting = if is_bulk(&incoming) {
        let mut config = acceptor.security.borrow().peers.clone();
        config.transport_config(transport::bulk_transport());
        // A connection is driven by the thread on which it was accepted.
        let _bulk = acceptor.bulk.runtime.enter();
        incoming.accept_with(Arc::new(config))
    } else {
        incoming.accept()
    };
    let connection = match slot.until(async { accepting?.await }).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error))
            if acceptor.rejections.in_quic(PortKind::Peers, acceptor.who(address), &error) =>
        {
            return;
        }
        // The handshake was abandoned or used another protocol. This is usually a port scanner.
        Ok(Err(error)) => {
            return tracing::info!(%address, %error, "a connection to the peers' port failed");
        }
        Err(error) => return tracing::debug!(%address, %error, "a peer's handshake expired"),
    };
    if is_join_request {
        return acceptor.answer_join(&connection, slot).await;
    }
    let greeted = slot.until(acceptor.greet(&connection)).await;
    let greeted = greeted.unwrap_or(Err(CloseCode::Protocol));
    drop(slot);
    match greeted {
        Ok(greeted) => {
            let key = (greeted.peer, greeted.purpose);
            let id = greeted.connection.stable_id();
            let security = acceptor.security.clone();
            let (clock, events) = (acceptor.clock, acceptor.events.clone());
            carry(greeted, security, clock, events, acceptor.bulk.clone()).await;
            let mut accepted = acceptor.accepted.0.borrow_mut();
            if accepted.get(&key).is_some_and(|(_, current)| current.stable_id() == id) {
                accepted.remove(&key);
            }
        }
        Err(code) => {
            match code {
                CloseCode::WrongDirection => {
                    tracing::debug!(%address, "a peer announced its address; this node will dial it");
                }
                // The peer connected at another of this node's addresses first, or timed out.
                CloseCode::Protocol if connection.close_reason().is_some() => {
                    tracing::debug!(%address, "a peer disconnected before its greeting");
                }
                code => {
                    tracing::warn!(%address, ?code, "refused a connection to the peers' port");
                }
            }
            code.close(&connection);
        }
    }
}

impl Acceptor {
    /// Looks up the member at a source address. That works because nodes dial from their listening port.
    fn who(&self, address: SocketAddr) -> Who {
        let text = address.to_string();
        let members = self.members.borrow();
        let member = members.iter().find(|(_, listens)| **listens == text);
        member.map_or(Who::Unknown(address), |(node, _)| Who::Node(*node, address))
    }

    async fn answer_join(&self, connection: &Connection, slot: HandshakeSlot) {
        let answering = async {
            let peer = self.identify(connection)?;
            drop(slot);
            join::answer((peer, connection), &self.cluster, &self.events).await
        };
        let answered = timeout(limits::JOIN_WITHIN, answering).await;
        if let Err(code) = answered.unwrap_or(Err(CloseCode::Protocol)) {
            let address = transport::unmapped(connection.remote_address());
            tracing::warn!(%address, ?code, "a node that asked to join was not answered");
            code.close(connection);
        }
    }

    async fn greet(&self, connection: &Connection) -> Result<Greeted, CloseCode> {
        let peer = self.authorise(connection)?;
        let (hello, main) = receive_stream(connection).await?;
        hello.check(&self.cluster)?;
        self.address_book.check_features(peer, hello.features)?;
        self.claim(peer, &hello, connection).await?;
        let purpose = hello.purpose;
        let facts = match purpose {
            Purpose::Requests => Some(receive_stream(connection).await?.1),
            Purpose::Membership | Purpose::Bulk => None,
        };
        let (id, features, process) = (self.numbers.next(), hello.features, hello.process);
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
        let answer = PeerHello::new(&self.cluster, (self.process, self.features), purpose);
        for stream in [Some(&mut greeted.main), greeted.facts.as_mut()].into_iter().flatten() {
            answer.send(&mut stream.send).await?;
        }
        Ok(greeted)
    }

    /// Identifies the peer, refusing clients and removed nodes. TLS has already verified the certificate.
    fn identify(&self, connection: &Connection) -> Result<NodeId, CloseCode> {
        let peer = match PeerName::of(&verified_chain(connection)) {
            Ok(PeerName::Node(peer)) => peer,
            Ok(PeerName::Client | PeerName::Scraper | PeerName::Gateway) => {
                return Err(CloseCode::Client);
            }
            Err(_) => return Err(CloseCode::Unnamed),
        };
        if self.address_book.is_gone(peer) { Err(CloseCode::Gone) } else { Ok(peer) }
    }

    /// Identifies the peer, and checks that it is the side that should dial.
    fn authorise(&self, connection: &Connection) -> Result<NodeId, CloseCode> {
        let peer = self.identify(connection)?;
        let address = transport::unmapped(connection.remote_address());
        match peer.cmp(&self.me) {
            Ordering::Less => Ok(peer),
            Ordering::Equal => Err(CloseCode::Duplicate),
            // The real peer is connected at another address, so it would not announce itself.
            Ordering::Greater if self.address_book.is_found_elsewhere(peer, address) => {
                Err(CloseCode::Duplicate)
            }
            Ordering::Greater => {
                // Nodes dial from the port at which they listen.
                self.address_book.saw(peer, address);
                if !self.members.borrow().contains_key(&peer) {
                    // If the queue is full, the peer will announce itself again.
                    let _ = self.events.try_send(PeerEvent::Announced { peer });
                }
                Err(CloseCode::WrongDirection)
            }
        }
    }

    /// Registers a connection. It replaces one from the same process, but one from another process only if that process is dead.
    async fn claim(
        &self,
        peer: NodeId,
        hello: &PeerHello,
        connection: &Connection,
    ) -> Result<(), CloseCode> {
        let key = (peer, hello.purpose);
        let earlier = self.accepted.0.borrow().get(&key).cloned();
        if let Some((process, earlier)) = earlier {
            if process != hello.process && is_alive(&earlier).await {
                return Err(CloseCode::Duplicate);
            }
            CloseCode::Replaced.close(&earlier);
        }
        self.accepted.0.borrow_mut().insert(key, (hello.process, connection.clone()));
        Ok(())
    }
}

/// Whether anything at all arrives on a connection within [`limits::PROOF_OF_LIFE`].
async fn is_alive(connection: &Connection) -> bool {
    let heard = connection.stats().udp_rx.datagrams;
    let _closed = timeout(limits::PROOF_OF_LIFE, connection.closed()).await;
    connection.close_reason().is_none() && connection.stats().udp_rx.datagrams > heard
}

async fn receive_stream(connection: &Connection) -> Result<(PeerHello, Duplex), CloseCode> {
    let (send, mut receive) = connection.accept_bi().await.map_err(|_| CloseCode::Protocol)?;
    let hello = PeerHello::receive(&mut receive).await?;
    Ok((hello, Duplex { send, receive }))
}
