//! The bytes of large values in a `consensus` bucket.
//!
//! Beginning and finishing an upload, and reading the key, are calls on the key's register (`conditions`), so that P26 and P27 check them.
//! A transfer runs between two such calls. It stores the parts and hands them back, or aborts the upload. After a get, it reads the bytes.

use bytes::Bytes;
use kvorum_protocol::message::{GetDone, RequestOptions};
use kvorum_protocol::{Actor, Dot, OperationId, Replaces};

use super::{Step, Transfer};
use crate::checkers::p13_integrity::value_of;
use crate::checkers::p17_fragment_gc::Need;
use crate::fragments::PartName;
use crate::history::Outcome;
use crate::plan::{Operation, OperationKind};
use crate::reached::Rare;
use crate::world::World;

impl World {
    /// Stores the parts of the upload that the operation in slot `call` has begun.
    pub(crate) fn begin_parts(&mut self, call: u32, operation: Operation, begun: Dot) {
        let OperationKind::Upload { key, size, .. } = operation.kind else { return };
        let mut value = value_of(operation.id, size);
        value.truncate(size.max(1) as usize);
        let value = Bytes::from(value);
        self.transfers.values.insert(operation.id, value.clone());
        self.note_upload(key, begun.actor);
        if let Some(known) = self.transfers.known.get_mut(&begun.actor) {
            (known.is_acknowledged, known.write) = (true, Some(operation.id));
        }
        let slot = self.transfers.all.len() as u32;
        let transfer = Transfer::new(operation, Replaces::Latest, value);
        let (upload, call) = (Some(begun.actor), Some(call));
        self.transfers.all.push(Transfer { upload, call, answered: 1, ..transfer });
        self.next_part(slot);
    }

    /// Lets the operation finish the upload with the stored parts. If it `is_contested`, another client aborts it at the same time.
    pub(super) fn hand_back(&mut self, slot: u32, is_contested: bool) {
        if is_contested {
            self.transfer(slot).step = Step::Abort;
            self.send_step(slot, 1, 0);
        }
        let transfer = self.transfer(slot);
        transfer.step = Step::Over;
        let (Some(call), Some(upload)) = (transfer.call, transfer.upload) else { return };
        let (write, parts) = (transfer.operation.id, transfer.parts.clone());
        if let Some(known) = self.transfers.known.get_mut(&upload) {
            known.parts = Some(parts.iter().map(|part| part.id).collect());
        }
        self.registers.parts.insert(write, parts);
        let running = &self.running[call as usize];
        if running.done || self.schedule.now_ns() >= running.deadline_ns {
            return self.end(call, Outcome::Failed);
        }
        self.send_attempt(call, 0);
    }

    /// Reads the bytes of the large value that a get has returned.
    pub(crate) fn begin_ranges(&mut self, operation: Operation, done: &GetDone) {
        if done.values.iter().any(|value| value.large.is_some()) {
            self.reached.mark(Rare::ConsensusValueRead);
            let slot = self.transfers.all.len() as u32;
            self.transfers.all.push(Transfer::new(operation, Replaces::Latest, Bytes::new()));
            self.open_values(slot, done);
        }
    }

    /// A register takes no quorum, and refuses old operations. The id must also differ from those of the upload's begin and finish.
    pub(super) fn in_consensus_bucket(
        &self,
        options: RequestOptions,
        demanded_us: Option<u64>,
    ) -> RequestOptions {
        let operation = OperationId(options.operation.0 | 2 << 64);
        let operation = operation.at(demanded_us.unwrap_or(self.wall_clocks().0 * 1_000));
        RequestOptions { operation, r: None, w: None, ..options }
    }

    /// Whether a store has applied a state of the register that follows an upload's begin, and no longer has the upload or its value.
    ///
    /// That state need not be chosen. Each verdict that lets fragments be removed is checked for that.
    pub(super) fn has_left_register(&self, upload: Actor) -> bool {
        let write = self.transfers.known.get(&upload).and_then(|known| known.write);
        let begun = write.and_then(|write| self.registers.uploads.get(&write));
        begun.is_some_and(|(key, begun)| self.acceptors.has_dropped(*key, *begun))
    }

    /// Why a part in a `consensus` bucket is still needed, if it is.
    pub(crate) fn need_in_register(&self, (upload, part): PartName) -> Need {
        let known = &self.transfers.known[&Actor(upload)];
        let is_finished = known.write.and_then(|it| self.registers.revision_of(it)).is_some();
        let is_left_out = known.parts.as_ref().is_some_and(|it| it.iter().all(|id| id.0 != part));
        if is_left_out || known.is_discarded || known.is_aborted && !is_finished {
            Need::Nobody
        } else if self.has_left_register(Actor(upload)) {
            if is_finished { Need::Replaced } else { Need::Nobody }
        } else if is_finished {
            Need::Value
        } else {
            Need::Upload
        }
    }
}
