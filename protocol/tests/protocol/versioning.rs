//! Versioning, compared with a list of versions that follows Amazon S3's rules.

use kvorum_protocol::codec::{decode, encode};
use kvorum_protocol::limits::{ALWAYS_INLINE_BYTES, INLINE_VALUE_BYTES, VERSIONS};
use kvorum_protocol::version::Decision::{self, Applied};
use kvorum_protocol::version::{ConditionalWrite, Floor, HistoryEntry};
use kvorum_protocol::{About, Change, INCOMPLETE_TAG, VersionEdit, VersionSet, Versioning};

use crate::samples::consensus::{decide, leading, write};
use crate::samples::value;
use crate::samples::versions::retag;
use crate::uploads::draw;

fn apply(set: &mut VersionSet, versioning: Versioning, change: Change) -> Decision {
    decide(set, ConditionalWrite { versioning, ..write(set.rank().1 + 1, change, None) })
}

fn entries(set: &VersionSet) -> Vec<HistoryEntry> {
    set.history().into_iter().rev().map(|it| it.1).collect()
}

fn sized(bytes: usize, expires_at_ms: Option<u64>) -> Change {
    Change::Value { bytes: vec![0; bytes].into(), expires_at_ms }
}

#[test]
fn random_puts_deletes_and_removals_give_the_history_of_the_model() {
    for first in 0..500 {
        let (mut seed, mut set, mut model) =
            (first, leading(Floor::default()), Vec::<HistoryEntry>::new());
        for revision in 1..30 {
            let (is_null, kind) = (draw(&mut seed, 3) == 0, draw(&mut seed, 3));
            let change = if kind == 0 && !model.is_empty() {
                let removed = model.remove(draw(&mut seed, model.len()));
                Change::Edit(removed.revision, VersionEdit::Remove.into())
            } else {
                model.retain(|it| !(it.is_null && is_null));
                model.push(HistoryEntry { revision, is_null, is_marker: kind == 1 });
                if kind == 1 { Change::Delete } else { value("v") }
            };
            let versioning = if is_null { Versioning::Suspended } else { Versioning::Enabled };
            assert_eq!(apply(&mut set, versioning, change), Applied(revision), "seed {first}");
            set = decode(encode(&set)).unwrap();
            let current = model.last().filter(|it| !it.is_marker).map_or(0, |it| it.revision);
            assert_eq!(
                (&entries(&set), set.revision(), set.is_tombstone()),
                (&model, current, model.is_empty()),
                "seed {first}"
            );
        }
    }
}

#[test]
fn a_retry_is_told_the_versioning_of_its_write_even_if_that_is_gone() {
    let mut set = leading(Floor::default());
    set.set_bucket_revision(1);
    apply(&mut set, Versioning::Enabled, value("removed"));
    apply(&mut set, Versioning::Suspended, value("replaced"));
    let [replaced, removed] = [0, 1].map(|age| set.history()[age].0.0);
    apply(&mut set, Versioning::Suspended, value("null"));
    apply(&mut set, Versioning::Suspended, Change::Edit(1, VersionEdit::Remove.into()));
    assert_eq!(set.versioning_of(replaced, Versioning::Enabled), Versioning::Suspended);
    assert_eq!(set.versioning_of(removed, Versioning::Suspended), Versioning::Enabled);
}

fn insert(set: &mut VersionSet, versioning: Versioning, change: Change, beneath: u64) -> Decision {
    let write = write(set.rank().1 + 1, change, None);
    decide(set, ConditionalWrite { versioning, beneath: Some(beneath), ..write })
}

#[test]
fn an_old_version_goes_beneath_the_newest_which_keeps_its_value_and_role() {
    let entry = |revision, is_null, is_marker| HistoryEntry { revision, is_null, is_marker };
    let mut set = leading(Floor::default());
    assert_eq!(
        insert(&mut set, Versioning::Enabled, value("old"), 0),
        Decision::ConditionFailed(0)
    );
    apply(&mut set, Versioning::Suspended, value("newest"));
    let (dot, newest) = set.current().cloned().unwrap();
    assert_eq!(insert(&mut set, Versioning::Enabled, value("old"), 1), Applied(2));
    assert_eq!(insert(&mut set, Versioning::Enabled, Change::Delete, 3), Applied(4));
    for (versioning, beneath) in [(Versioning::Enabled, 2), (Versioning::Suspended, 5)] {
        assert_eq!(
            insert(&mut set, versioning, value("no"), beneath),
            Decision::ConditionFailed(5)
        );
    }
    set = decode(encode(&set)).unwrap();
    assert_eq!(
        entries(&set),
        [entry(2, false, false), entry(4, false, true), entry(5, true, false)]
    );
    assert_eq!(set.current().map(|it| (it.0.actor, &it.1)), Some((dot.actor, &newest)));

    assert_eq!(apply(&mut set, Versioning::Enabled, Change::Delete), Applied(6));
    assert_eq!(insert(&mut set, Versioning::Suspended, value("null"), 6), Applied(7));
    assert_eq!(entries(&set)[2..], [entry(7, true, false), entry(8, false, true)]);
    assert_eq!(set.revision(), 0);
}

#[test]
fn the_tag_of_an_incomplete_history_names_the_last_copied_version_and_outlives_an_expiry() {
    let newest_tag = |set: &VersionSet| {
        let (_, newest) = set.history()[0].0;
        newest.about.tag(INCOMPLETE_TAG).map(str::to_owned)
    };
    let versioning = Versioning::Enabled;
    let mut set = leading(Floor::default());
    let about = About::default().tagged_incomplete(None).unwrap();
    decide(&mut set, ConditionalWrite { versioning, about, ..write(1, sized(1, Some(5)), None) });
    let about = About { written_ms: Some(42), ..About::default() };
    let old = write(2, value("old"), None);
    decide(&mut set, ConditionalWrite { versioning, about, beneath: Some(1), ..old });
    assert_eq!(newest_tag(&set).as_deref(), Some("42"));
    set.delete_expired(5);
    assert_eq!((set.revision(), newest_tag(&set).as_deref()), (0, Some("42")));
}

#[test]
fn as_many_versions_fit_beneath_the_newest_as_before_it() {
    for (newest, most) in [(value("v"), VERSIONS), (Change::Delete, VERSIONS + 1)] {
        let mut set = leading(Floor::default());
        apply(&mut set, Versioning::Enabled, newest);
        let mut beneath = 1;
        while let Applied(revision) = insert(&mut set, Versioning::Enabled, Change::Delete, beneath)
        {
            beneath = revision + 1;
            assert!(entries(&set).len() <= most);
        }
        assert_eq!(entries(&set).len(), most);
    }
}

#[test]
fn neither_an_expiry_nor_a_coordinator_with_old_settings_uncovers_an_older_version() {
    let mut set = leading(Floor::default());
    apply(&mut set, Versioning::Enabled, value("kept"));
    apply(&mut set, Versioning::Enabled, sized(1, Some(5)));
    set.delete_expired(5);
    assert_eq!((set.revision(), entries(&set).len()), (0, 2));
    apply(&mut set, Versioning::Off, value("null"));
    apply(&mut set, Versioning::Off, Change::Delete);
    assert_eq!((set.revision(), entries(&set).len(), entries(&set)[0].revision), (0, 3, 1));
}

#[test]
fn a_full_record_refuses_puts_and_drops_no_version() {
    let mut set = leading(Floor::default());
    let mut add = |change| apply(&mut set, Versioning::Enabled, change);
    assert_eq!(add(sized(INLINE_VALUE_BYTES, None)), Applied(1));
    assert_eq!(add(sized(ALWAYS_INLINE_BYTES + 1, None)), Decision::NeedsUpload);
    (1..VERSIONS)
        .for_each(|_| assert!(matches!(add(sized(ALWAYS_INLINE_BYTES, None)), Applied(_))));
    assert_eq!(add(value("v")), Decision::TooManyVersions);
    assert!(matches!(
        [add(Change::Delete), add(Change::Delete)],
        [Applied(_), Decision::TooManyVersions]
    ));
    assert_eq!(entries(&set).len(), VERSIONS + 1);
}

#[test]
fn a_full_record_has_room_for_one_copied_version() {
    let mut set = leading(Floor::default());
    for _ in 0..VERSIONS {
        apply(&mut set, Versioning::Enabled, value("v"));
    }
    for beneath in [None, Some(VERSIONS as u64)] {
        let mut set = set.clone();
        let mut copy = |beneath| {
            let put = write(set.rank().1 + 1, value("copy"), None);
            let versioning = Versioning::Enabled;
            decide(&mut set, ConditionalWrite { versioning, beneath, is_copy: true, ..put })
        };
        assert!(matches!(copy(beneath), Applied(_)));
        assert_eq!(copy(None), Decision::TooManyVersions);
    }
}

#[test]
fn new_tags_keep_the_revision_and_are_seen_by_anti_entropy() {
    let mut set = leading(Floor::default());
    apply(&mut set, Versioning::Off, value("v"));
    let before = set.live_digest();
    assert_eq!(
        apply(&mut set, Versioning::Off, Change::Edit(2, retag().into())),
        Decision::NoSuchVersion
    );
    apply(&mut set, Versioning::Off, Change::Edit(1, retag().into()));
    assert_eq!((set.revision(), set.current().unwrap().1.about.tag("place")), (1, Some("Lisbon")));
    assert_ne!(set.live_digest(), before);
}
