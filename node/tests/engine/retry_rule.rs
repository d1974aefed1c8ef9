//! Exhaustive check of retries with three owners and two writes in every order, on the real engine and store.
//!
//! One write goes to the first owner, and another client's write to any owner. The first write is retried once through any owner, at any
//! stage: it may have reached no other owner or all of them, or may already be replaced. Every message arrives at any moment or never, and
//! the retry times out on silent nodes. A second scope has no other writer. There the first owner syncs at a chosen moment, or crashes and
//! loses the write, or the first attempt times out. In every reachable state:
//!
//! - the write never reappears beside or instead of its successor (bug 56), and the other write is not lost;
//! - an increment counts once, on each owner and in their merge (bugs 56 and 61);
//! - a write that was reported as not applied is stored nowhere (bug 31).
//!
//! Each write uses W = 1, so that replicas diverge for as long as possible. Further acknowledgements then have no effect, and are delivered
//! at once. Read requests are delivered at once too, but their replies may be delayed, which makes them as stale as possible.

use std::collections::BTreeMap;

use kvorum_node::peer_message::PeerMessage;
use kvorum_protocol::mergeable::{Joined, Operation, State as Value, remembering};
use kvorum_protocol::message::{MergeRule, Request, RequestOptions, Update};
use kvorum_protocol::{OperationId, Replaces, VersionSet};

use crate::cluster::{Cluster, Settings, bucket, key};
use crate::orders::{Act, Answer, Orders, Scope, Seen, World, visit};

/// The indexes of the client requests.
const FIRST: usize = 0;
const OTHER: usize = 1;
const RETRY: usize = 2;

/// The increments of the first and the other write, in a counter bucket.
const AMOUNTS: [u64; 2] = [5, 100];

/// The values of the two writes, in other buckets.
const VALUES: [&str; 2] = ["first", "other"];

/// A possible next event.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// The other client writes.
    Other { owner: usize },
    /// The first write is retried.
    Retry { owner: usize },
    /// Half of the retry's deadline passes, which ends its lookup.
    LosePatience { owner: usize },
    /// The first owner syncs.
    Sync,
    /// The first owner crashes and starts again.
    Crash,
    /// The first attempt reaches its deadline.
    Expire,
}

/// What has happened so far.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Course {
    /// The coordinator of the other write.
    other_at: Option<usize>,
    /// Whether the other write saw the first, and so replaced it.
    replaced: bool,
    /// The coordinator of the retry.
    retried_at: Option<usize>,
    is_patient: bool,
    /// Whether the first owner may still crash or time out.
    may_fail: bool,
}

/// The cache key of a verdict: the nodes' version sets, and whether the first write was replaced.
type Situation = (Vec<(usize, usize)>, bool);

struct Retrying {
    rule: MergeRule,
    /// Whether another client writes.
    has_other: bool,
    /// The three owners in preference order. Steps refer to them by index.
    owners: Vec<usize>,
    operations: [OperationId; 2],
    evaluated: BTreeMap<Situation, Option<String>>,
}

impl Retrying {
    fn knows(&self, set: &VersionSet, write: usize) -> bool {
        let operation = self.operations[write];
        set.find_operation(operation).is_some()
            || (self.rule == MergeRule::Counter && remembering(set, operation).is_some())
    }

    /// The violation that a read of this set would show, if any.
    fn misshown(&self, set: &VersionSet, replaced: bool) -> Option<String> {
        let knows = [FIRST, OTHER].map(|write| self.knows(set, write));
        if self.rule == MergeRule::Counter {
            let due: u64 =
                knows.iter().zip(AMOUNTS).map(|(knows, by)| u64::from(*knows) * by).sum();
            let value = Value::of(set).expect("a counter").map(|value| value.shown());
            let shown = match value {
                Some(Joined::Counter { negative: false, magnitude }) => magnitude,
                None => 0,
                Some(other) => return Some(format!("a counter is {other:?}")),
            };
            return (shown != due).then(|| format!("bug 61: {shown} is counted, and {due} is due"));
        }
        let mut shown: Vec<&[u8]> = set.values().map(|(_, version)| &version.value[..]).collect();
        let [shows_first, shows_other] = VALUES.map(|value| shown.contains(&value.as_bytes()));
        if replaced && knows[OTHER] && shows_first {
            return Some("bug 56: a write that was replaced is back".to_owned());
        }
        if replaced && knows[OTHER] && !shows_other {
            return Some("P1: a write was lost to one that it had replaced".to_owned());
        }
        shown.sort_unstable();
        let count = shown.len();
        shown.dedup();
        (shown.len() < count || (count == 0 && (knows[FIRST] || knows[OTHER])))
            .then(|| format!("bug 56: {count} values are shown of {knows:?}"))
    }

    fn evaluate(&self, orders: &Orders, world: &World<Course>) -> Option<String> {
        let mut all = VersionSet::empty();
        for owner in &self.owners {
            let held = orders.held(world, *owner);
            if let Some(violation) = self.misshown(held, world.notes.replaced) {
                return Some(format!("{violation}, at node {owner}"));
            }
            all.merge_into(held);
        }
        self.misshown(&all, world.notes.replaced)
    }
}

impl Scope for Retrying {
    type Notes = Course;
    type Step = Step;

    fn steps(&self, _orders: &Orders, world: &World<Course>) -> Vec<Step> {
        let mut steps = Vec::new();
        let Course { other_at, retried_at, is_patient, may_fail, .. } = world.notes;
        // The second and third owners are symmetric until the second has coordinated a request.
        let owners = if [other_at, retried_at].contains(&Some(1)) { 0..3 } else { 0..2 };
        if self.has_other && other_at.is_none() {
            steps.extend(owners.clone().map(|owner| Step::Other { owner }));
        }
        match retried_at {
            None => steps.extend(owners.map(|owner| Step::Retry { owner })),
            Some(owner) if is_patient && world.answer(RETRY).is_none() => {
                steps.push(Step::LosePatience { owner });
            }
            Some(_) => {}
        }
        if may_fail {
            steps.extend([Step::Sync, Step::Crash]);
            if world.answer(FIRST).is_none() {
                steps.push(Step::Expire);
            }
        }
        steps
    }

    fn take(&self, orders: &mut Orders, world: &mut World<Course>, step: Step) {
        match step {
            Step::Other { owner } => {
                world.notes.other_at = Some(owner);
                let owner = self.owners[owner];
                world.notes.replaced = self.knows(orders.held(world, owner), FIRST);
                orders.happen(world, owner, Act::Ask(OTHER));
            }
            Step::Retry { owner } => {
                world.notes.retried_at = Some(owner);
                orders.happen(world, self.owners[owner], Act::Ask(RETRY));
            }
            Step::LosePatience { owner } => {
                world.notes.is_patient = false;
                orders.happen(world, self.owners[owner], Act::Wait { ms: 5_000 });
            }
            Step::Sync => {
                world.notes.may_fail = false;
                orders.happen(world, self.owners[0], Act::Sync { for_good: true });
            }
            Step::Crash => {
                world.notes.may_fail = false;
                orders.crash(world, self.owners[0]);
            }
            Step::Expire => orders.happen(world, self.owners[0], Act::Wait { ms: 10_000 }),
        }
    }

    fn is_prompt(&self, message: &PeerMessage) -> bool {
        matches!(message, PeerMessage::Replicated { .. } | PeerMessage::Fetch { .. })
    }

    fn violation(&mut self, orders: &Orders, world: &World<Course>) -> Option<String> {
        let is_denied = [FIRST, RETRY]
            .into_iter()
            .any(|request| world.answer(request) == Some(Answer::NotApplied));
        let is_there = |owner: &usize| self.knows(orders.held(world, *owner), FIRST);
        if is_denied && self.owners.iter().any(is_there) {
            return Some("bug 31: a write was called not applied, and is there".to_owned());
        }
        let place = (orders.all_held(world), world.notes.replaced);
        if !self.evaluated.contains_key(&place) {
            let verdict = self.evaluate(orders, world);
            self.evaluated.insert(place.clone(), verdict);
        }
        self.evaluated[&place].clone()
    }
}

/// Visits every state for a bucket with this merge rule. With `may_fail`, the first owner may crash or time out. Without it, another client
/// writes.
pub(crate) fn explore(
    rule: MergeRule,
    may_fail: bool,
    settings: &Settings,
) -> Result<Seen, String> {
    let mut cluster = Cluster::with(3, Settings { rule, ..settings.clone() });
    let key = key("k");
    let owners = cluster.owners(&key);
    cluster.nodes[owners[0]].holds_syncs = may_fail;
    let write = |number: usize| {
        let operation = cluster.new_operation();
        let options = RequestOptions { w: Some(1), ..RequestOptions::new(operation) };
        if rule == MergeRule::Counter {
            let change = Operation::Increment { by: AMOUNTS[number] };
            return Request::Update(Update::new(bucket(), key.clone(), change, options));
        }
        let mut put = cluster.put_request(&key, VALUES[number], Replaces::Latest);
        put.options = options;
        Request::Put(put)
    };
    let writes = [FIRST, OTHER].map(write);
    let operation = |write: &Request| write.options().expect("a write has options").operation;
    let operations = [operation(&writes[FIRST]), operation(&writes[OTHER])];
    let mut retry = writes[FIRST].clone();
    retry.options_mut().expect("a write has options").retry = true;
    let [first, other] = writes;
    let mut orders = Orders::new(cluster, &key, vec![first, other, retry]);
    let mut world = orders.first(Course {
        other_at: None,
        replaced: false,
        retried_at: None,
        is_patient: true,
        may_fail,
    });
    orders.happen(&mut world, owners[0], Act::Ask(FIRST));
    let evaluated = BTreeMap::new();
    let mut retrying = Retrying { rule, has_other: !may_fail, owners, operations, evaluated };
    visit(&mut retrying, &mut orders, world)
}

/// Runs the search, prints its statistics, and asserts that it visited more than `least` states.
fn check(rule: MergeRule, may_fail: bool, least: usize) {
    let seen = explore(rule, may_fail, &Settings::default()).unwrap();
    println!("{rule:?}, may fail: {may_fail}: {seen:?}");
    assert!(seen.states > least, "only {seen:?}: the search has lost its way");
}

#[test]
fn bug_56_a_retry_brings_nothing_back_in_any_order() {
    check(MergeRule::Siblings, false, 10_000);
}

#[test]
fn bug_61_a_retried_increment_counts_once_in_any_order() {
    check(MergeRule::Counter, false, 10_000);
}

#[test]
fn bug_31_nothing_that_was_called_not_applied_is_there_in_any_order() {
    check(MergeRule::Siblings, true, 1_000);
    check(MergeRule::Counter, true, 1_000);
}
