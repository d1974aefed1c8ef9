//! Errors at startup, and the translation of the cluster's errors into S3's.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use hyper::StatusCode;
use kvorum_client::OperationError;
use kvorum_protocol::message::{ArgumentKind, LimitKind};
use kvorum_protocol::{ErrorClass, RequestError};
use rustls::pki_types::pem;
use s3s::{S3Error, S3ErrorCode, s3_error};

use crate::xml::replace_forbidden;

/// Why a gateway did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address is in use, or not one of this machine.
    #[error("cannot listen on {0}: {1}")]
    Listen(SocketAddr, io::Error),
    /// A TLS file cannot be read, or has a key that cannot be used.
    #[error("cannot use {}: {}", .0.display(), .1)]
    File(PathBuf, io::Error),
    /// A TLS file has other content. The parser's message is not shown, because it may quote the key.
    #[error("{} does not contain the expected PEM: --tls-cert takes certificates, and --tls-key a private key", .0.display())]
    Pem(PathBuf, pem::Error),
    /// The key does not fit the certificate.
    #[error("the certificate and the key cannot be used together: {0}")]
    Tls(#[from] rustls::Error),
    /// The cluster is unavailable, or refuses the gateway.
    #[error(transparent)]
    Cluster(#[from] OperationError),
    /// A bucket with another rule has the name of the gateway's own.
    #[error(
        "the gateway needs the bucket name s3_state, which a bucket with another rule than `consensus` has: delete that bucket"
    )]
    StateBucket,
}

/// Translates an error of the cluster. An unknown outcome is always a 503, so that it is never taken for a failed condition.
pub(crate) fn translate(error: OperationError) -> S3Error {
    let code = match (error.class(), error.refusal()) {
        (ErrorClass::Unknown, _) => S3ErrorCode::ServiceUnavailable,
        (_, Some(RequestError::Overloaded { .. })) => S3ErrorCode::SlowDown,
        (_, Some(RequestError::NoSuchBucket)) => S3ErrorCode::NoSuchBucket,
        (_, Some(RequestError::NoSuchUpload)) => S3ErrorCode::NoSuchUpload,
        (_, Some(RequestError::NoSuchVersion)) => S3ErrorCode::NoSuchVersion,
        (_, Some(RequestError::BucketNotEmpty)) => S3ErrorCode::BucketNotEmpty,
        (_, Some(RequestError::BucketExists)) => S3ErrorCode::BucketAlreadyExists,
        (_, Some(RequestError::BucketBeingRemoved { .. })) => S3ErrorCode::OperationAborted,
        (_, Some(RequestError::ConditionFailed { .. })) => S3ErrorCode::PreconditionFailed,
        (_, Some(RequestError::Locked)) => S3ErrorCode::AccessDenied,
        (_, Some(RequestError::QuotaExceeded { .. })) => {
            return custom(StatusCode::FORBIDDEN, "QuotaExceeded", error.to_string());
        }
        (_, Some(RequestError::InvalidArgument { argument: ArgumentKind::ObjectLock })) => {
            // Terraform's provider looks for Amazon's words when it destroys a bucket.
            let message = "An Object Lock configuration is present on this bucket, so the versioning state cannot be changed. It cannot have a time to live either.";
            return S3Error::with_message(S3ErrorCode::InvalidBucketState, message);
        }
        (_, Some(RequestError::InvalidArgument { argument: ArgumentKind::About })) => {
            S3ErrorCode::MetadataTooLarge
        }
        (_, Some(RequestError::TooLarge { what: LimitKind::Buckets, .. })) => {
            S3ErrorCode::TooManyBuckets
        }
        (_, Some(RequestError::TooLarge { what: LimitKind::Parts, .. })) => {
            S3ErrorCode::EntityTooLarge
        }
        (_, Some(RequestError::DiskFull | RequestError::MemoryFull)) => {
            return custom(
                StatusCode::INSUFFICIENT_STORAGE,
                "InsufficientStorage",
                error.to_string(),
            );
        }
        (ErrorClass::Usage, _) | (_, Some(RequestError::TooManyVersions)) => {
            S3ErrorCode::InvalidRequest
        }
        (ErrorClass::Damaged, _) => S3ErrorCode::InternalError,
        _ => S3ErrorCode::ServiceUnavailable,
    };
    let message = match error.refusal() {
        // A listing reports a key that it cannot read in the same way.
        Some(RequestError::Uncovered { .. }) => {
            "The listing needs nodes that are down, or has met a corrupt key. kv status tells which.".to_owned()
        }
        _ => error.to_string(),
    };
    let mut translated = S3Error::with_message(code, message);
    translated.set_source(Box::new(error));
    translated
}

/// The refusal that [`translate`] has turned into this error.
pub(crate) fn refusal(error: &S3Error) -> Option<&RequestError> {
    error.source()?.downcast_ref::<OperationError>()?.refusal()
}

/// An error whose code `s3s` does not know, or maps to another status than S3 does.
pub(crate) fn custom(
    status: StatusCode,
    code: &'static str,
    message: impl Into<String>,
) -> S3Error {
    let mut error = S3Error::with_message(S3ErrorCode::Custom(code.into()), message.into());
    error.set_status_code(status);
    error
}

/// Why a request's body has failed.
pub(crate) fn body_error(message: &str) -> S3Error {
    match message.rsplit(' ').next() {
        Some("Sha256Mismatch") => sha256_mismatch(),
        Some("SignatureMismatch") => {
            s3_error!(SignatureDoesNotMatch, "A chunk's signature is wrong.")
        }
        _ => s3_error!(IncompleteBody, "The body is cut off or malformed."),
    }
}

/// `s3s` cannot write an error whose message repeats a control character of the request.
pub(crate) fn without_controls(mut error: S3Error) -> S3Error {
    if let Some(message) = error.message().map(replace_forbidden) {
        error.set_message(message);
    }
    error
}

pub(crate) fn sha256_mismatch() -> S3Error {
    let message = "The body does not match x-amz-content-sha256.";
    custom(StatusCode::BAD_REQUEST, "XAmzContentSHA256Mismatch", message)
}

/// The header whose condition has failed. Clients tell from it that an object exists.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct FailedCondition(&'static str);

pub(crate) fn precondition_failed(header: &'static str) -> S3Error {
    let mut error =
        s3_error!(PreconditionFailed, "The object does not meet the condition {header}.");
    error.set_source(Box::new(FailedCondition(header)));
    error
}

/// The header that [`precondition_failed`] has put into this error.
pub(crate) fn failed_condition(error: &S3Error) -> Option<&'static str> {
    Some(error.source()?.downcast_ref::<FailedCondition>()?.0)
}

pub(crate) fn conflict() -> S3Error {
    custom(
        StatusCode::CONFLICT,
        "ConditionalRequestConflict",
        "Other writes to the key kept intervening. Try again.",
    )
}

/// Returns the S3 error with this code and message unless the condition holds.
macro_rules! require {
    ($condition:expr, $($error:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err(s3s::s3_error!($($error)+));
        }
    };
}
pub(crate) use require;
