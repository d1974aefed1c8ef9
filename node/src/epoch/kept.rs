//! What a node keeps on its disk about epochs: the newest that it knows, its vote for the next, and where it stands with its duty.

use std::sync::Arc;

use kvorum_protocol::wire_struct;
use kvorum_ring::NodeId;

use crate::epoch::Epoch;

wire_struct! {
    /// See the module's page. It is durable before the node acts by it, or tells anybody of it.
    pub struct Kept {
        /// Names the disk that has kept every promise in `vote`. A node that has lost it goes on under another number.
        pub store: u128,
        /// The newest epoch that the node knows.
        pub epoch: Arc<Epoch>,
        /// Its part in choosing the next one.
        pub vote: Vote,
        /// The [`since`](Epoch::since) of the last duty that it has done, unless it has lost records afterwards.
        pub done: Option<u64>,
        /// It has lost or missed records, and no refill has brought them yet, because it was no owner.
        pub lacks: bool,
        /// While it copies: how far it has come, so that a restart does not begin anew.
        pub walked: Vec<Walked> = Vec::new(),
    }
}

wire_struct! {
    /// What is durable here of all that one old owner held. Partitions are counted in ascending order, and around the end.
    #[derive(Copy)]
    pub struct Walked {
        /// The old owner.
        pub node: NodeId,
        /// The place of the first, among those that are copied from it.
        pub first: u32,
        /// How many are done.
        pub count: u32,
    }
}

wire_struct! {
    /// A voter's state in single-decree Paxos (Lamport, "Paxos Made Simple", 2001).
    #[derive(Default)]
    pub struct Vote {
        /// It takes no proposal under a lower ballot.
        pub promised: Option<Ballot>,
        /// The last proposal that it has taken.
        pub accepted: Option<Accepted>,
    }
}

wire_struct! {
    /// A proposal that a voter has taken. It is chosen once enough voters have.
    pub struct Accepted {
        /// The attempt.
        pub ballot: Ballot,
        /// What it proposed.
        pub epoch: Arc<Epoch>,
    }
}

wire_struct! {
    /// Orders the attempts to choose one epoch. No two have the same.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Ballot {
        /// Higher than those that the proposer has heard of.
        pub round: u64,
        /// The proposer.
        pub node: NodeId,
        /// Its machine, so that a proposer need not remember its rounds.
        pub token: u64,
    }
}

impl Kept {
    /// The state of a node that has kept nothing.
    pub fn new(store: u128, epoch: Arc<Epoch>) -> Kept {
        Kept { store, epoch, vote: Vote::default(), done: None, lacks: false, walked: Vec::new() }
    }

    /// Whether the node has done its duty. Before the first change there is none.
    pub fn is_done(&self) -> bool {
        self.epoch.since == 0 || self.done == Some(self.epoch.since)
    }

    /// Whether the node has all that `next` takes an owner to have: that layout served it already, or it has copied for it. Otherwise it
    /// has lost its disk, or was put back to an earlier state.
    pub(crate) fn is_ready_for(&self, next: &Epoch) -> bool {
        let copied = self.epoch.target().filter(|_| self.is_done());
        let mut served = std::iter::once(&self.epoch.layout).chain(copied);
        served.any(|layout| next.layout.keeps_owners_of(layout))
    }
}
