//! Makes the versions of a key in a bucket with versioning equal to those of the source.
//!
//! A version can only be added as the newest. So the oldest wanted versions stay as far as the target has them in order, and the rest is
//! appended. Only then are the other versions removed. If the target lacks an old version, readers briefly see it as the current one.

use kvorum_protocol::{RequestError, VersionEdit};

use crate::copy::write::compare::{Comparison, Metadata};
use crate::copy::write::value::Value;
use crate::copy::write::{Done, Existing, KeyWrite, Put};
use crate::terminal::failure::Outcome;

/// The steps that make a history equal. Each list has the oldest version first.
struct Plan<'v> {
    /// Versions of the target, each with the wanted one whose tags it gets.
    retags: Vec<(&'v Value, &'v Value)>,
    appends: Vec<&'v Value>,
    removals: Vec<&'v Value>,
}

impl KeyWrite<'_> {
    /// `wanted` has the newest version first.
    pub(super) async fn write_history(&mut self, wanted: &[Value]) -> Outcome<Done> {
        // Each round but the last finds a version that the source has lost.
        loop {
            let is_lost = |value: &&Value| value.dot.is_some_and(|dot| self.lost.contains(&dot));
            let (lost, intact): (Vec<&Value>, Vec<&Value>) = wanted.iter().partition(is_lost);
            if intact.is_empty() && !lost.is_empty() {
                // The target's older values are better than none.
                return Ok(self.done());
            }
            let found =
                self.target.found(self.key, &self.target.range.read_one(self.key).await?.versions);
            let plan = self.plan(intact, &found, lost.iter().any(|it| it.is_null)).await?;
            let changes_existing = !plan.retags.is_empty() || !plan.removals.is_empty();
            if self.policy().existing != Existing::Replace && !wanted.is_empty() {
                let has_value = found.first().is_some_and(|it| !it.is_marker);
                let deletes = has_value && plan.appends.last().is_some_and(|it| it.is_marker);
                if changes_existing && !has_value && !wanted[0].is_marker {
                    return self.undelete(&wanted[0]).await;
                }
                if changes_existing || deletes {
                    return Ok(Done::Kept);
                }
            }
            if self.apply(plan).await? {
                return Ok(self.done());
            }
        }
    }

    /// Gives a deleted key its value back, as a new version that replaces no other.
    async fn undelete(&mut self, current: &Value) -> Outcome<Done> {
        match self.put(current, None, |put| put.version(false, false)).await? {
            Put::Stored(_) | Put::Lost => Ok(self.done()),
            Put::Expired => Ok(Done::Expired),
            Put::Overtaken => Ok(Done::Kept),
            Put::NoRoom(failure) => Err(failure),
        }
    }

    fn comparison(&self) -> Comparison {
        let verifies = self.doubts.target_may_be_damaged;
        Comparison { metadata: Metadata::ContentType, roles: true, verifies, ..Comparison::EXACT }
    }

    /// If the source's null version is lost, the target keeps the one that it has replaced.
    async fn plan<'v>(
        &self,
        mut wanted: Vec<&'v Value>,
        found: &'v [Value],
        is_null_lost: bool,
    ) -> Outcome<Plan<'v>> {
        let (mut retags, mut removals) = (Vec::new(), Vec::new());
        for there in found.iter().rev() {
            let is_next = match wanted.last() {
                Some(oldest) => {
                    self.comparison().holds(oldest, there).await.map_err(|it| self.unread(it))?
                }
                None => false,
            };
            if let Some(oldest) = wanted.pop_if(|_| is_next) {
                retags
                    .extend((oldest.about.tags() != there.about.tags()).then_some((there, oldest)));
            } else if !(is_null_lost && there.is_null || self.is_spared(there, &wanted).await?) {
                removals.push(there);
            }
        }
        wanted.reverse();
        Ok(Plan { retags, appends: wanted, removals })
    }

    /// Whether a version stays although the source lacks it.
    async fn is_spared(&self, there: &Value, wanted: &[&Value]) -> Outcome<bool> {
        if !self.may_be_last_copy(there).await? {
            return Ok(false);
        }
        for value in wanted {
            if self.comparison().holds(value, there).await.map_err(|it| self.unread(it))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns false if it has stopped at a lost version.
    async fn apply(&mut self, Plan { retags, appends, mut removals }: Plan<'_>) -> Outcome<bool> {
        for (there, wanted) in retags {
            self.edit(
                there,
                VersionEdit::Retag { prefix: String::new(), tags: wanted.about.tags().to_vec() },
            )
            .await?;
        }
        for version in appends {
            let index =
                self.comparison().find(version, &removals).await.map_err(|it| self.unread(it))?;
            if !self.append(version, index.map(|index| removals[index]), &mut removals).await? {
                return Ok(false);
            }
        }
        // The newest goes last, so that no older value becomes current meanwhile.
        for there in removals {
            self.edit(there, VersionEdit::Remove).await?;
        }
        Ok(true)
    }

    /// Adds a version as the newest. Only if the key is full does one of the `removals` come first. Returns false if the version is lost.
    async fn append(
        &mut self,
        version: &Value,
        copy: Option<&Value>,
        removals: &mut Vec<&Value>,
    ) -> Outcome<bool> {
        loop {
            let put = self.put(version, copy, |put| {
                let put = put.version(version.is_null, version.is_marker);
                // A node accepts a value that has just expired only in a retry. It then expires there as it did in the source.
                if version.expires_at_ms.is_some() { put.retry() } else { put }
            });
            let failure = match put.await? {
                Put::Stored(_) | Put::Expired => return Ok(true),
                Put::Lost => return Ok(false),
                Put::Overtaken => return Err(self.contended()),
                Put::NoRoom(failure) => failure,
            };
            // A large version may be the last copy, unlike a small one, which is in memory.
            let is_other = |it: &&Value| copy.is_none_or(|copy| !std::ptr::eq(*it, copy));
            let first = removals
                .iter()
                .position(|it| !it.is_large())
                .or_else(|| removals.iter().position(is_other));
            let Some(index) = first.or((!removals.is_empty()).then_some(0)) else {
                return Err(failure);
            };
            self.edit(removals.remove(index), VersionEdit::Remove).await?;
        }
    }

    async fn edit(&mut self, version: &Value, edit: VersionEdit) -> Outcome<()> {
        let revision = version.dot.expect("it was read from the target").counter;
        match self.bucket.edit_version(self.key.to_bytes(), revision, edit, None).await {
            Ok(_) => self.has_written = true,
            // A new null version has already replaced the old one.
            Err(error) if error.refusal() == Some(&RequestError::NoSuchVersion) => {}
            Err(error) => return Err(self.failed(&error)),
        }
        Ok(())
    }
}
