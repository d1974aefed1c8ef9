//! A multi-value register CRDT. Concurrent assignments all remain, like siblings, until the next one. No wall clock is involved.
//!
//! The state is a nested [`VersionSet`] that reuses the dots of the enclosing versions, so merging and retries work in the same way.

use bytes::Bytes;

use super::{Event, Operation, OperationRefusal};
use crate::about::About;
use crate::codec::{DecodeError, Reader, Wire, Writer};
use crate::limits;
use crate::version::{Content, OperationId, Replaces, VersionSet};

/// A register with one value, or several after concurrent assignments.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Register {
    pub(super) assigned: VersionSet,
}

impl Register {
    /// Merges two registers, keeping concurrent assignments.
    pub fn join(&self, other: &Register) -> Register {
        Register { assigned: self.assigned.merge(&other.assigned) }
    }

    pub(super) fn apply(
        &mut self,
        event: Event,
        operation: &Operation,
    ) -> Result<(), OperationRefusal> {
        let Operation::Assign { value } = operation else {
            return Err(OperationRefusal::WrongType);
        };
        OperationRefusal::longer_than(limits::INLINE_VALUE_BYTES, value.len())?;
        self.write(event, Content::of_bytes(value.clone(), None, About::default()))
    }

    pub(super) fn clear(&mut self, event: Event) -> Result<(), OperationRefusal> {
        self.write(event, Content::Nothing)
    }

    fn write(&mut self, event: Event, content: Content) -> Result<(), OperationRefusal> {
        let Event { dot, operation } = event;
        if self.assigned.clock().covers(dot) {
            // The register already covers this new dot, so the state is corrupt.
            return Err(OperationRefusal::Unreadable);
        }
        // An error is ignored. It occurs when an empty register is cleared, which is a no-op.
        if let Ok(minted) = self.assigned.mint_as(dot, Replaces::Latest, content, operation) {
            self.assigned = minted.set;
        }
        Ok(())
    }

    /// The current values, sorted by dot. There are several after concurrent assignments.
    pub fn values(&self) -> Vec<Bytes> {
        self.assigned.values().map(|(_, version)| version.value.clone()).collect()
    }

    /// Whether an assignment of this id is remembered.
    pub fn knows(&self, operation: OperationId) -> bool {
        self.assigned.find_operation(operation).is_some()
    }
}

impl Wire for Register {
    fn write(&self, writer: &mut Writer<'_>) {
        self.assigned.write(writer);
    }

    fn read(reader: &mut Reader) -> Result<Register, DecodeError> {
        VersionSet::read(reader).map(|assigned| Register { assigned })
    }
}
