//! Writes the keys of an import, a restore or a mirror.

pub(super) mod equal;
pub(crate) mod fingerprint;
mod history;
pub(super) mod missing;
pub(super) mod pieces;
pub(super) mod salvage;
pub(super) mod target;
