//! P14 for the operator's commands on large values: repairs, listings and discards report the truth.

use std::collections::BTreeSet;

use crate::violation::{Property, Violation};

/// The distinct fragments of one part.
#[derive(Clone, Copy, Debug)]
pub struct PartCount {
    /// Those on some disk.
    pub stored: usize,
    /// Those in the part's coding.
    pub coded: usize,
}

/// Checks that a repair reports a value that was acknowledged before it began, and is still a value, sibling or older version.
pub fn check_repaired(upload: u64, is_reported: bool) -> Result<(), Violation> {
    Property::P14.check(is_reported, || format!("a repair of its key omits value {upload:x}"))
}

/// Checks that no live value is reported as lost. The fault budget keeps every one readable.
pub fn check_lost(upload: u64, is_reported_lost: bool, is_live: bool) -> Result<(), Violation> {
    Property::P14.check(!(is_reported_lost && is_live), || {
        format!("a repair reports value {upload:x} as lost, but it can be read")
    })
}

/// Checks a value that a repair reports as complete, and that has gained no fragment since the repair began.
pub fn check_complete(upload: u64, count: PartCount) -> Result<(), Violation> {
    Property::P14.check(count.stored >= count.coded, || {
        format!("a repair reports value {upload:x} as complete, but a part has {count:?}")
    })
}

/// Checks that a value at risk is listed under its key.
pub fn check_listed(upload: u64, has_its_key: bool) -> Result<(), Violation> {
    Property::P14.check(has_its_key, || format!("value {upload:x} is listed under another key"))
}

/// Checks that a node lists as many values as its status counts, if that did not change meanwhile.
pub fn check_all_listed(listed: u64, counted: u64) -> Result<(), Violation> {
    Property::P14.check(listed == counted, || {
        format!("the node lists {listed} values at risk, but its status counts {counted}")
    })
}

/// Checks the open uploads of a quiet cluster. `is_whole` says that the listing has no further page.
pub fn check_open_uploads(
    listed: &BTreeSet<u64>,
    open: &BTreeSet<u64>,
    is_whole: bool,
) -> Result<(), Violation> {
    let fits = if is_whole { listed == open } else { listed.is_subset(open) };
    Property::P14
        .check(fits, || format!("uploads {listed:x?} are listed, but {open:x?} should be open"))
}

/// Checks a discard that has succeeded.
pub fn check_discarded(is_value: bool) -> Result<(), Violation> {
    Property::P14.check(!is_value, || "the parts of a finished upload were discarded".to_owned())
}
