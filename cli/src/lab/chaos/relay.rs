//! A UDP relay on loopback that partitions the nodes' network, and drops or delays packets.
//!
//! Each node advertises a relay address instead of its own. The relay recognises a packet's sender by its source port, because a node dials
//! from its listening port. It forwards the packet from a socket dedicated to that sender, and replies take the same path back. So each
//! direction between two nodes can fail independently. This needs no privileges. Client traffic bypasses the relay.
//!
//! Packet loss is drawn from a seed, separately for each link.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::net::UdpSocket;
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

/// Larger than any packet that a node sends.
const PACKET_BYTES: usize = 65_536;

/// The socket receive buffer, which holds packets while the relay's thread waits for a CPU. A node's buffer has the same size.
const BUFFER_BYTES: usize = 4 << 20;

/// How a link treats packets.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Link {
    /// The fraction of packets lost, from 0 to 1.
    pub(crate) loss: f64,
    pub(crate) delay: Duration,
}

impl Link {
    pub(crate) const CUT: Link = Link { loss: 1.0, delay: Duration::ZERO };
}

/// The links, by sender and receiver.
type Links = Arc<Mutex<Vec<Vec<Link>>>>;

/// The relay's thread stops when this is dropped.
pub(crate) struct Relay {
    links: Links,
    /// Each node's listening port and its relay address.
    addresses: Vec<(u16, SocketAddr)>,
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Relay {
    /// Starts a relay between the nodes that listen on these ports, with all links healthy.
    pub(crate) fn start(ports: &[u16], seed: u64) -> io::Result<Relay> {
        let nodes: Vec<SocketAddr> =
            ports.iter().map(|port| (Ipv4Addr::LOCALHOST, *port).into()).collect();
        let links: Links =
            Arc::new(Mutex::new(vec![vec![Link::default(); nodes.len()]; nodes.len()]));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let addresses = {
            let _entered = runtime.enter();
            let open = |to| {
                let routes = Routes {
                    nodes: nodes.clone(),
                    links: Arc::clone(&links),
                    to,
                    inbound: socket()?,
                    seed,
                };
                let sockets = nodes.iter().map(|_| socket()).collect::<io::Result<_>>()?;
                let address = routes.inbound.local_addr()?;
                runtime.spawn(routes.carry(sockets));
                Ok((ports[to], address))
            };
            (0..nodes.len()).map(open).collect::<io::Result<_>>()
        };
        let (end, ended) = oneshot::channel();
        // Dropping the sender ends the thread.
        let thread = std::thread::Builder::new().spawn(move || drop(runtime.block_on(ended)))?;
        Ok(Relay { links, addresses: addresses?, thread: Some((end, thread)) })
    }

    /// The address at which peers reach a node.
    pub(crate) fn address(&self, node: usize) -> SocketAddr {
        self.addresses[node].1
    }

    /// Replaces the members' peer addresses in a node's `kvorum.toml` with their relay addresses.
    pub(crate) fn introduce(&self, settings: &Path) -> io::Result<()> {
        let text = std::fs::read_to_string(settings)?;
        let (own, members) = text.split_once("[[members]]").ok_or(io::ErrorKind::InvalidData)?;
        let mut members = members.to_owned();
        for (port, address) in &self.addresses {
            members = members.replace(
                &format!("peers = \"127.0.0.1:{port}\""),
                &format!("peers = \"{address}\""),
            );
        }
        std::fs::write(settings, format!("{own}[[members]]{members}"))
    }

    /// Sets the links from each node in `from` to each node in `to`.
    pub(crate) fn set(&self, from: &[usize], to: &[usize], link: Link) {
        let mut links = self.links.lock().unwrap_or_else(PoisonError::into_inner);
        for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (*from, *to))) {
            links[from][to] = link;
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some((end, thread)) = self.thread.take() {
            drop(end);
            // A panic has already been printed.
            let _ = thread.join();
        }
    }
}

fn socket() -> io::Result<Arc<UdpSocket>> {
    let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.set_nonblocking(true)?;
    // The kernel may grant a smaller buffer.
    let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(BUFFER_BYTES);
    UdpSocket::from_std(socket).map(Arc::new)
}

/// The routes to one node and back.
struct Routes {
    nodes: Vec<SocketAddr>,
    links: Links,
    to: usize,
    /// Receives the packets addressed to the node.
    inbound: Arc<UdpSocket>,
    seed: u64,
}

impl Routes {
    /// Forwards packets. `sockets` has one socket per sender.
    async fn carry(self, sockets: Vec<Arc<UdpSocket>>) {
        for (from, socket) in sockets.iter().enumerate() {
            let route = self.route(self.to, from, Arc::clone(&self.inbound));
            tokio::spawn(back(Arc::clone(socket), route));
        }
        let mut routes: Vec<Route> = sockets
            .into_iter()
            .enumerate()
            .map(|(from, socket)| self.route(from, self.to, socket))
            .collect();
        let mut packet = vec![0; PACKET_BYTES];
        loop {
            let Ok((length, sender)) = self.inbound.recv_from(&mut packet).await else { continue };
            if let Some(from) = self.nodes.iter().position(|node| *node == sender) {
                routes[from].pass(&packet[..length]).await;
            }
        }
    }

    fn route(&self, from: usize, to: usize, socket: Arc<UdpSocket>) -> Route {
        let number = (from * self.nodes.len() + to) as u64;
        // A link has two routes, depending on which of its nodes dialled.
        let random = SmallRng::seed_from_u64(self.seed ^ number << 1 ^ u64::from(to == self.to));
        Route { from, to, address: self.nodes[to], socket, links: Arc::clone(&self.links), random }
    }
}

/// Forwards a node's replies to the peer that dialled it.
async fn back(socket: Arc<UdpSocket>, mut route: Route) {
    let mut packet = vec![0; PACKET_BYTES];
    loop {
        let Ok((length, _)) = socket.recv_from(&mut packet).await else { continue };
        route.pass(&packet[..length]).await;
    }
}

/// One direction between two nodes.
struct Route {
    from: usize,
    to: usize,
    address: SocketAddr,
    /// The receiver sees this socket as the sender.
    socket: Arc<UdpSocket>,
    links: Links,
    random: SmallRng,
}

impl Route {
    async fn pass(&mut self, packet: &[u8]) {
        let Link { loss, delay } =
            self.links.lock().unwrap_or_else(PoisonError::into_inner)[self.from][self.to];
        if self.random.random::<f64>() < loss {
            return;
        }
        // A send error counts as packet loss.
        if delay.is_zero() {
            let _ = self.socket.send_to(packet, self.address).await;
            return;
        }
        let (socket, address, packet) = (Arc::clone(&self.socket), self.address, packet.to_vec());
        let arrives_at = Instant::now() + delay;
        tokio::spawn(async move {
            sleep_until(arrives_at).await;
            let _ = socket.send_to(&packet, address).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use super::{Link, Relay};

    #[test]
    fn a_relay_cuts_one_direction_of_one_pair_and_nothing_else() {
        let nodes: Vec<_> =
            (0..3).map(|_| std::net::UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        let port = |node: &std::net::UdpSocket| node.local_addr().unwrap().port();
        let relay = Relay::start(&nodes.iter().map(port).collect::<Vec<_>>(), 1).unwrap();
        let mut packet = [0; 16];
        // The short timeout is only for packets that must not arrive.
        let (awaited, briefly) = (Duration::from_secs(600), Duration::from_millis(200));
        let mut passes = |from: usize, to: usize, back: SocketAddr, patience: Duration| {
            nodes[to].set_read_timeout(Some(patience)).unwrap();
            nodes[from].send_to(b"hello", back).unwrap();
            nodes[to].recv_from(&mut packet).ok().map(|(_, seen)| seen)
        };
        let [first, second] = &[relay.address(1), relay.address(2)];
        let seen = passes(0, 1, *first, awaited).expect("it comes through");
        assert_eq!(
            passes(1, 0, seen, awaited),
            Some(*first),
            "and its answer comes from where it went"
        );
        relay.set(&[0], &[1], Link::CUT);
        assert_eq!(passes(0, 1, *first, briefly), None);
        assert_eq!(passes(1, 0, seen, awaited), Some(*first), "the other direction is open");
        assert!(passes(0, 2, *second, awaited).is_some(), "and so are other pairs");
        relay.set(&[0], &[1], Link { loss: 0.0, delay: Duration::from_millis(5) });
        assert!(passes(0, 1, *first, awaited).is_some());
    }
}
