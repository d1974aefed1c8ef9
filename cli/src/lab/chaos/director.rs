//! Fault injection: applies the script's incidents to the nodes at their scheduled times.
//!
//! Whenever an incident begins or ends, the director signals or starts processes. It then recomputes all network, disk and clock faults
//! from the active incidents, so overlapping incidents need no special case.

use std::collections::VecDeque;
use std::fs;
use std::rc::Rc;
use std::time::Duration;

use kvorum_client::{Client, Config};
use kvorum_node::runtime::handicap::Handicap;
use kvorum_ring::NodeId;
use kvorum_simulations::scenario::{Change, Incident, StepAction};
use kvorum_simulations::violation::{Property, Violation};
use rustix::process::Signal;
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::lab::chaos::operator;
use crate::lab::chaos::relay::{Link, Relay};
use crate::lab::chaos::site::Site;
use crate::lab::chaos::state::{NodeState, RunState, Setup};
use crate::lab::local::LocalCluster;
use crate::lab::local::process::{Launch, how_it_ended};
use crate::lab::local::ready::wait_until_ready;
use crate::state::health::Health;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// Time allowed for a clean shutdown: slightly more than the node's own limit.
const STOP_TIMEOUT: Duration = Duration::from_secs(12);

pub(super) struct Director {
    cluster: LocalCluster,
    relay: Relay,
    state: Rc<RunState>,
    /// The binary and options for each node's next start.
    launches: Vec<Launch>,
    /// The most recent layout change. The next one waits for it.
    change: Option<JoinHandle<()>>,
    /// The nodes whose disks are replaced next.
    disks: VecDeque<usize>,
    /// Disks that were not replaced because the cluster was not healthy in time: the incident's end time and the node.
    pub(super) left_out: Vec<(u64, u16)>,
}

impl Director {
    pub(super) fn new(
        Site { cluster, relay }: Site,
        state: &Rc<RunState>,
        setup: &Setup,
    ) -> Director {
        let options = setup.planted.map(|bug| vec!["--planted".to_owned(), bug.name().to_owned()]);
        let launch = Launch { program: setup.from.clone(), options: options.unwrap_or_default() };
        let launches = vec![launch; cluster.nodes().len()];
        let (state, (change, disks, left_out)) = (Rc::clone(state), Default::default());
        Director { cluster, relay, state, launches, change, disks, left_out }
    }

    pub(super) fn ids(&self) -> Vec<NodeId> {
        self.cluster.nodes().iter().filter_map(|node| node.id.parse().ok()).collect()
    }

    /// Starts the initial members, then the gateway nodes, and returns the client configuration.
    pub(super) async fn start(&mut self) -> Outcome<Config> {
        let all: Vec<usize> = (0..self.launches.len()).collect();
        let (initial, gateways) = all.split_at(self.state.scenario.founders());
        for (nodes, ready) in [(initial, initial), (gateways, &all)] {
            nodes.iter().try_for_each(|node| self.cluster.launch(*node, &self.launches[*node]))?;
            wait_until_ready(&mut self.cluster, ready).await?;
        }
        self.set_conditions(&[]).await;
        Ok(self.cluster.client_config(&all, None)?.direct(false))
    }

    /// Kills all nodes at once, starts this one, and returns a client configuration for it.
    pub(super) async fn restart_alone(&mut self, node: usize) -> Outcome<Config> {
        let all = 0..self.launches.len();
        all.clone().for_each(|other| self.signal(other, Signal::KILL, NodeState::Down));
        for other in all {
            self.cluster.kill(other).await?;
        }
        self.start_again(node, &StepAction::Kill).await?;
        self.cluster.client_config(&[node], None)
    }

    pub(super) fn into_cluster(self) -> LocalCluster {
        self.cluster
    }

    /// Applies the incidents until the last one has ended or a property is violated.
    pub(super) async fn direct(&mut self, client: &Client, incidents: &[Incident]) -> Outcome<()> {
        let mut moments: Vec<u64> =
            incidents.iter().flat_map(|it| [it.at_us, it.until_us]).collect();
        moments.push(self.state.scenario.time_us);
        moments.sort_unstable();
        moments.dedup();
        let mut active: Vec<&Incident> = Vec::new();
        for at_us in moments {
            let due = self.state.instant(at_us);
            while !self.disks.is_empty() && Instant::now() < due && !self.state.has_failed() {
                self.replace_disk(client, due, &active).await?;
            }
            tokio::select! {
                () = sleep_until(due) => {}
                () = self.supervise() => return Ok(()),
            }
            for incident in incidents.iter().filter(|it| it.until_us == at_us) {
                self.end(incident).await?;
            }
            for incident in incidents.iter().filter(|it| it.at_us == at_us) {
                self.begin(incident).await?;
            }
            active = incidents.iter().filter(|it| it.lasts_at(at_us)).collect();
            self.set_conditions(&active).await;
        }
        Ok(())
    }

    /// Replaces the next disk if `kv status` would report a healthy cluster.
    async fn replace_disk(
        &mut self,
        client: &Client,
        due: Instant,
        active: &[&Incident],
    ) -> Outcome<()> {
        let health = timeout_at(due, Health::ask(client)).await;
        if health.is_ok_and(|health| health.code() == ExitCode::Success)
            && let Some(node) = self.disks.pop_front()
            && self.node_state(node) == NodeState::Running
        {
            self.wipe(node);
            self.start_again(node, &StepAction::Wipe).await?;
            self.set_conditions(active).await;
        }
        let _ =
            timeout_at(due.min(Instant::now() + super::watch::INTERVAL), self.supervise()).await;
        Ok(())
    }

    fn wipe(&mut self, node: usize) {
        self.signal(node, Signal::KILL, NodeState::Down);
        self.state.wipes.borrow_mut()[node] += 1;
    }

    /// Reports unexpected process exits as crashes. Returns only when the run has failed.
    pub(super) async fn supervise(&mut self) {
        while !self.state.has_failed() {
            let Ok((node, status)) =
                timeout(super::watch::INTERVAL, self.cluster.next_exit()).await
            else {
                continue;
            };
            if self.cluster.is_gone(node) {
                self.set_state(node, NodeState::Gone);
            } else if self.node_state(node) != NodeState::Down {
                let how = status.map_or_else(|| "unknown cause".to_owned(), how_it_ended);
                let violation = Violation::new(
                    Property::Crash,
                    format!("the process exited unexpectedly: {how}"),
                );
                self.state.report(Violation { node: Some(node as u16), ..violation });
            }
        }
    }

    fn node_state(&self, node: usize) -> NodeState {
        self.state.node_states.borrow()[node]
    }

    fn set_state(&self, node: usize, node_state: NodeState) {
        self.state.node_states.borrow_mut()[node] = node_state;
    }

    fn signal(&mut self, node: usize, signal: Signal, node_state: NodeState) {
        self.cluster.process(node).into_iter().for_each(|process| process.signal(signal));
        self.set_state(node, node_state);
    }

    fn nodes_of(&self, incident: &Incident) -> Vec<usize> {
        let nodes = incident.nodes.iter().map(|node| usize::from(*node));
        nodes.filter(|node| self.node_state(*node) != NodeState::Gone).collect()
    }

    async fn begin(&mut self, incident: &Incident) -> Outcome<()> {
        for node in self.nodes_of(incident) {
            match incident.step_action {
                StepAction::Kill => self.signal(node, Signal::KILL, NodeState::Down),
                StepAction::Restart | StepAction::Upgrade => {
                    self.signal(node, Signal::TERM, NodeState::Down)
                }
                StepAction::Pause => self.signal(node, Signal::STOP, NodeState::Paused),
                StepAction::Wipe => self.wipe(node),
                StepAction::ReplaceDisks => self.disks.push_back(node),
                _ => {}
            }
        }
        if let StepAction::Change(change) = &incident.step_action {
            self.order(change, &incident.words).await?;
        }
        Ok(())
    }

    async fn order(&mut self, change: &Change, words: &str) -> Outcome<()> {
        for node in change.leave.iter().filter(|_| change.lost).map(|node| usize::from(*node)) {
            self.set_state(node, NodeState::Gone);
            self.cluster.kill(node).await?;
        }
        let command = operator::command(&self.cluster, words)?;
        let (earlier, state) = (self.change.take(), Rc::clone(&self.state));
        state.changes.set(state.changes.get() + 1);
        self.change = Some(spawn_local(async move {
            if let Some(earlier) = earlier {
                // A panic has already been printed.
                let _ = earlier.await;
            }
            operator::retry(command, &state).await;
            state.changes.set(state.changes.get() - 1);
        }));
        Ok(())
    }

    async fn end(&mut self, incident: &Incident) -> Outcome<()> {
        for node in self.nodes_of(incident) {
            if incident.step_action == StepAction::Pause {
                self.signal(node, Signal::CONT, NodeState::Running);
            } else if incident.step_action == StepAction::ReplaceDisks && self.disks.contains(&node)
            {
                self.disks.retain(|other| *other != node);
                self.left_out.push((incident.until_us, node as u16));
            } else if incident.step_action.ends_process() {
                self.start_again(node, &incident.step_action).await?;
            }
        }
        Ok(())
    }

    async fn start_again(&mut self, node: usize, step_action: &StepAction) -> Outcome<()> {
        if let Some(process) = self.cluster.process(node)
            && timeout(STOP_TIMEOUT, process.ended()).await.is_err()
        {
            let violation =
                Violation::new(Property::P19, "the node did not shut down in time".to_owned());
            self.state.report(Violation { node: Some(node as u16), ..violation });
            return Ok(());
        }
        let is_new =
            *step_action == StepAction::Upgrade && self.launches[node].program.take().is_some();
        let removed: &[&str] = match step_action {
            StepAction::Wipe => &["log", "index"],
            // Without `--from`, imitate an upgrade by forcing an index rebuild.
            StepAction::Upgrade if !is_new => &["index"],
            _ => &[],
        };
        for part in removed {
            let path = self.cluster.directory().join(&self.cluster.nodes()[node].name).join(part);
            let gone = if path.exists() { fs::remove_dir_all(&path) } else { Ok(()) };
            gone.map_err(|error| Failure::file("remove", &path, &error))?;
        }
        self.set_state(node, NodeState::Running);
        self.cluster.launch(node, &self.launches[node])
    }

    /// Sets the network, disk and clock faults from the scenario's `[machines]` and the active incidents.
    async fn set_conditions(&mut self, active: &[&Incident]) {
        let (machines, nodes) = (self.state.scenario.machines, self.launches.len());
        // The relay's timer has a resolution of one millisecond.
        let usual_us = machines.network_us.filter(|us| *us >= 1_000).unwrap_or(0);
        let mut links =
            vec![vec![Link { loss: 0.0, delay: Duration::from_micros(usual_us) }; nodes]; nodes];
        let sync_us = machines.disk_us.unwrap_or(0);
        let mut faults = vec![Handicap { sync_us, ..Handicap::default() }; nodes];
        for incident in active {
            for (from, to) in incident.links(nodes as u16) {
                let link = &mut links[usize::from(from)][usize::from(to)];
                match incident.step_action {
                    StepAction::Drop { ppm } => link.loss = link.loss.max(f64::from(ppm) / 1e6),
                    StepAction::Delay { us } => link.delay = Duration::from_micros(usual_us + us),
                    _ => *link = Link::CUT,
                }
            }
            for node in &incident.nodes {
                let fault = &mut faults[usize::from(*node)];
                match incident.step_action {
                    StepAction::SlowDisk { us } => fault.sync_us = sync_us + us,
                    StepAction::FillDisk => fault.is_full = true,
                    StepAction::Clock { ms } => fault.clock_ms += ms,
                    _ => {}
                }
            }
        }
        for (node, (links, fault)) in links.into_iter().zip(faults).enumerate() {
            links
                .into_iter()
                .enumerate()
                .for_each(|(to, link)| self.relay.set(&[node], &[to], link));
            if self.node_state(node) == NodeState::Running
                && let Some(process) = self.cluster.process(node)
            {
                process.inject(fault).await;
            }
        }
    }
}
