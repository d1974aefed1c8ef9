//! Classifies the errors of a repository's store.

use std::io;

use object_store::Error;
use object_store::client::{HttpError, HttpErrorKind};
use rustix::io::Errno;

/// The HTTP status of a full store.
const INSUFFICIENT_STORAGE: u16 = 507;

/// S3's codes for a request that was cut off, changed on its way, or has met another one. The last four are from the services for keys and
/// credentials.
const PASSING_CODES: [&str; 10] = [
    "BadDigest",
    "RequestTimeout",
    "IncompleteBody",
    "XAmzContentSHA256Mismatch",
    "ConditionalRequestConflict",
    "OperationAborted",
    "Throttling",
    "ThrottlingException",
    "KMS.ThrottlingException",
    "IDPCommunicationError",
];

/// Ceph's and MinIO's codes for a bucket that is over its quota.
const QUOTA_CODES: [&str; 2] = ["QuotaExceeded", "XMinioAdminBucketQuotaExceeded"];

fn has_code(error: &Error, codes: &[&str]) -> bool {
    let text = error.to_string();
    codes.iter().any(|code| text.contains(&format!("<Code>{code}</Code>")))
}

/// The text of an element such as `Code` in an error that quotes the store's answer.
pub(super) fn element_text<'a>(quoted: &'a str, element: &str) -> Option<&'a str> {
    let (_, rest) = quoted.split_once(&format!("<{element}>"))?;
    Some(rest.split_once('<')?.0)
}

pub(super) fn causes(error: &Error) -> impl Iterator<Item = &(dyn std::error::Error + 'static)> {
    std::iter::successors(Some(error as &dyn std::error::Error), |it| it.source())
}

pub(super) fn root_cause(error: &Error) -> String {
    let cause = causes(error).last().map(|it| it.to_string().replace('\n', " "));
    without_token(&cause.unwrap_or_default())
}

/// An error page may repeat the form with a web identity token.
fn without_token(text: &str) -> String {
    const PARAMETER: &str = "WebIdentityToken=";
    let mut pieces = text.split(PARAMETER);
    let mut masked = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let end = piece.find(['&', ' ', '<', '"', ')']).unwrap_or(piece.len());
        masked += &format!("{PARAMETER}...{}", &piece[end..]);
    }
    masked
}

/// The HTTP status of the store's answer. The library has it only in the error's text.
pub(super) fn status_of(error: &Error) -> Option<u16> {
    let text = error.to_string();
    let (_, rest) = text.split_once("status code: ")?;
    rest.get(..3)?.parse().ok()
}

/// Whether a request has failed in the network, or because the store is busy or down.
pub(super) fn may_pass(error: &Error) -> bool {
    match status_of(error) {
        None => matches!(error, Error::Generic { .. }) && !is_invalid_request(error),
        Some(400 | 409) => has_code(error, &PASSING_CODES),
        Some(404) => is_page_of_proxy(error),
        // Not implemented, and a full store.
        Some(501 | INSUFFICIENT_STORAGE) => false,
        Some(status) => matches!(status, 408 | 429 | 500..),
    }
}

/// Whether the library could not even build the request.
fn is_invalid_request(error: &Error) -> bool {
    let mut errors = causes(error).filter_map(|it| it.downcast_ref::<HttpError>());
    errors.any(|it| it.kind() == HttpErrorKind::InvalidRequest)
}

pub(super) fn is_full(error: &Error) -> bool {
    let mut kinds = causes(error).filter_map(|it| Some(it.downcast_ref::<io::Error>()?.kind()));
    kinds.any(|it| matches!(it, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded))
        || status_of(error) == Some(INSUFFICIENT_STORAGE)
        || has_code(error, &QUOTA_CODES)
}

/// Whether the store's answer is one for expired temporary credentials. Some stores call those unknown.
pub(super) fn may_have_expired(error: &Error) -> bool {
    has_code(
        error,
        &["ExpiredToken", "TokenRefreshRequired", "InvalidAccessKeyId", "InvalidTokenId"],
    )
}

/// Whether the store has moved a file to an archive, from which it must be retrieved before a read.
pub(super) fn is_archived(error: &Error) -> bool {
    has_code(error, &["InvalidObjectState"])
}

/// Whether the store itself says that a file does not exist.
pub(super) fn is_missing(error: &Error) -> bool {
    matches!(error, Error::NotFound { .. })
        && !is_page_of_proxy(error)
        && !has_code(error, &["NoSuchBucket"])
}

/// Keeps a listing's 404 from passing for that of a file.
pub(super) fn of_listing(error: Error) -> Error {
    match error {
        Error::NotFound { .. } => Error::Generic { store: "S3", source: error.into() },
        error => error,
    }
}

/// Whether a 404 has a body that is no S3 error. A proxy answers so while it has no route to the store, or if it has its own error pages.
pub(super) fn is_page_of_proxy(error: &Error) -> bool {
    body_of_404(error).is_some_and(|body| !body.is_empty() && !body.contains("<Code>"))
}

/// Whether a 404 has no body. Some stores answer so, and so do some proxies that have no route to the store.
pub(super) fn is_empty_404(error: &Error) -> bool {
    body_of_404(error).is_some_and(|body| body.is_empty())
}

fn body_of_404(error: &Error) -> Option<String> {
    let text = error.to_string();
    let (_, body) = text.split_once("status code: 404 Not Found:")?;
    Some(body.trim().to_owned())
}

pub(super) fn is_bad_sector(error: &Error) -> bool {
    causes(error).filter_map(|it| it.downcast_ref()).any(is_damage)
}

/// Whether the medium is unreadable, or the file system has found a wrong checksum or a corrupt structure.
pub(super) fn is_damage(error: &io::Error) -> bool {
    match Errno::from_io_error(error) {
        Some(Errno::IO | Errno::BADMSG) => true,
        #[cfg(target_os = "linux")]
        Some(Errno::UCLEAN | Errno::NODATA) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_has_no_web_identity_token() {
        let page = "/?WebIdentityToken=a.b-c&amp;Version=1 is not found: WebIdentityToken=a.b-c";
        let error = Error::Generic { store: "S3", source: page.into() };
        let expected = "/?WebIdentityToken=...&amp;Version=1 is not found: WebIdentityToken=...";
        assert_eq!(root_cause(&error), expected);
    }

    #[test]
    fn only_an_error_of_the_medium_is_damage() {
        let error =
            |number| Error::Generic { store: "local", source: Box::new(io::Error::from(number)) };
        assert!(is_bad_sector(&error(Errno::IO)));
        #[cfg(target_os = "linux")]
        assert!(is_bad_sector(&error(Errno::UCLEAN)));
        assert!(!is_bad_sector(&error(Errno::ACCESS)));
    }
}
