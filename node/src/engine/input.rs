//! Everything that can happen to an engine.

use std::sync::Arc;

use kvorum_protocol::message::{Request, TaskKind};
use kvorum_ring::NodeId;
use kvorum_store::StoreEvent;

use crate::engine::cluster::view::ClusterView;
use crate::engine::gc::upload_state::Judged;
use crate::peer_message::PeerFrame;

/// A client's connection, numbered by the runtime. Numbers are not reused within one run of the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClientId(pub u64);

impl ClientId {
    /// Stands for this node's own machine of large values.
    pub const BULK: ClientId = ClientId(u64::MAX);

    /// Stands for this node's own keeper of buckets, which asks for the classes that they need.
    pub const CLUSTER: ClientId = ClientId(u64::MAX - 1);
}

/// One thing that happened. The set is closed: an engine learns of the world in no other way.
#[derive(Clone, Debug)]
pub enum Input {
    /// A client asks. It is answered exactly once, by an [`Effect::Reply`](crate::engine::Effect::Reply).
    Client {
        /// Its connection.
        client: ClientId,
        /// The connection's own number for this request.
        request_id: u64,
        /// What it asks.
        request: Request,
    },
    /// A client's connection ended. What it asked for runs on: a write may be half done, and is better finished.
    ClientGone {
        /// The connection.
        client: ClientId,
    },
    /// A peer says something. The runtime has proved that it is `from`.
    Peer {
        /// The sender.
        from: NodeId,
        /// What it says, and to which machine.
        frame: PeerFrame,
    },
    /// A peer can be reached from now on.
    PeerUp {
        /// The peer.
        node: NodeId,
    },
    /// A peer cannot be reached, or its connection was lost: what is outstanding there will not be answered.
    PeerDown {
        /// The peer.
        node: NodeId,
    },
    /// The store says something.
    Store(StoreEvent),
    /// Whether a kind of background work is to wait. None is at first.
    TaskPaused {
        /// The kind.
        kind: TaskKind,
        /// Whether it is to wait from now on, or may go on.
        paused: bool,
    },
    /// How many milliseconds are between two exchanges of equal owners from now on; 0 for no exchanges. Those under way go on
    /// to their end.
    ExchangeEvery(u64),
    /// What became of an upload? Answered by [`Effect::Judged`](crate::engine::Effect::Judged).
    Judge(Judged),
    /// Members or buckets changed. Once an epoch was chosen, the view's is ignored: the engine knows its own.
    View(Arc<ClusterView>),
    /// The last [`Effect::Keep`](crate::engine::Effect::Keep) is on disk.
    Kept,
    /// What the machine of large values holds.
    Fragments {
        /// The [`since`](crate::epoch::Epoch::since) of the epoch by which it has looked.
        since: u64,
        /// Fragments that it has yet to hand over, or to compute anew.
        to_move: u64,
        /// Those that it holds.
        held: u64,
    },
    /// Time passed. Due after [`next_deadline`](crate::engine::Engine::next_deadline); harmless at any time.
    Tick,
}
