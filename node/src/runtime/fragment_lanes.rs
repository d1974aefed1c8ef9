//! The threads that look after the files of large values, and how they make way for small requests.
//!
//! A low priority keeps them from the processors, but not from the disk: a sync of the log waits for all that is being written. So a writer
//! *rests* after each job, for longer the more small requests came during it, and meanwhile lets no bytes gather for one long sync. Its answer
//! waits as long, which slows the whole transfer down to the client. A node without small requests never rests.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kvorum_protocol::PartId;
use kvorum_store::{
    Files, FragmentDone, FragmentJob, FragmentName, FragmentOptions, FragmentWorker,
};
use tokio::sync::mpsc;

use crate::runtime::limits;
use crate::runtime::workers::{Lane, WorkerReport};

/// A job and its number.
pub(super) type Numbered<T> = (u64, T);

/// The threads that look after the files.
pub(super) struct Lanes {
    /// Writing, sealing and removing: all such jobs of a part go to the same one.
    writers: Vec<Lane<Numbered<FragmentJob>>>,
    readers: Vec<Lane<Numbered<FragmentJob>>>,
    next_reader: usize,
    threads: Vec<JoinHandle<()>>,
}

impl Lanes {
    pub(super) fn start<F: Files>(
        files: &Arc<F>,
        options: FragmentOptions,
        small: &SmallRequests,
        reports: &mpsc::Sender<WorkerReport<Numbered<FragmentDone>>>,
    ) -> io::Result<Lanes> {
        let mut threads = Vec::new();
        let worker = || FragmentWorker::new(Arc::clone(files), options);
        let (mut writers, mut readers) = (Vec::new(), Vec::new());
        for _ in 0..limits::FRAGMENT_WRITERS {
            let (mut worker, small) = (worker(), small.clone());
            let run = move |(number, job)| (number, write_and_rest(&mut worker, job, &small));
            writers.push(Lane::start("fragments", run, reports, &mut threads)?);
        }
        for _ in 0..limits::READERS {
            let mut worker = worker();
            let run = move |(number, job)| (number, worker.run(job));
            readers.push(Lane::start("fragments", run, reports, &mut threads)?);
        }
        Ok(Lanes { writers, readers, next_reader: 0, threads })
    }

    pub(super) fn hand_out(&mut self, number: u64, job: FragmentJob) {
        let part = match job {
            FragmentJob::Remove { names } => return self.remove(number, names),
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

    /// Lets each writer remove what it may have open.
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

    pub(super) fn retry(&mut self) {
        self.writers.iter_mut().chain(&mut self.readers).for_each(Lane::flush);
    }

    pub(super) fn stop(self) {
        let Lanes { writers, readers, threads, .. } = self;
        drop((writers, readers));
        for thread in threads {
            let _ = thread.join();
        }
    }
}

/// Counts the small requests that a node takes part in.
#[derive(Clone, Default)]
pub(super) struct SmallRequests(Arc<AtomicU32>);

impl SmallRequests {
    pub(super) fn count_one(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// It wraps around.
    fn so_far(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

fn write_and_rest<F: Files>(
    worker: &mut FragmentWorker<F>,
    job: FragmentJob,
    small: &SmallRequests,
) -> FragmentDone {
    let (begun, before) = (Instant::now(), small.so_far());
    let done = worker.run(job);
    let took = begun.elapsed();
    let rest = rest_after(took, small.so_far().wrapping_sub(before));
    worker.sync_at_once(!rest.is_zero());
    thread::sleep(rest);
    done
}

/// The rest after a job during which so many small requests came.
fn rest_after(took: Duration, small: u32) -> Duration {
    (limits::REST_FOR_A_REQUEST * small).min(took).min(limits::REST_LONGEST)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::rest_after;
    use crate::runtime::limits::{REST_FOR_A_REQUEST, REST_LONGEST};

    #[test]
    fn a_writer_rests_only_for_small_requests_and_is_never_kept_from_its_work() {
        let took = Duration::from_millis(10);
        assert_eq!(rest_after(took, 0), Duration::ZERO);
        assert_eq!(rest_after(took, 2), 2 * REST_FOR_A_REQUEST);
        assert_eq!(rest_after(took, u32::MAX), took);
        assert_eq!(rest_after(1_000 * took, u32::MAX), REST_LONGEST);
    }
}
