//! Sockets, and QUIC settings tuned for a local network.
//!
//! `[::]` also accepts IPv4 where the system allows, so a dual-stack node answers at all its addresses. Without IPv6 it falls back to
//! `0.0.0.0`.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{NoInitialCipherSuite, QuicClientConfig, QuicServerConfig};
use quinn::{AckFrequencyConfig, Endpoint, EndpointConfig, TokioRuntime, TransportConfig, VarInt};
use rustix::io::Errno;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::TcpListener;

use crate::runtime::error::{Listener, RunError};
use crate::runtime::limits;

/// Upper bound for path MTU discovery between nodes. With jumbo frames, a large value costs a third less CPU time. Ten packets are passed
/// to the kernel at once and must total less than 64 KiB, or the connection stalls.
const PEER_PACKET_BYTES: u16 = 6_500;

/// TCP connections that the kernel keeps until they are accepted.
const BACKLOG: i32 = 1_024;

/// Transport settings for peer connections: a local network, few long-lived streams, small messages.
pub(crate) fn peer_transport() -> Arc<TransportConfig> {
    between_nodes(limits::IDLE_TIMEOUT)
}

/// Transport settings for bulk connections, which must survive a busy thread at either end.
pub(crate) fn bulk_transport() -> Arc<TransportConfig> {
    between_nodes(limits::BULK_IDLE_TIMEOUT)
}

fn between_nodes(idle: Duration) -> Arc<TransportConfig> {
    let mut transport = TransportConfig::default();
    // Makes the first retransmission happen after tens of milliseconds instead of a second.
    transport.initial_rtt(Duration::from_millis(10));
    transport.max_idle_timeout(Some(idle_timeout(idle)));
    transport.keep_alive_interval(Some(limits::KEEP_ALIVE));
    transport.max_concurrent_bidi_streams(VarInt::from_u32(8));
    transport.max_concurrent_uni_streams(VarInt::from_u32(0));
    transport.stream_receive_window(VarInt::from_u32(16 << 20));
    transport.send_window(limits::PEER_WINDOW_BYTES);
    // Without fairness a stream keeps its turn while it has data, even against a higher priority, and fragments starve all other streams.
    transport.send_fairness(true);
    let mut acknowledgements = AckFrequencyConfig::default();
    acknowledgements.ack_eliciting_threshold(VarInt::from_u32(10));
    acknowledgements.max_ack_delay(Some(Duration::from_millis(5)));
    transport.ack_frequency_config(Some(acknowledgements));
    let mut discovery = quinn::MtuDiscoveryConfig::default();
    discovery.upper_bound(PEER_PACKET_BYTES);
    transport.mtu_discovery_config(Some(discovery));
    Arc::new(transport)
}

/// Transport settings for client connections: one stream each, over any kind of network.
pub(crate) fn client_transport() -> Arc<TransportConfig> {
    let mut transport = TransportConfig::default();
    transport.max_idle_timeout(Some(quinn::IdleTimeout::from(VarInt::from_u32(30_000))));
    transport.keep_alive_interval(Some(Duration::from_secs(10)));
    transport.max_concurrent_bidi_streams(VarInt::from_u32(1));
    transport.max_concurrent_uni_streams(VarInt::from_u32(0));
    transport.datagram_receive_buffer_size(None);
    transport.stream_receive_window(VarInt::from_u32(limits::CLIENT_WINDOW_BYTES));
    transport.receive_window(VarInt::from_u32(limits::CLIENT_WINDOW_BYTES));
    transport.send_window(limits::CLIENT_WINDOW_BYTES.into());
    Arc::new(transport)
}

fn idle_timeout(idle: Duration) -> quinn::IdleTimeout {
    let millis = u32::try_from(idle.as_millis()).unwrap_or(u32::MAX);
    quinn::IdleTimeout::from(VarInt::from_u32(millis))
}

/// Builds a QUIC server configuration from a TLS one.
///
/// # Errors
/// [`NoInitialCipherSuite`] without TLS 1.3, which [`crate::identity`] always enables.
pub(crate) fn server(
    tls: rustls::ServerConfig,
    transport: Arc<TransportConfig>,
) -> Result<quinn::ServerConfig, NoInitialCipherSuite> {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(QuicServerConfig::try_from(tls)?));
    config.transport_config(transport);
    config.max_incoming(limits::HANDSHAKES);
    config.incoming_buffer_size_total(limits::INCOMING_BYTES);
    Ok(config)
}

/// Builds a QUIC client configuration from a TLS one.
///
/// # Errors
/// As for [`server`].
pub(crate) fn client(
    tls: rustls::ClientConfig,
    transport: Arc<TransportConfig>,
) -> Result<quinn::ClientConfig, NoInitialCipherSuite> {
    let mut config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
    config.transport_config(transport);
    Ok(config)
}

/// Opens a QUIC endpoint on an address.
///
/// # Errors
/// [`RunError::PortTaken`] names the address.
pub(crate) fn endpoint(
    listener: Listener,
    address: SocketAddr,
    config: Option<quinn::ServerConfig>,
) -> Result<Endpoint, RunError> {
    let failed = |error| RunError::listen(listener, address, error);
    let socket = bind(address, udp_socket).map_err(failed)?.into();
    let mut packets = EndpointConfig::default();
    if listener == Listener::Peers {
        packets.max_udp_payload_size(PEER_PACKET_BYTES).expect("a size that QUIC allows");
    }
    Endpoint::new(packets, config, socket, Arc::new(TokioRuntime)).map_err(failed)
}

/// Opens a TCP port.
///
/// # Errors
/// [`RunError::PortTaken`] names the address.
pub(crate) fn tcp_listener(
    listener: Listener,
    address: SocketAddr,
) -> Result<TcpListener, RunError> {
    let socket = bind(address, tcp_socket).and_then(|socket| {
        socket.listen(BACKLOG)?;
        TcpListener::from_std(socket.into())
    });
    socket.map_err(|error| RunError::listen(listener, address, error))
}

/// Whether the endpoint's address family allows it to send to `address`.
pub(crate) fn reaches(endpoint: &Endpoint, address: SocketAddr) -> bool {
    address.is_ipv4() || endpoint.local_addr().is_ok_and(|local| local.is_ipv6())
}

/// Converts an IPv4-mapped address from a dual-stack socket to plain IPv4.
pub(crate) fn unmapped(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn bind(
    address: SocketAddr,
    open: impl Fn(SocketAddr) -> io::Result<Socket>,
) -> io::Result<Socket> {
    let bind = |address: SocketAddr| {
        let socket = open(address)?;
        if address.is_ipv6() && address.ip().is_unspecified() {
            // Without dual-stack support, the socket serves only IPv6.
            let _ = socket.set_only_v6(false);
        }
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        Ok(socket)
    };
    bind(address).or_else(|error| match without_ipv6(address, &error) {
        Some(address) => {
            tracing::info!(%address, "this system has no IPv6: listening on IPv4 alone");
            bind(address)
        }
        None => Err(error),
    })
}

/// Where to listen instead of `[::]` when a system has no IPv6.
fn without_ipv6(address: SocketAddr, error: &io::Error) -> Option<SocketAddr> {
    let (family, none) = (Errno::AFNOSUPPORT.raw_os_error(), Errno::ADDRNOTAVAIL.raw_os_error());
    let has_none = error.raw_os_error().is_some_and(|code| code == family || code == none);
    let is_any = address.is_ipv6() && address.ip().is_unspecified();
    (is_any && has_none).then(|| SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port()))
}

fn tcp_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    // Allows binding while connections of the previous process are in TIME_WAIT.
    socket.set_reuse_address(true)?;
    Ok(socket)
}

fn udp_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    socket.set_recv_buffer_size(limits::SOCKET_BUFFER_BYTES)?;
    socket.set_send_buffer_size(limits::SOCKET_BUFFER_BYTES)?;
    // The kernel silently caps the buffer sizes, and QUIC then loses packets under load.
    let (receive, send) = (socket.recv_buffer_size()?, socket.send_buffer_size()?);
    if receive.min(send) < limits::SOCKET_BUFFER_BYTES {
        let wanted = limits::SOCKET_BUFFER_BYTES;
        tracing::info!(
            %address, receive, send, wanted,
            "small UDP buffers: raise net.core.rmem_max and net.core.wmem_max for more throughput"
        );
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::net::{SocketAddr, TcpStream, UdpSocket};

    use rustix::io::Errno;

    use super::{endpoint, tcp_listener, unmapped, without_ipv6};
    use crate::runtime::error::Listener;

    fn address(text: &str) -> SocketAddr {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn a_node_on_all_addresses_answers_over_both_families() {
        if UdpSocket::bind("[::1]:0").is_err() {
            return;
        }
        let listener = tcp_listener(Listener::ClientsTcp, address("[::]:0")).unwrap();
        let port = listener.local_addr().unwrap().port();
        for client in ["127.0.0.1", "[::1]"] {
            let client = TcpStream::connect(format!("{client}:{port}")).unwrap();
            let (_, seen) = listener.accept().await.unwrap();
            assert_eq!(unmapped(seen), client.local_addr().unwrap());
        }
        // The dual-stack socket also occupies the IPv4 port.
        let quic = endpoint(Listener::Peers, address("[::]:0"), None).unwrap();
        let port = quic.local_addr().unwrap().port();
        assert!(UdpSocket::bind(("127.0.0.1", port)).is_err());
    }

    #[test]
    fn without_ipv6_all_addresses_are_those_of_ipv4() {
        let none = io::Error::from(Errno::AFNOSUPPORT);
        assert_eq!(without_ipv6(address("[::]:7"), &none), Some(address("0.0.0.0:7")));
        assert_eq!(without_ipv6(address("[::1]:7"), &none), None);
        assert_eq!(without_ipv6(address("[::]:7"), &Errno::ADDRINUSE.into()), None);
    }
}
