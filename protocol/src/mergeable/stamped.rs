//! Last write wins (`lossy-lww`): the coordinators' clocks choose among concurrent writes, and the losers are discarded.
//!
//! A write is stamped with the wall-clock time of its coordinator, or with the millisecond after the newest stamp that it replaces, if
//! that is later. Replicas keep concurrent versions side by side as in any bucket. A reader is shown the version with the highest
//! stamp, and of equal stamps the highest dot. So owners with the same versions show the same winner.
//!
//! A clock that is far ahead would always win. So a coordinator compares its clock with its peers' and refuses to stamp unless a
//! majority agrees with it.

use bytes::Bytes;

use crate::codec::{DecodeError, Reader, Writer};
use crate::version::{Dot, Version, VersionSet};

/// The format that this version writes.
pub const STAMP_FORMAT: u8 = 1;

/// A value with its stamp.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stamped {
    /// Wall-clock milliseconds since 1970.
    pub at_ms: u64,
    /// The value.
    pub value: Bytes,
}

impl Stamped {
    /// The encoding: one byte of format, then `[stamp, value]`.
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(16 + self.value.len());
        out.push(STAMP_FORMAT);
        let mut writer = Writer::new(&mut out);
        writer.array(2);
        writer.uint(self.at_ms);
        writer.bytes(&self.value);
        out.into()
    }

    /// Decodes bytes that hold one stamped value and nothing else.
    ///
    /// # Errors
    /// If the bytes cannot be decoded.
    pub fn decode(mut bytes: Bytes) -> Result<Stamped, DecodeError> {
        let format = *bytes.first().ok_or(DecodeError::Truncated)?;
        if format != STAMP_FORMAT {
            return Err(DecodeError::UnknownFormat(format));
        }
        let mut reader = Reader::new(bytes.split_off(1));
        let mut fields = reader.open()?;
        let stamped =
            Stamped { at_ms: reader.field(&mut fields)?, value: reader.field(&mut fields)? };
        reader.close_exactly(fields)?;
        reader.finish()?;
        Ok(stamped)
    }
}

/// The winning live version with its dot; `None` if no visible version is a stamped value.
///
/// A retry can give a write a second version. That version is hidden once the write has been replaced or deleted, as in
/// [`VersionSet::values`]. Until then the write competes with its later stamp, because the retry may have replaced other writes.
pub fn winner(set: &VersionSet) -> Option<(Dot, Stamped, &Version)> {
    let visible = set.versions().iter().filter(|(_, version)| !set.is_replaced(version));
    let (dot, stamped) = latest(visible)?;
    Some((dot, stamped, set.version(dot)?))
}

/// The stamped value with the highest stamp, and of equal stamps the highest dot.
fn latest<'a>(versions: impl Iterator<Item = &'a (Dot, Version)>) -> Option<(Dot, Stamped)> {
    versions
        .filter_map(|(dot, version)| Some((*dot, Stamped::decode(version.value.clone()).ok()?)))
        .max_by_key(|(dot, stamped)| (stamped.at_ms, *dot))
}

/// The stored form and expiry of `stamped` or the set's winner, whichever is later. The set's winner wins a tie.
pub fn later(set: &VersionSet, stamped: Bytes, expires_at_ms: Option<u64>) -> (Bytes, Option<u64>) {
    match later_than(set, &stamped) {
        Some(winner) => (winner.value.clone(), winner.expires_at_ms),
        None => (stamped, expires_at_ms),
    }
}

/// The set's winner, if its timestamp is at least that of `stamped`.
pub(crate) fn later_than<'a>(set: &'a VersionSet, stamped: &Bytes) -> Option<&'a Version> {
    let at_ms = Stamped::decode(stamped.clone()).map_or(0, |stamped| stamped.at_ms);
    let (_, shown, version) = winner(set)?;
    (shown.at_ms >= at_ms).then_some(version)
}

/// The stamp of a write at `wall_ms`: later than any stamp in the set, so that a write wins against those that its coordinator has
/// seen, whatever the clocks say.
pub fn stamp(set: &VersionSet, wall_ms: u64) -> u64 {
    let newest = latest(set.versions().iter());
    wall_ms.max(newest.map_or(0, |(_, stamped)| stamped.at_ms.saturating_add(1)))
}
