//! A model of the cluster metadata: revocations, and the buckets of a release without the catalog.
//!
//! An entry spreads from node to node over the links that are not cut, independently of the catalog. It is durable at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_node::catalog::{Catalog, DEFAULT_BUCKET, Gossiped, TokenRevocation};
use kvorum_node::engine::{ClusterView, Input};
use kvorum_node::epoch::{CatalogPhase, Epoch};
use kvorum_protocol::{BucketSettings, TokenId};

use super::admin::{IMPORTED_SETTINGS, bucket_name, settings_of};
use super::{CatalogRun, Event};
use crate::checkers::p33_catalog;

/// The mean delay of an entry from one node to another.
const GOSSIP_US: u64 = 2_000;

/// The interval at which a node tries again to reach a peer.
const RETRY_US: u64 = 400_000;

/// One node's metadata.
#[derive(Debug, Default)]
pub(super) struct Metadata {
    is_upgraded: bool,
    /// Whether it has bucket 0 from an earlier release.
    has_old_bucket: bool,
    pub(super) revocations: BTreeMap<TokenId, TokenRevocation>,
    /// For the checker: every token whose revocation it has received.
    revoked: BTreeSet<u64>,
}

impl Metadata {
    pub(super) fn first(is_upgraded: bool, is_first_node: bool) -> Self {
        Self { is_upgraded, has_old_bucket: is_upgraded && is_first_node, ..Self::default() }
    }
}

impl CatalogRun<'_> {
    /// The view that a node's runtime derives from its metadata.
    pub(super) fn gossiped_view(&self, number: u16, epoch: &Arc<Epoch>) -> Arc<ClusterView> {
        let metadata = &self.nodes[usize::from(number)].metadata;
        let mut view = self.first_view.with_epoch(epoch.clone());
        view.gossiped = match epoch.catalog {
            CatalogPhase::Frozen => Gossiped::Frozen,
            CatalogPhase::Absent if metadata.is_upgraded => Gossiped::Changing,
            CatalogPhase::Absent | CatalogPhase::Active => Gossiped::No,
        };
        let default = (DEFAULT_BUCKET.parse().expect("a name"), BucketSettings::default());
        let old =
            metadata.has_old_bucket.then(|| (bucket_name(0), settings_of(0, IMPORTED_SETTINGS)));
        view.buckets = Arc::new(old.into_iter().chain([default]).collect());
        view.tokens.revocations = Arc::new(metadata.revocations.clone());
        Arc::new(view)
    }

    /// Tells a node's engine of its metadata, after dropping the revocations that its catalog has made obsolete.
    pub(super) fn show_metadata(&mut self, number: u16) {
        let Some(view) = self.view_of(number) else { return };
        let node = self.node(number);
        if let Some(catalog) = &view.catalog {
            let Metadata { revocations, revoked, .. } = &mut node.metadata;
            revocations.retain(|id, it| !it.is_obsolete(*id, catalog, node.options.planted));
            let valid = valid_tokens(catalog).filter(|id| !revocations.contains_key(id));
            let checked = p33_catalog::check_revoked(revoked, &valid.map(|id| id.0).collect());
            self.report(checked, Some(number));
        }
        self.give(number, Input::View(self.gossiped_view(number, &view.epoch)));
    }

    /// Revokes a token at a node that has it in its catalog.
    pub(super) fn revoke(&mut self, number: u16, id: TokenId) {
        let entry = self.view_of(number).and_then(|view| view.tokens.entries.get(&id).cloned());
        let Some(entry) = entry else { return };
        let revocation =
            TokenRevocation { revoked_at_ms: self.now().wall_ms, revision: entry.revision };
        self.add_revocation(number, id, revocation);
        self.show_metadata(number);
        self.spread_from(number);
    }

    fn add_revocation(&mut self, number: u16, id: TokenId, revocation: TokenRevocation) {
        self.log(Some(number), || format!("knows that token {} is revoked", id.0));
        let metadata = &mut self.node(number).metadata;
        metadata.revocations.insert(id, revocation);
        metadata.revoked.insert(id.0);
    }

    /// Sends a node's entries to all others.
    pub(super) fn spread_from(&mut self, from: u16) {
        let mut delays = self.stream(from.into());
        for to in (0..self.plan.nodes()).filter(|to| *to != from) {
            self.after_us(delays.exponential(0, GOSSIP_US), Event::Gossip { from, to });
        }
    }

    pub(super) fn gossip(&mut self, from: u16, to: u16) {
        if self.node(from).is_off || self.node(to).is_off {
            return;
        }
        if !self.is_linked(from, to) {
            return self.after_us(RETRY_US, Event::Gossip { from, to });
        }
        let sender = &self.node(from).metadata;
        let (has_old_bucket, revocations) = (sender.has_old_bucket, sender.revocations.clone());
        self.node(to).metadata.has_old_bucket |= has_old_bucket;
        for (id, revocation) in revocations {
            self.add_revocation(to, id, revocation);
        }
        self.show_metadata(to);
        self.pump(to);
    }
}

/// The tokens that a catalog does not list as revoked.
pub(super) fn valid_tokens(catalog: &Catalog) -> impl Iterator<Item = TokenId> {
    catalog.tokens.iter().filter(|(_, entry)| entry.revoked_at_ms.is_none()).map(|(id, _)| *id)
}
