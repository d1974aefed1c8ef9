//! Reports on the redundancy of erasure-coded values.
//!
//! Every fragment holder checks a value, so several nodes know of the same risk. Only one counts it, so the counts can be summed.

use bytes::Bytes;

use super::request::RequestOptions;
use crate::key::{BucketName, Key};
use crate::version::Actor;

crate::wire_struct! {
    /// A number of large values, as one node sees them.
    #[derive(Copy, Default)]
    pub struct ValueCount {
        /// The values that this node knows to be in that state.
        pub known: u64,
        /// Those of them that no other node counts.
        pub counted: u64,
    }
}

crate::wire_struct! {
    /// The large values of which one node holds fragments.
    #[derive(Copy, Default)]
    pub struct LargeValueStatus {
        /// Fragments on its disk.
        pub fragments: u64,
        /// Their bytes, estimated from a sample.
        pub bytes: u64,
        /// The node has started, and its peers have not confirmed yet that it lacks no fragments.
        pub is_starting: bool,
        /// Values that it has to check, because a node has started or the layout has changed.
        pub unchecked: u64,
        /// Values that are below full redundancy.
        pub at_risk: ValueCount,
        /// Values of which too few fragments are left to read them.
        pub lost: ValueCount,
    }
}

impl LargeValueStatus {
    /// Whether every value that is not lost is known to have its full redundancy. A node may be taken away when this is true of all nodes.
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
