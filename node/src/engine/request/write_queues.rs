//! Makes the long puts to one key with versioning wait for each other on their coordinator.
//!
//! Such a put first [archives](super::archive) the value that it replaces. If many ran at once, each would archive the same values, and
//! all but two would have to start again. The queues only save work: safety does not depend on them, and a put may stop waiting.

use std::collections::{BTreeMap, VecDeque};

use kvorum_protocol::RecordKey;
use kvorum_store::Token;

#[derive(Clone, Default)]
pub(crate) struct WriteQueues {
    /// The machines of each key, in the order of their arrival.
    queues: BTreeMap<RecordKey, VecDeque<Token>>,
    keys: BTreeMap<Token, RecordKey>,
}

impl WriteQueues {
    /// Appends a machine to its key's queue. Returns whether it is the first.
    pub(crate) fn enter(&mut self, key: &RecordKey, machine: Token) -> bool {
        let queue = self.queues.entry(key.clone()).or_default();
        if self.keys.insert(machine, key.clone()).is_none() {
            queue.push_back(machine);
        }
        queue.front() == Some(&machine)
    }

    /// Removes a machine, if it is in a queue. Returns the one that becomes the first in its place.
    pub(crate) fn leave(&mut self, machine: Token) -> Option<Token> {
        let key = self.keys.remove(&machine)?;
        let queue = self.queues.get_mut(&key)?;
        let was_first = queue.front() == Some(&machine);
        queue.retain(|queued| *queued != machine);
        let first = queue.front().copied();
        if first.is_none() {
            self.queues.remove(&key);
        }
        first.filter(|_| was_first)
    }
}
