//! Follows and checks the epochs and catalogs that the nodes of a catalog run adopt.

use std::sync::Arc;

use kvorum_node::catalog::{Catalog, Update};
use kvorum_node::epoch::{CatalogPhase, Epoch};
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_protocol::{BucketName, BucketSettings, TokenId};
use kvorum_ring::NodeId;

use super::admin::{IMPORTED_SETTINGS, settings_in};
use super::gossip::valid_tokens;
use super::node::Process;
use super::versions::keeps_versions;
use super::{CatalogRun, Local};
use crate::checkers::p33_catalog::State;
use crate::plan::CatalogMoment;
use crate::reached::Rare;
use crate::violation::{Property, Violation};

pub(super) fn has_closed_bucket(catalog: &Catalog) -> bool {
    catalog.buckets.values().any(|settings| settings.revision.is_some_and(|it| it.is_closed))
}

impl CatalogRun<'_> {
    pub(super) fn knows_closed_bucket(&self, node: u16) -> bool {
        self.view_of(node)
            .is_some_and(|view| view.catalog.as_deref().is_some_and(has_closed_bucket))
    }

    /// Records the catalog that a node can derive from a peer's frame, whether or not it can save it.
    pub(super) fn note_announcement(&mut self, node: u16, from: NodeId, frame: &PeerFrame) {
        let PeerMessage::Edits { catalog: update } = &frame.message else { return };
        let (Some(view), now_ns) = (self.view_of(node), self.now_ns()) else { return };
        let Some(adopted) = &view.catalog else { return };
        if frame.epoch != view.epoch.number || view.epoch.gone.contains(&from) {
            return;
        }
        let announced = &mut self.process(node).expect("it has a view").announced;
        let newest = announced.last().map(|(_, catalog)| catalog);
        let known = newest.filter(|it| it.position.revision > adopted.position.revision);
        let catalog = update.applied_to(Some(known.unwrap_or(adopted)));
        announced.extend(catalog.map(|catalog| (now_ns, catalog)));
    }

    /// Checks that a stalled node refuses the tokens whose revocation it has learned, but cannot adopt.
    pub(super) fn check_stalled_tokens(&self, node: u16) -> Result<(), Violation> {
        let (process, now) = (&self.nodes[usize::from(node)].process, self.now_at(node));
        let Some(Process { engine, announced, .. }) = process else { return Ok(()) };
        let (Some(adopted), Some((_, learned))) = (&engine.view().catalog, announced.last()) else {
            return Ok(());
        };
        if learned.position.revision <= adopted.position.revision || !engine.is_stalled_behind(now)
        {
            return Ok(());
        }
        let is_revoked = |id: &TokenId| valid_tokens(learned).all(|valid| valid != *id);
        let mut revoked = valid_tokens(adopted).filter(is_revoked);
        let accepted = revoked.find(|id| engine.check_token_is_current(now, *id).is_ok());
        Property::P33.check(accepted.is_none(), || {
            format!(
                "a stalled node accepts {accepted:?}, although it has learned of its revocation"
            )
        })
    }

    pub(super) fn adopt_epoch(&mut self, node: u16, epoch: &Arc<Epoch>) {
        self.has_had_single_member |= epoch.layout.members().len() == 1;
        self.log(Some(node), || format!("adopts epoch {}: {:?}", epoch.number, epoch.told_phase()));
        if epoch.number > self.epoch.number {
            let before = std::mem::replace(&mut self.epoch, epoch.clone());
            if epoch.since != before.since && epoch.target().is_some() {
                self.fire_triggers(CatalogMoment::Copying, node);
            } else if epoch.since != before.since && epoch.former().is_some() {
                self.fire_triggers(CatalogMoment::Switched, node);
            }
        }
        if node == 0 && epoch.number > 0 && epoch.catalog != CatalogPhase::Active {
            // The others learn of the bucket from the earlier release as late as possible.
            self.spread_from(0);
        }
        if epoch.gone.contains(&self.node(node).id) {
            self.node(node).is_off = true;
            return self.crash(node);
        }
        let moved_ns = self.now_ns() + u64::from(self.plan.phase_us) * 1_000;
        self.schedule_local(node, moved_ns, Local::FragmentsMoved(epoch.since));
        self.show_metadata(node);
    }

    pub(super) fn adopt_catalog(&mut self, node: u16, catalog: &Arc<Catalog>) {
        let revision = catalog.position.revision;
        let tokens = valid_tokens(catalog).map(|id| id.0).collect();
        let state = State { buckets: settings_in(&catalog.buckets), tokens };
        self.log(Some(node), || format!("adopts revision {revision}: {state:?}"));
        let newest = self.history.newest();
        if revision > newest + 1 && self.ending.end_recovery() {
            return self.report(self.check_recovered(node, catalog), Some(node));
        }
        let checked =
            self.check_catalog(catalog, &state).and_then(|()| self.history.adopt(revision, state));
        let removed = match checked {
            Ok(removed) => removed,
            Err(violation) => return self.report(Err(violation), Some(node)),
        };
        for bucket in removed {
            self.reached.mark(Rare::CatalogBucketRemoved);
            self.report(self.check_removal(bucket), Some(node));
            self.keys.note_removal(bucket, self.schedule.now_ns());
        }
        if revision > newest {
            self.report(self.check_creations(catalog), Some(node));
            self.follow_deletions(catalog);
            self.catalogs.insert(revision, catalog.clone());
            self.adopted_ns.insert(revision, self.now_ns());
            self.fire_triggers(CatalogMoment::Chosen, node);
        }
        self.show_metadata(node);
    }

    /// Checks what the history does not see: all fields of a catalog, and the first one of an upgraded cluster.
    fn check_catalog(&self, catalog: &Arc<Catalog>, state: &State) -> Result<(), Violation> {
        let known = self.catalogs.get(&catalog.position.revision);
        Property::P33.check(known.is_none_or(|known| known == catalog), || {
            format!("one revision is both {known:?} and {catalog:?}")
        })?;
        let is_imported = self.plan.upgraded && self.catalogs.is_empty();
        Property::P33
            .check(!is_imported || state.buckets.get(&0) == Some(&IMPORTED_SETTINGS), || {
                "the catalog lacks a bucket from before the upgrade".to_owned()
            })?;
        let was_enabled = self.nodes.iter().any(|node| node.metadata.has_versioning());
        Property::P33.check(!is_imported || keeps_versions(catalog, 0) == was_enabled, || {
            "the catalog does not have the versioning from before the upgrade".to_owned()
        })
    }

    /// A new bucket has a later creation time than all before it, whatever the clocks show. Its S3 configuration is stored under that time.
    fn check_creations(&self, catalog: &Catalog) -> Result<(), Violation> {
        let created_ms = |settings: &BucketSettings| Some(settings.state?.created_ms);
        let is_new = |name: &BucketName| name.generation() == Some(catalog.position.revision);
        let new = catalog.buckets.iter().find(|(name, _)| is_new(name));
        let Some(new_ms) = new.and_then(|(_, settings)| created_ms(settings)) else {
            return Ok(());
        };
        let earlier = self.catalogs.values().flat_map(|earlier| earlier.buckets.values());
        let latest_ms = earlier.filter_map(created_ms).max();
        Property::P33.check(latest_ms < Some(new_ms), || {
            format!("a bucket is created at {new_ms} ms, after one at {latest_ms:?}")
        })
    }

    /// A forced recovery keeps every chosen edit that the survivor has accepted. It may also keep one that was not chosen.
    fn check_recovered(&self, survivor: u16, recovered: &Catalog) -> Result<(), Violation> {
        let mut accepted = self.nodes[usize::from(survivor)].accepted.clone();
        // The recovery itself is a snapshot.
        accepted.retain(|update| matches!(update, Update::Edits { .. }));
        let mut candidates: Vec<Arc<Catalog>> = Vec::new();
        for (revision, catalog) in &self.catalogs {
            let before = self.catalogs.get(&(revision - 1));
            let has_made_it = |update: &Update| update.applied_to(before).as_ref() == Some(catalog);
            if accepted.iter().any(has_made_it) {
                candidates.clear();
            }
            candidates.push(catalog.clone());
            candidates
                .extend(accepted.iter().filter_map(|update| update.applied_to(Some(catalog))));
        }
        let is_recovered =
            |it: &Arc<Catalog>| it.buckets == recovered.buckets && it.tokens == recovered.tokens;
        Property::P33.check(candidates.iter().any(is_recovered), || {
            format!("a forced recovery has dropped an edit that its node knew: {recovered:?}")
        })
    }
}
