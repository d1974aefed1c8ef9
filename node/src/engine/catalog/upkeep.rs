//! Starts the catalog's work that no request asks for: starting the catalog, retiring revoked tokens, and finishing interrupted deletions.
//!
//! The change coordinator does it. Two nodes that both take themselves for that only slow each other down. Every node checks periodically
//! while there is such work, so that it can take over. Otherwise no timer runs.
//!
//! A node that has lost its epoch file also runs read barriers, until one has confirmed the catalog that it got from a peer.
//!
//! A stalled change coordinator is up, but never sees that a bucket is closed. So the next voters take over a deletion too, each much later.

use std::collections::BTreeMap;

use kvorum_protocol::Response;
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{Now, Token};

use crate::catalog::intent::Intent;
use crate::catalog::{is_closed, revision_of};
use crate::engine::Engine;
use crate::engine::catalog::deletion::Deletion;
use crate::engine::catalog::start::StartCatalog;
use crate::engine::catalog::{CatalogWork, editor};
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::kernel::registry::Kind;
use crate::limits;

#[derive(Clone, Debug, Default)]
pub(super) struct Upkeep {
    /// The next check, in monotonic nanoseconds.
    next_ns: Option<u64>,
    /// The last machine that starts the catalog or retires tokens, and the last that finishes a deletion. They may have ended.
    editing: Option<Token>,
    deleting: Option<Token>,
    /// The same for the read barrier that confirms the catalog.
    confirming: Option<Token>,
    /// For each revision that keeps a bucket closed, the first check that saw it, in monotonic nanoseconds.
    closed: BTreeMap<u64, u64>,
}

impl CatalogWork {
    /// Checks for work after this input, because the view or the reachable peers have changed.
    pub(crate) fn schedule_check(&mut self, now: Now) {
        self.upkeep.next_ns = Some(now.mono_ns);
    }

    /// When the next check is due, in monotonic nanoseconds.
    pub(crate) fn next_ns(&self) -> Option<u64> {
        self.upkeep.next_ns
    }
}

impl Engine {
    /// Runs the check if it is due, and returns whether it did.
    pub(super) fn start_catalog_upkeep(&mut self, now: Now) -> bool {
        if self.catalog.upkeep.next_ns.take_if(|at_ns| *at_ns <= now.mono_ns).is_none() {
            return false;
        }
        let view = &self.view;
        if view.uses_gossip() || view.is_new_and_alone() || view.epoch.gone.contains(&self.me) {
            return false;
        }
        let is_coordinator = self.change_coordinator() == Some(self.me);
        let has_edit = self.start_due_edit(now, is_coordinator);
        let is_unconfirmed = self.confirm_catalog(now);
        if self.finish_deletion(now) || has_edit || is_unconfirmed {
            let pause_ms = self.options.shrink.interval_ms(limits::CATALOG_UPKEEP_MS);
            self.catalog.upkeep.next_ns.get_or_insert(now.after_ms(pause_ms));
        }
        true
    }

    /// Starts the catalog or retires tokens. Returns whether there is such work.
    fn start_due_edit(&mut self, now: Now, is_coordinator: bool) -> bool {
        let deadline_ns = now.after_ms(limits::PROPOSAL_MS);
        let machine: Box<dyn Machine> = if self.view.catalog.is_none() {
            // A member's return prompts the next check.
            let mut members = self.view.members.iter();
            if !members.all(|member| member.id == self.me || self.peers.is_up(member.id)) {
                return false;
            }
            Box::new(StartCatalog::new(None, deadline_ns))
        } else if self.view.tokens.unretired().next().is_some() {
            Box::new(Unattended::Edit(Intent::RetireTokens, deadline_ns))
        } else {
            return false;
        };
        if is_coordinator && !self.catalog.upkeep.editing.is_some_and(|it| self.machines.has(it)) {
            self.catalog.upkeep.editing = Some(self.start(now, machine, None, Kind::Background));
        }
        true
    }

    /// Starts a read barrier if the catalog needs one. Returns whether it does.
    fn confirm_catalog(&mut self, now: Now) -> bool {
        if !self.epochs.kept().is_catalog_unconfirmed || self.view.catalog.is_none() {
            return false;
        }
        if !self.catalog.upkeep.confirming.is_some_and(|it| self.machines.has(it)) {
            let machine = Box::new(Unattended::Barrier);
            self.catalog.upkeep.confirming = Some(self.start(now, machine, None, Kind::Background));
        }
        true
    }

    /// How long a bucket stays closed before this node takes over its deletion. The change coordinator is the first voter that is up.
    fn takeover_ns(&self) -> u64 {
        let voters = self.view.epoch.voters().into_iter();
        let mut up = voters.filter(|node| *node == self.me || self.peers.is_up(*node));
        let Some(rank) = up.position(|node| node == self.me) else { return u64::MAX };
        let first_ns = self.options.shrink.interval_ms(limits::CATALOG_UPKEEP_MS) * NS_PER_MS;
        first_ns.saturating_mul(limits::TAKEOVER_FACTOR.saturating_pow(rank as u32))
    }

    /// Takes over a deletion that has kept its bucket closed for a while. Returns whether any bucket is closed.
    fn finish_deletion(&mut self, now: Now) -> bool {
        let (view, patience_ns) = (self.view.clone(), self.takeover_ns());
        let upkeep = &mut self.catalog.upkeep;
        let closed = view.buckets.iter().filter(|(_, settings)| is_closed(settings));
        let closed: Vec<_> = closed.map(|(name, settings)| (name, revision_of(settings))).collect();
        let seen_ns = |revision| upkeep.closed.get(revision).copied().unwrap_or(now.mono_ns);
        upkeep.closed = closed.iter().map(|(_, revision)| (*revision, seen_ns(revision))).collect();
        let interrupted = closed
            .iter()
            .find(|(_, revision)| now.mono_ns - upkeep.closed[revision] >= patience_ns);
        if let Some((name, revision)) = interrupted
            && !upkeep.deleting.is_some_and(|machine| self.machines.has(machine))
        {
            let deletion = Deletion::new(now, (*name).clone(), *revision);
            let machine = Box::new(Unattended::Deletion(deletion));
            self.catalog.upkeep.deleting = Some(self.start(now, machine, None, Kind::Background));
        }
        !closed.is_empty()
    }
}

/// Runs work whose response nobody waits for. If it fails, a later check starts it again.
#[derive(Clone)]
enum Unattended {
    Edit(Intent, u64),
    Deletion(Deletion),
    Barrier,
}

impl Machine for Unattended {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.clone() {
            Unattended::Edit(intent, deadline_ns) => editor::edit(turn, intent, deadline_ns),
            Unattended::Deletion(deletion) => {
                turn.start(0, Kind::Background, Box::new(deletion));
                Progress::Waiting
            }
            Unattended::Barrier => {
                turn.await_barrier();
                Progress::Waiting
            }
        }
    }

    fn on_response(
        &mut self,
        _turn: &mut Turn<'_>,
        _index: usize,
        _response: Response,
    ) -> Progress {
        Progress::Done
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}
