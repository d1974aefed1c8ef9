//! Copies histories into a bucket with Object Lock. A copy extends locks, and never bypasses or shortens one.
//!
//! The target may have a protected version that the source lacks, or has in another place. That version stays, so the histories cannot
//! become equal. The target then gets every wanted version once, and the wanted value as its current one.

use kvorum_protocol::{Lock, RetentionMode, VersionEdit};

use crate::copy::planted::Planted;
use crate::copy::write::compare::Comparison;
use crate::copy::write::history::revision_of;
use crate::copy::write::value::Value;
use crate::copy::write::{KeyWrite, Put};
use crate::terminal::failure::Outcome;

/// Whether `found` protects at least as much as `wanted`, from `now_ms` on.
pub(super) fn covers(found: Lock, wanted: Lock, now_ms: u64) -> bool {
    let retains = wanted.running_retention(now_ms).is_none_or(|wanted| {
        found.retention.is_some_and(|found| {
            found.until_ms >= wanted.until_ms
                && (found.mode == wanted.mode || found.mode == RetentionMode::Compliance)
        })
    });
    retains && (found.hold || !wanted.hold)
}

impl KeyWrite<'_> {
    pub(super) fn is_protected(&self, value: &Value) -> bool {
        value.about.lock().protects(self.target.range.client.time_ms())
    }

    /// Takes the newest of the `found` versions that is a copy of `wanted`. It need not be the null version, which another may be.
    async fn take_copy<'v>(
        &self,
        wanted: &Value,
        found: &mut Vec<&'v Value>,
    ) -> Outcome<Option<&'v Value>> {
        let comparison = Comparison { roles: false, ..self.comparison() };
        for (index, there) in found.iter().enumerate() {
            if there.is_marker == wanted.is_marker
                && comparison.holds(wanted, there).await.map_err(|it| self.unread(it))?
            {
                return Ok(Some(found.remove(index)));
            }
        }
        Ok(None)
    }

    /// Both lists have the newest version first. Returns false if it has stopped at a lost version.
    pub(super) async fn write_around_protected(
        &mut self,
        wanted: &[&Value],
        found: &[Value],
    ) -> Outcome<bool> {
        self.keeps_protected = true;
        let mut others = Vec::from_iter(found);
        let mut appends = Vec::new();
        let mut newest_copy = None;
        for (age, version) in wanted.iter().enumerate() {
            let Some(copy) = self.take_copy(version, &mut others).await? else {
                appends.insert(0, *version);
                continue;
            };
            if copy.about.tags() != version.about.tags() {
                let tags = version.about.tags().to_vec();
                self.edit(revision_of(copy), VersionEdit::Retag { prefix: String::new(), tags })
                    .await?;
            }
            newest_copy = newest_copy.or((age == 0).then_some(copy));
        }
        let mut removals = Vec::new();
        for other in others {
            if !self.is_protected(other) && !self.may_be_last_copy(other).await? {
                removals.push(other);
            }
        }
        let top = found.iter().find(|there| removals.iter().all(|it| it.dot != there.dot));
        let is_on_top =
            |copy: &&Value| appends.is_empty() && top.is_some_and(|top| top.dot == copy.dot);
        if let Some(copy) =
            newest_copy.filter(|copy| !is_on_top(copy) || Planted::ProtectedAddedAgain.is_armed())
        {
            appends.push(wanted[0]);
            removals.extend(Some(copy).filter(|copy| !self.is_protected(copy)));
        }
        if wanted.is_empty() {
            // A delete marker hides the protected versions of a key that the source lacks.
            match found.first().filter(|newest| newest.is_marker) {
                Some(marker) => removals.retain(|it| it.dot != marker.dot),
                None => self.add_marker().await?,
            }
        }
        let keeps_null = found.iter().any(|it| it.is_null && self.is_protected(it));
        for version in appends {
            match self
                .put(version, None, |put| {
                    put.version(version.is_null && !keeps_null, version.is_marker)
                })
                .await?
            {
                Put::Stored(_) | Put::Expired => {}
                Put::Lost => return Ok(false),
                Put::Overtaken => return Err(self.contended()),
                Put::NoRoom(failure) => return Err(failure),
            }
        }
        // The newest goes last, so that no older value becomes current meanwhile.
        for there in removals.into_iter().rev() {
            self.edit(revision_of(there), VersionEdit::Remove).await?;
        }
        Ok(true)
    }

    async fn add_marker(&mut self) -> Outcome<()> {
        self.bucket
            .delete(self.key.to_bytes())
            .send()
            .await
            .map_err(|error| self.failed(&error))?;
        self.has_written = true;
        Ok(())
    }

    /// Gives the target's copies the holds and the later dates that the source's versions have got since they were copied.
    pub(super) async fn extend_locks(&mut self, wanted: &[Value]) -> Outcome<()> {
        if !wanted.iter().any(|it| self.is_protected(it)) || Planted::ExtensionNotCopied.is_armed()
        {
            return Ok(());
        }
        let found =
            self.target.found(self.key, &self.target.range.read_one(self.key).await?.versions);
        let mut others = Vec::from_iter(&found);
        let now_ms = self.target.range.client.time_ms();
        for version in wanted {
            let Some(copy) = self.take_copy(version, &mut others).await? else { continue };
            let (held, lock) = (copy.about.lock(), version.about.lock());
            if lock.hold && !held.hold {
                self.edit(revision_of(copy), VersionEdit::Hold { hold: true }).await?;
            }
            let is_covered = covers(held, Lock { hold: false, ..lock }, now_ms);
            let Some(mut wanted) = lock.retention.filter(|_| !is_covered) else { continue };
            // Only a bypass could change the mode, so the copy just gets the date. The nodes refuse the opposite change.
            if let Some(running) = held.running_retention(now_ms)
                && (running.mode, wanted.mode)
                    == (RetentionMode::Governance, RetentionMode::Compliance)
            {
                self.keeps_protected = true;
                if running.until_ms >= wanted.until_ms {
                    continue;
                }
                wanted.mode = running.mode;
            }
            self.edit(
                revision_of(copy),
                VersionEdit::Retain { retention: Some(wanted), bypass: false },
            )
            .await?;
        }
        Ok(())
    }
}
