//! A node's copy of the cluster metadata: the merge and the file format.
//!
//! The file consists of `KVORUMFACTS`, a format byte, a msgpack array of facts, and a BLAKE3 hash of the preceding bytes. It is always
//! rewritten in full, and the caller must do that atomically.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum_protocol::codec::{self, DecodeError, Reader, Wire, Writer};
use kvorum_ring::NodeId;

use super::fact::{Fact, FactDigest, FactKey, FactKind, FactSummary, FactVersion};
use crate::limits;

/// The effect of merging one fact.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Merged {
    /// It was new or newer, and is held now.
    Changed,
    /// The local state is the same or newer; nothing changed.
    Unchanged,
    /// The fact is new, but the set already has [`limits::MAX_FACTS`]; nothing changed.
    Full,
}

/// Facts by name. Merging is commutative, associative and idempotent, except for the facts that [`FactKind::DROPPED`] lists.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FactSet {
    facts: BTreeMap<FactKey, Held>,
    lamport: u64,
    /// The decoded body of [`FactKey::dropped`].
    dropped: BTreeMap<FactKey, FactVersion>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Held {
    fact: Fact,
    digest: FactDigest,
}

impl FactSet {
    /// Merges one state of one fact.
    pub fn merge(&mut self, fact: Fact) -> Merged {
        match self.facts.get(&fact.key) {
            _ if is_dropped(&self.dropped, &fact) => return Merged::Unchanged,
            Some(held) if !fact.beats(&held.fact) => return Merged::Unchanged,
            None if self.facts.len() >= limits::MAX_FACTS => return Merged::Full,
            _ => {}
        }
        self.lamport = self.lamport.max(fact.version.lamport);
        if fact.key == FactKey::dropped() {
            let listed: Vec<FactSummary> = codec::decode(fact.body.clone()).unwrap_or_default();
            self.dropped = listed.into_iter().map(|it| (it.key, it.version)).collect();
            self.facts.retain(|_, held| !is_dropped(&self.dropped, &held.fact));
        }
        let digest = fact.digest();
        self.facts.insert(fact.key.clone(), Held { fact, digest });
        Merged::Changed
    }

    /// Removes the facts that `keeps` rejects, and returns whether there were any.
    pub(crate) fn retain(&mut self, keeps: impl Fn(&Fact) -> bool) -> bool {
        let before = self.facts.len();
        self.facts.retain(|_, held| keeps(&held.fact));
        self.facts.len() < before
    }

    /// The version for the next write of this node: newer than all that it has seen.
    pub fn next_version(&self, writer: NodeId) -> FactVersion {
        FactVersion { lamport: self.lamport + 1, node: writer }
    }

    /// The fact of this name.
    pub fn get(&self, key: &FactKey) -> Option<&Fact> {
        self.facts.get(key).map(|held| &held.fact)
    }

    /// The body of the fact of this name.
    pub fn body(&self, key: &FactKey) -> Option<&Bytes> {
        self.get(key).map(|fact| &fact.body)
    }

    /// All facts in order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Fact> {
        self.facts.values().map(|held| &held.fact)
    }

    /// All facts of one kind in order of their names.
    pub fn of_kind(&self, kind: FactKind) -> impl Iterator<Item = &Fact> {
        let first = FactKey { kind, name: Bytes::new() };
        self.facts
            .range(first..)
            .map(|(_, held)| &held.fact)
            .take_while(move |fact| fact.key.kind == kind)
    }

    /// How many facts are held.
    pub fn len(&self) -> usize {
        self.facts.len()
    }

    /// Whether none is held.
    pub fn is_empty(&self) -> bool {
        self.facts.is_empty()
    }

    /// One digest over all facts: equal exactly when two nodes have the same facts.
    pub fn digest(&self) -> FactDigest {
        let mut hasher = blake3::Hasher::new();
        for held in self.facts.values() {
            hasher.update(&held.digest.0);
        }
        FactDigest(*hasher.finalize().as_bytes())
    }

    /// The version and digest of each fact, for a peer whose overall digest differs.
    pub fn summaries(&self) -> Vec<FactSummary> {
        self.facts.values().map(Held::summary).collect()
    }

    /// Version and digest of the fact of this name.
    pub fn summary(&self, key: &FactKey) -> Option<FactSummary> {
        self.facts.get(key).map(Held::summary)
    }

    /// Whether a peer's state of a fact may beat the local one.
    pub(crate) fn lacks(&self, theirs: &FactSummary) -> bool {
        match self.facts.get(&theirs.key) {
            None => true,
            Some(held) => theirs.version >= held.fact.version && theirs.digest != held.digest,
        }
    }

    /// The facts that a peer with these states may lack.
    pub(crate) fn lacked_by(&self, theirs: &[FactSummary]) -> Vec<&Fact> {
        let theirs: BTreeMap<&FactKey, &FactSummary> =
            theirs.iter().map(|summary| (&summary.key, summary)).collect();
        let lacks = |held: &&Held| match theirs.get(&held.fact.key) {
            None => true,
            Some(their) => held.fact.version >= their.version && held.digest != their.digest,
        };
        self.facts.values().filter(lacks).map(|held| &held.fact).collect()
    }
}

fn is_dropped(dropped: &BTreeMap<FactKey, FactVersion>, fact: &Fact) -> bool {
    fact.key.kind == FactKind::BUCKET
        && dropped.get(&fact.key).is_some_and(|it| fact.version <= *it)
}

impl Held {
    fn summary(&self) -> FactSummary {
        FactSummary { key: self.fact.key.clone(), version: self.fact.version, digest: self.digest }
    }
}

const MAGIC: &[u8; 11] = b"KVORUMFACTS";
const FORMAT: u8 = 1;
const CHECKSUM_BYTES: usize = 32;

/// A facts file that cannot be read. Nothing was loaded; any other node has the same facts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FactsFileError {
    /// Not a facts file.
    #[error("the file is not a cluster metadata file")]
    Magic,
    /// Written by a later version.
    #[error("the cluster metadata file has format {0}, but this release reads only up to {FORMAT}")]
    Format(u8),
    /// The checksum does not match.
    #[error("the cluster metadata file is damaged")]
    Damaged,
    /// The checksum matches, but the content does not decode.
    #[error("cannot decode the cluster metadata file: {0}")]
    Content(#[from] DecodeError),
}

/// Encodes all facts.
pub fn encode_file(facts: &FactSet) -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.push(FORMAT);
    let mut writer = Writer::new(&mut out);
    writer.array(u32::try_from(facts.len()).expect("a set holds at most MAX_FACTS facts"));
    facts.iter().for_each(|fact| fact.write(&mut writer));
    let checksum = blake3::hash(&out);
    out.extend_from_slice(checksum.as_bytes());
    out
}

/// Decodes what [`encode_file`] wrote.
///
/// # Errors
/// [`FactsFileError`] when the bytes are not an intact facts file of a known format.
pub fn decode_file(bytes: &[u8]) -> Result<FactSet, FactsFileError> {
    let rest = bytes.strip_prefix(MAGIC).ok_or(FactsFileError::Magic)?;
    let format = *rest.first().ok_or(FactsFileError::Damaged)?;
    if format != FORMAT {
        return Err(FactsFileError::Format(format));
    }
    let end = bytes
        .len()
        .checked_sub(CHECKSUM_BYTES)
        .filter(|end| *end > MAGIC.len())
        .ok_or(FactsFileError::Damaged)?;
    if blake3::hash(&bytes[..end]).as_bytes() != &bytes[end..] {
        return Err(FactsFileError::Damaged);
    }
    let mut reader = Reader::new(Bytes::copy_from_slice(&bytes[MAGIC.len() + 1..end]));
    let mut facts = FactSet::default();
    reader.each(limits::MAX_FACTS, |reader| {
        facts.merge(Fact::read(reader)?);
        Ok(())
    })?;
    reader.finish()?;
    Ok(facts)
}
