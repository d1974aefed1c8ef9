//! The layout planner: assigns partitions (virtual nodes) to members and orders each preference list, one class at a time.
//!
//! All arithmetic is on integers, so that every machine plans the same layout.
//!
//! **Fair shares.** A node's share is proportional to its weight. But a node cannot own a partition twice, and [`Spread`] bounds the
//! replicas per zone. The excess of a capped node or zone is distributed among the others (water-filling).
//!
//! **Rounding.** Each share is rounded down or up: first those of zones, then those of the nodes in each zone. This always adds up, because
//! a zone's share lies between the sums of its nodes' rounded-down and rounded-up shares. Nodes that owned more before are rounded up
//! first, which saves a move. The largest fractions come next, then the lowest indexes.
//!
//! **Machines.** Shares are computed and rounded as if each unit of [`Spread`] were one node with the sum of its nodes' weights. The result
//! is then divided among those nodes by weight.
//!
//! **The first table of a class** follows McNaughton's wrap-around rule. Lay all nodes out on a line, zone by zone, each as long as its
//! target number of partitions. Cut the line into n equal pieces and stack them: column p owns partition p. No node is longer than a piece,
//! so none appears twice in a column. A zone of `base` to `base + 1` pieces covers each column that often.
//!
//! Each node then shares partitions with few others, so few combinations of failures lose data (Cidon et al., "Copysets", 2013). But with
//! too few such neighbours, all of a node's partitions may already have a replica in a new member's zone, and none could move there. So
//! swaps that preserve counts and zones spread each node over the four quarters of the table, which about quadruples its neighbours. Later
//! tables are derived from the previous one (`moves.rs`).
//!
//! **Order of owners.** The first reachable owner coordinates a key's requests. So each node is first (the *leader*) in one in n of its
//! partitions, rounded up. This is always feasible: giving each owner 1/n of every row is a fractional flow, and flows can be rounded. The
//! previous leader is kept where possible, because a new coordinator adds an entry to each key's vector clock.
//!
//! **Fallbacks** come from the zones with the fewest replicas of the partition, chosen by weighted rendezvous hashing (Thaler and
//! Ravishankar, 1998). This spreads a failed node's load over the cluster, and a membership change alters few lists. A small machine alone
//! in its zone would become the fallback for the whole cluster. So a node is skipped once it has [`CROWD`] times its fair share of a list
//! position, unless no other node is left. Before all that, the machines with the fewest nodes in the list are preferred.

use std::cmp::Reverse;
use std::collections::VecDeque;

use super::spread::{HOLE, Spread};
use super::{Layout, LayoutInput, ReplicationClass, Table, body, moves, preference_shape};
use crate::error::LayoutError;
use crate::hash::{PartitionCount, PartitionId};
use crate::member::Member;

/// See [`Layout::plan`].
pub(super) fn plan(input: LayoutInput, previous: Option<&Layout>) -> Result<Layout, LayoutError> {
    let LayoutInput { lineage, version, partitions, mut classes, mut members } = input;
    body::check_sizes(members.len(), classes.len())?;
    members.sort_by_key(|member| member.id);
    classes.sort_by_key(ReplicationClass::id);
    if let Some(twice) = members.windows(2).find(|pair| pair[0].id == pair[1].id) {
        return Err(LayoutError::DuplicateMember(twice[0].id));
    }
    if let Some(twice) = classes.windows(2).find(|pair| pair[0].id() == pair[1].id()) {
        return Err(LayoutError::DuplicateClass(twice[0].id()));
    }
    if let Some(previous) = previous.filter(|previous| previous.partitions != partitions) {
        return Err(LayoutError::PartitionsChanged {
            previous: previous.partitions.get(),
            planned: partitions.get(),
        });
    }
    let table = |class: &ReplicationClass| plan_table(*class, &members, partitions, previous);
    let tables: Vec<Table> = classes.iter().map(table).collect();
    let name = body::name_of((lineage, version), partitions, &members, &tables);
    Ok(Layout { name, partitions, members, tables })
}

/// See [`Layout::with_class`].
pub(super) fn add_class(
    layout: &Layout,
    class: ReplicationClass,
    name: (u64, u64),
) -> Result<Layout, LayoutError> {
    let Layout { partitions, members, mut tables, .. } = layout.clone();
    body::check_sizes(members.len(), tables.len() + 1)?;
    match tables.binary_search_by_key(&class.id(), |table| table.class.id()) {
        Ok(_) => return Err(LayoutError::DuplicateClass(class.id())),
        Err(place) => tables.insert(place, plan_table(class, &members, partitions, None)),
    }
    let name = body::name_of(name, partitions, &members, &tables);
    Ok(Layout { name, partitions, members, tables })
}

fn plan_table(
    class: ReplicationClass,
    members: &[Member],
    partitions: PartitionCount,
    previous: Option<&Layout>,
) -> Table {
    let (owners, width) = preference_shape(class, members.len());
    let spread = Spread::new(members, owners);
    let slots = u64::from(partitions.get()) * owners as u64;
    let shares = fair_shares(members, &spread, u64::from(partitions.get()), owners);
    let kept = previous.and_then(|previous| kept_owners(previous, class, members));
    let rows = match &kept {
        None => {
            let targets = round_shares(&shares, &spread, slots, &vec![0; members.len()]);
            first_replica_sets(&targets, &spread, partitions.get() as usize, owners)
        }
        Some(kept) => {
            let mut held = vec![0; members.len()];
            kept.iter().flatten().for_each(|member| held[usize::from(*member)] += 1);
            let targets = round_shares(&shares, &spread, slots, &held);
            moves::rebalance(kept, targets, &spread, owners)
        }
    };
    let leaders: Vec<u16> =
        kept.iter().flatten().map(|row| row.first().copied().unwrap_or(HOLE)).collect();
    let rows = order_owners(rows, owners, members, &leaders);

    let mut cells = vec![HOLE; partitions.get() as usize * width];
    for (cells, row) in cells.chunks_exact_mut(width).zip(rows.chunks_exact(owners)) {
        cells[..owners].copy_from_slice(row);
    }
    let mut table = Table { class, owners, width, cells };
    choose_fallbacks(&mut table, members, &spread, partitions);
    table
}

/// Each partition's previous owners that are still members, as indexes into `members`. Their order is kept, so the second owner succeeds a
/// departed leader. `None` if the class is new.
fn kept_owners(
    previous: &Layout,
    class: ReplicationClass,
    members: &[Member],
) -> Option<Vec<Vec<u16>>> {
    let table = previous.table(class.id())?;
    let now = |member: &Member| members.binary_search_by_key(&member.id, |member| member.id).ok();
    let now: Vec<Option<usize>> = previous.members.iter().map(now).collect();
    let renamed = |cell: &u16| now[usize::from(*cell)].map(|index| index as u16);
    let row = |partition| table.row(partition)[..table.owners].iter().filter_map(renamed).collect();
    Some(previous.partitions.partitions().map(row).collect())
}

/// A non-negative fraction. Numerators stay below 2^40 and denominators below 2^20 (see `limits`), so cross-multiplying for a comparison
/// fits 64 bits.
#[derive(Clone, Copy, Debug)]
struct Fraction {
    numerator: u64,
    denominator: u64,
}

impl Fraction {
    fn whole(number: u64) -> Fraction {
        Fraction { numerator: number, denominator: 1 }
    }

    fn floor(self) -> u64 {
        self.numerator / self.denominator
    }

    /// The fractional part.
    fn remainder(self) -> Fraction {
        Fraction { numerator: self.numerator % self.denominator, denominator: self.denominator }
    }

    fn compare(self, other: Fraction) -> std::cmp::Ordering {
        (self.numerator * other.denominator).cmp(&(other.numerator * self.denominator))
    }
}

/// The fair shares of all members and zones.
struct Shares {
    /// By unit index; zero at the other member indexes.
    units: Vec<Fraction>,
    /// By member index: the member's fraction of its unit's weight.
    within_unit: Vec<Fraction>,
    /// By zone index: the sum over the zone's members.
    zones: Vec<Fraction>,
}

/// The water level of a group of nodes: what each unit of weight gets, up to `cap` for a node.
#[derive(Clone, Copy)]
struct Level {
    per_weight: Fraction,
    cap: u64,
}

impl Level {
    /// The level at which nodes with these weights (in descending order) hold `volume` in total. `volume` must not exceed their combined
    /// caps.
    fn holding(volume: u64, weights: &[u64], cap: u64) -> Level {
        let mut rest = Fraction { numerator: volume, denominator: weights.iter().sum() };
        for weight in weights {
            if weight * rest.numerator < cap * rest.denominator {
                break;
            }
            rest = Fraction {
                numerator: rest.numerator - cap,
                denominator: rest.denominator - weight,
            };
        }
        // Every node is capped, so any level that caps the lightest node works.
        if rest.denominator == 0 {
            rest = Fraction::whole(cap);
        }
        Level { per_weight: rest, cap }
    }

    fn share(self, weight: u64) -> Fraction {
        let Fraction { numerator, denominator } = self.per_weight;
        if weight * numerator >= self.cap * denominator {
            Fraction::whole(self.cap)
        } else {
            Fraction { numerator: weight * numerator, denominator }
        }
    }

    /// The sum of the shares of these weights, over the level's denominator.
    fn sum(self, weights: &[u64]) -> Fraction {
        let denominator = self.per_weight.denominator;
        let brim = self.cap * denominator;
        let numerator =
            weights.iter().map(|weight| brim.min(weight * self.per_weight.numerator)).sum();
        Fraction { numerator, denominator }
    }
}

/// The fair shares of `owners` copies of each of `partitions` partitions.
fn fair_shares(members: &[Member], spread: &Spread, partitions: u64, owners: usize) -> Shares {
    let mut weights: Vec<Vec<u64>> = vec![Vec::new(); spread.zones()];
    let mut units = vec![0; members.len()];
    for (member, index) in members.iter().zip(0..) {
        units[spread.unit_of(index)] += u64::from(member.weight.get());
    }
    for (weight, unit) in units.iter().zip(0..).filter(|(weight, _)| **weight > 0) {
        weights[spread.zone_of(unit)].push(*weight);
    }
    weights.iter_mut().for_each(|zone| zone.sort_unstable_by(|left, right| right.cmp(left)));
    let levels = zone_levels(&weights, spread, partitions, partitions * owners as u64);
    let share = |(weight, unit): (&u64, u16)| levels[spread.zone_of(unit)].share(*weight);
    let within_unit = |(member, index): (&Member, u16)| Fraction {
        numerator: member.weight.get().into(),
        denominator: units[spread.unit_of(index)],
    };
    Shares {
        units: units.iter().zip(0..).map(share).collect(),
        within_unit: members.iter().zip(0..).map(within_unit).collect(),
        zones: levels.iter().zip(&weights).map(|(level, weights)| level.sum(weights)).collect(),
    }
}

/// A common water level for the zones within their bounds, and a separate level for each zone clamped to a bound.
///
/// Zones are clamped iteratively. If the excess over the upper bounds exceeds the deficit under the lower bounds, the common level can only
/// rise, so the zones above are clamped. Otherwise those below are. Each iteration clamps at least one zone, so the loop ends.
fn zone_levels(weights: &[Vec<u64>], spread: &Spread, cap: u64, slots: u64) -> Vec<Level> {
    let bounds = |zone: usize| {
        let (least, most) = spread.bounds(zone);
        (least as u64 * cap, most as u64 * cap)
    };
    let mut held: Vec<Option<u64>> = vec![None; weights.len()];
    let common = loop {
        let is_free = |zone: &usize| held[*zone].is_none();
        let free: Vec<usize> = (0..weights.len()).filter(is_free).collect();
        let mut open: Vec<u64> =
            free.iter().flat_map(|zone| weights[*zone].iter().copied()).collect();
        open.sort_unstable_by(|left, right| right.cmp(left));
        let level = Level::holding(slots - held.iter().flatten().sum::<u64>(), &open, cap);
        let scale = level.per_weight.denominator;
        let sums: Vec<u64> = free.iter().map(|zone| level.sum(&weights[*zone]).numerator).collect();
        let over = |(zone, sum): (&usize, &u64)| sum.saturating_sub(bounds(*zone).1 * scale);
        let under = |(zone, sum): (&usize, &u64)| (bounds(*zone).0 * scale).saturating_sub(*sum);
        let above: u64 = free.iter().zip(&sums).map(over).sum();
        let below: u64 = free.iter().zip(&sums).map(under).sum();
        if above == 0 && below == 0 {
            break level;
        }
        for entry in free.iter().zip(&sums) {
            let (least, most) = bounds(*entry.0);
            if above >= below && over(entry) > 0 {
                held[*entry.0] = Some(most);
            } else if above < below && under(entry) > 0 {
                held[*entry.0] = Some(least);
            }
        }
    };
    let level_of = |(zone, held): (&Vec<u64>, &Option<u64>)| {
        held.map_or(common, |at| Level::holding(at, zone, cap))
    };
    weights.iter().zip(&held).map(level_of).collect()
}

/// Each member's target number of partitions, summing to `slots`. `held` is the current number (initially zero).
fn round_shares(shares: &Shares, spread: &Spread, slots: u64, held: &[u32]) -> Vec<u32> {
    let held: Vec<u64> = held.iter().map(|held| u64::from(*held)).collect();
    let (mut held_by_zone, mut held_by_unit) = (vec![0; spread.zones()], vec![0; held.len()]);
    let mut members_of = vec![Vec::new(); held.len()];
    for (held, member) in held.iter().zip(0..) {
        held_by_zone[spread.zone_of(member)] += held;
        held_by_unit[spread.unit_of(member)] += held;
        members_of[spread.unit_of(member)].push(usize::from(member));
    }
    let every_zone: Vec<usize> = (0..spread.zones()).collect();
    let zone_targets = round(&every_zone, &shares.zones, &held_by_zone, slots);

    let (mut targets, mut nodes) = (vec![0; held.len()], shares.within_unit.clone());
    for (zone, total) in zone_targets.into_iter().enumerate() {
        let units: Vec<usize> =
            (0..held.len()).filter(|index| spread.zone_of(*index as u16) == zone).collect();
        for (unit, total) in units.iter().zip(round(&units, &shares.units, &held_by_unit, total)) {
            let members = &members_of[*unit];
            members.iter().for_each(|member| nodes[*member].numerator *= total);
            for (member, target) in members.iter().zip(round(members, &nodes, &held, total)) {
                targets[*member] = target as u32;
            }
        }
    }
    targets
}

/// Rounds the shares of `group` to whole numbers that sum up to `total`.
fn round(group: &[usize], shares: &[Fraction], held: &[u64], total: u64) -> Vec<u64> {
    let mut rounded: Vec<u64> = group.iter().map(|index| shares[*index].floor()).collect();
    let surplus = total - rounded.iter().sum::<u64>();
    let has_fraction = |at: &usize| shares[group[*at]].remainder().numerator > 0;
    let mut upward: Vec<usize> = (0..group.len()).filter(has_fraction).collect();
    upward.sort_by(|left, right| {
        let spares_a_move = |at: usize| held[group[at]] > shares[group[at]].floor();
        let fraction = |at: usize| shares[group[at]].remainder();
        let by_move = Reverse(spares_a_move(*left)).cmp(&Reverse(spares_a_move(*right)));
        by_move.then(fraction(*right).compare(fraction(*left))).then(left.cmp(right))
    });
    assert!(surplus as usize <= upward.len(), "shares rounded up cover the total");
    upward.iter().take(surplus as usize).for_each(|at| rounded[*at] += 1);
    rounded
}

/// The concatenated owner rows of a class's first table. `targets` sum to `partitions * owners` and obey the bounds of `spread`.
fn first_replica_sets(
    targets: &[u32],
    spread: &Spread,
    partitions: usize,
    owners: usize,
) -> Vec<u16> {
    let mut rows = wrap_around(targets, spread, partitions, owners);
    exchange(&mut rows, spread, owners, partitions / 2, 0);
    exchange(&mut rows, spread, owners, partitions / 4, owners);
    rows
}

fn wrap_around(targets: &[u32], spread: &Spread, partitions: usize, owners: usize) -> Vec<u16> {
    let mut order: Vec<u16> = (0..targets.len() as u16).collect();
    order.sort_by_key(|member| (spread.zone_of(*member), spread.unit_of(*member), *member));
    let line = order
        .iter()
        .flat_map(|member| std::iter::repeat_n(*member, targets[usize::from(*member)] as usize));
    let mut rows = vec![0; partitions * owners];
    for (position, member) in line.enumerate() {
        rows[(position % partitions) * owners + position / partitions] = member;
    }
    rows
}

/// Swaps about half of the owners between partitions `stride` apart, where both rows stay sound. `stride` is a power of two, or zero if the
/// table is too small. The partition number's bits from `bit` up select the owners, so every combination occurs in a node's range.
fn exchange(rows: &mut [u16], spread: &Spread, owners: usize, stride: usize, bit: usize) {
    let partitions = rows.len() / owners;
    for partition in (0..partitions).filter(|partition| partition & stride != 0) {
        let (front, back) = rows.split_at_mut(partition * owners);
        let near = &mut back[..owners];
        let far = &mut front[(partition - stride) * owners..][..owners];
        for position in (0..owners).filter(|position| partition >> (bit + position) & 1 == 1) {
            let member = near[position];
            if far.contains(&member) {
                continue;
            }
            let fits = |at: &usize| {
                spread.admits(near, position, far[*at]) && spread.admits(far, *at, member)
            };
            if let Some(partner) = (0..owners).find(fits) {
                near[position] = std::mem::replace(&mut far[partner], member);
            }
        }
    }
}

/// Reorders owner rows: the leader first, the others by rendezvous cost. `previous` names the former leader of each
/// partition; it is empty if there was none.
fn order_owners(
    mut rows: Vec<u16>,
    owners: usize,
    members: &[Member],
    previous: &[u16],
) -> Vec<u16> {
    let mut election = Election::new(&rows, owners, members.len());
    for (partition, leader) in previous.iter().enumerate() {
        election.keep(partition, *leader);
    }
    for partition in 0..election.leader.len() {
        if election.leader[partition] == HOLE {
            election.elect(partition);
        }
    }
    let leader = election.leader;
    for (partition, row) in rows.chunks_exact_mut(owners).enumerate() {
        let id = PartitionId(partition as u32);
        row.sort_by_key(|cell| {
            (*cell != leader[partition], cost(&members[usize::from(*cell)], id), *cell)
        });
    }
    rows
}

struct Election<'a> {
    rows: &'a [u16],
    owners: usize,
    /// How many rows a member owns, and which it leads.
    owned: Vec<u64>,
    led: Vec<Vec<usize>>,
    /// By partition; [`HOLE`] until elected.
    leader: Vec<u16>,
}

impl<'a> Election<'a> {
    fn new(rows: &'a [u16], owners: usize, members: usize) -> Election<'a> {
        let mut owned = vec![0; members];
        rows.iter().for_each(|cell| owned[usize::from(*cell)] += 1);
        Election {
            rows,
            owners,
            owned,
            led: vec![Vec::new(); members],
            leader: vec![HOLE; rows.len() / owners],
        }
    }

    fn row(&self, partition: usize) -> &'a [u16] {
        &self.rows[partition * self.owners..(partition + 1) * self.owners]
    }

    fn leads(&self, member: u16) -> u64 {
        self.led[usize::from(member)].len() as u64
    }

    fn has_room(&self, member: u16) -> bool {
        let index = usize::from(member);
        self.leads(member) < self.owned[index].div_ceil(self.owners as u64)
    }

    fn keep(&mut self, partition: usize, leader: u16) {
        if self.row(partition).contains(&leader) && self.has_room(leader) {
            self.appoint(partition, leader);
        }
    }

    fn appoint(&mut self, partition: usize, leader: u16) {
        let former = std::mem::replace(&mut self.leader[partition], leader);
        if former != HOLE {
            self.led[usize::from(former)].retain(|led| *led != partition);
        }
        self.led[usize::from(leader)].push(partition);
    }

    /// Appoints the owner that leads the smallest fraction of its partitions. If all owners are at their limit, one of them passes on the
    /// lead of another partition, along the shortest chain to a node below its limit.
    fn elect(&mut self, partition: usize) {
        let part = |member: u16| (self.leads(member), self.owned[usize::from(member)]);
        let eligible = self.row(partition).iter().copied().filter(|member| self.has_room(*member));
        let least = eligible.min_by(|left, right| {
            let ((left_leads, left_owned), (right_leads, right_owned)) =
                (part(*left), part(*right));
            (left_leads * right_owned).cmp(&(right_leads * left_owned)).then(left.cmp(right))
        });
        match least {
            Some(member) => self.appoint(partition, member),
            None => self.pass_on(partition),
        }
    }

    fn pass_on(&mut self, partition: usize) {
        let mut gains: Vec<Option<usize>> = vec![None; self.owned.len()];
        let mut queue = VecDeque::from([partition]);
        while let Some(offered) = queue.pop_front() {
            for member in self.row(offered).iter().copied() {
                if gains[usize::from(member)].is_some() {
                    continue;
                }
                gains[usize::from(member)] = Some(offered);
                if self.has_room(member) {
                    return self.shift(member, &gains);
                }
                queue.extend(self.led[usize::from(member)].iter().copied());
            }
        }
        unreachable!(
            "an even split of every row is a fractional solution, so a chain to a node with room exists"
        );
    }

    /// Walks the chain back from its end: each member gets the partition noted for it, and that partition's former leader is next. The
    /// partition at the chain's beginning had no leader.
    fn shift(&mut self, end: u16, gains: &[Option<usize>]) {
        let mut member = end;
        while member != HOLE {
            let partition =
                gains[usize::from(member)].expect("every member on the chain was reached");
            let former = self.leader[partition];
            self.appoint(partition, member);
            member = former;
        }
    }
}

/// The multiple of its fair share that a node may hold of one position in the fallback lists.
const CROWD: u64 = 2;

/// Fills in the fallbacks of every row whose owners are set.
fn choose_fallbacks(
    table: &mut Table,
    members: &[Member],
    spread: &Spread,
    partitions: PartitionCount,
) {
    let total: u64 = members.iter().map(|member| u64::from(member.weight.get())).sum();
    let part = |member: &Member| {
        let fair = u64::from(partitions.get()) * u64::from(member.weight.get());
        (CROWD * fair).div_ceil(total)
    };
    let most: Vec<u64> = members.iter().map(part).collect();
    let places = table.width - table.owners;
    let mut taken = vec![0u64; members.len() * places];
    for partition in partitions.partitions() {
        let start = partition.0 as usize * table.width;
        let row = &mut table.cells[start..start + table.width];
        let costs: Vec<u64> = members.iter().map(|member| cost(member, partition)).collect();
        for place in 0..places {
            let copies = copies_by(row, spread.zones(), |member| spread.zone_of(member));
            let on_machine = copies_by(row, members.len(), |member| spread.machine_of(member));
            let taken = &mut taken[place * members.len()..(place + 1) * members.len()];
            let chosen = (0..members.len() as u16)
                .filter(|member| !row.contains(member))
                .min_by_key(|member| {
                    let index = usize::from(*member);
                    (
                        on_machine[spread.machine_of(*member)],
                        taken[index] >= most[index],
                        copies[spread.zone_of(*member)],
                        costs[index],
                        *member,
                    )
                });
            let chosen = chosen.expect("a row is no wider than there are members");
            taken[usize::from(chosen)] += 1;
            row[table.owners + place] = chosen;
        }
    }
}

/// Counts a row's nodes in each failure domain.
fn copies_by(row: &[u16], domains: usize, domain_of: impl Fn(u16) -> usize) -> Vec<u8> {
    let mut copies = vec![0; domains];
    row.iter().filter(|cell| **cell != HOLE).for_each(|cell| copies[domain_of(*cell)] += 1);
    copies
}

/// The rendezvous cost of a member for a partition: exponentially distributed, with a mean inverse to the member's weight. It is derived
/// from the node id and the partition, using only integers. Lower is preferred.
fn cost(member: &Member, partition: PartitionId) -> u64 {
    let id = (member.id.0 >> 64) as u64 ^ (member.id.0 as u64).rotate_left(32);
    let draw = mix(mix(id) ^ u64::from(partition.0));
    (negative_log2(draw) << 16) / u64::from(member.weight.get())
}

/// The finaliser of SplitMix64: every bit of the input affects every bit of the output.
fn mix(mut value: u64) -> u64 {
    value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// `-log2(draw / 2^64)` in units of 2^-32, accurate to 0.01. A draw of 0 counts as 1. The result is below 2^39.
///
/// It approximates `log2(1 + m)` by `m + 0.34 m (1 - m)`. The error changes about one choice in a hundred, and does so identically on every
/// machine.
fn negative_log2(draw: u64) -> u64 {
    const ONE: u64 = 1 << 32;
    let draw = draw.max(1);
    let leading = u64::from(draw.leading_zeros());
    let mantissa = (draw << leading << 1) >> 32;
    let bulge = ((mantissa * (ONE - 1 - mantissa)) >> 32) * 11 / 32;
    (leading + 1) * ONE - (mantissa + bulge)
}

#[cfg(test)]
mod tests {
    use super::negative_log2;

    #[test]
    fn the_logarithm_is_good_to_a_hundredth_and_never_rises_with_the_draw() {
        let mut last = u64::MAX;
        for draw in (0..4_096u64).map(|step| (step << 52) + 7) {
            let exact = 64.0 - (draw as f64).log2();
            let got = negative_log2(draw) as f64 / (1u64 << 32) as f64;
            assert!((got - exact).abs() < 0.01, "draw {draw}: {got} instead of {exact}");
            assert!(negative_log2(draw) <= last);
            last = negative_log2(draw);
        }
    }
}
