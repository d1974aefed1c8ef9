//! Planted bugs: deliberate defects that the tests and the simulator must detect.
//!
//! [`Planted`] describes each bug, and [`Planted::name`] gives the name that arms it. Without the `planted` feature no bug can be armed,
//! and the compiler removes their code. The store's bugs are in `kvorum_store::planted`.
//!
//! Where possible, a bug alters the engine's inputs or effects (`Edge`), which keeps it out of the machines' code.

use std::collections::BTreeSet;

use kvorum_protocol::message::{Request, RequestError, Response};
use kvorum_protocol::{OperationId, Replaces};
use kvorum_store::{StoreEvent, StoreRequest, StoreWrite};

use crate::engine::effect::Effect;
use crate::engine::input::Input;
use crate::peer_message::PeerMessage;

/// A bug that can be armed in the engine.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Planted {
    /// Bug 4: tombstone GC does not check the fallbacks for hints.
    FallbacksUnasked,
    /// Bug 4, variant: a new hint does not abort a tombstone GC round.
    GivenUnseen,
    /// Bug 5: tombstone GC continues without unreachable nodes.
    SilentPassedOver,
    /// Bug 9: tombstone GC assumes that all owners have the tombstone, and sends it to none.
    Unconfirmed,
    /// Bug 10: tombstone GC removes a record without checking that it is still the tombstone.
    ReapsBlindly,
    /// Bug 52: writes from machines that tombstone GC has fenced off are accepted.
    LateWritesTaken,
    /// Bug 52, variant: forwarded writes are accepted however old they are.
    OldStampsTaken,
    /// Bug 52, variant: only deliveries, such as those of hints, bypass the fence.
    LateDeliveriesTaken,
    /// Bug 56: a retry looks for its first attempt only in the coordinator's record, but reports a complete check.
    RecallsAlone,
    /// Bug 7: a put's context is ignored, so that every read-modify-write leaves a sibling.
    SiblingExplosion,
    /// Bug 18: hinted handoff does not start when an owner comes up.
    NotResumed,
    /// Bug 18, variant: hinted handoff delivers only the first page of hints.
    FirstPageAlone,
    /// Bug 20: a hint is deleted when it is sent, before it is durable at its owner.
    HintForgottenEarly,
    /// Bug 31: a write that was applied with too few copies is reported as not applied.
    DeniesApplied,
    /// Bug 40, for writes: the coordinator counts its own copy before it is synced.
    CountsUnsynced,
    /// Bug 40, for reads: a strict get replies before its result is durable on enough owners.
    StrictGetUnsynced,
    /// Bug 44: throttled background work loses the slot that it waits for, and starves.
    TurnLost,
    /// Bug 45: a rebuild ends after reading only one of the other owners.
    RefilledByOne,
    /// Bug 61: a retry whose first attempt was not found gets a new operation id. So an increment counts twice, and a put appears twice
    /// (bug 56).
    CountsTwice,
    /// Bug 63: a session's write counts as known to all owners when it has its quorum.
    SessionForgetsEarly,
    /// Bug 70: a coordinator does not log which owners missed a write.
    LeftBehindUntold,
    /// Bug 71: a node trusts only its own clock, so a wrong clock hides and loses values.
    OwnClockTrusted,
    /// Bug 80: fragments are removed when a single owner reports their value as replaced.
    OneWordDrops,
    /// Bug 81: an upload lookup trusts an owner that is being rebuilt.
    RefillingCounts,
    /// Bug 82: an upload lookup does not read the owners again after the fallbacks, and misses a hint in transit.
    OwnersFirst,
    /// Bug 83: an upload lookup counts the reply of a node that has since disconnected.
    RestartsIgnored,
    /// Bug 84: an upload lookup counts records that are not durable.
    MemoryCounts,
    /// Bug 85: fragments are reconstructed without checking that they are still needed.
    MendedUnasked,
    /// Bug 90: a tombstone is removed while a running write or repair still holds an older version.
    NoSettling,
    /// Bug 91: the old replica set alone decides that a large value was replaced.
    OldRowDrops,
    /// Bug 92: an upload is declared unknown while records are moving to new owners.
    UnknownInChange,
    /// Bug 93: a leaving node reports no fragments before they have moved.
    OffEarly,
    /// Bug 94: a holder that does not answer is credited with the fragments that were not found.
    AbsentHolderCounts,
    /// Bug 95: status and readiness ignore fragments.
    ReadyWithoutFragments,
    /// Bug 96: an upload ends although a part has no fragment to spare.
    FinishWithBareK,
    /// Bug 97: a holder vouches for a fragment that it is about to remove.
    VouchesForOffered,
    /// Bug 98: an owner that has seen an upload aborted says that its value was replaced.
    AbortedCountsAsReplaced,
    /// Bug 99: fragments are placed without regard to zones.
    ZonesIgnored,
    /// Bug 100: replicas serve requests of an earlier epoch.
    ReadsOldEpoch,
    /// Bug 101: a change can be cancelled after the new layout has served alone.
    CancelsLate,
    /// Bug 102: a write from an earlier epoch continues, and counts its quorum among that epoch's owners.
    MintsLate,
    /// Bug 103: a node adopts an epoch before it is on disk.
    ActsBeforeKeeping,
    /// Bug 104: one fallback counts for every owner that it holds a write for.
    FallbackCountsTwice,
    /// Bug 105: a hint for a former owner is dropped instead of being sent to the current owners.
    DropsForeignHints,
    /// Bug 106: tombstone GC ignores layout changes.
    ReclaimsAcross,
    /// Bug 107: a voter counts although it has lost its disk.
    WipedVotes,
    /// Bug 108: a wiped node considers its data complete under a layout that it has not copied data for.
    DoneSurvivesWipe,
    /// Bug 109: writes still need a quorum in a retired layout.
    SetsPileUp,
    /// Bug 110: former owners remove their copies without handing them over.
    RemovesUnasked,
    /// Bug 111: only new owners copy data, even if the replica set shrinks.
    GainersOnly,
    /// Bug 112: a rebuild skips former owners that still have records to hand over.
    RefillsOwnRow,
    /// Bug 113: a layout change starts before all nodes have finished the previous one.
    ChangesEarly,
    /// Bug 114: the cluster switches to a layout that has too few owners left.
    AdvancesOntoLost,
    /// Bug 117: the bookmark of a cancelled copy is used for the next one.
    BookmarkOutlivesChange,
    /// Bug 118: a voter answers before its vote is on disk.
    VoteToldBeforeKept,
    /// Bug 119: a copy or rebuild does not read its sources again after one of them has lost data.
    CountsIncompleteSource,
    /// Bug 120: a source reports a page that was cut short as covering the whole range.
    SkipsBehindShortPage,
    /// Bug 130: the end of an upload counts confirmed fragments on a node that was declared lost.
    LostHolderCounts,
    /// Bug 131: the confirmation of a part lists its planned holders, not those that sealed it.
    ConfirmsPlannedHolders,
    /// Bug 132: a check marks a value as checked although the value was doubted again after the check began.
    StaleCheckClearsMark,
    /// Bug 133: spare fragments are removed while a node of the preference list is down.
    DropsSparesInOutage,
    /// Bug 134: a fragment stays offered after its keeper has failed to vouch for it.
    OfferNotWithdrawn,
    /// Bug 135: a layout that raises the tolerance does not mark large values as unchecked.
    StricterPolicyUnchecked,
    /// Bug 136: a proposer adopts the first accepted proposal that it hears of, not the one with the highest ballot.
    AdoptsFirstAccepted,
    /// Bug 137: a record that is handed over is removed although an owner that needs it was unreachable.
    HandoverSkipsUnreachable,
    /// Bug 138: a node that lost its watch in a restart tells a reclaim round that the watch was undisturbed.
    MissingWatchIsQuiet,
    /// Bug 139: a strict get counts the record of an owner that is being rebuilt.
    StrictCountsRefilling,
    /// Bug 140: hint delivery ends after one pass without failures, and misses hints that were stored meanwhile.
    SingleHintPass,
    /// Bug 141: a get in a session treats a peer's unsynced record as durable.
    PeerReadAssumedSynced,
    /// Bug 142: a put's context covers unseen writes of an actor that the client's context does not list.
    ContextSkipsGap,
    /// Bug 143: a write needs no more copies of a preference list that grows than of the old one.
    LongerRowSameQuorum,
    /// Bug 144: a get that reaches its deadline replies before its result is durable on enough nodes.
    LateGetUnconfirmed,
    /// Bug 145: a session does not list what it has read once all owners have answered, even if they differ.
    SessionIgnoresDisagreement,
    /// Bug 146: a delivery removes the whole hint, although it has changed or is for other owners, too.
    DeliveryRemovesHint,
    /// Bug 147: anti-entropy does not release its claim on a key whose repair has failed.
    FailedRepairKeepsClaim,
    /// Bug 148: a node keeps the first fence for each process, and later reclaim rounds do not advance it.
    FenceNotAdvanced,
    /// Bug 149: a copy or rebuild skips a record that its own store has refused for the moment.
    RefillSkipsRefused,
    /// Bug 150: a proposer counts a late promise as an acceptance of its proposal.
    PromiseCountsAsAccept,
    /// Bug 151: a former owner reports that it has handed everything over although single records have failed.
    FailedHandoverForgotten,
    /// Bug 152: an upload is taken for unknown although some owners or fallbacks could not be asked.
    UnreachableKnowsNothing,
    /// Bug 153: a holder checks its large values after the first start of a peer, and not after its restarts.
    RestartUnnoticed,
    /// Bug 154: a spare fragment is removed when its own copy is vouched for, whatever other holders are removing.
    AsksKeeperAlone,
}

impl Planted {
    /// All of them.
    pub const ALL: [Planted; 82] = [
        Planted::FallbacksUnasked,
        Planted::GivenUnseen,
        Planted::SilentPassedOver,
        Planted::Unconfirmed,
        Planted::ReapsBlindly,
        Planted::LateWritesTaken,
        Planted::OldStampsTaken,
        Planted::LateDeliveriesTaken,
        Planted::RecallsAlone,
        Planted::SiblingExplosion,
        Planted::NotResumed,
        Planted::FirstPageAlone,
        Planted::HintForgottenEarly,
        Planted::DeniesApplied,
        Planted::CountsUnsynced,
        Planted::StrictGetUnsynced,
        Planted::TurnLost,
        Planted::RefilledByOne,
        Planted::CountsTwice,
        Planted::SessionForgetsEarly,
        Planted::LeftBehindUntold,
        Planted::OwnClockTrusted,
        Planted::OneWordDrops,
        Planted::RefillingCounts,
        Planted::OwnersFirst,
        Planted::RestartsIgnored,
        Planted::MemoryCounts,
        Planted::MendedUnasked,
        Planted::NoSettling,
        Planted::OldRowDrops,
        Planted::UnknownInChange,
        Planted::OffEarly,
        Planted::AbsentHolderCounts,
        Planted::ReadyWithoutFragments,
        Planted::FinishWithBareK,
        Planted::VouchesForOffered,
        Planted::AbortedCountsAsReplaced,
        Planted::ZonesIgnored,
        Planted::ReadsOldEpoch,
        Planted::CancelsLate,
        Planted::MintsLate,
        Planted::ActsBeforeKeeping,
        Planted::FallbackCountsTwice,
        Planted::DropsForeignHints,
        Planted::ReclaimsAcross,
        Planted::WipedVotes,
        Planted::DoneSurvivesWipe,
        Planted::SetsPileUp,
        Planted::RemovesUnasked,
        Planted::GainersOnly,
        Planted::RefillsOwnRow,
        Planted::ChangesEarly,
        Planted::AdvancesOntoLost,
        Planted::BookmarkOutlivesChange,
        Planted::VoteToldBeforeKept,
        Planted::CountsIncompleteSource,
        Planted::SkipsBehindShortPage,
        Planted::LostHolderCounts,
        Planted::ConfirmsPlannedHolders,
        Planted::StaleCheckClearsMark,
        Planted::DropsSparesInOutage,
        Planted::OfferNotWithdrawn,
        Planted::StricterPolicyUnchecked,
        Planted::AdoptsFirstAccepted,
        Planted::HandoverSkipsUnreachable,
        Planted::MissingWatchIsQuiet,
        Planted::StrictCountsRefilling,
        Planted::SingleHintPass,
        Planted::PeerReadAssumedSynced,
        Planted::ContextSkipsGap,
        Planted::LongerRowSameQuorum,
        Planted::LateGetUnconfirmed,
        Planted::SessionIgnoresDisagreement,
        Planted::DeliveryRemovesHint,
        Planted::FailedRepairKeepsClaim,
        Planted::FenceNotAdvanced,
        Planted::RefillSkipsRefused,
        Planted::PromiseCountsAsAccept,
        Planted::FailedHandoverForgotten,
        Planted::UnreachableKnowsNothing,
        Planted::RestartUnnoticed,
        Planted::AsksKeeperAlone,
    ];

    /// The name by which it is armed, which begins with its number in the list of known bugs.
    #[expect(clippy::too_many_lines, reason = "one line for each bug")]
    pub fn name(self) -> &'static str {
        match self {
            Planted::FallbacksUnasked => "4-fallbacks-unasked",
            Planted::GivenUnseen => "4-given-unseen",
            Planted::SilentPassedOver => "5-silent-owner-passed-over",
            Planted::Unconfirmed => "9-unconfirmed",
            Planted::ReapsBlindly => "10-reaps-blindly",
            Planted::LateWritesTaken => "52-late-writes-taken",
            Planted::OldStampsTaken => "52-old-stamps-taken",
            Planted::LateDeliveriesTaken => "52-late-deliveries-taken",
            Planted::RecallsAlone => "56-recalls-alone",
            Planted::SiblingExplosion => "7-sibling-explosion",
            Planted::NotResumed => "18-not-resumed",
            Planted::FirstPageAlone => "18-first-page-alone",
            Planted::HintForgottenEarly => "20-hint-forgotten-early",
            Planted::DeniesApplied => "31-denies-applied",
            Planted::CountsUnsynced => "40-engine-counts-unsynced",
            Planted::StrictGetUnsynced => "40-strict-get-unsynced",
            Planted::TurnLost => "44-turn-lost",
            Planted::RefilledByOne => "45-refilled-by-one",
            Planted::CountsTwice => "61-counts-twice",
            Planted::SessionForgetsEarly => "63-session-forgets-early",
            Planted::LeftBehindUntold => "70-left-behind-untold",
            Planted::OwnClockTrusted => "71-own-clock-trusted",
            Planted::OneWordDrops => "80-one-word-drops",
            Planted::RefillingCounts => "81-refilling-counts",
            Planted::OwnersFirst => "82-owners-first",
            Planted::RestartsIgnored => "83-restarts-ignored",
            Planted::MemoryCounts => "84-memory-counts",
            Planted::MendedUnasked => "85-mended-unasked",
            Planted::NoSettling => "90-no-settling",
            Planted::OldRowDrops => "91-old-row-drops",
            Planted::UnknownInChange => "92-unknown-in-change",
            Planted::OffEarly => "93-off-early",
            Planted::AbsentHolderCounts => "94-absent-holder-counts",
            Planted::ReadyWithoutFragments => "95-ready-without-fragments",
            Planted::FinishWithBareK => "96-finish-with-bare-k",
            Planted::VouchesForOffered => "97-vouches-for-what-it-offers",
            Planted::AbortedCountsAsReplaced => "98-aborted-counts-as-replaced",
            Planted::ZonesIgnored => "99-zones-ignored",
            Planted::ReadsOldEpoch => "100-read-old-epoch",
            Planted::CancelsLate => "101-cancel-late",
            Planted::MintsLate => "102-late-mint",
            Planted::ActsBeforeKeeping => "103-act-before-saving",
            Planted::FallbackCountsTwice => "104-fallback-counts-twice",
            Planted::DropsForeignHints => "105-drop-foreign-hints",
            Planted::ReclaimsAcross => "106-reclaim-across",
            Planted::WipedVotes => "107-wiped-votes",
            Planted::DoneSurvivesWipe => "108-done-survives-wipe",
            Planted::SetsPileUp => "109-sets-pile-up",
            Planted::RemovesUnasked => "110-remove-unasked",
            Planted::GainersOnly => "111-gainers-only",
            Planted::RefillsOwnRow => "112-refill-own-row",
            Planted::ChangesEarly => "113-change-early",
            Planted::AdvancesOntoLost => "114-advance-onto-lost",
            Planted::BookmarkOutlivesChange => "117-bookmark-outlives-its-change",
            Planted::VoteToldBeforeKept => "118-vote-told-before-kept",
            Planted::CountsIncompleteSource => "119-counts-incomplete-source",
            Planted::SkipsBehindShortPage => "120-walk-skips-behind-short-page",
            Planted::LostHolderCounts => "130-lost-holder-counts",
            Planted::ConfirmsPlannedHolders => "131-confirms-planned-holders",
            Planted::StaleCheckClearsMark => "132-stale-check-clears-mark",
            Planted::DropsSparesInOutage => "133-drops-spares-in-outage",
            Planted::OfferNotWithdrawn => "134-offer-not-withdrawn",
            Planted::StricterPolicyUnchecked => "135-stricter-policy-unchecked",
            Planted::AdoptsFirstAccepted => "136-adopts-first-accepted",
            Planted::HandoverSkipsUnreachable => "137-handover-skips-unreachable",
            Planted::MissingWatchIsQuiet => "138-missing-watch-is-quiet",
            Planted::StrictCountsRefilling => "139-strict-counts-refilling",
            Planted::SingleHintPass => "140-single-hint-pass",
            Planted::PeerReadAssumedSynced => "141-peer-read-assumed-synced",
            Planted::ContextSkipsGap => "142-context-skips-gap",
            Planted::LongerRowSameQuorum => "143-longer-row-same-quorum",
            Planted::LateGetUnconfirmed => "144-late-get-unconfirmed",
            Planted::SessionIgnoresDisagreement => "145-session-ignores-disagreement",
            Planted::DeliveryRemovesHint => "146-delivery-removes-hint",
            Planted::FailedRepairKeepsClaim => "147-failed-repair-keeps-claim",
            Planted::FenceNotAdvanced => "148-fence-not-advanced",
            Planted::RefillSkipsRefused => "149-refill-skips-refused",
            Planted::PromiseCountsAsAccept => "150-promise-counts-as-accept",
            Planted::FailedHandoverForgotten => "151-failed-handover-forgotten",
            Planted::UnreachableKnowsNothing => "152-unreachable-knows-nothing",
            Planted::RestartUnnoticed => "153-restart-unnoticed",
            Planted::AsksKeeperAlone => "154-asks-keeper-alone",
        }
    }

    /// The bug of this name.
    pub fn named(name: &str) -> Option<Planted> {
        Planted::ALL.into_iter().find(|planted| planted.name() == name)
    }

    /// Whether this bug is the armed one. Never without the `planted` feature.
    pub(crate) fn is_armed(self, armed: Option<Planted>) -> bool {
        cfg!(feature = "planted") && armed == Some(self)
    }
}

/// Injects bugs into the engine's inputs and effects.
#[derive(Clone, Debug, Default)]
pub(super) struct Edge {
    bug: Option<Planted>,
    retried: BTreeSet<OperationId>,
}

impl Edge {
    pub(super) fn new(bug: Option<Planted>) -> Edge {
        Edge { bug, retried: BTreeSet::new() }
    }

    fn has(&self, bug: Planted) -> bool {
        bug.is_armed(self.bug)
    }

    /// Breaks an input.
    pub(super) fn enter(&mut self, input: &mut Input) {
        match input {
            Input::Client { request, .. } => self.enter_request(request),
            Input::Peer { frame, .. } => {
                if let PeerMessage::Forward { request, .. } = &mut frame.message {
                    self.enter_request(request);
                }
            }
            _ => {}
        }
    }

    fn enter_request(&mut self, request: &mut Request) {
        if self.has(Planted::CountsTwice) {
            self.retried.extend(request.retried());
        }
        match request {
            Request::InSession { request, .. } => self.enter_request(request),
            Request::Put(put) if self.has(Planted::SiblingExplosion) => {
                if let Replaces::Context { .. } = put.replaces {
                    put.replaces = Replaces::Nothing;
                }
            }
            Request::Get(get) if self.has(Planted::StrictGetUnsynced) && get.options.strict => {
                (get.options.strict, get.options.sloppy) = (false, false);
            }
            _ => {}
        }
    }

    /// A forged store event to deliver right after `event`.
    pub(super) fn early(&self, event: &StoreEvent) -> Option<StoreEvent> {
        match event {
            StoreEvent::Applied { token, minted: Some(_), .. }
                if self.has(Planted::CountsUnsynced) =>
            {
                Some(StoreEvent::Durable { token: *token })
            }
            _ => None,
        }
    }

    /// Breaks an effect.
    pub(super) fn leave(&self, effect: &mut Effect) {
        match effect {
            Effect::Store(StoreRequest::Write {
                token,
                write: StoreWrite::Update { operation, .. },
                ..
            }) if self.has(Planted::CountsTwice) && self.retried.contains(operation) => {
                operation.0 ^= u128::from(token.0)
            }
            Effect::Reply { response: Response::Error { error }, .. }
                if self.has(Planted::DeniesApplied) =>
            {
                let (needed, got, causes) = match error {
                    RequestError::AppliedBelowW { needed, got, causes, .. } => {
                        (*needed, *got, std::mem::take(causes))
                    }
                    RequestError::OutcomeUnknown { .. } => (1, 0, Vec::new()),
                    _ => return,
                };
                *error = RequestError::Unavailable { needed, got, causes };
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Planted;

    #[test]
    fn bugs_can_be_armed_only_in_a_build_that_has_them() {
        for planted in Planted::ALL {
            assert_eq!(planted.is_armed(Some(planted)), cfg!(feature = "planted"));
            assert!(!planted.is_armed(None));
            assert_eq!(Planted::named(planted.name()), Some(planted));
        }
    }
}
