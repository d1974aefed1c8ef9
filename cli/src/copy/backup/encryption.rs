//! The cryptography of an encrypted repository. All primitives are ring's.
//!
//! A repository has one random *master key*. HKDF-SHA256 derives all other keys from it: one for each file from a random salt, and one
//! for the names of parts. A key file holds the master key, encrypted with a key that PBKDF2 derives from a passphrase.
//!
//! **Invariant.** Every AES key encrypts one message, so the nonce can be constant.

use std::num::NonZeroU32;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};
use ring::rand::{SystemRandom, generate};
use ring::{hkdf, hmac, pbkdf2};
use serde::{Deserialize, Serialize};

use crate::copy::planted::Planted;
use crate::terminal::encoding::{base64, from_base64};

const KEY_BYTES: usize = 32;
pub(super) const SALT_BYTES: usize = 32;
pub(super) const TAG_BYTES: usize = 16;

/// The iterations of PBKDF2-HMAC-SHA256 for a new key file, as OWASP recommends.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();

/// A key file with more iterations counts as damaged, because it could stall every command for hours.
const MOST_ITERATIONS: u32 = 20_000_000;

/// The version of a key file's format.
pub(super) const KEY_FILE_FORMAT: u64 = 2;

pub(super) struct MasterKey([u8; KEY_BYTES]);

/// The contents of a file in `keys/`, as JSON. Bytes are in base64.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct KeyFile {
    pub(super) format: u64,
    /// Identifies the master key, and is the same for all passphrases.
    pub(super) key_id: String,
    iterations: NonZeroU32,
    salt: String,
    encrypted_key: String,
}

impl MasterKey {
    pub(super) fn generate() -> MasterKey {
        MasterKey(random_bytes())
    }

    /// Encrypts in place, and returns the tag, which also covers the `path`. `bytes` has room for the salt, and then the message.
    pub(super) fn encrypt(&self, path: &str, bytes: &mut [u8]) -> Tag {
        let (salt, message) = bytes.split_first_chunk_mut::<SALT_BYTES>().expect("it has room");
        if !Planted::SaltRepeated.is_armed() {
            *salt = random_bytes();
        }
        encrypt_once(self.file_key(salt), authenticated(path), message)
    }

    /// Decrypts a salt, a message and its tag in place. `None` for another key, another path or a changed byte.
    pub(super) fn decrypt<'a>(&self, path: &str, encrypted: &'a mut [u8]) -> Option<&'a [u8]> {
        let (salt, message) = encrypted.split_first_chunk_mut::<SALT_BYTES>()?;
        decrypt_once(self.file_key(salt), authenticated(path), message)
    }

    /// A name of 32 hex digits that does not reveal the `secret`.
    pub(super) fn name_for(&self, secret: &[u8]) -> String {
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, b"").extract(&self.0);
        let key = extracted.expand(&[b"kvorum backup names"], hmac::HMAC_SHA256);
        let tag = hmac::sign(&key.expect("the key is short").into(), secret);
        let first = tag.as_ref().first_chunk().expect("the tag has 32 bytes");
        format!("{:032x}", u128::from_be_bytes(*first))
    }

    pub(super) fn id(&self) -> String {
        // The name of a bucket cannot contain a space.
        self.name_for(b"key id")
    }

    fn file_key(&self, salt: &[u8]) -> UnboundKey {
        let extracted = hkdf::Salt::new(hkdf::HKDF_SHA256, salt).extract(&self.0);
        extracted.expand(&[b"kvorum backup file"], &AES_256_GCM).expect("the key is short").into()
    }
}

impl KeyFile {
    /// Encrypts the master key with a passphrase. This takes a fraction of a second.
    pub(super) fn new(key: &MasterKey, passphrase: &str) -> KeyFile {
        let salt: [u8; SALT_BYTES] = random_bytes();
        let mut encrypted_key = key.0.to_vec();
        let tag = encrypt_once(stretch(passphrase, &salt, ITERATIONS), b"", &mut encrypted_key);
        encrypted_key.extend_from_slice(tag.as_ref());
        KeyFile {
            format: KEY_FILE_FORMAT,
            key_id: key.id(),
            iterations: ITERATIONS,
            salt: base64(&salt),
            encrypted_key: base64(&encrypted_key),
        }
    }

    pub(super) fn is_valid(&self) -> bool {
        self.iterations.get() <= MOST_ITERATIONS
    }

    /// `None` if the passphrase is not this file's.
    pub(super) fn unlock(&self, passphrase: &str) -> Option<MasterKey> {
        let salt = from_base64(self.salt.as_bytes())?;
        let mut encrypted_key = from_base64(self.encrypted_key.as_bytes())?;
        let stretched = stretch(passphrase, &salt, self.iterations);
        let key = MasterKey(decrypt_once(stretched, b"", &mut encrypted_key)?.try_into().ok()?);
        (key.id() == self.key_id).then_some(key)
    }
}

fn authenticated(path: &str) -> &[u8] {
    if Planted::PathNotAuthenticated.is_armed() { b"" } else { path.as_bytes() }
}

fn random_bytes() -> [u8; 32] {
    generate(&SystemRandom::new()).expect("the system provides random bytes").expose()
}

fn stretch(passphrase: &str, salt: &[u8], iterations: NonZeroU32) -> UnboundKey {
    let mut key = [0; KEY_BYTES];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, salt, passphrase.as_bytes(), &mut key);
    UnboundKey::new(&AES_256_GCM, &key).expect("the key has the right length")
}

/// No other message may be encrypted with this key.
fn encrypt_once(key: UnboundKey, associated: &[u8], message: &mut [u8]) -> Tag {
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    LessSafeKey::new(key)
        .seal_in_place_separate_tag(nonce, Aad::from(associated), message)
        .expect("the message is shorter than 64 GiB")
}

fn decrypt_once<'a>(key: UnboundKey, associated: &[u8], bytes: &'a mut [u8]) -> Option<&'a [u8]> {
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    let message = LessSafeKey::new(key).open_in_place(nonce, Aad::from(associated), bytes).ok()?;
    Some(message)
}
