//! The JSON forms of the client's results and errors.

use std::collections::BTreeMap;
use std::fmt::Display;

use kvorum_client::lease::LeaseError;
use kvorum_client::{ConnectError, Endpoint, ErrorKind, OpenError, OperationError, PutError};
use kvorum_protocol::codec::{Invalid, Tagged};
use kvorum_protocol::mergeable::Joined;
use kvorum_protocol::message::{GetDone, GetValue, MergedDone, PutDone, RequestError};
use kvorum_protocol::{Context, ErrorClass};
use serde_json::{Value, json};

/// The code of an argument that the client refuses itself.
const INVALID_ARGUMENT: u32 = 8;

pub(crate) fn hex(bytes: &[u8]) -> String {
    let digit = |half: u8| char::from(b"0123456789abcdef"[usize::from(half)]);
    bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

fn context(context: Option<&Context>) -> String {
    context.map(|context| hex(context)).unwrap_or_default()
}

pub(crate) fn outcome(result: Result<Value, Failure>) -> Value {
    match result {
        Ok(result) => json!({ "result": result }),
        Err(Failure(error)) => json!({ "error": error }),
    }
}

pub(crate) fn write(done: &PutDone) -> Value {
    json!({
        "context": context(done.context.as_ref()),
        "revision": done.revision().to_string(),
        "replaced": done.replaced.len(),
        "acked_owners": done.acked_owners,
        "retry_checked": done.retry_checked,
    })
}

pub(crate) fn read(done: &GetDone) -> Value {
    json!({
        "context": context(done.context.as_ref()),
        "revision": done.revision().to_string(),
        "complete": done.complete,
        "versions": Vec::from_iter(done.values.iter().map(version)),
    })
}

fn version(value: &GetValue) -> Value {
    let about = &value.about;
    json!({
        "value": hex(&value.value),
        "size": value.size(),
        "written_ms": about.written_ms,
        "content_type": about.description.as_ref().map(|it| &it.content_type),
        "tags": BTreeMap::from_iter(about.tags().iter().map(|tag| (&tag.name, &tag.value))),
    })
}

pub(crate) fn merged_read(done: &MergedDone) -> Value {
    json!({
        "merged": done.value.as_ref().map(merged),
        "context": context(done.context.as_ref()),
        "complete": done.complete,
    })
}

pub(crate) fn merged(value: &Joined) -> Value {
    let content = match value {
        Joined::Counter { negative: true, magnitude } => json!(format!("-{magnitude}")),
        Joined::Counter { negative: false, magnitude } => json!(magnitude.to_string()),
        Joined::Set { elements: all } | Joined::Register { values: all } => {
            all.iter().map(|it| hex(it)).collect()
        }
        Joined::Map { fields } => {
            fields.iter().map(|field| json!([hex(&field.name), merged(&field.value)])).collect()
        }
        _ => Value::Null,
    };
    json!([value.tag(), content])
}

/// The JSON form of an error.
pub(crate) struct Failure(Value);

impl Failure {
    fn new(error: &dyn Display, not_applied: bool) -> Failure {
        Failure(json!({ "message": error.to_string(), "not_applied": not_applied }))
    }

    fn with_code(mut self, error: Option<&RequestError>) -> Failure {
        let Some(error) = error else { return self };
        self.0["code"] = error.tag().into();
        match error {
            RequestError::BadContext { reason } => self.0["detail"] = reason.tag().into(),
            RequestError::InvalidArgument { argument } => self.0["detail"] = argument.tag().into(),
            RequestError::TooLarge { what, .. } => self.0["detail"] = what.tag().into(),
            RequestError::Unauthenticated { reason } => self.0["detail"] = reason.tag().into(),
            RequestError::ConditionFailed { revision } => {
                self.0["revision"] = revision.to_string().into();
            }
            _ => {}
        }
        self
    }

    fn with_refused_greeting(self, causes: &[(Endpoint, ConnectError)]) -> Failure {
        self.with_code(causes.iter().find_map(|(_, cause)| match cause {
            ConnectError::Refused(error) => Some(error),
            _ => None,
        }))
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Failure {
        Failure::new(&error, error.class() != ErrorClass::Unknown).with_code(Some(&error))
    }
}

impl From<Invalid> for Failure {
    fn from(error: Invalid) -> Failure {
        let mut failure = Failure::new(&error, true);
        failure.0["code"] = INVALID_ARGUMENT.into();
        failure
    }
}

impl From<OperationError> for Failure {
    fn from(error: OperationError) -> Failure {
        let mut failure = Failure::new(&error, error.is_not_applied());
        failure.0["operation"] = hex(&error.operation.0.to_be_bytes()).into();
        match &error.kind {
            ErrorKind::Answered { error, .. } => return failure.with_code(Some(error)),
            ErrorKind::NoNode(causes) => return failure.with_refused_greeting(causes),
            ErrorKind::Invalid(_) | ErrorKind::TooLong(_) => {
                failure.0["code"] = INVALID_ARGUMENT.into();
            }
            ErrorKind::OutcomeUnknown => {
                let unknown = RequestError::OutcomeUnknown { operation: error.operation };
                return failure.with_code(Some(&unknown));
            }
            ErrorKind::NoAnswer | ErrorKind::UnexpectedAnswer { .. } => {}
        }
        failure
    }
}

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Failure {
        let failure = Failure::new(&format!("{error:?}"), true);
        match &error {
            OpenError::NoNode(causes) => failure.with_refused_greeting(causes),
            OpenError::Topology { .. } => failure,
        }
    }
}

impl From<PutError> for Failure {
    fn from(error: PutError) -> Failure {
        match error {
            PutError::Operation(error) => error.into(),
            error => Failure::new(&error, true),
        }
    }
}

impl From<LeaseError> for Failure {
    fn from(error: LeaseError) -> Failure {
        match error {
            LeaseError::Operation(error) => error.into(),
            error => Failure::new(&error, true),
        }
    }
}
