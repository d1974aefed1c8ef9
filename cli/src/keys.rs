//! Commands that read and write keys.

pub(crate) mod conflicts;
pub(crate) mod crdt;
pub(crate) mod delete;
pub(crate) mod delete_prefix;
pub(crate) mod get;
pub(crate) mod in_flight;
pub(crate) mod lock;
pub(crate) mod lost;
pub(crate) mod ls;
mod partial;
pub(crate) mod put;
pub(crate) mod read_ahead;
pub(crate) mod stat;
pub(crate) mod transfer;
pub(crate) mod uploads;
mod version_locks;
pub(crate) mod versions;
pub(crate) mod watch;
