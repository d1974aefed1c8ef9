//! Groups the gets of a busy client by owner, so that they share packets and system calls on both sides.
//!
//! Each client ranks the nodes in its own random order (rendezvous hashing), and a get goes to the key's highest-ranked owner. The order
//! changes after a fixed number of operations, so a slow owner gets the same share of the gets as it would without grouping.
//!
//! Writes go to the first owner, so a get there sees them with any quorum. Another owner is as good only if R + W > N and the key has no
//! fallback that could have counted towards W. Other gets are not grouped. A client cannot know that another one has lowered W, so
//! grouping is off unless [`Config::group_gets`](crate::Config::group_gets) enables it.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};

use kvorum_protocol::message::Request;
use kvorum_ring::NodeId;

use crate::client::Topology;
use crate::limits;

/// Chooses the owners for one client's gets.
#[derive(Debug)]
pub(crate) struct Grouping {
    seed: u64,
    /// The operations that one connection carries. More would have to wait if they were grouped.
    most: usize,
    begun: AtomicU64,
    in_progress: AtomicUsize,
    /// The lowest W that any request of this client has named.
    lowest_w: AtomicU8,
}

/// Counts an operation as in progress until it is dropped.
pub(crate) struct InProgress<'a>(&'a AtomicUsize);

impl Drop for InProgress<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Grouping {
    pub(crate) fn new(seed: u64, most: usize) -> Grouping {
        Grouping { seed, most, begun: 0.into(), in_progress: 0.into(), lowest_w: u8::MAX.into() }
    }

    pub(crate) fn begin(&self, request: &Request) -> InProgress<'_> {
        if let Some(w) = request.options().and_then(|options| options.w) {
            self.lowest_w.fetch_min(w, Ordering::Relaxed);
        }
        self.begun.fetch_add(1, Ordering::Relaxed);
        self.in_progress.fetch_add(1, Ordering::Relaxed);
        InProgress(&self.in_progress)
    }

    /// The owner to try first; `None` if the request follows its preference list.
    pub(crate) fn owner(&self, topology: &Topology, request: &Request) -> Option<NodeId> {
        let Request::Get(get) = request else { return None };
        if !(limits::GROUP_GETS_FROM..=self.most)
            .contains(&self.in_progress.load(Ordering::Relaxed))
        {
            return None;
        }
        let bucket = topology.buckets.get(&get.bucket.plain())?;
        let place = topology.place_of(&get.bucket, &get.key)?;
        let owners = place.fallbacks.is_empty().then_some(place.owners)?;
        let quorum = |named: Option<u8>| named.map_or(owners.len() / 2 + 1, usize::from);
        let r = quorum(get.options.r.or(bucket.r));
        let w = quorum(bucket.w).min(self.lowest_w.load(Ordering::Relaxed).into());
        let is_up = |id: &NodeId| topology.node(*id).is_some_and(|node| node.up);
        if r + w <= owners.len() || !owners.iter().all(is_up) {
            return None;
        }
        let group = self.begun.load(Ordering::Relaxed) / limits::GROUP_OPERATIONS;
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        owners.into_iter().max_by_key(|node| hasher.hash_one((self.seed, group, node.0)))
    }
}
