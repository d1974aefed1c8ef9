//! The files in `keys/`, which make a repository an encrypted one. Each holds the master key for one passphrase.
//!
//! The first has a fixed name and is written only if it is absent, so two first backups cannot both choose a master key. It is written
//! before any other file of the repository.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use serde::Deserialize;
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::copy::backup::encryption::{KEY_FILE_FORMAT, KeyFile, MasterKey};
use crate::copy::backup::repository::{Repository, backup_of};
use crate::copy::planted::Planted;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};
use crate::terminal::files::read_text;
use crate::terminal::output::Output;

const FIRST_FILE: &str = "keys/first";

/// A shorter passphrase causes a warning.
const ADVISED_CHARACTERS: usize = 16;

const COPY_ADVICE: &str = "Copy the folder keys from a copy of the repository. Without a key file, no backup can be read.";

/// A passphrase. It has no `Debug`, so that it is never printed.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Passphrase(Arc<str>);

impl Passphrase {
    /// Reads a file of one line. How an editor has saved it does not matter: its encoding, its line end, or blanks around it.
    pub(super) fn read(path: &Path) -> Outcome<Passphrase> {
        let advice = "It must hold the passphrase as one line of text. For a random one: head -c 24 /dev/urandom | base64";
        let text = read_text(path)?;
        let fault = match text.trim() {
            "" => "is empty",
            line if line.contains(['\n', '\r']) => "has several lines",
            // UTF-16 without a byte order mark is valid UTF-8 with NULs.
            line if line.contains('\0') => "is not text",
            line => return Ok(Passphrase(line.into())),
        };
        Err(Failure::usage(format!("the passphrase file {} {fault}", path.display()))
            .advise(advice))
    }

    pub(super) fn warn_if_short(&self, output: Output) {
        if self.0.chars().count() < ADVISED_CHARACTERS {
            output.warn(&format!(
                "the passphrase has fewer than {ADVISED_CHARACTERS} characters. Anyone with a copy of the repository can try to guess it."
            ));
        }
    }
}

/// The key files of a repository, by name.
#[derive(Default)]
pub(super) struct KeyFiles {
    intact: BTreeMap<String, KeyFile>,
    damaged: Vec<String>,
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
            if let Some(file) = read_one(plain, &name).await? {
                files.intact.insert(name, file);
            } else {
                files.damaged.push(name);
            }
        }
        Ok(files)
    }

    fn is_empty(&self) -> bool {
        self.intact.is_empty() && self.damaged.is_empty()
    }

    /// The names of the files that this passphrase opens.
    pub(super) async fn opened_by(&self, passphrase: &Passphrase) -> Vec<&str> {
        let mut names = Vec::new();
        for (name, file) in &self.intact {
            if unlock_file(file, passphrase).await.is_some() {
                names.push(name.as_str());
            }
        }
        names
    }

    /// Makes the folder durable, with all additions and removals.
    pub(super) fn sync(&self, repository: &Repository) -> Outcome<()> {
        repository.sync_folders(self.intact.keys())
    }

    /// One line for each file that is damaged or has another master key.
    pub(super) fn faults(&self, key: &MasterKey) -> Vec<String> {
        let foreign = self.intact.iter().filter(|(_, file)| file.key_id != key.id());
        let names = self.damaged.iter().chain(foreign.map(|(name, _)| name));
        Vec::from_iter(names.map(|name| {
            format!("the key file {name} is damaged, so its passphrase no longer works. Remove it, and use kv backup passphrase add")
        }))
    }

    async fn master_key(
        &self,
        repository: &Repository,
        passphrase: &Passphrase,
    ) -> Outcome<MasterKey> {
        for file in self.intact.values() {
            if let Some(key) = unlock_file(file, passphrase).await {
                return Ok(key);
            }
        }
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
    spawn_blocking(move || file.unlock(&passphrase.0)).await.expect("decrypting does not panic")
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
    let key = files.master_key(repository, passphrase).await?;
    for fault in files.faults(&key) {
        output.warn(&format!("{fault}."));
    }
    Ok(Some(repository.with_key(Some(Arc::new(key)))))
}

/// Why a repository without key files cannot be used with a passphrase. `None` if it is empty.
async fn refusal_without_key(repository: &Repository) -> Outcome<Option<Failure>> {
    let name = &repository.name;
    let Some(newest) = repository.numbers().await?.pop() else {
        let has_files = repository.list("1").await?.keys().any(|file| backup_of(file).is_some());
        let refusal =
            Failure::usage(format!("{name} has the files of an unfinished backup, but no key"))
                .advise(
                    "Remove them without a passphrase: kv backup prune --keep-full 1 --unfinished.",
                );
        return Ok(has_files.then_some(refusal));
    };
    let read = repository.read(&format!("manifests/{newest}")).await;
    if read == Err(repository.needs_passphrase()) {
        let message = format!("the repository {name} is encrypted, but its key files are missing");
        return Ok(Some(Failure::new(ExitCode::Damaged, message).advise(COPY_ADVICE)));
    }
    Ok(Some(
        Failure::usage(format!("the repository {name} is not encrypted"))
            .advise("Give no passphrase, also not in KVORUM_PASSPHRASE_FILE. Encrypted backups need a new repository."),
    ))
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
    serde_json::to_vec(&KeyFile::new(key, &passphrase.0)).expect("its keys are text").into()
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
