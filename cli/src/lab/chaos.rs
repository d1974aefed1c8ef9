//! `kv chaos run`: runs scenarios on real processes, with real QUIC, files and signals.
//!
//! Three tasks share one thread: the `director` injects faults, `load` sends requests, and `watch` counts replicas. The `ledger` checks
//! every reply. Once the cluster has recovered, every key is read and its replicas are compared. Finally all nodes are killed, and each is
//! restarted alone to check its disk. Nodes communicate through the `relay`; `site` creates their directories.
//!
//! Each scenario gets a new local cluster. The user's settings are never read, so no other cluster can be affected.

pub(crate) mod command;
mod director;
mod ledger;
mod load;
mod operator;
mod relay;
mod site;
mod watch;

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use kvorum_client::Client;
use kvorum_node::engine::planted::Planted;
use kvorum_protocol::{BucketName, BucketSettings, Key, MergeRule};
use kvorum_simulations::scenario::{Deed, Kind, Record, Scenario, Script};
use kvorum_simulations::violation::Violation;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep};

use crate::lab::answer::{Named, Run};
use crate::lab::local::process::end_of;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, Step};
use crate::terminal::signals::Signals;
use director::Director;
use ledger::Ledger;
use watch::Watch;

/// Each node is a process with a dozen threads, and the relay needs a socket for each pair of nodes.
const MAX_NODES: usize = 16;

const BUCKET: &str = "chaos";

/// Creating a bucket with a non-default n fails until the nodes know each other's releases.
const BUCKET_ATTEMPTS: u32 = 20;

/// Options that apply to all scenarios of a command.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) seed: u64,
    /// The program that a node runs until it is upgraded.
    pub(crate) from: Option<PathBuf>,
    pub(crate) planted: Option<Planted>,
}

impl Setup {
    /// Checks that the scenario can run with these options.
    pub(crate) fn check(&self, Named { name, scenario, .. }: &Named) -> Outcome<()> {
        if scenario.nodes.len() > MAX_NODES {
            let failure = Failure::usage(format!("{name} has more than {MAX_NODES} nodes"));
            return Err(failure.advise("Simulate it with kv sim run."));
        }
        let script = Script::of(scenario, self.seed);
        if self.from.is_some() && !script.incidents.iter().any(|it| it.deed == Deed::Upgrade) {
            return Err(Failure::usage(format!("--from: no step of {name} upgrades a node")));
        }
        Ok(())
    }
}

/// The state that the director has put a node in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Running,
    Paused,
    Down,
    /// The node has left the cluster or was declared lost.
    Gone,
}

/// State shared by the director, the load and the watch.
struct Scene {
    scenario: Scenario,
    bucket: BucketName,
    /// Time zero of the script: the end of the initial load.
    zero: Cell<Instant>,
    ledger: RefCell<Ledger>,
    standings: RefCell<Vec<Standing>>,
    /// How often each node's disk was wiped.
    wipes: RefCell<Vec<u32>>,
    /// Layout changes that were requested and have not finished.
    changes: Cell<usize>,
    /// The script destroys disks, so the nodes may be right to refuse a layout change permanently.
    destroys: bool,
    /// The error message of such a refusal.
    refusal: RefCell<Option<String>>,
    violation: RefCell<Option<Violation>>,
}

impl Scene {
    fn new(scenario: &Scenario, script: &Script) -> Scene {
        let nodes = scenario.nodes.len();
        Scene {
            scenario: scenario.clone(),
            bucket: BUCKET.parse().expect("the name is valid"),
            zero: Cell::new(Instant::now()),
            ledger: RefCell::new(Ledger::new(scenario, script)),
            standings: RefCell::new(vec![Standing::Running; nodes]),
            wipes: RefCell::new(vec![0; nodes]),
            changes: Cell::new(0),
            destroys: script.lost_disks() > 0,
            refusal: RefCell::new(None),
            violation: RefCell::new(None),
        }
    }

    /// Time since the start of the script.
    fn now_us(&self) -> u64 {
        self.zero.get().elapsed().as_micros() as u64
    }

    fn instant(&self, at_us: u64) -> Instant {
        self.zero.get() + Duration::from_micros(at_us)
    }

    /// Keeps the first violation.
    fn report(&self, violation: Violation) {
        let at_ns = self.now_us() * 1_000;
        self.violation.borrow_mut().get_or_insert(Violation { at_ns, ..violation });
    }

    /// Whether the run must stop.
    fn is_broken(&self) -> bool {
        self.violation.borrow().is_some() || self.refusal.borrow().is_some()
    }
}

fn key(number: u16) -> Key {
    Key::new(format!("k{number}").into_bytes()).expect("the key is short and not empty")
}

/// Runs a scenario on a new cluster. Stops the cluster afterwards, even after an error.
///
/// # Errors
/// The cluster does not start, the keys cannot be loaded, or a signal interrupts the run.
pub(crate) async fn play(
    named: &Named,
    setup: &Setup,
    signals: &mut Signals,
    output: Output,
) -> Outcome<Run> {
    let (scenario, script) = (&named.scenario, Script::of(&named.scenario, setup.seed));
    let step = Step::measured(output, &named.name, scenario.time_us);
    let scene = Rc::new(Scene::new(scenario, &script));
    let mut director = Director::new(site::make(scenario, setup.seed)?, &scene, setup);
    let tasks = LocalSet::new();
    let played = tokio::select! {
        () = signals.first() => Err(Failure::unavailable("interrupted")),
        record = tasks.run_until(perform(&mut director, &scene, &script, &step)) => record,
    };
    drop(tasks);
    let mut cluster = director.dismiss();
    let violation = scene.violation.take();
    let log =
        violation.iter().flat_map(|it| it.node).flat_map(|node| end_of(&cluster.log(node.into())));
    let last_events = log.collect();
    let kept = violation.as_ref().and_then(|_| cluster.keep());
    let stopped = cluster.stop(std::future::ready(())).await;
    let record = Record { violation, last_events, refusal: scene.refusal.take(), ..played? };
    stopped?;
    match record.violation.as_ref().zip(kept) {
        None => step.end("done"),
        Some((violation, kept)) => {
            drop(step);
            let (name, property, kept) = (&named.name, violation.property, kept.display());
            output.remark(&format!(
                "  {name} violated {property:?}; the nodes' directories and logs are kept in {kept}"
            ));
        }
    }
    Ok(Run::of(scenario, script, record))
}

async fn perform(
    director: &mut Director,
    scene: &Rc<Scene>,
    script: &Script,
    step: &Step,
) -> Outcome<Record> {
    step.reach_saying(0, "starting".to_owned());
    let config = load::configure(director.start().await?, scene);
    let connect = async || {
        let client = Client::connect(config.clone()).await;
        client
            .map_err(|error| Failure::unavailable(format!("cannot reach the new cluster: {error}")))
    };
    create_bucket(&connect().await?, scene).await?;
    let (client, mut watch) =
        (connect().await?, Watch::new(connect().await?, scene, director.ids()));
    step.reach_saying(0, "loading keys".to_owned());
    load::fill(&client, scene, &script.loading).await?;
    watch.settle().await?;
    scene.zero.set(Instant::now());
    let is_over = Cell::new(false);
    let playing = async {
        let directed = tokio::try_join!(director.direct(&client, &script.incidents), async {
            load::run(&client, scene, &script.requests).await;
            Ok(())
        });
        is_over.set(true);
        directed.map(drop)
    };
    let (played, ()) = tokio::join!(playing, watch.keep(|| is_over.get(), step));
    played?;
    tokio::select! {
        () = director.mind() => {}
        () = async {
            watch.until_complete(step).await;
            step.reach_saying(scene.scenario.time_us, "reading every key".to_owned());
            watch.compare_owners().await;
            load::read_all(&client, scene).await;
        } => {}
    }
    let (sightings, lost) = scene.ledger.borrow().sum_up();
    let left_out = std::mem::take(&mut director.left_out);
    Ok(Record { sightings, lost, left_out, ..watch.into_record() })
}

async fn create_bucket(client: &Client, scene: &Scene) -> Outcome<()> {
    let Scenario { n, r, w, workload, .. } = scene.scenario;
    let rule = match workload.kind {
        Kind::Register | Kind::Large => MergeRule::Siblings,
        Kind::Set => MergeRule::Set,
        Kind::Counter => MergeRule::Counter,
    };
    let settings = BucketSettings { rule, r: Some(r), w: Some(w), ..BucketSettings::default() };
    let settings = settings.with_n(n).map_err(|error| Failure::usage(error.to_string()))?;
    let mut attempts = 1;
    while let Err(error) = client.create_bucket(scene.bucket.clone(), settings.clone()).await {
        if client.show_bucket(scene.bucket.clone()).await.is_ok() {
            break;
        }
        if attempts == BUCKET_ATTEMPTS {
            return Err(Failure::unavailable(format!("cannot create the bucket: {error}")));
        }
        attempts += 1;
        sleep(watch::EVERY).await;
    }
    Ok(())
}
