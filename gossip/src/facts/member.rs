//! A member's metadata: the body of a [`crate::facts::FactKind::MEMBER`] fact.

use std::net::SocketAddr;

use bytes::Bytes;
use kvorum_protocol::codec::{self, DecodeError, Reader, Surplus, Wire, Writer};
use kvorum_protocol::message::Features;
use kvorum_ring::{Member, NodeId, Weight, Zone};

/// Where a node is reached. Host names are stored as given and resolved for each connection, because their addresses may change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeAddresses {
    /// `host:port` for other nodes, over UDP.
    pub peers: String,
    /// `host:port` for clients, over TCP and UDP.
    pub clients: String,
    /// `host:port` for administration; reserved.
    pub admin: String,
}

impl NodeAddresses {
    /// The three addresses of a node whose ports follow each other from `base`: peers, clients, admin.
    pub fn from_base(base: SocketAddr) -> NodeAddresses {
        let at = |offset: u16| {
            SocketAddr::new(base.ip(), base.port().saturating_add(offset)).to_string()
        };
        NodeAddresses { peers: at(0), clients: at(1), admin: at(2) }
    }
}

/// One member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MemberFact {
    /// The node.
    pub id: NodeId,
    /// Its human-readable name, such as `n1`.
    pub name: String,
    /// Where it is reached.
    pub addresses: NodeAddresses,
    /// Its failure domain.
    pub zone: Zone,
    /// Its share of partitions relative to the other members.
    pub weight: Weight,
    /// The optional features that the member reported at its last startup. Omitted when empty, so that all releases derive the same fact
    /// from the same settings. Older releases preserve the unknown field, so a downgraded node still appears to support these features.
    pub features: Features,
    surplus: Surplus,
}

impl MemberFact {
    /// Creates a member with no unknown fields.
    pub fn new(
        id: NodeId,
        name: String,
        addresses: NodeAddresses,
        zone: Zone,
        weight: Weight,
    ) -> MemberFact {
        let (features, surplus) = (Features::NONE, Surplus::NONE);
        MemberFact { id, name, addresses, zone, weight, features, surplus }
    }

    /// The same member with the unknown fields of another state of the fact.
    pub fn with_surplus_of(self, other: &MemberFact) -> MemberFact {
        MemberFact { surplus: other.surplus.clone(), ..self }
    }

    /// The fields that the layout planner needs.
    pub fn placement(&self) -> Member {
        Member { id: self.id, zone: self.zone.clone(), weight: self.weight }
    }

    /// The encoding, which is the body of the fact.
    pub fn encode(&self) -> Bytes {
        codec::encode(self)
    }

    /// Decodes what [`MemberFact::encode`] of this or a later version wrote.
    ///
    /// # Errors
    /// [`DecodeError`] when the bytes are not a member.
    pub fn decode(body: &[u8]) -> Result<MemberFact, DecodeError> {
        codec::decode(Bytes::copy_from_slice(body))
    }
}

/// `[id, name, peers, clients, admin, zone, weight, features, ...]`.
impl Wire for MemberFact {
    fn write(&self, writer: &mut Writer<'_>) {
        let has_more = self.features != Features::NONE || self.surplus.count() > 0;
        writer.array(7 + u32::from(has_more) + self.surplus.count());
        self.id.write(writer);
        writer.text(&self.name);
        writer.text(&self.addresses.peers);
        writer.text(&self.addresses.clients);
        writer.text(&self.addresses.admin);
        writer.text(self.zone.as_str());
        writer.uint(u64::from(self.weight.get()));
        if has_more {
            self.features.write(writer);
        }
        writer.encoded(self.surplus.encoded());
    }

    fn read(reader: &mut Reader) -> Result<MemberFact, DecodeError> {
        let mut fields = reader.open()?;
        let (id, name) = (reader.field(&mut fields)?, reader.field(&mut fields)?);
        let peers = reader.field(&mut fields)?;
        let clients = reader.field(&mut fields)?;
        let admin = reader.field(&mut fields)?;
        let addresses = NodeAddresses { peers, clients, admin };
        let zone: String = reader.field(&mut fields)?;
        let zone = zone.parse().map_err(|_| DecodeError::OutOfRange)?;
        let weight = reader.field(&mut fields)?;
        let weight = Weight::new(weight).map_err(|_| DecodeError::OutOfRange)?;
        let features = reader.field_or(&mut fields, || Features::NONE)?;
        let surplus = reader.close_keeping(fields)?;
        Ok(MemberFact { id, name, addresses, zone, weight, features, surplus })
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::Features;
    use kvorum_ring::{NodeId, Weight, Zone};

    use super::{MemberFact, NodeAddresses};

    #[test]
    fn a_member_of_a_newer_version_keeps_its_new_fields_when_an_older_node_rewrites_it() {
        let addresses = NodeAddresses::from_base("10.0.0.1:7400".parse().unwrap());
        assert_eq!(addresses.clients, "10.0.0.1:7401");
        let member =
            MemberFact::new(NodeId(7), "n1".into(), addresses, Zone::default(), Weight::default());
        let mut newer = member.encode().to_vec();
        assert_eq!(newer[0], 0x97, "nothing is written of features that it does not have");
        newer[0] = 0x99;
        newer.extend([5, 0xc3]);

        let mut read = MemberFact::decode(&newer).unwrap();
        assert_eq!((read.id, read.name.as_str()), (member.id, "n1"));
        assert_eq!(read.features, Features(5));
        read.name = "n2".into();
        let written = read.encode();
        assert_eq!((written[0], &written[written.len() - 2..]), (0x99, &[5, 0xc3][..]));
    }
}
