//! Clients over TCP.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use rustls::ServerConnection;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;
use tokio::time::sleep;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::access::Shown;
use crate::runtime::audit::{Origin, log_refused_certificate};
use crate::runtime::limits;
use crate::runtime::listener::conversation;
use crate::runtime::listener::shared::ClientPort;
use crate::runtime::listener::shared::Revocable;
use crate::runtime::net::handshakes::HandshakeSlot;
use crate::runtime::net::transport;
use crate::runtime::tls::Current;
use crate::runtime::tls::rejections::{PortKind, Who};

/// Pause after a failed accept, usually for lack of file descriptors, so that the loop does not spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How TCP connections are secured.
#[derive(Clone)]
pub(crate) enum TcpSecurity {
    /// TLS with an optional client certificate.
    Tls(Current),
    /// No TLS. The settings allow this only on 127.0.0.1, and `serve` also checks the client's address.
    Plaintext,
}

/// Accepts clients for as long as the task runs.
pub(crate) async fn accept_tcp(listener: TcpListener, security: TcpSecurity, port: Rc<ClientPort>) {
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                let address = transport::unmapped(address);
                let slot = port.handshakes.enter(address.ip());
                spawn_local(serve(stream, address, slot, security.clone(), port.clone()));
                port.handshakes.pace().await;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a client");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(
    stream: TcpStream,
    address: SocketAddr,
    mut slot: HandshakeSlot,
    security: TcpSecurity,
    port: Rc<ClientPort>,
) {
    if prepare(&stream).is_err() {
        return;
    }
    let ended = match security {
        TcpSecurity::Tls(current) => {
            let config = current.borrow().clients_tcp.clone();
            let handshake = handshake(stream, address, config, &port);
            let Ok(Some((stream, shown))) = slot.until(handshake).await else {
                return;
            };
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            let (reader, writer) = tokio::io::split(stream);
            let reader = Revocable::new(reader, &current, &chain);
            let origin = Origin::new(address, shown, &chain);
            conversation::serve(port.clone(), origin, slot, reader, writer).await
        }
        TcpSecurity::Plaintext if address.ip().is_loopback() => {
            let (reader, writer) = stream.into_split();
            let origin = Origin::new(address, Shown::Development, &[]);
            conversation::serve(port.clone(), origin, slot, reader, writer).await
        }
        TcpSecurity::Plaintext => {
            return tracing::warn!(%address, "plaintext from another machine: closing");
        }
    };
    if let Err(error) = ended {
        conversation::log_end(address, &error);
    }
}

fn prepare(stream: &TcpStream) -> io::Result<()> {
    // Answers are written in whole batches; waiting for more would only delay them.
    stream.set_nodelay(true)?;
    // Without keepalive, a dead client would hold its connection permit for ever.
    let probes = TcpKeepalive::new()
        .with_time(limits::CLIENT_PROBED_AFTER)
        .with_interval(limits::CLIENT_PROBED_EVERY);
    SockRef::from(stream).set_tcp_keepalive(&probes)
}

async fn handshake(
    stream: TcpStream,
    address: SocketAddr,
    config: Arc<rustls::ServerConfig>,
    port: &ClientPort,
) -> Option<(TlsStream<TcpStream>, Shown)> {
    let raise_limit =
        |tls: &mut ServerConnection| tls.set_buffer_limit(Some(limits::TLS_WRITE_BYTES));
    let stream = match TlsAcceptor::from(config).accept_with(stream, raise_limit).await {
        Ok(stream) => stream,
        Err(error) => {
            if port.rejections.in_io(PortKind::Clients, Who::Unknown(address), &error) {
                log_refused_certificate(address, &error);
            } else {
                tracing::info!(%address, %error, "a client's handshake failed");
            }
            return None;
        }
    };
    let shown = port.shown(stream.get_ref().1.peer_certificates().unwrap_or_default());
    shown
        .map(|shown| (stream, shown))
        .map_err(|error| log_refused_certificate(address, &error))
        .ok()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use socket2::SockRef;
    use tokio::net::{TcpListener, TcpStream};

    use super::prepare;

    #[tokio::test]
    async fn a_client_that_vanishes_is_noticed() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        prepare(&stream).unwrap();
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }
}
