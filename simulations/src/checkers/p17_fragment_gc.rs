//! P17: fragment GC never removes a fragment that a live value or an open upload needs.
//!
//! Every removal of a sealed fragment is checked. A live value may lose only fragments that another node also holds, that are not in its
//! manifest, or that are corrupt.
//!
//! A replaced value may lose its fragments once the replacing write is durable on a majority of the key's owners: a single owner could lose
//! that write with its disk. This is checked when a node concludes that the value was replaced. During a layout change it takes a majority
//! in each layout, or all remaining owners if fewer remain.
//!
//! No node may conclude that an upload is unknown during a layout change, or while an owner or fallback is down or rebuilding. The rule is
//! checked directly, because breaking it loses no data within the fault budget: all nodes are asked, and another still knows the upload.

use crate::fragments::Fragment;
use crate::violation::{Property, Violation};

/// Whether a removed fragment is still needed, and why.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Its upload was aborted, or its start was never acknowledged.
    Nobody,
    /// Its upload is open.
    Upload,
    /// It belongs to a live value, and no other node holds it.
    Value,
    /// Another node holds the same fragment.
    Spare,
    /// Its value was replaced.
    Replaced,
}

/// Checks the removal of a fragment.
pub fn check(fragment: Fragment, need: Need) -> Result<(), Violation> {
    let why = match need {
        Need::Nobody | Need::Spare | Need::Replaced => return Ok(()),
        Need::Upload => "is still being uploaded",
        Need::Value => "is still live",
    };
    let Fragment { upload, part, index } = fragment;
    let what = format!("fragment {index} of part {part:x} is removed, but value {upload:x} {why}");
    Err(Violation::new(Property::P17, what))
}

/// Checks the conclusion that a value was replaced. Of the key's `owners` in one layout, `left` remain and `known_by` durably hold the
/// replacement.
pub fn check_replaced(
    upload: u64,
    known_by: usize,
    (owners, left): (usize, usize),
) -> Result<(), Violation> {
    if known_by > owners / 2 || known_by == left {
        return Ok(());
    }
    let what = format!(
        "value {upload:x} is considered replaced, but that is durable on only {known_by} of {owners} owners"
    );
    Err(Violation::new(Property::P17, what))
}

/// Reports a node that considers an unfinished upload replaced. The upload could still finish.
pub fn check_was_value(upload: u64) -> Result<(), Violation> {
    let what = format!("upload {upload:x} is considered replaced, but was never finished");
    Err(Violation::new(Property::P17, what))
}

/// Checks the conclusion that all nodes agree on an upload, or that none knows it. `unable` was down or rebuilding throughout.
pub fn check_unanimous(upload: u64, unable: Option<u16>) -> Result<(), Violation> {
    let Some(node) = unable else { return Ok(()) };
    let what = format!(
        "all nodes are said to agree on upload {upload:x} while node {node} is down or being rebuilt"
    );
    Err(Violation::new(Property::P17, what))
}

/// Checks that a node does not conclude during a layout change that all nodes agree on an upload, or that none knows it.
pub fn check_resting(upload: u64, is_resting: bool) -> Result<(), Violation> {
    Property::P17.check(is_resting, || {
        format!(
            "all nodes are said to agree on upload {upload:x} while records change their owners"
        )
    })
}

/// Checks an offer to give up a spare fragment. `absent` is a node of the preference list that was down while the offer was planned.
/// Planning without it can leave too many fragments on the other nodes.
pub fn check_offer(part: u64, absent: Option<u16>) -> Result<(), Violation> {
    let Some(node) = absent else { return Ok(()) };
    let what = format!("a spare fragment of part {part:x} is given up while node {node} is down");
    Err(Violation::new(Property::P17, what))
}

/// Checks that no offer to give up a fragment stays pending. The holder would neither remove that fragment nor confirm it to its peers,
/// which could block a layout change for ever.
pub fn check_offers_end(is_abandoned: bool) -> Result<(), Violation> {
    Property::P17.check(!is_abandoned, || "a fragment offer was never withdrawn".to_owned())
}

/// Checks a node's fragments after a restart. `lost` is one that was durable but is now missing.
pub fn check_kept(node: u16, lost: Option<Fragment>) -> Result<(), Violation> {
    match lost {
        None => Ok(()),
        Some(Fragment { part, index, .. }) => {
            let what =
                format!("node {node} had sealed fragment {index} of part {part:x}, and lost it");
            Err(Violation::new(Property::P17, what))
        }
    }
}

/// Checks that a node with saved listings starts with the same fragments that listing its directories gives.
pub fn check_restored<T: PartialEq>(held: &[T], listed: &[T]) -> Result<(), Violation> {
    Property::P17.check(held == listed, || {
        let (held, listed) = (held.len(), listed.len());
        format!("a node starts with {held} fragments, which are not the {listed} on its disk")
    })
}

/// Checks that a holder drops no fragment on a verdict that leaves the upload's state or its manifest open.
pub fn check_conclusive(has_dropped: bool, is_inconclusive: bool) -> Result<(), Violation> {
    Property::P17.check(!(has_dropped && is_inconclusive), || {
        "a fragment is dropped, although the owners may not agree on its upload".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::{Need, check, check_kept, check_replaced, check_resting, check_unanimous};
    use crate::fragments::Fragment;

    #[test]
    fn a_fragment_that_is_removed_too_early_is_caught() {
        let fragment = Fragment { upload: 1, part: 2, index: 3 };
        assert_eq!(check(fragment, Need::Nobody), Ok(()));
        assert!(check(fragment, Need::Upload).is_err());
        assert!(check(fragment, Need::Value).is_err());
        assert!(check(fragment, Need::Spare).is_ok() && check(fragment, Need::Replaced).is_ok());
        assert!(check_replaced(1, 2, (3, 3)).is_ok() && check_replaced(1, 1, (3, 2)).is_err());
        assert!(check_replaced(1, 1, (3, 1)).is_ok());
        assert!(check_resting(1, true).is_ok() && check_resting(1, false).is_err());
        assert!(check_unanimous(1, None).is_ok() && check_unanimous(1, Some(0)).is_err());
        assert!(check_kept(0, None).is_ok() && check_kept(0, Some(fragment)).is_err());
    }
}
