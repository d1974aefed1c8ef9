//! Builds the engine's view from the cluster metadata, and maintains this node's member entry.

use std::sync::Arc;

use kvorum_gossip::{FactKey, FactKind, FactSet, Facts, MemberFact};
use kvorum_protocol::{BucketName, BucketSettings, ContextKeys};

use crate::config::{Config, MemberConfig};
use crate::engine::{ClusterView, MemberView};
use crate::epoch::Epoch;
use crate::lost_stores;
use crate::runtime::cluster::{catalog, tokens};

/// This node's member entry. Unlike an entry that a peer derives, it lists the supported features.
pub(crate) fn own_member(config: &Config) -> MemberFact {
    let mut member = member_metadata(config.me());
    member.features = config.features();
    member
}

/// Writes this node's member entry unless it is up to date, and returns whether it did. A written entry supersedes those that peers derive
/// from their settings, which may have an old address.
pub(super) fn write_own_member(config: &Config, facts: &mut Facts) -> bool {
    let key = FactKey::member(config.node.id);
    let mut right = own_member(config);
    if let Some(held) = facts.set().get(&key)
        && let Ok(member) = MemberFact::decode(&held.body)
    {
        right = right.with_surplus_of(&member);
        if member == right && held.version.node == config.node.id {
            return false;
        }
    }
    let written = facts.write(key, right.encode()).is_some();
    if !written {
        tracing::error!("cannot update this node's member entry: the cluster metadata is full");
    }
    written
}

/// Builds the view for an epoch, without the catalog and skipping unreadable entries. Epoch 0 was not voted on, so its stores come from the metadata.
pub(super) fn build(
    cluster_name: &str,
    facts: &FactSet,
    context_keys: &ContextKeys,
    epoch: &Arc<Epoch>,
) -> ClusterView {
    let members =
        facts.of_kind(FactKind::MEMBER).filter_map(|fact| readable(MemberFact::decode(&fact.body)));
    // The entries' names are the node ids, so they are in ascending order already.
    let (gone, members) = members.map(member_view).partition(|it| epoch.gone.contains(&it.id));
    let buckets = facts.of_kind(FactKind::BUCKET).filter_map(|fact| {
        let name = readable(BucketName::from_bytes(fact.key.name.clone()))?;
        let settings = readable(BucketSettings::from_bytes(fact.body.clone()))?;
        // An earlier release stores the revision of settings that a client has copied from another cluster.
        Some((name, BucketSettings { revision: None, ..settings }))
    });
    let first = || Epoch { stores: lost_stores::only(facts), ..Epoch::first(epoch.layout.clone()) };
    ClusterView {
        cluster_name: cluster_name.to_owned(),
        members,
        gone,
        epoch: if epoch.number == 0 { Arc::new(first()) } else { epoch.clone() },
        catalog: None,
        gossiped: catalog::gossiped(facts, epoch),
        buckets: Arc::new(buckets.collect()),
        tokens: tokens::gossiped_tokens(facts),
        context_keys: context_keys.clone(),
    }
}

fn readable<T, E: std::fmt::Display>(decoded: Result<T, E>) -> Option<T> {
    decoded.inspect_err(|error| tracing::warn!(%error, "ignoring unreadable metadata")).ok()
}

pub(super) fn member_metadata(member: &MemberConfig) -> MemberFact {
    let MemberConfig { id, name, addresses, zone, weight } = member.clone();
    MemberFact::new(id, name, addresses, zone, weight)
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
