//! The replica's side of a request: merges, reads or scans records for a coordinator on another node.
//!
//! A replica acknowledges a write once its store has synced it. If it cannot serve a request, it refuses at once and applies nothing, so
//! the coordinator need not wait for a timeout.
//!
//! It refuses a record if it is neither owner nor fallback of the partition, or if the key hashes to another partition: no read would find
//! the record here. Hints are stored apart from owned records, and delivered by hinted handoff.

use kvorum_protocol::message::{Happened, OwnerCause, Way};
use kvorum_protocol::{BucketName, EncodedSet, RecordKey, Space};
use kvorum_ring::{KeyHash, NodeId, PartitionId};
use kvorum_store::{
    Hint, ReadError, ScanPage, ScanRange, ScannedKey, StoreEvent, StoreRefusal, StoreRequest,
    StoreWrite, Wanted,
};

use crate::engine::cluster::view::ClusterView;
use crate::engine::kernel::events::EventKey;
use crate::engine::kernel::machine::{Machine, Progress, Turn, Writes};
use crate::engine::planted::Planted;
use crate::engine::sync::anti_entropy::AntiEntropy;
use crate::peer_message::{
    FetchOutcome, PeerEntry, PeerHold, PeerMessage, PeerPage, PeerScan, ReplicaRefusal,
    ReplicateOutcome, ScanOutcome,
};

/// The kind of reply that the coordinator expects.
#[derive(Clone, Copy)]
enum Reply {
    Replicated,
    Accepted {
        round: u32,
    },
    /// The reply to [`PeerMessage::Hold`], with the number of owners that the hint is for.
    Held {
        targets: u8,
    },
    Delivered {
        credit: u32,
    },
    Fetched {
        hinted: bool,
    },
    Scanned {
        scan: u32,
    },
}

impl Reply {
    fn to(message: &PeerMessage, credit: u32) -> Reply {
        match message {
            PeerMessage::Replicate { .. } => Reply::Replicated,
            PeerMessage::Accept { round, .. } => Reply::Accepted { round: *round },
            PeerMessage::Hold { held, .. } => {
                Reply::Held { targets: u8::try_from(held.targets.len()).unwrap_or(u8::MAX) }
            }
            PeerMessage::Deliver { .. } => Reply::Delivered { credit },
            PeerMessage::Fetch { key, .. } => Reply::Fetched { hinted: key.space == Space::Hinted },
            PeerMessage::ScanDeleted { space, .. } => Reply::Scanned { scan: *space as u32 },
            PeerMessage::Scan { scan, .. } => Reply::Scanned { scan: *scan },
            _ => unreachable!("nothing else is asked of a replica"),
        }
    }

    /// Whether the request is a write.
    fn is_to_write(self) -> bool {
        !matches!(self, Reply::Fetched { .. } | Reply::Scanned { .. })
    }

    fn written(self, outcome: ReplicateOutcome) -> PeerMessage {
        match self {
            Reply::Delivered { credit } => PeerMessage::Delivered { outcome, credit },
            Reply::Accepted { round } => PeerMessage::Accepted { round, outcome, held: None },
            Reply::Held { targets } => PeerMessage::Replicated { outcome, held_for: targets },
            _ => PeerMessage::Replicated { outcome, held_for: 0 },
        }
    }

    fn refused(self, reason: ReplicaRefusal) -> PeerMessage {
        match self {
            Reply::Fetched { .. } => PeerMessage::Fetched {
                outcome: FetchOutcome::Refused { reason },
                rebuilding: false,
                handovers: 0,
                synced: false,
                transient: false,
            },
            Reply::Scanned { scan } => {
                PeerMessage::Scanned { scan, outcome: ScanOutcome::Refused { reason } }
            }
            _ => self.written(ReplicateOutcome::Refused { reason }),
        }
    }
}

/// Serves one request from a coordinator.
#[derive(Clone)]
pub(crate) struct Replica {
    from: NodeId,
    /// The coordinator's machine.
    token: u64,
    reply: Reply,
    /// The request, until it is passed to the store.
    message: Option<PeerMessage>,
    /// For a hint: the owners that it is addressed to.
    targets: Vec<NodeId>,
    /// For a single-key request: the key, and the mechanism that sent the record.
    key: Option<(EventKey, Way)>,
    /// On a former owner: the record that it has yet to hand over. A read of the key's hint also reads this record.
    misplaced: Option<RecordKey>,
    /// The hint, held during that second read.
    hinted: Option<EncodedSet>,
    /// For a vote: the record that was sent, and after the merge the result if that differs.
    voted: Option<EncodedSet>,
    /// Whether all records read are durable.
    synced: bool,
    /// For a vote or a digest in a `consensus` bucket: the bucket, and the revision of the coordinator's catalog.
    fenced: Option<(BucketName, u64)>,
}

/// The reply to a refused request, and the event to log.
pub(crate) struct Refused {
    pub(crate) reply: PeerMessage,
    pub(crate) noted: Option<(EventKey, Happened)>,
}

impl Replica {
    /// Creates the machine for a coordinator's request, unless there is no `room` or the key does not belong here. `credit` is the number
    /// of concurrent deliveries to grant the peer.
    pub(crate) fn admit(
        (me, view): (NodeId, &ClusterView),
        (from, token, revision): (NodeId, u64, u64),
        message: PeerMessage,
        room: Result<(), ReplicaRefusal>,
        credit: u32,
    ) -> Result<Box<dyn Machine>, Box<Refused>> {
        let reply = Reply::to(&message, credit);
        let (hash, key) = match key_of(&message) {
            Some((key, way)) => {
                let hash = key.key_hash();
                (Some(hash), Some((EventKey::with_hash(key, hash), way)))
            }
            None => (None, None),
        };
        let checked = room.and_then(|()| match refusal(me, view, &message, hash) {
            Some(reason) => Err(reason),
            None => Ok(()),
        });
        if let Err(reason) = checked {
            let noted = note_refused(from, reply, key, reason);
            return Err(Box::new(Refused { reply: reply.refused(reason), noted }));
        }
        let fenced = voted_bucket(view, &message).map(|bucket| (bucket.clone(), revision));
        let (message, targets) = (Some(message), Vec::new());
        Ok(Box::new(Replica {
            from,
            token,
            reply,
            message,
            targets,
            key,
            misplaced: None,
            hinted: None,
            voted: None,
            synced: true,
            fenced,
        }))
    }

    /// Whether the bucket has changed while the store worked. The change may have been acknowledged, so the reply must not count.
    fn is_outdated(&self, turn: &Turn<'_>) -> bool {
        let Some((bucket, revision)) = &self.fenced else { return false };
        turn.view.has_changed_since(bucket, *revision)
            && !Planted::NoAcceptorCheck.is_armed(turn.planted)
    }

    /// Merges a read with the previous one. Returns `None` if it has started a second read.
    fn gather(
        &mut self,
        turn: &mut Turn<'_>,
        result: Result<Option<EncodedSet>, ReadError>,
    ) -> Option<FetchOutcome> {
        let Ok(set) = result else { return Some(FetchOutcome::Damaged) };
        if let Some(key) = self.misplaced.take() {
            self.hinted = set;
            turn.store(StoreRequest::Read { token: turn.token, key });
            return None;
        }
        Some(match (self.hinted.take(), set) {
            (Some(hinted), Some(misplaced)) => {
                let mut merged = hinted.set().clone();
                merged.merge_into(&misplaced);
                match EncodedSet::bounded(&merged) {
                    Ok(set) => FetchOutcome::Held { set },
                    Err(_) => FetchOutcome::Refused { reason: ReplicaRefusal::Oversized },
                }
            }
            (hinted, set) => fetch_outcome(Ok(hinted.or(set))),
        })
    }

    /// Logs a store event for `kv key why`.
    fn note(&self, turn: &mut Turn<'_>, event: &StoreEvent) {
        let Some((key, way)) = self.key else { return };
        let from = self.from;
        match event {
            StoreEvent::Applied { set, changed: true, .. } => {
                let live = set.live();
                turn.note(key, Happened::Merged { from, way, live });
            }
            StoreEvent::Refused { reason, .. } => {
                let refused = note_refused(from, self.reply, self.key, refusal_of(*reason));
                refused.inspect(|(key, what)| turn.note(*key, *what));
            }
            StoreEvent::Read {
                result: Err(ReadError::Damaged | ReadError::Unreadable), ..
            }
            | StoreEvent::Digest {
                result: Err(ReadError::Damaged | ReadError::Unreadable), ..
            } => {
                turn.note(key, Happened::FoundDamaged);
            }
            _ => {}
        }
    }
}

/// For a single-key request: the key, and the mechanism that sent the record.
fn key_of(message: &PeerMessage) -> Option<(&RecordKey, Way)> {
    match message {
        PeerMessage::Replicate { key, way, .. } | PeerMessage::Deliver { key, way, .. } => {
            Some((key, *way))
        }
        PeerMessage::Accept { key, .. } => Some((key, Way::Write)),
        PeerMessage::Hold { held, .. } => Some((&held.key, Way::Hold)),
        PeerMessage::Fetch { key, .. } => Some((key, Way::Other(0))),
        _ => None,
    }
}

/// The bucket, if the reply to this message counts towards a majority in a `consensus` bucket.
pub(crate) fn voted_bucket<'a>(
    view: &ClusterView,
    message: &'a PeerMessage,
) -> Option<&'a BucketName> {
    match message {
        _ if view.catalog.is_none() => None,
        PeerMessage::Accept { key, .. } => Some(&key.bucket),
        PeerMessage::Fetch { key, digest_only: true, .. } if view.is_consensus(&key.bucket) => {
            Some(&key.bucket)
        }
        _ => None,
    }
}

/// The event to log for a refusal. Only refused writes are logged.
fn note_refused(
    from: NodeId,
    reply: Reply,
    key: Option<(EventKey, Way)>,
    reason: ReplicaRefusal,
) -> Option<(EventKey, Happened)> {
    let (key, way) = key.filter(|_| reply.is_to_write())?;
    Some((key, Happened::Refused { from, way, cause: cause_of(reason) }))
}

/// Validates a request's deadline and placement, and returns the reason to refuse it, if any.
fn refusal(
    me: NodeId,
    view: &ClusterView,
    message: &PeerMessage,
    hash: Option<KeyHash>,
) -> Option<ReplicaRefusal> {
    let (deadline_ms, wrong_place) = match message {
        PeerMessage::Replicate { key, deadline_ms, .. }
        | PeerMessage::Accept { key, deadline_ms, .. }
        | PeerMessage::Deliver { key, deadline_ms, .. } => {
            (deadline_ms, misplaced(me, view, (key, hash), &[Space::Owned]))
        }
        PeerMessage::Hold { held, deadline_ms } => {
            let wrong_place = misplaced(me, view, (&held.key, hash), &[Space::Hinted]);
            (deadline_ms, wrong_place.or_else(|| wrong_targets(view, held)))
        }
        PeerMessage::Fetch { key, deadline_ms, .. }
            if key.space == Space::Hinted
                && view.epoch.former().is_some()
                && view.holders(key.class, key.partition).contains(&me) =>
        {
            (deadline_ms, None)
        }
        PeerMessage::Fetch { key, deadline_ms, .. } => {
            (deadline_ms, misplaced(me, view, (key, hash), &[Space::Owned, Space::Hinted]))
        }
        PeerMessage::ScanDeleted { .. } => return Some(ReplicaRefusal::NotAnOwner),
        PeerMessage::Scan { range, deadline_ms, .. } => (deadline_ms, wrong_range(me, view, range)),
        _ => unreachable!("nothing else is asked of a replica"),
    };
    if *deadline_ms == 0 { Some(ReplicaRefusal::Late) } else { wrong_place }
}

/// Returns a refusal unless the record belongs on this node, in one of `spaces`.
pub(crate) fn wrong_place(
    me: NodeId,
    view: &ClusterView,
    key: &RecordKey,
    spaces: &[Space],
) -> Option<ReplicaRefusal> {
    misplaced(me, view, (key, None), spaces)
}

/// Like [`wrong_place`], but reuses the key's hash if it is known.
pub(crate) fn misplaced(
    me: NodeId,
    view: &ClusterView,
    (key, hash): (&RecordKey, Option<KeyHash>),
    spaces: &[Space],
) -> Option<ReplicaRefusal> {
    let belongs = match key.space {
        Space::Owned => view.owns(me, key.class, key.partition),
        Space::Hinted => view.is_fallback(me, key.class, key.partition),
    };
    if !belongs || !spaces.contains(&key.space) {
        return Some(ReplicaRefusal::NotAnOwner);
    }
    let hash = hash.unwrap_or_else(|| key.key_hash());
    let is_at_home = view.layout().partitions().partition_of(hash) == key.partition;
    (!is_at_home).then_some(ReplicaRefusal::Misplaced)
}

/// Refuses a hint unless it has targets, and all of them are owners.
fn wrong_targets(view: &ClusterView, held: &PeerHold) -> Option<ReplicaRefusal> {
    let is_owner = |target: &NodeId| view.owns(*target, held.key.class, held.key.partition);
    let are_owners = !held.targets.is_empty() && held.targets.iter().all(is_owner);
    (!are_owners).then_some(ReplicaRefusal::NotAnOwner)
}

/// Requires owned partitions in strictly ascending order, which also bounds the length of the list.
fn wrong_range(me: NodeId, view: &ClusterView, range: &PeerScan) -> Option<ReplicaRefusal> {
    if !range.partitions.is_sorted_by(|left, right| left < right) {
        return Some(ReplicaRefusal::Unordered);
    }
    let not_owned = |partition: &PartitionId| !view.owns(me, range.class, *partition);
    range.partitions.iter().any(not_owned).then_some(ReplicaRefusal::NotAnOwner)
}

impl Writes<AntiEntropy> for Replica {}

impl Machine for Replica {
    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if let Some(PeerMessage::Deliver { key, way: Way::Exchange, .. }) = &self.message {
            turn.anti_entropy.write(self).renew(turn.now, self.from, (key.class, key.partition));
        }
        let token = turn.token;
        let request = match self.message.take().expect("a machine starts once") {
            PeerMessage::Replicate { key, set, base: Some(base), .. } => {
                let write = StoreWrite::Supersede { set, base: *base };
                StoreRequest::Write { token, key, hint: None, write }
            }
            PeerMessage::Replicate { key, set, way, .. } => {
                StoreRequest::Write { token, key, hint: None, write: write_of(way, set) }
            }
            PeerMessage::Deliver { key, set, .. } => {
                let write = StoreWrite::Merge { set };
                StoreRequest::Write { token, key, hint: None, write }
            }
            PeerMessage::Hold { held, .. } => {
                let PeerHold { key, set, targets, spare } = *held;
                self.targets.clone_from(&targets);
                let (hint, write) = (Some(Hint { targets, spare }), StoreWrite::Merge { set });
                StoreRequest::Write { token, key, hint, write }
            }
            PeerMessage::Accept { key, set, .. } => {
                self.voted = Some(set.clone());
                let write = StoreWrite::Vote { set: Some(set), proposal: None };
                StoreRequest::Write { token, key, hint: None, write }
            }
            PeerMessage::Fetch { key, digest_only: true, .. } if key.space == Space::Owned => {
                StoreRequest::Digest { token, key }
            }
            PeerMessage::Fetch { key, .. } => {
                let has_owned = turn.view.has_owned(turn.me, key.class, key.partition);
                self.misplaced = has_owned.then(|| key.clone().in_space(Space::Owned));
                StoreRequest::Read { token, key }
            }
            PeerMessage::Scan { range, .. } => {
                StoreRequest::Scan { token, range: store_range(*range) }
            }
            _ => unreachable!("nothing else is asked of a replica"),
        };
        turn.store(request);
        Progress::Waiting
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        self.note(turn, &event);
        let answer = match (self.reply, event) {
            (reply, StoreEvent::Durable { .. } | StoreEvent::Digest { .. })
                if self.is_outdated(turn) =>
            {
                reply.refused(ReplicaRefusal::Outdated)
            }
            (reply, StoreEvent::Voted { abstains, in_doubt, .. })
                if (abstains || !turn.may_vote())
                    && !Planted::RebuildingVotes.is_armed(turn.planted) =>
            {
                reply.refused(abstention(in_doubt))
            }
            (Reply::Accepted { round }, StoreEvent::Voted { set, .. })
                if Planted::PromiseBeforeSync.is_armed(turn.planted)
                    && self.voted.as_ref().is_some_and(|it| {
                        it.rank() == Default::default() && it.promised() != Default::default()
                    }) =>
            {
                let held = Some(set).filter(|set| Some(set) != self.voted.as_ref());
                PeerMessage::Accepted { round, outcome: ReplicateOutcome::Durable, held }
            }
            (_, StoreEvent::Voted { set, .. }) => {
                self.voted = Some(set).filter(|set| Some(set) != self.voted.as_ref());
                return Progress::Waiting;
            }
            (Reply::Accepted { round }, StoreEvent::Durable { .. }) => PeerMessage::Accepted {
                round,
                outcome: ReplicateOutcome::Durable,
                held: self.voted.take(),
            },
            (reply, StoreEvent::Durable { .. }) if reply.is_to_write() => {
                turn.hinted(&self.targets);
                reply.written(ReplicateOutcome::Durable)
            }
            (Reply::Fetched { hinted }, StoreEvent::Read { result, rebuilding, synced, .. }) => {
                self.synced &= synced;
                let transient = result.as_ref().is_err_and(|error| *error != ReadError::Damaged);
                let Some(outcome) = self.gather(turn, result) else { return Progress::Waiting };
                let handovers = if hinted { turn.peers.own_handovers() } else { 0 };
                PeerMessage::Fetched {
                    outcome,
                    rebuilding,
                    handovers,
                    synced: self.synced,
                    transient,
                }
            }
            (Reply::Fetched { .. }, StoreEvent::Digest { result, rebuilding, synced, .. }) => {
                let transient = result.is_err_and(|error| error != ReadError::Damaged);
                let outcome = match result {
                    Ok(Some(digest)) => FetchOutcome::Digest { digest },
                    Ok(None) => FetchOutcome::Absent,
                    Err(_) => FetchOutcome::Damaged,
                };
                let rebuilding = rebuilding || self.fenced.is_some() && !turn.may_vote();
                PeerMessage::Fetched { outcome, rebuilding, handovers: 0, synced, transient }
            }
            (Reply::Scanned { scan }, StoreEvent::Scanned { result, rebuilding, .. }) => {
                PeerMessage::Scanned { scan, outcome: scan_outcome(result, rebuilding) }
            }
            (reply, StoreEvent::Refused { reason, .. }) => reply.refused(refusal_of(reason)),
            // The node is stopping. The coordinator learns that from the closed connection.
            (_, StoreEvent::Poisoned { .. }) => return Progress::Done,
            _ => return Progress::Waiting,
        };
        turn.reply(self.from, self.token, answer);
        Progress::Done
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        // No timer is set: the store answers every request, and a merge is never abandoned.
        Progress::Waiting
    }
}

/// Why an owner does not vote. `in_doubt` says that its record of the key is corrupt or awaits its repair.
pub(crate) fn abstention(in_doubt: bool) -> ReplicaRefusal {
    if in_doubt { ReplicaRefusal::Damaged } else { ReplicaRefusal::Rebuilding }
}

/// Converts a peer's scan request for the store.
pub(crate) fn store_range(range: PeerScan) -> ScanRange {
    ScanRange {
        space: Space::Owned,
        class: range.class,
        partitions: range.partitions,
        bucket: range.bucket,
        prefix: range.prefix,
        after: range.after,
        limit: range.limit,
        wanted: match (range.siblings_only, range.uploads_only) {
            (true, _) => Wanted::Siblings,
            (_, true) => Wanted::Uploads,
            _ => Wanted::Keys,
        },
        unexpired_only: range.unexpired_only,
        delimiter: range.delimiter,
        digests: range.digests,
        live_only: range.live_only,
        current_only: range.current_only,
    }
}

/// Converts the store's scan result for the peer protocol.
pub(crate) fn scan_outcome(result: Result<ScanPage, ReadError>, rebuilding: bool) -> ScanOutcome {
    match result {
        Ok(_) if rebuilding => ScanOutcome::Refused { reason: ReplicaRefusal::Rebuilding },
        Ok(page) => {
            let entry = |scanned: ScannedKey| PeerEntry {
                key: scanned.key,
                siblings: scanned.values.into(),
                value_bytes: scanned.value_bytes,
                uploads: scanned.uploads,
                digest: scanned.digest,
            };
            let entries = page.keys.into_iter().map(entry).collect();
            ScanOutcome::Page(PeerPage { entries, more: page.more, through: page.through })
        }
        Err(ReadError::Damaged | ReadError::IndexDamaged | ReadError::Unreadable) => {
            ScanOutcome::Damaged
        }
    }
}

/// Converts the store's read result for the peer protocol.
pub(crate) fn fetch_outcome(result: Result<Option<EncodedSet>, ReadError>) -> FetchOutcome {
    match result {
        Ok(Some(set)) => FetchOutcome::Held { set },
        Ok(None) => FetchOutcome::Absent,
        Err(ReadError::Damaged | ReadError::IndexDamaged | ReadError::Unreadable) => {
            FetchOutcome::Damaged
        }
    }
}

/// Converts the store's refusal for the peer protocol.
pub(crate) fn refusal_of(reason: StoreRefusal) -> ReplicaRefusal {
    match reason {
        StoreRefusal::Overloaded { retry_after_ms } => {
            ReplicaRefusal::Overloaded { retry_after_ms }
        }
        StoreRefusal::DiskFull => ReplicaRefusal::DiskFull,
        StoreRefusal::HintsFull => ReplicaRefusal::HintsFull,
        StoreRefusal::Closing => ReplicaRefusal::Stopping,
        StoreRefusal::Oversized => ReplicaRefusal::Oversized,
        StoreRefusal::TooManySiblings
        | StoreRefusal::MemoryFull
        | StoreRefusal::NothingToDelete
        | StoreRefusal::Behind
        | StoreRefusal::NoSuchUpload
        | StoreRefusal::TooManyUploads
        | StoreRefusal::Changed
        | StoreRefusal::Operation(_) => {
            unreachable!("merging, reading and scanning mint nothing")
        }
    }
}

/// How an owner stores a record that reaches it in this way.
pub(crate) fn write_of(way: Way, set: EncodedSet) -> StoreWrite {
    match way {
        Way::Repair => StoreWrite::Rewrite { set },
        _ => StoreWrite::Merge { set },
    }
}

/// Converts a replica's refusal for the client protocol.
pub(crate) fn cause_of(refusal: ReplicaRefusal) -> OwnerCause {
    match refusal {
        ReplicaRefusal::Overloaded { .. } | ReplicaRefusal::HintsFull => OwnerCause::Overloaded,
        ReplicaRefusal::DiskFull => OwnerCause::DiskFull,
        ReplicaRefusal::NotAnOwner
        | ReplicaRefusal::Misplaced
        | ReplicaRefusal::Unordered
        | ReplicaRefusal::Outdated => OwnerCause::WrongLayout,
        ReplicaRefusal::Late => OwnerCause::TimedOut,
        ReplicaRefusal::Stopping => OwnerCause::Stopping,
        ReplicaRefusal::Rebuilding => OwnerCause::Refilling,
        ReplicaRefusal::Damaged => OwnerCause::Damaged,
        ReplicaRefusal::Oversized => OwnerCause::Oversized,
        ReplicaRefusal::Other(reason) => OwnerCause::Other(reason),
    }
}
