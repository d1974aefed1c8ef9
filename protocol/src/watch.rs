//! Decides which keys a watch or a mirror must read. It has no clock and does no I/O, so clients and the simulator run the same code.
//!
//! The cluster stores no cursor. A client learns of changes in two ways, which only name keys; their state comes from a strict read.
//!
//! - **Notices.** The client polls every node for the keys that changed there. The first replica's notice may precede the write's quorum,
//!   so only a later notice leads to a read that finds the write. For the same reason, a notice during a key's read queues the key again.
//! - **Scans.** After a *gap*, when notices may be missing, the client compares a listing of digests with the digests of its own reads.
//!   A node's first answer is a gap, and a gap during a scan schedules another scan. So the last scan began after all positions were taken.
//!
//! A scan needs a quorum of every partition. While it waits for that, a [`PartialScan`] finds the changed keys of the other partitions.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use kvorum_ring::{NodeId, PartitionId};

use crate::Key;
use crate::message::{DigestPage, RecentPage, RecentPosition};

#[derive(Clone, Copy, Debug)]
struct Polled {
    position: Option<RecentPosition>,
    /// The node has reported all its changes before this time.
    through_ms: u64,
}

/// The keys that may have changed. Each is read by one task at a time, so that an older state cannot overtake a newer one.
///
/// Times are milliseconds since the queue was created.
#[derive(Clone, Debug)]
pub struct ChangeQueue {
    capacity: usize,
    nodes: BTreeMap<NodeId, Polled>,
    /// The keys to read, each with the earliest possible time of its change.
    pending: BTreeMap<Key, u64>,
    /// The pending keys that are not being read, the oldest first.
    ready: VecDeque<Key>,
    /// Like `ready`, for the keys whose last read has failed.
    failed: VecDeque<Key>,
    reading: BTreeMap<Key, u64>,
    /// The time of the first gap that no scan has begun after.
    gap_ms: Option<u64>,
    /// The time of the gap that the running scan covers.
    scan_ms: Option<u64>,
}

impl ChangeQueue {
    /// A queue for which a scan is due. Notices beyond `capacity` keys count as a gap.
    pub fn new(capacity: usize) -> ChangeQueue {
        let (nodes, pending, ready, failed, reading) = Default::default();
        ChangeQueue {
            capacity,
            nodes,
            pending,
            ready,
            failed,
            reading,
            gap_ms: Some(0),
            scan_ms: None,
        }
    }

    /// Sets the nodes to poll. A node that has left may have had unreported changes, so that is a gap.
    pub fn set_members(&mut self, members: &[NodeId]) {
        if self.nodes.keys().any(|node| !members.contains(node)) {
            self.note_gap(self.polled_ms());
        }
        let new = Polled { position: None, through_ms: self.polled_ms() };
        self.nodes = members.iter().map(|id| (*id, *self.nodes.get(id).unwrap_or(&new))).collect();
    }

    /// The position for a node's next poll.
    pub fn position(&self, node: NodeId) -> Option<RecentPosition> {
        self.nodes.get(&node)?.position
    }

    /// Takes the answer to a poll that was sent at `asked_ms`.
    pub fn receive(&mut self, node: NodeId, asked_ms: u64, page: RecentPage) {
        let Some(&Polled { position, through_ms }) = self.nodes.get(&node) else { return };
        let mut is_gap = page.is_gap;
        for key in &page.keys {
            match self.len() < self.capacity || self.pending.contains_key(key) {
                true => self.push(key, through_ms),
                false => is_gap = true,
            }
        }
        if is_gap {
            // A node with a new buffer was probably down, and had no changes in that time.
            let has_overflowed = position.is_some_and(|it| it.buffer == page.position.buffer);
            self.note_gap(if has_overflowed { through_ms } else { self.polled_ms() });
        }
        let through_ms = if page.has_more { through_ms } else { asked_ms };
        self.nodes.insert(node, Polled { position: Some(page.position), through_ms });
    }

    fn push(&mut self, key: &Key, since_ms: u64) {
        if let Some(known_ms) = self.pending.get_mut(key) {
            *known_ms = since_ms.min(*known_ms);
            return;
        }
        let key = key.detached();
        if !self.reading.contains_key(&key) {
            self.ready.push_back(key.clone());
        }
        self.pending.insert(key, since_ms);
    }

    /// Queues a key that may have changed without a notice.
    pub fn read_again(&mut self, key: &Key) {
        self.push(key, self.polled_ms());
    }

    /// Takes up to `most` keys to read. Each must be passed to [`ChangeQueue::finish`].
    pub fn take(&mut self, most: usize) -> Vec<Key> {
        let mut keys = self.take_new(most);
        keys.extend(self.take_failed(most - keys.len()));
        keys
    }

    /// Like [`ChangeQueue::take`], without the keys whose last read has failed.
    pub fn take_new(&mut self, most: usize) -> Vec<Key> {
        let keys = self.ready.drain(..most.min(self.ready.len())).collect();
        self.begin_reads(keys)
    }

    /// Like [`ChangeQueue::take`], with only those keys. In an outage their reads are many and slow, and must not delay the others.
    pub fn take_failed(&mut self, most: usize) -> Vec<Key> {
        let keys = self.failed.drain(..most.min(self.failed.len())).collect();
        self.begin_reads(keys)
    }

    fn begin_reads(&mut self, keys: Vec<Key>) -> Vec<Key> {
        self.reading.extend(keys.iter().filter_map(|key| self.pending.remove_entry(key)));
        keys
    }

    /// Takes a key for a scan that reads its keys itself. If the key is pending or being read, queues it instead, and returns false.
    pub fn claim(&mut self, key: &Key) -> bool {
        let since_ms = self.scan_ms.unwrap_or_else(|| self.polled_ms());
        let is_free = !self.pending.contains_key(key) && !self.reading.contains_key(key);
        match is_free {
            true => drop(self.reading.insert(key.clone(), since_ms)),
            false => self.push(key, since_ms),
        }
        is_free
    }

    /// Ends the read of a key. After a failure, the key is queued again.
    pub fn finish(&mut self, key: &Key, has_succeeded: bool) {
        let Some(since_ms) = self.reading.remove(key) else { return };
        if !has_succeeded {
            let key = key.detached();
            let known_ms = self.pending.entry(key.clone()).or_insert(since_ms);
            *known_ms = since_ms.min(*known_ms);
            self.failed.push_back(key);
        } else if self.pending.contains_key(key) {
            self.ready.push_back(key.clone());
        }
    }

    fn note_gap(&mut self, since_ms: u64) {
        self.gap_ms = self.gap_ms.into_iter().chain([since_ms]).min();
    }

    /// Makes a scan due, because keys may differ that no node will report.
    pub fn request_scan(&mut self) {
        self.note_gap(self.polled_ms());
    }

    /// Begins a scan if one is due. Returns whether a scan is running.
    pub fn begin_scan(&mut self) -> bool {
        if self.scan_ms.is_none()
            && let Some(gap_ms) = self.gap_ms.take()
        {
            self.scan_ms = Some(gap_ms);
            // A read from before the gap may end after the scan has passed its key, and deliver a value that was deleted meanwhile.
            for key in Vec::from_iter(self.reading.keys().cloned()) {
                self.push(&key, gap_ms);
            }
        }
        self.scan_ms.is_some()
    }

    /// Ends the running scan.
    pub fn end_scan(&mut self) {
        self.scan_ms = None;
    }

    /// Whether a scan has yet to begin, even if another one is running.
    pub fn is_scan_due(&self) -> bool {
        self.gap_ms.is_some()
    }

    /// Whether a scan is due or running.
    pub fn needs_scan(&self) -> bool {
        self.gap_ms.or(self.scan_ms).is_some()
    }

    /// The number of reads that are pending or running.
    pub fn len(&self) -> usize {
        self.pending.len() + self.reading.len()
    }

    /// Whether no read is pending or running.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The time through which the most current node has reported its changes.
    pub fn polled_ms(&self) -> u64 {
        self.nodes.values().map(|it| it.through_ms).max().unwrap_or(0)
    }

    /// The nodes that have not reported all their changes up to this time.
    pub fn unheard(&self, at_ms: u64) -> impl Iterator<Item = NodeId> {
        self.nodes.iter().filter(move |(_, it)| it.through_ms <= at_ms).map(|(node, _)| *node)
    }

    /// The time before which all notices of the responding nodes have been handled.
    pub fn read_through_ms(&self) -> u64 {
        self.pending.values().chain(self.reading.values()).copied().fold(self.polled_ms(), u64::min)
    }

    /// The time before which all changes on the responding nodes have been handled, including those of gaps.
    pub fn complete_ms(&self) -> u64 {
        self.gap_ms.into_iter().chain(self.scan_ms).fold(self.read_through_ms(), u64::min)
    }

    /// A scan waits while the queue is half full, to leave room for notices.
    pub fn has_room_for_scan(&self) -> bool {
        self.len() <= self.capacity / 2
    }
}

/// What a watch has delivered, and how far its scan has compared that with the cluster.
#[derive(Clone, Debug, Default)]
pub struct Delivered {
    /// The digest of each key that has a value.
    pub digests: BTreeMap<Key, u128>,
    /// The next page of the scan begins after this key.
    pub after: Option<Key>,
}

impl Delivered {
    /// Whether to fetch the next page of a scan.
    pub fn wants_page(queue: &mut ChangeQueue) -> bool {
        queue.has_room_for_scan() && queue.begin_scan()
    }

    /// Queues the keys in a page's range that differ from what was delivered, or are missing.
    pub fn compare(&mut self, page: DigestPage, queue: &mut ChangeQueue) {
        for key in self.differing(self.after.as_ref(), &page) {
            queue.push(key, queue.scan_ms.unwrap_or(0));
        }
        self.after = page.next;
        if self.after.is_none() {
            queue.end_scan();
        }
    }

    fn differing<'a>(&'a self, after: Option<&Key>, page: &'a DigestPage) -> Vec<&'a Key> {
        let range = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            page.next.as_ref().map_or(Bound::Unbounded, Bound::Included),
        );
        let is_missing = |key: &&Key| page.items.binary_search_by(|it| it.key.cmp(key)).is_err();
        let missing = self.digests.range::<Key, _>(range).map(|(key, _)| key).filter(is_missing);
        let changed = page
            .items
            .iter()
            .filter(|it| it.digest.is_none() || it.digest.as_ref() != self.digests.get(&it.key));
        changed.map(|it| &it.key).chain(missing).collect()
    }

    /// Records the digest of a read. Returns whether it differs from the one delivered before.
    pub fn note(&mut self, key: &Key, digest: u128) -> bool {
        let before = match digest {
            0 => self.digests.remove(key),
            _ => self.digests.insert(key.clone(), digest),
        };
        before.unwrap_or(0) != digest
    }
}

/// The shortest pause between two partial scans.
const PARTIAL_PAUSE_MS: u64 = 5_000;

/// A pause lasts at least this many times as long as the partial scan before it.
const PARTIAL_PAUSE_FACTOR: u64 = 10;

/// Compares the partitions that have a quorum, while the scan waits for the others. It only queues keys, and never ends the scan.
///
/// It is repeated while the scan keeps failing, because more partitions may have become available. Its clock is that of the queue.
#[derive(Clone, Debug, Default)]
pub struct PartialScan {
    /// When the running one began.
    began_ms: Option<u64>,
    after: Option<Key>,
    /// The earliest time for the next one.
    next_ms: u64,
}

impl PartialScan {
    /// Begins a partial scan unless one has ended recently. Call it when a page of the scan has failed for lack of owners.
    pub fn begin(&mut self, queue: &ChangeQueue) {
        if self.began_ms.is_none() && queue.polled_ms() >= self.next_ms {
            self.began_ms = Some(queue.polled_ms());
        }
    }

    /// Whether the next page is to be a partial one.
    pub fn is_running(&self) -> bool {
        self.began_ms.is_some()
    }

    /// The next partial page begins after this key.
    pub fn after(&self) -> Option<&Key> {
        self.after.as_ref()
    }

    /// Like [`Delivered::compare`], but skips the uncovered partitions, whose keys cannot be read either.
    pub fn compare(
        &mut self,
        page: DigestPage,
        delivered: &Delivered,
        queue: &mut ChangeQueue,
        partition_of: impl Fn(&Key) -> PartitionId,
    ) {
        for key in delivered.differing(self.after(), &page) {
            if page.uncovered.binary_search(&partition_of(key)).is_err() {
                queue.push(key, queue.scan_ms.unwrap_or(0));
            }
        }
        self.after = page.next;
        if self.after.is_none() {
            self.end(queue);
        }
    }

    /// Ends the partial scan. Call it when one of its pages has failed.
    pub fn end(&mut self, queue: &ChangeQueue) {
        let now_ms = queue.polled_ms();
        let duration_ms = now_ms.saturating_sub(self.began_ms.unwrap_or(now_ms));
        let next_ms = now_ms + PARTIAL_PAUSE_MS.max(duration_ms * PARTIAL_PAUSE_FACTOR);
        *self = PartialScan { began_ms: None, after: None, next_ms };
    }
}
