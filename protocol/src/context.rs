//! Contexts: authenticated vector clocks that identify the versions a client has read.
//!
//! A put with a context replaces exactly the versions that the read returned. A forged clock could erase writes that no client has read, so
//! the context is *sealed*: it includes the hash of its bucket and key, and a BLAKE3 MAC (the tag) under the cluster's context key. Clients
//! treat it as opaque.
//!
//! Layout: version (1 byte), key hash (16), clock (msgpack), tag (16).
//!
//! The context of a key that was never written is empty. It exists in clients only: a node sends no context instead, and refuses an
//! empty one. A client turns a write with the empty context into one that replaces nothing.

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;
use kvorum_ring::KeyHash;

use crate::codec::{self, DecodeError, Reader, Wire, Writer};
use crate::version::Clock;
use crate::{limits, text};

const VERSION: u8 = 1;
const HEAD_BYTES: usize = 1 + 16;
const TAG_BYTES: usize = 16;

/// The empty context as text. An empty line would look like the output of a command that failed.
const EMPTY_TEXT: &str = "none";

/// An opaque record of the versions read from one key. Dereferences to its bytes. Displayed in hex, or as `none` if empty.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Context(Bytes);

impl Context {
    /// The context of a key that was never written. A write with it replaces nothing.
    pub const EMPTY: Context = Context(Bytes::new());

    /// Wraps the bytes without validation. The node that receives the context verifies it.
    pub fn from_bytes(bytes: impl Into<Bytes>) -> Context {
        Context(bytes.into())
    }

    /// The bytes, sharing their memory.
    pub fn to_bytes(&self) -> Bytes {
        self.0.clone()
    }
}

impl Deref for Context {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Context {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.is_empty() {
            true => formatter.write_str(EMPTY_TEXT),
            false => write_hex(&self.0, formatter),
        }
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Context({self})")
    }
}

impl std::str::FromStr for Context {
    type Err = ContextError;

    fn from_str(text: &str) -> Result<Context, ContextError> {
        match text::bare(text) {
            "" => Err(ContextError::Malformed),
            EMPTY_TEXT => Ok(Context::EMPTY),
            digits => read_hex(digits).map(Context::from_bytes).ok_or(ContextError::Malformed),
        }
    }
}

impl Wire for Context {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(&self.0);
    }

    fn read(reader: &mut Reader) -> Result<Context, DecodeError> {
        let bytes = reader.bytes()?;
        if bytes.len() > limits::CONTEXT_BYTES {
            return Err(DecodeError::TooMany { limit: limits::CONTEXT_BYTES });
        }
        Ok(Context(bytes))
    }
}

crate::wire_enum! {
    /// Why a context was not accepted. Nothing was applied. Read the key again and use the context of that read.
    #[derive(Copy, thiserror::Error)]
    pub enum ContextError {
        /// The context is truncated or too long, or has no valid clock.
        #[error("not a context")]
        1 = Malformed,
        /// The context's format version is unknown to this node.
        #[error("the context has an unsupported format version")]
        2 = Version,
        /// The MAC is wrong: the context is from another cluster, was altered, or predates the last two key rotations.
        #[error("the context was altered, is too old, or comes from another cluster")]
        3 = Tag,
        /// Made for another bucket or key.
        #[error("the context belongs to another key")]
        4 = Key,
    } else {
        /// A reason that a later version added.
        #[error("a context that is not accepted, reason {0}")]
        Other
    }
}

/// The cluster's MAC keys for contexts. New contexts are sealed with the current key. The previous key is still accepted, so that a key
/// rotation does not invalidate recent reads.
#[derive(Clone, PartialEq, Eq)]
pub struct ContextKeys {
    /// The key that seals new contexts.
    pub current: [u8; 32],
    /// The key in use before the last rotation.
    pub previous: Option<[u8; 32]>,
}

impl ContextKeys {
    /// Creates the context for a read of `key` that saw `clock`.
    pub fn seal(&self, key: KeyHash, clock: &Clock) -> Context {
        let mut out = Vec::with_capacity(HEAD_BYTES + TAG_BYTES + 5 + 18 * clock.len());
        out.push(VERSION);
        out.extend_from_slice(&key.to_bytes());
        clock.write(&mut Writer::new(&mut out));
        let tag = tag(&self.current, &out);
        out.extend_from_slice(&tag);
        Context(out.into())
    }

    /// Verifies that the context is authentic and belongs to `key`, and returns its clock.
    ///
    /// # Errors
    /// The reason for rejecting the context. Only the format version is parsed before the MAC is verified.
    pub fn open(&self, key: KeyHash, context: &[u8]) -> Result<Clock, ContextError> {
        if context.len() > limits::CONTEXT_BYTES || context.len() < HEAD_BYTES + TAG_BYTES {
            return Err(ContextError::Malformed);
        }
        if context[0] != VERSION {
            return Err(ContextError::Version);
        }
        let (sealed, given) = context.split_at(context.len() - TAG_BYTES);
        let keys = [Some(&self.current), self.previous.as_ref()];
        if !keys.into_iter().flatten().any(|key| equal_in_constant_time(&tag(key, sealed), given)) {
            return Err(ContextError::Tag);
        }
        let (head, clock) = sealed.split_at(HEAD_BYTES);
        if head[1..] != key.to_bytes() {
            return Err(ContextError::Key);
        }
        codec::decode(Bytes::copy_from_slice(clock)).map_err(|_| ContextError::Malformed)
    }
}

/// Keys are never printed.
impl fmt::Debug for ContextKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ContextKeys").finish_non_exhaustive()
    }
}

fn tag(key: &[u8; 32], sealed: &[u8]) -> [u8; TAG_BYTES] {
    let hash = blake3::keyed_hash(key, sealed);
    let mut tag = [0; TAG_BYTES];
    tag.copy_from_slice(&hash.as_bytes()[..TAG_BYTES]);
    tag
}

/// Pads both tags to 32 bytes, to use the constant-time comparison of `blake3::Hash`.
fn equal_in_constant_time(expected: &[u8; TAG_BYTES], given: &[u8]) -> bool {
    let widen = |tag: &[u8]| {
        let mut wide = [0; 32];
        wide[..TAG_BYTES].copy_from_slice(tag);
        blake3::Hash::from_bytes(wide)
    };
    widen(expected) == widen(given)
}

/// Writes two hex digits for each byte.
pub(crate) fn write_hex(bytes: &[u8], formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
}

/// Decodes upper- or lowercase hex; `None` if the text is not valid hex.
pub(crate) fn read_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let (pairs, odd) = text.as_bytes().as_chunks::<2>();
    let byte = |[high, low]: &[u8; 2]| Some((digit(*high)? << 4 | digit(*low)?) as u8);
    odd.is_empty().then(|| pairs.iter().map(byte).collect())?
}
