//! The part of a plan that changes the cluster: operators, and triggers that wait for a moment of a change.
//!
//! A step states a goal and is valid in any cluster state: joining a member or removing a non-member does nothing. So any event can be
//! removed from a plan without invalidating the others.

use serde::{Deserialize, Serialize};

use super::{Action, Fault};

/// An operator, who asks a node about the cluster, plans as `kv` does, and asks the same node for the change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operator {
    /// The node that is asked first.
    pub node: u16,
    /// What is to change.
    #[serde(flatten)]
    pub step: Step,
    /// How often the operator tries again, at the next node, after a refusal or without an answer.
    #[serde(default)]
    pub retries: u8,
}

/// What an operator wants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "step")]
pub enum Step {
    /// Moves to a new layout, which omits permanently failed nodes.
    Move(Move),
    /// Cancels the running change and returns to the previous layout.
    Cancel,
    /// Adds a replication class. No key of the plan belongs to it.
    AddClass {
        /// Its replication factor.
        copies: u8,
    },
    /// A node fails permanently and is declared lost. Skipped if that exceeds the fault budget.
    Lose {
        /// The node.
        lost: u16,
        /// Whether this is a forced recovery: the remaining nodes start a new generation, without needing a majority.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        anew: bool,
        /// After how long the machine runs again with its old disk, though it was declared lost.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        back_us: Option<u64>,
    },
}

/// How a layout differs from the current one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Move {
    /// Nodes that get partitions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub join: Vec<u16>,
    /// Nodes that hand over their partitions and leave.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub leave: Vec<u16>,
    /// Nodes with their new weights.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub weights: Vec<(u16, u16)>,
    /// Nodes with the numbers of their new zones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<(u16, u8)>,
}

/// An action that waits for a moment of a layout change (`ambush` in JSON). It fires at most once, and never after healing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trigger {
    /// What it waits for.
    pub moment: Moment,
    /// The node at which the moment must come; any if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<u16>,
    /// How long after the moment the action happens.
    #[serde(default)]
    pub delay_us: u64,
    /// Whether the action is redirected to the node that reached the moment. See [`Action::aim`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub aimed: bool,
    /// What happens.
    pub action: Box<Action>,
}

/// A point in one node's progress through a layout change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Moment {
    /// A voter's promise is on its disk.
    Promised,
    /// A voter's accepted proposal is on its disk.
    Accepted,
    /// A node adopts an epoch in which two layouts serve.
    Copying,
    /// A new owner of some key has copied everything.
    Copied,
    /// A node returns to one serving layout, after the switch or a cancel.
    Switched,
    /// Like `Switched`, at a former owner of some key that has not handed it over yet.
    Displaced,
    /// A node learns that the change is over.
    Rested,
}

impl Operator {
    /// The nodes that the operator names.
    pub fn nodes(&self) -> Vec<u16> {
        let mut nodes = vec![self.node];
        match &self.step {
            Step::Move(Move { join, leave, weights, zones }) => {
                nodes.extend(join.iter().chain(leave));
                nodes.extend(weights.iter().map(|(node, _)| node));
                nodes.extend(zones.iter().map(|(node, _)| node));
            }
            Step::Cancel | Step::AddClass { .. } => {}
            Step::Lose { lost, .. } => nodes.push(*lost),
        }
        nodes
    }
}

impl Action {
    /// The action itself, or the innermost action of a trigger.
    pub fn bare(&self) -> &Self {
        match self {
            Self::Ambush(trigger) => trigger.action.bare(),
            other => other,
        }
    }

    /// Like [`Self::bare`], but mutable.
    pub fn bare_mut(&mut self) -> &mut Self {
        match self {
            Self::Ambush(trigger) => trigger.action.bare_mut(),
            other => other,
        }
    }

    /// Redirects a request, node loss or single-node fault to `target`. Faults of links and groups are unchanged.
    pub fn aim(&mut self, target: u16) {
        match self.bare_mut() {
            Self::Operation(operation) => operation.node = target,
            Self::Operator(Operator { step: Step::Lose { lost: node, .. }, .. })
            | Self::Operator(Operator { node, .. })
            | Self::Fault(
                Fault::Isolate { node, .. }
                | Fault::SlowNode { node, .. }
                | Fault::Crash { node, .. }
                | Fault::CrashAfterMint { node, .. }
                | Fault::Pause { node, .. }
                | Fault::Wipe { node, .. }
                | Fault::DiskError { node, .. }
                | Fault::Rot { node, .. }
                | Fault::SlowDisk { node, .. }
                | Fault::Unreadable { node, .. },
            ) => *node = target,
            Self::Fault(_) | Self::Ambush(_) => {}
        }
    }
}
