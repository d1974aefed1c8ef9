//! Refuses the backup of a cluster that has lost its data, and warns if the cluster may have lost writes.
//!
//! A backup counts the [`Survivors`] of the previous one while it runs. Those counts are estimates, because it reads neither the
//! unchanged keys nor the previous values. If they or the disks suggest a loss, the [`LossCheck`] reads both and counts exactly.

use std::time::Duration;

use bytes::Bytes;
use kvorum_client::Client;
use kvorum_protocol::message::{Bucket, KeyVersions};
use kvorum_protocol::{Key, Versioning};

use crate::copy::backup::chain::{Chain, Manifest, SavedBucket};
use crate::copy::disks::{Copies, Disks, Loss, OwnerDisks, current_statuses};
use crate::copy::planted::Planted;
use crate::copy::scan::{
    ABSENT, BATCH_KEYS, KeyRange, expires_soon, has_value, is_lasting, may_be_only_markers,
};
use crate::copy::write::target::drop_expired;
use crate::copy::write_times::WriteTimes;
use crate::copy::{GUARDED_DELETES, export, is_same_cluster};
use crate::terminal::encoding::{for_this_cluster, quoted};
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::{Output, units};

/// A key that is rewritten with a shorter time to live than this may be a lock.
const LEASE_MS: u64 = 24 * 3_600_000;

/// How the keys of a new backup relate to those of the previous one.
#[derive(Clone, Copy, Default)]
pub(super) struct Survivors {
    /// The keys that have only delete markers, or that are unchanged and may have only those.
    marker_keys: u64,
    /// Those of them that the previous backup has in the same state.
    unchanged_marker_keys: u64,
    /// The other keys that the previous backup has too.
    surviving_keys: u64,
    /// The new and changed keys that expire soon.
    expiring_keys: u64,
}

impl Survivors {
    /// Counts a key that was not read, because it is listed with its previous digest. `bucket` is as the previous backup has it.
    pub(super) fn add_unchanged(&mut self, bucket: &Bucket, value_bytes: u64) {
        if may_be_only_markers(bucket, value_bytes) {
            self.marker_keys += 1;
            self.unchanged_marker_keys += 1;
        } else {
            self.surviving_keys += 1;
        }
    }

    /// Counts a key that was read, and exists. `before` is its digest in the previous backup.
    pub(super) fn add_read(
        &mut self,
        entry: &KeyVersions,
        digest: u128,
        before: u128,
        now_ms: u64,
    ) {
        if !has_value(&entry.versions) {
            self.marker_keys += 1;
            self.unchanged_marker_keys += u64::from(digest == before);
        } else if expires_soon(&entry.versions, now_ms) {
            self.expiring_keys += u64::from(digest != before);
        } else if before != ABSENT {
            self.surviving_keys += 1;
        }
    }
}

/// Judges a backup whose files are written, before its manifest is.
pub(super) struct LossCheck<'a> {
    pub(super) client: &'a Client,
    /// The chain of the previous backup. It is empty with `--no-reuse`, and after `damage`.
    pub(super) chain: &'a Chain,
    /// Why the previous backup's keys cannot be read.
    pub(super) damage: Option<&'a Failure>,
    /// All keys of the new backup.
    pub(super) keys: u64,
    pub(super) survivors: Survivors,
    pub(super) allows_new_cluster: bool,
    /// How long a node may take to report its status.
    pub(super) timeout: Duration,
    /// How long a failed read is repeated.
    pub(super) patience: Duration,
    pub(super) output: Output,
}

impl LossCheck<'_> {
    /// Whether the cluster may have lost writes since the `previous` backup, even if this one reuses nothing of it. Fails if it has lost
    /// most keys. The backup may have read from the `seen` disks, even if their nodes are down by now.
    pub(super) async fn run(&self, previous: &Manifest, seen: &OwnerDisks) -> Outcome<bool> {
        let client = self.client;
        if self.allows_new_cluster && !is_same_cluster(client, &previous.members).await {
            return Ok(self.warn_of_new_cluster(previous));
        }
        let number = previous.number;
        let mut disks = Disks::of(client, &current_statuses(client, self.timeout).await);
        disks.remember(seen);
        let copies = previous.buckets.iter().map(|it| Copies::of(&disks, &it.bucket.settings));
        let losses = Vec::from_iter(copies.map(|it| disks.loss_since(&previous.disks, it)));
        let may_be_lost = losses.contains(&Loss::Possible);
        let lacks_disks = previous.disks.is_empty() || previous.disks.is_partial();
        let follows_upgrade = lacks_disks && !disks.of_owners().is_empty();
        // The exact count reads the whole previous backup, so it is made only where it can decide.
        let needs_count = may_be_lost || follows_upgrade || self.may_lack_most_keys(previous);
        let mut values = None;
        if needs_count && !self.chain.manifests.is_empty() {
            let counted = self.count_values(previous).await?;
            self.check_missing_keys(previous.number, counted, may_be_lost)?;
            values = Some(counted);
        }
        let may_be_emptied = self.check_number_of_keys(previous)?;
        let is_unknown = losses.contains(&Loss::Unknown);
        if may_be_lost {
            // Its disks are then those of the last backup that has recorded any.
            let or_earlier =
                if previous.is_of_earlier_release() { " or an earlier one" } else { "" };
            self.output.warn(&format!(
                "enough disks or nodes have changed since backup {number}{or_earlier} to lose writes, so this backup may have older values than that one. \
                 Do not prune backup {number}{or_earlier} before you have checked the data. kv backup prune keeps it until you give --accept-loss."
            ));
        } else if is_unknown {
            // The next backup compares the disks with this one's, so it could not find the loss either.
            self.output.warn(&format!(
                "if the nodes that do not answer have new disks, the cluster may have lost writes since backup {number}. \
                 kv backup prune keeps that backup until you give --accept-loss."
            ));
        }
        if follows_upgrade && self.lacks_keys_of(previous, values).await? {
            return Ok(true);
        }
        Ok(may_be_lost || is_unknown || may_be_emptied)
    }

    /// Returns whether keys may be lost. A restore gives every value a new digest, so the keys of the `previous` backup cannot be compared.
    fn warn_of_new_cluster(&self, previous: &Manifest) -> bool {
        if previous.counts.keys == 0 {
            return false;
        }
        let (number, restore) = (previous.number, self.restore_command(previous.number));
        self.output.warn(&format!(
            "backup {number} is of an earlier cluster, so kv backup prune keeps it until you give --accept-loss. Unless you have restored it, \
             it may have the only copy of some values. {restore} adds the missing keys, \
             and --existing replace also overwrites the others."
        ));
        true
    }

    fn restore_command(&self, number: u64) -> String {
        let repository = quoted(&*self.chain.repository.name);
        for_this_cluster(&format!("kv restore {repository} --backup {number} --existing keep"))
    }

    /// For a `previous` backup that has not recorded all disks: whether any of its keys is missing or older in the cluster, which may be a
    /// loss.
    async fn lacks_keys_of(
        &self,
        previous: &Manifest,
        values: Option<PreviousValues>,
    ) -> Outcome<bool> {
        let current = export::listed(self.client).await?;
        let is_replaced = |saved: &SavedBucket| {
            !saved.chunks.is_empty() && current.iter().any(|it| is_successor(it, &saved.bucket))
        };
        let lacks_keys = match values {
            _ if previous.buckets.iter().any(is_replaced) => true,
            // It may have no entry for such a key, whose last copy is in an older backup.
            _ if previous.buckets.iter().any(|it| !it.left_out.is_empty()) => true,
            Some(values) => values.surviving + values.corrupt < values.lasting || values.older > 0,
            None => previous.counts.keys > 0,
        };
        if lacks_keys {
            let number = previous.number;
            self.output.warn(&format!(
                "backup {number} was made before all nodes were upgraded, so it cannot tell whether keys were deleted, rolled back or lost with a disk since. \
                 kv backup prune keeps it until you give --accept-loss."
            ));
        }
        Ok(lacks_keys)
    }

    /// After damage, only the number of the `previous` keys is known. Fails if most are gone, and returns whether they may be.
    fn check_number_of_keys(&self, previous: &Manifest) -> Outcome<bool> {
        let Some(damage) = self.damage else { return Ok(false) };
        let (number, before) = (previous.number, previous.counts.keys);
        let had = format!("backup {number} has {}", units::plural(before, "key"));
        if self.keys * 2 < before {
            return Err(damage.clone().advise(format!(
                "No backup was made, because the cluster may have lost keys: {had}, and the cluster has {}. If they are lost, restore an intact backup first.",
                units::count(self.keys)
            )));
        }
        let with_values = self.keys.saturating_sub(self.survivors.marker_keys);
        let may_be_emptied = with_values * 2 < before;
        if may_be_emptied {
            self.output.warn(&format!(
                "{had}, but only {} have more than delete markers now. kv backup prune keeps that backup until you give --accept-loss.",
                units::count(with_values)
            ));
        }
        Ok(may_be_emptied)
    }

    fn may_lack_most_keys(&self, previous: &Manifest) -> bool {
        let estimated = previous.counts.keys.saturating_sub(self.survivors.unchanged_marker_keys);
        self.survivors.surviving_keys * 2 < estimated
    }

    /// Refuses the backup of a cluster that has lost its data. It would become the default for a restore, and a prune would prefer it.
    fn check_missing_keys(
        &self,
        number: u64,
        values: PreviousValues,
        may_be_lost: bool,
    ) -> Outcome<()> {
        if Planted::EmptiedClusterBackedUp.is_armed() {
            return Ok(());
        }
        let Survivors { marker_keys, unchanged_marker_keys, expiring_keys, .. } = self.survivors;
        let PreviousValues {
            lasting: before, surviving, corrupt, renewed, deleted, expiring, ..
        } = values;
        let lasting_keys = self.keys.saturating_sub(marker_keys + expiring_keys + expiring);
        // Keys that were restored after this backup had passed them are not in it.
        let surviving = surviving.min(self.keys) + corrupt;
        // `keep` adds no versions beneath a delete marker that the cluster has.
        let has_deleted_keys = deleted > 0 && marker_keys > unchanged_marker_keys;
        let missing = before - surviving;
        // A queue replaces all its keys too, but has about as many new ones.
        let is_emptied =
            surviving <= renewed && before >= GUARDED_DELETES as u64 && lasting_keys * 10 <= before;
        let mut what = format!(
            "the cluster lacks {} of the {} in backup {number}",
            units::count(missing),
            units::plural(before, "key")
        );
        if may_be_lost {
            what += ", and enough disks or nodes have changed since then to lose writes";
        }
        if is_emptied || (may_be_lost && missing * 2 > before) {
            let advice = if has_deleted_keys {
                "If the cluster has lost them, kv restore --existing replace brings them back, with the old versions of deleted keys. It also overwrites newer values, so first check what the cluster still has."
            } else {
                "If the cluster has lost them, kv restore --existing keep brings them back."
            };
            return Err(Failure::new(ExitCode::Refused, format!("no backup was made: {what}"))
                .advise(advice)
                .advise("If they were deleted on purpose, continue with --full --no-reuse."));
        }
        if may_be_lost && missing > 0 {
            self.output.warn(&format!(
                "{what}. If they were not deleted, run {}.",
                self.restore_command(number)
            ));
        }
        Ok(())
    }

    async fn count_values(&self, previous: &Manifest) -> Outcome<PreviousValues> {
        let mut values = PreviousValues::default();
        let now_ms = self.client.time_ms();
        let saved_ms = began_in_cluster_time(previous, now_ms);
        for SavedBucket { bucket, .. } in &previous.buckets {
            let range = KeyRange {
                client: self.client.clone(),
                bucket: bucket.name.clone(),
                prefix: Bytes::new(),
                patience: self.patience,
            };
            let versioning = bucket.settings.versioning();
            let mut cursor = self.chain.cursor(&bucket.name, &range.prefix);
            let mut keys = Vec::new();
            let mut expiring = Vec::new();
            while let Some(key) = cursor.peek().await? {
                let (digest, mut entry) = cursor.take_entry(key).await?;
                let saved_versions = entry.versions.len();
                drop_expired(&mut entry.versions, now_ms);
                if is_lasting(&entry.versions, now_ms) {
                    values.lasting += 1;
                    values.deleted += u64::from(entry.versions[0].is_marker);
                    keys.push(LastingKey {
                        key: entry.key.detached(),
                        digest,
                        times: WriteTimes::of(&entry.versions),
                        has_expired_version: entry.versions.len() < saved_versions,
                    });
                } else if has_value(&entry.versions) {
                    expiring.push((entry.key.detached(), digest));
                }
                if expiring.len() == BATCH_KEYS {
                    values.add_expiring(&range, std::mem::take(&mut expiring)).await;
                }
                if keys.len() == BATCH_KEYS {
                    let keys = std::mem::take(&mut keys);
                    values.add_survivors(&range, keys, saved_ms, versioning).await?;
                }
            }
            values.add_survivors(&range, keys, saved_ms, versioning).await?;
            values.add_expiring(&range, expiring).await;
        }
        Ok(values)
    }
}

/// An earlier release has dated its backup by this machine's clock. If that is slow, writes from before the backup would look newer.
fn began_in_cluster_time(backup: &Manifest, cluster_ms: u64) -> u64 {
    if !backup.is_of_earlier_release() {
        return backup.began_ms;
    }
    backup.began_ms + cluster_ms.saturating_sub(units::now_ms())
}

/// Whether a bucket has the name of an `earlier` one, but was created since. A loss of disks resets the generation, so the rule counts too.
fn is_successor(bucket: &Bucket, earlier: &Bucket) -> bool {
    let generation = |it: &Bucket| it.settings.revision.map_or(0, |revision| revision.generation);
    bucket.name == earlier.name
        && (bucket.settings.rule != earlier.settings.rule
            || generation(bucket) != generation(earlier))
}

/// A key of the previous backup that has a lasting value.
struct LastingKey {
    key: Key,
    digest: u128,
    /// Of the versions that have not expired.
    times: WriteTimes,
    has_expired_version: bool,
}

/// Counts of the previous backup's keys.
#[derive(Clone, Copy, Default)]
struct PreviousValues {
    /// Those that have more than delete markers, and do not expire soon.
    lasting: u64,
    /// Those of them whose newest version is a delete marker.
    deleted: u64,
    /// Those of them that still have a value in the cluster.
    surviving: u64,
    /// Those of them whose record is corrupt in the cluster.
    corrupt: u64,
    /// The surviving ones that were written again as a lease is. A lock's holder does that in an emptied cluster too.
    renewed: u64,
    /// The surviving ones whose write times suggest that they have lost a write.
    older: u64,
    /// The keys that expire soon, and that the cluster has unchanged.
    expiring: u64,
}

impl PreviousValues {
    /// Reads keys that expire soon from the cluster, each given with its previous digest.
    async fn add_expiring(&mut self, range: &KeyRange, keys: Vec<(Key, u128)>) {
        let (keys, digests): (Vec<Key>, Vec<u128>) = keys.into_iter().unzip();
        for (digest, state) in digests.into_iter().zip(range.read(&keys).await) {
            self.expiring += u64::from(state.is_ok_and(|it| it.digest == digest));
        }
    }

    /// Reads keys of the backup that began at `saved_ms` from the cluster.
    async fn add_survivors(
        &mut self,
        range: &KeyRange,
        saved: Vec<LastingKey>,
        saved_ms: u64,
        versioning: Versioning,
    ) -> Outcome<()> {
        let keys = Vec::from_iter(saved.iter().map(|it| it.key.clone()));
        for (saved, state) in saved.into_iter().zip(range.read(&keys).await) {
            let LastingKey { key, digest, times: saved_times, has_expired_version } = saved;
            let state = match state {
                Err(failure) if failure.code() != ExitCode::NotFound => range.read_one(&key).await,
                state => state,
            };
            match state {
                Ok(state) if has_value(&state.versions) => {
                    let lease_end_ms = range.client.time_ms() + LEASE_MS;
                    let mut ends = state.versions.iter().map(|it| it.value.expires_at_ms);
                    let expires = ends.all(|end| end.is_some_and(|at_ms| at_ms <= lease_end_ms));
                    let times = WriteTimes::of(&state.versions);
                    let is_explained = state.digest == digest
                        || has_expired_version && times == saved_times
                        || times.explain_difference(&saved_times, saved_ms, versioning);
                    self.surviving += 1;
                    self.older += u64::from(times.are_older_than(&saved_times) || !is_explained);
                    self.renewed += u64::from(expires && state.digest != digest);
                }
                Ok(_) => {}
                Err(failure) if failure.code() == ExitCode::Damaged => self.corrupt += 1,
                // The bucket is deleted.
                Err(failure) if failure.code() == ExitCode::NotFound => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }
}
