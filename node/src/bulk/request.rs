//! Tasks that serve clients' requests for large values: writing, reading, listing and discarding parts.

pub(super) mod at_risk;
pub(super) mod direct;
pub(super) mod discard;
pub(super) mod location_cache;
pub(super) mod parts;
pub(super) mod read;
pub(super) mod unfinished;
pub(super) mod write;
