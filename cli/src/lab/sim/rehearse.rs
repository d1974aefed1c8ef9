//! `kv sim rehearse`: simulates a layout change on a model of a running cluster.
//!
//! The cluster is only queried. Its layout and metrics become an ordinary scenario, which can be saved, edited and run.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kvorum_client::Client;
use kvorum_protocol::BucketName;
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::message::{ChangePhase, ClusterMember};
use kvorum_ring::{Weight, Zone};
use kvorum_simulations::limits::MAX_KEYS;
use kvorum_simulations::scenario::{Node, Scenario};
use tokio::time::sleep;
use toml::{Table, Value, toml};

use crate::connect::connect;
use crate::lab::answer::run::{Named, time};
use crate::lab::answer::{Answer, check_writable, conclude};
use crate::lab::sim::scenario::{FIRST_SEED, answer};
use crate::state::cost::{BYTES_PER_S, RECORDS_PER_S};
use crate::state::metrics::figures::Figures;
use crate::state::metrics::{Interval, Moment};
use crate::state::survey::{Survey, is_gone};
use crate::terminal::args::{ConnectionArguments, DEFAULT_BUCKET};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::write_text;
use crate::terminal::output::{Output, units};

pub(super) const EXAMPLES: &str = "\
Examples:
  kv sim rehearse --change \"replace n3 n6\"
  kv sim rehearse --change \"join n6\" --fault \"cut n2\" --seeds 10 --html join.html
  kv sim rehearse --change \"leave n1\" --save leave.toml

Changes: join NEW, leave NODE, replace OLD NEW [--lost], weight NODE WEIGHT, zone NODE ZONE. A new node need not be invited yet.
";

/// For how long the cluster's load is measured.
const MEASURED: Duration = Duration::from_secs(2);

/// The timeout for a node's metrics.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Bounds the total size of the initial values, and separately that of all simulated writes.
const BYTES: u64 = 32 << 20;

/// The range of simulated requests a second: enough to expose a fault, and few enough for a run of [`SECONDS`].
const RATES: (u64, u64) = (100, 2_400);

/// The duration of the simulated workload.
const SECONDS: u64 = 20;

/// The number of keys in the run that measures a change's fixed cost.
const FEW_KEYS: u64 = 100;

/// Arguments of `kv sim rehearse`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RehearseArguments {
    /// The layout change, written as for kv cluster
    #[arg(long, value_name = "WORDS")]
    change: String,
    /// A fault, written as a scenario step, that starts just after the change and lasts five seconds; repeat for one run per fault
    #[arg(long, value_name = "WORDS", default_values = ["kill any", "cut any"])]
    fault: Vec<String>,
    /// Take n, r and w from this bucket
    #[arg(long, short, default_value = DEFAULT_BUCKET, value_name = "BUCKET")]
    bucket: BucketName,
    /// Repeat each run with this many seeds and report the worst
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    seeds: u64,
    /// Write the scenario with the first fault to this file, for kv sim run and kv chaos run
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    save: Option<PathBuf>,
    /// Write an HTML report to this file
    #[arg(long, value_name = "FILE", help_heading = "Output")]
    html: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionArguments,
}

/// The layout, data size and load of the real cluster.
#[derive(Debug, Clone)]
struct ClusterModel {
    nodes: Vec<Node>,
    /// Members that do not answer.
    silent: Vec<String>,
    partitions: u32,
    /// n, r and w.
    quorums: [u8; 3],
    keys: u64,
    record_bytes: u64,
    fragment_bytes: u64,
    rate: u64,
    read_percent: u64,
    network_us: Option<u64>,
    disk_us: Option<u64>,
}

impl ClusterModel {
    async fn ask(client: &Client, bucket: &BucketName) -> Outcome<ClusterModel> {
        let survey = Survey::ask(client).await?;
        let (cluster, layout) = (&survey.cluster, &survey.cluster.layout);
        if cluster.phase != ChangePhase::Resting {
            let failure = Failure::new(ExitCode::Refused, "a layout change is in progress");
            return Err(failure
                .advise("Wait until it has finished (see kv cluster status), then try again."));
        }
        let settings = survey.buckets.get(bucket);
        let settings = settings.ok_or_else(|| {
            Failure::new(ExitCode::NotFound, format!("there is no bucket {bucket}"))
        })?;
        let n = settings.n().unwrap_or(3).min(layout.members().len().min(5) as u8);
        let quorum = |quorum: Option<u8>| quorum.unwrap_or(n / 2 + 1).min(n);
        let mut members: Vec<&ClusterMember> = cluster.members.iter().collect();
        members.retain(|member| !is_gone(member) || survey.is_placed(member.id));
        members.sort_by_key(|member| &member.name);
        let node = |member: &&ClusterMember| Node {
            name: member.name.clone(),
            zone: Some(member.zone.clone()).filter(|zone| zone != Zone::default().as_str()),
            weight: Some(member.weight).filter(|weight| *weight != Weight::default().get()),
            door: !survey.is_placed(member.id),
        };
        let silent = members.iter().filter(|member| !survey.loads.contains_key(&member.id));
        let loads = || survey.loads.values();
        let records: u64 = loads().map(|load| load.records).sum();
        let owned = survey.loads.keys().map(|node| crate::state::cost::owned(layout, *node));
        let partitions = layout.partitions().partitions().count() as u64;
        let figures = measure(client).await;
        let reads = figures.operations.get("get").map_or(0.0, |gets| gets.per_second);
        let rate = figures.requests.per_second;
        let us = |ms: Option<f64>| ms.map(|ms| ((ms * 1e3) as u64).clamp(1, 200_000));
        Ok(ClusterModel {
            nodes: members.iter().map(node).collect(),
            silent: survey.names(silent.map(|member| member.id)),
            partitions: partitions as u32,
            quorums: [n, quorum(settings.r), quorum(settings.w)],
            keys: records * partitions / owned.sum::<u64>().max(1),
            record_bytes: loads().map(|load| load.record_bytes).sum::<u64>() / records.max(1),
            fragment_bytes: loads().map(|load| load.fragment_bytes).sum(),
            rate: rate.round() as u64,
            read_percent: if rate >= 1.0 {
                (100.0 * reads / rate).round().min(100.0) as u64
            } else {
                50
            },
            network_us: us(figures.network.rtt_ms.map(|ms| ms / 2.0)),
            disk_us: us(figures.syncs.get("commit").and_then(|syncs| syncs.p50_ms)),
        })
    }

    fn value_bytes(&self) -> u64 {
        self.record_bytes.clamp(4, INLINE_VALUE_BYTES as u64)
    }

    /// The real key count, limited to what a run can hold, but enough to involve every node.
    fn simulated_keys(&self) -> u64 {
        self.keys.max(FEW_KEYS).min(BYTES / self.value_bytes()).min(MAX_KEYS.into())
    }

    fn simulated_rate(&self) -> u64 {
        self.rate.clamp(RATES.0, RATES.1).min(BYTES / SECONDS / self.value_bytes()).max(1)
    }

    /// The scenario as TOML.
    fn text(&self, change: &str, fault: Option<&str>, keys: u64) -> String {
        let ([n, r, w], partitions, seconds) =
            (self.quorums, self.partitions, format!("{SECONDS}s"));
        let about = format!(
            "The rehearsal of `{change}`{}.",
            fault.map(|it| format!(" with `{it}`")).unwrap_or_default()
        );
        let [rate, read_percent, keys, value_bytes] =
            [self.simulated_rate(), self.read_percent, keys, self.value_bytes()]
                .map(|it| it as i64);
        let mut file = toml! {
            about = about
            partitions = partitions
            n = n
            r = r
            w = w
            time = seconds

            [workload]
            rate = rate
            read_percent = read_percent
            keys = keys
            value_bytes = value_bytes
        };
        let times = [("network", self.network_us), ("disk", self.disk_us)].into_iter();
        let times =
            times.filter_map(|(name, us)| Some((name.to_owned(), format!("{}us", us?).into())));
        file.insert("machines".to_owned(), times.collect::<Table>().into());
        file.extend(Value::try_from(&self.nodes).map(|nodes| ("node".to_owned(), nodes)));
        let mut steps = vec![toml! { at = "2s" do = change }];
        steps.extend(fault.map(|fault| toml! { at = "2100ms" do = fault for = "5s" }));
        file.insert("step".to_owned(), steps.into());
        file.to_string()
    }

    fn named(&self, change: &str, fault: Option<&str>, keys: u64) -> Outcome<Named> {
        let scenario =
            Scenario::parse(&self.text(change, fault, keys)).map_err(|error| match error {
                kvorum_simulations::scenario::ScenarioError::Step { words, problem, .. } => {
                    Failure::usage(format!("`{words}`: {problem}"))
                }
                other => Failure::new(
                    ExitCode::Refused,
                    format!("this cluster cannot be simulated: {other}"),
                ),
            })?;
        let name = fault.map_or("without a fault".to_owned(), |fault| format!("with {fault}"));
        Ok(Named { name, argument: "FILE".to_owned(), scenario })
    }

    /// Describes how the model differs from the cluster.
    fn notes(&self) -> Vec<String> {
        let mut notes = vec![format!(
            "The cluster has about {}, whose records take {} each, and serves {} a second. The simulation has {} and {} a second.",
            units::plural(self.keys, "key"),
            units::bytes(self.record_bytes),
            units::plural(self.rate, "request"),
            units::plural(self.simulated_keys(), "key"),
            units::plural(self.simulated_rate(), "request"),
        )];
        if !self.silent.is_empty() {
            notes.push(format!("These nodes do not answer, but are simulated as running: {}. The real change waits until each is back or declared lost.", self.silent.join(", ")));
        }
        if self.fragment_bytes > 0 {
            let bytes = units::bytes(self.fragment_bytes);
            notes.push(format!("Its {bytes} of large values are not simulated; `kv cluster plan` says how long they take."));
        }
        notes
    }

    /// Extrapolates the change's duration to the real key count, from two runs of different sizes.
    fn extrapolated(&self, simulated: &Answer, few: &Answer) -> String {
        let [took_us, fixed_us] = [simulated, few].map(|it| it.figures.changing_us.unwrap_or(0));
        let times = self.keys as f64 / self.simulated_keys() as f64;
        let all_us = took_us + (took_us.saturating_sub(fixed_us) as f64 * (times - 1.0)) as u64;
        let records = (simulated.figures.work.copied as f64 * times) as u64;
        let bytes = records * self.record_bytes;
        // Each record counts twice: it is copied to its new owner, and then dropped by its former owner.
        let busy = Duration::from_secs(2 * (records / RECORDS_PER_S).max(bytes / BYTES_PER_S));
        format!(
            "At full size, {} ({}) would move, in about {} if the time scales as in the simulation. Under client load, rebalancing is throttled and may take {}.",
            units::plural(records, "record"),
            units::bytes(bytes),
            units::rough_duration(Duration::from_micros(all_us)),
            units::rough_duration(busy.max(Duration::from_micros(2 * all_us))),
        )
    }
}

/// Measures the load of the whole cluster.
async fn measure(client: &Client) -> Figures {
    let before = Moment::ask_present(client, None, TIMEOUT).await;
    sleep(MEASURED).await;
    let after = Moment::ask_present(client, None, TIMEOUT).await;
    let each = after
        .nodes
        .iter()
        .filter_map(|it| Some(Interval::of(before.of(it.node), after.of(it.node)?)));
    Figures::of(&each.fold(Interval::default(), |all, one| all.and(&one)))
}

fn is_change(words: &str) -> bool {
    let verb = words.split_whitespace().next().unwrap_or_default();
    ["join", "leave", "replace", "weight", "zone"].contains(&verb)
}

pub(super) async fn run(options: &RehearseArguments, output: Output) -> Outcome<ExitCode> {
    let (change, html) = (options.change.as_str(), options.html.as_deref());
    if !is_change(change) {
        return Err(Failure::usage(format!(
            "`{change}` is not a layout change: use join, leave, replace, weight or zone"
        )));
    }
    let is_repeated = |fault: &str| fault.split_whitespace().any(|word| word == "each");
    if let Some(fault) = options.fault.iter().find(|fault| is_change(fault) || is_repeated(fault)) {
        let failure = Failure::usage(format!(
            "--fault `{fault}`: expected a single fault, such as `kill any`"
        ));
        return Err(
            failure.advise("For other steps, write the scenario with --save FILE and edit it.")
        );
    }
    check_writable(html).and(check_writable(options.save.as_deref()))?;
    let client = connect(&options.connection, output).await?;
    let model = ClusterModel::ask(&client, &options.bucket).await?;
    let keys = model.simulated_keys();
    let faults =
        std::iter::once(None).chain(options.fault.iter().map(|fault| Some(fault.as_str())));
    let all = faults.map(|fault| model.named(change, fault, keys)).collect::<Outcome<Vec<_>>>()?;
    if let Some(path) = &options.save {
        let text = model.text(change, options.fault.first().map(String::as_str), keys);
        write_text(path, &text)?;
    }
    let seeds: Vec<u64> = (FIRST_SEED..).take(options.seeds as usize).collect();
    let mut answers = Vec::new();
    for named in &all {
        let mut answer = answer(named, &seeds, None, output)?;
        answer.replay = format!("kv sim rehearse with --save FILE, and {}", answer.replay);
        if output.is_verbose() {
            answer.print(output)?;
        }
        answers.push(answer);
    }
    let mut findings = model.notes();
    findings.extend(summary(change, &answers));
    findings.extend(
        answers.iter().flat_map(|it| it.unmet.first()).map(|unmet| format!("But {unmet}.")),
    );
    if model.keys > keys {
        let few =
            answer(&model.named(change, None, FEW_KEYS.min(keys))?, &seeds[..1], None, output)?;
        findings.push(model.extrapolated(&answers[0], &few));
    }
    conclude((&answers, &findings), html, output)
}

/// Summarises the run without a fault, which must be first in `answers`, and the worst results of the other runs.
fn summary(change: &str, answers: &[Answer]) -> [String; 2] {
    let describe = |answers: &[Answer]| {
        let figures = || answers.iter().map(|answer| &answer.figures);
        format!(
            "took {}, the fewest copies were {}, {} failed, and no write waited longer than {}",
            time(figures().filter_map(|it| it.changing_us).max().unwrap_or(0)),
            figures().map(|it| it.copies).min().unwrap_or(0),
            units::plural(
                figures().map(|it| it.refused + it.unknown).max().unwrap_or(0),
                "request"
            ),
            time(figures().map(|it| it.gap_us).max().unwrap_or(0)),
        )
    };
    [
        format!("Without faults, `{change}` {}.", describe(&answers[..1])),
        format!("With a fault, at worst it {}.", describe(&answers[1..])),
    ]
}
