//! A value that assignments replace. Concurrent assignments all stay, like siblings, until the next one. No clock decides which is
//! lost.
//!
//! A register is a version set inside the state, with the dots of the versions around it. Merging and retries therefore work as in
//! [`VersionSet`].

use bytes::Bytes;

use super::{Event, Operation, OperationRefusal};
use crate::about::About;
use crate::codec::{DecodeError, Reader, Wire, Writer};
use crate::limits;
use crate::version::{Content, OperationId, Replaces, VersionSet};

/// A value, or those that were assigned concurrently.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Register {
    pub(super) assigned: VersionSet,
}

impl Register {
    /// The register that has seen the assignments of both.
    pub fn join(&self, other: &Register) -> Register {
        Register { assigned: self.assigned.merge(&other.assigned) }
    }

    /// Applies an assignment.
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

    /// Removes what is assigned.
    pub(super) fn clear(&mut self, event: Event) -> Result<(), OperationRefusal> {
        self.write(event, Content::Nothing)
    }

    fn write(&mut self, event: Event, content: Content) -> Result<(), OperationRefusal> {
        let Event { dot, operation } = event;
        if self.assigned.clock().covers(dot) {
            // The actor's own coordinator knows that this is wrong.
            return Err(OperationRefusal::Unreadable);
        }
        // Only a delete of a register without a value is refused, and it changes nothing.
        if let Ok(minted) = self.assigned.mint_as(dot, Replaces::Latest, content, operation) {
            self.assigned = minted.set;
        }
        Ok(())
    }

    /// What is assigned, ascending by dot: one value, or those of concurrent assignments.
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
