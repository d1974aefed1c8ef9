//! Garbage collection.

pub(super) mod abandoned_uploads;
pub(super) mod tombstones;
pub(super) mod upload_state;
