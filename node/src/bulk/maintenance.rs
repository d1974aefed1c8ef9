//! Background maintenance of fragments: garbage collection, reconstruction, migration and scrubbing.
//!
//! A `round` makes one `visit` to each upload that is not settled. The visit derives a `plan` from the fragments' `targets`, and runs
//! `reconstruct` or `migrate`. If nothing is left to do, it settles the upload, and the `monitor` finds out when it needs the next visit.

pub(super) mod backlog;
pub(super) mod compare;
pub(super) mod migrate;
pub(super) mod monitor;
pub(super) mod plan;
pub(super) mod reconstruct;
pub(super) mod repair;
pub(super) mod round;
pub(super) mod scrub;
pub(super) mod startup;
pub(super) mod targets;
pub(super) mod visit;
