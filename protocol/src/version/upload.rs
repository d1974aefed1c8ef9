//! Uploads of large values, each an entry of its key's record under an actor that nobody else uses.
//!
//! | clock | live | the upload |
//! |---|---|---|
//! | u:1 | u:1 | is open |
//! | u:2 | u:2 | is a value |
//! | u:2 | nothing of u | was a value, and was replaced or deleted |
//! | u:1 | nothing of u | was aborted; an end may still be under way somewhere |
//!
//! So merging alone makes every replica know what became of it, and whoever stores its parts can ask. What follows from that:
//!
//! - **An open upload is no value.** Readers, siblings, contexts and "the latest" pass it over. If a context covered it, any put to the key
//!   would end the uploads under way.
//! - **An end has one dot.** Repeated anywhere, it makes the same u:2. A second dot could show a value again whose parts have gone since the
//!   first was replaced.
//! - **An end has one past.** "The latest" that it replaces is what the key held when the upload was begun, which the open version has in
//!   place of a value. If each coordinator took what it holds at the end, two uploads that are both ended twice could replace each other,
//!   and merging would leave neither.
//! - **An abort never covers u:2**, so an end at the same time wins.
//! - **When it was begun** is there for people, and for giving it up after weeks. Nothing else reads it.

use bytes::Bytes;

use super::clock::{Actor, Clock, Dot, OperationId};
use super::mint::{Content, MintRefusal, Minted, Replaces};
use super::set::{SupersededIds, Version, VersionSet};
use crate::about::About;
use crate::codec::{self, Surplus};
use crate::large::{Large, Manifest};
use crate::limits;

/// The event of an upload's actor that opens it.
const BEGUN: u64 = 1;

/// The one that ends it with a value.
const FINISHED: u64 = 2;

/// The dot of an upload while it is open.
pub(super) fn beginning(upload: Actor) -> Dot {
    Dot::new(upload, BEGUN)
}

crate::wire_struct! {
    /// An upload that has not ended.
    #[derive(Copy, PartialOrd, Ord)]
    pub struct Upload {
        /// Its name.
        pub id: Actor,
        /// When it was begun, in milliseconds since 1970.
        pub begun_ms: u64,
    }
}

/// The end of an upload with its value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finish {
    /// The upload.
    pub upload: Actor,
    /// The value.
    pub manifest: Manifest,
    /// As of a plain value.
    pub expires_at_ms: Option<u64>,
}

impl Finish {
    /// The dot of the value, wherever the upload is ended.
    pub fn dot(&self) -> Dot {
        Dot::new(self.upload, FINISHED)
    }
}

/// What the set says of uploads.
impl VersionSet {
    /// The uploads that are open, ascending.
    pub fn uploads(&self) -> impl Iterator<Item = Upload> {
        self.versions().iter().filter_map(|(dot, version)| match version.large.as_deref() {
            Some(Large::Open { begun_ms }) => Some(Upload { id: dot.actor, begun_ms: *begun_ms }),
            _ => None,
        })
    }

    /// The events that a reader has seen once it was shown this set: all but those of open uploads.
    pub fn visible_clock(&self) -> Clock {
        let mut uploads = self.uploads().map(|upload| upload.id).peekable();
        if uploads.peek().is_none() {
            return self.clock().clone();
        }
        // Both ascend, and every upload has its entry. A peer may send a set in which one is open twice.
        self.clock().without(|actor| {
            let same = std::iter::from_fn(|| uploads.next_if_eq(&actor));
            same.count() > 0
        })
    }

    /// Whether an upload has ended with this value, by this operation or another one.
    pub fn has_finished(&self, finish: &Finish, operation: OperationId) -> bool {
        let value = self.version(finish.dot()).and_then(Version::manifest);
        self.clock().covers(finish.dot())
            && (self.find_operation(operation).is_some()
                || value.is_some_and(|value| value.is_same_value(&finish.manifest)))
    }

    /// Whether an upload has ended without a value.
    pub fn has_aborted(&self, upload: Actor) -> bool {
        self.clock().get(upload) == BEGUN && self.version(beginning(upload)).is_none()
    }
}

/// Minting.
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
        let (mut set, dot) = (self.clone(), beginning(upload));
        let version = Version {
            operation,
            superseded: SupersededIds::NONE,
            value: codec::encode(&self.tips()),
            expires_at_ms: None,
            large: Some(Box::new(Large::Open { begun_ms })),
            about: About::default(),
            surplus: Surplus::NONE,
        };
        set.clock.raise(dot);
        set.add(dot, version);
        Ok(Minted { set, dot, replaced: Vec::new() })
    }

    /// Ends an open upload with its value, which replaces as a put does.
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
            // The client has read the value, and this set has yet to hear of it.
            return Err(MintRefusal::NoSuchUpload);
        }
        let Finish { upload, manifest, expires_at_ms } = finish;
        let replaces = match (replaces, self.held_at_beginning(upload)) {
            (Replaces::Latest, Some(context)) => Replaces::Context { context },
            (replaces, _) => replaces,
        };
        let large = Some(Box::new(Large::Whole(manifest)));
        // Ended again elsewhere, the same dot must have the same time.
        let begun = self.uploads().find(|open| open.id == upload);
        let written_ms = about.written_ms.or(begun.map(|upload| upload.begun_ms));
        let about = About { written_ms, ..about };
        let content = Content::Value { bytes: Bytes::new(), large, expires_at_ms, about };
        self.closed(upload)?.mint_as(dot, replaces, content, operation)
    }

    /// Covers what the key held when an open upload was begun, as far as the clock has not forgotten it since.
    fn held_at_beginning(&self, upload: Actor) -> Option<Clock> {
        let tips: Vec<Dot> = codec::decode(self.version(beginning(upload))?.value.clone()).ok()?;
        let mut held = Clock::EMPTY;
        tips.into_iter().filter(|tip| self.clock().covers(*tip)).for_each(|tip| held.raise(tip));
        Some(held)
    }

    /// Ends an open upload without a value.
    pub(super) fn abort(&self, upload: Actor) -> Result<Minted, MintRefusal> {
        let dot = beginning(upload);
        self.closed(upload).map(|set| Minted { set, dot, replaced: Vec::new() })
    }

    /// The set without an open upload, which its clock still covers.
    fn closed(&self, upload: Actor) -> Result<VersionSet, MintRefusal> {
        if !self.uploads().any(|open| open.id == upload) {
            return Err(MintRefusal::NoSuchUpload);
        }
        let mut set = self.clone();
        set.versions.retain(|(dot, _)| dot.actor != upload);
        Ok(set)
    }
}
