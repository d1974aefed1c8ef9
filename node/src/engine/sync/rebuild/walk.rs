//! The requester's side of a rebuild or streaming: scans a source, merges its records, saves checkpoints, and syncs at the end.

use kvorum_antientropy::walk::{ClassPartition, Held};
use kvorum_antientropy::{Answer, Question, Refusal, Walk, WalkStep};
use kvorum_protocol::message::TaskKind;
use kvorum_protocol::{EncodedSet, RecordKey, Run};
use kvorum_ring::NodeId;
use kvorum_store::{Fetch, RecordsRange, StoreEvent, StoreRefusal, StoreRequest};

use crate::engine::epochs::Epochs;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::sync::anti_entropy::scope;
use crate::engine::sync::rebuild::merge::MergeBatch;
use crate::engine::sync::rebuild::page::effort;
use crate::engine::sync::rebuild::stream::Advance;
use crate::engine::sync::rebuild::{DueWalk, Rebuild, WalkId};
use crate::epoch::Walked;
use crate::limits;
use crate::peer_message::PeerMessage;

#[derive(Clone)]
enum WalkPhase {
    /// Waiting for a page from the local store or the source.
    Reading,
    /// Waiting for the timer, after which the page is read again.
    Pausing,
    /// Merging the records that the source sent. `streamed` is set for a page in log order.
    Merging { records: Vec<(RecordKey, EncodedSet)>, streamed: Option<Advance> },
}

/// Reads a share of the required partitions from one source, a page at a time.
#[derive(Clone)]
pub(super) struct RebuildWalk {
    kind: TaskKind,
    attempt: u64,
    peer: NodeId,
    /// Its number among the walks of this source.
    index: usize,
    walk: Walk,
    phase: WalkPhase,
    /// The number of the last question. Answers to earlier ones are ignored.
    question: u32,
    /// The local records in the range of the current page.
    held: usize,
    /// Bytes of work that have not been paid to the scheduler yet.
    owed: usize,
}

impl RebuildWalk {
    pub(super) fn new(due: DueWalk, kind: TaskKind) -> RebuildWalk {
        let DueWalk { attempt, id: (peer, index), walk } = due;
        RebuildWalk {
            kind,
            attempt,
            peer,
            index,
            walk,
            phase: WalkPhase::Reading,
            question: 0,
            held: 0,
            owed: 0,
        }
    }

    fn follow(&mut self, turn: &mut Turn<'_>, step: WalkStep) -> Progress {
        if !turn.rebuild.is_current(self.attempt) {
            return Progress::Done;
        }
        self.phase = WalkPhase::Reading;
        let token = turn.token;
        match step {
            WalkStep::Own(..) | WalkStep::End if turn.rebuild.is_streaming(self.peer) => {
                self.stream(turn)
            }
            WalkStep::Own(class, partition, after) => {
                self.report_progress(turn);
                if let Err(at_ns) = turn.pay((self.kind, Some(self.peer)), &mut self.owed) {
                    return self.pause_until(turn, at_ns);
                }
                let range = RecordsRange { class, partition, after, through: None };
                let ahead = self.walk.ahead(turn.rebuild.partitions_ahead());
                let mut compared = ahead.iter().copied().chain([(class, partition)]);
                let fetch = match compared.any(|it| stays_among_fewer_owners(turn, it)) {
                    true => Fetch::Verified,
                    false => Fetch::Digests,
                };
                turn.store(StoreRequest::Records { token, range, fetch, ahead });
                Progress::Waiting
            }
            WalkStep::Ask(question) => self.ask(turn, question),
            WalkStep::Take(records) => {
                self.phase = WalkPhase::Merging { records, streamed: None };
                self.merge_more(turn)
            }
            WalkStep::End => {
                self.report_progress(turn);
                turn.rebuild.write(self).end_walk(self.id());
                Progress::Done
            }
        }
    }

    fn report_progress(&self, turn: &mut Turn<'_>) {
        let (done, total) = turn.rebuild.write(self).save(self.id(), &self.walk);
        turn.report_progress((self.kind, Some(self.peer)), done as u64, total as u64);
    }

    fn id(&self) -> WalkId {
        (self.peer, self.index)
    }

    fn ask(&mut self, turn: &mut Turn<'_>, question: Question) -> Progress {
        self.question += 1;
        let (number, question) = (self.question, Box::new(question));
        turn.send(self.peer, PeerMessage::Ask { number, question });
        turn.wake_at(turn.now.after_ms(turn.shrink.interval_ms(limits::REBUILD_SILENCE_MS)));
        Progress::Waiting
    }

    /// Asks for the next page of the source's log, or waits for the walks that read the rest of it.
    fn stream(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.walk.compare_again();
        self.report_progress(turn);
        let Some(range) = turn.rebuild.streams.range(self.id()).cloned() else {
            turn.rebuild.write(self).await_stream(self.id());
            return Progress::Done;
        };
        let is_rebuild = turn.rebuild.is_rebuilding();
        match turn.pay((self.kind, Some(self.peer)), &mut self.owed) {
            Ok(()) => self.ask(turn, Question::Log { scope: scope(turn.view), range, is_rebuild }),
            Err(at_ns) => self.pause_until(turn, at_ns),
        }
    }

    /// Starts the next batch of a page. After the last one, continues the walk.
    fn merge_more(&mut self, turn: &mut Turn<'_>) -> Progress {
        let WalkPhase::Merging { records, streamed } = &mut self.phase else {
            return Progress::Waiting;
        };
        if records.is_empty() {
            let step = match *streamed {
                None => self.walk.taken(),
                Some(_) if !turn.rebuild.is_current(self.attempt) => return Progress::Done,
                Some(page) => {
                    turn.rebuild.write(self).advance_stream(self.id(), page);
                    self.walk.go_on()
                }
            };
            return self.follow(turn, step);
        }
        turn.alarm_ns = turn.pay((self.kind, Some(self.peer)), &mut self.owed).err();
        if turn.alarm_ns.is_none() {
            let most = match turn.scheduler.pace.is_idle() {
                true => limits::IDLE_REBUILD_RECORDS,
                false => limits::REBUILD_RECORDS,
            };
            let left = records.len().saturating_sub(turn.shrink.size(most));
            let batch = MergeBatch::new(turn, self.peer, records.drain(left..).rev());
            self.owed += batch.effort();
            turn.start(0, Kind::Background, Box::new(batch));
        }
        Progress::Waiting
    }

    fn pause_until(&mut self, turn: &mut Turn<'_>, at_ns: u64) -> Progress {
        self.phase = WalkPhase::Pausing;
        turn.wake_at(at_ns);
        Progress::Waiting
    }

    /// Retries the page after a pause, because the local store or the source has refused it.
    fn pause(&mut self, turn: &mut Turn<'_>) -> Progress {
        // The pause throttles the retry. If it also took a step, retries could starve the pages that this node owes to the source.
        self.owed = 0;
        let at_ns = turn.now.after_ms(turn.shrink.interval_ms(limits::REBUILD_REST_MS));
        self.pause_until(turn, at_ns)
    }

    /// Postpones a partition that either node cannot read completely.
    fn postpone(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.rebuild.is_current(self.attempt) {
            turn.rebuild.write(self).postpone(self.id());
        }
        self.walk.postpone();
        self.pause(turn)
    }

    fn break_off(&self, turn: &mut Turn<'_>) -> Progress {
        if turn.rebuild.is_current(self.attempt) {
            let is_up = turn.peers.is_up(self.peer);
            turn.rebuild.write(self).break_off(turn.now, self.id(), is_up);
        }
        Progress::Done
    }
}

/// Whether this node keeps a partition whose replica set shrinks. Its records may be old, and corrupt without its index showing it. The
/// sources would not send those, though their copies are about to stop counting.
fn stays_among_fewer_owners(turn: &Turn<'_>, (class, partition): ClassPartition) -> bool {
    let replicas = turn.view.replica_sets(class, partition);
    replicas.shrinks() && replicas.next.contains(&turn.me) && replicas.serving.contains(&turn.me)
}

impl Writes<Epochs> for RebuildWalk {}
impl Writes<Rebuild> for RebuildWalk {}

impl Machine for RebuildWalk {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let step = self.walk.go_on();
        self.follow(turn, step)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Records { result: Ok(page), .. } => {
                self.owed += effort(&page);
                let listed = page.digests.iter().filter(|it| !turn.is_leftover(&it.key));
                let held = Held::new(listed.map(|it| (it.key.key_hash(), it.digest)));
                self.held = page.digests.len();
                self.walk.on_own_fingerprints(page.fingerprints);
                let sync_first = !turn.rebuild.has_answered(self.peer);
                let is_rebuild = turn.rebuild.is_rebuilding();
                let step = self.walk.on_own(held, page.through, sync_first, is_rebuild);
                self.follow(turn, step)
            }
            StoreEvent::Records { result: Err(_), .. } => self.postpone(turn),
            StoreEvent::Refused { .. } => self.pause(turn),
            StoreEvent::Poisoned { .. } => Progress::Done,
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let PeerMessage::Answered { number, answer, .. } = message else {
            return Progress::Waiting;
        };
        if from != self.peer || number != self.question {
            return Progress::Waiting;
        }
        // The same answer may arrive twice.
        self.question += 1;
        match *answer {
            Answer::Records { records, through, rebuild, floor, fingerprints } => {
                if turn.rebuild.is_current(self.attempt) {
                    let can_stream = fingerprints.is_some() && rebuild.is_none();
                    turn.rebuild.write(self).note_page(
                        self.peer,
                        can_stream,
                        (self.held, records.len()),
                    );
                }
                if !Planted::FloorNotCopied.is_armed(turn.planted) {
                    turn.epochs.write(self).raise_floor(floor);
                }
                if turn.rebuild.is_current(self.attempt)
                    && !Planted::CountsIncompleteSource.is_armed(turn.planted)
                {
                    turn.rebuild.write(self).note_answer(self.peer, rebuild);
                }
                self.walk.on_fingerprints(&fingerprints.unwrap_or_default());
                let step = self.walk.on_records(records, through);
                self.follow(turn, step)
            }
            Answer::Log { records, next, read_bytes, log_bytes } => {
                let streamed = Some(Advance { next, read_bytes, log_bytes });
                self.phase = WalkPhase::Merging { records, streamed };
                self.owed += limits::PAGE_COST_BYTES;
                self.merge_more(turn)
            }
            Answer::Refused { reason: Refusal::Damaged } => self.postpone(turn),
            _ => self.pause(turn),
        }
    }

    /// A batch has been merged.
    fn on_child(&mut self, turn: &mut Turn<'_>, _index: usize, _outcome: ChildOutcome) -> Progress {
        self.merge_more(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        // Merges that have already started still finish.
        if node == self.peer { self.break_off(turn) } else { Progress::Waiting }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.break_off(turn)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        match self.phase {
            WalkPhase::Reading => {
                // The source may have been downgraded to a release that ignores the question.
                if turn.rebuild.is_current(self.attempt) {
                    turn.rebuild.write(self).cancel_stream(self.peer);
                }
                self.break_off(turn)
            }
            WalkPhase::Merging { .. } => self.merge_more(turn),
            WalkPhase::Pausing => {
                let step = self.walk.go_on();
                self.follow(turn, step)
            }
        }
    }
}

/// Syncs the store, and then saves a checkpoint of the streaming progress.
#[derive(Clone)]
pub(super) struct Checkpoint {
    pub(super) attempt: u64,
    pub(super) walked: Vec<Walked>,
}

impl Writes<Epochs> for Checkpoint {}

impl Machine for Checkpoint {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.store(StoreRequest::Sync { token: turn.token });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        if matches!(event, StoreEvent::Durable { .. }) && turn.rebuild.is_current(self.attempt) {
            turn.epochs
                .write(self)
                .save_checkpoint(turn.view.epoch.since, std::mem::take(&mut self.walked));
        }
        Progress::Done
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}

/// Syncs the store, and then marks the rebuild or streaming as complete. Records that were already here may not have been durable.
#[derive(Clone)]
pub(super) struct RebuildEnd {
    pub(super) attempt: u64,
    /// Set for a rebuild: the store is told that its "no record" counts again.
    pub(super) run: Option<Run>,
}

impl Writes<Epochs> for RebuildEnd {}
impl Writes<Rebuild> for RebuildEnd {}

impl Machine for RebuildEnd {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !turn.epochs.is_floor_durable() {
            turn.wake_at(turn.now.after_ms(limits::REBUILD_PAUSE_MS));
            return Progress::Waiting;
        }
        let token = turn.token;
        turn.store(match self.run {
            Some(run) => StoreRequest::EndRebuilding { token, run },
            None => StoreRequest::Sync { token },
        });
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Rebuilt { is_over: true, .. } | StoreEvent::Durable { .. } => {}
            StoreEvent::Refused { reason: StoreRefusal::Overloaded { .. }, .. } => {
                turn.wake_at(turn.now.after_ms(limits::REBUILD_PAUSE_MS));
                return Progress::Waiting;
            }
            // If more was lost meanwhile, the store has reported it, and a new rebuild has begun.
            _ => return Progress::Done,
        }
        let epoch = &turn.view.epoch;
        if turn.rebuild.is_current(self.attempt) {
            if self.run.is_some() {
                turn.epochs.write(self).note_rebuilt(turn.me, epoch);
            }
            if epoch.target().is_some() {
                turn.epochs.write(self).finish(epoch.since);
            }
        }
        turn.stats.rebuilds += u64::from(self.run.is_some());
        turn.rebuild.write(self).end(self.run);
        Progress::Done
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.start(turn)
    }
}
