//! Planted bugs in uploads. They alter the record before or after minting, which keeps the minting code free of hooks.

use kvorum_protocol::codec::Surplus;
use kvorum_protocol::{
    About, Actor, Change, Clock, Dot, EncodedSet, Large, OperationId, Record, RecordKey, Replaces,
    RetriedIds, SupersededIds, Version, VersionSet,
};

use super::Planted;
use crate::event::MintedDot;
use crate::request::StoreWrite;

/// The effect of a planted bug on one write.
#[derive(Clone, Copy)]
pub(crate) enum UploadBug {
    /// A completed upload is completed again, with this dot.
    EndedAgain(Dot),
    /// An aborted or unknown upload is completed.
    EndedBlindly(Actor),
    /// This upload's abort overrides its completion.
    EndCovered(Actor),
    /// All open uploads are replaced.
    OpenReplaced,
}

impl UploadBug {
    /// What the armed bug does to a write, if anything.
    pub(crate) fn of(
        armed: Option<Planted>,
        current: Option<&Record>,
        write: &StoreWrite,
    ) -> Option<UploadBug> {
        let StoreWrite::Update { replaces, change, .. } = write else { return None };
        let events = |upload| current.map_or(0, |record| record.set.clock().get(upload));
        match change {
            Change::Finish(end)
                if Planted::SecondDot.is_armed(armed) && events(end.upload) >= 2 =>
            {
                Some(UploadBug::EndedAgain(Dot::new(end.upload, events(end.upload) + 1)))
            }
            Change::Finish(end)
                if Planted::FinishBlind.is_armed(armed) && events(end.upload) < 2 =>
            {
                Some(UploadBug::EndedBlindly(end.upload))
            }
            Change::Abort { upload } if Planted::AbortCoversFinish.is_armed(armed) => {
                Some(UploadBug::EndCovered(*upload))
            }
            Change::Value { .. } | Change::Delete if Planted::PutsCoverUploads.is_armed(armed) => {
                (*replaces == Replaces::Latest).then_some(UploadBug::OpenReplaced)
            }
            _ => None,
        }
    }

    /// The record that minting sees instead of the real one. In it, the upload is open.
    pub(crate) fn shown(self, key: &RecordKey, current: Option<&Record>) -> Option<Record> {
        let (UploadBug::EndedAgain(Dot { actor: upload, .. }) | UploadBug::EndedBlindly(upload)) =
            self
        else {
            return None;
        };
        let set = current.map_or_else(VersionSet::empty, |record| record.set.set().clone());
        if set.uploads().any(|open| open.id == upload) {
            return None;
        }
        let open = Version {
            operation: OperationId(0),
            superseded: SupersededIds::NONE,
            retried: RetriedIds::NONE,
            value: bytes::Bytes::new(),
            expires_at_ms: None,
            large: Some(Box::new(Large::Open { begun_ms: 0 })),
            about: About::default(),
            archived: None,
            surplus: Surplus::NONE,
        };
        let begun = Dot::new(upload, 1);
        Some(Record {
            key: key.clone(),
            set: with_upload(&set, begun, [(begun, open)]),
            mark: current.and_then(|record| record.mark),
            hinted_for: Vec::new(),
            spare: false,
            in_doubt: false,
            surplus: Surplus::NONE,
        })
    }

    /// The set to store instead of the one that minting has returned.
    pub(crate) fn stored(
        self,
        current: Option<&Record>,
        set: &EncodedSet,
        minted: &mut MintedDot,
    ) -> EncodedSet {
        match self {
            UploadBug::EndedAgain(dot) => {
                // The first version stays beside the second, as those of a retried put do.
                let before = current.iter().flat_map(|record| record.set.versions());
                let first = before.filter(|(other, _)| other.actor == dot.actor).cloned();
                let second = set.version(minted.dot).map(|version| (dot, version.clone()));
                minted.dot = dot;
                with_upload(set, dot, first.chain(second))
            }
            UploadBug::EndedBlindly(_) => set.clone(),
            UploadBug::EndCovered(upload) => with_upload(set, Dot::new(upload, 2), []),
            UploadBug::OpenReplaced => set
                .uploads()
                .fold(set.clone(), |set, open| with_upload(&set, Dot::new(open.id, 1), [])),
        }
    }
}

/// Copies `set`, replacing one upload's clock entry with `last` and its live versions with `live`.
fn with_upload(
    set: &VersionSet,
    last: Dot,
    live: impl IntoIterator<Item = (Dot, Version)>,
) -> EncodedSet {
    let mut clock = Clock::of(set.clock().iter().filter(|(actor, _)| *actor != last.actor));
    clock.raise(last);
    let others = set.versions().iter().filter(|(dot, _)| dot.actor != last.actor);
    let mut versions: Vec<(Dot, Version)> = others.cloned().chain(live).collect();
    versions.sort_by_key(|(dot, _)| *dot);
    let set = VersionSet::from_parts(clock, versions, set.deletions().to_vec(), Surplus::NONE);
    EncodedSet::new(&set.expect("the last event covers the others"))
}
