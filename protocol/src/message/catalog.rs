//! Messages about the catalog: the buckets and access tokens, which a majority of the members decides.
//!
//! Every edit of the catalog has a *revision*. A node answers "no such bucket", settings and lists only after a majority has confirmed
//! that it has the newest revision.

use kvorum_ring::NodeId;

crate::wire_struct! {
    /// Identifies one state of a bucket's settings.
    #[derive(Copy)]
    pub struct BucketRevision {
        /// The id of the catalog. Revisions from another cluster are ignored.
        pub catalog: u32,
        /// The revision that created the bucket; 0 for `default` and for buckets from before the catalog.
        pub generation: u64,
        /// The revision that last changed the bucket.
        pub number: u64,
        /// A deletion is checking that the bucket is empty. Requests are refused meanwhile.
        pub is_closed: bool,
    }
}

crate::wire_enum! {
    /// A list that a node can answer from its own copy of the catalog.
    #[derive(Copy)]
    pub enum CatalogList {
        /// As for `BucketList`.
        1 = Buckets,
        /// As for `TokenList`.
        2 = Tokens,
        /// As for `GatewayTokens`.
        3 = GatewayTokens,
    }
}

crate::wire_enum! {
    /// Where a node keeps buckets and tokens.
    #[derive(Copy)]
    pub enum CatalogState {
        /// In the catalog.
        1 = Active,
        /// Nowhere yet: the cluster is new, or the node has lost its disk and has not fetched the catalog.
        2 = Missing,
        /// In gossip, like earlier releases, until the operator finishes the upgrade.
        3 = Gossiped,
        /// They are being moved from gossip to the catalog, which needs every member. They cannot be changed meanwhile.
        4 = Importing,
        /// The node cannot save their changes, because its disk is full or stalled.
        5 = Stalled,
        /// The node has the log of an earlier catalog, but not that catalog. No new one starts unless the operator asks for it.
        6 = Lost,
    } else {
        /// A state that a later version added.
        Other
    }
}

crate::wire_enum! {
    /// What encrypts a node's disks.
    #[derive(Copy)]
    pub enum DiskEncryption {
        /// dm-crypt, which the node has checked at its start.
        1 = DmCrypt,
        /// Something that the node cannot check, such as a cloud's volumes or ZFS.
        2 = External,
    } else {
        /// A kind that a later version added.
        Other
    }
}

impl DiskEncryption {
    /// Its name in a node's settings and in output.
    pub fn name(self) -> &'static str {
        match self {
            DiskEncryption::DmCrypt => "dm-crypt",
            DiskEncryption::External => "external",
            DiskEncryption::Other(_) => "other",
        }
    }
}

crate::wire_struct! {
    /// A node's copy of the catalog.
    pub struct CatalogStatus {
        /// Whether it has one.
        pub state: CatalogState,
        /// Its revision; 0 without one.
        pub revision: u64,
        /// Peers that have another catalog. The node treats them as down.
        pub conflicts: Vec<NodeId>,
        /// The cluster [requires encrypted disks](super::ChangeStep::RequireEncryption).
        pub requires_encryption: bool = false,
        /// The node's setting `encryption`, if it has one.
        pub encryption: Option<DiskEncryption> = None,
    }
}
