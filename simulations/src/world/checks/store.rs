//! Checks store events against the oracle.
//!
//! Each mint must have a new dot, and is registered with its shadow past. Every resulting record is checked for false domination, false
//! concurrency and failed writes. Once a version is durable on a node, the node must keep it until the hint is delivered, the record is
//! handed over, tombstone GC removes it, or the plan destroys the disk.

use kvorum_protocol::{
    Change, Dot, EncodedSet, OperationId, RecordKey, Space, Version, VersionSet, limits,
};
use kvorum_ring::NodeId;
use kvorum_store::memory_index::MemoryIndex;
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{
    DamageNotice, Job, MintedDot, Now, Obsolete, Opened, StoreEvent, StoreRefusal, StoreRequest,
    StoreWrite, Token,
};

use super::finish::CHURNED;
use crate::bits::Bits;
use crate::checkers::{
    p3_siblings, p4_domination, p5_dots, p6_contexts, p8_resurrection, p9_hints, p14_honest_results,
};
use crate::holders::Shelf;
use crate::oracle::{Seen, ShadowDot, WriteId};
use crate::plan::{Moment, Rule};
use crate::reached::Rare;
use crate::violation::{Property, Violation};
use crate::world::World;
use crate::world::machines::node::{OWN_TOKENS, Pending};

/// A tombstone grace period of this length outlasts every retry and forwarded write of a plan with tombstone GC.
const LONG_REST_MS: u64 = 1_500;

/// The timestamp error allowed on top of the clock skew limit: a clock reply may take as long as that limit, and clocks drift.
const SLACK_MS: u64 = limits::CLOCK_SKEW_MS + 100;

type Store = Opened<SimFiles, MemoryIndex>;

impl World {
    /// Records a request to a store, so that its events can be assigned to a key and a write.
    pub(crate) fn note_request(&mut self, number: u16, request: &StoreRequest) {
        self.digest_request(number, request);
        self.note_machine(request);
        self.note_poll(number, request);
        let (token, key, change) = match request {
            StoreRequest::Write { token, key, write, .. } => (token, key, Some(write)),
            StoreRequest::EndHint { token, key, .. }
            | StoreRequest::Collect { token, key, .. }
            | StoreRequest::Release { token, key, .. }
            | StoreRequest::Remove { token, key } => (token, key, None),
            StoreRequest::Log { range, .. } if range.partitions.is_empty() => {
                return self.reached.mark(Rare::LogVerified);
            }
            _ => return,
        };
        if key.key.as_bytes() == CHURNED {
            // Rebuilds copy this key too. It is not checked.
            return;
        }
        let record = key;
        let spent = match request {
            StoreRequest::Collect { what: Obsolete::Entries(spent), .. } => Some(spent),
            _ => None,
        };
        let key = match Self::number_of_key(&record.key) {
            Ok(key) => key,
            Err(violation) => return self.report(Err(violation), Some(number), None),
        };
        self.check_request(number, key, request);
        if matches!(request, StoreRequest::Collect { .. }) && spent.is_none() {
            self.fire_triggers(Moment::Collecting, number);
        }
        if self.plan.rule == Rule::Consensus {
            return self.note_step(number, key, request);
        }
        if record.space == Space::Owned && change.is_none() {
            self.explanations.note_collecting(number, key);
        }
        let is_of_upload = change.is_some_and(begins_or_aborts);
        let write =
            change.filter(|_| !is_of_upload).and_then(|it| self.note_update(number, key, it));
        self.log(Some(number), Some(key), || match write {
            Some(write) => format!("asks its store to mint write {write}"),
            None if change.is_none() => {
                "asks its store to remove the record or prune its clock".to_owned()
            }
            None => "asks its store to merge".to_owned(),
        });
        let covered = change.is_none().then(Bits::new);
        let released = (change.is_none() && spent.is_none()).then(|| record.clone());
        spent.inspect(|spent| self.note_spent(key, spent));
        let (token, minted, changed, uploads) = (*token, None, false, Vec::new());
        let is_handed = matches!(request, StoreRequest::Release { .. });
        let pending = Pending {
            handed_to: is_handed.then(|| self.owners_in(self.epoch_of(number), key)),
            shelf: shelf_of(record),
            token,
            key,
            write,
            is_of_upload,
            is_copy: matches!(change, Some(StoreWrite::Copy { .. })),
            heals: matches!(change, Some(StoreWrite::Heal { .. })),
            covered,
            minted,
            changed,
            released,
            uploads,
        };
        if let Some(process) = &mut self.nodes[usize::from(number)].process {
            process.pending.push_back(pending);
        }
    }

    /// Checks a store request that removes a hint or repairs a corrupt record, and records one that stores a hint.
    fn check_request(&mut self, number: u16, key: u16, request: &StoreRequest) {
        match request {
            StoreRequest::EndHint { target, set, .. } => {
                self.check_release(number, key, *target, &seen(set));
            }
            StoreRequest::Write { token, write: StoreWrite::Heal { .. }, .. } => {
                self.check_repair(number, token.0, key);
            }
            StoreRequest::Write { key, hint: Some(_), .. } => {
                self.reached.mark(Rare::HintHeld);
                self.disturb_watches(number, Some(key.partition));
            }
            _ => {}
        }
    }

    /// The write that this request mints, if any. Also checks its timestamp.
    fn note_update(&mut self, number: u16, key: u16, update: &StoreWrite) -> Option<WriteId> {
        let StoreWrite::Update { operation, change, .. } = update else { return None };
        let write = write_of(*operation);
        if let Change::Stamped(stamping) = change {
            let checked = self.check_stamp((number, key), write, stamping.wall_ms);
            self.report(checked, Some(number), Some(key));
        }
        Some(write)
    }

    /// Checks an event of a node's store.
    pub(crate) fn check_event(&mut self, number: u16, event: &StoreEvent) {
        self.digest_event(number, event);
        self.check_acceptor(number, event);
        match event {
            StoreEvent::Head { .. } => self.reached.mark(Rare::HeadRead),
            StoreEvent::Applied { token, set, minted, changed } => {
                self.note_applied(number, *token, set, (minted.as_ref(), *changed));
            }
            StoreEvent::Durable { token } => {
                let Some(process) = &mut self.nodes[usize::from(number)].process else { return };
                let waiting = process
                    .pending
                    .iter()
                    .position(|one| one.token == *token && one.covered.is_some());
                let Some(pending) = waiting.and_then(|index| process.pending.remove(index)) else {
                    return;
                };
                let Pending { key, covered, changed, released, uploads, handed_to, shelf, .. } =
                    pending;
                if let Some(record) = released {
                    match handed_to {
                        Some(owners) => self.check_handover((number, key, shelf), &owners),
                        None if shelf == Shelf::Owned => self.note_collected(number, key),
                        None => {}
                    }
                    if shelf == Shelf::Owned {
                        self.holders.write_anew(number, key);
                        self.holders.end_doubt(number, key);
                    }
                    return self.let_go(number, key, &record);
                }
                self.check_hint_bytes(number);
                if changed && shelf == Shelf::Owned {
                    self.holders.write_anew(number, key);
                }
                if pending.heals {
                    self.holders.end_doubt(number, key);
                }
                self.holders.hold(number, key, shelf, &covered.unwrap_or_default());
                self.hold_uploads(number, &uploads);
                self.log(Some(number), Some(key), || "its change is durable".to_owned());
            }
            StoreEvent::Log { page, .. } => self.check_streamed(number, &page.records),
            StoreEvent::Records { result: Ok(page), .. } if page.fingerprinted > 0 => {
                self.reached.mark(Rare::Fingerprinted)
            }
            StoreEvent::Recent { token, page } => self.check_poll(number, *token, page),
            StoreEvent::HintDropped { key } => self.check_drop(number, key),
            StoreEvent::HintReadable { .. } => self.reached.mark(Rare::HintReadable),
            StoreEvent::Refused { token, reason } => {
                if *reason == StoreRefusal::HintsFull {
                    self.reached.mark(Rare::HintRefused);
                }
                let Some(process) = &mut self.nodes[usize::from(number)].process else { return };
                let waiting = process.pending.iter().position(|one| {
                    one.token == *token && (one.covered.is_none() || one.released.is_some())
                });
                let key =
                    waiting.and_then(|index| process.pending.remove(index)).map(|one| one.key);
                self.log(Some(number), key, || format!("its store refuses: {reason}"));
            }
            StoreEvent::Damage(notice) => self.note_damage(number, notice),
            StoreEvent::Poisoned { reason } => {
                self.log(Some(number), None, || format!("its store is poisoned: {reason}"));
            }
            _ => self.check_rebuild(number, event),
        }
    }

    /// Checks that a read in log order has returned no superseded record.
    fn check_streamed(&mut self, number: u16, records: &[(RecordKey, EncodedSet)]) {
        for (record, set) in records {
            self.reached.mark(Rare::Streamed);
            if let Ok(key) = Self::number_of_key(&record.key)
                && self.plan.rule != Rule::Consensus
            {
                self.note_lapses(key);
                self.report(
                    self.check_kept((number, key, Shelf::Owned), &seen(set)),
                    Some(number),
                    Some(key),
                );
            }
        }
    }

    /// Checks a change that a store has applied.
    fn note_applied(
        &mut self,
        number: u16,
        token: Token,
        set: &VersionSet,
        (minted, changed): (Option<&MintedDot>, bool),
    ) {
        let Some(process) = &mut self.nodes[usize::from(number)].process else { return };
        let is_waiting = |one: &Pending| one.token == token && one.covered.is_none();
        let Some(index) = process.pending.iter().position(is_waiting) else { return };
        let Pending { key, write, is_of_upload, is_copy, shelf, .. } = process.pending[index];
        if changed && !is_copy && shelf == Shelf::Owned {
            process.notices.changes.note(key);
        }
        process.served = true;
        minted.filter(|_| is_of_upload).inspect(|begun| self.note_upload(key, begun.dot.actor));
        let minted = minted.filter(|_| !is_of_upload);
        let covered = match self.check_applied(number, key, write, set, minted, changed) {
            Ok(covered) => covered,
            Err(violation) => return self.report(Err(violation), Some(number), Some(key)),
        };
        if let (Some(minted), Some(write)) = (minted, write) {
            let manifest = set.version(minted.dot).and_then(Version::manifest);
            manifest.inspect(|manifest| self.note_manifest(minted.dot, manifest));
            self.note_mint(number, key, minted.dot, (token.0, write));
        }
        if let Some(process) = &mut self.nodes[usize::from(number)].process {
            let pending = &mut process.pending[index];
            pending.uploads = set.uploads().map(|upload| upload.id).collect();
            pending.covered = Some(covered);
            pending.changed = changed;
            pending.minted = minted.map(|minted| minted.dot);
        }
    }

    fn note_damage(&mut self, number: u16, notice: &DamageNotice) {
        match notice {
            DamageNotice::Unreadable { .. } => {
                self.explanations.note_damage(number);
                self.reached.mark(Rare::Unreadable);
            }
            DamageNotice::Record { .. } => {
                self.explanations.note_damage(number);
                self.reached.mark(Rare::RecordDamaged);
            }
            DamageNotice::IndexRebuilt { .. } => self.reached.mark(Rare::IndexRebuilt),
            _ => {}
        }
        self.log(Some(number), None, || format!("its store notices damage: {notice:?}"));
    }

    /// Checks a change that was applied, and returns the versions that the record's clock covers.
    fn check_applied(
        &mut self,
        number: u16,
        key: u16,
        write: Option<WriteId>,
        set: &VersionSet,
        minted: Option<&MintedDot>,
        changed: bool,
    ) -> Result<Bits, Violation> {
        let seen = seen(set);
        self.note_lapses(key);
        if let (Some(minted), Some(write)) = (minted, write) {
            self.check_mint(number, key, write, minted, &seen)?;
            self.check_minted_expiry(key, write, shadow(minted.dot), set)?;
            self.note_stamp(key, shadow(minted.dot), set);
        } else if minted.is_some() {
            return Err(Violation::new(Property::P5, "a merge minted a dot".to_owned()));
        }
        if self.plan.rule != Rule::Siblings && seen.live.len() > 1 {
            self.reached.mark(Rare::BranchesMet);
        }
        let oracle = &self.oracle[usize::from(key)];
        if changed || minted.is_some() {
            p8_resurrection::check_stays_away(oracle, &seen)?;
            p4_domination::check(oracle, &seen)?;
            p3_siblings::check(oracle, &seen)?;
            p14_honest_results::check_seen(oracle, &seen)?;
        }
        let covered = oracle.covered(&seen.clock);
        if minted.is_none() {
            self.spread[usize::from(key)].union_with(&covered);
            self.log(Some(number), Some(key), || {
                format!("merged ({changed}) to {}", describe(&seen))
            });
        }
        Ok(covered)
    }

    /// Checks a mint and registers it with its shadow past.
    fn check_mint(
        &mut self,
        number: u16,
        key: u16,
        write: WriteId,
        minted: &MintedDot,
        seen: &Seen,
    ) -> Result<(), Violation> {
        let dot = shadow(minted.dot);
        self.log(Some(number), Some(key), || {
            format!(
                "mints {dot:?} for write {write}, replacing {:?}: {}",
                minted.replaced,
                describe(seen)
            )
        });
        let oracle = &mut self.oracle[usize::from(key)];
        let Some(row) = self.history.row(write) else {
            return Err(Violation::new(
                Property::P5,
                format!("write {write} was minted, but no client sent it"),
            ));
        };
        // With a shorter grace period, a late attempt may outlive the tombstone.
        if self.plan.gc.is_some_and(|pace| pace.rest_ms >= LONG_REST_MS) {
            p8_resurrection::check_mint(oracle, write)?;
        }
        p14_honest_results::check_mint(oracle, write)?;
        // Finishing an upload mints the same dot on every node.
        let earlier = oracle.version_of(dot).filter(|version| {
            self.transfers.known.contains_key(&minted.dot.actor)
                && oracle.versions()[*version].write == write
        });
        if earlier.is_none() {
            p5_dots::check_mint(oracle, write, dot)?;
        }
        if row.bad_context {
            return p6_contexts::check_bad_context(false, true);
        }
        let past = match &row.shown {
            Some(shown) => {
                p6_contexts::check_mint(&row.context_clock, &seen.clock)?;
                shown.clone()
            }
            // For a `latest` write, the past consists of the versions that the coordinator reports as replaced.
            None => {
                let replaced = minted.replaced.iter().copied().map(shadow).collect();
                oracle.history(&Seen { clock: seen.clock.clone(), live: replaced })
            }
        };
        if row.shown.is_some() && seen.live.len() > 1 {
            self.reached.mark(Rare::StaleContext);
        }
        if let Some(version) = earlier {
            self.reached.mark(Rare::UploadEndedTwice);
            oracle.mint_again(version, &past);
            return Ok(());
        }
        if !oracle.versions_of(write).is_empty() {
            self.reached.mark(Rare::TwinMint);
        }
        let last = &mut self.nodes[usize::from(number)].actors[usize::from(key)];
        if last.is_some_and(|actor| actor != dot.actor) {
            self.reached.mark(Rare::FreshActorForOldKey);
        }
        *last = Some(dot.actor);
        oracle.register(write, dot, !seen.live.contains(&dot), past);
        self.note_minted_in(number, write);
        if !self.owners_in(self.epoch_of(number), key).contains(&number) {
            self.reached.mark(Rare::FallbackMinted);
        }
        self.count_mint(number);
        Ok(())
    }

    /// Checks the timestamp of a write in a last-write-wins bucket.
    fn check_stamp(
        &self,
        (number, key): (u16, u16),
        write: WriteId,
        stamp_ms: u64,
    ) -> Result<(), Violation> {
        let now_ns = self.schedule.now_ns();
        let invoked_ns = self.history.row(write).map_or(0, |row| row.invoked_ns);
        if self.jumped_ns >= invoked_ns {
            return Ok(());
        }
        let wall_ms = |node: &u16| self.nodes[usize::from(*node)].now(now_ns).wall_ms;
        let epoch = self.epoch_of(number);
        let owners_ms: Vec<u64> = self.owners_in(epoch, key).iter().map(wall_ms).collect();
        // During a hand-over, the nodes of the former layout are no longer fallbacks.
        let (_, current) = self.preference_list(&epoch.layout, key);
        let mut fallbacks = self.others_in(epoch, key);
        fallbacks.retain(|node| epoch.former().is_none() || current.contains(node));
        let fallbacks_ms: Vec<u64> = fallbacks.iter().map(wall_ms).collect();
        let most_ms = limits::CLOCK_SKEW_MS + SLACK_MS;
        // A retry gets its timestamp before it looks up earlier attempts, which may take half of its timeout.
        let ages_ms = (0..=(now_ns - invoked_ns) / 1_000_000).step_by(100);
        let checks = ages_ms.map(|age_ms| {
            p14_honest_results::check_stamp(stamp_ms + age_ms, &owners_ms, &fallbacks_ms, most_ms)
        });
        checks.reduce(Result::or).unwrap_or(Ok(()))
    }

    /// Checks the records that a store recovered. Repair would hide a loss from later checks, so a clone of the store is read at once. A
    /// store that reports lost records will be rebuilt, and is not checked here.
    pub(crate) fn check_opened(&mut self, number: u16, opened: &Store) {
        let node = &self.nodes[usize::from(number)];
        let mut keys: Vec<u16> = (0..self.plan.topology.keys).collect();
        let is_large = self.plan.large.is_some();
        keys.retain(|key| {
            is_large
                || !self.holders.now(number, *key).is_empty()
                || !self.holders.perhaps(number, *key).is_empty()
        });
        // Until the record has been read, assume that any applied version may have survived.
        for key in keys.iter().filter(|_| !opened.report.created) {
            let perhaps = self.holders.perhaps(number, *key);
            self.recovered.entry((number, *key)).or_default().union_with(&perhaps);
        }
        if opened.report.rebuilding || node.files.fault_is_pending() || keys.is_empty() {
            return;
        }
        let now = node.now(self.schedule.now_ns());
        let mut copy = opened.clone();
        for key in keys {
            self.note_lapses(key);
            let (mut found, mut is_read) = (Bits::new(), true);
            for space in [Space::Owned, Space::Hinted] {
                let record = self.record_of(self.keys[usize::from(key)].clone()).in_space(space);
                let place = (number, key, shelf_of(&record));
                // Unreadable records are checked when they are read.
                let Some(held) = read(&mut copy, now, record) else {
                    is_read = false;
                    continue;
                };
                let held = held.map(|set| seen(&set)).unwrap_or_else(Seen::default);
                self.report(self.check_kept(place, &held), Some(number), Some(key));
                let covered = self.oracle[usize::from(key)].covered(&held.clock);
                found.union_with(&covered);
            }
            let recovered = self.recovered.entry((number, key)).or_default();
            match is_read {
                true => *recovered = found,
                false => recovered.union_with(&found),
            }
        }
    }

    /// Checks that the owner has durably stored all versions of a hint before the fallback removes it.
    fn check_release(&mut self, number: u16, key: u16, target: NodeId, held: &Seen) {
        let owner = self.number_of(target);
        let oracle = &self.oracle[usize::from(key)];
        let covered = oracle.covered(&held.clock);
        let given = self.holders.ever(owner, key);
        let checked = p9_hints::check_forgotten(oracle, &covered, &given, owner);
        self.report(checked, Some(number), Some(key));
    }

    /// Records a durable removal. A hint still counts as a copy if it is kept for another owner and no write to it is pending.
    fn let_go(&mut self, number: u16, key: u16, record: &RecordKey) {
        let Some(process) = &self.nodes[usize::from(number)].process else { return };
        let shelf = shelf_of(record);
        let is_again =
            |one: &Pending| (one.key, one.shelf) == (key, shelf) && one.released.is_none();
        let is_removed = !process.shard.holds_hint(record);
        if is_removed || process.pending.iter().any(is_again) {
            // With a write pending, the remaining copy is uncertain and does not count.
            self.holders.let_go(number, key, shelf);
            self.lose_uploads(number, Some(key));
            self.log(Some(number), Some(key), || "has removed its copy".to_owned());
        }
        if is_removed && shelf == Shelf::Hinted {
            self.check_handoff(number, key);
        }
    }

    /// Handles the changes that were pending when a node died. Applied writes may have survived. Pending removals may be durable too, so
    /// those copies no longer count.
    pub(crate) fn forget_released(&mut self, number: u16, pending: &[Pending]) {
        for applied in pending.iter().filter(|one| one.shelf == Shelf::Owned) {
            applied
                .covered
                .as_ref()
                .inspect(|it| self.holders.hold_perhaps(number, applied.key, it));
        }
        for released in pending.iter().filter(|one| one.released.is_some()) {
            if released.shelf == Shelf::Owned && released.handed_to.is_none() {
                self.note_perhaps_collected(number, released.key);
                continue;
            }
            let owned = self.holders.now_on(number, released.key, Shelf::Owned);
            self.holders.hold_perhaps(number, released.key, &owned);
            self.holders.let_go(number, released.key, released.shelf);
        }
    }

    /// Checks a hint that a store dropped because of its age or for lack of space.
    fn check_drop(&mut self, number: u16, record: &RecordKey) {
        self.reached.mark(Rare::HintDropped);
        let Ok(key) = Self::number_of_key(&record.key) else { return };
        let oracle = &self.oracle[usize::from(key)];
        // Former owners count too, because they have handed the record over.
        let as_owner = |node| self.holders.ever_on(node, key, Shelf::Owned);
        let ever: Vec<_> = (0..self.plan.topology.nodes).map(as_owner).collect();
        let held = self.holders.undelivered(number, key);
        let rows = self
            .epochs
            .chosen
            .values()
            .map(|epoch| self.preference_list(&epoch.layout, key).0.len());
        let shortest = rows.min().unwrap_or(0);
        // A version that was superseded within the hint is already gone, so the drop does not lose it.
        let is_replaced =
            |version| held.iter().any(|later| oracle.versions()[later].past.contains(version));
        // A later hint that repeats a version which was handed over owes the owners nothing.
        let delivered = self.holders.handed_off(number, key);
        let held = held.iter().filter(|version| !delivered.contains(*version));
        let held = held.filter(|version| {
            let write = oracle.versions()[*version].write;
            self.holders.has_counted(number, write) && !is_replaced(*version)
        });
        let counted = held.map(|version| {
            let write = oracle.versions()[version].write;
            let needed = self.history.row(write).map_or(0, |row| usize::from(row.quorum));
            // A retry may have minted a second version of the write.
            let has_copy = |node: &u16| {
                let hinted = self.holders.now_on(*node, key, Shelf::Hinted);
                let is_counted = *node != number && self.holders.has_counted(*node, write);
                oracle.write_is_in(write, &ever[usize::from(*node)])
                    || is_counted && oracle.write_is_in(write, &hinted)
            };
            (version, (0..self.plan.topology.nodes).filter(has_copy).count(), needed.min(shortest))
        });
        let checked = p9_hints::check_dropped(oracle, counted);
        self.report(checked, Some(number), Some(key));
        let (oracle, nodes) = (&self.oracle[usize::from(key)], self.plan.topology.nodes);
        self.holders.lose_key(number, nodes, key, oracle);
        self.holders.let_go(number, key, Shelf::Hinted);
        if let Some(process) = &mut self.nodes[usize::from(number)].process {
            // Changes applied before the drop precede it in the log, so they are void once durable.
            let applied = process
                .pending
                .iter_mut()
                .filter(|one| (one.key, one.shelf) == (key, Shelf::Hinted));
            applied
                .filter_map(|one| one.covered.as_mut())
                .for_each(|covered| *covered = Bits::new());
        }
        self.log(Some(number), Some(key), || "drops its hint".to_owned());
    }

    /// Checks that a node still lists its durable hints. Runs only when the number of hinted keys has decreased.
    pub(crate) fn look_for_hints(&mut self, number: u16) {
        let Some(process) = &mut self.nodes[usize::from(number)].process else { return };
        if process.shard.is_reindexing() {
            // Hints are not listed during an index rebuild. Check all of them afterwards.
            process.hinted = usize::MAX;
            return;
        }
        let hinted = process.shard.hint_stats().keys;
        if std::mem::replace(&mut process.hinted, hinted) <= hinted {
            return;
        }
        for key in 0..self.plan.topology.keys {
            let durable = self.holders.now_on(number, key, Shelf::Hinted);
            if durable.is_empty() {
                continue;
            }
            let record = self.record_of(self.keys[usize::from(key)].clone());
            let Some(process) = &self.nodes[usize::from(number)].process else { return };
            let is_released =
                process.pending.iter().any(|one| one.key == key && one.released.is_some());
            let is_listed = process.shard.holds_hint(&record.in_space(Space::Hinted));
            let oracle = &self.oracle[usize::from(key)];
            let checked = p9_hints::check_held(oracle, &durable, is_listed || is_released);
            self.report(checked, Some(number), Some(key));
        }
    }

    /// Checks the size limit of a node's hints.
    fn check_hint_bytes(&mut self, number: u16) {
        let Some(process) = &self.nodes[usize::from(number)].process else { return };
        let stats = process.shard.hint_stats();
        let taken = stats.bearing_bytes + stats.spare_bytes + stats.unread_bytes;
        let most = self.nodes[usize::from(number)].most_hint_bytes();
        let checked = p9_hints::check_bounded(taken, most);
        self.report(checked, Some(number), None);
    }

    /// Checks and records a node's durable removal of a tombstone.
    fn note_collected(&mut self, number: u16, key: u16) {
        self.note_lapses(key);
        let covered = self.holders.now_on(number, key, Shelf::Owned);
        if self.epoch_of(number).since > 0 {
            self.reached.mark(Rare::ReclaimedAfterChange);
        }
        let checked = p8_resurrection::check_collected(&self.oracle[usize::from(key)], &covered);
        self.report(checked, Some(number), Some(key));
        if let Some(deleted_ms) = self.deleted_ms_ago(key, &covered) {
            let rest_ms = self.plan.gc.unwrap_or_default().rest_ms;
            self.report(
                p8_resurrection::check_rested(deleted_ms, rest_ms),
                Some(number),
                Some(key),
            );
            self.collected_ms.push(deleted_ms);
        }
        self.reached.mark(if self.healed { Rare::Reclaimed } else { Rare::ReclaimedAmidFaults });
        self.oracle[usize::from(key)].note_collected(&covered);
    }

    /// Handles a crash during a tombstone removal, which may be durable. Treats it as done, unless a value was written in the meantime.
    fn note_perhaps_collected(&mut self, number: u16, key: u16) {
        self.note_lapses(key);
        let covered = self.holders.now_on(number, key, Shelf::Owned);
        let oracle = &mut self.oracle[usize::from(key)];
        if !covered.iter().any(|version| oracle.is_undeleted(version)) {
            oracle.note_collected(&covered);
            self.holders.let_go(number, key, Shelf::Owned);
        }
    }

    /// Checks the pruning of clock entries: every version that they cover must have been replaced or deleted.
    fn note_spent(&mut self, key: u16, spent: &[Dot]) {
        let clock: Vec<(u64, u64)> =
            spent.iter().map(|event| (event.actor.0, event.counter)).collect();
        self.note_lapses(key);
        let oracle = &mut self.oracle[usize::from(key)];
        let covered = oracle.covered(&clock);
        let checked = p8_resurrection::check_spent(oracle, &covered);
        // Without these entries, the record no longer accounts for the versions that the pruned writes had replaced.
        let replaced = oracle.closure(covered.iter());
        oracle.note_collected(&replaced);
        self.report(checked, None, Some(key));
        self.reached.mark(Rare::ClockPruned);
    }

    /// Milliseconds since the latest delete among these versions was minted.
    fn deleted_ms_ago(&self, key: u16, versions: &Bits) -> Option<u64> {
        let oracle = &self.oracle[usize::from(key)];
        let deletes = versions.iter().map(|version| &oracle.versions()[version]);
        let minted = deletes.filter(|version| version.delete);
        let last_ns =
            minted.filter_map(|version| self.explanations.minted_ns(key, version.dot)).max();
        last_ns.map(|last_ns| (self.schedule.now_ns() - last_ns) / 1_000_000)
    }
}

fn shelf_of(record: &RecordKey) -> Shelf {
    if record.space == Space::Owned { Shelf::Owned } else { Shelf::Hinted }
}

const fn begins_or_aborts(write: &StoreWrite) -> bool {
    matches!(write, StoreWrite::Update { change: Change::Begin { .. } | Change::Abort { .. }, .. })
}

/// The operation id of a write. The number comes first, so that it shows in printed ids.
pub(crate) const fn operation_of(write: WriteId) -> OperationId {
    OperationId((write as u128) << 96 | 0x6b76)
}

/// The write of an operation id.
const fn write_of(operation: OperationId) -> WriteId {
    (operation.0 >> 96) as WriteId
}

/// A dot in the oracle's type.
pub(crate) const fn shadow(dot: Dot) -> ShadowDot {
    ShadowDot { actor: dot.actor.0, counter: dot.counter }
}

/// A version set in the oracle's type, without open uploads.
pub(crate) fn seen(set: &VersionSet) -> Seen {
    // Nothing aborts the open uploads of a `consensus` plan, so they keep their record alive.
    let live = set.versions().iter().filter(|(_, it)| !it.is_open() || set.agreement().is_some());
    // A tombstone with ballots has no clock, but must not look like an absent record.
    let ballot =
        set.agreement().filter(|_| set.clock().is_empty()).map(|it| (it.promised.actor, 1));
    Seen {
        clock: set
            .clock()
            .iter()
            .map(|(actor, counter)| (actor.0, counter))
            .chain(ballot)
            .collect(),
        live: live.map(|(dot, _)| shadow(*dot)).collect(),
    }
}

/// A short description of a version set, for the trace.
pub(crate) fn describe(seen: &Seen) -> String {
    let clock: Vec<String> = seen
        .clock
        .iter()
        .map(|(actor, counter)| format!("{:04x}:{counter}", actor >> 48))
        .collect();
    let live: Vec<String> =
        seen.live.iter().map(|dot| format!("{:04x}:{}", dot.actor >> 48, dot.counter)).collect();
    format!("clock [{}] live [{}]", clock.join(" "), live.join(" "))
}

/// Reads a key from a clone of a store without writing to its files. The outer `None` means that the read failed.
fn read(store: &mut Store, now: Now, key: RecordKey) -> Option<Option<EncodedSet>> {
    let asked = Token(OWN_TOKENS);
    store.shard.submit(now, StoreRequest::Read { token: asked, key });
    loop {
        while let Some(event) = store.shard.poll_event() {
            match event {
                StoreEvent::Read { token, result, .. } if token == asked => return result.ok(),
                StoreEvent::Refused { token, .. } if token == asked => return None,
                _ => {}
            }
        }
        match store.shard.poll_job()? {
            job @ Job::Read(_) => {
                let done = store.run(job);
                store.shard.complete(now, done);
            }
            // These jobs would change the files.
            Job::Commit(_) | Job::Index(_) | Job::Compact(_) => {}
        }
    }
}
