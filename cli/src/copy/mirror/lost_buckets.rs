//! Decides whether the source may have lost a bucket, its settings or its S3 configuration, so that the target must keep its own.

use std::collections::BTreeSet;
use std::time::Instant;

use kvorum_protocol::message::Bucket;
use kvorum_protocol::{BucketName, BucketSettings};

use crate::copy::buckets;
use crate::copy::disks::{Disks, Loss};
use crate::copy::mirror::Mirror;
use crate::copy::mirror::catalog::keeps_history;
use crate::copy::mirror::losses::LossGuard;
use crate::copy::mirror::status::Stopped;
use crate::terminal::failure::Outcome;

impl Mirror<'_> {
    /// Records which of the mirrored buckets the source has deleted, and cannot have lost. The replacement of disks after that must not
    /// stop the mirror when the name is used again. The other missing buckets are reported. `listed` are the source's buckets.
    pub(super) async fn confirm_deletions(&self, listed: &[Bucket]) -> Outcome<()> {
        let listed_at = Instant::now();
        let listed = BTreeSet::from_iter(listed.iter().map(|bucket| &bucket.name));
        let chosen = &self.options.buckets;
        for name in self.state.known_buckets()? {
            let is_chosen = chosen.is_empty() || chosen.contains(&name);
            if !is_chosen || listed.contains(&name) {
                continue;
            }
            let guard = self.settings_guard(&name)?;
            if guard.is_deleted() {
                continue;
            }
            let disks = self.nodes.source_disks_quickly(listed_at).await;
            match self.may_have_lost_catalog(&name, &guard, &disks).await {
                Ok(false) => self.forget_deleted_bucket(&name, &disks)?,
                Ok(true) if self.options.accepts_losses() => self.state.accept_absence(&name)?,
                Ok(true) | Err(_) if self.state.is_absence_accepted(&name)? => {}
                Ok(true) => {
                    self.state.note_missing(&name)?;
                    self.status.note_stopped(&name, Stopped::Missing);
                }
                // A single run has no next comparison, so it repeats this one.
                Err(failure) if self.options.once && !self.options.overwrite => {
                    return Err(failure);
                }
                // If a node has not answered, the next comparison decides.
                Err(_) => {}
            }
        }
        Ok(())
    }

    /// A bucket that the source has deleted can lose nothing more. But a loss of keys before its deletion still counts.
    fn forget_deleted_bucket(&self, name: &BucketName, disks: &Disks) -> Outcome<()> {
        let guard = LossGuard::open(self.state.disks(name)?, BucketSettings::default())?;
        match guard.loss(disks) {
            // The next comparison decides.
            Loss::Unknown => return Ok(()),
            Loss::Impossible if !guard.may_have_missed_loss(disks) => guard.set_deleted(true)?,
            Loss::Impossible | Loss::Possible => {}
        }
        self.state.forget_catalog_disks(name)
    }

    /// An S3 configuration has the default number of copies, and the catalog at least as many.
    fn settings_guard(&self, bucket: &BucketName) -> Outcome<LossGuard> {
        LossGuard::open(self.state.catalog_disks(bucket), BucketSettings::default())
    }

    /// Whether `--once --overwrite` has yet to make the target's bucket equal to the source's, whatever that has lost.
    pub(super) fn must_accept(&self, bucket: &BucketName) -> bool {
        self.options.accepts_losses() && !self.accepted.borrow().contains(bucket)
    }

    pub(super) async fn may_have_lost_settings(&self, source: &Bucket) -> Outcome<bool> {
        let guard = self.settings_guard(&source.name)?;
        if self.must_accept(&source.name) {
            guard.assume(&self.first_disks);
        }
        if guard.is_deleted() {
            return self.may_have_lost_keys(source).await;
        }
        let disks = self.nodes.source_disks(Instant::now()).await;
        self.may_have_lost_catalog(&source.name, &guard, &disks).await
    }

    /// Whether the source may have lost a write to this bucket's settings. Unknown disks count only if the target has keys to protect.
    async fn may_have_lost_catalog(
        &self,
        name: &BucketName,
        guard: &LossGuard,
        disks: &Disks,
    ) -> Outcome<bool> {
        if guard.may_have_lost_writes(disks)? {
            return Ok(true);
        }
        if !self.has_unknown_disks(name, guard, disks)? {
            return Ok(false);
        }
        let copies = buckets::remaining(&self.target, &self.options.buckets).await?;
        if copies.iter().all(|copy| copy.name != *name) {
            return Ok(false);
        }
        Ok(!Mirror::range(&self.target, name).is_empty().await?)
    }

    /// Whether a bucket was copied without a full record of its settings' disks: before or during an upgrade, or before the operator has
    /// deleted a damaged file.
    fn has_unknown_disks(
        &self,
        name: &BucketName,
        guard: &LossGuard,
        disks: &Disks,
    ) -> Outcome<bool> {
        if guard.is_assumed() || guard.is_deleted() {
            return Ok(false);
        }
        if !guard.is_new() {
            return Ok(guard.may_have_missed_loss(disks));
        }
        let keys_guard = LossGuard::open(self.state.disks(name)?, BucketSettings::default())?;
        Ok(!keys_guard.is_new() || keys_guard.may_have_missed_loss(disks))
    }

    /// Whether the `target` differs from the `source` in settings or an S3 configuration that the source may have lost.
    pub(super) async fn must_keep_settings(
        &self,
        source: &Bucket,
        target: &Bucket,
        has_other_configuration: bool,
    ) -> Outcome<bool> {
        let name = &source.name;
        if has_other_configuration
            && !self.must_accept(name)
            && self.state.is_configuration_in_doubt(name)?
        {
            return Ok(true);
        }
        let has_other_settings =
            buckets::updated(target.settings.clone(), &source.settings) != target.settings;
        if has_other_configuration || has_other_settings {
            return self.may_have_lost_settings(source).await;
        }
        if !keeps_history(source, target) {
            return Ok(false);
        }
        // This difference remains after --overwrite, so a source that is still being upgraded must not raise it again.
        let guard = self.settings_guard(name)?;
        if guard.is_new() || self.must_accept(name) {
            return self.may_have_lost_settings(source).await;
        }
        guard.may_have_lost_writes(&self.nodes.source_disks(Instant::now()).await)
    }

    /// Call this once the target's bucket has the source's settings. `disks` were read before those. A hidden S3 configuration may still
    /// differ, so a possible loss is remembered for it.
    pub(super) fn note_equal_settings(
        &self,
        name: &BucketName,
        disks: &Disks,
        is_configuration_hidden: bool,
    ) -> Outcome<()> {
        let guard = self.settings_guard(name)?;
        if !is_configuration_hidden {
            self.state.set_configuration_in_doubt(name, false)?;
        } else if guard.loss(disks) == Loss::Possible
            || self.has_unknown_disks(name, &guard, disks)?
        {
            self.state.set_configuration_in_doubt(name, true)?;
        }
        guard.observe(disks)?;
        guard.end_comparison(disks, false)?;
        if guard.may_have_missed_loss(disks) {
            guard.rule_out_missed_loss(disks)?;
        }
        Ok(())
    }

    /// Whether the target has keys that the source's bucket, or an earlier one of its name, may have lost. Keys may have fewer copies than
    /// their bucket's settings have.
    pub(super) async fn may_have_lost_keys(&self, source: &Bucket) -> Outcome<bool> {
        let name = &source.name;
        if Mirror::range(&self.target, name).is_empty().await? {
            return Ok(false);
        }
        let disks = self.nodes.source_disks(Instant::now()).await;
        let guard = LossGuard::open(self.state.disks(name)?, source.settings.clone())?;
        if guard.is_deleted() {
            return Ok(false);
        }
        if self.must_accept(name) {
            guard.assume(&self.first_disks);
        }
        Ok(guard.may_have_missed_loss(&disks) || guard.may_have_lost_writes(&disks)?)
    }
}
