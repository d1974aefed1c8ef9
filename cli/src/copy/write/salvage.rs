//! Mirrors a key whose large values may be lost in the source.
//!
//! One lost version must not keep the intact ones out of the target. And the target may have the last good copy of a lost version, so that
//! copy is never removed. Finding a loss takes a read of the whole value. That is done only after a copy has failed, or before a write that
//! would first remove wanted versions from the target.

use kvorum_protocol::Key;
use kvorum_protocol::message::{KeyVersion, KeyVersions};

use crate::copy::write::history;
use crate::copy::write::missing::{Done, Existing, WritePolicy};
use crate::copy::write::target::Target;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::Outcome;

/// The result of mirroring a key.
pub(crate) struct Salvaged {
    pub(crate) done: Done,
    /// The lost versions that keep the target from being equal to the source.
    pub(crate) lost: Vec<KeyVersion>,
}

impl Salvaged {
    pub(crate) fn complete(done: Done) -> Salvaged {
        Salvaged { done, lost: Vec::new() }
    }
}

/// Writes all versions of a key that can be read.
pub(crate) async fn write(target: &Target, wanted: &KeyVersions) -> Outcome<Salvaged> {
    let (key, has_history) = (&wanted.key, target.copies_history(wanted));
    let found = target.range.read_one(key).await?.versions;
    let mut is_copied = Vec::new();
    for version in &wanted.versions {
        is_copied.push(has_history && has_copy(target, key, version, &found).await?);
    }
    let rewrites = match has_history {
        // An older version can be added only by writing the newer ones again.
        true => is_copied.windows(2).any(|pair| pair == [true, false]),
        // The first put replaces all siblings.
        false => wanted.versions.len() > 1 && !found.is_empty(),
    };
    if !rewrites {
        match target.write_one(wanted).await {
            Err(failure) if failure.code() == ExitCode::Damaged => {}
            done => return done.map(Salvaged::complete),
        }
    }
    let (mut intact, mut lost) = (Vec::new(), Vec::new());
    for (version, is_copied) in wanted.versions.iter().zip(is_copied) {
        match !is_copied && target.is_lost_in_source(key, version).await? {
            true => lost.push(version.clone()),
            false => intact.push(version.clone()),
        }
    }
    if lost.is_empty() {
        return target.write_one(wanted).await.map(Salvaged::complete);
    }
    let intact = KeyVersions { key: key.clone(), versions: intact };
    if intact.versions.is_empty() {
        // The target's older values are better than none.
        return Ok(Salvaged { done: Done::Kept, lost });
    }
    if has_history {
        return Ok(Salvaged { done: history::write(target, &intact).await?, lost });
    }
    let beside = WritePolicy { existing: Existing::Beside, ..target.policy.clone() };
    let done = target.write_values(&intact, &beside).await?;
    if target.is_equal(wanted, &target.range.read_one(key).await?).await == Ok(true) {
        lost.clear();
    }
    Ok(Salvaged { done, lost })
}

async fn has_copy(
    target: &Target,
    key: &Key,
    version: &KeyVersion,
    found: &[KeyVersion],
) -> Outcome<bool> {
    for there in found {
        if target.is_copy(key, version, there).await? {
            return Ok(true);
        }
    }
    Ok(false)
}
