//! Starts the catalog. Each way polls the members first, and then proposes an epoch.
//!
//! - **A new cluster** gets an empty catalog once all members are connected. A majority is enough only if a client creates a bucket or a
//!   token. Members that have lost their disks therefore wait for the one that still has the catalog, instead of denying its buckets. A
//!   sole member always waits for such a client, because it may have lost its disk and forgotten the nodes that had joined it.
//! - **A cluster that has lost its catalog,** but not its logs, gets a new one only when the operator asks for it. The old one may still be
//!   restored, and a new one would hide the records of its buckets.
//! - **An upgraded cluster** keeps buckets and tokens in gossip until the operator finishes the upgrade. A first epoch then freezes them.
//!   A second one imports them once **every** member reports the same, because a single member may have acknowledged a change.
//!
//! An operator who finishes an upgrade always needs every member. The command thus never starts a second catalog on nodes with new disks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kvorum_protocol::message::{
    ChangeAsk, ChangeRefusal, Features, LimitKind, MergeRule, OwnerCause,
};
use kvorum_protocol::{Request, RequestError, codec, limits as bounds};
use kvorum_ring::NodeId;

use crate::catalog::intent::{check_count, unavailable};
use crate::catalog::{Catalog, Update};
use crate::engine::catalog::barrier::ask_position;
use crate::engine::catalog::fail;
use crate::engine::epochs::paxos::Proposal;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::{ClusterView, random_number};
use crate::epoch::{CatalogPhase, Decree};
use crate::limits;
use crate::peer_message::{PeerMessage, PositionReport};

/// A digest of the catalog that a node would import.
pub(super) fn gossiped_digest(view: &ClusterView) -> [u8; 32] {
    blake3::hash(&codec::encode(&Catalog::imported(0, &view.buckets, &view.tokens))).into()
}

/// A floor above the keys of the deleted `consensus` buckets, whose tombstones the import drops unread. It stays below the next jump after
/// the loss of a majority.
fn imported_floor(view: &ClusterView) -> u64 {
    let mut buckets = view.buckets.values();
    if !buckets.any(|settings| settings.is_deleted() && settings.rule == MergeRule::Consensus) {
        return 0;
    }
    let losses = u64::from(view.epoch.consensus.unwrap_or(0));
    losses.saturating_mul(limits::REVISIONS_SKIPPED).saturating_add(limits::REVISIONS_SKIPPED / 2)
}

/// Takes the next step towards the catalog.
#[derive(Clone)]
pub(crate) struct StartCatalog {
    /// The request, if there is one.
    order: Option<ChangeAsk>,
    /// The request is for a client's bucket or token, so a majority may start a new cluster's catalog.
    is_for_edit: bool,
    deadline_ns: u64,
    awaited: BTreeSet<NodeId>,
    reports: BTreeMap<NodeId, PositionReport>,
}

impl StartCatalog {
    pub(crate) fn new(order: Option<ChangeAsk>, deadline_ns: u64) -> StartCatalog {
        StartCatalog {
            order,
            is_for_edit: false,
            deadline_ns,
            awaited: BTreeSet::new(),
            reports: BTreeMap::new(),
        }
    }

    /// For the first bucket or token.
    pub(crate) fn for_edit(order: ChangeAsk, deadline_ns: u64) -> StartCatalog {
        StartCatalog { is_for_edit: true, ..StartCatalog::new(Some(order), deadline_ns) }
    }

    /// The members that must answer.
    fn needed(&self, turn: &Turn<'_>) -> Result<BTreeSet<NodeId>, RequestError> {
        let members = turn.view.members.iter().map(|member| member.id);
        let reached: BTreeSet<NodeId> = members.filter(|node| turn.reaches(*node)).collect();
        if self.is_for_edit && !turn.view.uses_gossip() {
            return Ok(reached);
        }
        let (needed, got) = (turn.view.members.len() as u32, reached.len() as u32);
        if got < needed {
            return Err(RequestError::ChangeRefused {
                reason: ChangeRefusal::NoMajority { needed, got },
            });
        }
        turn.view.knows(Features::CATALOG).map(|()| reached)
    }

    fn ask(&mut self, turn: &mut Turn<'_>) -> Progress {
        for node in &self.awaited {
            ask_position(turn, *node);
        }
        let again_ms = turn.shrink.interval_ms(limits::ASK_AGAIN_MS);
        turn.wake_at(turn.now.after_ms(again_ms).min(self.deadline_ns));
        Progress::Waiting
    }

    /// The decree that the reports allow.
    fn decree(&self, turn: &Turn<'_>) -> Result<Decree, RequestError> {
        let (view, random) = (turn.view, random_number(turn.token.0, "catalog") as u32);
        let lost_by =
            self.reports.iter().find(|(_, it)| it.has_lost_catalog).map(|(node, _)| *node);
        let catalog = if view.uses_gossip() && self.order.is_some() {
            let bytes = view.tokens.entries.values().map(|entry| entry.bytes()).sum();
            check_count(LimitKind::TokenBytes, bytes, bounds::TOKENS_BYTES)?;
            None
        } else if view.epoch.catalog == CatalogPhase::Frozen {
            let digest = Some(gossiped_digest(view));
            if self.reports.values().any(|report| report.frozen != digest) {
                return Err(RequestError::DeadlineExceeded);
            }
            let mut catalog = Catalog::imported(random, &view.buckets, &view.tokens);
            catalog.floor = imported_floor(view);
            Some(catalog)
        } else if view.uses_gossip() || self.reports.values().any(|report| report.is_gossiped) {
            // Gossip will soon tell this node that the cluster is not new.
            return Err(RequestError::WrongLayout);
        } else if let Some(node) = lost_by.filter(|_| self.order.is_none() || self.is_for_edit) {
            return Err(unavailable(node, OwnerCause::CatalogLost));
        } else {
            // The records of a catalog that this node has lost must be neither dropped nor inherited, so the generations start far higher.
            let has_lost_one = turn.epochs.kept().lacks || lost_by.is_some();
            Some(Catalog::new(random, if has_lost_one { turn.now.wall_ms.max(1) } else { 1 }))
        };
        let mut epoch = view.epoch.next();
        epoch.catalog = if catalog.is_some() { CatalogPhase::Active } else { CatalogPhase::Frozen };
        let people = epoch.people();
        let owners = self.reports.iter().filter(|(node, _)| people.contains(node));
        epoch.stores.extend(owners.map(|(node, report)| (*node, report.store)));
        let catalog = catalog.map(|catalog| Update::Snapshot { catalog: Arc::new(catalog) });
        Ok(Decree { epoch: Some(Arc::new(epoch)), catalog })
    }

    fn give_up(&self, turn: &mut Turn<'_>, error: RequestError) -> Progress {
        if self.order.is_some() { fail(turn, error) } else { Progress::Done }
    }
}

impl Machine for StartCatalog {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.needed(turn) {
            Ok(needed) => self.awaited = needed,
            Err(error) => return self.give_up(turn, error),
        }
        self.ask(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        if let PeerMessage::Position { report } = message
            && self.awaited.remove(&from)
        {
            self.reports.insert(from, *report);
        }
        if !self.awaited.is_empty() {
            return Progress::Waiting;
        }
        match self.decree(turn) {
            Ok(decree) => {
                let (epoch, order) = (&turn.view.epoch, self.order.take());
                turn.replace_with(Box::new(Proposal::new(epoch, decree, order, self.deadline_ns)))
            }
            Err(error) => self.give_up(turn, error),
        }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.order.take() {
            Some(order) => turn.restart(Request::Change(order), self.deadline_ns),
            None => Progress::Done,
        }
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match turn.now.mono_ns < self.deadline_ns {
            true => self.ask(turn),
            false => self.give_up(turn, RequestError::DeadlineExceeded),
        }
    }
}
