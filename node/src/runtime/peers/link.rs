//! A peer connection, whichever side dialled: its purpose, greeting, frames and close codes.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use kvorum_gossip::MemberFact;
use kvorum_protocol::codec;
use kvorum_protocol::frame::{FrameDecoder, write_frame};
use kvorum_protocol::limits::PEER_FRAME_BYTES;
use kvorum_protocol::message::Features;
use kvorum_ring::NodeId;
use quinn::{
    Connection, ConnectionError, ConnectionId, Endpoint, Incoming, ReadError, RecvStream,
    SendStream, VarInt,
};
use rustls::pki_types::CertificateDer;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::runtime::clock::Clock;
use crate::runtime::limits;
use crate::runtime::net::outgoing::Outgoing;
use crate::runtime::peers::join::Answer;
use crate::runtime::tls::{Current, until_revoked};

/// Size of one read and of the read buffer. Frames are slices of the buffer, so it is replaced once it is used up.
const READ_BYTES: usize = 64 << 10;

/// Numbers the connections of a process.
#[derive(Default)]
pub(crate) struct LinkNumbers(Cell<u64>);

impl LinkNumbers {
    pub(crate) fn next(&self) -> LinkId {
        self.0.set(self.0.get() + 1);
        LinkId(self.0.get())
    }
}

/// Both halves of a bidirectional stream.
pub(crate) struct Duplex {
    pub(crate) send: SendStream,
    pub(crate) receive: RecvStream,
}

/// A connection after its greeting.
pub(crate) struct Greeted {
    pub(crate) peer: NodeId,
    pub(crate) purpose: Purpose,
    pub(crate) id: LinkId,
    /// The features in the peer's greeting.
    pub(crate) features: Features,
    /// The peer's process, from its greeting.
    pub(crate) process: u64,
    pub(crate) connection: Connection,
    pub(crate) main: Duplex,
    /// Only on the requests connection.
    pub(crate) facts: Option<Duplex>,
}

/// A handle to the bulk thread, which drives the bulk connections.
#[derive(Clone)]
pub(crate) struct BulkHandle {
    pub(crate) runtime: Handle,
    pub(crate) links: mpsc::Sender<BulkLink>,
}

/// A connection for large values, after its greeting.
pub(crate) struct BulkLink {
    pub(crate) peer: NodeId,
    pub(crate) id: LinkId,
    /// The features in the peer's greeting.
    pub(crate) features: Features,
    pub(crate) connection: Connection,
    pub(crate) main: Duplex,
}

/// Prefix of a bulk connection's initial id, so that the acceptor can choose its thread before reading anything. Older releases see an
/// ordinary random id.
const BULK_MARK: [u8; 8] = *b"kv bulk\0";

pub(crate) fn bulk_connection_id() -> ConnectionId {
    marked_connection_id(BULK_MARK)
}

/// A random connection id that begins with a mark.
pub(crate) fn marked_connection_id(mark: [u8; 8]) -> ConnectionId {
    let mut bytes = [0; 20];
    bytes[..8].copy_from_slice(&mark);
    bytes[8..].copy_from_slice(&rand::random::<[u8; 12]>());
    ConnectionId::new(&bytes)
}

/// Whether an incoming connection is a bulk connection.
pub(crate) fn is_bulk(incoming: &Incoming) -> bool {
    incoming.orig_dst_cid().starts_with(&BULK_MARK)
}

/// Writes and reads the frames of a stream, in tasks of this thread.
fn open_stream(
    (peer, channel): (NodeId, Channel),
    duplex: Duplex,
    connection: &Connection,
    clock: Clock,
    events: &mpsc::Sender<PeerEvent>,
) -> Rc<Outgoing> {
    let outgoing = Rc::new(Outgoing::new(limits::PEER_PENDING_BYTES));
    spawn_local(write(duplex.send, outgoing.clone()));
    let told = (clock, events.clone());
    spawn_local(read(peer, channel, duplex.receive, connection.clone(), told));
    outgoing
}

/// Opens the streams for the engine's heavy messages on a bulk connection. Each side writes on its own stream, which the other side sees
/// only with the first byte. Releases without heavy messages therefore never see it.
fn open_heavy_streams(
    peer: NodeId,
    connection: &Connection,
    told: (Clock, mpsc::Sender<PeerEvent>),
) -> Rc<Outgoing> {
    let outgoing = Rc::new(Outgoing::new(limits::PEER_PENDING_BYTES));
    let (opening, accepting, writing) = (connection.clone(), connection.clone(), outgoing.clone());
    spawn_local(async move {
        let Ok((send, _)) = opening.open_bi().await else { return writing.finish() };
        // Heavy messages are few and have deadlines. Without priority they would wait behind all fragments.
        let _ = send.set_priority(1);
        write(send, writing).await;
    });
    spawn_local(async move {
        if let Ok((_, receive)) = accepting.accept_bi().await {
            read(peer, Channel::Requests, receive, accepting, told).await;
        }
    });
    outgoing
}

/// Carries frames until the connection is lost or the peer's certificate is revoked. Reports it up and then down. Frames of large values
/// are carried by their own thread.
pub(crate) async fn carry(
    greeted: Greeted,
    security: Current,
    clock: Clock,
    events: mpsc::Sender<PeerEvent>,
    bulk: BulkHandle,
) {
    let Greeted { peer, purpose, id, features, process, connection, main, facts } = greeted;
    if security.borrow().revokes(&verified_chain(&connection)) {
        return CloseCode::Revoked.close(&connection);
    }
    let stream =
        |duplex, channel| open_stream((peer, channel), duplex, &connection, clock, &events);
    let main = match purpose {
        Purpose::Requests => stream(main, Channel::Requests),
        Purpose::Membership => stream(main, Channel::Silent),
        Purpose::Bulk => {
            let link = BulkLink { peer, id, features, connection: connection.clone(), main };
            // This fails only if the bulk thread has died, which it reports itself.
            let _ = bulk.links.send(link).await;
            open_heavy_streams(peer, &connection, (clock, events.clone()))
        }
    };
    let facts = facts.map(|facts| stream(facts, Channel::Facts));
    if purpose == Purpose::Membership {
        spawn_local(read_datagrams(peer, connection.clone(), events.clone()));
    }
    let link = Link {
        id,
        features,
        process,
        main: main.clone(),
        facts: facts.clone(),
        connection: connection.clone(),
    };
    tracing::debug!(%peer, ?purpose, "connection up");
    if events.send(PeerEvent::Up { peer, purpose, link }).await.is_ok() {
        let shown = verified_chain(&connection).into_iter().next();
        tokio::select! {
            reason = connection.closed() => {
                tracing::debug!(%peer, ?purpose, %reason, "connection lost");
                if CloseCode::NotEncrypted.is_reason_of(&reason) {
                    let _ = events.send(PeerEvent::NotEncrypted { by: peer }).await;
                }
                if CloseCode::Gone.is_reason_of(&reason) {
                    let _ = events.send(PeerEvent::Gone { by: peer }).await;
                }
            }
            () = until_revoked(security, shown) => {
                tracing::warn!(%peer, ?purpose, "closing a connection: the peer's certificate is revoked");
                CloseCode::Revoked.close(&connection);
            }
        }
    }
    main.close();
    facts.inspect(|facts| facts.close());
    // This fails only if the driver is gone.
    let _ = events.send(PeerEvent::Down { peer, purpose, id }).await;
}

/// Closes all connections of an endpoint and waits briefly for the other sides. Each connection sends its close from the thread that drives
/// it, so the bulk thread must still be running.
pub(crate) async fn close_endpoint(endpoint: &Endpoint) {
    endpoint.close(VarInt::from_u32(CloseCode::Stopping as u32), b"stopping");
    // A side that misses the close finds out by its idle timeout.
    let _ = timeout(limits::CLOSE_WITHIN, endpoint.wait_idle()).await;
}

/// The certificate chain that TLS has verified; empty when none was shown.
pub(crate) fn verified_chain(connection: &Connection) -> Vec<CertificateDer<'static>> {
    let chain = connection.peer_identity().and_then(|identity| identity.downcast().ok());
    chain.map(|chain| *chain).unwrap_or_default()
}

/// Writes batches until the connection or the buffer closes. Then waits for the peer's acknowledgement, because closing the connection
/// discards unacknowledged data. A lost stream is reported as a lost connection.
async fn write(mut stream: SendStream, outgoing: Rc<Outgoing>) {
    while let Some(mut batch) = outgoing.take().await {
        if stream.write_all_chunks(&mut batch).await.is_err() {
            break;
        }
    }
    if stream.finish().is_ok() {
        // This cannot hang: it also completes when the connection closes.
        let _ = stream.stopped().await;
    }
    outgoing.finish();
}

/// Reads frames until the stream ends.
pub(crate) async fn read(
    peer: NodeId,
    channel: Channel,
    mut stream: RecvStream,
    connection: Connection,
    (clock, events): (Clock, mpsc::Sender<PeerEvent>),
) {
    let mut decoder = FrameDecoder::new(PEER_FRAME_BYTES);
    loop {
        match stream.read_chunk(READ_BYTES, true).await {
            Ok(Some(chunk)) => {
                let missing = decoder.missing();
                let buffer = decoder.buffer();
                if buffer.capacity() - buffer.len() < chunk.bytes.len() {
                    // Reserve the whole frame at once, or it would be copied each time the buffer grows.
                    buffer.reserve(READ_BYTES.max(missing).max(chunk.bytes.len()));
                }
                buffer.extend_from_slice(&chunk.bytes);
            }
            // The peer is shutting down, and will close the connection once its other streams are delivered.
            Ok(None) => {
                let _ = timeout(limits::GREETING_WITHIN, connection.closed()).await;
                return CloseCode::Protocol.close(&connection);
            }
            // Closing the connection again would overwrite its close reason.
            Err(ReadError::ConnectionLost(_)) => return,
            Err(_) => return CloseCode::Protocol.close(&connection),
        }
        let arrived_ns = clock.now().mono_ns;
        loop {
            match decoder.next_frame() {
                Ok(Some(frame)) => {
                    let event = PeerEvent::Frame { peer, channel, frame, arrived_ns };
                    if events.send(event).await.is_err() {
                        return;
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    tracing::warn!(%peer, %error, "closing a connection after an invalid frame");
                    return CloseCode::Protocol.close(&connection);
                }
            }
        }
    }
}

async fn read_datagrams(peer: NodeId, connection: Connection, events: mpsc::Sender<PeerEvent>) {
    while let Ok(datagram) = connection.read_datagram().await {
        if events.send(PeerEvent::Datagram { peer, datagram }).await.is_err() {
            return;
        }
    }
}

kvorum_protocol::wire_enum! {
    /// The purpose of a connection. The numbers are sent in the greeting and must not change.
    #[derive(Copy, PartialOrd, Ord)]
    pub(crate) enum Purpose {
        /// Gossip datagrams for failure detection.
        1 = Membership,
        /// Requests, replies and cluster metadata.
        2 = Requests,
        /// Large values.
        3 = Bulk,
    }
}

impl Purpose {
    pub(crate) const ALL: [Purpose; 3] = [Purpose::Membership, Purpose::Requests, Purpose::Bulk];
}

/// The members of the cluster, and the `host:port` at which each is dialled.
pub(crate) type Members = BTreeMap<NodeId, String>;

/// Identifies one connection. Ids are not reused within a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct LinkId(pub(crate) u64);

/// Which stream a frame came on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Channel {
    /// Engine messages: the first stream of the requests connection, and the bulk connection's streams for heavy messages.
    Requests,
    /// Cluster metadata, on the requests connection.
    Facts,
    /// Fragments of large values.
    Bulk,
    /// The first stream of the membership connection. It carries no messages.
    Silent,
}

/// An open connection, as the driver uses it.
#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) id: LinkId,
    /// The features in the peer's greeting.
    pub(crate) features: Features,
    /// The peer's process, from its greeting.
    pub(crate) process: u64,
    /// The send buffer of the first stream or, on the bulk connection, of the stream for the engine's heavy messages.
    pub(crate) main: Rc<Outgoing>,
    /// Only on the requests connection.
    pub(crate) facts: Option<Rc<Outgoing>>,
    pub(crate) connection: quinn::Connection,
}

pub(crate) enum PeerEvent {
    /// A connection is open and greeted.
    Up { peer: NodeId, purpose: Purpose, link: Link },
    /// A connection that was up is lost.
    Down { peer: NodeId, purpose: Purpose, id: LinkId },
    /// A complete frame. `arrived_ns` is the monotonic time at which its last bytes were read.
    Frame { peer: NodeId, channel: Channel, frame: Bytes, arrived_ns: u64 },
    /// A membership datagram.
    Datagram { peer: NodeId, datagram: Bytes },
    /// A peer has persistently reported that another process has this node's id.
    Duplicate,
    /// A member refuses this node, because the cluster requires encrypted disks.
    NotEncrypted { by: NodeId },
    /// A peer reports that this node is no longer a member.
    Gone { by: NodeId },
    /// An unknown node announced itself, and this node has to dial it.
    Announced { peer: NodeId },
    /// An invited node asks to join.
    JoinRequest { member: Box<MemberFact>, answer: oneshot::Sender<Answer> },
    /// The peer socket has failed.
    Deaf,
}

/// Versions of the peer protocol that this node speaks.
const VERSIONS: std::ops::RangeInclusive<u16> = 1..=1;

kvorum_protocol::wire_struct! {
    /// The greeting, sent first by the dialler and then by the acceptor.
    pub(crate) struct PeerHello {
        /// The lowest protocol version that the sender speaks.
        pub(crate) version_min: u16,
        /// The highest protocol version that the sender speaks.
        pub(crate) version_max: u16,
        /// Optional features, one bit each; none from releases without epochs.
        pub(crate) features: Features,
        /// The sender's cluster.
        pub(crate) cluster: String,
        /// Random for each process, to distinguish a reconnection from a second process with the same node id.
        pub(crate) process: u64,
        /// What the connection is for.
        pub(crate) purpose: Purpose,
    }
}

impl PeerHello {
    pub(crate) fn new(
        cluster: &str,
        (process, features): (u64, Features),
        purpose: Purpose,
    ) -> PeerHello {
        PeerHello {
            version_min: *VERSIONS.start(),
            version_max: *VERSIONS.end(),
            features,
            cluster: cluster.to_owned(),
            process,
            purpose,
        }
    }

    /// Checks the peer's protocol versions and cluster name.
    pub(crate) fn check(&self, cluster: &str) -> Result<(), CloseCode> {
        if self.version_min > *VERSIONS.end() || self.version_max < *VERSIONS.start() {
            return Err(CloseCode::Version);
        }
        if self.cluster != cluster {
            return Err(CloseCode::OtherCluster);
        }
        Ok(())
    }

    pub(crate) async fn send(&self, stream: &mut SendStream) -> Result<(), CloseCode> {
        let mut out = Vec::new();
        write_frame(&mut out, limits::GREETING_BYTES, |writer| codec::Wire::write(self, writer))
            .map_err(|_| CloseCode::Protocol)?;
        stream.write_all(&out).await.map_err(|_| CloseCode::Protocol)
    }

    pub(crate) async fn receive(stream: &mut RecvStream) -> Result<PeerHello, CloseCode> {
        let mut length = [0; 4];
        stream.read_exact(&mut length).await.map_err(|_| CloseCode::Protocol)?;
        let length = u32::from_be_bytes(length) as usize;
        if length > limits::GREETING_BYTES {
            return Err(CloseCode::Protocol);
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.map_err(|_| CloseCode::Protocol)?;
        codec::decode(body.into()).map_err(|_| CloseCode::Protocol)
    }
}

/// The QUIC application close codes of peer connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u32)]
pub(crate) enum CloseCode {
    /// The node is shutting down.
    Stopping = 1,
    /// The certificate is a client's: clients do not speak the peer protocol.
    Client = 2,
    /// The node is not a member of this cluster. Sent only by releases without epochs.
    NotAMember = 3,
    /// The certificate has no recognised identity.
    Unnamed = 4,
    /// No common protocol version.
    Version = 5,
    /// The node belongs to another cluster.
    OtherCluster = 6,
    /// Another process with this node's id was here first.
    Duplicate = 7,
    /// The connection is obsolete: the peer has reconnected or restarted, or its requests connection was lost.
    Replaced = 8,
    /// The greeting or a frame was malformed, or took too long.
    Protocol = 9,
    /// The dialler has the higher id. The acceptor now knows its address, and will dial it.
    WrongDirection = 10,
    /// The authority has revoked the certificate.
    Revoked = 11,
    /// The node has left the cluster, or was declared lost.
    Gone = 12,
    /// The cluster requires encrypted disks, and the node's settings name none.
    NotEncrypted = 13,
}

impl CloseCode {
    pub(crate) fn close(self, connection: &Connection) {
        connection.close(VarInt::from_u32(self as u32), b"");
    }

    /// Whether the other side closed with this code.
    pub(crate) fn is_reason_of(self, error: &ConnectionError) -> bool {
        matches!(error, ConnectionError::ApplicationClosed(close) if close.error_code == VarInt::from_u32(self as u32))
    }
}
