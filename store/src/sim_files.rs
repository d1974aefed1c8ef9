//! A deterministic simulated disk that exhibits every failure that [`crate::files`] allows.
//!
//! Each file keeps its *synced* bytes and, in order, every change since; the directory does the same for names. Reads see all of it. A
//! crash keeps the synced state and any subset of the unsynced changes, each whole or torn at a sector. The subset is drawn from a seed
//! ([`SimFiles::crash`]), or the crash is an exact cut through a recorded run ([`Recording::prefix`]), which the exhaustive crash tests
//! use.
//!
//! Faults: the n-th operation fails ([`SimFiles::fail_nth`]), nothing can be read ([`SimFiles::set_unreadable`]), the disk is full
//! ([`SimFiles::set_capacity`]), bits flip permanently ([`SimFiles::flip`]). After a failed sync the unsynced bytes are gone although reads
//! still show them, as on Linux; the next sync succeeds and saves nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::files::{File, FileError, FileErrorKind, FileOperation, Files};
use crate::log::FRAME_HEADER_BYTES;
use crate::random::Stream;

/// Bytes that a disk writes atomically.
pub const SECTOR_BYTES: u64 = 512;

/// A fault that hits one operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// It fails with an I/O error and has no effect.
    Eio,
    /// It fails for lack of space and has no effect.
    NoSpace,
    /// Half of a write is written, then the disk is full. For anything but a write the same as `NoSpace`.
    ShortWrite,
    /// A read comes back with one bit wrong, once. No effect on anything but a read.
    FlipRead,
    /// The process dies during the operation. A power cut may keep, lose or tear a write in progress. Other operations have no effect.
    Death,
}

impl Fault {
    /// The faults that report an error.
    pub const ERRORS: [Fault; 3] = [Fault::Eio, Fault::NoSpace, Fault::ShortWrite];
}

/// A simulated directory. Clones share it; a crash cuts off everything that was opened before.
#[derive(Clone, Debug, Default)]
pub struct SimFiles {
    state: Arc<Mutex<State>>,
    /// The incarnation of the process. Handles and clones from earlier ones only return errors.
    life: u64,
    /// The prefix of its file names: empty, or a name and a slash.
    directory: Arc<str>,
}

#[derive(Clone, Debug, Default)]
struct State {
    disk: Disk,
    life: u64,
    operations: u64,
    fault: Option<(u64, Fault)>,
    unreadable: bool,
    capacity: Option<u64>,
    copies_on_write: bool,
    recording: Option<Vec<Recorded>>,
    syncs: u64,
    bytes_written: u64,
}

/// A snapshot of the disk, including the state of open files.
#[derive(Clone, Debug)]
pub struct FilesMoment(State);

/// The operations of the disk so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SimCounts {
    /// Operations of any kind.
    pub operations: u64,
    /// Syncs of files and of the directory.
    pub syncs: u64,
    /// Bytes of all writes.
    pub bytes_written: u64,
}

impl SimFiles {
    /// An empty disk.
    pub fn new() -> SimFiles {
        SimFiles::default()
    }

    fn from_disk(disk: Disk) -> SimFiles {
        let state = State { disk, ..State::default() };
        SimFiles { state: Arc::new(Mutex::new(state)), life: 0, directory: Arc::default() }
    }

    /// Another directory on the same disk. It shares space, faults and power cuts, but its names are synced separately.
    pub fn directory(&self, name: &str) -> SimFiles {
        SimFiles { directory: format!("{name}/").into(), ..self.clone() }
    }

    fn path(&self, name: &str) -> String {
        format!("{}{name}", self.directory)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// An independent copy, with synced and unsynced changes.
    pub fn snapshot(&self) -> SimFiles {
        SimFiles::from_disk(self.lock().disk.clone())
    }

    /// Cuts the power. Keeps what was synced and a seeded part of the rest, and returns the disk as the next process sees it. Everything
    /// that was open fails from now on.
    pub fn crash(&self, seed: u64) -> SimFiles {
        let mut stream = Stream::new(seed, "crash");
        self.end_life(|disk| disk.crashed(&mut |_| Fate::drawn(&mut stream)))
    }

    /// Kills the process but not the machine: all writes come back, and unsynced ones stay unsynced.
    pub fn kill(&self) -> SimFiles {
        self.end_life(Disk::clone)
    }

    fn end_life(&self, next: impl FnOnce(&Disk) -> Disk) -> SimFiles {
        let mut state = self.lock();
        state.disk = next(&state.disk);
        state.life += 1;
        (state.fault, state.unreadable) = (None, false);
        SimFiles { state: self.state.clone(), life: state.life, directory: self.directory.clone() }
    }

    /// A snapshot for [`SimFiles::return_to`].
    pub fn moment(&self) -> FilesMoment {
        FilesMoment(self.lock().clone())
    }

    /// Restores a snapshot. Files that were open at the time work again; files opened later do not.
    pub fn return_to(&self, moment: &FilesMoment) {
        *self.lock() = moment.0.clone();
    }

    /// Injects `fault` once, into the n-th operation from now (0 is the next one).
    pub fn fail_nth(&self, n: u64, fault: Fault) {
        let mut state = self.lock();
        state.fault = Some((state.operations + n, fault));
    }

    /// Whether a fault set by [`SimFiles::fail_nth`] has not fired yet.
    pub fn fault_is_pending(&self) -> bool {
        self.lock().fault.is_some()
    }

    /// Fails all reads until this is reset or the process dies.
    pub fn set_unreadable(&self, unreadable: bool) {
        self.lock().unreadable = unreadable;
    }

    /// Limits the bytes of all files together; `None` lifts the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// Makes each write take new space before it frees what it overwrites, as btrfs and ZFS do.
    pub fn set_copies_on_write(&self, copies: bool) {
        self.lock().copies_on_write = copies;
    }

    /// Bytes of all files together.
    pub fn used(&self) -> u64 {
        self.lock().disk.used()
    }

    /// Flips bits of one byte permanently, synced or not. Returns false when the file has no such byte.
    pub fn flip(&self, name: &str, offset: u64, mask: u8) -> bool {
        self.lock().disk.flip(&self.path(name), offset, mask)
    }

    /// Starts recording every change and sync of this disk.
    pub fn start_recording(&self) -> Recording {
        let mut state = self.lock();
        state.recording = Some(Vec::new());
        Recording { start: state.disk.clone(), files: self.clone() }
    }

    /// The operation counts, across all restarts.
    pub fn counts(&self) -> SimCounts {
        let state = self.lock();
        SimCounts {
            operations: state.operations,
            syncs: state.syncs,
            bytes_written: state.bytes_written,
        }
    }

    /// Runs one operation: counts it, and applies a fault that is due.
    fn operate<T>(
        &self,
        operation: FileOperation,
        run: impl FnOnce(&mut State, Option<Fault>) -> Result<T, FileErrorKind>,
    ) -> Result<T, FileError> {
        let mut state = self.lock();
        if state.life != self.life {
            return Err(FileError::new(
                operation,
                FileErrorKind::Io(std::io::ErrorKind::NotConnected),
            ));
        }
        let number = state.operations;
        state.operations += 1;
        let fault = state.fault.take_if(|(at, _)| *at <= number).map(|(_, fault)| fault);
        // `FlipRead` affects only reads. In particular, it must not fail a sync.
        let fault =
            fault.filter(|fault| *fault != Fault::FlipRead || operation == FileOperation::Read);
        let failed = match fault {
            Some(Fault::Death) => return Err(state.die_in(operation, fault, run)),
            Some(Fault::Eio) => Some(FileErrorKind::Io(std::io::ErrorKind::Other)),
            Some(Fault::NoSpace) => Some(FileErrorKind::NoSpace),
            Some(Fault::ShortWrite) if operation != FileOperation::Write => {
                Some(FileErrorKind::NoSpace)
            }
            Some(Fault::ShortWrite | Fault::FlipRead) | None => {
                let fails = state.unreadable && operation == FileOperation::Read;
                fails.then_some(FileErrorKind::Io(std::io::ErrorKind::Other))
            }
        };
        if let Some(kind) = failed {
            // A failed sync drops the unsynced bytes; `run` sees the fault and does so.
            if operation == FileOperation::SyncData {
                let _ = run(&mut state, fault);
            }
            return Err(FileError::new(operation, kind));
        }
        run(&mut state, fault).map_err(|kind| FileError::new(operation, kind))
    }

    fn change_names(
        &self,
        operation: FileOperation,
        make: impl FnOnce(&Disk) -> Result<NameChange, FileErrorKind>,
    ) -> Result<(), FileError> {
        self.operate(operation, |state, _| {
            let change = make(&state.disk)?;
            state.record(Recorded::Names(change.clone()));
            state.disk.change_names(change);
            Ok(())
        })
    }
}

impl State {
    /// Kills the process during an operation.
    fn die_in<T>(
        &mut self,
        operation: FileOperation,
        fault: Option<Fault>,
        run: impl FnOnce(&mut State, Option<Fault>) -> Result<T, FileErrorKind>,
    ) -> FileError {
        if operation == FileOperation::Write {
            // Like everything unsynced, it is kept or lost by the crash.
            let _ = run(self, fault);
        }
        self.life += 1;
        FileError::new(operation, FileErrorKind::Io(std::io::ErrorKind::NotConnected))
    }

    fn record(&mut self, recorded: Recorded) {
        if let Some(recording) = &mut self.recording {
            recording.push(recorded);
        }
    }

    fn change_file(&mut self, file: FileId, change: Change) {
        self.record(Recorded::Change(file, change.clone()));
        self.disk.change_file(file, change);
    }

    fn write(&mut self, file: FileId, offset: u64, bytes: &[u8]) -> Result<(), FileErrorKind> {
        let end = offset + bytes.len() as u64;
        let grown = match self.copies_on_write {
            true => bytes.len() as u64,
            false => end.saturating_sub(self.disk.len(file)),
        };
        if self.capacity.is_some_and(|capacity| self.disk.used() + grown > capacity) {
            return Err(FileErrorKind::NoSpace);
        }
        self.bytes_written += bytes.len() as u64;
        self.change_file(file, Change::Write { offset, bytes: bytes.into() });
        Ok(())
    }
}

impl Files for SimFiles {
    type File = SimFile;

    fn create(&self, name: &str) -> Result<SimFile, FileError> {
        let (mut made, name) = (None, self.path(name));
        self.change_names(FileOperation::Create, |disk| {
            if disk.lookup(&name).is_some() {
                return Err(FileErrorKind::AlreadyExists);
            }
            let file = disk.next_file();
            made = Some(file);
            Ok(NameChange::Create { name, file })
        })?;
        let file = made.ok_or(FileError::new(FileOperation::Create, FileErrorKind::NotFound))?;
        Ok(SimFile { files: self.clone(), file })
    }

    fn open(&self, name: &str) -> Result<SimFile, FileError> {
        let file = self.operate(FileOperation::Open, |state, _| {
            state.disk.lookup(&self.path(name)).ok_or(FileErrorKind::NotFound)
        })?;
        Ok(SimFile { files: self.clone(), file })
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), FileError> {
        self.change_names(FileOperation::Rename, |disk| {
            let (from, to) = (self.path(from), self.path(to));
            let file = disk.lookup(&from).ok_or(FileErrorKind::NotFound)?;
            Ok(NameChange::Rename { from, to, file })
        })
    }

    fn link(&self, from: &str, to: &str) -> Result<(), FileError> {
        self.change_names(FileOperation::Link, |disk| {
            let (from, name) = (self.path(from), self.path(to));
            let file = disk.lookup(&from).ok_or(FileErrorKind::NotFound)?;
            match disk.lookup(&name) {
                Some(_) => Err(FileErrorKind::AlreadyExists),
                None => Ok(NameChange::Create { name, file }),
            }
        })
    }

    fn remove(&self, name: &str) -> Result<(), FileError> {
        self.change_names(FileOperation::Remove, |disk| {
            let name = self.path(name);
            disk.lookup(&name).ok_or(FileErrorKind::NotFound)?;
            Ok(NameChange::Remove { name })
        })
    }

    fn list(&self) -> Result<Vec<String>, FileError> {
        self.operate(FileOperation::List, |state, _| Ok(state.disk.list(&self.directory)))
    }

    /// A directory exists as long as it has a file.
    fn subdirectories(&self) -> Result<Vec<String>, FileError> {
        let state = self.lock();
        let paths = state.disk.names.live.keys().filter_map(|it| it.strip_prefix(&*self.directory));
        let names = paths.filter_map(|path| Some(path.split_once('/')?.0.to_owned()));
        Ok(Vec::from_iter(BTreeSet::from_iter(names)))
    }

    fn subdirectory(&self, name: &str) -> Result<SimFiles, FileError> {
        self.operate(FileOperation::Create, |_, _| Ok(self.directory(&self.path(name))))
    }

    /// A hash of the names. Unlike a real stamp, it returns to an earlier value when they do.
    fn stamp(&self) -> Option<u64> {
        let state = self.lock();
        let from_here = (Bound::Included(&*self.directory), Bound::Unbounded);
        let paths = state.disk.names.live.range::<str, _>(from_here).map(|(path, _)| path);
        let below = paths.take_while(|path| path.starts_with(&*self.directory));
        let mut hasher = blake3::Hasher::new();
        for path in below.filter(|path| directory_of(path) == &*self.directory) {
            hasher.update(path.as_bytes()).update(&[0]);
        }
        hasher.finalize().as_bytes().first_chunk().copied().map(u64::from_le_bytes)
    }

    fn sync_dir(&self) -> Result<(), FileError> {
        self.operate(FileOperation::SyncDir, |state, _| {
            state.syncs += 1;
            state.record(Recorded::SyncNames(self.directory.clone()));
            state.disk.sync_names(&self.directory);
            Ok(())
        })
    }

    fn free_bytes(&self) -> Result<u64, FileError> {
        self.operate(FileOperation::FreeBytes, |state, _| {
            let used = state.disk.used();
            Ok(state.capacity.map_or(u64::MAX, |capacity| capacity.saturating_sub(used)))
        })
    }
}

/// An open file of [`SimFiles`].
#[derive(Debug)]
pub struct SimFile {
    files: SimFiles,
    file: FileId,
}

impl File for SimFile {
    /// Simulates the page cache: reads at even offsets are hits.
    fn read_at_once(&self, offset: u64, buffer: &mut [u8]) -> bool {
        offset.is_multiple_of(2) && self.read_at(offset, buffer) == Ok(buffer.len())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        self.files.operate(FileOperation::Write, |state, fault| {
            if fault == Some(Fault::ShortWrite) {
                state.write(self.file, offset, &bytes[..bytes.len() / 2])?;
                return Err(FileErrorKind::NoSpace);
            }
            state.write(self.file, offset, bytes)
        })
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, FileError> {
        self.files.operate(FileOperation::Read, |state, fault| {
            let read = state.disk.read(self.file, offset, buffer);
            if let (Some(Fault::FlipRead), true) = (fault, read > 0) {
                buffer[read / 2] ^= 0x10;
            }
            Ok(read)
        })
    }

    fn sync_data(&self) -> Result<(), FileError> {
        self.files.operate(FileOperation::SyncData, |state, fault| {
            state.syncs += 1;
            if fault.is_some_and(|fault| Fault::ERRORS.contains(&fault)) {
                state.disk.forget_unsynced(self.file);
            } else {
                state.record(Recorded::SyncFile(self.file));
                state.disk.sync_file(self.file);
            }
            Ok(())
        })
    }

    fn len(&self) -> Result<u64, FileError> {
        self.files.operate(FileOperation::Len, |state, _| Ok(state.disk.len(self.file)))
    }

    fn truncate(&self, len: u64) -> Result<(), FileError> {
        self.files.operate(FileOperation::Truncate, |state, _| {
            state.change_file(self.file, Change::Truncate { len });
            Ok(())
        })
    }
}

/// The identity of a file, independent of its name.
pub(super) type FileId = u64;

/// A change to a file's bytes.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Write { offset: u64, bytes: Arc<[u8]> },
    Truncate { len: u64 },
}

/// A change to the directory.
#[derive(Clone, Debug)]
pub(super) enum NameChange {
    Create { name: String, file: FileId },
    Rename { from: String, to: String, file: FileId },
    Remove { name: String },
}

impl NameChange {
    fn directory(&self) -> &str {
        let (NameChange::Create { name, .. }
        | NameChange::Rename { from: name, .. }
        | NameChange::Remove { name }) = self;
        directory_of(name)
    }
}

/// The part of a path that [`SimFiles::directory`] put there.
fn directory_of(path: &str) -> &str {
    &path[..path.rfind('/').map_or(0, |slash| slash + 1)]
}

/// Copies of a disk share unchanged bytes, so keeping the disk of every moment costs little more than the changes.
#[derive(Clone, Debug, Default)]
struct Body {
    synced: Arc<Vec<u8>>,
    live: Arc<Vec<u8>>,
    unsynced: Vec<Change>,
}

impl Body {
    /// Whether the file is too small for a frame or a manifest.
    fn is_tiny(&self) -> bool {
        (1..FRAME_HEADER_BYTES).contains(&self.live.len())
    }

    fn is_replaced_by(&self, change: &Change) -> bool {
        matches!(change, Change::Write { offset: 0, bytes } if bytes.len() == self.live.len())
    }
}

#[derive(Clone, Debug, Default)]
struct Names {
    synced: BTreeMap<String, FileId>,
    live: BTreeMap<String, FileId>,
    unsynced: Vec<NameChange>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    names: Names,
    bodies: BTreeMap<FileId, Body>,
}

impl Disk {
    pub(super) fn lookup(&self, name: &str) -> Option<FileId> {
        self.names.live.get(name).copied()
    }

    pub(super) fn list(&self, directory: &str) -> Vec<String> {
        let here = self.names.live.keys().filter(|path| directory_of(path) == directory);
        here.map(|path| path[directory.len()..].to_owned()).collect()
    }

    pub(super) fn next_file(&self) -> FileId {
        self.bodies.last_key_value().map_or(1, |(last, _)| last + 1)
    }

    pub(super) fn used(&self) -> u64 {
        let files: BTreeSet<FileId> = self.names.live.values().copied().collect();
        files.into_iter().map(|file| self.len(file)).sum()
    }

    pub(super) fn len(&self, file: FileId) -> u64 {
        self.bodies.get(&file).map_or(0, |body| body.live.len() as u64)
    }

    pub(super) fn read(&self, file: FileId, offset: u64, buffer: &mut [u8]) -> usize {
        let live = self.bodies.get(&file).map_or(&[][..], |body| &body.live[..]);
        let rest = live.get(offset as usize..).unwrap_or(&[]);
        let read = rest.len().min(buffer.len());
        buffer[..read].copy_from_slice(&rest[..read]);
        read
    }

    pub(super) fn change_file(&mut self, file: FileId, change: Change) {
        let body = self.bodies.entry(file).or_default();
        apply(Arc::make_mut(&mut body.live), &change);
        // A tiny file that is rewritten without a sync would otherwise collect changes for ever.
        if body.is_tiny() && body.unsynced.len() > 1 && body.is_replaced_by(&change) {
            body.unsynced.pop();
        }
        body.unsynced.push(change);
    }

    pub(super) fn sync_file(&mut self, file: FileId) {
        let body = self.bodies.entry(file).or_default();
        for change in body.unsynced.drain(..) {
            apply(Arc::make_mut(&mut body.synced), &change);
        }
    }

    /// A sync failed: as in the kernel, dirty pages are dropped and not written again.
    pub(super) fn forget_unsynced(&mut self, file: FileId) {
        self.bodies.entry(file).or_default().unsynced.clear();
    }

    pub(super) fn change_names(&mut self, change: NameChange) {
        if let NameChange::Create { file, .. } = &change {
            // For a hard link, the file already exists.
            self.bodies.entry(*file).or_default();
        }
        apply_names(&mut self.names.live, &change);
        self.names.unsynced.push(change);
    }

    pub(super) fn sync_names(&mut self, directory: &str) {
        for change in self.names.unsynced.extract_if(.., |change| change.directory() == directory) {
            apply_names(&mut self.names.synced, &change);
        }
    }

    pub(super) fn flip(&mut self, name: &str, offset: u64, mask: u8) -> bool {
        let Some(body) = self.lookup(name).and_then(|file| self.bodies.get_mut(&file)) else {
            return false;
        };
        let offset = offset as usize;
        // Flip the byte in the visible contents, and also in the synced contents if they extend that far.
        if body.live.get(offset).is_none() {
            return false;
        }
        Arc::make_mut(&mut body.live)[offset] ^= mask;
        if let Some(byte) = Arc::make_mut(&mut body.synced).get_mut(offset) {
            *byte ^= mask;
        }
        true
    }

    /// Changes to bytes and names that are not synced yet.
    pub(super) fn unsynced(&self) -> usize {
        self.names.unsynced.len()
            + self.bodies.values().map(|body| body.unsynced.len()).sum::<usize>()
    }

    /// The disk after a power cut. `fate` is asked once for each unsynced change, names first, then files in order. Tiny files come
    /// last, because the exhaustive crash tests vary only the first changes.
    pub(super) fn crashed(&self, fate: &mut dyn FnMut(usize) -> Fate) -> Disk {
        let mut next = Disk::default();
        let mut names = self.names.synced.clone();
        let mut asked = 0;
        let mut ask = || {
            asked += 1;
            fate(asked - 1)
        };
        for change in &self.names.unsynced {
            // A directory entry is never torn.
            if ask() == Fate::Kept {
                apply_names(&mut names, change);
            }
        }
        let mut bodies = Vec::from_iter(&self.bodies);
        bodies.sort_by_key(|(_, body)| body.is_tiny());
        for (file, body) in bodies {
            let mut bytes = body.synced.to_vec();
            for change in &body.unsynced {
                match ask() {
                    Fate::Kept => apply(&mut bytes, change),
                    Fate::Lost => {}
                    Fate::Torn { seed } => apply_torn(&mut bytes, change, seed),
                }
            }
            if names.values().any(|named| named == file) {
                let bytes = Arc::new(bytes);
                let synced = Arc::clone(&bytes);
                next.bodies.insert(*file, Body { synced, live: bytes, unsynced: Vec::new() });
            }
        }
        next.names = Names { synced: names.clone(), live: names, unsynced: Vec::new() };
        next
    }
}

fn apply(bytes: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Write { offset, bytes: written } => {
            let start = *offset as usize;
            let end = start + written.len();
            if bytes.len() < end {
                bytes.resize(end, 0);
            }
            bytes[start..end].copy_from_slice(written);
        }
        Change::Truncate { len } => bytes.truncate(*len as usize),
    }
}

/// Keeps the sectors of a write whose bit of the (repeated) seed is set.
fn apply_torn(bytes: &mut Vec<u8>, change: &Change, seed: u64) {
    let Change::Write { offset, bytes: written } = change else { return };
    let mut start = 0;
    let mut sector = 0u32;
    while start < written.len() {
        let place = offset + start as u64;
        let end = written.len().min(start + (SECTOR_BYTES - place % SECTOR_BYTES) as usize);
        if seed.rotate_right(sector) & 1 == 1 {
            apply(bytes, &Change::Write { offset: place, bytes: written[start..end].into() });
        }
        start = end;
        sector += 1;
    }
}

fn apply_names(names: &mut BTreeMap<String, FileId>, change: &NameChange) {
    match change {
        NameChange::Create { name, file } => drop(names.insert(name.clone(), *file)),
        NameChange::Rename { from, to, file } => {
            names.remove(from);
            names.insert(to.clone(), *file);
        }
        NameChange::Remove { name } => drop(names.remove(name)),
    }
}

/// A recorded change or sync, only replayed here.
#[derive(Clone, Debug)]
#[expect(
    private_interfaces,
    reason = "the variants are for this module; outside, a recording is only counted"
)]
pub enum Recorded {
    /// A file's bytes changed.
    Change(FileId, Change),
    /// A file was synced.
    SyncFile(FileId),
    /// The directory changed.
    Names(NameChange),
    /// A directory was synced.
    SyncNames(Arc<str>),
}

/// The effect of a power cut on an unsynced change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Fate {
    Kept,
    Lost,
    Torn { seed: u64 },
}

impl Fate {
    pub(super) fn drawn(stream: &mut Stream) -> Fate {
        match stream.below(3) {
            0 => Fate::Kept,
            1 => Fate::Lost,
            _ => Fate::Torn { seed: stream.next_u64() },
        }
    }
}

/// A recording in progress.
#[derive(Debug)]
pub struct Recording {
    pub(super) start: Disk,
    pub(super) files: SimFiles,
}

/// The state of a disk after some prefix of a recording.
#[derive(Clone, Debug)]
pub struct Prefix {
    disk: Disk,
}

impl Recording {
    /// Changes and syncs recorded so far.
    pub fn len(&self) -> usize {
        self.files.lock().recording.as_ref().map_or(0, Vec::len)
    }

    /// Whether nothing was recorded.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The disk as it was before its `n`-th recorded operation.
    pub fn prefix(&self, n: usize) -> Prefix {
        let mut disk = self.start.clone();
        let state = self.files.lock();
        for recorded in state.recording.iter().flatten().take(n) {
            match recorded {
                Recorded::Change(file, change) => disk.change_file(*file, change.clone()),
                Recorded::SyncFile(file) => disk.sync_file(*file),
                Recorded::Names(change) => disk.change_names(change.clone()),
                Recorded::SyncNames(directory) => disk.sync_names(directory),
            }
        }
        Prefix { disk }
    }
}

impl Prefix {
    /// Changes that no sync has covered yet.
    pub fn unsynced(&self) -> usize {
        self.disk.unsynced()
    }

    /// The disk that a killed process leaves: everything, synced or not.
    pub fn killed(&self) -> SimFiles {
        SimFiles::from_disk(self.disk.clone())
    }

    /// The disk after a power cut that keeps exactly the unsynced changes whose bit is set (the last bit stands for
    /// all further ones, too).
    pub fn cut(&self, kept: u64) -> SimFiles {
        let fate = &mut |change: usize| {
            if kept >> change.min(63) & 1 == 1 { Fate::Kept } else { Fate::Lost }
        };
        SimFiles::from_disk(self.disk.crashed(fate))
    }

    /// The disk after a power cut that keeps, loses or tears each unsynced change by a seed.
    pub fn torn(&self, seed: u64) -> SimFiles {
        let mut stream = Stream::new(seed, "torn");
        SimFiles::from_disk(self.disk.crashed(&mut |_| Fate::drawn(&mut stream)))
    }
}
