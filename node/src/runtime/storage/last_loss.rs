//! The file `LAST_LOSS`, with a number that changes whenever this disk may have lost an acknowledged write.
//!
//! The number is part of the disk's id in the status. To backups and mirrors, such a disk therefore looks like a new one.

use std::path::PathBuf;

use kvorum_store::Shard;

use crate::runtime::storage::directory::{Directory, read_number, replace};

const FILE: &str = "LAST_LOSS";

pub(crate) struct LastLoss {
    path: PathBuf,
    number: u64,
    /// [`Shard::altered_records`] at the last change.
    altered_records: u64,
}

impl LastLoss {
    /// Reads the number, and changes it if the store lacks records or the file is damaged.
    pub(crate) fn open(directory: &Directory, shard: &Shard) -> LastLoss {
        let mut last_loss =
            LastLoss { path: directory.root().join(FILE), number: 0, altered_records: 0 };
        match read_number(&last_loss.path) {
            Ok(number) if !shard.is_rebuilding() => last_loss.number = number,
            _ => last_loss.change(),
        }
        last_loss
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Changes the number if a corrupt record was replaced by other versions, which may be older. That is rare, so this may wait for the disk.
    pub(crate) fn follow(&mut self, shard: &Shard) {
        if self.altered_records != shard.altered_records() {
            self.altered_records = shard.altered_records();
            tracing::warn!(
                "a corrupt record was replaced by other versions than it had; backups and mirrors count this disk as new"
            );
            self.change();
        }
    }

    /// A node must run on a full disk, so an error is only logged.
    fn change(&mut self) {
        self.number = rand::random();
        if let Err(error) = replace(&self.path, format!("{}\n", self.number).as_bytes()) {
            tracing::warn!(%error, path = %self.path.display(), "cannot record that the store has lost records");
        }
    }
}
