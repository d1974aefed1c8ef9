//! Scans partitions that this node does not own: offers each page of digests to the owners, and then hands its records over.
//!
//! The offer of a partition that fits in one page also asks for the fingerprints of other partitions with the same owners. A partition
//! needs no offer if all owners had the fingerprint that it has here.

use std::collections::{BTreeMap, VecDeque};

use kvorum_antientropy::Sum;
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
    /// The partitions whose fingerprints were requested, and the owners' answers.
    ahead: Vec<ClassPartition>,
    fingerprints: Vec<Vec<Option<Sum>>>,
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
    /// The next partitions that were compared, each with its fingerprint if all owners had the same.
    agreed: BTreeMap<ClassPartition, Option<Sum>>,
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
        // The store computes this fingerprint after the page. If a record changes in between, its removal is refused.
        let agreed = self.agreed.get(&(class, partition)).copied().flatten();
        let (token, ahead) = (turn.token, agreed.map(|_| (class, partition)).into_iter().collect());
        turn.store(StoreRequest::Records { token, range, fetch: Fetch::Digests, ahead });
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
        self.handovers.owed += cost;
        let agreed = self.agreed.remove(&(class, partition)).flatten();
        if agreed.is_some() && page.fingerprints == [agreed] {
            self.handovers.held_by_all.extend(page.digests);
            return self.turn_page(turn, page.through);
        }
        let is_whole = self.after.is_none() && page.through.is_none();
        let ahead = if is_whole && self.agreed.is_empty() {
            self.gather(turn, &awaited)
        } else {
            Vec::new()
        };
        awaited.retain(|_| !Planted::RemovesUnasked.is_armed(turn.planted));
        self.offers += 1;
        let records = page.digests.iter().map(|it| (it.key.key_hash().0, it.digest)).collect();
        let (after, through) = (self.after.clone(), page.through.clone());
        let offered = Box::new(OfferedPage {
            class,
            partition,
            after,
            through,
            records,
            ahead: ahead.clone(),
        });
        for node in &awaited {
            turn.send(*node, PeerMessage::Offer { number: self.offers, page: offered.clone() });
        }
        turn.wake_at(turn.now.after_ms(turn.shrink.interval_ms(limits::REBUILD_SILENCE_MS)));
        let records = page.digests.into_iter().map(|record| (record, Owners::new())).collect();
        self.offer = Some(Offer {
            records,
            through: page.through,
            awaited,
            ahead,
            fingerprints: Vec::new(),
        });
        self.check_offer(turn)
    }

    /// Moves some partitions with these owners right behind the current one, and returns them.
    fn gather(&mut self, turn: &Turn<'_>, owners: &Owners) -> Vec<ClassPartition> {
        let (most, mut ahead) = (turn.rebuild.partitions_ahead(), Vec::new());
        for index in 1..self.partitions.len().min(1 + 4 * most) {
            let (class, partition) = self.partitions[index];
            let theirs = turn.view.owners(class, partition);
            if ahead.len() < most
                && turn.view.has_owned(turn.me, class, partition)
                && theirs.len() == owners.len()
                && theirs.iter().all(|node| owners.contains(node))
            {
                ahead.push((class, partition));
                self.partitions.swap(ahead.len(), index);
            }
        }
        ahead
    }

    fn check_offer(&mut self, turn: &mut Turn<'_>) -> Progress {
        let Some(offer) = self.offer.take_if(|offer| offer.awaited.is_empty()) else {
            return Progress::Waiting;
        };
        let answered = offer.fingerprints.iter().map(Vec::len).min().unwrap_or(0);
        for (index, partition) in offer.ahead.into_iter().enumerate().take(answered) {
            let first = offer.fingerprints[0][index];
            let is_agreed = offer.fingerprints.iter().all(|it| it[index] == first)
                || Planted::OneFingerprintSuffices.is_armed(turn.planted);
            self.agreed.insert(partition, first.filter(|_| is_agreed));
        }
        for (record, to) in offer.records {
            match to.is_empty() {
                true => self.handovers.held_by_all.push_back(record),
                false => self.handovers.waiting.push_back(RecordHandover::offered(record, to)),
            }
        }
        self.turn_page(turn, offer.through)
    }

    /// Continues after this key, or with the next partition.
    fn turn_page(&mut self, turn: &mut Turn<'_>, through: Option<Named>) -> Progress {
        if through.is_none()
            && let Some((class, partition)) = self.partitions.pop_front()
        {
            self.agreed.remove(&(class, partition));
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
                turn.wake_at(turn.now.after_ms(limits::REBUILD_PAUSE_MS));
                Progress::Waiting
            }
            StoreEvent::Poisoned { .. } => turn.finish(ChildOutcome::Failed),
            _ => Progress::Waiting,
        }
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        let PeerMessage::Lacking { number, places, fingerprints } = message else {
            return Progress::Waiting;
        };
        if number != self.offers || !self.awaits(from) {
            return Progress::Waiting;
        }
        let (Some(offer), Some(places)) = (&mut self.offer, places) else {
            return self.leave_partition(turn);
        };
        offer.awaited.retain(|node| *node != from);
        offer.fingerprints.push(fingerprints);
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
        // The node may come back with an empty disk.
        self.agreed.clear();
        self.offer.iter_mut().for_each(|offer| offer.ahead.clear());
        if self.awaits(node) { self.leave_partition(turn) } else { Progress::Waiting }
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.finish(ChildOutcome::Failed)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        if self.offer.is_some() { self.leave_partition(turn) } else { self.proceed(turn) }
    }
}
