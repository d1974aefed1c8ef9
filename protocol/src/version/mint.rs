//! Minting: how a coordinator creates a version with a new dot, and which actor it uses.
//!
//! **The actor rule.** Reusing a dot, or covering the dot of an unseen write, silently erases an acknowledged write. A node may therefore
//! reuse an actor only if its record of the key has seen every event of that actor. The proof is a [`Mark`] that the node put in the record
//! during the current run of its process. Without one, the node picks a new actor. This handles a missing record, a restart, and a wiped,
//! restored or copied disk without having to detect any of them.

use bytes::Bytes;
use smallvec::SmallVec;

use super::clock::{Actor, Clock, Dot, OperationId};
use super::retried::RetriedIds;
use super::set::{Deletion, SupersededIds, Version, VersionSet};
use super::upload::{self, Finish};
use crate::about::About;
use crate::codec::{DecodeError, Reader, Surplus, Wire, Writer};
use crate::large::Large;
use crate::limits;
use crate::mergeable::{self, Event, Operation, OperationRefusal, Stamped, stamped};

/// A random id for one run of a node's process, renewed when the store opens or loses records. Runs are unique and unordered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Run(pub u64);

/// The actor of this node's last write to a key, and the run that made it. A mark is local: it is never sent or set from received data. Its
/// encoding must never gain a field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Mark {
    /// The actor.
    pub actor: Actor,
    /// The run in which this node minted under it.
    pub run: Run,
}

crate::wire_newtype!(Run);

impl Wire for Mark {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(2);
        self.actor.write(writer);
        self.run.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Mark, DecodeError> {
        let mut fields = reader.open()?;
        let mark = Mark { actor: reader.field(&mut fields)?, run: reader.field(&mut fields)? };
        reader.close_exactly(fields)?;
        Ok(mark)
    }
}

/// Chooses the actor for a write: the mark's actor if the mark is from this run, otherwise a new random one from `draw`. After minting, the
/// caller must mark the record with this actor and run.
pub fn choose_actor(mark: Option<Mark>, run: Run, draw: impl FnOnce() -> Actor) -> Actor {
    match mark {
        Some(mark) if mark.run == run => mark.actor,
        _ => draw(),
    }
}

/// The mark to keep after merging `incoming` into `own`. If `incoming` is ahead in the mark's actor, that actor has writes that this record
/// never saw, so the mark is dropped.
pub fn mark_after_merge(mark: Option<Mark>, own: &Clock, incoming: &Clock) -> Option<Mark> {
    mark.filter(|mark| incoming.get(mark.actor) <= own.get(mark.actor))
}

/// The versions that a write replaces. In a request `C` is a sealed [`Context`](crate::Context), which the coordinator opens to a clock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Replaces<C = Clock> {
    /// The versions that the coordinator holds at the time of the write.
    Latest,
    /// Nothing: the write adds a sibling.
    Nothing,
    /// The versions read with this context.
    Context {
        /// The context of that read.
        context: C,
    },
    /// Compare-and-set: the value with this revision. The write fails if the key has another one. Only for `consensus` buckets.
    Revision {
        /// The expected revision; 0 if the key must have no value.
        revision: u64,
    },
    /// Adds a version with this role, to copy a key's history. Only for buckets whose versioning is enabled or suspended.
    Version {
        /// It becomes the null version, and replaces the previous one.
        is_null: bool,
        /// It is a delete marker. Only for a put, whose value is then ignored.
        is_marker: bool,
    },
    /// Like [`Replaces::Version`], but the version goes beneath the newest one, so it is never current. The newest version gets the
    /// revision after that of the new one.
    OldVersion {
        /// It becomes the null version, and replaces the previous one. The write fails if that is the newest.
        is_null: bool,
        /// It is a delete marker.
        is_marker: bool,
        /// The revision of the newest version or delete marker. The write fails if that is another one.
        beneath: u64,
    },
}

/// As [`wire_enum!`](crate::wire_enum) would write it: `[1]`, `[2]`, `[3, context]`, `[4, revision]`, `[5, is_null, is_marker]` or
/// `[6, is_null, is_marker, beneath]`.
impl<C: Wire> Wire for Replaces<C> {
    fn write(&self, writer: &mut Writer<'_>) {
        let (tag, context) = match self {
            Replaces::Latest => (1, None),
            Replaces::Nothing => (2, None),
            Replaces::Context { context } => (3, Some(context)),
            Replaces::Revision { revision } => {
                writer.array(2);
                writer.uint(4);
                return writer.uint(*revision);
            }
            Replaces::Version { is_null, is_marker } => {
                writer.array(3);
                writer.uint(5);
                is_null.write(writer);
                return is_marker.write(writer);
            }
            Replaces::OldVersion { is_null, is_marker, beneath } => {
                writer.array(4);
                writer.uint(6);
                is_null.write(writer);
                is_marker.write(writer);
                return beneath.write(writer);
            }
        };
        writer.array(1 + u32::from(context.is_some()));
        writer.uint(tag);
        if let Some(context) = context {
            context.write(writer);
        }
    }

    fn read(reader: &mut Reader) -> Result<Replaces<C>, DecodeError> {
        let mut fields = reader.open()?;
        let replaces = match reader.field(&mut fields)? {
            1 => Replaces::Latest,
            2 => Replaces::Nothing,
            3 => Replaces::Context { context: reader.field(&mut fields)? },
            4 => Replaces::Revision { revision: reader.field(&mut fields)? },
            5 => Replaces::Version {
                is_null: reader.field(&mut fields)?,
                is_marker: reader.field(&mut fields)?,
            },
            6 => Replaces::OldVersion {
                is_null: reader.field(&mut fields)?,
                is_marker: reader.field(&mut fields)?,
                beneath: reader.field(&mut fields)?,
            },
            tag => return Err(DecodeError::UnknownTag(tag)),
        };
        reader.close(fields)?;
        Ok(replaces)
    }
}

/// What a write does.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Stores a value.
    Value {
        /// The value, up to [`limits::INLINE_VALUE_BYTES`].
        bytes: Bytes,
        /// The expiry in milliseconds since 1970. An expired value reads as deleted.
        expires_at_ms: Option<u64>,
    },
    /// Stores a value of a `lossy-lww` bucket, stamped when it is minted. Always replaces the latest. See
    /// [`stamped`](crate::mergeable::stamped).
    Stamped(Box<Stamping>),
    /// Applies a CRDT operation to the join of the live versions, and replaces them. See [`mergeable`](crate::mergeable). An
    /// [import](Operation::is_import) with a context replaces only the versions that it covers, and takes nothing from them.
    Operation(Box<Operation>),
    /// Deletes the replaced versions.
    Delete,
    /// Begins an upload, and replaces nothing.
    Begin {
        /// The start time in milliseconds since 1970.
        begun_ms: u64,
    },
    /// Finishes an upload and stores its manifest.
    Finish(Box<Finish>),
    /// Changes the version with this revision. Only for `consensus` buckets.
    Edit(u64, Box<super::VersionEdit>),
    /// Aborts an upload. Replaces nothing.
    Abort {
        /// The upload.
        upload: Actor,
    },
}

impl Change {
    /// Whether the change always replaces the coordinator's live versions, because its value or timestamp is derived from them.
    pub fn replaces_latest(&self) -> bool {
        match self {
            Change::Operation(operation) => !operation.is_import(),
            Change::Stamped(_) => true,
            _ => false,
        }
    }

    /// The dot of a finish or abort, which is the same on every node. An abort reuses the dot that opened the upload.
    pub fn end_dot(&self) -> Option<Dot> {
        match self {
            Change::Finish(finish) => Some(finish.dot()),
            Change::Abort { upload } => Some(upload::beginning(*upload)),
            _ => None,
        }
    }

    /// Whether the change begins, finishes or aborts an upload. It then uses the upload's actor and leaves the record's mark unchanged.
    pub fn is_of_upload(&self) -> bool {
        matches!(self, Change::Begin { .. } | Change::Finish(_) | Change::Abort { .. })
    }
}

/// A `lossy-lww` value that has no timestamp yet. Boxed in [`Change`] to keep that enum small.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stamping {
    /// The value, up to [`limits::INLINE_VALUE_BYTES`].
    pub bytes: Bytes,
    /// The coordinator's wall clock in milliseconds since 1970.
    pub wall_ms: u64,
    /// The expiry in milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
}

/// A minted write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Minted {
    /// The key's version set after the write.
    pub set: VersionSet,
    /// The write's dot. An abort reuses the dot that opened the upload.
    pub dot: Dot,
    /// The live versions that the write replaced, ascending.
    pub replaced: Vec<Dot>,
}

/// Why a write was rejected. The set is unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MintRefusal {
    /// The key has too many siblings for a write that replaces none of them. Read them and put with that context.
    #[error("the key has too many siblings: read and resolve them first")]
    TooManySiblings,
    /// The delete covers no event, or uses `Replaces::Latest` on a key without a live version.
    #[error("there is nothing to delete")]
    NothingToDelete,
    /// The upload to finish or abort is not open on this replica.
    #[error("there is no such upload")]
    NoSuchUpload,
    /// The key's clock has too many entries for another upload. Tombstone GC shortens it.
    #[error("the key has had too many uploads lately")]
    TooManyUploads,
    /// The CRDT operation is invalid for the stored state, or its result is too large.
    #[error("{0}")]
    Operation(OperationRefusal),
}

impl VersionSet {
    /// Mints a write under `actor`, which must come from [`choose_actor`] for this record.
    ///
    /// The write gets the actor's next dot, and replaces the versions that the context covers. The context is merged into the clock.
    ///
    /// To begin an upload, `actor` must be new. To finish or abort one, it is ignored.
    ///
    /// # Errors
    /// A [`MintRefusal`]; nothing was minted.
    pub fn mint(
        &self,
        actor: Actor,
        replaces: Replaces,
        change: Change,
        operation: OperationId,
    ) -> Result<Minted, MintRefusal> {
        self.mint_about(actor, replaces, change, operation, About::default())
    }

    /// Like [`VersionSet::mint`], with metadata for the value, if the change has one.
    ///
    /// # Errors
    /// A [`MintRefusal`]; nothing was minted.
    pub fn mint_about(
        &self,
        actor: Actor,
        replaces: Replaces,
        change: Change,
        operation: OperationId,
        about: About,
    ) -> Result<Minted, MintRefusal> {
        let known = match &replaces {
            Replaces::Context { context: clock } => self.clock.get(actor).max(clock.get(actor)),
            _ => self.clock.get(actor),
        };
        let dot = Dot::new(actor, known + 1);
        let (replaces, content) = match change {
            Change::Value { bytes, expires_at_ms } => {
                (replaces, Content::of_bytes(bytes, expires_at_ms, about))
            }
            Change::Stamped(stamping) => (Replaces::Latest, self.stamped(*stamping, about)),
            Change::Operation(applied)
                if applied.is_import() && matches!(replaces, Replaces::Context { .. }) =>
            {
                (replaces, VersionSet::empty().operated(*applied, dot, operation, about)?)
            }
            Change::Operation(applied) => {
                (Replaces::Latest, self.operated(*applied, dot, operation, about)?)
            }
            Change::Delete => (replaces, Content::Nothing),
            Change::Begin { begun_ms } => return self.begin(actor, begun_ms, operation),
            Change::Finish(finish) => return self.finish(*finish, replaces, operation, about),
            Change::Abort { upload } => return self.abort(upload),
            Change::Edit(..) => unreachable!("this needs the rule `consensus`"),
        };
        self.mint_as(dot, replaces, content, operation)
    }

    /// Mints a write under `dot`, which must be newer than all events of its actor in this set.
    pub(crate) fn mint_as(
        &self,
        dot: Dot,
        replaces: Replaces,
        content: Content,
        operation: OperationId,
    ) -> Result<Minted, MintRefusal> {
        let names_reads = matches!(replaces, Replaces::Context { .. });
        let covered = match replaces {
            Replaces::Context { context: clock } => clock,
            Replaces::Latest => self.visible_clock(),
            Replaces::Nothing
            | Replaces::Revision { .. }
            | Replaces::Version { .. }
            | Replaces::OldVersion { .. } => Clock::EMPTY,
        };
        let (mut replaced, versions) = split(&self.versions, &covered);
        // A context covers an open upload only if it was aborted elsewhere, so do not report it as replaced.
        replaced.retain(|(_, version)| !version.is_open());
        // A context may cover versions held only by other replicas, whereas "latest" refers only to this set.
        let deletes_nothing = covered.is_empty() || (replaced.is_empty() && !names_reads);
        self.check(&content, deletes_nothing, replaced.is_empty())?;
        let (undone, deletions) = split(&self.deletions, &covered);

        let mut set = VersionSet {
            clock: self.clock.merge(&covered),
            versions: versions.into(),
            deletions,
            agreement: self.agreement.clone(),
            surplus: self.surplus.clone(),
        };
        set.clock.raise(dot);
        let knows_all = self.clock.descends(&covered);
        let superseded = superseded_ids(&replaced, &undone, knows_all);
        let of_versions = replaced.iter().map(|(_, version)| &version.retried);
        let of_deletions = undone.iter().map(|(_, deletion)| &deletion.retried);
        let of_duplicates = RetriedIds::of_duplicates(&set, &superseded, operation);
        let retried =
            RetriedIds::inherited(of_versions.chain(of_deletions).chain([&of_duplicates]));
        match content {
            Content::Value { bytes, large, expires_at_ms, about } => {
                let version = Version {
                    operation,
                    superseded,
                    value: bytes,
                    expires_at_ms,
                    large,
                    about,
                    archived: None,
                    retried,
                    surplus: Surplus::NONE,
                };
                set.add(dot, version);
            }
            Content::Nothing => {
                // The clock still covers a dropped deletion, so merging drops it everywhere. Only its operation ids are lost.
                set.deletions.truncate(limits::SUPERSEDED_IDS - 1);
                let deletion = Deletion { operation, superseded, retried, surplus: Surplus::NONE };
                let place = set.deletions.partition_point(|entry| entry.0 < dot);
                set.deletions.insert(place, (dot, deletion));
            }
        }
        let replaced = replaced.iter().map(|(dot, _)| *dot).collect();
        Ok(Minted { set, dot, replaced })
    }

    /// Inserts a version in dot order. It must be its actor's newest.
    pub(super) fn add(&mut self, dot: Dot, version: Version) {
        let place = self.versions.partition_point(|entry| entry.0 < dot);
        self.versions.insert(place, (dot, version));
    }

    /// Timestamps a `lossy-lww` value so that it wins over all live versions.
    fn stamped(&self, stamping: Stamping, about: About) -> Content {
        let Stamping { bytes, wall_ms, expires_at_ms } = stamping;
        let stamped = Stamped { at_ms: stamped::stamp(self, wall_ms), value: bytes };
        Content::of_bytes(stamped.encode(), expires_at_ms, about)
    }

    /// Applies a CRDT operation to the join of the live versions.
    fn operated(
        &self,
        applied: Operation,
        dot: Dot,
        operation: OperationId,
        about: About,
    ) -> Result<Content, MintRefusal> {
        if let Operation::Restore { stamped, expires_at_ms } = applied {
            return Ok(match stamped::later_than(self, &stamped) {
                Some(winner) => {
                    let Version { value, expires_at_ms, about, .. } = winner.clone();
                    Content::of_bytes(value, expires_at_ms, about)
                }
                None => Content::of_bytes(stamped, expires_at_ms, about),
            });
        }
        let event = Event { dot, operation };
        let bytes = mergeable::operate(self, event, &applied).map_err(MintRefusal::Operation)?;
        // An imported state may be older than the current one.
        let written_ms = about.written_ms.max(self.written_ms());
        Ok(Content::of_bytes(bytes, None, About { written_ms, ..About::default() }))
    }

    /// Rejects empty deletes and enforces the sibling limit. That limit also applies if a context covers no live version.
    fn check(
        &self,
        content: &Content,
        deletes_nothing: bool,
        replaces_nothing: bool,
    ) -> Result<(), MintRefusal> {
        match content {
            Content::Nothing if deletes_nothing => Err(MintRefusal::NothingToDelete),
            Content::Value { .. } if replaces_nothing && self.is_crowded() => {
                Err(MintRefusal::TooManySiblings)
            }
            _ => Ok(()),
        }
    }

    fn is_crowded(&self) -> bool {
        self.written().count() >= limits::SIBLINGS || self.value_bytes() >= limits::SIBLING_BYTES
    }
}

/// The payload stored under a write's dot.
pub(crate) enum Content {
    /// A version, as it is stored.
    Value { bytes: Bytes, large: Option<Box<Large>>, expires_at_ms: Option<u64>, about: About },
    /// A delete.
    Nothing,
}

impl Content {
    /// A value that is stored inside its record.
    pub(crate) fn of_bytes(bytes: Bytes, expires_at_ms: Option<u64>, about: About) -> Content {
        Content::Value { bytes, large: None, expires_at_ms, about }
    }
}

type Entry<T> = (Dot, T);

/// The entries that a write replaces: nearly always one or none.
type Replaced<'a, T> = SmallVec<&'a Entry<T>, 1>;

/// Splits the entries into those that the clock covers and the rest.
fn split<'a, T: Clone>(
    entries: &'a [Entry<T>],
    covered: &Clock,
) -> (Replaced<'a, T>, Vec<Entry<T>>) {
    let mut replaced = SmallVec::new();
    let mut stay = Vec::new();
    for entry in entries {
        if covered.covers(entry.0) {
            replaced.push(entry);
        } else {
            stay.push(entry.clone());
        }
    }
    (replaced, stay)
}

/// Lists the replaced operations, then interleaves the ids that they had superseded, most recent first. Adds the unknown id if the write
/// covers versions that this set has not seen.
fn superseded_ids(
    versions: &[&(Dot, Version)],
    deletions: &[&(Dot, Deletion)],
    knows_all: bool,
) -> SupersededIds {
    let replaced = versions.iter().map(|(_, version)| version.operation);
    let undone = deletions.iter().map(|(_, deletion)| deletion.operation);
    let memories = || {
        let versions = versions.iter().map(|(_, version)| &version.superseded);
        versions.chain(deletions.iter().map(|(_, deletion)| &deletion.superseded))
    };
    let remembered = (0..limits::SUPERSEDED_IDS)
        .flat_map(|age| memories().filter_map(move |superseded| superseded.get(age)));
    let unnamed = (!knows_all).then_some(SupersededIds::UNKNOWN);
    SupersededIds::of(replaced.chain(undone).chain(unnamed).chain(remembered))
}

#[cfg(test)]
mod tests {
    use super::{Actor, Clock, Mark, Run, choose_actor, mark_after_merge};

    const MINE: Actor = Actor(1);
    const FRESH: Actor = Actor(2);
    const MARK: Mark = Mark { actor: MINE, run: Run(7) };

    #[test]
    fn only_this_runs_mark_continues_its_actor() {
        assert_eq!(choose_actor(Some(MARK), Run(7), || FRESH), MINE);
        assert_eq!(choose_actor(Some(MARK), Run(8), || FRESH), FRESH);
        assert_eq!(choose_actor(Some(MARK), Run(6), || FRESH), FRESH);
        assert_eq!(choose_actor(None, Run(7), || FRESH), FRESH);
    }

    #[test]
    fn a_clock_that_knows_more_of_my_actor_clears_the_mark() {
        let own = Clock::of([(MINE, 3)]);
        assert_eq!(mark_after_merge(Some(MARK), &own, &Clock::of([(MINE, 4)])), None);
        assert_eq!(
            mark_after_merge(Some(MARK), &own, &Clock::of([(MINE, 3), (FRESH, 9)])),
            Some(MARK)
        );
        assert_eq!(mark_after_merge(Some(MARK), &own, &Clock::EMPTY), Some(MARK));
        assert_eq!(mark_after_merge(None, &own, &Clock::EMPTY), None);
    }
}
