//! Tests of peer authentication and traffic, with real QUIC over loopback.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, SystemTime};

use kvorum_protocol::CertificateFault;
use kvorum_ring::NodeId;
use quinn::{Connection, ConnectionError, Endpoint};
use tokio::runtime::{Builder, Handle, LocalOptions};
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_local;

use crate::identity::{
    self, ALPN_PEER, AUTHORITY_FILE, CERTIFICATE_FILE, CERTIFICATE_VALID, ClusterAuthority,
    Credentials, Issued, KEY_FILE, REVOKED_FILE, write_private,
};
use crate::runtime::clock::Clock;
use crate::runtime::error::Listener;
use crate::runtime::net::handshakes::Handshakes;
use crate::runtime::net::transport;
use crate::runtime::peers::accept::{Accepted, Acceptor, accept};
use crate::runtime::peers::addresses::{AddressBook, Lookup, system_lookup};
use crate::runtime::peers::dial::Dialler;
use crate::runtime::peers::link::{BulkHandle, BulkLink, CloseCode};
use crate::runtime::peers::link::{Channel, Link, Members, PeerEvent, Purpose};
use crate::runtime::tls::Security;
use crate::runtime::tls::rejections::{PortKind, Rejections, Whose};

const LOW: NodeId = NodeId(1);
pub(crate) const HIGH: NodeId = NodeId(2);
const NEWCOMER: NodeId = NodeId(0);

/// Runs a test on the kind of runtime that a node has.
pub(crate) fn run(test: impl Future<Output = ()>) {
    Builder::new_current_thread()
        .enable_all()
        .build_local(LocalOptions::default())
        .unwrap()
        .block_on(test);
}

fn authority() -> ClusterAuthority {
    ClusterAuthority::create("test", SystemTime::now()).unwrap()
}

fn credentials(authority: &ClusterAuthority, issued: &Issued) -> Credentials {
    credentials_with(authority, issued, None)
}

/// Like `credentials`, with a revocation list that names the certificate of `revoked`.
fn credentials_with(
    authority: &ClusterAuthority,
    issued: &Issued,
    revoked: Option<&Credentials>,
) -> Credentials {
    let directory = tempfile::tempdir().unwrap();
    let write = |name, content: &str| {
        write_private(&directory.path().join(name), content.as_bytes()).unwrap()
    };
    write(AUTHORITY_FILE, authority.certificate_pem());
    write(CERTIFICATE_FILE, &issued.certificate_pem);
    write(KEY_FILE, &issued.key_pem);
    if let Some(revoked) = revoked {
        let list = authority.revoke(&revoked.chain()[0], &[], SystemTime::now());
        write(REVOKED_FILE, &list.unwrap());
    }
    Credentials::load(directory.path()).unwrap()
}

fn node(authority: &ClusterAuthority, node: NodeId) -> Credentials {
    credentials(authority, &authority.issue_node(node, SystemTime::now()).unwrap())
}

fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// The peer networking of one node.
struct Peer {
    endpoint: Endpoint,
    credentials: Credentials,
    events: mpsc::Receiver<PeerEvent>,
    dialler: Rc<Dialler>,
    members: watch::Sender<Members>,
    security: watch::Sender<Rc<Security>>,
    rejections: Rc<Rejections>,
    /// The links that the bulk thread would receive.
    bulk_links: mpsc::Receiver<BulkLink>,
}

fn peer(me: NodeId, process: u64, credentials: Credentials) -> Peer {
    peer_with(me, process, credentials, system_lookup())
}

fn peer_with(me: NodeId, process: u64, credentials: Credentials, lookup: Lookup) -> Peer {
    let security = Security::of(&credentials).unwrap();
    let config = Some(security.peers.clone());
    let endpoint = transport::endpoint(Listener::Peers, loopback(), config).unwrap();
    let (sender, events) = mpsc::channel(64);
    let both = BTreeMap::from([(LOW, String::new()), (HIGH, String::new())]);
    let (members_sender, members) = watch::channel(both);
    let numbers = Rc::default();
    let rejections: Rc<Rejections> = Rc::default();
    let cluster = "test".to_owned();
    let address_book = Rc::new(AddressBook::new(members.clone(), Members::new(), lookup));
    let accepted: Rc<Accepted> = Rc::default();
    let (security, current) = watch::channel(Rc::new(security));
    let (links, bulk_links) = mpsc::channel(64);
    let bulk = BulkHandle { runtime: Handle::current(), links };
    let acceptor = Acceptor {
        features: kvorum_protocol::message::Features::KNOWN,
        me,
        cluster: cluster.clone(),
        process,
        clock: Clock::start(),
        security: current.clone(),
        members,
        numbers: Rc::clone(&numbers),
        events: sender.clone(),
        handshakes: Handshakes::new(),
        rejections: Rc::clone(&rejections),
        accepted: accepted.clone(),
        address_book: address_book.clone(),
        bulk: bulk.clone(),
    };
    spawn_local(accept(endpoint.clone(), Rc::new(acceptor)));
    let endpoint_of_dialler = endpoint.clone();
    let dialler = Rc::new(Dialler {
        features: kvorum_protocol::message::Features::KNOWN,
        me,
        endpoint: endpoint_of_dialler,
        security: current,
        rejections: Rc::clone(&rejections),
        cluster,
        process,
        clock: Clock::start(),
        address_book,
        accepted,
        numbers,
        events: sender,
        bulk,
    });
    Peer {
        endpoint,
        credentials,
        events,
        dialler,
        members: members_sender,
        security,
        rejections,
        bulk_links,
    }
}

impl Peer {
    fn address(&self) -> SocketAddr {
        self.endpoint.local_addr().unwrap()
    }

    fn dial(&self, peer: NodeId, at: &Peer) {
        self.dial_at(peer, at.address());
    }

    fn dial_at(&self, peer: NodeId, address: SocketAddr) {
        self.dial_by(peer, &address.to_string());
    }

    fn dial_by(&self, peer: NodeId, address: &str) {
        self.members.send_modify(|members| {
            members.insert(peer, address.to_owned());
        });
        self.dialler.keep_connected(peer, 7);
    }

    async fn next(&mut self) -> PeerEvent {
        self.events.recv().await.unwrap()
    }

    /// Waits until all three connections are up, and returns the requests connection.
    async fn all_up(&mut self) -> (NodeId, Link) {
        self.links().await.remove(&Purpose::Requests).unwrap()
    }

    /// Waits until all three connections are up.
    async fn links(&mut self) -> BTreeMap<Purpose, (NodeId, Link)> {
        let mut up = BTreeMap::new();
        while up.len() < Purpose::ALL.len() {
            if let PeerEvent::Up { peer, purpose, link } = self.next().await {
                up.insert(purpose, (peer, link));
            }
        }
        up
    }

    async fn frame(&mut self) -> (NodeId, Channel, Vec<u8>) {
        loop {
            if let PeerEvent::Frame { peer, channel, frame, .. } = self.next().await {
                return (peer, channel, frame.to_vec());
            }
        }
    }
}

fn push(outgoing: &crate::runtime::net::outgoing::Outgoing, body: &[u8]) {
    assert!(outgoing.push(|out| {
        out.extend_from_slice(&(body.len() as u32).to_be_bytes());
        out.extend_from_slice(body);
        true
    }));
}

/// How the acceptor closes a connection that presents these credentials.
async fn ended(at: &Peer, asked_for: NodeId, with: &Credentials) -> ConnectionError {
    match connect(at, asked_for, with).await {
        Ok(connection) => connection.closed().await,
        Err(error) => error,
    }
}

async fn connect(
    at: &Peer,
    asked_for: NodeId,
    with: &Credentials,
) -> Result<Connection, ConnectionError> {
    let tls =
        transport::client(identity::dial(with, ALPN_PEER).unwrap(), transport::peer_transport())
            .unwrap();
    let endpoint = transport::endpoint(Listener::Peers, loopback(), None).unwrap();
    endpoint.connect_with(tls, at.address(), &asked_for.dns_name()).unwrap().await
}

#[test]
fn members_connect_once_for_each_purpose_and_frames_travel_both_ways() {
    run(async {
        let authority = authority();
        let (mut low, mut high) =
            (peer(LOW, 1, node(&authority, LOW)), peer(HIGH, 2, node(&authority, HIGH)));
        low.dial(HIGH, &high);
        let (to, outward) = low.all_up().await;
        let (from, inward) = high.all_up().await;
        assert_eq!((to, from), (HIGH, LOW));
        push(&outward.main, b"request");
        assert_eq!(high.frame().await, (LOW, Channel::Requests, b"request".to_vec()));
        push(inward.facts.as_ref().unwrap(), b"facts");
        assert_eq!(low.frame().await, (HIGH, Channel::Facts, b"facts".to_vec()));
    });
}

#[test]
fn a_lost_connection_is_reported_and_dialled_again() {
    run(async {
        let authority = authority();
        let (mut low, mut high) =
            (peer(LOW, 1, node(&authority, LOW)), peer(HIGH, 2, node(&authority, HIGH)));
        low.dial(HIGH, &high);
        let (_, link) = low.all_up().await;
        high.all_up().await;
        CloseCode::Protocol.close(&link.connection);
        let mut down = None;
        loop {
            match low.next().await {
                PeerEvent::Down { peer: HIGH, purpose: Purpose::Requests, id } => down = Some(id),
                PeerEvent::Up { purpose: Purpose::Requests, link: again, .. } => {
                    assert_eq!(down, Some(link.id));
                    assert!(again.id > link.id);
                    break;
                }
                _ => {}
            }
        }
    });
}

/// A local port that never replies while the socket is open.
fn silent() -> std::net::UdpSocket {
    std::net::UdpSocket::bind(loopback()).unwrap()
}

#[test]
fn a_name_is_looked_up_for_every_attempt_and_stands_for_all_of_its_addresses() {
    run(async {
        let authority = authority();
        let silent = silent();
        let nobody = silent.local_addr().unwrap();
        let ipv6 = SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, nobody.port()));
        // The name's current addresses, and the number of lookups.
        let (now, asked) = (Rc::new(RefCell::new(None)), Rc::new(Cell::new(0)));
        let (known, asks) = (now.clone(), asked.clone());
        let lookup: Lookup = Rc::new(move |name| {
            assert_eq!(name, "high.example:7400");
            asks.set(asks.get() + 1);
            let found: Option<Vec<SocketAddr>> = known.borrow().clone();
            Box::pin(async move { found.ok_or(std::io::ErrorKind::NotFound.into()) })
        });
        let mut low = peer_with(LOW, 1, node(&authority, LOW), lookup);
        low.dial_by(HIGH, "high.example:7400");
        // At first the name does not resolve.
        while asked.get() == 0 {
            tokio::task::yield_now().await;
        }
        for process in [2, 3] {
            // Then it resolves to one machine, and later to another.
            let mut high = peer(HIGH, process, node(&authority, HIGH));
            *now.borrow_mut() = Some(vec![ipv6, nobody, high.address()]);
            low.all_up().await;
            let (_, link) = high.all_up().await;
            *now.borrow_mut() = None;
            high.endpoint.close(0_u8.into(), b"");
            link.connection.closed().await;
        }
    });
}

#[test]
fn a_node_that_moved_is_found_by_those_who_have_to_dial_it() {
    run(async {
        let authority = authority();
        let (mut low, mut high) =
            (peer(LOW, 1, node(&authority, LOW)), peer(HIGH, 2, node(&authority, HIGH)));
        let left = silent();
        low.dial_at(HIGH, left.local_addr().unwrap());
        high.dial(LOW, &low);
        low.all_up().await;
        high.all_up().await;
    });
}

#[test]
fn a_copy_of_a_node_is_not_taken_for_the_node_that_has_moved() {
    run(async {
        let authority = authority();
        let (mut low, mut high) =
            (peer(LOW, 1, node(&authority, LOW)), peer(HIGH, 2, node(&authority, HIGH)));
        let copy = node(&authority, HIGH);
        let error = ended(&low, LOW, &copy).await;
        assert!(CloseCode::WrongDirection.is_reason_of(&error), "{error}");
        low.dial(HIGH, &high);
        let (_, link) = low.all_up().await;
        high.all_up().await;
        let error = ended(&low, LOW, &copy).await;
        assert!(CloseCode::Duplicate.is_reason_of(&error), "{error}");
        assert!(link.connection.close_reason().is_none(), "the node itself goes on");
    });
}

#[test]
fn a_revoked_node_loses_its_inbound_and_outbound_connections() {
    run(async {
        for revoked in [LOW, HIGH] {
            let authority = authority();
            let (mut low, mut high) =
                (peer(LOW, 1, node(&authority, LOW)), peer(HIGH, 2, node(&authority, HIGH)));
            low.dial(HIGH, &high);
            let (_, link) = low.all_up().await;
            high.all_up().await;
            let (other, theirs) = if revoked == LOW { (&high, &low) } else { (&low, &high) };
            let issued = authority.issue_node(NodeId(9), SystemTime::now()).unwrap();
            let knows = credentials_with(&authority, &issued, Some(&theirs.credentials));
            other.security.send_replace(Rc::new(Security::of(&knows).unwrap()));
            let reason = link.connection.closed().await;
            let by_code = CloseCode::Revoked.is_reason_of(&reason);
            assert!(by_code || matches!(reason, ConnectionError::LocallyClosed), "{reason}");
        }
    });
}

#[test]
fn a_port_that_has_failed_is_reported() {
    run(async {
        let mut high = peer(HIGH, 2, node(&authority(), HIGH));
        high.endpoint.close(0_u8.into(), b"");
        assert!(matches!(high.next().await, PeerEvent::Deaf));
    });
}

#[test]
fn a_node_of_a_foreign_authority_is_refused_by_both_sides() {
    run(async {
        let (ours, foreign) = (authority(), authority());
        let high = peer(HIGH, 2, node(&ours, HIGH));
        // The dialler trusts our root and accepts the server. The server refuses the dialler's foreign certificate.
        let forged = {
            let issued = foreign.issue_node(LOW, SystemTime::now()).unwrap();
            credentials(&ours, &issued)
        };
        let error = ended(&high, HIGH, &forged).await;
        assert!(matches!(error, ConnectionError::ConnectionClosed(_)), "{error}");
        // A dialler that trusts only the foreign root refuses the server.
        let error = connect(&high, HIGH, &node(&foreign, LOW)).await.unwrap_err();
        assert!(matches!(error, ConnectionError::TransportError(_)), "{error}");
    });
}

#[test]
fn a_node_that_answers_for_another_is_refused_by_the_dialler() {
    run(async {
        let authority = authority();
        let high = peer(HIGH, 2, node(&authority, HIGH));
        let error = connect(&high, NodeId(3), &node(&authority, LOW)).await.unwrap_err();
        assert!(matches!(error, ConnectionError::TransportError(_)), "{error}");
    });
}

#[test]
fn a_client_certificate_is_refused_on_the_peers_port() {
    run(async {
        let authority = authority();
        let high = peer(HIGH, 2, node(&authority, HIGH));
        let client = credentials(&authority, &authority.issue_client(SystemTime::now()).unwrap());
        let error = ended(&high, HIGH, &client).await;
        assert!(CloseCode::Client.is_reason_of(&error), "{error}");
    });
}

#[test]
fn a_certified_node_is_accepted_before_it_is_known_and_told_when_it_is_gone() {
    run(async {
        let authority = authority();
        let mut high = peer(HIGH, 2, node(&authority, HIGH));
        let mut new = peer(NEWCOMER, 1, node(&authority, NEWCOMER));
        new.dial(HIGH, &high);
        let (from, link) = high.all_up().await;
        assert_eq!(from, NEWCOMER);
        high.dialler.address_book.forget(NEWCOMER);
        CloseCode::Protocol.close(&link.connection);
        while !matches!(new.next().await, PeerEvent::Gone { by: HIGH }) {}
    });
}

#[test]
fn an_unknown_node_that_has_to_be_dialled_is_reported_and_found_where_it_came_from() {
    run(async {
        let (authority, highest) = (authority(), NodeId(3));
        let mut low = peer(LOW, 1, node(&authority, LOW));
        let mut new = peer(highest, 2, node(&authority, highest));
        new.dial(LOW, &low);
        assert!(matches!(low.next().await, PeerEvent::Announced { peer } if peer == highest));
        low.dialler.keep_connected(highest, 7);
        assert_eq!(new.all_up().await.0, LOW);
    });
}

#[test]
fn heavy_messages_travel_on_the_bulk_connection_both_ways_and_arrive_as_the_engines() {
    async fn bulk(peer: &mut Peer) -> Link {
        loop {
            if let PeerEvent::Up { purpose: Purpose::Bulk, link, .. } = peer.next().await {
                return link;
            }
        }
    }
    run(async {
        let authority = authority();
        let (mut low, mut high) =
            (peer(LOW, 1, node(&authority, LOW)), peer(HIGH, 2, node(&authority, HIGH)));
        low.dial(HIGH, &high);
        let (outward, inward) = (bulk(&mut low).await, bulk(&mut high).await);
        push(&inward.main, b"page");
        assert_eq!(low.frame().await, (HIGH, Channel::Requests, b"page".to_vec()));
        push(&outward.main, b"stray");
        assert_eq!(high.frame().await, (LOW, Channel::Requests, b"stray".to_vec()));
    });
}

#[test]
fn a_connection_of_another_protocol_is_refused() {
    run(async {
        let authority = authority();
        let high = peer(HIGH, 2, node(&authority, HIGH));
        let tls = identity::dial(&node(&authority, LOW), identity::ALPN_CLIENT).unwrap();
        let tls = transport::client(tls, transport::peer_transport()).unwrap();
        let endpoint = transport::endpoint(Listener::Peers, loopback(), None).unwrap();
        let connecting = endpoint.connect_with(tls, high.address(), &HIGH.dns_name()).unwrap();
        assert!(connecting.await.is_err());
    });
}

#[test]
fn of_two_processes_with_one_node_id_the_later_is_refused() {
    run(async {
        let authority = authority();
        let (mut low, high) =
            (peer(LOW, 1, node(&authority, LOW)), peer(HIGH, 2, node(&authority, HIGH)));
        low.dial(HIGH, &high);
        let (_, link) = low.all_up().await;
        let later = peer(LOW, 99, node(&authority, LOW));
        let connection = connect(&high, HIGH, &later.credentials).await.unwrap();
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        let hello = super::link::PeerHello::new(
            "test",
            (99, kvorum_protocol::message::Features::KNOWN),
            Purpose::Requests,
        );
        hello.send(&mut send).await.unwrap();
        let error = connection.closed().await;
        assert!(CloseCode::Duplicate.is_reason_of(&error), "{error}");
        assert!(link.connection.close_reason().is_none(), "the earlier one goes on");
    });
}

#[test]
fn a_process_that_was_killed_does_not_keep_its_successor_out() {
    let authority = authority();
    let (low, low_again, high) =
        (node(&authority, LOW), node(&authority, LOW), node(&authority, HIGH));
    run(async move {
        let mut high = peer(HIGH, 2, high);
        let address = high.address();
        // Simulates a killed process: a separate runtime that connects and then freezes.
        let (frozen, is_frozen) = tokio::sync::oneshot::channel();
        let (thaw, thawed) = std::sync::mpsc::sync_channel::<()>(1);
        let process = std::thread::spawn(move || {
            run(async move {
                let mut low = peer(LOW, 1, low);
                low.dial_at(HIGH, address);
                low.all_up().await;
                frozen.send(()).unwrap();
                // Blocks the whole runtime until the test is over.
                let _ = thawed.recv();
            });
        });
        is_frozen.await.unwrap();
        high.all_up().await;
        let mut low = peer(LOW, 99, low_again);
        low.dial(HIGH, &high);
        low.all_up().await;
        drop(thaw);
        process.join().unwrap();
    });
}

#[test]
fn a_node_of_another_cluster_is_refused() {
    run(async {
        let authority = authority();
        let high = peer(HIGH, 2, node(&authority, HIGH));
        let connection = connect(&high, HIGH, &node(&authority, LOW)).await.unwrap();
        let (mut send, _receive) = connection.open_bi().await.unwrap();
        super::link::PeerHello::new(
            "other",
            (1, kvorum_protocol::message::Features::KNOWN),
            Purpose::Requests,
        )
        .send(&mut send)
        .await
        .unwrap();
        let error = connection.closed().await;
        assert!(CloseCode::OtherCluster.is_reason_of(&error), "{error}");
    });
}

#[test]
fn a_taken_port_is_an_error_that_names_it() {
    run(async {
        let authority = authority();
        let high = peer(HIGH, 2, node(&authority, HIGH));
        let error = transport::endpoint(Listener::Peers, high.address(), None).unwrap_err();
        assert!(error.to_string().contains(&high.address().to_string()), "{error}");
        assert!(matches!(error, crate::runtime::RunError::PortTaken { .. }));
    });
}

impl Peer {
    /// Waits until a fault has been counted.
    async fn met(&self, port: PortKind, whose: Whose, fault: CertificateFault) {
        let counted = async {
            while self.rejections.count(port, whose, fault) == 0 {
                tokio::task::yield_now().await;
            }
        };
        let patience = Duration::from_secs(30);
        let waited = tokio::time::timeout(patience, counted).await;
        assert!(waited.is_ok(), "not met: {port:?} {whose:?} {fault:?}");
    }
}

/// TLS sends the same alert for expired and not yet valid certificates.
#[test]
fn both_sides_know_which_certificate_ended_a_handshake_and_why() {
    let authority = authority();
    let day = Duration::from_secs(24 * 3_600);
    let (past, future) = (SystemTime::now() - CERTIFICATE_VALID - day, SystemTime::now() + 3 * day);
    let issue = |authority: &ClusterAuthority, node, at| authority.issue_node(node, at).unwrap();
    let foreign = ClusterAuthority::create("test", SystemTime::now()).unwrap();
    use CertificateFault::{Expired, ForeignAuthority, NotYetValid, WrongName};
    let cases = |node| {
        [
            (issue(&authority, node, past), Expired, Expired),
            (issue(&authority, node, future), NotYetValid, Expired),
            (issue(&foreign, node, SystemTime::now()), ForeignAuthority, ForeignAuthority),
        ]
    };
    run(async {
        for (issued, known, heard) in cases(LOW) {
            let low = peer(LOW, 1, credentials(&authority, &issued));
            let high = peer(HIGH, 2, node(&authority, HIGH));
            low.dial(HIGH, &high);
            high.met(PortKind::Peers, Whose::Theirs, known).await;
            low.met(PortKind::Dialled, Whose::Ours, heard).await;
        }
        let other = issue(&authority, NodeId(3), SystemTime::now());
        for (issued, known, heard) in cases(HIGH).into_iter().chain([(other, WrongName, WrongName)])
        {
            let low = peer(LOW, 1, node(&authority, LOW));
            let high = peer(HIGH, 2, credentials(&authority, &issued));
            low.dial(HIGH, &high);
            low.met(PortKind::Dialled, Whose::Theirs, known).await;
            high.met(PortKind::Peers, Whose::Ours, heard).await;
        }
    });
}

/// Opens requests and bulk connections to a process of [`HIGH`]. They stay open while the second result is kept.
pub(crate) async fn links_to(process: u64) -> ([Link; 2], impl Sized) {
    let authority = authority();
    let (mut low, high) =
        (peer(LOW, 1, node(&authority, LOW)), peer(HIGH, process, node(&authority, HIGH)));
    low.dial(HIGH, &high);
    let links = low.links().await;
    ([Purpose::Requests, Purpose::Bulk].map(|purpose| links[&purpose].1.clone()), (low, high))
}

#[test]
fn a_heavy_message_overtakes_the_fragments_that_wait_on_its_connection() {
    // Less than the window of a stream, so that flow control never interrupts the fragments.
    const FRAGMENT_BYTES: usize = 12 << 20;
    run(async {
        let authority = authority();
        let (mut low, mut high) =
            (peer(LOW, 1, node(&authority, LOW)), peer(HIGH, 2, node(&authority, HIGH)));
        low.dial(HIGH, &high);
        let (_, bulk) = low.links().await.remove(&Purpose::Bulk).unwrap();
        let mut sending = low.bulk_links.recv().await.unwrap();
        let mut receiving = high.bulk_links.recv().await.unwrap();
        sending.main.send.write_chunk(vec![0; FRAGMENT_BYTES].into()).await.unwrap();
        receiving.main.receive.read_exact(&mut [0]).await.unwrap();
        push(&bulk.main, b"records");
        assert_eq!(high.frame().await, (LOW, Channel::Requests, b"records".to_vec()));
        let received = receiving.connection.stats().udp_rx.bytes;
        assert!(received < FRAGMENT_BYTES as u64, "it came after {received} bytes");
    });
}
