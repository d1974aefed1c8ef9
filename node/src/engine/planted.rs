//! Planted bugs: deliberate defects that the tests and the simulator must detect.
//!
//! [`Planted`] describes each bug, and [`Planted::name`] gives the name that arms it. Without the `planted` feature no bug can be armed,
//! and the compiler removes their code. The store's bugs are in `kvorum_store::planted`.
//!
//! Where possible, a bug alters the engine's inputs or effects (`Edge`), which keeps it out of the machines' code. Any other bug takes one
//! line there: `Planted::is_armed`, or a call into this module.

use std::collections::BTreeSet;

use kvorum_antientropy::Sum;
use kvorum_protocol::mergeable::Operation;
use kvorum_protocol::message::{Request, RequestError, Response};
use kvorum_protocol::version::ConditionalWrite;
use kvorum_protocol::{Change, OperationId, Replaces, VersionEdit};
use kvorum_store::{Proposal, StoreEvent, StoreRequest, StoreWrite, Token};

use crate::engine::effect::Effect;
use crate::engine::input::Input;
use crate::limits::REVISIONS_SKIPPED;
use crate::peer_message::PeerMessage;

/// Defines [`Planted`] from one list of bugs and their names.
macro_rules! planted_bugs {
    ($($(#[$doc:meta])* $bug:ident = $name:literal,)*) => {
        /// A bug that can be armed in the engine.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Planted {
            $($(#[$doc])* $bug,)*
        }

        impl Planted {
            /// All bugs.
            pub const ALL: [Planted; [$($name),*].len()] = [$(Planted::$bug),*];

            /// The name that arms the bug. It starts with the bug's number.
            pub fn name(self) -> &'static str {
                match self {
                    $(Planted::$bug => $name,)*
                }
            }
        }
    };
}

planted_bugs! {
    /// Bug 4: tombstone GC does not check the fallbacks for hints.
    FallbacksUnasked = "4-fallbacks-unasked",
    /// Bug 4, variant: a new hint does not abort a tombstone GC round.
    GivenUnseen = "4-given-unseen",
    /// Bug 5: tombstone GC continues without unreachable nodes.
    SilentPassedOver = "5-silent-owner-passed-over",
    /// Bug 9: tombstone GC assumes that all owners have the tombstone, and sends it to none.
    Unconfirmed = "9-unconfirmed",
    /// Bug 10: tombstone GC removes a record without checking that it is still the tombstone.
    ReapsBlindly = "10-reaps-blindly",
    /// Bug 52: writes from machines that tombstone GC has fenced off are accepted.
    LateWritesTaken = "52-late-writes-taken",
    /// Bug 52, variant: forwarded writes are accepted however old they are.
    OldStampsTaken = "52-old-stamps-taken",
    /// Bug 52, variant: only deliveries, such as those of hints, bypass the fence.
    LateDeliveriesTaken = "52-late-deliveries-taken",
    /// Bug 56: a retry looks for its first attempt only in the coordinator's record, but reports a complete check.
    RecallsAlone = "56-recalls-alone",
    /// Bug 7: a put's context is ignored, so that every read-modify-write leaves a sibling.
    SiblingExplosion = "7-sibling-explosion",
    /// Bug 18: hinted handoff does not start when an owner comes up.
    NotResumed = "18-not-resumed",
    /// Bug 18, variant: hinted handoff delivers only the first page of hints.
    FirstPageAlone = "18-first-page-alone",
    /// Bug 20: a hint is deleted when it is sent, before it is durable at its owner.
    HintForgottenEarly = "20-hint-forgotten-early",
    /// Bug 31: a write that was applied with too few copies is reported as not applied.
    DeniesApplied = "31-denies-applied",
    /// Bug 40, for writes: the coordinator counts its own copy before it is synced.
    CountsUnsynced = "40-engine-counts-unsynced",
    /// Bug 40, for reads: a strict get replies before its result is durable on enough owners.
    StrictGetUnsynced = "40-strict-get-unsynced",
    /// Bug 44: throttled background work loses the slot that it waits for, and starves.
    TurnLost = "44-turn-lost",
    /// Bug 45: a rebuild ends after reading only one of the other owners.
    RebuiltByOne = "45-refilled-by-one",
    /// Bug 61: a retry whose first attempt was not found gets a new operation id. So an increment counts twice, and a put appears twice
    /// (bug 56).
    CountsTwice = "61-counts-twice",
    /// Bug 63: a session treats a write as stored on all owners as soon as it reaches its quorum.
    SessionForgetsEarly = "63-session-forgets-early",
    /// Bug 70: a coordinator does not log which owners missed a write.
    LeftBehindUntold = "70-left-behind-untold",
    /// Bug 71: a node trusts only its own clock, so a wrong clock hides and loses values.
    OwnClockTrusted = "71-own-clock-trusted",
    /// Bug 80: fragments are removed when a single owner reports their value as replaced.
    OneWordDrops = "80-one-word-drops",
    /// Bug 81: an upload lookup trusts an owner that is being rebuilt.
    RebuildingCounts = "81-refilling-counts",
    /// Bug 82: an upload lookup does not read the owners again after the fallbacks, and misses a hint in transit.
    OwnersFirst = "82-owners-first",
    /// Bug 83: an upload lookup counts the reply of a node that has since disconnected.
    RestartsIgnored = "83-restarts-ignored",
    /// Bug 84: an upload lookup counts records that are not durable.
    MemoryCounts = "84-memory-counts",
    /// Bug 85: fragments are reconstructed without checking that they are still needed.
    MendedUnasked = "85-mended-unasked",
    /// Bug 90: a tombstone is removed while a running write or repair still holds an older version.
    NoSettling = "90-no-settling",
    /// Bug 91: the old replica set alone decides that a large value was replaced.
    OldRowDrops = "91-old-row-drops",
    /// Bug 92: an upload is declared unknown while records are moving to new owners.
    UnknownInChange = "92-unknown-in-change",
    /// Bug 93: a leaving node reports no fragments before they have moved.
    OffEarly = "93-off-early",
    /// Bug 94: a holder that does not answer is credited with the fragments that were not found.
    AbsentHolderCounts = "94-absent-holder-counts",
    /// Bug 95: status and readiness ignore fragments.
    ReadyWithoutFragments = "95-ready-without-fragments",
    /// Bug 96: an upload is completed although one of its parts has no redundant fragment.
    FinishWithBareK = "96-finish-with-bare-k",
    /// Bug 97: a holder vouches for a fragment that it is about to remove.
    VouchesForOffered = "97-vouches-for-what-it-offers",
    /// Bug 98: an upload lookup treats an aborted upload as a replaced value.
    AbortedCountsAsReplaced = "98-aborted-counts-as-replaced",
    /// Bug 99: fragments are placed without regard to zones.
    ZonesIgnored = "99-zones-ignored",
    /// Bug 100: replicas serve requests from an earlier epoch.
    ReadsOldEpoch = "100-read-old-epoch",
    /// Bug 101: a layout change can be cancelled after the switch to the new layout.
    CancelsLate = "101-cancel-late",
    /// Bug 102: a write from an earlier epoch continues, and counts its quorum among that epoch's owners.
    MintsLate = "102-late-mint",
    /// Bug 103: a node adopts an epoch before it is on disk.
    ActsBeforeKeeping = "103-act-before-saving",
    /// Bug 104: one fallback counts for every owner that it holds a write for.
    FallbackCountsTwice = "104-fallback-counts-twice",
    /// Bug 105: a hint for a former owner is dropped instead of being sent to the current owners.
    DropsForeignHints = "105-drop-foreign-hints",
    /// Bug 106: tombstone GC ignores layout changes.
    GcAcrossEpochs = "106-reclaim-across",
    /// Bug 107: a voter counts although it has lost its disk.
    WipedVotes = "107-wiped-votes",
    /// Bug 108: a wiped node considers its data complete under a layout that it has not copied data for.
    DoneSurvivesWipe = "108-done-survives-wipe",
    /// Bug 109: writes still need a quorum in a retired layout.
    SetsPileUp = "109-sets-pile-up",
    /// Bug 110: former owners remove their copies without handing them over.
    RemovesUnasked = "110-remove-unasked",
    /// Bug 111: only new owners copy data, even if the replica set shrinks.
    GainersOnly = "111-gainers-only",
    /// Bug 112: a rebuild skips former owners that still have records to hand over.
    RebuildSkipsFormerOwners = "112-refill-own-row",
    /// Bug 113: a layout change starts before all nodes have finished the previous one.
    ChangesEarly = "113-change-early",
    /// Bug 114: the cluster switches to a layout that has too few owners left.
    AdvancesOntoLost = "114-advance-onto-lost",
    /// Bug 117: the checkpoint of a cancelled layout change is reused for the next change.
    BookmarkOutlivesChange = "117-bookmark-outlives-its-change",
    /// Bug 118: a voter answers before its vote is on disk.
    VoteToldBeforeKept = "118-vote-told-before-kept",
    /// Bug 119: a copy or rebuild does not read its sources again after one of them has lost data.
    CountsIncompleteSource = "119-counts-incomplete-source",
    /// Bug 120: a source reports a page that was cut short as covering the whole range.
    SkipsBehindShortPage = "120-walk-skips-behind-short-page",
    /// Bug 130: the end of an upload counts confirmed fragments on a node that was declared lost.
    LostHolderCounts = "130-lost-holder-counts",
    /// Bug 131: the confirmation of a part lists its planned holders, not those that sealed it.
    ConfirmsPlannedHolders = "131-confirms-planned-holders",
    /// Bug 132: a redundancy check marks a value as checked, although it was flagged again after the check began.
    StaleCheckClearsMark = "132-stale-check-clears-mark",
    /// Bug 133: spare fragments are removed while a node of the preference list is down.
    DropsSparesInOutage = "133-drops-spares-in-outage",
    /// Bug 134: a fragment stays offered for removal after the node that should keep it has failed to vouch for it.
    OfferNotWithdrawn = "134-offer-not-withdrawn",
    /// Bug 135: a layout that raises the tolerance does not mark large values as unchecked.
    StricterPolicyUnchecked = "135-stricter-policy-unchecked",
    /// Bug 136: a proposer adopts the first accepted proposal that it hears of, not the one with the highest ballot.
    AdoptsFirstAccepted = "136-adopts-first-accepted",
    /// Bug 137: a record that is handed over is removed although an owner that needs it was unreachable.
    HandoverSkipsUnreachable = "137-handover-skips-unreachable",
    /// Bug 138: a node that lost its watch in a restart tells a tombstone GC round that the watch was undisturbed.
    MissingWatchIsQuiet = "138-missing-watch-is-quiet",
    /// Bug 139: a strict get counts the record of an owner that is being rebuilt.
    StrictCountsRebuilding = "139-strict-counts-refilling",
    /// Bug 140: hint delivery ends after one pass without failures, and misses hints that were stored meanwhile.
    SingleHintPass = "140-single-hint-pass",
    /// Bug 141: a get in a session treats a peer's unsynced record as durable.
    PeerReadAssumedSynced = "141-peer-read-assumed-synced",
    /// Bug 142: a put's context covers unseen writes of an actor that the client's context does not list.
    ContextSkipsGap = "142-context-skips-gap",
    /// Bug 143: the write quorum does not grow when the new replica set is larger than the old one.
    LongerRowSameQuorum = "143-longer-row-same-quorum",
    /// Bug 144: a get that reaches its deadline replies before its result is durable on enough nodes.
    LateGetUnconfirmed = "144-late-get-unconfirmed",
    /// Bug 145: a session token omits the versions read once all owners have replied, even if their records differ.
    SessionIgnoresDisagreement = "145-session-ignores-disagreement",
    /// Bug 146: a delivery removes the whole hint, although it has changed or is for other owners, too.
    DeliveryRemovesHint = "146-delivery-removes-hint",
    /// Bug 147: anti-entropy does not release its claim on a key whose repair has failed.
    FailedRepairKeepsClaim = "147-failed-repair-keeps-claim",
    /// Bug 148: a node keeps the first fence for each process, and later tombstone GC rounds do not advance it.
    FenceNotAdvanced = "148-fence-not-advanced",
    /// Bug 149: a copy or rebuild skips a record that its own store has refused for the moment.
    RebuildSkipsRefused = "149-refill-skips-refused",
    /// Bug 150: a proposer counts a late promise as an acceptance of its proposal.
    PromiseCountsAsAccept = "150-promise-counts-as-accept",
    /// Bug 151: a former owner reports its handover as complete although some records have failed.
    FailedHandoverForgotten = "151-failed-handover-forgotten",
    /// Bug 152: an upload is declared unknown although some owners or fallbacks were unreachable.
    UnreachableKnowsNothing = "152-unreachable-knows-nothing",
    /// Bug 153: a holder checks its large values after the first start of a peer, and not after its restarts.
    RestartUnnoticed = "153-restart-unnoticed",
    /// Bug 154: a spare fragment is removed when its own copy is vouched for, whatever other holders are removing.
    AsksKeeperAlone = "154-asks-keeper-alone",
    /// Bug 160: a get that finds nothing counts the owners that it has not asked.
    UnaskedOwnersCount = "160-unasked-owners-count",
    /// Bug 161: a streaming checkpoint counts all complete partitions, although concurrent walks complete them out of order.
    CheckpointSkipsSlowWalk = "161-checkpoint-skips-slow-walk",
    /// Bug 162: an owner reports an offered record as held if it has any record of that key.
    OfferIgnoresDigest = "162-offer-ignores-digest",
    /// Bug 170: a fallback counts towards W on a machine that already has a counted copy.
    MachineCountsTwice = "170-machine-counts-twice",
    /// Bug 171: a fallback on one owner's machine counts for another owner, so hinted handoff can bring two copies onto one machine.
    HandoffJoinsCopies = "171-handoff-joins-copies",
    /// Bug 172: fragments are placed without regard to machines.
    FragmentsIgnoreMachines = "172-fragments-ignore-machines",
    /// Bug 180: a write without a condition uses a new ballot without preparing it.
    PutUnprepared = "180-put-unprepared",
    /// Bug 181: an owner votes for a key before its record is on disk.
    VoteBeforeSync = "181-vote-before-sync",
    /// Bug 182: an owner that holds a state counts as its voter, although it has promised a higher ballot.
    CopyIsVote = "182-copy-is-vote",
    /// Bug 183: a fallback counts as a voter in place of an owner that has failed.
    FallbackVotes = "183-fallback-votes",
    /// Bug 184: "condition failed" is answered without a majority for the state that it is based on.
    FailsUnconfirmed = "184-fails-unconfirmed",
    /// Bug 185: a get trusts a majority with equal records, whatever they have promised.
    AlikeIsChosen = "185-alike-is-chosen",
    /// Bug 186: a get in a `consensus` bucket counts records that are not on disk.
    ReadUnsynced = "186-read-unsynced",
    /// Bug 187: a get returns the newest state that it finds without replicating it.
    ReadUnconfirmed = "187-read-unconfirmed",
    /// Bug 188: a key does not recognise a repeated operation.
    NoMemory = "188-no-memory",
    /// Bug 189: a key does not remember a retry whose condition failed.
    RefusalForgotten = "189-refusal-forgotten",
    /// Bug 190: an operation that a key does not remember counts as new, however much the key has forgotten.
    NoHorizon = "190-no-horizon",
    /// Bug 191: a node fails over to another coordinator, and then relays the refusal of the first one.
    EarlyAnswer = "191-early-answer",
    /// Bug 192: an owner that has lost data votes before it is rebuilt.
    RebuildingVotes = "192-rebuilding-votes",
    /// Bug 193: a majority need not include the coordinator, so a rebuild can miss a vote.
    OwnVoteSkipped = "193-own-vote-skipped",
    /// Bug 194: while data is copied, a majority of the old owners is enough.
    OldOwnersOnly = "194-old-owners-only",
    /// Bug 195: while data is copied, a majority of the new owners is enough.
    NewOwnersOnly = "195-new-owners-only",
    /// Bug 196: ballots do not start above the floor.
    BallotRestarts = "196-ballot-restarts",
    /// Bug 197: the revisions of a key restart after tombstone GC.
    CountRestarts = "197-count-restarts",
    /// Bug 198: rebuilds and streaming do not copy the floor.
    FloorNotCopied = "198-floor-not-copied",
    /// Bug 199: a get hides an expired value without deleting it by consensus.
    ExpiryUnwritten = "199-expiry-unwritten",
    /// Bug 200: fragments are removed when a majority holds a state without them, chosen or not.
    UploadStateByMajority = "200-judged-by-majority",
    /// Bug 201: finishing an upload ignores the bucket's versioning.
    UploadUnversioned = "201-upload-unversioned",
    /// Bug 202: fragment GC keeps only the current version of a key.
    OldVersionsCollected = "202-old-versions-collected",
    /// Bug 203: a watch takes notices only from the first owner of a key.
    WatchHearsOneOwner = "203-watch-hears-one-owner",
    /// Bug 204: a watch may scan before it has the nodes' positions.
    WatchScansFirst = "204-watch-scans-first",
    /// Bug 205: a watch drops the notice of a key that it is reading.
    WatchDropsNotice = "205-watch-drops-notice",
    /// Bug 206: a watch ignores a gap during a scan.
    WatchScansOnce = "206-watch-scans-once",
    /// Bug 207: a watch does not scan after a node's restart.
    WatchIgnoresRestart = "207-watch-ignores-restart",
    /// Bug 208: a watch does not scan after a node's buffer has overflowed.
    WatchIgnoresOverflow = "208-watch-ignores-overflow",
    /// Bug 209: a watch drops the notices that its queue has no room for.
    WatchDropsExcess = "209-watch-drops-excess",
    /// Bug 210: a watch keeps its first list of members.
    WatchKeepsMembers = "210-watch-keeps-members",
    /// Bug 211: a resumed watch does not scan.
    WatchTrustsState = "211-watch-trusts-state",
    /// Bug 214: a former owner removes a partition whose fingerprint only one owner has confirmed.
    OneFingerprintSuffices = "214-one-fingerprint-suffices",
    /// Bug 220: a starting node trusts a member that has found nothing missing so far, although its check is unfinished.
    ReadyAfterSample = "220-ready-after-a-sample",
    /// Bug 221: a starting node requests the check of its fragments only once.
    OneCheck = "221-one-check",
    /// Bug 222: a node with a new disk does not wait for absent members, or for the values that wait for them.
    WaitingCountsAsDone = "222-waiting-counts-as-done",
    /// Bug 223: a node is ready while its records are being rebuilt.
    ReadyWhileRebuilding = "223-ready-while-rebuilding",
    /// Bug 224: aborting an upload in a `consensus` bucket deletes the key's value.
    AbortDeletesValue = "224-abort-deletes-the-value",
    /// Bug 225: reads and repairs of fragments know only the current value of a key, and not its older versions.
    RepairSkipsOldVersions = "225-repair-skips-old-versions",
    /// Bug 226: the list of values at risk omits those that wait for a node.
    ListOmitsWaiting = "226-list-omits-waiting",
    /// Bug 227: the parts of an upload are discarded even if it is finished.
    DiscardsValue = "227-discards-a-value",
    /// Bug 228: the search for abandoned uploads aborts young ones too.
    SearchIgnoresAge = "228-search-ignores-age",
    /// Bug 240: an owner answers a prepare message before its promise is on disk.
    PromiseBeforeSync = "240-promise-before-sync",
    /// Bug 241: a member votes for keys although the epoch lists no store for it.
    UnlistedVotes = "241-unlisted-votes",
    /// Bug 242: a watch does not repeat the reads that are running when a scan begins.
    WatchTrustsRunningReads = "242-watch-trusts-running-reads",
    /// Bug 243: an owner votes with a record that it wrote over a corrupt one.
    CorruptOwnerVotes = "243-corrupt-owner-votes",
    /// Bug 244: revisions do not jump after half of a key's owners were declared lost.
    RevisionsDoNotJump = "244-revisions-do-not-jump",
    /// Bug 245: the verification of a new owner's log ignores damage.
    VerificationIgnoresDamage = "245-verification-ignores-damage",
    /// Bug 246: two unknown fingerprints count as equal.
    UnknownFingerprintsEqual = "246-unknown-fingerprints-equal",
    /// Bug 247: after tombstone GC, a key accepts the operations that it had already seen.
    HorizonRestarts = "247-horizon-restarts",
    /// Bug 248: the repair of a partition ignores the keys that only other owners have.
    RepairIgnoresExtraKeys = "248-repair-ignores-extra-keys",
    /// Bug 249: two states of a metadata entry count as equal if their versions are.
    MetadataComparesVersions = "249-metadata-compares-versions",
    /// Bug 250: a map ignores the clearing of a field if the operation changes other fields too.
    MapIgnoresClear = "250-map-ignores-clear",
    /// Bug 270: a quorum hint for a lost owner is removed once the remaining owners have it.
    LostOwnersHintDropped = "270-lost-owners-hint-dropped",
    /// Bug 271: a strict delete without a context does not read the key first.
    StrictDeleteUnread = "271-strict-delete-unread",
    /// Bug 272: a removal from a CRDT does not read the key first, even if it is strict or in a session.
    RemovalUnread = "272-removal-unread",
    /// Bug 273: a delete without a context does not read the key first in a session.
    SessionDeleteUnread = "273-session-delete-unread",
    /// Bug 340: a fragment that cannot be read still counts towards its value's redundancy.
    ReadErrorIgnored = "340-read-error-ignored",
    /// Bug 341: a fragment that was being written when a node requested a check is never checked.
    LateSealUnchecked = "341-late-seal-unchecked",
    /// Bug 342: a full sync does not wait for the delivery of hints.
    FullSyncSkipsHints = "342-full-sync-skips-hints",
    /// Bug 343: a full sync does not wait for anti-entropy.
    FullSyncSkipsExchanges = "343-full-sync-skips-exchanges",
    /// Bug 300: a change of settings ignores the revision that the client has read.
    BlindSet = "300-blind-set",
    /// Bug 301: an owner votes for a coordinator whose settings are outdated.
    NoAcceptorCheck = "301-no-acceptor-check",
    /// Bug 302: a coordinator applies a write before a majority has confirmed its settings.
    NoConfirmation = "302-no-confirmation",
    /// Bug 303: a request keeps its settings when its node adopts newer ones.
    NoRestart = "303-no-restart",
    /// Bug 304: a get returns a record from earlier settings without a ballot.
    GetIgnoresRevision = "304-get-ignores-revision",
    /// Bug 305: a get trusts the owners' equal records while former owners still hand over theirs.
    GetTrustsHandover = "305-get-trusts-handover",
    /// Bug 306: a change of a bucket is acknowledged before the owners have it.
    NoFence = "306-no-fence",
    /// Bug 307: a change of a bucket waits for a majority of the voters, and not of each partition's owners.
    FenceByVoters = "307-fence-by-voters",
    /// Bug 308: while copying, a change of a bucket waits for the new owners only.
    FenceByTarget = "308-fence-by-target",
    /// Bug 309: a change that finds its settings in place is acknowledged at once.
    RetrySkipsFence = "309-retry-skips-fence",
    /// Bug 310: an owner votes for keys although the epoch names another store.
    UnnamedStoreVotes = "310-unnamed-store-votes",
    /// Bug 311: a joining owner votes for keys before the epoch names its store.
    JoinerVotesUnnamed = "311-joiner-votes-unnamed",
    /// Bug 312: a node answers from its own copy of the catalog.
    NoBarrier = "312-no-barrier",
    /// Bug 313: a read barrier counts a voter that has lost its disk.
    BarrierCountsWiped = "313-barrier-counts-wiped",
    /// Bug 314: a read barrier does not wait for accepted proposals.
    BarrierIgnoresAccepted = "314-barrier-ignores-accepted",
    /// Bug 315: a read barrier keeps its replies when the epoch changes.
    BarrierKeepsVoters = "315-barrier-keeps-voters",
    /// Bug 316: a new bucket's records are stored under the same name as a deleted one's.
    NoGeneration = "316-no-generation",
    /// Bug 317: a closed bucket accepts writes.
    NoClosing = "317-no-closing",
    /// Bug 318: a deletion removes a bucket that was reopened meanwhile.
    BlindDelete = "318-blind-delete",
    /// Bug 319: a node drops the revocation of a token that it does not know yet.
    RevocationDroppedEarly = "319-revocation-dropped-early",
    /// Bug 320: a late retry creates a forgotten token again.
    NoTokenHorizon = "320-no-token-horizon",
    /// Bug 321: the keys of a new bucket repeat the revisions of a deleted one.
    FloorNotRaised = "321-floor-not-raised",
    /// Bug 322: a forced recovery drops an edit that a survivor has accepted.
    RecoveryDropsAccepted = "322-recovery-drops-accepted",
    /// Bug 323: a node stores records of a bucket that its catalog does not have yet.
    StoresUnknownBucket = "323-stores-unknown-bucket",
    /// Bug 324: a node stores a late record of a removed bucket, and relies on dropping it afterwards.
    StoresRemovedBucket = "324-stores-removed-bucket",
    /// Bug 325: a deletion takes a bucket for empty although its writes are still in hints.
    DeletionIgnoresHints = "325-deletion-ignores-hints",
    /// Bug 327: a bucket's creation time comes from the proposer's clock alone.
    CreatedByOwnClock = "327-created-by-own-clock",
    /// Bug 328: a deletion during a layout change overlooks the values of future and former owners.
    DeletionIgnoresMoves = "328-deletion-ignores-moves",
    /// Bug 329: a node with a new directory serves after the wait, although no peer has answered.
    ServesAlone = "329-serves-alone",
    /// Bug 330: a starting node serves before it has the epoch of the peers that have answered.
    ServesBehind = "330-serves-behind",
    /// Bug 331: a node waits for gossip to tell it of its earlier store, although the epoch names that store.
    ReplacedStoreUnnoticed = "331-replaced-store-unnoticed",
    /// Bug 332: a put ignores the bucket's versioning, and destroys the previous value.
    PutUnversioned = "332-put-unversioned",
    /// Bug 350: a node coordinates with a bucket's old settings while it saves the new ones.
    UsesOutdatedSettings = "350-uses-outdated-settings",
    /// Bug 351: nodes that have lost their catalog, but not their logs, start a new one.
    LostCatalogReplaced = "351-lost-catalog-replaced",
    /// Bug 352: of two clocks that disagree, the earlier one limits the time in an operation's id.
    SlowClockLimitsOperations = "352-slow-clock-limits-operations",
    /// Bug 353: a deletion takes an empty page with a cursor for an empty bucket.
    EmptyPageEndsDeletionCheck = "353-empty-page-ends-deletion-check",
    /// Bug 354: a walk over the records of a closed or removed bucket ends after its first page.
    WalkEndsAfterPage = "354-walk-ends-after-page",
    /// Bug 355: a deletion checks only the first page of a node's hints.
    HintCheckEndsAfterPage = "355-hint-check-ends-after-page",
    /// Bug 356: a deletion continues although a member reports hints of the bucket.
    FenceIgnoresFailure = "356-fence-ignores-failure",
    /// Bug 357: a node that lacks one edit more than its peers remember gets no snapshot.
    NoSnapshotAtEdge = "357-no-snapshot-at-edge",
    /// Bug 358: an owner counts for a deletion's fence before it has adopted the closing of the bucket.
    FencedBeforeAdoption = "358-fenced-before-adoption",
    /// Bug 359: a node that has lost its epoch file votes under the same store id.
    LostVotesKeepId = "359-lost-votes-keep-id",
    /// Bug 360: a node that has lost its log, but not its epoch file, votes under the same store id.
    LostLogKeepsId = "360-lost-log-keeps-id",
    /// Bug 361: the proposer of an epoch keeps its promises after an edit was chosen.
    PromisesOutliveEdit = "361-promises-outlive-edit",
    /// Bug 362: a deletion that leaves its bucket closed reports that it has changed nothing.
    ClosedDeletionFails = "362-closed-deletion-fails",
    /// Bug 363: a holder drops a corrupt fragment without having its value checked.
    DamageUnreported = "363-damage-unreported",
    /// Bug 364: a holder drops the parts that a manifest omits, although the owners may have another manifest.
    DropsByAnyManifest = "364-drops-by-any-manifest",
    /// Bug 365: a new disk is ready after one full sync.
    OneFullSync = "365-one-full-sync",
    /// Bug 366: a node confirms the fence of a tombstone GC round before its floor is durable.
    FloorUnsynced = "366-floor-unsynced",
    /// Bug 367: a value is at risk only below its minimum tolerance.
    RiskBelowMinimum = "367-risk-below-minimum",
    /// Bug 368: a conditional write fails for certain while the local store may still apply it.
    FailsWhileStepping = "368-fails-while-stepping",
    /// Bug 369: a change of a `consensus` bucket is acknowledged although its fence has failed.
    FailedFenceAcknowledged = "369-failed-fence-acknowledged",
    /// Bug 370: a new ballot forgets that a voter may have accepted its decree.
    BallotForgetsProposal = "370-ballot-forgets-proposal",
    /// Bug 371: a bucket is deleted although the unreachable nodes can still acknowledge its writes.
    DeletionLeavesSloppyQuorum = "371-deletion-leaves-sloppy-quorum",
    /// Bug 372: a running node that has lost records is ready again without a full sync.
    ReadyAfterLostRecords = "372-ready-after-lost-records",
    /// Bug 373: a node takes another's edit of the catalog for its own, if both make the same changes.
    EqualEditIsOwn = "373-equal-edit-is-own",
    /// Bug 374: an exchange counts as complete although repairs have failed.
    FailedRepairsCount = "374-failed-repairs-count",
    /// Bug 388: a node that has lost its epoch file accepts the tokens of whichever catalog a peer supplies.
    OlderCatalogTrusted = "388-older-catalog-trusted",
    /// Bug 390: a node with a new disk is ready before its votes count.
    ReadyWithoutVote = "390-ready-without-vote",
    /// Bug 391: a deletion ignores the hints for owners that their holder cannot reach.
    HintCheckByOwnLinks = "391-hint-check-by-own-links",
    /// Bug 392: a deletion lists only a quorum of the owners, although one node's hints are unchecked.
    DeletionListsQuorum = "392-deletion-lists-quorum",
    /// Bug 393: a deletion continues without a node that went down before it had checked its hints.
    DeletionOutlivesPeer = "393-deletion-outlives-peer",
    /// Bug 394: a node with a new disk counts for the quorums of a bucket whose deletion it may have forgotten.
    ForgottenDeletionIgnored = "394-forgotten-deletion-ignored",
    /// Bug 395: a holder drops the fragments of an upload that is ending, although its completion may still win.
    DropsWhileEnding = "395-drops-while-ending",
    /// Bug 396: the end of an upload counts a confirmed fragment although its holder has answered without it.
    EmptyHolderCounts = "396-empty-holder-counts",
    /// Bug 397: a node with a new disk answers reads of a bucket whose deletion it may have forgotten.
    ReadsForgottenBucket = "397-reads-forgotten-bucket",
    /// Bug 398: a full sync ends although lost nodes have left a partition with one owner.
    FullSyncWithOneOwner = "398-full-sync-with-one-owner",
    /// Bug 399: a full sync does not wait until the remaining owners have the hints for a lost node.
    FullSyncSkipsHandover = "399-full-sync-skips-handover",
    /// Bug 400: a put succeeds although its coordinator has learned of the bucket's deletion meanwhile.
    PutOutlivesBucket = "400-put-outlives-bucket",
    /// Bug 401: a get succeeds although its coordinator has learned of the bucket's deletion meanwhile.
    GetOutlivesBucket = "401-get-outlives-bucket",
    /// Bug 430: a write archives versions without waiting for their contents to reach a majority.
    ArchivesOneCopy = "430-archives-one-copy",
    /// Bug 431: a write archives the versions of a state that is not chosen yet.
    ArchivesUnchosen = "431-archives-unchosen",
    /// Bug 432: archived contents are deleted because one owner's record lacks their version.
    ArchiveCollectedUnread = "432-archive-collected-unread",
    /// Bug 433: the fragments of a version are removed because its manifest is archived.
    ArchivedManifestCollected = "433-archived-manifest-collected",
    /// Bug 434: archived contents are reported as lost although their version was just removed.
    RemovedVersionLost = "434-removed-version-lost",
    /// Bug 435: archived contents stay for good if their notice is lost.
    ArchiveNotSwept = "435-archive-not-swept",
    /// Bug 402: a deletion ignores that its bucket once had W = 1.
    DeletionForgetsSingleCopy = "402-deletion-forgets-single-copy",
    /// Bug 403: a check does not wait for its comparisons of placements.
    ComparisonNotAwaited = "403-comparison-not-awaited",
    /// Bug 404: a check skips the uploads without a placement.
    UnplacedUnchecked = "404-unplaced-unchecked",
    /// Bug 405: placements stay valid under another layout.
    PlacementOutlivesLayout = "405-placement-outlives-layout",
    /// Bug 406: a holder removes its fragments on one owner's notice.
    NoticeRemoves = "406-notice-removes",
    /// Bug 440: a visit records a placement while a member is down, although the value is below full redundancy.
    PlacedInOutage = "440-placed-in-outage",
    /// Bug 441: a visit records the placement of an open upload.
    OpenUploadPlaced = "441-open-upload-placed",
    /// Bug 442: a visit records a placement although fragments have yet to migrate.
    MisplacedSettles = "442-misplaced-settles",
    /// Bug 443: a starting node restores a saved placement although it has lost one of its fragments.
    PlacementOutlivesFragment = "443-placement-outlives-fragment",
    /// Bug 444: a comparison counts an upload as equal if the peer has any of its fragments.
    ComparesNames = "444-compares-names",
    /// Bug 445: holders compare their placements only in a check.
    NoPeriodicComparison = "445-no-periodic-comparison",
    /// Bug 446: an owner sends no notice when it replaces a large value.
    NoNotice = "446-no-notice",
    /// Bug 447: the slow pass visits nothing.
    NoSlowPass = "447-no-slow-pass",
    /// Bug 448: a running node does not notice that one of its files was removed.
    RemovedFileUnnoticed = "448-removed-file-unnoticed",
    /// Bug 450: a get of metadata replies with its own record's head, although another owner's digest differs.
    HeadIgnoresDigests = "450-head-ignores-digests",
    /// Bug 541: a version is removed although its retention is running.
    RemovesRetained = "541-removes-retained",
    /// Bug 542: a copied null version replaces one whose retention is running.
    ReplacesRetainedNull = "542-replaces-retained-null",
    /// Bug 543: a version is added beneath one whose retention is running, which changes that one's revision.
    MovesRetained = "543-moves-retained",
    /// Bug 544: all tags of a version can be changed although its retention is running.
    RetagsRetained = "544-retags-retained",
    /// Bug 545: a running retention can be shortened.
    ShortensRetention = "545-shortens-retention",
    /// Bug 546: the coordinator's own clock decides whether a retention has ended.
    RetentionByOwnClock = "546-retention-by-own-clock",
    /// Bug 547: a retention starts and ends by the clocks that the coordinator knows, however few they are.
    RetentionByKnownClocks = "547-retention-by-known-clocks",
    /// Bug 548: a default retention starts at the write time that the request names.
    RetentionStartsAtWriteTime = "548-retention-starts-at-write-time",
    /// Bug 549: a put may have both a lock and a time to live.
    LockedVersionExpires = "549-locked-version-expires",
    /// Bug 550: a client can seal or link fragments of a finished value.
    SealsFinishedValue = "550-seals-finished-value",
    /// Bug 551: maintenance continues a fragment that a client has begun, and seals the client's pieces.
    RepairKeepsClientPieces = "551-repair-keeps-client-pieces",
    /// Bug 552: in a `consensus` bucket, discarding an upload drops its fragments at once, although a finish may be in flight.
    DiscardsDuringFinish = "552-discards-during-finish",
    /// Bug 553: an owner that is being rebuilt reports the usage of its partitions.
    UsageFromRebuildingOwner = "553-usage-from-rebuilding-owner",
    /// Bug 554: while data is copied, the new owners report its usage.
    UsageFromNewOwners = "554-usage-from-new-owners",
    /// Bug 555: a node forgets the writes that it has admitted since the last totals.
    QuotaIgnoresAdmitted = "555-quota-ignores-admitted",
    /// Bug 556: a bucket that is over its quota refuses deletes.
    QuotaRefusesDeletes = "556-quota-refuses-deletes",
    /// Bug 557: a retry that exceeds the quota is told that nothing was applied.
    QuotaDeniesRetry = "557-quota-denies-retry",
}

impl Planted {
    /// Looks up a bug by name.
    pub fn named(name: &str) -> Option<Planted> {
        Planted::ALL.into_iter().find(|planted| planted.name() == name)
    }

    /// Whether this bug is the armed one. Always false without the `planted` feature.
    pub(crate) fn is_armed(self, armed: Option<Planted>) -> bool {
        cfg!(feature = "planted") && armed == Some(self)
    }
}

/// [`Planted::EarlyAnswer`]: whether a final error from a node that is no longer asked is taken as the answer.
pub(super) fn is_early_answer(armed: Option<Planted>, message: &PeerMessage) -> bool {
    let PeerMessage::Forwarded { response, .. } = message else { return false };
    let Response::Error { error } = &**response else { return false };
    Planted::EarlyAnswer.is_armed(armed) && error.settles_retry()
}

/// Whether a bug makes this write take every retention for ended.
fn ignores_retention(bug: Planted, write: &ConditionalWrite) -> bool {
    let culprit = match &write.change {
        Change::Edit(_, edit) => match **edit {
            VersionEdit::Retag { .. } => Planted::RetagsRetained,
            VersionEdit::Retain { .. } => Planted::ShortensRetention,
            _ => Planted::RemovesRetained,
        },
        _ if write.beneath.is_some() => Planted::MovesRetained,
        _ => Planted::ReplacesRetainedNull,
    };
    bug == culprit
}

/// Injects bugs into the engine's inputs and effects.
#[derive(Clone, Debug, Default)]
pub(super) struct Edge {
    bug: Option<Planted>,
    retried: BTreeSet<OperationId>,
    is_rebuilding: bool,
}

impl Edge {
    pub(super) fn new(bug: Option<Planted>) -> Edge {
        Edge { bug, ..Edge::default() }
    }

    fn has(&self, bug: Planted) -> bool {
        bug.is_armed(self.bug)
    }

    /// Applies the armed bug to an input.
    pub(super) fn enter(&mut self, input: &mut Input) {
        match input {
            Input::Client { request, .. } => self.enter_request(request),
            Input::Store(StoreEvent::Read { synced, .. } | StoreEvent::Digest { synced, .. }) => {
                *synced |= self.has(Planted::ReadUnsynced);
            }
            Input::Store(event) if cfg!(feature = "planted") => self.enter_store_event(event),
            Input::Peer { frame, .. } => {
                if let PeerMessage::Forward { request, .. } = &mut frame.message {
                    self.enter_request(request);
                }
            }
            _ => {}
        }
    }

    fn enter_store_event(&mut self, event: &mut StoreEvent) {
        match event {
            StoreEvent::Rebuilding { .. } => self.is_rebuilding = true,
            StoreEvent::Rebuilt { is_over: true, .. } => self.is_rebuilding = false,
            StoreEvent::Voted { abstains, .. } if self.has(Planted::CorruptOwnerVotes) => {
                *abstains &= self.is_rebuilding;
            }
            StoreEvent::Log { page, .. } if self.has(Planted::VerificationIgnoresDamage) => {
                page.is_damaged = false;
            }
            StoreEvent::Records { result: Ok(page), .. }
                if self.has(Planted::UnknownFingerprintsEqual) =>
            {
                page.fingerprints.iter_mut().for_each(|it| *it = it.or(Some(Sum(0))));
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
            Request::Update(update) if self.has(Planted::MapIgnoresClear) => {
                if let Operation::Fields { changes } = &mut update.change {
                    changes.retain(|field| field.change != Operation::Clear);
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
            StoreEvent::Voted { token, .. } if self.has(Planted::VoteBeforeSync) => {
                Some(StoreEvent::Durable { token: *token })
            }
            _ => None,
        }
    }

    fn leave_proposal(&self, token: Token, proposal: &mut Proposal) {
        match (self.bug, &mut proposal.write) {
            (Some(Planted::BallotRestarts), _) => proposal.floor.round = 0,
            (Some(Planted::CountRestarts), _) => proposal.floor.count = 0,
            (Some(Planted::HorizonRestarts), _) => proposal.floor.time_us = 0,
            (Some(Planted::RevisionsDoNotJump), _) => proposal.floor.count %= REVISIONS_SKIPPED,
            (Some(Planted::NoMemory), Some(write)) => {
                write.operation.0 ^= u128::from((token.0 ^ token.0 >> 32) as u32) << 64
            }
            (Some(Planted::UploadUnversioned), Some(write)) if write.change.end_dot().is_some() => {
                write.versioning = kvorum_protocol::Versioning::Off
            }
            (Some(Planted::PutUnversioned), Some(write))
                if matches!(write.change, Change::Value { .. }) =>
            {
                write.versioning = kvorum_protocol::Versioning::Off
            }
            (Some(Planted::AbortDeletesValue), Some(write))
                if matches!(write.change, Change::Abort { .. }) =>
            {
                write.change = Change::Delete
            }
            (Some(bug), Some(write)) if ignores_retention(bug, write) => write.passed_ms = u64::MAX,
            (Some(Planted::RefusalForgotten), Some(write)) => write.is_retry = false,
            (Some(Planted::NoHorizon), Some(write)) => {
                write.operation = write.operation.at((proposal.wall_ms + 1) * 1_000)
            }
            _ => {}
        }
    }

    /// Applies the armed bug to an effect.
    pub(super) fn leave(&self, effect: &mut Effect) {
        match effect {
            Effect::Store(StoreRequest::Write {
                token,
                write: StoreWrite::Vote { proposal: Some(proposal), .. },
                ..
            }) => self.leave_proposal(*token, proposal),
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
