//! Connects the engine's catalog to the cluster metadata: records that a cluster has yet to get one, and drops the entries that it replaces.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_gossip::{Fact, FactKey, FactKind, FactSet, FactVersion, FactsMessage, MemberFact};
use kvorum_protocol::message::Features;
use kvorum_ring::NodeId;

use crate::catalog::{Catalog, Gossiped};
use crate::epoch::{CatalogPhase, Epoch};
use crate::runtime::cluster::{Cluster, tokens};

/// Whether this node's metadata was saved by a release without the catalog. A node lists its features in its own member entry.
pub(super) fn is_from_earlier_release(saved: &FactSet, me: NodeId) -> bool {
    let own = saved.body(&FactKey::member(me)).and_then(|body| MemberFact::decode(body).ok());
    !saved.is_empty() && own.is_none_or(|own| !own.features.contains(Features::CATALOG))
}

/// Whether the buckets and tokens of a node without a catalog are those of the metadata.
pub(super) fn gossiped(facts: &FactSet, epoch: &Epoch) -> Gossiped {
    let mut entries = facts.of_kind(FactKind::BUCKET).chain(facts.of_kind(FactKind::TOKEN));
    let has_written = entries.any(|fact| fact.version != FactVersion::DERIVED);
    match epoch.catalog {
        CatalogPhase::Frozen => Gossiped::Frozen,
        CatalogPhase::Absent if has_written || facts.get(&FactKey::gossiped()).is_some() => {
            Gossiped::Changing
        }
        CatalogPhase::Absent | CatalogPhase::Active => Gossiped::No,
    }
}

/// Whether the catalog has replaced an entry.
fn is_obsolete(fact: &Fact, catalog: &Catalog) -> bool {
    match fact.key.kind {
        FactKind::BUCKET | FactKind::TOKEN | FactKind::TOKEN_SCOPE => true,
        FactKind::DROPPED | FactKind::GOSSIPED => true,
        FactKind::REVOCATION => tokens::revocation_of(fact)
            .is_some_and(|(id, revocation)| revocation.is_obsolete(id, catalog, None)),
        _ => false,
    }
}

impl Cluster {
    /// Records that a release without the catalog has run in this cluster. It then gets one only when the operator finishes the upgrade.
    pub(super) fn note_earlier_release(&mut self) {
        let is_noted = self.facts.set().get(&FactKey::gossiped()).is_some();
        if self.view.epoch.catalog == CatalogPhase::Absent && !is_noted {
            self.facts.write(FactKey::gossiped(), Bytes::new());
        }
    }

    /// Call when the engine has adopted this catalog, which is then on disk.
    pub(crate) fn adopt_catalog(&mut self, catalog: Arc<Catalog>) {
        if self.facts.retain(|fact| !is_obsolete(fact, &catalog)) {
            self.generation += 1;
        }
        self.catalog = Some(catalog);
        self.show_view(&self.view.epoch.clone());
        self.settle();
    }

    /// Removes the entries that a peer still has only because its catalog lags.
    pub(super) fn without_obsolete(&self, mut message: FactsMessage) -> FactsMessage {
        if let (FactsMessage::Bodies { facts }, Some(catalog)) = (&mut message, &self.catalog) {
            facts.retain(|fact| !is_obsolete(fact, catalog));
        }
        message
    }
}
