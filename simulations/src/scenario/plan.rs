//! Translates a script into a [timed](crate::plan::Timing) plan, whose nodes use production settings.

use kvorum_node::limits::{
    ASK_CLOCK_EVERY_MS, EXCHANGE_EVERY_MS, HOLDER_AWAY_MS, MISSED_KEYS_BYTES, READ_ALL_EVERY_MS,
    ROUND_MS, STREAM_AFTER_RECORDS,
};
use kvorum_node::runtime::limits::IDLE_TIMEOUT;
use kvorum_protocol::limits::{PART_BYTES, PIECE_BYTES};

use super::action::zones;
use super::{Change, Incident, Kind, Machines, Request, Scenario, Script, StepAction};
use crate::limits;
use crate::plan::{
    Action, ContextChoice, Fault, GcPlan, GossipPlan, IndexDamage, LargePlan, Move, Operation,
    OperationKind, Operator, Placement, Plan, PlanEvent, Rule, Step, Timing, Topology, UploadEnd,
};

/// The pause before loading the keys, for node discovery, and again after it, for the last writes to finish.
const REST_US: u64 = 2_000_000;

/// Extra network and sync delays allowed for loading the last key, in case it is a large value.
const ROUNDS_OF_LOADING: u64 = 20;

/// The delay between a node's failure and its replacement: `kv cluster` waits until the peers consider it down.
const AFTER_LOSS_US: u64 = IDLE_TIMEOUT.as_micros() as u64;

impl Machines {
    /// The simulated network, disk and CPU times in microseconds. The defaults model a local network and SSDs.
    pub fn simulated(&self) -> [u64; 3] {
        [self.network_us.unwrap_or(200), self.disk_us.unwrap_or(1_000), self.cpu_us.unwrap_or(10)]
    }
}

impl Scenario {
    /// The plan that plays a script of this scenario.
    pub fn plan(&self, script: &Script) -> Plan {
        let workload = self.workload;
        let [network_us, disk_us, cpu_us] = self.machines.simulated();
        // Load the keys slowly enough that no write is shed.
        let apart_us = 40 * cpu_us + u64::from(workload.value_bytes) / 20 + disk_us / 100;
        let begins_at_us = 2 * REST_US
            + ROUNDS_OF_LOADING * (network_us + disk_us)
            + u64::from(workload.keys) * apart_us;
        let loading = script.loading.iter().zip(0..);
        let loading = loading.map(|(request, number)| (REST_US + number * apart_us, request));
        let requests = script.requests.iter().map(|it| (begins_at_us + it.at_us, it));
        let operations = loading.chain(requests);
        let mut events: Vec<PlanEvent> = operations
            .map(|(at_us, request)| (at_us, self.operation(request, at_us < begins_at_us)))
            .map(|(at_us, operation)| PlanEvent { at_us, action: Action::Operation(operation) })
            .collect();
        let zones = self.zones(script);
        for incident in &script.incidents {
            let actions = self.actions(incident, &zones).into_iter();
            events.extend(
                actions.map(|(at_us, action)| PlanEvent { at_us: begins_at_us + at_us, action }),
            );
        }
        events.sort_by_key(|event| event.at_us);
        let nodes = self.nodes.len() as u16;
        let topology = Topology {
            nodes,
            replicas: self.n,
            partitions: self.partitions,
            keys: workload.keys,
            clients: 1,
        };
        let placings = (0..nodes).map(|node| self.placing(node, &zones)).collect();
        let timing = Timing { placings, w: self.w, cpu_us, begins_at_us, probe: None };
        let large = (workload.kind == Kind::Large).then_some(LargePlan {
            piece_bytes: PIECE_BYTES,
            part_pieces: PART_BYTES / PIECE_BYTES,
            round_ms: ROUND_MS,
            away_ms: HOLDER_AWAY_MS,
            zones: 0,
        });
        Plan {
            rule: match workload.kind {
                Kind::Register | Kind::Large => Rule::Siblings,
                Kind::Set => Rule::Set,
                Kind::Counter => Rule::Counter,
                Kind::Consensus => Rule::Consensus,
            },
            spares: nodes - self.founders() as u16,
            machines: self.machine_numbers(),
            gossip: Some(GossipPlan { node: 0, dies: false }),
            heal_at_us: begins_at_us + self.time_us + 1,
            exchange_every_ms: EXCHANGE_EVERY_MS,
            ask_clock_every_ms: ASK_CLOCK_EVERY_MS,
            read_all_every_ms: READ_ALL_EVERY_MS,
            missed_keys_bytes: MISSED_KEYS_BYTES as u64,
            stream_after_records: STREAM_AFTER_RECORDS as u64,
            // Interrupted uploads are aborted at the end, and holders learn of that only after tombstone GC.
            gc: large.map(|_| GcPlan::of_production()),
            over_budget: true,
            patience_us: limits::CLIENT_PATIENCE_US,
            large,
            events,
            ..Plan::lifelike(script.seed, topology, (network_us, disk_us), timing)
        }
    }

    fn operation(&self, request: &Request, is_loading: bool) -> Operation {
        let (workload, key) = (self.workload, request.key);
        let replaces =
            if request.has_context { ContextChoice::Held } else { ContextChoice::Latest };
        let size = workload.value_bytes;
        let kind = match (workload.kind, request.is_write) {
            (Kind::Large, true) => {
                let resumed = |after_us| UploadEnd::Resumed { after_us, careless: false };
                let end = workload.resume_us.filter(|_| !is_loading).map(resumed);
                let (end, resumes, doubled) = (end.unwrap_or(UploadEnd::Finished), false, false);
                OperationKind::Upload { key, replaces, size, end, resumes, doubled, direct: false }
            }
            (Kind::Large, false) => OperationKind::Read { key, range: None, direct: false },
            (_, true) => {
                let ttl_ms = workload.ttl_us.map(|ttl_us| ttl_us / 1_000);
                OperationKind::Put { key, replaces, size, ttl_ms }
            }
            (_, false) => OperationKind::Get { key },
        };
        Operation {
            id: request.id,
            client: 0,
            node: (request.id % self.founders() as u32) as u16,
            kind,
            quorum: if request.is_write { self.w } else { self.r },
            strict: self.strict,
            timeout_us: workload.timeout_us.max(if is_loading { 2 * REST_US } else { 0 }),
            retries: limits::CLIENT_RETRIES,
        }
    }

    /// All zones, including those that steps assign later. A plan refers to a zone by its index here.
    fn zones<'a>(&'a self, script: &'a Script) -> Vec<&'a str> {
        let later = script.incidents.iter().filter_map(|incident| match &incident.step_action {
            StepAction::Change(Change { zone: Some((_, zone)), .. }) => Some(zone.as_str()),
            _ => None,
        });
        zones(&self.nodes).into_iter().chain(later).collect()
    }

    /// Each node's machine, numbered by its first node. Empty if no node names one.
    fn machine_numbers(&self) -> Vec<Option<u8>> {
        let names: Vec<Option<String>> = self.nodes.iter().map(super::Node::machine).collect();
        let first = |name| names.iter().position(|other| other.is_some() && other == name);
        let has_machines = names.iter().any(Option::is_some);
        names
            .iter()
            .filter(|_| has_machines)
            .map(|name| first(name).map(|node| node as u8))
            .collect()
    }

    fn placing(&self, node: u16, zones: &[&str]) -> Placement {
        let node = &self.nodes[usize::from(node)];
        Placement { zone: node.zone_name().map(|zone| number(zone, zones)), weight: node.weight }
    }

    fn actions(&self, incident: &Incident, zones: &[&str]) -> Vec<(u64, Action)> {
        let Incident { at_us, until_us, .. } = *incident;
        let for_us = until_us - at_us;
        let of_nodes = |fault: &dyn Fn(u16) -> Fault| -> Vec<Fault> {
            incident.nodes.iter().map(|node| fault(*node)).collect()
        };
        let of_links = |fault: &dyn Fn(u16, u16) -> Fault| -> Vec<Fault> {
            let links = incident.links(self.nodes.len() as u16).into_iter();
            links.map(|(from, to)| fault(from, to)).collect()
        };
        let stop = |node, index| Fault::Stop { node, down_us: for_us, index };
        let faults = match incident.step_action {
            StepAction::Kill => of_nodes(&|node| Fault::restart(node, for_us)),
            StepAction::Restart => of_nodes(&|node| stop(node, IndexDamage::Unflushed)),
            StepAction::Upgrade => of_nodes(&|node| stop(node, IndexDamage::Refuses)),
            StepAction::Pause => of_nodes(&|node| Fault::Pause { node, for_us }),
            StepAction::Wipe => of_nodes(&|node| Fault::Wipe { node, down_us: for_us }),
            StepAction::ReplaceDisks => {
                vec![Fault::ReplaceDisks { nodes: incident.nodes.clone(), down_us: 0, for_us }]
            }
            // A connection survives a short cut and retransmits the lost packets.
            StepAction::Cut { .. } if u128::from(for_us) < IDLE_TIMEOUT.as_micros() => {
                of_links(&|from, to| Fault::Clog { from, to, for_us })
            }
            StepAction::Cut { .. } => {
                of_links(&|from, to| Fault::Cut { from, to, both: false, for_us })
            }
            StepAction::Drop { ppm } => {
                of_links(&|from, to| Fault::Lossy { from, to, ppm, for_us })
            }
            StepAction::Delay { us } => {
                of_links(&|from, to| Fault::Far { from, to, by_us: us, for_us })
            }
            StepAction::SlowDisk { us } => {
                of_nodes(&|node| Fault::SlowSync { node, by_us: us, for_us })
            }
            StepAction::FillDisk => of_nodes(&|node| Fault::NoRoom { node, for_us }),
            StepAction::Clock { ms } => {
                let jumps =
                    [(at_us, ms), (until_us, -ms)].into_iter().flat_map(|(at_us, by_ms)| {
                        let faults = of_nodes(&|node| Fault::ClockJump { node, by_ms });
                        faults.into_iter().map(move |fault| (at_us, Action::Fault(fault)))
                    });
                return jumps.collect();
            }
            StepAction::Load { .. } => Vec::new(),
            StepAction::Change(ref change) => return self.orders(change, at_us, zones),
        };
        faults.into_iter().map(|fault| (at_us, Action::Fault(fault))).collect()
    }

    fn orders(&self, change: &Change, at_us: u64, zones: &[&str]) -> Vec<(u64, Action)> {
        let order = |step| Action::Operator(Operator { node: 0, step, retries: u8::MAX });
        let mut wanted =
            Move { join: change.join.clone(), leave: change.leave.clone(), ..Move::default() };
        for node in &change.join {
            let Placement { zone, weight } = self.placing(*node, zones);
            wanted.zones.extend(zone.map(|zone| (*node, zone)));
            wanted.weights.extend(weight.map(|weight| (*node, weight)));
        }
        wanted.weights.extend(change.weight);
        wanted.zones.extend(change.zone.iter().map(|(node, zone)| (*node, number(zone, zones))));
        let lost = change.leave.iter().filter(|_| change.lost);
        let lost = lost.map(|lost| Step::Lose { lost: *lost, anew: false, back_us: None });
        let moved =
            (at_us + if change.lost { AFTER_LOSS_US } else { 0 }, order(Step::Move(wanted)));
        lost.map(|step| (at_us, order(step))).chain([moved]).collect()
    }
}

fn number(zone: &str, zones: &[&str]) -> u8 {
    zones.iter().position(|other| *other == zone).unwrap_or(0) as u8
}
