//! The addresses at which a peer is dialled.
//!
//! Nodes move, so all known addresses are tried: first the one in the cluster metadata, then the one in this node's settings, then the one
//! from which the peer last announced itself. A stale address costs only one attempt, because the other side must present the peer's
//! certificate.
//!
//! Host names are resolved on every attempt, and all their addresses are tried.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;

use kvorum_protocol::message::Features;
use kvorum_ring::NodeId;
use quinn::Connection;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::runtime::limits;
use crate::runtime::net::transport::unmapped;
use crate::runtime::peers::link::{CloseCode, Members};

/// A pending DNS lookup.
pub(crate) type PendingLookup = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>>>>;

/// Resolves a `host:port`.
pub(crate) type Lookup = Rc<dyn Fn(String) -> PendingLookup>;

/// The system's resolver. It can block a pool thread indefinitely, so shutdown must not wait for it.
pub(crate) fn system_lookup() -> Lookup {
    Rc::new(|address| {
        Box::pin(async move { Ok(tokio::net::lookup_host(address).await?.collect()) })
    })
}

pub(crate) struct AddressBook {
    members: watch::Receiver<Members>,
    /// The members' addresses from this node's settings.
    settings: Members,
    /// The addresses from which peers announced themselves.
    seen: RefCell<BTreeMap<NodeId, SocketAddr>>,
    /// The last connection to each peer that was dialled.
    found: RefCell<BTreeMap<NodeId, Connection>>,
    /// Removed peers.
    gone: RefCell<BTreeSet<NodeId>>,
    /// The features without which a peer is refused.
    required: Cell<Features>,
    lookup: Lookup,
}

impl AddressBook {
    pub(crate) fn new(
        members: watch::Receiver<Members>,
        settings: Members,
        lookup: Lookup,
    ) -> AddressBook {
        let (seen, found) = (RefCell::default(), RefCell::default());
        AddressBook {
            members,
            settings,
            seen,
            found,
            gone: RefCell::default(),
            required: Cell::default(),
            lookup,
        }
    }

    /// Marks a peer as permanently removed. Returns false if it already was.
    pub(crate) fn forget(&self, peer: NodeId) -> bool {
        self.seen.borrow_mut().remove(&peer);
        self.found.borrow_mut().remove(&peer);
        self.gone.borrow_mut().insert(peer)
    }

    pub(crate) fn require(&self, features: Features) {
        self.required.set(features);
    }

    /// Refuses a peer whose greeting lacks a required feature, before any data passes.
    pub(crate) fn check_features(&self, peer: NodeId, features: Features) -> Result<(), CloseCode> {
        if features.contains(self.required.get()) {
            return Ok(());
        }
        tracing::error!(%peer, "refusing this peer: the cluster requires encrypted disks, and its settings name none");
        Err(CloseCode::NotEncrypted)
    }

    pub(crate) fn is_gone(&self, peer: NodeId) -> bool {
        self.gone.borrow().contains(&peer)
    }

    /// Records a successful outbound connection.
    pub(crate) fn found(&self, peer: NodeId, connection: Connection) {
        self.found.borrow_mut().insert(peer, connection);
    }

    /// Whether a dialled connection to the peer is open at a different address.
    pub(crate) fn is_found_elsewhere(&self, peer: NodeId, address: SocketAddr) -> bool {
        let is_elsewhere = |found: &Connection| unmapped(found.remote_address()) != address;
        let found = self.found.borrow();
        found.get(&peer).is_some_and(|found| found.close_reason().is_none() && is_elsewhere(found))
    }

    /// Records the address from which a peer announced itself.
    pub(crate) fn saw(&self, peer: NodeId, address: SocketAddr) {
        self.seen.borrow_mut().insert(peer, address);
    }

    /// All known addresses of a peer, the most likely first.
    pub(crate) fn of(&self, peer: NodeId) -> Vec<String> {
        let seen = self.seen.borrow().get(&peer).map(SocketAddr::to_string);
        let members = self.members.borrow();
        let said = [members.get(&peer), self.settings.get(&peer), seen.as_ref()];
        let mut places = Vec::new();
        for place in said.into_iter().flatten() {
            if !places.contains(place) {
                places.push(place.clone());
            }
        }
        places
    }

    /// Resolves a `host:port`. Empty on failure.
    pub(crate) async fn look_up(&self, place: String) -> Vec<SocketAddr> {
        if let Ok(address) = place.parse() {
            return vec![address];
        }
        let found = (self.lookup)(place.clone()).await;
        found.unwrap_or_else(|error| {
            tracing::debug!(place, %error, "a peer's address does not resolve");
            Vec::new()
        })
    }
}

/// Returns the first successful attempt and cancels the rest. The next attempt starts when one fails, or after
/// [`limits::NEXT_ADDRESS_AFTER`].
pub(crate) async fn first_of<T: 'static, A>(
    attempts: impl IntoIterator<Item = A, IntoIter: ExactSizeIterator>,
) -> Option<T>
where
    A: Future<Output = Option<T>> + 'static,
{
    let mut waiting = attempts.into_iter();
    let mut trying = JoinSet::new();
    loop {
        match waiting.next() {
            Some(attempt) => drop(trying.spawn_local(attempt)),
            None if trying.is_empty() => return None,
            None => {}
        }
        tokio::select! {
            ended = trying.join_next() => if let Some(Ok(Some(found))) = ended {
                return Some(found);
            },
            () = sleep(limits::NEXT_ADDRESS_AFTER), if waiting.len() > 0 => {}
        }
    }
}
