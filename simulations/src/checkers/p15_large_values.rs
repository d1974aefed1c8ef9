//! P15: reading a large value returns exactly the bytes of one write, or an error.
//!
//! It never returns a prefix, or a mixture of two values or upload attempts. The error "replaced" requires that the value was replaced. The
//! error "damaged" requires a loss beyond the guarantee, which no plan causes.
//!
//! An acknowledged value survives the loss of N / 2 nodes or, with three or more zones, of any one zone. At full redundancy on six or more
//! nodes it survives the loss of any two. These rules are implemented here from the manual, independently of the node.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_ring::Zone;

use crate::oracle::WriteId;
use crate::violation::{Property, Violation};

/// The fragments of one part, by node.
pub type Holdings = BTreeMap<u16, BTreeSet<u8>>;

/// The zone of each member.
pub type Zones = BTreeMap<u16, Zone>;

/// The failure domains that the guarantee refers to: the zones, or the machines if some are named and there are fewer than three zones.
pub(crate) fn domains(members: &Zones) -> Zones {
    let is_by_machine = members.values().any(|zone| zone.machine().is_some())
        && members.values().map(Zone::name).collect::<BTreeSet<_>>().len() < 3;
    let domain = |(node, zone): (&u16, &Zone)| {
        let name = if is_by_machine { zone.machine() } else { Some(zone.name()) };
        (*node, name.unwrap_or(&format!("n{node}")).parse().expect("the name is valid"))
    };
    members.iter().map(domain).collect()
}

/// The redundancy guarantee of a part: it survives the loss of any `nodes` nodes, or of any one zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Promise {
    /// How many nodes, up to 2.
    pub nodes: usize,
    /// Whether the loss of a zone is covered.
    pub zone: bool,
}

impl Promise {
    /// The guarantee at full redundancy on these members, with replication factor `copies`.
    pub fn of(members: &Zones, copies: usize) -> Self {
        let nodes = if members.len() >= 6 { 2 } else { copies / 2 };
        let zone = members.values().collect::<BTreeSet<_>>().len() >= 3;
        Self { nodes: nodes.min(members.len().saturating_sub(1)), zone }
    }

    /// Whether the guarantee covers the loss of these nodes.
    pub fn covers(self, lost: &BTreeSet<u16>, zones: &Zones) -> bool {
        let struck: BTreeSet<Option<&Zone>> = lost.iter().map(|node| zones.get(node)).collect();
        lost.len() <= self.nodes || self.zone && struck.len() == 1 && !struck.contains(&None)
    }

    /// Finds a set of nodes whose loss the guarantee covers, but which would leave fewer than `needed` fragments.
    pub fn breach(self, held: &Holdings, needed: usize, zones: &Zones) -> Option<BTreeSet<u16>> {
        let nodes = || held.keys().copied();
        let pairs = nodes().flat_map(|one| nodes().map(move |other| BTreeSet::from([one, other])));
        let zone = |one| nodes().filter(|it| zones.get(it) == zones.get(&one)).collect();
        let mut losses = std::iter::once(BTreeSet::new()).chain(pairs).chain(nodes().map(zone));
        losses.find(|lost| {
            let left = held.iter().filter(|(node, _)| !lost.contains(node)).flat_map(|it| it.1);
            self.covers(lost, zones) && left.collect::<BTreeSet<_>>().len() < needed
        })
    }
}

/// Checks that `needed` fragments of a part remain after any loss that its guarantee covers.
pub fn check_redundancy(
    part: u64,
    held: &Holdings,
    needed: usize,
    (promise, zones): (Promise, &Zones),
    when: &str,
) -> Result<(), Violation> {
    let Some(lost) = promise.breach(held, needed, zones) else { return Ok(()) };
    let what = format!(
        "{when}, part {part:x} has fewer than {needed} fragments without nodes {lost:?}: {held:?}"
    );
    Err(Violation::new(Property::P15, what))
}

/// Checks that a fragment confirmed as durable on a node was sealed there.
pub fn check_confirmed(
    (part, index): (u64, u8),
    node: u16,
    was_sealed: bool,
) -> Result<(), Violation> {
    if was_sealed {
        return Ok(());
    }
    let what =
        format!("fragment {index} of part {part:x} is confirmed, but node {node} never sealed it");
    Err(Violation::new(Property::P15, what))
}

/// Checks the size that a read reports. `stored` is the size written, if the write was a large value.
pub fn check_size(stored: Option<u64>, size: u64) -> Result<(), Violation> {
    if stored == Some(size) {
        return Ok(());
    }
    let what = format!("a read reports a large value of {size} bytes, but {stored:?} were stored");
    Err(Violation::new(Property::P15, what))
}

/// Checks the hash that a node reports for the bytes that it stored.
pub fn check_hash(sent: [u8; 16], stored: [u8; 16]) -> Result<(), Violation> {
    if sent == stored {
        return Ok(());
    }
    let what = "a node stored different bytes than it was sent".to_owned();
    Err(Violation::new(Property::P15, what))
}

/// Checks the bytes of a range.
pub fn check_range(write: WriteId, stored: Option<&[u8]>, read: &[u8]) -> Result<(), Violation> {
    if stored == Some(read) {
        return Ok(());
    }
    let what = format!("a range read of write {write} returned {} bytes that differ", read.len());
    Err(Violation::new(Property::P15, what))
}

/// Checks a reader that was told that its value had been replaced.
pub fn check_replaced(write: WriteId, is_replaced: bool) -> Result<(), Violation> {
    if is_replaced {
        return Ok(());
    }
    let what = format!("a read reported write {write} as replaced, but it was not");
    Err(Violation::new(Property::P15, what))
}

/// Reports a live value whose fragments are lost.
pub fn check_lost(write: WriteId) -> Result<(), Violation> {
    let what = format!("the bytes of write {write} are lost");
    Err(Violation::new(Property::P15, what))
}

#[cfg(test)]
mod tests {
    use super::{
        Holdings, Promise, Zones, check_hash, check_lost, check_range, check_replaced, check_size,
    };

    #[test]
    fn a_part_that_a_covered_loss_would_destroy_is_caught() {
        let breach = |zones: &str, copies, held: &[&[u8]]| {
            let zones: Zones =
                (0..).zip(zones.chars().map(|it| it.to_string().parse().unwrap())).collect();
            let held: Holdings =
                (0..).zip(held.iter().map(|it| it.iter().copied().collect())).collect();
            Promise::of(&zones, copies).breach(&held, 4, &zones).map(Vec::from_iter)
        };
        assert_eq!(breach("aaa", 3, &[&[0, 1], &[2, 3], &[4, 5]]), None);
        assert_eq!(breach("aaa", 3, &[&[0, 1], &[2, 3]]), Some(vec![0]));
        assert_eq!(breach("aabc", 3, &[&[0, 1], &[2], &[3, 4], &[5]]), Some(vec![0, 1]));
        assert_eq!(breach("aaaaa", 5, &[&[0, 1], &[2], &[3], &[4], &[5]]), Some(vec![0, 1]));
        assert_eq!(breach("a", 3, &[]), Some(vec![]));
    }

    #[test]
    fn a_prefix_a_mixture_and_a_false_alarm_are_caught() {
        assert!(check_size(Some(3), 3).is_ok() && check_size(Some(3), 2).is_err());
        assert!(check_size(None, 0).is_err());
        assert!(check_hash([1; 16], [1; 16]).is_ok() && check_hash([1; 16], [2; 16]).is_err());
        assert!(check_range(1, Some(b"abc"), b"abc").is_ok());
        assert!(check_range(1, Some(b"abc"), b"ab").is_err());
        assert!(check_range(1, Some(b"abc"), b"abX").is_err());
        assert!(check_replaced(1, true).is_ok() && check_replaced(1, false).is_err());
        assert!(check_lost(1).is_err());
    }
}
