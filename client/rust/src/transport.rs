//! Opening a byte stream to a node: QUIC, TLS over TCP, or plain TCP on loopback.
//!
//! All other modules see only the stream.

pub(crate) mod certificate;
mod names;
mod quic;

use std::net::SocketAddr;

use kvorum_protocol::AccessToken;
use kvorum_protocol::message::{Features, Hello};
use kvorum_ring::NodeId;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::endpoint::{Endpoint, Transport};
use crate::error::ConnectError;
use crate::identity::Identity;
use crate::limits;

#[cfg(test)]
pub(crate) use names::Lookup;
use names::Names;
use quic::QuicSockets;

/// An open stream in both directions.
pub(crate) struct Stream {
    pub(crate) reader: Box<dyn AsyncRead + Send + Unpin>,
    pub(crate) writer: Box<dyn AsyncWrite + Send + Unpin>,
}

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Purpose {
    /// All traffic except the data of large values.
    #[default]
    Requests,
    /// The data of large values, kept separate so that it does not block small requests.
    Bulk,
}

/// The credentials, sockets and resolver used to open streams.
#[derive(Debug, Default)]
pub(crate) struct Dialler {
    pub(crate) purpose: Purpose,
    identity: Option<Identity>,
    token: Option<AccessToken>,
    quic: QuicSockets,
    names: Names,
}

impl Dialler {
    pub(crate) fn new(
        purpose: Purpose,
        identity: Option<Identity>,
        token: Option<AccessToken>,
    ) -> Dialler {
        Dialler { purpose, identity, token, ..Dialler::default() }
    }

    /// The transports to try, in order. Bulk data prefers TCP, which uses less CPU because the kernel does the segmentation.
    pub(crate) fn transports(&self, endpoint: &Endpoint) -> Vec<Transport> {
        let mut transports = endpoint.transports().to_vec();
        // Fall back to TLS for a remote address or a TLS-only port. Without a node id, any node certified by the CA is accepted.
        if endpoint.is_bare() && self.identity.is_some() {
            transports.push(Transport::Tls);
        }
        if self.purpose == Purpose::Bulk {
            transports.sort_by_key(|transport| *transport == Transport::Quic);
        }
        transports
    }

    /// A dialler for plaintext that resolves names with `lookup`.
    #[cfg(test)]
    pub(crate) fn with_names(lookup: Lookup) -> Dialler {
        Dialler { names: Names::new(lookup), ..Dialler::default() }
    }

    /// The first message on a stream.
    pub(crate) fn hello(&self) -> Hello {
        let hello = Hello { features: Features::KNOWN, ..Hello::current() };
        match &self.token {
            Some(token) => hello.with_token(token),
            None => hello,
        }
    }

    /// Closes all QUIC connections. TCP needs no such call, because the kernel closes sockets at exit.
    pub(crate) async fn close(&self) {
        self.quic.close().await;
    }

    pub(crate) async fn addresses(
        &self,
        endpoint: &Endpoint,
    ) -> Result<Vec<SocketAddr>, ConnectError> {
        let hosts = self.names.addresses(&endpoint.host).await?;
        Ok(hosts.into_iter().map(|host| SocketAddr::new(host, endpoint.port)).collect())
    }

    /// Opens a stream over `transport` to one of the endpoint's addresses.
    pub(crate) async fn open(
        &self,
        endpoint: &Endpoint,
        transport: Transport,
        address: SocketAddr,
    ) -> Result<Stream, ConnectError> {
        if transport == Transport::Plain {
            if !address.ip().is_loopback() {
                return Err(ConnectError::PlaintextBeyondLoopback);
            }
            let (reader, writer) = connect(address).await?.into_split();
            return Ok(Stream { reader: Box::new(reader), writer: Box::new(writer) });
        }
        let identity = self.identity.as_ref().ok_or(ConnectError::IdentityNeeded)?;
        let (identity, name) = match endpoint.node {
            Some(node) => (identity.clone(), node.dns_name()),
            None => (identity.for_any_node(), NodeId(0).dns_name()),
        };
        if transport == Transport::Quic {
            return self.quic.open(address, &name, &identity).await;
        }
        let name = ServerName::try_from(name).map_err(|_| ConnectError::NodeIdNeeded)?;
        let socket = BufReader::with_capacity(limits::TLS_READ_BYTES, connect(address).await?);
        let tls = TlsConnector::from(identity.tls()).connect(name, socket);
        let stream = tls.await.map_err(|error| {
            certificate::in_io(&error)
                .unwrap_or_else(|| ConnectError::Tls(error.to_string().into()))
        })?;
        let (reader, writer) = tokio::io::split(stream);
        Ok(Stream { reader: Box::new(reader), writer: Box::new(writer) })
    }
}

async fn connect(address: SocketAddr) -> Result<TcpStream, ConnectError> {
    let stream =
        TcpStream::connect(address).await.map_err(|error| ConnectError::Tcp(error.kind()))?;
    // Frames are written whole, so Nagle's algorithm would only add latency.
    stream.set_nodelay(true).map_err(|error| ConnectError::Tcp(error.kind()))?;
    let interval = limits::TCP_KEEP_ALIVE;
    let probes = TcpKeepalive::new().with_time(interval).with_interval(interval);
    let socket = SockRef::from(&stream);
    socket.set_tcp_keepalive(&probes).map_err(|error| ConnectError::Tcp(error.kind()))?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn a_tcp_connection_is_kept_alive() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let stream = super::connect(listener.local_addr().expect("its address")).await;
        assert!(SockRef::from(&stream.expect("it listens")).keepalive().expect("an option"));
    }
}
