//! Names a damaged large value among the siblings or versions of its key, and says how to get rid of a lost one.
//!
//! The nodes know a value only by its upload. The advice depends on the rest of the key: a put keeps the older versions of a key, and
//! replaces the intact siblings along with the lost one.

use kvorum_client::{Client, OperationError};
use kvorum_protocol::{Actor, BucketName, Dot, Key, MergeRule, RequestError};
use serde_json::{Value, json};

use crate::terminal::encoding::key_arguments;

/// What an upload is to its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Role {
    /// The only value of a key that has no revisions.
    Value,
    Sibling(Dot),
    /// A version in a `consensus` bucket.
    Version {
        revision: u64,
        is_current: bool,
    },
    /// The upload is still open, or its value was just replaced or deleted.
    Unlisted(Actor),
    /// The key could not be read.
    Unknown,
}

/// The values of one key.
pub(crate) struct KeyValues {
    bucket: BucketName,
    key: Key,
    has_revisions: bool,
    /// The siblings, or the versions and delete markers with the newest first. `None` if the key could not be read.
    dots: Option<Vec<Dot>>,
    /// The caller has no right to read the key.
    is_forbidden: bool,
}

impl KeyValues {
    /// Precedes the advice to remove a value. A node does not look again for a fragment that it has found missing.
    pub(crate) const BEFORE_REMOVAL: &str = "If fragment files were only moved or unmounted, first put them back and restart those nodes.";

    pub(crate) async fn read(client: &Client, bucket: &BucketName, key: &Key) -> KeyValues {
        let has_revisions = match client.topology().place_of(bucket, key) {
            Some(_) => client.topology().is_consensus(bucket),
            // The topology came from a node that lags.
            None => client.show_bucket(bucket.clone()).await.is_ok_and(|shown| {
                shown.buckets.iter().any(|it| it.settings.rule == MergeRule::Consensus)
            }),
        };
        let handle = client.bucket_named(bucket.clone());
        let dots: Result<Vec<Dot>, OperationError> = if has_revisions {
            let read = handle.versions(key.to_bytes(), None).await;
            read.map(|read| read.answer.versions.iter().map(|it| it.value.dot).collect())
        } else {
            let read = handle.stat(key.to_bytes()).send().await;
            read.map(|read| read.answer.values.iter().map(|it| it.dot).collect())
        };
        let refusal = dots.as_ref().err().and_then(OperationError::refusal);
        let is_forbidden = matches!(refusal, Some(RequestError::Forbidden { .. }));
        let (bucket, key) = (bucket.clone(), key.clone());
        KeyValues { bucket, key, has_revisions, dots: dots.ok(), is_forbidden }
    }

    pub(crate) fn role(&self, upload: Actor) -> Role {
        let Some(dots) = &self.dots else { return Role::Unknown };
        match dots.iter().position(|dot| dot.actor == upload) {
            None => Role::Unlisted(upload),
            Some(age) if self.has_revisions => {
                Role::Version { revision: dots[age].counter, is_current: age == 0 }
            }
            Some(_) if dots.len() == 1 => Role::Value,
            Some(place) => Role::Sibling(dots[place]),
        }
    }

    /// What to do about a lost value, in full sentences. `lost` are all uploads of the key that are known to be lost.
    pub(crate) fn advice(&self, upload: Actor, lost: &[Actor]) -> String {
        let key = key_arguments(&self.key, &self.bucket);
        let mut intact = self.dots.iter().flatten().filter(|dot| !lost.contains(&dot.actor));
        match (self.role(upload), intact.next(), intact.next()) {
            (Role::Version { revision, is_current }, ..) => {
                let remove = format!("kv versions delete --revision {revision} {key}");
                match is_current && self.dots.as_ref().is_some_and(|dots| dots.len() > 1) {
                    true => format!(
                        "Remove revision {revision}, which makes the previous version current: {remove}"
                    ),
                    false => format!("Remove revision {revision}: {remove}"),
                }
            }
            (Role::Sibling(_), Some(other), None) => {
                format!("Keep the other sibling: kv conflicts resolve --pick {other} {key}")
            }
            (Role::Sibling(_), Some(other), Some(_)) => format!(
                "Merge the other siblings, or keep only one: kv conflicts resolve --pick {other} {key}"
            ),
            (Role::Value | Role::Sibling(_), ..) => {
                "Put the value again, or delete the key.".to_owned()
            }
            (Role::Unlisted(_), ..) => {
                "The value is no longer stored. The nodes stop reporting it after their next check."
                    .to_owned()
            }
            (Role::Unknown, ..) if self.is_forbidden => {
                "The advice depends on the key's other values. Repeat the command with the right to read them.".to_owned()
            }
            (Role::Unknown, ..) => {
                format!("The key cannot be read now. Ask for advice later: kv repair key {key}")
            }
        }
    }
}

impl Role {
    /// Tells the value apart from the others of its key. `None` if there is nothing to tell.
    pub(crate) fn text(self) -> Option<String> {
        match self {
            Role::Value | Role::Unknown => None,
            Role::Sibling(dot) => Some(format!("sibling {dot}")),
            Role::Version { revision, is_current: true } => Some(format!("revision {revision}")),
            Role::Version { revision, .. } => Some(format!("revision {revision} (noncurrent)")),
            Role::Unlisted(upload) => Some(format!("upload {upload}, open or no longer stored")),
        }
    }

    /// The same as JSON fields.
    pub(crate) fn json(self) -> Value {
        match self {
            Role::Value | Role::Unknown => json!({}),
            Role::Sibling(dot) => json!({ "dot": dot.to_string() }),
            Role::Version { revision, is_current } => {
                json!({ "revision": revision, "current": is_current })
            }
            Role::Unlisted(upload) => json!({ "upload": upload.to_string() }),
        }
    }
}
