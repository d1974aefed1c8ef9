//! QUIC: one connection with one long-lived stream for each node.
//!
//! A stream for each request would cost more than the request itself. Frames carry request ids, so answers come in any order on one stream.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use socket2::SockRef;
use tokio::io::AsyncWrite;
use tokio::time::timeout;

use super::{Stream, certificate};
use crate::error::ConnectError;
use crate::identity::Identity;
use crate::limits;

/// The local UDP sockets, one for each address family, opened when first needed and shared by all connections.
#[derive(Debug, Default)]
pub(crate) struct QuicSockets {
    v4: Mutex<Option<quinn::Endpoint>>,
    v6: Mutex<Option<quinn::Endpoint>>,
}

impl QuicSockets {
    /// Opens a connection to `address` and a stream on it. The certificate must be for `name`.
    pub(super) async fn open(
        &self,
        address: SocketAddr,
        name: &str,
        identity: &Identity,
    ) -> Result<Stream, ConnectError> {
        let crypto =
            QuicClientConfig::try_from(identity.tls()).map_err(|_| ConnectError::QuicCrypto)?;
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(Arc::new(transport_profile()));
        let connecting = match self.socket(address)?.connect_with(config.clone(), address, name) {
            // A quinn endpoint stops after a socket error, or when the runtime that created it shuts down.
            Err(quinn::ConnectError::EndpointStopping) => {
                *self.slot(address) = None;
                self.socket(address)?.connect_with(config, address, name)
            }
            connecting => connecting,
        };
        let connection = connecting.map_err(|_| ConnectError::QuicCrypto)?.await.map_err(failed)?;
        let (send, receive) = connection.open_bi().await.map_err(failed)?;
        Ok(Stream {
            reader: Box::new(receive),
            writer: Box::new(Sending { send, _connection: connection }),
        })
    }

    /// Closes all connections, and waits briefly until the nodes have been told.
    pub(super) async fn close(&self) {
        for slot in [&self.v4, &self.v6] {
            let socket = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some(socket) = socket {
                socket.close(0u8.into(), b"");
                let _ = timeout(limits::GOODBYE_PATIENCE, socket.wait_idle()).await;
            }
        }
    }

    fn slot(&self, address: SocketAddr) -> MutexGuard<'_, Option<quinn::Endpoint>> {
        let slot = if address.is_ipv4() { &self.v4 } else { &self.v6 };
        slot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn socket(&self, address: SocketAddr) -> Result<quinn::Endpoint, ConnectError> {
        let mut slot = self.slot(address);
        if let Some(socket) = slot.as_ref() {
            return Ok(socket.clone());
        }
        let local: SocketAddr = match address {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        };
        let socket = bind(local).map_err(|error| ConnectError::Udp(error.kind()))?;
        *slot = Some(socket.clone());
        Ok(socket)
    }
}

fn bind(local: SocketAddr) -> io::Result<quinn::Endpoint> {
    let socket = std::net::UdpSocket::bind(local)?;
    // The kernel may grant a smaller buffer.
    let _ = SockRef::from(&socket).set_recv_buffer_size(limits::SOCKET_BUFFER_BYTES);
    let config = quinn::EndpointConfig::default();
    quinn::Endpoint::new(config, None, socket, Arc::new(quinn::TokioRuntime))
}

fn failed(error: quinn::ConnectionError) -> ConnectError {
    certificate::in_quic(&error).unwrap_or(ConnectError::Quic(error))
}

/// Transport settings for a LAN. The defaults are made for the Internet.
fn transport_profile() -> quinn::TransportConfig {
    let mut profile = quinn::TransportConfig::default();
    profile.initial_rtt(Duration::from_millis(10));
    profile.keep_alive_interval(Some(limits::KEEP_ALIVE));
    profile.max_idle_timeout(quinn::IdleTimeout::try_from(limits::IDLE_TIMEOUT).ok());
    profile.max_concurrent_uni_streams(0u8.into());
    profile.max_concurrent_bidi_streams(0u8.into());
    profile
}

/// The sending half. It keeps the connection open.
struct Sending {
    send: quinn::SendStream,
    _connection: quinn::Connection,
}

impl AsyncWrite for Sending {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.send), context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.send), context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_shutdown(Pin::new(&mut self.send), context)
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::time::Duration;

    use rcgen::{CertificateParams, KeyPair};
    use tokio::time::timeout;

    use super::QuicSockets;
    use crate::identity::Identity;

    #[tokio::test]
    async fn an_endpoint_that_has_ended_is_replaced() {
        let key = KeyPair::generate().expect("a key");
        let authority = CertificateParams::default().self_signed(&key).expect("a certificate");
        let identity = Identity::authority_only(authority.pem().as_bytes()).expect("readable");
        let silent = UdpSocket::bind("127.0.0.1:0").expect("a port");
        let address = silent.local_addr().expect("its address");
        let sockets = QuicSockets::default();
        sockets.socket(address).expect("a socket").close(0u8.into(), b"");
        let opening = sockets.open(address, "n1", &identity);
        assert!(timeout(Duration::from_millis(100), opening).await.is_err(), "it is dialled");
    }
}
