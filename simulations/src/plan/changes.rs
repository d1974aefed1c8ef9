//! Layout changes in a plan: operator commands, and triggers that fire at a given stage of a change.
//!
//! A step states a goal and is valid in any cluster state: joining a member or removing a non-member does nothing. So any event can be
//! removed from a plan without invalidating the others.

use serde::{Deserialize, Serialize};

use super::{Action, Fault};

/// A simulated operator. It reads the cluster's state from a node, plans a change as `kv` does, and submits it to the same node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operator {
    /// The node that is asked first.
    pub node: u16,
    /// The requested change.
    #[serde(flatten)]
    pub step: Step,
    /// The number of retries after a refusal or timeout. Each goes to the next node.
    #[serde(default)]
    pub retries: u8,
}

/// A change that an operator requests.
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
        /// The delay after which the lost node restarts with its old disk; never if absent.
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

/// An action that fires at a given stage of a layout change (`ambush` in JSON): at most once, and never after the fault phase.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trigger {
    /// What it waits for.
    pub moment: Moment,
    /// The node that must reach the moment; any node if absent.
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
    /// A node adopts an epoch in which requests use both the old and the new layout.
    Copying,
    /// A new owner of at least one key has finished streaming.
    Copied,
    /// A node uses a single layout again, after the switch or a cancellation.
    Switched,
    /// Like `Switched`, at a former owner of some key that has not handed it over yet.
    Displaced,
    /// A node learns that the change is over.
    Rested,
    /// Tombstone GC asks a store to remove a record. This moment is independent of layout changes.
    Collecting,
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
            Self::Fault(_) | Self::Ambush(_) | Self::Repair(_) | Self::Inspect(_) => {}
        }
    }
}
