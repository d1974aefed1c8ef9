//! A lossy local network that counts the bytes sent by each node.
//!
//! Datagrams are not retransmitted. A stream delivers all frames in order, as in QUIC: a lost packet is retransmitted and blocks later
//! ones. Every frame starts a new packet, so small frames cost somewhat more than on a busy connection.

use crate::streams::{Purpose, Stream};

/// Headers of IP, UDP and QUIC, and QUIC's tag. An acknowledgement or a keep-alive is a packet of about this size.
pub(super) const HEADER_BYTES: u64 = 60;

/// The payload of a packet at an MTU of 1,500.
const PAYLOAD_BYTES: u64 = 1_440;

/// The size of a frame's length prefix.
const LENGTH_BYTES: u64 = 4;

/// One-way latency.
const LATENCY_NS: u64 = 500_000;

/// The retransmission delay: QUIC's probe timeout for this latency and the nodes' acknowledgement delay.
const RETRANSMISSION_NS: u64 = 10_000_000;

/// The packets that a stream sends per round trip, with one acknowledgement. This is the congestion window at 10% loss: 1.22 / sqrt(0.1)
/// (Mathis and others, 1997).
const WINDOW_PACKETS: u64 = 4;

/// A node's streams share one 1 Gbit/s network interface.
const NS_PER_BYTE: u64 = 8;

/// The category under which traffic is counted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Topic {
    Membership,
    Facts,
    Clocks,
    Exchanges,
    /// Paxos, epoch announcements, streaming and handover.
    Changes,
}

/// Bytes by topic.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Sent([u64; 5]);

impl Sent {
    pub(super) fn of(&self, topic: Topic) -> u64 {
        self.0[topic as usize]
    }
}

/// The streams from one node to another.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Channel {
    Requests,
    Facts,
    Bulk,
}

pub(super) struct Network {
    loss_ppm: u32,
    losses: Stream,
    /// By sender and receiver: when each stream's send queue will be empty.
    streams_free_ns: Vec<Vec<[u64; 3]>>,
    /// When each node's network interface will be idle.
    lines_free_ns: Vec<u64>,
    sent: Vec<Sent>,
}

impl Network {
    pub(super) fn new(nodes: usize, loss_ppm: u32, seed: u64) -> Network {
        Network {
            loss_ppm,
            losses: Stream::new(seed, Purpose::LinkFault, 0),
            streams_free_ns: vec![vec![[0; 3]; nodes]; nodes],
            lines_free_ns: vec![0; nodes],
            sent: vec![Sent::default(); nodes],
        }
    }

    /// Returns and resets each node's byte counts.
    pub(super) fn take_sent(&mut self) -> Vec<Sent> {
        let nothing = vec![Sent::default(); self.sent.len()];
        std::mem::replace(&mut self.sent, nothing)
    }

    /// Sends a gossip datagram. Returns its arrival time, or `None` if it is lost.
    pub(super) fn datagram(
        &mut self,
        now_ns: u64,
        (from, to): (usize, usize),
        bytes: usize,
    ) -> Option<u64> {
        self.count(from, Topic::Membership, HEADER_BYTES + bytes as u64);
        if self.losses.chance(self.loss_ppm) {
            return None;
        }
        self.count(to, Topic::Membership, HEADER_BYTES);
        Some(now_ns + LATENCY_NS)
    }

    /// Sends a frame and returns its arrival time.
    pub(super) fn frame(
        &mut self,
        now_ns: u64,
        (from, to, channel): (usize, usize, Channel),
        (topic, bytes): (Topic, usize),
    ) -> u64 {
        let bytes = LENGTH_BYTES + bytes as u64;
        let windows = bytes.div_ceil(PAYLOAD_BYTES * WINDOW_PACKETS);
        let (mut sent, mut took_ns) = (0, (windows - 1) * 2 * LATENCY_NS);
        for at in (0..bytes).step_by(PAYLOAD_BYTES as usize) {
            let packet = HEADER_BYTES + PAYLOAD_BYTES.min(bytes - at);
            sent += packet;
            while self.losses.chance(self.loss_ppm) {
                sent += packet;
                took_ns += RETRANSMISSION_NS;
            }
        }
        self.count(from, topic, sent);
        self.count(to, topic, windows * HEADER_BYTES);
        let line_free_ns = &mut self.lines_free_ns[from];
        *line_free_ns = now_ns.max(*line_free_ns) + sent * NS_PER_BYTE;
        let stream_free_ns = &mut self.streams_free_ns[from][to][channel as usize];
        *stream_free_ns = (now_ns.max(*stream_free_ns) + took_ns).max(*line_free_ns);
        *stream_free_ns + LATENCY_NS
    }

    fn count(&mut self, node: usize, topic: Topic, bytes: u64) {
        self.sent[node].0[topic as usize] += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::{Channel, HEADER_BYTES, Network, PAYLOAD_BYTES, Topic};

    #[test]
    fn a_stream_keeps_its_order_and_pays_for_each_loss() {
        let mut network = Network::new(2, 100_000, 1);
        let frame = (Topic::Changes, PAYLOAD_BYTES as usize - 4);
        let arrivals: Vec<u64> = (0..9_000)
            .map(|at| network.frame(at * 1_000_000, (0, 1, Channel::Bulk), frame))
            .collect();
        assert!(arrivals.is_sorted());
        let packets = network.take_sent()[0].of(Topic::Changes) / (HEADER_BYTES + PAYLOAD_BYTES);
        assert!((9_900..10_100).contains(&packets), "{packets}");
        let arrived = (0..10_000).filter_map(|_| network.datagram(0, (0, 1), 100)).count();
        assert!((8_900..9_100).contains(&arrived), "{arrived}");
    }
}
