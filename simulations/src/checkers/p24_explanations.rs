//! P24: `kv key why` explains every difference between replicas correctly.
//!
//! If an owner lacks a dot that others have, the explanation must report that with a reason. The reason is compared with the simulator's
//! record: who minted the dot and when, which acknowledgements and refusals reached the minter, when it considered the owner down, and when
//! each process started. Ages are rounded to milliseconds, and a replica reports at some moment between request and response, so a reason
//! is false only if it is false at every such moment.

use crate::violation::{Property, Violation};

/// One millisecond in nanoseconds. Reported ages are rounded to it.
const MS: u64 = 1_000_000;

/// A reason that `kv key why` gives for a missing write, in the simulator's node numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The coordinator failed to replicate the write to the owner.
    LeftBehind {
        /// The coordinator.
        by: u16,
        /// Why replication failed.
        cause: Cause,
        /// The time from the coordinator giving up until its report, in nanoseconds.
        ago_ns: u64,
    },
    /// The write is still under way.
    UnderWay {
        /// The coordinator.
        by: u16,
    },
    /// The owner cannot read its record.
    Damaged,
    /// The owner lost records and is being rebuilt.
    Rebuilding,
    /// A tombstone GC round removed the owner's record.
    Collected,
    /// The coordinator is one of these nodes, but it is not known which.
    OneOf(Vec<Suspect>),
    /// The records contradict each other, or the difference is unexplained.
    Nothing,
}

/// Why a coordinator failed to replicate a write to an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The owner was unreachable.
    Unreachable,
    /// The owner did not reply in time.
    Late,
    /// The owner refused the write.
    Refused,
}

/// A node that may have minted a dot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Suspect {
    /// The node.
    pub node: u16,
    /// How far back its event log reaches from its report, in nanoseconds. `None` if it did not reply or has no entry for the dot.
    pub remembers_ns: Option<u64>,
    /// Whether it lacked the dot when it replied.
    pub lacks: bool,
}

/// The simulator's ground truth about one dot and the owner that lacks it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Truth {
    /// The node that minted the dot.
    pub minter: u16,
    /// The time of the mint, in virtual nanoseconds.
    pub minted_ns: u64,
    /// When its client began the write.
    pub invoked_ns: u64,
    /// The write's deadline.
    pub deadline_ns: u64,
    /// When the owner's acknowledgement first reached the minter.
    pub acked_ns: Option<u64>,
    /// Whether the minter received a refusal from the owner.
    pub refused: bool,
    /// The intervals in which the minter considered the owner down. An ongoing interval ends in `None`.
    pub down: Vec<(u64, Option<u64>)>,
    /// Whether the owner's store found a damaged record.
    pub damaged: bool,
    /// Whether the owner's store is rebuilding, or was.
    pub rebuilding: bool,
    /// Whether a tombstone GC round told the owner to remove its record.
    pub collected: bool,
}

/// Checks one reason. The request was sent at `asked_ns`, the response at `told_ns`.
pub fn check(
    claim: &Claim,
    truth: &Truth,
    (asked_ns, told_ns): (u64, u64),
) -> Result<(), Violation> {
    match claim {
        Claim::LeftBehind { by, cause, ago_ns } => {
            let earliest = asked_ns.saturating_sub(ago_ns + MS);
            let latest = told_ns.saturating_sub(*ago_ns);
            let is_told =
                latest >= truth.minted_ns && truth.acked_ns.is_none_or(|at| at >= earliest);
            let is_caused = match cause {
                Cause::Unreachable => {
                    let within = |(from, to): &(u64, Option<u64>)| {
                        *from <= latest && to.is_none_or(|to| to >= truth.invoked_ns)
                    };
                    truth.down.iter().any(within)
                }
                Cause::Late => true,
                Cause::Refused => truth.refused,
            };
            evaluate(*by == truth.minter && is_told && is_caused, claim, truth)
        }
        Claim::UnderWay { by } => {
            // A paused node starts the write late, and then has the full timeout.
            let timeout_ns = truth.deadline_ns.saturating_sub(truth.invoked_ns);
            let may_be = asked_ns <= truth.deadline_ns.max(truth.minted_ns) + 2_000 * MS
                || asked_ns <= truth.minted_ns + timeout_ns;
            evaluate(*by == truth.minter && may_be, claim, truth)
        }
        Claim::Damaged => evaluate(truth.damaged, claim, truth),
        Claim::Rebuilding => evaluate(truth.rebuilding, claim, truth),
        Claim::Collected => evaluate(truth.collected, claim, truth),
        Claim::OneOf(suspects) => {
            let is_it = |suspect: &Suspect| {
                let forgot = suspect.remembers_ns.is_none_or(|remembers_ns| {
                    let is_before = truth.minted_ns <= told_ns.saturating_sub(remembers_ns);
                    is_before || suspect.lacks && truth.minted_ns >= asked_ns
                });
                // A write that the store applies after the engine has given up leaves no entry in the engine's event log.
                let was_given_up = truth.minted_ns > truth.deadline_ns;
                suspect.node == truth.minter && (forgot || was_given_up)
            };
            evaluate(suspects.iter().any(is_it), claim, truth)
        }
        Claim::Nothing => evaluate(false, claim, truth),
    }
}

fn evaluate(is_true: bool, claim: &Claim, truth: &Truth) -> Result<(), Violation> {
    match is_true {
        true => Ok(()),
        false => {
            let what =
                format!("a difference is explained as {claim:?}, but the simulator saw {truth:?}");
            Err(Violation::new(Property::P24, what))
        }
    }
}

/// Checks that the reported dots (`told`) are exactly those that the owner lacks. Each list holds `(actor, highest counter)` pairs.
pub fn check_noticed(
    others: &[(u64, u64)],
    own: &[(u64, u64)],
    told: &[(u64, u64)],
) -> Result<(), Violation> {
    let known = |clock: &[(u64, u64)], actor: u64| {
        clock.iter().find(|(other, _)| *other == actor).map_or(0, |(_, counter)| *counter)
    };
    for (actor, counter) in others.iter().filter(|(actor, counter)| known(own, *actor) < *counter) {
        if !told.contains(&(*actor, *counter)) {
            let what = format!("the explanation omits that an owner lacks {actor:x}:{counter}");
            return Err(Violation::new(Property::P24, what));
        }
    }
    for (actor, counter) in told {
        if known(own, *actor) >= *counter || known(others, *actor) < *counter {
            let what = format!("an owner is wrongly reported to lack {actor:x}:{counter}");
            return Err(Violation::new(Property::P24, what));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::{Cause, Claim, MS, Suspect, Truth, check, check_noticed};

    /// Node 1 minted at 100 ms, and was told at 50 ms that the owner is down.
    fn truth() -> Truth {
        Truth {
            minter: 1,
            minted_ns: 100 * MS,
            invoked_ns: 95 * MS,
            deadline_ns: 1_100 * MS,
            down: vec![(50 * MS, Some(200 * MS))],
            ..Truth::default()
        }
    }

    /// Checks a claim that was requested at 500 ms and answered at 510 ms.
    fn holds(claim: &Claim, truth: &Truth) -> bool {
        check(claim, truth, (500 * MS, 510 * MS)).is_ok()
    }

    fn left(by: u16, cause: Cause, ago_ms: u64) -> Claim {
        Claim::LeftBehind { by, cause, ago_ns: ago_ms * MS }
    }

    #[test]
    fn being_left_behind_needs_the_right_node_the_right_cause_and_no_acknowledgement() {
        assert!(holds(&left(1, Cause::Unreachable, 400), &truth()));
        assert!(!holds(&left(2, Cause::Unreachable, 400), &truth()), "another node wrote it");
        assert!(!holds(&left(1, Cause::Unreachable, 450), &truth()), "before it was minted");
        assert!(!holds(&left(1, Cause::Refused, 400), &truth()), "it refused nothing");
        let up = Truth { down: vec![(210 * MS, None)], ..truth() };
        assert!(!holds(&left(1, Cause::Unreachable, 400), &up), "it was up until later");
        let acked = Truth { acked_ns: Some(101 * MS), ..truth() };
        assert!(!holds(&left(1, Cause::Late, 300), &acked), "it had acknowledged it");
        let acked = Truth { acked_ns: Some(300 * MS), ..truth() };
        assert!(holds(&left(1, Cause::Late, 300), &acked), "it acknowledged it later");
    }

    #[test]
    fn a_write_is_under_way_only_within_its_time() {
        assert!(holds(&Claim::UnderWay { by: 1 }, &truth()));
        let under_way = |truth: &Truth, at_ms: u64| {
            check(&Claim::UnderWay { by: 1 }, truth, (at_ms * MS, at_ms * MS)).is_ok()
        };
        assert!(!under_way(&truth(), 3_101));
        let woke_late = Truth { minted_ns: 3_000 * MS, ..truth() };
        assert!(under_way(&woke_late, 3_101) && !under_way(&woke_late, 5_001));
    }

    #[test]
    fn what_is_forgotten_was_minted_before_memory_or_after_the_answer() {
        let suspect = |remembers_ms: u64, lacks| {
            let remembers_ns = Some(remembers_ms * MS);
            Claim::OneOf(vec![Suspect { node: 1, remembers_ns, lacks }])
        };
        assert!(holds(&suspect(300, false), &truth()), "it started at 200 ms");
        assert!(!holds(&suspect(450, false), &truth()), "it remembers since 50 ms");
        let later = Truth { minted_ns: 505 * MS, ..truth() };
        assert!(holds(&suspect(450, true), &later) && !holds(&suspect(450, false), &later));
        let given_up = Truth { minted_ns: 400 * MS, deadline_ns: 300 * MS, ..truth() };
        assert!(holds(&suspect(450, false), &given_up), "nobody waited for it any more");
        let silent = Suspect { node: 1, remembers_ns: None, lacks: false };
        assert!(holds(&Claim::OneOf(vec![silent]), &truth()));
        assert!(!holds(&Claim::OneOf(vec![Suspect { node: 2, ..silent }]), &truth()));
        assert!(!holds(&Claim::Nothing, &truth()));
    }

    #[test]
    fn what_an_owner_lacks_is_said_and_nothing_else() {
        let (others, own) = ([(1, 3), (2, 1)], [(1, 2), (2, 1)]);
        assert_eq!(check_noticed(&others, &own, &[(1, 3)]), Ok(()));
        assert!(check_noticed(&others, &own, &[]).is_err());
        assert!(check_noticed(&others, &own, &[(1, 3), (2, 1)]).is_err());
        assert!(check_noticed(&others, &own, &[(1, 3), (1, 4)]).is_err());
    }
}
