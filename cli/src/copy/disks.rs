//! Tells whether a cluster may have lost acknowledged writes between two points in time.
//!
//! Once tombstones are collected, a lost key looks like a deleted one. But a write is on W disks, so it can be lost only if that many are
//! gone. Each node reports a random id of its disk.

use std::collections::BTreeMap;

use kvorum_client::Client;
use kvorum_protocol::BucketSettings;
use kvorum_protocol::message::StatusDone;
use kvorum_ring::NodeId;

use crate::keys::transfer::read_quorum;

/// The id of each node's disk, by the node's id.
pub(super) type DiskIds = BTreeMap<String, u64>;

/// The members' disks at one time.
#[derive(Clone, Debug, Default)]
pub(super) struct Disks {
    /// Nodes of older releases report no id.
    pub(super) ids: DiskIds,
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
    pub(super) fn of(statuses: &[(NodeId, Option<StatusDone>)]) -> Disks {
        let mut disks = Disks { is_settled: true, ..Disks::default() };
        for (node, status) in statuses {
            let name = format!("{:032x}", node.0);
            let Some(status) = status else {
                disks.silent.push(name);
                disks.is_settled = false;
                continue;
            };
            disks.is_settled &=
                !status.node.refilling && !status.large.is_some_and(|it| it.has_new_disk);
            if status.node.store != 0 {
                disks.ids.insert(name, status.node.store);
            }
        }
        disks
    }

    /// For a bucket whose writes are on at least `copies` disks.
    pub(super) fn loss_since(&self, earlier: &DiskIds, copies: usize) -> Loss {
        let unseen = earlier.iter().filter(|(node, id)| self.ids.get(*node) != Some(id));
        let (silent, gone): (Vec<_>, Vec<_>) =
            unseen.partition(|(node, _)| self.silent.contains(node));
        if gone.len() >= copies {
            Loss::Possible
        } else if gone.len() + silent.len() >= copies {
            Loss::Unknown
        } else {
            Loss::Impossible
        }
    }
}

/// The fewest disks that a write to this bucket is on, when it is acknowledged or has been read from a quorum.
pub(super) fn least_copies(client: &Client, settings: &BucketSettings) -> usize {
    let members = client.topology().layout.members().len();
    let n = settings.n().map_or(members, |n| members.min(n.into()));
    (n + 1).saturating_sub(read_quorum(client, settings).into()).max(1)
}

#[cfg(test)]
mod tests {
    use super::{DiskIds, Disks, Loss};

    #[test]
    fn a_loss_needs_as_many_disks_as_a_write_has_copies() {
        let ids = |list: &[(&str, u64)]| {
            DiskIds::from_iter(list.iter().map(|(node, id)| (node.to_string(), *id)))
        };
        let earlier = ids(&[("a", 1), ("b", 2), ("c", 3)]);
        let loss = |now: &[(&str, u64)], silent: &[&str]| {
            let silent = silent.iter().map(ToString::to_string).collect();
            Disks { ids: ids(now), silent, is_settled: false }.loss_since(&earlier, 2)
        };
        assert_eq!(loss(&[("a", 1), ("b", 2), ("c", 9), ("d", 4)], &[]), Loss::Impossible);
        assert_eq!(loss(&[("a", 1), ("b", 2)], &["c"]), Loss::Impossible);
        assert_eq!(loss(&[("a", 1), ("b", 9)], &["c"]), Loss::Unknown);
        assert_eq!(loss(&[("a", 1), ("b", 9)], &[]), Loss::Possible, "c was declared lost");
    }
}
