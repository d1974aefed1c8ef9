//! A cluster metadata entry (name, version and body), and the summary by which nodes compare entries.

use std::fmt;

use bytes::Bytes;
use kvorum_protocol::codec::{DecodeError, Fields, Reader, Surplus, Wire, WireFields, Writer};
use kvorum_ring::NodeId;

use crate::limits;

/// The kind of thing that a fact describes. Numbers are pinned; unknown ones are kept.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FactKind(pub u16);

impl FactKind {
    /// A member of the cluster; the name is its node id in 16 bytes, the body a [`crate::facts::MemberFact`].
    pub const MEMBER: FactKind = FactKind(1);
    /// A bucket; the name is the bucket's, the body its settings as `protocol` encodes them.
    pub const BUCKET: FactKind = FactKind(2);
    /// A layout's body; the name is the layout's.
    pub const LAYOUT: FactKind = FactKind(3);
    /// Which layout the cluster began with; the name is empty, the body a layout's name.
    pub const CURRENT_LAYOUT: FactKind = FactKind(4);
    /// An access token; the name is its id in 8 bytes, the body its terms as `protocol` encodes them. Written once.
    pub const TOKEN: FactKind = FactKind(5);
    /// The revocation of an access token, under the token's name. It is a separate fact, so no write to the token can undo it. It is
    /// removed only once the catalog has recorded it.
    pub const REVOCATION: FactKind = FactKind(6);
    /// A member's current or former store. The name is the member's node id and the store's number, 16 bytes each. The body lists the
    /// numbers of the stores that this one replaced.
    pub const STORE: FactKind = FactKind(7);
    /// Records that this node has an epoch file. Name and body are empty. It is stored only locally and never sent.
    pub const KEPT: FactKind = FactKind(8);
    /// A certificate revocation list in DER. The name is the writer's node id and a digest of the first list under this name, 16 bytes
    /// each.
    pub const REVOCATION_LIST: FactKind = FactKind(9);
    /// The scope of an access token, under the token's name, as `protocol` encodes it. Written once.
    pub const TOKEN_SCOPE: FactKind = FactKind(10);
    /// The facts of deleted buckets that every node drops. The name is empty, and the body is a list of [`FactSummary`]. A node that misses
    /// one list brings its facts back, which is harmless: they say "deleted", and are listed again.
    pub const DROPPED: FactKind = FactKind(11);
    /// Whether a member is rebuilding its records. The name is its node id in 16 bytes. The body is empty if it is not.
    pub const REBUILDING: FactKind = FactKind(12);
    /// Records that a release without the catalog has run in the cluster, so that its buckets and tokens are facts. Name and body are empty.
    pub const GOSSIPED: FactKind = FactKind(13);
}

/// The name of a fact.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FactKey {
    /// The kind of thing that it describes.
    pub kind: FactKind,
    /// The name within its kind, at most [`limits::MAX_NAME_BYTES`] bytes.
    pub name: Bytes,
}

impl FactKey {
    /// The fact about a member.
    pub fn member(node: NodeId) -> FactKey {
        FactKey { kind: FactKind::MEMBER, name: Bytes::copy_from_slice(&node.to_bytes()) }
    }

    /// The fact about a bucket.
    ///
    /// # Panics
    /// When the name is longer than [`limits::MAX_NAME_BYTES`], which a bucket name's own type rules out.
    pub fn bucket(name: &str) -> FactKey {
        assert!(name.len() <= limits::MAX_NAME_BYTES, "a bucket name fits a fact's name");
        FactKey { kind: FactKind::BUCKET, name: Bytes::copy_from_slice(name.as_bytes()) }
    }

    /// The fact about an access token.
    pub fn token(id: u64) -> FactKey {
        FactKey { kind: FactKind::TOKEN, name: Bytes::copy_from_slice(&id.to_be_bytes()) }
    }

    /// The fact with an access token's scope.
    pub fn token_scope(id: u64) -> FactKey {
        FactKey { kind: FactKind::TOKEN_SCOPE, ..FactKey::token(id) }
    }

    /// The one fact of the kind [`FactKind::DROPPED`].
    pub fn dropped() -> FactKey {
        FactKey { kind: FactKind::DROPPED, name: Bytes::new() }
    }

    /// The one fact of the kind [`FactKind::GOSSIPED`].
    pub fn gossiped() -> FactKey {
        FactKey { kind: FactKind::GOSSIPED, name: Bytes::new() }
    }

    /// The fact that an access token is revoked.
    pub fn revocation(id: u64) -> FactKey {
        FactKey { kind: FactKind::REVOCATION, ..FactKey::token(id) }
    }

    /// The fact that `writer` creates with this certificate revocation list as its first body.
    pub fn revocation_list(writer: NodeId, list: &[u8]) -> FactKey {
        let name = [&writer.to_bytes()[..], &blake3::hash(list).as_bytes()[..16]].concat();
        FactKey { kind: FactKind::REVOCATION_LIST, name: name.into() }
    }

    /// The fact that says whether a member is rebuilding its records.
    pub fn rebuilding(node: NodeId) -> FactKey {
        FactKey { kind: FactKind::REBUILDING, ..FactKey::member(node) }
    }

    /// The fact about a member's store.
    pub fn store(node: NodeId, number: u128) -> FactKey {
        let name = [node.to_bytes(), number.to_be_bytes()].concat();
        FactKey { kind: FactKind::STORE, name: name.into() }
    }
}

impl WireFields for FactKey {
    const COUNT: u32 = 2;

    fn write_fields(&self, writer: &mut Writer<'_>) {
        self.kind.0.write(writer);
        writer.bytes(&self.name);
    }

    fn read_fields(reader: &mut Reader, fields: &mut Fields) -> Result<FactKey, DecodeError> {
        let kind = FactKind(reader.field(fields)?);
        let name: Bytes = reader.field(fields)?;
        if name.len() > limits::MAX_NAME_BYTES {
            return Err(DecodeError::OutOfRange);
        }
        // A copy, so that the name does not keep the received frame in memory.
        Ok(FactKey { kind, name: Bytes::copy_from_slice(&name) })
    }
}

/// `[kind, name]`.
impl Wire for FactKey {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(FactKey::COUNT);
        self.write_fields(writer);
    }

    fn read(reader: &mut Reader) -> Result<FactKey, DecodeError> {
        let mut fields = reader.open()?;
        let key = FactKey::read_fields(reader, &mut fields)?;
        reader.close(fields)?;
        Ok(key)
    }
}

/// A fact's version: a Lamport timestamp, with the writer as tie-breaker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FactVersion {
    /// One more than the highest that the writer had seen, at most [`limits::MAX_LAMPORT`].
    pub lamport: u64,
    /// The writer. Node 0 stands for facts that every node derives by itself from the same configuration.
    pub node: NodeId,
}

impl FactVersion {
    /// The version of facts that every node derives by itself. Any written fact is newer.
    pub const DERIVED: FactVersion = FactVersion { lamport: 0, node: NodeId(0) };
}

impl WireFields for FactVersion {
    const COUNT: u32 = 2;

    fn write_fields(&self, writer: &mut Writer<'_>) {
        writer.uint(self.lamport);
        self.node.write(writer);
    }

    fn read_fields(reader: &mut Reader, fields: &mut Fields) -> Result<FactVersion, DecodeError> {
        let (lamport, node) = (reader.field(fields)?, reader.field(fields)?);
        if lamport > limits::MAX_LAMPORT {
            return Err(DecodeError::OutOfRange);
        }
        Ok(FactVersion { lamport, node })
    }
}

/// BLAKE3 over a whole fact: name, version, body and the fields that this version does not know.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FactDigest(pub [u8; 32]);

impl fmt::Debug for FactDigest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            formatter,
            "digest-{:02x}{:02x}{:02x}{:02x}",
            self.0[0], self.0[1], self.0[2], self.0[3]
        )
    }
}

kvorum_protocol::wire_newtype!(FactDigest);

/// One state of one fact.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fact {
    /// The fact's kind and name.
    pub key: FactKey,
    /// The logical time of the write.
    pub version: FactVersion,
    /// Its content, at most [`limits::MAX_BODY_BYTES`]. Opaque here.
    pub body: Bytes,
    surplus: Surplus,
}

impl Fact {
    /// Creates a fact with no unknown fields.
    pub fn new(key: FactKey, version: FactVersion, body: impl Into<Bytes>) -> Fact {
        Fact { key, version, body: body.into(), surplus: Surplus::NONE }
    }

    /// Whether this state replaces `other`, a state of the same fact.
    ///
    /// This total order is the whole merge rule. Bodies decide only between equal versions, which a node that lost its disk can write
    /// twice. Without that, nodes with the two states would never agree.
    pub fn beats(&self, other: &Fact) -> bool {
        (self.version, &self.body, &self.surplus) > (other.version, &other.body, &other.surplus)
    }

    /// The digest by which two nodes compare their states of this fact.
    pub fn digest(&self) -> FactDigest {
        let mut encoded = Vec::with_capacity(self.body.len() + 64);
        self.write(&mut Writer::new(&mut encoded));
        FactDigest(*blake3::hash(&encoded).as_bytes())
    }

    /// Approximate bytes of the encoding.
    pub(crate) fn weight(&self) -> usize {
        self.key.name.len() + self.body.len() + self.surplus.encoded().len() + 48
    }
}

/// `[kind, name, lamport, node, body, ...]`.
impl Wire for Fact {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(FactKey::COUNT + FactVersion::COUNT + 1 + self.surplus.count());
        self.key.write_fields(writer);
        self.version.write_fields(writer);
        writer.bytes(&self.body);
        writer.encoded(self.surplus.encoded());
    }

    fn read(reader: &mut Reader) -> Result<Fact, DecodeError> {
        let mut fields = reader.open()?;
        let key = FactKey::read_fields(reader, &mut fields)?;
        let version = FactVersion::read_fields(reader, &mut fields)?;
        let body: Bytes = reader.field(&mut fields)?;
        if body.len() > limits::MAX_BODY_BYTES {
            return Err(DecodeError::OutOfRange);
        }
        let surplus = reader.close_keeping(fields)?;
        Ok(Fact { key, version, body: Bytes::copy_from_slice(&body), surplus })
    }
}

/// A fact's name, version and digest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FactSummary {
    /// The fact.
    pub key: FactKey,
    /// The version held.
    pub version: FactVersion,
    /// The digest of the whole state.
    pub digest: FactDigest,
}

/// `[kind, name, lamport, node, digest]`.
impl Wire for FactSummary {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(FactKey::COUNT + FactVersion::COUNT + 1);
        self.key.write_fields(writer);
        self.version.write_fields(writer);
        self.digest.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<FactSummary, DecodeError> {
        let mut fields = reader.open()?;
        let key = FactKey::read_fields(reader, &mut fields)?;
        let version = FactVersion::read_fields(reader, &mut fields)?;
        let digest = reader.field(&mut fields)?;
        reader.close(fields)?;
        Ok(FactSummary { key, version, digest })
    }
}
