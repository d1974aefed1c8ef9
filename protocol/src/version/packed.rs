//! Encodes the archived versions of a set compactly, because every write of a key carries up to a thousand of them.
//!
//! They are sorted by revision, and each is stored as a difference from the one before. Their clock entries and history entries are
//! implied. One takes about 22 bytes, and the tags of an S3 object add about 40.

use bytes::Bytes;

use super::archive::{Archived, ArchivedManifest};
use super::clock::{Actor, Clock, Dot, OperationId};
use super::history::HistoryEntry;
use super::retried::RetriedIds;
use super::set::{SupersededIds, Version, VersionSet};
use crate::about::{About, Description, Tag};
use crate::codec::{DecodeError, Invalid, Reader, Surplus, Wire, Writer};
use crate::large::ContentHash;
use crate::limits;
use crate::lock::Lock;

crate::wire_struct! {
    /// An archived version. Unknown fields are not preserved, so a version that has some is never archived.
    pub struct PackedVersion {
        /// The revision minus the previous one.
        pub revision_step: u64,
        /// The actor of its dot.
        pub actor: Actor,
        /// The time in its operation id, as a signed difference from the previous one.
        pub time_step_us: u64,
        /// The byte of its operation id between the actor and the time.
        pub operation_byte: u8,
        /// Its write time, as a signed difference from that time.
        pub written_step_ms: Option<u64>,
        /// As in [`Archived::length`].
        pub length: u32,
        /// The content type or an empty text, and then the name and value of each tag. `None` repeats the previous version's text.
        pub texts: Vec<Option<PackedText>>,
        /// `None` if all of these fields are empty.
        pub rest: Option<PackedRest>,
    }
}

/// The fields that most small versions lack.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct PackedRest {
    /// As in [`Archived::hash`].
    pub hash: Option<ContentHash>,
    /// As in [`Archived::large`].
    pub large: Option<ArchivedManifest>,
    /// As in [`Version::expires_at_ms`].
    pub expires_at_ms: Option<u64>,
    /// The first eight bytes of the operation id, if they differ from the actor.
    pub operation_start: Option<u64>,
    /// As in [`HistoryEntry::is_null`].
    pub is_null: bool,
    /// As in [`About::lock`]. Omitted if there is none.
    pub lock: Option<Box<Lock>>,
}

impl Wire for PackedRest {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.array(5 + u32::from(self.lock.is_some()));
        self.hash.write(writer);
        self.large.write(writer);
        self.expires_at_ms.write(writer);
        self.operation_start.write(writer);
        self.is_null.write(writer);
        if self.lock.is_some() {
            self.lock.write(writer);
        }
    }

    fn read(reader: &mut Reader) -> Result<PackedRest, DecodeError> {
        let mut fields = reader.open()?;
        let rest = PackedRest {
            hash: reader.field(&mut fields)?,
            large: reader.field(&mut fields)?,
            expires_at_ms: reader.field(&mut fields)?,
            operation_start: reader.field(&mut fields)?,
            is_null: reader.field(&mut fields)?,
            lock: reader.field_or(&mut fields, || None)?,
        };
        reader.close(fields)?;
        Ok(rest)
    }
}

/// A text as a byte string. One of lowercase hex digits, such as an ETag, is a zero byte and then their bytes. No valid text has that byte.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PackedText(String);

impl Wire for PackedText {
    fn write(&self, writer: &mut Writer<'_>) {
        let digit = |byte: u8| b"0123456789abcdef".iter().position(|it| *it == byte);
        let (pairs, odd) = self.0.as_bytes().as_chunks();
        let bytes = pairs.iter().map(|[high, low]| Some((digit(*high)? << 4 | digit(*low)?) as u8));
        match [Some(0)].into_iter().chain(bytes).collect::<Option<Vec<u8>>>() {
            Some(packed) if odd.is_empty() && !pairs.is_empty() => writer.bytes(&packed),
            _ => writer.bytes(self.0.as_bytes()),
        }
    }

    fn read(reader: &mut Reader) -> Result<PackedText, DecodeError> {
        let bytes = reader.bytes()?;
        let Some(packed) = bytes.strip_prefix(&[0]) else {
            return Ok(PackedText(String::from_utf8(bytes.into()).map_err(|_| Invalid::Archived)?));
        };
        let digits = packed.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
        Ok(PackedText(digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()))
    }
}

/// Zigzag coding, so that a small difference in either direction is a small number.
fn step(from: u64, to: u64) -> u64 {
    let difference = to.wrapping_sub(from).cast_signed();
    (difference << 1 ^ difference >> 63).cast_unsigned()
}

/// The inverse of [`step`].
fn after_step(from: u64, step: u64) -> u64 {
    from.wrapping_add(step >> 1 ^ (step & 1).wrapping_neg())
}

fn texts_of(about: &About) -> Vec<&str> {
    let Some(description) = &about.description else { return Vec::new() };
    let tags = description.tags.iter().flat_map(|tag| [&tag.name[..], &tag.value]);
    [description.content_type.as_deref().unwrap_or("")].into_iter().chain(tags).collect()
}

/// The inverse of [`texts_of`].
fn description_of(texts: Vec<String>) -> Option<Box<Description>> {
    let mut texts = texts.into_iter();
    let content_type = Some(texts.next()?).filter(|it| !it.is_empty());
    let tags = std::iter::from_fn(|| Some(Tag { name: texts.next()?, value: texts.next()? }));
    Some(Box::new(Description { content_type, tags: tags.collect() }))
}

/// What the first version is a difference from, and then each version in turn.
#[derive(Default)]
struct Previous<'a> {
    revision: u64,
    time_us: u64,
    texts: Vec<&'a str>,
}

impl<'a> Previous<'a> {
    fn of((dot, version): &'a (Dot, Version)) -> Previous<'a> {
        let texts = texts_of(&version.about);
        Previous { revision: dot.counter, time_us: version.operation.time_us(), texts }
    }
}

impl PackedVersion {
    fn of(
        (dot, version): &(Dot, Version),
        Archived { length, hash, large }: Archived,
        is_null: bool,
        previous: &Previous<'_>,
    ) -> PackedVersion {
        let time_us = version.operation.time_us();
        let operation_start = (version.operation.0 >> 64) as u64;
        let rest = PackedRest {
            hash,
            large,
            expires_at_ms: version.expires_at_ms,
            operation_start: Some(operation_start).filter(|start| *start != dot.actor.0),
            is_null,
            lock: version.about.lock.clone(),
        };
        let texts = texts_of(&version.about).into_iter().enumerate().map(|(index, text)| {
            (previous.texts.get(index) != Some(&text)).then(|| PackedText(text.to_owned()))
        });
        PackedVersion {
            revision_step: dot.counter - previous.revision,
            actor: dot.actor,
            time_step_us: step(previous.time_us, time_us),
            operation_byte: (version.operation.0 >> 56) as u8,
            written_step_ms: version.about.written_ms.map(|at_ms| step(time_us / 1_000, at_ms)),
            length,
            texts: texts.collect(),
            rest: Some(rest).filter(|rest| *rest != PackedRest::default()),
        }
    }

    /// Also returns whether it is the null version.
    fn unpack(self, previous: &Previous<'_>) -> Result<((Dot, Version), bool), Invalid> {
        let revision = previous.revision.saturating_add(self.revision_step);
        if !(1..=limits::COUNTER).contains(&revision) {
            return Err(Invalid::Counter);
        }
        let texts = self.texts.into_iter().enumerate().map(|(index, text)| match text {
            Some(PackedText(text)) => Ok(text),
            None => previous.texts.get(index).map(|it| (*it).to_owned()).ok_or(Invalid::Archived),
        });
        let texts = texts.collect::<Result<Vec<String>, Invalid>>()?;
        // Repeating a long text would otherwise let a small input fill the memory.
        if texts.iter().map(String::len).sum::<usize>() > limits::DESCRIPTION_BYTES
            || texts.len() > 2 * limits::DESCRIPTION_BYTES + 1
        {
            return Err(Invalid::Archived);
        }
        let rest = self.rest.unwrap_or_default();
        let start = u128::from(rest.operation_start.unwrap_or(self.actor.0));
        let operation = OperationId(start << 64 | u128::from(self.operation_byte) << 56)
            .at(after_step(previous.time_us, self.time_step_us));
        let written_ms = self.written_step_ms.map(|it| after_step(operation.time_us() / 1_000, it));
        let archived = Archived { length: self.length, hash: rest.hash, large: rest.large };
        if archived.size() > u64::from(limits::PART_BYTES) * limits::PARTS as u64 {
            return Err(Invalid::Archived);
        }
        let version = Version {
            operation,
            superseded: SupersededIds::NONE,
            retried: RetriedIds::NONE,
            value: Bytes::new(),
            expires_at_ms: rest.expires_at_ms,
            large: None,
            archived: Some(Box::new(archived)),
            about: About { written_ms, description: description_of(texts), lock: rest.lock },
            surplus: Surplus::NONE,
        };
        Ok(((Dot::new(self.actor, revision), version), rest.is_null))
    }
}

impl VersionSet {
    /// Splits the set into its packed versions, and a set of everything else. `None` if no version is archived.
    pub(super) fn packed(&self) -> Option<(VersionSet, Vec<PackedVersion>)> {
        let archived = self.versions.iter().filter_map(|it| Some((it, **it.1.archived.as_ref()?)));
        let mut archived = Vec::from_iter(archived);
        if archived.is_empty() {
            return None;
        }
        archived.sort_unstable_by_key(|((dot, _), _)| dot.counter);
        let mut packed = Vec::with_capacity(archived.len());
        let mut previous = Previous::default();
        for (version, contents) in &archived {
            let is_null = self.entry(version.0).is_null;
            packed.push(PackedVersion::of(version, *contents, is_null, &previous));
            previous = Previous::of(version);
        }
        let is_archived = |dot: Dot| self.version(dot).is_some_and(|it| it.archived.is_some());
        let mut agreement = self.agreement.clone();
        if let Some(agreement) = &mut agreement {
            agreement.history.retain(|entry| {
                archived.binary_search_by_key(&entry.revision, |((dot, _), _)| dot.counter).is_err()
            });
        }
        let others = VersionSet {
            clock: self.clock.without(|actor| is_archived(Dot::new(actor, self.clock.get(actor)))),
            versions: self.versions.iter().filter(|it| it.1.archived.is_none()).cloned().collect(),
            deletions: self.deletions.clone(),
            agreement,
            surplus: self.surplus.clone(),
        };
        Some((others, packed))
    }

    /// The inverse of [`VersionSet::packed`].
    pub(super) fn with_packed(mut self, packed: Vec<PackedVersion>) -> Result<VersionSet, Invalid> {
        let is_too_long = packed.len() > 2 * limits::VERSIONS;
        let agreement =
            self.agreement.as_mut().filter(|_| !is_too_long).ok_or(Invalid::Archived)?;
        let mut archived: Vec<(Dot, Version)> = Vec::with_capacity(packed.len());
        for version in packed {
            let previous = archived.last().map(Previous::of).unwrap_or_default();
            let (version, is_null) = version.unpack(&previous)?;
            if !is_null {
                let revision = version.0.counter;
                agreement.history.push(HistoryEntry { revision, is_null, is_marker: false });
            }
            archived.push(version);
        }
        agreement.history.sort_unstable();
        self.versions.extend(archived);
        self.versions.sort_unstable_by_key(|(dot, _)| *dot);
        let dots = self.versions.iter().filter(|it| it.1.archived.is_some());
        self.clock = self.clock.merge(&Clock::of(dots.map(|(dot, _)| (dot.actor, dot.counter))));
        Ok(self)
    }
}
