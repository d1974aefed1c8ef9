//! One table of all requests: each one's name and kind, and where it has its bucket, key and options.
//!
//! The table has no default row, so a new request does not compile until it is listed here.

use super::{BatchGet, BatchPut, Delete, Get, List, Put, Request, RequestOptions, Update};
use crate::key::{BucketName, Key};
use crate::message::change::{ChangeAsk, ClusterAsk};
use crate::message::cluster::{Repair, RepairTarget};
use crate::message::redundancy::ListAtRisk;
use crate::message::upload::{
    BeginUpload, FinishUpload, GetRange, LocatePart, PlacePart, PutFragment, PutPiece, SealPart,
    TakeParts, UploadRequest,
};
use crate::message::usage::UsageAsk;
use crate::message::versions::{EditVersion, GetVersions, ListVersions};
use crate::message::watch::{BatchGetState, GetState, RecentKeys};
use crate::message::why::Why;

/// What a request does with keys. A node's metrics count requests by their kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum RequestKind {
    /// Stores a value, or begins or completes an upload.
    Put,
    /// Reads one key.
    Get,
    /// Deletes a key, or aborts an upload.
    Delete,
    /// Lists keys, versions or uploads.
    List,
    /// Stores several values.
    BatchPut,
    /// Reads several keys.
    BatchGet,
    /// Applies an operation to a CRDT, or edits a version.
    Update,
    /// Any other request: topology, status, diagnosis and buckets, but also transfers of parts.
    Admin,
}

impl RequestKind {
    /// All kinds in the order of their declaration, each with its label in the metrics.
    pub const LABELS: [(RequestKind, &'static str); 8] = [
        (RequestKind::Put, "put"),
        (RequestKind::Get, "get"),
        (RequestKind::Delete, "delete"),
        (RequestKind::List, "list"),
        (RequestKind::BatchPut, "batch_put"),
        (RequestKind::BatchGet, "batch_get"),
        (RequestKind::Update, "update"),
        (RequestKind::Admin, "admin"),
    ];
}

/// A request's row of the table.
struct Row<'a> {
    name: &'static str,
    kind: RequestKind,
    fields: Fields<&'a BucketName, &'a Key, &'a RequestOptions>,
}

/// Shared or mutable references to the fields that a request has.
struct Fields<B, K, O> {
    bucket: Option<B>,
    key: Option<K>,
    options: Option<O>,
}

/// Each row is a pattern, the name, the kind, and the fields that the pattern binds.
macro_rules! table {
    ($($pattern:pat => $name:literal, $kind:ident, [$($field:ident),*];)*) => {
        impl Request {
            /// Inlined, so that each accessor computes only its own column.
            #[inline(always)]
            fn row(&self) -> Row<'_> {
                let mut fields = Fields { bucket: None, key: None, options: None };
                let (name, kind) = match self.bare() {
                    Request::InSession { .. } => unreachable!("a bare request has no session"),
                    $($pattern => {
                        $(fields.$field = Some($field);)*
                        ($name, RequestKind::$kind)
                    })*
                };
                Row { name, kind, fields }
            }

            fn fields_mut(&mut self) -> Fields<&mut BucketName, &mut Key, &mut RequestOptions> {
                let mut fields = Fields { bucket: None, key: None, options: None };
                match self {
                    Request::InSession { request, .. } => return request.fields_mut(),
                    $($pattern => {
                        $(fields.$field = Some($field);)*
                    })*
                }
                fields
            }
        }
    };
}

table! {
    // Single keys.
    Request::Put(Put { bucket, key, options, .. }) => "put", Put, [bucket, key, options];
    Request::Get(Get { bucket, key, options, .. }) => "get", Get, [bucket, key, options];
    Request::GetStored(Get { bucket, key, options, .. }) => "get stored", Get, [bucket, key, options];
    Request::GetState(GetState { bucket, key, options, .. }) => "get state", Get, [bucket, key, options];
    Request::GetVersions(GetVersions { bucket, key, options, .. }) => "get versions", Get, [bucket, key, options];
    Request::Delete(Delete { bucket, key, options, .. }) => "delete", Delete, [bucket, key, options];
    Request::Update(Update { bucket, key, options, .. }) => "update", Update, [bucket, key, options];
    Request::EditVersion(EditVersion { bucket, key, options, .. }) => "edit version", Update, [bucket, key, options];

    // Batches and listings.
    Request::BatchPut(BatchPut { bucket, options, .. }) => "batch put", BatchPut, [bucket, options];
    Request::BatchGet(BatchGet { bucket, options, .. }) => "batch get", BatchGet, [bucket, options];
    Request::BatchGetState(BatchGetState { bucket, options, .. }) => "batch get state", BatchGet, [bucket, options];
    Request::List(List { bucket, options, .. }) => "list", List, [bucket, options];
    Request::ListDigests(List { bucket, options, .. }) => "list digests", List, [bucket, options];
    Request::Conflicts(List { bucket, options, .. }) => "conflicts", List, [bucket, options];
    Request::Uploads(List { bucket, options, .. }) => "uploads", List, [bucket, options];
    Request::ListVersions(ListVersions { list: List { bucket, options, .. }, .. }) => "list versions", List, [bucket, options];
    Request::RecentKeys(RecentKeys { bucket, options, .. }) => "recent keys", Admin, [bucket, options];

    // Large values.
    Request::BeginUpload(BeginUpload { bucket, key, options, .. }) => "begin upload", Put, [bucket, key, options];
    Request::FinishUpload(FinishUpload { bucket, key, options, .. }) => "finish upload", Put, [bucket, key, options];
    Request::AbortUpload(UploadRequest { bucket, key, options, .. }) => "abort upload", Delete, [bucket, key, options];
    Request::UploadedParts(UploadRequest { bucket, key, options, .. }) => "uploaded parts", Admin, [bucket, key, options];
    Request::DiscardParts(UploadRequest { bucket, key, options, .. }) => "discard parts", Admin, [bucket, key, options];
    Request::PlacePart(PlacePart { bucket, key, options, .. }) => "place part", Admin, [bucket, key, options];
    Request::PutPiece(PutPiece { bucket, key, options, .. }) => "put piece", Admin, [bucket, key, options];
    Request::SealPart(SealPart { bucket, key, options, .. }) => "seal part", Admin, [bucket, key, options];
    Request::GetRange(GetRange { bucket, key, options, .. }) => "get range", Admin, [bucket, key, options];
    Request::TakeParts(TakeParts { bucket, key, options, .. }) => "take parts", Admin, [bucket, key, options];
    Request::PutFragment(PutFragment { bucket, key, options, .. }) => "put fragment", Admin, [bucket, key, options];
    Request::LocatePart(LocatePart { bucket, key, options, .. }) => "locate part", Admin, [bucket, key, options];
    Request::AtRisk(ListAtRisk { options, .. }) => "at risk", Admin, [options];

    // Diagnosis and repair.
    Request::Why(Why { bucket, key, options, .. }) => "why", Admin, [bucket, key, options];
    Request::Repair(Repair { target: RepairTarget::Key { bucket, key }, options, .. }) => "repair", Admin, [bucket, key, options];
    Request::Repair(Repair { options, .. }) => "repair", Admin, [options];
    Request::Topology(_) => "topology", Admin, [];
    Request::Status(_) => "status", Admin, [];
    Request::Diag(_) => "diag", Admin, [];
    Request::Hints(_) => "hints", Admin, [];
    Request::Tombstones(_) => "tombstones", Admin, [];
    Request::Tasks(_) => "tasks", Admin, [];
    Request::TasksFloor { .. } => "tasks", Admin, [];

    // Membership, buckets and access.
    Request::Cluster(ClusterAsk { options, .. }) => "cluster", Admin, [options];
    Request::Change(ChangeAsk { options, .. }) => "change", Admin, [options];
    Request::BucketVacancy { options, .. } => "bucket vacancy", Admin, [options];
    Request::LocalList { .. } => "local list", Admin, [];
    Request::BucketCreate(_) => "bucket create", Admin, [];
    Request::BucketSet(_) => "bucket set", Admin, [];
    Request::BucketShow(_) => "bucket show", Admin, [];
    Request::BucketList(_) => "bucket list", Admin, [];
    Request::BucketDelete(_) => "bucket delete", Admin, [];
    Request::QuotaSet(_) => "quota set", Admin, [];
    Request::Usage(UsageAsk { options, .. }) => "usage", Admin, [options];
    Request::TokenCreate(_) => "token create", Admin, [];
    Request::TokenList(_) => "token list", Admin, [];
    Request::TokenExport(_) => "token export", Admin, [];
    Request::TokenRevoke(_) => "token revoke", Admin, [];
    Request::GatewayTokens(_) => "gateway tokens", Admin, [];
    Request::CertificateRevoke(_) => "certificate revoke", Admin, [];
}

impl Request {
    /// The request's name in logs and traces.
    pub fn name(&self) -> &'static str {
        self.row().name
    }

    /// What the request does with keys.
    pub fn kind(&self) -> RequestKind {
        self.row().kind
    }

    /// Whether the request may modify a key.
    pub fn is_write(&self) -> bool {
        matches!(
            self.kind(),
            RequestKind::Put | RequestKind::Delete | RequestKind::BatchPut | RequestKind::Update
        )
    }

    /// The request's options; `None` for administrative requests that have none.
    pub fn options(&self) -> Option<&RequestOptions> {
        self.row().fields.options
    }

    /// Mutable access to [`Request::options`], for example to set the remaining deadline before forwarding.
    pub fn options_mut(&mut self) -> Option<&mut RequestOptions> {
        self.fields_mut().options
    }

    /// The bucket of a request for one key, a batch or a listing.
    pub fn bucket(&self) -> Option<&BucketName> {
        self.row().fields.bucket
    }

    /// Mutable access to [`Request::bucket`], to add the bucket's generation.
    pub fn bucket_mut(&mut self) -> Option<&mut BucketName> {
        self.fields_mut().bucket
    }

    /// The bucket and key by which a request for one key is routed.
    pub fn key(&self) -> Option<(&BucketName, &Key)> {
        let Fields { bucket, key, .. } = self.row().fields;
        bucket.zip(key)
    }
}
