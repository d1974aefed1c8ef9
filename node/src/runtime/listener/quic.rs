//! Clients over QUIC: a connection carries one conversation, on its one stream.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use quinn::{Connection, Endpoint, Incoming, SendStream, StoppedError, VarInt};
use tokio::io::AsyncWrite;
use tokio::task::spawn_local;

use crate::access::Shown;
use crate::runtime::audit::{Origin, log_refused_certificate};
use crate::runtime::listener::conversation;
use crate::runtime::listener::shared::Revocable;
use crate::runtime::listener::shared::{ClientEvent, ClientPort};
use crate::runtime::net::handshakes::HandshakeSlot;
use crate::runtime::net::transport;
use crate::runtime::peers::verified_chain;
use crate::runtime::tls::Current;
use crate::runtime::tls::rejections::{PortKind, Who};

/// The close code of client connections. It is part of the protocol and must not change.
const REFUSED: VarInt = VarInt::from_u32(1);

/// The accept loop for QUIC clients. The endpoint closes on the first socket error, which is reported to the driver.
pub(crate) async fn accept_quic(endpoint: Endpoint, current: Current, port: Rc<ClientPort>) {
    while let Some((incoming, slot)) = port.handshakes.accept_quic(&endpoint).await {
        spawn_local(serve(incoming, slot, current.clone(), port.clone()));
    }
    // The driver may have ended, too.
    let _ = port.events.send(ClientEvent::Deaf).await;
}

async fn serve(
    incoming: Incoming,
    mut slot: HandshakeSlot,
    current: Current,
    port: Rc<ClientPort>,
) {
    let address = transport::unmapped(incoming.remote_address());
    let connection = match slot.until(async { incoming.await }).await {
        Ok(Ok(connection)) => connection,
        Ok(Err(error))
            if port.rejections.in_quic(PortKind::Clients, Who::Unknown(address), &error) =>
        {
            return log_refused_certificate(address, &error);
        }
        Ok(Err(error)) => return tracing::info!(%address, %error, "a client's handshake failed"),
        Err(error) => return tracing::debug!(%address, %error, "a client's handshake expired"),
    };
    match port.shown(&verified_chain(&connection)) {
        Ok(shown) => converse(&connection, (address, shown), slot, &current, port).await,
        Err(error) => log_refused_certificate(address, &error),
    }
    connection.close(REFUSED, b"");
}

async fn converse(
    connection: &Connection,
    (address, shown): (SocketAddr, Shown),
    mut slot: HandshakeSlot,
    current: &Current,
    port: Rc<ClientPort>,
) {
    let Ok(Ok((writer, reader))) = slot.until(connection.accept_bi()).await else {
        return;
    };
    let writer = Answers { stream: writer, taken: None };
    let chain = verified_chain(connection);
    let reader = Revocable::new(reader, current, &chain);
    let origin = Origin::new(address, shown, &chain);
    let ended = conversation::serve(port, origin, slot, reader, writer).await;
    if let Err(error) = ended {
        conversation::log_end(address, &error);
    }
}

/// The sending half of a client's stream. Closing a connection discards unacknowledged data, so shutdown waits for the acknowledgement.
struct Answers {
    stream: SendStream,
    taken: Option<Taken>,
}

type Taken = Pin<Box<dyn Future<Output = Result<Option<VarInt>, StoppedError>>>>;

impl AsyncWrite for Answers {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.stream), context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.stream), context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Answers { stream, taken } = &mut *self;
        let taken = taken.get_or_insert_with(|| {
            // It fails only when it has been finished before.
            let _ = stream.finish();
            Box::pin(stream.stopped())
        });
        // If the client has disconnected or stopped the stream, there is nothing left to wait for.
        taken.as_mut().poll(context).map(|_| Ok(()))
    }
}
