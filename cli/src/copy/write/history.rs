//! Makes the versions of a key in a bucket with versioning equal to those of the source.
//!
//! A version can only be added as the newest. So the oldest wanted versions stay as far as the target has them in order, the rest is
//! appended, and all other versions are removed. If the target lacks an old version, readers briefly see it as the current one.
//! A version that has to be appended again, but is lost in the source, is read from the target's own copy.

use kvorum_client::{PutError, Source};
use kvorum_protocol::limits::VERSIONS;
use kvorum_protocol::message::{KeyVersion, KeyVersions};
use kvorum_protocol::{Key, RequestError, VersionEdit};

use crate::copy::write::missing::{Done, Existing};
use crate::copy::write::pieces::Incoming;
use crate::copy::write::target::{Target, is_lost};
use crate::terminal::failure::Outcome;

pub(super) async fn write(target: &Target, wanted: &KeyVersions) -> Outcome<Done> {
    let (key, found) = (&wanted.key, target.range.read_one(&wanted.key).await?.versions);
    let (mut missing, mut edits) = (&wanted.versions[..], Vec::new());
    for there in found.iter().rev() {
        match missing.split_last() {
            Some((oldest, newer))
                if target.is_copy(key, oldest, there).await?
                    && is_intact(target, key, there).await? =>
            {
                missing = newer;
                let tags = oldest.value.about.tags();
                if tags != there.value.about.tags() {
                    edits.push((
                        there.revision(),
                        VersionEdit::Retag { prefix: String::new(), tags: tags.to_vec() },
                    ));
                }
            }
            _ => edits.push((there.revision(), VersionEdit::Remove)),
        }
    }
    if missing.is_empty() && edits.is_empty() {
        return Ok(Done::Unchanged);
    }
    if target.policy.existing != Existing::Replace
        && !edits.is_empty()
        && !wanted.versions.is_empty()
    {
        return Ok(Done::Kept);
    }
    let mut appends = Vec::new();
    for version in missing.iter().rev() {
        let is_removed = |it: &&KeyVersion| edits.contains(&(it.revision(), VersionEdit::Remove));
        let removed = match version.value.large {
            Some(_) => Vec::from_iter(found.iter().filter(is_removed)),
            None => Vec::new(),
        };
        let copy = last_copy(target, key, version, &removed).await?;
        edits.retain(|(revision, _)| copy.is_none_or(|it| it.revision() != *revision));
        appends.push((version, copy));
    }
    // The newest goes last if there is room, so that no older value becomes current meanwhile.
    let last = edits.pop_if(|_| wanted.versions.len() < VERSIONS);
    edit(target, key, edits).await?;
    for (version, copy) in appends {
        append(target, key, version, copy).await?;
    }
    edit(target, key, Vec::from_iter(last)).await?;
    Ok(Done::Written)
}

/// The copy of a version among those that the target would remove, if the version is lost in the source.
async fn last_copy<'a>(
    target: &Target,
    key: &Key,
    version: &KeyVersion,
    removed: &[&'a KeyVersion],
) -> Outcome<Option<&'a KeyVersion>> {
    for there in removed {
        if target.is_copy(key, version, there).await? {
            return Ok(target.is_lost_in_source(key, version).await?.then_some(*there));
        }
    }
    Ok(None)
}

/// Adds a version as the newest. If `copy` is given, the bytes come from that version of the target, which is then removed.
async fn append(
    target: &Target,
    key: &Key,
    KeyVersion { value, is_null, is_marker, .. }: &KeyVersion,
    copy: Option<&KeyVersion>,
) -> Outcome<()> {
    let incoming = match copy {
        Some(copy) => Some(Incoming::new(value.size(), target.pieces(key, &copy.value))),
        None => target.incoming(key, value),
    };
    let source = incoming.map_or_else(|| value.value.clone().into(), Source::stream);
    let put = target.range.keys().put_from(key.to_bytes(), source).version(*is_null, *is_marker);
    let mut put = put.about(value.about.clone()).ttl(Default::default());
    if let Some(at_ms) = value.expires_at_ms {
        // A node accepts a value that has just expired only in a retry. It then expires there as it did in the source.
        put = put.expires_at_ms(at_ms).retry();
    }
    put.send().await.map_err(|error| target.failure(key, error))?;
    edit(target, key, Vec::from_iter(copy.map(|it| (it.revision(), VersionEdit::Remove)))).await
}

/// A restore reads the large versions that it would keep, because they may have lost their fragments.
async fn is_intact(target: &Target, key: &Key, version: &KeyVersion) -> Outcome<bool> {
    if !target.verifies_versions || version.value.large.is_none() {
        return Ok(true);
    }
    Ok(!is_lost(target.pieces(key, &version.value)).await?)
}

async fn edit(target: &Target, key: &Key, edits: Vec<(u64, VersionEdit)>) -> Outcome<()> {
    for (revision, edit) in edits {
        let edited = target.range.keys().edit_version(key.to_bytes(), revision, edit, None).await;
        // A new null version has already replaced the old one.
        if let Some(error) =
            edited.err().filter(|it| it.refusal() != Some(&RequestError::NoSuchVersion))
        {
            return Err(target.failure(key, PutError::Operation(error)));
        }
    }
    Ok(())
}
