//! A simulated node: startup, inputs, effects, disk jobs and crashes.
//!
//! A stopped node consists of its disk, its epoch file and its index image. Starting it recovers the production store from them and creates
//! a new engine. A crash discards everything else: the engine, the memory table, queues and running jobs.
//!
//! After each input, the simulator executes the engine's effects in order, passes store events to the engine and store jobs to their
//! workers, until none are left. The production runtime does the same with threads and channels. A job's file operations happen when it
//! completes, so an earlier crash leaves no trace of it, unless the plan crashes the node in the middle of a disk operation.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::bulk::BulkInput;
use kvorum_node::engine::{
    ClientId, Effect, Engine, EngineOptions, Input, Now, PaceOptions, Shrink,
};
use kvorum_node::epoch::{Epoch, EpochFileState, Kept, StoreIds};
use kvorum_node::peer_message::PeerFrame;
use kvorum_protocol::codec::{Wire, Writer, decode};
use kvorum_protocol::message::TaskKind;
use kvorum_protocol::{Actor, Dot, RecordKey};
use kvorum_ring::NodeId;
use kvorum_store::memory_index::{MemoryDisk, MemoryIndex};
use kvorum_store::sim_files::SimFiles;
use kvorum_store::{
    Committer, Compactor, Done, IndexFate, Indexer, Job, Opened, Reader, RecordsPage,
    RecoveryReport, Shard, ShardOptions, StoreEvent, StoreRequest, Token, memory_index, sim_files,
};

use super::bulk::BulkProcess;
use super::detectors::Detector;
use crate::bits::Bits;
use crate::checkers::p19_liveness;
use crate::holders::Shelf;
use crate::limits;
use crate::network::Arrival;
use crate::oracle::WriteId;
use crate::plan::{ClockPlan, IndexDamage, Plan};
use crate::reached::Rare;
use crate::streams::{Purpose, Stream};
use crate::violation::{Property, Violation};
use crate::world::checks::notices::Notices;
use crate::world::checks::rebuilds::Rebuild;
use crate::world::checks::tombstone_gc::Rounds;
use crate::world::{Event, Packet, World};

/// Wall-clock time at the start of every run, in milliseconds since 1970.
pub(crate) const WALL_START_MS: i64 = 1_750_000_000_000;

/// If a store's limit on unindexed records exceeds this, every second start divides the limit by four.
const MANY_KEYS: usize = 100;

/// Tokens at or above this value belong to the simulator's own store requests.
pub(crate) const OWN_TOKENS: u64 = u64::MAX - (1 << 32);

/// A change that was submitted to the store and is not durable yet.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) token: Token,
    pub(crate) key: u16,
    /// The write that an update mints; `None` for other changes.
    pub(crate) write: Option<WriteId>,
    /// Whether it begins or aborts an upload.
    pub(crate) is_of_upload: bool,
    /// Whether it repairs a corrupt record.
    pub(crate) heals: bool,
    /// Whether it belongs to a rebuild or a layout change, whose keys watches are not told.
    pub(crate) is_copy: bool,
    /// The versions that the record's clock covered after the change; `None` until a write is applied.
    pub(crate) covered: Option<Bits>,
    pub(crate) minted: Option<Dot>,
    /// Whether applying it changed the record.
    pub(crate) changed: bool,
    /// The record's open uploads after the change was applied.
    pub(crate) uploads: Vec<Actor>,
    /// The record's key, if this removes a hint, a tombstone or a record that was handed over.
    pub(crate) released: Option<RecordKey>,
    /// The owners, if the record is removed because it was handed over to them.
    pub(crate) handed_to: Option<Vec<u16>>,
    pub(crate) shelf: Shelf,
}

/// The state of a running process.
pub(crate) struct Process {
    pub(crate) engine: Engine,
    pub(crate) shard: Shard,
    pub(crate) committer: Committer<SimFiles>,
    pub(crate) reader: Reader<SimFiles, MemoryIndex>,
    pub(crate) indexer: Indexer<SimFiles, MemoryIndex>,
    pub(crate) compactor: Compactor<SimFiles, MemoryIndex>,
    /// Jobs that were given to workers, by number.
    pub(crate) jobs: BTreeMap<u64, Job>,
    pub(crate) next_job: u64,
    /// When each worker will have done all its jobs.
    pub(crate) free_ns: [u64; 4],
    /// When the next tick is scheduled.
    pub(crate) tick_ns: Option<u64>,
    pub(crate) pending: VecDeque<Pending>,
    /// The epoch file that is being written.
    pub(crate) epoch_write: Option<Arc<Kept>>,
    pub(crate) rounds: Rounds,
    pub(crate) notices: Notices,
    /// Present from the store's report of lost records until the end of the rebuild.
    pub(crate) rebuild: Option<Rebuild>,
    /// The first epoch of the last layout change phase that this process reported as done.
    pub(crate) done: u64,
    pub(crate) served: bool,
    /// The number of hinted keys at the last check.
    pub(crate) hinted: usize,
    /// Whether a scrub was requested.
    pub(crate) scrubs: bool,
    pub(crate) detector: Option<Box<Detector>>,
    pub(crate) bulk: Option<Box<BulkProcess>>,
}

impl Process {
    fn new(engine: Engine, opened: Opened<SimFiles, MemoryIndex>) -> Self {
        Self {
            engine,
            shard: opened.shard,
            committer: opened.committer,
            reader: opened.reader,
            indexer: opened.indexer,
            compactor: opened.compactor,
            jobs: BTreeMap::new(),
            next_job: 0,
            free_ns: [0; 4],
            tick_ns: None,
            pending: VecDeque::new(),
            epoch_write: None,
            rounds: Rounds::default(),
            notices: Notices::default(),
            rebuild: None,
            done: 0,
            served: false,
            // So that the first check covers all keys.
            hinted: usize::MAX,
            scrubs: false,
            detector: None,
            bulk: None,
        }
    }

    /// The monotonic and wall time, corrected by the node's readings of its peers' clocks.
    pub(crate) fn store_time(&self, now: Now) -> Now {
        self.engine.store_time(now)
    }

    fn work(&mut self, job: Job) -> Done {
        match job {
            Job::Commit(job) => self.committer.run(job),
            Job::Read(job) => self.reader.run(job),
            Job::Index(job) => self.indexer.run(job),
            Job::Compact(job) => self.compactor.run(job),
        }
    }
}

/// One node, up or down.
pub(crate) struct Node {
    pub(crate) id: NodeId,
    number: u16,
    seed: u64,
    pub(crate) files: SimFiles,
    pub(crate) index: MemoryDisk,
    /// Its durable epoch file.
    pub(crate) kept: Option<Arc<Kept>>,
    /// Its store id; `None` before its first start with this disk.
    pub(crate) store: Option<u128>,
    /// The last epoch that it adopted with this disk.
    pub(crate) acts_by: u64,
    pub(crate) keep_latency: Stream,
    shard_options: ShardOptions,
    engine_options: EngineOptions,
    pub(crate) process: Option<Process>,
    /// The number of its current or last process, counting from 1.
    pub(crate) run: u32,
    /// Starts since the last wipe: its initial gossip incarnation.
    pub(crate) starts: u64,
    pub(crate) paused: bool,
    /// Events that arrived while the node was paused.
    pub(crate) deferred: Vec<Event>,
    pub(crate) clock: ClockPlan,
    pub(crate) planned: Option<PlannedDeath>,
    pub(crate) slow_disk: (u64, u64),
    /// When its files become readable again.
    pub(crate) unreadable_until_ns: u64,
    /// When its disk has room for fragments again.
    pub(crate) full_until_ns: u64,
    /// How long it stays down after a disk error stopped it.
    pub(crate) stopped_for_ns: u64,
    /// The last moment at which it was down or paused.
    pub(crate) disturbed_ns: u64,
    /// For each key, the actor of its last mint.
    pub(crate) actors: Vec<Option<u64>>,
    pub(crate) latency: [Stream; 4],
    pub(crate) fragment_latency: Stream,
    /// Its saved placements by slice. They outlast a wipe, because a node must cope with saves of any age.
    pub(crate) placements: BTreeMap<u16, Bytes>,
    /// The listings of its fragments that it has saved for the next start. They outlast a wipe too.
    pub(crate) listings: Vec<Bytes>,
}

impl Node {
    pub(crate) fn new(plan: &Plan, id: NodeId, number: u16) -> Self {
        let latency =
            |worker| Stream::new(plan.seed, Purpose::WorkLatency, u64::from(number) << 8 | worker);
        Self {
            id,
            number,
            seed: plan.seed,
            files: SimFiles::new(),
            index: MemoryDisk::new(),
            kept: None,
            store: None,
            acts_by: 0,
            keep_latency: Stream::new(plan.seed, Purpose::KeepLatency, number.into()),
            shard_options: shard_options(plan),
            engine_options: engine_options(plan),
            process: None,
            run: 0,
            starts: 0,
            paused: false,
            deferred: Vec::new(),
            clock: plan.clocks.get(usize::from(number)).cloned().unwrap_or_default(),
            planned: None,
            slow_disk: (1, 0),
            unreadable_until_ns: 0,
            full_until_ns: 0,
            stopped_for_ns: 1_000_000,
            disturbed_ns: 0,
            actors: vec![None; plan.topology.keys.into()],
            latency: [latency(0), latency(1), latency(2), latency(3)],
            placements: BTreeMap::new(),
            listings: Vec::new(),
            fragment_latency: Stream::new(plan.seed, Purpose::FragmentLatency, number.into()),
        }
    }

    /// Whether its process exists.
    pub(crate) const fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Whether its process exists and is not paused.
    pub(crate) const fn is_awake(&self) -> bool {
        self.process.is_some() && !self.paused
    }

    /// The number of keys for which it holds hints.
    pub(crate) fn hints(&self) -> usize {
        self.process.as_ref().map_or(0, |process| process.shard.hint_stats().keys)
    }

    /// An upper bound on the size of its hints: the configured limits, plus the writes in flight when a limit was reached.
    pub(crate) fn most_hint_bytes(&self) -> usize {
        let ShardOptions { bearing_bytes, spare_bytes, pending_bytes, queued_operations, .. } =
            self.shard_options;
        const LARGEST: usize = 8 * 1024;
        bearing_bytes + spare_bytes + pending_bytes + queued_operations.min(64) * 1024 + LARGEST
    }

    /// The node's monotonic and wall clocks at `at_ns` of virtual time.
    pub(crate) fn now(&self, at_ns: u64) -> Now {
        let at_ms = (at_ns / 1_000_000) as i64;
        let drift_ms = at_ms * i64::from(self.clock.drift_ppm) / 1_000_000;
        let wall_ms = WALL_START_MS + at_ms + drift_ms + self.clock.offset_ms;
        Now { mono_ns: at_ns, wall_ms: wall_ms.max(0) as u64 }
    }

    /// The duration of a disk operation that begins now. Any slowdown ends at `until_ns`.
    pub(crate) fn slowed(&self, usual_ns: u64, now_ns: u64, until_ns: u64) -> u64 {
        let factor = if now_ns < self.slow_disk.1 { self.slow_disk.0 } else { 1 };
        (usual_ns * factor).min(until_ns.saturating_sub(now_ns) + usual_ns)
    }

    /// Empties its disk. The node must be down.
    pub(crate) fn wipe(&mut self) {
        self.files = SimFiles::new();
        self.index = MemoryDisk::new();
        (self.starts, self.kept, self.store, self.acts_by) = (0, None, None, 0);
    }

    /// A random number for the current run.
    pub(crate) fn draw(&self, purpose: Purpose) -> u64 {
        Stream::at(self.seed, purpose, self.number.into(), self.run.into())
    }
}

/// A crash that follows a number of mints.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedDeath {
    /// The remaining mints before the crash.
    pub(crate) mints: u32,
    /// The delay between the last mint and the crash.
    pub(crate) delay_ns: u64,
    /// How long the node is down.
    pub(crate) down_ns: u64,
    pub(crate) within_io: bool,
}

/// How a process dies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Death {
    /// Whether it dies within a disk operation, if one is under way.
    pub(crate) within_io: bool,
    pub(crate) index: IndexDamage,
    /// Whether the power fails, so that unsynced writes may be lost or torn.
    pub(crate) power: bool,
}

/// The state in which an engine starts. A failed read can make an empty log begin again, so the store may be another than the saved one.
fn resume(saved: Option<&Kept>, store: u128, epoch: Arc<Epoch>) -> Kept {
    let file = match saved {
        Some(kept) => EpochFileState::Kept { store: kept.store, kept: Box::new(kept.clone()) },
        None => EpochFileState::Nothing,
    };
    // The checkers know a voter by its store's id, and a new store has never voted.
    file.resume(StoreIds { in_use: store, unused: store }, epoch, None, None)
}

impl World {
    /// The earliest and the latest of all nodes' wall clocks now, in milliseconds.
    pub(crate) fn wall_clocks(&self) -> (u64, u64) {
        let now_ns = self.schedule.now_ns();
        let clocks = || self.nodes.iter().map(|node| node.now(now_ns).wall_ms);
        (clocks().min().unwrap_or(0), clocks().max().unwrap_or(0))
    }

    /// Starts a node that is down: its store recovers, and a new engine begins.
    pub(crate) fn start(&mut self, number: u16) {
        let is_off = self.epochs.off.contains(&number);
        if is_off || self.nodes[usize::from(number)].is_up() || !self.resume_epoch(number) {
            return;
        }
        let view = self.view_of(number);
        let node = &mut self.nodes[usize::from(number)];
        node.run += 1;
        node.starts += 1;
        let mut options = node.shard_options.clone();
        options.expects_existing = node.run > 1;
        let is_tight = node.run.is_multiple_of(2) && self.plan.lifelike.is_none();
        if is_tight && options.unindexed_records > MANY_KEYS {
            // Limits differ between versions and machines, so a store may find more unindexed records than its limit.
            options.unindexed_records /= 4;
        }
        let seed = node.draw(Purpose::ShardSeed);
        node.engine_options.exchange_every_ms = self.exchange_every_ms;
        let had_fault = node.files.fault_is_pending();
        let is_full = self.hardware.is_full(number, self.schedule.now_ns());
        if is_full {
            // A real node releases part of its reserved space in order to start.
            node.files.set_capacity(None);
        }
        let opened =
            kvorum_store::open(Arc::new(node.files.clone()), node.index.clone(), options, seed);
        let opened = opened.map_err(|error| error.to_string()).and_then(|opened| {
            if opened.shard.is_rebuilding() {
                self.fragments.note_new_disk(number);
            }
            let bulk = self.open_bulk(number).map_err(|error| error.to_string())?;
            Ok((opened, bulk))
        });
        let (opened, bulk) = match opened {
            Ok(opened) => opened,
            Err(error) => return self.fail_to_start(number, had_fault, &error),
        };
        self.check_opened(number, &opened);
        if is_full {
            self.limit_disk(number);
        }
        let node = &mut self.nodes[usize::from(number)];
        let store = *node.store.insert(opened.shard.store_id());
        let kept = resume(node.kept.as_deref(), store, view.epoch.clone());
        let seed = node.draw(Purpose::EngineSeed);
        let mut engine = Engine::new(node.id, node.engine_options, seed, view)
            .resume(kept)
            .with_records(opened.report.keys > 0);
        if self.tombstone_gc_paused {
            let (kind, paused) = (TaskKind::Reclaims, true);
            engine.handle(node.now(self.schedule.now_ns()), Input::TaskPaused { kind, paused });
        }
        let (run, report) = (node.run, opened.report);
        node.process = Some(Process::new(engine, opened));
        node.disturbed_ns = self.schedule.now_ns();
        self.mark_recovery(number, &report);
        self.trace.hash.word(u64::from(number) << 32 | u64::from(run));
        self.log(Some(number), None, || format!("starts, run {run}: {report:?}"));
        self.peer_views.forget(number);
        let detector = self.detector(number);
        if let Some(process) = &mut self.nodes[usize::from(number)].process {
            process.detector = detector;
            process.bulk = bulk;
        }
        self.start_metadata(number);
        self.report_fragments(number);
        self.pump(number);
        self.pump_detector(number);
        self.notice(number);
    }

    /// Handles a failed start: retries it if an injected disk fault caused it, and reports a violation otherwise.
    fn fail_to_start(&mut self, number: u16, had_fault: bool, error: &str) {
        let node = &mut self.nodes[usize::from(number)];
        if !had_fault || node.files.fault_is_pending() {
            let what = format!("cannot open the store of node {number}: {error}");
            return self.report(Err(Violation::new(Property::P19, what)), Some(number), None);
        }
        let (down_ns, seed) = (node.stopped_for_ns, node.draw(Purpose::ShardSeed));
        node.files = node.files.crash(seed);
        node.index.crash(memory_index::IndexDamage::None, seed);
        self.log(Some(number), None, || format!("does not start: {error}"));
        self.after(down_ns, Event::Start { node: number });
    }

    fn mark_recovery(&mut self, number: u16, report: &RecoveryReport) {
        let found = [
            (matches!(report.index, IndexFate::Rebuilt(_)), Rare::IndexRebuilt),
            (report.relogged > 0, Rare::Relogged),
            (self.nodes[usize::from(number)].hints() > 0, Rare::HintFoundAtStart),
            (report.torn, Rare::TornTail),
        ];
        for (_, state) in found.into_iter().filter(|(is_so, _)| *is_so) {
            self.reached.mark(state);
        }
    }

    /// Crashes a node, and restarts it after `down_ns`, or at once after healing.
    pub(crate) fn die(&mut self, number: u16, death: Death, down_ns: u64) {
        if self.nodes[usize::from(number)].is_up() {
            self.end_process(number, death);
            let delay = if self.healed { 0 } else { down_ns };
            self.after(delay, Event::Start { node: number });
        }
    }

    /// Crashes a node without scheduling a restart.
    pub(crate) fn end_process(&mut self, number: u16, death: Death) {
        let now_ns = self.schedule.now_ns();
        let node = &mut self.nodes[usize::from(number)];
        let Some(mut process) = node.process.take() else { return };
        let seed = node.draw(Purpose::DiskRemains);
        // A real node saves them only at a clean stop. Here the disk may still change afterwards.
        if let Some(bulk) = process.bulk.as_ref().filter(|_| seed >> 8 & 1 == 0) {
            node.listings = bulk.save_listings();
        }
        let bulk = process.bulk.as_mut().filter(|_| death.within_io && seed & 1 == 0);
        let fragment_job = bulk.and_then(|bulk| bulk.interrupt(&node.files, seed >> 1));
        let within_io = fragment_job.is_some()
            || death.within_io && interrupt_job(&mut process, &node.files, seed);
        drop(process.jobs);
        node.files = if death.power { node.files.crash(seed) } else { node.files.kill() };
        node.index.crash(damage(death.index), seed);
        (node.paused, node.planned, node.disturbed_ns) = (false, None, now_ns);
        node.unreadable_until_ns = 0;
        node.deferred.clear();
        self.note_death(number);
        self.interrupt_steps(number);
        process
            .epoch_write
            .take()
            .into_iter()
            .for_each(|kept| self.interrupt_epoch_write(number, kept));
        fragment_job.inspect(|job| self.note_fragment_job(number, job));
        self.log(Some(number), None, || format!("dies ({death:?})"));
        if within_io {
            self.reached.mark(Rare::CrashWithinDiskOperation);
        }
        if !process.served {
            self.reached.mark(Rare::CrashLoop);
        }
        let pending = process.pending.make_contiguous();
        self.mark_lost_mints(pending);
        for Pending { key, covered, .. } in pending.iter() {
            covered.as_ref().inspect(|covered| self.holders.note_synced(number, *key, covered));
        }
        self.forget_released(number, pending);
        self.mark_work(&process.engine);
        self.network.process_died(now_ns, number);
        self.disconnect_clients(number, |_| true);
        self.notice(number);
    }

    /// A crash that follows a mint is due.
    pub(crate) fn die_after_mint(&mut self, number: u16, run: u32, planned: PlannedDeath) {
        if self.nodes[usize::from(number)].run == run && !self.healed {
            let PlannedDeath { within_io, down_ns, .. } = planned;
            self.reached.mark(Rare::CrashedAfterMint);
            self.die(number, Death { within_io, index: IndexDamage::Whole, power: true }, down_ns);
        }
    }

    /// Counts a mint towards a planned crash.
    pub(crate) fn count_mint(&mut self, number: u16) {
        let node = &mut self.nodes[usize::from(number)];
        let Some(planned) = node.planned else { return };
        node.planned =
            (planned.mints > 1).then_some(PlannedDeath { mints: planned.mints - 1, ..planned });
        let run = node.run;
        if planned.mints <= 1 {
            self.after(planned.delay_ns, Event::Die { node: number, run, planned });
        }
    }

    /// At the end of a run, marks the rare states that are visible only in engine and network counters.
    pub(crate) fn sum_up(&mut self) {
        for number in 0..self.nodes.len() {
            if let Some(process) = self.nodes[number].process.take() {
                self.mark_work(&process.engine);
            }
        }
        if self.network.overtakes() > 0 {
            self.reached.mark(Rare::Reordered);
        }
        if self.network.delayed() > 0 {
            self.reached.mark(Rare::CameLate);
        }
    }

    fn mark_work(&mut self, engine: &Engine) {
        let stats = engine.stats();
        self.watch.ended(&stats);
        let counts = [
            (stats.repairs, Rare::ReadRepair),
            (stats.hints_delivered, Rare::HintDelivered),
            (stats.waits, Rare::StepWaited),
            (stats.yields, Rare::Yielded),
            (stats.hints_undelivered, Rare::HintUndelivered),
            (stats.passed_over, Rare::PassedOver),
            (stats.healed, Rare::RecordHealed),
            (stats.digests_agreed, Rare::DigestAgreed),
            (stats.digests_differed, Rare::DigestDiffered),
            (stats.gc_rounds_broken, Rare::ReclaimBrokenOff),
            (stats.clock_off_ms.unsigned_abs(), Rare::WrongClockKnown),
            (stats.clocks_refused, Rare::ClockRefused),
            (stats.begun_again, Rare::BegunAgain),
            (stats.ballots_outbid, Rare::VoteContested),
            (stats.proposals_found, Rare::AcceptedValueFound),
        ];
        for (_, state) in counts.into_iter().filter(|(count, _)| *count > 0) {
            self.reached.mark(state);
        }
    }

    fn mark_lost_mints(&mut self, pending: &[Pending]) {
        for lost in pending {
            let Some(dot) = lost.minted else { continue };
            self.reached.mark(Rare::CrashBetweenMintAndSync);
            let key = usize::from(lost.key);
            let version = self.oracle[key].version_of(crate::world::checks::store::shadow(dot));
            if version.is_some_and(|version| self.spread[key].contains(version)) {
                self.reached.mark(Rare::DotOutlivedItsMinter);
            }
        }
    }

    /// Gives an engine one input and executes the effects.
    pub(crate) fn feed(&mut self, number: u16, input: Input) {
        self.give_input(number, input);
        self.pump(number);
    }

    /// Gives an engine one input, and leaves the effects to the caller's `pump`.
    pub(crate) fn give_input(&mut self, number: u16, input: Input) {
        self.digest_input(number, &input);
        self.note_input(number, &input);
        self.note_known_clocks(number);
        let now_ns = self.schedule.now_ns();
        let node = &mut self.nodes[usize::from(number)];
        let now = node.now(now_ns);
        let Some(process) = &mut node.process else { return };
        process.engine.handle(now, input);
    }

    /// Executes all effects, store events and new jobs of a node. The steps are limited: a real node would hang if its engine and store
    /// answered each other for ever.
    pub(crate) fn pump(&mut self, number: u16) {
        let now = self.nodes[usize::from(number)].now(self.schedule.now_ns());
        for step in 0.. {
            let checked = p19_liveness::check_turn(step, limits::MAX_STEPS_OF_A_TURN);
            if checked.is_err() {
                return self.report(checked, Some(number), None);
            }
            while let Some(effect) =
                self.process(number).and_then(|process| process.engine.poll_effect())
            {
                self.carry_out(number, effect);
            }
            let Some(process) = self.process(number) else { return };
            if let Some(event) = process.shard.poll_event() {
                if !self.receive_store(number, event) {
                    return;
                }
            } else if let Some(job) = process.shard.poll_job() {
                self.begin_job(number, job);
            } else if !self.carry_bulk(number) {
                break;
            }
        }
        self.look_for_hints(number);
        self.check_migration_done(number);
        self.check_status(number);
        self.arm_tick(number, now.mono_ns);
        self.arm_bulk_tick(number, now.mono_ns);
    }

    pub(crate) fn process(&mut self, number: u16) -> Option<&mut Process> {
        self.nodes[usize::from(number)].process.as_mut()
    }

    fn carry_out(&mut self, number: u16, effect: Effect) {
        match effect {
            // `why` requests share this client id, and have low request ids.
            Effect::Reply { client: ClientId::BULK, request_id: task, response }
                if !self.explanations.has_asked(task) =>
            {
                self.give_bulk_input(number, BulkInput::Answered { task, response });
            }
            Effect::Reply { client, request_id, response } => {
                self.respond(number, client, request_id, response)
            }
            Effect::Send { to, frame } => {
                self.note_forward(&frame);
                self.send(number, self.number_of(to), frame);
            }
            // Without fragments, the simulator has made the lookup itself.
            Effect::FullySynced(sync) => self.give_bulk_input(number, BulkInput::FullySynced(sync)),
            Effect::UploadVerdict { number: task, verdict } if self.plan.large.is_none() => {
                self.check_lookup(task, &verdict)
            }
            Effect::UploadVerdict { number: task, verdict } => {
                self.handle_verdict(number, task, verdict)
            }
            Effect::Store(request) => {
                self.note_request(number, &request);
                if matches!(request, StoreRequest::Write { .. }) {
                    self.spend_on_record(number);
                }
                let now = self.nodes[usize::from(number)].now(self.schedule.now_ns());
                let is_at_once = self.plan.buggify % 2 == 1;
                let Some(process) = self.process(number) else { return };
                let now = process.store_time(now);
                match is_at_once {
                    true => process.reader.submit_at_once(&mut process.shard, now, request),
                    false => process.shard.submit(now, request),
                }
            }
            Effect::Keep(kept) => self.begin_epoch_write(number, kept),
            Effect::Adopted(epoch) => self.adopt(number, &epoch),
            Effect::Catalog(_) => {}
            Effect::KeepUp(upkeep) => {
                let now = self.nodes[usize::from(number)].now(self.schedule.now_ns());
                if let Some(process) = self.process(number) {
                    process.shard.keep_up(process.store_time(now), upkeep);
                }
            }
        }
    }

    /// Checks a store event and passes it to the engine. Returns false if the store is poisoned, which crashes the node.
    fn receive_store(&mut self, number: u16, mut event: StoreEvent) -> bool {
        if let StoreEvent::Records { result: Ok(page), .. } = &mut event {
            cut_page(page, Shrink(self.plan.shrink).size(kvorum_store::limits::RECORDS_KEYS));
        }
        self.check_event(number, &event);
        if let Some(asked) = event.token().and_then(|token| token.0.checked_sub(OWN_TOKENS)) {
            self.receive_own(number, asked, &event);
            return true;
        }
        if let StoreEvent::LargeValueReplaced { key, upload, partitions } = event {
            if super::bulk::delivers_notices(&self.plan) {
                self.give_bulk_input(number, BulkInput::Replaced { key, upload, partitions });
            }
            return true;
        }
        if matches!(event, StoreEvent::Rebuilding { .. }) {
            self.report_lost_records(number);
        }
        let poisoned = matches!(event, StoreEvent::Poisoned { .. });
        let now = self.nodes[usize::from(number)].now(self.schedule.now_ns());
        if let Some(process) = self.process(number) {
            process.engine.handle(now, Input::Store(event));
        }
        if poisoned {
            // The runtime executes the remaining effects and stops the process.
            while let Some(effect) =
                self.process(number).and_then(|process| process.engine.poll_effect())
            {
                self.carry_out(number, effect);
            }
            self.reached.mark(Rare::Poisoned);
            let down_ns = self.nodes[usize::from(number)].stopped_for_ns;
            let death = Death { within_io: false, index: IndexDamage::Whole, power: true };
            self.die(number, death, down_ns);
            return false;
        }
        true
    }

    fn begin_job(&mut self, number: u16, job: Job) {
        let now_ns = self.schedule.now_ns();
        let disk = &self.plan.disk;
        // A worker is one thread in production, so it runs one job after the other.
        let worker = worker_of(&job);
        let mean_us = [disk.commit_us, disk.load_us, disk.index_us, disk.compact_us][worker];
        let node = &mut self.nodes[usize::from(number)];
        let usual_ns = node.latency[worker].exponential(5_000, mean_us * 1_000);
        // In plans without operators, a job's slowdown may outlast its fault, but ends at healing.
        let until_ns =
            if self.epochs.may_change { node.slow_disk.1 } else { self.plan.heal_at_us * 1_000 };
        let took_ns = node.slowed(usual_ns, now_ns, until_ns);
        let took_ns = took_ns + if worker == 0 { self.hardware.sync_ns(number, now_ns) } else { 0 };
        let run = node.run;
        let Some(process) = &mut node.process else { return };
        let free_ns = &mut process.free_ns[worker];
        *free_ns = (*free_ns).max(now_ns) + took_ns;
        let (done_ns, job_number) = (*free_ns, process.next_job);
        process.next_job += 1;
        process.jobs.insert(job_number, job);
        let event = Event::Job { node: number, run, job: job_number };
        self.after(done_ns - now_ns, event);
    }

    /// A worker completes a job: its file operations happen, and the shard gets the result.
    pub(crate) fn finish_job(&mut self, number: u16, run: u32, job: u64) {
        let event = Event::Job { node: number, run, job };
        if self.is_deferred(number, run, event) {
            return;
        }
        let now_ns = self.schedule.now_ns();
        let node = &self.nodes[usize::from(number)];
        node.files.set_unreadable(now_ns < node.unreadable_until_ns);
        let now = node.now(now_ns);
        let Some(process) = self.process(number) else { return };
        let Some(work) = process.jobs.remove(&job) else { return };
        let done = process.work(work);
        process.shard.complete(process.store_time(now), done);
        self.trace.hash.word(u64::from(number) << 48 | job);
        self.pump(number);
    }

    /// Ticks the engine and, if due, the store, unless an earlier tick has replaced this one.
    pub(crate) fn tick(&mut self, number: u16, run: u32) {
        if self.is_deferred(number, run, Event::Tick { node: number, run }) {
            return;
        }
        let now = self.nodes[usize::from(number)].now(self.schedule.now_ns());
        let Some(process) = self.process(number) else { return };
        if process.tick_ns.is_none_or(|tick_ns| tick_ns > now.mono_ns) {
            return;
        }
        process.tick_ns = None;
        if process.shard.next_deadline().is_some_and(|at_ns| at_ns <= now.mono_ns) {
            process.shard.tick(process.store_time(now));
        }
        self.feed(number, Input::Tick);
    }

    /// Schedules a tick at the next deadline.
    fn arm_tick(&mut self, number: u16, now_ns: u64) {
        let node = &mut self.nodes[usize::from(number)];
        let run = node.run;
        let Some(process) = &mut node.process else { return };
        let next = [process.engine.next_deadline(), process.shard.next_deadline()]
            .into_iter()
            .flatten()
            .min();
        let Some(next_ns) = next else { return };
        if process.tick_ns.is_none_or(|tick_ns| next_ns < tick_ns) {
            process.tick_ns = Some(next_ns);
            self.after(next_ns.saturating_sub(now_ns), Event::Tick { node: number, run });
        }
    }

    /// Whether an event must not be handled now. If the node is paused, the event is kept until it wakes; if that run
    /// of the node is over, the event is dropped.
    pub(crate) fn is_deferred(&mut self, number: u16, run: u32, event: Event) -> bool {
        let node = &mut self.nodes[usize::from(number)];
        if node.run != run || !node.is_up() {
            return true;
        }
        if node.paused {
            node.deferred.push(event);
        }
        node.paused
    }

    fn send(&mut self, from: u16, to: u16, frame: PeerFrame) {
        self.check_served(from, to, &frame);
        self.check_vote(from, &frame);
        self.note_progress(from, &frame);
        self.check_proposal(from, &frame);
        self.check_round(from, to, &frame);
        self.check_fetched(from, &frame);
        self.check_scanned(from, &frame);
        self.check_rebuild_message(from, to, &frame);
        self.check_ballot_message(from, to, &frame);
        self.check_offer_message(from, to, &frame);
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        frame.write(&mut Writer::new(&mut buffer));
        let digest = self.digest_message(from, to, &buffer);
        let sent_ns = self.sent_ns((from, to), buffer.len(), false);
        let arrivals = self.network.send(sent_ns, from, to);
        if self.trace.wants_text() {
            self.log_message(from, to, &frame.message, arrivals[0].is_some());
        }
        let packet = if self.plan.through_codec {
            Packet::Encoded(buffer.clone().into())
        } else {
            Packet::Whole(frame)
        };
        self.buffer = buffer;
        if let Some(Arrival { at_ns, connection }) = arrivals[1] {
            self.reached.mark(Rare::DuplicateDelivered);
            let packet = packet.clone();
            self.deliver_at(at_ns, Event::Message { from, to, connection, digest, packet });
        }
        if let Some(Arrival { at_ns, connection }) = arrivals[0] {
            self.deliver_at(at_ns, Event::Message { from, to, connection, digest, packet });
        }
    }

    fn deliver_at(&mut self, at_ns: u64, event: Event) {
        self.after(at_ns.saturating_sub(self.schedule.now_ns()), event);
    }

    /// Delivers a peer message, unless its connection broke or its receiver is down.
    pub(crate) fn deliver(
        &mut self,
        from: u16,
        to: u16,
        connection: u32,
        digest: u64,
        packet: Packet,
    ) {
        let now_ns = self.schedule.now_ns();
        let run = self.nodes[usize::from(to)].run;
        if !self.network.delivers(now_ns, from, to, connection) {
            return;
        }
        if self.nodes[usize::from(to)].paused || !self.nodes[usize::from(to)].is_up() {
            self.is_deferred(to, run, Event::Message { from, to, connection, digest, packet });
            return;
        }
        if connection != self.network.connection(from, to) {
            self.reached.mark(Rare::MessageFromTheDead);
        }
        let frame = match packet {
            Packet::Whole(frame) => frame,
            Packet::Encoded(bytes) => match decode(bytes) {
                Ok(frame) => frame,
                Err(error) => {
                    let what = format!("cannot decode a peer message: {error}");
                    self.report(Err(Violation::new(Property::P13, what)), Some(to), None);
                    return;
                }
            },
        };
        self.trace.hash.word(digest);
        self.note_asked(to, from, &frame);
        self.note_round(to, from, &frame);
        self.note_promise(to, from, &frame);
        self.note_rebuild_message(to, from, &frame);
        let from = self.nodes[usize::from(from)].id;
        self.feed(to, Input::Peer { from, frame });
    }
}

/// Truncates a page to `most` records, as a store does when it reaches its key or byte limit.
fn cut_page(page: &mut RecordsPage, most: usize) {
    let keys = page.records.iter().map(|(key, _)| key).chain(page.digests.iter().map(|it| &it.key));
    let mut keys: Vec<_> = keys.cloned().collect();
    if keys.len() <= most {
        return;
    }
    keys.sort_by_cached_key(|key| key.to_index_bytes());
    let last = &keys[most - 1];
    let end = last.to_index_bytes();
    page.records.retain(|(key, _)| key.to_index_bytes() <= end);
    page.digests.retain(|it| it.key.to_index_bytes() <= end);
    page.damaged.retain(|key| key.to_index_bytes() < end);
    page.through = Some((last.bucket.clone(), last.key.clone()));
}

fn shard_options(plan: &Plan) -> ShardOptions {
    let mut options = match plan.lifelike {
        Some(_) => {
            let segment_bytes = limits::SEGMENT_MIB << 20;
            ShardOptions { segment_bytes, scrub_every_ms: 0, ..ShardOptions::default() }
        }
        None => small_shard(plan),
    };
    options.recent_bytes = plan.watcher.map_or(0, |it| it.buffer_bytes.into());
    options.planted = plan.planted.as_deref().and_then(kvorum_store::Planted::named);
    options
}

/// Options for a small shard. A higher `buggify` makes it smaller.
fn small_shard(plan: &Plan) -> ShardOptions {
    let mut options = ShardOptions::small();
    let divide = |value: usize| (value >> plan.buggify.min(3)).max(1);
    options.table_bytes = divide(options.table_bytes);
    options.index_batch = divide(options.index_batch);
    options.checkpoint_bytes = (options.checkpoint_bytes >> plan.buggify.min(3)).max(1);
    let shrink = Shrink(plan.shrink);
    options.index_batch = shrink.size(options.index_batch);
    options.digests_at_once = shrink.size(options.digests_at_once);
    options.fed_early = shrink.size(options.fed_early);
    options.checkpoint_ms = shrink.interval_ms(options.checkpoint_ms);
    options.stagger_percent = (plan.shrink % 100) as u8;
    options.spread_ms = shrink.interval_ms(options.spread_ms);
    if plan.buggify == 1 {
        options.spare_ms = 300;
    }
    if plan.buggify >= 2 && plan.planted.is_none() {
        // An index rebuilt in the background cannot be checked at startup, and repair would then hide a planted loss.
        options.rebuilt_first_bytes = 0;
    }
    if plan.buggify >= 2 {
        options.bearing_bytes = 4 * 1024;
        options.spare_bytes = 3 * 1024;
        options.pending_bytes = divide(options.pending_bytes);
        options.unindexed_records = divide(options.unindexed_records);
        options.queued_operations = divide(options.queued_operations);
    }
    if usize::from(plan.topology.keys) > options.unindexed_records {
        // Checkpoints list all keys, and fallbacks may hold all of them.
        let keys = usize::from(plan.topology.keys);
        options.unindexed_records = keys;
        options.table_bytes = 1024 * keys;
        options.pending_bytes = 1024 * keys;
        options.bearing_bytes = 2048 * keys;
    }
    if plan.buggify % 2 == 1 {
        // The pace is about one simulated sync, so that some batches wait and some do not.
        options.paced_entries = 2;
        options.pace_ns = 1_000_000;
        options.fed_early = 2;
    }
    options
}

fn engine_options(plan: &Plan) -> EngineOptions {
    let mut options = EngineOptions { shrink: Shrink(plan.shrink), ..EngineOptions::default() };
    if plan.buggify == 3 {
        options.max_requests = 8;
        options.max_replica_tasks = 8;
    }
    if plan.buggify == 2 {
        options.events = 16;
    }
    options.ask_clock_every_ms = plan.ask_clock_every_ms;
    options.missed_keys_bytes = plan.missed_keys_bytes as usize;
    options.read_all_every_ms = plan.read_all_every_ms;
    options.stream_after_records = plan.stream_after_records as usize;
    if plan.buggify > 0 {
        options.pace = PaceOptions::small();
    }
    if let Some(pace) = plan.gc {
        (options.gc_every_ms, options.gc_rest_ms) = (pace.every_ms, pace.rest_ms);
        // With few keys, two tombstone GC rounds of one partition overlap only if pages are small.
        options.gc_page = if plan.buggify > 0 { 1 } else { options.gc_page };
        if plan.lifelike.is_none() {
            options.stamp_ms = options.stamp_ms.min(pace.rest_ms.clamp(100, 400));
        }
    }
    options.planted =
        plan.planted.as_deref().and_then(kvorum_node::engine::planted::Planted::named);
    options
}

/// Crashes a random worker's job in the middle of a disk operation: a write may be torn, and a sync has no effect. Returns whether a job
/// was running.
fn interrupt_job(process: &mut Process, files: &SimFiles, seed: u64) -> bool {
    // A worker runs its jobs in order, so only the first one of each can be under way.
    let mut first: [Option<u64>; 4] = [None; 4];
    for (number, job) in &process.jobs {
        first[worker_of(job)].get_or_insert(*number);
    }
    let in_hand: Vec<u64> = first.into_iter().flatten().collect();
    let Some(number) = in_hand.get((seed >> 8) as usize % in_hand.len().max(1)) else {
        return false;
    };
    let Some(job) = process.jobs.remove(number) else { return false };
    files.fail_nth(seed % 4, sim_files::Fault::Death);
    // The result is lost with the process.
    drop(process.work(job));
    true
}

const fn worker_of(job: &Job) -> usize {
    match job {
        Job::Commit(_) => 0,
        Job::Read(_) => 1,
        Job::Index(_) => 2,
        Job::Compact(_) => 3,
    }
}

const fn damage(index: IndexDamage) -> memory_index::IndexDamage {
    match index {
        IndexDamage::Whole => memory_index::IndexDamage::None,
        IndexDamage::Unflushed => memory_index::IndexDamage::Unflushed,
        IndexDamage::Stale => memory_index::IndexDamage::Stale,
        IndexDamage::Empty => memory_index::IndexDamage::Empty,
        IndexDamage::Subset => memory_index::IndexDamage::MissingEntries,
        IndexDamage::Refuses => memory_index::IndexDamage::Unopenable,
    }
}
