//! What replicas report about their records: whether it is true, and which reports a coordinator may count.

use kvorum_node::peer_message::{FetchOutcome, PeerFrame, PeerMessage};
use kvorum_ring::NodeId;

use super::store::shadow;
use crate::checkers::p14_honest_results;
use crate::world::World;

/// What a reply to a fetch is good for. Each is good for what the earlier ones are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reply {
    /// The replica has answered, perhaps that it cannot tell.
    Given,
    /// It counts for an ordinary read, though the replica may have lost writes.
    Usable,
    /// It counts for a strict read.
    Complete,
}

impl World {
    /// Notes a replica's reply to a fetch.
    pub(crate) fn note_reply(&mut self, number: u16, from: NodeId, frame: &PeerFrame) {
        let PeerMessage::Fetched { outcome, refilling, .. } = &frame.message else { return };
        let reply = match (outcome, refilling) {
            (FetchOutcome::Refused { .. }, _) => return,
            (FetchOutcome::Damaged, _) | (FetchOutcome::Absent, true) => Reply::Given,
            (_, true) => Reply::Usable,
            (_, false) => Reply::Complete,
        };
        let best = self.replies.entry((number, frame.token, self.number_of(from))).or_insert(reply);
        *best = reply.max(*best);
    }

    /// Those of `nodes` that have sent a machine no reply as good as `needed`. The machine reads its own node's copy itself.
    pub(crate) fn silent(&self, machine: (u16, u64), nodes: &[u16], needed: Reply) -> Vec<u16> {
        let has_replied =
            |node: u16| self.replies.get(&(machine.0, machine.1, node)) >= Some(&needed);
        nodes.iter().copied().filter(|node| *node != machine.0 && !has_replied(*node)).collect()
    }

    /// Judges a machine that declares a corrupt record repaired. Any other owner may hold its only other copy of a write.
    pub(crate) fn judge_repair(&mut self, number: u16, token: u64, key: u16) {
        let owners = self.owners_in(self.epoch_of(number), key);
        let silent = self.silent((number, token), &owners, Reply::Given);
        self.report(p14_honest_results::check_all_replied(&silent), Some(number), Some(key));
    }

    /// Judges a message that is sent, if it is a reply to a fetch.
    pub(crate) fn judge_fetched(&mut self, number: u16, frame: &PeerFrame) {
        let PeerMessage::Fetched { outcome, refilling, synced, .. } = &frame.message else {
            return;
        };
        let Some(life) = &self.nodes[usize::from(number)].life else { return };
        let denies_rebuild = life.rebuild.is_some()
            && !refilling
            && !matches!(outcome, FetchOutcome::Refused { .. });
        let mut judgement = p14_honest_results::check_rebuild_reported(denies_rebuild);
        if let (FetchOutcome::Held { set }, true) = (outcome, synced) {
            let unsynced = life.pending.iter().find_map(|pending| {
                let oracle = &self.oracle[usize::from(pending.key)];
                let on_disk = self.holders.synced(number..=number, pending.key);
                let mut live =
                    set.versions().iter().filter_map(|it| oracle.version_of(shadow(it.0)));
                live.find(|it| !on_disk.contains(*it)).map(|it| oracle.versions()[it].write)
            });
            judgement = judgement.and(p14_honest_results::check_sync_reported(unsynced));
        }
        self.report(judgement, Some(number), None);
    }
}
