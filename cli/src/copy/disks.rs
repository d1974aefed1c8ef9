//! Tells whether a cluster may have lost acknowledged writes between two points in time.
//!
//! Once tombstones are collected, a lost key looks like a deleted one. But a write is on W disks, so it can be lost only if that many are
//! gone. Each node reports a random id of its disk.
//!
//! A disk that held records only between the two points has no known id. It counts as gone, unless the caller has watched it arrive.
//! A disk with corrupt records counts beside one that is gone, because a rebuild gets no copy of those records from it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kvorum_client::Client;
use kvorum_protocol::BucketSettings;
use kvorum_protocol::message::StatusDone;
use kvorum_ring::{Layout, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::connect::reports::statuses;

/// The id of each node's disk, by the node's id.
type DiskIds = BTreeMap<String, u64>;

/// What a backup or a mirror remembers of a cluster, to detect a loss later.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct OwnerDisks {
    layout_version: Option<u64>,
    /// A node of an older release has reported no disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_partial: bool,
    #[serde(flatten)]
    ids: DiskIds,
}

impl OwnerDisks {
    /// Whether no node has reported a disk.
    pub(super) fn is_empty(&self) -> bool {
        self.ids.values().all(|id| *id == UNSEEN)
    }

    /// The disks that an older release has failed to record.
    pub(super) fn unrecorded() -> OwnerDisks {
        OwnerDisks { is_partial: true, ..OwnerDisks::default() }
    }

    /// Whether a disk could be replaced without a comparison showing it, because of an older release.
    pub(super) fn is_partial(&self) -> bool {
        self.is_partial
    }

    pub(super) fn has_unseen_disk(&self) -> bool {
        self.ids.values().any(|id| *id == UNSEEN)
    }

    /// Gives the nodes that had not answered their disks in another reading.
    pub(super) fn fill_in(&mut self, other: &OwnerDisks) {
        self.is_partial |= other.is_partial;
        for (node, id) in self.ids.iter_mut().filter(|(_, id)| **id == UNSEEN) {
            *id = other.ids.get(node).copied().unwrap_or(UNSEEN);
        }
    }

    /// Stays partial if the `earlier` disks were, because a loss since then may have gone unnoticed.
    pub(super) fn following(mut self, earlier: &OwnerDisks) -> OwnerDisks {
        self.is_partial |= earlier.is_partial;
        self
    }

    /// Adds the nodes that only the `current` disks have. The result is partial only if those are.
    pub(super) fn completed_by(&self, mut current: OwnerDisks) -> OwnerDisks {
        current.layout_version = self.layout_version.or(current.layout_version);
        current.ids.extend(self.ids.clone());
        current
    }

    /// Gives the nodes that have not answered their `earlier` disks, so that a replacement is noticed when they return. Without an earlier
    /// one, any disk counts as a replacement.
    pub(super) fn with_unseen_from(mut self, earlier: &OwnerDisks) -> OwnerDisks {
        for (node, id) in self.ids.iter_mut().filter(|(_, id)| **id == UNSEEN) {
            *id = first_disk(earlier.ids.get(node).copied().unwrap_or(UNSEEN));
        }
        self
    }
}

/// The id of a disk whose node has not answered.
const UNSEEN: u64 = 0;

/// The id of a disk that may have had data before its node has ever answered. It differs from that of any disk that the node has later.
const NEVER_SEEN: u64 = u64::MAX;

/// How often a running copy reads the disks. A node that joins must be seen with its first disk.
pub(super) const FOLLOW_EVERY: Duration = Duration::from_secs(2);

/// One layout change counts as observed if the readings around it are at most this far apart.
const LONGEST_GAP: Duration = Duration::from_secs(30);

/// The members' disks at one time.
#[derive(Clone, Debug, Default)]
pub(super) struct Disks {
    /// The disks of the nodes that own partitions. Nodes of older releases report no id.
    ids: DiskIds,
    /// It includes the cancelled changes.
    layout_version: u64,
    /// The changes that were cancelled since the layout came into force.
    cancelled: u64,
    /// The layout changes after this version have been observed.
    observed_since_version: u64,
    /// The owners' disks when that observation began.
    first_owners: DiskIds,
    /// The nodes that became owners in those changes.
    arrivals: BTreeMap<String, Arrival>,
    /// The disks of the other members, and of the nodes that have left in order.
    others: DiskIds,
    /// The owners' disks in the earlier readings of this run. A node may have served reads from a new disk before it went down.
    last_seen: DiskIds,
    /// The members that have not answered, although another node reaches them.
    silent: BTreeSet<String>,
    /// The members that no node reaches.
    down: BTreeSet<String>,
    /// The members that report corrupt or unreadable records.
    corrupt: BTreeSet<String>,
    /// The machine of each owner.
    machines: BTreeMap<String, String>,
    /// All members have answered, and none is being rebuilt. So every write that is left has all its copies.
    pub(super) is_settled: bool,
    /// A node runs an older release, which reports no disk.
    has_node_without_id: bool,
    /// No node has answered, so not even the departures are known.
    is_unreachable: bool,
}

/// How a node became an owner.
#[derive(Clone, Copy, Debug)]
struct Arrival {
    layout_version: u64,
    disk: u64,
}

/// The fewest copies that an acknowledged write to a bucket has.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Copies {
    count: usize,
    /// They are on different machines.
    are_apart: bool,
}

/// Whether enough disks are gone to have taken a write with them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Loss {
    Impossible,
    /// That depends on nodes that do not answer.
    Unknown,
    Possible,
}

/// The statuses for [`Disks::of`], after a refresh of the topology. An old one lacks the nodes that have joined since.
pub(super) async fn current_statuses(
    client: &Client,
    patience: Duration,
) -> Vec<(NodeId, Option<StatusDone>)> {
    // If no node answers, the statuses show that too.
    let _ = timeout(patience, client.refresh_topology()).await;
    statuses(client, patience).await
}

/// A node's id as manifests and the mirror's state spell it.
pub(super) fn name_of(node: NodeId) -> String {
    format!("{:032x}", node.0)
}

/// The first disk of a new owner, given its id in the first reading.
fn first_disk(id: u64) -> u64 {
    if id == UNSEEN { NEVER_SEEN } else { id }
}

/// A layout's version, without the changes that have only added a replication factor. Those move no data.
fn version_of_owners(layout: &Layout) -> u64 {
    let added_classes = layout.classes().skip(1).count() as u64;
    layout.name().version.saturating_sub(added_classes)
}

/// The median of the owners' counts. A node that is cut off has an outdated one, and a layout change waits only for owners.
fn cancelled_changes(layout: &Layout, answers: &[&StatusDone]) -> u64 {
    let is_owner = |node| layout.members().iter().any(|member| member.id == node);
    let of_owners = answers.iter().filter(|status| is_owner(status.node.node));
    let mut counts = Vec::from_iter(of_owners.map(|status| status.cancelled_changes));
    counts.sort_unstable();
    counts.get(counts.len().saturating_sub(1) / 2).map_or(0, |count| u64::from(*count))
}

fn machines(layout: &Layout) -> BTreeMap<String, String> {
    let mut machines = BTreeMap::new();
    for member in layout.members() {
        let machine = match member.zone.machine() {
            Some(machine) => machine.to_owned(),
            None => name_of(member.id),
        };
        machines.insert(name_of(member.id), machine);
    }
    machines
}

impl Disks {
    pub(super) fn of(client: &Client, statuses: &[(NodeId, Option<StatusDone>)]) -> Disks {
        let layout = &client.topology().layout;
        let answers = Vec::from_iter(statuses.iter().filter_map(|(_, status)| status.as_ref()));
        // The next change skips the versions of cancelled ones, and must not count as several.
        let cancelled = cancelled_changes(layout, &answers);
        let layout_version = version_of_owners(layout) + cancelled;
        let mut disks = Disks {
            machines: machines(layout),
            layout_version,
            cancelled,
            observed_since_version: layout_version,
            is_unreachable: answers.is_empty(),
            is_settled: true,
            ..Disks::default()
        };
        for (node, status) in statuses {
            match status {
                Some(status) => disks.add_answer(status),
                None => disks.add_absent(*node, &answers),
            }
        }
        disks
    }

    fn add_answer(&mut self, status: &StatusDone) {
        let name = name_of(status.node.node);
        self.is_settled &=
            !status.node.refilling && !status.large.is_some_and(|it| it.has_new_disk);
        if status.corrupt_records > 0 {
            self.corrupt.insert(name.clone());
        }
        for departed in &status.departed {
            self.others.insert(name_of(departed.node), departed.store);
        }
        if status.node.store == 0 {
            self.has_node_without_id = true;
            return;
        }
        if self.machines.contains_key(&name) {
            self.ids.insert(name, status.node.store);
        } else {
            self.others.insert(name, status.node.store);
        }
    }

    fn add_absent(&mut self, node: NodeId, answers: &[&StatusDone]) {
        let name = name_of(node);
        let mut is_down = !answers.is_empty();
        for status in answers {
            // The client's topology may still list a node that has left, or was declared lost.
            let Some(peer) = status.peers.iter().find(|peer| peer.node == node) else {
                return;
            };
            is_down &= !peer.up;
        }
        self.is_settled = false;
        if self.machines.contains_key(&name) {
            self.ids.insert(name.clone(), UNSEEN);
        }
        if is_down {
            self.down.insert(name);
        } else {
            self.silent.insert(name);
        }
    }

    pub(super) fn has_absent_node(&self) -> bool {
        !self.down.is_empty() || !self.silent.is_empty()
    }

    /// Whether all nodes that have answered run an older release.
    pub(super) fn are_all_without_id(&self) -> bool {
        self.has_node_without_id && self.of_owners().is_empty()
    }

    /// Whether a node may have left the layout since the client's topology was fetched.
    pub(super) fn needs_current_topology(&self) -> bool {
        !self.down.is_empty() || self.machines.keys().any(|owner| !self.ids.contains_key(owner))
    }

    /// The layout and its count of cancelled changes are read at different moments. When a change ends, one of them can be outdated.
    fn correct_cancelled(&mut self, previous: &Disks) {
        let in_force = self.layout_version - self.cancelled;
        if in_force == previous.layout_version - previous.cancelled {
            self.cancelled = self.cancelled.max(previous.cancelled);
        } else if self.cancelled == previous.cancelled {
            self.cancelled = 0;
        }
        self.layout_version = in_force + self.cancelled;
        self.observed_since_version = self.layout_version;
    }

    fn disk_of(&self, node: &str) -> Option<u64> {
        self.ids.get(node).or(self.others.get(node)).copied()
    }

    pub(super) fn of_owners(&self) -> OwnerDisks {
        OwnerDisks {
            layout_version: Some(self.layout_version),
            is_partial: self.has_node_without_id,
            ids: self.ids.clone(),
        }
    }

    /// Like [`Disks::of_owners`], but a node that has not answered has its disk from earlier in this run.
    pub(super) fn last_of_owners(&self) -> OwnerDisks {
        let mut disks = self.of_owners();
        disks.fill_in(&OwnerDisks { ids: self.last_seen.clone(), ..OwnerDisks::default() });
        disks
    }

    /// Adds the disks that were `seen` earlier in this run.
    pub(super) fn remember(&mut self, seen: &OwnerDisks) {
        let answered = seen.ids.iter().filter(|(_, id)| **id != UNSEEN);
        self.last_seen.extend(answered.map(|(node, id)| (node.clone(), *id)));
    }

    pub(super) fn loss_since(&self, earlier: &OwnerDisks, copies: Copies) -> Loss {
        if earlier.is_empty() {
            return Loss::Impossible;
        }
        if self.is_unreachable {
            return Loss::Unknown;
        }
        // In a small cluster, a write has fewer copies than its bucket asks for.
        let copies = Copies { count: copies.count.min(earlier.ids.len() / 2 + 1), ..copies };
        let earlier_version = earlier.layout_version.unwrap_or(self.layout_version);
        let mut known = earlier.ids.clone();
        for (node, arrival) in &self.arrivals {
            if arrival.layout_version > earlier_version {
                known.entry(node.clone()).or_insert(arrival.disk);
            }
        }
        let unobserved_changes = self.observed_since_version.saturating_sub(earlier_version);
        let may_hide_loss = match unobserved_changes {
            0 => false,
            1 => self.hold_all(&self.owners_with_other_disks(&known), copies),
            // Nodes may have joined, failed and been removed again.
            _ => true,
        };
        if unobserved_changes > 0 {
            // A node that joined in that change may have left again since.
            for (node, id) in &self.first_owners {
                known.entry(node.clone()).or_insert(first_disk(*id));
            }
        }
        if may_hide_loss { Loss::Possible } else { self.loss_among(&known, copies) }
    }

    /// The owners that are new or have a new disk. The nodes that they replaced do not add to them, because no quorum had both.
    fn owners_with_other_disks(&self, known: &DiskIds) -> Vec<&String> {
        let mut owners = Vec::new();
        for (node, id) in &self.ids {
            if known.get(node).is_none_or(|known_id| *id != UNSEEN && id != known_id) {
                owners.push(node);
            }
        }
        owners
    }

    fn loss_among(&self, earlier: &DiskIds, copies: Copies) -> Loss {
        let mut unreliable = Vec::new();
        let mut silent = Vec::new();
        let mut down = Vec::new();
        let mut gone = Vec::new();
        for (node, id) in earlier {
            if *id == UNSEEN {
                unreliable.push(node);
            } else if self.is_absent_with_other_disk(node, *id) {
                gone.push(node);
            } else if self.silent.contains(node) {
                silent.push(node);
            } else if self.down.contains(node) && self.ids.contains_key(node) {
                down.push(node);
            } else if self.down.contains(node) {
                // Reads no longer need a former owner, so they can show its loss even while it is down.
                silent.push(node);
            } else if self.disk_of(node) != Some(*id) {
                gone.push(node);
            } else if self.corrupt.contains(node) {
                unreliable.push(node);
            }
        }
        // An unseen disk may have been replaced too. But whatever was read at the earlier time was on a disk that was seen.
        let may_lose = |lost: &[&String]| {
            !lost.is_empty() && self.hold_all(&[lost, &unreliable].concat(), copies)
        };
        if may_lose(&gone) {
            return Loss::Possible;
        }
        // A read quorum includes a node that had the write. So a read shows no loss if only nodes that are down can have a new disk.
        let mut doubted = [gone, silent].concat();
        if !doubted.is_empty() {
            doubted.extend(down);
        }
        if may_lose(&doubted) { Loss::Unknown } else { Loss::Impossible }
    }

    fn is_absent_with_other_disk(&self, node: &str, earlier_id: u64) -> bool {
        let is_absent = self.silent.contains(node) || self.down.contains(node);
        is_absent && self.last_seen.get(node).is_some_and(|id| *id != earlier_id)
    }

    /// Whether these nodes can have had all copies of a write.
    fn hold_all(&self, nodes: &[&String], copies: Copies) -> bool {
        if !copies.are_apart {
            return nodes.len() >= copies.count;
        }
        let machines = nodes.iter().map(|node| self.machines.get(*node).unwrap_or(node));
        BTreeSet::from_iter(machines).len() >= copies.count
    }
}

impl Copies {
    /// The copies of a write that was made under either of two settings.
    pub(super) fn fewer(self, other: Copies) -> Copies {
        Copies { count: self.count.min(other.count), are_apart: self.are_apart && other.are_apart }
    }

    /// They are at most a majority, because a request may lower the bucket's W.
    pub(super) fn of(disks: &Disks, settings: &BucketSettings) -> Copies {
        let machines = &disks.machines;
        let members = machines.len();
        let n = settings.n().map_or(members, |n| members.min(n.into()));
        let majority = n / 2 + 1;
        Copies {
            count: settings.w.map_or(majority, |w| usize::from(w).clamp(1, majority)),
            are_apart: BTreeSet::from_iter(machines.values()).len() >= n,
        }
    }
}

/// Follows the nodes that join, so that an orderly layout change does not look like a loss.
#[derive(Default)]
pub(super) struct LayoutHistory {
    /// The last reading that a node answered, with its time.
    previous: Option<(Instant, Disks)>,
}

impl LayoutHistory {
    /// Each owner's disk in its last answer.
    pub(super) fn last_seen(&self) -> OwnerDisks {
        self.previous.as_ref().map(|(_, disks)| disks.last_of_owners()).unwrap_or_default()
    }

    /// Takes each reading, and adds what the earlier ones have shown.
    pub(super) fn complete(&mut self, disks: &mut Disks) {
        if let Some((_, previous)) = &self.previous {
            disks.last_seen = previous.last_seen.clone();
            disks.remember(&previous.of_owners());
        }
        if let Some((_, previous)) =
            self.previous.as_ref().filter(|(at, _)| at.elapsed() < LONGEST_GAP)
        {
            disks.correct_cancelled(previous);
        }
        let is_observed = |(at, previous): &&(Instant, Disks)| {
            match disks.layout_version.abs_diff(previous.layout_version) {
                0 => true,
                1 => at.elapsed() < LONGEST_GAP,
                // A node may have joined, lost its disk and left again.
                _ => false,
            }
        };
        if let Some((_, previous)) = self.previous.as_ref().filter(is_observed) {
            disks.observed_since_version = previous.observed_since_version;
            disks.first_owners = previous.first_owners.clone();
            disks.arrivals = previous.arrivals.clone();
            for (node, id) in &disks.ids {
                if !previous.ids.contains_key(node) {
                    // The node may have failed since it has joined.
                    let disk = first_disk(*previous.others.get(node).unwrap_or(id));
                    let arrival = Arrival { layout_version: disks.layout_version, disk };
                    disks.arrivals.insert(node.clone(), arrival);
                }
            }
        } else {
            disks.first_owners = disks.ids.clone();
        }
        if disks.ids.values().any(|id| *id != UNSEEN) {
            self.previous = Some((Instant::now(), disks.clone()));
        }
    }
}

#[cfg(test)]
impl Disks {
    /// One node has reported its disk, and another runs an older release.
    pub(super) fn half_upgraded() -> Disks {
        let ids = DiskIds::from([("upgraded".to_owned(), 1)]);
        Disks { ids, has_node_without_id: true, ..Disks::default() }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::BucketSettings;

    use super::{Copies, DiskIds, Disks, LayoutHistory, Loss, OwnerDisks, UNSEEN};

    const TWO: Copies = Copies { count: 2, are_apart: true };

    fn ids(list: &[(&str, u64)]) -> DiskIds {
        list.iter().map(|(node, id)| (node.to_string(), *id)).collect()
    }

    fn disks(answers: &[(&str, u64)], silent: &[&str], down: &[&str]) -> Disks {
        let names = |list: &[&str]| list.iter().map(ToString::to_string).collect();
        let mut ids = ids(answers);
        ids.extend(down.iter().map(|node| (node.to_string(), UNSEEN)));
        Disks { ids, silent: names(silent), down: names(down), ..Disks::default() }
    }

    fn owners(list: &[(&str, u64)]) -> OwnerDisks {
        disks(list, &[], &[]).of_owners()
    }

    fn in_layout(version: u64, answers: &[(&str, u64)]) -> Disks {
        Disks {
            layout_version: version,
            observed_since_version: version,
            ..disks(answers, &[], &[])
        }
    }

    fn loss(disks: &Disks) -> Loss {
        disks.loss_since(&owners(&[("a", 1), ("b", 2), ("c", 3)]), TWO)
    }

    #[test]
    fn a_loss_needs_as_many_disks_as_a_write_has_copies() {
        assert_eq!(
            loss(&disks(&[("a", 1), ("b", 2), ("c", 9), ("d", 4)], &[], &[])),
            Loss::Impossible
        );
        assert_eq!(loss(&disks(&[("a", 1), ("b", 2)], &["c"], &[])), Loss::Impossible);
        assert_eq!(loss(&disks(&[("a", 1), ("b", 9)], &["c"], &[])), Loss::Unknown);
        assert_eq!(
            loss(&disks(&[("a", 1), ("b", 9)], &[], &[])),
            Loss::Possible,
            "c was declared lost"
        );
    }

    #[test]
    fn nodes_that_are_down_count_only_beside_another_doubt() {
        assert_eq!(loss(&disks(&[("a", 1)], &[], &["b", "c"])), Loss::Impossible);
        assert_eq!(loss(&disks(&[("a", 1)], &["b"], &["c"])), Loss::Unknown);
        assert_eq!(loss(&disks(&[("a", 1), ("b", 9)], &[], &["c"])), Loss::Unknown);
    }

    #[test]
    fn a_node_that_went_down_after_it_was_seen_with_a_new_disk_counts() {
        let earlier = owners(&[("a", 1), ("b", 2), ("c", 3)]);
        let loss_after = |b, c| {
            let mut seen = owners(&[("a", 1), ("b", b), ("c", UNSEEN)]);
            seen.fill_in(&owners(&[("a", 1), ("b", 7), ("c", c)]));
            let mut now = disks(&[("a", 1)], &[], &["b", "c"]);
            now.remember(&seen);
            now.loss_since(&earlier, TWO)
        };
        assert_eq!(loss_after(2, 3), Loss::Impossible);
        assert_eq!(loss_after(8, UNSEEN), Loss::Unknown);
        assert_eq!(loss_after(8, 9), Loss::Possible);
    }

    #[test]
    fn copies_follow_the_owners_of_each_reading() {
        let count = |nodes: &[&str]| {
            let machines = nodes.iter().map(|node| (node.to_string(), node.to_string())).collect();
            Copies::of(&Disks { machines, ..Disks::default() }, &BucketSettings::default()).count
        };
        assert_eq!([count(&["a"]), count(&["a", "b", "c"])], [1, 2]);
    }

    #[test]
    fn a_loss_is_remembered_while_its_nodes_are_down() {
        let mut history = LayoutHistory::default();
        history.complete(&mut disks(&[("a", 1), ("b", 8), ("c", 9)], &[], &[]));
        for _ in 0..2 {
            let mut now = disks(&[("a", 1)], &[], &["b", "c"]);
            history.complete(&mut now);
            assert_eq!(loss(&now), Loss::Possible);
        }
    }

    #[test]
    fn a_node_that_is_down_has_the_disk_of_its_last_answer() {
        let mut history = LayoutHistory::default();
        history.complete(&mut disks(&[("a", 1), ("b", 2)], &[], &[]));
        let mut now = disks(&[("a", 1)], &[], &["b"]);
        history.complete(&mut now);
        assert_eq!(now.last_of_owners(), owners(&[("a", 1), ("b", 2)]));
    }

    #[test]
    fn nodes_that_are_down_and_own_nothing_any_more_are_in_doubt() {
        let handing_over = Disks { ids: ids(&[("a", 1)]), ..disks(&[], &[], &["b", "c"]) };
        assert_eq!(loss(&handing_over), Loss::Unknown);
    }

    #[test]
    fn a_disk_that_was_not_seen_counts_only_beside_a_replaced_one() {
        let earlier = owners(&[("a", 1), ("b", UNSEEN), ("c", UNSEEN)]);
        let since = |a| disks(&[("a", a), ("b", 2), ("c", 3)], &[], &[]).loss_since(&earlier, TWO);
        assert_eq!((since(1), since(9)), (Loss::Impossible, Loss::Possible));
    }

    #[test]
    fn a_disk_with_corrupt_records_counts_only_beside_a_replaced_one() {
        let with_disk = |a| {
            let mut now = disks(&[("a", a), ("b", 2), ("c", 3)], &[], &[]);
            now.corrupt = ["b", "c"].map(String::from).into();
            loss(&now)
        };
        assert_eq!((with_disk(1), with_disk(9)), (Loss::Impossible, Loss::Possible));
    }

    #[test]
    fn a_cluster_that_has_shrunk_to_one_node_has_one_copy() {
        let now = disks(&[("a", 9)], &[], &[]);
        assert_eq!(now.loss_since(&owners(&[("a", 1)]), TWO), Loss::Possible);
    }

    #[test]
    fn the_disks_of_one_machine_hold_one_copy() {
        let mut now = disks(&[("a", 1), ("b", 8), ("c", 9)], &[], &[]);
        now.machines = ["b", "c"].map(|node| (node.to_owned(), "m".to_owned())).into();
        assert_eq!(loss(&now), Loss::Impossible);
        let earlier = owners(&[("b", 2), ("c", 3)]);
        assert_eq!(now.loss_since(&earlier, Copies { are_apart: false, ..TWO }), Loss::Possible);
    }

    #[test]
    fn nodes_that_joined_unobserved_may_have_lost_their_first_disks() {
        let all = [("a", 1), ("b", 2), ("c", 3), ("d", 4), ("e", 5)];
        assert_eq!(loss(&in_layout(1, &all[..4])), Loss::Impossible, "d has joined");
        assert_eq!(loss(&in_layout(1, &all[1..4])), Loss::Impossible, "d has replaced a");
        assert_eq!(loss(&in_layout(1, &all)), Loss::Possible);
        assert_eq!(loss(&in_layout(1, &[("a", 9), ("b", 2), ("c", 3), ("d", 4)])), Loss::Possible);
        assert_eq!(loss(&in_layout(2, &all[..3])), Loss::Possible, "layout 1 had unknown owners");
    }

    #[test]
    fn observed_joins_are_no_loss_until_their_disks_are_gone() {
        let mut all = [("a", 1), ("b", 2), ("c", 3), ("d", 4), ("e", 5)];
        let mut history = LayoutHistory::default();
        let mut observe = |mut reading: Disks| {
            history.complete(&mut reading);
            loss(&reading)
        };
        for (version, count) in [(0, 3), (1, 4), (2, 5)] {
            assert_eq!(observe(in_layout(version, &all[..count])), Loss::Impossible);
        }
        all[3..].copy_from_slice(&[("d", 8), ("e", 9)]);
        assert_eq!(observe(in_layout(2, &all)), Loss::Possible);
    }

    #[test]
    fn a_node_that_fails_right_after_it_has_joined_may_lose_its_disk() {
        let one = Copies { count: 1, ..TWO };
        let with_d = |disk| in_layout(1, &[("a", 1), ("d", disk)]);
        let was_seen: &[_] = &[("d", 4)];
        for (others, last, expected) in [
            (was_seen, with_d(4), Loss::Impossible),
            (was_seen, with_d(9), Loss::Possible),
            (was_seen, in_layout(2, &[("a", 1)]), Loss::Possible),
            (&[], with_d(9), Loss::Possible),
            (&[], in_layout(2, &[("a", 1)]), Loss::Possible),
        ] {
            let before = Disks { others: ids(others), ..in_layout(0, &[("a", 1)]) };
            let mut readings = [before, with_d(UNSEEN), last];
            let mut history = LayoutHistory::default();
            readings.iter_mut().for_each(|reading| history.complete(reading));
            assert_eq!(readings[2].loss_since(&owners(&[("a", 1)]), one), expected);
        }
    }

    #[test]
    fn a_node_that_joined_unobserved_still_counts_once_it_is_declared_lost() {
        for first_id in [4, UNSEEN] {
            let mut history = LayoutHistory::default();
            history.complete(&mut in_layout(1, &[("a", 1), ("b", 2), ("c", 3), ("d", first_id)]));
            let mut without_c_and_d = in_layout(2, &[("a", 1), ("b", 2)]);
            history.complete(&mut without_c_and_d);
            assert_eq!(loss(&without_c_and_d), Loss::Possible);
        }
    }

    #[test]
    fn several_changes_between_two_readings_may_hide_a_loss() {
        let mut history = LayoutHistory::default();
        for (version, expected) in [(0, Loss::Impossible), (2, Loss::Possible), (2, Loss::Possible)]
        {
            let mut reading = in_layout(version, &[("a", 1), ("b", 2), ("c", 3)]);
            history.complete(&mut reading);
            assert_eq!(loss(&reading), expected);
        }
    }

    #[test]
    fn a_change_after_a_cancelled_one_counts_once_whichever_reading_is_outdated() {
        for (outdated_version, outdated_count) in [(0, 0), (2, 1)] {
            let mut history = LayoutHistory::default();
            let mut versions = Vec::new();
            for (in_force, cancelled) in
                [(0, 0), (0, 1), (outdated_version, outdated_count), (2, 0)]
            {
                let all = [("a", 1), ("b", 2), ("c", 3)];
                let mut reading = Disks { cancelled, ..in_layout(in_force + cancelled, &all) };
                history.complete(&mut reading);
                assert_eq!(loss(&reading), Loss::Impossible);
                versions.push(reading.layout_version);
            }
            assert!(versions.is_sorted(), "{versions:?}");
        }
    }

    #[test]
    fn saved_disks_are_read_with_and_without_a_layout_version() {
        let saved = owners(&[("a", u64::MAX)]);
        let read = |text: &str| serde_json::from_str::<OwnerDisks>(text).unwrap();
        assert_eq!(read(&serde_json::to_string(&saved).unwrap()), saved);
        assert_eq!(
            read(r#"{"a":1}"#),
            OwnerDisks { ids: ids(&[("a", 1)]), ..OwnerDisks::default() }
        );
    }

    #[test]
    fn disks_that_were_saved_beside_an_older_node_stay_partial_until_they_are_completed() {
        let mixed = Disks { has_node_without_id: true, ..disks(&[("a", 1)], &[], &[]) };
        let text = serde_json::to_string(&mixed.of_owners()).unwrap();
        let saved: OwnerDisks = serde_json::from_str(&text).unwrap();
        let upgraded = owners(&[("a", 1), ("b", 2)]);
        assert!(saved.is_partial() && !upgraded.is_partial());
        assert!(upgraded.clone().following(&saved).is_partial());
        assert!(saved.completed_by(mixed.of_owners()).is_partial());
        assert_eq!(saved.completed_by(owners(&[("a", 9), ("b", 2)])), upgraded);
    }

    #[test]
    fn nodes_that_leave_are_no_loss_if_they_have_handed_over_the_same_disks() {
        let after =
            |departed| loss(&Disks { others: ids(departed), ..disks(&[("a", 1)], &[], &[]) });
        assert_eq!(after(&[("b", 2), ("c", 3)]), Loss::Impossible);
        assert_eq!(after(&[("b", 8), ("c", 9)]), Loss::Possible);
        assert_eq!(after(&[]), Loss::Possible, "they were declared lost");
    }
}
