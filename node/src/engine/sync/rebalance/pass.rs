//! One scan of the local store for hints and records to hand over.

use std::collections::VecDeque;

use kvorum_antientropy::walk::Named;
use kvorum_protocol::message::TaskKind;
use kvorum_protocol::{EncodedSet, RecordKey, Space};
use kvorum_ring::NodeId;
use kvorum_store::{RecordsPage, RecordsRange, StoreEvent, StoreRequest};

use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::{ClassPartition, ClusterView};
use crate::engine::epochs::Epochs;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::replica::wrong_place;
use crate::engine::sync::rebalance::Rebalancing;
use crate::engine::sync::rebalance::record::RecordHandover;
use crate::limits;
use crate::peer_message::{OfferedPage, PeerMessage};

/// Where the next page begins.
#[derive(Clone)]
enum Cursor {
    Hints(Option<RecordKey>),
    /// The position within the first remaining partition.
    Records(Option<Named>),
}

/// A page of records that the owners are asked about.
#[derive(Clone)]
struct Offer {
    /// Each record, with the owners that lack it.
    records: Vec<(RecordKey, EncodedSet, Owners)>,
    through: Option<Named>,
    awaited: Owners,
}

#[derive(Clone)]
pub(super) struct HandoverPass {
    /// This pass completes the node's part of the layout change if it leaves nothing behind.
    is_migration: bool,
    /// The partitions left to scan, formerly owned ones first.
    partitions: VecDeque<ClassPartition>,
    /// The initial number of partitions, and how many of them this node owned.
    counts: (usize, usize),
    cursor: Cursor,
    /// The number of offers so far, which also identifies the latest one.
    offers: u32,
    offer: Option<Offer>,
    to_hand_over: VecDeque<RecordHandover>,
    in_flight: usize,
    /// A misplaced record remains.
    has_left_some: bool,
    /// A hint with unknown targets remains.
    is_unsure: bool,
}

impl HandoverPass {
    /// Without `is_migration`, the pass scans only hints.
    pub(super) fn new(me: NodeId, view: &ClusterView, is_migration: bool) -> HandoverPass {
        let others = view.partitions().filter(|of| is_migration && !view.owns(me, of.0, of.1));
        let (mut partitions, rest): (VecDeque<_>, VecDeque<_>) =
            others.partition(|of| view.has_owned(me, of.0, of.1));
        let owned = partitions.len();
        partitions.extend(rest);
        HandoverPass {
            is_migration,
            counts: (partitions.len(), owned),
            partitions,
            cursor: Cursor::Hints(None),
            offers: 0,
            offer: None,
            to_hand_over: VecDeque::new(),
            in_flight: 0,
            has_left_some: false,
            is_unsure: false,
        }
    }

    /// Starts handovers up to the concurrency limit. After the last one, reads the next page.
    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        while self.in_flight < turn.shrink.size(limits::HANDED_RECORDS)
            && !self.to_hand_over.is_empty()
        {
            if let Err(at_ns) = turn.begin_step(TaskKind::Moves, None) {
                turn.wake_at(at_ns);
                return Progress::Waiting;
            }
            let Some(handover) = self.to_hand_over.pop_front() else { break };
            self.in_flight += 1;
            turn.start(0, Kind::Background, Box::new(handover));
        }
        if self.in_flight > 0 {
            return Progress::Waiting;
        }
        turn.alarm_ns = None;
        self.report_progress(turn);
        let token = turn.token;
        match (self.cursor.clone(), self.partitions.front().copied()) {
            (Cursor::Hints(after), _) => {
                let limit = turn.shrink.size(limits::HINT_PAGE);
                turn.store(StoreRequest::AllHints { token, after, limit });
            }
            (Cursor::Records(after), Some((class, partition))) => {
                let range = RecordsRange { class, partition, after, through: None };
                turn.store(StoreRequest::Records { token, range });
            }
            (Cursor::Records(_), None) => return self.end(turn),
        }
        Progress::Waiting
    }

    fn report_progress(&self, turn: &mut Turn<'_>) {
        let (all, owned) = self.counts;
        let (done, total) = (owned.min(all - self.partitions.len()) as u64, owned as u64);
        if self.is_migration
            && std::mem::replace(&mut turn.rebalancing.write(self).progress, (done, total))
                != (done, total)
            && total > 0
        {
            turn.report_progress((TaskKind::Moves, None), done, total);
        }
    }

    fn end(&self, turn: &mut Turn<'_>) -> Progress {
        if self.is_migration && !self.has_left_some {
            turn.epochs.write(self).finish(turn.view.epoch.since);
        }
        let again_ns = turn.now.after_ms(turn.shrink.interval_ms(limits::STRAYS_REST_MS));
        turn.rebalancing
            .write(self)
            .end((self.has_left_some || self.is_unsure).then_some(again_ns));
        Progress::Done
    }

    fn handle_hints(&mut self, turn: &Turn<'_>, hints: Vec<(RecordKey, Vec<NodeId>)>, more: bool) {
        self.cursor = match hints.last().filter(|_| more) {
            Some((last, _)) => Cursor::Hints(Some(last.clone())),
            None => Cursor::Records(None),
        };
        for (key, targets) in hints {
            let owners = turn.view.owners(key.class, key.partition);
            let stands_in = turn.view.is_fallback(turn.me, key.class, key.partition);
            self.is_unsure |= targets.is_empty();
            // If all owners are gone, the hint waits for their replacements.
            if owners.is_empty() || stands_in && targets.iter().all(|it| owners.contains(it)) {
                continue;
            }
            let to = match owners.contains(&turn.me) {
                _ if turn.has_planted(Planted::DropsForeignHints) => Owners::new(),
                // The hint becomes this node's replica, so no copy is lost. Anti-entropy updates the other owners.
                true => Owners::from_slice(&[turn.me]),
                false => owners,
            };
            self.to_hand_over.push_back(RecordHandover::new(key, None, to));
        }
    }

    /// Asks the owners which records of a page they lack.
    fn offer(&mut self, turn: &mut Turn<'_>, page: RecordsPage) -> Progress {
        let (Cursor::Records(after), Some((class, partition))) =
            (self.cursor.clone(), self.partitions.front().copied())
        else {
            return Progress::Waiting;
        };
        let mut awaited = turn.view.owners(class, partition);
        // The store may still have a damaged record in memory, and would restore it. So it is handed over too.
        let damaged = page.damaged.into_iter().filter(|_| !awaited.is_empty());
        self.to_hand_over
            .extend(damaged.map(|key| RecordHandover::new(key, None, awaited.clone())));
        if awaited.is_empty() || page.records.is_empty() {
            self.turn_page(page.through);
            return self.proceed(turn);
        }
        if !awaited.iter().all(|node| turn.reaches(*node)) {
            return self.leave_partition(turn);
        }
        awaited.retain(|_| !turn.has_planted(Planted::RemovesUnasked));
        self.offers += 1;
        let records = page.records.iter().map(|(key, set)| (key.key_hash().0, set.digest()));
        let (through, records) = (page.through.clone(), records.collect());
        let offered = Box::new(OfferedPage { class, partition, after, through, records });
        for node in &awaited {
            turn.send(*node, PeerMessage::Offer { number: self.offers, page: offered.clone() });
        }
        turn.wake_at(turn.now.after_ms(turn.shrink.interval_ms(limits::REFILL_SILENCE_MS)));
        let records = page.records.into_iter().map(|(key, set)| (key, set, Owners::new()));
        self.offer = Some(Offer { records: records.collect(), through: page.through, awaited });
        self.check_offer(turn)
    }

    fn check_offer(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some(offer) = self.offer.take_if(|offer| offer.awaited.is_empty()) else {
            return Progress::Waiting;
        };
        let records = offer.records.into_iter();
        self.to_hand_over
            .extend(records.map(|(key, set, to)| RecordHandover::new(key, Some(set), to)));
        self.turn_page(offer.through);
        self.proceed(turn)
    }

    fn turn_page(&mut self, through: Option<Named>) {
        if through.is_none() {
            self.partitions.pop_front();
        }
        self.cursor = Cursor::Records(through);
    }

    /// Skips the rest of the partition. The next pass retries it.
    fn leave_partition(&mut self, turn: &mut Turn<'_>) -> Progress {
        (self.offer, self.has_left_some) = (None, true);
        self.turn_page(None);
        self.proceed(turn)
    }

    fn awaits(&self, node: NodeId) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.awaited.contains(&node))
    }
}

impl Writes<Epochs> for HandoverPass {}
impl Writes<Rebalancing> for HandoverPass {}

impl Machine for HandoverPass {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.proceed(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::AllHints { hints, more, awaited, .. } => {
                let spaces = [Space::Owned, Space::Hinted];
                let is_misplaced = |key| wrong_place(turn.me, turn.view, key, &spaces).is_some();
                self.has_left_some |= awaited.iter().any(is_misplaced);
                self.handle_hints(turn, hints, more);
                self.proceed(turn)
            }
            StoreEvent::Records { result: Ok(page), .. } => self.offer(turn, page),
            StoreEvent::Records { result: Err(_), .. } => self.leave_partition(turn),
            StoreEvent::Refused { .. } => {
                turn.wake_at(turn.now.after_ms(limits::REFILL_PAUSE_MS));
                Progress::Waiting
            }
            StoreEvent::Poisoned { .. } => Progress::Done,
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let PeerMessage::Lacking { number, places } = message else { return Progress::Waiting };
        if number != self.offers || !self.awaits(from) {
            return Progress::Waiting;
        }
        let (Some(offer), Some(places)) = (&mut self.offer, places) else {
            return self.leave_partition(turn);
        };
        offer.awaited.retain(|node| *node != from);
        for place in places {
            if let Some((_, _, to)) = offer.records.get_mut(place as usize)
                && !to.contains(&from)
            {
                to.push(from);
            }
        }
        self.check_offer(turn)
    }

    fn on_child(&mut self, turn: &mut Turn<'_>, _index: usize, outcome: ChildOutcome) -> Progress {
        self.in_flight -= 1;
        self.has_left_some |=
            outcome != ChildOutcome::Done && !turn.has_planted(Planted::FailedHandoverForgotten);
        self.proceed(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        if self.awaits(node) { self.leave_partition(turn) } else { Progress::Waiting }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.rebalancing.write(self).end(None);
        Progress::Done
    }

    fn carries_records(&self) -> bool {
        // A pass over hints holds only their keys.
        self.is_migration
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.offer.is_some() { self.leave_partition(turn) } else { self.proceed(turn) }
    }
}
