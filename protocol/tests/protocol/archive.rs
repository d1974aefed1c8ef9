//! Archived versions: when a write waits for the archive, and how a record keeps them.

use kvorum_protocol::codec::{decode, encode};
use kvorum_protocol::limits::{INLINE_VALUE_BYTES, KEPT_HISTORY_BYTES, VERSIONS};
use kvorum_protocol::version::{ArchiveId, ConditionalWrite, Decision, Floor};
use kvorum_protocol::{About, BucketName, Change, Key, VersionEdit, VersionSet, Versioning};
use kvorum_ring::KeyHash;

use crate::samples::consensus::{decide, leading, write};
use crate::uploads::draw;

fn put(set: &VersionSet, bytes: usize) -> ConditionalWrite {
    let change = Change::Value { bytes: vec![7; bytes].into(), expires_at_ms: None };
    let put = write(set.rank().1 + 1, change, None);
    ConditionalWrite { versioning: Versioning::Enabled, archived: Some(Vec::new()), ..put }
}

/// Decides a write as a coordinator does, which stores the contents that it is asked for.
fn apply(set: &mut VersionSet, mut write: ConditionalWrite) -> Decision {
    let decision = decide(set, write.clone());
    if decision != Decision::NeedsArchive {
        return decision;
    }
    write.archived = Some(set.unarchived(&write).map(ArchiveId::of).collect());
    decide(set, write)
}

/// A history with every optional field of a packed version.
pub(crate) fn varied_history(mut seed: u64, writes: usize) -> VersionSet {
    let mut set = leading(Floor::default());
    for _ in 0..writes {
        let mut write = put(&set, [4, 500, 9_000][draw(&mut seed, 3)]);
        let texts = ["", "0", "00ff", "00FF", "image/png", "d41d8cd98f00b204e9800998ecf8427e"];
        let mut text = || texts[draw(&mut seed, texts.len())].to_owned();
        let tags = [(":etag".to_owned(), text()), ("ab".to_owned(), text())];
        write.about = About::described(Some(text()).filter(|it| !it.is_empty()), tags);
        write.about.written_ms = [None, Some(0), Some(u64::MAX)][draw(&mut seed, 3)];
        write.operation.0 |= (draw(&mut seed, 256) as u128) << 56;
        match draw(&mut seed, 8) {
            0 => write.versioning = Versioning::Suspended,
            1 => write.change = Change::Delete,
            2 => write.change = Change::Edit(set.revision(), VersionEdit::Remove.into()),
            3 => write.beneath = Some(set.revision()),
            4 => write.about = About::default(),
            5 => {
                let bytes = vec![1; 300].into();
                write.change = Change::Value { bytes, expires_at_ms: Some(u64::MAX) };
            }
            _ => {}
        }
        apply(&mut set, write);
    }
    // This leaves no large contents in the record.
    let mut last = put(&set, 4);
    last.archived = Some(set.unarchived(&last).map(ArchiveId::of).collect());
    apply(&mut set, last);
    set
}

#[test]
fn a_record_with_archived_versions_decodes_to_itself() {
    for seed in 0..300 {
        let set = varied_history(seed, 40);
        assert!(set.versions().iter().any(|(_, it)| it.archived.is_some()), "seed {seed}");
        assert_eq!(decode::<VersionSet>(encode(&set)).unwrap(), set, "seed {seed}");
    }
}

#[test]
fn a_damaged_record_is_refused_or_can_be_encoded_again() {
    let encoded = encode(&varied_history(1, 12));
    for (index, flip) in (0..encoded.len()).flat_map(|index| [(index, 1), (index, 0xc0)]) {
        let mut damaged = encoded.to_vec();
        damaged[index] ^= flip;
        if let Ok(set) = decode::<VersionSet>(damaged.into()) {
            assert!(!encode(&set).is_empty());
        }
    }
}

#[test]
fn a_put_changes_nothing_until_the_old_contents_are_stored() {
    let mut set = leading(Floor::default());
    let first = put(&set, KEPT_HISTORY_BYTES + 1);
    apply(&mut set, first);
    let (before, second) = (set.clone(), ConditionalWrite { is_retry: true, ..put(&set, 1) });
    assert_eq!(decide(&mut set, second.clone()), Decision::NeedsArchive);
    assert_eq!(set, before);
    assert_eq!(apply(&mut set, second), Decision::Applied(2));
    assert_eq!(set.value_bytes(), 1);
    assert_eq!(set.history()[1].0.1.size(), KEPT_HISTORY_BYTES as u64 + 1);
}

#[test]
fn a_delete_needs_no_archive() {
    let mut set = leading(Floor::default());
    let first = put(&set, INLINE_VALUE_BYTES);
    apply(&mut set, first);
    let delete = ConditionalWrite { change: Change::Delete, ..put(&set, 0) };
    assert_eq!(decide(&mut set, delete), Decision::Applied(2));
}

#[test]
fn a_full_history_takes_a_few_bytes_for_each_version() {
    let mut set = leading(Floor::default());
    for number in 1..=VERSIONS as u64 {
        let mut write = put(&set, 1_024);
        write.operation.0 |= 1 << 127;
        assert_eq!(apply(&mut set, write), Decision::Applied(number));
    }
    assert!(encode(&set).len() < 30 * VERSIONS);
    let next = put(&set, 1);
    assert_eq!(apply(&mut set, next), Decision::TooManyVersions);
}

#[test]
fn contents_are_in_the_partition_of_their_key_under_a_hash_of_their_own() {
    let set = varied_history(1, 12);
    let key = Key::new("cat").unwrap();
    let plain: BucketName = "photos".parse().unwrap();
    for bucket in [plain.clone(), plain.with_generation(1_800_000_000_000)] {
        let archive = bucket.archive();
        assert_eq!(
            decode::<BucketName>(encode(&archive)).unwrap().in_catalog().into_owned(),
            bucket
        );
        assert!(archive.is_archive() && !bucket.is_archive());
        let mut hashes = vec![KeyHash::of(bucket.as_bytes(), key.as_bytes())];
        for id in set.versions().iter().map(ArchiveId::of) {
            let archive_key = id.key(&key).unwrap();
            assert_eq!(ArchiveId::split(&archive_key), Some((key.clone(), id)));
            let hash = KeyHash::of(archive.as_bytes(), archive_key.as_bytes());
            assert!(hash.0 >> 64 == hashes[0].0 >> 64 && !hashes.contains(&hash));
            hashes.push(hash);
        }
    }
}
