//! What the loss of one machine would cost, in a cluster whose nodes share machines. It follows from the layout's actual preference lists.

use std::collections::BTreeMap;

use kvorum_protocol::BucketName;
use kvorum_protocol::message::BucketSettings;
use kvorum_ring::{Layout, NodeId, Zone};
use serde::Serialize;

use crate::terminal::output::units;

/// The text of a zone for people: `rack1`, or `rack1/m1` with a machine.
pub(crate) fn label(zone: &str) -> String {
    match split(zone) {
        (zone, Some(machine)) => format!("{zone}/{machine}"),
        (zone, None) => zone,
    }
}

/// The names of the zone and the machine in the text of a zone.
pub(crate) fn split(text: &str) -> (String, Option<String>) {
    text.parse().map_or((text.to_owned(), None), |zone: Zone| {
        (zone.name().to_owned(), zone.machine().map(str::to_owned))
    })
}

/// The worst effects of losing one machine, in addition to the nodes that are already lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct MachineTolerance {
    machines: usize,
    /// The buckets in which W owners of a partition could be lost.
    buckets_at_risk: Vec<String>,
    /// Whether a majority of the nodes would remain to agree on a replacement.
    keeps_majority: bool,
}

impl MachineTolerance {
    /// `None` if no node names its machine.
    pub(crate) fn of(
        layout: &Layout,
        buckets: &BTreeMap<BucketName, BucketSettings>,
        is_lost: impl Fn(NodeId) -> bool,
    ) -> Option<MachineTolerance> {
        if !layout.has_machines() {
            return None;
        }
        let left =
            Vec::from_iter(layout.members().iter().map(|it| it.id).filter(|node| !is_lost(*node)));
        let mut buckets_at_risk = Vec::new();
        for class in layout.classes() {
            let lists =
                layout.partitions().partitions().filter_map(|it| layout.preference(class.id(), it));
            let losses = lists.map(|list| {
                let (lost, left): (Vec<_>, Vec<_>) = list.owners().partition(|node| is_lost(*node));
                lost.len() + most_on_one_machine(layout, &left)
            });
            let (worst, owners) =
                (losses.max()?, usize::from(class.n()).min(layout.members().len()));
            let is_at_risk = |it: &BucketSettings| {
                it.class == class.id() && it.w.map_or(owners / 2 + 1, usize::from) <= worst
            };
            buckets_at_risk
                .extend(buckets.iter().filter(|it| is_at_risk(it.1)).map(|it| it.0.to_string()));
        }
        Some(MachineTolerance {
            machines: layout.count_machines(|node| !is_lost(node)),
            buckets_at_risk,
            keeps_majority: 2 * most_on_one_machine(layout, &left) < left.len(),
        })
    }

    /// For example, `3 machines: losing one loses no acknowledged write`.
    pub(crate) fn line(&self) -> String {
        let writes = match &self.buckets_at_risk[..] {
            [] => "loses no acknowledged write".to_owned(),
            [bucket] => format!("can lose acknowledged writes in bucket {bucket}"),
            buckets => format!("can lose acknowledged writes in buckets {}", buckets.join(", ")),
        };
        let majority = if self.keeps_majority { "" } else { ", and can require a forced recovery" };
        format!("{}: losing one {writes}{majority}", units::plural(self.machines as u64, "machine"))
    }
}

fn most_on_one_machine(layout: &Layout, nodes: &[NodeId]) -> usize {
    let mut counts = BTreeMap::new();
    for member in nodes.iter().filter_map(|node| layout.member(*node)) {
        *counts.entry(member.zone.machine().ok_or(member.id)).or_insert(0) += 1;
    }
    counts.into_values().max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::MachineTolerance;
    use crate::state::large_values::Survival;
    use crate::state::sample::with_zones;

    #[test]
    fn only_three_complete_machines_tolerate_the_loss_of_one() {
        let of = |machines: usize, lost: u128| {
            let survey =
                with_zones(12, 0, &["a._machine.m1", "a._machine.m2", "a._machine.m3"][..machines]);
            let layout = &survey.cluster.layout;
            let found = MachineTolerance::of(layout, &survey.buckets, |node| node.0 == lost)
                .expect("machines");
            let large = Survival::of(layout, &survey.buckets, |node| node.0 == lost)[0];
            assert!(!large.zone);
            (found.buckets_at_risk.is_empty(), found.keeps_majority, large.machine)
        };
        assert_eq!(of(3, 0), (true, true, Some(true)));
        assert_eq!(of(3, 1), (false, true, Some(true)));
        assert_eq!(of(2, 0), (false, false, Some(false)));
    }
}
