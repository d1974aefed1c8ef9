//! Encodes the sentinel and the index entries. An entry takes about 45 bytes: flags, varints and two digests.

use kvorum_protocol::SetDigest;

use crate::index::{EntryState, EntrySum, HeadEntry, IndexEntry, IndexError, Sentinel};
use crate::log::{Location, SegmentId, put_varint, take_varint};

/// The index format version, stored at the start of the sentinel. An index of a version that is not read is rebuilt.
const VERSION: u8 = 5;
/// The previous version, which is still read. It differs only in having no [`HEAD`], [`MARKED`] and [`LASTING`].
const VERSION_WITHOUT_HEADS: u8 = 4;
/// Set in an entry's first byte for a removal marker.
const REMOVED: u8 = 1;
/// Flag: all values expire.
const EXPIRES: u8 = 2;
/// Flag: an upload is open.
const UPLOADS: u8 = 4;
/// Flag: the digest of the whole set follows that of the live versions.
const WHOLE: u8 = 8;
/// Flag: a [`HeadEntry`] comes last.
const HEAD: u8 = 16;
/// Flag: the newest version is a delete marker.
const MARKED: u8 = 32;
/// Flag: there are siblings, and none expires.
const LASTING: u8 = 64;

/// Bytes of an encoded sentinel.
const SENTINEL_BYTES: usize = 1 + 16 + 3 * 8;

/// Appends the entry's bytes to `out`.
pub fn encode_entry(entry: &IndexEntry, out: &mut Vec<u8>) {
    let (flags, covers_through) = match entry.state {
        EntryState::Record => (0, None),
        EntryState::Removed { covers_through } => (REMOVED, Some(covers_through)),
    };
    let flags = if entry.expires_at_ms.is_some() { flags | EXPIRES } else { flags };
    let flags = if entry.has_uploads { flags | UPLOADS } else { flags };
    let flags = if entry.head.is_some() { flags | HEAD } else { flags };
    let flags = if entry.is_marked_deleted { flags | MARKED } else { flags };
    let flags = if entry.has_lasting_siblings { flags | LASTING } else { flags };
    out.push(if entry.set_digest.is_some() { flags | WHOLE } else { flags });
    put_varint(out, entry.sequence);
    put_varint(out, u64::from(entry.location.segment.0));
    put_varint(out, u64::from(entry.location.offset));
    put_varint(out, u64::from(entry.location.length));
    put_varint(out, u64::from(entry.values));
    put_varint(out, entry.value_bytes);
    if let Some(segment) = covers_through {
        put_varint(out, u64::from(segment.0));
    }
    if let Some(at_ms) = entry.expires_at_ms {
        put_varint(out, at_ms);
    }
    out.extend_from_slice(&entry.digest.to_be_bytes());
    if let Some(SetDigest(digest)) = &entry.set_digest {
        out.extend_from_slice(digest);
    }
    if let Some(head) = &entry.head {
        for number in [head.before_bytes, head.after_bytes, head.position.into()] {
            put_varint(out, number.into());
        }
        out.extend_from_slice(&head.checksum);
    }
}

/// Reads what [`encode_entry`] wrote.
///
/// # Errors
/// [`IndexError::Damaged`] for anything else.
pub fn decode_entry(bytes: &[u8]) -> Result<IndexEntry, IndexError> {
    let mut reader = Reader { bytes };
    let [flags] = reader.array()?;
    if flags & !(REMOVED | EXPIRES | UPLOADS | WHOLE | HEAD | MARKED | LASTING) != 0 {
        return Err(IndexError::Damaged);
    }
    let sequence = reader.varint()?;
    let location = Location {
        segment: SegmentId(reader.small()?),
        offset: reader.small()?,
        length: reader.small()?,
    };
    let values = u16::try_from(reader.small()?).map_err(|_| IndexError::Damaged)?;
    let value_bytes = reader.varint()?;
    let state = match flags & REMOVED {
        REMOVED => EntryState::Removed { covers_through: SegmentId(reader.small()?) },
        _ => EntryState::Record,
    };
    let expires_at_ms = if flags & EXPIRES != 0 { Some(reader.varint()?) } else { None };
    let digest = u128::from_be_bytes(reader.array()?);
    let set_digest = if flags & WHOLE != 0 { Some(SetDigest(reader.array()?)) } else { None };
    let head = if flags & HEAD != 0 { Some(reader.head()?) } else { None };
    match reader.bytes {
        [] => Ok(IndexEntry {
            sequence,
            location,
            state,
            values,
            value_bytes,
            has_uploads: flags & UPLOADS != 0,
            is_marked_deleted: flags & MARKED != 0,
            has_lasting_siblings: flags & LASTING != 0,
            expires_at_ms,
            digest,
            set_digest,
            head,
        }),
        _ => Err(IndexError::Damaged),
    }
}

/// The sentinel's bytes.
pub fn encode_sentinel(sentinel: &Sentinel) -> Vec<u8> {
    let mut out = Vec::with_capacity(SENTINEL_BYTES);
    out.push(VERSION);
    out.extend_from_slice(&sentinel.store_id.to_be_bytes());
    for number in [sentinel.batch, sentinel.sum.entries, sentinel.sum.hash] {
        out.extend_from_slice(&number.to_be_bytes());
    }
    out
}

/// Reads what [`encode_sentinel`] wrote.
///
/// # Errors
/// [`IndexError::OtherFormat`] for what another release wrote, and [`IndexError::Damaged`] for anything else.
pub fn decode_sentinel(bytes: &[u8]) -> Result<Sentinel, IndexError> {
    let mut reader = Reader { bytes };
    let [version] = reader.array()?;
    if bytes.len() != SENTINEL_BYTES {
        return Err(IndexError::Damaged);
    }
    if version != VERSION && version != VERSION_WITHOUT_HEADS {
        return Err(IndexError::OtherFormat);
    }
    let store_id = u128::from_be_bytes(reader.array()?);
    let batch = u64::from_be_bytes(reader.array()?);
    let entries = u64::from_be_bytes(reader.array()?);
    let hash = u64::from_be_bytes(reader.array()?);
    Ok(Sentinel { store_id, batch, sum: EntrySum { entries, hash } })
}

struct Reader<'a> {
    bytes: &'a [u8],
}

impl Reader<'_> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], IndexError> {
        let (head, rest) = self.bytes.split_first_chunk().ok_or(IndexError::Damaged)?;
        self.bytes = rest;
        Ok(*head)
    }

    fn head(&mut self) -> Result<HeadEntry, IndexError> {
        Ok(HeadEntry {
            before_bytes: self.small()?,
            after_bytes: self.small()?,
            position: u16::try_from(self.small()?).map_err(|_| IndexError::Damaged)?,
            checksum: self.array()?,
        })
    }

    fn varint(&mut self) -> Result<u64, IndexError> {
        take_varint(&mut self.bytes).ok_or(IndexError::Damaged)
    }

    fn small(&mut self) -> Result<u32, IndexError> {
        u32::try_from(self.varint()?).map_err(|_| IndexError::Damaged)
    }
}
