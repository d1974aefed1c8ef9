//! Messages for inspecting and changing the membership and the layout.
//!
//! The client plans a rebalancing and sends the new layout, so the cluster commits exactly the plan that the operator saw.

use bytes::Bytes;
use kvorum_ring::NodeId;

use super::request::RequestOptions;

crate::wire_struct! {
    /// Requests the current epoch and each member's migration progress.
    pub struct ClusterAsk {
        /// Only the deadline is used. It limits the wait for unresponsive members.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Proposes the next epoch. Repeating a step that was already taken succeeds.
    pub struct ChangeAsk {
        /// The proposed change.
        pub step: ChangeStep,
        /// Only the operation id and the deadline are used.
        pub options: RequestOptions,
    }
}

crate::wire_enum! {
    /// A membership or layout change.
    pub enum ChangeStep {
        /// Rebalances to a new layout. Members dropped from the layout leave the cluster.
        1 = Move {
            /// Encoded as in the topology. Must use `lineage` and `next_version` of [`ClusterDone`], and keep the partitions and classes.
            layout: Bytes,
        },
        /// Returns to the active layout. Possible only while copying.
        2 = Cancel,
        /// Declares members permanently lost, so that no node waits for them. Only a member without data may still be running.
        3 = Lose {
            /// The members.
            nodes: Vec<NodeId>,
            /// Forced recovery: starts a new generation, which needs all remaining members instead of a majority.
            anew: bool,
        },
        /// Adds a layout table for another replication factor.
        4 = AddClass {
            /// The replication factor.
            n: u8,
        },
        /// Allows `consensus` buckets. Releases without them can no longer be members.
        5 = AllowConsensus,
        /// Starts the catalog of buckets and tokens, which finishes an upgrade. Releases without it can no longer be members.
        6 = StartCatalog,
        /// Requires encrypted disks, for good. Nodes without the setting `encryption` can no longer be members.
        7 = RequireEncryption,
    }
}

crate::wire_enum! {
    /// The phase of a layout change.
    #[derive(Copy)]
    pub enum ChangePhase {
        /// Stable: no change is in progress.
        1 = Resting,
        /// Data is streamed to the new owners. Requests need a quorum in both layouts.
        2 = Copying,
        /// A single layout is active again. Nodes hand over the records that they do not own under it.
        3 = HandingOver,
    } else {
        /// A phase that a later version added.
        Other
    }
}

crate::wire_struct! {
    /// The responding node's epoch and the progress reported by the members.
    pub struct ClusterDone {
        /// The epoch number; 0 before the first change.
        pub epoch: u64,
        /// The generation of the next layout.
        pub lineage: u64,
        /// The version of the next layout.
        pub next_version: u64,
        /// The phase of the current change.
        pub phase: ChangePhase,
        /// The active layout, encoded as in the topology.
        pub layout: Bytes,
        /// While copying, the new layout. While handing over, the previous or cancelled one.
        pub other: Option<Bytes>,
        /// Too many new owners are lost for the change to finish. It must be cancelled.
        pub is_stuck: bool,
        /// All current and former members, sorted by id.
        pub members: Vec<ClusterMember>,
    }
}

crate::wire_struct! {
    /// A member of the cluster. A member that is in no layout stores nothing and forwards requests.
    pub struct ClusterMember {
        /// The node.
        pub id: NodeId,
        /// Its name.
        pub name: String,
        /// Its zone, from the layout or else from its invitation.
        pub zone: String,
        /// Its weight, from the layout or else from its invitation.
        pub weight: u16,
        /// `host:port` at which clients reach it.
        pub client_address: String,
        /// Its membership state.
        pub state: MemberState,
        /// Whether the responding node can reach it.
        pub up: bool,
        /// It runs a release that can change the layout.
        pub can_change: bool,
        /// Its migration progress; `None` if it did not respond.
        pub duty: Option<Duty>,
        /// It votes on the next epoch, but has a store that this epoch does not list. So it does not count towards a majority.
        pub is_unlisted: bool = false,
    }
}

crate::wire_enum! {
    /// The membership state of a node.
    #[derive(Copy)]
    pub enum MemberState {
        /// A regular member.
        1 = Member,
        /// It owns no partitions and leaves once it is empty.
        2 = Leaving,
        /// It has left or was declared lost.
        3 = Gone,
    } else {
        /// A state that a later version added.
        Other
    }
}

crate::wire_struct! {
    /// A member's migration progress in the current epoch.
    #[derive(Copy, Default)]
    pub struct Duty {
        /// It has copied, or handed over, all records.
        pub done: bool,
        /// Partitions completed. While copying, a partition counts once per old owner.
        pub partitions_done: u64,
        /// Total partitions to process.
        pub partitions: u64,
        /// Records received or handed over in this phase, since the process started.
        pub records: u64,
        /// The total size of those records.
        pub bytes: u64,
        /// Progress on fragments; `None` until the node has scanned them in this phase.
        pub fragments: Option<FragmentsLeft>,
    }
}

crate::wire_struct! {
    /// The fragments of large values on one node.
    #[derive(Copy)]
    pub struct FragmentsLeft {
        /// Fragments stored.
        pub held: u64,
        /// Fragments still to hand over or reconstruct.
        pub to_move: u64,
    }
}

crate::wire_enum! {
    /// Why a membership or layout change was rejected.
    #[derive(thiserror::Error)]
    pub enum ChangeRefusal {
        /// The last change has not ended.
        #[error("another change is under way: wait for it to finish, or cancel it")]
        1 = UnderWay,
        /// The layout was planned before another change.
        #[error("the cluster has changed since this was planned: plan again")]
        2 = Outdated,
        /// No data is being copied.
        #[error("there is no change to cancel: no data is being copied")]
        3 = NothingToCancel,
        /// Too few voting members are reachable.
        #[error("{needed} members must agree, but only {got} can vote")]
        4 = NoMajority {
            /// Members that have to agree.
            needed: u32,
            /// Members that can vote: they are reachable and have not lost their disk since the last epoch.
            got: u32,
        },
        /// The node is not a member, or is leaving.
        #[error("{node} is not a member, or is leaving the cluster")]
        5 = NoMember {
            /// The node's name, or its id.
            node: String,
        },
        /// A running node that holds data cannot be declared lost.
        #[error("{node} is running: remove it with `kv cluster leave`, or stop it first")]
        6 = Running {
            /// The node's name.
            node: String,
        },
        /// The layout is undecodable or changes the partitions, classes or machines, or a replication factor is out of range.
        #[error("the layout is invalid, or does not match the cluster's partitions, replication classes and machines")]
        7 = BadLayout,
        /// A bucket's quorum would exceed the number of owners.
        #[error("bucket {bucket} needs {needed} owners")]
        8 = TooFewOwners {
            /// The bucket.
            bucket: String,
            /// Its read or write quorum.
            needed: u8,
        },
        /// The layout still names a member that is lost.
        #[error("{node} is lost: replace it, or remove it with `kv cluster leave`")]
        9 = LostOwner {
            /// The node's name.
            node: String,
        },
        /// No member with data would remain.
        #[error("no member that holds data would be left")]
        10 = NobodyLeft,
        /// A member's settings do not say that its disks are encrypted.
        #[error("{node} runs without the setting `encryption`: move it to encrypted disks, set that, and restart it")]
        11 = NotEncrypted {
            /// The node's name.
            node: String,
        },
    } else {
        /// A reason that a later version added.
        #[error("reason {0} of a later version")]
        Other
    }
}
