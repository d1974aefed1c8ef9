//! Integration tests of the client against scripted nodes on loopback ports.
#![allow(clippy::disallowed_methods)] // The scripted nodes are tasks, and the client has real deadlines.

mod consensus;
mod identity;
mod large;
mod members;
mod quick_start;
mod requests;
mod scripted;
mod silence;
