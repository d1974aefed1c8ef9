//! Simulated operators, who change the cluster with the same requests as `kv`.
//!
//! An operator fetches the cluster state from a node, plans a change, and submits it to the same node. After a refusal or a timeout, the
//! operator starts over at the next node. Like clients, operators reach every running node.
//!
//! After healing, a cleanup operator inspects the cluster every second and takes the steps that need a person: declaring dead nodes lost,
//! cancelling a change whose new owners have died, and removing lost members from the layout. It forces a recovery if the status shows that
//! the remaining voters with listed stores are no majority. All other work must finish by itself.

use std::sync::Arc;

use kvorum_node::engine::{ClientId, Input};
use kvorum_node::epoch::Epoch;
use kvorum_protocol::OperationId;
use kvorum_protocol::message::{
    ChangeAsk, ChangeStep, ClusterAsk, ClusterDone, ClusterMember, MemberState, Request,
    RequestError, RequestOptions, Response,
};
use kvorum_ring::{Layout, LayoutInput, Member, NodeId, Weight, Zone};

use crate::checkers::p10_epochs::{self, Standing};
use crate::limits;
use crate::plan::{Move, Operator, Step};
use crate::reached::Rare;
use crate::streams::{Purpose, Stream};
use crate::world::{Event, World};

/// The client id of all operators. No client of the plan uses it.
pub(crate) const OPERATORS: ClientId = ClientId(1 << 16);

/// The deadline of an operator's request, in milliseconds.
const DEADLINE_MS: u32 = 2_000;

/// The mean pause before another try.
const PAUSE_NS: u64 = 150_000_000;

const SECOND_NS: u64 = 1_000_000_000;

/// An operator's step and its retry state.
#[derive(Debug)]
pub(crate) struct OperatorTask {
    operator: Operator,
    /// Whether the task belongs to the cleanup operator.
    is_cleanup: bool,
    /// The number of the latest request. Responses to earlier ones are ignored.
    question: u32,
    is_over: bool,
    pause: Stream,
}

/// Identifies one request of an operator task.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Question {
    task: u32,
    number: u32,
}

pub(crate) fn zone(number: u8) -> Zone {
    Zone::try_from(format!("z{number}")).expect("the name is valid")
}

/// Whether the status shows that a majority of the voters can agree on the loss of these nodes.
fn has_majority_without(cluster: &ClusterDone, lost: &[NodeId]) -> bool {
    let layout: Layout = rmp_serde::from_slice(&cluster.layout).expect("a layout was sent");
    let is_voter =
        |it: &&ClusterMember| it.state != MemberState::Gone && layout.member(it.id).is_some();
    let voters = Vec::from_iter(cluster.members.iter().filter(is_voter));
    let counted =
        voters.iter().filter(|voter| !lost.contains(&voter.id) && !voter.is_unlisted).count();
    // All voters together are a quorum, whatever their stores.
    voters.iter().all(|voter| !lost.contains(&voter.id)) || 2 * counted > voters.len()
}

impl World {
    /// Whether an operator task is unfinished, or a node is still in a layout change.
    pub(crate) fn is_changing(&self) -> bool {
        let rests = |node: &u16| self.epoch_of(*node).is_settled();
        self.operator_tasks.iter().any(|task| !task.is_over) || !self.present().iter().all(rests)
    }

    /// Starts an operator task of the plan. A node that it will declare lost fails first.
    pub(crate) fn begin_operator_task(&mut self, operator: Operator) {
        if self.healed {
            return;
        }
        self.log(None, None, || format!("operator: {operator:?}"));
        if let Step::Lose { lost, anew, back_us } = operator.step
            && !self.fail_permanently(lost, anew, back_us)
        {
            return self.watch_left_out(lost);
        }
        self.start_task(operator, false);
    }

    fn start_task(&mut self, operator: Operator, is_cleanup: bool) {
        let task = self.operator_tasks.len() as u32;
        // Keyed by time, so that removing another task from the plan does not change this stream.
        let pause = Stream::new(self.plan.seed, Purpose::OperatorPause, self.schedule.now_ns());
        self.operator_tasks.push(OperatorTask {
            operator,
            is_cleanup,
            question: 0,
            is_over: false,
            pause,
        });
        self.ask_cluster(task, 0);
    }

    fn ask_cluster(&mut self, task: u32, pause_ns: u64) {
        self.put_question(task, pause_ns, |options| Request::Cluster(ClusterAsk { options }));
    }

    fn put_question(
        &mut self,
        task: u32,
        pause_ns: u64,
        request: impl FnOnce(RequestOptions) -> Request,
    ) {
        let state = &mut self.operator_tasks[task as usize];
        state.question += 1;
        let question = Question { task, number: state.question };
        let operation = OperationId(u128::from(task) << 32 | u128::from(question.number));
        let options = RequestOptions { deadline_ms: DEADLINE_MS, ..RequestOptions::new(operation) };
        let delay_ns = pause_ns + state.pause.exponential(50_000, 300_000);
        self.after(delay_ns, Event::Order { question, request: request(options) });
    }

    fn is_open(&self, question: Question) -> bool {
        let task = &self.operator_tasks[question.task as usize];
        !task.is_over && task.question == question.number
    }

    /// Delivers an operator's request, or retries elsewhere if the node is down or paused.
    pub(crate) fn arrive_order(&mut self, question: Question, request: Request) {
        let number = self.operator_tasks[question.task as usize].operator.node;
        if !self.nodes[usize::from(number)].is_awake() {
            return self.ask_elsewhere(question);
        }
        if self.epoch_of(number).number < self.view.epoch.number {
            self.reached.mark(Rare::OperatorAtLaggingNode);
        }
        let request_id = u64::from(question.task) << 32 | u64::from(question.number);
        self.feed(number, Input::Client { client: OPERATORS, request_id, request });
        let patience_ns = u64::from(DEADLINE_MS + 100) * 1_000_000;
        self.after(patience_ns, Event::OperatorTimeout { question });
    }

    /// Retries a request at the next node, unless it has been answered.
    pub(crate) fn ask_elsewhere(&mut self, question: Question) {
        if !self.is_open(question) {
            return;
        }
        let task = &mut self.operator_tasks[question.task as usize];
        task.is_over = task.operator.retries == 0 || self.healed && !task.is_cleanup;
        if !task.is_over {
            // In a scenario, operators retry without limit.
            task.operator.retries -= u8::from(self.plan.lifelike.is_none());
            task.operator.node = (task.operator.node + 1) % self.plan.topology.nodes;
            let pause_ns = task.pause.exponential(0, PAUSE_NS);
            self.ask_cluster(question.task, pause_ns);
        }
    }

    /// A node answers an operator.
    pub(crate) fn answer_operator(&mut self, number: u16, request_id: u64, response: Response) {
        let question = Question { task: (request_id >> 32) as u32, number: request_id as u32 };
        if !self.is_open(question) {
            return;
        }
        let step = match response {
            Response::Cluster(cluster) => self.order_of(question.task, &cluster),
            Response::Error { error } => {
                if matches!(error, RequestError::ChangeRefused { .. }) {
                    self.reached.mark(Rare::ChangeRefused);
                }
                self.log(Some(number), None, || format!("refuses an operator's request: {error}"));
                return self.ask_elsewhere(question);
            }
            _ => None,
        };
        let is_cleanup = self.operator_tasks[question.task as usize].is_cleanup;
        let is_forced = matches!(step, Some(ChangeStep::Lose { anew: true, .. }));
        if is_cleanup && is_forced && !self.budget.is_forced {
            self.reached.mark(Rare::ForcedByUnlistedVoters);
        }
        match step {
            Some(step) => self.put_question(question.task, 0, |options| {
                Request::Change(ChangeAsk { step, options })
            }),
            None => self.operator_tasks[question.task as usize].is_over = true,
        }
    }

    /// The change to submit for a task; `None` if there is nothing to do.
    fn order_of(&self, task: u32, cluster: &ClusterDone) -> Option<ChangeStep> {
        let task = &self.operator_tasks[task as usize];
        Some(match &task.operator.step {
            Step::Move(wanted) => {
                let layout = rmp_serde::to_vec(&self.plan_layout(wanted, cluster)?).ok()?;
                ChangeStep::Move { layout: layout.into() }
            }
            Step::Cancel => ChangeStep::Cancel,
            Step::AddClass { copies } => ChangeStep::AddClass { n: *copies },
            Step::Lose { lost, anew, .. } => {
                let lost = self.nodes[usize::from(*lost)].id;
                let mut nodes = vec![lost];
                if task.is_cleanup {
                    nodes.extend(self.undeclared_losses(cluster).filter(|it| *it != lost));
                }
                let anew = *anew || task.is_cleanup && !has_majority_without(cluster, &nodes);
                ChangeStep::Lose { nodes, anew }
            }
        })
    }

    /// The failed nodes that the status still lists as members. The only node that knew of an earlier loss may have failed since.
    fn undeclared_losses(&self, cluster: &ClusterDone) -> impl Iterator<Item = NodeId> {
        let listed = cluster.members.iter().filter(|member| member.state != MemberState::Gone);
        listed
            .map(|member| member.id)
            .filter(|id| self.budget.failed.contains(&self.number_of(*id)))
    }

    /// The next layout; `None` if its members would be unchanged or empty.
    fn plan_layout(&self, wanted: &Move, cluster: &ClusterDone) -> Option<Layout> {
        let present: Layout = rmp_serde::from_slice(&cluster.layout).expect("a layout was sent");
        let staying = cluster.members.iter().filter(|member| member.state == MemberState::Member);
        let member = |id| {
            let number = self.number_of(id);
            let joins = wanted.join.contains(&number).then(|| Member::new(id));
            let mut member = present.member(id).cloned().or(joins)?;
            for (_, weight) in wanted.weights.iter().filter(|(node, _)| *node == number) {
                member.weight = Weight::new(*weight).unwrap_or(member.weight);
            }
            for (_, zone) in wanted.zones.iter().filter(|(node, _)| *node == number) {
                member.zone = self::zone(*zone);
            }
            (!wanted.leave.contains(&number) && !self.budget.failed.contains(&number))
                .then_some(member)
        };
        let mut members: Vec<Member> = staying.filter_map(|one| member(one.id)).collect();
        // A machine is in the zone of its first node.
        let mut zones = std::collections::BTreeMap::new();
        for member in &mut members {
            if let Some(machine) = self.machine_of(self.number_of(member.id)) {
                let zone = zones.entry(machine).or_insert_with(|| member.zone.clone());
                member.zone = crate::world::on_machine(zone, Some(machine));
            }
        }
        if members == present.members() {
            return None;
        }
        let input = LayoutInput {
            lineage: cluster.lineage,
            version: cluster.next_version,
            partitions: present.partitions(),
            classes: present.classes().collect(),
            members,
        };
        // A replacement node takes over the partitions of the member that it replaces.
        let id = |number: u16| self.nodes[usize::from(number)].id;
        let inherited = match (&wanted.leave[..], &wanted.join[..]) {
            ([member], [heir]) => present.with_heir(id(*member), id(*heir)),
            _ => None,
        };
        Layout::plan(input, Some(inherited.as_ref().unwrap_or(&present))).ok()
    }

    /// Runs one round of the cleanup operator. The cluster has `seconds` left to become stable.
    pub(crate) fn settle(&mut self, seconds: u64) {
        let mut staying = self.present();
        staying.retain(|node| !self.budget.failed.contains(node));
        let epochs = staying.iter().map(|node| self.epoch_of(*node));
        let Some(newest) = epochs.max_by_key(|epoch| epoch.number).cloned() else { return };
        staying.retain(|node| !self.is_gone(&newest, *node));
        let step = self.cleanup_step(&newest);
        let standing = |node: &u16| {
            let (epoch, kept) = (self.epoch_of(*node), &self.nodes[usize::from(*node)].kept);
            let is_voting = kept.as_ref().is_some_and(|kept| kept.vote.accepted.is_some());
            let rests = epoch.is_settled() && step.is_none();
            Standing { node: *node, epoch: epoch.number, rests: rests && !is_voting }
        };
        let standings: Vec<Standing> = staying.iter().map(standing).collect();
        let checked = p10_epochs::check_settled(newest.number, &standings);
        let is_busy = self.operator_tasks.iter().any(|task| !task.is_over);
        if checked.is_ok() && !is_busy {
            return self.end_settling(&newest);
        }
        if seconds == 0 {
            return self.report(checked, None, None);
        }
        // A leaving node may keep fragments until the owners agree on their upload, which can take anti-entropy.
        if seconds == limits::SETTLE_WITHIN_S * 2 / 3
            && newest.is_resting()
            && self.plan.large.is_some()
        {
            self.anti_entropy_every(1_000);
        }
        // A copy waits for a corrupt value that no other owner has.
        if seconds < limits::SETTLE_WITHIN_S / 4 && newest.target().is_some() {
            self.rewrite_corrupt_key();
        }
        // An idle node learns of a missed epoch only with its next message. A status request causes one.
        let is_idle = standings.iter().all(|standing| standing.rests);
        let step = step.or(is_idle.then(|| Step::Move(Move::default())));
        if let Some(step) = step.filter(|_| !is_busy) {
            let node = staying[seconds as usize % staying.len()];
            self.log(None, None, || format!("cleanup operator: {step:?}"));
            self.start_task(Operator { node, step, retries: 0 }, true);
        }
        self.after(SECOND_NS, Event::Settle { seconds: seconds - 1 });
    }

    /// The manual step that a cluster in this epoch needs, if any.
    fn cleanup_step(&self, epoch: &Epoch) -> Option<Step> {
        if let Some(lost) = self.budget.failed.iter().find(|node| !self.is_gone(epoch, **node)) {
            return Some(Step::Lose { lost: *lost, anew: self.budget.is_forced, back_us: None });
        }
        // A forced recovery can start from an epoch in which a removed node is still leaving.
        let mut leaving = epoch.leaving.iter().map(|node| self.number_of(*node));
        if let Some(lost) = leaving.find(|it| epoch.lineage() > 0 && self.epochs.off.contains(it)) {
            return Some(Step::Lose { lost, anew: false, back_us: None });
        }
        if epoch.is_stuck() {
            return Some(Step::Cancel);
        }
        (epoch.has_lost_member() && epoch.is_resting()).then(|| Step::Move(Move::default()))
    }

    /// The cluster is stable in this epoch. Stops the removed nodes that have not learned of their removal.
    fn end_settling(&mut self, epoch: &Arc<Epoch>) {
        if self.exchange_every_ms > 0 {
            self.anti_entropy_every(0);
        }
        self.follow(epoch);
        for node in &epoch.gone {
            self.switch_off(self.number_of(*node));
        }
    }
}
