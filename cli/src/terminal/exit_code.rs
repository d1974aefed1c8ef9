//! The exit codes of `kv`. Each number means the same for every command.
//!
//! Scripts can rely on the number alone. After 3, nothing was applied and the command can be repeated. After 6, something may have been
//! applied, and only a retry with the printed operation id is safe. The numbers are stable and are never reused.

/// The exit code of a `kv` process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum ExitCode {
    /// The command succeeded.
    Success = 0,
    /// The key or the bucket does not exist.
    NotFound = 1,
    /// The arguments or a file named by them are invalid; nothing was sent.
    Usage = 2,
    /// No node, or too few nodes, could be reached. Nothing was applied.
    Unavailable = 3,
    /// The key has siblings but a single value was requested, the context does not match, or a condition has failed.
    Conflict = 4,
    /// The cluster rejected the request, or one side does not accept the other's certificate. Nothing was applied.
    Refused = 5,
    /// The outcome is unknown, or the write was applied on fewer nodes than asked. The operation id is printed.
    Unknown = 6,
    /// Data failed verification, or an acknowledged write cannot be found.
    Damaged = 7,
    /// `--session`: no reachable replica is as recent as the session.
    SessionUnmet = 8,
    /// `kv lock`: the lease ended while the command ran.
    LockLost = 9,
    /// `kv status`: every partition has its quorum, but an owner is missing or a node is in trouble.
    Degraded = 10,
    /// `kv status`: for some partition no owner reaches a majority of the owners.
    BelowQuorum = 11,
    /// `kv stats`, `kv top --once`, `kv hints`, `kv tombstones`, `kv key why`, `kv conflicts`, `kv bucket usage`: some node did not answer. The other nodes'
    /// replies are printed.
    SomeSilent = 12,
    /// `kv bench overload`: a criterion failed, or the run is inconclusive.
    OverloadFailed = 13,
    /// `kv repair`: not all replicas are confirmed to agree, or a large value is unreadable until other nodes are back.
    NotRepaired = 14,
    /// `kv key why`: a replica is behind.
    OwnersDiffer = 16,
    /// `kv sim`, `kv chaos`: a node, or the simulator, panicked.
    SimulationCrash = 20,
    /// `kv sim`, `kv chaos`: a safety property was violated.
    SimulationSafety = 21,
    /// `kv sim`, `kv chaos`: a liveness property was violated.
    SimulationLiveness = 22,
    /// `kv sim`: one seed gave two different traces.
    SimulationNotDeterministic = 23,
    /// `kv sim swarm`: no property was violated, but coverage is too low: despite many seeds, a rare state was never reached.
    SimulationMissed = 24,
    /// `kv sim run`, `kv chaos run`: no property was violated, but a result is not what the scenario expects.
    ExpectationUnmet = 25,
}

impl ExitCode {
    /// All codes in ascending order, for the help text and for tests.
    pub(crate) const ALL: [ExitCode; 22] = [
        ExitCode::Success,
        ExitCode::NotFound,
        ExitCode::Usage,
        ExitCode::Unavailable,
        ExitCode::Conflict,
        ExitCode::Refused,
        ExitCode::Unknown,
        ExitCode::Damaged,
        ExitCode::SessionUnmet,
        ExitCode::LockLost,
        ExitCode::Degraded,
        ExitCode::BelowQuorum,
        ExitCode::SomeSilent,
        ExitCode::OverloadFailed,
        ExitCode::NotRepaired,
        ExitCode::OwnersDiffer,
        ExitCode::SimulationCrash,
        ExitCode::SimulationSafety,
        ExitCode::SimulationLiveness,
        ExitCode::SimulationNotDeterministic,
        ExitCode::SimulationMissed,
        ExitCode::ExpectationUnmet,
    ];

    /// The number that the shell sees.
    pub(crate) fn number(self) -> u8 {
        self as u8
    }

    /// The code's name in `--json` output: stable, one word or snake case.
    pub(crate) fn name(self) -> &'static str {
        match self {
            ExitCode::Success => "ok",
            ExitCode::NotFound => "not_found",
            ExitCode::Usage => "usage",
            ExitCode::Unavailable => "unavailable",
            ExitCode::Conflict => "conflict",
            ExitCode::Refused => "refused",
            ExitCode::Unknown => "unknown",
            ExitCode::Damaged => "damaged",
            ExitCode::SessionUnmet => "session_unmet",
            ExitCode::LockLost => "lock_lost",
            ExitCode::Degraded => "degraded",
            ExitCode::BelowQuorum => "below_quorum",
            ExitCode::SomeSilent => "some_silent",
            ExitCode::OverloadFailed => "overload_failed",
            ExitCode::NotRepaired => "not_repaired",
            ExitCode::OwnersDiffer => "owners_differ",
            ExitCode::SimulationCrash => "simulation_crash",
            ExitCode::SimulationSafety => "simulation_safety",
            ExitCode::SimulationLiveness => "simulation_liveness",
            ExitCode::SimulationNotDeterministic => "simulation_not_deterministic",
            ExitCode::SimulationMissed => "simulation_missed",
            ExitCode::ExpectationUnmet => "expectation_unmet",
        }
    }

    /// What the code means, in a line of help.
    pub(crate) fn meaning(self) -> &'static str {
        match self {
            ExitCode::Success => "ok",
            ExitCode::NotFound => "not found",
            ExitCode::Usage => "wrong usage; nothing was sent",
            ExitCode::Unavailable => "unavailable; nothing was applied",
            ExitCode::Conflict => "conflict: siblings, a wrong context, or a failed condition",
            ExitCode::Refused => "refused; nothing was applied",
            ExitCode::Unknown => {
                "outcome unknown, or applied on fewer nodes than asked (the operation id is printed)"
            }
            ExitCode::Damaged => "damaged data",
            ExitCode::SessionUnmet => "--session: no reachable replica is as recent as the session",
            ExitCode::LockLost => "lock: the lease was lost while the command ran",
            ExitCode::Degraded => "status: degraded",
            ExitCode::BelowQuorum => "status: below quorum",
            ExitCode::SomeSilent => {
                "stats, top, hints, tombstones, key why: some node did not answer"
            }
            ExitCode::OverloadFailed => {
                "bench overload: a criterion failed, or the run is inconclusive"
            }
            ExitCode::NotRepaired => "repair: not all replicas are confirmed to agree",
            ExitCode::OwnersDiffer => "key why: a replica is behind",
            ExitCode::SimulationCrash => "sim, chaos: crash",
            ExitCode::SimulationSafety => "sim, chaos: safety violated",
            ExitCode::SimulationLiveness => "sim, chaos: liveness violated",
            ExitCode::SimulationNotDeterministic => "sim: not deterministic",
            ExitCode::SimulationMissed => {
                "sim swarm: a rare state was never reached, so coverage is too low"
            }
            ExitCode::ExpectationUnmet => "sim, chaos: a result is not what the scenario expects",
        }
    }

    /// The table of all codes, as the help of `kv` prints it.
    pub(crate) fn table() -> String {
        let mut text = String::from("Exit codes:\n");
        for code in ExitCode::ALL {
            text.push_str(&format!("  {:>2}  {}\n", code.number(), code.meaning()));
        }
        text
    }
}

impl From<ExitCode> for std::process::ExitCode {
    fn from(code: ExitCode) -> std::process::ExitCode {
        std::process::ExitCode::from(code.number())
    }
}

#[cfg(test)]
mod tests {
    use super::ExitCode;

    #[test]
    fn the_numbers_are_the_ones_that_scripts_were_promised() {
        let numbers: Vec<u8> = ExitCode::ALL.iter().map(|code| code.number()).collect();
        assert_eq!(
            numbers,
            [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 16, 20, 21, 22, 23, 24, 25]
        );
    }

    #[test]
    fn every_code_has_its_own_name_and_line_of_help() {
        let mut names: Vec<&str> = ExitCode::ALL.iter().map(|code| code.name()).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), ExitCode::ALL.len());
        assert_eq!(ExitCode::table().lines().count(), ExitCode::ALL.len() + 1);
    }
}
