//! Everything that an engine can want done.
//!
//! Effects are carried out in the order in which they are polled. Nothing that has to be durable before it is said depends on that order: such an
//! effect exists only after the store said that it is durable.

use std::sync::Arc;

use kvorum_protocol::message::Response;
use kvorum_ring::NodeId;
use kvorum_store::{StoreRequest, Upkeep};

use crate::engine::gc::upload_state::Verdict;
use crate::engine::input::ClientId;
use crate::epoch::{Epoch, Kept};
use crate::peer_message::PeerFrame;

/// One thing to do. None of them is waited for.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Answer a client; dropped when the client is gone. A response that says a write is applied leaves the engine only
    /// after its quorum is durable.
    Reply {
        /// The client's connection.
        client: ClientId,
        /// The connection's own number for the request.
        request_id: u64,
        /// The answer.
        response: Response,
    },
    /// Send to a peer on the requests connection. It may be lost with the connection; then a
    /// [`PeerDown`](crate::engine::Input::PeerDown) follows or a deadline passes.
    Send {
        /// The peer.
        to: NodeId,
        /// What to say, and to which machine. A replica's "durable" leaves the engine only after its store said so.
        frame: PeerFrame,
    },
    /// Hand to the store of this shard. It answers every request, until it is poisoned.
    Store(StoreRequest),
    /// Say what became of an upload.
    Judged {
        /// The question's.
        number: u64,
        /// What became of it.
        verdict: Verdict,
    },
    /// Have the store do so much of its own work from now on.
    KeepUp(Upkeep),
    /// Write this durably in place of what was kept, then say [`Input::Kept`](crate::engine::Input::Kept). One at a time.
    Keep(Arc<Kept>),
    /// The engine acts by this epoch from now on.
    Adopted(Arc<Epoch>),
}
