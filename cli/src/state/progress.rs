//! The progress of rebalancing: each node's role and remaining work, which nodes the change waits for, and whether it has finished.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kvorum_client::admin::Cluster;
use kvorum_protocol::message::{ChangePhase, ClusterMember, FragmentsLeft, MemberState};
use kvorum_ring::NodeId;

use crate::state::cost::{Both, owned};
use crate::state::survey::is_gone;
use crate::terminal::output::units;

/// The version of the first layout after the initial one.
const SECOND_LAYOUT: u64 = 2;

/// A member's role in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Owner,
    /// It copies the partitions that it will own.
    Joining,
    /// It will own no partitions, or still stores data of its former partitions.
    Leaving,
    /// It owns no partitions, and forwards client requests.
    Gateway,
    /// It was declared lost, but is still in a layout.
    Lost,
    /// It has left or was lost, and nothing is expected of it.
    Removed,
}

impl Role {
    pub(crate) fn of(cluster: &Cluster, member: &ClusterMember) -> Role {
        let owns = cluster.layout.member(member.id).is_some();
        let will_own = cluster.target().map_or(owns, |target| target.member(member.id).is_some());
        match (owns, will_own) {
            (false, false) if is_gone(member) => Role::Removed,
            _ if is_gone(member) => Role::Lost,
            (true, true) => Role::Owner,
            (false, true) => Role::Joining,
            _ if owns || member.state == MemberState::Leaving => Role::Leaving,
            _ => Role::Gateway,
        }
    }

    /// The name in text output.
    pub(crate) fn label(self) -> &'static str {
        if self == Role::Gateway { "gateway" } else { self.name() }
    }

    /// The stable name in JSON.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Role::Owner => "owner",
            Role::Joining => "joining",
            Role::Leaving => "leaving",
            Role::Gateway => "door",
            Role::Lost => "lost",
            Role::Removed => "removed",
        }
    }
}

/// The state of a node's rebalancing task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Moves {
    /// The name of a paused task that moves data.
    pub(crate) paused: Option<&'static str>,
    pub(crate) left: Option<Duration>,
}

/// Why the change is waiting for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    Down,
    Paused,
    /// It has not reported its progress.
    Silent,
    Records,
    Fragments,
}

impl Wait {
    /// Its stable name.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Wait::Down => "down",
            Wait::Paused => "paused",
            Wait::Silent => "silent",
            Wait::Records => "records",
            Wait::Fragments => "fragments",
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct NodeProgress {
    pub(crate) member: ClusterMember,
    pub(crate) role: Role,
    /// The number of partitions that it owns before and after the change; equal if no change is in progress.
    pub(crate) partitions: Both,
    pub(crate) wait: Option<Wait>,
    paused: Option<&'static str>,
    pub(crate) left: Option<Duration>,
}

/// A cluster and the progress of its change.
#[derive(Debug, Clone)]
pub(crate) struct Progress {
    pub(crate) cluster: Cluster,
    /// Sorted by node name.
    pub(crate) nodes: Vec<NodeProgress>,
    /// The nodes whose disks are known to refuse records or fragments.
    pub(crate) unwritable: BTreeSet<NodeId>,
    /// The nodes that are known to be rebuilding their records or their index.
    pub(crate) rebuilding: BTreeSet<NodeId>,
    /// The nodes that are known to have corrupt or unreadable records.
    pub(crate) corrupt: BTreeSet<NodeId>,
}

fn fragments(member: &ClusterMember) -> Option<FragmentsLeft> {
    member.duty.as_ref()?.fragments
}

impl Progress {
    pub(crate) fn of(cluster: Cluster, moves: &BTreeMap<NodeId, Moves>) -> Progress {
        let has_large_values =
            cluster.members.iter().filter_map(fragments).any(|left| left.held > 0);
        let has_initial_members =
            cluster.next_version <= SECOND_LAYOUT && !cluster.members.iter().any(is_gone);
        let (before, after) = cluster.course();
        let node = |member: &ClusterMember| {
            let (role, moves) =
                (Role::of(&cluster, member), moves.get(&member.id).copied().unwrap_or_default());
            let wait = match (cluster.phase, role) {
                (_, Role::Lost | Role::Removed) => None,
                // After a cancelled change, its new nodes are gateway nodes that must still hand data back.
                (_, Role::Gateway) if !cluster.places(member.id) => None,
                (ChangePhase::Resting, Role::Leaving) => {
                    wait_for_fragments(member).or(Some(Wait::Fragments))
                }
                // A node that is down can have fragments to move only if large values exist and the membership has ever changed.
                (ChangePhase::Resting, _)
                    if !member.up && (has_initial_members || !has_large_values) =>
                {
                    None
                }
                (ChangePhase::Resting, _) if !member.can_change && member.up => None,
                (ChangePhase::Resting, _) => wait_for_fragments(member),
                _ => wait_for_records(member),
            };
            let is_held =
                |wait| moves.paused.is_some() && matches!(wait, Wait::Records | Wait::Fragments);
            let wait = wait.map(|wait| if is_held(wait) { Wait::Paused } else { wait });
            let partitions =
                Both { before: owned(before, member.id), after: owned(after, member.id) };
            let Moves { paused, left } = moves;
            NodeProgress { member: member.clone(), role, partitions, wait, paused, left }
        };
        let mut nodes: Vec<NodeProgress> = cluster.members.iter().map(node).collect();
        nodes.sort_by(|one, other| one.member.name.cmp(&other.member.name));
        Progress {
            cluster,
            nodes,
            unwritable: BTreeSet::new(),
            rebuilding: BTreeSet::new(),
            corrupt: BTreeSet::new(),
        }
    }

    /// Whether all data has moved and all leaving nodes have left.
    pub(crate) fn is_settled(&self) -> bool {
        self.cluster.phase == ChangePhase::Resting
            && self.nodes.iter().all(|node| node.wait.is_none())
    }

    /// The stable name of the phase.
    pub(crate) fn phase(&self) -> &'static str {
        let is_moving = |node: &NodeProgress| {
            node.role == Role::Leaving
                || fragments(&node.member).is_some_and(|left| left.to_move > 0)
        };
        match self.cluster.phase {
            ChangePhase::Resting if self.nodes.iter().any(is_moving) => "moving_fragments",
            ChangePhase::Resting => "at_rest",
            ChangePhase::Copying => "copying",
            ChangePhase::HandingOver => "handing_over",
            ChangePhase::Other(_) => "other",
        }
    }

    /// Explains a fragment backlog during an outage. It includes every part with a holder that is down, even if nothing has to move.
    fn outage(&self) -> Option<String> {
        let down = self.nodes.iter().filter(|node| node.role == Role::Owner && !node.member.up);
        let names: Vec<&str> = down.map(|node| node.member.name.as_str()).collect();
        (self.phase() == "moving_fragments" && !names.is_empty())
            .then(|| format!("large values are waiting for {}", names.join(", ")))
    }

    /// The layout versions and the phase, as in `layout 3 -> 4: copying`.
    pub(crate) fn headline(&self) -> String {
        let (before, after) = self.cluster.course();
        let (before, after) = (before.name().version, after.name().version);
        let phase = self.phase().replace("at_rest", "stable").replace('_', " ");
        match self.cluster.phase {
            ChangePhase::Resting => format!("layout {after}: {}", self.outage().unwrap_or(phase)),
            _ if after < before => format!("back to layout {after}: {phase}"),
            _ => format!("layout {before} -> {after}: {phase}"),
        }
    }

    /// The line that other commands print while a change is in progress.
    pub(crate) fn notice(&self) -> Option<String> {
        let what = match self.cluster.phase {
            _ if self.phase() == "at_rest" => return None,
            ChangePhase::Resting => self.outage().unwrap_or_else(|| {
                "fragments of large values are being checked, moved or reconstructed".to_owned()
            }),
            _ => format!("a change is under way, {}", self.headline()),
        };
        Some(format!("{what}; kv cluster status shows the progress"))
    }

    pub(crate) fn node(&self, node: NodeId) -> Option<&NodeProgress> {
        self.nodes.iter().find(|known| known.member.id == node)
    }

    pub(crate) fn role(&self, node: NodeId) -> Option<Role> {
        self.node(node).map(|known| known.role)
    }

    /// The names of the nodes in a role.
    pub(crate) fn names(&self, role: Role) -> Vec<&str> {
        let those = self.nodes.iter().filter(|node| node.role == role);
        those.map(|node| node.member.name.as_str()).collect()
    }

    /// The distinct names of the removed nodes, except those that a current member reuses.
    pub(crate) fn removed(&self) -> Vec<&str> {
        let names = self.names(Role::Removed).into_iter();
        let names: BTreeSet<&str> = names.filter(|name| !self.is_in_use(name)).collect();
        names.into_iter().collect()
    }

    /// Whether a node that is not removed has this name.
    pub(crate) fn is_in_use(&self, name: &str) -> bool {
        self.nodes.iter().any(|node| node.role != Role::Removed && node.member.name == name)
    }

    /// The fraction of partitions that have completed the current phase, from 0 to 1.
    pub(crate) fn part_done(&self) -> f64 {
        let duties = self.nodes.iter().filter_map(|node| node.member.duty.as_ref());
        let (done, all) = duties.fold((0.0, 0.0), |(done, all), duty| {
            (done + duty.partitions_done as f64, all + duty.partitions as f64)
        });
        if all > 0.0 { done / all } else { 0.0 }
    }

    /// Explains a fragment backlog that may never end by itself. Holders repair a value only after they have read its key.
    fn lost_majority(&self) -> Option<String> {
        let lost = self.nodes.iter().filter(|it| it.role == Role::Lost && it.partitions.after > 0);
        (self.phase() == "moving_fragments" && lost.count() > 1).then(|| {
            "a large value whose key has lost its majority waits until the lost nodes are replaced or removed"
                .to_owned()
        })
    }

    /// Problems that block the change or reduce redundancy, each with its remedy.
    pub(crate) fn advice(&self) -> Vec<String> {
        let copying = self.cluster.phase == ChangePhase::Copying;
        let of_node = |node: &NodeProgress| {
            let (name, task) = (&node.member.name, node.paused.unwrap_or_default());
            Some(match (node.wait, node.role) {
                (Some(Wait::Down), Role::Joining) => format!(
                    "waiting for {name}, which is down: start it, or kv cluster cancel and kv cluster lost {name}"
                ),
                (Some(Wait::Down), _) => {
                    format!(
                        "waiting for {name}, which is down: start it, or kv cluster lost {name}"
                    )
                }
                (Some(Wait::Paused), _) => {
                    format!(
                        "waiting for {name}, where {task} is paused: kv tasks resume --node {name}"
                    )
                }
                _ if self.unwritable.contains(&node.member.id) => format!(
                    "{name} cannot receive data, because its disk is full or failing: see kv status"
                ),
                _ if copying && self.corrupt.contains(&node.member.id) => format!(
                    "{name} has corrupt records, which can hold up the copy: see kv repair ls"
                ),
                _ if node.paused.is_some() => format!(
                    "{task} is paused on {name}, which can hold up the others: kv tasks resume --node {name}"
                ),
                (_, Role::Lost) if self.cluster.is_stuck => return None,
                (_, Role::Lost) if copying && node.partitions.after > 0 => format!(
                    "{name} is lost, but is in the new layout: kv cluster cancel, or replace it afterwards"
                ),
                (_, Role::Lost) if node.partitions.after > 0 => format!(
                    "{name} is lost, and its partitions lack a copy: kv cluster replace {name} NEW, or kv cluster leave {name}"
                ),
                (_, role) if role != Role::Removed && node.member.up && !node.member.can_change => {
                    format!("{name} runs a release that cannot change members: upgrade it")
                }
                _ => return None,
            })
        };
        let stuck =
            "this change cannot finish, because too many new owners are lost: kv cluster cancel";
        let rebuilding = self.nodes.iter().filter(|node| self.rebuilding.contains(&node.member.id));
        let rebuilding = rebuilding.map(|NodeProgress { member, .. }| {
            format!(
                "{} is being rebuilt: keep the other nodes running, and see kv tasks",
                member.name
            )
        });
        self.nodes
            .iter()
            .filter_map(of_node)
            .chain(rebuilding)
            .chain(self.lost_majority())
            .chain(self.cluster.is_stuck.then(|| stuck.to_owned()))
            .collect()
    }
}

fn wait_for_records(member: &ClusterMember) -> Option<Wait> {
    match &member.duty {
        _ if !member.up => Some(Wait::Down),
        None => Some(Wait::Silent),
        Some(duty) => (!duty.done).then_some(Wait::Records),
    }
}

fn wait_for_fragments(member: &ClusterMember) -> Option<Wait> {
    match fragments(member) {
        _ if !member.up => Some(Wait::Down),
        None => Some(Wait::Silent),
        Some(left) => (left.to_move > 0).then_some(Wait::Fragments),
    }
}

impl NodeProgress {
    /// The node's progress, as in `62 % of its partitions, 1.2 GiB, 3 min left`; empty if it has nothing to do.
    pub(crate) fn work(&self) -> String {
        let mut said = Vec::new();
        if let Some(duty) = self.member.duty.as_ref().filter(|duty| !duty.done) {
            let percent = (100 * duty.partitions_done).checked_div(duty.partitions).unwrap_or(0);
            said.push(format!("{percent} % of its partitions"));
            said.extend((duty.bytes > 0).then(|| units::bytes(duty.bytes)));
        }
        let to_move = fragments(&self.member).map_or(0, |left| match self.role {
            Role::Leaving if self.wait != Some(Wait::Records) => left.held,
            _ => left.to_move,
        });
        said.extend(
            (to_move > 0)
                .then(|| format!("{} to check or move", units::plural(to_move, "fragment"))),
        );
        match self.wait {
            Some(Wait::Paused) => said.push("paused".to_owned()),
            Some(Wait::Silent) => said.push("has not reported its progress yet".to_owned()),
            Some(Wait::Records | Wait::Fragments) => {
                said.extend(self.left.map(|left| format!("{} left", units::rough_duration(left))));
            }
            Some(Wait::Down) | None => {}
        }
        said.join(", ")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use kvorum_protocol::message::{ChangePhase, FragmentsLeft, MemberState};
    use kvorum_ring::NodeId;

    use super::{Moves, Progress};
    use crate::state::sample::{layout_of, member, survey};
    use crate::state::survey::Survey;

    fn progress(survey: &Survey) -> Progress {
        Progress::of(survey.cluster.clone(), &BTreeMap::new())
    }

    fn hold(survey: &mut Survey, node: u128, fragments: Option<(u64, u64)>) {
        let duty = member(survey, node).duty.as_mut().expect("a duty");
        duty.fragments = fragments.map(|(held, to_move)| FragmentsLeft { held, to_move });
    }

    #[test]
    fn a_change_names_its_roles_its_work_and_whom_it_waits_for() {
        let mut survey = survey(3, 2);
        survey.cluster.other = Some(layout_of(&survey, &[2, 3, 4]));
        survey.cluster.phase = ChangePhase::Copying;
        let duty = member(&mut survey, 4).duty.as_mut().expect("a duty");
        (duty.done, duty.partitions_done, duty.partitions) = (false, 16, 64);
        for node in [2, 5] {
            member(&mut survey, node).up = false;
        }
        let moves = Moves { paused: None, left: Some(Duration::from_secs(200)) };
        let found = Progress::of(survey.cluster.clone(), &[(NodeId(4), moves)].into());
        let roles: Vec<&str> = found.nodes.iter().map(|node| node.role.name()).collect();
        assert_eq!(roles, ["leaving", "owner", "owner", "joining", "door"]);
        assert_eq!(found.headline(), "layout 1 -> 2: copying");
        assert_eq!(found.nodes[3].work(), "25 % of its partitions, 3 min left");
        assert_eq!(
            found.advice(),
            ["waiting for n2, which is down: start it, or kv cluster lost n2"]
        );
        let paused = [3, 4].map(|it| (NodeId(it), Moves { paused: Some("rebalancing"), ..moves }));
        let advice = Progress::of(survey.cluster, &paused.into()).advice();
        assert!(advice[1].starts_with("rebalancing is paused on n3"), "a source");
        assert!(advice[2].starts_with("waiting for n4, where rebalancing is paused"));
        assert!(advice[2].ends_with("kv tasks resume --node n4"));
    }

    #[test]
    fn it_is_over_when_nobody_leaves_and_all_have_said_that_no_fragment_is_to_move() {
        let mut survey = survey(3, 1);
        assert!(progress(&survey).is_settled());
        for fragments in [None, Some((5, 1))] {
            hold(&mut survey, 1, fragments);
            assert!(!progress(&survey).is_settled(), "{fragments:?}");
        }
        hold(&mut survey, 1, Some((5, 0)));
        member(&mut survey, 4).state = MemberState::Leaving;
        assert_eq!(
            (progress(&survey).is_settled(), progress(&survey).phase()),
            (false, "moving_fragments")
        );
        member(&mut survey, 4).state = MemberState::Gone;
        assert!(progress(&survey).is_settled());
    }

    #[test]
    fn in_a_stable_cluster_a_down_node_is_awaited_only_if_it_may_have_fragments_to_move() {
        let mut survey = survey(3, 0);
        (member(&mut survey, 2).up, member(&mut survey, 2).duty) = (false, None);
        assert!(progress(&survey).is_settled());
        hold(&mut survey, 1, Some((5, 0)));
        assert!(progress(&survey).is_settled(), "the layout has never changed");
        survey.cluster.next_version += 1;
        assert!(!progress(&survey).is_settled());
        member(&mut survey, 2).state = MemberState::Gone;
        assert!(progress(&survey).is_settled());
        assert!(progress(&survey).advice()[0].contains("kv cluster replace n2 NEW"));
    }

    #[test]
    fn an_outage_is_not_described_as_moving_fragments() {
        let mut survey = survey(3, 0);
        hold(&mut survey, 1, Some((2, 1)));
        assert_eq!(progress(&survey).headline(), "layout 1: moving fragments");
        member(&mut survey, 2).up = false;
        assert_eq!(progress(&survey).headline(), "layout 1: large values are waiting for n2");
    }

    #[test]
    fn a_node_that_cannot_write_is_named() {
        let progress = Progress { unwritable: [NodeId(2)].into(), ..progress(&survey(3, 0)) };
        assert!(progress.advice()[0].starts_with("n2 cannot receive data"));
    }

    #[test]
    fn a_node_that_is_being_rebuilt_is_named() {
        let progress = Progress { rebuilding: [NodeId(2)].into(), ..progress(&survey(3, 0)) };
        assert!(progress.advice()[0].starts_with("n2 is being rebuilt"));
    }

    #[test]
    fn a_name_that_is_used_again_is_not_listed_as_removed() {
        let mut survey = survey(3, 2);
        for node in [4, 5] {
            member(&mut survey, node).state = MemberState::Gone;
        }
        assert_eq!(progress(&survey).removed(), ["n4", "n5"]);
        member(&mut survey, 4).name = "n3".to_owned();
        assert_eq!(progress(&survey).removed(), ["n5"]);
    }
}
