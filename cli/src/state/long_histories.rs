//! Keys that will soon refuse puts, because they are near the limit of their versions.

use std::collections::BTreeMap;

use kvorum_protocol::limits::VERSIONS;
use kvorum_protocol::message::LongHistory;
use serde_json::{Value, json};

use crate::state::health::Health;
use crate::terminal::encoding::{key_text, quoted, with_key};
use crate::terminal::output::units;

/// The keys that any node reports, each once, and the longest first.
pub(crate) fn of(health: &Health) -> Vec<&LongHistory> {
    let statuses = health.nodes.iter().filter_map(|node| node.status.as_ref().ok());
    let mut reported =
        Vec::from_iter(statuses.flat_map(|status| &status.long_histories).flat_map(|it| &it.keys));
    reported.sort_by_key(|it| it.versions);
    let by_key = BTreeMap::from_iter(reported.into_iter().map(|it| ((&it.bucket, &it.key), it)));
    let mut keys = Vec::from_iter(by_key.into_values());
    keys.sort_by_key(|it| std::cmp::Reverse(it.versions));
    keys
}

pub(crate) fn warning(keys: &[&LongHistory]) -> Option<String> {
    let (LongHistory { bucket, key, versions }, others) = keys.split_first()?;
    let others = match others.len() {
        0 => String::new(),
        count => {
            format!(" --json names {} near a limit.", units::plural(count as u64, "further key"))
        }
    };
    Some(format!(
        "warning: {} of bucket {bucket} has {}, and puts fail at {} or at 4 MiB of metadata.{others} \
         Set a lifecycle rule, or remove some of: kv versions ls {} --bucket {bucket}",
        key_text(key),
        units::plural((*versions).into(), "version"),
        units::count(VERSIONS as u64),
        quoted(key.as_bytes()),
    ))
}

pub(crate) fn json(history: &LongHistory) -> Value {
    let LongHistory { bucket, key, versions } = history;
    with_key(key, json!({ "bucket": bucket.as_str(), "versions": versions }))
}
