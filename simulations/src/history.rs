//! The operations of a run as their clients see them.

use serde::Serialize;

use crate::bits::Bits;
use crate::oracle::WriteId;

/// The outcome of an operation for its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// No response yet.
    Pending,
    /// The write was applied, or the read succeeded.
    Ok,
    /// The write was definitely not applied, or the read failed.
    Failed,
    /// Unknown: the write may take effect now, later or never.
    Indeterminate,
}

/// One operation of one client on one key.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The operation's number in the plan.
    pub operation: WriteId,
    /// The client.
    pub client: u16,
    /// The key, by its number in the plan.
    pub key: u16,
    /// The first node that the client asked.
    pub coordinator: u16,
    /// Whether the request was strict.
    pub strict: bool,
    /// The quorum: r of a read, w of a write.
    pub quorum: u8,
    /// Whether it writes.
    pub write: bool,
    /// When it began, in virtual nanoseconds.
    pub invoked_ns: u64,
    /// When it ended, in virtual nanoseconds.
    pub ended_ns: u64,
    /// When it must have ended.
    pub deadline_ns: u64,
    /// How it ended.
    pub outcome: Outcome,
    /// For a strict read, or a strict delete without a context: the writes that a quorum of owners had acknowledged when it began.
    #[serde(skip)]
    pub owed: Bits,
    /// For a strict read: the writes that earlier strict reads returned, and made durable on enough owners to overlap this read's quorum.
    #[serde(skip)]
    pub told: Bits,
    /// For a write with a context: the versions that came with the context.
    #[serde(skip)]
    pub shown: Option<Bits>,
    /// For a write with a context: the clock of the context.
    #[serde(skip)]
    pub context_clock: Vec<(u64, u64)>,
    /// The time at which the write asks its value to expire, in milliseconds of an exact clock.
    pub expires_at_ms: Option<u64>,
    /// The time to live that the write asks for, in milliseconds.
    pub ttl_ms: Option<u64>,
    /// The earliest of all nodes' wall clocks when it began, in milliseconds.
    pub earliest_ms: u64,
    /// Whether the context was forged or is another key's, so that the write must be refused.
    pub bad_context: bool,
}

/// All rows of a run, in the order of their invocation.
#[derive(Debug, Default)]
pub struct History {
    rows: Vec<Row>,
    /// The row of each operation; `u32::MAX` for none.
    by_operation: Vec<u32>,
}

impl History {
    /// Adds a row.
    pub fn invoke(&mut self, row: Row) {
        let operation = row.operation as usize;
        if operation >= self.by_operation.len() {
            self.by_operation.resize(operation + 1, u32::MAX);
        }
        self.by_operation[operation] = self.rows.len() as u32;
        self.rows.push(row);
    }

    /// The row of `operation`.
    pub fn row(&self, operation: WriteId) -> Option<&Row> {
        let index = *self.by_operation.get(operation as usize)?;
        self.rows.get(index as usize)
    }

    /// The row of `operation`, to change its outcome.
    pub fn row_mut(&mut self, operation: WriteId) -> Option<&mut Row> {
        let index = *self.by_operation.get(operation as usize)?;
        self.rows.get_mut(index as usize)
    }

    /// An id above those of all operations so far.
    pub fn unused(&self) -> WriteId {
        self.by_operation.len().max(1) as WriteId
    }

    /// All rows.
    pub fn rows(&self) -> &[Row] {
        &self.rows
    }
}
