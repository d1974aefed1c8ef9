//! Streams a value of any size, or a range of it.
//!
//! The reader prefetches ranges of a few megabytes and returns them in order. If a part is read in full, its hash is verified before its
//! last bytes are returned. Reading a whole value without an error therefore proves it intact.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use kvorum_protocol::limits::PIECE_BYTES;
use kvorum_protocol::message::{GetRange, GetValue, OwnerCause, OwnerFailure, RequestError};
use kvorum_protocol::{ContentHash, Key, Part};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::piece::{Fetched, Route, same};
use crate::bucket::{Bucket, Reply, Settings, settings};
use crate::client::Topology;
use crate::error::{ErrorKind, OperationError};
use crate::limits;

/// A [`Bucket::open`] request that has not been sent.
#[derive(Clone, Debug)]
#[must_use = "nothing is sent before `send`"]
pub struct OpenRequest {
    bucket: Bucket,
    key: Bytes,
    value: GetValue,
    range: (Bound<u64>, Bound<u64>),
    is_exact: bool,
    settings: Settings,
}

settings! {
    OpenRequest: deadline;
}

impl Bucket {
    /// Opens a value returned by a get, for streaming. Also works for small values.
    pub fn open(&self, key: impl Into<Bytes>, value: &GetValue) -> OpenRequest {
        OpenRequest {
            bucket: self.clone(),
            key: key.into(),
            value: value.clone(),
            range: (Bound::Unbounded, Bound::Unbounded),
            is_exact: false,
            settings: Settings::new(&self.client),
        }
    }
}

impl OpenRequest {
    /// Reads only this zero-based byte range, truncated at the end of the value.
    pub fn range(mut self, range: impl RangeBounds<u64>) -> OpenRequest {
        self.range = (range.start_bound().cloned(), range.end_bound().cloned());
        self
    }

    /// Reads exactly this version or fails, instead of opening a value that has replaced it.
    pub fn exact(mut self) -> OpenRequest {
        self.is_exact = true;
        self
    }

    /// Waits for the first bytes. If the value is replaced before they arrive, opens the new value instead: see [`Reader::value`].
    ///
    /// # Errors
    /// [`OperationError`]; [`RequestError::Replaced`] when the key has been deleted, or holds siblings now.
    pub async fn send(self) -> Result<Reader, OperationError> {
        let OpenRequest { bucket, key, mut value, range, is_exact, settings } = self;
        let key = settings.key(&key)?;
        if value.left_out.is_some() && value.large.is_none() {
            // A small value from a stat: fetch its bytes with a get.
            let get = bucket.get(key.to_bytes()).any_size().deadline(settings.deadline);
            let Reply { answer, node, attempts, operation } = get.send().await?;
            let is_only = answer.values.len() == 1 && !is_exact;
            let found = answer.values.into_iter().find(|found| is_only || found.dot == value.dot);
            let kind = ErrorKind::Answered { node, error: RequestError::Replaced };
            value = found.ok_or(OperationError { operation, attempts, retried: false, kind })?;
        }
        let began = Instant::now();
        for attempt in 1.. {
            let tried = value.dot;
            let mut reader = Reader::new(&bucket, &key, value, range, settings.deadline);
            let replaced = match reader.next().await {
                Ok(first) => {
                    reader.put_back(first.unwrap_or_default());
                    return Ok(reader);
                }
                Err(error) if error.is_replaced() && !is_exact => error,
                Err(error) => return Err(error),
            };
            let get = bucket.get(key.to_bytes()).any_size().deadline(settings.deadline);
            let mut values = get.send().await?.answer.values;
            let has_changed = values.iter().all(|found| found.dot != tried);
            let is_in_time = began.elapsed() < settings.deadline;
            let may_repeat = attempt < limits::REPLACED_ATTEMPTS || has_changed && is_in_time;
            match values.pop() {
                Some(only) if values.is_empty() && may_repeat => value = only,
                _ => return Err(replaced),
            }
        }
        unreachable!("it returns after some attempts")
    }
}

/// Explains to a person why a large value could not be opened or read, with the names of the nodes at fault.
pub fn explain_read(error: &OperationError, topology: &Topology) -> String {
    let why = match &error.kind {
        // Older releases neither list the nodes that are down nor count fragments.
        ErrorKind::Answered {
            error: RequestError::Unavailable { needed, got, causes }, ..
        } => match causes[..] {
            [] => "too few of its fragments are reachable.".to_owned(),
            _ => {
                let verb = if *got == 1 { "is" } else { "are" };
                let count = match needed {
                    1 => "none of its copies is reachable.".to_owned(),
                    _ => format!("{got} of the {needed} fragments needed {verb} reachable."),
                };
                count + &describe_failures(causes, topology)
            }
        },
        ErrorKind::Answered { error: RequestError::Damaged, .. } => {
            "too many of its fragments are lost or damaged.".to_owned()
        }
        _ if error.is_replaced() => "it was replaced or deleted during the read.".to_owned(),
        _ => format!("{error}."),
    };
    format!("Cannot read the value: {why}")
}

/// A sentence about the nodes that are down, and one for each other failure. Each begins with a space.
fn describe_failures(causes: &[OwnerFailure], topology: &Topology) -> String {
    let (mut down, mut others) = (Vec::new(), String::new());
    for OwnerFailure { node, cause } in causes {
        match cause {
            OwnerCause::Unreachable => down.push(topology.name_of(*node)),
            cause => others += &format!(" Node {}: {cause}.", topology.name_of(*node)),
        }
    }
    down.sort();
    down.dedup();
    match &down[..] {
        [] => others,
        [only] => format!(" Node {only} is down.{others}"),
        [first @ .., last] => format!(" Nodes {} and {last} are down.{others}", first.join(", ")),
    }
}

/// The bytes of a value, in order. Read them by [`next`](Reader::next) or as [`AsyncRead`], whose errors hold an [`OperationError`].
///
/// An error ends the stream, and the bytes read so far are incomplete. [`explain_read`] formats the error for users.
pub struct Reader {
    bucket: Bucket,
    key: Key,
    value: GetValue,
    deadline: Duration,
    /// The remaining bytes of the current range.
    ready: VecDeque<Bytes>,
    /// `next..end` is the byte range not yet requested. `part` is the part being requested, and starts at offset `part_begin`.
    next: u64,
    end: u64,
    part: usize,
    part_begin: u64,
    /// The route of the current part.
    route: Arc<Route>,
    asked: VecDeque<Prefetch>,
    /// Piece hashes of the current part; `None` if the read skipped its beginning.
    pieces: Option<Vec<ContentHash>>,
    failed: Option<OperationError>,
}

/// A prefetch in flight.
struct Prefetch {
    part: usize,
    offset: u32,
    _permit: Option<tokio::sync::OwnedSemaphorePermit>,
    length: u32,
    answer: JoinHandle<Result<Reply<Fetched>, OperationError>>,
}

/// Cancels the prefetch.
impl Drop for Prefetch {
    fn drop(&mut self) {
        self.answer.abort();
    }
}

impl fmt::Debug for Reader {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Reader { key, next, end, .. } = self;
        formatter.debug_struct("Reader").field("key", key).field("left", &(*next..*end)).finish()
    }
}

impl Reader {
    fn new(
        bucket: &Bucket,
        key: &Key,
        value: GetValue,
        range: (Bound<u64>, Bound<u64>),
        deadline: Duration,
    ) -> Reader {
        let size = value.size();
        let end = match range.1 {
            Bound::Included(last) => last.saturating_add(1).min(size),
            Bound::Excluded(end) => end.min(size),
            Bound::Unbounded => size,
        };
        let begin = match range.0 {
            Bound::Included(first) => first.min(end),
            Bound::Excluded(before) => before.saturating_add(1).min(end),
            Bound::Unbounded => 0,
        };
        Reader {
            bucket: bucket.clone(),
            key: key.clone(),
            deadline,
            ready: VecDeque::new(),
            next: begin,
            end,
            part: 0,
            part_begin: 0,
            route: Arc::new(Route::new(bucket, deadline)),
            asked: VecDeque::new(),
            pieces: None,
            failed: None,
            value,
        }
    }

    /// The value that is read.
    pub fn value(&self) -> &GetValue {
        &self.value
    }

    /// The next bytes, up to 4 MiB; `None` at the end.
    ///
    /// # Errors
    /// [`OperationError`]; [`RequestError::Replaced`] when the value was replaced or deleted while it was read.
    pub async fn next(&mut self) -> Result<Option<Bytes>, OperationError> {
        poll_fn(|context| self.poll_next(context)).await
    }

    fn poll_next(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, OperationError>> {
        if let Some(bytes) = self.ready.pop_front() {
            return Poll::Ready(Ok(Some(bytes)));
        }
        if let Some(failed) = &self.failed {
            return Poll::Ready(Err(failed.clone()));
        }
        if self.value.large.is_none() {
            let range = self.next as usize..self.end as usize;
            self.next = self.end;
            let rest = self.value.value.slice(range);
            return Poll::Ready(Ok(Some(rest).filter(|rest| !rest.is_empty())));
        }
        self.prefetch();
        let Some(first) = self.asked.front_mut() else { return Poll::Ready(Ok(None)) };
        let answer = ready!(Pin::new(&mut first.answer).poll(context));
        let checked = answer.expect("a request does not panic").and_then(|reply| self.check(reply));
        if let Err(error) = &checked {
            self.failed = Some(error.clone());
            self.asked.clear();
        }
        self.ready = checked?.into();
        Poll::Ready(Ok(self.ready.pop_front()))
    }

    /// Puts unconsumed bytes back at the front of the buffer.
    fn put_back(&mut self, bytes: Bytes) {
        if !bytes.is_empty() {
            self.ready.push_front(bytes);
        }
    }

    fn prefetch(&mut self) {
        let Some(manifest) = &self.value.large else { return };
        while self.next < self.end
            && let Some(_permit) = self.route.admit(self.asked.len())
        {
            let Some(part) = manifest.parts.get(self.part) else { return };
            let offset = self.next - self.part_begin;
            if offset >= u64::from(part.length) {
                self.part_begin += u64::from(part.length);
                self.part += 1;
                self.route = Arc::new(Route::new(&self.bucket, self.deadline));
                continue;
            }
            // A range within one piece involves the fewest nodes.
            let (offset, piece_bytes) =
                (offset as u32, part.coding.piece_bytes.clamp(1, PIECE_BYTES));
            let to_piece_end = piece_bytes - offset % piece_bytes;
            let to_end = u32::try_from(self.end - self.next).unwrap_or(u32::MAX);
            let length = to_piece_end.min(part.length - offset).min(to_end);
            let answer = self.ask(part, offset, length);
            self.asked.push_back(Prefetch { part: self.part, offset, length, answer, _permit });
            self.next += u64::from(length);
        }
    }

    fn ask(
        &self,
        part: &Part,
        offset: u32,
        length: u32,
    ) -> JoinHandle<Result<Reply<Fetched>, OperationError>> {
        let route = Arc::clone(&self.route);
        let range = GetRange {
            bucket: self.bucket.name.clone(),
            key: self.key.clone(),
            upload: self.value.dot.actor,
            part: *part,
            offset,
            length,
            options: route.settings().options,
            unverified: false,
        };
        tokio::spawn(async move { route.fetch(range).await })
    }

    /// Verifies the oldest prefetched range and returns its bytes.
    fn check(&mut self, reply: Reply<Fetched>) -> Result<Vec<Bytes>, OperationError> {
        let asked = self.asked.pop_front().expect("it was answered");
        let part = &self.value.large.as_ref().expect("a large value").parts[asked.part];
        if asked.offset == 0 {
            self.pieces = Some(Vec::new());
        }
        let is_end = asked.offset + asked.length == part.length;
        let is_same = self.pieces.as_mut().is_none_or(|pieces| {
            pieces.push(reply.hash);
            !is_end || ContentHash::of_part(pieces) == part.hash
        });
        if is_end {
            self.pieces = None;
        }
        same(&reply, is_same).map(|()| reply.answer.slices)
    }
}

impl AsyncRead for Reader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let next = ready!(self.poll_next(context)).map_err(io::Error::other)?;
        let Some(mut bytes) = next else { return Poll::Ready(Ok(())) };
        let length = bytes.len().min(buffer.remaining());
        buffer.put_slice(&bytes[..length]);
        bytes.advance(length);
        self.put_back(bytes);
        Poll::Ready(Ok(()))
    }
}
