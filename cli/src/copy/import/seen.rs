//! Remembers the line of every key of an import in bounded memory, to find keys that occur twice.
//!
//! The first keys stay in memory. The others go to hash tables in temporary files, each twice as large as the one before.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The number of keys kept in memory. They take about 5 MiB.
const KEYS_IN_MEMORY: usize = 1 << 17;

/// A slot stores a key's hash, then its line number. Line 0 marks a free slot.
const SLOT_BYTES: u64 = 24;

/// A map from the hash of each key seen so far to its line number.
pub(crate) struct Seen {
    memory: BTreeMap<u128, u64>,
    memory_keys: usize,
    /// The on-disk hash tables and their slot counts. Each is at most half full.
    tables: Vec<(File, u64)>,
    /// Keys that the last table can still take.
    room: u64,
}

impl Seen {
    pub(crate) fn new() -> Seen {
        Seen { memory: BTreeMap::new(), memory_keys: KEYS_IN_MEMORY, tables: Vec::new(), room: 0 }
    }

    /// Records a key's 1-based line number. If the key was seen before, returns the earlier line number instead.
    ///
    /// # Errors
    /// A temporary file cannot be used.
    pub(crate) fn insert(&mut self, hash: u128, line: u64) -> io::Result<Option<u64>> {
        if let Some(earlier) = self.memory.get(&hash) {
            return Ok(Some(*earlier));
        }
        if self.memory.len() < self.memory_keys {
            return Ok(self.memory.insert(hash, line));
        }
        if self.room == 0 {
            let file = tempfile::tempfile()?;
            let keys = (2 * self.memory_keys as u64) << self.tables.len();
            file.set_len(2 * keys * SLOT_BYTES)?;
            self.tables.push((file, 2 * keys));
            self.room = keys;
        }
        let mut free = 0;
        for (file, slots) in &self.tables {
            match probe(file, *slots, hash)? {
                (slot, 0) => free = slot,
                (_, earlier) => return Ok(Some(earlier)),
            }
        }
        let (last, _) = self.tables.last().expect("a table has room");
        let entry = [&hash.to_be_bytes()[..], &line.to_be_bytes()].concat();
        last.write_all_at(&entry, free * SLOT_BYTES)?;
        self.room -= 1;
        Ok(None)
    }
}

/// Probes linearly for this hash. Returns its slot and line number, or the first free slot and 0.
fn probe(file: &File, slots: u64, hash: u128) -> io::Result<(u64, u64)> {
    let mut slot = hash as u64 % slots;
    loop {
        let mut entry = [0; SLOT_BYTES as usize];
        file.read_exact_at(&mut entry, slot * SLOT_BYTES)?;
        let (stored, line) = entry.split_last_chunk().expect("a slot ends with a line");
        if *line == [0; 8] || stored == hash.to_be_bytes() {
            return Ok((slot, u64::from_be_bytes(*line)));
        }
        slot = (slot + 1) % slots;
    }
}

#[cfg(test)]
mod tests {
    use super::Seen;

    #[test]
    fn every_repeated_key_is_found_while_memory_stays_bounded() {
        let mut seen = Seen { memory_keys: 4, ..Seen::new() };
        // Cubes collide often.
        let hash = |line: u64| u128::from(line).pow(3);
        for line in 1..500 {
            assert_eq!(seen.insert(hash(line), line).expect("stored"), None);
        }
        for line in 1..500 {
            assert_eq!(seen.insert(hash(line), 999).expect("stored"), Some(line));
        }
        assert_eq!(seen.memory.len(), 4);
    }
}
