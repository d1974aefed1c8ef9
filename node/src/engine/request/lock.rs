//! Validates the locks in requests, and gives new versions their bucket's default retention. The key's record enforces them.
//!
//! A retention depends on the time, so only a node that knows enough clocks coordinates such a write (`consensus.rs`).

use kvorum_protocol::message::{ArgumentKind, BucketSettings, RequestError};
use kvorum_protocol::{About, Context, Lock, Replaces, Retention, VersionEdit};

use crate::engine::planted::Planted;
use crate::engine::request::route::RequestContext;

impl RequestContext<'_> {
    /// The metadata of a new value, with the lock that it gets.
    pub(super) fn locked(
        &self,
        settings: &BucketSettings,
        about: About,
        (replaces, expires_at_ms): (&Replaces<Context>, Option<u64>),
    ) -> Result<About, RequestError> {
        let mut lock = about.lock();
        // A restore or a mirror gives a version exactly the lock of its original.
        let (is_copy, is_marker) = match *replaces {
            Replaces::Version { is_marker, .. } | Replaces::OldVersion { is_marker, .. } => {
                (true, is_marker)
            }
            _ => (false, false),
        };
        let Some(setting) = settings.lock.filter(|_| !is_marker) else {
            return match about.lock {
                Some(_) => Err(invalid(ArgumentKind::NoObjectLock)),
                None => Ok(about),
            };
        };
        self.check_retention(lock.retention)?;
        if lock.retention.is_none() && !is_copy {
            let start_ms = match Planted::RetentionStartsAtWriteTime.is_armed(self.planted) {
                true => about.written_ms.unwrap_or(0),
                false => self.clocks.written_ms(self.now),
            };
            lock.retention = setting.default_retention.map(|it| it.starting_at(start_ms));
        }
        if lock != Lock::default()
            && expires_at_ms.is_some()
            && !Planted::LockedVersionExpires.is_armed(self.planted)
        {
            return Err(invalid(ArgumentKind::LockedExpiry));
        }
        Ok(about.with_lock(lock))
    }

    pub(super) fn check_lock_edit(
        &self,
        settings: &BucketSettings,
        edit: &VersionEdit,
    ) -> Result<(), RequestError> {
        if edit.sets_lock() && settings.lock.is_none() {
            return Err(invalid(ArgumentKind::NoObjectLock));
        }
        match edit {
            VersionEdit::Retain { retention, .. } => self.check_retention(*retention),
            _ => Ok(()),
        }
    }

    /// A node that is unsure of the time leaves this check to the coordinator.
    fn check_retention(&self, retention: Option<Retention>) -> Result<(), RequestError> {
        let Some(Retention { mode, until_ms }) = retention else { return Ok(()) };
        let latest_ms = self.clocks.written_ms(self.now).saturating_add(mode.longest_ms());
        match until_ms > latest_ms && self.clocks.is_settled() {
            true => Err(invalid(ArgumentKind::Retention)),
            false => Ok(()),
        }
    }
}

fn invalid(argument: ArgumentKind) -> RequestError {
    RequestError::InvalidArgument { argument }
}
