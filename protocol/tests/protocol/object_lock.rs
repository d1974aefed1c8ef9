//! A key's record refuses to remove or change a protected version, whatever the coordinator believes about the bucket.

use kvorum_protocol::codec::{decode, encode};
use kvorum_protocol::version::{ConditionalWrite, Decision};
use kvorum_protocol::{
    ACL_TAG, About, Change, Lock, OperationId, Retention, RetentionMode, Tag, VersionEdit,
    VersionSet, Versioning,
};

use crate::samples::consensus::{decide, write};
use crate::samples::{WRITTEN_MS, value};

const UNTIL_MS: u64 = WRITTEN_MS + 1_000;

struct Key {
    set: VersionSet,
    writes: u64,
    /// The revision of the locked version.
    locked: u64,
    passed_ms: u64,
}

fn retention(mode: RetentionMode, until_ms: u64) -> Option<Retention> {
    Some(Retention { mode, until_ms })
}

impl Key {
    fn locked(lock: Lock, versioning: Versioning) -> Key {
        let mut key =
            Key { set: VersionSet::default(), writes: 0, locked: 0, passed_ms: WRITTEN_MS };
        key.write(value("kept"), |it| {
            (it.about, it.versioning) = (About::default().with_lock(lock), versioning)
        });
        key.locked = key.set.revision();
        key
    }

    fn retained(mode: RetentionMode) -> Key {
        Key::locked(Lock { retention: retention(mode, UNTIL_MS), hold: false }, Versioning::Enabled)
    }

    fn write(&mut self, change: Change, adjust: impl FnOnce(&mut ConditionalWrite)) -> Decision {
        self.writes += 1;
        let mut write = write(self.writes, change, None);
        (write.versioning, write.passed_ms) = (Versioning::Enabled, self.passed_ms);
        adjust(&mut write);
        decide(&mut self.set, write)
    }

    fn refuses(&mut self, edit: VersionEdit) -> bool {
        self.write(Change::Edit(self.locked, edit.into()), |_| ()) == Decision::Locked
    }

    fn has_version(&self) -> bool {
        self.set
            .values()
            .any(|(dot, version)| dot.counter == self.locked && version.value == "kept")
    }
}

#[test]
fn compliance_is_only_extended_until_its_date() {
    let mut key = Key::retained(RetentionMode::Compliance);
    let retain = |retention| VersionEdit::Retain { retention, bypass: true };
    for edit in [
        VersionEdit::Remove,
        VersionEdit::RemoveBypassing,
        retain(None),
        retain(retention(RetentionMode::Compliance, UNTIL_MS - 1)),
        retain(retention(RetentionMode::Governance, UNTIL_MS + 1)),
    ] {
        assert!(key.refuses(edit.clone()), "{edit:?}");
    }
    assert!(!key.refuses(retain(retention(RetentionMode::Compliance, UNTIL_MS + 1))));
    key.passed_ms = UNTIL_MS;
    assert!(key.refuses(VersionEdit::Remove) && key.has_version());
    key.passed_ms = UNTIL_MS + 1;
    assert!(!key.refuses(VersionEdit::Remove) && !key.has_version());
}

#[test]
fn governance_yields_to_a_bypass_but_a_hold_does_not() {
    let mut key = Key::retained(RetentionMode::Governance);
    assert!(key.refuses(VersionEdit::Remove));
    assert!(key.refuses(VersionEdit::Retain {
        retention: retention(RetentionMode::Compliance, UNTIL_MS),
        bypass: false
    }));
    assert!(!key.refuses(VersionEdit::Hold { hold: true }));
    assert!(key.refuses(VersionEdit::RemoveBypassing));
    assert!(!key.refuses(VersionEdit::Hold { hold: false }));
    assert!(!key.refuses(VersionEdit::RemoveBypassing) && !key.has_version());
}

#[test]
fn a_stale_coordinator_does_not_replace_a_protected_null_version() {
    let mut key = Key::locked(Lock { retention: None, hold: true }, Versioning::Off);
    for versioning in [Versioning::Off, Versioning::Suspended] {
        for change in [value("other"), Change::Delete] {
            assert_eq!(key.write(change, |it| it.versioning = versioning), Decision::Locked);
        }
    }
    assert_ne!(key.write(value("newer"), |_| ()), Decision::Locked);
    assert_ne!(key.write(Change::Delete, |_| ()), Decision::Locked);
    assert!(key.has_version());
}

#[test]
fn a_protected_version_keeps_its_revision_and_its_metadata() {
    let mut key = Key::retained(RetentionMode::Compliance);
    let newest = key.locked;
    assert_eq!(key.write(value("older"), |it| it.beneath = Some(newest)), Decision::Locked);
    let retag = |name: &str| VersionEdit::Retag {
        prefix: name.into(),
        tags: vec![Tag { name: name.into(), value: "x".into() }],
    };
    assert_eq!(
        [":etag", "owner", ":tag:year", ACL_TAG].map(|name| key.refuses(retag(name))),
        [true, true, false, false]
    );
}

#[test]
fn an_upload_cannot_take_the_actor_of_a_version() {
    let mut key = Key::retained(RetentionMode::Compliance);
    let actor = key.set.current().unwrap().0.actor;
    let forged = OperationId(u128::from(actor.0) << 64).at(WRITTEN_MS * 1_000 + 500);
    key.write(Change::Begin { begun_ms: WRITTEN_MS }, |it| it.operation = forged);
    assert_eq!(key.write(Change::Abort { upload: actor }, |_| ()), Decision::NoSuchUpload);
    assert!(key.has_version());
}

#[test]
fn a_lock_is_stored_and_changes_the_live_digest() {
    let mut key = Key::retained(RetentionMode::Governance);
    let before = key.set.live_digest();
    assert!(!key.refuses(VersionEdit::Retain {
        retention: retention(RetentionMode::Governance, UNTIL_MS + 1),
        bypass: false
    }));
    assert_ne!(key.set.live_digest(), before);
    assert_eq!(decode(encode(&key.set)), Ok(key.set));
}
