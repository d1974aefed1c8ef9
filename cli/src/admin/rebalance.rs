//! Membership changes and rebalancing: `kv cluster join`, `leave`, `replace`, `weight`, `zone`, `plan`, `commit`, `cancel`, `lost` and
//! `status`.
//!
//! The client plans the new layout; the nodes agree on it and move the data. [`plan`] and [`loss`] are pure functions of a [`Survey`] of
//! the cluster. The other modules print their results, ask for confirmation and send the change.

use std::str::FromStr;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use kvorum_client::{Client, ErrorKind, OperationError};
use kvorum_protocol::message::{ChangeRefusal, ChangeStep, RequestError};
use kvorum_ring::{Weight, Zone};
use serde_json::Value;
use tokio::time::sleep;

use crate::admin::rebalance::plan::Changes;
use crate::admin::upgrade::{self, UpgradeVerb};
use crate::connect::{connect, explain};
use crate::state::refusal::{FORCED_RECOVERY, Refusal};
use crate::state::survey::Survey;
use crate::terminal::args::ConnectionArguments;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, units};
use crate::terminal::question;

mod cancel;
mod commit;
mod loss;
mod lost;
mod plan;
pub(crate) mod status;

/// The polling interval while waiting for the cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The limit on retrying refusals, as a multiple of `--timeout`.
const TIMEOUTS_IN_ALL: u32 = 12;

/// The commands. All need the operator's certificate, or a cluster of `kv dev`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum ChangeVerb {
    /// Show the members, the progress of rebalancing, and which nodes it waits for
    #[command(after_help = STATUS_EXAMPLES)]
    Status {
        /// Wait until all data has moved and all leaving nodes have left
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Assign partitions to new nodes that are already running
    #[command(visible_alias = "add", after_help = JOIN_EXAMPLES)]
    Join {
        /// Their names or ids
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<String>,
        #[command(flatten)]
        place: PlaceArguments,
        #[command(flatten)]
        consent: ConsentArguments,
    },
    /// Move all data off nodes, and remove them
    #[command(visible_alias = "remove", aliases = ["rm", "decommission"], after_help = LEAVE_EXAMPLES)]
    Leave {
        /// Their names or ids
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<String>,
        #[command(flatten)]
        consent: ConsentArguments,
    },
    /// Replace a node, running or dead, with a new one
    #[command(after_help = REPLACE_EXAMPLES)]
    Replace {
        /// The node or machine to replace
        old: String,
        /// The new node; it inherits the partitions, and by default the zone and weight
        new: String,
        /// The old node is permanently lost: do not wait for it
        #[arg(long)]
        lost: bool,
        #[command(flatten)]
        place: PlaceArguments,
        #[command(flatten)]
        consent: ConsentArguments,
    },
    /// Change a node's share of the partitions
    #[command(after_help = WEIGHT_EXAMPLES)]
    Weight {
        /// Its name or id
        node: String,
        /// The new weight, from 1 to 1000; nodes have 100 by default
        #[arg(value_parser = weight)]
        weight: Weight,
        #[command(flatten)]
        consent: ConsentArguments,
    },
    /// Change a node's zone
    #[command(after_help = ZONE_EXAMPLES)]
    Zone {
        /// Its name or id
        node: String,
        /// The new failure zone, such as a rack or a room
        zone: Zone,
        #[command(flatten)]
        consent: ConsentArguments,
    },
    /// Show the cost of one or more changes without applying them
    #[command(after_help = PLAN_EXAMPLES)]
    Plan {
        #[command(flatten)]
        changes: ChangeArguments,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Apply several changes at once
    #[command(after_help = COMMIT_EXAMPLES)]
    Commit {
        #[command(flatten)]
        changes: ChangeArguments,
        /// Commit without confirmation, but only if the plan still has this id
        #[arg(long, value_name = "ID", value_parser = plan_id)]
        plan: Option<String>,
        #[command(flatten)]
        consent: ConsentArguments,
    },
    /// Cancel a change that is still copying data
    #[command(after_help = CANCEL_EXAMPLES)]
    Cancel {
        #[command(flatten)]
        consent: ConsentArguments,
    },
    /// Declare nodes permanently lost, so that the cluster stops waiting for them
    #[command(after_help = LOST_EXAMPLES)]
    Lost {
        /// Their names or ids
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<String>,
        /// Continue without a majority, after half or more of the nodes are lost
        ///
        /// --anew is an alias of this option.
        #[arg(long = "force-recovery", alias = "anew")]
        anew: bool,
        #[command(flatten)]
        consent: ConsentArguments,
    },
    /// Finish an upgrade from a release without the catalog
    #[command(subcommand, after_help = upgrade::FINISH_EXAMPLES)]
    Upgrade(UpgradeVerb),
}

const STATUS_EXAMPLES: &str = "\
Examples:
  kv cluster status
  kv cluster status --wait           waits for the change to finish, and lists which machines may be switched off
";

const JOIN_EXAMPLES: &str = "\
Examples:
  kv cluster join n4                 prints the plan, and asks for confirmation
  kv cluster join n4 n5 --zone rack2 --yes --wait
  kv cluster join m4 --nodes 4       all nodes of the machine m4

A node has to be invited and running first: docs/operate/cluster.md.
";

const LEAVE_EXAMPLES: &str = "\
Examples:
  kv cluster leave n1 --wait         afterwards its machine may be switched off
";

const REPLACE_EXAMPLES: &str = "\
Examples:
  kv cluster replace n2 n4 --wait
  kv cluster replace n2 n4 --lost    n2 is dead
  kv cluster replace m2 m4 --nodes 4 --wait    all nodes of the machines m2 and m4
";

const WEIGHT_EXAMPLES: &str = "\
Examples:
  kv cluster weight n1 200           twice the usual share
";

const ZONE_EXAMPLES: &str = "\
Examples:
  kv cluster zone n1 rack3
";

const PLAN_EXAMPLES: &str = "\
Examples:
  kv cluster plan --join n4 --join n5 --leave n1
  kv cluster plan --replace n2=n6 --weight n3=200 --zone n3=rack1 --json
";

const COMMIT_EXAMPLES: &str = "\
Examples:
  kv cluster commit --join n4 --join n5 --leave n1
  kv cluster commit --join n4 --join n5 --leave n1 --plan 9c1e44b0 --wait
";

const CANCEL_EXAMPLES: &str = "\
Examples:
  kv cluster cancel --wait
";

const LOST_EXAMPLES: &str = "\
Examples:
  kv cluster lost n2                        shows which data may be lost, and asks first
  kv cluster lost n2 n3 --force-recovery    when two of three nodes are lost

A lost node can never rejoin. Its partitions lack one replica until you replace or remove it.
";

/// The zone and weight of new nodes.
#[derive(Debug, Clone, Args)]
pub(crate) struct PlaceArguments {
    /// The new node's zone [default: from its invitation]
    #[arg(long, value_name = "ZONE")]
    zone: Option<Zone>,
    /// The new node's weight, from 1 to 1000 [default: from its invitation]
    #[arg(long, value_name = "WEIGHT", value_parser = weight)]
    weight: Option<Weight>,
    /// For a new machine: wait until this many of its nodes have started
    #[arg(long = "nodes", value_name = "COUNT", value_parser = crate::admin::machine::node_count)]
    machine_nodes: Option<u16>,
}

impl PlaceArguments {
    fn of(&self, nodes: &[String]) -> Changes {
        let zones = nodes.iter().filter_map(|node| Some((node.clone(), self.zone.clone()?)));
        let weights = nodes.iter().filter_map(|node| Some((node.clone(), self.weight?)));
        Changes {
            zones: zones.collect(),
            weights: weights.collect(),
            machine_nodes: self.machine_nodes,
            ..Changes::default()
        }
    }
}

/// Several changes. Each option may be given several times.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Changes")]
pub(crate) struct ChangeArguments {
    /// Assign partitions to a new node
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    join: Vec<String>,
    /// Move all data off a node, and remove it
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    leave: Vec<String>,
    /// Replace a node with a new one
    #[arg(long, value_name = "OLD=NEW", value_parser = pair::<String>)]
    replace: Vec<(String, String)>,
    /// Change a node's share of the partitions
    #[arg(long, value_name = "NODE=WEIGHT", value_parser = weighted)]
    weight: Vec<(String, Weight)>,
    /// Change a node's zone
    #[arg(long, value_name = "NODE=ZONE", value_parser = pair::<Zone>)]
    zone: Vec<(String, Zone)>,
}

impl From<ChangeArguments> for Changes {
    fn from(ChangeArguments { join, leave, replace, weight, zone }: ChangeArguments) -> Changes {
        Changes { join, leave, replace, weights: weight, zones: zone, machine_nodes: None }
    }
}

/// Options of every command that changes something.
#[derive(Debug, Clone, Args)]
pub(crate) struct ConsentArguments {
    /// Do not ask for confirmation; required when there is no terminal
    #[arg(long, short, help_heading = "Committing")]
    yes: bool,
    /// Wait until the change has finished, like kv cluster status --wait
    #[arg(long, help_heading = "Committing")]
    wait: bool,
    #[command(flatten)]
    connection: ConnectionArguments,
}

fn weight(text: &str) -> Result<Weight, String> {
    let number = text.parse().map_err(|_| "a weight is a number from 1 to 1000".to_owned())?;
    Weight::new(number).map_err(|error| error.to_string())
}

fn pair<T: FromStr<Err: ToString>>(text: &str) -> Result<(String, T), String> {
    let parts = text.split_once('=').filter(|(node, value)| !node.is_empty() && !value.is_empty());
    let (node, value) = parts.ok_or("write NODE=VALUE")?;
    Ok((node.to_owned(), value.parse().map_err(|error: T::Err| error.to_string())?))
}

fn weighted(text: &str) -> Result<(String, Weight), String> {
    let (node, number) = pair::<String>(text)?;
    Ok((node, weight(&number)?))
}

fn plan_id(text: &str) -> Result<String, &'static str> {
    match text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => Ok(text.to_ascii_lowercase()),
        false => Err("a plan's id is 8 hex digits, as kv cluster plan prints it"),
    }
}

pub(crate) async fn run(verb: ChangeVerb, output: Output) -> Outcome<ExitCode> {
    let none = Changes::default;
    let (mut lost, mut plan) = (Vec::new(), None);
    let (changes, consent) = match verb {
        ChangeVerb::Status { wait, connection } => {
            return status::run(wait, &connection, output).await;
        }
        ChangeVerb::Plan { changes, connection } => {
            let consent = ConsentArguments { yes: false, wait: false, connection };
            return commit::show(&Operator::new(consent, output).await?, &changes.into()).await;
        }
        ChangeVerb::Upgrade(verb) => return upgrade::run(verb, output).await,
        ChangeVerb::Cancel { consent } => {
            return cancel::run(&Operator::new(consent, output).await?).await;
        }
        ChangeVerb::Lost { nodes, anew, consent } => {
            return lost::run(&Operator::new(consent, output).await?, &nodes, anew).await;
        }
        ChangeVerb::Join { nodes, place, consent } => {
            (Changes { join: nodes.clone(), ..place.of(&nodes) }, consent)
        }
        ChangeVerb::Leave { nodes, consent } => (Changes { leave: nodes, ..none() }, consent),
        ChangeVerb::Replace { old, new, lost: is_lost, place, consent } => {
            lost.extend(is_lost.then(|| old.clone()));
            (Changes { replace: vec![(old, new.clone())], ..place.of(&[new]) }, consent)
        }
        ChangeVerb::Weight { node, weight, consent } => {
            (Changes { weights: vec![(node, weight)], ..none() }, consent)
        }
        ChangeVerb::Zone { node, zone, consent } => {
            (Changes { zones: vec![(node, zone)], ..none() }, consent)
        }
        ChangeVerb::Commit { changes, plan: id, consent } => {
            plan = id;
            (changes.into(), consent)
        }
    };
    commit::run(&Operator::new(consent, output).await?, &changes, &lost, plan.as_deref()).await
}

fn refusal_of(error: &OperationError) -> Option<&ChangeRefusal> {
    match &error.kind {
        ErrorKind::Answered { error: RequestError::ChangeRefused { reason }, .. } => Some(reason),
        _ => None,
    }
}

/// Whether a refusal may only mean that the node has not yet learned of a join or a failure that the survey showed.
fn lags(error: &OperationError) -> bool {
    matches!(
        refusal_of(error),
        Some(
            ChangeRefusal::NoMember { .. }
                | ChangeRefusal::Running { .. }
                | ChangeRefusal::NoMajority { .. }
        )
    )
}

/// The context of a command: connection, confirmation options and output.
struct Operator {
    client: Client,
    consent: ConsentArguments,
    output: Output,
}

impl Operator {
    async fn new(consent: ConsentArguments, output: Output) -> Outcome<Operator> {
        Ok(Operator { client: connect(&consent.connection, output).await?, consent, output })
    }

    /// Surveys the cluster and evaluates `evaluate` on the result. A pasted command can arrive before gossip has spread a join or a failure,
    /// so a refusal that may be transient is retried for a while.
    async fn evaluate<T>(
        &self,
        evaluate: impl Fn(&Survey) -> Result<T, Refusal>,
    ) -> Outcome<(Survey, T)> {
        let (begun, mut last) = (Instant::now(), None);
        let timeout = self.consent.connection.timeout;
        loop {
            let survey = Survey::ask(&self.client).await?;
            let refusal = match evaluate(&survey) {
                Ok(evaluated) => return Ok((survey, evaluated)),
                Err(refusal) => refusal,
            };
            let patience = timeout * refusal.timeouts_to_pass();
            let since = match &last {
                Some((former, since)) if *former == refusal => *since,
                _ => Instant::now(),
            };
            if since.elapsed() >= patience || begun.elapsed() >= timeout * TIMEOUTS_IN_ALL {
                return Err(refusal.into());
            }
            if self.output.is_watched()
                && last.as_ref().is_none_or(|(former, _)| *former != refusal)
            {
                let remark = format!("{refusal}; retrying for {}", units::rough_duration(patience));
                self.output.remark(&self.output.remark_style().dim(&remark));
            }
            last = Some((refusal, since));
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Prints lines, unless the output is JSON.
    fn say(&self, lines: impl IntoIterator<Item = String>) -> Outcome<()> {
        let lines = lines.into_iter().filter(|_| !self.output.is_json());
        lines.into_iter().try_for_each(|line| self.output.line(&line))
    }

    /// Asks for confirmation on the terminal, unless `--yes` was given.
    ///
    /// # Errors
    /// The answer is no, or there is no terminal. With `--json`, `document` is printed before the error is returned.
    fn confirm(&self, question: &str, document: &Value) -> Outcome<()> {
        if self.consent.yes {
            return Ok(());
        }
        if !question::can_ask(self.output) {
            if self.output.is_json() {
                self.output.json(document)?;
            }
            return Err(Failure::usage(
                "nothing was changed: there is no terminal to confirm on. Add --yes",
            ));
        }
        match question::ask(question)? {
            true => Ok(()),
            false => Err(Failure::new(ExitCode::Refused, "nothing was changed")),
        }
    }

    /// Proposes a step and waits for the cluster to agree on it. `doing` completes "cannot ..".
    async fn take(&self, doing: &str, step: ChangeStep) -> Outcome<()> {
        let end = Instant::now() + self.consent.connection.timeout;
        let error = loop {
            match self.client.change(step.clone()).await {
                Ok(_) => return Ok(()),
                Err(error) if lags(&error) && Instant::now() < end => sleep(POLL_INTERVAL).await,
                Err(error) => break error,
            }
        };
        let failure = explain::operation(doing, &error, &self.client.topology());
        let lacks_votes = matches!(refusal_of(&error), Some(ChangeRefusal::NoMajority { .. }));
        if lacks_votes && matches!(step, ChangeStep::Lose { anew: false, .. }) {
            return Err(failure
                .advise("A node that was rebuilt from an empty disk may not be able to vote yet.")
                .advise("If all remaining nodes are up: kv cluster lost NODE --force-recovery")
                .advise(format!("With --force-recovery {FORCED_RECOVERY}")));
        }
        let look = "kv cluster status shows the members and any change in progress.";
        Err(match failure.code() {
            // Another operator changed the cluster first. Use the same exit code as when the survey detects that.
            ExitCode::Conflict => Failure::new(ExitCode::Refused, failure.message()).advise(look),
            ExitCode::Unknown => failure.advise(
                "kv cluster status shows whether it took effect. It is safe to repeat the command.",
            ),
            _ => failure.advise(look),
        })
    }

    /// Waits for the change if `--wait` was given, and prints the JSON document.
    async fn end(&self, mut document: Value, is_committed: bool) -> Outcome<ExitCode> {
        document["committed"] = is_committed.into();
        if self.consent.wait {
            let progress = status::wait(&self.client, self.output).await?;
            self.say(status::lines(
                &self.client,
                &progress,
                &self.consent.connection,
                self.output.style(),
            ))?;
            document["status"] = status::document(&self.client, &progress);
        }
        if self.output.is_json() {
            self.output.json(&document)?;
        }
        Ok(ExitCode::Success)
    }

    /// Reports that a change has started, and how to follow it.
    fn say_begun(&self, what: &str) -> Outcome<()> {
        let watch =
            if self.consent.wait { "" } else { "; kv cluster status --wait shows the progress" };
        self.say([format!("{}{watch}", self.output.style().good(what))])
    }
}
