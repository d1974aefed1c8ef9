//! Checks that replicas' replies to fetches and scans are true, and tracks which of them a coordinator may count.

use kvorum_node::peer_message::{FetchOutcome, PeerFrame, PeerMessage, ScanOutcome};
use kvorum_ring::NodeId;

use super::store::shadow;
use crate::checkers::p14_honest_results;
use crate::world::World;

/// The strength of a fetch reply, from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    /// The replica answered, possibly without a usable record.
    Given,
    /// It counts for an ordinary read, though the replica may have lost writes.
    Usable,
    /// It counts for a strict read.
    Complete,
}

impl World {
    /// Records a replica's reply to a fetch.
    pub(crate) fn note_reply(&mut self, number: u16, from: NodeId, frame: &PeerFrame) {
        let PeerMessage::Fetched { outcome, rebuilding, .. } = &frame.message else { return };
        let reply = match (outcome, rebuilding) {
            (FetchOutcome::Refused { .. }, _) => return,
            (FetchOutcome::Damaged, _) | (FetchOutcome::Absent, true) => Reply::Given,
            (_, true) => Reply::Usable,
            (_, false) => Reply::Complete,
        };
        let best = self.replies.entry((number, frame.token, self.number_of(from))).or_insert(reply);
        *best = reply.max(*best);
    }

    /// The `nodes` that have not sent `machine` a reply of at least the `needed` strength. The machine's own node needs no reply.
    pub(crate) fn silent(&self, machine: (u16, u64), nodes: &[u16], needed: Reply) -> Vec<u16> {
        let has_replied =
            |node: u16| self.replies.get(&(machine.0, machine.1, node)) >= Some(&needed);
        nodes.iter().copied().filter(|node| *node != machine.0 && !has_replied(*node)).collect()
    }

    /// Checks that a corruption repair had replies from all other owners. Any of them may hold the only other copy of a write.
    pub(crate) fn check_repair(&mut self, number: u16, token: u64, key: u16) {
        let owners = self.owners_in(self.epoch_of(number), key);
        let silent = self.silent((number, token), &owners, Reply::Given);
        self.report(p14_honest_results::check_all_replied(&silent), Some(number), Some(key));
    }

    /// Checks that a node sends no page of its keys while it may lack some.
    pub(crate) fn check_scanned(&mut self, number: u16, frame: &PeerFrame) {
        if let PeerMessage::Scanned { outcome: ScanOutcome::Page(_), .. } = &frame.message {
            let is_rebuilding = self.process(number).is_some_and(|it| it.rebuild.is_some());
            let checked = p14_honest_results::check_rebuild_reported(is_rebuilding);
            self.report(checked, Some(number), None);
        }
    }

    /// Checks an outgoing fetch reply.
    pub(crate) fn check_fetched(&mut self, number: u16, frame: &PeerFrame) {
        let PeerMessage::Fetched { outcome, rebuilding, synced, .. } = &frame.message else {
            return;
        };
        let Some(process) = &self.nodes[usize::from(number)].process else { return };
        let denies_rebuild = process.rebuild.is_some()
            && !rebuilding
            && !matches!(outcome, FetchOutcome::Refused { .. });
        let mut checked = p14_honest_results::check_rebuild_reported(denies_rebuild);
        if let (FetchOutcome::Held { set }, true) = (outcome, synced) {
            let unsynced = process.pending.iter().find_map(|pending| {
                let oracle = &self.oracle[usize::from(pending.key)];
                let on_disk = self.holders.synced(number..=number, pending.key);
                let mut live =
                    set.versions().iter().filter_map(|it| oracle.version_of(shadow(it.0)));
                live.find(|it| !on_disk.contains(*it)).map(|it| oracle.versions()[it].write)
            });
            checked = checked.and(p14_honest_results::check_sync_reported(unsynced));
        }
        self.report(checked, Some(number), None);
    }
}
