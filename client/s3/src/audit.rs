//! The gateway's audit log: changes of buckets, ACLs and locks, removed versions, each object of `DeleteObjects`, and refusals.
//!
//! The lines have the same target, outcomes and fields as a node's, which knows only the gateway and not its S3 keys. Their `id` is the
//! request's, as in the access log. No line has the query, because that of a presigned URL is a credential.

use std::net::SocketAddr;

use hyper::{Method, Uri};
use percent_encoding::percent_decode_str;
use s3s::{S3Error, S3ErrorCode, S3Result};

use crate::Gateway;
use crate::access::Call;
use crate::http::Progress;
use crate::planted::Planted;

/// The longest bucket name and detail. A caller without rights must not be able to fill the disk.
const TEXT_BYTES: usize = 256;

/// Where a request has come from.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) id: String,
    pub(crate) address: SocketAddr,
}

/// What the lines about one change have in common.
#[derive(Default)]
pub(crate) struct Entry {
    action: String,
    bucket: String,
    key: Option<String>,
    detail: Option<String>,
    caller: &'static str,
    token: Option<String>,
    token_name: Option<String>,
    origin: Option<Origin>,
}

/// Logs one line of an entry. The event's name must be a constant.
macro_rules! log {
    ($name:literal, $entry:expr, $outcome:expr, $error:expr) => {{
        let Entry { action, bucket, key, detail, caller, token, token_name, origin } = $entry;
        tracing::info!(
            name: $name, target: "audit",
            outcome = $outcome, action, bucket, key, detail, caller, token, token_name,
            address = origin.as_ref().map(|it| tracing::field::display(it.address)), id = origin.as_ref().map(|it| &it.id), error = $error,
        );
    }};
}

impl Entry {
    pub(crate) fn of_call(call: &Call, bucket: &str) -> Entry {
        let progress = call.tracked.lock();
        Entry {
            token_name: call.token.as_ref().map(|token| token.name.to_string()),
            ..Entry::of_request(&progress, bucket)
        }
    }

    fn of_request(progress: &Progress, bucket: &str) -> Entry {
        Entry {
            action: progress.call.clone().unwrap_or_else(|| "request".to_owned()),
            bucket: shortened(bucket),
            caller: if progress.access_key.is_some() { "token" } else { "anonymous" },
            token: progress.access_key.clone(),
            origin: progress.origin.clone(),
            ..Entry::default()
        }
    }

    /// For a request that has got the status 403.
    pub(crate) fn of_refused(
        gateway: &Gateway,
        progress: &Progress,
        (method, bucket, uri): (&Method, &str, &Uri),
        authorization: Option<&str>,
    ) -> Entry {
        let path = percent_decode_str(uri.path()).decode_utf8_lossy();
        // A proxy may have escaped the question mark of a presigned URL.
        let path = path.split('?').next().unwrap_or_default();
        let path = if Planted::AuditHasQuery.is_armed() {
            uri.query().and_then(|it| it.rsplit('&').next()).unwrap_or(path)
        } else {
            path
        };
        let entry = Entry::of_request(progress, &percent_decode_str(bucket).decode_utf8_lossy());
        // The key of a refused signature is named only if the cluster knows it. Any other text could be a misplaced secret.
        let texts =
            progress.access_key.as_deref().into_iter().chain(authorization).chain(uri.query());
        let mut words = texts.flat_map(|text| text.split(|it: char| !it.is_ascii_hexdigit()));
        let token = gateway
            .catalog
            .known()
            .ok()
            .and_then(|known| words.find_map(|word| known.tokens.get(word).cloned()));
        Entry {
            token: token.as_ref().map(|token| token.id.to_string()).or(entry.token.clone()),
            token_name: token.map(|token| token.name.to_string()),
            ..entry.with_detail(Some(format!("{method} {path}")))
        }
    }

    pub(crate) fn of_lifecycle_rule(bucket: &str) -> Entry {
        Entry {
            action: "expire".to_owned(),
            bucket: bucket.to_owned(),
            caller: "lifecycle",
            ..Entry::default()
        }
    }

    pub(crate) fn with_key(self, key: &str) -> Entry {
        Entry { key: Some(key.to_owned()), ..self }
    }

    pub(crate) fn with_detail(self, detail: Option<String>) -> Entry {
        Entry { detail: detail.as_deref().map(shortened), ..self }
    }

    /// Logs a refusal by its S3 error code. The error's message could repeat a part of the request.
    pub(crate) fn log_refused(&self, code: Option<&str>) {
        log!("refusal", self, "refused", code);
    }

    /// Logs the start of a change that the caller may make.
    pub(crate) fn start(self) -> Started {
        if !Planted::AuditOnlyAfterwards.is_armed() {
            log!("change", &self, "started", None::<&str>);
        }
        Started(Some(self))
    }
}

fn shortened(text: &str) -> String {
    match text.len() > TEXT_BYTES {
        true => format!("{}...", &text[..text.floor_char_boundary(TEXT_BYTES)]),
        false => text.to_owned(),
    }
}

/// A change whose outcome is not logged yet. If it is dropped, as after a timeout, the outcome is unknown.
pub(crate) struct Started(Option<Entry>);

impl Started {
    pub(crate) fn end<T>(mut self, result: &S3Result<T>) {
        let error = result.as_ref().err();
        let outcome = match error.map(S3Error::status_code) {
            None => "done",
            // A call of several steps has met another one, after its first steps.
            Some(_) if error.is_some_and(|it| *it.code() == S3ErrorCode::OperationAborted) => {
                "unknown"
            }
            Some(Some(status)) if status.is_client_error() => "failed",
            // After a server error, the change may have been applied.
            Some(_) => "unknown",
        };
        if let Some(entry) = &self.0.take() {
            log!("change", entry, outcome, error.map(|error| error.code().as_str()));
        }
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        if let Some(entry) = &self.0 {
            log!("change", entry, "unknown", "the call has ended before the cluster answered");
        }
    }
}
