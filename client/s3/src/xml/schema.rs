//! The XML documents that requests can carry, as Amazon's API reference defines them.

use Content::{Boolean, Date, Elements, HttpDate, Size, Text, Word};
use Count::{Any, One, OneOrMore, Optional};

pub(crate) struct Element {
    pub(crate) name: &'static str,
    pub(super) content: Content,
}

/// How often an element may appear in its parent.
#[derive(Clone, Copy)]
pub(super) enum Count {
    One,
    Optional,
    OneOrMore,
    Any,
}

#[derive(Clone, Copy)]
pub(super) enum Content {
    Elements(&'static [(Count, Element)]),
    /// Every character counts.
    Text,
    /// Text without the blanks around it.
    Word,
    Number {
        most: i64,
    },
    Size,
    Boolean,
    /// A time in RFC 3339.
    Date,
    HttpDate,
}

const NUMBER: Content = Content::Number { most: i32::MAX as i64 };

const fn element(name: &'static str, content: Content) -> Element {
    Element { name, content }
}

/// Amazon's reference has both spellings of this element.
pub(super) fn spelling(name: &str) -> &str {
    if name == "MFADelete" { "MfaDelete" } else { name }
}

const TAG: Element =
    element("Tag", Elements(&[(One, element("Key", Text)), (Optional, element("Value", Text))]));

const TAGS: Content = Elements(&[(Any, TAG)]);

pub(crate) const TAGGING: Element = element("Tagging", Elements(&[(One, element("TagSet", TAGS))]));

const AND: Content = Elements(&[
    (Optional, element("Prefix", Text)),
    (Any, TAG),
    (Optional, element("ObjectSizeGreaterThan", Size)),
    (Optional, element("ObjectSizeLessThan", Size)),
]);

const FILTER: Content = Elements(&[
    (Optional, element("Prefix", Text)),
    (Optional, TAG),
    (Optional, element("ObjectSizeGreaterThan", Size)),
    (Optional, element("ObjectSizeLessThan", Size)),
    (Optional, element("And", AND)),
]);

const EXPIRATION: Content = Elements(&[
    (Optional, element("Date", Date)),
    (Optional, element("Days", NUMBER)),
    (Optional, element("ExpiredObjectDeleteMarker", Boolean)),
]);

const NONCURRENT_EXPIRATION: Content = Elements(&[
    (Optional, element("NoncurrentDays", NUMBER)),
    (Optional, element("NewerNoncurrentVersions", NUMBER)),
]);

const TRANSITION: Content = Elements(&[
    (Optional, element("Date", Date)),
    (Optional, element("Days", NUMBER)),
    (Optional, element("StorageClass", Word)),
]);

const NONCURRENT_TRANSITION: Content = Elements(&[
    (Optional, element("NoncurrentDays", NUMBER)),
    (Optional, element("NewerNoncurrentVersions", NUMBER)),
    (Optional, element("StorageClass", Word)),
]);

const ABORT: Content = Elements(&[(Optional, element("DaysAfterInitiation", NUMBER))]);

const RULE: Content = Elements(&[
    (Optional, element("ID", Text)),
    (One, element("Status", Word)),
    (Optional, element("Prefix", Text)),
    (Optional, element("Filter", FILTER)),
    (Optional, element("Expiration", EXPIRATION)),
    (Optional, element("NoncurrentVersionExpiration", NONCURRENT_EXPIRATION)),
    (Optional, element("AbortIncompleteMultipartUpload", ABORT)),
    (Any, element("Transition", TRANSITION)),
    (Any, element("NoncurrentVersionTransition", NONCURRENT_TRANSITION)),
]);

pub(crate) const LIFECYCLE: Element =
    element("LifecycleConfiguration", Elements(&[(OneOrMore, element("Rule", RULE))]));

const OBJECT: Content = Elements(&[
    (One, element("Key", Text)),
    (Optional, element("VersionId", Word)),
    (Optional, element("ETag", Word)),
    (Optional, element("LastModifiedTime", HttpDate)),
    (Optional, element("Size", Size)),
]);

pub(crate) const DELETE: Element = element(
    "Delete",
    Elements(&[(OneOrMore, element("Object", OBJECT)), (Optional, element("Quiet", Boolean))]),
);

const CORS_RULE: Content = Elements(&[
    (Optional, element("ID", Text)),
    (OneOrMore, element("AllowedOrigin", Word)),
    (OneOrMore, element("AllowedMethod", Word)),
    (Any, element("AllowedHeader", Word)),
    (Any, element("ExposeHeader", Word)),
    (Optional, element("MaxAgeSeconds", NUMBER)),
]);

pub(crate) const CORS: Element =
    element("CORSConfiguration", Elements(&[(OneOrMore, element("CORSRule", CORS_RULE))]));

pub(crate) const VERSIONING: Element = element(
    "VersioningConfiguration",
    Elements(&[(Optional, element("Status", Word)), (Optional, element("MfaDelete", Word))]),
);

const DEFAULT_RETENTION: Content = Elements(&[
    (Optional, element("Mode", Word)),
    (Optional, element("Days", NUMBER)),
    (Optional, element("Years", NUMBER)),
]);

pub(crate) const OBJECT_LOCK: Element = element(
    "ObjectLockConfiguration",
    Elements(&[
        (Optional, element("ObjectLockEnabled", Word)),
        (
            Optional,
            element(
                "Rule",
                Elements(&[(Optional, element("DefaultRetention", DEFAULT_RETENTION))]),
            ),
        ),
    ]),
);

pub(crate) const RETENTION: Element = element(
    "Retention",
    Elements(&[(Optional, element("Mode", Word)), (Optional, element("RetainUntilDate", Date))]),
);

pub(crate) const LEGAL_HOLD: Element =
    element("LegalHold", Elements(&[(One, element("Status", Word))]));

/// It is JSON, and only its checksum is checked here.
pub(crate) const POLICY: Element = element("Policy", Text);

pub(crate) const PUBLIC_ACCESS_BLOCK: Element = element(
    "PublicAccessBlockConfiguration",
    Elements(&[
        (Optional, element("BlockPublicAcls", Boolean)),
        (Optional, element("IgnorePublicAcls", Boolean)),
        (Optional, element("BlockPublicPolicy", Boolean)),
        (Optional, element("RestrictPublicBuckets", Boolean)),
    ]),
);

const DEFAULT_ENCRYPTION: Content =
    Elements(&[(One, element("SSEAlgorithm", Word)), (Optional, element("KMSMasterKeyID", Word))]);

const ENCRYPTION_RULE: Content = Elements(&[
    (Optional, element("ApplyServerSideEncryptionByDefault", DEFAULT_ENCRYPTION)),
    (Optional, element("BucketKeyEnabled", Boolean)),
    (
        Optional,
        element("BlockedEncryptionTypes", Elements(&[(Any, element("EncryptionType", Word))])),
    ),
]);

pub(crate) const ENCRYPTION: Element = element(
    "ServerSideEncryptionConfiguration",
    Elements(&[(One, element("Rule", ENCRYPTION_RULE))]),
);

const OWNER: Content =
    Elements(&[(Optional, element("ID", Word)), (Optional, element("DisplayName", Text))]);

const GRANTEE: Content = Elements(&[
    (Optional, element("ID", Word)),
    (Optional, element("DisplayName", Text)),
    (Optional, element("EmailAddress", Word)),
    (Optional, element("URI", Word)),
]);

const GRANT: Content =
    Elements(&[(One, element("Grantee", GRANTEE)), (One, element("Permission", Word))]);

pub(crate) const ACL: Element = element(
    "AccessControlPolicy",
    Elements(&[
        (Optional, element("Owner", OWNER)),
        (Optional, element("AccessControlList", Elements(&[(Any, element("Grant", GRANT))]))),
    ]),
);

const DIRECTORY_BUCKET: Content =
    Elements(&[(Optional, element("DataRedundancy", Word)), (Optional, element("Type", Word))]);

const LOCATION: Content =
    Elements(&[(Optional, element("Name", Word)), (Optional, element("Type", Word))]);

pub(crate) const CREATE_BUCKET: Element = element(
    "CreateBucketConfiguration",
    Elements(&[
        (Optional, element("LocationConstraint", Word)),
        (Optional, element("Tags", TAGS)),
        (Optional, element("Bucket", DIRECTORY_BUCKET)),
        (Optional, element("Location", LOCATION)),
    ]),
);

const PART: Content = Elements(&[
    (Optional, element("PartNumber", NUMBER)),
    (Optional, element("ETag", Word)),
    (Optional, element("ChecksumCRC32", Word)),
    (Optional, element("ChecksumCRC32C", Word)),
    (Optional, element("ChecksumCRC64NVME", Word)),
    (Optional, element("ChecksumSHA1", Word)),
    (Optional, element("ChecksumSHA256", Word)),
]);

/// Names that some SDKs give a root element, each with the usual name.
pub(super) const ROOT_ALIASES: [(&str, &str); 5] = [
    ("ObjectLockRetention", RETENTION.name),
    ("ObjectLockLegalHold", LEGAL_HOLD.name),
    ("CompletedMultipartUpload", COMPLETE.name),
    ("MultipartUpload", COMPLETE.name),
    ("BucketLifecycleConfiguration", LIFECYCLE.name),
];

pub(crate) const COMPLETE: Element =
    element("CompleteMultipartUpload", Elements(&[(Any, element("Part", PART))]));
