//! Writes one key of an import, a restore or a mirror.
//!
//! All three describe the key as a list of [`value`]s, and [`compare`] it with the list in the target. Then they add the [`missing`] values,
//! make the key [`equal`], or copy its [`history`]. Each of these can be repeated.
//!
//! **Nothing is removed before its replacement is stored.** A value that must be written again is read from the target's own copy, so the
//! source may have lost it. A lost value that the target lacks is reported, and the key keeps what that value would have replaced.

mod compare;
mod equal;
pub(crate) mod fingerprint;
mod history;
mod missing;
pub(super) mod pieces;
mod protected;
pub(super) mod target;
pub(super) mod value;

use std::time::Duration;

use kvorum_client::large::PutFromRequest;
use kvorum_client::{Bucket, ErrorKind, OperationError, PutError};
use kvorum_protocol::mergeable::Operation;
use kvorum_protocol::message::{ArgumentKind, KeyVersion};
use kvorum_protocol::{BucketSettings, Context, Dot, Key, MergeRule, RequestError, Versioning};

use self::target::{Target, may_be_archived};
use self::value::Value;
use crate::connect::explain;
use crate::keys::transfer::failed;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// What to do with a key that has other values than the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Existing {
    /// Keep both: as siblings, or merged by the bucket's rule; in a consensus bucket, the same as keep
    Beside,
    /// Leave the key as it is; CRDTs and lossy-lww values are still merged, and a restore still adds newer versions
    Keep,
    /// Replace the key's values with those in the file
    Replace,
}

/// The result for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Done {
    /// The key already had all values.
    Unchanged,
    /// Missing values were written.
    Written,
    /// The key has different values, which were kept.
    Kept,
    /// All values have expired, so none was written.
    Expired,
}

/// How the keys of a bucket are written.
#[derive(Debug, Clone)]
pub(crate) struct WritePolicy {
    /// The bucket's settings in the cluster.
    pub(super) settings: BucketSettings,
    pub(super) existing: Existing,
    /// Whether values without an expiry get the bucket's default TTL, as in a normal put. If not, they never expire.
    pub(super) bucket_ttl: bool,
    /// Whether `replace` also restores the time of a plain value that is otherwise equal.
    pub(super) compares_times: bool,
    /// Whether a value is added again after another write has replaced it. A repeated import does not do that.
    pub(super) adds_again: bool,
    /// Whether `keep` gives a key with a delete marker its value back.
    pub(super) undeletes: bool,
    pub(super) deadline: Duration,
}

/// What is known about the state of one key beforehand.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Doubts {
    /// The target may have lost large values. A manifest outlives its fragments, so such a value counts only once it has been read.
    pub(super) target_may_be_damaged: bool,
    /// The source may lack large values or old versions from before this time, because it could not read them. The target keeps those that it has.
    pub(super) source_lacks_before_ms: Option<u64>,
}

/// The values that a read has found in the target.
struct TargetValues {
    values: Vec<Value>,
    context: Option<Context>,
}

/// The outcome of putting one value.
enum Put {
    Stored(Dot),
    /// It has expired by the nodes' clocks.
    Expired,
    /// Its bytes cannot be read from where they are.
    Lost,
    /// Another write to a `consensus` key has intervened.
    Overtaken,
    /// The key has too many versions.
    NoRoom(Failure),
}

/// The writing of one key.
pub(crate) struct KeyWrite<'a> {
    target: &'a Target,
    bucket: Bucket,
    key: &'a Key,
    /// Completes "cannot ..".
    doing: String,
    doubts: Doubts,
    /// Whether the key was changed, even if a later step failed.
    pub(super) has_written: bool,
    /// The values that the target lacks, and the source has lost.
    pub(super) lost: Vec<Dot>,
    /// See [`target::Written::keeps_lost_version`].
    keeps_lost_version: bool,
    /// See [`target::Written::keeps_gap`].
    keeps_gap: bool,
    /// See [`target::Written::keeps_protected`].
    keeps_protected: bool,
    /// The wanted version that this attempt, or an earlier one, has last stored as the newest.
    added_newest: Option<Dot>,
}

impl<'a> KeyWrite<'a> {
    pub(super) fn new(
        target: &'a Target,
        key: &'a Key,
        doing: String,
        doubts: Doubts,
    ) -> KeyWrite<'a> {
        KeyWrite {
            target,
            bucket: target.range.keys(),
            key,
            doing,
            doubts,
            has_written: false,
            lost: Vec::new(),
            keeps_lost_version: false,
            keeps_gap: false,
            keeps_protected: false,
            added_newest: None,
        }
    }

    /// Writes the siblings or the one value of a key that has no history. Without any, it deletes the key.
    pub(super) async fn write_values(&mut self, wanted: &[Value]) -> Outcome<Done> {
        match self.policy().existing == Existing::Replace || wanted.is_empty() {
            true => self.make_equal(wanted).await,
            false => self.add_missing(wanted).await,
        }
    }

    fn policy(&self) -> &'a WritePolicy {
        &self.target.policy
    }

    fn rule(&self) -> MergeRule {
        self.policy().settings.rule
    }

    /// The result once nothing is left to write.
    fn done(&self) -> Done {
        match self.has_written {
            true => Done::Written,
            false if self.lost.is_empty() => Done::Unchanged,
            false => Done::Kept,
        }
    }

    /// Reads the key's current values. A stale owner could show a deleted value, or lack the one that must be kept, so this takes a strict
    /// quorum. `beside` only adds values, and falls back to the bucket's R if that read fails.
    ///
    /// An import must work with nodes that know no `GetState`.
    async fn read(&self, existing: Existing) -> Outcome<TargetValues> {
        let request = || {
            self.bucket.get_stored(self.key.to_bytes()).any_size().deadline(self.policy().deadline)
        };
        let strict = || request().strict().r(self.target.read_quorum).send();
        let read = match existing {
            Existing::Replace | Existing::Keep => strict().await,
            Existing::Beside => match strict().await {
                Err(_) => request().send().await,
                read => read,
            },
        };
        let answer = read.map_err(|error| self.failed(&error))?.answer;
        let versions = Vec::from_iter(answer.values.into_iter().map(KeyVersion::unversioned));
        Ok(TargetValues { values: self.target.found(self.key, &versions), context: answer.context })
    }

    /// Merges a CRDT state or a timestamped value into the key. Returns false if it has expired.
    async fn join(&mut self, value: &Value) -> Outcome<bool> {
        self.import(value, None).await.map_err(|error| self.failed(&error))
    }

    /// Like [`KeyWrite::join`], but with a context, the value replaces what was read with that.
    async fn import(
        &mut self,
        value: &Value,
        replaces: Option<Context>,
    ) -> Result<bool, OperationError> {
        let stored = value.stored.clone();
        let expires_at_ms = value.expires_at_ms;
        let change = match self.rule() {
            MergeRule::LossyLww => Operation::Restore { stamped: stored, expires_at_ms },
            _ => Operation::Join { state: stored },
        };
        let mut update = self.bucket.update(self.key.to_bytes(), change).about(value.about.clone());
        if self.target.writes_strictly() {
            update = update.strict();
        }
        if let Some(context) = replaces {
            update = update.context(context);
        }
        match update.deadline(self.policy().deadline).send().await {
            Ok(_) => self.has_written = true,
            Err(error) if has_expired(&error) => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    /// Puts a plain value. Its bytes come from `copy`, an equal value in the target, unless that is lost. `complete` says what it replaces.
    async fn put(
        &mut self,
        value: &Value,
        copy: Option<&Value>,
        complete: impl Fn(PutFromRequest) -> PutFromRequest,
    ) -> Outcome<Put> {
        if let Some(copy) = copy.filter(|_| value.is_large()) {
            match self.put_from(value, copy, &complete).await? {
                Put::Lost => {}
                put => return Ok(put),
            }
        }
        let put = self.put_from(value, value, &complete).await?;
        if let Put::Lost = put {
            self.lost.extend(value.dot);
        }
        Ok(put)
    }

    async fn put_from(
        &mut self,
        value: &Value,
        bytes: &Value,
        complete: impl Fn(PutFromRequest) -> PutFromRequest,
    ) -> Outcome<Put> {
        let Some(source) = bytes.source() else { return Err(self.contended()) };
        let mut request =
            self.bucket.put_from(self.key.to_bytes(), source).about(value.about.clone());
        if self.target.writes_strictly() {
            request = request.strict();
        }
        let request = match value.expires_at_ms {
            Some(at_ms) => request.expires_at_ms(at_ms),
            None if self.policy().bucket_ttl => request,
            None => request.ttl(Duration::ZERO),
        };
        match complete(request).deadline(self.policy().deadline).send().await {
            Ok(done) => {
                self.has_written = true;
                Ok(Put::Stored(done.dot))
            }
            Err(PutError::Operation(error)) if has_expired(&error) => Ok(Put::Expired),
            Err(PutError::Operation(error)) if error.failed_at_revision().is_some() => {
                Ok(Put::Overtaken)
            }
            Err(PutError::Operation(error))
                if error.refusal() == Some(&RequestError::TooManyVersions) =>
            {
                Ok(Put::NoRoom(self.failed(&error)))
            }
            Err(PutError::Operation(error)) => Err(self.failed(&error)),
            Err(error) => {
                let other = Failure::usage(format!("cannot {}: {error}", self.doing));
                let PutError::Source(cause) = error else { return Err(other) };
                match cause.downcast::<Failure>() {
                    Ok(unread) if unread.code() == ExitCode::Damaged => Ok(Put::Lost),
                    Ok(unread) => Err(self.unread(unread)),
                    Err(_) => Err(other),
                }
            }
        }
    }

    /// Whether this value of the target may be the last copy of one that the source could not read.
    async fn may_be_last_copy(&self, found: &Value) -> Outcome<bool> {
        let Some(before_ms) = self.doubts.source_lacks_before_ms else { return Ok(false) };
        let is_older = found.about.written_ms.is_none_or(|at_ms| at_ms <= before_ms);
        let has_history = self.policy().settings.versioning() != Versioning::Off;
        let can_be_lost = found.is_large() || has_history && may_be_archived(found.size());
        if !(can_be_lost && is_older) {
            return Ok(false);
        }
        // The fragments of a lost value may still be put back, so it is given up only on request.
        if self.policy().existing != Existing::Replace {
            return Ok(true);
        }
        Ok(!found.is_lost().await.map_err(|it| self.unread(it))?)
    }

    fn failed(&self, error: &OperationError) -> Failure {
        explain::corruption(&self.doing, error)
            .unwrap_or_else(|| failed(&self.doing, error, &self.target.range.client))
    }

    /// The failure to read a large value.
    fn unread(&self, failure: Failure) -> Failure {
        failure.prefix(&format!("cannot {}: ", self.doing))
    }

    fn contended(&self) -> Failure {
        Failure::new(
            ExitCode::Unknown,
            format!("cannot {}: another client is writing the key", self.doing),
        )
    }
}

fn is_old_node(error: &OperationError) -> bool {
    matches!(error.refusal(), Some(RequestError::OldNode { .. }))
}

/// Whether the value expired before it reached the node.
fn has_expired(error: &OperationError) -> bool {
    let expired = RequestError::InvalidArgument { argument: ArgumentKind::Expired };
    matches!(&error.kind, ErrorKind::Answered { error, .. } if *error.of_attempt() == expired)
}
