//! Validates an operator's command to change the cluster, and derives the epoch to propose.
//!
//! Only changes that are unsafe or could never finish are refused here. Checking disk space is left to the tool that plans the change.

use std::sync::Arc;

use kvorum_protocol::message::{ChangeAsk, ChangeRefusal, ChangeStep, Features, RequestError};
use kvorum_ring::{Layout, Member, NodeId, ReplicationClass};

use crate::engine::catalog::start::StartCatalog;
use crate::engine::epochs::paxos::{CarriedOut, Proposal};
use crate::engine::kernel::machine::Machine;
use crate::engine::planted::Planted;
use crate::engine::request::route::RequestContext;
use crate::epoch::{CatalogPhase, Decree, Epoch, Phase, decode_layout};

/// The epoch that a command asks for. `None` if the current epoch already satisfies it.
type Asked = Result<Option<Epoch>, ChangeRefusal>;

impl RequestContext<'_> {
    /// Creates the machine that executes a command.
    pub(crate) fn order(
        &self,
        order: ChangeAsk,
        deadline_ns: u64,
    ) -> Result<Box<dyn Machine>, RequestError> {
        let asked = match &order.step {
            ChangeStep::Move { layout } => self.moving(layout),
            ChangeStep::Cancel => self.cancelling(),
            ChangeStep::Lose { nodes, anew } => self.losing(nodes, *anew),
            ChangeStep::AddClass { n } => self.adding(*n),
            ChangeStep::StartCatalog if self.view.epoch.catalog != CatalogPhase::Absent => Ok(None),
            ChangeStep::StartCatalog if !self.is_from_client => {
                return Ok(Box::new(StartCatalog::for_edit(order, deadline_ns)));
            }
            // A sole member has no upgrade to finish, and may have forgotten the nodes that have its catalog.
            ChangeStep::StartCatalog
                if self.view.is_new_and_alone() && !self.epochs.has_lost_catalog(self.view) =>
            {
                Ok(None)
            }
            ChangeStep::StartCatalog => {
                return Ok(Box::new(StartCatalog::new(Some(order), deadline_ns)));
            }
            ChangeStep::RequireEncryption => {
                self.view.check_protects()?;
                self.requiring_encryption()
            }
            ChangeStep::AllowConsensus => {
                let epoch = &self.view.epoch;
                Ok(epoch.consensus.is_none().then(|| Epoch { consensus: Some(0), ..epoch.next() }))
            }
        };
        let asked = asked.map_err(|reason| RequestError::ChangeRefused { reason })?;
        let Some(wanted) = asked.map(Arc::new) else { return Ok(Box::new(CarriedOut)) };
        let machines = if wanted.has_machines() { Features::MACHINES } else { Features::NONE };
        let consensus = wanted.consensus.map_or(Features::NONE, |_| Features::CONSENSUS);
        self.view.with_epoch(wanted.clone()).knows(Features::EPOCHS | machines | consensus)?;
        let wanted = Decree { epoch: Some(wanted), catalog: None };
        Ok(Box::new(Proposal::new(&self.view.epoch, wanted, Some(order), deadline_ns)))
    }

    fn requiring_encryption(&self) -> Asked {
        let epoch = &self.view.epoch;
        let mut members = self.view.members.iter();
        match members.find(|member| !member.features.contains(Features::ENCRYPTED_DISKS)) {
            _ if epoch.requires_encryption => Ok(None),
            Some(member) => Err(ChangeRefusal::NotEncrypted { node: member.name.clone() }),
            None => Ok(Some(Epoch { requires_encryption: true, ..epoch.next() })),
        }
    }

    fn moving(&self, body: &[u8]) -> Asked {
        let epoch = &self.view.epoch;
        let target = decode_layout(body).map_err(|_| ChangeRefusal::BadLayout)?;
        let name = target.name();
        if name == epoch.target().unwrap_or(&epoch.layout).name() {
            return Ok(None);
        }
        let is_early = epoch.former().is_some() && Planted::ChangesEarly.is_armed(self.planted);
        if !epoch.is_resting() && !is_early {
            return Err(ChangeRefusal::UnderWay);
        }
        if (name.lineage, name.version) != (epoch.lineage(), epoch.last_version + 1) {
            return Err(ChangeRefusal::Outdated);
        }
        let layout = &epoch.layout;
        if target.partitions() != layout.partitions() || !target.classes().eq(layout.classes()) {
            return Err(ChangeRefusal::BadLayout);
        }
        let stays = |node| self.view.member(node).is_some() && !epoch.leaving.contains(&node);
        if let Some(member) = target.members().iter().find(|member| !stays(member.id)) {
            return Err(ChangeRefusal::NoMember { node: self.view.name_of(member.id) });
        }
        self.check_machines(&target)?;
        self.check_buckets(&target)?;
        Ok(Some(epoch.moving_to(target)))
    }

    /// Refuses a layout that changes a node's machine, or does not keep the owners apart. A `kv` that takes machines for zones plans those.
    fn check_machines(&self, target: &Layout) -> Result<(), ChangeRefusal> {
        let keeps_machine = |member: &Member| {
            let placed = self.view.layout().member(member.id).map(|it| &it.zone);
            let zone = placed.or(self.view.member(member.id).map(|it| &it.zone));
            zone.is_some_and(|zone| zone.machine() == member.zone.machine())
        };
        let is_spread = !target.has_machines() || target.is_spread();
        (is_spread && target.members().iter().all(keeps_machine))
            .then_some(())
            .ok_or(ChangeRefusal::BadLayout)
    }

    /// Refuses to shrink the cluster below the R or W of any bucket.
    fn check_buckets(&self, target: &Layout) -> Result<(), ChangeRefusal> {
        let members = target.members().len();
        let shrinks = members < self.view.epoch.voters().len();
        for (bucket, settings) in self.view.live_buckets() {
            let needed = settings.r.max(settings.w).unwrap_or(1);
            if shrinks && usize::from(needed) > members {
                return Err(ChangeRefusal::TooFewOwners {
                    bucket: bucket.plain().to_string(),
                    needed,
                });
            }
        }
        Ok(())
    }

    fn cancelling(&self) -> Asked {
        let epoch = &self.view.epoch;
        match &epoch.phase {
            Phase::Copying { .. } if !epoch.has_remaining_member() => {
                Err(ChangeRefusal::NobodyLeft)
            }
            Phase::Copying { target } => Ok(Some(epoch.cancelled(target.clone()))),
            Phase::HandingOver { former } if former.name().version == epoch.last_version => {
                Ok(None)
            }
            Phase::HandingOver { former } if Planted::CancelsLate.is_armed(self.planted) => {
                let back = Phase::HandingOver { former: epoch.layout.clone() };
                let leaving = Default::default();
                Ok(Some(Epoch { leaving, ..epoch.entering(former.clone(), back) }))
            }
            Phase::HandingOver { .. } | Phase::Resting => Err(ChangeRefusal::NothingToCancel),
        }
    }

    fn losing(&self, nodes: &[NodeId], anew: bool) -> Asked {
        let epoch = &self.view.epoch;
        let mut nodes = nodes.to_vec();
        nodes.retain(|node| !epoch.gone.contains(node));
        let people = epoch.people();
        for node in &nodes {
            let holds = people.contains(node) || epoch.leaving.contains(node);
            if self.view.member(*node).is_none() {
                return Err(ChangeRefusal::NoMember { node: self.view.name_of(*node) });
            }
            if holds && self.reaches(*node) {
                return Err(ChangeRefusal::Running { node: self.view.name_of(*node) });
            }
        }
        let wanted = epoch.without(&nodes, anew);
        let wanted = if wanted.has_remaining_member() {
            wanted
        } else {
            wanted.onto_remaining_owners().ok_or(ChangeRefusal::NobodyLeft)?
        };
        Ok((!nodes.is_empty()).then_some(wanted))
    }

    fn adding(&self, n: u8) -> Asked {
        let epoch = &self.view.epoch;
        if epoch.layout.classes().any(|class| class.n() == n) {
            return Ok(None);
        }
        let class = ReplicationClass::with_copies(n).map_err(|_| ChangeRefusal::BadLayout)?;
        if !epoch.is_resting() {
            return Err(ChangeRefusal::UnderWay);
        }
        let mut members = epoch.layout.members().iter();
        if let Some(lost) = members.find(|member| epoch.gone.contains(&member.id)) {
            return Err(ChangeRefusal::LostOwner { node: self.view.name_of(lost.id) });
        }
        let layout = epoch.layout.with_class(class, (epoch.lineage(), epoch.last_version + 1));
        let layout = layout.map_err(|_| ChangeRefusal::BadLayout)?;
        Ok(Some(epoch.widened(Arc::new(layout))))
    }
}
