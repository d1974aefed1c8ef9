//! The bulk thread, which runs the state machine for large values.
//!
//! It owns that machine, the bulk connections and the fragment I/O threads. The driver sends it client requests and receives the replies.
//! Transfers therefore compete with small requests only in the OS scheduler, and never queue in front of them.

pub(super) mod lanes;
pub(super) mod throttle;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use kvorum_protocol::codec;
use kvorum_ring::NodeId;
use kvorum_store::files::{FileError, FileOperation};
use kvorum_store::{
    Files, FragmentDirectory, FragmentDone, FragmentError, FragmentName, FragmentOptions,
};
use quinn::{Connection, SendStream};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::{LocalSet, spawn_local, yield_now};
use tokio::time::sleep_until;

use crate::bulk::{Bulk, BulkEffect, BulkFrame, BulkInput, BulkMessage, BulkOptions, Refusal};
use crate::engine::ClusterView;
use crate::runtime::bulk::lanes::{Lanes, Numbered};
use crate::runtime::bulk::throttle::{SmallRequests, Span};
use crate::runtime::clock::Clock;
use crate::runtime::limits;
use crate::runtime::metrics::FragmentCounts;
use crate::runtime::peers::{BulkHandle, BulkLink, Channel, LinkId, PeerEvent, Purpose, read};
use crate::runtime::storage::listings::save_listings;
use crate::runtime::storage::new_disk::NewDiskMark;
use crate::runtime::storage::placements::{PlacementWriter, read_placements};
use crate::runtime::storage::workers::{PanicGuard, WorkerReport};

/// The cluster as the driver sees it.
struct ClusterState {
    view: Arc<ClusterView>,
    /// Peers that the failure detector considers down, even if they are connected.
    dead: BTreeSet<NodeId>,
    /// Those of them that have another catalog. Their frames are dropped, because fragment GC here would remove what they store.
    foreign: BTreeSet<NodeId>,
}

/// An effect that the driver has to carry out, or the death of a thread.
pub(crate) type BulkReport = WorkerReport<BulkEffect>;

/// The driver's handle to the thread.
pub(crate) struct BulkThread {
    inputs: Option<mpsc::Sender<BulkInput>>,
    runtime: Handle,
    state: watch::Sender<ClusterState>,
    small: SmallRequests,
    thread: Option<JoinHandle<()>>,
}

pub(crate) struct BulkParts<F> {
    pub(crate) me: NodeId,
    pub(crate) clock: Clock,
    pub(crate) view: Arc<ClusterView>,
    pub(crate) directory: Arc<FragmentDirectory<F>>,
    pub(crate) options: BulkOptions,
    pub(crate) fragment_options: FragmentOptions,
    /// The fragments found on disk.
    pub(crate) held: Vec<FragmentName>,
    /// The file to which their names are saved at the stop.
    pub(crate) listings: PathBuf,
    /// The directory of their saved placements.
    pub(crate) placements: PathBuf,
    pub(crate) new_disk: NewDiskMark,
    pub(crate) reports: mpsc::Sender<BulkReport>,
    pub(crate) counts: Arc<FragmentCounts>,
    /// Receives the errors of failed fragment writes.
    pub(crate) write_errors: SyncSender<FragmentError>,
}

impl BulkThread {
    /// Starts the thread. Bulk connections must be created on the [`BulkHandle`]'s runtime, and then sent through it.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    pub(crate) fn start<F: Files>(parts: BulkParts<F>) -> io::Result<(BulkThread, BulkHandle)> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let (inputs, inbox) = mpsc::channel(limits::BULK_ORDERS);
        let (links, new_links) = mpsc::channel(limits::BULK_ORDERS);
        let view = Arc::clone(&parts.view);
        let (state, cluster) =
            watch::channel(ClusterState { view, dead: BTreeSet::new(), foreign: BTreeSet::new() });
        let handle = BulkHandle { runtime: runtime.handle().clone(), links };
        let small = SmallRequests::default();
        let inbox = Inbox { inputs: inbox, links: new_links, cluster, small: small.clone() };
        let thread = thread::Builder::new().name("kv-bulk".to_owned());
        let thread = thread.spawn(move || run(runtime, parts, inbox))?;
        let runtime = handle.runtime.clone();
        Ok((
            BulkThread { inputs: Some(inputs), runtime, state, small, thread: Some(thread) },
            handle,
        ))
    }

    /// Feeds the throttle, which slows transfers while the node serves small requests.
    pub(crate) fn count_small_request(&self) {
        self.small.count_one();
    }

    pub(crate) fn set_alive(&self, peer: NodeId, alive: bool) {
        self.state.send_modify(|state| {
            let _ = if alive { state.dead.remove(&peer) } else { state.dead.insert(peer) };
            state.foreign.remove(&peer);
        });
    }

    /// Treats a peer as down and ignores it, until the next call of `set_alive`.
    pub(crate) fn note_catalog_conflict(&self, peer: NodeId) {
        self.state.send_if_modified(|state| {
            state.dead.insert(peer);
            state.foreign.insert(peer)
        });
    }

    pub(crate) fn set_view(&self, view: Arc<ClusterView>) {
        self.state.send_modify(|state| state.view = view);
    }

    /// Queues a client's request. Returns false and drops it if the queue is full.
    #[must_use]
    pub(crate) fn try_send(&self, input: BulkInput) -> bool {
        self.inputs.as_ref().is_some_and(|inputs| inputs.try_send(input).is_ok())
    }

    /// Queues a reply of the engine or an event of the store. It is never dropped, because it is not repeated.
    pub(crate) fn reply(&self, input: BulkInput) {
        if let Some(inputs) = &self.inputs {
            send_or_wait(inputs, input, &self.runtime);
        }
    }

    /// Stops the thread and joins it.
    pub(crate) fn stop(&mut self) {
        self.inputs = None;
        // A panic was reported when it happened.
        self.thread.take().map(JoinHandle::join);
    }
}

/// Sends without blocking the caller. If the queue is full, a task on `runtime` waits for the next free slot, ahead of new requests.
/// The number of such tasks is bounded by the machine's open requests to the engine, and by the rate at which the store replaces large values.
fn send_or_wait(inputs: &mpsc::Sender<BulkInput>, input: BulkInput, runtime: &Handle) {
    if let Err(TrySendError::Full(input)) = inputs.try_send(input) {
        let inputs = inputs.clone();
        runtime.spawn(async move { drop(inputs.send(input).await) });
    }
}

struct Inbox {
    inputs: mpsc::Receiver<BulkInput>,
    links: mpsc::Receiver<BulkLink>,
    cluster: watch::Receiver<ClusterState>,
    small: SmallRequests,
}

/// Lowers the priority of this thread, and of those that it starts, relative to the node's other threads.
fn yield_to_small_requests() {
    // Linux only: elsewhere `nice` affects the whole process, not just the calling thread.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(limits::BULK_NICENESS) {
        tracing::warn!(%error, "cannot lower the thread priority: large transfers may delay small requests");
    }
}

fn run<F: Files>(runtime: Runtime, parts: BulkParts<F>, inbox: Inbox) {
    let guard = PanicGuard { name: "bulk", reports: parts.reports.clone() };
    yield_to_small_requests();
    LocalSet::new().block_on(&runtime, async {
        let directory = Arc::clone(&parts.directory);
        match EventLoop::open(parts, &inbox.small) {
            Ok(event_loop) => event_loop.serve(inbox, &directory).await,
            Err(error) => {
                tracing::error!(%error, "cannot start the I/O threads for large values");
                let _ = guard.reports.send(BulkReport::Died("fragments")).await;
            }
        }
    });
    runtime.shutdown_background();
}

/// An open connection.
struct Peer {
    id: LinkId,
    connection: Connection,
    outgoing: Rc<Chunks>,
}

/// A peer's send queue. Unlike small frames, fragments are not copied into one buffer.
#[derive(Default)]
struct Chunks {
    waiting: RefCell<Vec<Bytes>>,
    bytes: Cell<usize>,
    is_closed: Cell<bool>,
    wake: Notify,
}

impl Chunks {
    /// Queues a frame, or returns false if the queue is full. Some space is reserved for short messages.
    fn push(&self, chunks: Vec<Bytes>) -> bool {
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        let shares = if bytes < limits::SHORT_BULK_FRAME_BYTES { 2 } else { 1 };
        if self.is_closed.get() || self.bytes.get() >= shares * limits::PEER_PENDING_BYTES {
            return false;
        }
        self.bytes.set(self.bytes.get() + bytes);
        self.waiting.borrow_mut().extend(chunks);
        self.wake.notify_one();
        true
    }

    fn close(&self) {
        self.is_closed.set(true);
        self.wake.notify_one();
    }

    /// Writes queued frames until the queue is closed or the connection is lost.
    async fn write(&self, mut stream: SendStream) {
        while !self.is_closed.get() {
            let mut chunks = std::mem::take(&mut *self.waiting.borrow_mut());
            if chunks.is_empty() {
                self.wake.notified().await;
                continue;
            }
            let bytes: usize = chunks.iter().map(Bytes::len).sum();
            if stream.write_all_chunks(&mut chunks).await.is_err() {
                return self.close();
            }
            self.bytes.set(self.bytes.get() - bytes);
        }
    }
}

struct EventLoop {
    clock: Clock,
    machine: Bulk,
    new_disk: NewDiskMark,
    write_errors: SyncSender<FragmentError>,
    lanes: Lanes,
    listings: PathBuf,
    placements: PlacementWriter,
    /// Small requests since the send windows were last set.
    small: Span,
    disk: mpsc::Receiver<WorkerReport<Numbered<FragmentDone>>>,
    peers: BTreeMap<NodeId, Peer>,
    dead: BTreeSet<NodeId>,
    foreign: BTreeSet<NodeId>,
    frames: mpsc::Receiver<PeerEvent>,
    to_frames: mpsc::Sender<PeerEvent>,
    reports: mpsc::Sender<BulkReport>,
    counts: Arc<FragmentCounts>,
}

impl EventLoop {
    fn open<F: Files>(parts: BulkParts<F>, small: &SmallRequests) -> io::Result<EventLoop> {
        let BulkParts {
            me,
            clock,
            view,
            directory,
            options,
            fragment_options,
            held,
            listings,
            placements,
            new_disk,
            reports,
            counts,
            write_errors,
        } = parts;
        let (done, disk) = mpsc::channel(limits::DONE_JOBS);
        let (to_frames, frames) = mpsc::channel(limits::BULK_ORDERS);
        let saved = read_placements(&placements);
        Ok(EventLoop {
            clock,
            machine: Bulk::open(me, options, rand::random(), view, held, saved)
                .with_new_disk(new_disk.is_set()),
            new_disk,
            lanes: Lanes::start(&directory, fragment_options, small, &write_errors, &done)?,
            write_errors,
            listings,
            placements: PlacementWriter::start(placements)?,
            small: small.span(),
            disk,
            peers: BTreeMap::new(),
            dead: BTreeSet::new(),
            foreign: BTreeSet::new(),
            frames,
            to_frames,
            reports,
            counts,
        })
    }

    /// Runs until the driver closes the input queue.
    async fn serve<F: Files>(mut self, mut inbox: Inbox, directory: &FragmentDirectory<F>) {
        self.settle().await;
        loop {
            let deadline = self.machine.next_deadline().map(|due_ns| self.clock.instant(due_ns));
            let due = async {
                match deadline {
                    Some(deadline) => sleep_until(deadline).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                input = inbox.inputs.recv() => match input {
                    Some(input) => {
                        self.handle(input);
                        // Erasure-coding a piece takes milliseconds, so let the connections run in between.
                        yield_now().await;
                    }
                    None => break,
                },
                Some(link) = inbox.links.recv() => self.connect(link),
                Ok(()) = inbox.cluster.changed() => self.set_view(&inbox.cluster.borrow_and_update()),
                Some(event) = self.frames.recv() => self.handle_peer_event(event),
                Some(report) = self.disk.recv() => match report {
                    WorkerReport::Done((job, done)) => {
                        self.lanes.retry();
                        self.handle(BulkInput::Disk { job, done });
                    }
                    WorkerReport::Died(name) => {
                        let _ = self.reports.send(BulkReport::Died(name)).await;
                        break;
                    }
                },
                () = due => self.handle(BulkInput::Tick),
            }
            self.settle().await;
            self.new_disk.set(self.machine.has_new_disk());
            self.counts.set(&self.machine, self.clock.now());
            if self.machine.has_hung_disk() {
                // The node then reports its disk as failing, until a probe succeeds.
                let hung =
                    FileError::from_io(FileOperation::Write, &io::ErrorKind::TimedOut.into());
                let _ = self.write_errors.try_send(FragmentError::Disk(hung));
            }
            if !directory.is_split() && self.machine.needs_subdirectories() {
                tracing::info!("storing fragments in subdirectories from now on");
                directory.split();
            }
        }
        self.stop(directory);
    }

    /// Saves what spares the next start its listings and visits.
    fn stop<F: Files>(mut self, directory: &FragmentDirectory<F>) {
        self.placements.stop(std::iter::from_fn(|| self.machine.take_unsaved()));
        self.lanes.stop();
        save_listings(&self.listings, directory.save_listings(self.machine.fragments()));
    }

    fn handle(&mut self, input: BulkInput) {
        self.machine.handle(self.clock.now(), input);
    }

    fn set_view(&mut self, state: &ClusterState) {
        self.handle(BulkInput::View(Arc::clone(&state.view)));
        self.foreign.clone_from(&state.foreign);
        let before = std::mem::replace(&mut self.dead, state.dead.clone());
        for peer in before.symmetric_difference(&state.dead) {
            if self.peers.contains_key(peer) {
                let is_dead = state.dead.contains(peer);
                let up = BulkInput::PeerUp(*peer);
                self.handle(if is_dead { BulkInput::PeerDown(*peer) } else { up });
            }
        }
    }

    /// Registers a connection, replacing any earlier one to the same peer.
    fn connect(&mut self, link: BulkLink) {
        let BulkLink { peer, id, features, connection, main } = link;
        let outgoing = Rc::<Chunks>::default();
        let writing = Rc::clone(&outgoing);
        spawn_local(async move { writing.write(main.send).await });
        let events = self.to_frames.clone();
        let told = (self.clock, events.clone());
        spawn_local(read(peer, Channel::Bulk, main.receive, connection.clone(), told));
        let open = Peer { id, connection: connection.clone(), outgoing };
        spawn_local(async move {
            connection.closed().await;
            let purpose = Purpose::Bulk;
            let _ = events.send(PeerEvent::Down { peer, purpose, id }).await;
        });
        if let Some(earlier) = self.peers.insert(peer, open) {
            earlier.outgoing.close();
            self.handle(BulkInput::PeerDown(peer));
        }
        self.handle(BulkInput::Greeted { peer, features });
        if !self.dead.contains(&peer) {
            self.handle(BulkInput::PeerUp(peer));
        }
    }

    fn handle_peer_event(&mut self, event: PeerEvent) {
        match event {
            PeerEvent::Frame { peer, .. } if self.foreign.contains(&peer) => {}
            PeerEvent::Frame { peer, frame, .. } => match codec::decode::<BulkFrame>(frame) {
                Ok(frame) => self.handle(BulkInput::Peer { from: peer, frame }),
                // The message is corrupt or from a later version. The request will time out.
                Err(error) => {
                    tracing::warn!(%peer, %error, "ignoring a bulk message that cannot be decoded");
                }
            },
            PeerEvent::Down { peer, id, .. }
                if self.peers.get(&peer).is_some_and(|open| open.id == id) =>
            {
                self.peers.remove(&peer).inspect(|open| open.outgoing.close());
                self.handle(BulkInput::PeerDown(peer));
            }
            _ => {}
        }
    }

    /// Carries out all pending effects.
    async fn settle(&mut self) {
        while let Some(effect) = self.machine.poll_effect() {
            match effect {
                BulkEffect::Disk { job, what } => self.lanes.dispatch(job, what),
                BulkEffect::Send { to, frame } => self.send(to, frame),
                BulkEffect::SavePlacements { slice, bytes } => self.placements.save(slice, bytes),
                // This fails only if the driver is gone, which also ends this thread.
                effect => drop(self.reports.send(BulkReport::Done(effect)).await),
            }
        }
    }

    /// Sends a frame. A request that cannot be queued is refused locally as overloaded.
    fn send(&mut self, to: NodeId, frame: BulkFrame) {
        if let Some(window) = self.small.window() {
            self.peers.values().for_each(|peer| peer.connection.set_send_window(window));
        }
        let (task, number, is_answer) = (frame.task, frame.number, frame.message.is_answer());
        let is_sent = frame
            .into_chunks()
            .is_ok_and(|chunks| self.peers.get(&to).is_some_and(|peer| peer.outgoing.push(chunks)));
        if !is_sent && !is_answer {
            let message = BulkMessage::Refused { reason: Refusal::Overloaded };
            let frame = BulkFrame { task, number, message };
            self.handle(BulkInput::Peer { from: to, frame });
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvorum_protocol::{RequestError, Response};
    use tokio::runtime::Handle;
    use tokio::sync::mpsc;

    use super::{BulkInput, Chunks, send_or_wait};

    #[tokio::test]
    async fn a_reply_of_the_engine_arrives_though_the_queue_was_full() {
        let (inputs, mut inbox) = mpsc::channel(1);
        assert!(inputs.try_send(BulkInput::Tick).is_ok());
        let response = Response::Error { error: RequestError::DeadlineExceeded };
        send_or_wait(&inputs, BulkInput::Answered { task: 7, response }, &Handle::current());
        drop(inputs);
        assert!(matches!(inbox.recv().await, Some(BulkInput::Tick)));
        assert!(matches!(inbox.recv().await, Some(BulkInput::Answered { task: 7, .. })));
    }

    #[test]
    fn a_queue_that_is_full_of_fragments_still_takes_short_messages_up_to_a_limit() {
        let queue = Chunks::default();
        let fill = |bytes| {
            let frame = Bytes::from(vec![0; bytes]);
            (0..10_000).take_while(|_| queue.push(vec![frame.clone()])).count()
        };
        assert_eq!([fill(1 << 20), fill(8 << 10)], [32, 4_096]);
    }
}
