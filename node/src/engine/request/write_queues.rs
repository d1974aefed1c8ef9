//! Makes the long puts to one key with versioning wait for each other on their coordinator.
//!
//! Such a put first [archives](super::archive) the value that it replaces. If many ran at once, each would archive the same values, and
//! most would have to start again. Other writes wait for the long puts before them: a key refuses a write once too many later ones have
//! overtaken it. The queues only save work. Safety does not depend on them, and a write may stop waiting.

use std::collections::{BTreeMap, VecDeque};

use kvorum_protocol::RecordKey;
use kvorum_store::Token;

#[derive(Clone, Copy)]
struct Entry {
    machine: Token,
    is_long: bool,
}

#[derive(Clone, Default)]
pub(crate) struct WriteQueues {
    /// The writes of each key, in the order of their arrival. The first is a long one, and runs.
    queues: BTreeMap<RecordKey, VecDeque<Entry>>,
    keys: BTreeMap<Token, RecordKey>,
}

impl WriteQueues {
    /// Adds a write that is about to begin. Returns whether it must wait.
    pub(crate) fn enter(&mut self, key: &RecordKey, machine: Token, is_long: bool) -> bool {
        let must_wait = self.queues.contains_key(key);
        if must_wait || is_long {
            self.queues.entry(key.clone()).or_default().push_back(Entry { machine, is_long });
            self.keys.insert(machine, key.clone());
        }
        must_wait
    }

    /// Removes a machine, if it is in a queue. Returns those that may begin now.
    pub(crate) fn leave(&mut self, machine: Token) -> Vec<Token> {
        let mut released = Vec::new();
        let Some(key) = self.keys.remove(&machine) else { return released };
        let Some(queue) = self.queues.get_mut(&key) else { return released };
        let was_first = queue.front().is_some_and(|first| first.machine == machine);
        queue.retain(|entry| entry.machine != machine);
        if !was_first {
            return released;
        }
        while let Some(short) = queue.pop_front_if(|entry| !entry.is_long) {
            self.keys.remove(&short.machine);
            released.push(short.machine);
        }
        match queue.front() {
            Some(long) => released.push(long.machine),
            None => drop(self.queues.remove(&key)),
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::{Key, RecordKey, Space};
    use kvorum_ring::{ClassId, PartitionId};
    use kvorum_store::Token;

    use super::WriteQueues;

    #[test]
    fn no_write_overtakes_a_long_one_and_short_ones_run_together() {
        let key = RecordKey {
            space: Space::Owned,
            class: ClassId(0),
            partition: PartitionId(0),
            bucket: "docs".parse().unwrap(),
            key: Key::new("plan").unwrap(),
        };
        let mut queues = WriteQueues::default();
        let mut enter = |(machine, is_long)| queues.enter(&key, Token(machine), is_long);
        let writes =
            [(0, false), (1, true), (2, false), (3, true), (4, false), (5, true), (6, false)];
        assert_eq!(writes.map(&mut enter), [false, false, true, true, true, true, true]);
        assert_eq!((queues.leave(Token(0)), queues.leave(Token(3))), (vec![], vec![]));
        assert_eq!(queues.leave(Token(1)), [2, 4, 5].map(Token));
        assert_eq!(queues.leave(Token(2)), []);
        assert_eq!(queues.leave(Token(5)), [Token(6)]);
        assert!(queues.queues.is_empty() && queues.keys.is_empty());
    }
}
