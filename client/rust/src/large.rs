//! Values of any size: stored from what can be read, and read as something that can be read.
//!
//! A value above 1 MiB travels in pieces of a few megabytes, several at a time, so memory stays at some 32 MiB whatever its size. In all else
//! it is a value like any other: it has siblings, a context and an expiry, and the key shows it whole or not at all.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use std::fs::File;
//! use kvorum_client::{Client, Config, Endpoint};
//! use tokio::io::AsyncReadExt;
//!
//! let client = Client::connect(Config::new([Endpoint::loopback(7401)])).await?;
//! let films = client.bucket("films")?;
//! films.put_from("metropolis", File::open("metropolis.mkv")?).send().await?;
//!
//! let found = films.get("metropolis").any_size().send().await?;
//! for sibling in &found.values {
//!     let mut film = films.open("metropolis", sibling).range(..1_000_000).send().await?;
//!     let mut start = Vec::new();
//!     film.read_to_end(&mut start).await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Code map: [`source`] is what a value is stored from. `store` begins a put, `resume` finds what an interrupted one has stored, and `sending`
//! brings the rest. [`reader`] reads a value. Both leave the way of each piece to `piece`.
//! `uploads` lists and ends what was begun and not ended.

mod piece;
pub mod reader;
mod resume;
mod sending;
pub mod source;
pub(crate) mod store;
mod uploads;

use kvorum_protocol::limits::{INLINE_VALUE_BYTES, PART_BYTES};

pub use reader::{OpenRequest, Reader, explain_read};
pub use source::Source;
pub use store::{Progress, PutFromRequest};

/// Where values are cut. Tests set it lower.
#[derive(Clone, Copy, Debug)]
pub struct Cut {
    /// The largest value that is stored by an ordinary put.
    pub inline_bytes: usize,
    /// The length of each part but the last.
    pub part_bytes: u32,
}

impl Default for Cut {
    fn default() -> Cut {
        Cut { inline_bytes: INLINE_VALUE_BYTES, part_bytes: PART_BYTES }
    }
}
