//! Exhaustive fault injection into a tombstone GC round, on the real engine and store.
//!
//! Three owners store a value and its delete, and a round removes the tombstone. One message with a record is delayed until any later
//! moment, or lost. At any moment a client writes again or retries the first write, or an owner crashes and loses its unsynced data. In
//! every reachable state:
//!
//! - no read returns the deleted value (P8; bugs 9 and 52);
//! - no acknowledged write is lost (P1; bug 10).
//!
//! The delayed message goes to the second owner; the third is symmetric. It is lost if either end crashes. All other messages arrive in
//! order. Unlike in `orders.rs`, states are not deduplicated, because rounds use sequence numbers that depend on the whole history.

use kvorum_node::engine::{EngineOptions, PaceOptions};
use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::message::{Put, Request, Response};
use kvorum_protocol::{Key, Replaces, VersionSet};

use crate::cluster::{Cluster, Flight, Settings, key};

/// The step by which time advances.
const TICK_MS: u64 = 500;
/// The grace period. It covers a request and its retries.
const REST_MS: u64 = 1_000;
/// Enough ticks for an aborted round and the round after it.
const TICKS: usize = 24;

/// A possible next event. Owners are identified by their index in the preference list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    /// The oldest message arrives. If there is none, the delete starts, or time advances until a message is sent.
    Proceed,
    /// The oldest message, which carries a record, is delayed.
    Delay,
    /// The late message arrives.
    Arrive,
    /// A client writes a new value.
    Write { owner: usize },
    /// The first write is retried.
    Repeat { owner: usize },
    /// An owner crashes and starts again.
    Crash { owner: usize },
}

/// What may disturb a round besides a late message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Disturbance {
    /// A client writes again, or retries the first write.
    Client,
    /// An owner crashes and restarts.
    Crash,
}

/// Statistics of a search.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Seen {
    moments: usize,
    courses: usize,
    /// The runs that ended with no record of the key on any owner.
    collected: usize,
}

#[derive(Clone)]
struct Course {
    cluster: Cluster,
    key: Key,
    owners: Vec<usize>,
    first: Put,
    repeated_until_ns: u64,
    /// The requests of the delete and of the new write.
    delete: Option<u64>,
    write: Option<u64>,
    may_delay: bool,
    late: Option<Flight>,
    disturbance: Option<Disturbance>,
    ticks: usize,
}

impl Course {
    fn new(settings: Settings, disturbance: Disturbance) -> Course {
        let mut cluster = Cluster::with(3, settings);
        let key = key("k");
        let owners = cluster.owners(&key);
        let mut first = cluster.put_request(&key, "old", Replaces::Latest);
        first.options.deadline_ms = REST_MS as u32;
        cluster.ask(owners[0], Request::Put(first.clone()));
        let repeated_until_ns = cluster.now.after_ms(REST_MS);
        Course {
            cluster,
            key,
            owners,
            first,
            repeated_until_ns,
            delete: None,
            write: None,
            may_delay: true,
            late: None,
            disturbance: Some(disturbance),
            ticks: 0,
        }
    }

    fn steps(&self, is_collected: bool) -> Vec<Step> {
        let is_moving = !self.cluster.in_flight.is_empty();
        let mut steps = Vec::new();
        if is_moving || (self.ticks < TICKS && !is_collected) {
            steps.push(Step::Proceed);
        }
        // The second and third owners are symmetric, so only messages to the second are delayed.
        let brings_record = |flight: &Flight| {
            flight.to == self.owners[1] && matches!(flight.message, PeerMessage::Replicate { .. })
        };
        if self.may_delay && self.cluster.in_flight.first().is_some_and(brings_record) {
            steps.push(Step::Delay);
        }
        if self.late.is_some() {
            steps.push(Step::Arrive);
        }
        if self.delete.is_none() || (is_collected && self.late.is_none()) {
            return steps;
        }
        match self.disturbance {
            Some(Disturbance::Client) => {
                steps.extend((0..2).map(|owner| Step::Write { owner }));
                if self.cluster.now.mono_ns < self.repeated_until_ns {
                    steps.push(Step::Repeat { owner: 1 });
                }
            }
            Some(Disturbance::Crash) => steps.extend((0..2).map(|owner| Step::Crash { owner })),
            None => {}
        }
        steps
    }

    fn take(&mut self, step: Step) {
        match step {
            Step::Proceed => return self.proceed(),
            Step::Delay => {
                self.may_delay = false;
                self.late = Some(self.cluster.in_flight.remove(0));
                return;
            }
            Step::Arrive => {
                let late = self.late.take().expect("it is under way");
                self.cluster.in_flight.insert(0, late);
                return self.proceed();
            }
            Step::Write { owner } => {
                let mut put = self.cluster.put_request(&self.key, "new", Replaces::Latest);
                put.options.deadline_ms = REST_MS as u32;
                self.write = Some(self.cluster.ask(self.owners[owner], Request::Put(put)));
            }
            Step::Repeat { owner } => {
                let mut again = self.first.clone();
                again.options.retry = true;
                self.cluster.ask(self.owners[owner], Request::Put(again));
            }
            Step::Crash { owner } => {
                let owner = self.owners[owner];
                // Messages to and from the owner are lost with its connections.
                let is_lost = |flight: &Flight| flight.to == owner || flight.from == owner;
                self.late.take_if(|late| is_lost(late));
                self.cluster.in_flight.retain(|flight| !is_lost(flight));
                self.cluster.kill(owner);
                self.cluster.restart(owner);
            }
        }
        self.disturbance = None;
    }

    /// Syncs the previous step's writes only now, so that a crash in between can lose them.
    fn proceed(&mut self) {
        self.cluster.sync_all();
        if !self.cluster.in_flight.is_empty() {
            return self.cluster.deliver(0);
        }
        if self.delete.is_none() {
            let mut delete = self.cluster.delete_request(&self.key, Replaces::Latest);
            delete.options.deadline_ms = REST_MS as u32;
            self.delete = Some(self.cluster.ask(self.owners[0], Request::Delete(delete)));
            return;
        }
        while self.cluster.in_flight.is_empty() && self.ticks < TICKS {
            self.cluster.wait_ms(TICK_MS);
            self.cluster.sync_all();
            self.ticks += 1;
        }
    }

    fn violation(&self, held: &[Option<VersionSet>]) -> Option<String> {
        let mut all = VersionSet::empty();
        for held in held.iter().flatten() {
            all.merge_into(held);
        }
        let shows = |value: &str| all.values().any(|(_, version)| version.value == value);
        let is_done = |request: Option<u64>| {
            let reply = request.and_then(|request| self.cluster.reply(request));
            matches!(reply, Some(Response::Put(_)))
        };
        if is_done(self.delete) && shows("old") {
            return Some("P8: what was deleted is back".to_owned());
        }
        (is_done(self.write) && !shows("new"))
            .then(|| "P1: an acknowledged write is lost".to_owned())
    }

    /// Explores every continuation of this run.
    fn follow(mut self, seen: &mut Seen, taken: &mut Vec<Step>) -> Result<(), String> {
        loop {
            seen.moments += 1;
            let held = self.cluster.holdings(&self.key);
            if let Some(violation) = self.violation(&held) {
                return Err(format!("{violation}, after {taken:?}"));
            }
            let is_quiet = self.delete.is_some() && self.cluster.in_flight.is_empty();
            let is_collected = is_quiet && held.iter().all(Option::is_none);
            match self.steps(is_collected)[..] {
                [] => {
                    seen.courses += 1;
                    seen.collected += usize::from(is_collected);
                    return Ok(());
                }
                [step] => {
                    taken.push(step);
                    self.take(step);
                }
                ref steps => {
                    let depth = taken.len();
                    self.cluster.freeze();
                    for step in steps {
                        let mut next = self.clone();
                        next.cluster.thaw();
                        taken.push(*step);
                        next.take(*step);
                        next.follow(seen, taken)?;
                        taken.truncate(depth);
                    }
                    return Ok(());
                }
            }
        }
    }
}

/// Explores every run with this disturbance. Returns the search statistics, or the trace of the first violation.
pub(crate) fn explore(disturbance: Disturbance, engine: EngineOptions) -> Result<Seen, String> {
    let engine = EngineOptions {
        gc_every_ms: TICK_MS,
        gc_rest_ms: REST_MS,
        pace: PaceOptions::unfelt(),
        ..engine
    };
    let mut seen = Seen::default();
    let settings = Settings { engine, ..Settings::default() };
    Course::new(settings, disturbance).follow(&mut seen, &mut Vec::new())?;
    Ok(seen)
}

/// Runs the search, prints its statistics, and asserts that it explored more than `least` runs.
fn check(disturbance: Disturbance, least: usize) {
    let seen = explore(disturbance, EngineOptions::default()).unwrap();
    println!("{disturbance:?}: {seen:?}");
    assert!(seen.courses > least && seen.collected > least / 4, "only {seen:?}");
}

#[test]
fn a_late_message_and_a_client_break_no_round_at_any_moment() {
    check(Disturbance::Client, 1_000);
}

#[test]
fn a_late_message_and_a_crash_break_no_round_at_any_moment() {
    check(Disturbance::Crash, 1_000);
}
