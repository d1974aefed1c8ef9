//! Copies keys and values between clusters as text, for `kv export` and `kv import`.
//!
//! An export is lines of JSON ([`line`]) in a fixed order, so that equal clusters have equal exports: buckets by name, keys in order, siblings by
//! their bytes. An import decodes its [`input`], splits it into [`lines`], reads these as an export ([`source`]) or a [`table`], and groups them by
//! key ([`keys`]). It then writes the [`missing`] values, or makes the key [`equal`] to the file. Both can be repeated.
//! A large value is known by its [`fingerprint`], and its bytes pass through in [`pieces`].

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
