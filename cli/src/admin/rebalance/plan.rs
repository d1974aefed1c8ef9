//! Computes the next layout from the requested changes, or the reason why rebalancing could not finish.
//!
//! The same request yields the same layout until the cluster agrees on another one, so the layout's hash is the plan's id. Plans omit lost
//! members. A request that is already satisfied changes nothing, so a command with an unknown outcome can be repeated.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::message::{ChangePhase, ClusterMember, MemberState};
use kvorum_ring::{ClassId, Layout, LayoutInput, Member, NodeId, Weight, Zone};

use crate::admin::machine::in_zone;
use crate::state::classes::classes_in_use;
use crate::state::cost::{Cost, DiskCost};
use crate::state::progress::Role;
use crate::state::refusal::Refusal;
use crate::state::survey::Survey;
use crate::terminal::output::units;

/// The changes that the operator asks for. Nodes are given by name or id, or by their machine's name.
#[derive(Debug, Clone, Default)]
pub(crate) struct Changes {
    pub(crate) join: Vec<String>,
    pub(crate) leave: Vec<String>,
    /// Pairs of an old node and its replacement.
    pub(crate) replace: Vec<(String, String)>,
    pub(crate) weights: Vec<(String, Weight)>,
    pub(crate) zones: Vec<(String, Zone)>,
    /// The number of nodes that each joining machine must have.
    pub(crate) machine_nodes: Option<u16>,
}

/// A feasible layout change.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) target: Layout,
    pub(crate) cost: Cost,
    /// Warnings to show the operator before the plan is committed.
    pub(crate) warnings: Vec<String>,
}

/// The id of the plan that leads to a layout.
pub(crate) fn id_of(target: &Layout) -> String {
    target.name().hash[..4].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Plans a change. Returns `None` if the current or pending layout already satisfies the request. The `lost` nodes are treated as already
/// declared lost.
///
/// # Errors
/// The request is invalid, or the change could not finish.
pub(crate) fn plan(
    survey: &Survey,
    changes: &Changes,
    lost: &BTreeSet<NodeId>,
) -> Result<Option<Plan>, Refusal> {
    let cluster = &survey.cluster;
    let mut draft = Draft::of(survey, cluster.course().1, lost);
    draft.apply(changes)?;
    let members: Vec<Member> = draft.members.into_values().collect();
    if members == cluster.course().1.members() {
        return Ok(None);
    }
    if cluster.phase != ChangePhase::Resting {
        return Err(Refusal::Busy);
    }
    if members.is_empty() {
        return Err(Refusal::NobodyLeft);
    }
    let input = LayoutInput {
        lineage: cluster.lineage,
        version: cluster.next_version,
        partitions: cluster.layout.partitions(),
        classes: cluster.layout.classes().collect(),
        members,
    };
    let target = Layout::plan(input, Some(&draft.previous))?;
    let is_lost = |node: NodeId| lost.contains(&node) || survey.is_gone(node);
    check_nodes(survey, &target, is_lost)?;
    check_buckets(survey, &target, is_lost)?;
    let cost = Cost::of(survey, &target, is_lost);
    check_room(&cost)?;
    Ok(Some(Plan { warnings: warnings(survey, &target, &cost), target, cost }))
}

/// The leaving nodes, if the request only removes gateway nodes.
pub(crate) fn leaving_gateways(survey: &Survey, changes: &Changes) -> Option<BTreeSet<NodeId>> {
    let Changes { join, leave, replace, weights, zones, .. } = changes;
    let leave: Vec<String> = leave
        .iter()
        .flat_map(|name| {
            survey.nodes_of(name, |node| !survey.is_gone(node) || survey.is_placed(node))
        })
        .collect();
    let others = join.len() + replace.len() + weights.len() + zones.len();
    let gateway = |name: &String| {
        let member = survey.named(name, |node| survey.is_placed(node)).ok()?;
        let is_gateway = Role::of(&survey.cluster, member) == Role::Gateway;
        (is_gateway && !survey.cluster.places(member.id)).then_some(member.id)
    };
    leave.iter().map(gateway).collect::<Option<_>>().filter(|_| others == 0 && !leave.is_empty())
}

/// The members of the next layout while the changes are applied.
struct Draft<'a> {
    survey: &'a Survey,
    members: BTreeMap<NodeId, Member>,
    /// The layout from which data movement is minimised. Replacement nodes already occupy the positions of the nodes they replace.
    previous: Layout,
    /// The nodes that join or leave, to detect one that appears in conflicting changes.
    named: BTreeSet<NodeId>,
}

impl<'a> Draft<'a> {
    fn of(survey: &'a Survey, layout: &Layout, lost: &BTreeSet<NodeId>) -> Draft<'a> {
        let stays = |member: &&Member| !lost.contains(&member.id) && !survey.is_gone(member.id);
        let members = layout.members().iter().filter(stays);
        let members = members.map(|member| (member.id, member.clone())).collect();
        Draft { survey, members, previous: layout.clone(), named: BTreeSet::new() }
    }

    fn apply(&mut self, changes: &Changes) -> Result<(), Refusal> {
        let survey = self.survey;
        let placed = |name: &String| survey.nodes_of(name, |node| survey.is_placed(node));
        let started = |name: &String| {
            let nodes = survey.nodes_of(name, |node| !survey.is_gone(node));
            survey.named(&nodes[0], |node| !survey.is_placed(node) && !survey.is_gone(node))?;
            match changes.machine_nodes.filter(|wanted| nodes.len() < usize::from(*wanted)) {
                Some(wanted) => {
                    Err(Refusal::Incomplete { machine: name.clone(), known: nodes.len(), wanted })
                }
                None => Ok(nodes),
            }
        };
        let (mut leave, mut join) =
            (Vec::from_iter(changes.leave.iter().flat_map(placed)), Vec::new());
        for (old, new) in &changes.replace {
            let (old, new) = (placed(old), started(new)?);
            old.iter().zip(&new).try_for_each(|(old, new)| self.replace(old, new))?;
            leave.extend(old.iter().skip(new.len()).cloned());
            join.extend(new.into_iter().skip(old.len()));
        }
        for name in &leave {
            let leaver = self.leaves(name)?;
            self.members.remove(&leaver.id);
        }
        for name in &changes.join {
            join.extend(started(name)?);
        }
        for name in &join {
            let joiner = invited(self.joins(name)?);
            let joiner = self.with_zone(joiner, &Zone::default())?;
            self.members.entry(joiner.id).or_insert(joiner);
        }
        self.set_weights_and_zones(changes)?;
        let mut zones = BTreeMap::new();
        for Member { zone, .. } in self.members.values() {
            if let Some(machine) = zone.machine()
                && *zones.entry(machine).or_insert(zone) != zone
            {
                return Err(Refusal::SplitMachine { machine: machine.to_owned() });
            }
        }
        Ok(())
    }

    /// Gives a node that was invited without a zone the zone of its machine, or else `inherited`.
    fn with_zone(&self, mut member: Member, inherited: &Zone) -> Result<Member, Refusal> {
        if member.zone.name() == Zone::default().name() {
            let beside =
                self.members.values().find(|other| other.zone.shares_machine(&member.zone));
            member.zone =
                in_zone(beside.map_or(inherited, |other| &other.zone), member.zone.machine())?;
        }
        Ok(member)
    }

    /// Repeats a machine's setting for each of its nodes.
    fn by_node<T: Clone>(&self, settings: &[(String, T)]) -> Vec<(String, T)> {
        let nodes = |name| self.survey.nodes_of(name, |node| self.members.contains_key(&node));
        settings
            .iter()
            .flat_map(|(name, value)| nodes(name).into_iter().map(|node| (node, value.clone())))
            .collect()
    }

    fn set_weights_and_zones(&mut self, changes: &Changes) -> Result<(), Refusal> {
        let (new_weights, new_zones) =
            (self.by_node(&changes.weights), self.by_node(&changes.zones));
        let (mut weights, mut zones) = (BTreeMap::new(), BTreeMap::new());
        for (name, weight) in &new_weights {
            let member = self.stays(name)?;
            member.weight = *weight;
            if weights.insert(member.id, weight).is_some_and(|earlier| earlier != weight) {
                return Err(Refusal::Twice { name: name.clone() });
            }
        }
        for (name, zone) in &new_zones {
            let member = self.stays(name)?;
            member.zone = in_zone(zone, member.zone.machine())?;
            if zones.insert(member.id, zone).is_some_and(|earlier| earlier != zone) {
                return Err(Refusal::Twice { name: name.clone() });
            }
        }
        Ok(())
    }

    /// The new node inherits the old one's zone and weight, unless its invitation sets them.
    fn replace(&mut self, old: &str, new: &str) -> Result<(), Refusal> {
        let (old, new) = (self.leaves(old)?, self.joins(new)?);
        let former = match (self.previous.member(old.id), self.members.contains_key(&new.id)) {
            (Some(former), false) => former.clone(),
            (None, true) => return Ok(()),
            (Some(_), true) => return Err(Refusal::Placed { name: new.name.clone() }),
            (None, false) => {
                return Err(Refusal::NothingToInherit {
                    old: old.name.clone(),
                    new: new.name.clone(),
                });
            }
        };
        let mut replacement = self.with_zone(invited(new), &former.zone)?;
        if replacement.weight == Weight::default() {
            replacement.weight = former.weight;
        }
        self.members.remove(&old.id);
        self.members.insert(new.id, replacement);
        if let Some(previous) = self.previous.with_heir(old.id, new.id) {
            self.previous = previous;
        }
        Ok(())
    }

    fn leaves(&mut self, name: &str) -> Result<&'a ClusterMember, Refusal> {
        let survey = self.survey;
        let member = survey.named(name, |node| survey.is_placed(node))?;
        match Role::of(&survey.cluster, member) {
            Role::Gateway if survey.cluster.places(member.id) => Err(Refusal::Busy),
            Role::Gateway => Err(Refusal::Gateway { name: member.name.clone() }),
            _ => self.once(member),
        }
    }

    fn joins(&mut self, name: &str) -> Result<&'a ClusterMember, Refusal> {
        let survey = self.survey;
        let member = survey.named(name, |node| !survey.is_placed(node) && !survey.is_gone(node))?;
        match member.state {
            MemberState::Member => self.once(member),
            _ => Err(Refusal::Gone { name: member.name.clone() }),
        }
    }

    fn once(&mut self, member: &'a ClusterMember) -> Result<&'a ClusterMember, Refusal> {
        match self.named.insert(member.id) {
            true => Ok(member),
            false => Err(Refusal::Twice { name: member.name.clone() }),
        }
    }

    fn stays(&mut self, name: &str) -> Result<&mut Member, Refusal> {
        let member = self.survey.named(name, |node| self.members.contains_key(&node))?;
        let name = member.name.clone();
        self.members.get_mut(&member.id).ok_or(match member.state {
            _ if self.named.contains(&member.id) => Refusal::Twice { name },
            MemberState::Member => Refusal::NotPlaced { name },
            _ => Refusal::Gone { name },
        })
    }
}

/// A node with the zone and the weight of its invitation.
fn invited(member: &ClusterMember) -> Member {
    let zone = member.zone.parse().unwrap_or_default();
    Member { id: member.id, zone, weight: Weight::new(member.weight).unwrap_or_default() }
}

/// Checks that every node that the change needs is up, and that no node leaves while large values may be below full redundancy.
fn check_nodes(
    survey: &Survey,
    target: &Layout,
    is_lost: impl Fn(NodeId) -> bool,
) -> Result<(), Refusal> {
    let those = |is_one: &dyn Fn(&ClusterMember) -> bool, refusal: fn(Vec<String>) -> Refusal| {
        let members = survey.cluster.members.iter().filter(|member| !is_lost(member.id));
        let names = survey.names(members.filter(|member| is_one(member)).map(|member| member.id));
        if names.is_empty() { Ok(()) } else { Err(refusal(names)) }
    };
    let is_leaving = |member: &ClusterMember| member.state == MemberState::Leaving;
    let is_needed = |member: &ClusterMember| {
        survey.is_placed(member.id) || target.member(member.id).is_some() || is_leaving(member)
    };
    let answers = |member: &ClusterMember| member.up && survey.loads.contains_key(&member.id);
    those(&|member| is_needed(member) && !answers(member), |names| Refusal::Down { names })?;
    those(&|member| !member.can_change, |names| Refusal::OldRelease { names })?;
    let mut placed = survey.cluster.layout.members().iter();
    if !placed.any(|member| !is_lost(member.id) && target.member(member.id).is_none()) {
        return Ok(());
    }
    those(&is_leaving, |names| Refusal::StillLeaving { names })?;
    let has_work = |member: &ClusterMember| {
        let load = survey.loads.get(&member.id).copied().unwrap_or_default();
        match (load.large, member.duty.as_ref().and_then(|duty| duty.fragments)) {
            (Some(large), _) => !large.is_safe() && survey.has_large_values(),
            // Older releases report only this count, which also includes fragments that are intact but on the wrong node.
            (None, Some(fragments)) => fragments.to_move > 0,
            (None, None) => load.fragments > 0,
        }
    };
    those(&has_work, |names| Refusal::FragmentsLack { names })
}

/// Checks that every bucket keeps enough nodes for its n, r and w.
///
/// The default n of 3 is exempt, because clusters of one or two nodes are supported. Nor is n checked if only lost nodes are removed:
/// refusing would not restore a replica.
fn check_buckets(
    survey: &Survey,
    target: &Layout,
    is_lost: impl Fn(NodeId) -> bool,
) -> Result<(), Refusal> {
    let (before, nodes) = (survey.cluster.layout.members(), target.members().len());
    let alive = before.iter().filter(|member| !is_lost(member.id)).count();
    for (bucket, settings) in survey.buckets.iter().filter(|_| nodes < before.len()) {
        let class = target.classes().find(|class| class.id() == settings.class);
        let n =
            class.filter(|class| class.id() != ClassId(0) && nodes < alive).map(|class| class.n());
        for (setting, needed) in [("n", n), ("r", settings.r), ("w", settings.w)] {
            if let Some(needed) = needed.filter(|needed| usize::from(*needed) > nodes) {
                return Err(Refusal::TooFew { bucket: bucket.clone(), setting, needed, nodes });
            }
        }
    }
    Ok(())
}

/// Checks free disk space. A node receives all new data before it drops any, and needs 10 % more for its index and for concurrent writes.
fn check_room(cost: &Cost) -> Result<(), Refusal> {
    for node in &cost.nodes {
        for &DiskCost { incoming_bytes, free_bytes } in &node.disks {
            let needed_bytes = incoming_bytes + incoming_bytes / 10;
            let is_given = needed_bytes > 0 || node.partitions.after > node.partitions.before;
            if is_given && free_bytes <= needed_bytes {
                return Err(Refusal::NoRoom { name: node.name.clone(), needed_bytes, free_bytes });
            }
        }
    }
    Ok(())
}

fn warnings(survey: &Survey, target: &Layout, cost: &Cost) -> Vec<String> {
    let (before, nodes) = (&survey.cluster.layout, target.members().len());
    let mut warnings = Vec::new();
    if nodes < before.members().len() {
        warnings.extend(match nodes {
            1 => Some("one node holds the only copy of everything".to_owned()),
            2 => Some(
                "with two nodes, a quorum needs both. If one is lost, the other needs kv cluster lost --force-recovery"
                    .to_owned(),
            ),
            _ => None,
        });
    }
    warnings.extend(zone_warnings(survey, target));
    if target.has_machines() {
        warnings.extend(machine_warnings(survey, target, cost));
    }
    for node in &cost.nodes {
        if survey.loads.get(&node.id).is_some_and(|load| load.is_paused) {
            warnings.push(format!(
                "rebalancing is paused on {0}, so the change will wait: kv tasks resume --node {0}",
                node.name
            ));
        }
        if node.fills_index {
            warnings.push(format!(
                "{} will reach its index limit and refuse new keys. Raise its index_mib first",
                node.name
            ));
        }
        let reserve = survey.loads.get(&node.id).map_or(0, |load| load.log_reserve_bytes);
        let gains_fragments = node.fragment_bytes.after > node.fragment_bytes.before;
        if gains_fragments
            && node.disks.iter().any(|disk| disk.free_bytes < disk.incoming_bytes + reserve)
        {
            warnings.push(format!("{} lacks space for its fragments, because {} is reserved for its log. Enlarge its disk first", node.name, units::bytes(reserve)));
        } else if node.disks.iter().any(|disk| disk.free_bytes < 2 * disk.incoming_bytes) {
            warnings.push(format!("{} will fill more than half of its free disk space", node.name));
        }
    }
    warnings
}

/// Warns of nodes that share a host but not a machine, and of machines that lack space if their nodes share a disk.
fn machine_warnings(survey: &Survey, target: &Layout, cost: &Cost) -> BTreeSet<String> {
    let (mut warnings, mut hosts, mut incoming) =
        (BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
    for node in &cost.nodes {
        let Some((placed, member)) = target.member(node.id).zip(survey.cluster.member(node.id))
        else {
            continue;
        };
        let machine = placed.zone.machine().unwrap_or(&node.name);
        let host = member.client_address.rsplit_once(':').map_or("", |(host, _)| host);
        let first = *hosts.entry(host).or_insert(machine);
        if first != machine {
            warnings.insert(format!(
                "{first} and {machine} are both on {host}, but count as separate machines"
            ));
        }
        for (position, disk) in node.disks.iter().enumerate() {
            let bytes = incoming.entry((machine, position)).or_insert(0);
            *bytes += disk.incoming_bytes;
            if disk.free_bytes < *bytes + *bytes / 10 {
                warnings.insert(format!(
                    "{machine} lacks disk space for this change if its nodes share a disk"
                ));
            }
        }
    }
    warnings
}

/// Warns of too few zones, and of new nodes without a zone. A cluster that does not use zones gets no warnings.
fn zone_warnings(survey: &Survey, target: &Layout) -> Vec<String> {
    let zones = |layout: &Layout| -> BTreeSet<Zone> {
        layout.members().iter().filter_map(|member| member.zone.with_machine(None)).collect()
    };
    let (before, after) = (zones(&survey.cluster.layout), zones(target));
    let classes = classes_in_use(target, &survey.buckets);
    let most = classes.iter().map(|class| usize::from(class.n())).max().unwrap_or(0);
    let copies = most.min(target.members().len());
    let mut warnings = Vec::new();
    if before.len().max(after.len()) > 1 && after.len() < copies {
        warnings.push(format!(
            "{copies} copies cannot be kept apart in {}: losing one zone loses several copies",
            units::plural(after.len() as u64, "zone")
        ));
    }
    if after.contains(&Zone::default()) && !before.contains(&Zone::default()) {
        let unzoned =
            target.members().iter().filter(|member| member.zone.name() == Zone::default().name());
        let names = survey.names(unzoned.map(|member| member.id)).join(", ");
        warnings.push(format!(
            "no zone was named for {names}, and the default zone counts as a separate one: give --zone"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kvorum_protocol::message::{
        BucketSettings, ChangePhase, FragmentsLeft, LargeValueStatus, MemberState,
    };
    use kvorum_ring::{ClassId, Layout, NodeId};

    use super::{Changes, Plan, id_of, plan};
    use crate::state::refusal::Refusal;
    use crate::state::sample::{GIB, member, names, survey, with_zones};
    use crate::state::survey::Survey;

    fn join(nodes: &[&str]) -> Changes {
        Changes { join: names(nodes), ..Changes::default() }
    }

    fn leave(nodes: &[&str]) -> Changes {
        Changes { leave: names(nodes), ..Changes::default() }
    }

    fn replace(old: &str, new: &str) -> Changes {
        Changes { replace: vec![(old.to_owned(), new.to_owned())], ..Changes::default() }
    }

    fn planned(survey: &Survey, changes: &Changes) -> Plan {
        plan(survey, changes, &BTreeSet::new()).expect("it can end").expect("a change")
    }

    fn refused(survey: &Survey, changes: &Changes) -> Refusal {
        plan(survey, changes, &BTreeSet::new()).expect_err("it cannot end")
    }

    fn owned(layout: &Layout, node: u128) -> Vec<u32> {
        layout.owned_by(NodeId(node), ClassId(0)).map(|partition| partition.0).collect()
    }

    #[test]
    fn a_replacement_moves_the_partitions_of_the_old_node_and_no_others() {
        for nodes in 3..=12 {
            for zones in [&["default"][..], &["a", "b"], &["a", "b", "c"], &["a", "b", "c", "d"]] {
                let survey = with_zones(nodes, 1, zones);
                let (before, replacement) = (&survey.cluster.layout, nodes + 1);
                for old in 1..=nodes {
                    let target =
                        planned(&survey, &replace(&format!("n{old}"), &format!("n{replacement}")))
                            .target;
                    for node in 1..=nodes {
                        let now = if node == old { replacement } else { node };
                        assert_eq!(
                            owned(&target, now),
                            owned(before, node),
                            "n{old} of {nodes}, {zones:?}"
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn a_replacement_inherits_the_zone_unless_it_has_its_own() {
        let mut survey = with_zones(3, 1, &["a", "b", "c"]);
        let zone = |survey: &Survey, changes: &Changes| {
            planned(survey, changes).target.member(NodeId(4)).expect("a member").zone.to_string()
        };
        assert_eq!(zone(&survey, &replace("n2", "n4")), "b");
        member(&mut survey, 4).zone = "d".to_owned();
        assert_eq!(zone(&survey, &replace("n2", "n4")), "d");
        let zones = vec![("n4".to_owned(), "e".parse().expect("a zone"))];
        assert_eq!(zone(&survey, &Changes { zones, ..replace("n2", "n4") }), "e");
    }

    #[test]
    fn a_plan_names_the_nodes_on_which_rebalancing_is_paused() {
        let mut survey = survey(3, 1);
        assert!(planned(&survey, &join(&["n4"])).warnings.is_empty());
        survey.loads.get_mut(&NodeId(2)).expect("a load").is_paused = true;
        let warnings = planned(&survey, &join(&["n4"])).warnings;
        assert!(warnings[0].starts_with("rebalancing is paused on n2"), "{warnings:?}");
    }

    #[test]
    fn a_plan_keeps_its_id_until_the_cluster_agrees_on_another_layout() {
        let mut survey = survey(3, 2);
        let id = |survey: &Survey, nodes| id_of(&planned(survey, &join(nodes)).target);
        let first = id(&survey, &["n4", "n5"]);
        survey.loads.values_mut().for_each(|load| load.record_bytes += 1);
        assert_eq!(id(&survey, &["n5", "n4"]), first);
        assert_ne!(id(&survey, &["n4"]), first);
        survey.cluster.next_version += 1;
        assert_ne!(id(&survey, &["n4", "n5"]), first);
    }

    #[test]
    fn a_committed_change_can_be_repeated_and_others_must_wait() {
        let mut survey = survey(3, 2);
        let is_met =
            |survey: &Survey, changes| matches!(plan(survey, &changes, &BTreeSet::new()), Ok(None));
        assert!(is_met(&survey, join(&["n1"])) && is_met(&survey, Changes::default()));
        survey.cluster.other = Some(planned(&survey, &replace("n1", "n4")).target);
        survey.cluster.phase = ChangePhase::Copying;
        assert!(is_met(&survey, replace("n1", "n4")) && is_met(&survey, leave(&["n1"])));
        assert_eq!(refused(&survey, &join(&["n5"])), Refusal::Busy);
    }

    #[test]
    fn invalid_changes_are_refused() {
        let mut survey = survey(3, 2);
        let name = |name: &str| name.to_owned();
        assert_eq!(refused(&survey, &join(&["n9"])), Refusal::Unknown { name: name("n9") });
        assert_eq!(refused(&survey, &leave(&["n4"])), Refusal::Gateway { name: name("n4") });
        assert_eq!(refused(&survey, &replace("n1", "n2")), Refusal::Placed { name: name("n2") });
        assert_eq!(refused(&survey, &replace("n1", "n1")), Refusal::Twice { name: name("n1") });
        let weights =
            [1, 2].map(|it| (name("n1"), kvorum_ring::Weight::new(it).expect("a weight")));
        let zones = ["a", "b"].map(|it| (name("n1"), it.parse().expect("a zone")));
        for twice in [
            Changes { weights: weights.into(), ..Changes::default() },
            Changes { zones: zones.into(), ..Changes::default() },
        ] {
            assert_eq!(refused(&survey, &twice), Refusal::Twice { name: name("n1") });
        }
        assert_eq!(refused(&survey, &leave(&["n1", "n2", "n3"])), Refusal::NobodyLeft);
        member(&mut survey, 5).name = name("n4");
        assert!(matches!(refused(&survey, &join(&["n4"])), Refusal::Ambiguous { .. }));
        member(&mut survey, 4).state = MemberState::Gone;
        assert!(planned(&survey, &join(&["n4"])).target.member(NodeId(5)).is_some());
        let by_id = join(&[&NodeId(4).to_string()]);
        assert_eq!(refused(&survey, &by_id), Refusal::Gone { name: name("n4") });
    }

    #[test]
    fn a_member_that_is_down_blocks_changes_until_it_is_declared_lost() {
        let mut survey = survey(3, 2);
        survey.loads.remove(&NodeId(5));
        planned(&survey, &join(&["n4"]));
        survey.loads.remove(&NodeId(2));
        assert_eq!(refused(&survey, &replace("n2", "n4")), Refusal::Down { names: names(&["n2"]) });
        let before = plan(&survey, &replace("n2", "n4"), &[NodeId(2)].into()).expect("a plan");
        member(&mut survey, 2).state = MemberState::Gone;
        assert_eq!(before.expect("a change").target, planned(&survey, &replace("n2", "n4")).target);
        assert_eq!(planned(&survey, &Changes::default()).target.members().len(), 2);
    }

    #[test]
    fn an_old_release_and_a_small_disk_are_named() {
        let mut survey = survey(3, 1);
        let mut free = |bytes| {
            survey.loads.get_mut(&NodeId(4)).expect("a load").free_bytes = Some(bytes);
            plan(&survey, &join(&["n4"]), &BTreeSet::new())
        };
        assert!(matches!(free(31 * GIB), Err(Refusal::NoRoom { name, .. }) if name == "n4"));
        assert_eq!(free(40 * GIB).expect("room").expect("a change").warnings.len(), 1);
        member(&mut survey, 3).can_change = false;
        assert_eq!(refused(&survey, &join(&["n4"])), Refusal::OldRelease { names: names(&["n3"]) });
    }

    #[test]
    fn fragments_must_fit_beside_the_reserve_of_the_log() {
        for (fragment_bytes, free_gib, warnings) in [(0, 8, 0), (GIB, 8, 1), (GIB, 12, 0)] {
            let mut survey = survey(3, 1);
            for (node, load) in &mut survey.loads {
                load.fragment_bytes = if node.0 < 4 { fragment_bytes } else { 0 };
                (load.record_bytes, load.log_reserve_bytes) = (0, 10 * GIB);
                load.free_bytes = Some(free_gib * GIB);
            }
            assert_eq!(planned(&survey, &join(&["n4"])).warnings.len(), warnings, "{free_gib}");
        }
    }

    #[test]
    fn fragments_on_their_own_disk_need_room_only_there() {
        for (log_gib, fragments_gib, fits) in [(1, 100, true), (100, 1, false)] {
            let mut survey = survey(3, 1);
            for (node, load) in &mut survey.loads {
                (load.record_bytes, load.fragment_bytes) =
                    (0, if node.0 < 4 { 10 * GIB } else { 0 });
                load.free_bytes = Some(log_gib * GIB);
                load.fragments_free_bytes = Some(fragments_gib * GIB);
            }
            assert_eq!(plan(&survey, &join(&["n4"]), &BTreeSet::new()).is_ok(), fits);
        }
    }

    #[test]
    fn a_node_whose_index_will_be_full_is_named() {
        let mut survey = survey(3, 1);
        for (limit, warnings) in [(0, 0), (2 * GIB, 1), (4 * GIB, 0)] {
            for (node, load) in &mut survey.loads {
                (load.index_bytes, load.index_limit_bytes) =
                    (if node.0 < 4 { 4 * GIB } else { 0 }, limit);
            }
            assert_eq!(planned(&survey, &join(&["n4"])).warnings.len(), warnings, "{limit}");
        }
    }

    #[test]
    fn a_bucket_keeps_the_nodes_that_it_asks_for() {
        let mut survey = survey(3, 0);
        assert!(planned(&survey, &leave(&["n1"])).warnings[0].contains("two nodes"));
        let strict = BucketSettings { w: Some(3), ..BucketSettings::default() };
        survey.buckets.insert("orders".parse().expect("a name"), strict);
        let refusal = refused(&survey, &leave(&["n1"]));
        assert!(matches!(refusal, Refusal::TooFew { setting: "w", needed: 3, nodes: 2, .. }));
    }

    #[test]
    fn nobody_leaves_while_large_values_lack_fragments_but_others_may_join() {
        let mut survey = survey(4, 2);
        let duty = member(&mut survey, 2).duty.as_mut().expect("a duty");
        duty.fragments = Some(FragmentsLeft { held: 9, to_move: 1 });
        assert_eq!(
            refused(&survey, &leave(&["n1"])),
            Refusal::FragmentsLack { names: names(&["n2"]) }
        );
        let load = survey.loads.get_mut(&NodeId(2)).expect("a load");
        (load.fragments, load.large) = (9, Some(LargeValueStatus::default()));
        planned(&survey, &leave(&["n1"]));
        let load = survey.loads.get_mut(&NodeId(2)).expect("a load");
        load.large = Some(LargeValueStatus { unchecked: 1, ..LargeValueStatus::default() });
        assert!(matches!(refused(&survey, &leave(&["n1"])), Refusal::FragmentsLack { .. }));
        member(&mut survey, 6).state = MemberState::Leaving;
        assert_eq!(
            refused(&survey, &leave(&["n1"])),
            Refusal::StillLeaving { names: names(&["n6"]) }
        );
        planned(&survey, &join(&["n5"]));
    }

    #[test]
    fn too_few_zones_cause_a_warning() {
        assert!(planned(&survey(4, 0), &leave(&["n3"])).warnings.is_empty());
        let survey = with_zones(4, 1, &["a", "b", "c"]);
        assert!(planned(&survey, &leave(&["n1"])).warnings.is_empty());
        assert!(planned(&survey, &leave(&["n3"])).warnings[0].contains("apart in 2 zones"));
        assert!(planned(&survey, &join(&["n5"])).warnings[0].contains("no zone was named for n5"));
    }

    #[test]
    fn a_machine_is_replaced_and_changes_its_zone_as_a_whole() {
        let mut survey = with_zones(6, 3, &["a._machine.m1", "b._machine.m2", "c._machine.m3"]);
        (7..=9).for_each(|node| member(&mut survey, node).zone = "default._machine.m4".to_owned());
        let target = planned(&survey, &replace("m2", "m4")).target;
        let zone =
            |layout: &Layout, node| layout.member(NodeId(node)).map(|it| it.zone.to_string());
        assert!((7..=9).all(|node| zone(&target, node).as_deref() == Some("b._machine.m4")));
        assert_eq!((zone(&target, 2), zone(&target, 5)), (None, None));
        assert_eq!(owned(&target, 1), owned(&survey.cluster.layout, 1));
        let early = Changes { machine_nodes: Some(4), ..join(&["m4"]) };
        assert!(matches!(refused(&survey, &early), Refusal::Incomplete { known: 3, .. }));
        let moved = |name: &str| Changes {
            zones: vec![(name.to_owned(), "d".parse().expect("a zone"))],
            ..Changes::default()
        };
        assert_eq!(
            zone(&planned(&survey, &moved("m1")).target, 4).as_deref(),
            Some("d._machine.m1")
        );
        assert!(matches!(refused(&survey, &moved("n1")), Refusal::SplitMachine { .. }));
        (survey.cluster.other, survey.cluster.phase) = (Some(target), ChangePhase::Copying);
        assert!(matches!(plan(&survey, &replace("m2", "m4"), &BTreeSet::new()), Ok(None)));
    }
}
