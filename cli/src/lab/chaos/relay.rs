//! A network between the nodes of a cluster that can be cut, lose packets and delay them: a relay of UDP packets on loopback.
//!
//! Each node tells the others an address of the relay instead of its own. What comes there is known by its sender, for a node
//! dials from the port at which it listens, and goes on to the node from a socket that stands for the sender alone; answers take the
//! same way back. So there is a link for each directed pair of nodes, and each can be disturbed by itself. Nodes speak QUIC, which
//! is UDP, so this needs no privilege and nothing of the kernel. What clients say does not pass here.
//!
//! Which packets are lost is drawn from a seed, for each link by itself.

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

/// More than any packet of a node.
const PACKET_BYTES: usize = 65_536;

/// What a socket holds while the relay gets no processor: as much as that of a node.
const BUFFER_BYTES: usize = 4 << 20;

/// How a link treats packets.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Link {
    /// The part that is lost, from 0 to 1.
    pub(crate) loss: f64,
    /// How long each takes.
    pub(crate) delay: Duration,
}

impl Link {
    /// Nothing comes through.
    pub(crate) const CUT: Link = Link { loss: 1.0, delay: Duration::ZERO };
}

/// The links, by sender and receiver.
type Links = Arc<Mutex<Vec<Vec<Link>>>>;

/// See the page. It ends with its owner.
pub(crate) struct Relay {
    links: Links,
    /// By the port at which a node listens, where others are to send what is for it.
    addresses: Vec<(u16, SocketAddr)>,
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

impl Relay {
    /// A relay between nodes that listen at these ports. Nothing is disturbed yet.
    pub(crate) fn start(ports: &[u16], seed: u64) -> io::Result<Relay> {
        let nodes: Vec<SocketAddr> =
            ports.iter().map(|port| (Ipv4Addr::LOCALHOST, *port).into()).collect();
        let links: Links =
            Arc::new(Mutex::new(vec![vec![Link::default(); nodes.len()]; nodes.len()]));
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let addresses = {
            let _entered = runtime.enter();
            let open = |to| {
                let ways = Ways {
                    nodes: nodes.clone(),
                    links: Arc::clone(&links),
                    to,
                    door: socket()?,
                    seed,
                };
                let sockets = nodes.iter().map(|_| socket()).collect::<io::Result<_>>()?;
                let address = ways.door.local_addr()?;
                runtime.spawn(ways.carry(sockets));
                Ok((ports[to], address))
            };
            (0..nodes.len()).map(open).collect::<io::Result<_>>()
        };
        let (end, ended) = oneshot::channel();
        // An owner that is gone says the same as one that ends it.
        let thread = std::thread::Builder::new().spawn(move || drop(runtime.block_on(ended)))?;
        Ok(Relay { links, addresses: addresses?, thread: Some((end, thread)) })
    }

    /// Where others are to send what is for a node.
    pub(crate) fn address(&self, node: usize) -> SocketAddr {
        self.addresses[node].1
    }

    /// Puts the relay's addresses into a node's settings, in the place of those of the members.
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

    /// From now on packets from any of `from` to any of `to` are treated so.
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
            // A panic of its own was printed there.
            let _ = thread.join();
        }
    }
}

fn socket() -> io::Result<Arc<UdpSocket>> {
    let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.set_nonblocking(true)?;
    // The system may grant less.
    let _ = socket2::SockRef::from(&socket).set_recv_buffer_size(BUFFER_BYTES);
    UdpSocket::from_std(socket).map(Arc::new)
}

/// All that leads to one node and back.
struct Ways {
    nodes: Vec<SocketAddr>,
    links: Links,
    to: usize,
    /// Where the others send what is for the node.
    door: Arc<UdpSocket>,
    seed: u64,
}

impl Ways {
    /// Each of the `sockets` stands for one sender.
    async fn carry(self, sockets: Vec<Arc<UdpSocket>>) {
        for (from, socket) in sockets.iter().enumerate() {
            let way = self.way(self.to, from, Arc::clone(&self.door));
            tokio::spawn(back(Arc::clone(socket), way));
        }
        let mut ways: Vec<Way> = sockets
            .into_iter()
            .enumerate()
            .map(|(from, socket)| self.way(from, self.to, socket))
            .collect();
        let mut packet = vec![0; PACKET_BYTES];
        loop {
            let Ok((length, sender)) = self.door.recv_from(&mut packet).await else { continue };
            if let Some(from) = self.nodes.iter().position(|node| *node == sender) {
                ways[from].pass(&packet[..length]).await;
            }
        }
    }

    fn way(&self, from: usize, to: usize, socket: Arc<UdpSocket>) -> Way {
        let number = (from * self.nodes.len() + to) as u64;
        // A link consists of two ways: what was dialled by the one node and by the other.
        let random = SmallRng::seed_from_u64(self.seed ^ number << 1 ^ u64::from(to == self.to));
        Way { from, to, address: self.nodes[to], socket, links: Arc::clone(&self.links), random }
    }
}

/// Answers of a node go back to whom they are for.
async fn back(socket: Arc<UdpSocket>, mut way: Way) {
    let mut packet = vec![0; PACKET_BYTES];
    loop {
        let Ok((length, _)) = socket.recv_from(&mut packet).await else { continue };
        way.pass(&packet[..length]).await;
    }
}

/// One direction between two nodes.
struct Way {
    from: usize,
    to: usize,
    address: SocketAddr,
    /// What the receiver takes for the sender.
    socket: Arc<UdpSocket>,
    links: Links,
    random: SmallRng,
}

impl Way {
    async fn pass(&mut self, packet: &[u8]) {
        let Link { loss, delay } =
            self.links.lock().unwrap_or_else(PoisonError::into_inner)[self.from][self.to];
        if self.random.random::<f64>() < loss {
            return;
        }
        // A packet that cannot be sent is lost, as anywhere.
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
