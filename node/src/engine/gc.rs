//! Garbage collection: removes tombstones and archived contents, aborts abandoned uploads, and decides which fragments are no longer needed.

pub(super) mod abandoned_uploads;
pub(super) mod archive;
pub(super) mod tombstones;
pub(super) mod upload_state;
