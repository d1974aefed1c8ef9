//! Refuses requests whose signature leaves too much out, and those that ask for something that the gateway would not do.

use std::borrow::Cow;
use std::collections::BTreeMap;

use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, Uri};
use s3s::{HttpRequest, S3Error, S3Result, s3_error};
use time::OffsetDateTime;

use super::{chunk_signing, header};
use crate::api::{encryption, lock};
use crate::checksum::Checksum;
use crate::error::require;
use crate::{limits, local_ms, object};

/// Headers by the beginning of their names after `x-amz-`, each with the values that ask for nothing. The first match counts.
/// Some calls [take](takes_header) some of them.
const NOT_IMPLEMENTED: [(&str, &[&str]); 14] = [
    ("server-side-encryption-bucket-key-enabled", &["false"]),
    ("server-side-encryption", &[]),
    ("copy-source-server-side-encryption", &[]),
    ("object-lock-", &[]),
    ("bucket-object-lock-enabled", &["false"]),
    ("grant-", &[]),
    ("object-ownership", &["ObjectWriter", "BucketOwnerPreferred"]),
    ("storage-class", &["STANDARD", ""]),
    ("website-redirect-location", &[]),
    ("write-offset-bytes", &[]),
    ("rename-source", &[]),
    ("if-match-initiated-time", &[]),
    ("mfa", &[]),
    ("security-token", &[""]),
];

/// Amazon's subresources that `s3s` ignores in a HEAD, or on another kind of path.
const UNKNOWN_SUBRESOURCES: [&str; 3] = ["abac", "annotation", "metadataConfiguration"];

/// `s3s` reads only the first digits of these, so that `5MB` would be 5.
const NUMBERS: [&str; 4] = [
    "x-amz-if-match-size",
    "x-amz-max-parts",
    "x-amz-part-number-marker",
    "x-amz-decoded-content-length",
];

/// The parameters of a presigned URL that stand for no header.
const SIGNATURE_PARAMETERS: [&str; 8] = [
    "X-Amz-Algorithm",
    "X-Amz-Content-Sha256",
    "X-Amz-Credential",
    "X-Amz-Date",
    "X-Amz-Expires",
    "X-Amz-Security-Token",
    "X-Amz-Signature",
    "X-Amz-SignedHeaders",
];

/// How the parameters of S3's writes to an object begin. Ignoring a mistyped one would put a part, tags or an ACL in the object's place,
/// or drop a condition.
const WRITE_PARAMETERS: [&str; 12] = [
    "acl",
    "annotation",
    "encryption",
    "if-",
    "legal",
    "part",
    "rename",
    "restore",
    "retention",
    "tag",
    "upload",
    "version",
];

/// The values with which a subresource still means the whole configuration.
const FLAG_VALUES: [&str; 4] = ["", "1", "true", "null"];

/// Only answers have this header.
const VERSION_HEADER: &str = "x-amz-version-id";
const NAME_THE_VERSION: &str = "Name the version in the query parameter versionId.";

const SDK_ALGORITHM: &str = "x-amz-sdk-checksum-algorithm";

/// Some clients send the `Content-MD5` of every request's body.
const MD5_OF_NO_BYTES: &str = "1B2M2Y8AsgTpgAmY7PhCfg==";

/// Parameters that only the listings of a bucket have.
const LISTING_PARAMETERS: [&str; 4] = ["list-type", "encoding-type", "versions", "uploads"];

/// The parameters that S3 reads as free text, apart from the `response-` family.
const TEXT_PARAMETERS: [&str; 12] = [
    "bucket-region",
    "continuation-token",
    "delimiter",
    "key-marker",
    "marker",
    "part-number-marker",
    "prefix",
    "start-after",
    "upload-id-marker",
    "uploadId",
    "version-id-marker",
    "versionId",
];

pub(super) type Query<'a> = BTreeMap<Cow<'a, str>, Cow<'a, str>>;

/// A V2 signature in `s3s` omits a repeated parameter, although it still selects the call.
pub(super) fn query(uri: &Uri) -> S3Result<Query<'_>> {
    let mut query = Query::new();
    let text = uri.query().unwrap_or_default();
    for parameter in text.split('&').filter(|parameter| !is_encoded_text(parameter)) {
        let is_used = form_urlencoded::parse(parameter.as_bytes()).any(|(name, _)| is_text(&name));
        require!(!is_used, InvalidURI, "The query is not percent-encoded UTF-8.");
    }
    for (name, value) in form_urlencoded::parse(text.as_bytes()) {
        // S3 has no name with an underscore. Trackers add such parameters to links, also repeatedly.
        let may_repeat = name.contains('_') && !is_neutral(&name);
        require!(
            query.insert(name, value).is_none() || may_repeat,
            InvalidArgument,
            "A query parameter appears twice."
        );
    }
    Ok(query)
}

/// Whether S3 uses the text of this parameter. Links get others from applications and trackers, in any encoding.
fn is_text(name: &str) -> bool {
    is_neutral(name) || name.starts_with("response-") || TEXT_PARAMETERS.contains(&name)
}

/// The decoders of forms replace invalid bytes, so that a prefix or tag would become another one.
fn is_encoded_text(text: &str) -> bool {
    percent_encoding::percent_decode_str(text).decode_utf8().is_ok()
}

/// Whether a query parameter leaves the call as it is: it belongs to a signature, or to the client.
pub(super) fn is_neutral(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    matches!(&*name, "awsaccesskeyid" | "signature" | "content-type" | "content-md5")
        || object::CONTENT_HEADERS.contains(&&*name)
        || name.starts_with("x-")
}

/// The checks before the signature's.
pub(super) fn check_request(request: &mut HttpRequest) -> S3Result<()> {
    let uri = request.uri().clone();
    let query = query(&uri)?;
    let is_read = request.method().is_safe();
    let is_put = request.method() == Method::PUT;
    let headers = request.headers_mut();
    let is_presigned = query.contains_key("X-Amz-Signature") || query.contains_key("Signature");
    // `s3s` treats these as absent, so it would read the request differently from this module.
    for (name, value) in headers.iter().filter(|(name, _)| is_significant(name.as_str())) {
        let is_single =
            headers.get_all(name).iter().count() == 1 || name == "x-amz-object-attributes";
        require!(
            is_single && str::from_utf8(value.as_bytes()).is_ok(),
            InvalidArgument,
            "The header {name} is repeated or not UTF-8."
        );
    }
    // `hyper` would leave any other coding in the body.
    let codings = Vec::from_iter(headers.get_all("transfer-encoding"));
    require!(
        codings.len() < 2
            && codings.iter().all(|it| it.as_bytes().eq_ignore_ascii_case(b"chunked")),
        NotImplemented,
        "The only Transfer-Encoding is chunked."
    );
    if chunk_signing(headers).is_none() {
        check_http_trailer(header(headers, "trailer").unwrap_or_default())?;
    }
    match header(headers, "authorization") {
        Some(_) if is_presigned => {
            return Err(s3_error!(InvalidArgument, "Sign either the headers or the query."));
        }
        Some("") => return Err(s3_error!(AccessDenied, "The Authorization header is empty.")),
        Some(v2) if v2.starts_with("AWS ") => {
            require!(
                v2.contains(':'),
                InvalidArgument,
                "The Authorization header must be `AWS KEY:SIGNATURE`."
            );
            check_date(header(headers, "x-amz-date").or(header(headers, "date")))?;
        }
        Some(v4) => {
            let [_, names] = Vec::from_iter(v4.split("SignedHeaders="))[..] else {
                return Err(s3_error!(
                    AuthorizationHeaderMalformed,
                    "The Authorization header must have one list of SignedHeaders."
                ));
            };
            check_signed(headers, names.split(',').next().unwrap_or_default())?;
        }
        None if query.contains_key("X-Amz-Signature") => {
            let expires_s = query.get("X-Amz-Expires").and_then(|it| it.parse().ok()).unwrap_or(0);
            require!(
                (1..=limits::PRESIGNED_S).contains(&expires_s),
                AccessDenied,
                "X-Amz-Expires must be from a second to a week."
            );
            check_signed(headers, query.get("X-Amz-SignedHeaders").map_or("", |it| it))?;
        }
        None => {}
    }
    let is_unchecked_delete = query.contains_key("delete") && !headers.contains_key("content-md5");
    // Java's CRT client names an algorithm for a canned ACL, which has no body.
    let is_canned_acl = query.contains_key("acl") && headers.contains_key("x-amz-acl");
    if (is_put && !is_canned_acl || is_unchecked_delete) && !is_presigned {
        check_has_checksum(headers)?;
    }
    if is_presigned {
        add_query_headers(&query, headers)
    } else if is_read {
        Ok(())
    } else {
        check_no_query_headers(&query, headers)
    }
}

/// A client that names an algorithm expects its body to be verified. Only a presigned URL names one before the body is known.
fn check_has_checksum(headers: &HeaderMap) -> S3Result<()> {
    if !headers.contains_key(SDK_ALGORITHM) || headers.contains_key("x-amz-copy-source") {
        return Ok(());
    }
    require!(
        headers.contains_key("x-amz-trailer") || Checksum::announced(headers)?.is_some(),
        InvalidRequest,
        "{SDK_ALGORITHM} needs the checksum too, in an x-amz-checksum header or a trailer."
    );
    Ok(())
}

/// Only a presigned request may have its headers in its query. Any other write would silently lose a checksum or a condition.
fn check_no_query_headers(query: &Query<'_>, headers: &HeaderMap) -> S3Result<()> {
    for (name, value) in query {
        let lowercase = name.to_ascii_lowercase();
        require!(lowercase != VERSION_HEADER, InvalidArgument, "{NAME_THE_VERSION}");
        let is_header = lowercase.starts_with("x-amz-")
            || lowercase == "content-md5"
            || object::CONTENT_HEADERS.contains(&&*lowercase) && lowercase != "expires";
        let is_of_signature = SIGNATURE_PARAMETERS.contains(&name.as_ref());
        if is_header && !is_of_signature || lowercase == "x-amz-content-sha256" {
            require!(
                header(headers, &lowercase) == Some(value),
                InvalidArgument,
                "Send {name} as a header, or presign the request."
            );
        }
    }
    Ok(())
}

/// V2 signs the decoded parameters joined by `&`. So a parameter could be hidden in the value of another, and the signature would still match.
pub(super) fn check_v2_query(method: &Method, query: &Query<'_>) -> S3Result<()> {
    // Added to the URL of another write, one of these would turn it into a change of a lock or a protection.
    for name in ["encryption", "legal-hold", "publicAccessBlock", "retention"] {
        require!(
            method.is_safe() || query.get(name).is_none(),
            AccessDenied,
            "A V2 signature does not cover the parameter {name}. Use a V4 signature."
        );
    }
    for (name, value) in query.iter().filter(|(name, _)| name.starts_with("response-")) {
        let hidden = ["&response-", "&tagging", "&uploadId", "&versionId"];
        require!(
            !hidden.iter().any(|it| value.contains(it)),
            InvalidArgument,
            "{name} contains another parameter. Use a V4 signature."
        );
    }
    Ok(())
}

fn is_significant(name: &str) -> bool {
    name.starts_with("x-amz-")
        || name.starts_with("if-")
        || matches!(name, "authorization" | "host" | "date" | "content-type" | "content-md5")
}

/// An unsigned header could turn a presigned put into a copy of another key, or the get of a range into that of the whole object.
fn check_signed(headers: &HeaderMap, signed: &str) -> S3Result<()> {
    let is_signed = |name: &str| signed.split(';').any(|it| it == name);
    for name in headers.keys().map(HeaderName::as_str) {
        let needs_signature = match name {
            "host" => true,
            "if-range" => is_signed("range"),
            "x-amz-content-sha256" => false,
            other => other.starts_with("x-amz-"),
        };
        require!(
            !needs_signature || is_signed(name),
            AccessDenied,
            "The header {name} is not signed."
        );
    }
    check_signed_values(headers, is_signed)
}

/// A signature would not cover these: a value that is not UTF-8, and Unicode's blanks around a value.
pub(super) fn check_signed_values(
    headers: &HeaderMap,
    is_signed: impl Fn(&str) -> bool,
) -> S3Result<()> {
    for (name, value) in headers.iter().filter(|(name, _)| is_signed(name.as_str())) {
        require!(
            str::from_utf8(value.as_bytes()).is_ok_and(|it| it.trim() == it.trim_ascii()),
            InvalidArgument,
            "The signed header {name} is not UTF-8, or begins or ends with a blank that is not ASCII."
        );
    }
    Ok(())
}

/// Without this check, a request with a V2 signature could be replayed for ever.
fn check_date(date: Option<&str>) -> S3Result<()> {
    let at_s = date
        .and_then(object::parse_date)
        .map(OffsetDateTime::from)
        .and_then(|it| u64::try_from(it.unix_timestamp()).ok());
    let at_s = at_s.ok_or_else(|| {
        s3_error!(AccessDenied, "A signature needs a valid Date or x-amz-date header.")
    })?;
    require!(
        at_s.abs_diff(local_ms() / 1_000) <= limits::SKEW_S.into(),
        RequestTimeTooSkewed,
        "The request's time is over 15 minutes off."
    );
    Ok(())
}

/// Some SDKs move a presigned request's headers into its query.
fn add_query_headers(query: &Query<'_>, headers: &mut HeaderMap) -> S3Result<()> {
    let is_v2 = query.contains_key("Signature");
    let has_algorithm = query.keys().any(|it| it.eq_ignore_ascii_case(SDK_ALGORITHM));
    for (name, value) in query {
        let lowercase = name.to_ascii_lowercase();
        // Many HTTP clients add a type of their own, which is no contradiction.
        let is_only_type = lowercase == "content-type" && !headers.contains_key("content-type");
        // A V2 signature covers these two only as headers, and its `Expires` is its own.
        let is_only_of_v4 = is_only_type || lowercase == "content-md5" || lowercase == "expires";
        let is_header = match is_only_of_v4 {
            true => !is_v2,
            false => {
                lowercase.starts_with("x-amz-") || object::CONTENT_HEADERS.contains(&&*lowercase)
            }
        };
        if !is_header || SIGNATURE_PARAMETERS.contains(&name.as_ref()) {
            continue;
        }
        // An SDK that chooses the algorithm itself signs the checksum of an empty body, before the real body is known.
        if name.eq_ignore_ascii_case("x-amz-checksum-crc32") && value == "AAAAAA==" && has_algorithm
        {
            continue;
        }
        // V2 signs the value as a header, which has no blanks around it.
        let value = if is_v2 { value.trim_ascii() } else { value };
        let parsed =
            HeaderName::try_from(&**name).ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        let (name, value) = parsed.ok_or_else(|| {
            s3_error!(InvalidArgument, "The query parameter {name} is not a valid header.")
        })?;
        require!(
            *headers.entry(&name).or_insert(value.clone()) == value,
            InvalidArgument,
            "{name} differs between the query and the headers."
        );
    }
    Ok(())
}

/// The headers of the response that a get or head sets in its query, apart from `Expires`. `s3s` accepts only ASCII there.
pub(super) fn overrides(uri: &Uri) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    for (parameter, value) in query(uri)? {
        let Some(name) = parameter.strip_prefix("response-") else { continue };
        let mut names = object::CONTENT_HEADERS.into_iter().chain(["content-type"]);
        if let Some(name) = names.find(|it| *it == name && name != "expires")
            && let Ok(value) = HeaderValue::from_bytes(value.as_bytes())
        {
            headers.insert(name, value);
        }
    }
    Ok(headers)
}

/// The checks once the call is known.
pub(super) fn check_call(
    call: &str,
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
) -> S3Result<()> {
    let is_write = matches!(call, "PutObject" | "CopyObject" | "DeleteObject");
    let query = query(uri)?;
    for (name, value) in &query {
        if !takes_parameter(call, method, name) && !is_parameter_of_application(call, name, value) {
            return Err(unknown_parameter(call, name));
        }
        require!(
            !name.starts_with("response-") || HeaderValue::from_bytes(value.as_bytes()).is_ok(),
            InvalidArgument,
            "The query parameter {name} is not a valid header."
        );
    }
    if call == "ListObjects" {
        // `s3s` takes a subresource that it does not know for a listing. A subresource has no value.
        let is_known =
            |name: &str| is_text(name) || matches!(name, "" | "max-keys" | "encoding-type");
        // `events` is MinIO's call for notifications.
        let is_subresource =
            |name: &str, value: &str| value.is_empty() && !is_known(name) || name == "events";
        if let Some((name, _)) = query.iter().find(|(name, value)| is_subresource(name, value)) {
            return Err(s3_error!(NotImplemented, "The subresource {name} is not implemented."));
        }
    }
    check_position(call, &query)?;
    // A V2 signature covers this header, but not the parameter that selects the call.
    require!(
        call == "GetObjectAttributes" || !headers.contains_key("x-amz-object-attributes"),
        InvalidRequest,
        "The header x-amz-object-attributes needs the query parameter attributes."
    );
    if call == "ListBuckets" {
        // Clients would take the list of buckets for an empty bucket.
        require!(
            !LISTING_PARAMETERS.iter().any(|name| query.contains_key(*name)),
            InvalidRequest,
            "This request names no bucket. If the bucket is in the host name, start the gateway with --domain, or use path-style addresses."
        );
    }
    if !method.is_safe() {
        check_is_meant(call, &query, headers)?;
        check_no_body(call, method, headers)?;
        check_conditions_and_ranges(call, is_write, headers)?;
    }
    for name in NUMBERS {
        let is_number = |it: &str| it.bytes().all(|it| it.is_ascii_digit());
        require!(
            header(headers, name).is_none_or(is_number),
            InvalidArgument,
            "The header {name} must be a whole number."
        );
    }
    check_features(call, headers)
}

/// The subresource that selects a call ends its name, as `policy` does in DeleteBucketPolicy.
fn unknown_parameter(call: &str, name: &str) -> S3Error {
    if !name.is_empty() && call.to_ascii_lowercase().ends_with(&name.to_ascii_lowercase()) {
        return s3_error!(NotImplemented, "{call} is not implemented.");
    }
    s3_error!(NotImplemented, "The query parameter {name} is not implemented for {call}.")
}

/// A listing that ignored the position of another kind of listing would return its first page again and again.
fn check_position(call: &str, query: &Query<'_>) -> S3Result<()> {
    let (foreign, advice): (&[&str], _) = match call {
        "ListObjects" => (
            &["start-after", "continuation-token", "key-marker"],
            "Use marker, or add list-type=2.",
        ),
        "ListObjectsV2" => (&["marker", "key-marker"], "Use start-after or continuation-token."),
        "ListObjectVersions" | "ListMultipartUploads" => {
            // s3cmd sends `KeyMarker`, and would get the first page for ever.
            (&["marker", "start-after", "continuation-token", "KeyMarker"], "Use key-marker.")
        }
        _ => return Ok(()),
    };
    for name in foreign {
        let is_given = query.get(*name).is_some_and(|it| !it.is_empty());
        require!(!is_given, InvalidArgument, "{call} has no parameter {name}. {advice}");
    }
    Ok(())
}

/// `s3s` ignores a parameter that it does not know, and so takes an unknown subresource or a mistyped version for the object itself.
fn takes_parameter(call: &str, method: &Method, name: &str) -> bool {
    // The URLs of downloads have all kinds of parameters, for example to bypass caches.
    if method.is_safe() {
        let is_get_part = call == "ListParts" && name == "part";
        return !UNKNOWN_SUBRESOURCES.contains(&name) && !is_get_part;
    }
    let known: &[&str] = match call {
        "DeleteObject" => &["versionId"],
        "PutObjectAcl" => &["acl", "versionId"],
        "PutObjectTagging" | "DeleteObjectTagging" => &["tagging", "versionId"],
        "DeleteObjects" => &["delete"],
        "CreateMultipartUpload" => &["uploads"],
        "UploadPart" | "UploadPartCopy" => &["uploadId", "partNumber"],
        "CompleteMultipartUpload" | "AbortMultipartUpload" => &["uploadId"],
        // Bun adds these to every presigned URL with a type. They concern only a download.
        "PutObject" => &["response-content-type", "response-content-disposition"],
        "PutBucketAcl" => &["acl"],
        "PutBucketCors" | "DeleteBucketCors" => &["cors"],
        "PutBucketLifecycleConfiguration" | "DeleteBucketLifecycle" => &["lifecycle"],
        "PutBucketTagging" | "DeleteBucketTagging" => &["tagging"],
        "PutBucketVersioning" => &["versioning"],
        "PutBucketEncryption" | "DeleteBucketEncryption" => &["encryption"],
        "PutBucketPolicy" | "DeleteBucketPolicy" => &["policy"],
        "PutPublicAccessBlock" | "DeletePublicAccessBlock" => &["publicAccessBlock"],
        "PutObjectLockConfiguration" => &["object-lock"],
        "PutObjectLegalHold" => &["legal-hold", "versionId"],
        "PutObjectRetention" => &["retention", "versionId"],
        _ => &[],
    };
    is_neutral(name) || known.contains(&name)
}

/// Whether an application has added this parameter to an upload for its own use, as in `?order=17`. A subresource has no value.
fn is_parameter_of_application(call: &str, name: &str, value: &str) -> bool {
    let is_upload = matches!(
        call,
        "PutObject" | "CreateMultipartUpload" | "UploadPart" | "CompleteMultipartUpload"
    );
    let name = name.to_ascii_lowercase();
    // A mistake in building the URL may leave a `?` or `amp;` before a name.
    let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it));
    let resembles_known = WRITE_PARAMETERS.iter().any(|start| name.starts_with(start));
    is_upload && is_plain && !resembles_known && !value.is_empty()
}

/// Refuses another call that has lost a parameter. Without its source a copy is an empty put, and without its id an abort is a delete.
fn check_is_meant(call: &str, query: &Query<'_>, headers: &HeaderMap) -> S3Result<()> {
    // Amazon's SDKs name the call that they mean.
    if let Some(meant) = query.get("x-id") {
        require!(
            meant == call,
            InvalidRequest,
            "This {meant} request lacks a parameter, or has an empty key."
        );
    }
    // Uploads are exempt, because some tools repeat the headers of the object that they have downloaded.
    if matches!(
        call,
        "DeleteObject"
            | "DeleteObjectTagging"
            | "PutObjectTagging"
            | "PutObjectAcl"
            | "PutObjectLegalHold"
            | "PutObjectRetention"
    ) {
        require!(
            header(headers, VERSION_HEADER)
                .is_none_or(|id| query.get("versionId").is_some_and(|it| it == id)),
            InvalidArgument,
            "{NAME_THE_VERSION}"
        );
    }
    require!(
        call != "DeleteObject" || !headers.contains_key("x-amz-copy-source"),
        InvalidArgument,
        "A delete has no x-amz-copy-source."
    );
    if call.starts_with("Delete") {
        // Some clients cannot send a parameter without a value.
        let names_part = |name| query.get(name).is_some_and(|it| !FLAG_VALUES.contains(&&**it));
        require!(
            !["cors", "lifecycle", "tagging"].into_iter().any(names_part),
            InvalidArgument,
            "{call} removes all rules or tags. To remove one, put the others."
        );
        require!(
            !["policy", "publicAccessBlock"].into_iter().any(names_part),
            InvalidArgument,
            "{call} removes the whole configuration. To remove a part, put the rest."
        );
    }
    if matches!(call, "CopyObject" | "UploadPartCopy") {
        require!(
            !headers.contains_key("x-amz-copy-source-version-id"),
            InvalidArgument,
            "Name the version by adding ?versionId= to x-amz-copy-source."
        );
        let has_md5 = header(headers, "content-md5").is_some_and(|it| it != MD5_OF_NO_BYTES);
        require!(
            Checksum::announced(headers)?.is_none() && !has_md5,
            NotImplemented,
            "A copy does not compare its source with a checksum. Use x-amz-copy-source-if-match."
        );
    }
    if matches!(call, "PutObject" | "UploadPart" | "CreateBucket") {
        let is_empty = header(headers, "content-length").is_none_or(|it| it == "0")
            && !headers.contains_key("transfer-encoding");
        // s3fs sends a copy's directive with its puts of empty files, which have a mode.
        let may_be_copy = is_empty && !headers.contains_key("x-amz-meta-mode");
        let mut names = headers.keys().map(HeaderName::as_str).chain(query.keys().map(|it| &**it));
        let is_copy = names.any(|name| {
            let name = name.to_ascii_lowercase();
            name.starts_with("x-amz-copy-source") || may_be_copy && name.ends_with("-directive")
        });
        require!(!is_copy, InvalidRequest, "A copy needs a key, and the header x-amz-copy-source.");
    }
    Ok(())
}

/// `s3s` ignores the body of a copy or a delete. A put with a leftover `x-amz-copy-source` would store another object's bytes.
fn check_no_body(call: &str, method: &Method, headers: &HeaderMap) -> S3Result<()> {
    if method == Method::DELETE || matches!(call, "CopyObject" | "UploadPartCopy") {
        let length =
            header(headers, "x-amz-decoded-content-length").or(header(headers, "content-length"));
        require!(length.is_none_or(|it| it == "0"), InvalidRequest, "{call} takes no body.");
    }
    Ok(())
}

/// A call that ignored one of these would write or delete more than was asked for.
fn check_conditions_and_ranges(call: &str, is_write: bool, headers: &HeaderMap) -> S3Result<()> {
    const CONDITION_STARTS: [&str; 3] = ["if-", "x-amz-if-", "x-amz-copy-source-if"];
    let is_copy = matches!(call, "CopyObject" | "UploadPartCopy");
    for (name, value) in headers {
        let is_known = match name.as_str() {
            "if-match" | "if-none-match" => is_write || call == "CompleteMultipartUpload",
            "x-amz-if-match-size" | "x-amz-if-match-last-modified-time" => call == "DeleteObject",
            "x-amz-copy-source-if-match" => is_copy,
            "x-amz-copy-source-if-none-match"
            | "x-amz-copy-source-if-modified-since"
            | "x-amz-copy-source-if-unmodified-since" => continue,
            "x-amz-copy-source-range" => call == "UploadPartCopy",
            "content-range" | "range" => false,
            other if CONDITION_STARTS.iter().any(|start| other.starts_with(start)) => false,
            _ => continue,
        };
        require!(is_known, NotImplemented, "The header {name} is not implemented for {call}.");
        require!(!value.is_empty(), InvalidArgument, "The header {name} is empty.");
    }
    Ok(())
}

/// A form's settings are its fields. A header of the request or of a part that asks for a condition or a feature would be ignored.
pub(super) fn check_form_headers(headers: &HeaderMap) -> S3Result<()> {
    check_is_no_copy(headers)?;
    check_conditions_and_ranges("PostObject", false, headers)?;
    if let Some(name) = headers.keys().find(|name| names_checksum(name.as_str())) {
        return Err(s3_error!(InvalidArgument, "Send {name} as a field of the form."));
    }
    check_features("the headers of a form", headers)
}

/// `s3s` ignores a form's query, also one that names another call or a condition.
pub(super) fn check_form_query(uri: &Uri) -> S3Result<()> {
    const OF_OTHER_CALLS: [&str; 7] =
        ["acl", "delete", "partnumber", "tagging", "uploadid", "uploads", "versionid"];
    for name in query(uri)?.keys() {
        let lowercase = name.to_ascii_lowercase();
        let is_ignored = OF_OTHER_CALLS.contains(&&*lowercase) || lowercase.starts_with("if-");
        require!(
            !is_ignored,
            NotImplemented,
            "The query parameter {name} is not implemented for a form."
        );
    }
    Ok(())
}

/// The form's file would be stored in place of the source.
fn check_is_no_copy(headers: &HeaderMap) -> S3Result<()> {
    let is_copy = headers.keys().any(|name| name.as_str().starts_with("x-amz-copy-source"));
    require!(!is_copy, NotImplemented, "A form cannot copy an object. Use CopyObject.");
    Ok(())
}

pub(super) fn check_form_fields(fields: &HeaderMap) -> S3Result<()> {
    check_is_no_copy(fields)?;
    check_conditions_and_ranges("PostObject", true, fields)?;
    require!(
        header(fields, "x-amz-content-sha256").is_none_or(|it| it == "UNSIGNED-PAYLOAD"),
        NotImplemented,
        "A form's file is not compared with x-amz-content-sha256. Use x-amz-checksum-sha256."
    );
    check_features("PostObject", fields)
}

/// Only the trailers of an aws-chunked body are compared with it.
pub(super) fn check_http_trailer(names: &str) -> S3Result<()> {
    require!(
        !names_checksum(names),
        NotImplemented,
        "Send the checksum as a header, or as the trailer of an aws-chunked body."
    );
    Ok(())
}

fn names_checksum(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    text.contains("content-md5") || text.contains("x-amz-checksum-")
}

/// Whether a call checks this header of encryption or Object Lock itself.
fn takes_header(call: &str, name: &str) -> bool {
    match name {
        "x-amz-server-side-encryption-bucket-key-enabled" => false,
        "x-amz-bucket-object-lock-enabled" => call == "CreateBucket",
        _ if name.starts_with(encryption::HEADER) => encryption::is_taken_by(call),
        _ if lock::HEADERS.contains(&name) => {
            matches!(call, "PutObject" | "PostObject" | "CopyObject" | "CreateMultipartUpload")
        }
        _ => false,
    }
}

/// Checks headers, or the fields of a form.
fn check_features(call: &str, headers: &HeaderMap) -> S3Result<()> {
    require!(
        header(headers, "x-amz-tagging").is_none_or(is_encoded_text),
        InvalidArgument,
        "x-amz-tagging is not percent-encoded UTF-8."
    );
    for (name, value) in headers {
        let Some(rest) = name.as_str().strip_prefix("x-amz-") else { continue };
        if takes_header(call, name.as_str()) {
            continue;
        }
        require!(name != encryption::HEADER, InvalidArgument, "{name} is not valid for {call}.");
        let is_other = |harmless: &[&str]| {
            !harmless.iter().any(|it| it.as_bytes().eq_ignore_ascii_case(value.as_bytes()))
        };
        let feature = NOT_IMPLEMENTED.iter().find(|(start, _)| rest.starts_with(start));
        let is_refused = feature.is_some_and(|(_, harmless)| is_other(harmless));
        require!(!is_refused, NotImplemented, "{name} asks for a feature that is not implemented.");
        let names_owner = matches!(rest, "expected-bucket-owner" | "source-expected-bucket-owner");
        require!(
            !names_owner || value == object::OWNER,
            AccessDenied,
            "The owner of every bucket is `{}`.",
            object::OWNER
        );
    }
    Ok(())
}
