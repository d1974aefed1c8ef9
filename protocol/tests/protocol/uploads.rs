//! Random histories of one key with uploads, on several nodes, checked against what clients know.
//!
//! Nodes put, delete, begin and finish uploads (replacing the latest or an old context), and merge in any order. Clients retry a finish at
//! any node, abort uploads that others finish, and continue after aborting. Occasionally all replicas converge and spent clock entries are
//! pruned, after which an upload's parts may be deleted.
//!
//! - A value that no write replaced is live once all sets are merged, and nothing else is.
//! - An upload stays open until it is finished or aborted, regardless of other writes to the key.
//! - An upload's value has one dot, however often the finish is retried.
//! - No read returns a value whose parts may have been deleted.
//!
//! The reference model uses sets of seen writes instead of clocks. It must reject four faulty rules, each of which would lose data.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_protocol::{
    Actor, Change, Clock, Coding, ContentHash, Dot, Finish, Manifest, Minted, OperationId, Part,
    PartId, Replaces, VersionSet,
};
use kvorum_ring::PartitionId;

const NODES: usize = 4;

/// Actor ids from this number upwards belong to uploads.
const UPLOADS: u64 = 100;

type Mint = fn(&VersionSet, Actor, Replaces, Change, OperationId) -> Option<Minted>;

/// Skips operations that were already applied, as the store does.
fn right(
    set: &VersionSet,
    actor: Actor,
    replaces: Replaces,
    change: Change,
    operation: OperationId,
) -> Option<Minted> {
    match &change {
        Change::Finish(finish) if set.has_finished(finish, operation) => {
            Some(Minted { set: set.clone(), dot: finish.dot(), replaced: Vec::new() })
        }
        _ => set.mint(actor, replaces, change, operation).ok(),
    }
}

pub(crate) fn draw(state: &mut u64, below: usize) -> usize {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    ((mixed ^ (mixed >> 27)) >> 11) as usize % below
}

#[derive(Clone, Default)]
struct Node {
    set: VersionSet,
    /// The dots of the values that it has seen.
    heard: BTreeSet<Dot>,
}

/// What clients know of an upload.
#[derive(Default)]
struct Upload {
    /// The values that its coordinator had seen when it began.
    heard: BTreeSet<Dot>,
    is_aborted: bool,
    dots: BTreeSet<Dot>,
    /// No replica has a clock entry for it any more.
    is_forgotten: bool,
}

struct World {
    mint: Mint,
    random: u64,
    nodes: [Node; NODES],
    uploads: BTreeMap<Actor, Upload>,
    replaced: BTreeSet<Dot>,
    context: Option<(Clock, BTreeSet<Dot>)>,
    operations: u128,
}

impl World {
    fn new(seed: u64, mint: Mint) -> World {
        let (nodes, uploads, replaced) = Default::default();
        World { mint, random: seed, nodes, uploads, replaced, context: None, operations: 1_000 }
    }

    fn draw(&mut self, below: usize) -> usize {
        draw(&mut self.random, below)
    }

    fn step(&mut self) -> Result<(), String> {
        let at = self.draw(NODES);
        match self.draw(12) {
            0 | 1 => self.write(at, Change::Value { bytes: Bytes::new(), expires_at_ms: None }),
            2 => self.write(at, Change::Delete),
            3 if self.uploads.len() < 4 => self.begin(at),
            4 | 5 => self.end(at, false)?,
            6 => self.end(at, true)?,
            7 => {
                let Node { set, heard } = &self.nodes[at];
                self.context = Some((set.visible_clock(), heard.clone()));
            }
            8 => self.forget(),
            _ => {
                let from = self.draw(NODES);
                self.merge(from, at);
            }
        }
        self.check_parts(at)
    }

    fn merge(&mut self, from: usize, into: usize) {
        let Node { set, heard } = self.nodes[from].clone();
        self.nodes[into].set.merge_into(&set);
        self.nodes[into].heard.extend(heard);
    }

    /// Applies a put, delete or finish, and records the versions that it replaced.
    fn write(&mut self, at: usize, change: Change) {
        self.operations += 1;
        let operation = match &change {
            // Every retry of a finish uses the same id.
            Change::Finish(finish) => OperationId(finish.upload.0.into()),
            _ => OperationId(self.operations),
        };
        let (replaces, seen) = match (self.draw(3), &self.context) {
            (0, Some((clock, seen))) => {
                (Replaces::Context { context: clock.clone() }, seen.clone())
            }
            (1, _) => (Replaces::Nothing, BTreeSet::new()),
            _ => match &change {
                Change::Finish(end) => (Replaces::Latest, self.uploads[&end.upload].heard.clone()),
                _ => (Replaces::Latest, self.nodes[at].heard.clone()),
            },
        };
        let is_value = !matches!(change, Change::Delete);
        let set = &self.nodes[at].set;
        let Some(minted) = (self.mint)(set, Actor(at as u64), replaces, change, operation) else {
            return;
        };
        let is_repeated = minted.set == *set;
        if !is_repeated {
            self.replaced.extend(&seen);
            self.nodes[at].heard.extend(seen);
        }
        if is_value {
            self.nodes[at].heard.insert(minted.dot);
            if let Some(upload) = self.uploads.get_mut(&Actor(operation.0 as u64)) {
                upload.dots.insert(minted.dot);
            }
        }
        self.nodes[at].set = minted.set;
    }

    fn begin(&mut self, at: usize) {
        let upload = Actor(UPLOADS + self.uploads.len() as u64);
        // The client reuses its operation id. The retry lookup must not match the begin of the upload.
        let operation = OperationId(upload.0.into());
        let set = &self.nodes[at].set;
        let begun = set
            .mint(upload, Replaces::Nothing, Change::Begin { begun_ms: 5 }, operation)
            .expect("begun");
        assert!(begun.set.values().eq(set.values()) && begun.set.tips() == set.tips());
        assert_eq!(begun.set.visible_clock(), set.visible_clock());
        self.nodes[at].set = begun.set;
        let heard = self.nodes[at].heard.clone();
        self.uploads.insert(upload, Upload { heard, ..Upload::default() });
    }

    /// Finishes or aborts a random upload. If the node does not know it, first merges from a node that does.
    fn end(&mut self, at: usize, aborts: bool) -> Result<(), String> {
        if self.uploads.is_empty() {
            return Ok(());
        }
        let upload = Actor(UPLOADS + self.draw(self.uploads.len()) as u64);
        let knows = |node: &Node| node.set.clock().get(upload) > 0;
        if !knows(&self.nodes[at])
            && let Some(other) = self.nodes.iter().position(knows)
        {
            self.merge(other, at);
        }
        if aborts {
            let (set, operation) = (&self.nodes[at].set, OperationId(1));
            let abort = Change::Abort { upload };
            if let Some(minted) = (self.mint)(set, upload, Replaces::Nothing, abort, operation) {
                self.nodes[at].set = minted.set;
            }
            self.uploads.get_mut(&upload).expect("begun").is_aborted = true;
            return Ok(());
        }
        let finish = Finish { upload, manifest: manifest(upload), expires_at_ms: None };
        self.write(at, Change::Finish(Box::new(finish)));
        let dots = &self.uploads[&upload].dots;
        if dots.len() > 1 { Err(format!("{upload} has the dots {dots:?}")) } else { Ok(()) }
    }

    /// Synchronises all replicas and prunes spent upload entries. Their parts may then be deleted.
    fn forget(&mut self) {
        let all = self.merged();
        let mut spent = all.set.spent();
        spent.retain(|event| event.actor.0 >= UPLOADS);
        for event in &spent {
            self.uploads.get_mut(&event.actor).expect("begun").is_forgotten = true;
        }
        self.nodes = std::array::from_fn(|_| Node {
            set: all.set.without(&spent),
            heard: all.heard.clone(),
        });
        // A GC round waits for all requests with an older context.
        self.context = None;
    }

    fn merged(&self) -> Node {
        self.nodes.iter().fold(Node::default(), |mut all, node| {
            all.set.merge_into(&node.set);
            all.heard.extend(&node.heard);
            all
        })
    }

    fn check_parts(&self, at: usize) -> Result<(), String> {
        let shown = self.nodes[at].set.values().map(|(dot, _)| dot.actor);
        let is_gone = |actor: &Actor| self.uploads.get(actor).is_some_and(|it| it.is_forgotten);
        match shown.into_iter().find(is_gone) {
            Some(upload) => Err(format!("{upload} is shown, and its parts may be gone")),
            None => Ok(()),
        }
    }

    fn check(&self) -> Result<(), String> {
        let Node { set, heard } = self.merged();
        let live: BTreeSet<Dot> = set.values().map(|(dot, _)| *dot).collect();
        let expected: BTreeSet<Dot> = heard.difference(&self.replaced).copied().collect();
        if live != expected {
            return Err(format!("{live:?} are live instead of {expected:?}"));
        }
        for (upload, known) in &self.uploads {
            let is_open = set.uploads().any(|open| open.id == *upload);
            if is_open != (!known.is_aborted && known.dots.is_empty()) {
                return Err(format!("{upload} is open: {is_open}"));
            }
        }
        Ok(())
    }
}

fn manifest(upload: Actor) -> Manifest {
    let coding = Coding { data: 4, parity: 2, piece_bytes: 4 << 20 };
    let (id, partition, hash) = (PartId(upload.0), PartitionId(1), ContentHash([7; 16]));
    Manifest { parts: vec![Part { id, partition, coding, length: 9, hash }] }
}

fn run(seed: u64, mint: Mint) -> Result<(), String> {
    let mut world = World::new(seed, mint);
    for _ in 0..60 {
        world.step()?;
    }
    world.check()
}

#[test]
fn no_upload_is_lost_shown_too_early_or_brought_back() {
    for seed in 0..2_000 {
        run(seed, right).unwrap_or_else(|violation| panic!("run({seed}, right): {violation}"));
    }
}

#[test]
fn two_uploads_that_are_ended_in_both_orders_replace_what_was_before_and_not_each_other() {
    let write = |set: &VersionSet, actor: u64, change| {
        right(set, Actor(actor), Replaces::Latest, change, OperationId(actor.into())).unwrap().set
    };
    let end = |set: &VersionSet, upload: u64| {
        let manifest = manifest(Actor(upload));
        let finish = Finish { upload: Actor(upload), manifest, expires_at_ms: None };
        write(set, upload, Change::Finish(Box::new(finish)))
    };
    let (one, other) = (UPLOADS, UPLOADS + 1);
    let old = Change::Value { bytes: Bytes::new(), expires_at_ms: None };
    let mut open = write(&VersionSet::empty(), 1, old);
    for upload in [one, other] {
        open = write(&open, upload, Change::Begin { begun_ms: 5 });
    }
    let mut merged = end(&end(&open, one), other);
    merged.merge_into(&end(&end(&open, other), one));
    assert_eq!(merged.values().map(|(dot, _)| dot.actor.0).collect::<Vec<_>>(), [one, other]);
}

fn assert_refused(mint: Mint, expected: &str) {
    let violation = (0..2_000).find_map(|seed| run(seed, mint).err()).expect("it is not noticed");
    assert!(violation.contains(expected), "noticed for another reason: {violation}");
}

#[test]
fn an_end_that_does_not_look_whether_its_upload_is_open_is_noticed() {
    assert_refused(
        |set, actor, replaces, change, operation| {
            let minted = right(set, actor, replaces.clone(), change.clone(), operation);
            let Change::Finish(finish) = &change else { return minted };
            minted.or_else(|| {
                let upload = finish.upload;
                let begun =
                    set.mint(upload, Replaces::Nothing, Change::Begin { begun_ms: 5 }, operation);
                right(&begun.ok()?.set, actor, replaces, change.clone(), operation)
            })
        },
        "may be gone",
    );
}

#[test]
fn an_end_that_draws_a_new_dot_when_it_is_repeated_is_noticed() {
    assert_refused(
        |set, actor, replaces, change, operation| {
            let Change::Finish(finish) = &change else {
                return right(set, actor, replaces, change, operation);
            };
            let abort = Change::Abort { upload: finish.upload };
            let aborted = set.mint(actor, Replaces::Nothing, abort, operation);
            let value = Change::Value { bytes: Bytes::new(), expires_at_ms: None };
            aborted.ok()?.set.mint(actor, replaces, value, operation).ok()
        },
        "has the dots",
    );
}

#[test]
fn an_abort_that_wins_against_an_end_that_it_has_not_seen_is_noticed() {
    assert_refused(
        |set, actor, replaces, change, operation| {
            let Change::Abort { upload } = change else {
                return right(set, actor, replaces, change, operation);
            };
            let minted = right(set, actor, replaces, change, operation)?;
            let context = Clock::of([(upload, 2)]);
            // A delete with this context also covers the dot of the finish.
            let replaces = Replaces::Context { context };
            minted.set.mint(actor, replaces, Change::Delete, operation).ok()
        },
        "are live instead of",
    );
}

#[test]
fn a_put_that_ends_the_uploads_that_it_does_not_see_is_noticed() {
    assert_refused(
        |set, actor, replaces, change, operation| {
            let replaces = match replaces {
                Replaces::Latest if !change.is_of_upload() => {
                    Replaces::Context { context: set.clock().clone() }
                }
                replaces => replaces,
            };
            right(set, actor, replaces, change, operation)
        },
        "is open: false",
    );
}
