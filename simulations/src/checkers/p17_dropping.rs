//! P17: no fragment goes that a version needs which nothing replaced, or an upload that nobody aborted.
//!
//! Every removal of a sealed fragment is judged when its file goes. Only what another node holds as well, what no end of the upload named, and
//! what has rotted may go from a value that stands.
//!
//! A value that was replaced may lose its fragments once a majority of the key's owners know it durably, because the only one that has heard of
//! the later write might lose it with its disk. That is judged when a node comes to know that its value was replaced. Where two layouts serve
//! it takes a majority by each, and where fewer owners than that are not gone, all of them.
//!
//! That nobody knows an upload must not be found while an owner or fallback is down or being rebuilt. This is judged as a rule, not by a loss: within the
//! fault budget another node knows what that owner has lost, and all are asked. Nor may it be found while the layout changes.

use crate::fragments::Fragment;
use crate::violation::{Property, Violation};

/// What is true of a fragment that goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Its upload was aborted, or nobody was told that it had begun.
    Nobody,
    /// Its upload is open.
    Upload,
    /// It is part of a value that nothing replaced, and no other node holds the same.
    Value,
    /// Another node holds the same.
    Spare,
    /// Its value was replaced.
    Replaced,
}

/// Judges the removal of a fragment.
pub fn check(fragment: Fragment, need: Need) -> Result<(), Violation> {
    let why = match need {
        Need::Nobody | Need::Spare | Need::Replaced => return Ok(()),
        Need::Upload => "is still being uploaded",
        Need::Value => "nothing replaced",
    };
    let Fragment { upload, part, index } = fragment;
    let what = format!("fragment {index} of part {part:x} goes, whose value {upload:x} {why}");
    Err(Violation::new(Property::P17, what))
}

/// Judges a node that has found out that a value was replaced: so many of the key's `owners` by one layout know it durably, and so
/// many are `left`.
pub fn check_replaced(
    upload: u64,
    known_by: usize,
    (owners, left): (usize, usize),
) -> Result<(), Violation> {
    if known_by > owners / 2 || known_by == left {
        return Ok(());
    }
    let what = format!(
        "value {upload:x} is taken for replaced, which {known_by} of {owners} owners know durably"
    );
    Err(Violation::new(Property::P17, what))
}

/// A node has found out that an upload was replaced which never was a value. It may still become one.
pub fn check_was_value(upload: u64) -> Result<(), Violation> {
    let what =
        format!("upload {upload:x} is taken for a replaced value, and has never been a value");
    Err(Violation::new(Property::P17, what))
}

/// Judges a node that has found out that all nodes agree on an upload, or that none knows it. `unable` could not tell, all the while.
pub fn check_unanimous(upload: u64, unable: Option<u16>) -> Result<(), Violation> {
    let Some(node) = unable else { return Ok(()) };
    let what = format!(
        "all nodes are said to agree on upload {upload:x} while node {node} is down or being rebuilt"
    );
    Err(Violation::new(Property::P17, what))
}

/// Judges the same node by its epoch.
pub fn check_resting(upload: u64, is_resting: bool) -> Result<(), Violation> {
    Property::P17.check(is_resting, || {
        format!(
            "all nodes are said to agree on upload {upload:x} while records change their owners"
        )
    })
}

/// Judges a node that offers a spare fragment. `absent` is in the part's preference list, and was down whenever the node can have planned that.
/// A plan without it may leave too many fragments with the others.
pub fn check_offer(part: u64, absent: Option<u16>) -> Result<(), Violation> {
    let Some(node) = absent else { return Ok(()) };
    let what = format!("a spare fragment of part {part:x} is given up while node {node} is down");
    Err(Violation::new(Property::P17, what))
}

/// Judges a node's offers. It neither removes an abandoned one's fragment nor vouches for it, so a layout change may wait for ever.
pub fn check_offers_end(is_abandoned: bool) -> Result<(), Violation> {
    Property::P17.check(!is_abandoned, || "a fragment stays offered".to_owned())
}

/// Judges a start: `lost` is a fragment that was durable and is not there.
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

#[cfg(test)]
mod tests {
    use super::{Need, check, check_kept, check_replaced, check_resting, check_unanimous};
    use crate::fragments::Fragment;

    #[test]
    fn a_fragment_that_goes_too_early_is_caught() {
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
