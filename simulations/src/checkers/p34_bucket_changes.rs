//! P34: writes obey the changes of their bucket.
//!
//! In a `consensus` bucket, a write that begins after a change was acknowledged uses the new settings. A write with the old settings takes
//! effect before every request that begins after that acknowledgement, or never. In every bucket, a value stays in its generation.
//!
//! So a write that begins after versioning was acknowledged destroys no version, and its own version stays.
//!
//! In every bucket, a write does not use settings whose change had been announced to its coordinator before the write began.

use std::ops::RangeInclusive;

use super::p26_linearizability::{Answer, Call};
use super::p33_catalog::Origin;
use crate::oracle::WriteId;
use crate::violation::{Property, Violation};

/// A put that has taken effect.
#[derive(Clone, Copy, Debug)]
pub struct EffectivePut {
    /// The put.
    pub id: WriteId,
    /// The revision of the key that it made.
    pub key_revision: u64,
    /// The settings that it used.
    pub settings: Origin,
}

/// Checks a put against the calls for its key, and against the bucket's acknowledged changes with their times.
pub fn check_put(
    put: EffectivePut,
    calls: &[Call],
    changes: &[(i64, Origin)],
) -> Result<(), Violation> {
    let is_later = |change: &Origin| {
        change.generation == put.settings.generation && change.revision > put.settings.revision
    };
    let later = changes.iter().filter(|(_, change)| is_later(change));
    let Some(acknowledged) = later.map(|(at, _)| *at).min() else { return Ok(()) };
    let is_read = |call: &&Call| call.answer == Answer::Read(put.key_revision, put.id);
    let last_read = calls.iter().filter(is_read).map(|call| call.began).max();
    for call in calls.iter().filter(|call| call.began > acknowledged) {
        Property::P34.check(call.id != put.id, || {
            format!("{put:?} began after a change was acknowledged, and used the earlier settings")
        })?;
        let precedes_put = match call.answer {
            Answer::Applied(revision) | Answer::Read(revision, _) => revision < put.key_revision,
            // The value was read afterwards, so it had not been deleted.
            Answer::Saw(_) => Some(call.ended) < last_read,
            Answer::Unknown | Answer::Listed => false,
        };
        Property::P34.check(!precedes_put, || {
            format!("{put:?} used the earlier settings, and took effect after {call:?}")
        })?;
    }
    Ok(())
}

/// Checks a write's settings against a revision that its coordinator knew, given whether that revision has those settings.
pub fn check_announced(
    write: WriteId,
    used: Origin,
    (revision, has_them): (u64, bool),
) -> Result<(), Violation> {
    Property::P34.check(has_them || used.revision > revision, || {
        format!("write {write} uses {used:?}, although its coordinator knew revision {revision}")
    })
}

/// The versions that a key had at some moment between two times.
#[derive(Clone, Debug)]
pub struct VersionList {
    /// When they were asked for.
    pub began: i64,
    /// When the answer arrived.
    pub ended: i64,
    /// Their revisions.
    pub revisions: Vec<u64>,
}

/// Checks the versions of a key. A write without versioning replaces the null version, so there is at most one.
pub fn check_null_versions(count: usize) -> Result<(), Violation> {
    Property::P34.check(count <= 1, || format!("a key has {count} null versions"))
}

/// Checks that a list has the version of every earlier put, unless both that put and a later write may have run without versioning.
/// `periods` are the times in which clients could rely on versioning.
pub fn check_versions(
    list: &VersionList,
    calls: &[Call],
    periods: &[RangeInclusive<i64>],
) -> Result<(), Violation> {
    let is_versioned = |call: &Call| {
        let ended = if call.answer == Answer::Unknown { i64::MAX } else { call.ended };
        periods.iter().any(|period| *period.start() < call.began && ended <= *period.end())
    };
    let is_put = |call: &&Call| call.write.is_some_and(|write| !write.deletes);
    for put in calls.iter().filter(is_put).filter(|put| put.ended < list.began) {
        let Answer::Applied(revision) = put.answer else { continue };
        let may_replace = |call: &Call| {
            let may_follow = match call.answer {
                Answer::Applied(later) => later > revision,
                answer => answer == Answer::Unknown,
            };
            may_follow && call.began <= list.ended && !is_versioned(call)
        };
        let may_be_replaced = !is_versioned(put) && calls.iter().any(may_replace);
        Property::P34.check(list.revisions.contains(&revision) || may_be_replaced, || {
            format!("the version of {put:?} was destroyed: {list:?}")
        })?;
    }
    Ok(())
}

/// Checks that a node which knew a bucket in generation `known` has returned no value from an earlier one.
pub fn check_generation(write: WriteId, written: Origin, known: Origin) -> Result<(), Violation> {
    Property::P34.check(written.generation >= known.generation, || {
        format!(
            "write {write} to a deleted bucket ({written:?}) appears in its successor ({known:?})"
        )
    })
}

/// Checks an acknowledged put to a `siblings` bucket that was removed later. Some delete must have removed its value.
pub fn check_deleted(put: &Call, calls: &[Call]) -> Result<(), Violation> {
    let may_follow = |call: &Call| call.answer == Answer::Unknown || call.ended > put.began;
    let mut deletes = calls.iter().filter(|call| call.write.is_some_and(|write| write.deletes));
    Property::P34
        .check(deletes.any(may_follow), || format!("a bucket was deleted with {put:?} in it"))
}

#[cfg(test)]
mod tests {
    use super::super::p26_linearizability::{Answer, Call, Write};
    use super::{EffectivePut, Origin, VersionList, check_put, check_versions};

    #[test]
    fn old_settings_end_with_the_acknowledgement() {
        let settings = |revision| Origin { generation: 1, revision };
        let put = EffectivePut { id: 7, key_revision: 5, settings: settings(1) };
        let call = |id, began, answer| Call { id, began, ended: began + 1, write: None, answer };
        let check = |calls: &[Call]| check_put(put, calls, &[(10, settings(2))]).is_ok();
        let (early, read) = (call(7, 9, Answer::Unknown), call(9, 20, Answer::Read(5, 7)));
        assert!(check(&[early, read, call(8, 30, Answer::Saw(0))]));
        assert!(!check(&[call(7, 11, Answer::Applied(5))]));
        assert!(!check(&[early, call(8, 11, Answer::Read(4, 6)), read]));
        assert!(!check(&[early, call(8, 11, Answer::Saw(0)), read]));
    }

    #[test]
    fn only_a_write_without_versioning_replaces_a_version_that_was_written_without() {
        let put = |revision: u32, began| Call {
            id: revision,
            began,
            ended: began + 1,
            write: Some(Write::default()),
            answer: Answer::Applied(revision.into()),
        };
        let check = |calls: &[Call], revisions: &[u64]| {
            let list = VersionList { began: 90, ended: 91, revisions: revisions.to_vec() };
            check_versions(&list, calls, &[10..=50, 70..=80]).is_ok()
        };
        let (before, during, after) = (put(1, 5), put(2, 20), put(3, 60));
        assert!(check(&[before, during], &[2, 1]) && !check(&[before, during], &[2]));
        assert!(check(&[before, during, after], &[3, 2]) && !check(&[during, after], &[3]));
    }
}
