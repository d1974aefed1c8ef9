//! Manifests, and the merged view of a full backup and the incremental ones after it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use kvorum_protocol::codec::{Reader, Wire};
use kvorum_protocol::message::{Bucket, KeyVersions};
use kvorum_protocol::{BucketName, ContentHash, Key, Part};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::copy::backup::encryption::MasterKey;
use crate::copy::backup::repository::{Repository, backup_of};
use crate::copy::disks::OwnerDisks;
use crate::copy::planted::Planted;
use crate::copy::scan::ABSENT;
use crate::terminal::failure::{Failure, Outcome};

/// The version of a manifest's format. The number 2 is taken: earlier releases read it from every encrypted file.
pub(super) const FORMAT: u64 = 1;

#[derive(Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) format: u64,
    pub(super) number: u64,
    /// Otherwise it holds the changes since the previous number.
    pub(super) is_full: bool,
    pub(super) scope: Scope,
    pub(super) members: BTreeSet<String>,
    /// Missing in the backups of earlier releases.
    #[serde(default)]
    pub(super) disks: OwnerDisks,
    /// The cluster may have lost writes since the previous backup, which a prune therefore keeps.
    #[serde(default)]
    pub(super) follows_loss: bool,
    /// For an incremental backup: when the previous one began. Earlier releases do not write it.
    #[serde(default)]
    pub(super) base_began_ms: Option<u64>,
    pub(super) began_ms: u64,
    pub(super) ended_ms: u64,
    pub(super) counts: Counts,
    /// The result of [`Chain::stored_bytes`] when the backup ended; 0 from earlier releases.
    #[serde(default)]
    pub(super) chain_bytes: u64,
    pub(super) buckets: Vec<SavedBucket>,
    /// False if an earlier release has written it, which omits the locks of versions.
    #[serde(default)]
    pub(super) has_locks: bool,
    /// The access tokens and S3 keys, if the backup has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tokens: Option<File>,
}

/// What all backups of a repository cover.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Scope {
    pub(super) cluster: String,
    /// Empty for all.
    pub(super) buckets: Vec<String>,
    #[serde(with = "encoded")]
    pub(super) prefix: Bytes,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Counts {
    /// The keys that it restores.
    pub(super) keys: u64,
    /// The keys whose values it stores itself.
    pub(super) changed: u64,
    pub(super) deleted: u64,
    /// The size of the files that it has added.
    pub(super) bytes: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedBucket {
    #[serde(with = "encoded")]
    pub(super) bucket: Bucket,
    /// Empty if the bucket has none. `None` if that is unknown.
    #[serde(with = "encoded")]
    pub(super) s3_configuration: Option<Bytes>,
    /// The configuration could not be read. The saved one is the previous backup's, without its ACL and lifecycle rules.
    #[serde(default)]
    pub(super) is_configuration_left_out: bool,
    /// In key order.
    pub(super) chunks: Vec<Chunk>,
    pub(super) parts: Option<File>,
    /// Keys that could not be read in full. They have their intact versions, or else the state of the previous backup in the chain.
    #[serde(with = "encoded")]
    pub(super) left_out: Vec<Key>,
}

/// Two files with one entry for each of the same keys. An incremental backup reads only the first.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Chunk {
    pub(super) keys: File,
    pub(super) data: File,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct File {
    pub(super) name: String,
    /// The hash of its content.
    pub(super) hash: String,
}

/// Stores a field in the protocol's encoding, as base64.
mod encoded {
    use kvorum_protocol::codec::{Wire, decode, encode};
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::terminal::encoding::{base64, from_base64};

    pub(super) fn serialize<S: Serializer>(value: &impl Wire, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_str(&base64(&encode(value)))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: Wire>(input: D) -> Result<T, D::Error> {
        let bytes = from_base64(String::deserialize(input)?.as_bytes());
        decode(bytes.unwrap_or_default().into()).map_err(D::Error::custom)
    }
}

pub(super) fn hex(hash: ContentHash) -> String {
    format!("{:032x}", u128::from_be_bytes(hash.0))
}

impl Manifest {
    /// Whether it has a bucket with Object Lock, but not its locks.
    pub(super) fn lacks_locks(&self) -> bool {
        !self.has_locks && self.buckets.iter().any(|it| it.bucket.settings.lock.is_some())
    }

    pub(super) fn is_of_earlier_release(&self) -> bool {
        self.chain_bytes == 0
    }

    /// Checks that the previous backup is the one that this one was based on. Two repositories may have been copied into one.
    pub(super) fn check_continues(&self, repository: &Repository, began_ms: u64) -> Outcome<()> {
        if self.base_began_ms.is_none_or(|at_ms| at_ms == began_ms) {
            return Ok(());
        }
        let fault = format!("is not the backup that backup {} continues", self.number);
        Err(repository.damaged(&format!("manifests/{}", self.number - 1), &fault))
    }

    pub(super) async fn read(repository: &Repository, number: u64) -> Outcome<Manifest> {
        let file = format!("manifests/{number}");
        let document: Value =
            serde_json::from_slice(&repository.read(&file).await?).unwrap_or_default();
        if document["format"].as_u64() > Some(FORMAT) {
            return Err(Failure::usage(format!(
                "backup {number} has a newer format: use the release that created it"
            )));
        }
        let manifest =
            Manifest::deserialize(document).ok().filter(|it| it.number == number && number > 0);
        manifest.ok_or_else(|| repository.damaged(&file, "is not the manifest of this backup"))
    }

    pub(super) fn kind(&self) -> &'static str {
        if self.is_full { "full" } else { "incremental" }
    }

    pub(super) fn left_out(&self) -> usize {
        self.buckets
            .iter()
            .map(|it| it.left_out.len() + usize::from(it.is_configuration_left_out))
            .sum()
    }

    /// The backup as `--json` prints it.
    pub(super) fn document(&self) -> Value {
        let Counts { keys, changed, deleted, bytes } = self.counts;
        json!({
            "backup": self.number, "kind": self.kind(), "cluster": self.scope.cluster, "began_ms": self.began_ms, "ended_ms": self.ended_ms,
            "buckets": Vec::from_iter(self.buckets.iter().map(|it| it.bucket.name.as_str())),
            "keys": keys, "changed": changed, "deleted": deleted, "left_out": self.left_out(), "bytes": bytes,
            "follows_loss": self.follows_loss, "has_tokens": self.tokens.is_some(),
        })
    }
}

impl File {
    async fn read(&self, repository: &Repository) -> Outcome<Bytes> {
        let content = repository.read(&self.name).await?;
        if hex(ContentHash::of_piece(&content)) != self.hash {
            return Err(repository.damaged(&self.name, "is not the file that its manifest lists"));
        }
        Ok(content)
    }

    pub(super) async fn entries<T: Wire>(&self, repository: &Repository) -> Outcome<VecDeque<T>> {
        let content = self.read(repository).await?;
        let length = content.len();
        let mut reader = Reader::new(content);
        let mut entries = VecDeque::new();
        while reader.position() < length {
            entries.push_back(
                T::read(&mut reader)
                    .map_err(|_| repository.damaged(&self.name, "cannot be decoded"))?,
            );
        }
        Ok(entries)
    }
}

/// Where the parts of a bucket's large values are stored.
pub(super) struct Parts {
    pub(super) bucket: BucketName,
    /// The number of a backup for each hash.
    pub(super) stored_by: BTreeMap<[u8; 16], u64>,
}

impl Parts {
    /// The folder in which the backup of this number stores the parts of a bucket.
    pub(super) fn folder(repository: &Repository, number: u64, bucket: &BucketName) -> String {
        match Parts::naming_key(repository) {
            Some(key) => format!("{number}/parts/{}", key.name_for(bucket.to_string().as_bytes())),
            None => format!("{number}/parts/{bucket}"),
        }
    }

    /// The file in which the backup of this number stores a part.
    pub(super) fn file_in(
        repository: &Repository,
        number: u64,
        bucket: &BucketName,
        hash: ContentHash,
    ) -> String {
        let name = match Parts::naming_key(repository) {
            // The plain hash would show whether the repository has a known file.
            Some(key) => key.name_for(format!("{bucket}/{}", hex(hash)).as_bytes()),
            None => hex(hash),
        };
        format!("{}/{name}", Parts::folder(repository, number, bucket))
    }

    fn naming_key(repository: &Repository) -> Option<&MasterKey> {
        repository.key().filter(|_| !Planted::PlainPartNames.is_armed())
    }

    pub(super) fn file(&self, repository: &Repository, hash: ContentHash) -> String {
        let number = *self.stored_by.get(&hash.0).unwrap_or(&0);
        Parts::file_in(repository, number, &self.bucket, hash)
    }

    pub(super) async fn read(&self, repository: &Repository, part: &Part) -> Outcome<Bytes> {
        let file = self.file(repository, part.hash);
        let bytes = repository.read(&file).await?;
        if !is_part(&bytes, part) {
            return Err(repository.damaged(&file, "holds another part"));
        }
        Ok(bytes)
    }
}

/// Whether these bytes have the hash that the value's writer computed.
pub(super) fn is_part(bytes: &[u8], part: &Part) -> bool {
    let pieces = bytes.chunks(part.coding.piece_bytes.max(1) as usize).map(ContentHash::of_piece);
    ContentHash::of_part(&Vec::from_iter(pieces)) == part.hash
}

pub(super) fn parts_of(entry: &KeyVersions) -> impl Iterator<Item = &Part> {
    entry.versions.iter().flat_map(|it| &it.value.large).flat_map(|it| &it.parts)
}

/// A backup and those that it builds on.
pub(super) struct Chain {
    pub(super) repository: Repository,
    /// The newest first.
    pub(super) manifests: Vec<Manifest>,
}

impl Chain {
    /// With 0, the empty chain.
    pub(super) async fn read(repository: &Repository, newest: u64) -> Outcome<Chain> {
        let mut manifests: Vec<Manifest> = Vec::new();
        while newest > 0 && !manifests.last().is_some_and(|it| it.is_full) {
            let base = Manifest::read(repository, newest - manifests.len() as u64).await?;
            if let Some(later) = manifests.last() {
                later.check_continues(repository, base.began_ms)?;
            }
            manifests.push(base);
        }
        Ok(Chain { repository: repository.clone(), manifests })
    }

    fn saved(&self) -> impl Iterator<Item = &SavedBucket> {
        self.manifests.iter().flat_map(|it| &it.buckets)
    }

    pub(super) async fn parts(&self, bucket: &BucketName) -> Outcome<Parts> {
        let mut parts = Parts { bucket: bucket.clone(), stored_by: BTreeMap::new() };
        for saved in self.saved().filter(|it| it.bucket.name == *bucket) {
            parts.stored_by.append(&mut saved.read_parts(&self.repository).await?.stored_by);
        }
        Ok(parts)
    }

    /// Returns the files that the chain needs besides its manifests, and their size, after checking that they exist. `present` is a
    /// listing.
    pub(super) async fn check_files(
        &self,
        present: &BTreeMap<String, u64>,
    ) -> Outcome<(Vec<String>, u64)> {
        let files = self.needed_files().await?;
        let bytes = self.check_present(&files, present).await?;
        Ok((files, bytes))
    }

    /// Whether the chain's files, which have this size now, are smaller than when its newest backup was made.
    pub(super) fn has_shrunk(&self, bytes: u64) -> bool {
        self.manifests.first().is_some_and(|it| bytes < it.chain_bytes)
    }

    async fn needed_files(&self) -> Outcome<Vec<String>> {
        let mut files = Vec::new();
        for saved in self.saved() {
            let parts = saved.read_parts(&self.repository).await?;
            let hashes = parts.stored_by.keys().copied().map(ContentHash);
            files.extend(hashes.map(|hash| parts.file(&self.repository, hash)));
            for Chunk { keys, data } in &saved.chunks {
                files.extend([keys.name.clone(), data.name.clone()]);
            }
            if let Some(list) = &saved.parts {
                files.push(list.name.clone());
            }
        }
        let tokens = self.manifests.iter().flat_map(|manifest| &manifest.tokens);
        files.extend(tokens.map(|file| file.name.clone()));
        Ok(files)
    }

    /// Returns the files' total size.
    async fn check_present(
        &self,
        files: &[String],
        present: &BTreeMap<String, u64>,
    ) -> Outcome<u64> {
        let mut total = 0;
        for file in files {
            total += match present.get(file) {
                // A listing may be incomplete, so only a read shows that a file is missing.
                None => self.repository.read_size(file).await?,
                // An interrupted copy of the repository leaves such files.
                Some(0) => return Err(self.repository.damaged(file, "is empty or unreadable")),
                Some(bytes) => *bytes,
            };
        }
        Ok(total)
    }

    /// The size of the files that the chain needs, after checking that they exist. It falls if an interrupted copy has cut one short.
    pub(super) async fn stored_bytes(&self) -> Outcome<u64> {
        let needed = self.needed_files().await?;
        let mut present = BTreeMap::new();
        for number in BTreeSet::from_iter(needed.iter().filter_map(|file| backup_of(file))) {
            present.append(&mut self.repository.list(&number.to_string()).await?);
        }
        self.check_present(&needed, &present).await
    }

    /// Checks that the needed files in the folder of this backup exist.
    pub(super) async fn check_files_in(&self, number: u64) -> Outcome<()> {
        let mut needed = self.needed_files().await?;
        needed.retain(|file| backup_of(file) == Some(number));
        let present = self.repository.list(&number.to_string()).await?;
        self.check_present(&needed, &present).await.map(drop)
    }

    /// This bucket in the newest backup, unless it has been deleted and created again since.
    pub(super) fn same_bucket(&self, bucket: &Bucket) -> Option<&SavedBucket> {
        // Before the catalog, only `consensus` buckets recorded their creation, and all have the generation 0.
        let identity = |Bucket { settings, .. }: &Bucket| {
            let generation = settings.revision.map_or(0, |revision| revision.generation);
            (settings.rule, generation, settings.state.unwrap_or_default().created_ms)
        };
        let saved =
            self.manifests.first()?.buckets.iter().find(|it| it.bucket.name == bucket.name)?;
        (identity(&saved.bucket) == identity(bucket)).then_some(saved)
    }

    pub(super) fn cursor(&self, bucket: &BucketName, prefix: &Bytes) -> Cursor {
        let layer =
            |saved: &SavedBucket| Layer { chunks: saved.chunks.clone().into(), ..Layer::default() };
        let layers = self.saved().filter(|it| it.bucket.name == *bucket).map(layer).collect();
        Cursor { repository: self.repository.clone(), prefix: prefix.clone(), layers }
    }
}

impl SavedBucket {
    pub(super) async fn read_parts(&self, repository: &Repository) -> Outcome<Parts> {
        let stored_by = match &self.parts {
            Some(file) => file.entries(repository).await?.into_iter().collect(),
            None => BTreeMap::new(),
        };
        Ok(Parts { bucket: self.bucket.name.clone(), stored_by })
    }
}

/// One backup's keys of a bucket, with one chunk in memory.
#[derive(Default)]
struct Layer {
    chunks: VecDeque<Chunk>,
    keys: VecDeque<(Key, u128)>,
    /// The current chunk's data, until a key's values are needed.
    unread: Option<File>,
    data: Option<Reader>,
}

/// The keys of a prefix as the chain's newest backup restores them, in order.
pub(super) struct Cursor {
    repository: Repository,
    prefix: Bytes,
    /// The newest first.
    layers: Vec<Layer>,
}

impl Cursor {
    pub(super) async fn peek(&mut self) -> Outcome<Option<Key>> {
        loop {
            for layer in &mut self.layers {
                while layer.keys.is_empty()
                    && let Some(Chunk { keys, data }) = layer.chunks.pop_front()
                {
                    layer.keys = keys.entries(&self.repository).await?;
                    layer.unread = Some(data);
                }
            }
            // Of equal keys this picks the first, which is the newest.
            let next =
                self.layers.iter().filter_map(|it| it.keys.front()).min_by_key(|(key, _)| key);
            let Some((key, digest)) = next.cloned() else { return Ok(None) };
            if digest != ABSENT && key.as_bytes() >= &self.prefix[..] {
                return Ok(Some(key).filter(|it| it.as_bytes().starts_with(&self.prefix)));
            }
            self.take(&key);
        }
    }

    /// Takes the next key if it is this one, and returns its digest; otherwise [`ABSENT`].
    pub(super) fn take(&mut self, key: &Key) -> u128 {
        let mut digest = ABSENT;
        // From the oldest layer to the newest, whose digest counts.
        for layer in self.layers.iter_mut().rev() {
            if layer.is_at(key)
                && let Some((_, newer)) = layer.keys.pop_front()
            {
                digest = newer;
            }
        }
        digest
    }

    /// Like [`Cursor::take_entry`], but skips all lower keys first.
    pub(super) async fn seek_entry(&mut self, key: Key) -> Outcome<(u128, KeyVersions)> {
        while let Some(earlier) = self.peek().await?.filter(|it| *it < key) {
            self.take(&earlier);
        }
        self.take_entry(key).await
    }

    /// Like [`Cursor::take`], with the key's values.
    pub(super) async fn take_entry(&mut self, key: Key) -> Outcome<(u128, KeyVersions)> {
        let Some(layer) = self.layers.iter_mut().find(|it| it.is_at(&key)) else {
            return Ok((ABSENT, KeyVersions { key, versions: Vec::new() }));
        };
        if let Some(file) = layer.unread.take() {
            layer.data = Some(Reader::new(file.read(&self.repository).await?));
        }
        let entry = std::iter::from_fn(|| KeyVersions::read(layer.data.as_mut()?).ok())
            .find(|it| it.key == key);
        let entry = entry.ok_or_else(|| self.repository.damaged("a data file", "lacks a key"))?;
        Ok((self.take(&key), entry))
    }
}

impl Layer {
    fn is_at(&self, key: &Key) -> bool {
        self.keys.front().is_some_and(|(next, _)| next == key)
    }
}
