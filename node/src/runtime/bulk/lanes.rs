//! The I/O threads for fragment files: a few throttled writers, a few readers, and one that lists the directory.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::thread::{self, JoinHandle};

use kvorum_protocol::PartId;
use kvorum_store::{
    Files, FragmentDirectory, FragmentDone, FragmentError, FragmentJob, FragmentName,
    FragmentOptions, FragmentWorker,
};
use tokio::sync::mpsc;

use crate::runtime::bulk::throttle::SmallRequests;
use crate::runtime::limits;
use crate::runtime::storage::workers::{Lane, WorkerReport};

/// A job and its number.
pub(crate) type Numbered<T> = (u64, T);

pub(crate) struct Lanes {
    /// All write, seal and remove jobs of one part go to the same writer.
    writers: Vec<Lane<Numbered<FragmentJob>>>,
    readers: Vec<Lane<Numbered<FragmentJob>>>,
    next_reader: usize,
    /// A listing can take seconds, and must not delay reads.
    lister: Lane<Numbered<FragmentJob>>,
    threads: Vec<JoinHandle<()>>,
}

impl Lanes {
    pub(crate) fn start<F: Files>(
        directory: &Arc<FragmentDirectory<F>>,
        options: FragmentOptions,
        small: &SmallRequests,
        write_errors: &SyncSender<FragmentError>,
        reports: &mpsc::Sender<WorkerReport<Numbered<FragmentDone>>>,
    ) -> io::Result<Lanes> {
        let mut threads = Vec::new();
        let worker = || FragmentWorker::sharing(Arc::clone(directory), options);
        let (mut writers, mut readers) = (Vec::new(), Vec::new());
        for _ in 0..limits::FRAGMENT_WRITERS {
            let (mut worker, small, write_errors) = (worker(), small.clone(), write_errors.clone());
            let run = move |(number, job)| {
                let done = write_and_rest(&mut worker, job, &small);
                if let FragmentDone::Failed(
                    error @ (FragmentError::Full | FragmentError::Disk(_)),
                ) = done
                {
                    // If the channel is full, an earlier error is being reported.
                    let _ = write_errors.try_send(error);
                }
                (number, done)
            };
            writers.push(Lane::start("fragments", run, reports, &mut threads)?);
        }
        for _ in 0..limits::READERS {
            let mut worker = worker();
            let run = move |(number, job)| (number, read(&mut worker, job));
            readers.push(Lane::start("fragments", run, reports, &mut threads)?);
        }
        let mut worker = worker();
        let run = move |(number, job)| (number, worker.run(job));
        let lister = Lane::start("fragments", run, reports, &mut threads)?;
        Ok(Lanes { writers, readers, next_reader: 0, lister, threads })
    }

    pub(crate) fn dispatch(&mut self, number: u64, job: FragmentJob) {
        let part = match job {
            FragmentJob::Remove { names } => return self.remove(number, names),
            FragmentJob::List => return self.lister.push((number, job)),
            FragmentJob::Write { ref head, .. } => Some(head.part),
            FragmentJob::Seal { name, .. } => Some(name.part),
            _ => None,
        };
        let lane = match part {
            Some(part) => {
                let writer = self.writer_of(part);
                &mut self.writers[writer]
            }
            None => {
                self.next_reader = (self.next_reader + 1) % self.readers.len();
                &mut self.readers[self.next_reader]
            }
        };
        lane.push((number, job));
    }

    fn writer_of(&self, PartId(part): PartId) -> usize {
        part as usize % self.writers.len()
    }

    /// Sends each removal to the part's writer, which may have the file open.
    fn remove(&mut self, number: u64, names: Vec<FragmentName>) {
        let mut shares = vec![Vec::new(); self.writers.len()];
        for name in names {
            shares[self.writer_of(name.part)].push(name);
        }
        for (lane, names) in self.writers.iter_mut().zip(shares) {
            if !names.is_empty() {
                lane.push((number, FragmentJob::Remove { names }));
            }
        }
    }

    pub(crate) fn retry(&mut self) {
        self.writers.iter_mut().chain(&mut self.readers).for_each(Lane::flush);
    }

    pub(crate) fn stop(self) {
        let Lanes { writers, readers, lister, threads, .. } = self;
        drop((writers, readers, lister));
        for thread in threads {
            let _ = thread.join();
        }
    }
}

fn write_and_rest<F: Files>(
    worker: &mut FragmentWorker<F>,
    job: FragmentJob,
    small: &SmallRequests,
) -> FragmentDone {
    let span = small.span();
    let done = worker.run(job);
    let rest = span.rest();
    worker.sync_at_once(!rest.is_zero());
    thread::sleep(rest);
    done
}

/// Runs a reader's job. Logs the file if a scrub cannot read it, which follows every other read error.
fn read<F: Files>(worker: &mut FragmentWorker<F>, job: FragmentJob) -> FragmentDone {
    let FragmentJob::Scrub { name } = job else { return worker.run(job) };
    let done = worker.run(job);
    if let FragmentDone::Failed(FragmentError::Disk(error)) = &done {
        tracing::warn!(
            file = %name,
            %error,
            "cannot read a fragment. Check the file's permissions and its disk. Moving the file out of the data directory starts a \
             reconstruction. Keep the file until `kv status` is healthy, because other nodes may have lost fragments of the same value"
        );
    }
    done
}
