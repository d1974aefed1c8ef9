//! Access tokens: authentication without a client certificate, per-bucket rights, and the messages that manage tokens.
//!
//! A token is an id and a random 256-bit secret, written `kvorum_<id>_<secret>` in hex. Its creator generates both and gives the cluster
//! only a digest (BLAKE3 in key derivation mode), so data stored or sent by nodes cannot be used to log in. A slow hash is unnecessary,
//! because 256 random bits cannot be guessed. A client sends the token's text in [`Hello::auth`](crate::message::Hello).
//!
//! **Rights** are granted per bucket or key prefix and are independent: write does not imply read. Managing tokens and reading diagnostics require the
//! operator's client certificate.
//!
//! **Invariants.** Digests are compared in constant time. Neither `Debug` nor `Display` prints a secret; only
//! [`AccessToken::reveal`] returns it.

use std::fmt;
use std::ops::BitOr;
use std::str::FromStr;

use bytes::Bytes;

use crate::codec::{DecodeError, Invalid, Reader, Wire, Writer};
use crate::context::read_hex;
use crate::key::{BucketName, Key};
use crate::limits;

/// Domain separation for BLAKE3. Must never change, because stored digests depend on it.
const DIGEST_CONTEXT: &str = "kvorum 2026-11 access token";

/// The prefix of every token's text, by which secret scanners find it.
const PREFIX: &str = "kvorum_";

/// The id of a token: random and not secret. Written as 16 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct TokenId(pub u64);

impl fmt::Display for TokenId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:016x}", self.0)
    }
}

impl FromStr for TokenId {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<TokenId, Invalid> {
        unhex::<8>(text).map(|bytes| TokenId(u64::from_be_bytes(bytes))).ok_or(Invalid::Token)
    }
}

crate::wire_newtype!(TokenId, ShownToken, TokenDigest, Rights, S3Secret);

/// A token with its secret, as clients hold it.
#[derive(Clone)]
pub struct AccessToken {
    id: TokenId,
    secret: [u8; 32],
}

impl AccessToken {
    /// Builds a token from a random id and a random secret.
    pub fn new(id: TokenId, secret: [u8; 32]) -> AccessToken {
        AccessToken { id, secret }
    }

    /// The token's id.
    pub fn id(&self) -> TokenId {
        self.id
    }

    /// The digest that the cluster stores.
    pub fn digest(&self) -> TokenDigest {
        let mut hasher = blake3::Hasher::new_derive_key(DIGEST_CONTEXT);
        hasher.update(&self.id.0.to_be_bytes()).update(&self.secret);
        TokenDigest(*hasher.finalize().as_bytes())
    }

    /// The token's text, **including the secret**. Use it only in the greeting, and to show a new token once.
    pub fn reveal(&self) -> String {
        let secret: String = self.secret.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{PREFIX}{}_{secret}", self.id)
    }
}

/// Prints the id alone.
impl fmt::Debug for AccessToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "AccessToken({}, secret)", self.id)
    }
}

impl FromStr for AccessToken {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<AccessToken, Invalid> {
        let (id, secret) = text
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split_once('_'))
            .ok_or(Invalid::Token)?;
        Ok(AccessToken { id: id.parse()?, secret: unhex(secret).ok_or(Invalid::Token)? })
    }
}

/// The token in a client's greeting: the bytes of its text, or nothing. It may contain a secret and is never printed.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct ShownToken(Bytes);

impl ShownToken {
    /// No token.
    pub const NOTHING: ShownToken = ShownToken(Bytes::new());

    /// Whether no token was sent.
    pub fn is_nothing(&self) -> bool {
        self.0.is_empty()
    }

    /// The token.
    ///
    /// # Errors
    /// [`Invalid::Token`] if the bytes are not a token.
    pub fn token(&self) -> Result<AccessToken, Invalid> {
        std::str::from_utf8(&self.0).map_err(|_| Invalid::Token)?.parse()
    }
}

impl From<&AccessToken> for ShownToken {
    fn from(token: &AccessToken) -> ShownToken {
        ShownToken(token.reveal().into())
    }
}

impl fmt::Debug for ShownToken {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(if self.is_nothing() { "nothing" } else { "a token" })
    }
}

/// The digest of a token's secret. Compared in constant time.
#[derive(Clone, Copy, Debug)]
pub struct TokenDigest(pub [u8; 32]);

impl PartialEq for TokenDigest {
    fn eq(&self, other: &TokenDigest) -> bool {
        // `blake3::Hash` compares in constant time.
        blake3::Hash::from_bytes(self.0) == blake3::Hash::from_bytes(other.0)
    }
}

impl Eq for TokenDigest {}

/// A human-readable token name: 1 to [`limits::TOKEN_NAME_BYTES`] of `A-Z a-z 0-9 . _ -`. Names need not be unique.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TokenName(String);

impl TokenName {
    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for TokenName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl FromStr for TokenName {
    type Err = Invalid;

    fn from_str(name: &str) -> Result<TokenName, Invalid> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
        let fits = (1..=limits::TOKEN_NAME_BYTES).contains(&name.len());
        if fits && name.bytes().all(allowed) {
            Ok(TokenName(name.to_owned()))
        } else {
            Err(Invalid::TokenName)
        }
    }
}

impl Wire for TokenName {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.text(&self.0);
    }

    fn read(reader: &mut Reader) -> Result<TokenName, DecodeError> {
        Ok(reader.text(limits::TOKEN_NAME_BYTES)?.parse()?)
    }
}

/// Rights in a bucket, one bit each. Unknown bits are kept and allow nothing.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Rights(pub u8);

impl Rights {
    /// No rights.
    pub const NONE: Rights = Rights(0);
    /// Get and list keys.
    pub const READ: Rights = Rights(1);
    /// Put and delete keys.
    pub const WRITE: Rights = Rights(2);
    /// Create and delete the bucket, and change its settings.
    pub const ADMIN: Rights = Rights(4);
    /// Bypass a retention in governance mode, and lift a legal hold. It takes effect together with [`Rights::WRITE`].
    pub const UNLOCK: Rights = Rights(8);
    /// Read, write and admin. [`Rights::UNLOCK`] is granted only by name.
    pub const ALL: Rights = Rights(7);

    /// Whether this set includes all rights of `other`.
    pub fn contains(self, other: Rights) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether the set has at least one right and no unknown ones.
    pub fn is_known(self) -> bool {
        self != Rights::NONE && (Rights::ALL | Rights::UNLOCK).contains(self)
    }
}

impl BitOr for Rights {
    type Output = Rights;

    fn bitor(self, other: Rights) -> Rights {
        Rights(self.0 | other.0)
    }
}

/// The name of each right, in display order.
const NAMES: [(&str, Rights); 4] = [
    ("read", Rights::READ),
    ("write", Rights::WRITE),
    ("admin", Rights::ADMIN),
    ("unlock", Rights::UNLOCK),
];

/// A comma-separated subset of `read,write,admin,unlock`.
impl fmt::Display for Rights {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let held = NAMES.iter().filter(|(_, right)| self.contains(*right)).map(|(name, _)| *name);
        formatter.write_str(&held.collect::<Vec<_>>().join(","))
    }
}

impl FromStr for Rights {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Rights, Invalid> {
        let named =
            |word: &str| NAMES.iter().find(|(name, _)| *name == word).map(|(_, right)| *right);
        text.split(',').try_fold(Rights::NONE, |rights, word| {
            named(word).map(|right| rights | right).ok_or(Invalid::Rights)
        })
    }
}

crate::wire_struct! {
    /// Rights in one bucket or in all.
    pub struct Grant {
        /// The bucket, which need not exist yet; every bucket when absent.
        pub bucket: Option<BucketName>,
        /// The rights granted.
        pub rights: Rights,
    }
}

impl Grant {
    /// Whether it applies to this bucket.
    pub fn covers(&self, bucket: &BucketName) -> bool {
        self.bucket.as_ref().is_none_or(|granted| granted == bucket)
    }
}

/// `BUCKET:rights`, with `*` for every bucket.
impl fmt::Display for Grant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bucket = self.bucket.as_ref().map_or("*", BucketName::as_str);
        write!(formatter, "{bucket}:{}", self.rights)
    }
}

impl FromStr for Grant {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Grant, Invalid> {
        let (bucket, rights) = text.split_once(':').ok_or(Invalid::Rights)?;
        let bucket = if bucket == "*" { None } else { Some(bucket.parse()?) };
        Ok(Grant { bucket, rights: rights.parse()? })
    }
}

/// All rights that these grants give in a bucket.
pub fn rights_in(grants: &[Grant], bucket: &BucketName) -> Rights {
    let covering = grants.iter().filter(|grant| grant.covers(bucket));
    covering.fold(Rights::NONE, |rights, grant| rights | grant.rights)
}

crate::wire_struct! {
    /// Rights on the keys of one bucket that begin with a prefix.
    pub struct PrefixGrant {
        /// The bucket, which need not exist yet.
        pub bucket: BucketName,
        /// The prefix.
        pub prefix: Key,
        /// Any rights but admin.
        pub rights: Rights,
    }
}

/// `BUCKET/PREFIX:rights`.
impl fmt::Display for PrefixGrant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}:{}", self.bucket, self.prefix, self.rights)
    }
}

/// The secret access key with which S3 clients sign. Checking a signature needs the secret itself, so nodes store it. It opens no native
/// connection, and `Debug` does not print it.
#[derive(Clone, PartialEq, Eq)]
pub struct S3Secret(pub [u8; 20]);

impl S3Secret {
    /// The text that S3 clients are given: 40 hex digits.
    pub fn reveal(&self) -> String {
        self.0.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

impl fmt::Debug for S3Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an S3 secret")
    }
}

crate::wire_enum! {
    /// How S3 gateways use a token.
    pub enum S3Role {
        /// Its id is an access key.
        1 = Key {
            /// Absent in listings, except in those for gateways.
            secret: Option<S3Secret>,
        },
        /// Its grants apply to every request, even an unsigned one.
        2 = Anonymous,
    } else {
        /// A role that a later version added. It allows nothing.
        Other
    }
}

crate::wire_struct! {
    /// What a token allows beyond its [`TokenTerms`]. It is stored separately, so that an older node grants less and never more.
    #[derive(Default)]
    pub struct TokenScope {
        /// Grants by key prefix. They count towards [`limits::TOKEN_GRANTS`].
        pub prefixes: Vec<PrefixGrant>,
        /// `None` if S3 gateways ignore the token.
        pub s3: Option<S3Role>,
    }
}

impl TokenScope {
    /// The rights that these grants and this scope give on all keys that begin with `prefix`, and so on the key that equals it.
    pub fn rights_at(&self, grants: &[Grant], bucket: &BucketName, prefix: &[u8]) -> Rights {
        let covers =
            |it: &&PrefixGrant| it.bucket == *bucket && prefix.starts_with(it.prefix.as_bytes());
        self.prefixes
            .iter()
            .filter(covers)
            .fold(rights_in(grants, bucket), |all, it| all | it.rights)
    }

    /// Whether these grants and this scope give any right in a bucket.
    pub fn sees(&self, grants: &[Grant], bucket: &BucketName) -> bool {
        rights_in(grants, bucket) != Rights::NONE
            || self.prefixes.iter().any(|it| it.bucket == *bucket)
    }
}

/// Decodes exactly `N` bytes from lowercase hex.
fn unhex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let is_lowercase = !text.bytes().any(|byte| byte.is_ascii_uppercase());
    read_hex(text).filter(|_| is_lowercase)?.try_into().ok()
}

crate::wire_enum! {
    /// Why a client is not authenticated.
    #[derive(Copy, thiserror::Error)]
    pub enum AccessRefusal {
        /// The client presented neither a certificate nor a token.
        #[error("neither a client certificate nor an access token was provided")]
        1 = Nothing,
        /// The token is malformed or unknown, or its secret is wrong.
        #[error("the access token is wrong")]
        2 = Wrong,
        /// The token has expired.
        #[error("the access token has expired")]
        3 = Expired,
        /// The token was revoked.
        #[error("the access token was revoked")]
        4 = Revoked,
    } else {
        /// A reason that a later version added.
        #[error("reason {0}")]
        Other
    }
}

crate::wire_enum! {
    /// The permission that a forbidden request requires.
    #[derive(thiserror::Error)]
    pub enum Needed {
        /// Rights in a bucket.
        #[error("{rights} in bucket {bucket}")]
        1 = Rights {
            /// The bucket.
            bucket: BucketName,
            /// The rights.
            rights: Rights,
        },
        /// The operator's client certificate: no token allows this.
        #[error("the operator's client certificate")]
        2 = Operator,
    } else {
        /// Something that a later version requires.
        #[error("something that this version does not know ({0})")]
        Other
    }
}

crate::wire_struct! {
    /// A token's definition, as sent and as stored in the cluster metadata.
    pub struct TokenTerms {
        /// A human-readable name.
        pub name: TokenName,
        /// The digest of its secret, from [`AccessToken::digest`](crate::access::AccessToken::digest).
        pub digest: TokenDigest,
        /// The token's grants: 1 to [`limits::TOKEN_GRANTS`] entries.
        pub grants: Vec<Grant>,
        /// When it was created, in milliseconds since 1970 by its creator's clock.
        pub created_at_ms: u64,
        /// The expiry in milliseconds since 1970, by each node's clock; `None` means never.
        pub expires_at_ms: Option<u64>,
        /// The per-node limit on this token's concurrent data requests, counting each batch item. At least 1; `None` means unlimited.
        pub in_flight: Option<u32> = None,
        /// The per-node limit on this token's data requests per second. At least 1; `None` means unlimited.
        pub rate: Option<u32> = None,
    }
}

crate::wire_struct! {
    /// Creates a token. Only the digest of its secret is sent. Idempotent.
    pub struct TokenCreate {
        /// The id, drawn at random.
        pub id: TokenId,
        /// The token's definition.
        pub terms: TokenTerms,
        /// Its further rights.
        pub scope: TokenScope = TokenScope::default(),
    }
}

crate::wire_struct! {
    /// Revokes a token permanently. Idempotent.
    pub struct TokenRevoke {
        /// The token's id.
        pub id: TokenId,
        /// The revocation time in milliseconds since 1970, by the operator's clock. For information only.
        pub revoked_at_ms: u64,
    }
}

crate::wire_struct! {
    /// The revocation of a token, as stored in the cluster metadata.
    #[derive(Copy)]
    pub struct Revocation {
        /// The revocation time in milliseconds since 1970, by the operator's clock.
        pub revoked_at_ms: u64,
    }
}

crate::wire_struct! {
    /// A token in a listing.
    pub struct ListedToken {
        /// Its id.
        pub id: TokenId,
        /// A human-readable name.
        pub name: TokenName,
        /// The token's grants.
        pub grants: Vec<Grant>,
        /// When it was created, in milliseconds since 1970.
        pub created_at_ms: u64,
        /// The expiry in milliseconds since 1970.
        pub expires_at_ms: Option<u64>,
        /// When it was revoked, if it was.
        pub revoked_at_ms: Option<u64>,
        /// As in [`TokenTerms::in_flight`].
        pub in_flight: Option<u32> = None,
        /// As in [`TokenTerms::rate`].
        pub rate: Option<u32> = None,
        /// Its further rights.
        pub scope: TokenScope = TokenScope::default(),
    }
}

crate::wire_struct! {
    /// One token or all of them, ascending by id, revoked and expired ones included.
    pub struct Tokens {
        /// The tokens.
        pub tokens: Vec<ListedToken>,
    }
}

crate::wire_struct! {
    /// A token with all that another cluster needs to accept it.
    pub struct ExportedToken {
        /// Its id.
        pub id: TokenId,
        /// Its definition, with the digest of its secret.
        pub terms: TokenTerms,
        /// Its further rights, with the secret of an S3 key.
        pub scope: TokenScope,
        /// When it was revoked, if it was.
        pub revoked_at_ms: Option<u64>,
    }
}

crate::wire_struct! {
    /// All tokens for a backup, ascending by id, revoked and expired ones included.
    pub struct ExportedTokens {
        /// The tokens.
        pub tokens: Vec<ExportedToken>,
    }
}

#[cfg(test)]
mod tests {
    use super::{
        AccessToken, Grant, Rights, ShownToken, TokenDigest, TokenId, TokenName, rights_in,
    };

    fn token() -> AccessToken {
        AccessToken::new(TokenId(0xab), [0x5a; 32])
    }

    #[test]
    fn a_token_reads_back_and_its_secret_is_printed_by_nothing_else() {
        let text = token().reveal();
        assert_eq!(text, format!("kvorum_00000000000000ab_{}", "5a".repeat(32)));
        let read: AccessToken = text.parse().expect("a token");
        assert_eq!((read.id(), read.digest()), (token().id(), token().digest()));
        assert!(!format!("{read:?}{:?}", ShownToken::from(&read)).contains("5a5a"));
        assert_eq!(ShownToken::from(&read).token().expect("a token").digest(), read.digest());
        assert!(ShownToken::NOTHING.is_nothing() && ShownToken::NOTHING.token().is_err());
        let changed = [
            text[1..].to_owned(),
            text.to_uppercase(),
            format!("{text}0"),
            text[..text.len() - 2].to_owned(),
            text.replacen('_', "-", 2),
            String::new(),
        ];
        for wrong in changed {
            assert!(wrong.parse::<AccessToken>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_digest_is_of_the_id_and_of_every_bit_of_the_secret() {
        let digest = token().digest();
        assert_ne!(digest, AccessToken::new(TokenId(0xac), [0x5a; 32]).digest());
        for bit in 0..256 {
            let mut secret = [0x5a; 32];
            secret[bit / 8] ^= 1 << (bit % 8);
            assert_ne!(digest, AccessToken::new(TokenId(0xab), secret).digest(), "bit {bit}");
        }
        assert_ne!(digest, TokenDigest([0x5a; 32]), "the secret itself is not stored");
    }

    #[test]
    fn rights_add_up_over_the_grants_of_a_bucket_and_never_imply_each_other() {
        let grants: Vec<Grant> =
            ["*:read", "shop:write", "logs:write,admin"].map(|text| text.parse().unwrap()).into();
        let rights = |bucket: &str| rights_in(&grants, &bucket.parse().unwrap());
        assert_eq!(rights("shop"), Rights::READ | Rights::WRITE);
        assert_eq!(rights("logs"), Rights::ALL);
        assert_eq!(rights("other"), Rights::READ);
        assert!(!rights("shop").contains(Rights::ADMIN) && !Rights::ADMIN.contains(Rights::READ));
        assert_eq!(rights_in(&[], &"shop".parse().unwrap()), Rights::NONE);
    }

    #[test]
    fn grants_are_written_as_they_are_read() {
        for text in ["*:read", "shop:read,write", "shop:admin"] {
            assert_eq!(text.parse::<Grant>().unwrap().to_string(), text);
        }
        for wrong in ["shop", "shop:", "shop:own", "Shop:read", ":read", "shop:read,", "shop:READ"]
        {
            assert!(wrong.parse::<Grant>().is_err(), "{wrong}");
        }
        assert!("orders-service.2".parse::<TokenName>().is_ok());
        for wrong in ["", "two words", "käse", &"x".repeat(65)] {
            assert!(wrong.parse::<TokenName>().is_err(), "{wrong}");
        }
    }
}
