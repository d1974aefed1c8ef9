//! P22: two runs of the same plan have the same trace.
//!
//! A run that cannot be repeated cannot be debugged.

use crate::violation::{Property, Violation};

/// Checks the trace hashes of two runs of one plan.
pub fn check(first: u64, second: u64) -> Result<(), Violation> {
    if first == second {
        return Ok(());
    }
    Err(Violation::new(
        Property::P22,
        format!("two runs of one plan have different traces: {first:016x} and {second:016x}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn different_traces_are_caught() {
        assert_eq!(check(1, 1), Ok(()));
        assert!(check(1, 2).is_err());
    }
}
