//! An async client of a Kvorum cluster.
//!
//! The client discovers the cluster through any known node and sends each request to a replica of its key. Requests are pipelined over one
//! connection per node. Failed requests are retried when that is safe, with the same operation id and within the deadline. Every error says
//! whether a write may still have been applied.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use kvorum_client::{Client, Config, Endpoint};
//!
//! let client = Client::connect(Config::new([Endpoint::loopback(7401)])).await?;
//! let carts = client.bucket("default")?;
//! carts.put("cart/17", "milk").send().await?;
//!
//! let read = carts.get("cart/17").send().await?;
//! for sibling in &read.values {
//!     println!("{:?}", sibling.value);
//! }
//! if let Some(context) = read.context.clone() {
//!     // Replaces exactly the versions read. A concurrent write survives as a sibling.
//!     carts.put("cart/17", "milk, eggs").context(context).send().await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Values over 1 MiB can be streamed in both directions: see [`large`].
//!
//! Code map: the public API is in [`bucket`], [`consensus`], [`lease`], [`versions`], [`large`], [`merged`] (CRDTs), [`pages`],
//! [`session`] and [`admin`]. `call` handles retries and hedging, `client` routes by the topology, `nodes` is the connection
//! pool, `connection` pipelines requests, and `transport` opens streams.
#![allow(clippy::disallowed_methods)] // A client has deadlines and starts tasks. The simulator does not use it.

pub mod admin;
pub mod bucket;
mod bucket_admin;
mod call;
pub mod changes;
mod client;
mod clock;
mod connection;
pub mod consensus;
pub mod endpoint;
pub mod error;
#[cfg(test)]
#[path = "../../../tests/fuzz/mod.rs"]
mod fuzz;
mod grouping;
mod identity;
pub mod large;
pub mod lease;
pub mod limits;
pub mod merged;
mod nodes;
pub mod pages;
mod retiming;
pub mod session;
mod transport;
mod verifier;
pub mod versions;
pub mod watch;

pub use bucket::Bucket;
pub use bucket_admin::{has_catalog, pinned_names};
pub use client::{Client, Config, Place, Topology};
pub use endpoint::{Endpoint, Transport};
pub use error::{ConnectError, ErrorKind, OpenError, OperationError, PutError, TopologyError};
pub use identity::{ALPN, Identity, IdentityError, RevocationListError, crypto_provider};
pub use kvorum_protocol::SessionToken;
pub use large::{Reader, Source};

/// The topology of a cluster.
pub mod topology {
    pub use crate::client::{Place, Topology};
}

// Aliases that keep released module paths working.
#[doc(hidden)]
pub use {admin as repair, bucket as stored};
