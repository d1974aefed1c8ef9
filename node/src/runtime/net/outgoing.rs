//! The send buffer of one connection.
//!
//! The driver appends encoded frames, and one writer task sends all of them at once. More frames accumulate during each write, so a busy
//! connection batches them into fewer packets and system calls, and an idle one adds no delay. Both run on one thread, so there is no lock.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use tokio::sync::Notify;

/// Bounds of a batch's initial capacity. It follows the previous batch's size, so busy connections rarely reallocate and idle ones stay
/// small.
const BATCH_BYTES_MIN: usize = 1 << 10;
const BATCH_BYTES_MAX: usize = 64 << 10;

/// A connection's pending bytes.
pub(crate) struct Outgoing {
    /// Chunks that were queued without a copy, and the frames before them.
    chunks: RefCell<Vec<Bytes>>,
    chunk_bytes: Cell<usize>,
    /// The frames after the last chunk.
    frames: RefCell<Vec<u8>>,
    limit: usize,
    /// Size of the previous batch.
    usual: Cell<usize>,
    dropped: Cell<u64>,
    closed: Cell<bool>,
    wake: Notify,
    taken: Notify,
    written: Cell<bool>,
    wake_waiter: Notify,
}

impl Outgoing {
    /// Refuses further frames while `limit` bytes or more are waiting.
    pub(crate) fn new(limit: usize) -> Outgoing {
        Outgoing {
            chunks: RefCell::new(Vec::new()),
            chunk_bytes: Cell::new(0),
            frames: RefCell::new(Vec::new()),
            limit,
            usual: Cell::new(0),
            dropped: Cell::new(0),
            closed: Cell::new(false),
            wake: Notify::new(),
            taken: Notify::new(),
            written: Cell::new(false),
            wake_waiter: Notify::new(),
        }
    }

    /// Lets `write` append one frame. If `write` reports failure, its partial output is discarded.
    ///
    /// Returns false when the frame was not taken: the connection is closed, its buffer is full, or `write` refused.
    pub(crate) fn push(&self, write: impl FnOnce(&mut Vec<u8>) -> bool) -> bool {
        let is_full = self.pending() >= self.limit;
        let mut frames = self.frames.borrow_mut();
        let before = frames.len();
        if before == 0 {
            frames.reserve(self.usual.get().clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX));
        }
        if self.closed.get() || is_full || !write(&mut frames) {
            frames.truncate(before);
            self.dropped.set(self.dropped.get() + 1);
            return false;
        }
        if before == 0 {
            self.wake.notify_one();
        }
        true
    }

    /// Queues a frame that consists of `head` and `rest`, without copying `rest`.
    pub(crate) fn push_shared(&self, head: &[u8], rest: Bytes) -> bool {
        let is_taken = self.push(|frames| {
            frames.extend_from_slice(head);
            true
        });
        if is_taken {
            let frames = self.frames.take();
            self.chunk_bytes.set(self.chunk_bytes.get() + frames.len() + rest.len());
            self.chunks.borrow_mut().extend([frames.into(), rest]);
        }
        is_taken
    }

    /// Bytes that wait to be written.
    pub(crate) fn pending(&self) -> usize {
        self.chunk_bytes.get() + self.frames.borrow().len()
    }

    /// Waits until fewer than `bytes` are pending, or the buffer is closed. Supports one waiter.
    pub(crate) async fn pending_below(&self, bytes: usize) {
        while self.pending() >= bytes && !self.closed.get() {
            self.taken.notified().await;
        }
    }

    /// Waits for frames and takes all of them. `None` once closed and empty.
    pub(crate) async fn take(&self) -> Option<Vec<Bytes>> {
        loop {
            if self.pending() > 0 {
                let frames = self.frames.take();
                self.usual.set(frames.len());
                self.chunk_bytes.set(0);
                let mut batch = self.chunks.take();
                if !frames.is_empty() {
                    batch.push(frames.into());
                }
                self.taken.notify_one();
                return Some(batch);
            }
            if self.closed.get() {
                return None;
            }
            self.wake.notified().await;
        }
    }

    /// Refuses further frames. The writer task sends the pending ones and exits.
    pub(crate) fn close(&self) {
        self.closed.set(true);
        self.wake.notify_one();
        self.taken.notify_one();
    }

    /// The writer task has written everything, or cannot write any more.
    pub(crate) fn finish(&self) {
        self.close();
        self.written.set(true);
        self.wake_waiter.notify_one();
    }

    /// Waits, after [`Outgoing::close`], until the writer task has finished. Supports one waiter.
    pub(crate) async fn finished(&self) {
        while !self.written.get() {
            self.wake_waiter.notified().await;
        }
    }

    /// The number of frames that `push` has refused.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.get()
    }
}

#[cfg(test)]
mod tests {
    use super::Outgoing;

    fn frame(bytes: &'static [u8]) -> impl FnOnce(&mut Vec<u8>) -> bool {
        |out| {
            out.extend_from_slice(bytes);
            true
        }
    }

    #[tokio::test]
    async fn frames_gather_while_nobody_writes() {
        let outgoing = Outgoing::new(1_000);
        assert!(outgoing.push(frame(b"one")) && outgoing.push(frame(b"two")));
        assert_eq!(outgoing.take().await.unwrap().concat(), b"onetwo");
    }

    #[tokio::test]
    async fn a_shared_chunk_keeps_its_place_and_counts_towards_the_limit() {
        let outgoing = Outgoing::new(12);
        assert!(outgoing.push(frame(b"one")) && outgoing.push_shared(b"[", "two]".into()));
        assert!(outgoing.push(frame(b"three")) && !outgoing.push_shared(b"[", "four]".into()));
        assert_eq!(outgoing.pending(), 13);
        assert_eq!(outgoing.take().await.unwrap().concat(), b"one[two]three");
        assert_eq!(outgoing.pending(), 0);
    }

    #[tokio::test]
    async fn a_producer_can_wait_until_the_buffer_is_drained() {
        let outgoing = Outgoing::new(1_000);
        outgoing.pending_below(1).await;
        assert!(outgoing.push(frame(b"one")));
        let (batch, ()) = tokio::join!(outgoing.take(), outgoing.pending_below(3));
        assert_eq!((&batch.unwrap().concat()[..], outgoing.pending()), (&b"one"[..], 0));
        assert!(outgoing.push(frame(b"two")));
        let close = async { outgoing.close() };
        tokio::join!(outgoing.pending_below(3), close);
    }

    #[tokio::test]
    async fn a_full_buffer_refuses_and_a_refused_frame_leaves_no_trace() {
        let outgoing = Outgoing::new(3);
        assert!(outgoing.push(frame(b"abcdef")));
        assert!(!outgoing.push(frame(b"g")));
        assert_eq!(outgoing.dropped(), 1);
        assert_eq!(outgoing.take().await.unwrap().concat(), b"abcdef");
        let half_written = |out: &mut Vec<u8>| {
            out.push(1);
            false
        };
        assert!(!outgoing.push(half_written));
        outgoing.close();
        assert!(!outgoing.push(frame(b"late")));
        assert!(outgoing.take().await.is_none());
    }
}
