//! Tracks owned records whose last read failed with an I/O error, so that the node's status reports them.
//!
//! Such a record may be intact, and the only copy of a write. So it is not replaced like a corrupt one. It is read again with exponential
//! backoff until that succeeds.

use std::collections::BTreeSet;

use kvorum_protocol::RecordKey;

use super::loads::Operation;
use super::{Life, Shard};
use crate::limits;

#[derive(Clone, Debug, Default)]
pub(super) struct ReadErrors {
    pub(super) keys: BTreeSet<RecordKey>,
    /// The time of the next retry, and the backoff before it.
    due_ns: u64,
    backoff_ms: u64,
}

impl Shard {
    /// Records that an owned record cannot be read. Returns false if that was known.
    pub(super) fn note_read_error(&mut self, key: &RecordKey) -> bool {
        let errors = &mut self.read_errors;
        if errors.keys.is_empty() {
            errors.backoff_ms = limits::UNREADABLE_REST_MS;
            errors.due_ns = self.now.after_ms(errors.backoff_ms);
        }
        let is_new = !errors.keys.contains(key);
        if is_new && errors.keys.len() < limits::UNREADABLE_RECORDS {
            errors.keys.insert(key.detached());
        }
        is_new
    }

    /// When the records are to be read again.
    pub(super) fn read_errors_deadline(&self) -> Option<u64> {
        let is_due =
            !self.read_errors.keys.is_empty() && self.life == Life::Open && !self.is_reindexing();
        is_due.then_some(self.read_errors.due_ns)
    }

    pub(super) fn advance_read_errors(&mut self) {
        if self.read_errors_deadline().is_none_or(|due_ns| due_ns > self.now.mono_ns) {
            return;
        }
        let errors = &mut self.read_errors;
        errors.backoff_ms = (errors.backoff_ms * 2).min(limits::UNREADABLE_REST_LONGEST_MS);
        errors.due_ns = self.now.after_ms(errors.backoff_ms);
        for key in errors.keys.clone() {
            self.operate(key, Operation::Recheck);
        }
    }
}
