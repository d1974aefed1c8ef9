//! One client connection after its handshake, over any bidirectional byte stream.
//!
//! Each request is admitted or refused as soon as it is read, so refusals overtake the replies to admitted requests. Reading stops while
//! the client has too many unread replies.
//!
//! **Large frames** reserve memory when their four-byte length arrives. Without memory, the bytes are discarded as they arrive, and the
//! request id at the start of the frame gets an overload error. A frame must arrive within a timeout, so a slow sender cannot hold memory.
//! Large reads and writes yield regularly to the thread's other tasks.
//!
//! **Accounts.** Small requests are limited by number. Large requests count towards a byte quota shared by all clients until they are
//! answered, and large replies until they are written.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use bytes::{Buf, Bytes, BytesMut};
use kvorum_protocol::Request;
use kvorum_protocol::codec::DecodeError;
use kvorum_protocol::frame::{
    BadMessage, FrameDecoder, FrameError, announce_last_field, read_message, read_request_id,
    write_message,
};
use kvorum_protocol::limits::{CLIENT_FRAME_BYTES, HELLO_BYTES};
use kvorum_protocol::message::hello::{Features, Greeting, PROTOCOL_VERSION, Welcome, negotiate};
use kvorum_protocol::message::{
    AccessRefusal, ArgumentKind, LimitKind, RangeDone, RequestError, Response, UnverifiedRange,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::{spawn_local, yield_now};
use tokio::time::{Instant, timeout, timeout_at};

use crate::access::Caller;
use crate::limits::RETRY_AFTER_MS;
use crate::runtime::admission::{Refused, Ticket};
use crate::runtime::admission::{Tenant, weight};
use crate::runtime::audit::Origin;
use crate::runtime::clock::Clock;
use crate::runtime::limits;
use crate::runtime::listener::shared::{ClientEvent, ClientNumber, ClientPort};
use crate::runtime::net::handshakes::{HandshakeSlot, Late};
use crate::runtime::net::outgoing::Outgoing;
use crate::runtime::net::quota::Source;
use crate::runtime::net::quota::{Quota, Taken};

/// Protocol versions that this node speaks with clients.
const VERSIONS: std::ops::RangeInclusive<u16> = PROTOCOL_VERSION..=PROTOCOL_VERSION;

/// Why the node closed a client's connection.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConversationError {
    /// The connection failed.
    #[error("{0}")]
    Connection(#[from] io::Error),
    /// No greeting in time.
    #[error("{0}")]
    Late(#[from] Late),
    /// The connection limit of the node, or of this source, is reached.
    #[error("too many client connections")]
    NoPlace,
    /// The first frame was not a greeting, or had no supported protocol version.
    #[error("the greeting was refused")]
    Greeting,
    /// Authentication failed.
    #[error("authentication failed: {0}")]
    NotLetIn(AccessRefusal),
    /// A frame is too long or truncated, or its request id is missing or in use.
    #[error("a frame cannot be decoded")]
    Frame,
    /// A partly received frame timed out.
    #[error("a frame did not arrive within {0:?}", limits::FRAME_WITHIN)]
    SlowFrame,
    /// The node stops, or the client does not read.
    #[error("the node is stopping, or the client does not read")]
    Stopping,
}

/// Serves one client until it disconnects. The handshake slot is released after the greeting.
pub(crate) async fn serve<R, W>(
    port: Rc<ClientPort>,
    origin: Origin,
    mut slot: HandshakeSlot,
    reader: R,
    mut writer: W,
) -> Result<(), ConversationError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin + 'static,
{
    let mut intake = Intake::new(reader, port.clock);
    let source = Source::of(origin.address.ip());
    let greeting = greet(&port, &origin, &mut intake, &mut writer);
    let (_place, caller, features) = slot.until(greeting).await??;
    drop(slot);
    let client = port.next_number();
    // No limit is needed here: reading stops while the buffer is large, and `push_answer` bounds the remaining replies.
    let outgoing = Rc::new(Outgoing::new(usize::MAX));
    let (account, tenant) = (port.account(source, features), port.tenant(caller, source));
    intake.account_to(account.clone());
    let mut writing = spawn_local(write(writer, outgoing.clone(), account.clone()));
    let opened = ClientEvent::Opened {
        client,
        caller,
        origin,
        outgoing: outgoing.clone(),
        account: account.clone(),
    };
    port.events.send(opened).await.map_err(|_| ConversationError::Stopping)?;
    let conversation =
        Conversation { port: &port, client, outgoing: &outgoing, account: &account, tenant };
    let ended = tokio::select! {
        ended = conversation.read(&mut intake) => ended,
        // Without a writer, no further request could be answered.
        _ = &mut writing => Err(ConversationError::Stopping),
    };
    outgoing.close();
    if ended.is_ok() {
        // The client has finished sending, but may still be reading.
        let _ = timeout(limits::WRITE_OUT_WITHIN, writing).await;
    }
    // This fails only if the driver is gone.
    let _ = port.events.send(ClientEvent::Gone { client }).await;
    ended
}

/// Exchanges greetings. Returns the client's connection permit, identity and features.
async fn greet<R, W>(
    port: &ClientPort,
    origin: &Origin,
    intake: &mut Intake<R>,
    writer: &mut W,
) -> Result<(Taken, Caller, Features), ConversationError>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    let Arrived::Frame { frame, .. } = intake.next().await? else {
        return Err(ConversationError::Greeting);
    };
    let welcomed = welcome(port, origin, frame).await;
    let (answer, outcome) = match (welcomed, port.place(Source::of(origin.address.ip()))) {
        (Ok((caller, welcome)), Some(place)) => {
            let features = welcome.features;
            (Greeting::Welcome(welcome), Ok((place, caller, features)))
        }
        (Ok(_), None) => {
            let retry_after_ms = limits::PLACE_RETRY_AFTER_MS;
            let error = RequestError::Overloaded { retry_after_ms };
            (Greeting::Refused { error }, Err(ConversationError::NoPlace))
        }
        (Err(error), _) => {
            let outcome = match error {
                RequestError::Unauthenticated { reason } => ConversationError::NotLetIn(reason),
                _ => ConversationError::Greeting,
            };
            (Greeting::Refused { error }, Err(outcome))
        }
    };
    let mut out = Vec::new();
    write_message(&mut out, CLIENT_FRAME_BYTES, 0, &answer)
        .map_err(|_| ConversationError::Greeting)?;
    writer.write_all(&out).await?;
    writer.flush().await?;
    if outcome.is_err() {
        // Lets the refusal arrive before the connection ends.
        writer.shutdown().await?;
    }
    outcome
}

/// Negotiates the version and authenticates the client.
async fn welcome(
    port: &ClientPort,
    origin: &Origin,
    frame: Bytes,
) -> Result<(Caller, Welcome), RequestError> {
    let Ok((_, Greeting::Hello(hello))) = read_message::<Greeting>(frame) else {
        return Err(RequestError::InvalidArgument { argument: ArgumentKind::Malformed });
    };
    let (protocol, features) = negotiate(&hello, VERSIONS, Features::KNOWN).map_err(|_| {
        RequestError::UnsupportedVersion { min: *VERSIONS.start(), max: *VERSIONS.end() }
    })?;
    let caller = port.caller(origin.shown, &hello.auth).await.inspect_err(|error| {
        if matches!(error, RequestError::Unauthenticated { .. }) {
            origin.log_refused(hello.auth.token().ok().map(|token| token.id()), error);
        }
    })?;
    let cluster_name = port.cluster.clone();
    let members = port.members.borrow().keys().copied().collect();
    Ok((caller, Welcome { protocol, features, node: port.me, cluster_name, members }))
}

pub(super) fn log_end(address: SocketAddr, error: &ConversationError) {
    tracing::debug!(%address, %error, "a client's connection ended");
}

/// A conversation after its greeting.
struct Conversation<'a> {
    port: &'a ClientPort,
    client: ClientNumber,
    outgoing: &'a Outgoing,
    account: &'a Account,
    tenant: Rc<Tenant>,
}

impl Conversation<'_> {
    async fn read<R: AsyncRead + Unpin>(
        &self,
        intake: &mut Intake<R>,
    ) -> Result<(), ConversationError> {
        loop {
            self.outgoing.pending_below(limits::UNREAD_FREE_BYTES).await;
            match intake.next().await? {
                Arrived::End => return Ok(()),
                Arrived::Frame { frame, room, arrived_ns } => {
                    self.take(frame, room, arrived_ns).await?;
                }
                Arrived::NoRoom(None) => return Err(ConversationError::Frame),
                Arrived::NoRoom(Some(request_id)) => {
                    self.refuse(request_id, Response::Error { error: overloaded() }).await;
                }
            }
        }
    }

    async fn take(
        &self,
        frame: Bytes,
        room: Option<Taken>,
        arrived_ns: u64,
    ) -> Result<(), ConversationError> {
        let (request_id, request) = match read_message::<Request>(frame) {
            Ok(read) => read,
            Err(BadMessage { request_id: Some(request_id), error }) => {
                let error = not_understood(error);
                self.refuse(request_id, Response::Error { error }).await;
                return Ok(());
            }
            Err(BadMessage { request_id: None, .. }) => return Err(ConversationError::Frame),
        };
        match self.admit(&request, arrived_ns) {
            Ok(ticket) => {
                self.account.began(request_id, room).map_err(|_| ConversationError::Frame)?;
                let client = self.client;
                let asked =
                    ClientEvent::Request { client, request_id, request, arrived_ns, ticket };
                self.port.events.send(asked).await.map_err(|_| ConversationError::Stopping)
            }
            Err(Refused { retry_after_ms }) => {
                let error = request.refused(RequestError::Overloaded { retry_after_ms });
                let answer = Response::Error { error };
                self.port.meters.requests.count_result(request.kind(), &answer);
                self.refuse(request_id, answer).await;
                Ok(())
            }
        }
    }

    /// Applies admission control. Administrative requests are subject only to the connection's limit.
    fn admit(&self, request: &Request, arrived_ns: u64) -> Result<Option<Ticket>, Refused> {
        let admission = &self.port.admission;
        if !self.account.has_place() {
            return Err(admission.over_connection());
        }
        match request.options() {
            Some(_) => admission.enter(&self.tenant, weight(request), arrived_ns).map(Some),
            None => Ok(None),
        }
    }

    /// Sends a refusal, and yields regularly so that a flood of refused requests cannot starve other tasks.
    async fn refuse(&self, request_id: u64, answer: Response) {
        push_answer(self.outgoing, self.account, request_id, &answer);
        if self.port.admission.refused_enough() {
            yield_now().await;
        }
    }
}

/// Writes batches until the buffer is closed, and then shuts the stream down.
async fn write<W: AsyncWrite + Unpin>(mut writer: W, outgoing: Rc<Outgoing>, account: Rc<Account>) {
    let mut written = Ok(());
    while written.is_ok()
        && let Some(batch) = outgoing.take().await
    {
        let _owed = account.take_owed();
        let writing = async {
            let mut in_a_row = 0;
            for bytes in batch.iter().flat_map(|chunk| chunk.chunks(limits::BYTES_PER_TURN)) {
                if in_a_row >= limits::BYTES_PER_TURN {
                    in_a_row = 0;
                    yield_now().await;
                }
                in_a_row += bytes.len();
                writer.write_all(bytes).await?;
            }
            writer.flush().await
        };
        written = timeout(limits::READ_WITHIN, writing).await.unwrap_or_else(|_| {
            let unread: usize = batch.iter().map(Bytes::len).sum();
            tracing::info!(unread, "closing a client that does not read");
            Err(io::ErrorKind::TimedOut.into())
        });
    }
    // Wakes a reader that waits for the answers to be written.
    outgoing.close();
    if written.is_ok() {
        // Tells the client that nothing more comes.
        let _ = timeout(limits::READ_WITHIN, writer.shutdown()).await;
    }
    outgoing.finish();
}

/// Queues a reply. An oversized reply is replaced by an error. So is the reply to a read while too many bytes are unread, which is safe
/// because the read can be retried.
pub(crate) fn push_answer(
    outgoing: &Outgoing,
    account: &Account,
    request_id: u64,
    answer: &Response,
) {
    let write = |out: &mut Vec<u8>, answer: &Response| {
        write_message(out, CLIENT_FRAME_BYTES, request_id, answer)
    };
    let pending = outgoing.pending();
    let has_room = pending < limits::UNREAD_BYTES_PER_CLIENT;
    if let Some((head, bytes)) = split_range(request_id, answer)
        && has_room
        && account.may_owe(pending + head.len() + bytes.len())
    {
        outgoing.push_shared(&head, bytes);
        return;
    }
    let pushed = outgoing.push(|out| {
        let before = out.len();
        let written = if !tells(answer) {
            write(out, answer)
        } else if !has_room {
            write(out, &Response::Error { error: overloaded() })
        } else {
            write(out, answer).and_then(|()| match account.may_owe(pending + out.len() - before) {
                true => Ok(()),
                false => {
                    out.truncate(before);
                    write(out, &Response::Error { error: overloaded() })
                }
            })
        };
        match written {
            Ok(()) => true,
            Err(FrameError::TooLong { length, limit }) => {
                let (what, size, limit) = (LimitKind::Answer, length as u64, limit as u64);
                let error = RequestError::TooLarge { what, size, limit };
                write(out, &Response::Error { error }).is_ok()
            }
        }
    });
    if !pushed {
        tracing::debug!(request_id, "dropped a reply: the client has disconnected");
    }
}

/// The frame of a large range, as its head and the bytes that follow.
fn split_range(request_id: u64, answer: &Response) -> Option<(Vec<u8>, Bytes)> {
    let (bytes, without_bytes) = match answer {
        Response::Range(range) => {
            (&range.bytes, Response::Range(RangeDone { bytes: Bytes::new() }))
        }
        Response::UnverifiedRange(range) => {
            let emptied = UnverifiedRange { bytes: Bytes::new(), ..range.clone() };
            (&range.bytes, Response::UnverifiedRange(emptied))
        }
        _ => return None,
    };
    if bytes.len() < SHARED_BYTES_MIN {
        return None;
    }
    let mut head = Vec::new();
    let limit = CLIENT_FRAME_BYTES.checked_sub(bytes.len())?;
    write_message(&mut head, limit, request_id, &without_bytes).ok()?;
    announce_last_field(&mut head, bytes.len());
    Some((head, bytes.clone()))
}

/// A shorter range is copied into the send buffer. It may be a slice of much more memory, which the quota does not count.
const SHARED_BYTES_MIN: usize = 256 << 10;

/// Whether this is the reply to a read-only request.
fn tells(answer: &Response) -> bool {
    matches!(
        answer.bare(),
        Response::Get(_)
            | Response::Stored(_)
            | Response::Merged(_)
            | Response::BatchGet(_)
            | Response::Versions(_)
            | Response::VersionPage(_)
            | Response::Digests(_)
            | Response::State(_)
            | Response::BatchState(_)
            | Response::Recent(_)
            | Response::Range(_)
            | Response::UnverifiedRange(_)
            | Response::List(_)
            | Response::Uploads(_)
            | Response::UploadedParts(_)
            | Response::Topology(_)
            | Response::Status(_)
            | Response::Diag(_)
            | Response::Buckets(_)
    )
}

fn overloaded() -> RequestError {
    RequestError::Overloaded { retry_after_ms: RETRY_AFTER_MS }
}

fn not_understood(error: DecodeError) -> RequestError {
    let argument = match error {
        DecodeError::UnknownTag(_) => ArgumentKind::UnknownRequest,
        _ => ArgumentKind::Malformed,
    };
    RequestError::InvalidArgument { argument }
}

/// Bounds of the read buffer. It starts small, because most connections send little, and doubles when it is used up. Frames are slices of
/// it, so it is replaced, not reused.
const ROOM_BYTES_MIN: usize = 4 << 10;
const ROOM_BYTES_MAX: usize = 64 << 10;

/// A buffer is replaced when its free space falls below `room_bytes` divided by this.
const ENOUGH: usize = 16;

/// Bytes of the length in front of a frame.
const LENGTH_BYTES: usize = 4;

/// The most bytes from the start of a frame to the end of its request id.
const HEAD_BYTES: usize = 24;

pub(super) enum Arrived {
    /// A whole frame.
    Frame {
        frame: Bytes,
        /// The memory reserved for a large frame.
        room: Option<Taken>,
        /// When its last bytes were read, in monotonic nanoseconds. It may have been buffered since then.
        arrived_ns: u64,
    },
    /// A large frame was discarded for lack of memory. Holds its request id, if that could be decoded.
    NoRoom(Option<u64>),
    /// The end of the stream, between two frames.
    End,
}

/// The reading half of a client's connection.
pub(super) struct Intake<R> {
    reader: R,
    clock: Clock,
    decoder: FrameDecoder,
    /// Time of the last read, in monotonic nanoseconds.
    read_ns: u64,
    account: Option<Rc<Account>>,
    /// Size of the next read buffer.
    room_bytes: usize,
    /// The memory reserved for the large frame being received.
    room: Option<Taken>,
    /// Remaining bytes of a refused frame, to be discarded.
    skipped: usize,
    /// Deadline for the rest of a partly received frame.
    deadline: Option<Instant>,
}

impl<R: AsyncRead + Unpin> Intake<R> {
    /// Accepts only frames of a greeting's size until an [`Account`] is set.
    pub(super) fn new(reader: R, clock: Clock) -> Intake<R> {
        let decoder = FrameDecoder::new(HELLO_BYTES);
        Intake {
            reader,
            clock,
            decoder,
            read_ns: 0,
            account: None,
            room_bytes: ROOM_BYTES_MIN,
            room: None,
            skipped: 0,
            deadline: None,
        }
    }

    /// Lifts the greeting's size limit, and charges large frames to `account` from now on.
    pub(super) fn account_to(&mut self, account: Rc<Account>) {
        self.decoder.set_limit(CLIENT_FRAME_BYTES);
        self.account = Some(account);
    }

    /// Reads the next frame. Not cancel-safe: partly received data may be lost.
    pub(super) async fn next(&mut self) -> Result<Arrived, ConversationError> {
        let mut in_a_row = 0;
        loop {
            if let Some(arrived) = self.take()? {
                self.deadline = None;
                return Ok(arrived);
            }
            if in_a_row >= limits::BYTES_PER_TURN {
                in_a_row = 0;
                yield_now().await;
            }
            let count = self.fill().await?;
            in_a_row += count;
            if count == 0 {
                let is_whole = self.decoder.is_between_frames() && self.skipped == 0;
                return if is_whole { Ok(Arrived::End) } else { Err(ConversationError::Frame) };
            }
        }
    }

    /// Decodes a frame from the buffered bytes, if they are enough.
    fn take(&mut self) -> Result<Option<Arrived>, ConversationError> {
        let buffer = self.decoder.buffer();
        let thrown_away = self.skipped.min(buffer.len());
        buffer.advance(thrown_away);
        self.skipped -= thrown_away;
        if self.skipped > 0 {
            return Ok(None);
        }
        if self.room.is_none()
            && let Some(length) = announced(buffer).filter(|length| is_large(*length))
        {
            self.room = self.account.as_ref().and_then(|account| account.room_for(length));
            if self.room.is_none() {
                return Ok(self.refuse(length));
            }
        }
        let frame = self.decoder.next_frame().map_err(|_| ConversationError::Frame)?;
        let arrived_ns = self.read_ns;
        Ok(frame.map(|frame| Arrived::Frame { frame, room: self.room.take(), arrived_ns }))
    }

    /// Starts discarding a large frame, once its request id has arrived.
    fn refuse(&mut self, length: usize) -> Option<Arrived> {
        let buffer = self.decoder.buffer();
        let head = buffer.get(LENGTH_BYTES..LENGTH_BYTES + HEAD_BYTES)?;
        let request_id = read_request_id(Bytes::copy_from_slice(head));
        self.skipped = LENGTH_BYTES + length;
        Some(Arrived::NoRoom(request_id))
    }

    /// Reads into the buffer. Returns the byte count, which is 0 at the end of the stream.
    async fn fill(&mut self) -> Result<usize, ConversationError> {
        let is_between_frames = self.decoder.is_between_frames() && self.skipped == 0;
        let counted = self.room.as_ref().map(|_| self.decoder.missing());
        let buffer = self.decoder.buffer();
        if let Some(missing) = counted {
            // Reserve the whole frame at once, or it would be copied each time the buffer grows.
            buffer.reserve(missing);
        } else if buffer.capacity() - buffer.len() < self.room_bytes / ENOUGH {
            buffer.reserve(self.room_bytes);
            self.room_bytes = (self.room_bytes * 2).min(ROOM_BYTES_MAX);
        }
        let read = self.reader.read_buf(buffer);
        let count = if is_between_frames {
            self.deadline = None;
            read.await?
        } else {
            let deadline =
                *self.deadline.get_or_insert_with(|| Instant::now() + limits::FRAME_WITHIN);
            timeout_at(deadline, read).await.map_err(|_| ConversationError::SlowFrame)??
        };
        self.read_ns = self.clock.now().mono_ns;
        Ok(count)
    }
}

/// The length prefix at the start of the buffer.
fn announced(buffer: &BytesMut) -> Option<usize> {
    buffer.first_chunk::<LENGTH_BYTES>().map(|length| u32::from_be_bytes(*length) as usize)
}

/// Oversized frames are left to the decoder, which rejects them.
fn is_large(length: usize) -> bool {
    (limits::LARGE_REQUEST_BYTES + 1..=CLIENT_FRAME_BYTES).contains(&length)
}

/// One client's share of the quotas, released on drop.
pub(crate) struct Account {
    source: Source,
    /// The negotiated features.
    features: Features,
    requests: Rc<Quota>,
    unread: Rc<Quota>,
    active: Cell<usize>,
    /// Large requests in flight, by request id.
    large: RefCell<BTreeMap<u64, Taken>>,
    /// The memory reserved for queued replies.
    owed: RefCell<Option<Taken>>,
}

/// The client has reused the id of a large request that is still in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IdInUse;

impl Account {
    pub(crate) fn new(
        (source, features): (Source, Features),
        requests: Rc<Quota>,
        unread: Rc<Quota>,
    ) -> Account {
        let (active, large, owed) = Default::default();
        Account { source, features, requests, unread, active, large, owed }
    }

    /// Whether the client supports these features.
    pub(crate) fn knows(&self, features: Features) -> bool {
        self.features.contains(features)
    }

    /// Reserves memory for a large request. `None` if the quota is used up.
    pub(super) fn room_for(&self, bytes: usize) -> Option<Taken> {
        self.requests.take(self.source, bytes)
    }

    /// Whether the connection is below its in-flight limit.
    pub(super) fn has_place(&self) -> bool {
        self.active.get() < limits::REQUESTS_PER_CLIENT
    }

    /// Registers a request in flight, with its reserved memory if it is large.
    pub(super) fn began(&self, request_id: u64, room: Option<Taken>) -> Result<(), IdInUse> {
        self.active.set(self.active.get() + 1);
        let Some(room) = room else { return Ok(()) };
        let earlier = self.large.borrow_mut().insert(request_id, room);
        earlier.map_or(Ok(()), |_| Err(IdInUse))
    }

    /// Releases the slot and memory of an answered request.
    pub(crate) fn answered(&self, request_id: u64) {
        self.active.set(self.active.get().saturating_sub(1));
        let mut large = self.large.borrow_mut();
        if !large.is_empty() {
            large.remove(&request_id);
        }
    }

    /// Tries to reserve memory for a total of `bytes` unread reply bytes.
    pub(crate) fn may_owe(&self, bytes: usize) -> bool {
        if bytes <= limits::UNREAD_FREE_BYTES {
            return true;
        }
        let mut owed = self.owed.borrow_mut();
        let counted = owed.as_ref().map_or(0, Taken::amount);
        let Some(more) = self.unread.take(self.source, bytes.saturating_sub(counted)) else {
            return false;
        };
        match owed.as_mut() {
            Some(owed) => owed.join(more),
            None => *owed = Some(more),
        }
        true
    }

    /// Takes the reservation for the queued replies. The writer drops it once they are written.
    pub(super) fn take_owed(&self) -> Option<Taken> {
        self.owed.borrow_mut().take()
    }
}

#[cfg(test)]
mod intake_tests {
    use kvorum_protocol::frame::write_message;
    use kvorum_protocol::limits::HELLO_BYTES;
    use kvorum_protocol::message::{Greeting, Hello};
    use tokio::io::AsyncWriteExt;

    use super::{Arrived, Intake};
    use crate::runtime::clock::Clock;

    #[tokio::test]
    async fn a_frame_has_arrived_when_it_was_read_however_late_it_is_looked_at() {
        let (mut pipe, theirs) = tokio::io::duplex(4 << 10);
        let clock = Clock::start();
        let mut intake = Intake::new(theirs, clock);
        let mut two = Vec::new();
        for _ in 0..2 {
            let hello = Greeting::Hello(Hello::current());
            write_message(&mut two, HELLO_BYTES, 0, &hello).unwrap();
        }
        pipe.write_all(&two).await.unwrap();
        let Ok(Arrived::Frame { arrived_ns: first_ns, .. }) = intake.next().await else {
            panic!("the first one")
        };
        let looked_ns = clock.now().mono_ns;
        assert!((1..=looked_ns).contains(&first_ns));
        while clock.now().mono_ns <= looked_ns {}
        let Ok(Arrived::Frame { arrived_ns, .. }) = intake.next().await else {
            panic!("the second one")
        };
        assert_eq!(arrived_ns, first_ns, "both came together");
    }
}

#[cfg(test)]
mod account_tests {
    use std::net::IpAddr;

    use kvorum_protocol::message::Features;

    use super::{Account, IdInUse};
    use crate::runtime::limits::UNREAD_FREE_BYTES;
    use crate::runtime::net::quota::Quota;
    use crate::runtime::net::quota::Source;

    #[test]
    fn what_a_client_holds_is_counted_once_and_comes_back() {
        let (requests, unread) = (Quota::new(200), Quota::new(4 * UNREAD_FREE_BYTES));
        let source = Source::of(IpAddr::from([127, 0, 0, 1]));
        let account = Account::new((source, Features::NONE), requests.clone(), unread.clone());

        let large = |bytes| Some(account.room_for(bytes).unwrap());
        account.began(1, large(60)).unwrap();
        account.began(2, large(40)).unwrap();
        assert!(account.room_for(1).is_none());
        account.answered(1);
        assert_eq!(account.began(2, large(1)), Err(IdInUse));

        assert!(account.may_owe(UNREAD_FREE_BYTES) && unread.taken() == 0);
        assert!(account.may_owe(UNREAD_FREE_BYTES + 1));
        assert!(account.may_owe(2 * UNREAD_FREE_BYTES));
        assert!(!account.may_owe(2 * UNREAD_FREE_BYTES + 1));
        let being_written = account.take_owed();
        assert!(!account.may_owe(UNREAD_FREE_BYTES + 1), "still in memory");
        drop(being_written);
        assert!(account.may_owe(UNREAD_FREE_BYTES + 1));
        drop(account);
        assert_eq!((requests.taken(), unread.taken()), (0, 0));
    }
}
