//! The bytes of a bucket's name or of a key, stored inline if they are short.
//!
//! A request clones its key for every message and store request, and the store compares it with the keys in its table. For shared bytes,
//! each clone is an atomic operation and each comparison a cache miss. Inline bytes need neither, and no allocation.

use std::cmp::Ordering;
use std::hash::{Hash, Hasher};
use std::ops::Deref;

use bytes::Bytes;

use crate::codec::{DecodeError, Reader};

/// The most bytes that fit without making the type larger than [`Bytes`].
const INLINE_BYTES: usize = 23;

/// An immutable byte string. Short ones are always inline and padded with zeros, so equal strings have equal representations.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum SmallBytes {
    Inline { bytes: [u8; INLINE_BYTES], length: u8 },
    Shared(Bytes),
}

impl SmallBytes {
    #[inline]
    fn inline(short: &[u8]) -> Option<SmallBytes> {
        let mut bytes = [0; INLINE_BYTES];
        bytes.get_mut(..short.len())?.copy_from_slice(short);
        Some(SmallBytes::Inline { bytes, length: short.len() as u8 })
    }

    /// Long bytes are not copied.
    pub(super) fn new(bytes: Bytes) -> SmallBytes {
        SmallBytes::inline(&bytes).unwrap_or(SmallBytes::Shared(bytes))
    }

    /// A copy that shares no memory with the original.
    pub(super) fn copy_of(bytes: &[u8]) -> SmallBytes {
        SmallBytes::inline(bytes)
            .unwrap_or_else(|| SmallBytes::Shared(Bytes::copy_from_slice(bytes)))
    }

    /// `part` must be a slice of `whole`, whose memory it shares if it is long.
    pub(super) fn part_of(whole: &Bytes, part: &[u8]) -> SmallBytes {
        SmallBytes::inline(part).unwrap_or_else(|| SmallBytes::Shared(whole.slice_ref(part)))
    }

    pub(super) fn read(reader: &mut Reader) -> Result<SmallBytes, DecodeError> {
        let (frame, bytes) = reader.bytes_in_frame()?;
        Ok(SmallBytes::part_of(frame, bytes))
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            SmallBytes::Inline { .. } => Bytes::copy_from_slice(self),
            SmallBytes::Shared(bytes) => bytes.clone(),
        }
    }
}

impl Deref for SmallBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            SmallBytes::Inline { bytes, length } => &bytes[..usize::from(*length)],
            SmallBytes::Shared(bytes) => bytes,
        }
    }
}

impl Ord for SmallBytes {
    #[inline]
    fn cmp(&self, other: &SmallBytes) -> Ordering {
        self[..].cmp(&other[..])
    }
}

impl PartialOrd for SmallBytes {
    #[inline]
    fn partial_cmp(&self, other: &SmallBytes) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for SmallBytes {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self[..].hash(hasher);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{INLINE_BYTES, SmallBytes};

    #[test]
    fn strings_of_any_length_and_origin_compare_like_their_bytes() {
        let lengths = 0..INLINE_BYTES + 3;
        let strings: Vec<Vec<u8>> =
            lengths.flat_map(|length| [vec![0; length], vec![7; length]]).collect();
        for left in &strings {
            let whole = Bytes::from(left.clone());
            let small = SmallBytes::part_of(&whole, &whole);
            assert_eq!(small.to_bytes(), whole);
            assert!(small == SmallBytes::new(whole));
            for right in &strings {
                let other = SmallBytes::copy_of(right);
                assert_eq!(small.cmp(&other), left.cmp(right));
                assert_eq!(small == other, left == right);
            }
        }
    }

    #[test]
    #[cfg(target_pointer_width = "64")]
    fn the_inline_form_takes_no_extra_space() {
        assert_eq!(size_of::<SmallBytes>(), size_of::<Bytes>());
    }
}
