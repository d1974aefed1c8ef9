//! The reasons for refusing a membership change, with advice for the operator. A refusal leaves the cluster unchanged.

use kvorum_protocol::{BucketName, S3_STATE_BUCKETS};
use kvorum_ring::limits::MAX_ZONE_AND_MACHINE_BYTES;
use kvorum_ring::{LayoutError, NodeId};

use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Failure;
use crate::terminal::output::units;

/// Why a membership change is refused. Nodes are identified by name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("no node of this cluster is called {name}")]
    Unknown { name: String },
    #[error("{} nodes are called {name}", ids.len())]
    Ambiguous { name: String, ids: Vec<NodeId> },
    #[error("{name} appears in two conflicting changes")]
    Twice { name: String },
    #[error("{name} owns no partitions")]
    NotPlaced { name: String },
    #[error("{name} is a gateway node: it owns no partitions that could move")]
    Gateway { name: String },
    #[error("{old} has no partitions left for {new} to take over")]
    NothingToInherit { old: String, new: String },
    #[error("{name} already owns partitions, so it cannot replace another node")]
    Placed { name: String },
    #[error("{name} has left the cluster or is leaving it, and cannot rejoin")]
    Gone { name: String },
    #[error("the nodes of machine {machine} would be in different zones")]
    SplitMachine { machine: String },
    #[error(
        "the names of machine {machine} and its zone together exceed {MAX_ZONE_AND_MACHINE_BYTES} characters"
    )]
    LongNames { machine: String },
    #[error("only {known} of the {wanted} nodes of {machine} have started")]
    Incomplete { machine: String, known: usize, wanted: u16 },
    #[error("another change is under way")]
    Busy,
    #[error("the change needs {}, which cannot be reached", names.join(", "))]
    Down { names: Vec<String> },
    #[error("{} cannot take part in a change: the release is too old", names.join(", "))]
    OldRelease { names: Vec<String> },
    #[error("{} is still leaving, and holds fragments of large values", names.join(", "))]
    StillLeaving { names: Vec<String> },
    #[error("no node can leave while large values are unchecked or below full redundancy, as reported by {}", names.join(", "))]
    FragmentsLack { names: Vec<String> },
    #[error(
        "some partitions have lost all their owners, and a gateway node may have their last copies from a cancelled change"
    )]
    LastCopies { lost: Vec<String> },
    #[error("{name} lacks disk space: it needs {}, and has {} free", units::bytes(*needed_bytes), units::bytes(*free_bytes))]
    NoRoom { name: String, needed_bytes: u64, free_bytes: u64 },
    #[error("bucket {bucket} has {setting} = {needed}, and the cluster would have {}", units::plural(*nodes as u64, "node"))]
    TooFew { bucket: BucketName, setting: &'static str, needed: u8, nodes: usize },
    #[error("{name} still answers, so it is not lost")]
    Answers { name: String },
    #[error("{name} does not answer this client, but other nodes reach it")]
    Reached { name: String },
    #[error(
        "{left} of {voters} nodes are left, and only a majority can agree that the others are lost"
    )]
    NoMajority { left: usize, voters: usize, lost: Vec<String> },
    #[error("no node that owns partitions would be left")]
    NobodyLeft,
    #[error(transparent)]
    Layout(#[from] LayoutError),
}

impl Refusal {
    /// How long to retry, as a multiple of `--timeout`, in case gossip has not yet spread a join or a failure.
    pub(crate) fn timeouts_to_pass(&self) -> u32 {
        match self {
            Refusal::Reached { .. } => 6,
            Refusal::Incomplete { .. } | Refusal::Unknown { .. } => 3,
            Refusal::Down { .. } | Refusal::OldRelease { .. } | Refusal::FragmentsLack { .. } => 1,
            _ => 0,
        }
    }

    fn code(&self) -> ExitCode {
        match self {
            Refusal::Unknown { .. }
            | Refusal::Ambiguous { .. }
            | Refusal::Twice { .. }
            | Refusal::SplitMachine { .. }
            | Refusal::LongNames { .. }
            | Refusal::NotPlaced { .. }
            | Refusal::Gateway { .. }
            | Refusal::NothingToInherit { .. }
            | Refusal::Placed { .. } => ExitCode::Usage,
            Refusal::Incomplete { .. } | Refusal::Down { .. } => ExitCode::Unavailable,
            _ => ExitCode::Refused,
        }
    }

    fn advice(&self) -> Vec<String> {
        let one = |advice: &str| vec![advice.to_owned()];
        match self {
            Refusal::Unknown { .. } => one(
                "kv cluster status shows the nodes. A new node appears once it is running: kv cluster invite, kv node join.",
            ),
            Refusal::Ambiguous { ids, .. } => {
                ids.iter().map(|id| format!("Name it by its id: {id}")).collect()
            }
            Refusal::Gateway { name } => {
                vec![format!("Remove it with a separate command: kv cluster leave {name}")]
            }
            Refusal::NotPlaced { name } | Refusal::NothingToInherit { new: name, .. } => {
                vec![format!("kv cluster join {name} assigns it partitions.")]
            }
            Refusal::Placed { .. } => {
                one("kv cluster leave spreads a node's partitions over the others.")
            }
            Refusal::Gone { .. } => {
                one("Invite its machine as a new node, with an empty directory.")
            }
            Refusal::Busy => one(
                "Wait for it with kv cluster status --wait, or cancel it with kv cluster cancel.",
            ),
            Refusal::Down { names } => vec![format!(
                "Start the nodes that are down. If they are permanently lost: kv cluster lost {}",
                names.join(" ")
            )],
            Refusal::OldRelease { .. } => one("Upgrade every node first."),
            Refusal::StillLeaving { .. } | Refusal::FragmentsLack { .. } => {
                one("Wait with kv cluster status --wait, then try again.")
            }
            Refusal::LastCopies { lost } => vec![format!(
                "First replace or remove the lost nodes, which moves those copies to new owners: kv cluster leave {}",
                lost.join(" ")
            )],
            Refusal::NoRoom { .. } => {
                one("Give it a larger disk or a lower weight, or add more nodes.")
            }
            Refusal::TooFew { bucket, setting, nodes, .. } => {
                vec![advice_for_too_few(bucket, setting, *nodes)]
            }
            Refusal::Answers { name } => {
                vec![format!(
                    "kv cluster leave {name} moves its data first. To abandon its data instead, stop the node and try again."
                ), "If you cannot stop it, revoke its certificate, and set revoked in config.toml to the path of revoked.pem.".to_owned()]
            }
            Refusal::Reached { .. } => {
                one("Stop the node, or fix the connection from this machine to its client port.")
            }
            Refusal::NoMajority { lost, .. } => vec![
                "If you can restart one of them, do so: then no data is lost.".to_owned(),
                format!("Otherwise: kv cluster lost {} --force-recovery", lost.join(" ")),
                format!("With --force-recovery {FORCED_RECOVERY}"),
            ],
            Refusal::SplitMachine { .. } => one("Set the zone for the machine, not for its nodes."),
            Refusal::LongNames { .. }
            | Refusal::Incomplete { .. }
            | Refusal::Twice { .. }
            | Refusal::NobodyLeft
            | Refusal::Layout(_) => Vec::new(),
        }
    }
}

/// What to do if a bucket's `setting` needs more than `nodes` nodes.
fn advice_for_too_few(bucket: &BucketName, setting: &str, nodes: usize) -> String {
    match setting {
        "n" if bucket.as_str() == S3_STATE_BUCKETS[1] => format!(
            "S3 gateways use it for the uploads to other buckets with N = 5. Once those are deleted: kv bucket delete {bucket} --force --s3-state"
        ),
        "n" => "Let another node join in the same change: kv cluster plan.".to_owned(),
        _ => format!("Keep more nodes, or: kv bucket set {bucket} --{setting} {nodes}"),
    }
}

/// Explains the risk of a forced recovery.
pub(crate) const FORCED_RECOVERY: &str = "the remaining nodes continue without a majority, as a new generation. The lost nodes must \
    stay off: if they are only disconnected, they continue as a second cluster, whose writes are never merged back.";

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        let failure = Failure::new(refusal.code(), format!("{refusal}; nothing was changed"));
        failure.advise_all(refusal.advice())
    }
}
