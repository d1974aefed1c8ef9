//! A model of the cluster metadata: revocations, and the buckets of a release without the catalog.
//!
//! An entry spreads from node to node over the links that are not cut, independently of the catalog. It is durable at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_gossip::FactSet;
use kvorum_node::access::{AccessTokens, Shown};
use kvorum_node::catalog::{Catalog, DEFAULT_BUCKET, Gossiped, TokenRevocation};
use kvorum_node::engine::{ClusterView, Input};
use kvorum_node::epoch::{CatalogPhase, Epoch};
use kvorum_protocol::{BucketSettings, ShownToken, TokenId, Versioning};

use super::admin::{IMPORTED_SETTINGS, access_token, bucket_name, settings_of};
use super::{CatalogRun, Event};
use crate::checkers::p33_catalog;

/// The mean delay of an entry from one node to another.
const GOSSIP_US: u64 = 2_000;

/// The interval at which a node tries again to reach a peer.
const RETRY_US: u64 = 400_000;

/// What a node knows of bucket 0 from an earlier release. A later state replaces an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum OldBucket {
    #[default]
    Unknown,
    Created,
    Versioned,
}

/// One node's metadata.
#[derive(Debug, Default)]
pub(super) struct Metadata {
    pub(super) is_upgraded: bool,
    old_bucket: OldBucket,
    /// The entries about stores, once the node has saved them.
    pub(super) saved_stores: Option<FactSet>,
    pub(super) revocations: BTreeMap<TokenId, TokenRevocation>,
    /// For the checker: every token whose revocation it has received.
    revoked: BTreeSet<u64>,
}

impl Metadata {
    pub(super) fn first(is_upgraded: bool, is_first_node: bool) -> Self {
        let old_bucket =
            if is_upgraded && is_first_node { OldBucket::Created } else { OldBucket::Unknown };
        Self { is_upgraded, old_bucket, ..Self::default() }
    }

    pub(super) fn has_versioning(&self) -> bool {
        self.old_bucket == OldBucket::Versioned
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
        let settings = settings_of(0, IMPORTED_SETTINGS);
        let old = match metadata.old_bucket {
            OldBucket::Unknown => None,
            OldBucket::Created => Some(settings),
            OldBucket::Versioned => Some(settings.with_versioning(Versioning::Enabled)),
        };
        let old = old.map(|settings| (bucket_name(0), settings));
        view.buckets = Arc::new(old.into_iter().chain([default]).collect());
        view.tokens.revocations = Arc::new(metadata.revocations.clone());
        Arc::new(view)
    }

    /// Tells a node's engine of its metadata, after dropping the revocations that its catalog has made obsolete.
    pub(super) fn show_metadata(&mut self, number: u16) {
        let Some(view) = self.view_of(number) else { return };
        let node = self.node(number);
        if let Some(catalog) = &view.catalog {
            let planted = node.options.planted;
            node.metadata.revocations.retain(|id, it| !it.is_obsolete(*id, catalog, planted));
        }
        self.give(number, Input::View(self.gossiped_view(number, &view.epoch)));
        self.check_revocations(number);
    }

    /// Shows a node every token whose revocation it has received. It must refuse them all.
    fn check_revocations(&mut self, number: u16) {
        let Some(view) = self.view_of(number) else { return };
        let (tokens, now) = (AccessTokens(view.tokens.clone()), self.now_at(number));
        let node = &self.nodes[usize::from(number)];
        let engine = &node.process.as_ref().expect("it has a view").engine;
        // The same two checks as for a client's request.
        let is_admitted = |id: &u64| {
            let token = ShownToken::from(&access_token(TokenId(*id)));
            tokens.admit(Shown::Nothing, &token, now.wall_ms).is_ok()
                && engine.check_token_is_current(now, TokenId(*id)).is_ok()
        };
        let revoked = &node.metadata.revoked;
        let admitted = revoked.iter().copied().filter(is_admitted).collect();
        let checked = p33_catalog::check_revoked(revoked, &admitted);
        self.report(checked, Some(number));
    }

    /// Revokes a token at a node that has it in its catalog.
    pub(super) fn revoke(&mut self, number: u16, id: TokenId) {
        let entry = self.view_of(number).and_then(|view| view.tokens.entries.get(&id).cloned());
        let Some(entry) = entry else { return };
        let revocation = TokenRevocation {
            revoked_at_ms: self.now_at(number).wall_ms,
            revision: entry.revision,
        };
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

    /// Spreads bucket 0 from a node that has it and may still change it.
    pub(super) fn gossip_bucket(&mut self, number: u16, enables_versioning: bool) {
        let may_change = |view: Arc<ClusterView>| view.gossiped == Gossiped::Changing;
        if !self.view_of(number).is_some_and(may_change) {
            return;
        }
        let old_bucket = &mut self.node(number).metadata.old_bucket;
        if enables_versioning && *old_bucket == OldBucket::Created {
            *old_bucket = OldBucket::Versioned;
            self.show_metadata(number);
            self.pump(number);
        }
        self.spread_from(number);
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
        let (old_bucket, revocations) = (sender.old_bucket, sender.revocations.clone());
        let receiver = &mut self.node(to).metadata;
        receiver.old_bucket = receiver.old_bucket.max(old_bucket);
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
