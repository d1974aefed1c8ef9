//! A pipelined connection to one node: a greeting, then requests whose responses arrive in any order.
//!
//! A caller encodes its own frame, registers a slot for the answer, and hands the frame to the writing task, which writes all waiting
//! frames at once. The reading task splits the stream into frames and fills the slots. When either task ends, all slots are dropped, and
//! their requests fail as lost.
//!
//! Invariants:
//! - A request counts as sent once it is queued for the writing task, even if it never reaches the socket.
//! - A connection is *silent* only if it received no bytes at all while a request waited, and is not sending a large frame. One
//!   unanswered request is not enough.
//! - Late answers are dropped.

mod progress;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kvorum_protocol::codec::DecodeError;
use kvorum_protocol::frame::{FrameDecoder, FrameError, read_message, write_message};
use kvorum_protocol::limits::{BATCH_ITEMS, CLIENT_FRAME_BYTES, OPERATION_ITEMS};
use kvorum_protocol::mergeable::Operation;
use kvorum_protocol::message::{
    Features, Greeting, Hello, LimitKind, PROTOCOL_VERSION, Request, RequestError, Response,
    Welcome,
};
use kvorum_ring::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::endpoint::Transport;
use crate::error::ConnectError;
use crate::limits;
use crate::transport::{Stream, certificate};

use progress::Progress;

/// The node and the cluster that must answer.
#[derive(Debug, Clone, Default)]
pub(crate) struct Expected {
    pub(crate) node: Option<NodeId>,
    pub(crate) cluster: Option<Arc<str>>,
}

/// An open connection. Dropping it closes it.
#[derive(Debug)]
pub(crate) struct Connection {
    node: NodeId,
    features: Features,
    cluster: Arc<str>,
    /// The members that the node knew when it greeted.
    members: Vec<NodeId>,
    /// The node was found not to have forgotten any owner. That holds until it restarts.
    knows_owners: AtomicBool,
    transport: Transport,
    /// How long the greeting took.
    round_trip: Duration,
    frames: mpsc::Sender<Vec<u8>>,
    pending: Arc<Pending>,
    places: Semaphore,
    tasks: [JoinHandle<()>; 2],
}

/// Why there is no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoAnswer {
    /// Not sent: the connection was closed, or stayed at its in-flight limit until the deadline.
    NotSent,
    /// Not sent: the request exceeds the frame limit.
    TooLong(FrameError),
    /// It was sent, and the connection was lost.
    Lost,
    /// Sent, but timed out. The connection received other bytes, or the wait was too short to declare it silent.
    TimedOut,
    /// Sent, and the connection has received no bytes since: the node is hung or unreachable.
    Silent,
}

impl Connection {
    /// Exchanges greetings and starts the reading and writing tasks. `in_flight` limits the concurrent requests.
    pub(crate) async fn open(
        mut stream: Stream,
        transport: Transport,
        hello: Hello,
        expected: &Expected,
        in_flight: usize,
    ) -> Result<Connection, ConnectError> {
        let begun = Instant::now();
        let (welcome, decoder) = greet(&mut stream, hello, expected).await?;
        let pending = Arc::new(Pending::default());
        let (frames, queue) = mpsc::channel(limits::WRITE_QUEUE);
        let reading = read(stream.reader, decoder, Arc::clone(&pending));
        let writing = write(stream.writer, queue, Arc::clone(&pending));
        Ok(Connection {
            node: welcome.node,
            features: welcome.features,
            cluster: welcome.cluster_name.into(),
            // An older release does not say.
            knows_owners: AtomicBool::new(welcome.members.is_empty()),
            members: welcome.members,
            transport,
            round_trip: begun.elapsed(),
            frames,
            pending,
            places: Semaphore::new(in_flight),
            tasks: [tokio::spawn(reading), tokio::spawn(writing)],
        })
    }

    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn cluster(&self) -> &Arc<str> {
        &self.cluster
    }

    pub(crate) fn members(&self) -> &[NodeId] {
        &self.members
    }

    pub(crate) fn knows_owners(&self) -> bool {
        self.knows_owners.load(Ordering::Relaxed)
    }

    pub(crate) fn note_knows_owners(&self) {
        self.knows_owners.store(true, Ordering::Relaxed);
    }

    pub(crate) fn transport(&self) -> Transport {
        self.transport
    }

    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// Whether nothing has arrived for a while after a cancelled request. Its caller did not wait long enough to prove silence.
    pub(crate) fn is_suspect(&self) -> bool {
        let given_up = self.pending.table().given_up;
        given_up.is_some_and(|it| it.reads == self.reads() && it.at.elapsed() >= limits::SILENCE)
            && !self.is_moving(limits::SILENCE)
    }

    /// Counts the reads that returned bytes, including partial responses.
    pub(crate) fn reads(&self) -> u64 {
        self.pending.reads()
    }

    /// Whether a large request or response is making progress. A slow link may then be all that delays an answer. A pause shorter
    /// than `tolerated` never counts against that.
    pub(crate) fn is_moving(&self, tolerated: Duration) -> bool {
        self.pending.progress().is_moving(Instant::now(), tolerated)
    }

    /// Whether the link may be all that delays the request that began then: the connection is moving, and the request is not overtaken.
    pub(crate) fn link_may_delay(&self, begun: Instant, tolerated: Duration) -> bool {
        let progress = self.pending.progress();
        progress.is_moving(Instant::now(), tolerated) && !progress.is_overtaken(begun)
    }

    /// Fails all pending requests as lost.
    pub(crate) fn give_up(&self) {
        self.pending.close();
    }

    /// Whether requests can still be sent.
    pub(crate) fn is_open(&self) -> bool {
        !self.pending.is_closed()
    }

    /// Whether the node supports these features.
    pub(crate) fn knows(&self, features: Features) -> bool {
        self.features.contains(features)
    }

    /// Sends a request and waits up to `patience` in total. Does not send it if the node lacks a feature that it needs.
    pub(crate) async fn ask(
        &self,
        request: &Request,
        patience: Duration,
    ) -> Result<Response, NoAnswer> {
        self.ask_while_moving(request, patience, patience).await
    }

    /// Like [`Connection::ask`], but waits up to `longest` while a large frame is making progress. Another attempt would start over.
    pub(crate) async fn ask_while_moving(
        &self,
        request: &Request,
        patience: Duration,
        longest: Duration,
    ) -> Result<Response, NoAnswer> {
        if !self.knows(request.needs()) {
            let error = RequestError::OldNode { node: self.node.to_string() };
            return Ok(Response::Error { error });
        }
        if let Some(error) = too_large(request) {
            return Ok(Response::Error { error });
        }
        let begun = Instant::now();
        let place = timeout(patience, self.places.acquire()).await;
        let _place = place.ok().and_then(Result::ok).ok_or(NoAnswer::NotSent)?;
        let mut slot = self.pending.register().ok_or(NoAnswer::NotSent)?;
        let mut frame = Vec::with_capacity(estimated_bytes(request));
        write_message(&mut frame, CLIENT_FRAME_BYTES, slot.id(), request)
            .map_err(NoAnswer::TooLong)?;
        let left = patience.saturating_sub(begun.elapsed());
        match timeout(left, self.frames.send(frame)).await {
            Ok(Ok(())) => slot.is_sent = true,
            Ok(Err(_)) | Err(_) => return Err(NoAnswer::NotSent),
        }
        let left = patience.saturating_sub(begun.elapsed());
        let mut answered = timeout(left, slot.answer()).await;
        while answered.is_err()
            && begun.elapsed() < longest
            && self.link_may_delay(begun, limits::SILENCE)
        {
            let extension = limits::SILENCE.min(longest.saturating_sub(begun.elapsed()));
            answered = timeout(extension, slot.answer()).await;
        }
        match answered {
            Ok(Some(response)) => {
                self.pending.progress().note_answer(begun, Instant::now());
                Ok(response)
            }
            Ok(None) => Err(NoAnswer::Lost),
            Err(_) if left < limits::SILENCE || !slot.received_nothing() => Err(NoAnswer::TimedOut),
            // If the process was starved of CPU, the response may have arrived without being read yet.
            Err(_) => match timeout(limits::LAST_LOOK, slot.answer()).await {
                Ok(Some(response)) => Ok(response),
                Ok(None) => Err(NoAnswer::Lost),
                Err(_) if slot.received_nothing() && !self.is_moving(limits::SILENCE) => {
                    Err(NoAnswer::Silent)
                }
                Err(_) => Err(NoAnswer::TimedOut),
            },
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Checks item limits locally, because a node cannot report `TooLarge` for a list that is too long to decode.
fn too_large(request: &Request) -> Option<RequestError> {
    let (what, size, limit) = match request {
        Request::InSession { request, .. } => return too_large(request),
        Request::BatchPut(batch) => (LimitKind::Batch, batch.items.len(), BATCH_ITEMS),
        Request::BatchGet(batch) => (LimitKind::Batch, batch.keys.len(), BATCH_ITEMS),
        Request::Update(update) => {
            (LimitKind::Items, longest_list(&update.change), OPERATION_ITEMS)
        }
        _ => return None,
    };
    (size > limit).then_some(RequestError::TooLarge {
        what,
        size: size as u64,
        limit: limit as u64,
    })
}

fn longest_list(change: &Operation) -> usize {
    match change {
        Operation::Add { elements } | Operation::Remove { elements } => elements.len(),
        Operation::Fields { changes } => {
            changes.iter().map(|field| longest_list(&field.change)).fold(changes.len(), usize::max)
        }
        _ => 0,
    }
}

/// A generous estimate of the frame length, so that the buffer is allocated only once.
fn estimated_bytes(request: &Request) -> usize {
    const HEADS: usize = 128;
    let key =
        request.key().map_or(0, |(bucket, key)| bucket.as_bytes().len() + key.as_bytes().len());
    match request {
        Request::InSession { session, request } => {
            session.as_bytes().len() + estimated_bytes(request)
        }
        Request::Put(put) => HEADS + key + put.value.len(),
        Request::Update(update) => HEADS + key + update.change.bytes(),
        Request::PutPiece(piece) => 4 * HEADS + key + piece.bytes.len(),
        Request::PutFragment(fragment) => 4 * HEADS + key + fragment.bytes.len(),
        _ => HEADS + key,
    }
}

const GREETING_ID: u64 = 0;

/// Sends the hello and checks the welcome. The decoder may already hold bytes that came after it.
async fn greet(
    stream: &mut Stream,
    hello: Hello,
    expected: &Expected,
) -> Result<(Welcome, FrameDecoder), ConnectError> {
    let mut frame = Vec::new();
    write_message(&mut frame, CLIENT_FRAME_BYTES, GREETING_ID, &Greeting::Hello(hello))
        .map_err(|_| ConnectError::NotFrames)?;
    let mut decoder = FrameDecoder::new(CLIENT_FRAME_BYTES);
    let sent = match stream.writer.write_all(&frame).await {
        Ok(()) => stream.writer.flush().await,
        failed => failed,
    };
    if let Err(error) = sent {
        // The node may have sent the reason before it closed the connection.
        let last = stream.reader.read_buf(decoder.buffer()).await.err();
        return Err(broken(last.unwrap_or(error)));
    }
    let body = loop {
        if let Some(body) = decoder.next_frame().map_err(|_| ConnectError::NotFrames)? {
            break body;
        }
        if stream.reader.read_buf(decoder.buffer()).await.map_err(broken)? == 0 {
            return Err(ConnectError::Greeting(io::ErrorKind::UnexpectedEof));
        }
    };
    let (_, greeting) =
        read_message(body).map_err(|bad| ConnectError::NotOurProtocol(bad.error))?;
    let welcome = check(greeting, expected)?;
    Ok((welcome, decoder))
}

fn broken(error: io::Error) -> ConnectError {
    certificate::in_io(&error).unwrap_or(ConnectError::Greeting(error.kind()))
}

fn check(greeting: Greeting, expected: &Expected) -> Result<Welcome, ConnectError> {
    let welcome = match greeting {
        Greeting::Welcome(welcome) => welcome,
        Greeting::Refused { error } => return Err(ConnectError::Refused(error)),
        Greeting::Hello(_) => return Err(ConnectError::NotOurProtocol(DecodeError::UnknownTag(1))),
    };
    if welcome.protocol != PROTOCOL_VERSION {
        let (min, max) = (welcome.protocol, welcome.protocol);
        return Err(ConnectError::Refused(RequestError::UnsupportedVersion { min, max }));
    }
    if expected.node.is_some_and(|node| node != welcome.node) {
        return Err(ConnectError::WrongNode(welcome.node));
    }
    if expected.cluster.as_deref().is_some_and(|cluster| cluster != welcome.cluster_name) {
        return Err(ConnectError::WrongCluster(welcome.cluster_name.into()));
    }
    Ok(welcome)
}

/// Slots for answers, by request id. Closed permanently when the connection ends.
#[derive(Debug, Default)]
struct Pending {
    table: Mutex<Table>,
    /// See [`Connection::reads`].
    reads: AtomicU64,
    progress: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Table {
    last_id: u64,
    closed: bool,
    slots: BTreeMap<u64, oneshot::Sender<Response>>,
    given_up: Option<GivenUp>,
}

/// The first request since a read that was given up without having received a byte.
#[derive(Debug, Clone, Copy)]
struct GivenUp {
    at: Instant,
    /// [`Connection::reads`] at that time.
    reads: u64,
}

/// Receives one response. If the slot is dropped first, the response is discarded.
#[derive(Debug)]
struct Slot {
    id: u64,
    /// [`Connection::reads`] when the request began.
    reads_before: u64,
    is_sent: bool,
    answer: oneshot::Receiver<Response>,
    pending: Arc<Pending>,
}

impl Pending {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A slot with a fresh id; `None` when the connection is closed.
    fn register(self: &Arc<Pending>) -> Option<Slot> {
        let mut table = self.table();
        if table.closed {
            return None;
        }
        table.last_id += 1;
        let id = table.last_id;
        let (sender, answer) = oneshot::channel();
        table.slots.insert(id, sender);
        let reads_before = self.reads();
        Some(Slot { id, reads_before, is_sent: false, answer, pending: Arc::clone(self) })
    }

    fn count_read(&self) {
        self.reads.fetch_add(1, Ordering::Relaxed);
    }

    fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Fills the slot of a request. A missing slot is not an error: the request may have timed out.
    fn fill(&self, id: u64, response: Response) {
        let slot = self.table().slots.remove(&id);
        if let Some(slot) = slot {
            // The request may have just timed out.
            let _ = slot.send(response);
        }
    }

    /// Drops all slots: their requests fail as lost.
    fn close(&self) {
        let mut table = self.table();
        table.closed = true;
        table.slots.clear();
    }

    fn is_closed(&self) -> bool {
        self.table().closed
    }
}

impl Slot {
    fn id(&self) -> u64 {
        self.id
    }

    /// The answer; `None` when the connection was lost.
    async fn answer(&mut self) -> Option<Response> {
        (&mut self.answer).await.ok()
    }

    /// Whether no byte has come over the connection since the request began.
    fn received_nothing(&self) -> bool {
        self.pending.reads() == self.reads_before
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let (mut table, reads) = (self.pending.table(), self.reads_before);
        table.slots.remove(&self.id);
        let is_first = table.given_up.is_none_or(|earlier| earlier.reads != reads);
        if self.is_sent && self.received_nothing() && is_first {
            table.given_up = Some(GivenUp { at: Instant::now(), reads });
        }
    }
}

/// Fails all pending requests when the reading or writing task ends or is cancelled.
struct ClosesOnDrop(Arc<Pending>);

impl Drop for ClosesOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Writes frames until the connection is dropped or the stream breaks. Queued frames are batched into one write.
async fn write(
    mut writer: Box<dyn AsyncWrite + Send + Unpin>,
    mut queue: mpsc::Receiver<Vec<u8>>,
    pending: Arc<Pending>,
) {
    let _closes = ClosesOnDrop(Arc::clone(&pending));
    while let Some(mut batch) = queue.recv().await {
        while batch.len() < limits::WRITE_BATCH_BYTES {
            let Ok(frame) = queue.try_recv() else { break };
            batch.extend_from_slice(&frame);
        }
        let written = match batch.len() < limits::LARGE_FRAME_BYTES {
            true => writer.write_all(&batch).await,
            false => write_large(&mut writer, &batch, &pending).await,
        };
        if written.is_err() || writer.flush().await.is_err() {
            return;
        }
    }
    // The connection was dropped. A failed shutdown changes nothing.
    let _ = writer.shutdown().await;
}

/// Like `write_all`, but records the progress.
async fn write_large(
    writer: &mut (impl AsyncWrite + Unpin),
    mut bytes: &[u8],
    pending: &Pending,
) -> io::Result<()> {
    while !bytes.is_empty() {
        let mut blocked_at = None;
        let writing = poll_fn(|context| {
            let polled = Pin::new(&mut *writer).poll_write(context, bytes);
            if polled.is_pending() {
                blocked_at.get_or_insert_with(Instant::now);
            }
            polled
        });
        let written = writing.await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        // A write that did not have to wait has only filled the buffer. That also works while the node hangs.
        if let Some(blocked_at) = blocked_at {
            pending.progress().note(blocked_at, Instant::now());
        }
        bytes = &bytes[written..];
    }
    Ok(())
}

/// Reads frames until the stream ends or is malformed.
async fn read(
    mut reader: Box<dyn AsyncRead + Send + Unpin>,
    mut decoder: FrameDecoder,
    pending: Arc<Pending>,
) {
    let _closes = ClosesOnDrop(Arc::clone(&pending));
    loop {
        loop {
            match decoder.next_frame() {
                Ok(Some(body)) => deliver(&pending, body),
                Ok(None) => break,
                Err(error) => {
                    tracing::warn!(%error, "a node sent an oversized frame; closing the connection");
                    return;
                }
            }
        }
        // Room for many answers at once. Frames are slices of this buffer, so a new one is allocated when it is used up.
        let missing = decoder.missing();
        let buffer = decoder.buffer();
        let needed = if missing > 0 { missing } else { limits::READ_BYTES / 8 };
        if buffer.capacity() - buffer.len() < needed {
            buffer.reserve(limits::READ_BYTES.max(missing));
        }
        let is_large = buffer.len() + missing >= limits::LARGE_FRAME_BYTES;
        let began = is_large.then(Instant::now);
        match reader.read_buf(buffer).await {
            Ok(0) | Err(_) => return,
            Ok(_) => pending.count_read(),
        }
        if let Some(began) = began {
            pending.progress().note(began, Instant::now());
        }
    }
}

/// An undecodable response fails only its own request, since the framing is intact. A write is then in doubt.
fn deliver(pending: &Pending, body: Bytes) {
    match read_message::<Response>(body) {
        Ok((id, response)) => pending.fill(id, response),
        Err(bad) => {
            tracing::warn!(error = %bad.error, "a node sent an answer that does not decode");
            if let Some(id) = bad.request_id {
                pending.fill(id, Response::Error { error: RequestError::Other(0) });
            }
        }
    }
}
