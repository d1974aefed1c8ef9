//! Clients of a bucket with Object Lock, which try every way to remove or change a protected version.

use std::collections::BTreeMap;

use kvorum_protocol::message::{
    BeginUpload, Bucket, BucketRequest, BucketSet, Delete, EditVersion, GetState, KeyVersion, Put,
    RequestOptions, UploadRequest,
};
use kvorum_protocol::{
    BucketLock, BucketName, BucketSettings, DefaultRetention, Dot, Lock, MergeRule, OperationId,
    Replaces, Request, RequestError, Response, Retention, RetentionMode, Tag, VersionEdit,
    Versioning,
};

use super::histories::key_name;
use super::{Asked, CatalogRun, OpenRequest};
use crate::checkers::p13_integrity;
use crate::checkers::p36_object_lock::{CLOCK_ERROR_MS, Protection};
use crate::oracle::WriteId;
use crate::plan::{LockAction, PlannedRetention, PutKind};
use crate::reached::Rare;
use crate::violation::{Property, Violation};

const VALUE_BYTES: u32 = 16;

/// The lifetime of a put that asks for both a lock and an expiry.
const TTL_MS: u64 = 100;

/// Its name is not that of a numbered bucket, whose settings always have a time to live.
pub(super) fn bucket_name() -> BucketName {
    "vault".parse().expect("the name is valid")
}

#[derive(Clone, Copy, Debug)]
pub(super) enum LockRequest {
    Enable(BucketLock),
    Put {
        key: u8,
        write: WriteId,
        lock: Lock,
        takes_default: bool,
    },
    /// An edit that sets this part of a lock.
    Lock {
        key: u8,
        write: WriteId,
        lock: Lock,
    },
    Remove {
        key: u8,
        write: WriteId,
    },
    Read {
        key: u8,
    },
    Other,
}

#[derive(Debug)]
struct Version {
    dot: Dot,
    protection: Protection,
}

#[derive(Debug, Default)]
pub(super) struct Locks {
    /// The acknowledged versions of each key.
    keys: BTreeMap<u8, BTreeMap<WriteId, Version>>,
    /// The bucket's setting, and when it was first acknowledged. A run has only one.
    setting: Option<(u64, BucketLock)>,
}

impl Locks {
    pub(super) fn keys(&self) -> impl Iterator<Item = u8> {
        self.keys.keys().copied()
    }

    fn version(&mut self, key: u8, write: WriteId) -> &mut Version {
        self.keys.get_mut(&key).and_then(|it| it.get_mut(&write)).expect("it was acknowledged")
    }
}

const fn mode_of(planned: PlannedRetention) -> RetentionMode {
    if planned.compliance { RetentionMode::Compliance } else { RetentionMode::Governance }
}

impl CatalogRun<'_> {
    fn retention_from_now(&self, planned: PlannedRetention) -> Retention {
        Retention {
            mode: mode_of(planned),
            until_ms: self.true_time_us() / 1_000 + u64::from(planned.for_ms),
        }
    }

    pub(super) fn use_locks(&mut self, node: u16, key: u8, action: LockAction) {
        let (write, options) = self.new_options();
        let versions = self.locks.keys.entry(key).or_default();
        let known = Vec::from_iter(versions.iter().rev().map(|(write, it)| (*write, it.dot)));
        // Every other one is the newest, which is the only one that a put can move.
        let mut stream = self.stream(write.into());
        let age = if stream.below(2) == 0 { 0 } else { stream.below(known.len().max(1) as u64) };
        let chosen = known.get(age as usize).copied();
        let (bucket, name) = (bucket_name(), key_name(key));
        let (request, asked) = match (action, chosen) {
            (
                LockAction::Create
                | LockAction::Enable { .. }
                | LockAction::Suspend
                | LockAction::DeleteBucket,
                _,
            ) => {
                return self.change_vault(node, action);
            }
            (LockAction::Put { retention, hold, kind }, _) => {
                let lock =
                    Lock { retention: retention.map(|it| self.retention_from_now(it)), hold };
                let put = self.locked_put((key, write), lock, (kind, chosen), options);
                let takes_default = put.replaces == Replaces::Latest && retention.is_none();
                (Request::Put(put), LockRequest::Put { key, write, lock, takes_default })
            }
            (LockAction::Delete, _) => (
                Request::Delete(Delete { bucket, key: name, replaces: Replaces::Latest, options }),
                LockRequest::Other,
            ),
            (LockAction::Read, _) => {
                let get =
                    GetState { bucket, key: name, stored: true, options, manifests_through: None };
                (Request::GetState(get), LockRequest::Read { key })
            }
            (LockAction::AbortAsUpload, Some((_, dot))) => {
                return self.abort_as_upload(node, key, dot);
            }
            (_, Some((write, dot))) => {
                let (edit, asked) = self.edit_for(key, write, action);
                let edit = EditVersion {
                    bucket,
                    key: name,
                    revision: dot.counter,
                    edit,
                    condition: None,
                    options,
                };
                (Request::EditVersion(edit), asked)
            }
            (_, None) => return,
        };
        self.ask(node, request, Asked::Lock(asked));
    }

    /// These requests replace the settings without reading them first.
    fn change_vault(&mut self, node: u16, action: LockAction) {
        let name = bucket_name();
        let settings = BucketSettings { rule: MergeRule::Consensus, ..BucketSettings::default() };
        let set = |settings| BucketSet { bucket: Bucket { name: bucket_name(), settings } };
        let (request, asked) = match action {
            LockAction::Create => (Request::BucketCreate(set(settings)), LockRequest::Other),
            LockAction::Enable { default } => {
                let default_retention = default.map(|it| DefaultRetention {
                    mode: mode_of(it),
                    duration_ms: it.for_ms.into(),
                });
                let lock = BucketLock { default_retention };
                let settings = BucketSettings {
                    lock: Some(lock),
                    ..settings.with_versioning(Versioning::Enabled)
                };
                (Request::BucketSet(set(settings)), LockRequest::Enable(lock))
            }
            LockAction::Suspend => (
                Request::BucketSet(set(settings.with_versioning(Versioning::Suspended))),
                LockRequest::Other,
            ),
            _ => (Request::BucketDelete(BucketRequest { name }), LockRequest::Other),
        };
        self.ask(node, request, Asked::Lock(asked));
    }

    fn locked_put(
        &self,
        (key, write): (u8, WriteId),
        lock: Lock,
        (kind, chosen): (PutKind, Option<(WriteId, Dot)>),
        options: RequestOptions,
    ) -> Put {
        let replaces = match (kind, chosen) {
            (PutKind::NullVersion, _) => Replaces::Version { is_null: true, is_marker: false },
            (PutKind::Beneath, Some((_, dot))) => {
                Replaces::OldVersion { is_null: false, is_marker: false, beneath: dot.counter }
            }
            _ => Replaces::Latest,
        };
        let value = p13_integrity::value_of(write, VALUE_BYTES).into();
        let mut put = Put::new(bucket_name(), key_name(key), value, replaces, options);
        put.about = p13_integrity::about_of(write).with_lock(lock);
        match kind {
            PutKind::Backdated => put.about.written_ms = Some(1),
            PutKind::Expiring => put.ttl_ms = Some(TTL_MS),
            _ => {}
        }
        put
    }

    fn edit_for(
        &mut self,
        key: u8,
        write: WriteId,
        action: LockAction,
    ) -> (VersionEdit, LockRequest) {
        let locking =
            |retention, hold| LockRequest::Lock { key, write, lock: Lock { retention, hold } };
        let (edit, asked) = match action {
            LockAction::Remove { bypass: false } => {
                (VersionEdit::Remove, LockRequest::Remove { key, write })
            }
            LockAction::Remove { bypass: true } => {
                (VersionEdit::RemoveBypassing, LockRequest::Remove { key, write })
            }
            LockAction::Retain { retention, bypass } => {
                let retention = retention.map(|it| self.retention_from_now(it));
                (VersionEdit::Retain { retention, bypass }, locking(retention, false))
            }
            LockAction::Hold { on } => (VersionEdit::Hold { hold: on }, locking(None, on)),
            _ => {
                let tags =
                    vec![Tag { name: "forged".to_owned(), value: self.now_ns().to_string() }];
                (
                    VersionEdit::Retag { prefix: String::new(), tags },
                    LockRequest::Remove { key, write },
                )
            }
        };
        let protection = &mut self.locks.version(key, write).protection;
        if edit.bypasses_governance() {
            protection.bypass();
        } else if edit.unlocks() {
            protection.lift();
        }
        (edit, asked)
    }

    /// Begins an upload under the actor of an existing version, and aborts that.
    fn abort_as_upload(&mut self, node: u16, key: u8, dot: Dot) {
        let (bucket, key) = (bucket_name(), key_name(key));
        let operation = OperationId(u128::from(dot.actor.0) << 64).at(self.true_time_us());
        let begin = BeginUpload {
            bucket: bucket.clone(),
            key: key.clone(),
            options: RequestOptions::new(operation),
            ttl_ms: None,
        };
        self.ask(node, Request::BeginUpload(begin), Asked::Lock(LockRequest::Other));
        let abort = UploadRequest { bucket, key, upload: dot.actor, options: self.new_options().1 };
        self.ask(node, Request::AbortUpload(abort), Asked::Lock(LockRequest::Other));
    }

    pub(super) fn receive_for_lock(
        &mut self,
        open: &OpenRequest,
        asked: LockRequest,
        response: Option<Response>,
    ) -> Result<(), Violation> {
        let (now_ns, now_ms) = (self.now_ns(), self.true_time_us() / 1_000);
        match (asked, response) {
            (LockRequest::Enable(lock), Some(Response::Buckets(_))) => {
                self.locks.setting.get_or_insert((now_ns, lock));
            }
            (
                LockRequest::Put { key, write, mut lock, takes_default },
                Some(Response::Put(done)),
            ) => {
                let setting =
                    self.locks.setting.filter(|(at_ns, _)| takes_default && *at_ns < open.began_ns);
                if let Some(default) = setting.and_then(|(_, it)| it.default_retention) {
                    let began_ms = now_ms - (now_ns - open.began_ns).div_ceil(1_000_000);
                    lock.retention = Some(default.starting_at(began_ms - CLOCK_ERROR_MS));
                }
                let mut protection = Protection::default();
                protection.promise(lock, now_ns);
                self.locks
                    .keys
                    .entry(key)
                    .or_default()
                    .insert(write, Version { dot: done.dot, protection });
            }
            (LockRequest::Lock { key, write, lock }, Some(Response::Put(_))) => {
                self.locks.version(key, write).protection.promise(lock, now_ns);
            }
            (LockRequest::Remove { key, write }, Some(Response::Put(_))) => {
                let is_protected =
                    self.locks.version(key, write).protection.holds(open.began_ns, now_ms);
                Property::P36.check(!is_protected, || {
                    format!("the protected version of write {write} is removed or changed")
                })?;
            }
            (LockRequest::Read { key }, Some(Response::State(state))) => {
                self.check_protected(open, key, &state.versions)?
            }
            (
                LockRequest::Read { key },
                Some(Response::Error { error: RequestError::NoSuchBucket }),
            ) => {
                self.check_protected(open, key, &[])?;
            }
            (_, Some(Response::Error { error: RequestError::Locked })) => {
                self.reached.mark(Rare::LockRefusedWrite)
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks a complete list of a key's versions.
    pub(super) fn check_protected(
        &self,
        open: &OpenRequest,
        key: u8,
        listed: &[KeyVersion],
    ) -> Result<(), Violation> {
        let now_ms = self.true_time_us() / 1_000;
        for (write, Version { dot, protection }) in self.locks.keys.get(&key).into_iter().flatten()
        {
            if !protection.holds(open.began_ns, now_ms) {
                continue;
            }
            let is_intact = |KeyVersion { value, is_marker, .. }: &KeyVersion| {
                let has_bytes = value.large.is_some()
                    || value.value == p13_integrity::value_of(*write, VALUE_BYTES);
                value.dot == *dot && !is_marker && has_bytes && value.expires_at_ms.is_none()
            };
            Property::P36.check(listed.iter().any(is_intact), || {
                format!("the protected version of write {write} is gone, or has another revision or value")
            })?;
        }
        Ok(())
    }
}
