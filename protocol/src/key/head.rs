//! The *head* of a record: all of it except its largest value. Listings and reads of metadata need nothing else.

use bytes::BytesMut;

use super::Record;
use crate::codec::Writer;
use crate::version::{Dot, EncodedSet, SetDigest};

/// A record's encoding without its largest value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EncodedHead {
    /// The bytes before the value, which end with its length.
    pub before: Vec<u8>,
    /// The bytes after it.
    pub after: Vec<u8>,
    /// The position of the value's version in its set.
    pub position: u16,
}

/// A version set in which one value is empty. It must not be stored or merged.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SetHead {
    /// The incomplete set.
    pub set: EncodedSet,
    /// The digest of the complete set.
    pub digest: SetDigest,
    /// The version whose value is left out, and the value's length.
    pub left_out: (Dot, u32),
}

impl Record {
    /// The record's head, if it has a value of more than `least_bytes`.
    pub fn head(&self, least_bytes: usize) -> Option<EncodedHead> {
        let encoded = self.set.encoded();
        if encoded.len() <= least_bytes {
            return None;
        }
        let values = self.set.versions().iter().map(|(_, version)| &version.value);
        let (position, value) = values.enumerate().max_by_key(|(_, value)| value.len())?;
        if value.len() <= least_bytes {
            return None;
        }
        // The values of an encoded set are slices of its bytes.
        let start = value.as_ptr().addr().checked_sub(encoded.as_ptr().addr())?;
        let (mut before, mut after) = (Vec::new(), Vec::new());
        self.encode_start(&mut before);
        before.extend_from_slice(encoded.get(..start)?);
        after.extend_from_slice(encoded.get(start + value.len()..)?);
        self.encode_end(&mut Writer::new(&mut after));
        Some(EncodedHead { before, after, position: u16::try_from(position).ok()? })
    }
}

impl EncodedHead {
    /// BLAKE3-64 of the bytes.
    pub fn checksum(&self) -> [u8; 8] {
        let hash = blake3::Hasher::new().update(&self.before).update(&self.after).finalize();
        *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
    }

    /// Decodes the record with its value empty. `value_bytes` is the value's real length. `None` if the bytes are no such head.
    pub fn decode(&self, value_bytes: u32) -> Option<(Record, Dot)> {
        let length = value_bytes.to_be_bytes();
        let leading_zeros = length.iter().take_while(|byte| **byte == 0).count();
        let length = &length[leading_zeros..];
        let mut bytes = BytesMut::from(self.before.strip_suffix(length)?);
        bytes.resize(self.before.len(), 0);
        bytes.extend_from_slice(&self.after);
        let record = Record::decode(bytes.freeze()).ok()?;
        let dot = record.set.versions().get(usize::from(self.position))?.0;
        Some((record, dot))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kvorum_ring::{ClassId, PartitionId};

    use crate::key::{BucketName, Key, Record, RecordKey, Space};
    use crate::version::{Actor, Change, EncodedSet, OperationId, Replaces, VersionSet};

    fn record_of(lengths: &[usize]) -> Record {
        let mut set = VersionSet::empty();
        for (number, length) in (1..).zip(lengths) {
            let change = Change::Value { bytes: vec![7; *length].into(), expires_at_ms: Some(9) };
            let operation = OperationId(number.into());
            set = set.mint(Actor(number), Replaces::Nothing, change, operation).unwrap().set;
        }
        let key = RecordKey {
            space: Space::Owned,
            class: ClassId(0),
            partition: PartitionId(1),
            bucket: "photos".parse::<BucketName>().unwrap(),
            key: Key::new(Bytes::from_static(b"cat")).unwrap(),
        };
        Record::new(key, EncodedSet::new(&set))
    }

    #[test]
    fn a_head_is_the_record_without_its_largest_value() {
        for length in [101, 255, 256, 65_535, 65_536, 1 << 20] {
            let record = record_of(&[3, length, 0]);
            let head = record.head(100).unwrap();
            let mut whole = Vec::new();
            record.encode(&mut whole);
            assert_eq!(whole, [&head.before[..], &vec![7; length], &head.after].concat());

            let (decoded, dot) = head.decode(length as u32).unwrap();
            let mut expected = record.set.versions().to_vec();
            expected[1].1.value = Bytes::new();
            assert_eq!((decoded.set.versions(), dot), (&expected[..], expected[1].0));
            assert_eq!(head.decode(length as u32 + 1), None);
        }
    }

    #[test]
    fn small_values_are_never_left_out() {
        assert_eq!(record_of(&[100, 100, 100]).head(100), None);
    }
}
