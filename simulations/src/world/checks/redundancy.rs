//! Checks the redundancy guarantee of large values, and simulates an operator who relies on the reported status or readiness.
//!
//! A part gets its guarantee (`Promise`) when a node allows its upload to finish. The guarantee is checked then, at the acknowledgement,
//! whenever a spare fragment is removed, and whenever the status is "healthy". It also sets the fault budget: a disk may be wiped if the
//! guarantee covers that loss, regardless of the fragments actually stored.

mod readiness;

use std::collections::BTreeSet;

use kvorum_node::epoch::Epoch;
use kvorum_protocol::Actor;
use kvorum_protocol::message::FinishUpload;
use kvorum_ring::{Layout, NodeId};

use crate::checkers::p15_large_values::{self, Promise, Zones};
use crate::checkers::p17_fragment_gc::Need;
use crate::fragments::{Count, Fragment, PartName};
use crate::reached::Rare;
use crate::world::{Event, World};

/// The interval at which the operator polls the status.
const ASK_EVERY_NS: u64 = 15_000_000;

/// An operator who replaces the next disk as soon as the status is "healthy", or as soon as all nodes are ready.
#[derive(Clone, Debug)]
pub(crate) struct Replacement {
    /// The remaining nodes, in reverse order.
    pub(crate) nodes: Vec<u16>,
    pub(crate) down_ns: u64,
    pub(crate) until_ns: u64,
    /// Whether the operator asks `/readyz` instead of the status.
    pub(crate) by_readiness: bool,
    /// The number of lost nodes when the status was last healthy. After a further one, the manual says to wait for the status once.
    pub(crate) lost_nodes: usize,
}

impl World {
    /// The failure domain of each member of a layout.
    pub(crate) fn zones_in(&self, layout: &Layout) -> Zones {
        p15_large_values::domains(&self.members_of(layout))
    }

    fn members_of(&self, layout: &Layout) -> Zones {
        let members = layout.members().iter();
        members.map(|member| (self.number_of(member.id), member.zone.clone())).collect()
    }

    /// The weakest documented guarantee at acknowledgement, over all layouts so far. Zone loss is covered only in plans without operators.
    fn minimum(&self) -> Promise {
        let epochs = self.epochs.chosen.values();
        let members = epochs.flat_map(|epoch| {
            let layouts = std::iter::once(&epoch.layout).chain(epoch.target());
            layouts.map(|it| it.members().iter().filter(|it| !epoch.gone.contains(&it.id)).count())
        });
        let members = members.min().unwrap_or(0).saturating_sub(self.budget.failed.len());
        let full = Promise::of(&self.zones_in(self.view.layout()), self.copies());
        let nodes = (self.copies() / 2).min(members.saturating_sub(1));
        Promise { nodes, zone: full.zone && !self.epochs.may_change }
    }

    /// The guarantee of a part, if the part is still needed.
    fn promise_of(&self, part: PartName) -> Option<Promise> {
        let promise = self.fragments.promise(part)?;
        let is_needed = matches!(self.need_of_part(part), Need::Value | Need::Upload);
        is_needed.then(|| if self.epochs.may_change { self.minimum() } else { promise })
    }

    fn check_promise(&mut self, part: PartName, promise: Promise, count: Count, when: &str) {
        let (held, zones) =
            (self.fragments.holdings(part, count), self.zones_in(self.view.layout()));
        let needed = self.fragments.needed(part.1);
        let checked =
            p15_large_values::check_redundancy(part.1, &held, needed, (promise, &zones), when);
        self.report(checked, None, None);
    }

    /// Records and checks the guarantee when a node allows an upload to finish. `gone` are the removed nodes that it knew when the request
    /// arrived, and `empty` those that have just told it that they have no fragment.
    pub(crate) fn promise(
        &mut self,
        number: u16,
        finish: &FinishUpload,
        gone: &BTreeSet<NodeId>,
        empty: &BTreeSet<NodeId>,
    ) {
        let zones = self.zones_in(self.view.layout());
        for part in finish.parts.iter().map(|part| (finish.upload.0, part.id.0)) {
            let (held, full) =
                (self.fragments.holdings(part, Count::Sound), Promise::of(&zones, self.copies()));
            let needed = self.fragments.needed(part.1);
            let is_full = full.breach(&held, needed, &zones).is_none();
            self.fragments.give_promise(part, if is_full { full } else { self.minimum() });
            if self.promise_of(part).is_none() {
                continue;
            }
            // Wiped fragments still count: that wipe is the failure that the value must survive. This node may know of the wipe, though.
            let mut held = self.fragments.holdings(part, Count::Ever(Some(number)));
            let unwiped = self.fragments.holdings(part, Count::Believed);
            held.retain(|node, _| {
                let id = self.nodes[usize::from(*node)].id;
                let is_known_lost = empty.contains(&id) && !unwiped.contains_key(node);
                !gone.contains(&id) && !is_known_lost
            });
            let (promise, when) = ((self.minimum(), &zones), "when its upload ends");
            let checked = p15_large_values::check_redundancy(part.1, &held, needed, promise, when);
            self.report(checked, Some(number), None);
        }
    }

    /// Checks that every fragment listed in a confirmation was sealed by the listed node.
    pub(crate) fn check_confirmation(&mut self, number: u16, of: PartName, told: &[(u8, NodeId)]) {
        for (index, node) in
            told.iter().map(|(index, node)| (*index, self.number_of(*node))).collect::<Vec<_>>()
        {
            let was_sealed =
                self.fragments.was_sealed(node, Fragment { upload: of.0, part: of.1, index });
            let checked = p15_large_values::check_confirmed((of.1, index), node, was_sealed);
            self.report(checked, Some(number), None);
        }
    }

    /// Checks a node that still reports its values as safe in a new epoch. If the epoch requires more redundancy, the values must have it.
    pub(crate) fn check_new_tolerance(&mut self, number: u16, earlier: &Epoch, epoch: &Epoch) {
        let [(before, _), (promise, zones)] = [earlier, epoch].map(|epoch| {
            let mut zones = self.members_of(&epoch.layout);
            zones.retain(|node, _| !self.is_gone(epoch, *node));
            let zones = p15_large_values::domains(&zones);
            let copies = epoch.layout.classes().next().map_or(0, |class| class.n());
            (Promise::of(&zones, copies.into()), zones)
        });
        if promise.nodes <= before.nodes && (before.zone || !promise.zone) {
            return;
        }
        let parts: BTreeSet<PartName> = self.fragments.of(number).map(|it| it.of()).collect();
        for part in
            parts.into_iter().filter(|it| self.need_of_part(*it) == Need::Value).collect::<Vec<_>>()
        {
            let (held, needed) =
                (self.fragments.holdings(part, Count::Believed), self.fragments.needed(part.1));
            let (promise, when) =
                ((promise, &zones), "while the status is safe under a new layout");
            let checked = p15_large_values::check_redundancy(part.1, &held, needed, promise, when);
            self.report(checked, Some(number), None);
        }
    }

    /// Checks a value's redundancy when its upload is acknowledged.
    pub(crate) fn check_acknowledged_value(&mut self, upload: Actor) {
        let parts = self.transfers.known.get(&upload).and_then(|known| known.parts.clone());
        for part in parts.into_iter().flatten().map(|part| (upload.0, part.0)) {
            if self.need_of_part(part) == Need::Value {
                self.check_promise(
                    part,
                    self.minimum(),
                    Count::Ever(None),
                    "when it is acknowledged",
                );
            }
        }
    }

    /// Checks a part's redundancy after a spare fragment was removed.
    pub(crate) fn check_spare(&mut self, part: PartName) {
        if let Some(promise) =
            self.promise_of(part).filter(|_| self.fragments.struck(part).is_empty())
        {
            self.check_promise(
                part,
                promise,
                Count::Ever(None),
                "after a spare fragment was removed",
            );
        }
    }

    /// Whether a part's guarantee covers the loss of this node's fragments.
    pub(crate) fn is_covered(&self, part: PartName, number: u16) -> bool {
        let mut struck: BTreeSet<u16> = self.fragments.struck(part);
        struck.insert(number);
        let zones = self.zones_in(self.view.layout());
        self.promise_of(part).is_some_and(|promise| promise.covers(&struck, &zones))
    }

    /// Checks that every value is still readable after a fault within the budget.
    pub(crate) fn check_survival(&mut self) {
        for part in self.fragments.promised() {
            if self.need_of_part(part) == Need::Value {
                let nothing = Promise { nodes: 0, zone: false };
                self.check_promise(
                    part,
                    nothing,
                    Count::Sound,
                    "after a loss that it should survive",
                );
            }
        }
    }

    /// Whether a node reports no large value as unchecked or at risk.
    pub(crate) fn has_safe_values(&self, number: u16) -> bool {
        let process = self.nodes[usize::from(number)].process.as_ref();
        process.and_then(|process| process.bulk.as_ref()).is_none_or(|bulk| bulk.is_safe())
    }

    /// Whether `kv status` would say "healthy", considering only nodes and large values.
    pub(crate) fn is_healthy(&mut self) -> bool {
        let present = self.present();
        !self.has_lost_owner()
            && present.iter().all(|number| {
                self.has_safe_values(*number)
                    && self.nodes[usize::from(*number)].is_awake()
                    && !self.is_rebuilding(*number)
                    && !self.is_unlisted_voter(*number)
                    && self.epoch_of(*number).number == self.view.epoch.number
                    && self.peers_of(*number).len() + 1 >= present.len()
            })
    }

    /// Whether a node that is switched off for good still has partitions.
    fn has_lost_owner(&self) -> bool {
        let present = self.present();
        self.view.layout().members().iter().any(|it| !present.contains(&self.number_of(it.id)))
    }

    /// Whether every member is ready. A lost owner never is.
    fn are_all_ready(&mut self) -> bool {
        !self.has_lost_owner() && self.present().into_iter().all(|number| self.is_ready(number))
    }

    /// Checks all values against their guarantees.
    fn check_values(&mut self, when: &str) {
        for part in self.fragments.promised() {
            let is_value = self.need_of_part(part) == Need::Value;
            if let Some(promise) = self.promise_of(part).filter(|_| is_value) {
                self.check_promise(part, promise, Count::Believed, when);
            }
        }
    }

    /// Checks a node's readiness, and all values if its report has just made the cluster status healthy.
    pub(crate) fn check_status(&mut self, number: u16) {
        self.check_readiness(number);
        let Some(bulk) = self.process(number).and_then(|process| process.bulk.as_mut()) else {
            return;
        };
        let is_safe = bulk.is_safe();
        let was_safe = std::mem::replace(&mut bulk.was_safe, is_safe);
        let checked = bulk.check_claims();
        self.report(checked, Some(number), None);
        if !was_safe && is_safe && self.is_healthy() {
            self.check_values("when the status turns healthy");
        }
    }

    /// The operator asks for the status or the readiness, and replaces the next disk if that is reported as safe.
    pub(crate) fn ask_status(&mut self, mut replacement: Replacement) {
        if self.healed || self.schedule.now_ns() >= replacement.until_ns {
            return replacement.nodes.into_iter().for_each(|number| self.watch_left_out(number));
        }
        let lost_nodes = self.budget.failed.len();
        let by_readiness = replacement.by_readiness && lost_nodes <= replacement.lost_nodes;
        let (is_safe, when) = match by_readiness {
            true => (self.are_all_ready(), "while all nodes are ready"),
            false => (self.is_healthy(), "while the status is healthy"),
        };
        if is_safe {
            replacement.lost_nodes = lost_nodes;
            self.check_values(when);
            self.fragments.forget_wipes();
            if replacement.nodes.last().is_some_and(|node| self.wipe(*node, replacement.down_ns)) {
                self.reached.mark(match by_readiness {
                    true => Rare::DiskReplacedByReadiness,
                    false => Rare::DiskReplacedByStatus,
                });
                replacement.nodes.pop();
            }
        }
        self.after(ASK_EVERY_NS, Event::AskStatus(replacement));
    }
}
