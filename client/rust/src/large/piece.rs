//! Transfers one piece, either directly to and from its fragment holders or through a *forwarding node*, which can be any node.
//!
//! The direct path is only an optimisation. If a holder rejects a fragment, the whole piece goes to the forwarding node, which decides
//! whether the other holders suffice. Holders ignore duplicates. A holder that has lost a requested fragment reconstructs it, as any node
//! can.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::ContentHash;
use kvorum_protocol::message::{GetRange, LocatePart, PutPiece, Request, RequestError, Response};
use kvorum_ring::NodeId;
use tokio::sync::{OnceCell, OwnedSemaphorePermit};
use tokio::task::{JoinError, JoinSet, spawn_blocking};

use crate::bucket::{Bucket, Reply, Settings};
use crate::call::{Ready, only};
use crate::error::{ErrorKind, OperationError};

/// Routing state shared by the pieces of one part.
pub(super) struct Route {
    pub(super) bucket: Bucket,
    deadline: Duration,
    /// Whether to use the direct path. After one failure, the rest of the part goes through a forwarding node.
    is_direct: AtomicBool,
    /// For reads: the holder of each fragment, where known.
    holders: OnceCell<Vec<Option<NodeId>>>,
}

/// A range of a piece.
pub(super) struct Fetched {
    /// Its bytes, in order.
    pub(super) slices: Vec<Bytes>,
    pub(super) hash: ContentHash,
    /// The hashes of the part's pieces, if a holder has not verified its bytes.
    piece_hashes: Option<Vec<ContentHash>>,
}

impl Route {
    pub(super) fn new(bucket: &Bucket, deadline: Duration) -> Route {
        let is_direct = AtomicBool::new(bucket.client.shared.is_direct);
        Route { bucket: bucket.clone(), deadline, is_direct, holders: OnceCell::new() }
    }

    /// The settings with a new operation id.
    pub(super) fn settings(&self) -> Settings {
        Settings { deadline: self.deadline, ..Settings::new(&self.bucket.client) }
    }

    /// Whether a transfer with `in_flight` pieces may start another one. Keep the result until that piece has ended.
    pub(super) fn admit(&self, in_flight: usize) -> Option<Option<OwnedSemaphorePermit>> {
        match in_flight {
            0 => Some(None),
            crate::limits::PIECES_UNDER_WAY.. => None,
            _ => self.bucket.client.shared.spare_pieces.clone().try_acquire_owned().ok().map(Some),
        }
    }

    pub(super) fn ready<T>(&self, request: Request, accept: fn(Response) -> Option<T>) -> Ready<T> {
        let mut settings = self.settings();
        settings.options = request.options().cloned().unwrap_or(settings.options);
        settings.read(&self.bucket, request, accept)
    }

    /// Stores a piece, and returns its hash.
    pub(super) async fn store(
        &self,
        piece: PutPiece,
        forwarder: NodeId,
    ) -> Result<ContentHash, OperationError> {
        let is_direct = self.is_direct.load(Ordering::Relaxed) && piece.place.coding.is_valid();
        let (hash, fragments, piece) = compute(move || {
            let hash = ContentHash::of_piece(&piece.bytes);
            (hash, is_direct.then(|| piece.fragments(hash)), piece)
        })
        .await;
        if let Some(fragments) = fragments {
            let requests = fragments.into_iter().map(|fragment| {
                let holder = fragment.holder();
                let ready = self.ready(Request::PutFragment(fragment), only!(Response::Done));
                ready.bulk().placed().at(holder)
            });
            match all(requests.collect()).await {
                Ok(_) => return Ok(hash),
                Err(error) => {
                    tracing::debug!(%error, "direct upload failed; using a forwarding node")
                }
            }
            self.is_direct.store(false, Ordering::Relaxed);
        }
        let ready = self.ready(Request::PutPiece(piece), only!(Response::Piece));
        let reply = ready.bulk().placed().at(Some(forwarder)).send().await?;
        same(&reply, reply.hash == hash).map(|()| hash)
    }

    /// Reads a range, which must be within one piece. A whole piece is verified here, so that its holders need not hash it too.
    pub(super) async fn fetch(&self, range: GetRange) -> Result<Reply<Fetched>, OperationError> {
        let GetRange { part, offset, length, .. } = range;
        if part.coding.is_valid() && part.is_piece(offset, length) {
            let reply = self.read(GetRange { unverified: true, ..range.clone() }).await?;
            let is_intact = match &reply.piece_hashes {
                Some(piece_hashes) => part.has_piece(offset, reply.hash, piece_hashes),
                None => true,
            };
            if is_intact {
                return Ok(reply);
            }
            // The holder will now find its corrupt fragment, and decode the bytes from others.
            tracing::debug!("a piece is corrupt; reading it again");
        }
        self.read(range).await
    }

    async fn read(&self, range: GetRange) -> Result<Reply<Fetched>, OperationError> {
        let holders = self.holders.get_or_init(|| self.locate(&range)).await;
        let ranges = by_holder(&range, holders).unwrap_or_else(|| vec![(None, range)]);
        let requests = ranges.iter().map(|(holder, range)| {
            self.ready(Request::GetRange(range.clone()), accept_range).bulk().at(*holder)
        });
        let replies = all(requests.collect()).await?;
        let Reply { node, attempts, operation, .. } = replies[0];
        let mut slices = Vec::new();
        let mut piece_hashes = None;
        for (reply, (_, range)) in replies.into_iter().zip(&ranges) {
            let (bytes, hashes) = &reply.answer;
            let is_as_asked = range.unverified || hashes.is_none();
            same(&reply, is_as_asked && bytes.len() == range.length as usize)?;
            let (bytes, hashes) = reply.answer;
            slices.push(bytes);
            piece_hashes = piece_hashes.or(hashes);
        }
        let answer = compute(move || {
            let hash = ContentHash::of_slices(slices.iter().map(|slice| &slice[..]));
            Fetched { slices, hash, piece_hashes }
        });
        Ok(Reply { answer: answer.await, node, attempts, operation })
    }

    /// The holders of the part's fragments. Empty if the direct path is disabled or the lookup fails.
    async fn locate(&self, range: &GetRange) -> Vec<Option<NodeId>> {
        let GetRange { bucket, key, upload, part, options, .. } = range.clone();
        if !self.is_direct.load(Ordering::Relaxed) {
            return Vec::new();
        }
        let request = Request::LocatePart(LocatePart { bucket, key, upload, part, options });
        let told = self.ready(request, only!(Response::PartHolders)).send().await;
        told.map(|told| told.answer.holders).unwrap_or_default()
    }
}

/// The bytes of a range, and the hashes of the part's pieces if they are unverified.
fn accept_range(response: Response) -> Option<(Bytes, Option<Vec<ContentHash>>)> {
    match response {
        Response::Range(range) => Some((range.bytes, None)),
        Response::UnverifiedRange(range) => Some((range.bytes, Some(range.piece_hashes))),
        _ => None,
    }
}

/// Splits a range at fragment boundaries and pairs each slice with its holder. Returns `None` if a holder is missing: reconstruction needs
/// the other fragments anyway, so one node should read the whole range.
fn by_holder(
    range: &GetRange,
    holders: &[Option<NodeId>],
) -> Option<Vec<(Option<NodeId>, GetRange)>> {
    if !range.part.coding.is_valid() {
        return None;
    }
    let (mut ranges, mut offset) = (Vec::new(), range.offset);
    for slice in range.part.slices(range.offset, range.length) {
        let holder = (*holders.get(usize::from(slice.index))?)?;
        let length = slice.to - slice.from;
        ranges.push((Some(holder), GetRange { offset, length, ..range.clone() }));
        offset += length;
    }
    Some(ranges)
}

/// Sends requests concurrently. Returns their responses in order, or the first error.
async fn all<T: Send + 'static>(requests: Vec<Ready<T>>) -> Result<Vec<Reply<T>>, OperationError> {
    let mut under_way = JoinSet::new();
    for (place, ready) in requests.into_iter().enumerate() {
        under_way.spawn(async move { (place, ready.send().await) });
    }
    let mut replies = BTreeMap::new();
    while let Some(ended) = under_way.join_next().await {
        let (place, reply) = outcome(ended).await;
        replies.insert(place, reply?);
    }
    Ok(replies.into_values().collect())
}

/// Runs hashing or erasure coding on a blocking thread, since it would stall other tasks for milliseconds.
async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    outcome(spawn_blocking(work).await).await
}

/// Unwraps a task's result. Only a runtime shutdown cancels the task, and that cancels the caller too.
pub(crate) async fn outcome<T>(ended: Result<T, JoinError>) -> T {
    match ended.map_err(JoinError::try_into_panic) {
        Ok(returned) => returned,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Returns a `Damaged` error for the responding node unless `is_same`.
pub(super) fn same<T>(reply: &Reply<T>, is_same: bool) -> Result<(), OperationError> {
    let Reply { node, attempts, operation, .. } = *reply;
    let kind = ErrorKind::Answered { node, error: RequestError::Damaged };
    let damaged = OperationError { operation, attempts, retried: false, kind };
    if is_same { Ok(()) } else { Err(damaged) }
}
