//! Which requests the audit log records, and how it describes them.
//!
//! The match is exhaustive, so a new request does not compile without that decision.

use std::cmp::Reverse;

use kvorum_protocol::access::S3Role;
use kvorum_protocol::message::{
    BatchPut, BucketSet, ChangeStep, EditVersion, FinishUpload, HintsAsk, Put, PutItem, Quota,
    TasksAsk, TokenCreate,
};
use kvorum_protocol::{
    ACL_TAG, BucketName, Context, DefaultRetention, Key, Replaces, Request, Retention, VersionEdit,
};
use kvorum_ring::NodeId;
use webpki::BorrowedCertRevocationList;

use crate::epoch::decode_layout;

/// The keys under which S3 gateways keep the ACLs and lifecycle rules of buckets, in their own bucket.
const S3_CONFIGURATIONS: &[u8] = b"bucket/";

/// With the longest key, a line stays below the 48 KiB at which journald splits it.
const DETAIL_BYTES: usize = 8 << 10;

/// The longest key and detail of a refusal. A caller without rights must not be able to fill the disk.
const REFUSED_BYTES: usize = 256;

pub(super) struct Action {
    pub(super) name: &'static str,
    pub(super) bucket: Option<String>,
    pub(super) key: Option<String>,
    pub(super) detail: Option<String>,
}

impl Action {
    /// The request's name, with its bucket and key if it has them.
    pub(super) fn of(request: &Request) -> Action {
        let bucket = match request.bare() {
            Request::BucketCreate(set) | Request::BucketSet(set) => Some(&set.bucket.name),
            Request::QuotaSet(set) => Some(&set.name),
            Request::BucketDelete(it) | Request::BucketShow(it) => Some(&it.name),
            other => other.bucket(),
        };
        Action {
            name: request.name(),
            bucket: bucket.map(|bucket| bucket.plain().to_string()),
            key: request.key().map(|(_, key)| key.to_string()),
            detail: None,
        }
    }

    fn detailed(request: &Request, detail: String) -> Action {
        Action { detail: Some(shortened(detail, DETAIL_BYTES)), ..Action::of(request) }
    }

    /// The action for the line of a refusal.
    pub(super) fn brief(self) -> Action {
        let shorten = |text| shortened(text, REFUSED_BYTES);
        Action { key: self.key.map(shorten), detail: self.detail.map(shorten), ..self }
    }
}

fn shortened(mut text: String, bytes: usize) -> String {
    if text.len() > bytes {
        text.truncate(text.floor_char_boundary(bytes));
        text += "...";
    }
    text
}

/// How the log describes a request. `None` if it is logged only when it is refused.
pub(super) fn audited(request: &Request) -> Option<Action> {
    let detail = match request {
        Request::BucketCreate(set) | Request::BucketSet(set) => bucket_settings(set),
        Request::QuotaSet(set) => quota_limits(set.quota),
        Request::TokenCreate(create) => new_token(create),
        Request::TokenRevoke(revoke) => format!("token {}", revoke.id),
        Request::Change(change) => layout_change(&change.step),
        Request::TasksFloor { bytes_per_s } => format!("floor of {bytes_per_s} bytes per second"),
        Request::Hints(HintsAsk { paused }) => pause_or_resume((*paused)?).to_owned(),
        Request::Tasks(TasksAsk { kinds, paused }) => {
            let verb = pause_or_resume((*paused)?);
            let kinds = Vec::from_iter(kinds.iter().map(|kind| kind.name()));
            format!("{verb} {}", if kinds.is_empty() { "all".to_owned() } else { kinds.join(",") })
        }
        // An empty list only asks for the enforced ones.
        Request::CertificateRevoke(revoke) if revoke.list.is_empty() => return None,
        Request::CertificateRevoke(revoke) => revoked_serials(&revoke.list),
        Request::BucketDelete(_) | Request::TokenExport(_) => return Some(Action::of(request)),
        Request::EditVersion(edit) => return version_edit(request, edit),
        Request::BatchPut(batch) => audited_items(batch)?,
        Request::Put(Put { replaces, .. })
        | Request::FinishUpload(FinishUpload { replaces, .. })
            if replaces_null_version(replaces) =>
        {
            return Some(Action { name: "replace null version", ..Action::of(request) });
        }
        Request::Put(_) | Request::Delete(_) | Request::Update(_) | Request::FinishUpload(_) => {
            let (bucket, key) = request.key()?;
            return is_s3_configuration(bucket, key).then(|| Action::of(request));
        }
        Request::InSession { request, .. } => return audited(request),
        // These read.
        Request::Get(_)
        | Request::GetStored(_)
        | Request::GetState(_)
        | Request::GetVersions(_)
        | Request::GetRange(_) => return None,
        Request::BatchGet(_)
        | Request::BatchGetState(_)
        | Request::RecentKeys(_)
        | Request::Conflicts(_) => return None,
        Request::List(_)
        | Request::ListDigests(_)
        | Request::ListVersions(_)
        | Request::Uploads(_) => return None,
        Request::Topology(_) | Request::Status(_) | Request::Diag(_) | Request::Cluster(_) => {
            return None;
        }
        Request::Usage(_) => return None,
        Request::Why(_) | Request::AtRisk(_) | Request::Tombstones(_) | Request::LocatePart(_) => {
            return None;
        }
        Request::BucketShow(_) | Request::BucketList(_) | Request::BucketVacancy { .. } => {
            return None;
        }
        Request::TokenList(_) | Request::GatewayTokens(_) | Request::LocalList { .. } => {
            return None;
        }
        // These change only open uploads, or copy what a replica already has.
        Request::BeginUpload(_) | Request::AbortUpload(_) | Request::UploadedParts(_) => {
            return None;
        }
        Request::PlacePart(_)
        | Request::PutPiece(_)
        | Request::PutFragment(_)
        | Request::SealPart(_) => return None,
        Request::TakeParts(_) | Request::DiscardParts(_) | Request::Repair(_) => return None,
    };
    Some(Action::detailed(request, detail))
}

fn audited_items(batch: &BatchPut) -> Option<String> {
    let is_audited = |item: &&PutItem| {
        replaces_null_version(&item.replaces) || is_s3_configuration(&batch.bucket, &item.key)
    };
    let keys = Vec::from_iter(batch.items.iter().filter(is_audited).map(|item| &item.key));
    let first = keys.first()?;
    Some(format!("{} keys, the first is {first}", keys.len()))
}

fn is_s3_configuration(bucket: &BucketName, key: &Key) -> bool {
    key.as_bytes().starts_with(S3_CONFIGURATIONS) && bucket.is_s3_state()
}

/// A restore or a mirror removes a key's null version in this way, even if versioning is enabled.
fn replaces_null_version(replaces: &Replaces<Context>) -> bool {
    matches!(
        replaces,
        Replaces::Version { is_null: true, .. } | Replaces::OldVersion { is_null: true, .. }
    )
}

fn pause_or_resume(paused: bool) -> &'static str {
    if paused { "pause" } else { "resume" }
}

fn version_edit(request: &Request, edit: &EditVersion) -> Option<Action> {
    let mut detail = format!("revision {}", edit.revision);
    let name = match &edit.edit {
        VersionEdit::Remove | VersionEdit::RemoveBypassing => "remove version",
        VersionEdit::Retag { tags, .. } if tags.iter().any(|tag| tag.name == ACL_TAG) => "set acl",
        VersionEdit::Retag { .. } => return None,
        VersionEdit::Retain { retention: None, .. } => "remove retention",
        VersionEdit::Retain { retention: Some(Retention { mode, until_ms }), .. } => {
            detail += &format!(", {mode} until_ms {until_ms}");
            "set retention"
        }
        VersionEdit::Hold { hold: true } => "place legal hold",
        VersionEdit::Hold { hold: false } => "lift legal hold",
    };
    if edit.edit.bypasses_governance() {
        detail += ", bypassing governance";
    }
    Some(Action { name, ..Action::detailed(request, detail) })
}

fn quota_limits(quota: Quota) -> String {
    let text = |limit: Option<u64>| limit.map_or("unlimited".to_owned(), |it| it.to_string());
    format!("bytes {}, versions {}", text(quota.bytes), text(quota.versions))
}

fn bucket_settings(set: &BucketSet) -> String {
    let settings = &set.bucket.settings;
    let mut text = format!("rule {}", settings.rule.name());
    let numbers = [
        ("n", settings.n().map(u64::from)),
        ("r", settings.r.map(u64::from)),
        ("w", settings.w.map(u64::from)),
        ("ttl_ms", settings.ttl_ms),
        ("erasure code over", settings.inline_bytes.map(u64::from)),
    ];
    for (name, number) in numbers {
        if let Some(number) = number {
            text += &format!(", {name} {number}");
        }
    }
    if let Some(state) = settings.state {
        text += &format!(", versioning {:?}", state.versioning).to_lowercase();
    }
    if let Some(lock) = settings.lock {
        text += ", object lock";
        if let Some(DefaultRetention { mode, duration_ms }) = lock.default_retention {
            text += &format!(", default retention {mode} for {duration_ms} ms");
        }
    }
    text
}

fn new_token(TokenCreate { id, terms, scope }: &TokenCreate) -> String {
    let kind = match scope.s3 {
        None => "token",
        Some(S3Role::Anonymous) => "anonymous token",
        Some(_) => "S3 key",
    };
    let grants = terms.grants.iter().map(ToString::to_string);
    let grants = Vec::from_iter(grants.chain(scope.prefixes.iter().map(ToString::to_string)));
    format!("{kind} {id} ({}): {}", terms.name, grants.join(" "))
}

/// The serial numbers on a revocation list, the latest revocation first.
fn revoked_serials(der: &[u8]) -> String {
    let Ok(list) = BorrowedCertRevocationList::from_der(der) else {
        return "a malformed list".to_owned();
    };
    let mut entries = Vec::from_iter((&list).into_iter().map_while(Result::ok));
    entries.sort_by_key(|entry| Reverse(entry.revocation_date));
    Vec::from_iter(entries.iter().map(|entry| serial_text(entry.serial_number))).join(" ")
}

/// A certificate's serial number as OpenSSL prints it.
pub(super) fn serial_text(serial: &[u8]) -> String {
    serial.iter().skip_while(|byte| **byte == 0).map(|byte| format!("{byte:02X}")).collect()
}

fn layout_change(step: &ChangeStep) -> String {
    match step {
        ChangeStep::Move { layout } => {
            let Ok(layout) = decode_layout(layout) else {
                return "move to a malformed layout".to_owned();
            };
            let members = layout.members().iter().map(|member| {
                format!("{} (weight {}, zone {})", member.id, member.weight.get(), member.zone)
            });
            format!("move to {}", Vec::from_iter(members).join(", "))
        }
        ChangeStep::Cancel => "cancel".to_owned(),
        ChangeStep::Lose { nodes, anew } => {
            let verb = if *anew { "force recovery without" } else { "remove" };
            format!("{verb} {}", Vec::from_iter(nodes.iter().map(NodeId::to_string)).join(" "))
        }
        ChangeStep::AddClass { n } => format!("add replication factor {n}"),
        ChangeStep::AllowConsensus => "allow consensus buckets".to_owned(),
        ChangeStep::RequireEncryption => "require encryption".to_owned(),
        ChangeStep::StartCatalog => "start the catalog".to_owned(),
    }
}
