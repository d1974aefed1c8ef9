//! A bucket's S3 configuration: its ACL, policy, public access block, CORS rules, lifecycle rules and tags. It is one value in
//! [`STATE_BUCKET`](crate::STATE_BUCKET), which backups and mirrors copy.

use bytes::Bytes;
use kvorum_protocol::{BucketName, BucketSettings, Rights, codec};
use s3s::dto::{
    BucketLifecycleConfiguration, CORSConfiguration, CORSRule, LifecycleRule, Tag, Tagging,
};
use s3s::{S3Result, s3_error, xml};

use crate::error::require;
use crate::policy::{self, Effect, Policy};
use crate::xml::is_forbidden;

/// The key of a bucket's S3 configuration. A later bucket of the same name has another one.
pub fn configuration_key(name: &BucketName, settings: &BucketSettings) -> String {
    format!("bucket/{name}/{}", settings.state.unwrap_or_default().created_ms)
}

/// The stored configuration for the time in which a bucket has objects from under both the `old` and the `new` one. It is the new one, but
/// has an ACL, a policy's Allow statements and lifecycle rules only if both agree on them. It denies and blocks what either does.
pub fn interim_configuration(old: &[u8], new: &Bytes) -> Bytes {
    let (before, after) = (decode(Some(old)), decode(Some(new)));
    let mut interim = after.clone();
    if before.public != after.public {
        interim.public = Rights::default();
    }
    if before.lifecycle != after.lifecycle {
        interim.lifecycle.clear();
    }
    if before.policy != after.policy {
        interim.policy = policy::only_denials([&before.policy, &after.policy]).into();
    }
    if let Some(block) = before.block {
        interim.block = Some(block.or(after.block.unwrap_or_default()));
    }
    if interim == after { new.clone() } else { codec::encode(&interim) }
}

/// Whether a stored configuration sets nothing.
pub fn is_default_configuration(stored: &[u8]) -> bool {
    let Stored { public, cors, lifecycle, tagging, .. } = decode(Some(stored));
    let has_tags = from_xml(&tagging).is_some_and(|it: Tagging| !it.tag_set.is_empty());
    public == Rights::NONE
        && cors.is_empty()
        && lifecycle.is_empty()
        && !has_tags
        && !has_policy(stored)
}

/// Whether a stored configuration takes effect only in a bucket with the setting `has_policy`.
pub fn has_policy(stored: &[u8]) -> bool {
    let Stored { policy, block, .. } = decode(Some(stored));
    !policy.is_empty() || block.is_some()
}

/// Whether the `new` stored configuration has lifecycle rules, and other ones than the `old`.
pub fn brings_lifecycle_rules(old: &[u8], new: &[u8]) -> bool {
    let rules = decode(Some(new)).lifecycle;
    !rules.is_empty() && rules != decode(Some(old)).lifecycle
}

/// Whether both stored configurations have lifecycle rules, and the same ones.
pub fn keeps_lifecycle_rules(old: &[u8], new: &[u8]) -> bool {
    let rules = decode(Some(new)).lifecycle;
    !rules.is_empty() && rules == decode(Some(old)).lifecycle
}

/// Whether the `found` stored configuration allows something by a public ACL or a policy, and has another one than `other`.
pub fn has_other_public_acl(found: &[u8], other: &[u8]) -> bool {
    let (found, other) = (Configuration::of(Some(found), 0), decode(Some(other)));
    let has_allow = found.policy.with_effect(Effect::Allow).next().is_some();
    found.public != Rights::default() && found.public != other.public
        || has_allow && found.policy_text != other.policy
}

/// Whether the `new` stored configuration ends the `old` one's lifecycle rules, its public ACL or what its policy allows, or restricts access in a new way.
pub fn ends_rules_or_acl(old: &[u8], new: &[u8]) -> bool {
    let rules = decode(Some(old)).lifecycle;
    let ends_rules = !rules.is_empty() && rules != decode(Some(new)).lifecycle;
    let (before, after) = (decode(Some(old)), decode(Some(new)));
    let denies_more = policy::only_denials([&before.policy, &after.policy])
        != policy::only_denials([&before.policy, &[]]);
    let block = before.block.unwrap_or_default();
    let blocks_more = block.or(after.block.unwrap_or_default()) != block;
    ends_rules || denies_more || blocks_more || has_other_public_acl(old, new)
}

kvorum_protocol::wire_struct! {
    /// A bucket's configuration as it is stored. The documents are S3's XML, and empty if they are not set.
    #[derive(Default)]
    pub(crate) struct Stored {
        pub(crate) public: Rights,
        pub(crate) cors: Bytes,
        pub(crate) lifecycle: Bytes,
        pub(crate) tagging: Bytes,
        pub(crate) transitions_small_objects: bool = false,
        /// JSON, as it was sent.
        pub(crate) policy: Bytes = Bytes::new(),
        pub(crate) block: Option<PublicAccessBlock> = None,
    }
}

kvorum_protocol::wire_struct! {
    /// Keeps a bucket from becoming public.
    #[derive(Copy, Default)]
    pub(crate) struct PublicAccessBlock {
        /// Refuse new public ACLs.
        pub(crate) block_public_acls: bool,
        pub(crate) ignore_public_acls: bool,
        /// Refuse a new policy with a public statement.
        pub(crate) block_public_policy: bool,
        /// Ignore public statements and anonymous tokens.
        pub(crate) restrict_public_buckets: bool,
    }
}

impl PublicAccessBlock {
    fn or(self, other: PublicAccessBlock) -> PublicAccessBlock {
        PublicAccessBlock {
            block_public_acls: self.block_public_acls || other.block_public_acls,
            ignore_public_acls: self.ignore_public_acls || other.ignore_public_acls,
            block_public_policy: self.block_public_policy || other.block_public_policy,
            restrict_public_buckets: self.restrict_public_buckets || other.restrict_public_buckets,
        }
    }
}

/// A bucket's configuration.
#[derive(Default)]
pub(crate) struct Configuration {
    pub(crate) created_ms: u64,
    /// What its canned ACL allows everyone.
    pub(crate) public: Rights,
    pub(crate) cors: Vec<CORSRule>,
    pub(crate) lifecycle: Vec<LifecycleRule>,
    pub(crate) tags: Vec<Tag>,
    pub(crate) transitions_small_objects: bool,
    pub(crate) policy: Policy,
    pub(crate) policy_text: Bytes,
    pub(crate) block: Option<PublicAccessBlock>,
    /// The record or its policy is damaged, or is of a later release.
    pub(crate) is_unreadable: bool,
}

impl Configuration {
    pub(crate) fn of(record: Option<&[u8]>, created_ms: u64) -> Configuration {
        let stored = decode(record);
        let is_damaged = record.is_some_and(|it| !it.is_empty() && try_decode(it).is_none());
        let policy = match stored.policy.is_empty() {
            true => Ok(Policy::default()),
            false => policy::parse(&stored.policy, None),
        };
        Configuration {
            created_ms,
            public: stored.public,
            cors: from_xml(&stored.cors).map_or(Vec::new(), |it: CORSConfiguration| it.cors_rules),
            lifecycle: from_xml(&stored.lifecycle)
                .map_or(Vec::new(), |it: BucketLifecycleConfiguration| it.rules),
            tags: from_xml(&stored.tagging).map_or(Vec::new(), |it: Tagging| it.tag_set),
            transitions_small_objects: stored.transitions_small_objects,
            is_unreadable: is_damaged || policy.is_err(),
            policy: policy.unwrap_or_default(),
            policy_text: stored.policy,
            block: stored.block,
        }
    }
}

pub(crate) fn decode(stored: Option<&[u8]>) -> Stored {
    stored.and_then(try_decode).unwrap_or_default()
}

fn try_decode(stored: &[u8]) -> Option<Stored> {
    codec::decode(Bytes::copy_from_slice(stored)).ok()
}

pub(crate) fn from_xml<T: for<'a> xml::Deserialize<'a>>(bytes: &[u8]) -> Option<T> {
    T::deserialize(&mut xml::Deserializer::new(bytes)).ok()
}

/// Encodes a configuration, unless clients could not read it back.
pub(crate) fn to_xml(document: &impl xml::Serialize) -> S3Result<Bytes> {
    let mut bytes = Vec::new();
    document
        .serialize(&mut xml::Serializer::new(&mut bytes))
        .map_err(|_| s3_error!(MalformedXML))?;
    require!(
        !String::from_utf8_lossy(&bytes).contains(is_forbidden),
        MalformedXML,
        "A configuration cannot contain control characters."
    );
    Ok(bytes.into())
}
