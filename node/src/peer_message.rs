//! What nodes say to each other on the requests connection.
//!
//! A request travels with the token of the machine that asked, and its answer with the same one ([`PeerFrame`]); there is no
//! other request id. Messages may be lost with their connection and may arrive twice; neither does harm. Tags are pinned and
//! fields are only ever appended (see [`kvorum_protocol::codec`]), because nodes of two releases talk to each other during
//! every upgrade.
//!
//! Once an epoch was chosen, frames are stamped with the sender's (`engine/epochs/`). A release that knows no epochs cannot read them, and so
//! takes no part in a cluster whose layout has changed.
//!
//! `deadline_ms` is what is left of the request's time when the message is sent. A replica does not begin what is past it.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_antientropy::walk::Named;
use kvorum_antientropy::{Answer, Question};
use kvorum_protocol::codec::{DecodeError, Reader, Tagged, Wire, Writer};
use kvorum_protocol::message::request::Request;
use kvorum_protocol::message::response::Response;
use kvorum_protocol::message::{Duty, Testimony, Way};
use kvorum_protocol::{
    BucketName, Dot, EncodedSet, Key, RecordKey, SetDigest, Upload, wire_enum, wire_struct,
};
use kvorum_ring::{ClassId, NodeId, PartitionId};

use crate::epoch::{Ballot, Epoch, Vote};
use crate::limits::DELIVERY_CREDIT;

/// The tag of a stamped frame. No message has it.
const STAMPED: u32 = 100;

/// A message on its way: `[tag, token, field, ...]` in epoch 0, and later `[100, token, epoch, [tag, field, ...]]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerFrame {
    /// Names the machine that asked.
    pub token: u64,
    /// The number of its sender's epoch.
    pub epoch: u64,
    /// The question, or its answer.
    pub message: PeerMessage,
}

impl Wire for PeerFrame {
    fn write(&self, writer: &mut Writer<'_>) {
        if self.epoch == 0 {
            return self.message.write_tagged(Some(self.token), writer);
        }
        writer.array(4);
        [STAMPED.into(), self.token, self.epoch].into_iter().for_each(|number| writer.uint(number));
        self.message.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<PeerFrame, DecodeError> {
        let mut fields = reader.open()?;
        let tag = reader.field(&mut fields)?;
        let token = reader.field(&mut fields)?;
        let (epoch, message) = match tag {
            STAMPED => (reader.field(&mut fields)?, reader.field(&mut fields)?),
            tag => (0, PeerMessage::read_tagged(tag, reader, &mut fields)?),
        };
        reader.close(fields)?;
        Ok(PeerFrame { token, epoch, message })
    }
}

wire_enum! {
    /// What one node says to another.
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
        },
        /// The answer to [`PeerMessage::Replicate`].
        2 = Replicated {
            /// What became of it.
            outcome: ReplicateOutcome,
            /// Of [`PeerMessage::Hold`]: how many of its targets it is held for, the first so many of what the coordinator asked for.
            held_for: u8 = 0,
        },
        /// What do you hold of this key?
        3 = Fetch {
            /// The record.
            key: RecordKey,
            /// A digest does in place of the set. A release that does not know this answers with the set.
            digest_only: bool,
            /// Milliseconds left.
            deadline_ms: u32,
        },
        /// The answer to [`PeerMessage::Fetch`].
        4 = Fetched {
            /// What the replica holds.
            outcome: FetchOutcome,
            /// The replica lost records and is being refilled: that it holds nothing does not mean that there is nothing.
            refilling: bool,
            /// Of what is held for others: a number that changes whenever something of it was handed over there; 0 if that is not
            /// told.
            handovers: u64 = 0,
            /// What it holds is on its disk. A release that does not tell is not believed to.
            synced: bool = false,
            /// With [`FetchOutcome::Damaged`]: the record cannot be read now, and a later read may succeed.
            transient: bool = false,
        },
        /// Coordinate this client's request for me.
        5 = Forward {
            /// How often the request has been passed on, this time included.
            hops: u8,
            /// The request. Boxed like whatever is rare and large here: every message is moved as if it were the largest.
            request: Box<Request>,
            /// Milliseconds left.
            deadline_ms: u32,
            /// The last stamp that the receiver gave: by it it knows how long a write may have been on its way. 0 for none.
            stamp: u64 = 0,
        },
        /// The answer to [`PeerMessage::Forward`].
        6 = Forwarded {
            /// What the client is to be told.
            response: Box<Response>,
            /// For the next request that is passed on.
            stamp: u64 = 0,
        },
        /// Which keys do you hold in these partitions?
        7 = Scan {
            /// Which of the machine's scans this is; it has several under way.
            scan: u32,
            /// Which keys.
            range: Box<PeerScan>,
            /// Milliseconds left.
            deadline_ms: u32,
        },
        /// The answer to [`PeerMessage::Scan`].
        8 = Scanned {
            /// Which of the machine's scans this is.
            scan: u32,
            /// The keys.
            outcome: ScanOutcome,
        },
        /// Merge this set into what you keep for these owners: they are away. Answered by [`PeerMessage::Replicated`].
        12 = Hold {
            /// What is to be held.
            held: Box<PeerHold>,
            /// Milliseconds left.
            deadline_ms: u32,
        },
        /// Merge this set into your record: nobody waits for it, but you lack it.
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
            /// What became of it.
            outcome: ReplicateOutcome,
            /// How many deliveries the sender may have under way here.
            credit: u32,
        },
        /// A question of an exchange: what do you hold of what we both own?
        20 = Ask {
            /// Which of the machine's questions this is.
            number: u32,
            /// The question.
            question: Box<Question>,
        },
        /// The answer to [`PeerMessage::Ask`].
        21 = Answered {
            /// Which of the machine's questions this is.
            number: u32,
            /// The answer.
            answer: Box<Answer>,
            /// As in [`PeerMessage::Delivered`].
            credit: u32 = DELIVERY_CREDIT,
        },
        /// What time is it there?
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
        /// What a node knows of a key.
        41 = Explained {
            /// What it knows.
            testimony: Box<Testimony>,
        },
        /// It did not look.
        42 = NotExplained {
            /// Why.
            reason: ReplicaRefusal,
        },
        /// A forwarded write was not begun, because its stamp is old. Pass it on again with this one if somebody still waits for it.
        49 = Stamped {
            /// The stamp of now.
            stamp: u64,
        },
        /// Take your part in a round that reclaims tombstones. Answered by [`PeerMessage::Reclaimed`].
        50 = Reclaim {
            /// What to do.
            step: Box<ReclaimStep>,
        },
        /// The answer to [`PeerMessage::Reclaim`].
        51 = Reclaimed {
            /// What came of it.
            answer: Box<ReclaimAnswer>,
        },
        /// Somebody waits until you have forgotten what this record's clock still says of ended uploads: take it into your next round. Not
        /// answered.
        52 = Prune {
            /// The record, as owners hold it.
            key: RecordKey,
        },
        /// Nothing but the stamp. Not answered, unless that is of another epoch.
        60 = Hello,
        /// This epoch was chosen. Not answered.
        61 = Epoch {
            /// The epoch.
            epoch: Arc<Epoch>,
        },
        /// Vote on the epoch behind that of the stamp. Answered by [`PeerMessage::Voted`].
        62 = Propose {
            /// The attempt.
            ballot: Box<Ballot>,
            /// Take this; without it, promise to take nothing under a lower ballot.
            epoch: Option<Arc<Epoch>>,
        },
        /// A vote, as it is on the voter's disk.
        63 = Voted {
            /// That disk.
            store: u128,
            /// What it has promised, and what it has taken under another ballot.
            vote: Box<Vote>,
            /// It has taken the proposal of the ballot that was asked with.
            has_taken: bool,
        },
        /// How far are you with your duty?
        64 = AskDuty,
        /// The answer to [`PeerMessage::AskDuty`].
        65 = Duty {
            /// As in [`PeerMessage::Voted`].
            store: u128,
            /// How far.
            duty: Box<Duty>,
        },
        /// I hold these records, and you own them. Which do you lack?
        66 = Offer {
            /// Which of the machine's offers this is.
            number: u32,
            /// The records.
            page: Box<OfferedPage>,
        },
        /// The answer to [`PeerMessage::Offer`]. All others are durable here.
        67 = Lacking {
            /// Which of the machine's offers this is.
            number: u32,
            /// Their places in the page; nothing if it cannot be told now.
            places: Option<Vec<u32>>,
        },
    }
}

wire_struct! {
    /// The records that a node holds in a range of a partition.
    pub struct OfferedPage {
        /// The replication class.
        pub class: ClassId,
        /// The partition.
        pub partition: PartitionId,
        /// The range begins behind this key.
        pub after: Option<Named>,
        /// And ends with this one.
        pub through: Option<Named>,
        /// The hash of each key, and its record's state.
        pub records: Vec<(u128, SetDigest)>,
    }
}

wire_enum! {
    /// A step of a round that reclaims tombstones, in their order.
    pub enum ReclaimStep {
        /// Say whether you hold anything for the owners of this partition, and remember from now on if you are given anything.
        1 = Watch {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// Earlier rounds of the same leader for the partition that go on: it takes more of a flood while the first ones rest.
            others: Vec<u64>,
        },
        /// Answer when everything that is under way now has ended.
        2 = Settle,
        /// Take no writes of these nodes from before they had settled, and say whether you were given anything since you watch.
        3 = Fence {
            /// The replication class.
            class: ClassId,
            /// The partition.
            partition: PartitionId,
            /// Everybody who takes part.
            settled: Vec<Settled>,
        },
        /// Remove these tombstones, where the record is still exactly that.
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
    pub enum ReclaimAnswer {
        /// Watching, and nothing is held.
        1 = Watching {
            /// The node's wall clock, in milliseconds since 1970: values expire only by the clocks of all.
            wall_ms: u64,
        },
        /// Something is held, or may be soon, for these owners as far as that is known.
        2 = Holds {
            /// The owners.
            targets: Vec<NodeId>,
        },
        /// What was under way has ended.
        3 = Settled(settled: Settled),
        /// The fence stands.
        4 = Fenced {
            /// Nothing was given to this node to hold since it watches.
            is_quiet: bool,
        },
        /// What could be removed is.
        5 = Dropped {
            /// Tombstones that were.
            count: u32,
        },
        /// It did not take part.
        6 = Refused {
            /// Why.
            reason: ReplicaRefusal,
        },
    }
}

wire_struct! {
    /// Everything that a node had under way up to some moment has ended. Machines are counted in the order of their beginning, and
    /// their numbers stand in front of their slots in the tokens of what they send.
    pub struct Settled {
        /// The node.
        pub node: NodeId,
        /// The number with which this life of its process began.
        pub first: u64,
        /// The number before which all have ended.
        pub before: u64,
    }
}

wire_struct! {
    /// A tombstone, as all owners hold it.
    pub struct Tombstone {
        /// Its record.
        pub key: RecordKey,
        /// The record's state.
        pub digest: SetDigest,
        /// Of a record that is live: the entries of its clock that are spent.
        pub spent: Vec<Dot>,
    }
}

impl PeerMessage {
    /// Whether it is to be answered, so that whoever has it and says nothing is silent.
    pub(crate) fn is_question(&self) -> bool {
        match self {
            PeerMessage::Replicate { .. }
            | PeerMessage::Fetch { .. }
            | PeerMessage::Forward { .. }
            | PeerMessage::Scan { .. }
            | PeerMessage::Hold { .. }
            | PeerMessage::Deliver { .. }
            | PeerMessage::Ask { .. }
            | PeerMessage::AskClock
            | PeerMessage::Explain { .. } => true,
            PeerMessage::Prune { .. } => false,
            PeerMessage::Replicated { .. }
            | PeerMessage::Fetched { .. }
            | PeerMessage::Forwarded { .. }
            | PeerMessage::Stamped { .. }
            | PeerMessage::Scanned { .. }
            | PeerMessage::Delivered { .. }
            | PeerMessage::Answered { .. }
            | PeerMessage::Clock { .. }
            | PeerMessage::Explained { .. }
            | PeerMessage::NotExplained { .. }
            | PeerMessage::Reclaimed { .. } => false,
            // Its answer may wait for whatever is under way.
            PeerMessage::Reclaim { .. } | PeerMessage::Offer { .. } => false,
            PeerMessage::Hello
            | PeerMessage::Epoch { .. }
            | PeerMessage::Propose { .. }
            | PeerMessage::Voted { .. }
            | PeerMessage::AskDuty
            | PeerMessage::Duty { .. }
            | PeerMessage::Lacking { .. } => false,
        }
    }

    /// Whether it counts only between nodes of the same epoch. A request that is passed on is admitted anew, and its outcome holds in any.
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
                | PeerMessage::Epoch { .. }
        )
    }

    /// Whether a node of an earlier epoch adopts the sender's before it hears this.
    pub(crate) fn awaits_epoch(&self) -> bool {
        self.is_of_epoch() || matches!(self, PeerMessage::Forward { .. })
    }

    /// Whether it is about a whole page of records, which requests should not have to wait behind.
    pub fn is_heavy(&self) -> bool {
        match self {
            PeerMessage::Ask { question, .. } => matches!(**question, Question::Records { .. }),
            PeerMessage::Answered { answer, .. } => matches!(**answer, Answer::Records { .. }),
            PeerMessage::Offer { .. } => true,
            _ => false,
        }
    }
}

wire_struct! {
    /// Something for a fallback to keep.
    pub struct PeerHold {
        /// The record, in the space of what is held for others.
        pub key: RecordKey,
        /// What to merge.
        pub set: EncodedSet,
        /// The owners that it is for.
        pub targets: Vec<NodeId>,
        /// As many owners as the write needs have it already.
        pub spare: bool,
    }
}

wire_enum! {
    /// What became of a replicated set.
    pub enum ReplicateOutcome {
        /// It is merged, and what was merged is durable here.
        1 = Durable,
        /// Nothing was merged.
        2 = Refused {
            /// Why.
            reason: ReplicaRefusal,
        },
    }
}

wire_enum! {
    /// What a replica holds of a key.
    pub enum FetchOutcome {
        /// This.
        1 = Held {
            /// Its set: live versions, or a tombstone.
            set: EncodedSet,
        },
        /// No record.
        2 = Absent,
        /// A record that cannot be read. It counts as missing and is healed by the next merge.
        3 = Damaged,
        /// It did not look.
        4 = Refused {
            /// Why.
            reason: ReplicaRefusal,
        },
        /// A set with this digest. Only said to who asked for a digest.
        5 = Digest {
            /// Of the set's encoding.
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
        /// What the keys begin with; may be empty.
        pub prefix: Bytes,
        /// Only keys behind this one.
        pub after: Option<Key>,
        /// Keys on the page at most, tombstones included.
        pub limit: u32,
        /// Only keys with siblings. A release that does not know this tells of all keys.
        pub siblings_only: bool = false,
        /// Of siblings only those are counted that have not expired. A release that does not know this counts all.
        pub unexpired_only: bool = false,
        /// Only keys with open uploads. A release that does not know this tells of all keys, and of no uploads.
        pub uploads_only: bool = false,
        /// Of keys that this rolls up only witnesses: see [`kvorum_protocol::rollup`]. A release that does not know this tells of all keys.
        pub delimiter: Bytes = Bytes::new(),
        /// Keys come with their digests. A release that does not know this tells of none.
        pub digests: bool = false,
    }
}

wire_enum! {
    /// What a scan found.
    pub enum ScanOutcome {
        /// These keys.
        1 = Page(page: PeerPage),
        /// A part of the index or log cannot be read.
        2 = Damaged,
        /// It did not look.
        3 = Refused {
            /// Why.
            reason: ReplicaRefusal,
        },
    }
}

wire_struct! {
    /// One page of a replica's keys.
    pub struct PeerPage {
        /// The keys in ascending order.
        pub entries: Vec<PeerEntry>,
        /// Whether more may follow behind the last key.
        pub more: bool,
        /// How far the page looked, where that is farther than its last key.
        pub through: Option<Key> = None,
    }
}

wire_struct! {
    /// One key of a replica.
    pub struct PeerEntry {
        /// The key.
        pub key: Key,
        /// Its live versions; none for a tombstone.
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
    /// Why a replica did nothing of what it was asked. Nothing was applied there.
    #[derive(Copy)]
    pub enum ReplicaRefusal {
        /// It has too much to do.
        1 = Overloaded {
            /// When to try again.
            retry_after_ms: u32,
        },
        /// Its disk is full.
        2 = DiskFull,
        /// By its layout it neither owns the partition nor stands in for an owner.
        3 = NotAnOwner,
        /// The deadline had passed.
        4 = Late,
        /// It is stopping.
        5 = Stopping,
        /// It lost records and is being refilled: what it lists would have gaps.
        6 = Refilling,
        /// The key does not belong to the partition that it came under: the sender counts partitions differently.
        7 = Misplaced,
        /// With what is held here it would be more than one record can be.
        8 = Oversized,
        /// A scan whose partitions are not strictly ascending: named twice, one would be read twice.
        9 = Unordered,
        /// As much is held for owners that are away as may be.
        10 = HintsFull,
    } else {
        /// A reason that a later version added.
        Other
    }
}

#[cfg(test)]
mod tests;
