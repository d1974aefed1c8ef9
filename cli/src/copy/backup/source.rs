//! Reads the keys of a bucket for a backup, and stores the parts of their large values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use kvorum_protocol::message::{GetValue, KeyState};
use kvorum_protocol::{Key, Part};

use crate::copy::backup::chain::{Chain, Parts, is_part};
use crate::copy::backup::repository::Repository;
use crate::copy::scan::{KeyRange, retry};
use crate::copy::write::pieces;
use crate::keys::transfer::has_large;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// How often a key is read whose large value is replaced during the copy.
const KEY_ATTEMPTS: usize = 3;

/// A key, its digest in the previous backup, and its state now.
pub(super) type Read = (Key, u128, Outcome<Stored>);

/// The versions of a key whose parts are all in the repository.
pub(super) struct Stored {
    pub(super) state: KeyState,
    /// The name of each other version, and why it could not be read.
    pub(super) lost: Vec<(String, Failure)>,
}

pub(super) struct Source {
    range: KeyRange,
    repository: Repository,
    number: u64,
    parts: Mutex<KnownParts>,
    /// The files of parts that an interrupted run has left. They may be damaged.
    leftovers: BTreeMap<String, u64>,
}

/// How a backup uses the parts that the repository already has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reuse {
    /// It stores every part again.
    Never,
    /// It reads each part, and stores a damaged one again.
    IfIntact,
    /// It reads only the parts of an interrupted run.
    Unread,
}

pub(super) struct KnownParts {
    pub(super) stored_by: BTreeMap<[u8; 16], u64>,
    /// The parts of earlier backups that must be read before this one relies on them.
    unverified: BTreeSet<[u8; 16]>,
    /// The size of the files that this run has written.
    pub(super) bytes: u64,
}

impl Source {
    /// For the backup of this number.
    pub(super) async fn new(
        range: KeyRange,
        chain: &Chain,
        number: u64,
        reuse: Reuse,
    ) -> Outcome<Source> {
        let repository = chain.repository.clone();
        let bucket = range.bucket.plain().into_owned();
        let stored_by = chain.parts(&bucket).await?.stored_by;
        let leftovers = match reuse {
            Reuse::Never => BTreeMap::new(),
            _ => repository.list(&Parts::folder(&repository, number, &bucket)).await?,
        };
        let unverified = match reuse {
            Reuse::IfIntact => stored_by.keys().copied().collect(),
            _ => BTreeSet::new(),
        };
        Ok(Source {
            range,
            repository,
            number,
            parts: Mutex::new(KnownParts { stored_by, unverified, bytes: 0 }),
            leftovers,
        })
    }

    pub(super) fn parts(&self) -> MutexGuard<'_, KnownParts> {
        self.parts.lock().expect("it is not poisoned")
    }

    /// Fails unless every error concerns only its key.
    pub(super) async fn read(self: Arc<Self>, batch: Vec<(Key, u128)>) -> Outcome<Vec<Read>> {
        let keys = Vec::from_iter(batch.iter().map(|(key, _)| key.clone()));
        let mut reads = Vec::new();
        for ((key, before), state) in batch.into_iter().zip(self.read_states(&keys).await) {
            let stored = match state {
                Err(failure) if failure.code() == ExitCode::Damaged => Err(failure),
                Ok(state) if !has_large(&state.versions) => Ok(Stored { state, lost: Vec::new() }),
                state => Box::pin(self.complete(&key, state.ok())).await,
            };
            match stored {
                Err(failure)
                    if !matches!(failure.code(), ExitCode::Conflict | ExitCode::Damaged) =>
                {
                    return Err(failure);
                }
                stored => reads.push((key, before, stored)),
            }
        }
        Ok(reads)
    }

    /// Reads the corrupt keys a second time, all at once, because each of those reads waits for a repair.
    async fn read_states(&self, keys: &[Key]) -> Vec<Outcome<KeyState>> {
        let first = self.range.read(keys).await;
        let reads = keys.iter().zip(first).map(|(key, state)| async move {
            match state {
                Err(failure) if failure.code() == ExitCode::Damaged => {
                    self.range.read_one(key).await
                }
                state => state,
            }
        });
        join_all(reads).await
    }

    /// Reads a key unless its state is known, and stores its parts. A lost value counts as stored if an earlier backup has its parts.
    async fn complete(&self, key: &Key, mut known: Option<KeyState>) -> Outcome<Stored> {
        'attempts: for _ in 0..KEY_ATTEMPTS {
            let state = match known.take() {
                Some(state) => state,
                None => self.range.read_one(key).await?,
            };
            let count = state.versions.len();
            let mut versions = Vec::new();
            let mut lost = Vec::new();
            for version in state.versions {
                match retry(self.range.patience, || self.store_parts(key, &version.value)).await {
                    Err(failure) if failure.code() == ExitCode::Conflict => continue 'attempts,
                    Err(failure) if failure.code() == ExitCode::Damaged => {
                        lost.push((self.range.name_version(key, &version, count), failure));
                    }
                    Err(failure) => {
                        let name = self.range.name_version(key, &version, count);
                        return Err(failure.prefix(&format!("The backup failed at {name}. ")));
                    }
                    Ok(()) => versions.push(version),
                }
            }
            return Ok(Stored { state: KeyState { versions, ..state }, lost });
        }
        Err(Failure::new(
            ExitCode::Conflict,
            format!("Its value was replaced {KEY_ATTEMPTS} times during the copy."),
        ))
    }

    /// The file in which the backup of this number stores a part.
    fn file_of(&self, number: u64, part: &Part) -> String {
        Parts::file_in(&self.repository, number, &self.range.bucket.plain(), part.hash)
    }

    async fn is_intact(&self, file: &str, part: &Part) -> Outcome<bool> {
        match self.repository.read(file).await {
            Ok(bytes) => Ok(is_part(&bytes, part)),
            Err(failure) if failure.code() == ExitCode::Damaged => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Whether this backup can rely on a copy of the part that it or an earlier one has stored.
    async fn has_part(&self, part: &Part) -> Outcome<bool> {
        let hash = part.hash.0;
        let (stored_by, is_unverified) = {
            let parts = self.parts();
            (parts.stored_by.get(&hash).copied(), parts.unverified.contains(&hash))
        };
        let Some(number) = stored_by else { return Ok(false) };
        if !is_unverified || number == self.number {
            return Ok(true);
        }
        let is_intact = self.is_intact(&self.file_of(number, part), part).await?;
        if is_intact {
            self.parts().unverified.remove(&hash);
        }
        Ok(is_intact)
    }

    async fn store_parts(&self, key: &Key, value: &GetValue) -> Outcome<()> {
        let Some(manifest) = &value.large else { return Ok(()) };
        let mut end = 0;
        for part in &manifest.parts {
            let range = end..end + u64::from(part.length);
            end = range.end;
            if self.has_part(part).await? {
                continue;
            }
            let file = self.file_of(self.number, part);
            if self.leftovers.contains_key(&file) && self.is_intact(&file, part).await? {
                self.parts().stored_by.insert(part.hash.0, self.number);
                continue;
            }
            let mut pieces =
                pieces::of_value(&self.range.client, (&self.range.bucket, key), value, range);
            let mut bytes = Vec::with_capacity(part.length as usize);
            while let Some(piece) = pieces.try_next().await? {
                bytes.extend_from_slice(&piece);
            }
            if !is_part(&bytes, part) {
                return Err(Failure::new(
                    ExitCode::Damaged,
                    "A part of its value has a wrong hash.",
                ));
            }
            let written = self.repository.write(&file, bytes.into()).await?;
            let mut parts = self.parts();
            if parts.stored_by.insert(part.hash.0, self.number) != Some(self.number) {
                parts.bytes += written;
            }
        }
        Ok(())
    }
}
