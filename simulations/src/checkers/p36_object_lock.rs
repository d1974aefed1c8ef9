//! P36: a version that was acknowledged as protected stays readable and unchanged, until its date or an authorised release.

use kvorum_protocol::limits::CLOCK_SKEW_MS;
use kvorum_protocol::{Lock, RetentionMode};

/// How far cluster time can be from the true time.
pub const CLOCK_ERROR_MS: u64 = CLOCK_SKEW_MS * 3 / 2;

/// What clients were told about the lock of one version, and which releases they have asked for.
#[derive(Debug, Default)]
pub struct Protection {
    /// Each acknowledged lock, with the time of its acknowledgement.
    promised: Vec<(u64, Lock)>,
    /// A request can take effect at any later time, so these are never cleared.
    may_be_bypassed: bool,
    may_be_lifted: bool,
}

impl Protection {
    /// Records that a request which has set this lock, or this part of one, has succeeded.
    pub fn promise(&mut self, lock: Lock, now_ns: u64) {
        self.promised.push((now_ns, lock));
    }

    /// Records that a request with the right to bypass governance begins.
    pub const fn bypass(&mut self) {
        self.may_be_bypassed = true;
    }

    /// Records that a request to lift the legal hold begins.
    pub const fn lift(&mut self) {
        self.may_be_lifted = true;
    }

    /// Whether the version was protected throughout a request that began at `began_ns`, and ends at the true time `now_ms`.
    pub fn holds(&self, began_ns: u64, now_ms: u64) -> bool {
        self.promised.iter().filter(|(at_ns, _)| *at_ns < began_ns).any(|(_, lock)| {
            let running = lock.running_retention(now_ms + CLOCK_ERROR_MS);
            let retains = running
                .is_some_and(|it| it.mode == RetentionMode::Compliance || !self.may_be_bypassed);
            retains || lock.hold && !self.may_be_lifted
        })
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::Retention;

    use super::*;

    fn retained(mode: RetentionMode) -> Protection {
        let mut protection = Protection::default();
        protection.promise(
            Lock { retention: Some(Retention { mode, until_ms: 10_000 }), hold: false },
            5,
        );
        protection
    }

    #[test]
    fn a_retention_binds_later_requests_until_its_date() {
        let protection = retained(RetentionMode::Governance);
        assert!(protection.holds(6, 8_000));
        assert!(!protection.holds(4, 8_000));
        assert!(!protection.holds(6, 9_000));
    }

    #[test]
    fn a_bypass_releases_only_governance() {
        for mode in RetentionMode::ALL {
            let mut protection = retained(mode);
            protection.bypass();
            assert_eq!(protection.holds(6, 0), mode == RetentionMode::Compliance);
        }
    }
}
