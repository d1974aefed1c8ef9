//! The part of a plan that changes the cluster: operators, and ambushes that wait for a moment of a change.
//!
//! A step says what its operator wants, whatever the cluster is like by then: who is a member already does not join, and who is none
//! does not leave. So every event of a plan can be removed without making nonsense of the others.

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
    /// Another layout. It leaves out whoever is dead for good.
    Move(Move),
    /// Back to the layout from which data is being copied.
    Cancel,
    /// A table for buckets with another number of copies. No key of the plan is in it.
    AddClass {
        /// That number.
        copies: u8,
    },
    /// A machine dies for good, and is named lost. Skipped if that is more harm than the cluster promises to bear.
    Lose {
        /// The node.
        lost: u16,
        /// Whether those who are left begin a new lineage, for which they need no majority.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        anew: bool,
        /// After how long the machine runs again with its old disk, though it was named lost.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        back_us: Option<u64>,
    },
}

/// How a layout differs from the present one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Move {
    /// Nodes that get partitions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub join: Vec<u16>,
    /// Nodes that give up theirs, and go.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub leave: Vec<u16>,
    /// Nodes with their new weights.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub weights: Vec<(u16, u16)>,
    /// Nodes with the numbers of their new zones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<(u16, u8)>,
}

/// An action that waits for a moment. It happens once at most, and never after healing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ambush {
    /// What it waits for.
    pub moment: Moment,
    /// The node at which the moment must come; any if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<u16>,
    /// How long after the moment the action happens.
    #[serde(default)]
    pub delay_us: u64,
    /// Whether the action is turned on the node at which the moment came. See [`Action::aim`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub aimed: bool,
    /// What happens.
    pub action: Box<Action>,
}

/// A moment in a node's part in a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Moment {
    /// A voter's promise is on its disk.
    Promised,
    /// What a voter has accepted is on its disk.
    Accepted,
    /// A node begins to act by two layouts.
    Copying,
    /// A new owner of some key has copied everything.
    Copied,
    /// A node begins to act by one layout again, after the switch or a cancel.
    Switched,
    /// The same of a node that no longer owns some key, and has not handed it over yet.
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
    /// What happens in the end: the action itself, or that of an ambush.
    pub fn bare(&self) -> &Self {
        match self {
            Self::Ambush(ambush) => ambush.action.bare(),
            other => other,
        }
    }

    /// The same, to be changed.
    pub fn bare_mut(&mut self) -> &mut Self {
        match self {
            Self::Ambush(ambush) => ambush.action.bare_mut(),
            other => other,
        }
    }

    /// Turns the action on a node: it is asked, or named lost, or the fault strikes it. Faults of links and groups stay as they are.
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
