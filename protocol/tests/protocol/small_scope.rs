//! Exhaustively checks all short histories of one key against a model of causal histories.
//!
//! There are three replicas and a client that may hold an old context. The steps are:
//! - put (replacing `latest`, `none` or the old context), delete (`latest` or the old context), and read, which sets that context;
//! - merge one replica's set into another's;
//! - restart (the mark becomes invalid), crash (the last unsynced write is lost, though peers may have it), and wipe (the record is lost);
//! - finish or abort, in histories that start with an open upload.
//!
//! The search visits each state once, up to a fixed depth. The model has no clocks: it tracks the events that each replica has seen and the
//! events that each one replaced. An event must be live unless a seen event replaced it.
//!
//! To show that the model can fail, the same search runs on six faulty rules and must reject each.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvorum_protocol::codec::{Surplus, encode};
use kvorum_protocol::version::{
    Actor, Change, Clock, Dot, Finish, Minted, OperationId, Replaces, VersionSet,
};
use kvorum_protocol::version::{choose_actor, mark_after_merge};
use kvorum_protocol::{Manifest, Mark, Run};

const REPLICAS: usize = 3;
/// Events are numbered by replica, run and counter, so that the same event has the same number in every interleaving.
const RUNS: u64 = 6;
const COUNTERS: u64 = 6;

/// The actor of the upload.
const UPLOAD: Actor = Actor(REPLICAS as u64 * RUNS);
/// The upload's events: its begin, one finish per replica and run, and an abort. All finishes share a dot, and the abort has none.
const BEGUN: u32 = (UPLOAD.0 * COUNTERS) as u32;
const ENDS: u32 = BEGUN + 1;
const ABORTED: u32 = Events::BITS - 1;

/// A set of events, one bit each.
type Events = u128;

/// The events visible to a reader: all except the begin of an upload that is still open.
fn visible(heard: Events) -> Events {
    if heard >> ENDS == 0 { heard & !(1 << BEGUN) } else { heard }
}

/// The rules under test.
#[derive(Clone, Copy)]
struct Rules {
    merge: fn(&VersionSet, &VersionSet) -> VersionSet,
    mint: fn(&VersionSet, Actor, Replaces, Change, OperationId) -> Option<Minted>,
    actor: fn(Option<Mark>, Run, Actor, Actor) -> Actor,
}

const RIGHT: Rules = Rules {
    merge: VersionSet::merge,
    mint: |set, actor, replaces, change, operation| {
        set.mint(actor, replaces, change, operation).ok()
    },
    actor: |mark, run, fresh, _| choose_actor(mark, run, || fresh),
};

#[derive(Clone, Copy, Debug)]
enum Step {
    PutLatest(usize),
    PutNothing(usize),
    PutContext(usize),
    DeleteLatest(usize),
    DeleteContext(usize),
    FinishLatest(usize),
    FinishContext(usize),
    Abort(usize),
    Read(usize),
    Merge { from: usize, into: usize },
    Restart(usize),
    Crash(usize),
    Wipe(usize),
}

#[derive(Clone, Default)]
struct Replica {
    set: VersionSet,
    mark: Option<Mark>,
    run: u64,
    heard: Events,
    /// The state on disk, if the last write has not been synced.
    synced: Option<Box<Replica>>,
}

/// The model's record of one event.
#[derive(Clone)]
struct Event {
    number: u32,
    dot: Dot,
    replaced: Events,
    deletes: bool,
}

#[derive(Clone, Default)]
struct World {
    replicas: [Replica; REPLICAS],
    context: Option<(Clock, Events)>,
    events: Vec<Event>,
}

impl World {
    /// One replica knows of an open upload.
    fn with_upload() -> World {
        let mut world = World::default();
        let set = VersionSet::empty();
        let begin = Change::Begin { begun_ms: 5 };
        let begun = set.mint(UPLOAD, Replaces::Nothing, begin, OperationId(u128::MAX));
        let Minted { set, dot, .. } = begun.expect("begun");
        world.events.push(Event { number: BEGUN, dot, replaced: 0, deletes: false });
        world.replicas[0] = Replica { set, heard: 1 << BEGUN, ..Replica::default() };
        world
    }

    /// The world after a step; `None` when the step changes nothing or is not possible.
    fn after(&self, step: Step, rules: &Rules) -> Result<Option<World>, String> {
        let mut world = self.clone();
        let done = match step {
            Step::PutLatest(at) => world.write(at, Some(Replaces::Latest), put(), rules)?,
            Step::PutNothing(at) => world.write(at, Some(Replaces::Nothing), put(), rules)?,
            Step::PutContext(at) => world.write(at, None, put(), rules)?,
            Step::DeleteLatest(at) => {
                world.write(at, Some(Replaces::Latest), Change::Delete, rules)?
            }
            Step::DeleteContext(at) => world.write(at, None, Change::Delete, rules)?,
            Step::FinishLatest(at) => world.write(at, Some(Replaces::Latest), finish(), rules)?,
            Step::FinishContext(at) => world.write(at, None, finish(), rules)?,
            Step::Abort(at) => world.abort(at, rules)?,
            Step::Read(at) => {
                let replica = &world.replicas[at];
                world.context = Some((replica.set.visible_clock(), visible(replica.heard)));
                true
            }
            Step::Merge { from, into } => {
                let source = world.replicas[from].clone();
                let target = &mut world.replicas[into];
                target.synced = None;
                target.mark = mark_after_merge(target.mark, target.set.clock(), source.set.clock());
                target.set = (rules.merge)(&target.set, &source.set);
                target.heard |= source.heard;
                world.check(into)?;
                !source.set.is_empty()
            }
            Step::Restart(at) => {
                world.replicas[at].run += 1;
                world.replicas[at].mark.is_some()
            }
            Step::Crash(at) => match world.replicas[at].synced.take() {
                Some(synced) => {
                    let run = world.replicas[at].run + 1;
                    world.replicas[at] = Replica { run, ..*synced };
                    true
                }
                None => false,
            },
            Step::Wipe(at) => {
                let run = world.replicas[at].run + 1;
                let before = std::mem::replace(
                    &mut world.replicas[at],
                    Replica { run, ..Replica::default() },
                );
                !before.set.is_empty()
            }
        };
        Ok(done.then_some(world))
    }

    /// Mints a write on a replica. If `replaces` is `None`, uses the client's old context.
    fn write(
        &mut self,
        at: usize,
        replaces: Option<Replaces>,
        change: Change,
        rules: &Rules,
    ) -> Result<bool, String> {
        let replica = &self.replicas[at];
        let (replaces, replaced) = match (replaces, &self.context) {
            (Some(Replaces::Latest), _) => (Replaces::Latest, visible(replica.heard)),
            (Some(other), _) => (other, 0),
            (None, Some((clock, heard))) => (Replaces::Context { context: clock.clone() }, *heard),
            (None, None) => return Ok(false),
        };
        let (fresh, reused) = (Actor(at as u64 * RUNS + replica.run), Actor(at as u64 * RUNS));
        let actor = (rules.actor)(replica.mark, Run(replica.run), fresh, reused);
        let operation = OperationId(self.events.len() as u128);
        let (deletes, is_finish) = (change == Change::Delete, change.is_of_upload());
        // The key held nothing when the upload began.
        let replaced = if is_finish && replaces == Replaces::Latest { 0 } else { replaced };
        let Some(minted) = (rules.mint)(&replica.set, actor, replaces, change, operation) else {
            return Ok(false);
        };
        let (number, replaced) = match is_finish {
            true => (ENDS + fresh.0 as u32, replaced | 1 << BEGUN),
            false => ((minted.dot.actor.0 * COUNTERS + minted.dot.counter - 1) as u32, replaced),
        };
        let is_same = |event: &Event| event.dot == minted.dot;
        if is_finish != (minted.dot == Dot::new(UPLOAD, 2)) {
            return Err(format!("an upload ends as {}", minted.dot));
        }
        if !is_finish && self.events.iter().any(is_same) {
            return Err(format!("dot {} twice", minted.dot));
        }
        self.events.push(Event { number, dot: minted.dot, replaced, deletes });
        if !is_finish {
            self.replicas[at].mark = Some(Mark { actor, run: Run(self.replicas[at].run) });
        }
        self.apply(at, minted.set, replaced | 1 << number)
    }

    fn abort(&mut self, at: usize, rules: &Rules) -> Result<bool, String> {
        let (set, abort) = (&self.replicas[at].set, Change::Abort { upload: UPLOAD });
        let minted = (rules.mint)(set, UPLOAD, Replaces::Nothing, abort, OperationId(0));
        match minted {
            Some(minted) => self.apply(at, minted.set, 1 << ABORTED),
            None => Ok(false),
        }
    }

    /// Installs a replica's new set as an unsynced write.
    fn apply(&mut self, at: usize, set: VersionSet, heard: Events) -> Result<bool, String> {
        let replica = &mut self.replicas[at];
        replica.synced = None;
        replica.synced = Some(Box::new(replica.clone()));
        replica.set = set;
        replica.heard |= heard;
        self.check(at)?;
        Ok(true)
    }

    /// Checks a replica's set against the events that it has seen according to the model.
    fn check(&self, at: usize) -> Result<(), String> {
        let Replica { set, heard, .. } = &self.replicas[at];
        let known = || self.events.iter().filter(|event| heard >> event.number & 1 == 1);
        let aborted = if heard >> ABORTED == 1 { 1 << BEGUN } else { 0 };
        let replaced = known().fold(aborted, |replaced, event| replaced | event.replaced);
        for event in &self.events {
            // Only the finishes of an upload share a dot.
            let same = self.events.iter().filter(|same| same.dot == event.dot);
            let same = same.fold(0, |same, event| same | 1 << event.number);
            let (is_known, is_replaced) = (heard & same != 0, replaced & same != 0);
            if set.clock().covers(event.dot) != is_known {
                return Err(format!(
                    "replica {at}: clock and history disagree about {}",
                    event.dot
                ));
            }
            let must_stand = is_known && !is_replaced;
            let is_live = set.version(event.dot).is_some();
            let is_deletion = set.deletions().iter().any(|(dot, _)| *dot == event.dot);
            if is_live != (must_stand && !event.deletes) {
                let what = if is_live { "false concurrency" } else { "false domination" };
                return Err(format!("replica {at}: {what} of {}", event.dot));
            }
            if is_deletion != (must_stand && event.deletes) {
                return Err(format!(
                    "replica {at}: the delete {} is remembered wrongly",
                    event.dot
                ));
            }
        }
        let events = known().count();
        if set.versions().len() + set.deletions().len() > events {
            return Err(format!("replica {at}: holds what was never written"));
        }
        Ok(())
    }

    /// The possible next steps. Replicas are symmetric, so it is enough to bring them into use in index order.
    fn steps(&self) -> Vec<Step> {
        let touched = |at: usize| !self.replicas[at].set.is_empty() || self.replicas[at].run > 0;
        let reachable = (0..REPLICAS).filter(|at| *at == 0 || touched(at - 1));
        let mut steps = Vec::new();
        for at in reachable {
            steps.extend([Step::PutLatest(at), Step::PutNothing(at), Step::PutContext(at)]);
            steps.extend([Step::DeleteLatest(at), Step::DeleteContext(at), Step::Read(at)]);
            steps.extend([Step::Restart(at), Step::Crash(at), Step::Wipe(at)]);
            if self.events.iter().any(|event| event.number == BEGUN) {
                steps.extend([Step::FinishLatest(at), Step::FinishContext(at), Step::Abort(at)]);
            }
            let sources = (0..REPLICAS).filter(|from| *from != at && touched(*from));
            steps.extend(sources.map(|from| Step::Merge { from, into: at }));
        }
        steps
    }

    /// Whether enough event numbers remain for the step. A long history can exhaust them.
    fn has_numbers_for(&self, step: Step) -> bool {
        match step {
            Step::Restart(at) | Step::Crash(at) | Step::Wipe(at) => {
                self.replicas[at].run + 1 < RUNS
            }
            Step::Read(_) | Step::Merge { .. } | Step::Abort(_) => true,
            Step::FinishLatest(_) | Step::FinishContext(_) => true,
            Step::PutLatest(at) | Step::PutNothing(at) | Step::PutContext(at) => {
                self.has_counter(at)
            }
            Step::DeleteLatest(at) | Step::DeleteContext(at) => self.has_counter(at),
        }
    }

    fn has_counter(&self, at: usize) -> bool {
        let actor = Actor(at as u64 * RUNS + self.replicas[at].run);
        self.events.iter().filter(|event| event.dot.actor == actor).count() < COUNTERS as usize
    }

    /// A hash that is equal for equivalent states, so that the search visits each once.
    fn fingerprint(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();
        for replica in &self.replicas {
            replica.feed(&mut hasher);
            if let Some(synced) = &replica.synced {
                synced.feed(&mut hasher);
            }
            hasher.update(b"/");
        }
        if let Some((clock, heard)) = &self.context {
            hasher.update(&encode(clock)).update(&heard.to_le_bytes());
        }
        let mut events: Vec<&Event> = self.events.iter().collect();
        events.sort_by_key(|event| event.number);
        for event in events {
            hasher.update(&event.number.to_le_bytes()).update(&event.replaced.to_le_bytes());
            hasher.update(&[u8::from(event.deletes)]);
        }
        *hasher.finalize().as_bytes()
    }
}

impl Replica {
    /// Hashes the state that affects later steps. Omits operation ids, which vary between interleavings but have no effect here.
    fn feed(&self, hasher: &mut blake3::Hasher) {
        hasher.update(&encode(self.set.clock()));
        for (dot, _) in self.set.versions() {
            hasher.update(&encode(dot));
        }
        let mark = self.mark.map_or((u64::MAX, 0), |mark| (mark.actor.0, mark.run.0));
        for number in [mark.0, mark.1, self.run] {
            hasher.update(&number.to_le_bytes());
        }
        hasher.update(&self.heard.to_le_bytes());
    }
}

fn put() -> Change {
    Change::Value { bytes: Bytes::new(), expires_at_ms: None }
}

fn finish() -> Change {
    let manifest = Manifest { parts: Vec::new() };
    Change::Finish(Box::new(Finish { upload: UPLOAD, manifest, expires_at_ms: None }))
}

/// Tries every sequence of `depth` steps. Returns the number of distinct states, or the first violation and its trace.
fn search(start: World, depth: usize, rules: &Rules) -> Result<usize, String> {
    let mut seen = BTreeSet::new();
    let mut level = vec![(start, Vec::new())];
    for _ in 0..depth {
        let mut next = Vec::new();
        for (world, path) in &level {
            for step in world.steps() {
                let path = || path.iter().copied().chain([step]).collect::<Vec<Step>>();
                let after = world
                    .after(step, rules)
                    .map_err(|violation| format!("{violation}, after {:?}", path()))?;
                if let Some(after) = after
                    && seen.insert(after.fingerprint())
                {
                    next.push((after, path()));
                }
            }
        }
        level = next;
    }
    Ok(seen.len())
}

#[test]
fn every_history_of_six_steps_agrees_with_causality() {
    let worlds =
        search(World::default(), 6, &RIGHT).unwrap_or_else(|violation| panic!("{violation}"));
    println!("{worlds} worlds");
    assert!(worlds > 50_000, "the search must reach more than {worlds} worlds to mean anything");
}

#[test]
fn every_history_of_five_steps_with_an_upload_agrees_with_causality() {
    let worlds = search(World::with_upload(), 5, &RIGHT);
    let worlds = worlds.unwrap_or_else(|violation| panic!("{violation}"));
    println!("{worlds} worlds");
    assert!(worlds > 20_000, "the search must reach more than {worlds} worlds to mean anything");
}

/// A random history of at most 24 steps, from a seed alone.
fn walk(seed: u64) -> Result<(), String> {
    let mut world = if seed.is_multiple_of(2) { World::default() } else { World::with_upload() };
    let mut path = Vec::new();
    for number in 0..24u64 {
        let steps: Vec<Step> =
            world.steps().into_iter().filter(|step| world.has_numbers_for(*step)).collect();
        let hash = blake3::hash(&[seed.to_le_bytes(), number.to_le_bytes()].concat());
        let step = steps[hash.as_bytes()[0] as usize % steps.len()];
        path.push(step);
        if let Some(after) =
            world.after(step, &RIGHT).map_err(|violation| format!("{violation}, after {path:?}"))?
        {
            world = after;
        }
    }
    Ok(())
}

#[test]
fn longer_random_histories_agree_with_causality() {
    for seed in 0..2_000 {
        walk(seed).unwrap_or_else(|violation| panic!("walk({seed}): {violation}"));
    }
}

/// Asserts that the search finds the expected violation in faulty rules.
fn assert_refused(rules: Rules, expected: &str) {
    let violation =
        search(World::default(), 5, &rules).expect_err("the wrong rule was not noticed");
    println!("{violation}");
    assert!(violation.contains(expected), "noticed for another reason: {violation}");
}

#[test]
fn a_merge_that_keeps_what_was_replaced_is_noticed() {
    fn keep_all(left: &VersionSet, right: &VersionSet) -> VersionSet {
        let merged = left.merge(right);
        let mut versions = [left.versions(), right.versions()].concat();
        versions.sort();
        versions.dedup();
        VersionSet::from_parts(
            merged.clock().clone(),
            versions,
            merged.deletions().to_vec(),
            Surplus::NONE,
        )
        .expect("valid, only wrong")
    }
    assert_refused(Rules { merge: keep_all, ..RIGHT }, "false concurrency");
}

#[test]
fn a_merge_that_lets_the_longer_clock_win_is_noticed() {
    fn longer_clock_wins(left: &VersionSet, right: &VersionSet) -> VersionSet {
        let merged = left.merge(right);
        let winner = if left.clock().len() >= right.clock().len() { left } else { right };
        let versions = winner.versions().to_vec();
        VersionSet::from_parts(
            merged.clock().clone(),
            versions,
            merged.deletions().to_vec(),
            Surplus::NONE,
        )
        .expect("valid, only wrong")
    }
    assert_refused(Rules { merge: longer_clock_wins, ..RIGHT }, "false domination");
}

#[test]
fn reusing_an_actor_after_losing_its_record_is_noticed() {
    // The classic loss: an actor per node instead of one per node, key and run.
    assert_refused(Rules { actor: |_, _, _, reused| reused, ..RIGHT }, "twice");
}

#[test]
fn a_mark_that_is_trusted_in_a_later_run_is_noticed() {
    let rules = Rules { actor: |mark, _, fresh, _| mark.map_or(fresh, |mark| mark.actor), ..RIGHT };
    assert_refused(rules, "twice");
}

#[test]
fn a_put_that_covers_more_than_its_context_is_noticed() {
    let rules = Rules {
        mint: |set, actor, replaces, change, operation| {
            let replaces = match replaces {
                Replaces::Context { context: clock } => {
                    Replaces::Context { context: clock.merge(set.clock()) }
                }
                other => other,
            };
            set.mint(actor, replaces, change, operation).ok()
        },
        ..RIGHT
    };
    assert_refused(rules, "false domination");
}

#[test]
fn a_put_that_forgets_what_its_context_knew_is_noticed() {
    // The replaced version then reappears as a sibling in the next merge.
    let rules = Rules {
        mint: |set, actor, replaces, change, operation| {
            let mut minted = set.mint(actor, replaces, change, operation).ok()?;
            let known = set.clock().iter().chain([(minted.dot.actor, minted.dot.counter)]);
            let versions = minted.set.versions().to_vec();
            let deletions = minted.set.deletions().to_vec();
            minted.set =
                VersionSet::from_parts(Clock::of(known), versions, deletions, Surplus::NONE)
                    .ok()?;
            Some(minted)
        },
        ..RIGHT
    };
    assert_refused(rules, "clock and history disagree");
}
