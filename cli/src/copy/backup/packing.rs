//! The bytes of one file of a repository.
//!
//! ```text
//! plain        a zstd frame with the content | checksum
//! encrypted    a zstd frame with {"format":2} | skippable frame: salt, the encrypted zstd frame with the content, tag | checksum
//! ```
//!
//! The checksum is a skippable frame with the first 16 bytes of the BLAKE3 hash of all that precedes it. It needs no key, so damage differs
//! from a wrong key. An earlier release reads `{"format":2}` from an encrypted file, and so asks for a newer release instead of reporting
//! damage and advising a new backup in plaintext.

use std::io::Cursor;

use kvorum_protocol::ContentHash;
use zstd::bulk::Compressor;
use zstd::zstd_safe::compress_bound;

use crate::copy::backup::encryption::{MasterKey, SALT_BYTES, TAG_BYTES};
use crate::copy::planted::Planted;

/// No file is larger when it is decompressed.
pub(super) const FILE_BYTES: usize = 1 << 30;

/// The header of a skippable zstd frame of 16 bytes.
const CHECKSUM_HEADER: [u8; 8] = [0x50, 0x2a, 0x4d, 0x18, 16, 0, 0, 0];

const CHECKSUM_BYTES: usize = CHECKSUM_HEADER.len() + 16;

/// A zstd frame with one uncompressed block, and the magic number of a skippable frame. That frame's length follows.
const ENCRYPTED_HEADER: &[u8] = b"\x28\xb5\x2f\xfd\x20\x0c\x61\0\0{\"format\":2}\x51\x2a\x4d\x18";

/// Why a file's content is not returned.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum UnpackError {
    WrongChecksum,
    /// The file is encrypted, and there is no key.
    NeedsKey,
    /// The file is not encrypted, and there is a key. Anyone could have written it.
    NotEncrypted,
    /// The file has another key or another path, or was changed together with its checksum.
    NotAuthentic,
}

/// Compresses the content of the file at `path`, and encrypts it if there is a key.
pub(super) fn pack(content: &[u8], path: &str, key: Option<&MasterKey>) -> Vec<u8> {
    // One buffer serves all steps, because a part has many megabytes.
    let salt_at = header().len() + size_of::<u32>();
    let frame_at = if key.is_some() { salt_at + SALT_BYTES } else { 0 };
    let most_bytes = frame_at + compress_bound(content.len()) + TAG_BYTES + CHECKSUM_BYTES;
    let mut packed = Vec::with_capacity(most_bytes);
    packed.resize(frame_at, 0);
    let mut frame = Cursor::new(&mut packed);
    frame.set_position(frame_at as u64);
    let compressed =
        Compressor::new(1).and_then(|mut it| it.compress_to_buffer(content, &mut frame));
    compressed.expect("the buffer is large enough");
    if let Some(key) = key {
        let tag = key.encrypt(path, &mut packed[salt_at..]);
        packed.extend_from_slice(tag.as_ref());
        let length = u32::try_from(packed.len() - salt_at).expect("a file is below 4 GiB");
        packed[..salt_at].copy_from_slice(&[header(), &length.to_le_bytes()].concat());
    }
    let hash = ContentHash::of_piece(&packed);
    packed.extend(CHECKSUM_HEADER.into_iter().chain(hash.0));
    packed
}

/// Reverses [`pack`].
pub(super) fn unpack(
    mut packed: Vec<u8>,
    path: &str,
    key: Option<&MasterKey>,
) -> Result<Vec<u8>, UnpackError> {
    if !has_right_checksum(&packed) {
        return Err(UnpackError::WrongChecksum);
    }
    packed.truncate(packed.len() - CHECKSUM_BYTES);
    let compressed = match (packed.starts_with(header()), key) {
        (false, None) => &packed,
        (false, Some(_)) => return Err(UnpackError::NotEncrypted),
        (true, None) => return Err(UnpackError::NeedsKey),
        (true, Some(key)) => packed[header().len()..]
            .split_first_chunk_mut()
            .filter(|(length, encrypted)| u32::from_le_bytes(**length) as usize == encrypted.len())
            .and_then(|(_, encrypted)| key.decrypt(path, encrypted))
            .ok_or(UnpackError::NotAuthentic)?,
    };
    decompress(compressed).ok_or(UnpackError::WrongChecksum)
}

fn header() -> &'static [u8] {
    if Planted::FormatHidden.is_armed() { b"encrypted" } else { ENCRYPTED_HEADER }
}

fn decompress(frame: &[u8]) -> Option<Vec<u8>> {
    let bytes = zstd::zstd_safe::get_frame_content_size(frame).ok()??;
    zstd::bulk::decompress(frame, FILE_BYTES.min(bytes as usize)).ok()
}

/// What precedes a file's checksum, and that checksum. `None` if the file does not end with one.
pub(super) fn split_checksum(packed: &[u8]) -> Option<(&[u8], &[u8; 16])> {
    let (rest, hash) = packed.split_last_chunk()?;
    Some((rest.strip_suffix(&CHECKSUM_HEADER)?, hash))
}

pub(super) fn has_right_checksum(packed: &[u8]) -> bool {
    split_checksum(packed).is_some_and(|(frames, hash)| ContentHash::of_piece(frames).0 == *hash)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONTENT: &[u8] = b"a value, a value, a value";

    #[test]
    fn every_flipped_bit_and_every_truncation_is_noticed() {
        for key in [None, Some(&MasterKey::generate())] {
            let packed = pack(CONTENT, "file", key);
            assert_eq!(unpack(packed.clone(), "file", key).unwrap(), CONTENT);
            for bit in 0..packed.len() * 8 {
                let mut flipped = packed.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                for damaged in [flipped, packed[..bit / 8].to_vec()] {
                    assert_eq!(unpack(damaged, "file", key), Err(UnpackError::WrongChecksum));
                }
            }
        }
    }

    #[test]
    fn other_tools_read_the_content_of_a_plain_file_and_the_format_of_an_encrypted_one() {
        assert_eq!(zstd::decode_all(&pack(CONTENT, "file", None)[..]).unwrap(), CONTENT);
        let encrypted = pack(CONTENT, "file", Some(&MasterKey::generate()));
        let (frames, _) = split_checksum(&encrypted).unwrap();
        assert_eq!(decompress(frames).unwrap(), br#"{"format":2}"#);
    }

    #[test]
    fn a_plain_file_with_the_text_of_the_header_is_not_taken_for_an_encrypted_one() {
        let content = br#"{"format":2}"#;
        assert_eq!(unpack(pack(content, "file", None), "file", None).unwrap(), content);
    }

    #[test]
    fn an_encrypted_file_that_was_changed_with_its_checksum_is_noticed() {
        let key = MasterKey::generate();
        let packed = pack(CONTENT, "file", Some(&key));
        let (frames, _) = split_checksum(&packed).unwrap();
        for bit in 0..frames.len() * 8 {
            let mut flipped = frames.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            for mut forged in [flipped, frames[..bit / 8].to_vec()] {
                let hash = ContentHash::of_piece(&forged);
                forged.extend(CHECKSUM_HEADER.into_iter().chain(hash.0));
                let error = unpack(forged, "file", Some(&key)).unwrap_err();
                assert!(matches!(error, UnpackError::NotAuthentic | UnpackError::NotEncrypted));
            }
        }
    }

    #[test]
    fn an_encrypted_file_needs_its_key_and_its_path() {
        let (key, other) = (MasterKey::generate(), MasterKey::generate());
        let read = |path, key_to_read| unpack(pack(CONTENT, "file", Some(&key)), path, key_to_read);
        assert_eq!(read("file", None), Err(UnpackError::NeedsKey));
        assert_eq!(read("file", Some(&other)), Err(UnpackError::NotAuthentic));
        assert_eq!(read("other", Some(&key)), Err(UnpackError::NotAuthentic));
    }
}
