//! Checks the Paxos messages about epochs and edits when they are sent.
//!
//! Two decrees are chosen in one instance only after a rare sequence of faults, so the rules that prevent it are checked instead.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_node::catalog::Catalog;
use kvorum_node::epoch::{Ballot, Epoch, Vote};
use kvorum_node::peer_message::{PeerFrame, PeerMessage};
use kvorum_ring::NodeId;

use super::CatalogRun;
use super::admin::settings_in;
use crate::checkers::p10_epochs;
use crate::checkers::p33_catalog::SettingsId;
use crate::violation::{Property, Violation};

/// An instance of Paxos: the number of the epoch, and the revision of the catalog, whose successor it chooses.
type Instance = (u64, u64);

/// The voters that have sent their promise for a ballot.
pub(super) type Promises = BTreeMap<(Instance, Ballot), BTreeSet<NodeId>>;

impl CatalogRun<'_> {
    pub(super) fn check_paxos(&mut self, from: u16, frame: &PeerFrame) -> Result<(), Violation> {
        let instance = (frame.epoch, frame.catalog.revision);
        match &frame.message {
            PeerMessage::Voted { vote, has_taken, .. } => {
                self.check_vote(from, instance, vote, *has_taken)
            }
            PeerMessage::Propose { ballot, epoch, catalog }
                if epoch.is_some() || catalog.is_some() =>
            {
                self.check_proposal(from, (instance, **ballot), epoch.as_deref())
            }
            _ => Ok(()),
        }
    }

    /// Checks a node that refuses a change for certain. It must not have accepted that change under its own ballot.
    pub(super) fn check_not_proposed(
        &self,
        number: u16,
        bucket: u8,
        settings: SettingsId,
    ) -> Result<(), Violation> {
        let node = &self.nodes[usize::from(number)];
        let Some(kept) = &node.kept else { return Ok(()) };
        let own = kept.vote.accepted.as_ref().filter(|accepted| accepted.ballot.node == node.id);
        let proposed = own.and_then(|own| own.catalog.as_ref()?.applied_to(kept.catalog.as_ref()));
        let has_them =
            |catalog: &Catalog| settings_in(&catalog.buckets).get(&bucket) == Some(&settings);
        let may_be_chosen = proposed.is_some_and(|proposed| has_them(&proposed))
            && !kept.catalog.as_deref().is_some_and(has_them);
        Property::P14.check(!may_be_chosen, || {
            format!("settings {settings} are refused for certain, but may still be chosen")
        })
    }

    fn check_vote(
        &mut self,
        from: u16,
        instance: Instance,
        vote: &Vote,
        has_taken: bool,
    ) -> Result<(), Violation> {
        let node = &self.nodes[usize::from(from)];
        if let Some(ballot) = vote.promised {
            self.promises.entry((instance, ballot)).or_default().insert(node.id);
        }
        match &node.kept {
            Some(kept) if (kept.epoch.number, kept.position().revision) > instance => Ok(()),
            Some(kept) => p10_epochs::check_vote(&kept.vote, vote, has_taken),
            None => p10_epochs::check_vote(&Vote::default(), vote, has_taken),
        }
    }

    /// Checks that a majority has promised the ballot in this instance. The proposer sends itself no message, so its promise is assumed.
    fn check_proposal(
        &self,
        from: u16,
        ballot: (Instance, Ballot),
        proposed: Option<&Epoch>,
    ) -> Result<(), Violation> {
        let view = self.view_of(from).expect("the sender is up");
        let is_forced = proposed.is_some_and(|epoch| epoch.lineage() > view.epoch.lineage());
        if is_forced || view.epoch.number != ballot.0.0 {
            return Ok(());
        }
        let mut promised = self.promises.get(&ballot).cloned().unwrap_or_default();
        promised.insert(self.nodes[usize::from(from)].id);
        let voters = view.epoch.voters();
        p10_epochs::check_promises(promised.intersection(&voters).count(), voters.len())
    }
}
