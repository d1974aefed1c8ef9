//! Scans partitions that this node does not own: offers each page of digests to the owners, and then hands its records over.

use std::collections::VecDeque;

use kvorum_antientropy::walk::Named;
use kvorum_protocol::message::TaskKind;
use kvorum_ring::NodeId;
use kvorum_store::{Fetch, RecordDigest, RecordsPage, RecordsRange, StoreEvent, StoreRequest};

use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::ClassPartition;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::planted::Planted;
use crate::engine::sync::rebalance::Rebalancing;
use crate::engine::sync::rebalance::record::{Handovers, RecordHandover};
use crate::engine::sync::rebuild::page::effort;
use crate::limits;
use crate::peer_message::{OfferedPage, PeerMessage};

/// A page of records that the owners are asked about.
#[derive(Clone)]
struct Offer {
    /// Each record, with the owners that lack it.
    records: Vec<(RecordDigest, Owners)>,
    through: Option<Named>,
    awaited: Owners,
}

/// Ends with `Failed` if it leaves a record behind.
#[derive(Clone, Default)]
pub(super) struct PartitionScan {
    partitions: VecDeque<ClassPartition>,
    /// The position within the first remaining partition.
    after: Option<Named>,
    /// Formerly owned partitions that were listed to their end and are not counted as progress yet.
    listed: u64,
    /// The number of offers so far, which also identifies the latest one.
    offers: u32,
    offer: Option<Offer>,
    handovers: Handovers,
}

impl PartitionScan {
    pub(super) fn new(partitions: VecDeque<ClassPartition>) -> PartitionScan {
        PartitionScan { partitions, ..PartitionScan::default() }
    }

    /// Runs the handovers of a page. After the last one, lists the next page.
    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !self.handovers.run(turn) {
            return Progress::Waiting;
        }
        turn.alarm_ns = None;
        if self.listed > 0 {
            turn.rebalancing.write(self).progress.0 += std::mem::take(&mut self.listed);
            let (done, total) = turn.rebalancing.progress;
            turn.report_progress((TaskKind::Moves, None), done, total);
        }
        let Some((class, partition)) = self.partitions.front().copied() else {
            let has_failed = self.handovers.has_left_some;
            return turn.finish(if has_failed { ChildOutcome::Failed } else { ChildOutcome::Done });
        };
        let range = RecordsRange { class, partition, after: self.after.clone(), through: None };
        turn.store(StoreRequest::Records { token: turn.token, range, fetch: Fetch::Digests });
        Progress::Waiting
    }

    /// Asks the owners which records of a page they lack.
    fn offer(&mut self, turn: &mut Turn<'_>, page: RecordsPage) -> Progress {
        let Some((class, partition)) = self.partitions.front().copied() else {
            return Progress::Waiting;
        };
        let cost = effort(&page);
        let mut awaited = turn.view.owners(class, partition);
        // The store may still have a damaged record in memory, and would restore it. So it is handed over too.
        let damaged = page.damaged.into_iter().filter(|_| !awaited.is_empty());
        self.handovers.waiting.extend(damaged.map(|key| RecordHandover::new(key, awaited.clone())));
        if awaited.is_empty() || page.digests.is_empty() {
            return self.turn_page(turn, page.through);
        }
        if !awaited.iter().all(|node| turn.reaches(*node)) {
            return self.leave_partition(turn);
        }
        awaited.retain(|_| !turn.has_planted(Planted::RemovesUnasked));
        self.offers += 1;
        self.handovers.owed += cost;
        let records = page.digests.iter().map(|it| (it.key.key_hash().0, it.digest)).collect();
        let (after, through) = (self.after.clone(), page.through.clone());
        let offered = Box::new(OfferedPage { class, partition, after, through, records });
        for node in &awaited {
            turn.send(*node, PeerMessage::Offer { number: self.offers, page: offered.clone() });
        }
        turn.wake_at(turn.now.after_ms(turn.shrink.interval_ms(limits::REFILL_SILENCE_MS)));
        let records = page.digests.into_iter().map(|record| (record, Owners::new())).collect();
        self.offer = Some(Offer { records, through: page.through, awaited });
        self.check_offer(turn)
    }

    fn check_offer(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some(offer) = self.offer.take_if(|offer| offer.awaited.is_empty()) else {
            return Progress::Waiting;
        };
        let records = offer.records.into_iter();
        self.handovers.waiting.extend(records.map(|(it, to)| RecordHandover::offered(it, to)));
        self.turn_page(turn, offer.through)
    }

    /// Continues after this key, or with the next partition.
    fn turn_page(&mut self, turn: &mut Turn<'_>, through: Option<Named>) -> Progress {
        if through.is_none()
            && let Some((class, partition)) = self.partitions.pop_front()
        {
            self.listed += u64::from(turn.view.has_owned(turn.me, class, partition));
        }
        self.after = through;
        self.proceed(turn)
    }

    /// Skips the rest of the partition. The next pass retries it.
    fn leave_partition(&mut self, turn: &mut Turn<'_>) -> Progress {
        (self.offer, self.handovers.has_left_some) = (None, true);
        self.turn_page(turn, None)
    }

    fn awaits(&self, node: NodeId) -> bool {
        self.offer.as_ref().is_some_and(|offer| offer.awaited.contains(&node))
    }
}

impl Writes<Rebalancing> for PartitionScan {}

impl Machine for PartitionScan {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.proceed(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Records { result: Ok(page), .. } => self.offer(turn, page),
            StoreEvent::Records { result: Err(_), .. } => self.leave_partition(turn),
            StoreEvent::Refused { .. } => {
                turn.wake_at(turn.now.after_ms(limits::REFILL_PAUSE_MS));
                Progress::Waiting
            }
            StoreEvent::Poisoned { .. } => turn.finish(ChildOutcome::Failed),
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
            if let Some((_, to)) = offer.records.get_mut(place as usize)
                && !to.contains(&from)
            {
                to.push(from);
            }
        }
        self.check_offer(turn)
    }

    fn on_child(&mut self, turn: &mut Turn<'_>, index: usize, outcome: ChildOutcome) -> Progress {
        self.handovers.end(turn, index, &outcome);
        self.proceed(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        if self.awaits(node) { self.leave_partition(turn) } else { Progress::Waiting }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.finish(ChildOutcome::Failed)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.offer.is_some() { self.leave_partition(turn) } else { self.proceed(turn) }
    }
}
