//! Checks expiry: values expire at the requested time, and reads hide only expired values.
//!
//! Nodes know the correct time while at most one clock is wrong and each node knows two other clocks. Otherwise a value may be hidden early
//! or returned late, and a result is a violation only if no node's clock justifies it.

use std::collections::BTreeSet;

use kvorum_protocol::message::GetDone;
use kvorum_protocol::{VersionSet, limits};

use super::last_write::with_losers;
use super::store::shadow;
use crate::checkers::p25_expiry;
use crate::oracle::{Seen, ShadowDot, WriteId};
use crate::plan::{OperationKind, Rule};
use crate::reached::Rare;
use crate::violation::{Property, Violation};
use crate::world::World;
use crate::world::machines::node::WALL_START_MS;

/// A clock with a larger offset than this counts as wrong.
const RIGHT_WITHIN_MS: u64 = 1_000;

/// The expiry that a write asks for.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Expiry {
    pub(crate) at_ms: Option<u64>,
    pub(crate) ttl_ms: Option<u64>,
}

/// Tracks whether the nodes are able to determine the correct time.
#[derive(Debug, Default)]
pub(crate) struct Clocks {
    /// Nodes whose clocks are or were wrong.
    wrong: BTreeSet<u16>,
    /// When a node last handled an input while it knew fewer than two other clocks.
    unknown_ns: u64,
}

impl World {
    /// The expiry of a write that begins now. Writes alternate between an absolute time and a time to live.
    pub(crate) fn expiry_of(&self, write: WriteId, kind: &OperationKind) -> Expiry {
        let OperationKind::Put { ttl_ms: Some(ttl_ms), .. } = kind else {
            return Expiry::default();
        };
        let at_ms = exact_ms(self.schedule.now_ns()) + ttl_ms;
        match write % 2 {
            0 => Expiry { at_ms: Some(at_ms), ttl_ms: None },
            _ => Expiry { at_ms: None, ttl_ms: Some(*ttl_ms) },
        }
    }

    /// Records which versions of a key have expired by the clocks of all its owners in some epoch.
    pub(crate) fn note_lapses(&mut self, key: u16) {
        let now_ns = self.schedule.now_ns();
        if !self.oracle[usize::from(key)].has_expiries() {
            return;
        }
        let clock = |node: &u16| self.nodes[usize::from(*node)].now(now_ns).wall_ms;
        let earliest =
            |epoch| self.remaining_owners(epoch, &epoch.layout, key).iter().map(clock).min();
        let earliest_ms = self.epochs_since(0).filter_map(earliest).max();
        self.oracle[usize::from(key)].lapse(earliest_ms.unwrap_or(0));
    }

    /// Checks the expiry of a minted version, and records it.
    pub(crate) fn check_minted_expiry(
        &mut self,
        key: u16,
        write: WriteId,
        dot: ShadowDot,
        set: &VersionSet,
    ) -> Result<(), Violation> {
        if !matches!(self.plan.rule, Rule::Siblings | Rule::LossyLww) {
            return Ok(());
        }
        let version = set.versions().iter().find(|(live, _)| shadow(*live) == dot);
        let found = version.and_then(|(_, version)| version.expires_at_ms);
        let latest_ms = self.latest_time_ms();
        let Some(row) = self.history.row(write) else { return Ok(()) };
        let is_right = match (row.expires_at_ms, row.ttl_ms, found) {
            (asked, None, found) => asked == found,
            (None, Some(ttl_ms), Some(at_ms)) => {
                let written_ms = at_ms.saturating_sub(ttl_ms);
                self.check_written(write, at_ms, ttl_ms)?;
                let slack_ms = self.clock_slack_ms();
                let has_jumped = self.may_know_old_clocks(row.invoked_ns);
                written_ms <= latest_ms + slack_ms
                    && (has_jumped || written_ms + slack_ms >= row.earliest_ms)
            }
            _ => false,
        };
        let oracle = &mut self.oracle[usize::from(key)];
        if let (Some(version), Some(at_ms)) = (oracle.version_of(dot), found) {
            oracle.expire(version, at_ms);
        }
        let (asked, ttl_ms) = (row.expires_at_ms, row.ttl_ms);
        let what =
            || format!("write {write} expires at {found:?}, not at {asked:?}, after {ttl_ms:?} ms");
        if is_right { Ok(()) } else { Err(Violation::new(Property::P13, what())) }
    }

    /// Checks the values that a read returned. Each must have its original expiry, and be unexpired by at least one node's clock.
    pub(crate) fn check_expiry(&self, read: WriteId, done: &GetDone) -> Result<(), Violation> {
        let Some(row) = self.history.row(read) else { return Ok(()) };
        let oracle = &self.oracle[usize::from(row.key)];
        for value in &done.values {
            let version = oracle.version_of(shadow(value.dot));
            let expires_at_ms = version.and_then(|version| oracle.expires_at_ms(version));
            expires_at_ms.map_or(Ok(()), |at_ms| self.check_shown(read, at_ms))?;
            let is_over = expires_at_ms
                .is_some_and(|at_ms| at_ms + self.clock_slack_ms() <= row.earliest_ms)
                && !self.may_know_old_clocks(row.invoked_ns);
            if value.expires_at_ms != expires_at_ms || is_over {
                let what = format!(
                    "{} was returned, which expires at {:?}, and was written to expire at {expires_at_ms:?}",
                    value.dot, value.expires_at_ms
                );
                return Err(Violation::new(Property::P13, what));
            }
        }
        Ok(())
    }

    /// Extends a read's result by the versions that it may have hidden, because they have expired or lost to a later timestamp. They count
    /// as deleted, so a write with the read's context replaces them too.
    pub(crate) fn with_expired(
        &mut self,
        read: WriteId,
        key: u16,
        mut seen: Seen,
    ) -> Result<Seen, Violation> {
        let latest_ms = self.latest_time_ms() + self.clock_slack_ms();
        let oracle = &self.oracle[usize::from(key)];
        if self.plan.rule == Rule::LossyLww {
            seen = with_losers(oracle, seen, latest_ms);
        }
        let known = oracle.known(&seen);
        let covered = oracle.covered(&seen.clock);
        let hidden = covered.iter().filter(|version| !known.contains(*version));
        let hidden: Vec<(usize, u64)> = hidden
            .filter_map(|version| Some((version, oracle.expires_at_ms(version)?)))
            .filter(|(_, at_ms)| *at_ms <= latest_ms)
            .collect();
        for (version, at_ms) in &hidden {
            // If another hidden version replaced this one or its twin, it is absent for that reason, not because it expired.
            let write = oracle.versions()[*version].write;
            let is_replaced = |(later, _): &(usize, u64)| {
                let later = &oracle.versions()[*later];
                later.past.contains(*version)
                    || later.write != write && oracle.write_is_in(write, &later.past)
            };
            if !hidden.iter().any(is_replaced) {
                self.check_hidden(read, *at_ms)?;
            }
        }
        if !hidden.is_empty() {
            self.reached.mark(Rare::ExpiredHidden);
        }
        seen.live.extend(hidden.iter().map(|(version, _)| oracle.versions()[*version].dot));
        Ok(seen)
    }

    /// Records a clock that is wrong, at the start or after a jump.
    pub(crate) fn note_clock(&mut self, node: u16) {
        if self.nodes[usize::from(node)].clock.offset_ms.unsigned_abs() > RIGHT_WITHIN_MS {
            self.clocks.wrong.insert(node);
        }
    }

    /// Records whether a node that is about to handle an input knows too few clocks.
    pub(crate) fn note_known_clocks(&mut self, node: u16) {
        let process = self.nodes[usize::from(node)].process.as_ref();
        if process.is_some_and(|process| process.engine.known_clocks() < 2) {
            self.clocks.unknown_ns = self.schedule.now_ns();
        }
    }

    /// Whether every node has known the correct time since `since_ns`.
    fn is_time_known(&self, since_ns: u64) -> bool {
        self.clocks.wrong.len() <= 1 && self.clocks.unknown_ns < since_ns
    }

    /// How far a node's time may be outside the range of all clocks. Its readings of other clocks are off by up to half a round trip.
    const fn clock_slack_ms(&self) -> u64 {
        if self.plan.ask_clock_every_ms > 0 { limits::CLOCK_SKEW_MS } else { 0 }
    }

    /// The latest time that any node may have used. After a clock jumps back, peers extrapolate its old reading until they ask again.
    pub(crate) fn latest_time_ms(&self) -> u64 {
        let since_jump_ms = (self.schedule.now_ns() - self.jumped_ns) / 1_000_000;
        let run_on_ms = if self.plan.ask_clock_every_ms > 0 { since_jump_ms } else { 0 };
        (self.latest_ms + run_on_ms).max(self.wall_clocks().1)
    }

    /// Whether a clock has jumped since `since_ns`, or a node may still use readings from before a jump.
    const fn may_know_old_clocks(&self, since_ns: u64) -> bool {
        self.jumped_ns >= since_ns || (self.plan.ask_clock_every_ms > 0 && self.jumped_ns > 0)
    }

    /// Checks the expiry of a value that was minted now with a time to live.
    fn check_written(&self, write: WriteId, at_ms: u64, ttl_ms: u64) -> Result<(), Violation> {
        let Some(row) = self.history.row(write) else { return Ok(()) };
        match self.is_time_known(row.invoked_ns) {
            true => {
                let times = (exact_ms(row.invoked_ns), exact_ms(self.schedule.now_ns()));
                p25_expiry::check_written(at_ms, ttl_ms, times)
            }
            false => Ok(()),
        }
    }

    /// Checks a value that a read returned.
    fn check_shown(&self, read: WriteId, at_ms: u64) -> Result<(), Violation> {
        let invoked_ns = self.history.row(read).map_or(0, |row| row.invoked_ns);
        match self.is_time_known(invoked_ns) {
            true => p25_expiry::check_shown(at_ms, exact_ms(invoked_ns)),
            false => Ok(()),
        }
    }

    /// Checks a value that a read may have hidden as expired.
    fn check_hidden(&self, read: WriteId, at_ms: u64) -> Result<(), Violation> {
        let invoked_ns = self.history.row(read).map_or(0, |row| row.invoked_ns);
        match self.is_time_known(invoked_ns) {
            true => p25_expiry::check_hidden(at_ms, exact_ms(self.schedule.now_ns())),
            false => Ok(()),
        }
    }
}

/// The time of an exact clock at `at_ns` of virtual time.
const fn exact_ms(at_ns: u64) -> u64 {
    WALL_START_MS as u64 + at_ns / 1_000_000
}
