//! Messages for multipart uploads and range reads of large values.
//!
//! A client begins an upload, sends and seals its parts, and finishes it to make the value visible. The data travels in ordinary concurrent
//! requests of a few megabytes, which bounds memory and needs no streaming protocol.

use bytes::Bytes;
use kvorum_ring::NodeId;

use super::request::RequestOptions;
use crate::about::About;
use crate::context::Context;
use crate::key::{BucketName, Key};
use crate::large::{ContentHash, Part, PartPlace};
use crate::version::{Actor, Replaces};

crate::wire_struct! {
    /// Begins an upload, which stays invisible to readers until it is finished.
    pub struct BeginUpload {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
        /// In a `consensus` bucket, the upload is aborted after this many milliseconds. Any upload is aborted after 30 days.
        pub ttl_ms: Option<u64> = None,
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
        /// The part's index in the value, from 0.
        pub number: u32,
        /// The quorum, deadline and retry options.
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
        /// The piece's index in the part, from 0.
        pub piece: u32,
        /// The piece's data: `piece_bytes` of the part's coding, or fewer for the value's last piece.
        pub bytes: Bytes,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Stores one fragment of a piece that the client has erasure-coded. Sending all fragments is equivalent to a [`PutPiece`]. A node that
    /// is not the fragment's holder forwards it.
    pub struct PutFragment {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// Where the part is stored.
        pub place: PartPlace,
        /// The piece's index in the part, from 0.
        pub piece: u32,
        /// The piece's length in bytes.
        pub piece_length: u32,
        /// The piece's hash.
        pub piece_hash: ContentHash,
        /// Which fragment of the piece this is, from 0.
        pub index: u8,
        /// The fragment, as [`Coding::encode`](crate::Coding::encode) gives it.
        pub bytes: Bytes,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
    }
}

impl PutPiece {
    /// Erasure-codes the piece into one request per fragment. `piece_hash` is the hash of the piece's bytes.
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
    /// The node assigned to this fragment; `None` if the index is out of range.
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
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Identifies an upload, to list or discard its parts or to abort it.
    pub struct UploadRequest {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Adds the durable parts of an interrupted upload to a new upload of the same key. The old upload keeps them too. An upload belongs to
    /// the client that began it, so resuming always uses a new upload.
    pub struct TakeParts {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The new upload.
        pub upload: Actor,
        /// The interrupted upload.
        pub from: Actor,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// Finishes an upload and makes its value visible. Otherwise behaves like a put.
    pub struct FinishUpload {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload.
        pub upload: Actor,
        /// The parts of the value in their order, as they were sealed.
        pub parts: Vec<Part>,
        /// The versions to replace.
        pub replaces: Replaces<Context>,
        /// The quorum, deadline and retry options.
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
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
        /// The client verifies the whole piece itself, so the node may answer with an [`UnverifiedRange`].
        pub unverified: bool = false,
    }
}

crate::wire_struct! {
    /// Looks up the fragment holders of a part, so that the client can read from them directly.
    pub struct LocatePart {
        /// The bucket.
        pub bucket: BucketName,
        /// The key.
        pub key: Key,
        /// The upload that the value came from.
        pub upload: Actor,
        /// The part, as the value's manifest names it.
        pub part: Part,
        /// The quorum, deadline and retry options.
        pub options: RequestOptions,
    }
}

crate::wire_struct! {
    /// The recently known fragment holders of a part. Only an optimisation: any node can serve any range.
    pub struct PartHolders {
        /// In fragment order; `None` where no reachable holder is known.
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
        /// The hash of the received bytes.
        pub hash: ContentHash,
    }
}

crate::wire_struct! {
    /// A part is durable, with the same fault tolerance as its bucket.
    pub struct Sealed {
        /// The entry to pass to [`FinishUpload`].
        pub part: Part,
    }
}

crate::wire_struct! {
    /// A durable part of an upload.
    pub struct UploadedPart {
        /// The zero-based part number. A part that was sent twice may appear twice.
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

crate::wire_struct! {
    /// A range whose holders have not checked its checksums. Use it only if [`Part::has_piece`] accepts the piece.
    pub struct UnverifiedRange {
        /// The hashes of all pieces of the part.
        pub piece_hashes: Vec<ContentHash>,
        /// As many bytes as were asked for.
        pub bytes: Bytes,
    }
}
