//! Tracks uploads in a key's version set. Each upload has a dedicated actor `u`.
//!
//! | clock | live | the upload |
//! |---|---|---|
//! | u:1 | u:1 | is open |
//! | u:2 | u:2 | is a value |
//! | u:2 | nothing of u | was a value, and was replaced or deleted |
//! | u:1 | nothing of u | was aborted; a finish may still be in flight |
//!
//! Ordinary merging therefore tells every replica the state of an upload, and fragment holders can query it. The rules are:
//!
//! - **An open upload is not a value.** Reads, sibling counts, contexts and "latest" ignore it. Otherwise any put would cancel it.
//! - **A finish always has the dot u:2**, wherever it is retried. A second dot could resurrect a replaced value whose parts are gone.
//! - **A finish always replaces the same versions.** "Latest" means the versions present when the upload began, whose dots the open version
//!   stores as its value. If each coordinator used its current versions, two uploads that are both finished twice could replace each other,
//!   and merging would lose both.
//! - **An abort never covers u:2**, so a concurrent finish wins.
//! - **The start time** does not affect merging. It is shown to users and used to abort abandoned uploads.

use bytes::Bytes;

use super::clock::{Actor, Clock, Dot, OperationId};
use super::mint::{Content, MintRefusal, Minted, Replaces};
use super::retried::RetriedIds;
use super::set::{SupersededIds, Version, VersionSet};
use crate::about::About;
use crate::codec::{self, Surplus};
use crate::large::{Large, Manifest};
use crate::limits;

/// The counter of the dot that opens an upload.
const BEGUN: u64 = 1;

/// The counter of the dot that finishes an upload.
const FINISHED: u64 = 2;

/// The dot of an upload while it is open.
pub(super) fn beginning(upload: Actor) -> Dot {
    Dot::new(upload, BEGUN)
}

crate::wire_struct! {
    /// An upload that has not ended.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Upload {
        /// The upload id.
        pub id: Actor,
        /// When it was begun, in milliseconds since 1970.
        pub begun_ms: u64,
    }
}

/// The change that finishes an upload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finish {
    /// The upload.
    pub upload: Actor,
    /// The value.
    pub manifest: Manifest,
    /// The expiry in milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
}

impl Finish {
    /// The dot of the finished value, which is the same on every coordinator.
    pub fn dot(&self) -> Dot {
        Dot::new(self.upload, FINISHED)
    }
}

impl VersionSet {
    /// The open uploads, sorted by id.
    pub fn uploads(&self) -> impl Iterator<Item = Upload> {
        self.versions().iter().filter_map(|(dot, version)| match version.large.as_deref() {
            Some(Large::Open { begun_ms }) => Some(Upload { id: dot.actor, begun_ms: *begun_ms }),
            _ => None,
        })
    }

    /// The clock for a reader's context, which excludes open uploads.
    pub fn visible_clock(&self) -> Clock {
        let mut uploads = self.uploads().map(|upload| upload.id).peekable();
        if uploads.peek().is_none() {
            return self.clock().clone();
        }
        // Both lists are sorted, and every upload has a clock entry. A set from a peer may list an upload twice.
        self.clock().without(|actor| {
            let mut is_upload = false;
            while uploads.next_if_eq(&actor).is_some() {
                is_upload = true;
            }
            is_upload
        })
    }

    /// Whether this finish was already applied, judging by its operation id or by the value's content.
    pub fn has_finished(&self, finish: &Finish, operation: OperationId) -> bool {
        let value = self.version(finish.dot()).and_then(Version::manifest);
        self.clock().covers(finish.dot())
            && (self.find_operation(operation).is_some()
                || value.is_some_and(|value| value.is_same_value(&finish.manifest)))
    }

    /// Whether the upload was aborted.
    pub fn has_aborted(&self, upload: Actor) -> bool {
        self.clock().get(upload) == BEGUN && self.version(beginning(upload)).is_none()
    }
}

impl VersionSet {
    /// Opens an upload under a fresh actor.
    pub(super) fn begin(
        &self,
        upload: Actor,
        begun_ms: u64,
        operation: OperationId,
    ) -> Result<Minted, MintRefusal> {
        if self.clock().len() >= limits::UPLOAD_CLOCK_ENTRIES {
            return Err(MintRefusal::TooManyUploads);
        }
        let mut set = self.clone();
        let dot = beginning(upload);
        let version = Version {
            operation,
            superseded: SupersededIds::NONE,
            retried: RetriedIds::NONE,
            value: codec::encode(&self.tips()),
            expires_at_ms: None,
            large: Some(Box::new(Large::Open { begun_ms })),
            archived: None,
            about: About::default(),
            surplus: Surplus::NONE,
        };
        set.clock.raise(dot);
        set.add(dot, version);
        Ok(Minted { set, dot, replaced: Vec::new() })
    }

    /// Finishes an open upload. Its value replaces versions like a put.
    pub(super) fn finish(
        &self,
        finish: Finish,
        replaces: Replaces,
        operation: OperationId,
        about: About,
    ) -> Result<Minted, MintRefusal> {
        let dot = finish.dot();
        if let Replaces::Context { context: clock } = &replaces
            && clock.covers(dot)
        {
            // The client has already read the finished value, which has not reached this replica yet.
            return Err(MintRefusal::NoSuchUpload);
        }
        let Finish { upload, manifest, expires_at_ms } = finish;
        let replaces = match (replaces, self.held_at_beginning(upload)) {
            (Replaces::Latest, Some(context)) => Replaces::Context { context },
            (replaces, _) => replaces,
        };
        let large = Some(Box::new(Large::Whole(manifest)));
        // Use the start time, so that a retry on another node gives the same dot the same time.
        let begun = self.uploads().find(|open| open.id == upload);
        let written_ms = about.written_ms.or(begun.map(|upload| upload.begun_ms));
        let about = About { written_ms, ..about };
        let content = Content::Value { bytes: Bytes::new(), large, expires_at_ms, about };
        self.closed(upload)?.mint_as(dot, replaces, content, operation)
    }

    /// A clock of the key's tips when the upload began, without entries that have since been pruned.
    fn held_at_beginning(&self, upload: Actor) -> Option<Clock> {
        let open = self.version(beginning(upload))?;
        let tips: Vec<Dot> = codec::decode(open.value.clone()).ok()?;
        let mut held = Clock::EMPTY;
        for tip in tips {
            if self.clock().covers(tip) {
                held.raise(tip);
            }
        }
        Some(held)
    }

    pub(super) fn abort(&self, upload: Actor) -> Result<Minted, MintRefusal> {
        let dot = beginning(upload);
        self.closed(upload).map(|set| Minted { set, dot, replaced: Vec::new() })
    }

    /// A copy of the set without the upload's open version. The clock still covers its dot.
    fn closed(&self, upload: Actor) -> Result<VersionSet, MintRefusal> {
        if !self.uploads().any(|open| open.id == upload) {
            return Err(MintRefusal::NoSuchUpload);
        }
        let mut set = self.clone();
        set.versions.retain(|(dot, _)| dot.actor != upload);
        Ok(set)
    }
}
