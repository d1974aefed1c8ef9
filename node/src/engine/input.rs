//! The engine's input: requests, messages, store events and timer ticks.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_protocol::BucketName;
use kvorum_protocol::message::{Request, TaskKind};
use kvorum_ring::NodeId;
use kvorum_store::StoreEvent;

use crate::engine::cluster::view::ClusterView;
use crate::engine::gc::upload_state::UploadQuery;
use crate::peer_message::PeerFrame;

/// A client's connection, numbered by the runtime. Numbers are not reused within one run of the process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct ClientId(pub u64);

impl ClientId {
    /// The internal client id of `bulk`, which handles large values.
    pub const BULK: ClientId = ClientId(u64::MAX);

    /// The internal client id under which the runtime asks for epochs, listings and read barriers.
    pub const CLUSTER: ClientId = ClientId(u64::MAX - 1);

    /// The internal client id under which a greeting with an unknown token waits for a read barrier.
    pub const GREETING: ClientId = ClientId(u64::MAX - 2);
}

/// An event. The engine has no other source of information.
#[derive(Clone, Debug)]
pub enum Input {
    /// A client's request. It is answered exactly once, by an [`Effect::Reply`](crate::engine::Effect::Reply).
    Client {
        /// Its connection.
        client: ClientId,
        /// The request's id within that connection.
        request_id: u64,
        /// The request, after [`ClusterView::resolve`].
        request: Request,
    },
    /// A client has disconnected. Its requests continue, because a partly replicated write is better finished.
    ClientGone {
        /// The connection.
        client: ClientId,
    },
    /// A message from a peer, which the runtime has authenticated.
    Peer {
        /// The sender.
        from: NodeId,
        /// The message, and its machine's token.
        frame: PeerFrame,
    },
    /// A peer can be reached from now on.
    PeerUp {
        /// The peer.
        node: NodeId,
    },
    /// A peer is unreachable or its connection was lost. Pending requests to it will not be answered.
    PeerDown {
        /// The peer.
        node: NodeId,
    },
    /// An event from the store.
    Store(StoreEvent),
    /// Pauses or resumes a kind of background work. Initially nothing is paused.
    TaskPaused {
        /// The kind.
        kind: TaskKind,
        /// True to pause, false to resume.
        paused: bool,
    },
    /// Sets the rate below which background work is never throttled.
    TasksFloor {
        /// The floor, which is clamped to [`FLOOR_MIB_PER_S`](kvorum_protocol::limits::FLOOR_MIB_PER_S).
        bytes_per_s: u64,
    },
    /// Sets the anti-entropy interval for replicas that are in sync, in milliseconds. 0 disables anti-entropy. Running exchanges still
    /// finish.
    ExchangeEvery(u64),
    /// A query for the state of an upload. Answered by [`Effect::UploadVerdict`](crate::engine::Effect::UploadVerdict).
    LookUpUpload(UploadQuery),
    /// Delivers all hints, and then runs anti-entropy with all peers. Answered by
    /// [`Effect::FullySynced`](crate::engine::Effect::FullySynced) with this number, unless a later request replaces it.
    FullSync(u64),
    /// Members or buckets have changed. The view's epoch and catalog are ignored once an epoch has been chosen by Paxos.
    View(Arc<ClusterView>),
    /// The last [`Effect::Keep`](crate::engine::Effect::Keep) is on disk.
    Kept,
    /// This node's fragment counts, as reported by `bulk`.
    Fragments {
        /// The [`since`](crate::epoch::Epoch::since) of the epoch that the counts refer to.
        since: u64,
        /// Fragments that remain to be handed over or reconstructed.
        to_move: u64,
        /// Fragments that this node stores.
        held: u64,
    },
    /// The bytes that open uploads have stored on this node, for each bucket with a quota of bytes.
    UploadBytes(BTreeMap<BucketName, u64>),
    /// Fires the timers that are due. Required at [`next_deadline`](crate::engine::Engine::next_deadline), and harmless at any time.
    Tick,
}
