//! `kv export` and `kv import`: copy keys and values between clusters as text.
//!
//! An export is JSON Lines ([`mod@line`]) in a fixed order, so equal clusters have equal exports: buckets by name, keys in order, siblings
//! by their bytes. A large value is identified by its [`fingerprint`] and streamed in [`pieces`].
//!
//! An import decodes its [`input`], splits it into [`lines`], parses them as an export ([`source`]) or a [`table`], and groups them by key
//! ([`keys`]). It then adds the [`missing`] values, or makes the key [`equal`] to the file. Both are idempotent.

mod csv;
pub(crate) mod equal;
pub(crate) mod export;
pub(crate) mod fingerprint;
pub(crate) mod import;
pub(crate) mod input;
pub(crate) mod keys;
pub(crate) mod line;
pub(crate) mod lines;
pub(crate) mod missing;
pub(crate) mod pieces;
mod seen;
pub(crate) mod source;
pub(crate) mod table;
