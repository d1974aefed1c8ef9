//! The driver's table of peers: their connections, their liveness, and whether the engine sees them as up.

use std::collections::BTreeMap;

use kvorum_ring::NodeId;

use crate::engine::{Now, PeerStats};
use crate::limits::REBUILD_SILENCE_MS;
use crate::peer_message::{PeerFrame, PeerMessage};
use crate::runtime::cluster::{PeerState, Traffic};
use crate::runtime::peers::{CloseCode, Link, LinkId, Purpose};

#[derive(Default)]
struct Peer {
    links: BTreeMap<Purpose, Link>,
    /// According to the failure detector.
    alive: bool,
    /// The engine has been told that it is up.
    up: bool,
    /// This node held records when the peer last came up.
    may_lack: bool,
    /// Until when the engine may be waiting for the answer to a heavy message, in monotonic nanoseconds.
    heavy_until_ns: u64,
}

/// A change of a peer's state, to be reported to the engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    Up,
    Down,
}

#[derive(Default)]
pub(crate) struct Peers {
    peers: BTreeMap<NodeId, Peer>,
}

impl Peers {
    /// Registers an open connection. If the peer has restarted, closes the bulk connection to its old process, which would otherwise lose
    /// all messages until its idle timeout.
    pub(crate) fn connected(&mut self, node: NodeId, purpose: Purpose, link: Link) {
        let links = &mut self.peers.entry(node).or_default().links;
        if let (Purpose::Requests, Some(bulk)) = (purpose, links.get(&Purpose::Bulk))
            && bulk.process != link.process
        {
            CloseCode::Replaced.close(&bulk.connection);
        }
        links.insert(purpose, link);
    }

    /// The connection on which a frame is sent. Heavy messages use the bulk connection while it is open.
    pub(crate) fn route(&mut self, now: Now, node: NodeId, frame: &PeerFrame) -> Option<&Link> {
        let peer = self.peers.get_mut(&node)?;
        // Releases without epochs read no heavy message on the bulk connection.
        let is_heavy = frame.epoch > 0 && frame.message.is_heavy();
        if is_heavy && !matches!(frame.message, PeerMessage::Answered { .. }) {
            peer.heavy_until_ns = now.after_ms(REBUILD_SILENCE_MS);
        }
        let is_usable = |link: &&Link| is_heavy && link.connection.close_reason().is_none();
        let bulk = peer.links.get(&Purpose::Bulk).filter(is_usable);
        bulk.or_else(|| peer.links.get(&Purpose::Requests))
    }

    /// Call when the bulk connection is lost. Returns whether the engine may be waiting for the reply to a heavy message, and resets that.
    pub(crate) fn take_heavy_wait(&mut self, now: Now, node: NodeId) -> bool {
        let peer = self.peers.get_mut(&node).filter(|peer| peer.up);
        peer.is_some_and(|peer| now.mono_ns < std::mem::take(&mut peer.heavy_until_ns))
    }

    /// Removes a lost connection. Returns false if it had already been replaced. Losing the requests connection also closes the bulk
    /// connection to the same process, because that has a long idle timeout.
    pub(crate) fn disconnected(&mut self, node: NodeId, purpose: Purpose, id: LinkId) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let is_current = peer.links.get(&purpose).is_some_and(|link| link.id == id);
        if is_current
            && let Some(lost) = peer.links.remove(&purpose)
            && let (Purpose::Requests, Some(bulk)) = (purpose, peer.links.get(&Purpose::Bulk))
            && bulk.process == lost.process
        {
            CloseCode::Replaced.close(&bulk.connection);
        }
        is_current
    }

    /// Records the failure detector's verdict on a peer.
    pub(crate) fn set_alive(&mut self, node: NodeId, alive: bool) {
        self.peers.entry(node).or_default().alive = alive;
    }

    /// Recomputes whether a peer is up, and returns any change. A peer is up if it `belongs` to the cluster, its requests connection is
    /// open, and the failure detector considers it alive.
    pub(crate) fn change(&mut self, node: NodeId, belongs: bool) -> Option<Change> {
        let peer = self.peers.get_mut(&node)?;
        let up = belongs && peer.alive && peer.links.contains_key(&Purpose::Requests);
        if up == peer.up {
            return None;
        }
        peer.up = up;
        Some(if up { Change::Up } else { Change::Down })
    }

    /// Whether the engine has been told that a peer is up.
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.up)
    }

    /// Records whether this node held records when the peer came up. If so, the peer may lack some of them.
    pub(crate) fn note_may_lack(&mut self, node: NodeId, may_lack: bool) {
        self.peers.entry(node).or_default().may_lack = may_lack;
    }

    /// A peer's open connection for a purpose.
    pub(crate) fn link(&self, node: NodeId, purpose: Purpose) -> Option<&Link> {
        self.peers.get(&node)?.links.get(&purpose)
    }

    /// All open connections.
    pub(crate) fn links(&self) -> impl Iterator<Item = &Link> {
        self.peers.values().flat_map(|peer| peer.links.values())
    }

    /// A peer's state for status replies. `answers` comes from the engine.
    pub(crate) fn state(&self, node: NodeId, answers: PeerStats) -> PeerState {
        let peer = self.peers.get(&node);
        let link = peer.and_then(|peer| peer.links.get(&Purpose::Requests));
        PeerState {
            node,
            up: peer.is_some_and(|peer| peer.up),
            alive: peer.is_some_and(|peer| peer.alive),
            may_lack: peer.is_some_and(|peer| peer.may_lack),
            rtt_us: link
                .map(|link| u64::try_from(link.connection.rtt().as_micros()).unwrap_or(u64::MAX)),
            answers,
            dropped: link.map_or(0, |link| link.main.dropped()),
            traffic: peer.map(traffic).unwrap_or_default(),
        }
    }
}

/// The sum over a peer's open connections.
fn traffic(peer: &Peer) -> Traffic {
    peer.links.values().fold(Traffic::default(), |sum, link| {
        let stats = link.connection.stats();
        Traffic {
            pending_bytes: sum.pending_bytes + link.main.pending(),
            sent_bytes: sum.sent_bytes + stats.udp_tx.bytes,
            received_bytes: sum.received_bytes + stats.udp_rx.bytes,
            sent_packets: sum.sent_packets + stats.path.sent_packets,
            lost_packets: sum.lost_packets + stats.path.lost_packets,
            congestion_events: sum.congestion_events + stats.path.congestion_events,
        }
    })
}

#[cfg(test)]
mod tests {
    use kvorum_ring::{ClassId, PartitionId};

    use super::{Change, Peers};
    use crate::engine::Now;
    use crate::limits::REBUILD_SILENCE_MS;
    use crate::peer_message::{OfferedPage, PeerFrame, PeerMessage};
    use crate::runtime::peers::tests::{HIGH, links_to, run};
    use crate::runtime::peers::{Link, Purpose};

    fn connected([requests, bulk]: &[Link; 2]) -> Peers {
        let mut peers = Peers::default();
        peers.connected(HIGH, Purpose::Bulk, bulk.clone());
        peers.connected(HIGH, Purpose::Requests, requests.clone());
        peers.set_alive(HIGH, true);
        assert_eq!(peers.change(HIGH, true), Some(Change::Up));
        peers
    }

    fn heavy() -> PeerFrame {
        let page = Box::new(OfferedPage {
            class: ClassId(0),
            partition: PartitionId(0),
            after: None,
            through: None,
            records: Vec::new(),
            ahead: Vec::new(),
        });
        PeerFrame::new(1, 1, PeerMessage::Offer { number: 0, page })
    }

    #[test]
    fn the_loss_of_a_bulk_connection_concerns_the_engine_only_while_it_may_wait_for_an_answer() {
        run(async {
            let (links, _open) = links_to(2).await;
            let (mut peers, now) = (connected(&links), Now::default());
            let light = PeerFrame { message: PeerMessage::AskClock, ..heavy() };
            assert_eq!(peers.route(now, HIGH, &light).unwrap().id, links[0].id);
            assert!(!peers.take_heavy_wait(now, HIGH));
            assert_eq!(peers.route(now, HIGH, &heavy()).unwrap().id, links[1].id);
            assert!(peers.take_heavy_wait(now, HIGH) && !peers.take_heavy_wait(now, HIGH));
            peers.route(now, HIGH, &heavy());
            let later = Now { mono_ns: now.after_ms(REBUILD_SILENCE_MS), ..now };
            assert!(!peers.take_heavy_wait(later, HIGH));
        });
    }

    #[test]
    fn the_bulk_connection_ends_with_the_connection_for_requests() {
        run(async {
            let (links, _open) = links_to(2).await;
            assert!(connected(&links).disconnected(HIGH, Purpose::Requests, links[0].id));
            assert!(links[1].connection.close_reason().is_some());
        });
    }

    #[test]
    fn nothing_is_sent_on_the_bulk_connection_to_a_process_that_was_replaced() {
        run(async {
            let ((old, _open), ([new, _], _also_open)) = (links_to(2).await, links_to(3).await);
            let mut peers = connected(&old);
            assert!(old[1].connection.close_reason().is_none());
            peers.connected(HIGH, Purpose::Requests, new);
            assert!(old[1].connection.close_reason().is_some());
            assert_eq!(peers.route(Now::default(), HIGH, &heavy()).unwrap().process, 3);
        });
    }
}
