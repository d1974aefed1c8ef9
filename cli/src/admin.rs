//! Commands that set up and change a cluster: its nodes, members, buckets, certificates and access tokens.

pub(crate) mod auth;
pub(crate) mod bucket;
pub(crate) mod cert;
pub(crate) mod create;
pub(crate) mod encryption;
pub(crate) mod init;
pub(crate) mod invite;
mod logging;
pub(crate) mod machine;
pub(crate) mod node;
pub(crate) mod rebalance;
pub(crate) mod s3;
mod stale;
pub(crate) mod upgrade;
