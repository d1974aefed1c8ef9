//! Removes a batch of records that all owners hold.

use kvorum_store::{RecordDigest, StoreEvent, StoreRequest};

use crate::engine::cluster::peers::Peers;
use crate::engine::epochs::Epochs;
use crate::engine::kernel::machine::{ChildOutcome, Machine, Progress, Turn, Writes};
use crate::engine::kernel::registry::item_token;

/// Ends with `Failed` if a record stays, for example because it has changed since it was offered.
#[derive(Clone)]
pub(super) struct RemovalBatch {
    records: Vec<RecordDigest>,
    /// The size of each record.
    sizes: Vec<usize>,
    answered: usize,
    outcome: ChildOutcome,
}

impl RemovalBatch {
    /// For at least one record.
    pub(super) fn new(records: Vec<RecordDigest>) -> RemovalBatch {
        let sizes = records.iter().map(|it| it.bytes).collect();
        RemovalBatch { records, sizes, answered: 0, outcome: ChildOutcome::Done }
    }
}

impl Writes<Peers> for RemovalBatch {}
impl Writes<Epochs> for RemovalBatch {}

impl Machine for RemovalBatch {
    fn items(&self) -> usize {
        self.sizes.len()
    }

    fn start(&mut self, turn: &mut Turn<'_>) -> Progress {
        if turn.is_behind() {
            return turn.finish(ChildOutcome::Failed);
        }
        for (index, RecordDigest { key, digest, .. }) in
            std::mem::take(&mut self.records).into_iter().enumerate()
        {
            turn.peers.write(self).hand_over();
            turn.store(StoreRequest::Release {
                token: item_token(turn.token, index),
                key,
                digest,
                kept_for: Vec::new(),
            });
        }
        Progress::Waiting
    }

    fn on_item(&mut self, turn: &mut Turn<'_>, index: usize, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Durable { .. } => {
                turn.stats.handed_over += 1;
                turn.epochs.write(self).count(self.sizes[index]);
            }
            _ => self.outcome = ChildOutcome::Failed,
        }
        self.answered += 1;
        if self.answered < self.sizes.len() {
            Progress::Waiting
        } else {
            turn.finish(self.outcome.clone())
        }
    }

    fn on_store(&mut self, turn: &mut Turn<'_>, event: StoreEvent) -> Progress {
        match event {
            StoreEvent::Poisoned { .. } => turn.finish(ChildOutcome::Failed),
            _ => Progress::Waiting,
        }
    }

    fn on_deadline(&mut self, _turn: &mut Turn<'_>) -> Progress {
        Progress::Waiting
    }
}
