//! Converts responses to a common form and compares them with the expected results.

use std::collections::BTreeMap;

use kvorum_client::{ConnectError, ErrorKind, OpenError, OperationError};
use kvorum_protocol::codec::Tagged;
use kvorum_protocol::message::{
    GetDone, GetOutcome, ListItem, MergedDone, PutDone, PutOutcome, RequestError, Response,
    UpdateDone,
};
use kvorum_protocol::{Context, MergeRule};
use serde_json::{Value, json};

use crate::cases::{Expected, value_of};
use crate::raw::decoded;

/// The result of a step.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// A put or delete.
    Written(PutDone),
    /// A get.
    Read(GetDone),
    /// An operation on a CRDT.
    Updated(UpdateDone),
    /// A read of one.
    Merged(MergedDone),
    /// All pages of a listing: keys and prefixes.
    Listed(Vec<ListItem>, Vec<bytes::Bytes>),
    /// The items of a batch.
    Batch(Vec<Outcome>),
    /// The description of a bucket.
    Bucket(MergeRule),
    /// Any other success.
    Done,
    /// An error code and its detail, which is the revision if a condition failed.
    Failed { code: u32, detail: Option<u64> },
}

impl Outcome {
    pub(crate) fn revision(&self) -> Option<u64> {
        match self {
            Outcome::Written(done) => Some(done.revision()),
            Outcome::Read(done) => Some(done.revision()),
            Outcome::Failed { detail, .. } => *detail,
            _ => None,
        }
    }
}

impl From<RequestError> for Outcome {
    fn from(error: RequestError) -> Outcome {
        let detail = match &error {
            RequestError::BadContext { reason } => Some(reason.tag().into()),
            RequestError::InvalidArgument { argument } => Some(argument.tag().into()),
            RequestError::TooLarge { what, .. } => Some(what.tag().into()),
            RequestError::ConditionFailed { revision } => Some(*revision),
            RequestError::Unauthenticated { reason } => Some(reason.tag().into()),
            _ => None,
        };
        Outcome::Failed { code: error.tag(), detail }
    }
}

impl From<OperationError> for Outcome {
    fn from(error: OperationError) -> Outcome {
        let code = match error.kind {
            ErrorKind::Answered { error, .. } => return error.into(),
            ErrorKind::OutcomeUnknown | ErrorKind::UnexpectedAnswer { .. } => 3,
            // A request that the client rejects locally counts as `Malformed`.
            ErrorKind::Invalid(_) | ErrorKind::TooLong(_) => 8,
            ErrorKind::NoNode(_) | ErrorKind::NoAnswer => 1,
        };
        Outcome::Failed { code, detail: None }
    }
}

impl From<OpenError> for Outcome {
    fn from(error: OpenError) -> Outcome {
        let refusal = match error {
            OpenError::NoNode(causes) => causes.into_iter().find_map(|(_, cause)| match cause {
                ConnectError::Refused(error) => Some(error),
                _ => None,
            }),
            OpenError::Topology { .. } => None,
        };
        refusal.map_or(Outcome::Failed { code: 1, detail: None }, Outcome::from)
    }
}

impl From<PutOutcome> for Outcome {
    fn from(outcome: PutOutcome) -> Outcome {
        match outcome {
            PutOutcome::Done(done) => Outcome::Written(done),
            PutOutcome::Failed { error } => error.into(),
        }
    }
}

impl From<GetOutcome> for Outcome {
    fn from(outcome: GetOutcome) -> Outcome {
        match outcome {
            GetOutcome::Done(done) => Outcome::Read(done),
            GetOutcome::Failed { error } => error.into(),
            GetOutcome::Merged(done) => Outcome::Merged(done),
        }
    }
}

impl From<Response> for Outcome {
    fn from(response: Response) -> Outcome {
        match response {
            Response::Error { error } => error.into(),
            Response::Buckets(done) => Outcome::Bucket(done.buckets[0].settings.rule),
            _ => Outcome::Done,
        }
    }
}

fn check<T: PartialEq + std::fmt::Debug>(
    what: &str,
    found: T,
    wanted: Option<T>,
) -> Result<(), String> {
    match wanted {
        Some(wanted) if wanted != found => Err(format!("{what}: {found:?} instead of {wanted:?}")),
        _ => Ok(()),
    }
}

/// Whether a write with this context could replace anything. Every answer has one.
fn says_something(context: &Option<Context>) -> bool {
    !context.as_ref().expect("a context, be it empty").is_empty()
}

/// The metadata from a stat, in the format of the cases.
fn about(done: &GetDone) -> Option<Value> {
    let [value] = &done.values[..] else { return None };
    let said = value.about.description.clone().unwrap_or_default();
    let tags: Value = said.tags.into_iter().map(|tag| (tag.name, tag.value)).collect();
    let told = json!({ "size": value.size(), "content_type": said.content_type, "tags": tags });
    (value.value.is_empty() && value.about.written_ms.is_some()).then_some(told)
}

/// Compares an outcome with what was expected.
pub(crate) fn compare(
    outcome: &Outcome,
    expected: &Expected,
    revisions: &BTreeMap<String, u64>,
) -> Result<(), String> {
    let saved = |name: &Option<String>| name.as_ref().map(|name| Some(revisions[name]));
    check("revision", outcome.revision(), saved(&expected.revision))?;
    if saved(&expected.revision_above).is_some_and(|earlier| outcome.revision() <= earlier) {
        return Err(format!("no higher revision: {outcome:?}"));
    }
    match (outcome, &expected.error) {
        (Outcome::Failed { code, detail }, Some(codes)) if codes.contains(code) => {
            check("detail", *detail, expected.detail.map(Some))
        }
        (Outcome::Failed { .. }, _) | (_, Some(_)) => Err(format!("{outcome:?}")),
        (Outcome::Written(done), None) => {
            check("context", says_something(&done.context), expected.context)?;
            check("replaced", done.replaced.len(), expected.replaced)?;
            check("retry_checked", done.retry_checked, expected.retry_checked)?;
            check(
                "acked_owners",
                done.acked_owners >= expected.acked_owners.unwrap_or(0),
                Some(true),
            )
        }
        (Outcome::Read(done), None) => {
            check("context", says_something(&done.context), expected.context)?;
            check("complete", done.complete, expected.complete)?;
            check("about", about(done), expected.about.clone().map(Some))?;
            check("count", done.values.len(), expected.count)?;
            let sorted = |mut values: Vec<bytes::Bytes>| {
                values.sort();
                values
            };
            let found = sorted(done.values.iter().map(|value| value.value.clone()).collect());
            let wanted = expected.values.as_ref();
            let wanted =
                wanted.map(|values| sorted(values.iter().map(|text| value_of(text)).collect()));
            check("values", found, wanted)
        }
        (Outcome::Updated(done), None) => {
            check("retry_checked", done.retry_checked, expected.retry_checked)?;
            check("merged", done.value.clone(), expected.merged.as_ref().map(decoded))
        }
        (Outcome::Merged(done), None) => {
            check("complete", done.complete, expected.complete)?;
            check("merged", done.value.clone(), expected.merged.as_ref().map(decoded))
        }
        (Outcome::Listed(items, prefixes), None) => {
            let wanted = expected.prefixes.iter().flatten().map(|text| value_of(text));
            check("prefixes", prefixes.clone(), Some(wanted.collect()))?;
            let wanted = expected.keys.as_ref();
            let wanted = wanted.map(|keys| keys.iter().map(|text| value_of(text)).collect());
            check(
                "keys",
                items.iter().map(|item| item.key.to_bytes()).collect::<Vec<_>>(),
                wanted,
            )?;
            let siblings: Vec<u32> = items.iter().map(|item| item.siblings).collect();
            check("siblings", siblings, expected.siblings.clone())
        }
        (Outcome::Batch(outcomes), None) => {
            let wanted = expected.outcomes.as_ref().ok_or("a batch was not expected")?;
            check("outcomes", outcomes.len(), Some(wanted.len()))?;
            outcomes
                .iter()
                .zip(wanted)
                .try_for_each(|(one, wanted)| compare(one, wanted, revisions))
        }
        (Outcome::Bucket(rule), None) => check("rule", rule.tag(), expected.rule),
        (Outcome::Done, None) => Ok(()),
    }
}
