//! Messages between the engines of two nodes.
//!
//! A request carries the token of the machine that sent it, and the reply echoes the token ([`PeerFrame`]). There is no other request id.
//! The protocol tolerates lost and duplicated messages. Tags are fixed and fields are only appended (see [`kvorum_protocol::codec`]),
//! because two releases talk to each other during every upgrade.
//!
//! After epoch 0, frames carry the sender's epoch (`engine/epochs/`). A release without epochs cannot decode them, and so cannot take part
//! in a cluster whose layout has changed. Frames also carry the position of the sender's catalog, if it has one (`engine/catalog/`).
//!
//! `deadline_ms` is the request's remaining time when the message is sent. A replica does not start an expired request.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_antientropy::walk::Named;
use kvorum_antientropy::{Answer, Question, Sum};
use kvorum_protocol::codec::{DecodeError, Reader, Tagged, Wire, Writer};
use kvorum_protocol::message::request::Request;
use kvorum_protocol::message::response::Response;
use kvorum_protocol::message::{Duty, Testimony, Usage, Way};
use kvorum_protocol::version::Floor;
use kvorum_protocol::{
    BucketName, Dot, EncodedSet, Key, RecordKey, SetDigest, Upload, wire_enum, wire_struct,
};
use kvorum_ring::{ClassId, NodeId, PartitionId};

use crate::catalog::{Position, Update};
use crate::epoch::{Ballot, Epoch, Vote};
use crate::limits::DELIVERY_CREDIT;

/// The tag of a frame that carries an epoch. No message uses this tag.
const STAMPED: u32 = 100;

/// A message on the wire: `[tag, token, field, ...]` in epoch 0, and later `[100, token, epoch, [tag, field, ...]]`. A catalog's id and
/// revision follow as two more fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerFrame {
    /// Identifies the state machine that sent the request.
    pub token: u64,
    /// The number of its sender's epoch.
    pub epoch: u64,
    /// The position of its sender's catalog.
    pub catalog: Position,
    /// The request or reply.
    pub message: PeerMessage,
}

impl PeerFrame {
    /// A frame from a node without a catalog.
    pub fn new(token: u64, epoch: u64, message: PeerMessage) -> PeerFrame {
        PeerFrame { token, epoch, catalog: Position::default(), message }
    }
}

impl Wire for PeerFrame {
    fn write(&self, writer: &mut Writer<'_>) {
        if self.epoch == 0 {
            return self.message.write_tagged(Some(self.token), writer);
        }
        let has_catalog = self.catalog != Position::default();
        writer.array(if has_catalog { 6 } else { 4 });
        [STAMPED.into(), self.token, self.epoch].into_iter().for_each(|number| writer.uint(number));
        self.message.write(writer);
        if has_catalog {
            self.catalog.id.write(writer);
            self.catalog.revision.write(writer);
        }
    }

    fn read(reader: &mut Reader) -> Result<PeerFrame, DecodeError> {
        let mut fields = reader.open()?;
        let tag = reader.field(&mut fields)?;
        let token = reader.field(&mut fields)?;
        let frame = if tag == STAMPED {
            let (epoch, message) = (reader.field(&mut fields)?, reader.field(&mut fields)?);
            let id = reader.field_or(&mut fields, || 0)?;
            let revision = reader.field_or(&mut fields, || 0)?;
            if epoch == 0 && (id, revision) != (0, 0) {
                return Err(DecodeError::OutOfRange);
            }
            PeerFrame { token, epoch, catalog: Position { id, revision }, message }
        } else {
            PeerFrame::new(token, 0, PeerMessage::read_tagged(tag, reader, &mut fields)?)
        };
        reader.close(fields)?;
        Ok(frame)
    }
}

wire_enum! {
    /// A request, reply or notification between engines.
    pub enum PeerMessage {
        /// Merge this set into your record. A put's set is encoded once, and every replica is sent the same bytes.
        1 = Replicate {
            /// The record.
            key: RecordKey,
            /// What to merge.
            set: EncodedSet,
            /// Milliseconds left.
            deadline_ms: u32,
            /// Why it is sent.
            way: Way = Way::Other(0),
            /// The digest of a record that `set` supersedes. A replica that has this record need not read it.
            base: Option<Box<SetDigest>> = None,
        },
        /// The answer to [`PeerMessage::Replicate`].
        2 = Replicated {
            /// The outcome.
            outcome: ReplicateOutcome,
            /// In reply to [`PeerMessage::Hold`]: the hint is stored for this many of the requested targets, counted from the first.
            held_for: u8 = 0,
        },
        /// What do you hold of this key?
        3 = Fetch {
            /// The record.
            key: RecordKey,
            /// A digest is enough. Older releases ignore this and send the set.
            digest_only: bool,
            /// Milliseconds left.
            deadline_ms: u32,
        },
        /// The answer to [`PeerMessage::Fetch`].
        4 = Fetched {
            /// What the replica holds.
            outcome: FetchOutcome,
            /// The replica is rebuilding lost records, so a missing record proves nothing.
            rebuilding: bool,
            /// For hints: a number that changes whenever the node delivers one; 0 if not reported.
            handovers: u64 = 0,
            /// The record is durable. Assumed false for releases that do not report it.
            synced: bool = false,
            /// With [`FetchOutcome::Damaged`]: the record cannot be read now, and a later read may succeed.
            transient: bool = false,
        },
        /// Coordinate this client's request for me.
        5 = Forward {
            /// How often the request has been forwarded, including this hop.
            hops: u8,
            /// The request. Rare, large fields are boxed to keep the enum small.
            request: Box<Request>,
            /// Milliseconds left.
            deadline_ms: u32,
            /// The last stamp that the receiver issued, or 0. It bounds how long a write may have been in transit.
            stamp: u64 = 0,
        },
        /// The answer to [`PeerMessage::Forward`].
        6 = Forwarded {
            /// The response for the client.
            response: Box<Response>,
            /// The stamp for the next forwarded request.
            stamp: u64 = 0,
        },
        /// Which keys do you hold in these partitions?
        7 = Scan {
            /// Distinguishes the concurrent scans of one machine.
            scan: u32,
            /// The keys to scan.
            range: Box<PeerScan>,
            /// Milliseconds left.
            deadline_ms: u32,
        },
        /// Looks for any record of a deleted bucket. Only releases without the catalog send this. It is always refused, so the bucket's name
        /// stays in use until the upgrade is finished.
        15 = ScanDeleted {
            /// The bucket.
            bucket: BucketName,
            /// Whether to scan hints or owned records. The answer's `scan` is the number of this space.
            space: kvorum_protocol::Space,
            /// Milliseconds that remain.
            deadline_ms: u32,
        },
        /// The answer to [`PeerMessage::Scan`] and [`PeerMessage::ScanDeleted`].
        8 = Scanned {
            /// Echoes the request's `scan`.
            scan: u32,
            /// The keys.
            outcome: ScanOutcome,
        },
        /// Hinted handoff: store this set for unreachable owners. Answered by [`PeerMessage::Replicated`].
        12 = Hold {
            /// The hint.
            held: Box<PeerHold>,
            /// Milliseconds left.
            deadline_ms: u32,
        },
        /// Merge this set into your record as background work. No client waits for it.
        13 = Deliver {
            /// The record, in the owner's space.
            key: RecordKey,
            /// What to merge.
            set: EncodedSet,
            /// Milliseconds left.
            deadline_ms: u32,
            /// Why it is sent.
            way: Way = Way::Hint,
        },
        /// The answer to [`PeerMessage::Deliver`].
        14 = Delivered {
            /// The outcome.
            outcome: ReplicateOutcome,
            /// Flow control: how many deliveries the requester may have in flight to the replying node.
            credit: u32,
        },
        /// An anti-entropy request about partitions that both nodes own.
        20 = Ask {
            /// Distinguishes the requests of one machine.
            number: u32,
            /// The question.
            question: Box<Question>,
        },
        /// The answer to [`PeerMessage::Ask`].
        21 = Answered {
            /// Echoes the request's `number`.
            number: u32,
            /// The answer.
            answer: Box<Answer>,
            /// As in [`PeerMessage::Delivered`].
            credit: u32 = DELIVERY_CREDIT,
        },
        /// Requests the receiver's wall clock.
        30 = AskClock,
        /// The answer to [`PeerMessage::AskClock`].
        31 = Clock {
            /// Wall-clock milliseconds since 1970.
            wall_ms: u64,
        },
        /// What do you know of this key? Answered by [`PeerMessage::Explained`] or [`PeerMessage::NotExplained`].
        40 = Explain {
            /// The record, in the owner's space.
            key: RecordKey,
            /// Milliseconds left.
            deadline_ms: u32,
        },
        /// The answer to [`PeerMessage::Explain`].
        41 = Explained {
            /// The replica report.
            replica_report: Box<Testimony>,
        },
        /// The request was refused.
        42 = NotExplained {
            /// The cause.
            reason: ReplicaRefusal,
        },
        /// A forwarded write was not started because its stamp had expired. Resend it with this stamp if the client still waits.
        49 = Stamped {
            /// The current stamp.
            stamp: u64,
        },
        /// A step of a tombstone GC round. Answered by [`PeerMessage::Collected`].
        50 = Collect {
            /// What to do.
            step: Box<GcStep>,
        },
        /// The answer to [`PeerMessage::Collect`].
        51 = Collected {
            /// The outcome.
            answer: Box<GcAnswer>,
        },
        /// Prune the clock entries of finished uploads from this record in your next GC round, because the sender waits for that. Not
        /// answered.
        52 = Prune {
            /// The record, in the owner's space.
            key: RecordKey,
        },
        /// Carries only the frame's epoch and position. Answered only if the receiver's differ.
        60 = Hello,
        /// This epoch was chosen. Not answered.
        61 = Epoch {
            /// The epoch.
            epoch: Arc<Epoch>,
            /// The edits that precede it, and any that were chosen in it. Required if the epoch has a catalog.
            catalog: Option<Box<Update>> = None,
        },
        /// Paxos: vote on the decree that follows the frame's epoch and position. Answered by [`PeerMessage::Voted`].
        62 = Propose {
            /// The proposer's ballot.
            ballot: Box<Ballot>,
            /// The epoch of the decree to accept. Without a decree, this is the prepare phase: promise to accept no lower ballot.
            epoch: Option<Arc<Epoch>>,
            /// The decree's change of the catalog.
            catalog: Option<Box<Update>> = None,
        },
        /// A vote, sent once it is durable.
        63 = Voted {
            /// The id of the voter's store.
            store: u128,
            /// Its promise, and any proposal that it accepted under another ballot.
            vote: Box<Vote>,
            /// It accepted the proposal in the request.
            has_taken: bool,
        },
        /// Requests the receiver's migration progress.
        64 = AskDuty,
        /// The answer to [`PeerMessage::AskDuty`].
        65 = Duty {
            /// As in [`PeerMessage::Voted`].
            store: u128,
            /// The progress.
            duty: Box<Duty>,
            /// The sender's disk id, as in its status.
            disk: u64 = 0,
        },
        /// I hold these records, and you own them. Which do you lack?
        66 = Offer {
            /// Distinguishes the offers of one machine.
            number: u32,
            /// The records.
            page: Box<OfferedPage>,
        },
        /// The answer to [`PeerMessage::Offer`]. Offered records that it does not list are durable on the replying node.
        67 = Lacking {
            /// Echoes the offer's `number`.
            number: u32,
            /// The indexes of the missing records in the page; `None` if they cannot be determined now.
            places: Option<Vec<u32>>,
            /// The fingerprints of the first partitions of `ahead`. The records that they cover are durable.
            fingerprints: Vec<Option<Sum>> = Vec::new(),
        },
        /// CASPaxos: merge this record of a `consensus` bucket, and report the result. A prepare is a record without a state.
        70 = Accept {
            /// Distinguishes the rounds of one machine.
            round: u32,
            /// The record.
            key: RecordKey,
            /// What to merge.
            set: EncodedSet,
            /// Milliseconds left.
            deadline_ms: u32,
        },
        /// The answer to [`PeerMessage::Accept`].
        71 = Accepted {
            /// Echoes the request's `round`.
            round: u32,
            /// Whether the merged record is durable on an owner that may vote.
            outcome: ReplicateOutcome,
            /// The merged record, if it differs from the one that was sent.
            held: Option<EncodedSet>,
        },
        /// These edits of the catalog were chosen in the frame's epoch or before it. Not answered.
        80 = Edits {
            /// The edits.
            catalog: Box<Update>,
        },
        /// Adopt the frame's position, and then report yours. Answered by [`PeerMessage::Position`].
        81 = AskPosition,
        /// The answer to [`PeerMessage::AskPosition`].
        82 = Position {
            /// The report.
            report: Box<PositionReport>,
        },
        /// Confirm that a `consensus` bucket has not changed since the frame's position. Answered by [`PeerMessage::Confirmed`].
        83 = Confirm {
            /// The bucket.
            bucket: BucketName,
        },
        /// The answer to [`PeerMessage::Confirm`].
        84 = Confirmed {
            /// Why the node does not confirm it.
            refusal: Option<ReplicaRefusal>,
        },
        /// Adopt the frame's position, and then report the highest revision of a closed bucket's keys. Answered by [`PeerMessage::Floor`].
        85 = AskFloor {
            /// The bucket.
            bucket: BucketName,
            /// The node that the sender cannot reach. Hints for it do not count.
            absent: Option<NodeId> = None,
        },
        /// The answer to [`PeerMessage::AskFloor`].
        86 = Floor {
            /// The revision; `None` if the node has lost records or cannot read them. Outside `consensus` buckets it is 0, or `None` if the
            /// node has yet to deliver quorum hints of the bucket, or has values of it during a layout change.
            count: Option<u64>,
            /// The revision that the node has adopted. A stalled node checks its hints without adopting the frame's position.
            revision: u64,
        },
        /// The answer to [`PeerMessage::AskFloor`] from a node that would first have to save the frame's epoch or position, and cannot.
        87 = Stalled,
        /// Report your counters of usage. Answered by [`PeerMessage::Usage`].
        88 = AskUsage {
            /// Echoed in the answer.
            round: u32,
            /// Each partition is reported by the first of these that owns it.
            reporters: Vec<NodeId>,
            /// Report all buckets, and not only those with a quota.
            of_all: bool,
        },
        /// The answer to [`PeerMessage::AskUsage`].
        89 = Usage {
            /// As in the question.
            round: u32,
            /// The counters.
            report: Box<UsageReport>,
        },
        /// The result of a collection. It has no answer.
        90 = UsageTotals {
            /// The buckets with a quota that are not empty.
            totals: Vec<(BucketName, Usage)>,
        },
    }
}

wire_struct! {
    /// A node's counters of usage.
    pub struct UsageReport {
        /// What each bucket holds in the node's share of the partitions, and the node's share of its open uploads.
        pub buckets: Vec<(BucketName, Usage)>,
        /// How many partitions of each class that share has.
        pub partitions: Vec<(ClassId, u32)>,
        /// False while the node is being rebuilt, or its index is.
        pub is_whole: bool,
        /// How long the node has reached a majority of the members.
        pub connected_ms: u64,
    }
}

wire_struct! {
    /// A node's position in the sequence of decrees.
    #[derive(Copy)]
    pub struct PositionReport {
        /// As in [`PeerMessage::Voted`].
        pub store: u128,
        /// The revision that it has synced and adopted.
        pub revision: u64,
        /// It has accepted or learned a decree that follows that revision.
        pub is_deciding: bool,
        /// It has no catalog, and an earlier release has run in its cluster.
        pub is_gossiped: bool,
        /// A digest of its gossiped buckets and tokens, once it has stopped changing them.
        pub frozen: Option<[u8; 32]>,
        /// It has no catalog, but its log has had one.
        pub has_lost_catalog: bool,
    }
}

wire_struct! {
    /// The records that a node holds in a range of a partition.
    pub struct OfferedPage {
        /// The replication class.
        pub class: ClassId,
        /// The partition.
        pub partition: PartitionId,
        /// The exclusive start of the range.
        pub after: Option<Named>,
        /// The inclusive end of the range.
        pub through: Option<Named>,
        /// The key hash and digest of each record.
        pub records: Vec<(u128, SetDigest)>,
        /// Further partitions, whose fingerprints are requested. Older releases ignore this field.
        pub ahead: Vec<(ClassId, PartitionId)> = Vec::new(),
    }
}

wire_enum! {
    /// The steps of a tombstone GC round, in order.
    pub enum GcStep {
        /// Report whether you hold hints for this partition, and watch for new ones from now on.
        1 = Watch {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// The coordinator's earlier rounds for the partition that are still running. Under heavy deletes, rounds overlap.
            others: Vec<u64>,
        },
        /// Reply when all work now in flight has finished.
        2 = Settle,
        /// Refuse writes that these nodes started before they settled, and report whether a hint has arrived since the watch began.
        3 = Fence {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// All participants.
            settled: Vec<Settled>,
            /// Raise your floor to this, durably, before you answer.
            floor: Floor = Floor::default(),
        },
        /// Remove these tombstones, unless the record has changed.
        4 = Drop {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// The tombstones.
            tombstones: Vec<Tombstone>,
        },
    }
}

wire_enum! {
    /// The answer to a step.
    pub enum GcAnswer {
        /// The node is watching and holds no hints.
        1 = Watching {
            /// The node's wall clock, in milliseconds since 1970. A value expires only when all clocks agree that it has.
            wall_ms: u64,
        },
        /// The node holds hints, or may soon.
        2 = Holds {
            /// The hints' target owners, as far as known.
            targets: Vec<NodeId>,
        },
        /// The work in flight has finished.
        3 = Settled(settled: Settled),
        /// The fence is in place.
        4 = Fenced {
            /// No hint has arrived since the watch began.
            is_quiet: bool,
        },
        /// The removal has finished.
        5 = Dropped {
            /// The number of tombstones removed.
            count: u32,
        },
        /// The request was refused.
        6 = Refused {
            /// The cause.
            reason: ReplicaRefusal,
        },
    }
}

wire_struct! {
    /// States that all work that a node started before some point has finished. Machines are numbered in starting order, and a token holds
    /// that number before the machine's slot.
    pub struct Settled {
        /// The node.
        pub node: NodeId,
        /// The first machine number of the current process.
        pub first: u64,
        /// All machines with lower numbers have finished.
        pub before: u64,
    }
}

wire_struct! {
    /// A tombstone, as all owners hold it.
    pub struct Tombstone {
        /// Its record.
        pub key: RecordKey,
        /// The record's digest.
        pub digest: SetDigest,
        /// For a live record: its spent clock entries.
        pub spent: Vec<Dot>,
    }
}

impl PeerMessage {
    /// Whether a prompt reply is expected, so that a peer that sends none counts as silent.
    pub(crate) fn is_question(&self) -> bool {
        match self {
            PeerMessage::Replicate { .. }
            | PeerMessage::Fetch { .. }
            | PeerMessage::Forward { .. }
            | PeerMessage::Scan { .. }
            | PeerMessage::ScanDeleted { .. }
            | PeerMessage::Hold { .. }
            | PeerMessage::Accept { .. }
            | PeerMessage::Deliver { .. }
            | PeerMessage::Ask { .. }
            | PeerMessage::AskClock
            | PeerMessage::Confirm { .. }
            | PeerMessage::Explain { .. } => true,
            PeerMessage::Prune { .. } => false,
            PeerMessage::Replicated { .. }
            | PeerMessage::Fetched { .. }
            | PeerMessage::Accepted { .. }
            | PeerMessage::Forwarded { .. }
            | PeerMessage::Stamped { .. }
            | PeerMessage::Scanned { .. }
            | PeerMessage::Delivered { .. }
            | PeerMessage::Answered { .. }
            | PeerMessage::Clock { .. }
            | PeerMessage::Explained { .. }
            | PeerMessage::NotExplained { .. }
            | PeerMessage::Collected { .. } => false,
            // These replies may wait for other work in flight.
            PeerMessage::Collect { .. } | PeerMessage::Offer { .. } => false,
            PeerMessage::Hello
            | PeerMessage::Epoch { .. }
            | PeerMessage::Propose { .. }
            | PeerMessage::Voted { .. }
            | PeerMessage::AskDuty
            | PeerMessage::Duty { .. }
            | PeerMessage::Lacking { .. } => false,
            PeerMessage::Edits { .. }
            | PeerMessage::AskPosition
            | PeerMessage::Position { .. }
            | PeerMessage::Confirmed { .. }
            | PeerMessage::AskFloor { .. }
            | PeerMessage::Stalled
            | PeerMessage::Floor { .. } => false,
            PeerMessage::AskUsage { .. }
            | PeerMessage::Usage { .. }
            | PeerMessage::UsageTotals { .. } => false,
        }
    }

    /// Whether the message is valid only between nodes in the same epoch. A forwarded request is validated again by its receiver, and its
    /// outcome is valid in any epoch.
    pub fn is_of_epoch(&self) -> bool {
        !matches!(
            self,
            PeerMessage::Forward { .. }
                | PeerMessage::Forwarded { .. }
                | PeerMessage::Stamped { .. }
                | PeerMessage::AskClock
                | PeerMessage::Clock { .. }
                | PeerMessage::Explain { .. }
                | PeerMessage::Explained { .. }
                | PeerMessage::NotExplained { .. }
                | PeerMessage::Stalled
                | PeerMessage::Epoch { .. }
        )
    }

    /// Whether a node in an earlier epoch must adopt the sender's before it handles this.
    pub(crate) fn awaits_epoch(&self) -> bool {
        self.is_of_epoch() || matches!(self, PeerMessage::Forward { .. })
    }

    /// Whether the message concerns a whole page of records. Small requests should not queue behind it.
    pub fn is_heavy(&self) -> bool {
        match self {
            PeerMessage::Ask { question, .. } => {
                matches!(**question, Question::Records { .. } | Question::Log { .. })
            }
            PeerMessage::Answered { answer, .. } => {
                matches!(**answer, Answer::Records { .. } | Answer::Log { .. })
            }
            PeerMessage::Offer { .. } => true,
            _ => false,
        }
    }
}

wire_struct! {
    /// A hint for a fallback to store.
    pub struct PeerHold {
        /// The record's key in the hint space.
        pub key: RecordKey,
        /// What to merge.
        pub set: EncodedSet,
        /// The owners that it is for.
        pub targets: Vec<NodeId>,
        /// A best-effort hint: the write already has its quorum of owners.
        pub spare: bool,
    }
}

wire_enum! {
    /// The outcome of replicating a set.
    pub enum ReplicateOutcome {
        /// The record is merged, and the result is durable on the replying node.
        1 = Durable,
        /// Nothing was merged.
        2 = Refused {
            /// The cause.
            reason: ReplicaRefusal,
        },
    }
}

wire_enum! {
    /// What a replica holds of a key.
    pub enum FetchOutcome {
        /// The record exists.
        1 = Held {
            /// Its set: live versions, or a tombstone.
            set: EncodedSet,
        },
        /// No record.
        2 = Absent,
        /// The record is unreadable. It counts as missing, and the next merge repairs it.
        3 = Damaged,
        /// The request was refused.
        4 = Refused {
            /// The cause.
            reason: ReplicaRefusal,
        },
        /// The record's digest, sent only on request.
        5 = Digest {
            /// The digest of the encoded set.
            digest: SetDigest,
        },
    }
}

wire_struct! {
    /// Keys of one bucket in some partitions, in key order.
    pub struct PeerScan {
        /// The bucket's replication class.
        pub class: ClassId,
        /// The partitions, strictly ascending.
        pub partitions: Vec<PartitionId>,
        /// The bucket.
        pub bucket: BucketName,
        /// The key prefix; may be empty.
        pub prefix: Bytes,
        /// Only keys after this one.
        pub after: Option<Key>,
        /// Maximum keys per page, including any tombstones that are returned.
        pub limit: u32,
        /// Only keys with siblings. Older releases ignore this and return all keys.
        pub siblings_only: bool = false,
        /// Count only unexpired siblings. Older releases count all.
        pub unexpired_only: bool = false,
        /// Only keys with open uploads. Older releases return all keys, without uploads.
        pub uploads_only: bool = false,
        /// Return only representative keys for each rolled-up prefix: see [`kvorum_protocol::rollup`]. Older releases return all keys.
        pub delimiter: Bytes = Bytes::new(),
        /// Include each key's digest. Older releases omit it.
        pub digests: bool = false,
        /// Leave out tombstones and expired keys. Older releases return them.
        pub live_only: bool = false,
        /// Also leave out the keys whose newest version is a delete marker. Older releases return them.
        pub current_only: bool = false,
    }
}

wire_enum! {
    /// What a scan found.
    pub enum ScanOutcome {
        /// A page of keys.
        1 = Page(page: PeerPage),
        /// A part of the index or log cannot be read.
        2 = Damaged,
        /// The request was refused.
        3 = Refused {
            /// The cause.
            reason: ReplicaRefusal,
        },
    }
}

wire_struct! {
    /// One page of a replica's keys.
    pub struct PeerPage {
        /// The keys in ascending order.
        pub entries: Vec<PeerEntry>,
        /// Whether more keys may follow.
        pub more: bool,
        /// The last key examined, if that comes after the last key returned.
        pub through: Option<Key> = None,
    }
}

wire_struct! {
    /// One key of a replica.
    pub struct PeerEntry {
        /// The key.
        pub key: Key,
        /// The number of live versions; 0 for a tombstone.
        pub siblings: u32,
        /// Bytes of their values.
        pub value_bytes: u64,
        /// Its open uploads.
        pub uploads: Vec<Upload> = Vec::new(),
        /// The digest of its live versions, if that was asked for.
        pub digest: Option<u128> = None,
    }
}

wire_enum! {
    /// Why a replica refused a request. It applied nothing.
    #[derive(Copy)]
    pub enum ReplicaRefusal {
        /// It is overloaded.
        1 = Overloaded {
            /// When to try again.
            retry_after_ms: u32,
        },
        /// Its disk is full.
        2 = DiskFull,
        /// In its layout, it is neither an owner nor a fallback of the partition.
        3 = NotAnOwner,
        /// The deadline had passed.
        4 = Late,
        /// It is stopping.
        5 = Stopping,
        /// It is rebuilding lost records, so its listings would have gaps.
        6 = Rebuilding,
        /// The key does not hash to the partition in the request: the sender has a different partition count.
        7 = Misplaced,
        /// The merged record would exceed the size limit.
        8 = Oversized,
        /// A scan's partitions are not strictly ascending. A duplicate would be read twice.
        9 = Unordered,
        /// Its space for hints is used up.
        10 = HintsFull,
        /// The bucket has changed since the position of the sender's catalog.
        11 = Outdated,
        /// Its record of the key is corrupt or awaits its repair, so it does not vote.
        12 = Damaged,
    } else {
        /// A reason that a later version added.
        Other
    }
}

#[cfg(test)]
mod tests;
