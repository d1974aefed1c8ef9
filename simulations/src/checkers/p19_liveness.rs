//! P19: every operation ends in time, and all background work terminates.
//!
//! During faults, an operation must get a response only if its coordinator stayed up, unpaused and reachable. Once all faults have ended
//! (*healing*), every operation must get one, and the cluster must become idle within a bounded number of events.
//!
//! Failure detection may be wrong during faults. After healing, every node must know exactly which peers are alive within a bounded time. A
//! node that lost contact with all peers must rejoin by itself.

use crate::history::{Outcome, Row};
use crate::violation::{Property, Violation};

/// Checks that an operation got a response in time. Applies only if its coordinator was up throughout.
pub fn check_ended(row: &Row) -> Result<(), Violation> {
    if row.outcome == Outcome::Pending {
        return Err(Violation::new(
            Property::P19,
            format!(
                "operation {} got no response from node {} by its deadline",
                row.operation, row.coordinator
            ),
        )
        .on_key(row.key));
    }
    Ok(())
}

/// Checks an operation after healing: it must succeed.
pub fn check_succeeded(row: &Row) -> Result<(), Violation> {
    check_ended(row)?;
    if row.outcome != Outcome::Ok {
        return Err(Violation::new(
            Property::P19,
            format!(
                "operation {} ended as {:?} although all nodes were up and connected",
                row.operation, row.outcome
            ),
        )
        .on_key(row.key));
    }
    Ok(())
}

/// Checks that the cluster becomes idle within `allowed` events. Applies to each phase after healing.
pub fn check_rest(events: u64, allowed: u64) -> Result<(), Violation> {
    if events > allowed {
        return Err(Violation::new(
            Property::P19,
            format!("the cluster is still busy after {allowed} events"),
        ));
    }
    Ok(())
}

/// Detects stuck background work after healing: at most `allowed` timers may fire in a row with no other event.
pub fn check_waiting(ticks: u64, allowed: u64) -> Result<(), Violation> {
    if ticks > allowed {
        let what = format!("background work is stuck: {ticks} timers fired with no other event");
        return Err(Violation::new(Property::P19, what));
    }
    Ok(())
}

/// Checks that a node's rebuild has finished, once all other nodes have been up and connected for long enough.
pub fn check_rebuilt(is_rebuilding: bool) -> Result<(), Violation> {
    match is_rebuilding {
        true => Err(Violation::new(Property::P19, "a rebuild does not finish".to_owned())),
        false => Ok(()),
    }
}

/// Detects an endless loop between an engine and its store: one input may cause at most `allowed` steps.
pub fn check_turn(steps: u64, allowed: u64) -> Result<(), Violation> {
    if steps > allowed {
        let what = format!("one input caused more than {allowed} steps between engine and store");
        return Err(Violation::new(Property::P19, what));
    }
    Ok(())
}

/// Checks a node's membership view `within_ms` after the last change. `seen` are the peers that it considers alive, `expected` those that
/// are up and reachable. Both lists are sorted.
pub fn check_members(seen: &[u16], expected: &[u16], within_ms: u64) -> Result<(), Violation> {
    if seen == expected {
        return Ok(());
    }
    let what = format!(
        "{within_ms} ms after the last change, gossip reports nodes {seen:?} as alive instead of {expected:?}"
    );
    Err(Violation::new(Property::P19, what))
}

#[cfg(test)]
mod tests {
    use super::{
        check_ended, check_members, check_rebuilt, check_rest, check_succeeded, check_turn,
        check_waiting,
    };
    use crate::bits::Bits;
    use crate::history::{Outcome, Row};

    fn row(outcome: Outcome) -> Row {
        Row {
            operation: 4,
            client: 0,
            key: 2,
            coordinator: 1,
            strict: false,
            quorum: 2,
            write: true,
            invoked_ns: 0,
            ended_ns: 0,
            deadline_ns: 10,
            outcome,
            told: Bits::new(),
            owed: Bits::new(),
            shown: None,
            context_clock: Vec::new(),
            expires_at_ms: None,
            ttl_ms: None,
            earliest_ms: 0,
            bad_context: false,
        }
    }

    #[test]
    fn an_operation_without_an_answer_is_caught() {
        assert!(check_ended(&row(Outcome::Pending)).is_err());
        assert_eq!(check_ended(&row(Outcome::Indeterminate)), Ok(()));
        assert!(check_succeeded(&row(Outcome::Indeterminate)).is_err());
        assert_eq!(check_succeeded(&row(Outcome::Ok)), Ok(()));
    }

    #[test]
    fn endless_work_is_caught() {
        assert_eq!(check_rest(10, 10), Ok(()));
        assert!(check_rest(11, 10).is_err());
        assert_eq!(check_waiting(10, 10), Ok(()));
        assert!(check_waiting(11, 10).is_err());
        assert_eq!(check_turn(10, 10), Ok(()));
        assert!(check_turn(11, 10).is_err());
        assert!(check_rebuilt(false).is_ok() && check_rebuilt(true).is_err());
    }

    #[test]
    fn an_undetected_failure_or_return_is_caught() {
        assert_eq!(check_members(&[1, 2], &[1, 2], 30_000), Ok(()));
        assert!(check_members(&[1], &[1, 2], 30_000).is_err(), "back, and nobody noticed");
        assert!(check_members(&[1, 2], &[1], 30_000).is_err(), "gone, and nobody noticed");
    }
}
