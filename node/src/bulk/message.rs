//! Messages between nodes on the bulk connection.
//!
//! Every request carries the number of its task and its number within that task, and the reply echoes both. Each request gets one reply. A
//! node accesses its own disk through the same messages. Tags are fixed, and fields are only appended. Tags 10 to 14 are sent only to nodes
//! with the feature `REDUNDANCY`, and tags 16 to 18 only to those with `PLACEMENTS`.

use std::ops::RangeInclusive;

use bytes::Bytes;
use kvorum_protocol::codec::{DecodeError, Reader, Tagged, Wire, Writer};
use kvorum_protocol::frame::{FrameError, announce_inner_field, announce_last_field, write_frame};
use kvorum_protocol::limits::PEER_FRAME_BYTES;
use kvorum_protocol::message::{OwnerCause, PutFragment, UnverifiedRange};
use kvorum_protocol::{
    Actor, Coding, ContentHash, Part, PartId, PartPlace, RecordKey, wire_enum, wire_struct,
};
use kvorum_ring::{KeyHash, NodeId, PartitionId};
use kvorum_store::{FragmentError, FragmentHead, FragmentName, SealedFragment};

/// A message on the wire: `[task, number, message]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BulkFrame {
    /// The requesting task.
    pub task: u64,
    /// The request's number within the task.
    pub number: u32,
    /// The request or reply.
    pub message: BulkMessage,
}

impl Wire for BulkFrame {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(3);
        self.task.write(writer);
        self.number.write(writer);
        self.message.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<BulkFrame, DecodeError> {
        let mut fields = reader.open()?;
        let (task, number) = (reader.field(&mut fields)?, reader.field(&mut fields)?);
        let message = reader.field(&mut fields)?;
        reader.close(fields)?;
        Ok(BulkFrame { task, number, message })
    }
}

impl BulkFrame {
    /// Encodes the frame with its length prefix, without copying fragment bytes.
    ///
    /// Fragment bytes are the last field, apart from a write's flag. The frame is encoded without them, and the lengths are patched.
    pub(crate) fn into_chunks(mut self) -> Result<Vec<Bytes>, FrameError> {
        let content = match &mut self.message {
            BulkMessage::Write(FragmentWrite { bytes, .. })
            | BulkMessage::Range { bytes }
            | BulkMessage::UnverifiedRange(UnverifiedRange { bytes, .. }) => std::mem::take(bytes),
            _ => Bytes::new(),
        };
        let mut head = Vec::with_capacity(256);
        write_frame(&mut head, PEER_FRAME_BYTES - content.len(), |writer| self.write(writer))?;
        if content.is_empty() {
            return Ok(vec![head.into()]);
        }
        if let BulkMessage::Write(_) = self.message {
            let flag = announce_inner_field(&mut head, content.len(), size_of::<bool>());
            return Ok(vec![head.into(), content, flag.into()]);
        }
        announce_last_field(&mut head, content.len());
        Ok(vec![head.into(), content])
    }
}

wire_enum! {
    /// A request, reply or notification about fragments.
    pub enum BulkMessage {
        /// Write the fragment of a piece.
        1 = Write(write: FragmentWrite),
        /// Make a fragment durable.
        2 = Seal {
            /// The fragment.
            name: FragmentName,
            /// The length of its part.
            length: u32,
        },
        /// Read a range of the fragment of a piece, in whole cells.
        3 = Read {
            /// The fragment.
            name: FragmentName,
            /// The piece's index in the part.
            piece: u32,
            /// Where the range begins.
            offset: u32,
            /// Its length.
            length: u32,
            /// The reply may be an `UnverifiedRange`.
            unverified: bool = false,
        },
        /// Which fragments of an upload do you hold?
        4 = Find(upload: UploadName),
        /// Describe your parts of an upload. Slower than [`BulkMessage::Find`], because it checks the files.
        5 = Describe(upload: UploadName),
        /// Link the fragments of an upload into another upload of the same key.
        6 = Share {
            /// The source.
            from: UploadName,
            /// The destination.
            upload: Actor,
        },
        /// Like [`BulkMessage::Find`], and also schedules a maintenance visit to the upload.
        7 = Tend(upload: UploadName),
        /// Read the fragment of a piece, so that it can be written elsewhere. A node asks this of itself.
        8 = Export {
            /// The fragment.
            name: FragmentName,
            /// The piece's index in the part.
            piece: u32,
        },
        /// Promise that you have an intact fragment and will keep it. The sender is about to drop one of its own.
        9 = Vouch {
            /// The fragment.
            name: FragmentName,
            /// Refuse if you hold more than this many fragments of the part.
            most: u8,
            /// Skip reading the file. Set for every fragment that the sender's plan relies on, except the copy of the one being dropped.
            unread: bool = false,
        },
        /// A part was sealed by these holders. Not answered.
        10 = Confirm {
            /// Its upload.
            upload: UploadName,
            /// The part.
            part: PartId,
            /// Each durable fragment with its holder.
            holders: Vec<(u8, NodeId)>,
        },
        /// A request for a part has failed, so its unsealed fragments may never be sealed. Not answered.
        11 = Abandon {
            /// Its upload.
            upload: UploadName,
            /// The part.
            part: PartId,
            /// Set if a holder has lost its fragment, in which case no retry can succeed.
            reason: Option<Refusal>,
        },
        /// The upload may have lost redundancy: check it. Not answered.
        12 = Doubt {
            /// The upload.
            upload: UploadName,
            /// The upload's key. Sent if the value seems lost, because there may be no fragment left to read the key from.
            key: Option<RecordKey>,
        },
        /// I have started: check all values of which you hold fragments. A new task number begins a new check, and the same one polls it.
        13 = Check {
            /// My disk is new: run a full sync instead. A release that lacks this field checks its values once more.
            is_full_sync: bool = false,
        },
        /// I could not write a fragment: place new ones elsewhere for a while. Not answered.
        14 = CannotWrite,
        /// The upload will never be finished: remove its fragments. Not answered.
        15 = Discard(upload: UploadName),
        /// My record of the key no longer has this value: visit it. Not answered.
        16 = Replaced(upload: UploadName),
        /// For each child of this range, sum up your placements that name me.
        17 = Summarize(range: KeyRange),
        /// Which of these placements do you lack?
        18 = Compare {
            /// The sender's placements.
            placements: Vec<NamedPlacement>,
        },
        /// An upload in a bucket with a quota is being finished, so its record will count its bytes. It has no answer.
        19 = Finishing(upload: UploadName),
        /// The fragment of the piece is written, and not durable yet.
        20 = Written,
        /// The fragment is durable.
        21 = Sealed(fragment: SealedFragment),
        /// Reply to `Read`.
        22 = Range {
            /// Its bytes.
            bytes: Bytes,
        },
        /// Reply to `Find` and `Tend`.
        23 = Found {
            /// The sender's fragments of the upload.
            fragments: Vec<HeldFragment>,
        },
        /// Reply to `Describe`.
        24 = Described {
            /// The upload's key, or `None` if the sender has no readable fragment.
            key: Option<RecordKey>,
            /// The parts of which the sender holds fragments.
            parts: Vec<HeldPart>,
            /// The sender's disk has failed to read further fragments. They may become readable again.
            has_unreadable: bool = false,
        },
        /// The fragments were linked.
        25 = Shared,
        /// Reply to `Export`.
        26 = Exported(write: FragmentWrite),
        /// The fragment is intact and durable. It will be dropped only after another node has vouched for it.
        27 = Vouched,
        /// The progress of the startup check.
        28 = Checked(backlog: Backlog),
        /// Reply to `Summarize`.
        29 = Summary {
            /// The wrapping sum for each child, in their order.
            sums: Vec<u64>,
        },
        /// The request was refused or failed.
        30 = Refused {
            /// The cause.
            reason: Refusal,
        },
        /// Reply to `Compare`.
        31 = Differing {
            /// The uploads for which the sender has another placement, or none.
            uploads: Vec<UploadName>,
        },
        /// Reply to a `Read` whose client verifies the bytes.
        32 = UnverifiedRange(range: UnverifiedRange),
    }
}

wire_struct! {
    /// A node's outstanding checks and repairs.
    #[derive(Copy, Default)]
    pub struct Backlog {
        /// Values not checked yet.
        pub unchecked: u64,
        /// Values that are below full redundancy and being repaired.
        pub repairing: u64,
        /// Values that are below full redundancy, and of which the requester lacks its share.
        pub lacking: u64 = 0,
        /// Values that are below full redundancy, and wait for a node that the sender cannot reach or for its disk to read.
        pub waiting: u64 = 0,
        /// The full sync that the requester has asked for is not complete.
        pub is_syncing: bool = false,
    }
}

wire_struct! {
    /// The fragment of one piece.
    pub struct FragmentWrite {
        /// The fragment's header.
        pub head: FragmentHead,
        /// The piece's index in the part.
        pub piece: u32,
        /// Its length.
        pub piece_length: u32,
        /// Its hash.
        pub piece_hash: ContentHash,
        /// This fragment's share of the encoded piece.
        pub bytes: Bytes,
        /// Maintenance has read or computed it from sealed fragments. Otherwise it comes from a client.
        pub is_repair: bool = false,
    }
}

impl FragmentWrite {
    /// Converts a fragment that a client has coded into a write for its holder.
    pub(crate) fn of(key: RecordKey, fragment: PutFragment) -> FragmentWrite {
        let PutFragment { upload, piece, piece_length, piece_hash, index, bytes, .. } = fragment;
        let PartPlace { id: part, number, partition, coding, .. } = fragment.place;
        let head = FragmentHead { key, upload, part, number, partition, coding, index };
        FragmentWrite { head, piece, piece_length, piece_hash, bytes, is_repair: false }
    }
}

wire_struct! {
    /// An upload of a key.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct UploadName {
        /// The hash of the bucket and the key.
        pub key: KeyHash,
        /// The upload.
        pub upload: Actor,
    }
}

impl UploadName {
    /// The range of all names that the upload's fragments can have.
    pub(crate) fn fragment_names(self) -> RangeInclusive<FragmentName> {
        let UploadName { key, upload } = self;
        let name = |part, index| FragmentName { key, upload, part: PartId(part), index };
        name(0, 0)..=name(u64::MAX, u8::MAX)
    }

    pub(crate) fn of(name: &FragmentName) -> UploadName {
        UploadName { key: name.key, upload: name.upload }
    }
}

wire_struct! {
    /// An upload with the hash of where its fragments are.
    #[derive(Copy)]
    pub struct NamedPlacement {
        /// The upload.
        pub upload: UploadName,
        /// The hash.
        pub placement: u64,
    }
}

wire_struct! {
    /// The key hashes that begin with the same bits.
    #[derive(Copy)]
    pub struct KeyRange {
        /// Those bits.
        pub prefix: u32,
        /// Each level adds six bits.
        pub depth: u8,
    }
}

impl KeyRange {
    pub(crate) const ALL: KeyRange = KeyRange { prefix: 0, depth: 0 };
    const LEVEL_BITS: u32 = 6;
    pub(crate) const CHILDREN: usize = 1 << KeyRange::LEVEL_BITS;
    /// There are 16 million ranges of this depth, so each has few keys.
    pub(crate) const MAX_DEPTH: u8 = 4;

    fn bits(self) -> u32 {
        u32::from(self.depth) * KeyRange::LEVEL_BITS
    }

    /// The range of this depth that contains a key.
    pub(crate) fn around(key: KeyHash, depth: u8) -> KeyRange {
        let other_bits = u128::BITS - u32::from(depth) * KeyRange::LEVEL_BITS;
        KeyRange { prefix: key.0.checked_shr(other_bits).unwrap_or(0) as u32, depth }
    }

    /// Whether it is a valid range that has children.
    pub(crate) fn can_be_split(self) -> bool {
        self.depth < KeyRange::MAX_DEPTH && self.prefix < 1 << self.bits()
    }

    pub(crate) fn first(self) -> KeyHash {
        KeyHash(u128::from(self.prefix).checked_shl(u128::BITS - self.bits()).unwrap_or(0))
    }

    pub(crate) fn last(self) -> KeyHash {
        KeyHash(self.first().0 | u128::MAX >> self.bits())
    }

    pub(crate) fn children(self) -> impl Iterator<Item = KeyRange> {
        let first = self.prefix << KeyRange::LEVEL_BITS;
        let prefixes = first..first + KeyRange::CHILDREN as u32;
        prefixes.map(move |prefix| KeyRange { prefix, depth: self.depth + 1 })
    }

    /// The position of the child that contains a key of this range.
    pub(crate) fn child_with(self, key: KeyHash) -> usize {
        KeyRange::around(key, self.depth + 1).prefix as usize % KeyRange::CHILDREN
    }
}

wire_struct! {
    /// A fragment that a node holds.
    #[derive(Copy)]
    pub struct HeldFragment {
        /// Its part.
        pub part: PartId,
        /// Its index within the part.
        pub index: u8,
    }
}

wire_struct! {
    /// A part of which a node holds at least one fragment.
    pub struct HeldPart {
        /// The part.
        pub id: PartId,
        /// Its index in the value.
        pub number: u32,
        /// As in [`Part`](kvorum_protocol::Part).
        pub partition: PartitionId,
        /// Its erasure coding.
        pub coding: Coding,
        /// Its length.
        pub length: u32,
        /// The hash of its content.
        pub hash: ContentHash,
        /// The fragments that the node holds.
        pub fragments: Vec<u8>,
        /// The part's fragments known to be durable for this upload, as `(index, holder)`. Kept while the upload is open.
        pub confirmed: Vec<(u8, NodeId)> = Vec::new(),
    }
}

impl HeldPart {
    /// The part as it appears in a manifest.
    pub(crate) fn part(&self) -> Part {
        let HeldPart { id, partition, coding, length, hash, .. } = *self;
        Part { id, partition, coding, length, hash }
    }
}

wire_enum! {
    /// Why a holder refused a request.
    #[derive(Copy)]
    pub enum Refusal {
        /// It cannot be reached, or did not answer. Never sent.
        1 = Unreachable,
        /// Its disk has no room for large values.
        2 = Full,
        /// It lacks the fragment, or some pieces of a fragment to be sealed.
        3 = Missing,
        /// The stored fragment is corrupt.
        4 = Damaged,
        /// The request does not match the stored fragment.
        5 = Mismatch,
        /// It is overloaded.
        6 = Overloaded,
        /// It is leaving the cluster, or is about to drop this fragment.
        7 = Leaving,
        /// It can be reached, and did not answer a write in time. Never sent.
        8 = TimedOut,
        /// The part was given up because some holder is full. This says nothing about the disk of the node that answers.
        9 = GivenUp,
    } else {
        /// A reason that a later version added.
        Other
    }
}

impl Refusal {
    /// Whether this refusal of a write means that the holder's disk is full or faulty.
    pub(crate) fn is_disk_failure(self) -> bool {
        matches!(self, Refusal::Full | Refusal::Damaged)
    }

    /// The cause to report to clients.
    pub(crate) fn cause(self) -> OwnerCause {
        match self {
            Refusal::Unreachable | Refusal::Leaving => OwnerCause::Unreachable,
            Refusal::TimedOut => OwnerCause::TimedOut,
            Refusal::Full | Refusal::GivenUp => OwnerCause::DiskFull,
            Refusal::Missing | Refusal::Damaged | Refusal::Mismatch => OwnerCause::Damaged,
            Refusal::Overloaded | Refusal::Other(_) => OwnerCause::Overloaded,
        }
    }
}

impl From<FragmentError> for Refusal {
    fn from(error: FragmentError) -> Refusal {
        match error {
            FragmentError::Full => Refusal::Full,
            FragmentError::Missing | FragmentError::Incomplete => Refusal::Missing,
            FragmentError::Mismatch => Refusal::Mismatch,
            FragmentError::Damaged | FragmentError::Disk(_) => Refusal::Damaged,
        }
    }
}

impl BulkMessage {
    /// The reason for a refusal. Any other unexpected reply counts as a mismatch.
    pub(crate) fn refusal(&self) -> Refusal {
        match self {
            BulkMessage::Refused { reason } => *reason,
            _ => Refusal::Mismatch,
        }
    }

    pub(crate) fn is_answer(&self) -> bool {
        self.tag() >= 20
    }
}

#[cfg(test)]
mod tests {
    use bytes::{Bytes, BytesMut};
    use kvorum_protocol::codec;
    use kvorum_protocol::frame::FrameDecoder;
    use kvorum_protocol::{Actor, Coding, ContentHash, Key, PartId, RecordKey};
    use kvorum_ring::{ClassId, NodeId, PartitionId};
    use kvorum_store::{FragmentHead, SealedFragment};

    use super::{
        Backlog, BulkFrame, BulkMessage, FragmentWrite, HeldFragment, HeldPart, KeyRange,
        NamedPlacement, Refusal, UnverifiedRange, UploadName,
    };
    use crate::fuzz::{Target, reads_back};

    #[test]
    fn a_frame_in_chunks_is_the_frame() {
        for message in [
            BulkMessage::Range { bytes: Bytes::from(vec![7; 300_000]) },
            BulkMessage::Range { bytes: Bytes::new() },
            BulkMessage::Refused { reason: Refusal::Full },
        ] {
            let frame = BulkFrame { task: 9, number: 3, message };
            let mut decoder = FrameDecoder::new(1 << 20);
            let sent: BytesMut = frame.clone().into_chunks().unwrap().iter().flatten().collect();
            decoder.buffer().extend_from_slice(&sent);
            let read = decoder.next_frame().unwrap().expect("a whole frame");
            assert_eq!(codec::decode::<BulkFrame>(read).unwrap(), frame);
            assert!(decoder.is_between_frames());
        }
    }

    /// A message of every shape.
    fn messages() -> Vec<BulkMessage> {
        let (bucket, key, partition) =
            ("b".parse().unwrap(), Key::new("k").unwrap(), PartitionId(3));
        let key = RecordKey::hashed(ClassId(0), partition, bucket, key);
        let (upload, part, hash) = (Actor(7), PartId(8), ContentHash([9; 16]));
        let (number, coding) = (0, Coding { data: 2, parity: 1, piece_bytes: 100 });
        let head =
            FragmentHead { key: key.clone(), upload, part, number, partition, coding, index: 1 };
        let (name, bytes, length) = (head.name(), Bytes::from("four"), 8);
        let write = FragmentWrite {
            is_repair: true,
            head: head.clone(),
            piece: 0,
            piece_length: length,
            piece_hash: hash,
            bytes,
        };
        let (fragments, holders) = (vec![1], vec![(1, NodeId(2))]);
        let confirmed = holders.clone();
        let held =
            HeldPart { id: part, number, partition, coding, length, hash, fragments, confirmed };
        let of = UploadName::of(&name);
        vec![
            BulkMessage::Write(write.clone()),
            BulkMessage::Exported(write),
            BulkMessage::Seal { name, length },
            BulkMessage::Read { name, piece: 0, offset: 0, length, unverified: true },
            BulkMessage::Find(UploadName::of(&name)),
            BulkMessage::Share { from: UploadName::of(&name), upload },
            BulkMessage::Vouch { name, most: 1, unread: true },
            BulkMessage::Confirm { upload: of, part, holders },
            BulkMessage::Abandon { upload: of, part, reason: Some(Refusal::Full) },
            BulkMessage::Doubt { upload: of, key: Some(key.clone()) },
            BulkMessage::Check { is_full_sync: true },
            BulkMessage::Checked(Backlog {
                unchecked: 1,
                repairing: 2,
                lacking: 3,
                waiting: 4,
                is_syncing: true,
            }),
            BulkMessage::Replaced(of),
            BulkMessage::Finishing(of),
            BulkMessage::Summarize(KeyRange { prefix: 9, depth: 1 }),
            BulkMessage::Compare { placements: vec![NamedPlacement { upload: of, placement: 5 }] },
            BulkMessage::Summary { sums: vec![0, 5] },
            BulkMessage::Differing { uploads: vec![of] },
            BulkMessage::Written,
            BulkMessage::Sealed(SealedFragment { head, length, hash }),
            BulkMessage::Range { bytes: "four".into() },
            BulkMessage::UnverifiedRange(UnverifiedRange {
                piece_hashes: vec![hash],
                bytes: "four".into(),
            }),
            BulkMessage::Found { fragments: vec![HeldFragment { part, index: 1 }] },
            BulkMessage::Described { key: Some(key), parts: vec![held], has_unreadable: true },
            BulkMessage::Refused { reason: Refusal::Full },
        ]
    }

    #[test]
    fn fuzz_bulk_frames() {
        let encoded = |message| codec::encode(&BulkFrame { task: 9, number: 3, message });
        Target::new(messages().into_iter().map(encoded)).run(|input| {
            let frame: BulkFrame = reads_back(input)?;
            let sent = frame.clone().into_chunks().unwrap().concat();
            assert_eq!(reads_back(&sent[size_of::<u32>()..]), Some(frame));
            Some(())
        });
    }
}
