//! An async client of a Kvorum cluster.
//!
//! It connects to any known node, fetches the other nodes and the layout from there, and sends each request to the node that should
//! coordinate it. Requests share one connection to each node and may be answered in any order. Failed requests are retried where that is
//! safe, under the same operation id and within the deadline. An uncertain outcome is never reported as a failure.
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
//!     // Replaces exactly what was read. What was written meanwhile stays as a sibling.
//!     carts.put("cart/17", "milk, eggs").context(context).send().await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Values above 1 MiB are stored from a file or a stream, and read as one: [`large`].
//!
//! Code map: a program calls [`bucket`], [`large`], [`merged`] and [`admin`]; [`session`] adds sessions. `call` takes one operation from its first attempt
//! to its verdict. `client` holds the topology and chooses nodes, `nodes` keeps one connection to each, `connection` carries requests over it,
//! and `transport` opens its stream.
#![allow(clippy::disallowed_methods)] // A client has deadlines and starts tasks. The simulator does not use it.

pub mod admin;
pub mod bucket;
mod call;
mod client;
mod connection;
pub mod endpoint;
pub mod error;
#[cfg(test)]
#[path = "../../../tests/fuzz/mod.rs"]
mod fuzz;
mod identity;
pub mod large;
pub mod limits;
pub mod merged;
mod nodes;
pub mod session;
mod transport;
mod verifier;

pub use bucket::Bucket;
pub use client::{Client, Config, Place, Topology};
pub use endpoint::{Endpoint, Transport};
pub use error::{ConnectError, ErrorKind, OpenError, OperationError, PutError, TopologyError};
pub use identity::{ALPN, Identity, IdentityError, RevocationListError};
pub use kvorum_protocol::SessionToken;
pub use large::{Reader, Source};

/// The topology of a cluster.
pub mod topology {
    pub use crate::client::{Place, Topology};
}

// Programs may name these paths.
#[doc(hidden)]
pub use {admin as repair, bucket as stored};
