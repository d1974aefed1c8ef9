//! Stores the parts of an upload: places each, sends its pieces a few at a time, and seals it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use kvorum_protocol::limits::{PARTS, PIECE_BYTES};
use kvorum_protocol::message::{ErrorClass, PlacePart, PutPiece, Request, Response, SealPart};
use kvorum_protocol::{Actor, ContentHash, Key, Part, PartPlace};
use kvorum_ring::NodeId;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;

use super::piece::{Route, outcome, same};
use super::sending::{may_go_elsewhere, pause_after};
use crate::bucket::Bucket;
use crate::call::only;
use crate::error::OperationError;
use crate::limits;

/// A part that has been placed, and not sealed yet.
pub(super) struct OpenPart {
    route: Arc<Route>,
    key: Key,
    upload: Actor,
    place: PartPlace,
    /// The node that placed the part, and so is known to reach its holders.
    forwarder: NodeId,
    under_way: JoinSet<(u32, Result<StoredPiece, FailedPiece>)>,
    hashes: BTreeMap<u32, ContentHash>,
    failed: BTreeMap<u32, Bytes>,
    /// The bytes that were sent, and those that were acknowledged.
    pub(super) length: u32,
    pub(super) stored: u32,
}

struct StoredPiece {
    hash: ContentHash,
    length: u32,
}

struct FailedPiece {
    error: OperationError,
    bytes: Bytes,
}

impl OpenPart {
    pub(super) async fn place(
        bucket: &Bucket,
        key: &Key,
        (upload, number): (Actor, u32),
        deadline: Duration,
    ) -> Result<OpenPart, OperationError> {
        let route = Arc::new(Route::new(bucket, deadline));
        let (bucket, options) = (bucket.name.clone(), route.settings().options);
        let request =
            Request::PlacePart(PlacePart { bucket, key: key.clone(), upload, number, options });
        let placed = route.ready(request, only!(Response::Placed)).send().await?;
        let (forwarder, place, key) = (placed.node, placed.answer.place, key.clone());
        let (under_way, hashes) = (JoinSet::new(), BTreeMap::new());
        Ok(OpenPart {
            route,
            key,
            upload,
            place,
            forwarder,
            under_way,
            hashes,
            failed: BTreeMap::new(),
            length: 0,
            stored: 0,
        })
    }

    /// The length of the next piece, unless it is the last; 0 if the part is full.
    pub(super) fn room(&self) -> usize {
        let left = self.route.bucket.client.shared.cut.part_bytes - self.length;
        self.place.coding.piece_bytes.clamp(1, PIECE_BYTES).min(left) as usize
    }

    /// Waits until another piece may be sent.
    pub(super) async fn admit(&mut self) -> Result<Option<OwnedSemaphorePermit>, OperationError> {
        loop {
            if let Some(permit) = self.route.admit(self.under_way.len()) {
                return Ok(permit);
            }
            self.await_piece().await?;
        }
    }

    pub(super) fn send(&mut self, bytes: Bytes, permit: Option<OwnedSemaphorePermit>) {
        let (number, length) =
            ((self.hashes.len() + self.under_way.len()) as u32, bytes.len() as u32);
        let piece = PutPiece {
            bucket: self.route.bucket.name.clone(),
            key: self.key.clone(),
            upload: self.upload,
            place: self.place.clone(),
            piece: number,
            bytes: bytes.clone(),
            options: self.route.settings().options,
        };
        self.length += length;
        let (route, forwarder) = (Arc::clone(&self.route), self.forwarder);
        self.under_way.spawn(async move {
            let _permit = permit;
            match route.store(piece, forwarder).await {
                Ok(hash) => (number, Ok(StoredPiece { hash, length })),
                Err(error) => (number, Err(FailedPiece { error, bytes })),
            }
        });
    }

    /// Waits for a piece in flight. Returns whether there was one.
    pub(super) async fn await_piece(&mut self) -> Result<bool, OperationError> {
        let Some(ended) = self.under_way.join_next().await else { return Ok(false) };
        match outcome(ended).await {
            (number, Ok(StoredPiece { hash, length })) => {
                self.hashes.insert(number, hash);
                self.stored += length;
                Ok(true)
            }
            (number, Err(FailedPiece { error, bytes })) => {
                self.failed.insert(number, bytes);
                Err(error)
            }
        }
    }

    /// All pieces in order, if each of them has failed. The bytes of a stored one are gone.
    async fn into_failed_pieces(mut self) -> Option<Vec<Bytes>> {
        while self.hashes.is_empty() && !self.under_way.is_empty() {
            let _ = self.await_piece().await;
        }
        let has_only_failed = self.hashes.is_empty() && !self.failed.is_empty();
        has_only_failed.then(|| self.failed.into_values().collect())
    }

    pub(super) async fn seal(mut self) -> Result<Part, OperationError> {
        while self.await_piece().await? {}
        let OpenPart { route, key, upload, place, forwarder, hashes, length, .. } = self;
        let (bucket, options) = (route.bucket.name.clone(), route.settings().options);
        let request = Request::SealPart(SealPart { bucket, key, upload, place, length, options });
        let sealed = route
            .ready(request, only!(Response::Sealed))
            .bulk()
            .placed()
            .at(Some(forwarder))
            .send()
            .await?;
        let hash = ContentHash::of_part(&Vec::from_iter(hashes.into_values()));
        same(&sealed, sealed.part.hash == hash && sealed.part.length == length)?;
        Ok(sealed.answer.part)
    }
}

/// Stores a stream as parts of an open upload. It keeps no copy, so after an error the caller starts over with a new writer. But a part
/// that fails from its first piece on is placed again, because one of its holders may have died just before.
///
/// Many writers, even in different processes, can work on one upload. [`PutRequest::finish`](crate::bucket::PutRequest::finish) joins
/// their parts in any order, and fragment GC removes the unused ones.
pub struct PartsWriter {
    bucket: Bucket,
    key: Key,
    upload: Actor,
    piece: BytesMut,
    open: Option<OpenPart>,
    /// The share of the spare pieces that lets the open part have pieces of the full size.
    share: Option<OwnedSemaphorePermit>,
    /// The previous part, which its holders sync while the next one is sent.
    sealing: JoinSet<Result<Part, OperationError>>,
    sealed: Vec<Part>,
    /// How often a part was placed again since one was sealed.
    repeats: u32,
}

impl Bucket {
    /// A writer for an upload from [`Bucket::start_upload`].
    pub fn write_parts(&self, key: Key, upload: Actor) -> PartsWriter {
        PartsWriter {
            bucket: self.clone(),
            key,
            upload,
            piece: BytesMut::new(),
            open: None,
            share: None,
            sealing: JoinSet::new(),
            sealed: Vec::new(),
            repeats: 0,
        }
    }
}

impl PartsWriter {
    /// Appends bytes.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn write(&mut self, mut bytes: &[u8]) -> Result<(), OperationError> {
        while let Err(error) = self.append(&mut bytes).await {
            self.place_again(error).await?;
        }
        Ok(())
    }

    /// Leaves in `bytes` what it has not taken.
    async fn append(&mut self, bytes: &mut &[u8]) -> Result<(), OperationError> {
        while !bytes.is_empty() {
            let part = match self.open.take() {
                Some(part) => part,
                None => self.place().await?,
            };
            let part = self.open.insert(part);
            let room = part.room() - self.piece.len();
            let (taken, rest) = bytes.split_at(room.min(bytes.len()));
            self.piece.reserve(room);
            self.piece.extend_from_slice(taken);
            *bytes = rest;
            if taken.len() == room {
                flush(&mut self.piece, part).await?;
            }
            if part.room() == 0 {
                while part.await_piece().await? {}
                self.await_seal().await?;
                let full = self.open.take().expect("it was just filled");
                self.sealing.spawn(full.seal());
                self.repeats = 0;
            }
        }
        Ok(())
    }

    /// Sends the open part to other holders, if that may help and its bytes are still here. Otherwise it returns the `error`.
    async fn place_again(&mut self, error: OperationError) -> Result<(), OperationError> {
        self.repeats += 1;
        let may_help = self.repeats < limits::PART_ATTEMPTS && may_go_elsewhere(&error);
        let Some(part) = self.open.take().filter(|_| may_help) else { return Err(error) };
        let Some(mut pieces) = part.into_failed_pieces().await else { return Err(error) };
        tracing::debug!(%error, "a part is sent again");
        pieces.push(std::mem::take(&mut self.piece).freeze());
        if error.class() == ErrorClass::Unavailable {
            pause_after(self.repeats).await;
        }
        for piece in pieces {
            self.append(&mut &piece[..]).await?;
        }
        Ok(())
    }

    /// Makes all bytes durable, and returns their parts in order.
    ///
    /// # Errors
    /// [`OperationError`].
    pub async fn seal(mut self) -> Result<Vec<Part>, OperationError> {
        while let Err(error) = self.store_last_pieces().await {
            self.place_again(error).await?;
        }
        self.await_seal().await?;
        if let Some(part) = self.open.take() {
            self.sealed.push(part.seal().await?);
        }
        Ok(self.sealed)
    }

    async fn store_last_pieces(&mut self) -> Result<(), OperationError> {
        let Some(part) = &mut self.open else { return Ok(()) };
        flush(&mut self.piece, part).await?;
        while part.await_piece().await? {}
        Ok(())
    }

    async fn await_seal(&mut self) -> Result<(), OperationError> {
        if let Some(ended) = self.sealing.join_next().await {
            self.sealed.push(outcome(ended).await?);
        }
        Ok(())
    }

    async fn place(&mut self) -> Result<OpenPart, OperationError> {
        // The position in the value is not known yet. A random number spreads the parts over the nodes.
        let (number, deadline) =
            (rand::random_range(0..PARTS as u32), self.bucket.client.shared.deadline);
        let mut part =
            OpenPart::place(&self.bucket, &self.key, (self.upload, number), deadline).await?;
        let spare = Arc::clone(&self.bucket.client.shared.spare_pieces);
        self.share = self.share.take().or_else(|| spare.try_acquire_many_owned(2).ok());
        if self.share.is_none() {
            let coding = &mut part.place.coding;
            coding.piece_bytes = coding.piece_bytes.min(limits::STREAMED_PIECE_BYTES);
        }
        Ok(part)
    }
}

/// Sends the bytes that have been collected for a part's next piece.
async fn flush(piece: &mut BytesMut, part: &mut OpenPart) -> Result<(), OperationError> {
    if !piece.is_empty() {
        let permit = part.admit().await?;
        part.send(std::mem::take(piece).freeze(), permit);
        // A caller that hashes its stream could otherwise keep the new task from starting.
        tokio::task::yield_now().await;
    }
    Ok(())
}
