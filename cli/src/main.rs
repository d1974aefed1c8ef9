//! `kv`: node, client and simulator in one binary.
//!
//! [`command`] parses the command line and runs a command from [`keys`], [`admin`], [`inspect`] or [`lab`]. These build on [`connect`],
//! [`state`] and [`terminal`].
#![allow(clippy::disallowed_methods)] // The edge of the system: it reads clocks, the environment and the network.

mod admin;
mod command;
mod connect;
mod copy;
#[cfg(test)]
mod fuzzed;
mod inspect;
mod keys;
mod lab;
mod state;
mod terminal;
mod version;

use tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    command::main().into()
}

/// A node keeps its newest records, a few hundred bytes each, in one large table, and often frees them on a different thread from the one
/// that allocated them. With 4 KiB pages, a put spends much of its time on TLB misses. jemalloc with transparent huge pages saves about 15
/// % of a put's CPU time, at the cost of a third more memory.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// The options of jemalloc, which reads them from this symbol: a pointer to a C string. The environment variable `_RJEM_MALLOC_CONF`
/// overrides them: `thp:default` leaves the choice of pages to the kernel. Only Linux has transparent huge pages: elsewhere jemalloc would
/// print an error.
///
/// By default, a thread shrinks its cache of free blocks after every 64 KiB that it allocates, which is less than one batch of requests.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)] // The symbol belongs to jemalloc, and its type is a pointer to a C string.
#[unsafe(export_name = "_rjem_malloc_conf")]
static OPTIONS: Option<&'static u8> = b"thp:always,tcache_gc_incr_bytes:4194304\0".first();
