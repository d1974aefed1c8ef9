//! P25: a value expires at the requested time, even if one node's clock is wrong.
//!
//! All times are in milliseconds, measured by an exact clock.

use crate::violation::{Property, Violation};

/// The maximum error of a node's time. A node trusts its own clock within one second of its peers', a plan may skew those by another
/// second, and a clock reading is off by half its round trip, at most one second.
pub const BOUND_MS: u64 = 3_000;

/// Checks the expiry time of a value that was written with a time to live between `from_ms` and `to_ms`.
pub fn check_written(
    at_ms: u64,
    ttl_ms: u64,
    (from_ms, to_ms): (u64, u64),
) -> Result<(), Violation> {
    let written_ms = at_ms.saturating_sub(ttl_ms);
    if written_ms + BOUND_MS >= from_ms && written_ms <= to_ms + BOUND_MS {
        return Ok(());
    }
    let what = format!(
        "a value with a TTL of {ttl_ms} ms expires at {at_ms}, but was written between {from_ms} and {to_ms}"
    );
    Err(Violation::new(Property::P25, what))
}

/// Checks a read that began at `asked_ms` and returned a value that expires at `at_ms`.
pub fn check_shown(at_ms: u64, asked_ms: u64) -> Result<(), Violation> {
    if at_ms + BOUND_MS >= asked_ms {
        return Ok(());
    }
    let what = format!("a read at {asked_ms} returned a value that had expired at {at_ms}");
    Err(Violation::new(Property::P25, what))
}

/// Checks a read that ended at `answered_ms` and hid a value that expires at `at_ms` as expired.
pub fn check_hidden(at_ms: u64, answered_ms: u64) -> Result<(), Violation> {
    if at_ms <= answered_ms + BOUND_MS {
        return Ok(());
    }
    let what = format!("a read at {answered_ms} hid a value that does not expire until {at_ms}");
    Err(Violation::new(Property::P25, what))
}

#[cfg(test)]
mod tests {
    use super::{BOUND_MS, check_hidden, check_shown, check_written};

    #[test]
    fn a_value_that_is_gone_early_or_there_late_is_caught() {
        let (hour_ms, now_ms) = (3_600_000, 1_700_000_000_000);
        let written = |at_ms| check_written(at_ms, 600_000, (now_ms, now_ms + 10));
        assert_eq!(written(now_ms + 600_000 + BOUND_MS), Ok(()));
        assert!(written(now_ms + 600_000 - hour_ms).is_err());
        assert!(written(now_ms + 600_000 + hour_ms).is_err());
        assert_eq!(check_shown(now_ms - BOUND_MS, now_ms), Ok(()));
        assert!(check_shown(now_ms - hour_ms, now_ms).is_err());
        assert_eq!(check_hidden(now_ms + BOUND_MS, now_ms), Ok(()));
        assert!(check_hidden(now_ms + hour_ms, now_ms).is_err());
    }
}
