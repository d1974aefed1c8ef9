//! Exits the process when the index hangs, so that a supervisor can restart it.
//!
//! sled runs its own threads. If one panics or deadlocks, the store's workers wait for ever, and the node would only look slow. No
//! acknowledged write depends on the index, so its files are removed and the next start rebuilds it from the log.
//!
//! A slow disk, an overloaded machine or a suspended process must not trigger this. The watchdog therefore counts polls, not elapsed time.
//! A worker counts as hung only while neither it nor any sled thread is runnable or waiting for I/O. A worker that spins is given longer
//! than any job takes.

use std::fs;
use std::io;
use std::panic;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread;

use crate::runtime::limits;

/// The name prefix of sled's threads.
const INDEX_THREADS: &str = "sled-io-";

/// What a worker's thread is doing.
#[derive(Default, Debug)]
pub(crate) struct Heartbeat {
    /// The OS thread id.
    thread: AtomicI32,
    /// Incremented at the start and end of each job, so it is odd during a job.
    job: AtomicU64,
}

impl Heartbeat {
    /// Registers the calling thread as the worker. Only Linux reports thread states.
    pub(crate) fn take_thread(&self) {
        #[cfg(target_os = "linux")]
        self.thread.store(rustix::thread::gettid().as_raw_pid(), Ordering::Relaxed);
    }

    /// Call at the start and at the end of each job.
    pub(crate) fn beat(&self) {
        self.job.fetch_add(1, Ordering::Relaxed);
    }

    fn job(&self) -> Option<u64> {
        Some(self.job.load(Ordering::Relaxed)).filter(|job| job % 2 == 1)
    }
}

/// Monitors the workers that use the index, until it is dropped.
pub(crate) struct Watchdog {
    _stop: SyncSender<()>,
}

impl Watchdog {
    /// Starts the watchdog thread, which calls `remove_index` before it exits the process.
    ///
    /// # Errors
    /// If a thread cannot be spawned.
    pub(crate) fn start(
        heartbeats: Vec<Arc<Heartbeat>>,
        remove_index: impl FnOnce() + Send + 'static,
    ) -> io::Result<Watchdog> {
        let has_panicked = Arc::new(AtomicBool::new(false));
        note_panics(Arc::clone(&has_panicked));
        let (stop, stopped) = sync_channel(0);
        let watch = move || {
            let mut waits: Vec<Wait> = heartbeats.iter().map(|_| Wait::default()).collect();
            while stopped.recv_timeout(limits::INDEX_LOOKED_AT_EVERY)
                == Err(RecvTimeoutError::Timeout)
            {
                for (wait, heartbeat) in waits.iter_mut().zip(&heartbeats) {
                    let thread = heartbeat.thread.load(Ordering::Relaxed);
                    wait.look(heartbeat.job(), || is_active(thread));
                }
                let hangs = is_hanging(&waits);
                if hangs || has_panicked.load(Ordering::Relaxed) {
                    return end(hangs, remove_index);
                }
            }
        };
        thread::Builder::new().name("kv-watchdog".to_owned()).spawn(watch)?;
        Ok(Watchdog { _stop: stop })
    }
}

fn end(hangs: bool, remove_index: impl FnOnce()) {
    let what = if hangs { "hangs" } else { "lost a thread to a panic" };
    tracing::error!(
        "the index {what}: exiting. Restart the node unless a service manager does. It will rebuild the index from the log, and no \
         acknowledged write is lost"
    );
    remove_index();
    std::process::exit(limits::INDEX_HANGS_EXIT_CODE);
}

/// How long a worker has been in one job, in polls.
#[derive(Clone, Copy, Default, Debug)]
struct Wait {
    job: Option<u64>,
    /// Polls since the job was first seen.
    looks: u32,
    /// Consecutive polls at which no thread was active.
    idle: u32,
}

impl Wait {
    fn look(&mut self, job: Option<u64>, is_active: impl FnOnce() -> bool) {
        if job.is_none() || job != self.job {
            *self = Wait { job, ..Wait::default() };
            return;
        }
        self.looks += 1;
        self.idle = if is_active() { 0 } else { self.idle + 1 };
    }
}

/// Whether a worker hangs. An idle worker does not count while another is active in a long job, because that one may hold the index's lock
/// on a slow disk.
fn is_hanging(waits: &[Wait]) -> bool {
    let is_slow = |wait: &Wait| wait.looks >= limits::INDEX_IDLE_LOOKS && wait.idle == 0;
    let waits_in_vain = waits.iter().any(|wait| wait.idle >= limits::INDEX_IDLE_LOOKS);
    let is_endless = waits.iter().any(|wait| wait.looks >= limits::INDEX_LOOKS);
    is_endless || waits_in_vain && !waits.iter().any(is_slow)
}

/// Whether the worker or any sled thread is runnable or waiting for disk I/O. Assumed true without `/proc`.
fn is_active(worker: i32) -> bool {
    let Ok(threads) = fs::read_dir("/proc/self/task") else { return true };
    let worker = worker.to_string();
    threads.flatten().any(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        let is_meant = thread.file_name() == *worker || name_of(&stat).starts_with(INDEX_THREADS);
        is_meant && matches!(state_of(&stat), Some('R' | 'D'))
    })
}

/// The thread name in a `stat` line. It may contain any character, including parentheses.
fn name_of(stat: &str) -> &str {
    let inner = stat.split_once('(').map_or("", |(_, rest)| rest);
    inner.rsplit_once(')').map_or("", |(name, _)| name)
}

fn state_of(stat: &str) -> Option<char> {
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Installs a hook that records panics in sled's threads, which sled does not report to its callers.
fn note_panics(has_panicked: Arc<AtomicBool>) {
    let earlier = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        let is_sleds = thread::current().name().is_some_and(|name| name.starts_with(INDEX_THREADS));
        has_panicked.fetch_or(is_sleds, Ordering::Relaxed);
        earlier(info);
    }));
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::sync::mpsc::sync_channel;
    use std::thread;

    use super::{
        Heartbeat, INDEX_THREADS, Wait, Watchdog, is_active, is_hanging, name_of, state_of,
    };
    use crate::runtime::limits::{INDEX_HANGS_EXIT_CODE, INDEX_IDLE_LOOKS, INDEX_LOOKS};

    #[test]
    fn a_worker_hangs_when_it_is_long_at_one_job_and_nobody_is_at_work() {
        let mut wait = Wait::default();
        let hangs = |wait: &mut Wait, job, is_active, looks: u32| {
            (0..looks).any(|_| {
                wait.look(job, || is_active);
                is_hanging(std::slice::from_ref(wait))
            })
        };
        assert!(!hangs(&mut wait, None, false, 10 * INDEX_LOOKS), "it has nothing to do");
        assert!(!hangs(&mut wait, Some(1), false, INDEX_IDLE_LOOKS));
        assert!(!hangs(&mut wait, Some(3), false, INDEX_IDLE_LOOKS), "another job");
        assert!(!hangs(&mut wait, Some(3), true, INDEX_IDLE_LOOKS), "a slow disk");
        assert!(hangs(&mut wait, Some(3), false, INDEX_IDLE_LOOKS));
        assert!(hangs(&mut Wait::default(), Some(5), true, INDEX_LOOKS + 1), "it runs in circles");

        let idle = Wait { job: Some(1), looks: INDEX_IDLE_LOOKS, idle: INDEX_IDLE_LOOKS };
        let slow = Wait { idle: 0, ..idle };
        let quick = Wait { looks: 1, ..slow };
        assert!(
            is_hanging(&[idle, quick]) && !is_hanging(&[idle, slow]),
            "one waits for the other"
        );
    }

    #[test]
    fn a_heartbeat_reports_a_job_while_it_runs() {
        let heartbeat = Heartbeat::default();
        assert_eq!(heartbeat.job(), None);
        heartbeat.beat();
        let first = heartbeat.job();
        heartbeat.beat();
        assert_eq!(heartbeat.job(), None);
        heartbeat.beat();
        assert!(first.is_some() && heartbeat.job().is_some() && heartbeat.job() != first);
    }

    #[test]
    fn a_threads_name_and_state_are_read_whatever_it_is_called() {
        let stat = "17 (sled-io-3) D 1 17 17 0 -1 4194304";
        assert_eq!((name_of(stat), state_of(stat)), ("sled-io-3", Some('D')));
        let odd = "18 (a) R (b)) S 1";
        assert_eq!((name_of(odd), state_of(odd)), ("a) R (b)", Some('S')));
        assert_eq!((name_of(""), state_of("")), ("", None));
    }

    /// Set in the child process of the test below, which the watchdog is expected to terminate.
    const IS_TO_END: &str = "KVORUM_TEST_IS_TO_END";

    fn lose_a_thread_of_the_index() {
        let remove_index = || println!("the index is removed");
        let _watchdog = Watchdog::start(Vec::new(), remove_index).expect("a thread");
        let panicking = thread::Builder::new().name(format!("{INDEX_THREADS}7"));
        let panicking = panicking.spawn(|| panic!("as sled does")).expect("a thread");
        assert!(panicking.join().is_err());
        loop {
            thread::park();
        }
    }

    #[test]
    fn a_panic_in_a_thread_of_the_index_ends_the_process_and_removes_the_index() {
        if std::env::var_os(IS_TO_END).is_some() {
            return lose_a_thread_of_the_index();
        }
        let itself = std::env::current_exe().expect("the tests' own program");
        let test = "a_panic_in_a_thread_of_the_index_ends_the_process_and_removes_the_index";
        let mut process = Command::new(itself);
        process.args([test, "--nocapture"]).env(IS_TO_END, "");
        let ended = process.output().expect("a process");
        let printed = String::from_utf8_lossy(&ended.stdout);
        assert_eq!(ended.status.code(), Some(INDEX_HANGS_EXIT_CODE), "{printed}");
        assert!(printed.contains("the index is removed"), "{printed}");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn a_thread_that_waits_for_another_one_is_not_at_work_and_one_that_runs_is() {
        let heartbeat = Heartbeat::default();
        heartbeat.take_thread();
        let me = heartbeat.thread.load(std::sync::atomic::Ordering::Relaxed);
        assert!(is_active(me), "it asks");
        let (tell, told) = sync_channel(0);
        let looks = thread::spawn(move || {
            // Wait until the test thread blocks in `recv`.
            while is_active(me) {
                thread::yield_now();
            }
            tell.send(()).expect("somebody waits");
        });
        told.recv().expect("it is seen asleep");
        looks.join().expect("no panic");
    }
}
