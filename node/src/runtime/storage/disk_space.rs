//! Monitors the free space on the disks of the log, the index, the fragments and the node's directory.
//!
//! A separate thread measures every few seconds, because a hung disk would block the caller. The driver passes the results to the store,
//! the log and the node's status.
//!
//! The same thread checks whether the disk accepts fragments. After a failed fragment write, or when the directory is not writable, it
//! writes a probe file at each measurement until that succeeds. A healthy disk is never probed.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use kvorum_protocol::message::{DiskFault, DiskRoom};
use kvorum_store::files::FileErrorKind;
use kvorum_store::{FragmentError, Now, ShardStats};
use rustix::fs::{Access, access, statvfs};

use crate::runtime::limits;
use crate::runtime::storage::set_aside::OWNER_FILE;

const MIB: u64 = 1 << 20;

/// A file system's size, and the space available to unprivileged processes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DiskSpace {
    pub(crate) total_bytes: u64,
    pub(crate) free_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system of a directory. `None` if it reports no size.
    pub(crate) fn of(directory: &Path) -> Option<DiskSpace> {
        let disk = statvfs(directory).ok().filter(|disk| disk.f_blocks > 0)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        Some(DiskSpace { total_bytes: bytes(disk.f_blocks), free_bytes: bytes(disk.f_bavail) })
    }

    fn is_low(self) -> bool {
        let share = self.total_bytes / limits::DISK_LOW_SHARE;
        self.free_bytes < share.min(limits::DISK_LOW_BYTES)
    }
}

/// One measurement.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Measured {
    pub(crate) log: Option<DiskSpace>,
    pub(crate) index: Option<DiskSpace>,
    /// `None` if the fragments are on the log's disk.
    pub(crate) fragments: Option<DiskSpace>,
    /// The disk of the node's directory, which needs little space.
    directory: Option<DiskSpace>,
    /// The mean size of a fragment of a large value; 0 when there is none.
    pub(crate) mean_fragment_bytes: u64,
    /// The disk of the log, the index or the fragments has almost no free inodes.
    lacks_inodes: bool,
    /// Why fragments cannot be written.
    write_error: Option<FragmentError>,
}

impl Measured {
    /// Why the disk does not accept fragments.
    pub(crate) fn fault(&self) -> Option<DiskFault> {
        if self.lacks_inodes {
            return Some(DiskFault::NoInodes);
        }
        Some(match self.write_error? {
            FragmentError::Full => DiskFault::NoSpace,
            FragmentError::Disk(error) => match error.kind {
                FileErrorKind::Io(io::ErrorKind::ReadOnlyFilesystem) => DiskFault::ReadOnly,
                FileErrorKind::Io(io::ErrorKind::PermissionDenied) => DiskFault::NoPermission,
                _ => DiskFault::Io,
            },
            _ => DiskFault::Io,
        })
    }

    /// Combines the measurement with the store's state. A disk without room for a new segment is not full yet, because clients can still
    /// use some preallocated ones.
    pub(crate) fn room(&self, store: &ShardStats) -> DiskRoom {
        let mut disks = [self.log, self.index, self.fragments].into_iter().flatten();
        if store.refuses_clients || store.index_full {
            DiskRoom::Full
        } else if store.disk_full || disks.any(DiskSpace::is_low) || self.is_directory_low() {
            DiskRoom::Low
        } else if self.log.is_some() {
            DiskRoom::Enough
        } else {
            DiskRoom::Unknown(0)
        }
    }

    fn lacks_fragment_directory(&self) -> bool {
        matches!(self.write_error, Some(FragmentError::Disk(error)) if error.is_not_found())
    }

    fn is_directory_low(&self) -> bool {
        self.directory.is_some_and(|disk| disk.free_bytes < limits::DIRECTORY_LOW_BYTES)
    }

    /// The free bytes to report: those of the log's disk, unless only another disk is short of space.
    pub(crate) fn free_bytes(&self, store: &ShardStats) -> u64 {
        let log_is_short = store.refuses_clients || self.log.is_some_and(DiskSpace::is_low);
        let index_is_short = store.index_full || self.index.is_some_and(DiskSpace::is_low);
        let disk = if log_is_short {
            self.log
        } else if index_is_short {
            self.index
        } else if self.fragments.is_some_and(DiskSpace::is_low) {
            self.fragments
        } else if self.is_directory_low() {
            self.directory
        } else {
            self.log
        };
        disk.map_or(0, |disk| disk.free_bytes)
    }
}

/// The disks of one node.
pub(crate) struct Disks {
    /// Those of the log, the index, the node and the fragments.
    directories: [PathBuf; 4],
    latest: Arc<Mutex<(u64, Measured)>>,
    /// How many measurements the driver has seen.
    seen: u64,
    notices: Notices,
    /// The fault that was logged last.
    logged_fault: Option<DiskFault>,
    /// The thread ends when this and its clones are dropped.
    write_errors: SyncSender<FragmentError>,
}

impl Disks {
    /// Starts the thread, for the directories of the log, the index, the node and the fragments. `probe` tests whether a fragment can be written.
    /// It writes a test file only if its argument says that the disk is suspect.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(crate) fn start(
        directories: [PathBuf; 4],
        probe: impl Fn(bool) -> Result<(), FragmentError> + Send + 'static,
    ) -> io::Result<Disks> {
        let latest = Arc::<Mutex<(u64, Measured)>>::default();
        let (write_errors, reported) = sync_channel(1);
        let (measured, paths) = (Arc::clone(&latest), directories.clone());
        let measure = move || measure(&paths, probe, &measured, &reported);
        thread::Builder::new().name("kv-disks".to_owned()).spawn(measure)?;
        let notices = Notices::default();
        Ok(Disks { directories, latest, seen: 0, notices, logged_fault: None, write_errors })
    }

    /// The channel on which fragment writers report failed writes.
    pub(crate) fn write_errors(&self) -> SyncSender<FragmentError> {
        self.write_errors.clone()
    }

    pub(crate) fn latest(&self) -> Measured {
        locked(&self.latest).1
    }

    /// The latest measurement, if it is new since the last call.
    pub(crate) fn news(&mut self) -> Option<Measured> {
        let (number, measured) = *locked(&self.latest);
        let is_new = number > self.seen;
        self.seen = number;
        is_new.then_some(measured)
    }

    /// Logs a change of state, with advice.
    pub(crate) fn log_change(&mut self, now: Now, measured: &Measured, store: &ShardStats) {
        self.log_fault(measured);
        let room = measured.room(store);
        if !self.notices.is_due(now, room) {
            return;
        }
        let mib = |disk: Option<DiskSpace>| disk.map_or(0, |disk| disk.free_bytes / MIB);
        let (log_free_mib, index_free_mib) = (mib(measured.log), mib(measured.index));
        let fragments_free_mib = mib(measured.fragments.or(measured.log));
        let [log, index, directory, fragments] =
            self.directories.each_ref().map(|directory| directory.display());
        match room {
            DiskRoom::Full => tracing::error!(
                %log, log_free_mib, %index, index_free_mib,
                "THE DISK IS FULL. This node refuses writes, and the other owners take them; deletes still work. Add disk space, \
                 or delete data"
            ),
            DiskRoom::Low if measured.is_directory_low() => tracing::warn!(
                %directory,
                "the disk of this node's directory is full: free some space, so that it can save changes of buckets, tokens and the layout"
            ),
            DiskRoom::Low => tracing::warn!(
                %log, log_free_mib, %index, index_free_mib, %fragments, fragments_free_mib,
                "the disk is nearly full: add disk space or delete data before this node has to refuse writes"
            ),
            DiskRoom::Enough | DiskRoom::Unknown(_) => {
                tracing::info!(%log, log_free_mib, %index, index_free_mib, "the disk has room again");
            }
        }
    }

    fn log_fault(&mut self, measured: &Measured) {
        let fault = measured.fault();
        if std::mem::replace(&mut self.logged_fault, fault) == fault {
            return;
        }
        let [.., directory] = &self.directories;
        let (directory, error) =
            (directory.display(), measured.write_error.map(tracing::field::display));
        match fault {
            Some(_) if measured.lacks_fragment_directory() => tracing::error!(
                %directory,
                "this node cannot store large values: their directory is missing, or has lost its file `owner`. Mount its disk. After \
                 replacing the disk, restart the node"
            ),
            Some(fault) => tracing::error!(
                %directory, error,
                "this node cannot store large values: {fault}. Fix the disk; the node needs no restart"
            ),
            None => tracing::info!(%directory, "this node can store large values again"),
        }
    }
}

fn locked(latest: &Mutex<(u64, Measured)>) -> MutexGuard<'_, (u64, Measured)> {
    latest.lock().unwrap_or_else(PoisonError::into_inner)
}

fn measure(
    [log, index, directory, fragments]: &[PathBuf; 4],
    probe: impl Fn(bool) -> Result<(), FragmentError>,
    latest: &Mutex<(u64, Measured)>,
    write_errors: &Receiver<FragmentError>,
) {
    let (mut reported, mut write_error) = (None, None);
    loop {
        let is_suspect = write_error.is_some() || access(fragments, Access::WRITE_OK).is_err();
        write_error = reported.or_else(|| probe(is_suspect).err());
        let measured = Measured {
            log: DiskSpace::of(log),
            index: DiskSpace::of(index),
            fragments: DiskSpace::of(fragments).filter(|_| device_of(fragments) != device_of(log)),
            directory: DiskSpace::of(directory),
            mean_fragment_bytes: mean_file_bytes(fragments),
            lacks_inodes: [log, index, fragments].into_iter().any(|path| lacks_inodes(path)),
            write_error,
        };
        let mut latest = locked(latest);
        *latest = (latest.0 + 1, measured);
        drop(latest);
        // The first error is published at once. Further ones wait for the next measurement.
        let mut wait = limits::DISK_MEASURED_EVERY;
        if write_error.is_some() {
            thread::sleep(std::mem::take(&mut wait));
        }
        reported = match write_errors.recv_timeout(wait) {
            Err(RecvTimeoutError::Disconnected) => return,
            received => received.ok(),
        };
    }
}

/// Identifies the file system of a path.
pub(crate) fn device_of(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().map(|it| it.dev())
}

/// File systems that allocate inodes on demand report a total of 0.
fn lacks_inodes(directory: &Path) -> bool {
    statvfs(directory).is_ok_and(|disk| disk.f_files > 0 && disk.f_favail < limits::INODES_NEEDED)
}

/// The mean size of the first files that a directory and its subdirectories list. Fragments are named by hashes, so these are a fair sample.
fn mean_file_bytes(directory: &Path) -> u64 {
    let entries = |directory: &Path| fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries(directory).take(limits::FRAGMENTS_SAMPLED).flat_map(|entry| {
        match entry.file_type().is_ok_and(|it| it.is_dir()) {
            true => Vec::from_iter(entries(&entry.path()).take(limits::FRAGMENTS_SAMPLED)),
            false => vec![entry],
        }
    });
    let fragments = files.filter(|file| file.file_name() != OWNER_FILE);
    let sample = fragments.take(limits::FRAGMENTS_SAMPLED);
    let sizes = Vec::from_iter(sample.filter_map(|file| Some(file.metadata().ok()?.len())));
    sizes.iter().sum::<u64>().checked_div(sizes.len() as u64).unwrap_or(0)
}

/// The last logged state. Deterioration is logged at once, and improvement after a delay, because a disk near a threshold flaps.
#[derive(Default, Debug)]
struct Notices {
    told: u8,
    at_ns: u64,
}

impl Notices {
    fn is_due(&mut self, now: Now, room: DiskRoom) -> bool {
        let badness = match room {
            DiskRoom::Enough | DiskRoom::Unknown(_) => 0,
            DiskRoom::Low => 1,
            DiskRoom::Full => 2,
        };
        let pause_ns = u64::try_from(limits::DISK_NOTICE_PAUSE.as_nanos()).unwrap_or(u64::MAX);
        let is_rested = now.mono_ns >= self.at_ns.saturating_add(pause_ns);
        let is_due = badness > self.told || (badness < self.told && is_rested);
        if is_due {
            (self.told, self.at_ns) = (badness, now.mono_ns);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use kvorum_protocol::message::{DiskFault, DiskRoom};
    use kvorum_store::files::FileOperation;
    use kvorum_store::{FileError, FragmentError, Now, ShardStats};
    use rustix::io::Errno;

    use super::{DiskSpace, Disks, Measured, Notices};
    use crate::runtime::limits::DISK_NOTICE_PAUSE;

    #[test]
    fn a_disk_is_low_before_it_is_full_and_the_worse_of_two_counts() {
        let disk = |free_bytes| Some(DiskSpace { total_bytes: 1_000, free_bytes });
        let of = |log, index, store: ShardStats| {
            Measured { log, index, ..Measured::default() }.room(&store)
        };
        let fine = ShardStats::default();
        assert_eq!(of(disk(500), disk(500), fine), DiskRoom::Enough);
        assert_eq!(of(disk(99), disk(500), fine), DiskRoom::Low);
        assert_eq!(of(disk(500), disk(99), fine), DiskRoom::Low);
        assert_eq!(of(disk(500), None, ShardStats { disk_full: true, ..fine }), DiskRoom::Low);
        let refusing = ShardStats { refuses_clients: true, disk_full: true, ..fine };
        assert_eq!(of(disk(500), None, refusing), DiskRoom::Full);
        assert_eq!(of(None, None, ShardStats { index_full: true, ..fine }), DiskRoom::Full);
        assert_eq!(of(None, None, fine), DiskRoom::Unknown(0));
    }

    #[test]
    fn the_disk_of_the_directory_is_low_only_when_it_is_almost_full() {
        let disk = |free_bytes| Some(DiskSpace { total_bytes: 1 << 30, free_bytes });
        let of = |directory| Measured { log: disk(1 << 29), directory, ..Measured::default() };
        let fine = ShardStats::default();
        assert_eq!(of(disk(2 << 20)).room(&fine), DiskRoom::Enough);
        assert_eq!(of(disk(4_096)).room(&fine), DiskRoom::Low);
        assert_eq!(of(disk(4_096)).free_bytes(&fine), 4_096);
    }

    #[test]
    fn the_free_bytes_are_those_of_the_disk_that_is_short_of_space() {
        let disk = |free_bytes| Some(DiskSpace { total_bytes: 1_000, free_bytes });
        let of = |log, index, store: ShardStats| {
            Measured { log, index, ..Measured::default() }.free_bytes(&store)
        };
        let fine = ShardStats::default();
        assert_eq!(of(disk(500), disk(400), fine), 500);
        assert_eq!(of(disk(500), disk(30), fine), 30);
        assert_eq!(of(disk(50), disk(30), fine), 50);
        assert_eq!(of(disk(500), disk(200), ShardStats { index_full: true, ..fine }), 200);
        assert_eq!(of(disk(150), disk(900), ShardStats { refuses_clients: true, ..fine }), 150);
        assert_eq!(of(None, disk(500), fine), 0);
    }

    #[test]
    fn a_fault_is_named_by_the_error_of_the_system_and_a_lack_of_inodes_first() {
        let of = |errno: Errno, lacks_inodes| {
            let error = FileError::from_io(FileOperation::Create, &io::Error::from(errno));
            let write_error = Some(FragmentError::from(error));
            Measured { lacks_inodes, write_error, ..Measured::default() }.fault()
        };
        for (errno, fault) in [
            (Errno::NOSPC, DiskFault::NoSpace),
            (Errno::DQUOT, DiskFault::NoSpace),
            (Errno::ROFS, DiskFault::ReadOnly),
            (Errno::ACCESS, DiskFault::NoPermission),
            (Errno::PERM, DiskFault::NoPermission),
            (Errno::IO, DiskFault::Io),
        ] {
            assert_eq!(of(errno, false), Some(fault));
        }
        assert_eq!(of(Errno::NOSPC, true), Some(DiskFault::NoInodes));
        assert_eq!(Measured::default().fault(), None);
    }

    #[test]
    fn a_large_disk_with_room_for_days_is_not_low() {
        let of = |free_bytes| {
            let log = Some(DiskSpace { total_bytes: 1 << 40, free_bytes });
            Measured { log, ..Measured::default() }.room(&ShardStats::default())
        };
        assert_eq!((of(50 << 30), of(9 << 30)), (DiskRoom::Enough, DiskRoom::Low));
    }

    #[test]
    fn deterioration_is_logged_at_once_and_improvement_after_a_pause() {
        let mut notices = Notices::default();
        let at = |ms| Now { mono_ns: 1, wall_ms: 0 }.after_ms(ms);
        let mut is_due = |ms, room| notices.is_due(Now { mono_ns: at(ms), wall_ms: 0 }, room);
        let pause_ms = u64::try_from(DISK_NOTICE_PAUSE.as_millis()).unwrap();
        assert!(!is_due(0, DiskRoom::Enough));
        assert!(is_due(1, DiskRoom::Low) && is_due(2, DiskRoom::Full));
        assert!(!is_due(3, DiskRoom::Low) && !is_due(4, DiskRoom::Full), "at the edge");
        assert!(is_due(2 + pause_ms, DiskRoom::Enough));
        assert!(!is_due(2 + 2 * pause_ms, DiskRoom::Enough));
    }

    #[test]
    fn the_disk_of_a_directory_is_measured() {
        let root = tempfile::tempdir().unwrap();
        let space = DiskSpace::of(root.path()).expect("the system says");
        assert!(space.total_bytes >= space.free_bytes && space.total_bytes > 0);
        assert_eq!(DiskSpace::of(&root.path().join("absent")), None);
        let path = root.path().to_owned();
        let mut disks = Disks::start(std::array::from_fn(|_| path.clone()), |_| Ok(())).unwrap();
        let measured = loop {
            if let Some(measured) = disks.news() {
                break measured;
            }
            std::thread::yield_now();
        };
        assert_eq!(measured.log.map(|log| log.total_bytes), Some(space.total_bytes));
        assert_eq!(disks.latest().index.map(|index| index.total_bytes), Some(space.total_bytes));
    }
}
