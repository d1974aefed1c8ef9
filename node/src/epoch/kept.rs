//! A node's durable epoch state: its newest epoch and catalog, its vote for what follows them, and its migration progress.

use std::sync::Arc;

use kvorum_protocol::version::Floor;
use kvorum_protocol::{BucketName, wire_struct};
use kvorum_ring::{ClassId, NodeId};

use crate::catalog::{Catalog, Position, Update};
use crate::epoch::Epoch;

wire_struct! {
    /// The epoch state on disk. It is durable before the node acts on it or reports it.
    pub struct Kept {
        /// The store id: identifies the disk that holds the promises in `vote`. A node that loses its disk gets a new id.
        pub store: u128,
        /// The newest epoch that the node knows.
        pub epoch: Arc<Epoch>,
        /// Its vote on the next decree.
        pub vote: Vote,
        /// The [`since`](Epoch::since) of the last phase whose migration it finished, unless it has lost records afterwards.
        pub done: Option<u64>,
        /// The node has lost or missed records, and has not rebuilt them because it was not an owner.
        pub lacks: bool,
        /// Progress of the copy phase, so that a restart can resume it.
        pub walked: Vec<Walked> = Vec::new(),
        /// Stands for the tombstones of `consensus` buckets that this node, or a node that it has copied from, may have removed.
        pub floor: Floor = Floor::default(),
        /// The newest catalog that the node knows. Present exactly if the epoch says that there is one.
        pub catalog: Option<Arc<Catalog>> = None,
        /// Removed buckets of which the node may still have records.
        pub dropping: Vec<(BucketName, ClassId)> = Vec::new(),
        /// The node has lost an epoch file, and no read barrier has passed since. Its catalog may be older than the lost one.
        pub is_catalog_unconfirmed: bool = false,
    }
}

/// What one instance of Paxos chooses: the next epoch, the next edit of the catalog, or both.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Decree {
    /// The next epoch, unless it stays the same.
    pub epoch: Option<Arc<Epoch>>,
    /// The change of the catalog, if any.
    pub catalog: Option<Update>,
}

impl From<Epoch> for Decree {
    fn from(epoch: Epoch) -> Decree {
        Decree { epoch: Some(Arc::new(epoch)), catalog: None }
    }
}

wire_struct! {
    /// The partitions that were durably copied from one old owner: a range in ascending order, which may wrap around.
    #[derive(Copy)]
    pub struct Walked {
        /// The old owner.
        pub node: NodeId,
        /// The index of the range's first partition, among the partitions to copy from that owner.
        pub first: u32,
        /// The number of partitions in the range.
        pub count: u32,
    }
}

wire_struct! {
    /// A voter's state in single-decree Paxos (Lamport, "Paxos Made Simple", 2001).
    #[derive(Default)]
    pub struct Vote {
        /// The voter accepts no proposal with a lower ballot.
        pub promised: Option<Ballot>,
        /// The last proposal that it accepted.
        pub accepted: Option<Accepted>,
    }
}

wire_struct! {
    /// An accepted proposal. It is chosen once enough voters have accepted it.
    pub struct Accepted {
        /// The ballot in which it was accepted.
        pub ballot: Ballot,
        /// As in [`Decree::epoch`].
        pub epoch: Option<Arc<Epoch>>,
        /// As in [`Decree::catalog`].
        pub catalog: Option<Update> = None,
    }
}

impl Accepted {
    /// The proposed decree.
    pub fn decree(&self) -> Decree {
        Decree { epoch: self.epoch.clone(), catalog: self.catalog.clone() }
    }
}

wire_struct! {
    /// A Paxos ballot number. It orders the attempts to choose one decree, and is unique to each attempt.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Ballot {
        /// Higher than every round that the proposer has seen.
        pub round: u64,
        /// The proposer.
        pub node: NodeId,
        /// The token of the proposing machine. It makes ballots unique without the proposer having to persist its rounds.
        pub token: u64,
    }
}

impl Kept {
    /// The initial state, for a node with no saved epoch state.
    pub fn new(store: u128, epoch: Arc<Epoch>) -> Kept {
        Kept {
            store,
            epoch,
            vote: Vote::default(),
            done: None,
            lacks: false,
            walked: Vec::new(),
            floor: Floor::default(),
            catalog: None,
            dropping: Vec::new(),
            is_catalog_unconfirmed: false,
        }
    }

    /// The position of its catalog.
    pub fn position(&self) -> Position {
        self.catalog.as_ref().map(|catalog| catalog.position).unwrap_or_default()
    }

    /// Whether the node has finished its migration for this phase. True before the first change.
    pub fn is_done(&self) -> bool {
        self.epoch.since == 0 || self.done == Some(self.epoch.since)
    }

    /// Whether the node has all records that it owns in `next`: it already served that layout, or has finished copying for it. If not, it
    /// has lost its disk or was restored to an earlier state.
    pub(crate) fn is_ready_for(&self, next: &Epoch) -> bool {
        let copied = self.epoch.target().filter(|_| self.is_done());
        let mut served = std::iter::once(&self.epoch.layout).chain(copied);
        served.any(|layout| next.layout.keeps_owners_of(layout))
    }
}
