//! The store's workers, each on its own thread.
//!
//! Jobs go out through bounded queues that never block the driver. Results return through one bounded channel, which blocks the workers
//! when the driver falls behind. A thread reports its own panic, because a store without a worker must not look merely slow.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::{self, JoinHandle};

use kvorum_protocol::RecordKey;
use kvorum_store::{
    CommitJob, Committer, CompactJob, Compactor, Done, Files, Index, IndexJob, Indexer, Job, Now,
    ReadJob, Reader, Shard, StoreRequest,
};
use tokio::sync::mpsc;

use crate::runtime::limits;
use crate::runtime::storage::watchdog::{Heartbeat, Watchdog};

/// What a worker's thread reports.
pub(crate) enum WorkerReport<D = Done> {
    /// A job is finished.
    Done(D),
    /// The thread panicked and is gone.
    Died(&'static str),
}

type Submit = dyn Fn(&mut Shard, Now, StoreRequest);
type Prefetch = dyn Fn(&[&RecordKey]);

/// Queues to the threads.
pub(crate) struct Workers {
    commit: Lane<CommitJob>,
    index: Lane<IndexJob>,
    compact: Lane<CompactJob>,
    readers: Vec<Lane<ReadJob>>,
    next_reader: usize,
    /// A reader for the driver's own thread.
    at_once: Box<Submit>,
    prefetch: Box<Prefetch>,
    threads: Vec<JoinHandle<()>>,
    watchdog: Watchdog,
}

/// The workers of an opened store.
pub(crate) struct StoreWorkers<F: Files, I: Index> {
    pub(crate) committer: Committer<F>,
    pub(crate) reader: Reader<F, I>,
    pub(crate) indexer: Indexer<F, I>,
    pub(crate) compactor: Compactor<F, I>,
}

impl Workers {
    /// Starts the workers and the watchdog, which calls `remove_index` if the index hangs. The threads end when this is dropped.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    pub(crate) fn start<F, I>(
        workers: StoreWorkers<F, I>,
        reports: &mpsc::Sender<WorkerReport>,
        remove_index: impl FnOnce() + Send + 'static,
    ) -> io::Result<Workers>
    where
        F: Files + Send + Sync + 'static,
        I: Index + Send + Sync + 'static,
    {
        let StoreWorkers { mut committer, reader, mut indexer, mut compactor } = workers;
        let mut threads = Vec::new();
        let commit =
            Lane::start("committer", move |job| committer.run(job), reports, &mut threads)?;
        let index = Lane::start("indexer", move |job| indexer.run(job), reports, &mut threads)?;
        let compact =
            Lane::start("compactor", move |job| compactor.run(job), reports, &mut threads)?;
        let mut readers = Vec::new();
        for _ in 0..limits::READERS {
            let reader = reader.clone();
            readers.push(Lane::start("reader", move |job| reader.run(job), reports, &mut threads)?);
        }
        let using = [&index.heartbeat, &compact.heartbeat].into_iter();
        let using = using.chain(readers.iter().map(|reader| &reader.heartbeat)).cloned().collect();
        let watchdog = Watchdog::start(using, remove_index)?;
        let prefetcher = reader.clone();
        let prefetch = Box::new(move |keys: &[&RecordKey]| prefetcher.prefetch(keys));
        let at_once = Box::new(move |shard: &mut Shard, now, request| {
            reader.submit_at_once(shard, now, request)
        });
        Ok(Workers {
            commit,
            index,
            compact,
            readers,
            next_reader: 0,
            at_once,
            prefetch,
            threads,
            watchdog,
        })
    }

    /// Prepares the processor's cache for requests that are about to be submitted.
    pub(crate) fn prefetch<'a>(
        &self,
        shard: &Shard,
        requests: impl Iterator<Item = &'a StoreRequest>,
    ) {
        (self.prefetch)(&shard.prefetch(requests));
    }

    /// Submits a request to the shard, together with its record if that can be read from memory.
    pub(crate) fn submit(&self, shard: &mut Shard, now: Now, request: StoreRequest) {
        (self.at_once)(shard, now, request);
    }

    /// Hands a job to its worker.
    pub(crate) fn dispatch(&mut self, job: Job) {
        match job {
            Job::Commit(job) => self.commit.push(job),
            Job::Index(job) => self.index.push(job),
            Job::Compact(job) => self.compact.push(job),
            Job::Read(job) => {
                let reader = self.next_reader % self.readers.len();
                self.next_reader = reader + 1;
                self.readers[reader].push(job);
            }
        }
    }

    /// Call after a job has finished, because a full queue may have room again.
    pub(crate) fn retry(&mut self) {
        self.commit.flush();
        self.index.flush();
        self.compact.flush();
        self.readers.iter_mut().for_each(Lane::flush);
    }

    /// Joins the threads once they have finished their queued jobs, which closes the files.
    pub(crate) fn stop(self) {
        let Workers {
            commit, index, compact, readers, at_once, prefetch, threads, watchdog, ..
        } = self;
        drop((commit, index, compact, readers, at_once, prefetch));
        for thread in threads {
            // A panic was reported when it happened.
            let _ = thread.join();
        }
        drop(watchdog);
    }
}

/// One thread's job queue. Callers limit their jobs in flight, so `waiting` stays short.
pub(crate) struct Lane<J> {
    sender: SyncSender<J>,
    waiting: VecDeque<J>,
    heartbeat: Arc<Heartbeat>,
}

impl<J: Send + 'static> Lane<J> {
    /// Starts a thread that does the jobs one after the other, until this is dropped.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(crate) fn start<D: Send + 'static>(
        name: &'static str,
        run: impl FnMut(J) -> D + Send + 'static,
        reports: &mpsc::Sender<WorkerReport<D>>,
        threads: &mut Vec<JoinHandle<()>>,
    ) -> io::Result<Lane<J>> {
        let (sender, jobs) = sync_channel(limits::WORKER_JOBS);
        let guard = PanicGuard { name, reports: reports.clone() };
        let heartbeat = Arc::<Heartbeat>::default();
        let beating = Arc::clone(&heartbeat);
        let thread = thread::Builder::new()
            .name(format!("kv-{name}"))
            .spawn(move || work(&jobs, run, &guard, &beating))?;
        threads.push(thread);
        Ok(Lane { sender, waiting: VecDeque::new(), heartbeat })
    }

    pub(crate) fn push(&mut self, job: J) {
        self.waiting.push_back(job);
        self.flush();
    }

    /// Moves waiting jobs into the thread's queue until it is full.
    pub(crate) fn flush(&mut self) {
        while let Some(job) = self.waiting.pop_front() {
            match self.sender.try_send(job) {
                Ok(()) => {}
                // If the channel is disconnected, the thread has reported its panic and the driver is about to stop.
                Err(TrySendError::Full(job) | TrySendError::Disconnected(job)) => {
                    self.waiting.push_front(job);
                    return;
                }
            }
        }
    }
}

fn work<J, D>(
    jobs: &Receiver<J>,
    mut run: impl FnMut(J) -> D,
    guard: &PanicGuard<D>,
    heartbeat: &Heartbeat,
) {
    heartbeat.take_thread();
    while let Ok(job) = jobs.recv() {
        heartbeat.beat();
        let done = run(job);
        heartbeat.beat();
        if guard.reports.blocking_send(WorkerReport::Done(done)).is_err() {
            return;
        }
    }
}

/// Reports a panic of its thread to the driver.
pub(crate) struct PanicGuard<D> {
    pub(crate) name: &'static str,
    pub(crate) reports: mpsc::Sender<WorkerReport<D>>,
}

impl<D> Drop for PanicGuard<D> {
    fn drop(&mut self) {
        if thread::panicking() {
            // This fails only if the driver is gone.
            let _ = self.reports.blocking_send(WorkerReport::Died(self.name));
        }
    }
}
