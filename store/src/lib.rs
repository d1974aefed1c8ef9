//! The log-structured storage engine of one shard: a write-ahead log holds the records, and a derived index locates them.
//!
//! A shard is a pure core ([`Shard`]) and four workers that do its I/O. The core applies writes to a bounded in-memory table and passes
//! them to the committer in batches (group commit). Once synced, records are acknowledged. Later they are indexed, and can then be evicted
//! from the table. The core never blocks or accesses a file, so the simulator runs it with the same workers in virtual time.
//!
//! - [`request`], [`event`]: the engine's requests and the replies.
//! - [`shard`]: the core. [`job`]: the workers' jobs and results.
//! - `log/committer.rs`: the committer. [`workers`]: reader, indexer and compactor.
//! - `log`: segments, frames and batches. `manifest`: checkpoint files. [`recovery`]: startup and crash recovery.
//! - [`fragments`]: erasure-coded fragments of large values, stored outside the log by separate workers.
//! - [`files`], [`index`]: the two I/O interfaces, each with a simulated implementation for fault injection.
//!
//! Invariants:
//! - A version is acknowledged only when it and everything it depends on are synced.
//! - Only a higher sequence number or a removal marker makes a record garbage. A logged key that the index has lost is corruption.
//! - After a failed write or sync, no version is created or acknowledged.
//!
//! Terms:
//! - A *removal marker* is a log entry that drops a key from this store. Unlike a tombstone, it is not replicated.
//! - To *mint* is to create a version with a new dot. A record's *mark* lets the store reuse its actor within one *run*, which lasts until
//!   the next restart or data loss.
//! - A *refilling* shard may have lost records and is being rebuilt from the other replicas.

pub mod clock;
#[cfg(test)]
mod conformance;
pub mod disk_files;
pub mod event;
pub mod files;
pub mod fragments;
#[cfg(test)]
#[path = "../../tests/fuzz/mod.rs"]
mod fuzz;
pub mod index;
pub mod job;
pub mod limits;
mod log;
mod manifest;
pub mod memory_index;
pub mod options;
pub mod planted;
mod random;
pub mod recovery;
pub mod request;
pub mod shard;
pub mod sim_files;
pub mod sled_index;
pub mod workers;

pub use clock::Now;
pub use disk_files::DiskFiles;
pub use event::{DamageNotice, MintedDot, PoisonReason, ReadError, StoreEvent, StoreRefusal};
pub use files::{File, FileError, FileErrorKind, FileOperation, Files};
pub use fragments::{
    FragmentDirectory, FragmentDone, FragmentError, FragmentHead, FragmentJob, FragmentListing,
    FragmentName, FragmentOptions, FragmentWorker, SealedFragment, open_fragments, probe_fragments,
};
pub use index::{Index, IndexBatch, IndexEntry, IndexError, IndexKey, IndexOpener, Sentinel};
pub use job::{CommitJob, CompactJob, Done, IndexJob, Job, ReadJob};
pub use log::committer::Committer;
pub use log::{Location, SegmentId};
pub use options::{OptionsError, ShardOptions};
pub use planted::Planted;
pub use recovery::{IndexFate, IndexFault, OpenError, Opened, RecoveryReport, give_up_spare, open};
pub use request::{
    ContentsKey, ContentsPage, ContentsRange, Fetch, Hint, LogPage, Named, Obsolete, Proposal,
    RecordDigest, RecordsPage, RecordsRange, ScanPage, ScanRange, ScannedKey, StoreRequest,
    StoreWrite, Token, TombstonePage, TombstoneRange, Wanted,
};
pub use shard::usage::UsageShare;
pub use shard::{
    CompactionProgress, HintStats, Inspected, Inspection, RebuildProgress, ScrubPhase,
    ScrubProgress, Shard, ShardStats, TargetHints, Upkeep,
};
pub use sled_index::{SledIndex, SledOpener};
pub use workers::{Compactor, Indexer, Reader};
