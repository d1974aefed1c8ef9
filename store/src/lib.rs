//! One shard's durable store: the log is the truth, the index is derived.
//!
//! A shard is a pure core ([`Shard`]) and four workers that do its input and output. The core keeps the newest records in a
//! bounded table, mints and merges there, and hands batches to the committer. Synced records are acknowledged, later fed to the
//! index, and then may be evicted from the table. The core never blocks and touches no file, so the simulator runs it, with
//! the same workers, in virtual time.
//!
//! - [`request`], [`event`]: the engine's requests, and the answers.
//! - [`shard`]: the core. [`job`]: what it hands to the workers and what comes back.
//! - `log/committer.rs`: the committer. [`workers`]: reader, indexer, compactor.
//! - `log`: segments, frames and batches. `manifest`: what a checkpoint saves. [`recovery`]: from files to a shard.
//! - [`fragments`]: the files of large values, beside the log, with workers of their own.
//! - [`files`], [`index`]: the two seams to the outside, each with a simulated implementation that fails as real ones do.
//!
//! Invariants: a version is acknowledged only when it and everything it builds on are synced; a record is dead only if a higher
//! sequence or a removal marker says so, and a key that the index does not know is damage, not death; after a failed write or
//! sync nothing is minted or acknowledged any more.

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
#[cfg(feature = "planted")]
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
    FragmentDone, FragmentError, FragmentHead, FragmentJob, FragmentName, FragmentOptions,
    FragmentWorker, SealedFragment, open_fragments, probe_fragments,
};
pub use index::{Index, IndexBatch, IndexEntry, IndexError, IndexKey, IndexOpener, Sentinel};
pub use job::{CommitJob, CompactJob, Done, IndexJob, Job, ReadJob};
pub use log::committer::Committer;
pub use log::{Location, SegmentId};
pub use options::{OptionsError, ShardOptions};
#[cfg(feature = "planted")]
pub use planted::Planted;
pub use recovery::{IndexFate, IndexFault, OpenError, Opened, RecoveryReport, give_up_spare, open};
pub use request::{
    ContentsKey, ContentsPage, ContentsRange, Hint, Named, Obsolete, RecordsPage, RecordsRange,
    ScanPage, ScanRange, ScannedKey, StoreRequest, StoreWrite, Token, TombstonePage,
    TombstoneRange, Wanted,
};
pub use shard::{
    CompactionProgress, HintStats, Inspected, Inspection, RebuildProgress, ScrubPhase,
    ScrubProgress, Shard, ShardStats, TargetHints, Upkeep,
};
pub use sled_index::{SledIndex, SledOpener};
pub use workers::{Compactor, Indexer, Reader};
