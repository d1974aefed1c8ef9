//! The workers that do a shard's blocking I/O, except the committer (`log/committer.rs`).
//!
//! Each runs one job at a time and returns its result. In production each has a thread of its own; the simulator calls them inline. They
//! share the open segment files and the index, and nothing else.

mod compactor;
mod contents;
pub(crate) mod indexer;
mod reader;
mod scan;
mod scrubber;
mod stream;

pub use compactor::Compactor;
pub use indexer::Indexer;
pub(crate) use indexer::{count, hinted_keys};
pub use reader::Reader;
