//! End-to-end tests with real processes, sockets, files and signals.
//!
//! Every node is a process of the `kv` binary. Most tests also use `kv` as the client; some use the workspace's libraries directly, for
//! example to generate load or build frames. Clusters use free ports and temporary directories, and their nodes stop when a test ends or
//! fails. Tests wait for conditions with a deadline instead of sleeping; load tests run for a fixed time.

// These tests need real clocks and threads. The bans exist only to keep simulated code deterministic.
#![allow(clippy::disallowed_methods)]

mod access;
mod answers;
mod bench;
mod catalog;
mod certificates;
mod changes;
#[cfg(target_os = "linux")]
mod clocks;
mod consensus;
#[cfg(target_os = "linux")]
mod containers;
mod crashes;
mod damage;
mod demo;
mod dev;
mod documents;
mod failures;
mod files;
mod finding;
mod hints;
#[cfg(target_os = "linux")]
mod hostile;
mod joining;
mod kv;
mod large;
mod lifecycle;
mod linearizability;
mod listings;
mod locks;
mod machines;
mod memory;
mod merging;
mod metrics;
mod mirror;
mod outages;
mod overload;
#[cfg(target_os = "linux")]
mod pace;
mod repair;
mod scenarios;
mod scripts;
mod siblings;
mod signals;
mod simulations;
mod site;
mod three_machines;
mod transfer;
mod until;
mod values;
mod watch_state;
mod watching;
mod why;
