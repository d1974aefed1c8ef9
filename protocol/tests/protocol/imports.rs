//! Importing a CRDT state from another cluster or an old export is idempotent and removes nothing.

use bytes::Bytes;
use kvorum_protocol::mergeable::{
    FieldChange, Joined, JoinedField, Operation, Stamped, State, stamped,
};
use kvorum_protocol::{Actor, Change, MergeRule, OperationId, Replaces, Stamping, VersionSet};
use proptest::collection::vec;
use proptest::prelude::{ProptestConfig, any, prop_assert_eq, proptest};

const RULES: [MergeRule; 4] =
    [MergeRule::Counter, MergeRule::Set, MergeRule::Register, MergeRule::Map];

/// The state of one key in one cluster.
#[derive(Clone, Default)]
struct Held {
    set: VersionSet,
    events: u128,
}

impl Held {
    fn change(&mut self, actor: u64, change: Change) {
        self.events += 1;
        let operation = OperationId(u128::from(actor) << 64 | self.events);
        let minted = self.set.mint(Actor(actor), Replaces::Latest, change, operation);
        self.set = minted.expect("a small change").set;
    }

    fn operate(&mut self, actor: u64, operation: Operation) {
        self.change(actor, Change::Operation(Box::new(operation)));
    }

    fn exported(&self) -> Operation {
        let state = State::of(&self.set).expect("a state").expect("something is live").encode();
        Operation::Join { state }
    }

    fn shown(&self) -> Option<Joined> {
        State::of(&self.set).expect("a state").map(|state| state.shown())
    }
}

fn bytes(byte: u8) -> Bytes {
    Bytes::copy_from_slice(&[b'a' + byte])
}

/// An operation for this merge rule, derived from `what`.
fn operation(rule: MergeRule, what: u8) -> Operation {
    let elements = vec![bytes(what % 4)];
    match rule {
        MergeRule::Counter if what.is_multiple_of(3) => Operation::Decrement { by: 2 },
        MergeRule::Counter => Operation::Increment { by: what.into() },
        MergeRule::Set if what.is_multiple_of(3) => Operation::Remove { elements },
        MergeRule::Set => Operation::Add { elements },
        MergeRule::Register => Operation::Assign { value: bytes(what % 20) },
        _ => {
            let field = what % 3;
            let kinds = [MergeRule::Counter, MergeRule::Set, MergeRule::Register];
            let change = operation(kinds[usize::from(field)], what / 3);
            Operation::Fields { changes: vec![FieldChange { name: bytes(field), change }] }
        }
    }
}

/// A value changed by three actors, whose ids start at `cluster` so that clusters share none.
fn held(rule: MergeRule, cluster: u64, history: &[u8]) -> Held {
    let mut held = Held::default();
    held.operate(cluster, operation(rule, 1));
    for what in history {
        held.operate(cluster + u64::from(what % 3), operation(rule, *what));
    }
    held
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn a_new_cluster_holds_the_very_state_and_an_import_repeated_changes_nothing(
        history in vec(any::<u8>(), 0..60),
        later in vec(any::<u8>(), 0..40),
    ) {
        for rule in RULES {
            let exported = held(rule, 10, &history).exported();
            let mut new = Held::default();
            new.operate(20, exported.clone());
            prop_assert_eq!(new.exported(), exported.clone());
            new.operate(21, exported.clone());
            prop_assert_eq!(new.exported(), exported.clone());
            for what in &later {
                new.operate(20 + u64::from(what % 3), operation(rule, *what));
            }
            let (state, shown) = (new.exported(), new.shown());
            new.operate(22, exported);
            prop_assert_eq!(new.exported(), state, "what came since stays as it is");
            prop_assert_eq!(new.shown(), shown);
        }
    }

    #[test]
    fn of_two_exports_of_one_cluster_the_newer_one_holds_in_either_order(
        history in vec(any::<u8>(), 0..60),
        later in vec(any::<u8>(), 1..60),
    ) {
        for rule in RULES {
            let mut source = held(rule, 10, &history);
            let older = source.exported();
            for what in &later {
                source.operate(10 + u64::from(what % 3), operation(rule, *what));
            }
            for order in [[older.clone(), source.exported()], [source.exported(), older]] {
                let mut new = Held::default();
                order.into_iter().for_each(|state| new.operate(20, state));
                prop_assert_eq!(new.shown(), source.shown());
            }
        }
    }

    #[test]
    fn counters_of_two_clusters_add_up_once(
        here in vec(any::<u8>(), 0..40),
        there in vec(any::<u8>(), 0..40),
    ) {
        let value = |held: &Held| match held.shown() {
            Some(Joined::Counter { negative: false, magnitude }) => i128::from(magnitude),
            Some(Joined::Counter { magnitude, .. }) => -i128::from(magnitude),
            other => panic!("{other:?} is no counter"),
        };
        let mut ours = held(MergeRule::Counter, 10, &here);
        let theirs = held(MergeRule::Counter, 20, &there);
        let sum = value(&ours) + value(&theirs);
        ours.operate(10, theirs.exported());
        prop_assert_eq!(value(&ours), sum);
        ours.operate(11, theirs.exported());
        prop_assert_eq!(value(&ours), sum);
    }

    #[test]
    fn a_deleted_value_comes_back_as_it_was_exported(history in vec(any::<u8>(), 0..60)) {
        for rule in RULES {
            let mut source = held(rule, 10, &history);
            let (exported, shown) = (source.exported(), source.shown());
            source.change(11, Change::Delete);
            prop_assert_eq!(source.shown(), None);
            source.operate(10, exported.clone());
            prop_assert_eq!(source.shown(), shown.clone());
            source.operate(12, exported);
            prop_assert_eq!(source.shown(), shown);
        }
    }
}

/// The same coordinators write after the delete, so their new entries would hide the exported ones.
#[test]
fn importing_into_a_recreated_value_restores_the_deleted_state_once() {
    let older = [Operation::Increment { by: 7 }, Operation::Increment { by: 20 }];
    let newer = [Operation::Increment { by: 100 }, Operation::Increment { by: 1_000 }];
    let add = |element: &'static str| Operation::Add { elements: vec![element.into()] };
    let field =
        |change| Operation::Fields { changes: vec![FieldChange { name: "f".into(), change }] };
    let counted = |magnitude| Joined::Counter { negative: false, magnitude };
    let elements = |all: &[&'static str]| Joined::Set {
        elements: all.iter().map(|element| Bytes::from(*element)).collect(),
    };
    let map = |value| Joined::Map { fields: vec![JoinedField { name: "f".into(), value }] };
    let cases = [
        (older.clone(), newer.clone(), counted(1_127)),
        ([add("a"), add("b")], [add("c"), add("d")], elements(&["a", "b", "c", "d"])),
        (older.map(field), newer.map(field), map(counted(1_127))),
        (
            [field(add("a")), field(add("b"))],
            [field(add("c")), field(add("d"))],
            map(elements(&["a", "b", "c", "d"])),
        ),
    ];
    for (older, newer, expected) in cases {
        let mut source = Held::default();
        let [first, second] = older;
        source.operate(10, first);
        let early = source.exported();
        source.operate(11, second);
        let exported = source.exported();
        source.change(10, Change::Delete);
        let [first, second] = newer;
        source.operate(10, first);
        source.operate(11, second);
        for import in [&early, &exported, &early, &exported] {
            source.operate(12, import.clone());
        }
        assert_eq!(source.shown(), Some(expected));
    }
}

#[test]
fn a_restored_value_loses_against_every_later_one() {
    let put = |value: &'static str, wall_ms| {
        let bytes = value.into();
        Change::Stamped(Box::new(Stamping { bytes, wall_ms, expires_at_ms: Some(9_000) }))
    };
    let restore = |value: &'static str, at_ms| Operation::Restore {
        stamped: Stamped { at_ms, value: value.into() }.encode(),
        expires_at_ms: None,
    };
    let shown = |held: &Held| {
        let (_, shown, version) = stamped::winner(&held.set).expect("a value");
        (shown.at_ms, shown.value, version.expires_at_ms)
    };
    let mut held = Held::default();
    held.operate(1, restore("old", 100));
    assert_eq!(shown(&held), (100, "old".into(), None), "nothing was there");
    held.change(1, put("new", 200));
    for older in [restore("old", 100), restore("other", 200)] {
        held.operate(2, older);
        assert_eq!(shown(&held), (200, "new".into(), Some(9_000)), "with its own expiry");
    }
    held.operate(2, restore("newer", 300));
    assert_eq!(shown(&held), (300, "newer".into(), None));
}

#[test]
fn an_imported_value_must_match_the_buckets_rule() {
    let state = |rule| held(rule, 10, &[]).exported();
    let restored = Operation::Restore {
        stamped: Stamped { at_ms: 1, value: Bytes::new() }.encode(),
        expires_at_ms: None,
    };
    for rule in MergeRule::ALL {
        for other in RULES {
            assert_eq!(rule.takes(&state(other)), rule == other);
        }
        assert_eq!(rule.takes(&restored), rule == MergeRule::LossyLww);
        assert!(!rule.takes(&Operation::Join { state: "no state".into() }));
    }
}
