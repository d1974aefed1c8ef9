//! Tells whether a cluster may have lost acknowledged writes between two points in time.
//!
//! Once tombstones are collected, a lost key looks like a deleted one. But a write is on W disks, so it can be lost only if that many are
//! gone. Each node reports a random id of its disk.

use std::collections::BTreeMap;

use kvorum_client::Client;
use kvorum_protocol::BucketSettings;
use kvorum_protocol::message::StatusDone;
use kvorum_ring::NodeId;

/// The id of each node's disk, by the node's id.
pub(super) type DiskIds = BTreeMap<String, u64>;

/// The id of a disk whose node has not answered.
const UNSEEN: u64 = 0;

/// The members' disks at one time.
#[derive(Clone, Debug, Default)]
pub(super) struct Disks {
    /// The disks of the nodes that own partitions. Nodes of older releases report no id.
    pub(super) ids: DiskIds,
    /// The disks of the other members. A node that leaves is among them once the new owners have its records.
    others: DiskIds,
    /// The members that have not answered.
    silent: Vec<String>,
    /// All members have answered, and none is being rebuilt. So every write that is left has all its copies.
    pub(super) is_settled: bool,
}

/// Whether enough disks are gone to have taken a write with them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Loss {
    Impossible,
    /// That depends on nodes that do not answer.
    Unknown,
    Possible,
}

impl Disks {
    pub(super) fn of(client: &Client, statuses: &[(NodeId, Option<StatusDone>)]) -> Disks {
        let topology = client.topology();
        let mut disks = Disks { is_settled: true, ..Disks::default() };
        for (node, status) in statuses {
            let name = format!("{:032x}", node.0);
            let is_owner = topology.layout.members().iter().any(|member| member.id == *node);
            let Some(status) = status else {
                if is_owner {
                    disks.ids.insert(name.clone(), UNSEEN);
                }
                disks.silent.push(name);
                disks.is_settled = false;
                continue;
            };
            disks.is_settled &=
                !status.node.refilling && !status.large.is_some_and(|it| it.has_new_disk);
            if status.node.store == 0 {
                continue;
            }
            if is_owner {
                disks.ids.insert(name, status.node.store);
            } else {
                disks.others.insert(name, status.node.store);
            }
        }
        disks
    }

    /// For a bucket whose writes are on at least `copies` disks.
    pub(super) fn loss_since(&self, earlier: &DiskIds, copies: usize) -> Loss {
        let mut gone = 0;
        let mut silent = 0;
        let mut unseen = 0;
        for (node, id) in earlier {
            if *id == UNSEEN {
                unseen += 1;
            } else if self.silent.contains(node) {
                silent += 1;
            } else if self.ids.get(node).or(self.others.get(node)) != Some(id) {
                gone += 1;
            }
        }
        // An unseen disk may have been replaced too. But whatever was read at the earlier time was on a disk that was seen.
        let may_lose = |lost: usize| lost > 0 && lost + unseen >= copies;
        if may_lose(gone) {
            Loss::Possible
        } else if may_lose(gone + silent) {
            Loss::Unknown
        } else {
            Loss::Impossible
        }
    }
}

/// The fewest disks that an acknowledged write to this bucket is on. It is at most a majority, because a request may lower the bucket's W.
pub(super) fn least_copies(client: &Client, settings: &BucketSettings) -> usize {
    let members = client.topology().layout.members().len();
    let n = settings.n().map_or(members, |n| members.min(n.into()));
    let majority = n / 2 + 1;
    settings.w.map_or(majority, |w| usize::from(w).clamp(1, majority))
}

#[cfg(test)]
mod tests {
    use super::{DiskIds, Disks, Loss, UNSEEN};

    #[test]
    fn a_loss_needs_as_many_disks_as_a_write_has_copies() {
        let ids = |list: &[(&str, u64)]| {
            DiskIds::from_iter(list.iter().map(|(node, id)| (node.to_string(), *id)))
        };
        let earlier = ids(&[("a", 1), ("b", 2), ("c", 3)]);
        let loss = |now: &[(&str, u64)], silent: &[&str]| {
            let silent = silent.iter().map(ToString::to_string).collect();
            Disks { ids: ids(now), silent, ..Disks::default() }.loss_since(&earlier, 2)
        };
        assert_eq!(loss(&[("a", 1), ("b", 2), ("c", 9), ("d", 4)], &[]), Loss::Impossible);
        assert_eq!(loss(&[("a", 1), ("b", 2)], &["c"]), Loss::Impossible);
        assert_eq!(loss(&[("a", 1), ("b", 9)], &["c"]), Loss::Unknown);
        assert_eq!(loss(&[("a", 1), ("b", 9)], &[]), Loss::Possible, "c was declared lost");
        let partly_seen = ids(&[("a", 1), ("b", UNSEEN), ("c", UNSEEN)]);
        let since_then = |a| {
            Disks { ids: ids(&[("a", a), ("b", 2), ("c", 3)]), ..Disks::default() }
                .loss_since(&partly_seen, 2)
        };
        assert_eq!((since_then(1), since_then(9)), (Loss::Impossible, Loss::Possible));
        let leaving = Disks { others: earlier.clone(), ..Disks::default() };
        assert_eq!(leaving.loss_since(&earlier, 2), Loss::Impossible);
    }
}
