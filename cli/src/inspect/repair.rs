//! `kv repair key|partition|node|ls`: synchronises replicas on demand, and reports those that could not be repaired.
//!
//! A partition is repaired in steps, each coordinated by one of its owners: see [`Walk`]. [`Sums`] adds up the results.

mod corrupt;
mod durability;
mod large;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use kvorum_client::{Client, OperationError, Topology};
use kvorum_protocol::Actor;
use kvorum_protocol::message::{
    OwnerCause, RepairDone, RepairHolding, RepairedOwner, RepairedValue, RequestError,
};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};
use serde_json::{Value, json};

use crate::connect::{connect, explain};
use crate::inspect::repair::corrupt::CorruptRecords;
use crate::inspect::repair::durability::Runs;
use crate::inspect::why::obstacles;
use crate::keys::lost::KeyValues;
use crate::state::health::Health;
use crate::terminal::args::{ConnectionArguments, KeyArguments};
use crate::terminal::encoding::{key_arguments, key_text, merge, quoted, with_key};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Align, Output, Step, Style, Table, units};
use crate::terminal::signals::Signals;

/// The subcommands of `kv repair`. A key needs the right to write, the others the operator's certificate or a cluster of `kv dev`.
#[derive(Debug, Clone, Subcommand)]
pub(crate) enum RepairVerb {
    /// Synchronise the replicas of a key, and show what each one stored
    #[command(after_help = KEY_EXAMPLES)]
    Key {
        #[command(flatten)]
        key: KeyArguments,
        #[command(flatten)]
        connection: ConnectionArguments,
    },
    /// Compare all keys of a partition across its replicas, and repair the differences
    #[command(after_help = PARTITION_EXAMPLES)]
    Partition(PartitionArguments),
    /// Repair every partition that a node owns, then check and repair all large values
    #[command(after_help = NODE_EXAMPLES)]
    Node(NodeArguments),
    /// List the large values that are below full redundancy or lost, and the corrupt records
    #[command(alias = "list", after_help = LIST_EXAMPLES)]
    Ls {
        #[command(flatten)]
        connection: ConnectionArguments,
    },
}

/// Arguments of `kv repair partition`.
#[derive(Debug, Clone, Args)]
pub(crate) struct PartitionArguments {
    /// The partition's number, as shown by kv ring where KEY
    #[arg(value_name = "PARTITION", value_parser = partition)]
    pub(crate) partition: PartitionId,
    /// Repair only this replication class: 0 for buckets with 3 copies, else their number of copies [default: all]
    #[arg(long, value_name = "CLASS", value_parser = class)]
    pub(crate) class: Option<ClassId>,
    /// Resume at this hash, which an interrupted repair printed
    #[arg(long, value_name = "HASH", value_parser = hash)]
    pub(crate) from: Option<KeyHash>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

/// Arguments of `kv repair node`.
#[derive(Debug, Clone, Args)]
pub(crate) struct NodeArguments {
    /// The node, by its name or id
    #[arg(value_name = "NODE")]
    pub(crate) node: String,
    /// Resume at this partition, which an interrupted repair printed
    #[arg(long, value_name = "PARTITION", value_parser = partition)]
    pub(crate) from: Option<PartitionId>,
    #[command(flatten)]
    pub(crate) connection: ConnectionArguments,
}

fn partition(text: &str) -> Result<PartitionId, String> {
    text.parse().map(PartitionId).map_err(|_| "not a partition's number".to_owned())
}

fn class(text: &str) -> Result<ClassId, String> {
    text.parse().map(ClassId).map_err(|_| "not the number of a replication class".to_owned())
}

fn hash(text: &str) -> Result<KeyHash, String> {
    let is_hash = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let number = u128::from_str_radix(text, 16).ok().filter(|_| is_hash);
    number.map(KeyHash).ok_or_else(|| "a hash is 32 hex digits".to_owned())
}

const KEY_EXAMPLES: &str = "\
Examples:
  kv repair key cart/17                shows what each replica stored, and whether it agrees now
  kv repair key cart/17 --bucket shop --json

For each large value, including siblings and older versions, all nodes also check their fragments and
reconstruct the missing ones. The command waits for that.

Exit 0: all replicas agree, durably. Exit 14: a replica is not confirmed (its row says why), or large values could
not be checked or still lack fragments. Exit 7: a part of a large value is lost.
";

const PARTITION_EXAMPLES: &str = "\
Examples:
  kv repair partition 17
  kv repair partition 17 --timeout 30s     the timeout for one step of about 2,000 keys

Ctrl-C stops the repair safely and prints how to resume it.
Exit 0: all replicas agree, durably. Exit 14: a replica is not confirmed.
";

const NODE_EXAMPLES: &str = "\
Examples:
  kv repair node n2                    after n2 lost its disk: repairs its partitions one by one
  kv repair node n2 --from 512         resumes at partition 512

Ctrl-C stops the repair safely and prints how to resume it. Exit 0: all replicas of these partitions agree,
durably, and all large values have full redundancy. Exit 14: this is not confirmed. Exit 7: a large value is lost.
";

const LIST_EXAMPLES: &str = "\
Examples:
  kv repair ls                         the results of the nodes' background checks
  kv repair ls --json

Exit 0: nothing is at risk or lost. Exit 14: large values are below full redundancy, or records are corrupt. Exit 7: large
values are lost. Exit 12: nothing was found, but a node has not answered or is still checking.
";

/// The resolution of a partition's progress bar.
const PARTS: u64 = 1_000;

pub(crate) async fn run(verb: RepairVerb, output: Output) -> Outcome<ExitCode> {
    match verb {
        RepairVerb::Key { key, connection } => repair_key(&key, &connection, output).await,
        RepairVerb::Partition(options) => repair_partition(&options, output).await,
        RepairVerb::Node(options) => repair_node(&options, output).await,
        RepairVerb::Ls { connection } => large::list(&connection, output).await,
    }
}

fn code(all_agree: bool) -> ExitCode {
    if all_agree { ExitCode::Success } else { ExitCode::NotRepaired }
}

async fn repair_key(
    key: &KeyArguments,
    connection: &ConnectionArguments,
    output: Output,
) -> Outcome<ExitCode> {
    let client = connect(connection, output).await?;
    let reply = client.repair_key(key.bucket.clone(), key.key.clone()).await;
    let topology = client.topology();
    let doing = format!("repair {}", key_text(&key.key));
    let reply = reply.map_err(|error| explain::operation(&doing, &error, &topology))?;
    let agree = reply.all_agree();
    let values = reply.large.as_deref();
    let stored = match values {
        Some([_, ..]) => Some(KeyValues::read(&client, &key.bucket, &key.key).await),
        _ => None,
    };
    // An earlier release may never report large values. Its status says so.
    let is_unchecked = values.is_none()
        && !client.status_of(reply.node).await.is_ok_and(|status| status.large.is_none());
    let name = (&key.bucket, &key.key);
    let is_complete = large::await_fragments(&client, name, values.unwrap_or_default(), output)
        .await
        .map_err(|error| explain::operation(&doing, &error, &topology))?;
    let code = code_of_key(agree && !is_unchecked && is_complete, values.unwrap_or_default());
    if output.is_json() {
        let owner = |owner: &RepairedOwner| {
            json!({
                "name": topology.name_of(owner.node),
                "id": owner.node.to_string(),
                "before": owner.before.map(holding_json),
                "given": owner.given > 0,
                "bytes": owner.bytes,
                "agrees": owner.cause.is_none(),
                "cause": owner.cause.map(|cause| cause.to_string()),
            })
        };
        let owners: Vec<Value> = reply.owners.iter().map(owner).collect();
        let document = json!({
            "bucket": key.bucket.to_string(),
            "led_by": topology.name_of(reply.node),
            "agreed": agree,
            "after": reply.after.map(holding_json),
            "owners": owners,
            "large": values.map(|values| values_json(values, stored.as_ref(), &topology)),
        });
        output.json(&with_key(&key.key, document))?;
        return Ok(code);
    }
    output.table(&owners_table(&reply.owners, &topology, output.style()))?;
    let skipped = reply.owners.iter().filter(|owner| owner.cause.is_some());
    for obstacle in obstacles::ask(&client, skipped.map(|owner| owner.node)).await {
        output.line(&obstacle)?;
    }
    if let Some(after) = reply.after.filter(|_| agree) {
        output.line(&format!("all owners hold {}, durably", holding_text(after)))?;
    }
    if values.is_none() {
        let get = format!("kv get {}", key_arguments(&key.key, &key.bucket));
        output.remark(&format!(
            "kv: could not check whether the key has large values with missing fragments. If it cannot be read, this says why: {get}"
        ));
    }
    if let Some((values, stored)) = values.zip(stored.as_ref()) {
        output.line(&value_lines(values, stored, &topology, output.style()).join("\n"))?;
    }
    if !is_complete && code != ExitCode::Damaged {
        output.remark(
            "kv: fragments are still missing. Start all nodes, and see whether kv status or kv tasks shows an obstacle. Then repair again",
        );
    }
    Ok(code)
}

/// What each owner stored before the repair of a key, and whether it agrees now.
fn owners_table(owners: &[RepairedOwner], topology: &Topology, style: Style) -> Table {
    let mut table =
        Table::new(&[("owner", Align::Left), ("held", Align::Left), ("now", Align::Left)]);
    for owner in owners {
        let held = owner.before.map_or_else(|| "-".to_owned(), holding_text);
        let now = match (owner.cause, owner.given) {
            (Some(cause), _) => style.bad(&not_repaired(cause)),
            (None, 0) => style.good("agreed already"),
            (None, _) => style.good(&format!("agrees: received {}", units::bytes(owner.bytes))),
        };
        table.row(vec![style.name(&topology.name_of(owner.node)), held, now]);
    }
    table
}

/// A line for each large value, followed by advice if it is lost.
fn value_lines(
    values: &[RepairedValue],
    stored: &KeyValues,
    topology: &Topology,
    style: Style,
) -> Vec<String> {
    let lost = values.iter().filter(|value| value.is_lost());
    let lost: Vec<Actor> = lost.map(|value| value.dot.actor).collect();
    let mut values = values.to_vec();
    values.sort_by_key(|value| value.dot.counter);
    let mut lines = Vec::new();
    for value in &values {
        let (upload, text) = (value.dot.actor, value_text(value, topology, style));
        lines.push(match stored.role(upload).text() {
            Some(role) => format!("{role}: {text}"),
            None => text,
        });
        if lost.contains(&upload) {
            if value.parts > 0 {
                lines.push(format!("  {}", KeyValues::BEFORE_REMOVAL));
            }
            lines.push(format!("  {}", stored.advice(upload, &lost)));
        }
    }
    lines
}

/// The exit code of `kv repair key`. An unreadable large value counts as lost only if every node answered.
fn code_of_key(is_repaired: bool, values: &[RepairedValue]) -> ExitCode {
    let are_readable = values.iter().all(|value| value.unreadable == 0);
    match values.iter().any(RepairedValue::is_lost) {
        true => ExitCode::Damaged,
        false => code(is_repaired && are_readable),
    }
}

/// Describes the state of a large value's fragments.
fn value_text(value: &RepairedValue, topology: &Topology, style: Style) -> String {
    let RepairedValue { parts, lacking, unreadable, silent, .. } = value;
    let of_parts = |some: u32| format!("{some} of {}", units::plural((*parts).into(), "part"));
    let silent: Vec<String> = silent.iter().map(|node| topology.name_of(*node)).collect();
    let silent = silent.join(", ");
    match (lacking, unreadable, silent.is_empty()) {
        (0, ..) => style.good("the large value has all its fragments"),
        _ if *parts == 0 => style.bad("the archived value is damaged: no owner has an intact copy"),
        (_, 0, true) => format!(
            "the large value can be read; {} lacked fragments before this repair",
            of_parts(*lacking)
        ),
        (_, 0, false) => format!(
            "the large value can be read; {} lacks fragments (unreachable, or with read errors: {silent})",
            of_parts(*lacking)
        ),
        (.., true) => style.bad(&format!(
            "the large value is damaged: too few fragments are left for {}",
            of_parts(*unreadable)
        )),
        (.., false) => style.bad(&format!(
            "cannot read the large value: too few fragments were found for {} (unreachable, or with read errors: {silent})",
            of_parts(*unreadable)
        )),
    }
}

fn values_json(
    values: &[RepairedValue],
    stored: Option<&KeyValues>,
    topology: &Topology,
) -> Vec<Value> {
    let value = |value: &RepairedValue| {
        let silent: Vec<String> = value.silent.iter().map(|node| topology.name_of(*node)).collect();
        let mut document = stored.map_or(json!({}), |it| it.role(value.dot.actor).json());
        let fields = json!({
            "dot": value.dot.to_string(),
            "parts": value.parts,
            "lacking": value.lacking,
            "unreadable": value.unreadable,
            "silent": silent,
        });
        merge(&mut document, fields);
        document
    };
    values.iter().map(value).collect()
}

/// Describes why an owner was skipped.
fn not_repaired(cause: OwnerCause) -> String {
    match cause {
        OwnerCause::Unreachable => "is down: not repaired there".to_owned(),
        cause => format!("{cause}: not repaired there"),
    }
}

fn holding_text(holding: RepairHolding) -> String {
    match holding {
        RepairHolding::Nothing => "nothing".to_owned(),
        RepairHolding::Damaged => "a damaged record".to_owned(),
        // This may be a tombstone, an open upload or a Paxos promise.
        RepairHolding::Record { values: 0, .. } => "a record without values".to_owned(),
        RepairHolding::Record { values, bytes, digest } => {
            let [first, second, third, fourth, ..] = digest.0;
            let digest = u32::from_be_bytes([first, second, third, fourth]);
            let values = units::plural(values.into(), "value");
            format!("{values}, {} ({digest:08x})", units::bytes(bytes))
        }
    }
}

fn holding_json(holding: RepairHolding) -> Value {
    match holding {
        RepairHolding::Nothing => json!({ "kind": "nothing" }),
        RepairHolding::Damaged => json!({ "kind": "damaged" }),
        RepairHolding::Record { values, bytes, digest } => json!({
            "kind": "record",
            "values": values,
            "bytes": bytes,
            "digest": format!("{:032x}", u128::from_be_bytes(digest.0)),
        }),
    }
}

async fn repair_partition(options: &PartitionArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let topology = client.topology();
    let PartitionArguments { class, partition, .. } = *options;
    check_partition(&topology, partition)?;
    let classes = topology.layout.classes().map(|class| class.id());
    let selected = classes.filter(|known| class.is_none_or(|class| class == *known));
    let places: Vec<Place> = selected.map(|class| Place { class, partition }).collect();
    if let (Some(class), []) = (class, &places[..]) {
        let failure = Failure::usage(format!("the cluster has no class {}", class.0));
        return Err(failure.advise("Without --class, all classes are repaired."));
    }
    let runs = Runs::ask(&client, options.connection.timeout).await;
    let mut signals = Signals::watch()?;
    let step = Step::measured(output, &format!("repair partition {}", partition.0), PARTS);
    let from = options.from.unwrap_or(KeyHash(0));
    let walk = |place: &Place| Walk::new(&client, *place, None, from);
    let mut walks: Vec<Walk<'_>> = places.iter().map(walk).collect();
    let mut sums = Sums::default();
    // The class that is furthest behind takes the next step, so that one hash says where all of them resume.
    while let Some((from, walk)) =
        walks.iter_mut().filter_map(|walk| Some((walk.next()?, walk))).min_by_key(|(from, _)| *from)
    {
        let said = format!("{} compared", units::plural(sums.compared, "key"));
        step.reach_saying(parts_done(&topology, partition, from), said);
        let ended = tokio::select! {
            biased;
            () = signals.first() => None,
            ended = walk.step() => Some(ended),
        };
        match ended {
            None => break,
            Some(Ok(done)) => sums.add(&done),
            Some(Err(error)) => {
                return Err(explain::operation("repair the partition", &error, &topology));
            }
        }
    }
    for walk in walks.iter().filter(|walk| walk.next() != walk.rest()) {
        sums.give_up(walk.place);
    }
    sums.end_partition();
    let rest = walks.iter().filter_map(Walk::rest).min();
    if rest.is_none() {
        sums.repair_corrupt(&client, &places).await;
        sums.confirm_syncs(&client, &runs).await;
    }
    step.end(&sums.told());
    let of_class = class.map(|class| format!(" --class {}", class.0)).unwrap_or_default();
    let command = |hash: KeyHash| {
        format!("kv repair partition {}{of_class} --from {:032x}", partition.0, hash.0)
    };
    report((&sums, None), &topology, rest.map(command), output)
}

/// Fails if the cluster has no such partition.
fn check_partition(topology: &Topology, partition: PartitionId) -> Outcome<()> {
    let count = topology.layout.partitions().get();
    if partition.0 < count {
        return Ok(());
    }
    let last = count - 1;
    Err(Failure::usage(format!("there is no partition {}: they are 0 to {last}", partition.0)))
}

/// The progress bar's position for a repair that has reached `from`. A partition covers the hashes that begin with its number.
fn parts_done(topology: &Topology, partition: PartitionId, from: KeyHash) -> u64 {
    let width = u128::MAX / u128::from(topology.layout.partitions().get());
    let into = from.0.saturating_sub(u128::from(partition.0) * width);
    u64::try_from(into / (width / u128::from(PARTS)).max(1)).unwrap_or(PARTS).min(PARTS)
}

async fn repair_node(options: &NodeArguments, output: Output) -> Outcome<ExitCode> {
    let client = connect(&options.connection, output).await?;
    let topology = client.topology();
    let node = named(&topology, &options.node)?;
    if topology.layout.member(node).is_none() {
        let failure = Failure::usage(format!("{} owns no partitions", topology.name_of(node)));
        return Err(failure.advise("kv cluster status shows its role."));
    }
    if let Some(from) = options.from {
        check_partition(&topology, from)?;
    }
    let places = places_of(&topology, node, options.from);
    let runs = Runs::ask(&client, options.connection.timeout).await;
    let mut signals = Signals::watch()?;
    let step =
        Step::begin(output, &format!("repair {}", topology.name_of(node)), places.len() as u64);
    let mut sums = Sums::default();
    let mut resume = None;
    'places: for place in places.iter().copied() {
        // The node under repair may lack many records, so prefer the other owners as coordinators.
        let mut walk = Walk::new(&client, place, Some(node), KeyHash(0));
        while walk.next().is_some() {
            let ended = tokio::select! {
                biased;
                () = signals.first() => None,
                ended = walk.step() => Some(ended),
            };
            match ended {
                None => {
                    let name = quoted(&options.node);
                    resume = Some(format!("kv repair node {name} --from {}", place.partition.0));
                    break 'places;
                }
                Some(Ok(done)) => sums.add(&done),
                Some(Err(error)) if explain::code_of(error.class()) == ExitCode::Refused => {
                    return Err(explain::operation("repair the node", &error, &topology));
                }
                Some(Err(error)) => {
                    sums.fail(place, &error);
                    break;
                }
            }
        }
        if walk.next() != walk.rest() {
            sums.give_up(place);
        }
        sums.end_partition();
        step.advance(1);
    }
    if resume.is_none() {
        sums.repair_corrupt(&client, &places).await;
        sums.confirm_syncs(&client, &runs).await;
    }
    step.end(&sums.told());
    let mut check = resume.is_none().then(large::Check::default);
    if let Some(check) = &mut check {
        tokio::select! {
            () = signals.first() => {}
            () = check.run(&client, output) => {}
        }
    }
    report((&sums, check), &topology, resume, output)
}

/// The node of this name or id.
fn named(topology: &Topology, name: &str) -> Outcome<NodeId> {
    let is_meant = |node: &&kvorum_protocol::message::TopologyNode| {
        node.name == name || node.id.to_string() == name
    };
    let found = topology.nodes.iter().find(is_meant).map(|node| node.id);
    found.ok_or_else(|| Failure::usage(format!("no node of this cluster is called {name}")))
}

/// The partitions that a node owns, in ascending order, starting at `from`.
fn places_of(topology: &Topology, node: NodeId, from: Option<PartitionId>) -> Vec<Place> {
    let layout = &topology.layout;
    let of_class = |class: kvorum_ring::ReplicationClass| {
        let class = class.id();
        layout.owned_by(node, class).map(move |partition| Place { class, partition })
    };
    let mut places: Vec<Place> = layout.classes().flat_map(of_class).collect();
    places.retain(|place| from.is_none_or(|from| place.partition >= from));
    places.sort_by_key(|place| (place.partition, place.class));
    places
}

/// Prints the result, and how to continue if it was interrupted.
fn report(
    (sums, check): (&Sums, Option<large::Check>),
    topology: &Topology,
    resume: Option<String>,
    output: Output,
) -> Outcome<ExitCode> {
    let agree = sums.all_agree() && resume.is_none();
    let code = check.as_ref().and_then(large::Check::code).unwrap_or(code(agree));
    if output.is_json() {
        let mut document = sums.json(topology, agree, resume.as_deref());
        document["large_values"] = check.as_ref().map(large::Check::json).into();
        output.json(&document)?;
        return Ok(code);
    }
    output.table(&sums.table(topology, output.style()))?;
    for failure in sums.failures() {
        output.remark(&output.remark_style().bad(failure));
    }
    if let Some(command) = resume {
        output.remark(&format!("interrupted; resume with: {command}"));
    }
    output.line(&verdict(sums, agree, output.style()))?;
    check
        .iter()
        .flat_map(|check| check.lines(output.style()))
        .try_for_each(|it| output.line(&it))?;
    Ok(code)
}

fn verdict(sums: &Sums, agree: bool, style: Style) -> String {
    match agree {
        true => style.good("all owners agree, durably"),
        false => style.bad(&format!("not all owners are known to agree: {}", sums.why())),
    }
}

/// A partition is abandoned after this many consecutive steps without progress.
const STALLED_STEPS_MAX: u32 = 5;

/// How often a step tries all owners if new epochs interrupt it. One epoch can do that to each owner in turn, as it spreads.
const ROUNDS_OF_OWNERS: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Place {
    pub(super) class: ClassId,
    pub(super) partition: PartitionId,
}

/// The repair of one partition, step by step.
struct Walk<'a> {
    client: &'a Client,
    place: Place,
    /// The owners, in the order in which they are tried as coordinator.
    leaders: Vec<NodeId>,
    rest: Option<KeyHash>,
    stalled: u32,
}

impl<'a> Walk<'a> {
    /// Starts at the hash `from`. Coordinators are tried in this order: owners that are up, `last` if it is up, owners that are down.
    pub(super) fn new(
        client: &'a Client,
        place: Place,
        last: Option<NodeId>,
        from: KeyHash,
    ) -> Walk<'a> {
        let topology = client.topology();
        let is_up = |node: &NodeId| topology.node(*node).is_some_and(|known| known.up);
        let preference = topology.layout.preference(place.class, place.partition);
        let mut leaders: Vec<NodeId> = preference.iter().flat_map(|it| it.owners()).collect();
        leaders.sort_by_key(|node| (!is_up(node), Some(*node) == last));
        Walk { client, place, leaders, rest: Some(from), stalled: 0 }
    }

    /// The hash at which the next step begins; `None` if the repair is complete or has stalled.
    pub(super) fn next(&self) -> Option<KeyHash> {
        self.rest.filter(|_| self.stalled < STALLED_STEPS_MAX)
    }

    /// The start of the hash range that has not been compared yet.
    pub(super) fn rest(&self) -> Option<KeyHash> {
        self.rest
    }

    /// Runs one step, trying each owner as coordinator in turn.
    ///
    /// # Errors
    /// The last owner's error, if all fail.
    pub(super) async fn step(&mut self) -> Result<RepairDone, OperationError> {
        let mut rounds = 0;
        loop {
            let result = self.try_owners().await;
            rounds += 1;
            let refusal = result.as_ref().err().and_then(OperationError::refusal);
            if refusal != Some(&RequestError::WrongLayout) || rounds == ROUNDS_OF_OWNERS {
                return result;
            }
        }
    }

    async fn try_owners(&mut self) -> Result<RepairDone, OperationError> {
        let from = self.rest.unwrap_or(KeyHash(0));
        let mut leaders = self.leaders.clone().into_iter();
        loop {
            let leader = leaders.next().expect("a partition has owners");
            let Place { class, partition } = self.place;
            match self.client.repair_step(leader, class, partition, from).await {
                Ok(done) => {
                    self.stalled = if done.next == Some(from) { self.stalled + 1 } else { 0 };
                    self.rest = done.next;
                    return Ok(done);
                }
                Err(error) if leaders.len() == 0 => return Err(error),
                Err(_) => {
                    // Try this owner last in later steps.
                    self.leaders.retain(|node| *node != leader);
                    self.leaders.push(leader);
                }
            }
        }
    }
}

/// The repair totals of one owner.
#[derive(Clone, Copy, Default, Debug)]
struct Owner {
    given: u64,
    bytes: u64,
    /// The first reason for which it was skipped.
    cause: Option<OwnerCause>,
    /// The number of partitions in which it was skipped.
    left_out: u64,
    /// Whether it was skipped in the current partition.
    is_left_out: bool,
}

/// The results of all steps, by owner.
#[derive(Clone, Default, Debug)]
struct Sums {
    owners: BTreeMap<NodeId, Owner>,
    partitions: u64,
    pub(super) compared: u64,
    differing: u64,
    left: u64,
    failures: Vec<String>,
    /// The owners that agree, but perhaps only in memory. Each also has a failure.
    unsynced: Vec<NodeId>,
}

impl Sums {
    pub(super) fn add(&mut self, done: &RepairDone) {
        self.compared += done.compared;
        self.differing += done.differing;
        self.left += done.left;
        for told in &done.owners {
            let owner = self.owners.entry(told.node).or_default();
            owner.given += told.given;
            owner.bytes += told.bytes;
            owner.cause = owner.cause.or(told.cause);
            owner.is_left_out |= told.cause.is_some();
        }
    }

    /// Records the error that stopped a partition's repair.
    pub(super) fn fail(&mut self, place: Place, error: &OperationError) {
        self.failures.push(format!("partition {}: {error}", place.partition.0));
    }

    /// Records that a partition's repair has stalled.
    pub(super) fn give_up(&mut self, place: Place) {
        let cause = "its owners are overloaded, or have paused their repairs (kv tasks shows that)";
        self.failures.push(format!("partition {}: {cause}", place.partition.0));
    }

    /// Repairs the records of these partitions that are known to be corrupt, and records the failures.
    async fn repair_corrupt(&mut self, client: &Client, places: &[Place]) {
        let records = CorruptRecords::of(&Health::ask(client).await);
        let is_selected = |class, partition| places.contains(&Place { class, partition });
        self.failures.extend(records.repair(client, is_selected).await);
    }

    /// Records a failure for each owner that agrees, but does not confirm that it has synced.
    async fn confirm_syncs(&mut self, client: &Client, runs: &Runs) {
        let agreeing = self.owners.iter().filter(|(_, owner)| owner.cause.is_none());
        self.unsynced = runs.unsynced(client, agreeing.map(|(node, _)| *node).collect()).await;
        for node in &self.unsynced {
            let name = client.topology().name_of(*node);
            self.failures.push(format!(
                "{name} has restarted meanwhile, or has not synced its writes in time. Check kv status, and repeat the command"
            ));
        }
    }

    /// Counts a finished partition, and the owners that were skipped in it.
    pub(super) fn end_partition(&mut self) {
        self.partitions += 1;
        for owner in self.owners.values_mut() {
            owner.left_out += u64::from(std::mem::take(&mut owner.is_left_out));
        }
    }

    /// Whether all compared keys are identical on all their replicas.
    pub(super) fn all_agree(&self) -> bool {
        self.left == 0
            && self.failures.is_empty()
            && self.owners.values().all(|owner| owner.cause.is_none())
    }

    /// Partitions that were not repaired, with the reasons.
    pub(super) fn failures(&self) -> &[String] {
        &self.failures
    }

    /// The summary that replaces the progress bar.
    pub(super) fn told(&self) -> String {
        format!(
            "{} compared, {} differed",
            units::plural(self.compared, "key"),
            units::count(self.differing)
        )
    }

    /// Why the replicas are not known to agree.
    pub(super) fn why(&self) -> String {
        let left_out = self.owners.values().filter(|owner| owner.cause.is_some()).count() as u64;
        match (left_out, self.left, self.failures.len()) {
            (0, 0, 0) => "the repair did not finish".to_owned(),
            (0, 0, failures) if failures == self.unsynced.len() => {
                format!("{} may not have synced", units::plural(failures as u64, "owner"))
            }
            (0, 0, failures) => {
                format!("{} not repaired", units::plural(failures as u64, "partition"))
            }
            (0, left, _) => format!("{} not repaired", units::plural(left, "key")),
            (owners, ..) => format!("{} skipped", units::plural(owners, "owner")),
        }
    }

    /// A row for each owner.
    pub(super) fn table(&self, topology: &Topology, style: Style) -> Table {
        let mut table = Table::new(&[
            ("owner", Align::Left),
            ("received", Align::Right),
            ("bytes", Align::Right),
            ("state", Align::Left),
        ]);
        for (node, owner) in &self.owners {
            let state = match owner.cause {
                None if self.unsynced.contains(node) => {
                    style.bad("agrees, but may not have synced")
                }
                None => style.good("agrees"),
                Some(cause) if self.partitions <= 1 => style.bad(&not_repaired(cause)),
                Some(cause) => {
                    let partitions = units::plural(owner.left_out, "partition");
                    style.bad(&format!("{} in {partitions}", not_repaired(cause)))
                }
            };
            let (given, bytes) = (units::count(owner.given), units::bytes(owner.bytes));
            table.row(vec![style.name(&topology.name_of(*node)), given, bytes, state]);
        }
        table
    }

    /// The document of `--json`.
    pub(super) fn json(&self, topology: &Topology, agree: bool, resume: Option<&str>) -> Value {
        let owner = |(node, owner): (&NodeId, &Owner)| {
            json!({
                "name": topology.name_of(*node),
                "id": node.to_string(),
                "given": owner.given,
                "bytes": owner.bytes,
                "agrees": owner.cause.is_none(),
                "cause": owner.cause.map(|cause| cause.to_string()),
                "partitions_left_out": owner.left_out,
            })
        };
        let owners: Vec<Value> = self.owners.iter().map(owner).collect();
        json!({
            "agreed": agree,
            "partitions": self.partitions,
            "compared": self.compared,
            "differing": self.differing,
            "left": self.left,
            "owners": owners,
            "failures": self.failures,
            "go_on": resume,
        })
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::{OwnerCause, RepairDone, RepairedOwner, RepairedValue};
    use kvorum_protocol::{Actor, Dot};
    use kvorum_ring::{KeyHash, NodeId};

    use super::{Sums, code_of_key, hash};
    use crate::terminal::exit_code::ExitCode;

    #[test]
    fn the_hash_printed_by_an_interrupted_repair_parses() {
        assert_eq!(hash(&format!("{:032x}", 0xabc)), Ok(KeyHash(0xabc)));
        for wrong in ["", "abc", "+0000000000000000000000000000abc", &"0".repeat(33)] {
            assert!(hash(wrong).is_err(), "{wrong}");
        }
    }

    fn step(left: u64, causes: [Option<OwnerCause>; 2]) -> RepairDone {
        let owner = |(node, cause): (usize, Option<OwnerCause>)| RepairedOwner {
            node: NodeId(node as u128),
            before: None,
            given: 2,
            bytes: 20,
            cause,
        };
        let owners = causes.into_iter().enumerate().map(owner).collect();
        RepairDone {
            owners,
            after: None,
            compared: 10,
            differing: 4,
            left,
            next: None,
            large: None,
        }
    }

    #[test]
    fn a_large_value_is_lost_only_if_every_node_was_asked() {
        let value = |unreadable, silent: &[u128]| RepairedValue {
            dot: Dot::new(Actor(7), 2),
            parts: 3,
            lacking: 2,
            unreadable,
            silent: silent.iter().copied().map(NodeId).collect(),
        };
        assert_eq!(code_of_key(true, &[]), ExitCode::Success);
        assert_eq!(code_of_key(true, &[value(0, &[5])]), ExitCode::Success);
        assert_eq!(code_of_key(true, &[value(1, &[5])]), ExitCode::NotRepaired);
        assert_eq!(code_of_key(false, &[value(1, &[5]), value(1, &[])]), ExitCode::Damaged);
    }

    #[test]
    fn sums_agree_only_when_every_owner_and_every_key_does() {
        let mut sums = Sums::default();
        sums.add(&step(0, [None, None]));
        sums.add(&step(0, [None, None]));
        sums.end_partition();
        assert!(sums.all_agree());
        assert_eq!((sums.compared, sums.owners[&NodeId(1)].given), (20, 4));
        let mut left = sums.clone();
        left.add(&step(1, [None, None]));
        assert!(!left.all_agree());
        assert_eq!(left.why(), "1 key not repaired");
        for _ in 0..3 {
            sums.add(&step(0, [None, Some(OwnerCause::Unreachable)]));
            sums.add(&step(0, [None, Some(OwnerCause::Unreachable)]));
            sums.end_partition();
        }
        assert!(!sums.all_agree());
        assert_eq!(sums.owners[&NodeId(1)].left_out, 3, "partitions, not steps");
        assert_eq!(sums.why(), "1 owner skipped");
    }
}
