//! The owner's side of a handover: reports which records of an offered page it lacks.
//!
//! The owner scans the same range in index order, which is much cheaper than looking up each key. It throttles the scan itself, because the
//! former owner cannot see this node's client load.
//!
//! A digest in the index does not prove that the copy is intact, and the former owner may have the last one that is. So a new owner reads
//! every record, or its whole log (`verify.rs`). The other owners answer from their index, if each copy that is removed is replaced by such
//! a verified one.

use kvorum_antientropy::Sum;
use kvorum_protocol::SetDigest;
use kvorum_protocol::message::TaskKind;
use kvorum_ring::NodeId;
use kvorum_store::{Fetch, Now, RecordDigest, RecordsRange, StoreEvent, StoreRequest};

use crate::engine::Engine;
use crate::engine::cluster::view::ClassPartition;
use crate::engine::kernel::machine::{Machine, Progress, Turn};
use crate::engine::kernel::registry::Kind;
use crate::engine::planted::Planted;
use crate::engine::sync::rebalance::verify::Verification;
use crate::engine::sync::rebuild::page::effort;
use crate::limits;
use crate::peer_message::{OfferedPage, PeerMessage};

/// The sender of an offer: its node, its machine's token, and the offer's number.
type Offerer = (NodeId, u64, u32);

impl Engine {
    /// Answers a former owner.
    pub(in crate::engine) fn answer_offer(&mut self, now: Now, from: Offerer, page: OfferedPage) {
        let OfferedPage { class, partition, after, through, records, ahead } = page;
        let lacking =
            |places| PeerMessage::Lacking { number: from.2, places, fingerprints: Vec::new() };
        let is_paused = self.scheduler.is_paused(TaskKind::Moves);
        if self.replica_room().is_err() || is_paused || !self.view.owns(self.me, class, partition) {
            return self.send(from.0, from.1, lacking(None));
        }
        let range = Some(RecordsRange { class, partition, after, through });
        let count = records.len();
        let places = records.into_iter().zip(0..);
        let mut offered: Vec<_> =
            places.map(|((hash, it), place)| (hash, it, Some(place))).collect();
        offered.sort_unstable_by_key(|(hash, ..)| *hash);
        if offered.windows(2).any(|pair| pair[0].0 == pair[1].0) {
            // Two keys have the same hash and cannot be distinguished, so request all records.
            let places = Some((0..).take(count).collect());
            return self.send(from.0, from.1, lacking(places));
        }
        let fetch = match self.is_replaced_by_others(from.0, (class, partition)) {
            true => Fetch::Digests,
            false => Fetch::Verified,
        };
        if fetch == Fetch::Verified {
            self.verify_log(now);
        }
        let waits_until_ns =
            now.after_ms(self.options.shrink.interval_ms(limits::REBUILD_SILENCE_MS) / 3);
        let ahead = ahead.into_iter().take(self.rebuild.partitions_ahead()).take_while(|it| {
            self.view.owns(self.me, it.0, it.1)
                && (fetch == Fetch::Verified || self.is_replaced_by_others(from.0, *it))
        });
        let (ahead, fingerprints) = (ahead.collect(), Vec::new());
        let answer = OfferAnswer {
            from,
            range,
            fetch,
            waits_until_ns,
            offered,
            ahead,
            fingerprints,
            owed: 0,
        };
        self.start(now, Box::new(answer), None, Kind::Replica);
    }

    /// Whether `offerer` is a former owner, this node is not a new one, and there are as many new owners as former ones.
    fn is_replaced_by_others(&self, offerer: NodeId, (class, partition): ClassPartition) -> bool {
        let former = self.view.epoch.former().and_then(|it| it.preference(class, partition));
        former.is_some_and(|former| {
            former.is_owner(offerer)
                && former.is_owner(self.me)
                && self.view.owners(class, partition).len() >= former.owners().count()
        })
    }
}

/// Compares one offered page with the local store.
#[derive(Clone)]
struct OfferAnswer {
    from: Offerer,
    /// The part of the range that has not been read yet.
    range: Option<RecordsRange>,
    fetch: Fetch,
    /// Until when it waits for the verification of the log: well before the former owner gives up.
    waits_until_ns: u64,
    /// The offered records by key hash. Each has its index in the page until it is found here.
    offered: Vec<(u128, SetDigest, Option<u32>)>,
    /// The partitions whose fingerprints have yet to be requested from the store.
    ahead: Vec<ClassPartition>,
    fingerprints: Vec<Option<Sum>>,
    /// Bytes of work that have not been paid to the scheduler yet.
    owed: usize,
}

impl OfferAnswer {
    /// Reads the next page. After the last one, syncs the store so that the records found are durable.
    fn proceed(&mut self, turn: &mut Turn<'_>) -> Progress {
        match turn.rebalancing.verification(turn.epoch).filter(|_| self.fetch == Fetch::Verified) {
            Some(Verification::Intact) => self.fetch = Fetch::Digests,
            Some(Verification::Running(_)) if turn.now.mono_ns < self.waits_until_ns => {
                turn.wake_at(turn.now.after_ms(limits::REBUILD_PAUSE_MS));
                return Progress::Waiting;
            }
            _ => {}
        }
        if let Err(at_ns) = turn.pay((TaskKind::Moves, Some(self.from.0)), &mut self.owed) {
            turn.wake_at(at_ns);
            return Progress::Waiting;
        }
        // A fingerprint verifies no record.
        self.ahead.retain(|_| self.fetch == Fetch::Digests);
        let (token, ahead) = (turn.token, std::mem::take(&mut self.ahead));
        turn.store(match self.range.clone() {
            Some(range) => StoreRequest::Records { token, range, fetch: self.fetch.clone(), ahead },
            None => StoreRequest::Sync { token },
        });
        Progress::Waiting
    }

    fn answer(&self, turn: &mut Turn<'_>, places: Option<Vec<u32>>) -> Progress {
        let (node, token, number) = self.from;
        turn.reply(
            node,
            token,
            PeerMessage::Lacking { number, places, fingerprints: self.fingerprints.clone() },
        );
        Progress::Done
    }
}

impl Machine for OfferAnswer {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.proceed(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Records { result: Ok(page), .. } => {
                self.owed += effort(&page);
                self.fingerprints.extend(page.fingerprints);
                for RecordDigest { key, digest, .. } in &page.digests {
                    let hash = key.key_hash().0;
                    let Ok(at) = self.offered.binary_search_by_key(&hash, |it| it.0) else {
                        continue;
                    };
                    let (_, offered, place) = &mut self.offered[at];
                    if offered == digest || Planted::OfferIgnoresDigest.is_armed(turn.planted) {
                        *place = None;
                    }
                }
                let rest = self.range.take().filter(|range| page.through != range.through);
                let rest = rest.zip(page.through);
                self.range = rest.map(|(range, last)| RecordsRange { after: Some(last), ..range });
                self.proceed(turn)
            }
            StoreEvent::Durable { .. } => self
                .answer(turn, Some(self.offered.iter().filter_map(|(.., place)| *place).collect())),
            StoreEvent::Poisoned { .. } => Progress::Done,
            _ => self.answer(turn, None),
        }
    }

    fn on_epoch(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Done
    }

    fn carries_records(&self) -> bool {
        false
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.proceed(turn)
    }
}
