//! Reports on the redundancy of erasure-coded values.
//!
//! Every holder of a value's fragments checks that value, but only one of them counts it. The nodes' counts can therefore be summed.

use bytes::Bytes;

use super::request::RequestOptions;
use crate::key::{BucketName, Key};
use crate::version::Actor;

crate::wire_struct! {
    /// The number of large values in a given state, according to one node.
    #[derive(Copy, Default)]
    pub struct ValueCount {
        /// The values that this node knows to be in that state.
        pub known: u64,
        /// The subset of `known` that only this node counts. Sum it over all nodes for the cluster total.
        pub counted: u64,
    }
}

crate::wire_struct! {
    /// The redundancy of the large values for which a node holds fragments.
    #[derive(Copy, Default)]
    pub struct LargeValueStatus {
        /// Fragments on its disk.
        pub fragments: u64,
        /// Their bytes, estimated from a sample.
        pub bytes: u64,
        /// The node has just started, and its peers have not yet confirmed that it has all of its fragments.
        pub is_starting: bool,
        /// Values that it has to check, because a node has started or the layout has changed.
        pub unchecked: u64,
        /// Values that are below full redundancy.
        pub at_risk: ValueCount,
        /// Values with too few fragments left to be read.
        pub lost: ValueCount,
        /// Its disk is new, and the other nodes have not yet confirmed that every write has its copies again.
        pub has_new_disk: bool = false,
        /// The values at risk that cannot be read without the nodes that are down.
        pub unreadable: u64 = 0,
    }
}

impl LargeValueStatus {
    /// Whether all values, except lost ones, are known to be fully redundant. If all nodes report this, one can safely be removed.
    pub fn is_safe(&self) -> bool {
        !self.is_starting && self.unchecked == 0 && self.at_risk.known == 0
    }
}

crate::wire_struct! {
    /// Lists the large values that the responding node counts as below full redundancy or lost.
    pub struct ListAtRisk {
        /// Where the page begins: [`AtRiskPage::next`] of the page before, nil for the first.
        pub after: Option<Bytes>,
        /// Only the deadline is used.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// A large value that is below full redundancy or lost.
    pub struct ValueAtRisk {
        /// Its bucket.
        pub bucket: BucketName,
        /// Its key.
        pub key: Key,
        /// The upload that it came from.
        pub upload: Actor,
        /// Too few fragments are left to read it.
        pub is_lost: bool,
    }
}

crate::wire_struct! {
    /// A page of large values that are below full redundancy or lost.
    pub struct AtRiskPage {
        /// The values, in the order of the hashes of their keys.
        pub values: Vec<ValueAtRisk>,
        /// Where the next page begins; nil after the last page.
        pub next: Option<Bytes>,
    }
}
