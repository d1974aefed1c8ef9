//! What an operator asks about the cluster's members and layout, and how they are changed.
//!
//! Whoever orders a move has planned it: the request carries the new layout, so what is committed is what was shown.

use bytes::Bytes;
use kvorum_ring::NodeId;

use super::request::RequestOptions;

crate::wire_struct! {
    /// Ask for the epoch, and how far each member is with its duty in it.
    pub struct ClusterAsk {
        /// Only the deadline counts. Members that stay silent are waited for a part of it.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Have the members agree on the next epoch. A step that was taken already succeeds again.
    pub struct ChangeAsk {
        /// What is to change.
        pub step: ChangeStep,
        /// Only the operation and the deadline count.
        pub options: RequestOptions,
    }
}

crate::wire_enum! {
    /// What an operator can order.
    pub enum ChangeStep {
        /// Move the data to another layout. Members that it does not name any more leave the cluster.
        1 = Move {
            /// As in the topology. It has the lineage and the next version of [`ClusterDone`], and the partitions and classes of today's.
            layout: Bytes,
        },
        /// Go back to the layout that serves, while the data is still being copied.
        2 = Cancel,
        /// These members will never come back, and nobody is to wait for them. A member that holds nothing may be running.
        3 = Lose {
            /// The members.
            nodes: Vec<NodeId>,
            /// Begin a new lineage, which needs no majority but every member that is left.
            anew: bool,
        },
        /// Give the layout a table for buckets with so many copies.
        4 = AddClass {
            /// Owners of each partition.
            n: u8,
        },
    }
}

crate::wire_enum! {
    /// Where a change of the layout stands.
    #[derive(Copy)]
    pub enum ChangePhase {
        /// There is none.
        1 = Resting,
        /// New owners copy what the old ones hold. Requests need a quorum of both.
        2 = Copying,
        /// One layout serves alone again, and nodes hand over what they do not own by it.
        3 = HandingOver,
    } else {
        /// A phase that a later version added.
        Other
    }
}

crate::wire_struct! {
    /// The epoch of the node that was asked, and what the members told it.
    pub struct ClusterDone {
        /// The epoch's number; 0 while nothing was ever changed.
        pub epoch: u64,
        /// The lineage of the next layout.
        pub lineage: u64,
        /// The version of the next layout.
        pub next_version: u64,
        /// Where a change stands.
        pub phase: ChangePhase,
        /// The layout that serves, as in the topology.
        pub layout: Bytes,
        /// While copying the new layout; while handing over the one that was left, or cancelled.
        pub other: Option<Bytes>,
        /// So many of the new owners are lost that the change cannot end. It has to be cancelled.
        pub is_stuck: bool,
        /// All members that there are and were, ascending by id.
        pub members: Vec<ClusterMember>,
    }
}

crate::wire_struct! {
    /// A member of the cluster. One that no layout names holds nothing, and passes requests on.
    pub struct ClusterMember {
        /// The node.
        pub id: NodeId,
        /// Its name.
        pub name: String,
        /// Its zone by the layout, or the one that it was invited with.
        pub zone: String,
        /// The same of its weight.
        pub weight: u16,
        /// `host:port` at which clients reach it.
        pub client_address: String,
        /// Whether it stays.
        pub state: MemberState,
        /// The node that was asked can reach it.
        pub up: bool,
        /// It runs a release that can change the layout.
        pub can_change: bool,
        /// What it said; nothing if it did not answer.
        pub duty: Option<Duty>,
    }
}

crate::wire_enum! {
    /// Whether a member stays.
    #[derive(Copy)]
    pub enum MemberState {
        /// It does.
        1 = Member,
        /// It owns no partition any more, and goes when it holds nothing.
        2 = Leaving,
        /// It has left, or was named lost.
        3 = Gone,
    } else {
        /// A state that a later version added.
        Other
    }
}

crate::wire_struct! {
    /// How far a member is with what its epoch asks of it.
    #[derive(Copy, Default)]
    pub struct Duty {
        /// It has copied, or handed over, all records.
        pub done: bool,
        /// Partitions that it has gone through. While copying each counts once for every old owner.
        pub partitions_done: u64,
        /// Those that it has to.
        pub partitions: u64,
        /// Records that it has taken or given up in this phase, since its process started.
        pub records: u64,
        /// Their bytes.
        pub bytes: u64,
        /// Its fragments of large values; nothing until it has looked at them in this phase.
        pub fragments: Option<FragmentsLeft>,
    }
}

crate::wire_struct! {
    /// The fragments of large values on one node.
    #[derive(Copy)]
    pub struct FragmentsLeft {
        /// Those that it holds.
        pub held: u64,
        /// Those that it has yet to hand over, or to compute anew.
        pub to_move: u64,
    }
}

crate::wire_enum! {
    /// Why a step was not taken.
    #[derive(thiserror::Error)]
    pub enum ChangeRefusal {
        /// The last change has not ended.
        #[error("another change is under way: wait for its end, or cancel it")]
        1 = UnderWay,
        /// The layout was planned before another change.
        #[error("the cluster has changed since this was planned: plan again")]
        2 = Outdated,
        /// No data is being copied.
        #[error("there is no change that could be cancelled")]
        3 = NothingToCancel,
        /// Too few of those who choose the next epoch can be reached.
        #[error("{needed} members have to agree, and {got} can")]
        4 = NoMajority {
            /// Members that have to agree.
            needed: u32,
            /// Those that can be reached and have not lost their disk since the last epoch.
            got: u32,
        },
        /// It names a node that is no member, or none that stays.
        #[error("{node} is not a member that stays")]
        5 = NoMember {
            /// The node's name, or its id.
            node: String,
        },
        /// A node that holds data is not lost while it runs.
        #[error("{node} is running: have it leave, or stop it first")]
        6 = Running {
            /// The node's name.
            node: String,
        },
        /// The layout cannot be read, or has other partitions or classes than today's; or a number of copies is out of range.
        #[error("that is no layout for this cluster")]
        7 = BadLayout,
        /// A bucket's requests would wait for more owners than there are.
        #[error("bucket {bucket} needs {needed} owners")]
        8 = TooFewOwners {
            /// The bucket.
            bucket: String,
            /// Its r or w.
            needed: u8,
        },
        /// The layout still names a member that is lost.
        #[error("{node} is lost: replace it, or have it leave")]
        9 = LostOwner {
            /// The node's name.
            node: String,
        },
        /// Nobody who holds data would be left.
        #[error("no member that holds data would be left")]
        10 = NobodyLeft,
    } else {
        /// A reason that a later version added.
        #[error("reason {0} of a later version")]
        Other
    }
}
