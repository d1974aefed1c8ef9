//! Histories from real processes, judged by a checker that shares no code with ours: the crate `todc-utils`.

use std::collections::BTreeMap;

use kvorum_simulations::checkers::p26_linearizability::{Answer, Call, Write};
use todc_utils::{Action, History, Specification, WGLChecker};

use crate::dev::directory;
use crate::scenarios::with_scenario;

/// A register. After a write with an unknown outcome, its revision is open until a client sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Register {
    value: Option<u32>,
    revision: u64,
    is_open: bool,
}

impl Specification for Register {
    type State = Register;
    type Operation = Call;

    fn init() -> Register {
        Register::default()
    }

    fn apply(call: &Call, now: &Register) -> (bool, Register) {
        let has =
            |revision| if now.is_open { revision > now.revision } else { revision == now.revision };
        let (condition, value) = (call.write.and_then(|write| write.condition), Some(call.id));
        let seen = |revision| Register { revision, is_open: false, ..*now };
        match call.answer {
            Answer::Applied(new) => {
                (condition.is_none_or(has) && new > now.revision, Register { value, ..seen(new) })
            }
            Answer::Unknown if condition.is_none_or(has) => {
                (true, Register { value, is_open: true, ..*now })
            }
            Answer::Unknown => (true, *now),
            Answer::Saw(revision) => (has(revision) && condition != Some(revision), seen(revision)),
            Answer::Read(revision, put) => {
                (has(revision) && now.value == Some(put), seen(revision))
            }
            Answer::Listed => unreachable!("scenarios do not list"),
        }
    }
}

/// A [`Register`] that takes the answered calls only in the order of their revisions, and counts them.
///
/// Any valid order can be rearranged like that. Without this limit, the search is exponential in the number of concurrent calls, and does not
/// end after a stall on a slow machine.
struct InOrder;

impl Specification for InOrder {
    type State = (Register, usize);
    /// An answered call has its position in that order.
    type Operation = (Call, usize);

    fn init() -> (Register, usize) {
        (Register::init(), 0)
    }

    fn apply(
        (call, position): &(Call, usize),
        (now, answered): &Self::State,
    ) -> (bool, Self::State) {
        let (is_valid, next) = Register::apply(call, now);
        match call.answer {
            Answer::Unknown => (is_valid, (next, *answered)),
            _ => (is_valid && position == answered, (next, answered + 1)),
        }
    }
}

fn is_linearizable(calls: &[Call]) -> bool {
    let mut calls = calls.to_vec();
    calls.sort_by_key(|call| match call.answer {
        Answer::Applied(revision) => (revision, i64::MIN),
        Answer::Saw(revision) | Answer::Read(revision, _) => (revision, call.began),
        Answer::Unknown | Answer::Listed => (u64::MAX, call.began),
    });
    let mut events = Vec::new();
    for (position, call) in calls.into_iter().enumerate() {
        let ended = if call.answer == Answer::Unknown { i64::MAX } else { call.ended };
        events.push((call.began, (position, Action::Call((call, position)))));
        events.push((ended, (position, Action::Response((call, position)))));
    }
    // A call that begins at the very time when another ends is concurrent with it.
    events.sort_by_key(|(at, (_, action))| (*at, matches!(action, Action::Response(_))));
    let actions = events.into_iter().map(|(_, action)| action).collect();
    WGLChecker::<InOrder>::is_linearizable(History::from_actions(actions))
}

/// Runs `kv chaos run`. Returns the number of keys that the checker rejects, and all calls.
fn evaluate(scenario: &str, arguments: &str, code: i32) -> (usize, Vec<Call>) {
    let home = directory();
    with_scenario(home.path(), scenario, &format!("chaos run {arguments} --history calls.json"))
        .expect(code);
    let json = std::fs::read(home.path().join("calls.json")).expect("it was written");
    let keys: BTreeMap<u16, Vec<Call>> = serde_json::from_slice(&json).expect("a history");
    let rejected = keys.values().filter(|calls| !is_linearizable(calls));
    let (rejected, calls) = (rejected.count(), Vec::from_iter(keys.values().flatten().copied()));
    println!(
        "todc-utils rejects {rejected} of {} keys, with {} operations",
        keys.len(),
        calls.len()
    );
    (rejected, calls)
}

#[test]
fn another_checker_accepts_the_histories_of_kills_pauses_partitions_a_wipe_and_a_replacement() {
    // The built-in scenario at a lower rate, because that checker is exponential in the number of writes with an unknown outcome.
    let text = include_str!("../../simulations/scenarios/compare-and-set.toml");
    let text = format!(
        "partitions = 16\n{}",
        text.replace("keys = 20", "keys = 20\nrate = 60\ntimeout = '30s'")
    );
    let (rejected, calls) = evaluate(&text, "mine.toml", 0);
    assert_eq!(rejected, 0);
    let is_swap = |call: &&Call| call.write.is_some_and(|write| write.condition.is_some());
    assert!(
        calls.iter().filter(is_swap).filter(|it| matches!(it.answer, Answer::Applied(_))).count()
            > 50
    );
}

#[test]
fn it_decides_on_many_concurrent_calls_and_rejects_a_stale_read() {
    let call = |id: u32, write, answer| Call { id, began: -i64::from(id), ended: 1, write, answer };
    let mut calls = Vec::new();
    for id in 1..=40 {
        calls.push(call(id, Some(Write::default()), Answer::Applied(id.into())));
        calls.push(call(id, None, Answer::Read(id.into(), id)));
    }
    assert!(is_linearizable(&calls));
    calls.push(Call { began: 2, ended: 3, ..call(0, None, Answer::Read(39, 39)) });
    assert!(!is_linearizable(&calls));
}

#[test]
#[cfg(feature = "planted")]
fn it_rejects_the_history_of_a_planted_bug() {
    // Each half of the cluster has owners of every key, and the bug gives both a majority.
    let text = r#"
        nodes = 4
        partitions = 16
        time = "16s"
        workload = { kind = "consensus", keys = 40, rate = 80, timeout = "30s" }
        step = [{ at = "0s", do = "cut n1,n2" }, { at = "10s", do = "kill n1,n2" }]"#;
    assert!(evaluate(text, "mine.toml --planted 183-fallback-votes", 21).0 > 0);
}
