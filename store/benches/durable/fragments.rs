//! Measures the disk throughput of fragments, and its effect on the sync latency of the log.
//!
//! Two workers write fragments as large uploads do: a few parts at once, piece by piece. Meanwhile a bare log keeps appending and syncing
//! small batches. The sync policies for fragments alternate, so that background load affects them equally.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvorum_protocol::limits::{PART_BYTES, PIECE_BYTES};
use kvorum_protocol::{Actor, BucketName, Coding, ContentHash, Key, PartId, RecordKey};
use kvorum_ring::{ClassId, PartitionCount, PartitionId};
use kvorum_store::{
    DiskFiles, FragmentDone, FragmentHead, FragmentJob, FragmentName, FragmentOptions,
    FragmentWorker, limits,
};

use crate::bare_log::BareLog;

const CODING: Coding = Coding { data: 4, parity: 2, piece_bytes: PIECE_BYTES };
const WORKERS: u64 = 2;
/// Parts that each worker writes concurrently.
const AT_ONCE: u64 = 4;
/// Records of one batch of the log.
const RECORDS: usize = 16;
const ROUNDS: u32 = 8;

/// Limits on a fragment's unsynced bytes. The second is the production default.
const WAYS: [(&str, u64); 3] = [
    ("synced when they are sealed", u64::MAX),
    ("synced every 4 MiB", limits::UNSYNCED_FRAGMENT_BYTES),
    ("synced every MiB", 1 << 20),
];

/// The measurements of one sync policy over all rounds.
#[derive(Default)]
struct Seen {
    written: u64,
    seconds: f64,
    log_syncs: Vec<Duration>,
}

impl Seen {
    fn print(mut self, what: &str) {
        self.log_syncs.sort_unstable();
        let at = |share: f64| {
            let place = (self.log_syncs.len() as f64 * share) as usize;
            self.log_syncs.get(place).map_or(0.0, |sync| sync.as_secs_f64() * 1e3)
        };
        let rate = self.written as f64 / 1e6 / self.seconds;
        let [p50, p99, p999] = [0.5, 0.99, 0.999].map(at);
        println!("{what:<41} {rate:>9.0} {p50:>7.2} {p99:>7.2} {p999:>7.2}");
    }
}

/// Measures each sync policy and prints a line for it.
pub(crate) fn measure(root: &Path, seconds: u64) {
    println!(
        "{:<41} {:>9} {:>7} {:>7} {:>7}",
        "fragments beside a log", "MB/s", "p50 ms", "p99 ms", "p99.9"
    );
    let mut log = BareLog::new(&root.join("beside.log"), RECORDS);
    let time = Duration::from_secs(seconds.max(u64::from(ROUNDS)) / u64::from(ROUNDS));
    let (mut alone, mut beside) = (Seen::default(), WAYS.map(|_| Seen::default()));
    for _ in 0..ROUNDS {
        let begin = Instant::now();
        while begin.elapsed() < time {
            alone.log_syncs.push(log.append());
        }
        alone.seconds += begin.elapsed().as_secs_f64();
        for ((_, unsynced_bytes), seen) in WAYS.iter().zip(&mut beside) {
            let directory = root.join("fragments");
            write_beside(&directory, *unsynced_bytes, time, &mut log, seen);
            fs::remove_dir_all(directory).expect("the fragments can be removed");
        }
    }
    alone.print("none");
    WAYS.iter().zip(beside).for_each(|((way, _), seen)| seen.print(way));
    read_back(&root.join("fragments"));
}

fn options(unsynced_bytes: u64) -> FragmentOptions {
    FragmentOptions { unsynced_bytes, ..FragmentOptions::default() }
}

fn write_beside(
    directory: &Path,
    unsynced_bytes: u64,
    time: Duration,
    log: &mut BareLog,
    seen: &mut Seen,
) {
    let files = Arc::new(DiskFiles::new(directory).expect("the directory can be made"));
    let is_over = AtomicBool::new(false);
    let begin = Instant::now();
    thread::scope(|scope| {
        let write = |number| {
            let mut worker = FragmentWorker::new(Arc::clone(&files), options(unsynced_bytes));
            let is_over = &is_over;
            scope.spawn(move || {
                let rounds = (0..).take_while(|_| !is_over.load(Ordering::Relaxed));
                rounds.map(|round| store(&mut worker, number, round).1).sum::<u64>()
            })
        };
        let workers: Vec<_> = (0..WORKERS).map(write).collect();
        while begin.elapsed() < time {
            seen.log_syncs.push(log.append());
        }
        is_over.store(true, Ordering::Relaxed);
        // The workers finish what they have begun.
        for worker in workers {
            seen.written += worker.join().expect("the worker ends well");
        }
    });
    seen.seconds += begin.elapsed().as_secs_f64();
}

/// Stores one fragment each of a few parts, interleaved. Returns their names and total bytes.
fn store(
    worker: &mut FragmentWorker<DiskFiles>,
    number: u64,
    round: u64,
) -> (Vec<FragmentName>, u64) {
    let piece_hash = ContentHash([7; 16]);
    let bytes = Bytes::from(vec![7; CODING.fragment_length(PIECE_BYTES) as usize]);
    let first = (round * WORKERS + number) * AT_ONCE;
    let heads: Vec<_> = (first..first + AT_ONCE).map(|part| Arc::new(head(part))).collect();
    let pieces = CODING.pieces(PART_BYTES);
    for piece in 0..pieces {
        for head in &heads {
            let (head, bytes) = (Arc::clone(head), bytes.clone());
            let piece_length = PIECE_BYTES;
            let job = FragmentJob::Write { head, piece, piece_length, piece_hash, bytes };
            assert_eq!(worker.run(job), FragmentDone::Written);
        }
    }
    let names: Vec<FragmentName> = heads.iter().map(|head| head.name()).collect();
    for name in &names {
        let done = worker.run(FragmentJob::Seal { name: *name, length: PART_BYTES });
        assert!(matches!(done, FragmentDone::Sealed(_)), "{done:?}");
    }
    (names, u64::from(pieces) * AT_ONCE * bytes.len() as u64)
}

fn head(part: u64) -> FragmentHead {
    let (bucket, key) = ("b".parse::<BucketName>(), Key::new("k"));
    let (bucket, key) = (bucket.expect("a name"), key.expect("a key"));
    let partitions = PartitionCount::new(4).expect("a power of two");
    FragmentHead {
        key: RecordKey::new(ClassId(0), partitions, bucket, key),
        upload: Actor(1),
        part: PartId(part),
        number: 0,
        partition: PartitionId(0),
        coding: CODING,
        index: 0,
    }
}

/// Reads fragments whole, first from the disk and then from memory.
fn read_back(directory: &Path) {
    let files = Arc::new(DiskFiles::new(directory).expect("the directory can be made"));
    let mut worker = FragmentWorker::new(files, options(limits::UNSYNCED_FRAGMENT_BYTES));
    let names: Vec<FragmentName> =
        (0..8).flat_map(|round| store(&mut worker, 0, round).0).collect();
    #[cfg(target_os = "linux")]
    for name in &names {
        let file =
            std::fs::File::open(directory.join(name.to_string())).expect("the fragment is there");
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)
            .expect("the system takes advice");
    }
    for from in ["reading them from the disk", "reading them from memory"] {
        let (begin, mut bytes) = (Instant::now(), 0);
        for name in &names {
            for piece in 0..CODING.pieces(PART_BYTES) {
                let length = CODING.fragment_length(PIECE_BYTES);
                let job = FragmentJob::Read { name: *name, piece, offset: 0, length };
                let FragmentDone::Read(read) = worker.run(job) else { panic!("it is readable") };
                bytes += read.len();
            }
        }
        println!("{from:<41} {:>9.0}", bytes as f64 / 1e6 / begin.elapsed().as_secs_f64());
    }
}
