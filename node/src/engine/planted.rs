//! Known bugs, armed by name, that the tests and the simulator must find. Without the `planted` feature none can be armed,
//! and the code that hangs on one is dropped by the compiler.
//!
//! What can be broken from outside is broken at the engine's edge (`Edge`), so that the machines read as they run.
//!
//! | bug | name | what it does | who plants it |
//! |---|---|---|---|
//! | 4 | `4-fallbacks-unasked` | a reclaim round does not ask the fallbacks what they hold | here |
//! | 4 | `4-given-unseen` | a node does not notice what it is given to hold while a reclaim round runs | here |
//! | 5 | `5-silent-owner-passed-over` | a reclaim round goes on without whoever is away | here |
//! | 9 | `9-unconfirmed` | a reclaim round gives nobody the tombstones that it lacks | here |
//! | 10 | `10-reaps-blindly` | a reclaim round removes what is there, whatever that is by then | here |
//! | 52 | `52-late-writes-taken` | what ended machines had on its way is taken after a reclaim round | here |
//! | 52 | `52-old-stamps-taken` | a forwarded write is begun however long it was on its way | here |
//! | 52 | `52-late-deliveries-taken` | the same of what was held for an owner alone | here |
//! | 56 | `56-recalls-alone` | a retry looks for its first attempt in its coordinator's record alone, and says that it was checked | here |
//! | 7 | `7-sibling-explosion` | the coordinator drops the put's context and mints a sibling | here |
//! | 18 | `18-not-resumed` | an owner that is back, or was before this node, is brought nothing | here |
//! | 18 | `18-first-page-alone` | an owner that is back is brought the first page of what is held for it | here |
//! | 20 | `20-hint-forgotten-early` | a hint is forgotten when it is sent, before its owner has it durably | here |
//! | 31 | `31-denies-applied` | a write that has fewer copies than it asked for is called not applied | here |
//! | 40 | `40-engine-counts-unsynced` | the coordinator counts its own copy when it is applied, before it is durable | here |
//! | 40 | `40-strict-get-unsynced` | a strict get answers before what it tells is durable on enough owners | here |
//! | 44 | `44-turn-lost` | background work that has to wait loses the turn that it waits for, again and again | here |
//! | 45 | `45-refilled-by-one` | an owner that lost its log is content when one other owner has given it everything | here |
//! | 61 | `61-counts-twice` | a retried operation is minted under another id | here |
//! | 63 | `63-session-forgets-early` | a session forgets its write once enough owners have it, and not all | here |
//! | 70 | `70-left-behind-untold` | a coordinator does not remember which owners a write ended without | here |
//! | 71 | `71-own-clock-trusted` | a node stamps and judges expiry by its own clock, whatever the others say | here |
//! | 80 | `80-one-word-drops` | one owner's word that a large value was replaced is enough to drop its fragments | here |
//! | 81 | `81-refilling-counts` | an owner that lost its log and is being refilled has a word in that, too | here |
//! | 82 | `82-owners-first` | nobody asks the owners again after the fallbacks whether they know an upload | here |
//! | 83 | `83-restarts-ignored` | a word counts although whoever gave it has gone since | here |
//! | 84 | `84-memory-counts` | owners' words count before they are durable | here |
//! | 85 | `85-mended-unasked` | fragments are computed anew without asking whether anybody needs them | here |
//! | 90 | `90-no-settling` | a reclaim round does not wait for what is under way | here |
//! | 91 | `91-old-row-drops` | while two layouts serve, the owners by the old one are enough to say that a large value was replaced | here |
//! | 92 | `92-unknown-in-change` | an upload is taken for unknown while records are on their way to other owners | here |
//! | 93 | `93-off-early` | a node that leaves says that it holds no fragments before they have moved | here |
//! | 94 | `94-absent-holder-counts` | a holder that does not answer is credited with the fragments that were not found | here |
//! | 95 | `95-ready-without-fragments` | status and readiness ignore fragments | here |
//! | 96 | `96-finish-with-bare-k` | an upload ends although a part has no fragment to spare | here |
//! | 97 | `97-vouches-for-what-it-offers` | a holder vouches for a fragment that it is about to remove | here |
//! | 98 | `98-aborted-counts-as-replaced` | an owner that has seen an upload aborted says that its value was replaced | here |
//! | 99 | `99-zones-ignored` | fragments are placed without regard to zones | here |
//! | 100 | `100-read-old-epoch` | replicas serve requests of an earlier epoch | here |
//! | 101 | `101-cancel-late` | a change can be cancelled after the new layout has served alone | here |
//! | 102 | `102-late-mint` | a write that was admitted in an earlier epoch is minted, and counted by the owners of that one | here |
//! | 103 | `103-act-before-saving` | a node acts by an epoch that is not on its disk | here |
//! | 104 | `104-fallback-counts-twice` | one fallback counts for every owner that it holds a write for | here |
//! | 105 | `105-drop-foreign-hints` | a hint for a former owner is dropped, and not given to the owners of today | here |
//! | 106 | `106-reclaim-across` | a reclaim round neither waits for a change to end nor notices one | here |
//! | 107 | `107-wiped-votes` | a voter counts although it has lost its disk | here |
//! | 108 | `108-done-survives-wipe` | a wiped node takes itself for whole under a layout that it has not copied for | here |
//! | 109 | `109-sets-pile-up` | the owners of a layout that serves no more are still needed | here |
//! | 110 | `110-remove-unasked` | former owners remove their copies without handing them over | here |
//! | 111 | `111-gainers-only` | only new owners copy, also where a row becomes shorter | here |
//! | 112 | `112-refill-own-row` | a wiped owner refills from the owners alone while others have copies to hand over | here |
//! | 113 | `113-change-early` | the next change begins before everybody has ended the last one | here |
//! | 114 | `114-advance-onto-lost` | a layout of which too few owners are left is switched to all the same | here |
//! | 117 | `117-bookmark-outlives-its-change` | the bookmark of a cancelled copy is used for the next one | here |
//! | 118 | `118-vote-told-before-kept` | a voter answers before its vote is on disk | here |
//! | 119 | `119-counts-incomplete-source` | a copy or rebuild does not read its sources again after one of them has lost data | here |
//! | 120 | `120-walk-skips-behind-short-page` | a source reports a page that was cut short as covering the whole range | here |
//! | 130 | `130-lost-holder-counts` | the end of an upload counts confirmed fragments on a node that was declared lost | here |
//! | 131 | `131-confirms-planned-holders` | the confirmation of a part lists its planned holders, not those that sealed it | here |
//! | 132 | `132-stale-check-clears-mark` | a check marks a value as checked although the value was doubted again after the check began | here |
//! | 133 | `133-drops-spares-in-outage` | spare fragments are removed while a node of the preference list is down | here |
//! | 134 | `134-offer-not-withdrawn` | a fragment stays offered after its keeper has failed to vouch for it | here |
//! | 135 | `135-stricter-policy-unchecked` | a layout that raises the tolerance does not mark large values as unchecked | here |
//! | 136 | `136-adopts-first-accepted` | a proposer adopts the first accepted proposal that it hears of, not the one with the highest ballot | here |
//! | 137 | `137-handover-skips-unreachable` | a record that is handed over is removed although an owner that needs it was unreachable | here |
//! | 138 | `138-missing-watch-is-quiet` | a node that lost its watch in a restart tells a reclaim round that the watch was undisturbed | here |
//! | 139 | `139-strict-counts-refilling` | a strict get counts the record of an owner that is being rebuilt | here |
//! | 140 | `140-single-hint-pass` | hint delivery ends after one pass without failures, and misses hints that were stored meanwhile | here |
//! | 141 | `141-peer-read-assumed-synced` | a get in a session treats a peer's unsynced record as durable | here |
//! | 142 | `142-context-skips-gap` | a put's context covers unseen writes of an actor that the client's context does not list | here |
//! | 143 | `143-longer-row-same-quorum` | a write needs no more copies of a preference list that grows than of the old one | here |
//! | 144 | `144-late-get-unconfirmed` | a get that reaches its deadline replies before its result is durable on enough nodes | here |
//! | 145 | `145-session-ignores-disagreement` | a session does not list what it has read once all owners have answered, even if they differ | here |
//! | 146 | `146-delivery-removes-hint` | a delivery removes the whole hint, although it has changed or is for other owners, too | here |
//! | 147 | `147-failed-repair-keeps-claim` | anti-entropy does not release its claim on a key whose repair has failed | here |
//! | 148 | `148-fence-not-advanced` | a node keeps the first fence for each process, and later reclaim rounds do not advance it | here |
//! | 149 | `149-refill-skips-refused` | a copy or rebuild skips a record that its own store has refused for the moment | here |
//! | 150 | `150-promise-counts-as-accept` | a proposer counts a late promise as an acceptance of its proposal | here |
//! | 151 | `151-failed-handover-forgotten` | a former owner reports that it has handed everything over although single records have failed | here |
//! | 152 | `152-unreachable-knows-nothing` | an upload is taken for unknown although some owners or fallbacks could not be asked | here |
//! | 153 | `153-restart-unnoticed` | a holder checks its large values after the first start of a peer, and not after its restarts | here |
//! | 1, 2, 3, 4, 12, 13, 14, 21, 38, 40, 46, 47, 49, 50, 59, 86 to 89 | | what a shard can do wrong by itself | `kvorum_store::planted` |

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
    /// Bug 4: what fallbacks hold is none of a reclaim round's business.
    FallbacksUnasked,
    /// Bug 4, its sister: what a node is given to hold does not disturb a reclaim round.
    GivenUnseen,
    /// Bug 5: a reclaim round goes on without nodes that cannot be reached.
    SilentPassedOver,
    /// Bug 9: a reclaim round takes for granted that all owners have a tombstone.
    Unconfirmed,
    /// Bug 10: a reclaim round removes records without a look at them.
    ReapsBlindly,
    /// Bug 52: writes of machines that ended before a reclaim round are taken after it.
    LateWritesTaken,
    /// Bug 52, its sister: forwarded writes are begun whatever their stamp.
    OldStampsTaken,
    /// Bug 52, another one: of those writes the deliveries of hints alone are taken.
    LateDeliveriesTaken,
    /// Bug 56: whoever is asked to repeat a write asks nobody else whether it was applied.
    RecallsAlone,
    /// Bug 7: a put's context is ignored, so that every read-modify-write leaves a sibling.
    SiblingExplosion,
    /// Bug 18: nobody begins to deliver because an owner can be reached.
    NotResumed,
    /// Bug 18, its sister: of what is held for an owner only as much is delivered as one page lists.
    FirstPageAlone,
    /// Bug 20: a hint is forgotten as soon as it is sent.
    HintForgottenEarly,
    /// Bug 31: what was applied, and has too few copies, is called not applied.
    DeniesApplied,
    /// Bug 40, the engine's twin: the own copy counts before its sync.
    CountsUnsynced,
    /// Bug 40 of a read: a strict get does not wait for what it tells to last, like one that is not strict.
    StrictGetUnsynced,
    /// Bug 44: a step of background work that has to wait loses the turn that it waits for, so that it waits for ever.
    TurnLost,
    /// Bug 45: absences of an owner that lost its log count when one of the others was walked with.
    RefilledByOne,
    /// Bug 61: a retry of an operation that nobody who was asked knows is minted under another id, so that the increment of a
    /// branch that could not be asked is counted beside it, and a put is there twice (bug 56).
    CountsTwice,
    /// Bug 63: a session's write counts as known to all owners when it has its quorum.
    SessionForgetsEarly,
    /// Bug 70: who was left behind is not noted, so that nothing explains what an owner lacks.
    LeftBehindUntold,
    /// Bug 71: no other clock than the own one counts, so that one that is wrong hides and loses values.
    OwnClockTrusted,
    /// Bug 80: fragments go when a single owner says that their value was replaced.
    OneWordDrops,
    /// Bug 81: a refilling owner does not know what it has lost, and is believed.
    RefillingCounts,
    /// Bug 82: what a fallback hands to an owner after that was asked is seen at neither.
    OwnersFirst,
    /// Bug 83: an owner that restarts may have forgotten what it said.
    RestartsIgnored,
    /// Bug 84: an owner says what it may still forget.
    MemoryCounts,
    /// Bug 85: whoever looks after fragments brings back what others have just dropped.
    MendedUnasked,
    /// Bug 90: a record is forgotten while a write or repair still carries an older one.
    NoSettling,
    /// Bug 91: the owners by a new layout have no say in whether a value was replaced.
    OldRowDrops,
    /// Bug 92: who has yet to hand a record over is not thought of when nobody else knows an upload.
    UnknownInChange,
    /// Bug 93: a node has left before its fragments have.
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
    /// Bug 102: a write that was admitted in an earlier epoch is minted, and counted by the owners of that one.
    MintsLate,
    /// Bug 103: a node acts by an epoch that is not on its disk.
    ActsBeforeKeeping,
    /// Bug 104: one fallback counts for every owner that it holds a write for.
    FallbackCountsTwice,
    /// Bug 105: a hint for a former owner is dropped, and not given to the owners of today.
    DropsForeignHints,
    /// Bug 106: a reclaim round neither waits for a change to end nor notices one.
    ReclaimsAcross,
    /// Bug 107: a voter counts although it has lost its disk.
    WipedVotes,
    /// Bug 108: a wiped node takes itself for whole under a layout that it has not copied for.
    DoneSurvivesWipe,
    /// Bug 109: the owners of a layout that serves no more are still needed.
    SetsPileUp,
    /// Bug 110: former owners remove their copies without handing them over.
    RemovesUnasked,
    /// Bug 111: only new owners copy, also where a row becomes shorter.
    GainersOnly,
    /// Bug 112: a wiped owner refills from the owners alone while others have copies to hand over.
    RefillsOwnRow,
    /// Bug 113: the next change begins before everybody has ended the last one.
    ChangesEarly,
    /// Bug 114: a layout of which too few owners are left is switched to all the same.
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

/// Breaks what goes into the engine and what comes out of it.
#[derive(Clone, Debug, Default)]
pub(super) struct Edge {
    bug: Option<Planted>,
    /// Operations that were repeated.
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

    /// What the store is made to say after it said this.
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
