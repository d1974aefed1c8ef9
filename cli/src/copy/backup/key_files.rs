//! The files in `keys/`, which make a repository an encrypted one. Each holds the master key for one passphrase.
//!
//! The first has a fixed name and is written only if it is absent, so two first backups cannot both choose a master key. It is written
//! before any other file of the repository.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::copy::backup::encryption::{KEY_FILE_FORMAT, KeyFile, MasterKey};
use crate::copy::backup::passphrase_file::Passphrase;
use crate::copy::backup::repository::{Repository, backup_of};
use crate::copy::planted::Planted;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::output::Output;

const FIRST_FILE: &str = "keys/first";

const COPY_ADVICE: &str = "Copy the folder keys from a copy of the repository. Without a key file, no backup can be read.";

/// The key files of a repository, by name.
#[derive(Default)]
pub(super) struct KeyFiles {
    intact: BTreeMap<String, KeyFile>,
    damaged: Vec<String>,
    /// The failures to read files for lack of a right. Another user may have added them.
    forbidden: Vec<Failure>,
}

impl KeyFiles {
    pub(super) async fn read(repository: &Repository) -> Outcome<KeyFiles> {
        let plain = repository.with_key(None);
        let mut names = listed(&plain).await?;
        // A listing may be incomplete.
        if names.is_empty() && plain.has_intact(FIRST_FILE).await? {
            names.push(FIRST_FILE.to_owned());
        }
        let files = KeyFiles::read_named(&plain, names).await?;
        if files.damaged.is_empty() {
            return Ok(files);
        }
        // The removal of a passphrase may have replaced a file since the listing.
        match listed(&plain).await? {
            names if names.is_empty() => Ok(files),
            names => KeyFiles::read_named(&plain, names).await,
        }
    }

    async fn read_named(plain: &Repository, names: Vec<String>) -> Outcome<KeyFiles> {
        let mut files = KeyFiles::default();
        for name in names {
            match read_one(plain, &name).await {
                Ok(Some(file)) => {
                    files.intact.insert(name, file);
                }
                Ok(None) => files.damaged.push(name),
                Err(failure) if failure.code() == ExitCode::Refused => {
                    files.forbidden.push(failure)
                }
                Err(failure) => return Err(failure),
            }
        }
        Ok(files)
    }

    fn is_empty(&self) -> bool {
        self.intact.is_empty() && self.damaged.is_empty() && self.forbidden.is_empty()
    }

    /// Fails if this user may not read one of the files.
    pub(super) fn check_readable(&self) -> Outcome<()> {
        self.forbidden.first().cloned().map_or(Ok(()), Err)
    }

    /// The names of the files from which this passphrase gets this key.
    pub(super) async fn opened_by(&self, passphrase: &Passphrase, key: &MasterKey) -> Vec<&str> {
        let mut names = Vec::new();
        for (name, file) in &self.intact {
            if file.key_id == key.id() && unlock_file(file, passphrase).await.is_some() {
                names.push(name.as_str());
            }
        }
        names
    }

    /// Makes the folder durable, with all additions and removals.
    pub(super) fn sync(&self, repository: &Repository) -> Outcome<()> {
        repository.sync_folders(self.intact.keys())
    }

    /// One line for each file that does not give this key.
    pub(super) fn faults(&self, key: &MasterKey) -> Vec<String> {
        let damaged = self.damaged.iter().map(|name| {
            format!("the key file {name} is damaged. Remove it, and add its passphrase again with kv backup passphrase add")
        });
        let foreign = self.intact.iter().filter(|(_, file)| file.key_id != key.id());
        let foreign = foreign
            .map(|(name, _)| format!("the key file {name} is another repository's. Move it away"));
        let forbidden = self.forbidden.iter().map(|failure| failure.message().to_owned());
        damaged.chain(foreign).chain(forbidden).collect()
    }

    /// The keys that the passphrase opens: at least one, and several if files of another repository were copied here.
    async fn keys(
        &self,
        repository: &Repository,
        passphrase: &Passphrase,
    ) -> Outcome<Vec<Arc<MasterKey>>> {
        let mut keys: Vec<Arc<MasterKey>> = Vec::new();
        for file in self.intact.values() {
            if keys.iter().all(|key| key.id() != file.key_id) {
                keys.extend(unlock_file(file, passphrase).await.map(Arc::new));
            }
        }
        if !keys.is_empty() {
            return Ok(keys);
        }
        self.check_readable()?;
        let name = &repository.name;
        let Some(damaged) = self.damaged.first() else {
            return Err(Failure::new(
                ExitCode::Refused,
                format!("the passphrase is wrong for {name}"),
            ));
        };
        let others =
            if self.intact.is_empty() { "" } else { ", and the passphrase opens no other" };
        let message = format!("the key file {name}/{damaged} is damaged{others}");
        Err(Failure::new(ExitCode::Damaged, message).advise(COPY_ADVICE))
    }
}

/// The names of the key files. Other programs may have files in that folder.
async fn listed(repository: &Repository) -> Outcome<Vec<String>> {
    let is_random = |name: &str| name.len() == 16 && name.bytes().all(|it| it.is_ascii_hexdigit());
    let is_ours =
        |file: &String| file == FIRST_FILE || file.strip_prefix("keys/").is_some_and(is_random);
    Ok(repository.list("keys").await?.into_keys().filter(is_ours).collect())
}

/// `None` if the file is damaged.
async fn read_one(plain: &Repository, name: &str) -> Outcome<Option<KeyFile>> {
    let content = match plain.read(name).await {
        Err(failure) if Repository::is_damaged(&failure) || failure == plain.needs_passphrase() => {
            return Ok(None);
        }
        content => content?,
    };
    let document: Value = serde_json::from_slice(&content).unwrap_or_default();
    if document["format"].as_u64() > Some(KEY_FILE_FORMAT) {
        let message = format!("{name} has a newer format: use the release that created it");
        return Err(Failure::usage(message));
    }
    Ok(KeyFile::deserialize(document).ok().filter(KeyFile::is_valid))
}

async fn unlock_file(file: &KeyFile, passphrase: &Passphrase) -> Option<MasterKey> {
    let (file, passphrase) = (file.clone(), passphrase.clone());
    spawn_blocking(move || file.unlock(passphrase.as_str()))
        .await
        .expect("decrypting does not panic")
}

/// Returns the repository with its master key. `None` if it has neither a key nor a file of a backup.
pub(super) async fn unlock(
    repository: &Repository,
    passphrase: &Passphrase,
    output: Output,
) -> Outcome<Option<Repository>> {
    let mut files = KeyFiles::read(repository).await?;
    if files.is_empty() {
        let Some(refusal) = refusal_without_key(repository).await? else { return Ok(None) };
        // Another run may have written the key and then those files.
        files = KeyFiles::read(repository).await?;
        if files.is_empty() {
            return if Planted::PlaintextAccepted.is_armed() { Ok(None) } else { Err(refusal) };
        }
    }
    let key = key_of_backups(repository, files.keys(repository, passphrase).await?).await?;
    for fault in files.faults(&key) {
        output.warn(&format!("{fault}."));
    }
    Ok(Some(repository.with_key(Some(key))))
}

/// What a manifest is to a reader without a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Plain,
    Encrypted,
    Damaged,
}

async fn form_of(plain: &Repository, number: u64) -> Outcome<Form> {
    match plain.read(&format!("manifests/{number}")).await {
        Ok(_) => Ok(Form::Plain),
        Err(failure) if failure == plain.needs_passphrase() => Ok(Form::Encrypted),
        Err(failure) if Repository::is_damaged(&failure) => Ok(Form::Damaged),
        Err(failure) => Err(failure),
    }
}

/// Chooses the key that opens the newest manifests. Key files can be another repository's, and no backup may continue under their key.
async fn key_of_backups(
    plain: &Repository,
    mut keys: Vec<Arc<MasterKey>>,
) -> Outcome<Arc<MasterKey>> {
    let mut has_other_key = false;
    for number in plain.numbers().await?.into_iter().rev() {
        for key in &keys {
            match plain.with_key(Some(key.clone())).read(&format!("manifests/{number}")).await {
                Ok(_) => return Ok(key.clone()),
                Err(failure) if Repository::is_damaged(&failure) => {}
                Err(failure) => return Err(failure),
            }
        }
        has_other_key |= form_of(plain, number).await? == Form::Encrypted;
    }
    let name = &plain.name;
    let message = match keys.pop() {
        _ if has_other_key => format!(
            "no manifest of {name} opens with this passphrase's key: its key file is another repository's, or the manifests were changed"
        ),
        Some(key) if keys.is_empty() => return Ok(key),
        _ => format!(
            "{name} has key files of several repositories, and no intact manifest shows which are its own"
        ),
    };
    Err(Failure::new(ExitCode::Damaged, message).advise(COPY_ADVICE))
}

/// Why a repository without key files cannot be used with a passphrase. `None` if it is empty.
async fn refusal_without_key(repository: &Repository) -> Outcome<Option<Failure>> {
    let name = &repository.name;
    let numbers = repository.numbers().await?;
    if numbers.is_empty() {
        let has_files = repository.list("1").await?.keys().any(|file| backup_of(file).is_some());
        let refusal =
            Failure::usage(format!("{name} has the files of an unfinished backup, but no key"))
                .advise(
                    "Remove them without a passphrase: kv backup prune --keep-full 1 --unfinished.",
                );
        return Ok(has_files.then_some(refusal));
    }
    let damaged =
        |message: String| Ok(Some(Failure::new(ExitCode::Damaged, message).advise(COPY_ADVICE)));
    for number in numbers.into_iter().rev() {
        match form_of(repository, number).await? {
            Form::Damaged => {}
            Form::Encrypted => {
                return damaged(format!(
                    "the repository {name} is encrypted, but its key files are missing"
                ));
            }
            Form::Plain => {
                return Ok(Some(
                    Failure::usage(format!("the repository {name} is not encrypted"))
                        .advise("Give no passphrase, also not in KVORUM_PASSPHRASE_FILE. Encrypted backups need a new repository."),
                ));
            }
        }
    }
    damaged(format!("the repository {name} has neither a key file nor an intact manifest"))
}

/// Chooses the master key of a repository that was found empty, and returns the repository with it. `number` is that of the next backup.
pub(super) async fn create_first(
    repository: &Repository,
    number: u64,
    passphrase: &Passphrase,
    output: Output,
) -> Outcome<Repository> {
    if number > 1 && Planted::PlaintextAccepted.is_armed() {
        return Ok(repository.clone());
    }
    let overtaken = Failure::unavailable("another run has begun to use the repository meanwhile")
        .advise("Run this again.");
    if number > 1 {
        return Err(overtaken);
    }
    passphrase.warn_if_short(output);
    let encrypted = repository.with_key(Some(Arc::new(MasterKey::generate())));
    let content = encode(&encrypted, passphrase);
    if Planted::KeyFileOverwritten.is_armed() {
        repository.with_key(None).write(FIRST_FILE, content).await?;
        return Ok(encrypted);
    }
    match repository.create(FIRST_FILE, content.clone()).await {
        Ok(()) => Ok(encrypted),
        Err(_) if repository.read(FIRST_FILE).await.is_ok_and(|stored| stored != content) => {
            Err(overtaken)
        }
        Err(failure) => Err(failure),
    }
}

/// Stores the master key of an unlocked repository for one more passphrase.
pub(super) async fn add(repository: &Repository, passphrase: &Passphrase) -> Outcome<()> {
    // A name is never used twice, because a sync tool may take a file of the same name and size for unchanged.
    let name = format!("keys/{:016x}", rand::random::<u64>());
    repository.with_key(None).create(&name, encode(repository, passphrase)).await
}

fn encode(repository: &Repository, passphrase: &Passphrase) -> Bytes {
    let key = repository.key().expect("the repository is unlocked");
    serde_json::to_vec(&KeyFile::new(key, passphrase.as_str())).expect("its keys are text").into()
}

/// Checks that a new backup is encrypted with the repository's key, or that neither has one.
///
/// A store that ignores the condition of a put lets two first backups overwrite each other's key file.
pub(super) async fn check_fits(repository: &Repository) -> Outcome<()> {
    let Some(key) = repository.key() else {
        return match listed(repository).await {
            Ok(names) if names.is_empty() => Ok(()),
            Ok(_) => Err(repository.needs_passphrase()),
            // The folder may be another program's. The manifests of an encrypted repository also prevent a backup in plaintext.
            Err(_) if repository.is_directory() => Ok(()),
            Err(failure) => Err(failure),
        };
    };
    let files = KeyFiles::read(repository).await?;
    if !files.intact.values().any(|file| file.key_id == key.id()) {
        let message = format!(
            "no backup was made: the key of {} was removed or replaced meanwhile",
            repository.name
        );
        return Err(Failure::unavailable(message).advise("Run this again."));
    }
    // The run that created the key may have been killed before it synced the folder.
    files.sync(repository)
}
