//! Buckets, keys, and the record that a store keeps for one key.

mod head;
mod small_bytes;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use kvorum_ring::hash::{ARCHIVE_GENERATIONS, GENERATION_MARK};
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionCount, PartitionId};

use crate::codec::{DecodeError, Invalid, Reader, Surplus, Wire, Writer};
pub use crate::key::head::{EncodedHead, SetHead};
use crate::key::small_bytes::SmallBytes;
use crate::limits;
use crate::version::{EncodedSet, Mark};

/// The buckets of the S3 gateways. The second has five replicas, and only the multipart uploads of other such buckets.
pub const S3_STATE_BUCKETS: [&str; 2] = ["s3_state", "s3_state_5"];

/// A bucket's name: 1 to [`limits::BUCKET_NAME_BYTES`] of `a-z 0-9 . _ -`, the first a letter or a digit. Needs no quoting in a shell or
/// a path. Cheap to clone.
///
/// A name can have a *generation* as a suffix, as in `photos#17`. It then means that one bucket, and no earlier or later one of the same
/// name. Records are stored under such names, so a new bucket inherits nothing from a deleted one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BucketName(SmallBytes);

impl BucketName {
    /// Validates and wraps the bytes. Only short ones are copied.
    ///
    /// # Errors
    /// [`Invalid::BucketName`].
    pub fn from_bytes(bytes: Bytes) -> Result<BucketName, Invalid> {
        let bytes = SmallBytes::new(bytes);
        if is_plain_name(&bytes) { Ok(BucketName(bytes)) } else { Err(Invalid::BucketName) }
    }

    /// Like [`BucketName::from_bytes`], but also accepts a generation.
    fn from_stored(bytes: SmallBytes) -> Result<BucketName, Invalid> {
        let stored = BucketName(bytes);
        let is_valid = match stored.mark() {
            Some(mark) => {
                is_plain_name(&stored.0[..mark])
                    && parse_generation(&stored.0[mark + 1..]).is_some()
            }
            None => is_plain_name(&stored.0),
        };
        if is_valid { Ok(stored) } else { Err(Invalid::BucketName) }
    }

    fn mark(&self) -> Option<usize> {
        self.0.iter().position(|byte| *byte == GENERATION_MARK)
    }

    /// This name for one generation of the bucket.
    pub fn with_generation(&self, generation: u64) -> BucketName {
        let name = format!("{}{}{generation}", self.plain(), char::from(GENERATION_MARK));
        BucketName(SmallBytes::new(name.into()))
    }

    /// The generation, if the name has one.
    pub fn generation(&self) -> Option<u64> {
        parse_generation(&self.0[self.mark()? + 1..])
    }

    /// The name under which the contents of this bucket's old versions are stored. Clients cannot use it.
    ///
    /// It has the form of a generation, so that earlier releases can decode it in a report.
    pub fn archive(&self) -> BucketName {
        self.with_generation(self.generation().unwrap_or(0).saturating_add(ARCHIVE_GENERATIONS))
    }

    /// Whether this is the name of an [archive](BucketName::archive).
    pub fn is_archive(&self) -> bool {
        self.generation() >= Some(ARCHIVE_GENERATIONS)
    }

    /// The name of the bucket in the catalog: this one, unless it is an [archive](BucketName::archive).
    pub fn in_catalog(&self) -> Cow<'_, BucketName> {
        match self.generation().and_then(|it| it.checked_sub(ARCHIVE_GENERATIONS)) {
            Some(0) => self.plain(),
            Some(generation) => Cow::Owned(self.with_generation(generation)),
            None => Cow::Borrowed(self),
        }
    }

    /// Whether two names are equal apart from their generations.
    pub fn has_same_plain_name(&self, other: &BucketName) -> bool {
        let length = |name: &BucketName| name.mark().unwrap_or(name.0.len());
        self.0[..length(self)] == other.0[..length(other)]
    }

    /// The name without its generation.
    pub fn plain(&self) -> Cow<'_, BucketName> {
        match self.mark() {
            Some(mark) => Cow::Owned(BucketName(SmallBytes::copy_of(&self.0[..mark]))),
            None => Cow::Borrowed(self),
        }
    }

    /// Whether the S3 gateways keep their own records under this name.
    pub fn is_s3_state(&self) -> bool {
        S3_STATE_BUCKETS.iter().any(|name| name.as_bytes() == self.plain().as_bytes())
    }

    /// The name as bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("a bucket name is ASCII")
    }

    /// A copy that does not keep the received frame in memory.
    pub fn detached(&self) -> BucketName {
        BucketName(SmallBytes::copy_of(&self.0))
    }
}

fn is_plain_name(name: &[u8]) -> bool {
    let first = name.first().is_some_and(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'));
    let allowed = |byte: &u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    first && name.len() <= limits::BUCKET_NAME_BYTES && name.iter().all(allowed)
}

/// Parses a decimal number without a sign or leading zeros, so that each generation has one spelling.
fn parse_generation(digits: &[u8]) -> Option<u64> {
    if let [] | [b'0', _, ..] = digits {
        return None;
    }
    digits.iter().try_fold(0u64, |number, digit| {
        let value = char::from(*digit).to_digit(10)?;
        number.checked_mul(10)?.checked_add(value.into())
    })
}

impl FromStr for BucketName {
    type Err = Invalid;

    fn from_str(name: &str) -> Result<BucketName, Invalid> {
        BucketName::from_bytes(Bytes::copy_from_slice(name.as_bytes()))
    }
}

impl fmt::Display for BucketName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

impl fmt::Debug for BucketName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.as_str())
    }
}

impl Wire for BucketName {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(&self.0);
    }

    fn read(reader: &mut Reader) -> Result<BucketName, DecodeError> {
        Ok(BucketName::from_stored(SmallBytes::read(reader)?)?)
    }
}

/// A client's key: 1 to [`limits::KEY_BYTES`] of any bytes. Cheap to clone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(SmallBytes);

impl Key {
    /// Validates and wraps the bytes. Only short ones are copied.
    ///
    /// # Errors
    /// [`Invalid::Key`] when it is empty or too long.
    pub fn new(bytes: impl Into<Bytes>) -> Result<Key, Invalid> {
        Key::checked(SmallBytes::new(bytes.into()))
    }

    fn checked(bytes: SmallBytes) -> Result<Key, Invalid> {
        if (1..=limits::KEY_BYTES).contains(&bytes.len()) {
            Ok(Key(bytes))
        } else {
            Err(Invalid::Key)
        }
    }

    /// The key's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The key's bytes. Only short ones are copied.
    pub fn to_bytes(&self) -> Bytes {
        self.0.to_bytes()
    }

    /// A copy that does not keep the received frame in memory.
    pub fn detached(&self) -> Key {
        Key(SmallBytes::copy_of(&self.0))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "\"{}\"", self.0.escape_ascii())
    }
}

/// Escapes all bytes except printable ASCII.
impl fmt::Display for Key {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.0.escape_ascii())
    }
}

impl Wire for Key {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(&self.0);
    }

    fn read(reader: &mut Reader) -> Result<Key, DecodeError> {
        Ok(Key::checked(SmallBytes::read(reader)?)?)
    }
}

/// Whether a node holds a record as an owner or as a hint.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Space {
    /// Held as an owner.
    #[default]
    Owned,
    /// Held as a hint, for owners that were unreachable.
    Hinted,
}

impl Space {
    fn tag(self) -> u8 {
        match self {
            Space::Owned => 0,
            Space::Hinted => 1,
        }
    }

    fn from_tag(tag: u8) -> Result<Space, Invalid> {
        match tag {
            0 => Ok(Space::Owned),
            1 => Ok(Space::Hinted),
            _ => Err(Invalid::RecordKey),
        }
    }
}

impl Wire for Space {
    fn write(&self, writer: &mut Writer<'_>) {
        self.tag().write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Space, DecodeError> {
        Ok(Space::from_tag(u8::read(reader)?)?)
    }
}

/// The key of a stored record. Sorts like its index bytes: by space, class, partition, bucket name length, bucket and key. Within a
/// partition, a bucket's records are therefore contiguous and in key order. The encoding must never gain a field.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct RecordKey {
    /// Whether the node holds it as an owner.
    pub space: Space,
    /// The replication class of its bucket.
    pub class: ClassId,
    /// The partition of its hash.
    pub partition: PartitionId,
    /// The bucket.
    pub bucket: BucketName,
    /// The key in its bucket.
    pub key: Key,
}

impl RecordKey {
    /// Builds a key in the owned space, computing its partition from the hash.
    pub fn new(
        class: ClassId,
        partitions: PartitionCount,
        bucket: BucketName,
        key: Key,
    ) -> RecordKey {
        let hash = KeyHash::of(bucket.as_bytes(), key.as_bytes());
        RecordKey::hashed(class, partitions.partition_of(hash), bucket, key)
    }

    /// As [`RecordKey::new`], for a caller that knows the key's partition.
    pub fn hashed(
        class: ClassId,
        partition: PartitionId,
        bucket: BucketName,
        key: Key,
    ) -> RecordKey {
        RecordKey { space: Space::Owned, class, partition, bucket, key }
    }

    /// The same key in another space.
    pub fn in_space(self, space: Space) -> RecordKey {
        RecordKey { space, ..self }
    }

    /// The hash of bucket and key.
    pub fn key_hash(&self) -> KeyHash {
        KeyHash::of(self.bucket.as_bytes(), self.key.as_bytes())
    }

    /// A copy that does not keep the received frame in memory.
    pub fn detached(&self) -> RecordKey {
        RecordKey { bucket: self.bucket.detached(), key: self.key.detached(), ..*self }
    }

    /// The first index byte of all keys of a space.
    pub fn space_bytes(space: Space) -> [u8; 1] {
        [space.tag()]
    }

    /// An order-preserving encoding: space (1 byte), class (1), partition (4, big-endian), bucket name length (1), bucket, key.
    pub fn to_index_bytes(&self) -> Vec<u8> {
        let bucket = self.bucket.as_bytes();
        let key = self.key.as_bytes();
        let mut bytes = Vec::with_capacity(INDEX_HEAD + bucket.len() + key.len());
        bytes.push(self.space.tag());
        bytes.push(self.class.0);
        bytes.extend_from_slice(&self.partition.0.to_be_bytes());
        bytes.push(bucket.len() as u8);
        bytes.extend_from_slice(bucket);
        bytes.extend_from_slice(key);
        bytes
    }

    /// The beginning of [index bytes](RecordKey::to_index_bytes) that all keys of one bucket and partition share.
    pub fn bucket_bytes(bytes: &[u8]) -> Option<&[u8]> {
        let length = usize::from(*bytes.get(INDEX_HEAD - 1)?);
        bytes.get(..INDEX_HEAD + length)
    }

    /// The inverse of [`RecordKey::to_index_bytes`]. Only a short name or key is copied.
    ///
    /// # Errors
    /// If the bytes are not a valid record key. Does not check that the partition exists.
    pub fn from_index_bytes(bytes: &Bytes) -> Result<RecordKey, Invalid> {
        let Some((&[space, class, p0, p1, p2, p3, length], rest)) =
            bytes.split_first_chunk::<INDEX_HEAD>()
        else {
            return Err(Invalid::RecordKey);
        };
        let length = usize::from(length);
        if length > rest.len() {
            return Err(Invalid::RecordKey);
        }
        let (bucket, key) = rest.split_at(length);
        Ok(RecordKey {
            space: Space::from_tag(space)?,
            class: ClassId(class),
            partition: PartitionId(u32::from_be_bytes([p0, p1, p2, p3])),
            bucket: BucketName::from_stored(SmallBytes::part_of(bytes, bucket))?,
            key: Key::checked(SmallBytes::part_of(bytes, key))?,
        })
    }
}

/// Bytes in front of the bucket's name.
const INDEX_HEAD: usize = 7;

impl Ord for RecordKey {
    fn cmp(&self, other: &RecordKey) -> Ordering {
        let place =
            |key: &RecordKey| (key.space, key.class, key.partition, key.bucket.as_bytes().len());
        place(self)
            .cmp(&place(other))
            .then_with(|| self.bucket.cmp(&other.bucket))
            .then_with(|| self.key.cmp(&other.key))
    }
}

impl PartialOrd for RecordKey {
    fn partial_cmp(&self, other: &RecordKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Wire for RecordKey {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(5);
        self.space.write(writer);
        self.class.write(writer);
        self.partition.write(writer);
        self.bucket.write(writer);
        self.key.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<RecordKey, DecodeError> {
        let mut fields = reader.open()?;
        let key = RecordKey {
            space: reader.field(&mut fields)?,
            class: reader.field(&mut fields)?,
            partition: reader.field(&mut fields)?,
            bucket: reader.field(&mut fields)?,
            key: reader.field(&mut fields)?,
        };
        reader.close_exactly(fields)?;
        Ok(key)
    }
}

/// The stored state of one key. The record's sequence number is kept in the enclosing log frame.
///
/// Encoded as one byte of format version and an array `[key, set, mark or nil, hinted for, spare, in doubt]`. The last two are omitted
/// when they are false and no field follows. Fields of later versions are kept.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// The key, including its space.
    pub key: RecordKey,
    /// The key's versions and vector clock.
    pub set: EncodedSet,
    /// The actor that this node may reuse for its next write, if any.
    pub mark: Option<Mark>,
    /// For a hint: the owners that it is for.
    pub hinted_for: Vec<NodeId>,
    /// For a hint: whether it is a best-effort hint, which may be lost because enough owners have its versions.
    pub spare: bool,
    /// An earlier record of this key was corrupt, and the other owners have not all been consulted since. This record may therefore lack a
    /// write that the node acknowledged, so a quorum must treat it as missing.
    pub in_doubt: bool,
    /// Fields of a later version of this format.
    pub surplus: Surplus,
}

/// The format that this version writes. A reader refuses any other: appended fields need no new number, so a new number means that old
/// readers would misunderstand the record.
pub const RECORD_FORMAT: u8 = 1;

impl Record {
    /// A record without a mark, held as an owner.
    pub fn new(key: RecordKey, set: EncodedSet) -> Record {
        let (hinted_for, surplus) = (Vec::new(), Surplus::NONE);
        Record { key, set, mark: None, hinted_for, spare: false, in_doubt: false, surplus }
    }

    /// Appends the encoding to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.encode_start(out);
        let mut writer = Writer::new(out);
        self.set.write(&mut writer);
        self.encode_end(&mut writer);
    }

    /// How many of `spare` and `in_doubt` are encoded. Trailing defaults are omitted.
    fn encoded_flags(&self) -> u32 {
        if self.in_doubt || self.surplus.count() > 0 { 2 } else { u32::from(self.spare) }
    }

    /// Appends what precedes the set.
    fn encode_start(&self, out: &mut Vec<u8>) {
        out.push(RECORD_FORMAT);
        let mut writer = Writer::new(out);
        writer.array(4 + self.encoded_flags() + self.surplus.count());
        self.key.write(&mut writer);
    }

    /// Appends what follows the set.
    fn encode_end(&self, writer: &mut Writer<'_>) {
        self.mark.write(writer);
        self.hinted_for.write(writer);
        for flag in &[self.spare, self.in_doubt][..self.encoded_flags() as usize] {
            flag.write(writer);
        }
        writer.encoded(self.surplus.encoded());
    }

    /// The space, class and partition of an encoded record, without validating anything else.
    pub fn peek_partition(bytes: &[u8]) -> Option<(Space, ClassId, PartitionId)> {
        use rmp::decode::{read_array_len, read_int};
        let rest = &mut bytes.get(1..)?;
        read_array_len(rest).and_then(|_| read_array_len(rest)).ok()?;
        let space = Space::from_tag(read_int(rest).ok()?).ok()?;
        Some((space, ClassId(read_int(rest).ok()?), PartitionId(read_int(rest).ok()?)))
    }

    /// Decodes only the key at the start of a record, and returns it with the offset at which it ends.
    ///
    /// # Errors
    /// If the key is corrupt.
    pub fn decode_key(mut bytes: Bytes) -> Result<(RecordKey, usize), DecodeError> {
        let mut reader = Reader::new(bytes.split_off(bytes.len().min(1)));
        let mut fields = reader.open()?;
        Ok((reader.field(&mut fields)?, 1 + reader.position()))
    }

    /// Decodes bytes that hold one record and nothing else. Values are slices of them.
    ///
    /// # Errors
    /// If the record is corrupt or has a newer format.
    pub fn decode(mut bytes: Bytes) -> Result<Record, DecodeError> {
        let format = *bytes.first().ok_or(DecodeError::Truncated)?;
        if format != RECORD_FORMAT {
            return Err(DecodeError::UnknownFormat(format));
        }
        let mut reader = Reader::new(bytes.split_off(1));
        let mut fields = reader.open()?;
        let key = reader.field(&mut fields)?;
        let set = reader.field(&mut fields)?;
        let mark = reader.field(&mut fields)?;
        let hinted_for: Vec<NodeId> = reader.field(&mut fields)?;
        if hinted_for.len() > limits::HINTED_FOR {
            return Err(DecodeError::TooMany { limit: limits::HINTED_FOR });
        }
        let spare = reader.field_or(&mut fields, || false)?;
        let in_doubt = reader.field_or(&mut fields, || false)?;
        let surplus = reader.close_keeping(fields)?;
        reader.finish()?;
        Ok(Record { key, set, mark, hinted_for, spare, in_doubt, surplus })
    }
}
