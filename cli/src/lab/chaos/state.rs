//! The options of a chaos run, and the state that its tasks share.

use std::cell::{Cell, RefCell};
use std::path::PathBuf;
use std::time::Duration;

use kvorum_node::engine::planted::Planted;
use kvorum_protocol::{BucketName, Key};
use kvorum_simulations::scenario::{Kind, Scenario, Script, StepAction};
use kvorum_simulations::violation::Violation;
use tokio::time::Instant;

use super::registers::Registers;
use crate::lab::answer::run::Named;
use crate::lab::chaos::ledger::Ledger;
use crate::terminal::failure::{Failure, Outcome};

/// Each node is a process with a dozen threads, and the relay needs a socket for each pair of nodes.
const MAX_NODES: usize = 16;

const BUCKET: &str = "chaos";

/// Options that apply to all scenarios of a command.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(crate) seed: u64,
    /// The program that a node runs until it is upgraded.
    pub(crate) from: Option<PathBuf>,
    pub(crate) planted: Option<Planted>,
    /// The file for the operations of a `consensus` workload.
    pub(crate) history: Option<PathBuf>,
}

impl Setup {
    /// Checks that the scenario can run with these options.
    pub(crate) fn check(&self, Named { name, scenario, .. }: &Named) -> Outcome<()> {
        if scenario.nodes.len() > MAX_NODES {
            let failure = Failure::usage(format!("{name} has more than {MAX_NODES} nodes"));
            return Err(failure.advise("Simulate it with kv sim run."));
        }
        if self.history.is_some() && scenario.workload.kind != Kind::Consensus {
            return Err(Failure::usage(format!(
                "--history: the workload of {name} is not of the kind consensus"
            )));
        }
        let script = Script::of(scenario, self.seed);
        if self.from.is_some()
            && !script.incidents.iter().any(|it| it.step_action == StepAction::Upgrade)
        {
            return Err(Failure::usage(format!("--from: no step of {name} upgrades a node")));
        }
        Ok(())
    }
}

/// The state that the director has put a node in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeState {
    Running,
    Paused,
    Down,
    /// The node has left the cluster or was declared lost.
    Gone,
}

/// State shared by the director, the load and the watch.
pub(super) struct RunState {
    pub(super) scenario: Scenario,
    pub(super) bucket: BucketName,
    /// Time zero of the script: the end of the initial load.
    pub(super) zero: Cell<Instant>,
    pub(super) ledger: RefCell<Ledger>,
    pub(super) registers: RefCell<Registers>,
    pub(super) node_states: RefCell<Vec<NodeState>>,
    /// How often each node's disk was wiped.
    pub(super) wipes: RefCell<Vec<u32>>,
    /// Layout changes that were requested and have not finished.
    pub(super) changes: Cell<usize>,
    /// The script destroys disks, so the nodes may be right to refuse a layout change permanently.
    pub(super) destroys: bool,
    /// The error message of such a refusal.
    pub(super) refusal: RefCell<Option<String>>,
    /// The first few failed requests, each with its error.
    pub(super) errors: RefCell<Vec<String>>,
    pub(super) violation: RefCell<Option<Violation>>,
}

impl RunState {
    pub(super) fn new(scenario: &Scenario, script: &Script) -> RunState {
        let nodes = scenario.nodes.len();
        RunState {
            scenario: scenario.clone(),
            bucket: BUCKET.parse().expect("the name is valid"),
            zero: Cell::new(Instant::now()),
            ledger: RefCell::new(Ledger::new(scenario, script)),
            registers: RefCell::default(),
            node_states: RefCell::new(vec![NodeState::Running; nodes]),
            wipes: RefCell::new(vec![0; nodes]),
            changes: Cell::new(0),
            destroys: script.lost_disks() > 0,
            refusal: RefCell::new(None),
            errors: RefCell::default(),
            violation: RefCell::new(None),
        }
    }

    /// Time since the start of the script.
    pub(super) fn now_us(&self) -> u64 {
        self.zero.get().elapsed().as_micros() as u64
    }

    pub(super) fn instant(&self, at_us: u64) -> Instant {
        self.zero.get() + Duration::from_micros(at_us)
    }

    /// Keeps the first violation.
    pub(super) fn report(&self, violation: Violation) {
        let at_ns = self.now_us() * 1_000;
        self.violation.borrow_mut().get_or_insert(Violation { at_ns, ..violation });
    }

    /// Whether the run must stop.
    pub(super) fn has_failed(&self) -> bool {
        self.violation.borrow().is_some() || self.refusal.borrow().is_some()
    }
}

pub(super) fn key(number: u16) -> Key {
    Key::new(format!("k{number}").into_bytes()).expect("the key is short and not empty")
}
