//! Adapters for foca: node identity, message encoding, and metadata announcements piggybacked on datagrams.
//!
//! Messages are msgpack arrays: identity `[node, ip, port, renewal]`; member `[identity, incarnation, state]`; header `[source,
//! incarnation, destination, message]` with message `[kind, probe number, peer]`. Fields are only appended; numbers are pinned.
//!
//! foca owns its broadcast handler and gives no access to it, so the handler passes received announcements out through a bounded queue.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::SyncSender;

use bytes::{Buf, BufMut, Bytes};
use foca::{Header, Member, Message, State};
use kvorum_protocol::codec::{DecodeError, Reader, Wire, Writer, decode};
use kvorum_ring::NodeId;

use crate::facts::{FactKey, FactSummary, FactVersion};
use crate::limits;

/// Encodes into a buffer of its own first, so that a value that does not fit leaves the packet unchanged.
#[derive(Default)]
pub(crate) struct MsgpackCodec {
    scratch: Vec<u8>,
}

/// A datagram that cannot be written or read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CodecError {
    #[error("no room left in the datagram")]
    Full,
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

impl foca::Codec<PeerIdentity> for MsgpackCodec {
    type Error = CodecError;

    fn encode_header(
        &mut self,
        header: &Header<PeerIdentity>,
        buf: impl BufMut,
    ) -> Result<(), CodecError> {
        self.scratch.clear();
        write_header(header, &mut Writer::new(&mut self.scratch));
        put(&self.scratch, buf)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<PeerIdentity>, CodecError> {
        read(buf, read_header)
    }

    fn encode_member(
        &mut self,
        member: &Member<PeerIdentity>,
        buf: impl BufMut,
    ) -> Result<(), CodecError> {
        self.scratch.clear();
        write_member(member, &mut Writer::new(&mut self.scratch));
        put(&self.scratch, buf)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Member<PeerIdentity>, CodecError> {
        read(buf, read_member)
    }
}

/// The node that a datagram names as its source.
pub(crate) fn source_of(datagram: &[u8]) -> Result<NodeId, DecodeError> {
    read_header(&mut Reader::new(Bytes::copy_from_slice(datagram))).map(|header| header.src.node)
}

/// Writes all of `encoded` or nothing.
fn put(encoded: &[u8], mut buf: impl BufMut) -> Result<(), CodecError> {
    if buf.remaining_mut() < encoded.len() {
        return Err(CodecError::Full);
    }
    buf.put_slice(encoded);
    Ok(())
}

fn read<T>(
    mut buf: impl Buf,
    decode: impl Fn(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, CodecError> {
    let mut reader = Reader::new(Bytes::copy_from_slice(buf.chunk()));
    let value = decode(&mut reader)?;
    buf.advance(reader.position());
    Ok(value)
}

impl Wire for PeerIdentity {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(4);
        self.node.write(writer);
        match self.address.ip() {
            IpAddr::V4(ip) => writer.bytes(&ip.octets()),
            IpAddr::V6(ip) => writer.bytes(&ip.octets()),
        }
        self.address.port().write(writer);
        writer.uint(self.renewal);
    }

    fn read(reader: &mut Reader) -> Result<PeerIdentity, DecodeError> {
        let mut fields = reader.open()?;
        let node = reader.field(&mut fields)?;
        let ip: Bytes = reader.field(&mut fields)?;
        let ip = match (<[u8; 4]>::try_from(&ip[..]), <[u8; 16]>::try_from(&ip[..])) {
            (Ok(octets), _) => IpAddr::from(octets),
            (_, Ok(octets)) => IpAddr::from(octets),
            _ => return Err(DecodeError::OutOfRange),
        };
        let address = SocketAddr::new(ip, reader.field(&mut fields)?);
        let renewal = reader.field(&mut fields)?;
        reader.close(fields)?;
        Ok(PeerIdentity { node, address, renewal })
    }
}

fn write_member(member: &Member<PeerIdentity>, writer: &mut Writer<'_>) {
    writer.array(3);
    member.id().write(writer);
    writer.uint(u64::from(member.incarnation()));
    let state = match member.state() {
        State::Alive => 0,
        State::Suspect => 1,
        State::Down => 2,
    };
    writer.uint(state);
}

fn read_member(reader: &mut Reader) -> Result<Member<PeerIdentity>, DecodeError> {
    let mut fields = reader.open()?;
    let identity = reader.field(&mut fields)?;
    let incarnation = reader.field(&mut fields)?;
    let state = match reader.field::<u32>(&mut fields)? {
        0 => State::Alive,
        1 => State::Suspect,
        2 => State::Down,
        _ => return Err(DecodeError::OutOfRange),
    };
    reader.close(fields)?;
    Ok(Member::new(identity, incarnation, state))
}

fn write_header(header: &Header<PeerIdentity>, writer: &mut Writer<'_>) {
    writer.array(4);
    header.src.write(writer);
    writer.uint(u64::from(header.src_incarnation));
    header.dst.write(writer);
    let (kind, probe, peer) = match &header.message {
        Message::Ping(probe) => (0, Some(*probe), None),
        Message::Ack(probe) => (1, Some(*probe), None),
        Message::PingReq { target, probe_number } => (2, Some(*probe_number), Some(target)),
        Message::IndirectPing { origin, probe_number } => (3, Some(*probe_number), Some(origin)),
        Message::IndirectAck { target, probe_number } => (4, Some(*probe_number), Some(target)),
        Message::ForwardedAck { origin, probe_number } => (5, Some(*probe_number), Some(origin)),
        Message::Announce => (6, None, None),
        Message::Feed => (7, None, None),
        Message::Gossip => (8, None, None),
        Message::Broadcast => (9, None, None),
        Message::TurnUndead => (10, None, None),
    };
    let fields = 1 + u32::from(probe.is_some()) + u32::from(peer.is_some());
    writer.array(fields);
    writer.uint(kind);
    if let Some(probe) = probe {
        writer.uint(u64::from(probe));
    }
    if let Some(peer) = peer {
        peer.write(writer);
    }
}

fn read_header(reader: &mut Reader) -> Result<Header<PeerIdentity>, DecodeError> {
    let mut fields = reader.open()?;
    let src = reader.field(&mut fields)?;
    let src_incarnation = reader.field(&mut fields)?;
    let dst = reader.field(&mut fields)?;
    let message = reader.field_with(&mut fields, read_message)?;
    reader.close(fields)?;
    Ok(Header { src, src_incarnation, dst, message })
}

fn read_message(reader: &mut Reader) -> Result<Message<PeerIdentity>, DecodeError> {
    let mut fields = reader.open()?;
    let message = match reader.field::<u32>(&mut fields)? {
        0 => Message::Ping(reader.field(&mut fields)?),
        1 => Message::Ack(reader.field(&mut fields)?),
        kind @ 2..=5 => {
            let probe_number = reader.field(&mut fields)?;
            let peer = reader.field(&mut fields)?;
            match kind {
                2 => Message::PingReq { target: peer, probe_number },
                3 => Message::IndirectPing { origin: peer, probe_number },
                4 => Message::IndirectAck { target: peer, probe_number },
                _ => Message::ForwardedAck { origin: peer, probe_number },
            }
        }
        6 => Message::Announce,
        7 => Message::Feed,
        8 => Message::Gossip,
        9 => Message::Broadcast,
        10 => Message::TurnUndead,
        unknown => return Err(DecodeError::UnknownTag(unknown)),
    };
    reader.close(fields)?;
    Ok(message)
}

/// A node and its address, known before any contact.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seed {
    /// The node.
    pub node: NodeId,
    /// Its address for peers.
    pub address: SocketAddr,
}

/// One incarnation of a node. The node id serves as foca's unique address, and the higher renewal is the later incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PeerIdentity {
    pub(crate) node: NodeId,
    pub(crate) address: SocketAddr,
    pub(crate) renewal: u64,
}

impl PeerIdentity {
    /// A node whose renewal is not known yet: enough to announce to it.
    pub(crate) fn of_seed(seed: Seed) -> PeerIdentity {
        PeerIdentity { node: seed.node, address: seed.address, renewal: 0 }
    }
}

impl foca::Identity for PeerIdentity {
    type Addr = NodeId;

    fn renew(&self) -> Option<PeerIdentity> {
        Some(PeerIdentity { renewal: self.renewal.checked_add(1)?, ..*self })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    /// The address decides only between equal renewals (of a node that lost its directory and moved), so that all nodes keep the same
    /// identity.
    fn win_addr_conflict(&self, adversary: &PeerIdentity) -> bool {
        (self.renewal, self.address) > (adversary.renewal, adversary.address)
    }
}

/// An announcement and its sender.
pub(crate) struct Announcement {
    pub(crate) from: NodeId,
    pub(crate) summary: FactSummary,
}

/// Decides which announcements to gossip: only those with the newest version seen of their fact.
pub(crate) struct NewsHandler {
    newest: BTreeMap<FactKey, FactVersion>,
    received: SyncSender<Announcement>,
}

impl NewsHandler {
    pub(crate) fn new(received: SyncSender<Announcement>) -> NewsHandler {
        NewsHandler { newest: BTreeMap::new(), received }
    }
}

/// Of two announcements of one fact, the newer replaces the older.
pub(crate) struct NewsKey {
    key: FactKey,
    version: FactVersion,
}

impl foca::Invalidates for NewsKey {
    fn invalidates(&self, other: &NewsKey) -> bool {
        self.key == other.key && self.version >= other.version
    }
}

impl foca::BroadcastHandler<PeerIdentity> for NewsHandler {
    type Key = NewsKey;
    type Error = DecodeError;

    fn receive_item(
        &mut self,
        data: &[u8],
        sender: Option<&PeerIdentity>,
    ) -> Result<Option<NewsKey>, DecodeError> {
        let summary: FactSummary = decode(Bytes::copy_from_slice(data))?;
        let known = self.newest.get(&summary.key);
        if known.is_some_and(|version| *version >= summary.version) {
            return Ok(None);
        }
        // With a full table or queue, the announcement is dropped and not remembered. The exchange of digests finds the fact.
        if known.is_none() && self.newest.len() >= limits::MAX_FACTS {
            return Ok(None);
        }
        let news = NewsKey { key: summary.key.clone(), version: summary.version };
        if let Some(sender) = sender
            && self.received.try_send(Announcement { from: sender.node, summary }).is_err()
        {
            return Ok(None);
        }
        self.newest.insert(news.key.clone(), news.version);
        Ok(Some(news))
    }
}

#[cfg(test)]
mod tests {
    use bytes::BufMut;
    use foca::{Codec, Header, Member, Message, State};
    use kvorum_ring::NodeId;

    use super::{CodecError, MsgpackCodec, PeerIdentity};

    fn identity(node: u128) -> PeerIdentity {
        PeerIdentity {
            node: NodeId(node),
            address: "[2001:db8::1]:7400".parse().unwrap(),
            renewal: 1 << 40,
        }
    }

    #[test]
    fn every_message_reads_back_and_leaves_what_follows_it() {
        let messages = [
            Message::Ping(7),
            Message::Ack(255),
            Message::PingReq { target: identity(3), probe_number: 1 },
            Message::IndirectPing { origin: identity(3), probe_number: 1 },
            Message::IndirectAck { target: identity(3), probe_number: 1 },
            Message::ForwardedAck { origin: identity(3), probe_number: 1 },
            Message::Announce,
            Message::Feed,
            Message::Gossip,
            Message::Broadcast,
            Message::TurnUndead,
        ];
        let mut codec = MsgpackCodec::default();
        for message in messages {
            let header = Header { src: identity(1), src_incarnation: 9, dst: identity(2), message };
            let mut packet = Vec::new();
            codec.encode_header(&header, &mut packet).unwrap();
            packet.extend_from_slice(b"tail");
            let mut rest = packet.as_slice();
            assert_eq!(codec.decode_header(&mut rest), Ok(header));
            assert_eq!(rest, b"tail");
        }
    }

    #[test]
    fn a_member_that_does_not_fit_leaves_the_packet_untouched() {
        let mut codec = MsgpackCodec::default();
        let member = Member::new(identity(1), u16::MAX, State::Suspect);
        let mut packet = Vec::new();
        codec.encode_member(&member, &mut packet).unwrap();
        assert_eq!(codec.decode_member(packet.as_slice()), Ok(member.clone()));

        let mut short = Vec::with_capacity(8).limit(packet.len() - 1);
        assert_eq!(codec.encode_member(&member, &mut short), Err(CodecError::Full));
        assert!(short.get_ref().is_empty());
    }
}
