//! Requests by which large values are stored and read.
//!
//! An upload begins, its parts are sent and sealed, and with its end the key shows the value. Parts and ranges travel in ordinary requests of
//! a few megabytes, several of them under way: that bounds memory, and needs nothing that small values do not need.

use bytes::Bytes;
use kvorum_ring::NodeId;

use super::request::RequestOptions;
use crate::about::About;
use crate::context::Context;
use crate::key::{BucketName, Key};
use crate::large::{ContentHash, Part, PartPlace};
use crate::version::{Actor, Replaces};

crate::wire_struct! {
    /// Begins an upload. The key shows nothing of it before its end.
    pub struct BeginUpload {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// How it wants to be served.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Asks where to store a part.
    pub struct PlacePart {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// The part's place in the value, from 0.
        pub number: u32,
        /// How it wants to be served.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Stores a piece of a part. It becomes durable when the part is sealed.
    pub struct PutPiece {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// Where the part is stored.
        pub place: PartPlace,
        /// The piece's place in the part, from 0.
        pub piece: u32,
        /// Its bytes: as many as the part's coding says, fewer in the last piece of a value.
        pub bytes: Bytes,
        /// How it wants to be served.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Stores one fragment of a piece that the client has cut itself. All of them together do what a [`PutPiece`] does. A node that is not the
    /// fragment's holder passes it on.
    pub struct PutFragment {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// Where the part is stored.
        pub place: PartPlace,
        /// The piece's place in the part, from 0.
        pub piece: u32,
        /// The piece's length in bytes.
        pub piece_length: u32,
        /// The piece's hash.
        pub piece_hash: ContentHash,
        /// Which fragment of the piece this is, from 0.
        pub index: u8,
        /// The fragment, as [`Coding::encode`](crate::Coding::encode) gives it.
        pub bytes: Bytes,
        /// How it wants to be served.
        pub options: RequestOptions,
    }
}

impl PutPiece {
    /// The requests that do the same, one for each fragment. `piece_hash` is the hash of the piece's bytes.
    pub fn fragments(&self, piece_hash: ContentHash) -> Vec<PutFragment> {
        let fragment = |(bytes, index)| {
            let PutPiece { bucket, key, upload, place, piece, options, .. } = self.clone();
            let piece_length = self.bytes.len() as u32;
            PutFragment {
                bucket,
                key,
                upload,
                place,
                piece,
                piece_length,
                piece_hash,
                index,
                bytes,
                options,
            }
        };
        self.place.coding.encode(&self.bytes).into_iter().zip(0..).map(fragment).collect()
    }
}

impl PutFragment {
    /// The node that is to hold it; `None` if the place has no such fragment.
    pub fn holder(&self) -> Option<NodeId> {
        self.place.holders.get(usize::from(self.index)).copied()
    }
}

crate::wire_struct! {
    /// Makes a part durable once all of its pieces were stored.
    pub struct SealPart {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// Where the part is stored.
        pub place: PartPlace,
        /// Its length in bytes.
        pub length: u32,
        /// How it wants to be served.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Names an upload: to list its parts, or to end it without a value.
    pub struct UploadRequest {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// How it wants to be served.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Gives an upload the durable parts of a broken one of the same key, which keeps them, too. An upload belongs to the client that began it:
    /// whoever goes on with somebody else's begins another one.
    pub struct TakeParts {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload that goes on.
        pub upload: Actor,
        /// The broken one.
        pub from: Actor,
        /// How it wants to be served.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Ends an upload with its value. A put in all else.
    pub struct FinishUpload {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// The parts of the value in their order, as they were sealed.
        pub parts: Vec<Part>,
        /// What it replaces.
        pub replaces: Replaces<Context>,
        /// How it wants to be served.
        pub options: RequestOptions,
        /// As in [`Put::expires_at_ms`](super::request::Put::expires_at_ms).
        pub expires_at_ms: Option<u64> = None,
        /// As in [`Put::ttl_ms`](super::request::Put::ttl_ms).
        pub ttl_ms: Option<u64> = None,
        /// As in [`Put::about`](super::request::Put::about).
        pub about: About = About::default(),
    }
}

crate::wire_struct! {
    /// Reads a range of a part of a large value.
    pub struct GetRange {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload that the value came from.
        pub upload: Actor,
        /// The part, as the value's manifest names it.
        pub part: Part,
        /// Where the range begins in the part.
        pub offset: u32,
        /// Its length, up to [`limits::PIECE_BYTES`](crate::limits::PIECE_BYTES).
        pub length: u32,
        /// How it wants to be served.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Asks who holds the fragments of a part, in order to ask each for the ranges that lie on its own disk.
    pub struct LocatePart {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload that the value came from.
        pub upload: Actor,
        /// The part, as the value's manifest names it.
        pub part: Part,
        /// How it wants to be served.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Who held the fragments of a part lately. Only a hint: any node answers any range.
    pub struct PartHolders {
        /// In the order of the fragments; absent where nobody who can be reached is known to hold one.
        pub holders: Vec<Option<NodeId>>,
    }
}

crate::wire_struct! {
    /// Where a part is to be stored.
    pub struct Placed {
        /// To be sent with every piece.
        pub place: PartPlace,
    }
}

crate::wire_struct! {
    /// A piece is stored, and not durable yet.
    pub struct PieceDone {
        /// The hash of what came.
        pub hash: ContentHash,
    }
}

crate::wire_struct! {
    /// A part is durable, and survives the failures that its bucket survives.
    pub struct Sealed {
        /// To be named by the upload's end.
        pub part: Part,
    }
}

crate::wire_struct! {
    /// A part that an upload has.
    pub struct UploadedPart {
        /// Its place in the value, from 0. Several may have the same.
        pub number: u32,
        /// The part.
        pub part: Part,
    }
}

crate::wire_struct! {
    /// The parts of an upload that are durable, ascending by number.
    pub struct UploadedParts {
        /// The parts.
        pub parts: Vec<UploadedPart>,
    }
}

crate::wire_struct! {
    /// A range of a large value.
    pub struct RangeDone {
        /// As many bytes as were asked for.
        pub bytes: Bytes,
    }
}
