//! Assesses the loss of nodes: whether the remaining nodes can agree on it, and which data may be gone.
//!
//! A write is acknowledged by w replicas, so it may be gone if w or more are lost. In practice the other replicas receive it within
//! milliseconds, unless they were down. A large value may be gone if the loss exceeds what its erasure coding tolerates.

use std::collections::BTreeSet;

use kvorum_protocol::message::BucketSettings;
use kvorum_protocol::{BucketName, MergeRule};
use kvorum_ring::{ClassId, Layout, NodeId, Preference};

use crate::state::large_values::unreadable_partitions;
use crate::state::refusal::Refusal;
use crate::state::survey::Survey;

/// The loss of some nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Loss {
    /// The nodes that are newly declared lost.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// The buckets that may have lost data.
    pub(crate) buckets: Vec<Missing>,
    /// The number of partitions in which parts of large values may be unreadable; 0 if no node reports large values.
    pub(crate) large_value_partitions: usize,
    /// The most large values that one remaining node cannot read without the absent nodes, or has yet to check.
    pub(crate) large_values: u64,
    /// The most corrupt records on one remaining node. The only other copy of a write may be on a lost node.
    pub(crate) corrupt_records: u64,
    /// The remaining nodes whose disks fail. They may be unable to read their fragments.
    pub(crate) failing_disks: Vec<NodeId>,
    /// Whether the lost nodes are enough to acknowledge a write among themselves, as fallbacks if they are not its owners.
    pub(crate) includes_sloppy_quorum: bool,
}

/// The possible data loss in one bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Missing {
    pub(crate) bucket: BucketName,
    pub(crate) is_consensus: bool,
    pub(crate) w: usize,
    /// The number of partitions in which at least w owners are lost or being rebuilt, but at least one owner remains.
    pub(crate) in_doubt: usize,
    /// The number of partitions whose owners are all lost.
    pub(crate) gone: usize,
}

impl Loss {
    /// Assesses the loss of the named nodes. With `anew` (forced recovery), the others continue without a majority.
    ///
    /// # Errors
    /// One of the nodes is still reachable, or the others cannot agree.
    pub(crate) fn of(survey: &Survey, names: &[String], anew: bool) -> Result<Loss, Refusal> {
        let mut nodes = BTreeSet::new();
        for name in names.iter().flat_map(|name| survey.nodes_of(name, |_| true)) {
            let member = survey.named(&name, |node| survey.is_placed(node))?;
            let name = member.name.clone();
            match member {
                _ if survey.is_gone(member.id) => continue,
                _ if survey.loads.contains_key(&member.id) => {
                    return Err(Refusal::Answers { name });
                }
                _ if member.up => return Err(Refusal::Reached { name }),
                _ => nodes.insert(member.id),
            };
        }
        if !nodes.is_empty() {
            check_voters(survey, &nodes, anew)?;
        }
        // A node that is being rebuilt may lack writes that it acknowledged.
        let is_rebuilding = |node| survey.loads.get(&node).is_some_and(|load| load.is_rebuilding);
        let is_gone = |node: NodeId| nodes.contains(&node) || survey.is_gone(node);
        let is_lost = |node: NodeId| is_gone(node) || (is_rebuilding(node) && !nodes.is_empty());
        let layout = &survey.cluster.layout;
        let buckets = survey.buckets.iter();
        let buckets = buckets
            .filter_map(|(name, settings)| missing(layout, name, settings, is_gone, is_lost))
            .collect();
        let is_starting =
            |node| survey.loads.get(&node).and_then(|it| it.large).is_some_and(|it| it.is_starting);
        let is_empty = |node| is_lost(node) || is_starting(node) && !nodes.is_empty();
        let large_value_partitions = if survey.has_large_values() {
            unreadable_partitions(layout, |_| false, is_empty)
        } else {
            0
        };
        let remaining = || survey.loads.values().filter(|_| !nodes.is_empty());
        let large = remaining().filter_map(|load| load.large);
        let large_values = large.map(|it| it.unreadable + it.unchecked).max().unwrap_or(0);
        let corrupt_records = remaining().map(|load| load.corrupt_records).max().unwrap_or(0);
        let is_failing = |node: &NodeId| survey.loads[node].has_failing_disk && !nodes.is_empty();
        let failing_disks = survey.loads.keys().copied().filter(is_failing).collect();
        let lost = layout.members().iter().filter(|member| is_lost(member.id)).count();
        let includes_sloppy_quorum = survey.buckets.values().any(|settings| {
            settings.rule != MergeRule::Consensus
                && quorum(layout, settings).is_some_and(|w| w <= lost)
        });
        Ok(Loss {
            nodes,
            buckets,
            large_value_partitions,
            large_values,
            corrupt_records,
            failing_disks,
            includes_sloppy_quorum,
        })
    }
}

/// Checks that enough nodes are up to agree on the loss: a majority of the layout's members, or all remaining ones for a forced recovery.
fn check_voters(survey: &Survey, lost: &BTreeSet<NodeId>, anew: bool) -> Result<(), Refusal> {
    let remaining = |layout: &Layout| -> Vec<NodeId> {
        layout.members().iter().map(|member| member.id).filter(|it| !survey.is_gone(*it)).collect()
    };
    let without_lost = |nodes: &[NodeId]| -> Vec<NodeId> {
        nodes.iter().copied().filter(|node| !lost.contains(node)).collect()
    };
    let new_owners = survey.cluster.target().map(remaining).unwrap_or_default();
    let mut voters = remaining(&survey.cluster.layout);
    if voters.is_empty() {
        voters.clone_from(&new_owners);
    }
    let (mut left, survivors) = (without_lost(&voters), without_lost(&new_owners));
    if left.is_empty() && !survivors.is_empty() {
        // A forced recovery can still finish the change, with what its new owners have copied.
        if !anew {
            let lost = survey.names(lost.iter().copied());
            return Err(Refusal::NoMajority { left: 0, voters: voters.len(), lost });
        }
        left = survivors;
    }
    let is_up = |node: &NodeId| survey.cluster.member(*node).is_some_and(|member| member.up);
    let down = survey.names(left.iter().copied().filter(|node| !is_up(node)));
    let needed = if anew { left.len() } else { voters.len() / 2 + 1 };
    if left.is_empty() {
        Err(Refusal::NobodyLeft)
    } else if left.len() < needed {
        let lost = survey.names(lost.iter().copied());
        Err(Refusal::NoMajority { left: left.len(), voters: voters.len(), lost })
    } else if left.len() - down.len() < needed {
        Err(Refusal::Down { names: down })
    } else {
        Ok(())
    }
}

fn rows(layout: &Layout, class: ClassId) -> impl Iterator<Item = Preference<'_>> {
    layout
        .partitions()
        .partitions()
        .filter_map(move |partition| layout.preference(class, partition))
}

/// The fewest lost copies that may lose an acknowledged write; `None` if the layout lacks the bucket's class.
fn quorum(layout: &Layout, settings: &BucketSettings) -> Option<usize> {
    let owners = rows(layout, settings.class).next()?.owners().len();
    Some(match settings.rule {
        MergeRule::Consensus => owners.div_ceil(2),
        _ => settings.w.map_or(owners / 2 + 1, usize::from),
    })
}

fn missing(
    layout: &Layout,
    bucket: &BucketName,
    settings: &BucketSettings,
    is_gone: impl Fn(NodeId) -> bool,
    is_lost: impl Fn(NodeId) -> bool,
) -> Option<Missing> {
    let w = quorum(layout, settings)?;
    let is_consensus = settings.rule == MergeRule::Consensus;
    let mut missing = Missing { bucket: bucket.clone(), is_consensus, w, in_doubt: 0, gone: 0 };
    for row in rows(layout, settings.class) {
        match row.owners().filter(|owner| is_lost(*owner)).count() {
            _ if row.owners().all(&is_gone) => missing.gone += 1,
            lost if lost >= w => missing.in_doubt += 1,
            _ => {}
        }
    }
    (missing.in_doubt + missing.gone > 0).then_some(missing)
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::{BucketSettings, MemberState};
    use kvorum_ring::NodeId;

    use super::Loss;
    use crate::state::refusal::Refusal;
    use crate::state::sample::{member, names, survey};
    use crate::state::survey::Survey;

    fn without(nodes: u128, dead: &[u128]) -> Survey {
        let mut survey = survey(nodes, 0);
        survey.loads.values_mut().for_each(|load| load.fragments = 1);
        for node in dead {
            survey.loads.remove(&NodeId(*node));
            member(&mut survey, *node).up = false;
        }
        survey
    }

    fn loss(survey: &Survey, nodes: &[&str], anew: bool) -> Result<Loss, Refusal> {
        Loss::of(survey, &names(nodes), anew)
    }

    #[test]
    fn losing_one_node_loses_data_only_with_w_1() {
        let mut survey = without(3, &[2]);
        let found = loss(&survey, &["n2"], false).expect("a majority");
        assert_eq!((found.buckets.len(), found.large_value_partitions), (0, 0));
        let quick = BucketSettings { w: Some(1), ..BucketSettings::default() };
        survey.buckets.insert("quick".parse().expect("a name"), quick);
        let found = loss(&survey, &["n2"], false).expect("a majority");
        assert_eq!((found.buckets.len(), found.buckets[0].in_doubt), (1, 64));
    }

    #[test]
    fn a_node_being_rebuilt_does_not_count_as_a_surviving_replica() {
        let mut survey = without(3, &[2]);
        survey.loads.get_mut(&NodeId(3)).expect("a load").is_rebuilding = true;
        let found = loss(&survey, &["n2"], false).expect("a majority");
        assert_eq!((found.buckets[0].in_doubt, found.buckets[0].gone), (64, 0));
    }

    #[test]
    fn known_damage_on_a_remaining_node_counts_as_a_possible_loss() {
        let mut survey = without(3, &[2]);
        let load = survey.loads.get_mut(&NodeId(3)).expect("a load");
        load.large.get_or_insert_default().unreadable = 2;
        (load.corrupt_records, load.has_failing_disk) = (1, true);
        let found = loss(&survey, &["n2"], false).expect("a majority");
        assert_eq!((found.large_values, found.corrupt_records), (2, 1));
        assert_eq!(found.failing_disks, [NodeId(3)]);
    }

    #[test]
    fn any_w_nodes_may_have_acknowledged_a_write() {
        let one = loss(&without(6, &[1]), &["n1"], false).expect("a majority");
        let two = loss(&without(6, &[1, 2]), &["n1", "n2"], false).expect("a majority");
        assert_eq!((one.includes_sloppy_quorum, two.includes_sloppy_quorum), (false, true));
    }

    #[test]
    fn a_node_that_somebody_reaches_is_not_lost() {
        let mut survey = survey(3, 0);
        assert!(matches!(loss(&survey, &["n2"], false), Err(Refusal::Answers { .. })));
        survey.loads.remove(&NodeId(2));
        assert!(matches!(loss(&survey, &["n2"], true), Err(Refusal::Reached { .. })));
    }

    #[test]
    fn forced_recovery_needs_all_remaining_nodes_and_reports_possible_loss() {
        let survey = without(5, &[1, 2, 3]);
        let all = ["n1", "n2", "n3"];
        assert!(matches!(
            loss(&survey, &all, false),
            Err(Refusal::NoMajority { left: 2, voters: 5, .. })
        ));
        for anew in [false, true] {
            assert_eq!(
                loss(&survey, &all[..2], anew),
                Err(Refusal::Down { names: names(&["n3"]) })
            );
        }
        let found = loss(&survey, &all, true).expect("all who are left");
        assert!(
            found.buckets[0].in_doubt > 0
                && found.buckets[0].in_doubt + found.buckets[0].gone <= 64
        );
        assert_eq!(found.large_value_partitions, 64);
    }

    #[test]
    fn nodes_that_were_lost_earlier_count_for_what_is_missing_and_not_for_the_majority() {
        let mut survey = without(4, &[1, 2]);
        member(&mut survey, 1).state = MemberState::Gone;
        let found = loss(&survey, &["n1", "n2"], false).expect("two of three");
        assert_eq!((found.nodes, found.buckets[0].in_doubt), ([NodeId(2)].into(), 32));
    }
}
