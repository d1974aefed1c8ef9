//! The initial cluster state of a scale run, known to all nodes. The last node is a member without partitions.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_gossip::facts::NodeAddresses;
use kvorum_gossip::{Fact, FactKey, FactSet, FactVersion, MemberFact, Seed};
use kvorum_node::catalog::{Gossiped, TokenTable};
use kvorum_node::engine::{ClusterView, MemberView};
use kvorum_node::epoch::{Epoch, encode_layout};
use kvorum_protocol::message::Features;
use kvorum_protocol::{BucketSettings, ContextKeys};
use kvorum_ring::{
    Layout, LayoutInput, Member, NodeId, PartitionCount, ReplicationClass, Weight, Zone,
};

const BUCKET: &str = "default";

pub(super) struct Bootstrap {
    /// All members, ascending by id.
    pub(super) seeds: Vec<Seed>,
    pub(super) view: Arc<ClusterView>,
    pub(super) facts: FactSet,
    /// The encoded next layout, in which the last member owns partitions too.
    pub(super) grown: Bytes,
}

pub(super) fn id_of(node: usize) -> NodeId {
    NodeId((node as u128 + 1) << 64 | 0x5eed)
}

pub(super) fn node_of(id: NodeId) -> usize {
    (id.0 >> 64) as usize - 1
}

/// A store id whose encoding is as long as that of a random one.
pub(super) fn store_of(id: NodeId) -> u128 {
    !id.0
}

impl Bootstrap {
    /// A cluster of at least two nodes, with the default number of partitions.
    pub(super) fn new(nodes: usize) -> Bootstrap {
        let address = |node| SocketAddr::from((Ipv4Addr::from(0x0a00_0001 + node as u32), 7_400));
        let seeds: Vec<Seed> =
            (0..nodes).map(|node| Seed { node: id_of(node), address: address(node) }).collect();
        let initial_members = &seeds[..nodes - 1];
        let layout = Arc::new(plan(initial_members, None));
        let grown = encode_layout(&plan(&seeds, Some(&layout)));
        let stores = initial_members.iter().map(|seed| (seed.node, store_of(seed.node))).collect();
        let bucket = (BUCKET.parse().expect("a name"), BucketSettings::default());
        let view = ClusterView {
            cluster_name: "simulated".to_owned(),
            members: seeds.iter().map(member).map(member_view).collect(),
            gone: Vec::new(),
            epoch: Arc::new(Epoch { stores, ..Epoch::first(layout) }),
            catalog: None,
            gossiped: Gossiped::Changing,
            buckets: Arc::new(BTreeMap::from([bucket])),
            tokens: TokenTable::default(),
            context_keys: ContextKeys { current: [7; 32], previous: None },
        };
        Bootstrap { facts: facts(&seeds), seeds, view: Arc::new(view), grown }
    }
}

fn plan(members: &[Seed], previous: Option<&Layout>) -> Layout {
    let input = LayoutInput {
        lineage: 0,
        version: previous.map_or(1, |previous| previous.name().version + 1),
        partitions: PartitionCount::default(),
        classes: vec![ReplicationClass::default()],
        members: members.iter().map(|seed| Member::new(seed.node)).collect(),
    };
    Layout::plan(input, previous).expect("no more members than a layout can have")
}

fn member(seed: &Seed) -> MemberFact {
    let name = format!("n{}", node_of(seed.node) + 1);
    let addresses = NodeAddresses::from_base(seed.address);
    let mut member =
        MemberFact::new(seed.node, name, addresses, Zone::default(), Weight::default());
    member.features = Features::KNOWN;
    member
}

fn member_view(member: MemberFact) -> MemberView {
    MemberView {
        id: member.id,
        name: member.name,
        zone: member.zone,
        weight: member.weight,
        features: member.features,
        peer_addr: member.addresses.peers,
        client_addr: member.addresses.clients,
        admin_addr: member.addresses.admin,
    }
}

/// The cluster metadata: each member, its store id, and the bucket.
fn facts(seeds: &[Seed]) -> FactSet {
    let mut facts = FactSet::default();
    let bucket = BucketSettings::default().to_bytes();
    facts.merge(Fact::new(FactKey::bucket(BUCKET), FactVersion::DERIVED, bucket));
    for seed in seeds {
        let (node, version) = (seed.node, FactVersion { lamport: 1, node: seed.node });
        facts.merge(Fact::new(FactKey::member(node), version, member(seed).encode()));
        facts.merge(Fact::new(FactKey::store(node, store_of(node)), version, Bytes::new()));
    }
    facts
}
