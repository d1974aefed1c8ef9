//! Counters whose coordinators restart: folding an ended actor's slot after tombstone GC never changes the value.
//!
//! A GC *round* confirms that all owners have the same record and that no older copy exists, and identifies the spent clock entries. Each
//! owner drops them independently: immediately, later or never.

use std::collections::BTreeSet;

use bytes::Bytes;
use kvorum_protocol::mergeable::{FieldChange, Joined, Operation, State, remembering};
use kvorum_protocol::{Actor, Change, Dot, OperationId, Replaces, VersionSet};
use proptest::collection::vec;
use proptest::prelude::{Strategy, any, prop_assert_eq, proptest};

const OWNERS: usize = 3;

#[derive(Clone, Debug)]
enum Step {
    /// An increment with a new operation id or, with `again`, a retry of an earlier one.
    Add {
        at: usize,
        again: Option<u8>,
    },
    Merge {
        at: usize,
        from: usize,
    },
    Restart {
        at: usize,
    },
    Round,
    Drop {
        at: usize,
    },
}

fn history() -> impl Strategy<Value = Vec<Step>> {
    let owner = || 0..OWNERS;
    let add = (owner(), proptest::option::of(any::<u8>()))
        .prop_map(|(at, again)| Step::Add { at, again });
    let merge = (owner(), owner()).prop_map(|(at, from)| Step::Merge { at, from });
    let step = proptest::prop_oneof![
        8 => add,
        4 => merge,
        2 => owner().prop_map(|at| Step::Restart { at }),
        1 => proptest::strategy::Just(Step::Round),
        3 => owner().prop_map(|at| Step::Drop { at }),
    ];
    vec(step, 0..80)
}

#[derive(Clone, Default)]
struct Owner {
    set: VersionSet,
    /// The owner's current actor.
    actor: Option<Actor>,
    /// The clock entries that the last GC round allows it to prune.
    spent: Vec<Dot>,
    /// The operation ids of the increments that it has received.
    seen: BTreeSet<u128>,
}

#[derive(Default)]
struct Key {
    owners: [Owner; OWNERS],
    actors: u64,
    ids: u128,
    /// Ids before this one cannot be retried any more.
    retried_from: u128,
    in_map: bool,
}

impl Key {
    fn operation(&self) -> Operation {
        let increment = Operation::Increment { by: 1 };
        match self.in_map {
            false => increment,
            true => Operation::Fields {
                changes: vec![FieldChange { name: Bytes::from_static(b"n"), change: increment }],
            },
        }
    }

    fn add(&mut self, at: usize, again: Option<u8>) {
        let recent = self.ids - self.retried_from;
        let id = match again {
            Some(again) if recent > 0 => self.retried_from + u128::from(again) % recent,
            _ => {
                self.ids += 1;
                self.ids - 1
            }
        };
        let (operation, change) = (OperationId(id), Change::Operation(Box::new(self.operation())));
        let owner = &mut self.owners[at];
        if owner.set.find_operation(operation).is_some()
            || remembering(&owner.set, operation).is_some()
        {
            return;
        }
        let actor = *owner.actor.get_or_insert_with(|| {
            self.actors += 1;
            // Scramble the ids, so that actor order is unrelated to age.
            Actor(self.actors * 7919 % 10_007)
        });
        owner.set = owner.set.mint(actor, Replaces::Latest, change, operation).unwrap().set;
        owner.seen.insert(id);
    }

    fn merge(&mut self, at: usize, from: usize) {
        let Owner { set, seen, .. } = self.owners[from].clone();
        let owner = &mut self.owners[at];
        owner.set = owner.set.merge(&set);
        owner.seen.extend(seen);
    }

    fn play(&mut self, step: &Step) {
        match *step {
            Step::Add { at, again } => self.add(at, again),
            Step::Merge { at, from } => self.merge(at, from),
            Step::Restart { at } => self.owners[at].actor = None,
            Step::Round => {
                (1..OWNERS).for_each(|from| self.merge(0, from));
                (1..OWNERS).for_each(|at| self.merge(at, 0));
                let spent = self.owners[0].set.spent();
                self.owners.iter_mut().for_each(|owner| owner.spent.clone_from(&spent));
                self.retried_from = self.ids;
            }
            Step::Drop { at } => {
                let owner = &mut self.owners[at];
                owner.set = owner.set.without(&std::mem::take(&mut owner.spent));
                let clock = owner.set.clock();
                owner.actor = owner.actor.filter(|actor| clock.get(*actor) > 0);
            }
        }
    }
}

/// The counter's value.
fn number(set: &VersionSet) -> u64 {
    match State::of(set).unwrap().map(|state| state.shown()) {
        None => 0,
        Some(Joined::Counter { magnitude, .. }) => magnitude,
        Some(Joined::Map { fields }) => match fields[0].value {
            Joined::Counter { magnitude, .. } => magnitude,
            ref other => panic!("{other:?} is no counter"),
        },
        Some(other) => panic!("{other:?} is no counter"),
    }
}

proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig::with_cases(500))]

    #[test]
    fn folding_ended_actors_counts_each_id_once(
        history in history(),
        in_map in any::<bool>(),
    ) {
        let mut key = Key { in_map, ..Key::default() };
        for step in &history {
            key.play(step);
            for owner in &key.owners {
                prop_assert_eq!(number(&owner.set), owner.seen.len() as u64);
            }
        }
    }
}

#[test]
fn a_counter_keeps_little_of_each_life_of_its_coordinators() {
    let (lives, increments) = (100, 20);
    let mut key = Key::default();
    for _ in 0..lives {
        (0..increments).for_each(|_| key.add(0, None));
        [Step::Restart { at: 0 }, Step::Round, Step::Drop { at: 0 }]
            .iter()
            .for_each(|step| key.play(step));
    }
    assert_eq!(number(&key.owners[0].set), lives * increments);
    let bytes = key.owners[0].set.value_bytes() as u64;
    assert!(bytes < 50 * lives, "{bytes} bytes");
}

#[test]
fn ended_actors_take_no_share_of_the_ids_that_a_counter_remembers() {
    let mut key = Key::default();
    for _ in 0..40 {
        key.add(0, None);
        [Step::Restart { at: 0 }, Step::Round, Step::Drop { at: 0 }]
            .iter()
            .for_each(|step| key.play(step));
    }
    // Owner 1 has the first attempt of an increment, and is cut off. Owner 0 takes the retry and 100 others.
    key.add(1, None);
    key.add(0, Some(0));
    (0..100).for_each(|_| key.add(0, None));
    key.merge(0, 1);
    assert_eq!(number(&key.owners[0].set), 141);
}
