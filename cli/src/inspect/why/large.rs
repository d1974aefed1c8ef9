//! The large values of a key. Replica reports describe only records, which stay equal when a value loses its fragments.

use kvorum_client::Client;
use kvorum_protocol::RequestError;
use kvorum_protocol::explain::{Explanation, Verdict};
use kvorum_protocol::limits::INLINE_VALUE_BYTES;
use kvorum_protocol::message::RepairedValue;
use serde_json::{Value, json};

use crate::keys::lost::{KeyValues, Role};
use crate::keys::transfer::has_large;
use crate::terminal::args::KeyArguments;
use crate::terminal::encoding::{key_arguments, merge};

/// A repair writes the values again that are not erasure-coded. The command requests none for more bytes than this.
const REWRITTEN_BYTES: u64 = 16 << 20;

/// The result of checking the fragments of a key's siblings and versions.
pub(super) enum LargeValues {
    /// The values that lack fragments.
    Checked(Vec<Incomplete>),
    /// A sentence that says why there was no check.
    Unchecked(String),
}

pub(super) struct Incomplete {
    role: Role,
    /// What to do, if the value is lost.
    advice: Option<String>,
    /// It is an old version whose contents are in a record of their own, and not in fragments.
    is_archived: bool,
}

impl LargeValues {
    /// Only a repair of the key counts the fragments. It would also remove the difference that is being investigated, so it is requested
    /// only if the owners agree.
    pub(super) async fn check(
        client: &Client,
        key: &KeyArguments,
        explanation: &Explanation,
    ) -> LargeValues {
        let KeyArguments { key, bucket } = key;
        let live = &explanation.siblings.0;
        let mut has_fragments = live.iter().any(|it| it.version.bytes > INLINE_VALUE_BYTES as u64);
        if !has_fragments && !live.is_empty() && explanation.verdict == Verdict::Agree {
            // A small value has fragments too after a multipart upload, or in a long history.
            let state = client.bucket_named(bucket.clone()).state(key.clone(), true).await;
            has_fragments = state.is_ok_and(|state| has_large(&state.versions));
        }
        if !has_fragments {
            return LargeValues::Checked(Vec::new());
        }
        let unchecked = |why: &str| {
            let command = format!("kv repair key {}", key_arguments(key, bucket));
            LargeValues::Unchecked(format!(
                "large values were not checked ({why}); this checks them: {command}"
            ))
        };
        if !matches!(explanation.verdict, Verdict::Agree | Verdict::AgreeOnLive) {
            return unchecked("not all owners are known to agree");
        }
        let sizes = live.iter().map(|it| it.version.bytes);
        let rewritten: u64 = sizes.filter(|bytes| *bytes <= INLINE_VALUE_BYTES as u64).sum();
        if rewritten > REWRITTEN_BYTES {
            return unchecked("that would write all copies of a long history again");
        }
        let mut values = match client.repair_key(bucket.clone(), key.clone()).await {
            Ok(repaired) => match repaired.answer.large {
                Some(values) => values,
                None => return unchecked("the nodes did not report them"),
            },
            Err(error) if matches!(error.refusal(), Some(RequestError::Forbidden { .. })) => {
                let why =
                    "large values were not checked, because that needs the right to write the key";
                return LargeValues::Unchecked(why.to_owned());
            }
            Err(error) => return unchecked(&error.to_string()),
        };
        values.retain(|value| value.lacking > 0);
        values.sort_by_key(|value| value.dot.counter);
        let lost_values = values.iter().filter(|value| value.is_lost());
        let lost = Vec::from_iter(lost_values.map(|value| value.dot.actor));
        let of_key = KeyValues::read(client, bucket, key).await;
        let incomplete = |value: &RepairedValue| Incomplete {
            role: of_key.role(value.dot.actor),
            is_archived: value.parts == 0,
            advice: value.is_lost().then(|| of_key.advice(value.dot.actor, &lost)),
        };
        LargeValues::Checked(values.iter().map(incomplete).collect())
    }

    pub(super) fn lost(&self) -> usize {
        match self {
            LargeValues::Checked(values) => values.iter().filter(|it| it.advice.is_some()).count(),
            LargeValues::Unchecked(_) => 0,
        }
    }

    /// The clause on lost values for the verdict's line.
    pub(super) fn verdict(&self) -> Option<String> {
        let LargeValues::Checked(values) = self else { return None };
        let noun = if values.iter().any(|it| it.is_archived) { "value" } else { "large value" };
        match self.lost() {
            0 => None,
            1 => Some(format!("1 {noun} is lost")),
            lost => Some(format!("{lost} {noun}s are lost")),
        }
    }

    /// The findings, a line each.
    pub(super) fn lines(&self) -> Vec<String> {
        let line = |Incomplete { role, advice, is_archived }: &Incomplete| {
            let name = role.text().unwrap_or_else(|| "the value".to_owned());
            match advice {
                Some(advice) if *is_archived => {
                    format!(
                        "{name} is lost: no owner has an intact copy of its archived contents. {advice}"
                    )
                }
                Some(advice) => {
                    format!("{name} is lost: too few of its fragments are left. {advice}")
                }
                None => format!("{name} is below full redundancy"),
            }
        };
        match self {
            LargeValues::Checked(values) => values.iter().map(line).collect(),
            LargeValues::Unchecked(why) => vec![why.clone()],
        }
    }

    /// The values that lack fragments, as `kv repair ls` prints them; null if there was no check.
    pub(super) fn json(&self) -> Value {
        let LargeValues::Checked(values) = self else { return Value::Null };
        let one = |Incomplete { role, advice, .. }: &Incomplete| {
            let mut document =
                json!({ "state": if advice.is_some() { "lost" } else { "at_risk" } });
            merge(&mut document, role.json());
            document
        };
        values.iter().map(one).collect()
    }
}
