//! `kv key why`: collects a report on a key from each of its owners and fallbacks.
//!
//! The coordinator ([`Why`]) asks each of them, including itself. Each node reads its store, its Merkle tree and its event log
//! ([`LocalReport`]), and replies ([`Explain`]). A node that does not reply in time is listed as silent.
//!
//! The coordinator's epoch decides whom it asks. If that epoch turns out to be outdated, the request starts again in the newer one.
//!
//! The request changes nothing and transfers no values. The client interprets the reports with `kvorum_protocol::explain`.

use std::collections::BTreeSet;

use kvorum_antientropy::leaf_of;
use kvorum_protocol::message::{
    KeptBallots, KeptCopy, KeptDeletion, KeptRecord, KeptVersion, LayoutHash, LayoutLabel, LeafSum,
    LogPlace, OwnerCause, OwnerFailure, Request, Response, Testimony, WhyDone,
};
use kvorum_protocol::{Record, RecordKey, RequestError, Space, limits};
use kvorum_ring::{KeyHash, NodeId};
use kvorum_store::clock::NS_PER_MS;
use kvorum_store::{Inspected, Inspection, Now, StoreEvent, StoreRequest};

use crate::engine::Engine;
use crate::engine::cluster::quorum::Owners;
use crate::engine::cluster::view::Place;
use crate::engine::kernel::events::{EventKey, KeyHistory};
use crate::engine::kernel::machine::{Machine, Progress, Turn, remaining_ms};
use crate::engine::kernel::registry::Kind;
use crate::engine::replica::{cause_of, refusal_of};
use crate::peer_message::PeerMessage;

/// The coordinator, which collects the reports.
#[derive(Clone)]
pub(crate) struct Why {
    request: Request,
    key: RecordKey,
    owners: Owners,
    fallbacks: Owners,
    deadline_ns: u64,
    asked_ns: u64,
    /// When the latest report arrived. The wait for silent nodes after that does not make the reports differ in age.
    reported_ns: u64,
    own: LocalReport,
    /// Nodes that have not answered.
    awaited: Owners,
    testimonies: Vec<Testimony>,
    silent: Vec<OwnerFailure>,
}

impl Why {
    pub(crate) fn new(request: Request, place: Place, fallbacks: Owners, deadline_ns: u64) -> Why {
        let Place { key, hash, owners, .. } = place;
        Why {
            request,
            own: LocalReport::new(key.clone(), hash),
            key,
            owners,
            fallbacks,
            deadline_ns,
            asked_ns: 0,
            reported_ns: 0,
            awaited: Owners::new(),
            testimonies: Vec::new(),
            silent: Vec::new(),
        }
    }

    fn all(&self) -> Owners {
        self.owners.iter().chain(&self.fallbacks).copied().collect()
    }

    fn fail(&mut self, node: NodeId, cause: OwnerCause) {
        if let Some(place) = self.awaited.iter().position(|awaited| *awaited == node) {
            self.awaited.remove(place);
            self.silent.push(OwnerFailure { node, cause });
        }
    }

    fn advance(&mut self, turn: &mut Turn<'_>) -> Progress {
        if !self.awaited.is_empty() {
            return Progress::Waiting;
        }
        let took_ns = self.reported_ns.saturating_sub(self.asked_ns);
        let order = self.all();
        let place = |node: NodeId| order.iter().position(|other| *other == node);
        self.testimonies.sort_by_key(|replica_report| place(replica_report.node));
        self.silent.sort_by_key(|failure| place(failure.node));
        turn.answer(Response::Why(WhyDone {
            partition: self.key.partition,
            owners: self.owners.to_vec(),
            fallbacks: self.fallbacks.to_vec(),
            testimonies: std::mem::take(&mut self.testimonies),
            silent: std::mem::take(&mut self.silent),
            took_ms: u32::try_from(took_ns.div_ceil(NS_PER_MS)).unwrap_or(u32::MAX),
            unchanged_ms: turn.epochs.unchanged_ms(turn.now, &turn.view.epoch),
        }));
        Progress::Done
    }
}

impl Machine for Why {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        let left_ms = remaining_ms(turn.now, self.deadline_ns);
        let deadline_ms = (left_ms / 2).clamp(1, limits::WHY_PATIENCE_MS);
        turn.wake_at(turn.now.after_ms(deadline_ms.into()));
        self.asked_ns = turn.now.mono_ns;
        self.awaited = self.all();
        for node in self.all() {
            if node == turn.me {
                self.own.start(turn);
            } else if turn.reaches(node) {
                let key = self.key.clone();
                turn.send(node, PeerMessage::Explain { key, deadline_ms });
            } else {
                self.fail(node, OwnerCause::Unreachable);
            }
        }
        self.advance(turn)
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        if let StoreEvent::Poisoned { .. } = event {
            turn.answer(Response::Error { error: RequestError::Stopping });
            return Progress::Done;
        }
        if self.own.receive(event) {
            let replica_report = self.own.replica_report(turn, &self.all());
            self.testimonies.push(replica_report);
            self.reported_ns = turn.now.mono_ns;
            self.awaited.retain(|node| *node != turn.me);
        }
        self.advance(turn)
    }

    fn on_reply(&mut self, turn: &mut Turn<'_>, from: NodeId, message: PeerMessage) -> Progress {
        match message {
            PeerMessage::Explained { replica_report, .. } if self.awaited.contains(&from) => {
                self.awaited.retain(|node| *node != from);
                // A node may report only on itself.
                self.testimonies.push(Testimony { node: from, ..*replica_report });
                self.reported_ns = turn.now.mono_ns;
            }
            PeerMessage::NotExplained { reason, .. } => self.fail(from, cause_of(reason)),
            _ => {}
        }
        self.advance(turn)
    }

    fn on_peer_down(&mut self, turn: &mut Turn<'_>, node: NodeId) -> Progress {
        self.fail(node, OwnerCause::Unreachable);
        self.advance(turn)
    }

    fn on_epoch(&mut self, turn: &mut Turn<'_>) -> Progress {
        turn.restart(self.request.clone(), self.deadline_ns)
    }

    fn on_deadline(&mut self, turn: &mut Turn<'_>) -> Progress {
        for node in self.awaited.clone() {
            self.fail(node, OwnerCause::TimedOut);
        }
        self.advance(turn)
    }
}

impl Engine {
    /// Handles a peer's request for this node's report on a key.
    pub(crate) fn explain(&mut self, now: Now, from: NodeId, token: u64, key: RecordKey) {
        match self.replica_room() {
            Ok(()) => {
                let explain = Box::new(Explain::new(from, token, key));
                self.start(now, explain, None, Kind::Replica);
            }
            Err(reason) => self.send(from, token, PeerMessage::NotExplained { reason }),
        }
    }
}

/// Builds the report for a peer and sends it.
#[derive(Clone)]
pub(crate) struct Explain {
    from: NodeId,
    token: u64,
    key: RecordKey,
    report: LocalReport,
}

impl Explain {
    pub(crate) fn new(from: NodeId, token: u64, key: RecordKey) -> Explain {
        let report = LocalReport::new(key.clone(), key.key_hash());
        Explain { from, token, key, report }
    }
}

impl Machine for Explain {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        self.report.start(turn);
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        if let StoreEvent::Poisoned { .. } = event {
            return Progress::Done;
        }
        if !self.report.receive(event) {
            return Progress::Waiting;
        }
        let mut others = turn.view.owners(self.key.class, self.key.partition);
        others.extend(turn.view.holders(self.key.class, self.key.partition));
        let replica_report = Box::new(self.report.replica_report(turn, &others));
        turn.reply(self.from, self.token, PeerMessage::Explained { replica_report });
        Progress::Done
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        // It sets no timer: the store answers every request.
        Progress::Waiting
    }
}

/// Builds this node's report on a key from the store and the event log.
#[derive(Clone)]
struct LocalReport {
    key: RecordKey,
    hash: KeyHash,
    owned: KeptCopy,
    hinted: KeptCopy,
    leaf: Option<LeafSum>,
    rebuilding: bool,
    /// The number of pending store requests.
    awaited: u8,
}

impl LocalReport {
    fn new(key: RecordKey, hash: KeyHash) -> LocalReport {
        let unread = KeptCopy::Unread { cause: OwnerCause::Stopping };
        let (owned, hinted) = (unread.clone(), unread);
        LocalReport { key, hash, owned, hinted, leaf: None, rebuilding: false, awaited: 0 }
    }

    fn start(&mut self, turn: &mut Turn<'_>) {
        let token = turn.token;
        for space in [Space::Owned, Space::Hinted] {
            self.awaited += 1;
            turn.store(StoreRequest::Inspect { token, key: self.key.clone().in_space(space) });
        }
        let RecordKey { class, partition, .. } = self.key;
        if turn.view.owns(turn.me, class, partition) {
            self.awaited += 1;
            turn.store(StoreRequest::Leaves { token, class, partition });
        }
    }

    /// Handles a store event. Returns whether the report is complete.
    fn receive(&mut self, event: StoreEvent) -> bool {
        match event {
            StoreEvent::Inspected { inspection, rebuilding, .. } => {
                self.rebuilding = rebuilding;
                match inspection.space {
                    Space::Owned => self.owned = kept(*inspection),
                    Space::Hinted => self.hinted = kept(*inspection),
                }
            }
            StoreEvent::Leaves { leaves, .. } => {
                self.leaf = leaves.map(|leaves| LeafSum(leaves[leaf_of(self.hash)].0));
            }
            StoreEvent::Refused { reason, .. } => {
                let refused = KeptCopy::Unread { cause: cause_of(refusal_of(reason)) };
                for copy in [&mut self.owned, &mut self.hinted] {
                    if matches!(copy, KeptCopy::Unread { .. }) {
                        *copy = refused.clone();
                    }
                }
            }
            _ => return false,
        }
        self.awaited = self.awaited.saturating_sub(1);
        self.awaited == 0
    }

    /// The finished report, including the recent history of the peers in `others`.
    fn replica_report(&self, turn: &Turn<'_>, others: &[NodeId]) -> Testimony {
        let KeyHistory { events, remembers_ms, up_ms } =
            turn.remembered(EventKey::with_hash(&self.key, self.hash));
        let others = others.iter().filter(|node| **node != turn.me);
        let name = turn.view.layout().name();
        Testimony {
            node: turn.me,
            now_ms: turn.now.wall_ms,
            up_ms,
            remembers_ms,
            layout: LayoutLabel {
                lineage: name.lineage,
                version: name.version,
                hash: LayoutHash(name.hash),
            },
            // A wiped node may not know yet that it is an owner.
            refilling: self.rebuilding || turn.epochs.kept().lacks,
            owned: self.owned.clone(),
            hinted: self.hinted.clone(),
            leaf: self.leaf,
            peers: others.map(|node| turn.sight(*node)).collect(),
            events,
        }
    }
}

fn kept(inspection: Inspection) -> KeptCopy {
    let sequence = inspection.sequence.unwrap_or(0);
    let place = inspection.location.map(|location| LogPlace {
        segment: location.segment.0,
        offset: location.offset,
        length: location.length,
    });
    match &inspection.found {
        Inspected::Absent => KeptCopy::Absent,
        Inspected::Removed => KeptCopy::Removed { sequence },
        Inspected::Damaged => KeptCopy::Damaged { sequence, place },
        Inspected::Record(record) => KeptCopy::Record(record_of(record, &inspection, place)),
    }
}

fn record_of(record: &Record, inspection: &Inspection, place: Option<LogPlace>) -> KeptRecord {
    let set = &record.set;
    let shown = BTreeSet::from_iter(set.values().map(|(dot, _)| *dot));
    let version = |(dot, version): &(kvorum_protocol::Dot, kvorum_protocol::Version)| KeptVersion {
        dot: *dot,
        operation: version.operation,
        bytes: version.size(),
        expires_at_ms: version.expires_at_ms,
        open: version.is_open(),
        hidden: !version.is_open() && !shown.contains(dot),
    };
    let deletions = set.deletions().iter();
    KeptRecord {
        clock: set.clock().clone(),
        versions: set.versions().iter().take(limits::WHY_VERSIONS).map(version).collect(),
        live: u32::try_from(set.versions().len()).unwrap_or(u32::MAX),
        deletions: deletions
            .map(|(dot, deletion)| KeptDeletion { dot: *dot, operation: deletion.operation })
            .collect(),
        digest: LeafSum(set.live_digest().0),
        sequence: inspection.sequence.unwrap_or(0),
        synced: inspection.is_synced,
        in_memory: inspection.was_in_memory,
        place,
        indexed: inspection.is_indexed,
        actor: record.mark.map(|mark| mark.actor),
        held_for: record.hinted_for.clone(),
        spare: record.spare,
        held_ms: inspection.held_ms,
        ballots: set.agreement().map(|it| {
            Box::new(KeptBallots { promised: it.promised, accepted: it.accepted, count: it.count })
        }),
    }
}
