//! Keeps a mirror from copying the loss of the source's disks as deletes, or as a return to older values.
//!
//! The mirror remembers the source's disks from the last time that the source had all its data. If [too many](crate::copy::disks) of them
//! are gone, the target keeps each key that is newer than anything that the source knows of it.

use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};

use kvorum_protocol::message::KeyState;

use crate::copy::disks::{DiskIds, Disks, Loss};
use crate::terminal::failure::Outcome;
use crate::terminal::files::{read_state, write_state};

/// The clocks of the two clusters may differ by this much.
const CLOCK_MARGIN_MS: u64 = 10_000;

pub(super) struct LossGuard {
    file: PathBuf,
    /// The fewest disks that a write is on.
    copies: usize,
    known: Mutex<Known>,
}

struct Known {
    /// The disks that had everything that the target has.
    complete: DiskIds,
    /// The disks at the start of the last scan that found them all rebuilt.
    scanned: DiskIds,
}

impl LossGuard {
    pub(super) fn open(file: PathBuf, copies: usize) -> Outcome<LossGuard> {
        let complete =
            read_state(&file)?.and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default();
        Ok(LossGuard {
            file,
            copies,
            known: Mutex::new(Known { complete, scanned: DiskIds::new() }),
        })
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn loss(&self, disks: &Disks) -> Loss {
        disks.loss_since(&self.known().complete, self.copies)
    }

    /// Follows the source's disks, so that replacing them one after the other is no loss. Returns whether a scan must find out what is lost.
    pub(super) fn observe(&self, disks: &Disks) -> Outcome<bool> {
        let is_first = self.known().complete.is_empty();
        match self.loss(disks) {
            Loss::Impossible if disks.is_settled || is_first => {
                self.accept(disks)?;
                Ok(false)
            }
            Loss::Possible => Ok(disks.is_settled && self.known().scanned != disks.ids),
            _ => Ok(false),
        }
    }

    /// Call this after a scan that began with these disks.
    pub(super) fn end_scan(&self, disks: &Disks, has_kept_keys: bool) -> Outcome<()> {
        if !disks.is_settled {
            return Ok(());
        }
        self.known().scanned = disks.ids.clone();
        if has_kept_keys { Ok(()) } else { self.accept(disks) }
    }

    /// Takes the source as complete with these disks.
    pub(super) fn accept(&self, disks: &Disks) -> Outcome<()> {
        let mut known = self.known();
        if known.complete != disks.ids {
            write_state(&self.file, &serde_json::to_vec(&disks.ids).expect("its keys are text"))?;
            known.complete = disks.ids.clone();
        }
        Ok(())
    }
}

/// Whether the source looks as if it had forgotten the target's state of a key. `is_reported` says that a node has named it as changed.
pub(super) fn looks_forgotten(
    source: &KeyState,
    target: &KeyState,
    is_reported: bool,
    now_ms: u64,
) -> bool {
    let newest_ms = |state: &KeyState| {
        let lasting = state.versions.iter().filter(|it| {
            it.value.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms + CLOCK_MARGIN_MS)
        });
        lasting.map(|it| it.value.about.written_ms.unwrap_or(0)).max()
    };
    let has_tombstone = is_reported || source.context.as_ref().is_some_and(|it| !it.is_empty());
    match source.versions.iter().map(|it| it.value.about.written_ms).max() {
        None => !has_tombstone && newest_ms(target).is_some(),
        Some(source_ms) => source_ms.is_some() && source_ms < newest_ms(target),
    }
}

#[cfg(test)]
mod tests {
    use kvorum_protocol::message::{GetValue, KeyState, KeyVersion};
    use kvorum_protocol::{Actor, Dot};

    use super::looks_forgotten;

    fn state(written_ms: u64, expires_at_ms: Option<u64>) -> KeyState {
        let mut value =
            GetValue { expires_at_ms, ..GetValue::new(Dot::new(Actor(1), 1), "v".into()) };
        value.about.written_ms = Some(written_ms);
        KeyState { versions: vec![KeyVersion::unversioned(value)], ..KeyState::default() }
    }

    #[test]
    fn a_key_without_a_trace_or_with_an_older_value_looks_forgotten() {
        let (nothing, copy) = (KeyState::default(), state(5, None));
        assert!(
            looks_forgotten(&nothing, &copy, false, 9)
                && looks_forgotten(&state(4, None), &copy, true, 9)
        );
        assert!(!looks_forgotten(&nothing, &copy, true, 9), "a node has reported its deletion");
        assert!(!looks_forgotten(&state(6, None), &copy, false, 9));
        assert!(!looks_forgotten(&nothing, &state(5, Some(10)), false, 9), "it has expired");
        assert!(!looks_forgotten(&copy, &nothing, false, 9));
    }
}
