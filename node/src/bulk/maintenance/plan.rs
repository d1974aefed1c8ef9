//! The maintenance plan: one holder's work to bring one part to full redundancy and to its target nodes (`targets.rs`).
//!
//! - One of the part's holders reconstructs missing fragments. Each part selects a different holder, which spreads the work.
//! - A misplaced fragment is copied by its holder. During the copy phase of a layout change this waits, unless the part is at risk, because
//!   the change may still be cancelled.
//! - Spare fragments are removed only when all others are in place, so migration never lowers a part's tolerance.
//! - A node that is down keeps its share for a grace period, after which the share is reconstructed elsewhere. A reachable node that has
//!   lost its own share does not wait for that. Until the absent node returns or is removed, no spare is removed and nothing is copied from
//!   outside the preference list.
//! - A node that cannot write is skipped at once. The others take the missing fragments, plus any copies needed for the minimum tolerance.

use kvorum_protocol::{Coding, Part};
use kvorum_ring::NodeId;

use crate::bulk::maintenance::backlog::Risk;
use crate::bulk::maintenance::migrate::{Keeper, Spares};
use crate::bulk::maintenance::targets::{Holdings, Move, Targets, pairs};
use crate::bulk::placement::row;
use crate::bulk::task::Turn;
use crate::bulk::tolerance::{Policy, left};
use crate::engine::planted::Planted;

/// Whether the missing fragments of a part have to be reconstructed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Need {
    Yes,
    No,
    /// The upload's state is undecided. The fragments are not reconstructed, but stay in the backlog.
    Perhaps,
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Fragments to reconstruct.
    pub(crate) reconstructs: Vec<Move>,
    /// The other holder that has to reconstruct fragments.
    pub(crate) reconstructor: Option<NodeId>,
    /// How many more fragments the part can lose. `None` unless there are missing fragments to reconstruct.
    pub(crate) margin: Option<usize>,
    /// Local fragments to copy.
    pub(crate) copies: Vec<Move>,
    /// Local fragments to remove after the copies.
    pub(crate) spares: Spares,
    /// Fragments whose migration or reconstruction is outstanding, whether or not it can run now.
    pub(crate) left: u64,
    /// Whether the part is below full redundancy. Never [`Risk::Lost`], which takes two surveys to establish.
    pub(crate) risk: Risk,
    /// The reachable nodes that lack their share, if the part is below full redundancy.
    pub(crate) lacking: Vec<NodeId>,
    /// Too few fragments were found to read the part.
    pub(crate) is_unreadable: bool,
    /// The work targets a node whose last write failed.
    pub(crate) is_retry: bool,
    /// Other holders wait for this work.
    pub(crate) is_awaited: bool,
    /// The other holders that have to copy a fragment before this node can remove its spares, or before the part is safe.
    pub(crate) awaits: Vec<NodeId>,
    /// The other holders that have spares, if removing those is the only work left.
    pub(crate) others_with_spares: Vec<NodeId>,
    /// All fragments are on their target nodes and nowhere else, so no holder has anything to do.
    pub(crate) is_final: bool,
}

impl Plan {
    /// `held` lists the fragments on reachable nodes.
    pub(crate) fn of(
        turn: &Turn<'_>,
        policy: &Policy,
        (part, need): (&Part, Need),
        held: &Holdings,
    ) -> Plan {
        let (row, coding, found) = (row(turn.view, part.partition), part.coding, left(held, &[]));
        let (mut nodes, away): (Vec<NodeId>, Vec<NodeId>) =
            row.iter().partition(|node| turn.reaches(**node));
        let margin = found.len().checked_sub(coding.data.into());
        let is_unreadable = margin.is_none();
        let margin = margin.filter(|_| need != Need::No && found.len() < coding.fragments());
        let work = |targets: &Targets| -> (Vec<Move>, Vec<Move>) {
            let (copies, mut reconstructs): (Vec<Move>, Vec<Move>) =
                targets.moves.iter().partition(|(index, _)| found.contains(index));
            reconstructs.retain(|_| margin.is_some());
            (copies, reconstructs)
        };
        let targets = Targets::plan(policy, coding, &nodes, held);
        let (mut copies, mut reconstructs) = work(&targets);
        let spares = spares(&targets, held, turn.me);
        let is_final = away.is_empty() && targets.places().eq(pairs(held));
        let mut plan = Plan { margin, is_unreadable, is_final, ..Plan::default() };

        // Each round retries the nodes that could not write.
        let lately_ms = turn.options.round_ms.saturating_mul(2);
        let cannot_write = |node: &NodeId| turn.peers.has_refused(*node, turn.now, lately_ms);
        let is_blocked = copies.iter().chain(&reconstructs).any(|(_, node)| cannot_write(node));
        if is_blocked {
            nodes.retain(|node| !cannot_write(node));
            let mut others = work(&Targets::plan(policy, coding, &nodes, held));
            others.0.retain(|_| need != Need::No && !policy.survives(policy.minimum, coding, held));
            plan.is_retry = others.0.is_empty() && others.1.is_empty();
            if !plan.is_retry {
                (copies, reconstructs) = others;
            }
        }
        let is_expected =
            |node: &NodeId| turn.peers.is_expected(*node, turn.now, turn.options.away_ms);
        let is_narrow = !away.is_empty() && held.keys().any(|node| !row.contains(node));
        if need != Need::No && is_at_risk(turn, policy, coding, held) {
            plan.risk = plan.kind_of_risk(turn, need, &away);
            plan.lacking = lacking(turn, policy, coding, &row, held);
        }
        let waits =
            margin.is_some() || !away.is_empty() || targets.has_duplicates() && !copies.is_empty();
        // Do not make a layout change wait for a full disk, unless the part has to leave this node.
        if !plan.is_retry || !row.contains(&turn.me) {
            plan.left = spares.len().max(waits.into()) as u64;
        }
        if away.iter().any(is_expected) {
            // The absent nodes' fragments are unknown. Planning with those nodes makes it unlikely that one of them is stored twice.
            let (_, mut lost) = work(&Targets::plan(policy, coding, &row, held));
            lost.retain(|(_, node)| plan.lacking.contains(node) && !cannot_write(node));
            plan.is_awaited = !lost.is_empty();
            plan.assign_reconstruction(turn.me, part, held, lost);
            return plan;
        }
        plan.assign_reconstruction(turn.me, part, held, reconstructs);
        plan.is_awaited = true;
        if is_narrow || turn.view.epoch.target().is_some() && plan.risk == Risk::None {
            return plan;
        }
        let is_own = |(index, _): &Move| source(&targets, held, *index) == Some(turn.me);
        plan.copies = copies.iter().copied().filter(is_own).collect();
        let lacks_some = margin.is_some() && !may_leave_incomplete(turn, &row, need, &targets);
        let ignores_away = Planted::DropsSparesInOutage.is_armed(turn.options.planted);
        let is_planned = (away.is_empty() || ignores_away) && (!is_blocked || plan.is_retry);
        let is_last = is_planned && plan.copies == copies && !lacks_some;
        plan.is_awaited = plan.risk != Risk::None || !is_last || targets.has_duplicates();
        if is_last {
            plan.spares = removal(&targets, held, &spares);
        } else if (!spares.is_empty() || plan.risk != Risk::None) && !is_blocked {
            let sources = copies.iter().filter_map(|(index, _)| source(&targets, held, *index));
            plan.awaits = sources.filter(|node| *node != turn.me).collect();
        }
        if away.is_empty() && targets.moves.is_empty() {
            plan.others_with_spares = others_with_spares(&targets, held, turn.me);
        }
        plan
    }

    /// Whether a part at risk can be repaired now, or has to wait for another node.
    fn kind_of_risk(&self, turn: &Turn<'_>, need: Need, away: &[NodeId]) -> Risk {
        let is_undecided = need == Need::Perhaps && !turn.reaches_all();
        let waits = !away.is_empty() || self.is_unreadable || is_undecided || self.is_retry;
        if waits { Risk::Waiting } else { Risk::Repairing }
    }

    /// Gives the missing fragments to the holder that the part selects.
    fn assign_reconstruction(
        &mut self,
        me: NodeId,
        part: &Part,
        held: &Holdings,
        missing: Vec<Move>,
    ) {
        let reconstructor = held.keys().nth(part.id.0 as usize % held.len().max(1)).copied();
        if reconstructor == Some(me) {
            self.reconstructs = missing;
        } else if !missing.is_empty() && self.left > 0 {
            self.reconstructor = reconstructor;
        }
    }
}

/// Whether this node may remove its spares of a part that lacks fragments. An upload that no owner knows stays undecided during a layout
/// change, and must not keep a node from leaving.
fn may_leave_incomplete(turn: &Turn<'_>, row: &[NodeId], need: Need, targets: &Targets) -> bool {
    let must_leave = !row.contains(&turn.me) && !turn.view.epoch.is_resting();
    need == Need::Perhaps && must_leave && !targets.has_duplicates()
}

/// Whether a part is below full redundancy.
fn is_at_risk(turn: &Turn<'_>, policy: &Policy, coding: Coding, held: &Holdings) -> bool {
    let is_lenient = Planted::RiskBelowMinimum.is_armed(turn.options.planted);
    !policy.survives(if is_lenient { policy.minimum } else { policy.full }, coding, held)
}

/// The reachable nodes of a preference list that hold less than an even share. Empty if the absent nodes may hold all missing fragments.
fn lacking(
    turn: &Turn<'_>,
    policy: &Policy,
    coding: Coding,
    row: &[NodeId],
    held: &Holdings,
) -> Vec<NodeId> {
    let quotas = row.iter().zip(policy.quotas(coding.fragments(), row));
    let absent = quotas.filter(|(node, _)| !turn.reaches(**node));
    let on_absent_nodes: usize = absent.map(|(_, quota)| quota.max(1)).sum();
    if on_absent_nodes > 0 && left(held, &[]).len() + on_absent_nodes >= coding.fragments() {
        return Vec::new();
    }
    let share = (coding.fragments() / row.len().max(1)).max(1);
    let load = |node: &NodeId| held.get(node).map_or(0, |fragments| fragments.len());
    row.iter().copied().filter(|node| turn.reaches(*node) && load(node) < share).collect()
}

/// The fragments that a node holds beyond its share.
fn spares(targets: &Targets, held: &Holdings, node: NodeId) -> Vec<u8> {
    let own = held.get(&node).cloned().unwrap_or_default();
    own.difference(&targets.share(node)).copied().collect()
}

fn others_with_spares(targets: &Targets, held: &Holdings, me: NodeId) -> Vec<NodeId> {
    let others = held.keys().copied().filter(|node| *node != me);
    others.filter(|node| !spares(targets, held, *node).is_empty()).collect()
}

/// The holders that have to vouch for their fragments before this node removes its spares.
fn removal(targets: &Targets, held: &Holdings, spares: &[u8]) -> Spares {
    let found = left(held, &[]);
    let with_keeper = |index: &u8| Some((*index, keeper(targets, held, *index)?));
    Spares {
        keepers: spares.iter().filter_map(with_keeper).collect(),
        staying: targets.places().filter(|(index, _)| found.contains(index)).collect(),
    }
}

/// The node that keeps a fragment in this node's place.
fn keeper(targets: &Targets, held: &Holdings, index: u8) -> Option<Keeper> {
    let node = targets.keeper(index)?;
    let has = held.get(&node).cloned().unwrap_or_default();
    Some(Keeper { node, most: has.union(&targets.share(node)).count() as u8 })
}

/// The holder that copies a fragment, preferably one that does not keep it.
fn source(targets: &Targets, held: &Holdings, index: u8) -> Option<NodeId> {
    let holders = held.iter().filter(|(_, held)| held.contains(&index)).map(|(node, _)| *node);
    holders.min_by_key(|node| targets.share(*node).contains(&index))
}
