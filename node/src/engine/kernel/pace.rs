//! The background scheduler: throttles all background work to protect client latency.
//!
//! Background work is divided into *steps* of about equal cost, such as delivering one hint or repairing one key. A machine asks before
//! each step:
//!
//! ```text
//! if let Err(at_ns) = turn.begin_step(TaskKind::Hints, Some(owner)) {
//!     turn.wake_at(at_ns);
//!     return Progress::Waiting;
//! }
//! ```
//!
//! A step needs no completion call, so aborted work needs no cleanup. A step that moves more than a small record is
//! [charged](Scheduler::charge) extra once its size is known.
//!
//! - **Rate.** The active kinds of work share one rate limit ([`Pace`]) by [`weight`]. The rate falls when client latency rises, down to
//!   a floor that the operator sets. Work waits if its kind is paused or its peer is overloaded.
//! - **Work from peers.** The same rate limits how many steps a peer may have in flight here ([`Scheduler::credit`]).
//! - **Store maintenance.** The store runs compaction and scrubbing itself, within limits that are set here ([`Scheduler::upkeep`]).

use std::collections::{BTreeMap, BTreeSet};

use kvorum_protocol::limits::FLOOR_MIB_PER_S;
use kvorum_protocol::message::{Request, TaskKind, TaskState, Way};
use kvorum_ring::NodeId;
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{Now, Upkeep};

use crate::engine::Engine;
use crate::engine::cluster::peers::Latency;
use crate::engine::effect::Effect;
use crate::engine::planted::Planted;
use crate::limits;
use crate::peer_message::PeerMessage;

/// Identifies a task: a kind of work, and its peer if it has one.
pub(crate) type TaskName = (TaskKind, Option<NodeId>);

/// A kind's share of the rate, relative to the other active kinds. Work that restores redundancy goes first, and no kind starves.
fn weight(kind: TaskKind) -> u64 {
    match kind {
        // A copy is known to be missing.
        TaskKind::Hints | TaskKind::Refills | TaskKind::Healings | TaskKind::Mendings => 9,
        // A copy may be missing: rebalancing also replaces lost nodes.
        TaskKind::Exchanges | TaskKind::Repairs | TaskKind::Moves => 3,
        _ => 1,
    }
}

/// The rate-limiting state of one kind of work.
#[derive(Clone, Copy, Debug, Default)]
struct Lane {
    /// When its next step may begin.
    next_ns: u64,
    /// When it last requested a step.
    asked_ns: u64,
    /// While the lane waits after a large step: the step interval from which the wait was computed.
    charged_ns: Option<u64>,
}

impl Lane {
    /// Rescales the remaining wait to the current rate. One part of a large value costs thousands of steps, and the rate may change greatly
    /// during such a wait.
    fn rescale(&mut self, now: Now, interval_ns: u64) {
        let left_ns = self.next_ns.saturating_sub(now.mono_ns);
        let Some(charged_ns) = self.charged_ns.take().filter(|_| left_ns > 0) else { return };
        let left_ns = u128::from(left_ns) * u128::from(interval_ns) / u128::from(charged_ns.max(1));
        let left_ns = u64::try_from(left_ns).unwrap_or(u64::MAX);
        (self.next_ns, self.charged_ns) = (now.mono_ns.saturating_add(left_ns), Some(interval_ns));
    }
}

/// Decides when each step of background work may start.
#[derive(Clone, Debug)]
pub(crate) struct Scheduler {
    pub(crate) pace: Pace,
    planted: Option<Planted>,
    lanes: BTreeMap<TaskKind, Lane>,
    paused: BTreeSet<TaskKind>,
    /// Overloaded nodes, and until when they get no background work.
    spared: BTreeMap<NodeId, u64>,
    meters: BTreeMap<TaskName, Meter>,
    steps: BTreeMap<TaskKind, u64>,
    /// How often a request for a step was told to wait.
    waits: u64,
}

impl Scheduler {
    pub(crate) fn new(options: PaceOptions, planted: Option<Planted>) -> Scheduler {
        Scheduler {
            pace: Pace::new(options),
            planted,
            lanes: BTreeMap::new(),
            paused: BTreeSet::new(),
            spared: BTreeMap::new(),
            meters: BTreeMap::new(),
            steps: BTreeMap::new(),
            waits: 0,
        }
    }

    /// Starts a step, or returns when to ask again, in monotonic nanoseconds.
    pub(crate) fn begin(&mut self, now: Now, name: TaskName) -> Result<(), u64> {
        let (kind, peer) = name;
        let begun = self.may_begin(now, kind, peer);
        let meter = self.meters.entry(name).or_insert_with(|| Meter::new(now.mono_ns));
        meter.touch(now.mono_ns, u64::from(begun.is_ok()));
        match begun {
            Ok(()) => *self.steps.entry(kind).or_default() += 1,
            Err(_) => self.waits += 1,
        }
        // Waits are capped, because the rate may rise in the meantime.
        begun.map_err(|at_ns| at_ns.clamp(now.after_ms(1), now.after_ms(limits::LONGEST_TURN_MS)))
    }

    fn may_begin(&mut self, now: Now, kind: TaskKind, peer: Option<NodeId>) -> Result<(), u64> {
        if self.is_paused(kind) {
            return Err(now.after_ms(limits::LONGEST_TURN_MS));
        }
        if let Some(until_ns) = peer.and_then(|peer| self.spared.get(&peer)).copied()
            && until_ns > now.mono_ns
        {
            return Err(until_ns);
        }
        self.pace.check_idle(now);
        self.pace.adjust(now);
        if let Some(until_ns) = self.pace.rests_until(now) {
            return Err(until_ns);
        }
        let interval_ns = self.interval_ns(now, kind);
        let lane = self.lanes.entry(kind).or_default();
        lane.asked_ns = now.mono_ns;
        lane.rescale(now, interval_ns);
        let due_ns = lane.next_ns.max(now.mono_ns.saturating_sub(limits::STEPS_SAVED_NS));
        if due_ns > now.mono_ns {
            self.pace.fall_short();
            if Planted::TurnLost.is_armed(self.planted) {
                lane.next_ns = due_ns.saturating_add(interval_ns);
            }
            return Err(due_ns);
        }
        lane.next_ns = due_ns.saturating_add(interval_ns);
        Ok(())
    }

    /// The interval between two steps of one kind. Another kind takes its share only until its steps are paid for. Otherwise a trickle of
    /// other work would hold the total far below the floor.
    fn interval_ns(&self, now: Now, kind: TaskKind) -> u64 {
        let since_ns = now.mono_ns.saturating_sub(limits::ASKED_LATELY_MS * NS_PER_MS);
        let active = self.lanes.iter().filter(|(_, lane)| lane.asked_ns >= since_ns);
        let paid_ns = now.mono_ns.saturating_sub(limits::STEPS_SAVED_NS);
        let others = active.filter(|(other, lane)| **other != kind && lane.next_ns > paid_ns);
        let all = weight(kind) + others.map(|(other, _)| weight(*other)).sum::<u64>();
        (1_000_000_000 * all / weight(kind)).checked_div(self.pace.per_s()).unwrap_or(u64::MAX)
    }

    /// Charges the latest step of a kind for its bytes. A large step counts as several.
    pub(crate) fn charge(&mut self, now: Now, kind: TaskKind, bytes: usize) {
        let more = bytes as u64 / limits::STEP_BYTES;
        let interval_ns = self.interval_ns(now, kind);
        if let Some(lane) = self.lanes.get_mut(&kind).filter(|_| more > 0) {
            lane.rescale(now, interval_ns);
            lane.charged_ns = Some(interval_ns);
            lane.next_ns = lane.next_ns.saturating_add(interval_ns.saturating_mul(more));
        }
    }

    /// How many steps a peer may have in flight here, up to `most`. `brings` signals demand from the peer, which lets the rate rise.
    pub(crate) fn credit(&mut self, now: Now, most: u32, brings: bool) -> u32 {
        if brings {
            self.pace.fall_short();
        }
        self.pace.check_idle(now);
        let by_pace = match self.pace.rests_until(now) {
            Some(_) => 1,
            None => (self.pace.per_s() / limits::CREDIT_SHARE).max(1),
        };
        by_pace.min(most.into()) as u32
    }

    /// Suspends background work towards an overloaded node.
    pub(crate) fn spare(&mut self, now: Now, node: NodeId, for_ms: u32) {
        self.spared.retain(|_, until_ns| *until_ns > now.mono_ns);
        self.spared.insert(node, now.after_ms(for_ms.into()));
    }

    /// Pauses a kind of work, or resumes it.
    pub(crate) fn pause(&mut self, kind: TaskKind, paused: bool) {
        if paused {
            self.paused.insert(kind);
        } else {
            self.paused.remove(&kind);
        }
    }

    pub(crate) fn is_paused(&self, kind: TaskKind) -> bool {
        self.paused.contains(&kind)
    }

    pub(crate) fn waits(&self) -> u64 {
        self.waits
    }

    /// The number of steps of this kind since the engine started.
    pub(crate) fn steps(&self, kind: TaskKind) -> u64 {
        self.steps.get(&kind).copied().unwrap_or(0)
    }

    /// The progress of all tasks, by kind and peer. An idle kind is listed once. `waiting` gives the tasks that are blocked by a node that
    /// is down, each with its completed and total work.
    pub(crate) fn tasks(
        &self,
        now: Now,
        waiting: impl Iterator<Item = (TaskName, u64, u64)>,
    ) -> Vec<TaskFigures> {
        let waiting = waiting.map(|((kind, peer), done, total)| {
            let state = if self.is_paused(kind) { TaskState::Paused } else { TaskState::Waiting };
            let reading = Reading { done, total, ..Reading::default() };
            TaskFigures { kind, peer, state, reading }
        });
        let mut tasks: Vec<TaskFigures> = waiting.collect();
        let is_new = |name: &TaskName| !tasks.iter().any(|task| (task.kind, task.peer) == *name);
        let running = self.meters.iter().filter(|(_, meter)| meter.runs(now.mono_ns));
        let running: Vec<TaskFigures> = running
            .filter(|(name, _)| is_new(name))
            .map(|((kind, peer), meter)| {
                let state = match self.is_paused(*kind) {
                    true => TaskState::Paused,
                    false if self.pace.is_yielding(now) => TaskState::Yielding,
                    false => TaskState::Running,
                };
                TaskFigures { kind: *kind, peer: *peer, state, reading: meter.read(now.mono_ns) }
            })
            .collect();
        tasks.extend(running);
        for kind in TaskKind::ALL {
            if !tasks.iter().any(|task| task.kind == kind) {
                let state = if self.is_paused(kind) { TaskState::Paused } else { TaskState::Idle };
                let reading = Reading::default();
                tasks.push(TaskFigures { kind, peer: None, state, reading });
            }
        }
        tasks.sort_by_key(|task| (task.kind, task.peer));
        tasks
    }

    /// Notes the progress of a task, in its own unit.
    pub(crate) fn reach(&mut self, now: Now, name: TaskName, done: u64, total: u64) {
        let meter = self.meters.entry(name).or_insert_with(|| Meter::new(now.mono_ns));
        meter.touch(now.mono_ns, 0);
        meter.reach(done, total);
    }

    /// The store's current limits for compaction and scrubbing.
    ///
    /// Scrubbing slows down while background work is throttled for clients. Compaction does not: client writes cause it, and deferring it
    /// would fill the disk.
    pub(crate) fn upkeep(&self, now: Now) -> Upkeep {
        let scrub_percent = match self.is_paused(TaskKind::Scrubs) {
            true => 0,
            false if self.pace.is_yielding(now) => limits::YIELDING_SCRUB_PERCENT,
            false => 100,
        };
        Upkeep { compacts: !self.is_paused(TaskKind::Compactions), scrub_percent }
    }

    /// When [`Scheduler::upkeep`] will stop returning `upkeep`.
    pub(crate) fn upkeep_until_ns(&self, upkeep: Upkeep) -> Option<u64> {
        let is_slow = upkeep.scrub_percent == limits::YIELDING_SCRUB_PERCENT;
        self.pace.yields_until_ns().filter(|_| is_slow)
    }
}

/// Work that clients wait for. Its latency, tracked per kind, controls the background rate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Foreground {
    /// A read that is coordinated here.
    Read,
    /// A write that is coordinated here.
    Write,
    /// A replica write for another coordinator.
    Copy,
}

impl Foreground {
    pub(crate) fn of_request(request: &Request) -> Option<Foreground> {
        match request {
            Request::Get(_) => Some(Foreground::Read),
            Request::Put(_) | Request::Delete(_) | Request::Update(_) => Some(Foreground::Write),
            _ => None,
        }
    }

    pub(crate) fn of_message(message: &PeerMessage) -> Option<Foreground> {
        match message {
            PeerMessage::Replicate { way: Way::Write, .. } | PeerMessage::Accept { .. } => {
                Some(Foreground::Copy)
            }
            _ => None,
        }
    }
}

/// Settings of the background rate limit. The defaults are for production; [`PaceOptions::small`] is for simulations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PaceOptions {
    /// The floor: the minimum rate, in steps per second.
    pub least_per_s: u64,
    /// The initial rate.
    pub first_per_s: u64,
    /// The maximum rate, unless the floor is higher.
    pub most_per_s: u64,
    /// Milliseconds between *rests*: pauses of all background work in which baseline latency is measured. 0 disables them.
    pub rest_every_ms: u64,
    /// The duration of a rest, in milliseconds.
    pub rest_ms: u64,
    /// The interval between rate adjustments, in milliseconds.
    pub look_ms: u64,
    /// The number of baseline samples that a kind of request needs before its latency affects the rate.
    pub samples: u32,
    /// Milliseconds without client work after which the maximum rate applies. 0 disables this.
    pub idle_ms: u64,
}

impl Default for PaceOptions {
    fn default() -> PaceOptions {
        PaceOptions {
            least_per_s: limits::STEPS_LEAST_PER_S,
            first_per_s: limits::STEPS_FIRST_PER_S,
            most_per_s: limits::STEPS_MOST_PER_S,
            rest_every_ms: limits::REST_EVERY_MS,
            rest_ms: limits::REST_MS,
            look_ms: limits::LOOK_MS,
            samples: limits::LATENCY_SAMPLES,
            idle_ms: limits::PACE_IDLE_MS,
        }
    }
}

impl PaceOptions {
    /// Settings for simulations: a few keys are enough to hit the rate limit, and a few slow requests lower it.
    pub fn small() -> PaceOptions {
        PaceOptions {
            least_per_s: 20,
            first_per_s: 40,
            most_per_s: 400,
            rest_every_ms: 200,
            rest_ms: 40,
            look_ms: 20,
            samples: 4,
            idle_ms: 0,
        }
    }

    /// Settings for tests: practically no rate limit, and no rests.
    pub fn unfelt() -> PaceOptions {
        let most_per_s = 1_000_000_000;
        let (least_per_s, first_per_s) = (most_per_s, most_per_s);
        PaceOptions {
            least_per_s,
            first_per_s,
            most_per_s,
            rest_every_ms: 0,
            ..PaceOptions::default()
        }
    }
}

/// The adaptive rate limit for background steps.
///
/// The rate is adjusted several times a second. It is halved if more than 5% of requests were clearly slower than the baseline. Otherwise
/// it rises if there is demand, by about a factor of two per second.
///
/// A node without client work uses the maximum rate. The adjusted rate is kept meanwhile, and applies again after the first request.
///
/// The baseline is measured during *rests*: every few seconds, all background work pauses briefly. Rests start by the wall clock, so that
/// they coincide on all nodes. They end by the monotonic clock, so that a stopped wall clock blocks no work.
///
/// Backing off on measured delay is from LEDBAT (RFC 6817). The rests are from BBR.
#[derive(Clone, Debug)]
pub(crate) struct Pace {
    options: PaceOptions,
    per_s: u64,
    /// When client work last completed, and whether that was long ago.
    served_ns: u64,
    is_idle: bool,
    /// How often the rate was lowered, and when high latency last called for that.
    yields: u64,
    yielded_ns: Option<u64>,
    /// Baseline latencies, indexed by [`Foreground`].
    baseline: [Latency; 3],
    /// The latency above which a request counts as late, per kind. `None` until there are enough baseline samples.
    longest_us: [Option<u64>; 3],
    /// Requests since the last adjustment: those with a baseline, the late ones among them, and those without a baseline.
    evaluated: u32,
    late: u32,
    unknown: u32,
    adjusted_ns: u64,
    /// Demand has exceeded the rate since the last adjustment.
    is_short: bool,
    /// The current or last rest, and when the next may begin.
    rest_from_ns: u64,
    rest_until_ns: u64,
    next_rest_ns: u64,
}

impl Pace {
    pub(crate) fn new(options: PaceOptions) -> Pace {
        Pace {
            options,
            per_s: options.first_per_s.max(options.least_per_s),
            served_ns: 0,
            is_idle: false,
            yields: 0,
            yielded_ns: None,
            baseline: Default::default(),
            longest_us: [None; 3],
            evaluated: 0,
            late: 0,
            unknown: 0,
            adjusted_ns: 0,
            is_short: false,
            rest_from_ns: 0,
            rest_until_ns: 0,
            next_rest_ns: 0,
        }
    }

    /// The current rate limit, in steps per second.
    pub(crate) fn per_s(&self) -> u64 {
        if self.is_idle { self.most_per_s() } else { self.per_s }
    }

    fn most_per_s(&self) -> u64 {
        self.options.most_per_s.max(self.options.least_per_s)
    }

    pub(crate) fn floor_bytes_per_s(&self) -> u64 {
        self.options.least_per_s.saturating_mul(limits::STEP_BYTES)
    }

    /// Sets the floor, to the nearest allowed value. The rate restarts from a lowered floor, so that clients are relieved at once.
    pub(crate) fn set_floor(&mut self, bytes_per_s: u64) {
        let (least, most) = FLOOR_MIB_PER_S.into_inner();
        let floor = bytes_per_s.clamp(least << 20, most << 20).div_ceil(limits::STEP_BYTES);
        self.per_s = if floor < self.options.least_per_s { floor } else { self.per_s.max(floor) };
        self.options.least_per_s = floor;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle
    }

    pub(crate) fn check_idle(&mut self, now: Now) {
        let quiet_ms = now.mono_ns.saturating_sub(self.served_ns) / NS_PER_MS;
        self.is_idle = self.options.idle_ms > 0 && quiet_ms >= self.options.idle_ms;
    }

    /// How often the rate was lowered.
    pub(crate) fn yields(&self) -> u64 {
        self.yields
    }

    /// Whether client latency was recently high enough to lower the rate.
    pub(crate) fn is_yielding(&self, now: Now) -> bool {
        self.yields_until_ns().is_some_and(|until_ns| now.mono_ns < until_ns)
    }

    /// Until when [`Pace::is_yielding`] holds.
    pub(crate) fn yields_until_ns(&self) -> Option<u64> {
        self.yielded_ns.map(|yielded_ns| yielded_ns.saturating_add(limits::YIELDING_MS * NS_PER_MS))
    }

    /// Records that demand exceeds the rate.
    pub(crate) fn fall_short(&mut self) {
        self.is_short = true;
    }

    /// Starts a rest if one is due. During a rest, returns its end in monotonic nanoseconds.
    pub(crate) fn rests_until(&mut self, now: Now) -> Option<u64> {
        let PaceOptions { rest_every_ms, rest_ms, .. } = self.options;
        // Without client work there is no baseline to measure.
        let into_ms = now.wall_ms.checked_rem(rest_every_ms).filter(|_| !self.is_idle)?;
        if into_ms < rest_ms && now.mono_ns >= self.next_rest_ns {
            self.rest_from_ns = now.mono_ns;
            self.rest_until_ns = now.after_ms(rest_ms - into_ms);
            self.next_rest_ns = now.after_ms(rest_every_ms / 2);
        }
        (now.mono_ns < self.rest_until_ns).then_some(self.rest_until_ns)
    }

    /// Records the latency of a foreground request.
    pub(crate) fn note(&mut self, now: Now, what: Foreground, began_ns: u64) {
        (self.served_ns, self.is_idle) = (now.mono_ns, false);
        let took_ns = now.mono_ns.saturating_sub(began_ns);
        if self.rests_until(now).is_some() {
            // Steps that were in flight when the rest began still delay the first requests.
            let settled_ns = self.rest_from_ns + self.options.rest_ms * NS_PER_MS / 5;
            if began_ns >= settled_ns {
                self.baseline[what as usize].note(took_ns);
            }
            return;
        }
        match self.longest_us[what as usize] {
            Some(longest_us) => {
                self.evaluated += 1;
                self.late += u32::from(took_ns / 1_000 > longest_us);
            }
            None => self.unknown += 1,
        }
        self.adjust(now);
    }

    /// Adjusts the rate if an adjustment is due.
    fn adjust(&mut self, now: Now) {
        let passed_ms = now.mono_ns.saturating_sub(self.adjusted_ns) / NS_PER_MS;
        let is_few = (1..self.options.samples / 2).contains(&self.evaluated);
        if passed_ms < self.options.look_ms || is_few && passed_ms < 10 * self.options.look_ms {
            return;
        }
        if self.late * 20 > self.evaluated {
            let floor = self.options.least_per_s;
            self.yields += u64::from(self.per_s > floor);
            self.yielded_ns = Some(now.mono_ns);
            self.per_s = (self.per_s / 2).max(floor);
        } else if self.is_short && self.unknown < self.options.samples {
            let more = self.per_s * passed_ms.min(1_000) / 1_000;
            self.per_s = (self.per_s + more).min(self.most_per_s());
        }
        for (longest_us, baseline) in self.longest_us.iter_mut().zip(&self.baseline) {
            let baseline_us = baseline.p95_us_of(self.options.samples);
            // The histogram already rounds up by up to 25%, so this allows roughly 25% to 55% over the true p95, plus a fixed margin.
            *longest_us =
                baseline_us.map(|baseline_us| baseline_us + baseline_us / 4 + limits::UNFELT_US);
        }
        (self.evaluated, self.late, self.unknown, self.is_short) = (0, 0, 0, false);
        self.adjusted_ns = now.mono_ns;
    }
}

/// The progress and rate of one task. A task counts as ended after `TASK_MEMORY_MS` without activity.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Meter {
    began_ns: u64,
    asked_ns: u64,
    steps: u64,
    /// The current measurement window's step count and start, and the previous window's rate.
    recent: u64,
    span_ns: u64,
    per_s: Option<u64>,
    /// The value of `done` in the task's first progress report.
    before: Option<u64>,
    done: u64,
    total: u64,
}

/// The progress and rate of a task.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Reading {
    /// Completed work, in the task's own unit.
    pub done: u64,
    /// The part of `done` that was completed before this run of the task.
    pub before: u64,
    /// Total work; 0 if unknown.
    pub total: u64,
    /// The number of steps since the task started.
    pub steps: u64,
    /// The recent rate, in steps per second.
    pub per_s: u64,
    /// How long it has been running, in milliseconds.
    pub running_ms: u64,
}

/// A task of background work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TaskFigures {
    /// The kind of work.
    pub kind: TaskKind,
    /// Its peer, if it has one.
    pub peer: Option<NodeId>,
    /// Its current state.
    pub state: TaskState,
    /// Its progress.
    pub reading: Reading,
}

impl Reading {
    /// The estimated time until it is done, in milliseconds. A task starts slowly, so there is none before 5 % of it or ten seconds.
    pub fn left_ms(&self) -> Option<u64> {
        let left = self.total.checked_sub(self.done).filter(|_| self.total > 0)?;
        let left_ms = u128::from(self.running_ms) * u128::from(left);
        let done = self.done.saturating_sub(self.before);
        if done < left / 19 && self.running_ms < 10_000 {
            return None;
        }
        left_ms.checked_div(done.into()).and_then(|left_ms| u64::try_from(left_ms).ok())
    }
}

impl Meter {
    pub(crate) fn new(now_ns: u64) -> Meter {
        Meter {
            began_ns: now_ns,
            asked_ns: now_ns,
            steps: 0,
            recent: 0,
            span_ns: now_ns,
            per_s: None,
            before: None,
            done: 0,
            total: 0,
        }
    }

    pub(crate) fn runs(&self, now_ns: u64) -> bool {
        now_ns.saturating_sub(self.asked_ns) < limits::TASK_MEMORY_MS * NS_PER_MS
    }

    /// Marks the task as active, and counts the steps that it has started.
    pub(crate) fn touch(&mut self, now_ns: u64, steps: u64) {
        if !self.runs(now_ns) {
            *self = Meter::new(now_ns);
        }
        if now_ns.saturating_sub(self.span_ns) >= limits::RATE_MS * NS_PER_MS {
            self.per_s = Some(rate(self.recent, now_ns - self.span_ns));
            (self.recent, self.span_ns) = (0, now_ns);
        }
        self.asked_ns = now_ns;
        self.steps += steps;
        self.recent += steps;
    }

    /// Records the task's progress.
    pub(crate) fn reach(&mut self, done: u64, total: u64) {
        self.before.get_or_insert(done);
        (self.done, self.total) = (done, total);
    }

    pub(crate) fn read(&self, now_ns: u64) -> Reading {
        let span_ns = now_ns.saturating_sub(self.span_ns);
        Reading {
            done: self.done,
            before: self.before.unwrap_or(0),
            total: self.total,
            steps: self.steps,
            per_s: self.per_s.unwrap_or_else(|| rate(self.recent, span_ns)),
            running_ms: now_ns.saturating_sub(self.began_ns) / NS_PER_MS,
        }
    }
}

/// Steps per second.
fn rate(steps: u64, in_ns: u64) -> u64 {
    let per_s = u128::from(steps) * 1_000_000_000 / u128::from(in_ns.max(1_000_000));
    u64::try_from(per_s).unwrap_or(u64::MAX)
}

impl Engine {
    /// The store's current limits for compaction and scrubbing.
    pub fn upkeep(&self) -> Upkeep {
        self.upkeep
    }

    /// Pauses a kind of background work, or resumes it.
    pub(crate) fn pause(&mut self, now: Now, kind: TaskKind, paused: bool) {
        self.scheduler.pause(kind, paused);
        match kind {
            TaskKind::Hints => {
                self.peers.all_up().into_iter().for_each(|target| self.deliver_hints(now, target));
            }
            TaskKind::Exchanges => self.anti_entropy.pause(paused),
            TaskKind::Reclaims => self.tombstone_gc.pause(now, paused),
            _ => {}
        }
    }

    /// Sends the store its limits if they have changed.
    pub(crate) fn update_store_limits(&mut self, now: Now) {
        let mut upkeep = self.scheduler.upkeep(now);
        // A node that hands over all of its records would only rewrite those that it removes next.
        upkeep.compacts &=
            self.view.epoch.former().is_none() || self.view.layout().member(self.me).is_some();
        if std::mem::replace(&mut self.upkeep, upkeep) != upkeep {
            self.effects.push_back(Effect::KeepUp(upkeep));
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::TaskKind;
    use kvorum_store::Now;
    use kvorum_store::clock::NS_PER_MS;

    use super::{Foreground, Meter, Pace, PaceOptions, Reading, Scheduler};
    use crate::limits;

    #[test]
    fn a_task_tells_its_rate_and_when_it_will_be_done() {
        let mut meter = Meter::new(0);
        meter.reach(500, 4_000);
        for ms in 1..=10_000 {
            meter.touch(ms * NS_PER_MS, 2);
        }
        meter.reach(1_500, 4_000);
        let reading = meter.read(10_000 * NS_PER_MS);
        assert_eq!(reading.steps, 20_000);
        assert!((1_900..=2_100).contains(&reading.per_s), "{reading:?}");
        assert_eq!(reading.left_ms(), Some(25_000));
        assert_eq!(Reading::default().left_ms(), None);
        let early = |running_ms| Reading { done: 1, total: 101, running_ms, ..Reading::default() };
        assert_eq!([early(900).left_ms(), early(10_000).left_ms()], [None, Some(1_000_000)]);
    }

    #[test]
    fn a_task_that_asked_for_nothing_lately_has_ended() {
        let mut meter = Meter::new(0);
        meter.touch(0, 5);
        let later_ns = limits::TASK_MEMORY_MS * NS_PER_MS;
        assert!(meter.runs(later_ns - 1) && !meter.runs(later_ns));
        meter.touch(later_ns, 1);
        assert_eq!(meter.read(later_ns).steps, 1);
    }

    /// Requests per millisecond.
    const REQUESTS: u64 = 5;

    /// A model of a node: its requests take longer the more background work it does.
    struct Node {
        now: Now,
        pace: Pace,
        /// The request latency without background work.
        baseline_us: u64,
        /// The background rate at which that latency doubles.
        feels_per_s: u64,
        /// Whether its wall clock advances.
        has_clock: bool,
    }

    impl Node {
        fn new(baseline_us: u64) -> Node {
            let now = Now { mono_ns: 0, wall_ms: 1_700_000_001_234 };
            let pace = Pace::new(PaceOptions::default());
            Node { now, pace, baseline_us, feels_per_s: 8_000, has_clock: true }
        }

        /// Runs with unlimited background demand. Returns the mean steps per second, and the p99 request latency in microseconds.
        fn run(&mut self, for_ms: u64) -> (u64, u64) {
            let (mut steps, mut took_us) = (0, Vec::new());
            for _ in 0..for_ms {
                self.now.mono_ns += NS_PER_MS;
                self.now.wall_ms += u64::from(self.has_clock);
                let is_resting = self.pace.rests_until(self.now).is_some();
                let per_s = if is_resting { 0 } else { self.pace.per_s() };
                self.pace.fall_short();
                steps += per_s;
                for number in 0..REQUESTS {
                    // Latencies vary even without background work.
                    let own_us = self.baseline_us + self.baseline_us * number / REQUESTS / 2;
                    let us = own_us + own_us * per_s / self.feels_per_s;
                    took_us.push(us);
                    let began_ns = self.now.mono_ns.saturating_sub(us * 1_000);
                    self.pace.note(self.now, Foreground::Write, began_ns);
                }
            }
            took_us.sort_unstable();
            (steps / for_ms, took_us[took_us.len() * 99 / 100])
        }
    }

    #[test]
    fn requests_take_less_than_twice_as_long_and_background_work_gets_what_they_leave() {
        let mut node = Node::new(3_000);
        node.run(20_000);
        let (per_s, p99_us) = node.run(60_000);
        assert!(per_s > 2_000, "{per_s} steps a second");
        assert!(p99_us < 2 * 4_200, "{p99_us} us");
        assert!(node.pace.yields() > 0 && node.pace.is_yielding(node.now));
    }

    #[test]
    fn a_scrub_goes_slowly_while_the_pace_falls_and_never_ends_for_it() {
        let mut node = Node::new(3_000);
        let mut tasks = Scheduler::new(PaceOptions::default(), None);
        assert_eq!(tasks.upkeep(node.now).scrub_percent, 100);
        node.feels_per_s = 1;
        node.run(20_000);
        tasks.pace = node.pace;
        assert_eq!(tasks.upkeep(node.now).scrub_percent, 25);
        node.now.mono_ns = tasks.pace.yields_until_ns().expect("it fell");
        assert_eq!(tasks.upkeep(node.now).scrub_percent, 100);
    }

    #[test]
    fn a_large_step_is_paid_off_as_fast_as_the_pace_rises() {
        let took_ms = |most_per_s| {
            let options = PaceOptions { most_per_s, ..PaceOptions::default() };
            let (mut tasks, mut now) = (Scheduler::new(options, None), Now::default());
            for _ in 0..9 {
                while let Err(at_ns) = tasks.begin(now, (TaskKind::Mendings, None)) {
                    now = Now { mono_ns: at_ns, wall_ms: at_ns / NS_PER_MS };
                }
                tasks.charge(now, TaskKind::Mendings, 64 << 20);
            }
            now.mono_ns / NS_PER_MS
        };
        let (rising_ms, steady_ms) = (took_ms(limits::STEPS_MOST_PER_S), took_ms(1_024));
        assert!(rising_ms < 7_000 && steady_ms > 63_000, "{rising_ms} and {steady_ms} ms");
    }

    fn at(ms: u64) -> Now {
        Now { mono_ns: ms * NS_PER_MS, wall_ms: ms }
    }

    /// Runs for 10 s at the default floor. Each kind wants a step of the given bytes every so many milliseconds. Returns KiB per second.
    fn shares<const N: usize>(work: [(TaskKind, usize, u64); N]) -> [usize; N] {
        let options = PaceOptions { most_per_s: 0, rest_every_ms: 0, ..PaceOptions::default() };
        let (mut tasks, mut moved) = (Scheduler::new(options, None), [0; N]);
        for ms in 0..10_000_u64 {
            for ((kind, bytes, every_ms), moved) in work.into_iter().zip(&mut moved) {
                if ms.is_multiple_of(every_ms) && tasks.begin(at(ms), (kind, None)).is_ok() {
                    tasks.charge(at(ms), kind, bytes);
                    *moved += bytes;
                }
            }
        }
        moved.map(|bytes| bytes / 10 / 1_024)
    }

    /// The largest page that costs 16 steps.
    const PAGE: usize = 16 * limits::STEP_BYTES as usize - 1;

    #[test]
    fn only_a_node_with_client_work_rests() {
        let mut tasks = Scheduler::new(PaceOptions::default(), None);
        let now = at(limits::REST_EVERY_MS);
        assert_eq!(tasks.begin(now, (TaskKind::Moves, None)), Ok(()));
        tasks.pace.note(now, Foreground::Read, now.mono_ns);
        assert_eq!(tasks.begin(now, (TaskKind::Moves, None)), Err(now.after_ms(limits::REST_MS)));
    }

    #[test]
    fn work_that_restores_redundancy_goes_first_and_nothing_starves() {
        for first in [TaskKind::Refills, TaskKind::Mendings, TaskKind::Hints, TaskKind::Healings] {
            let got =
                shares([TaskKind::Reclaims, TaskKind::Moves, first].map(|kind| (kind, PAGE, 1)));
            for (kib, weight) in got.into_iter().zip([1, 3, 9]) {
                assert!(kib.abs_diff(8_192 * weight / 13) < 100, "{first:?}: {got:?}");
            }
        }
    }

    #[test]
    fn a_share_that_is_not_used_goes_to_other_work() {
        let [_, kib] = shares([(TaskKind::Hints, 100, 200), (TaskKind::Moves, PAGE, 1)]);
        assert!((7_800..8_300).contains(&kib), "{kib} KiB a second");
    }

    #[test]
    fn a_new_floor_applies_at_once_and_holds_however_slow_requests_are() {
        let mut node = Node::new(1_000);
        node.feels_per_s = 1;
        node.run(20_000);
        assert_eq!((node.pace.floor_bytes_per_s(), node.pace.per_s()), (8 << 20, 1_024));
        for (bytes_per_s, per_s) in
            [(64 << 20, 8_192), (u64::MAX, 131_072), (2 << 20, 256), (0, 128)]
        {
            node.pace.set_floor(bytes_per_s);
            assert_eq!(node.pace.per_s(), per_s);
            node.run(5_000);
            assert_eq!(node.pace.per_s(), per_s);
        }
    }

    #[test]
    fn a_node_without_clients_uses_the_top_rate_until_they_return() {
        let mut tasks = Scheduler::new(PaceOptions::default(), None);
        let (first, most) = (limits::STEPS_FIRST_PER_S, limits::STEPS_MOST_PER_S);
        tasks.pace.note(at(1_000), Foreground::Read, at(999).mono_ns);
        for (ms, per_s) in [(1_499, first), (1_500, most)] {
            assert_eq!(tasks.begin(at(ms), (TaskKind::Moves, None)), Ok(()));
            assert_eq!(tasks.pace.per_s(), per_s);
        }
        tasks.pace.note(at(2_000), Foreground::Copy, at(1_999).mono_ns);
        assert_eq!(tasks.pace.per_s(), first);
        // A node that only receives begins no steps.
        assert_eq!(u64::from(tasks.credit(at(2_500), u32::MAX, true)), most / limits::CREDIT_SHARE);
    }

    #[test]
    fn where_nobody_feels_it_background_work_gets_all() {
        let mut node = Node::new(3_000);
        node.feels_per_s = u64::MAX;
        node.run(20_000);
        assert_eq!(node.pace.per_s(), PaceOptions::default().most_per_s);
        assert_eq!(node.pace.yields(), 0);
    }

    #[test]
    fn requests_that_take_longer_by_themselves_hold_it_back_for_a_while_only() {
        let mut node = Node::new(1_000);
        node.run(20_000);
        node.baseline_us = 8_000;
        let (per_s, _) = node.run(3_000);
        assert!(per_s < 2_000, "{per_s} steps a second, before it is known that this is calm");
        node.run(60_000);
        let (per_s, _) = node.run(20_000);
        assert!(per_s > 2_000, "{per_s} steps a second after that");
    }

    #[test]
    fn there_is_a_floor_and_a_clock_that_stands_still_ends_nothing() {
        let mut node = Node::new(1_000);
        (node.feels_per_s, node.has_clock) = (1, false);
        node.now.wall_ms = 1_700_000_000_000;
        let (per_s, _) = node.run(30_000);
        let floor = PaceOptions::default().least_per_s;
        assert!(per_s >= floor * 8 / 10, "{per_s} steps a second");
    }
}
