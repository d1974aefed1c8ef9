//! Reports a key's storage state for diagnostics, without changing it.

use std::sync::Arc;

use kvorum_protocol::{Record, RecordKey, Space};

use super::Shard;
use super::table::{Body, Slot};
use crate::event::StoreEvent;
use crate::log::Location;
use crate::request::Token;

/// The storage state of a key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Inspection {
    /// Whether the record is held as an owner or as a hint.
    pub space: Space,
    /// What the key holds.
    pub found: Inspected,
    /// The sequence of the newest version or removal marker; `None` for an absent key.
    pub sequence: Option<u64>,
    /// Whether the newest version is synced.
    pub is_synced: bool,
    /// Whether the key was in the table when it was asked for.
    pub was_in_memory: bool,
    /// The location of the newest synced version in the log.
    pub location: Option<Location>,
    /// Whether the index references that place.
    pub is_indexed: bool,
    /// For a hint: milliseconds since this process first saw it.
    pub held_ms: Option<u64>,
}

/// What a key holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Inspected {
    /// Neither a record nor a removal marker.
    Absent,
    /// A record, possibly a tombstone.
    Record(Arc<Record>),
    /// The marker of a removal.
    Removed,
    /// A record whose bytes are damaged.
    Damaged,
}

impl Shard {
    /// Replies with a key's storage state. The key must be in the table or known to be absent.
    pub(super) fn inspect(
        &mut self,
        token: Token,
        slot: Option<Slot>,
        key: &RecordKey,
        was_in_memory: bool,
    ) {
        let (space, held_ms) = (key.space, self.held_ms(key));
        let inspection = match slot.map(|slot| self.table.entry(slot)) {
            None => Inspection {
                space,
                found: Inspected::Absent,
                sequence: None,
                is_synced: false,
                was_in_memory,
                location: None,
                is_indexed: false,
                held_ms,
            },
            Some(entry) => Inspection {
                space,
                found: match &entry.body {
                    Body::Record(record) => Inspected::Record(record.clone()),
                    Body::Removed { .. } | Body::Gone => Inspected::Removed,
                    Body::Damaged => Inspected::Damaged,
                },
                sequence: Some(entry.sequence),
                is_synced: entry.is_synced(),
                was_in_memory,
                location: entry.placed().map(|placed| placed.location),
                is_indexed: entry.placed().is_some() && entry.placed() == entry.indexed,
                held_ms,
            },
        };
        let (inspection, rebuilding) = (Box::new(inspection), self.rebuilding);
        self.events.push_back(StoreEvent::Inspected { token, inspection, rebuilding });
    }
}
