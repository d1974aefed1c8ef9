//! Zone awareness: how many replicas of a partition each zone may hold.
//!
//! Replicas are dealt to the zones in rounds, skipping zones with no node left. All rounds but the last give each zone its *base*, which
//! every replica set (row) must have. The remaining replicas, the *extras*, go to distinct zones that still have a free node. With at least
//! as many zones as owners, the base is zero and each replica has its own zone. With two zones and three owners, each zone has a base of
//! one. A replica set thus spans as many zones as possible, and losing a zone loses as few replicas as possible.
//!
//! A machine holds at most one replica, so in these rules all its nodes count as one node: a *unit*. With fewer machines than owners that
//! is impossible. The machines then take the place of the zones, and each node is a unit.
//!
//! Rows are built step by step, so the rule is stated for incomplete rows too: a row is *sound* when it can still be completed. Sound rows
//! form a laminar matroid, which is why the augmenting paths in `moves` always succeed.

use std::collections::BTreeMap;

use crate::member::Member;

/// The zones of a layout's members and the rule for one number of owners.
pub(super) struct Spread {
    /// The zone of each member, as an index into `base`.
    zone_of: Vec<u16>,
    /// The machine of each member, as the index of its first member.
    machine_of: Vec<u16>,
    /// Whether the units are machines. Otherwise they are nodes.
    has_enough_machines: bool,
    /// The minimum number of replicas that each row has in each zone.
    base: Vec<usize>,
    /// Whether a zone has a node left for one copy above its base.
    takes_extra: Vec<bool>,
    /// The number of replicas per row beyond the zones' bases.
    extras: usize,
}

/// An unassigned cell in a row under construction.
pub(super) const HOLE: u16 = u16::MAX;

impl Spread {
    /// The rule for rows of `owners` owners. `owners` must not exceed the number of members.
    pub(super) fn new<'a>(members: &'a [Member], owners: usize) -> Spread {
        let mut firsts = BTreeMap::new();
        let first = |(member, index): (&'a Member, u16)| {
            member.zone.machine().map_or(index, |machine| *firsts.entry(machine).or_insert(index))
        };
        let machine_of: Vec<u16> = members.iter().zip(0..).map(first).collect();
        let is_first = |member: &usize| usize::from(machine_of[*member]) == *member;
        let has_enough_machines = (0..members.len()).filter(is_first).count() >= owners;
        // A machine whose nodes name different zones is in the zone of its first node.
        let zone = |machine: &u16| {
            (members[usize::from(*machine)].zone.name(), (!has_enough_machines).then_some(*machine))
        };
        let mut zones: Vec<_> = machine_of.iter().map(zone).collect();
        zones.sort_unstable();
        zones.dedup();
        let index_of =
            |machine| zones.binary_search(&zone(machine)).expect("every zone is listed") as u16;
        let zone_of: Vec<u16> = machine_of.iter().map(index_of).collect();
        let mut sizes = vec![0usize; zones.len()];
        let units = (0..members.len()).filter(|member| is_first(member) || !has_enough_machines);
        units.for_each(|unit| sizes[usize::from(zone_of[unit])] += 1);

        let poured = |level: usize| sizes.iter().map(|size| level.min(*size)).sum::<usize>();
        let level = (0..owners).take_while(|level| poured(level + 1) < owners).count();
        Spread {
            base: sizes.iter().map(|size| level.min(*size)).collect(),
            takes_extra: sizes.iter().map(|size| *size > level).collect(),
            extras: owners - poured(level),
            zone_of,
            machine_of,
            has_enough_machines,
        }
    }

    pub(super) fn zones(&self) -> usize {
        self.base.len()
    }

    pub(super) fn zone_of(&self, member: u16) -> usize {
        usize::from(self.zone_of[usize::from(member)])
    }

    pub(super) fn machine_of(&self, member: u16) -> usize {
        usize::from(self.machine_of[usize::from(member)])
    }

    /// A member's unit, as the index of the unit's first member.
    pub(super) fn unit_of(&self, member: u16) -> usize {
        if self.has_enough_machines { self.machine_of(member) } else { usize::from(member) }
    }

    /// Whether a complete row of owners obeys the rule.
    pub(super) fn is_sound(&self, owners: &[u16]) -> bool {
        let mut row = vec![HOLE; owners.len()];
        owners.iter().enumerate().all(|(at, owner)| {
            let is_admitted = self.admits(&row, at, *owner);
            row[at] = *owner;
            is_admitted
        })
    }

    /// The fewest and the most copies that a zone may hold of one partition.
    pub(super) fn bounds(&self, zone: usize) -> (usize, usize) {
        (self.base[zone], self.base[zone] + usize::from(self.takes_extra[zone]))
    }

    /// Whether a sound row stays sound when `coming` takes the place of the cell at `leaving`, a hole or a member.
    pub(super) fn admits(&self, row: &[u16], leaving: usize, coming: u16) -> bool {
        let staying =
            || row.iter().enumerate().filter(|(at, cell)| *at != leaving && **cell != HOLE);
        let unit = self.unit_of(coming);
        if row[leaving] == coming || staying().any(|(_, cell)| self.unit_of(*cell) == unit) {
            return false;
        }
        let zone = self.zone_of(coming);
        if row[leaving] != HOLE && self.zone_of(row[leaving]) == zone {
            return true;
        }
        let beside = staying().filter(|(_, cell)| self.zone_of(**cell) == zone).count();
        let (least, most) = self.bounds(zone);
        if beside < least {
            return true;
        }
        // A replica is an extra if the earlier cells of the row already fill its zone's base.
        let is_extra = |(at, cell): &(usize, &u16)| {
            let zone = self.zone_of(**cell);
            let before =
                staying().filter(|(other, cell)| other < at && self.zone_of(**cell) == zone);
            before.count() >= self.base[zone]
        };
        beside < most && staying().filter(is_extra).count() < self.extras
    }
}

#[cfg(test)]
mod tests {
    use super::{HOLE, Spread};
    use crate::id::NodeId;
    use crate::member::Member;

    fn spread(zones: &[&str], owners: usize) -> Spread {
        let member = |(index, zone): (usize, &&str)| Member {
            zone: zone.parse().unwrap(),
            ..Member::new(NodeId(index as u128))
        };
        Spread::new(&zones.iter().enumerate().map(member).collect::<Vec<_>>(), owners)
    }

    #[test]
    fn with_enough_zones_no_two_copies_share_one() {
        let rule = spread(&["a", "a", "b", "c"], 3);
        assert!(!rule.admits(&[0, HOLE, HOLE], 1, 1), "second copy in zone a");
        assert!(rule.admits(&[0, HOLE, HOLE], 1, 2));
        assert!(rule.admits(&[0, 2, 3], 0, 1), "a neighbour in the same zone may take over");
    }

    #[test]
    fn with_fewer_zones_than_owners_every_zone_has_a_copy() {
        let rule = spread(&["a", "a", "a", "b", "b"], 3);
        assert!(rule.admits(&[0, HOLE, HOLE], 1, 1));
        assert!(
            !rule.admits(&[0, 1, HOLE], 2, 2),
            "three copies in zone a would leave none for zone b"
        );
        assert!(rule.admits(&[0, 1, HOLE], 2, 3));
    }

    #[test]
    fn a_small_zone_is_full_and_the_others_carry_the_rest() {
        let rule = spread(&["a", "b", "b", "b"], 4);
        assert_eq!((rule.bounds(0), rule.bounds(1)), ((1, 1), (2, 3)));
    }
}
