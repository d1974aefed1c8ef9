//! The engine's output: actions for the runtime to execute.
//!
//! Effects are executed in the order in which they are polled. Durability does not depend on that order: the engine creates an
//! acknowledgement only after the store has reported the write as durable.

use std::sync::Arc;

use kvorum_protocol::message::Response;
use kvorum_ring::NodeId;
use kvorum_store::{StoreRequest, Upkeep};

use crate::catalog::Catalog;
use crate::engine::gc::upload_state::Verdict;
use crate::engine::input::ClientId;
use crate::epoch::{Epoch, Kept};
use crate::peer_message::PeerFrame;

/// An action for the runtime. The engine never blocks on one.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Answer a client; dropped when the client is gone. A response that says a write is applied leaves the engine only
    /// after its quorum is durable.
    Reply {
        /// The client's connection.
        client: ClientId,
        /// The request's id within that connection.
        request_id: u64,
        /// The answer.
        response: Response,
    },
    /// Send to a peer on the requests connection. It may be lost with the connection; then a
    /// [`PeerDown`](crate::engine::Input::PeerDown) follows or a deadline passes.
    Send {
        /// The peer.
        to: NodeId,
        /// The message, and its machine's token. A replica acknowledges a write only after its store has synced it.
        frame: PeerFrame,
    },
    /// Submit a request to this shard's store. The store answers every request unless it is poisoned.
    Store(StoreRequest),
    /// Report the state of an upload.
    UploadVerdict {
        /// The number of the query.
        number: u64,
        /// The state of the upload.
        verdict: Verdict,
    },
    /// The [`Input::FullSync`](crate::engine::Input::FullSync) with this number is complete.
    FullySynced(u64),
    /// Set the store's limits for compaction and scrubbing.
    KeepUp(Upkeep),
    /// Durably replace the saved epoch state, then send [`Input::Kept`](crate::engine::Input::Kept). At most one such write is in flight.
    Keep(Arc<Kept>),
    /// The engine has switched to this epoch.
    Adopted(Arc<Epoch>),
    /// The engine has switched to this catalog.
    Catalog(Arc<Catalog>),
}
