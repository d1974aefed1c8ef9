//! Makes the versions of a key in a bucket with versioning equal to those of the source.
//!
//! The oldest wanted versions stay as far as the target has them in order. Of the others, the newest is added first, and the rest go
//! beneath it. Only then are the other versions removed. So readers of the target see either its earlier current value or the wanted one,
//! even if the copy is interrupted. A full key has room for one copied version, and loses the unneeded ones in between.
//!
//! The newest version has a tag until all others are beneath it. That tells an interrupted copy from a history whose versions were removed.
//! The nodes note in it how far the copy has come, so that a resumed one does not add a version again that was removed meanwhile.
//!
//! A cluster of an earlier release can add a version only as the newest. It gets the oldest first, and each is current for a moment.
//! So does a bucket with Object Lock, because a protected version keeps its revision and its tags.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kvorum_client::PutError;
use kvorum_protocol::{Dot, INCOMPLETE_TAG, RequestError, Tag, VersionEdit};

use crate::copy::write::compare::{Comparison, Difference, Metadata};
use crate::copy::write::value::Value;
use crate::copy::write::{Done, Existing, KeyWrite, Put, is_old_node};
use crate::terminal::failure::Outcome;

/// The steps that make a history equal. Each list has the oldest version first.
#[derive(Default)]
struct Plan<'v> {
    /// Versions of the target, each with the wanted one whose tags it gets.
    retags: Vec<(&'v Value, &'v Value)>,
    /// Each of these is added as the newest version.
    appends: Vec<&'v Value>,
    /// These then go beneath the newest version.
    insertions: Vec<&'v Value>,
    /// The target's newest version, if it stays above the insertions.
    kept_newest: Option<&'v Value>,
    /// That version is equal to the newest wanted one.
    reuses_newest: bool,
    removals: Vec<&'v Value>,
    /// Versions that the source may have lost, and that are added again above older ones. They are removed only after that.
    moved: Vec<&'v Value>,
    /// The source lacks the target's newest version, but may have lost it, so it stays where it is.
    spares_newest: bool,
}

impl<'v> Plan<'v> {
    /// Whether it removes the target's newest version.
    fn removes(&self, newest: &Value) -> bool {
        self.removals.last().is_some_and(|it| it.dot == newest.dot)
    }

    /// Whether it does more than add versions. An insertion changes the newest version's revision, which applications may know, and may undo
    /// a removal. It is allowed only beneath a version that the source has lost.
    fn changes_existing(&self, wanted_newest: &Value) -> bool {
        let moves_newest =
            self.kept_newest.is_some_and(|it| self.reuses_newest || it.dot == wanted_newest.dot);
        let removes_intact = self.removals.iter().any(|it| !it.is_known_lost());
        moves_newest || removes_intact || !self.retags.is_empty() || !self.moved.is_empty()
    }

    /// Adds a version of the target to the appends, if it was written between two of them. The older one would otherwise end above it.
    fn move_into_place(&mut self, there: &'v Value) {
        let is_newer = |it: &&Value| it.about.written_ms > there.about.written_ms;
        let place = self.appends.iter().position(is_newer);
        // Adding a null version would replace another one.
        if let Some(place) = place.filter(|place| *place > 0 && !there.is_null) {
            self.appends.insert(place, there);
            self.moved.push(there);
        }
    }

    /// Keeps a version of the target for a wanted one.
    fn keep(&mut self, there: &'v Value, wanted: &'v Value) {
        if wanted.about.tags() != there.about.tags() {
            self.retags.push((there, wanted));
        }
    }
}

/// Where a version goes in the target's history.
#[derive(Clone, Copy)]
enum Place {
    /// It becomes the newest. The revision is that of the current value, or 0 if there is none.
    Above { current: u64, is_incomplete: bool },
    /// Beneath the newest version, which has this revision.
    Beneath(u64),
}

/// The versions that a plan has yet to add and to remove.
struct Remaining<'v> {
    additions: VecDeque<&'v Value>,
    removals: Vec<&'v Value>,
    /// The target's newest version, until another one is added above it.
    newest: Option<Dot>,
}

/// How many of the `missing` versions an interrupted copy had already added, before someone removed them. The oldest is first.
fn count_removed(missing: &[&Value], newest: &Value, beneath: Option<&Value>) -> usize {
    let Some(copied_ms) = newest.copied_ms else { return 0 };
    if beneath.is_some_and(|it| it.about.written_ms == Some(copied_ms)) {
        return 0;
    }
    // Of several versions with that time, only the first is known to have been added.
    match missing.iter().position(|it| it.about.written_ms == Some(copied_ms)) {
        Some(last_added) => last_added + 1,
        None => missing.iter().take_while(|it| it.about.written_ms < Some(copied_ms)).count(),
    }
}

/// The wanted versions that were written after one that the source lacks, the oldest first. A null version would replace a `found` one.
fn written_after<'v>(wanted: &[&'v Value], there: &Value, found: &[Value]) -> Vec<&'v Value> {
    let has_null = found.iter().any(|it| it.is_null);
    let later = wanted.iter().rev().filter(|it| it.about.written_ms > there.about.written_ms);
    later.filter(|it| !(it.is_null && has_null)).copied().collect()
}

pub(super) fn revision_of(found: &Value) -> u64 {
    found.dot.expect("it was read from the target").counter
}

impl KeyWrite<'_> {
    /// `wanted` has the newest version first.
    pub(super) async fn write_history(&mut self, wanted: &[Value]) -> Outcome<Done> {
        let done = self.write_versions(wanted).await?;
        self.extend_locks(wanted).await?;
        Ok(match done {
            Done::Unchanged if self.has_written => Done::Written,
            Done::Unchanged if self.keeps_protected => Done::Kept,
            done => done,
        })
    }

    async fn write_versions(&mut self, wanted: &[Value]) -> Outcome<Done> {
        let mut may_fill_gap = true;
        let mut has_undeleted = false;
        // Each round but the last finds a version that the source has lost, fills a gap, or gives a deleted key its value back.
        loop {
            let is_lost = |value: &&Value| value.dot.is_some_and(|dot| self.lost.contains(&dot));
            let (lost, intact): (Vec<&Value>, Vec<&Value>) = wanted.iter().partition(is_lost);
            let is_newest_lost = wanted.first().as_ref().is_some_and(is_lost);
            if intact.is_empty() && !lost.is_empty() {
                // The target's older values are better than none.
                return Ok(self.done());
            }
            let found =
                self.target.found(self.key, &self.target.range.read_one(self.key).await?.versions);
            let keeps = self.policy().existing != Existing::Replace && !wanted.is_empty();
            if keeps && self.is_removed_meanwhile(&wanted[0], &found).await? {
                self.keeps_gap = true;
                return Ok(Done::Kept);
            }
            if keeps && std::mem::take(&mut may_fill_gap) && self.fill_gap(&intact, &found).await? {
                continue;
            }
            self.keeps_gap = keeps && self.has_gap(&intact, &found).await?;
            let mut plan = self.ordered_plan(&intact, &lost, is_newest_lost, &found).await?;
            let current = found.first().filter(|it| !it.is_marker);
            if keeps {
                if plan.changes_existing(&wanted[0]) {
                    self.keeps_lost_version = found.iter().any(Value::is_known_lost);
                    plan = match current {
                        Some(current) => self.plan_newer(&intact, current, &found).await?,
                        None if wanted[0].is_marker || !self.policy().undeletes => {
                            return Ok(Done::Kept);
                        }
                        None if has_undeleted => return Ok(self.done()),
                        None => match self.undelete(&wanted[0], &intact, &found).await? {
                            // Newer versions than the delete marker may be missing beneath it.
                            Done::Written => {
                                (has_undeleted, may_fill_gap) = (true, true);
                                continue;
                            }
                            done => return Ok(done),
                        },
                    };
                    if plan.appends.is_empty() {
                        return Ok(if self.has_written { Done::Written } else { Done::Kept });
                    }
                }
                if current.is_some() && plan.appends.last().is_some_and(|it| it.is_marker) {
                    return Ok(Done::Kept);
                }
            }
            if plan.removals.iter().chain(&plan.moved).any(|it| self.is_protected(it)) {
                if is_newest_lost || self.write_around_protected(&intact, &found).await? {
                    return Ok(self.done());
                }
                continue;
            }
            let is_oldest_first = plan.appends.len() > 1;
            let applied = self.apply(plan, found.first()).await;
            // Without a tag, the next attempt would take a half-copied history for another client's, and keep it.
            if keeps && is_oldest_first && applied == Err(self.contended()) {
                self.keeps_gap = true;
                return Ok(Done::Kept);
            }
            // The cause of a failure may be a node that has gone back to an earlier release.
            if applied.inspect_err(|_| self.target.can_insert.store(false, Ordering::Relaxed))? {
                return Ok(self.done());
            }
        }
    }

    /// The plan for the `intact` wanted versions, with the right version on top.
    async fn ordered_plan<'v>(
        &self,
        intact: &[&'v Value],
        lost: &[&Value],
        is_newest_lost: bool,
        found: &'v [Value],
    ) -> Outcome<Plan<'v>> {
        let mut plan = self.plan(intact.to_vec(), found, lost.iter().any(|it| it.is_null)).await?;
        // A key has one null version, so the source's has replaced the target's, whatever their times.
        let is_replaced = |there: &Value| there.is_null && intact.iter().any(|it| it.is_null);
        match (found.first(), intact.first()) {
            (Some(there), Some(newest))
                if (plan.spares_newest || is_newest_lost && plan.removes(there))
                    && !is_replaced(there)
                    && there.about.written_ms > newest.about.written_ms =>
            {
                self.keep_on_top(&mut plan, there).await?
            }
            (found_newest, _) => self.put_newest_first(&mut plan, found_newest).await?,
        }
        Ok(plan)
    }

    fn note_added_newest(&mut self, version: &Value) {
        // A version that expires also vanishes by itself.
        self.added_newest = version.dot.filter(|_| version.expires_at_ms.is_none());
    }

    /// Whether another client has removed the `newest` wanted version since this copy added it. Adding it again would undo that.
    async fn is_removed_meanwhile(&self, newest: &Value, found: &[Value]) -> Outcome<bool> {
        if self.added_newest.is_none() || self.added_newest != newest.dot {
            return Ok(false);
        }
        // A deleted key gets its null version back as an ordinary one.
        let comparison = Comparison { roles: false, ..self.comparison() };
        let of_its_kind = found.iter().filter(|it| it.is_marker == newest.is_marker);
        let index = comparison.find(newest, &Vec::from_iter(of_its_kind)).await;
        Ok(index.map_err(|it| self.unread(it))?.is_none())
    }

    /// Only adds the versions that are newer than the target's current one.
    async fn plan_newer<'v>(
        &self,
        wanted: &[&'v Value],
        current: &Value,
        found: &[Value],
    ) -> Outcome<Plan<'v>> {
        let mut appends = self.newer_than(wanted, current, found).await?.unwrap_or_default();
        if self.is_rolled_back(&appends, &wanted[appends.len()..], found).await? {
            appends.clear();
        }
        let mut plan = Plan { appends, ..Plan::default() };
        self.put_newest_first(&mut plan, None).await?;
        Ok(plan)
    }

    /// Whether the target has one of the `newer` versions beneath its current one. An import or a restore that rolls a key back adds an old
    /// version again, with its old time. So a version that is also among the `older` ones proves nothing.
    async fn is_rolled_back(
        &self,
        newer: &[&Value],
        older: &[&Value],
        found: &[Value],
    ) -> Outcome<bool> {
        for there in found {
            let is_among = async |wanted| {
                self.comparison().position(wanted, there).await.map(|it| it.is_some())
            };
            if is_among(newer).await.map_err(|it| self.unread(it))?
                && !is_among(older).await.map_err(|it| self.unread(it))?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Completes a copy that was interrupted after its newest version. Returns whether there was one.
    async fn fill_gap(&mut self, wanted: &[&Value], found: &[Value]) -> Outcome<bool> {
        let Some(newest) = found.first() else { return Ok(false) };
        let lacks_room_for_tag = newest.about.tagged_incomplete(None).is_none();
        if !newest.is_incomplete && !lacks_room_for_tag {
            return Ok(false);
        }
        let index = self.comparison().position(wanted, newest).await;
        let Some(index) = index.map_err(|it| self.unread(it))? else { return Ok(false) };
        let older = &wanted[index + 1..];
        let mut insertions = match found.get(1) {
            Some(beneath) => match self.newer_than(older, beneath, found).await? {
                Some(newer) => newer,
                None => written_after(older, beneath, found),
            },
            None => older.iter().rev().copied().collect(),
        };
        insertions.drain(..count_removed(&insertions, newest, found.get(1)));
        let is_original = newest.dot == wanted[index].dot;
        if !newest.is_incomplete && (is_original || insertions.is_empty()) {
            return Ok(false);
        }
        // An interrupted replacement has yet to move such versions, which only another one may do.
        for there in &found[1..] {
            let index = self.comparison().position(&insertions, there).await;
            if index.map_err(|it| self.unread(it))?.is_some() {
                return Ok(false);
            }
        }
        if !self.can_insert().await? {
            return Ok(false);
        }
        let plan = Plan { insertions, kept_newest: Some(newest), ..Plan::default() };
        self.apply(plan, Some(newest)).await?;
        Ok(true)
    }

    /// Whether the target lacks a wanted version beneath one that has the tag of an interrupted copy.
    async fn has_gap(&self, wanted: &[&Value], found: &[Value]) -> Outcome<bool> {
        let Some(tagged) = found.iter().find(|it| it.is_incomplete) else { return Ok(false) };
        let older = wanted.iter().filter(|it| it.about.written_ms <= tagged.about.written_ms);
        let comparisons = [self.comparison()];
        let difference =
            Difference::between(older.copied().collect(), found.iter().collect(), &comparisons);
        Ok(!difference.await.map_err(|it| self.unread(it))?.missing.is_empty())
    }

    /// The wanted versions above one of the target, the oldest first. `None` if that one is not wanted, or if a null version is among them,
    /// which would replace one of the `found` versions.
    async fn newer_than<'v>(
        &self,
        wanted: &[&'v Value],
        there: &Value,
        found: &[Value],
    ) -> Outcome<Option<Vec<&'v Value>>> {
        let has_null = found.iter().any(|it| it.is_null);
        let mut newer = Vec::new();
        for version in wanted {
            if self.comparison().holds(version, there).await.map_err(|it| self.unread(it))? {
                newer.reverse();
                return Ok(Some(newer));
            }
            if version.is_null && has_null {
                break;
            }
            newer.push(*version);
        }
        Ok(None)
    }

    /// Keeps the target's newest version, which the source lacks. The source has lost its own newest one, and its intact ones are older.
    async fn keep_on_top<'v>(&self, plan: &mut Plan<'v>, newest: &'v Value) -> Outcome<()> {
        plan.removals.pop_if(|it| it.dot == newest.dot);
        let older = std::mem::take(&mut plan.appends);
        if !older.is_empty() && self.can_insert().await? {
            plan.insertions = older;
            plan.kept_newest = Some(newest);
        }
        Ok(())
    }

    /// Gives a deleted key its value back, as a new version that replaces no other.
    async fn undelete(
        &mut self,
        current: &Value,
        wanted: &[&Value],
        found: &[Value],
    ) -> Outcome<Done> {
        let newer = match found.first() {
            Some(marker) => self.newer_than(wanted, marker, found).await?.unwrap_or_default(),
            None => Vec::new(),
        };
        let is_incomplete = newer.len() > 1 && self.can_insert().await?;
        let about = current.about.tagged_incomplete(None).filter(|_| is_incomplete);
        let about = about.unwrap_or_else(|| current.about.clone());
        let is_conditional = self.target.needs_condition(false, false, &about);
        let put = self.put(current, None, |put| match is_conditional {
            true => put.about(about.clone()).if_absent(),
            false => put.about(about.clone()).version(false, false),
        });
        match put.await? {
            Put::Stored(_) => {
                self.note_added_newest(current);
                Ok(self.done())
            }
            Put::Lost => Ok(self.done()),
            Put::Expired => Ok(Done::Expired),
            Put::Overtaken => Ok(Done::Kept),
            Put::NoRoom(failure) => Err(failure),
        }
    }

    pub(super) fn comparison(&self) -> Comparison {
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
        let mut plan = Plan::default();
        let mut spared = Vec::new();
        for there in found.iter().rev() {
            let is_next = match wanted.last() {
                Some(oldest) => {
                    self.comparison().holds(oldest, there).await.map_err(|it| self.unread(it))?
                }
                None => false,
            };
            if let Some(oldest) = wanted.pop_if(|_| is_next) {
                plan.keep(there, oldest);
            } else if is_null_lost && there.is_null || self.is_spared(there, &wanted).await? {
                spared.push(there);
            } else {
                plan.removals.push(there);
            }
        }
        wanted.reverse();
        plan.appends = wanted;
        for there in &spared {
            plan.move_into_place(there);
        }
        let is_newest = |there: &&Value| there.dot == found[0].dot;
        plan.spares_newest = spared.iter().any(is_newest) && !plan.moved.iter().any(is_newest);
        Ok(plan)
    }

    /// Turns all appends but the last into insertions. The last is not needed if the target's newest version is equal to it.
    async fn put_newest_first<'v>(
        &self,
        plan: &mut Plan<'v>,
        found_newest: Option<&'v Value>,
    ) -> Outcome<()> {
        if plan.appends.len() < 2 || !self.can_insert().await? {
            return Ok(());
        }
        plan.insertions = std::mem::take(&mut plan.appends);
        let newest = plan.insertions.pop().expect("there are two");
        if let Some(there) = found_newest
            && plan.removes(there)
            && self.comparison().holds(newest, there).await.map_err(|it| self.unread(it))?
        {
            (plan.kept_newest, plan.reuses_newest) = (plan.removals.pop(), true);
            plan.keep(there, newest);
        } else {
            plan.appends.push(newest);
        }
        Ok(())
    }

    /// Whether all nodes of the target can add a version beneath the newest. No version has the revision 0, so asking changes nothing.
    async fn can_insert(&self) -> Outcome<bool> {
        if self.policy().settings.lock.is_some() {
            return Ok(false);
        }
        if self.target.can_insert.load(Ordering::Relaxed) {
            return Ok(true);
        }
        let put =
            self.bucket.put_from(self.key.to_bytes(), Bytes::new()).old_version(false, true, 0);
        match put.deadline(self.policy().deadline).send().await {
            Err(PutError::Operation(error)) if error.failed_at_revision().is_some() => {
                self.target.can_insert.store(true, Ordering::Relaxed);
                Ok(true)
            }
            Err(PutError::Operation(error)) if is_old_node(&error) => Ok(false),
            Err(PutError::Operation(error)) => Err(self.failed(&error)),
            Ok(_) | Err(_) => unreachable!("the condition fails, and bytes in memory can be read"),
        }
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
    async fn apply(&mut self, plan: Plan<'_>, found_newest: Option<&Value>) -> Outcome<bool> {
        let Plan { retags, appends, insertions, kept_newest, removals, moved, .. } = plan;
        // An earlier copy was interrupted, and its newest version stays.
        let tagged = found_newest.filter(|it| it.is_incomplete && appends.is_empty());
        for (there, wanted) in retags {
            let is_tagged = tagged.is_some_and(|it| it.dot == there.dot);
            let about = wanted.about.tagged_incomplete(there.copied_ms).filter(|_| is_tagged);
            let tags = about.as_ref().unwrap_or(&wanted.about).tags().to_vec();
            self.edit(revision_of(there), VersionEdit::Retag { prefix: String::new(), tags })
                .await?;
        }
        if let (Some(kept), Some(first)) = (kept_newest, insertions.first()) {
            self.tag_before_insertion(kept, first).await?;
        }
        let has_insertions = !insertions.is_empty();
        let mut remaining = Remaining {
            additions: appends.iter().chain(&insertions).copied().collect(),
            removals,
            newest: found_newest.and_then(|it| it.dot),
        };
        let mut current = found_newest.filter(|it| !it.is_marker).map_or(0, revision_of);
        let mut newest = kept_newest.or(tagged).map(revision_of);
        let mut top = found_newest.map_or(0, revision_of);
        for version in appends {
            let place = Place::Above { current, is_incomplete: has_insertions };
            match self.add_next(place, &mut remaining).await? {
                Put::Stored(dot) => {
                    if !self.target.needs_condition(
                        version.is_null,
                        version.is_marker,
                        &version.about,
                    ) {
                        self.check_follows(top, (version, dot.counter), &insertions).await?;
                    }
                    self.note_added_newest(version);
                    top = dot.counter;
                    newest = Some(dot.counter);
                    current = if version.is_marker { 0 } else { dot.counter };
                    remaining.newest = None;
                }
                Put::Lost => return Ok(false),
                _ => {}
            }
        }
        for _ in &insertions {
            // The newest version has just expired. The next attempt finds a delete marker in its place.
            let Some(beneath) = newest else { return Err(self.contended()) };
            match self.add_next(Place::Beneath(beneath), &mut remaining).await? {
                Put::Stored(dot) => newest = Some(dot.counter + 1),
                Put::Lost => return Ok(false),
                _ => {}
            }
        }
        if let Some(newest) = newest.filter(|_| has_insertions || tagged.is_some()) {
            self.tag_incomplete(newest, false).await?;
        }
        // The newest goes last, so that no older value becomes current meanwhile.
        for there in moved.into_iter().chain(remaining.removals) {
            self.edit(revision_of(there), VersionEdit::Remove).await?;
        }
        Ok(true)
    }

    /// Fails if another client has added a version between the newest known one and one that was just `added` without a condition. The added
    /// one is removed again, so that it neither hides that version nor doubles it.
    ///
    /// But a null version stays above one of the `older` wanted versions. It has replaced the equal one of a simultaneous restore.
    async fn check_follows(
        &mut self,
        known: u64,
        (version, added): (&Value, u64),
        older: &[&Value],
    ) -> Outcome<()> {
        if added == known + 1 {
            return Ok(());
        }
        let found =
            self.target.found(self.key, &self.target.range.read_one(self.key).await?.versions);
        let Some(beneath) = found.iter().find(|it| (known + 1..added).contains(&revision_of(it)))
        else {
            return Ok(());
        };
        let place = self.comparison().position(older, beneath).await;
        let is_of_same_history = place.map_err(|it| self.unread(it))?.is_some();
        if !(version.is_null && is_of_same_history) {
            self.edit(added, VersionEdit::Remove).await?;
        }
        Err(self.contended())
    }

    /// Adds the first of the remaining versions as the newest, or beneath the newest one. It is then stored, expired or lost.
    async fn add_next(&mut self, place: Place, remaining: &mut Remaining<'_>) -> Outcome<Put> {
        let version = remaining.additions[0];
        let index = self.comparison().find(version, &remaining.removals).await;
        let copy = index.map_err(|it| self.unread(it))?.map(|index| remaining.removals[index]);
        let is_null = version.is_null;
        let is_marker = version.is_marker;
        let is_conditional = self.target.needs_condition(is_null, is_marker, &version.about);
        let about = match place {
            Place::Above { is_incomplete: true, .. } => version.about.tagged_incomplete(None),
            _ => None,
        };
        let about = about.unwrap_or_else(|| version.about.clone());
        loop {
            let put = self.put(version, copy, |put| {
                let put = match place {
                    Place::Beneath(newest) => put.old_version(is_null, is_marker, newest),
                    Place::Above { current, .. } if is_conditional => put.if_revision(current),
                    Place::Above { .. } => put.version(is_null, is_marker),
                };
                let put = put.about(about.clone());
                // A node accepts a value that has just expired only in a retry. It then expires there as it did in the source.
                if version.expires_at_ms.is_some() { put.retry() } else { put }
            });
            match put.await? {
                Put::Overtaken => return Err(self.contended()),
                Put::NoRoom(failure) => {
                    let unneeded = self.take_unneeded(remaining).await?.ok_or(failure)?;
                    self.edit(revision_of(unneeded), VersionEdit::Remove).await?;
                }
                put @ (Put::Stored(_) | Put::Expired | Put::Lost) => {
                    remaining.additions.pop_front();
                    return Ok(put);
                }
            }
        }
    }

    /// Takes the oldest removal that need not wait: the source lacks that version, or it has been added again.
    async fn take_unneeded<'v>(&self, remaining: &mut Remaining<'v>) -> Outcome<Option<&'v Value>> {
        let additions = Vec::from_iter(remaining.additions.iter().copied());
        let comparisons = [self.comparison()];
        let difference = Difference::between(additions, remaining.removals.clone(), &comparisons);
        let extra = difference.await.map_err(|it| self.unread(it))?.extra;
        let Some(&unneeded) = extra.first() else { return Ok(None) };
        // An earlier release has no room for a further version. The newest must then go first, unless its successor is lost.
        if unneeded.dot == remaining.newest
            && remaining.additions[0].is_lost().await.map_err(|it| self.unread(it))?
        {
            return Ok(None);
        }
        remaining.removals.retain(|it| it.dot != unneeded.dot);
        Ok(Some(unneeded))
    }

    /// Does nothing if the first insertion is lost. A mirror tries that one in every scan, which must not change the key each time.
    async fn tag_before_insertion(&mut self, newest: &Value, first: &Value) -> Outcome<()> {
        let needs_tag = !newest.is_incomplete && newest.about.tagged_incomplete(None).is_some();
        if needs_tag && !first.is_lost().await.map_err(|it| self.unread(it))? {
            self.tag_incomplete(revision_of(newest), true).await?;
        }
        Ok(())
    }

    /// Sets or removes the tag of an incomplete history.
    async fn tag_incomplete(&mut self, revision: u64, is_incomplete: bool) -> Outcome<()> {
        let tag = Tag { name: INCOMPLETE_TAG.to_owned(), value: String::new() };
        let tags = if is_incomplete { vec![tag] } else { Vec::new() };
        self.edit(revision, VersionEdit::Retag { prefix: INCOMPLETE_TAG.to_owned(), tags }).await
    }

    pub(super) async fn edit(&mut self, revision: u64, edit: VersionEdit) -> Outcome<()> {
        match self.bucket.edit_version(self.key.to_bytes(), revision, edit, None).await {
            Ok(_) => self.has_written = true,
            // A new null version has already replaced the old one.
            Err(error) if error.refusal() == Some(&RequestError::NoSuchVersion) => {}
            Err(error) if error.refusal() == Some(&RequestError::Locked) => {
                self.keeps_protected = true
            }
            Err(error) => return Err(self.failed(&error)),
        }
        Ok(())
    }
}
