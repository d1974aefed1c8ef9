//! Enforces [Object Lock](crate::lock): which writes a key refuses because of a protected version, and how an edit changes a version.
//!
//! A protected version keeps its bytes, its revision and its metadata, apart from its S3 tags and its ACL. New versions and delete markers
//! may be added above it. It has no expiry, so only a write could remove it.

use super::clock::Dot;
use super::conditional::{ConditionalWrite, Decision};
use super::history::VersionEdit;
use super::mint::Change;
use super::set::{Version, VersionSet};
use crate::about::{ACL_TAG, About, OBJECT_TAG_PREFIX};
use crate::lock::{Lock, Retention, RetentionMode};

impl VersionSet {
    /// Whether a put or delete would replace a protected null version, or give a protected newest version another revision.
    pub(super) fn displaces_protected(&self, write: &ConditionalWrite) -> bool {
        if !matches!(write.change, Change::Value { .. } | Change::Finish(_) | Change::Delete) {
            return false;
        }
        self.written().any(|entry @ (dot, version)| {
            version.about.lock().protects(write.passed_ms)
                && (self.is_overwritten(entry, write.versioning)
                    || write.beneath == Some(dot.counter))
        })
    }

    /// The version's dot, and its new state unless it is removed. `passed_ms` is as in [`ConditionalWrite::passed_ms`].
    pub(super) fn edited(
        &self,
        revision: u64,
        edit: &VersionEdit,
        passed_ms: u64,
    ) -> Result<(Dot, Option<Version>), Decision> {
        let found = self.written().find(|(dot, _)| dot.counter == revision);
        let (dot, version) = found.ok_or(Decision::NoSuchVersion)?;
        let lock = version.about.lock();
        let edited = match edit {
            VersionEdit::Remove | VersionEdit::RemoveBypassing => {
                if lock.hold || !may_retain(lock, None, edit.bypasses_governance(), passed_ms) {
                    return Err(Decision::Locked);
                }
                None
            }
            VersionEdit::Retag { prefix, tags } => {
                let about = version.about.retagged(prefix, tags);
                if !about.is_valid() {
                    return Err(Decision::InvalidTags);
                }
                if lock.protects(passed_ms) && fixed_part(&about) != fixed_part(&version.about) {
                    return Err(Decision::Locked);
                }
                Some(Version { about, ..version.clone() })
            }
            // A delete marker has no value to protect.
            VersionEdit::Retain { .. } | VersionEdit::Hold { .. } if self.entry(*dot).is_marker => {
                return Err(Decision::NoSuchVersion);
            }
            &VersionEdit::Retain { retention, bypass } => {
                if !may_retain(lock, retention, bypass, passed_ms) {
                    return Err(Decision::Locked);
                }
                Some(locked(version, Lock { retention, ..lock }))
            }
            &VersionEdit::Hold { hold } => Some(locked(version, Lock { hold, ..lock })),
        };
        Ok((*dot, edited))
    }
}

/// Whether the retention of a lock may be replaced by `wanted`.
fn may_retain(lock: Lock, wanted: Option<Retention>, bypass: bool, passed_ms: u64) -> bool {
    let Some(running) = lock.running_retention(passed_ms) else { return true };
    let is_extension = wanted.is_some_and(|wanted| wanted.extends(running));
    is_extension || bypass && running.mode == RetentionMode::Governance
}

/// A version with another lock. Any lock clears its expiry.
fn locked(version: &Version, lock: Lock) -> Version {
    let expires_at_ms = version.expires_at_ms.filter(|_| lock == Lock::default());
    Version { about: version.about.clone().with_lock(lock), expires_at_ms, ..version.clone() }
}

/// The metadata that a protected version keeps.
fn fixed_part(about: &About) -> About {
    about.retagged(OBJECT_TAG_PREFIX, &[]).retagged(ACL_TAG, &[])
}
