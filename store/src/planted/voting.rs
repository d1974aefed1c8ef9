//! Planted bugs in the writes of `consensus` buckets.

use kvorum_protocol::version::{ConditionalWrite, VersionEdit};
use kvorum_protocol::{Change, VersionSet, Versioning};

use super::Planted;

/// The write that is decided, which is `write` unless a bug alters it.
pub(crate) fn conditional_write(
    armed: Option<Planted>,
    set: &VersionSet,
    mut write: ConditionalWrite,
) -> ConditionalWrite {
    if Planted::OldVersionCurrent.is_armed(armed) {
        write.condition = write.beneath.take().or(write.condition);
    }
    if Planted::StaleDeleteUnmarked.is_armed(armed)
        && write.change == Change::Delete
        && write.versioning == Versioning::Off
        && set.revision() > 0
    {
        // It only removes the null version, if there is one.
        let no_edit = VersionEdit::Retag { prefix: "no such tag".to_owned(), tags: Vec::new() };
        write.change = match set.history().iter().find(|(_, entry)| entry.is_null) {
            Some((_, null)) => Change::Edit(null.revision, Box::new(VersionEdit::Remove)),
            None => Change::Edit(set.revision(), Box::new(no_edit)),
        };
    }
    write
}
