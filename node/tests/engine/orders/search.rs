//! The state-space search: visits each reachable state once.

use std::collections::BTreeMap;
use std::fmt::Debug;

use kvorum_node::peer_message::PeerMessage;

use super::{Orders, World};
use crate::cluster::Flight;

/// The state limit of a scope. It keeps the check fast enough to run routinely.
const ENOUGH: usize = 100_000;

/// A model to check: the possible events in a small cluster, and the invariants.
pub(crate) trait Scope {
    /// The scope's own part of the state.
    type Notes: Clone + Ord;
    /// An event other than the arrival of a message.
    type Step: Copy + Debug;

    /// The events that are possible in this state.
    fn steps(&self, orders: &Orders, world: &World<Self::Notes>) -> Vec<Self::Step>;

    /// Applies an event.
    fn take(&self, orders: &mut Orders, world: &mut World<Self::Notes>, step: Self::Step);

    /// Whether a message arrives as soon as it is sent.
    fn is_prompt(&self, message: &PeerMessage) -> bool;

    /// The property that this state violates, if any.
    fn violation(&mut self, orders: &Orders, world: &World<Self::Notes>) -> Option<String>;
}

/// Statistics of a search.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Seen {
    /// The number of cluster states.
    pub(crate) states: usize,
    /// The number of paths from the initial state to a terminal state.
    pub(crate) orders: u128,
    /// The numbers of single-node states and transitions.
    pub(crate) moments: usize,
    pub(crate) turns: usize,
}

impl std::ops::AddAssign for Seen {
    fn add_assign(&mut self, other: Seen) {
        self.states += other.states;
        self.orders += other.orders;
        self.moments += other.moments;
        self.turns += other.turns;
    }
}

struct Search<'a, S: Scope> {
    scope: &'a mut S,
    orders: &'a mut Orders,
    /// The visited states, each with the number of paths that start there.
    seen: BTreeMap<World<S::Notes>, u128>,
    trace: Vec<Happened<S::Step>>,
}

/// One event of a trace.
#[derive(Debug)]
enum Happened<S> {
    Step(S),
    Arrived(usize),
}

/// Visits every reachable state. Returns the search statistics, or the trace of the first violation.
pub(crate) fn visit<S: Scope>(
    scope: &mut S,
    orders: &mut Orders,
    first: World<S::Notes>,
) -> Result<Seen, String> {
    let mut search = Search { scope, orders, seen: BTreeMap::new(), trace: Vec::new() };
    let count = search.explore_from(first)?;
    let Orders { moments, turns, .. } = &search.orders;
    let (moments, turns) = (moments.len(), turns.len());
    Ok(Seen { states: search.seen.len(), orders: count, moments, turns })
}

impl<S: Scope> Search<'_, S> {
    /// Visits a state and all its successors. Returns the number of paths that start there.
    fn explore_from(&mut self, world: World<S::Notes>) -> Result<u128, String> {
        if let Some(orders) = self.seen.get(&world) {
            return Ok(*orders);
        }
        if let Some(violation) = self.scope.violation(self.orders, &world) {
            return Err(format!("{violation}, after {}", self.told()));
        }
        assert!(self.seen.len() < ENOUGH, "the scope is not small");
        self.seen.insert(world.clone(), 0);
        let mut orders = 0;
        for step in self.scope.steps(self.orders, &world) {
            let mut next = world.clone();
            self.scope.take(self.orders, &mut next, step);
            orders += self.follow(next, Happened::Step(step))?;
        }
        let mut flying = world.flying.clone();
        flying.dedup();
        for flight in flying {
            let mut next = world.clone();
            self.orders.deliver(&mut next, flight);
            orders += self.follow(next, Happened::Arrived(flight))?;
        }
        let orders = orders.max(1);
        self.seen.insert(world, orders);
        Ok(orders)
    }

    fn follow(
        &mut self,
        mut next: World<S::Notes>,
        what: Happened<S::Step>,
    ) -> Result<u128, String> {
        let prompt = |orders: &Orders, flight: &usize, scope: &S| {
            scope.is_prompt(&orders.flights[*flight].message)
        };
        while let Some(flight) =
            next.flying.iter().copied().find(|flight| prompt(self.orders, flight, self.scope))
        {
            self.orders.deliver(&mut next, flight);
        }
        self.trace.push(what);
        let orders = self.explore_from(next)?;
        self.trace.pop();
        Ok(orders)
    }

    /// Formats the trace that led to the current state.
    fn told(&self) -> String {
        let tell = |happened: &Happened<S::Step>| match happened {
            Happened::Step(step) => format!("{step:?}"),
            Happened::Arrived(flight) => {
                let Flight { from, to, message, .. } = &self.orders.flights[*flight];
                let message = format!("{message:?}");
                let kind = message.split([' ', '{']).next().unwrap_or_default();
                format!("{kind} {flight} from {from} to {to}")
            }
        };
        self.trace.iter().map(tell).collect::<Vec<_>>().join(", ")
    }
}
