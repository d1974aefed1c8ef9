//! Background maintenance of fragments: garbage collection, reconstruction, migration and scrubbing.
//!
//! A `round` makes one `visit` to each upload. The visit derives a `plan` from the fragments' `targets`, and runs `reconstruct` or
//! `migrate`.

pub(super) mod backlog;
pub(super) mod migrate;
pub(super) mod plan;
pub(super) mod reconstruct;
pub(super) mod repair;
pub(super) mod round;
pub(super) mod scrub;
pub(super) mod startup;
pub(super) mod targets;
pub(super) mod visit;
