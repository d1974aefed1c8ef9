//! State shared by all client connections, and the events that they send to the driver.
//!
//! When a client's certificate is revoked, reads from its connection fail, which ends the connection.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use kvorum_protocol::message::Features;
use kvorum_protocol::{Request, RequestError, ShownToken};
use kvorum_ring::NodeId;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::access::{AccessTokens, Caller, Shown, check_at_uncertain_time};
use crate::identity::{NameError, PeerName};
use crate::runtime::admission::{Admission, Ticket};
use crate::runtime::admission::{Tenant, TenantId};
use crate::runtime::audit::Origin;
use crate::runtime::clock::{Clock, ClockOff, Offsets};
use crate::runtime::limits;
use crate::runtime::listener::conversation::Account;
use crate::runtime::metrics::Meters;
use crate::runtime::net::handshakes::Handshakes;
use crate::runtime::net::outgoing::Outgoing;
use crate::runtime::net::quota::Source;
use crate::runtime::net::quota::{Quota, Taken};
use crate::runtime::peers::Members;
use crate::runtime::tls::rejections::Rejections;
use crate::runtime::tls::{Current, until_revoked};

/// A client's connection. Numbers are not reused within a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ClientNumber(pub(crate) u64);

pub(crate) enum ClientEvent {
    /// A client has completed its greeting.
    Opened {
        client: ClientNumber,
        caller: Caller,
        origin: Origin,
        outgoing: Rc<Outgoing>,
        account: Rc<Account>,
    },
    /// An admitted request. Data requests carry a ticket.
    Request {
        client: ClientNumber,
        request_id: u64,
        request: Request,
        /// When the request was read, in monotonic nanoseconds.
        arrived_ns: u64,
        ticket: Option<Ticket>,
    },
    Gone {
        client: ClientNumber,
    },
    /// A client has shown a token that this node does not know. `current` is told whether a read barrier has passed.
    UnknownToken {
        current: oneshot::Sender<Result<(), RequestError>>,
    },
    /// The QUIC socket for clients has failed.
    Deaf,
}

/// The listener's handles for authentication, admission control and reaching the driver.
pub(crate) struct Guard {
    pub(crate) access: watch::Receiver<Arc<AccessTokens>>,
    pub(crate) clock: Clock,
    pub(crate) clock_off: ClockOff,
    pub(crate) events: mpsc::Sender<ClientEvent>,
    pub(crate) rejections: Rc<Rejections>,
    pub(crate) admission: Rc<Admission>,
    pub(crate) meters: Rc<Meters>,
}

impl Guard {
    pub(crate) fn new(
        access: watch::Receiver<Arc<AccessTokens>>,
        clock: Clock,
        events: mpsc::Sender<ClientEvent>,
        meters: &Rc<Meters>,
    ) -> Guard {
        let (rejections, meters) = (meters.rejections.clone(), Rc::clone(meters));
        let (clock_off, admission) = (ClockOff::default(), Admission::new());
        Guard { access, clock, clock_off, events, rejections, admission, meters }
    }
}

/// Why a certificate from our authority is not accepted on the client port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CertificateRefusal {
    /// The certificate has no recognised identity.
    #[error(transparent)]
    Name(#[from] NameError),
    /// It belongs to a node that is not a member.
    #[error("{0} is not a member of this cluster")]
    NotAMember(NodeId),
}

/// The shared state and quotas of the client port.
pub(crate) struct ClientPort {
    pub(crate) me: NodeId,
    pub(crate) cluster: String,
    pub(crate) members: watch::Receiver<Members>,
    access: watch::Receiver<Arc<AccessTokens>>,
    pub(super) clock: Clock,
    clock_off: ClockOff,
    pub(crate) events: mpsc::Sender<ClientEvent>,
    pub(crate) rejections: Rc<Rejections>,
    pub(super) admission: Rc<Admission>,
    pub(super) meters: Rc<Meters>,
    pub(super) handshakes: Rc<Handshakes>,
    places: Rc<Quota>,
    requests: Rc<Quota>,
    unread: Rc<Quota>,
    numbers: Cell<u64>,
}

impl ClientPort {
    /// `places` is the connection limit.
    pub(crate) fn new(
        places: usize,
        me: NodeId,
        cluster: String,
        members: watch::Receiver<Members>,
        guard: Guard,
    ) -> ClientPort {
        let Guard { access, clock, clock_off, events, rejections, admission, meters } = guard;
        ClientPort {
            me,
            cluster,
            members,
            access,
            clock,
            clock_off,
            events,
            rejections,
            admission,
            meters,
            handshakes: Handshakes::new(),
            places: Quota::new(places),
            requests: Quota::new(limits::REQUEST_BYTES),
            unread: Quota::new(limits::UNREAD_BYTES),
            numbers: Cell::new(0),
        }
    }

    /// A connection permit, released on drop. `None` if the limit of the node or of this source is reached.
    pub(super) fn place(&self, source: Source) -> Option<Taken> {
        self.places.take(source, 1)
    }

    pub(super) fn account(&self, source: Source, features: Features) -> Rc<Account> {
        Rc::new(Account::new((source, features), self.requests.clone(), self.unread.clone()))
    }

    /// Authenticates a client, checking token expiry against the time that most nodes share. An unknown token is refused as wrong only once
    /// a majority has confirmed that this node has all tokens.
    ///
    /// # Errors
    /// Why authentication failed, or why it cannot be decided now.
    pub(super) async fn caller(
        &self,
        shown: Shown,
        token: &ShownToken,
    ) -> Result<Caller, RequestError> {
        let is_unknown = self.access.borrow().is_unknown(token);
        if is_unknown {
            let (current, barrier) = oneshot::channel();
            let asked = self.events.send(ClientEvent::UnknownToken { current }).await;
            asked.map_err(|_| RequestError::Stopping)?;
            match timeout(limits::TOKEN_CHECK_WITHIN, barrier).await {
                Ok(Ok(confirmed)) => confirmed?,
                Ok(Err(_)) => return Err(RequestError::Stopping),
                Err(_) => return Err(RequestError::DeadlineExceeded),
            }
        }
        let Offsets { ahead_ms, doubt_ms } = self.clock_off.get();
        let now_ms = self.clock.now().wall_ms.saturating_add_signed(ahead_ms.saturating_neg());
        let access = self.access.borrow();
        check_at_uncertain_time(self.me, now_ms.saturating_sub(doubt_ms)..=now_ms, |at_ms| {
            let admitted = access.admit(shown, token, at_ms);
            admitted.map_err(|reason| RequestError::Unauthenticated { reason })
        })
    }

    /// A client's tenant, whose limits apply across all its connections.
    pub(super) fn tenant(&self, caller: Caller, source: Source) -> Rc<Tenant> {
        let limits = self.access.borrow().limits(caller);
        self.admission.tenant(TenantId::of(caller, source), limits, self.clock.now().mono_ns)
    }

    /// Classifies a verified certificate chain, which may be empty. Members are accepted as clients, because they could do more on the peer
    /// port anyway.
    ///
    /// # Errors
    /// Why the certificate is refused.
    pub(super) fn shown(
        &self,
        verified: &[CertificateDer<'_>],
    ) -> Result<Shown, CertificateRefusal> {
        if verified.is_empty() {
            return Ok(Shown::Nothing);
        }
        match PeerName::of(verified)? {
            PeerName::Node(node) if !self.members.borrow().contains_key(&node) => {
                Err(CertificateRefusal::NotAMember(node))
            }
            PeerName::Client | PeerName::Node(_) => Ok(Shown::Certificate),
            PeerName::Gateway => Ok(Shown::Gateway),
            // A scraper's certificate is valid only on admin ports. Here its owner needs a token.
            PeerName::Scraper => Ok(Shown::Nothing),
        }
    }

    pub(crate) fn next_number(&self) -> ClientNumber {
        self.numbers.set(self.numbers.get() + 1);
        ClientNumber(self.numbers.get())
    }
}

/// The reading half of a client's connection, which fails once the client's certificate is revoked.
pub(super) struct Revocable<R> {
    reader: R,
    revoked: Pin<Box<dyn Future<Output = ()>>>,
}

impl<R> Revocable<R> {
    /// `shown` is the certificate chain from the handshake, and may be empty.
    pub(super) fn new(
        reader: R,
        current: &Current,
        shown: &[CertificateDer<'static>],
    ) -> Revocable<R> {
        let revoked = until_revoked(current.clone(), shown.first().cloned());
        Revocable { reader, revoked: Box::pin(revoked) }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Revocable<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.revoked.as_mut().poll(context).is_ready() {
            let error =
                io::Error::new(io::ErrorKind::ConnectionAborted, "its certificate is revoked");
            return Poll::Ready(Err(error));
        }
        Pin::new(&mut self.reader).poll_read(context, buffer)
    }
}
