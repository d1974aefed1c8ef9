//! Coverage of rare states: evidence that a swarm of seeds reaches the states in which bugs hide.
//!
//! A swarm without a violation proves little if it never crashed a node between mint and sync. So each run counts such states, and each
//! state has an expected frequency. A swarm fails if it misses a state in many times the expected number of seeds.

use serde::Serialize;

use crate::limits;

/// Declares [`Rare`] from a table of `State: n`, where at least one run in n reaches the state.
macro_rules! rare_states {
    ($($(#[$doc:meta])* $state:ident: $one_in:literal,)*) => {
        /// A rare state that a swarm should reach. Reports print the variant names.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(usize)]
        pub enum Rare {
            $($(#[$doc])* $state,)*
        }

        impl Rare {
            /// All states, in the order of their discriminants.
            pub const ALL: [Self; [$($one_in),*].len()] = [$(Self::$state),*];

            /// At least one run in this many reaches the state: measured over about ten thousand seeds, and rounded up.
            /// A change that makes the state rarer has weakened the search.
            pub const fn one_in(self) -> u64 {
                match self {
                    $(Self::$state => $one_in,)*
                }
            }
        }
    };
}

rare_states! {
    /// A node died with a minted dot that was not synced.
    CrashBetweenMintAndSync: 5,
    /// A minted dot reached a peer before its minter lost it in a crash.
    DotOutlivedItsMinter: 20,
    /// A process died within a disk operation.
    CrashWithinDiskOperation: 5,
    /// All nodes were down at once.
    AllDown: 20,
    /// A process died before its store had applied any write.
    CrashLoop: 5,
    /// A process died as planned, shortly after a mint.
    CrashedAfterMint: 20,
    /// A recovery found its index damaged and rebuilt it.
    IndexRebuilt: 5,
    /// A recovery wrote the last batch again, because nothing proved that it had been synced.
    Relogged: 5,
    /// A recovery found the last batch torn.
    TornTail: 100,
    /// A failed disk operation stopped a node.
    Poisoned: 20,
    /// A disk was wiped.
    Wiped: 20,
    /// A wipe was skipped because it would have destroyed the last copy of an acknowledged write.
    WipeOverBudget: 20,
    /// A node drew a fresh actor for a key that it had minted before.
    FreshActorForOldKey: 5,
    /// A reply carried siblings.
    Siblings: 5,
    /// A reply carried three siblings or more.
    ThreeSiblings: 5,
    /// A strict read was checked against acknowledged writes.
    StrictReadOwed: 5,
    /// A write replaced only some of its coordinator's versions, and left siblings.
    StaleContext: 5,
    /// A forged or foreign context was refused.
    BadContextRefused: 20,
    /// A read found a tombstone.
    TombstoneRead: 20,
    /// A write was applied on some replicas and its client was told so.
    PartlyApplied: 5,
    /// A write's outcome was unknown to its client.
    OutcomeUnknown: 5,
    /// A write was definitely refused.
    DefiniteFailure: 5,
    /// One operation was minted twice.
    TwinMint: 20,
    /// A retry was answered from the first attempt's version.
    RetryRecognised: 40,
    /// An owner's digest matched, so a read did not fetch its record.
    DigestAgreed: 5,
    /// A digest differed, and its owner was asked for the record.
    DigestDiffered: 5,
    /// A get of metadata read a record from disk without its longest value.
    HeadRead: 40,
    /// Read repair changed a replica.
    ReadRepair: 5,
    /// A message was delivered twice.
    DuplicateDelivered: 5,
    /// A message overtook another one on its link.
    Reordered: 20,
    /// A message arrived after its connection had broken, for example because its sender had died.
    MessageFromTheDead: 20,
    /// A healthy peer was considered down.
    WrongSuspicion: 20,
    /// A node resumed from a pause and found queued events.
    WokeLate: 20,
    /// A log was compacted.
    Compacted: 20,
    /// A request was refused for overload.
    Overloaded: 5,
    /// GC durably removed a tombstone.
    Removed: 40,
    /// A listing was checked against keys that are certainly live.
    ListingOwed: 20,
    /// A listing reported partitions that it could not read.
    ListingPartial: 100,
    /// A read did not return a value that had expired.
    ExpiredHidden: 20,
    /// The last copy of a write was destroyed, where the plan allows it.
    LastCopyDestroyed: 400,
    /// A client could not reach the planned node, and used another.
    OutOfReach: 20,
    /// Gossip correctly declared a node down.
    DeclaredDown: 64,
    /// Gossip declared a running node down.
    FalselyDown: 64,
    /// A node learned that it had been declared down, and rejoined with a new incarnation.
    Renewed: 64,
    /// Forwarding skipped the first live owner, because that owner had failed repeatedly.
    PassedOver: 20,
    /// A read of a mergeable value was checked against acknowledged operations.
    MergedOwed: 20,
    /// A record in a CRDT or last-write-wins bucket held concurrent states.
    BranchesMet: 20,
    /// A write was refused because its coordinator's clock did not agree with a majority.
    ClockRefused: 100,
    /// A node knew that its clock was wrong when its process ended.
    WrongClockKnown: 20,
    /// A fallback was sent a hint.
    HintHeld: 40,
    /// A write was acknowledged with a fallback's copy.
    FallbackCounted: 40,
    /// A fallback coordinated a write.
    FallbackMinted: 40,
    /// A read used replies of fallbacks.
    FallbackRead: 40,
    /// A hint was delivered and removed.
    HintDelivered: 40,
    /// A delivery of a hint failed.
    HintUndelivered: 40,
    /// A node started with hints on its disk.
    HintFoundAtStart: 40,
    /// A hint was refused for lack of room.
    HintRefused: 400,
    /// A best-effort hint was dropped because of its age.
    HintDropped: 400,
    /// Anti-entropy repaired a replica.
    ExchangeRepaired: 5,
    /// Anti-entropy repaired a replica during faults.
    ExchangedAmidFaults: 40,
    /// A Merkle tree was recomputed.
    TreeCounted: 5,
    /// An explanation correctly attributed a missing version to a pending write, a corrupt record, a rebuild or tombstone GC.
    DifferenceExplained: 5,
    /// An owner lacked a version, and the node that minted it explained why.
    ExplainedByWriter: 5,
    /// An explanation of a missing version said that its minter had no log entry for it or did not reply.
    WriterForgot: 5,
    /// A store could not read the file of a record that it needed.
    Unreadable: 40,
    /// A hint was set aside because it could not be read, and was read later.
    HintReadable: 400,
    /// A record was corrupted on disk.
    Rotted: 40,
    /// A store found a record damaged.
    RecordDamaged: 40,
    /// A corrupt record was repaired from all other owners.
    RecordHealed: 40,
    /// The last copy of a tombstone was corrupted, and an operator wrote its key again.
    LastTombstoneCorrupted: 1_000,
    /// A record of a `consensus` bucket had lost a vote when its owner was asked for the next.
    VoteForgotten: 400,
    /// A former owner offered a record whose copy on a new owner was corrupt.
    CorruptCopyOffered: 1_000,
    /// A manual repair of a partition found keys that differ.
    PartitionRepaired: 100,
    /// A node lost its metadata file.
    MetadataLost: 150,
    /// A client hedged a write while the first attempt was still pending.
    WrittenTwiceAtOnce: 40,
    /// A step of background work waited for the rate limit.
    StepWaited: 40,
    /// Background work was throttled because request latency rose.
    Yielded: 40,
    /// A session's token listed versions that some owner may lack.
    SessionRemembers: 5,
    /// A session's token ran out of room, so its reads became strict.
    SessionStrict: 20,
    /// A session's read failed because the versions that the session had seen were unavailable.
    SessionUnmet: 20,
    /// A store that had lost records was rebuilt.
    Refilled: 40,
    /// A source read records in log order for a first copy.
    Streamed: 40,
    /// A store computed the fingerprint of a partition that has records.
    Fingerprinted: 64,
    /// A new owner verified its whole log during a handover.
    LogVerified: 150,
    /// A tombstone GC round removed a tombstone.
    Reclaimed: 64,
    /// A tombstone GC round removed a tombstone during faults.
    ReclaimedAmidFaults: 64,
    /// A tombstone GC round was aborted.
    ReclaimBrokenOff: 64,
    /// Tombstone GC pruned obsolete entries from a vector clock.
    ClockPruned: 400,
    /// A message arrived, or arrived again, long after it was sent.
    CameLate: 20,
    /// A node that held hints started again on a slow disk.
    FallbackRestarted: 64,
    /// A retried write was applied after all replicas had been asked for earlier attempts.
    RepeatedForCertain: 64,
    /// A read said that the key certainly does not exist.
    NothingForCertain: 5,
    /// A range of a large value was read.
    RangeRead: 40,
    /// A range was decoded from parity, because a data fragment could not be read.
    RangeDecoded: 40,
    /// A value was replaced while it was read.
    ReplacedWhileRead: 1_000,
    /// A client abandoned an upload.
    UploadBroken: 40,
    /// A client resumed an interrupted upload and reused its parts.
    PartsTaken: 1_000,
    /// Two nodes finished the same upload.
    UploadEndedTwice: 150,
    /// A fragment of a value was reconstructed or copied.
    FragmentMended: 40,
    /// After a layout change had begun, a node removed a fragment that another node also held.
    FragmentFollowed: 40,
    /// The fragments of a replaced value were removed.
    FragmentsDropped: 40,
    /// The fragments of a replaced value were removed while an owner was down, so a majority decided.
    DroppedByMajority: 150,
    /// A fragment was corrupted on disk.
    FragmentRotted: 150,
    /// An operator replaced a disk because the status was healthy.
    DiskReplacedByStatus: 200,
    /// An operator replaced a disk because all nodes were ready.
    DiskReplacedByReadiness: 150,
    /// A holder began a check in which it did not have to visit a settled upload.
    CheckSkippedSettled: 100,
    /// A starting node did not list a subdirectory of fragments, because it had saved the listing.
    ListingRestored: 100,
    /// A holder answered a comparison with placements that it lacks.
    PlacementsDiffered: 100,
    /// A client began to read the fragments of a value in a `consensus` bucket.
    ConsensusValueRead: 200,
    /// A manual repair found a value that lacks fragments.
    RepairFoundGap: 150,
    /// A node listed a value as below full redundancy.
    ValueAtRiskListed: 200,
    /// The parts of an abandoned upload were discarded.
    PartsDiscarded: 400,
    /// The open uploads were listed.
    UploadsListed: 300,
    /// A disk had no room for fragments.
    FragmentRefused: 1_000,
    /// Holders accepted all fragments of a piece directly from the client.
    PieceSentDirectly: 64,
    /// A node forwarded a client's fragment to its holder.
    FragmentPassedOn: 400,
    /// A client sent a whole piece through a node, because one of its fragments failed.
    PieceFellBack: 64,
    /// A part was sealed after it had switched from the direct path to a node.
    FellBackInMidPart: 400,
    /// A client read a range from the holders of its bytes.
    RangeReadDirectly: 64,
    /// A disk was wiped after tombstone GC had removed a version.
    WipedAfterReclaim: 150,
    /// An epoch with two layouts was chosen.
    CopyingBegan: 5,
    /// The new layout began to serve alone.
    Switched: 5,
    /// A change ended during faults.
    ChangeEnded: 20,
    /// A change was cancelled.
    ChangeCancelled: 40,
    /// An operator was refused.
    ChangeRefused: 10,
    /// An operator asked a node that did not know the newest epoch.
    OperatorAtLaggingNode: 40,
    /// A node left after handing everything over.
    NodeLeft: 10,
    /// A node was declared lost.
    NamedLost: 20,
    /// A node was declared lost during streaming.
    LostWhileCopying: 64,
    /// A node that was declared lost ran again with its old disk.
    LostNodeReturned: 64,
    /// A wipe or node loss was skipped because it exceeded the fault budget.
    HarmOverBudget: 40,
    /// A forced recovery began a new generation.
    NewLineage: 100,
    /// A layout with fewer members than the replication factor began to serve.
    FewerMembersThanCopies: 20,
    /// A disk was wiped during streaming.
    WipedWhileCopying: 40,
    /// A disk was wiped while former owners handed over.
    WipedWhileHandingOver: 64,
    /// A disk was wiped after a change had finished.
    WipedAfterChange: 100,
    /// An epoch was chosen only to record a node's new store id.
    StoreNamedAnew: 40,
    /// A member whose store the epoch does not list was asked to vote on a key.
    UnlistedOwnerAsked: 1_000,
    /// A key of a `consensus` bucket was written after half of its owners were lost, or after a forced recovery.
    WrittenAfterMajorityLoss: 400,
    /// An operator forced a recovery, because the status showed too few voters with listed stores.
    ForcedByUnlistedVoters: 400,
    /// A node died before its epoch or its vote was on its disk.
    KeepLost: 40,
    /// A proposer gave way to a higher ballot.
    VoteContested: 40,
    /// A proposer adopted a value accepted under an earlier ballot.
    AcceptedValueFound: 64,
    /// A node received a request from an earlier epoch.
    EarlierEpochRefused: 5,
    /// A request restarted because its coordinator had adopted a new epoch.
    BegunAgain: 5,
    /// A write was acknowledged while its key had two different replica sets.
    AcknowledgedInBothRows: 10,
    /// A hint for a node that no longer owns its key was given to the owners.
    HintReaddressed: 64,
    /// A former owner removed a record that it had handed over.
    StrayHandedOver: 10,
    /// GC removed a tombstone after a change.
    ReclaimedAfterChange: 100,
    /// A replication class was added.
    ClassAdded: 100,
    /// A node restarted during streaming and resumed from its bookmark.
    CopyingResumed: 1_000,
    /// A request for a key reached a node whose catalog was outdated.
    CatalogStaleNodeAsked: 10,
    /// A change of settings was refused because another had come first.
    CatalogChangesCollided: 50,
    /// A bucket was removed.
    CatalogBucketRemoved: 20,
    /// A node with a catalog lost its disk.
    CatalogWiped: 50,
    /// A cluster with a catalog lost its majority.
    CatalogRecovered: 100,
    /// A record dropped the contents of an old version.
    VersionArchived: 50,
    /// An archived version became the current one.
    ArchivedVersionCurrent: 100,
    /// A client read archived contents whose version had been removed meanwhile.
    ArchivedVersionRemovedDuringRead: 200,
    /// Object Lock refused a write.
    LockRefusedWrite: 50,
    /// A quota refused a put.
    QuotaRefusedPut: 100,
}

impl Rare {
    /// The state's name as reports print it.
    pub fn name(self) -> String {
        let mut name = String::new();
        for letter in format!("{self:?}").chars() {
            if letter.is_uppercase() && !name.is_empty() {
                name.push(' ');
            }
            name.push(letter.to_ascii_lowercase());
        }
        name
    }
}

/// How often a run, or all runs of a swarm, reached a rare state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Visits {
    /// The state's name.
    pub state: String,
    /// How many times it was reached.
    pub times: u64,
    /// Runs that reached it.
    pub runs: u64,
}

/// How often each rare state was reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reached {
    times: [u64; Rare::ALL.len()],
    /// In a swarm's total: the number of runs that reached each state.
    runs: [u64; Rare::ALL.len()],
}

impl Default for Reached {
    fn default() -> Self {
        Self { times: [0; Rare::ALL.len()], runs: [0; Rare::ALL.len()] }
    }
}

impl Reached {
    /// Counts a state.
    pub const fn mark(&mut self, state: Rare) {
        self.times[state as usize] += 1;
    }

    /// How often `state` was reached.
    pub const fn count(&self, state: Rare) -> u64 {
        self.times[state as usize]
    }

    /// The states that were reached, in the order of their numbers.
    pub fn visits(&self) -> Vec<Visits> {
        let reached = Rare::ALL.into_iter().filter(|state| self.count(*state) > 0);
        let visits = reached.map(|state| Visits {
            state: state.name(),
            times: self.count(state),
            runs: self.runs[state as usize].max(1),
        });
        visits.collect()
    }

    /// Adds another run's counts.
    pub fn add(&mut self, other: &Self) {
        for state in 0..Rare::ALL.len() {
            self.times[state] += other.times[state];
            self.runs[state] += u64::from(other.times[state] > 0);
        }
    }

    /// The states that were never reached.
    pub fn never(&self) -> Vec<Rare> {
        Rare::ALL.into_iter().filter(|state| self.count(*state) == 0).collect()
    }

    /// The states that were never reached although `seeds` seeds should be enough.
    pub fn missed(&self, seeds: u64) -> Vec<Rare> {
        let enough = |state: &Rare| seeds >= state.one_in().saturating_mul(limits::MISSED_AFTER);
        self.never().into_iter().filter(enough).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{Rare, Reached};
    use crate::limits;

    #[test]
    fn a_state_is_printed_in_lowercase_words() {
        assert_eq!(Rare::CrashLoop.name(), "crash loop");
    }

    /// The totals of a swarm whose only run reached every state except `missing`.
    fn all_but(missing: Rare) -> Reached {
        let mut reached = Reached::default();
        for state in Rare::ALL.into_iter().filter(|state| *state != missing) {
            reached.mark(state);
        }
        let mut sum = Reached::default();
        sum.add(&reached);
        sum
    }

    #[test]
    fn an_unreached_state_counts_as_missed_only_after_enough_seeds() {
        for state in Rare::ALL {
            let sum = all_but(state);
            let enough = state.one_in() * limits::MISSED_AFTER;
            assert_eq!(sum.never(), [state]);
            assert_eq!(sum.missed(enough - 1), [], "bad luck is no fault");
            assert_eq!(sum.missed(enough), [state]);
        }
    }

    #[test]
    fn visits_tell_runs_from_times() {
        let mut run = Reached::default();
        run.mark(Rare::Wiped);
        run.mark(Rare::Wiped);
        let mut sum = Reached::default();
        sum.add(&run);
        sum.add(&run);
        sum.add(&Reached::default());
        let visits = sum.visits();
        assert_eq!((visits[0].times, visits[0].runs, visits.len()), (4, 2, 1));
    }
}
