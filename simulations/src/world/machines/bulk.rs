//! Drives a node's bulk machine, which serves large values, with its disk workers and peer frames.
//!
//! As in production, it runs beside the engine: it receives client requests for parts and ranges, sends requests to the engine like a
//! client, and has its own links. Fragments are stored in a directory of the node's only disk, so disk faults affect them too.
//!
//! Maintenance rounds never stop, and they keep the engine busy. So at healing the bulk machines restart without maintenance, which later
//! runs in its own phase.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kvorum_node::bulk::{Bulk, BulkEffect, BulkFrame, BulkInput, BulkMessage, BulkOptions, row};
use kvorum_node::engine::planted::Planted;
use kvorum_node::engine::{ClientId, ClusterView, Input, Verdict};
use kvorum_node::limits::{LISTED_PLACEMENTS, SLOW_PASS_VISITS};
use kvorum_protocol::codec::{Wire, Writer, decode};
use kvorum_protocol::message::Request;
use kvorum_protocol::{Actor, PartId};
use kvorum_ring::{ClassId, NodeId, PartitionId};
use kvorum_store::sim_files::{self, SimFiles};
use kvorum_store::{
    FileError, FragmentDirectory, FragmentDone, FragmentError, FragmentJob, FragmentName,
    FragmentOptions, FragmentWorker,
};

use crate::checkers::p29_readiness::{self, CheckRequests};
use crate::checkers::{p16_reconstruction, p17_fragment_gc, p18_garbage_collection};
use crate::fragments::Fragment;
use crate::network::Arrival;
use crate::plan::{LargePlan, Operation, Plan, Rule};
use crate::reached::Rare;
use crate::streams::Purpose;
use crate::violation::{Property, Violation};
use crate::world::checks::fragments::Unable;
use crate::world::checks::surveys::Surveys;
use crate::world::{Event, World};

/// The directory of the fragments on a node's disk.
const DIRECTORY: &str = "fragments";

/// The request for a check of the fragments.
const CHECK: BulkMessage = BulkMessage::Check { is_full_sync: false };

/// Free space reserved for the log. A `FullDisk` fault leaves less than this.
pub(crate) const KEPT_FREE_BYTES: u64 = 4 << 20;

/// A running bulk machine with its disk workers.
pub(crate) struct BulkProcess {
    pub(crate) machine: Bulk,
    /// The first worker writes, seals and removes; the second runs all other jobs.
    workers: [FragmentWorker<SimFiles>; 2],
    directory: Arc<FragmentDirectory<SimFiles>>,
    /// The workers' pending jobs, by job number.
    jobs: BTreeMap<u64, FragmentJob>,
    /// When each worker will have done all its jobs.
    free_ns: [u64; 2],
    /// When the next tick is scheduled.
    tick_ns: Option<u64>,
    /// By task: the upload that it asked the engine about, and the nodes that were unavailable at that time.
    asked: BTreeMap<u64, (Actor, Unable)>,
    /// Whether new epochs are withheld from the machine.
    is_stale: bool,
    /// The previous result of [`BulkProcess::is_safe`].
    pub(crate) was_safe: bool,
    /// For each peer, when it received the requests of this machine's startup check.
    pub(crate) check_requests: BTreeMap<u16, CheckRequests>,
    /// The same for its requests for a full sync.
    pub(crate) sync_requests: BTreeMap<u16, CheckRequests>,
    /// When the store last began a rebuild, unless a startup check has passed since.
    pub(crate) records_lost_ns: Option<u64>,
    /// Counts the changes of the machine's status and its failed disk jobs.
    pub(crate) disturbances: u64,
    /// The stored fragments whose last scrub has failed with an I/O error.
    unreadable: BTreeSet<FragmentName>,
    /// The last startup check that each peer has requested.
    requested: BTreeMap<NodeId, u64>,
    /// The uploads that were being written, or held and not settled, at the last new request, and for which no visit has begun since.
    unvisited: BTreeSet<u64>,
    /// The fragments that are being written, each with whether a new request has arrived since its first piece.
    unsealed: BTreeMap<FragmentName, bool>,
    /// The task numbers of this machine's startup checks.
    checks: BTreeSet<u64>,
    /// The machine's current cluster view.
    pub(crate) view: Arc<ClusterView>,
    /// The view at the arrival of each `FinishUpload`, by request id.
    ending: BTreeMap<u64, Arc<ClusterView>>,
    surveys: Surveys,
    /// The peers that the machine considers up.
    up: BTreeSet<NodeId>,
    /// For each upload, the peers that were up at some time since the machine first asked about it.
    seen: BTreeMap<Actor, BTreeSet<NodeId>>,
    /// The partition of each part for which this machine has sealed a fragment.
    partitions: BTreeMap<PartId, PartitionId>,
    /// The fragments that this machine has sealed, until it drops them.
    sealed: BTreeSet<FragmentName>,
}

impl BulkProcess {
    /// Whether the node reports that its values can survive the loss of another node.
    pub(crate) fn is_safe(&self) -> bool {
        self.machine.status().is_safe() && !self.is_stale
    }

    /// A fragment that was being written has been sealed, or linked from another upload. An earlier request for a check now covers it.
    fn note_held(&mut self, name: FragmentName) {
        if self.unsealed.remove(&name) == Some(true) {
            self.unvisited.insert(name.upload.0);
        }
    }

    fn note_readability(&mut self, job: &FragmentJob, done: &FragmentDone) {
        match (job, done) {
            (FragmentJob::Scrub { name }, FragmentDone::Failed(FragmentError::Disk(_))) => {
                self.unreadable.insert(*name);
            }
            (FragmentJob::Scrub { name }, _) => drop(self.unreadable.remove(name)),
            (FragmentJob::Remove { names }, _) => self.unreadable.retain(|it| !names.contains(it)),
            _ => {}
        }
    }

    /// Checks the machine's status against the read errors and the requests for a check that it has seen.
    pub(crate) fn check_claims(&self) -> Result<(), Violation> {
        if self.machine.status().unchecked == 0 {
            p29_readiness::check_visited(self.unvisited.first().copied())?;
        }
        p16_reconstruction::check_read_errors(self.is_safe(), self.first_unreadable())
    }

    /// The upload of which this input tells a preferred holder that it was replaced.
    fn noticed_upload(&self, me: NodeId, input: &BulkInput) -> Option<Actor> {
        match input {
            BulkInput::Replaced { upload, partitions, .. } => {
                let is_holder = partitions.iter().any(|it| row(&self.view, *it).contains(&me));
                is_holder.then_some(*upload)
            }
            BulkInput::Peer {
                from,
                frame: BulkFrame { message: BulkMessage::Replaced(name), .. },
            } if !self.view.epoch.gone.contains(from) => Some(name.upload),
            _ => None,
        }
    }

    /// Whether a node is down that should hold a part which this machine has sealed for an upload, and still holds.
    fn misses_holder(&self, me: NodeId, upload: Actor) -> bool {
        let parts = self.sealed.iter().filter(|name| name.upload == upload);
        let mut holders = parts.flat_map(|name| row(&self.view, self.partitions[&name.part]));
        holders.any(|node| node != me && !self.up.contains(&node))
    }

    /// A fragment that the machine has failed to read, and has not dropped.
    fn first_unreadable(&self) -> Option<FragmentName> {
        self.unreadable.iter().find(|name| !self.removes(name)).copied()
    }

    /// Whether the removal of a fragment is queued. Such a fragment does not count, even if it is sealed meanwhile.
    fn removes(&self, name: &FragmentName) -> bool {
        let mut jobs = self.jobs.values();
        jobs.any(|job| matches!(job, FragmentJob::Remove { names } if names.contains(name)))
    }

    /// A peer in a part's preference list that has been down since the machine first asked about the upload. Always `None` after epoch 0.
    fn absent(&self, me: NodeId, name: &FragmentName) -> Option<NodeId> {
        let seen = self.seen.get(&name.upload).filter(|_| self.view.epoch.number == 0)?;
        let row = self.view.layout().preference(ClassId(0), *self.partitions.get(&name.part)?)?;
        row.nodes().find(|node| *node != me && !seen.contains(node))
    }

    pub(crate) fn save_listings(&self) -> Vec<Bytes> {
        self.directory.save_listings(self.machine.fragments()).collect()
    }

    /// Crashes the next job in the middle of a disk operation, and returns that job.
    pub(crate) fn interrupt(&mut self, files: &SimFiles, seed: u64) -> Option<FragmentJob> {
        let (_, job) = self.jobs.pop_first()?;
        files.fail_nth(seed % 4, sim_files::Fault::Death);
        // The result is lost with the process.
        drop(self.workers[worker_of(&job)].run(job.clone()));
        Some(job)
    }
}

/// A node's fragments on its disk.
pub(crate) fn fragments_of(files: &SimFiles) -> SimFiles {
    files.directory(DIRECTORY)
}

/// The disk job from which a machine's fragments go to subdirectories. A third of the plans with placements have none.
fn split_job(plan: &Plan) -> Option<u64> {
    (plan.placements && !plan.seed.is_multiple_of(3)).then_some(plan.seed / 3 % 64)
}

/// Whether the owners' notices of replaced values reach the holders.
pub(crate) const fn delivers_notices(plan: &Plan) -> bool {
    plan.placements && !plan.loses_notices
}

/// The number of the worker that runs a job. As in a real node, the writer removes files, because it may have them open.
const fn worker_of(job: &FragmentJob) -> usize {
    match job {
        FragmentJob::Write { .. } | FragmentJob::Seal { .. } | FragmentJob::Remove { .. } => 0,
        _ => 1,
    }
}

/// Removes the uploads that a job is about. A visit begins by describing the fragments, and a removal may leave none to visit.
fn forget_visited(unvisited: &mut BTreeSet<u64>, job: &FragmentJob) {
    if let FragmentJob::Describe { names } | FragmentJob::Remove { names } = job {
        unvisited.retain(|upload| names.iter().all(|name| name.upload.0 != *upload));
    }
}

/// Whether a verdict can justify dropping fragments. Those of an open upload are dropped if its client discards them.
const fn is_conclusive(verdict: &Verdict) -> bool {
    !matches!(
        verdict,
        Verdict::Unsure
            | Verdict::Corrupt
            | Verdict::Ending
            | Verdict::Postponed
            | Verdict::Value { is_agreed: false, .. }
    )
}

/// Whether a job has failed, at least for one of its files.
fn is_failure(done: &FragmentDone) -> bool {
    match done {
        FragmentDone::Described(files) => files.iter().any(|(_, found)| found.is_err()),
        done => matches!(done, FragmentDone::Failed(_)),
    }
}

/// The maintenance interval after healing. A shorter one would find nothing more.
pub(crate) const HEALED_ROUND_MS: u64 = 1_000;

/// An interval that never elapses.
const NEVER_MS: u64 = u64::MAX / 4_000_000;

/// The background work of the bulk machines. The slow pass and the scrub find everything in the end, so they would hide what the quicker
/// mechanisms miss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BackgroundWork {
    Off,
    /// All but the slow pass.
    Usual,
    /// Also the slow pass, except on this node.
    WithSlowPass {
        except: Option<u16>,
    },
    /// Neither the slow pass nor the scrub.
    WithoutScrub,
}

/// Short intervals and timeouts, so that a short run reaches states that take real nodes hours.
fn options(
    plan: &Plan,
    large: LargePlan,
    number: u16,
    (background_work, is_healed): (BackgroundWork, bool),
) -> BulkOptions {
    let rounds = |ms| if background_work == BackgroundWork::Off { NEVER_MS } else { ms };
    let planted = plan.planted.as_deref().and_then(Planted::named);
    if plan.lifelike.is_some() && !is_healed {
        return BulkOptions {
            trusts_placements: plan.placements,
            planted,
            ..BulkOptions::default()
        };
    }
    BulkOptions {
        piece_bytes: large.piece_bytes,
        most_bytes: 16 * large.piece_bytes as usize,
        patience_ms: 20,
        avoid_ms: 200,
        round_ms: rounds(if is_healed { HEALED_ROUND_MS } else { large.round_ms }),
        away_ms: large.away_ms,
        unsealed_ms: 5_000,
        hand_over_ms: 2_000,
        scrub_bytes_per_s: if background_work == BackgroundWork::WithoutScrub {
            0
        } else {
            1 << 20
        },
        scrub_every_ms: rounds(1_000),
        trusts_placements: plan.placements,
        slow_pass_ms: match background_work {
            BackgroundWork::WithSlowPass { except } if except != Some(number) => {
                SLOW_PASS_VISITS * HEALED_ROUND_MS / 4
            }
            _ => NEVER_MS,
        },
        listed_placements: [1, LISTED_PLACEMENTS][(plan.seed / 2 % 2) as usize],
        planted,
    }
}

impl World {
    /// Opens the fragments' directory of a starting node, and checks what the node finds there.
    fn open_fragments(
        &mut self,
        number: u16,
    ) -> Result<(Arc<FragmentDirectory<SimFiles>>, Vec<FragmentName>), FileError> {
        let node = &mut self.nodes[usize::from(number)];
        let (files, saved) = (fragments_of(&node.files), std::mem::take(&mut node.listings));
        let planted = self.plan.planted.as_deref().and_then(kvorum_store::Planted::named);
        let (directory, held) = FragmentDirectory::open_saved(Arc::new(files), saved, planted)?;
        if directory.restored_subdirectories() > 0 {
            self.reached.mark(Rare::ListingRestored);
            let copy = fragments_of(&node.files.snapshot());
            let (_, listed) = FragmentDirectory::open(Arc::new(copy))?;
            self.report(p17_fragment_gc::check_restored(&held, &listed), Some(number), None);
        }
        self.check_start(number, &held);
        Ok((Arc::new(directory), held))
    }

    /// Creates the bulk machine of a starting node, if the plan has large values.
    pub(crate) fn open_bulk(&mut self, number: u16) -> Result<Option<Box<BulkProcess>>, FileError> {
        let Some(large) = self.plan.large else { return Ok(None) };
        let (directory, held) = self.open_fragments(number)?;
        let node = &self.nodes[usize::from(number)];
        let (seed, view) = (node.draw(Purpose::BulkSeed), self.view_of(number));
        // A machine that restarts within one process run must not repeat its random numbers.
        let seed = seed ^ self.schedule.now_ns();
        let kept = FragmentOptions {
            kept_free_bytes: KEPT_FREE_BYTES,
            open_files: 2,
            ..FragmentOptions::default()
        };
        let worker = || FragmentWorker::sharing(Arc::clone(&directory), kept);
        Ok(Some(Box::new(BulkProcess {
            machine: Bulk::open(
                node.id,
                options(&self.plan, large, number, (self.background_work, self.healed)),
                seed,
                Arc::clone(&view),
                held,
                node.placements.values().cloned(),
            )
            .with_new_disk(self.fragments.has_new_disk(number)),
            workers: [worker(), worker()],
            directory,
            jobs: BTreeMap::new(),
            free_ns: [0; 2],
            tick_ns: None,
            asked: BTreeMap::new(),
            is_stale: false,
            was_safe: false,
            check_requests: BTreeMap::new(),
            sync_requests: BTreeMap::new(),
            records_lost_ns: None,
            disturbances: 0,
            unreadable: BTreeSet::new(),
            requested: BTreeMap::new(),
            unvisited: BTreeSet::new(),
            unsealed: BTreeMap::new(),
            checks: BTreeSet::new(),
            view,
            ending: BTreeMap::new(),
            surveys: Surveys::default(),
            up: BTreeSet::new(),
            seen: BTreeMap::new(),
            partitions: BTreeMap::new(),
            sealed: BTreeSet::new(),
        })))
    }

    /// Restarts all bulk machines with this background work.
    pub(crate) fn restart_bulk(&mut self, background_work: BackgroundWork) {
        self.background_work = background_work;
        for number in 0..self.plan.topology.nodes {
            let Some(bulk) = self.bulk(number) else { continue };
            self.nodes[usize::from(number)].listings = bulk.save_listings();
            let Ok(begun) = self.open_bulk(number) else { continue };
            if let Some(process) = &mut self.nodes[usize::from(number)].process {
                process.bulk = begun;
            }
            // The old machine's tasks are gone, as after a restart of the node.
            self.disconnect_clients(number, Operation::is_large);
            for peer in self.peers_of(number) {
                self.give_bulk_input(number, BulkInput::PeerUp(peer));
            }
            self.pump(number);
        }
    }

    pub(crate) fn bulk(&mut self, number: u16) -> Option<&mut BulkProcess> {
        self.nodes[usize::from(number)].process.as_mut()?.bulk.as_deref_mut()
    }

    /// Gives a bulk machine one input and executes the effects.
    pub(crate) fn feed_bulk(&mut self, number: u16, input: BulkInput) {
        if self.bulk(number).is_some() {
            self.give_bulk_input(number, input);
            self.pump(number);
        }
    }

    /// Tells a bulk machine that its node's store has begun a rebuild.
    pub(crate) fn report_lost_records(&mut self, number: u16) {
        let now_ns = self.schedule.now_ns();
        let Some(bulk) = self.bulk(number) else { return };
        bulk.records_lost_ns = Some(now_ns);
        self.fragments.note_new_disk(number);
        self.give_bulk_input(number, BulkInput::RecordsLost);
    }

    /// Gives a bulk machine one input, and leaves the effects to the caller's `pump`.
    pub(crate) fn give_bulk_input(&mut self, number: u16, input: BulkInput) {
        let now = self.nodes[usize::from(number)].now(self.schedule.now_ns());
        let me = self.nodes[usize::from(number)].id;
        self.note_check(number, &input);
        let Some(bulk) = self.bulk(number) else { return };
        bulk.surveys.note_input(&input);
        let earlier = match &input {
            BulkInput::View(_) if bulk.is_stale => return,
            BulkInput::View(view) => Some(std::mem::replace(&mut bulk.view, Arc::clone(view))),
            BulkInput::Client { request_id, request: Request::FinishUpload(_), .. } => {
                bulk.ending.entry(*request_id).or_insert_with(|| Arc::clone(&bulk.view));
                None
            }
            BulkInput::PeerUp(node) => {
                bulk.seen.values_mut().chain([&mut bulk.up]).for_each(|up| up.extend([*node]));
                None
            }
            BulkInput::PeerDown(node) => {
                bulk.up.remove(node);
                None
            }
            _ => None,
        };
        let before = bulk.machine.status();
        let damaged_before = bulk.machine.damaged_fragments();
        let is_inconclusive =
            matches!(&input, BulkInput::UploadVerdict { verdict, .. } if !is_conclusive(verdict));
        let has_failed = matches!(&input, BulkInput::Disk { done, .. } if is_failure(done));
        let noticed = bulk.noticed_upload(me, &input);
        let settled_before = BTreeSet::from_iter(bulk.machine.settled_uploads());
        bulk.machine.handle(now, input);
        let settled = BTreeSet::from_iter(bulk.machine.settled_uploads());
        let still_settled = noticed.filter(|upload| settled.contains(upload));
        let mut newly_settled = settled.difference(&settled_before);
        let settled_in_outage = newly_settled.find(|upload| bulk.misses_holder(me, **upload));
        let status = bulk.machine.status();
        bulk.disturbances += u64::from(has_failed || status != before);
        let has_found_damage = bulk.machine.damaged_fragments() > damaged_before;
        let has_dropped = status.fragments < before.fragments;
        let is_new_loss = status.lost.known > before.lost.known;
        let absent = |id: &NodeId| *id != me && !bulk.up.contains(id);
        let absent = bulk.view.members.iter().map(|member| member.id).filter(absent).count();
        let checked = p17_fragment_gc::check_offers_end(bulk.machine.has_abandoned_offer())
            .and(p17_fragment_gc::check_conclusive(has_dropped, is_inconclusive))
            .and(p18_garbage_collection::check_notice(still_settled.map(|upload| upload.0)))
            .and(p16_reconstruction::check_settled(settled_in_outage.map(|upload| upload.0)))
            .and(p16_reconstruction::check_loss(is_new_loss, absent))
            .and(p16_reconstruction::check_damage(status.is_safe(), has_found_damage));
        if let Some(earlier) = earlier {
            let view = Arc::clone(&bulk.view);
            if status.is_safe() && status.fragments > 0 {
                self.check_new_tolerance(number, &earlier.epoch, &view.epoch);
            }
        }
        self.report(checked, Some(number), None);
    }

    /// Records the uploads that a machine has to visit, if this input is a new request for a check.
    fn note_check(&mut self, number: u16, input: &BulkInput) {
        let BulkInput::Peer { from, frame: BulkFrame { task, message, .. } } = input else {
            return;
        };
        if *message != CHECK {
            return;
        }
        let mut held: BTreeSet<u64> = self.fragments.of(number).map(|it| it.upload).collect();
        let Some(bulk) = self.bulk(number) else { return };
        let is_heard = bulk.up.contains(from) && !bulk.view.epoch.gone.contains(from);
        if is_heard && bulk.requested.insert(*from, *task) != Some(*task) {
            bulk.jobs.values().for_each(|job| forget_visited(&mut held, job));
            // A comparison takes the place of their visits. The checks of readiness and status cover its result.
            let settled = BTreeSet::from_iter(bulk.machine.settled_uploads().map(|it| it.0));
            bulk.unvisited = &held - &settled;
            bulk.unsealed.values_mut().for_each(|is_requested| *is_requested = true);
            if !settled.is_empty() {
                self.reached.mark(Rare::CheckSkippedSettled);
            }
        }
    }

    /// Withholds new epochs from a bulk machine until `until_ns`, as if its thread lagged behind the engine's.
    pub(crate) fn withhold_views(&mut self, number: u16, until_ns: u64) {
        let left_ns = until_ns.saturating_sub(self.schedule.now_ns());
        if let Some(bulk) = self.bulk(number).filter(|bulk| !bulk.is_stale) {
            bulk.is_stale = true;
            self.after(left_ns, Event::ShowView { node: number });
        }
    }

    /// Ends `withhold_views`.
    pub(crate) fn show_view(&mut self, number: u16) {
        let run = self.nodes[usize::from(number)].run;
        if !self.is_deferred(number, run, Event::ShowView { node: number })
            && self.bulk(number).is_some_and(|bulk| std::mem::take(&mut bulk.is_stale))
        {
            self.feed_bulk(number, BulkInput::View(self.view_of(number)));
        }
    }

    /// Checks the engine's verdict on an upload and passes it to the bulk machine.
    pub(crate) fn handle_verdict(&mut self, number: u16, task: u64, verdict: Verdict) {
        self.log(Some(number), None, || format!("task {task:x} receives {verdict:?}"));
        let asked = self.bulk(number).and_then(|bulk| bulk.asked.remove(&task));
        if let (Some((upload, _)), Verdict::Value { .. }) = (&asked, &verdict) {
            self.fragments.note_value(upload.0);
        }
        match (asked, &verdict) {
            (Some((upload, _)), _) if self.plan.rule == Rule::Consensus => {
                let write = self.transfers.known.get(&upload).and_then(|known| known.write);
                write.into_iter().for_each(|write| self.check_lookup(write.into(), &verdict));
            }
            (Some((upload, _)), Verdict::Replaced) => self.check_replaced(number, upload.0),
            (Some((upload, then)), Verdict::Unknown | Verdict::Value { is_agreed: true, .. }) => {
                self.check_unanimous(number, upload, &then);
            }
            _ => {}
        }
        self.give_bulk_input(number, BulkInput::UploadVerdict { task, verdict });
    }

    /// Routes a client request to the bulk machine or the engine, as the runtime does.
    pub(crate) fn ask_node(
        &mut self,
        number: u16,
        client: ClientId,
        request_id: u64,
        request: Request,
    ) {
        match Bulk::takes(&request) && self.plan.large.is_some() {
            true => self.feed_bulk(number, BulkInput::Client { client, request_id, request }),
            false => self.feed(number, Input::Client { client, request_id, request }),
        }
    }

    /// Executes the bulk machine's next effect. Returns false if there is none.
    pub(crate) fn carry_bulk(&mut self, number: u16) -> bool {
        let Some(effect) = self.bulk(number).and_then(|bulk| bulk.machine.poll_effect()) else {
            return false;
        };
        match effect {
            BulkEffect::Reply { client, request_id, response } => {
                self.respond(number, client, request_id, response);
            }
            BulkEffect::Pass { client, request_id, request } => {
                if let Request::FinishUpload(finish) = &request
                    && let Some(bulk) = self.bulk(number)
                {
                    let view = bulk.ending.get(&request_id);
                    let gone = view.map(|view| view.epoch.gone.clone()).unwrap_or_default();
                    let empty = bulk.surveys.known_empty(finish.upload, &bulk.view);
                    self.promise(number, finish, &gone, &empty);
                }
                self.give_input(number, Input::Client { client, request_id, request });
            }
            BulkEffect::Ask { task, request } => {
                let (client, request_id) = (ClientId::BULK, task);
                self.give_input(number, Input::Client { client, request_id, request });
            }
            BulkEffect::FullSync(sync) => self.give_input(number, Input::FullSync(sync)),
            BulkEffect::LookUpUpload(query) => {
                let (upload, task) = (query.upload, query.number);
                let unable = self.unable(number, upload);
                if let Some(bulk) = self.bulk(number) {
                    bulk.asked.insert(task, (upload, unable));
                    bulk.seen.entry(upload).or_insert_with(|| bulk.up.clone());
                }
                self.log(Some(number), None, || format!("task {task:x} asks about {upload}"));
                self.give_input(number, Input::LookUpUpload(query));
            }
            BulkEffect::Fragments(count) => self.give_input(number, count.into()),
            BulkEffect::UploadBytes(bytes) => self.give_input(number, Input::UploadBytes(bytes)),
            BulkEffect::Send { to, frame } => {
                self.check_bulk_frame(number, &frame);
                if let Some(bulk) = self.bulk(number) {
                    bulk.surveys.note_sent(to, &frame);
                }
                let to = self.number_of(to);
                self.log(Some(number), None, || {
                    format!("sends to node {to}: {:.200}", format!("{:?}", frame.message))
                });
                self.send_fragment(number, to, &frame);
            }
            BulkEffect::Disk { job, what } => self.begin_fragment_job(number, job, what),
            // One save in four is lost.
            BulkEffect::SavePlacements { .. } if self.schedule.now_ns().is_multiple_of(4) => {}
            BulkEffect::SavePlacements { slice, bytes } => {
                self.nodes[usize::from(number)].placements.insert(slice, bytes);
            }
        }
        true
    }

    /// Checks a message that a bulk machine sends.
    fn check_bulk_frame(&mut self, number: u16, frame: &BulkFrame) {
        if let BulkMessage::Confirm { upload, part, holders } = &frame.message {
            self.check_confirmation(number, (upload.upload.0, part.0), holders);
        }
        if matches!(&frame.message, BulkMessage::Differing { uploads } if !uploads.is_empty()) {
            self.reached.mark(Rare::PlacementsDiffered);
        }
        if matches!(frame.message, BulkMessage::Check { .. }) {
            self.bulk(number).into_iter().for_each(|bulk| bulk.checks.extend([frame.task]));
        }
        if let BulkMessage::Vouch { name, .. } = &frame.message {
            let me = self.nodes[usize::from(number)].id;
            let absent = self.bulk(number).and_then(|bulk| bulk.absent(me, name));
            let absent = absent.map(|node| self.number_of(node));
            self.report(p17_fragment_gc::check_offer(name.part.0, absent), Some(number), None);
        }
    }

    fn send_fragment(&mut self, from: u16, to: u16, frame: &BulkFrame) {
        let mut buffer = Vec::new();
        frame.write(&mut Writer::new(&mut buffer));
        let (digest, now_ns) = (self.digest_message(from, to, &buffer), self.schedule.now_ns());
        let sent_ns = self.sent_ns((from, to), buffer.len(), true);
        let frame = Bytes::from(buffer);
        for Arrival { at_ns, connection } in
            self.network.send_fragment(sent_ns, from, to).into_iter().flatten()
        {
            let frame = frame.clone();
            let event = Event::Fragment { from, to, connection, digest, frame };
            self.after(at_ns.saturating_sub(now_ns), event);
        }
    }

    /// Delivers a fragment message, unless its connection broke or its receiver is down.
    pub(crate) fn deliver_fragment(
        &mut self,
        from: u16,
        to: u16,
        connection: u32,
        digest: u64,
        frame: Bytes,
    ) {
        let (now_ns, run) = (self.schedule.now_ns(), self.nodes[usize::from(to)].run);
        if !self.network.delivers_fragment(now_ns, from, to, connection) {
            return;
        }
        let again = Event::Fragment { from, to, connection, digest, frame: frame.clone() };
        if self.is_deferred(to, run, again) {
            return;
        }
        self.trace.hash.word(digest);
        match decode::<BulkFrame>(frame) {
            Ok(frame) => {
                if let BulkMessage::Check { is_full_sync } = frame.message
                    && let Some(sender) = self.bulk(from)
                    && sender.checks.contains(&frame.task)
                {
                    let requests = match is_full_sync {
                        true => &mut sender.sync_requests,
                        false => &mut sender.check_requests,
                    };
                    requests.entry(to).or_default().entry(frame.task).or_insert(now_ns);
                }
                let from = self.nodes[usize::from(from)].id;
                self.feed_bulk(to, BulkInput::Peer { from, frame });
            }
            Err(error) => {
                let what = format!("cannot decode a fragment message: {error}");
                self.report(Err(Violation::new(Property::P13, what)), Some(to), None);
            }
        }
    }

    fn holds(&self, number: u16, name: FragmentName) -> bool {
        let fragment = Fragment { upload: name.upload.0, part: name.part.0, index: name.index };
        self.fragments.of(number).any(|held| held == fragment)
    }

    fn begin_fragment_job(&mut self, number: u16, job: u64, what: FragmentJob) {
        let (now_ns, mean_us) = (self.schedule.now_ns(), self.plan.disk.load_us);
        let node = &mut self.nodes[usize::from(number)];
        let usual_ns = node.fragment_latency.exponential(5_000, mean_us * 1_000);
        let took_ns = node.slowed(usual_ns, now_ns, self.plan.heal_at_us * 1_000);
        let run = node.run;
        let is_new =
            matches!(&what, FragmentJob::Write { head, .. } if !self.holds(number, head.name()));
        let Some(bulk) = self.bulk(number) else { return };
        let free_ns = &mut bulk.free_ns[worker_of(&what)];
        *free_ns = (*free_ns).max(now_ns) + took_ns;
        let done_ns = *free_ns;
        forget_visited(&mut bulk.unvisited, &what);
        match &what {
            FragmentJob::Write { head, .. } if is_new => {
                bulk.unsealed.entry(head.name()).or_insert(false);
            }
            FragmentJob::Remove { names } => {
                bulk.unsealed.retain(|name, _| !names.contains(name));
                bulk.sealed.retain(|name| !names.contains(name));
            }
            _ => {}
        }
        bulk.jobs.insert(job, what);
        self.after(done_ns - now_ns, Event::FragmentJob { node: number, run, job });
    }

    /// A worker completes a job: its file operations happen, and the machine gets the result.
    pub(crate) fn finish_fragment_job(&mut self, number: u16, run: u32, job: u64) {
        if self.is_deferred(number, run, Event::FragmentJob { node: number, run, job }) {
            return;
        }
        let (node, now_ns) = (&self.nodes[usize::from(number)], self.schedule.now_ns());
        node.files.set_unreadable(now_ns < node.unreadable_until_ns);
        let is_full = now_ns < node.full_until_ns;
        if !self.hardware.is_full(number, now_ns) {
            node.files.set_capacity(is_full.then(|| node.files.used() + KEPT_FREE_BYTES / 2));
        }
        let Some(bulk) = self.bulk(number) else { return };
        let Some(what) = bulk.jobs.remove(&job) else { return };
        self.note_fragment_job(number, &what);
        let split_job = split_job(&self.plan);
        let Some(bulk) = self.bulk(number) else { return };
        if split_job.is_some_and(|first| job >= first) {
            bulk.directory.split();
        }
        let done = bulk.workers[worker_of(&what)].run(what.clone());
        bulk.note_readability(&what, &done);
        if let FragmentDone::Sealed(sealed) = &done {
            bulk.partitions.insert(sealed.head.name().part, sealed.head.partition);
            bulk.note_held(sealed.head.name());
            if !bulk.removes(&sealed.head.name()) {
                bulk.sealed.insert(sealed.head.name());
            }
        }
        if let FragmentDone::Shared(names) = &done {
            names.iter().for_each(|name| bulk.note_held(*name));
        }
        let is_given_up =
            matches!(&done, FragmentDone::Sealed(it) if bulk.removes(&it.head.name()));
        self.trace.hash.word(u64::from(number) << 48 | job);
        if !is_given_up {
            self.note_fragments(number, &done);
        }
        if let FragmentDone::Failed(error) = &done {
            self.log(Some(number), None, || format!("a fragment job fails: {error}"));
        }
        self.feed_bulk(number, BulkInput::Disk { job, done });
    }

    /// Ticks a bulk machine, unless an earlier tick has replaced this one.
    pub(crate) fn tick_bulk(&mut self, number: u16, run: u32) {
        if self.is_deferred(number, run, Event::BulkTick { node: number, run }) {
            return;
        }
        let now_ns = self.schedule.now_ns();
        let Some(bulk) = self.bulk(number) else { return };
        if bulk.tick_ns.is_some_and(|tick_ns| tick_ns <= now_ns) {
            bulk.tick_ns = None;
            self.feed_bulk(number, BulkInput::Tick);
        }
    }

    /// Schedules a tick at a machine's next deadline.
    pub(crate) fn arm_bulk_tick(&mut self, number: u16, now_ns: u64) {
        let run = self.nodes[usize::from(number)].run;
        let Some(bulk) = self.bulk(number) else { return };
        let Some(next_ns) = bulk.machine.next_deadline() else { return };
        if bulk.tick_ns.is_none_or(|tick_ns| next_ns < tick_ns) {
            bulk.tick_ns = Some(next_ns);
            let event = Event::BulkTick { node: number, run };
            self.after(next_ns.saturating_sub(now_ns), event);
        }
    }
}
