//! Finding a cluster, connecting to it, judging its health, and explaining its errors.

pub(crate) mod config_file;
pub(crate) mod connect;
pub(crate) mod create;
pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod large_values;
pub(crate) mod members_file;
