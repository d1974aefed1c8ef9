//! The encoding of everything on the wire and on disk.
//!
//! A struct is a msgpack array `[field, ...]`, and an enum is `[tag, field, ...]`. For compatibility, tags are never reused and fields are
//! only appended:
//! - A reader uses defaults for missing fields. A missing field without a default is an error.
//! - A reader skips extra fields in a message, and preserves them in a record ([`Surplus`]).
//!
//! Derived serde code refuses surplus fields and writes enums by name. Hence this layer over `rmp`: [`Wire`] says how a type is
//! written and read, [`Writer`] appends to a byte vector, [`Reader`] takes slices of a received frame without copying, and
//! [`wire_struct!`](crate::wire_struct) and [`wire_enum!`](crate::wire_enum) declare messages.
//!
//! Invariants: no input panics; a length is checked against the frame before anything is allocated; nesting is at most
//! [`limits::DEPTH`]; bytes that follow a message are an error.

use bytes::Bytes;
use kvorum_ring::{ClassId, KeyHash, NodeId, PartitionId};
use rmp::Marker;
use rmp::decode::{NumValueReadError, RmpReadErr, ValueReadError};

use crate::limits;

mod macros;

/// A type with an encoding. Reading what was written gives an equal value.
pub trait Wire: Sized {
    /// Appends the value.
    fn write(&self, writer: &mut Writer<'_>);

    /// Reads a value.
    ///
    /// # Errors
    /// If the bytes at the reader's position do not encode this type.
    fn read(reader: &mut Reader) -> Result<Self, DecodeError>;
}

/// A type that is written as a sequence of fields, so that a tag or a request id can precede them in the same array.
pub trait WireFields: Sized {
    /// How many fields this version writes.
    const COUNT: u32;

    /// Appends the fields.
    fn write_fields(&self, writer: &mut Writer<'_>);

    /// Reads the fields of an opened array; the caller closes it.
    ///
    /// # Errors
    /// When a field is wrong or a required one is missing.
    fn read_fields(reader: &mut Reader, fields: &mut Fields) -> Result<Self, DecodeError>;
}

/// An enum with a fixed tag per variant: `[tag, field, ...]`, or `[tag, request id, field, ...]`.
pub trait Tagged: Sized {
    /// The variant's tag.
    fn tag(&self) -> u32;

    /// Appends the value, with a request id after its tag if there is one.
    fn write_tagged(&self, request_id: Option<u64>, writer: &mut Writer<'_>);

    /// Reads the fields of the variant `tag`. The caller has already read the tag and the request id, and must close the array.
    ///
    /// # Errors
    /// [`DecodeError::UnknownTag`], or the error of an invalid field.
    fn read_tagged(tag: u32, reader: &mut Reader, fields: &mut Fields)
    -> Result<Self, DecodeError>;
}

/// Encodes a value into a new buffer.
pub fn encode<T: Wire>(value: &T) -> Bytes {
    let mut out = Vec::new();
    value.write(&mut Writer::new(&mut out));
    Bytes::from(out)
}

/// Decodes bytes that hold one value and nothing else.
///
/// # Errors
/// If the bytes cannot be decoded.
pub fn decode<T: Wire>(bytes: Bytes) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes);
    let value = T::read(&mut reader)?;
    reader.finish()?;
    Ok(value)
}

macro_rules! number {
    ($($type:ty),*) => {$(
        impl Wire for $type {
            fn write(&self, writer: &mut Writer<'_>) {
                writer.uint(u64::from(*self));
            }
            fn read(reader: &mut Reader) -> Result<$type, DecodeError> {
                <$type>::try_from(reader.uint()?).map_err(|_| DecodeError::OutOfRange)
            }
        }
    )*};
}
number!(u8, u16, u32, u64);

impl Wire for bool {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bool(*self);
    }
    fn read(reader: &mut Reader) -> Result<bool, DecodeError> {
        reader.bool()
    }
}

/// A byte string of exactly this length.
impl<const N: usize> Wire for [u8; N] {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(self);
    }
    fn read(reader: &mut Reader) -> Result<[u8; N], DecodeError> {
        reader.bytes()?[..].try_into().map_err(|_| DecodeError::OutOfRange)
    }
}

/// 128-bit ids, sums and digests are encoded as sixteen big-endian bytes.
impl Wire for u128 {
    fn write(&self, writer: &mut Writer<'_>) {
        self.to_be_bytes().write(writer);
    }
    fn read(reader: &mut Reader) -> Result<u128, DecodeError> {
        <[u8; 16]>::read(reader).map(u128::from_be_bytes)
    }
}

impl Wire for Bytes {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(self);
    }
    fn read(reader: &mut Reader) -> Result<Bytes, DecodeError> {
        reader.bytes()
    }
}

impl Wire for String {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.text(self);
    }
    fn read(reader: &mut Reader) -> Result<String, DecodeError> {
        reader.text(limits::TEXT_BYTES)
    }
}

impl<T: Wire> Wire for Option<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        match self {
            Some(value) => value.write(writer),
            None => writer.nil(),
        }
    }
    fn read(reader: &mut Reader) -> Result<Option<T>, DecodeError> {
        if reader.nil()? { Ok(None) } else { T::read(reader).map(Some) }
    }
}

impl<T: Wire> Wire for Box<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        T::write(self, writer);
    }

    fn read(reader: &mut Reader) -> Result<Box<T>, DecodeError> {
        T::read(reader).map(Box::new)
    }
}

impl<T: Wire> Wire for std::sync::Arc<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        T::write(self, writer);
    }
    fn read(reader: &mut Reader) -> Result<Self, DecodeError> {
        T::read(reader).map(Self::new)
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(self.len() as u32);
        for element in self {
            element.write(writer);
        }
    }
    fn read(reader: &mut Reader) -> Result<Vec<T>, DecodeError> {
        let mut elements = Vec::new();
        reader.each(limits::LIST_ITEMS, |reader| {
            elements.push(T::read(reader)?);
            Ok(())
        })?;
        Ok(elements)
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(2);
        self.0.write(writer);
        self.1.write(writer);
    }
    fn read(reader: &mut Reader) -> Result<(A, B), DecodeError> {
        let mut fields = reader.open()?;
        let pair = (reader.field(&mut fields)?, reader.field(&mut fields)?);
        reader.close(fields)?;
        Ok(pair)
    }
}

crate::wire_newtype!(NodeId, KeyHash, PartitionId, ClassId);

/// Appends msgpack values to a byte vector. Numbers use the shortest form, so equal values have equal bytes.
#[derive(Debug)]
pub struct Writer<'a> {
    out: &'a mut Vec<u8>,
}

/// `rmp` writes through `std::io::Write`, whose errors a vector never returns.
const IN_MEMORY: &str = "writing into memory cannot fail";

impl<'a> Writer<'a> {
    /// A writer that appends to `out`.
    pub fn new(out: &'a mut Vec<u8>) -> Writer<'a> {
        Writer { out }
    }

    /// Writes an array header. The caller must write `count` values next.
    #[inline]
    pub fn array(&mut self, count: u32) {
        match count {
            0..=15 => self.out.push(Marker::FixArray(count as u8).to_u8()),
            _ => _ = rmp::encode::write_array_len(self.out, count).expect(IN_MEMORY),
        }
    }

    /// An unsigned number.
    #[inline]
    pub fn uint(&mut self, number: u64) {
        // Most numbers are small, and are their own marker. The general encoder is too large to be inlined.
        match number {
            0..=0x7f => self.out.push(number as u8),
            _ => _ = rmp::encode::write_uint(self.out, number).expect(IN_MEMORY),
        }
    }

    /// A boolean.
    pub fn bool(&mut self, truth: bool) {
        rmp::encode::write_bool(self.out, truth).expect(IN_MEMORY);
    }

    /// Nil, which encodes `None`.
    pub fn nil(&mut self) {
        rmp::encode::write_nil(self.out).expect(IN_MEMORY);
    }

    /// A byte string.
    ///
    /// # Panics
    /// When it is 4 GiB or longer; every type that holds bytes is bounded far below that.
    pub fn bytes(&mut self, bytes: &[u8]) {
        let length = u32::try_from(bytes.len()).expect("byte strings are far below 4 GiB");
        rmp::encode::write_bin_len(self.out, length).expect(IN_MEMORY);
        self.out.extend_from_slice(bytes);
    }

    /// A UTF-8 string.
    pub fn text(&mut self, text: &str) {
        rmp::encode::write_str(self.out, text).expect(IN_MEMORY);
    }

    /// Appends already encoded values unchanged.
    pub fn encoded(&mut self, encoded: &[u8]) {
        self.out.extend_from_slice(encoded);
    }
}

/// Reads the values of one received frame. Byte strings are slices that share the frame's memory.
///
/// After an error the position is undefined: drop the reader.
#[derive(Debug)]
pub struct Reader {
    frame: Bytes,
    at: usize,
    depth: usize,
}

/// The fields of an array that have not been read yet. Opened by [`Reader::open`], closed by [`Reader::close`] or
/// [`Reader::close_keeping`].
#[derive(Debug)]
#[must_use = "an array that is not closed leaves its surplus fields unread"]
pub struct Fields {
    left: u32,
}

impl Fields {
    /// The number of unread fields.
    pub fn left(&self) -> u32 {
        self.left
    }
}

impl Reader {
    /// A reader at the start of `frame`.
    pub fn new(frame: Bytes) -> Reader {
        Reader { frame, at: 0, depth: 0 }
    }

    /// The position, in bytes from the start.
    pub fn position(&self) -> usize {
        self.at
    }

    /// The bytes from `start` to the position, sharing the frame's memory.
    pub fn slice_from(&self, start: usize) -> Bytes {
        self.frame.slice(start..self.at)
    }

    /// Checks that all bytes were consumed.
    ///
    /// # Errors
    /// [`DecodeError::TrailingBytes`] when anything is left.
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.at == self.frame.len() { Ok(()) } else { Err(DecodeError::TrailingBytes) }
    }

    /// An unsigned number.
    #[inline]
    pub fn uint(&mut self) -> Result<u64, DecodeError> {
        if let Some(&small @ 0..=0x7f) = self.frame.get(self.at) {
            self.at += 1;
            return Ok(small.into());
        }
        self.any_uint()
    }

    /// Like [`Reader::uint`], for every encoding. It is too large to be inlined.
    #[inline(never)]
    fn any_uint(&mut self) -> Result<u64, DecodeError> {
        self.step(|rest| rmp::decode::read_int(rest).map_err(number_error))
    }

    /// A boolean.
    pub fn bool(&mut self) -> Result<bool, DecodeError> {
        self.step(|rest| rmp::decode::read_bool(rest).map_err(value_error))
    }

    /// A byte string, sharing the frame's memory.
    pub fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.bytes_length()?;
        self.cut(length)
    }

    /// The frame, and a byte string in it. Unlike [`Reader::bytes`], this leaves the frame's reference count alone.
    pub(crate) fn bytes_in_frame(&mut self) -> Result<(&Bytes, &[u8]), DecodeError> {
        let length = self.bytes_length()?;
        let start = self.advance(length)?;
        Ok((&self.frame, &self.frame[start..self.at]))
    }

    fn bytes_length(&mut self) -> Result<u32, DecodeError> {
        self.step(|rest| rmp::decode::read_bin_len(rest).map_err(value_error))
    }

    /// A UTF-8 string of at most `limit` bytes.
    pub fn text(&mut self, limit: usize) -> Result<String, DecodeError> {
        let length = self.step(|rest| rmp::decode::read_str_len(rest).map_err(value_error))?;
        let bytes = self.cut(length)?;
        if bytes.len() > limit {
            return Err(DecodeError::TooMany { limit });
        }
        let text = std::str::from_utf8(&bytes).map_err(|_| DecodeError::NotUtf8)?;
        Ok(text.to_owned())
    }

    /// Whether the next value is nil; if so it is consumed.
    pub fn nil(&mut self) -> Result<bool, DecodeError> {
        let nil = self.marker()? == Marker::Null;
        if nil {
            self.at += 1;
        }
        Ok(nil)
    }

    /// Enters an array.
    ///
    /// # Errors
    /// When the next value is not an array, has more elements than the frame has bytes, or nests too deep.
    pub fn open(&mut self) -> Result<Fields, DecodeError> {
        let left = self.step(|rest| rmp::decode::read_array_len(rest).map_err(value_error))?;
        if left as usize > self.rest().len() {
            return Err(DecodeError::BeyondFrame);
        }
        self.depth += 1;
        if self.depth > limits::DEPTH {
            return Err(DecodeError::TooDeep);
        }
        Ok(Fields { left })
    }

    /// Reads the next required field.
    pub fn field<T: Wire>(&mut self, fields: &mut Fields) -> Result<T, DecodeError> {
        self.field_with(fields, T::read)
    }

    /// Reads the next required field with a custom decoder.
    pub fn field_with<T>(
        &mut self,
        fields: &mut Fields,
        read: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        fields.left = fields.left.checked_sub(1).ok_or(DecodeError::MissingField)?;
        read(self)
    }

    /// Reads the next field, or returns its default if an older writer omitted it.
    pub fn field_or<T: Wire>(
        &mut self,
        fields: &mut Fields,
        default: impl FnOnce() -> T,
    ) -> Result<T, DecodeError> {
        match fields.left.checked_sub(1) {
            Some(left) => {
                fields.left = left;
                T::read(self)
            }
            None => Ok(default()),
        }
    }

    /// Leaves an array, skipping the fields that this version does not know.
    pub fn close(&mut self, fields: Fields) -> Result<(), DecodeError> {
        for _ in 0..fields.left {
            self.skip()?;
        }
        self.depth -= 1;
        Ok(())
    }

    /// Leaves an array that must never gain fields, because its stored type cannot preserve unknown ones.
    ///
    /// # Errors
    /// [`DecodeError::SurplusField`] when a field is left.
    pub fn close_exactly(&mut self, fields: Fields) -> Result<(), DecodeError> {
        self.depth -= 1;
        if fields.left == 0 { Ok(()) } else { Err(DecodeError::SurplusField) }
    }

    /// Leaves an array, keeping the fields that this version does not know.
    pub fn close_keeping(&mut self, fields: Fields) -> Result<Surplus, DecodeError> {
        let (count, start) = (fields.left, self.at);
        self.close(fields)?;
        if count == 0 {
            return Ok(Surplus::NONE);
        }
        Ok(Surplus::new(count, self.slice_from(start)))
    }

    /// Calls `push` for each element of a list of at most `limit`. The declared length is untrusted, so nothing is preallocated.
    pub fn each(
        &mut self,
        limit: usize,
        mut push: impl FnMut(&mut Reader) -> Result<(), DecodeError>,
    ) -> Result<(), DecodeError> {
        let fields = self.open()?;
        if fields.left as usize > limit {
            return Err(DecodeError::TooMany { limit });
        }
        for _ in 0..fields.left {
            push(self)?;
        }
        self.depth -= 1;
        Ok(())
    }

    /// Skips one value of any type.
    ///
    /// # Errors
    /// If the value is missing or malformed, or nests too deeply.
    pub fn skip(&mut self) -> Result<(), DecodeError> {
        // The number of values still to skip, for each level.
        let mut levels = [0u64; limits::DEPTH];
        let mut level = 0;
        levels[0] = 1;
        loop {
            while levels[level] == 0 {
                if level == 0 {
                    return Ok(());
                }
                level -= 1;
            }
            levels[level] -= 1;
            let children = self.skip_head()?;
            if children > 0 {
                level += 1;
                if self.depth + level > limits::DEPTH || level == limits::DEPTH {
                    return Err(DecodeError::TooDeep);
                }
                levels[level] = children;
            }
        }
    }

    /// Skips a scalar, or the header of an array or map. Returns the number of nested values that follow.
    fn skip_head(&mut self) -> Result<u64, DecodeError> {
        let marker = self.marker()?;
        let (head, body, children) = match marker {
            Marker::FixPos(_) | Marker::FixNeg(_) | Marker::Null | Marker::True | Marker::False => {
                (1, 0, 0)
            }
            Marker::U8 | Marker::I8 => (2, 0, 0),
            Marker::U16 | Marker::I16 => (3, 0, 0),
            Marker::U32 | Marker::I32 | Marker::F32 => (5, 0, 0),
            Marker::U64 | Marker::I64 | Marker::F64 => (9, 0, 0),
            Marker::FixStr(length) => (1, u64::from(length), 0),
            Marker::Str8 | Marker::Bin8 => (2, self.length_at(1)?, 0),
            Marker::Str16 | Marker::Bin16 => (3, self.length_at(2)?, 0),
            Marker::Str32 | Marker::Bin32 => (5, self.length_at(4)?, 0),
            Marker::FixArray(count) => (1, 0, u64::from(count)),
            Marker::Array16 => (3, 0, self.length_at(2)?),
            Marker::Array32 => (5, 0, self.length_at(4)?),
            Marker::FixMap(pairs) => (1, 0, 2 * u64::from(pairs)),
            Marker::Map16 => (3, 0, 2 * self.length_at(2)?),
            Marker::Map32 => (5, 0, 2 * self.length_at(4)?),
            Marker::FixExt1 => (2, 1, 0),
            Marker::FixExt2 => (2, 2, 0),
            Marker::FixExt4 => (2, 4, 0),
            Marker::FixExt8 => (2, 8, 0),
            Marker::FixExt16 => (2, 16, 0),
            Marker::Ext8 => (3, self.length_at(1)?, 0),
            Marker::Ext16 => (4, self.length_at(2)?, 0),
            Marker::Ext32 => (6, self.length_at(4)?, 0),
            Marker::Reserved => return Err(DecodeError::WrongType),
        };
        let left = self.rest().len() as u64;
        if head > left {
            return Err(DecodeError::Truncated);
        }
        // Each contained value is one byte at least.
        if body > left - head || children > left - head {
            return Err(DecodeError::BeyondFrame);
        }
        self.at += (head + body) as usize;
        Ok(children)
    }

    /// The big-endian length of `width` bytes after the marker.
    fn length_at(&self, width: usize) -> Result<u64, DecodeError> {
        let bytes = self.rest().get(1..1 + width).ok_or(DecodeError::Truncated)?;
        Ok(bytes.iter().fold(0, |length, byte| length << 8 | u64::from(*byte)))
    }

    fn marker(&self) -> Result<Marker, DecodeError> {
        self.rest().first().map(|byte| Marker::from_u8(*byte)).ok_or(DecodeError::Truncated)
    }

    fn cut(&mut self, length: u32) -> Result<Bytes, DecodeError> {
        let start = self.advance(length)?;
        Ok(self.slice_from(start))
    }

    /// Moves past some bytes, and returns the position of the first.
    fn advance(&mut self, length: u32) -> Result<usize, DecodeError> {
        let length = length as usize;
        if length > self.rest().len() {
            return Err(DecodeError::BeyondFrame);
        }
        let start = self.at;
        self.at += length;
        Ok(start)
    }

    fn rest(&self) -> &[u8] {
        &self.frame[self.at..]
    }

    fn step<T>(
        &mut self,
        read: impl FnOnce(&mut &[u8]) -> Result<T, DecodeError>,
    ) -> Result<T, DecodeError> {
        let mut rest = &self.frame[self.at..];
        let value = read(&mut rest)?;
        self.at = self.frame.len() - rest.len();
        Ok(value)
    }
}

fn value_error<E: RmpReadErr>(error: ValueReadError<E>) -> DecodeError {
    match error {
        ValueReadError::InvalidMarkerRead(_) | ValueReadError::InvalidDataRead(_) => {
            DecodeError::Truncated
        }
        ValueReadError::TypeMismatch(_) => DecodeError::WrongType,
    }
}

fn number_error<E: RmpReadErr>(error: NumValueReadError<E>) -> DecodeError {
    match error {
        NumValueReadError::InvalidMarkerRead(_) | NumValueReadError::InvalidDataRead(_) => {
            DecodeError::Truncated
        }
        NumValueReadError::TypeMismatch(_) => DecodeError::WrongType,
        NumValueReadError::OutOfRange => DecodeError::OutOfRange,
    }
}

/// Unknown fields from a later release, preserved byte for byte so that an older node never strips them.
///
/// Boxed, because every stored version has a `Surplus` and it is almost always empty.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Surplus(Option<Box<Kept>>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
struct Kept {
    /// At least one.
    count: u32,
    encoded: Bytes,
}

impl Surplus {
    /// No such fields.
    pub const NONE: Surplus = Surplus(None);

    fn new(count: u32, encoded: Bytes) -> Surplus {
        Surplus((count > 0).then(|| Box::new(Kept { count, encoded })))
    }

    /// How many fields there are.
    pub fn count(&self) -> u32 {
        self.0.as_ref().map_or(0, |kept| kept.count)
    }

    /// The fields, encoded consecutively.
    pub fn encoded(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |kept| &kept.encoded)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

/// A decoding failure. A node rejects an undecodable request as invalid without applying it, and closes the connection if the framing is
/// broken. An undecodable record on disk is corrupt and counts as missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes end inside a value.
    #[error("the input is truncated")]
    Truncated,
    /// Bytes follow after the message.
    #[error("bytes follow after the message")]
    TrailingBytes,
    /// Arrays nest deeper than [`limits::DEPTH`].
    #[error("arrays nest too deep")]
    TooDeep,
    /// A length or a number of elements that the frame cannot hold.
    #[error("a length reaches beyond the frame")]
    BeyondFrame,
    /// A value does not have the field's type.
    #[error("a value of the wrong type")]
    WrongType,
    /// A number outside of its field's range.
    #[error("a number out of range")]
    OutOfRange,
    /// A field that has no default is absent.
    #[error("a required field is missing")]
    MissingField,
    /// An extra field in a fixed-length array.
    #[error("an unexpected extra field")]
    SurplusField,
    /// A tag that this version does not know.
    #[error("unknown tag {0}")]
    UnknownTag(u32),
    /// A text that is not UTF-8.
    #[error("a text is not UTF-8")]
    NotUtf8,
    /// A list or string is longer than its limit.
    #[error("a list of more than {limit} elements")]
    TooMany {
        /// The maximum number of elements or bytes.
        limit: usize,
    },
    /// A stored format newer than this version reads.
    #[error("unknown format version {0}")]
    UnknownFormat(u8),
    /// A well-formed value that breaks a rule of its type.
    #[error("{0}")]
    Invalid(Invalid),
}

/// The rule that a decoded value breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    /// See [`BucketName`](crate::BucketName).
    #[error("not a bucket name")]
    BucketName,
    /// See [`Key`](crate::Key).
    #[error("a key is 1 to 4,096 bytes long")]
    Key,
    /// A bucket keeps 1 to [`limits::COPIES`] copies.
    #[error("a bucket keeps 1 to 5 copies")]
    Copies,
    /// A record key is truncated or has an unknown key space.
    #[error("not a record key")]
    RecordKey,
    /// A clock's entries must be sorted by actor.
    #[error("a clock out of order")]
    ClockOrder,
    /// A dot's counter must be from 1 to [`limits::COUNTER`].
    #[error("a counter out of range")]
    Counter,
    /// A set's versions and deletions must be sorted by dot, without duplicates.
    #[error("dots out of order")]
    DotOrder,
    /// A set's clock must cover all of its dots.
    #[error("a dot that its set's clock does not cover")]
    UncoveredDot,
    /// A list of operation ids must be a multiple of 16 bytes. It holds at most 8 superseded or 9 retried ids.
    #[error("not a list of operation ids")]
    OperationIds,
    /// The archived versions of a set must belong to a `consensus` record, and be within the limits.
    #[error("not a list of archived versions")]
    Archived,
    /// A CRDT state is inconsistent: see [`State`](crate::mergeable::State).
    #[error("not a valid CRDT state")]
    State,
    /// See [`AccessToken`](crate::access::AccessToken). The input is omitted because it may contain a secret.
    #[error("not an access token")]
    Token,
    /// See [`TokenName`](crate::access::TokenName).
    #[error("a token's name is 1 to 64 of A-Z a-z 0-9 . _ -")]
    TokenName,
    /// See [`Grant`](crate::access::Grant).
    #[error("rights are written BUCKET:read,write,admin, with * for every bucket")]
    Rights,
}

impl From<Invalid> for DecodeError {
    fn from(invalid: Invalid) -> DecodeError {
        DecodeError::Invalid(invalid)
    }
}
