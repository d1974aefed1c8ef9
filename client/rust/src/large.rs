//! Streaming upload and download of large values.
//!
//! A value over 1 MiB is transferred in concurrent pieces of a few megabytes, using about 32 MiB of memory regardless of its size. It has
//! siblings, a context and an expiry like any value, and becomes visible atomically.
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
//! Code map: [`source`] reads the input, `store` starts a put, `resume` finds reusable parts of an interrupted upload, and `sending`
//! uploads the rest, each through `part`. [`reader`] downloads. `piece` routes pieces in both directions.
//! `uploads` lists and aborts unfinished uploads.

mod part;
mod piece;
pub mod reader;
mod resume;
mod sending;
pub mod source;
pub(crate) mod store;
mod uploads;

use kvorum_protocol::limits::{INLINE_VALUE_BYTES, PART_BYTES};

pub use part::PartsWriter;
pub use reader::{OpenRequest, Reader, explain_read};
pub use source::Source;
pub use store::{Progress, PutFromRequest};

/// The size thresholds for splitting values. Tests lower them.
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
