//! A network between the nodes of a cluster that can be cut, lose packets and delay them: a relay of UDP packets on loopback.
//!
//! Each node tells the others an address of the relay instead of its own. What comes there is known by its sender, for a node
//! dials from the port at which it listens, and goes on to the node from a socket that stands for the sender alone; answers take the
//! same way back. So there is a link for each directed pair of nodes, and each can be disturbed by itself. Nodes speak QUIC, which
//! is UDP, so this needs no privilege and nothing of the kernel. What clients say does not pass here.
//!
//! Which packets are lost is drawn from a seed, for each link by itself.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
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
    pub(crate) fn start(ports: &[u16], seed: u64) -> Relay {
        let nodes: Vec<SocketAddr> =
            ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect();
        let links: Links =
            Arc::new(Mutex::new(vec![vec![Link::default(); nodes.len()]; nodes.len()]));
        let doors = nodes.iter().map(|_| socket());
        let doors: Vec<std::net::UdpSocket> = doors.collect();
        let addresses = doors.iter().map(|door| door.local_addr().expect("an address"));
        let addresses = std::iter::zip(ports.to_vec(), addresses).collect();
        let (end, ended) = oneshot::channel();
        let carried = Arc::clone(&links);
        let thread = std::thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                for (to, door) in doors.into_iter().enumerate() {
                    let door = Arc::new(UdpSocket::from_std(door).expect("a socket"));
                    let ways =
                        Ways { nodes: nodes.clone(), links: Arc::clone(&carried), to, door, seed };
                    tokio::spawn(ways.carry());
                }
                // An owner that is gone says the same.
                let _ = ended.await;
            });
        });
        Relay { links, addresses, thread: Some((end, thread)) }
    }

    /// Puts the relay's addresses into a node's settings, in the place of those of the members.
    pub(crate) fn introduce(&self, settings: &Path) {
        let text = std::fs::read_to_string(settings).expect("the settings");
        let (own, members) = text.split_once("[[members]]").expect("members");
        let mut members = members.to_owned();
        for (port, address) in &self.addresses {
            members = members.replace(
                &format!("peers = \"127.0.0.1:{port}\""),
                &format!("peers = \"{address}\""),
            );
        }
        std::fs::write(settings, format!("{own}[[members]]{members}")).expect("written");
    }

    /// From now on packets from any of `from` to any of `to` are treated so.
    pub(crate) fn set(&self, from: &[usize], to: &[usize], link: Link) {
        let mut links = self.links.lock().expect("nobody panicked");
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

fn socket() -> std::net::UdpSocket {
    let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a port");
    socket.set_nonblocking(true).expect("a socket");
    socket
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
    async fn carry(self) {
        let sockets: Vec<Arc<UdpSocket>> = self
            .nodes
            .iter()
            .map(|_| Arc::new(UdpSocket::from_std(socket()).expect("a socket")))
            .collect();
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
        let Link { loss, delay } = self.links.lock().expect("nobody panicked")[self.from][self.to];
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

#[test]
fn a_relay_cuts_one_direction_of_one_pair_and_nothing_else() {
    let nodes: Vec<_> = (0..3).map(|_| std::net::UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
    let port = |node: &std::net::UdpSocket| node.local_addr().unwrap().port();
    let relay = Relay::start(&nodes.iter().map(port).collect::<Vec<_>>(), 1);
    let mut packet = [0; 16];
    // Only what must not come is given up early.
    let (awaited, briefly) = (crate::until::HANGS, Duration::from_millis(200));
    let mut passes = |from: usize, to: usize, back: SocketAddr, patience: Duration| {
        nodes[to].set_read_timeout(Some(patience)).unwrap();
        nodes[from].send_to(b"hello", back).unwrap();
        nodes[to].recv_from(&mut packet).ok().map(|(_, seen)| seen)
    };
    let [_, (_, first), (_, second)] = &relay.addresses[..] else { panic!("three") };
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
