//! Copies the source's buckets with their settings, and keeps a task running for the keys of each.
//!
//! A task uses one generation of the source's bucket and one of the target's. When the source's is created again, so is the target's. New
//! keys thus never fall under the old ACL or versioning, nor old keys under the new ones. With `--overwrite`, the target's bucket is
//! changed in place where that is possible: the source's may have been restored from it, and it may have the only other copy of every key.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{join, join_all};
use kvorum_client::{Client, pinned_names};
use kvorum_protocol::message::Bucket;
use kvorum_protocol::{BucketName, BucketSettings, Versioning};
use tokio::task::JoinSet;

use crate::copy::buckets::{ComparedConfigurations, pinned_name};
use crate::copy::disks::{Disks, Loss};
use crate::copy::mirror::bucket::BucketMirror;
use crate::copy::mirror::configuration::TargetConfiguration;
use crate::copy::mirror::status::Stopped;
use crate::copy::mirror::{Mirror, TEMPORARY};
use crate::copy::scan::KeyRange;
use crate::copy::{GUARDED_DELETES, buckets, export};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// The task that copies the keys of a bucket.
pub(super) struct Task {
    /// The settings of source and target that it was started for.
    settings: [BucketSettings; 2],
    bucket: Arc<BucketMirror>,
    /// An S3 configuration that is set once the target has the changes up to this time.
    next_configuration: Option<(Bytes, u64)>,
    /// Dropping it ends the task.
    _running: JoinSet<()>,
}

impl Task {
    pub(super) fn repeat_scan(&self) {
        self.bucket.repeat_scan();
    }

    /// Remembers when this configuration was first wanted. Returns it once the target has the changes from before that time.
    fn postpone(&mut self, wanted: Option<Bytes>) -> Option<Bytes> {
        let changes = &self.bucket.changes;
        let earlier = self.next_configuration.take();
        let wanted = wanted?;
        let since_ms = match earlier {
            Some((configuration, since_ms)) if configuration == wanted => since_ms,
            _ => changes.now_ms(),
        };
        self.next_configuration = Some((wanted.clone(), since_ms));
        (changes.queue().complete_ms() > since_ms).then_some(wanted)
    }
}

/// The target's bucket of a name.
enum InTarget {
    Nothing,
    Copy(Bucket),
    /// The copy of an earlier bucket of that name.
    Outdated(Bucket),
    /// The copy of a bucket that the source may have lost, and has created again with another merge rule.
    OfLostBucket,
}

/// The target's bucket after [`Mirror::copy_bucket`]. It differs from the source's only after damage or a possible loss.
enum BucketCopy {
    /// With the S3 configuration that must wait for the keys, if any.
    Equal(Bucket, Option<Bytes>),
    OtherSettings(Bucket),
    Outdated,
    /// An S3 configuration is corrupt. Further keys might be published or expired under the target's, so none is copied.
    UnknownConfiguration,
}

/// A bucket's rule is fixed, and its versioning is never turned off.
fn can_become(found: &BucketSettings, wanted: &BucketSettings) -> bool {
    let updated = buckets::updated(found.clone(), wanted);
    updated.rule == wanted.rule && updated.versioning() == wanted.versioning()
}

/// Whether only the target's bucket has versioning, which cannot be turned off.
pub(super) fn keeps_history(source: &Bucket, target: &Bucket) -> bool {
    source.settings.versioning() == Versioning::Off
        && target.settings.versioning() != Versioning::Off
}

/// Runs a step on buckets that have just been read. If one of them is gone by now, that is a conflict, and the next comparison decides.
async fn unless_deleted<T>(step: impl Future<Output = Outcome<T>>) -> Outcome<T> {
    step.await.map_err(|failure| match failure.code() {
        ExitCode::NotFound => Failure::new(ExitCode::Conflict, failure.message()),
        _ => failure,
    })
}

impl Mirror<'_> {
    pub(super) fn range(client: &Client, bucket: &BucketName) -> KeyRange {
        // A key that fails is queued again, so it needs no retries of its own.
        KeyRange {
            client: client.clone(),
            bucket: bucket.clone(),
            prefix: Default::default(),
            patience: Duration::ZERO,
        }
    }

    /// Creates and changes the target's buckets, and keeps a task running for each. It checks all buckets before it changes any.
    pub(super) async fn copy_buckets(&self) -> Outcome<()> {
        let began = Instant::now();
        let (disks, target_disks) =
            join(self.read_source_disks(began), self.nodes.target_disks_quickly(began)).await;
        let wanted = self.chosen_buckets().await?;
        if let Some(state) = wanted.iter().find(|it| export::is_s3_state(it)) {
            return Err(buckets::refusal_of_s3_state(state));
        }
        let pinned = pinned_names(&wanted);
        let checks = wanted.iter().zip(&pinned).map(|(it, pinned)| self.check_bucket(it, pinned));
        let found = join_all(checks.map(unless_deleted)).await;
        for (source, checked) in wanted.iter().zip(&found) {
            let Err(failure) = checked else { continue };
            // A bucket that has never passed the check may be the one to show that source and target are swapped.
            // A running mirror still ends the ACLs and rules of the other buckets before it stops.
            let may_wait = TEMPORARY.contains(&failure.code()) || !self.tasks.borrow().is_empty();
            let may_be_left_out = may_wait && self.state.knows(&source.name);
            if !may_be_left_out {
                return Err(failure.clone());
            }
        }
        self.state.save_members([&self.source, &self.target])?;
        let is_gone = |name: &BucketName, _: &mut Task| wanted.iter().all(|it| it.name != *name);
        for (name, _) in self.tasks.borrow_mut().extract_if(.., is_gone) {
            self.status.remove(&name);
            self.configurations.borrow_mut().remove(&name);
        }
        // The task of an earlier bucket of the same name could only fail, and would hide why its successor has not started.
        let current = BTreeSet::from_iter(&pinned);
        let is_earlier =
            |_: &BucketName, task: &mut Task| !current.contains(&task.bucket.source.bucket);
        for (name, _) in self.tasks.borrow_mut().extract_if(.., is_earlier) {
            self.status.await_successor(&name);
        }
        self.confirm_deletions(&wanted).await?;
        let mut outcome = Ok(());
        let mut refusal = Ok(());
        for ((source, pinned), found) in wanted.iter().zip(&pinned).zip(found) {
            let followed = match found {
                Ok(found) => {
                    unless_deleted(self.follow_bucket(source, pinned, found, &disks)).await
                }
                Err(failure) => Err(failure),
            };
            match followed {
                // One bucket's failure must not hold up the others.
                Err(failure) if TEMPORARY.contains(&failure.code()) => outcome = Err(failure),
                followed => refusal = refusal.and(followed),
            }
        }
        refusal?;
        for task in self.tasks.borrow().values() {
            task.bucket.observe_disks(&disks, &target_disks)?;
        }
        outcome?;
        self.has_compared_buckets.set(true);
        self.status.note_buckets(began);
        Ok(())
    }

    /// `--overwrite` first waits for slow nodes, because a disk that it has not seen at its start counts as replaced.
    async fn read_source_disks(&self, since: Instant) -> Disks {
        if self.options.overwrite && self.tasks.borrow().is_empty() {
            self.nodes.source_disks(since).await
        } else {
            self.nodes.source_disks_quickly(since).await
        }
    }

    /// Copies one bucket's settings, and starts or stops the task for its keys.
    async fn follow_bucket(
        &self,
        source: &Bucket,
        pinned: &BucketName,
        found: InTarget,
        disks: &Disks,
    ) -> Outcome<()> {
        let has_scanned = |task: &Task| !task.bucket.guard.is_assumed();
        if self.must_accept(&source.name)
            && self.tasks.borrow().get(&source.name).is_some_and(has_scanned)
        {
            self.accepted.borrow_mut().insert(source.name.detached());
        }
        match self.copy_bucket(source, pinned, found, disks).await? {
            BucketCopy::Equal(target, configuration) => {
                self.start_bucket(source, pinned, target.clone(), None, disks)?;
                self.finish_configuration(&target, configuration).await?;
            }
            BucketCopy::OtherSettings(target) => {
                self.start_bucket(source, pinned, target, Some(Stopped::OtherSettings), disks)?;
            }
            BucketCopy::Outdated => {
                self.tasks.borrow_mut().remove(&source.name);
                self.status.note_stopped(&source.name, Stopped::Recreated);
            }
            BucketCopy::UnknownConfiguration => {
                self.tasks.borrow_mut().remove(&source.name);
                self.status.note_corrupt_configuration(&source.name);
            }
        }
        Ok(())
    }

    /// Makes the target's bucket like the source's, unless the source may have lost its settings. `disks` were read before the buckets.
    async fn copy_bucket(
        &self,
        source: &Bucket,
        pinned: &BucketName,
        found: InTarget,
        disks: &Disks,
    ) -> Outcome<BucketCopy> {
        let may_have_keys = matches!(found, InTarget::Copy(_));
        let mut target = match found {
            InTarget::Copy(found) => found,
            InTarget::Nothing => {
                self.warn_of_new_bucket(&source.name);
                self.create_bucket(source).await?
            }
            InTarget::OfLostBucket => return Ok(BucketCopy::Outdated),
            InTarget::Outdated(outdated) => {
                if self.may_have_lost_settings(source).await?
                    || self.may_have_lost_keys(source).await?
                {
                    return Ok(BucketCopy::Outdated);
                }
                self.tasks.borrow_mut().remove(&source.name);
                buckets::delete(&self.target, pinned_name(&outdated)).await?;
                self.create_bucket(source).await?
            }
        };
        // An earlier bucket's copy counts as this one's only once it has lost that bucket's ACL and lifecycle rules.
        let is_reused = may_have_keys && self.state.is_replaced(pinned)?;
        if !is_reused {
            self.state.save_generations(pinned, &pinned_name(&target))?;
        }
        let configuration =
            buckets::compare_s3_configurations((&self.source, source), (&self.target, &target));
        let compared = match configuration.await {
            Err(failure) if failure.code() == ExitCode::Damaged => {
                return Ok(BucketCopy::UnknownConfiguration);
            }
            compared => compared?,
        };
        let ComparedConfigurations { stored, wanted: configuration, is_hidden } = compared;
        self.observe_configuration(&target, stored.clone());
        if self.must_keep_settings(source, &target, configuration.is_some()).await? {
            return Ok(BucketCopy::OtherSettings(target));
        }
        buckets::update(&self.target, &mut target, &source.settings).await?;
        let mut postponed = None;
        match configuration {
            Some(wanted) if may_have_keys => {
                let interim =
                    buckets::begin_s3_configuration(&self.target, &target, &stored, &wanted)
                        .await?;
                postponed = (interim != wanted).then_some(wanted);
                self.observe_configuration(&target, interim);
            }
            Some(wanted) => self.extend_configuration(&target, wanted).await?,
            None => {}
        }
        if is_reused {
            self.state.save_generations(pinned, &pinned_name(&target))?;
        }
        self.note_equal_settings(&source.name, disks, is_hidden)?;
        Ok(BucketCopy::Equal(target, postponed))
    }

    pub(super) fn configuration_of(&self, bucket: &BucketName) -> Arc<TargetConfiguration> {
        self.configurations.borrow_mut().entry(bucket.detached()).or_default().clone()
    }

    /// Starts a scan if rules have ended. Under them, the target's gateways may have deleted keys that the source still has.
    fn observe_configuration(&self, target: &Bucket, stored: Bytes) {
        if self.configuration_of(&target.name).observe(stored)
            && let Some(task) = self.tasks.borrow().get(&target.name)
        {
            task.repeat_scan();
        }
    }

    /// Sets a configuration that ends no ACL or rules. It is recorded first, because a write that fails may still be applied.
    async fn extend_configuration(&self, target: &Bucket, wanted: Bytes) -> Outcome<()> {
        self.observe_configuration(target, wanted.clone());
        buckets::set_s3_configuration(&self.target, target, wanted).await
    }

    /// Sets a postponed S3 configuration once the changes that preceded it are copied.
    async fn finish_configuration(&self, target: &Bucket, wanted: Option<Bytes>) -> Outcome<()> {
        let name = &target.name;
        // Keys that the target keeps after a possible loss must not come under the new rules.
        let wanted = wanted.filter(|_| !self.status.keeps_keys(name));
        let due = self.tasks.borrow_mut().get_mut(name).and_then(|task| task.postpone(wanted));
        let Some(configuration) = due else { return Ok(()) };
        self.extend_configuration(target, configuration).await?;
        if let Some(task) = self.tasks.borrow_mut().get_mut(name) {
            task.next_configuration = None;
        }
        Ok(())
    }

    /// Whether a further [`Mirror::copy_buckets`] has an S3 configuration to set.
    pub(super) fn has_postponed_configuration(&self) -> bool {
        self.tasks.borrow().values().any(|task| task.next_configuration.is_some())
    }

    pub(super) fn is_repeating_scan(&self) -> bool {
        self.tasks.borrow().values().any(|task| task.bucket.is_repeating_scan())
    }

    /// Why the target may lack keys that were copied to it. The mirror asks this last, before it reports a complete copy.
    pub(super) async fn doubt_about_target(&self) -> Option<String> {
        let losses = |disks: Disks| {
            Vec::from_iter(self.tasks.borrow().values().map(|it| it.bucket.unscanned_loss(&disks)))
        };
        self.nodes.refresh_target_topology().await;
        let mut found = losses(self.nodes.target_disks_quickly(Instant::now()).await);
        if found.contains(&Loss::Unknown) && self.nodes.has_target_node_fallen_silent().await {
            found = losses(self.nodes.target_disks(Instant::now()).await);
        }
        if found.contains(&Loss::Possible) {
            Some(
                "the target may have lost writes with its disks, and is not compared again yet"
                    .into(),
            )
        } else if found.contains(&Loss::Unknown) && self.nodes.has_target_node_fallen_silent().await
        {
            Some(
                "nodes of the target have stopped answering, and may have lost writes with their disks"
                    .into(),
            )
        } else {
            None
        }
    }

    /// After a fail-back, the first mirror would take over a bucket that only its target uses.
    fn warn_of_new_bucket(&self, name: &BucketName) {
        if self.options.overwrite && !self.options.once && self.options.buckets.is_empty() {
            self.status.remarks.warn(&format!(
                "the target has no bucket {name}, so the mirror creates it. If it stays in use in the source, delete it in the target \
                 afterwards, or a mirror in the other direction undoes its later writes."
            ));
        }
    }

    async fn create_bucket(&self, source: &Bucket) -> Outcome<Bucket> {
        self.state.forget_disks(&source.name)?;
        buckets::create(&self.target, source).await
    }

    /// An unknown name is a mistake, unless that bucket was mirrored before. Its deletion must not stop the others.
    async fn chosen_buckets(&self) -> Outcome<Vec<Bucket>> {
        let remaining = buckets::remaining(&self.source, &self.options.buckets).await?;
        let is_known = |name: &BucketName| {
            self.state.knows(name) || remaining.iter().any(|it| it.name == *name)
        };
        let may_continue = !remaining.is_empty() || !self.tasks.borrow().is_empty();
        match may_continue && self.options.buckets.iter().all(is_known) {
            true => Ok(remaining),
            false => export::chosen(&self.source, &self.options.buckets).await,
        }
    }

    async fn check_bucket(&self, wanted: &Bucket, pinned: &BucketName) -> Outcome<InTarget> {
        let is_replaced = self.state.is_replaced(pinned)?;
        let Some(found) = buckets::show(&self.target, &wanted.name).await? else {
            return Ok(InTarget::Nothing);
        };
        if !self.options.overwrite && self.state.precedes_copy(&pinned_name(&found))? {
            return self.check_outdated(found).await;
        }
        if !is_replaced && let Err(failure) = buckets::check_rule(&found, wanted) {
            // A loss of disks also resets the generation.
            let is_copy = self.state.is_copy(&pinned_name(&found))?;
            if self.may_have_lost_settings(wanted).await?
                || is_copy && self.may_have_lost_keys(wanted).await?
            {
                return Ok(InTarget::OfLostBucket);
            }
            if is_copy && self.must_accept(&wanted.name) {
                return Ok(InTarget::Outdated(found));
            }
            return Err(failure);
        }
        if !self.options.overwrite
            && !self.state.is_copy(&pinned_name(&found))?
            && !Mirror::range(&self.target, &wanted.name).is_empty().await?
        {
            let what = format!(
                "the target's bucket {} has keys, and {} has no record of mirroring to it",
                wanted.name,
                self.options.state.display()
            );
            return Err(Failure::new(ExitCode::Refused, what).advise("Check that source and target are not swapped. --overwrite replaces and deletes the target's keys."));
        }
        if !is_replaced {
            return Ok(InTarget::Copy(found));
        }
        if self.options.overwrite && can_become(&found.settings, &wanted.settings) {
            self.check_replaces_configuration(wanted, &found).await?;
            return Ok(InTarget::Copy(found));
        }
        self.check_outdated(found).await
    }

    /// Refuses to reuse the copy of an earlier bucket if the new keys might stay under that bucket's ACL and lifecycle rules.
    async fn check_replaces_configuration(&self, wanted: &Bucket, found: &Bucket) -> Outcome<()> {
        let is_replaced = match buckets::s3_configuration(&self.target, found).await? {
            None => false,
            Some(old) if old.is_empty() => true,
            Some(_) => buckets::s3_configuration(&self.source, wanted).await?.is_some(),
        };
        if is_replaced {
            return Ok(());
        }
        let name = &found.name;
        let what = format!(
            "the source's bucket {name} was created again, and the mirror may not replace the old one's S3 configuration in the target"
        );
        Err(Failure::new(ExitCode::Refused, what)
            .advise("Run it once with tokens that cover the bucket s3_state. Or delete the target's bucket, if you do not need its keys."))
    }

    /// Applies a scan's guard to the copy of a bucket that the source has deleted and created again.
    async fn check_outdated(&self, outdated: Bucket) -> Outcome<InTarget> {
        let name = &outdated.name;
        if self.options.overwrite {
            return Ok(InTarget::Outdated(outdated));
        }
        let keys = Mirror::range(&self.target, name).count_up_to(GUARDED_DELETES).await?;
        let source = Mirror::range(&self.source, name);
        if keys == GUARDED_DELETES || (keys > 0 && source.cluster_looks_empty().await) {
            let what = format!(
                "the source's bucket {name} was deleted and created again, and the target still has keys of the old one, so the mirror stopped instead of deleting them"
            );
            return Err(Failure::new(ExitCode::Refused, what).advise(format!("If the source has lost data, the target still has it. If the deletion is intended, run the mirror with --once --overwrite --bucket {name}.")));
        }
        Ok(InTarget::Outdated(outdated))
    }

    /// Starts the task for a bucket, unless the running one fits. The task of a `stopped` bucket only compares.
    fn start_bucket(
        &self,
        source: &Bucket,
        pinned: &BucketName,
        target: Bucket,
        stopped: Option<Stopped>,
        disks: &Disks,
    ) -> Outcome<()> {
        let ranges = [
            Mirror::range(&self.source, pinned),
            Mirror::range(&self.target, &pinned_name(&target)),
        ];
        let mut tasks = self.tasks.borrow_mut();
        let keeps_history = keeps_history(source, &target);
        let settings = [source.settings.clone(), target.settings];
        let only_compares = stopped.is_some();
        let fits =
            |task: &Task| task.settings == settings && task.bucket.only_compares == only_compares;
        if !tasks.get(&source.name).is_some_and(fits) {
            if keeps_history && !only_compares {
                self.status.remarks.warn(&format!(
                    "the target's bucket {} keeps its versioning and its old versions, which the source's lacks. To drop them, delete it there.",
                    source.name
                ));
            }
            let bucket = BucketMirror::new(ranges, settings.each_ref(), only_compares, self)?;
            if self.must_accept(&source.name) {
                bucket.guard.assume(&self.first_disks);
            } else if self.options.overwrite {
                // A bucket that the source creates later is accepted as it is then.
                let is_later = self.has_compared_buckets.get();
                bucket.guard.assume_if_new(if is_later { disks } else { &self.first_disks })?;
            }
            bucket.guard.set_deleted(false)?;
            bucket.suspect_earlier_loss(disks)?;
            if let Some(stopped) = stopped {
                self.status.note_stopped(&source.name, stopped);
            }
            let bucket = Arc::new(bucket);
            let run = bucket.clone().run();
            let stop = self.stop.clone();
            let task = async move {
                // The receiver is gone if the mirror is ending already.
                let _ = stop.send(run.await).await;
            };
            let task = Task {
                settings,
                bucket,
                next_configuration: None,
                _running: JoinSet::from_iter([task]),
            };
            tasks.insert(source.name.clone(), task);
        }
        Ok(())
    }
}
