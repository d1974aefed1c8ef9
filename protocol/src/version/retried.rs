//! The retried operations that a write remembers, so that a duplicate stays hidden however late it arrives.
//!
//! A node can store an attempt of a write and then be cut off, while another attempt succeeds elsewhere. The duplicate has its own dot,
//! which no later write covers. Readers recognise it only by its operation id, and [`SupersededIds`] forgets that
//! id after a few writes. Only a retried operation can have a duplicate, and retries are rare. So their ids are kept in a second list,
//! which only other retries can fill.
//!
//! That needs the attempt that succeeds to be a retry. So a retry is not stored by a node that hears too few others to succeed
//! (`node/src/engine/request/retry_lookup.rs`). But a hedged write's first attempt can succeed while its hedge is stored too. So a write
//! also lists the duplicates that it finds in its coordinator's record.

use bytes::Bytes;

use super::clock::{Clock, OperationId};
use super::mint::Minted;
use super::set::{SupersededIds, VersionSet};
use crate::codec::{DecodeError, Invalid, Reader, Wire, Writer};
use crate::limits;

const WIDTH: usize = 16;

/// The inherited ids, and the write's own.
const MOST_IDS: usize = limits::RETRIED_IDS + 1;

/// The retried operations among a write and all that it replaced, the oldest first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct RetriedIds(Bytes);

impl RetriedIds {
    /// The list of a key that has had no retry.
    pub const NONE: RetriedIds = RetriedIds(Bytes::new());

    /// What a write inherits from the writes that it replaces: the newest [`limits::RETRIED_IDS`] ids, taken from each list in turn.
    pub(super) fn inherited<'a>(lists: impl Iterator<Item = &'a RetriedIds>) -> RetriedIds {
        let lists: Vec<&RetriedIds> = lists.filter(|list| !list.is_empty()).collect();
        if lists.is_empty() {
            return RetriedIds::NONE;
        }
        let mut newest = Vec::new();
        for age in 0..MOST_IDS {
            for id in lists.iter().filter_map(|list| list.iter().nth_back(age)) {
                if !newest.contains(&id) {
                    newest.push(id);
                }
            }
        }
        newest.truncate(limits::RETRIED_IDS);
        RetriedIds::of(newest.into_iter().rev())
    }

    /// The superseded operations of which `kept` still has a version. `own` is the operation of the write that supersedes them.
    pub(super) fn of_duplicates(
        kept: &VersionSet,
        superseded: &SupersededIds,
        own: OperationId,
    ) -> RetriedIds {
        let operations = kept.written().map(|(_, version)| version.operation);
        RetriedIds::of(operations.filter(|id| *id != own && superseded.contains(*id)))
    }

    fn of(ids: impl Iterator<Item = OperationId>) -> RetriedIds {
        RetriedIds(ids.flat_map(|id| id.0.to_be_bytes()).collect())
    }

    /// How many ids there are.
    pub fn len(&self) -> usize {
        self.0.len() / WIDTH
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the id is among them.
    pub fn contains(&self, id: OperationId) -> bool {
        self.iter().any(|other| other == id)
    }

    fn iter(&self) -> impl DoubleEndedIterator<Item = OperationId> + '_ {
        self.0.as_chunks().0.iter().map(|chunk| OperationId(u128::from_be_bytes(*chunk)))
    }
}

impl Minted {
    /// Notes that this write is a retry, so that another node may have an earlier attempt. Call it before the write is stored.
    pub fn note_retry(&mut self) {
        let VersionSet { versions, deletions, .. } = &mut self.set;
        let values = versions.iter_mut().filter(|(_, version)| !version.is_open());
        let values = values.map(|(dot, it)| (*dot, it.operation, &mut it.retried));
        let deletes = deletions.iter_mut().map(|(dot, it)| (*dot, it.operation, &mut it.retried));
        let own = values.chain(deletes).find(|(dot, ..)| *dot == self.dot);
        if let Some((_, operation, retried)) = own
            && !retried.contains(operation)
        {
            *retried = RetriedIds::of(retried.iter().chain([operation]));
        }
    }
}

impl VersionSet {
    /// Whether a write with this context could miss a duplicate: the context covers writes that this set lacks, and a value here would
    /// stay. The write would replace the unknown ones without recording their ids, so that value would never be hidden.
    pub fn is_behind_beside_value(&self, context: &Clock) -> bool {
        !self.clock.descends(context) && self.written().any(|(dot, _)| !context.covers(*dot))
    }
}

impl std::fmt::Debug for RetriedIds {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self.iter()).finish()
    }
}

impl Wire for RetriedIds {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.bytes(&self.0);
    }

    fn read(reader: &mut Reader) -> Result<RetriedIds, DecodeError> {
        let bytes = reader.bytes()?;
        if !bytes.len().is_multiple_of(WIDTH) || bytes.len() > MOST_IDS * WIDTH {
            return Err(Invalid::OperationIds.into());
        }
        Ok(RetriedIds(bytes))
    }
}
